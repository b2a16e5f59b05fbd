//! Three server processes on this machine: ours and etcd, each with its data on the disk of the working directory.
//!
//! Clients put values of 256 bytes or read them back, linearizably, each from the leader. Ours use the client of `quorate
//! bench`: HTTP/1 on hyper, with a connection for each request in flight. Those of etcd use gRPC on tonic.

use std::fs::File;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use prost::bytes::Bytes;
use quorate_node::MemberKind;
use quorate_server::client::{Client, Consistency};
use tempfile::TempDir;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use crate::load::{Load, Outcome};

const VALUE_BYTES: usize = 256;
/// Number of keys that are read.
const KEYS: u64 = 1000;
const START_MAX: Duration = Duration::from_secs(60);

/// A client of either cluster.
pub trait Store: Clone + Send + 'static {
    /// A client of this server only.
    fn of(address: &str) -> Self;
    fn leads(&mut self) -> impl Future<Output = bool>;
    fn put(&mut self, key: String, value: Bytes) -> impl Future<Output = Result<(), String>> + Send;
    /// Returns the length of the value.
    fn get(&mut self, key: String) -> impl Future<Output = usize> + Send;
}

/// Server processes, which are killed at the end.
pub struct Servers {
    pub processes: Vec<Child>,
    /// For clients, in the same order.
    pub addresses: Vec<String>,
    folder: TempDir,
}

impl Servers {
    pub fn new() -> Self {
        Self { processes: Vec::new(), addresses: Vec::new(), folder: tempfile::tempdir_in(".").unwrap() }
    }

    /// The position of the leader, once there is one.
    pub async fn leader<S: Store>(&self) -> usize {
        let begun = Instant::now();
        loop {
            for (position, address) in self.addresses.iter().enumerate() {
                if S::of(address).leads().await {
                    return position;
                }
            }
            assert!(begun.elapsed() < START_MAX, "the servers have no leader");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub fn spawn(&mut self, command: &mut Command) {
        let log = File::create(self.folder.path().join(format!("{}.txt", self.processes.len()))).unwrap();
        command.current_dir(self.folder.path()).stdout(log.try_clone().unwrap()).stderr(log);
        self.processes.push(command.stdin(Stdio::piped()).spawn().unwrap());
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// For each of three nodes, an address for clients and one for its peers.
pub fn addresses() -> Vec<[String; 2]> {
    // Keep all listeners until the end, so that the ports differ.
    let listeners: Vec<_> = (0..6).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let address = |listener: &TcpListener| listener.local_addr().unwrap().to_string();
    listeners.chunks(2).map(|pair| [address(&pair[0]), address(&pair[1])]).collect()
}

pub fn quorate_puts(load: Load) -> Outcome {
    run(quorate, load, false)
}

pub fn quorate_reads(load: Load) -> Outcome {
    run(quorate, load, true)
}

pub fn etcd_puts(load: Load) -> Outcome {
    run(etcd, load, false)
}

pub fn etcd_reads(load: Load) -> Outcome {
    run(etcd, load, true)
}

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn run<S: Store>(start: impl AsyncFn() -> (Servers, S), load: Load, reads: bool) -> Outcome {
    runtime().block_on(async {
        let (servers, mut store) = start().await;
        let value = Bytes::from_static(&[b'v'; VALUE_BYTES]);
        for key in 0..if reads { KEYS } else { 1 } {
            store.put(format!("bench/{key:08}"), value.clone()).await.unwrap();
        }
        let ids: Vec<u32> = servers.processes.iter().map(Child::id).collect();
        load.run(&ids, |client, end| {
            let mut store = store.clone();
            let value = value.clone();
            async move {
                let mut done = 0;
                while !end.reached(done) {
                    let key = format!("bench/{:08}", (client * 31 + done) % KEYS);
                    if reads {
                        assert_eq!(store.get(key).await, VALUE_BYTES);
                    } else {
                        store.put(key, value.clone()).await.unwrap();
                    }
                    done += 1;
                }
                done
            }
        })
        .await
    })
}

impl Store for Client {
    fn of(address: &str) -> Self {
        Client::new([address.to_owned()], START_MAX).pinned(address)
    }

    async fn leads(&mut self) -> bool {
        self.status(false).await.is_ok_and(|status| status.node.leader == Some(status.node.id))
    }

    async fn put(&mut self, key: String, value: Bytes) -> Result<(), String> {
        Client::put(self, &key, value).await.map(drop).map_err(|error| error.to_string())
    }

    async fn get(&mut self, key: String) -> usize {
        let value = Client::get(self, &key, Consistency::Linearizable).await.unwrap();
        value.map_or(0, |value| value.bytes.len())
    }
}

/// The server in the profile `dist`, which `cargo xtask bench` builds.
pub fn server() -> PathBuf {
    let program = std::env::current_exe().unwrap().with_file_name("../dist/quorate");
    assert!(program.exists(), "{} is missing: build the server with --profile dist", program.display());
    program
}

pub async fn quorate() -> (Servers, Client) {
    let mut servers = Servers::new();
    let addresses = addresses();
    let [first_node, first_peer] = &addresses[0];
    let program = server();
    for (id, [client, peer]) in (1..).zip(&addresses) {
        let mut command = Command::new(&program);
        command.args([
            "serve",
            "--exit-with-stdin",
            "--data",
            &format!("node-{id}"),
            "--id",
            &id.to_string(),
        ]);
        command.args(["--listen", client, "--peer-listen", peer]);
        if id > 1 {
            command.args(["--join", first_peer]);
        }
        servers.spawn(&mut command);
        servers.addresses.push(client.clone());
    }
    let init =
        Command::new(&program).args(["init", "--timeout", "30", "--server", first_node]).output().unwrap();
    assert!(init.status.success(), "{}", String::from_utf8_lossy(&init.stderr));
    let client = Client::new(addresses.iter().map(|[client, _]| client.clone()), START_MAX);
    let begun = Instant::now();
    loop {
        let members = client.status(true).await.unwrap().members.members;
        if members.iter().filter(|member| member.kind == MemberKind::Voter).count() == 3 {
            return (servers, client);
        }
        assert!(begun.elapsed() < START_MAX, "the nodes do not become voters: {members:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

// The parts of etcd's messages that are needed here. Their numbers are those of `etcdserverpb/rpc.proto`.

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeRequest {
    #[prost(string, tag = "1")]
    key: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    pairs: Vec<Pair>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Pair {
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, tag = "1")]
    header: Option<Header>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Header {
    #[prost(uint64, tag = "2")]
    member: u64,
}

#[derive(Clone)]
pub struct Etcd(Grpc<Channel>);

impl Etcd {
    async fn call<Q, R>(&mut self, method: &'static str, request: Q) -> Result<R, tonic::Status>
    where
        Q: prost::Message + 'static,
        R: prost::Message + Default + 'static,
    {
        self.0.ready().await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
        let codec = ProstCodec::<Q, R>::default();
        let path = PathAndQuery::from_static(method);
        Ok(self.0.unary(tonic::Request::new(request), path, codec).await?.into_inner())
    }
}

impl Store for Etcd {
    fn of(url: &str) -> Self {
        Self(Grpc::new(Channel::from_shared(url.to_owned()).unwrap().connect_lazy()))
    }

    async fn leads(&mut self) -> bool {
        let status = self.call::<(), StatusResponse>("/etcdserverpb.Maintenance/Status", ()).await;
        status.is_ok_and(|status| status.header.is_some_and(|header| header.member == status.leader))
    }

    async fn put(&mut self, key: String, value: Bytes) -> Result<(), String> {
        let request = PutRequest { key, value };
        self.call::<_, ()>("/etcdserverpb.KV/Put", request).await.map(drop).map_err(|error| error.to_string())
    }

    async fn get(&mut self, key: String) -> usize {
        let response: RangeResponse =
            self.call("/etcdserverpb.KV/Range", RangeRequest { key }).await.unwrap();
        response.pairs.first().map_or(0, |pair| pair.value.len())
    }
}

pub async fn etcd() -> (Servers, Etcd) {
    let mut servers = Servers::new();
    let urls: Vec<[String; 2]> =
        addresses().into_iter().map(|pair| pair.map(|address| format!("http://{address}"))).collect();
    let members: Vec<String> = urls.iter().zip(1..).map(|([_, peer], id)| format!("n{id}={peer}")).collect();
    for ([client, peer], id) in urls.iter().zip(1..) {
        let mut command = Command::new("etcd");
        command.args(["--name", &format!("n{id}"), "--data-dir", &format!("node-{id}")]);
        command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
        command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
        command.args(["--initial-cluster", &members.join(",")]);
        servers.spawn(&mut command);
        servers.addresses.push(client.clone());
    }
    // All clients share a connection. With several, etcd is slower.
    let client = Etcd::of(&servers.addresses[servers.leader::<Etcd>().await]);
    (servers, client)
}
