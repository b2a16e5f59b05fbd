//! Client connections, limited by the available descriptors. Idle and stalled ones are closed.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use futures_util::StreamExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use quorate_host::{Duplex, Host, Listener};
use quorate_node::tls::ServerTls;
use tokio::io::{
    AsyncBufRead as _, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _,
    BufReader, ReadBuf,
};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Sleep, sleep, timeout};
use tower_service::Service as _;

use super::body::{BodyTimeouts, TimedBody};
use super::error::ApiError;
use super::head::{HeadSize, raw_error};
use super::memory::Memory;
use super::pace::ClientPace;
use super::{PlannedStop, Routes, closed};
use crate::api::CONNECTION_IDLE_MAX;
use crate::descriptors::Connections;

/// Maximum time for a connection beyond the limit to send its request.
const REFUSAL_IDLE_MAX: Duration = Duration::from_secs(1);

/// Maximum time for the head of a request, from its first byte.
const HEAD_MAX: Duration = Duration::from_secs(30);

/// How long a client may take to send a body. The largest one arrives in time at 256 kbit/s.
const UPLOAD_PAUSE_MAX: Duration = Duration::from_secs(30);
const UPLOAD_MAX: Duration = Duration::from_secs(300);

/// Maximum time of a TLS handshake.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// Maximum number of bytes buffered per connection and direction. Fits a request head with a name of 16 KiB in its URL, escaped.
const BUFFER_BYTES_MAX: usize = 64 * 1024;

/// Maximum size of the rest of a request that is read and dropped after an early response, in bytes.
const REST_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Maximum time for that.
const REST_MAX: Duration = Duration::from_secs(60);

/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Time for which a port that is to close waits for one more connection.
const LAST_ACCEPT_WAIT: Duration = Duration::from_millis(100);

/// First bytes of an HTTP/2 connection. Members use HTTP/2 with each other, clients do not.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0";

/// Response to an HTTP/2 connection.
const WRONG_PROTOCOL: &[u8] =
    b"WrongProtocol: this is a client port, which speaks HTTP/1.1; members of the cluster use the peer port\n";

/// First bytes of versions 1 and 2 of the PROXY protocol.
const PROXY_PREFACES: [&[u8; PROXY_PREFACE_BYTES]; 2] = [b"PROXY ", b"\r\n\r\n\0\r"];
const PROXY_PREFACE_BYTES: usize = 6;

const PROXY_REFUSAL: &str = "the PROXY protocol is not supported: turn it off in the load balancer (send-proxy in HAProxy, proxy_protocol in nginx)";

/// Limits on client connections.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionLimits {
    connections: Connections,
    idle_max: Duration,
    head_max: Duration,
    pub(super) timeouts: BodyTimeouts,
    handshake_max: Duration,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self {
            connections: Connections::allowed(),
            idle_max: CONNECTION_IDLE_MAX,
            head_max: HEAD_MAX,
            timeouts: BodyTimeouts { silence_max: UPLOAD_PAUSE_MAX, upload_max: UPLOAD_MAX },
            handshake_max: HANDSHAKE_MAX,
        }
    }
}

impl ConnectionLimits {
    /// The places for connections that are served, and their number.
    pub(super) fn places(&self) -> (Arc<Semaphore>, usize) {
        (Arc::new(Semaphore::new(self.connections.served)), self.connections.served)
    }
}

/// The next connection, and the address of its client.
async fn accept(
    port: &mut Listener,
) -> io::Result<(impl Future<Output = io::Result<Box<dyn Duplex>>> + use<>, IpAddr)> {
    let incoming = port.incoming.next().await.ok_or(io::ErrorKind::NotConnected)??;
    let client: SocketAddr = incoming.address.parse().map_err(io::Error::other)?;
    Ok((async move { Ok(incoming.connection.await?.stream) }, client.ip()))
}

/// Serves connections until `closing` is true, then waits for the requests in progress.
pub(super) async fn serve(
    mut port: Listener,
    tls: Option<ServerTls>,
    routes: Arc<Routes>,
    limits: ConnectionLimits,
    memory: Arc<Memory>,
    closing: watch::Receiver<bool>,
) {
    let places = routes.connections.get_or_init(|| limits.places()).0.clone();
    let refusals = Arc::new(Semaphore::new(limits.connections.refused));
    let url_advice = routes.profile.url_advice;
    let mut connections = JoinSet::new();
    let mut is_failing = false;
    let mut closed = pin!(closed(closing.clone()));
    loop {
        // Further connections wait in the queue of the operating system, where they use no descriptor of this process.
        let accepted = async {
            let refusal = refusals.clone().acquire_owned().await.ok();
            (refusal, accept(&mut port).await)
        };
        let (refusal, accepted) = tokio::select! {
            biased;
            () = &mut closed => break,
            accepted = accepted => accepted,
            // Last, because the system resets each connection that is still in its queue.
            () = until_time_to_close(&routes.stop) => {
                let address = port.address;
                drop(port);
                port = tokio::select! {
                    biased;
                    () = &mut closed => return finish(connections).await,
                    port = reopen(address, &routes.stop) => port,
                };
                continue;
            }
        };
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((accepted, client)) => {
                is_failing = false;
                let place = places.clone().try_acquire_owned().ok();
                let is_served = place.is_some();
                if !is_served {
                    memory.note_rejection();
                }
                let (permit, pace) = (place.or(refusal), ClientPace::new(memory.clone()));
                let (tls, routes, closing) = (tls.clone(), routes.clone(), closing.clone());
                let thread = routes.thread.get().cloned();
                let connection = async move {
                    let secured =
                        secure(accepted.await, tls.as_ref(), routes, limits.handshake_max, closing.clone())
                            .await;
                    if let Some((stream, routes)) = secured {
                        let connection = ClientConnection::new(stream, client, &limits, pace, url_advice);
                        converse(connection, routes, &limits, is_served, closing).await;
                    }
                    drop(permit);
                };
                match thread {
                    Some(thread) => connections.spawn(async move { thread.lend(connection).await }),
                    None => connections.spawn(connection),
                };
            }
            Err(error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    tracing::warn!(%error, "cannot accept client connections; trying again");
                }
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    drop(port);
    finish(connections).await;
}

/// Completes when the port should close. The caller calls this again after each accepted connection.
///
/// The runtime learns of a new connection only when it next polls its sockets, so the queue of a busy server may hold one that it has not
/// seen. Right after a connection was accepted, the next attempt asks the system itself. The port therefore closes at that moment, which
/// leaves only microseconds for a connection to arrive and be reset.
async fn until_time_to_close(stop: &PlannedStop) {
    if !stop.is_port_closed() {
        stop.port_closed().await;
        sleep(LAST_ACCEPT_WAIT).await;
    }
}

async fn finish(mut connections: JoinSet<()>) {
    while connections.join_next().await.is_some() {}
}

/// Listens again, once the removal for which the port was closed is abandoned.
async fn reopen(address: SocketAddr, stop: &PlannedStop) -> Listener {
    let mut is_failing = false;
    loop {
        stop.port_open().await;
        match Host::default().listen_for_clients(&address.to_string()).await {
            Ok(port) => return port,
            Err(error) if !std::mem::replace(&mut is_failing, true) => {
                tracing::error!(%address, %error, "cannot listen for clients again; free the port, the node keeps trying");
            }
            Err(_) => {}
        }
        sleep(ACCEPT_PAUSE).await;
    }
}

/// Completes the TLS handshake, if the server uses TLS. A client without TLS gets an error that says so.
async fn secure(
    tcp: io::Result<Box<dyn Duplex>>,
    tls: Option<&ServerTls>,
    routes: Arc<Routes>,
    handshake_max: Duration,
    closing: watch::Receiver<bool>,
) -> Option<(Box<dyn Duplex>, Arc<Routes>)> {
    let tcp = tcp.inspect_err(|error| tracing::debug!(%error, "cannot serve a connection")).ok()?;
    let Some(tls) = tls else { return Some((tcp, routes)) };
    let accept = async {
        // Looks at the first bytes. Later reads bypass so small a buffer.
        let mut tcp = BufReader::with_capacity(PROXY_PREFACE_BYTES, tcp);
        let start = tcp.fill_buf().await?;
        let is_plain = start.first().is_some_and(u8::is_ascii_uppercase) || is_proxy_header(start);
        let accepted: (Box<dyn Duplex>, _) = if is_plain {
            (Box::new(tcp), Arc::new(Routes::refusing(ApiError::needs_https)))
        } else {
            (Box::new(tls.accept(tcp).await?), routes)
        };
        io::Result::Ok(accepted)
    };
    let accepted = tokio::select! {
        accepted = timeout(handshake_max, accept) => accepted,
        () = closed(closing) => return None,
    };
    match accepted.unwrap_or_else(|late| Err(late.into())) {
        Ok(accepted) => Some(accepted),
        Err(error) => {
            tracing::debug!(%error, "the TLS handshake with a client failed");
            None
        }
    }
}

fn is_proxy_header(start: &[u8]) -> bool {
    PROXY_PREFACES.iter().any(|preface| start.starts_with(*preface))
}

/// Serves the requests of a connection. One that is not served is beyond the limit and gets a single response.
async fn converse(
    mut stream: ClientConnection,
    routes: Arc<Routes>,
    limits: &ConnectionLimits,
    is_served: bool,
    closing: watch::Receiver<bool>,
) {
    let has_rest = Arc::new(AtomicBool::new(false));
    let ended = answer(&mut stream, routes, limits, is_served, &has_rest, closing.clone()).await;
    // A request that cannot be parsed has no known end.
    let is_unparsed = ended.as_ref().is_err_and(hyper::Error::is_parse) || stream.is_refused;
    if let Err(error) = ended {
        tracing::debug!(%error, "a client connection failed");
    }
    if is_unparsed || has_rest.load(Ordering::Relaxed) {
        // Health checks need the few places beyond the limit.
        let rest_max = if is_served { REST_MAX } else { REFUSAL_IDLE_MAX };
        tokio::select! {
            _ = timeout(rest_max, drop_rest(&mut **stream.stream.get_mut())) => {}
            () = closed(closing) => {}
        }
    }
}

/// Serves requests until the connection ends. `has_rest` is true if the last response was sent before its request was read.
async fn answer(
    stream: &mut ClientConnection,
    routes: Arc<Routes>,
    limits: &ConnectionLimits,
    is_served: bool,
    has_rest: &Arc<AtomicBool>,
    closing: watch::Receiver<bool>,
) -> hyper::Result<()> {
    let (timeouts, client, turn) = (limits.timeouts, stream.client, stream.turn.clone());
    let is_endless = stream.is_endless.clone();
    let is_endless = &is_endless;
    let stop = routes.stop.clone();
    let stop = &stop;
    let answer = service_fn(move |mut request: hyper::Request<Incoming>| {
        turn.fetch_add(1, Ordering::Relaxed);
        is_endless.store(false, Ordering::Relaxed);
        request.extensions_mut().insert(client);
        let request = request.map(|body| TimedBody::body(body, timeouts, has_rest));
        let handled = routes.of(&request, is_served).call(request);
        let turn = turn.clone();
        async move {
            let mut response = handled.await?;
            let has_rest = has_rest.load(Ordering::Relaxed);
            complete_head(&mut response, has_rest || stop.has_begun());
            is_endless.store(is_stream_of_events(&response), Ordering::Relaxed);
            // The rest of a body is not the head of another request.
            turn.fetch_add(u64::from(!has_rest), Ordering::Relaxed);
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        // This timeout also applies between requests.
        .header_read_timeout(if is_served { limits.idle_max } else { REFUSAL_IDLE_MAX })
        .keep_alive(is_served)
        // A client may close its sending side after a request (RFC 9112, section 9.6), as `nc -N` does.
        .half_close(true)
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), answer);
    let mut connection = pin!(connection);
    tokio::select! {
        ended = connection.as_mut() => ended,
        () = closed(closing) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    }
}

fn is_stream_of_events(response: &Response) -> bool {
    response.body().size_hint().exact().is_none()
        && response.headers().get(header::CONTENT_TYPE).is_some_and(|it| it == "text/event-stream")
}

/// Adds the headers that all responses have. The connection ends after a response that `is_last`.
pub(super) fn complete_head(response: &mut Response, is_last: bool) {
    let headers = response.headers_mut();
    // Some caches keep responses that do not forbid it, and would return old values for linearizable reads.
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    if is_last {
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
}

/// Reads what a client still sends after an early response, and drops it. If the connection was closed at once, the client
/// would fail to send the rest, and most clients then never read the response.
async fn drop_rest(stream: &mut dyn Duplex) -> io::Result<()> {
    // Shows the client that nothing follows the response.
    stream.shutdown().await?;
    let mut buffer = vec![0; BUFFER_BYTES_MAX];
    let mut left = REST_BYTES_MAX;
    while left > 0 {
        let read = stream.read(&mut buffer).await?;
        left = if read == 0 { 0 } else { left.saturating_sub(read) };
    }
    Ok(())
}

/// An accepted connection, which fails if its client reads too slowly, or does not complete the head of a request.
struct ClientConnection {
    /// Buffers one byte, to look for the end of the input. Other reads bypass so small a buffer.
    stream: BufReader<Box<dyn Duplex>>,
    client: IpAddr,
    first: bool,
    /// Whether a request got an error before it reached hyper.
    is_refused: bool,
    /// Grows when a request is passed on, and when its response begins. So it is odd in between, and else the client sends the
    /// head of a request.
    turn: Arc<AtomicU64>,
    /// Whether the response to the last request is a stream of events.
    is_endless: Arc<AtomicBool>,
    head_max: Duration,
    /// The head that has begun to arrive.
    head: Option<ArrivingHead>,
    head_size: HeadSize,
    url_advice: &'static str,
    pace: ClientPace,
}

struct ArrivingHead {
    turn: u64,
    /// Starts when the connection first waits for the rest. Most heads arrive in one piece, and need no timer.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl ClientConnection {
    fn new(
        stream: Box<dyn Duplex>,
        client: IpAddr,
        limits: &ConnectionLimits,
        pace: ClientPace,
        url_advice: &'static str,
    ) -> Self {
        let (turn, is_endless, head_size) = Default::default();
        Self {
            stream: BufReader::with_capacity(1, stream),
            client,
            first: true,
            is_refused: false,
            turn,
            is_endless,
            head_max: limits.head_max,
            head: None,
            head_size,
            url_advice,
            pace,
        }
    }

    /// Fails if the client has closed its sending side, and then got no output for too long.
    ///
    /// Such a client may wait for its response, or be gone. Only output tells which, because the system of a client that is gone resets
    /// the connection. hyper does not read while a response is due, so a handler that never ends would keep that connection forever.
    fn check_departure(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.turn.load(Ordering::Relaxed) == 0 || !self.stream.buffer().is_empty() {
            return Ok(());
        }
        match Pin::new(&mut self.stream).poll_fill_buf(context) {
            Poll::Pending => Ok(()),
            Poll::Ready(Ok([_, ..])) => {
                // hyper may be waiting for this byte.
                context.waker().wake_by_ref();
                Ok(())
            }
            // TLS reports an end without a closing message as an error.
            Poll::Ready(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            // This is how each subscriber leaves, and others need its place.
            Poll::Ready(_) if self.is_endless.load(Ordering::Relaxed) => {
                Err(io::ErrorKind::BrokenPipe.into())
            }
            Poll::Ready(_) => self.pace.input_ended(context),
        }
    }

    /// Returns the result of a read, or an error if the client takes too long for the head of a request.
    fn arrived(&mut self, context: &mut Context<'_>, result: Poll<io::Result<()>>) -> Poll<io::Result<()>> {
        let turn = self.turn.load(Ordering::Relaxed);
        self.head.take_if(|head| head.turn != turn);
        if turn % 2 == 1 {
            return result;
        }
        if result.is_ready() {
            self.head.get_or_insert(ArrivingHead { turn, deadline: None });
        } else if let Some(head) = &mut self.head {
            let deadline = head.deadline.get_or_insert_with(|| Box::pin(sleep(self.head_max)));
            return deadline.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()));
        }
        result
    }
}

impl AsyncRead for ClientConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let has_buffered_byte = !self.stream.buffer().is_empty();
        let mut result = Pin::new(&mut self.stream).poll_read(context, buf);
        // If this byte came alone, the next flush would buffer the next one, and a whole upload would arrive byte by byte.
        if has_buffered_byte && let Poll::Ready(rest) = Pin::new(&mut self.stream).poll_read(context, buf) {
            result = Poll::Ready(rest);
        }
        let (read, mut refusal) = (buf.filled().get(before..).unwrap_or_default(), None);
        if self.first && result.is_ready() {
            self.first = false;
            if is_proxy_header(read) {
                tracing::warn!(client = %self.client, "{PROXY_REFUSAL}");
                refusal = Some(raw_error(StatusCode::BAD_REQUEST, "invalid", PROXY_REFUSAL));
            } else if read.starts_with(HTTP2_PREFACE) {
                // Ignore errors: the connection is closed in any case.
                let _ = Pin::new(&mut self.stream).poll_write(context, WRONG_PROTOCOL);
                tracing::warn!("rejected HTTP/2 on the client port; members must use the peer port");
                return Poll::Ready(Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "HTTP/2 on the client port",
                )));
            }
        }
        let (turn, url_advice) = (self.turn.load(Ordering::Relaxed), self.url_advice);
        let head = if turn % 2 == 0 { read } else { &[] };
        if let Some(refusal) = refusal.or_else(|| self.head_size.add(turn, head, url_advice)) {
            self.is_refused = true;
            // While an earlier response waits for the client, this one would land in the middle of it.
            if !self.pace.is_waiting() {
                let _ = Pin::new(&mut self.stream).poll_write(context, &refusal);
            }
            buf.set_filled(before);
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, "the head was refused")));
        }
        self.arrived(context, result)
    }
}

impl AsyncWrite for ClientConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.pace.written(context, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.pace.written(context, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        // hyper flushes whenever it is polled, also without output.
        Poll::Ready(self.check_departure(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::extract::rejection::BytesRejection;
    use axum::response::IntoResponse as _;
    use bytes::Bytes;
    use quorate_node::tls::Authority;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::application::Profile;

    const NEVER: Duration = Duration::from_secs(3600);
    const BRIEF: Duration = Duration::from_millis(50);

    const NO_TIMEOUTS: ConnectionLimits = ConnectionLimits {
        connections: Connections { served: 8, refused: 1 },
        idle_max: NEVER,
        head_max: NEVER,
        timeouts: BodyTimeouts { silence_max: NEVER, upload_max: NEVER },
        handshake_max: NEVER,
    };

    /// Starts a server with these limits, whose node is still starting.
    async fn start(limits: ConnectionLimits) -> (std::net::SocketAddr, watch::Sender<bool>) {
        start_with(limits, None).await
    }

    async fn start_with(
        limits: ConnectionLimits,
        tls: Option<ServerTls>,
    ) -> (std::net::SocketAddr, watch::Sender<bool>) {
        start_routes(limits, tls, Routes::new(&Profile::PLAIN)).await
    }

    async fn start_routes(
        limits: ConnectionLimits,
        tls: Option<ServerTls>,
        routes: Routes,
    ) -> (std::net::SocketAddr, watch::Sender<bool>) {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = tcp.local_addr().unwrap();
        let (closing, closed) = watch::channel(false);
        tokio::spawn(serve(
            Listener::for_clients(tcp),
            tls,
            Arc::new(routes),
            limits,
            Memory::allowed(),
            closed,
        ));
        (address, closing)
    }

    async fn ask(tcp: &mut TcpStream, path: &str) -> String {
        tcp.write_all(format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes()).await.unwrap();
        let mut answer = vec![0; 4096];
        let read = tcp.read(&mut answer).await.unwrap();
        String::from_utf8_lossy(&answer[..read]).into_owned()
    }

    #[tokio::test]
    async fn a_connection_beyond_the_maximum_gets_an_error_and_can_still_probe() {
        let connections = Connections { served: 2, refused: 3 };
        let limits = ConnectionLimits { connections, ..NO_TIMEOUTS };
        let (address, _closing) = start(limits).await;
        let mut served = Vec::new();
        for _ in 0..2 {
            let mut tcp = TcpStream::connect(address).await.unwrap();
            assert!(ask(&mut tcp, "/v1/status").await.contains("\"starting\""));
            served.push(tcp);
        }
        for _ in 0..10 {
            let mut late = TcpStream::connect(address).await.unwrap();
            let answer = ask(&mut late, "/v1/status").await;
            assert!(answer.starts_with("HTTP/1.1 503") && answer.contains("\"overloaded\""), "{answer}");
            assert!(answer.contains("retry-after: 1") && answer.contains("connection: close"), "{answer}");
        }
        let mut probe = TcpStream::connect(address).await.unwrap();
        assert!(ask(&mut probe, "/healthz").await.starts_with("HTTP/1.1 200"));
        assert!(ask(&mut served[0], "/v1/status").await.contains("\"starting\""), "it is still served");
        served.pop();
        // The server sees the end of a connection a moment later.
        loop {
            let mut next = TcpStream::connect(address).await.unwrap();
            if ask(&mut next, "/v1/status").await.contains("\"starting\"") {
                break;
            }
        }
    }

    #[tokio::test]
    async fn a_head_that_is_too_large_gets_the_limit() {
        let (address, _closing) = start(NO_TIMEOUTS).await;
        let long = "a".repeat(1_000_000);
        for (request, status, limit) in [
            (format!("GET /{long} HTTP/1.1\r\n\r\n"), 414, "65534 bytes with the headers: send long"),
            (format!("GET / HTTP/1.1\r\na: {long}\r\n\r\n"), 431, "65534 bytes"),
            (format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(101)), 431, "100 headers"),
            // A body that is not read is no head.
            (
                format!(
                    "PUT /v1/status HTTP/1.1\r\ncontent-length: 2000000\r\n\r\n{}",
                    "a\n".repeat(1_000_000)
                ),
                503,
                "starting",
            ),
        ] {
            let mut tcp = TcpStream::connect(address).await.unwrap();
            assert!(ask(&mut tcp, "/healthz").await.starts_with("HTTP/1.1 200"));
            tcp.write_all(request.as_bytes()).await.unwrap();
            let mut answer = String::new();
            tcp.read_to_string(&mut answer).await.unwrap();
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}")) && answer.contains(limit), "{answer}");
            assert_eq!(answer.matches("HTTP/1.1").count(), 1, "{answer}");
        }
    }

    #[tokio::test]
    async fn idle_connections_are_closed() {
        let limits = ConnectionLimits { idle_max: Duration::from_secs(1), ..NO_TIMEOUTS };
        let (address, _closing) = start(limits).await;
        let mut silent = TcpStream::connect(address).await.unwrap();
        assert_eq!(silent.read(&mut [0; 64]).await.unwrap(), 0, "without a request");
        let mut idle = TcpStream::connect(address).await.unwrap();
        assert!(ask(&mut idle, "/healthz").await.starts_with("HTTP/1.1 200"));
        assert_eq!(idle.read(&mut [0; 64]).await.unwrap(), 0, "after a response");
    }

    #[tokio::test]
    async fn a_client_that_does_not_complete_the_head_of_a_request_loses_its_connection() {
        let (address, _closing) = start(ConnectionLimits { head_max: BRIEF, ..NO_TIMEOUTS }).await;
        for requests in 0..2 {
            let mut tcp = TcpStream::connect(address).await.unwrap();
            for _ in 0..requests {
                assert!(ask(&mut tcp, "/healthz").await.starts_with("HTTP/1.1 200"));
            }
            tcp.write_all(b"GET /healthz HT").await.unwrap();
            assert_eq!(tcp.read(&mut [0; 64]).await.unwrap(), 0, "after {requests} requests");
        }
    }

    /// The client continues after a pause, and reads the response at the end, as most do.
    #[tokio::test]
    async fn a_client_whose_upload_stalled_gets_an_error() {
        let upload = async |body: Result<Bytes, BytesRejection>| match body {
            Ok(_) => "complete".into_response(),
            Err(error) => ApiError::from(error).into_response(),
        };
        let routes = Routes { starting: Router::new().fallback(upload), ..Routes::new(&Profile::PLAIN) };
        let timeouts = BodyTimeouts { silence_max: Duration::from_secs(1), ..NO_TIMEOUTS.timeouts };
        let (address, _closing) =
            start_routes(ConnectionLimits { timeouts, ..NO_TIMEOUTS }, None, routes).await;
        let mut tcp = TcpStream::connect(address).await.unwrap();
        tcp.write_all(b"PUT / HTTP/1.1\r\nhost: x\r\ncontent-length: 1000\r\n\r\nbegin").await.unwrap();
        // The response is there, and the client is still sending.
        tcp.readable().await.unwrap();
        tcp.write_all(&[b'v'; 995]).await.unwrap();
        let mut answer = String::new();
        tcp.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 400") && answer.contains("sent nothing for 1 s"), "{answer}");
        assert!(answer.contains("connection: close"), "{answer}");
    }

    #[tokio::test]
    async fn a_client_that_takes_too_long_for_its_upload_gets_an_error() {
        let upload = async |body: Result<Bytes, BytesRejection>| body.map_err(ApiError::from);
        let routes = Routes { starting: Router::new().fallback(upload), ..Routes::new(&Profile::PLAIN) };
        let timeouts = BodyTimeouts { upload_max: BRIEF, ..NO_TIMEOUTS.timeouts };
        let (address, _closing) =
            start_routes(ConnectionLimits { timeouts, ..NO_TIMEOUTS }, None, routes).await;
        let mut tcp = TcpStream::connect(address).await.unwrap();
        tcp.write_all(b"PUT / HTTP/1.1\r\nhost: x\r\ncontent-length: 1000000\r\n\r\n").await.unwrap();
        let (mut reader, mut writer) = tcp.split();
        let (mut answer, mut sent) = (String::new(), 0);
        let sending = async {
            while writer.write_all(b"v").await.is_ok() {
                sent += 1;
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            read = reader.read_to_string(&mut answer) => drop(read.unwrap()),
            () = sending => {}
        }
        assert!(answer.contains("took longer than 0 s"), "after {sent} bytes: {answer}");
    }

    fn certificate(dir: &tempfile::TempDir) -> ServerTls {
        let issued = Authority::create().unwrap().issue(1, "main", &[], 1).unwrap();
        let [cert, key] = ["cert", "key"].map(|name| dir.path().join(name));
        std::fs::write(&cert, issued.certificate).unwrap();
        std::fs::write(&key, issued.key).unwrap();
        ServerTls::open(&cert, &key).unwrap()
    }

    #[tokio::test]
    async fn the_proxy_protocol_is_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        for tls in [None, Some(certificate(&dir))] {
            let (address, _closing) = start_with(NO_TIMEOUTS, tls).await;
            for header in ["PROXY TCP4 127.0.0.1 127.0.0.1 1 2\r\n", "\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"] {
                let mut tcp = TcpStream::connect(address).await.unwrap();
                tcp.write_all(header.as_bytes()).await.unwrap();
                let answer = ask(&mut tcp, "/healthz").await;
                assert!(answer.starts_with("HTTP/1.1 400") && answer.contains(PROXY_REFUSAL), "{answer}");
            }
        }
    }

    /// etcd had no limit for the time of a handshake (GHSA-6vch).
    #[tokio::test]
    async fn a_client_that_does_not_complete_its_handshake_loses_its_connection() {
        let dir = tempfile::tempdir().unwrap();
        let connections = Connections { served: 1, refused: 1 };
        let limits = ConnectionLimits { connections, handshake_max: BRIEF, ..NO_TIMEOUTS };
        let (address, _closing) = start_with(limits, Some(certificate(&dir))).await;
        // More than the limit: each gives its place back.
        for _ in 0..4 {
            let mut silent = TcpStream::connect(address).await.unwrap();
            assert_eq!(silent.read(&mut [0; 64]).await.unwrap(), 0);
        }
        // The server runs on this thread. So the request is there before its time begins.
        let mut plain = std::net::TcpStream::connect(address).unwrap();
        let request = b"GET /healthz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
        std::io::Write::write_all(&mut plain, request).unwrap();
        plain.set_nonblocking(true).unwrap();
        let mut plain = TcpStream::from_std(plain).unwrap();
        let mut answer = Vec::new();
        plain.read_to_end(&mut answer).await.unwrap();
        let answer = String::from_utf8(answer).unwrap();
        assert!(answer.starts_with("HTTP/1.1 400") && answer.contains("needs_https"), "{answer}");
    }

    /// Sends a request, closes the sending side, and returns all that arrives until the connection ends.
    async fn half_closed(path: &str, memory: Arc<Memory>) -> String {
        half_closed_after("", path, memory).await
    }

    async fn half_closed_after(earlier_requests: &str, path: &str, memory: Arc<Memory>) -> String {
        let slow = async || {
            sleep(Duration::from_secs(20)).await;
            "done"
        };
        let events = async || {
            let body = futures_util::stream::pending::<io::Result<Bytes>>();
            ([(header::CONTENT_TYPE, "text/event-stream")], axum::body::Body::from_stream(body))
        };
        let router = Router::new()
            .route("/slow", axum::routing::get(slow))
            .route("/events", axum::routing::get(events))
            .fallback(std::future::pending::<()>);
        let routes = Arc::new(Routes { starting: router, ..Routes::new(&Profile::PLAIN) });
        let (stream, mut client) = tokio::io::duplex(1024);
        let connection = ClientConnection::new(
            Box::new(stream),
            [127, 0, 0, 1].into(),
            &NO_TIMEOUTS,
            ClientPace::new(memory),
            "",
        );
        let (_closing, closed) = watch::channel(false);

        let requests = format!("{earlier_requests}GET {path} HTTP/1.1\r\nhost: x\r\n\r\n");
        client.write_all(requests.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        converse(connection, routes, &NO_TIMEOUTS, true, closed).await;
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_closes_its_sending_side_gets_its_response() {
        let response = half_closed("/slow", Memory::allowed()).await;
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("done"), "{response}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_of_events_ends_with_the_input() {
        let begun = tokio::time::Instant::now();
        assert!(half_closed("/events", Memory::allowed()).await.starts_with("HTTP/1.1 200"));
        assert_eq!(begun.elapsed(), Duration::ZERO);

        let only_head = "HEAD /events HTTP/1.1\r\nhost: x\r\n\r\n";
        assert!(half_closed_after(only_head, "/slow", Memory::allowed()).await.ends_with("done"));
    }

    #[tokio::test]
    async fn the_look_for_the_end_of_the_input_does_not_split_a_read() {
        let (stream, mut client) = tokio::io::duplex(1024);
        let pace = ClientPace::new(Memory::allowed());
        let mut connection =
            ClientConnection::new(Box::new(stream), [127, 0, 0, 1].into(), &NO_TIMEOUTS, pace, "");
        connection.turn.store(1, Ordering::Relaxed);

        client.write_all(b"body").await.unwrap();
        connection.flush().await.unwrap();
        assert_eq!(connection.read(&mut [0; 64]).await.unwrap(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_may_be_gone_does_not_keep_its_connection() {
        let (memory, begun) = (Memory::allowed(), tokio::time::Instant::now());
        assert_eq!(half_closed("/never", memory.clone()).await, "");
        assert_eq!(begun.elapsed().as_secs(), 60);
        memory.note_rejection();
        assert_eq!(half_closed("/slow", memory).await, "", "other clients need its place");
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_nothing_loses_its_connection() {
        let ((stream, _client), pace) = (tokio::io::duplex(1024), ClientPace::new(Memory::allowed()));
        let mut connection =
            ClientConnection::new(Box::new(stream), [127, 0, 0, 1].into(), &NO_TIMEOUTS, pace, "");
        assert_eq!(connection.write_all(&[0; 2048]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
