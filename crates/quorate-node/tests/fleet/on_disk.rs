//! Groups whose states share a storage engine. Crashes at every step are left to the cluster checker.

use quorate_node::errors::NotAccepted;
use quorate_node::events::FeedError;
use quorate_node::fleet::Group;
use quorate_node::recovery::BackupInfo;
use quorate_node::sessions::Client;
use quorate_node::{Disk, DiskStateMachine as _, IdempotencyKey, ProposeError, StartError, StopReason};

use super::skip::named;
use super::*;
use crate::common::copy;
use crate::common::engine::{Change, Controls, Map, StoredMap, Switch, append};

type OnDisk = Fleet<Disk<StoredMap>>;

/// Up to three nodes. Only node 1 votes in the catalog.
struct Nodes {
    place: Place,
    engines: [Controls; 3],
    limits: Limits,
}

impl Nodes {
    fn new() -> Self {
        Self { place: Place::for_long_waits(), engines: Default::default(), limits: Limits::default() }
    }

    fn engine(&self, id: NodeId) -> &Controls {
        &self.engines[id as usize - 1]
    }

    fn folder(&self, id: NodeId) -> std::path::PathBuf {
        self.place.dir(id).join("groups/state")
    }

    fn builder(&self, id: NodeId) -> Builder {
        let builder = self.place.builder(id).snapshot_every(8).snapshot_keep(0).verify_every(None);
        if id == 1 { builder.bootstrap() } else { builder.join_as_learner(self.place.addr(1)) }
    }

    async fn try_start(&self, id: NodeId) -> Result<OnDisk, StartError> {
        Box::pin(Fleet::start_on_disk(self.builder(id), self.limits, self.engine(id).opener())).await
    }

    async fn start(&self, id: NodeId) -> OnDisk {
        within(self.try_start(id)).await.unwrap()
    }

    async fn restart(&self, fleet: &OnDisk) -> OnDisk {
        fleet.abort().await;
        self.start(fleet.node().status().id).await
    }

    /// Nodes 1 to `N`, with group 1 on all of them. Its text is "a", and each node has marked its slot.
    async fn with_group<const N: usize>(&self) -> [OnDisk; N] {
        let mut all = Vec::new();
        for id in 1..=N as NodeId {
            all.push(self.start(id).await);
        }
        all[0].create(1, Placement::voters(1..=N as NodeId).preferring(1)).await.unwrap();
        replica(&all[0], 1, |status| status.leader == Some(1)).await;
        add(&all[0], "a").await;
        for fleet in &all {
            checkpoint(fleet).await;
        }
        all.try_into().ok().unwrap()
    }

    async fn until_slots(&self, id: NodeId, count: usize) {
        eventually(async || self.engine(id).slots(), |slots| slots.len() == count).await;
    }
}

/// Adds to the text of group 1, and returns the index.
async fn add(fleet: &OnDisk, text: &str) -> u64 {
    fleet.group(1).propose(append("text", text)).await.unwrap()
}

async fn text(fleet: &OnDisk) -> String {
    fleet.group(1).read(|map| map.get("text")).await.unwrap()
}

/// Waits until a replica that is being replaced has this text.
async fn until_text(fleet: &OnDisk, expected: &str) {
    let read = async || fleet.group(1).read(|map| map.get("text")).await;
    _ = eventually(read, |text| text.as_deref() == Ok(expected)).await;
}

async fn slot(fleet: &OnDisk) -> fleet::Slot {
    fleet.group(1).read(|map| map.slot).await.unwrap()
}

/// Adds commands without an effect to group 1, until the earlier ones are durable in the engine of this node.
async fn checkpoint<S: StateMachine<Command = Change>>(fleet: &Fleet<S>) {
    let built = async || {
        fleet.group(1).propose(append("text", "")).await.unwrap();
        fleet.status().await.unwrap().counters.snapshots_built
    };
    // The first one may have begun earlier.
    let before = built().await;
    eventually(built, |count| *count >= before + 2).await;
}

fn key() -> IdempotencyKey {
    IdempotencyKey::new(None, "key").unwrap()
}

#[tokio::test(crate = "world")]
async fn a_start_applies_only_what_the_engine_has_lost() {
    for switch in [Switch::NoSpaceToSync, Switch::WritesThrough] {
        let nodes = Nodes::new();
        let [one] = nodes.with_group().await;
        nodes.engine(1).switch_on(switch);
        let (before, last) = (slot(&one).await, add(&one, "b").await);
        one.abort().await;
        nodes.engine(1).reset();
        let one = nodes.start(1).await;
        assert_eq!((text(&one).await, slot(&one).await), ("ab".to_owned(), before));
        let applied = nodes.engine(1).engine().unwrap().applied();
        let expected = if switch == Switch::WritesThrough { 0..1 } else { 1..last - 8 };
        assert!(expected.contains(&applied), "{applied} of {last}");
    }
}

#[tokio::test(crate = "world")]
async fn timers_and_feeds_continue_after_a_restart_and_a_move() {
    let nodes = Nodes::new();
    let ([one], two) = (nodes.with_group().await, nodes.start(2).await);
    let begun = tokio::time::Instant::now();
    for (key, seconds) in [("early", 8), ("late", 14)] {
        one.group(1).propose(append(key, "x")).await.unwrap();
        one.group(1).propose(Change::Expire(key.to_owned(), seconds)).await.unwrap();
    }
    // No entry is applied again, so only the slot knows of the timers.
    nodes.engine(1).switch_on(Switch::WritesThrough);
    let last = add(&one, "b").await;
    let next_wake = async |group: Group<Disk<StoredMap>>, keys_left: usize, seconds: u64| {
        let mut late = group.subscribe(|map| &map.sizes, last - 1).await.unwrap();
        fails!(late.next(), FeedError::Missed { .. });
        let ((), index) = group.read_at(|_| ()).await.unwrap();
        let mut sizes = group.subscribe(|map| &map.sizes, index).await.unwrap();
        assert!(matches!(within(sizes.next()).await.unwrap()[..], [(_, keys)] if keys == keys_left));
        assert!((seconds - 1..seconds + 4).contains(&begun.elapsed().as_secs()), "{:?}", begun.elapsed());
        sizes
    };
    let one = nodes.restart(&one).await;
    let mut sizes = next_wake(one.group(1), 2, 8).await;
    one.place(1, Placement::voters([2])).await.unwrap();
    fails!(sizes.next(), FeedError::ReplicaEnded);
    assert_eq!(text(&two).await, "ab");
    next_wake(two.group(1), 1, 14).await;
}

/// On real threads, because a simulated machine runs no reader during a transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_read_has_exactly_the_index_of_its_data() {
    let nodes = Nodes::new();
    // The sync keeps `apply` from returning for a while after its data is visible.
    nodes.engine(1).switch_on(Switch::WritesThrough);
    let one = nodes.start(1).await;
    let (group, mut reads) = (one.create(1, Placement::voters([1])).await.unwrap(), Vec::new());
    let mut indexes = Vec::new();
    for _ in 0..30 {
        let read = async |_| {
            let group = group.clone();
            tokio::spawn(async move { group.read_at(|map| map.get("text").len()).await })
                .await
                .unwrap()
                .unwrap()
        };
        let readers = futures_util::stream::iter(0..10).then(read).collect::<Vec<_>>();
        let (written, read) = tokio::join!(join_all((0..3).map(|_| add(&one, "x"))), readers);
        indexes.extend(written);
        reads.extend(read);
    }
    for (length, index) in reads {
        assert_eq!(length, indexes.iter().filter(|written| **written <= index).count(), "at {index}");
    }
    one.shutdown().await;
    assert!(nodes.engine(1).engine().is_none());
}

#[tokio::test(crate = "world")]
async fn a_retry_is_applied_once_after_a_restart_and_a_move() {
    let nodes = Nodes::new();
    let ([one], two) = (nodes.with_group().await, nodes.start(2).await);
    let id = Some(Client::new(7).begin(one.group(1).fetch_index().await.unwrap()).id());
    let send = async |fleet: &OnDisk| {
        let by_id = fleet.group(1).propose_for_client(id, append("text", "b")).await.unwrap();
        (by_id, fleet.group(1).propose_with_key(key(), append("text", "c")).await.unwrap(), text(fleet).await)
    };
    let first = send(&one).await;
    checkpoint(&one).await;
    let one = nodes.restart(&one).await;
    assert_eq!(send(&one).await, first);
    one.place(1, Placement::voters([2])).await.unwrap();
    checkpoint(&two).await;
    let two = nodes.restart(&two).await;
    assert_eq!(send(&two).await, first);
    let reused = two.group(1).propose_with_key(key(), Change::Clear).await;
    assert_eq!(reused, Err(GroupError::Request(NotAccepted::KeyReused.into())));
}

#[tokio::test(crate = "world")]
async fn an_evicted_session_stays_expired_after_a_restart() {
    let mut nodes = Nodes::new();
    nodes.limits.session_bytes = 2000;
    let ([one], mut sent) = (nodes.with_group().await, Vec::new());
    let request =
        async |fleet: &OnDisk, id| fleet.group(1).propose_for_client(Some(id), append("text", "b")).await;
    for client in 0..12 {
        let id = Client::new(client).begin(one.group(1).fetch_index().await.unwrap()).id();
        sent.push((id, request(&one, id).await.unwrap()));
    }
    pass(2).await;
    checkpoint(&one).await;
    nodes.limits = Limits::default();
    let one = nodes.restart(&one).await;
    fails!(request(&one, sent[0].0), GroupError::Request(ProposeError::Expired { .. }));
    assert_eq!((request(&one, sent[11].0).await, text(&one).await.len()), (Ok(sent[11].1), 13));
}

#[tokio::test(crate = "world")]
async fn a_key_expires_after_a_restart_and_leaves_no_row() {
    // Long timeouts make an idle hour cheap.
    world::current().set_pace(100);
    let (nodes, minute) = (Nodes::new(), Duration::from_secs(60));
    let start = async || {
        let builder = nodes.builder(1).heartbeat(minute / 6).election_timeout(minute, minute * 2);
        let builder = builder.request_timeout(minute * 10).join_timeout(minute * 10);
        Box::pin(Fleet::start_on_disk(builder, nodes.limits, nodes.engine(1).opener())).await.unwrap()
    };
    let rows = async |fleet: &OnDisk| fleet.group(1).read(|map| map.notes().unwrap().len()).await.unwrap();
    let send =
        async |fleet: &OnDisk| fleet.group(1).propose_with_key(key(), append("text", "b")).await.unwrap();
    nodes.engine(1).switch_on(Switch::WritesThrough);
    let one = start().await;
    one.create(1, Placement::voters([1])).await.unwrap();
    join_all((0..10).map(|_| add(&one, ""))).await;
    World::pass(minute).await;
    let (first, with_key, marked) = (send(&one).await, rows(&one).await, slot(&one).await);
    one.abort().await;

    let one = start().await;
    assert_eq!((send(&one).await, slot(&one).await), (first, marked));
    World::pass(minute * 65).await;
    assert!(rows(&one).await < with_key);
    one.abort().await;
    let one = start().await;
    assert!(send(&one).await > first);
    assert_eq!(text(&one).await, "bb");
}

#[tokio::test(crate = "world")]
async fn a_panic_stops_one_group_until_its_entry_is_skipped() {
    let nodes = Nodes::new();
    let [one] = nodes.with_group().await;
    let other = one.create(2, Placement::voters([1])).await.unwrap();
    let group = one.with_timeout(Duration::from_millis(200)).group(1);
    // If both are in one batch, the first is rolled back, and must be applied later.
    let (_, panicked) =
        tokio::join!(biased; group.propose(append("text", "b")), group.propose(Change::Panic));
    assert!(panicked.unwrap_err().may_have_effect());
    let entry = named(&one, 1).await;
    fails!(group.read_stale(|_| ()), GroupError::Failed { group: 1, .. });
    other.propose(Change::Clear).await.unwrap();

    let one = nodes.restart(&one).await;
    assert_eq!(named(&one, 1).await, entry);
    one.skip_entry(1, entry).await.unwrap();
    let one = nodes.restart(&one).await;
    add(&one, "c").await;
    assert_eq!(text(&one).await, "abc");
}

#[tokio::test(crate = "world")]
async fn a_slot_that_differs_is_found_and_refilled() {
    let nodes = Nodes::new();
    let [one, _two, three] = nodes.with_group().await;
    assert!(one.verify(1).await.unwrap().all_agree());
    three.group(1).read(|map| map.lose_values()).await.unwrap();
    let found = one.verify(1).await.unwrap();
    assert_eq!(Vec::from_iter(found.divergences().filter(|it| it.is_outvoted).map(|it| it.node)), [3]);
    let refilled = one.refill(1, 3).await.unwrap();
    assert!(refilled.verification.all_agree() && BackupInfo::read(&refilled.saved).is_ok(), "{refilled:?}");
    assert_eq!(text(&three).await, "a");
    nodes.until_slots(3, 1).await;
}

/// Lets group 1 outgrow what a transfer or a spool keeps in memory. Returns its text.
async fn grow(fleet: &OnDisk) -> String {
    for letter in ["x", "y", "z"] {
        add(fleet, &letter.repeat(400_000)).await;
    }
    text(fleet).await
}

#[tokio::test(crate = "world")]
async fn a_large_state_is_backed_up_through_another_node_and_restored() {
    let (old, new) = (Nodes::new(), Nodes::new());
    let ([one], two) = (old.with_group().await, old.start(2).await);
    let first = one.group(1).propose_with_key(key(), append("text", "b")).await.unwrap();
    let (expected, file) = (grow(&one).await, old.place.path("backup"));
    two.backup_to(&file).await.unwrap();
    let one = new.start(1).await;
    assert_eq!(one.restore(&file).await.unwrap().created, 1);
    let one = new.restart(&one).await;
    assert_eq!(one.group(1).propose_with_key(key(), append("text", "b")).await, Ok(first));
    assert!(text(&one).await == expected);
    new.until_slots(1, 1).await;
}

async fn recover_large_state(stops: bool) {
    let nodes = Nodes::new();
    let [one, two] = nodes.with_group().await;
    let expected = grow(&one).await + "b";
    checkpoint(&one).await;
    if stops {
        nodes.engine(1).switch_on(Switch::WriteFindsDamage(slot(&one).await));
    } else {
        two.abort().await;
    }
    // Either way, the survivor has this command only in its log.
    fails!(hasty(&one).group(1).propose(append("text", "b")), _);
    lose(&one, &two).await;
    pass(3).await;
    // The status is that of the empty successor, once the damaged replica has a new id.
    replica(&one, 1, |status| status.applied.is_none() == stops).await;
    assert_eq!(one.recover(nodes.place.path("survivors")).await.unwrap().created, 1);
    assert!(text(&one).await == expected);
    nodes.until_slots(1, 1).await;
}

#[tokio::test(crate = "world")]
async fn a_large_state_is_recovered_from_a_running_survivor() {
    recover_large_state(false).await;
}

#[tokio::test(crate = "world")]
async fn a_large_state_is_recovered_from_a_stopped_survivor() {
    recover_large_state(true).await;
}

#[tokio::test(crate = "world")]
async fn a_directory_moves_from_memory_to_disk_but_not_back() {
    let nodes = Nodes::new();
    let in_memory = || Box::pin(Fleet::start(nodes.builder(1), |_| Map::default()));
    let old = in_memory().await.unwrap();
    old.create_many([1, 2], Placement::voters([1])).await.unwrap();
    let first = old.group(1).propose_with_key(key(), append("text", "a")).await.unwrap();
    checkpoint(&old).await;
    for group in [1, 2] {
        old.group(group).propose(append("text", "b")).await.unwrap();
    }
    old.shutdown().await;
    for _ in 0..2 {
        let one = nodes.start(1).await;
        assert_eq!(one.group(1).propose_with_key(key(), append("text", "a")).await, Ok(first));
        assert_eq!([text(&one).await, one.group(2).read(|map| map.get("text")).await.unwrap()], ["ab", "b"]);
        checkpoint(&one).await;
        nodes.until_slots(1, 2).await;
        one.shutdown().await;
        fails!(in_memory(), error if error.to_string().contains("start_on_disk"));
    }

    let old = Fleet::start(nodes.place.builder(2).bootstrap(), |_| Map::default()).await.unwrap();
    old.restore(crate::common::backup_before_conversion(&nodes.place.dir(1))).await.unwrap();
    assert_eq!(old.group(1).read(|map| map.values["text"].clone()).await.unwrap(), "a");
}

#[tokio::test(crate = "world")]
async fn an_engine_of_another_node_or_one_that_does_not_open_refuses_the_start() {
    let nodes = Nodes::new();
    let [one, two] = nodes.with_group().await;
    let before = slot(&two).await;
    tokio::join!(one.abort(), two.abort());
    let swap = || {
        let (first, second, away) = (nodes.folder(1), nodes.folder(2), nodes.place.path("away"));
        for (from, to) in [(&first, &away), (&second, &first), (&away, &second)] {
            fs::rename(from, to).unwrap();
        }
    };
    swap();
    fails!(nodes.try_start(1), StartError::Storage { cause } if cause.contains("belongs to the data directory"));
    assert!(nodes.engine(1).engine().is_none());
    swap();
    nodes.engine(1).switch_on(Switch::OpenFails);
    fails!(nodes.try_start(1), StartError::Storage { cause } if cause.contains("OpenFails") && cause.contains("groups/state"));
    nodes.engine(1).reset();
    let (_one, two) = (nodes.start(1).await, nodes.start(2).await);
    assert_eq!((text(&two).await, slot(&two).await), ("a".to_owned(), before));
}

#[tokio::test(crate = "world")]
async fn a_lost_or_outdated_engine_is_filled_from_the_other_nodes() {
    for is_outdated in [false, true] {
        let nodes = Nodes::new();
        let [one, _two, three] = nodes.with_group().await;
        copy(&nodes.folder(3), &nodes.place.path("outdated"));
        add(&one, "b").await;
        checkpoint(&three).await;
        let before = slot(&three).await;
        three.shutdown().await;
        fs::remove_dir_all(nodes.folder(3)).unwrap();
        if is_outdated {
            copy(&nodes.place.path("outdated"), &nodes.folder(3));
        }
        let three = nodes.start(3).await;
        until_text(&three, "ab").await;
        assert_ne!(slot(&three).await, before);
        nodes.until_slots(3, 1).await;
    }
}

#[tokio::test(crate = "world")]
async fn a_damaged_engine_is_kept_and_the_remedy_of_its_error_works() {
    let nodes = Nodes::new();
    let [one, _two, three] = nodes.with_group().await;
    three.shutdown().await;
    let file = nodes.folder(3).join("rows");
    fs::write(&file, [0xff]).unwrap();
    let refusal = fails!(nodes.try_start(3), StartError::Storage { .. }).to_string();
    for part in ["groups/state", "damaged files", "has a quorum", "move that folder away"] {
        assert!(refusal.contains(part), "{refusal}");
    }
    assert_eq!(fs::read(&file).unwrap(), [0xff]);

    add(&one, "b").await;
    fs::rename(nodes.folder(3), nodes.place.path("away")).unwrap();
    let three = nodes.start(3).await;
    until_text(&three, "ab").await;
    replica(&three, 1, |status| status.illness.is_none() && !status.is_moving).await;
}

#[tokio::test(crate = "world")]
async fn the_only_replica_waits_for_its_lost_engine() {
    let nodes = Nodes::new();
    let [one] = nodes.with_group().await;
    one.shutdown().await;
    fs::rename(nodes.folder(1), nodes.place.path("away")).unwrap();
    let one = nodes.start(1).await;
    unhealthy(&one, 1, |problem| matches!(problem, HealthProblem::Damaged { .. })).await;
    fails!(hasty(&one).group(1).read_stale(|_| ()), _);
    pass(5).await;
    one.shutdown().await;
    fs::remove_dir_all(nodes.folder(1)).unwrap();
    fs::rename(nodes.place.path("away"), nodes.folder(1)).unwrap();
    assert_eq!(text(&nodes.start(1).await).await, "a");
}

#[tokio::test(crate = "world")]
async fn a_slot_is_destroyed_after_its_last_clone_also_if_that_fails_at_first() {
    let nodes = Nodes::new();
    let [one] = nodes.with_group().await;
    let kept = one.group(1).read(Disk::clone).await.unwrap();
    one.remove(1).await.unwrap();
    one.create(1, Placement::voters([1])).await.unwrap();
    add(&one, "new").await;
    pass(5).await;
    assert_eq!(kept.get("text"), "a");
    nodes.engine(1).switch_on(Switch::DestroyFails);
    drop(kept);
    pass(3).await;
    nodes.engine(1).reset();
    nodes.until_slots(1, 1).await;
    assert_eq!(text(&one).await, "new");
}

#[tokio::test(crate = "world")]
async fn the_quota_counts_the_bytes_of_the_slot_also_after_a_restart() {
    let mut nodes = Nodes::new();
    nodes.limits.group_bytes = 2000;
    let [mut one] = nodes.with_group().await;
    nodes.engine(1).switch_on(Switch::WritesThrough);
    add(&one, &"x".repeat(2000)).await;
    for _ in 0..2 {
        let status = replica(&one, 1, |status| status.illness == Some(HealthProblem::OverQuota)).await;
        assert_eq!(status.snapshot_bytes, 2005);
        fails!(
            one.group(1).propose(append("text", "b")),
            GroupError::OverQuota { bytes: 2005, max: 2000, .. }
        );
        one = nodes.restart(&one).await;
    }
    one.group(1).propose(Change::Clear).await.unwrap();
    replica(&one, 1, |status| status.snapshot_bytes == 0 && status.illness.is_none()).await;
    add(&one, "b").await;
}

#[tokio::test(crate = "world")]
async fn the_engine_is_closed_when_its_node_has_stopped_although_handles_remain() {
    let nodes = Nodes::new();
    let [one, two] = nodes.with_group().await;
    one.verify(1).await.unwrap();
    one.backup_to(nodes.place.path("backup")).await.unwrap();
    let group = one.group(1);
    one.shutdown().await;
    assert!(nodes.engine(1).engine().is_none());
    two.abort().await;
    assert!(nodes.engine(2).engine().is_none());
    fails!(group.read_stale(|_| ()), GroupError::Stopped(_));
}

async fn until_no_space(fleet: &OnDisk) {
    unhealthy(fleet, 1, |problem| matches!(problem, HealthProblem::NoSpace { .. })).await;
}

#[tokio::test(crate = "world")]
async fn a_batch_without_space_raises_an_alarm_and_is_applied_once_later() {
    let nodes = Nodes::new();
    let [one] = nodes.with_group().await;
    let group = one.group(1);
    nodes.engine(1).switch_on(Switch::NoSpaceToWrite);
    let make_space = async {
        until_no_space(&one).await;
        assert_eq!(group.read_stale(|map| map.get("text")).await.unwrap(), "a");
        nodes.engine(1).reset();
    };
    tokio::join!(group.propose_with_key(key(), append("text", "b")), make_space).0.unwrap();
    replica(&one, 1, |status| status.illness.is_none()).await;
    checkpoint(&one).await;
    assert_eq!(text(&nodes.restart(&one).await).await, "ab");
}

#[tokio::test(crate = "world")]
async fn a_move_waits_for_space_in_the_engine() {
    let nodes = Nodes::new();
    let ([one], two) = (nodes.with_group().await, nodes.start(2).await);
    nodes.engine(2).switch_on(Switch::NoSpaceToWrite);
    let make_space = async {
        until_no_space(&one).await;
        add(&one, "b").await;
        nodes.engine(2).reset();
    };
    tokio::join!(one.place(1, Placement::voters([2])), make_space).0.unwrap();
    assert_eq!(text(&two).await, "ab");
    nodes.until_slots(1, 0).await;
    nodes.until_slots(2, 1).await;
}

#[tokio::test(crate = "world")]
async fn a_sync_without_space_is_repeated_and_a_failed_one_stops_the_node() {
    let nodes = Nodes::new();
    let [one] = nodes.with_group().await;
    nodes.engine(1).switch_on(Switch::NoSpaceToSync);
    let written = join_all((0..10).map(async |_| one.group(1).propose(append("text", "b")).await)).await;
    until_no_space(&one).await;
    nodes.engine(1).switch_on(Switch::SyncFails);
    let reason = within(one.stopped()).await;
    assert!(matches!(&reason, StopReason::Fatal { cause } if cause.contains("SyncFails")), "{reason}");
    assert!(reason.to_string().contains("reboot the machine"), "{reason}");
    nodes.engine(1).reset();
    assert_eq!(text(&nodes.start(1).await).await.len(), 1 + written.iter().flatten().count());
}

#[tokio::test(crate = "world")]
async fn an_error_of_the_engine_stops_one_replica_and_blames_no_entry() {
    let nodes = Nodes::new();
    let [one] = nodes.with_group().await;
    nodes.engine(1).switch_on(Switch::WriteFails(slot(&one).await));
    assert!(fails!(hasty(&one).group(1).propose(append("text", "b")), _).may_have_effect());
    let is_clear = |cause: &str| cause.contains("WriteFails") && !cause.contains("group skip");
    unhealthy(&one, 1, |problem| matches!(problem, HealthProblem::Failed { cause } if is_clear(cause))).await;
    one.create(2, Placement::voters([1])).await.unwrap().propose(Change::Clear).await.unwrap();
    pass(3).await;
    nodes.engine(1).reset();
    assert_eq!(text(&nodes.restart(&one).await).await, "ab");
}

#[tokio::test(crate = "world")]
async fn a_damaged_slot_is_replaced() {
    let nodes = Nodes::new();
    let [one, two, three] = nodes.with_group().await;
    let (found, reported) = (slot(&two).await, slot(&three).await);
    for (id, fleet, damaged, switch) in [
        (2, &two, found, Switch::WriteFindsDamage(found)),
        (3, &three, reported, Switch::ReportsDamage(reported)),
    ] {
        nodes.engine(id).switch_on(switch);
        add(&one, "b").await;
        eventually(async || nodes.engine(id).slots(), |slots| !slots.contains(&damaged)).await;
        until_text(fleet, &text(&one).await).await;
    }
}

#[tokio::test(crate = "world")]
async fn a_slot_with_one_command_survives_a_restart() {
    let nodes = Nodes::new();
    let one = nodes.start(1).await;
    one.create(1, Placement::voters([1])).await.unwrap();
    add(&one, "a").await;
    pass(2).await;
    let before = slot(&one).await;
    assert_eq!(slot(&nodes.restart(&one).await).await, before);
}

#[tokio::test(crate = "world")]
async fn a_move_and_a_timer_continue_after_reads_have_failed() {
    let nodes = Nodes::new();
    let ([one], two) = (nodes.with_group().await, nodes.start(2).await);
    nodes.engine(1).switch_on(Switch::ReadsFail);
    one.group(1).propose(Change::Expire("text".to_owned(), 2)).await.unwrap();
    nodes.engine(1).reset();
    until_text(&one, "").await;
    add(&one, "b").await;
    nodes.engine(1).switch_on(Switch::ReadsFail);
    fails!(hasty(&one).place(1, Placement::voters([1, 2])), _);
    pass(2).await;
    nodes.engine(1).reset();
    until_text(&two, "b").await;
}

/// On real threads, because the sync blocks one.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_sync_that_hangs_raises_an_alarm() {
    let (nodes, millis) = (Nodes::new(), Duration::from_millis);
    let builder = nodes.builder(1).heartbeat(millis(10)).election_timeout(millis(50), millis(100));
    let one = Fleet::start_on_disk(builder, nodes.limits, nodes.engine(1).opener()).await.unwrap();
    nodes.engine(1).switch_on(Switch::SyncHangs);
    one.create(1, Placement::voters([1])).await.unwrap();
    add(&one, "a").await;
    let alarms = async || format!("{:?}", one.node().status().alarms);
    eventually(alarms, |alarms| alarms.contains("the storage engine")).await;
    nodes.engine(1).reset();
    eventually(alarms, |alarms| !alarms.contains("the storage engine")).await;
    one.shutdown().await;
}
