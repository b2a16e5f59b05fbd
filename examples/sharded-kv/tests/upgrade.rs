//! Fleets of older versions: their data directories, backups and command lines, and clusters that are upgraded node by node.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_node::fleet::{BalancingChange, Fleet, GroupError, Limits, Placement};
use quorate_node::sessions::Client;
use quorate_node::{Disk, IdempotencyKey, Node};
use quorate_tables::Tables;
use serde_json::{Value, json};

use crate::cluster::{Cluster, DEADLINE, NODES, PROGRAM, until};
use crate::convert::{self, Section};
use crate::range::{self, FIRST, Range};
use crate::{Change, Run};

/// The program of an older version; `cargo xtask upgrade` builds and sets it. Without it, the cluster is restarted node by node with
/// the same program.
const OLDER: &str = "QUORATE_OLDER_FLEET";

/// The versions of a cluster that the last release creates, and that this build creates. An upgrade changes neither in its first hour.
const OLDER_CLUSTER_VERSION: u32 = 5;
const CLUSTER_VERSION: u32 = 6;

/// Offsets in the header of a log segment: its feature bits, its number, and the size of its file.
const SEGMENT_FEATURES_AT: usize = 16;
const SEGMENT_NUMBER_AT: usize = 40;
const SEGMENT_SIZE_AT: usize = 64;

/// The golden data of a release.
struct Golden {
    release: &'static str,
    /// The group of the range from `h` on.
    middle: u64,
    /// The group of the range from `p` on. A further range, from `z` on, was removed.
    last: u64,
}

impl Golden {
    fn path(&self, name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/data-{}/{name}", self.release))
    }

    /// The first letter of the keys of each range, with its group.
    fn ranges(&self) -> [(char, u64); 3] {
        [('a', FIRST), ('h', self.middle), ('p', self.last)]
    }
}

const GOLDEN_0_1_2: Golden = Golden { release: "0.1.2", middle: 21, last: 17 };

/// This cluster also has groups that it places itself, a token for one group, request ids and idempotency keys. Its wall clocks were 100
/// years ahead and its boot id was random, so that the keys never expire in a test. The program of node 4 had an additional route for the
/// requests with ids and keys.
const GOLDEN_0_1_3: Golden = Golden { release: "0.1.3", middle: 21, last: 17 };

/// As for 0.1.3, at cluster version 4 and with the ranges on disk. Commands and stored responses are encoded by name.
///
/// At first, a temporary group filled the shared logs of nodes 1 to 3 with the word `stale`, until each log reused the file of a purged
/// segment. The golden files keep 8 KiB of the stale records after the end of each log. The journals of fjall lack their final zeroes.
const GOLDEN_0_1_4: Golden = Golden { release: "0.1.4", middle: 20, last: 15 };

/// As for 0.1.2, at cluster version 5 and with the ranges in tables. The golden data of `quorate-tables` has a fleet with idempotency keys.
const GOLDEN_0_1_5: Golden = Golden { release: "0.1.5", middle: 5, last: 2 };

/// After each restart, a range splits and another one moves, so both builds exchange changes of the catalog, entries and snapshots.
#[tokio::test]
async fn a_cluster_is_upgraded_node_by_node_and_back() {
    let older = older_program();
    let first_program = older.as_deref().unwrap_or(Path::new(PROGRAM));
    let run = Run::start(first_program).await;
    let operator = async {
        run.cluster.start(4);
        run.change(Change::Split(5000), 0).await;
        // The snapshot of the range that moves gets two parts. The repeated writes make sure that it has all keys.
        let (large, value) = ((0..40).map(|number| format!("/kv/5001-large-{number}")), "x".repeat(15_000));
        for path in large.clone().cycle().take(90) {
            run.cluster.send(&format!("PUT {path}"), &value).await;
        }
        run.change(Change::Move { range: 5000, without: 1, leader: 2 }, 0).await;
        let upgrade = NODES.map(|id| (id, Path::new(PROGRAM)));
        let way_back = NODES.map(|id| (id, first_program));
        for (step, (id, program)) in upgrade.into_iter().chain(way_back).enumerate() {
            run.cluster.program.replace(program.into());
            println!("node {id} restarts");
            run.cluster.terminate(id).await;
            run.writes(30).await;
            run.cluster.start(id);
            until(async |_| run.cluster.ask(id, "GET /readyz", "", DEADLINE).await).await;
            run.change(Change::Split(5250 + 250 * step as u64), id - 1).await;
            run.change(Change::Move { range: 5000, without: id % NODES.len() + 1, leader: id }, id - 1).await;
            run.wait_for(&NODES, "ill_count", 0).await;
        }
        for path in large {
            assert!(run.cluster.send(&format!("GET {path}"), "").await == value);
        }
    };
    run.write_during(operator).await;
}

/// The older program. If none is set, prints that the calling test checks no upgrade.
fn older_program() -> Option<PathBuf> {
    let older = std::env::var_os(OLDER).map(PathBuf::from);
    if older.is_none() {
        let test = std::thread::current().name().unwrap_or("a test").to_owned();
        let note = format!(
            "NOTE {test}: restarts one build only; `cargo xtask upgrade` starts from the last release\n"
        );
        // The harness would capture `eprintln!`, and show it only after a failure.
        io::stderr().write_all(note.as_bytes()).unwrap();
    }
    older
}

/// Node 4 runs in this process, because the example does not use these features.
#[tokio::test]
async fn a_cluster_is_upgraded_while_it_uses_keys_and_automatic_placement() {
    let older = older_program();
    let cluster_version = if older.is_some() { OLDER_CLUSTER_VERSION } else { CLUSTER_VERSION };
    let run = Run::start(older.as_deref().unwrap_or(Path::new(PROGRAM))).await;
    let cluster = &run.cluster;
    let fleet = start_in_process(cluster).await;
    let all_work = async |_| {
        use_keys_and_placement(&fleet)
            .await
            .into_iter()
            .try_for_each(|it| it.map_err(|error| error.to_string()))
    };
    until(all_work).await;
    assert_eq!(cluster.send("GET /kv/new", "").await, "value");
    assert_eq!(fleet.node().cluster_version(), cluster_version);
    cluster.send("PUT /kv/new", "later").await;
    cluster.program.replace(PROGRAM.into());
    for id in 1..=3 {
        until(all_work).await;
        run.wait_for(&[1, 2, 3], "ill_count", 0).await;
        cluster.terminate(id).await;
        cluster.start(id);
        until(async |_| cluster.ask(id, "GET /readyz", "", DEADLINE).await).await;
    }
    until(all_work).await;
    assert_eq!(cluster.send("GET /kv/new", "").await, "later", "the retries have no effect");
    assert_eq!(settled_placement(cluster, FIRST).await["copies"], 3);
    assert_eq!(fleet.groups(), [FIRST, 101, 102]);
    assert_eq!(fleet.node().cluster_version(), cluster_version);

    until(async |_| fleet.node().raise_cluster_version().await.map_err(|error| error.to_string())).await;
    until(async |_| {
        let metrics = cluster.ask(1, "GET /metrics", "", DEADLINE).await?;
        let metric = metrics.lines().find(|line| line.starts_with("quorate_cluster_version")).unwrap();
        metric.ends_with(&format!(" {CLUSTER_VERSION}")).then_some(()).ok_or(metric.to_owned())
    })
    .await;
    if let Some(older) = older {
        cluster.terminate(1).await;
        cluster.program.replace(older);
        cluster.start(1);
        let log = cluster.failure(1).await;
        assert!(log.contains("reads up to"), "{log}");

        cluster.program.replace(PROGRAM.into());
        cluster.start(1);
        until(async |_| cluster.ask(1, "GET /readyz", "", DEADLINE).await).await;
    }
    until(all_work).await;
    assert_eq!(cluster.send("GET /kv/new", "").await, "later");
    fleet.abort().await;
}

#[tokio::test]
async fn the_data_and_the_backup_of_0_1_2_are_read() {
    read_data(&GOLDEN_0_1_2).await;
    read_backup(&GOLDEN_0_1_2).await;
}

#[tokio::test]
async fn the_data_and_the_backup_of_0_1_3_are_read() {
    read_with_keys(&GOLDEN_0_1_3, async |_| {}).await;
}

#[tokio::test]
async fn the_data_and_the_backup_of_0_1_4_are_read() {
    read_with_keys(&GOLDEN_0_1_4, async |fleet| {
        // These reads ran before the deletions of the pair, so only their stored responses have the value.
        for key in ["get-1", "get-2"] {
            let key = IdempotencyKey::new(None, key).unwrap();
            let get = range::Command::Get { key: "a-once".to_owned() };
            let response = fleet.group(FIRST).propose_with_key(key, get).await.unwrap();
            assert!(
                matches!(&response, range::Response::Value(Some(value)) if value == "value"),
                "{response:?}"
            );
        }
    })
    .await;
}

#[tokio::test]
async fn the_data_and_the_backup_of_0_1_5_are_read() {
    read_data(&GOLDEN_0_1_5).await;
    read_backup(&GOLDEN_0_1_5).await;
}

#[test]
fn the_data_of_0_1_4_has_reused_segments_slots_and_values_by_name() {
    let contains = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
    for id in 1..=3 {
        let groups = GOLDEN_0_1_4.path(&format!("node-{id}/groups"));
        let segment = fs::read(groups.join("log-0000000000000005.seg")).unwrap();
        let journal = fs::read(groups.join("state/0.jnl")).unwrap();
        assert_is_reused(&segment);
        // In CBOR, `0x60 + n` begins a text of `n` bytes, and `0xbf` a map.
        assert!(contains(&segment, b"\x63Set\xbf\x63key\x63a17"), "a command by name");
        assert!(contains(&journal, b"\x65Value\x65value"), "a stored response by name");

        let files = groups.read_dir().unwrap().map(|file| file.unwrap().path());
        let snapshots = files.filter(|file| file.extension().is_some_and(|kind| kind == "snap"));
        let mut slots_with_pairs = 0;
        for snapshot in snapshots.map(|file| fs::read(file).unwrap()) {
            // A marker is the format 3 and a slot.
            let [3, slot @ ..] = *snapshot.last_chunk::<9>().unwrap() else {
                panic!("a snapshot is no marker")
            };
            let prefix = convert::prefix(u64::from_le_bytes(slot), Section::Data);
            slots_with_pairs += usize::from(contains(&journal, &prefix));
        }
        assert_eq!(slots_with_pairs, if id == 3 { 3 } else { 2 });
    }
}

/// Checks that a segment has sector stamps, and that its last sector holds a stale record of an earlier segment.
fn assert_is_reused(segment: &[u8]) {
    let number_at = |at: usize| u32::from_le_bytes(segment[at..][..4].try_into().unwrap());
    assert_eq!(number_at(SEGMENT_FEATURES_AT), 1, "the segment has no stamps");
    // A stamp is the last 8 bytes of a sector. It begins with the complement of the number of the segment that wrote the sector.
    let last_writer = !number_at(segment.len() - 8);
    assert!((1..number_at(SEGMENT_NUMBER_AT)).contains(&last_writer), "{last_writer}");
    assert!(String::from_utf8_lossy(&segment[segment.len() - 512..]).contains("stale stale"));
}

/// Reads the data and the backup of a release with idempotency keys. `check` gets node 4, which then runs in this process.
async fn read_with_keys(golden: &Golden, check: impl AsyncFnOnce(&Fleet<Disk<Tables<Range>>>)) {
    let cluster = read_data(golden).await;
    (1..=3).for_each(|id| cluster.start(id));
    let fleet = start_in_process(&cluster).await;
    // Request 1 is in the snapshot of the group, and request 2 in its log. The pair was deleted after each.
    for number in [1, 2] {
        let set = || range::Command::Set { key: "a-once".to_owned(), value: Some("value".to_owned()) };
        let (id, key) =
            (Client::new(number).begin(0).id(), IdempotencyKey::new(None, &number.to_string()).unwrap());
        fleet.group(FIRST).propose_for_client(Some(id), set()).await.unwrap();
        fleet.group(FIRST).propose_with_key(key, set()).await.unwrap();
    }
    check(&fleet).await;
    let is_raised = || fleet.node().cluster_version() == OLDER_CLUSTER_VERSION;
    until(async |_| is_raised().then_some(()).ok_or("the version has not risen".to_owned())).await;
    fleet.abort().await;
    assert_eq!(
        cluster.send_or("GET /kv/a-once", "", Some("no_key")).await,
        None,
        "the retries have no effect"
    );
    let balancing = cluster.send("GET /v1/balancing", "").await;
    assert!(balancing.contains(r#""moves_max":2"#), "{balancing}");
    let has_copies_and_token = async |cluster: Cluster| {
        assert_eq!(settled_placement(&cluster, 101).await["copies"], 3);
        let tokens = cluster.send("POST /v1/admin/list-tokens", "{}").await;
        assert!(tokens.contains(&format!("groups:{}", golden.last)), "{tokens}");
    };
    has_copies_and_token(cluster).await;
    has_copies_and_token(read_backup(golden).await).await;
}

/// Four nodes were killed. The catalog and each range have a snapshot with sessions, and later entries in the log. The middle range was
/// moving to node 4, which was down. The cluster has an access token. Returns the cluster, stopped.
async fn read_data(golden: &Golden) -> Cluster {
    let cluster = Cluster::stopped();
    for id in NODES {
        copy_golden(&golden.path(&format!("node-{id}")), &cluster.data(id));
    }
    // The second start reads what the first one has changed.
    for start in ["first", "second"] {
        NODES.into_iter().for_each(|id| cluster.start(id));
        has_the_keys(&cluster, golden, 18).await;
        let placements = [
            json!({"voters": [1, 2, 3], "learners": [], "preferred": 1}),
            json!({"voters": [2, 3, 4], "learners": [], "preferred": 2}),
            json!({"voters": [3], "learners": [4], "preferred": null}),
        ];
        for ((letter, id), placement) in golden.ranges().into_iter().zip(placements) {
            assert_eq!(settled_placement(&cluster, id).await, placement);
            // A stored session must not take the command of a restarted node for a repeat.
            for node in NODES {
                let (request, value) = (format!("PUT /kv/{letter}-new"), format!("{start} on {node}"));
                until(async |_| cluster.ask(node, &request, &value, DEADLINE).await).await;
                assert_eq!(cluster.send(&format!("GET /kv/{letter}-new"), "").await, value);
            }
        }
        NODES.into_iter().for_each(|id| cluster.kill(id));
    }
    cluster
}

/// The backup of that cluster, from before its last writes and the move of the middle range.
async fn read_backup(golden: &Golden) -> Cluster {
    let cluster = Cluster::new(Path::new(PROGRAM)).await;
    cluster.start(4);
    cluster.run(&["member", "promote", "4"]).await;
    let backup = golden.path("backup");
    cluster.run(&["group", "restore", "--from", backup.to_str().unwrap()]).await;
    has_the_keys(&cluster, golden, 15).await;
    assert_eq!(settled_placement(&cluster, golden.middle).await["voters"], json!([1, 2, 3]));
    assert_eq!(
        settled_placement(&cluster, golden.last).await,
        json!({"voters": [3], "learners": [4], "preferred": null})
    );
    cluster
}

/// The file lists the arguments of the last release, for the commands in which a fleet differs from the server.
#[test]
fn command_lines_of_the_last_release_work() {
    let released = include_str!("golden/commands-0.1.5.txt");
    for line in released.lines() {
        let (path, argument) = line.split_once(": ").unwrap();
        let help = Command::new(PROGRAM).args(path.split(' ').skip(1)).arg("-h").output().unwrap().stdout;
        let help = String::from_utf8(help).unwrap();
        let argument = argument.trim_start_matches(char::is_numeric).trim_end_matches(" needed");
        assert!(help.contains(argument), "`{path}` has no argument `{argument}` any more");
        let usage = help.lines().find(|line| line.starts_with("Usage:")).unwrap();
        let is_released = |option: &str| {
            released
                .lines()
                .any(|line| line.starts_with(&format!("{path}: {option} ")) && line.ends_with(" needed"))
        };
        assert!(usage.split(' ').filter(|word| word.starts_with("--")).all(is_released), "{usage}");
    }
}

/// Starts node 4 in this process.
async fn start_in_process(cluster: &Cluster) -> Fleet<Disk<Tables<Range>>> {
    let builder = Node::builder(4, cluster.data(4), cluster.peer_address(4)).request_timeout(DEADLINE);
    let builder = builder.join_as_learner(cluster.peer_address(1));
    Fleet::start_on_disk(builder, Limits::default(), convert::open).await.unwrap()
}

/// Each of these calls can be repeated.
async fn use_keys_and_placement(fleet: &Fleet<Disk<Tables<Range>>>) -> [Result<(), GroupError>; 5] {
    let set = || range::Command::Set { key: "new".to_owned(), value: Some("value".to_owned()) };
    let (id, key) = (Client::new(7).begin(0).id(), IdempotencyKey::new(None, "key").unwrap());
    [
        fleet.place(FIRST, Placement::copies(3)).await,
        fleet.create_many([101, 102], Placement::voters([1, 2, 3])).await,
        fleet.change_balancing(BalancingChange::MovesMax(1)).await,
        fleet.group(FIRST).propose_for_client(Some(id), set()).await.map(drop),
        fleet.group(FIRST).propose_with_key(key, set()).await.map(drop),
    ]
}

/// Copies a golden directory, and appends the zeroes that its log segments leave out.
fn copy_golden(golden: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(golden).unwrap().map(Result::unwrap) {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_golden(&from, &to);
            continue;
        }
        let bytes = fs::read(&from).unwrap();
        fs::write(&to, &bytes).unwrap();
        if to.extension().is_some_and(|kind| kind == "seg") {
            let size = bytes[SEGMENT_SIZE_AT..][..8].try_into().map(u64::from_le_bytes).unwrap();
            fs::File::options().write(true).open(&to).unwrap().set_len(size).unwrap();
        }
    }
}

/// Each range has the keys with the numbers below `end`. Those with the number 0 were deleted.
async fn has_the_keys(cluster: &Cluster, golden: &Golden, end: u64) {
    for (letter, group) in golden.ranges() {
        assert_eq!(cluster.send(&format!("GET /range/{letter}"), "").await, group.to_string());
        for number in 0..=end {
            let found = cluster.send_or(&format!("GET /kv/{letter}{number}"), "", Some("no_key")).await;
            assert_eq!(found, (1..end).contains(&number).then(|| format!("value of {letter}{number}")));
        }
    }
    assert_eq!(cluster.send_or("GET /kv/z", "", Some("no_group")).await, None);
    let tokens: Value =
        serde_json::from_str(&cluster.send("POST /v1/admin/list-tokens", "{}").await).unwrap();
    assert!(tokens["tokens"].as_array().unwrap().iter().any(|token| token["role"] == "admin"), "{tokens}");
}

/// Waits until a group has reached its placement, and returns it.
async fn settled_placement(cluster: &Cluster, id: u64) -> Value {
    until(async |_| {
        let group: Value =
            serde_json::from_str(&cluster.send(&format!("GET /v1/groups/{id}"), "").await).unwrap();
        if group["is_moving"] == false { Ok(group["placement"].clone()) } else { Err(group.to_string()) }
    })
    .await
}
