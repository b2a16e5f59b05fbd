//! Lets the leader of a group on disk keep the entries that a member lacks, so that a restart of that member costs no copy of the state.
//!
//! A checkpoint is cheap, so a busy group takes one every few seconds, and would then purge all that a member has just missed. The leader
//! keeps those entries while they are smaller than the state, and the disk has ample space. A log that was always this long would need
//! no such decision, but each start would have to read it, and its index would take memory.
//!
//! Followers do not know what the others lack. So if the leader changes during the absence, the member may still need a copy.

use quorate_core::Mode;
use quorate_core::log::next_index;

use super::Core;
use crate::fleet::runtime::context::Setup;
use crate::fleet::store::replica_state::ReplicaState;

/// Size of the shared log above which no entries are retained, as a multiple of [`Limits::log_bytes`](crate::fleet::Limits::log_bytes).
const RETAINED_LOGS_MAX: u64 = 16;

#[derive(Default)]
pub(super) struct Retention {
    /// Whether the shared log keeps entries for another member.
    retains_entries: bool,
}

impl Retention {
    /// Decides which entries before the index `end` are retained. Returns the index of the first one, or `end`.
    pub(super) fn retain_entries(
        &mut self,
        core: &Core,
        machine: &ReplicaState,
        setup: &Setup,
        end: u64,
    ) -> u64 {
        for first in lacking_from(core, machine, setup, end) {
            if let Some(disk) = machine.on_disk()
                && setup.log.retain(core.id().since, first, disk.bytes())
            {
                self.retains_entries = true;
                return first;
            }
        }
        self.release_entries(core, setup);
        end
    }

    /// Ends a retention that serves no member any more. The shared log then asks for a compaction, if it needs one.
    pub(super) fn review(&mut self, core: &Core, machine: &ReplicaState, setup: &Setup) {
        if self.retains_entries && lacking_from(core, machine, setup, next_index(core.snapshot())).is_empty()
        {
            self.release_entries(core, setup);
        }
    }

    fn release_entries(&mut self, core: &Core, setup: &Setup) {
        if std::mem::take(&mut self.retains_entries) {
            setup.log.release(core.id().since);
        }
    }
}

/// For each member that may catch up from the entries before `end`, the first index that it lacks. In ascending order.
fn lacking_from(core: &Core, machine: &ReplicaState, setup: &Setup, end: u64) -> Vec<u64> {
    let Some(leader) = core.leading() else { return Vec::new() };
    let bytes_max = setup.limits.log_bytes.saturating_mul(RETAINED_LOGS_MAX);
    if machine.on_disk().is_none() || setup.log.bytes() > bytes_max {
        return Vec::new();
    }

    let log = core.log();
    let term = core.vote().leader_id.term;
    let has_whole_term = log.purged().is_none_or(|purged| purged.leader_id.term < term);
    let mut indexes = Vec::new();
    for (_, progress) in leader.peers() {
        match progress.matched() {
            _ if progress.mode() == Mode::Snapshot => {}
            Some(matched) => indexes.push(matched.index.saturating_add(1)),
            // The member left before this term, as a former leader does. It lacks the whole term, and possibly earlier entries.
            None if has_whole_term => indexes.extend([log.first_index(), leader.first().index]),
            None => {}
        }
    }
    indexes.retain(|index| (log.first_index()..end).contains(index));
    indexes.sort_unstable();
    indexes
}
