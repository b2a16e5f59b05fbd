//! Memberships with rules for quorums other than majorities.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate::async_runtime::WatchReceiver;
use quorate::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use quorate::membership::{QuorumSet, VoterAttributes};
use quorate::raft::ChangeMembershipRequest;
use quorate::rule::Rule;
use quorate::{BasicNode, ChangeMembers, EntryPayload, Membership};

use super::cluster::{Cluster, LONG, WAIT_MAX, config, elapse, last_log, soon, spawn, write};
use super::network::Node;
use super::stores::{Add, Types};

fn copies(count: u32, voters: &[u64]) -> Rule<u64> {
    Rule::copies(count, voters.iter().copied().collect()).unwrap()
}

fn request(rule: Rule<u64>) -> ChangeMembershipRequest<Types> {
    ChangeMembershipRequest::new(ChangeMembers::AddNodes([].into()), true).with_rule(rule)
}

fn rules(node: &Node) -> Vec<Rule<u64>> {
    node.metrics().borrow_watched().membership_config.membership().rules().collect()
}

#[tokio::test(start_paused = true)]
async fn two_copies_commit_a_write_and_four_of_five_voters_elect_a_leader() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found(1..=5).await;
    let two = copies(2, &[1, 2, 3, 4, 5]);
    let outcome = soon(leader.change_membership_with_payload(request(two.clone()))).await.unwrap();
    assert!(outcome.joint.is_some(), "a majority may miss what two of five have committed");
    assert_eq!(rules(&leader), std::slice::from_ref(&two));
    cluster.applied(outcome.uniform.log_id.index).await;

    let others = cluster.others(&leader);
    others[1..].iter().for_each(|id| cluster.router.isolate(*id));
    elapse(LONG).await;
    write(&leader, 3).await;
    let last = last_log(&leader).unwrap();

    // Without the leader, only the one that has these writes may lead, and it needs three others.
    let (gone, heir) = (*leader.node_id(), others[0]);
    cluster.stop(gone).await;
    others[1..3].iter().for_each(|id| cluster.router.restore(*id));
    elapse(LONG).await;
    assert!(others.iter().all(|id| !cluster.nodes[id].is_leader()), "three of five elect no node");
    cluster.router.restore(others[3]);
    let next = cluster.leader().await;
    assert_eq!(*next.node_id(), heir);
    let restarted = cluster.start(gone).await;
    restarted.wait(WAIT_MAX).applied_index_at_least(Some(last + 1), "follows").await.unwrap();
    assert_eq!(rules(&restarted), [two], "the rule was in its log");
    assert_eq!(Vec::from_iter(restarted.voter_ids()), [1, 2, 3, 4, 5]);
    assert_eq!(restarted.learner_ids().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn voters_with_a_rule_change_together_with_it() {
    let mut cluster = Cluster::new(config());
    let leader = cluster.found([1, 2, 3]).await;
    let all = copies(3, &[1, 2, 3]);
    soon(leader.change_membership_with_payload(request(all.clone()))).await.unwrap();
    let refused = soon(leader.change_membership([1, 2], true)).await.unwrap_err();
    let RaftError::APIError(ClientWriteError::ChangeMembershipError(refused)) = refused else { panic!() };
    assert!(matches!(refused, ChangeMembershipError::UnprovenReadWriteIntersection(_)), "{refused}");
    assert!(refused.to_string().contains("with_rule"), "{refused}");
    // In a single step, one copy may be on a voter that the next leader does not ask by the old rule.
    let nodes = (1..=3).map(|id| (id, BasicNode::new(format!("node {id}")))).collect::<BTreeMap<_, _>>();
    let one = Membership::with_rules([copies(1, &[1, 2, 3])], nodes).unwrap();
    let refused = soon(leader.append_membership(one, EntryPayload::Blank, [])).await.unwrap_err();
    assert!(
        refused.to_string().contains("unsupported membership transition: from {voters:[3 of (1, 2, 3)"),
        "{refused}"
    );

    soon(leader.change_membership_with_payload(request(Rule::Majority([1, 2].into())))).await.unwrap();
    assert_eq!(rules(&leader), [Rule::Majority([1, 2].into())]);
    soon(leader.change_membership([1, 2, 3], true)).await.unwrap();
    soon(leader.client_write(Add(1))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_cluster_begins_with_a_rule_and_keeps_it_while_learners_change() {
    let mut cluster = Cluster::new(config());
    for id in 1..=4 {
        cluster.start(id).await;
    }
    let nodes = (1..=3).map(|id| (id, BasicNode::new(format!("node {id}")))).collect::<BTreeMap<_, _>>();
    let all = copies(3, &[1, 2, 3]);
    let first = Membership::with_rules([all.clone()], nodes).unwrap();
    assert!(first.is_quorum([1, 2, 3].iter()) && !first.is_quorum([1, 2].iter()));
    soon(cluster.nodes[&1].initialize(first)).await.unwrap();

    let leader = cluster.leader().await;
    soon(leader.add_learner(4, BasicNode::new("node 4"), true)).await.unwrap();
    soon(leader.change_membership([1, 2, 3], true)).await.unwrap();
    assert_eq!(rules(&leader), [all]);
    assert_eq!(Vec::from_iter(leader.learner_ids()), [4]);

    cluster.router.isolate(cluster.others(&leader)[0]);
    let writer = leader.clone();
    let written = spawn(async move { writer.client_write(Add(1)).await.is_ok() });
    elapse(LONG).await;
    assert!(!written.is_finished() || !written.await.unwrap(), "a majority commits nothing");
}

#[tokio::test(start_paused = true)]
async fn a_log_only_node_replaces_a_voter_only_when_the_others_hold_all_writes() {
    let (mut cluster, leader, [away, third]) = Cluster::of_three(config()).await;
    cluster.start(9).await;
    for node in cluster.nodes.values() {
        node.runtime_config().voter_attributes([(9, VoterAttributes { log_only: true, priority: 0 })]);
    }
    soon(leader.add_learner(9, BasicNode::default(), true)).await.unwrap();
    let voters = BTreeSet::from([*leader.node_id(), away, 9]);
    cluster.router.isolate(away);
    write(&leader, 3).await;
    let refused = soon(leader.change_membership(voters.clone(), false)).await.unwrap_err();
    let RaftError::APIError(ClientWriteError::ChangeMembershipError(refused)) = refused else {
        panic!("{refused}")
    };
    assert!(matches!(refused, ChangeMembershipError::UnsupportedMembershipTransition(_)), "{refused}");
    assert_eq!(leader.voters_behind(Rule::Majority(voters.clone())), [away].into());

    // The change waits for a voter that is about to catch up.
    cluster.router.restore(away);
    cluster.applied(write(&leader, 1).await).await;
    let log = &cluster.disks[&away].log;
    log.fail(|faults| faults.withhold = true);
    write(&leader, 1).await;
    let (changer, next) = (leader.clone(), voters.clone());
    let change = spawn(async move { changer.change_membership(next, false).await });
    elapse(Duration::from_millis(20)).await;
    assert!(!change.is_finished());
    log.release();
    soon(change).await.unwrap().unwrap();
    assert_eq!(rules(&leader), [Rule::Majority(voters)], "without {third}");
}
