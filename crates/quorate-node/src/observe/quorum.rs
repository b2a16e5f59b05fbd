//! Whether the cluster can commit, and whether it could elect another leader. In a fleet, that is about the catalog.
//!
//! The status and the alarms use this. It applies the quorum rule to the voters that respond, and considers their health: a voter whose
//! disk hangs, or whose link loses large packets, may answer heartbeats, but stores no entry.

use std::collections::BTreeSet;

use quorate::RaftMetrics;
use quorate_core::quorum::majority;

use crate::api::member::NodeId;
use crate::api::status::QuorumStatus;
use crate::cluster::health::HealthConditions;
use crate::cluster::health::HealthGrade;
use crate::leadership::eligibility::STALL_TIMEOUTS;
use crate::main_group::MainGroup;
use crate::observe::explain::{explain, needs};
use crate::state::records::quorums::{Quorums, Rule};
use crate::state::records::raft_types::NodeConfig;

/// The quorums as known to this node. Only the leader knows which voters respond.
pub(crate) fn status(group: &MainGroup, metrics: &RaftMetrics<NodeConfig>) -> QuorumStatus {
    let membership = metrics.membership_config.membership();
    let settings = group.local.state().members().settings.clone();
    let mut status = QuorumStatus {
        rule: settings.rule,
        needs: membership.rules().map(|rule| needs(&rule)).collect(),
        attributes: settings.members,
        running: group.reports.knowledge().reports.into_keys().collect(),
        ..QuorumStatus::default()
    };
    if metrics.state.is_leader() {
        let (quorums, silent) = (Quorums::of(membership), group.leadership.silent(metrics));
        let is_confirmed = group.leadership.confirmed(metrics).is_some();
        status.can_commit = Some(
            is_confirmed
                && quorums.can_commit(|id| !silent.contains(id))
                && group.eligibility.commit_obstacle().is_none(),
        );
        status.could_elect = Some(has_successor(group, &quorums, &silent));
        let stalled = group.leadership.stalled(metrics, STALL_TIMEOUTS);
        let counts = |id| {
            !silent.contains(&id)
                && !stalled.contains(&id)
                && !group.links.is_broken(id)
                && group.eligibility.conditions_of(id).votes()
        };
        let spare = |rule| {
            let Rule::Majority(voters) = rule else { return None };
            Some(voters.iter().filter(|id| counts(**id)).count().saturating_sub(majority(voters.len())))
        };
        status.spare_voters = membership.rules().map(spare).min().flatten();
    }
    status
}

/// Whether the voters without this leader, the silent ones and those with a broken link could elect another leader.
pub(super) fn has_successor(group: &MainGroup, quorums: &Quorums, silent: &BTreeSet<NodeId>) -> bool {
    could_elect(quorums, |id| {
        (id != group.local.id() && !silent.contains(&id) && !group.links.is_broken(id))
            .then(|| group.eligibility.conditions_of(id))
    })
}

/// Says in words which losses the groups of a fleet and the present voters survive.
pub(crate) fn explained(group: &MainGroup) -> Vec<String> {
    let of_groups = group.local.placements().map(|placements| {
        let metrics = group.local.metrics();
        let silent =
            if metrics.state.is_leader() { group.leadership.silent(&metrics) } else { BTreeSet::new() };
        placements.explain(&group.local.state().members(), &silent)
    });
    let spare_voters = status(group, &group.local.metrics()).spare_voters;
    of_groups.into_iter().flatten().chain(explained_voters(group, spare_voters)).collect()
}

/// Says in words which losses the present voters survive. Takes some time with many voters.
pub(crate) fn explained_voters(group: &MainGroup, spare_voters: Option<usize>) -> Vec<String> {
    let members = group.local.state().members();
    let (settings, voters) = (&members.settings, members.membership.voter_ids().collect());
    let rules: Vec<Rule> = members.membership.membership().rules().collect();
    let is_unfinished = rules.last().is_some_and(|rule| settings.rule_for(&voters).as_ref() != Ok(rule));
    // In a fleet, these voters hold only the catalog. Their quorum says nothing about the data of the groups.
    let has_groups = group.local.placements().is_some();
    let mut lines = explain(if has_groups { "catalog" } else { "cluster" }, rules, |id| settings.of(id).zone);
    if has_groups {
        lines.insert(0, "The rest is about the catalog, which lists the groups and the members.".to_owned());
        lines.extend(spare_voters.map(|count| format!("That holds while all voters are healthy. Further failures that the catalog survives now: {count}.")));
    }
    if is_unfinished {
        lines.push(format!(
            "The quorum rule {} was set, but is not in force yet. If that takes long, an alarm of the leader says why.",
            settings.rule
        ));
    }
    lines
}

/// Whether enough voters would vote, and one of them could lead. `conditions_of` returns `None` for a voter that is missing.
pub(super) fn could_elect(
    quorums: &Quorums,
    conditions_of: impl Fn(NodeId) -> Option<HealthConditions>,
) -> bool {
    let voting = |id: NodeId| conditions_of(id).filter(HealthConditions::votes);
    quorums.can_elect(|id| voting(*id).is_some())
        && quorums
            .voters()
            .into_iter()
            .filter_map(voting)
            .any(|conditions| conditions.grade() > HealthGrade::Unable)
}
