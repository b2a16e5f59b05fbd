//! Finds the groups that have lost their quorum permanently, and the newest state of each.
//!
//! A replica is lost if no member has its data directory, or if its data is damaged or gone. One whose node is down, or that has stopped
//! until a restart, could return and continue the old group. So a group is recovered only if no election can ever succeed.
//!
//! Otherwise, two of three voters could be behind a partition, and still commit commands, while the group is recovered from the third. Both
//! generations would accept writes, and those of the old one would be deleted when the partition ends.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use quorate_core::Membership;
use quorate_core::quorum::Quorum;
use serde::{Deserialize, Serialize};

use super::merge;
use super::rebuild::{LogEnd, Rebuilt, StateReplay, StoredReplica};
use crate::api::member::NodeId;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::GroupPlan;
use crate::fleet::model::entry::{LogId, ReplicaId};
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::{GroupId, GroupStatus, HealthProblem};
use crate::fleet::model::wire::{CallOutcome, LeaderCall};
use crate::fleet::operations::backup_writer::{BackupWriter, SavedGroup, SavedReplica};
use crate::fleet::operations::queries::table::{self, FleetQuery, Query, StateQuery};
use crate::fleet::operations::queries::{Queries, QueryError, STATES_MAX, SilentNodes};
use crate::fleet::runtime::driver::DriverRequest;
use crate::state::application::error::StateError;
use crate::storage::group_backup_file::BackupTrailer;
use crate::storage::state_bytes::StateBytes;

/// Maximum attempts to examine a group whose replicas change.
const ATTEMPTS_MAX: usize = 3;

/// A member's report about one of its replicas. It is sent as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReplicaReport {
    /// Whether the replica runs, or may run again.
    may_vote: bool,
    /// Whether it is known never to have had a state.
    is_empty: bool,
    /// Whether it still waits for the first state of its group, which `create_from` stores.
    #[serde(rename = "is_unplanted")]
    awaits_seed: bool,
    log: LogEnd,
}

/// A replica of a group without a quorum.
struct SurvivingReplica {
    host: NodeId,
    replica_id: ReplicaId,
    log: LogEnd,
    /// Whether it is known never to have had a state, for example because its node has only taken the id of a lost one.
    is_empty: bool,
}

impl SurvivingReplica {
    /// Whether it has, or may have had, an entry after the one with this term and index.
    fn may_exceed(&self, (term, index): (u64, u64)) -> bool {
        let log = &self.log;
        let has_unread = log.has_lost_records && !self.is_empty || log.stored_end > index.saturating_add(1);
        log.stored_last.map(term_and_index) > Some((term, index)) || !log.is_whole && has_unread
    }
}

fn term_and_index(id: LogId) -> (u64, u64) {
    (id.leader_id.term, id.index)
}

/// The result for one group.
enum SalvagedState {
    /// It has a quorum, or may get one.
    Intact,
    Lost,
    /// It waits for its first state.
    Stateless,
    /// With the snapshot of the rebuilt state.
    State(Rebuilt, StateBytes),
}

/// What a saved state means for the group that has its id.
pub(crate) enum RestoreVerdict {
    Keep,
    Replace,
    /// Replace it, although a survivor has later entries that cannot be applied.
    Truncate,
}

/// Examines the replicas of a group on all members, and reports on those of this node.
#[derive(Clone)]
pub(crate) struct Recovery {
    client: TimedClient,
    queries: Queries,
}

impl Recovery {
    pub(crate) fn new(client: &TimedClient) -> Self {
        Self { client: client.clone(), queries: Queries::new(client) }
    }

    /// Writes the newest state of each group that has lost its quorum. This node's catalog must be up to date.
    pub(crate) async fn write_survivors(&self, writer: &mut BackupWriter) -> Result<BackupTrailer, String> {
        let mut end = BackupTrailer::default();
        let backoff = &SilentNodes::default();
        let salvaged = stream::iter(self.client.plans_after(0)).map(
            |(group, plan): (GroupId, Arc<GroupPlan>)| async move {
                (group, self.salvage_group(group, &plan, backoff).await, plan)
            },
        );
        let mut salvaged = salvaged.buffered(STATES_MAX);
        while let Some((id, salvage, plan)) = salvaged.next().await {
            match salvage.map_err(|cause| format!("the state of group {id} cannot be read: {cause}"))? {
                SalvagedState::Intact => {}
                SalvagedState::Lost => end.lost.push(id),
                SalvagedState::Stateless => end.stateless.push(id),
                SalvagedState::State(Rebuilt { is_sealed: true, .. }, _) => end.sealed.push(id),
                SalvagedState::State(Rebuilt { is_whole, .. }, snapshot) => {
                    let replica = SavedReplica {
                        group: id,
                        generation: plan.generation,
                        placement: plan.placement.clone(),
                        holds_timers: plan.holds_timers,
                        snapshot,
                    };
                    writer.write_rebuilt(replica).await?;
                    end.groups = end.groups.saturating_add(1);
                    end.truncated.extend((!is_whole).then_some(id));
                }
            }
        }
        Ok(end)
    }

    async fn salvage_group(
        &self,
        group: GroupId,
        plan: &GroupPlan,
        backoff: &SilentNodes,
    ) -> Result<SalvagedState, String> {
        let Some(survivors) = self.survivors(group, plan, backoff).await? else {
            let is_stateless = is_unfinished(plan) && self.is_unseeded(group, plan, backoff).await;
            return Ok(if is_stateless { SalvagedState::Stateless } else { SalvagedState::Intact });
        };

        let mut best: Option<(Rebuilt, StateBytes)> = None;
        let reached =
            |best: &Option<(Rebuilt, StateBytes)>| best.as_ref().and_then(|(rebuilt, _)| rebuilt.last);
        // The newest replica may fail to apply an entry that another one has applied, for example if only its program panics.
        for &SurvivingReplica { host, replica_id, ref log, .. } in &survivors {
            if reached(&best) >= log.last {
                break;
            }
            let rebuilt = self.rebuilt_on(host, group, replica_id).await;
            let (mut rebuilt, snapshot) = rebuilt.map_err(|error| format!("node {host}: {error}"))?;
            rebuilt.is_whole &= best.as_ref().is_none_or(|(newer, _)| newer.is_whole);
            if best.is_none() || rebuilt.last > reached(&best) {
                best = Some((rebuilt, snapshot));
            }
        }

        // A replica that looks older may have newer entries behind its damage.
        let mut damaged = survivors.iter().map(|survivor| &survivor.log).filter(|log| !log.is_whole);
        if survivors.len() > 1 && damaged.any(|log| log.stored_last > reached(&best)) {
            let merged = self.merged(group, plan, &survivors).await?;
            if merged.0.last > reached(&best) {
                best = Some(merged);
            }
        }

        let Some((mut rebuilt, snapshot)) = best else { return Ok(SalvagedState::Lost) };
        let last = rebuilt.last.map_or((0, 0), term_and_index);
        rebuilt.is_whole &= !survivors.iter().any(|survivor| survivor.may_exceed(last));
        Ok(SalvagedState::State(rebuilt, snapshot))
    }

    /// Builds a state from all that the survivors can read together.
    async fn merged(
        &self,
        group: GroupId,
        plan: &GroupPlan,
        survivors: &[SurvivingReplica],
    ) -> Result<(Rebuilt, StateBytes), String> {
        let mut remains = Vec::new();
        for &SurvivingReplica { host, replica_id, .. } in survivors {
            let read = self.remains_on(host, group, replica_id).await;
            remains.push(read.map_err(|error| format!("node {host}: {error}"))?);
        }

        let setup = self.client.setup.clone();
        let initial_members = plan.initial_members.clone();
        let merged = self.client.on_blocking_thread(group, move || {
            let remains = remains
                .into_iter()
                .map(|bytes| merge::Remains::decode(bytes).map_err(StateError::of_file))
                .collect::<Result<Vec<_>, _>>()?;
            let spool = setup.spool();
            merge::rebuild(
                &StateReplay {
                    new_state: setup.new_state,
                    types: setup.command_types,
                    group,
                    initial_members,
                },
                &remains,
                spool,
            )
        });
        merged.await.map_err(|error| error.to_string())
    }

    /// A state that a recovery has saved replaces its group if that still has no quorum.
    ///
    /// Fails if a survivor has a newer state. After the file was written, another survivor may have joined, or the group may have run.
    pub(crate) async fn compare_survivors(
        &self,
        saved: &SavedGroup,
        plan: &GroupPlan,
    ) -> Result<RestoreVerdict, String> {
        let group = saved.id;
        let backoff = &SilentNodes::default();
        let Some(survivors) = self.survivors(group, plan, backoff).await? else {
            return Ok(RestoreVerdict::Keep);
        };

        // The file of an earlier version has no term.
        let newest = survivors.first().and_then(|survivor| survivor.log.last);
        let saved = (saved.term.or(newest.map(|last| last.leader_id.term)).unwrap_or(0), saved.index);
        if !survivors.iter().any(|survivor| survivor.may_exceed(saved)) {
            return Ok(RestoreVerdict::Replace);
        }

        // The saved state also ends early if the next entry cannot be read or applied.
        if let SalvagedState::State(rebuilt, _) = self.salvage_group(group, plan, backoff).await?
            && rebuilt.last.map(term_and_index) > Some(saved)
        {
            return Err(
                "a surviving replica is newer than this file; recover again, with another file".to_owned()
            );
        }
        Ok(RestoreVerdict::Truncate)
    }

    /// Whether the replica that was to get the first state of a group is known to be empty, and no other one reports a state.
    async fn is_unseeded(&self, group: GroupId, plan: &GroupPlan, backoff: &SilentNodes) -> bool {
        let mut reports = BTreeMap::new();
        for (replica_id, host) in self.hosted_replicas(plan) {
            let report = backoff.query(host, self.report_on(host, group, replica_id)).await;
            reports.extend(report.map(|report| (replica_id, report)));
        }
        reports.keys().any(|replica_id| is_initial_voter(plan, replica_id)) && are_stateless(plan, &reports)
    }

    /// Whether a replica that the catalog lists has a log that is at least as new as one that ends with `last`.
    pub(crate) async fn is_covered(
        &self,
        group: GroupId,
        plan: &GroupPlan,
        last: Option<LogId>,
        backoff: &SilentNodes,
    ) -> bool {
        for (replica_id, host) in self.hosted_replicas(plan) {
            if backoff
                .query(host, self.report_on(host, group, replica_id))
                .await
                .is_ok_and(|report| report.log.last >= last)
            {
                return true;
            }
        }
        false
    }

    /// Whether no replica of a group has ever had a state. Fails if one that cannot be asked may have the only one.
    pub(crate) async fn has_no_state(&self, group: GroupId, plan: &GroupPlan) -> Result<bool, String> {
        let mut removed = None;
        let mut reports = BTreeMap::new();
        for &replica_id in &plan.replica_ids {
            let Some(host) = self.client.hosting_node(replica_id.node) else {
                removed = Some(replica_id.node);
                continue;
            };
            let report = self.report_on(host, group, replica_id).await.map_err(|error| {
                format!("node {host}: {error}; start it, or remove it with `member remove --force`")
            })?;
            if report.log.last.is_some() && !report.is_empty {
                return Ok(false);
            }
            reports.insert(replica_id, report);
        }

        if !are_stateless(plan, &reports) {
            return Ok(false);
        }
        removed.map_or(Ok(true), |node| {
            Err(format!(
                "the group exists, and the removed node {node} may have its only state; if that disk is lost, use `group remove {group} --abandon`"
            ))
        })
    }

    /// If a group has lost its quorum permanently, returns its replicas, the newest first.
    async fn survivors(
        &self,
        group: GroupId,
        plan: &GroupPlan,
        backoff: &SilentNodes,
    ) -> Result<Option<Vec<SurvivingReplica>>, String> {
        for _ in 0..ATTEMPTS_MAX {
            let Some(plan) = self.client.plan_of(group, plan.generation) else { return Ok(None) };
            let survivors = self.examine(group, &plan, backoff).await;
            if matches!(survivors, Ok(None)) {
                return survivors;
            }
            // A healthy group may have moved to replicas that were not asked, and would look as if these were lost.
            self.client.read_catalog().await.map_err(|error| error.to_string())?;
            if self
                .client
                .plan_of(group, plan.generation)
                .is_some_and(|now| now.replica_ids == plan.replica_ids)
            {
                return survivors;
            }
        }
        Err("it keeps moving; try again".to_owned())
    }

    async fn examine(
        &self,
        group: GroupId,
        plan: &Arc<GroupPlan>,
        backoff: &SilentNodes,
    ) -> Result<Option<Vec<SurvivingReplica>>, String> {
        // This is cheap, and settles almost all groups.
        let mut responding = BTreeSet::new();
        let mut has_leader = false;
        for host in self.client.hosts(plan) {
            if let Ok(status) = backoff.query(host, self.queries.replica_on(host, group)).await {
                responding.insert(host);
                has_leader |= status.leader.is_some();
            }
        }
        // A status names the leader for a lease after its quorum is gone.
        if has_leader && self.has_quorum(group, plan.clone(), self.client.setup.options.lease).await {
            return Ok(None);
        }

        let mut reports = BTreeMap::new();
        let mut silent = BTreeMap::new();
        let mut survivors = Vec::new();
        for (replica_id, host) in self.hosted_replicas(plan) {
            match backoff.query(host, self.report_on(host, group, replica_id)).await {
                Ok(report) => {
                    let log = report.log.clone();
                    survivors.push(SurvivingReplica { host, replica_id, log, is_empty: report.is_empty });
                    reports.insert(replica_id, report);
                }
                Err(QueryError::Refused(error)) => return Err(format!("node {host}: {error}")),
                Err(error) if responding.contains(&host) => {
                    return Err(format!("node {host} does not report its log ({error})"));
                }
                Err(error) => drop(silent.insert(replica_id, (host, error))),
            }
        }
        if has_winner(&reports, |replica_id| silent.contains_key(replica_id)) {
            return Ok(None);
        }

        survivors.sort_by_key(|survivor| Reverse((survivor.log.last, survivor.log.is_whole)));
        // A member that is down may have the newest log, and a membership that no other replica knows.
        let Some((host, error)) = silent.values().next() else { return Ok(Some(survivors)) };
        let voters = match survivors.first().filter(|newest| newest.log.last.is_some()) {
            Some(newest) => newest.log.members.voters.clone(),
            None => vec![plan.replica_ids_of(&plan.placement.voters)],
        };
        let may_vote = |replica_id: &ReplicaId| {
            reports.get(replica_id).map_or(silent.contains_key(replica_id), |report| report.may_vote)
        };
        if is_quorum(&voters, may_vote) {
            return Ok(None);
        }
        Err(format!("node {host}: {error}; start it, or remove it with `member remove --force`"))
    }

    /// Whether a quorum confirms a leader of this generation of a group in time.
    pub(crate) async fn has_quorum(&self, group: GroupId, plan: Arc<GroupPlan>, within: Duration) -> bool {
        let read = LeaderCall::ReadIndex { by_lease: false };
        let mut budget = self.client.retry_budget(within);
        matches!(self.client.call(group, plan, &read, &mut budget).await, Ok(CallOutcome::Index(_)))
    }

    /// The replicas whose data directory a member has, each with that member.
    fn hosted_replicas(&self, plan: &GroupPlan) -> impl Iterator<Item = (ReplicaId, NodeId)> + Send {
        plan.replica_ids
            .iter()
            .filter_map(|replica_id| Some((*replica_id, self.client.hosting_node(replica_id.node)?)))
    }

    // --- The queries of a recovery: the side that asks.

    async fn report_on(
        &self,
        node: NodeId,
        group: GroupId,
        replica_id: ReplicaId,
    ) -> Result<ReplicaReport, QueryError> {
        self.queries.query_with_retries(node, table::Report(table::Survivor { group, replica_id })).await
    }

    /// A snapshot of the state that a node builds from all that it stores for a replica.
    async fn rebuilt_on(
        &self,
        node: NodeId,
        group: GroupId,
        replica_id: ReplicaId,
    ) -> Result<(Rebuilt, StateBytes), QueryError> {
        self.queries.fetch(node, table::Rebuilt(table::Survivor { group, replica_id })).await
    }

    /// The encoded [`Remains`](merge::Remains) of a replica on a node.
    async fn remains_on(
        &self,
        node: NodeId,
        group: GroupId,
        replica_id: ReplicaId,
    ) -> Result<StateBytes, QueryError> {
        Ok(self.queries.fetch(node, table::Remains(table::Survivor { group, replica_id })).await?.1)
    }

    // --- The side that responds.

    /// Reports on a replica that this node hosts.
    async fn report_here(&self, group: GroupId, replica_id: ReplicaId) -> Result<ReplicaReport, GroupError> {
        let (plan, stored) = self.stored_replica(group, replica_id).await?;
        let status = self.client.request(|caller| DriverRequest::GroupStatus(replica_id.since, caller)).await;
        if self.client.requests.is_closed() {
            return Err(self.client.stopped());
        }

        let restored = self.client.catalog.lock().plans.restored;
        // `create_from` was interrupted. It may have left a snapshot, which no replica has ever used.
        let awaits_seed = replica_id.since >= restored
            && status.as_ref().is_some_and(|it| it.illness == Some(HealthProblem::NoReplica));
        let may_vote = match status.as_ref().map(|status| &status.illness) {
            // `create_from` may be about to store the first state.
            Some(Some(HealthProblem::NoReplica)) => is_unfinished(&plan) && replica_id.since >= restored,
            Some(Some(HealthProblem::Damaged { .. })) => false,
            Some(_) => true,
            // The driver has not opened or created it yet.
            None => {
                replica_id.node == stored.setup.node || stored.setup.log.group(replica_id.since).is_some()
            }
        };

        let log = self.client.on_blocking_thread(group, move || stored.log_end()).await?;
        // A replica that has stopped may have had more than can be read.
        let is_sound = |status: GroupStatus| {
            matches!(status.illness, Some(HealthProblem::NoReplica | HealthProblem::NoLeader) | None)
        };
        let is_empty =
            awaits_seed || log.last.is_none() && log.stored_end == 0 && status.is_none_or(is_sound);
        Ok(ReplicaReport { may_vote, is_empty, awaits_seed, log })
    }

    /// Builds the state of a replica that this node hosts.
    async fn rebuilt_here(
        &self,
        group: GroupId,
        replica_id: ReplicaId,
    ) -> Result<(Rebuilt, StateBytes), GroupError> {
        let (_, stored) = self.stored_replica(group, replica_id).await?;
        self.client.on_blocking_thread(group, move || stored.rebuild()).await
    }

    /// The encoded [`Remains`](merge::Remains) of a replica that this node hosts.
    async fn remains_here(&self, group: GroupId, replica_id: ReplicaId) -> Result<StateBytes, GroupError> {
        let (_, stored) = self.stored_replica(group, replica_id).await?;
        self.client
            .on_blocking_thread(group, move || {
                stored.remains()?.encode(stored.setup.spool()).map_err(StateError::of_file)
            })
            .await
    }

    async fn stored_replica(
        &self,
        group: GroupId,
        replica_id: ReplicaId,
    ) -> Result<(Arc<GroupPlan>, StoredReplica), GroupError> {
        let plan = self.client.fresh_plan(group, &self.client.budget()).await?;
        if !plan.replica_ids.contains(&replica_id) {
            return Err(GroupError::NotHere { group, nodes: plan.placement.nodes().collect() });
        }

        let setup = self.client.setup.clone();
        let key = replica_id.since;
        let initial_members = plan.initial_members.clone();
        let running =
            self.client.request(|reader| DriverRequest::ReadIfLoaded(key, reader)).await.and_then(Result::ok);
        Ok((plan, StoredReplica { setup, group, key, initial_members, running }))
    }
}

/// Whether a group is created from a state, and may never have reached a placement. Its first replica stays in the plan until then.
///
/// A later move of a group that still has this replica looks the same. So this is no proof that the group lacks a state.
pub(crate) fn is_unfinished(plan: &GroupPlan) -> bool {
    plan.is_seeded
        && plan.is_moving
        && plan
            .initial_members
            .voters
            .iter()
            .flatten()
            .all(|replica_id| plan.replica_ids.contains(replica_id))
}

/// Whether none of these replicas has ever had a state.
///
/// A replica whose data is lost completely cannot report that. But it can have got a state only from the initial voter. So it had none if
/// that voter still waits for its own. Otherwise, an interrupted recovery could not be completed after the loss of an empty learner.
fn are_stateless(plan: &GroupPlan, reports: &BTreeMap<ReplicaId, ReplicaReport>) -> bool {
    let awaits_seed = is_unfinished(plan)
        && reports
            .iter()
            .any(|(replica_id, report)| report.awaits_seed && is_initial_voter(plan, replica_id));
    reports.values().all(|ReplicaReport { is_empty, log, .. }| {
        *is_empty || awaits_seed && log.last.is_none() && log.stored_end == 0
    })
}

fn is_initial_voter(plan: &GroupPlan, replica_id: &ReplicaId) -> bool {
    plan.initial_members.voters.iter().any(|voters| voters.contains(replica_id))
}

/// Whether a replica can win an election if all that may vote return: a voter grants its vote unless its own log is newer (section
/// 3.6.1). Where a log is not known to its end, the vote counts as granted.
fn has_winner(reports: &BTreeMap<ReplicaId, ReplicaReport>, is_silent: impl Fn(&ReplicaId) -> bool) -> bool {
    // A learner may have the newest log, but never campaigns. A former voter does while another replica still asks for its vote.
    let campaigns = |replica_id: &ReplicaId| {
        reports
            .values()
            .flat_map(|report| &report.log.members.voters)
            .any(|voters| voters.contains(replica_id))
    };
    reports.iter().filter(|(replica_id, candidate)| candidate.may_vote && campaigns(replica_id)).any(
        |(_, candidate)| {
            let grants = |voter: &ReplicaReport| {
                voter.may_vote && (voter.log.last <= candidate.log.last || !candidate.log.is_whole)
            };
            is_quorum(&candidate.log.members.voters, |replica_id| {
                reports.get(replica_id).map_or(is_silent(replica_id), grants)
            })
        },
    )
}

/// Whether the voters that count can elect a leader. Without a voter set, nothing proves that they cannot.
fn is_quorum(voters: &[BTreeSet<ReplicaId>], counts: impl Fn(&ReplicaId) -> bool) -> bool {
    voters.is_empty() || Membership::new(voters.to_vec(), []).is_quorum(Quorum::Election, counts)
}

impl Query for table::Report {
    type Response = ReplicaReport;

    fn to_wire(self) -> FleetQuery {
        FleetQuery::Report(self)
    }

    async fn answer(self, client: &TimedClient) -> Result<Self::Response, GroupError> {
        Recovery::new(client).report_here(self.0.group, self.0.replica_id).await
    }
}

impl StateQuery for table::Rebuilt {
    type Head = Rebuilt;

    fn to_wire(self) -> FleetQuery {
        FleetQuery::Rebuilt(self)
    }

    async fn answer(self, client: &TimedClient) -> Result<(Self::Head, StateBytes), GroupError> {
        Recovery::new(client).rebuilt_here(self.0.group, self.0.replica_id).await
    }
}

impl StateQuery for table::Remains {
    type Head = ();

    fn to_wire(self) -> FleetQuery {
        FleetQuery::Remains(self)
    }

    async fn answer(self, client: &TimedClient) -> Result<(Self::Head, StateBytes), GroupError> {
        let remains = Recovery::new(client).remains_here(self.0.group, self.0.replica_id).await?;
        Ok(((), remains))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::model::entry::{GroupMembership, LeaderId};

    fn replica_id(node: NodeId) -> ReplicaId {
        ReplicaId { node, since: 1 }
    }

    /// Whether one of the replicas can be elected. Each has a node, a last index and the voters that it knows.
    fn elects(replicas: &[(NodeId, u64, &[&[NodeId]])], silent: &[NodeId]) -> bool {
        let report = |(node, index, voters): &(NodeId, u64, &[&[NodeId]])| {
            let voters = voters.iter().map(|nodes| nodes.iter().copied().map(replica_id).collect()).collect();
            let last = Some(LogId::new(LeaderId { term: 1, node_id: replica_id(1) }, *index));
            let log = LogEnd {
                last,
                members: GroupMembership { voters, ..GroupMembership::default() },
                stored_last: last,
                stored_end: index + 1,
                has_lost_records: false,
                is_whole: true,
            };
            (replica_id(*node), ReplicaReport { may_vote: true, is_empty: false, awaits_seed: false, log })
        };
        let reports: BTreeMap<_, _> = replicas.iter().map(report).collect();
        has_winner(&reports, |replica_id| silent.contains(&replica_id.node))
    }

    #[test]
    fn a_quorum_may_return_only_if_a_replica_can_win_with_the_voters_that_it_knows() {
        let (old, joint): (&[&[NodeId]], &[&[NodeId]]) = (&[&[1, 2, 3]], &[&[1, 2, 3], &[1, 4, 5]]);
        assert!(elects(&[(2, 7, old), (3, 5, old)], &[]));
        assert!(!elects(&[(2, 7, old), (4, 7, old), (5, 7, old)], &[]), "learners do not vote");
        assert!(elects(&[(2, 7, old)], &[3]), "a member that is down may return");
        assert!(!elects(&[(2, 8, joint), (3, 7, old)], &[]), "node 2 rejects the shorter log");
        assert!(elects(&[(2, 8, joint), (3, 7, old), (4, 7, old)], &[5]));
        let (moving, moved): (&[&[NodeId]], &[&[NodeId]]) = (&[&[2], &[3]], &[&[3]]);
        assert!(!elects(&[(1, 8, moved), (3, 7, moving)], &[]), "only the learner knows the last membership");
        assert!(elects(&[(2, 8, moved), (3, 7, moving)], &[]));
    }
}
