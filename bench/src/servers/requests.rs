//! Puts and linearizable reads at the leader. Each client waits for its response before it sends the next request.

use std::process::Child;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use prost::bytes::Bytes;
use quorate_bench::load::{End, Load, Outcome, Served, cpu_of};
use quorate_server::client::Client;

use crate::cluster::{KeyValueClient, Servers, Store as _, runtime};
use crate::etcd::Etcd;
use crate::plain::PlainClient;
use crate::{bare, etcd, quorate};

pub const VALUE_BYTES: usize = 256;
const LARGE_VALUE_BYTES: usize = 100_000;

/// Number of keys that small puts change. With few, a state on disk would only replace them in its write buffer.
const WRITTEN_KEYS: u64 = 1_000_000;
/// The same for the other operations.
const KEYS: u64 = 1000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Put,
    LargePut,
    Read,
}

/// A connection for each client. `state` is `memory` or `disk`.
pub fn quorate(load: Load, operation: Operation, state: &str) -> Outcome {
    runtime().block_on(async {
        let (servers, _) = quorate::start(state).await;
        let leader = servers.leader::<Client>().await;
        let connect = async || PlainClient::connect(&servers.addresses[leader]).await;
        measure(&servers, leader, connect, load, operation).await
    })
}

/// All clients are tasks that share one Rust client, which joins their requests into batches.
pub fn quorate_shared(load: Load, operation: Operation) -> Outcome {
    runtime().block_on(async {
        let (servers, client) = quorate::start("memory").await;
        let leader = servers.leader::<Client>().await;
        measure(&servers, leader, async || client.clone(), load, operation).await
    })
}

/// A connection for each client.
pub fn etcd(load: Load, operation: Operation) -> Outcome {
    runtime().block_on(async {
        let (servers, _) = etcd::start().await;
        let leader = servers.leader::<Etcd>().await;
        measure(&servers, leader, async || Etcd::of(&servers.addresses[leader]), load, operation).await
    })
}

/// All clients share one connection, which is fastest for etcd.
pub fn etcd_shared(load: Load, operation: Operation) -> Outcome {
    runtime().block_on(async {
        let (servers, client) = etcd::start().await;
        let leader = servers.leader::<Etcd>().await;
        measure(&servers, leader, async || client.clone(), load, operation).await
    })
}

/// A connection for each client, to one server without Raft.
pub fn bare(load: Load, operation: Operation, library: &str) -> Outcome {
    runtime().block_on(async {
        let servers = bare::start(library).await;
        measure(&servers, 0, async || PlainClient::connect(&servers.addresses[0]).await, load, operation)
            .await
    })
}

async fn measure<C: KeyValueClient>(
    servers: &Servers,
    leader: usize,
    connect: impl AsyncFn() -> C,
    load: Load,
    operation: Operation,
) -> Outcome {
    let value_bytes = if operation == Operation::LargePut { LARGE_VALUE_BYTES } else { VALUE_BYTES };
    let value = Bytes::from(vec![b'v'; value_bytes]);

    // Each client opens its connection with a put, so that no measured request waits for a handshake.
    let mut clients = Vec::new();
    for _ in 0..load.size {
        let mut client = connect().await;
        client.put(key(0), value.clone()).await.unwrap();
        clients.push(client);
    }
    if operation == Operation::Read {
        for number in 0..KEYS {
            clients[0].put(key(number), value.clone()).await.unwrap();
        }
    }

    let ids: Vec<u32> = servers.processes.iter().map(Child::id).collect();
    let clients = Mutex::new(clients);
    let latencies = Arc::new(Mutex::new(Vec::new()));
    let leader_cpu = cpu_of(ids[leader]);
    let outcome = load.run(&ids, |number, end| {
        let client = clients.lock().unwrap().pop().unwrap();
        let (value, latencies) = (value.clone(), latencies.clone());
        async move {
            let own = keep_requesting(client, number, operation, value, end).await;
            latencies.lock().unwrap().extend(&own);
            own.len() as u64
        }
    });
    let outcome = outcome.await;
    let leader_cpu = cpu_of(ids[leader]) - leader_cpu;

    let mut latencies: Vec<Duration> = std::mem::take(&mut latencies.lock().unwrap());
    latencies.sort_unstable();
    let p99 = latencies[latencies.len() * 99 / 100].as_secs_f64();
    Outcome { served: Some(Served { p99, leader_cpu }), ..outcome }
}

/// Returns the latency of each request.
async fn keep_requesting(
    mut client: impl KeyValueClient,
    number: u64,
    operation: Operation,
    value: Bytes,
    end: End,
) -> Vec<Duration> {
    let keys = if operation == Operation::Put { WRITTEN_KEYS } else { KEYS };
    let mut latencies = Vec::new();
    while !end.reached(latencies.len() as u64) {
        let key = key((number * 3907 + latencies.len() as u64) % keys);
        let begun = Instant::now();
        match operation {
            Operation::Read => assert_eq!(client.get(key).await, value.len()),
            Operation::Put | Operation::LargePut => client.put(key, value.clone()).await.unwrap(),
        }
        latencies.push(begun.elapsed());
    }
    latencies
}

fn key(number: u64) -> String {
    format!("bench/{number:08}")
}
