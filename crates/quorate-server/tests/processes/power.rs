//! Power failures of a node with its state on disk.
//!
//! The library for the state writes real files, so no simulated disk can be below it. Instead, `strace` records the system calls of a
//! node, and a [model of a disk](disk) repeats them up to a random moment.

mod disk;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, process};

use quorate_node::{Disk as OnDisk, Node};
use quorate_server::disk::KeyValueOnDisk;
use quorate_server::machine::{Command, Range};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use self::disk::{CALLS, Disk, read_calls};
use crate::cluster::captured;
use crate::prerequisites::has_program;

/// The variable with the folder of the recorded node.
const FOLDER: &str = "QUORATE_RECORDED";
const DATA: &str = "data";
/// A file with a byte for each batch that was acknowledged.
const ACKNOWLEDGED: &str = "acknowledged";

/// Number of batches, and of commands in each.
const BATCHES: usize = 60;
const BATCH: usize = 20;

const POWER_FAILURES: usize = 30;
const FAILURES_AFTER_LISTS: usize = 15;
const SEED: u64 = 1;

/// The command with this number. Some values are large, so that they are in files of their own.
fn command(number: usize) -> Command {
    let key = format!("{:02}", number * 7 % 61);
    let length = [50, 50, 5000][number % 3];
    match number % 5 {
        4 => Command::Delete { key },
        _ => Command::Put { key, value: format!("{number:length$}").into() },
    }
}

/// The keys and values after this number of commands.
fn state_after(commands: usize) -> BTreeMap<String, Vec<u8>> {
    let mut state = BTreeMap::new();
    for command in (0..commands).map(command) {
        match command {
            Command::Put { key, value } => state.insert(key, value.to_vec()),
            Command::Delete { key } => state.remove(&key),
            _ => None,
        };
    }
    state
}

async fn start(folder: &Path) -> Node<OnDisk<KeyValueOnDisk>> {
    let [heartbeat, least, most] = [20, 100, 200].map(Duration::from_millis);
    let builder = Node::builder(1, folder.join(DATA), "127.0.0.1:0").bootstrap();
    let builder = builder.heartbeat(heartbeat).election_timeout(least, most);
    // Each snapshot writes a table, and some of them are merged.
    let builder = builder.snapshot_every(50).snapshot_keep(10);
    builder.start_on_disk(KeyValueOnDisk::opener()).await.unwrap()
}

async fn write_while_recorded(folder: PathBuf) {
    let mut acknowledged = File::create(folder.join(ACKNOWLEDGED)).unwrap();
    let node = start(&folder).await;
    for batch in 0..BATCHES {
        let commands = (batch * BATCH..(batch + 1) * BATCH).map(command).collect();
        node.propose_many(commands).await.into_iter().for_each(|result| drop(result.unwrap()));
        acknowledged.write_all(b"+").unwrap();
    }
    node.shutdown().await;
}

#[tokio::test]
async fn a_power_failure_loses_nothing_acknowledged() {
    // The recorded process runs this test too.
    if let Some(folder) = env::var_os(FOLDER) {
        return write_while_recorded(folder.into()).await;
    }
    if !has_program("strace") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let [recording, recorded] = ["calls", "recorded"].map(|name| dir.path().join(name));
    fs::create_dir(&recorded).unwrap();
    let mut strace = process::Command::new("strace");
    strace.args(["-f", "-y", "-xx", "-s", "1000000", "-e", &format!("trace={CALLS}"), "-o"]).arg(&recording);
    strace.arg(env::current_exe().unwrap()).env(FOLDER, &recorded);
    strace.args(["--exact", "power::a_power_failure_loses_nothing_acknowledged", "--nocapture"]);
    strace.stdout(captured("recorded")).stderr(captured("recorded"));
    assert!(strace.status().unwrap().success());

    let (calls, have_ended) = read_calls(&recording, &recorded);
    let mut disk = Disk::new(&recorded);
    calls.iter().for_each(|call| disk.repeat(call));
    if have_ended {
        disk.assert_complete();
    }
    assert_eq!(disk.read(ACKNOWLEDGED).len(), BATCHES);

    let mut rng = StdRng::seed_from_u64(SEED);
    let mut moments = [(); POWER_FAILURES].map(|()| rng.random_range(0..=calls.len())).to_vec();
    // From the sync of a new list of files until the node's next sync, only a few calls pass. Random moments seldom meet them.
    let lists = calls.iter().enumerate().filter(|(_, call)| call.renames_to("current"));
    let synced =
        lists.filter_map(|(at, _)| Some(at + 1 + calls[at..].iter().position(|call| call.syncs("state/1"))?));
    moments.extend(synced.take(FAILURES_AFTER_LISTS));
    assert!(moments.len() > POWER_FAILURES, "the recording has no new list of files");
    moments.sort_unstable();
    let (mut disk, mut before) = (Disk::new(&recorded), 0);
    for (number, moment) in moments.into_iter().enumerate() {
        calls[before..moment].iter().for_each(|call| disk.repeat(call));
        before = moment;
        println!("power failure after {moment} of {} calls, with seed {SEED}", calls.len());
        let left = dir.path().join(number.to_string());
        disk.lose_power(&mut rng, &left);
        check(&left, disk.read(ACKNOWLEDGED).len()).await;
    }
}

/// Panics if a node does not have the acknowledged batches, and perhaps commands of the next one, or cannot go on.
async fn check(folder: &Path, acknowledged: usize) {
    let node = start(folder).await;
    let all =
        Range { prefix: String::new(), start: None, end: None, limit: usize::MAX, bytes_max: usize::MAX };
    let pairs = node.read(|state| state.range(&all)).await.unwrap().unwrap().entries.into_iter();
    let state = pairs.map(|(key, value)| (key.to_string(), value.bytes.to_vec())).collect();
    let mut possible = acknowledged * BATCH..=(acknowledged + 1) * BATCH;
    assert!(
        possible.any(|commands| state_after(commands) == state),
        "{acknowledged} batches were acknowledged"
    );
    node.propose(command(0)).await.unwrap();
    node.shutdown().await;
}
