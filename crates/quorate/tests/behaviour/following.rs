//! How a follower handles a leader's entries and snapshots, message by message. The test plays the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate::async_runtime::WatchReceiver;
use quorate::base::BoxFuture;
use quorate::errors::ClientWriteError;
use quorate::impls::leader_id_adv::LeaderId;
use quorate::raft::{AppendEntriesRequest, AppendEntriesResponse};
use quorate::type_config::alias::{EntryOf, SnapshotOf};
use quorate::{
    BasicNode, Config, Entry, EntryPayload, LogId, Membership, ServerState, Snapshot, SnapshotMeta,
    StoredMembership, Vote,
};

use super::cluster::{Cluster, LONG, WAIT_MAX, config, elapse, soon, spawn};
use super::network::{Kind, Node};
use super::shorthands::Calls;
use super::stores::{Add, Id, Types};

fn id(term: u64, index: u64) -> Id {
    LogId::new(LeaderId { term, node_id: 9 }, index)
}

/// An append request of leader 9 in `term`, with entries after `prev`.
fn request(
    term: u64,
    prev: Option<Id>,
    indexes: impl IntoIterator<Item = u64>,
    commit: Option<Id>,
) -> AppendEntriesRequest<Types> {
    let entries = indexes
        .into_iter()
        .map(|index| Entry { log_id: id(term, index), payload: EntryPayload::Normal(Add(1)) });
    AppendEntriesRequest {
        vote: Vote::new_committed(term, 9),
        prev_log_id: prev,
        entries: entries.collect(),
        leader_commit: commit,
    }
}

fn membership_entry(log_id: Id, ids: impl IntoIterator<Item = u64>) -> EntryOf<Types> {
    let nodes: BTreeMap<_, _> = ids.into_iter().map(|id| (id, BasicNode::new(id))).collect();
    Entry { log_id, payload: EntryPayload::Membership(Membership::from(nodes)) }
}

/// A single node with the entries 0 to 9 of term 3.
async fn follower() -> (Cluster, Node) {
    let mut cluster = Cluster::new(Config { enable_elect: false, ..config() });
    let node = cluster.start(1).await;
    take(&node, request(3, None, 0..10, None)).await;
    (cluster, node)
}

async fn take(node: &Node, request: AppendEntriesRequest<Types>) {
    let what = request.to_string();
    assert_eq!(soon(node.append(request)).await.unwrap(), AppendEntriesResponse::Success, "{what}");
}

#[tokio::test(start_paused = true)]
async fn what_stands_in_the_place_of_a_missing_entry_goes_with_all_behind_it() {
    let (cluster, node) = follower().await;
    let answer = node.append(request(4, Some(id(4, 6)), [7], None)).await.unwrap();
    assert_eq!(answer, AppendEntriesResponse::Conflict);
    assert_eq!(cluster.disks[&1].log.last(), Some(id(3, 5)));
    // The previous entry of this request is beyond the log, so the log stays as it is.
    let answer = node.append(request(4, Some(id(4, 20)), [], None)).await.unwrap();
    assert_eq!(answer, AppendEntriesResponse::Conflict);
    assert_eq!(cluster.disks[&1].log.last(), Some(id(3, 5)));
}

#[tokio::test(start_paused = true)]
async fn the_start_of_the_log_always_fits() {
    let (cluster, node) = follower().await;
    take(&node, request(4, None, [], None)).await;
    assert_eq!(cluster.disks[&1].log.last(), Some(id(3, 9)));
    take(&node, request(5, None, 0..2, None)).await;
    assert_eq!(cluster.disks[&1].log.last(), Some(id(5, 1)), "the first that differs takes the rest along");
}

#[tokio::test(start_paused = true)]
async fn a_purged_entry_before_those_sent_fits() {
    let (cluster, node) = follower().await;
    take(&node, request(3, Some(id(3, 9)), [], Some(id(3, 9)))).await;
    cluster.applied(9).await;
    node.trigger().snapshot().await.unwrap();
    node.wait(WAIT_MAX).snapshot(id(3, 9), "built").await.unwrap();
    node.trigger().purge_log(7).await.unwrap();
    node.wait(WAIT_MAX).purged(Some(id(3, 7)), "purged").await.unwrap();
    take(&node, request(3, Some(id(3, 3)), 4..10, None)).await;
    take(&node, request(3, Some(id(3, 7)), 8..12, None)).await;
    assert_eq!(cluster.disks[&1].log.last(), Some(id(3, 11)));
}

#[tokio::test(start_paused = true)]
async fn a_commit_is_learned_from_any_request_also_one_about_older_entries() {
    let (cluster, node) = follower().await;
    take(&node, request(3, Some(id(3, 2)), [], Some(id(3, 5)))).await;
    cluster.applied(5).await;
    assert_eq!(cluster.sum(1), 6);
    // An older commit index changes nothing.
    take(&node, request(3, Some(id(3, 2)), [], Some(id(3, 1)))).await;
    elapse(LONG).await;
    let metrics = node.metrics().borrow_watched().clone();
    assert_eq!((metrics.local_committed, metrics.cluster_committed), (Some(id(3, 5)), Some(id(3, 5))));
}

#[tokio::test(start_paused = true)]
async fn a_greater_leader_with_the_same_log_is_followed_and_its_vote_kept() {
    let (cluster, node) = follower().await;
    take(&node, request(8, Some(id(3, 9)), [], None)).await;
    assert_eq!(cluster.disks[&1].log.vote(), Some(Vote::new_committed(8, 9)));
    let metrics = node.wait(WAIT_MAX).vote(Vote::new_committed(8, 9), "kept").await.unwrap();
    assert_eq!((metrics.current_term, metrics.current_leader), (8, Some(9)));
    assert_eq!(cluster.disks[&1].log.last(), Some(id(3, 9)));
}

#[tokio::test(start_paused = true)]
async fn a_membership_is_in_force_from_its_append_and_gone_with_its_entry() {
    let (cluster, node) = follower().await;
    assert_eq!(node.metrics().borrow_watched().state, ServerState::Learner);
    let mut promoting = request(3, Some(id(3, 9)), [10], None);
    promoting.entries = vec![membership_entry(id(3, 10), [1, 9]), membership_entry(id(3, 11), [9])];
    let demoting = promoting.entries.pop().unwrap();
    take(&node, promoting).await;
    let metrics = node.wait(WAIT_MAX).state(ServerState::Follower, "promoted").await.unwrap();
    assert_eq!(metrics.membership_config.log_id(), &Some(id(3, 10)));
    assert_eq!(metrics.committed_membership_config.log_id(), &None, "not committed");
    take(&node, request(3, Some(id(3, 10)), [], Some(id(3, 10)))).await;
    let metrics = node.wait(WAIT_MAX).applied_index(Some(10), "committed").await.unwrap();
    assert_eq!(metrics.committed_membership_config, metrics.membership_config);

    let mut leaving = request(3, Some(id(3, 10)), [], None);
    leaving.entries = vec![demoting];
    take(&node, leaving).await;
    node.wait(WAIT_MAX).state(ServerState::Learner, "demoted").await.unwrap();
    // Another leader replaces the entry that demoted the node.
    take(&node, request(4, Some(id(3, 10)), [11], None)).await;
    let metrics = node.wait(WAIT_MAX).state(ServerState::Follower, "as before").await.unwrap();
    assert_eq!(metrics.membership_config.log_id(), &Some(id(3, 10)));
    assert_eq!(cluster.disks[&1].log.last(), Some(id(4, 11)));
}

fn snapshot(last: Id) -> SnapshotOf<Types, u64> {
    let nodes = BTreeMap::from([(1, BasicNode::new("one")), (9, BasicNode::new("nine"))]);
    let last_membership = StoredMembership::new(Some(id(2, 1)), Membership::from(nodes));
    Snapshot { meta: SnapshotMeta { last_log_id: Some(last), last_membership }, snapshot: 70 }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_leaves_the_entries_behind_it_and_purges_those_below() {
    let (cluster, node) = follower().await;
    take(&node, request(3, Some(id(3, 9)), [], Some(id(3, 2)))).await;
    cluster.applied(2).await;
    let installed =
        soon(node.install_full_snapshot(Vote::new_committed(3, 9), snapshot(id(3, 6)))).await.unwrap();
    assert_eq!(installed.vote, Vote::new_committed(3, 9));
    let metrics =
        node.wait(WAIT_MAX).purged(Some(id(3, 6)), "regardless of the entries to keep").await.unwrap();
    assert_eq!((metrics.snapshot, metrics.last_applied), (Some(id(3, 6)), Some(id(3, 6))));
    assert_eq!((metrics.local_committed, metrics.cluster_committed), (Some(id(3, 6)), Some(id(3, 6))));
    assert_eq!(metrics.membership_config.voter_ids().collect::<Vec<_>>(), [1, 9]);
    assert_eq!(metrics.membership_config, metrics.committed_membership_config);
    assert_eq!((metrics.state, metrics.last_log_index), (ServerState::Follower, Some(9)));
    assert_eq!(cluster.disks[&1].log.entries().len(), 3, "7, 8 and 9");
    assert_eq!(cluster.sum(1), 70);
    take(&node, request(3, Some(id(3, 9)), [], Some(id(3, 9)))).await;
    cluster.applied(9).await;
    assert_eq!(cluster.sum(1), 73);
}

/// openraft removes all uncommitted entries. But a quorum may depend on the entries below the snapshot's end until the
/// snapshot is installed, and the node may crash before.
#[tokio::test(start_paused = true)]
async fn a_snapshot_over_a_log_that_parted_removes_what_stands_from_its_end_on_before_it_is_installed() {
    let (cluster, node) = follower().await;
    let machine = cluster.disks[&1].machine.clone();
    machine.install_gate.close();
    let receiver = node.clone();
    let install = spawn(async move {
        receiver.install_full_snapshot(Vote::new_committed(4, 9), snapshot(id(4, 6))).await
    });
    elapse(LONG).await;
    assert_eq!(cluster.disks[&1].log.last(), Some(id(3, 5)));
    machine.install_gate.open();
    soon(install).await.unwrap().unwrap();
    node.wait(WAIT_MAX).purged(Some(id(4, 6)), "purged").await.unwrap();
    assert_eq!(cluster.disks[&1].log.entries(), []);
    take(&node, request(4, Some(id(4, 6)), [7], Some(id(4, 7)))).await;
    cluster.applied(7).await;
    assert_eq!(cluster.sum(1), 71);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_of_a_lower_leader_or_of_what_is_committed_is_not_installed() {
    let (cluster, node) = follower().await;
    take(&node, request(3, Some(id(3, 9)), [], Some(id(3, 7)))).await;
    cluster.applied(7).await;
    for (vote, last) in [
        (Vote::new_committed(2, 9), id(2, 50)),
        (Vote::new_committed(3, 9), id(3, 7)),
        (Vote::new_committed(3, 9), id(3, 2)),
    ] {
        let answer = soon(node.install_full_snapshot(vote, snapshot(last))).await.unwrap();
        assert_eq!(answer.vote, Vote::new_committed(3, 9), "{last}");
    }
    assert_eq!((cluster.sum(1), node.metrics().borrow_watched().snapshot), (8, None));
}

#[tokio::test(start_paused = true)]
async fn a_voter_of_the_committed_membership_alone_may_campaign_and_does_not_count_itself() {
    let (cluster, node) = follower().await;
    let mut changing = request(3, Some(id(3, 9)), [], Some(id(3, 10)));
    changing.entries = vec![membership_entry(id(3, 10), [1, 2]), membership_entry(id(3, 11), [2])];
    take(&node, changing).await;
    let metrics = node.wait(WAIT_MAX).applied_index(Some(10), "committed").await.unwrap();
    assert_eq!(metrics.committed_membership_config.voter_ids().collect::<Vec<_>>(), [1, 2]);
    assert_eq!(metrics.membership_config.voter_ids().collect::<Vec<_>>(), [2]);
    node.trigger().elect(false).await.unwrap();
    elapse(LONG).await;
    let metrics = node.metrics().borrow_watched().clone();
    assert_eq!((metrics.state, metrics.current_term), (ServerState::Candidate, 4));
    assert_eq!(cluster.router.count(2, Kind::Vote), 1);
    // Once the membership without this node is committed, it no longer campaigns.
    take(&node, request(5, Some(id(3, 11)), [12], Some(id(5, 12)))).await;
    node.wait(WAIT_MAX).applied_index(Some(12), "committed").await.unwrap();
    node.trigger().elect(false).await.unwrap();
    elapse(LONG).await;
    assert_eq!((node.metrics().borrow_watched().current_term, cluster.router.count(2, Kind::Vote)), (5, 1));
}

/// Reads the state machine again and again: each closure queues the next one. Returns how many were left when the sum
/// was first `sum`.
fn read_on(node: Node, left: u64, sum: u64, seen: Arc<AtomicU64>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let again = node.clone();
        let read = node.external_state_machine_request(move |machine| {
            let found = machine.sum() == sum;
            Box::pin(async move {
                if found || left == 0 {
                    seen.store(left, Ordering::Relaxed);
                } else {
                    read_on(again, left - 1, sum, seen).await;
                }
            })
        });
        read.await.unwrap();
    })
}

#[tokio::test(start_paused = true)]
async fn readers_do_not_keep_a_snapshot_from_being_installed() {
    let (_cluster, node) = follower().await;
    let left = Arc::new(AtomicU64::new(u64::MAX));
    read_on(node.clone(), 5_000, 70, left.clone()).await;
    let installed = node.install_full_snapshot(Vote::new_committed(3, 9), snapshot(id(3, 20)));
    soon(installed).await.unwrap();
    elapse(LONG).await;
    assert!((1..5_000).contains(&left.load(Ordering::Relaxed)), "{left:?}");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_was_overtaken_does_not_bring_back_an_older_membership() {
    let (cluster, node) = follower().await;
    let machine = &cluster.disks[&1].machine;
    machine.install_gate.close();
    let (receiver, late) = (node.clone(), snapshot(id(3, 12)));
    let installing =
        spawn(async move { receiver.install_full_snapshot(Vote::new_committed(3, 9), late).await });
    elapse(LONG).await;
    let newest = membership_entry(id(3, 15), [1, 2, 9]);
    take(&node, request(3, Some(id(3, 9)), 10..15, None)).await;
    take(&node, AppendEntriesRequest { entries: vec![newest], ..request(3, Some(id(3, 14)), [], None) })
        .await;
    take(&node, request(3, Some(id(3, 15)), 16..18, Some(id(3, 17)))).await;
    machine.install_gate.open();
    soon(installing).await.unwrap().unwrap();
    cluster.applied(17).await;
    let metrics = node.metrics().borrow_watched().clone();
    assert_eq!(*metrics.committed_membership_config.log_id(), Some(id(3, 15)));
    assert_eq!(metrics.committed_membership_config, metrics.membership_config);
}

#[tokio::test(start_paused = true)]
async fn the_last_contact_is_with_the_leader_of_the_current_vote_since_the_start() {
    let contact =
        async |node: &Node| node.with_raft_state(|state| state.last_leader_contact()).await.unwrap();
    let (mut cluster, leader, [first, second]) =
        Cluster::of_three(Config { enable_elect: false, ..config() }).await;
    let follower = cluster.nodes[&first].clone();
    let earlier = contact(&follower).await.unwrap();
    elapse(LONG).await;
    cluster.router.isolate(*leader.node_id());
    let last = contact(&follower).await;
    assert!(last > Some(earlier));
    elapse(LONG).await;
    assert_eq!((contact(&follower).await, contact(&leader).await), (last, None));

    cluster.stop(second).await;
    follower.trigger().elect(false).await.unwrap();
    assert_eq!(contact(&follower).await, None, "its vote has changed");
    cluster.router.isolate(second);
    assert_eq!(contact(&cluster.start(second).await).await, None, "it has only read its vote from the disk");
}

/// A deposed leader that runs openraft can pass on the commit of its successor, whose entries have replaced its own.
#[tokio::test(start_paused = true)]
async fn a_commit_of_a_later_leader_covers_no_entry_of_the_sender() {
    let (cluster, node) = follower().await;
    take(&node, request(3, Some(id(3, 9)), [], Some(id(3, 1)))).await;
    take(&node, request(3, Some(id(3, 9)), [], Some(id(4, 3)))).await;
    elapse(LONG).await;
    assert_eq!((node.metrics().borrow_watched().local_committed, cluster.sum(1)), (Some(id(3, 1)), 2));
    take(&node, request(4, Some(id(3, 1)), 2..4, Some(id(4, 3)))).await;
    cluster.applied(3).await;
    assert_eq!(node.metrics().borrow_watched().last_applied, Some(id(4, 3)));
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_or_a_skipped_snapshot_waits_only_for_the_entries_that_it_acknowledges() {
    let (cluster, node) = follower().await;
    cluster.disks[&1].log.fail(|faults| faults.withhold = true);
    let unflushed = node.append(request(3, Some(id(3, 9)), 10..13, Some(id(3, 12))));
    assert!(tokio::time::timeout(LONG, unflushed).await.is_err());
    take(&node, request(3, Some(id(3, 9)), [], None)).await;
    let offer =
        |index| Box::pin(node.install_full_snapshot(Vote::new_committed(3, 9), snapshot(id(3, index))));
    soon(offer(9)).await.unwrap();
    let mut skipped = offer(11);
    assert!(tokio::time::timeout(LONG, &mut skipped).await.is_err());
    cluster.disks[&1].log.release();
    soon(skipped).await.unwrap();
    assert_eq!(cluster.sum(1), 13);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_answers_the_writes_that_it_covers_before_they_are_purged() {
    let (cluster, leader, _) = Cluster::of_three(config()).await;
    let (_, written) = cluster.write_unanswered(&leader, Add(1)).await;
    let log = &cluster.disks[&1].log;
    log.purge_gate.close();
    let last_membership = (*leader.metrics().borrow_watched().membership_config).clone();
    let covering = Snapshot { meta: SnapshotMeta { last_log_id: log.last(), last_membership }, snapshot: 1 };
    soon(leader.install_full_snapshot(Vote::new_committed(2, 2), covering)).await.unwrap();
    elapse(std::time::Duration::from_millis(1)).await;
    assert!(written.is_finished() && log.purged().is_none());
    let error = written.await.unwrap().unwrap_err().into_api_error();
    assert!(matches!(error, Some(ClientWriteError::LogEntryDiscarded(_))), "{error:?}");
}
