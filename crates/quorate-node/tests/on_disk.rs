//! Nodes whose state is in a storage engine on disk.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_host::fs;
use quorate_node::disk::has_state_on_disk;
use quorate_node::recovery::{BackupError, inspect, recover, recover_on_disk, restore, restore_on_disk};
use quorate_node::{Builder, Failed, Node, NodeId, StartError, StateMachine, StopReason};

use crate::common::book::{Book, OnDisk, add, cut_power, start, words};
use crate::common::{DEADLINE, Place, Words, numbered, refused, text_of, until, within, world};

/// The folder of the state of a node.
pub(crate) fn state_of(place: &Place, id: NodeId) -> PathBuf {
    let states = fs::list(place.dir(id).join("state")).unwrap().into_iter();
    let is_whole = |path: &PathBuf| fs::is_dir(path) && fs::exists(path.with_extension("whole"));
    let whole: Vec<PathBuf> = states.map(|entry| entry.path).filter(is_whole).collect();
    assert_eq!(whole.len(), 1, "{whole:?}");
    whole[0].clone()
}

pub(crate) async fn cluster(place: &Place, size: NodeId) -> Vec<OnDisk> {
    let applied = Arc::default();
    let first = start(place.builder(1).bootstrap(), &applied).await;
    let mut nodes = vec![first.clone()];
    for id in 2..=size {
        nodes.push(start(place.builder(id).join(place.addr(1)), &applied).await);
        within(first.promote_within(id, DEADLINE)).await.unwrap();
    }
    nodes
}

async fn stop(nodes: &[OnDisk]) {
    for node in nodes {
        within(node.abort()).await;
    }
}

#[tokio::test(crate = "world")]
async fn after_a_restart_only_what_is_missing_is_applied() {
    let place = Place::new();
    let nodes = cluster(&place, 3).await;
    let mut all = add(&nodes[1], numbered("w", 30)).await;
    for node in &nodes {
        assert_eq!(words(node).await, all);
    }
    stop(&nodes).await;
    let applied = [(); 3].map(|()| Arc::new(AtomicU64::new(0)));
    let mut nodes = Vec::new();
    for (id, applied) in (1..).zip(&applied) {
        nodes.push(start(place.builder(id), applied).await);
    }
    all.append(&mut add(&nodes[2], numbered("later", 2)).await);
    for (node, applied) in nodes.iter().zip(&applied) {
        assert_eq!(words(node).await, all);
        assert_eq!(applied.load(Ordering::Relaxed), 2);
    }
}

/// Otherwise its threads would go on, and another node could not open it.
#[tokio::test(crate = "world")]
async fn a_stopped_node_closes_its_state() {
    let (place, applied) = (Place::new(), Arc::default());
    let node = start(place.builder(1).bootstrap(), &applied).await;
    add(&node, numbered("w", 3)).await;
    within(node.shutdown()).await;
    drop(node);
    until(|| Arc::strong_count(&applied) == 1).await;
}

#[tokio::test(crate = "world")]
async fn a_power_failure_loses_nothing_that_was_acknowledged() {
    let place = Place::new();
    let mut all = BTreeSet::new();
    let mut node = cluster(&place, 1).await.remove(0);
    for round in 0..3 {
        all.append(&mut add(&node, numbered(&format!("{round}/synced"), 10)).await);
        within(node.snapshot()).await.unwrap();
        all.append(&mut add(&node, numbered(&format!("{round}/lost"), 10)).await);
        stop(&[node]).await;
        cut_power(&state_of(&place, 1));
        let applied = Arc::default();
        node = start(place.builder(1), &applied).await;
        assert_eq!(words(&node).await, all);
        assert_eq!(applied.load(Ordering::Relaxed), 10, "what the store has lost");
    }
}

#[tokio::test(crate = "world")]
async fn a_slow_store_reads_ahead() {
    let place = Place::new();
    let node = cluster(&place, 1).await.remove(0);
    assert_eq!(node.read_stale(|book| book.read_ahead.load(Ordering::Relaxed)), 0);
    world::machine().set_sync_time(state_of(&place, 1), Duration::from_millis(5));
    // One slow command says little about the disk.
    within(async {
        while node.read_stale(|book| book.read_ahead.load(Ordering::Relaxed)) == 0 {
            node.propose("slow".to_owned()).await.unwrap();
        }
    })
    .await;
    let many = within(node.propose_many(numbered("w", 100).collect())).await;
    assert!(many.iter().all(Result::is_ok));
    assert!(node.read_stale(|book| book.read_ahead.load(Ordering::Relaxed)) > 0);
}

/// Three nodes in memory, whose logs begin after a snapshot. Returns their words.
pub(crate) async fn with_short_logs(place: &Place) -> BTreeSet<String> {
    let nodes = place.cluster_of(3, |builder| builder.snapshot_every(20).snapshot_keep(5)).await;
    let all = crate::common::add(&nodes[0], numbered("in memory", 50)).await;
    for node in &nodes {
        assert_eq!(crate::common::words(node).await, all);
        within(node.snapshot()).await.unwrap();
        until(|| node.status().purged.is_some()).await;
    }
    for node in nodes {
        within(node.abort()).await;
    }
    all
}

#[tokio::test(crate = "world")]
async fn nodes_move_from_memory_to_disk_one_by_one_and_send_their_state() {
    let place = Place::new();
    let mut all = with_short_logs(&place).await;
    let applied = Arc::default();
    let mut on_disk = start(place.builder(1), &applied).await;
    restore(crate::common::backup_before_conversion(&place.dir(1)), place.dir(7), 7, Words::default())
        .unwrap();
    assert_eq!(crate::common::words(&place.restart(7).await).await, all);

    let in_memory = [place.restart(2).await, place.restart(3).await];
    all.append(&mut add(&on_disk, numbered("mixed", 5)).await);
    for node in &in_memory {
        assert_eq!(crate::common::words(node).await, all);
    }
    assert_eq!(words(&on_disk).await, all);
    assert!(applied.load(Ordering::Relaxed) < 50, "the snapshot was read");
    // Node 2 fetches the whole state from the storage engine of node 1.
    within(on_disk.transfer_leader(1)).await.unwrap();
    within(in_memory[0].abort()).await;
    fs::remove_dir_all(place.dir(2)).unwrap();
    within(on_disk.remove(2)).await.unwrap();
    let fourth = start(place.builder(4).join(place.addr(1)), &applied).await;
    assert_eq!(words(&fourth).await, all);
    let fifth = place.start(place.builder(5).join(place.addr(1))).await;
    assert_eq!(crate::common::words(&fifth).await, all);
    stop(&[on_disk, fourth]).await;
    assert_eq!(fs::list(place.dir(1).join("snapshots")).unwrap().len(), 0);
    on_disk = start(place.builder(1), &applied).await;
    let fourth = start(place.builder(4), &applied).await;
    all.append(&mut add(&fourth, numbered("again", 5)).await);
    assert_eq!(words(&on_disk).await, all);
}

/// Stops a node until the log of the leader begins after its last entry. Returns the node that `start` starts.
async fn lag<S: StateMachine>(
    leader: &Node<Words>,
    node: Node<S>,
    start: impl AsyncFn() -> Node<S>,
) -> Node<S> {
    within(node.abort()).await;
    for round in 0.. {
        // Only this node has a short log.
        within(leader.transfer_leader(1)).await.unwrap();
        crate::common::add(leader, numbered(&format!("{round} later"), 20)).await;
        within(leader.snapshot()).await.unwrap();
        let node = start().await;
        within(node.read(|_| ())).await.unwrap();
        let received = node.peer_counters().snapshot_bytes_received;
        if received > 0 {
            assert!(received < 100_000, "{received} bytes were sent");
            return node;
        }
        within(node.abort()).await;
    }
    unreachable!()
}

#[tokio::test(crate = "world")]
async fn a_member_that_lags_receives_only_what_has_changed() {
    let (place, applied) = (Place::new(), Arc::default());
    let builder = |id| place.builder(id).snapshot_every(10).snapshot_keep(0);
    let first = place.start(builder(1).bootstrap()).await;
    let in_memory = place.start(builder(2).join(place.addr(1))).await;
    let on_disk = start(builder(3).join(place.addr(1)), &applied).await;
    // 1.5 MB without repetitions.
    let text = |number: u32| {
        let part = |at: u32| format!("{:08x}", crc32c::crc32c(&[number, at].map(u32::to_le_bytes).concat()));
        (0..3000).map(part).collect()
    };
    let all = crate::common::add(&first, (0..60).map(text)).await;
    assert!(words(&on_disk).await == all && crate::common::words(&in_memory).await == all);
    within(in_memory.snapshot()).await.unwrap();
    let in_memory = lag(&first, in_memory, async || place.start(builder(2)).await).await;
    let on_disk = lag(&first, on_disk, async || start(builder(3), &applied).await).await;
    let all = crate::common::words(&first).await;
    assert!(words(&on_disk).await == all && crate::common::words(&in_memory).await == all);
}

#[tokio::test(crate = "world")]
async fn a_lost_damaged_or_outdated_state_is_fetched_from_the_others() {
    let place = Place::new();
    let mut all = with_short_logs(&place).await;
    let applied = Arc::default();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start(place.builder(id), &applied).await);
    }
    let old = place.dir(0);
    crate::common::copy(&state_of(&place, 3), &old);
    let damages: [(&str, &dyn Fn(&Path)); 5] = [
        ("empty folder", &|state| empty(state.parent().unwrap())),
        ("removed", &|state| fs::remove_dir_all(state.parent().unwrap()).unwrap()),
        ("emptied", &|state| fs::remove_file(state.join("pages")).unwrap()),
        ("damaged", &|state| fs::write(state.join("pages"), [0xff; 99]).unwrap()),
        ("without folder", &|state| fs::remove_dir_all(state).unwrap()),
    ];
    for (name, damage) in damages {
        within(nodes[2].abort()).await;
        damage(&state_of(&place, 3));
        all.append(&mut add(&nodes[0], numbered(name, 3)).await);
        let in_memory = refused(place.builder(3)).await;
        assert!(matches!(in_memory, StartError::StateOnDisk { .. }), "{name}: {in_memory}");
        assert!(has_state_on_disk(place.dir(3)), "{name}");
        nodes[2] = start(place.builder(3), &applied).await;
        assert_eq!(words(&nodes[2]).await, all, "{name}");
    }
}

#[tokio::test(crate = "world")]
async fn a_state_that_only_one_node_has_is_not_replaced_by_an_empty_one() {
    let place = Place::new();
    let node = place.start(place.builder(1).snapshot_every(20).snapshot_keep(5).bootstrap()).await;
    crate::common::add(&node, numbered("w", 50)).await;
    within(node.snapshot()).await.unwrap();
    until(|| node.status().purged.is_some()).await;
    within(node.abort()).await;
    let node = start(place.builder(1), &Arc::default()).await;
    stop(&[node]).await;
    let in_memory = refused(place.builder(1)).await;
    assert!(matches!(in_memory, StartError::StateOnDisk { .. }), "{in_memory}");
    let pages = state_of(&place, 1).join("pages");
    let intact = fs::read(&pages).unwrap();
    fs::write(&pages, "?").unwrap();
    let refused = refused_on_disk(place.builder(1)).await;
    assert!(matches!(refused, StartError::State { .. }), "{refused}");
    fs::write(&pages, intact).unwrap();
    assert_eq!(words(&start(place.builder(1), &Arc::default()).await).await.len(), 50);
}

fn empty(folder: &Path) {
    fs::remove_dir_all(folder).unwrap();
    fs::create_dir(folder).unwrap();
}

#[tokio::test(crate = "world")]
async fn a_log_only_node_votes_and_is_no_reason_to_give_up_a_state() {
    let (place, applied) = (Place::new(), Arc::default());
    let first = cluster(&place, 1).await.remove(0);
    let second = start(place.builder(2).log_only().join(place.addr(1)), &applied).await;
    within(first.promote_within(2, DEADLINE)).await.unwrap();
    let mut all = add(&first, numbered("w", 3)).await;
    stop(&[second]).await;
    let second = start(place.builder(2), &applied).await;
    all.append(&mut add(&first, numbered("later", 3)).await);
    assert!(second.is_log_only() && second.read_stale(|book| book.words().is_empty()));
    assert_eq!(applied.load(Ordering::Relaxed), 0);

    let voters = place.dir(1).join("voters");
    until(|| text_of(&voters) == "2 log-only\n").await;
    stop(&[first]).await;
    let pages = state_of(&place, 1).join("pages");
    let intact = fs::read(&pages).unwrap();
    fs::write(&pages, "?").unwrap();
    let damaged = refused_on_disk(place.builder(1)).await;
    assert!(matches!(damaged, StartError::State { .. }), "{damaged}");
    fs::write(&pages, intact).unwrap();
    // Its disk is not mounted.
    let (state, away) = (place.dir(1).join("state"), place.dir(0));
    fs::rename(&state, &away).unwrap();
    fs::create_dir(&state).unwrap();
    let missing = refused_on_disk(place.builder(1)).await;
    assert!(matches!(missing, StartError::PartMissing { .. }), "{missing}");
    fs::rename(&away, &state).unwrap();
    assert_eq!(words(&start(place.builder(1), &applied).await).await, all);
}

async fn refused_on_disk(builder: Builder) -> StartError {
    within(builder.start_on_disk(open)).await.expect_err("it must not start")
}

#[tokio::test(crate = "world")]
async fn a_command_that_fails_stops_the_node_and_leaves_nothing_behind() {
    for fails in ["fail", "panic"] {
        let place = Place::new();
        let node = cluster(&place, 1).await.remove(0);
        let all = add(&node, numbered("w", 3)).await;
        within(node.propose(fails.to_owned())).await.unwrap_err();
        let reason = within(node.stopped()).await;
        assert!(reason.to_string().contains(&format!("asked to {fails}")), "{reason}");
        let entry = match &reason {
            StopReason::CannotApply { entry, .. } if fails == "panic" => *entry,
            // The storage engine of this node may be at fault, so the error does not advise to skip the entry.
            StopReason::Fatal { cause } if fails == "fail" => {
                let name = cause.split("log entry ").nth(1).unwrap().split(' ').next().unwrap();
                name.parse().unwrap()
            }
            _ => panic!("{reason}"),
        };
        let error = refused_on_disk(place.builder(1)).await;
        assert_eq!(error, StartError::Stopped(reason.clone()));
        let node = start(place.builder(1).skip_entry(entry), &Arc::default()).await;
        assert_eq!(words(&node).await, all);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_a_state_on_disk_is_restored_on_disk_and_in_memory() {
    let place = Place::new();
    let (nodes, file) = (cluster(&place, 3).await, place.dir(0).with_extension("backup"));
    let mut all = add(&nodes[0], numbered("w", 20)).await;
    for node in &nodes {
        let info = within(node.backup_to(&file)).await.unwrap();
        assert_eq!(info.members.len(), 3);
    }
    add(&nodes[0], numbered("later", 3)).await;
    stop(&nodes).await;
    restore(&file, place.dir(5), 5, Words::default()).unwrap();
    assert_eq!(crate::common::words(&place.restart(5).await).await, all);

    restore_on_disk(&file, place.dir(6), 6, open).unwrap();
    all.insert("restored after true".to_owned());
    let applied = Arc::default();
    let restored = start(place.builder(6), &applied).await;
    assert_eq!(words(&restored).await, all);
    assert_eq!(applied.load(Ordering::Relaxed), 0);
    let joined = start(place.builder(7).join(place.addr(6)), &applied).await;
    all.append(&mut add(&joined, numbered("after", 3)).await);
    assert_eq!(words(&restored).await, all);

    fs::write(&file, b"text".repeat(2000)).unwrap();
    let damaged = restore_on_disk(&file, place.dir(4), 4, open).unwrap_err();
    assert!(matches!(damaged, BackupError::Damaged { .. }), "{damaged}");
    assert!(!fs::exists(place.dir(4)));
}

#[tokio::test(crate = "world")]
async fn a_survivor_on_disk_goes_on_without_the_majority() {
    let place = Place::new();
    let nodes = cluster(&place, 3).await;
    let mut all = add(&nodes[0], numbered("w", 20)).await;
    within(nodes[1].snapshot()).await.unwrap();
    all.append(&mut add(&nodes[0], numbered("later", 5)).await);
    assert_eq!(words(&nodes[1]).await, all);
    stop(&nodes).await;
    let survivors = [1, 3].map(|id| inspect(place.dir(id)).unwrap());
    assert_eq!((survivors[0].voters.len(), survivors[0].id), (3, 1));
    let in_memory = recover(place.dir(2), &survivors, 0, Words::default()).unwrap_err();
    assert!(in_memory.to_string().contains("start_on_disk"), "{in_memory}");
    let result = recover_on_disk(place.dir(2), &survivors, 0, open).unwrap();
    assert_eq!(recover_on_disk(place.dir(2), &survivors, 0, open).unwrap(), result);
    all.insert("restored after true".to_owned());
    let node = start(place.builder(2), &Arc::default()).await;
    assert_eq!((words(&node).await, node.cluster_id()), (all, Some(result.cluster_id)));
    assert_eq!(within(node.fetch_members()).await.unwrap().members.len(), 1);
}

fn open(dir: &Path) -> Result<Book, Failed> {
    Book::open(dir, &Arc::default())
}

/// The state on disk would lose a field of the snapshot, or fails at the command that follows it.
#[tokio::test(crate = "world")]
async fn a_move_to_disk_that_fails_leaves_the_state_in_memory() {
    async fn fails_with<S: StateMachine<Command = String> + Default>(word: &str, cause: &str) {
        let place = Place::new();
        let node = place.builder(1).bootstrap().start(S::default()).await.unwrap();
        node.propose_many(vec!["twice".to_owned(); 2]).await;
        node.snapshot().await.unwrap();
        assert!(node.propose(word.to_owned()).await.is_ok());
        node.shutdown().await;

        let open = |dir: &Path| {
            Book::open(dir, &Arc::default()).inspect(|book| book.is_rotten.store(true, Ordering::Relaxed))
        };
        let error = place.builder(1).start_on_disk(open).await.unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
        assert!(!has_state_on_disk(place.dir(1)));
        let node = place.builder(1).start(S::default()).await.unwrap();
        node.read(|_| ()).await.unwrap();
        assert!(node.status().snapshot.is_some() && node.divergences().is_empty());
        node.shutdown().await;
    }

    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct List(Vec<String>);
    impl StateMachine for List {
        type Command = String;
        type Response = ();
        fn apply(&mut self, _: u64, word: String) {
            self.0.push(word);
        }
    }
    fails_with::<List>("word", "decoding loses").await;
    fails_with::<Words>("fail", "asked to fail").await;
    fails_with::<Words>("rotten", "a rotten page").await;
}
