//! The mistakes of `docs/how-to/divergence.md` that make replicas differ, their alarms, and the way out.

mod good_states;
mod ways_out;

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use quorate_host::fs;
use quorate_node::divergence::{DivergenceKind, RefillError, Verdict, Verification};
use quorate_node::fleet::{Fleet, GroupError, Placement};
use quorate_node::monitoring::NotReady;
use quorate_node::recovery::{BackupInfo, read_backup};
use quorate_node::testing::{Program, TestCluster, World};
use quorate_node::{AlarmKind, Builder, Node, NodeId, ReadError, Snapshot, StateMachine};
use serde::{Deserialize, Serialize};

use crate::common::account::{Account, Order};
use crate::common::fleet::{eventually, fails};
use crate::common::sums::{HookedSum, Step};
use crate::common::timers::FiledTimers;
use crate::common::{Place, book, world};

const MINUTE: Duration = Duration::from_secs(60);

fn cluster_after(size: u64, orders: impl IntoIterator<Item = Order>) -> (TestCluster<Account>, u64) {
    let mut cluster = TestCluster::start(1, size, <Account>::default);
    orders.into_iter().for_each(|order| _ = cluster.propose(order).unwrap());
    let index = cluster.run(1, async |node| node.applied().unwrap());
    cluster.pass(Duration::from_secs(5));
    (cluster, index)
}

fn alarm_of<S: StateMachine>(node: &Node<S>) -> String {
    node.status()
        .alarms
        .into_iter()
        .filter(|alarm| alarm.kind == AlarmKind::Diverged)
        .map(|alarm| alarm.text)
        .collect()
}

fn alarm<S: StateMachine>(cluster: &mut TestCluster<S>, id: NodeId) -> String {
    cluster.run(id, async |node| alarm_of(node))
}

fn verify<S: StateMachine>(cluster: &mut TestCluster<S>, id: NodeId) -> Verification {
    cluster.run(id, async |node| node.verify().await)
}

fn outvoted(verification: &Verification) -> Vec<NodeId> {
    verification.divergences().filter(|it| it.is_outvoted).map(|it| it.node).collect()
}

#[track_caller]
fn assert_contains(text: impl ToString, part: impl AsRef<str>) {
    assert!(text.to_string().contains(part.as_ref()), "{:?} lacks {:?}", text.to_string(), part.as_ref());
}

#[test]
fn a_changed_apply_is_outvoted_at_its_first_response_and_going_back_ends_the_alarm() {
    let (mut cluster, index) = cluster_after(3, [Order::Tag, Order::Pay(10)]);
    cluster.propose(Order::Pay(5)).unwrap();
    let mut cluster = cluster.deploy(Account::<1>::default);
    cluster.restart(3);
    cluster.pass(3 * MINUTE);
    assert_contains(
        alarm(&mut cluster, 3),
        format!(
            "node 3 has another response to log entry {index} than node 1 and node 2, and is in the minority"
        ),
    );
    assert_contains(
        cluster.run(3, async |node| node.prometheus()),
        format!("quorate_diverged_index {index}\n"),
    );
    cluster.run(3, async |node| {
        assert_eq!(node.read(|account| account.balance).await, Err(ReadError::Diverged));
        assert_eq!(node.ready(MINUTE).await, Err(NotReady::Diverged));
        assert_contains(node.backup().await.err().unwrap(), "differs");

        node.force_backup().await.unwrap().write_to("/data/forced").unwrap();
        assert_eq!(read_backup("/data/forced", Account::<1>::default()).unwrap().0.balance, 13);
    });

    let mut cluster = cluster.deploy(<Account>::default);
    cluster.shutdown(3);
    cluster.restart(3);
    assert_eq!(alarm(&mut cluster, 1), "");
    let verification = verify(&mut cluster, 1);
    assert!(verification.all_agree(), "{verification:?}");
    assert_eq!(alarm(&mut cluster, 3), "");
}

#[test]
fn a_changed_apply_on_all_members_differs_from_their_own_past() {
    for (order, what) in
        [(Order::Pay(10), "response to log entry"), (Order::PayQuietly(10), "state at index")]
    {
        let (cluster, index) = cluster_after(1, [order]);
        let mut cluster = cluster.deploy(Account::<1>::default);
        for _ in 0..2 {
            cluster.shutdown(1);
            cluster.restart(1);
            cluster.leader();
            assert!(!verify(&mut cluster, 1).all_agree());
            assert_contains(
                alarm(&mut cluster, 1),
                format!("node 1 has another {what} {index} than before its restart"),
            );
        }
        let mut cluster = cluster.upgrade(<Account>::default);
        assert_eq!(alarm(&mut cluster, 1), "");
    }
}

#[test]
fn an_upgrade_fails_at_another_response_even_if_a_snapshot_covers_it() {
    let (mut cluster, index) = cluster_after(1, [Order::Pay(10)]);
    cluster.run(1, async |node| node.snapshot().await.unwrap());
    let upgrade = std::panic::AssertUnwindSafe(|| cluster.upgrade(Account::<1>::default));
    let failure = std::panic::catch_unwind(upgrade).unwrap_err().downcast::<String>().unwrap();
    assert_contains(
        failure,
        format!(r#"responds to log entry {index} ({{"Pay":10}}) with 9, and the old one with 10"#),
    );
}

#[test]
fn the_order_of_a_hash_map_counts_only_once_it_enters_a_decision() {
    let (mut cluster, index) = cluster_after(3, [Order::Pay(1), Order::Pay(2), Order::Tag]);
    assert!(verify(&mut cluster, 2).all_agree());
    cluster.propose(Order::QueueTags).unwrap();
    cluster.propose(Order::Pay(3)).unwrap();
    assert_contains(
        cluster.settle().unwrap_err(),
        format!(r#"first differ in their states after log entry {} ("QueueTags")"#, index + 1),
    );
    assert_eq!(verify(&mut cluster, 2).divergences().count(), 3);
    assert_contains(
        alarm(&mut cluster, 1),
        format!("another state at index {} than node 2 and node 3, and no majority agrees", index + 2),
    );
}

#[test]
fn after_a_clock_in_apply_the_operator_chooses_the_state() {
    let (mut cluster, index) = cluster_after(3, [Order::ReadClock]);
    assert_contains(
        cluster.settle().unwrap_err(),
        format!(r#"their responses to log entry {index} ("ReadClock")"#),
    );
    cluster.pass(3 * MINUTE);
    assert_contains(
        alarm(&mut cluster, 2),
        format!("another response to log entry {index} than node 1 and node 3, and no majority"),
    );
    cluster.run(3, async |node| {
        assert_contains(node.refill(1, None).await.unwrap_err(), "name the right one");
        assert_eq!(outvoted(&node.refill(1, Some(2)).await.unwrap().verification), [3]);
        assert!(node.refill(3, None).await.unwrap().verification.all_agree());
    });
    assert_eq!([1, 2, 3].map(|id| alarm(&mut cluster, id)), ["", "", ""]);
    cluster.settle().unwrap();
}

#[test]
fn a_crash_right_after_a_refill_raises_no_alarm() {
    let (mut cluster, _) = cluster_after(3, [Order::Pay(10)]);
    cluster.read_stale(3, |account| account.memory.flip());
    cluster.run(3, async |node| node.snapshot().await.unwrap());
    // This stores a checkpoint of the wrong state.
    cluster.shutdown(3);
    cluster.restart(3);
    assert!(cluster.run(3, async |node| node.refill(3, None).await).unwrap().verification.all_agree());

    cluster.fail_power(3);
    cluster.restart(3);
    assert_eq!(alarm(&mut cluster, 3), "");
}

#[test]
fn the_schedule_finds_a_flipped_bit_and_the_member_serves_again_after_its_refill() {
    let program = Program::new(<Account>::default).options(|_, builder| builder.verify_every(Some(MINUTE)));
    let mut cluster = TestCluster::start(1, 3, program);
    cluster.propose(Order::Pay(10)).unwrap();
    cluster.read_stale(1, |account| account.memory.flip());
    cluster.run(1, async |node| node.snapshot().await.unwrap());
    cluster.pass(3 * MINUTE);
    assert_ne!(cluster.leader(), 1);
    cluster.restart(1);
    assert_contains(alarm(&mut cluster, 1), "Then run `member refill 1`");
    cluster.run(1, async |node| {
        assert_eq!(
            (node.read(|_| ()).await, node.ready(MINUTE).await),
            (Err(ReadError::Diverged), Err(NotReady::Diverged))
        );
        assert_eq!(node.propose(Order::Pay(1)).await, Ok(11));
        assert_contains(node.refill(2, None).await.unwrap_err(), "agrees with the majority");
        assert!(matches!(node.refill(9, None).await, Err(RefillError::Refused { .. })));
        let refilled = node.refill(1, None).await.unwrap();
        assert!(refilled.verification.all_agree() && node.is_serving());
        assert_eq!(read_backup(refilled.saved, <Account>::default()).unwrap().0.memory.get(), 4);
    });
    cluster.fail_power(1);
    cluster.restart(1);
    assert_eq!(
        cluster.run(1, async |node| node.read(|account| (account.balance, account.memory.get())).await),
        Ok((11, 0))
    );
}

#[test]
fn other_versions_and_absent_members_are_not_compared() {
    let (cluster, _) = cluster_after(3, [Order::PayQuietly(10)]);
    let mut cluster = cluster.deploy(Account::<0, 1>::default);
    cluster.shutdown(3);
    cluster.restart(3);
    cluster.run(3, async |node| node.read(|it| it.memory.flip()).await.unwrap());
    let members = verify(&mut cluster, 3).members;
    assert_eq!((&members[&1], &members[&2]), (&Verdict::Agrees, &Verdict::Agrees));
    assert_contains(&members[&3], "complete the upgrade");
    cluster.kill(2);
    assert_contains(&verify(&mut cluster, 3).members[&2], "does not respond");
    assert_eq!(alarm(&mut cluster, 3), "");
}

#[test]
fn verifications_and_a_refill_run_beside_writes() {
    let (mut cluster, _) = cluster_after(3, [Order::Tag]);
    cluster.read_stale(3, |account| account.memory.flip());
    cluster.run(1, async |node| {
        let write = async {
            for paid in 1.. {
                assert_eq!(node.propose(Order::Pay(1)).await, Ok(paid));
            }
        };
        tokio::select! {
            biased;
            () = write => {}
            refilled = node.refill(3, None) => assert!(refilled.as_ref().unwrap().verification.all_agree(), "{refilled:?}"),
        }
    });
    cluster.settle().unwrap();
}

fn member(place: &Place, id: NodeId) -> Builder {
    if id == 1 { place.builder(id).bootstrap() } else { place.builder(id) }.join(place.addr(1))
}

#[tokio::test(crate = "world")]
async fn a_state_on_disk_is_compared_and_refilled() {
    let (place, applied, mut nodes) = (Place::new(), Arc::default(), Vec::new());
    for id in 1..=3 {
        nodes.push(book::start(member(&place, id), &applied).await);
    }
    let words = book::add(&nodes[0], ["apple".to_owned()]).await;
    assert!(nodes[0].verify().await.all_agree());
    nodes.pop().unwrap().shutdown().await;
    let file = place.dir(3).join("state/1/pages");
    let mut pages = fs::read(&file).unwrap();
    pages[2] ^= 2;
    fs::write(&file, pages).unwrap();
    let three = book::start(member(&place, 3), &applied).await;
    assert_ne!(book::words(&three).await, words);
    assert_eq!(outvoted(&nodes[0].verify().await), [3]);
    let refilled = nodes[1].refill(3, None).await.unwrap();
    assert!(refilled.verification.all_agree() && BackupInfo::read(refilled.saved).is_ok());
    assert_eq!((book::words(&three).await, alarm_of(&three)), (words, String::new()));
}

async fn fleet<const FEE: u64>(place: &Place, id: NodeId) -> Fleet<Account<FEE>> {
    Fleet::start(member(place, id), |_| Account::default()).await.unwrap()
}

#[tokio::test(crate = "world")]
async fn groups_are_compared_while_they_rest_and_refilled_one_by_one() {
    let place = Place::new();
    let (one, two, three) =
        (fleet::<0>(&place, 1).await, fleet::<0>(&place, 2).await, fleet::<0>(&place, 3).await);
    for group in [7, 8] {
        one.create(group, Placement::voters([1, 2, 3])).await.unwrap().propose(Order::Pay(10)).await.unwrap();
    }
    let leader = one.group(7).status().await.unwrap().leader.unwrap();
    let wrong = [&one, &two, &three][leader as usize - 1];
    World::pass(Duration::from_secs(2)).await;
    let before = wrong.status().await.unwrap();
    assert!(two.verify(7).await.unwrap().all_agree());
    let after = wrong.status().await.unwrap();
    assert_eq!((after.resting, after.counters.heartbeats), (2, before.counters.heartbeats));

    wrong.group(7).read_stale(|account| account.memory.flip()).await.unwrap();
    assert_eq!(outvoted(&two.verify(7).await.unwrap()), [leader]);
    assert_contains(alarm_of(wrong.node()), format!("`member refill {leader} --group 7`"));
    fails!(wrong.group(7).read(|_| ()), GroupError::Failed { .. });
    assert_eq!(wrong.group(8).read(|it| it.balance).await, Ok(10));
    assert_eq!(wrong.group(7).propose(Order::Pay(1)).await, Ok(11));
    let forced: Vec<_> = wrong.force_backup().await.unwrap().collect().await;
    fs::write(place.path("forced"), forced.concat()).unwrap();
    let rescue = Fleet::start(place.builder(7).bootstrap(), |_| <Account>::default()).await.unwrap();
    assert_eq!(rescue.restore(place.path("forced")).await.unwrap().created, 1);
    assert_eq!(rescue.group(7).read(|it| (it.memory.get(), it.balance)).await, Ok((4, 11)));
    assert_contains(rescue.force_backup().await.err().unwrap(), "no replica of this node is outvoted");

    let refilled = two.refill(7, leader).await.unwrap();
    assert!(refilled.verification.all_agree() && BackupInfo::read(&refilled.saved).is_ok(), "{refilled:?}");
    assert_eq!(
        (wrong.group(7).read(|it| (it.balance, it.memory.get())).await, alarm_of(wrong.node())),
        (Ok((11, 0)), String::new())
    );

    three.shutdown().await;
    let three = fleet::<1>(&place, 3).await;
    // Each group differs from its own past, and from the others.
    let found = eventually(async || three.node().divergences(), |found| found.len() == 4).await;
    assert!(found.iter().all(|it| it.kind == DivergenceKind::Response), "{found:?}");
}

#[test]
fn there_is_a_way_out_after_each_member_was_outvoted_once() {
    let mut cluster = TestCluster::start(1, 3, <Account>::default);
    for id in 1..=3 {
        cluster.read_stale(id, |it| it.luck.flip());
        cluster.propose(Order::Draw).unwrap();
        cluster.pass(Duration::from_secs(5));
        verify(&mut cluster, id);
        if id < 3 {
            // Drops its checksums, as further commands would.
            cluster.run(id, async |node| node.snapshot().await.unwrap());
            cluster.shutdown(id);
            cluster.restart(id);
            cluster.leader();
        }
    }
    cluster.run(1, async |node| node.refill(1, Some(3)).await).unwrap();
}

#[test]
fn members_that_differ_from_their_past_do_not_replace_the_last_good_state() {
    let (cluster, _) = cluster_after(3, [Order::Pay(10)]);
    let mut cluster = cluster.deploy(Account::<1>::default);
    for id in [3, 2] {
        cluster.shutdown(id);
        cluster.restart(id);
        assert_eq!(cluster.run(id, async |node| node.ready(MINUTE).await), Err(NotReady::Diverged));
        assert_contains(alarm(&mut cluster, id), "than before its restart");
    }
    let refilled = cluster.run(2, async |node| node.refill(1, None).await);
    assert_contains(refilled.unwrap_err(), "no majority");
}

/// Reads snapshots up to its own format.
fn formatted(format: u64) -> HookedSum {
    HookedSum::new(move |step, number| match step {
        Step::Apply => Ok(number),
        Step::WriteSnapshot => Ok(number * 10 + format),
        Step::ReadSnapshot if number % 10 > format => Err(std::io::ErrorKind::InvalidData.into()),
        Step::ReadSnapshot => Ok(number / 10),
    })
}

#[test]
fn a_member_starts_after_a_refill_that_it_could_not_read() {
    let mut cluster = TestCluster::start(1, 3, || formatted(0));
    cluster.propose(9).unwrap();
    let mut cluster = cluster.deploy(|| formatted(1));
    for id in [1, 2] {
        cluster.kill(id);
        cluster.restart(id);
        cluster.run(id, async |node| node.ready(MINUTE).await.unwrap());
    }
    assert_contains(cluster.run(1, async |node| node.refill(3, None).await).unwrap_err(), "cannot be used");
    let mut cluster = cluster.deploy(|| formatted(0));
    cluster.shutdown(3);
    cluster.try_restart(3).unwrap();
    cluster.pass(MINUTE);
    assert_eq!(cluster.read_stale(3, |it| it.sum), 9);
}

#[derive(Default, Clone, Serialize, Deserialize)]
#[serde(into = "Versioned", from = "Versioned")]
struct Labels(HashSet<u64>);

#[derive(Serialize, Deserialize)]
enum Versioned {
    V1(Vec<u64>),
}

impl From<Labels> for Versioned {
    fn from(labels: Labels) -> Self {
        Self::V1(labels.0.into_iter().collect())
    }
}

impl From<Versioned> for Labels {
    fn from(Versioned::V1(list): Versioned) -> Self {
        Self(list.into_iter().collect())
    }
}

impl StateMachine for Labels {
    type Command = u64;
    type Response = ();
    const IS_ORDERED: bool = false;

    fn apply(&mut self, _: u64, count: u64) {
        self.0.extend(0..count);
    }
}

#[test]
fn a_hash_set_that_is_stored_in_a_versioned_enum_raises_no_alarm() {
    let mut cluster = TestCluster::start(1, 3, Labels::default);
    cluster.propose(30).unwrap();
    let verification = verify(&mut cluster, 1);
    assert!(verification.all_agree(), "{verification:?}");
}

#[test]
fn a_renamed_response_type_raises_no_alarm() {
    #[derive(Serialize, Deserialize)]
    struct Receipt(Vec<u64>);
    #[derive(Serialize, Deserialize)]
    #[serde(rename = "Receipt")]
    struct Invoice(Vec<u64>);
    #[derive(Default, Clone, Serialize, Deserialize)]
    struct Till<const IS_NEW: bool>(u8);
    impl StateMachine for Till<false> {
        type Command = u64;
        type Response = Receipt;
        fn apply(&mut self, _: u64, item: u64) -> Receipt {
            Receipt(vec![item])
        }
    }
    impl StateMachine for Till<true> {
        type Command = u64;
        type Response = Invoice;
        fn apply(&mut self, _: u64, item: u64) -> Invoice {
            Invoice(vec![item])
        }
    }
    let mut cluster = TestCluster::start(1, 1, Till::<false>::default);
    cluster.propose(7).unwrap();
    cluster.upgrade(Till::<true>::default);
}

#[tokio::test(crate = "world")]
async fn an_outvoted_preferred_leader_gives_up_the_leadership() {
    let (place, mut nodes) = (Place::new(), Vec::new());
    for id in 1..=3 {
        nodes.push(Fleet::start(member(&place, id), |_| <Account>::default()).await.unwrap());
    }
    let mut placement = Placement::voters([1, 2, 3]);
    placement.preferred = Some(1);
    nodes[0].create(7, placement).await.unwrap().propose(Order::Pay(10)).await.unwrap();
    World::pass(Duration::from_secs(2)).await;
    nodes[0].group(7).read_stale(|it| it.memory.flip()).await.unwrap();
    assert_eq!(outvoted(&nodes[1].verify(7).await.unwrap()), [1]);
    crate::common::fleet::replica(&nodes[1], 7, |status| status.leader > Some(1)).await;
}

/// Only node 3 has a schedule.
async fn scheduled_on_three(place: &Place, id: NodeId) -> Node<Account> {
    let builder = member(place, id).verify_every((id == 3).then_some(60 * MINUTE));
    builder.start(<Account>::default()).await.unwrap()
}

async fn with_third_flipped(place: &Place) -> Vec<Node<Account>> {
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(scheduled_on_three(place, id).await);
    }
    nodes[0].propose(Order::Pay(10)).await.unwrap();
    nodes[2].read(|it| it.memory.flip()).await.unwrap();
    nodes
}

#[tokio::test(crate = "world")]
async fn a_comparison_without_partners_is_repeated_soon() {
    let place = Place::new();
    let nodes = with_third_flipped(&place).await;
    nodes[0].abort().await;
    nodes[1].abort().await;
    World::pass(Duration::from_secs(35)).await;
    let _back = tokio::join!(biased; scheduled_on_three(&place, 1), scheduled_on_three(&place, 2));
    World::pass(MINUTE / 2).await;
    assert_ne!(alarm_of(&nodes[2]), "");
}

#[tokio::test(crate = "world")]
async fn a_state_from_a_snapshot_is_compared_within_a_minute_of_the_start() {
    let place = Place::new();
    let nodes = with_third_flipped(&place).await;
    nodes[2].snapshot().await.unwrap();
    nodes[2].shutdown().await;
    let three = scheduled_on_three(&place, 3).await;
    World::pass(MINUTE / 2).await;
    assert_ne!(alarm_of(&three), "");
}

#[test]
fn a_member_that_differs_from_its_past_is_named_and_is_no_donor() {
    let (cluster, _) = cluster_after(3, [Order::Pay(10)]);
    let mut cluster = cluster.deploy(Account::<1>::default);
    for id in [3, 2] {
        cluster.shutdown(id);
        cluster.restart(id);
        assert_eq!(cluster.run(id, async |node| node.ready(MINUTE).await), Err(NotReady::Diverged));
    }
    let verification = verify(&mut cluster, 3);
    assert_contains(cluster.run(2, async |node| node.refill(1, Some(2)).await).unwrap_err(), "its own past");
    assert_contains(&verification.members[&2], "than before its restart");
}

#[test]
fn a_faulty_majority_wins_if_it_has_nothing_to_replay() {
    let (mut cluster, _) = cluster_after(3, [Order::Pay(10)]);
    for id in [3, 2] {
        cluster.run(id, async |node| node.snapshot().await.unwrap());
    }
    let mut cluster = cluster.deploy(Account::<1>::default);
    for id in [3, 2] {
        cluster.shutdown(id);
        cluster.restart(id);
        cluster.run(id, async |node| node.ready(MINUTE).await.unwrap());
    }
    cluster.propose(Order::Pay(10)).unwrap();
    assert_eq!(outvoted(&verify(&mut cluster, 2)), [1]);
}

#[tokio::test(crate = "world")]
async fn a_mismatch_is_stored_after_a_passing_error() {
    let place = Place::new();
    let node = place.builder(1).bootstrap().start(<Account>::default()).await.unwrap();
    node.propose(Order::Pay(10)).await.unwrap();
    node.shutdown().await;
    let node = place.builder(1).start(Account::<1>::default()).await.unwrap();
    let file = place.dir(1).join("checksums");
    fs::remove_file(&file).unwrap();
    fs::create_private_dir_all(&file).unwrap();
    World::pass(MINUTE).await;
    fs::remove_dir_all(&file).unwrap();
    World::pass(MINUTE).await;
    node.abort().await;
    // Without the file, this start would have nothing to compare with.
    let node = place.builder(1).start(Account::<1>::default()).await.unwrap();
    assert_eq!(node.read(|it| it.balance).await, Ok(9));
    assert_ne!(alarm_of(&node), "");
}

#[test]
fn a_misread_snapshot_is_found_also_if_no_entry_follows_it() {
    let mut cluster = TestCluster::start(1, 1, HookedSum::plain);
    cluster.propose(7).unwrap();
    cluster.run(1, async |node| drop(node.snapshot().await));
    for forgets in [true, false] {
        cluster.shutdown(1);
        let hook = move |step, sum| Ok(if forgets && step == Step::ReadSnapshot { 0 } else { sum });
        cluster = cluster.deploy(move || HookedSum::new(hook));
        cluster.restart(1);
        let alarms = cluster.run(1, async |node| node.status().alarms);
        assert_eq!(alarms.iter().any(|alarm| alarm.kind == AlarmKind::Diverged), forgets);
    }
}

#[test]
#[should_panic(expected = "than of the old one's snapshot")]
fn an_upgrade_finds_a_changed_apply_behind_a_snapshot_and_a_new_version() {
    let mut cluster = TestCluster::start(1, 1, Account::<0>::default);
    cluster.propose(Order::PayQuietly(10)).unwrap();
    cluster.run(1, async |node| drop(node.snapshot().await));
    cluster.upgrade(Account::<1, 1>::default);
}

#[test]
#[should_panic(expected = "than of the old one's snapshot")]
fn an_upgrade_finds_a_changed_wake_on_disk() {
    let mut cluster = TestCluster::start(1, 1, Program::on_disk(FiledTimers::open));
    cluster.propose(1).unwrap();
    cluster.pass(MINUTE);
    cluster.upgrade(Program::on_disk(|folder| Ok(FiledTimers::open(folder)?.forgetful())));
}

#[test]
fn an_upgrade_accepts_the_same_program_on_disk() {
    let mut cluster = TestCluster::start(1, 1, Program::on_disk(FiledTimers::open));
    cluster.propose(1).unwrap();
    cluster.pass(MINUTE);
    assert!(cluster.upgrade(Program::on_disk(FiledTimers::open)).propose(1).is_ok());
}

#[test]
#[should_panic(expected = "opening a state must not change its data")]
fn an_upgrade_finds_a_migration_that_loses_data() {
    let mut cluster = TestCluster::start(1, 1, Program::on_disk(FiledTimers::open));
    cluster.propose(100_000).unwrap();
    cluster.upgrade(Program::on_disk(|folder| Ok(FiledTimers::open(folder)?.without_timers())));
}

#[test]
fn settle_finds_what_a_snapshot_of_a_state_on_disk_omits() {
    let mut cluster = TestCluster::start(1, 1, Program::on_disk(FiledTimers::open));
    cluster.propose(1).unwrap();
    let failure = cluster
        .settle_by(|state| quorate_node::DiskStateMachine::notes(&**state).unwrap().len())
        .unwrap_err();
    assert!(failure.to_string().contains("a snapshot does not restore"), "{failure}");
}

#[test]
fn an_ordered_state_notices_the_order_of_a_hash_set_in_a_list() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Queue {
        waiting: HashSet<u32>,
        ready: Vec<u32>,
    }
    impl StateMachine for Queue {
        type Command = HashSet<u32>;
        type Response = ();
        fn apply(&mut self, _: u64, jobs: HashSet<u32>) {
            self.ready.extend(std::mem::replace(&mut self.waiting, jobs));
        }
    }
    let mut cluster = TestCluster::start(1, 3, Queue::default);
    for agrees in [true, false] {
        cluster.propose((0..50).collect()).unwrap();
        assert_eq!(cluster.run(1, async |node| node.verify().await.all_agree()), agrees);
    }
}

/// Adds jobs at the front if it `IS_REVERSED`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Jobs<const IS_ORDERED: bool, const IS_REVERSED: bool>(Vec<u32>);

impl<const IS_ORDERED: bool, const IS_REVERSED: bool> StateMachine for Jobs<IS_ORDERED, IS_REVERSED> {
    type Command = u32;
    type Response = ();
    const IS_ORDERED: bool = IS_ORDERED;

    fn apply(&mut self, _: u64, job: u32) {
        self.0.insert(if IS_REVERSED { 0 } else { self.0.len() }, job);
    }
}

#[tokio::test(crate = "world")]
async fn another_order_raises_an_alarm_and_the_member_goes_on() {
    let place = Place::new();
    let one = member(&place, 1).start(Jobs::<true, false>::default()).await.unwrap();
    let _two = member(&place, 2).start(Jobs::<true, false>::default()).await.unwrap();
    let three = member(&place, 3).start(Jobs::<true, true>::default()).await.unwrap();
    three.propose_many(vec![1, 2, 3]).await;

    let verification = one.verify().await;
    let found = Vec::from_iter(verification.divergences().map(|it| (it.node, it.kind, it.is_outvoted)));
    assert_eq!(found, [(3, DivergenceKind::Order, false)]);
    assert_contains(alarm_of(&three), "IS_ORDERED");
    assert_eq!(three.read(|jobs| jobs.0.clone()).await, Ok(vec![3, 2, 1]));
    three.ready(MINUTE).await.unwrap();

    assert!(one.refill(3, None).await.unwrap().verification.all_agree());
    assert_eq!(three.read(|jobs| jobs.0.clone()).await, Ok(vec![1, 2, 3]));
    assert_eq!(alarm_of(&three), "");
}

#[tokio::test(crate = "world")]
async fn a_replay_in_another_order_raises_an_alarm_unless_the_state_is_unordered() {
    async fn alarm_after_replay<const IS_ORDERED: bool>(builder: impl Fn() -> Builder) -> String {
        let node = builder().start(Jobs::<IS_ORDERED, false>::default()).await.unwrap();
        node.propose_many(vec![1, 2, 3]).await;
        node.shutdown().await;
        let node = builder().start(Jobs::<IS_ORDERED, true>::default()).await.unwrap();
        node.ready(MINUTE).await.unwrap();
        alarm_of(&node)
    }
    let place = Place::new();
    assert_contains(
        alarm_after_replay::<true>(|| place.builder(1).bootstrap()).await,
        "than before its restart",
    );
    assert_eq!(alarm_after_replay::<false>(|| place.builder(2).bootstrap()).await, "");
}

#[test]
fn a_snapshot_with_a_hash_map_in_a_part_that_json_cannot_hold_is_no_difference() {
    #[derive(Default)]
    struct Grid(HashMap<(u32, u32), u32>);

    impl StateMachine for Grid {
        type Command = u32;
        type Response = ();
        const IS_ORDERED: bool = false;

        fn apply(&mut self, _: u64, count: u32) {
            self.0.extend((0..count).map(|number| ((number, number), number)));
        }
    }

    impl Snapshot for Grid {
        type Frozen = HashMap<(u32, u32), u32>;

        fn freeze(&self) -> Self::Frozen {
            self.0.clone()
        }

        fn write_snapshot(frozen: Self::Frozen, out: &mut dyn io::Write) -> io::Result<()> {
            HashMap::write_snapshot(frozen, out)
        }

        fn read_snapshot(&self, input: &mut dyn io::Read) -> io::Result<Self> {
            self.0.read_snapshot(input).map(Self)
        }
    }
    let mut cluster = TestCluster::start(1, 3, Grid::default);
    cluster.propose(500).unwrap();
    assert!(verify(&mut cluster, 1).all_agree());
}

#[test]
fn a_string_may_become_a_type_with_a_compact_form() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Owner<T>(Option<T>);
    impl<T: Clone + Serialize + serde::de::DeserializeOwned + std::str::FromStr + Send + Sync + 'static>
        StateMachine for Owner<T>
    {
        type Command = String;
        type Response = Option<T>;
        fn apply(&mut self, _: u64, address: String) -> Option<T> {
            self.0 = address.parse().ok();
            self.0.clone()
        }
    }
    let mut cluster = TestCluster::start(1, 3, || Owner::<String>(None));
    cluster.propose("127.0.0.1".to_owned()).unwrap();
    cluster.pass(Duration::from_secs(1));
    let mut cluster = cluster.deploy(|| Owner::<std::net::Ipv4Addr>(None));
    cluster.shutdown(3);
    cluster.restart(3);
    assert_eq!(cluster.run(3, async |node| node.verify().await.divergences().count()), 0);
    assert_eq!(cluster.run(3, async |node| alarm_of(node)), "");
}
