//! Measures groups with their state on disk, in the engine of the example `sharded-kv`. Each of three nodes is a process with default
//! settings, and has its data in the working directory. `NOTES.md` describes the method.
//!
//! `cargo run --release --features fleet --bin quorate-bench-disk -- size GROUPS MIB | writes GROUPS SECONDS | move GROUPS MIB`
#![forbid(unsafe_code)]

#[path = "../../../examples/sharded-kv/src/engine.rs"]
mod engine;
mod node;
#[path = "../../../examples/sharded-kv/src/range.rs"]
#[expect(dead_code, reason = "no range splits here")]
mod range;
#[path = "../../../examples/sharded-kv/src/snapshot.rs"]
mod snapshot;

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, ChildStdout, Command, ExitCode, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use quorate_bench::groups::print;
use tempfile::TempDir;

use crate::node::{LARGE_BYTES, Request};

/// Repetitions of a start, of a pair of loads, and of a move.
const ROUNDS: usize = 3;
/// Disk space of a node beside its data: the shared log, the engine's journals, and the reserves of both.
const OVERHEAD_MIB: u64 = 1024;

struct Cluster {
    nodes: Vec<Process>,
    folder: TempDir,
    groups: u64,
}

struct Process {
    child: Child,
    replies: BufReader<ChildStdout>,
    port: u64,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let number = |at: usize| arguments.get(at).and_then(|text| text.parse::<u64>().ok()).filter(|n| *n > 0);
    let result = match (arguments.first().map(String::as_str), number(1), number(2)) {
        (Some("node"), Some(id), Some(groups)) => return node::run(id, groups, &arguments[3..]),
        (Some("size"), Some(groups), Some(mib)) => check_space(3 * mib).map(|()| size(groups, mib)),
        (Some("writes"), Some(groups), Some(seconds)) => check_space(0).map(|()| writes(groups, seconds)),
        (Some("move"), Some(groups), Some(mib)) => check_space(9 * mib).map(|()| moves(groups, mib)),
        _ => Err("arguments: size GROUPS MIB | writes GROUPS SECONDS | move GROUPS MIB".to_owned()),
    };
    result.inspect_err(|error| eprintln!("{error}")).map_or(ExitCode::from(2), |()| ExitCode::SUCCESS)
}

fn check_space(data_mib: u64) -> Result<(), String> {
    let (free, needed) = (free_mib(), data_mib + data_mib / 50 + 3 * OVERHEAD_MIB);
    if free < needed {
        return Err(format!(
            "the disk has {free} MiB free, and needs {needed}; make space, or measure less data"
        ));
    }
    Ok(())
}

fn free_mib() -> u64 {
    let disk = rustix::fs::statvfs(".").unwrap();
    (disk.f_bavail * disk.f_frsize) >> 20
}

/// Memory and the time of a start, at a tenth of the data and at all of it.
fn size(groups: u64, mib: u64) {
    let (free, mut cluster, mut loaded) = (free_mib(), Cluster::start("disk", groups), 0);
    for mib in [mib / 10, mib] {
        let (keys, begun) = ((mib << 20).div_ceil(groups * LARGE_BYTES), Instant::now());
        cluster.ask_all(&Request::Load(loaded..keys));
        loaded = keys;
        print("data on each node", ((keys * groups * LARGE_BYTES) >> 20) as f64, 0, "MiB");
        print("  loaded after", begun.elapsed().as_secs_f64(), 1, "s");
        print("  disk space of each node", free.saturating_sub(free_mib()) as f64 / 3.0, 0, "MiB");
        print("  highest peak memory of a node", cluster.peak_mib(), 0, "MiB");
        let starts = [2, 1, 0].map(|node| cluster.restart(node));
        print_spread("  start after a kill", starts, 2, "s");
        print("  highest peak memory since then", cluster.peak_mib(), 0, "MiB");
    }
}

/// Each load gets a new cluster, so that the background work of the other kind does not slow it.
fn writes(groups: u64, seconds: u64) {
    let rate = |kind| {
        let load = Request::Write { clients: 21, interval_ms: 0 };
        let (latencies, time) =
            Cluster::start(kind, groups).during(&load, |_| sleep(Duration::from_secs(seconds)));
        latencies.len() as f64 / time
    };
    let pairs: [_; ROUNDS] = std::array::from_fn(|round| {
        let mut kinds = ["disk", "memory"];
        kinds.rotate_left(round % 2);
        let mut rates = kinds.map(rate);
        rates.rotate_left(round % 2);
        rates
    });
    print_spread("writes of 63 clients, on disk", pairs.map(|[disk, _]| disk), 0, "a second");
    print_spread("the same in memory", pairs.map(|[_, memory]| memory), 0, "a second");
    print_spread("on disk by in memory", pairs.map(|[disk, memory]| 100.0 * disk / memory), 0, "%");
}

/// Moves one replica of a large group between nodes 2 and 3, while the other groups get 1,000 writes a second.
fn moves(groups: u64, mib: u64) {
    let mut cluster = Cluster::start("disk", groups);
    cluster.nodes[0].ask(&Request::CreateLarge { keys: (mib << 20) / LARGE_BYTES });
    let [original, copy] = ["original", "copy"].map(|name| cluster.folder.path().join(name));
    let (mut file, mut chunk) =
        (File::create(&original).unwrap(), node::random_text(1, 1 << 20).into_bytes());
    (0..mib).try_for_each(|_| file.write_all(&chunk)).and_then(|()| file.sync_all()).unwrap();
    let mut measure = |work: &mut dyn FnMut(&mut Cluster)| {
        sleep(Duration::from_secs(2));
        let (mut latencies, time) = cluster.during(&Request::Write { clients: 1000, interval_ms: 3 }, work);
        latencies.sort_unstable();
        (mib as f64 / time, latencies.get(latencies.len() * 99 / 100).map_or(f64::NAN, |us| *us as f64 / 1e3))
    };
    let rounds: [_; ROUNDS] = std::array::from_fn(|round| {
        let (_, quiet) = measure(&mut |_| sleep(Duration::from_secs(3)));
        // `fs::copy` may share the blocks instead of writing them.
        let (copied, copying) = measure(&mut |_| {
            let (mut from, mut to) = (File::open(&original).unwrap(), File::create(&copy).unwrap());
            (0..mib)
                .try_for_each(|_| from.read_exact(&mut chunk).and_then(|()| to.write_all(&chunk)))
                .unwrap();
            to.sync_all().unwrap();
        });
        fs::remove_file(&copy).unwrap();
        let (moved, moving) =
            measure(&mut |cluster| _ = cluster.nodes[2 - round % 2].ask(&Request::TakeLarge));
        [copied, moved, 100.0 * moved / copied, quiet, copying, moving, moving / quiet]
    });
    let figures = [
        ("a plain copy with a sync", "MiB/s"),
        ("a move", "MiB/s"),
        ("move by copy", "%"),
        ("99th percentile of other groups", "ms"),
        ("the same during the copy", "ms"),
        ("the same during the move", "ms"),
        ("during the move by before", "times"),
    ];
    for (at, (what, unit)) in figures.into_iter().enumerate() {
        print_spread(what, rounds.map(|round| round[at]), 1, unit);
    }
    print("highest peak memory of a node", cluster.peak_mib(), 0, "MiB");
}

fn print_spread(what: &str, mut values: [f64; ROUNDS], decimals: usize, unit: &str) {
    values.sort_by(f64::total_cmp);
    let [min, median, max] = values;
    print(what, median, decimals, &format!("{unit} ({min:.decimals$} to {max:.decimals$})"));
}

impl Cluster {
    fn start(kind: &str, groups: u64) -> Self {
        let mut cluster = Self { nodes: Vec::new(), folder: tempfile::tempdir_in(".").unwrap(), groups };
        for node in 0..3 {
            cluster.nodes.push(cluster.spawn(kind, node, 0));
        }
        cluster.ask_all(&Request::Create);
        cluster
    }

    fn spawn(&self, kind: &str, node: usize, port: u64) -> Process {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["node", &(node + 1).to_string(), &self.groups.to_string(), kind]);
        let seed = self.nodes.first().filter(|_| node > 0).map(|first| first.port);
        command.args([port].into_iter().chain(seed).map(|port| format!("127.0.0.1:{port}")));
        let mut child =
            command.current_dir(&self.folder).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut process = Process { replies: BufReader::new(child.stdout.take().unwrap()), child, port };
        process.port = process.reply()[0];
        process
    }

    /// Kills a node. Returns the seconds from its next start until it has served a read of every group.
    fn restart(&mut self, node: usize) -> f64 {
        self.nodes[node].kill();
        let begun = Instant::now();
        self.nodes[node] = self.spawn("disk", node, self.nodes[node].port);
        self.nodes[node].ask(&Request::Read);
        let seconds = begun.elapsed().as_secs_f64();
        self.ask_all(&Request::Settle);
        seconds
    }

    /// Returns the latencies of the writes during some work, in microseconds, and the seconds of that work.
    fn during(&mut self, load: &Request, work: impl FnOnce(&mut Self)) -> (Vec<u64>, f64) {
        self.ask_all(load);
        let begun = Instant::now();
        work(self);
        let seconds = begun.elapsed().as_secs_f64();
        (self.ask_all(&Request::Stop), seconds)
    }

    fn ask_all(&mut self, request: &Request) -> Vec<u64> {
        self.nodes.iter_mut().for_each(|node| node.send(request));
        self.nodes.iter_mut().flat_map(Process::reply).collect()
    }

    fn peak_mib(&self) -> f64 {
        let peak = |node: &Process| {
            let status = fs::read_to_string(format!("/proc/{}/status", node.child.id())).ok()?;
            status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse::<f64>().ok()
        };
        self.nodes.iter().filter_map(peak).fold(f64::NAN, f64::max) / 1024.0
    }
}

impl Process {
    fn ask(&mut self, request: &Request) -> Vec<u64> {
        self.send(request);
        self.reply()
    }

    fn send(&mut self, request: &Request) {
        writeln!(self.child.stdin.as_ref().unwrap(), "{}", serde_json::to_string(request).unwrap()).unwrap();
    }

    fn reply(&mut self) -> Vec<u64> {
        let line = self.replies.by_ref().lines().next().expect("a node has failed");
        serde_json::from_str(&line.unwrap()).unwrap()
    }

    fn kill(&mut self) {
        _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
