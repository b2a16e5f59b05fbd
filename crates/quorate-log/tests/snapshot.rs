//! Snapshot files are complete or absent.

use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use quorate_log::sim_disk::{Left, PowerCut, SimDisk};
use quorate_log::{Directory, LockFailure, LogError, NewestSnapshot, SnapshotStore};

fn data(seed: u8, len: usize) -> Vec<u8> {
    (0..len).map(|i| (i as u8).wrapping_mul(31).wrapping_add(seed)).collect()
}

fn write(store: &SnapshotStore<SimDisk>, seed: u8, len: usize) -> Result<(), LogError> {
    let mut writer = store.create(&[seed; 10])?;
    for piece in data(seed, len).chunks(1000) {
        if writer.write_all(piece).is_err() {
            return Err(LogError::Closed);
        }
    }
    writer.finish().map(|_| ())
}

/// Returns the seed of the newest intact snapshot, and the number of newer damaged ones.
fn newest(store: &SnapshotStore<SimDisk>, len: usize) -> Result<(Option<u8>, usize), LogError> {
    let NewestSnapshot { snapshot, damaged } = store.newest()?;
    let seed = snapshot.map(|mut snapshot| {
        let seed = snapshot.meta()[0];
        assert_eq!(snapshot.meta(), [seed; 10]);
        let mut read = Vec::new();
        snapshot.read_to_end(&mut read).unwrap();
        assert_eq!(read, data(seed, len));
        seed
    });
    Ok((seed, damaged.len()))
}

#[test]
fn a_snapshot_without_a_name_can_be_read_and_is_not_stored() {
    let disk = SimDisk::new(1);
    let store = SnapshotStore::open(disk.clone(), 1).unwrap();
    write(&store, 1, 10).unwrap();
    for len in [0, 999, 300_000] {
        let mut writer = store.create(&[2; 10]).unwrap();
        writer.write_all(&data(2, len)).unwrap();
        let mut unnamed = writer.finish_unnamed().unwrap();
        assert_eq!(disk.list().unwrap().len(), 1, "only the stored one");
        assert_eq!((unnamed.meta(), unnamed.data_len()), (&[2; 10][..], len as u64));
        let mut read = Vec::new();
        unnamed.read_to_end(&mut read).unwrap();
        assert_eq!(read, data(2, len), "and its checksum is right");
    }
    assert_eq!(newest(&store, 10).unwrap(), (Some(1), 0));
    store.clear().unwrap();
    assert_eq!((newest(&store, 10).unwrap(), store.sizes().newest), ((None, 0), 0));
}

#[test]
fn a_long_snapshot_is_synced_in_parts() {
    let disk = SimDisk::new(1);
    let mut writer = SnapshotStore::open(disk.clone(), 1).unwrap().create(&[]).unwrap();
    let (mebibyte, before) = (data(1, 1024 * 1024), disk.syncs());
    let mut syncs = Vec::new();
    for _ in 0..12 {
        writer.write_all(&mebibyte).unwrap();
        syncs.push(disk.syncs() - before);
    }
    assert!(syncs.chunks(5).all(|five| five.last() > five.first()), "much data would wait: {syncs:?}");
}

#[test]
fn the_newest_is_read_back_and_older_ones_go() {
    for len in [0, 1, 999, 300_000] {
        let disk = SimDisk::new(1);
        let store = SnapshotStore::open(disk.clone(), 1).unwrap();
        assert_eq!(newest(&store, len).unwrap(), (None, 0));
        for seed in 1..4 {
            write(&store, seed, len).unwrap();
            assert_eq!(newest(&store, len).unwrap(), (Some(seed), 0));
            assert_eq!(disk.list().unwrap().len(), 1);
        }
    }
}

#[test]
fn a_power_cut_at_any_operation_leaves_the_old_or_the_new_one() {
    for how in [PowerCut::LoseAll, PowerCut::KeepAll, PowerCut::Tear { sector: 512, left: Left::Old }] {
        for cut in 0.. {
            let disk = SimDisk::new(cut);
            let store = SnapshotStore::open(disk.clone(), 1).unwrap();
            write(&store, 1, 600_000).unwrap();
            disk.cut_power_at(Some(disk.changes() + cut));
            let finished = write(&store, 2, 600_000).is_ok();
            disk.restart(how);
            let store = SnapshotStore::open(disk.clone(), 1).unwrap();
            let (seed, damaged) = newest(&store, 600_000).unwrap();
            assert!(seed == Some(2) || (seed == Some(1) && !finished), "cut {cut}, {how:?}: {seed:?}");
            assert_eq!(damaged, 0, "a torn one never gets its name");
            assert!(disk.list().unwrap().iter().all(|name| !name.ends_with(".tmp")));
            if finished {
                assert!(cut > 5);
                break;
            }
        }
    }
}

/// The node purges the log entries that the snapshot covers which it found.
#[test]
fn a_power_cut_does_not_take_away_what_was_found_after_the_process_was_killed() {
    for cut in 0.. {
        let disk = SimDisk::new(cut);
        let store = SnapshotStore::open(disk.clone(), 1).unwrap();
        write(&store, 1, 3000).unwrap();
        disk.cut_power_at(Some(disk.changes() + cut));
        let finished = write(&store, 2, 3000).is_ok();
        disk.restart(PowerCut::KeepAll);
        let found = newest(&SnapshotStore::open(disk.clone(), 1).unwrap(), 3000).unwrap();
        disk.restart(PowerCut::LoseAll);
        let left = newest(&SnapshotStore::open(disk.clone(), 1).unwrap(), 3000).unwrap();
        assert_eq!(found, left, "killed at change {cut}");
        if finished {
            assert!(cut > 4);
            break;
        }
    }
}

#[test]
fn a_damaged_one_is_an_error_and_falls_back_to_the_one_before() {
    let disk = SimDisk::new(1);
    let store = SnapshotStore::open(disk.clone(), 2).unwrap();
    (1..4).for_each(|seed| write(&store, seed, 50_000).unwrap());
    let names = disk.list().unwrap();
    assert_eq!(names.len(), 2);
    for offset in [0, 12, 30, 4096, 4100, 30_000, 4096 + 10 + 49_999] {
        disk.rot(&names[1], offset, |byte| byte ^ 8);
        assert_eq!(newest(&store, 50_000).unwrap(), (Some(2), 1), "byte {offset}");
        disk.rot(&names[1], offset, |byte| byte ^ 8);
    }
    assert_eq!(newest(&store, 50_000).unwrap(), (Some(3), 0));
    disk.rot(&names[0], 5000, |byte| !byte);
    disk.rot(&names[1], 5000, |byte| !byte);
    let error = newest(&store, 50_000).unwrap_err();
    assert!(matches!(&error, LogError::SnapshotCorrupt { file, .. } if *file == names[1]), "{error}");

    disk.rot(&names[1], 8, |_| 9);
    assert!(matches!(store.newest(), Err(LogError::FormatTooNew { found: 9, .. })));
}

#[test]
fn rot_under_an_open_reader_is_seen_by_its_end() {
    let disk = SimDisk::new(1);
    let store = SnapshotStore::open(disk.clone(), 1).unwrap();
    write(&store, 1, 50_000).unwrap();
    let mut snapshot = store.newest().unwrap().snapshot.unwrap();
    disk.rot(snapshot.name(), 20_000, |byte| !byte);
    let error = snapshot.read_to_end(&mut Vec::new()).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
}

#[test]
fn an_abandoned_one_leaves_nothing_and_a_full_disk_leaves_the_old_one() {
    let disk = SimDisk::new(1);
    let store = SnapshotStore::open(disk.clone(), 1).unwrap();
    write(&store, 1, 1000).unwrap();
    let mut writer = store.create(b"meta").unwrap();
    writer.write_all(&[1; 1000]).unwrap();
    drop(writer);
    assert_eq!(disk.list().unwrap().len(), 1);
    disk.set_capacity(Some(20_000));
    let mut writer = store.create(b"meta").unwrap();
    writer.write_all(&[1; 100_000]).unwrap();
    assert!(matches!(writer.finish(), Err(LogError::NoSpace { .. })));
    assert_eq!(newest(&store, 1000).unwrap(), (Some(1), 0));
    assert_eq!(disk.list().unwrap().len(), 1);
}

#[test]
fn the_one_finished_last_is_the_newest_and_a_replaced_one_stays_readable() {
    let disk = SimDisk::new(1);
    let store = SnapshotStore::open(disk, 1).unwrap();
    let (mut early, mut late) = (store.create(&[1; 10]).unwrap(), store.create(&[2; 10]).unwrap());
    late.write_all(&data(2, 100)).unwrap();
    let mut replaced = late.finish().unwrap();
    early.write_all(&data(1, 100)).unwrap();
    early.finish().unwrap();
    assert_eq!(newest(&store, 100).unwrap(), (Some(1), 0));
    let mut read = Vec::new();
    replaced.read_to_end(&mut read).unwrap();
    assert_eq!(read, data(2, 100));
}

/// A disk whose listing needs a descriptor, as a real one does. It runs a hook after the next rename.
#[derive(Clone)]
struct Hooked(SimDisk, Arc<Mutex<Option<Hook>>>);

type Hook = Box<dyn FnOnce() + Send>;

impl Directory for Hooked {
    type File = <SimDisk as Directory>::File;
    type Lock = <SimDisk as Directory>::Lock;

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to).map(|()| self.1.lock().unwrap().take().map_or((), |hook| hook()))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        match self.0.open("absent") {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => self.0.list(),
        }
    }

    fn create(&self, name: &str) -> io::Result<Self::File> {
        self.0.create(name)
    }

    fn open(&self, name: &str) -> io::Result<Self::File> {
        self.0.open(name)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn lock(&self) -> Result<Self::Lock, LockFailure> {
        self.0.lock()
    }

    fn new_id(&self) -> u128 {
        self.0.new_id()
    }

    fn location(&self) -> String {
        self.0.location()
    }
}

#[test]
fn a_snapshot_that_is_finished_without_descriptors_is_the_newest() {
    let disk = SimDisk::new(1);
    let store = SnapshotStore::open(Hooked(disk.clone(), Arc::default()), 2).unwrap();
    let last = store.create(b"last").unwrap();
    (0..4).for_each(|_| drop(store.create(b"earlier").unwrap().finish().unwrap()));
    disk.set_out_of_descriptors(true);
    last.finish().unwrap();
    disk.set_out_of_descriptors(false);
    assert_eq!(store.newest().unwrap().snapshot.unwrap().meta(), b"last");
}

#[test]
fn a_writer_that_finds_the_disk_full_spares_a_snapshot_that_is_being_published() {
    let disk = Hooked(SimDisk::new(1), Arc::default());
    let store = SnapshotStore::open(disk.clone(), 2).unwrap();
    store.create(b"old").unwrap().finish().unwrap();
    let (new, mut other, full) = (store.create(b"new").unwrap(), store.create(&[]).unwrap(), disk.0.clone());
    let ((rename, renamed), (end, ended)) = (mpsc::channel(), mpsc::channel());
    let writer = std::thread::spawn(move || {
        renamed.recv().unwrap();
        full.set_capacity(Some(0));
        other.write_all(&vec![0; 1 << 20]).unwrap_err();
        _ = end.send(());
    });
    *disk.1.lock().unwrap() = Some(Box::new(move || {
        rename.send(()).unwrap();
        // A correct writer waits for the publication. The time only gives a wrong one its chance.
        _ = ended.recv_timeout(Duration::from_millis(200));
    }));
    new.finish().unwrap();
    writer.join().unwrap();
    assert_eq!(store.newest().unwrap().snapshot.unwrap().meta(), b"new");
}

#[test]
fn a_slightly_larger_one_fits_into_the_blocks_of_the_older_one() {
    let disk = SimDisk::new(1);
    disk.allocate_blocks();
    disk.set_capacity(Some(4 * 4096));
    let store = SnapshotStore::open(disk.clone(), 2).unwrap();
    write(&store, 1, 260).unwrap();
    write(&store, 2, 280).unwrap();
    assert_eq!(disk.free().unwrap(), 0);
    write(&store, 3, 300).unwrap();
    assert!(write(&store, 4, 5000).is_err());
    assert_eq!(newest(&store, 300).unwrap(), (Some(3), 0));
}
