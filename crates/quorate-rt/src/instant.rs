//! Points in time on a runtime's clock.

use std::fmt::Debug;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use crate::{OptionalSend, OptionalSync};

/// Range of a clock in both directions, unless it implements the checked operations.
const DISTANCE_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// A point in time on a monotonic clock, which a simulation may replace.
pub trait Instant:
    Add<Duration, Output = Self>
    + AddAssign<Duration>
    + Sub<Duration, Output = Self>
    + Sub<Self, Output = Duration>
    + SubAssign<Duration>
    + Clone
    + Copy
    + Debug
    + Eq
    + Ord
    + PartialEq
    + PartialOrd
    + RefUnwindSafe
    + UnwindSafe
    + OptionalSend
    + OptionalSync
    + Unpin
    + 'static
{
    /// The current time.
    fn now() -> Self;

    /// Time since this point; zero if it is in the future.
    fn elapsed(&self) -> Duration {
        Self::now().saturating_duration_since(*self)
    }

    /// Time from `earlier` to this point; zero if `earlier` is later.
    fn saturating_duration_since(&self, earlier: Self) -> Duration {
        if *self > earlier { *self - earlier } else { Duration::ZERO }
    }

    /// The point `duration` later, or `None` if the clock cannot represent it.
    ///
    /// The default accepts up to 100 years, and uses `+`. Override it if your clock has a smaller range.
    fn checked_add(&self, duration: Duration) -> Option<Self> {
        (duration <= DISTANCE_MAX).then(|| *self + duration)
    }

    /// The point `duration` earlier, or `None` if the clock cannot represent it.
    ///
    /// The default accepts up to 100 years, and uses `-`. Override it if your clock has a smaller range, as one that starts at zero does.
    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        (duration <= DISTANCE_MAX).then(|| *self - duration)
    }
}

impl Instant for std::time::Instant {
    fn now() -> Self {
        Self::now()
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        Self::checked_add(self, duration)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        Self::checked_sub(self, duration)
    }
}
