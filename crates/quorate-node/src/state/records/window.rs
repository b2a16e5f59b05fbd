//! Flow control for proposals: the *window* limits the bytes of unapplied commands in a leader's log, by the delay that they cause.
//!
//! The log is one queue: an entry is committed after all before it. With 60 MiB in flight on a slow link, the renewal of an application's
//! lease would wait for ten seconds. So large commands wait here instead, in order, and small ones pass them in a window of their own. Tiny
//! ones have a third window.
//!
//! A window also limits the number of commands, to those that can be applied before their callers' deadlines. Otherwise an overloaded
//! leader would only apply commands whose callers have given up, and have sent them again.

use std::sync::Arc;
use std::time::Duration;

use quorate::Instant as _;
use quorate::rt::nonpoison::Mutex;
use quorate::type_config::TypeConfigExt as _;
use quorate::type_config::alias::InstantOf;
use tokio::sync::Notify;

use crate::state::records::raft_types::NodeConfig;
use crate::state::records::replicated_metadata::SMALL_BYTES_MAX;

/// Minimum size of the window, in bytes. Without it, a slow disk would allow only one small batch for each sync.
const BYTES_MIN: usize = 1024 * 1024;

/// Number of commands that always fit. So few share their syncs and round trips, and take about as long as one.
const COMMANDS_MIN: usize = 32;

/// Share of its remaining time in which a command must be expected to be applied.
const DEADLINE_SHARE: f64 = 0.75;

/// Maximum wait in a queue, for a command that has this much time left. In a full queue, each command waits for the maximum, and then
/// needs time to commit.
pub(crate) fn wait_max(within: Duration) -> Duration {
    within / 2
}

/// The size of a batch of commands.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BatchSize {
    pub(crate) commands: usize,
    pub(crate) bytes: usize,
}

/// The commands that may be in the log without being applied.
#[derive(Debug)]
pub(crate) struct ApplyWindow {
    delay_max: Duration,
    /// Held by the first caller that waits. Tokio's lock is fair.
    first: tokio::sync::Mutex<()>,
    usage: Mutex<WindowUsage>,
    freed: Notify,
}

#[derive(Debug, Default)]
struct WindowUsage {
    used: BatchSize,
    bytes_max: usize,
    /// How long the last batch was in the window, and the content up to its end when it entered.
    last_delay: Duration,
    last_queued: BatchSize,
}

/// The share of some commands in the window. It is freed when this is dropped.
#[derive(Debug)]
pub(crate) struct WindowSlot {
    window: Arc<ApplyWindow>,
    size: BatchSize,
    /// The content of the window just after this slot was taken.
    queued: BatchSize,
    since: InstantOf<NodeConfig>,
}

impl ApplyWindow {
    pub(crate) fn new(delay_max: Duration) -> Arc<Self> {
        let usage = Mutex::new(WindowUsage { bytes_max: BYTES_MIN, ..WindowUsage::default() });
        Arc::new(Self { delay_max, first: tokio::sync::Mutex::new(()), usage, freed: Notify::new() })
    }

    /// Waits for capacity. Commands of any size fit into an empty window. Cancellation safe.
    pub(crate) async fn enter(self: &Arc<Self>, size: BatchSize, within: Duration) -> WindowSlot {
        let began = NodeConfig::now();
        let _first = self.first.lock().await;
        loop {
            if let Some(slot) = self.take(size, within.saturating_sub(began.elapsed())) {
                return slot;
            }
            self.freed.notified().await;
        }
    }

    /// Enters if there is capacity, and no other caller waits.
    pub(crate) fn try_enter(self: &Arc<Self>, size: BatchSize, within: Duration) -> Option<WindowSlot> {
        self.first.try_lock().ok().and_then(|_first| self.take(size, within))
    }

    /// As [`try_enter`](Self::try_enter), but only if there is capacity for each of the commands.
    pub(crate) fn try_enter_whole(self: &Arc<Self>, size: BatchSize, within: Duration) -> Option<WindowSlot> {
        let _first = self.first.try_lock().ok()?;
        let mut usage = self.usage.lock();
        let fits = usage.used.commands + size.commands <= usage.commands_max(within)
            && usage.used.bytes + size.bytes <= usage.bytes_max;
        fits.then(|| self.slot(&mut usage, size))
    }

    fn take(self: &Arc<Self>, mut size: BatchSize, within: Duration) -> Option<WindowSlot> {
        let mut usage = self.usage.lock();
        let (used, free) = (usage.used, usage.commands_max(within).saturating_sub(usage.used.commands));
        if free == 0 || used.bytes > 0 && used.bytes.saturating_add(size.bytes) > usage.bytes_max {
            return None;
        }
        // A short queue says little about a long one. So a batch is cut only after the last one has come close to the deadline.
        if usage.last_queued.commands > COMMANDS_MIN && usage.last_delay > within / 2 {
            size.commands = size.commands.min(free);
        }
        Some(self.slot(&mut usage, size))
    }

    /// Whether one more command should enter, for a caller that keeps no queue. Its own bytes do not count, because small commands
    /// would otherwise keep a large one out forever. Refused callers try again in no order, so only their deadlines limit the bytes.
    pub(crate) fn has_room(&self, bytes: usize, within: Duration) -> bool {
        let usage = self.usage.lock();
        usage.used.commands < usage.commands_max(within)
            && (bytes <= SMALL_BYTES_MAX || usage.used.bytes < usage.bytes_within(within / 3))
    }

    /// Adds one command, whether it has room or not.
    pub(crate) fn add(self: &Arc<Self>, bytes: usize) -> WindowSlot {
        self.slot(&mut self.usage.lock(), BatchSize { commands: 1, bytes })
    }

    /// Whether a new window would serve as well as this one.
    pub(crate) fn is_idle(&self) -> bool {
        let usage = self.usage.lock();
        usage.used.commands == 0 && usage.last_delay <= self.delay_max && usage.bytes_max == BYTES_MIN
    }

    fn slot(self: &Arc<Self>, usage: &mut WindowUsage, size: BatchSize) -> WindowSlot {
        usage.used.commands += size.commands;
        usage.used.bytes += size.bytes;
        WindowSlot { window: self.clone(), size, queued: usage.used, since: NodeConfig::now() }
    }
}

impl WindowUsage {
    /// The bytes that can be applied in this time, at the rate that the last batch has observed.
    fn bytes_within(&self, time: Duration) -> usize {
        // The window at most doubles, because a short queue says little about a long one.
        let factor = time.div_duration_f64(self.last_delay).min(2.0);
        ((self.last_queued.bytes as f64 * factor) as usize).max(BYTES_MIN)
    }

    /// The commands that can be applied in time, at the rate that the last batch has observed.
    fn commands_max(&self, within: Duration) -> usize {
        // The delay of a few commands is that of a sync or a round trip, and shows no rate.
        if self.last_queued.commands <= COMMANDS_MIN && self.last_delay <= within / 2 {
            return usize::MAX;
        }
        let factor = within.div_duration_f64(self.last_delay) * DEADLINE_SHARE;
        ((self.last_queued.commands.max(COMMANDS_MIN) as f64 * factor) as usize).max(COMMANDS_MIN)
    }
}

impl WindowSlot {
    /// Number of commands that have entered. The caller must refuse the rest of its batch.
    pub(crate) fn commands(&self) -> usize {
        self.size.commands
    }
}

/// Resizes the window to the bytes that can be applied within `delay_max`, at the rate that this slot has observed.
impl Drop for WindowSlot {
    fn drop(&mut self) {
        let delay = self.since.elapsed();
        let mut usage = self.window.usage.lock();
        usage.used.commands -= self.size.commands;
        usage.used.bytes -= self.size.bytes;
        (usage.last_delay, usage.last_queued) = (delay, self.queued);
        usage.bytes_max = usage.bytes_within(self.window.delay_max);
        drop(usage);
        self.window.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures_util::FutureExt as _;

    use super::*;

    /// The state applies 50 commands a second, and gets 500.
    #[tokio::test(start_paused = true)]
    async fn ten_times_the_capacity_completes_most_of_the_capacity_in_time() {
        use tokio::time::{Instant, sleep, timeout};

        let (within, command_time) = (Duration::from_secs(4), Duration::from_millis(20));
        for commands in [1, 20] {
            let (window, state) = (ApplyWindow::new(command_time), Arc::new(tokio::sync::Mutex::new(())));
            let mut calls = Vec::new();
            for _ in 0..40_000 / commands {
                let (window, state, began) = (window.clone(), state.clone(), Instant::now());
                calls.push(tokio::spawn(async move {
                    let slot =
                        timeout(wait_max(within), window.enter(BatchSize { commands, bytes: 1 }, within))
                            .await
                            .ok()?;
                    let _applying = state.lock().await;
                    sleep(command_time * slot.commands() as u32).await;
                    (began.elapsed() < within).then(|| slot.commands())
                }));
                sleep(command_time / 10 * commands as u32).await;
            }
            // The last 40 of 80 s.
            let results = futures_util::future::try_join_all(calls.split_off(calls.len() / 2)).await.unwrap();
            let in_time: usize = results.into_iter().flatten().sum();
            assert!(in_time >= 1800, "{in_time} of 2000 in batches of {commands}");
        }
    }

    /// A full window before a link that takes so long for each MiB.
    #[tokio::test(start_paused = true)]
    async fn the_window_holds_what_passes_within_the_delay() {
        let (window, mut slots) = (ApplyWindow::new(Duration::from_millis(250)), VecDeque::new());
        for (ms, expected) in [(10, 20..=26), (100, 1..=3), (900, 1..=1), (25, 8..=11)] {
            for _ in 0..200 {
                slots.extend(std::iter::from_fn(|| {
                    window.enter(BatchSize { commands: 1, bytes: BYTES_MIN }, Duration::MAX).now_or_never()
                }));
                tokio::time::advance(Duration::from_millis(ms)).await;
                slots.pop_front();
            }
            assert!(expected.contains(&(slots.len() + 1)), "{} at {ms} ms", slots.len() + 1);
        }
    }
}
