//! The time of a cluster.

use std::fmt;
use std::ops::Add;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// A point in the time of a cluster, in milliseconds since 1970. Serde writes it as that number.
///
/// A state gets it through [`StateMachine::clock`](crate::StateMachine::clock). It is the same on every member, and never goes back.
///
/// - The leader advances it with its monotonic clock, and the next leader continues from there.
/// - It follows the system clocks of a majority of the voters, by running up to 1 % faster or slower. So a holder of a lease must
///   count on 99 % of its duration. A system clock that is more than 5 s off raises an [alarm](crate::AlarmKind::ClockDrift).
/// - It jumps only if all voters that respond were restarted, and only as far as the clocks of a majority have come. If their
///   clocks then differ by 5 s, commands that need the time wait until another voter decides.
///
/// So one wrong clock among three voters ends no lease. Smaller clusters have this protection only while they run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Time(u64);

impl Time {
    /// The time this many milliseconds after 1970.
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    /// Milliseconds since 1970.
    pub const fn as_millis(self) -> u64 {
        self.0
    }

    /// The time from `earlier` to this one; zero if `earlier` is later.
    pub const fn saturating_duration_since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

/// Rounds down to milliseconds. Saturates, so that no duration in a command can cause a panic.
impl Add<Duration> for Time {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)))
    }
}

/// Times before 1970 become 1970.
impl From<SystemTime> for Time {
    fn from(time: SystemTime) -> Self {
        Self(0) + time.duration_since(UNIX_EPOCH).unwrap_or_default()
    }
}

/// Times that the system cannot represent become the year 2106.
impl From<Time> for SystemTime {
    fn from(time: Time) -> Self {
        let exact = UNIX_EPOCH.checked_add(Duration::from_millis(time.0));
        exact.unwrap_or_else(|| UNIX_EPOCH + Duration::from_secs(u32::MAX.into()))
    }
}

/// Seconds since 1970, such as `1800000000.250`.
impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03}", self.0 / 1000, self.0 % 1000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_duration_overflows() {
        let time = Time::from_millis(1_800_000_000_050);
        assert_eq!((time + Duration::from_micros(1999)).to_string(), "1800000000.051");
        assert_eq!(time + Duration::MAX, Time::from_millis(u64::MAX));
        assert_eq!(Time::from(SystemTime::from(time)), time);
        assert!(SystemTime::from(time + Duration::MAX) > SystemTime::from(time));
        assert_eq!(Time::from(UNIX_EPOCH - Duration::from_secs(1)), Time::default());
    }
}
