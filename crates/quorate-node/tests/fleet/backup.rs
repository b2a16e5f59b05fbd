//! Backups of groups while data moves or groups are unhealthy, and what a recovery keeps.

use std::io::Write as _;
use std::path::PathBuf;

use quorate_node::recovery::{BackupError, BackupFile, BackupInfo};
use tokio::time::Instant;

use super::snapshots::{large, large_fleets};
use super::*;
use crate::common::sums::{HookedSum, Step};

async fn create(fleet: &Fleet<Lines>, group: GroupId, voters: &[NodeId]) {
    fleet.create(group, Placement::voters(voters.iter().copied())).await.unwrap();
    write(fleet, group, group).await;
}

/// Takes a backup whose receiver stalls after the state of `first`, while `change` runs. By then, no later group is read.
async fn backup_around(
    fleet: &Fleet<Lines>,
    place: &Place,
    first: GroupId,
    change: impl Future<Output = ()>,
) -> Result<PathBuf, BackupError> {
    let (mut stream, mut bytes) = (fleet.backup().await.unwrap(), Vec::new());
    while !String::from_utf8_lossy(&bytes).contains(&format!("{{\"group\":{{\"id\":{first},")) {
        bytes.extend(stream.next().await.unwrap());
    }
    World::pass(Duration::from_millis(100)).await;
    change.await;
    bytes.extend(stream.collect::<Vec<_>>().await.concat());
    let mut file = BackupFile::create(place.path("backup")).unwrap();
    file.write_all(&bytes).unwrap();
    file.finish().map(|_| place.path("backup"))
}

/// A new cluster with the groups of a backup.
async fn restored(file: PathBuf) -> Fleet<Lines> {
    let [fleet] = fleets(&Place::new()).await;
    fleet.restore(file).await.unwrap();
    fleet
}

fn cause_of<T: std::fmt::Debug>(result: Result<T, BackupError>) -> String {
    match result {
        Err(BackupError::Incomplete { cause }) => cause,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(crate = "world")]
async fn a_group_that_is_created_from_a_state_during_the_backup_is_awaited() {
    let place = Place::new();
    let [fleet] = fleets(&place).await;
    create(&fleet, 1, &[1]).await;
    world::machine().set_sync_time(place.dir(1).join("groups"), Duration::from_millis(300));
    let state = GroupSnapshot::at(&Lines(vec!["moved".to_owned()]), 0).unwrap();
    let backup = async {
        unhealthy(&fleet, 2, |problem| *problem == HealthProblem::NoReplica).await;
        fleet.backup_to(place.path("backup")).await.unwrap();
    };
    tokio::join!(fleet.create_from(2, Placement::voters([1]), state), backup).0.unwrap();
    assert_eq!(lines(&restored(place.path("backup")).await, 2).await, ["moved"]);
}

#[tokio::test(crate = "world")]
async fn a_removal_during_a_backup_fails_it_only_if_data_may_be_lost() {
    let place = Place::new();
    let [fleet] = fleets(&place).await;
    for group in 1..=5 {
        create(&fleet, group, &[1]).await;
    }
    let merge = async |source: GroupId, target: GroupId| {
        write(&fleet, target, source).await;
        fleet.remove(source).await.unwrap();
    };
    let other = restored(backup_around(&fleet, &place, 1, merge(4, 5)).await.unwrap()).await;
    assert_eq!((other.groups(), lines(&other, 5).await), (vec![1, 2, 3, 5], vec!["5".into(), "4".into()]));

    let cause = cause_of(backup_around(&fleet, &place, 1, merge(5, 1)).await);
    assert!(cause.contains("group 5: it was removed during the backup, and group 1"), "{cause}");

    let renew = async |group: GroupId| {
        fleet.remove(group).await.unwrap();
        create(&fleet, group, &[1]).await;
        write(&fleet, group, "new").await;
    };
    let other = restored(backup_around(&fleet, &place, 1, renew(3)).await.unwrap()).await;
    assert_eq!(lines(&other, 3).await, ["3", "new"]);
    let cause = cause_of(backup_around(&fleet, &place, 1, renew(1)).await);
    assert!(cause.contains("group 1: it was removed and created again"), "{cause}");
}

#[tokio::test(crate = "world")]
async fn a_backup_ends_during_steady_creation() {
    let place = Place::new();
    let [fleet] = fleets(&place).await;
    let creation = async {
        for group in 1..u64::MAX {
            create(&fleet, group, &[1]).await;
        }
    };
    let backups = async {
        for _ in 0..3 {
            World::pass(Duration::from_millis(53)).await;
            fleet.backup_to(place.path("backup")).await.unwrap();
        }
    };
    tokio::select! { biased; () = creation => {}, () = backups => {} }
    assert!(restored(place.path("backup")).await.groups().len() > 5);
}

#[tokio::test(crate = "world")]
async fn a_backup_fails_if_a_chain_of_splits_stays_ahead_of_it() {
    let place = Place::new();
    let [fleet] = fleets(&place).await;
    create(&fleet, 0, &[1]).await;
    let (mut stream, mut file) =
        (fleet.backup().await.unwrap(), BackupFile::create(place.path("b")).unwrap());
    let mut newest = 0;
    while let Some(piece) = stream.next().await {
        file.write_all(&piece).unwrap();
        if piece.windows(8).any(|part| part == b"{\"group\"") {
            newest += 1;
            create(&fleet, newest, &[1]).await;
        }
    }
    let cause = cause_of(file.finish());
    assert!(cause.contains(&format!("group {newest}: groups are created faster")), "{cause}");
}

#[tokio::test(crate = "world")]
async fn all_unreadable_groups_are_named_after_one_timeout_and_the_others_are_saved() {
    let place = Place::for_long_waits();
    let [a, _b, c] = fleets(&place).await;
    let voters: [&[NodeId]; 4] = [&[1, 2, 3], &[2, 3], &[2, 3, 1], &[3]];
    join_all((0..60).map(|group| create(&a, group, voters[group as usize % 4]))).await;
    let file = place.path("backup");
    let complete = a.partial_backup_to(&file).await.unwrap();
    assert_eq!((&complete.file, complete.missing.len()), (&file, 0));
    hasty(&a).group(0).propose("panic".to_owned()).await.unwrap_err();
    c.abort().await;

    let (timeout, began) = (Duration::from_secs(5), Instant::now());
    let cause = cause_of(a.with_timeout(timeout).backup_to(&file).await);
    assert!(began.elapsed() < timeout * 4, "{:?} of virtual time", began.elapsed());
    let missing: Vec<GroupId> = (0..60).filter(|group| group % 2 == 1 || *group == 0).collect();
    let named = missing.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    assert!(cause.starts_with(&format!("missing groups: 31 ({named}); group ")), "{cause}");

    let partial = a.with_timeout(timeout).partial_backup_to(&file).await.unwrap();
    assert_eq!((&partial.file, &partial.missing), (&place.path("backup.partial"), &missing));
    assert_eq!(BackupInfo::read(&file), Ok(complete.info));
    assert!(cause_of(BackupInfo::read(&partial.file)).contains(&named));
    let [other] = fleets(&Place::for_long_waits()).await;
    let restored = other.restore(&partial.file).await.unwrap();
    assert_eq!((restored.created, restored.missing), (29, missing));
    assert_eq!(lines(&other, 58).await, ["58"]);
}

/// Group 7 has the voters 1, 4 and 5. Node 1 leads, and has stored `last` when the others are lost.
async fn lose_quorum_before(place: &Place, last: impl AsyncFnOnce(&Fleet<Lines>)) -> [Fleet<Lines>; 3] {
    let [a, b, c, d, e] = fleets(place).await;
    create_led(&a, 7, &[1, 4, 5], &["applied"]).await;
    replica(&a, 7, |status| status.leader == Some(1)).await;
    tokio::join!(d.abort(), e.abort());
    last(&hasty(&a)).await;
    remove_lost(&a, 4).await;
    remove_lost(&a, 5).await;
    [a, b, c]
}

#[tokio::test(crate = "world")]
async fn a_recovery_keeps_unapplied_entries_up_to_one_that_cannot_be_applied() {
    for (stored, through, truncated) in
        [(&["stored"][..], 1, vec![]), (&["stored", "panic", "later"], 0, vec![7])]
    {
        let place = Place::new();
        let store = async |a: &Fleet<Lines>| {
            let proposed = stored.iter().map(async |line| a.group(7).propose(line.to_string()).await);
            assert!(join_all(proposed).await.iter().all(Result::is_err));
        };
        let all = lose_quorum_before(&place, store).await;
        let recovered = all[through].recover(place.path("survivors")).await.unwrap();
        assert_eq!((recovered.created, recovered.truncated), (1, truncated));
        assert_eq!(lines(&all[through], 7).await, ["applied", "stored"]);
    }
}

#[tokio::test(crate = "world")]
async fn a_group_whose_removal_had_begun_is_named_and_not_recovered() {
    let place = Place::new();
    let [a, _b, _c] = lose_quorum_before(&place, async |a| drop(a.remove(7).await.unwrap_err())).await;
    let recovered = a.recover(place.path("survivors")).await.unwrap();
    assert_eq!((recovered.created, recovered.sealed), (0, vec![7]));
}

#[tokio::test(crate = "world")]
async fn a_failed_replica_is_recovered_only_without_a_quorum_that_could_restart() {
    let place = Place::new();
    let [a, b, c] = fleets(&place).await;
    for (group, voters) in [(1, &[1, 2, 3][..]), (2, &[2, 3])] {
        create(&a, group, voters).await;
    }
    a.place(2, Placement::voters([2, 3]).preferring(2)).await.unwrap();
    replica(&b, 2, |status| status.leader == Some(2)).await;
    for group in [1, 2] {
        hasty(&a).group(group).propose("panic".to_owned()).await.unwrap_err();
    }
    unhealthy(&b, 2, |problem| matches!(problem, HealthProblem::Failed { .. })).await;
    c.abort().await;
    assert_eq!(a.recover(place.path("early")).await.unwrap(), Default::default());
    remove_lost(&a, 3).await;
    let recovered = a.recover(place.path("survivors")).await.unwrap();
    assert_eq!((recovered.created, recovered.truncated), (1, vec![2]));
    assert_eq!(lines(&a, 2).await, ["2"]);
}

/// Three nodes with the group 7, whose log is purged, and its lines.
async fn with_snapshots(place: &Place, voters: &[NodeId]) -> ([Fleet<Lines>; 3], Vec<String>) {
    let all =
        fleets_with(place, Limits::default(), |builder| builder.snapshot_every(10).snapshot_keep(0)).await;
    create(&all[0], 7, voters).await;
    write_all(&all[0], 7, 0..14).await;
    pass(1).await;
    let written = lines(&all[0], 7).await;
    (all, written)
}

#[tokio::test(crate = "world")]
async fn the_state_of_a_running_survivor_replaces_its_damaged_snapshot() {
    let place = Place::new();
    let ([a, _b, c], written) = with_snapshots(&place, &[1, 3]).await;
    lose(&a, &c).await;
    assert!(rot_snapshots(&place, 1) > 0);
    assert_eq!(a.recover(place.path("survivors")).await.unwrap().truncated, [0; 0]);
    assert_eq!(lines(&a, 7).await, written);
}

#[tokio::test(crate = "world")]
async fn a_group_whose_majority_is_damaged_is_recovered_without_a_removal() {
    let place = Place::new();
    let ([a, b, c], written) = with_snapshots(&place, &[1, 2, 3]).await;
    tokio::join!(b.abort(), c.abort());
    [2, 3].into_iter().for_each(|node| assert!(rot_snapshots(&place, node) > 0));
    let (b, _c) = tokio::join!(start(place.builder(2)), start(place.builder(3)));
    pass(10).await;
    assert_eq!(b.recover(place.path("survivors")).await.unwrap().created, 1);
    assert_eq!(lines(&a, 7).await, written);
}

#[tokio::test(crate = "world")]
async fn a_survivor_with_a_damaged_log_is_recovered_up_to_the_damage() {
    // With one damaged entry, and with nothing but the snapshot.
    for has_log in [true, false] {
        let place = Place::new();
        let ([a, b, c], written) = with_snapshots(&place, &[1, 3]).await;
        write_all(&a, 7, ["unreadable", "after it"]).await;
        lose(&a, &c).await;
        a.shutdown().await;
        change_segments(&place, 1, "groups", b"unreadable", |bytes, at| {
            if has_log { bytes[at] ^= 1 } else { bytes[..at].fill(0xff) }
        });
        let _a = start(place.builder(1)).await;
        pass(10).await;
        let recovered = b.recover(place.path("survivors")).await.unwrap();
        assert_eq!((recovered.created, recovered.truncated), (1, vec![7]), "{has_log}");
        let kept = lines(&b, 7).await;
        assert!(
            if has_log { kept == written } else { kept.len() > 5 && written.starts_with(&kept) },
            "{kept:?}"
        );
    }
}

#[tokio::test(crate = "world")]
async fn a_recovery_that_cannot_create_a_group_keeps_its_survivor() {
    let place = Place::new();
    world::machine().mount(place.dir(1)).unwrap();
    world::machine().disk(place.dir(1)).set_capacity(Some(8 << 20));
    let [one, two, _three, four] = large_fleets(&place).await;

    two.create_from(7, Placement::voters([2, 4]), large(4)).await.unwrap();
    lose(&one, &four).await;
    let error = one.recover(place.path("survivors")).await.unwrap_err().to_string();
    assert!(error.contains("disk space"), "{error}");
    assert_eq!(two.group(7).read_stale(|state| state.0).await, Ok(4));
    assert_eq!(two.restore(place.path("survivors")).await.unwrap().created, 1);
}

#[tokio::test(crate = "world")]
async fn lost_groups_are_restored_alone_and_not_on_members_that_are_down() {
    let place = Place::new();
    let [one, _two, _three, four, five] = fleets(&place).await;
    for (group, node) in [(1, 1), (6, 4), (7, 4), (8, 4), (9, 4)] {
        create(&one, group, &[node]).await;
    }
    one.backup_to(place.path("backup")).await.unwrap();
    one.remove(1).await.unwrap();
    tokio::join!(four.abort(), five.abort());
    pass(3).await;
    one.node().force_remove(4).await.unwrap();
    let lost = one.recover(place.path("survivors")).await.unwrap().lost;
    for group in &lost {
        one.abandon(*group).await.unwrap();
    }
    one.restore_only(place.path("backup"), &lost.into_iter().collect()).await.unwrap();
    assert_eq!(one.groups(), [6, 7, 8, 9]);
    for group in 6..=9 {
        assert_eq!(write(&one, group, "later").await, 2);
    }
}

#[tokio::test(crate = "world")]
async fn a_backup_fails_if_two_merges_in_a_row_may_have_taken_data_past_it() {
    let place = Place::new();
    let [fleet] = fleets(&place).await;
    for group in 1..=9 {
        create(&fleet, group, &[1]).await;
    }
    let (mut stream, mut bytes) = (fleet.backup().await.unwrap(), Vec::new());
    for (stalls_after, source, target) in [(1, 4, 1), (6, 1, 5)] {
        while !String::from_utf8_lossy(&bytes).contains(&format!("{{\"group\":{{\"id\":{stalls_after},")) {
            bytes.extend(stream.next().await.unwrap());
        }
        World::pass(Duration::from_millis(100)).await;
        write_all(&fleet, target, lines(&fleet, source).await).await;
        fleet.remove(source).await.unwrap();
    }
    bytes.extend(stream.collect::<Vec<_>>().await.concat());
    let mut file = BackupFile::create(place.path("backup")).unwrap();
    file.write_all(&bytes).unwrap();
    assert!(cause_of(file.finish()).contains("removed during the backup"));
}

#[tokio::test(crate = "world")]
async fn a_restore_is_completed_after_its_node_was_lost_and_replaced() {
    let (first, place) = (Place::new(), Place::new());
    let [old, _b, _c] = fleets(&first).await;
    create(&old, 7, &[1, 2, 3]).await;
    old.backup_to(first.path("backup")).await.unwrap();
    let [a, _b, c, _d] = fleets(&place).await;
    tokio::select! {
        result = c.restore(first.path("backup")) => panic!("{result:?}"),
        () = until(|| a.placement(7).is_some()) => {}
    }
    lose(&a, &c).await;
    repeat(async || a.node().replace(3, 4).await, Result::is_ok).await.unwrap();
    // The cluster cannot know that node 3 had stored nothing, and accepted no command.
    let refusal = a.restore(first.path("backup")).await.unwrap_err().to_string();
    assert!(refusal.contains("`group remove 7 --abandon`"), "{refusal}");
    a.abandon(7).await.unwrap();
    let restored = a.restore(first.path("backup")).await;
    let read = a.with_timeout(Duration::from_secs(10)).group(7).read(|lines| lines.0.clone()).await;
    assert_eq!(read, Ok(vec!["7".to_owned()]), "{restored:?}");
}

#[tokio::test(crate = "world")]
async fn a_failed_read_fails_a_recovery_instead_of_giving_the_survivor_up() {
    let place = Place::new();
    world::machine().mount(place.dir(1)).unwrap();
    let [a, _b, c] = fleets_with(&place, Limits::default(), |it| it.snapshot_every(4).snapshot_keep(0)).await;
    create(&a, 7, &[1, 3]).await;
    // The leader applies the command that panics first, and then tells no follower of its commit.
    a.place(7, Placement::voters([1, 3]).preferring(1)).await.unwrap();
    replica(&a, 7, |status| status.leader == Some(1)).await;
    write_all(&a, 7, ["in the snapshot"; 6]).await;
    pass(1).await;
    hasty(&a).group(7).propose("panic".to_owned()).await.unwrap_err();
    unhealthy(&a, 7, |problem| matches!(problem, HealthProblem::Failed { .. })).await;
    lose(&a, &c).await;
    let disk = world::machine().disk(place.dir(1));
    let (name, _) = find(&place, 1, ".snap", "in the snapshot").unwrap();
    disk.fail_reads(&name, 0..1, u64::MAX);
    assert!(cause_of(a.recover(place.path("survivors")).await).contains("group 7"));
    disk.heal();
    assert_eq!(a.recover(place.path("survivors")).await.unwrap().created, 1);
    assert_eq!(lines(&a, 7).await.len(), 7);
}

/// Starts a node whose states take `time` for one step. Only node 1 votes in the catalog.
async fn slow_in(place: &Place, id: NodeId, slow: Step, time: Duration) -> Fleet<HookedSum> {
    let hook = move |step, number| {
        if step == slow {
            World::compute(time);
        }
        Ok(number)
    };
    let builder = place.builder(id).verify_every(None);
    let builder = if id == 1 { builder.bootstrap() } else { builder.join_as_learner(place.addr(1)) };
    Fleet::start(builder, move |_| HookedSum::new(hook)).await.unwrap()
}

#[tokio::test(crate = "world")]
async fn a_state_that_is_slow_to_decode_is_created_and_recovered() {
    let place = Place::for_long_waits();
    let start =
        async |id, seconds| slow_in(&place, id, Step::ReadSnapshot, Duration::from_secs(seconds)).await;
    // Node 1 takes longer than its timeout, and node 2 longer than a query may be silent.
    let (one, two, three) = (start(1, 15).await, start(2, 51).await, start(3, 0).await);
    let one = one.with_timeout(Duration::from_secs(10));
    let state = GroupSnapshot::at(&HookedSum::plain(), 0).unwrap();
    one.create_from(7, Placement::voters([2, 3]), state).await.unwrap().propose(5).await.unwrap();
    lose(&one, &three).await;
    assert_eq!(one.recover(place.path("survivors")).await.unwrap().created, 1);
    assert_eq!(two.group(7).read(|state| state.sum).await, Ok(5));
}

#[tokio::test(crate = "world")]
async fn groups_are_read_in_parallel_and_a_split_loses_nothing() {
    let (place, encoding) = (Place::new(), Duration::from_millis(200));
    let one = slow_in(&place, 1, Step::WriteSnapshot, Duration::ZERO).await;
    let _two = slow_in(&place, 2, Step::WriteSnapshot, encoding).await;
    // Both are in one batch. The target is read at once, while the source waits behind other groups of node 2.
    let (source, target) = (39, 40);
    for group in 0..=target {
        let placement = Placement::voters([if group == target { 1 } else { 2 }]);
        one.create(group, placement).await.unwrap().propose(0).await.unwrap();
    }
    // The sums count the items that the target has stored, and those that the source has dropped.
    let split = async {
        loop {
            one.group(target).propose(1).await.unwrap();
            one.group(source).propose(1).await.unwrap();
            World::pass(encoding / 5).await;
        }
    };
    let began = Instant::now();
    tokio::select! {
        biased;
        () = split => {}
        saved = one.backup_to(place.path("backup")) => assert!(saved.is_ok(), "{saved:?}"),
    }
    assert!(began.elapsed() < encoding * 30, "{:?} of virtual time", began.elapsed());

    let other = slow_in(&Place::new(), 1, Step::WriteSnapshot, Duration::ZERO).await;
    assert_eq!(other.restore(place.path("backup")).await.unwrap().created, 41);
    let sum = async |group| other.group(group).read(|state| state.sum).await.unwrap();
    assert!((1..=sum(target).await).contains(&sum(source).await));
}

#[tokio::test(crate = "world")]
async fn a_group_with_a_hanging_disk_is_not_replaced_even_over_its_quota() {
    for writes in [0, 60] {
        let (place, mut limits) = (Place::for_long_waits(), Limits::default());
        limits.group_bytes = 20_000;
        let [one, _two, _three] = fleets_with(&place, limits, |builder| builder).await;
        one.create(1, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
        write(&one, 1, "saved").await;
        one.backup_to(place.path("backup")).await.unwrap();
        write(&one, 1, "later").await;
        for _ in 0..writes {
            _ = one.group(1).propose("x".repeat(1000)).await;
        }

        world::machine().set_sync_time(place.dir(3), Duration::from_secs(86_400));
        create(&one, 2, &[1]).await;
        eventually(async || one.survey().await.under_replicated(), |groups| *groups == 1).await;
        let options = fleet::RestoreOptions::default().only([1]).replace();
        let result = one.restore_with(place.path("backup"), options).await;
        assert!(lines(&one, 1).await.len() > 1, "after {writes} writes, the state is deleted: {result:?}");
        assert!(result.unwrap_err().to_string().contains("is unchanged"));
    }
}

#[tokio::test(crate = "world")]
async fn a_group_is_neither_replaced_nor_held_before_cluster_version_6() {
    let place = Place::new();
    let [one] = fleets_with(&place, fleet::Limits::default(), |builder| builder.hold_cluster_version()).await;
    create(&one, 1, &[1]).await;
    write(&one, 1, "saved").await;
    one.backup_to(place.path("backup")).await.unwrap();
    write(&one, 1, "later").await;

    let only = || fleet::RestoreOptions::default().only([1]);
    for options in [only().replace(), only().under_id(2).hold_timers()] {
        let error = one.restore_with(place.path("backup"), options).await.unwrap_err();
        assert!(error.to_string().contains("from cluster version 6"), "{error}");
    }
    assert_eq!(lines(&one, 1).await.last().unwrap(), "later");
}
