//! Members whose data is damaged fetch it again from the others, and never let an acknowledged command get lost.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_host::fs;
use quorate_node::recovery::{RecoverError, recover};
use quorate_node::{AlarmKind, Node, ProposeError, StartError};

use crate::common::{DEADLINE, Place, Words, add, numbered, refused, repeat, until, within, words, world};

const BLOCK: usize = 4096;
const ZEROES: &[u8] = &[0; BLOCK];

/// The blocks of all files in a directory that hold anything, by file and number.
fn blocks(dir: &Path) -> Vec<(PathBuf, usize)> {
    let mut found = Vec::new();
    for path in fs::list(dir).unwrap().into_iter().map(|entry| entry.path) {
        if fs::is_dir(&path) {
            found.extend(blocks(&path));
            continue;
        }
        let bytes = fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let used = bytes.chunks(BLOCK).enumerate().filter(|(_, block)| !ZEROES.starts_with(block));
        found.extend(used.map(|(number, _)| (path.clone(), number)));
    }
    found.sort();
    found
}

fn damage(path: &Path, block: usize, change: fn(u8) -> u8) {
    let mut bytes = fs::read(path).unwrap();
    bytes.chunks_mut(BLOCK).nth(block).unwrap().iter_mut().for_each(|byte| *byte = change(*byte));
    fs::write(path, bytes).unwrap();
}

/// Damages the first block of entries in the log of a stopped node.
fn damage_log(place: &Place, id: u64) {
    damage(&place.dir(id).join("log/log-0000000000000001.seg"), 1, |byte| !byte);
}

/// Waits until a node votes again after a repair.
async fn whole(node: &Node<Words>) {
    until(|| !is_repairing(node)).await;
}

#[tokio::test(crate = "world")]
async fn each_damaged_block_of_a_member_is_repaired_without_an_operator() {
    let place = Place::new();
    let with = |builder: quorate_node::Builder| builder.snapshot_every(40).snapshot_keep(10);
    let mut nodes = place.cluster_of(3, with).await;
    within(nodes[0].transfer_leader(1)).await.unwrap();
    let mut all = add(&nodes[0], numbered("a long word that fills blocks ", 100)).await;
    assert_eq!(words(&nodes[2]).await, all);
    let mut done = BTreeSet::new();
    for change in [|byte: u8| !byte, |_| 0] {
        loop {
            within(nodes[2].abort()).await;
            // The numbers of snapshots begin at 1 again.
            let kind = |path: &Path| {
                let name = path.file_name().unwrap().to_str().unwrap().to_owned();
                if name.starts_with("snapshot") { "snapshot".to_owned() } else { name }
            };
            let left = blocks(&place.dir(3));
            let next = left.into_iter().find(|(path, block)| done.insert((kind(path), *block, change(1))));
            let Some((path, block)) = next else { break };
            damage(&path, block, change);
            nodes[2] = place.start(with(place.builder(3))).await;
            all.append(&mut add(&nodes[0], [format!("after {} {block} {}", kind(&path), change(1))]).await);
            assert_eq!(words(&nodes[2]).await, all, "{} {block}", path.display());
            whole(&nodes[2]).await;
        }
        nodes[2] = place.start(with(place.builder(3))).await;
    }
    assert!(done.len() > 20, "{done:?}");
    // The log needs the snapshots.
    within(nodes[2].abort()).await;
    fs::remove_dir_all(place.dir(3).join("snapshots")).unwrap();
    nodes[2] = place.start(with(place.builder(3))).await;
    assert_eq!(words(&nodes[2]).await, all);
    // The repaired member is needed for every majority now.
    whole(&nodes[2]).await;
    within(nodes[0].abort()).await;
    // A word can be added twice. The first attempt may still reach the node that is stopping.
    repeat(async || nodes[1].propose("without node 1".to_owned()).await, Result::is_ok).await.unwrap();
    all.insert("without node 1".to_owned());
    assert_eq!(words(&nodes[2]).await, all);
}

#[tokio::test(crate = "world")]
async fn a_damaged_member_elects_no_leader_that_lacks_its_entries() {
    check_forgetful(|place| damage_log(place, 3)).await;
}

#[tokio::test(crate = "world")]
async fn a_member_whose_log_was_removed_elects_no_leader_that_lacks_its_entries() {
    check_forgetful(|place| fs::remove_dir_all(place.dir(3).join("log")).unwrap()).await;
}

#[tokio::test(crate = "world")]
async fn a_member_that_lost_log_and_snapshots_elects_no_leader_that_lacks_its_entries() {
    let lose = |place: &Place| {
        ["log", "snapshots"].iter().for_each(|part| fs::remove_dir_all(place.dir(3).join(part)).unwrap());
    };
    check_forgetful(lose).await;
}

/// Only nodes 1 and 3 have the last words. Node 3 then forgets them, and must not help node 2 to lead.
async fn check_forgetful(forget: impl Fn(&Place)) {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    within(nodes[0].transfer_leader(1)).await.unwrap();
    within(nodes[1].abort()).await;
    let acknowledged = add(&nodes[0], numbered("w", 5)).await;
    assert_eq!(acknowledged.len(), 5);
    for node in [&nodes[0], &nodes[2]] {
        within(node.abort()).await;
    }
    forget(&place);
    let (two, three) = (place.restart(2).await, place.restart(3).await);
    let wait = Duration::from_secs(3);
    let hasty = [two.with_timeout(wait), three.with_timeout(wait)];
    let proposals = async { tokio::join!(hasty[0].propose("w".into()), hasty[1].propose("w".into())) };
    let (by_two, by_three) = within(proposals).await;
    for error in [by_two.unwrap_err(), by_three.unwrap_err()] {
        assert!(matches!(error, ProposeError::NotAccepted(_)), "{error}");
    }
    let one = place.restart(1).await;
    for node in [&one, &two, &three] {
        assert_eq!(words(node).await, acknowledged);
    }
    whole(&three).await;
}

/// Two of three members are damaged, so no majority knows what was committed. The third can go on alone.
#[tokio::test(crate = "world")]
async fn a_damaged_majority_is_left_to_the_operator() {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    within(nodes[0].transfer_leader(1)).await.unwrap();
    let acknowledged = add(&nodes[0], numbered("w", 5)).await;
    for node in &nodes {
        within(node.abort()).await;
    }
    damage_log(&place, 2);
    damage_log(&place, 3);
    let restarted = [place.restart(1).await, place.restart(2).await, place.restart(3).await];
    let error =
        within(restarted[1].with_timeout(Duration::from_secs(3)).propose("w".into())).await.unwrap_err();
    assert!(matches!(error, ProposeError::NotAccepted(_)), "{error}");
    let (_, quorum) = within(restarted[0].survey()).await;
    assert_eq!((quorum.can_commit, quorum.could_elect), (Some(false), Some(false)));
    for node in &restarted {
        within(node.abort()).await;
    }
    let refused = recover(place.dir(2), &[], 0, Words::default()).unwrap_err();
    assert!(matches!(refused, RecoverError::Damaged { .. }), "{refused}");
    recover(place.dir(1), &[], 0, Words::default()).unwrap();
    assert_eq!(words(&place.restart(1).await).await, acknowledged);
}

#[tokio::test(crate = "world")]
async fn damage_that_no_other_member_can_repair_is_refused() {
    let place = Place::new();
    let node = place.cluster(1).await.remove(0);
    add(&node, numbered("w", 5)).await;
    within(node.abort()).await;
    let log = place.dir(1).join("log/log-0000000000000001.seg");
    let intact = fs::read(&log).unwrap();
    damage_log(&place, 1);
    let error = refused(place.builder(1)).await;
    assert!(matches!(&error, StartError::Storage { cause } if cause.contains("corrupt")), "{error}");
    fs::write(&log, intact).unwrap();
    assert_eq!(words(&place.restart(1).await).await.len(), 5, "nothing was changed");

    // A node that has forgotten its vote could vote twice.
    let nodes = Place::new();
    for node in nodes.cluster(3).await {
        within(node.abort()).await;
    }
    for copy in ["vote.0", "vote.1"] {
        damage(&nodes.dir(2).join("log").join(copy), 0, |byte| !byte);
    }
    fs::remove_file(nodes.dir(2).join("vote")).unwrap();
    let error = refused(nodes.builder(2)).await.to_string();
    assert!(error.contains("the vote of this node is lost") && error.contains("Replace it"), "{error}");
}

/// Two nodes with a state, and a log-only one. Its log is lost in one of these ways.
async fn check_log_only(lose: impl Fn(&Place)) {
    let place = Place::new();
    let with = |builder: quorate_node::Builder| builder.snapshot_every(10).snapshot_keep(0);
    let mut nodes = place.cluster_of(2, with).await;
    let third = place.start(with(place.builder(3)).log_only().join(place.addr(1))).await;
    within(nodes[0].promote_within(3, DEADLINE)).await.unwrap();
    within(nodes[0].transfer_leader(1)).await.unwrap();
    within(nodes.remove(1).abort()).await;
    let all = add(&nodes[0], numbered("w", 50)).await;
    assert_eq!(all.len(), 50);
    within(third.abort()).await;
    lose(&place);

    // Only node 1 has the words now. With a snapshot of it, node 3 would acknowledge what it does not have.
    let third = place.start(with(place.builder(3))).await;
    let left = within(nodes[0].with_timeout(Duration::from_secs(3)).propose("on one disk".into())).await;
    assert!(left.is_err() && is_repairing(&third), "{left:?}");

    let two = place.start(with(place.builder(2))).await;
    whole(&third).await;
    within(nodes.remove(0).abort()).await;
    assert!(words(&two).await.is_superset(&all), "the third node votes again");
}

fn is_repairing(node: &Node<Words>) -> bool {
    node.status().alarms.iter().any(|alarm| alarm.kind == AlarmKind::Repairing)
}

#[tokio::test(crate = "world")]
async fn a_damaged_log_only_member_acknowledges_nothing_that_it_has_lost() {
    let last = |place: &Place| {
        let mut log = blocks(&place.dir(3).join("log")).into_iter();
        log.rfind(|(path, _)| path.extension().is_some_and(|kind| kind == "seg")).unwrap().0
    };
    check_log_only(|place| damage(&last(place), 1, |byte| !byte)).await;
}

#[tokio::test(crate = "world")]
async fn a_log_only_member_without_its_log_acknowledges_nothing_that_it_has_lost() {
    check_log_only(|place| fs::remove_dir_all(place.dir(3).join("log")).unwrap()).await;
}
