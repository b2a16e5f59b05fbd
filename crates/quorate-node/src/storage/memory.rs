//! Admission control by memory: commands that add data are refused before the states outgrow the memory of the process.
//!
//! All members hold the same state. Without a limit, the kernel would kill them together, and none could start again to delete data.
//!
//! Only states that [report their size](crate::StateMachine::memory_bytes) count. An estimate from snapshots can be wrong tenfold, and the
//! size of the process does not fall with deletions, so refusals by either might never end.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use quorate::rt::nonpoison::Mutex;
use quorate_host::fs;

use crate::api::alarm::LimitUsage;
use crate::state::application::erased::UntypedStateMachine;

/// Share of the memory for the states and their second copies, in percent. The rest is for buffers, and for the allocator's waste.
const STATES_PERCENT: u64 = 50;

/// Share of the memory for the whole process, in percent. This limit comes first only if the waste is large.
///
/// The copies count for its alarm, but not for refusals: during an installation they are part of the process already.
const PROCESS_PERCENT: u64 = 90;

/// States below this share of the memory may always grow, in percent. A process does not shrink after deletions, so refusals by its
/// size would otherwise outlast the deletion of all data.
const SMALL_STATES_PERCENT: u64 = 5;

/// The memory of all states of a node, in bytes.
#[derive(Debug, Clone, Copy, Default)]
struct StatesUsage {
    total: u64,
    /// The states that may exist twice at one time. A state does while a snapshot is installed, and may while one is written.
    copies: u64,
}

enum States {
    Main(Arc<dyn UntypedStateMachine>),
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

impl Memory {
    pub(crate) fn of_main_group(limit: Option<u64>, application: Arc<dyn UntypedStateMachine>) -> Self {
        Self::new(limit, States::Main(application))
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

    /// Records the sizes of the replicas of a fleet. Up to `copies_max` replicas exist twice at one time.
    pub(crate) fn record_groups(&self, mut sizes: Vec<u64>, copies_max: usize) {
        let States::Groups(usage) = &self.states else { return };
        let sum = |sizes: &[u64]| sizes.iter().copied().fold(0, u64::saturating_add);
        let total = sum(&sizes);
        if sizes.len() > copies_max {
            sizes.select_nth_unstable_by(copies_max, |one, other| other.cmp(one));
            sizes.truncate(copies_max);
        }
        *usage.lock() = StatesUsage { total, copies: sum(&sizes) };
    }

    pub(crate) fn set_voter_full(&self, is_full: bool) {
        self.is_voter_full.store(is_full, Ordering::Relaxed);
    }

    /// Why the states of this node must not grow, and the remedy.
    pub(crate) fn shortage(&self) -> Option<&'static str> {
        let percent = self.limit? / 100;
        let StatesUsage { total, copies } = self.usage();
        let resident = self.resident.load(Ordering::Relaxed);
        if total.saturating_add(copies) > percent * STATES_PERCENT {
            Some(
                "the state has reached its share of the memory; delete data, add memory, or keep the state on disk",
            )
        } else if total > percent * SMALL_STATES_PERCENT && resident > percent * PROCESS_PERCENT {
            Some(
                "the process has nearly used up its memory; delete data, add memory, or restart this node to compact its memory",
            )
        } else {
            None
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.shortage().is_some()
    }

    /// Whether the leader of the main group accepts commands that add data. A catalog always does, because it moves groups off a full node.
    ///
    /// One full voter is enough to refuse. Unlike a voter without disk space, it would not just lag: it would be killed.
    pub(crate) fn admits(&self) -> bool {
        matches!(self.states, States::Groups(_))
            || !self.is_full() && !self.is_voter_full.load(Ordering::Relaxed)
    }

    pub(crate) fn limits(&self) -> Vec<LimitUsage> {
        let Some(limit) = self.limit else { return Vec::new() };
        let StatesUsage { total, copies } = self.usage();
        let with_copies = |name, advice, used: u64, percent: u64| LimitUsage {
            name,
            advice,
            used: used.saturating_add(copies).try_into().unwrap_or(usize::MAX),
            max: (limit / 100 * percent).try_into().unwrap_or(usize::MAX),
        };
        vec![
            with_copies(
                "state_memory_bytes",
                "delete data, add memory, or keep the state on disk",
                total,
                STATES_PERCENT,
            ),
            with_copies(
                "memory_bytes",
                "delete data, add memory, or restart this node to compact its memory",
                self.resident.load(Ordering::Relaxed),
                PROCESS_PERCENT,
            ),
        ]
    }

    fn usage(&self) -> StatesUsage {
        match &self.states {
            States::Groups(usage) => *usage.lock(),
            States::Main(application) => {
                let bytes = application.memory_bytes().unwrap_or(0);
                StatesUsage { total: bytes, copies: bytes }
            }
        }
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

    fn is_full(sizes: &[u64], resident: u64) -> bool {
        let memory = Memory::of_fleet(Some(1000));
        memory.record_groups(sizes.to_vec(), 2);
        memory.resident.store(resident, Ordering::Relaxed);
        memory.is_full()
    }

    #[test]
    fn only_the_largest_states_count_twice() {
        assert!(!is_full(&[40; 10], 0));
        assert!(is_full(&[10, 200, 10, 100], 0));
    }

    #[test]
    fn a_process_at_its_limit_lets_no_state_grow() {
        assert!(is_full(&[100], 950) && !is_full(&[200], 850));
        assert!(!is_full(&[], 950), "refusals would not help");
        assert!(is_full(&[51], 950) && !is_full(&[50], 950), "deletions end the refusals");
    }
}
