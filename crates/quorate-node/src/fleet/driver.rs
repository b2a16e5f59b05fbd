//! The one task that runs all replicas of a node.
//!
//! A round takes what has arrived from callers, pipes, workers and the disk, and then gives a turn to the replicas that it concerns. What
//! they write leaves together: one frame for each pipe, and one sync for the log. An idle replica is not touched.
//!
//! Heartbeats are sent and handled in each round. All other work has a [budget](budget), so they never wait long.

mod budget;
mod damage;
mod incoming;
mod reconcile;
mod status;
mod superseded;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use futures_util::task::AtomicWaker;
use quorate_core::Time;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, Sleep};

use self::budget::Budget;
use self::incoming::Deferred;
use self::reconcile::Watermark;
pub(crate) use self::reconcile::{InitialSnapshot, OpenedReplicas};
use super::catalog::Catalog;
use super::context::{CallOrigin, DriverContext, JobResult, Reader, Setup, Synced};
use super::entry::{Key, ReplicaId};
use super::failure::ReplicaFailure;
use super::links::{Links, NetworkEvent, PendingRequest};
use super::recovery::superseded::Superseded;
use super::replica::{CAMPAIGNS_MAX, GroupReplica, Reception};
use super::replica_state::EXPIRY_INTERVAL;
use super::scheduling::{ReplicaQueue, ReplicaSemaphore, Workers};
use super::types::{FleetStatus, GroupId, GroupStatus, HealthProblem};
use super::wire::{CallOutcome, LeaderCall, ReplicaRequest};
use crate::api::error::StopReason;
use crate::node::untyped::UntypedNode;
use crate::state::raft_types::KnownMembers;

/// Maximum messages in the backlog, above which no pipe is read. Only nodes of earlier versions send that many on their control pipes.
const BACKLOG_MAX: usize = 1 << 16;

/// Maximum time for which running jobs delay the stop of the node.
const JOBS_STOP_MAX: Duration = Duration::from_secs(5);

/// What a handle wants of the driver.
pub(crate) enum DriverRequest {
    /// One attempt at a call, on this node or another one.
    Call {
        to: ReplicaId,
        call: LeaderCall,
        caller: oneshot::Sender<CallOutcome>,
    },
    /// The state of a replica, once the entries below `end` are applied.
    Read {
        key: Key,
        end: u64,
        reader: Reader,
    },
    Seed(Box<InitialSnapshot>),
    /// The seats of the replicas that are damaged or lost. `None` until [`DriverRequest::CatalogIsCurrent`], if damage has taken the watermark.
    Damaged(oneshot::Sender<Option<Vec<(GroupId, ReplicaId)>>>),
    /// At this revision, this node's catalog had all changes from before its start.
    CatalogIsCurrent(u64),
    /// Follows [`DriverRequest::CatalogIsCurrent`]. Replicas that leave the catalog from now on are not [superseded](super::recovery::superseded).
    EndKeeping,
    /// The superseded replicas that the driver keeps.
    Superseded(oneshot::Sender<Vec<Superseded>>),
    DeleteSuperseded(Vec<Key>),
    Status(oneshot::Sender<FleetStatus>),
    GroupStatus(Key, oneshot::Sender<GroupStatus>),
    /// Hands all leaderships over. The response tells whether some are still in progress.
    Leave(oneshot::Sender<bool>),
}

pub(crate) struct FleetDriver {
    replicas: BTreeMap<Key, Box<GroupReplica>>,
    /// Seats of this node whose replica has failed, or is missing.
    absent: BTreeMap<Key, Absent>,
    /// The keys of both kinds, by group. A group has a second one while it moves to a new seat on the same node.
    seats: BTreeSet<(GroupId, Key)>,
    /// `None` if it was lost to damage.
    watermark: Option<Watermark>,
    /// Snapshots and entries without a label in the log, which may be all that damage has left of a replica.
    orphans: Vec<Key>,
    /// Whether the node is returning, and has had no [`DriverRequest::EndKeeping`] yet. Until then, it deletes no replica.
    keeps_unlisted: bool,
    /// The replicas that it has kept.
    superseded: BTreeSet<Key>,
    /// Snapshots of removed replicas whose deletion is repeated at the next beat.
    undeleted: Vec<Key>,
    /// The members by which the hosts of seats were last found.
    members: Arc<KnownMembers>,
    has_local_link: bool,
    /// Key and index of the last entry that the collector could not read, and since when.
    unreadable: Option<((Key, u64), Time)>,
    catalog: Arc<Catalog>,
    receptions: BTreeMap<Key, Reception>,
    shared: DriverContext,
    budget: Budget,
    /// Messages that have arrived, and wait for the budget of a later round.
    backlog: VecDeque<Deferred>,
    /// Replicas whose turn begins new work: for a timer, a link or the log. They join the [`ready`](Shared::ready) ones a few at a time.
    due: ReplicaQueue,
    /// Entries whose time is not the replica's [`armed`](Replica::armed) one are void.
    deadlines: BinaryHeap<Reverse<(Time, Key)>>,
    next_beat: Time,
    next_expiry: Time,
    /// Since when writes wait for the disk without any becoming durable.
    disk_waits_since: Option<Time>,
    disk_news: Arc<News>,
    /// Whether the log has changed since the last beat.
    has_log_changed: bool,
    orders: mpsc::Receiver<DriverRequest>,
    origin: Instant,
}

struct Absent {
    group: GroupId,
    generation: u64,
    seat: ReplicaId,
    /// Whether the log has a replica for it.
    is_stored: bool,
    snapshot_bytes: u64,
    illness: HealthProblem,
}

/// A flag that the log's thread raises.
#[derive(Default)]
struct News {
    is_raised: AtomicBool,
    waker: AtomicWaker,
}

/// What a round handles.
#[derive(Default)]
struct Inputs {
    orders: Vec<DriverRequest>,
    arrivals: Vec<NetworkEvent>,
    results: Vec<(Key, JobResult)>,
    has_disk_news: bool,
    has_catalog_news: bool,
    /// Whether the round takes orders and timers.
    begins_work: bool,
}

impl FleetDriver {
    pub(crate) fn new(
        setup: Setup,
        inner: UntypedNode,
        catalog: Arc<Catalog>,
        opened: OpenedReplicas,
        orders: mpsc::Receiver<DriverRequest>,
    ) -> Self {
        let disk_news = Arc::new(News::default());
        let news = disk_news.clone();
        setup.log.on_durable(move || {
            news.is_raised.store(true, Ordering::Release);
            news.waker.wake();
        });
        let mut due = ReplicaQueue::default();
        opened.replicas.keys().for_each(|key| due.push(*key));
        let shared = DriverContext {
            now: Time::ZERO,
            links: Links::new(inner.clone()),
            workers: Workers::new(setup.limits.workers),
            ready: ReplicaQueue::default(),
            unsynced: VecDeque::new(),
            building: ReplicaSemaphore::new(setup.limits.snapshots),
            sending: ReplicaSemaphore::new(setup.limits.snapshots),
            campaigning: ReplicaSemaphore::new(CAMPAIGNS_MAX),
            ended: Vec::new(),
            counters: Default::default(),
            is_stalled: false,
            is_leaving: false,
            setup,
            inner,
        };
        let running = opened.replicas.iter().map(|(key, replica)| (replica.group, *key));
        let seats = running.chain(opened.absent.iter().map(|(key, absent)| (absent.group, *key))).collect();
        Self {
            replicas: opened.replicas,
            absent: opened.absent,
            seats,
            watermark: opened.watermark,
            orphans: opened.orphans,
            keeps_unlisted: shared.setup.is_returning,
            superseded: BTreeSet::new(),
            undeleted: Vec::new(),
            members: Arc::default(),
            has_local_link: false,
            unreadable: None,
            catalog,
            receptions: BTreeMap::new(),
            shared,
            budget: Budget::default(),
            backlog: VecDeque::new(),
            due,
            deadlines: BinaryHeap::new(),
            next_beat: Time::ZERO,
            next_expiry: Time::ZERO + EXPIRY_INTERVAL,
            disk_waits_since: None,
            disk_news,
            has_log_changed: true,
            orders,
            origin: Instant::now(),
        }
    }

    /// Runs until the node stops. If the log fails, the node stops.
    pub(crate) async fn run(mut self) {
        let lifecycle = self.shared.inner.local.lifecycle().clone();
        tokio::select! {
            biased;
            _ = lifecycle.stopping() => {}
            error = self.run_rounds() => {
                lifecycle.stop(StopReason::Fatal { cause: format!("the log of the groups failed: {error}") });
            }
        }
        let host = self.shared.setup.host.clone();
        let replicas = (std::mem::take(&mut self.replicas), std::mem::take(&mut self.shared.ended));
        let mut workers = self.into_workers();
        // The runtime's thread may serve other nodes, or the application.
        let _ = tokio::time::timeout(JOBS_STOP_MAX, host.blocking(move || drop(replicas))).await;
        let _ = tokio::time::timeout(JOBS_STOP_MAX, workers.finish()).await;
    }

    /// Drops everything else, which ends the pipes and tells the callers.
    fn into_workers(self) -> Workers<(Key, JobResult)> {
        self.shared.workers
    }

    async fn run_rounds(&mut self) -> quorate_log::LogError {
        let (mut inputs, mut alarm) = (Inputs::default(), pin!(tokio::time::sleep_until(self.origin)));
        loop {
            poll_fn(|cx| self.gather(cx, &mut inputs, alarm.as_mut())).await;
            self.shared.now = Time(self.origin.elapsed());
            let next = match self.round(&mut inputs) {
                Ok(next) => self.origin + next.0,
                Err(error) => return error,
            };
            // An early alarm costs an empty round. Under load, that is cheaper than to set it each time.
            if alarm.is_elapsed() || next < alarm.deadline() {
                alarm.as_mut().reset(next);
            }
            // The tasks of the connections may share this thread. They send the frames of this round, with the beats, before the next.
            if self.has_work_left() || self.budget.is_busy() {
                yield_to_io().await;
            }
            let time = self.origin.elapsed().saturating_sub(self.shared.now.0);
            self.budget.end_round(time, self.shared.setup.options.heartbeat_interval);
            self.shared.campaigning.set_limit(self.budget.campaigns());
        }
    }

    fn gather(&mut self, cx: &mut Context<'_>, inputs: &mut Inputs, alarm: Pin<&mut Sleep>) -> Poll<()> {
        let is_due = alarm.poll(cx).is_ready();
        if self.backlog.len() < BACKLOG_MAX {
            // Unread frames hold their sender back.
            self.shared.links.poll(cx, self.backlog.len() < self.budget.steps(), &mut inputs.arrivals);
        }
        self.shared.workers.poll(cx, &mut inputs.results, self.budget.steps());
        // Otherwise work is left, so the next round follows without a wake.
        inputs.begins_work = self.budget.admits(self.shared.ready.len() + self.backlog.len());
        if inputs.begins_work {
            let _ = self.orders.poll_recv_many(cx, &mut inputs.orders, self.budget.steps());
        }
        self.disk_news.waker.register(cx.waker());
        inputs.has_disk_news = self.disk_news.is_raised.swap(false, Ordering::AcqRel);
        inputs.has_catalog_news = self.has_catalog_news(cx);
        let has_arrived =
            !(inputs.orders.is_empty() && inputs.arrivals.is_empty() && inputs.results.is_empty());
        let has_news = inputs.has_disk_news || inputs.has_catalog_news;
        if is_due || has_arrived || has_news || self.has_work_left() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    fn has_work_left(&self) -> bool {
        !self.shared.ready.is_empty()
            || !self.due.is_empty()
            || !self.backlog.is_empty()
            || self.disk_news.is_raised.load(Ordering::Acquire)
    }

    /// Returns when the next round is due at the latest.
    fn round(&mut self, inputs: &mut Inputs) -> Result<Time, quorate_log::LogError> {
        if inputs.has_catalog_news {
            self.follow_catalog()?;
        }
        if inputs.has_disk_news {
            self.note_durable()?;
        }
        inputs.arrivals.drain(..).for_each(|arrival| self.take_arrival(arrival));
        self.take_backlog();
        inputs.results.drain(..).for_each(|(key, done)| self.take_result(key, done));
        inputs.orders.drain(..).try_for_each(|order| self.take_order(order))?;
        let now = self.shared.now;
        if now >= self.next_beat {
            self.beat();
        }
        while let Some(&Reverse((at, key))) = self.deadlines.peek().filter(|Reverse((at, _))| *at <= now) {
            self.deadlines.pop();
            if let Some(replica) = self.replicas.get_mut(&key).filter(|replica| replica.armed == Some(at)) {
                replica.armed = None;
                self.due.push(key);
            }
        }
        let steps = self.budget.steps();
        self.due.pass(if inputs.begins_work { steps } else { 0 }, &mut self.shared.ready);
        for _ in 0..steps {
            let Some(key) = self.shared.ready.pop() else { break };
            self.turn(key);
        }
        let DriverContext { setup, links, workers, ready, building, sending, campaigning, unsynced, .. } =
            &mut self.shared;
        [building, sending, campaigning].into_iter().for_each(|gate| gate.call_next(ready));
        setup.log.flush();
        links.flush();
        if !unsynced.is_empty() {
            self.disk_waits_since.get_or_insert(now);
        }
        let others = [workers.supervise(&setup.host, now), self.deadlines.peek().map(|Reverse((at, _))| *at)];
        Ok(others.into_iter().flatten().fold(self.next_beat, Time::min))
    }

    /// Steps a replica, if there is one, and stops it if it fails.
    fn step<T>(
        &mut self,
        key: Key,
        step: impl FnOnce(&mut GroupReplica, &mut DriverContext) -> T,
    ) -> Option<T> {
        let replica = self.replicas.get_mut(&key)?;
        self.shared.setup.host.charge_step();
        self.budget.spend();
        let result = replica.step(&mut self.shared, step);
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
        self.step(key, step).inspect(|_| self.shared.ready.push(key))
    }

    /// Gives a turn to each replica for which `mark` returns true.
    ///
    /// This visits all replicas in one round, which beats wait for. So `mark` only notes an event, and the replica's next step handles it.
    fn wake_all(&mut self, mut mark: impl FnMut(&mut GroupReplica, &Links) -> bool) {
        for (key, replica) in &mut self.replicas {
            if mark(replica, &self.shared.links) {
                self.due.push(*key);
            }
        }
    }

    fn turn(&mut self, key: Key) {
        let armed = self.step(key, |replica, shared| {
            let deadline = replica.turn(shared)?.max(shared.now + Duration::from_millis(1));
            replica.armed.is_none_or(|armed| deadline < armed).then(|| *replica.armed.insert(deadline))
        });
        self.deadlines.extend(armed.flatten().map(|deadline| Reverse((deadline, key))));
    }

    fn take_order(&mut self, order: DriverRequest) -> Result<(), quorate_log::LogError> {
        // Each caller may have given up.
        match order {
            DriverRequest::Call { to, call, caller }
                if self.shared.links.host(to.node) != self.shared.setup.node =>
            {
                if self.shared.links.to(to.node).is_some() {
                    self.shared.links.ask(to, ReplicaRequest::Call(call), PendingRequest::Call(caller));
                } else {
                    let _ = caller.send(CallOutcome::NotLeader(None));
                }
            }
            DriverRequest::Call { to, call, caller } if self.replicas.contains_key(&to.since) => {
                self.wake(to.since, |replica, shared| replica.call(shared, call, CallOrigin::Here(caller)));
            }
            DriverRequest::Call { caller, .. } => drop(caller.send(CallOutcome::NotLeader(None))),
            DriverRequest::Read { key, end, reader } => match self.absent.get(&key) {
                Some(Absent {
                    illness: HealthProblem::Failed { cause } | HealthProblem::Damaged { cause },
                    ..
                }) => drop(reader.send(Err(cause.clone()))),
                _ => drop(self.wake(key, |replica, _| replica.add_reader(end, reader))),
            },
            DriverRequest::Seed(seed) => self.plant(*seed)?,
            DriverRequest::Damaged(caller) => drop(caller.send(self.damaged())),
            DriverRequest::CatalogIsCurrent(revision) => self.restore_watermark(revision)?,
            DriverRequest::EndKeeping => self.end_keeping(),
            DriverRequest::Superseded(caller) => drop(caller.send(self.superseded())),
            DriverRequest::DeleteSuperseded(keys) => self.delete_superseded(keys)?,
            DriverRequest::Status(caller) => drop(caller.send(self.status())),
            DriverRequest::GroupStatus(key, caller) => {
                if let Some(status) = self.group_status(key) {
                    let _ = caller.send(status);
                }
            }
            DriverRequest::Leave(caller) => {
                let mut is_handing_over = false;
                self.shared.is_leaving = true;
                let leaders = self.replicas.iter().filter(|(_, replica)| replica.leads());
                for key in leaders.map(|(key, _)| *key).collect::<Vec<_>>() {
                    is_handing_over |=
                        self.wake(key, |replica, shared| replica.hand_over(shared)) == Some(true);
                }
                let _ = caller.send(is_handing_over);
            }
        }
        Ok(())
    }

    fn take_result(&mut self, key: Key, done: JobResult) {
        match done {
            JobResult::Nothing => return,
            JobResult::Undeleted => return self.undeleted.push(key),
            _ => {}
        }
        if self.replicas.contains_key(&key) {
            self.wake(key, |replica, shared| replica.finish(shared, done));
            return;
        }
        if let (JobResult::Failed(ReplicaFailure::Damage(cause)), Some(absent)) =
            (&done, self.absent.get_mut(&key))
        {
            absent.illness = HealthProblem::Damaged { cause: cause.clone() };
        }
        let has_written = matches!(done, JobResult::Built(_) | JobResult::Installed(_));
        let is_removed = !self.absent.contains_key(&key);
        // It may hold a frozen copy of the state.
        self.shared.dispose(key, done);
        // If the removal is not durable yet, the file is deleted when it is.
        if is_removed && has_written && !self.shared.unsynced.iter().any(|(_, unsynced, _)| *unsynced == key)
        {
            self.shared.delete_snapshot(key);
        }
    }

    fn note_durable(&mut self) -> Result<(), quorate_log::LogError> {
        let durable = self.shared.setup.log.durable()?;
        self.has_log_changed = true;
        let count = self.shared.unsynced.partition_point(|(position, ..)| *position <= durable);
        if count > self.budget.steps() {
            self.disk_news.is_raised.store(true, Ordering::Release);
        }
        for _ in 0..count.min(self.budget.steps()) {
            let Some((_, key, synced)) = self.shared.unsynced.pop_front() else { break };
            match synced {
                Synced::Write(seq) => {
                    self.wake(key, |replica, shared| replica.flushed(shared.now, seq));
                }
                Synced::Removal => self.shared.delete_snapshot(key),
            }
        }
        if count > 0 {
            self.shared.counters.syncs += u64::from(count <= self.budget.steps());
            self.disk_waits_since = None;
        }
        Ok(())
    }

    /// Sends the beats, and does all else that a node does at intervals.
    fn beat(&mut self) {
        let (now, options) = (self.shared.now, &self.shared.setup.options);
        let (lease, stall_max) = (options.lease, options.election_timeout_max.saturating_mul(2));
        self.next_beat = now + options.heartbeat_interval;
        self.follow_hosts();
        self.undeleted.drain(..).for_each(|key| self.shared.delete_snapshot(key));
        self.shared.dispose_of_ended();
        self.end_silent(lease);
        self.shared.counters.beats += self.shared.links.beat(now);
        let is_stalled = self.disk_waits_since.is_some_and(|since| now >= since + stall_max);
        if std::mem::replace(&mut self.shared.is_stalled, is_stalled) != is_stalled {
            if is_stalled {
                tracing::error!("the log of the groups hangs; other nodes may take over their leadership");
            }
            self.wake_all(|replica, _| replica.leads());
        }
        if std::mem::take(&mut self.has_log_changed) {
            for key in self.shared.setup.log.pinning() {
                if let Some(replica) = self.replicas.get_mut(&key) {
                    replica.compact();
                    self.due.push(key);
                }
            }
            self.release_damaged_entry();
        }
        if now >= self.next_expiry {
            self.next_expiry = now + EXPIRY_INTERVAL;
            self.replicas.values().for_each(|replica| replica.expire_responses());
        }
    }
}

/// Yields until the runtime has polled its sockets and timers.
///
/// `yield_now` alone also ends when anything else wakes the task, as the log and the workers of a busy driver do all the time. Dozens of
/// rounds could then pass in which no beat is read. Here it has a waker of its own.
async fn yield_to_io() {
    FuturesUnordered::from_iter([tokio::task::yield_now()]).next().await;
}
