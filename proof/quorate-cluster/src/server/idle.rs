//! Tells whether a node has been idle since its disk began to hang. Such a node need not notice the hang before its next probe.
//!
//! There are many reasons why the writes of a check reach no log: a full voter, a link that drops large packets, a quorum rule. So the
//! checker looks at the node's log, and does not derive its idleness from the faults.

use std::time::Duration;

use crate::acts::Workload;
use crate::promise::Trouble;
use crate::server::machine::FreeSpace;
use crate::server::world::World;

/// Interval at which an idle node measures its disks.
pub(super) const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(120);

/// Changes when a node has something to write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct WriteProgress {
    term: u64,
    last_log_index: u64,
    /// In a fleet, the fields above describe only the catalog. So each acknowledged write counts as one that has reached the node.
    fleet_writes: u64,
}

impl World {
    /// Notes how far a node has written, when its disk begins to hang. For a halted node, [`halt`](Self::halt) has done that.
    pub(super) fn note_progress(&mut self, number: u8) {
        if !self.machine(number).is_halted {
            self.machine(number).progress_at_hang = self.write_progress(number);
        }
    }

    /// Halts a node. Its disk may begin to hang while it cannot respond, so its progress is noted first.
    pub(super) fn halt(&mut self, number: u8) -> bool {
        if !self.machine(number).condition().hangs {
            self.note_progress(number);
        }
        self.machine(number).halt()
    }

    /// Whether the disk of a node hangs, and the node has no reason to measure it: it has space and a leader, and has written nothing.
    pub(super) fn hangs_while_idle(&mut self, number: u8) -> Result<bool, Trouble> {
        let machine = self.machine(number);
        if !machine.condition().hangs || machine.space == FreeSpace::None {
            return Ok(false);
        }
        let Some(report) = self.report(number)? else { return Ok(false) };
        if report.alarms.iter().any(|(kind, _)| kind == "no_leader") {
            return Ok(false);
        }

        let Some(at_hang) = self.machine(number).progress_at_hang else { return Ok(false) };
        Ok(self.write_progress(number) == Some(at_hang))
    }

    fn write_progress(&mut self, number: u8) -> Option<WriteProgress> {
        let metrics = self.get(number, "/metrics").ok()?.text;
        let gauge = |name: &str| metrics.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
        let is_fleet = self.terms.workload == Workload::ServiceFleet;
        Some(WriteProgress {
            term: gauge("quorate_term ")?,
            last_log_index: gauge("quorate_last_log_index ")?,
            fleet_writes: if is_fleet { self.tally.count("acknowledged writes") } else { 0 },
        })
    }
}
