//! Read quorums, write quorums and roles in a running cluster.

use quorate::errors::LinearizableReadError;
use quorate::membership::{NodeRole, RaftMembership};
use quorate::{ReadPolicy, ServerState};
use quorate_kit::WAIT_MAX;

use super::weighted::{Weighted, any, majority};
use super::{Cluster, metrics};
use crate::behaviour::cluster::{LONG, elapse, soon};

const FOUR: &[u64] = &[1, 2, 3, 4];

#[tokio::test(start_paused = true)]
async fn a_write_quorum_commits_holds_the_lease_and_confirms_reads() {
    for writers in [1, 2] {
        let membership = Weighted::new(any(5 - writers, FOUR), any(writers, FOUR));
        let (mut cluster, leader) = Cluster::of(&membership).await;
        for id in &FOUR[writers..] {
            cluster.stop(*id).await;
        }
        elapse(LONG).await;
        for policy in [ReadPolicy::LeaseRead, ReadPolicy::ReadIndex] {
            soon(leader.ensure_linearizable(policy)).await.unwrap();
        }
        assert_eq!(soon(leader.client_write(5)).await.unwrap().data, 5);
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_quorum_commits_and_confirms_nothing() {
    let membership = Weighted::new(any(2, FOUR), any(3, FOUR));
    let (mut cluster, leader) = Cluster::of(&membership).await;
    for id in [3, 4] {
        cluster.stop(id).await;
    }
    leader.client_write_ff(5, None).await.unwrap();
    for policy in [ReadPolicy::ReadIndex, ReadPolicy::LeaseRead] {
        let error = soon(leader.ensure_linearizable(policy)).await.unwrap_err().into_api_error();
        let Some(LinearizableReadError::QuorumNotEnough(error)) = error else { panic!("{error:?}") };
        assert_eq!(
            (error.cluster, error.got),
            (format!("{:?}", membership.write_quorum_set()), [1, 2].into())
        );
    }
    assert_eq!((metrics(&cluster.nodes[&2]).last_log_index, cluster.sums()), (Some(2), vec![0, 0]));
}

#[tokio::test(start_paused = true)]
async fn an_election_needs_a_read_quorum_and_a_write_quorum() {
    for (reads, writes) in [(2, 3), (3, 2)] {
        let (mut cluster, _) = Cluster::of(&Weighted::new(any(reads, FOUR), any(writes, FOUR))).await;
        for id in [1, 2] {
            cluster.stop(id).await;
        }
        elapse(LONG).await;
        cluster.nodes[&3].trigger().elect(false).await.unwrap();
        elapse(LONG).await;
        assert!(cluster.nodes.values().all(|node| !node.is_leader()));
        cluster.start(2).await;
        soon(cluster.leader().await.client_write(1)).await.unwrap();
    }
}

/// Of three voters, only node 1 campaigns. Node 4 campaigns without a vote, and node 5 is a learner.
fn mixed_roles() -> Weighted {
    let passive = |membership: Weighted, id| membership.with_role(id, NodeRole::ReceiveLogs);
    [2, 3, 5]
        .into_iter()
        .fold(majority(&[1, 2, 3]), passive)
        .with_role(4, NodeRole::Campaigner | NodeRole::ReceiveLogs)
}

#[tokio::test(start_paused = true)]
async fn only_campaigners_start_elections_and_they_need_no_vote() {
    let (mut cluster, _) = Cluster::of(&mixed_roles()).await;
    elapse(LONG).await;
    for id in [2, 3, 5] {
        cluster.nodes[&id].trigger().elect(false).await.unwrap();
    }
    for id in [1, 4] {
        cluster.stop(id).await;
    }
    elapse(LONG).await;
    for node in cluster.nodes.values() {
        assert_eq!(metrics(node).current_term, 1);
    }
    let campaigner = cluster.start(4).await;
    cluster.leader().await;
    soon(campaigner.client_write(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_operator_elects_a_voter_after_the_loss_of_all_campaigners() {
    let (mut cluster, _) = Cluster::of(&mixed_roles()).await;
    elapse(LONG).await;
    for id in [1, 4] {
        cluster.stop(id).await;
    }
    elapse(LONG).await;
    cluster.nodes[&5].trigger().elect(false).await.unwrap();
    elapse(LONG).await;
    assert_eq!(metrics(&cluster.nodes[&5]).current_term, 1, "a learner does not obey");
    cluster.nodes[&2].trigger().elect(false).await.unwrap();
    soon(cluster.leader().await.client_write(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_transfer_goes_only_to_a_campaigner() {
    let (cluster, leader) = Cluster::of(&mixed_roles()).await;
    for (to, leads) in [(2, 1), (5, 1), (4, 4)] {
        leader.trigger().transfer_leader(to).await.unwrap();
        elapse(LONG).await;
        assert_eq!(*cluster.leader().await.node_id(), leads);
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_with_entries_that_all_campaigners_lack_leads_until_one_has_them() {
    let (mut cluster, leader) = Cluster::of(&mixed_roles()).await;
    cluster.stop(4).await;
    soon(leader.client_write(5)).await.unwrap();
    cluster.stop(1).await;
    let campaigner = cluster.start(4).await;
    campaigner.wait(WAIT_MAX).state(ServerState::Leader, "takes over").await.unwrap();
    assert_eq!(soon(campaigner.client_write(1)).await.unwrap().data, 6);
}

#[tokio::test(start_paused = true)]
async fn a_member_with_a_vote_or_a_campaign_is_no_learner() {
    let (mut cluster, leader) = Cluster::of(&mixed_roles().with_role(6, NodeRole::Empty)).await;
    let states = [2, 4, 5].map(|id| metrics(&cluster.nodes[&id]).state);
    assert_eq!(states, [ServerState::Follower, ServerState::Follower, ServerState::Learner]);
    cluster.start(7).await;
    soon(leader.add_learner(7, (), true)).await.unwrap();
    assert!(leader.learner_ids().eq([5, 7]) && leader.voter_ids().eq([1, 2, 3]));
}

#[tokio::test(start_paused = true)]
async fn a_node_without_the_log_votes_and_gets_entries_only_with_that_role() {
    let full = Weighted::new(any(2, &[1, 2]), any(1, &[1]));
    let witnessed = full.clone().with_role(2, NodeRole::Empty);
    let (cluster, leader) = Cluster::of(&witnessed).await;
    soon(leader.client_write(5)).await.unwrap();
    let last = soon(leader.add_learner(2, (), true)).await.unwrap().log_id;
    leader.trigger().snapshot().await.unwrap();
    leader.wait(WAIT_MAX).purged(Some(last), "purged").await.unwrap();
    elapse(LONG).await;
    let witness = metrics(&cluster.nodes[&2]);
    assert_eq!((witness.current_leader, witness.last_log_index, witness.snapshot), (Some(1), None, None));
    for (goal, sums) in [(full, [6, 6]), (witnessed, [7, 6])] {
        soon(leader.change_membership(&goal, false)).await.unwrap();
        soon(leader.client_write(1)).await.unwrap();
        elapse(LONG).await;
        assert_eq!((cluster.sums(), metrics(&leader).current_term), (sums.to_vec(), 1));
    }
}
