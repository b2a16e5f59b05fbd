//! What stores and networks see while entries and snapshots are replicated.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_v09::error::{InstallSnapshotError, RaftError};
use quorate_v09::raft::{AppendEntriesRequest, InstallSnapshotRequest};
use quorate_v09::testing::{blank_ent, log_id};
use quorate_v09::{Config, LogId, Snapshot, Vote};
use raft_kv_v09::TypeConfig;
use tokio::time::Instant;

use crate::cluster::{Cluster, Store, WAIT_MAX, set};

#[tokio::test(start_paused = true)]
async fn a_truncation_names_the_first_entry_that_goes_and_its_writer_learns_the_leader() {
    let cluster = Cluster::of(3, Config::default()).await;
    cluster.shared().cut.insert(1);
    let lost = [cluster.node(1).client_write_ff(set(1)).await, cluster.node(1).client_write_ff(set(2)).await];
    cluster.applied([2, 3], 2).await;
    cluster.shared().cut.clear();
    cluster.applied([1], 2).await;
    assert_eq!(cluster.store(1).hooks().truncated, [log_id(1, 1, 2)]);
    for lost in lost {
        let error = RaftError::<u64, _>::APIError(lost.unwrap().await.unwrap().unwrap_err());
        assert_eq!(error.forward_to_leader().unwrap().leader_id, cluster.node(2).current_leader().await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_too_large_is_sent_in_parts() {
    let cluster = Cluster::of(2, Config::default()).await;
    cluster.shared().entries_max = Some(3);
    let (raft, began) = (cluster.node(1), Instant::now());
    for written in join_all((0..100).map(|key| raft.client_write(set(key)))).await {
        written.unwrap();
    }
    assert_eq!((cluster.shared().rejected, began.elapsed()), (1, Duration::ZERO));
    cluster.applied([2], 101).await;
    assert!(cluster.store(2).machine.get("99").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_request_without_a_response_is_sent_again_after_its_timeout() {
    let cluster = Cluster::of(2, Config::default()).await;
    cluster.shared().swallowed = 1;
    let began = Instant::now();
    cluster.node(1).client_write(set(1)).await.unwrap();
    assert_eq!(began.elapsed(), Duration::from_millis(Config::default().election_timeout_min));
}

/// A leader whose log is purged up to its snapshot.
async fn compacted(config: Config) -> (Cluster, LogId<u64>, Snapshot<TypeConfig>) {
    let cluster = Cluster::of(1, config).await;
    let raft = cluster.node(1);
    let last = raft.client_write(set("in the snapshot")).await.unwrap().log_id;
    raft.trigger().snapshot().await.unwrap();
    raft.wait(WAIT_MAX).snapshot(last, "built").await.unwrap();
    raft.trigger().purge_log(last.index).await.unwrap();
    raft.wait(WAIT_MAX).purged(Some(last), "purged").await.unwrap();
    let snapshot = raft.get_snapshot().await.unwrap().unwrap();
    (cluster, last, snapshot)
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_arrives_in_chunks_with_its_id() {
    let config = Config { snapshot_max_chunk_size: 4, ..Config::default() };
    let (cluster, last, snapshot) = compacted(config.clone()).await;
    assert_eq!(snapshot.meta.snapshot_id, "T1-N1-2");
    let learner = cluster.start(2, config, Store::default()).await;
    cluster.node(1).add_learner(2, Default::default(), true).await.unwrap();
    cluster.applied([2], last.index + 1).await;
    assert_eq!(learner.get_snapshot().await.unwrap().unwrap().meta, snapshot.meta);
    assert_eq!(learner.with_raft_state(|state| state.snapshot_meta.clone()).await.unwrap(), snapshot.meta);
    assert!(cluster.store(2).machine.get("in the snapshot").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_chunk_leaves_no_gap_and_continues_no_transfer_of_another_leader() {
    let (cluster, last, Snapshot { meta, snapshot }) = compacted(Config::default()).await;
    let (bytes, receiver) =
        (snapshot.into_inner(), cluster.start(2, Config::default(), Store::default()).await);
    let send = async |term, offset: usize, end: usize| {
        let (vote, data) = (Vote::new_committed(term, 1), bytes[offset..end].to_vec());
        let chunk = InstallSnapshotRequest {
            vote,
            meta: meta.clone(),
            offset: offset as u64,
            data,
            done: end == bytes.len(),
        };
        receiver.install_snapshot(chunk).await.map(|response| response.vote)
    };
    let is_mismatch =
        |sent| matches!(sent, Err(RaftError::APIError(InstallSnapshotError::SnapshotMismatch(_))));
    assert!(is_mismatch(send(2, 4, 8).await));
    send(2, 0, 4).await.unwrap();
    assert!(is_mismatch(send(2, 8, bytes.len()).await));
    assert!(is_mismatch(send(3, 4, bytes.len()).await));
    send(2, 4, 8).await.unwrap();
    send(2, 4, 8).await.unwrap();
    assert_eq!(send(2, 8, bytes.len()).await, Ok(Vote::new_committed(2, 1)));
    assert_eq!(receiver.metrics().borrow().last_applied, Some(last));
    // An outdated leader learns the vote with its first chunk.
    assert_eq!(send(1, 0, 4).await, Ok(Vote::new_committed(2, 1)));
}

#[tokio::test(start_paused = true)]
async fn a_commit_of_a_later_leader_covers_no_entry_of_the_sender() {
    let follower = Cluster::default().start(2, Config::default(), Store::default()).await;
    for commit in [log_id(1, 1, 1), log_id(2, 3, 3)] {
        let (vote, entries) =
            (Vote::new_committed(1, 1), (0..5).map(|index| blank_ent(1, 1, index)).collect());
        let request = AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: Some(commit) };
        assert!(follower.append_entries(request).await.unwrap().is_success());
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(follower.metrics().borrow().last_applied, Some(log_id(1, 1, 1)));
}

#[tokio::test(start_paused = true)]
async fn a_restarted_leader_is_elected_without_elections_and_by_late_votes() {
    let config = Config { enable_elect: false, ..Config::default() };
    for count in [1, 3] {
        let cluster = Cluster::of(count, config.clone()).await;
        cluster.node(1).shutdown().await.unwrap();
        cluster.shared().vote_delay = Some(Duration::from_millis(config.election_timeout_min + 10));
        let raft = cluster.start(1, config.clone(), cluster.store(1)).await;
        cluster.applied(1..=count, 2).await;
        raft.client_write(set(1)).await.unwrap();
    }
}
