//! What the clocks of several voters say about the time. No minority of them can move it.

use std::time::Duration;

use tokio::time::Instant;

use crate::group::messages::{Reading, Told};
use crate::types::time::Time;

/// The time runs faster or slower than the leader's clock by at most one part in so many.
pub(super) const CORRECTION_PARTS: u32 = 100;

/// Difference between two clocks from which one of them counts as wrong.
pub(super) const DIFFERENCE_MAX: Duration = Duration::from_secs(5);

/// The cluster's time, advanced by the monotonic clock of this machine.
#[derive(Debug, Clone, Copy)]
pub(super) struct Running {
    term: u64,
    since: Instant,
    /// Since 1970. Finer than a [`Time`], whose rounding would add up.
    time: Duration,
    /// What it should have been at that instant.
    aim: Duration,
}

impl Running {
    pub(super) fn new(told: Told, now: Instant) -> Self {
        let time = Duration::from_millis(told.time.as_millis());
        Self { term: told.term, since: now, time, aim: time }
    }

    pub(super) fn at(&self, now: Instant) -> Told {
        Told { term: self.term, time: Time::default() + self.exactly(now) }
    }

    /// From now on, approaches what a majority of these calendars allows.
    pub(super) fn steer(&mut self, calendars: &Calendars, now: Instant) {
        let time = self.exactly(now);
        let rounded = Time::default() + time;
        let aim = calendars.bounds().map_or(rounded, |(earliest, latest)| rounded.max(earliest).min(latest));
        *self = Self { since: now, time, aim: Duration::from_millis(aim.as_millis()), ..*self };
    }

    /// The seconds that the time still has to gain; negative if it is ahead.
    pub(super) fn behind(&self) -> f64 {
        self.aim.as_secs_f64() - self.time.as_secs_f64()
    }

    fn exactly(&self, now: Instant) -> Duration {
        let passed = now.saturating_duration_since(self.since);
        let correction = (passed / CORRECTION_PARTS).min(self.aim.abs_diff(self.time));
        let corrected = if self.aim > self.time { passed + correction } else { passed - correction };
        self.time.saturating_add(corrected)
    }
}

/// The system clocks of the voters that have responded.
pub(super) struct Calendars {
    sorted: Vec<Time>,
    voters: usize,
}

impl Calendars {
    pub(super) fn new(readings: &[Reading], voters: usize) -> Self {
        let mut sorted: Vec<Time> = readings.iter().map(|reading| reading.calendar).collect();
        sorted.sort_unstable();
        Self { sorted, voters }
    }

    /// The time that a majority has reached, and the one that a majority has not passed. Both are the median if all have responded.
    fn bounds(&self) -> Option<(Time, Time)> {
        let majority = self.voters / 2 + 1;
        let reached = self.sorted.get(self.sorted.len().checked_sub(majority)?)?;
        let unpassed = self.sorted.get(majority - 1)?;
        Some((*reached.min(unpassed), *reached.max(unpassed)))
    }

    /// The time with which a new leader begins. `stamped` is the newest stamp that it knows.
    ///
    /// # Errors
    ///
    /// By how much the calendars differ, if only another voter can tell which is right. The earlier one is no safe choice: the time
    /// would jump at a later start, and end all leases.
    pub(super) fn begin(&self, readings: &[Reading], stamped: Option<Time>) -> Result<Time, Duration> {
        // A time that is too early only lengthens leases. One of an older term may be from a machine that was suspended.
        let running = readings.iter().filter_map(|reading| reading.running);
        let running = running.min_by_key(|told| (u64::MAX - told.term, told.time)).map(|told| told.time);
        let time = match running {
            Some(running) => self.bounds().map_or(running, |(_, latest)| running.min(latest)),
            None => {
                // Some quorum rules let a minority commit.
                let all = self.sorted.first().copied().zip(self.sorted.last().copied());
                let (earliest, latest) = self.bounds().or(all).unwrap_or_default();
                let difference = latest.saturating_duration_since(earliest);
                if difference >= DIFFERENCE_MAX && self.sorted.len() < self.voters {
                    return Err(difference);
                }
                earliest
            }
        };
        Ok(time.max(stamped.unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Voters with a calendar, and with the term and the time that they were told.
    fn readings(voters: &[(u64, Option<(u64, u64)>)], unit_ms: u64) -> Vec<Reading> {
        let told = |(term, time): (u64, u64)| Told { term, time: Time::from_millis(time * unit_ms) };
        let reading = |(calendar, running): &(u64, Option<_>)| Reading {
            calendar: Time::from_millis(calendar * unit_ms),
            running: running.map(told),
        };
        voters.iter().map(reading).collect()
    }

    /// In seconds.
    fn begin(voters: usize, responding: &[(u64, Option<(u64, u64)>)], stamped: Option<u64>) -> Option<u64> {
        let readings = readings(responding, 1000);
        let stamped = stamped.map(|seconds| Time::from_millis(seconds * 1000));
        Some(Calendars::new(&readings, voters).begin(&readings, stamped).ok()?.as_millis() / 1000)
    }

    #[test]
    fn after_a_stop_of_all_the_time_jumps_as_far_as_a_majority_has_come() {
        assert_eq!(begin(3, &[(50, None), (9000, None), (51, None)], Some(10)), Some(51));
        assert_eq!(begin(3, &[(50, None), (1, None), (51, None)], None), Some(50));
        assert_eq!(begin(3, &[(50, None), (51, None)], Some(10)), Some(50));
        assert_eq!(begin(3, &[(50, None), (51, None)], Some(70)), Some(70));
        assert_eq!(begin(4, &[(50, None), (51, None), (9000, None), (9000, None)], Some(10)), Some(51));
        assert_eq!(begin(5, &[(50, None), (51, None)], Some(10)), Some(50));
    }

    #[test]
    fn calendars_that_differ_wait_for_another_voter() {
        assert_eq!(begin(3, &[(50, None), (9000, None)], Some(10)), None);
        assert_eq!(begin(3, &[(50, None), (1, None)], None), None);
        assert_eq!(begin(5, &[(50, None), (9000, None)], Some(10)), None);
    }

    #[test]
    fn a_new_leader_continues_the_time_of_the_last_one() {
        assert_eq!(begin(3, &[(9000, Some((2, 41))), (9000, Some((2, 40)))], Some(10)), Some(40));
        assert_eq!(begin(3, &[(50, Some((1, 20))), (1, Some((2, 40)))], Some(10)), Some(40));
        assert_eq!(begin(3, &[(50, Some((2, 9000))), (51, None)], Some(10)), Some(51));
        assert_eq!(begin(3, &[(50, Some((2, 40))), (51, None)], Some(45)), Some(45));
    }

    #[test]
    fn the_time_follows_a_majority_by_one_percent() {
        let after = |calendars: &[u64], seconds| {
            let (now, told) = (Instant::now(), Told { term: 1, time: Time::from_millis(100_000) });
            let voters: Vec<_> = calendars.iter().map(|calendar| (*calendar, None)).collect();
            let mut running = Running::new(told, now);
            running.steer(&Calendars::new(&readings(&voters, 1), 3), now);
            running.at(now + Duration::from_secs(seconds)).time.as_millis()
        };
        assert_eq!(after(&[100_000, 9_000_000], 100), 200_000);
        assert_eq!(after(&[100_000, 0], 100), 200_000);
        assert_eq!(after(&[100_000, 9_000_000, 9_000_000], 100), 201_000);
        assert_eq!(after(&[100_000, 0, 0], 100), 199_000);
        assert_eq!(after(&[100_300, 100_300], 100), 200_300);
    }
}
