//! A recovery merges the logs of damaged survivors, and names the groups that may have lost entries.

use futures_util::StreamExt as _;
use quorate_host::fs;
use quorate_node::fleet::{HealthProblem, Limits, Placement};

use crate::common::fleet::{fleets, fleets_with, lines, start, unhealthy, write};
use crate::common::recovery::{
    crash_with_uncommitted_entries, create, node_2_is_ahead, pass, recover_node, rejoin, remove_lost, rot,
    rot_snapshots, write_survivors,
};
use crate::common::{Place, world};

#[tokio::test(crate = "world")]
async fn entries_behind_a_damaged_snapshot_continue_the_state_of_another_survivor() {
    let place = Place::new();
    let [one, two, three] =
        fleets_with(&place, Limits::default(), |builder| builder.snapshot_every(10).snapshot_keep(0)).await;
    create(&one, 7, [1, 2, 3]).await;
    for line in 0..11 {
        write(&one, 7, line).await;
    }
    pass(1).await;
    two.abort().await;
    write(&one, 7, "on nodes 1 and 3").await;
    let written = lines(&one, 7).await;
    three.abort().await;
    one.shutdown().await;
    let files = fs::list(place.dir(1).join("groups")).unwrap();
    rot_snapshots(&place, 1);
    let in_log = |file: &std::path::Path| {
        String::from_utf8_lossy(&fs::read(file).unwrap()).contains("on nodes 1 and 3")
    };
    assert!(files.iter().any(|file| file.name().ends_with(".seg") && in_log(&file.path)));
    let (one, _two) = tokio::join!(start(place.builder(1)), start(place.builder(2)));
    unhealthy(&one, 7, |problem| matches!(problem, HealthProblem::Damaged { .. })).await;
    remove_lost(&one, 3).await;
    pass(5).await;
    let recovered = one.recover(place.path("survivors")).await.unwrap();
    let kept = lines(&one, 7).await;
    assert_eq!((&kept[..], recovered.truncated), (&written[..], vec![]));
}

#[tokio::test(crate = "world")]
async fn a_recovery_does_not_prefer_uncommitted_entries_to_acknowledged_ones() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    one.create(7, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
    for line in ["first", "rotten", "third", "fourth"] {
        write(&one, 7, line).await;
    }
    pass(2).await;
    crash_with_uncommitted_entries(&one, [&two, &three]).await;
    let (two, three) = tokio::join!(start(place.builder(2)), start(place.builder(3)));
    write(&two, 7, "acknowledged").await;
    pass(1).await;
    three.abort().await;
    two.shutdown().await;
    rot(&place, 2, "groups", "rotten");
    let (one, two) = tokio::join!(start(place.builder(1)), start(place.builder(2)));
    unhealthy(&two, 7, |problem| matches!(problem, HealthProblem::Damaged { .. })).await;
    remove_lost(&one, 3).await;
    pass(5).await;
    let recovered = one.recover(place.path("survivors")).await.unwrap();
    let kept = lines(&one, 7).await;
    assert_eq!(kept, ["first", "rotten", "third", "fourth", "acknowledged"], "{recovered:?}");
}

#[tokio::test(crate = "world")]
async fn the_file_of_a_recovery_does_not_replace_a_damaged_survivor_that_continues_it() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    create(&one, 7, [1, 2, 3]).await;
    for line in ["rotten", "third", "fourth"] {
        write(&one, 7, line).await;
    }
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
    let (one, _two) = tokio::join!(start(place.builder(1)), start(place.builder(2)));
    remove_lost(&one, 3).await;
    pass(5).await;
    let recovered = one.recover(place.path("survivors")).await.unwrap();
    assert_eq!(lines(&one, 7).await, written, "{recovered:?}");
}

#[tokio::test(crate = "world")]
async fn the_file_of_a_recovery_names_a_group_whose_newer_survivor_has_a_gap() {
    let place = Place::new();
    let (one, recovered) = node_2_is_ahead(&place, &["rotten", "last copy", "very last"]).await;
    rot(&place, 2, "groups", "rotten");
    write_survivors(&one, &place).await;
    let _two = rejoin(&place, &recovered, 0).await;
    pass(10).await;
    let restored = one.restore(place.path("survivors")).await;
    assert_eq!(restored.unwrap().truncated, [7]);
}

#[tokio::test(crate = "world")]
async fn a_recovery_names_a_group_whose_survivor_has_lost_its_last_entry() {
    let place = Place::new();
    let (one, recovered) = node_2_is_ahead(&place, &["rotten"]).await;
    rot(&place, 2, "groups", "rotten");
    let _two = rejoin(&place, &recovered, 0).await;
    pass(10).await;
    let restored = one.recover(place.path("survivors")).await.unwrap();
    assert!(restored.truncated.contains(&7), "{restored:?} {:?}", lines(&one, 7).await);
}

#[tokio::test(crate = "world")]
async fn a_gap_at_the_end_of_a_term_is_filled_from_another_survivor() {
    let place = Place::new();
    let [one, two, three] = fleets(&place).await;
    one.create(7, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
    for line in ["first", "rotten"] {
        write(&one, 7, line).await;
    }
    pass(2).await;
    one.abort().await;
    for line in ["third", "fourth"] {
        write(&two, 7, line).await;
    }
    pass(1).await;
    three.abort().await;
    two.shutdown().await;
    rot(&place, 2, "groups", "rotten");
    let (one, _two) = tokio::join!(start(place.builder(1)), start(place.builder(2)));
    remove_lost(&one, 3).await;
    pass(5).await;
    let recovered = one.recover(place.path("survivors")).await.unwrap();
    assert_eq!(lines(&one, 7).await, ["first", "rotten", "third", "fourth"], "{recovered:?}");
}

#[tokio::test(crate = "world")]
async fn the_file_of_a_recovery_names_a_group_whose_later_survivor_has_lost_its_last_entry() {
    let place = Place::new();
    let (one, recovered) = node_2_is_ahead(&place, &["rotten"]).await;
    rot(&place, 2, "groups", "rotten");
    write_survivors(&one, &place).await;
    let _two = rejoin(&place, &recovered, 0).await;
    pass(10).await;
    let restored = one.restore(place.path("survivors")).await.unwrap();
    assert!(restored.truncated.contains(&7), "{restored:?} {:?}", lines(&one, 7).await);
}

#[tokio::test(crate = "world")]
async fn a_recovery_names_a_group_whose_survivor_has_lost_all_its_records() {
    let place = Place::new();
    let (one, recovered) = node_2_is_ahead(&place, &["rotten"]).await;
    let mut count = 0;
    for file in fs::list(place.dir(2).join("groups")).unwrap().iter().filter(|it| it.name().ends_with(".seg"))
    {
        let mut bytes = fs::read(&file.path).unwrap();
        if let Some(at) = bytes.windows(6).position(|part| part == b"rotten") {
            bytes[64..at + 6].fill(0);
            fs::write(&file.path, &bytes).unwrap();
            count += 1;
        }
    }
    assert!(count > 0, "not reached");
    let two = rejoin(&place, &recovered, 0).await;
    pass(10).await;
    let unhealthy = two.status().await.unwrap().ill;
    let restored = one.recover(place.path("survivors")).await.unwrap();
    assert!(restored.truncated.contains(&7), "{restored:?} {:?} {unhealthy:?}", lines(&one, 7).await);
}

#[tokio::test(crate = "world")]
async fn a_recovery_names_a_group_whose_survivor_of_a_later_term_has_only_a_damaged_snapshot() {
    let mut silent = Vec::new();
    for count in 1..=3 {
        let place = Place::new();
        let [one, two, three] =
            fleets_with(&place, Limits::default(), |it| it.snapshot_every(5).snapshot_keep(0)).await;
        one.create(7, Placement::voters([1, 2, 3]).preferring(1)).await.unwrap();
        write(&one, 7, "first").await;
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
        if !kept.iter().any(|it| it == "acknowledged") && restored.truncated.is_empty() {
            silent.push(format!("{count}: {restored:?} {kept:?}"));
        }
        tokio::join!(one.abort(), two.abort());
    }
    assert!(silent.is_empty(), "{silent:#?}");
}
