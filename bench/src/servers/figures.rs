//! Figures of the server alone: what it costs when it does nothing, and how long a snapshot holds writes up.

use std::fs;
use std::process::{Child, ExitCode};
use std::time::{Duration, Instant};

use prost::bytes::Bytes;
use quorate_bench::load::memory_of;
use quorate_node::Node;
use quorate_server::machine::{Command, KeyValue};
use tokio::task::JoinSet;

use crate::quorate;

/// Keys in the state.
const KEYS: u64 = 1_000_000;
/// Commands in a request, while the state is filled.
const PART: u64 = 500;
/// Concurrent writers during the measurement.
const WRITERS: u64 = 16;

/// Prints CPU time, wake-ups and memory of three server processes without clients.
pub fn idle() -> ExitCode {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (servers, _client) = runtime.block_on(quorate::start("memory"));
    let seconds = 10;
    let usage = || servers.processes.iter().map(Child::id).map(usage).fold((0.0, 0.0, 0.0), add);
    std::thread::sleep(Duration::from_secs(2));
    let (cpu, wakes, _) = usage();
    std::thread::sleep(Duration::from_secs(seconds));
    let (cpu_after, wakes_after, memory) = usage();
    let each = |total: f64| total / 3.0 / seconds as f64;
    println!(
        "an idle server uses {:.1} ms of CPU time a second, wakes {:.0} times a second, and has {:.0} MiB of memory",
        each(cpu_after - cpu) / 1e6,
        each(wakes_after - wakes),
        memory / 3.0 / 1024.0
    );
    ExitCode::SUCCESS
}

/// CPU time in nanoseconds, wake-ups, and resident memory in KiB.
pub fn usage(process: u32) -> (f64, f64, f64) {
    let threads = fs::read_dir(format!("/proc/{process}/task")).unwrap().flatten();
    let times = threads.map(|thread| {
        let text = fs::read_to_string(thread.path().join("schedstat")).unwrap_or_default();
        let number = |at| text.split_whitespace().nth(at).and_then(|word| word.parse().ok()).unwrap_or(0.0);
        // Time on a CPU, time in the run queue, and how often the thread got a CPU.
        (number(0), number(2), 0.0)
    });
    times.fold((0.0, 0.0, memory_of(process, "VmRSS:")), add)
}

fn add(one: (f64, f64, f64), other: (f64, f64, f64)) -> (f64, f64, f64) {
    (one.0 + other.0, one.1 + other.1, one.2 + other.2)
}

/// Prints the longest write to a large state, without and with a snapshot of it.
pub fn snapshot() -> ExitCode {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let folder = tempfile::tempdir_in(".").unwrap();
        let builder = |id: u64| Node::builder(id, folder.path().join(id.to_string()), "127.0.0.1:0");
        let first = builder(1).bootstrap().start(KeyValue::default()).await.unwrap();
        let addr = first.member().peer_addr.clone();
        let mut nodes = vec![first];
        for id in 2..=3 {
            nodes.push(builder(id).join(&addr).start(KeyValue::default()).await.unwrap());
        }
        let leader = nodes[0].clone();
        let mut parts = JoinSet::new();
        for part in 0..KEYS / PART {
            while parts.len() >= 8 {
                parts.join_next().await;
            }
            let leader = leader.clone();
            parts.spawn(async move {
                let keys = part * PART..(part + 1) * PART;
                for written in leader.propose_many(keys.map(put).collect()).await {
                    written.unwrap();
                }
            });
        }
        while parts.join_next().await.is_some() {}
        let (quiet, _) = longest(&leader, tokio::time::sleep(Duration::from_secs(5))).await;
        let (busy, took) = longest(&leader, async {
            for node in &nodes {
                node.snapshot().await.unwrap();
            }
        })
        .await;
        println!(
            "the longest of all writes to {KEYS} keys took {} ms, and {} ms while three nodes wrote a snapshot each, \
             which took {:.1} s",
            quiet.as_millis(),
            busy.as_millis(),
            took.as_secs_f64()
        );
    });
    ExitCode::SUCCESS
}

fn put(key: u64) -> Command {
    Command::Put { key: format!("key/{key:08}"), value: Bytes::from_static(&[7; 64]) }
}

/// The longest write while `other` runs, and how long that ran.
async fn longest(leader: &Node<KeyValue>, other: impl Future<Output = ()>) -> (Duration, Duration) {
    let ended = tokio::sync::watch::Sender::new(false);
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let (leader, ended) = (leader.clone(), ended.subscribe());
        writers.spawn(async move {
            let mut longest = Duration::ZERO;
            for number in 0_u64.. {
                if *ended.borrow() {
                    break;
                }
                let begun = Instant::now();
                leader.propose(put((number * WRITERS + writer) % KEYS)).await.unwrap();
                longest = longest.max(begun.elapsed());
            }
            longest
        });
    }
    let begun = Instant::now();
    other.await;
    let took = begun.elapsed();
    ended.send_replace(true);
    (writers.join_all().await.into_iter().max().unwrap_or_default(), took)
}
