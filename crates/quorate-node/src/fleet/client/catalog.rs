//! The client's access to the catalog: reads of this node's copy, and changes through the main group.

use std::collections::BTreeSet;
use std::ops::RangeFrom;
use std::sync::Arc;
use std::time::Duration;

use super::FleetClient;
use super::retry::RetryBudget;
use crate::api::error::{NotAccepted, ProposeError, ReadError};
use crate::api::member::NodeId;
use crate::fleet::model::catalog::locations::hosting_node;
use crate::fleet::model::catalog::{Catalog, CatalogCommand, CatalogMachine, GroupPlan};
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::{Balancing, GroupId, ListedGroup};
use crate::fleet::runtime::driver::DriverRequest;
use crate::state::application::command::unpanicked;
use crate::state::application::command::{Format, LogCommand};

/// Groups in one entry of the catalog, and the bytes that the largest placement takes there.
const BATCH_GROUPS: usize = 1024;
const PLACEMENT_BYTES: usize = 512;

/// The [`FleetClient::scan_interval`] for each group, and its maximum. A visit takes a few microseconds.
const SCAN_MS_PER_GROUP: u64 = 3;
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(30);

impl FleetClient {
    /// Waits until this node's catalog has all changes that were made before this call.
    pub(crate) async fn refresh(&self, budget: &RetryBudget) -> Result<(), GroupError> {
        self.inner().reads.wait_for_catalog(budget.left()).await.map_err(|error| match error {
            ReadError::Stopped(reason) => GroupError::Stopped(reason),
            ReadError::Uninitialized => GroupError::Catalog(ProposeError::Uninitialized),
            // This read had only the rest of the time.
            ReadError::NoLeader(NotAccepted::NoLeader { .. }) => GroupError::no_catalog(budget.waited()),
            ReadError::NoLeader(reason) => GroupError::Catalog(reason.into()),
            _ => GroupError::no_catalog(budget.waited()),
        })
    }

    /// Tells the driver that the catalog has just been read, so that it can replace the catalog watermark if damage has destroyed that.
    pub(crate) async fn confirm_catalog(&self) {
        let revision = self.catalog.lock().plans.revision;
        // If the driver has ended, the caller's next request fails.
        drop(self.requests.send(DriverRequest::CatalogIsCurrent(revision)).await);
    }

    /// The plan of a group, which may be outdated. Only the absence of a group is linearizable.
    pub(crate) async fn plan(
        &self,
        group: GroupId,
        budget: &RetryBudget,
    ) -> Result<Arc<GroupPlan>, GroupError> {
        match self.catalog.plan(group) {
            Some(plan) => Ok(plan),
            None => self.fresh_plan(group, budget).await,
        }
    }

    pub(crate) async fn fresh_plan(
        &self,
        group: GroupId,
        budget: &RetryBudget,
    ) -> Result<Arc<GroupPlan>, GroupError> {
        self.refresh(budget).await?;
        self.catalog.plan(group).ok_or(GroupError::NotFound { group })
    }

    /// The plan of a group, unless this generation of it is removed.
    pub(crate) fn plan_of(&self, group: GroupId, generation: u64) -> Option<Arc<GroupPlan>> {
        self.catalog.plan(group).filter(|plan| plan.generation == generation)
    }

    /// The groups that were created after a generation, oldest first.
    pub(crate) fn plans_after(&self, generation: u64) -> Vec<(GroupId, Arc<GroupPlan>)> {
        let copy = self.catalog.lock();
        let newer = copy.plans.groups.iter().filter(|(_, plan)| plan.generation > generation);
        let mut plans: Vec<_> = newer.map(|(group, plan)| (*group, plan.clone())).collect();
        drop(copy);
        plans.sort_unstable_by_key(|(_, plan)| plan.generation);
        plans
    }

    /// The member that has the data directory of a node now.
    pub(crate) fn hosting_node(&self, node: NodeId) -> Option<NodeId> {
        hosting_node(&self.inner().local.state().members(), node)
    }

    /// The members that host a replica of a group.
    pub(crate) fn hosts(&self, plan: &GroupPlan) -> BTreeSet<NodeId> {
        plan.replica_ids.iter().filter_map(|replica_id| self.hosting_node(replica_id.node)).collect()
    }

    pub(crate) fn balancing(&self) -> Balancing {
        self.catalog.lock().plans.balancing.clone()
    }

    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.catalog.lock().plans.groups.keys().copied().collect()
    }

    pub(crate) fn list_groups(&self, ids: RangeFrom<GroupId>, count: usize) -> Vec<ListedGroup> {
        let copy = self.catalog.lock();
        let listed = copy.plans.groups.range(ids).take(count).map(|(&id, plan)| ListedGroup {
            id,
            generation: plan.generation,
            placement: plan.placement.clone(),
            is_moving: plan.is_moving,
            holds_timers: plan.holds_timers,
            nodes: plan.replica_ids.iter().map(|replica_id| replica_id.node).collect(),
        });
        listed.collect()
    }

    pub(crate) fn group_count(&self) -> usize {
        self.catalog.lock().plans.groups.len()
    }

    /// Whether the commands of a group get timestamps. Asks the application once, and only about a group that exists.
    pub(crate) async fn has_clock(&self, group: GroupId, budget: &RetryBudget) -> Result<bool, GroupError> {
        let plan = self.plan(group, budget).await?;
        if let Some(has_clock) = plan.has_clock.get() {
            return Ok(*has_clock);
        }

        let asked = unpanicked(|| (self.setup.clocks.has_clock)(group));
        let has_clock = asked.map_err(|panic| GroupError::Invalid {
            cause: format!(
                "the application panicked while it created the empty state of group {group}: {panic}"
            ),
        })?;
        Ok(*plan.has_clock.get_or_init(|| has_clock))
    }

    /// The minimum interval of background work that visits all groups.
    pub(crate) fn scan_interval(&self) -> Duration {
        Duration::from_millis(self.group_count() as u64 * SCAN_MS_PER_GROUP).min(SCAN_INTERVAL_MAX)
    }

    /// Maximum groups in one change of the catalog.
    pub(crate) fn batch_size(&self) -> usize {
        (self.limits.command_bytes / PLACEMENT_BYTES).clamp(1, BATCH_GROUPS)
    }

    /// Changes the catalog. Returns the revision of the plan.
    pub(crate) async fn change(
        &self,
        change: &CatalogCommand,
        budget: &RetryBudget,
    ) -> Result<u64, GroupError> {
        let command = LogCommand::of::<CatalogMachine<()>>(change, false)
            .map_err(|cause| GroupError::Invalid { cause })?;
        let response = self.inner().propose(command, None, budget.left()).await;
        let response = response.map_err(GroupError::of_catalog)?;
        Format::Json.decode(&response.bytes).map_err(|cause| GroupError::NoResponse { cause })?
    }

    /// Waits until this node's catalog has reached `revision`. Returns false if the time is over, or the node stops.
    pub(crate) async fn until_revision(&self, revision: u64, budget: &mut RetryBudget) -> bool {
        self.until(revision, budget, |_| Some(())).await.is_some()
    }

    /// Waits until `look` finds something in this node's catalog, once that has reached `revision`.
    pub(crate) async fn until<T>(
        &self,
        revision: u64,
        budget: &mut RetryBudget,
        look: impl Fn(&Catalog) -> Option<T>,
    ) -> Option<T> {
        loop {
            let is_current = self.catalog.lock().plans.revision >= revision;
            if is_current && let Some(found) = look(&self.catalog) {
                return Some(found);
            }
            if self.requests.is_closed() || !budget.pause().await {
                return None;
            }
        }
    }
}
