//! Saves the replicas of groups that were removed or replaced while their node was no member.
//!
//! A recovery asks only members for their logs. A survivor that rejoins after it, or a disk that returns after it under a new id, may
//! hold acknowledged commands that the recovered group lacks, or the only copy of a group that was abandoned. The two histories cannot be
//! merged. So such a node writes these superseded replicas to a file before it deletes them, and the operator chooses.
//!
//! The data directory is [marked](joining::is_returning) until the file is durable, and no superseded replica is deleted while it is.
//! So after a crash, the node writes the file again.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use tokio::time::sleep;

use super::Fleet;
use super::backup::{Writer, blocking, store};
use super::driver::Order;
use super::entry::Label;
use super::rebuild::StoredReplica;
use super::types::{GroupId, Placement};
use crate::disk::backup::{BackupError, BackupFile};
use crate::disk::group_backup::{End, Head, Record};
use crate::disk::joining;
use crate::show::quoted;
use crate::site::fs;
use crate::types::alarm::AlarmKind;

/// The name of a file has the index of the catalog between these.
const FILE_PREFIX: &str = "superseded-";
const FILE_SUFFIX: &str = ".backup";

/// Interval between the attempts to write the file, and between the checks whether the operator has removed it.
const INTERVAL: Duration = Duration::from_secs(5);

impl Fleet<()> {
    /// Saves the superseded replicas if the node is returning. Then raises an alarm while the data directory has a file of such replicas.
    pub(super) fn save_superseded(&self, dir: PathBuf) {
        let is_returning = self.client.setup.is_returning;
        let (fleet, alarm) = (self.downgrade(), Arc::new(Mutex::new(None::<String>)));
        let shown = alarm.clone();
        self.node().raise_while(AlarmKind::IllGroups, move || {
            shown.lock().unwrap_or_else(PoisonError::into_inner).clone()
        });
        let show = move |text| *alarm.lock().unwrap_or_else(PoisonError::into_inner) = text;
        self.engine().replica().life().spawn(async move {
            while let Some(fleet) = fleet.upgrade().filter(|_| is_returning) {
                let pause = match fleet.file_head(true).await {
                    Err(_) => fleet.client.setup.options.heartbeat_interval,
                    Ok(head) => match fleet.finish_return(&dir, head).await {
                        Ok(()) => break,
                        Err(error) => {
                            show(Some(unsaved_text(&dir, &error)));
                            INTERVAL
                        }
                    },
                };
                drop(fleet);
                sleep(pause).await;
            }
            loop {
                if let Ok(file) = first_file(dir.clone()).await {
                    show(file.as_deref().map(saved_text));
                    if file.is_none() {
                        return;
                    }
                }
                sleep(INTERVAL).await;
            }
        });
    }

    /// Writes the file unless it would be empty, and lets the driver delete the replicas. This node's catalog must be up to date.
    async fn finish_return(&self, dir: &Path, head: Head) -> Result<(), BackupError> {
        let failed = |cause: String| BackupError::Incomplete { cause };
        self.confirm_catalog().await;
        let labels = self.client.order(Order::Superseded).await;
        let labels = labels.ok_or_else(|| failed(self.client.stopped().to_string()))?;
        let replicas = self.with_placements(labels).await.map_err(failed)?;
        if !replicas.is_empty() {
            let file = dir.join(format!("{FILE_PREFIX}{}{FILE_SUFFIX}", head.index));
            let groups: Vec<GroupId> = replicas.iter().map(|(label, _)| label.group).collect();
            let (writer, bytes) = Writer::new();
            let written = self.write_superseded(writer, head, replicas);
            join(written, store(bytes, file.clone(), BackupFile::finish)).await.1?;
            tracing::error!(?groups, "{}", saved_text(&file));
        }
        let dir = dir.to_owned();
        blocking(move || joining::end_return(&dir).map_err(|error| BackupError::io("write", &dir, &error)))
            .await?;
        // If the driver has ended, the next start deletes them.
        drop(self.client.orders.send(Order::DeleteSuperseded).await);
        Ok(())
    }

    /// The replicas that have a state, each with the voters that it knew last.
    async fn with_placements(&self, labels: Vec<Label>) -> Result<Vec<(Label, Placement)>, String> {
        let mut replicas = Vec::new();
        for label in labels {
            let stored = self.stopped_replica(&label);
            let log = self.on_blocking_thread(label.group, move || stored.log_end()).await;
            let log = log.map_err(|error| error.to_string())?;
            let voters = log.members.voters.last().into_iter().flatten().map(|seat| seat.node);
            replicas.extend(log.last.map(|_| (label, Placement::voters(voters))));
        }
        Ok(replicas)
    }

    /// An error is written to the file, whose verification then fails with it.
    async fn write_superseded(&self, mut writer: Writer, head: Head, replicas: Vec<(Label, Placement)>) {
        let write_groups = async {
            writer.write(&Record::Head(head), Bytes::new()).await?;
            let mut end = End::default();
            for (label, placement) in replicas {
                let stored = self.stopped_replica(&label);
                let rebuilt = self.on_blocking_thread(label.group, move || stored.rebuild()).await;
                let (rebuilt, snapshot) = rebuilt.map_err(|error| error.to_string())?;
                // The file must leave space for the entries of the groups that run.
                if !self.client.setup.log.has_space_for_snapshot(snapshot.len() as u64, 0) {
                    return Err("the disk has no space for them".to_owned());
                }
                writer.write_rebuilt((label.group, label.generation), placement, &snapshot).await?;
                end.groups = end.groups.saturating_add(1);
                end.truncated.extend((!rebuilt.is_whole).then_some(label.group));
            }
            Ok(Record::End(end))
        };
        let last = write_groups.await.unwrap_or_else(Record::Failed);
        drop(writer.write(&last, Bytes::new()).await);
    }

    fn stopped_replica(&self, label: &Label) -> StoredReplica {
        let (setup, founders) = (self.client.setup.clone(), label.founders.clone());
        StoredReplica {
            setup,
            group: label.group,
            key: label.seat.since,
            founders,
            running: None,
            base: None,
        }
    }
}

/// A file of superseded replicas in a data directory.
async fn first_file(dir: PathBuf) -> Result<Option<PathBuf>, BackupError> {
    blocking(move || {
        let entries = fs::list(&dir).map_err(|error| BackupError::io("read", &dir, &error))?;
        let is_saved = |name: &str| name.starts_with(FILE_PREFIX) && name.ends_with(FILE_SUFFIX);
        Ok(entries.into_iter().filter(|entry| is_saved(&entry.name())).map(|entry| entry.path).min())
    })
    .await
}

fn saved_text(file: &Path) -> String {
    let file = quoted(file);
    format!(
        "groups were recovered or removed while this node was no member. Its copies are in {file}, and may hold writes that the \
         cluster lacks. To go back to one, remove the group, and run `group restore --from {file} ID`. Then move or delete the file"
    )
}

fn unsaved_text(dir: &Path, error: &BackupError) -> String {
    format!(
        "this node cannot save its copies of groups that were recovered or removed while it was no member ({error}). It keeps \
         them, and tries again. To give them up, remove {} and restart it",
        quoted(joining::returning_file(dir))
    )
}
