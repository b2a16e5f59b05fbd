//! The options for scheduled backups: when to take them, and where they go.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_node::secret::shown;

use super::command::{BackupCommand, BackupCommandError};
use crate::config::{ConfigError, interval};

/// Number of backups to keep in a directory, by default.
const BACKUPS_KEPT: usize = 24;

const DAY: Duration = Duration::from_hours(24);

/// Time by which a daily backup may be late before it is overdue. Another whole day would hide that a day has no backup.
const DAILY_DELAY_MAX: Duration = Duration::from_hours(6);

/// Time by which any other backup may be late before it is overdue, beyond a second interval.
const DELAY_MAX: Duration = Duration::from_mins(1);

/// When to take backups, and where they go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    pub(crate) timing: Timing,
    pub(crate) destination: Destination,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timing {
    /// This long after the end of the previous backup.
    Every(Duration),
    /// This long after each midnight in UTC.
    Daily(Duration),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    /// A directory, which is created if it does not exist, and the number of backups that it keeps: at least one.
    Directory {
        path: PathBuf,
        keep: usize,
    },
    Command(BackupCommand),
}

/// The options `backup-*`, as the user has given them.
pub(crate) struct ScheduleOptions {
    pub(crate) every: Option<String>,
    pub(crate) at: Option<String>,
    pub(crate) keep: Option<usize>,
    pub(crate) to: Option<PathBuf>,
    pub(crate) command: Option<String>,
}

/// Why the options for scheduled backups are invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ScheduleError {
    /// Backups have a destination, but no time.
    #[error("{0} is given, but no time for backups: give --backup-every or --backup-at too")]
    NoTiming(&'static str),
    /// Backups have a time, but no destination.
    #[error("{0} is given, but no destination for backups: give --backup-to or --backup-command too")]
    NoDestination(&'static str),
    /// Two alternatives are given.
    #[error("{0} and {1} are both given: remove one of them")]
    Both(&'static str, &'static str),
    /// The number of backups to keep is given for a command.
    #[error(
        "backup-keep applies only to backup-to: remove it, and let backup-command or your storage delete old backups"
    )]
    KeepWithCommand,
    /// Invalid time of day.
    #[error("backup-at is {0:?}: give a time of day in UTC as HH:MM, such as 03:00")]
    TimeOfDay(String),
    /// The command cannot run.
    #[error(transparent)]
    Command(#[from] BackupCommandError),
}

impl ScheduleOptions {
    /// Returns the schedule of the node with this data directory, if it has one. Blocks.
    pub(crate) fn schedule(self, data: &Path) -> Result<Option<Schedule>, ConfigError> {
        let timing = match (self.every, self.at) {
            (Some(_), Some(_)) => return Err(ScheduleError::Both("backup-every", "backup-at").into()),
            (Some(text), None) => Some(("backup-every", Timing::every(&text)?)),
            (None, Some(text)) => Some(("backup-at", Timing::daily(&text)?)),
            (None, None) => None,
        };
        let destination = match (self.to, self.command, self.keep) {
            (Some(_), Some(_), _) => return Err(ScheduleError::Both("backup-to", "backup-command").into()),
            (None, Some(_), Some(_)) => return Err(ScheduleError::KeepWithCommand.into()),
            (None, None, Some(_)) => {
                return Err(ConfigError::Incomplete { given: "backup-keep", missing: "backup-to" });
            }
            (Some(path), None, keep) => {
                let keep = keep.map_or(BACKUPS_KEPT, |keep| if keep == 0 { usize::MAX } else { keep });
                Some(("backup-to", Destination::Directory { path, keep }))
            }
            (None, Some(text), None) => {
                let command = BackupCommand::new(text, data).map_err(ScheduleError::Command)?;
                Some(("backup-command", Destination::Command(command)))
            }
            (None, None, None) => None,
        };

        match (timing, destination) {
            (Some((_, timing)), Some((_, destination))) => Ok(Some(Schedule { timing, destination })),
            (Some((option, _)), None) => Err(ScheduleError::NoDestination(option).into()),
            (None, Some((option, _))) => Err(ScheduleError::NoTiming(option).into()),
            (None, None) => Ok(None),
        }
    }
}

impl Timing {
    /// The usual time between two backups.
    pub(super) fn period(self) -> Duration {
        match self {
            Self::Every(interval) => interval,
            Self::Daily(_) => DAY,
        }
    }

    /// Time without a new backup after which an operator should know.
    pub(super) fn overdue_after(self) -> Duration {
        match self {
            Self::Every(interval) => interval.saturating_mul(2).saturating_add(DELAY_MAX),
            Self::Daily(_) => DAY.saturating_add(DAILY_DELAY_MAX),
        }
    }

    /// Time from `now` until the backup after `newest` is due. Zero if the node was down, or its clock has jumped, at that moment.
    pub(super) fn pause(self, newest: SystemTime, now: SystemTime) -> Duration {
        let offset = match self {
            Self::Every(interval) => {
                return interval.saturating_sub(now.duration_since(newest).unwrap_or_default());
            }
            Self::Daily(offset) => offset,
        };
        // Shifted by the offset, each backup is due at the beginning of a day.
        let shifted = |time: SystemTime| {
            time.duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(offset).as_secs()
        };
        let (newest, now, day) = (shifted(newest), shifted(now), DAY.as_secs());
        // Also if the newest one is from a later day. Otherwise a clock that was once a year ahead would stop backups for a year.
        if newest / day != now / day {
            return Duration::ZERO;
        }
        Duration::from_secs(day - now % day)
    }

    fn every(text: &str) -> Result<Self, ConfigError> {
        let invalid = || ConfigError::Interval { name: "backup-every", value: shown(text).to_owned() };
        interval(text).map(Self::Every).ok_or_else(invalid)
    }

    fn daily(text: &str) -> Result<Self, ScheduleError> {
        let invalid = || ScheduleError::TimeOfDay(shown(text).to_owned());
        let (hours, minutes) = text.split_once(':').ok_or_else(invalid)?;
        let is_digits = hours.bytes().chain(minutes.bytes()).all(|byte| byte.is_ascii_digit());
        match (hours.parse::<u64>(), minutes.len(), minutes.parse::<u64>()) {
            (Ok(hours @ 0..24), 2, Ok(minutes @ 0..60)) if is_digits => {
                Ok(Self::Daily(Duration::from_mins(hours * 60 + minutes)))
            }
            _ => Err(invalid()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(day: u64, hours: u64, minutes: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_mins(((20_000 + day) * 24 + hours) * 60 + minutes)
    }

    #[test]
    fn a_time_of_day_has_hours_and_minutes() {
        for (text, minutes) in [("00:00", 0), ("03:00", 180), ("3:05", 185), ("23:59", 1439)] {
            assert_eq!(Timing::daily(text).unwrap(), Timing::Daily(Duration::from_mins(minutes)));
        }
        for text in
            ["", "3", "3:5", "24:00", "03:60", "+3:00", "03:+1", "03:00:00", "3:00pm", "03:00+02", "й:00"]
        {
            assert!(Timing::daily(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_daily_backup_is_due_once_on_each_day() {
        let daily = Timing::daily("03:00").unwrap();
        for (newest, now, minutes, why) in [
            (at(1, 3, 0), at(1, 3, 0), 24 * 60, "a quick backup is not repeated"),
            (at(1, 3, 20), at(1, 3, 20), 24 * 60 - 20, "a slow one does not shift the next"),
            (at(1, 3, 0), at(2, 2, 59), 1, "midnight changes nothing"),
            (at(1, 3, 0), at(2, 3, 0), 0, "it is time"),
            (at(1, 2, 0), at(1, 2, 30), 30, "an earlier backup does not replace that of the day"),
            (at(1, 3, 0), at(2, 9, 0), 0, "the node was down"),
            (at(366, 3, 0), at(1, 9, 0), 0, "the clock was ahead"),
        ] {
            assert_eq!(daily.pause(newest, now), Duration::from_mins(minutes), "{why}");
        }
    }

    #[test]
    fn an_interval_begins_with_the_newest_backup() {
        let hourly = Timing::every("1h").unwrap();
        assert_eq!(hourly.pause(at(1, 3, 0), at(1, 3, 20)), Duration::from_mins(40));
        assert_eq!(hourly.pause(at(1, 3, 0), at(1, 5, 0)), Duration::ZERO);
        assert_eq!(hourly.pause(at(9, 3, 0), at(1, 3, 0)), Duration::from_hours(1));
    }
}
