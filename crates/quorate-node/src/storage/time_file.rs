//! Stores the cluster time with a reading of this host's clocks. After a restart, `time.rs` derives from it how much time has
//! passed, so that the application's leases and timers also advance while all members are stopped.
//!
//! The file is JSON with a checksum. It is rewritten every few seconds, even if the disk is full. So it has a fixed size, and is
//! overwritten in place. A crash can tear only one of its two copies.

use std::io;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::api::time::Time;
use crate::atomic_files::{overwrite, read_text, sync, with_checksum, without_checksum};
use quorate_host::clock::ClockReading;
use quorate_host::fs;

const FILES: [&str; 2] = ["clock", "clock.copy"];

/// Size to which the JSON is padded, in bytes.
const JSON_BYTES: usize = 480;

/// The least change of the wall clock against the monotonic one that counts as a step.
pub(crate) const WALL_STEP_MIN: Duration = Duration::from_millis(50);

/// The last record of the cluster time that a member has received from a leader. Times count from 1970.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimeRecord {
    /// The term of that leader.
    pub(crate) term: u64,
    /// A time that a majority of the voters has reached.
    pub(crate) confirmed: Duration,
    /// The median of the voters' wall clocks at that time.
    pub(crate) date: Duration,
    /// The total by which the time has fallen behind clocks that may be right. It only grows.
    pub(crate) slip: Duration,
    pub(crate) anchor: Option<Anchor>,
    /// The leader has stamped no command for a while, and none waits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_idle: bool,
}

/// Relates the clocks of one member to the cluster's time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Anchor {
    pub(crate) clocks: ClockReading,
    /// The time at that reading, without `downtime`.
    pub(crate) time: Duration,
    /// The [slip](TimeRecord::slip) at that reading.
    pub(crate) slip: Duration,
    /// How far the other members had advanced the time beyond `time`. The leader adds it only when it computes the slip, not when it
    /// advances the time.
    pub(crate) lag: Duration,
    /// What the wall clock has measured across reboots since a leader has set this anchor. `None` without a reboot.
    #[serde(default)]
    pub(crate) downtime: Option<Duration>,
}

impl Anchor {
    pub(crate) fn new(clocks: ClockReading, time: Duration, slip: Duration) -> Self {
        Self { clocks, time, slip, lag: Duration::ZERO, downtime: None }
    }

    /// The time at a later reading of the member's clocks.
    pub(crate) fn time_at(&self, clocks: &ClockReading) -> Duration {
        self.time.saturating_add(self.downtime.unwrap_or_default()).saturating_add(clocks.since(&self.clocks))
    }

    /// Keeps steps of the wall clock from counting as elapsed time, while no leader sets a new anchor.
    ///
    /// The first reading after a reboot replaces the old one, so from then on the monotonic clock measures. A later step back has two
    /// possible causes. Either the date was wrong before the reboot too, and the downtime is right. Or the machine has booted with a
    /// date that was ahead, and the downtime is too long by the step. Assuming the latter ends no lease early.
    pub(crate) fn follow_wall_clock(&mut self, now: ClockReading) {
        let passed = now.since(&self.clocks);
        let step_back = self.clocks.wall.saturating_add(passed).saturating_sub(now.wall);
        if step_back >= WALL_STEP_MIN {
            self.downtime = self.downtime.map(|downtime| downtime.saturating_sub(step_back));
        }
        if self.clocks.boot == now.boot {
            self.clocks.wall = now.wall.saturating_sub(passed);
        } else {
            (self.clocks, self.downtime) =
                (now, Some(self.downtime.unwrap_or_default().saturating_add(passed)));
        }
    }
}

impl TimeRecord {
    /// The record for a cluster that is restored from a backup, which was taken at this time and date.
    pub(crate) fn of_backup(time: Time, date: Time) -> Self {
        let [time, date] = [time, date].map(|time| Duration::from_millis(time.as_millis()));
        let anchor = Anchor::new(ClockReading::of_wall(date), time, Duration::ZERO);
        Self { confirmed: time, date, anchor: Some(anchor), ..Self::default() }
    }

    /// Reads the record of a data directory. `None` if it has none, or both copies are damaged. Blocks.
    pub(crate) fn read(dir: &Path) -> Option<Self> {
        FILES
            .into_iter()
            .find_map(|name| serde_json::from_str(without_checksum(&read_text(&dir.join(name)).ok()?)?).ok())
    }

    /// Stores the record durably. Blocks.
    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        let text = with_checksum(&format!("{:JSON_BYTES$}\n", serde_json::to_string(self)?));
        let is_new = FILES.iter().any(|name| !fs::exists(dir.join(name)));
        FILES.iter().try_for_each(|name| overwrite(&dir.join(name), text.as_bytes()))?;
        if is_new { sync(dir) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Directories hold this text. Add fields only with a default.
    const STORED: &str = r#"{"term":2,"confirmed":{"secs":9,"nanos":1},"date":{"secs":7,"nanos":0},"slip":{"secs":0,"nanos":0},
        "anchor":{"clocks":{"boot":5,"monotonic":{"secs":3,"nanos":0},"wall":{"secs":7,"nanos":0}},"time":{"secs":9,"nanos":0},
        "slip":{"secs":0,"nanos":0},"lag":{"secs":0,"nanos":0}}}"#;

    #[test]
    fn no_correction_after_a_reboot_lengthens_the_downtime() {
        // Readings as boot, monotonic and wall clock, with the time that has passed by the last one. The true date begins at 10,000.
        let sequences = [
            ("behind in both boots", [(1, 50, 2_800), (2, 5, 2_830), (2, 9, 10_034)], 34),
            ("ahead in both boots", [(1, 50, 17_200), (2, 5, 17_230), (2, 9, 10_034)], 4),
            ("further ahead in the second", [(1, 50, 10_060), (2, 5, 17_230), (2, 9, 10_034)], 4),
            ("ahead in the second", [(1, 50, 10_000), (2, 5, 17_230), (2, 9, 10_034)], 34),
            ("ahead in the second of three", [(1, 50, 10_000), (2, 5, 17_230), (3, 5, 10_060)], 60),
            ("behind in the second", [(1, 50, 10_000), (2, 5, 2_830), (2, 9, 10_034)], 4),
        ];
        for (name, readings, passed) in sequences {
            let [first, second, last] = readings.map(|(boot, monotonic, wall)| ClockReading {
                boot: Some(boot),
                monotonic: Duration::from_secs(monotonic),
                wall: Duration::from_secs(wall),
            });
            let mut anchor = Anchor::new(first, Duration::ZERO, Duration::ZERO);
            anchor.follow_wall_clock(second);
            anchor.follow_wall_clock(last);
            assert_eq!(anchor.time_at(&last).as_secs(), passed, "{name}");
        }
    }

    #[test]
    fn a_record_survives_the_loss_of_either_copy() {
        let record: TimeRecord = serde_json::from_str(STORED).unwrap();
        assert_eq!((record.term, record.anchor.unwrap().clocks.boot), (2, Some(5)));
        for damaged in FILES {
            let dir = tempfile::tempdir().unwrap();
            assert_eq!(TimeRecord::read(dir.path()), None);
            record.write(dir.path()).unwrap();
            std::fs::write(dir.path().join(damaged), STORED).unwrap();
            assert_eq!(TimeRecord::read(dir.path()), Some(record));
        }
    }
}
