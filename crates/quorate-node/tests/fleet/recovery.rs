//! No recovery or restore of a fleet gives up the newest copy of a group in silence.

use super::*;

/// `N` nodes, and the file `backup` with group 7 on `COPIES` nodes. Its restore was dropped when the state appeared on the disk.
async fn after_a_cancelled_restore<const COPIES: usize, const N: usize>(place: &Place) -> [Fleet<Lines>; N] {
    let old = fleets::<COPIES>(&Place::new()).await;
    create(&old[0], 7, 1..=COPIES as NodeId).await;
    old[0].backup_to(place.path("backup")).await.unwrap();
    let folder = place.dir(1).join("groups");
    world::machine().mount(&folder).unwrap();
    let all: [_; N] = fleets(place).await;
    world::machine().set_sync_time(folder, Duration::from_millis(20));
    let stored = async {
        while snapshot_files(place, 1).is_empty() {
            tick().await;
        }
    };
    tokio::select! {
        biased;
        () = stored => {}
        done = all[0].restore(place.path("backup")) => panic!("not reached: {done:?}"),
    }
    pass(2).await;
    all
}

/// Creates group 7 from a state, writes the file `backup`, and adds a line.
async fn create_and_back_up(fleet: &Fleet<Lines>, place: &Place, voters: &[NodeId]) {
    let state = GroupSnapshot::at(&Lines(vec!["first".to_owned()]), 0).unwrap();
    fleet.create_from(7, Placement::voters(voters.to_vec()), state).await.unwrap();
    fleet.backup_to(place.path("backup")).await.unwrap();
    write(fleet, 7, "after the backup").await;
}

/// Recovers node 1 of a crashed cluster. With node 2, group 7 gets the last of the `expected` lines, and loses its quorum again. The
/// file from before must not take the group back.
async fn assert_outdated_file_keeps(place: &Place, expected: &[&str]) {
    let (one, recovered) = recover_node(place, 1).await;
    // `group recover --to FILE` is interrupted after its download: the operator remembers node 2.
    write_survivors(&one, place).await;
    let two = rejoin(place, &recovered, 0).await;
    assert_eq!(write(&one, 7, expected.last().unwrap()).await, expected.len());
    pass(1).await;
    lose(&one, &two).await;
    pass(3).await;
    let advice = one.recover(place.path("survivors")).await.unwrap_err().to_string();
    assert!(advice.contains("restore it to finish an earlier recovery"), "{advice}");
    let restored = one.restore(place.path("survivors")).await;
    one.recover(place.path("second")).await.unwrap();
    assert_eq!(lines(&one, 7).await, expected, "{restored:?}");
}

#[tokio::test(crate = "world")]
async fn a_restore_does_not_overwrite_a_survivor_under_an_earlier_id() {
    let place = Place::new();
    let all = three_machines(&place).await;
    let lost = learner(&place, 4).await;
    create_and_back_up(&all[2], &place, &[id(&all[2]), 4]).await;
    lost.abort().await;
    all[0].node().force_remove(4).await.unwrap();
    let back = rejoin_late(&place, 3, &all[2]).await;
    pass(2).await;
    let restored = back.restore(place.path("backup")).await;
    back.recover(place.path("survivors")).await.unwrap();
    assert_eq!(lines(&back, 7).await, ["first", "after the backup"], "{restored:?}");
}

#[tokio::test(crate = "world")]
async fn a_restore_does_not_overwrite_a_damaged_survivor() {
    let place = Place::new();
    let [one, two, _three] = fleets(&place).await;
    create_and_back_up(&one, &place, &[1, 2]).await;
    write_all(&one, 7, ["unreadable", "last", "very last"]).await;
    lose(&one, &two).await;
    one.shutdown().await;
    rot(&place, 1, "groups", "unreadable");
    let one = start(place.builder(1)).await;
    unhealthy(&one, 7, |problem| matches!(problem, HealthProblem::Damaged { .. })).await;
    pass(10).await;
    let restored = one.with_timeout(Duration::from_secs(5)).restore(place.path("backup")).await;
    one.recover(place.path("survivors")).await.unwrap();
    assert_eq!(lines(&one, 7).await, ["first", "after the backup"], "{restored:?}");
}

#[tokio::test(crate = "world")]
async fn a_restore_does_not_give_up_the_only_copy_on_a_disk_that_is_not_mounted_yet() {
    let place = Place::new();
    let all = three_machines(&place).await;
    create_and_back_up(&all[2], &place, &[id(&all[2])]).await;
    let mut restored = None;
    let restore =
        async |stand_in: &Fleet<Lines>| restored = Some(stand_in.restore(place.path("backup")).await);
    let back = rejoin_after(&place, 3, &all[2], restore).await;
    pass(20).await;
    let expected = vec!["first".to_owned(), "after the backup".to_owned()];
    let host = back.placement(7).unwrap().voters.first().copied();
    let host = [&all[0], &all[1], &back].into_iter().find(|fleet| Some(id(fleet)) == host).unwrap();
    assert_eq!(try_lines(host, 7).await, Ok(expected), "{restored:?}");
}

#[tokio::test(crate = "world")]
async fn the_file_of_an_interrupted_recovery_does_not_replace_a_newer_survivor() {
    assert_outdated_file_keeps(&crashed_with(&[1, 2, 3]).await, &["first", "acknowledged later"]).await;
}

#[tokio::test(crate = "world")]
async fn a_learner_that_is_ahead_does_not_hide_a_lost_quorum() {
    // The random delays of packets decide whether an attempt reaches the state.
    for attempt in 0..40 {
        let place = Place::new();
        let [one, two, three] = fleets(&place).await;
        one.create(7, Placement::voters([2]).with_learners([1])).await.unwrap();
        write(&one, 7, "first").await;
        world::slow_down();
        let target = Placement::voters([3]).with_learners([1]);
        // The leader is lost when its last membership has reached the learner, and not the new voter.
        let crash = async {
            while one.group(7).status().await.unwrap().voters != target.voters {
                World::pass(Duration::from_millis(1)).await;
            }
            tokio::join!(two.abort(), three.abort());
        };
        let moving = one.with_timeout(Duration::from_secs(5));
        _ = tokio::join!(moving.place(7, target.clone()), crash);
        let three = start(place.builder(3)).await;
        remove_lost(&one, 2).await;
        pass(20).await;
        if replica(&three, 7, |_| true).await.voters.len() < 2 {
            continue;
        }
        let recovered = one.recover(place.path("survivors")).await;
        let read = try_lines(&three, 7).await;
        assert_eq!(read, Ok(vec!["first".to_owned()]), "attempt {attempt}: {recovered:?}");
        return;
    }
    panic!("the state was not reached");
}

#[tokio::test(crate = "world")]
async fn a_recovery_that_the_catalog_refuses_keeps_the_group_and_no_backup_omits_it() {
    let place = Place::for_long_waits();
    for node in [2, 3] {
        world::machine().mount(place.dir(node)).unwrap();
    }
    let [one, _two, _three] = fleets(&place).await;
    let four = learner(&place, 4).await;
    create(&one, 7, [1, 4]).await;
    lose(&one, &four).await;
    for node in [2, 3] {
        world::machine().disk(place.dir(node)).set_capacity(Some(0));
    }
    pass(30).await;
    let recovered = hasty(&one).recover(place.path("survivors")).await;
    for node in [2, 3] {
        world::machine().disk(place.dir(node)).set_capacity(None);
    }
    pass(30).await;
    let (groups, replicas) = (one.groups(), one.status().await.unwrap().replicas);
    let backup = one.with_timeout(Duration::from_secs(5)).backup_to(place.path("backup")).await;
    assert_eq!(groups, [7], "{recovered:?}; {replicas} replicas; backup: {backup:?}");
}

#[tokio::test(crate = "world")]
async fn a_restore_that_was_cancelled_while_it_stored_a_state_can_be_repeated() {
    let place = Place::new();
    let [one] = after_a_cancelled_restore::<1, 1>(&place).await;
    assert_eq!(one.recover(place.path("too early")).await.unwrap().stateless, [7]);
    let again = one.with_timeout(Duration::from_secs(10)).restore(place.path("backup")).await;
    let recovered = one.recover(place.path("survivors")).await;
    assert_eq!(try_lines(&one, 7).await, Ok(vec!["first".to_owned()]), "{again:?}, {recovered:?}");
}

#[tokio::test(crate = "world")]
async fn the_file_of_a_recovery_does_not_replace_a_survivor_with_a_later_term_and_a_shorter_log() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    create_led(&one, 7, &[1, 2, 3], &["first"]).await;
    pass(2).await;
    crash_with_uncommitted_entries(&one, [&two, &three]).await;
    let (two, three) = tokio::join!(start(place.builder(2)), start(place.builder(3)));
    write(&two, 7, "acknowledged").await;
    pass(1).await;
    tokio::join!(two.abort(), three.abort());
    assert_outdated_file_keeps(&place, &["first", "acknowledged", "acknowledged later"]).await;
}

#[tokio::test(crate = "world")]
async fn a_lost_replica_does_not_return_empty_if_the_catalog_was_applied_before_it_was_durable() {
    let place = crashed_before_a_creation_was_durable(Placement::voters([1, 3, 4]).preferring(1)).await;
    // As the guide says, to declare the replicas lost.
    fs::remove_dir_all(place.dir(3).join("groups")).unwrap();
    fs::remove_file(place.dir(3).join("fleet")).unwrap();
    let _three = start(place.builder(3)).await;
    let (_two, four) = tokio::join!(start(place.builder(2)), start(place.builder(4)));
    pass(15).await;
    assert_ne!(try_lines(&four, 7).await, Ok(vec![]), "the acknowledged line is gone");
}

#[tokio::test(crate = "world")]
async fn a_group_stays_in_the_catalog_while_it_is_recovered() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    create(&one, 7, [1, 3]).await;
    lose(&one, &three).await;
    world::slow_down();
    let removed = async {
        while two.groups() == [7] {
            tick().await;
        }
    };
    tokio::select! {
        () = removed => panic!("a crash now would leave a cluster that does not miss the group"),
        recovered = one.recover(place.path("survivors")) => assert_eq!(recovered.unwrap().created, 1),
    }
    assert_eq!(lines(&one, 7).await, ["first"]);
}

#[tokio::test(crate = "world")]
async fn a_recovery_does_not_replace_the_replica_of_a_survivor_that_joins_during_it() {
    let place = Place::new();
    let (one, recovered) = node_2_is_ahead(&place, &["last copy"]).await;
    one.shutdown().await;
    let (loading, mut loaded) = tokio::sync::mpsc::unbounded_channel();
    let file = place.path("survivors");
    let empty = move |_| {
        if fs::exists(&file) {
            _ = loading.send(());
        }
        Lines::default()
    };
    let one = fleet::Fleet::start(place.builder(1), empty).await.unwrap();
    pass(3).await;
    // The recovery stands still when it loads the state from its file: after it has examined the survivors, and before the replacement.
    let mut recovery = Box::pin(one.recover(place.path("survivors")));
    tokio::select! {
        biased;
        _ = loaded.recv() => {}
        ended = &mut recovery => panic!("{ended:?}"),
    }
    let _two = rejoin(&place, &recovered, 0).await;
    crate::common::until(|| one.node().members().members.len() == 2).await;
    let refusal = recovery.await;
    assert!(refusal.unwrap_err().to_string().contains("node 2 has joined during the recovery"));
    pass(5).await;
    assert_eq!(lines(&one, 7).await, ["first", "last copy"]);
}

#[tokio::test(crate = "world")]
async fn an_interrupted_restore_is_completed_after_an_empty_learner_has_lost_its_replica() {
    let place = Place::for_long_waits();
    let [one, two, _three] = after_a_cancelled_restore::<2, 3>(&place).await;
    pass(2).await;
    two.shutdown().await;
    fs::remove_dir_all(place.dir(2).join("groups")).unwrap();
    fs::remove_file(place.dir(2).join("fleet")).unwrap();
    let two: Fleet<Lines> = start(place.builder(2)).await;
    pass(20).await;
    assert_eq!(one.recover(place.path("survivors")).await.unwrap().stateless, [7]);
    one.restore(place.path("backup")).await.unwrap();
    assert_eq!(lines(&two, 7).await, ["first"]);
}

#[tokio::test(crate = "world")]
async fn a_recovery_names_a_stateless_group_that_is_placed_on_a_removed_node() {
    let place = Place::new();
    let [one, two, _three] = after_a_cancelled_restore::<2, 3>(&place).await;
    lose(&one, &two).await;
    assert_eq!(one.recover(place.path("survivors")).await.unwrap().stateless, [7]);
}

#[tokio::test(crate = "world")]
async fn a_join_that_is_in_the_log_and_not_applied_stops_the_replacement() {
    for (sync, offset) in [(100, 50), (400, 300), (1000, 800)] {
        let place = Place::new();
        world::machine().mount(place.dir(1).join("log")).unwrap();
        let (one, recovered) = node_2_is_ahead(&place, &["last copy"]).await;
        rejoin_offline(&place, 2, &recovered, 0).await.unwrap();
        world::machine().set_sync_time(place.dir(1).join("log"), Duration::from_millis(sync));
        let recover = async {
            World::pass(Duration::from_millis(offset)).await;
            one.recover(place.path("survivors")).await
        };
        let (result, two) = tokio::join!(recover, learner(&place, 2));
        world::machine().set_sync_time(place.dir(1).join("log"), Duration::from_millis(1));
        assert!(result.unwrap_err().to_string().contains("node 2 has joined"), "{sync} {offset}");
        pass(5).await;
        assert_eq!(lines(&one, 7).await, ["first", "last copy"]);
        tokio::join!(one.abort(), two.abort());
    }
}

#[tokio::test(crate = "world")]
async fn a_group_that_serves_is_not_named_stateless() {
    let place = Place::for_long_waits();
    let [one, two, three] = fleets(&place).await;
    let four = learner(&place, 4).await;
    let state = GroupSnapshot::at(&Lines(vec!["first".to_owned()]), 0).unwrap();
    three.create_from(7, Placement::voters([1, 2, 3]), state).await.unwrap();
    write(&one, 7, "second").await;
    four.abort().await;
    _ = hasty(&one).place(7, Placement::voters([1, 2, 4])).await;
    pass(2).await;
    tokio::join!(one.abort(), two.abort(), three.abort());
    let (one, recovered) = recover_node(&place, 1).await;
    let _two = rejoin(&place, &recovered, 0).await;
    fs::remove_dir_all(place.dir(3)).unwrap();
    let _three = learner(&place, 3).await;
    pass(10).await;
    assert_eq!(lines(&one, 7).await, ["first", "second"], "not reached");
    let restored = one.recover(place.path("survivors")).await.unwrap();
    assert!(restored.stateless.is_empty(), "{restored:?}");
}
