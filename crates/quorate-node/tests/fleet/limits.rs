//! A group that is slow, faulty or too large delays no other. Commands and states that a fleet cannot take.

use std::sync::Mutex;
use std::sync::atomic::Ordering;

use quorate_node::StartError;
use serde::{Deserialize, Serialize, Serializer};

use super::*;
use crate::common::sums::{HookedSum, Step};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_reader_hangs_hands_its_group_over() {
    let place = Place::new();
    let all: [_; 3] = fleets(&place).await;
    all[0].create(1, Placement::voters([1, 2, 3])).await.unwrap();
    let leader = replica(&all[0], 1, |status| status.leader.is_some()).await.leader.unwrap() as usize;
    let (group, runtime) = (all[leader - 1].group(1), tokio::runtime::Handle::current());
    let ((_release, released), (reads, is_reading)) =
        (std::sync::mpsc::channel::<()>(), tokio::sync::oneshot::channel());
    std::thread::spawn(move || runtime.block_on(group.read_stale(|_| (reads.send(()), released.recv()))));
    is_reading.await.unwrap();
    write(&all[leader % 3], 1, "a").await;
}

/// On real threads, because a simulated machine runs blocking work in place.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[expect(clippy::await_holding_lock, reason = "the lock holds up a state machine")]
async fn a_group_that_blocks_in_apply_delays_no_other() {
    let place = Place::new();
    let [fleet] = fleets(&place).await;
    let slow = fleet.with_timeout(10 * DEADLINE).create(1, Placement::voters([1])).await.unwrap();
    let gate = GATE.lock().unwrap();
    let propose = |line: &str| {
        let (slow, line) = (slow.clone(), line.to_owned());
        tokio::spawn(async move { slow.propose(line).await })
    };
    let blocked = propose("block");
    eventually(async || BLOCKED.load(Ordering::Relaxed), |count| *count == 1).await;
    let later = propose("later");
    // These wait for the state. They must not take the only thread of the runtime with them.
    let readers = [true, false].map(|is_stale| {
        let slow = slow.clone();
        tokio::spawn(
            async move { if is_stale { slow.read_stale(|_| ()).await } else { slow.read(|_| ()).await } },
        )
    });

    for group in 2..10 {
        fleet.create(group, Placement::voters([1])).await.unwrap();
        write(&fleet, group, "a").await;
        assert_eq!(lines(&fleet, group).await, ["a"]);
    }
    unhealthy(&fleet, 1, |problem| matches!(problem, HealthProblem::ApplyLags { .. })).await;
    assert!(!blocked.is_finished());

    drop(gate);
    assert_eq!((blocked.await.unwrap().unwrap(), later.await.unwrap().unwrap()), (0, 1));
    assert!(join_all(readers).await.into_iter().all(|read| read.unwrap().is_ok()));
    replica(&fleet, 1, |status| status.illness.is_none()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[expect(clippy::await_holding_lock, reason = "the lock holds up state machines")]
async fn states_that_block_while_they_load_delay_neither_the_start_nor_other_groups() {
    static LOADS: Mutex<()> = Mutex::new(());
    let gated = |group| {
        HookedSum::new(move |step, number| {
            if matches!((group, step), (1 | 2, Step::Apply) | (3, Step::ReadSnapshot)) {
                drop(LOADS.lock());
            }
            Ok(number)
        })
    };
    let place = Place::new();
    let one = Fleet::start(place.builder(1).bootstrap(), |_| HookedSum::plain()).await.unwrap();
    let two = Fleet::start(place.builder(2).join_as_learner(place.addr(1)), gated).await.unwrap();
    for group in 1..=4 {
        let both = Placement::voters([1, 2]).preferring(group);
        let placement = if group <= 2 { both } else { Placement::voters([2]) };
        let state = GroupSnapshot::at(&HookedSum::plain(), 0).unwrap();
        one.create_from(group, placement, state).await.unwrap().propose(5).await.unwrap();
        assert_eq!(two.group(group).read(|state| state.sum).await, Ok(5));
    }
    two.shutdown().await;

    let gate = LOADS.lock().unwrap();
    let two = within(Fleet::start(place.builder(2), gated)).await.unwrap();
    assert_eq!(two.group(4).propose(1).await, Ok(6));
    assert_eq!(one.group(1).propose(1).await, Ok(6), "a replica that loads counts for the quorum");
    assert_eq!(one.group(2).propose(1).await, Ok(6), "so does the preferred leader");
    let brief = Duration::from_millis(50);
    for group in (1..=3).map(|group| two.with_timeout(brief).group(group)) {
        fails!(group.read_stale(|_| ()), GroupError::Timeout { .. });
        fails!(group.read(|_| ()), _);
        let status = group.status().await.unwrap();
        assert!(matches!(status.illness, Some(HealthProblem::ApplyLags { .. })), "{status:?}");
        assert_ne!(status.leader, Some(2));
    }
    assert!(two.node().ready(brief).await.is_err());

    drop(gate);
    assert_eq!(two.group(3).read_stale(|state| state.sum).await, Ok(5));
    assert_eq!(two.group(1).read(|state| state.sum).await, Ok(6));
    _ = eventually(async || two.node().ready(DEADLINE).await, Result::is_ok).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[expect(clippy::await_holding_lock, reason = "the lock holds up state machines")]
async fn blocked_loads_leave_one_of_two_workers_free_and_give_way_when_abandoned() {
    static LOADS: Mutex<()> = Mutex::new(());
    static BEGUN: Mutex<Vec<GroupId>> = Mutex::new(Vec::new());
    let gated = |group| {
        HookedSum::new(move |step, number| {
            if step == Step::ReadSnapshot {
                BEGUN.lock().unwrap().push(group);
                drop(LOADS.lock());
            }
            Ok(number)
        })
    };
    let begun =
        async |count| eventually(async || BEGUN.lock().unwrap().clone(), |it| it.len() >= count).await;
    let (place, mut limits) = (Place::new(), Limits::default());
    limits.workers = 2;
    let fleet = Fleet::start(place.builder(1).bootstrap(), |_| HookedSum::plain()).await.unwrap();
    for group in [1, 2] {
        let state = GroupSnapshot::at(&HookedSum::plain(), 0).unwrap();
        fleet.create_from(group, Placement::voters([1]), state).await.unwrap().propose(5).await.unwrap();
    }
    fleet.shutdown().await;

    let gate = LOADS.lock().unwrap();
    let fleet = within(Fleet::start_with(place.builder(1), limits, gated)).await.unwrap();
    let first = begun(1).await[0];
    assert_eq!(fleet.create(3, Placement::voters([1])).await.unwrap().propose(1).await, Ok(1));
    fleet.abandon(first).await.unwrap();
    let second = begun(2).await[1];
    drop(gate);
    assert_eq!(fleet.group(second).propose(1).await, Ok(6));
}

#[tokio::test(crate = "world")]
async fn a_panic_in_apply_ends_one_group() {
    let place = Place::new();
    let [one, two] = fleets(&place).await;
    for group in [1, 2] {
        create_led(&one, group, &[1, 2], &["a"]).await;
    }
    let error = fails!(hasty(&one).group(1).propose("panic".to_owned()), _);
    assert!(error.may_have_effect(), "the command is in the log: {error:?}");
    let has_panicked = |problem: &HealthProblem| problem.to_string().contains("asked to panic");
    unhealthy(&one, 1, has_panicked).await;
    fails!(hasty(&one).group(1).read(|_| ()), GroupError::Failed { group: 1, .. });
    fails!(one.group(1).read_stale(|_| ()), GroupError::Failed { group: 1, .. });
    fails!(one.group(1).snapshot_stale(), GroupError::Failed { group: 1, .. });
    assert_eq!(write(&two, 2, "b").await, 2);

    one.shutdown().await;
    let one = start(place.builder(1)).await;
    unhealthy(&one, 1, has_panicked).await;
    assert_eq!(lines(&one, 2).await, ["a", "b"]);
    one.abandon(1).await.unwrap();
    one.create(1, Placement::voters([1, 2])).await.unwrap();
    assert_eq!(write(&one, 1, "new").await, 1);
    eventually(async || one.status().await.unwrap(), |status| status.ill_count == 0).await;
}

#[tokio::test(crate = "world")]
async fn a_panic_of_a_reader_or_of_a_new_state_ends_no_other_group() {
    let place = Place::new();
    let new_state = |group| if group == 13 { panic!("no such state") } else { Lines::default() };
    let fleet = Fleet::start(place.builder(1).bootstrap(), new_state).await.unwrap();
    let group = fleet.create(1, Placement::voters([1])).await.unwrap();
    _ = hasty(&fleet).create(13, Placement::voters([1])).await;
    unhealthy(&fleet, 13, |problem| matches!(problem, HealthProblem::Failed { .. })).await;
    let reader = tokio::spawn(async move { group.read::<()>(|_| panic!("asked to panic")).await });
    assert!(reader.await.unwrap_err().is_panic());
    assert_eq!(write(&fleet, 1, "a").await, 1);
    assert_eq!(lines(&fleet, 1).await, ["a"]);
}

#[tokio::test(crate = "world")]
async fn a_group_over_its_quota_takes_only_commands_that_free_space() {
    let place = Place::new();
    let mut limits = Limits::default();
    limits.group_bytes = 20_000;
    let [one, two] = fleets_with(&place, limits, |builder| builder).await;
    for group in [1, 2] {
        one.create(group, Placement::voters([1])).await.unwrap();
    }
    let long = "x".repeat(1000);
    let full =
        eventually(async || two.group(1).propose(long.clone()).await, Result::is_err).await.unwrap_err();
    assert!(matches!(full, GroupError::OverQuota { group: 1, max: 20_000, .. }), "{full:?}");
    assert!(!full.may_have_effect());
    unhealthy(&one, 1, |problem| matches!(problem, HealthProblem::OverQuota)).await;
    assert!((19..=45).contains(&lines(&one, 1).await.len()));

    // A small state stays within its quota, however much is written.
    for _ in 0..30 {
        assert_eq!((write(&two, 2, &long).await, write(&two, 2, "clear").await), (1, 0));
    }

    assert_eq!(write(&two, 1, "clear").await, 0);
    let again = eventually(async || two.group(1).propose(long.clone()).await, Result::is_ok).await;
    assert_eq!(again.unwrap(), 1);
    replica(&one, 1, |status| status.illness.is_none()).await;
}

/// Responds with the command, and keeps nothing.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Echo(u8);

impl StateMachine for Echo {
    type Command = String;
    type Response = String;

    fn apply(&mut self, _index: u64, text: String) -> String {
        text
    }
}

#[tokio::test(crate = "world")]
async fn stored_responses_do_not_count_for_the_quota() {
    let (place, mut limits) = (Place::new(), Limits::default());
    limits.group_bytes = 2000;
    let [one, two] = fleets_of::<Echo, 2>(&place, limits, &|node| node).await;
    let group = one.create(1, Placement::voters([1])).await.unwrap();
    two.group(1).propose("x".repeat(5000)).await.unwrap();
    group.propose(String::new()).await.unwrap();
    replica(&one, 1, |status| status.snapshot_bytes > 5000).await;
    group.propose(String::new()).await.unwrap();

    // The same holds for a snapshot that was received.
    one.place(1, Placement::voters([2])).await.unwrap();
    replica(&two, 1, |status| status.snapshot_bytes > 5000).await;
    group.propose(String::new()).await.unwrap();
}

#[tokio::test(crate = "world")]
async fn a_group_without_a_quorum_cannot_take_all_places_for_commands() {
    let place = Place::new();
    let [one, two] = fleets_with(&place, Limits::default(), |node| node.in_flight_max(16, 8 << 20)).await;
    one.create(1, Placement::voters([1, 2]).preferring(1)).await.unwrap();
    one.create(2, Placement::voters([1])).await.unwrap();
    write(&one, 1, "a").await;
    two.abort().await;
    let one = hasty(&one);
    let stuck = one.group(1);
    let flood = join_all((0..30).map(|_| stuck.propose("b".to_owned())));
    let (results, _) = tokio::join!(biased; flood, write(&one, 2, "a"));
    let refused = results.iter().filter(|result| matches!(result, Err(GroupError::Overloaded { group: 1 })));
    assert!(refused.count() >= 14, "{results:?}");
}

#[tokio::test(crate = "world")]
async fn a_full_disk_refuses_commands_until_there_is_space() {
    let place = Place::new();
    let [one] = fleets(&place).await;
    let group = one.create(1, Placement::voters([1])).await.unwrap();
    write(&one, 1, "a").await;
    world::machine().disk("/").set_capacity(Some(0));
    let (hasty, long) = (hasty(&one).group(1), "x".repeat(100_000));
    let is_refused = |result: &_| matches!(result, Err(GroupError::NoSpace { group: 1 }));
    _ = eventually(async || hasty.propose(long.clone()).await, is_refused).await;
    assert_eq!(group.read_stale(|lines| lines.0[0].clone()).await.unwrap(), "a");

    world::machine().disk("/").set_capacity(None);
    _ = eventually(async || group.propose("b".to_owned()).await, Result::is_ok).await;
    let written = lines(&one, 1).await;
    one.shutdown().await;
    assert!(lines(&start(place.builder(1)).await, 1).await == written);
}

/// A number that can be encoded only if it is even.
#[derive(Debug, PartialEq, Deserialize)]
struct Even(u32);

impl Serialize for Even {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 % 2 {
            0 => serializer.serialize_newtype_struct("Even", &self.0),
            _ => Err(serde::ser::Error::custom("the number is odd")),
        }
    }
}

/// Adds the half of each command. Commands from 100 on need version 1.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Halves<const VERSION: u32>(u32);

impl<const VERSION: u32> StateMachine for Halves<VERSION> {
    type Command = Even;
    type Response = Even;
    const COMMAND_VERSION: u32 = VERSION;

    fn command_version(command: &Even) -> u32 {
        u32::from(command.0 >= 100)
    }

    fn apply(&mut self, _index: u64, command: Even) -> Even {
        self.0 += command.0 / 2;
        Even(self.0)
    }
}

#[tokio::test(crate = "world")]
async fn commands_and_responses_must_be_readable_by_all_members() {
    let place = Place::new();
    let first = Fleet::start(place.builder(1).bootstrap(), |_| Halves::<0>(0)).await.unwrap();
    let old = Fleet::start(place.builder(2).join(place.addr(1)), |_| Halves::<0>(0)).await.unwrap();
    within(first.shutdown()).await;
    let new = Fleet::start(place.builder(1), |_| Halves::<1>(0)).await.unwrap();
    let group = new.create(1, Placement::voters([1]).with_learners([2])).await.unwrap();

    fails!(group.propose(Even(1)), GroupError::Invalid { .. });
    let error = fails!(group.propose(Even(2)), GroupError::NoResponse { .. });
    assert!(error.may_have_effect());
    assert_eq!(old.group(1).propose(Even(2)).await.unwrap(), Even(2));
    fails!(group.propose(Even(100)), GroupError::TooNew { version: 1, member: 2, reads: 0 });

    within(old.shutdown()).await;
    let upgraded = Fleet::start(place.builder(2), |_| Halves::<1>(0)).await.unwrap();
    let accepted = eventually(async || group.propose(Even(100)).await, Result::is_ok).await;
    assert_eq!(accepted.unwrap(), Even(52));
    assert_eq!(upgraded.group(1).read(|halves| halves.0).await.unwrap(), 52);
}

#[tokio::test(crate = "world")]
async fn what_a_fleet_cannot_run_is_refused() {
    let place = Place::new();
    let builder = || place.builder(1).bootstrap();

    fails!(Fleet::start(builder().log_only(), |_| Lines::default()), StartError::Config(_));
}

#[tokio::test(crate = "world")]
async fn the_smallest_limits_stop_nothing() {
    let (place, mut limits) = (Place::new(), Limits::default());
    (limits.log_bytes, limits.snapshots, limits.workers) = (0, 0, 0);
    let [one, two] = fleets_with(&place, limits, |node| node.snapshot_every(2).snapshot_keep(0)).await;
    one.create(1, Placement::voters([1])).await.unwrap();
    for count in 1..=5 {
        assert_eq!(write(&two, 1, "a").await, count);
    }
    one.place(1, Placement::voters([2])).await.unwrap();
    assert_eq!(lines(&two, 1).await.len(), 5);
}
