//! What the transport needs from the application: who belongs to the cluster, and where the bytes of a snapshot are.

use std::io::{self, Cursor, Read, Write};

use futures_util::future::BoxFuture;
use quorate_grpc::{PeerStatus, Roster, SnapshotFiles, SnapshotSink, SnapshotSource};

/// Admits each node that has this cluster id. To refuse removed nodes too, look them up in `standing`.
pub(crate) struct ClusterId(pub(crate) u128);

impl Roster for ClusterId {
    fn cluster_id(&self) -> Option<u128> {
        Some(self.0)
    }

    fn standing(&self, _node_id: &str) -> PeerStatus {
        PeerStatus::Unknown
    }

    fn adopt_cluster(&self, _cluster_id: u128) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async { Err(io::Error::other("the node already has a cluster")) })
    }
}

/// Keeps snapshots in memory while they are sent or received.
pub(crate) struct InMemory;

pub(crate) struct Buffer(Cursor<Vec<u8>>);

impl SnapshotFiles for InMemory {
    type Data = Vec<u8>;
    type Source = Buffer;
    type Sink = Buffer;

    fn open(&self, data: &Self::Data) -> io::Result<Buffer> {
        Ok(Buffer(Cursor::new(data.clone())))
    }

    fn create(&self, _from: &str, _length: u64) -> io::Result<Buffer> {
        Ok(Buffer(Cursor::default()))
    }
}

impl SnapshotSource for Buffer {
    fn length(&self) -> u64 {
        self.0.get_ref().len() as u64
    }

    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.set_position(offset);
        self.0.read_exact(buffer)
    }
}

impl SnapshotSink for Buffer {
    type Data = Vec<u8>;

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    fn finish(self) -> io::Result<Self::Data> {
        Ok(self.0.into_inner())
    }
}
