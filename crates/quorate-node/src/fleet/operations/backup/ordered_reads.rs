//! Reads the states of all groups for a backup, in the order of their creation.
//!
//! A split hands data to a group that was created later than its source. If the new group were read first, the split could copy the data
//! and drop it at the source between the two reads, and the file would hold it nowhere. So the saved states of all older groups
//! must hold only entries that were committed before the read of a group began. The same holds for groups that are created during the
//! backup, which further passes add.
//!
//! Reading one group after the other ensures that. A *batch* is read in parallel, after the commit index of each of its groups is noted.
//! If a state is beyond that index, it may have dropped data during the batch, so the newer groups are read again. Batches grow while they
//! succeed, and shrink otherwise. A fleet whose groups all change constantly is therefore read almost one by one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use quorate_core::Membership;
use quorate_core::quorum::Quorum;
use quorate_host::memory::MemoryShare;
use tokio::time::timeout;

use crate::api::member::NodeId;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::GroupPlan;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::extras::SavedState;
use crate::fleet::model::types::{GroupId, GroupStatus, HealthProblem};
use crate::fleet::model::wire::{CallOutcome, LeaderCall};
use crate::fleet::operations::backup_writer::{BackupWriter, SavedGroup};
use crate::fleet::operations::queries::{Queries, QueryError, SilentNodes};
use crate::storage::group_backup_file::Missing;

/// Maximum passes over the catalog. Each one reads the groups that were created during the one before, so they get shorter.
const PASSES_MAX: usize = 64;

/// Maximum groups that are checked for changes at once.
const CHECKS_MAX: usize = 64;

/// Maximum groups in a batch, and the maximum size of their snapshots and logs in bytes. On a full disk, their states are in memory.
const BATCH_GROUPS_MAX: usize = 32;
const BATCH_BYTES_MAX: u64 = 64 << 20;

/// Saved groups for which a batch grows by one group. This limits the share of the reads that are repeated.
const GROUPS_PER_GROWTH: usize = 4;

/// The progress of one backup.
pub(crate) struct OrderedReads<'a> {
    client: &'a TimedClient,
    queries: &'a Queries,
    /// The generation and the log index of each group in the file.
    saved: BTreeMap<GroupId, (u64, u64)>,
    missing: Missing,
    /// The groups that were removed before they could be read.
    removed: Vec<(GroupId, u64)>,
    /// The obstacles that have outlasted a timeout. An outage affects thousands of groups, and only the first one waits for its end.
    lasting: BTreeSet<Obstacle>,
    /// Whether a read has failed. A node that is asked for a state waits a whole timeout for a leader, so ask for its status first then.
    has_failed: bool,
    backoff: SilentNodes,
}

/// The reason why a group cannot be read now.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    /// No majority of its voters runs.
    Quorum,
    /// A majority runs, and has not elected a leader.
    Leader,
    /// It has a leader, and no replica delivers the state.
    State,
}

impl<'a> OrderedReads<'a> {
    /// Writes each group that can be read. Returns the number of these, and the others. This node's catalog must be up to date.
    pub(crate) async fn write_all(
        client: &'a TimedClient,
        queries: &'a Queries,
        writer: &mut BackupWriter,
    ) -> Result<(u64, Missing), String> {
        let mut reads = Self {
            client,
            queries,
            saved: BTreeMap::new(),
            missing: Missing::default(),
            removed: Vec::new(),
            lasting: BTreeSet::new(),
            has_failed: false,
            backoff: SilentNodes::default(),
        };

        let mut plans = client.plans_after(0);
        for _ in 0..PASSES_MAX {
            let Some(newest) = plans.last().map(|(_, plan)| plan.generation) else { break };
            let may_have_moved_data = reads.save_pass(std::mem::take(&mut plans), writer).await?;
            if may_have_moved_data {
                client.read_catalog().await.map_err(|error| error.to_string())?;
                plans = client.plans_after(newest);
            }
        }

        for (group, _) in plans {
            reads.missing.add(group, "groups are created faster than the backup reads them");
        }
        reads.check_removed().await;
        Ok((reads.saved.len() as u64, reads.missing))
    }

    /// Saves these groups in batches. Returns whether one of them may have moved data to a newer group.
    async fn save_pass(
        &mut self,
        plans: Vec<(GroupId, Arc<GroupPlan>)>,
        writer: &mut BackupWriter,
    ) -> Result<bool, String> {
        let mut may_have_moved_data = false;
        let mut unsaved = plans.into_iter();
        let mut credit = 0;
        while unsaved.len() > 0 {
            let size = (credit / GROUPS_PER_GROWTH).min(unsaved.len());
            let mut states = self.read_batch(unsaved.as_slice().split_at(size).0).await.into_iter();
            let count = states.len().max(1);
            credit = if count < size { credit / 2 } else { credit + count };
            credit = credit.min(BATCH_GROUPS_MAX * GROUPS_PER_GROWTH);
            for (group, plan) in unsaved.by_ref().take(count) {
                may_have_moved_data |= self.save(group, plan, states.next(), writer).await?;
            }
        }
        Ok(may_have_moved_data)
    }

    /// Reads groups in parallel, with one attempt each. Returns the states of the first ones, as far as they may be saved.
    async fn read_batch(&self, plans: &[(GroupId, Arc<GroupPlan>)]) -> Vec<SavedState> {
        if plans.len() < 2 {
            return Vec::new();
        }
        let mut reads = Vec::new();
        let mut bytes = 0_u64;
        let sources = Vec::from_iter(plans.iter().map(|(group, plan)| self.healthy_source(*group, plan)));
        for source in join_all(sources).await {
            let Some((node, status)) = source else { break };
            bytes = bytes.saturating_add(status.snapshot_bytes).saturating_add(status.log_bytes);
            if bytes > MemoryShare::one_in(16).bytes_u64(BATCH_BYTES_MAX) {
                break;
            }
            let read = self.backoff.query(node, self.queries.state_on(node, status.id, status.generation));
            reads.push(async move { (read.await, status.committed) });
        }

        let mut states = Vec::new();
        for (state, committed) in join_all(reads).await {
            let Ok(state) = state else { break };
            let is_newer = Some(state.index) > committed;
            states.push(state);
            if is_newer {
                break;
            }
        }
        states
    }

    /// The first node to ask for a state and the status of its replica, if that can probably be read at once.
    async fn healthy_source(&self, group: GroupId, plan: &GroupPlan) -> Option<(NodeId, GroupStatus)> {
        let node = self.sources(plan).first().copied().filter(|node| !self.backoff.is_paused(*node))?;
        let within = self.client.setup.options.lease;
        let status = timeout(within, self.queries.replica_on(node, group)).await.ok()?.ok()?;
        let is_healthy = matches!(status.illness, None | Some(HealthProblem::MemberAway { .. }));
        (is_healthy && status.generation == plan.generation).then_some((node, status))
    }

    /// Saves one group, or records why it is not saved. Reads its `state` unless a batch has.
    /// Returns whether it may have moved data to a newer group.
    async fn save(
        &mut self,
        group: GroupId,
        plan: Arc<GroupPlan>,
        state: Option<SavedState>,
        writer: &mut BackupWriter,
    ) -> Result<bool, String> {
        let generation = plan.generation;
        if self.saved.contains_key(&group) {
            // A file holds one state for each id, and the new group may have data of a group that was read after the old one.
            self.missing.add(group, "it was removed and created again after it was saved");
            return Ok(true);
        }

        let state = if state.is_some() { Ok(state) } else { self.read(group, generation).await };
        match state {
            Ok(Some(SavedState { index, extras_bytes, bytes })) => {
                let extras_bytes = extras_bytes.try_into().ok();
                let plan = self.client.plan_of(group, generation).unwrap_or(plan);
                let placement = plan.placement.clone();
                let saved = SavedGroup {
                    id: group,
                    generation,
                    placement,
                    index,
                    term: None,
                    extras_bytes,
                    holds_timers: plan.holds_timers,
                };
                writer.write_group(saved, &[bytes]).await?;
                self.saved.insert(group, (generation, index));
                // Entry 0 is never a command.
                return Ok(index > 0);
            }
            Ok(None) => self.removed.push((group, generation)),
            Err(cause) => self.missing.add(group, &cause),
        }
        Ok(true)
    }

    /// The current state of a group. `None` if it is removed.
    async fn read(&mut self, group: GroupId, generation: u64) -> Result<Option<SavedState>, String> {
        let client = self.client;
        let mut causes = BTreeMap::new();
        let mut budget = client.budget();
        let mut is_last = false;
        loop {
            let Some(plan) = client.plan_of(group, generation) else { return Ok(None) };
            let mut nodes = self.sources(&plan);
            let mut obstacle = None;
            if !self.has_failed {
                nodes.truncate(1);
            } else {
                obstacle = Some(self.keep_led(group, &plan, &mut nodes, &mut causes).await);
            }

            for node in nodes {
                match self.backoff.query(node, self.queries.state_on(node, group, generation)).await {
                    Ok(snapshot) => return Ok(Some(snapshot)),
                    // The group is sealed, and its leader is about to take it out of the catalog.
                    Err(QueryError::Refused(GroupError::NotFound { .. })) => {
                        let mut budget = client.budget();
                        while client.plan_of(group, generation).is_some() {
                            if !budget.pause().await {
                                return Err("its removal has begun, and does not finish".to_owned());
                            }
                        }
                        return Ok(None);
                    }
                    Err(error) => drop(causes.insert(node, error.to_string())),
                }
            }

            self.has_failed = true;
            if let Some(obstacle) = obstacle.filter(|obstacle| is_last || self.lasting.contains(obstacle)) {
                self.lasting.insert(obstacle);
                let causes: Vec<_> =
                    causes.iter().map(|(node, cause)| format!("node {node}: {cause}")).collect();
                let no_member = || "its nodes were removed from the cluster".to_owned();
                return Err(if causes.is_empty() { no_member() } else { causes.join(". ") });
            }
            is_last = !budget.pause().await;
        }
    }

    /// The nodes to ask for a state: this one first, then the last known leader. Those that did not respond lately come last.
    fn sources(&self, plan: &GroupPlan) -> Vec<NodeId> {
        let mut nodes = Vec::from_iter(self.client.hosts(plan));
        let here = self.client.setup.node;
        let leader = plan.last_leader().map(|replica_id| replica_id.node);
        nodes.sort_by_key(|node| (self.backoff.is_paused(*node), *node != here, Some(*node) != leader));
        nodes
    }

    /// Keeps the nodes whose replica knows a leader, and records the problems of the others. Returns the obstacle to report if none of them
    /// delivers the state.
    async fn keep_led(
        &self,
        group: GroupId,
        plan: &GroupPlan,
        nodes: &mut Vec<NodeId>,
        causes: &mut BTreeMap<NodeId, String>,
    ) -> Obstacle {
        let queries = std::mem::take(nodes).into_iter().map(|node| async move {
            (node, self.backoff.query(node, self.queries.replica_on(node, group)).await)
        });
        let mut electing = BTreeSet::new();
        let mut statuses = join_all(queries).await;
        // A replica that loads its state would cost a timeout.
        statuses.sort_by_key(|(_, status)| {
            status.as_ref().is_ok_and(|it| matches!(it.illness, Some(HealthProblem::ApplyLags { .. })))
        });
        for (node, status) in statuses {
            match status {
                Ok(status) if status.leader.is_some() => nodes.push(node),
                Ok(status) => {
                    let problem = status.illness.unwrap_or(HealthProblem::NoLeader);
                    electing.extend((problem == HealthProblem::NoLeader).then_some(node));
                    causes.insert(node, problem.to_string());
                }
                Err(error) => drop(causes.insert(node, error.to_string())),
            }
        }

        let members = Membership::new(vec![plan.placement.voters.clone()], []);
        if !nodes.is_empty() {
            Obstacle::State
        } else if members.is_quorum(Quorum::Election, |node| electing.contains(node)) {
            Obstacle::Leader
        } else {
            Obstacle::Quorum
        }
    }

    /// Counts a removed group as missing if an older one has changed since it was saved.
    ///
    /// A merge copies the data of a group to another one, and removes its source. If the target is older, the backup may have read it
    /// before the copy, and found the source gone. A file cannot replace a state that it already holds.
    async fn check_removed(&mut self) {
        let Some(newest) = self.removed.iter().map(|(_, generation)| *generation).max() else { return };
        let mut older: Vec<_> = self.saved.iter().map(|(group, saved)| (*saved, *group)).collect();
        older.retain(|((generation, _), _)| *generation < newest);
        older.sort_unstable();

        let client = self.client;
        let checks = stream::iter(older).map(|((generation, index), group)| async move {
            has_changed(client, group, generation, index).await.then_some((group, generation))
        });
        let mut changed = checks.buffered(CHECKS_MAX).filter_map(std::future::ready);
        let Some((target, oldest)) = changed.next().await else { return };

        let cause = format!(
            "it was removed during the backup, and group {target} may have received its data after it was saved; try again"
        );
        for (group, _) in self.removed.iter().filter(|(_, generation)| *generation > oldest) {
            self.missing.add(*group, &cause);
        }
    }
}

/// Whether a group may have committed an entry after `index`. One that is removed since may have received data, and passed it on.
async fn has_changed(client: &TimedClient, group: GroupId, generation: u64, index: u64) -> bool {
    let Some(plan) = client.plan_of(group, generation) else { return true };
    let mut budget = client.budget();
    match client.call(group, plan, &LeaderCall::ReadIndex { by_lease: false }, &mut budget).await {
        Ok(CallOutcome::Index(committed)) => committed > index,
        Ok(_) | Err(_) => true,
    }
}
