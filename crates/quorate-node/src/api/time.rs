//! The time of a cluster.

use std::fmt;
use std::ops::Add;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// A point in the time of a cluster, in milliseconds since 1970. Serde writes it as that number.
///
/// A state gets it through [`StateMachine::clock`](crate::StateMachine::clock). It is the same on every member, and never goes back.
///
/// It is a stopwatch: it advances by what the clocks of a majority of the voters have measured. A clock is *right* while its rate is
/// within 8.3 %, the fastest slew of chrony. Its date does not matter.
///
/// 1. **Never early.** While a majority of the voters have right clocks, a duration lasts at least 91 % of its length, less 0.1 s; 99 %
///    without a slew. This holds for any jump of the other clocks, and for any pause or restart.
/// 2. **Corrections do not count.** A step of any or all wall clocks neither ends durations nor extends them. The exception is a
///    reboot, across which a machine has only its wall clock. So do not step those of a majority between the last stop of their
///    nodes before a reboot and the first start after it, nor in the second before they crash. A step back between that start and
///    the first election may undo the time that was counted for the reboot.
/// 3. **It goes on.** An election extends a duration by at most its own length and 0.1 s, or 0.6 s if it depends on a wrong clock. A stop
///    of all voters extends it by at most 0.6 s, which are six heartbeats in a test cluster. An idle cluster stores its time
///    rarely: if all voters crash just at the first stamp after ten seconds without one, the limit is 8 s.
///
/// The third rule needs a majority of right clocks that have kept in contact, with round trips of at most a tenth of the election
/// timeout. Round trips that vary by more than 50 ms slow the time if every voter that runs is needed. While too few respond, the time runs as slowly as the
/// slowest one that is needed. If a voter is needed at the moment of its return, the time may lose a fifth of its absence, but no more
/// than the time in which no majority responded. If a new leader would lose more than two election timeouts, it first waits that
/// long for the absent voters.
///
/// With a [quorum rule](crate::membership::QuorumRule) under which a minority commits, one clock of each quorum must be right.
///
/// The time begins at the date, and follows the wall clocks of a majority by running up to 1 % faster or slower. So it may differ from
/// the date for long after a large correction. If a command needs the date, put that into the command.
///
/// Before it stamps commands, the leader reads the clocks of a majority. That usually takes one round trip, without the disk. Sometimes a
/// round also waits for the other voters, for at most a fifth of the minimum election timeout, or a heartbeat if that is longer:
///
/// - Twice a second, the leader reads all clocks, in two rounds. Commands wait for these rounds.
/// - One of the nearest voters has just returned.
/// - The rates of the nearest clocks differ by more than 0.1 %. Once they agree again, the waiting ends within about 1,000 round trips
///   to the other voters.
///
/// A voter whose round trip exceeds that wait cannot outvote a wrong clock. If a near clock then stops or runs far too slowly, commands
/// get no stamp, and time out. So keep the election timeout above ten round trips to the most distant voter.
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
