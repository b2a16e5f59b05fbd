//! Measures groups with their state in tables. Each of three nodes is a process with default
//! settings, and has its data in the working directory. `docs/reference/performance.md` describes the method.
//!
//! `cargo run --release --no-default-features --features fleet --bin quorate-bench-disk -- size|writes|move GROUPS MIB|SECONDS`
#![forbid(unsafe_code)]

mod node;

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

use quorate_bench::groups::{print, print_spread};
use quorate_bench::process::{Process, REPLY_TIMEOUT};
use quorate_bench::rows::random_text;
use tempfile::TempDir;

use crate::node::{LARGE_BYTES, Request};

const USAGE: &str = "arguments: size GROUPS MIB [VALUE_BYTES] | writes GROUPS SECONDS | move GROUPS MIB
writes and move need at least 3 groups";
/// Repetitions of a pair of loads, and of a move.
const ROUNDS: usize = 3;
/// Disk space of a node beside its data: the shared log, the engine's merges, and the reserves of both.
const OVERHEAD_MIB: u64 = 1024;

struct Cluster {
    nodes: Vec<Process>,
    /// Zero until the first start of the node.
    ports: [u64; 3],
    folder: TempDir,
    groups: u64,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let number = |at: usize| arguments.get(at).and_then(|text| text.parse::<u64>().ok()).filter(|n| *n > 0);
    let value_bytes = if arguments.len() > 3 { number(3) } else { Some(LARGE_BYTES) };
    let result = match (arguments.first().map(String::as_str), number(1), number(2), value_bytes) {
        (Some("node"), Some(id), Some(groups), _) => return node::run(id, groups, &arguments[3..]),
        (Some("size"), Some(groups), Some(mib), Some(bytes)) => {
            check_space(3 * mib).map(|()| size(groups, mib, bytes))
        }
        (Some("writes"), Some(groups @ 3..), Some(seconds), _) => {
            check_space(0).map(|()| writes(groups, seconds))
        }
        (Some("move"), Some(groups @ 3..), Some(mib), _) => check_space(9 * mib).map(|()| moves(groups, mib)),
        _ => Err(USAGE.to_owned()),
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
fn size(groups: u64, mib: u64, value_bytes: u64) {
    let (free, mut cluster, mut loaded) = (free_mib(), Cluster::start("disk", groups), 0);
    for mib in [mib / 10, mib] {
        let (keys, begun) = ((mib << 20).div_ceil(groups * value_bytes), Instant::now());
        cluster.ask_all_within(
            &Request::Load { keys: loaded..keys, value_bytes },
            load_timeout(keys * groups, mib),
        );
        loaded = keys;
        print("data on each node", ((keys * groups * value_bytes) >> 20) as f64, 0, "MiB");
        print("  loaded after", begun.elapsed().as_secs_f64(), 1, "s");
        print("  disk space of each node", free.saturating_sub(free_mib()) as f64 / 3.0, 0, "MiB");
        cluster.print_peaks("  peak memory");
        let starts = [2, 1, 0].map(|node| cluster.restart(node));
        print_spread("  start after a kill", starts, 2, "s");
        cluster.print_peaks("  peak memory since the start");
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
    let keys = (mib << 20) / LARGE_BYTES;
    cluster.nodes[0].send(&Request::CreateLarge { keys });
    cluster.nodes[0].reply(load_timeout(keys, mib));
    let [original, copy] = ["original", "copy"].map(|name| cluster.folder.path().join(name));
    let (mut file, mut chunk) = (File::create(&original).unwrap(), random_text(1, 1 << 20).into_bytes());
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
    cluster.print_peaks("peak memory");
}

/// Generous, because a node itself gives up when a single write keeps failing.
fn load_timeout(rows: u64, mib: u64) -> Duration {
    REPLY_TIMEOUT + Duration::from_millis(rows) + Duration::from_secs(mib)
}

impl Cluster {
    fn start(kind: &str, groups: u64) -> Self {
        let mut cluster =
            Self { nodes: Vec::new(), ports: [0; 3], folder: tempfile::tempdir_in(".").unwrap(), groups };
        for node in 0..3 {
            let process = cluster.spawn(kind, node);
            cluster.nodes.push(process);
        }
        cluster.ask_all(&Request::Create);
        cluster
    }

    fn spawn(&mut self, kind: &str, node: usize) -> Process {
        let address = |node: usize| format!("127.0.0.1:{}", self.ports[node]);
        let mut arguments = vec![self.groups.to_string(), kind.to_owned(), address(node)];
        if node > 0 {
            arguments.push(address(0));
        }
        let mut process = Process::spawn(self.folder.path(), node + 1, &arguments);
        self.ports[node] = process.reply(REPLY_TIMEOUT)[0];
        process
    }

    /// Kills a node. Returns the seconds from its next start until it has served a read of every group.
    fn restart(&mut self, node: usize) -> f64 {
        self.nodes[node].kill();
        let begun = Instant::now();
        self.nodes[node] = self.spawn("disk", node);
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
        self.ask_all_within(request, REPLY_TIMEOUT)
    }

    fn ask_all_within(&mut self, request: &Request, limit: Duration) -> Vec<u64> {
        self.nodes.iter_mut().for_each(|node| node.send(request));
        self.nodes.iter_mut().flat_map(|node| node.reply(limit)).collect()
    }

    fn print_peaks(&self, what: &str) {
        for (id, node) in (1..).zip(&self.nodes) {
            print(&format!("{what} of node {id}"), node.peak_mib(), 0, "MiB");
        }
    }
}
