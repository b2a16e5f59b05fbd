//! The references to the client that handles and operations hold. Each carries the timeout of its calls.

use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::FleetClient;
use super::retry::RetryBudget;
use crate::fleet::model::catalog::CatalogCommand;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::extras::SavedState;
use crate::fleet::model::types::{GroupId, GroupStatus};
use crate::fleet::runtime::driver::DriverRequest;
use crate::fleet::store::replica_state::FrozenReplica;
use crate::storage::spool::SPOOL_TIME;

/// The client, with a timeout for each call. It keeps the node running.
#[derive(Clone)]
pub(crate) struct TimedClient {
    shared: Arc<FleetClient>,
    pub(crate) timeout: Duration,
}

/// The reference for background work, which must not keep the node running. Upgrade it for one round, and drop the
/// result before the next pause.
#[derive(Clone)]
pub(crate) struct WeakClient {
    shared: Weak<FleetClient>,
    pub(crate) timeout: Duration,
}

impl TimedClient {
    pub(crate) fn new(client: FleetClient, timeout: Duration) -> Self {
        Self { shared: Arc::new(client), timeout }
    }

    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { shared: self.shared.clone(), timeout }
    }

    pub(crate) fn downgrade(&self) -> WeakClient {
        WeakClient { shared: Arc::downgrade(&self.shared), timeout: self.timeout }
    }

    /// The budget of a call that begins now.
    pub(crate) fn budget(&self) -> RetryBudget {
        self.retry_budget(self.timeout)
    }

    /// Brings this node's copy of the catalog up to date.
    pub(crate) async fn read_catalog(&self) -> Result<(), GroupError> {
        self.refresh(&self.budget()).await
    }

    /// As [`FleetClient::change`], with a budget of its own.
    pub(crate) async fn change_catalog(&self, change: &CatalogCommand) -> Result<u64, GroupError> {
        self.change(change, &self.budget()).await
    }

    /// The status of a group's replica on this node.
    pub(crate) async fn replica_status(&self, group: GroupId) -> Result<GroupStatus, GroupError> {
        let mut budget = self.budget();
        loop {
            let (_, key) = self.local_replica(group, &budget).await?;
            if let Some(status) = self.request(|caller| DriverRequest::GroupStatus(key, caller)).await {
                let skipped = self.catalog.plan(group).map(|plan| plan.skipped.clone()).unwrap_or_default();
                return Ok(GroupStatus { skipped, ..status });
            }
            if !budget.pause().await {
                return Err(budget.timeout(group));
            }
        }
    }

    /// The current state of a group with its extras, from the replica on this node.
    pub(crate) async fn save_state(&self, group: GroupId) -> Result<SavedState, GroupError> {
        let mut budget = self.budget();
        let machine = self.read(group, false, &mut budget).await?;
        self.export(group, machine, &budget, SPOOL_TIME, self.setup.spool(), FrozenReplica::export).await
    }
}

impl Deref for TimedClient {
    type Target = FleetClient;

    fn deref(&self) -> &FleetClient {
        &self.shared
    }
}

impl WeakClient {
    /// `None` once the last handle is dropped.
    pub(crate) fn upgrade(&self) -> Option<TimedClient> {
        Some(TimedClient { shared: self.shared.upgrade()?, timeout: self.timeout })
    }
}
