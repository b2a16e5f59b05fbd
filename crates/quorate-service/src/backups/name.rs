//! The names of scheduled backups.

use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use quorate_node::NodeId;
use quorate_node::membership::ClusterId;
use quorate_node::recovery::PartialBackup;
use time::{Date, UtcDateTime};

/// Number of digits of the id of a cluster in a name.
const CLUSTER_DIGITS: usize = 8;

/// The name of a scheduled backup, such as `backup-20270110T030000Z-0a1b2c3d-node1-5012.snap`.
///
/// The date comes first, so that a sorted listing ends with the newest backup, also after a restore has begun another cluster. The node
/// keeps members apart that send their backups to one bucket in the same second. Some file systems refuse colons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BackupName {
    /// The first digits of the id of the cluster.
    cluster: String,
    form: NameForm,
    /// Whether the backup lacks groups, which a suffix shows.
    pub(super) is_partial: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameForm {
    /// `index` is the log index up to which the backup holds all commands. The groups of a fleet have no common one.
    Dated { date: UtcDateTime, node: NodeId, index: Option<u64> },
    /// `backup-CLUSTER-NUMBER.snap`, from release 0.1.5. The number is the log index; in a fleet, the Unix time in milliseconds.
    Numbered(u64),
}

impl BackupName {
    pub(super) fn new(cluster: ClusterId, node: NodeId, index: Option<u64>, now: SystemTime) -> Self {
        let seconds = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let date = UtcDateTime::from_unix_timestamp(i64::try_from(seconds).unwrap_or(i64::MAX));
        let form = NameForm::Dated { date: date.unwrap_or(UtcDateTime::MAX), node, index };
        Self { cluster: short(cluster), form, is_partial: false }
    }

    /// Returns `None` unless a node writes exactly this name. Any other file is the operator's.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let complete = text.strip_suffix(PartialBackup::SUFFIX);
        let stem = complete.unwrap_or(text).strip_prefix("backup-")?.strip_suffix(".snap")?;
        let dated = |date, node: &str, index| {
            let node = node.strip_prefix("node")?.parse().ok()?;
            Some(NameForm::Dated { date: parse_date(date)?, node, index })
        };
        let (cluster, form) = match *stem.split('-').collect::<Vec<_>>() {
            [cluster, number] => (cluster, NameForm::Numbered(number.parse().ok()?)),
            [date, cluster, node] => (cluster, dated(date, node, None)?),
            [date, cluster, node, index] => (cluster, dated(date, node, Some(index.parse().ok()?))?),
            _ => return None,
        };

        let name = Self { cluster: cluster.to_owned(), form, is_partial: complete.is_some() };
        (cluster.len() == CLUSTER_DIGITS && name.to_string() == text).then_some(name)
    }

    pub(super) fn is_of(&self, cluster: ClusterId) -> bool {
        self.cluster == short(cluster)
    }

    /// Whether both are backups of one cluster, and `other` holds all that this one holds.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.order() < other.order()
    }

    /// The order of the backups of one cluster. The index comes before the date, because clocks can be wrong.
    pub(super) fn order(&self) -> (u64, Option<UtcDateTime>) {
        match self.form {
            NameForm::Dated { date, index: Some(index), .. } => (index, Some(date)),
            NameForm::Dated { date, index: None, .. } => {
                (date.unix_timestamp().unsigned_abs().saturating_mul(1000), Some(date))
            }
            NameForm::Numbered(number) => (number, None),
        }
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.form {
            NameForm::Dated { date, node, index } => {
                write!(f, "backup-{:04}{:02}{:02}", date.year(), u8::from(date.month()), date.day())?;
                write!(f, "T{:02}{:02}{:02}Z", date.hour(), date.minute(), date.second())?;
                write!(f, "-{}-node{node}", self.cluster)?;
                if let Some(index) = index {
                    write!(f, "-{index}")?;
                }
            }
            NameForm::Numbered(number) => write!(f, "backup-{}-{number:020}", self.cluster)?,
        }
        write!(f, ".snap{}", if self.is_partial { PartialBackup::SUFFIX } else { "" })
    }
}

/// Parses `20270110T030000Z`.
fn parse_date(text: &str) -> Option<UtcDateTime> {
    let pair = |at: usize| text.get(at..at + 2)?.parse::<u8>().ok();
    let date = Date::from_calendar_date(text.get(..4)?.parse().ok()?, pair(4)?.try_into().ok()?, pair(6)?);
    Some(date.ok()?.with_hms(pair(9)?, pair(11)?, pair(13)?).ok()?.as_utc())
}

fn short(cluster: ClusterId) -> String {
    cluster.to_string().chars().take(CLUSTER_DIGITS).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_name_has_the_date_and_is_read_back() {
        let cluster = "0a1b2c3d0a1b2c3d0a1b2c3d0a1b2c3d".parse().unwrap();
        let now = UNIX_EPOCH + Duration::from_millis(1_799_550_007_900);
        for (index, text) in [
            (Some(5012), "backup-20270110T030007Z-0a1b2c3d-node2-5012.snap"),
            (None, "backup-20270110T030007Z-0a1b2c3d-node2.snap"),
        ] {
            let name = BackupName::new(cluster, 2, index, now);
            assert_eq!(name.to_string(), text);
            assert_eq!(BackupName::parse(text), Some(name));
        }
    }

    #[test]
    fn the_names_of_other_files_are_not_read() {
        for text in [
            "backup-before-the-move.snap",
            "backup-0a1b2c3d-7.snap",
            "backup-20270110T030007Z-0a1b2c3d-node2-5012.snap.age",
            "backup-20270110T030007Z-0a1b2c3d-node2-keep.snap",
            "backup-20271310T030007Z-0a1b2c3d-node2.snap",
            "backup-20270110x030007Z-0a1b2c3d-node2.snap",
            "backup-202й0110T030007Z-0a1b2c3d-node2.snap",
        ] {
            assert_eq!(BackupName::parse(text), None, "{text}");
        }
    }
}
