//! Slow disks and states, with the default timeouts: the cluster gets slower, and says why. An idle one spares its disks.

use std::time::Duration;

use quorate_node::fleet::{Fleet, Placement};
use quorate_node::testing::{Process, SimulatedMachine, World};
use quorate_node::{AlarmKind, Builder, Node, StateMachine};
use serde::{Deserialize, Serialize};

use crate::names::{address, builder};

const SECOND: Duration = Duration::from_secs(1);
const GROUP: u64 = 7;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Jobs(Vec<String>);

#[derive(Clone, Serialize, Deserialize)]
enum Job {
    /// Takes this CPU time on one node, or on all.
    Compute(Duration, Option<u8>),
    Store(String),
    Clear,
}

impl StateMachine for Jobs {
    type Command = Job;
    type Response = ();

    fn apply(&mut self, _: u64, job: Job) {
        match job {
            Job::Compute(time, on) if on.is_none_or(|id| World::here() == Some(address(id))) => {
                World::compute(time)
            }
            Job::Compute(..) => {}
            Job::Store(text) => self.0.push(text),
            Job::Clear => self.0.clear(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Node,
    Fleet,
}

#[derive(Clone)]
enum Handle {
    Node(Node<Jobs>),
    Fleet(Fleet<Jobs>),
}

/// Three voters.
struct Cluster {
    nodes: [(Process, Handle); 3],
    world: World,
}

impl Cluster {
    fn new(kind: Kind, seed: u64) -> Self {
        let world = World::new(seed);
        let start = async |builder: Builder| match kind {
            Kind::Node => Handle::Node(builder.state_may_block().start(Jobs::default()).await.unwrap()),
            Kind::Fleet => Handle::Fleet(Fleet::start(builder, |_| Jobs::default()).await.unwrap()),
        };
        let nodes = [1, 2, 3].map(|id| {
            let machine = world.machine(address(id));
            machine.disk("/").set_capacity(Some(256 << 20));
            let process = machine.start();
            let started = async {
                start(if id == 1 { builder(id).bootstrap() } else { builder(id).join("10.0.0.1:7001") }).await
            };
            let handle = world.block_in(&process, started).unwrap();
            (process, handle)
        });
        let cluster = Self { nodes, world };
        cluster.run(1, async |handle| {
            if let Handle::Fleet(fleet) = handle {
                fleet.create(GROUP, Placement::voters([1, 2, 3])).await.unwrap();
            }
        });
        assert!(cluster.writes(1, Job::Clear));
        cluster.pass(2);
        cluster
    }

    fn run<T>(&self, id: u8, work: impl AsyncFnOnce(&Handle) -> T) -> T {
        let (process, handle) = &self.nodes[usize::from(id) - 1];
        self.world.block_in(process, work(handle)).unwrap()
    }

    fn machine(&self, id: u8) -> SimulatedMachine {
        self.world.machine(address(id))
    }

    fn pass(&self, seconds: u32) {
        self.world.block_on(World::pass(SECOND * seconds));
    }

    fn writes(&self, id: u8, job: Job) -> bool {
        self.run(id, async |handle| match handle {
            Handle::Node(node) => node.propose(job).await.is_ok(),
            Handle::Fleet(fleet) => fleet.group(GROUP).propose(job).await.is_ok(),
        })
    }

    /// Writes until that succeeds.
    #[track_caller]
    fn assert_writes_within(&self, id: u8, seconds: u32) {
        let began = self.world.elapsed();
        while !self.writes(id, Job::Clear) && self.world.elapsed() - began < SECOND * seconds {}
        let time = self.world.elapsed() - began;
        println!("a write after {time:?}");
        assert!(time < SECOND * seconds, "{:?}", self.alarms(id));
    }

    /// The leader and the term that a node knows.
    fn leader(&self, id: u8) -> (u8, u64) {
        let (leader, term) = self.run(id, async |handle| match handle {
            Handle::Node(node) => (node.status().leader, node.status().term),
            Handle::Fleet(fleet) => fleet.group(GROUP).status().await.map(|it| (it.leader, it.term)).unwrap(),
        });
        (leader.unwrap().try_into().unwrap(), term)
    }

    fn alarms(&self, id: u8) -> Vec<AlarmKind> {
        let status = self.run(id, async |handle| match handle {
            Handle::Node(node) => node.status(),
            Handle::Fleet(fleet) => fleet.node().status(),
        });
        status.alarms.iter().map(|alarm| alarm.kind).collect()
    }
}

fn slow_disks_keep_and_replace_their_leader(kind: Kind) {
    for (seed, sync_ms) in
        (1..).zip([[800; 3], [2000; 3], [2000, 0, 2000], [2000, 2000, 0], [1000, 1900, 1200]])
    {
        println!("{kind:?} with syncs of {sync_ms:?} ms");
        let cluster = Cluster::new(kind, seed);
        let before @ (leader, _) = cluster.leader(1);
        let follower = leader % 3 + 1;
        for (id, ms) in [leader, follower, follower % 3 + 1].into_iter().zip(sync_ms) {
            cluster.machine(id).set_sync_time("/", Duration::from_millis(ms));
        }
        assert!((0..8).all(|_| cluster.writes(follower, Job::Clear)));
        assert_eq!((cluster.leader(follower), cluster.alarms(leader)), (before, vec![AlarmKind::SlowDisk]));

        cluster.nodes[usize::from(leader) - 1].0.kill();
        cluster.assert_writes_within(follower, 60);
        let after = cluster.leader(follower);
        assert!((0..5).all(|_| cluster.writes(follower, Job::Clear)));
        assert_eq!(cluster.leader(follower), after);
    }
}

#[test]
fn a_node_on_slow_disks_keeps_and_replaces_its_leader() {
    slow_disks_keep_and_replace_their_leader(Kind::Node);
}

#[test]
fn a_group_on_slow_disks_keeps_and_replaces_its_leader() {
    slow_disks_keep_and_replace_their_leader(Kind::Fleet);
}

#[test]
fn a_new_segment_on_slow_disks_costs_no_election() {
    let cluster = Cluster::new(Kind::Node, 1);
    let before = cluster.leader(1);
    (1..=3).for_each(|id| cluster.machine(id).set_sync_time("/", SECOND * 2));
    let written = (0..20).filter(|_| cluster.writes(1, Job::Store("x".repeat(900_000)))).count();
    assert!(written >= 18, "{written}");
    assert_eq!(cluster.leader(1), before);
}

#[test]
fn a_leader_whose_disk_hangs_gives_way_only_if_the_others_can_do_better() {
    for kind in [Kind::Node, Kind::Fleet] {
        let cluster = Cluster::new(kind, 1);
        let before @ (leader, _) = cluster.leader(1);
        let follower = leader % 3 + 1;
        for id in [follower, leader] {
            cluster.machine(id).set_sync_time("/", Duration::MAX);
            cluster.writes(leader, Job::Clear);
            cluster.pass(4);
            assert!(cluster.alarms(id).contains(&AlarmKind::DiskHangs), "{kind:?}");
        }
        assert_eq!(cluster.leader(follower), before, "{kind:?}");

        cluster.machine(follower).set_sync_time("/", Duration::ZERO);
        cluster.pass(8);
        cluster.assert_writes_within(follower, 2);
        assert_ne!(cluster.leader(follower).0, leader, "{kind:?}");
    }
}

#[test]
fn a_leader_whose_state_stands_still_hands_over() {
    let cluster = Cluster::new(Kind::Node, 1);
    cluster.writes(2, Job::Compute(SECOND * 60, Some(1)));
    cluster.assert_writes_within(2, 7);
    assert_ne!(cluster.leader(2).0, 1);
    assert_eq!(cluster.alarms(1), [AlarmKind::ApplyStalls]);
}

#[test]
fn a_command_that_is_slow_on_all_members_costs_no_election() {
    let cluster = Cluster::new(Kind::Node, 1);
    let before = cluster.leader(1);
    cluster.writes(2, Job::Compute(SECOND * 25, None));
    cluster.assert_writes_within(2, 30);
    assert_eq!(cluster.leader(1), before);
}

#[test]
fn an_idle_node_leaves_its_disk_alone() {
    for kind in [Kind::Node, Kind::Fleet] {
        let cluster = Cluster::new(kind, 1);
        cluster.pass(30);
        let changes = || [1, 2, 3].map(|id| cluster.machine(id).changes());
        let before = changes();
        cluster.pass(120);
        // A write and its sync are two changes.
        assert!(
            changes().iter().zip(before).all(|(after, before)| after - before <= 2 * 12),
            "{before:?} to {:?}",
            changes()
        );
    }
}

#[test]
fn space_returns_after_a_deletion_without_further_writes() {
    let cluster = Cluster::new(Kind::Node, 1);
    let stored = || {
        cluster.machine(1).with(|| {
            let files = quorate_host::fs::list("/data/snapshots").unwrap();
            files.iter().map(|file| quorate_host::fs::metadata(&file.path).unwrap().len).sum::<u64>()
        })
    };
    assert!((0..20).all(|_| cluster.writes(1, Job::Store("x".repeat(900_000)))));
    cluster.run(1, async |handle| {
        if let Handle::Node(node) = handle {
            node.snapshot().await.unwrap();
        }
    });
    assert!(cluster.writes(1, Job::Clear) && stored() > 18_000_000);
    cluster.pass(60);
    assert!(stored() < 100_000);
}
