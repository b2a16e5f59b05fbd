//! The same application as one group and as a fleet, under faults, limits and upgrades.

use std::time::Duration;

use quorate_node::divergence::Verdict;
use quorate_node::fleet::{Fleet, Limits, Placement, check_storage_engine};
use quorate_node::testing::{ManyGroups, Program, Random, Search, TestCluster};
use quorate_node::{Disk, Node, check_disk_state_machine};
use quorate_tables::{KEY_BYTES_MAX, Rejection, RowKey, TRANSACTION_BYTES_MAX, Tables};

use crate::mail::{Command, InMemory, Letter, Mail, NewLetter, OldLetter, TIMERS, letters, send};

fn one_group<L: Letter>() -> Program<Disk<Tables<Mail<L>>>> {
    Program::on_disk(Tables::open)
}

fn fleet() -> Program<Disk<Tables<Mail>>, ManyGroups> {
    Program::fleet_on_disk(0..2, Tables::<Mail>::open)
}

fn expire(subject: &str, seconds: u64) -> Command {
    Command::Expire { id: (1, subject.to_owned()), seconds }
}

fn draw(random: &mut Random) -> Command {
    let subject = random.below(8).to_string();
    match random.below(8) {
        0 => Command::Clear { tenant: 1 },
        1 => expire(&subject, random.below(60)),
        _ => send(random.below(2), subject, random.below(3000) as usize),
    }
}

#[test]
fn tables_pass_the_checks_of_storage_engines() {
    let commands = || {
        (0..12)
            .map(|number| send(number.min(1), number, 2000))
            .chain([expire("3", 0), Command::Clear { tenant: 1 }])
    };
    check_disk_state_machine(Tables::<Mail>::open, commands()).unwrap();
    check_storage_engine(Tables::<Mail>::open, commands()).unwrap();
}

/// With `SEED`, which `.ci/full tables` draws, it runs more seeds from that one on.
#[test]
fn members_agree_after_drawn_faults() {
    let first = std::env::var("SEED").map(|seed| seed.parse::<u64>().unwrap());
    let seeds = first.map_or(0..1, |first| first..first + 30);
    Search::new(one_group::<OldLetter>(), draw).seeds(seeds.clone()).run_by(letters).unwrap();
    Search::new(fleet(), draw).seeds(seeds).run_by(letters).unwrap();
}

#[test]
fn a_power_failure_of_all_members_loses_no_letter_and_no_timer() {
    let mut cluster = TestCluster::start(1, 3, fleet());
    for command in [send(1, "a", 5), send(1, "b", 5), send(1, "c", 5), expire("a", 200), expire("b", 9000)] {
        cluster.group(1).propose(command).unwrap().unwrap();
    }
    for id in cluster.ids() {
        cluster.fail_power(id);
    }
    cluster.repair();
    assert_eq!(cluster.group(1).read(letters).unwrap().len(), 3);

    cluster.pass(Duration::from_secs(250));
    assert_eq!(cluster.group(1).read(letters).unwrap().len(), 2);
    cluster.settle_by(letters).unwrap();
}

#[test]
fn a_rejected_command_leaves_no_row_and_no_event_even_if_it_ignores_the_error() {
    let mut cluster = TestCluster::start(1, 3, one_group::<OldLetter>());
    let before = cluster.run(1, async |node| node.read_at(|_| ()).await.unwrap().1);
    let small = ((9, "small".to_owned()), 1);
    let commands = vec![
        send(1, "before", 1),
        Command::Send(vec![small.clone(), ((9, "k".repeat(KEY_BYTES_MAX)), 1), small.clone()]),
        Command::Send(vec![small, ((9, "large".to_owned()), TRANSACTION_BYTES_MAX)]),
        send(2, "after", 1),
    ];
    let responses = cluster.run(1, async |node| node.propose_many(commands).await);
    let too_long = Rejection::KeyTooLong { table: "letters".to_owned() };
    assert_eq!(
        Vec::from_iter(responses.into_iter().flatten()),
        [Ok(()), Err(too_long), Err(Rejection::TransactionTooLarge), Ok(())]
    );

    cluster.settle_by(letters).unwrap();
    assert_eq!(cluster.read(letters).unwrap().len(), 2);
    let events =
        cluster.run(2, async |node| node.subscribe(|tables| tables.feed(), before).next().await.unwrap());
    assert_eq!(Vec::from_iter(events.into_iter().map(|(_, tenant)| tenant)), [1, 2]);
}

#[test]
fn a_new_field_does_not_move_the_limit() {
    fn assert_limit<L: Letter>() {
        let mut cluster = TestCluster::start(1, 1, one_group::<L>());
        // 64 for the change, 22 for its name, and 28 for the row without its text.
        let largest = TRANSACTION_BYTES_MAX - 114;
        assert_eq!(cluster.propose(send(1, "", largest + 1)).unwrap(), Err(Rejection::TransactionTooLarge));
        assert_eq!(cluster.propose(send(1, "", largest)).unwrap(), Ok(()));
    }
    assert_limit::<OldLetter>();
    assert_limit::<NewLetter>();
}

#[test]
#[should_panic(expected = "a timer has failed: a key of the table `letters`")]
fn a_rejected_timer_stops_the_node_with_its_cause() {
    let mut cluster = TestCluster::start(1, 1, one_group::<OldLetter>());
    cluster.propose(expire("rejected", 1)).unwrap().unwrap();
    cluster.pass(Duration::from_secs(30));
    cluster.settle_by(letters).unwrap();
}

#[test]
fn a_new_field_raises_no_alarm_although_the_members_store_different_bytes() {
    let mut cluster = TestCluster::start(1, 3, one_group::<OldLetter>());
    cluster.propose_on(1, send(1, "old", 5)).unwrap().unwrap();
    cluster.settle_by(letters).unwrap();
    // Node 1 keeps the row of the old program. The others lose it, and write it again from their logs.
    cluster.run(1, async |node| node.snapshot().await).unwrap();

    let mut cluster = cluster.deploy(one_group::<NewLetter>());
    for id in cluster.ids() {
        cluster.fail_power(id);
        cluster.restart(id);
        cluster.propose_on(id, send(1, id, 5)).unwrap().unwrap();
        let verdicts = cluster.run(id, async |node| node.verify().await).members;
        assert!(id < 3 || verdicts.values().all(|verdict| *verdict == Verdict::Agrees), "{verdicts:?}");
    }

    cluster.settle_by(letters).unwrap();
    let [first, last] =
        [1, 3].map(|id| cluster.read_stale(id, |tables| crate::one_table::snapshot_of(tables)));
    assert_ne!(first, last);
    for id in cluster.ids() {
        assert_eq!(cluster.run(id, async |node| node.divergences()), []);
    }
}

#[test]
fn a_state_in_memory_moves_to_tables_node_by_node() {
    let mut cluster = TestCluster::start(1, 3, InMemory::default);
    for number in 0..130 {
        cluster.propose(send(number, "old", 5)).unwrap().unwrap();
    }
    let mut cluster = cluster.upgrade(one_group::<OldLetter>());
    cluster.add_member();
    cluster.settle_by(letters).unwrap();
    assert_eq!(cluster.read(letters).unwrap().len(), 130);
}

#[test]
fn a_group_over_its_quota_only_deletes() {
    let mut limits = Limits::default();
    limits.group_bytes = 50_000;
    let mut cluster = TestCluster::start(1, 1, fleet().limits(limits));
    let accepted =
        (0..20).take_while(|number| cluster.group(0).propose(send(1, number, 10_000)).is_ok()).count();
    assert!((4..8).contains(&accepted), "{accepted}");

    cluster.group(1).propose(send(1, "other", 10_000)).unwrap().unwrap();
    cluster.group(0).propose(Command::Clear { tenant: 1 }).unwrap().unwrap();
    cluster.group(0).propose(send(1, "again", 10_000)).unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_group_becomes_many() {
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup");
    let builder = |name| {
        Node::builder(1, folder.path().join(name), "127.0.0.1:0")
            .bootstrap()
            .request_timeout(Duration::from_secs(600))
    };
    let node = builder("node").start_on_disk(Tables::<Mail>::open).await.unwrap();
    for command in (0..6).map(|tenant| send(tenant, "a", 300_000)).chain([expire("a", 9000)]) {
        node.propose(command).await.unwrap().unwrap();
    }
    node.backup().await.unwrap().write_to(&backup).unwrap();

    let fleet =
        Fleet::start_on_disk(builder("fleet"), Limits::default(), Tables::<Mail>::open).await.unwrap();
    let of_letter = |key: &RowKey<'_>| key.of(<Mail>::LETTERS).map(|(tenant, _)| tenant % 2);
    let forgetful = Tables::<Mail>::divide(Placement::copies(1), of_letter);
    let error = fleet.import_streamed(&backup, forgetful).await.unwrap_err();
    assert!(error.to_string().contains("`timers` has no group"), "{error}");
    assert!(fleet.groups().is_empty());

    let of_any = move |key: &RowKey<'_>| of_letter(key).or(key.of(TIMERS).map(|(_, (tenant, _))| tenant % 2));
    fleet.import_streamed(&backup, Tables::<Mail>::divide(Placement::copies(1), of_any)).await.unwrap();
    for id in 0..2 {
        let expected = [0, 2, 4].map(|tenant| ((tenant + id, "a".to_owned()), 300_000));
        assert_eq!(fleet.group(id).read(letters).await.unwrap(), expected.into());
        let timers = fleet.group(id).read(|tables| tables.view().range(TIMERS, ..).count()).await.unwrap();
        assert_eq!(timers.unwrap(), id);
    }
}
