//! One log for many groups. The storage simulator searches its crashes and full disks at random.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use quorate_log::shared::{self, FORMAT_VERSION, Opened, Options, Owner, SharedLog, StoredGroup};
use quorate_log::sim_disk::{Left, PowerCut, SimDisk};
use quorate_log::{Directory, DiskDirectory, LogError, StoredFile, golden};

const OWNER: Owner = Owner { id: 77, openings: 0 };
const LIMIT: u64 = 256 * 1024;

fn try_open<D: Directory>(directory: &D, owner: Owner) -> Result<Opened<D>, LogError> {
    let mut options = Options::with_limit(LIMIT);
    options.cache_bytes = 4096;
    shared::open(directory.clone(), owner, options)
}

fn open<D: Directory>(directory: &D) -> Opened<D> {
    try_open(directory, OWNER).unwrap()
}

fn entry(key: u64, index: u64, bytes: usize) -> Bytes {
    vec![(key * 31 + index) as u8; bytes].into()
}

fn all<D: Directory>(log: &SharedLog<D>) -> Vec<(StoredGroup, Vec<Bytes>)> {
    let entries = |group: &StoredGroup| log.read(group.key, group.first..group.end, u64::MAX).unwrap();
    log.groups().into_iter().map(|group| (group.clone(), entries(&group))).collect()
}

fn files(disk: &SimDisk) -> BTreeMap<String, Vec<u8>> {
    let names = disk.list().unwrap().into_iter().filter(|name| !name.ends_with(".tmp"));
    names.map(|name| (name.clone(), disk.contents(&name).unwrap())).collect()
}

#[test]
fn the_hook_is_called_for_space_that_returns_between_two_steps() {
    let Opened { log, mut writer, .. } = open(&SimDisk::new(1));
    let (called, calls) = mpsc::channel();
    log.on_durable(move || _ = called.send(()));
    log.leave_free(u64::MAX);
    assert!(!log.has_space());
    log.leave_free(0);
    writer.step().and_then(|_| writer.step()).unwrap();
    assert_eq!(calls.try_iter().count(), 1);
}

#[test]
fn an_idle_writer_polls_after_a_caller_finds_no_space() {
    // Small segments hold so little that entries lack space here, although the writer itself does not.
    const RESERVE: u64 = 64 << 20;
    let disk = SimDisk::new(1);
    disk.set_capacity(Some(2 * RESERVE + LIMIT));
    let Opened { log, mut writer, .. } = open(&disk);
    writer.step().and_then(|_| writer.idle()).unwrap();
    assert!(log.has_space() && !writer.is_waiting());

    let (wake, wakes) = mpsc::channel();
    writer.on_work(move || _ = wake.send(()));
    let (called, calls) = mpsc::channel();
    log.on_durable(move || _ = called.send(()));
    let changes = disk.changes();

    log.leave_free(RESERVE);
    assert!(!log.has_space());
    assert_eq!(wakes.try_iter().count(), 1);
    writer.idle().and_then(|()| writer.step()).unwrap();
    assert!(writer.is_waiting());
    assert_eq!(calls.try_iter().count(), 1);
    assert_eq!(disk.changes(), changes, "a query writes nothing: even an overwrite can fail on a full disk");

    disk.set_capacity(None);
    writer.idle().and_then(|()| writer.step()).unwrap();
    assert!(log.has_space() && !writer.is_waiting());
    assert_eq!(calls.try_iter().count(), 1);
}

#[test]
fn files_that_wait_for_reuse_count_for_the_limit() {
    for (limit, quota) in [(LIMIT, u64::MAX), (4 * LIMIT, 3 * LIMIT)] {
        let (disk, mut options) = (SimDisk::new(1), Options::with_limit(LIMIT));
        options.bytes_max = limit;
        disk.set_quota(quota);
        let Opened { log, mut writer, .. } = shared::open(disk, OWNER, options).unwrap();
        log.reuse_segments();
        log.create(1, b"").and_then(|_| log.append(1, 0, &vec![entry(1, 0, 7000); 40])).unwrap();
        log.remove(1).unwrap();
        while writer.step().unwrap() {}
        assert!((LIMIT..=limit).contains(&log.bytes()));

        // An enlarged segment takes the space of several files. Only its first attempt may fail under the quota.
        log.create(2, b"").and_then(|_| log.append(2, 0, &[entry(2, 0, limit as usize / 4)])).unwrap();
        writer.step().and_then(|_| writer.step()).unwrap();
        assert!(log.queued_bytes() == 0 && log.bytes() <= limit, "{} of {limit}", log.bytes());
    }
}

/// Stages a small group, then three segments of garbage. The collector copies the group then.
fn stage_garbage(log: &SharedLog<SimDisk>) {
    log.set_note(b"note").unwrap();
    log.create(u64::MAX, b"kept").unwrap();
    log.append(u64::MAX, 0, &["a".into(), "b".into(), "c".into()]).unwrap();
    log.save_vote(u64::MAX, b"vote").unwrap();
    log.create(1, b"garbage").unwrap();
    log.append(1, 0, &[0, 1, 2, 3].map(|index| entry(1, index, 7000))).unwrap();
    log.remove(1).unwrap();
}

#[test]
fn one_sync_serves_all_groups_and_only_a_flush_wakes_the_writer() {
    let disk = SimDisk::new(1);
    let Opened { log, mut writer, .. } = open(&disk);
    // The first write also makes the spare.
    let before = log.set_note(b"").unwrap();
    writer.step().unwrap();
    let wakes = Arc::new(AtomicU64::new(0));
    let counted = wakes.clone();
    writer.on_work(move || _ = counted.fetch_add(1, Ordering::Relaxed));
    let (changes, mut position) = (disk.changes(), 0);
    for key in 0..10 {
        log.create(key, b"").unwrap();
        log.save_vote(key, b"vote").unwrap();
        position = log.append(key, 0, &[entry(key, 0, 10)]).unwrap();
    }
    assert_eq!((wakes.load(Ordering::Relaxed), disk.changes(), log.durable()), (0, changes, Ok(before)));
    log.flush();
    writer.step().unwrap();
    assert_eq!((disk.changes(), log.durable()), (changes + 2, Ok(position)), "one write and one sync");

    log.save_committed(3, 0).unwrap();
    log.flush();
    assert_eq!((wakes.load(Ordering::Relaxed), writer.step(), writer.is_waiting()), (1, Ok(false), false));
}

#[test]
fn a_wrong_call_changes_nothing() {
    let Opened { log, writer: _writer, .. } = open(&SimDisk::new(1));
    let position = log.create(1, b"").unwrap();
    assert_eq!(log.create(1, b""), Err(LogError::GroupExists { key: 1 }));
    assert_eq!(log.save_vote(2, b""), Err(LogError::NoGroup { key: 2 }));
    assert_eq!(log.append(1, 1, &["a".into()]), Err(LogError::OutOfOrder { index: 1, expected: 0 }));
    assert!(matches!(log.purge(1, u64::MAX, b""), Err(LogError::OutOfOrder { .. })));
    assert!(matches!(log.save_vote(1, &[0; 2049]), Err(LogError::TooLarge { .. })));
    assert_eq!((log.remove(2), log.read(2, 0..1, 0)), (Ok(position), Ok(Vec::new())));
    assert_eq!(log.groups(), [StoredGroup { key: 1, ..StoredGroup::default() }]);
}

#[test]
fn a_crash_at_any_write_of_a_collection_keeps_the_groups() {
    for change in 0.. {
        let disk = SimDisk::new(change);
        let Opened { log, mut writer, .. } = open(&disk);
        stage_garbage(&log);
        writer.step().unwrap();
        disk.cut_power_at(Some(disk.changes() + change));
        while writer.step() == Ok(true) {}
        let is_complete = !disk.is_gone();
        drop(writer);
        disk.restart(PowerCut::Tear { sector: 512, left: Left::Old });
        let again = open(&disk).log;
        assert_eq!((again.groups(), again.note()), (log.groups(), log.note()));
        assert_eq!(again.read(u64::MAX, 0..3, u64::MAX).unwrap(), ["a", "b", "c"]);
        if is_complete {
            assert!(change > 3 && disk.file_len("log-0000000000000001.seg").is_none());
            return;
        }
    }
}

/// Writes to 100 groups in turn, and purges those that the log names, unless they lag. Returns the log's growth for each byte.
fn write_evenly(lagging: u64) -> f64 {
    let Opened { log, mut writer, .. } = open(&SimDisk::new(1));
    (0..100).for_each(|key| _ = log.create(key, b"").unwrap());
    for index in 0..25 {
        for key in 0..100 {
            log.append(key, index, &[entry(key, index, 455)]).unwrap();
            if key % 10 == 9 {
                while writer.step().unwrap() {}
                for named in log.pinning().into_iter().filter(|named| *named >= lagging) {
                    let upto = if named <= key { index } else { index - 1 };
                    log.purge(named, upto, b"").unwrap();
                }
                let share: u64 = (0..lagging).map(|key| log.bytes_of(key)).sum();
                assert!(log.bytes() <= LIMIT + share * 3 / 2, "{} bytes", log.bytes());
            }
        }
    }
    assert!((0..lagging).all(|key| log.read(key, 0..25, u64::MAX).unwrap().len() == 25));
    log.durable().unwrap() as f64 / f64::from(25 * 100 * 512)
}

#[test]
fn busy_groups_are_named_instead_of_copied_and_lagging_ones_block_nothing() {
    let (even, lagging) = (write_evenly(0), write_evenly(20));
    assert!(even < 1.25 && lagging < 3.0, "{even}, {lagging}");
}

#[test]
fn a_snapshot_is_deferred_until_the_entries_are_as_large_if_the_disk_has_space() {
    for (capacity, is_deferred) in [(None, true), (Some(8 * LIMIT), false)] {
        let (disk, mut options) = (SimDisk::new(1), Options::with_limit(LIMIT));
        disk.set_capacity(capacity);
        options.defers_snapshots = true;
        let Opened { log, snapshots, mut writer, .. } = shared::open(disk, OWNER, options).unwrap();
        (0..2).for_each(|key| _ = log.create(key, b"").unwrap());
        // Group 0 has a large state. Group 1 has none, and its entries become garbage.
        snapshots.save(0, &vec![0; 2 * LIMIT as usize]).unwrap();
        for index in (0..).take_while(|_| !log.pinning().contains(&0)) {
            (0..2).for_each(|key| _ = log.append(key, index, &[entry(key, index, 967)]).unwrap());
            while writer.step().unwrap() {}
            if log.pinning().contains(&1) {
                log.purge(1, index, b"").unwrap();
            }
            assert!(index < 1000 && log.bytes() <= 2 * LIMIT + 3 * log.bytes_of(0), "{}", log.bytes());
        }
        assert_eq!(log.bytes_of(0) >= 2 * LIMIT, is_deferred);
        let (appended, written) = (2 * log.bytes_of(0), log.durable().unwrap());
        assert!(written < appended * 3 / 2, "{written} bytes for {appended}");
    }
}

#[test]
fn retained_entries_are_named_after_their_release_or_on_a_full_disk() {
    for is_released in [true, false] {
        let disk = SimDisk::new(1);
        let mut options = Options::with_limit(LIMIT);
        options.defers_snapshots = true;
        let Opened { log, mut writer, .. } = shared::open(disk.clone(), OWNER, options).unwrap();
        log.create(0, b"").unwrap();
        for index in (0..).take_while(|_| log.bytes_of(0) < LIMIT) {
            log.append(0, index, &[entry(0, index, 967)]).unwrap();
            while writer.step().unwrap() {}
        }
        let mut pinning = || {
            writer.idle().unwrap();
            while writer.step().unwrap() {}
            log.pinning()
        };

        assert!(!log.retain(0, 0, LIMIT));
        assert!(log.retain(0, 2, LIMIT));
        assert_eq!(pinning(), [0], "the earlier entries are still to be purged");
        assert!(log.retain(0, 0, 2 * LIMIT));
        assert!(pinning().is_empty());

        if is_released {
            log.release(0);
        } else {
            disk.set_capacity(Some(0));
        }
        assert_eq!(pinning(), [0]);
        assert_eq!(log.retain(0, 0, 2 * LIMIT), is_released);
    }
}

#[test]
fn no_vote_waits_behind_a_copy_that_does_not_fit() {
    let disk = SimDisk::new(1);
    let Opened { log, mut writer, .. } = open(&disk);
    // The entry of group 0 is larger than the spare. Those of group 1 become the garbage that makes its copy worthwhile.
    log.create(0, b"").and_then(|_| log.append(0, 0, &[entry(0, 0, 100_000)])).unwrap();
    log.create(1, b"").and_then(|_| log.append(1, 0, &vec![entry(1, 0, 1000); 60])).unwrap();
    while writer.step().unwrap() {}

    disk.set_capacity(Some(0));
    log.remove(1).unwrap();
    for vote in 0..20 {
        let position = log.save_vote(0, &[vote]).unwrap();
        writer.step().and_then(|_| writer.idle()).unwrap();
        assert!(log.durable().unwrap() >= position, "vote {vote}");
    }
}

#[test]
fn the_spare_outlasts_a_power_failure() {
    let disk = SimDisk::new(1);
    let Opened { log, mut writer, .. } = open(&disk);
    log.create(0, b"").unwrap();
    for index in (0..).take_while(|_| disk.file_len("spare.tmp").is_none()) {
        log.append(0, index, &[entry(0, index, 967)]).unwrap();
        writer.step().unwrap();
    }
    let spare = disk.file_len("spare.tmp");
    disk.restart(PowerCut::LoseAll);
    assert_eq!(disk.file_len("spare.tmp"), spare);
}

#[test]
fn a_group_whose_snapshot_shrinks_is_named_without_another_write() {
    for groups in [1, 100] {
        shrink_snapshot(groups, |snapshots| snapshots.save(0, b"").unwrap());
        shrink_snapshot(groups, |snapshots| snapshots.remove(0).unwrap());
    }
}

fn shrink_snapshot(groups: u64, shrink: fn(&shared::Snapshots<SimDisk>)) {
    let mut options = Options::with_limit(LIMIT);
    options.defers_snapshots = true;
    let Opened { log, snapshots, mut writer, .. } = shared::open(SimDisk::new(1), OWNER, options).unwrap();
    for key in 0..groups {
        log.create(key, b"").unwrap();
    }
    snapshots.save(0, &vec![0; 4 * LIMIT as usize]).unwrap();
    for index in (0..).take_while(|_| log.bytes_of(0) < 2 * LIMIT) {
        log.append(0, index, &[entry(0, index, 967)]).unwrap();
        while writer.step().unwrap() {}
    }
    assert!(log.pinning().is_empty());

    let (wake, woken) = std::sync::mpsc::channel();
    writer.on_work(move || _ = wake.send(()));
    // The snapshot shrinks just as the writer has become idle.
    writer.idle().unwrap();
    shrink(&snapshots);
    writer.step().unwrap();
    assert_eq!(log.pinning(), [0]);
    assert!(woken.try_recv().is_ok());
}

#[test]
fn a_damaged_entry_is_not_copied_and_its_group_is_named() {
    let disk = SimDisk::new(1);
    let Opened { log, mut writer, .. } = open(&disk);
    log.create(5, b"").unwrap();
    log.append(5, 0, &["damaged".into()]).unwrap();
    writer.step().unwrap();
    let name = "log-0000000000000001.seg";
    let at = disk.contents(name).unwrap().windows(7).position(|bytes| bytes == b"damaged").unwrap();
    disk.rot(name, at as u64, |byte| byte ^ 1);
    stage_garbage(&log);
    while writer.step().unwrap() {}
    assert!(matches!(log.read(5, 0..1, 0), Err(LogError::Corrupt { .. })));
    assert!(matches!(try_open(&copy_of(files(&disk)), OWNER), Err(LogError::Corrupt { .. })));
    assert_eq!(log.pinning(), [5]);
    log.purge(5, 0, b"").unwrap();
    while writer.step().unwrap() {}
    assert_eq!((log.pinning(), disk.file_len(name)), (Vec::new(), None));
}

/// Otherwise the collector would name this entry as damaged, and its owner, which reads it alone, would find nothing to repair.
#[test]
fn an_entry_that_is_intact_in_memory_does_not_fail_the_read_of_its_neighbour() {
    let disk = SimDisk::new(1);
    let Opened { log, mut writer, .. } = open(&disk);
    log.create(5, b"").unwrap();
    log.append(5, 0, &["on the disk".into()]).unwrap();
    writer.step().unwrap();
    let disk = copy_of(files(&disk));
    let Opened { log, mut writer, .. } = try_open(&disk, OWNER).unwrap();
    log.append(5, 1, &["damaged".into()]).unwrap();
    writer.step().unwrap();
    let name = "log-0000000000000001.seg";
    let at = disk.contents(name).unwrap().windows(7).position(|bytes| bytes == b"damaged").unwrap();
    disk.rot(name, at as u64, |byte| byte ^ 1);
    assert_eq!(log.read(5, 0..2, u64::MAX).unwrap(), ["on the disk", "damaged"]);
}

#[test]
fn votes_go_on_without_end_on_a_disk_that_others_have_filled() {
    let disk = SimDisk::new(1);
    let Opened { log, mut writer, .. } = open(&disk);
    log.create(1, b"").unwrap();
    log.append(1, 0, &[entry(1, 0, 2000)]).unwrap();
    writer.step().unwrap();
    disk.set_capacity(Some(0));
    for round in 0..300 {
        let position = log.save_vote(1, &entry(1, round, 200)).unwrap();
        while writer.step().unwrap() {}
        assert!(log.durable().unwrap() >= position && !log.has_space(), "round {round}");
    }
    disk.set_capacity(None);
    writer.idle().and_then(|()| writer.step()).unwrap();
    assert!(log.has_space());
}

fn copy_of(files: BTreeMap<String, Vec<u8>>) -> SimDisk {
    let disk = SimDisk::new(2);
    files.iter().for_each(|(name, bytes)| disk.create(name).unwrap().write_at(bytes, 0).unwrap());
    disk
}

#[test]
fn another_log_an_older_copy_and_a_newer_format_are_refused() {
    let refusal = |disk: &SimDisk, owner| try_open(disk, owner).err().unwrap().to_string();
    let disk = SimDisk::new(1);
    assert!(refusal(&disk, Owner { openings: 1, ..OWNER }).contains("holds no log"));
    let owner = open(&disk).owner;
    let before = files(&disk);
    assert!(refusal(&disk, Owner { id: 78, ..owner }).contains("another owner"));
    assert!(refusal(&disk, Owner { openings: 2, ..owner }).contains("an older copy"));
    assert_eq!(files(&disk), before);

    let with_head = |change: fn(&mut Vec<u8>)| {
        let disk = copy_of(before.clone());
        let single = quorate_log::open(disk.clone(), quorate_log::Options::default()).unwrap();
        let mut head = single.log.vote().unwrap().unwrap().to_vec();
        change(&mut head);
        single.log.save_vote(&head, Box::new(drop)).unwrap();
        single.writer.finish().unwrap();
        refusal(&disk, owner)
    };
    assert!(with_head(|head| head[8] = 2).contains("format version 2, this release reads up to 1"));
    assert!(with_head(Vec::clear).contains("the log of a single group"));
}

#[test]
fn a_missing_segment_and_a_renamed_snapshot_are_refused() {
    let disk = SimDisk::new(1);
    let Opened { log, writer, snapshots, .. } = open(&disk);
    stage_garbage(&log);
    writer.finish().unwrap();
    let segments: Vec<_> = disk.list().unwrap().into_iter().filter(|name| name.ends_with(".seg")).collect();
    assert!(segments.len() > 2);
    for name in segments {
        let disk = disk.copy();
        disk.remove(&name).unwrap();
        assert!(matches!(try_open(&disk, OWNER), Err(LogError::SegmentMissing { .. })), "{name}");
    }
    snapshots.save(1, b"state").unwrap();
    disk.rename("group-00000000000000000001.snap", "group-00000000000000000002.snap").unwrap();
    assert!(matches!(snapshots.load(2), Err(LogError::SnapshotCorrupt { .. })));
    assert_eq!(
        (snapshots.remove(2), snapshots.remove(2), snapshots.keys()),
        (Ok(()), Ok(()), Ok(Vec::new()))
    );
}

#[test]
fn groups_are_written_collected_and_read_on_a_real_disk() {
    let dir = tempfile::tempdir().unwrap();
    let directory = DiskDirectory::open(dir.path()).unwrap();
    let Opened { log, writer, snapshots, .. } = open(&directory);
    let (synced, syncs) = mpsc::channel();
    log.on_durable(move || _ = synced.send(()));
    let thread = writer.spawn().unwrap();
    (0..4).for_each(|key| _ = log.create(key, b"label").unwrap());
    // Larger than a segment, and never purged.
    let large = entry(3, 0, 40_000);
    log.append(3, 0, std::slice::from_ref(&large)).unwrap();
    for index in 0..40 {
        let mut position = 0;
        for key in 0..3 {
            log.append(key, index, &[entry(key, index, 3000)]).unwrap();
            log.save_committed(key, index).unwrap();
            position = log.purge(key, index.saturating_sub(2), b"id").unwrap();
        }
        log.flush();
        assert!(log.read(3, 0..1, 0).unwrap() == [large.clone()]);
        while log.durable().unwrap() < position {
            syncs.recv().unwrap();
        }
    }
    snapshots.save(2, b"state").unwrap();
    thread.close().unwrap();
    assert!(!dir.path().join("log-0000000000000002.seg").exists());
    let again = open(&directory);
    assert!(all(&again.log) == all(&log));
    assert_eq!(again.log.read(2, 38..40, u64::MAX).unwrap(), [entry(2, 38, 3000), entry(2, 39, 3000)]);
    assert_eq!(again.snapshots.load(2).unwrap().unwrap(), "state");
}

fn folder(version: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/shared-{version}"))
}

#[test]
fn the_current_version_is_written_as_its_golden_files() {
    let disk = SimDisk::new(1);
    let Opened { log, mut writer, snapshots, .. } = open(&disk);
    stage_garbage(&log);
    while writer.step().unwrap() {}
    log.truncate(u64::MAX, 2).unwrap();
    log.append(u64::MAX, 2, &["d".into()]).unwrap();
    log.purge(u64::MAX, 0, b"id").unwrap();
    log.create(2, b"new").unwrap();
    log.save_vote(2, b"other vote").unwrap();
    log.save_committed(u64::MAX, 2).unwrap();
    // The mark in the golden files does not cover the committed index, as in an idle log. `finish` would sync that record too.
    while writer.step().unwrap() {}
    writer.idle().unwrap();
    snapshots.save(u64::MAX, b"state").unwrap();
    golden::check(&folder(FORMAT_VERSION), &files(&disk)).unwrap();
}

#[test]
fn version_1_is_read() {
    let disk = copy_of(golden::read(&folder(1)).unwrap());
    let Opened { log, snapshots, owner, .. } = try_open(&disk, Owner { openings: 1, ..OWNER }).unwrap();
    let new =
        StoredGroup { key: 2, label: "new".into(), vote: Some("other vote".into()), ..Default::default() };
    let (label, vote, purged) = ("kept".into(), Some("vote".into()), Some((0, "id".into())));
    let kept = StoredGroup { key: u64::MAX, label, vote, purged, committed: Some(2), first: 1, end: 3 };
    assert_eq!(all(&log), [(new, vec![]), (kept, vec!["b".into(), "d".into()])]);
    assert_eq!((log.note(), owner.openings), (Some("note".into()), 2));
    assert_eq!((snapshots.keys(), snapshots.load(u64::MAX)), (Ok(vec![u64::MAX]), Ok(Some("state".into()))));
}

#[test]
fn a_flipped_bit_in_the_version_of_a_snapshot_is_damage() {
    let disk = SimDisk::new(1);
    let Opened { snapshots, .. } = open(&disk);
    snapshots.save(7, b"state").unwrap();
    let name = "group-00000000000000000007.snap";
    disk.rot(name, 8, |version| version ^ 2);
    assert!(matches!(snapshots.reader(7), Err(LogError::SnapshotCorrupt { .. })));
    disk.rot(name, 12, |checksum| !checksum);
    assert!(matches!(snapshots.reader(7), Err(LogError::FormatTooNew { found: 3, .. })));
}
