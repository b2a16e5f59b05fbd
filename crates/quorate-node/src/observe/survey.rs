//! The status of the whole cluster: asks all members for their status in parallel, and merges the responses. It needs no leader, so it
//! works during an outage.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use quorate::metrics::Latencies;
use serde::{Deserialize, Serialize};

use crate::api::member::NodeId;
use crate::api::status::{Buckets, Members, NodeReport, Program, QuorumStatus, Role};
use crate::cluster::calls;
use crate::cluster::health::HealthConditions;
use crate::cluster::messages::SurveyReply;
use crate::main_group::MainGroup;
use crate::observe::node_status::{operations, status};
use crate::observe::quorum::{self, could_elect};
use crate::state::records::quorums::Quorums;

/// Maximum time that a member has to respond.
const REPORT_MAX: Duration = Duration::from_millis(500);

/// The status of all members, as one of them gathered it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The members: as known to the leader if it responded, and otherwise to the node that was asked.
    pub members: Members,
    /// What each member reported, ordered by id. Members that did not respond are missing.
    pub nodes: Vec<NodeReport>,
}

/// The status of all members, and of their quorums.
pub(crate) async fn survey(group: &MainGroup) -> (ClusterStatus, QuorumStatus) {
    let own = report(group);
    let others = own.members.members.iter().filter(|member| member.id != group.local.id());
    let within = group.local.timeouts().scaled(REPORT_MAX);
    let asked = others.map(|other| group.peers.ask::<calls::Report>((other.id, &other.member), (), within));
    let reports = join_all(asked).await;
    let reports: Vec<SurveyReply> = reports.into_iter().flatten().collect();
    let followers = reports.iter().chain([&own]).filter(|report| report.node.status.role != Role::Leader);
    let conditions: BTreeMap<NodeId, HealthConditions> =
        followers.map(|report| (report.node.status.id, report.conditions.clone())).collect();
    let versions = reports.iter().chain([&own]).map(|report| (report.node.status.id, report.version));
    let cluster_version = group.version.status(&versions.collect());
    let (status, mut quorum) = gather(own, reports.into_iter());
    quorum.cluster_version = cluster_version;
    // Only a leader sets `can_commit`. This node may lead without a responding quorum, and then reports the role `Candidate`.
    let has_leader =
        quorum.can_commit.is_some() || status.nodes.iter().any(|node| node.status.role == Role::Leader);
    if !has_leader {
        // Only the link from this node to the leader may be cut. A follower has just heard its leader.
        let has_followers = status.nodes.iter().any(|node| node.status.role == Role::Follower);
        quorum.can_commit = (!has_followers).then_some(false);
    }
    // The leader may not know of these health conditions yet.
    if !has_leader || quorum.could_elect == Some(true) && !conditions.values().all(HealthConditions::votes) {
        let quorums = Quorums::of(group.local.metrics().membership_config.membership());
        quorum.could_elect = Some(could_elect(&quorums, |id| conditions.get(&id).cloned()));
    }
    (status, quorum)
}

/// The status of this node, for its own survey or that of another member.
pub(crate) fn report(group: &MainGroup) -> SurveyReply {
    let metrics = operations(group);
    let (writes, reads) = (buckets(&metrics.writes), buckets(&metrics.reads));
    let quorum = quorum::status(group, &group.local.metrics());
    let node = NodeReport { status: status(group), writes, reads };
    let build = group.local.state().command_types().and_then(|types| types.own_program());
    SurveyReply {
        node,
        members: group.leadership.members(),
        quorum,
        conditions: group.eligibility.own(),
        program: Program { build: build.unwrap_or_default().to_owned(), ..group.program.clone() },
        version: Some(group.version.report()),
    }
}

pub(super) fn buckets(latencies: &Latencies) -> Buckets {
    let mut below = 0_u64;
    let mut buckets = Buckets::new();
    for (bound, count) in latencies.cumulative() {
        let bound = u64::try_from(bound.as_micros()).unwrap_or(u64::MAX);
        buckets.insert(bound, count.saturating_sub(below));
        below = count;
    }
    if let Some(mut last) = buckets.last_entry() {
        let longer = latencies.count().saturating_sub(below);
        *last.get_mut() = last.get().saturating_add(longer);
    }
    buckets
}

/// Combines what the members reported. A former leader may not know yet that it was replaced, so the newest term counts.
fn gather(own: SurveyReply, others: impl Iterator<Item = SurveyReply>) -> (ClusterStatus, QuorumStatus) {
    let (mut members, mut quorum) = (own.members.clone(), own.quorum.clone());
    let mut term = None;
    let mut nodes = Vec::new();
    let mut programs = BTreeMap::new();
    let mut running = BTreeSet::new();
    for SurveyReply { node, members: known, quorum: counted, program, .. } in
        std::iter::once(own).chain(others)
    {
        running.extend(&counted.running);
        if node.status.role == Role::Leader && term < Some(node.status.term) {
            (members, quorum, term) = (known, counted, Some(node.status.term));
        }
        programs.insert(node.status.id, program);
        nodes.push(node);
    }
    nodes.sort_by_key(|node| node.status.id);
    (ClusterStatus { members, nodes }, QuorumStatus { programs, running, ..quorum })
}

#[cfg(test)]
mod tests {
    use quorate::metrics::LatencyHistogram;

    use super::*;

    #[test]
    fn every_latency_is_in_a_bucket() {
        let latencies = LatencyHistogram::default();
        for micros in [1, 10, 11, 1_000, 99_000_000] {
            latencies.record(Duration::from_micros(micros));
        }
        let mut buckets = buckets(&latencies.latencies());
        buckets.retain(|_, count| *count > 0);
        assert_eq!(buckets, Buckets::from([(10, 2), (15, 1), (1_000, 1), (10_000_000, 1)]));
    }
}
