//! The state machine of a single node runs in a fleet: with time, timers, a feed, request ids and keys, and with its data.

use quorate_node::errors::NotAccepted;
use quorate_node::events::FeedError;
use quorate_node::fleet::{Group, StorageEngine as _, StreamedImport};
use quorate_node::membership::Member;
use quorate_node::recovery::BackupError;
use quorate_node::sessions::Client;
use quorate_node::{Failed, IdempotencyKey, ProposeError, Snapshot as _};

use super::*;
use crate::common::engine::{Engine, Map, append};
use crate::common::timers::Timers;

const SECOND: Duration = Duration::from_secs(1);
const DAY: u64 = 86_400;

async fn start(place: &Place, id: NodeId) -> Fleet<Timers> {
    let builder = place.builder(id).snapshot_every(4).snapshot_keep(0).join(place.addr(1));
    within(Fleet::start(if id == 1 { builder.bootstrap() } else { builder }, |_| Timers::default()))
        .await
        .unwrap()
}

async fn three(place: &Place) -> [Fleet<Timers>; 3] {
    let all = [start(place, 1).await, start(place, 2).await, start(place, 3).await];
    for id in [2, 3] {
        all[0].node().promote_within(id, DEADLINE).await.unwrap();
    }
    all
}

/// Waits until so many timers have rung, and returns how late the last one was.
async fn rung(group: &Group<Timers>, count: usize) -> Duration {
    let read = async || group.read(|timers| timers.rung.clone()).await.unwrap_or_default();
    eventually(read, |rung| rung.len() == count).await[count - 1].1
}

fn key(text: &str) -> IdempotencyKey {
    IdempotencyKey::new(None, text).unwrap()
}

#[tokio::test(crate = "world")]
async fn timers_ring_on_time_also_after_a_move_a_failover_and_a_restart() {
    let place = Place::for_long_waits();
    let [one, two, three] = three(&place).await;
    one.create(1, Placement::voters([2])).await.unwrap();
    let begun = tokio::time::Instant::now();
    for seconds in [2, 6, 6, 14] {
        three.group(1).propose(seconds).await.unwrap();
    }
    assert!(rung(&two.group(1), 1).await < SECOND / 5 && begun.elapsed() >= 2 * SECOND);

    one.place(1, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
    replica(&one, 1, |status| status.leader == Some(1)).await;
    one.abort().await;
    rung(&three.group(1), 3).await;
    tokio::join!(two.abort(), three.abort());
    let all = join_all((1..=3).map(|id| start(&place, id))).await;
    rung(&all[0].group(1), 4).await;
    assert!((13..17).contains(&begun.elapsed().as_secs()), "{:?}", begun.elapsed());
}

/// Responds with the time of each command, if it has a clock.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct OptionalClock(Option<quorate_node::Time>);

impl StateMachine for OptionalClock {
    type Command = ();
    type Response = Option<quorate_node::Time>;

    fn apply(&mut self, _: u64, (): ()) -> Self::Response {
        self.0
    }

    fn clock(&mut self) -> Option<&mut quorate_node::Time> {
        self.0.as_mut()
    }
}

#[tokio::test(crate = "world")]
async fn only_some_groups_may_have_a_clock() {
    let place = Place::new();
    let new_state = |group| OptionalClock((group == 1).then(Default::default));
    let one = Fleet::start(place.builder(1).bootstrap(), new_state).await.unwrap();
    let two = Fleet::start(place.builder(2).join(place.addr(1)), new_state).await.unwrap();
    one.create_many([1, 2], Placement::voters([1])).await.unwrap();

    assert!(two.group(1).propose(()).await.unwrap() > Some(Default::default()));
    assert_eq!(two.group(2).propose(()).await.unwrap(), None);
}

#[tokio::test(crate = "world")]
async fn groups_with_distant_timers_stay_quiesced() {
    let place = Place::new();
    let [one, _two, _three] = three(&place).await;
    for id in 0..8 {
        one.create(id, Placement::voters([1, 2, 3])).await.unwrap().propose(DAY).await.unwrap();
    }
    let status = async || one.status().await.unwrap();
    let (before, catalog) = (eventually(status, |status| status.resting == 8).await, one.node().applied());
    World::pass(10 * SECOND).await;
    let after = status().await;
    assert_eq!(
        (after.resting, after.counters.proposals, one.node().applied()),
        (8, before.counters.proposals, catalog)
    );
}

#[tokio::test(crate = "world")]
async fn one_entry_of_the_catalog_serves_the_stamps_of_all_nodes() {
    let place = Place::for_long_waits();
    let all = three(&place).await;
    all[0].create(1, Placement::voters([1])).await.unwrap().propose(DAY).await.unwrap();
    for _ in 0..5 {
        World::pass(SECOND).await;
        let before = all[0].node().applied().unwrap();
        join_all(all.iter().map(async |fleet| fleet.group(1).propose(DAY).await.unwrap())).await;
        assert_eq!(all[0].node().applied(), Some(before + 1));
    }
}

#[tokio::test(crate = "world")]
async fn without_the_catalog_a_command_gets_no_time_and_has_no_effect() {
    let place = Place::new();
    let [one, two, three] = three(&place).await;
    one.create(1, Placement::voters([1])).await.unwrap().propose(1).await.unwrap();
    World::pass(SECOND / 2).await;
    tokio::join!(two.abort(), three.abort());
    assert!(!fails!(hasty(&one).group(1).propose(DAY), GroupError::Catalog(_)).may_have_effect());
    assert_eq!(one.group(1).read(|timers| timers.due.len()).await.unwrap(), 1);
    replica(&one, 1, |status| status.illness == Some(HealthProblem::TimersOverdue)).await;
}

#[tokio::test(crate = "world")]
async fn a_subscriber_gets_each_event_or_an_error() {
    let place = Place::new();
    let [one, two, _three] = three(&place).await;
    let group = one.create(1, Placement::voters([1])).await.unwrap();
    let ((), first) = group.read_at(|_| ()).await.unwrap();
    let mut events = group.subscribe(|timers| &timers.events, first).await.unwrap();
    for _ in 0..3 {
        let (index, _) = two.group(1).propose(1).await.unwrap();
        assert_eq!(within(events.next()).await.unwrap(), [(index, index)]);
        assert_eq!(within(events.next()).await.unwrap(), [(index + 1, index)]);
    }
    one.place(1, Placement::voters([2])).await.unwrap();
    fails!(events.next(), FeedError::ReplicaEnded);
    let mut late = two.group(1).subscribe(|timers| &timers.events, first).await.unwrap();
    fails!(late.next(), FeedError::Missed { .. });
    fails!(two.group(1).subscribe(|timers| &timers.events, 900), GroupError::Invalid { .. });
}

#[tokio::test(crate = "world")]
async fn a_retry_through_another_node_is_applied_once_also_after_a_move_and_a_restore() {
    let (place, client) = (Place::new(), Client::new(7));
    let [one, two, three] = three(&place).await;
    let (group, other) = (one.create(1, Placement::voters([1])).await.unwrap(), three.group(1));
    let mut request = client.begin(0);
    let id = Some(request.id());
    let first = (
        group.propose_for_client(id, DAY).await.unwrap(),
        group.propose_with_key(key("a"), DAY).await.unwrap(),
    );
    for (result, reason) in [
        (other.propose_for_client(id, 9).await, NotAccepted::Reused),
        (other.propose_with_key(key("a"), 9).await, NotAccepted::KeyReused),
    ] {
        assert_eq!(result, Err(GroupError::Request(reason.into())));
    }
    let foreign = fails!(other.propose_for_client(Some(client.begin(900).id()), 9), GroupError::Request(_));
    assert!(foreign.to_string().contains("has not reached"), "{foreign}");

    one.place(1, Placement::voters([2])).await.unwrap();
    assert_eq!(
        (
            other.propose_for_client(id, DAY).await.unwrap(),
            other.propose_with_key(key("a"), DAY).await.unwrap()
        ),
        first
    );

    one.backup_to(place.path("backup")).await.unwrap();
    one.remove(1).await.unwrap();
    one.restore(place.path("backup")).await.unwrap();
    assert_eq!(other.propose_with_key(key("a"), DAY).await.unwrap(), first.1);
    let Err(GroupError::Request(ProposeError::Expired { index })) = other.propose_for_client(id, DAY).await
    else {
        panic!("a request from before the restore must be expired")
    };
    assert_eq!(two.group(1).read(|timers| timers.due.len()).await.unwrap(), 2);
    assert!(request.expired(index));
    other.propose_for_client(Some(request.id()), DAY).await.unwrap();
}

#[tokio::test(crate = "world")]
async fn keys_do_not_count_for_the_quota() {
    let (place, mut limits) = (Place::new(), Limits::default());
    limits.group_bytes = 2000;
    let [one] = fleets_with(&place, limits, |node| node).await;
    let group = one.create(1, Placement::voters([1])).await.unwrap();
    for number in 0..80 {
        group.propose_with_key(key(&format!("{number:0200}")), "a".to_owned()).await.unwrap();
    }
    assert!(group.status().await.unwrap().snapshot_bytes > 2000);
}

#[tokio::test(crate = "world")]
async fn a_group_from_a_state_repeats_neither_its_indexes_nor_its_time() {
    let place = Place::new();
    let one = start(&place, 1).await;
    let (_, now) = one.create(1, Placement::voters([1])).await.unwrap().propose(DAY).await.unwrap();
    let ahead = Timers { now: now + 60 * SECOND, ..Timers::default() };
    let copy =
        one.create_from(2, Placement::copies(1), GroupSnapshot::at(&ahead, 50).unwrap()).await.unwrap();
    assert!(matches!(copy.propose(DAY).await, Ok((51.., time)) if time == ahead.now));
}

#[tokio::test(crate = "world")]
async fn an_import_can_be_repeated_after_a_crash_but_only_with_its_backup() {
    let place = Place::for_long_waits();
    let single = place.builder(4).bootstrap().start(Timers::default()).await.unwrap();
    single.set_metadata(0, "tokens").await.unwrap();
    let last = single.propose_many(vec![5; 40]).await.pop().unwrap().unwrap();
    single.backup_to(place.path("backup")).await.unwrap();
    single.propose(5).await.unwrap();
    single.backup_to(place.path("later")).await.unwrap();
    let divide = |all: Timers| {
        (0..).zip(all.due).map(|(id, due)| {
            (
                id,
                if id % 4 == 0 { Placement::copies(3) } else { Placement::voters([2]) },
                Timers { due: [due].into(), ..Timers::default() },
            )
        })
    };

    let [one, two, _three] = three(&place).await;
    tokio::select! {
        biased;
        _ = eventually(async || one.groups().len(), |count| *count > 0) => one.abort().await,
        _ = one.import(place.path("backup"), Timers::default(), divide) => panic!("it was not interrupted"),
    }
    let one = start(&place, 1).await;
    let imported = one.import(place.path("backup"), Timers::default(), divide).await.unwrap();
    assert_eq!(
        (imported.created + imported.existing, &one.node().metadata().bytes[..]),
        (40, &b"tokens"[..])
    );
    for group in (0..40).map(|id| two.group(id)) {
        rung(&group, 1).await;
        let id = Client::new(1).begin(group.read_at(|_| ()).await.unwrap().1).id();
        assert!(group.propose_for_client(Some(id), DAY).await.unwrap().0 > last.0);
    }
    assert_eq!(two.import(place.path("backup"), Timers::default(), divide).await.unwrap().existing, 40);
    let shifted = move |all| divide(all).map(|(id, placement, part)| (id + 1, placement, part));
    fails!(two.import(place.path("backup"), Timers::default(), shifted), BackupError::NotRestored { .. });
    assert_eq!(two.groups().len(), 40);
    two.remove(5).await.unwrap();
    two.import(place.path("backup"), Timers::default(), divide).await.unwrap();
    assert_eq!(two.groups().len(), 39);
    fails!(two.import(place.path("later"), Timers::default(), divide), BackupError::NotRestored { cause, .. } if cause.contains("not from this backup"));
}

#[tokio::test(crate = "world")]
async fn an_import_keeps_the_idempotency_keys_in_each_group() {
    let place = Place::new();
    let single = place.builder(4).bootstrap().start(Timers::default()).await.unwrap();
    let first = single.propose_with_key(key("order"), DAY).await.unwrap();
    single.backup_to(place.path("backup")).await.unwrap();
    let divide = |count| move |all: Timers| (0..count).map(move |id| (id, Placement::copies(1), all.clone()));

    let mut limits = Limits::default();
    limits.key_bytes = 400;
    let one = Fleet::start_with(place.builder(1).bootstrap(), limits, |_| Timers::default()).await.unwrap();
    fails!(one.import(place.path("backup"), Timers::default(), divide(3)), error if error.to_string().contains("that a node has for keys"));
    one.import(place.path("backup"), Timers::default(), divide(2)).await.unwrap();
    for group in [0, 1].map(|id| one.group(id)) {
        assert_eq!(group.propose_with_key(key("order"), DAY).await, Ok(first));
        assert_eq!(group.read(|timers| timers.due.len()).await, Ok(1));
    }
}

#[tokio::test(crate = "world")]
async fn a_member_that_never_started_stops_no_timer() {
    let place = Place::new();
    let one = start(&place, 1).await;
    one.create(1, Placement::voters([1])).await.unwrap().propose(5).await.unwrap();
    one.node().add_learner(2, Member::new("ab".repeat(16).parse().unwrap(), place.addr(2))).await.unwrap();
    one.shutdown().await;
    rung(&start(&place, 1).await.group(1), 1).await;
}

#[tokio::test(crate = "world")]
async fn a_broken_link_to_the_leader_of_the_catalog_stops_no_timer() {
    let (world, mut nodes) = (world::current(), Vec::new());
    for id in 1..=3 {
        let process = world.machine([127, 0, 1, id]).start();
        let started = process.run(async move {
            let builder = Node::builder(id.into(), "/data", format!("127.0.1.{id}:7000"));
            let builder = if id == 1 { builder.bootstrap() } else { builder.join("127.0.1.1:7000") };
            let fleet = Fleet::start(builder, |_| Timers::default()).await.unwrap();
            fleet.node().promote_within(id.into(), DEADLINE).await.unwrap();
            fleet.create(id.into(), Placement::voters([id.into()])).await.unwrap().propose(5).await.unwrap();
            fleet
        });
        nodes.push((started.await.unwrap(), process));
    }
    world.cut([127, 0, 1, 1], [127, 0, 1, 3]);
    world.cut([127, 0, 1, 3], [127, 0, 1, 1]);
    let (three, process) = nodes.pop().unwrap();
    World::pass(7 * SECOND).await;
    assert_eq!(
        process.run(async move { three.group(3).read(|timers| timers.rung.len()).await }).await.unwrap(),
        Ok(1)
    );
}

#[tokio::test(crate = "world")]
async fn a_key_is_kept_in_a_restored_cluster_with_another_time() {
    for offset_ms in [-7_200_000, 7_200_000] {
        let (old, new) = (Place::new(), Place::new());
        world::machine().set_wall_clock_offset(offset_ms);
        let one = start(&old, 1).await;
        let first = one
            .create(1, Placement::voters([1]))
            .await
            .unwrap()
            .propose_with_key(key("a"), DAY)
            .await
            .unwrap();
        one.backup_to(old.path("backup")).await.unwrap();
        one.abort().await;
        world::machine().set_wall_clock_offset(0);
        let one = start(&new, 1).await;
        one.create(2, Placement::voters([1])).await.unwrap().propose(DAY).await.unwrap();
        one.restore(old.path("backup")).await.unwrap();
        assert_eq!(one.group(1).propose_with_key(key("a"), DAY).await.unwrap(), first);
    }
}

#[tokio::test(crate = "world")]
async fn a_new_cluster_continues_a_time_that_is_not_the_date() {
    for (offset_ms, imports) in [(-7_200_000, false), (7_200_000, false), (-7_200_000, true)] {
        let (old, new) = (Place::for_long_waits(), Place::for_long_waits());
        world::machine().set_wall_clock_offset(offset_ms);
        let single = old.builder(4).bootstrap().start(Timers::default()).await.unwrap();
        let (fleet, begun) = (start(&old, 1).await, tokio::time::Instant::now());
        single.propose(8).await.unwrap();
        fleet.create(1, Placement::voters([1])).await.unwrap().propose(8).await.unwrap();
        world::machine().set_wall_clock_offset(0);
        World::pass(SECOND).await;
        single.backup_to(old.path("single")).await.unwrap();
        fleet.backup_to(old.path("fleet")).await.unwrap();
        tokio::join!(single.abort(), fleet.abort());

        let (one, two) = (start(&new, 1).await, start(&new, 2).await);
        if imports {
            let whole = |all| [(1, Placement::voters([1]), all)];
            two.import(old.path("single"), Timers::default(), whole).await.unwrap();
        } else {
            two.restore(old.path("fleet")).await.unwrap();
        }
        assert!(rung(&one.group(1), 1).await < SECOND && begun.elapsed() > 7 * SECOND);
    }
}

#[tokio::test(crate = "world")]
async fn two_restores_of_one_backup_use_different_indexes() {
    let place = Place::new();
    let one = start(&place, 1).await;
    let mut used = vec![one.create(1, Placement::voters([1])).await.unwrap().propose(DAY).await.unwrap().0];
    one.backup_to(place.path("backup")).await.unwrap();
    for _ in 0..2 {
        one.remove(1).await.unwrap();
        one.restore(place.path("backup")).await.unwrap();
        let (index, _) = one.group(1).propose(DAY).await.unwrap();
        assert!(used.iter().all(|used| used.abs_diff(index) > 1_000_000), "{index} after {used:?}");
        used.push(index);
    }
}

#[tokio::test(crate = "world")]
async fn a_retry_gets_its_response_in_a_group_that_is_over_its_quota() {
    let (place, mut limits) = (Place::new(), Limits::default());
    limits.group_bytes = 2000;
    let [one] = fleets_with(&place, limits, |node| node).await;
    let group = one.create(1, Placement::voters([1])).await.unwrap();
    let (id, line) = (|client| Some(Client::new(client).begin(0).id()), || "x".repeat(1100));
    for _ in 0..2 {
        assert_eq!(group.propose_for_client(id(1), line()).await, Ok(1));
        assert_eq!(group.propose_with_key(key("a"), line()).await, Ok(2));
        while group.propose(line()).await.is_ok() {}
    }
    fails!(group.propose_for_client(id(2), line()), GroupError::OverQuota { .. });
    fails!(group.propose_with_key(key("b"), line()), GroupError::OverQuota { .. });
    fails!(group.propose_for_client(id(1), String::new()), GroupError::Request(_));
    fails!(group.propose_with_key(key("a"), String::new()), GroupError::Request(_));
}

#[tokio::test(crate = "world")]
async fn a_node_limits_the_keys_and_sessions_of_all_groups_and_spares_the_small_ones() {
    let (place, mut limits) = (Place::new(), Limits::default());
    (limits.key_bytes, limits.session_bytes) = (850, 2000);
    let [one, two] = fleets_with(&place, limits, |node| node).await;
    one.create_many(0..20, Placement::voters([1, 2]).preferring(1)).await.unwrap();
    let keyed = async |group, number: u64| {
        two.group(group).propose_with_key(key(&number.to_string()), String::new()).await
    };
    for number in 0..10 {
        keyed(number % 2, number).await.unwrap();
    }
    fails!(keyed(0, 10), GroupError::Request(ProposeError::NotAccepted(NotAccepted::KeysFull { .. })));
    assert_eq!([keyed(0, 0).await, keyed(2, 0).await, keyed(2, 1).await], [Ok(1), Ok(1), Ok(2)]);
    assert!(one.prometheus().await.contains(r#"quorate_limit_max{limit="idempotency_bytes"} 850"#));

    let request = async |group, id| two.group(group).propose_for_client(Some(id), String::new()).await;
    let small = Client::new(0).begin(0).id();
    request(2, small).await.unwrap();
    let mut ids = Vec::new();
    for client in 0..9 {
        // An eviction may come between two requests, and expires all that name an earlier index.
        let id = Client::new(client).begin(two.group(client % 2).fetch_index().await.unwrap()).id();
        request(client % 2, id).await.unwrap();
        ids.push(id);
    }
    World::pass(2 * SECOND).await;
    assert!((1..2000).contains(&two.status().await.unwrap().session_bytes));
    fails!(request(0, ids[0]), GroupError::Request(ProposeError::Expired { .. }));
    assert_eq!([request(0, ids[8]).await, request(2, small).await], [Ok(10), Ok(3)]);

    for group in 0..3 {
        one.remove(group).await.unwrap();
    }
    eventually(async || two.status().await.unwrap(), |status| status.key_bytes + status.session_bytes == 0)
        .await;
}

/// Makes a group of each key. Reads the snapshot once for each, and adds the greater id first.
fn divide_by_key(import: &mut StreamedImport) -> Result<(), Failed> {
    for (id, key) in [(2, "b"), (1, "a")] {
        let mut part = Map::default().read_snapshot(&mut import.snapshot())?;
        part.values.retain(|other, _| other == key);
        import.add_group(id, Placement::copies(1), |out| Ok(Map::write_snapshot(part, out)?))?;
    }
    Ok(())
}

#[tokio::test(crate = "world")]
async fn a_streamed_import_fills_groups_on_disk_with_all_parts_or_none() {
    let place = Place::new();
    let single = place.builder(4).bootstrap().start_on_disk(|folder| Ok(Engine::open(folder)?.state(0, 0)));
    let (single, backup) = (single.await.unwrap(), place.path("backup"));
    single.set_metadata(0, "tokens").await.unwrap();
    // Together, the parts are too large for a spool in memory.
    single.propose(append("a", "x".repeat(600_000))).await.unwrap();
    let last = single.propose(append("b", "y".repeat(500_000))).await.unwrap();
    single.backup_to(&backup).await.unwrap();
    let one =
        Fleet::start_on_disk(place.builder(1).bootstrap(), Limits::default(), Engine::open).await.unwrap();

    let fails_late = |import: &mut StreamedImport| divide_by_key(import).and(Err("a bad row".into()));
    fails!(one.import_streamed(&backup, fails_late), BackupError::Damaged { cause, .. } if cause == "a bad row");
    let ignores_error = |import: &mut StreamedImport| {
        _ = import.add_group(3, Placement::copies(1), |_| Err("a bad row".into()));
        divide_by_key(import)
    };
    fails!(one.import_streamed(&backup, ignores_error), BackupError::NotRestored { what, .. } if what == "group 3");
    assert!(one.groups().is_empty());

    assert_eq!(one.import_streamed(&backup, divide_by_key).await.unwrap().created, 2);
    assert_eq!(one.node().metadata().bytes, "tokens");
    assert!(one.group(1).propose(append("b", "z")).await.unwrap() > last);
    assert_eq!(one.import_streamed(&backup, divide_by_key).await.unwrap().existing, 2);
    for (id, sizes) in [(1, [600_000, 1]), (2, [0, 500_000])] {
        assert_eq!(one.group(id).read(|map| ["a", "b"].map(|key| map.get(key).len())).await, Ok(sizes));
    }
    let others = |import: &mut StreamedImport| Ok(import.add_group(1, Placement::copies(1), |_| Ok(()))?);
    fails!(one.import_streamed(&backup, others), BackupError::NotRestored { cause, .. } if cause.contains("not from this backup"));
}
