//! The cluster version, and members of releases that are too old.
//!
//! A cluster that is bootstrapped with a hold has the version of an upgraded one. `cargo xtask upgrade` runs the previous release itself.

use std::time::Duration;

use futures_util::StreamExt as _;
use quorate_grpc::testing::{Hello, HelloReply, write_hello_reply};
use quorate_grpc::{PeerIdentity, VersionRange};
use quorate_host::Host;
use quorate_node::monitoring::{AlarmKind, PendingRaise};
use quorate_node::recovery::{recover, restore};
use quorate_node::testing::{ClusterKind, Program, TestCluster};
use quorate_node::{Builder, Node, NodeId, StateMachine};
use tokio::io::AsyncWriteExt as _;

use crate::common::engine::Engine;
use crate::common::timers::FiledTimers;
use crate::common::{Place, Words, refused, until, world};

const MINUTE: Duration = Duration::from_secs(60);
/// Heartbeats take most of the CPU time of an idle hour.
const HEARTBEAT: Duration = Duration::from_secs(12);
/// Covers a restart at that heartbeat, and the pause between two surveys of the leader.
const TOLERANCE: Duration = Duration::from_secs(300);

#[track_caller]
pub(crate) fn assert_says(error: impl ToString, text: &str) {
    assert!(error.to_string().contains(text), "{}", error.to_string());
}

/// A cluster at version 5, whose members have just started without a hold.
fn upgraded<S: StateMachine, K: ClusterKind>(
    size: u64,
    program: impl Fn() -> Program<S, K>,
) -> TestCluster<S, K> {
    let program = || program().heartbeat(HEARTBEAT);
    let cluster = TestCluster::start(1, size, program().options(|_, builder| builder.hold_cluster_version()));
    let mut cluster = cluster.deploy(program());
    for id in cluster.ids() {
        restart(&mut cluster, id);
    }
    cluster
}

fn restart<S: StateMachine, K: ClusterKind>(cluster: &mut TestCluster<S, K>, id: NodeId) {
    cluster.shutdown(id);
    cluster.restart(id);
}

fn words() -> Program<Words> {
    Program::new(Words::default).heartbeat(HEARTBEAT)
}

fn pending(cluster: &mut TestCluster<Words>, id: NodeId) -> Option<PendingRaise> {
    cluster.run(id, async |node| node.survey().await.1.cluster_version.unwrap().raise)
}

/// Checks that the version of member `id` rises in the minutes around `due`, from now.
#[track_caller]
fn assert_rises<S: StateMachine, K: ClusterKind>(
    cluster: &mut TestCluster<S, K>,
    id: NodeId,
    due: Duration,
    version: fn(&K::Handle<S>) -> u32,
) {
    cluster.pass(due - TOLERANCE);
    assert_eq!(cluster.run(id, async |node| version(node)), 5);
    cluster.pass(2 * TOLERANCE);
    assert_eq!(cluster.run(id, async |node| version(node)), 6);
}

/// The version rises after an hour, and a restart keeps it.
fn check_raise<S: StateMachine, K: ClusterKind>(
    program: impl Fn() -> Program<S, K>,
    version: fn(&K::Handle<S>) -> u32,
) {
    let mut cluster = upgraded(2, program);
    assert_rises(&mut cluster, 2, 60 * MINUTE, version);
    restart(&mut cluster, 2);
    cluster.pass(TOLERANCE);
    assert_eq!(cluster.run(2, async |node| version(node)), 6);
}

#[test]
fn the_version_of_one_group_rises_after_an_hour() {
    check_raise(words, Node::cluster_version);
}

#[test]
fn the_version_of_one_group_on_disk_rises_after_an_hour() {
    check_raise(|| Program::on_disk(FiledTimers::open), Node::cluster_version);
}

#[test]
fn the_version_of_a_fleet_rises_after_an_hour() {
    check_raise(|| Program::fleet([1], |_| Words::default()), |fleet| fleet.node().cluster_version());
}

#[test]
fn the_version_of_a_fleet_on_disk_rises_after_an_hour() {
    check_raise(|| Program::fleet_on_disk([1], Engine::open), |fleet| fleet.node().cluster_version());
}

#[test]
fn a_restart_begins_the_hour_again_and_a_change_of_the_leader_does_not() {
    let mut cluster = upgraded(3, words);
    cluster.pass(40 * MINUTE);
    let follower = cluster.leader() % 3 + 1;
    restart(&mut cluster, follower);

    cluster.pass(30 * MINUTE);
    let next = cluster.leader() % 3 + 1;
    cluster.run(next, async |node| node.transfer_leader(next).await).unwrap();
    let raise = pending(&mut cluster, next % 3 + 1);
    assert!(matches!(raise, Some(PendingRaise::Time { seconds: 1500..=1800 })), "{raise:?}");
    assert_rises(&mut cluster, 1, 30 * MINUTE, Node::cluster_version);
    assert_eq!(pending(&mut cluster, 1), None);
}

#[test]
fn the_raise_waits_for_a_member_that_is_down_and_for_an_hour_after_its_removal() {
    let mut cluster = upgraded(3, words);
    cluster.kill(3);
    cluster.pass(65 * MINUTE);
    assert_eq!(pending(&mut cluster, 1), Some(PendingRaise::Response { node: 3 }));

    cluster.run(1, async |node| node.remove(3).await).unwrap();
    assert_rises(&mut cluster, 1, 60 * MINUTE, Node::cluster_version);
}

#[test]
fn one_member_holds_the_version_until_an_operator_raises_it() {
    let cluster = upgraded(2, words);
    let mut cluster = cluster.deploy(words().options(|_, builder| builder.hold_cluster_version()));
    let follower = cluster.leader() % 2 + 1;
    restart(&mut cluster, follower);
    cluster.pass(65 * MINUTE);
    assert_eq!(pending(&mut cluster, 1), Some(PendingRaise::Operator { node: follower }));

    cluster.run(follower, async |node| node.raise_cluster_version().await).unwrap();
    cluster.pass(TOLERANCE);
    assert_eq!(cluster.run(follower, async |node| node.cluster_version()), 6);
}

#[tokio::test(crate = "world")]
async fn a_raise_needs_every_member_also_a_learner() {
    let place = Place::new();
    let nodes = place.cluster_of(2, Builder::hold_cluster_version).await;
    let third = place.start(place.builder(3).join_as_learner(place.addr(1)).log_only()).await;
    third.shutdown().await;
    assert_says(nodes[1].raise_cluster_version().await.unwrap_err(), "node 3 does not report");

    let third = place.restart(3).await;
    until(|| third.status().leader.is_some()).await;
    nodes[1].raise_cluster_version().await.unwrap();
    until(|| nodes.iter().chain([&third]).all(|node| node.cluster_version() == 6)).await;
    assert_says(third.prometheus(), "quorate_cluster_version 6");
    third.shutdown().await;
    nodes[1].raise_cluster_version().await.expect("a repetition asks no member");
}

#[tokio::test(crate = "world")]
async fn a_restore_and_a_recovery_keep_the_version() {
    for version in [5, 6] {
        let place = Place::new();
        let node = place.cluster_of(1, Builder::hold_cluster_version).await.remove(0);
        if version == 6 {
            node.raise_cluster_version().await.unwrap();
        }
        node.backup_to(place.path("backup")).await.unwrap();
        node.shutdown().await;
        recover(place.dir(1), &[], 0, Words::default()).unwrap();
        restore(place.path("backup"), place.dir(2), 2, Words::default()).unwrap();
        for id in [1, 2] {
            assert_eq!(place.restart(id).await.cluster_version(), version);
        }
    }
}

/// Answers each handshake at `addr` as node 3 of an old release does, which names no release.
async fn listen_as_old_release(addr: &str, cluster_id: Option<u128>, uid: u128) {
    let from =
        PeerIdentity { node_id: "3".to_owned(), uid, incarnation: 9, boot: 9, address: addr.to_owned() };
    let hello = Hello {
        protocol: VersionRange { min: 1, max: 2 },
        cluster_id,
        from,
        to: None,
        carries_raft: true,
        message_size_max: 1 << 20,
        release: String::new(),
    };
    let reply = write_hello_reply(HelloReply { hello: Some(hello), refusal: None }).unwrap();

    let listener = Host::default().listen(addr).await.unwrap();
    let answers = listener.incoming.for_each_concurrent(None, async |incoming| {
        let mut stream = incoming.unwrap().connection.await.unwrap().stream;
        _ = stream.write_all(&reply).await;
        _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    });
    answers.await;
}

#[tokio::test(crate = "world")]
async fn a_member_with_an_old_release_raises_an_alarm_and_is_not_joined() {
    const CAUSE: &str = "node 3 runs a release of Quorate before 0.1.5";
    let place = Place::new();
    let nodes = place.cluster(3).await;
    let (addr, cluster_id, uid) =
        (place.addr(3), nodes[2].status().cluster_id.unwrap(), nodes[2].member().uid);
    let has_alarm = || {
        let mut alarms = nodes[..2].iter().flat_map(|node| node.status().alarms);
        alarms.any(|alarm| alarm.kind == AlarmKind::SilentMember && alarm.text.contains(CAUSE))
    };
    nodes[2].shutdown().await;

    let checks = async {
        until(has_alarm).await;
        assert_says(refused(place.builder(4).join(&addr)).await, CAUSE);
    };
    tokio::select! {
        biased;
        () = listen_as_old_release(&addr, Some(cluster_id.0), uid.0) => unreachable!(),
        () = checks => {}
    }

    let _third = place.restart(3).await;
    until(|| !has_alarm()).await;
}
