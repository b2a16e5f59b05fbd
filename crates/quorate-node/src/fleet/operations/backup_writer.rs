//! Writes the records of a [file with groups](crate::storage::group_backup_file). Backups and recoveries use it, and so
//! does a node that saves a superseded or disputed replica, or its states in memory before they move to disk.

use std::io::Write as _;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::pin::pin;

use bytes::Bytes;
use futures_util::future::join;
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};
use quorate_host::Host;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::api::error::{ReadError, StartError};
use crate::api::member::ClusterId;
use crate::fleet::client::FleetClient;
use crate::fleet::model::types::{GroupId, Placement};
use crate::fleet::store::replica_state::ReplicaHeader;
use crate::node::Node;
use crate::state::application::error::StateError;
use crate::storage::backup_file::{BackupError, BackupFile};
use crate::storage::backup_location::BackupLocation;
use crate::storage::group_backup_file::{BackupHeader, BackupRecord, BackupTrailer, Encoder};
use crate::storage::state_bytes::{PIECE_BYTES, StateBytes};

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
    /// Whether its timers were held when the backup was taken.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds_timers: bool,
}

/// The snapshot of one replica, which no quorum has confirmed.
pub(crate) struct SavedReplica {
    pub(crate) group: GroupId,
    pub(crate) generation: u64,
    pub(crate) placement: Placement,
    pub(crate) holds_timers: bool,
    pub(crate) snapshot: StateBytes,
}

/// Sends the records of a file.
pub(crate) struct BackupWriter {
    encoder: Encoder,
    out: mpsc::Sender<Bytes>,
}

impl BackupWriter {
    /// A writer, and the bytes that it produces.
    pub(crate) fn new() -> (Self, BoxStream<'static, Bytes>) {
        let (out, mut bytes) = mpsc::channel(1);
        (Self { encoder: Encoder::default(), out }, stream::poll_fn(move |cx| bytes.poll_recv(cx)).boxed())
    }

    /// Writes a whole file of replicas. After an error, the file names the cause.
    pub(crate) async fn write_replicas(
        mut self,
        head: BackupHeader,
        replicas: impl Stream<Item = Result<SavedReplica, String>>,
    ) -> Result<(), String> {
        self.write(&BackupRecord::Head(head), Bytes::new()).await?;
        let mut replicas = pin!(replicas);
        let mut end = BackupTrailer::default();
        while let Some(replica) = replicas.next().await {
            let replica = match replica {
                Ok(replica) => replica,
                Err(cause) => {
                    self.write(&BackupRecord::Failed(cause.clone()), Bytes::new()).await?;
                    return Err(cause);
                }
            };
            self.write_rebuilt(replica).await?;
            end.groups += 1;
        }
        self.write(&BackupRecord::End(end), Bytes::new()).await
    }

    /// Writes one generation of a group from the snapshot of a [rebuilt](super::recovery::rebuild) replica.
    pub(crate) async fn write_rebuilt(&mut self, replica: SavedReplica) -> Result<(), String> {
        let SavedReplica { group: id, generation, placement, holds_timers, snapshot } = replica;
        let read = snapshot
            .unblocked(|mut rest| Ok((ReplicaHeader::read(&mut rest)?.map_err(StateError::into_io)?, rest)));
        let ((header @ ReplicaHeader { applied, .. }, ahead), rest) =
            read.await.map_err(|error| error.to_string())?;
        let index = applied.map_or(0, |last| last.index);
        let term = applied.map(|last| last.leader_id.term);
        let extras = header.saved_extras();
        let extras_bytes = NonZeroUsize::new(extras.len());
        let state = [StateBytes::Memory([extras, ahead].concat().into()), rest];
        self.write_group(
            SavedGroup { id, generation, placement, index, term, extras_bytes, holds_timers },
            &state,
        )
        .await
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

/// The first record of a file. Brings this node's catalog up to date.
///
/// `is_stale` marks states that are read without a quorum, and so may lack acknowledged commands.
pub(crate) async fn file_header(client: &FleetClient, is_stale: bool) -> Result<BackupHeader, BackupError> {
    let ((), index) = client.node.read_at(|()| ()).await?;
    let cluster_id = client.node.cluster_id().ok_or(ReadError::Uninitialized)?;
    Ok(local_header(&client.node, cluster_id, index, is_stale))
}

/// As [`file_header`], from the catalog as this node has it at `index`.
pub(crate) fn local_header(
    node: &Node<()>,
    cluster_id: ClusterId,
    index: u64,
    is_stale: bool,
) -> BackupHeader {
    let members = node.inner().local.state().members();
    let members = members.membership.nodes().map(|(id, member)| (*id, member.peer_addr.clone())).collect();
    BackupHeader { cluster_id, index, members, is_stale, time_and_date: node.inner().time.dated() }
}

/// Stores a file of replicas.
pub(crate) async fn store_replicas(
    head: BackupHeader,
    replicas: impl Stream<Item = Result<SavedReplica, String>>,
    path: PathBuf,
) -> Result<(), String> {
    let (writer, bytes) = BackupWriter::new();
    let (written, stored) =
        join(writer.write_replicas(head, replicas), store(bytes, path, BackupFile::finish)).await;
    stored.map_err(|error| error.to_string()).and(written)
}

/// Writes the bytes of a backup to a file, and ends it with `finish`.
pub(crate) async fn store<T: Send + 'static>(
    mut bytes: BoxStream<'static, Bytes>,
    location: impl Into<BackupLocation>,
    finish: fn(BackupFile) -> Result<T, BackupError>,
) -> Result<T, BackupError> {
    let location = location.into();
    let path = location.name().to_owned();
    let mut file = blocking(move || BackupFile::create(location)).await?;
    loop {
        let mut batch = Vec::new();
        let path = path.clone();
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
