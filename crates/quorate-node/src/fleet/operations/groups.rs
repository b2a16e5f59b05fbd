//! Creates, moves and removes groups.
//!
//! Each call checks its request, changes the catalog, and waits for the effect. The nodes do the rest as they follow
//! the catalog (`fleet/runtime/driver/reconcile.rs`), and a group's leader changes its members
//! (`fleet/runtime/replica/moves.rs`). [`seed`] creates a group that begins with a state.

pub(crate) mod seed;

use std::sync::Arc;

use super::balance::Placer;
use crate::fleet::client::retry::RetryBudget;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::{CatalogCommand, GROUPS_MAX, GroupPlan, too_many_groups};
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::{BalancingChange, GroupId, Placement};
use crate::fleet::model::wire::LeaderCall;

/// Makes the changes of the catalog that callers ask for.
pub(crate) struct GroupAdmin {
    client: TimedClient,
    placer: Placer,
}

impl GroupAdmin {
    pub(crate) fn new(client: &TimedClient) -> Self {
        Self { client: client.clone(), placer: Placer::new(client) }
    }

    pub(crate) async fn create(&self, id: GroupId, placement: Placement) -> Result<(), GroupError> {
        let mut budget = self.client.budget();
        let placement = self.placer.resolve(id, placement, &budget).await?;
        self.check(&placement, &budget).await?;

        let change = CatalogCommand::Create { group: id, placement, seeded_on: None, holds_timers: false };
        let revision = self.client.change(&change, &budget).await?;
        self.client.until_revision(revision, &mut budget).await;
        Ok(())
    }

    pub(crate) async fn create_many(
        &self,
        mut ids: Vec<GroupId>,
        placement: Placement,
    ) -> Result<(), GroupError> {
        if ids.len() > GROUPS_MAX {
            return Err(too_many_groups());
        }
        self.client.read_catalog().await?;
        ids.retain(|id| self.client.catalog.plan(*id).is_none());

        for ids in ids.chunks(self.client.batch_size()) {
            let mut budget = self.client.budget();
            let groups = self.placer.resolve_all(ids, &placement, &budget).await?;
            let Some((_, placement)) = groups.first() else { break };
            self.check(placement, &budget).await?;

            let revision = self.client.change(&CatalogCommand::CreateMany { groups }, &budget).await?;
            self.client.until_revision(revision, &mut budget).await;
        }
        Ok(())
    }

    pub(crate) async fn place(&self, id: GroupId, placement: Placement) -> Result<(), GroupError> {
        let mut budget = self.client.budget();
        let placement = self.placer.resolve(id, placement, &budget).await?;
        self.check(&placement, &budget).await?;

        let revision = self.client.change(&CatalogCommand::Place { group: id, placement }, &budget).await?;
        self.until_placed(id, revision, &mut budget).await
    }

    /// Seals a group, so that it accepts no further command, and then takes it out of the catalog.
    pub(crate) async fn remove(&self, id: GroupId) -> Result<(), GroupError> {
        let mut budget = self.client.budget();
        let plan = self.client.fresh_plan(id, &budget).await?;
        self.seal(id, &plan, &mut budget).await?;
        self.drop_plan(id, &plan, &mut budget).await.map_err(|_| budget.unknown(id))
    }

    async fn seal(
        &self,
        id: GroupId,
        plan: &Arc<GroupPlan>,
        budget: &mut RetryBudget,
    ) -> Result<(), GroupError> {
        match self.client.call(id, plan.clone(), &LeaderCall::Seal, budget).await {
            // The leader removes a sealed group too, and may be gone before it has responded.
            Err(error) if self.client.plan_of(id, plan.generation).is_some() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns those of the groups whose timers were held.
    pub(crate) async fn release_timers(&self, mut ids: Vec<GroupId>) -> Result<Vec<GroupId>, GroupError> {
        self.client.read_catalog().await?;
        // Only a cluster with version 6 has such groups, so each member knows the command.
        ids.retain(|id| self.client.catalog.plan(*id).is_some_and(|plan| plan.holds_timers));

        for ids in ids.chunks(self.client.batch_size()) {
            let mut budget = self.client.budget();
            let revision = self.client.change(&CatalogCommand::ReleaseTimers(ids.to_vec()), &budget).await?;
            self.client.until_revision(revision, &mut budget).await;
        }
        Ok(ids)
    }

    pub(crate) async fn abandon(&self, id: GroupId) -> Result<(), GroupError> {
        let mut budget = self.client.budget();
        let plan = self.client.fresh_plan(id, &budget).await?;
        self.drop_plan(id, &plan, &mut budget).await
    }

    pub(crate) async fn fetch_groups(&self) -> Result<Vec<(GroupId, Placement)>, GroupError> {
        self.client.read_catalog().await?;
        let copy = self.client.catalog.lock();
        Ok(copy.plans.groups.iter().map(|(id, plan)| (*id, plan.placement.clone())).collect())
    }

    pub(crate) async fn change_balancing(&self, change: BalancingChange) -> Result<(), GroupError> {
        let budget = self.client.budget();
        match change {
            BalancingChange::MovesMax(0) => {
                let cause = "the limit of moves is at least 1; pause the balancing instead".to_owned();
                return Err(GroupError::Invalid { cause });
            }
            BalancingChange::Drain(node) => self.check(&Placement::voters([node]), &budget).await?,
            _ => self.client.refresh(&budget).await?,
        }
        self.client.change(&CatalogCommand::Configure(change), &budget).await.map(drop)
    }

    /// Refuses a placement that is invalid, or names a node that is no member. Brings this node's catalog up to date.
    pub(crate) async fn check(&self, placement: &Placement, budget: &RetryBudget) -> Result<(), GroupError> {
        if let Some(cause) = placement.validation_error() {
            return Err(GroupError::Invalid { cause });
        }

        // A node that lags could otherwise place a group on a member that is removed already.
        self.client.refresh(budget).await?;
        self.client.confirm_catalog().await;

        let members = self.client.inner().local.state().members();
        let Some(node) = placement.nodes().find(|node| members.membership.get_node(node).is_none()) else {
            return Ok(());
        };
        Err(GroupError::Invalid {
            cause: format!("node {node} is no member of the cluster; let it join first"),
        })
    }

    async fn until_placed(
        &self,
        id: GroupId,
        revision: u64,
        budget: &mut RetryBudget,
    ) -> Result<(), GroupError> {
        let is_reached =
            self.client.until(revision, budget, |catalog| match catalog.plan(id) {
                Some(plan) if plan.revision == revision || plan.requested == Some(revision) => {
                    if plan.is_moving { None } else { Some(true) }
                }
                // Another placement or a removal came in between.
                _ => Some(false),
            });
        match is_reached.await {
            Some(true) => Ok(()),
            Some(false) => Err(budget.unknown(id)),
            None => Err(budget.timeout(id)),
        }
    }

    async fn drop_plan(
        &self,
        id: GroupId,
        plan: &GroupPlan,
        budget: &mut RetryBudget,
    ) -> Result<(), GroupError> {
        let change = CatalogCommand::Remove { group: id, generation: plan.generation };
        let revision = self.client.change(&change, budget).await?;
        self.client.until_revision(revision, budget).await;
        Ok(())
    }
}
