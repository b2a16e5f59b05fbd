//! Members and foreign nodes: nodes that lost their disk, run on an older copy of it, or moved.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use quorate_host::fs;
use quorate_node::membership::{BootstrapError, JoinError, MembershipError, create_cluster};
use quorate_node::recovery::{recover, restore};
use quorate_node::{AlarmKind, Builder, Node, NodeId, ReadError, StartError, StopReason};

use crate::common::{Place, Words, add, copy, numbered, refused, until, within, words, world};

/// Node `id` with its own data, at the address of node `at`.
fn moved(place: &Place, id: NodeId, at: NodeId) -> Builder {
    Node::builder(id, place.dir(id), place.addr(at))
        .heartbeat(Duration::from_millis(60))
        .election_timeout(Duration::from_millis(500), Duration::from_millis(900))
}

fn put_back(copy_of: &Path, dir: &Path) {
    fs::remove_dir_all(dir).unwrap();
    copy(copy_of, dir);
}

#[tokio::test(crate = "world")]
async fn a_bootstrapping_node_that_lost_its_disk_does_not_create_a_second_cluster() {
    let place = Place::new();
    let mut nodes = place.cluster(3).await;
    let acknowledged = add(&nodes[0], numbered("w", 3)).await;
    within(nodes.remove(0).shutdown()).await;
    fs::remove_dir_all(place.dir(1)).unwrap();

    let error = refused(place.builder(1).bootstrap()).await;
    assert!(
        matches!(error, StartError::Init(BootstrapError::Stopped(StopReason::UnknownNode { .. }))),
        "{error}"
    );
    assert!(error.to_string().contains("replace the member"), "{error}");
    let error = refused(place.builder(1).bootstrap()).await;
    assert!(matches!(error, StartError::Retired { .. }), "a restart must not serve either: {error}");

    fs::remove_dir_all(place.dir(1)).unwrap();
    let error = refused(place.builder(1).bootstrap().join(place.addr(2)).join(place.addr(3))).await;
    let is_expected = matches!(
        error,
        StartError::Join(
            JoinError::Refused(MembershipError::DuplicateNode { id: 1, .. })
                | JoinError::Stopped(StopReason::UnknownNode { .. })
        ) | StartError::Init(BootstrapError::Stopped(StopReason::UnknownNode { .. }))
    );
    assert!(is_expected, "{error}");
    assert_eq!(words(&nodes[0]).await, acknowledged);
}

#[tokio::test(crate = "world")]
async fn the_same_call_on_every_node_founds_one_cluster() {
    let place = Place::new();
    let start = |id| {
        let builder =
            [1, 2, 3].iter().fold(place.builder(id).bootstrap(), |builder, id| builder.join(place.addr(*id)));
        place.start(builder)
    };
    let (one, two, three) = tokio::join!(start(1), start(2), start(3));
    let clusters: BTreeSet<_> = [&one, &two, &three].map(|node| node.status().cluster_id.unwrap()).into();
    assert_eq!(clusters.len(), 1);
    let acknowledged = add(&two, numbered("w", 3)).await;
    for node in [&one, &two, &three] {
        assert_eq!(words(node).await, acknowledged);
    }
}

#[tokio::test(crate = "world")]
async fn a_bootstrapping_node_waits_for_the_others_to_answer() {
    let place = Place::new();
    let mut missing = [place.addr(2), place.addr(3)];
    missing.sort();
    let builder = missing.iter().fold(place.builder(1).bootstrap(), |builder, addr| builder.join(addr));
    let error = refused(builder.join_timeout(Duration::from_millis(100))).await;
    let StartError::Init(BootstrapError::Unreachable { addr, .. }) = &error else { panic!("{error}") };
    assert_eq!(*addr, missing.join(", "));
}

#[tokio::test(crate = "world")]
async fn an_older_copy_of_a_data_directory_is_refused_by_the_other_members() {
    let place = Place::new();
    let mut nodes = place.cluster(3).await;
    within(nodes[0].transfer_leader(1)).await.unwrap();
    within(nodes.remove(2).abort()).await;
    copy(&place.dir(3), &place.dir(7));
    let third = place.restart(3).await;
    let acknowledged = add(&third, numbered("w", 3)).await;
    within(third.abort()).await;
    put_back(&place.dir(7), &place.dir(3));

    let restored = place.restart(3).await;
    let reason = within(restored.stopped()).await;
    assert!(matches!(reason, StopReason::Outdated { .. }), "{reason}");
    let error = refused(place.builder(3)).await;
    assert!(matches!(error, StartError::Retired { .. }), "its next start has a greater number: {error}");
    assert_eq!(words(&nodes[0]).await, acknowledged);
}

#[tokio::test(crate = "world")]
async fn a_node_that_contradicts_its_leader_stops_and_answers_no_linearizable_read() {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    within(nodes[0].transfer_leader(1)).await.unwrap();
    within(nodes[2].abort()).await;
    within(nodes[1].abort()).await;
    copy(&place.dir(2), &place.dir(7));
    let second = place.restart(2).await;
    let lost = add(&nodes[0], numbered("lost", 30)).await;
    assert_eq!(lost.len(), 30);
    assert!(words(&second).await.is_superset(&lost));
    for node in [&nodes[0], &second] {
        within(node.abort()).await;
    }
    put_back(&place.dir(7), &place.dir(2));

    // A majority without the lost words continues, with other entries at the same indexes.
    let (second, third) = tokio::join!(place.restart(2), place.restart(3));
    let kept = add(&second, numbered("kept", 3)).await;
    assert_eq!(words(&third).await, kept);
    let first = place.restart(1).await;
    match within(first.read(|words| words.0.clone())).await {
        Ok(read) => assert_eq!(read, kept),
        Err(error) => assert!(matches!(error, ReadError::Stopped(_) | ReadError::Lagging { .. }), "{error}"),
    }
    let reason = within(first.stopped()).await;
    let StopReason::Fatal { cause } = &reason else { panic!("{reason}") };
    assert!(cause.contains("an older copy of a disk was put back"), "{cause}");
    assert!(add(&second, numbered("on", 1)).await.len() == 1, "the others go on");
}

#[tokio::test(crate = "world")]
async fn a_node_whose_cluster_went_on_without_it_says_so() {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    for node in &nodes {
        within(node.abort()).await;
    }
    for id in [1, 2] {
        fs::remove_dir_all(place.dir(id)).unwrap();
    }
    let others = place.cluster(2).await;
    let cluster = others[0].status().cluster_id.unwrap();
    let left = place.restart(3).await;
    assert_eq!(within(left.stopped()).await, StopReason::LeftBehind { cluster });
    assert!(within(others[0].propose("on".into())).await.is_ok(), "the new cluster keeps running");
}

#[tokio::test(crate = "world")]
async fn a_backup_that_is_restored_on_each_machine_is_served_by_one_node_at_most() {
    let (old, place) = (Place::new(), Place::new());
    let source = old.cluster(1).await.remove(0);
    let mut expected = add(&source, numbered("old", 3)).await;
    within(source.backup_to(old.path("backup"))).await.unwrap();
    for id in 1..=5 {
        restore(old.path("backup"), place.dir(id), id, Words::default()).unwrap();
    }
    // The only member of the old cluster still runs, and so does an unrelated cluster.
    let _unrelated = old.start(old.builder(2).bootstrap()).await;
    let usual = |id| {
        (1..=4).fold(place.builder(id).join(old.addr(1)).join(old.addr(2)), |builder, id| {
            builder.join(place.addr(id))
        })
    };
    let twice = |id| StopReason::RestoredTwice { addr: place.addr(id) };
    let first = place.start(usual(1)).await;
    for error in <[_; 2]>::from(tokio::join!(refused(usual(2)), refused(usual(3)))) {
        assert!(matches!(error, StartError::Stopped(StopReason::RestoredTwice { .. })), "{error}");
    }
    expected.extend(add(&first, numbered("new", 3)).await);

    // A node without addresses cannot notice, so the one that has served raises an alarm, also after a restart.
    let fourth = place.restart(4).await;
    within(first.shutdown()).await;
    let first = place.start(usual(1)).await;
    let alarms = first.status().alarms;
    for addr in [place.addr(4), old.addr(1)] {
        assert!(
            alarms.iter().any(|alarm| alarm.kind == AlarmKind::OtherCluster && alarm.text.contains(&addr)),
            "{alarms:?}"
        );
    }
    assert_eq!(
        first.ready(Duration::from_secs(1)).await,
        Err(quorate_node::monitoring::NotReady::OtherCluster)
    );
    within(fourth.abort()).await;
    let error = refused(usual(2)).await;
    assert!(
        matches!(error, StartError::Retired { .. }),
        "it must not serve while the others are down: {error}"
    );

    fs::remove_dir_all(place.dir(2)).unwrap();
    let second = place.start(place.builder(2).join(place.addr(1))).await;
    assert_eq!(words(&second).await, expected);
    assert_eq!(refused(place.builder(5).join(place.addr(2))).await, StartError::Stopped(twice(2)));
}

#[tokio::test(crate = "world")]
async fn a_recovered_node_runs_beside_old_members_but_not_beside_another_recovered_one() {
    let place = Place::new();
    let mut nodes = place.cluster(1).await;
    let usual = |id| (1..=3).fold(place.builder(id), |builder, id| builder.join(place.addr(id)));
    // The old cluster is a recovered one too.
    within(nodes.remove(0).shutdown()).await;
    recover(place.dir(1), &[], 0, Words::default()).unwrap();
    for id in 1..=3 {
        nodes.push(place.start(usual(id)).await);
    }
    let expected = add(&nodes[0], numbered("w", 3)).await;
    within(nodes[0].abort()).await;
    recover(place.dir(1), &[], 0, Words::default()).unwrap();
    let first = place.start(usual(1)).await;
    tokio::time::sleep(Duration::from_secs(6)).await;

    within(nodes[1].abort()).await;
    recover(place.dir(2), &[], 0, Words::default()).unwrap();
    assert_eq!(
        refused(usual(2)).await,
        StartError::Stopped(StopReason::RestoredTwice { addr: place.addr(1) })
    );
    assert_eq!(words(&first).await, expected);
}

#[tokio::test(crate = "world")]
async fn a_lone_leader_that_moved_is_known_by_its_new_address() {
    let place = Place::new();
    let node = place.cluster(1).await.remove(0);
    within(node.abort()).await;
    let node = place.start(moved(&place, 1, 6)).await;
    // A node that joins through the new address learns the leader's address from the membership.
    let joined = place.start(place.builder(2).join(place.addr(6))).await;
    until(|| joined.members().members.first().is_some_and(|first| first.member.peer_addr == place.addr(6)))
        .await;
    within(node.propose("on".into())).await.unwrap();
}

#[tokio::test(crate = "world")]
async fn members_that_all_moved_at_once_find_each_other_from_one_address() {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    let acknowledged = add(&nodes[0], numbered("w", 3)).await;
    for node in &nodes {
        within(node.abort()).await;
    }
    let start = |id| place.start(moved(&place, id, id + 3).join(place.addr(4)));
    let (one, two, three) = tokio::join!(start(1), start(2), start(3));
    for node in [&one, &two, &three] {
        assert_eq!(words(node).await, acknowledged);
    }
    let new = BTreeSet::from([4, 5, 6].map(|at| place.addr(at)));
    let known = |node: &Node<Words>| -> BTreeSet<String> {
        node.members().members.iter().map(|member| member.member.peer_addr.clone()).collect()
    };
    until(|| [&one, &two, &three].iter().all(|node| known(node) == new)).await;
    within(one.propose("on".into())).await.unwrap();
}

#[tokio::test(crate = "world")]
async fn a_dead_member_is_replaced_by_a_new_node_at_its_address() {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    within(nodes[0].transfer_leader(1)).await.unwrap();
    let acknowledged = add(&nodes[0], numbered("w", 3)).await;
    within(nodes[2].abort()).await;
    let fresh = Node::builder(4, place.dir(4), place.addr(3)).uninitialized();
    let fresh = place.start(fresh).await;
    within(nodes[1].replace_with(3, 4, fresh.member().clone())).await.unwrap();
    assert_eq!(words(&fresh).await, acknowledged);
}

#[tokio::test(crate = "world")]
async fn a_cluster_is_created_with_a_state() {
    let place = Place::new();
    let addrs: BTreeMap<NodeId, String> = (1..=3).map(|id| (id, place.addr(id))).collect();
    let members = addrs.iter().map(|(id, addr)| (*id, addr.as_str())).collect();
    let (begin, created) = (Words(numbered("old", 3).collect()), place.dir(0));
    let cluster = create_cluster(&created, &members, begin.clone(), 700).unwrap();
    for id in 1..=3 {
        fs::rename(created.join(format!("node-{id}")), place.dir(id)).unwrap();
    }
    let (one, two, three) = tokio::join!(place.restart(1), place.restart(2), place.restart(3));
    for node in [&one, &two, &three] {
        assert_eq!(words(node).await, begin.0);
        assert_eq!(node.status().cluster_id, Some(cluster));
    }
    let added = add(&two, numbered("new", 3)).await;
    for node in [&one, &three] {
        assert_eq!(words(node).await, added.union(&begin.0).cloned().collect());
    }
    assert!(one.status().applied > Some(703), "{:?}", one.status());

    let error = create_cluster(place.dir(1), &members, begin, 700).unwrap_err();
    assert!(error.to_string().contains("give another directory"), "{error}");
}

#[tokio::test(crate = "world")]
async fn a_node_may_try_to_join_without_a_time_limit() {
    let place = Place::new();
    let _first = place.start(place.builder(1).bootstrap()).await;
    let second = place
        .start(place.builder(2).join(place.addr(1)).join_timeout(Duration::MAX).bind_timeout(Duration::MAX))
        .await;
    assert!(second.cluster_id().is_some());
}
