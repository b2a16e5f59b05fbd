//! Fleets of older versions: their data directories, backups and command lines, and clusters that are upgraded node by node.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_node::fleet::{BalancingChange, Fleet, GroupError, Limits, Placement};
use quorate_node::sessions::Client;
use quorate_node::{Disk, IdempotencyKey, Node};
use serde_json::{Value, json};

use crate::cluster::{Cluster, DEADLINE, NODES, PROGRAM, until};
use crate::engine::Engine;
use crate::range::{self, FIRST, Range};
use crate::{Change, Run};

/// The program of an older version; `cargo xtask upgrade` builds and sets it. Without it, the cluster is restarted node by node with
/// the same program.
const OLDER: &str = "QUORATE_OLDER_FLEET";

/// Offset of the file size in the header of a log segment.
const SEGMENT_SIZE_AT: usize = 64;

/// The first letter of the keys of each range in the golden data, with its group. Group 13, from `z` on, was removed.
const RANGES: [(char, u64); 3] = [('a', 0), ('h', 21), ('p', 17)];

/// Node 4 runs in this process, because the example never raises the version.
#[tokio::test]
async fn a_cluster_is_upgraded_before_its_version_rises() {
    let older = std::env::var(OLDER).ok();
    let run = Run::start(Path::new(older.as_deref().unwrap_or(PROGRAM))).await;
    let cluster = &run.cluster;
    let fleet = start_in_process(cluster).await;
    let raise = async || fleet.node().raise_cluster_version().await.map_err(|error| error.to_string());
    let says = |text: String, part| if text.contains(part) { Ok(()) } else { Err(text) };
    cluster.program.replace(PROGRAM.into());
    for id in (1..=3).filter(|_| older.is_some()) {
        until(async |_| says(raise().await.unwrap_err(), "reads cluster version 3")).await;
        cluster.terminate(id).await;
        cluster.start(id);
        until(async |_| cluster.ask(id, "GET /readyz", "", DEADLINE).await).await;
    }
    until(async |_| raise().await).await;
    if let Some(older) = older {
        cluster.terminate(3).await;
        cluster.program.replace(older.into());
        cluster.start(3);
        let log = || fs::read_to_string(cluster.data(3).with_extension("log")).unwrap();
        until(async |_| says(log(), "start the node with the program of the other members")).await;
    }
    fleet.abort().await;
}

/// After each restart, a range splits and another one moves, so both builds exchange changes of the catalog, entries and snapshots.
#[tokio::test]
async fn a_cluster_is_upgraded_node_by_node_and_back() {
    let older = std::env::var_os(OLDER).map(PathBuf::from);
    let run = Run::start(older.as_deref().unwrap_or(Path::new(PROGRAM))).await;
    let operator = async {
        run.cluster.start(4);
        run.change(Change::Split(5000), 0).await;
        // The snapshot of the range that moves gets two parts. The repeated writes make sure that it has all keys.
        let (large, value) = ((0..40).map(|number| format!("/kv/5001-large-{number}")), "x".repeat(15_000));
        for path in large.clone().cycle().take(90) {
            run.cluster.send(&format!("PUT {path}"), &value).await;
        }
        let restarts = [Path::new(PROGRAM)]
            .into_iter()
            .chain(older.as_deref())
            .flat_map(|program| NODES.map(|id| (program, id)));
        for (step, (program, id)) in restarts.enumerate() {
            println!("node {id} restarts with {}", program.display());
            if program != Path::new(PROGRAM) {
                move_ranges_away(&run, id, step).await;
            }
            run.cluster.terminate(id).await;
            run.writes(30).await;
            run.cluster.program.replace(program.to_owned());
            run.cluster.start(id);
            until(async |_| run.cluster.ask(id, "GET /readyz", "", DEADLINE).await).await;
            run.change(Change::Split(5500 + 500 * step as u64), step).await;
            run.change(Change::Move { range: 5000, without: id % NODES.len() + 1, leader: id }, step).await;
            run.wait_for(&NODES, "ill_count", 0).await;
        }
        for path in large {
            assert!(run.cluster.send(&format!("GET {path}"), "").await == value);
        }
    };
    run.write_during(operator).await;
}

/// Up to 0.1.3, the example cannot read ranges on disk. So a node goes back only with its catalog and its logs, and receives ranges later.
async fn move_ranges_away(run: &Run, id: usize, step: usize) {
    for range in (0..=step as u64).map(|split| 5000 + 500 * split).chain([0]) {
        run.change(Change::Move { range, without: id, leader: id % NODES.len() + 1 }, step).await;
    }
    until(async |_| {
        let mut files =
            run.cluster.data(id).join("groups").read_dir().unwrap().map(|file| file.unwrap().path());
        let left = files.find(|file| file.extension().is_some_and(|kind| kind == "snap"));
        left.map_or(Ok(()), |file| Err(format!("{} is left", file.display())))
    })
    .await;
}

/// Node 4 runs in this process, because the example does not use these features.
#[tokio::test]
async fn a_cluster_is_upgraded_while_it_uses_keys_and_automatic_placement() {
    let older = std::env::var(OLDER).ok();
    let run = Run::start(Path::new(older.as_deref().unwrap_or(PROGRAM))).await;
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
    cluster.send("PUT /kv/new", "later").await;
    cluster.program.replace(PROGRAM.into());
    for id in (1..=3).filter(|_| older.is_some()) {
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
    fleet.abort().await;
}

#[tokio::test]
async fn the_data_and_the_backup_of_0_1_2_are_read() {
    read_data("0.1.2").await;
    read_backup("0.1.2").await;
}

/// This cluster also has groups that it places itself, a token for one group, request ids and idempotency keys. Its wall clocks were 100
/// years ahead and its boot id was random, so that the keys never expire in a test. The program of node 4 had an additional route for the
/// requests with ids and keys.
#[tokio::test]
async fn the_data_and_the_backup_of_0_1_3_are_read() {
    let cluster = read_data("0.1.3").await;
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
        assert!(tokens.contains("groups:17"), "{tokens}");
    };
    has_copies_and_token(cluster).await;
    has_copies_and_token(read_backup("0.1.3").await).await;
}

/// Four nodes were killed. The catalog and each range have a snapshot with sessions, and later entries in the log. Group 21 was
/// moving to node 4, which was down. The cluster has an access token. Returns the cluster, stopped.
async fn read_data(release: &str) -> Cluster {
    let cluster = Cluster::stopped();
    for id in NODES {
        copy_golden(&golden(&format!("data-{release}/node-{id}")), &cluster.data(id));
    }
    // The second start reads what the first one has changed.
    for start in ["first", "second"] {
        NODES.into_iter().for_each(|id| cluster.start(id));
        has_the_keys(&cluster, 18).await;
        let placements = [
            json!({"voters": [1, 2, 3], "learners": [], "preferred": 1}),
            json!({"voters": [2, 3, 4], "learners": [], "preferred": 2}),
            json!({"voters": [3], "learners": [4], "preferred": null}),
        ];
        for ((letter, id), placement) in RANGES.into_iter().zip(placements) {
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

/// The backup of that cluster, from before its last writes and the move of group 21.
async fn read_backup(release: &str) -> Cluster {
    let cluster = Cluster::new(Path::new(PROGRAM)).await;
    cluster.start(4);
    cluster.run(&["member", "promote", "4"]).await;
    let backup = golden(&format!("data-{release}/backup"));
    cluster.run(&["group", "restore", "--from", backup.to_str().unwrap()]).await;
    has_the_keys(&cluster, 15).await;
    assert_eq!(settled_placement(&cluster, 21).await["voters"], json!([1, 2, 3]));
    assert_eq!(
        settled_placement(&cluster, 17).await,
        json!({"voters": [3], "learners": [4], "preferred": null})
    );
    cluster
}

/// Each file lists the arguments of the commands in which a fleet differs from the server. It is never edited.
#[test]
fn command_lines_of_releases_work() {
    accepts_all_of(include_str!("golden/commands-0.1.2.txt"));
    accepts_all_of(include_str!("golden/commands-0.1.3.txt"));
}

fn accepts_all_of(released: &str) {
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
async fn start_in_process(cluster: &Cluster) -> Fleet<Disk<Range>> {
    let builder = Node::builder(4, cluster.data(4), cluster.peer_address(4)).request_timeout(DEADLINE);
    let builder = builder.join_as_learner(cluster.peer_address(1));
    Fleet::start_on_disk(builder, Limits::default(), Engine::open).await.unwrap()
}

/// Each of these calls can be repeated.
async fn use_keys_and_placement(fleet: &Fleet<Disk<Range>>) -> [Result<(), GroupError>; 5] {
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

fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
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
async fn has_the_keys(cluster: &Cluster, end: u64) {
    for (letter, group) in RANGES {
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
