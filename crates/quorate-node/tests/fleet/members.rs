//! The groups of a fleet keep their copies while members leave, are replaced, lose their disks, or get them back.

use quorate_node::membership::{MembershipError, id_on_machine};
use quorate_node::monitoring::NotReady;

use super::*;

async fn until_ready<S: StateMachine>(fleet: &Fleet<S>) {
    _ = eventually(async || fleet.node().ready(Duration::from_secs(1)).await, Result::is_ok).await;
}

/// As [`rejoin_late`], and waits for the groups.
async fn mount_late(place: &Place, machine: u64, running: &Fleet<Lines>) -> Fleet<Lines> {
    let back = rejoin_late(place, machine, running).await;
    until_ready(&back).await;
    for (group, _) in back.fetch_groups().await.unwrap() {
        assert!(
            !back.survey_group(group).await.unwrap().is_moving,
            "ready before group {group} counts on it"
        );
    }
    back
}

#[tokio::test(crate = "world")]
async fn a_node_copies_a_large_snapshot_to_the_replica_of_its_new_id() {
    let place = Place::new();
    let all = three_machines(&place).await;
    let state = Lines(vec!["abc".repeat(200_000)]);
    let snapshot = GroupSnapshot::at(&state, 0).unwrap();
    all[2].create_from(7, Placement::voters([id(&all[2])]), snapshot).await.unwrap();
    let back = mount_late(&place, 3, &all[2]).await;
    assert!(lines(&back, 7).await == state.0);
    assert!(back.status().await.unwrap().counters.snapshots_installed > 0);
}

#[tokio::test(crate = "world")]
async fn a_disk_that_was_mounted_late_keeps_its_groups_even_their_only_copies() {
    let place = Place::new();
    let mut all = three_machines(&place).await;
    for voters in 1..=3 {
        create(&all[0], voters as u64, all.iter().map(id).take(voters)).await;
    }
    for at in [2, 1, 0, 0] {
        all[at] = mount_late(&place, at as u64 + 1, &all[at]).await;
    }
    for voters in 1..=3 {
        let (group, placement) = (voters as u64, Placement::voters(all.iter().map(id).take(voters)));
        replica(&all[0], group, |status| !status.is_moving && status.voters == placement.voters).await;
        assert_eq!(lines(&all[0], group).await, ["first"]);
    }
    eventually(async || all[0].status().await.unwrap(), |status| (status.replicas, status.resting) == (3, 3))
        .await;
    assert_eq!(all[0].recover(place.path("survivors")).await.unwrap(), fleet::Restored::default());
}

#[tokio::test(crate = "world")]
async fn a_survivor_under_an_earlier_id_is_recovered() {
    let place = Place::new();
    let all = survivor_under_an_earlier_id(&place).await;
    until_three_voters(&all[2]).await;
    assert_eq!(all[0].recover(place.path("survivors")).await.unwrap().created, 1);
    assert_eq!(write(&all[2], 7, "later").await, 2);
}

#[tokio::test(crate = "world")]
async fn a_removal_moves_the_replicas_first_or_names_the_groups() {
    let place = Place::new();
    let [one, two, _three, _four] = fleets(&place).await;
    create(&one, 1, [4]).await;
    create(&one, 2, [1, 2, 4]).await;
    within(one.node().remove(4)).await.unwrap();
    assert_eq!(lines(&one, 2).await, ["first"]);
    assert_eq!(write(&one, 1, "later").await, 2);
    assert_eq!(one.placement(2), Some(Placement::voters([1, 2, 3])));

    let placed = one.fetch_groups().await.unwrap();
    let error = fails!(two.node().remove(3), MembershipError::HasReplicas { id: 3, is_moving: false, .. });
    assert!(error.to_string().contains("node 3 holds replicas of group 2; no other member"), "{error}");
    fails!(two.node().set_voters([1, 2].into()), MembershipError::HasReplicas { id: 3, .. });
    assert_eq!(one.fetch_groups().await.unwrap(), placed);
    within(two.node().force_remove(3)).await.unwrap();
    assert_eq!(write(&one, 2, "later").await, 2);
}

#[tokio::test(crate = "world")]
async fn a_node_that_is_down_with_the_only_copy_of_a_group_stays_a_member() {
    let place = Place::new();
    let [one, _two, three, _four] = fleets(&place).await;
    create(&one, 7, [3]).await;
    three.abort().await;
    let node = one.node().with_timeout(Duration::from_secs(5));
    fails!(node.remove(3), MembershipError::HasReplicas { id: 3, count: 1, is_moving: true, .. });
    fails!(node.replace(3, 4), MembershipError::HasReplicas { id: 3, count: 1, is_moving: true, .. });
    let _three = start(place.builder(3)).await;
    within(one.node().remove(3)).await.unwrap();
    assert_eq!(write(&one, 7, "later").await, 2);
}

#[tokio::test(crate = "world")]
async fn a_successor_gets_the_replicas_also_after_a_forced_removal() {
    let place = Place::new();
    let [one, _two, three] = fleets(&place).await;
    let four = learner(&place, 4).await;
    create_led(&one, 7, &[3, 1, 2], &["first"]).await;
    three.abort().await;
    within(one.node().force_remove(3)).await.unwrap();
    within(one.node().replace(3, 4)).await.unwrap();
    replica(&four, 7, |status| status.leader == Some(4) && !status.is_moving).await;
    assert_eq!(lines(&four, 7).await, ["first"]);
}

#[tokio::test(crate = "world")]
async fn a_node_is_ready_once_its_replicas_have_loaded_and_caught_up() {
    let place = Place::for_long_waits();
    let [one, two, three] = fleets(&place).await;
    create(&one, 1, [2, 3]).await;
    create(&one, 2, [1, 2, 3]).await;
    two.abort().await;
    three.abort().await;
    let three = start(place.builder(3)).await;
    let ready = async || three.node().ready(Duration::from_secs(5)).await;
    _ = eventually(ready, |ready| *ready == Err(NotReady::Groups { count: 1, groups: vec![1] })).await;
    let two = start(place.builder(2)).await;
    until_ready(&three).await;

    // A state that cannot be loaded stops a rollout at its first node.
    two.shutdown().await;
    let new_state = |group| if group == 2 { panic!("asked to panic") } else { Lines::default() };
    let two = Fleet::start(place.builder(2), new_state).await.unwrap();
    assert_eq!(
        two.node().ready(Duration::from_secs(10)).await,
        Err(NotReady::Groups { count: 1, groups: vec![2] })
    );

    // A group that fails later does not take the node from the clients of the others.
    assert!(hasty(&one).group(1).propose("panic".to_owned()).await.is_err());
    pass(5).await;
    assert_eq!(ready().await, Ok(()));
}

#[tokio::test(crate = "world")]
async fn a_recovered_cluster_keeps_the_replicas_of_all_survivors() {
    let place = Place::new();
    let all: [_; 5] = fleets(&place).await;
    for (group, voters) in [(1, [1, 2, 3]), (2, [2, 3, 4]), (3, [3, 4, 5])] {
        create(&all[0], group, voters).await;
    }
    for fleet in &all {
        World::pass(Duration::from_millis(100)).await;
        fleet.abort().await;
    }
    let recovered = recover_offline(&place, 1, 0).await.unwrap();
    rejoin_offline(&place, 2, &recovered, 0).await.unwrap();
    let one = start(place.builder(1)).await;
    let refusal = Fleet::start(place.builder(2), |_| Lines::default()).await.err().unwrap();
    assert!(refusal.to_string().contains("(--join)"), "{refusal}");
    let two = start(place.builder(2).join(place.addr(1))).await;
    eventually(async || one.node().promote_within(2, DEADLINE).await, Result::is_ok).await.unwrap();

    assert_eq!(write(&two, 1, "both survivors are a quorum").await, 2);
    let recovered = one.recover(place.path("survivors")).await.unwrap();
    assert_eq!((recovered.created, recovered.lost), (1, vec![3]));
    assert_eq!(lines(&two, 2).await, ["first"]);
    until_ready(&two).await;
}

#[tokio::test(crate = "world")]
async fn a_group_that_is_created_during_a_removal_is_refused_or_moved() {
    let place = Place::new();
    let all: [_; 7] = fleets(&place).await;
    for node in (4..=7).rev() {
        let created = async {
            World::pass(Duration::from_millis((node - 4) * 2)).await;
            all[1].create(node, Placement::voters([node])).await
        };
        let (removed, created) = tokio::join!(all[0].node().remove(node), created);
        removed.unwrap();
        match created {
            Ok(_) => assert_eq!(write(&all[0], node, "a").await, 1),
            Err(error) => assert!(matches!(error, fleet::GroupError::Invalid { .. }), "{error:?}"),
        }
    }
}

#[tokio::test(crate = "world")]
async fn removals_choose_other_targets_than_those_that_leave_or_die() {
    let place = Place::new();
    let all: [_; 6] = fleets(&place).await;
    for group in 0..4 {
        create(&all[0], group, [1, 2, 4 + group % 2]).await;
    }
    create(&all[0], 4, [3]).await;
    // Node 6 still counts as alive, and is the emptiest.
    all[5].abort().await;
    assert_eq!(tokio::join!(all[0].node().remove(4), all[0].node().remove(5)), (Ok(()), Ok(())));
    assert_eq!(all[0].placement(0), Some(Placement::voters([1, 2, 3])));
}

#[tokio::test(crate = "world")]
async fn a_removal_promotes_another_learner_if_the_first_one_dies() {
    let place = Place::new();
    let all: [_; 5] = fleets(&place).await;
    all[0].create(7, Placement::voters([1, 2, 3]).with_learners([4, 5])).await.unwrap();
    write(&all[0], 7, "a").await;
    all[3].abort().await;
    all[0].node().remove(3).await.unwrap();
    assert_eq!(all[0].placement(7), Some(Placement::voters([1, 2, 5]).with_learners([4])));
}

#[tokio::test(crate = "world")]
async fn a_new_node_at_the_address_of_a_silent_one_takes_its_place_only_with_its_groups() {
    let place = Place::new();
    let [one, _two, three] = fleets(&place).await;
    create(&one, 7, [3]).await;
    create(&one, 8, [1, 2, 3]).await;
    three.shutdown().await;
    let builder = Node::builder(4, place.dir(4), place.addr(3)).join(place.addr(1));
    let four = start(builder.join_timeout(Duration::from_secs(10))).await;
    assert_eq!(lines(&four, 8).await, ["first"]);
    assert!(one.node().fetch_members().await.unwrap().members.iter().any(|member| member.id == 3));
    let three = start(Node::builder(3, place.dir(3), place.addr(5))).await;
    within(one.node().replace(3, 4)).await.unwrap();
    assert_eq!(lines(&four, 7).await, ["first"]);
    drop(three);
}

#[tokio::test(crate = "world")]
async fn readiness_waits_only_for_a_promotion_that_the_node_requests() {
    let place = Place::new();
    let all = three_machines(&place).await;
    all[2].shutdown().await;
    fs::remove_dir_all(place.dir(3)).unwrap();
    let builder = Node::builder(id_on_machine(3, place.dir(3)), place.dir(3), place.addr(3));
    let new = start(builder.join_as_learner(place.addr(1))).await;
    // This stores the intent to vote, as an interrupted join does.
    new.node().join(&[]).await.unwrap_err();
    until_ready(&new).await;

    let nobody = [place.addr(4)];
    tokio::select! {
        biased;
        joined = new.node().join(&nobody) => panic!("{joined:?}"),
        ready = new.node().ready(Duration::from_secs(1)) => assert_eq!(ready, Err(NotReady::Promotion)),
    }
}

#[tokio::test(crate = "world")]
async fn a_machine_that_is_a_learner_of_the_catalog_gets_its_replicas_back() {
    let place = Place::new();
    let all = three_machines(&place).await;
    let learner = || {
        Node::builder(id_on_machine(4, place.dir(4)), place.dir(4), place.addr(4))
            .join_as_learner(place.addr(1))
    };
    let four = start(learner()).await;
    create(&all[0], 7, [id(&all[0]), id(&all[1]), id(&four)]).await;
    create(&all[0], 8, [id(&four)]).await;
    four.shutdown().await;
    let (dir, disk) = (place.dir(4), place.path("unmounted"));
    fs::rename(&dir, &disk).unwrap();
    let stand_in = start(learner()).await;
    replica(&stand_in, 7, |status| !status.is_moving && status.voters.contains(&id(&stand_in))).await;
    stand_in.shutdown().await;
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&disk, &dir).unwrap();
    let back = start(learner()).await;
    until_ready(&back).await;
    all[1].abort().await;
    assert_eq!((write(&all[0], 7, "later").await, write(&all[0], 8, "later").await), (2, 2));
}

#[tokio::test(crate = "world")]
async fn readiness_counts_a_voter_that_waits_to_move_away_and_ignores_a_target_that_is_down() {
    let place = Place::for_long_waits();
    let [one, _two, three, four, five] = fleets(&place).await;
    create(&one, 7, [1, 2, 3]).await;
    five.abort().await;
    assert!(hasty(&one).place(7, Placement::voters([1, 4, 5])).await.is_err());
    four.shutdown().await;
    let four = start(place.builder(4)).await;
    until_ready(&four).await;
    three.shutdown().await;
    let new_state = |group| if group == 7 { panic!("asked to panic") } else { Lines::default() };
    let three = Fleet::start(place.builder(3), new_state).await.unwrap();
    assert_eq!(
        three.node().ready(Duration::from_secs(10)).await,
        Err(NotReady::Groups { count: 1, groups: vec![7] })
    );
}

#[tokio::test(crate = "world")]
async fn a_leader_without_a_successor_keeps_its_replicas() {
    let place = Place::new();
    let [one, _two, _three, four, five] = fleets(&place).await;
    one.node().set_quorum_rule(quorate_node::membership::QuorumRule::Copies(2)).await.unwrap();
    // Node 3 is the only spare member, and the group keeps a quorum.
    one.create(1, Placement::voters([1, 2]).with_learners([4, 5])).await.unwrap();
    write(&one, 1, "first").await;
    assert!(one.node().leader().is_some_and(|leader| leader.here));
    let placed = one.fetch_groups().await.unwrap();
    four.abort().await;
    five.abort().await;
    // They still count as live, so only the check of the successor can refuse this.
    let refusal = within(one.node().remove(1)).await.unwrap_err();
    assert_eq!(one.fetch_groups().await.unwrap(), placed, "{refusal}");
    assert!(refusal.to_string().contains("no successor"), "{refusal}");
}
