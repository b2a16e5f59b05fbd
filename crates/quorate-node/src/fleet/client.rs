//! The part of a call on a fleet or a group that runs in the caller's task: admission, the search for the leader, and retries.
//!
//! Each attempt is a [`DriverRequest`]. The driver passes it to a local replica or to another node, and never retries. All attempts of a
//! call share one [`RetryBudget`]. Changes of the catalog are proposed to the main group instead.
//!
//! This file has the steps of a [write](FleetClient::propose) and of a [read](FleetClient::read). A write passes
//! [`admission`] and [`prepare`], and both reach the leader through [`routing`]. [`catalog`] knows where the groups
//! are. The layers above hold the client through [`timed`].

mod admission;
mod catalog;
pub(crate) mod prepare;
pub(crate) mod retry;
mod routing;
pub(crate) mod timed;

use std::sync::Arc;
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use quorate::watch;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout_at;

use self::admission::CommandsInFlight;
use self::prepare::CommandPreparer;
use self::retry::RetryBudget;
use super::model::catalog::{Catalog, GroupPlan};
use super::model::entry::{GroupProposal, Key};
use super::model::error::GroupError;
use super::model::extras::{GroupExtras, SavedState};
use super::model::types::{FleetStatus, GroupId};
use super::model::wire::{CallOutcome, LeaderCall};
use super::runtime::context::Setup;
use super::runtime::driver::DriverRequest;
use super::store::replica_state::{FrozenReplica, ReplicaState};
use crate::api::builder::GroupLimits;
use crate::api::error::StopReason;
use crate::api::member::{NodeId, Uid};
use crate::node::Node;
use crate::node::untyped::UntypedNode;
use crate::state::application::command::LogCommand;
use crate::state::application::error::StateError;
use crate::state::application::response::EncodedResponse;
use crate::storage::spool::Spool;

/// What all handles of a fleet share. The node stops when it is dropped.
pub(crate) struct FleetClient {
    pub(crate) node: Node<()>,
    pub(crate) setup: Setup,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) requests: mpsc::Sender<DriverRequest>,
    pub(crate) limits: GroupLimits,
    in_flight: Mutex<CommandsInFlight>,
    /// How long the last attempt took in which a command was applied.
    last_write_time: Mutex<Duration>,
    pub(crate) preparer: Arc<CommandPreparer>,
    /// Turns true when the driver has ended and the log is closed.
    pub(crate) down: watch::Receiver<bool>,
}

impl FleetClient {
    pub(crate) fn new(
        node: Node<()>,
        setup: Setup,
        limits: GroupLimits,
        requests: mpsc::Sender<DriverRequest>,
        down: watch::Receiver<bool>,
    ) -> Self {
        Self {
            catalog: setup.catalog.clone(),
            preparer: Arc::new(CommandPreparer::new(node.inner().clone())),
            in_flight: Mutex::default(),
            last_write_time: Mutex::default(),
            node,
            setup,
            requests,
            limits,
            down,
        }
    }

    pub(crate) fn inner(&self) -> &UntypedNode {
        self.node.inner()
    }

    pub(crate) fn retry_budget(&self, timeout: Duration) -> RetryBudget {
        RetryBudget::new(timeout, self.setup.options.heartbeat_interval)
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
        work: impl FnOnce() -> Result<T, StateError> + Send + 'static,
    ) -> Result<T, GroupError> {
        let cause = match self.setup.host.blocking(work).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        Err(GroupError::Failed { group, cause })
    }

    /// Applies a command once, and returns its encoded response.
    ///
    /// The proposal is encoded once, so all attempts have the same request number, and `Change::apply_once`
    /// (`fleet/store/replica_state/entries.rs`) recognizes duplicates. The proposal goes to a later generation of the
    /// group only after [`CallOutcome::Sealed`], which proves that no attempt had an effect: the new generation does
    /// not have the sessions of the old one.
    pub(crate) async fn propose(
        &self,
        group: GroupId,
        mut command: LogCommand,
        frees_space: bool,
        mut budget: RetryBudget,
    ) -> Result<EncodedResponse, GroupError> {
        let size = command.limited_bytes();
        let max = self.limits.command_bytes;
        if size > max {
            return Err(GroupError::TooLarge { size, max });
        }
        self.preparer.check_readers(&command)?;
        let permit = self.admit(group, size)?;

        let mut plan = self.plan(group, &budget).await?;
        self.preparer.check_types(&command, &plan.placement.voters, budget.left()).await?;
        // Only now is the catalog here known to include the cluster version with which the group was created.
        if let Some(mark) = self.inner().proposals.mark() {
            command.mark(mark);
        }
        if GroupExtras::are_used_by(&command) {
            Box::pin(self.preparer.prepare(&mut command, budget.left())).await?;
        }

        let identity = self.inner().local.identity();
        let proposal = GroupProposal {
            node: session_of(identity.uid(), self.setup.node),
            start: identity.incarnation(),
            number: permit.number,
            floor: permit.floor,
            command,
        }
        .encode();
        let call = LeaderCall::Propose { proposal, frees_space };

        loop {
            match self.call(group, plan.clone(), &call, &mut budget).await? {
                CallOutcome::Response(response) => return Ok(EncodedResponse::plain(response)),
                CallOutcome::Tagged(response) => return Ok(EncodedResponse::tagged(response)),
                CallOutcome::NoResponse(cause) => return Err(GroupError::NoResponse { cause }),
                CallOutcome::Rejected(error) => return Err(GroupError::Request(*error)),
                // The group is sealed.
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
        let call = LeaderCall::ReadIndex { by_lease };
        loop {
            let (plan, key) = self.local_replica(group, budget).await?;

            let machine = match self.call(group, plan.clone(), &call, budget).await {
                Ok(CallOutcome::Index(index)) => {
                    self.applied_state(group, key, index.saturating_add(1), budget).await?
                }
                Ok(_) => None,
                // Report the failure of the local replica, if any. The same cause has most likely stopped the others.
                Err(error) => return Err(self.local_failure(group, key).await.unwrap_or(error)),
            };

            match machine {
                Some(machine) if !machine.is_sealed() => return Ok(machine),
                // The group is removed. Continue only if another one has taken its id.
                Some(_) => drop(self.successor(group, &plan, budget).await?),
                // The local replica has left, or is not open yet.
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
            match self.applied_state(group, key, 0, budget).await? {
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
        write: fn(FrozenReplica, Spool) -> Result<SavedState, StateError>,
    ) -> Result<SavedState, GroupError> {
        if !timeout_at(budget.deadline, machine.is_whole()).await.map_err(|_| budget.timeout(group))? {
            return Err(GroupError::Failed { group, cause: "the state machine panicked".to_owned() });
        }

        let exported = self.on_blocking_thread(group, move || write(machine.freeze_for(&spool)?, spool));
        timeout_at(budget.deadline + extra_time, exported).await.map_err(|_| budget.timeout(group))?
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
    async fn applied_state(
        &self,
        group: GroupId,
        key: Key,
        end: u64,
        budget: &RetryBudget,
    ) -> Result<Option<Arc<ReplicaState>>, GroupError> {
        let request = self.request(|reader| DriverRequest::Read { key, end, reader });
        let found = timeout_at(budget.deadline, request).await.map_err(|_| budget.timeout(group))?;
        found.transpose().map_err(|cause| GroupError::Failed { group, cause })
    }

    /// Why a local replica has stopped, if it has.
    async fn local_failure(&self, group: GroupId, key: Key) -> Option<GroupError> {
        let cause = self.request(|reader| DriverRequest::ReadIfLoaded(key, reader)).await?.err()?;
        Some(GroupError::Failed { group, cause })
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
