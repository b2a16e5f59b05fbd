//! Flow control for proposals: the *window* limits the bytes of unapplied commands in a leader's log, by the delay that they cause.
//!
//! The log is one queue: an entry is committed after all before it. With 60 MiB in flight on a slow link, the renewal of an application's
//! lease would wait for ten seconds. So large commands wait here instead, in order, and small ones pass them in a window of their own. Tiny
//! ones bypass both windows.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use quorate::Instant as _;
use quorate::rt::nonpoison::Mutex;
use quorate::type_config::TypeConfigExt as _;
use quorate::type_config::alias::InstantOf;
use tokio::sync::Notify;

use crate::state::raft_types::NodeConfig;

/// Minimum size of the window, in bytes. Without it, a slow disk would allow only one small batch for each sync.
const BYTES_MIN: usize = 1024 * 1024;

/// The bytes that may be in the log without being applied.
#[derive(Debug)]
pub(crate) struct ApplyWindow {
    delay_max: Duration,
    /// Held by the first caller that waits. Tokio's lock is fair.
    first: tokio::sync::Mutex<()>,
    bytes: Mutex<WindowBytes>,
    freed: Notify,
}

#[derive(Debug)]
struct WindowBytes {
    used: usize,
    max: usize,
}

/// The share of some commands in the window. It is freed when this is dropped.
#[derive(Debug)]
pub(crate) struct WindowSlot {
    window: Arc<ApplyWindow>,
    bytes: usize,
    /// The bytes in the window just after this slot was taken.
    queued: usize,
    since: InstantOf<NodeConfig>,
}

impl ApplyWindow {
    pub(crate) fn new(delay_max: Duration) -> Arc<Self> {
        let bytes = Mutex::new(WindowBytes { used: 0, max: BYTES_MIN });
        Arc::new(Self { delay_max, first: tokio::sync::Mutex::new(()), bytes, freed: Notify::new() })
    }

    /// Waits for capacity. Commands of any size fit into an empty window. Cancellation safe.
    pub(crate) async fn enter(self: &Arc<Self>, bytes: usize) -> WindowSlot {
        let _first = self.first.lock().await;
        loop {
            if let Some(slot) = self.take(bytes) {
                return slot;
            }
            self.freed.notified().await;
        }
    }

    /// Enters if there is capacity, and no other caller waits.
    pub(crate) fn try_enter(self: &Arc<Self>, bytes: usize) -> Option<WindowSlot> {
        self.first.try_lock().ok().and_then(|_first| self.take(bytes))
    }

    fn take(self: &Arc<Self>, bytes: usize) -> Option<WindowSlot> {
        let mut window = self.lock();
        let queued = window.used.saturating_add(bytes);
        (window.used == 0 || queued <= window.max).then(|| {
            window.used = queued;
            WindowSlot { window: self.clone(), bytes, queued, since: NodeConfig::now() }
        })
    }

    fn lock(&self) -> MutexGuard<'_, WindowBytes> {
        self.bytes.lock()
    }
}

/// Resizes the window to the bytes that can be applied within `delay_max`, at the rate that this slot has observed.
impl Drop for WindowSlot {
    fn drop(&mut self) {
        // The window at most doubles, because a short queue says little about a long one.
        let factor = self.window.delay_max.div_duration_f64(self.since.elapsed()).min(2.0);
        let mut window = self.window.lock();
        window.used = window.used.saturating_sub(self.bytes);
        window.max = ((self.queued as f64 * factor) as usize).max(BYTES_MIN);
        drop(window);
        self.window.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures_util::FutureExt as _;

    use super::*;

    /// A full window before a link that takes so long for each MiB.
    #[tokio::test(start_paused = true)]
    async fn the_window_holds_what_passes_within_the_delay() {
        let (window, mut slots) = (ApplyWindow::new(Duration::from_millis(250)), VecDeque::new());
        for (ms, expected) in [(10, 20..=26), (100, 1..=3), (900, 1..=1), (25, 8..=11)] {
            for _ in 0..200 {
                slots.extend(std::iter::from_fn(|| window.enter(BYTES_MIN).now_or_never()));
                tokio::time::advance(Duration::from_millis(ms)).await;
                slots.pop_front();
            }
            assert!(expected.contains(&(slots.len() + 1)), "{} at {ms} ms", slots.len() + 1);
        }
    }
}
