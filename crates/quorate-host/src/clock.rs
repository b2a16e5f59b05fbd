//! The clocks of a machine.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The monotonic clock and the wall clock of a machine at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReading {
    /// Readings with the same number have the same monotonic clock: the machine has not rebooted between them. `None` if only the
    /// wall clock is known.
    pub boot: Option<u64>,
    /// Since an arbitrary moment of this boot.
    pub monotonic: Duration,
    /// Since 1970.
    pub wall: Duration,
}

impl ClockReading {
    /// A reading of the wall clock alone.
    pub fn of_wall(wall: Duration) -> Self {
        Self { boot: None, monotonic: Duration::ZERO, wall }
    }

    /// The time since an earlier reading of the same machine.
    ///
    /// Only across a reboot does this use the wall clock. So an operator can stop a node, correct the date, and start it again.
    pub fn since(&self, earlier: &Self) -> Duration {
        match self.boot.is_some() && self.boot == earlier.boot {
            true => self.monotonic.saturating_sub(earlier.monotonic),
            false => self.wall.saturating_sub(earlier.wall),
        }
    }
}
