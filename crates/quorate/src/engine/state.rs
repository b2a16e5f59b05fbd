//! The replica behind its lock, and everything that waits for it to change.
//!
//! The replica is changed only by `step` and `take`. Both take a plain closure, so the lock cannot be held across an
//! await. `step` wakes tasks and calls user code after the lock is released; `take` does neither.

use std::collections::VecDeque;
use std::mem::{replace, take};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use quorate_core::message::WriteSeq;
use quorate_core::work::{Event, InternalEntry};
use quorate_core::{Broken, EventReasons, Refusal, Replica, Time};

use crate::config::Config;
use crate::engine::clients::Clients;
use crate::engine::clock::Timers;
use crate::engine::lease::SharedLease;
use crate::engine::members::Members;
use crate::engine::notices::{RoleChange, RoleSummary, log_event};
use crate::engine::peer::PeerHandle;
use crate::engine::sync::{EngineMutex, LockGuard, MarkWaiters, Signal, take_front};
use crate::engine::waiting_reads::{ReadOutcome, Waiter, WaitingReads};
use crate::engine::waiting_writes::{AdmittedWrites, WaitingWrites, Write, WriteInbox};
use crate::errors::{
    ClientWriteError, ErrorSubject, ErrorVerb, Fatal, ForwardReason, ForwardToLeader, RaftError, StorageError,
};
use crate::log_id::LogIdOptionExt;
use crate::membership::resolved::Resolved;
use crate::metrics::recorder::Recording;
use crate::runtime::{Instant, OneshotSender};
use crate::stats::counting::{CommandName, Counting, NotificationName};
use crate::type_config::alias::{InstantOf, LogIdOf, MembershipOf, SnapshotMetaOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::display::Opt;
use crate::types::responder::{CoreResponder, UserResponder};
use crate::vote::{RaftLeaderId, Vote};

/// Default of `Config::api_channel_size`.
const PROPOSALS_MAX: usize = 65536;

/// How long a call whose response was lost waits until the node reports why it stopped.
const LOST_ANSWER_MAX: Duration = Duration::from_secs(1);

/// An entry for the log store. It is built outside the lock.
pub(crate) enum Pending<C: RaftTypeConfig> {
    /// An entry from another leader.
    Entry(C::Entry),
    /// A client's payload.
    Payload(LogIdOf<C>, C::Payload),
    /// The first entry of this leader.
    Blank(LogIdOf<C>),
    /// A membership, and an optional payload for the same entry. Boxed, because all entries are moved at the size of the largest.
    Membership(LogIdOf<C>, Box<(MembershipOf<C>, Option<C::Payload>)>),
}

/// The state behind the lock.
pub(crate) struct EngineState<C: RaftTypeConfig> {
    pub(crate) replica: Replica<C::LeaderId>,
    /// Entries of the appends that the log loop has not fetched yet, in the same order. [`queues`](Self::queues) adds some.
    pending: VecDeque<Pending<C>>,
    pub(crate) clients: Clients<C>,
    /// Waits for the uniform membership that ends the current joint one.
    pub(crate) finish_client: Option<CoreResponder<C>>,
    /// Payload for the entry with that uniform membership.
    pub(crate) finish_payload: Option<C::Payload>,
    pub(crate) members: Members<C>,
    /// The vote of the last leader that asked this node to take over.
    pub(crate) transfer_from: Option<Vote<C::LeaderId>>,
    /// Metadata of the current snapshot.
    pub(crate) snapshot_meta: SnapshotMetaOf<C>,
    /// Metadata of a new snapshot that covers entries not yet reported as applied.
    snapshot_meta_ahead: Option<SnapshotMetaOf<C>>,
    /// The other nodes of the cluster.
    pub(crate) peers: Vec<Arc<PeerHandle<C>>>,
    /// Peers whose loops the driver has not started yet.
    pub(crate) fresh_peers: Vec<Arc<PeerHandle<C>>>,
    pub(crate) reads: WaitingReads<C>,
    pub(crate) waiting_writes: WaitingWrites<C>,
    /// Whether clients may put writes into the inbox.
    pub(crate) inbox_is_open: bool,
    /// Empty. Its memory is exchanged with that of the inbox.
    pub(crate) entering: Vec<Write<C>>,
    flush_waiters: MarkWaiters,
    /// Reads that wait for an entry to be applied.
    apply_waiters: MarkWaiters<Option<LogIdOf<C>>>,
    /// Calls that wait for the election of a sole voter.
    election_waiters: MarkWaiters,
    stop_waiters: MarkWaiters,
    /// Maximum entries that clients wait for, and maximum entries queued for the log store.
    proposals_max: usize,
    /// What rarely changes in the replica, as of the last step.
    known: RoleSummary<C>,
    /// Whether [`Engine::lease`] holds a copy.
    pub(crate) is_lease_shared: bool,
    /// Whether the current step completed a snapshot or a purge.
    pub(crate) has_compacted: bool,
    /// Whether there was a commit to pass on, as of the last step.
    had_commit: bool,
    pub(crate) timers: Timers,
    /// When the clock loop will wake up.
    pub(crate) clock_armed: Option<Time>,
    pub(crate) stopped: Option<Fatal<C>>,
}

/// A node: its replica, its clients, and the signals of its loops.
pub(crate) struct Engine<C: RaftTypeConfig> {
    pub(crate) id: C::NodeId,
    pub(crate) config: Arc<Config>,
    origin: InstantOf<C>,
    state: EngineMutex<EngineState<C>>,
    pub(crate) inbox: WriteInbox<C>,
    pub(crate) lease: SharedLease<C>,
    /// Copy of the replica's value that can be read without the lock.
    flushed_seq: AtomicU64,
    /// Raised when the state machine gets the entries of several clients. Their next writes may follow each other closely.
    pub(crate) many_clients: Signal,
    pub(crate) log_work: Signal,
    pub(crate) apply_work: Signal,
    pub(crate) clock_work: Signal,
    pub(crate) driver_work: Signal,
    pub(crate) publish_work: Signal,
    /// Raised when a read with a deadline begins to wait.
    pub(crate) read_deadline: Signal,
    /// Raised when this node stops leading.
    pub(crate) deposed: Signal,
    /// Whether steps were made since the metrics were published. Only the first of them raises `publish_work`.
    pub(crate) unpublished: AtomicBool,
    /// Raised if the metrics must be published at once, even without a reader. See [`announce`](Self::announce).
    pub(crate) news: Signal,
    pub(crate) recording: Recording,
    pub(crate) counting: Counting<C>,
}

/// Work left for after the lock is released: tasks to wake, events to report, and clients to notify.
struct Aftermath<C: RaftTypeConfig> {
    wakers: Vec<Waker>,
    events: Vec<Event<C::LeaderId>>,
    reasons: EventReasons,
    role_change: Option<Box<RoleChange<C>>>,
    reads: Vec<(Waiter<C>, ReadOutcome)>,
    discarded: Vec<CoreResponder<C>>,
    /// Payload of an entry that will never be written. Dropping it runs user code.
    payload: Option<C::Payload>,
    admitted: Vec<AdmittedWrites<C>>,
    committed: Vec<(LogIdOf<C>, UserResponder<C>)>,
    forward: ForwardToLeader<C>,
    broken: Option<Broken>,
}

impl<C: RaftTypeConfig> Default for Aftermath<C> {
    fn default() -> Self {
        Self {
            wakers: Vec::new(),
            events: Vec::new(),
            reasons: EventReasons::default(),
            role_change: None,
            reads: Vec::new(),
            discarded: Vec::new(),
            payload: None,
            admitted: Vec::new(),
            committed: Vec::new(),
            forward: ForwardToLeader::empty(),
            broken: None,
        }
    }
}

impl<C: RaftTypeConfig> Engine<C> {
    pub(crate) fn new(
        config: Arc<Config>,
        origin: InstantOf<C>,
        replica: Replica<C::LeaderId>,
        members: Members<C>,
        snapshot_meta: SnapshotMetaOf<C>,
    ) -> Self {
        let mut state: EngineState<C> = EngineState {
            known: RoleSummary::of(&replica),
            replica,
            pending: VecDeque::new(),
            clients: Clients::new(),
            finish_client: None,
            finish_payload: None,
            members,
            transfer_from: None,
            snapshot_meta,
            snapshot_meta_ahead: None,
            peers: Vec::new(),
            fresh_peers: Vec::new(),
            reads: WaitingReads::default(),
            waiting_writes: WaitingWrites::default(),
            inbox_is_open: false,
            entering: Vec::new(),
            flush_waiters: MarkWaiters::default(),
            apply_waiters: MarkWaiters::default(),
            election_waiters: MarkWaiters::default(),
            stop_waiters: MarkWaiters::default(),
            proposals_max: config.api_channel_size.map_or(PROPOSALS_MAX, |max| max.max(1) as usize),
            is_lease_shared: false,
            has_compacted: false,
            had_commit: false,
            timers: Timers::new(&config),
            clock_armed: None,
            stopped: None,
        };
        state.members.follow(&state.replica);
        state.update_peers();
        let next = state.replica.log().last().map_or(0, |last| last.index.saturating_add(1));
        let counting = Counting::new(next, config.log_stage_capacity);
        let engine = Self {
            id: state.replica.id().clone(),
            config,
            origin,
            state: EngineMutex::new(state),
            inbox: WriteInbox::default(),
            lease: SharedLease::default(),
            flushed_seq: AtomicU64::new(0),
            many_clients: Signal::default(),
            log_work: Signal::default(),
            apply_work: Signal::default(),
            clock_work: Signal::default(),
            driver_work: Signal::default(),
            publish_work: Signal::default(),
            read_deadline: Signal::default(),
            deposed: Signal::default(),
            unpublished: AtomicBool::new(false),
            news: Signal::default(),
            recording: Recording::default(),
            counting,
        };
        engine.step(|_, _| ());
        engine
    }

    /// Runs `f` on the state under the lock, then wakes the loops that have work and notifies clients.
    pub(crate) fn step<T>(&self, f: impl FnOnce(&mut EngineState<C>, Time) -> T) -> T {
        let began = C::now();
        let mut state = self.lock();
        let now = self.time_of(began);
        let out = f(&mut state, now);
        self.end_step(state, began, now);
        out
    }

    fn end_step(&self, mut state: LockGuard<'_, EngineState<C>>, began: InstantOf<C>, now: Time) {
        let aftermath = self.settle(&mut state, began, now);
        drop(state);
        self.counting.busy_since(began);
        if let Some(aftermath) = aftermath {
            self.finish(*aftermath);
        }
        if !self.unpublished.load(Ordering::Relaxed) && !self.unpublished.swap(true, Ordering::AcqRel) {
            self.publish_work.raise();
        }
    }

    /// Runs `f` on the state under the lock, for changes that create no work, except for the caller. Wakes no task. `f` must not
    /// change the role, the commit or the applied entries, which the [lease](super::lease) copies. Writes that wait for the capacity that this
    /// frees are admitted by the next [`step`](Self::step).
    pub(crate) fn take<T>(&self, f: impl FnOnce(&mut EngineState<C>) -> T) -> T {
        f(&mut self.lock())
    }

    /// Returns the replica's next deadline. The clock loop must wake up at that time, unless it is woken earlier.
    /// `None` if the node has stopped.
    pub(crate) fn arm_clock(&self) -> Option<Option<Time>> {
        let mut state = self.lock();
        if state.stopped.is_some() {
            return None;
        }
        state.clock_armed = state.replica.deadline();
        Some(state.clock_armed)
    }

    /// Publishes the metrics at once: the vote, the role, a membership or the snapshot changed, or there is a new recorder.
    pub(crate) fn announce(&self) {
        self.news.raise();
        self.publish_work.raise();
    }

    /// The current term, for spans.
    pub(crate) fn term(&self) -> C::Term {
        self.look(|state| state.replica.vote().leader_id.term())
    }

    /// Reads the state without changing it.
    pub(crate) fn look<T>(&self, f: impl FnOnce(&EngineState<C>) -> T) -> T {
        f(&self.lock())
    }

    fn lock(&self) -> LockGuard<'_, EngineState<C>> {
        self.state.lock()
    }

    pub(crate) fn now(&self) -> Time {
        self.time_of(C::now())
    }

    pub(crate) fn time_of(&self, instant: InstantOf<C>) -> Time {
        Time(instant.saturating_duration_since(self.origin))
    }

    pub(crate) fn instant_of(&self, time: Time) -> InstantOf<C> {
        self.origin + time.0
    }

    /// Whether the write `seq` and all earlier ones are durable.
    pub(crate) fn is_flushed(&self, seq: WriteSeq) -> bool {
        self.flushed_seq.load(Ordering::Acquire) >= seq
    }

    /// Waits until the write `seq` and all earlier ones are durable, or the node stops.
    pub(crate) async fn flushed(&self, seq: WriteSeq) -> Result<(), Fatal<C>> {
        if self.is_flushed(seq) {
            return Ok(());
        }
        self.park(
            seq,
            |state| &mut state.flush_waiters,
            |state| {
                if self.is_flushed(seq) {
                    return Some(Ok(()));
                }
                state.stopped.clone().map(Err)
            },
        )
        .await
    }

    /// Waits until the entry `log_id` or a greater one is applied, or the node stops.
    pub(crate) async fn applied(&self, log_id: &LogIdOf<C>) {
        self.step(|state, _| state.apply_at_once());
        self.park(
            Some(log_id.clone()),
            |state| &mut state.apply_waiters,
            |state| (state.stopped.is_some() || state.replica.applied() >= Some(log_id)).then_some(()),
        )
        .await;
    }

    /// Waits while this node [is about to lead](EngineState::is_about_to_lead).
    pub(crate) async fn elected(&self) {
        self.park(0, |state| &mut state.election_waiters, |state| (!state.is_about_to_lead()).then_some(()))
            .await;
    }

    /// Waits until the node stops.
    pub(crate) async fn until_stopped(&self) {
        self.park(0, |state| &mut state.stop_waiters, |state| state.stopped.is_some().then_some(())).await;
    }

    /// The error for a call whose response was lost. Usually the node is about to stop, so this waits for the reason.
    pub(crate) async fn lost_answer(&self) -> Fatal<C> {
        let _ = C::timeout(LOST_ANSWER_MAX, self.until_stopped()).await;
        self.stopped().unwrap_or(Fatal::Stopped)
    }

    /// Waits among `waiters` until `ready` returns a value. Cancel safe: a dropped future is removed from the waiters.
    pub(crate) async fn park<M: Ord + Clone, T>(
        &self,
        mark: M,
        waiters: fn(&mut EngineState<C>) -> &mut MarkWaiters<M>,
        mut ready: impl FnMut(&mut EngineState<C>) -> Option<T>,
    ) -> T {
        let mut place = WaiterGuard { engine: self, waiters, key: None };
        std::future::poll_fn(|cx| {
            let waker = cx.waker().clone();
            let mut state = self.lock();
            if let Some(out) = ready(&mut state) {
                let left = place.key.take().and_then(|key| waiters(&mut state).forget(key));
                drop(state);
                drop(left);
                return Poll::Ready(out);
            }
            let replaced = waiters(&mut state).wait(&mut place.key, &mark, waker);
            drop(state);
            drop(replaced);
            Poll::Pending
        })
        .await
    }

    /// The reason why the node has stopped, if it has.
    pub(crate) fn stopped(&self) -> Option<Fatal<C>> {
        self.lock().stopped.clone()
    }

    /// Stops the node, because a task that it needs has ended. A runtime that shuts down drops its tasks, which is no failure.
    pub(crate) fn task_ended(&self) {
        self.stop(if std::thread::panicking() { Fatal::Panicked } else { Fatal::Stopped });
    }

    /// Stops the node, notifies all waiting clients and ends all loops. Later calls keep the first reason.
    pub(crate) fn stop(&self, fatal: Fatal<C>) {
        let (first, clients, writes, reads, wakers) = {
            let mut state = self.lock();
            let first = state.stopped.is_none();
            state.stopped.get_or_insert_with(|| fatal.clone());
            self.withdraw_lease(&mut state);
            for peer in &state.peers {
                peer.drain();
            }
            let mut wakers = state.flush_waiters.take_all();
            wakers.append(&mut state.apply_waiters.take_all());
            wakers.append(&mut state.election_waiters.take_all());
            wakers.append(&mut state.stop_waiters.take_all());
            let finish = state.finish_client.take();
            let mut queued = Vec::new();
            self.inbox.take(0, &mut queued);
            let clients = (state.clients.take_from(0), finish, queued);
            (first, clients, take(&mut state.waiting_writes), take(&mut state.reads), wakers)
        };
        if matches!(fatal, Fatal::StorageError(_)) {
            self.counting.notification(NotificationName::StorageError);
        }
        if first && fatal != Fatal::Stopped {
            tracing::error!(id = %self.id, error = %fatal, "the node stopped because of an error");
        }
        // Dropping the senders tells the receivers that no response will come.
        drop((clients, writes, reads));
        wakers.into_iter().for_each(Waker::wake);
        self.unpublished.store(true, Ordering::Release);
        for signal in [&self.log_work, &self.apply_work, &self.clock_work, &self.driver_work] {
            signal.raise();
        }
        self.announce();
    }

    /// Handles the effects of a step, as far as possible under the lock. Returns the rest.
    ///
    /// Most steps only wake loops and leave nothing else to do.
    fn settle(
        &self,
        state: &mut EngineState<C>,
        began: InstantOf<C>,
        now: Time,
    ) -> Option<Box<Aftermath<C>>> {
        self.withdraw_lease(state);
        let reasons = state.replica.event_reasons();
        let events = state.replica.take_events();
        self.counting.stepped(began, &state.replica, &events);
        let eventful = !events.is_empty();
        let mut left = eventful.then(|| state.handle(events, reasons));
        state.keep_internal_entries();
        self.flushed_seq.store(state.replica.flushed_seq(), Ordering::Release);
        if state.inbox_is_open && state.replica.role_refusal().is_some() {
            // Refuse these writes now. The log loop may wait for its store for a long time.
            state.enter_inbox(self);
        }
        if state.has_waiters() {
            state.serve_waiters(now, left.get_or_insert_default());
        }
        let changed = eventful || !state.known.is_current(&state.replica);
        if changed {
            left.get_or_insert_default().role_change = Some(state.follow_changes());
        }
        self.raise_signals(state, changed);
        if take(&mut state.has_compacted) || changed {
            self.announce();
        }
        let has_commit = state.replica.has_commit_to_pass_on();
        match (replace(&mut state.had_commit, has_commit), has_commit) {
            (false, true) => self.publish_work.raise(),
            // The inbox waits no longer for a quick commit.
            (true, false) if state.inbox_is_open => self.log_work.raise(),
            _ => {}
        }
        if let Some(left) = left.as_mut().filter(|left| !left.discarded.is_empty()) {
            left.forward = state.forward_to_leader();
        }
        let broken = state.replica.broken();
        // Debug builds check all invariants of a single node after every step.
        #[cfg(debug_assertions)]
        let broken = broken.or(state.replica.check().err());
        if broken.is_some() {
            left.get_or_insert_default().broken = broken;
        }
        left
    }

    fn finish(&self, aftermath: Aftermath<C>) {
        let Aftermath {
            wakers,
            events,
            reasons,
            role_change,
            reads,
            discarded,
            payload,
            admitted,
            committed,
            forward,
            broken,
        } = aftermath;
        if let Some(broken) = broken {
            // No store failed, hence `ErrorSubject::None`.
            let error = StorageError::new(ErrorSubject::None, ErrorVerb::Read, C::err_from_error(&broken));
            self.stop(Fatal::StorageError(error));
        }
        drop(payload);
        wakers.into_iter().for_each(Waker::wake);
        admitted.into_iter().for_each(AdmittedWrites::tell);
        for (waiter, outcome) in reads {
            if outcome == ReadOutcome::Refused {
                self.counting.command(CommandName::FailPendingReads);
            }
            // The caller may have given up.
            let _ = waiter.send(outcome);
        }
        for event in &events {
            log_event(&self.id, event, reasons);
            self.react_to(event);
        }
        if let Some(change) = role_change {
            change.log(&self.id);
        }
        for (log_id, client) in committed {
            client.on_commit(log_id);
        }
        for client in discarded {
            self.counting.command(CommandName::Respond);
            client.on_complete(Err(ClientWriteError::LogEntryDiscarded(forward.clone())));
        }
    }

    /// Wakes the loops that have work. `changed` is false if no event occurred, and no vote or membership changed.
    fn raise_signals(&self, state: &EngineState<C>, changed: bool) {
        let ready = state.replica.ready();
        if ready.write {
            self.log_work.raise();
        }
        if ready.apply || ready.install || ready.build {
            self.apply_work.raise();
        }
        if changed || state.replica.leading().is_some() {
            for peer in &state.peers {
                peer.raise(&state.replica.peer_ready(&peer.id));
            }
            if !state.fresh_peers.is_empty() {
                self.driver_work.raise();
            }
        }
        if state.replica.is_due_before(state.clock_armed) {
            self.clock_work.raise();
        }
    }

    fn react_to(&self, event: &Event<C::LeaderId>) {
        match event {
            Event::SteppedDown(_) => self.deposed.raise(),
            // This node's log can never match the leader's again, and its state differs from the cluster's. Stop, so
            // that it is not read.
            Event::Contradiction(index) => self.stop(Fatal::StorageError(StorageError::new(
                ErrorSubject::LogIndex(*index),
                ErrorVerb::Write,
                C::err_from_string(
                    "the leader has another entry here than the one committed on this node: an older copy of a disk was \
                     put back, or two clusters met; keep this node's data, and replace it by a new node",
                ),
            ))),
            _ => {}
        }
    }
}

/// A place among waiters. Dropping it removes the waiter.
struct WaiterGuard<'a, C: RaftTypeConfig, M: Ord + Clone> {
    engine: &'a Engine<C>,
    waiters: fn(&mut EngineState<C>) -> &mut MarkWaiters<M>,
    key: Option<(M, u64)>,
}

impl<C: RaftTypeConfig, M: Ord + Clone> Drop for WaiterGuard<'_, C, M> {
    fn drop(&mut self) {
        if let Some(key) = self.key.take() {
            let waker = (self.waiters)(&mut self.engine.lock()).forget(key);
            drop(waker);
        }
    }
}

impl<C: RaftTypeConfig> EngineState<C> {
    /// Queues the entry of a membership that the replica has just added to its log.
    pub(crate) fn queue_membership(
        &mut self,
        log_id: LogIdOf<C>,
        resolved: Resolved<C>,
        payload: Option<C::Payload>,
    ) {
        let entry = Pending::Membership(log_id.clone(), Box::new((resolved.membership.clone(), payload)));
        self.pending.push_back(entry);
        self.members.push(log_id, resolved);
    }

    /// The leader id of this node, if it leads.
    pub(crate) fn leads_as(&self) -> Option<&C::LeaderId> {
        let own = |leader_id: &&C::LeaderId| leader_id.node_id() == self.replica.id();
        self.replica.leader_id().filter(own).filter(|_| self.stopped.is_none())
    }

    /// Whether this node is a sole voter that leads as soon as its vote is saved. Calls for the leader wait for that: there is
    /// no other node that their clients could turn to.
    pub(crate) fn is_about_to_lead(&self) -> bool {
        self.replica.is_unopposed() && self.stopped.is_none()
    }

    /// Saves the metadata of a new snapshot, unless one that covers more was installed in the meantime.
    pub(crate) fn keep_snapshot_meta(&mut self, meta: SnapshotMetaOf<C>) {
        if self.replica.snapshot() == meta.last_log_id.as_ref() {
            (self.snapshot_meta, self.has_compacted) = (meta, true);
        } else if self.replica.applied() < meta.last_log_id.as_ref() {
            self.snapshot_meta_ahead = Some(meta);
        }
    }

    /// Saves the metadata of a snapshot that was ahead, if its entries are now reported as applied.
    pub(crate) fn keep_snapshot_meta_ahead(&mut self) {
        if let Some(meta) = self.snapshot_meta_ahead.take() {
            self.keep_snapshot_meta(meta);
        }
    }

    /// The leader for clients, if it is known and still a member.
    pub(crate) fn forward_to_leader(&self) -> ForwardToLeader<C> {
        let Some(leader) = self.replica.leader() else { return ForwardToLeader::empty() };
        match self.members.nodes().get(leader) {
            Some(node) => ForwardToLeader::new(leader.clone(), node.clone()),
            None => ForwardToLeader::empty(),
        }
    }

    /// Number of further proposals that there is capacity for.
    pub(crate) fn capacity(&self) -> usize {
        self.proposals_max.saturating_sub(self.clients.len().max(self.pending.len()))
    }

    /// Finds the clients that `events` concern. Their entries were removed from this log, and their result is not known
    /// here.
    fn handle(&mut self, events: Vec<Event<C::LeaderId>>, reasons: EventReasons) -> Box<Aftermath<C>> {
        let mut left: Box<Aftermath<C>> = Box::default();
        for event in &events {
            match event {
                Event::Truncated(index) => left.discarded.append(&mut self.clients.take_from(*index)),
                Event::SteppedDown(_) => {
                    // The loops end, and drop their clients. The next leadership gets new ones, with the addresses of that time.
                    self.peers.drain(..).for_each(|peer| peer.close());
                    // The next leader ends the joint membership, if that is committed at all.
                    left.discarded.extend(self.finish_client.take());
                    left.payload = self.finish_payload.take();
                    let members = &self.replica.effective_membership().membership;
                    if !members.contains(self.replica.id()) {
                        // No leader sends anything to a node that is no member.
                        let end = self.replica.committed().next_index();
                        left.discarded.append(&mut self.clients.take_from(end));
                    }
                }
                Event::Installed(last) => {
                    left.discarded.extend(self.clients.take_upto(last.index).into_rest());
                }
                _ => {}
            }
        }
        left.events = events;
        left.reasons = reasons;
        left
    }

    /// Lets a follower apply what is committed. Otherwise it applies the entries of a short time together.
    pub(crate) fn apply_at_once(&mut self) {
        if self.replica.leading().is_none() {
            self.replica.pass_commit_on();
        }
    }

    /// Whether [`serve_waiters`](Self::serve_waiters) may have something to do.
    fn has_waiters(&self) -> bool {
        !self.flush_waiters.is_empty()
            || !self.apply_waiters.is_empty()
            || !self.election_waiters.is_empty()
            || !self.reads.is_empty()
            || !self.waiting_writes.is_empty()
            || self.clients.await_commits()
    }

    /// Removes everyone whose wait is over, to be notified outside the lock. Adds waiting writes to the log.
    fn serve_waiters(&mut self, now: Time, left: &mut Aftermath<C>) {
        if !self.apply_waiters.is_empty() {
            self.apply_at_once();
        }
        left.committed = self.committed_clients();
        left.admitted = self.admit_writes(now);
        left.wakers = self.flush_waiters.reached(self.replica.flushed_seq());
        if let Some(applied) = self.replica.applied() {
            left.wakers.append(&mut self.apply_waiters.reached(Some(applied.clone())));
        }
        if !self.is_about_to_lead() {
            left.wakers.append(&mut self.election_waiters.take_all());
        }
        left.reads = self.reads.take_confirmed(&self.replica, now);
    }

    /// Responders whose entries were committed by this step.
    fn committed_clients(&mut self) -> Vec<(LogIdOf<C>, UserResponder<C>)> {
        let end = self.replica.committed().next_index();
        let next = || self.clients.take_committed(end);
        let log = self.replica.log();
        std::iter::from_fn(next).filter_map(|(index, client)| Some((log.get(index)?, client))).collect()
    }

    /// Returns the queues for entries that the replica has just added to its log: their clients, and what the log store
    /// needs.
    ///
    /// Entries that the replica created itself are queued first, so both queues always have the order of the log.
    pub(crate) fn queues(&mut self) -> (&mut Clients<C>, &mut VecDeque<Pending<C>>) {
        self.keep_internal_entries();
        (&mut self.clients, &mut self.pending)
    }

    /// Number of entries that the log loop has not fetched yet.
    pub(crate) fn pending_len(&self) -> usize {
        self.pending.len()
    }

    /// Removes and returns the first `count` entries for the log store.
    pub(crate) fn take_pending(&mut self, count: u64) -> VecDeque<Pending<C>> {
        take_front(&mut self.pending, count)
    }

    /// Queues entries that the replica created itself.
    fn keep_internal_entries(&mut self) {
        for internal in self.replica.take_internal_entries() {
            match internal {
                InternalEntry::Blank(log_id) => self.pending.push_back(Pending::Blank(log_id)),
                InternalEntry::Membership(log_id, ids) => {
                    self.clients.push(log_id.index, self.finish_client.take());
                    let payload = self.finish_payload.take();
                    self.queue_membership(
                        log_id,
                        self.members.goal_with(quorate_core::Membership::clone(&ids)),
                        payload,
                    );
                }
            }
        }
    }

    /// Updates the memberships and the peers, after an event or a change of the [`RoleSummary`].
    fn follow_changes(&mut self) -> Box<RoleChange<C>> {
        let after = RoleSummary::of(&self.replica);
        let before = replace(&mut self.known, after.clone());
        self.members.follow(&self.replica);
        if self.peers.is_empty() || before.effective_membership != after.effective_membership {
            self.update_peers();
        }
        Box::new(RoleChange { before, after })
    }

    fn update_peers(&mut self) {
        let nodes = self.members.nodes();
        self.peers.retain(|peer| {
            let stays = nodes.get(&peer.id) == Some(&peer.node);
            if !stays {
                peer.close();
            }
            stays
        });
        let own = self.replica.id().clone();
        for (id, node) in nodes.iter().filter(|(id, _)| **id != own) {
            if !self.peers.iter().any(|peer| peer.id == *id) {
                let peer = Arc::new(PeerHandle::new(own.clone(), id.clone(), node.clone()));
                self.peers.push(peer.clone());
                self.fresh_peers.push(peer);
            }
        }
    }
}

/// Where a client should retry, and why.
pub(crate) fn forward_of<C: RaftTypeConfig>(
    state: &EngineState<C>,
    refusal: &Refusal<C::LeaderId>,
) -> ForwardToLeader<C> {
    match refusal {
        Refusal::NotLeader(None) => ForwardToLeader::empty(),
        Refusal::NotLeader(Some(_)) => state.forward_to_leader(),
        Refusal::Transferring(to) => {
            let node = state.members.nodes().get(to);
            let forward = node.map(|node| ForwardToLeader::new(to.clone(), node.clone()));
            forward.unwrap_or_else(ForwardToLeader::empty).with_reason(ForwardReason::LeadershipTransfer)
        }
        Refusal::LeaseExpired => ForwardToLeader::empty().with_reason(ForwardReason::LeaseExpired),
        Refusal::LogFull => ForwardToLeader::empty(),
    }
}

/// The error for a write that this node refused.
pub(crate) fn refused_write<C: RaftTypeConfig>(
    state: &EngineState<C>,
    refusal: &Refusal<C::LeaderId>,
) -> RaftError<C, ClientWriteError<C>> {
    if *refusal == Refusal::LogFull {
        // Another leader could not write either, so there is no point in forwarding.
        let last = state.replica.log().last().cloned();
        let text = format!("the log is full: there is no index for more entries after {}", Opt(&last));
        return RaftError::Fatal(Fatal::StorageError(StorageError::write_logs(C::err_from_string(text))));
    }
    RaftError::APIError(ClientWriteError::ForwardToLeader(forward_of(state, refusal)))
}
