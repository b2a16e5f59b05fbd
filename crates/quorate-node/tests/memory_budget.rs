//! The shares of the memory for states and idempotency keys, on a node and in a fleet: what is refused, and what goes on.

use std::time::Duration;

use quorate_node::errors::NotAccepted;
use quorate_node::fleet::{Fleet, GroupError, Placement};
use quorate_node::membership::MembershipError;
use quorate_node::testing::{Process, Program, TestCluster, World};
use quorate_node::{AlarmKind, Builder, IdempotencyKey, Node, ProposeError, StateMachine};
use serde::{Deserialize, Serialize};

use crate::names::{address, builder};

const SECOND: Duration = Duration::from_secs(1);
const MIB: u64 = 1 << 20;

/// Holds about 140 keys.
const SMALL_SHARE: u64 = MIB / 8;
const RESPONSE_BYTES: usize = 850;

/// Pretends to take memory, and reports that if it `HAS_SIZE`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Store<const HAS_SIZE: bool> {
    bytes: u64,
    commands: u64,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Command {
    Add(u64),
    Renew,
    Clear,
}

impl<const HAS_SIZE: bool> StateMachine for Store<HAS_SIZE> {
    type Command = Command;
    /// The number of the command, and a filler.
    type Response = (u64, String);

    fn apply(&mut self, _: u64, command: Command) -> (u64, String) {
        match command {
            Command::Add(bytes) => self.bytes += bytes,
            Command::Renew => {}
            Command::Clear => self.bytes = 0,
        }
        self.commands += 1;
        (self.commands, "x".repeat(RESPONSE_BYTES))
    }

    fn memory_bytes(&self) -> Option<u64> {
        HAS_SIZE.then_some(self.bytes)
    }

    fn frees_space(command: &Command) -> bool {
        matches!(command, Command::Clear)
    }

    fn grows_memory(command: &Command) -> bool {
        matches!(command, Command::Add(_))
    }
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Node,
    Fleet,
}

const KINDS: [Kind; 2] = [Kind::Node, Kind::Fleet];

enum Handle<const HAS_SIZE: bool> {
    Node(Node<Store<HAS_SIZE>>),
    Fleet(Fleet<Store<HAS_SIZE>>),
}

/// Three voters. Node 1 leads, and the requests go to node 2.
struct Cluster<const HAS_SIZE: bool = true> {
    nodes: [(Process, Handle<HAS_SIZE>); 3],
    world: World,
}

impl<const HAS_SIZE: bool> Cluster<HAS_SIZE> {
    fn start(kind: Kind, options: impl Fn(u8, Builder) -> Builder) -> Self {
        println!("{kind:?}");
        let world = World::new(1);
        let nodes = [1, 2, 3].map(|id| {
            let process = world.machine(address(id)).start();
            let started = async {
                let builder = options(id, builder(id));
                let builder = if id == 1 { builder.bootstrap() } else { builder.join("10.0.0.1:7001") };
                match kind {
                    Kind::Node => Handle::Node(builder.start(Store::default()).await.unwrap()),
                    Kind::Fleet => Handle::Fleet(Fleet::start(builder, |_| Store::default()).await.unwrap()),
                }
            };
            let handle = world.block_in(&process, started).unwrap();
            (process, handle)
        });

        let cluster = Self { nodes, world };
        cluster.run(1, async |handle| {
            if let Handle::Fleet(fleet) = handle {
                fleet.create(1, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
            }
        });
        cluster.pass(5);
        cluster
    }

    fn run<T>(&self, id: u8, work: impl AsyncFnOnce(&Handle<HAS_SIZE>) -> T) -> T {
        let (process, handle) = &self.nodes[usize::from(id) - 1];
        self.world.block_in(process, work(handle)).unwrap()
    }

    fn pass(&self, seconds: u32) {
        self.world.block_on(World::pass(SECOND * seconds));
    }

    /// Returns the number of the command.
    fn send(&self, key: Option<u64>, command: Command) -> Result<u64, NotAccepted> {
        let key = key.map(|key| IdempotencyKey::new(None, &key.to_string()).unwrap());
        let result = self.run(2, async |handle| match (handle, key) {
            (Handle::Node(node), None) => node.propose(command).await.map_err(GroupError::Request),
            (Handle::Node(node), Some(key)) => {
                node.propose_with_key(key, command).await.map_err(GroupError::Request)
            }
            (Handle::Fleet(fleet), None) => fleet.group(1).propose(command).await,
            (Handle::Fleet(fleet), Some(key)) => fleet.group(1).propose_with_key(key, command).await,
        });
        result.map(|(number, _)| number).map_err(|error| match error {
            GroupError::Request(ProposeError::NotAccepted(refusal)) => refusal,
            GroupError::NoSpace { .. } => NotAccepted::NoSpace,
            other => panic!("{other}"),
        })
    }

    /// Sends commands with these keys, ten in each second, until one is refused. Returns the number of the others.
    fn send_keys(&self, keys: std::ops::Range<u64>) -> usize {
        let is_accepted = |key: &u64| {
            self.world.block_on(World::pass(SECOND / 10));
            self.send(Some(*key), Command::Add(0)).is_ok()
        };
        keys.take_while(is_accepted).count()
    }

    fn set_retention(&self, retention: Duration) -> Result<(), MembershipError> {
        self.run(3, async |handle| match handle {
            Handle::Node(node) => node.set_key_retention(retention).await,
            Handle::Fleet(fleet) => fleet.node().set_key_retention(retention).await,
        })
    }

    fn alarm(&self, id: u8, kind: AlarmKind) -> Option<String> {
        let status = self.run(id, async |handle| match handle {
            Handle::Node(node) => node.status(),
            Handle::Fleet(fleet) => fleet.node().status(),
        });
        status.alarms.into_iter().find(|alarm| alarm.kind == kind).map(|alarm| alarm.text)
    }

    fn set_process_size(&self, id: u8, mib: u64) {
        self.run(id, async |_| {
            quorate_host::fs::create_dir_all("/proc/self").unwrap();
            quorate_host::fs::write("/proc/self/status", format!("RssAnon: {} kB\n", mib * 1024)).unwrap();
        });
        self.pass(3);
    }
}

fn with_memory(kind: Kind, bytes: u64) -> Cluster {
    Cluster::start(kind, |_, builder| builder.memory_bytes_max(bytes))
}

/// The memory of a node whose keys have this share.
fn memory_for_keys(kind: Kind, share: u64) -> u64 {
    match kind {
        Kind::Node => 8 * share,
        Kind::Fleet => 16 * share,
    }
}

#[test]
fn a_full_state_refuses_only_growth() {
    for kind in KINDS {
        let cluster = with_memory(kind, 100 * MIB);
        assert_eq!(cluster.send(Some(1), Command::Add(26 * MIB)), Ok(1));
        cluster.pass(1);
        assert_eq!(cluster.send(None, Command::Add(1)), Err(NotAccepted::NoSpace));
        assert!(cluster.alarm(1, AlarmKind::NoMemory).unwrap().contains("26 for the state"));

        assert_eq!(cluster.send(Some(1), Command::Add(26 * MIB)), Ok(1), "a retry gets its response");
        assert_eq!(
            [cluster.send(None, Command::Renew), cluster.send(Some(2), Command::Clear)],
            [Ok(2), Ok(3)]
        );
        cluster.pass(3);
        assert_eq!(cluster.send(None, Command::Add(1)), Ok(4));
    }
}

#[test]
fn an_expired_key_is_no_retry() {
    for kind in KINDS {
        let cluster = with_memory(kind, 100 * MIB);
        cluster.set_retention(SECOND).unwrap();
        assert_eq!(cluster.send(Some(1), Command::Add(26 * MIB)), Ok(1));
        cluster.pass(3);
        assert_eq!(cluster.send(Some(1), Command::Add(26 * MIB)), Err(NotAccepted::NoSpace));
    }
}

#[test]
fn a_shorter_retention_frees_the_keys_of_an_idle_group() {
    for kind in KINDS {
        let cluster = with_memory(kind, memory_for_keys(kind, SMALL_SHARE));
        assert_eq!(cluster.send_keys(0..110), 110);
        cluster.pass(2);
        assert!(cluster.alarm(3, AlarmKind::NearLimit).is_some());
        cluster.set_retention(SECOND).unwrap();
        cluster.pass(3);
        assert_eq!(cluster.alarm(3, AlarmKind::NearLimit), None);
    }
}

#[test]
fn a_state_without_a_size_is_judged_by_the_process_of_each_voter() {
    for (kind, id) in [(Kind::Node, 1), (Kind::Node, 3), (Kind::Fleet, 1), (Kind::Fleet, 3)] {
        let cluster = Cluster::<false>::start(kind, |_, builder| builder.memory_bytes_max(100 * MIB));
        cluster.set_process_size(id, 24);
        assert_eq!(cluster.send(None, Command::Add(1)), Ok(1));

        cluster.set_process_size(id, 26);
        assert_eq!(cluster.send(None, Command::Add(1)), Err(NotAccepted::NoSpace));
        assert!(cluster.alarm(id, AlarmKind::NoMemory).unwrap().contains("takes 26 of 100 MiB"));
        assert_eq!(cluster.send(None, Command::Clear), Ok(2));

        cluster.set_process_size(id, 20);
        assert_eq!(cluster.send(None, Command::Add(1)), Ok(3));
    }
}

#[test]
fn full_keys_refuse_only_new_keys_and_a_shorter_retention_makes_room() {
    for kind in KINDS {
        let cluster = with_memory(kind, memory_for_keys(kind, SMALL_SHARE));
        let accepted = cluster.send_keys(0..200) as u64;
        assert!((135..145).contains(&accepted), "{accepted}");
        let Err(NotAccepted::KeysFull { retry_after }) = cluster.send(Some(200), Command::Add(0)) else {
            panic!()
        };
        assert!((3570..3590).contains(&retry_after.as_secs()), "{retry_after:?}");

        assert_eq!(cluster.send(Some(0), Command::Add(0)), Ok(1));
        assert_eq!(cluster.send(None, Command::Add(1)), Ok(accepted + 1), "a refusal writes no entry");
        assert_eq!(cluster.send(Some(201), Command::Clear), Ok(accepted + 2), "deletions have a reserve");

        cluster.set_retention(5 * SECOND).unwrap();
        assert_eq!(cluster.send_keys(300..460), 160);
    }
}

#[test]
fn a_voter_with_less_memory_stops_new_keys() {
    for kind in KINDS {
        let memory = |id| if id == 3 { memory_for_keys(kind, SMALL_SHARE) } else { 1000 * MIB };
        let cluster: Cluster = Cluster::start(kind, |id, builder| builder.memory_bytes_max(memory(id)));
        let accepted = cluster.send_keys(0..300);
        assert!((170..210).contains(&accepted), "{accepted}");
        assert!(cluster.send(None, Command::Add(1)).is_ok());

        cluster.set_retention(5 * SECOND).unwrap();
        // The voter has to free its keys, and to tell the leader.
        cluster.pass(1);
        assert_eq!(cluster.send_keys(300..460), 160);
    }
}

#[test]
fn a_rate_that_cannot_last_raises_an_alarm_within_a_minute_with_a_retention_that_fits() {
    for kind in KINDS {
        // The keys would fill their share in about 90 s.
        let cluster = with_memory(kind, memory_for_keys(kind, 6 * SMALL_SHARE));
        assert_eq!(cluster.send_keys(0..50), 50);
        for _ in 0..10 {
            cluster.pass(5);
            assert_eq!(cluster.alarm(3, AlarmKind::NearLimit), None, "a burst is no rate");
        }

        assert_eq!(cluster.send_keys(100..460), 360);
        let alarm = cluster.alarm(3, AlarmKind::NearLimit).unwrap();
        let seconds: u32 =
            alarm.split("`key-retention ").nth(1).unwrap().split('`').next().unwrap().parse().unwrap();
        assert!((48..66).contains(&seconds), "{alarm}");

        cluster.set_retention(seconds * SECOND).unwrap();
        assert_eq!(cluster.send_keys(1000..1500), 500);
        assert_eq!([1, 2, 3].map(|id| cluster.alarm(id, AlarmKind::NearLimit)), [None, None, None]);
    }
}

#[test]
fn a_longer_retention_keeps_the_keys_of_an_idle_group() {
    for kind in KINDS {
        let cluster = with_memory(kind, memory_for_keys(kind, SMALL_SHARE));
        cluster.set_retention(10 * SECOND).unwrap();
        cluster.pass(1);
        assert_eq!(cluster.send(Some(1), Command::Renew), Ok(1));
        cluster.set_retention(40 * SECOND).unwrap();
        cluster.pass(35);
        assert_eq!(cluster.send(Some(1), Command::Renew), Ok(1));
        cluster.pass(10);
        assert_eq!(cluster.send(Some(1), Command::Renew), Ok(2));
    }
}

#[test]
fn a_retention_needs_whole_seconds_and_cluster_version_6() {
    let cluster: Cluster = Cluster::start(Kind::Node, |_, builder| builder.hold_cluster_version());
    let refusal = |retention| cluster.set_retention(retention).unwrap_err().to_string();
    for retention in [Duration::ZERO, SECOND / 2, SECOND * 31 * 86_400] {
        assert!(refusal(retention).contains("from 1 to 2592000"));
    }
    assert!(refusal(SECOND).contains("needs cluster version 6"));
}

#[test]
fn the_replay_of_old_keys_is_no_rate() {
    let program =
        Program::new(Store::<true>::default).options(|_, builder| builder.memory_bytes_max(8 * SMALL_SHARE));
    let mut cluster = TestCluster::start(1, 1, program);
    let key = IdempotencyKey::new(None, "batch").unwrap();
    cluster.run(1, async |node| node.propose_many_with_key(key, vec![Command::Renew; 110]).await).unwrap();
    cluster.pass(20 * SECOND);
    cluster.kill(1);
    cluster.restart(1);
    cluster.pass(20 * SECOND);

    let alarms = cluster.run(1, async |node| node.status().alarms);
    assert!(matches!(&alarms[..], [alarm] if alarm.text.contains("`idempotency_bytes`")), "{alarms:?}");
}
