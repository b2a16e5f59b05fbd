//! The life of a data directory: its folders may be on other disks, and operators make mistakes.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use quorate_host::fs;
use quorate_node::membership::create_cluster;
use quorate_node::monitoring::EntryId;
use quorate_node::{StartError, StopReason};

use crate::common::{Place, Words, add, copy, leader_of, numbered, refused, until, within, words, world};

/// The files of a directory with their content, without locks.
fn content(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for path in fs::list(dir).unwrap().into_iter().map(|entry| entry.path) {
        if fs::is_dir(&path) {
            found.extend(content(&path));
            found.insert(path, None);
        } else if !path.ends_with("lock") && !path.ends_with("LOCK") {
            found.insert(path.clone(), fs::read(path).ok());
        }
    }
    found
}

/// Checks that a node does not start, because of this folder, and changes nothing.
async fn check_refused(place: &Place, id: u64, part: &Path, words: &str) {
    let before = content(&place.dir(id));
    for builder in [place.builder(id), place.builder(id).bootstrap(), place.builder(id).join(place.addr(7))] {
        let error = refused(builder).await;
        assert!(matches!(&error, StartError::PartMissing { part: found, .. } if found == part), "{error}");
        assert!(error.to_string().contains(words) && error.to_string().contains("mount"), "{error}");
    }
    assert_eq!(content(&place.dir(id)), before);
}

/// The disk of a folder is not mounted when the node starts.
#[tokio::test(flavor = "multi_thread")]
async fn a_folder_whose_disk_is_not_mounted_is_never_created_again() {
    let place = Place::new();
    let nodes = place.cluster(2).await;
    let acknowledged = add(&nodes[0], numbered("w", 3)).await;
    for node in &nodes {
        within(node.abort()).await;
    }
    for (id, part) in [(1, "log"), (2, "log"), (2, "snapshots")] {
        let (folder, away) = (place.dir(id).join(part), place.dir(6));
        fs::rename(&folder, &away).unwrap();
        symlink(place.dir(5), &folder).unwrap();
        check_refused(&place, id, &folder, "which does not exist").await;
        fs::remove_file(&folder).unwrap();
        if part == "log" {
            fs::create_dir_all(folder.join("lost+found")).unwrap();
            check_refused(&place, id, &folder, "holds no log").await;
            fs::remove_dir_all(&folder).unwrap();
        }
        // The other way to the same disk.
        symlink(&away, &folder).unwrap();
        within(place.restart(id).await.abort()).await;
        fs::remove_file(&folder).unwrap();
        fs::rename(&away, &folder).unwrap();
    }
    let (one, two) = tokio::join!(place.restart(1), place.restart(2));
    for node in [&one, &two] {
        assert_eq!(words(node).await, acknowledged);
    }
}

#[tokio::test(crate = "world")]
async fn the_log_of_another_node_or_an_older_one_is_refused() {
    let place = Place::new();
    let nodes = place.cluster(2).await;
    let acknowledged = add(&nodes[0], numbered("w", 3)).await;
    for node in &nodes {
        within(node.abort()).await;
    }
    let [log, other, older, own] =
        [place.dir(1).join("log"), place.dir(2).join("log"), place.dir(5), place.dir(6)];
    copy(&log, &older);
    within(place.restart(1).await.abort()).await;
    fs::rename(&log, &own).unwrap();
    for (wrong, words) in [(&other, "belongs to node 2"), (&older, "is an older copy")] {
        copy(wrong, &log);
        check_refused(&place, 1, &log, words).await;
        fs::remove_dir_all(&log).unwrap();
    }
    fs::rename(&own, &log).unwrap();
    // Older versions do not know the marks of today.
    fs::remove_file(log.join("owner")).unwrap();
    check_refused(&place, 1, &log, "is another one").await;
    fs::remove_file(place.dir(1).join("parts")).unwrap();
    let (one, two) = tokio::join!(place.restart(1), place.restart(2));
    for node in [&one, &two] {
        assert_eq!(words(node).await, acknowledged);
    }
}

#[tokio::test(crate = "world")]
async fn snapshots_that_the_log_needs_must_be_there() {
    let place = Place::new();
    let node = place.start(place.builder(1).snapshot_keep(0).bootstrap()).await;
    let acknowledged = add(&node, numbered("w", 3)).await;
    within(node.snapshot()).await.unwrap();
    until(|| node.status().purged.is_some()).await;
    within(node.abort()).await;
    let (folder, away) = (place.dir(1).join("snapshots"), place.dir(6));
    for text in ["the log begins after", "there was one"] {
        fs::rename(&folder, &away).unwrap();
        fs::create_dir(&folder).unwrap();
        let error = refused(place.builder(1)).await;
        assert!(matches!(&error, StartError::PartMissing { part, .. } if *part == folder), "{error}");
        assert!(error.to_string().contains(text), "{error}");
        assert!(fs::list(&folder).unwrap().is_empty());
        fs::rename(&away, &folder).unwrap();
        let node = place.restart(1).await;
        assert_eq!(words(&node).await, acknowledged);
        within(node.abort()).await;
    }
}

#[tokio::test(crate = "world")]
async fn an_identity_that_knows_no_cluster_does_not_go_with_a_log() {
    let place = Place::new();
    within(place.cluster(1).await.remove(0).abort()).await;
    within(place.start(place.builder(2).uninitialized()).await.abort()).await;
    let log = place.dir(2).join("log");
    fs::remove_dir_all(&log).unwrap();
    copy(&place.dir(1).join("log"), &log);
    fs::remove_file(log.join("owner")).unwrap();
    fs::remove_file(place.dir(2).join("parts")).unwrap();
    let error = refused(place.builder(2).bootstrap()).await;
    assert!(
        matches!(&error, StartError::CorruptIdentity { cause, .. } if cause.contains("no cluster")),
        "{error}"
    );
}

/// Older versions created the directories of a new cluster without a log.
#[tokio::test(crate = "world")]
async fn a_created_directory_without_a_log_is_started_once() {
    let place = Place::new();
    let created = place.dir(0);
    create_cluster(&created, &[(1, &*place.addr(1))].into(), Words::default(), 1).unwrap();
    fs::rename(created.join("node-1"), place.dir(1)).unwrap();
    let log = place.dir(1).join("log");
    fs::remove_dir_all(&log).unwrap();
    fs::remove_file(place.dir(1).join("parts")).unwrap();
    let node = place.restart(1).await;
    assert_eq!(add(&node, numbered("w", 1)).await.len(), 1);
    within(node.abort()).await;
    fs::remove_dir_all(&log).unwrap();
    check_refused(&place, 1, &log, "is missing").await;
}

#[tokio::test(crate = "world")]
async fn a_mistake_in_the_name_of_a_skipped_entry_is_taken_back() {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    let acknowledged = add(&nodes[0], numbered("w", 3)).await;
    within(nodes[2].abort()).await;
    let cluster = nodes[0].status().cluster_id;
    let wrong = EntryId { index: 99_999, checksum: 10 };
    let node = place.start(place.builder(3).skip_entry(wrong)).await;
    assert_ne!(node.status().cluster_id, cluster);
    let reason = within(node.stopped()).await;
    assert!(matches!(&reason, StopReason::SkipsAlone { entries, .. } if *entries == [wrong]), "{reason}");
    assert!(reason.to_string().contains("99999:0000000a"), "{reason}");
    let node = place.restart(3).await;
    assert_eq!((node.status().cluster_id, words(&node).await), (cluster, acknowledged));
}

/// No other member could have the entry.
#[tokio::test(crate = "world")]
async fn an_only_voter_skips_no_entry_that_it_lacks() {
    let place = Place::new();
    let node = place.cluster(1).await.remove(0);
    let cluster = node.status().cluster_id;
    add(&node, numbered("w", 1)).await;
    until(|| fs::exists(place.dir(1).join("voters"))).await;
    within(node.abort()).await;
    let node = place.start(place.builder(1).skip_entry(EntryId { index: 99_999, checksum: 10 })).await;
    assert_eq!(node.status().cluster_id, cluster);
}

/// At the address of the last leader, there may be another cluster by then.
#[tokio::test(crate = "world")]
async fn a_member_names_no_leader_that_it_has_not_heard_since_its_start() {
    let place = Place::new();
    let nodes = place.cluster(3).await;
    within(nodes[0].transfer_leader(1)).await.unwrap();
    add(&nodes[0], numbered("w", 1)).await;
    until(|| nodes[1].leader().is_some_and(|leader| leader.id == 1)).await;
    for node in &nodes {
        within(node.abort()).await;
    }
    let alone = place.restart(2).await;
    let last = leader_of(&alone, |_| true).await;
    assert_eq!((last.id, alone.leader()), (1, None));
}
