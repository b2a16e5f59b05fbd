//! Writes the states of groups to a [file](crate::storage::group_backup_file): all of them for a backup, or those without a quorum for a
//! recovery.
//!
//! A background task encodes the records, and the caller reads them as a stream of bytes. [`ordered_reads`] supplies the states of a
//! backup, and `recovery/survivors.rs` those of a recovery. [`restore`] creates groups from either file.

pub(crate) mod import;
pub(crate) mod options;
pub(crate) mod ordered_reads;
pub(crate) mod restore;
pub(crate) mod states;

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;

use self::ordered_reads::OrderedReads;
use super::backup_writer::{BackupWriter, SavedGroup, file_header, store};
use super::queries::Queries;
use super::recovery::survivors::Recovery;
use crate::fleet::client::timed::TimedClient;
use crate::storage::backup_file::{BackupError, BackupFile, BackupInfo, PartialBackup};
use crate::storage::backup_location::BackupLocation;
use crate::storage::group_backup_file::{BackupHeader, BackupRecord, BackupTrailer};

/// What a file is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Saving {
    /// A backup of all groups.
    Complete,
    /// A backup that can be restored although groups are missing.
    Partial,
    /// A recovery.
    Survivors,
}

/// When a complete backup counts as taken.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BackupCompletion {
    /// Once its bytes are passed on.
    WhenSent,
    /// Once its file is durable.
    WhenStored,
}

/// Saves the groups of the whole cluster. A backup in progress keeps the node running.
#[derive(Clone)]
pub(crate) struct Backups {
    client: TimedClient,
    queries: Queries,
    recovery: Recovery,
}

impl Backups {
    pub(crate) fn new(client: &TimedClient) -> Self {
        Self { client: client.clone(), queries: Queries::new(client), recovery: Recovery::new(client) }
    }

    pub(crate) async fn backup(&self) -> Result<BoxStream<'static, Bytes>, BackupError> {
        self.save(Saving::Complete, BackupCompletion::WhenSent).await
    }

    pub(crate) async fn backup_to(&self, file: PathBuf) -> Result<BackupInfo, BackupError> {
        let bytes = self.save(Saving::Complete, BackupCompletion::WhenStored).await?;
        let info = store(bytes, file, BackupFile::finish).await?;
        self.client.node.note_backup(Duration::ZERO);
        Ok(info)
    }

    pub(crate) async fn partial_backup(&self) -> Result<BoxStream<'static, Bytes>, BackupError> {
        self.save(Saving::Partial, BackupCompletion::WhenSent).await
    }

    pub(crate) async fn partial_backup_to(&self, file: PathBuf) -> Result<PartialBackup, BackupError> {
        let backup = self.stage(file.into()).await?;
        if backup.missing.is_empty() {
            self.client.node.note_backup(Duration::ZERO);
        }
        Ok(backup)
    }

    /// Writes a partial backup that does not count yet.
    pub(crate) async fn stage(&self, file: BackupLocation) -> Result<PartialBackup, BackupError> {
        let bytes = self.save(Saving::Partial, BackupCompletion::WhenStored).await?;
        store(bytes, file, BackupFile::finish_partial).await
    }

    /// Saves the groups that have lost their quorum.
    pub(crate) async fn salvage(&self) -> Result<BoxStream<'static, Bytes>, BackupError> {
        self.save(Saving::Survivors, BackupCompletion::WhenStored).await
    }

    async fn save(
        &self,
        saving: Saving,
        completion: BackupCompletion,
    ) -> Result<BoxStream<'static, Bytes>, BackupError> {
        let head = file_header(&self.client, saving == Saving::Survivors).await?;

        let backups = self.clone();
        let (mut writer, bytes) = BackupWriter::new();
        self.client.inner().local.lifecycle().spawn(async move {
            let last =
                backups.write_groups(saving, head, &mut writer).await.unwrap_or_else(BackupRecord::Failed);
            let is_sent = writer.write(&last, Bytes::new()).await.is_ok();
            if is_sent && completion == BackupCompletion::WhenSent && matches!(last, BackupRecord::End(_)) {
                backups.client.node.note_backup(Duration::ZERO);
            }
        });
        Ok(bytes)
    }

    /// Writes all records but the last one, and returns that.
    async fn write_groups(
        &self,
        saving: Saving,
        head: BackupHeader,
        writer: &mut BackupWriter,
    ) -> Result<BackupRecord<SavedGroup>, String> {
        // A recovery of groups stays in this cluster, which still has its replicated metadata.
        let metadata = if head.is_stale { Bytes::new() } else { self.client.node.metadata().bytes };
        writer.write(&BackupRecord::Head(head), metadata).await?;
        if saving == Saving::Survivors {
            return self.recovery.write_survivors(writer).await.map(BackupRecord::End);
        }

        // The order protects splits, but not a merge into an older group. If its source is removed before it is read, and an older group
        // has changed since its own read, the backup is incomplete.
        let (groups, missing) = OrderedReads::write_all(&self.client, &self.queries, writer).await?;
        if missing.groups.is_empty() {
            return Ok(BackupRecord::End(BackupTrailer { groups, ..BackupTrailer::default() }));
        }

        let failed = BackupRecord::Failed(missing.to_string());
        if saving == Saving::Complete {
            return Ok(failed);
        }
        // Versions without partial backups stop at this record, and report the file as incomplete.
        writer.write(&failed, Bytes::new()).await?;
        Ok(BackupRecord::Partial { groups, missing: missing.groups.into_iter().collect() })
    }
}
