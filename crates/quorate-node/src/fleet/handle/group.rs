//! [`Group`], the typed handle of one group. It encodes commands and runs the closures of reads; the calls on `client`
//! go to `FleetClient` (`fleet/client.rs`), to which `TimedClient` dereferences. Routing and retries are in
//! `fleet/client/routing.rs`.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::{Arc, TryLockError};
use std::time::Duration;

use quorate::sessions::RequestId;
use tokio::time::{Instant, timeout_at};

use crate::api::error::NotAccepted;
use crate::api::idempotency_key::IdempotencyKey;
use crate::api::member::NodeId;
use crate::api::metrics::Meter;
use crate::fleet::client::retry::RetryBudget;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::locations::hosting_node;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::extras::SavedState;
use crate::fleet::model::types::{GroupId, GroupSnapshot, GroupStatus};
use crate::fleet::model::wire::{CallOutcome, LeaderCall};
use crate::fleet::store::replica_state::{FrozenReplica, ReplicaState};
use crate::node::subscription::Subscription;
use crate::state::application::command::{CallerRequest, LogCommand};
use crate::state::application::erased::{ApplicationState, PreparedRead};
use crate::state::application::feed::{Feed, FeedError};
use crate::state::application::response::{EncodedResponse, explain};
use crate::state::application::state_machine::StateMachine;
use crate::state::records::client_sessions::digest_for_session;
use crate::state::records::idempotency::request_digest;
use crate::storage::spool::Spool;

/// One group of a [`Fleet`](crate::fleet::Fleet), by its id. Cheap to clone; it keeps the node running, as the fleet's handle does.
///
/// Each call fails with [`GroupError::NotFound`] if there is no such group. A call may be dropped at any time; a command may then
/// still be applied.
pub struct Group<S> {
    pub(super) client: TimedClient,
    pub(super) id: GroupId,
    pub(super) state: PhantomData<fn() -> S>,
}

/// Where the replicas of a group are, as far as one node knows.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupLocation {
    /// Differs from that of each earlier group with this id.
    pub generation: u64,
    /// Whether this node has a replica.
    pub is_here: bool,
    /// Whether a move in progress has added that replica. It may be empty, or far behind.
    pub is_arriving: bool,
    /// The other members with a replica, and their [addresses for clients](crate::Builder::client_addr).
    pub others: BTreeMap<NodeId, String>,
    /// The node on which a call last found the leader, or else the one that should lead.
    pub leader: Option<NodeId>,
}

impl<S: StateMachine> Group<S> {
    /// The id of the group.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// Commits a command, and returns its response when the leader has applied it. Each replica applies it once. This works on any node,
    /// also one without a replica.
    ///
    /// # Errors
    ///
    /// Unless the error [may have an effect](GroupError::may_have_effect), the command was not and will not be applied.
    pub async fn propose(&self, command: S::Command) -> Result<S::Response, GroupError> {
        self.propose_for_client(None, command).await
    }

    /// As [`Node::propose_for_client`](crate::Node::propose_for_client): copies with the same id are applied once, through any nodes.
    ///
    /// An id names a log index, so a client needs one [`sessions::Client`](crate::sessions::Client) for each group. A group keeps 4,096
    /// sessions, and 8 MiB of their responses.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose); an error says nothing about other copies. [`GroupError::Request`] if the id is expired or reused.
    pub async fn propose_for_client(
        &self,
        id: Option<RequestId>,
        command: S::Command,
    ) -> Result<S::Response, GroupError> {
        let request = id.map(|id| CallerRequest { id, leader: None });
        let budget = self.client.budget();
        let frees_space = S::frees_space(&command);
        let version = self.client.inner().local.state().cluster_version();
        let digest =
            digest_for_session::<S>(id, &command, version).map_err(|cause| GroupError::Invalid { cause })?;
        let mut encoded = self.encode(command, 0, &budget).await?;
        if let Some(digest) = digest {
            encoded = encoded.with_digest(digest);
        }

        let response = self.send(LogCommand { request, ..encoded }, frees_space, budget).await?;
        response.decode(S::FORMAT.into()).map_err(|cause| GroupError::NoResponse { cause })
    }

    /// As [`Node::propose_with_key`](crate::Node::propose_with_key). Each group has keys of its own, and all groups of a node share their memory.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose); an error says nothing about other copies. [`GroupError::Request`] if the key is reused, or
    /// exceeds a limit.
    pub async fn propose_with_key(
        &self,
        key: IdempotencyKey,
        command: S::Command,
    ) -> Result<S::Response, GroupError> {
        let invalid = |cause| GroupError::of_catalog(NotAccepted::Invalid { cause }.into());
        let digest = request_digest::<S>(std::slice::from_ref(&command)).map_err(invalid)?;
        let budget = self.client.budget();
        let frees_space = S::frees_space(&command);
        let encoded = self.encode(command, key.envelope_bytes(), &budget).await?;

        let terms = self.client.inner().local.state().key_terms();
        let keyed = encoded.with_key(&key, digest, terms).map_err(invalid)?;

        let response = self.send(keyed, frees_space, budget).await?;
        response.keyed().decode(S::FORMAT.into()).map_err(|cause| GroupError::NoResponse { cause })
    }

    /// Reads the state on this node, with all commands that were applied anywhere before this call. A quorum confirms the leader.
    ///
    /// `read` runs under a lock that keeps the group's next command waiting.
    ///
    /// # Errors
    ///
    /// [`GroupError::NotHere`] if this node has no replica; [`GroupError::NoLeader`] without a quorum.
    pub async fn read<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, GroupError> {
        Ok(self.read_current(false, read).await?.0)
    }

    /// As [`read`](Self::read), and also returns the index of the state, after which to [`subscribe`](Self::subscribe).
    ///
    /// # Errors
    ///
    /// As for [`read`](Self::read).
    pub async fn read_at<T>(&self, read: impl FnOnce(&S) -> T) -> Result<(T, u64), GroupError> {
        self.read_current(false, read).await
    }

    /// As [`Node::subscribe`](crate::Node::subscribe), on the replica of this node. If that leaves, the subscription fails with
    /// [`FeedError::ReplicaEnded`]. It keeps the state in memory until it is dropped.
    ///
    /// A group that is created or restored again may repeat indexes, so its subscribers must read it again.
    ///
    /// # Errors
    ///
    /// As for [`read`](Self::read). [`GroupError::Invalid`] if the group has not reached `after`.
    pub async fn subscribe<E: Clone + 'static>(
        &self,
        feed: fn(&S) -> &Feed<E>,
        after: u64,
    ) -> Result<Subscription<E>, GroupError> {
        let (key, machine) = self.client.read_stale(self.id, &mut self.client.budget()).await?;
        if after > machine.applied_index() && after > self.read_at(|_| ()).await?.1 {
            let cause = format!(
                "group {} has no index {after}; read it again, and continue from the index of that state",
                self.id
            );
            return Err(GroupError::Invalid { cause });
        }

        let state = self.typed(&machine)?;
        let local = &self.client.inner().local;
        let divergences = local.state().divergences.clone();
        let batches = Box::new(move |after, last| {
            if !divergences.serves(key) {
                return Err(FeedError::Diverged);
            }
            Ok(state.try_read().ok().map(|state| feed(&state).offer(after, last)))
        });
        Ok(Subscription::new(batches, machine, local.lifecycle().clone(), after))
    }

    /// Like [`read`](Self::read), but the leader relies on its lease, and asks no quorum. This is as safe only while the clocks of
    /// the nodes keep their pace within 5 %. That of a suspended machine may not.
    ///
    /// # Errors
    ///
    /// As for [`read`](Self::read).
    pub async fn read_by_lease<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, GroupError> {
        Ok(self.read_current(true, read).await?.0)
    }

    /// Reads the state on this node as it is. It may lack any number of commands, and all of them while the replica
    /// [arrives](GroupLocation::is_arriving).
    ///
    /// # Errors
    ///
    /// [`GroupError::NotHere`] if this node has no replica.
    pub async fn read_stale<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, GroupError> {
        let mut budget = self.client.budget();
        let (_, machine) = self.client.read_stale(self.id, &mut budget).await?;
        Ok(self.read_locked(&machine, &budget, read).await?.0)
    }

    /// As `Node::prepare_read`.
    #[doc(hidden)]
    pub async fn prepare_read<T>(
        &self,
        is_stale: bool,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<PreparedRead<T>, GroupError> {
        let mut budget = self.client.budget();
        let machine = if is_stale {
            self.client.read_stale(self.id, &mut budget).await?.1
        } else {
            self.current_state(false, &mut budget).await?
        };
        // A group whose transaction hangs must not take a thread for each of its readers.
        self.read_locked(&machine, &budget, |_| ()).await?;

        let state = self.typed(&machine)?;
        Ok(Box::new(move || {
            let locked = state.read();
            Ok((locked.guard_read(|| read(&locked))?, state.index().max(machine.applied_index())))
        }))
    }

    /// The state with all commands that were applied before this call, for a backup or for [another group](crate::fleet::Fleet::create_from).
    ///
    /// # Errors
    ///
    /// As for [`read`](Self::read).
    pub async fn snapshot(&self) -> Result<GroupSnapshot, GroupError> {
        let mut budget = self.client.budget();
        let machine = self.client.read(self.id, false, &mut budget).await?;
        let export = self.client.export(
            self.id,
            machine,
            &budget,
            Duration::ZERO,
            Spool::default(),
            FrozenReplica::without_extras,
        );
        self.in_memory(export.await?)
    }

    /// The state on this node as it is, for a group that has lost its quorum.
    ///
    /// # Errors
    ///
    /// As for [`read_stale`](Self::read_stale). [`GroupError::Failed`] if the replica has joined the group later, and is still empty.
    pub async fn snapshot_stale(&self) -> Result<GroupSnapshot, GroupError> {
        let mut budget = self.client.budget();
        let (plan, key) = self.client.local_replica(self.id, &budget).await?;
        let (_, machine) = self.client.read_stale(self.id, &mut budget).await?;
        let snapshot = self
            .client
            .export(
                self.id,
                machine,
                &budget,
                Duration::ZERO,
                Spool::default(),
                FrozenReplica::without_extras,
            )
            .await?;

        // The key of an initial replica equals the generation. Any other replica is empty until it receives the group's state. A caller
        // would take that empty state for the group's, and abandon the replicas that have the data.
        if snapshot.index == 0 && key != plan.generation {
            let cause = "it is new, and has not received the state of its group".to_owned();
            return Err(GroupError::Failed { group: self.id, cause });
        }
        self.in_memory(snapshot)
    }

    /// A recent log index of the group, from its leader, with which a client [begins](crate::sessions::Client::begin) its requests. This
    /// works on any node.
    ///
    /// # Errors
    ///
    /// [`GroupError::NoLeader`] without a quorum.
    pub async fn fetch_index(&self) -> Result<u64, GroupError> {
        let mut budget = self.client.budget();
        loop {
            let plan = self.client.plan(self.id, &budget).await?;
            let call = LeaderCall::ReadIndex { by_lease: true };
            match Box::pin(self.client.call(self.id, plan, &call, &mut budget)).await? {
                CallOutcome::Index(index) => return Ok(index),
                _ if budget.pause().await => {}
                _ => return Err(budget.timeout(self.id)),
            }
        }
    }

    /// Where the group is. This asks another node only if this one does not know the group.
    ///
    /// # Errors
    ///
    /// [`GroupError::NotFound`], or [`GroupError::Catalog`] if the cluster has no quorum to confirm that.
    pub async fn locate(&self) -> Result<GroupLocation, GroupError> {
        let plan = self.client.plan(self.id, &self.client.budget()).await?;
        let here = self.client.setup.node;
        let members = self.client.inner().local.state().members();
        let hosts = plan.replica_ids.iter().filter_map(|replica_id| hosting_node(&members, replica_id.node));
        let with_address = |node| Some((node, members.membership.get_node(&node)?.client_addr.clone()));

        Ok(GroupLocation {
            generation: plan.generation,
            is_here: plan.replica_id(here).is_some(),
            is_arriving: plan.replica_id(here).is_some_and(|replica_id| plan.is_added(&replica_id)),
            others: hosts.filter(|node| *node != here).filter_map(with_address).collect(),
            leader: plan.last_leader().map(|replica_id| replica_id.node).or(plan.placement.preferred),
        })
    }

    /// Waits until [`locate`](Self::locate) would return something other than `known`, without a timeout. Only a node with a replica is
    /// woken by an election, and a stopped node by nothing.
    pub async fn location_changed(&self, known: &GroupLocation) {
        let state = self.client.inner().local.state();
        loop {
            let next = state.applied().map_or(0, |applied| applied.saturating_add(1));
            let Some(plan) = self.client.catalog.plan(self.id) else { return };
            let elected = plan.leader.elected.notified();
            if self.locate().await.ok().as_ref() != Some(known) {
                return;
            }
            tokio::select! {
                biased;
                () = elected => {}
                _ = state.wait_applied_index(next) => {}
            }
        }
    }

    /// The status of the replica on this node.
    ///
    /// # Errors
    ///
    /// [`GroupError::NotHere`] if this node has none.
    pub async fn status(&self) -> Result<GroupStatus, GroupError> {
        self.client.replica_status(self.id).await
    }

    /// Encodes a command, to whose envelope the caller adds `extra_bytes`.
    async fn encode(
        &self,
        command: S::Command,
        extra_bytes: usize,
        budget: &RetryBudget,
    ) -> Result<LogCommand, GroupError> {
        let node = self.client.node.inner();
        let uses_time = match self.client.has_clock(self.id, budget).await {
            Ok(has_clock) => has_clock,
            Err(error) => return counted(node.proposals.meter(), budget.began, Err(error)),
        };

        LogCommand::for_cluster::<S>(&command, uses_time, self.client.limits.command_bytes, extra_bytes)
            .map_err(|cause| GroupError::Invalid { cause })
    }

    /// Proposes a command. If it has no response, adds what the type of the state tells about the cause.
    async fn send(
        &self,
        encoded: LogCommand,
        frees_space: bool,
        budget: RetryBudget,
    ) -> Result<EncodedResponse, GroupError> {
        let node = self.client.inner();
        let began = budget.began;
        let result = Box::pin(self.client.propose(self.id, encoded, frees_space, budget)).await;

        match counted(node.proposals.meter(), began, result) {
            Err(GroupError::NoResponse { cause }) => {
                Err(GroupError::NoResponse { cause: explain::<S>(cause) })
            }
            result => result,
        }
    }

    /// Converts a state from a spool without a disk.
    fn in_memory(&self, SavedState { index, bytes, .. }: SavedState) -> Result<GroupSnapshot, GroupError> {
        Ok(GroupSnapshot {
            index,
            state: bytes.into_bytes().map_err(|error| self.failed(&error.to_string()))?,
        })
    }

    fn typed(&self, machine: &ReplicaState) -> Result<Arc<ApplicationState<S>>, GroupError> {
        machine.typed.clone().downcast().map_err(|_| self.failed("its state has another type"))
    }

    fn failed(&self, cause: &str) -> GroupError {
        GroupError::Failed { group: self.id, cause: cause.to_owned() }
    }

    /// Waits until the local replica has applied the read index of the leader, and runs `read` on its state.
    async fn read_current<T>(
        &self,
        by_lease: bool,
        read: impl FnOnce(&S) -> T,
    ) -> Result<(T, u64), GroupError> {
        let mut budget = self.client.budget();
        let machine = self.current_state(by_lease, &mut budget).await?;
        self.read_locked(&machine, &budget, read).await
    }

    /// The local state for a linearizable read of the application.
    async fn current_state(
        &self,
        by_lease: bool,
        budget: &mut RetryBudget,
    ) -> Result<Arc<ReplicaState>, GroupError> {
        let result = Box::pin(self.client.read(self.id, by_lease, budget)).await;
        counted(self.client.inner().reads.meter(), budget.began, result)
    }

    /// Runs `read` under the read lock of the state, and adds the index of that.
    ///
    /// Never blocks: readers of a slow state machine would otherwise occupy the threads that all groups need.
    async fn read_locked<T>(
        &self,
        machine: &ReplicaState,
        budget: &RetryBudget,
        read: impl FnOnce(&S) -> T,
    ) -> Result<(T, u64), GroupError> {
        let state = self.typed(machine)?;
        loop {
            let changed = machine.changed.notified();
            match state.try_read() {
                Ok(locked) => {
                    let value = locked.guard_read(|| read(&locked)).map_err(|cause| self.failed(&cause))?;
                    return Ok((value, state.index().max(machine.applied_index())));
                }
                Err(TryLockError::Poisoned(_)) => return Err(self.failed("the state machine panicked")),
                Err(TryLockError::WouldBlock) => {}
            }
            timeout_at(budget.deadline, changed).await.map_err(|_| budget.timeout(self.id))?;
        }
    }
}

/// Counts a call in the metrics of the node, and returns its result.
///
/// A call for a group that does not exist, or that another node serves, is left out. Applications look for their groups in this way, and
/// an alert on failures would fire for a healthy cluster.
fn counted<T>(meter: &Meter, began: Instant, result: Result<T, GroupError>) -> Result<T, GroupError> {
    if !matches!(result, Err(GroupError::NotFound { .. } | GroupError::NotHere { .. })) {
        meter.record(began.elapsed(), &result);
    }
    result
}

impl<S> Clone for Group<S> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), ..*self }
    }
}

impl<S> fmt::Debug for Group<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group").field("id", &self.id).finish_non_exhaustive()
    }
}
