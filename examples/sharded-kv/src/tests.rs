//! Splits that are interrupted, repeated and concurrent, in a test cluster.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_host::fs;
use quorate_node::fleet::{Fleet, Placement};
use quorate_node::testing::{ManyGroups, Program, TestCluster};
use quorate_node::{Node, StateMachine as _};
use tokio::time::{sleep, timeout};

use crate::range::{Command, FIRST, PART_PAIRS_MAX, Range, Response};
use crate::store::Store;

fn start(size: u64) -> TestCluster<Range, ManyGroups> {
    TestCluster::start(1, size, Program::fleet([FIRST], Range::new).placement(Placement::voters(1..=size)))
}

fn with_store(test: impl AsyncFnOnce(Store)) {
    finish(start(1), test);
}

/// Runs a test on node 1, and compares the replicas and snapshots of all ranges.
fn finish(mut cluster: TestCluster<Range, ManyGroups>, test: impl AsyncFnOnce(Store)) {
    cluster.run(1, async |fleet| test(Store::new(fleet.clone())).await);
    cluster.settle().unwrap();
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
    let program = Program::fleet([FIRST], Range::new).task(async |fleet| {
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
    with_store(async |store| {
        let keys: Vec<_> = (0..PART_PAIRS_MAX + 20).map(|number| format!("{number:03}")).collect();
        fill(&store, &keys).await;
        let mut split = std::pin::pin!(store.split("005"));
        for step in 1.. {
            let is_complete = polled(1, split.as_mut()).await;
            store.fleet.backup_to("/backup").await.unwrap();
            // A second cluster on the simulated machine of node 1.
            let builder = Node::builder(1, "/restored", "10.0.0.1:7501").insecure_peers().bootstrap();
            let fleet = Fleet::start(builder, Range::new).await.unwrap();
            fleet.restore("/backup").await.unwrap();
            check(&Store::new(fleet.clone()), &keys).await;
            fleet.shutdown().await;
            fs::remove_dir_all("/restored").unwrap();
            if is_complete {
                return assert!(step > 5, "a split has more steps");
            }
        }
    });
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
    let (mut old, mut new, key) = (Range::new(FIRST), Range::new(7), || "a".to_owned());
    let Response::Splitting(part) = old.apply(1, Command::Cut { key: key(), to: 7 }) else { panic!() };
    assert!(matches!(new.get("a"), Response::Incomplete));
    let adopt = Command::Adopt(part);
    assert!(!Range::frees_space(&adopt) && !Range::frees_space(&Command::Get { key: key() }));
    new.apply(1, adopt);
    assert!(matches!(new.get("a"), Response::Value(None)));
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
