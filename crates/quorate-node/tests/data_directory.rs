//! What every command does with a data directory: which ones it fills, who may write to them, and that readers change nothing.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_host::{Host, User, fs};
use quorate_node::divergence::{ReplayVerdict, replay, replay_on_disk};
use quorate_node::fleet::{self, Fleet, Placement};
use quorate_node::membership::create_cluster;
use quorate_node::recovery::{
    BackupError, hold_timers, inspect, recover, recover_on_disk, restore, restore_on_disk,
};
use quorate_node::testing::{SimulatedMachine, World};
use quorate_node::{Failed, Node, StartError};

use crate::common::book::{self, Book};
use crate::common::{Place, Words, add, copy, numbered, refused, words, world};

/// A user without a name.
const OTHER_USER: u32 = 61_234;

fn open_book(folder: &Path) -> Result<Book, Failed> {
    Book::open(folder, &Arc::default())
}

/// Stops node 1 with three words, and returns a backup of them.
async fn backup(place: &Place) -> PathBuf {
    let (node, file) = (place.cluster(1).await.remove(0), place.path("backup"));
    add(&node, numbered("word", 3)).await;
    node.backup_to(&file).await.unwrap();
    node.shutdown().await;
    file
}

/// As [`backup`], for a state on disk.
async fn backup_on_disk(place: &Place) -> PathBuf {
    let (node, file) =
        (book::start(place.builder(1).bootstrap(), &Arc::default()).await, place.path("backup"));
    book::add(&node, numbered("word", 3)).await;
    node.backup_to(&file).await.unwrap();
    node.shutdown().await;
    file
}

/// All paths below a folder.
fn paths(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::list(dir).unwrap() {
        if entry.is_dir {
            found.append(&mut paths(&entry.path));
        }
        found.push(entry.path);
    }
    found.sort();
    found
}

/// The content of each file below a real folder, and the times of the last changes, also of the folders.
fn fingerprint(dir: &Path) -> BTreeMap<PathBuf, ([i64; 4], Option<Vec<u8>>)> {
    let of = |path: PathBuf| {
        let found = std::fs::metadata(&path).unwrap();
        let content = found.is_file().then(|| std::fs::read(&path).unwrap());
        (path, ([found.mtime(), found.mtime_nsec(), found.ctime(), found.ctime_nsec()], content))
    };
    paths(dir).into_iter().chain([dir.to_owned()]).map(of).collect()
}

/// A second machine with a small disk, because a log fills a sixteenth of it with zeroes.
fn small_machine(world: &World) -> SimulatedMachine {
    let machine = world.machine([10, 0, 0, 9]);
    machine.disk("/").set_capacity(Some(4 << 20));
    machine
}

/// Interrupts `create` at each change of the disk, by a power failure and by a kill, and repeats it. Ends with complete `members`.
fn repeat_after_each_crash(
    machine: &SimulatedMachine,
    members: &[&str],
    create: impl Fn() -> Result<(), StartError>,
) {
    let clusters = || {
        machine.with(|| Vec::from_iter(members.iter().map(|dir| inspect(dir).map(|found| found.cluster_id))))
    };
    for crash_after in [SimulatedMachine::fail_power_after, SimulatedMachine::kill_after] {
        for changes in 0.. {
            machine.with(|| fs::create_dir_all("/data").and_then(|()| fs::remove_dir_all("/data"))).unwrap();
            machine.sync_all();
            crash_after(machine, Some(changes));
            let first = machine.with(&create);
            crash_after(machine, None);

            if clusters().iter().any(Result::is_err) {
                assert!(first.is_err());
                for error in clusters().into_iter().filter_map(Result::err) {
                    let is_refused =
                        matches!(error, StartError::NoData { .. } | StartError::Unfinished { .. });
                    assert!(is_refused, "after {changes} changes: {error}");
                }
                // The repetition crashes too, while it clears the directory.
                crash_after(machine, Some(changes % 23));
                machine.with(&create).unwrap_err();
                crash_after(machine, None);
                machine.with(&create).unwrap_or_else(|error| panic!("after {changes} changes: {error}"));
            }
            let mut clusters: Vec<_> = clusters().into_iter().map(Result::unwrap).collect();
            clusters.dedup();
            assert!(matches!(clusters[..], [Some(_)]), "after {changes} changes: {clusters:?}");
            assert!(matches!(machine.with(&create), Ok(()) | Err(StartError::HoldsData { .. })));
            machine.with(|| inspect(members[0])).unwrap();
            if first.is_ok() {
                assert!(changes > 30);
                break;
            }
        }
    }
}

fn start_error(error: BackupError) -> StartError {
    match error {
        BackupError::Io(error) => error,
        // A dead process cannot read its backup.
        error => StartError::Storage { cause: error.to_string() },
    }
}

fn send(file: &Path, to: &SimulatedMachine) {
    let bytes = fs::read(file).unwrap();
    to.with(|| fs::write("/backup", bytes)).unwrap();
}

#[tokio::test(crate = "world")]
async fn a_restore_can_be_repeated_after_a_crash_at_any_point() {
    let (place, machine) = (Place::new(), small_machine(&world::current()));
    send(&backup(&place).await, &machine);
    repeat_after_each_crash(&machine, &["/data"], || {
        restore("/backup", "/data", 1, Words::default()).map(drop).map_err(start_error)
    });
}

#[tokio::test(crate = "world")]
async fn a_restore_on_disk_can_be_repeated_after_a_crash_at_any_point() {
    let (place, machine) = (Place::new(), small_machine(&world::current()));
    send(&backup_on_disk(&place).await, &machine);
    repeat_after_each_crash(&machine, &["/data"], || {
        restore_on_disk("/backup", "/data", 1, open_book).map(drop).map_err(start_error)
    });
}

#[tokio::test(crate = "world")]
async fn the_same_backup_is_restored_again_until_its_node_has_run() {
    let (place, other) = (Place::new(), Place::new());
    let (file, dir) = (backup(&place).await, place.dir(2));
    let is_refused = |file: &Path| {
        matches!(restore(file, &dir, 2, Words::default()), Err(BackupError::Io(StartError::HoldsData { .. })))
    };
    restore(&file, &dir, 2, Words::default()).unwrap();
    hold_timers(&dir).unwrap();
    fs::remove_dir_all(dir.join("snapshots")).unwrap();
    restore(&file, &dir, 2, Words::default()).unwrap();
    assert!(!fs::exists(dir.join("timers-held")));
    assert!(is_refused(&backup(&other).await));

    let node = place.restart(2).await;
    assert_eq!(words(&node).await.len(), 3);
    node.shutdown().await;
    assert!(is_refused(&file));

    let disk = Place::new();
    let (file, dir) = (backup_on_disk(&disk).await, disk.dir(2));
    restore_on_disk(&file, &dir, 2, open_book).unwrap();
    fs::remove_dir_all(dir.join("state")).unwrap();
    restore_on_disk(&file, &dir, 2, open_book).unwrap();
    assert!(book::words(&book::start(disk.builder(2), &Arc::default()).await).await.contains("word2"));
}

#[tokio::test(crate = "world")]
async fn a_repeated_restore_keeps_a_disk_that_was_mounted_since_the_interruption() {
    let place = Place::new();
    let (file, dir) = (backup(&place).await, place.dir(2));
    restore(&file, &dir, 2, Words::default()).unwrap();
    fs::rename(dir.join("identity"), dir.join("identity.unfinished")).unwrap();
    world::machine().mount(dir.join("log")).unwrap();
    fs::write(dir.join("log/vote.0"), "of another node").unwrap();

    let before = paths(&dir);
    let refusal = restore(&file, &dir, 2, Words::default()).unwrap_err().to_string();
    assert!(refusal.contains("log: it is a link or a mount point"), "{refusal}");
    assert_eq!(paths(&dir), before);
}

#[test]
fn the_creation_of_a_cluster_can_be_repeated_after_a_crash_at_any_point() {
    let world = World::new(1);
    repeat_after_each_crash(&small_machine(&world), &["/data/node-1", "/data/node-2"], || {
        create_cluster("/data", &[(1, "host:1"), (2, "host:2")].into(), Words::default(), 5).map(drop)
    });
}

#[tokio::test(crate = "world")]
async fn no_node_starts_from_an_interrupted_restore_and_its_repetition_keeps_other_files() {
    let place = Place::new();
    let (file, dir) = (backup(&place).await, place.dir(2));
    restore(&file, &dir, 2, Words::default()).unwrap();
    fs::rename(dir.join("identity"), dir.join("identity.unfinished")).unwrap();
    for builder in [place.builder(2), place.builder(2).bootstrap()] {
        assert_eq!(refused(builder).await, StartError::Unfinished { dir: dir.clone() });
    }

    copy(&file, &dir.join("monday.backup"));
    restore(dir.join("monday.backup"), &dir, 2, Words::default()).unwrap();
    assert!(fs::exists(dir.join("monday.backup")));
    assert_eq!(words(&place.restart(2).await).await.len(), 3);
}

#[tokio::test(crate = "world")]
async fn a_restore_fills_mount_points_and_leaves_them_as_they_were_if_it_fails() {
    let place = Place::new();
    let (file, dir, machine) = (backup_on_disk(&place).await, place.dir(2), world::machine());
    for folder in [dir.clone(), dir.join("log"), dir.join("snapshots"), dir.join("state")] {
        machine.mount(&folder).unwrap();
        fs::create_dir(folder.join("lost+found")).unwrap();
    }
    let before = paths(&dir);
    machine.disk(dir.join("log")).set_capacity(Some(0));
    let full = restore_on_disk(&file, &dir, 2, open_book).unwrap_err();
    assert!(matches!(full, BackupError::Io(StartError::NoSpace { .. })), "{full}");
    assert_eq!(paths(&dir), before);

    machine.disk(dir.join("log")).set_capacity(Some(64 << 20));
    restore_on_disk(&file, &dir, 2, open_book).unwrap();
    let node = book::start(place.builder(2), &Arc::default()).await;
    assert!(book::words(&node).await.contains("word2"));
}

#[tokio::test(crate = "world")]
async fn a_start_and_a_restore_refuse_each_remnant_of_a_node() {
    let place = Place::new();
    let (file, dir) = (backup_on_disk(&place).await, place.dir(2));
    let mut remnants = fs::list(place.dir(1)).unwrap();
    remnants
        .retain(|entry| !matches!(&*entry.name(), "identity" | "lock") && !entry.name().ends_with(".new"));
    remnants.retain(|entry| entry.is_file || !fs::list(&entry.path).unwrap().is_empty());
    assert!(remnants.len() > 4, "{remnants:?}");
    for remnant in remnants {
        fs::create_dir(&dir).unwrap();
        copy(&remnant.path, &dir.join(remnant.name()));
        let before = paths(&dir);
        let refusal = restore_on_disk(&file, &dir, 2, open_book).map_err(start_error);
        assert!(
            matches!(refusal, Err(StartError::HoldsData { found, .. }) if found == remnant.name()),
            "{remnant:?}"
        );
        assert_eq!(paths(&dir), before);
        let refusal = refused(place.builder(2).bootstrap()).await;
        assert!(matches!(refusal, StartError::CorruptIdentity { .. }), "{remnant:?}: {refusal}");
        fs::remove_dir_all(&dir).unwrap();
    }
}

#[tokio::test(crate = "world")]
async fn inspect_and_replay_change_nothing_on_any_kind_of_node() {
    let (place, disk, groups) = (Place::new(), Place::new(), Place::new());
    let first = place.cluster(1).await.remove(0);
    let log_only = place.start(place.builder(2).log_only().join(place.addr(1))).await;
    add(&first, numbered("word", 3)).await;
    let node = Fleet::start(groups.builder(1).bootstrap(), |_| Words::default()).await.unwrap();
    node.create(7, Placement::voters([1])).await.unwrap().propose("word".to_owned()).await.unwrap();
    backup_on_disk(&disk).await;
    assert!(matches!(inspect(place.dir(1)), Err(StartError::DataDirLocked { pid: Some(_), .. })));
    log_only.abort().await;
    first.shutdown().await;
    node.shutdown().await;

    let machine = world::machine();
    machine.disk("/").set_capacity(Some(0));
    let changes = machine.changes();
    for dir in [place.dir(1), place.dir(2), disk.dir(1), groups.dir(1)] {
        assert!(inspect(dir).unwrap().cluster_id.is_some());
    }
    assert_eq!(replay(place.dir(1), Words::default()).unwrap().verdict, ReplayVerdict::Same);
    assert_eq!(fleet::replay(groups.dir(1), |_| Words::default()).unwrap()[1].verdict, ReplayVerdict::Same);
    assert_eq!(machine.changes(), changes);
}

/// The power fails during writes, which may tear the log, and then during a recovery.
#[test]
fn inspect_shows_what_the_next_opening_finds_after_a_crash() {
    for seed in 0..70 {
        let world = World::new(seed);
        let machine = small_machine(&world);
        let crashing = machine.clone();
        world.block_on(machine.start().run(async move {
            let builder = Node::builder(1, "/data", "10.0.0.9:7001").insecure_peers().command_bytes_max(8192);
            let node = builder.bootstrap().start(Words::default()).await.unwrap();
            node.propose("first".to_owned()).await.unwrap();
            crashing.fail_power_after(Some(seed % 7));
            for word in numbered(&"long".repeat(1000), 20) {
                let _ = node.propose(word).await;
            }
            World::pass(Duration::from_secs(1)).await;
        }));
        assert!(!machine.is_on());
        let read = || {
            let changes = machine.changes();
            let survivor = machine.with(|| inspect("/data")).unwrap();
            assert_eq!(machine.changes(), changes, "seed {seed}");
            survivor
        };
        let torn = read();

        machine.fail_power_after(Some(seed * 2));
        let _ = machine.with(|| recover("/data", &[], 0, Words::default()));
        machine.fail_power_after(None);
        let interrupted = read();
        let recovered = machine.with(|| recover("/data", &[], 0, Words::default())).unwrap();
        if interrupted.cluster_id == torn.cluster_id {
            assert_eq!(Some(recovered.last_log), interrupted.last_log, "seed {seed}");
        } else {
            assert_eq!(interrupted, read(), "seed {seed}");
        }
    }
}

#[tokio::test]
async fn a_real_directory_is_filled_through_a_link_and_read_without_a_trace() {
    let place = Place::new();
    let (file, dir) = (backup(&place).await, place.dir(2));
    std::fs::create_dir_all(place.path("disk/lost+found")).unwrap();
    symlink("disk", &dir).unwrap();
    restore(&file, &dir, 2, Words::default()).unwrap();
    assert!(std::fs::symlink_metadata(&dir).unwrap().is_symlink());
    assert_eq!(inspect(place.path("disk")).unwrap().id, 2);

    let dir = place.dir(1);
    let set_modes = |mode| {
        for path in paths(&dir).iter().chain([&dir]) {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        }
    };
    set_modes(0o500);
    let before = fingerprint(&dir);
    inspect(&dir).unwrap();
    replay(&dir, Words::default()).unwrap();
    assert!(fingerprint(&dir) == before);
    set_modes(0o700);
}

/// Only root can give a directory to another user.
#[tokio::test]
async fn root_only_reads_the_directory_of_another_user() {
    if Host::default().user_id() != User::ROOT_ID {
        return;
    }
    let place = Place::new();
    let (file, dir, empty) = (backup(&place).await, place.dir(1), place.dir(2));
    std::fs::create_dir(&empty).unwrap();
    // As on a volume in Kubernetes, the directory with the data stays that of root.
    for path in paths(&dir).iter().chain([&empty]) {
        chown(path, Some(OTHER_USER), None).unwrap();
    }
    let files = || fingerprint(&dir).split_off(&dir.join("a"));
    let before = files();

    inspect(&dir).unwrap();
    replay(&dir, Words::default()).unwrap();
    let survivor = inspect(&dir).unwrap();
    let refusals = [
        refused(place.builder(1)).await.to_string(),
        refused(place.builder(2).bootstrap()).await.to_string(),
        recover(&dir, &[], 0, Words::default()).unwrap_err().to_string(),
        recover_on_disk(&dir, &[], 0, open_book).unwrap_err().to_string(),
        fleet::rejoin(&dir, survivor.cluster_id.unwrap(), survivor.last_log.unwrap(), 0)
            .unwrap_err()
            .to_string(),
        replay_on_disk(&dir, None, open_book).unwrap_err().to_string(),
        hold_timers(&dir).unwrap_err().to_string(),
        restore(&file, &empty, 2, Words::default()).unwrap_err().to_string(),
        create_cluster(&empty, &[(1, "host:1")].into(), Words::default(), 5).unwrap_err().to_string(),
    ];
    for refusal in refusals {
        assert!(
            refusal.contains("belongs to user 61234") && refusal.contains("sudo -u '#61234'"),
            "{refusal}"
        );
    }
    assert!(files() == before && paths(&empty).is_empty());
}
