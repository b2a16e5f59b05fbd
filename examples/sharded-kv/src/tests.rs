//! The engine, and splits that are interrupted, repeated and concurrent, in a test cluster.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_host::fs;
use quorate_node::fleet::{Placement, StorageEngine as _, check_storage_engine};
use quorate_node::testing::{ManyGroups, Program, TestCluster};
use quorate_node::{Disk, DiskStateMachine as _, Node, Snapshot as _};
use serde_json::json;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::engine::Engine;
use crate::range::{Command, FIRST, PART_PAIRS_MAX, Range, Response};
use crate::snapshot::InMemory;
use crate::store::Store;

fn start(size: u64) -> TestCluster<Disk<Range>, ManyGroups> {
    TestCluster::start(
        1,
        size,
        Program::fleet_on_disk([FIRST], Engine::open).placement(Placement::voters(1..=size)),
    )
}

fn with_store(test: impl AsyncFnOnce(Store)) {
    finish(start(1), test);
}

/// Runs a test on node 1, and compares the replicas and snapshots of all ranges.
fn finish(mut cluster: TestCluster<Disk<Range>, ManyGroups>, test: impl AsyncFnOnce(Store)) {
    cluster.run(1, async |fleet| test(Store::new(fleet.clone())).await);
    cluster.settle_by(|range| snapshot(range)).unwrap();
}

fn snapshot(range: &Range) -> Vec<u8> {
    let mut bytes = Vec::new();
    Range::write_snapshot(&range.view().unwrap(), &mut bytes).unwrap();
    bytes
}

/// Each key gets itself as its value.
async fn fill(store: &Store, keys: &[String]) {
    let written = join_all(keys.iter().map(|key| store.set(key, Some(key.clone())))).await;
    assert!(written.iter().all(Result::is_ok), "{written:?}");
}

async fn check(store: &Store, keys: &[String]) {
    for (key, read) in keys.iter().zip(join_all(keys.iter().map(|key| store.get(key))).await) {
        assert_eq!(read.unwrap().1.as_ref(), Some(key));
    }
}

#[test]
fn a_split_may_be_dropped_at_any_point() {
    with_store(async |store| {
        for polls in 1.. {
            let keys = ["", "a"].map(|suffix| format!("{polls:03}{suffix}"));
            fill(&store, &keys).await;
            let is_complete = polled(polls, store.split(&keys[0])).await;
            // Another node, which knows no range yet.
            let other = Store::new(store.fleet.clone());
            check(&other, &keys).await;
            assert_eq!(other.split(&keys[0]).await.unwrap(), store.get(&keys[1]).await.unwrap().0);
            assert_eq!(store.fleet.groups().len(), 1 + polls, "no group is left over");
            if is_complete {
                return assert!(polls > 5, "a split has more steps");
            }
        }
    });
}

#[test]
fn splits_lose_no_key_under_faults() {
    const KEYS: [&str; 4] = ["b", "d", "a", "c"];
    let program = Program::fleet_on_disk([FIRST], Engine::open).task(async |fleet| {
        for key in KEYS {
            sleep(Duration::from_secs(20)).await;
            let _ = Store::new(fleet.clone()).split(key).await;
        }
    });
    let (mut cluster, keys) = (TestCluster::start(1, 3, program), KEYS.map(str::to_owned));
    cluster.run(1, async |fleet| fill(&Store::new(fleet.clone()), &keys).await);
    cluster.pass_with_faults(Duration::from_secs(180));
    assert!(cluster.groups().len() > 2, "{:?}", cluster.groups());
    finish(cluster, async |store| check(&store, &keys).await);
}

#[test]
fn a_restored_cluster_completes_a_split_from_any_point() {
    let keys: Vec<_> = (0..PART_PAIRS_MAX + 20).map(|number| format!("{number:03}")).collect();
    let mut backups = Vec::new();
    with_store(async |store| {
        fill(&store, &keys).await;
        let (mut split, mut is_complete) = (std::pin::pin!(store.split("005")), false);
        while !is_complete {
            is_complete = polled(1, split.as_mut()).await;
            store.fleet.backup_to("/backup").await.unwrap();
            backups.push(fs::read("/backup").unwrap());
        }
    });
    assert!(backups.len() > 5, "a split has more steps");
    for backup in backups {
        finish(TestCluster::start(1, 1, Program::fleet_on_disk([], Engine::open)), async |store| {
            fs::write("/backup", &backup).unwrap();
            store.fleet.restore("/backup").await.unwrap();
            check(&store, &keys).await;
        });
    }
}

#[test]
fn a_range_splits_although_its_placement_names_a_removed_node() {
    finish(start(2), async |store| {
        store.fleet.place(FIRST, Placement::voters([1]).with_learners([2])).await.unwrap();
        store.fleet.node().force_remove(2).await.unwrap();
        let keys = ["a", "b"].map(str::to_owned);
        fill(&store, &keys).await;
        let group = store.split("b").await.unwrap();
        assert_eq!(store.fleet.placement(group), Some(Placement::voters([1])));
        check(&store, &keys).await;
    });
}

#[test]
fn a_range_without_its_pairs_serves_no_key_and_adopting_them_needs_space() {
    with_store(async |store| {
        let (new, key) = (store.fleet.create(7, Placement::voters([1])).await.unwrap(), || "a".to_owned());
        let cut = store.fleet.group(FIRST).propose(Command::Cut { key: key(), to: 7 }).await;
        let Ok(Response::Splitting(part)) = cut else { panic!("{cut:?}") };
        let (adopt, get) = (Command::Adopt(part), Command::Get { key: key() });
        assert!(matches!(new.propose(get.clone()).await, Ok(Response::Incomplete)));
        assert!(!Range::frees_space(&adopt) && !Range::frees_space(&get));
        new.propose(adopt).await.unwrap();
        assert!(matches!(new.propose(get).await, Ok(Response::Value(None))));
    });
}

#[test]
fn large_ranges_are_halved_and_the_fleet_places_the_halves() {
    with_store(async |store| {
        store.fleet.place(FIRST, Placement::copies(1)).await.unwrap();
        let keys: Vec<_> = (0..16).map(|number| format!("{number:05}")).collect();
        fill(&store, &keys).await;
        timeout(Duration::from_secs(10), store.clone().split_large_ranges(40)).await.unwrap_err();
        assert_eq!(store.fleet.groups().len(), 4);
        for group in store.fleet.groups() {
            assert_eq!(store.fleet.group(group).status().await.unwrap().snapshot_bytes, 40);
            assert_eq!(store.fleet.placement(group).unwrap().copies, Some(1));
        }
        check(&store, &keys).await;
    });
}

fn set(key: &str, value: Option<&str>) -> Command {
    Command::Set { key: key.to_owned(), value: value.map(str::to_owned) }
}

#[test]
fn the_engine_passes_the_suite() {
    let release = |upto: &str| Command::Release { to: 7, upto: Some(upto.to_owned()) };
    let commands =
        ["", "a", "b", "c", "d", "e"].map(|key| set(key, Some(&key.repeat(2000)))).into_iter().chain([
            set("d", None),
            Command::Cut { key: "b".to_owned(), to: 7 },
            release("b"),
            Command::Get { key: "c".to_owned() },
            release("e"),
            set("a", Some("small")),
            set(&"a".repeat(70_000), None),
            Command::Get { key: "a".repeat(70_000) },
        ]);
    check_storage_engine(Engine::open, commands).unwrap();
}

#[tokio::test]
async fn the_same_state_runs_as_a_single_node() {
    let folder = TempDir::new().unwrap();
    for before in [None, Some("red")] {
        let builder = Node::builder(1, folder.path(), "127.0.0.1:0").bootstrap();
        let node = builder.start_on_disk(|folder| Ok(Engine::open(folder)?.state(0, FIRST))).await.unwrap();
        let found = node.read(|range| range.view()?.get("apple")).await.unwrap().unwrap();
        assert!(matches!(found, Response::Value(value) if value.as_deref() == before));
        node.propose(set("apple", Some("red"))).await.unwrap();
        node.shutdown().await;
    }
}

#[test]
fn snapshots_are_exchanged_with_a_range_in_memory() {
    let leaving = json!({"to": 300, "start": "m", "later": {"x": 5}, "pairs": {"n": "2"}, "is_last": false});
    let pairs = json!({"b": "1".repeat(600_000), "c": ""});
    let old = json!({"start": "b", "pairs": pairs, "later": {"x": 5, "y": 4}, "leaving": leaving});
    let (folder, mut bytes) = (TempDir::new().unwrap(), Vec::new());
    InMemory::write_snapshot(serde_json::from_value(old.clone()).unwrap(), &mut bytes).unwrap();
    let engine = Engine::open(folder.path()).unwrap();
    // The second slot reads what the first one wrote.
    for slot in [1, 2] {
        let range = engine.state(slot, 9);
        range.read_snapshot(&mut &*bytes).unwrap();
        assert_eq!(engine.bytes(slot).unwrap(), 600_004);
        bytes = snapshot(&range);
        assert!(json!(InMemory::default().read_snapshot(&mut &*bytes).unwrap()) == old);
    }
    engine.state(3, 9).read_snapshot(&mut &bytes[..bytes.len() - 1]).unwrap_err();
}

/// Drops a future after it was polled this often. Returns whether it is complete.
async fn polled(mut polls: usize, future: impl Future) -> bool {
    let mut future = std::pin::pin!(future);
    std::future::poll_fn(|context| {
        polls -= 1;
        match future.as_mut().poll(context) {
            std::task::Poll::Pending if polls == 0 => false.into(),
            poll => poll.map(|_| true),
        }
    })
    .await
}

#[test]
fn concurrent_splits_move_many_parts() {
    with_store(async |store| {
        let keys: Vec<_> = (0..2 * PART_PAIRS_MAX + 20).map(|number| format!("{number:03}")).collect();
        fill(&store, &keys).await;
        let splits = join_all(["005", "200", "005", "zzz", ""].map(|key| store.split(key)));
        let groups = timeout(Duration::from_secs(60), splits).await.unwrap();
        assert_eq!((&groups[0], &groups[4]), (&groups[2], &Ok(FIRST)));
        assert_eq!(store.fleet.groups().len(), 4);
        check(&Store::new(store.fleet.clone()), &keys).await;
    });
}

#[test]
fn a_late_copy_of_a_part_undoes_no_write() {
    with_store(async |store| {
        fill(&store, &["b".to_owned(), "c".to_owned()]).await;
        let cut = store.fleet.group(FIRST).propose(Command::Cut { key: "a".to_owned(), to: 99 }).await;
        let Ok(Response::Splitting(part)) = cut else { panic!("{cut:?}") };
        store.set("b", Some("new".to_owned())).await.unwrap();
        store.set("c", None).await.unwrap();
        store.fleet.group(99).propose(Command::Adopt(part)).await.unwrap();
        assert_eq!(store.get("b").await, Ok((99, Some("new".to_owned()))));
        assert_eq!(store.get("c").await, Ok((99, None)));
    });
}
