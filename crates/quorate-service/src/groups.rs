//! JSON types of the routes for [many groups](crate::Service::fleet).

pub(crate) mod scope;

use std::collections::BTreeMap;

use quorate_node::NodeId;
use quorate_node::fleet::{Balancing, FleetStatus, FleetSurvey, GroupId, Origin, Placement, SavedGroup};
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
    /// Up to 100 unhealthy groups of the whole cluster, worst first.
    pub ill: Vec<UnhealthyGroup>,
    /// Whether there are more.
    pub has_more: bool,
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
}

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
        let (without_quorum, under_replicated) = (survey.without_quorum(), survey.under_replicated());
        let FleetSurvey { groups, mut nodes, unseen_count, unseen, .. } = survey;
        let mut has_more = unseen_count > unseen.len();
        // `None` sorts first, as the worst problem: no replica responds.
        let mut unhealthy: BTreeMap<_, Vec<NodeId>> =
            unseen.into_iter().map(|id| ((None, id), Vec::new())).collect();
        for (node, status) in &mut nodes {
            has_more |= status.ill_count > status.ill.len();
            for group in std::mem::take(&mut status.ill) {
                unhealthy.entry((group.illness, group.id)).or_default().push(*node);
            }
        }
        has_more |= unhealthy.len() > UNHEALTHY_MAX;
        let unhealthy = unhealthy.into_iter().take(UNHEALTHY_MAX).map(|((problem, id), nodes)| {
            let unseen = || "no node with a replica responds; start one, or if all are lost, see Quorate's docs/how-to/groups.md#recover-groups-without-a-quorum".to_owned();
            UnhealthyGroup { id, nodes, text: problem.map_or_else(unseen, |problem| problem.to_string()) }
        });
        Self { groups, without_quorum, under_replicated, nodes, ill: unhealthy.collect(), has_more }
    }
}
