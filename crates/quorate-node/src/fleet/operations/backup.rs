//! Writes the states of groups to a [file](crate::storage::group_backup_file): all of them for a backup, or those without a quorum for a
//! recovery.
//!
//! A background task encodes the records, and the caller reads them as a stream of bytes. [`ordered_reads`] supplies the states of a
//! backup, and `recovery/survivors.rs` those of a recovery. [`restore`] creates groups from either file.

pub(crate) mod import;
pub(crate) mod ordered_reads;
pub(crate) mod restore;

use std::io::Write as _;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::backup::ordered_reads::OrderedReads;
use crate::api::error::{ReadError, StartError};
use crate::fleet::Fleet;
use crate::fleet::model::catalog::GroupPlan;
use crate::fleet::model::types::{GroupId, Placement};
use crate::fleet::store::replica_state::ReplicaHeader;
use crate::state::application::command::invalid;
use crate::state::application::state_machine::StateMachine;
use crate::storage::backup_file::{BackupError, BackupFile, BackupInfo, PartialBackup};
use crate::storage::group_backup_file::{BackupHeader, BackupRecord, BackupTrailer, Encoder};
use crate::storage::state_bytes::{PIECE_BYTES, StateBytes};
use quorate_host::Host;

/// What a file says about a group, beside its state. Not a stable API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct SavedGroup {
    pub id: GroupId,
    pub generation: u64,
    pub placement: Placement,
    pub index: u64,
    /// The term of the entry at that index, in the file of a recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub term: Option<u64>,
    /// The size of the group's time and idempotency keys, which precede its state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extras_bytes: Option<NonZeroUsize>,
}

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

/// Sends the records of a file.
pub(crate) struct BackupWriter {
    encoder: Encoder,
    out: mpsc::Sender<Bytes>,
}

impl<S: StateMachine> Fleet<S> {
    /// Takes a backup of all groups of the cluster, also of those without a replica on this node. Write the bytes to a
    /// [`BackupFile`], on this machine or another one. It verifies them, and tells if a group is missing.
    ///
    /// Each group is consistent by itself, and holds every command that was acknowledged before this call. **The backup is no snapshot
    /// across groups**: they are saved in the order of their creation, and those that are created during the backup
    /// are added at its end. A large state passes through a temporary file (`docs/reference/groups.md#snapshots`).
    ///
    /// Data that moves between groups during the backup is in the file at least once, if its target stores it before its source drops it,
    /// and one of these holds:
    ///
    /// - The target was created after the source, as in a split.
    /// - The source existed before this call, and keeps the data until it is removed, as in a merge.
    ///
    /// A [restore](Self::restore) or a [recovery](Self::recover) creates groups in any order. So finish the splits that it interrupted
    /// before the next backup.
    ///
    /// The backup is incomplete, and names the groups concerned, if:
    ///
    /// - a group cannot be read within the timeout, for example because it has no quorum. The backup waits only once for each outage;
    /// - on each replica of a group, the state takes more than about 50 s to encode, or the connection breaks during three transfers;
    /// - a group is removed before it is read, and an older one has changed since it was read;
    /// - a group is removed after it is read, and its id is used again;
    /// - new groups appear and get commands faster than they are read.
    ///
    /// # Errors
    ///
    /// [`BackupError::NotTaken`] if the catalog cannot be read.
    pub async fn backup(&self) -> Result<BoxStream<'static, Bytes>, BackupError> {
        self.untyped().save(Saving::Complete, BackupCompletion::WhenSent).await
    }

    /// Writes a [backup](Self::backup) to a file, which appears once it is complete and durable. See [`restore`](Self::restore).
    ///
    /// # Errors
    ///
    /// [`BackupError::Incomplete`] counts the missing groups, and names up to 100; [`partial_backup_to`](Self::partial_backup_to) saves
    /// the others. Also those of [`backup`](Self::backup) and of [`BackupFile`].
    pub async fn backup_to(&self, file: impl Into<PathBuf>) -> Result<BackupInfo, BackupError> {
        let bytes = self.untyped().save(Saving::Complete, BackupCompletion::WhenStored).await?;
        let info = store(bytes, file.into(), BackupFile::finish).await?;
        self.node().note_backup(Duration::ZERO);
        Ok(info)
    }

    /// As [`backup`](Self::backup), but if groups are missing, the others can still be restored. End the file with
    /// [`BackupFile::finish_partial`]. It counts as a backup of the cluster only if no group is missing.
    ///
    /// # Errors
    ///
    /// As for [`backup`](Self::backup).
    pub async fn partial_backup(&self) -> Result<BoxStream<'static, Bytes>, BackupError> {
        self.untyped().save(Saving::Partial, BackupCompletion::WhenSent).await
    }

    /// Writes a [partial backup](Self::partial_backup) to a file. If groups are missing, its name gets the suffix `.partial`.
    ///
    /// # Errors
    ///
    /// Those of [`backup`](Self::backup) and of [`BackupFile`]. [`BackupError::Incomplete`] if the catalog loses its quorum.
    pub async fn partial_backup_to(&self, file: impl Into<PathBuf>) -> Result<PartialBackup, BackupError> {
        let bytes = self.untyped().save(Saving::Partial, BackupCompletion::WhenStored).await?;
        let backup = store(bytes, file.into(), BackupFile::finish_partial).await?;
        if backup.missing.is_empty() {
            self.node().note_backup(Duration::ZERO);
        }
        Ok(backup)
    }
}

impl Fleet<()> {
    /// As [`backup`](Self::backup), of the groups that have lost their quorum, for a recovery. It is unrelated to the salvage of a
    /// damaged shared log. Not a stable API.
    #[doc(hidden)]
    pub async fn salvage(&self) -> Result<BoxStream<'static, Bytes>, BackupError> {
        self.save(Saving::Survivors, BackupCompletion::WhenStored).await
    }

    /// The first record of a file. Brings this node's catalog up to date.
    ///
    /// `is_stale` marks states that are read without a quorum, and so may lack acknowledged commands.
    pub(crate) async fn file_header(&self, is_stale: bool) -> Result<BackupHeader, BackupError> {
        let ((), index) = self.node().read_at(|()| ()).await?;
        let cluster_id = self.node().cluster_id().ok_or(ReadError::Uninitialized)?;
        let members = self.inner().local.state().members();
        let members =
            members.membership.nodes().map(|(id, member)| (*id, member.peer_addr.clone())).collect();
        Ok(BackupHeader { cluster_id, index, members, is_stale, time_and_date: self.inner().time.dated() })
    }

    async fn save(
        &self,
        saving: Saving,
        completion: BackupCompletion,
    ) -> Result<BoxStream<'static, Bytes>, BackupError> {
        let head = self.file_header(saving == Saving::Survivors).await?;
        let (fleet, (mut writer, bytes)) = (self.clone(), BackupWriter::new());
        self.inner().local.lifecycle().spawn(async move {
            let last =
                fleet.write_groups(saving, head, &mut writer).await.unwrap_or_else(BackupRecord::Failed);
            let is_sent = writer.write(&last, Bytes::new()).await.is_ok();
            if is_sent && completion == BackupCompletion::WhenSent && matches!(last, BackupRecord::End(_)) {
                fleet.node().note_backup(Duration::ZERO);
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
        let metadata = if head.is_stale { Bytes::new() } else { self.node().metadata().bytes };
        writer.write(&BackupRecord::Head(head), metadata).await?;
        if saving == Saving::Survivors {
            return self.write_survivors(writer).await.map(BackupRecord::End);
        }
        // The order protects splits, but not a merge into an older group. If its source is removed before it is read, and an older group
        // has changed since its own read, the backup is incomplete.
        let (groups, missing) = OrderedReads::write_all(self, writer).await?;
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

    /// The groups that were created after a generation, oldest first.
    pub(crate) fn plans_after(&self, generation: u64) -> Vec<(GroupId, Arc<GroupPlan>)> {
        let copy = self.catalog().lock();
        let newer = copy.plans.groups.iter().filter(|(_, plan)| plan.generation > generation);
        let mut plans: Vec<_> = newer.map(|(group, plan)| (*group, plan.clone())).collect();
        drop(copy);
        plans.sort_unstable_by_key(|(_, plan)| plan.generation);
        plans
    }

    /// The plan of a group, unless this generation of it is removed.
    pub(crate) fn plan_of(&self, group: GroupId, generation: u64) -> Option<Arc<GroupPlan>> {
        self.catalog().plan(group).filter(|plan| plan.generation == generation)
    }
}

impl BackupWriter {
    /// A writer, and the bytes that it produces.
    pub(crate) fn new() -> (Self, BoxStream<'static, Bytes>) {
        let (out, mut bytes) = mpsc::channel(1);
        (Self { encoder: Encoder::default(), out }, stream::poll_fn(move |cx| bytes.poll_recv(cx)).boxed())
    }

    /// Writes one generation of a group from the snapshot of a [rebuilt](super::recovery::rebuild) replica.
    pub(crate) async fn write_rebuilt(
        &mut self,
        (id, generation): (GroupId, u64),
        placement: Placement,
        snapshot: StateBytes,
    ) -> Result<(), String> {
        let read =
            snapshot.unblocked(|mut rest| Ok((ReplicaHeader::read(&mut rest)?.map_err(invalid)?, rest)));
        let ((header @ ReplicaHeader { applied, .. }, ahead), rest) =
            read.await.map_err(|error| error.to_string())?;
        let (index, term) = (applied.map_or(0, |last| last.index), applied.map(|last| last.leader_id.term));
        let extras = header.saved_extras();
        let extras_bytes = NonZeroUsize::new(extras.len());
        let state = [StateBytes::Memory([extras, ahead].concat().into()), rest];
        self.write_group(SavedGroup { id, generation, placement, index, term, extras_bytes }, &state).await
    }

    pub(crate) async fn write_group(
        &mut self,
        group: SavedGroup,
        state: &[StateBytes],
    ) -> Result<(), String> {
        let record =
            if group.extras_bytes.is_some() { BackupRecord::GroupWithExtras } else { BackupRecord::Group };
        self.write_joined(&record(group), state).await
    }

    pub(crate) async fn write(
        &mut self,
        record: &BackupRecord<SavedGroup>,
        data: Bytes,
    ) -> Result<(), String> {
        self.write_joined(record, &[data.into()]).await
    }

    /// Writes a record with the concatenation of `data`. After an error, the file fails its verification.
    async fn write_joined(
        &mut self,
        record: &BackupRecord<SavedGroup>,
        data: &[StateBytes],
    ) -> Result<(), String> {
        let begin = self.encoder.begin(record, data.iter().map(StateBytes::len).sum());
        self.send(begin.map_err(|error| error.to_string())?).await?;
        for bytes in data {
            let mut pieces = bytes.clone().pieces();
            while let Some(piece) = pieces.next().await {
                let piece =
                    piece.inspect_err(|error| tracing::error!(%error, "cannot read a state for a backup"));
                let piece = self.encoder.data(piece.map_err(|error| error.to_string())?);
                self.send(piece).await?;
            }
        }
        self.send(self.encoder.end()).await
    }

    async fn send(&self, bytes: Bytes) -> Result<(), String> {
        self.out.send(bytes).await.map_err(|error| error.to_string())
    }
}

/// Writes the bytes of a backup to a file, and ends it with `finish`.
pub(crate) async fn store<T: Send + 'static>(
    mut bytes: BoxStream<'static, Bytes>,
    path: PathBuf,
    finish: fn(BackupFile) -> Result<T, BackupError>,
) -> Result<T, BackupError> {
    let name = path.clone();
    let mut file = blocking(move || BackupFile::create(name)).await?;
    loop {
        let (mut batch, path) = (Vec::new(), path.clone());
        while batch.len() < PIECE_BYTES
            && let Some(piece) = bytes.next().await
        {
            batch.extend_from_slice(&piece);
        }
        if batch.is_empty() {
            return blocking(move || finish(file)).await;
        }
        let write = move || {
            file.write_all(&batch).map(|()| file).map_err(|error| BackupError::io("write", &path, &error))
        };
        file = blocking(write).await?;
    }
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    let done = Host::default().blocking(work).await;
    done.unwrap_or_else(|error| Err(StartError::Storage { cause: error.to_string() }.into()))
}
