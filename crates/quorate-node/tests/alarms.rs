//! What a node reports to operators: alarms, and the status of all members.

use quorate_node::membership::{Member, Uid};
use quorate_node::monitoring::Role;
use quorate_node::{AlarmKind, Node, Status};

use crate::common::{Place, Words, add, leader_of, numbered, repeat, until, within, world};

/// Waits until a node has exactly these alarms.
async fn raised(node: &Node<Words>, expected: &[AlarmKind]) {
    until(|| node.status().alarms.iter().map(|alarm| &alarm.kind).eq(expected)).await;
}

#[tokio::test(crate = "world")]
async fn a_silent_member_leaves_no_successor_until_it_is_back() {
    let place = Place::new();
    let mut nodes = place.cluster(3).await;
    let leader = leader_of(&nodes[0], |_| true).await.id;
    let at =
        |nodes: &[Node<Words>], leads| nodes.iter().position(|node| (node.status().id == leader) == leads);
    raised(&nodes[at(&nodes, true).unwrap()], &[]).await;
    let dead = nodes.remove(at(&nodes, false).unwrap());
    let id = dead.status().id;
    within(dead.abort()).await;

    let leader = &nodes[at(&nodes, true).unwrap()];
    raised(leader, &[AlarmKind::SilentMember, AlarmKind::NoSuccessor]).await;
    let metrics = leader.prometheus();
    assert!(metrics.contains("quorate_alarm{kind=\"silent_member\"} 1"), "{metrics}");
    let _back = place.restart(id).await;
    raised(leader, &[]).await;
    assert!(leader.prometheus().contains("quorate_alarm{kind=\"silent_member\"} 0"));
}

/// Waits until the status of a node is as expected. The node may have no leader.
async fn becomes(node: &Node<Words>, is_expected: impl Fn(&Status) -> bool) {
    until(|| is_expected(&node.status())).await;
}

fn has(status: &Status, kind: AlarmKind) -> bool {
    status.alarms.iter().any(|alarm| alarm.kind == kind)
}

#[tokio::test(crate = "world")]
async fn a_follower_that_is_left_alone_knows_no_leader() {
    let place = Place::new();
    let mut nodes = place.cluster(3).await;
    let first = leader_of(&nodes[0], |_| true).await.id;
    let follower = nodes.remove(nodes.iter().position(|node| node.status().id != first).unwrap());
    let follows = |status: &Status| (status.role, status.leader) == (Role::Follower, Some(first));
    becomes(&follower, |status| follows(status) && !has(status, AlarmKind::NoLeader)).await;
    let dead = nodes[0].status().id;
    for node in nodes {
        within(node.abort()).await;
    }
    becomes(&follower, |status| has(status, AlarmKind::NoLeader)).await;
    let status = follower.status();
    assert_eq!((status.role, status.leader), (Role::Candidate, None));
    assert!(follower.members().members.iter().all(|member| !member.leader));
    let metrics = follower.prometheus();
    for line in ["quorate_leader 0\n", "quorate_is_leader 0\n", "quorate_alarm{kind=\"no_leader\"} 1\n"] {
        assert!(metrics.contains(line), "{metrics}");
    }

    let _back = place.restart(dead).await;
    becomes(&follower, |status| !has(status, AlarmKind::NoLeader)).await;
    assert!(follower.status().leader.is_some());
}

#[tokio::test(crate = "world")]
async fn a_leader_without_a_majority_leads_no_longer() {
    let place = Place::new();
    let mut nodes = place.cluster(3).await;
    let first = leader_of(&nodes[0], |_| true).await.id;
    let leader = nodes.remove(nodes.iter().position(|node| node.status().id == first).unwrap());
    becomes(&leader, |status| status.role == Role::Leader).await;
    let dead = nodes[0].status().id;
    for node in nodes {
        within(node.abort()).await;
    }
    becomes(&leader, |status| has(status, AlarmKind::LostMajority)).await;
    let status = leader.status();
    assert_eq!((status.role, status.leader), (Role::Candidate, None));
    let members = leader.members().members;
    assert!(members.iter().all(|member| !member.leader && member.lag.is_none()), "{members:?}");
    assert!(leader.prometheus().contains("quorate_leader 0\n"));

    let _back = place.restart(dead).await;
    becomes(&leader, |status| !has(status, AlarmKind::LostMajority) && status.leader.is_some()).await;
}

#[tokio::test(crate = "world")]
async fn a_new_member_lacks_the_whole_log() {
    let place = Place::new();
    let node = place.cluster(1).await.remove(0);
    add(&node, numbered("w", 20)).await;
    let lag = || node.members().members.iter().find(|member| member.id == 2).unwrap().lag;
    // It does not run yet.
    within(node.add_learner(2, Member::new(Uid(7), place.addr(2)))).await.unwrap();
    assert_eq!(lag(), node.status().last_log.map(|last| last + 1));
    becomes(&node, |status| has(status, AlarmKind::SilentMember)).await;
    within(node.remove(2)).await.unwrap();
    becomes(&node, |status| !has(status, AlarmKind::SilentMember)).await;
}

#[tokio::test(crate = "world")]
async fn every_member_can_tell_how_the_others_are() {
    let place = Place::new();
    let mut nodes = place.cluster(3).await;
    let first = leader_of(&nodes[0], |_| true).await;
    for node in &nodes {
        let seen = within(node.cluster_status()).await;
        assert_eq!(seen.nodes.iter().map(|node| node.status.id).collect::<Vec<_>>(), [1, 2, 3]);
        assert!(
            seen.members.members.iter().all(|member| member.lag.is_some()),
            "the leader knows the progress"
        );
    }
    let dead = nodes.iter().position(|node| node.status().id == first.id).unwrap();
    within(nodes.remove(dead).abort()).await;
    let next = leader_of(&nodes[0], |leader| leader.id != first.id).await;
    // The new leader may still be telling the others.
    let seen = repeat(async || nodes[0].cluster_status().await, |seen| seen.members.from == next.id).await;
    assert!(seen.nodes.len() == 2 && seen.nodes.iter().all(|node| node.status.id != first.id));
    assert!(seen.members.members.iter().any(|member| member.id == first.id), "it is still a member");
}
