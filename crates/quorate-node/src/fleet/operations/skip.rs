//! Skips a command that stops the replicas of a group.
//!
//! A single node needs an option at its start for that, and a new cluster id, because its only log is stuck. A fleet still has its catalog,
//! so it agrees on the skip there. Each replica then overwrites the entry with a blank one of the same log id, before it would apply it.
//! Peers, replays and recoveries read that.
//!
//! The entry is committed, so its index identifies it. An `EntryId` could also be passed to `Builder::skip_entry` by mistake, which
//! would change the cluster id.

use super::observe::survey::Surveys;
use crate::fleet::client::retry::RetryBudget;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::{CatalogCommand, GroupPlan};
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::{GroupId, GroupStatus, HealthProblem};
use crate::fleet::runtime::skip::remedy;

/// Maximum skipped entries of a group.
const SKIPPED_MAX: usize = 1024;

/// Checks that an entry may be skipped, and records that in the catalog.
pub(crate) struct EntrySkipper {
    client: TimedClient,
    surveys: Surveys,
}

impl EntrySkipper {
    pub(crate) fn new(client: &TimedClient) -> Self {
        Self { client: client.clone(), surveys: Surveys::new(client) }
    }

    pub(crate) async fn skip_entry(&self, group: GroupId, entry: u64) -> Result<(), GroupError> {
        let budget = self.client.budget();
        let plan = self.client.fresh_plan(group, &budget).await?;
        if plan.skipped.contains(&entry) {
            return self.until_skip_is_known(group, entry, budget).await;
        }
        if plan.skipped.len() >= SKIPPED_MAX {
            return refused(format!("group {group} has skipped {SKIPPED_MAX} entries; correct the program"));
        }
        self.check_unapplied(group, entry, &plan).await?;

        self.client
            .change(&CatalogCommand::Skip { group, generation: plan.generation, entry }, &budget)
            .await?;
        tracing::warn!(group, entry, "skipping a log entry of a group");
        self.until_skip_is_known(group, entry, budget).await
    }

    /// Fails unless a replica has stopped at the entry, and none can have applied it.
    async fn check_unapplied(&self, group: GroupId, entry: u64, plan: &GroupPlan) -> Result<(), GroupError> {
        let mut replicas = self.surveys.survey_group(group).await?.replicas;
        let members = self.client.hosts(plan);
        replicas.retain(|node, _| members.contains(node));

        // The status from another node has the cause only as text.
        let command = remedy(group, entry);
        let is_at_entry = |status: &GroupStatus| match &status.illness {
            Some(HealthProblem::Failed { cause }) => cause.ends_with(&command),
            _ => false,
        };
        if !replicas.values().flatten().any(is_at_entry) {
            return refused(format!(
                "no replica of group {group} has stopped at entry {entry}; see its status"
            ));
        }

        for (node, status) in replicas {
            let doubt = match status {
                Err(cause) => format!("does not respond ({cause}); start it, or remove it by force"),
                Ok(status) if is_at_entry(&status) => continue,
                Ok(status) if status.applied >= Some(entry) => {
                    "has applied it; give its program to all".to_owned()
                }
                Ok(status) if status.committed >= Some(entry) => "is applying it; try again".to_owned(),
                Ok(GroupStatus { illness: Some(HealthProblem::Failed { .. }), .. }) => {
                    "has stopped the group for another cause; restart it".to_owned()
                }
                Ok(_) => continue,
            };
            return refused(format!(
                "entry {entry} is skipped only if no replica has applied it, and node {node} {doubt}"
            ));
        }
        Ok(())
    }

    /// Waits for the catalog on each member with a replica. One that restarted without the skip would stop at the entry again.
    async fn until_skip_is_known(
        &self,
        group: GroupId,
        entry: u64,
        mut budget: RetryBudget,
    ) -> Result<(), GroupError> {
        loop {
            let mut replicas = self.surveys.survey_group(group).await?.replicas;
            replicas.retain(|node, _| self.client.hosting_node(*node).is_some());
            if replicas.into_values().all(|status| status.is_ok_and(|status| status.skipped.contains(&entry)))
            {
                return Ok(());
            }
            if !budget.pause().await {
                return Err(budget.unknown(group));
            }
        }
    }
}

fn refused(cause: String) -> Result<(), GroupError> {
    Err(GroupError::Invalid { cause })
}
