//! Skips a command that stops the replicas of a group.
//!
//! A single node needs an option at its start for that, and a new cluster id, because its only log is stuck. A fleet still has its catalog,
//! so it agrees on the skip there. Each replica then overwrites the entry with a blank one of the same log id, before it would apply it.
//! Peers, replays and recoveries read that.
//!
//! The entry is committed, so its index identifies it. An `EntryId` could also be passed to `Builder::skip_entry` by mistake, which
//! would change the cluster id.

use std::sync::Arc;

use bytes::Bytes;
use quorate_core::log::next_index;
use quorate_host::HostDirectory;
use quorate_log::LogError;
use quorate_log::shared::SharedLog;

use super::Fleet;
use super::catalog::{CatalogCommand, GroupPlan};
use super::client::RetryBudget;
use super::entry::{EntryHeader, EntryKind, GroupProposal, Key};
use super::error::GroupError;
use super::replica_state::ReplicaState;
use super::types::{GroupId, GroupStatus, HealthProblem};
use crate::state::audit::Audited as _;
use crate::state::state_machine::StateMachine;

/// Maximum skipped entries of a group.
const SKIPPED_MAX: usize = 1024;

impl<S: StateMachine> Fleet<S> {
    /// Gives up a command that no replica of a group can apply. The status of the stopped replicas names the index of the `entry`.
    ///
    /// Afterwards, restart their nodes one by one, **with the same program**. The other groups go on. See the
    /// manual (`docs/how-to/groups.md#when-a-command-stops-a-group`).
    ///
    /// # Errors
    ///
    /// [`GroupError::Invalid`] if no replica has stopped at this entry, or if one may have applied it. Nothing has changed then.
    /// After [`GroupError::OutcomeUnknown`], call it again before any restart: a node may not know of the skip yet.
    pub async fn skip_entry(&self, group: GroupId, entry: u64) -> Result<(), GroupError> {
        let (budget, refused) =
            (self.client.retry_budget(self.timeout), |cause| Err(GroupError::Invalid { cause }));
        let plan = self.client.fresh_plan(group, &budget).await?;
        if plan.skipped.contains(&entry) {
            return self.until_skip_is_known(group, entry, budget).await;
        }
        if plan.skipped.len() >= SKIPPED_MAX {
            return refused(format!("group {group} has skipped {SKIPPED_MAX} entries; correct the program"));
        }
        let (mut replicas, members) = (self.survey_group(group).await?.replicas, self.untyped().hosts(&plan));
        replicas.retain(|node, _| members.contains(node));
        let command = remedy(group, entry);
        let is_at_entry = |status: &GroupStatus| matches!(&status.illness, Some(HealthProblem::Failed { cause }) if cause.ends_with(&command));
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
        self.client
            .change(&CatalogCommand::Skip { group, generation: plan.generation, entry }, &budget)
            .await?;
        tracing::warn!(group, entry, "skipping a log entry of a group");
        self.until_skip_is_known(group, entry, budget).await
    }

    /// Waits for the catalog on each member with a replica. One that restarted without the skip would stop at the entry again.
    async fn until_skip_is_known(
        &self,
        group: GroupId,
        entry: u64,
        mut budget: RetryBudget,
    ) -> Result<(), GroupError> {
        loop {
            let mut replicas = self.survey_group(group).await?.replicas;
            replicas.retain(|node, _| self.untyped().hosting_node(*node).is_some());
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

/// Adds the remedy to the `cause` for which a state has failed to apply one of these entries, if that one can be skipped. Blocks.
pub(crate) fn with_remedy(cause: String, group: GroupId, state: &ReplicaState, entries: &[Bytes]) -> String {
    let index = next_index(state.header().applied.as_ref());
    let failed = entries.iter().find_map(|entry| {
        let (_, proposal) = EntryHeader::of(entry).ok().filter(|(header, _)| header.id.index == index)?;
        Some(GroupProposal::decode(proposal).ok()?.command)
    });
    match failed {
        Some(command) if command.is_wake() => {
            format!("{cause}; correct the program, because a skipped timer would fire again")
        }
        // The command of a newer program needs an upgrade: the other replicas have applied it.
        Some(command) if command.version <= state.application().command_version() => {
            format!("{cause}; use a program that applies it, or give it up with {}", remedy(group, index))
        }
        _ => cause,
    }
}

/// Blanks the skipped entries of a replica up to `last`. Each start repeats this, because a crash or a salvage of the log may undo it.
/// While the replica runs, `last` must be committed: the driver could replace another entry between the read and the write. Blocks.
pub(crate) fn blank(
    log: &SharedLog<HostDirectory>,
    key: Key,
    plan: Option<Arc<GroupPlan>>,
    last: u64,
) -> Result<(), LogError> {
    // A replica that lags may hold another entry at such an index. That one can never be committed, so blanking it does no harm.
    for &index in plan.iter().flat_map(|plan| &plan.skipped).filter(|index| **index <= last) {
        if let Some(entry) = log.read(key, index..index.saturating_add(1), 0)?.first()
            && let Ok((EntryHeader { id, kind: EntryKind::Command { .. } }, _)) = EntryHeader::of(entry)
        {
            log.overwrite(key, index, &EntryHeader { id, kind: EntryKind::Blank }.entry(&[]))?;
        }
    }
    Ok(())
}

/// The end of the cause of a replica that has stopped at this entry. Other members compare it, so it must stay the same.
fn remedy(group: GroupId, entry: u64) -> String {
    format!("skip_entry (group skip {group} {entry})")
}
