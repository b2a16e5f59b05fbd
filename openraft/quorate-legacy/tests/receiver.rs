//! The receiver of a transfer, chunk by chunk, and both ends together over an unreliable network.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::log_id::LogId;
use openraft::raft::VoteRequest;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::LeaderIdOf;
use openraft::vote::RaftLeaderId;
use openraft::{Config, Membership, RaftMetrics, SnapshotPolicy, StoredMembership, Vote};
use openraft_memstore::{ClientRequest, IntoMemClientRequest};
use quorate_legacy::prelude::*;

use crate::network::{Node, Router, Traffic, WAIT_MAX, start};
use crate::store::{Store, TypeConfig};

/// Advances the paused clock by this many seconds and runs all resulting work.
async fn elapse(seconds: u64) {
    TypeConfig::sleep(Duration::from_secs(seconds)).await;
}

// --- A single node, with manually sent chunks.

/// A follower that receives a snapshot from a leader of term 5.
struct Follower {
    node: Node,
    store: Arc<Store>,
    content: Vec<u8>,
}

impl Follower {
    async fn start() -> Self {
        let store = Store::new();
        let node = start(&Router::default(), 2, &store, Config::default()).await;
        let state = BTreeMap::from([("a", "done")]);
        Self { node, store, content: serde_json::to_vec(&state).unwrap() }
    }

    fn chunk(&self, name: &str, from: usize, to: usize) -> InstallSnapshotRequest<TypeConfig> {
        let last = LogId::new(LeaderIdOf::<TypeConfig>::new(5, 1).to_committed(), 9);
        let members = Membership::new_with_defaults(vec![[1].into()], [2]);
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), members),
            snapshot_id: name.to_string(),
        };
        let (data, done) = (self.content[from..to].to_vec(), to == self.content.len());
        InstallSnapshotRequest { vote: Vote::new_committed(5, 1), meta, offset: from as u64, data, done }
    }

    async fn send(&self, name: &str, from: usize, to: usize) -> Result<Vote<LeaderIdOf<TypeConfig>>, String> {
        let answer = self.node.install_snapshot(self.chunk(name, from, to)).await;
        answer.map(|answer| answer.vote).map_err(|error| error.to_string())
    }

    fn end(&self) -> usize {
        self.content.len()
    }

    fn status(&self) -> Option<String> {
        self.store.lock().status.get("a").cloned()
    }
}

fn mismatch(expect: &str, got: &str) -> Result<Vote<LeaderIdOf<TypeConfig>>, String> {
    Err(format!("snapshot segment id mismatch, expect: {expect}, got: {got}"))
}

#[tokio::test(start_paused = true)]
async fn chunks_become_a_snapshot() {
    let follower = Follower::start().await;
    follower.send("ss1", 0, 4).await.unwrap();
    follower.send("ss1", 4, 8).await.unwrap();
    // Send a chunk again, and an earlier, overlapping one.
    follower.send("ss1", 4, 8).await.unwrap();
    follower.send("ss1", 2, 6).await.unwrap();
    assert_eq!(follower.status(), None);
    let vote = follower.send("ss1", 8, follower.end()).await.unwrap();
    assert_eq!(vote, Vote::new_committed(5, 1));
    assert_eq!(follower.status().as_deref(), Some("done"));
    let metrics = follower.node.metrics().borrow_watched().clone();
    assert_eq!(metrics.snapshot.map(|last| last.index), Some(9));

    // The response was lost, so the last chunk is sent again.
    let vote = follower.send("ss1", 8, follower.end()).await.unwrap();
    assert_eq!(vote, Vote::new_committed(5, 1));
}

#[tokio::test(start_paused = true)]
async fn a_chunk_without_what_was_before_it_is_refused() {
    let follower = Follower::start().await;
    assert_eq!(follower.send("ss1", 2, 4).await, mismatch("ss1+0", "ss1+2"));
    follower.send("ss1", 0, 4).await.unwrap();
    assert_eq!(follower.send("ss2", 4, 8).await, mismatch("ss2+0", "ss2+4"));
    assert_eq!(follower.send("ss1", 5, 8).await, mismatch("ss1+4", "ss1+5"), "no gap");
    follower.send("ss1", 4, 8).await.unwrap();

    // The first chunk of another snapshot replaces the current one.
    follower.send("ss2", 0, 4).await.unwrap();
    assert_eq!(follower.send("ss1", 8, 9).await, mismatch("ss1+0", "ss1+8"));
    follower.send("ss2", 4, follower.end()).await.unwrap();
    assert_eq!(follower.status().as_deref(), Some("done"));
}

#[tokio::test(start_paused = true)]
async fn a_stopped_node_accepts_no_chunk() {
    let follower = Follower::start().await;
    follower.send("one", 0, 2).await.unwrap();
    follower.node.shutdown().await.unwrap();
    for (name, from, to) in [("one", 2, 4), ("two", 2, 4), ("two", 0, 2)] {
        let answer = follower.node.install_snapshot(follower.chunk(name, from, to)).await;
        assert!(matches!(answer, Err(RaftError::Fatal(Fatal::Stopped))), "{answer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_offset_of_any_size_costs_no_memory() {
    let follower = Follower::start().await;
    follower.send("ss1", 0, 4).await.unwrap();
    let far = InstallSnapshotRequest { offset: u64::MAX, ..follower.chunk("ss1", 4, 8) };
    let error = follower.node.install_snapshot(far).await.unwrap_err().to_string();
    assert!(error.ends_with("expect: ss1+4, got: ss1+18446744073709551615"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn the_snapshot_of_a_deposed_leader_is_refused_when_it_is_whole() {
    let follower = Follower::start().await;
    let candidate = Vote::new(6, 3);
    follower.node.vote(VoteRequest::new(candidate, None)).await.unwrap();
    assert_eq!(follower.send("ss1", 0, 4).await, Ok(candidate));
    assert_eq!(follower.send("ss1", 4, follower.end()).await, Ok(candidate));
    assert_eq!(follower.status(), None, "it is not installed");
    assert_eq!(follower.send("ss1", 4, follower.end()).await, mismatch("ss1+0", "ss1+4"));
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_snapshot_is_forgotten_by_and_by() {
    let follower = Follower::start().await;
    follower.send("ss1", 0, 4).await.unwrap();
    elapse(50).await;
    follower.send("ss1", 4, 8).await.unwrap();
    elapse(50).await;
    assert_eq!(follower.send("ss1", 8, 9).await, Ok(Vote::new(0, 2)), "it is still there");
    elapse(61).await;
    assert_eq!(follower.send("ss1", 9, 10).await, mismatch("ss1+0", "ss1+9"));
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_cannot_be_installed_stops_the_node() {
    let follower = Follower::start().await;
    let end = follower.end();
    let broken = InstallSnapshotRequest { data: vec![0; end], ..follower.chunk("ss1", 0, end) };
    let error = follower.node.install_snapshot(broken).await.unwrap_err();
    assert!(matches!(error, RaftError::Fatal(_)), "{error}");
}

// --- Sender and receiver together.

async fn caught_up_over(lose_every: u64) -> Traffic {
    let router = Router::default();
    let config = || Config {
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: 0,
        snapshot_max_chunk_size: 16,
        enable_pre_vote: Some(false),
        ..Config::default()
    };
    let (store, copy) = (Store::new(), Store::new());
    let leader = start(&router, 1, &store, config()).await;
    leader.initialize(BTreeMap::from([(1, ())])).await.unwrap();
    leader.wait(WAIT_MAX).current_leader(1, "is the leader").await.unwrap();
    for client in 0..30 {
        leader.client_write(ClientRequest::make_request(client, 1)).await.unwrap();
    }
    let last = leader.metrics().borrow_watched().last_applied.unwrap();
    leader.trigger().snapshot().await.unwrap();
    leader.wait(WAIT_MAX).snapshot(last, "a snapshot").await.unwrap();
    leader.trigger().purge_log(last.index).await.unwrap();
    leader.wait(WAIT_MAX).purged(Some(last), "the entries are purged").await.unwrap();

    router.traffic.lock().unwrap().lose_every = lose_every;
    let learner = start(&router, 2, &copy, config()).await;
    leader.add_learner(2, (), true).await.unwrap();
    let snapshot = |m: &RaftMetrics<TypeConfig>| m.snapshot == Some(last);
    learner.wait(WAIT_MAX).metrics(snapshot, "the snapshot was installed").await.unwrap();
    learner
        .wait(WAIT_MAX)
        .applied_index_at_least(Some(last.index + 1), "later entries are applied")
        .await
        .unwrap();
    assert_eq!(store.lock().status, copy.lock().status);
    std::mem::take(&mut *router.traffic.lock().unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_new_node_gets_its_snapshot_in_chunks() {
    let traffic = caught_up_over(0).await;
    assert!(traffic.chunks > 20, "{} chunks", traffic.chunks);
    assert!(traffic.names.iter().all(|name| *name == traffic.names[0]), "in one transfer");
}

#[tokio::test(start_paused = true)]
async fn a_new_node_gets_its_snapshot_over_a_network_that_loses_every_third_chunk() {
    let traffic = caught_up_over(3).await;
    assert!(traffic.lost > 10, "{} lost", traffic.lost);
    assert!(traffic.names.iter().all(|name| *name == traffic.names[0]), "in one transfer");
}
