//! What `status`, the events of the page and the metrics say about a fleet, on simulated machines.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::StateMachine;
use quorate_node::fleet::{Fleet, Limits, Placement};
use quorate_node::testing::{Process, World};
use quorate_service::Service;
use quorate_service::axum::Router;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::mpsc;

use crate::simulated::program;

const GROUPS: u64 = 12;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Notes(String);

impl StateMachine for Notes {
    type Command = String;
    type Response = ();

    fn apply(&mut self, _: u64, note: String) {
        self.0 += &note;
    }
}

/// Node N runs on the machine 127.0.1.N.
struct Cluster {
    nodes: BTreeMap<u8, (Process, Fleet<Notes>)>,
    world: World,
}

impl Cluster {
    /// Starts this number of nodes, and creates groups with three copies.
    fn of(size: u8) -> Self {
        let mut cluster = Self { nodes: BTreeMap::new(), world: World::new(1) };
        (1..=size).for_each(|id| cluster.start(id, "1.0"));
        cluster.on(1, async |fleet| fleet.node().bootstrap().await).unwrap();
        cluster.pass(10);
        cluster.on(1, async |fleet| fleet.create_many(1..=GROUPS, Placement::copies(3)).await).unwrap();
        cluster.pass(10);
        cluster
    }

    fn start(&mut self, id: u8, version: &'static str) {
        let (started, mut fleets) = mpsc::unbounded_channel();
        let service = service(started).version(version);
        let addresses =
            format!("--listen 127.0.1.{id}:7400 --peer-listen 127.0.1.{id}:7500 --insecure-peers");
        let cluster = if id == 1 { "" } else { "--join 127.0.1.1:7500" };
        let line = format!("serve --id {id} --data /data {addresses} {cluster}");

        let process = self.world.machine([127, 0, 1, id]).start();
        drop(process.run(program(line, |arguments, console| service.main_on(arguments, console))));
        let fleet = self.world.block_on(fleets.recv()).unwrap();
        self.nodes.insert(id, (process, fleet));
    }

    fn kill(&mut self, id: u8) {
        self.nodes[&id].0.kill();
    }

    fn on<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        id: u8,
        work: impl FnOnce(Fleet<Notes>) -> F,
    ) -> T {
        let (process, fleet) = &self.nodes[&id];
        self.world.block_on(process.run(work(fleet.clone()))).unwrap()
    }

    fn pass(&self, seconds: u64) {
        self.world.block_on(World::pass(Duration::from_secs(seconds)));
    }

    fn run(&self, line: &str) -> String {
        let service = service(mpsc::unbounded_channel().0);
        let line = format!("{line} -s 127.0.1.1:7400");
        self.world.block_on(program(line, |arguments, console| service.main_on(arguments, console))).1
    }

    /// The lines of `status` about problems.
    fn problems(&self) -> Vec<String> {
        let is_problem = |line: &&str| line.starts_with("problem: ") || line.starts_with("note: ");
        self.run("status").lines().filter(is_problem).map(str::to_owned).collect()
    }

    /// The sum of the series of a node whose names begin so.
    fn metric(&self, id: u8, name: &str) -> f64 {
        let text = self.on(id, async |fleet| fleet.prometheus().await);
        let series = text.lines().filter(|line| line.starts_with(&format!("quorate_{name}")));
        series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }

    /// The history of all nodes, as the page gets it.
    fn history(&self) -> Value {
        serde_json::to_value(self.on(1, async |fleet| fleet.node().history(Duration::MAX).await)).unwrap()
    }

    fn events(&self) -> Vec<Value> {
        let history = self.history();
        history["runs"]
            .as_array()
            .unwrap()
            .iter()
            .flat_map(|run| run["events"].as_array().unwrap().clone())
            .collect()
    }
}

fn service(started: mpsc::UnboundedSender<Fleet<Notes>>) -> Service<()> {
    let routes = move |fleet| {
        drop(started.send(fleet));
        Router::new()
    };
    Service::fleet("notes", Limits::default(), |_| Notes::default(), routes)
}

#[test]
fn a_dead_node_is_one_problem_that_tells_when_its_groups_are_copied() {
    let mut cluster = Cluster::of(4);
    assert_eq!(cluster.problems(), [""; 0]);

    cluster.kill(4);
    cluster.pass(70);
    let text = "problem: Node 4 does not respond. 9 of 12 groups have two of three copies. They will be copied to other nodes in 4 minutes. \
                The catalog cannot lose another voter. Start node 4 again, or check the network. If the data is lost, replace it.";
    assert_eq!(cluster.problems(), [text]);
    let sum = |name| (1..=3).map(|id| cluster.metric(id, name)).sum::<f64>();
    assert_eq!(sum("groups_without_successor"), 9.0);
    assert!((1.0..=3.0).contains(&sum("group_failovers_total")), "at most one on each node");

    cluster.run("group balance --pause");
    assert!(!cluster.problems()[0].contains("copied"));
    cluster.run("group balance --resume");
    cluster.pass(260);
    assert_eq!(
        cluster.problems(),
        [
            "problem: Node 4 does not respond. Start node 4 again, or check the network. If the data is lost, replace it."
        ]
    );
}

#[test]
fn a_join_and_its_moves_are_events_and_no_faults() {
    let mut cluster = Cluster::of(3);
    let raised = |events: &[Value]| {
        events
            .iter()
            .filter(|event| event["event"] == "raised" && event["alarm"] != "membership_change")
            .count()
    };
    assert_eq!(raised(&cluster.events()), 0, "{:?}", cluster.events());

    cluster.start(4, "1.0");
    for _ in 0..200 {
        let problems = cluster.problems();
        assert!(problems.iter().all(|line| line.starts_with("note: ")), "{problems:?}");
        cluster.world.block_on(World::pass(Duration::from_millis(100)));
    }
    assert_eq!((1..=4).map(|id| cluster.metric(id, "failed_")).sum::<f64>(), 0.0);
    let events = cluster.events();
    assert_eq!(raised(&events), 0, "{events:?}");
    assert!(events.iter().filter_map(|event| event["moves"].as_u64()).sum::<u64>() >= 9, "{events:?}");
    assert_eq!((1..=4).map(|id| cluster.metric(id, "group_failovers_total")).sum::<f64>(), 0.0);
}

#[test]
fn an_upgrade_can_be_followed() {
    let mut cluster = Cluster::of(3);
    cluster.kill(2);
    cluster.start(2, "1.1");
    cluster.pass(20);
    let [text] = cluster.problems().try_into().unwrap();
    assert!(
        text.starts_with("note: ") && text.contains("Nodes 1 and 3 run notes 1.0. Node 2 runs notes 1.1."),
        "{text}"
    );
}

#[test]
fn a_full_disk_is_one_problem_and_stops_writes_with_a_dead_node() {
    let mut cluster = Cluster::of(3);
    cluster.world.machine([127, 0, 1, 3]).disk("/").set_capacity(Some(1 << 20));
    cluster.pass(5);
    for group in 1..=GROUPS {
        cluster.on(1, async move |fleet| fleet.group(group).propose("x".repeat(1000)).await).unwrap();
    }
    cluster.pass(20);
    let [text] = cluster.problems().try_into().unwrap();
    assert!(
        text.starts_with(
            "problem: The disk of node 3 is full. 12 of 12 groups have space for two of three copies."
        ),
        "{text}"
    );

    cluster.kill(2);
    cluster.pass(20);
    let [_, text] = cluster.problems().try_into().unwrap();
    assert!(
        text.contains("12 of 12 groups have too few voters with space for new data, such as groups 1, 2"),
        "{text}"
    );
}

#[test]
fn the_metrics_and_the_history_count_the_groups() {
    let mut cluster = Cluster::of(3);
    cluster.on(1, async |fleet| fleet.place(1, Placement::voters([3])).await).unwrap();
    let names = ["write_seconds_count", "read_seconds_count", "failed_writes_total", "failed_reads_total"];
    let counts = |cluster: &Cluster| names.map(|name| cluster.metric(1, name));
    cluster.pass(5);
    let before = counts(&cluster);
    let growth =
        |cluster: &Cluster| Vec::from_iter(counts(cluster).iter().zip(before).map(|(now, then)| now - then));

    let syncs = cluster.metric(3, "group_sync_seconds_count");
    let applies = cluster.metric(3, "apply_seconds_count");
    cluster.on(1, async |fleet| {
        for _ in 0..20 {
            fleet.group(1).propose("x".repeat(50_000)).await.unwrap();
        }
        fleet.group(2).read(|_| ()).await.unwrap();
    });
    assert_eq!(growth(&cluster), [20.0, 1.0, 0.0, 0.0]);
    assert!(cluster.metric(3, "group_sync_seconds_count") >= syncs + 20.0);
    assert!(cluster.metric(3, "apply_seconds_count") >= applies + 20.0);
    assert!(cluster.metric(3, "group_data_bytes") >= 1e6 && cluster.metric(1, "group_data_bytes") < 1e5);
    assert!(cluster.history()["resources"]["3"]["data_bytes"].as_u64() >= Some(1_000_000));

    let status = || {
        cluster.pass(1);
        cluster.on(3, async |fleet| fleet.status().await).unwrap()
    };
    let status = std::iter::repeat_with(status).take(10).find(|status| !status.busiest.is_empty()).unwrap();
    assert_eq!((status.largest[0].id, status.busiest[0].id, status.busiest.len()), (1, 1, 1));

    // Neither a group that does not exist nor one on another node is a failure of this node.
    cluster.on(1, async |fleet| {
        fleet.group(99).propose(String::new()).await.unwrap_err();
        fleet.group(1).read(|_| ()).await.unwrap_err();
    });
    assert_eq!(growth(&cluster)[2..], [0.0, 0.0]);

    cluster.kill(3);
    cluster.on(1, async |fleet| fleet.group(1).propose(String::new()).await).unwrap_err();
    assert_eq!(growth(&cluster)[2], 1.0);
    assert!(
        cluster.problems()[0]
            .contains("1 of 12 groups has no quorum: group 1. 11 of 12 groups have two of three copies. ")
    );
}

#[test]
fn a_backup_without_a_quorum_says_so_and_ends_soon() {
    let mut cluster = Cluster::of(3);
    cluster.kill(2);
    cluster.kill(3);
    cluster.pass(5);
    let began = cluster.world.elapsed();
    let text = cluster.run("backup --to /backup");
    assert!(
        text.contains("still waiting") && text.contains("error: ") && !text.contains("--partial"),
        "{text}"
    );
    assert!(cluster.world.elapsed() - began < Duration::from_secs(20));
}
