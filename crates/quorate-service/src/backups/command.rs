//! Scheduled backups that go to a command: `--backup-command COMMAND`.
//!
//! The backup is first written to a file without a name, and verified. So the command only ever gets a whole backup. The file is in the
//! data directory, because the folder for temporary files may be in memory.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};
use std::{fmt, fs, io};

use quorate_node::fleet::Fleet;
use quorate_node::input;
use quorate_node::membership::ClusterId;
use quorate_node::recovery::{BackupError, BackupInfo, BackupLocation, PartialBackup};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::process::{self, SHELL};
use super::{AttemptError, BackupSource, StoredBackup, blocking};

/// The file in the data directory that holds a [`LastBackup`].
const LAST_BACKUP_FILE: &str = "last-backup";

/// Number of bytes that this file never exceeds.
const LAST_BACKUP_BYTES: u64 = 1024;

/// The time limit of the command is the interval between backups, but at least this.
const TIME_LIMIT_MIN: Duration = Duration::from_hours(1);

/// Free space in bytes that the copy of a backup leaves to the log.
const RESERVE_BYTES: u64 = 64 * 1024 * 1024;

/// Pause between two checks of the free space, while the backup of a fleet is written.
const SPACE_PAUSE: Duration = Duration::from_millis(50);

/// A command for bash, whose syntax was checked.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct BackupCommand {
    text: String,
    data_dir: PathBuf,
}

/// Why a command for backups cannot run. The command itself never appears, because it may hold a secret.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupCommandError {
    /// It is empty, probably because of a variable that is not set.
    #[error("backup-command is empty: give a command that stores its standard input")]
    Empty,
    /// There is no bash.
    #[error("backup-command needs {SHELL}, which is not in PATH: install it, or use backup-to")]
    NoShell,
    /// Bash cannot be started with it.
    #[error("cannot start {SHELL} with backup-command: {0}")]
    Start(io::Error),
    /// Bash cannot parse it.
    #[error("backup-command has a syntax error: to see it, run `{SHELL} -n -c COMMAND`")]
    Syntax,
}

/// The newest backup that a command has stored. The node cannot look for it, and would otherwise take another one at each start.
#[derive(Serialize, Deserialize)]
struct LastBackup {
    cluster: ClusterId,
    /// The digest of the command. Another command may have another destination, and its mistakes should show at once.
    command: Vec<u8>,
    completed: SystemTime,
}

impl BackupCommand {
    /// Checks a command without running it. Blocks.
    pub(super) fn new(text: String, data_dir: &Path) -> Result<Self, BackupCommandError> {
        if text.trim().is_empty() {
            return Err(BackupCommandError::Empty);
        }
        let mut check = Command::new(SHELL);
        check
            .args(["-n", "-c", "--", &text])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        match check.status() {
            Ok(status) if status.success() => Ok(Self { text, data_dir: data_dir.to_owned() }),
            Ok(_) => Err(BackupCommandError::Syntax),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(BackupCommandError::NoShell),
            Err(error) => Err(BackupCommandError::Start(error)),
        }
    }

    /// Takes a backup, and runs the command with it. `period` is the time between two backups.
    pub(super) async fn store(
        &self,
        source: BackupSource<'_>,
        period: Duration,
    ) -> Result<StoredBackup, AttemptError> {
        let dir = self.data_dir.clone();
        let copy = blocking(move || BackupLocation::unnamed_in(&dir)).await?;
        let (name, info) = match source.fleet {
            Some(fleet) => (source.name(None), self.write_groups(fleet, copy.clone()).await?),
            None => {
                let backup = source.node.backup().await?;
                self.check_space(backup.info().bytes).await?;
                let (name, copy) = (source.name(Some(backup.info().index)), copy.clone());
                (name, blocking(move || backup.write_to(copy)).await?)
            }
        };

        let file = name.to_string();
        process::run(&self.text, &file, copy.rewound()?, period.max(TIME_LIMIT_MIN)).await?;

        let command = self.clone();
        if let Err(error) = blocking(move || command.record(source.cluster)).await {
            tracing::warn!(%error, "cannot note the time of a backup; the next start may take another one");
        }
        Ok(StoredBackup { file, info })
    }

    /// When this command last stored a backup of a cluster. Blocks.
    pub(super) fn newest(&self, cluster: ClusterId) -> Option<SystemTime> {
        let text = input::read(&self.data_dir.join(LAST_BACKUP_FILE), LAST_BACKUP_BYTES).ok()?;
        let last: LastBackup = serde_json::from_str(&text).ok()?;
        (last.cluster == cluster && last.command == self.digest()).then_some(last.completed)
    }

    /// Writes the backup of a fleet, whose size is not known in advance. Fails if a group is missing: the command could store such a
    /// backup in place of a complete one, or delete complete ones after it.
    async fn write_groups(
        &self,
        fleet: &Fleet<()>,
        copy: BackupLocation,
    ) -> Result<BackupInfo, AttemptError> {
        let shortage = async {
            loop {
                if let Err(error) = self.check_space(0).await {
                    break error;
                }
                sleep(SPACE_PAUSE).await;
            }
        };
        let PartialBackup { info, cause, .. } = tokio::select! {
            biased;
            error = shortage => return Err(error),
            staged = fleet.stage_backup(copy) => staged?,
        };
        let Some(cause) = cause else { return Ok(info) };
        let cause = format!("{cause}; backup-command was not run; `backup --partial` saves the other groups");
        Err(BackupError::Incomplete { cause }.into())
    }

    /// Fails unless the disk of the data has space for this many bytes, and for the log. On a full disk, the node refuses writes.
    async fn check_space(&self, bytes: u64) -> Result<(), AttemptError> {
        let dir = self.data_dir.clone();
        let measure = move || {
            let free = quorate_host::fs::File::open(&dir).and_then(|dir| dir.free());
            free.map_err(|error| BackupError::io("read", &dir, &error))
        };
        if blocking(measure).await? < bytes.saturating_add(RESERVE_BYTES) {
            return Err(AttemptError::NoSpace { dir: self.data_dir.clone() });
        }
        Ok(())
    }

    /// Notes that a backup was stored now. A torn file only causes one more backup. Blocks.
    fn record(&self, cluster: ClusterId) -> Result<(), BackupError> {
        let file = self.data_dir.join(LAST_BACKUP_FILE);
        let last = LastBackup { cluster, command: self.digest(), completed: SystemTime::now() };
        let written =
            serde_json::to_vec(&last).map_err(io::Error::from).and_then(|json| fs::write(&file, json));
        written.map_err(|error| BackupError::io("write", &file, &error))
    }

    fn digest(&self) -> Vec<u8> {
        digest(&SHA256, self.text.as_bytes()).as_ref().to_vec()
    }
}

impl fmt::Debug for BackupCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupCommand").field("data_dir", &self.data_dir).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_backup_holds_only_for_its_cluster_and_its_command() {
        let dir = tempfile::tempdir().unwrap();
        let command = |text: &str| BackupCommand::new(text.to_owned(), dir.path()).unwrap();
        let [cluster, restored] = ["a", "b"].map(|id| id.parse().unwrap());
        assert_eq!(command("upload").newest(cluster), None);

        command("upload").record(cluster).unwrap();
        assert!(command("upload").newest(cluster).is_some());
        assert_eq!(command("upload").newest(restored), None);
        assert_eq!(command("upload --elsewhere").newest(cluster), None);

        fs::write(dir.path().join(LAST_BACKUP_FILE), "{\"clus").unwrap();
        assert_eq!(command("upload").newest(cluster), None);
    }

    #[tokio::test]
    async fn a_copy_that_would_fill_the_disk_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let command = BackupCommand::new("upload".to_owned(), dir.path()).unwrap();
        let error = command.check_space(u64::MAX).await.unwrap_err();
        assert!(matches!(error, AttemptError::NoSpace { .. }), "{error}");
    }
}
