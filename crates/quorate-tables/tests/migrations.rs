//! Refusals, new indexes and stored events in running clusters, with one group and with many.

use std::time::Duration;

use quorate_node::divergence::Verdict;
use quorate_node::events::FeedError;
use quorate_node::testing::{ManyGroups, Program, TestCluster};
use quorate_node::{AlarmKind, Disk, Node};
use quorate_tables::{Rejection, Tables};

use crate::stock::{Command, Items, Refusal, Release, item, items, v0, v1, v2, without_index};

type State<M> = Disk<Tables<M>>;

/// More than one step has.
const COUNT: u64 = 1200;
const WITHIN: Duration = Duration::from_secs(600);

fn one_group<M: Release>() -> Program<State<M>> {
    Program::on_disk(Tables::open)
}

fn fleet<M: Release>() -> Program<State<M>, ManyGroups> {
    Program::fleet_on_disk(0..3, Tables::<M>::open)
}

fn rows<M: Release>(tables: &State<M>) -> Items {
    items(&tables.view())
}

fn ready<M: Release>(tables: &State<M>) -> Vec<&'static str> {
    M::check(&tables.view())
}

fn put(id: u64, sku: impl ToString) -> Command {
    Command::Put(vec![(id, item(sku, &[1], 50))])
}

fn fill() -> Command {
    Command::Put((0..COUNT).map(|id| (id, item(id, &[], 1))).collect())
}

fn alarms<S: quorate_node::StateMachine>(node: &Node<S>, kind: AlarmKind) -> Vec<String> {
    node.status().alarms.into_iter().filter(|alarm| alarm.kind == kind).map(|alarm| alarm.text).collect()
}

#[test]
fn an_index_begins_once_all_members_know_it_and_a_duplicate_stops_it_until_a_command_corrects_that() {
    let mut cluster = TestCluster::start(1, 3, one_group::<v0::Stock>());
    cluster.propose(fill()).unwrap().unwrap();

    let mut cluster = cluster.deploy(one_group::<v1::Stock>());
    cluster.restart(1);
    cluster.restart(2);
    // The old member accepts this duplicate, so the new ones must accept it too.
    cluster.propose_on(1, put(COUNT, 7)).unwrap().unwrap();
    cluster.pass(Duration::from_secs(60));
    assert_eq!(cluster.read_stale(1, ready), ["by_tag"]);

    cluster.restart(3);
    cluster.pass(Duration::from_secs(60));
    let leader = cluster.leader();
    let failed = cluster.run(leader, async |node| alarms(node, AlarmKind::MigrationFailed));
    assert!(failed[0].contains("the rows 7 and 1200 of the table `items`"), "{failed:?}");

    cluster.propose(Command::Delete(7)).unwrap().unwrap();
    cluster.pass_until(WITHIN, |tables| tables.view().is_ready(v1::BY_SKU).unwrap()).unwrap();
    let duplicate = Refusal::Rejected(Rejection::Duplicate { index: "by_sku".to_owned() });
    assert_eq!(cluster.propose(put(7, 7)).unwrap(), Err(duplicate));

    cluster.add_member();
    cluster.settle_by(|tables| (rows(tables), ready(tables))).unwrap();
    let verdicts = cluster.run(leader, async |node| node.verify().await).members;
    assert!(verdicts.values().all(|verdict| *verdict == Verdict::Agrees), "{verdicts:?}");
    assert_eq!(cluster.run(leader, async |node| node.status().alarms), []);
}

#[test]
fn each_group_is_migrated_under_faults_also_an_idle_one() {
    let mut cluster = TestCluster::start(2, 3, fleet::<v0::Stock>());
    cluster.group(0).propose(fill()).unwrap().unwrap();
    cluster.group(1).propose(put(1, "a")).unwrap().unwrap();

    let mut cluster = cluster.deploy(fleet::<v2::Stock>());
    cluster.restart(1);
    cluster.restart(2);
    cluster.shutdown(3);
    let leader = cluster.group(2).leader();
    cluster.pass(Duration::from_secs(10));
    let waiting = cluster.run(leader, async |fleet| alarms(fleet.node(), AlarmKind::Migration));
    assert!(waiting[0].contains("`by_sku` waits until all members have schema version 1"), "{waiting:?}");

    cluster.restart(3);
    cluster.pass_with_faults(Duration::from_secs(120));
    cluster.repair();
    cluster.pass(Duration::from_secs(120));
    cluster.settle_by(rows).unwrap();
    for group in 0..3 {
        assert_eq!(cluster.group(group).read(ready).unwrap(), ["by_sku", "slugs", "sold_out"], "{group}");
    }
    for id in cluster.ids() {
        assert_eq!(cluster.run(id, async |fleet| alarms(fleet.node(), AlarmKind::Migration)), [""; 0]);
    }
}

#[test]
fn the_first_command_of_a_new_group_has_all_indexes() {
    let mut cluster = TestCluster::start(3, 1, fleet::<v1::Stock>());
    let twice = Command::Put(vec![(1, item("a", &[], 1)), (2, item("a", &[], 1))]);
    let (found, response) = cluster.run(1, async |fleet| {
        fleet.create(9, quorate_node::fleet::Placement::copies(1)).await.unwrap();
        let found = fleet.group(9).read(|tables| tables.view().get(v1::BY_SKU, &"a".to_owned())).await;
        (found, fleet.group(9).propose(twice).await)
    });
    assert_eq!(found.unwrap().unwrap(), None);
    assert!(matches!(response, Ok(Err(Refusal::Rejected(Rejection::Duplicate { .. })))), "{response:?}");
}

#[test]
fn a_refusal_keeps_its_changes_only_in_entries_from_before_cluster_version_6() {
    let program = one_group::<without_index::Stock>().options(|_, builder| builder.hold_cluster_version());
    let mut cluster = TestCluster::start(1, 3, program);
    cluster.propose(put(1, "a")).unwrap().unwrap();
    assert_eq!(cluster.propose(Command::Take(vec![1, 2])).unwrap(), Err(Refusal::OutOfStock(2)));

    cluster.run(1, async |node| node.raise_cluster_version().await).unwrap();
    assert_eq!(cluster.propose(Command::Take(vec![1, 2])).unwrap(), Err(Refusal::OutOfStock(2)));

    // These replay both refusals.
    cluster.fail_power(2);
    cluster.repair();
    cluster.add_member();
    cluster.settle_by(rows).unwrap();
    assert_eq!(cluster.read(rows).unwrap()[&1].count, 49);
}

#[test]
fn a_subscriber_continues_on_any_member_after_an_upgrade() {
    let mut cluster = TestCluster::start(1, 3, one_group::<v0::Stock>());
    let start = cluster.run(1, async |node| node.read_at(|_| ()).await.unwrap().1);
    for command in [
        put(1, "a"),
        put(2, "b"),
        Command::Take(vec![1, 2]),
        Command::Take(vec![1, 3]),
        Command::Take(vec![2]),
    ] {
        drop(cluster.propose(command).unwrap());
    }

    let mut cluster = cluster.upgrade(one_group::<v1::Stock>());
    for id in cluster.ids() {
        let events = cluster.run(id, async |node| node.subscribe(|tables| tables.feed(), start).next().await);
        assert_eq!(Vec::from_iter(events.unwrap().into_iter().map(|(_, id)| id)), [1, 2, 2]);
    }

    for _ in 0..3 {
        cluster.propose(put(1, "a")).unwrap().unwrap();
        cluster.propose(Command::Take(vec![1; 50])).unwrap().unwrap();
    }
    cluster.run(1, async |node| node.read(|_| ()).await).unwrap();
    let missed = cluster.run(1, async |node| node.subscribe(|tables| tables.feed(), start).next().await);
    assert!(matches!(missed, Err(FeedError::Missed { .. })), "{missed:?}");
}

#[test]
fn a_subscriber_of_a_group_continues_on_a_new_replica() {
    let mut cluster = TestCluster::start(1, 4, fleet::<v0::Stock>());
    cluster.group(1).propose(put(1, "a")).unwrap().unwrap();
    cluster.group(1).propose(Command::Take(vec![1])).unwrap().unwrap();
    let leaving = cluster.group(1).replicas()[0];
    cluster.group(1).move_from(leaving);

    let mut cluster = cluster.upgrade(fleet::<v1::Stock>());
    for id in cluster.group(1).replicas() {
        let events = cluster.run(id, async |fleet| {
            fleet.group(1).subscribe(|tables| tables.feed(), 0).await.unwrap().next().await
        });
        assert_eq!(events.unwrap().len(), 1);
    }
}
