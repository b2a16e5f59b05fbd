//! The raw connection of a busy append stream: a connection of its own, with plain frames instead of HTTP/2.
//!
//! # Why beside gRPC
//!
//! HTTP/2 passes each request and each response through tasks of its own. Each pass wakes a task, perhaps on another thread, and every
//! commit waits for these passes on both nodes. On a raw connection, the task that waits for the responses writes and reads the socket
//! itself.
//!
//! All else stays with gRPC. Each stream begins on HTTP/2, and stays open there. So it never waits for a raw connection, and works with
//! peers that have none. After some responses it dials. Its requests return to HTTP/2 when the raw connection is idle or closed, so
//! that needs no pings. It carries no errors either: the listener closes it, and the next stream learns the reason on HTTP/2.
//!
//! # Order
//!
//! Responses have no request id: each belongs to the oldest request in the [`AppendWindow`]. Two connections have no common order.
//! Suppose that request A is in flight on HTTP/2, and B overtakes it on the raw connection. The follower lacks the entries of A, and
//! rejects B. The leader takes that for a conflict at A, although the logs match there.
//!
//! So requests switch connections only while none is in flight. Their source has one owner at a time. HTTP/2 takes a request and adds
//! it to the window under the lock under which [`Requests::lend`] checks that the window is empty, so no request starts between the
//! check and the switch. If a raw connection breaks with requests in flight, the whole stream fails: on HTTP/2, the next response would
//! be taken for that of a lost request.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use prost::Message as _;
use quorate::network::Progress;
use quorate::rt::nonpoison::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::admission::{AcceptedConnection, ConnectionPurpose};
use crate::append::AppendWindow;
use crate::error::TransportError;
use crate::frames::{self, Frame, Frames};
use crate::handshake::Follows;
use crate::identity::NodeTag;
use crate::inner::TransportInner;
use crate::pace::{Pacer, RateProbe, Turn};
use crate::{peer, wire};

/// The first protocol version with raw connections.
const PROTOCOL_MIN: u32 = 2;

/// Responses on HTTP/2 after which a stream dials. The number doubles with each attempt that fails.
const RESPONSES_MIN: u64 = 32;

type Source = Box<dyn Stream<Item = wire::AppendRequest> + Send + Unpin>;

/// The requests of a stream. HTTP/2 takes them, unless they are lent to a raw connection.
pub(crate) struct Requests {
    source: Mutex<Option<Source>>,
    returned: AtomicWaker,
}

impl Requests {
    pub(crate) fn new(source: impl Stream<Item = wire::AppendRequest> + Send + Unpin + 'static) -> Arc<Self> {
        Arc::new(Self { source: Mutex::new(Some(Box::new(source))), returned: AtomicWaker::new() })
    }

    /// The requests for HTTP/2. `alive` is dropped with them.
    pub(crate) fn upload(
        self: Arc<Self>,
        alive: oneshot::Sender<()>,
    ) -> impl Stream<Item = wire::AppendRequest> + Send + 'static {
        futures_util::stream::poll_fn(move |cx| {
            let _alive = &alive;
            self.returned.register(cx.waker());
            self.lock().as_mut().map_or(Poll::Pending, |source| source.poll_next_unpin(cx))
        })
    }

    /// Takes the requests from HTTP/2 if none is in flight. HTTP/2 begins a request only under the lock.
    fn lend<T>(self: &Arc<Self>, window: &AppendWindow<T>) -> Option<Lent> {
        let source = self.source.try_lock().ok()?.take_if(|_| window.is_empty())?;
        Some(Lent { source: Some(source), home: Arc::clone(self) })
    }

    fn lock(&self) -> MutexGuard<'_, Option<Source>> {
        self.source.lock()
    }
}

/// The requests of a stream, which return to HTTP/2 when this is dropped.
struct Lent {
    source: Option<Source>,
    home: Arc<Requests>,
}

impl Drop for Lent {
    fn drop(&mut self) {
        *self.home.lock() = self.source.take();
        self.home.returned.wake();
    }
}

/// The dialer's end, for one stream.
pub(crate) struct RawConnection {
    inner: Arc<TransportInner>,
    /// The stream's connection for HTTP/2, and the address at which it was made.
    session: Arc<AcceptedConnection>,
    address: Arc<str>,
    requests: Arc<Requests>,
    progress: Progress,
    responses_min: u64,
    state: RawConnectionState,
}

enum RawConnectionState {
    Closed { responses: u64 },
    Dialing(BoxFuture<'static, Option<Frames>>),
    Open(Box<Open>),
}

impl RawConnection {
    pub(crate) fn new(
        inner: Arc<TransportInner>,
        link: peer::PeerConnection,
        requests: Arc<Requests>,
        progress: Progress,
    ) -> Self {
        let peer::PeerConnection { session, address, .. } = link;
        let state = RawConnectionState::Closed { responses: 0 };
        Self { inner, session, address, requests, progress, responses_min: RESPONSES_MIN, state }
    }

    /// Counts a response on HTTP/2, and dials if there were enough.
    pub(crate) fn count_response(&mut self) {
        let RawConnectionState::Closed { responses } = &mut self.state else { return };
        *responses = responses.saturating_add(1);
        if *responses >= self.responses_min && self.session.protocol >= PROTOCOL_MIN {
            self.state = RawConnectionState::Dialing(Box::pin(self.dial()));
        }
    }

    fn dial(&self) -> impl Future<Output = Option<Frames>> + use<> {
        let (inner, address) = (Arc::clone(&self.inner), Arc::clone(&self.address));
        let peer = NodeTag { node_id: self.session.peer.node_id.clone(), uid: Some(self.session.peer.uid) };
        async move {
            let dial = peer::shake_hands(
                &inner,
                &address,
                Some(&peer),
                ConnectionPurpose::Raft,
                Follows::Frames,
                || {},
            );
            let (connection, session) = timeout(inner.options.handshake_timeout, dial).await.ok()?.ok()?;
            (session.protocol >= PROTOCOL_MIN)
                .then(|| Frames::new(connection, inner.options.frame_size_max()))
        }
    }

    /// Sends requests, if they take the raw connection. Ready with the next response there, or if requests in `window` are lost.
    pub(crate) fn poll_response<T>(
        &mut self,
        cx: &mut Context<'_>,
        window: &AppendWindow<T>,
    ) -> Poll<Result<wire::Message, TransportError>> {
        let idle_max = self.inner.options.keep_alive_interval;
        if let RawConnectionState::Dialing(dial) = &mut self.state {
            self.state = match ready!(dial.poll_unpin(cx)) {
                Some(frames) => RawConnectionState::Open(Box::new(Open::new(frames, idle_max))),
                None => {
                    self.responses_min = self.responses_min.saturating_mul(2);
                    RawConnectionState::Closed { responses: 0 }
                }
            };
        }
        let RawConnectionState::Open(open) = &mut self.state else { return Poll::Pending };
        if open.requests.is_none()
            && let Some(requests) = self.requests.lend(window)
        {
            tracing::debug!(peer = %self.session.peer.node_id, "an append stream switches to a raw connection");
            self.inner.metrics.shortcuts.increment();
            open.requests = Some(requests);
        }
        let is_waiting = open.requests.is_some() && !window.is_empty();
        match ready!(open.poll(cx, window, &self.progress, idle_max)) {
            Ok(Some(response)) if is_waiting => return Poll::Ready(Ok(response)),
            Err(error) if open.requests.is_some() && !window.is_empty() => return Poll::Ready(Err(error)),
            _ => self.state = RawConnectionState::Closed { responses: 0 },
        }
        Poll::Pending
    }
}

/// A raw connection after its handshake.
struct Open {
    frames: Frames,
    /// `None` until HTTP/2 has no request in flight.
    requests: Option<Lent>,
    /// What is left to send of the last request.
    rest: Bytes,
    pace: Pacer,
    turn: Turn,
    /// Probes in flight, oldest first.
    probes: VecDeque<RateProbe>,
    idle: Pin<Box<Sleep>>,
}

impl Open {
    fn new(frames: Frames, idle_max: Duration) -> Self {
        let (rest, pace, turn, probes) = Default::default();
        Self { frames, requests: None, rest, pace, turn, probes, idle: Box::pin(sleep(idle_max)) }
    }

    /// Ready with a response, or with `None` if the raw connection is no longer needed.
    fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        window: &AppendWindow<T>,
        progress: &Progress,
        idle_max: Duration,
    ) -> Poll<Result<Option<wire::Message>, TransportError>> {
        while let Poll::Ready(frame) = self.frames.poll_next(cx)? {
            match frame {
                Frame::Message(response) => return Poll::Ready(frames::decode(response).map(Some)),
                Frame::Probe => self.probes.pop_front().iter().for_each(|probe| self.pace.measured(probe)),
            }
        }
        let has_ended = self.poll_send(cx, progress)?.is_ready();
        let _ = self.frames.poll_flush(cx)?;
        if self.requests.is_some() && !window.is_empty() {
            return Poll::Pending;
        }
        if !has_ended {
            ready!(poll_idle(cx, self.idle.as_mut(), self.frames.moved(), idle_max));
        }
        Poll::Ready(Ok(None))
    }

    /// Adds requests to the output, as fast as the link carries them. Ready when there are no more.
    fn poll_send(&mut self, cx: &mut Context<'_>, progress: &Progress) -> Poll<Result<(), TransportError>> {
        let Some(Lent { source: Some(source), .. }) = &mut self.requests else { return Poll::Pending };
        loop {
            if self.frames.is_full() {
                ready!(self.frames.poll_flush(cx))?;
            }
            if self.rest.is_empty() {
                let Some(request) = ready!(source.poll_next_unpin(cx)) else { return Poll::Ready(Ok(())) };
                self.rest = request.encode_to_vec().into();
            }
            let size = ready!(self.turn.poll(cx, &self.pace, self.rest.len(), |probe| {
                self.frames.put_probe();
                self.probes.push_back(probe);
            }));
            self.frames.put(self.rest.get(..size).unwrap_or_default(), size == self.rest.len());
            self.rest.advance(size);
            progress.note();
        }
    }
}

/// Ready when nothing has moved for the time `limit`. The timer is set again only when it ends, and not for each message.
pub(crate) fn poll_idle(
    cx: &mut Context<'_>,
    mut timer: Pin<&mut Sleep>,
    moved: Instant,
    limit: Duration,
) -> Poll<()> {
    loop {
        ready!(timer.as_mut().poll(cx));
        match limit.checked_sub(moved.elapsed()).filter(|left| !left.is_zero()) {
            Some(left) => timer.set(sleep(left)),
            None => return Poll::Ready(()),
        }
    }
}
