//! Full disks, transient errors and damage harm no more of a fleet than they must, and leave a way out.

use super::snapshots::{Generated, large, large_fleets, size_on};
use super::*;

fn short_log(builder: Builder) -> Builder {
    builder.snapshot_every(4).snapshot_keep(0)
}

fn damage(place: &Place, node: NodeId, extension: &str, text: &str) {
    let (name, at) = find(place, node, extension, text).unwrap();
    world::machine().disk(place.dir(node)).rot(&name, at, |byte| byte ^ 1);
}

/// Waits until a node has this many replicas, and all are healthy and idle.
async fn until_healthy<S: StateMachine>(fleet: &Fleet<S>, replicas: usize) {
    let status = async || fleet.status().await.unwrap();
    eventually(status, |it| (it.replicas, it.resting, it.ill_count + it.moving) == (replicas, replicas, 0))
        .await;
}

#[tokio::test(crate = "world")]
async fn a_group_whose_followers_are_full_can_still_be_emptied_moved_and_removed() {
    let place = Place::new();
    for id in [2, 3] {
        world::machine().mount(place.dir(id)).unwrap();
    }
    let [one, _two, _three] = &fleets(&place).await;
    for group in [1, 4] {
        create_led(one, group, &[1, 2, 3], &["a"]).await;
        replica(one, group, |status| status.leader == Some(1)).await;
    }
    for id in [2, 3] {
        world::machine().disk(place.dir(id)).set_capacity(Some(0));
    }
    // The leader accepts commands until it learns of the full disks. None of them may get stuck.
    let propose = async || one.group(1).propose("b".to_owned()).await;
    let refused = eventually(propose, Result::is_err).await;
    assert_eq!(refused, Err(GroupError::NoSpace { group: 1 }));
    unhealthy(one, 1, |problem| matches!(problem, HealthProblem::NoSpace { node: 2 | 3 })).await;
    fails!(one.group(4).propose("b".to_owned()), GroupError::NoSpace { group: 4 });

    assert_eq!(write(one, 1, "clear").await, 0);
    one.remove(4).await.unwrap();
    one.place(1, Placement::voters([1])).await.unwrap();
    assert_eq!(write(one, 1, "c").await, 1);
}

#[tokio::test(crate = "world")]
async fn a_snapshot_that_does_not_fit_harms_only_its_group() {
    // The smaller one fits once, and would leave no space for its successor.
    for megabytes in [30, 14] {
        let place = Place::new();
        world::machine().mount(place.dir(2)).unwrap();
        world::machine().disk(place.dir(2)).set_capacity(Some(32 << 20));
        let [one, two] = large_fleets(&place).await;
        one.create(1, Placement::voters([2])).await.unwrap();
        one.create_from(2, Placement::voters([1]), large(megabytes)).await.unwrap();

        fails!(hasty(&one).place(2, Placement::voters([1, 2])), GroupError::Timeout { .. });
        unhealthy(&one, 2, |problem| *problem == HealthProblem::NoSpace { node: 2 }).await;
        two.group(1).propose(1).await.unwrap();
        assert_eq!(one.group(2).read(|state| state.0).await, Ok(megabytes));
        one.group(2).propose(megabytes).await.unwrap();
        one.place(2, Placement::voters([1])).await.unwrap();
        no_replica(&two, 2).await;
        assert_eq!(size_on(&two).await, 1);
        two.group(1).propose(2).await.unwrap();
    }
}

#[tokio::test(crate = "world")]
async fn the_space_for_a_large_snapshot_is_free_again_when_its_group_is_emptied_or_removed() {
    for is_removed in [false, true] {
        let place = Place::new();
        world::machine().mount(place.dir(1)).unwrap();
        let disk = world::machine().disk(place.dir(1));
        disk.set_capacity(Some(32 << 20));
        let [one] = large_fleets(&place).await;
        one.create(1, Placement::voters([1])).await.unwrap();
        fails!(one.create_from(2, Placement::voters([1]), large(14)), GroupError::NoSpace { group: 2 });
        one.create_from(2, Placement::voters([1]), large(6)).await.unwrap();
        one.group(1).propose(0).await.unwrap();
        // Other files take a part of the disk.
        disk.set_capacity(Some((32 << 20) - disk.free().unwrap() + (7 << 20)));
        let propose = async || one.group(1).propose(1).await;
        _ = eventually(propose, Result::is_err).await;
        if is_removed {
            one.remove(2).await.unwrap();
        } else {
            one.group(2).propose(0).await.unwrap();
        }
        _ = eventually(propose, Result::is_ok).await;
    }
}

#[tokio::test(crate = "world")]
async fn a_damaged_replica_is_rebuilt_on_a_disk_that_has_space_for_one_more_copy() {
    let place = Place::new();
    world::machine().mount(place.dir(3)).unwrap();
    world::machine().disk(place.dir(3)).set_capacity(Some(32 << 20));
    let [one, _two, three] = large_fleets(&place).await;
    one.create_from(1, Placement::voters([1, 2, 3]), large(9)).await.unwrap();
    assert_eq!(size_on(&three).await, 9);
    three.shutdown().await;
    damage(&place, 3, ".snap", &"\u{1}".repeat(64));
    let three = Fleet::start(place.builder(3), |_| Generated::default()).await.unwrap();
    until_healthy(&three, 1).await;
    assert_eq!(size_on(&three).await, 9);
}

#[tokio::test(crate = "world")]
async fn a_replica_that_was_unreadable_for_one_start_hands_over_to_its_successor() {
    let place = Place::new();
    world::machine().mount(place.dir(2)).unwrap();
    let [one, two, _three] = fleets_with(&place, Limits::default(), short_log).await;
    create_led(&one, 1, &[2, 1], &["in the snapshot", "b", "c", "d", "e"]).await;
    replica(&two, 1, |status| status.snapshot_bytes > 0 && status.applied == status.last_index).await;
    // The other voter lacks the last entry, so only the old replica can lead.
    one.abort().await;
    assert!(hasty(&two).group(1).propose("f".to_owned()).await.is_err());
    two.abort().await;
    let one = start(short_log(place.builder(1))).await;
    let (disk, (name, _)) =
        (world::machine().disk(place.dir(2)), find(&place, 2, ".snap", "in the snapshot").unwrap());
    disk.fail_reads(&name, 0..1, u64::MAX);
    let two = start(short_log(place.builder(2))).await;
    replica(&one, 1, |status| status.is_moving).await;
    two.shutdown().await;
    disk.heal();
    let two = start(short_log(place.builder(2))).await;
    until_healthy(&two, 1).await;
    assert_eq!(lines(&two, 1).await[..5], ["in the snapshot", "b", "c", "d", "e"]);
}

#[tokio::test(crate = "world")]
async fn a_leader_writes_a_damaged_snapshot_again_from_its_state() {
    let place = Place::new();
    world::machine().mount(place.dir(1)).unwrap();
    let [one, two] = fleets_with(&place, Limits::default(), short_log).await;
    one.create(1, Placement::voters([1])).await.unwrap();
    write_all(&one, 1, ["in the snapshot", "b", "c", "d"]).await;
    replica(&one, 1, |status| status.snapshot_bytes > 0).await;
    damage(&place, 1, ".snap", "in the snapshot");
    one.place(1, Placement::voters([2])).await.unwrap();
    assert_eq!(lines(&two, 1).await, ["in the snapshot", "b", "c", "d"]);
}

#[tokio::test(crate = "world")]
async fn a_damaged_replica_is_rebuilt_from_the_other_copies() {
    for (extension, text) in
        [(".snap", "in the snapshot"), (".seg", "in the snapshot"), (".seg", "in the log")]
    {
        let place = Place::new();
        world::machine().mount(place.dir(3)).unwrap();
        let [one, two, three] = fleets_with(&place, Limits::default(), short_log).await;
        one.create(1, Placement::voters([1, 2, 3])).await.unwrap();
        one.create(2, Placement::voters([3])).await.unwrap();
        write(&one, 2, "the only copy").await;
        write_all(&three, 1, ["in the snapshot", "b", "c", "d", "in the log"]).await;
        replica(&three, 1, |status| status.snapshot_bytes > 0).await;
        assert_eq!(lines(&three, 1).await.len(), 5);
        three.shutdown().await;
        damage(&place, 3, extension, text);

        let three = start(short_log(place.builder(3))).await;
        _ = eventually(async || three.node().ready(Duration::from_secs(1)).await, Result::is_ok).await;
        two.abort().await;
        assert_eq!(write(&three, 1, "later").await, 6, "the new replica counts for the quorum");
        assert_eq!(lines(&three, 2).await, ["the only copy"]);
        let _two = start(short_log(place.builder(2))).await;
        until_healthy(&three, 2).await;
    }
}

#[tokio::test(crate = "world")]
async fn a_damaged_entry_never_stops_the_collection_of_the_log() {
    // A replica that has stopped cannot take a snapshot to get rid of the entry.
    for (has_stopped, is_damaged) in [(false, true), (true, true), (true, false)] {
        let place = Place::new();
        world::machine().mount(place.dir(1)).unwrap();
        let mut limits = Limits::default();
        limits.log_bytes = 256 << 10;
        let [one] = fleets_with(&place, limits, |builder| builder).await;
        for group in [1, 2] {
            one.create(group, Placement::voters([1])).await.unwrap();
        }
        write(&one, 1, "rarely read").await;
        if has_stopped {
            assert!(hasty(&one).group(1).propose("panic".to_owned()).await.is_err());
        }
        // The next start has nothing in its cache.
        one.shutdown().await;
        let one = Fleet::start_with(place.builder(1), limits, |_| Lines::default()).await.unwrap();
        write(&one, 2, "the start has read the log").await;
        if is_damaged {
            damage(&place, 1, ".seg", "rarely read");
        } else {
            let (name, at) = find(&place, 1, ".seg", "rarely read").unwrap();
            world::machine().disk(place.dir(1)).fail_reads(&name, at..at + 1, 3);
        }
        for _ in 0..100 {
            write(&one, 2, "x".repeat(20 << 10)).await;
            write(&one, 2, "clear").await;
        }
        eventually(async || one.status().await.unwrap().log_bytes, |bytes| *bytes <= 2 * limits.log_bytes)
            .await;
        if !is_damaged {
            // The entry has survived the failed reads, so the next start gets as far as the command that panics.
            one.shutdown().await;
            unhealthy(&start(place.builder(1)).await, 1, |problem| {
                matches!(problem, HealthProblem::Failed { .. })
            })
            .await;
        } else if has_stopped {
            unhealthy(&one, 1, |problem| matches!(problem, HealthProblem::Damaged { .. })).await;
        } else {
            one.shutdown().await;
            assert_eq!(lines(&start(place.builder(1)).await, 1).await, ["rarely read"]);
        }
    }
}

#[tokio::test(crate = "world")]
async fn a_replica_that_waits_for_its_repair_gives_no_empty_snapshot_and_is_recovered() {
    let place = Place::new();
    world::machine().mount(place.dir(1)).unwrap();
    let [one, _two, _three] = fleets_with(&place, Limits::default(), short_log).await;
    create_led(&one, 1, &[1, 2], &["in the snapshot", "b", "c", "d", "in the log"]).await;
    pass(1).await;
    one.abort().await;
    damage(&place, 1, ".snap", "in the snapshot");
    let one = start(short_log(place.builder(1))).await;
    replica(&one, 1, |status| status.is_moving && status.illness == Some(HealthProblem::NoLeader)).await;
    fails!(one.group(1).snapshot_stale(), GroupError::Failed { group: 1, .. });
    assert_eq!(one.recover(place.path("survivors")).await.unwrap().created, 1);
    assert_eq!(lines(&one, 1).await, ["in the snapshot", "b", "c", "d", "in the log"]);
}

#[tokio::test(crate = "world")]
async fn a_full_follower_that_lags_catches_up_when_its_group_needs_it() {
    let place = Place::for_long_waits();
    world::machine().mount(place.dir(2).join("groups")).unwrap();
    let [one, two, three] = fleets(&place).await;
    create_led(&one, 1, &[1, 2, 3], &["a"]).await;
    // The rest of the current segment is the reserve.
    world::machine().disk(place.dir(2).join("groups")).set_capacity(Some(0));
    write(&one, 1, "clear").await;
    pass(3).await;
    for _ in 0..8 {
        write(&one, 1, "x".repeat(300 << 10)).await;
    }
    pass(10).await;
    assert!(two.group(1).status().await.unwrap().log_bytes < 300 << 10, "the reserve is not needed yet");
    three.abort().await;
    assert_eq!(write(&one, 1, "clear").await, 0);
    one.place(1, Placement::voters([1])).await.unwrap();
}
