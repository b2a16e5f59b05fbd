//! A membership change in progress: who must agree, what the callers learn, and what removed nodes may still do.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate::async_runtime::WatchReceiver;
use quorate::errors::{ClientWriteError, RaftError};
use quorate::{BasicNode, ChangeMembers, Config, ServerState};

use super::cluster::{
    Cluster, LONG, WAIT_MAX, acknowledged, config, configs, elapse, last_log, soon, spawn, term,
};
use super::network::{Kind, Node};
use super::shorthands::transferred;
use super::stores::Add;

/// Three voters, and two learners that have caught up.
async fn found(config: Config) -> (Cluster, Node, [u64; 2]) {
    let mut cluster = Cluster::new(config);
    let leader = cluster.found([1, 2, 3]).await;
    let others = cluster.others(&leader);
    for id in [4, 5] {
        cluster.start(id).await;
        soon(leader.add_learner(id, BasicNode::new(format!("node {id}")), true)).await.unwrap();
    }
    cluster.applied(last_log(&leader).unwrap()).await;
    (cluster, leader, [others[0], others[1]])
}

#[tokio::test(start_paused = true)]
async fn a_joint_membership_needs_a_majority_of_the_old_and_of_the_new_voters() {
    for (cut, what) in [([4, 5], "the new"), ([0, 0], "the old")] {
        let (cluster, leader, others) = found(config()).await;
        let cut = if cut == [0, 0] { others } else { cut };
        for id in cut {
            cluster.router.isolate(id);
        }
        let (changer, target) = (leader.clone(), [*leader.node_id(), 4, 5]);
        let end = last_log(&leader).unwrap();
        let change = spawn(async move { changer.change_membership(target, false).await });
        elapse(Duration::from_millis(200)).await;
        assert!(!change.is_finished(), "without {what} voters");
        assert_eq!((configs(&leader).len(), last_log(&leader)), (2, Some(end + 1)), "{what}");
        let metrics = leader.metrics().borrow_watched().clone();
        assert_eq!(metrics.committed_membership_config.get_joint_config().len(), 1, "not committed yet");
        assert_eq!(metrics.local_committed.map(|last| last.index), Some(end));
        for id in cut {
            cluster.router.restore(id);
        }
        let changed = soon(change).await.unwrap().unwrap();
        assert_eq!(changed.log_id.index, end + 2);
        assert_eq!(configs(&leader), [BTreeSet::from(target)]);
    }
}

#[tokio::test(start_paused = true)]
async fn replication_shows_every_member_as_soon_as_it_is_in_the_log() {
    let (cluster, leader, others) = found(config()).await;
    for id in others {
        cluster.router.isolate(id);
    }
    let changer = leader.clone();
    drop(spawn(async move { changer.add_learner(6, BasicNode::new("node 6"), false).await }));
    let end = last_log(&leader).unwrap();
    leader.wait(WAIT_MAX).log_index(Some(end + 1), "in the log").await.unwrap();
    let metrics = leader.metrics().borrow_watched().clone();
    assert_eq!(metrics.replication.unwrap().keys().copied().collect::<Vec<_>>(), [1, 2, 3, 4, 5, 6]);
    assert_eq!(metrics.heartbeat.unwrap().keys().copied().collect::<Vec<_>>(), [1, 2, 3, 4, 5, 6]);
    assert!(metrics.committed_membership_config.get_node(&6).is_none());
}

#[tokio::test(start_paused = true)]
async fn a_membership_change_on_a_follower_names_the_leader() {
    let mut cluster = Cluster::new(config());
    let node = cluster.start(1).await;
    for refused in [
        node.change_membership([1, 2], false).await.unwrap_err(),
        node.add_learner(2, BasicNode::new("two"), true).await.unwrap_err(),
        node.change_membership(ChangeMembers::RemoveNodes(BTreeSet::from([9])), false).await.unwrap_err(),
    ] {
        assert_eq!(refused.forward_to_leader().unwrap().leader_id, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_outvoted_in_the_middle_of_a_change_says_so_and_the_next_ends_it() {
    let (mut cluster, leader, others) = found(config()).await;
    // The others receive the joint entry, but their responses are lost.
    for id in [others[0], others[1], 4, 5] {
        cluster.router.cut(id, *leader.node_id());
    }
    let (changer, target) = (leader.clone(), [*leader.node_id(), others[0], 4]);
    let change = spawn(async move { changer.change_membership(target, false).await });
    let end = last_log(&leader).unwrap();
    for id in [others[0], others[1], 4, 5] {
        cluster.nodes[&id].wait(WAIT_MAX).log_index(Some(end + 1), "joint").await.unwrap();
    }
    let (old, next) = cluster.depose(*leader.node_id()).await;
    next.wait(WAIT_MAX).voter_ids(target, "ended").await.unwrap();
    cluster.router.restore(*old.node_id());
    let failed = soon(change).await.unwrap().unwrap_err();
    let reported = matches!(
        &failed,
        RaftError::APIError(ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_))
    );
    assert!(reported, "{failed}");
}

#[tokio::test(start_paused = true)]
async fn a_removed_voter_that_campaigns_does_not_disturb_the_leader() {
    for pre_vote in [false, true] {
        let (cluster, leader, others) = found(Config { enable_pre_vote: Some(pre_vote), ..config() }).await;
        let before = term(&leader);
        let removed = cluster.nodes[&others[0]].clone();
        // The removed node receives the joint membership, but not the uniform one.
        soon(leader.change_membership([*leader.node_id(), others[1], 4], false)).await.unwrap();
        elapse(LONG).await;
        soon(leader.client_write(Add(1))).await.unwrap();
        assert_eq!((term(&leader), leader.is_leader()), (before, true));
        let state = removed.metrics().borrow_watched().state;
        assert!(!state.is_leader(), "{state:?}");
        if state != ServerState::Learner {
            assert!(
                cluster.router.sent(others[0], Kind::Vote) + cluster.router.sent(others[0], Kind::PreVote)
                    > 0
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_removes_itself_leads_until_that_is_committed_and_then_hands_over() {
    let (cluster, leader, others) = found(config()).await;
    let id = *leader.node_id();
    for other in others {
        cluster.router.isolate(other);
    }
    let (changer, before) = (leader.clone(), term(&leader));
    let change = spawn(async move { changer.change_membership(others, false).await });
    elapse(Duration::from_millis(200)).await;
    assert_eq!((leader.is_leader(), change.is_finished()), (true, false));
    for other in others {
        cluster.router.restore(other);
    }
    soon(change).await.unwrap().unwrap();
    assert!(leader.is_leader(), "for a while");
    let metrics = leader.wait(WAIT_MAX).state(ServerState::Learner, "leaves").await.unwrap();
    assert_eq!(metrics.current_term, before, "it is not outvoted, it goes");
    assert!(cluster.router.sent(id, Kind::Transfer) > 0);
    let heir = others[0];
    let led = |m: &quorate::RaftMetrics<_>| m.current_leader.is_some_and(|leads| others.contains(&leads));
    let metrics = cluster.nodes[&heir].wait(WAIT_MAX).metrics(led, "one of the others leads").await.unwrap();
    let next = cluster.nodes[&metrics.current_leader.unwrap()].clone();
    acknowledged(&next).await;
    soon(next.client_write(Add(1))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_leaving_leader_hands_over_to_the_most_up_to_date_voter() {
    let (cluster, leader, [behind, ahead]) = found(config()).await;
    let from = leader.metrics().borrow_watched().vote;
    soon(leader.change_membership([behind, ahead, 4], false)).await.unwrap();
    cluster.disks[&behind].log.append_gate.close();
    soon(leader.client_write(Add(1))).await.unwrap();
    leader.wait(WAIT_MAX).state(ServerState::Learner, "leaves").await.unwrap();
    cluster.disks[&behind].log.append_gate.open();
    let led =
        |m: &quorate::RaftMetrics<_>| m.current_leader.is_some_and(|leads| leads == ahead || leads == 4);
    cluster.nodes[&ahead].wait(WAIT_MAX).metrics(led, "who has it all leads").await.unwrap();
    let asks = cluster.router.votes();
    assert!(
        asks.iter().any(|asked| *asked == transferred(asked.clone(), from)),
        "by a transfer, not by a timeout"
    );
}

#[tokio::test(start_paused = true)]
async fn no_change_at_all_is_one_entry_and_keeps_everyone() {
    let (cluster, leader, _) = found(config()).await;
    let (end, before) =
        (last_log(&leader).unwrap(), leader.metrics().borrow_watched().membership_config.clone());
    let same = leader.change_membership([1, 2, 3], false).await.unwrap();
    assert_eq!(same.log_id.index, end + 1);
    assert_eq!(same.membership.as_ref(), Some(before.membership()));
    let empty_change =
        leader.change_membership(ChangeMembers::RemoveVoters(BTreeSet::from([77])), false).await.unwrap();
    assert_eq!(
        (empty_change.log_id.index, empty_change.membership.as_ref()),
        (end + 2, Some(before.membership()))
    );
    cluster.applied(end + 2).await;
}

/// The store reports the second append before the first one. One step then commits the joint membership, adds the uniform
/// one to the log, and lets in what clients have written in the meantime.
#[tokio::test(start_paused = true)]
async fn entries_of_the_leader_itself_keep_their_place_among_those_of_clients() {
    let (cluster, leader, [one, _]) = Cluster::of_three(config()).await;
    let log = cluster.disks[leader.node_id()].log.clone();
    log.fail(|faults| faults.withhold = true);
    let (changer, target) = (leader.clone(), [*leader.node_id()]);
    let change = spawn(async move { changer.change_membership(target, false).await });
    let joint = last_log(&leader).unwrap() + 1;
    let sent = |m: &quorate::RaftMetrics<_>| {
        m.replication.as_ref().is_some_and(|matched| matched[&one].is_some_and(|last| last.index == joint))
    };
    leader.wait(WAIT_MAX).metrics(sent, "only the disk of the leader is missing").await.unwrap();
    log.fail(|faults| faults.withhold = false);
    log.append_gate.close();
    let write = |add| {
        let writer = leader.clone();
        spawn(async move { writer.client_write(Add(add)).await })
    };
    let first = write(1);
    elapse(Duration::from_millis(1)).await;
    let second = write(10);
    elapse(Duration::from_millis(1)).await;
    log.append_gate.open();
    assert_eq!(soon(first).await.unwrap().unwrap().data, 1);
    assert_eq!(soon(second).await.unwrap().unwrap().data, 11);
    assert_eq!(soon(change).await.unwrap().unwrap().log_id.index, joint + 2);
    log.release();
}
