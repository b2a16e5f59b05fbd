//! Traces of requests, for an OpenTelemetry collector.
//!
//! All spans of a write have its request id as a field, on every node. The id of the trace follows from the request id, and
//! so does the id of the span `propose`, which the spans of the other nodes are below. So they form one trace, although the
//! nodes tell each other nothing about traces.
//!
//! An export is one JSON message of OTLP, so no OpenTelemetry library is needed.

use std::fmt::Debug;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hyper::{Request, header};
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_node::sessions::RequestId;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Subscriber, warn};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use crate::client::http::Http;
use crate::config::Tracing;

/// Maximum number of spans that wait to be sent. Further ones are lost.
const QUEUE_MAX: usize = 8192;

/// Maximum number of spans in a request to the collector, and time to gather them.
const BATCH_MAX: usize = 512;
const GATHER_MAX: Duration = Duration::from_secs(1);

/// Maximum time of a request to the collector, and to send what is left at the end.
const SEND_MAX: Duration = Duration::from_secs(3);

/// Sends the spans of requests to a collector, in the background.
pub(crate) struct Traces {
    queue: mpsc::Sender<TraceSpan>,
    one_in: u64,
    sending: JoinHandle<()>,
}

/// Records spans, and never waits.
struct SpanRecorder {
    /// Weak, because nothing removes this layer at the end.
    queue: mpsc::WeakSender<TraceSpan>,
    one_in: u64,
}

/// A span that has begun, or ended.
struct TraceSpan {
    name: &'static str,
    id: u64,
    parent: Option<u64>,
    /// The write that the span belongs to. An HTTP request learns it from the write.
    request: Option<RequestId>,
    begun: SystemTime,
    ended: SystemTime,
    is_failed: bool,
    attributes: Vec<Value>,
}

impl Traces {
    pub(crate) fn start(name: &'static str, node: u64, tracing: &Tracing) -> Self {
        let (queue, spans) = mpsc::channel(QUEUE_MAX);
        let sending = TokioRuntime::spawn(send(name, node, tracing.to.clone(), spans));
        Self { queue, one_in: tracing.one_in, sending }
    }

    /// Records the spans of this process.
    pub(crate) fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(&self) -> impl Layer<S> + use<S> {
        let spans = filter_fn(|metadata| metadata.is_span() && metadata.target().starts_with("quorate"));
        let recorder = SpanRecorder { queue: self.queue.downgrade(), one_in: self.one_in };
        recorder.with_filter(spans.with_max_level_hint(LevelFilter::DEBUG))
    }

    /// Sends the spans that are left.
    pub(crate) async fn finish(self) {
        drop(self.queue);
        if timeout(SEND_MAX, self.sending).await.is_err() {
            warn!("the last traces could not be sent within {} s", SEND_MAX.as_secs());
        }
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for SpanRecorder {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut new = TraceSpan::new(span.name());
        attributes.record(&mut new);
        // Without a request, it belongs to no trace.
        if new.name == "apply" && new.request.is_none() {
            return;
        }
        if let Some(request) = new.request {
            let origin = origin_of(request);
            if new.name == "propose" { new.id = origin } else { new.parent = Some(origin) }
        }
        span.extensions_mut().insert(new);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        if let Some(span) = context.span(id)
            && let Some(span) = span.extensions_mut().get_mut::<TraceSpan>()
        {
            values.record(span);
        }
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        let Some(place) = context.span(&id) else { return };
        let Some(mut span) = place.extensions_mut().remove::<TraceSpan>() else { return };
        if let Some(above) = place.parent()
            && let Some(above) = above.extensions_mut().get_mut::<TraceSpan>()
        {
            // An HTTP request with several writes is in the trace of the first one.
            above.request = above.request.or(span.request);
            span.parent = span.parent.or((above.request == span.request).then_some(above.id));
        }
        // All nodes choose the same writes.
        if span.number().checked_rem(self.one_in) == Some(0)
            && let Some(queue) = self.queue.upgrade()
        {
            span.ended = SystemTime::now();
            // If the queue is full, the sending task warns.
            let _ = queue.try_send(span);
        }
    }
}

impl TraceSpan {
    fn new(name: &'static str) -> Self {
        let begun = SystemTime::now();
        Self {
            name,
            id: rand::random(),
            parent: None,
            request: None,
            begun,
            ended: begun,
            is_failed: false,
            attributes: Vec::new(),
        }
    }

    fn add(&mut self, field: &Field, kind: &str, value: String) {
        self.attributes.push(json!({ "key": field.name(), "value": { kind: value } }));
    }

    /// The second half of the id of the trace. A request that writes nothing is a trace of its own.
    fn number(&self) -> u64 {
        self.request.map_or(self.id, number_of)
    }

    /// The span as in `opentelemetry/proto/trace/v1/trace.proto`, in the JSON encoding of OTLP.
    fn json(&self) -> Value {
        let client = self.request.map_or(self.id, |request| request.client);
        let nanos =
            |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().to_string();
        json!({
            "traceId": format!("{client:016x}{:016x}", self.number()),
            "spanId": format!("{:016x}", self.id),
            "parentSpanId": self.parent.map_or(String::new(), |parent| format!("{parent:016x}")),
            "name": self.name,
            // Of a server, or internal.
            "kind": if self.name == "request" { 2 } else { 1 },
            "startTimeUnixNano": nanos(self.begun),
            "endTimeUnixNano": nanos(self.ended),
            "attributes": self.attributes,
            "status": { "code": if self.is_failed { 2 } else { 0 } },
        })
    }
}

impl Visit for TraceSpan {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let text = format!("{value:?}");
        if field.name() == "request" {
            self.request = text.parse().ok();
        }
        self.add(field, "stringValue", text);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, "stringValue", value.to_owned());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.is_failed |= field.name() == "http.response.status_code" && value >= 500;
        self.add(field, "intValue", value.to_string());
    }
}

/// Sends spans until the queue is closed and empty.
async fn send(name: &'static str, node: u64, collector: String, mut queue: mpsc::Receiver<TraceSpan>) {
    let http = Http::new(None, None);
    let mut spans = Vec::new();
    let mut is_open = true;
    let mut is_failing = false;
    while is_open {
        let is_full = queue.capacity() == 0;
        is_open = timeout(GATHER_MAX, gather(&mut queue, &mut spans)).await.unwrap_or(true);
        if spans.is_empty() {
            continue;
        }
        let sent = match post(&http, &collector, name, node, &spans).await {
            Ok(()) if is_full => Err("there are too many; choose fewer with --trace-one-in".to_owned()),
            sent => sent,
        };
        spans.clear();
        let was_failing = std::mem::replace(&mut is_failing, sent.is_err());
        if let Some(cause) = sent.err().filter(|_| !was_failing) {
            warn!(%collector, %cause, "traces are lost");
        }
    }
}

/// Fills a batch. Returns false at the end of the queue. Cancellation safe.
async fn gather(queue: &mut mpsc::Receiver<TraceSpan>, spans: &mut Vec<TraceSpan>) -> bool {
    while spans.len() < BATCH_MAX {
        if queue.recv_many(spans, BATCH_MAX.saturating_sub(spans.len())).await == 0 {
            return false;
        }
    }
    true
}

async fn post(
    http: &Http,
    collector: &str,
    name: &str,
    node: u64,
    spans: &[TraceSpan],
) -> Result<(), String> {
    let attribute = |key: &str, value: &str| json!({ "key": key, "value": { "stringValue": value } });
    let resource = [
        attribute("service.name", name),
        attribute("service.version", env!("CARGO_PKG_VERSION")),
        attribute("service.instance.id", &node.to_string()),
    ];
    let spans: Vec<Value> = spans.iter().map(TraceSpan::json).collect();
    let body = json!({ "resourceSpans": [{
        "resource": { "attributes": resource },
        "scopeSpans": [{ "scope": { "name": "quorate" }, "spans": spans }],
    }] });
    let request = Request::post(format!("http://{collector}/v1/traces"))
        .header(header::CONTENT_TYPE, "application/json")
        .body(body.to_string().into())
        .map_err(|error| error.to_string())?;
    let response = http.send(request, Instant::now() + SEND_MAX, false).await.map_err(|error| error.cause)?;
    let status = response.status;
    // Reads the body, so that the connection can be used again.
    let body = response.bytes().await?;
    let answer = || format!("it answered {status}: {}", String::from_utf8_lossy(&body));
    if status.is_success() { Ok(()) } else { Err(answer()) }
}

/// The id of the span `propose` of a write.
fn origin_of(request: RequestId) -> u64 {
    request.client ^ number_of(request)
}

/// Differs for the requests of a client. The factor spreads the numbers, because collectors choose traces by them.
fn number_of(request: RequestId) -> u64 {
    let number = u64::from(request.session).rotate_left(32) ^ request.number;
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
