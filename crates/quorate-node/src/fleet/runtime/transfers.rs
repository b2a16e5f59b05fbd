//! Sends the snapshots of groups over one [link](super::links), as the transport sends that of a single node.
//!
//! The transport has no stream to this node itself, so a replica here gets a copy of the file. `driver/receptions.rs` is the receiving end.

use std::io;

use quorate_grpc::{
    SnapshotFiles as _, SnapshotSendError, SnapshotSink as _, SnapshotSource as _, TransportError,
};
use quorate_host::Host;
use tokio::sync::{mpsc, oneshot};

use super::links::NetworkEvent;
use super::snapshot_files::{SMALL_BYTES_MAX, SourceFile};
use crate::api::member::NodeId;
use crate::fleet::model::entry::{LogId, ReplicaId, Vote};
use crate::fleet::model::wire::{ReplicaResponse, SNAPSHOT_NO_SPACE};
use crate::node::untyped::UntypedNode;
use crate::state::application::command::invalid;
use crate::state::records::raft_types::NodeConfig;
use crate::storage::state_bytes::PIECE_BYTES;

/// A snapshot on its way to a peer.
pub(crate) struct OutgoingSnapshot {
    pub(crate) to: ReplicaId,
    pub(crate) vote: Vote,
    pub(crate) last: Option<LogId>,
    pub(crate) file: SourceFile,
}

/// The resources of a link that a transfer uses.
pub(crate) struct SnapshotSender {
    pub(crate) inner: UntypedNode,
    pub(crate) node: NodeId,
    pub(crate) events: mpsc::UnboundedSender<NetworkEvent>,
}

impl SnapshotSender {
    /// Returns the response of the peer, or a refusal if the transfer has failed.
    pub(crate) async fn send(self, snapshot: OutgoingSnapshot) -> ReplicaResponse {
        let to = snapshot.to;
        let is_large = snapshot.file.length() > SMALL_BYTES_MAX;
        let sent = if self.node == self.inner.local.id() {
            self.copy(snapshot).await.map_err(SnapshotSendError::Read)
        } else {
            self.send_stream(snapshot).await
        };
        match sent {
            Ok(response) => return response,
            Err(SnapshotSendError::Transport(TransportError::NotStored { message }))
                if message == SNAPSHOT_NO_SPACE =>
            {
                return ReplicaResponse::NO_SPACE;
            }
            Err(SnapshotSendError::Read(error)) if error.kind() == io::ErrorKind::StorageFull => {
                return ReplicaResponse::NO_SPACE;
            }
            Err(error) if is_large => {
                tracing::info!(%to, %error, "cannot send the snapshot of a group; trying again")
            }
            Err(error) => tracing::debug!(%to, %error, "cannot send the snapshot of a group; trying again"),
        }
        ReplicaResponse::Refused
    }

    async fn send_stream(&self, snapshot: OutgoingSnapshot) -> Result<ReplicaResponse, SnapshotSendError> {
        let OutgoingSnapshot { to, vote, last, file } = snapshot;
        let members = self.inner.local.state().members();
        let Some(member) = members.membership.get_node(&self.node) else {
            return Ok(ReplicaResponse::Refused);
        };
        // The key of a replica is the index of a command in the catalog's log, so it is never 0, which names the main group.
        let transport = self.inner.peers.transport();
        transport.send_snapshot::<NodeConfig, _>((&self.node, member), to.since, &vote, &last, file).await
    }

    /// Each piece is a job of its own, so that a cancelled transfer ends soon.
    async fn copy(&self, snapshot: OutgoingSnapshot) -> io::Result<ReplicaResponse> {
        let OutgoingSnapshot { to, vote, mut file, .. } = snapshot;
        let host = Host::default();
        let length = file.length();
        let mut checksum = 0;
        let mut copy = match self.ask_driver(|it| NetworkEvent::CopyBegun(to.since, length, it)).await? {
            Ok(files) => host.blocking(move || files.create("this node", length)).await??,
            Err(refusal) => return Ok(refusal),
        };
        for offset in (0..length).step_by(PIECE_BYTES) {
            let copy_piece = move || {
                let mut piece = vec![0; (length - offset).min(PIECE_BYTES as u64) as usize];
                file.read_at(offset, &mut piece)?;
                copy.write(&piece).map(|()| (file, copy, crc32c::crc32c_append(checksum, &piece)))
            };
            (file, copy, checksum) = host.blocking(copy_piece).await??;
        }
        // The copy gets a new checksum, so its replica would install the damage.
        if file.checksum() != Some(checksum) {
            return Err(invalid("it has changed since it was verified"));
        }
        drop(file);
        self.ask_driver(|it| NetworkEvent::SnapshotReceived(to.since, vote, copy, it)).await
    }

    async fn ask_driver<T>(&self, event: impl FnOnce(oneshot::Sender<T>) -> NetworkEvent) -> io::Result<T> {
        let (sender, response) = oneshot::channel();
        let _ = self.events.send(event(sender));
        response.await.map_err(io::Error::other)
    }
}
