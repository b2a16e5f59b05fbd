//! States on disk that are damaged while their nodes run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_host::fs;
use quorate_node::{AlarmKind, ProposeError};

use crate::common::book::{OnDisk, add, cut_power, start, words};
use crate::common::{DEADLINE, Place, numbered, repeat, until, within, world};
use crate::on_disk::{cluster, state_of, with_short_logs};

fn alarm(node: &OnDisk) -> Option<String> {
    let alarms = node.status().alarms;
    alarms.into_iter().find(|alarm| alarm.kind == AlarmKind::DamagedState).map(|alarm| alarm.text)
}

fn rot(node: &OnDisk) {
    node.read_stale(|book| book.is_rotten.store(true, Ordering::Relaxed));
}

/// Damages a state, and lets a read find it.
fn read_rot(node: &OnDisk) {
    rot(node);
    node.read_stale(|book| book.has_found_rot.store(true, Ordering::Relaxed));
}

async fn replaced(node: &OnDisk) {
    until(|| !node.read_stale(|book| book.is_rotten.load(Ordering::Relaxed))).await;
    until(|| alarm(node).is_none()).await;
    assert_eq!(node.stop_reason(), None);
}

async fn lead(node: &OnDisk, id: u64) {
    repeat(async || node.transfer_leader(id).await, Result::is_ok).await.unwrap();
}

#[tokio::test(crate = "world")]
async fn a_leader_replaces_its_state_wherever_it_finds_damage() {
    let place = Place::new();
    let nodes = cluster(&place, 3).await;
    let (first, mut all) = (&nodes[0], BTreeSet::new());
    for finder in ["read", "command", "backup", "sync"] {
        lead(first, 1).await;
        all.append(&mut add(first, numbered(finder, 3)).await);
        rot(first);
        match finder {
            "read" => read_rot(first),
            "command" => all.append(&mut add(first, ["rotten".to_owned()]).await),
            "backup" => drop(within(first.backup_to(place.dir(0))).await.unwrap_err()),
            _ => {
                first.read_stale(|book| book.is_sync_rotten.store(true, Ordering::Relaxed));
                tokio::select! {
                    _ = first.snapshot() => {}
                    () = replaced(first) => {}
                }
            }
        }
        // Writes go on during the transfer, and no reader sees the state go back.
        let writing = add(&nodes[1], (0..30).map(|number| format!("{finder} later {number}")));
        let seen = std::cell::Cell::new(0);
        let reading = until(|| {
            let (count, is_rotten) =
                first.read_stale(|book| (book.words().len(), book.is_rotten.load(Ordering::Relaxed)));
            assert!(count >= seen.replace(count), "{finder}");
            !is_rotten
        });
        all.append(&mut tokio::join!(writing, reading).0);
        replaced(first).await;
        assert_eq!(words(first).await, all, "{finder}");
    }
    within(first.abort()).await;
    assert_eq!(words(&start(place.builder(1), &Arc::default()).await).await, all);
}

#[tokio::test(crate = "world")]
async fn a_member_is_added_although_the_state_of_the_leader_cannot_be_sent() {
    let place = Place::new();
    let all = with_short_logs(&place).await;
    let first = start(place.builder(1), &Arc::default()).await;
    // The state comes from a member that has it in memory.
    let _others = [place.restart(2).await, place.restart(3).await];
    lead(&first, 1).await;
    rot(&first);
    let fourth = start(place.builder(4).join(place.addr(1)), &Arc::default()).await;
    assert_eq!(words(&fourth).await, all);
    replaced(&first).await;
    assert_eq!(words(&first).await, all);
}

#[tokio::test(crate = "world")]
async fn a_damaged_majority_goes_on_and_is_repaired_when_an_intact_member_returns() {
    let place = Place::new();
    let nodes = cluster(&place, 3).await;
    let mut all = add(&nodes[0], numbered("w", 3)).await;
    within(nodes[2].abort()).await;
    nodes[..2].iter().for_each(read_rot);
    all.append(&mut add(&nodes[0], numbered("damaged", 10)).await);
    for node in &nodes[..2] {
        assert_eq!(words(node).await, all);
        until(|| alarm(node).is_some_and(|text| text.contains("a rotten page"))).await;
    }
    let _third = start(place.builder(3), &Arc::default()).await;
    for node in &nodes[..2] {
        replaced(node).await;
        assert_eq!(words(node).await, all);
    }
}

#[tokio::test(crate = "world")]
async fn the_only_state_is_kept_and_stays_readable() {
    for has_log_only in [false, true] {
        let place = Place::new();
        let node = cluster(&place, 1).await.remove(0);
        let mut small = None;
        if has_log_only {
            small = Some(start(place.builder(2).log_only().join(place.addr(1)), &Arc::default()).await);
            within(node.promote_within(2, DEADLINE)).await.unwrap();
        }
        fs::write(state_of(&place, 1).join("rotten"), "").unwrap();
        read_rot(&node);
        let all = add(&node, numbered("w", 3)).await;
        assert_eq!(words(&node).await, all);
        until(|| alarm(&node).is_some_and(|text| text.contains("restore a backup"))).await;

        let is_stuck = |node: &OnDisk| alarm(node).is_some_and(|text| text.contains("--skip-entry"));
        tokio::select! {
            result = node.propose("rotten".to_owned()) => panic!("{result:?}"),
            () = until(|| is_stuck(&node)) => {}
        }
        let refused = within(node.with_timeout(DEADLINE / 200).propose("later".to_owned())).await;
        assert!(matches!(refused, Err(ProposeError::NotAccepted(_))), "{refused:?}");
        within(node.abort()).await;
        // The acknowledged words are applied again, in one batch with the command that fails.
        cut_power(&state_of(&place, 1));
        let node = start(place.builder(1), &Arc::default()).await;
        until(|| is_stuck(&node)).await;
        until(|| node.read_stale(|book| book.words()) == all).await;
        assert_eq!(node.stop_reason(), None);

        let text = alarm(&node).unwrap();
        let entry = text.split("--skip-entry ").nth(1).unwrap().split(',').next().unwrap().parse().unwrap();
        within(node.abort()).await;
        if let Some(small) = &mut small {
            within(small.abort()).await;
            *small = start(place.builder(2).skip_entry(entry), &Arc::default()).await;
        }
        let node = start(place.builder(1).skip_entry(entry), &Arc::default()).await;
        assert_eq!(words(&node).await, all);
        add(&node, numbered("again", 1)).await;
    }
}
