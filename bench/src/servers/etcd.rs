//! Three processes of etcd, and a client on tonic. Clones of a client share one connection.

use std::process::Command;

use prost::bytes::Bytes;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use crate::cluster::{KeyValueClient, Servers, Store, addresses};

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
}

impl KeyValueClient for Etcd {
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

pub async fn start() -> (Servers, Etcd) {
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
    let client = Etcd::of(&servers.addresses[servers.leader::<Etcd>().await]);
    (servers, client)
}
