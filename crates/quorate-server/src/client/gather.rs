//! Gathers concurrent operations: those that arrive while requests are in flight are sent together, writes with writes
//! and reads with reads.
//!
//! Retries and errors are not decided here. Each operation gets the response that it would have got in a request of its
//! own, or the same reason why there is none.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{self, HeaderName};
use hyper::{Request, StatusCode};
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::rt::nonpoison::Mutex;
use quorate_node::sessions::RequestId;
use quorate_service::Client;
use quorate_service::extension::client::{HttpResponse, NoResponse, served_within};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::api::{
    BATCH_HEADER, BATCH_MAX, CLUSTER_HEADER, LEADER_HEADER, LEADER_ID_HEADER, ReadRequest, TIMEOUT_HEADER,
};
use crate::binary_batch::{self, BatchWrite, MEDIA_TYPE};
use crate::machine::Expect;

/// Maximum requests in flight of one lane. Further operations wait for the next batch.
const REQUESTS_MAX: usize = 2;

/// Maximum size of an operation in a batch, in bytes of key and values. For larger ones, a request of their own is
/// cheaper.
const OPERATION_BYTES_MAX: usize = 16 * 1024;

/// Size at which a batch is full, in bytes. Many proxies limit bodies to 1 MiB, and the last operation comes on top.
const BATCH_BYTES_MAX: usize = 512 * 1024;
/// Maximum size of an operation in the binary form without its key and values, in bytes.
const OPERATION_OVERHEAD: usize = 56;

/// Maximum number of queued operations of one lane: 16 MiB of keys and values. Further callers wait.
const QUEUE_MAX: usize = 1024;

/// Maximum number of lanes.
const LANES_MAX: usize = 128;

/// Two queues per server, for writes and for reads, so that a server that hangs delays only its own operations.
#[derive(Debug, Clone, Default)]
pub(super) struct Lanes {
    queues: Arc<Mutex<Vec<Arc<BatchQueue>>>>,
}

/// An operation that may be sent in a batch.
#[derive(Debug, Clone, Copy)]
pub(super) enum BatchOperation<'a> {
    Write(&'a BatchWrite<'a>),
    /// A linearizable read of this key.
    Read(&'a str),
}

/// Where the batches of a lane go.
#[derive(Debug)]
struct BatchTarget {
    server: String,
    reads: bool,
    requests: Arc<Semaphore>,
    /// Whether a proxy does not pass the binary form. Each operation then gets a request of its own.
    is_refused: AtomicBool,
}

/// The writes for one server, or the reads.
#[derive(Debug)]
pub(super) struct BatchQueue {
    target: Arc<BatchTarget>,
    queue: mpsc::Sender<QueuedOperation>,
}

/// How to send an operation.
pub(super) enum Way {
    /// In a request of its own. The place counts as in flight until it is dropped.
    Alone(Option<OwnedSemaphorePermit>),
    Gathered,
}

/// The response to one operation. `None` if it must be sent in a request of its own.
type Answer = Result<Option<HttpResponse>, NoResponse>;

/// A queued operation.
struct QueuedOperation {
    operation: PendingOperation,
    since: Instant,
    deadline: Instant,
    reply: oneshot::Sender<Answer>,
}

/// Operations that are sent together.
#[derive(Default)]
struct RequestBatch {
    reads: bool,
    /// In the binary form.
    body: Vec<u8>,
    replies: Vec<oneshot::Sender<Answer>>,
    /// The first and the last deadline.
    deadlines: Option<(Instant, Instant)>,
}

impl Lanes {
    /// The lane for an operation, unless it is too large for a batch.
    pub(super) fn of(
        &self,
        client: &Client,
        server: &str,
        operation: BatchOperation<'_>,
    ) -> Option<Arc<BatchQueue>> {
        let reads = matches!(operation, BatchOperation::Read(_));
        (operation.size() <= OPERATION_BYTES_MAX).then(|| self.to(client, server, reads))
    }

    fn to(&self, client: &Client, server: &str, reads: bool) -> Arc<BatchQueue> {
        let mut lanes = self.queues.lock();
        let mut matching =
            lanes.iter().filter(|lane| lane.target.reads == reads && lane.target.server == server);
        // The queue is closed if the runtime that served it has ended.
        if let Some(lane) = matching.find(|lane| !lane.queue.is_closed()) {
            return lane.clone();
        }
        if lanes.len() >= LANES_MAX {
            lanes.clear();
        }
        let (queue, queued) = mpsc::channel(QUEUE_MAX);
        let target = Arc::new(BatchTarget {
            server: server.to_owned(),
            reads,
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            is_refused: AtomicBool::new(false),
        });
        TokioRuntime::spawn(run(Arc::new(client.clone()), target.clone(), queued));
        let lane = Arc::new(BatchQueue { target, queue });
        lanes.push(lane.clone());
        lane
    }
}

impl BatchQueue {
    /// An operation is sent at once if no other one is in flight.
    pub(super) fn way(&self) -> Way {
        if self.target.is_refused.load(Ordering::Relaxed) {
            return Way::Alone(None);
        }
        if self.target.requests.available_permits() < REQUESTS_MAX {
            return Way::Gathered;
        }
        self.target
            .requests
            .clone()
            .try_acquire_owned()
            .map_or(Way::Gathered, |place| Way::Alone(Some(place)))
    }

    /// Sends an operation together with others.
    pub(super) async fn send(
        &self,
        operation: BatchOperation<'_>,
        id: Option<RequestId>,
        deadline: Instant,
    ) -> Answer {
        let (reply, answer) = oneshot::channel();
        let offer = PendingOperation::new(operation.encode(id));
        let _withdrawn = OperationGuard(&offer);
        let waiting = QueuedOperation { operation: offer.clone(), since: Instant::now(), deadline, reply };
        let answered = async { self.queue.send(waiting).await.ok().map(|()| answer)?.await.ok() };
        match timeout_at(deadline, answered).await {
            Ok(Some(answer)) => answer,
            _ if offer.take().is_some() => Err(too_late()),
            Ok(None) => Err(NoResponse::lost("the client has stopped")),
            Err(_) => Err(NoResponse::timed_out()),
        }
    }
}

/// Sends queued operations in batches until all senders are dropped.
async fn run(client: Arc<Client>, target: Arc<BatchTarget>, mut queue: mpsc::Receiver<QueuedOperation>) {
    let mut next = None;
    loop {
        let first = match next.take() {
            Some(first) => first,
            None => match queue.recv().await {
                Some(first) => first,
                None => return,
            },
        };
        let Ok(place) = target.requests.clone().acquire_owned().await else { return };
        // Callers whose responses have just arrived often continue at once.
        tokio::task::yield_now().await;
        let mut batch = RequestBatch { reads: target.reads, ..RequestBatch::default() };
        next = batch.add(first);
        while next.is_none()
            && let Ok(waiting) = queue.try_recv()
        {
            next = batch.add(waiting);
        }
        let (client, target) = (client.clone(), target.clone());
        TokioRuntime::spawn(async move {
            batch.deliver(&client, &target).await;
            drop(place);
        });
    }
}

impl RequestBatch {
    /// Adds an operation, unless its caller has given up. Returns it if it belongs into the next batch.
    fn add(&mut self, waiting: QueuedOperation) -> Option<QueuedOperation> {
        // The keys of reads are sent in JSON, where a byte may take six.
        let bytes = self.body.len() * if self.reads { 6 } else { 1 };
        if self.replies.len() >= BATCH_MAX || bytes >= BATCH_BYTES_MAX {
            return Some(waiting);
        }
        let now = Instant::now();
        let left = |deadline: Instant| deadline.saturating_duration_since(now);
        // The response would probably come too late, which would leave the outcome unknown.
        if left(waiting.deadline) < now.saturating_duration_since(waiting.since) {
            if waiting.operation.take().is_some() {
                let _ = waiting.reply.send(Err(too_late()));
            }
            return None;
        }
        // The server stops at the first deadline. So no operation may lose more than half of its time.
        let (first, last) = self.deadlines.unwrap_or((waiting.deadline, waiting.deadline));
        let (first, last) = (first.min(waiting.deadline), last.max(waiting.deadline));
        if left(last) > left(first).saturating_mul(2) {
            return Some(waiting);
        }
        if let Some(operation) = waiting.operation.take() {
            self.body.extend_from_slice(&operation);
            self.replies.push(waiting.reply);
            self.deadlines = Some((first, last));
        }
        None
    }

    /// Sends the batch, and passes the responses on.
    async fn deliver(self, client: &Client, target: &BatchTarget) {
        let Some((first, last)) = self.deadlines else { return };
        let within = served_within(first.saturating_duration_since(Instant::now()));
        let answered = async {
            let request = target.request(within, self.body.into())?;
            let response = client.send_unless_replaced(&target.server, request, last).await?;
            let (status, mut headers) = (response.status, response.headers.clone());
            let is_binary = binary_batch::is_named(&headers, header::CONTENT_TYPE);
            let is_from_node = headers.contains_key(BATCH_HEADER);
            // The others describe the body.
            headers = [LEADER_HEADER, LEADER_ID_HEADER, CLUSTER_HEADER]
                .into_iter()
                .filter_map(|name| Some((HeaderName::from_static(name), headers.remove(name)?)))
                .collect();
            let body = response.bytes().await.map_err(NoResponse::lost)?;
            Ok::<_, NoResponse>((status, headers, body, is_binary, is_from_node))
        };
        let (status, headers, body, is_binary, is_from_node) = match answered.await {
            Ok(answered) => answered,
            Err(failed) => {
                self.replies.into_iter().for_each(|reply| drop(reply.send(Err(failed.clone()))));
                return;
            }
        };
        // A node responds with 403 too, if the token lacks a role. That says nothing about the form.
        let is_refused =
            !is_from_node && [StatusCode::FORBIDDEN, StatusCode::UNSUPPORTED_MEDIA_TYPE].contains(&status);
        // Each operation alone may pass a proxy's limit for bodies, or its list of paths.
        let may_pass_alone =
            [StatusCode::PAYLOAD_TOO_LARGE, StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED]
                .contains(&status);
        if is_refused || may_pass_alone {
            target.is_refused.fetch_or(is_refused, Ordering::Relaxed);
            self.replies.into_iter().for_each(|reply| drop(reply.send(Ok(None))));
            return;
        }

        let results = if !status.is_success() {
            // The error of the batch is that of each operation.
            vec![(status, body); self.replies.len()]
        } else if let Some(results) = split(&body, self.replies.len()).filter(|_| is_binary) {
            results
        } else {
            // A proxy may have dropped the header `Accept`. The writes may be applied, so they are in doubt until a retry succeeds.
            target.is_refused.store(true, Ordering::Relaxed);
            let lost = NoResponse::lost("the response to a batch lacks the binary result of each operation");
            self.replies.into_iter().for_each(|reply| drop(reply.send(Err(lost.clone()))));
            return;
        };
        for (reply, (status, body)) in self.replies.into_iter().zip(results) {
            // The values of a batch of reads are limited together.
            let is_over = target.reads && status == StatusCode::PAYLOAD_TOO_LARGE;
            let response = (!is_over).then(|| HttpResponse::whole(status, headers.clone(), body));
            // Ignore callers that gave up.
            let _ = reply.send(Ok(response));
        }
    }
}

/// The error for an operation that was not sent, because earlier requests took too long.
fn too_late() -> NoResponse {
    NoResponse::unsent("it did not respond to earlier requests in time")
}

impl BatchTarget {
    fn request(&self, within: Duration, operations: Bytes) -> Result<Request<Full<Bytes>>, NoResponse> {
        let (path, media_type, body) = if self.reads {
            let keys = binary_batch::decode_all(&operations).map_err(NoResponse::unsent)?;
            let json = serde_json::to_vec(&ReadRequest { keys }).map_err(NoResponse::unsent)?;
            ("read", "application/json", json.into())
        } else {
            ("batch", MEDIA_TYPE, operations)
        };
        Request::post(format!("http://{}/v1/{path}", self.server))
            .header(TIMEOUT_HEADER, within.as_millis().to_string())
            .header(header::CONTENT_TYPE, media_type)
            .header(header::ACCEPT, MEDIA_TYPE)
            .body(Full::new(body))
            .map_err(NoResponse::unsent)
    }
}

impl BatchOperation<'_> {
    /// Bytes of keys and values.
    fn size(self) -> usize {
        match self {
            Self::Read(key) | Self::Write(&BatchWrite::Delete(key)) => key.len(),
            Self::Write(BatchWrite::Cas(key, Expect::Value(old), value)) => {
                key.len() + old.len() + value.0.len()
            }
            Self::Write(BatchWrite::Put(key, value) | BatchWrite::Cas(key, _, value)) => {
                key.len() + value.0.len()
            }
        }
    }

    /// Each write has an id, and no read has one.
    fn encode(self, id: Option<RequestId>) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.size() + OPERATION_OVERHEAD);
        id.inspect(|id| binary_batch::append(&mut bytes, id));
        match self {
            Self::Write(write) => binary_batch::append(&mut bytes, write),
            Self::Read(key) => binary_batch::append(&mut bytes, &key),
        }
        bytes
    }
}

/// Splits the response to a batch into the status and the body for each operation.
pub(crate) fn split(body: &Bytes, number: usize) -> Option<Vec<(StatusCode, Bytes)>> {
    let part = |(status, bytes)| Some((StatusCode::from_u16(status).ok()?, body.slice_ref(bytes)));
    let results: Vec<_> =
        binary_batch::decode_all(body).ok()?.into_iter().map(part).collect::<Option<_>>()?;
    (results.len() == number).then_some(results)
}

/// An encoded operation. It is taken once: by the task that sends it, or by its caller when it gives up. So an operation
/// that was given up first is certainly never sent, and uses no memory in the queue.
#[derive(Debug, Clone)]
struct PendingOperation(Arc<Mutex<Option<Vec<u8>>>>);

impl PendingOperation {
    fn new(bytes: Vec<u8>) -> Self {
        Self(Arc::new(Mutex::new(Some(bytes))))
    }

    fn take(&self) -> Option<Vec<u8>> {
        self.0.lock().take()
    }
}

/// Takes an offer back when its caller is dropped.
struct OperationGuard<'a>(&'a PendingOperation);

impl Drop for OperationGuard<'_> {
    fn drop(&mut self) {
        self.0.take();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(bytes: &[u8], left: Duration) -> (QueuedOperation, oneshot::Receiver<Answer>) {
        let (reply, answer) = oneshot::channel();
        let since = Instant::now();
        (
            QueuedOperation {
                operation: PendingOperation::new(bytes.to_vec()),
                since,
                deadline: since + left,
                reply,
            },
            answer,
        )
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_batch_is_limited_in_number_and_bytes() {
        let mut batch = RequestBatch::default();
        for _ in 0..BATCH_MAX {
            assert!(batch.add(waiting(b"1", SECOND).0).is_none());
        }
        assert!(batch.add(waiting(b"1", SECOND).0).is_some());
        for (reads, bytes) in [(false, BATCH_BYTES_MAX), (true, BATCH_BYTES_MAX / 5)] {
            let mut batch = RequestBatch { reads, ..RequestBatch::default() };
            assert!(batch.add(waiting(&vec![b'1'; bytes], SECOND).0).is_none());
            assert!(batch.add(waiting(b"1", SECOND).0).is_some());
        }
    }

    #[test]
    fn a_write_whose_caller_gave_up_is_not_sent() {
        let mut batch = RequestBatch::default();
        let given_up = waiting(b"1", SECOND).0;
        drop(OperationGuard(&given_up.operation));
        assert!(batch.add(given_up).is_none());
        assert!(batch.add(waiting(b"2", SECOND).0).is_none());
        assert_eq!((batch.body.as_slice(), batch.replies.len()), (&b"2"[..], 1));
    }

    #[test]
    fn a_write_that_waited_too_long_is_not_sent() {
        let mut batch = RequestBatch::default();
        let (mut late, mut answer) = waiting(b"1", SECOND);
        late.since -= 2 * SECOND;
        assert!(batch.add(late).is_none());
        assert!(matches!(answer.try_recv(), Ok(Err(NoResponse { is_unseen: true, .. }))));
        assert!(batch.replies.is_empty());
    }

    #[test]
    fn a_patient_caller_does_not_share_the_deadline_of_a_hasty_one() {
        for (one, other, together) in [(10, 9, true), (9, 10, true), (10, 1, false), (1, 10, false)] {
            let mut batch = RequestBatch::default();
            assert!(batch.add(waiting(b"1", one * SECOND).0).is_none());
            assert_eq!(batch.add(waiting(b"2", other * SECOND).0).is_none(), together);
        }
    }

    #[test]
    fn each_write_gets_its_own_part_of_the_response() {
        let mut body = Vec::new();
        binary_batch::append(&mut body, &(200_u16, "a"));
        binary_batch::append(&mut body, &(412_u16, "[]"));
        let body = Bytes::from(body);
        let parts = split(&body, 2).unwrap();
        assert_eq!(parts, [(StatusCode::OK, "a".into()), (StatusCode::PRECONDITION_FAILED, "[]".into())]);
        assert!(split(&body, 3).is_none(), "a result is missing");
    }
}
