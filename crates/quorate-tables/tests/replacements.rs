//! A restore that replaces a running group, or brings back much replicated metadata.

use std::time::Duration;

use quorate_node::fleet::{Fleet, GroupError, GroupId, HealthProblem, Limits, Placement, RestoreOptions};
use quorate_node::testing::{ManyGroups, Program, TestCluster};
use quorate_node::{Disk, ReplicatedMetadata, StateMachine};
use quorate_tables::{Abort, Rejection, Table, TableMachine, Tables, Transaction, tables};
use serde::{Deserialize, Serialize};

tables! {
    for Orders;
    const ORDERS: Table<u64, ()> = Table::new("orders");
}

struct Orders;

impl TableMachine for Orders {
    type Command = u64;
    type Response = Result<(), Rejection>;
    type Event = ();

    fn apply(tx: &mut Transaction<Self>, id: u64) -> Result<(), Abort<Rejection>> {
        Ok(tx.put(ORDERS, id, ())?)
    }

    fn rejected(cause: Rejection) -> Self::Response {
        Err(cause)
    }

    fn frees_space(_: &u64) -> bool {
        false
    }
}

type State = Disk<Tables<Orders>>;

/// A state in memory.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Lines(Vec<String>);

impl StateMachine for Lines {
    type Command = String;
    type Response = ();

    fn apply(&mut self, _index: u64, line: String) {
        self.0.push(line);
    }
}

const GROUP: GroupId = 5;

/// The group has one order in the backup of node 1, and two now.
fn with_backup(seed: u64, placement: Placement) -> TestCluster<State, ManyGroups> {
    let mut cluster = TestCluster::start(seed, 3, Program::fleet_on_disk([], Tables::<Orders>::open));
    cluster.run(1, async |fleet| {
        let group = fleet.create(GROUP, placement).await.unwrap();
        group.propose(1).await.unwrap().unwrap();
        fleet.backup_to("/saved").await.unwrap();
        group.propose(2).await.unwrap().unwrap();
    });
    cluster
}

/// The group is on all three nodes. It has one line in the backup of node 1, and two now.
fn in_memory_with_backup(limits: Limits) -> TestCluster<Lines, ManyGroups> {
    let mut cluster = TestCluster::start(1, 3, Program::fleet([], |_| Lines::default()).limits(limits));
    cluster.run(1, async |fleet| {
        let group = fleet.create(GROUP, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
        group.propose("saved".to_owned()).await.unwrap();
        fleet.backup_to("/saved").await.unwrap();
        group.propose("later".to_owned()).await.unwrap();
    });
    cluster
}

async fn lines(fleet: &Fleet<Lines>) -> Vec<String> {
    fleet.group(GROUP).read(|lines| lines.0.clone()).await.unwrap()
}

async fn illnesses(fleet: &Fleet<Lines>) -> Vec<HealthProblem> {
    let replicas = fleet.survey_group(GROUP).await.unwrap().replicas;
    replicas.into_values().filter_map(|replica| replica.unwrap().illness).collect()
}

fn replacing() -> RestoreOptions {
    RestoreOptions::default().only([GROUP]).replace()
}

async fn replace(fleet: &Fleet<State>) {
    assert_eq!(fleet.restore_with("/saved", replacing()).await.unwrap().created, 1);
    let orders = fleet.group(GROUP).read(|tables| tables.view().all(ORDERS).count()).await;
    assert_eq!(orders.unwrap().unwrap(), 1);
}

#[test]
fn a_group_is_replaced_while_the_catalog_has_no_space() {
    let mut cluster = with_backup(1, Placement::voters([1]));
    cluster.fill_disk(2);
    cluster.fill_disk(3);
    cluster.pass(Duration::from_secs(60));
    cluster.run(1, async |fleet| replace(fleet).await);
}

#[test]
fn a_replaced_group_keeps_its_placement() {
    let mut cluster = with_backup(1, Placement::voters([3]));
    cluster.run(1, async |fleet| fleet.place(GROUP, Placement::voters([1, 2])).await.unwrap());
    cluster.kill(3);
    cluster.run(1, async |fleet| {
        replace(fleet).await;
        assert_eq!(fleet.placement(GROUP).unwrap().voters, [1, 2].into());
    });
}

#[test]
fn a_group_with_a_dead_or_full_node_is_not_replaced() {
    for fault in [TestCluster::kill, TestCluster::fill_disk] {
        let mut cluster = with_backup(1, Placement::voters([1, 2, 3]));
        fault(&mut cluster, 3);
        cluster.pass(Duration::from_secs(120));
        cluster.run(1, async |fleet| {
            let error = fleet.restore_with("/saved", replacing()).await.unwrap_err().to_string();
            assert!(error.contains("is unchanged") && error.contains("node 3"), "{error}");
            let orders = fleet.group(GROUP).read(|tables| tables.view().all(ORDERS).count()).await;
            assert_eq!(orders.unwrap().unwrap(), 2);
        });
    }
}

#[test]
fn an_idle_group_in_memory_is_not_replaced_beside_a_full_disk() {
    let mut cluster = in_memory_with_backup(Limits::default());
    cluster.pass(Duration::from_secs(30));
    cluster.fill_disk(3);
    cluster.pass(Duration::from_secs(120));
    cluster.run(1, async |fleet| {
        assert!(illnesses(fleet).await.is_empty(), "only the node knows that it is full");
        let error = fleet.restore_with("/saved", replacing()).await.unwrap_err().to_string();
        assert!(error.contains("node 3 (its disk is full), and is unchanged"), "{error}");
        assert_eq!(lines(fleet).await, ["saved", "later"]);
    });

    cluster.free_disk(3);
    cluster.pass(Duration::from_secs(120));
    cluster.run(1, async |fleet| {
        assert_eq!(fleet.restore_with("/saved", replacing()).await.unwrap().created, 1);
        assert_eq!(lines(fleet).await, ["saved"]);
    });
}

#[test]
fn a_group_over_its_quota_is_replaced() {
    let mut limits = Limits::default();
    limits.group_bytes = 20_000;
    let mut cluster = in_memory_with_backup(limits);
    let refusal = (0..100).find_map(|_| cluster.group(GROUP).propose("x".repeat(1000)).err());
    assert!(matches!(refusal, Some(GroupError::OverQuota { .. })), "{refusal:?}");
    cluster.pass(Duration::from_secs(30));

    cluster.run(1, async |fleet| {
        assert!(illnesses(fleet).await.contains(&HealthProblem::OverQuota));
        assert_eq!(fleet.restore_with("/saved", replacing()).await.unwrap().created, 1);
        fleet.group(GROUP).propose("again".to_owned()).await.unwrap();
        assert_eq!(lines(fleet).await, ["saved", "again"]);
    });
}

#[test]
fn the_file_of_a_recovery_keeps_the_timers_held() {
    let mut cluster = with_backup(1, Placement::voters([1, 3]));
    cluster.run(1, async |fleet| fleet.restore_with("/saved", replacing().hold_timers()).await.unwrap());
    cluster.kill(3);
    cluster.pass(Duration::from_secs(30));
    cluster.run(1, async |fleet| {
        fleet.node().force_remove(3).await.unwrap();
        assert_eq!(fleet.recover("/recovered").await.unwrap().created, 1);
        assert!(fleet.list_groups(GROUP.., 1)[0].holds_timers);

        fleet.remove(GROUP).await.unwrap();
        fleet.restore("/recovered").await.unwrap();
        assert!(fleet.list_groups(GROUP.., 1)[0].holds_timers);
    });
}

#[test]
fn an_interrupted_replacement_can_be_repeated() {
    for delay_ms in [0, 4, 8, 13, 20, 25, 40] {
        let mut cluster = with_backup(delay_ms, Placement::voters([1, 2, 3]));
        let _task = cluster
            .spawn(1, |fleet| async move { fleet.restore_with("/saved", replacing()).await.map(drop) });
        cluster.pass(Duration::from_millis(delay_ms));
        cluster.kill(1);
        cluster.pass(Duration::from_secs(10));
        cluster.restart(1);
        cluster.pass(Duration::from_secs(10));
        cluster.run(1, async |fleet| replace(fleet).await);
    }
}

#[test]
fn the_greatest_metadata_is_restored_despite_a_low_limit_for_commands() {
    let program = Program::fleet_on_disk([], Tables::<Orders>::open)
        .options(|_, builder| builder.command_bytes_max(64 << 10));
    TestCluster::start(1, 3, program).run(2, async |fleet| {
        let set = async |bytes| {
            fleet.node().read(|_| ()).await.unwrap();
            assert!(
                fleet.node().set_metadata(fleet.node().metadata().revision, vec![7_u8; bytes]).await.unwrap()
            );
        };
        set(ReplicatedMetadata::FLEET_BYTES_MAX).await;
        fleet.backup_to("/saved").await.unwrap();
        set(0).await;

        fleet.restore("/saved").await.unwrap();
        fleet.node().read(|_| ()).await.unwrap();
        assert_eq!(fleet.node().metadata().bytes.len(), ReplicatedMetadata::FLEET_BYTES_MAX);
    });
}
