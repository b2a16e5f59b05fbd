//! Invalid memberships and false claims: from the application, from a leader, and from a store.

use quorate::errors::{ChangeMembershipError, ClientWriteError, InitializeError, MembershipError, RaftError};
use quorate::membership::{NodeRole, RaftMembership};
use quorate::raft::AppendEntriesRequest;
use quorate::storage::RaftLogStorageExt;
use quorate::testing::log_id;
use quorate::type_config::alias::{ChangeMembershipErrorOf, EntryOf};
use quorate::{Snapshot, SnapshotMeta, StoredMembership, Vote};
use quorate_kit::{Log, Machine, Router};

use super::entry::{Entry, Payload};
use super::weighted::{Edit, Lie, Weighted, any, majority};
use super::{Cluster, Node, Types, effective, metrics};
use crate::behaviour::cluster::soon;

const HALVES: &str = "the read quorum {1, 2} and the write quorum {3, 4} share no voter";

/// Any two of four voters are a quorum.
fn halves() -> Weighted {
    Weighted::new(any(2, &[1, 2, 3, 4]), any(2, &[1, 2, 3, 4]))
}

fn entry(index: u64, membership: Weighted) -> EntryOf<Types> {
    Entry(log_id::<Types>(1, 2, index), Payload(0, Some(membership)))
}

/// The error of a change, which must have written nothing.
async fn refused(leader: &Node, edit: impl Into<Edit>) -> ChangeMembershipErrorOf<Types> {
    let before = metrics(leader).last_log_index;
    let error = soon(leader.change_membership(edit.into(), false)).await.unwrap_err();
    assert_eq!(metrics(leader).last_log_index, before);
    let RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) = error else {
        panic!("{error}")
    };
    error
}

/// The error that both `change_membership` and `append_membership` return.
async fn refused_by_both(leader: &Node, goal: &Weighted) -> ChangeMembershipErrorOf<Types> {
    let appended = soon(leader.append_membership(goal.clone(), Payload::default(), [])).await;
    let error = refused(leader, goal).await;
    assert_eq!(appended.unwrap_err(), RaftError::APIError(error.clone().into()));
    error
}

#[tokio::test(start_paused = true)]
async fn the_first_of_several_defects_is_reported() {
    let (_cluster, leader) = Cluster::of(&majority(&[1])).await;
    let refused = async |goal| refused_by_both(&leader, &goal).await;
    let without_node = |mut goal: Weighted| {
        goal.roles.remove(&4);
        goal
    };
    for (reads, writes) in [(0, 2), (2, 0), (3, 2), (2, 3)] {
        let error = refused(without_node(Weighted::new(any(reads, &[1, 4]), any(writes, &[1, 4])))).await;
        assert!(matches!(error, ChangeMembershipError::EmptyMembership(_)), "{error}");
    }
    let without_log = halves().with_role(3, NodeRole::Campaigner);
    let error = refused(without_node(without_log.clone())).await;
    assert!(matches!(&error, ChangeMembershipError::LearnerNotFound(e) if e.node_id == 4), "{error}");
    let error = refused(without_log).await;
    assert!(matches!(&error, ChangeMembershipError::WriteVoterWithoutReceiveLogs(e) if e.node_id == 3));
    let ChangeMembershipError::UnprovenReadWriteIntersection(error) = refused(halves()).await else {
        panic!()
    };
    assert_eq!(error.membership, halves().to_string());
}

#[tokio::test(start_paused = true)]
async fn the_error_of_an_edit_reaches_the_caller() {
    let (cluster, leader) = Cluster::of(&majority(&[1, 2])).await;
    let ChangeMembershipError::UserDefined(error) = refused(&leader, Edit::Fail).await else { panic!() };
    assert!(error.to_string().contains("the zone is full"), "{error}");
    let elsewhere = cluster.nodes[&2].change_membership(Edit::Fail, false).await.unwrap_err();
    assert_eq!(elsewhere.forward_to_leader().unwrap().leader_id, Some(1));
}

#[tokio::test(start_paused = true)]
async fn initialize_checks_the_node_then_its_role_then_the_membership() {
    let mut cluster = Cluster::new().await;
    let node = cluster.start(1).await;
    let refused = async |first: Weighted| node.initialize(first).await.unwrap_err().into_api_error().unwrap();
    let passive = halves().with_role(1, NodeRole::ReceiveLogs);
    assert!(matches!(refused(passive.clone()).await, InitializeError::NotInMembers(_)));
    let InitializeError::InvalidMembership(error) = refused(halves()).await else { panic!() };
    assert!(matches!(error, MembershipError::UnprovenReadWriteIntersection(_)), "{error}");
    assert!(refused(halves().with_lie(Lie::Intersects)).await.to_string().contains(HALVES));
    node.initialize(majority(&[1]).with_role(2, NodeRole::ReceiveLogs)).await.unwrap();
    assert!(matches!(refused(passive).await, InitializeError::NotAllowed(_)));
}

#[tokio::test(start_paused = true)]
async fn a_false_intersection_is_refused_with_two_quorums() {
    let (_cluster, leader) = Cluster::of(&majority(&[1])).await;
    let error = refused_by_both(&leader, &halves().with_lie(Lie::Intersects)).await;
    assert!(matches!(error, ChangeMembershipError::UnprovenReadWriteIntersection(_)));
    assert!(error.to_string().contains(HALVES), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_false_transition_or_joint_is_refused_with_two_quorums() {
    let current = majority(&[1, 2, 3]);
    let (_cluster, leader) = Cluster::of(&current).await;
    for lie in [Lie::Direct, Lie::JointIsOld, Lie::JointIsNew] {
        let goal = majority(&[1]).with_lie(lie);
        let error = if lie == Lie::Direct {
            refused_by_both(&leader, &goal).await
        } else {
            refused(&leader, &goal).await
        };
        let ChangeMembershipError::UnsupportedMembershipTransition(error) = error else { panic!("{error}") };
        assert_eq!(error.previous, current.to_string());
        assert_eq!(
            error.proposed,
            format!("{goal}: the read quorum {{2, 3}} and the write quorum {{1}} share no voter")
        );
    }
    soon(leader.change_membership(&majority(&[1]), false)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn too_many_voters_or_no_campaigner_are_refused() {
    let (_cluster, leader) = Cluster::of(&majority(&[1])).await;
    let large = majority(&Vec::from_iter(1..=21)).with_lie(Lie::Intersects);
    assert!(refused_by_both(&leader, &large).await.to_string().contains("use at most 20"));
    let passive = majority(&[1]).with_role(1, NodeRole::ReceiveLogs);
    assert!(refused_by_both(&leader, &passive).await.to_string().contains("none could lead"));
}

/// A leader that runs openraft believes the claim.
#[tokio::test(start_paused = true)]
async fn a_follower_refuses_an_invalid_membership_and_keeps_running() {
    let mut cluster = Cluster::new().await;
    let (node, vote) = (cluster.start(1).await, Vote::new_committed(1, 2));
    let send = async |membership: Weighted| {
        let entries = vec![entry(0, majority(&[1, 2])), entry(1, membership)];
        soon(node.append_entries(AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries,
            leader_commit: None,
        }))
        .await
    };
    let (invalid, last_log_id) = (halves().with_lie(Lie::Intersects), Some(log_id::<Types>(1, 2, 1)));
    assert!(send(invalid.clone()).await.unwrap_err().to_string().contains(HALVES));
    let meta = SnapshotMeta { last_log_id, last_membership: StoredMembership::new(last_log_id, invalid) };
    let installed = soon(node.install_full_snapshot(vote, Snapshot { meta, snapshot: 7 })).await;
    assert!(installed.unwrap_err().to_string().contains(HALVES));
    assert_eq!((metrics(&node).last_log_index, cluster.sums()), (None, vec![0]));
    assert_eq!(effective(&node).node_ids().count(), 0);
    assert_eq!(send(majority(&[1, 2, 3])).await.unwrap(), Ok(last_log_id));
    assert_eq!(effective(&node), majority(&[1, 2, 3]));
}

#[tokio::test(start_paused = true)]
async fn a_store_with_an_invalid_membership_does_not_start() {
    let (_cluster, mut log) = (Cluster::new().await, Log::<Types>::default());
    log.blocking_append([entry(0, halves().with_lie(Lie::Intersects))]).await.unwrap();
    let router = Router::<Types, Machine<Types>>::default();
    let error = Node::new(1, Default::default(), router, log, Machine::default()).await.unwrap_err();
    assert!(error.fatal().is_some() && error.to_string().contains(HALVES), "{error}");
}
