//! Calls of one node: results, errors and metrics.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_v09::error::{ChangeMembershipError, ClientWriteError, Fatal, InitializeError, RaftError};
use quorate_v09::metrics::WaitError;
use quorate_v09::storage::RaftLogReaderExt as _;
use quorate_v09::testing::{Suite, log_id};
use quorate_v09::{
    AnyError, ChangeMembers, Config, ConfigError, LogId, ServerState, SnapshotPolicy, StorageError,
    StorageIOError, Vote,
};

use crate::cluster::{Cluster, Store, WAIT_MAX, set};

#[test]
fn a_store_of_the_single_trait_passes_the_suite_and_a_wrong_one_fails() {
    Suite::test_all(async || Store::default()).unwrap();
    let wrong = async || {
        let store = Store::default();
        store.hooks().omits_response = true;
        store
    };
    let error = Suite::test_all(wrong).unwrap_err().to_string();
    assert!(error.contains("fails the case") && error.contains("one response for each"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_new_node_has_the_default_vote_and_its_first_entry_the_default_id() {
    let cluster = Cluster::default();
    let raft = cluster.start(7, Config::default(), Store::default()).await;
    assert_eq!(raft.metrics().borrow().vote, Vote::default());
    raft.initialize(BTreeSet::from([7])).await.unwrap();
    assert_eq!(cluster.store(7).log.get_log_id(0).await.unwrap(), LogId::default());
    let again = raft.initialize(BTreeSet::from([7])).await.unwrap_err();
    assert!(matches!(again, RaftError::APIError(InitializeError::NotAllowed(_))), "{again}");
}

/// On several threads, the caller of a write runs before the engine has counted its entry as applied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_metrics_are_current_when_a_call_returns() {
    let raft = Cluster::of(1, Config::default()).await.node(1);
    for key in 0..200 {
        let written = raft.client_write(set(key)).await.unwrap();
        assert_eq!(raft.metrics().borrow().last_applied, Some(written.log_id));
    }
    let (all, data) = (raft.metrics(), raft.data_metrics());
    for key in 0..200 {
        let written = Some(raft.client_write(set(key)).await.unwrap().log_id);
        assert_eq!(all.borrow().last_applied, written);
        assert_eq!(data.borrow().last_log, written);
    }
    let server = raft.server_metrics();
    let written = raft.add_learner(2, Default::default(), false).await.unwrap();
    assert_eq!(*server.borrow().membership_config.log_id(), Some(written.log_id));
}

#[tokio::test(start_paused = true)]
async fn the_metrics_can_be_watched_again_while_they_are_borrowed() {
    let raft = Cluster::of(1, Config::default()).await.node(1);
    let watched = raft.metrics();
    let borrowed = watched.borrow();
    assert_eq!(raft.metrics().borrow().state, borrowed.state);
}

#[tokio::test(start_paused = true)]
async fn the_metrics_end_with_the_node() {
    let raft = Cluster::of(1, Config::default()).await.node(1);
    let late = raft.wait(Some(Duration::from_secs(1))).log_index(Some(9), "nine").await.unwrap_err();
    assert!(matches!(&late, WaitError::Timeout(_, text) if text.starts_with("nine")), "{late}");
    raft.shutdown().await.unwrap();
    assert_eq!(raft.metrics().borrow().state, ServerState::Shutdown);
    assert!(matches!(raft.wait(None).log_index(Some(9), "").await, Err(WaitError::ShuttingDown)));
    assert_eq!(raft.client_write(set(1)).await.unwrap_err(), RaftError::Fatal(Fatal::Stopped));
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_store_reaches_callers_and_metrics_unchanged() {
    let cluster = Cluster::of(1, Config::default()).await;
    let error: StorageError<u64> =
        StorageIOError::write_log_entry(log_id(1, 1, 2), AnyError::error("no disk")).into();
    cluster.store(1).hooks().append_error = Some(error.clone());
    assert_eq!(cluster.node(1).client_write(set(1)).await.unwrap_err(), error.clone().into());
    assert_eq!(cluster.node(1).metrics().borrow().running_state, Err(error.into()));
}

#[tokio::test(start_paused = true)]
async fn errors_name_the_leader_and_what_is_wrong_with_a_change() {
    let cluster = Cluster::of(3, Config::default()).await;
    let refused = cluster.node(2).client_write(set(1)).await.unwrap_err();
    assert_eq!(refused.into_forward_to_leader().unwrap().leader_id, Some(1));
    let refused = cluster.node(2).ensure_linearizable().await.unwrap_err();
    assert_eq!(refused.forward_to_leader().unwrap().leader_id, Some(1));
    let change = async |voters: &[u64]| match cluster.node(1).change_membership(voters.to_vec(), false).await
    {
        Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => error,
        other => panic!("{other:?}"),
    };
    assert!(matches!(change(&[]).await, ChangeMembershipError::EmptyMembership(_)));
    assert!(
        matches!(change(&[1, 9]).await, ChangeMembershipError::LearnerNotFound(error) if error.node_id == 9)
    );
}

#[tokio::test(start_paused = true)]
async fn a_sole_voter_takes_a_write_at_once_after_a_restart() {
    let cluster = Cluster::of(1, Config::default()).await;
    cluster.node(1).shutdown().await.unwrap();
    let raft = cluster.start(1, Config::default(), cluster.store(1)).await;
    let written = raft.client_write_ff(set(1)).await.unwrap().await.unwrap().unwrap();
    assert_eq!(raft.ensure_linearizable().await.unwrap(), Some(written.log_id));
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_heartbeats_takes_writes_after_a_pause() {
    let config = Config { enable_heartbeat: false, enable_elect: false, ..Config::default() };
    let raft = Cluster::of(3, config).await.node(1);
    raft.wait(WAIT_MAX).metrics(|_| false, "a pause").await.unwrap_err();
    raft.client_write(set(1)).await.unwrap();
}

#[test]
fn a_command_line_gives_a_config() {
    let config = Config::build(&[
        "",
        "--snapshot-policy=never",
        "--snapshot-max-chunk-size=5.3 KB",
        "--enable-tick",
        "false",
    ]);
    let Config { snapshot_policy, snapshot_max_chunk_size, enable_tick, .. } = config.unwrap();
    assert_eq!((snapshot_policy, snapshot_max_chunk_size, enable_tick), (SnapshotPolicy::Never, 5300, false));
    assert_eq!(Config::default().snapshot_max_chunk_size, 3 << 20);
    let always = Config::build(&["", "--snapshot-policy=since_last:0"]).unwrap();
    assert_eq!(always.snapshot_policy, SnapshotPolicy::LogsSinceLast(0));
    assert_eq!(Config::build(&["", "--max-payload-entries=0"]).unwrap_err(), ConfigError::MaxPayloadIs0);
    for wrong in
        ["--snapshot-policy=often", "--snapshot-max-chunk-size=3 apples", "--snapshot-max-chunk-size=-1"]
    {
        assert!(matches!(Config::build(&["", wrong]), Err(ConfigError::ParseError { .. })), "{wrong}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_of_the_voters_takes_two_entries_and_one_of_the_learners_takes_one() {
    let cluster = Cluster::of(3, Config::default()).await;
    let leader = cluster.node(1);
    let before = leader.client_write(set("a")).await.unwrap().log_id.index;
    let demoted = leader.change_membership([1, 2], true).await.unwrap();
    assert_eq!(demoted.log_id.index, before + 2);
    let removed = leader.change_membership(ChangeMembers::RemoveNodes([3].into()), false).await.unwrap();
    assert_eq!(removed.log_id.index, before + 3);
}

#[tokio::test(start_paused = true)]
async fn elections_need_both_the_ticks_and_their_own_switch() {
    let cluster = Cluster::of(3, Config { enable_tick: false, ..Config::default() }).await;
    cluster.node(1).shutdown().await.unwrap();
    let follower = cluster.node(2);
    let stays_in_its_term = async || {
        tokio::time::sleep(Duration::from_secs(10)).await;
        follower.metrics().borrow().current_term == 1
    };
    assert!(stays_in_its_term().await);
    follower.runtime_config().elect(true);
    assert!(stays_in_its_term().await, "the ticks are still off");
    follower.runtime_config().elect(false);
    follower.runtime_config().tick(true);
    assert!(stays_in_its_term().await, "elections are off");

    follower.runtime_config().elect(true);
    follower.wait(WAIT_MAX).state(ServerState::Leader, "both are on").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_is_not_running_blocks_the_call_only_if_it_lags_much() {
    let cluster = Cluster::of(1, Config { replication_lag_threshold: 10, ..Config::default() }).await;
    let leader = cluster.node(1);
    let add =
        |id| tokio::time::timeout(Duration::from_secs(30), leader.add_learner(id, Default::default(), true));
    add(2).await.unwrap().unwrap();

    for key in 0..10 {
        leader.client_write(set(key)).await.unwrap();
    }
    assert!(add(3).await.is_err());
    cluster.start(3, Config::default(), Store::default()).await;
    add(3).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_read_without_a_quorum_names_the_membership() {
    let cluster = Cluster::of(2, Config::default()).await;
    cluster.node(2).shutdown().await.unwrap();
    let error = cluster.node(1).ensure_linearizable().await.unwrap_err().to_string();
    assert!(error.contains("cluster: {voters:[{1:"), "{error}");
}
