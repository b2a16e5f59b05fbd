//! Requests beside things that they do not name, at a usual size and at ten times that. Their cost should not grow.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

use prost::bytes::Bytes;
use quorate_server::api::SnapshotReply;
use quorate_server::client::{Client, Consistency, RangeQuery};
use tokio::task::JoinSet;

use crate::cluster::{Servers, addresses};
use crate::figures::usage;

/// Number of requests that are measured, one after the other.
const RANGES: u32 = 1000;
const PUTS: u32 = 10_000;

/// Number of clients that write and delete the keys.
const WRITERS: usize = 500;

/// Prints the CPU time of one server for a request.
pub fn run() -> ExitCode {
    let program = crate::quorate::server();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        for deleted in [10_000, 100_000] {
            let [beside, among] = ranges(&program, deleted).await;
            println!(
                "a page of one key on disk takes {beside:.0} µs of CPU time after {deleted} deletions under another \
                 prefix, and {among:.0} µs under its own"
            );
        }
        for watches in [100, 1000] {
            let put = puts(&program, watches).await;
            println!("a put takes {put:.0} µs of CPU time beside {watches} watches of other keys");
        }
    });
    ExitCode::SUCCESS
}

async fn ranges(program: &Path, deleted: usize) -> [f64; 2] {
    let (server, client) = start(program, "disk");
    for key in ["a/1", "queue/last"] {
        client.put(key, Bytes::new()).await.unwrap();
    }
    for is_deleting in [false, true] {
        let writers = (0..WRITERS).map(|writer| {
            let client = client.clone();
            async move {
                for key in (writer..deleted).step_by(WRITERS).map(|key| format!("queue/{key:08}")) {
                    match is_deleting {
                        true => drop(client.delete(&key).await.unwrap()),
                        false => drop(client.put(&key, Bytes::new()).await.unwrap()),
                    }
                }
            }
        });
        JoinSet::from_iter(writers).join_all().await;
    }
    client.admin::<SnapshotReply>("snapshot", &BTreeMap::<(), ()>::new()).await.unwrap();
    let page = async |prefix: &str| {
        let range = RangeQuery { prefix: prefix.to_owned(), limit: Some(1), ..RangeQuery::default() };
        let request = async || {
            assert_eq!(client.range(&range, Consistency::Linearizable).await.unwrap().entries.len(), 1);
        };
        cost(&server, RANGES, request).await
    };
    [page("a/").await, page("queue/").await]
}

async fn puts(program: &Path, watches: usize) -> f64 {
    quorate_service::extension::raise_descriptor_limit();
    let (server, client) = start(program, "memory");
    let mut open = Vec::new();
    for number in 0..watches {
        let mut watch = client.watch(&format!("other/{number}"), None);
        watch.started().await.unwrap();
        open.push(watch);
    }
    cost(&server, PUTS, async || drop(client.put("key", Bytes::new()).await.unwrap())).await
}

/// The mean CPU time of the server for a request, in microseconds.
async fn cost(server: &Servers, count: u32, request: impl AsyncFn()) -> f64 {
    // Lets merges end.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let cpu = || usage(server.processes[0].id()).0;
    let before = cpu();
    for _ in 0..count {
        request().await;
    }
    (cpu() - before) / 1e3 / f64::from(count)
}

/// Starts a cluster of one node.
fn start(program: &Path, state: &str) -> (Servers, Client) {
    let (mut server, [address, peer]) = (Servers::new(), addresses().remove(0));
    let mut command = Command::new(program);
    command.args(["serve", "--exit-with-stdin", "--data", "node", "--id", "1", "--state", state]);
    server.spawn(command.args(["--listen", &address, "--peer-listen", &peer]));
    let init =
        Command::new(program).args(["init", "--timeout", "30", "--server", &address]).output().unwrap();
    assert!(init.status.success(), "{}", String::from_utf8_lossy(&init.stderr));
    (server, Client::new([address], Duration::from_secs(60)))
}
