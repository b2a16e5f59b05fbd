//! How nodes join, replace each other, and come back to a cluster that has changed, while others die.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_grpc::{Identity, PeerStatus, Roster, Transport, TransportOptions};
use quorate_host::{Host, fs};
use quorate_node::membership::{AttributesChange, ClusterId, Member, MemberKind, MembershipError, Uid};
use quorate_node::recovery::restore;
use quorate_node::{AlarmKind, Node, NodeId, StartError, StopReason};

use crate::common::{
    DEADLINE, Place, Words, add, copy, leader_of, numbered, refused, text_of, until, within, words, world,
};

quorate::declare_raft_types!(
    /// The members of these clusters, for the transport alone.
    Types: Node = Member
);

/// The transport of a leader that dies before anything else of it is seen.
struct Dying(ClusterId);

impl Roster for Dying {
    fn cluster_id(&self) -> Option<u128> {
        Some(self.0.0)
    }

    fn standing(&self, _node_id: &str) -> PeerStatus {
        PeerStatus::Unknown
    }

    fn adopt_cluster(&self, _cluster_id: u128) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// Connects to a node as a leader that adds it, and dies.
async fn begin_to_add(node: &Node<Words>, cluster: ClusterId) {
    let identity = Identity { node_id: "9".into(), uid: 9, incarnation: 1, address: "127.0.0.1:1".into() };
    let (roster, connector) = (Arc::new(Dying(cluster)), Host::default().connector());
    let dying = Transport::with_connector(identity, roster, TransportOptions::default(), connector);
    let id = node.status().id;
    let called = dying.call::<Types>(&id, node.member(), 0, Bytes::new(), DEADLINE);
    assert!(within(called).await.is_err(), "there is no such call");
    assert_eq!(node.status().cluster_id, Some(cluster));
    dying.close();
}

#[tokio::test(crate = "world")]
async fn a_join_can_be_repeated_on_the_node_that_has_become_the_leader() {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    within(nodes[0].transfer_leader(2)).await.unwrap();
    within(nodes[1].join(&[place.addr(1)])).await.unwrap();
    world::current().set_name("first", vec![[127, 0, 0, 1].into()], Duration::ZERO);
    within(nodes[1].join(&[place.addr(1).replace("127.0.0.1", "first")])).await.unwrap();

    nodes[0].abort().await;
    within(nodes[1].join_as_learner(&[place.addr(1)])).await.unwrap();
    assert_eq!([1, 2, 3].map(|id| kind_of(&nodes[1], id)), [Some(MemberKind::Voter); 3]);
}

fn kind_of(node: &Node<Words>, id: NodeId) -> Option<MemberKind> {
    node.members().members.iter().find(|member| member.id == id).map(|member| member.kind)
}

#[tokio::test(crate = "world")]
async fn a_join_goes_on_after_the_leader_died_in_the_middle() {
    let place = Place::new();
    let nodes = place.cluster(1).await;
    let cluster = nodes[0].status().cluster_id.unwrap();
    let begin = |id| place.builder(id).uninitialized().join(place.addr(1));
    let (running, restarted) = (place.start(begin(2)).await, place.start(begin(3)).await);
    begin_to_add(&running, cluster).await;
    until(|| kind_of(&nodes[0], 2) == Some(MemberKind::Learner)).await;

    begin_to_add(&restarted, cluster).await;
    within(restarted.abort()).await;
    let restarted = place.start(begin(3)).await;
    until(|| kind_of(&nodes[0], 3) == Some(MemberKind::Voter)).await;
    let acknowledged = add(&nodes[0], numbered("w", 3)).await;
    assert_eq!(words(&restarted).await, acknowledged);
}

#[tokio::test(crate = "world")]
async fn a_learner_stays_one_when_it_restarts_with_the_list_of_members() {
    let place = Place::new();
    let first = place.cluster(1).await.remove(0);
    // An earlier start that found no cluster does not count.
    within(place.start(place.builder(2).uninitialized().join(place.addr(1))).await.abort()).await;
    let added = place.start(place.builder(2).uninitialized()).await;
    within(first.add_learner(2, added.member().clone())).await.unwrap();
    let joined = place.start(place.builder(3).join_as_learner(place.addr(1))).await;
    let mut restarted = Vec::new();
    for (id, learner) in [(2, added), (3, joined)] {
        words(&learner).await;
        within(learner.abort()).await;
        restarted.push(place.start(place.builder(id).join(place.addr(1))).await);
    }
    for learner in &restarted {
        words(learner).await;
    }
    // This takes longer than a promotion that the learners would have asked for.
    let _voter = place.start(place.builder(4).join(place.addr(1))).await;
    within(first.promote_within(4, DEADLINE)).await.unwrap();
    assert_eq!([kind_of(&first, 2), kind_of(&first, 3)], [Some(MemberKind::Learner); 2]);
}

#[tokio::test(crate = "world")]
async fn a_node_that_has_never_met_its_cluster_votes_only_if_it_was_not_added_as_a_learner() {
    let place = Place::new();
    let first = place.cluster(1).await.remove(0);
    let added = place.start(place.builder(2).uninitialized().advertise_addr(place.addr(4))).await;
    within(first.add_learner(2, added.member().clone())).await.unwrap();
    assert_eq!(added.status().cluster_id, None, "the leader cannot reach that address");
    within(added.abort()).await;
    within(place.start(place.builder(3).uninitialized()).await.abort()).await;

    // The start of a node without a cluster waits for its promotion, if it asks for one.
    let _added = place.start(place.builder(2).join(place.addr(1))).await;
    let _new = place.start(place.builder(3).join(place.addr(1))).await;
    until(|| kind_of(&first, 3) == Some(MemberKind::Voter)).await;
    assert_eq!(kind_of(&first, 2), Some(MemberKind::Learner));
}

#[tokio::test(crate = "world")]
async fn a_node_that_is_not_promoted_says_why_and_completes_its_join_after_a_restart() {
    let place = Place::new();
    let mut nodes = vec![place.start(place.builder(1).zone("a").bootstrap()).await];
    for (id, zone) in [(2, "b"), (3, "c")] {
        nodes.push(place.start(place.builder(id).zone(zone).join(place.addr(1))).await);
    }
    let first = &nodes[0];
    until(|| first.attributes().len() == 3 && kind_of(first, 3) == Some(MemberKind::Voter)).await;
    within(first.set_quorum_rule("zones=a,b,c".parse().unwrap())).await.unwrap();
    let says_why = |node: &Node<Words>| {
        let mut alarms = node.status().alarms.into_iter();
        alarms.any(|alarm| {
            alarm.kind == AlarmKind::MembershipChange && alarm.text.contains("member set 4 --zone")
        })
    };
    let builder = || place.builder(4).join(place.addr(1));
    // The start returns although the node does not vote.
    let new = place.start(builder().join_timeout(DEADLINE / 12)).await;
    until(|| says_why(&new)).await;
    within(new.abort()).await;
    let new = place.start(builder()).await;
    until(|| says_why(&new)).await;
    let mut change = AttributesChange::default();
    change.zone = Some("a".to_owned());
    within(first.set_attributes(4, change)).await.unwrap();
    until(|| kind_of(&new, 4) == Some(MemberKind::Voter) && !says_why(&new)).await;
}

#[tokio::test(crate = "world")]
async fn a_node_finds_its_cluster_behind_a_dead_address() {
    let place = Place::new();
    let nodes = place.cluster(1).await;
    let acknowledged = add(&nodes[0], numbered("w", 3)).await;
    let all = |id| place.builder(id).join(place.addr(7)).join(place.addr(1));
    for joined in [place.start(all(2).bootstrap()).await, place.start(all(3)).await] {
        assert_eq!(words(&joined).await, acknowledged);
    }
}

#[tokio::test(crate = "world")]
async fn a_rejected_replacement_adds_no_member() {
    let place = Place::new();
    let nodes = place.cluster(1).await;
    let fresh = place.start(place.builder(2).uninitialized()).await;
    let replace = |old| nodes[0].replace_with(old, 2, fresh.member().clone());
    assert_eq!(within(replace(7)).await, Err(MembershipError::UnknownNode { id: 7 }));
    let error = within(replace(2)).await.unwrap_err();
    assert!(matches!(error, MembershipError::Invalid { .. }), "{error}");
    let members = within(nodes[0].fetch_members()).await.unwrap();
    assert_eq!(members.members.len(), 1, "{members:?}");
    within(replace(1)).await.unwrap();
    until(|| kind_of(&fresh, 2) == Some(MemberKind::Voter)).await;
}

#[tokio::test(crate = "world")]
async fn an_old_member_does_not_stop_a_restored_cluster() {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    let mut expected = add(&nodes[0], numbered("old", 3)).await;
    let file = place.dir(7);
    within(nodes[0].backup_to(&file)).await.unwrap();
    for node in &nodes {
        within(node.abort()).await;
    }
    [1, 2].iter().for_each(|id| fs::remove_dir_all(place.dir(*id)).unwrap());
    let (cluster, _) = restore(&file, place.dir(1), 1, Words::default()).unwrap();
    let restored = place.restart(1).await;
    expected.extend(add(&restored, numbered("new", 3)).await);

    let old = place.restart(3).await;
    let is_expected = |alarm: &quorate_node::monitoring::Alarm| {
        alarm.kind == AlarmKind::OtherCluster && alarm.text.contains(&cluster.to_string())
    };
    until(|| old.status().alarms.iter().any(is_expected)).await;
    // A new node, which the old member also knows with another data directory, joins all the same.
    let second = place.start(place.builder(2).join(place.addr(1))).await;
    expected.extend(add(&second, numbered("on", 3)).await);
    assert_eq!(within(old.stopped()).await, StopReason::LeftBehind { cluster });
    assert_eq!([&restored, &second].map(|node| node.status().stopped), [None, None]);

    for node in [&restored, &second] {
        within(node.abort()).await;
    }
    let (first, second) = tokio::join!(place.restart(1), place.restart(2));
    assert_eq!((words(&first).await, words(&second).await), (expected.clone(), expected));
    assert!(fs::exists(place.dir(3).join("log")), "the old data is kept");
}

#[tokio::test(crate = "world")]
async fn an_older_copy_is_refused_by_members_that_were_restarted_too() {
    refuses_an_older_copy(async |_| {}).await;
}

#[tokio::test(crate = "world")]
async fn an_older_copy_is_refused_after_more_starts_than_the_original_had() {
    refuses_an_older_copy(start_third_alone).await;
    // A service manager repeats a start that fails, more often than a node lists.
    refuses_an_older_copy(async |place| {
        let _port = Host::default().listen(&place.addr(3)).await.unwrap();
        for _ in 0..300 {
            let error = refused(place.builder(3).bind_timeout(Duration::ZERO)).await;
            assert!(matches!(error, StartError::Bind { .. }), "{error}");
        }
    })
    .await;
}

#[tokio::test(crate = "world")]
async fn starts_that_no_member_has_met_or_that_are_not_listed_are_accepted() {
    let place = Place::new();
    let (mut nodes, file) = (place.cluster(3).await, place.dir(3).join("own-starts"));
    let mut lists: Vec<String> = Vec::new();
    for round in 0..4 {
        for node in &nodes {
            within(node.abort()).await;
        }
        match round {
            // A power failure undoes the removal of the list, which has the start that the others know.
            // In the next round, the same list lacks that start, as if 0.1.3 had made it.
            1 | 2 => fs::write(&file, &lists[0]).unwrap(),
            3 => fs::write(&file, lists[2].replace('a', "b")).unwrap(),
            _ => {}
        }
        start_third_alone(&place).await;
        let third = place.restart(3).await;
        lists.push(text_of(&file));
        nodes = vec![third, place.restart(2).await];
        assert_eq!(within(nodes[0].propose(round.to_string())).await.unwrap(), round + 1);
        until(|| !fs::exists(&file)).await;
    }
}

async fn start_third_alone(place: &Place) {
    for _ in 0..2 {
        let node = place.restart(3).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        within(node.abort()).await;
    }
}

/// Puts an older copy of node 3 back while all nodes are down, and calls `before_others` before they start.
async fn refuses_an_older_copy(before_others: impl AsyncFn(&Place)) {
    let place = Place::new();
    let mut nodes = place.cluster(3).await;
    within(nodes[0].transfer_leader(1)).await.unwrap();
    within(nodes.remove(2).abort()).await;
    copy(&place.dir(3), &place.dir(7));
    let third = place.restart(3).await;
    let acknowledged = add(&third, numbered("w", 3)).await;
    // Node 2 follows too, and exchanges no messages of the protocol with node 3.
    let start = format!("{} {} ", third.member().uid, third.status().incarnation);
    until(|| text_of(&place.dir(2).join("starts")).contains(&start)).await;
    for node in nodes.iter().chain([&third]) {
        within(node.abort()).await;
    }
    fs::remove_dir_all(place.dir(3)).unwrap();
    copy(&place.dir(7), &place.dir(3));
    before_others(&place).await;

    let (second, copied) = tokio::join!(place.restart(2), place.restart(3));
    let reason = within(copied.stopped()).await;
    assert!(matches!(reason, StopReason::Outdated { .. }), "{reason}");
    let first = place.restart(1).await;
    assert_eq!((words(&first).await, words(&second).await), (acknowledged.clone(), acknowledged));
}

#[tokio::test(crate = "world")]
async fn the_starts_of_removed_members_are_forgotten() {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    let uids =
        |nodes: &[Node<Words>]| -> BTreeSet<Uid> { nodes.iter().map(|node| node.member().uid).collect() };
    let stored = || -> BTreeSet<Uid> {
        let text = text_of(&place.dir(1).join("starts"));
        text.lines().filter_map(|line| line.split(' ').next()?.parse().ok()).collect()
    };
    until(|| stored() == uids(&nodes[1..])).await;
    within(nodes[0].remove(3)).await.unwrap();
    within(nodes[1].abort()).await;
    let _second = place.restart(2).await;
    until(|| stored() == uids(&nodes[1..2])).await;
}

/// The first of the voters leads, and each has the priority at its place.
async fn led_by_first(place: &Place, priorities: &[u8]) -> Vec<Node<Words>> {
    let nodes = place.cluster(priorities.len().try_into().unwrap()).await;
    for (id, priority) in (1..).zip(priorities) {
        let mut change = quorate_node::membership::AttributesChange::default();
        change.priority = Some(*priority);
        within(nodes[0].set_attributes(id, change)).await.unwrap();
    }
    within(nodes[0].transfer_leader(1)).await.unwrap();
    words(&nodes[0]).await;
    nodes
}

#[tokio::test(crate = "world")]
async fn a_leader_that_stops_transfers_leadership_to_the_preferred_voter() {
    let place = Place::new();
    let nodes = led_by_first(&place, &[2, 1, 0]).await;
    within(nodes[0].shutdown()).await;
    assert_eq!(leader_of(&nodes[2], |leader| leader.id != 1).await.id, 2);
}

/// Otherwise, no leader would be known when the removal returns.
#[tokio::test(crate = "world")]
async fn the_successor_of_a_leader_removes_it() {
    for (caller, is_replaced) in [(0, false), (2, false), (2, true)] {
        let place = Place::new();
        let nodes = led_by_first(&place, &[2, 1, 0]).await;
        let _new = place.start(place.builder(4).join_as_learner(place.addr(1))).await;
        let term = nodes[0].status().term;
        match is_replaced {
            true => within(nodes[caller].replace(1, 4)).await.unwrap(),
            false => within(nodes[caller].remove(1)).await.unwrap(),
        }
        let successor = nodes[1].status();
        assert!(successor.term > term, "{successor:?}");
        let members = within(nodes[1].fetch_members()).await.unwrap();
        assert_eq!(members.tombstones.iter().map(|removed| removed.id).collect::<Vec<_>>(), [1]);
    }
}

/// No election timeout of the new node passes during this test.
#[tokio::test(crate = "world")]
async fn the_node_that_replaces_the_only_voter_leads_at_once() {
    let place = Place::new();
    let old = place.cluster(1).await.remove(0);
    let patient = place.builder(2).election_timeout(10 * DEADLINE, 11 * DEADLINE);
    let new = place.start(patient.join_as_learner(place.addr(1))).await;
    within(old.replace(1, 2)).await.unwrap();
    leader_of(&new, |leader| leader.id == 2).await;
}
