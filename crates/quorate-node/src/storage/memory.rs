//! Admission control by memory: commands that add data are refused before the states outgrow the memory of the process.
//!
//! All members hold the same state. Without a limit, the kernel would kill them together, and none could start again to delete data.
//!
//! The size of the states decides, and not that of the process. An allocator keeps freed memory, so no deletion would end the refusals.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use quorate::rt::nonpoison::Mutex;
use quorate_host::fs;

use crate::api::alarm::LimitUsage;
use crate::state::application::UntypedStateMachine;
use crate::state::snapshots::NodeSnapshots;

/// Share of the memory for the states and their second copies, in percent. The rest is for buffers, and for the allocator's waste.
const STATES_PERCENT: u64 = 60;

/// Share of the memory above which a process is full although its states seem to fit, in percent. Their size may be underestimated.
const PROCESS_PERCENT: u64 = 90;

/// Share of the memory below which the states are not what fills a process, in percent. Refusing commands would not help then.
const NEGLIGIBLE_PERCENT: u64 = 10;

/// The memory of a state that does not report its size, as a multiple of its snapshot.
const SNAPSHOT_FACTOR: u64 = 4;

/// The size of one state in memory, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum StateSize {
    /// By [`StateMachine::memory_bytes`](crate::StateMachine::memory_bytes).
    Reported(u64),
    /// The newest snapshot, and the log that may have added data since.
    Stored { snapshot: u64, log: u64 },
}

/// The memory of all states of a node, in bytes.
#[derive(Debug, Clone, Copy, Default)]
struct StatesUsage {
    total: u64,
    /// The states that may exist twice at one time. A state does while a snapshot is installed, and may while one is written.
    copies: u64,
    is_estimate: bool,
}

enum States {
    /// The state is on disk, or the node is log-only.
    NotInMemory,
    Main {
        application: Arc<dyn UntypedStateMachine>,
        snapshots: Arc<NodeSnapshots>,
    },
    /// The driver of the fleet records these.
    Groups(Mutex<StatesUsage>),
}

/// The memory of a node.
pub(crate) struct Memory {
    /// In bytes.
    limit: Option<u64>,
    states: States,
    /// The last sample of the process's memory in bytes; 0 if it is unknown.
    resident: AtomicU64,
    /// Whether this node leads the main group, and another voter has reported that its memory is full.
    is_voter_full: AtomicBool,
}

impl StateSize {
    fn is_estimate(self) -> bool {
        matches!(self, Self::Stored { .. })
    }

    fn bytes(self) -> u64 {
        match self {
            Self::Reported(bytes) => bytes,
            Self::Stored { snapshot, log } => snapshot.saturating_mul(SNAPSHOT_FACTOR).saturating_add(log),
        }
    }
}

impl Memory {
    pub(crate) fn of_main_group(
        limit: Option<u64>,
        application: Arc<dyn UntypedStateMachine>,
        snapshots: Arc<NodeSnapshots>,
    ) -> Self {
        let is_in_memory = application.holds_state() && !snapshots.is_on_disk();
        Self::new(
            limit,
            if is_in_memory { States::Main { application, snapshots } } else { States::NotInMemory },
        )
    }

    pub(crate) fn of_fleet(limit: Option<u64>) -> Self {
        Self::new(limit, States::Groups(Mutex::default()))
    }

    fn new(limit: Option<u64>, states: States) -> Self {
        Self { limit, states, resident: AtomicU64::new(0), is_voter_full: AtomicBool::new(false) }
    }

    pub(crate) fn has_limit(&self) -> bool {
        self.limit.is_some()
    }

    pub(crate) fn sample_process(&self) {
        if self.has_limit() {
            self.resident.store(resident_bytes().unwrap_or(0), Ordering::Relaxed);
        }
    }

    /// Records the replicas of a fleet, of which up to `copies_max` exist twice at one time.
    pub(crate) fn record_groups(&self, sizes: &[StateSize], copies_max: usize) {
        let States::Groups(usage) = &self.states else { return };
        let sum = |sizes: &[u64]| sizes.iter().copied().fold(0, u64::saturating_add);
        let is_estimate = sizes.iter().any(|size| size.is_estimate());
        let mut sizes: Vec<_> = sizes.iter().map(|size| size.bytes()).collect();
        let total = sum(&sizes);
        if sizes.len() > copies_max {
            sizes.select_nth_unstable_by(copies_max, |one, other| other.cmp(one));
            sizes.truncate(copies_max);
        }
        *usage.lock() = StatesUsage { total, copies: sum(&sizes), is_estimate };
    }

    pub(crate) fn set_voter_full(&self, is_full: bool) {
        self.is_voter_full.store(is_full, Ordering::Relaxed);
    }

    /// Whether the states of this node must not grow.
    pub(crate) fn is_full(&self) -> bool {
        let needed = self.needed();
        let is_process_full = self.resident.load(Ordering::Relaxed) > self.share(PROCESS_PERCENT);
        needed > self.share(if is_process_full { NEGLIGIBLE_PERCENT } else { STATES_PERCENT })
    }

    /// Whether the leader of the main group accepts commands that add data. A catalog always does, because it moves groups off a full node.
    ///
    /// One full voter is enough to refuse. Unlike a voter without disk space, it would not just lag: it would be killed.
    pub(crate) fn admits(&self) -> bool {
        matches!(self.states, States::Groups(_))
            || !self.is_full() && !self.is_voter_full.load(Ordering::Relaxed)
    }

    /// The size of the main group's state, if it is in memory.
    pub(crate) fn main_state(&self) -> Option<StateSize> {
        let States::Main { application, snapshots } = &self.states else { return None };
        Some(match application.memory_bytes() {
            Some(bytes) => StateSize::Reported(bytes),
            None => StateSize::Stored { snapshot: snapshots.state_bytes(), log: snapshots.grown() },
        })
    }

    /// Whether one of this number of states needs a snapshot, so that its log does not count as data. It may only have overwritten some.
    pub(crate) fn is_snapshot_due(&self, size: StateSize, states: usize) -> bool {
        let StateSize::Stored { snapshot, log } = size else { return false };
        let log_max = self.share(NEGLIGIBLE_PERCENT) / 2 / states.max(1) as u64;
        log > log_max.max(snapshot / 2) && self.needed() > self.share(STATES_PERCENT) / 2
    }

    pub(crate) fn limits(&self) -> Vec<LimitUsage> {
        let Some(limit) = self.limit else { return Vec::new() };
        let usage = |name, advice, used: u64, max: u64| LimitUsage {
            name,
            advice,
            used: used.try_into().unwrap_or(usize::MAX),
            max: max.try_into().unwrap_or(usize::MAX),
        };
        let advice = "commands that add data are refused at the limit; delete data, add memory, or keep the state on disk";
        vec![
            usage("state_memory_bytes", advice, self.needed(), self.share(STATES_PERCENT)),
            usage(
                "memory_bytes",
                "give the process more memory",
                self.resident.load(Ordering::Relaxed),
                limit,
            ),
        ]
    }

    /// The memory for the states and their second copies, in bytes.
    fn needed(&self) -> u64 {
        let usage = match &self.states {
            States::Groups(usage) => *usage.lock(),
            States::Main { .. } | States::NotInMemory => {
                let Some(size) = self.main_state() else { return 0 };
                StatesUsage { total: size.bytes(), copies: size.bytes(), is_estimate: size.is_estimate() }
            }
        };
        // An estimate may be too high, but no state is larger than its process.
        let total = match self.resident.load(Ordering::Relaxed) {
            resident @ 1.. if usage.is_estimate => usage.total.min(resident),
            _ => usage.total,
        };
        total.saturating_add(usage.copies.min(total))
    }

    fn share(&self, percent: u64) -> u64 {
        self.limit.map_or(u64::MAX, |limit| limit / 100 * percent)
    }
}

/// The resident memory of this process, without files, which the kernel can drop. Only Linux has this file, and reads no disk for it.
pub(crate) fn resident_bytes() -> Option<u64> {
    let status = String::from_utf8(fs::read("/proc/self/status").ok()?).ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"))?;
    kib.trim().parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_full(sizes: &[StateSize], resident: u64) -> bool {
        let memory = Memory::of_fleet(Some(1000));
        memory.record_groups(sizes, 2);
        memory.resident.store(resident, Ordering::Relaxed);
        memory.is_full()
    }

    #[test]
    fn only_the_largest_states_count_twice() {
        assert!(!is_full(&[StateSize::Reported(50); 10], 0));
        assert!(is_full(&[10, 200, 10, 100].map(StateSize::Reported), 0));
    }

    #[test]
    fn the_process_corrects_an_estimate_in_both_directions() {
        let stored = |snapshot| [StateSize::Stored { snapshot, log: 0 }];
        assert!(is_full(&stored(100), 400) && !is_full(&stored(100), 200));
        assert!(is_full(&stored(50), 950) && !is_full(&stored(50), 800));
        assert!(!is_full(&stored(5), 950), "the allocator keeps what was deleted");
    }
}
