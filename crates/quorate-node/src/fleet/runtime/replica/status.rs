//! The status and the health problem of one replica. Both are computed on request, so an idle replica does no work for them.
//!
//! The driver asks within a step, which first replays the coalesced heartbeats. Otherwise a quiesced replica would seem to have no leader.

use std::time::Duration;

use quorate_core::log::next_index;
use quorate_core::quorum::majority;
use quorate_core::{Mode, Time};

use super::calls::WAITING_MAX;
use super::snapshot_building::BuildPhase;
use super::{GroupReplica, is_recent};
use crate::api::member::NodeId;
use crate::fleet::model::entry::Key;
use crate::fleet::model::types::{FleetStatus, GroupLoad, GroupStatus, HealthProblem};
use crate::fleet::runtime::context::{DriverContext, Setup};
use crate::fleet::runtime::reclaim::StoredReplica;
use crate::leadership::eligibility::STALL_TIMEOUTS;
use crate::leadership::{CatchUpSample, LagPosition};
use crate::state::checks::audit::Audited as _;

/// The commands that a replica accepts as the leader.
#[derive(Default)]
pub(crate) struct WriteRate {
    /// Since the last measurement.
    count: u32,
    per_minute: u32,
}

impl WriteRate {
    pub(super) fn count(&mut self) {
        self.count = self.count.saturating_add(1);
    }

    /// Ends a measurement that has lasted for `time`, and begins the next one.
    pub(crate) fn measure(&mut self, time: Duration) {
        let per_minute = u128::from(self.count) * 60_000 / time.as_millis().max(1);
        *self = Self { count: 0, per_minute: u32::try_from(per_minute).unwrap_or(u32::MAX) };
    }
}

impl GroupReplica {
    pub(crate) fn is_loading(&self) -> bool {
        self.loading.is_pending()
    }

    pub(crate) fn has_applied(&self, index: u64) -> bool {
        index < self.applied_end()
    }

    fn applied_end(&self) -> u64 {
        self.loading.applied_end(&self.core, &self.machine)
    }

    /// The size of the newest snapshot, or of the state on disk.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshots.bytes(&self.machine)
    }

    /// The size that the state reports. Until it is loaded, that of its snapshot.
    pub(crate) fn memory_bytes(&self) -> Option<u64> {
        let bytes = self.machine.application().memory_bytes()?;
        Some(if self.loading.is_pending() && self.machine.on_disk().is_none() {
            bytes.max(self.snapshots.file_bytes())
        } else {
            bytes
        })
    }

    /// `None` while the state cannot be measured.
    pub(crate) fn stored(&self, setup: &Setup) -> Option<StoredReplica> {
        if self.loading.is_pending() || self.job.busy_since().is_some() {
            return None;
        }
        let bytes = self.snapshot_bytes().saturating_add(setup.log.bytes_of(self.key()));
        Some(StoredReplica { key: self.key(), applied_end: self.applied_end(), bytes })
    }

    pub(crate) fn awaits_checkpoint(&self) -> bool {
        self.snapshots.phase() == BuildPhase::Checkpoint
    }

    pub(crate) fn has_campaign_permit(&self) -> bool {
        self.elections.has_permit()
    }

    pub(crate) fn awaits_campaign_permit(&self) -> bool {
        self.elections.awaits_permit()
    }

    /// Adds this replica to the counts, and returns what is wrong with it.
    pub(crate) fn count(
        &self,
        context: &mut DriverContext,
        status: &mut FleetStatus,
    ) -> Option<HealthProblem> {
        if self.leads() {
            let has_quorum = self.core.lease_is_valid(context.now);
            status.leading += 1;
            status.leading_without_quorum += usize::from(!has_quorum);
            status.under_replicated += usize::from(has_quorum && self.is_under_replicated(context));
            status.without_successor += usize::from(has_quorum && self.lacks_successor(context));
            self.count_lag(context.now, status);
        }
        status.unapplied_entries += self.unapplied_entries();
        status.without_leader += usize::from(self.leader(context.now).is_none());
        status.moving += usize::from(self.is_moving());
        status.resting += usize::from(self.is_quiesced(context));
        self.problem(context)
    }

    pub(crate) fn size_and_writes(&self, context: &DriverContext) -> GroupLoad {
        // A state on disk includes what its entries have written.
        let is_on_disk = self.machine.on_disk().is_some();
        let log_bytes = if is_on_disk { 0 } else { context.setup.log.bytes_of(self.key()) };
        GroupLoad {
            id: self.group,
            bytes: self.snapshot_bytes().saturating_add(log_bytes),
            writes_per_minute: self.writes.per_minute.into(),
        }
    }

    pub(crate) fn status(&self, context: &DriverContext) -> GroupStatus {
        let members = &self.core.effective_membership().membership;
        GroupStatus {
            id: self.group,
            generation: self.generation,
            leader: self.leader(context.now),
            term: self.core.vote().leader_id.term,
            voters: members.voters().iter().map(|replica_id| replica_id.node).collect(),
            learners: members.learners().iter().map(|replica_id| replica_id.node).collect(),
            is_moving: self.is_moving(),
            last_index: self.core.log().last().map(|id| id.index),
            committed: self.core.committed().map(|id| id.index),
            applied: self.applied_end().checked_sub(1),
            log_bytes: context.setup.log.bytes_of(self.key()),
            snapshot_bytes: self.snapshot_bytes(),
            deduplication_bytes: self.machine.deduplication_bytes(),
            // `Group::status` adds these, also for a replica that has stopped.
            skipped: Vec::new(),
            illness: self.problem(context),
        }
    }

    fn unapplied_entries(&self) -> u64 {
        next_index(self.core.committed()).saturating_sub(self.applied_end())
    }

    /// On a leader: raises the lag of each follower's node to that in this group.
    ///
    /// A replica that a move adds begins with nothing. While many groups move, one after the other, their target would seem to lag all
    /// the time.
    fn count_lag(&self, now: Time, status: &mut FleetStatus) {
        for (id, progress) in self.core.leading().into_iter().flat_map(|leader| leader.peers()) {
            let is_arriving = self.plan.as_ref().is_some_and(|plan| plan.is_added(id));
            if !is_arriving && is_recent(&self.core, now, progress.acked_time()) {
                let lag = self.core.log().next_index().saturating_sub(next_index(progress.matched()));
                let greatest = status.lag_entries.entry(id.node).or_default();
                *greatest = lag.max(*greatest);
            }
        }
    }

    /// On a leader: whether too few other voters respond to elect a leader, although the group has enough of them.
    fn lacks_successor(&self, context: &DriverContext) -> bool {
        let away = Vec::from_iter(self.members_away(context));
        if away.is_empty() {
            return false;
        }
        let voters = self.core.effective_membership().membership.voters();
        let others = voters.iter().filter(|voter| **voter != self.replica_id());
        let responding = others.clone().filter(|voter| !away.contains(&voter.node));
        (responding.count() + 1..=others.count()).contains(&majority(voters.len()))
    }

    fn is_moving(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| plan.is_moving)
    }

    fn leader(&self, now: Time) -> Option<NodeId> {
        let is_there = self.core.lease_is_valid(now) || is_recent(&self.core, now, self.core.leader_heard());
        let leader = self.core.leader()?;
        is_there.then_some(leader.node)
    }

    fn problem(&self, context: &DriverContext) -> Option<HealthProblem> {
        let now = context.now;
        let entries = self.unapplied_entries();
        if self.machine.lacks_space() {
            Some(HealthProblem::NoSpace { node: context.setup.node })
        } else if self.is_loading() {
            Some(HealthProblem::ApplyLags { entries })
        } else if self.leader(now).is_none() {
            Some(HealthProblem::NoLeader)
        } else if let Some(node) = self.space().node_without_space(context) {
            Some(HealthProblem::NoSpace { node })
        } else if entries >= WAITING_MAX / 2
            || self.job.busy_since().is_some() && !is_recent(&self.core, now, self.job.busy_since())
        {
            // The backlog is at least half of that at which a leader refuses commands, or one job of the state machine has lasted a lease.
            Some(HealthProblem::ApplyLags { entries })
        } else if self.leading.next_wake().is_some_and(|timer| timer.is_overdue(context.main.time.estimate()))
        {
            Some(HealthProblem::TimersOverdue)
        } else if context.is_stalled && self.leads() {
            Some(HealthProblem::MemberAway { node: context.setup.node })
        } else if let Some(node) = self.members_away(context).next() {
            Some(HealthProblem::MemberAway { node })
        } else if let Some(node) = self.member_falling_behind(context) {
            Some(HealthProblem::FallsBehind { node })
        } else if self.snapshots.quota_bytes(&self.machine) > context.setup.limits.group_bytes {
            // This comes last, because a restore may replace such a group. It must not hide a fault that the new group would meet too.
            Some(HealthProblem::OverQuota)
        } else {
            None
        }
    }

    fn member_falling_behind(&self, context: &DriverContext) -> Option<NodeId> {
        let timeout = self.core.options().election_timeout_max;
        let mut members = self.catch_up_samples(context.now).map(|(member, _)| member);
        members.find(|member| context.catch_up.falls_behind(member, timeout)).map(|(_, node)| node)
    }

    /// On a leader: the followers that respond, and lack entries.
    pub(crate) fn catch_up_samples(&self, now: Time) -> impl Iterator<Item = ((Key, NodeId), CatchUpSample)> {
        let last_index = self.core.log().last().map(|id| id.index);
        let peers = self.core.leading().into_iter().flat_map(|leader| leader.peers());
        peers.filter_map(move |(id, progress)| {
            let matched = progress.matched().map(|id| id.index);
            let lags = matched < last_index && is_recent(&self.core, now, progress.acked_time());
            lags.then_some(((self.key(), id.node), CatchUpSample { last_index, matched }))
        })
    }

    fn is_under_replicated(&self, context: &DriverContext) -> bool {
        context.links.own_disk_hangs
            || self.members_away(context).next().is_some()
            || self.leading.peer_without_space().is_some()
    }

    /// The members that are away, if this replica leads with a quorum. Otherwise the fault may be its own.
    pub(crate) fn replaceable(&self, context: &DriverContext) -> Vec<NodeId> {
        if !self.core.lease_is_valid(context.now) {
            return Vec::new();
        }
        self.members_away(context).collect()
    }

    /// On a leader: the members that do not respond, whose disks hang, or whose logs stand still.
    fn members_away(&self, context: &DriverContext) -> impl Iterator<Item = NodeId> {
        let peers = self.core.leading().into_iter().flat_map(|leader| leader.peers());
        let silent = peers.filter(|(id, progress)| {
            !is_recent(&self.core, context.now, progress.acked_time()) || context.links.health(id.node).hangs
        });
        let time = self.core.options().election_timeout_max.saturating_mul(STALL_TIMEOUTS);
        let stalled = self
            .lag_positions()
            .filter(move |position| context.lagging.has_lasted(&(self.key(), *position), time));
        silent.map(|(id, _)| id.node).chain(stalled.map(|position| position.id))
    }

    /// On a leader: the followers that lack entries, and wait neither for a snapshot nor for disk space. Both may take long.
    pub(crate) fn lag_positions(&self) -> impl Iterator<Item = LagPosition> {
        let peers = self.core.leading().into_iter().flat_map(|leader| leader.peers());
        let behind = peers.filter(|(id, progress)| {
            progress.matched() < self.core.log().last()
                && progress.mode() != Mode::Snapshot
                && !self.leading.lacks_space(**id)
        });
        let term = self.core.vote().leader_id.term;
        behind.map(move |(id, progress)| LagPosition {
            id: id.node,
            term,
            matched: progress.matched().map(|id| id.index),
        })
    }
}
