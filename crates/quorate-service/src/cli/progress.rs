//! The progress of a long command: one line on a terminal, which is overwritten, and erased at the end.
//!
//! `indicatif` draws with escape sequences. These commands print none, so a test can tell that none comes from the text of a user.

use std::io::{self, Write as _};
use std::time::Duration;

use quorate_host::Host;
use tokio::time::Instant;

use crate::cli::Global;
use crate::cli::output::thousands;

/// Minimum time between two counts that a [`ProgressLine`] shows.
pub const INTERVAL: Duration = Duration::from_millis(200);

/// Time after which the rate is known well enough for an estimate.
const ESTIMATE_AFTER: Duration = Duration::from_secs(2);

/// The progress of a long command, as one line on standard error. Shows nothing with `--json`, or without a terminal.
#[derive(Debug)]
pub struct ProgressLine {
    is_shown: bool,
    /// The number of characters on the terminal.
    width: usize,
    /// When the present step began, and when its count was shown.
    step: Instant,
    counted: Option<Instant>,
}

impl ProgressLine {
    /// Creates a line that is still empty.
    pub fn new(global: &Global) -> Self {
        let is_shown = !global.json && Host::default().has_terminal();
        Self { is_shown, width: 0, step: Instant::now(), counted: None }
    }

    /// Begins a step. The line must not wrap, so its text is short.
    pub fn step(&mut self, text: &'static str) {
        (self.step, self.counted) = (Instant::now(), None);
        self.show(text);
    }

    /// Shows how far the step has come. It may be called at any rate.
    pub fn count(&mut self, done: u64, total: Option<u64>, unit: &'static str) {
        if self.is_shown && self.counted.is_none_or(|counted| counted.elapsed() >= INTERVAL) {
            self.counted = Some(Instant::now());
            self.show(&counted(done, total, unit, self.step.elapsed()));
        }
    }

    /// Erases the line, so that other text can be printed.
    pub fn erase(&mut self) {
        if self.width > 0 {
            self.show("");
        }
    }

    fn show(&mut self, text: &str) {
        if self.is_shown {
            let width = std::mem::replace(&mut self.width, text.len());
            // The work goes on if the terminal is gone.
            let _ = io::stderr().write_all(format!("\r{text:width$}\r{text}").as_bytes());
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.erase();
    }
}

fn counted(done: u64, total: Option<u64>, unit: &str, elapsed: Duration) -> String {
    let Some(total) = total.filter(|total| *total > 0 && *total >= done) else {
        return format!("{} {unit}", thousands(done));
    };
    let percent = u128::from(done) * 100 / u128::from(total);
    let text = format!("{percent} %, {} of {} {unit}", thousands(done), thousands(total));
    let left_ms = elapsed.as_millis().saturating_mul((total - done).into()).checked_div(done.into());
    match left_ms.filter(|_| elapsed >= ESTIMATE_AFTER).map(|ms| ms.div_ceil(1000)) {
        None => text,
        Some(seconds @ ..120) => format!("{text}, {seconds} s left"),
        Some(seconds) => format!("{text}, {} min left", seconds / 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_has_an_estimate_once_there_is_a_rate() {
        let text = |done, total, seconds| counted(done, total, "keys", Duration::from_secs(seconds));
        assert_eq!(text(1000, Some(4000), 1), "25 %, 1,000 of 4,000 keys");
        assert_eq!(text(1000, Some(4000), 3), "25 %, 1,000 of 4,000 keys, 9 s left");
        assert_eq!(text(1, Some(101), 6), "0 %, 1 of 101 keys, 10 min left");
        assert_eq!(text(0, Some(5), 60), "0 %, 0 of 5 keys");
        assert_eq!([None, Some(0), Some(3)].map(|total| text(7, total, 9)), ["7 keys"; 3]);
    }
}
