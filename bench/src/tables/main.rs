//! Compares the writes of one application on tables, in memory and on hiqlite. Each of three nodes is a process, and has its data in the
//! working directory. `docs/reference/performance.md` describes the method.
//!
//! `cargo run --release --no-default-features --features tables --bin quorate-bench-tables -- ROUNDS SECONDS CLIENTS...`
#![forbid(unsafe_code)]

mod node;
mod on_hiqlite;
mod on_quorate;

use std::net::TcpListener;
use std::process::ExitCode;
use std::time::Duration;

use quorate_bench::groups::print_spread;
use quorate_bench::process::{Process, REPLY_TIMEOUT};

use crate::node::Request;

/// With more clients, only our own subjects run.
const HIQLITE_CLIENTS_MAX: u64 = 64;
const WARM_UP_SECONDS: u64 = 1;

/// The result of one subject in one round.
struct Run {
    writes_a_second: f64,
    /// For each write, in all three processes.
    cpu_micros: f64,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [mode, id, subject, addresses @ ..] = arguments.as_slice()
        && mode == "node"
    {
        node::run(id.parse().expect("the id is a number"), subject, addresses);
        return ExitCode::SUCCESS;
    }

    let positive = |text: &String| text.parse::<u64>().ok().filter(|number| *number > 0);
    let numbers: Option<Vec<u64>> = arguments.iter().map(positive).collect();
    let Some([rounds, seconds, sizes @ ..]) = numbers.as_deref().filter(|numbers| numbers.len() > 2) else {
        eprintln!("arguments: ROUNDS SECONDS CLIENTS...");
        return ExitCode::from(2);
    };
    for clients in sizes {
        compare(*rounds as usize, *seconds, *clients);
    }
    ExitCode::SUCCESS
}

fn compare(rounds: usize, seconds: u64, clients: u64) {
    let mut subjects = vec!["tables", "memory"];
    if clients <= HIQLITE_CLIENTS_MAX {
        subjects.push("hiqlite");
    }
    let mut runs: Vec<Vec<Run>> = subjects.iter().map(|_| Vec::new()).collect();
    for round in 0..rounds {
        // Each round begins with another subject: a later one may find a warmer or a slower machine.
        for turn in 0..subjects.len() {
            let at = (round + turn) % subjects.len();
            eprintln!("round {} with {clients} clients: {}", round + 1, subjects[at]);
            runs[at].push(measure(subjects[at], clients, seconds));
        }
    }

    println!("tables/{clients}");
    for (subject, runs) in subjects.iter().zip(&runs) {
        print_spread(subject, runs.iter().map(|run| run.writes_a_second), 0, "writes a second");
        print_spread("  CPU time of a write", runs.iter().map(|run| run.cpu_micros), 0, "µs");
    }
    for (subject, others) in subjects.iter().zip(&runs).skip(1) {
        let pairs = runs[0].iter().zip(others);
        let ratios = pairs.map(|(tables, other)| tables.writes_a_second / other.writes_a_second);
        print_spread(&format!("ratio of tables to {subject}"), ratios, 2, "times");
    }
}

/// Each run gets a new cluster, so that the background work of another subject does not slow it.
fn measure(subject: &str, clients: u64, seconds: u64) -> Run {
    let folder = tempfile::tempdir_in(".").expect("cannot create a folder in the working directory");
    let mut arguments = vec![subject.to_owned()];
    arguments.extend(free_addresses());
    let mut nodes = [1, 2, 3].map(|id| Process::spawn(folder.path(), id, &arguments));
    for node in &mut nodes {
        node.reply(REPLY_TIMEOUT);
    }
    let leader = nodes[0].ask(&Request::Prepare)[0] as usize - 1;
    let (warm_up_writes, _) = write(&mut nodes[leader], clients, WARM_UP_SECONDS);

    let cpu_before = cpu_micros(&mut nodes);
    let (writes, time) = write(&mut nodes[leader], clients, seconds);
    let cpu = cpu_micros(&mut nodes) - cpu_before;

    for node in &mut nodes {
        node.ask(&Request::Check { rows: warm_up_writes + writes });
    }
    Run { writes_a_second: writes as f64 / time.as_secs_f64(), cpu_micros: cpu as f64 / writes as f64 }
}

fn write(leader: &mut Process, clients: u64, seconds: u64) -> (u64, Duration) {
    leader.send(&Request::Write { clients, seconds });
    let reply = leader.reply(REPLY_TIMEOUT.saturating_add(Duration::from_secs(seconds)));
    (reply[0], Duration::from_micros(reply[1]))
}

fn cpu_micros(nodes: &mut [Process]) -> u64 {
    nodes.iter_mut().flat_map(|node| node.ask(&Request::CpuMicros)).sum()
}

/// Three addresses for Raft, and then three for hiqlite's API.
fn free_addresses() -> [String; 6] {
    // Bind all before any is closed, so that the ports differ.
    let listeners = [(); 6].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    listeners.map(|listener| listener.local_addr().unwrap().to_string())
}
