//! Admission control by memory: commands that add data are refused before the states outgrow the memory of the process.
//!
//! All members hold the same state. Without a limit, the kernel would kill them together, and none could start again to delete data.
//!
//! The states and the [idempotency keys](keys) have separate shares. Only time frees a key, so keys must not take the memory that
//! deletions have freed for the state. The rest of the memory is for [buffers](quorate_host::memory), and for the allocator's waste.

pub(crate) mod keys;

use std::sync::Arc;
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use quorate_host::memory::resident_bytes;
use tokio::time::Instant;

use self::keys::KeyMemory;
use crate::api::alarm::LimitUsage;
use crate::state::application::erased::UntypedStateMachine;

/// Share of the memory for the states, their second copies and the sessions, in percent.
const STATES_PERCENT: u64 = 50;

/// The same for the part of a state on disk that is in memory. The caches of its storage engine need the rest.
const DISK_STATE_PERCENT: u64 = 25;

/// Share of the memory for the whole process without its keys, its sessions and their copy, if a state reports no size, in percent. All
/// of that may be the state, which a snapshot doubles.
const UNSIZED_PERCENT: u64 = STATES_PERCENT / 2;

/// Share of the memory for the whole process, in percent. This limit comes first only if the waste is large.
///
/// The copies count for its alarm, but not for refusals: during an installation they are part of the process already.
const PROCESS_PERCENT: u64 = 90;

/// States below this share of the memory may always grow, in percent. A process does not shrink after deletions, so refusals by its
/// size would otherwise outlast the deletion of all data.
const SMALL_STATES_PERCENT: u64 = 5;

/// Time after which the process is measured again. Clients can add about 1 MiB in each millisecond.
const SAMPLE_AGE_MAX: Duration = Duration::from_millis(10);

const STATES_ADVICE: &str = "delete data, add memory, or keep the state on disk";
/// Without the snapshot, the restart would load the deleted data again.
const UNSIZED_ADVICE: &str = "the state reports no size, so the whole process counts; add memory, or delete data, take a snapshot \
                              (`snapshot`), and then restart this node";
const PROCESS_ADVICE: &str = "add memory, or restart this node to compact its memory";

/// The memory of all states of a node, in bytes.
#[derive(Debug, Clone, Copy, Default)]
struct StatesUsage {
    total: u64,
    /// The states that may exist twice at one time. A state does while a snapshot is installed, and may while one is written.
    copies: u64,
}

/// What the other voters have reported to the leader of the main group.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct VoterMemory {
    pub(crate) is_full: bool,
    pub(crate) are_keys_full: bool,
}

/// What the node has last found out about its memory.
#[derive(Clone, Copy, Default)]
struct MemoryUsage {
    /// `None` if a state reports no size.
    states: Option<StatesUsage>,
    session_bytes: u64,
    /// 0 if it is unknown.
    process_bytes: u64,
    process_measured: Option<Instant>,
    voters: VoterMemory,
}

/// The memory of a node.
pub(crate) struct Memory {
    /// In bytes.
    limit: Option<u64>,
    /// The state of the main group. `None` in a fleet, whose driver records the states of its groups.
    application: Option<Arc<dyn UntypedStateMachine>>,
    states_percent: u64,
    usage: Mutex<MemoryUsage>,
    pub(crate) keys: KeyMemory,
}

impl Memory {
    pub(crate) fn of_main_group(
        limit: Option<u64>,
        application: Arc<dyn UntypedStateMachine>,
        is_on_disk: bool,
    ) -> Self {
        Self {
            application: Some(application),
            states_percent: if is_on_disk { DISK_STATE_PERCENT } else { STATES_PERCENT },
            keys: KeyMemory::of_main_group(limit),
            ..Self::of_fleet(limit)
        }
    }

    pub(crate) fn of_fleet(limit: Option<u64>) -> Self {
        let usage = MemoryUsage { states: Some(StatesUsage::default()), ..MemoryUsage::default() };
        Self {
            limit,
            application: None,
            states_percent: STATES_PERCENT,
            usage: Mutex::new(usage),
            keys: KeyMemory::of_fleet(limit),
        }
    }

    pub(crate) fn has_limit(&self) -> bool {
        self.limit.is_some()
    }

    /// Records the sizes of the replicas of a fleet; `None` if one reports none. Up to `copies_max` replicas exist twice at one time.
    pub(crate) fn record_groups(&self, sizes: Option<Vec<u64>>, copies_max: usize) {
        let sum = |sizes: &[u64]| sizes.iter().copied().fold(0, u64::saturating_add);
        let states = sizes.map(|mut sizes| {
            let total = sum(&sizes);
            if sizes.len() > copies_max {
                sizes.select_nth_unstable_by(copies_max, |one, other| other.cmp(one));
                sizes.truncate(copies_max);
            }
            StatesUsage { total, copies: sum(&sizes) }
        });
        self.usage.lock().states = states;
    }

    pub(crate) fn record_sessions(&self, bytes: u64) {
        self.usage.lock().session_bytes = bytes;
    }

    pub(crate) fn record_voters(&self, voters: VoterMemory) {
        self.usage.lock().voters = voters;
    }

    /// Whether the states of this node must not grow.
    pub(crate) fn is_full(&self) -> bool {
        self.shortage().is_some()
    }

    /// Whether the leader of the main group accepts commands that add data. A catalog always does, because it moves groups off a full node.
    ///
    /// One full voter is enough to refuse. Unlike a voter without disk space, it would not just lag: it would be killed.
    pub(crate) fn admits_growth(&self) -> bool {
        self.application.is_none() || !self.is_full() && !self.usage.lock().voters.is_full
    }

    /// The same for the idempotency keys of the other voters.
    pub(crate) fn voters_have_room_for_keys(&self) -> bool {
        !self.usage.lock().voters.are_keys_full
    }

    /// What takes the memory, and the remedy, while the states must not grow.
    pub(crate) fn alarm(&self) -> Option<String> {
        let advice = self.shortage()?;
        let usage = self.usage();
        let mib = |bytes: u64| bytes >> 20;
        let state = usage.states.map(|states| format!("{} for the state, ", mib(states.total)));
        Some(format!(
            "commands that add data are refused: the process takes {} of {} MiB, with {}{} for sessions and {} for idempotency keys; {advice}",
            mib(usage.process_bytes),
            mib(self.limit?),
            state.unwrap_or_default(),
            mib(usage.session_bytes),
            mib(self.keys.bytes()),
        ))
    }

    pub(crate) fn limits(&self) -> Vec<LimitUsage> {
        let mut limits = vec![self.keys.limit_usage()];
        if let Some(limit) = self.limit {
            let usage = self.usage();
            let (used, percent, advice) = self.states_share(&usage);
            limits.push(LimitUsage::new("state_memory_bytes", advice, used, limit / 100 * percent));

            let used = usage.process_bytes.saturating_add(usage.states.map_or(0, |states| states.copies));
            limits.push(LimitUsage::new("memory_bytes", PROCESS_ADVICE, used, limit / 100 * PROCESS_PERCENT));
        }
        limits
    }

    /// The remedy, if the states must not grow.
    fn shortage(&self) -> Option<&'static str> {
        let one_percent = self.limit? / 100;
        let usage = self.usage();
        let (used, percent, advice) = self.states_share(&usage);
        if used > one_percent * percent {
            return Some(advice);
        }

        let is_small = usage.states.is_some_and(|states| states.total <= one_percent * SMALL_STATES_PERCENT);
        (!is_small && usage.process_bytes > one_percent * PROCESS_PERCENT).then_some(PROCESS_ADVICE)
    }

    /// The bytes that count for the share of the states, that share in percent, and the remedy.
    fn states_share(&self, usage: &MemoryUsage) -> (u64, u64, &'static str) {
        match usage.states {
            Some(StatesUsage { total, copies }) => {
                let used = total.saturating_add(copies).saturating_add(usage.session_bytes);
                (used, self.states_percent, STATES_ADVICE)
            }
            None => {
                // The allocator keeps the memory of expired keys. If that counted, a shorter retention would stop all commands.
                // It also keeps the copy of the sessions that the last snapshot has made.
                let known = self.keys.peak_bytes().saturating_add(usage.session_bytes.saturating_mul(2));
                (usage.process_bytes.saturating_sub(known), UNSIZED_PERCENT, UNSIZED_ADVICE)
            }
        }
    }

    fn usage(&self) -> MemoryUsage {
        let now = Instant::now();
        let mut usage = self.usage.lock();
        if usage.process_measured.is_none_or(|measured| now >= measured + SAMPLE_AGE_MAX) {
            usage.process_bytes = resident_bytes().unwrap_or(0);
            usage.process_measured = Some(now);
        }
        if let Some(application) = &self.application {
            usage.states =
                application.memory_bytes().map(|bytes| StatesUsage { total: bytes, copies: bytes });
        }
        *usage
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory(sizes: Option<&[u64]>, process_bytes: u64) -> Memory {
        let memory = Memory::of_fleet(Some(1000));
        memory.record_groups(sizes.map(<[u64]>::to_vec), 2);
        let mut usage = memory.usage.lock();
        usage.process_bytes = process_bytes;
        usage.process_measured = Some(Instant::now());
        drop(usage);
        memory
    }

    fn is_full(sizes: &[u64], process_bytes: u64) -> bool {
        memory(Some(sizes), process_bytes).is_full()
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_largest_states_count_twice_and_sessions_once() {
        assert!(is_full(&[10, 200, 10, 100], 0));
        let memory = memory(Some(&[40; 10]), 0);
        memory.record_sessions(20);
        assert!(!memory.is_full());
        memory.record_sessions(21);
        assert!(memory.is_full());
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_at_its_limit_lets_no_state_grow() {
        assert!(is_full(&[100], 950) && !is_full(&[200], 850));
        assert!(!is_full(&[], 950), "refusals would not help");
        assert!(is_full(&[51], 950) && !is_full(&[50], 950), "deletions end the refusals");
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_size_the_process_counts_but_not_its_keys_and_sessions() {
        assert!(!memory(None, 250).is_full());
        let memory = memory(None, 320);
        memory.record_sessions(10);
        assert!(memory.alarm().unwrap().contains("reports no size"));
        for (kept, expired) in [(20, 30), (0, 0)] {
            memory.keys.record(kept, expired);
            assert!(!memory.is_full());
        }
    }
}
