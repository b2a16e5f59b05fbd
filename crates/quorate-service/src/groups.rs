//! JSON types of the routes for [many groups](crate::Service::fleet).

pub(crate) mod scope;

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::NodeId;
use quorate_node::fleet::{
    Balancing, FleetStatus, FleetSurvey, GroupId, GroupMove, GroupRestore, GroupStatus, HealthProblem,
    Impact, Origin, Placement, SavedGroup,
};
use serde::{Deserialize, Serialize};

/// Maximum unhealthy groups in a reply.
const UNHEALTHY_MAX: usize = 100;

/// Maximum size of a piece of a state, in bytes.
pub(crate) const PIECE_BYTES: usize = 1024 * 1024;

/// Response to `GET /v1/groups`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupsReply {
    /// Groups of the cluster.
    pub groups: usize,
    /// Groups that cannot commit, including those without a running replica.
    #[serde(default)]
    pub without_quorum: usize,
    /// Groups that have a quorum, and lack a copy.
    #[serde(default)]
    pub under_replicated: usize,
    /// The totals of each member that responded. Their lists of unhealthy groups are empty.
    pub nodes: BTreeMap<NodeId, FleetStatus>,
    /// Up to 100 unhealthy groups of the whole cluster, worst first. Problems that are usual in a move come after the others, and
    /// [consequences](UnhealthyGroup::is_consequence) come last.
    pub ill: Vec<UnhealthyGroup>,
    /// Whether there are more.
    pub has_more: bool,
    /// The groups on the members that did not respond.
    #[serde(default)]
    pub absent: Impact,
    /// The groups on the members whose disks are full.
    #[serde(default)]
    pub full: Impact,
    /// Groups that have not reached their placement yet.
    #[serde(default)]
    pub moving: usize,
    /// Up to ten of these moves.
    #[serde(default)]
    pub moves: Vec<GroupMove>,
}

/// What is wrong with a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct UnhealthyGroup {
    /// The group.
    pub id: GroupId,
    /// The nodes that say so. Empty if no node with a replica responds.
    pub nodes: Vec<NodeId>,
    /// The cause, and what to do.
    pub text: String,
    /// Whether this only follows from another fault in the reply: from an absent node, a full disk, or an unhealthy replica of the group.
    #[serde(default)]
    pub is_consequence: bool,
    /// Whether the group is being moved, and each new replica has this problem until it has caught up.
    #[serde(default)]
    pub is_usual_in_move: bool,
}

/// What is wrong with a group that no responding node holds.
const UNSEEN: &str = "no node with a replica responds; start one, or if all are lost, see Quorate's docs/how-to/groups.md#recover-groups-without-a-quorum";

/// Request to `/v1/admin/create-groups`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CreateGroups {
    /// A [`GroupSet`](scope::GroupSet).
    pub(crate) ids: String,
    pub(crate) placement: Placement,
}

/// Request to `/v1/admin/move-group`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MoveGroup {
    pub(crate) id: GroupId,
    pub(crate) placement: Placement,
}

/// Response to `GET /v1/balancing`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BalancingReply {
    pub(crate) settings: Balancing,
    /// Groups that the fleet places, and those of them that are moving.
    pub(crate) automatic: u64,
    pub(crate) moving: u64,
    /// The replicas that each drained member still holds.
    pub(crate) drains: BTreeMap<NodeId, Remaining>,
}

/// The replicas on a drained member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Remaining {
    /// They are moving, or will.
    pub(crate) leaving: u64,
    /// Their placements name the member.
    pub(crate) explicit: u64,
    /// Their groups use all other members already.
    pub(crate) without_target: u64,
}

/// Request to `/v1/admin/skip-group-entry`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SkipGroupEntry {
    pub(crate) id: GroupId,
    pub(crate) entry: u64,
}

/// Request to `/v1/admin/remove-group`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RemoveGroup {
    pub(crate) id: GroupId,
    #[serde(default)]
    pub(crate) abandon: bool,
}

/// A piece of a state. All but the last one are sent to `/v1/admin/upload-state`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StatePiece {
    /// A random number, the same for all pieces.
    pub(crate) upload: u64,
    /// Counted from 0.
    pub(crate) number: usize,
    /// In base64.
    pub(crate) data: String,
}

/// Request to `/v1/admin/restore-group`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RestoreGroup {
    pub(crate) origin: Origin,
    pub(crate) group: SavedGroup,
    pub(crate) last: StatePiece,
    /// Left out without options, because a node of release 0.1.5 refuses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) how: Option<GroupRestore>,
}

/// Request to `/v1/admin/release-timers`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReleaseTimers {
    /// Such as `1-100,200`.
    pub(crate) ids: String,
}

/// Request to `/v1/admin/restore-tokens`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RestoreTokens {
    /// In base64.
    #[serde(rename = "annex")]
    pub(crate) metadata: String,
}

impl GroupsReply {
    /// The counts that are not zero, as phrases.
    pub(crate) fn problems(&self) -> Vec<String> {
        let counts = [("without a quorum", self.without_quorum), ("that lack a copy", self.under_replicated)];
        let found = counts.into_iter().filter(|(_, count)| *count > 0);
        found.map(|(what, count)| format!("groups {what}: {count} of {}", self.groups)).collect()
    }
}

impl From<FleetSurvey> for GroupsReply {
    fn from(survey: FleetSurvey) -> Self {
        let ill = unhealthy_groups(&survey);
        let is_cut = |status: &FleetStatus| status.ill_count > status.ill.len();
        let has_more = ill.len() > UNHEALTHY_MAX
            || survey.unseen_count > survey.unseen.len()
            || survey.nodes.values().any(is_cut);

        let (without_quorum, under_replicated) = (survey.without_quorum(), survey.under_replicated());
        let FleetSurvey { groups, mut nodes, absent, full, moving, moves, .. } = survey;
        nodes.values_mut().for_each(|status| status.ill.clear());
        let ill = ill.into_iter().take(UNHEALTHY_MAX).collect();
        Self { groups, without_quorum, under_replicated, nodes, ill, has_more, absent, full, moving, moves }
    }
}

/// The problems of all groups. One that several replicas of a group report is listed once.
fn unhealthy_groups(survey: &FleetSurvey) -> Vec<UnhealthyGroup> {
    let unseen = survey.unseen.iter().map(|id| UnhealthyGroup {
        id: *id,
        nodes: Vec::new(),
        text: UNSEEN.to_owned(),
        is_consequence: survey.absent.without_quorum > 0,
        is_usual_in_move: false,
    });

    let replicas = survey.nodes.iter().flat_map(|(node, status)| status.ill.iter().map(|it| (*node, it)));
    // The report of a leader that stores nothing must not count as its own cause.
    let faulty = replicas.clone().filter(|(node, replica)| {
        ![Some(HealthProblem::NoLeader), Some(HealthProblem::MemberAway { node: *node })]
            .contains(&replica.illness)
    });
    let faulty = BTreeSet::from_iter(faulty.map(|(node, replica)| (replica.id, node)));
    let mut reported = BTreeMap::new();
    for (node, replica) in replicas {
        let Some(problem) = &replica.illness else { continue };
        let group = reported.entry((problem, replica.id)).or_insert_with(|| UnhealthyGroup {
            id: replica.id,
            nodes: Vec::new(),
            text: problem.to_string(),
            is_consequence: is_consequence(replica, survey, &faulty),
            is_usual_in_move: true,
        });
        group.is_usual_in_move &= is_usual_in_move(replica, node);
        group.nodes.push(node);
    }

    // A dead node makes so many groups unhealthy that no other fault would be among the first ones.
    let mut groups = Vec::from_iter(unseen.chain(reported.into_values()));
    groups.sort_by_key(|group| (group.is_consequence, group.is_usual_in_move));
    groups
}

/// `faulty` has the replicas that report a fault of their own, by their group and node.
fn is_consequence(replica: &GroupStatus, survey: &FleetSurvey, faulty: &BTreeSet<(GroupId, NodeId)>) -> bool {
    let (absent, full) = (&survey.absent.nodes, &survey.full.nodes);
    match &replica.illness {
        Some(HealthProblem::NoLeader) => !replica.voters.is_disjoint(absent),
        Some(HealthProblem::MemberAway { node }) => {
            absent.contains(node) || full.contains(node) || faulty.contains(&(replica.id, *node))
        }
        Some(HealthProblem::NoSpace { node }) => full.contains(node) || absent.contains(node),
        _ => false,
    }
}

/// `node` holds the replica.
fn is_usual_in_move(replica: &GroupStatus, node: NodeId) -> bool {
    match replica.illness {
        // A new replica votes only after it has caught up. If a voter has no leader, the move is not the cause.
        Some(HealthProblem::NoLeader) => replica.is_moving && !replica.voters.contains(&node),
        Some(HealthProblem::ApplyLags { .. } | HealthProblem::MemberAway { .. }) => replica.is_moving,
        _ => false,
    }
}
