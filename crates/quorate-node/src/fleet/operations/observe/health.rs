//! Counts the groups of a cluster that lack a quorum or a copy, and explains which node failures the groups survive.

use std::collections::BTreeSet;

use quorate_core::quorum;

use super::survey::{FleetSurvey, Surveys};
use crate::api::error::{GROUPS_NAMED_MAX, Groups};
use crate::api::member::NodeId;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::locations::hosting_node;
use crate::fleet::model::catalog::{Catalog, GroupPlan};
use crate::fleet::model::types::GroupId;
use crate::observe::quorum::explained_voters;
use crate::state::records::raft_types::KnownMembers;

/// How close a group is to the loss of its quorum, judged by its placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tolerance {
    NoQuorum,
    /// The failure of one node can end its quorum.
    NoSpareVoter,
    /// The catalog does not know which voters count at present.
    Moving,
    AnyOneNode,
}

impl FleetSurvey {
    /// Groups that cannot commit: no member that responded leads them with a quorum. This includes groups without any running
    /// replica, and groups in an election.
    pub fn without_quorum(&self) -> usize {
        let led = self.nodes.values().map(|node| node.leading.saturating_sub(node.leading_without_quorum));
        // Members answer at different moments, so two of them may count the same group.
        self.groups.saturating_sub(led.fold(0, usize::saturating_add))
    }

    /// Groups that have a quorum, and a replica that is missing, does not respond, or has no space.
    pub fn under_replicated(&self) -> usize {
        let counted = self.nodes.values().map(|node| node.under_replicated).fold(0, usize::saturating_add);
        counted.min(self.groups)
    }

    /// The counts that are not zero, as phrases.
    pub(crate) fn problems(&self) -> Vec<String> {
        let counts =
            [("without a quorum", self.without_quorum()), ("that lack a copy", self.under_replicated())];
        let found = counts.into_iter().filter(|(_, count)| *count > 0);
        found.map(|(what, count)| format!("groups {what}: {count} of {}", self.groups)).collect()
    }
}

/// Surveys the members, and explains which failures the groups and the catalog survive.
pub(crate) async fn explain_quorum(client: &TimedClient) -> Vec<String> {
    let inner = client.inner().clone();
    let catalog = client.catalog.clone();
    let surveys = Surveys::new(client);
    let (survey, (_, quorum)) =
        tokio::join!(surveys.survey(), Box::pin(crate::observe::survey::survey(&inner)));

    let explained = client.setup.host.blocking(move || {
        let members = inner.local.state().members();
        let mut lines = explain(&catalog, &members, |node| survey.nodes.contains_key(&node));
        let problems = survey.problems();
        if !problems.is_empty() {
            lines.insert(0, format!("At present, there are {}.", problems.join("; ")));
        } else if survey.nodes.values().any(|node| node.ill_count > 0) {
            // The leader of a group may not have noticed yet that it lacks a copy.
            lines.insert(
                0,
                "At present, some replicas are unhealthy, and may not count; see `status`.".to_owned(),
            );
        } else if lines.is_empty() && survey.groups > 0 {
            lines.push("Each group survives the loss of any one node.".to_owned());
        }
        lines.extend(explained_voters(&inner, quorum.spare_voters));
        lines
    });
    explained.await.unwrap_or_else(|error| vec![format!("The explanation failed: {error}.")])
}

/// Names the groups that may not survive the loss of one node. Empty if there are none.
pub(crate) fn explain(
    catalog: &Catalog,
    members: &KnownMembers,
    responds: impl Fn(NodeId) -> bool,
) -> Vec<String> {
    let running_on = |node| hosting_node(members, node).filter(|host| responds(*host));
    // The driver needs the catalog in each round, so the lock is held only for the copy.
    let plans = catalog.lock().plans.groups.clone();
    let judged: Vec<_> = plans.iter().map(|(id, plan)| (*id, tolerance(plan, running_on))).collect();
    let line = |kind, before: &str, after: &str| {
        let found = judged.iter().filter(|(_, tolerance)| *tolerance == kind);
        let named: Vec<GroupId> = found.clone().take(GROUPS_NAMED_MAX).map(|(id, _)| *id).collect();
        (!named.is_empty()).then(|| format!("{before} {}{after}.", Groups(found.count() as u64, &named)))
    };
    let lines = [
        line(
            Tolerance::NoQuorum,
            "Too few voters are left for",
            ": start their nodes, or recover the groups",
        ),
        line(
            Tolerance::NoSpareVoter,
            "The loss of one node can stop",
            ": give each at least three voters that respond",
        ),
        line(Tolerance::Moving, "A move is in progress for", ": until it ends, the old voters count too"),
    ];
    lines.into_iter().flatten().collect()
}

/// `running_on` returns the responding member that has the data directory of a node.
fn tolerance(plan: &GroupPlan, running_on: impl Fn(NodeId) -> Option<NodeId>) -> Tolerance {
    if plan.is_moving {
        return Tolerance::Moving;
    }
    let voters = &plan.placement.voters;
    let hosts: Vec<_> = voters.iter().filter_map(|node| running_on(*node)).collect();
    // A member that came back under a new id may run two voters of a group. They fail together.
    let distinct = hosts.iter().collect::<BTreeSet<_>>().len();
    match quorum::majority(voters.len()) {
        majority if hosts.len() < majority => Tolerance::NoQuorum,
        majority if distinct <= majority => Tolerance::NoSpareVoter,
        _ => Tolerance::AnyOneNode,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::model::types::{FleetStatus, Placement};

    #[test]
    fn a_group_needs_a_majority_and_one_more_voter() {
        let judge = |voters: u64, running: u64| {
            let plan = GroupPlan::new(1, Placement::voters(1..=voters).with_learners([0]), None);
            tolerance(&plan, |node| (node <= running).then_some(node))
        };
        for (voters, running) in [(1, 0), (2, 1), (3, 1), (4, 2)] {
            assert_eq!(judge(voters, running), Tolerance::NoQuorum, "{running} of {voters}");
        }
        for (voters, running) in [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)] {
            assert_eq!(judge(voters, running), Tolerance::NoSpareVoter, "{running} of {voters}");
        }
        assert_eq!([judge(3, 3), judge(4, 4), judge(5, 4)], [Tolerance::AnyOneNode; 3]);
        let three = Placement::voters([1, 2, 3]);
        let shared_host = tolerance(&GroupPlan::new(1, three.clone(), None), |node| Some(node.min(2)));
        assert_eq!(shared_host, Tolerance::NoSpareVoter);
        assert_eq!(tolerance(&GroupPlan::new(1, three, Some(1)), Some), Tolerance::Moving);
    }

    #[test]
    fn any_numbers_from_members_give_counts_within_the_groups() {
        let status =
            FleetStatus { leading: usize::MAX, under_replicated: usize::MAX, ..FleetStatus::default() };
        let nodes = [(1, status.clone()), (2, status)].into();
        let survey = FleetSurvey { groups: 5, nodes, ..FleetSurvey::default() };
        assert_eq!((survey.without_quorum(), survey.under_replicated()), (0, 5));
    }
}
