//! A recovery merges the logs of damaged survivors, and names the groups that may have lost entries.

use super::*;

/// Starts nodes 1 and 2, of which `damaged` must notice its damage. Recovers group 7, and returns its lines.
async fn recovered_without_node_3(place: &Place, damaged: usize) -> (Vec<String>, fleet::Restored) {
    let (one, two) = tokio::join!(start(place.builder(1)), start(place.builder(2)));
    unhealthy([&one, &two][damaged - 1], 7, |problem| matches!(problem, HealthProblem::Damaged { .. })).await;
    remove_lost(&one, 3).await;
    pass(5).await;
    let recovered = one.recover(place.path("survivors")).await.unwrap();
    (lines(&one, 7).await, recovered)
}

#[tokio::test(crate = "world")]
async fn entries_behind_a_damaged_snapshot_continue_the_state_of_another_survivor() {
    let place = Place::new();
    let [one, two, three] =
        fleets_with(&place, Limits::default(), |builder| builder.snapshot_every(10).snapshot_keep(0)).await;
    create(&one, 7, [1, 2, 3]).await;
    write_all(&one, 7, 0..11).await;
    pass(1).await;
    two.abort().await;
    write(&one, 7, "on nodes 1 and 3").await;
    let written = lines(&one, 7).await;
    three.abort().await;
    one.shutdown().await;
    rot_snapshots(&place, 1);
    // The log still has the last line.
    change_segments(&place, 1, "groups", b"on nodes 1 and 3", |_, _| ());
    let (kept, recovered) = recovered_without_node_3(&place, 1).await;
    assert_eq!((&kept[..], recovered.truncated), (&written[..], vec![]));
}

#[tokio::test(crate = "world")]
async fn a_recovery_does_not_prefer_uncommitted_entries_to_acknowledged_ones() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    create_led(&one, 7, &[1, 2, 3], &["first", "rotten", "third", "fourth"]).await;
    pass(2).await;
    crash_with_uncommitted_entries(&one, [&two, &three]).await;
    let (two, three) = tokio::join!(start(place.builder(2)), start(place.builder(3)));
    write(&two, 7, "acknowledged").await;
    pass(1).await;
    three.abort().await;
    two.shutdown().await;
    rot(&place, 2, "groups", "rotten");
    let (kept, recovered) = recovered_without_node_3(&place, 2).await;
    assert_eq!(kept, ["first", "rotten", "third", "fourth", "acknowledged"], "{recovered:?}");
}

#[tokio::test(crate = "world")]
async fn the_file_of_a_recovery_does_not_replace_a_damaged_survivor_that_continues_it() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    create(&one, 7, [1, 2, 3]).await;
    write_all(&one, 7, ["rotten", "third", "fourth"]).await;
    pass(1).await;
    one.abort().await;
    write(&two, 7, "not on node 1").await;
    pass(1).await;
    three.abort().await;
    two.shutdown().await;
    rot(&place, 2, "groups", "rotten");
    let (one, recovered) = recover_node(&place, 1).await;
    write_survivors(&one, &place).await;
    let _two = rejoin(&place, &recovered, 0).await;
    pass(10).await;
    let fresh = one.untyped().salvage().await.unwrap().collect::<Vec<_>>().await.concat();
    assert!(String::from_utf8_lossy(&fresh).contains("not on node 1"), "not reached");
    let restored = one.restore(place.path("survivors")).await;
    one.recover(place.path("second")).await.unwrap();
    let kept = lines(&one, 7).await;
    assert!(kept.iter().any(|it| it == "not on node 1"), "{restored:?} {kept:?}");
}

#[tokio::test(crate = "world")]
async fn two_damaged_survivors_fill_all_gaps_of_each_other() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    create(&one, 7, [1, 2, 3]).await;
    for line in 10..30 {
        write(&one, 7, format!("line {line}")).await;
    }
    let written = lines(&one, 7).await;
    pass(1).await;
    three.abort().await;
    tokio::join!(one.shutdown(), two.shutdown());
    rot(&place, 1, "groups", "line 12");
    rot(&place, 2, "groups", "line 17");
    rot(&place, 1, "groups", "line 22");
    let (kept, recovered) = recovered_without_node_3(&place, 1).await;
    assert_eq!(kept, written, "{recovered:?}");
}

/// The groups that a recovery names as truncated. Only node 2 has the lines `later`, and `damage` gets the position of "rotten" in its
/// log. With `from_file`, the recovery continues from a file that was written before node 2 rejoined.
async fn truncated(later: &[&str], from_file: bool, damage: fn(&mut [u8], usize)) -> Vec<GroupId> {
    let place = Place::new();
    let (one, recovered) = node_2_is_ahead(&place, later).await;
    change_segments(&place, 2, "groups", b"rotten", damage);
    if from_file {
        write_survivors(&one, &place).await;
    }
    let _two = rejoin(&place, &recovered, 0).await;
    pass(10).await;
    let file = place.path("survivors");
    if from_file { one.restore(file).await } else { one.recover(file).await }.unwrap().truncated
}

#[tokio::test(crate = "world")]
async fn the_file_of_a_recovery_names_a_group_whose_newer_survivor_has_a_gap() {
    assert_eq!(truncated(&["rotten", "last copy", "very last"], true, |bytes, at| bytes[at] ^= 1).await, [7]);
}

#[tokio::test(crate = "world")]
async fn the_file_of_a_recovery_names_a_group_whose_later_survivor_has_lost_its_last_entry() {
    assert!(truncated(&["rotten"], true, |bytes, at| bytes[at] ^= 1).await.contains(&7));
}

#[tokio::test(crate = "world")]
async fn a_recovery_names_a_group_whose_survivor_has_lost_its_last_entry() {
    assert!(truncated(&["rotten"], false, |bytes, at| bytes[at] ^= 1).await.contains(&7));
}

#[tokio::test(crate = "world")]
async fn a_recovery_names_a_group_whose_survivor_has_lost_all_its_records() {
    assert!(truncated(&["rotten"], false, |bytes, at| bytes[64..at + 6].fill(0)).await.contains(&7));
}

#[tokio::test(crate = "world")]
async fn a_gap_at_the_end_of_a_term_is_filled_from_another_survivor() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    create_led(&one, 7, &[1, 2, 3], &["first", "rotten"]).await;
    pass(2).await;
    one.abort().await;
    write_all(&two, 7, ["third", "fourth"]).await;
    pass(1).await;
    three.abort().await;
    two.shutdown().await;
    rot(&place, 2, "groups", "rotten");
    let (kept, recovered) = recovered_without_node_3(&place, 2).await;
    assert_eq!(kept, ["first", "rotten", "third", "fourth"], "{recovered:?}");
}

#[tokio::test(crate = "world")]
async fn a_recovery_names_a_group_whose_survivor_of_a_later_term_has_only_a_damaged_snapshot() {
    for count in 1..=3 {
        let place = Place::for_long_waits();
        let [one, two, three] =
            fleets_with(&place, Limits::default(), |it| it.snapshot_every(5).snapshot_keep(0)).await;
        create_led(&one, 7, &[1, 2, 3], &["first"]).await;
        pass(2).await;
        crash_with_uncommitted_entries(&one, [&two, &three]).await;
        let with = |node| start(place.builder(node).snapshot_every(5).snapshot_keep(0));
        let (two, three) = tokio::join!(with(2), with(3));
        for _ in 0..count {
            write(&two, 7, "acknowledged").await;
            pass(1).await;
        }
        pass(3).await;
        three.abort().await;
        two.shutdown().await;
        rot_snapshots(&place, 2);
        let (one, two) = tokio::join!(with(1), with(2));
        remove_lost(&one, 3).await;
        pass(5).await;
        let restored = one.recover(place.path("survivors")).await.unwrap();
        let kept = lines(&one, 7).await;
        let is_kept = kept.iter().any(|it| it == "acknowledged");
        assert!(is_kept || !restored.truncated.is_empty(), "{count}: {restored:?} {kept:?}");
        tokio::join!(one.abort(), two.abort());
    }
}
