//! Flow control for the proposals of many groups, with the [window](crate::state::records::window) of the main group.
//!
//! Each group has a window for its own state machine. But a thousand groups with one command each can overload the disks and links that
//! they share. So a node has a [`SharedWindow`] for the groups that it leads, and one for the commands that it forwards over each link.
//!
//! A group that is stuck must not fill such a window. So a command leaves it as soon as a later one is complete: what it still waits for
//! is not shared.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::{Options, Time};

use crate::state::records::window::{ApplyWindow, WindowSlot};

/// Maximum average size of the probes in one interval, in bytes. A slow link must carry them beside the window.
const PROBE_BYTES: usize = 256 * 1024;

pub(crate) struct SharedWindow {
    window: Arc<ApplyWindow>,
    /// Oldest first. The commands are numbered in this order.
    slots: VecDeque<WindowSlot>,
    first_number: u64,
    /// When a full window next admits a command of an idle group, which shows whether it holds only those of stuck ones.
    next_probe: Time,
    probe_interval: Duration,
}

pub(crate) fn new_window(options: &Options) -> Arc<ApplyWindow> {
    ApplyWindow::new(options.election_timeout_min)
}

impl SharedWindow {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            window: new_window(options),
            slots: VecDeque::new(),
            first_number: 0,
            next_probe: Time::ZERO,
            probe_interval: options.election_timeout_max,
        }
    }

    /// Admits a command, and returns its number. `None` if the window is full.
    pub(crate) fn enter(
        &mut self,
        now: Time,
        bytes: usize,
        within: Duration,
        is_group_idle: bool,
    ) -> Option<u64> {
        if !self.window.has_room(bytes, within) {
            if !is_group_idle || now < self.next_probe {
                return None;
            }
            let intervals = u32::try_from(bytes.div_ceil(PROBE_BYTES)).unwrap_or(u32::MAX);
            self.next_probe = now + self.probe_interval.saturating_mul(intervals);
        }
        let number = self.first_number + self.slots.len() as u64;
        self.slots.push_back(self.window.add(bytes));
        Some(number)
    }

    /// Frees the slots of a command and of all earlier ones. The slot that is freed last sets the size of the window.
    pub(crate) fn leave(&mut self, number: u64) {
        debug_assert!(number < self.first_number + self.slots.len() as u64, "the command has entered");
        while self.first_number <= number {
            self.slots.pop_front();
            self.first_number += 1;
        }
        if self.slots.is_empty() {
            self.next_probe = Time::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stuck_group_does_not_hold_the_window() {
        let mut window = SharedWindow::new(&Options::default());
        let enter = |window: &mut SharedWindow, is_idle| {
            window.enter(Time::ZERO, 1 << 20, Duration::from_secs(10), is_idle)
        };
        assert_eq!(
            [true, false, true, true].map(|is_idle| enter(&mut window, is_idle)),
            [Some(0), None, Some(1), None]
        );
        window.leave(1);
        assert_eq!(enter(&mut window, false), Some(2));
    }
}
