//! Limits the commands that this node's callers have in flight, and gives each its request number.

use std::collections::{BTreeMap, BTreeSet};

use super::FleetClient;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::GroupId;

/// The commands of this node's callers that have no result yet.
#[derive(Default)]
pub(super) struct CommandsInFlight {
    last_number: u64,
    all: Load,
    groups: BTreeMap<GroupId, GroupInFlight>,
}

#[derive(Default)]
struct GroupInFlight {
    load: Load,
    /// The request numbers of the commands.
    numbers: BTreeSet<u64>,
}

#[derive(Default, Clone, Copy)]
struct Load {
    commands: usize,
    bytes: usize,
}

/// A command in flight, until this is dropped.
pub(super) struct CommandPermit<'a> {
    client: &'a FleetClient,
    group: GroupId,
    pub(super) number: u64,
    /// The lowest request number of the group that was in flight at the admission.
    pub(super) floor: u64,
    bytes: usize,
}

impl FleetClient {
    /// The number of commands of this node's callers that have no result yet.
    pub(crate) fn commands_in_flight(&self) -> usize {
        self.in_flight.lock().all.commands
    }

    /// Admits a command if its group has less in flight than all groups leave free. So a stuck group takes at most about half of the
    /// remaining capacity, and other groups can still propose.
    pub(super) fn admit(&self, group: GroupId, bytes: usize) -> Result<CommandPermit<'_>, GroupError> {
        let CommandsInFlight { last_number, all, groups } = &mut *self.in_flight.lock();
        let own = groups.get(&group).map_or(Load::default(), |own| own.load);
        if all.commands + own.commands >= self.limits.in_flight
            || all.bytes + own.bytes + bytes > self.limits.in_flight_bytes
        {
            return Err(GroupError::Overloaded { group });
        }

        let GroupInFlight { load: own, numbers } = groups.entry(group).or_default();
        for load in [all, own] {
            load.commands += 1;
            load.bytes += bytes;
        }

        *last_number += 1;
        numbers.insert(*last_number);
        let floor = numbers.first().copied().unwrap_or(0);
        Ok(CommandPermit { client: self, group, number: *last_number, floor, bytes })
    }
}

impl Drop for CommandPermit<'_> {
    fn drop(&mut self) {
        let CommandsInFlight { all, groups, .. } = &mut *self.client.in_flight.lock();
        let Some(GroupInFlight { load: own, numbers }) = groups.get_mut(&self.group) else { return };
        for load in [all, own] {
            load.commands -= 1;
            load.bytes -= self.bytes;
        }

        numbers.remove(&self.number);
        if numbers.is_empty() {
            groups.remove(&self.group);
        }
    }
}
