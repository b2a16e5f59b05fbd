//! One other node, as shared by the engine and the peer's loops.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use quorate_core::Time;
use quorate_core::message::Ticket;
use quorate_core::work::PeerReady;
use quorate_rt::nonpoison::Mutex;

use crate::engine::peer_health::{CallKind, PeerOutage};
use crate::engine::sync::Signal;
use crate::network::{Progress, RPCOption};
use crate::runtime::Instant as _;
use crate::type_config::alias::{InstantOf, LogIdOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};

/// The sending side of one stream of requests. Only that side waits.
#[derive(Debug, Default)]
pub(crate) struct Outlet {
    /// There is something to send, or the stream is over.
    pub(crate) more: Signal,
    ended: AtomicBool,
}

impl Outlet {
    /// Ends the stream: no further request is created.
    fn end(&self) {
        self.ended.store(true, Ordering::Release);
        self.more.raise();
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }
}

/// Wakes the sending side of the open stream, or the loop that opens streams.
///
/// Each stream has its own signal, since the network may still poll the old stream when the next one is open.
#[derive(Debug, Default)]
pub(crate) struct StreamSignal {
    idle: Signal,
    outlet: Mutex<Option<Arc<Outlet>>>,
}

impl StreamSignal {
    /// There is something to send.
    fn raise(&self) {
        match &*self.lock() {
            Some(outlet) => outlet.more.raise(),
            None => self.idle.raise(),
        }
    }

    /// Waits until there is something to send. Only the loop that opens streams calls this, while none is open.
    pub(crate) async fn wait(&self) {
        self.idle.wait().await;
    }

    /// Opens a stream. Its sending side is now woken when there is something to send.
    pub(crate) fn open(&self) -> Arc<Outlet> {
        let outlet = Arc::new(Outlet::default());
        *self.lock() = Some(outlet.clone());
        outlet
    }

    /// Ends the open stream. The loop that opens streams is now woken when there is something to send.
    pub(crate) fn close(&self) {
        if let Some(outlet) = self.lock().take() {
            outlet.end();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Arc<Outlet>>> {
        self.outlet.lock()
    }
}

/// Id and data of a peer, and the signals of its loops.
pub(crate) struct PeerHandle<C: RaftTypeConfig> {
    /// The id of this node, for the log.
    pub(crate) local_id: C::NodeId,
    pub(crate) id: C::NodeId,
    pub(crate) node: C::Node,
    pub(crate) append: StreamSignal,
    /// Requests in flight to the peer are obsolete.
    pub(crate) append_ended: Signal,
    pub(crate) heartbeat: StreamSignal,
    /// A heartbeat is due. Only the loop that opens streams for heartbeats waits for this.
    pub(crate) heartbeat_due: Signal,
    /// The factory has returned from the first call for a heartbeat client.
    pub(crate) has_heartbeat_client: AtomicBool,
    pub(crate) ask: Signal,
    pub(crate) snapshot: Signal,
    pub(crate) snapshot_ended: Signal,
    /// The peer may be reachable again.
    pub(crate) append_retry: Signal,
    pub(crate) snapshot_retry: Signal,
    /// Number of the current stream; 0 for none.
    session: AtomicU64,
    closed: AtomicBool,
    /// This node stops: requests in flight may finish.
    draining: AtomicBool,
    /// With the time of the last failure.
    outage: Mutex<Option<(PeerOutage, InstantOf<C>)>>,
}

impl<C: RaftTypeConfig> PeerHandle<C> {
    pub(crate) fn new(local_id: C::NodeId, id: C::NodeId, node: C::Node) -> Self {
        Self {
            local_id,
            id,
            node,
            append: StreamSignal::default(),
            append_ended: Signal::default(),
            heartbeat: StreamSignal::default(),
            heartbeat_due: Signal::default(),
            has_heartbeat_client: AtomicBool::new(false),
            ask: Signal::default(),
            snapshot: Signal::default(),
            snapshot_ended: Signal::default(),
            append_retry: Signal::default(),
            snapshot_retry: Signal::default(),
            session: AtomicU64::new(0),
            closed: AtomicBool::new(false),
            draining: AtomicBool::new(false),
            outage: Mutex::default(),
        }
    }

    /// Logs a failed call: as a warning if the peer begins to fail.
    pub(crate) fn call_failed(&self, kind: CallKind, error: &dyn Display) {
        let (id, peer, call) = (&self.local_id, &self.id, kind.name());
        // As a string, because subscribers escape those. The text may come from the peer.
        if !self.is_closed() && self.note_failure(|outage| outage.failed(kind)) {
            tracing::warn!(%id, %peer, call, error = error.to_string(), "calls to a peer fail; trying again");
        } else {
            tracing::debug!(%id, %peer, call, error = error.to_string(), "a call to a peer failed");
        }
    }

    /// Logs the first panic of an outage as an error.
    pub(crate) fn call_panicked(&self, panic: Option<&str>) {
        if !self.note_failure(|outage| std::mem::replace(&mut outage.has_panicked, true)) {
            tracing::error!(id = %self.local_id, peer = %self.id, panic, "the network panicked; the call counts as failed");
        }
    }

    fn note_failure<T>(&self, note: impl FnOnce(&mut PeerOutage) -> T) -> T {
        let (now, mut current) = (C::now(), self.outage.lock());
        // A follower makes no calls that would have ended the last outage.
        current.take_if(|(outage, failed)| outage.is_over(failed.elapsed()));
        let (outage, failed) = current.get_or_insert_with(|| (PeerOutage::default(), now));
        *failed = now;
        note(outage)
    }

    /// Logs the recovery of a peer that got a warning.
    pub(crate) fn call_succeeded(&self, kind: CallKind) {
        let ended = self.outage.lock().take_if(|(outage, failed)| outage.succeeded(kind, failed.elapsed()));
        if ended.is_some() {
            tracing::info!(id = %self.local_id, peer = %self.id, "calls to a peer work again");
        }
    }

    /// Wakes the loops that have work, and ends an obsolete stream.
    pub(crate) fn raise(&self, ready: &PeerReady) {
        if self.session.load(Ordering::Relaxed) != ready.session {
            self.session.store(ready.session, Ordering::Release);
            self.append.raise();
            self.append_ended.raise();
            self.snapshot_ended.raise();
        }
        if ready.append {
            self.append.raise();
        }
        if ready.heartbeat {
            self.heartbeat.raise();
            self.heartbeat_due.raise();
        }
        if ready.ask {
            self.ask.raise();
        }
        if ready.snapshot {
            self.snapshot.raise();
        }
    }

    /// Ends the current delays between attempts.
    pub(crate) fn retry(&self) {
        self.append_retry.raise();
        self.snapshot_retry.raise();
    }

    /// Number of the current stream; 0 for none.
    pub(crate) fn session(&self) -> u64 {
        self.session.load(Ordering::Acquire)
    }

    /// Ends the peer's loops: the peer was removed, its data changed, or this node no longer leads.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.session.store(0, Ordering::Release);
        for lane in [&self.append, &self.heartbeat] {
            lane.close();
            lane.raise();
        }
        self.retry();
        for signal in
            [&self.append_ended, &self.heartbeat_due, &self.ask, &self.snapshot, &self.snapshot_ended]
        {
            signal.raise();
        }
    }

    /// Like [`close`](Self::close), but the entries in flight are not cancelled.
    pub(crate) fn drain(&self) {
        self.draining.store(true, Ordering::Release);
        self.close();
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }
}

/// A request in flight: its ticket, the entry before its entries, and their number.
type Sent<C> = (Ticket, Option<LogIdOf<C>>, u64);

#[derive(Clone, Copy)]
struct RequestTime {
    entries: u64,
    time: Duration,
}

/// The requests of a stream that have no response yet, oldest first. Responses arrive in the same order.
pub(crate) struct InFlightRequests<C: RaftTypeConfig> {
    session: u64,
    pub(crate) outlet: Arc<Outlet>,
    sent: Mutex<VecDeque<Sent<C>>>,
    answered: AtomicU64,
    /// Parts of requests that the network has sent.
    progress: Progress,
    /// The timeout that the network was given for each request.
    timeout: Duration,
    /// Number of responses and parts when [`has_moved`](Self::has_moved) was last called.
    seen: AtomicU64,
    /// Maximum entries in the next request.
    entries_max: AtomicU64,
    /// The request with the fewest entries so far. Its time estimates the part of a round trip that does not depend on the size.
    smallest: Mutex<Option<RequestTime>>,
    /// The log store returned no entries although there must be some.
    starved: AtomicBool,
    /// A request with entries has received a response.
    carried: AtomicBool,
}

impl<C: RaftTypeConfig> InFlightRequests<C> {
    pub(crate) fn new(session: u64, outlet: Arc<Outlet>, entries_max: u64, option: &RPCOption) -> Self {
        Self {
            session,
            outlet,
            sent: Mutex::new(VecDeque::new()),
            answered: AtomicU64::new(0),
            progress: option.progress().clone(),
            timeout: option.hard_ttl(),
            // Differs from the number of responses, so the first check never finds a stall.
            seen: AtomicU64::new(u64::MAX),
            entries_max: AtomicU64::new(entries_max),
            smallest: Mutex::new(None),
            starved: AtomicBool::new(false),
            carried: AtomicBool::new(false),
        }
    }

    /// The replica's number for this stream.
    pub(crate) fn session(&self) -> u64 {
        self.session
    }

    pub(crate) fn push(&self, ticket: Ticket, prev: Option<LogIdOf<C>>, entries: u64) {
        self.lock().push_back((ticket, prev, entries));
    }

    /// Removes the oldest request, which now has a response.
    pub(crate) fn pop(&self) -> Option<Sent<C>> {
        self.answered.fetch_add(1, Ordering::Relaxed);
        let oldest = self.lock().pop_front();
        if oldest.as_ref().is_some_and(|(_, _, entries)| *entries > 0) {
            self.carried.store(true, Ordering::Relaxed);
        }
        oldest
    }

    /// Whether any request with entries received a response.
    pub(crate) fn has_carried(&self) -> bool {
        self.carried.load(Ordering::Relaxed)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Number of entries in the oldest request.
    pub(crate) fn oldest_entries(&self) -> u64 {
        self.lock().front().map_or(0, |(_, _, entries)| *entries)
    }

    /// When the oldest request was sent.
    pub(crate) fn oldest_sent(&self) -> Option<Time> {
        self.lock().front().map(|(ticket, _, _)| ticket.sent())
    }

    /// Whether any request received a response.
    pub(crate) fn was_answered(&self) -> bool {
        self.answered.load(Ordering::Relaxed) > 0
    }

    /// Maximum entries in the next request.
    pub(crate) fn entries_max(&self) -> u64 {
        self.entries_max.load(Ordering::Relaxed)
    }

    /// Adapts the size of requests to a link that carried `entries` entries in `time`, so that each takes about `target`.
    /// A lowered maximum rises by a quarter with each request that reaches it in time.
    ///
    /// If the network lets even the smallest request exceed its timeout, that delay is added to the target. It may come from a long round
    /// trip or a slow store. Requests would otherwise shrink to one entry, and the peer would never catch up.
    pub(crate) fn fit(&self, entries: u64, time: Duration, mut target: Duration) {
        if entries == 0 {
            return;
        }
        let mut smallest = self.smallest.lock();
        smallest.take_if(|smallest| entries <= smallest.entries);
        let delay = smallest.get_or_insert(RequestTime { entries, time }).time;
        if delay > self.timeout {
            target = target.saturating_add(delay);
        }

        let max = self.entries_max();
        let next = if time > target {
            let carried = u128::from(entries).saturating_mul(target.as_nanos()) / time.as_nanos().max(1);
            u64::try_from(carried).unwrap_or(max).clamp(1, max)
        } else if entries >= max {
            max.saturating_add(max / 4).saturating_add(1)
        } else {
            return;
        };
        self.entries_max.store(next, Ordering::Relaxed);
    }

    /// Whether a response arrived or a part of a request was sent since the last call.
    pub(crate) fn has_moved(&self) -> bool {
        let moved = self.answered.load(Ordering::Relaxed).saturating_add(self.progress.count());
        self.seen.swap(moved, Ordering::Relaxed) != moved
    }

    pub(crate) fn starve(&self) {
        self.starved.store(true, Ordering::Release);
    }

    pub(crate) fn has_starved(&self) -> bool {
        self.starved.load(Ordering::Acquire)
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Sent<C>>> {
        self.sent.lock()
    }
}

#[cfg(all(test, feature = "tokio-rt"))]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Wake, Waker};

    use super::*;

    crate::declare_raft_types!(Types: R = ());

    #[derive(Default)]
    struct Count(AtomicU64);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// The network may poll the requests of a stream long after the next stream was opened. When both waited for the
    /// same signal, the next stream was never woken again, and its peer received no entries until the leader changed.
    #[test]
    fn a_stream_that_is_over_takes_no_wake_from_the_next() {
        let peer = PeerHandle::<Types>::new(1, 2, crate::BasicNode::default());
        let (stale, counted) = (Arc::new(Count::default()), Arc::new(Count::default()));
        let (stale_waker, waker) = (Waker::from(stale.clone()), Waker::from(counted.clone()));
        let (mut stale_cx, mut cx) = (Context::from_waker(&stale_waker), Context::from_waker(&waker));

        let old = peer.append.open();
        let mut stale_wait = pin!(old.more.wait());
        assert!(stale_wait.as_mut().poll(&mut stale_cx).is_pending());
        peer.append.close();
        let new = peer.append.open();
        let mut wait = pin!(new.more.wait());
        assert!(wait.as_mut().poll(&mut cx).is_pending());
        // Only now does the network poll the old stream. It learns that the stream has ended, and nothing else.
        assert!(stale_wait.as_mut().poll(&mut stale_cx).is_ready() && old.has_ended());

        peer.raise(&PeerReady { append: true, ..PeerReady::default() });
        assert_eq!(counted.0.load(Ordering::SeqCst), 1);
        assert!(wait.as_mut().poll(&mut cx).is_ready());
    }
}
