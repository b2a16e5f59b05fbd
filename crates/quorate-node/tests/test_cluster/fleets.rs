//! The test cluster with fleets: the same state machines and mistakes, in groups.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_node::StateMachine;
use quorate_node::fleet::{GroupError, GroupSnapshot, Placement};
use quorate_node::testing::{ManyGroups, Program, Search, TestCluster, TestFailure, World};
use serde::{Deserialize, Serialize};

use super::{Bank, MINUTE, Order, panic_of, setting};
use crate::common::engine::{Engine, Map, append};

fn banks() -> Program<Bank, ManyGroups> {
    Program::fleet(1..=2, |_| Bank::default())
}

#[track_caller]
fn assert_names(failure: impl ToString, parts: &[&str]) {
    let failure = failure.to_string();
    println!("{failure}");
    assert!(parts.iter().all(|part| failure.contains(part)), "{failure}");
}

#[test]
fn calls_without_a_group_go_to_the_first_one() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(7, 3, banks());
    cluster.propose(Order::Pay(1, 40))?;
    let leader = cluster.leader();
    cluster.fail_power(leader);
    assert_eq!(cluster.propose(Order::Pay(1, 2))?, 42);
    assert_ne!(cluster.leader(), leader);
    cluster.settle()?;
    cluster.restart(leader);
    cluster.pass_until(MINUTE, |bank| !bank.audits.is_empty())?;
    cluster.settle()?;
    assert_eq!(cluster.read_stale(leader, Bank::total), 42);
    assert_eq!((cluster.group(1).read(Bank::total)?, cluster.group(2).read(Bank::total)?), (42, 0));
    Ok(())
}

#[test]
fn a_repair_takes_a_move_back_unless_the_application_has_placed_the_group() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(1, 3, banks().placement(Placement::voters([1, 2])));
    for group in cluster.groups() {
        cluster.group(group).move_from(1);
        cluster.group(group).propose(Order::Pay(1, 5))?;
    }
    cluster.settle()?;
    assert_eq!((cluster.group(1).replicas(), cluster.read(Bank::total)?), (vec![2, 3], 5));
    assert_names(
        panic_of(|| cluster.read_stale(1, |_| ())),
        &["in group 1, node 1 runs no replica", "[2, 3]"],
    );
    assert_names(panic_of(|| cluster.group(1).move_from(1)), &["node 1 is no voter"]);
    assert_names(panic_of(|| _ = cluster.group(9).leader()), &["in group 9", "does not exist"]);
    assert_eq!(cluster.group(9).propose(Order::Open), Err(GroupError::NotFound { group: 9 }));
    cluster.run(1, async |fleet| fleet.place(2, Placement::voters([3])).await)?;
    cluster.repair();
    cluster.settle()?;
    assert_eq!((cluster.group(1).replicas(), cluster.group(2).replicas()), (vec![1, 2], vec![3]));
    cluster.kill(3);
    assert_names(cluster.settle().unwrap_err(), &["in group 2, no leader", "node 3 is down"]);
    Ok(())
}

#[test]
fn settle_names_a_mistake_with_its_group() {
    for (order, parts) in [
        (Order::Stamp, ["in group 2, at index", "first differ in their states after", "(\"Stamp\")"]),
        (Order::PayUnsaved, ["in group 2, a snapshot does not restore", "unsaved: 1", "unsaved: 0"]),
        (Order::Panic, ["in group 2, the replica on node", "has stopped", "asked to panic"]),
    ] {
        let mut cluster = TestCluster::start(7, 2, banks());
        cluster.propose(Order::Open).unwrap();
        cluster.group(2).submit(1, order);
        cluster.pass(MINUTE / 10);
        assert_names(cluster.settle().unwrap_err(), &parts);
    }
}

fn run_with_faults(seed: u64) -> (u64, Bank) {
    let program = banks().options(|_, builder| builder.snapshot_every(5).snapshot_keep(0));
    let program = program.task(async |fleet| {
        for group in [1, 2].into_iter().cycle() {
            let paid = fleet.group(group).propose(Order::Pay(1, 1)).await;
            assert_ne!(paid, Err(GroupError::NotFound { group }), "tasks begin after the groups");
            World::pass(MINUTE / 3).await;
        }
    });
    let mut cluster = TestCluster::start(seed, 3 + seed % 2, program);
    cluster.pass_with_faults(setting("MINUTES", 2) as u32 * MINUTE);
    cluster.settle().unwrap();
    assert_eq!([1, 2].map(|group| cluster.group(group).replicas().len()), [3, 3]);
    (cluster.digest(), cluster.read(Bank::clone).unwrap())
}

#[test]
fn a_seed_repeats_the_run_of_a_fleet() {
    let seeds = 0..setting("SEEDS", 2);
    let digests = seeds.clone().map(|seed| {
        let other = std::thread::spawn(move || run_with_faults(seed));
        let (digest, bank) = run_with_faults(seed);
        assert!(bank.total() > 0, "seed {seed}");
        assert_eq!(other.join().unwrap(), (digest, bank), "seed {seed}");
        digest
    });
    assert_eq!(digests.collect::<HashSet<_>>().len(), seeds.count());
}

#[test]
fn a_search_passes_a_correct_fleet() -> Result<(), TestFailure> {
    Search::new(banks(), |random| Order::Pay(random.below(5), 1))
        .finally("each payment counts once, in its group", |bank, outcomes| {
            let acknowledged =
                outcomes.iter().filter(|outcome| matches!(outcome.result, Some(Ok(_)))).count();
            (acknowledged..=outcomes.len()).contains(&(bank.total() as usize))
        })
        .commands(12)
        .seeds(0..setting("SEEDS", 2))
        .run()
}

#[test]
fn a_search_names_the_group_that_breaks_a_rule() {
    let search = || {
        let program = Program::fleet(1..=2, |group| Bank { openings: group, ..Bank::default() });
        Search::new(program, |_| Order::Pay(1, 1)).members(1).commands(2)
    };
    let holds = |bank: &Bank| bank.openings == 1 || bank.total() == 0;
    for search in [search().always("empty", holds), search().finally("empty", move |bank, _| holds(bank))] {
        let parts = ["in group 2, node 1 breaks the rule", "cluster.group(2).submit(1, Pay(1, 1));"];
        assert_names(search.run().unwrap_err(), &parts);
    }
}

#[test]
fn a_search_finds_a_mistake_that_needs_a_move() {
    // The mistake: a worker relies on a replica on its own node.
    let program = Program::fleet([1], |_| Bank::default()).task(async |fleet| {
        while !matches!(fleet.group(1).read_stale(|_| ()).await, Err(GroupError::NotHere { .. })) {
            World::pass(MINUTE / 60).await;
        }
        panic!("the replica has left");
    });
    let failure =
        Search::new(program, |_| Order::Open).members(2).commands(1).seeds(0..40).run().unwrap_err();
    assert_names(failure, &["the replica has left", "cluster.group(1).move_from("]);
}

/// A sum that begins with the id of its group. It has an old and a new program.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Tally<const IS_NEW: bool>(u64);

#[derive(Serialize, Deserialize)]
enum Count {
    Add(u64),
    /// The response depends on the replica.
    Ticket,
    /// The new program changes the response, changes the effect, or panics.
    OtherResponse,
    OtherEffect,
    Unsupported,
}

impl<const IS_NEW: bool> StateMachine for Tally<IS_NEW> {
    type Command = Count;
    type Response = u64;

    fn apply(&mut self, _index: u64, count: Count) -> u64 {
        static TICKETS: AtomicU64 = AtomicU64::new(0);
        let before = self.0;
        match count {
            Count::Add(add) => self.0 += add,
            Count::Ticket => return TICKETS.fetch_add(1, Ordering::Relaxed),
            Count::OtherResponse => return IS_NEW.into(),
            Count::OtherEffect => self.0 += u64::from(IS_NEW),
            Count::Unsupported if IS_NEW => panic!("no longer supported"),
            Count::Unsupported => {}
        }
        before
    }
}

fn tallies<const IS_NEW: bool>(snapshot_every: u64) -> Program<Tally<IS_NEW>, ManyGroups> {
    Program::fleet(1..=2, Tally).options(move |_, builder| builder.snapshot_every(snapshot_every))
}

#[test]
fn a_move_does_not_hide_a_response_that_differs() {
    let mut cluster = TestCluster::start(1, 2, tallies::<false>(100));
    cluster.group(2).propose(Count::Ticket).unwrap();
    cluster.run(1, async |fleet| fleet.place(2, Placement::voters([2])).await).unwrap();
    let parts = ["in group 2, node 1 and node 2 first differ in their responses", "(\"Ticket\")"];
    assert_names(cluster.settle().unwrap_err(), &parts);
}

#[test]
fn an_upgrade_names_the_group_whose_log_gets_another_result() {
    // With a snapshot after each entry, no replica applies the command again.
    for (count, snapshot_every, part) in [
        (Count::OtherResponse, 1, "(\"OtherResponse\") with 1, and the old one with 0"),
        (Count::OtherEffect, 1, "the new program makes another state of the log"),
        (Count::Unsupported, 1, "the new program cannot apply log entry"),
        (Count::Unsupported, 100, "the replica on node 1 has stopped"),
    ] {
        let mut cluster = TestCluster::start(1, 1, tallies::<false>(snapshot_every));
        cluster.group(2).propose(count).unwrap();
        cluster.pass(MINUTE / 10);
        assert_names(panic_of(|| drop(cluster.upgrade(tallies::<true>(100)))), &["in group 2, ", part]);
    }
}

#[test]
fn an_upgrade_refuses_other_commands() {
    let mut cluster = TestCluster::start(1, 1, tallies::<false>(100));
    cluster.propose(Count::Add(1)).unwrap();
    assert_names(panic_of(|| drop(cluster.upgrade(banks()))), &["node 1 does not start"]);
}

#[test]
fn an_upgrade_passes_groups_that_began_with_a_state_or_were_created_again() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(1, 3, tallies::<false>(100));
    cluster.group(2).propose(Count::Add(100))?;
    cluster.run(1, async |fleet| {
        fleet.create_from(3, Placement::voters([2, 3]), GroupSnapshot::at(&Tally::<false>(30), 9)?).await?;
        fleet.remove(2).await?;
        fleet.create(2, Placement::voters([3])).await?;
        anyhow::Ok(())
    })?;
    for group in cluster.groups() {
        cluster.group(group).propose(Count::Add(5))?;
    }
    let mut cluster = cluster.upgrade(tallies::<true>(100));
    assert_eq!([1, 2, 3].map(|group| cluster.group(group).read(|tally| tally.0).unwrap()), [6, 7, 35]);
    Ok(cluster.settle()?)
}

#[test]
fn settle_reports_the_panic_of_a_groups_task() {
    let work = async |group: quorate_node::fleet::Group<Bank>| assert_eq!(group.id(), 1);
    let program = banks().task(move |fleet| async move { drop(fleet.run_on_replicas(work).await) });
    let mut cluster = TestCluster::start(7, 1, program);
    cluster.pass(MINUTE / 10);
    assert_names(cluster.settle().unwrap_err(), &["in group 2", "task has panicked"]);
}

#[test]
fn settle_waits_for_a_move_and_calls_go_to_the_quorum_of_the_group() -> anyhow::Result<()> {
    let mut cluster = TestCluster::start(7, 5, banks().placement(Placement::voters([1, 2, 3])));
    cluster.group(1).move_from(1);
    cluster.settle()?;
    assert_eq!(cluster.group(1).replicas(), [2, 3, 4]);
    cluster.cut(&[2, 3]);
    assert_eq!(cluster.group(2).read(Bank::total)?, 0);
    Ok(())
}

#[test]
fn a_fleet_moves_from_memory_to_disk_and_its_slots_are_compared() -> anyhow::Result<()> {
    // This engine uses the files of its host, and a simulated machine lacks the real folder.
    let on_disk = Program::fleet_on_disk([1], |folder| {
        quorate_host::fs::create_dir_all(folder)?;
        Engine::open(folder)
    });
    let mut cluster = TestCluster::start(1, 3, Program::fleet([1], |_| Map::default()));
    let seed = GroupSnapshot::at(&Map { values: [("a".into(), "0".into())].into(), ..Map::default() }, 9)?;
    cluster.run(1, async |fleet| fleet.create_from(2, Placement::voters([1, 2]), seed).await.map(drop))?;
    cluster.group(2).propose(append("a", 1))?;
    let mut cluster = cluster.upgrade(on_disk);
    cluster.propose(append("b", 1))?;
    cluster.restart(2);
    cluster.group(2).propose(append("a", 2))?;
    cluster.group(2).move_from(1);
    cluster.settle_by(|map| map.values())?;
    assert_eq!(cluster.group(2).read_stale(3, |map| map.get("a")), "012");
    cluster.read_stale(3, |map| map.lose_values());
    assert_names(cluster.settle_by(|map| map.values()).unwrap_err(), &["in group 1", "from that of node 3"]);
    Ok(())
}
