//! An operator skips a command that stops the replicas of a group.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_node::fleet::{Fleet, GroupEntryId, GroupId, HealthProblem, Placement};
use quorate_node::{Builder, ConfigError, EntryId, StartError, StopReason};

use crate::common::fleet::{Lines, fails, fleets, fleets_with, lines, replica, start, write};
use crate::common::recovery::pass;
use crate::common::{Place, refused, within, world};

/// Creates a group that node 1 leads, stops it, and returns the entry that its failure names.
async fn poison(one: &Fleet<Lines>, group: GroupId, placement: Placement) -> GroupEntryId {
    one.create(group, placement.preferring(1)).await.unwrap();
    write(one, group, "before").await;
    // Too short for a retry at the next leader.
    assert!(
        one.with_timeout(Duration::from_millis(200)).group(group).propose("panic".to_owned()).await.is_err()
    );
    named(one, group).await
}

async fn named(fleet: &Fleet<Lines>, group: GroupId) -> GroupEntryId {
    let status =
        replica(fleet, group, |status| matches!(status.illness, Some(HealthProblem::Failed { .. }))).await;
    let text = status.illness.unwrap().to_string();
    text.split_once("--skip-entry ").unwrap().1.split_once(')').unwrap().0.parse().unwrap()
}

async fn restart(place: &Place, all: &[Fleet<Lines>], skipped: &[GroupEntryId]) -> Vec<Fleet<Lines>> {
    join_all(all.iter().map(Fleet::abort)).await;
    let builder = |id| skipped.iter().copied().fold(place.builder(id), Builder::skip_group_entry);
    join_all((1..=all.len() as u64).map(|id| start(builder(id)))).await
}

#[tokio::test(crate = "world")]
async fn a_skipped_entry_stays_blank_after_restarts_and_on_new_members() {
    let place = Place::new();
    let all = fleets::<3>(&place).await;
    let entry = poison(&all[0], 7, Placement::voters([1, 2])).await;
    let all = restart(&place, &all, &[]).await;
    assert_eq!(named(&all[0], 7).await, entry);

    let all = restart(&place, &all, &[entry, entry]).await;
    assert_eq!(write(&all[2], 7, "after").await, 2);
    pass(3).await;
    let mut all = restart(&place, &all, &[]).await;
    assert_eq!(lines(&all[1], 7).await, ["before", "after"]);

    // A new member has the same options as the others, and no replica that shows the first skip.
    all.push(start(place.builder(4).join(place.addr(1)).skip_group_entry(entry)).await);
    let second = poison(&all[0], 2, Placement::voters([1])).await;
    let all = restart(&place, &all, &[second, entry]).await;
    pass(3).await;
    all[0].place(7, Placement::voters([3, 4])).await.unwrap();
    assert_eq!(lines(&all[3], 7).await, ["before", "after"]);
    assert_eq!(write(&all[3], 2, "after").await, 2);
}

#[tokio::test(crate = "world")]
async fn a_later_group_with_the_same_id_skips_nothing() {
    let place = Place::new();
    let all = fleets::<1>(&place).await;
    let old = poison(&all[0], 7, Placement::voters([1])).await;
    let all = restart(&place, &all, &[old]).await;
    all[0].remove(7).await.unwrap();
    let new = poison(&all[0], 7, Placement::voters([1])).await;
    assert_eq!(new.entry.index, old.entry.index);
    // Not even if the checksums are equal.
    let all = restart(&place, &all, &[old, GroupEntryId { entry: new.entry, ..old }]).await;
    assert_eq!(named(&all[0], 7).await, new);
}

#[tokio::test(crate = "world")]
async fn a_mistaken_skip_is_refused_or_can_be_taken_back() {
    let place = Place::new();
    let [one, _two, three] = fleets(&place).await;
    let entry = poison(&one, 7, Placement::voters([1])).await;
    one.shutdown().await;
    let mistyped = GroupEntryId { entry: EntryId { checksum: 1, ..entry.entry }, ..entry };
    let builder = place.builder(1).skip_group_entry(mistyped);
    fails!(Fleet::start(builder, |_| Lines::default()), StartError::OtherEntry { .. });
    let _one = start(place.builder(1)).await;

    three.shutdown().await;
    let alone = start(place.builder(3).skip_group_entry(entry)).await;
    assert!(matches!(within(alone.stopped()).await, StopReason::SkipsAlone { .. }));
    start(place.builder(3)).await.create(8, Placement::voters([3])).await.unwrap();

    let error = refused(place.builder(5).bootstrap().skip_group_entry(entry)).await;
    assert_eq!(error, ConfigError::EntryId { text: entry.to_string() }.into());
}

#[tokio::test(crate = "world")]
async fn a_node_whose_snapshot_has_the_entry_does_not_skip_it() {
    let place = Place::new();
    let all = fleets_with::<1>(&place, Default::default(), |builder| builder.snapshot_every(2)).await;
    all[0].create(7, Placement::voters([1])).await.unwrap();
    write(&all[0], 7, "applied").await;
    let generation = replica(&all[0], 7, |status| status.snapshot_bytes > 0).await.generation;
    let entry = GroupEntryId { group: 7, generation, entry: EntryId { index: 1, checksum: 1 } };
    let again = restart(&place, &all, &[entry]).await;
    assert_eq!(again[0].node().cluster_id(), all[0].node().cluster_id());
    assert_eq!(lines(&again[0], 7).await, ["applied"]);
}
