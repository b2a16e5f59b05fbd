//! A node on the durable log and the gRPC transport: `old` on the packages of `quorate`, and `new` on those of `quorate-v010`.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

/// Admits all nodes, and keeps snapshots in memory.
pub(crate) struct Application;

/// A snapshot in transit.
pub(crate) struct Buffer(Vec<u8>);

macro_rules! member {
    ($module:ident: $raft:ident, $grpc:ident, $log:ident, $kit:ident) => {
        pub(crate) mod $module {
            use super::*;

            $raft::declare_raft_types!(pub(crate) Types: D = String, R = u64);
            $kit::kind!(Types, String, $raft::BasicNode::new);

            pub(crate) type Raft = $kit::Node<Types>;

            pub(crate) fn transport(id: u64, incarnation: u64) -> $grpc::Transport {
                let (node_id, uid, address) = (id.to_string(), id.into(), String::new());
                let options = $grpc::TransportOptions {
                    reconnect_delay_max: Duration::from_millis(100),
                    keep_alive_interval: Duration::from_millis(200),
                    ..Default::default()
                };
                let identity = $grpc::Identity { node_id, uid, incarnation, address };
                $grpc::Transport::new(identity, Arc::new(Application), options)
            }

            pub(crate) async fn raft(id: u64, transport: &$grpc::Transport, log: &Path, lease_ms: u64) -> Raft {
                let config = $raft::Config {
                    heartbeat_interval: 100,
                    election_timeout_min: lease_ms / 2,
                    election_timeout_max: lease_ms,
                    ..Default::default()
                };
                let options = $log::Options { segment_bytes: 256 * 1024, ..Default::default() };
                let log = $log::LogStore::<Types>::open(log, options).unwrap();
                let network = transport.network(id, Arc::new(Application));
                Raft::new(id, Arc::new(config), network, log, Default::default()).await.unwrap()
            }

            /// Serves until the result is dropped.
            pub(crate) fn serve(raft: Raft, transport: $grpc::Transport, listener: TcpListener) -> oneshot::Sender<()> {
                let (stop, stopped) = oneshot::channel();
                tokio::spawn(async move {
                    let (incoming, stopped) = ($grpc::tcp_incoming(listener), async { _ = stopped.await });
                    let (files, calls) = (Arc::new(Application), Arc::new($grpc::NoCalls));
                    transport.serve(incoming, Arc::new(raft), files, calls, stopped).await.unwrap();
                });
                stop
            }
        }

        impl $grpc::Roster for Application {
            fn cluster_id(&self) -> Option<u128> {
                Some(1)
            }

            fn standing(&self, _node_id: &str) -> $grpc::PeerStatus {
                $grpc::PeerStatus::Unknown
            }

            fn adopt_cluster(&self, _cluster_id: u128) -> BoxFuture<'_, io::Result<()>> {
                panic!("the node has a cluster")
            }
        }

        impl $grpc::SnapshotFiles for Application {
            type Data = String;
            type Source = Buffer;
            type Sink = Buffer;

            fn open(&self, data: &String) -> io::Result<Buffer> {
                Ok(Buffer(data.clone().into()))
            }

            fn create(&self, _from: &str, _length: u64) -> io::Result<Buffer> {
                Ok(Buffer(Vec::new()))
            }
        }

        impl $grpc::SnapshotSource for Buffer {
            fn length(&self) -> u64 {
                self.0.len() as u64
            }

            fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
                io::Read::read_exact(&mut &self.0[offset as usize..], buffer)
            }
        }

        impl $grpc::SnapshotSink for Buffer {
            type Data = String;

            fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
                io::Write::write_all(&mut self.0, bytes)
            }

            fn finish(self) -> io::Result<String> {
                String::from_utf8(self.0).map_err(io::Error::other)
            }
        }
    };
}

member!(old: alpha37, alpha37_grpc, alpha37_log, alpha37_kit);
member!(new: quorate, quorate_grpc, quorate_log, quorate_kit);
