//! How many more bytes each node may take, from the reports of the nodes.
//!
//! A node takes replicas until its groups fill [`TAKES_PERCENT`] of the space that they could use, and gives some up above
//! [`KEEPS_PERCENT`]. With only one mark, a replica would move back as soon as it had left.

use std::collections::BTreeMap;

use crate::api::member::NodeId;
use crate::fleet::model::reports::SpaceReport;
use crate::fleet::model::types::GroupId;

const TAKES_PERCENT: i128 = 80;
const KEEPS_PERCENT: i128 = 90;

/// The space on all nodes, and the sizes of the groups, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct FleetSpace {
    /// What a node may still take, which is negative if it has too much. A node that could take all groups is missing, so that the
    /// planner need not run again for each change of a size.
    pub(super) room: BTreeMap<NodeId, i128>,
    largest: BTreeMap<GroupId, u64>,
    others: u64,
}

impl SpaceReport {
    pub(super) fn is_nearly_full(&self) -> bool {
        self.room_below(KEEPS_PERCENT) < 0
    }

    fn room_below(&self, percent: i128) -> i128 {
        (i128::from(self.used) + i128::from(self.free)) * percent / 100 - i128::from(self.used)
    }
}

impl FleetSpace {
    pub(super) fn of(reports: &BTreeMap<NodeId, SpaceReport>) -> Self {
        let total: i128 = reports.values().map(|report| i128::from(report.used)).sum();
        let rooms = reports.iter().map(|(node, report)| (*node, report.room_below(TAKES_PERCENT)));
        let mut space = Self { room: rooms.filter(|(_, room)| *room <= total).collect(), ..Self::default() };
        for report in reports.values().filter(|_| !space.room.is_empty()) {
            space.others = space.others.max(report.others);
            for &(bytes, group) in &report.largest {
                space.largest.entry(group).and_modify(|known| *known = bytes.max(*known)).or_insert(bytes);
            }
        }
        space
    }

    pub(super) fn fits(&self, group: GroupId, node: NodeId) -> bool {
        self.room.get(&node).is_none_or(|room| *room >= self.size(group))
    }

    /// Accounts for a replica that arrives on a node, or with -1 for one that leaves.
    pub(super) fn add(&mut self, group: GroupId, node: NodeId, count: i128) {
        let bytes = self.size(group) * count;
        self.room.entry(node).and_modify(|room| *room -= bytes);
    }

    fn size(&self, group: GroupId) -> i128 {
        self.largest.get(&group).copied().unwrap_or(self.others).into()
    }
}
