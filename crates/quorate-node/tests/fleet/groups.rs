//! The groups of a fleet: how they are created, used, moved and removed.

use std::collections::BTreeSet;

use super::*;

#[tokio::test(crate = "world")]
async fn groups_have_their_own_states_and_members() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    assert_eq!(one.create(0, Placement::voters([1, 2, 3])).await.unwrap().id(), 0);
    one.create(u64::MAX, Placement::voters([2])).await.unwrap();

    // Each node knows a group as soon as its creation has returned on any node.
    for (count, fleet) in (1..).zip([&three, &two, &one]) {
        assert_eq!(write(fleet, u64::MAX, "b").await, count);
        assert_eq!(write(fleet, 0, count).await, count);
    }
    for fleet in [&one, &two, &three] {
        assert_eq!(lines(fleet, 0).await, ["1", "2", "3"]);
        let expected = [(0, Placement::voters([1, 2, 3])), (u64::MAX, Placement::voters([2]))];
        assert_eq!(fleet.fetch_groups().await.unwrap(), expected);
        assert_eq!(fleet.groups(), [0, u64::MAX]);
        assert_eq!((fleet.placement(u64::MAX), fleet.placement(5)), (Some(Placement::voters([2])), None));
    }
    assert_eq!(lines(&two, u64::MAX).await, ["b", "b", "b"]);

    let elsewhere = three.group(u64::MAX);
    let error =
        fails!(elsewhere.read(|_| ()), GroupError::NotHere { group: u64::MAX, nodes } if *nodes == [2]);
    assert!(!error.may_have_effect());
    fails!(elsewhere.read_by_lease(|_| ()), GroupError::NotHere { .. });
    fails!(elsewhere.read_stale(|_| ()), GroupError::NotHere { .. });
    fails!(elsewhere.snapshot(), GroupError::NotHere { .. });
    fails!(elsewhere.snapshot_stale(), GroupError::NotHere { .. });
    fails!(elsewhere.status(), GroupError::NotHere { .. });
}

#[tokio::test(crate = "world")]
async fn the_first_state_depends_on_the_group() {
    let place = Place::new();
    let named = |group: u64| Lines(vec![format!("group {group}")]);
    let fleet = Fleet::start(place.builder(1).bootstrap(), named).await.unwrap();
    for id in [7, 8] {
        fleet.create(id, Placement::voters([1])).await.unwrap();
        assert_eq!(lines(&fleet, id).await, named(id).0);
    }
}

#[tokio::test(crate = "world")]
async fn wrong_requests_change_nothing() {
    let place = Place::new();
    let [one, two] = fleets_with(&place, Limits::default(), |builder| builder.command_bytes_max(2000)).await;
    let group = one.create(1, Placement::voters([1])).await.unwrap();

    let error = fails!(two.create(1, Placement::voters([2])), GroupError::Exists { group: 1 });
    assert_eq!((error.http_status(), error.may_have_effect()), (409, false));
    let empty = GroupSnapshot::at(&Lines::default(), 0).unwrap();
    fails!(two.create_from(1, Placement::voters([2]), empty.clone()), GroupError::Exists { group: 1 });

    let error = fails!(two.group(2).propose("a".to_owned()), GroupError::NotFound { group: 2 });
    assert_eq!((error.http_status(), error.may_have_effect()), (404, false));
    fails!(two.group(2).read(|_| ()), GroupError::NotFound { group: 2 });
    fails!(two.group(2).read_stale(|_| ()), GroupError::NotFound { group: 2 });
    fails!(two.group(2).snapshot(), GroupError::NotFound { group: 2 });
    fails!(two.group(2).status(), GroupError::NotFound { group: 2 });
    fails!(two.place(2, Placement::voters([1])), GroupError::NotFound { group: 2 });
    fails!(two.remove(2), GroupError::NotFound { group: 2 });

    for wrong in [
        Placement::voters([]),
        Placement::voters([]).with_learners([1]),
        Placement::voters([1, 9]),
        Placement::voters([1]).with_learners([9]),
        Placement::voters([1]).with_learners([1]),
        Placement::voters([1]).preferring(2),
        Placement::voters([1]).with_learners([2]).preferring(2),
    ] {
        fails!(two.create(2, wrong.clone()), GroupError::Invalid { .. });
        fails!(two.create_from(2, wrong.clone(), empty.clone()), GroupError::Invalid { .. });
        fails!(two.place(1, wrong), GroupError::Invalid { .. });
    }
    let mut garbage = empty;
    garbage.state = "no snapshot".into();
    fails!(two.create_from(2, Placement::voters([1]), garbage), GroupError::Invalid { .. });

    for fleet in [&one, &two] {
        let error = fails!(fleet.group(1).propose("x".repeat(2001)), GroupError::TooLarge { max: 2000, .. });
        assert_eq!((error.http_status(), error.may_have_effect()), (413, false));
    }
    assert_eq!(two.fetch_groups().await.unwrap(), [(1, Placement::voters([1]))]);
    assert_eq!(group.propose("a".to_owned()).await.unwrap(), 1);
}

#[tokio::test(crate = "world")]
async fn a_node_without_a_cluster_has_groups_after_its_bootstrap() {
    let place = Place::new();
    let fleet = start(place.builder(1).uninitialized()).await;
    let error = fails!(hasty(&fleet).create(1, Placement::voters([1])), GroupError::Catalog(_));
    assert!(!error.may_have_effect());
    assert_eq!(fleet.status().await.unwrap().groups, 0);
    fleet.node().bootstrap().await.unwrap();
    fleet.create(1, Placement::voters([1])).await.unwrap();
    assert_eq!(write(&fleet, 1, "a").await, 1);
}

#[tokio::test(crate = "world")]
async fn each_read_sees_the_write_before_it_on_every_replica() {
    let place = Place::new();
    let all = fleets::<3>(&place).await;
    all[0].create(1, Placement::voters([1, 2]).with_learners([3])).await.unwrap();
    world::slow_down();
    for (round, reader) in (0..).zip(all.iter().map(|fleet| fleet.group(1))) {
        // Also after the group has been idle for longer than a lease.
        pass(1).await;
        let count = write(&all[(round + 1) % 3], 1, "a").await;
        assert_eq!(reader.read_by_lease(|lines| lines.0.len()).await.unwrap(), count);
        let count = write(&all[(round + 2) % 3], 1, "b").await;
        assert_eq!(reader.read(|lines| lines.0.len()).await.unwrap(), count);
        assert_eq!(reader.read_stale(|lines| lines.0.len()).await.unwrap(), count);
    }
}

#[tokio::test(crate = "world")]
async fn a_group_moves_to_other_nodes_and_no_command_fails() {
    let place = Place::new();
    let all =
        fleets_with::<4>(&place, Limits::default(), |node| node.snapshot_every(8).snapshot_keep(0)).await;
    all[0].create(1, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
    let is_done = std::cell::Cell::new(false);
    let writers = join_all(all.iter().map(async |fleet| {
        let mut counts = Vec::new();
        while !is_done.get() {
            counts.push(write(fleet, 1, "a").await);
            World::pass(Duration::from_millis(20)).await;
        }
        counts
    }));
    let moves = async {
        // Without the leader; to one node; to a node that had a replica before; to all.
        for voters in [&[2, 3, 4][..], &[4], &[1], &[1, 2, 3, 4]] {
            let placement = Placement::voters(voters.iter().copied());
            all[1].place(1, placement.clone()).await.unwrap();
            assert_eq!(all[1].placement(1), Some(placement.clone()));
            for (id, fleet) in (1..).zip(&all) {
                if voters.contains(&id) {
                    replica(fleet, 1, |status| status.voters == placement.voters && !status.is_moving).await;
                } else {
                    no_replica(fleet, 1).await;
                }
            }
        }
        is_done.set(true);
    };
    let mut counts = within(async { tokio::join!(biased; writers, moves) }).await.0.concat();
    counts.sort_unstable();
    assert_eq!(counts, (1..=counts.len()).collect::<Vec<_>>(), "each command is applied once");
    for fleet in &all {
        assert_eq!(lines(fleet, 1).await.len(), counts.len());
    }
}

#[tokio::test(crate = "world")]
async fn a_move_to_a_node_that_is_down_goes_on_or_is_taken_back() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    three.abort().await;
    for group in [1, 2] {
        one.create(group, Placement::voters([1])).await.unwrap();
        let error = fails!(hasty(&two).place(group, Placement::voters([3])), GroupError::Timeout { .. });
        assert!(error.may_have_effect(), "the move goes on");
        assert_eq!(write(&two, group, "a").await, 1);
    }
    assert_eq!(one.status().await.unwrap().moving, 2);
    two.place(2, Placement::voters([1, 2])).await.unwrap();

    let three = start(place.builder(3)).await;
    no_replica(&one, 1).await;
    assert_eq!(lines(&three, 1).await, ["a"]);
    no_replica(&three, 2).await;
    assert_eq!(lines(&two, 2).await, ["a"]);
}

#[tokio::test(crate = "world")]
async fn of_two_moves_at_once_one_wins() {
    let place = Place::new();
    let all = fleets::<3>(&place).await;
    all[0].create(1, Placement::voters([1])).await.unwrap();
    write(&all[0], 1, "a").await;
    let (second, third) = (hasty(&all[1]), hasty(&all[2]));
    let moved =
        tokio::join!(biased; second.place(1, Placement::voters([2])), third.place(1, Placement::voters([3])));
    let (_, placement) = all[0].fetch_groups().await.unwrap().remove(0);
    let winner = *placement.voters.first().unwrap();
    assert!(if winner == 2 { &moved.0 } else { &moved.1 }.is_ok(), "{moved:?}");
    for (id, fleet) in (1..).zip(&all) {
        match id == winner {
            true => assert_eq!(lines(fleet, 1).await, ["a"]),
            false => no_replica(fleet, 1).await,
        }
    }
}

#[tokio::test(crate = "world")]
async fn a_learner_has_the_state_and_no_vote() {
    let place = Place::new();
    let [one, _two, three] = fleets(&place).await;
    one.create(1, Placement::voters([1]).with_learners([3])).await.unwrap();
    write(&three, 1, "a").await;
    assert_eq!(lines(&three, 1).await, ["a"]);
    let status = three.group(1).status().await.unwrap();
    assert_eq!((status.voters, status.learners, status.leader), ([1].into(), [3].into(), Some(1)));

    three.abort().await;
    write(&one, 1, "b").await;
    let three = start(place.builder(3)).await;
    one.place(1, Placement::voters([3]).with_learners([1])).await.unwrap();
    replica(&one, 1, |status| status.leader == Some(3) && status.learners == BTreeSet::from([1])).await;
    assert_eq!(lines(&one, 1).await, ["a", "b"]);

    three.abort().await;
    fails!(hasty(&one).group(1).read(|_| ()), GroupError::NoLeader { .. });
    assert_ne!(one.group(1).status().await.unwrap().leader, Some(1));
}

#[tokio::test(crate = "world")]
async fn the_preferred_voter_leads_whenever_it_runs() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    let preferring = |node| Placement::voters([1, 2, 3]).preferring(node);
    one.create(1, preferring(3)).await.unwrap();
    replica(&one, 1, |status| status.leader == Some(3)).await;
    one.place(1, preferring(2)).await.unwrap();
    replica(&one, 1, |status| status.leader == Some(2)).await;

    two.abort().await;
    write(&three, 1, "a").await;
    let leader = replica(&one, 1, |status| matches!(status.leader, Some(1 | 3))).await.leader;
    let leader = if leader == Some(1) { &one } else { &three };
    unhealthy(leader, 1, |problem| *problem == HealthProblem::MemberAway { node: 2 }).await;
    let term = one.group(1).status().await.unwrap().term;
    pass(2).await;
    assert_eq!(one.group(1).status().await.unwrap().term, term, "no hand-over to a node that is down");

    let two = start(place.builder(2)).await;
    replica(&one, 1, |status| status.leader == Some(2)).await;
    assert_eq!(lines(&two, 1).await, ["a"]);
}

#[tokio::test(crate = "world")]
async fn a_group_that_is_created_again_is_another_group() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    let group = one.create(1, Placement::voters([1, 2, 3])).await.unwrap();
    write(&one, 1, "old").await;
    assert_eq!(lines(&three, 1).await, ["old"]);
    let generation = group.status().await.unwrap().generation;
    // This node misses both changes, and comes back with the old replica.
    three.shutdown().await;

    two.remove(1).await.unwrap();
    fails!(two.group(1).propose("lost".to_owned()), GroupError::NotFound { group: 1 });
    fails!(group.read(|_| ()), GroupError::NotFound { group: 1 });
    two.create(1, Placement::voters([1, 2, 3]).preferring(3)).await.unwrap();
    assert_eq!(group.propose("new".to_owned()).await.unwrap(), 1);
    assert!(group.status().await.unwrap().generation > generation);

    let three = start(place.builder(3)).await;
    assert_eq!(lines(&three, 1).await, ["new"]);
    assert_eq!(write(&three, 1, "newer").await, 2);
    assert_eq!(three.status().await.unwrap().replicas, 1);
}

#[tokio::test(crate = "world")]
async fn a_removal_ends_the_calls_that_wait_for_the_group() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    let group = one.create(1, Placement::voters([1, 3]).preferring(1)).await.unwrap();
    write(&one, 1, "a").await;
    three.abort().await;
    let begun = tokio::time::Instant::now();
    let (proposed, read, moved, ()) = tokio::join!(
        biased;
        group.propose("b".to_owned()),
        group.read(|_| ()),
        one.place(1, Placement::voters([1, 2])),
        async {
            World::pass(Duration::from_millis(200)).await;
            two.abandon(1).await.unwrap();
        }
    );
    assert!(matches!(proposed, Err(GroupError::OutcomeUnknown { .. })), "{proposed:?}");
    assert!(matches!(read, Err(GroupError::NotFound { .. })), "{read:?}");
    assert!(matches!(moved, Err(GroupError::OutcomeUnknown { .. })), "{moved:?}");
    assert!(begun.elapsed() < Duration::from_secs(10), "no call waits for its timeout");
}

#[tokio::test(crate = "world")]
async fn a_group_begins_with_the_snapshot_of_another() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    let source = one.create(1, Placement::voters([1, 2])).await.unwrap();
    write(&two, 1, "a").await;
    let snapshot = source.snapshot().await.unwrap();
    assert_eq!(Some(snapshot.index), source.status().await.unwrap().applied);
    assert_eq!(
        quorate_node::Snapshot::read_snapshot(&Lines::default(), &mut &snapshot.state[..]).unwrap().0,
        ["a"]
    );

    // The node that creates a group need not be one of its members.
    one.create_from(2, Placement::voters([2, 3]), snapshot.clone()).await.unwrap();
    one.create_from(3, Placement::voters([1]).with_learners([3]), snapshot.clone()).await.unwrap();
    one.abort().await;
    assert_eq!(write(&three, 2, "b").await, 2);
    assert!(two.group(2).snapshot().await.unwrap().index > snapshot.index, "indexes go on");

    let one = start(place.builder(1)).await;
    assert_eq!(lines(&three, 3).await, ["a"]);
    one.place(2, Placement::voters([1])).await.unwrap();
    assert_eq!(lines(&one, 2).await, ["a", "b"]);
    assert_eq!(lines(&one, 1).await, ["a"]);
}

#[tokio::test(crate = "world")]
async fn a_first_state_may_be_larger_than_a_command() {
    let place = Place::new();
    let [one, two] = fleets_with(&place, Limits::default(), |builder| builder.command_bytes_max(2000)).await;
    let state = Lines(numbered("line", 1000).collect());
    one.create_from(1, Placement::voters([2]), GroupSnapshot::at(&state, 0).unwrap()).await.unwrap();
    assert_eq!(lines(&two, 1).await, state.0);
}

#[tokio::test(crate = "world")]
async fn idle_groups_rest_and_share_their_heartbeats() {
    let place = Place::new();
    let all = fleets::<3>(&place).await;
    let created = (0..20).map(|id| all[0].create(id, Placement::voters([1, 2, 3]).preferring(1 + id % 2)));
    assert!(join_all(created).await.iter().all(Result::is_ok));
    let mut before = Vec::new();
    for (fleet, leading) in all.iter().zip([10, 10, 0]) {
        until(|| fleet.groups().len() == 20).await;
        let status = async || fleet.status().await.unwrap();
        eventually(status, |status| (status.leading, status.resting) == (leading, 20)).await;
    }
    pass(1).await;
    for fleet in &all {
        before.push(fleet.status().await.unwrap());
    }
    pass(2).await;
    for (fleet, before) in all.iter().zip(before) {
        let after = fleet.status().await.unwrap();
        assert_eq!((after.groups, after.replicas, after.resting), (20, 20, 20));
        assert_eq!((after.without_leader, after.moving, after.ill_count), (0, 0, 0));
        let (before, after) = (before.counters, after.counters);
        assert_eq!(
            (after.heartbeats, after.elections, after.syncs),
            (before.heartbeats, before.elections, before.syncs)
        );
        assert!(after.beats > before.beats || fleet.node().status().id == 3);
    }
    assert_eq!(write(&all[2], 7, "a").await, 1);
}
