//! The part of a call on a fleet or a group that runs in the caller's task: admission, the search for the leader, and retries.
//!
//! Each attempt is a [`DriverRequest`]. The driver passes it to a local replica or to another node, and never retries. All attempts of a
//! call share one [`RetryBudget`]. Changes of the catalog are proposed to the main group instead.

mod catalog;
pub(crate) mod prepare;
pub(crate) mod timed;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use quorate::watch;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

use self::prepare::CommandPreparer;
use super::model::catalog::{Catalog, GroupPlan};
use super::model::entry::{GroupProposal, Key, ReplicaId};
use super::model::error::GroupError;
use super::model::extras::{GroupExtras, SavedState};
use super::model::types::{FleetStatus, GroupId};
use super::model::wire::{CallOutcome, LeaderCall};
use super::runtime::context::Setup;
use super::runtime::driver::DriverRequest;
use super::store::replica_state::{FrozenReplica, ReplicaState};
use crate::api::builder::GroupLimits;
use crate::api::error::{NotAccepted, StopReason};
use crate::api::member::{NodeId, Uid};
use crate::node::Node;
use crate::node::untyped::UntypedNode;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::LogCommand;
use crate::state::application::response::EncodedResponse;
use crate::state::records::window::wait_max;
use crate::storage::spool::Spool;
use crate::util::backoff::Backoff;

/// The first pause between two attempts. It doubles up to a heartbeat interval.
const PAUSE_MIN: Duration = Duration::from_millis(2);

/// What all handles of a fleet share. The node stops when it is dropped.
pub(crate) struct FleetClient {
    pub(crate) node: Node<()>,
    pub(crate) setup: Setup,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) requests: mpsc::Sender<DriverRequest>,
    pub(crate) limits: GroupLimits,
    pub(crate) in_flight: Mutex<CommandsInFlight>,
    /// How long the last attempt took in which a command was applied.
    pub(crate) last_write_time: Mutex<Duration>,
    pub(crate) preparer: Arc<CommandPreparer>,
    /// Turns true when the driver has ended and the log is closed.
    pub(crate) down: watch::Receiver<bool>,
}

/// The commands of this node's callers that have no result yet.
#[derive(Default)]
pub(crate) struct CommandsInFlight {
    last_number: u64,
    all: Load,
    groups: BTreeMap<GroupId, (Load, BTreeSet<u64>)>,
}

#[derive(Default, Clone, Copy)]
struct Load {
    commands: usize,
    bytes: usize,
}

/// A command in flight, until this is dropped.
struct CommandPermit<'a> {
    client: &'a FleetClient,
    group: GroupId,
    number: u64,
    floor: u64,
    bytes: usize,
}

/// The deadline of one call, and the exponential back-off between its attempts.
pub(crate) struct RetryBudget {
    began: Instant,
    pub(crate) deadline: Instant,
    backoff: Backoff,
}

impl FleetClient {
    pub(crate) fn inner(&self) -> &UntypedNode {
        self.node.inner()
    }

    pub(crate) fn retry_budget(&self, timeout: Duration) -> RetryBudget {
        // A timeout such as `Duration::MAX` would overflow the `Instant`.
        let (began, timeout) = (Instant::now(), timeout.min(Duration::from_secs(365 * 86_400)));
        let backoff = Backoff::new(PAUSE_MIN, self.setup.options.heartbeat_interval);
        RetryBudget { began, deadline: began + timeout, backoff }
    }

    pub(crate) fn stopped(&self) -> GroupError {
        GroupError::Stopped(self.node.stop_reason().unwrap_or(StopReason::Shutdown))
    }

    /// Sends a request to the driver, and waits for the response. `None` if the driver dropped it, or has ended.
    pub(crate) async fn request<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> DriverRequest,
    ) -> Option<T> {
        let (sender, response) = oneshot::channel();
        self.requests.send(request(sender)).await.ok()?;
        response.await.ok()
    }

    /// As [`request`](Self::request), for a request that a running driver always answers.
    pub(crate) async fn ask<T>(
        &self,
        request: fn(oneshot::Sender<T>) -> DriverRequest,
    ) -> Result<T, GroupError> {
        self.request(request).await.ok_or_else(|| self.stopped())
    }

    /// The status of the replicas on this node.
    pub(crate) async fn status(&self) -> Result<FleetStatus, GroupError> {
        self.ask(DriverRequest::Status).await
    }

    /// Runs `work` on a thread that may block. Its error or panic counts as a failure of the group.
    pub(crate) async fn on_blocking_thread<T: Send + 'static>(
        &self,
        group: GroupId,
        work: impl FnOnce() -> Result<T, String> + Send + 'static,
    ) -> Result<T, GroupError> {
        let done = self.setup.host.blocking(work).await;
        done.unwrap_or_else(|error| Err(error.to_string()))
            .map_err(|cause| GroupError::Failed { group, cause })
    }

    /// Applies a command once, and returns its encoded response.
    ///
    /// The proposal is encoded once, so all attempts have the same request number, and `ReplicaState::apply_once` recognizes duplicates. It
    /// goes to a later generation of the group only after [`CallOutcome::Sealed`], which proves that no attempt had an effect: the new
    /// generation does not have the sessions of the old one.
    pub(crate) async fn propose(
        &self,
        group: GroupId,
        mut command: LogCommand,
        frees_space: bool,
        mut budget: RetryBudget,
    ) -> Result<EncodedResponse, GroupError> {
        let (size, max) = (command.payload.len(), self.limits.command_bytes);
        if size > max {
            return Err(GroupError::TooLarge { size, max });
        }
        self.preparer.check_readers(&command)?;
        let permit = self.admit(group, size)?;
        let mut plan = self.plan(group, &budget).await?;
        self.preparer.check_types(&command, &plan.placement.voters, budget.left()).await?;
        if GroupExtras::are_used_by(&command) {
            Box::pin(self.preparer.prepare(&mut command, budget.left())).await?;
        }
        let identity = self.node.inner().local.identity();
        let (node, start) = (session_of(identity.uid(), self.setup.node), identity.incarnation());
        let (number, floor) = (permit.number, permit.floor);
        let proposal = GroupProposal { node, start, number, floor, command }.encode();
        let call = LeaderCall::Propose { proposal, frees_space };
        loop {
            match self.call(group, plan.clone(), &call, &mut budget).await? {
                CallOutcome::Response(response) => return Ok(EncodedResponse::plain(response)),
                CallOutcome::Tagged(response) => return Ok(EncodedResponse::tagged(response)),
                CallOutcome::NoResponse(cause) => return Err(GroupError::NoResponse { cause }),
                CallOutcome::Rejected(error) => return Err(GroupError::Request(*error)),
                _ => plan = self.successor(group, &plan, &budget).await?,
            }
        }
    }

    /// Returns the state here, when it has all commands that were applied before this call.
    pub(crate) async fn read(
        &self,
        group: GroupId,
        by_lease: bool,
        budget: &mut RetryBudget,
    ) -> Result<Arc<ReplicaState>, GroupError> {
        loop {
            let (plan, key) = self.local_replica(group, budget).await?;
            let machine =
                match self.call(group, plan.clone(), &LeaderCall::ReadIndex { by_lease }, budget).await {
                    Ok(CallOutcome::Index(index)) => {
                        self.machine(group, key, index.saturating_add(1), budget).await?
                    }
                    Ok(_) => None,
                    // Report the failure of the local replica, if any. The same cause has most likely stopped the other replicas.
                    Err(error) => {
                        let here = self.request(|reader| DriverRequest::ReadIfLoaded(key, reader)).await;
                        let cause = here.and_then(Result::err);
                        return Err(cause.map_or(error, |cause| GroupError::Failed { group, cause }));
                    }
                };
            match machine {
                Some(machine) if !machine.is_sealed() => return Ok(machine),
                Some(_) => drop(self.successor(group, &plan, budget).await?),
                None if budget.pause().await => {}
                None => return Err(budget.timeout(group)),
            }
        }
    }

    /// Returns the state here, as it is.
    pub(crate) async fn read_stale(
        &self,
        group: GroupId,
        budget: &mut RetryBudget,
    ) -> Result<(Key, Arc<ReplicaState>), GroupError> {
        loop {
            let (_, key) = self.local_replica(group, budget).await?;
            match self.machine(group, key, 0, budget).await? {
                Some(machine) => return Ok((key, machine)),
                None if budget.pause().await => {}
                None => return Err(budget.timeout(group)),
            }
        }
    }

    /// Freezes a local state, and lets `write` encode it. The encoding may exceed the budget by `extra_time`.
    pub(crate) async fn export(
        &self,
        group: GroupId,
        machine: Arc<ReplicaState>,
        budget: &RetryBudget,
        extra_time: Duration,
        spool: Spool,
        write: fn(FrozenReplica, Spool) -> Result<SavedState, String>,
    ) -> Result<SavedState, GroupError> {
        if !timeout_at(budget.deadline, machine.is_whole()).await.map_err(|_| budget.timeout(group))? {
            return Err(GroupError::Failed { group, cause: "the state machine panicked".to_owned() });
        }
        let exported = self.setup.host.blocking(move || write(machine.freeze_for(&spool)?, spool));
        let exported =
            timeout_at(budget.deadline + extra_time, exported).await.map_err(|_| budget.timeout(group))?;
        let exported = exported.unwrap_or_else(|error| Err(error.to_string()));
        exported.map_err(|cause| GroupError::Failed { group, cause })
    }

    /// The plan of a group, and its replica on this node.
    pub(crate) async fn local_replica(
        &self,
        group: GroupId,
        budget: &RetryBudget,
    ) -> Result<(Arc<GroupPlan>, Key), GroupError> {
        let here = |plan: Arc<GroupPlan>| match plan.replica_id(self.setup.node) {
            Some(replica_id) => Ok((plan, replica_id.since)),
            None => Err(GroupError::NotHere { group, nodes: plan.placement.nodes().collect() }),
        };
        if self.requests.is_closed() {
            return Err(self.stopped());
        }
        match here(self.plan(group, budget).await?) {
            // The group may just have moved here. If the catalog has no quorum, still refer the caller to the known nodes.
            Err(elsewhere) => match self.fresh_plan(group, &budget.part(self.setup.options.lease)).await {
                Err(GroupError::Catalog(_)) => Err(elsewhere),
                plan => here(plan?),
            },
            found => found,
        }
    }

    /// The state of a replica, once the entries below `end` are applied. `None` if there is no such replica now.
    async fn machine(
        &self,
        group: GroupId,
        key: Key,
        end: u64,
        budget: &RetryBudget,
    ) -> Result<Option<Arc<ReplicaState>>, GroupError> {
        let found =
            timeout_at(budget.deadline, self.request(|reader| DriverRequest::Read { key, end, reader }))
                .await;
        found
            .map_err(|_| budget.timeout(group))?
            .transpose()
            .map_err(|cause| GroupError::Failed { group, cause })
    }

    /// The group that has taken the id of a sealed one.
    async fn successor(
        &self,
        group: GroupId,
        sealed: &GroupPlan,
        budget: &RetryBudget,
    ) -> Result<Arc<GroupPlan>, GroupError> {
        let plan = self.fresh_plan(group, budget).await?;
        if plan.generation == sealed.generation { Err(GroupError::NotFound { group }) } else { Ok(plan) }
    }

    /// Makes a call to the leader of this generation of a group. If that leaves the catalog before the call can have had an
    /// effect, the outcome is [`Sealed`](CallOutcome::Sealed).
    ///
    /// Once an attempt at a write is lost, each error becomes [`GroupError::OutcomeUnknown`]. For example, a leader commits the command and
    /// dies before it responds, and the next leader refuses the retry for lack of space. A caller that saw this refusal would propose the
    /// command again under a new request number, and it would be applied twice.
    pub(crate) async fn call(
        &self,
        group: GroupId,
        mut plan: Arc<GroupPlan>,
        call: &LeaderCall,
        budget: &mut RetryBudget,
    ) -> Result<CallOutcome, GroupError> {
        let mut to =
            plan.last_leader().or(plan.replica_id(self.setup.node)).unwrap_or_else(|| after(&plan, None));
        let (mut may_have_effect, mut was_redirected) = (false, false);
        let hint = plan.leader.clone();
        let error = loop {
            if self.requests.is_closed() {
                break self.stopped();
            }
            let elected = hint.elected.notified();
            let outcome = self.attempt_through(&plan, to, call, budget).await.unwrap_or(CallOutcome::Lost);
            let mut leader = match outcome {
                CallOutcome::NotLeader(leader) => leader,
                CallOutcome::Busy
                    if !may_have_effect && budget.waited() >= wait_max(budget.deadline - budget.began) =>
                {
                    break GroupError::Overloaded { group };
                }
                CallOutcome::Busy => Some(to.node),
                CallOutcome::Lost => {
                    may_have_effect |= !matches!(call, LeaderCall::ReadIndex { .. });
                    None
                }
                CallOutcome::TooManyKeyBytes => {
                    break GroupError::Request(NotAccepted::TooManyKeyBytes.into());
                }
                CallOutcome::NoSpace => break GroupError::NoSpace { group },
                CallOutcome::OverQuota { bytes, max } => break GroupError::OverQuota { group, bytes, max },
                outcome => {
                    plan.note_leader(to.node);
                    return Ok(outcome);
                }
            };
            // Two nodes may redirect to each other for a while, so only every second redirect is followed without a pause.
            was_redirected = leader.is_some_and(|leader| leader != to.node) && !was_redirected;
            if !was_redirected && budget.pause_until(elected, call).await {
                leader = plan.last_leader().map(|replica_id| replica_id.node);
            }
            let has_time = !budget.left().is_zero();
            match self.catalog.plan(group).filter(|current| current.generation == plan.generation) {
                None if may_have_effect => break GroupError::NotFound { group },
                None => return Ok(CallOutcome::Sealed),
                Some(_) if !has_time && outcome == CallOutcome::Busy => {
                    break GroupError::Overloaded { group };
                }
                Some(_) if !has_time => break GroupError::NoLeader { group, waited: budget.waited() },
                Some(current) => plan = current,
            }
            // A node has two replicas of a group while it replaces one, and either may lead.
            let named = plan
                .replica_ids
                .iter()
                .filter(|replica_id| Some(replica_id.node) == leader)
                .max_by_key(|replica_id| **replica_id != to);
            to = named.copied().unwrap_or_else(|| after(&plan, Some(to)));
        };
        Err(if may_have_effect { budget.unknown(group) } else { error })
    }

    /// Makes an attempt. If the replica names a leader that this node cannot reach, it is asked to pass the call on.
    async fn attempt_through(
        &self,
        plan: &GroupPlan,
        to: ReplicaId,
        call: &LeaderCall,
        budget: &RetryBudget,
    ) -> Option<CallOutcome> {
        for is_relayed in [false, true] {
            match self.attempt(plan, to, (call, is_relayed), budget).await? {
                CallOutcome::NotLeader(Some(leader)) if self.setup.unreachable.lock().contains(&leader) => {}
                outcome => return Some(outcome),
            }
        }
        Some(CallOutcome::NotLeader(None))
    }

    /// Sends a call to one replica. `None` if no response arrives in time, or before the local replica follows another leader.
    async fn attempt(
        &self,
        plan: &GroupPlan,
        to: ReplicaId,
        (call, is_relayed): (&LeaderCall, bool),
        budget: &RetryBudget,
    ) -> Option<CallOutcome> {
        let (options, began) = (&self.setup.options, Instant::now());
        // If this leader has lost its quorum, another one is usually elected within two election timeouts. Later attempts get more
        // time, because on slow disks or links each commit takes longer than that. So do all attempts after a slow commit.
        let usual = options.election_timeout_max.saturating_mul(2);
        let expected = budget.waited().max(*self.last_write_time.lock());
        let patience = expected.min(usual).saturating_mul(3).max(usual);
        let deadline = budget.deadline.min(began + patience);
        let sent = match call.clone() {
            LeaderCall::Propose { proposal, frees_space }
                if self.node.inner().local.state().version.get() >= ClusterVersion::V5 =>
            {
                LeaderCall::ProposeWithin { proposal, frees_space, within: budget.left() }
            }
            call => call,
        };
        let request = self.request(|caller| DriverRequest::Call { to, call: sent, is_relayed, caller });
        let replaced = async {
            plan.leader.elected.notified().await;
            while plan.last_leader().is_some_and(|leader| leader.node == to.node) {
                plan.leader.elected.notified().await;
            }
            // A leader that has handed over still responds. Without its refusal, the outcome of a write would be in doubt. After
            // a heartbeat interval without a response, the leader is more likely frozen.
            if !matches!(call, LeaderCall::ReadIndex { .. }) {
                sleep_until(began + options.heartbeat_interval).await;
            }
        };
        let outcome = tokio::select! {
            biased;
            outcome = timeout_at(deadline, request) => outcome.ok().flatten(),
            () = replaced => None,
        };
        if matches!(outcome, Some(CallOutcome::Response(_) | CallOutcome::Tagged(_))) {
            *self.last_write_time.lock() = began.elapsed();
        }
        outcome
    }

    /// Admits a command if its group has less in flight than all groups leave free. So a stuck group takes at most about half of the
    /// remaining capacity, and other groups can still propose.
    fn admit(&self, group: GroupId, bytes: usize) -> Result<CommandPermit<'_>, GroupError> {
        let CommandsInFlight { last_number, all, groups } = &mut *self.in_flight.lock();
        let own = groups.get(&group).map_or(Load::default(), |(load, _)| *load);
        if all.commands + own.commands >= self.limits.in_flight
            || all.bytes + own.bytes + bytes > self.limits.in_flight_bytes
        {
            return Err(GroupError::Overloaded { group });
        }
        let (own, numbers) = groups.entry(group).or_default();
        for load in [all, own] {
            (load.commands, load.bytes) = (load.commands + 1, load.bytes + bytes);
        }
        *last_number += 1;
        numbers.insert(*last_number);
        let floor = numbers.first().copied().unwrap_or(0);
        Ok(CommandPermit { client: self, group, number: *last_number, floor, bytes })
    }
}

impl Drop for CommandPermit<'_> {
    fn drop(&mut self) {
        let CommandsInFlight { all, groups, .. } = &mut *self.client.in_flight.lock();
        let Some((own, numbers)) = groups.get_mut(&self.group) else { return };
        for load in [all, own] {
            (load.commands, load.bytes) = (load.commands - 1, load.bytes - self.bytes);
        }
        numbers.remove(&self.number);
        if numbers.is_empty() {
            groups.remove(&self.group);
        }
    }
}

impl RetryBudget {
    pub(crate) fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    fn waited(&self) -> Duration {
        self.began.elapsed()
    }

    /// The time for one step, which takes at most `time`.
    fn part(&self, time: Duration) -> Self {
        Self { deadline: self.deadline.min(Instant::now() + time), ..*self }
    }

    /// Waits before the next attempt. Returns whether there is time for it.
    pub(crate) async fn pause(&mut self) -> bool {
        let pause = self.backoff.peek();
        // An attempt without the time for a response would turn a certain refusal into an unknown outcome.
        let is_last = self.left() < pause + pause / 2;
        sleep_until(if is_last { self.deadline } else { self.part(pause).deadline }).await;
        self.backoff.advance();
        !self.left().is_zero()
    }

    /// As [`pause`](Self::pause), but returns whether `event` has ended it early. A read risks nothing by a late attempt.
    async fn pause_until(&mut self, event: impl Future<Output = ()>, call: &LeaderCall) -> bool {
        let has_time = self.left() > self.backoff.peek() * 2 || matches!(call, LeaderCall::ReadIndex { .. });
        tokio::select! {
            biased;
            () = event, if has_time => true,
            _ = self.pause() => false,
        }
    }

    pub(crate) fn timeout(&self, group: GroupId) -> GroupError {
        GroupError::Timeout { group, waited: self.waited() }
    }

    pub(crate) fn unknown(&self, group: GroupId) -> GroupError {
        GroupError::OutcomeUnknown { group, waited: self.waited() }
    }
}

/// The replica to try after another one.
fn after(plan: &GroupPlan, tried: Option<ReplicaId>) -> ReplicaId {
    let later = plan.replica_ids.iter().skip_while(|replica_id| Some(**replica_id) != tried).nth(1);
    later.or(plan.replica_ids.first()).copied().unwrap_or_default()
}

/// The id of the one session that all concurrent requests of a node share, in each group.
///
/// The node's id is not enough, because ids are free again after a recovery of the cluster. A group that has survived would take the
/// commands of a new node 2 for copies of those of the old node 2, and repeat their responses without applying them. The data directory is
/// not enough either: an older image of it may join under a new id, and repeat the numbers of its starts. The highest bit keeps the
/// session apart from the plain ids that earlier versions used.
fn session_of(directory: Uid, node: NodeId) -> u64 {
    ((directory.0 ^ (directory.0 >> 64)) as u64 ^ node) | (1 << 63)
}
