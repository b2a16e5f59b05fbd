//! Backups, and clusters that continue after the loss of all nodes or of a majority.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;

use quorate_host::fs;
use quorate_node::recovery::{BackupError, BackupFile, BackupInfo, RecoverError, inspect, recover, restore};
use quorate_node::{Node, NodeId, ProposeError};

use crate::common::sums::Sum;
use crate::common::{Place, Words, add, copy, numbered, within, words, world};

fn file(place: &Place) -> PathBuf {
    place.dir(0).with_extension("backup")
}

/// Starts a node with an empty directory, which joins the cluster of another node.
async fn joined(place: &Place, id: NodeId, to: NodeId) -> Node<Words> {
    let dir = place.dir(0).with_extension(format!("fresh-{id}"));
    let builder = Node::builder(id, dir, place.addr(id)).join(place.addr(to));
    place.start(builder.election_timeout(Duration::from_millis(500), Duration::from_millis(900))).await
}

async fn stop(nodes: &[Node<Words>]) {
    for node in nodes {
        within(node.abort()).await;
    }
}

#[tokio::test(crate = "world")]
async fn a_backup_of_any_member_begins_a_new_cluster() {
    let place = Place::new();
    let (nodes, file) = (place.cluster(3).await, file(&place));
    let mut acknowledged = BTreeSet::new();
    for (round, node) in nodes.iter().enumerate() {
        acknowledged.append(&mut add(&nodes[0], numbered(&format!("{round}/"), 9)).await);
        let info = within(node.backup_to(&file)).await.unwrap();
        assert_eq!(info, BackupInfo::read(&file).unwrap());
        assert_eq!((info.cluster_id, info.members.len()), (node.status().cluster_id, 3));
        assert_eq!(info.bytes, fs::metadata(&file).unwrap().len);
    }
    assert_eq!(acknowledged.len(), 27);
    add(&nodes[0], numbered("later", 3)).await;
    let before = nodes[0].status();
    stop(&nodes).await;

    let (cluster, _) = restore(&file, place.dir(5), 5, Words::default()).unwrap();
    let restored = place.restart(5).await;
    assert_eq!(words(&restored).await, acknowledged);
    let status = restored.status();
    assert_eq!(status.cluster_id, Some(cluster));
    assert_ne!(before.cluster_id, Some(cluster));
    assert!(status.applied > before.last_log && status.term > before.term, "{status:?}");
    // The ids of the old cluster are free again.
    let other = joined(&place, 2, 5).await;
    assert_eq!(words(&other).await, acknowledged);
}

#[tokio::test(crate = "world")]
async fn a_damaged_or_foreign_file_is_named_and_leaves_nothing_behind() {
    let place = Place::new();
    let (node, file, dir) = (place.cluster(1).await.remove(0), file(&place), place.dir(7));
    add(&node, numbered("w", 3)).await;
    within(node.backup_to(&file)).await.unwrap();
    let whole = fs::read(&file).unwrap();

    let mut damaged =
        vec![whole[..whole.len() - 1].to_vec(), whole[..100].to_vec(), Vec::new(), b"text".repeat(2000)];
    for at in [0, 20, 4100, whole.len() - 1] {
        let mut flipped = whole.clone();
        flipped[at] ^= 1;
        damaged.push(flipped);
    }
    for bytes in damaged {
        fs::write(&file, bytes).unwrap();
        let error = restore(&file, &dir, 1, Words::default()).unwrap_err();
        assert!(matches!(error, BackupError::Damaged { .. }), "{error}");
        assert!(error.to_string().contains(file.to_str().unwrap()), "{error}");
        assert!(!fs::exists(&dir));
    }
    fs::write(&file, &whole).unwrap();
    let foreign = restore(&file, &dir, 1, <Sum>::default()).unwrap_err();
    assert!(matches!(foreign, BackupError::Damaged { .. }), "{foreign}");
    let missing = restore(file.with_extension("missing"), &dir, 1, Words::default()).unwrap_err();
    assert!(missing.to_string().contains("missing"), "{missing}");
    assert_eq!(fs::list(dir.parent().unwrap()).unwrap().len(), 2, "node 1 and the backup");

    let taken = restore(&file, place.dir(1), 1, Words::default()).unwrap_err();
    assert!(taken.to_string().contains("give another directory"), "{taken}");
    restore(&file, &dir, 1, Words::default()).unwrap();
    // A snapshot can be restored too, if it is all that is left of a node.
    let snapshot = fs::list(place.dir(1).join("snapshots")).unwrap().remove(0).path;
    restore(snapshot, place.dir(6), 1, Words::default()).unwrap();
}

#[test]
fn a_backup_replaces_files_and_neither_links_nor_pipes() {
    let dir = tempfile::tempdir().unwrap();
    let [file, link, pipe] = ["file", "link", "pipe"].map(|name| dir.path().join(name));
    fs::write(&file, "old").unwrap();
    symlink(&file, &link).unwrap();
    drop(BackupFile::create(&link).unwrap());
    assert!(link.is_symlink() && fs::read(&file).unwrap() == b"old");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    for other in [&pipe, dir.path()] {
        let error = BackupFile::create(other).unwrap_err().to_string();
        assert!(error.contains("not a regular file"), "{error}");
    }
}

#[tokio::test(crate = "world")]
async fn an_unfinished_backup_never_replaces_a_good_one() {
    let place = Place::new();
    let (node, file) = (place.cluster(1).await.remove(0), file(&place));
    add(&node, numbered("w", 3)).await;
    let good = within(node.backup_to(&file)).await.unwrap();
    let mut unfinished = BackupFile::create(&file).unwrap();
    unfinished.write_all(&fs::read(&file).unwrap()[..4100]).unwrap();
    let busy = within(node.backup_to(&file)).await.unwrap_err();
    assert!(matches!(busy, BackupError::InUse { .. }), "{busy}");
    let error = unfinished.finish().unwrap_err();
    assert!(matches!(error, BackupError::Damaged { .. }), "{error}");
    assert_eq!(BackupInfo::read(&file).unwrap(), good);
    assert_eq!(fs::list(file.parent().unwrap()).unwrap().len(), 2, "node 1 and the backup");
}

/// A cluster of three whose nodes 1 and 2 have a newer log than node 3. All are stopped.
async fn lost_majority(place: &Place) -> (BTreeSet<String>, BTreeSet<String>) {
    let nodes = place.cluster(3).await;
    within(nodes[0].transfer_leader(1)).await.unwrap();
    let early = add(&nodes[0], numbered("early", 5)).await;
    assert_eq!(words(&nodes[2]).await, early);
    within(nodes[2].abort()).await;
    let all = add(&nodes[0], numbered("late", 5)).await.union(&early).cloned().collect();
    assert_eq!(words(&nodes[1]).await, all);
    stop(&nodes).await;
    (early, all)
}

#[tokio::test(crate = "world")]
async fn the_newest_survivor_goes_on_without_the_majority() {
    let place = Place::new();
    let (early, all) = lost_majority(&place).await;
    let [one, three] = [1, 3].map(|id| inspect(place.dir(id)).unwrap());
    assert!(one.last_log > three.last_log, "{one:?} {three:?}");
    assert_eq!((one.id, one.cluster_id, one.voters.len()), (1, three.cluster_id, 3));
    let lacking = one.last_log.unwrap().index - three.last_log.unwrap().index;

    // Node 3 lacks acknowledged writes.
    let copied = place.dir(0);
    copy(&place.dir(3), &copied);
    let refused =
        recover(place.dir(3), std::slice::from_ref(&one), lacking - 1, Words::default()).unwrap_err();
    assert!(
        matches!(&refused, RecoverError::NotNewest { lacking: found, .. } if *found == lacking),
        "{refused}"
    );
    assert!(refused.to_string().contains("recover node 1"), "{refused}");
    let lossy = recover(&copied, std::slice::from_ref(&one), lacking, Words::default()).unwrap();
    assert_eq!((lossy.id, lossy.lost), (3, lacking));
    let node = place.start(Node::builder(3, &copied, place.addr(6))).await;
    assert_eq!(words(&node).await, early);

    let recovered = recover(place.dir(1), &[three], 0, Words::default()).unwrap();
    assert_eq!((recovered.id, Some(recovered.last_log), recovered.lost), (1, one.last_log, 0));
    assert!(recovered.unconfirmed <= one.last_log.unwrap().index);
    assert_ne!(recovered.cluster_id, lossy.cluster_id);
    let node = place.restart(1).await;
    assert_eq!(words(&node).await, all);
    assert_eq!((node.members().members.len(), node.status().cluster_id), (1, Some(recovered.cluster_id)));
    assert!(node.status().applied > one.last_log.map(|last| last.index + 1_000_000));

    // An old member that comes back reaches no majority, and changes nothing.
    let old = place.restart(2).await;
    let error = within(old.with_timeout(Duration::from_secs(2)).propose("split".into())).await.unwrap_err();
    assert!(matches!(error, ProposeError::NotAccepted(_) | ProposeError::Stopped(_)), "{error}");
    within(old.abort()).await;
    let other = joined(&place, 2, 1).await;
    assert_eq!(words(&other).await, all);
}

#[tokio::test(crate = "world")]
async fn a_recovery_says_why_it_cannot_use_a_directory() {
    /// Its command is a flag, which no word decodes to.
    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Switch(bool);

    impl quorate_node::StateMachine for Switch {
        type Command = bool;
        type Response = ();

        fn apply(&mut self, _index: u64, on: bool) {
            self.0 = on;
        }
    }

    let place = Place::new();
    let nodes = [
        place.start(place.builder(1).bootstrap()).await,
        place.start(place.builder(2).uninitialized()).await,
    ];
    add(&nodes[0], numbered("word", 5)).await;
    stop(&nodes).await;
    let empty = recover(place.dir(2), &[], 0, Words::default()).unwrap_err();
    assert_eq!(empty, RecoverError::NoLog { dir: place.dir(2) });

    let refused_at = |part: &str| {
        let error = recover(place.dir(1), &[], 0, Switch::default()).unwrap_err();
        assert!(error.to_string().contains("a command cannot be read"), "{error}");
        // As in a directory of an earlier release.
        fs::remove_file(place.dir(1).join("examples")).unwrap();
        let error = recover(place.dir(1), &[], 0, Switch::default()).unwrap_err();
        assert!(
            matches!(&error, RecoverError::OtherProgram { cause, .. } if cause.contains(part)),
            "{error}"
        );
        assert!(!error.to_string().contains("skip"), "{error}");
    };
    refused_at("log entry");
    recover(place.dir(1), &[], 0, Words::default()).unwrap();
    let node = place.restart(1).await;
    add(&node, numbered("more", 1)).await;
    stop(&[node]).await;
    refused_at("snapshot");
}

/// The id of the cluster changes before the members do. So a node whose recovery was interrupted cannot lead, and can be
/// recovered again.
#[tokio::test(crate = "world")]
async fn an_interrupted_recovery_is_repeated() {
    let place = Place::new();
    let (_, all) = lost_majority(&place).await;
    let half = place.dir(6);
    copy(&place.dir(1), &half);
    recover(place.dir(1), &[], 0, Words::default()).unwrap();
    copy(&place.dir(1).join("identity"), &half.join("identity"));
    let node = place.start(Node::builder(1, &half, place.addr(6))).await;
    let error = within(node.with_timeout(Duration::from_secs(2)).propose("w".into())).await.unwrap_err();
    assert!(matches!(error, ProposeError::NotAccepted(_)), "{error}");
    within(node.abort()).await;
    for _ in 0..2 {
        recover(&half, &[], 0, Words::default()).unwrap();
    }
    let node = place.start(Node::builder(1, &half, place.addr(6))).await;
    assert_eq!(words(&node).await, all);
}
