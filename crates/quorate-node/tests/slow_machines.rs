//! Slow disks, links and states, and little memory, with the default timeouts: the cluster gets slower or refuses work, and says why.
//! An idle one spares its disks.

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
    /// Only takes space in the log.
    Pass(String),
}

impl StateMachine for Jobs {
    type Command = Job;
    type Response = ();

    fn apply(&mut self, _: u64, job: Job) {
        match job {
            Job::Compute(time, on) if on.is_none_or(|id| World::here() == Some(address(id))) => {
                World::compute(time)
            }
            Job::Compute(..) | Job::Pass(_) => {}
            Job::Store(text) => self.0.push(text),
            Job::Clear => self.0.clear(),
        }
    }

    fn memory_bytes(&self) -> Option<u64> {
        Some(self.0.iter().map(|text| text.len() as u64).sum())
    }

    fn frees_space(job: &Job) -> bool {
        matches!(job, Job::Clear)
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

impl Handle {
    async fn writes(&self, group: u64, job: Job) -> bool {
        match self {
            Self::Node(node) => node.propose(job).await.is_ok(),
            Self::Fleet(fleet) => fleet.group(group).propose(job).await.is_ok(),
        }
    }
}

/// Three voters.
struct Cluster {
    nodes: [(Process, Handle); 3],
    world: World,
}

impl Cluster {
    fn new(kind: Kind, seed: u64) -> Self {
        Self::with(kind, seed, builder)
    }

    fn with(kind: Kind, seed: u64, builder: impl Fn(u8) -> Builder) -> Self {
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
        self.run(id, async |handle| handle.writes(GROUP, job).await)
    }

    /// Starts a write in each interval, to these groups in turn, and returns which of them succeed.
    fn offer(&self, id: u8, job: &Job, count: u32, interval: Duration, groups: u32) -> Vec<bool> {
        self.run(id, async |handle| {
            let write = async |number| {
                tokio::time::sleep(interval * number).await;
                handle.writes(GROUP + u64::from(number % groups), job.clone()).await
            };
            futures_util::future::join_all((0..count).map(write)).await
        })
    }

    fn limit_links_to(&self, to: u8, bytes: u32) {
        (1..=3).for_each(|from| self.world.set_bandwidth(address(from), address(to), bytes));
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
        // An idempotency key makes the cluster use its time.
        cluster.run(1, async |handle| {
            if let Handle::Node(node) = handle {
                node.propose_with_key(quorate_node::IdempotencyKey::new(None, "key").unwrap(), Job::Clear)
                    .await
                    .unwrap();
            }
        });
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

#[test]
fn the_space_of_a_group_returns_without_further_writes() {
    let cluster = Cluster::with(Kind::Fleet, 1, |id| builder(id).snapshot_every(18));
    let stored = || {
        cluster.run(1, async |handle| {
            let Handle::Fleet(fleet) = handle else { unreachable!() };
            fleet.group(GROUP).status().await.map(|it| it.snapshot_bytes + it.log_bytes).unwrap()
        })
    };
    assert!((0..20).all(|_| cluster.writes(1, Job::Store("x".repeat(900_000)))));
    assert!(cluster.writes(1, Job::Clear) && stored() > 18_000_000);
    cluster.pass(60);
    assert!(stored() < 100_000);
}

#[test]
fn one_voter_without_memory_stops_the_growth_until_a_deletion() {
    for (kind, small) in [(Kind::Node, 1), (Kind::Node, 3), (Kind::Fleet, 1), (Kind::Fleet, 3)] {
        println!("{kind:?} with little memory on node {small}");
        let cluster = Cluster::with(kind, 1, |id| {
            builder(id).memory_bytes_max(if id == small { 2 << 20 } else { 1 << 30 })
        });
        let accepted =
            |job| cluster.offer(2, &job, 100, SECOND / 8, 1).into_iter().filter(|is_ok| *is_ok).count();
        let stored = accepted(Job::Store("x".repeat(10_000)));
        assert!((53..62).contains(&stored), "{stored}");
        assert!(cluster.alarms(small).contains(&AlarmKind::NoMemory));

        assert!(cluster.writes(2, Job::Clear));
        cluster.pass(3);
        assert!(cluster.writes(2, Job::Store(String::new())));
        assert_eq!(cluster.alarms(small), []);
    }
}

#[test]
fn ten_times_the_bandwidth_completes_most_of_the_bandwidth() {
    for (kind, via, groups) in [(Kind::Node, 2, 1), (Kind::Fleet, 1, 1), (Kind::Fleet, 1, 40)] {
        let cluster = Cluster::new(kind, 1);
        for group in (GROUP..).take(groups as usize).skip(1) {
            cluster.run(1, async |handle| {
                let Handle::Fleet(fleet) = handle else { unreachable!() };
                fleet.create(group, Placement::voters([1, 2, 3])).await.unwrap();
            });
        }
        (1..=3).for_each(|id| cluster.limit_links_to(id, 500_000));
        // The links carry five writes a second. The second half of the load lasts 10 s.
        let results = cluster.offer(via, &Job::Pass("x".repeat(100_000)), 1000, SECOND / 50, groups);
        let completed = results[500..].iter().filter(|is_ok| **is_ok).count();
        println!("{kind:?} through node {via} with {groups} groups: {completed} of 50");
        assert!(completed >= 40);
        cluster.assert_writes_within(via, 5);
    }
}

#[test]
fn a_follower_whose_link_is_slower_than_the_writes_raises_an_alarm() {
    for (kind, alarm) in [(Kind::Node, AlarmKind::FallsBehind), (Kind::Fleet, AlarmKind::IllGroups)] {
        let cluster = Cluster::new(kind, 1);
        let (leader, _) = cluster.leader(1);
        cluster.limit_links_to(leader % 3 + 1, 4_000);
        assert!(!cluster.offer(leader, &Job::Pass("x".repeat(20_000)), 120, SECOND, 1).contains(&false));
        assert!(cluster.alarms(leader).contains(&alarm), "{kind:?}: {:?}", cluster.alarms(leader));

        cluster.limit_links_to(leader % 3 + 1, 0);
        cluster.pass(30);
        assert_eq!(cluster.alarms(leader), [], "{kind:?}");
    }
}

#[test]
fn a_transfer_on_slow_disks_is_not_reported_as_refused() {
    let cluster = Cluster::new(Kind::Node, 1);
    (1..=3).for_each(|id| cluster.machine(id).set_sync_time("/", SECOND * 2));
    let result = cluster.run(1, async |handle| {
        let Handle::Node(node) = handle else { unreachable!() };
        node.transfer_leader(2).await
    });
    assert!(
        matches!(result, Ok(()) | Err(quorate_node::membership::MembershipError::OutcomeUnknown(_))),
        "{result:?}"
    );
    cluster.assert_writes_within(2, 30);
    assert_eq!(cluster.leader(2).0, 2);
}
