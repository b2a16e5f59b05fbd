//! A peer: its connections, created on demand, and whether it is up.
//!
//! A peer has one connection for small urgent messages and one for bulk data, so that a long message never delays
//! a heartbeat. Callers share one connection attempt. After a failure no attempt is made for a while, and callers
//! get the error at once.

use std::io;
use std::sync::{Arc, MutexGuard, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use hyper_util::rt::TokioIo;
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::rt::nonpoison::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::admission::{AcceptedConnection, ConnectionPurpose};
use crate::backoff;
use crate::error::{DialFailure, HandshakeError, TransportError};
use crate::handshake::{self, Follows};
use crate::identity::NodeTag;
use crate::inner::TransportInner;
use crate::io::Guarded;
use crate::pace::{Paced, Pacer, WINDOW_MAX};
use crate::wire;

/// Maximum unread data in flight on a stream, in bytes.
pub(crate) const STREAM_WINDOW: u32 = 2 * 1024 * 1024;
/// Maximum unread data in flight on a connection, in bytes. Several times that of a stream, so that a stream that is
/// not read leaves capacity for others.
pub(crate) const CONNECTION_WINDOW: u32 = WINDOW_MAX as u32;

/// How long after the sender's timeout the receiver drops a request.
const ABANDONED_AFTER: Duration = Duration::from_secs(1);

pub(crate) type Client = wire::peer_client::PeerClient<Paced>;

/// One of the two connections to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Small messages that must not wait: heartbeats and votes.
    Control,
    /// Entries, snapshots, calls.
    Bulk,
}

/// A node that this one communicates with.
pub(crate) struct Peer {
    tag: NodeTag,
    address: String,
    inner: Weak<TransportInner>,
    control: Mutex<ConnectionSlot>,
    bulk: Mutex<ConnectionSlot>,
    health: Mutex<Health>,
}

/// A connection to a peer, ready for requests.
#[derive(Clone)]
pub(crate) struct PeerConnection {
    pub(crate) client: Client,
    pub(crate) session: Arc<AcceptedConnection>,
    pub(crate) address: Arc<str>,
    pub(crate) pace: Arc<Pacer>,
    /// A channel that closes when the last clone is dropped.
    in_use: (Arc<oneshot::Sender<()>>, Shared<oneshot::Receiver<()>>),
}

impl PeerConnection {
    /// Completes when the connection takes no more requests, because it was replaced or its peer was dropped.
    pub(crate) fn retired(&self) -> impl Future<Output = ()> + use<> {
        self.in_use.1.clone().map(drop)
    }
}

type Dial = Shared<BoxFuture<'static, Result<PeerConnection, TransportError>>>;

enum ConnectionSlot {
    Idle,
    Dialing(Dial),
    Ready(Box<PeerConnection>),
}

/// Whether the peer is up. A failure that repeats is logged once.
#[derive(Default)]
struct Health {
    state: Reachability,
    failing_since: Option<Instant>,
    /// End of the reconnect delay, and the error that callers get until then.
    alone: Option<(Instant, TransportError)>,
    /// Whether a malformed message was logged since the last change of `state`.
    has_logged_malformed: bool,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Reachability {
    #[default]
    Unknown,
    Up,
    Down,
    /// The peer is reachable, but the handshake fails for the reason with this code.
    Refused(u32),
}

impl Peer {
    pub(crate) fn new(tag: NodeTag, address: String, inner: Weak<TransportInner>) -> Self {
        Self {
            tag,
            address,
            inner,
            control: Mutex::new(ConnectionSlot::Idle),
            bulk: Mutex::new(ConnectionSlot::Idle),
            health: Mutex::default(),
        }
    }

    pub(crate) fn tag(&self) -> &NodeTag {
        &self.tag
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Why the handshake has failed in the last dial, unless the peer was connected since.
    pub(crate) fn refusal(&self) -> Option<HandshakeError> {
        match &self.health.lock().alone {
            Some((_, TransportError::Handshake(refusal))) => Some(refusal.clone()),
            _ => None,
        }
    }

    /// Runs a request within `ttl`, which includes the time to connect.
    pub(crate) async fn request<T, F>(
        self: &Arc<Self>,
        lane: Lane,
        ttl: Duration,
        request: impl FnOnce(PeerConnection) -> F,
    ) -> Result<T, TransportError>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let deadline = Instant::now().checked_add(ttl).unwrap_or_else(Instant::now);
        let result = async {
            let link = self.link(lane, deadline).await?;
            match timeout_at(deadline, request(link)).await {
                Ok(Ok(response)) => Ok(response.into_inner()),
                Ok(Err(status)) => Err(TransportError::from_status(&status)),
                Err(_) => Err(TransportError::TimedOut(ttl)),
            }
        }
        .await;
        result.inspect_err(|error| self.note_failure(error))
    }

    /// Returns the connection of `lane`, and creates it if needed. The attempt continues if the caller's deadline
    /// passes.
    pub(crate) async fn link(
        self: &Arc<Self>,
        lane: Lane,
        deadline: Instant,
    ) -> Result<PeerConnection, TransportError> {
        let dial = match &*self.lane(lane) {
            ConnectionSlot::Ready(link) if !link.session.gate.is_closed() => {
                return Ok(PeerConnection::clone(link));
            }
            ConnectionSlot::Dialing(dial) => Some(dial.clone()),
            ConnectionSlot::Ready(_) | ConnectionSlot::Idle => None,
        };
        let dial = match dial {
            Some(dial) => dial,
            None => self.start_dial(lane)?,
        };
        match timeout_at(deadline, dial).await {
            Ok(result) => result,
            Err(_) => Err(self.connect_error("no connection in time")),
        }
    }

    /// Opens the control connection without the reconnect delay.
    pub(crate) async fn reconnect(self: &Arc<Self>) -> Result<(), TransportError> {
        self.health.lock().alone = None;
        self.start_dial(Lane::Control)?.await.map(drop)
    }

    /// Number of bytes that the connection for bulk data carries at once.
    pub(crate) fn window(&self) -> usize {
        match &*self.lane(Lane::Bulk) {
            ConnectionSlot::Ready(link) => link.pace.window(),
            ConnectionSlot::Dialing(_) | ConnectionSlot::Idle => Pacer::default().window(),
        }
    }

    /// Replaces the open connections by new ones. The old ones close when their last request is finished, and remain in
    /// use if no new one can be made.
    pub(crate) async fn renew(self: &Arc<Self>) {
        for kind in [Lane::Control, Lane::Bulk] {
            if !matches!(&*self.lane(kind), ConnectionSlot::Ready(_)) {
                continue;
            }
            match self.dial(kind).await {
                Ok(link) => *self.lane(kind) = ConnectionSlot::Ready(Box::new(link)),
                Err(error) => {
                    let (peer, address) = (&self.tag.node_id, &self.address);
                    tracing::warn!("cannot renew the connection to peer {peer} at {address}: {error}");
                }
            }
        }
    }

    /// Counts a failed request. Also reports it if the peer has refused it on an open connection.
    ///
    /// A request also fails with the error of its dial, which may be this node's refusal of the peer. If that were reported, a healthy
    /// node would stop because its peer was removed or runs on an older copy. [`shake_hands`] knows which end has refused, and reports dials.
    pub(crate) fn note_failure(&self, error: &TransportError) {
        let Some(inner) = self.inner.upgrade() else { return };
        inner.metrics.count_failure(error);
        if let TransportError::Handshake(refusal) = error
            && inner.admission.denies_own_membership(refusal)
            && self.health.lock().state != Reachability::Refused(refusal.code())
        {
            self.change(Reachability::Refused(refusal.code()), refusal);
            inner.admission.roster().refused(&self.address, refusal);
        }
        if let TransportError::Malformed { .. } = error
            && !std::mem::replace(&mut self.health.lock().has_logged_malformed, true)
        {
            let (peer, address) = (&self.tag.node_id, &self.address);
            tracing::warn!("peer {peer} at {address}: {error}; check that both programs have the same types");
        }
    }

    /// Ends the reconnect delay, because the peer has shown that it is alive.
    pub(crate) fn seen_alive(&self) {
        let mut health = self.health.lock();
        health.alone = None;
        health.failing_since = None;
    }

    fn start_dial(self: &Arc<Self>, kind: Lane) -> Result<Dial, TransportError> {
        if let Some((until, error)) = &self.health.lock().alone
            && Instant::now() < *until
        {
            return Err(error.clone());
        }
        if self.inner.upgrade().is_none_or(|inner| inner.is_closing()) {
            return Err(self.connect_error("this node is shutting down"));
        }
        let mut lane = self.lane(kind);
        match &*lane {
            ConnectionSlot::Dialing(dial) => return Ok(dial.clone()),
            ConnectionSlot::Ready(link) if !link.session.gate.is_closed() => {
                return Ok(std::future::ready(Ok(PeerConnection::clone(link))).boxed().shared());
            }
            ConnectionSlot::Ready(_) | ConnectionSlot::Idle => {}
        }
        let peer = Arc::clone(self);
        let dial = async move {
            let result = peer.dial(kind).await;
            peer.finish_dial(kind, &result);
            result
        };
        // Only the task holds the peer. If the lane did, a runtime that ends during the attempt would never free the node's state.
        let ended = self.connect_error("this node is shutting down");
        let dial = TokioRuntime::spawn(dial).map(|result| result.unwrap_or(Err(ended))).boxed().shared();
        *lane = ConnectionSlot::Dialing(dial.clone());
        Ok(dial)
    }

    /// Opens a connection, which no other request shares.
    pub(crate) async fn dial(self: &Arc<Self>, kind: Lane) -> Result<PeerConnection, TransportError> {
        let Some(inner) = self.inner.upgrade() else {
            return Err(self.connect_error("the transport was dropped"));
        };
        let to = async |address: &str| {
            let peer = Arc::downgrade(self);
            let on_close = move || {
                if let Some(peer) = peer.upgrade() {
                    peer.lane_closed(kind);
                }
            };
            connect(&inner, address, Some(&self.tag), ConnectionPurpose::Raft, on_close).await
        };
        // A member that moved presents its new address in its own handshakes, before a leader can write it to the
        // membership.
        let moved_to = inner.admission.address_of(&self.tag).filter(|address| *address != self.address);
        if let Some(address) = moved_to
            && let Ok(link) = to(&address).await
        {
            return Ok(link);
        }
        to(&self.address).await
    }

    fn finish_dial(&self, kind: Lane, result: &Result<PeerConnection, TransportError>) {
        *self.lane(kind) = match result {
            Ok(link) => ConnectionSlot::Ready(Box::new(link.clone())),
            Err(_) => ConnectionSlot::Idle,
        };
        match result {
            Ok(link) => {
                self.seen_alive();
                let release = &link.session.release;
                self.change(Reachability::Up, &format_args!("it runs Quorate {release}"));
            }
            Err(error) => {
                let Some(inner) = self.inner.upgrade() else { return };
                let mut health = self.health.lock();
                let outage = health.failing_since.get_or_insert_with(Instant::now).elapsed();
                let (min, max) = (inner.options.reconnect_delay_min, inner.options.reconnect_delay_max);
                let until = Instant::now().checked_add(backoff::delay_after(outage, min, max));
                health.alone = until.map(|until| (until, error.clone()));
                drop(health);
                match error {
                    TransportError::Handshake(refusal) => {
                        self.change(Reachability::Refused(refusal.code()), refusal);
                    }
                    error => self.change(Reachability::Down, error),
                }
            }
        }
    }

    fn lane_closed(&self, kind: Lane) {
        for kind in [Lane::Control, Lane::Bulk] {
            let mut lane = self.lane(kind);
            match &*lane {
                ConnectionSlot::Ready(link) if link.session.gate.is_closed() => *lane = ConnectionSlot::Idle,
                ConnectionSlot::Ready(_) => return,
                ConnectionSlot::Dialing(_) | ConnectionSlot::Idle => {}
            }
        }
        // During a connection attempt, wait for its result: it tells whether the peer is up.
        if !matches!(&*self.lane(kind), ConnectionSlot::Dialing(_)) {
            self.change(Reachability::Down, &"the connection was closed");
        }
    }

    /// Stores the peer's state, and logs it if it changed.
    fn change(&self, new: Reachability, reason: &dyn std::fmt::Display) {
        let old = std::mem::replace(&mut self.health.lock().state, new);
        let is_closing = self.inner.upgrade().is_none_or(|inner| inner.is_closing());
        if old == new || is_closing {
            return;
        }
        self.health.lock().has_logged_malformed = false;
        let (peer, address) = (&self.tag.node_id, &self.address);
        match new {
            Reachability::Up => tracing::info!("peer {peer} at {address} is up: {reason}"),
            Reachability::Down => tracing::warn!("peer {peer} at {address} is down: {reason}"),
            Reachability::Refused(_) => {
                tracing::warn!("handshake with peer {peer} at {address} refused: {reason}")
            }
            Reachability::Unknown => {}
        }
    }

    fn connect_error(&self, message: &str) -> TransportError {
        TransportError::Connect { address: self.address.clone(), message: message.into() }
    }

    fn lane(&self, kind: Lane) -> MutexGuard<'_, ConnectionSlot> {
        let lane = match kind {
            Lane::Control => &self.control,
            Lane::Bulk => &self.bulk,
        };
        lane.lock()
    }
}

/// Creates a request that the receiver drops when its sender has long stopped waiting.
pub(crate) fn bounded<T>(message: T, ttl: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(ttl.saturating_add(ABANDONED_AFTER));
    request
}

/// Connects, performs the handshake and starts HTTP/2, all within the handshake timeout.
pub(crate) async fn connect(
    inner: &Arc<TransportInner>,
    address: &str,
    expected: Option<&NodeTag>,
    purpose: ConnectionPurpose,
    on_close: impl FnOnce() + Send + 'static,
) -> Result<PeerConnection, TransportError> {
    inner.metrics.dials.increment();
    let limit = inner.options.handshake_timeout;
    let attempt = timeout(limit, connect_channel(inner, address, expected, purpose, on_close));
    let result = match attempt.await {
        Ok(result) => result.map(|(channel, session)| {
            let size_max = inner.options.frame_size_max();
            let paced = Paced::new(channel);
            let pace = Arc::clone(paced.pace());
            let client = Client::new(paced);
            let client = client.max_decoding_message_size(size_max).max_encoding_message_size(size_max);
            let (in_use, retired) = oneshot::channel();
            PeerConnection {
                client,
                session,
                address: address.into(),
                pace,
                in_use: (Arc::new(in_use), retired.shared()),
            }
        }),
        Err(_) => {
            inner.metrics.count_refusal(&HandshakeError::TimedOut(limit));
            let message = format!("no handshake within {limit:?}");
            Err(TransportError::Connect { address: address.to_string(), message })
        }
    };
    result.inspect_err(|_| inner.metrics.dial_failures.increment())
}

/// Same as [`connect`], but without the overall timeout and the gRPC client.
pub(crate) async fn connect_channel(
    inner: &Arc<TransportInner>,
    address: &str,
    expected: Option<&NodeTag>,
    purpose: ConnectionPurpose,
    on_close: impl FnOnce() + Send + 'static,
) -> Result<(Channel, Arc<AcceptedConnection>), TransportError> {
    let (connection, session) =
        shake_hands(inner, address, expected, purpose, Follows::Http2, on_close).await?;
    let failed = |message: String| TransportError::Connect { address: address.to_string(), message };
    let options = &inner.options;
    let mut endpoint = Endpoint::from_static("http://peer")
        .http2_keep_alive_interval(options.keep_alive_interval)
        .keep_alive_timeout(options.keep_alive_timeout)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    if let Some(duration) = inner.connector.reset_stream_duration() {
        endpoint = endpoint.http2_reset_stream_duration(duration);
    }
    let made = endpoint.connect_with_connector(Once(Some(connection))).await;
    let channel = made.map_err(|error| failed(error.to_string()))?;
    Ok((channel, session))
}

/// Connects, and performs the handshake.
pub(crate) async fn shake_hands(
    inner: &TransportInner,
    address: &str,
    expected: Option<&NodeTag>,
    purpose: ConnectionPurpose,
    follows: Follows,
    on_close: impl FnOnce() + Send + 'static,
) -> Result<(Guarded, Arc<AcceptedConnection>), TransportError> {
    let failed = |message: String| TransportError::Connect { address: address.to_string(), message };
    let limit = inner.options.connect_timeout;
    let connected = timeout(limit, inner.connector.connect(address.to_string())).await;
    let connected = connected.map_err(|_| failed(format!("no connection within {limit:?}")))?;
    let handshake = async {
        let mut connection = Guarded::new(connected?, on_close);
        let session = handshake::dial(&mut connection, &inner.admission, expected, purpose, follows).await?;
        if purpose == ConnectionPurpose::Raft {
            connection.count_in(inner.metrics.traffic_with(&session.peer.node_id));
        }
        Ok((connection, session))
    };
    let (connection, session) = match handshake.await {
        Ok(accepted) => accepted,
        Err(DialFailure::Io(error)) => return Err(failed(error.to_string())),
        Err(DialFailure::Ours(error) | DialFailure::Outsider(error)) => {
            inner.metrics.count_refusal(&error);
            return Err(error.into());
        }
        Err(DialFailure::Theirs(error)) => {
            inner.metrics.count_refusal(&error);
            inner.admission.roster().refused(address, &error);
            return Err(error.into());
        }
    };
    if inner.is_closing() {
        return Err(failed("this node is shutting down".into()));
    }
    Ok((connection, session))
}

/// Hands out an existing connection, once. When it closes, a new one needs a new handshake.
struct Once(Option<Guarded>);

impl Service<Uri> for Once {
    type Response = TokioIo<Guarded>;
    type Error = io::Error;
    type Future = std::future::Ready<Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _uri: Uri) -> Self::Future {
        let over = || io::Error::new(io::ErrorKind::NotConnected, "the connection is closed");
        std::future::ready(self.0.take().map(TokioIo::new).ok_or_else(over))
    }
}
