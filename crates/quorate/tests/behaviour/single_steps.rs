//! Memberships that an application appends itself, with one entry each.

use std::collections::{BTreeMap, BTreeSet};

use quorate::async_runtime::WatchReceiver;
use quorate::errors::{
    ChangeMembershipError, ClientWriteError, ForwardReason, PreconditionFailed, RaftError,
};
use quorate::raft::{ClientWriteResponse, Precondition};
use quorate::type_config::alias::ChangeMembershipErrorOf;
use quorate::{BasicNode, Config, EntryPayload, Membership, ServerState};

use super::cluster::{Cluster, LONG, WAIT_MAX, config, elapse, last_log, soon, spawn};
use super::network::{Kind, Node};
use super::stores::{Add, Types};

type Members = Membership<u64, BasicNode>;
type Refused = RaftError<Types, ClientWriteError<Types>>;

fn node(id: u64) -> BasicNode {
    BasicNode::new(format!("node {id}"))
}

/// A membership with these voter sets and the nodes 1 to `nodes`.
fn members(configs: &[&[u64]], nodes: u64) -> Members {
    let configs = configs.iter().map(|voters| voters.iter().copied().collect::<BTreeSet<u64>>()).collect();
    Membership::new(configs, (1..=nodes).map(|id| (id, node(id))).collect::<BTreeMap<_, _>>()).unwrap()
}

async fn append(leader: &Node, membership: Members) -> Result<ClientWriteResponse<Types>, Refused> {
    append_if(leader, membership, []).await
}

async fn append_if(
    leader: &Node,
    membership: Members,
    preconditions: impl IntoIterator<Item = Precondition<Types>> + Send,
) -> Result<ClientWriteResponse<Types>, Refused> {
    soon(leader.append_membership(membership, EntryPayload::Blank, preconditions)).await
}

fn change_error(error: Refused) -> ChangeMembershipErrorOf<Types> {
    match error {
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => error,
        other => panic!("not about the membership: {other}"),
    }
}

fn forwarded(error: &Refused) -> (Option<u64>, ForwardReason) {
    let forward = error.forward_to_leader().unwrap();
    (forward.leader_id, forward.reason)
}

fn reads(node: &Node) -> Vec<Vec<u64>> {
    let metrics = node.metrics().borrow_watched().clone();
    let configs = metrics.membership_config.get_joint_config().clone();
    configs.into_iter().map(|config| config.into_iter().collect()).collect()
}

/// Three voters, and node 4 as a running learner.
async fn founded() -> (Cluster, Node) {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    cluster.start(4).await;
    soon(leader.add_learner(4, node(4), true)).await.unwrap();
    (cluster, leader)
}

#[tokio::test(start_paused = true)]
async fn every_membership_takes_exactly_one_entry() {
    let (cluster, leader) = founded().await;
    let end = last_log(&leader).unwrap();
    // Add a voter, change to a joint membership, to another one that shares a set with it, and back to a single set.
    let steps: [&[&[u64]]; 4] =
        [&[&[1, 2, 3, 4]], &[&[1, 2, 3, 4], &[1, 2]], &[&[1, 2], &[1, 2, 3]], &[&[1, 2, 3]]];
    for (at, configs) in (end + 1..).zip(steps) {
        let wanted = members(configs, 4);
        let written = append(&leader, wanted.clone()).await.unwrap();
        assert_eq!((written.log_id.index, written.membership), (at, Some(wanted)));
        elapse(LONG).await;
        assert_eq!(last_log(&leader), Some(at), "the leader does not end a joint membership for the caller");
        assert_eq!(reads(&leader), configs.iter().map(|config| config.to_vec()).collect::<Vec<_>>());
    }
    cluster.applied(end + 4).await;
    assert_eq!(cluster.nodes[&4].metrics().borrow_watched().state, ServerState::Learner);
    soon(leader.client_write(Add(1))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_next_leader_ends_a_joint_membership_that_it_finds() {
    let (mut cluster, leader) = founded().await;
    append(&leader, members(&[&[1, 2, 3], &[1, 2, 3, 4]], 4)).await.unwrap();
    let (_, new) = cluster.depose(*leader.node_id()).await;
    new.wait(WAIT_MAX).voter_ids([1, 2, 3, 4], "all four").await.unwrap();
    new.wait(WAIT_MAX)
        .metrics(|m| m.membership_config.get_joint_config().len() == 1, "uniform")
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_a_leader_that_a_quorum_hears_appends() {
    let (cluster, leader) = founded().await;
    let others = cluster.others(&leader);
    let follower = &cluster.nodes[&others[0]];
    // If this node does not lead, it checks nothing else.
    let stale = Precondition::LastLogId { last_log_id: None };
    let refused = append_if(follower, Membership::default(), [stale.clone()]).await.unwrap_err();
    assert_eq!(forwarded(&refused), (Some(*leader.node_id()), ForwardReason::NotLeader));
    others.iter().for_each(|id| cluster.router.isolate(*id));
    elapse(LONG).await;
    let refused = append_if(&leader, Membership::default(), [stale]).await.unwrap_err();
    assert_eq!(forwarded(&refused), (None, ForwardReason::LeaseExpired));
    assert_eq!(reads(&leader), [[1, 2, 3]]);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_hands_over_appends_nothing() {
    let (cluster, leader) = founded().await;
    let heir = cluster.others(&leader)[0];
    cluster.router.hang_kind(heir, Kind::Transfer);
    leader.trigger().transfer_leader(heir).await.unwrap();
    let refused = append(&leader, members(&[&[1, 2, 3, 4]], 4)).await.unwrap_err();
    assert_eq!(forwarded(&refused), (Some(heir), ForwardReason::LeadershipTransfer));
}

#[tokio::test(start_paused = true)]
async fn what_the_caller_demands_comes_before_what_it_proposes() {
    let (cluster, leader) = founded().await;
    let last = cluster.disks[leader.node_id()].log.last();
    let end = last_log(&leader);
    let stale = Precondition::LastLogId { last_log_id: None };
    let refused = append_if(&leader, Membership::default(), [stale]).await.unwrap_err();
    let RaftError::APIError(ClientWriteError::PreconditionFailed(refused)) = refused else { panic!() };
    assert_eq!(refused, PreconditionFailed::LastLogIdMismatch { expected: None, actual: last });
    assert_eq!(last_log(&leader), end);
    let membership = *leader.metrics().borrow_watched().membership_config.log_id();
    let hold = [
        Precondition::CommittedLeaderId { committed_leader_id: last.unwrap().leader_id },
        Precondition::LastLogId { last_log_id: last },
        Precondition::LastMembershipLogId { last_membership_log_id: membership },
    ];
    append_if(&leader, members(&[&[1, 2, 3, 4]], 4), hold).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_first_commits_an_entry_of_its_own() {
    let mut cluster = Cluster::new(Config { enable_heartbeat: false, enable_elect: false, ..config() });
    let leader = cluster.found([1, 2, 3]).await;
    let others = cluster.others(&leader);
    let heir = cluster.nodes[&others[0]].clone();
    // The node is elected, but its entries never arrive.
    for id in [*leader.node_id(), others[1]] {
        cluster.router.hang_kind(id, Kind::Append);
    }
    elapse(LONG).await;
    heir.trigger().elect(false).await.unwrap();
    heir.wait(WAIT_MAX).state(ServerState::Leader, "elected").await.unwrap();
    // The node rejects the change before it checks that the membership is empty.
    let refused = append(&heir, Membership::default()).await.unwrap_err();
    let ChangeMembershipError::UncommittedLeaderLog(refused) = change_error(refused) else { panic!() };
    assert_eq!(Some(refused.leader_log_id.index), last_log(&heir));
    assert!(refused.committed.is_none_or(|committed| committed < refused.leader_log_id));
}

#[tokio::test(start_paused = true)]
async fn one_membership_follows_another_when_it_is_committed() {
    let (cluster, leader) = founded().await;
    for id in [1, 2, 3, 4].into_iter().filter(|id| id != leader.node_id()) {
        cluster.router.hang_kind(id, Kind::Append);
    }
    let first = leader.clone();
    let first = spawn(async move { append(&first, members(&[&[1, 2, 3, 4]], 4)).await });
    let end = last_log(&leader).unwrap();
    leader.wait(WAIT_MAX).log_index(Some(end + 1), "in flight").await.unwrap();
    let refused = append(&leader, Membership::default()).await.unwrap_err();
    let ChangeMembershipError::InProgress(refused) = change_error(refused) else { panic!() };
    assert_eq!(refused.membership_log_id.map(|log_id| log_id.index), Some(end + 1));
    (1..=4).for_each(|id| cluster.router.restore(id));
    soon(first).await.unwrap().unwrap();
    append(&leader, members(&[&[1, 2, 3]], 4)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn what_is_no_membership_or_does_not_follow_is_refused() {
    let (_cluster, leader) = founded().await;
    let end = last_log(&leader);
    let refused = async |membership| change_error(append(&leader, membership).await.unwrap_err());
    assert!(matches!(refused(Membership::default()).await, ChangeMembershipError::EmptyMembership(_)));
    let hollow = Membership::new_with_defaults(vec![BTreeSet::new()], [1]);
    assert!(matches!(refused(hollow).await, ChangeMembershipError::EmptyMembership(_)));
    // Changed nodes are rejected before steps that are too wide.
    let mut moved: BTreeMap<u64, BasicNode> = (1..=4).map(|id| (id, node(id))).collect();
    moved.insert(3, BasicNode::new("elsewhere"));
    let moved = Membership::new(vec![BTreeSet::from([4])], moved).unwrap();
    let ChangeMembershipError::NodeMetadataChanged(moved) = refused(moved).await else { panic!() };
    assert_eq!(moved.node_id, 3);
    for wide in [members(&[&[1, 4]], 4), members(&[&[1, 2, 3, 4, 5]], 5), members(&[&[1, 4], &[4]], 4)] {
        let ChangeMembershipError::UnsupportedMembershipTransition(far) = refused(wide.clone()).await else {
            panic!("{wide}")
        };
        assert_eq!((far.previous, far.proposed), (members(&[&[1, 2, 3]], 4).to_string(), wide.to_string()));
    }
    assert_eq!(last_log(&leader), end, "nothing was written");
    assert_eq!(reads(&leader), [[1, 2, 3]]);
}

#[tokio::test(start_paused = true)]
async fn nodes_come_and_go_with_their_membership() {
    let (mut cluster, leader) = founded().await;
    append(&leader, members(&[&[1, 2, 3]], 5)).await.unwrap();
    cluster.start(5).await;
    append(&leader, members(&[&[1, 2, 3]], 3)).await.unwrap();
    let metrics = leader.metrics().borrow_watched().clone();
    assert_eq!(metrics.replication.unwrap().keys().copied().collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(metrics.membership_config.nodes().count(), 3);
}
