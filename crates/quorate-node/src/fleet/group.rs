//! [`Group`], the typed handle of one group. It encodes commands and runs the closures of reads; routing and retries are in `client.rs`.

use std::fmt;
use std::marker::PhantomData;
use std::sync::{Arc, TryLockError};
use std::time::Duration;

use tokio::time::timeout_at;

use super::client::{FleetClient, RetryBudget};
use super::driver::DriverRequest;
use super::error::GroupError;
use super::replica_state::ReplicaState;
use super::types::{GroupId, GroupSnapshot, GroupStatus};
use crate::state::application::ApplicationState;
use crate::state::command::LogCommand;
use crate::state::state_machine::StateMachine;

/// One group of a [`Fleet`](super::Fleet), by its id. Cheap to clone; it keeps the node running, as the fleet's handle does.
///
/// Each call fails with [`GroupError::NotFound`] if there is no such group. A call may be dropped at any time; a command may then
/// still be applied.
pub struct Group<S> {
    pub(crate) client: Arc<FleetClient>,
    pub(crate) id: GroupId,
    pub(crate) timeout: Duration,
    pub(crate) state: PhantomData<fn() -> S>,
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
        let encoded = LogCommand::of::<S>(&command, false).map_err(|cause| GroupError::Invalid { cause })?;
        let frees_space = S::frees_space(&command);
        drop(command);
        let response =
            Box::pin(self.client.propose(self.id, encoded, frees_space, self.retry_budget())).await?;
        S::FORMAT.decode(&response).map_err(|cause| GroupError::NoResponse { cause })
    }

    /// Reads the state on this node, with all commands that were applied anywhere before this call. A quorum confirms the leader.
    ///
    /// `read` runs under a lock that keeps the group's next command waiting.
    ///
    /// # Errors
    ///
    /// [`GroupError::NotHere`] if this node has no replica; [`GroupError::NoLeader`] without a quorum.
    pub async fn read<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, GroupError> {
        self.read_current(false, read).await
    }

    /// Like [`read`](Self::read), but the leader relies on its lease, and asks no quorum. This is as safe only while the clocks of
    /// the nodes keep their pace within 5 %. That of a suspended machine may not.
    ///
    /// # Errors
    ///
    /// As for [`read`](Self::read).
    pub async fn read_by_lease<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, GroupError> {
        self.read_current(true, read).await
    }

    /// Reads the state on this node as it is. It may lack any number of commands.
    ///
    /// # Errors
    ///
    /// [`GroupError::NotHere`] if this node has no replica.
    pub async fn read_stale<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, GroupError> {
        let mut budget = self.retry_budget();
        let machine = self.client.read_stale(self.id, &mut budget).await?;
        self.look(&machine, &budget, read).await
    }

    /// The state with all commands that were applied before this call, for a backup or for [another group](super::Fleet::create_from).
    ///
    /// # Errors
    ///
    /// As for [`read`](Self::read).
    pub async fn snapshot(&self) -> Result<GroupSnapshot, GroupError> {
        let mut budget = self.retry_budget();
        let machine = self.client.read(self.id, false, &mut budget).await?;
        self.export(machine, &budget).await
    }

    /// The state on this node as it is, for a group that has lost its quorum.
    ///
    /// # Errors
    ///
    /// As for [`read_stale`](Self::read_stale). [`GroupError::Failed`] if the replica has joined the group later, and is still empty.
    pub async fn snapshot_stale(&self) -> Result<GroupSnapshot, GroupError> {
        let mut budget = self.retry_budget();
        let (plan, key) = self.client.local_replica(self.id, &budget).await?;
        let machine = self.client.read_stale(self.id, &mut budget).await?;
        let snapshot = self.export(machine, &budget).await?;
        // The key of an initial replica equals the generation. Any other replica is empty until it receives the group's state. A caller
        // would take that empty state for the group's, and abandon the replicas that have the data.
        if snapshot.index == 0 && key != plan.generation {
            let cause = "it is new, and has not received the state of its group".to_owned();
            return Err(GroupError::Failed { group: self.id, cause });
        }
        Ok(snapshot)
    }

    /// The status of the replica on this node.
    ///
    /// # Errors
    ///
    /// [`GroupError::NotHere`] if this node has none.
    pub async fn status(&self) -> Result<GroupStatus, GroupError> {
        let mut budget = self.retry_budget();
        loop {
            let (_, key) = self.client.local_replica(self.id, &budget).await?;
            match self.client.request(|caller| DriverRequest::GroupStatus(key, caller)).await {
                Some(status) => return Ok(status),
                None if budget.pause().await => {}
                None => return Err(budget.timeout(self.id)),
            }
        }
    }

    fn retry_budget(&self) -> RetryBudget {
        self.client.retry_budget(self.timeout)
    }

    async fn read_current<T>(&self, by_lease: bool, read: impl FnOnce(&S) -> T) -> Result<T, GroupError> {
        let mut budget = self.retry_budget();
        let machine = Box::pin(self.client.read(self.id, by_lease, &mut budget)).await?;
        self.look(&machine, &budget, read).await
    }

    /// Runs `read` under the read lock of the state.
    ///
    /// Never blocks: readers of a slow state machine would otherwise occupy the threads that all groups need.
    async fn look<T>(
        &self,
        machine: &ReplicaState,
        budget: &RetryBudget,
        read: impl FnOnce(&S) -> T,
    ) -> Result<T, GroupError> {
        let failed = |cause: &str| GroupError::Failed { group: self.id, cause: cause.to_owned() };
        let state: &ApplicationState<S> =
            machine.typed.downcast_ref().ok_or_else(|| failed("its state has another type"))?;
        loop {
            let changed = machine.changed.notified();
            match state.try_read() {
                Ok(state) => return Ok(read(&state)),
                Err(TryLockError::Poisoned(_)) => return Err(failed("the state machine panicked")),
                Err(TryLockError::WouldBlock) => {}
            }
            timeout_at(budget.deadline, changed).await.map_err(|_| budget.timeout(self.id))?;
        }
    }

    async fn export(
        &self,
        machine: Arc<ReplicaState>,
        budget: &RetryBudget,
    ) -> Result<GroupSnapshot, GroupError> {
        if !timeout_at(budget.deadline, machine.is_whole()).await.map_err(|_| budget.timeout(self.id))? {
            return Err(GroupError::Failed {
                group: self.id,
                cause: "the state machine panicked".to_owned(),
            });
        }
        let exported = self.client.setup.host.blocking(move || machine.freeze()?.export());
        let exported = timeout_at(budget.deadline, exported).await.map_err(|_| budget.timeout(self.id))?;
        let exported = exported.unwrap_or_else(|error| Err(error.to_string()));
        exported.map_err(|cause| GroupError::Failed { group: self.id, cause })
    }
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
