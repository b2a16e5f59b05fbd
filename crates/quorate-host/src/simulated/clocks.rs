//! The wall clock and the monotonic clock of a simulated machine.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The wall clock when a world begins, since 1970: January 2027.
const DATE: Duration = Duration::from_secs(1_800_000_000);

/// Both clocks follow one oscillator, as on Linux, where NTP slews them together. Each can also jump on its own.
pub(super) struct MachineClocks {
    boot: u64,
    /// The time of the world when the rate was last set, and the time that the oscillator had counted by then.
    since: (Duration, Duration),
    rate_permille: u32,
    /// The time of the oscillator at the last boot.
    booted: Duration,
    jumped: Duration,
    pub(super) wall_offset_ms: i64,
}

impl MachineClocks {
    pub(super) fn new(boot: u64) -> Self {
        let (since, booted, jumped, wall_offset_ms) = Default::default();
        Self { boot, since, rate_permille: 1000, booted, jumped, wall_offset_ms }
    }

    pub(super) fn wall(&self, now: Duration) -> SystemTime {
        let (date, offset) =
            (DATE + self.counted(now), Duration::from_millis(self.wall_offset_ms.unsigned_abs()));
        UNIX_EPOCH + if self.wall_offset_ms < 0 { date.saturating_sub(offset) } else { date + offset }
    }

    pub(super) fn monotonic(&self, now: Duration) -> (u64, Duration) {
        (self.boot, self.counted(now).saturating_sub(self.booted) + self.jumped)
    }

    pub(super) fn set_rate(&mut self, now: Duration, permille: u32) {
        (self.since, self.rate_permille) = ((now, self.counted(now)), permille);
    }

    pub(super) fn jump(&mut self, by: Duration) {
        self.jumped += by;
    }

    pub(super) fn reboot(&mut self, now: Duration) {
        (self.boot, self.booted, self.jumped) =
            (self.boot.wrapping_add(1), self.counted(now), Duration::ZERO);
    }

    fn counted(&self, now: Duration) -> Duration {
        let (world, counted) = self.since;
        counted + now.saturating_sub(world) * self.rate_permille / 1000
    }
}
