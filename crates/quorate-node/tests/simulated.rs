//! Whole nodes on simulated machines.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_host::fs;
use quorate_node::membership::MemberKind;
use quorate_node::recovery::{inspect, restore};
use quorate_node::testing::{Process, SimulatedMachine, World};
use quorate_node::tls::{Authority, TlsFiles};
use quorate_node::{Builder, Node, NodeId};
use tokio::time::timeout;

use crate::common::Words;

/// Virtual time that is much longer than any step of these tests.
const DEADLINE: Duration = Duration::from_secs(300);
const DATA: &str = "/data";

/// A node in its process.
struct Running {
    process: Process,
    node: Node<Words>,
}

/// Small, because a log fills a sixteenth of its disk with zeroes.
fn machine(world: &World, id: NodeId) -> SimulatedMachine {
    let machine = world.machine([10, 0, 0, id as u8]);
    machine.disk(DATA).set_capacity(Some(4 << 20));
    machine
}

fn addr(id: NodeId) -> String {
    format!("10.0.0.{id}:7001")
}

fn builder(id: NodeId) -> Builder {
    let builder = Node::builder(id, DATA, addr(id)).insecure_peers().command_bytes_max(1024);
    let builder = builder.snapshot_every(10).snapshot_keep(0).request_timeout(DEADLINE / 2);
    if id == 1 { builder.bootstrap() } else { builder.join(addr(1)) }
}

fn within<T>(world: &World, future: impl Future<Output = T>) -> T {
    world.block_on(async { timeout(DEADLINE, future).await.expect("the deadline has passed") })
}

/// `None` if the process has died.
fn start(world: &World, id: NodeId, with: fn(Builder) -> Builder) -> Option<Running> {
    let process = machine(world, id).start();
    let node = within(world, process.run(async move { with(builder(id)).start(Words::default()).await }))?;
    Some(Running { process, node: node.unwrap() })
}

impl Running {
    fn call<F>(&self, world: &World, call: impl FnOnce(Node<Words>) -> F) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        within(world, self.process.run(call(self.node.clone())))
    }

    fn write(&self, world: &World, word: impl ToString) -> Option<usize> {
        let word = word.to_string();
        self.call(world, |node| async move { node.propose(word).await }).map(Result::unwrap)
    }

    fn words(&self, world: &World) -> BTreeSet<String> {
        self.call(world, |node| async move { node.read(|words| words.0.clone()).await }).unwrap().unwrap()
    }

    fn promote(&self, world: &World, id: NodeId) {
        self.call(world, |node| async move { node.promote_within(id, DEADLINE / 2).await }).unwrap().unwrap();
    }
}

/// Node 1 with 12 words, whose first entries are only in a snapshot.
fn purged_leader(world: &World, with: fn(Builder) -> Builder) -> Running {
    let first = start(world, 1, with).unwrap();
    for word in 0..12 {
        first.write(world, word).unwrap();
    }
    first.call(world, |node| async move {
        while node.status().purged < Some(5) {
            World::pass(Duration::from_millis(10)).await;
        }
    });
    first
}

fn cluster(world: &World, with: fn(Builder) -> Builder) -> [Running; 3] {
    let first = purged_leader(world, with);
    let [second, third] = [2, 3].map(|id| {
        let joined = start(world, id, with).unwrap();
        first.promote(world, id);
        joined
    });
    [first, second, third]
}

#[test]
fn three_nodes_keep_their_writes_when_all_lose_power() {
    let world = World::new(1);
    let nodes = cluster(&world, |builder| builder);
    assert_eq!(nodes[2].write(&world, "last"), Some(13));
    (1..=3).for_each(|id| machine(&world, id).fail_power());
    assert_eq!(nodes[0].write(&world, "lost"), None);
    let nodes = [1, 2, 3].map(|id| start(&world, id, |builder| builder).unwrap());
    assert!(nodes.iter().all(|node| node.words(&world).len() == 13));
}

#[test]
fn others_go_on_while_the_leader_is_halted_cut_off_or_has_a_hanging_disk() {
    for fault in 0..3 {
        let world = World::new(fault);
        let [first, second, _third] = cluster(&world, |builder| builder);
        let set = |is_faulty: bool| match (fault, is_faulty) {
            (0, true) => first.process.halt(),
            (0, false) => first.process.resume(),
            (1, true) => (2..=3).for_each(|id| world.cut([10, 0, 0, 1], [10, 0, 0, id])),
            (1, false) => (2..=3).for_each(|id| world.mend([10, 0, 0, 1], [10, 0, 0, id])),
            _ => {
                machine(&world, 1).set_sync_time(DATA, if is_faulty { Duration::MAX } else { Duration::ZERO })
            }
        };
        set(true);
        second.call(&world, |node| async move {
            while node.status().leader.is_none_or(|leader| leader == 1) {
                World::pass(Duration::from_millis(100)).await;
            }
        });
        assert_eq!(second.write(&world, "without"), Some(13));
        set(false);
        assert!(first.words(&world).contains("without"));
    }
}

#[test]
fn a_first_start_survives_a_power_failure_at_each_change_of_its_disk() {
    for changes in 0.. {
        let world = World::new(changes);
        machine(&world, 1).fail_power_after(Some(changes));
        let written = start(&world, 1, |builder| builder).and_then(|first| first.write(&world, "first"));
        machine(&world, 1).fail_power_after(None);
        machine(&world, 1).fail_power();
        let again = start(&world, 1, |builder| builder).unwrap();
        again.write(&world, "second").unwrap();
        if written.is_some() {
            assert!(changes > 30 && again.words(&world).contains("first"));
            return;
        }
    }
}

#[test]
fn a_join_survives_a_power_failure_at_each_change_of_its_disk() {
    for changes in 0.. {
        let world = World::new(changes);
        let first = purged_leader(&world, |builder| builder);
        machine(&world, 2).fail_power_after(Some(changes));
        let has_joined = start(&world, 2, |builder| builder).is_some();
        machine(&world, 2).fail_power_after(None);
        machine(&world, 2).fail_power();
        let again = start(&world, 2, |builder| builder).unwrap();
        // It asks for its promotion itself.
        again.call(&world, |node| async move {
            while !node
                .members()
                .members
                .iter()
                .any(|member| member.id == 2 && member.kind == MemberKind::Voter)
            {
                World::pass(Duration::from_millis(50)).await;
            }
        });
        assert_eq!(first.write(&world, "both"), Some(13), "after {changes} changes");
        assert_eq!(again.words(&world).len(), 13);
        if has_joined {
            assert!(changes > 50);
            return;
        }
    }
}

#[test]
fn a_backup_is_restored_on_another_machine_whenever_its_power_fails() {
    let world = World::new(1);
    let first = purged_leader(&world, |builder| builder);
    first.call(&world, |node| async move { node.backup_to("/backup").await }).unwrap().unwrap();
    let (backup, other) = (machine(&world, 1).with(|| fs::read("/backup")).unwrap(), machine(&world, 2));
    other.with(|| fs::write("/backup", backup)).unwrap();
    other.sync_all();
    for changes in 0.. {
        other.fail_power_after(Some(changes));
        let restored = other.with(|| restore("/backup", DATA, 2, Words::default()));
        other.fail_power_after(None);
        if restored.is_ok() {
            assert!(changes > 30);
            break;
        }
    }
    assert_eq!(other.with(|| inspect(DATA)).unwrap().id, 2);
    assert_eq!(start(&world, 2, |builder| builder).unwrap().words(&world).len(), 12);
}

#[test]
fn tls_uses_the_files_and_the_wall_clock_of_its_machine() {
    const DAY_MS: i64 = 24 * 3600 * 1000;
    let world = World::new(1);
    let authority = machine(&world, 1).with(Authority::create).unwrap();
    for id in 1..=3 {
        machine(&world, id).with(|| {
            let issued = authority.issue(id, "test", &[], 30).unwrap();
            fs::write("/ca", authority.certificate().unwrap()).unwrap();
            fs::write("/cert", issued.certificate).and(fs::write("/key", issued.key)).unwrap();
        });
    }
    let [_first, _second, third] = cluster(&world, |builder| {
        builder.tls(TlsFiles { cert: "/cert".into(), key: "/key".into(), ca: "/ca".into(), crl: None })
    });
    assert_eq!(third.write(&world, "secret"), Some(13));
    machine(&world, 3).set_wall_clock_offset(20 * DAY_MS + DAY_MS / 2);
    let days_left = third.call(&world, |node| async move { node.metrics().certificates[0].days_left });
    assert_eq!(days_left, Some(9));
}
