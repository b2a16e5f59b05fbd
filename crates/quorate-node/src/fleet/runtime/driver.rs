//! The one task that runs all replicas of a node.
//!
//! It is to the groups of a fleet what the engine of `quorate` is to the main group. It works in *rounds*. A round takes the inputs from
//! callers, frame streams, workers and the disk, and gives a *turn* to each replica that they concern. The outputs are batched: usually
//! one frame for each stream, and one sync for the shared log. A quiesced replica needs no turn. Once in a heartbeat interval, a round
//! includes a *tick*, which sends the coalesced heartbeats.
//!
//! Heartbeats are sent and handled in each round. Requests, messages, job results, durable writes and turns have a
//! [budget](budget), so that heartbeats do not wait long. Catalog changes and passes over all replicas have none, and must stay cheap.

mod audit;
mod budget;
pub(crate) mod checkpoint;
mod damage;
mod incoming;
mod invariants;
mod receptions;
mod reconcile;
mod sizes;
mod status;
pub(crate) mod superseded;
mod unhealthy;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate_core::Time;
use quorate_log::LogError;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, Sleep};

pub(crate) use self::audit::AuditRequest;
use self::budget::Budget;
use self::damage::UnreadableEntry;
use self::incoming::Deferred;
use self::receptions::Reception;
use self::reconcile::CatalogWatermark;
pub(crate) use self::reconcile::{InitialSnapshot, OpenedReplicas};
use self::superseded::Superseded;
use super::context::{
    CallOrigin, DriverContext, JobResult, MainComponents, NO_REPLICA, Reader, Setup, Synced, UnsyncedWrite,
};
use super::leader_changes::LeaderChanges;
use super::links::{Links, NetworkEvent, PendingRequest};
use super::reclaim::StoredReplica;
use super::replica::{CAMPAIGNS_MAX, GroupReplica};
use super::scheduling::{PermitQueue, ReplicaQueue, ReplicaSemaphore, Workers, semaphore};
use super::snapshot_files::InterruptedSpace;
use super::window::SharedWindow;
use crate::api::error::StopReason;
use crate::cluster::health::HealthCondition;
use crate::cluster::peers::Peers;
use crate::fleet::model::catalog::Catalog;
use crate::fleet::model::entry::{Key, ProposalId, ReplicaId};
use crate::fleet::model::reports::BalanceReport;
use crate::fleet::model::signal::Signal;
use crate::fleet::model::types::{FleetStatus, GroupId, GroupStatus, HealthProblem};
use crate::fleet::model::wire::{CallOutcome, LeaderCall, ReplicaRequest};
use crate::fleet::store::replica_state::EXPIRY_INTERVAL;
use crate::leadership::Leadership;
use crate::leadership::eligibility::Eligibility;
use crate::leadership::eligibility::stalls::STUCK_LOG_TIMEOUTS;
use crate::node::untyped::UntypedNode;
use crate::state::records::raft_types::KnownMembers;
use crate::storage::folders::GROUPS;

/// Maximum messages in the backlog, above which no stream is read. It guards against a peer that floods its control stream.
const BACKLOG_MAX: usize = 1 << 16;

/// Maximum groups that begin to evict sessions in one election timeout.
const EVICTIONS_MAX: usize = 1024;

/// Maximum time for which running jobs delay the stop of the node.
const JOBS_STOP_MAX: Duration = Duration::from_secs(5);

/// A request of a caller's task, or of background work, to the driver.
pub(crate) enum DriverRequest {
    /// One attempt at a call, on this node or another one.
    Call {
        to: ReplicaId,
        call: LeaderCall,
        /// Whether a follower on another node should pass it on to its leader.
        is_relayed: bool,
        caller: oneshot::Sender<CallOutcome>,
    },
    /// The state of a replica, once the entries below `end` are applied.
    Read {
        key: Key,
        end: u64,
        reader: Reader,
    },
    /// The state of a replica as it is. Unlike [`DriverRequest::Read`], this does not wait for a load, and drops the reader instead.
    ReadIfLoaded(Key, Reader),
    /// Creates the first replica of a group that starts from a snapshot.
    Seed(Box<InitialSnapshot>),
    /// The ids of the replicas that are damaged or lost. If the shared log has lost its revision of the catalog (the [`CatalogWatermark`]), `None`
    /// until [`DriverRequest::CatalogIsCurrent`].
    Damaged(oneshot::Sender<Option<Vec<(GroupId, ReplicaId)>>>),
    /// At this revision, this node's catalog had all changes from before its start.
    CatalogIsCurrent(u64),
    /// The program has passed the check of the rows, so the replicas may load their states.
    RowsChecked,
    /// Follows [`DriverRequest::CatalogIsCurrent`]. Replicas that leave the catalog from now on are not
    /// [superseded](crate::fleet::operations::recovery::superseded).
    EndKeeping,
    /// The superseded replicas that the driver keeps.
    Superseded(oneshot::Sender<Vec<Superseded>>),
    DeleteSuperseded(Vec<Key>),
    Audit(AuditRequest),
    /// The replicas with a loaded state that is not busy.
    Stored(oneshot::Sender<Vec<StoredReplica>>),
    /// Replaces the log of a replica by a snapshot.
    Compact(Key),
    Status(oneshot::Sender<FleetStatus>),
    /// The groups whose replicas have failed or are damaged.
    Stopped(oneshot::Sender<Vec<GroupId>>),
    BalanceReport(oneshot::Sender<BalanceReport>),
    GroupStatus(Key, oneshot::Sender<GroupStatus>),
    /// Transfers all leaderships. The response is whether some transfers are still in progress.
    Leave(oneshot::Sender<bool>),
}

/// Owns the replicas of a node, and the resources that they share.
///
/// # Invariants
///
/// They hold after each round, and [`check`](Self::check) verifies them in debug builds. It samples or skips large
/// collections.
///
/// | number | invariant |
/// |---|---|
/// | D1 | `keys_by_group` lists each running or absent replica, so a change of the catalog reaches it. |
/// | D2 | Only a running replica receives a snapshot. |
/// | D3 | The timer of each replica is among the `deadlines`. |
/// | D4 | Running replicas hold all permits to campaign that are taken. One that waits for a permit is in a queue. |
/// | D5 | A running replica is in the queue for a checkpoint only while it waits for one. |
/// | D6 | The unsynced writes are in the order of the shared log, so the durable ones are a prefix. |
/// | D7 | The windows of a link count exactly its requests in flight. |
pub(crate) struct FleetDriver {
    replicas: BTreeMap<Key, Box<GroupReplica>>,
    /// Replicas that are placed on this node, and have failed or are missing.
    absent: BTreeMap<Key, Absent>,
    /// The keys of `replicas` and `absent`, by group. A group has two while it replaces a replica on this node.
    keys_by_group: BTreeSet<(GroupId, Key)>,

    // The components of the main group that only the driver uses. The others are in the context.
    eligibility: Arc<Eligibility>,
    leadership: Arc<Leadership>,
    peers: Arc<Peers>,

    /// The revision of the catalog at which this node last created or deleted a replica. `None` if it was lost to damage.
    watermark: Option<CatalogWatermark>,
    /// Snapshots and entries without a label in the log, which may be all that damage has left of a replica.
    orphans: Vec<Key>,
    /// Whether the node may have superseded replicas, and has had no [`DriverRequest::EndKeeping`] yet. Until then, it deletes no replica.
    keeps_superseded: bool,
    /// The replicas that have left the catalog, and are kept until they are saved.
    superseded: BTreeSet<Key>,
    /// Snapshots of removed replicas whose deletion is repeated at the next tick.
    undeleted: Vec<Key>,

    /// The members from which [`Links::renamed`] was last computed.
    members: Arc<KnownMembers>,
    /// Whether this node has a link to itself, which it needs while it runs two replicas of one group.
    has_local_link: bool,
    unreadable: Option<UnreadableEntry>,
    catalog: Arc<Catalog>,

    /// The snapshots that are arriving.
    receptions: BTreeMap<Key, Reception>,
    interrupted_space: Arc<InterruptedSpace>,

    context: DriverContext,
    budget: Budget,
    /// Messages that have arrived, and wait for the budget of a later round.
    backlog: VecDeque<Deferred>,
    /// Replicas whose turn begins new work: for a timer, a link or the log. They join [`DriverContext::ready`] a few at a time.
    due: ReplicaQueue,
    /// The timers of the replicas. An entry whose time differs from [`GroupReplica::armed`] is outdated, and ignored.
    deadlines: BinaryHeap<Reverse<Deadline>>,

    next_tick: Time,
    /// When the replicas next drop the responses of idle sessions.
    next_expiry: Time,
    /// When the leaders may next evict sessions of clients.
    next_eviction: Time,
    next_memory_count: Time,
    /// When the rates of writes were last measured.
    rates_measured: Time,

    /// Since when writes wait for the disk without any becoming durable.
    disk_waits_since: Option<Time>,
    /// Raised by the thread of the shared log when writes have become durable.
    durable_signal: Arc<Signal>,
    /// Whether the log has changed since the last tick.
    has_log_changed: bool,
    requests: mpsc::Receiver<DriverRequest>,
    /// The instant that the cores know as `Time::ZERO`.
    origin: Instant,
}

/// A replica that is placed on this node, and does not run.
struct Absent {
    group: GroupId,
    generation: u64,
    replica_id: ReplicaId,
    /// Whether the log has a replica for it.
    is_stored: bool,
    snapshot_bytes: u64,
    problem: HealthProblem,
}

/// When a replica needs a turn. Ordered by time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Deadline {
    at: Time,
    key: Key,
}

/// What a round handles.
#[derive(Default)]
struct Inputs {
    requests: Vec<DriverRequest>,
    events: Vec<NetworkEvent>,
    results: Vec<(Key, JobResult)>,
    dropped_files: Vec<Box<dyn Send>>,
    has_durable_writes: bool,
    has_catalog_changed: bool,
    /// Whether the round takes callers' requests and timers.
    begins_work: bool,
}

impl FleetDriver {
    pub(crate) fn new(
        setup: Setup,
        inner: &UntypedNode,
        catalog: Arc<Catalog>,
        opened: OpenedReplicas,
        requests: mpsc::Receiver<DriverRequest>,
    ) -> Self {
        let durable_signal = Arc::new(Signal::default());
        let signal = durable_signal.clone();
        setup.log.on_durable(move || signal.raise());

        let mut due = ReplicaQueue::default();
        for key in opened.replicas.keys() {
            due.push(*key);
        }

        let (dropped, dropped_receiver) = mpsc::unbounded_channel();
        let context = DriverContext {
            now: Time::ZERO,
            links: Links::new(inner.clone(), setup.unreachable.clone()),
            key_retention: Default::default(),
            workers: Workers::new(setup.limits.workers),
            ready: ReplicaQueue::default(),
            unsynced: VecDeque::new(),
            loading: ReplicaSemaphore::new(setup.limits.workers.div_ceil(2)),
            awaits_row_check: inner.checks_rows_of_groups(),
            building: semaphore(setup.limits.snapshots),
            builders: PermitQueue::new(),
            checkpoints: Default::default(),
            opening: ReplicaSemaphore::new(setup.limits.snapshots),
            sending: semaphore(setup.limits.snapshots),
            receiving: Arc::new(Semaphore::new(receptions::files_max(setup.limits))),
            dropped,
            dropped_receiver,
            campaigning: ReplicaSemaphore::new(CAMPAIGNS_MAX),
            ended: Vec::new(),
            counters: Default::default(),
            leader_changes: LeaderChanges::new(inner.history_store.clone()),
            next_failover: Time::ZERO,
            lagging: Default::default(),
            catch_up: Default::default(),
            window: SharedWindow::new(&setup.options),
            is_stalled: false,
            is_leaving: false,
            setup,
            main: MainComponents {
                local: inner.local.clone(),
                proposals: inner.proposals.clone(),
                verifier: inner.verifier.clone(),
                space: inner.space.clone(),
                link_probes: inner.links.clone(),
                time: inner.time.clone(),
            },
        };

        let running = opened.replicas.iter().map(|(key, replica)| (replica.group, *key));
        let keys_by_group =
            running.chain(opened.absent.iter().map(|(key, absent)| (absent.group, *key))).collect();
        Self {
            replicas: opened.replicas,
            absent: opened.absent,
            keys_by_group,
            eligibility: inner.eligibility.clone(),
            leadership: inner.leadership.clone(),
            peers: inner.peers.clone(),
            watermark: opened.watermark,
            orphans: opened.orphans,
            keeps_superseded: context.setup.is_returning,
            superseded: BTreeSet::new(),
            undeleted: Vec::new(),
            members: Arc::default(),
            has_local_link: false,
            unreadable: None,
            catalog,
            receptions: BTreeMap::new(),
            interrupted_space: Arc::default(),
            context,
            budget: Budget::default(),
            backlog: VecDeque::new(),
            due,
            deadlines: BinaryHeap::new(),
            next_tick: Time::ZERO,
            next_expiry: Time::ZERO + EXPIRY_INTERVAL,
            next_eviction: Time::ZERO,
            next_memory_count: Time::ZERO,
            rates_measured: Time::ZERO,
            disk_waits_since: None,
            durable_signal,
            has_log_changed: true,
            requests,
            origin: Instant::now(),
        }
    }

    /// Runs until the node stops. If the log fails, the node stops.
    pub(crate) async fn run(mut self) {
        let lifecycle = self.context.main.local.lifecycle().clone();
        tokio::select! {
            biased;
            _ = lifecycle.stopping() => {}
            error = self.run_rounds() => {
                lifecycle.stop(StopReason::Fatal { cause: format!("the log of the groups failed: {error}") });
            }
        }

        if let Some(slots) = self.context.setup.slots() {
            slots.interrupt();
        }
        let host = self.context.setup.host.clone();
        let replicas = (std::mem::take(&mut self.replicas), std::mem::take(&mut self.context.ended));
        let mut workers = self.into_workers();
        // The runtime's thread may serve other nodes, or the application.
        let _ = tokio::time::timeout(JOBS_STOP_MAX, host.blocking(move || drop(replicas))).await;
        let _ = tokio::time::timeout(JOBS_STOP_MAX, workers.finish()).await;
    }

    /// Drops everything else, which ends the streams and tells the callers.
    fn into_workers(self) -> Workers<(Key, JobResult)> {
        self.context.workers
    }

    async fn run_rounds(&mut self) -> LogError {
        let mut inputs = Inputs::default();
        let mut timer = pin!(tokio::time::sleep_until(self.origin));
        loop {
            poll_fn(|cx| self.gather(cx, &mut inputs, timer.as_mut())).await;
            self.context.now = Time(self.origin.elapsed());
            let next = match self.round(&mut inputs) {
                Ok(next) => self.origin + next.0,
                Err(error) => return error,
            };
            if cfg!(debug_assertions) {
                self.check();
            }

            // A timer that fires early costs an empty round. Under load, that is cheaper than a reset in each round.
            if timer.is_elapsed() || next < timer.deadline() {
                timer.as_mut().reset(next);
            }
            // The tasks of the connections may share this thread. They send the frames of this round, with the coalesced heartbeats, before
            // the next.
            if self.has_work_left() || self.budget.is_busy() {
                yield_to_io().await;
            }

            let time = self.origin.elapsed().saturating_sub(self.context.now.0);
            self.budget.end_round(time, self.context.setup.options.heartbeat_interval);
            self.context.campaigning.set_limit(self.budget.campaigns());
        }
    }

    /// Collects the inputs of the next round. Pending if that round would have nothing to do.
    fn gather(&mut self, cx: &mut Context<'_>, inputs: &mut Inputs, timer: Pin<&mut Sleep>) -> Poll<()> {
        let is_due = timer.poll(cx).is_ready();
        if self.backlog.len() < BACKLOG_MAX {
            // Unread frames hold their sender back.
            self.context.links.poll(cx, self.backlog.len() < self.budget.steps(), &mut inputs.events);
        }
        self.context.workers.poll(cx, &mut inputs.results, self.budget.steps());
        let _ =
            self.context.dropped_receiver.poll_recv_many(cx, &mut inputs.dropped_files, self.budget.steps());

        // A round that admits nothing registers no waker for requests. It needs none: work is left, so the next round follows at once.
        inputs.begins_work = self.budget.admits(self.context.ready.len() + self.backlog.len());
        if inputs.begins_work {
            let _ = self.requests.poll_recv_many(cx, &mut inputs.requests, self.budget.steps());
        }
        inputs.has_durable_writes = self.durable_signal.take(cx);
        inputs.has_catalog_changed = self.has_catalog_changed(cx);

        let has_arrived =
            !(inputs.requests.is_empty() && inputs.events.is_empty() && inputs.results.is_empty());
        let has_changes =
            inputs.has_durable_writes || inputs.has_catalog_changed || !inputs.dropped_files.is_empty();
        if is_due || has_arrived || has_changes || self.has_work_left() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    fn has_work_left(&self) -> bool {
        !self.context.ready.is_empty()
            || !self.due.is_empty()
            || !self.backlog.is_empty()
            || self.durable_signal.is_raised()
    }

    /// Returns when the next round is due at the latest.
    fn round(&mut self, inputs: &mut Inputs) -> Result<Time, LogError> {
        self.take_inputs(inputs)?;
        if self.context.now >= self.next_tick {
            self.tick();
        }

        self.fire_deadlines();
        if inputs.begins_work {
            self.due.pass(self.budget.steps(), &mut self.context.ready);
        }
        self.give_turns();
        #[cfg(feature = "testing")]
        self.report_to_probe();

        self.context.pass_permits();
        self.flush();

        let next_supervision = self.context.workers.supervise(&self.context.setup.host, self.context.now);
        let next_deadline = self.deadlines.peek().map(|Reverse(deadline)| deadline.at);
        Ok([next_supervision, next_deadline].into_iter().flatten().fold(self.next_tick, Time::min))
    }

    /// Passes each input to its replica, and queues that replica for a turn.
    fn take_inputs(&mut self, inputs: &mut Inputs) -> Result<(), LogError> {
        if inputs.has_catalog_changed {
            self.follow_catalog()?;
        }
        if inputs.has_durable_writes {
            self.note_durable()?;
        }

        for event in inputs.events.drain(..) {
            self.take_network_event(event);
        }
        for file in inputs.dropped_files.drain(..) {
            self.context.dispose(NO_REPLICA, file);
        }
        self.take_backlog();

        for (key, done) in inputs.results.drain(..) {
            self.take_result(key, done);
        }
        for request in inputs.requests.drain(..) {
            self.take_driver_request(request)?;
        }
        Ok(())
    }

    /// Queues the replicas whose timers have expired.
    fn fire_deadlines(&mut self) {
        while let Some(&Reverse(Deadline { at, key })) = self.deadlines.peek()
            && at <= self.context.now
        {
            self.deadlines.pop();
            if let Some(replica) = self.replicas.get_mut(&key)
                && replica.armed == Some(at)
            {
                replica.armed = None;
                self.due.push(key);
            }
        }
    }

    fn give_turns(&mut self) {
        for _ in 0..self.budget.steps() {
            let Some(key) = self.context.ready.pop() else { break };
            if let Some(at) = self.step(key, turn_and_arm).flatten() {
                self.deadlines.push(Reverse(Deadline { at, key }));
            }
        }
    }

    #[cfg(feature = "testing")]
    fn report_to_probe(&self) {
        let Some(probe) = &self.context.setup.probe else { return };
        for absent in self.absent.values() {
            probe.note_problem(absent.group, &absent.problem);
        }
    }

    /// Passes the outputs of all turns to the disk and the network. Neither call blocks.
    fn flush(&mut self) {
        self.context.setup.log.flush();
        self.context.links.flush();
        if !self.context.unsynced.is_empty() {
            self.disk_waits_since.get_or_insert(self.context.now);
        }
    }

    /// Steps a replica, if there is one, and stops it if it fails.
    fn step<T>(
        &mut self,
        key: Key,
        step: impl FnOnce(&mut GroupReplica, &mut DriverContext) -> T,
    ) -> Option<T> {
        let replica = self.replicas.get_mut(&key)?;
        self.context.setup.host.charge_step();
        self.budget.spend();
        let result = replica.step(&mut self.context, step);
        if let Some(failure) = replica.failure.take() {
            self.stop_replica(key, failure);
        }
        Some(result)
    }

    /// Like [`step`](Self::step), for an input that may cause work.
    fn wake<T>(
        &mut self,
        key: Key,
        step: impl FnOnce(&mut GroupReplica, &mut DriverContext) -> T,
    ) -> Option<T> {
        let result = self.step(key, step)?;
        self.context.ready.push(key);
        Some(result)
    }

    /// Gives a turn to each replica for which `mark` returns true.
    ///
    /// This visits all replicas in one round, and delays the heartbeats for as long. So `mark` only records an event, and the replica's
    /// next step handles it.
    fn wake_all(&mut self, mut mark: impl FnMut(&mut GroupReplica, &Links) -> bool) {
        for (key, replica) in &mut self.replicas {
            if mark(replica, &self.context.links) {
                self.due.push(*key);
            }
        }
    }

    fn take_driver_request(&mut self, request: DriverRequest) -> Result<(), LogError> {
        // Each caller may have given up.
        match request {
            DriverRequest::Call { to, call, is_relayed, caller } => {
                self.take_call(to, call, is_relayed, caller)
            }
            DriverRequest::Read { key, end, reader } => self.take_reader(key, end, reader),
            DriverRequest::ReadIfLoaded(key, reader) => {
                if self.replicas.get(&key).is_none_or(|replica| !replica.is_loading()) {
                    self.take_reader(key, 0, reader);
                }
            }
            DriverRequest::Audit(request) => self.take_audit_request(request),
            DriverRequest::Stored(caller) => drop(caller.send(self.stored_replicas())),
            DriverRequest::Compact(key) => {
                self.wake(key, |replica, context| replica.compact(&context.setup));
            }
            DriverRequest::Seed(seed) => self.create_seeded(*seed)?,
            DriverRequest::Damaged(caller) => drop(caller.send(self.damaged())),
            DriverRequest::CatalogIsCurrent(revision) => self.restore_watermark(revision)?,
            DriverRequest::RowsChecked => self.context.awaits_row_check = false,
            DriverRequest::EndKeeping => self.end_keeping(),
            DriverRequest::Superseded(caller) => drop(caller.send(self.superseded())),
            DriverRequest::DeleteSuperseded(keys) => self.delete_superseded(keys)?,
            DriverRequest::Status(caller) => drop(caller.send(self.status())),
            DriverRequest::Stopped(caller) => drop(caller.send(self.stopped())),
            DriverRequest::BalanceReport(caller) => drop(caller.send(self.balance_report())),
            DriverRequest::GroupStatus(key, caller) => {
                if let Some(status) = self.group_status(key) {
                    let _ = caller.send(status);
                }
            }
            DriverRequest::Leave(caller) => drop(caller.send(self.leave())),
        }
        Ok(())
    }

    fn take_reader(&mut self, key: Key, end: u64, reader: Reader) {
        if !self.context.serves(key) {
            let _ = reader.send(Err("its state differs from that of the majority".to_owned()));
        } else if let Some(absent) = self.absent.get(&key)
            && let HealthProblem::Failed { cause } | HealthProblem::Damaged { cause } = &absent.problem
        {
            let _ = reader.send(Err(cause.clone()));
        } else {
            self.wake(key, |replica, _| replica.add_reader(end, reader));
        }
    }

    /// Brings a call from this node to the replica `to`, which the caller takes for the leader. `to.since` is that
    /// replica's [`Key`] on its node.
    fn take_call(
        &mut self,
        to: ReplicaId,
        call: LeaderCall,
        is_relayed: bool,
        caller: oneshot::Sender<CallOutcome>,
    ) {
        if caller.is_closed() {
            return;
        }
        if self.context.links.hosting_node(to.node) != self.context.setup.node {
            self.forward(to, call, is_relayed, caller);
        } else if self.replicas.contains_key(&to.since) {
            self.wake(to.since, |replica, context| replica.call(context, call, CallOrigin::Here(caller)));
        } else {
            let _ = caller.send(CallOutcome::NotLeader(None));
        }
    }

    /// Sends a call to a replica on another node.
    fn forward(
        &mut self,
        to: ReplicaId,
        call: LeaderCall,
        is_relayed: bool,
        caller: oneshot::Sender<CallOutcome>,
    ) {
        let DriverContext { now, setup, links, .. } = &mut self.context;
        let Some(link) = links.to(to.node) else { return drop(caller.send(CallOutcome::NotLeader(None))) };

        let mut in_window = None;
        if let LeaderCall::ProposeWithin { proposal, within, .. } = &call {
            let window = link.forwarded.get_or_insert_with(|| SharedWindow::new(&setup.options));
            let is_group_idle = ProposalId::of(proposal).is_some_and(ProposalId::is_alone);
            in_window = window.enter(*now, proposal.len(), *within, is_group_idle);
            if in_window.is_none() {
                return drop(caller.send(CallOutcome::Busy));
            }
        }
        links.send_request(
            to,
            ReplicaRequest::Call(call),
            PendingRequest::Call { caller, is_relayed, in_window },
        );
    }

    fn leave(&mut self) -> bool {
        let mut is_transferring = false;
        self.context.is_leaving = true;
        let leaders = self.replicas.iter().filter(|(_, replica)| replica.leads());
        for key in leaders.map(|(key, _)| *key).collect::<Vec<_>>() {
            let transfers = self.wake(key, |replica, context| replica.step_down(context, "it is stopping"));
            is_transferring |= transfers == Some(true);
        }
        self.context.leader_changes.report_all();
        is_transferring
    }

    fn take_result(&mut self, key: Key, done: JobResult) {
        match done {
            JobResult::Nothing => return,
            JobResult::Checkpoint(results) => return self.finish_checkpoint(results),
            JobResult::SlotsDestroyed => return self.finish_destroying(),
            JobResult::DeletionFailed => return self.undeleted.push(key),
            JobResult::Built(Err(ref error)) if error.is_lack_of_space() => {
                self.context.setup.log.release_reusable_files();
                self.discard_interrupted();
            }
            _ => {}
        }

        if self.replicas.contains_key(&key) {
            self.wake(key, |replica, context| replica.finish_job(context, done));
        } else {
            self.take_late_result(key, done);
        }
    }

    /// Takes the result of a job whose replica has stopped, or was removed.
    fn take_late_result(&mut self, key: Key, done: JobResult) {
        if let JobResult::Failed(error) = &done
            && error.is_damage()
            && let Some(absent) = self.absent.get_mut(&key)
        {
            absent.problem = HealthProblem::of_stopped(error);
        }

        let has_written =
            matches!(done, JobResult::Built(_) | JobResult::Installed(_) | JobResult::Failed(_));
        let is_removed = !self.absent.contains_key(&key);
        // It may hold a frozen copy of the state.
        self.context.dispose(key, done);
        // If the removal is not durable yet, the file is deleted when it is.
        if is_removed && has_written && !self.context.unsynced.iter().any(|write| write.key == key) {
            self.context.delete_snapshot(key);
        }
    }

    /// Tells the replicas which of their writes have become durable.
    fn note_durable(&mut self) -> Result<(), LogError> {
        let durable = self.context.setup.log.durable()?;
        self.has_log_changed = true;
        let count = self.context.unsynced.partition_point(|write| write.position <= durable);
        if count > self.budget.steps() {
            self.durable_signal.keep_raised();
        }

        for _ in 0..count.min(self.budget.steps()) {
            let Some(UnsyncedWrite { key, action, .. }) = self.context.unsynced.pop_front() else { break };
            match action {
                Synced::Write(seq) => {
                    self.wake(key, |replica, context| replica.flushed(context.now, seq));
                }
                Synced::Removal => self.context.delete_snapshot(key),
            }
        }

        if count > 0 {
            self.context.counters.syncs += u64::from(count <= self.budget.steps());
            self.disk_waits_since = None;
        }
        Ok(())
    }

    /// Sends the coalesced heartbeats, and does the other periodic work of the node.
    fn tick(&mut self) {
        let now = self.context.now;
        let options = &self.context.setup.options;
        let lease = options.lease;
        self.next_tick = now + options.heartbeat_interval;

        self.follow_renamed_nodes();
        for key in self.undeleted.drain(..) {
            self.context.delete_snapshot(key);
        }
        self.context.dispose_of_ended();
        self.tick_engine();

        self.end_silent(lease);
        self.expire_receptions();
        self.context.counters.beats += self.context.links.tick(now);

        self.context.leader_changes.report_due(now);
        self.check_disk();
        self.count_memory();
        if std::mem::take(&mut self.has_log_changed) {
            self.compact_pinning();
            self.release_damaged_entry();
        }

        if now >= self.next_expiry {
            self.next_expiry = now + EXPIRY_INTERVAL;
            for replica in self.replicas.values() {
                replica.expire_responses();
            }
        }
        self.evict_sessions();
    }

    /// Compacts the replicas that keep old segments of the shared log from being deleted.
    fn compact_pinning(&mut self) {
        for key in self.context.setup.log.pinning() {
            if let Some(replica) = self.replicas.get_mut(&key) {
                replica.compact(&self.context.setup);
                self.due.push(key);
            }
        }
    }

    /// Passes the verdict of the node's disk probes on to the replicas, and to the other nodes.
    fn check_disk(&mut self) {
        let DriverContext { now, setup, links, .. } = &mut self.context;
        self.eligibility.mark(HealthCondition::DiskFull, !setup.log.has_space());
        if self.has_log_changed || self.disk_waits_since.is_some() {
            self.eligibility.probes().wake();
        }

        let hanging = self.eligibility.probes().hanging();
        let stuck_after = setup.options.election_timeout_max.saturating_mul(STUCK_LOG_TIMEOUTS);
        let disk_hangs = hanging.iter().any(|folder| folder.path == GROUPS);
        let is_stalled = self.disk_waits_since.is_some_and(|since| disk_hangs || *now >= since + stuck_after);
        links.own_disk_hangs = is_stalled || !hanging.is_empty();
        links.own_log_hangs = is_stalled;
        links.own_disk_is_slow = self.eligibility.slow_folders().iter().any(|folder| folder.path == GROUPS);

        if self.context.is_stalled != is_stalled {
            self.context.is_stalled = is_stalled;
            if is_stalled {
                tracing::error!("the log of the groups hangs; other nodes may take over their leadership");
            }
            self.wake_all(|replica, _| replica.leads());
        }
    }

    /// See [`deduplication`](crate::fleet::store::deduplication).
    fn evict_sessions(&mut self) {
        let now = self.context.now;
        let setup = &self.context.setup;
        let limit = setup.limits.session_bytes;
        if now < self.next_eviction || setup.deduplication.get().session_bytes <= limit {
            return;
        }
        self.next_eviction = now + setup.options.election_timeout_max;
        let leaders = self.replicas.iter().filter(|(_, replica)| replica.leads());
        let large =
            leaders.filter_map(|(key, replica)| Some((*key, replica.state().sessions_to_keep(limit)?)));
        for (key, keep) in Vec::from_iter(large.take(EVICTIONS_MAX)) {
            self.wake(key, |replica, context| replica.evict_sessions(context, keep));
        }
    }
}

/// Gives a replica its turn. Returns its next deadline, unless a timer is armed that fires by then.
fn turn_and_arm(replica: &mut GroupReplica, context: &mut DriverContext) -> Option<Time> {
    let deadline = replica.turn(context)?.max(context.now + Duration::from_millis(1));
    if replica.armed.is_some_and(|armed| armed <= deadline) {
        return None;
    }
    replica.armed = Some(deadline);
    Some(deadline)
}

/// Yields until the runtime has polled its sockets and timers.
///
/// `yield_now` alone also ends when anything else wakes the task, as the log and the workers of a busy driver do all the time. Dozens of
/// rounds could then pass in which no coalesced heartbeat is read. Here it has a waker of its own.
async fn yield_to_io() {
    FuturesUnordered::from_iter([tokio::task::yield_now()]).next().await;
}
