//! Network traits, which an application implements to reach other nodes.

use std::fmt::{self, Debug, Display, Formatter};
use std::iter;
use std::time::Duration;

use quorate::optional_serde::{Deserialize, Serialize};

pub use quorate::network::{Backoff, RPCOption};

use crate::error::{Fatal, InstallSnapshotError, RPCError, RaftError, ReplicationClosed, StreamingError};
use crate::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    SnapshotResponse, VoteRequest, VoteResponse,
};
use crate::{OptionalSend, OptionalSync, RaftTypeConfig, Snapshot, Vote, add_async_trait};

/// Sends and receives snapshots in chunks.
pub mod snapshot_transport {
    pub use crate::chunks::{Chunked, SnapshotTransport, Streaming};
}

/// Default delay between attempts to reach a node.
const BACKOFF_DEFAULT: Duration = Duration::from_millis(500);

type Id<C> = <C as RaftTypeConfig>::NodeId;
type Failed<C, E> = RPCError<Id<C>, <C as RaftTypeConfig>::Node, E>;
pub(crate) type Sent<C, T> = Result<T, Failed<C, RaftError<Id<C>>>>;
type SentChunk<C> = Result<InstallSnapshotResponse<Id<C>>, Failed<C, RaftError<Id<C>, InstallSnapshotError>>>;

/// Creates clients for other nodes.
#[add_async_trait]
pub trait RaftNetworkFactory<C: RaftTypeConfig>: OptionalSend + OptionalSync + 'static {
    /// A client for one node.
    type Network: RaftNetwork<C>;

    /// Creates a client for the node `target`. It connects when it is first used, and must reach no other node. A node
    /// has several clients for each peer.
    async fn new_client(&mut self, target: C::NodeId, node: &C::Node) -> Self::Network;
}

/// A client for one node. Calls may fail in any way and are retried; their futures may be dropped at any point.
#[add_async_trait]
pub trait RaftNetwork<C: RaftTypeConfig>: OptionalSend + OptionalSync + 'static {
    /// Sends entries or a heartbeat, for [`Raft::append_entries`](crate::Raft::append_entries).
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<C>,
        option: RPCOption,
    ) -> Sent<C, AppendEntriesResponse<C::NodeId>>;

    /// Sends a chunk of a snapshot, for [`Raft::install_snapshot`](crate::Raft::install_snapshot).
    #[cfg(not(feature = "generic-snapshot-data"))]
    async fn install_snapshot(&mut self, rpc: InstallSnapshotRequest<C>, option: RPCOption) -> SentChunk<C>;

    /// Sends a chunk of a snapshot. Only [`Chunked`](snapshot_transport::Chunked) calls this; the default fails.
    #[cfg(feature = "generic-snapshot-data")]
    #[deprecated(note = "implement `full_snapshot`")]
    async fn install_snapshot(
        &mut self,
        _rpc: InstallSnapshotRequest<C>,
        _option: RPCOption,
    ) -> SentChunk<C> {
        Err(RPCError::Unreachable(crate::AnyError::error("`install_snapshot` is not implemented").into()))
    }

    /// Requests a vote, for [`Raft::vote`](crate::Raft::vote).
    async fn vote(
        &mut self,
        rpc: VoteRequest<C::NodeId>,
        option: RPCOption,
    ) -> Sent<C, VoteResponse<C::NodeId>>;

    /// Sends a whole snapshot, unless `cancel` completes first. The default sends it in chunks.
    #[cfg(not(feature = "generic-snapshot-data"))]
    async fn full_snapshot(
        &mut self,
        vote: Vote<C::NodeId>,
        snapshot: Snapshot<C>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<C::NodeId>, StreamingError<C, Fatal<C::NodeId>>> {
        use snapshot_transport::{Chunked, SnapshotTransport as _};
        Chunked::send_snapshot(self, vote, snapshot, cancel, option).await
    }

    /// Sends a whole snapshot, for [`Raft::install_full_snapshot`](crate::Raft::install_full_snapshot), unless `cancel`
    /// completes first.
    #[cfg(feature = "generic-snapshot-data")]
    async fn full_snapshot(
        &mut self,
        vote: Vote<C::NodeId>,
        snapshot: Snapshot<C>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<C::NodeId>, StreamingError<C, Fatal<C::NodeId>>>;

    /// Delays between attempts to reach an [unreachable](crate::error::Unreachable) node. By default 500 ms each.
    fn backoff(&self) -> Backoff {
        Backoff::new(iter::repeat(BACKOFF_DEFAULT))
    }
}

/// Calls between nodes, as named in errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RPCTypes {
    /// Vote request.
    Vote,
    /// Append request.
    AppendEntries,
    /// Snapshot transfer.
    InstallSnapshot,
}

impl Display for RPCTypes {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        Debug::fmt(self, f)
    }
}
