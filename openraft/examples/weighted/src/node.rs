//! One node: the library on the durable log and the gRPC transport.

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use openraft::raft::Failover;
use openraft::{Config, SnapshotPolicy};
use quorate_grpc::{Identity, NoCalls, Transport, TransportOptions, tcp_incoming};
use quorate_log::{LogStore, Options};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::Types;
use crate::machine::{DurableValue, Machine};
use crate::transport::{ClusterId, InMemory};

pub(crate) type Raft = openraft::Raft<Types, Machine>;

pub(crate) struct Node {
    pub(crate) raft: Raft,
    pub(crate) machine: Machine,
    stop: oneshot::Sender<()>,
    server: JoinHandle<io::Result<()>>,
}

impl Node {
    /// Starts a node with the data in `directory`. If the node was in the cluster, it continues there.
    pub(crate) async fn start(
        cluster: u128,
        id: u64,
        directory: &Path,
        listener: TcpListener,
    ) -> Result<Self> {
        // Segments and the intervals of snapshots are tiny, so that this short run purges its log.
        let options = Options { segment_bytes: 64 * 1024, ..Options::default() };
        let config = Config {
            snapshot_policy: SnapshotPolicy::LogsSinceLast(4),
            max_in_snapshot_log_to_keep: 0,
            // Quick failover needs this.
            enable_pre_vote: Some(true),
            ..Config::default()
        };
        let log = LogStore::<Types>::open(directory.join("log"), options)?;
        let machine = Machine::open(directory.join("snapshots"))?;

        // Peers tell a restart from a second process with the same id by these two numbers.
        let starts = DurableValue::open(directory.join("identity"))?;
        let (uid, incarnation) = starts.load().await?.unwrap_or((rand::random::<u128>(), 1_u64));
        starts.save(&(uid, incarnation + 1)).await?;
        let address = listener.local_addr()?.to_string();
        let identity = Identity { node_id: id.to_string(), uid, incarnation, address };
        let transport = Transport::new(identity, Arc::new(ClusterId(cluster)), TransportOptions::default());

        let network = transport.network(id, Arc::new(InMemory));
        let raft = Raft::new(id, Arc::new(config.validate()?), network, log, machine.clone()).await?;
        raft.runtime_config().failover(Failover::AtLeaseEnd);

        let (stop, stopped) = oneshot::channel();
        let (incoming, service) = (tcp_incoming(listener), Arc::new(raft.clone()));
        let server = tokio::spawn(async move {
            let stopped = async { _ = stopped.await };
            transport.serve(incoming, service, Arc::new(InMemory), Arc::new(NoCalls), stopped).await
        });
        Ok(Self { raft, machine, stop, server })
    }

    /// Stops without a leadership transfer.
    pub(crate) async fn stop(self) -> Result<()> {
        self.raft.shutdown().await?;
        drop(self.stop);
        Ok(self.server.await??)
    }
}
