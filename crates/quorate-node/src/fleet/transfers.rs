//! Sends the snapshots of groups over one [link](super::links), as the transport sends that of a single node.
//!
//! The transport has no stream to this node itself, and a node refuses one until its groups have started. Those two get the same file in
//! *parts*, which are requests on the link. `driver/receptions.rs` is the receiving end.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_grpc::{SnapshotSendError, SnapshotSource as _, TransportError};
use quorate_host::Host;
use tokio::sync::{mpsc, oneshot};

use super::entry::{LogId, ReplicaId, Vote};
use super::links::NetworkEvent;
use super::snapshot_files::{SMALL_BYTES_MAX, SourceFile};
use super::wire::{ReplicaRequest, ReplicaResponse, SNAPSHOT_NO_SPACE};
use crate::api::member::NodeId;
use crate::node::untyped::UntypedNode;
use crate::state::command::invalid;
use crate::state::raft_types::NodeConfig;

/// Size of each part but the last.
const PART_BYTES: u64 = 512 << 10;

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
    /// Whether the node has refused a stream. Its upgrade ends the link.
    pub(crate) needs_parts: Arc<AtomicBool>,
    pub(crate) events: mpsc::UnboundedSender<NetworkEvent>,
}

impl SnapshotSender {
    /// Returns the response of the peer, or a refusal if the transfer has failed.
    pub(crate) async fn send(self, snapshot: OutgoingSnapshot) -> ReplicaResponse {
        let (to, is_large) = (snapshot.to, snapshot.file.length() > SMALL_BYTES_MAX);
        let sent = if self.node == self.inner.local.id() || self.needs_parts.load(Ordering::Relaxed) {
            self.send_parts(snapshot).await.map_err(SnapshotSendError::Read)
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
            Err(SnapshotSendError::Transport(TransportError::UnknownGroup { .. })) => {
                self.needs_parts.store(true, Ordering::Relaxed)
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

    /// One part is in flight at a time, so entries of other groups wait little.
    async fn send_parts(&self, snapshot: OutgoingSnapshot) -> io::Result<ReplicaResponse> {
        let OutgoingSnapshot { to, vote, mut file, .. } = snapshot;
        let (mut offset, mut checksum) = (0, 0);
        loop {
            let size = (file.length() - offset).min(PART_BYTES);
            let read = move || {
                let mut part = vec![0; size as usize];
                file.read_at(offset, &mut part).map(|()| (file, crc32c::crc32c_append(checksum, &part), part))
            };
            let part;
            (file, checksum, part) = Host::default().blocking(read).await??;
            let is_last = offset + size == file.length();
            let request = ReplicaRequest::Snapshot { vote, offset, bytes: part.into(), is_last };
            if is_last {
                // Parts carry no checksum, so the peer would install the damage.
                if file.checksum() != Some(checksum) {
                    return Err(invalid("it has changed since it was verified"));
                }
                drop(file);
                return Ok(self.request(to, request).await);
            }
            match self.request(to, request).await {
                ReplicaResponse::Received => offset += size,
                ReplicaResponse::Installed(_) => return Ok(ReplicaResponse::Refused),
                refusal => return Ok(refusal),
            }
        }
    }

    async fn request(&self, to: ReplicaId, request: ReplicaRequest) -> ReplicaResponse {
        let (sender, response) = oneshot::channel();
        let _ = self.events.send(NetworkEvent::PartRead(to, Box::new(request), sender));
        response.await.unwrap_or(ReplicaResponse::Refused)
    }
}
