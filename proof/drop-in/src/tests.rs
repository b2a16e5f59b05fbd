//! Tokio's clock is paused and advances only when all tasks wait, so a busy machine causes no timeout.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ReadPolicy::{LeaseRead, ReadIndex};
use openraft::errors::{ClientWriteError, LinearizableReadError};
use openraft::impls::ProgressResponder;
use openraft::raft::WriteOption;
use openraft::raft::linearizable_read::{Linearizer, LinearizerOption};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::alias::LogIdOf;
use openraft::{Config, EmptyNode, ServerState, StorageError};

use crate::network::{Network, transmit};
use crate::store::{Disk, Seats};
use crate::{Raft, Reserve, Types};

const TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));

#[derive(Default)]
struct Cluster {
    network: Network,
    disks: [Disk; 4],
}

impl Cluster {
    /// Starts three voters. The first one leads, and Ada holds seat 1.
    async fn new() -> (Self, [Raft; 3]) {
        let cluster = Self::default();
        let nodes = [cluster.start(0).await, cluster.start(1).await, cluster.start(2).await];
        nodes[0].initialize(BTreeSet::from([0, 1, 2])).await.unwrap();
        reserve(leader(&nodes).await, 1, "Ada").await;
        (cluster, nodes)
    }

    async fn start(&self, id: u64) -> Raft {
        let config = Config {
            max_in_snapshot_log_to_keep: 0,
            enable_pre_vote: Some(true),
            enable_local_lease_read: Some(true),
            enable_relaxed_read: Some(true),
            ..Config::default()
        };
        let disk = self.disks[id as usize].clone();
        let node = Raft::new(id, Arc::new(config), self.network.clone(), disk.clone(), Seats::new(disk));
        let node = node.await.unwrap();
        self.network.0.lock().unwrap().insert(id, node.clone());
        node
    }
}

/// Waits until a quorum confirms one of the nodes as the leader.
async fn leader(nodes: &[Raft]) -> &Raft {
    for node in nodes.iter().cycle().take(1000) {
        if node.ensure_linearizable(ReadIndex).await.is_ok() {
            return node;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("no leader");
}

fn request(seat: u32, guest: &str) -> Reserve {
    Reserve { seat, guest: guest.into() }
}

async fn reserve(leader: &Raft, seat: u32, guest: &str) -> LogIdOf<Types> {
    let response = leader.client_write(request(seat, guest)).await.unwrap();
    assert_eq!(response.data.as_deref(), Some(guest));
    response.log_id
}

/// Reads the local state machine.
async fn guests(node: &Raft) -> Vec<String> {
    let read = node.with_state_machine(|seats| Box::pin(async { seats.guests.values().cloned().collect() }));
    read.await.unwrap()
}

async fn assert_replicated(nodes: &[Raft], last: LogIdOf<Types>, expected: &[&str]) {
    for node in nodes {
        node.wait(TIMEOUT).applied_index_at_least(Some(last.index), "replication").await.unwrap();
        assert_eq!(guests(node).await, expected, "node {}", node.node_id());
    }
}

async fn compact(node: &Raft, last: LogIdOf<Types>) {
    node.trigger().snapshot().await.unwrap();
    node.wait(TIMEOUT).purged(Some(last), "compaction").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn stores_pass_the_suite() {
    struct Empty;
    impl StoreBuilder<Types, Disk, Seats> for Empty {
        async fn build(&self) -> Result<((), Disk, Seats), StorageError<Types>> {
            let disk = Disk::default();
            Ok(((), disk.clone(), Seats::new(disk)))
        }
    }
    Suite::test_all(Empty).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn writes_reach_all_nodes_through_the_leader() {
    let (_, nodes) = Cluster::new().await;
    let error = nodes[1].client_write(request(2, "Eve")).await.unwrap_err();
    assert_eq!(error.forward_to_leader().unwrap().leader_id, Some(0));
    assert_eq!(nodes[0].client_write(request(1, "Bo")).await.unwrap().data.unwrap(), "Ada");
    assert_replicated(&nodes, reserve(&nodes[0], 2, "Bo").await, &["Ada", "Bo"]).await;
}

#[tokio::test(start_paused = true)]
async fn conditional_write_fails_after_another_write() {
    let (_, nodes) = Cluster::new().await;
    let seen = reserve(&nodes[0], 2, "Bo").await;
    let write = async |request| {
        let (responder, result) = ProgressResponder::complete_only();
        let unchanged = WriteOption::expect_last_log_id(seen);
        nodes[0].write(request).with_option(unchanged).responder(responder).await.unwrap();
        result.await.unwrap()
    };
    write(request(3, "Cy")).await.unwrap();
    let error = write(request(4, "Eve")).await.unwrap_err();
    assert!(matches!(error, ClientWriteError::PreconditionFailed(_)), "{error}");
    assert_replicated(&nodes, reserve(&nodes[0], 4, "Di").await, &["Ada", "Bo", "Cy", "Di"]).await;
}

#[tokio::test(start_paused = true)]
async fn reads_see_the_last_write_and_need_a_quorum() {
    for option in [ReadIndex.into(), LeaseRead.into(), LinearizerOption::from(ReadIndex).with_relaxed(true)] {
        let (_, [leader, follower, other]) = Cluster::new().await;
        let written = reserve(&leader, 2, "Bo").await;
        assert_eq!(leader.ensure_linearizable(option.clone()).await.unwrap().log_id(), &written);
        assert_eq!(guests(&leader).await, ["Ada", "Bo"]);

        reserve(&leader, 3, "Cy").await;
        leader.get_local_read_linearizer(option.clone()).await.unwrap().await_ready(&leader).await.unwrap();
        assert_eq!(guests(&leader).await, ["Ada", "Bo", "Cy"]);

        follower.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        let error = leader.ensure_linearizable(option).await.unwrap_err();
        assert!(matches!(error.api_error(), Some(LinearizableReadError::QuorumNotEnough(_))), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn follower_read_waits_for_a_missed_write() {
    let (cluster, [leader, follower, _]) = Cluster::new().await;
    follower.shutdown().await.unwrap();
    reserve(&leader, 2, "Bo").await;
    let read = leader.get_read_linearizer(ReadIndex).await.unwrap();
    let (noop, committed) = transmit((*read.noop_log_id(), read.committed().copied())).await;
    let follower = cluster.start(1).await;
    Linearizer::new(0, noop, committed, None).try_await_ready(&follower, TIMEOUT).await.unwrap().unwrap();
    assert_eq!(guests(&follower).await, ["Ada", "Bo"]);
}

#[tokio::test(start_paused = true)]
async fn learner_catches_up_through_a_snapshot() {
    let (cluster, [leader, ..]) = Cluster::new().await;
    let last = reserve(&leader, 2, "Bo").await;
    compact(&leader, last).await;
    let learner = cluster.start(3).await;
    leader.add_learner(3, EmptyNode::default(), true).await.unwrap();
    let metrics = learner.wait(TIMEOUT).snapshot(last, "installation").await.unwrap();
    assert_eq!(metrics.state, ServerState::Learner);
    assert_replicated(&[learner], reserve(&leader, 3, "Cy").await, &["Ada", "Bo", "Cy"]).await;
}

#[tokio::test(start_paused = true)]
async fn membership_change_replaces_the_leader() {
    let (cluster, [old, second, third]) = Cluster::new().await;
    let nodes = [second, third, cluster.start(3).await];
    old.add_learner(3, EmptyNode::default(), true).await.unwrap();
    old.change_membership([1, 2, 3], false).await.unwrap();
    old.wait(TIMEOUT).state(ServerState::Learner, "removal").await.unwrap();
    assert_replicated(&nodes, reserve(leader(&nodes).await, 2, "Bo").await, &["Ada", "Bo"]).await;
    assert_eq!(Vec::from_iter(nodes[2].voter_ids()), [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn failover_keeps_the_writes_and_the_old_leader_rejoins() {
    let (cluster, mut nodes) = Cluster::new().await;
    nodes[0].shutdown().await.unwrap();
    let last = reserve(leader(&nodes[1..]).await, 2, "Bo").await;
    nodes[0] = cluster.start(0).await;
    assert_replicated(&nodes, last, &["Ada", "Bo"]).await;
}

#[tokio::test(start_paused = true)]
async fn restart_recovers_from_the_snapshot_and_the_log() {
    let (cluster, nodes) = Cluster::new().await;
    compact(&nodes[0], reserve(&nodes[0], 2, "Bo").await).await;
    assert_replicated(&nodes, reserve(&nodes[0], 3, "Cy").await, &["Ada", "Bo", "Cy"]).await;
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    let nodes = [cluster.start(0).await, cluster.start(1).await, cluster.start(2).await];
    for node in &nodes {
        node.wait_for_recovery(TIMEOUT).await.unwrap();
        assert_eq!(guests(node).await, ["Ada", "Bo", "Cy"]);
    }
    assert_replicated(&nodes, reserve(leader(&nodes).await, 4, "Di").await, &["Ada", "Bo", "Cy", "Di"]).await;
}
