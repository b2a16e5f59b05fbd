//! Compares the database with a model, on real and simulated disks that fill up and lose power.

mod damage;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use quorate_host::StoredFile as _;
use quorate_host::fs::File;
use quorate_host::simulated::{Machine, World};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::engine::{Direction, MergeCounts, is_lack_of_space};

const KIB: u64 = 1024;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// The folder of a test.
struct Disk {
    folder: PathBuf,
    machine: Option<Machine>,
}

impl Disk {
    fn open(&self) -> Database {
        Database::open(&self.folder).unwrap()
    }

    /// The files with rows, the largest first.
    fn files(&self) -> Vec<(u64, PathBuf)> {
        let folder = if self.machine.is_some() { self.folder.clone() } else { self.folder.join("tables") };
        let files = fs::list(folder).unwrap().into_iter();
        let mut files: Vec<_> =
            files.filter_map(|file| Some((File::open(&file.path).ok()?.size().ok()?, file.path))).collect();
        files.sort_by(|one, other| other.cmp(one));
        files
    }

    fn used(&self) -> u64 {
        self.files().iter().map(|(bytes, _)| bytes).sum()
    }

    fn set_capacity(&self, database: &Database, bytes: u64) {
        match &self.machine {
            Some(machine) => machine.disk(&self.folder).set_capacity(Some(bytes)),
            None => database.0.backend.store.folder().unwrap().set_capacity(bytes),
        }
    }

    /// Flips a bit in the first copy of these bytes.
    fn damage(&self, pattern: &[u8]) {
        let position = |(_, file)| {
            Some((fs::read(&file).ok()?.windows(pattern.len()).position(|bytes| bytes == pattern)?, file))
        };
        let (offset, file) = self.files().into_iter().find_map(position).unwrap();
        flip(&file, offset as u64);
    }
}

fn flip(file: &Path, offset: u64) {
    let file = fs::OpenOptions::new().read(true).write(true).open(file).unwrap();
    let mut byte = [0];
    file.read_at(&mut byte, offset).unwrap();
    file.write_at(&[byte[0] ^ 1], offset).unwrap();
}

fn real(test: impl FnOnce(&Disk)) {
    let dir = tempfile::tempdir().unwrap();
    test(&Disk { folder: dir.path().into(), machine: None });
}

fn simulated_disk(world: &World) -> (Machine, Disk) {
    let machine = world.machine([10, 0, 0, 1]);
    machine.with(|| fs::create_dir("/state")).unwrap();
    machine.sync_all();
    (machine.clone(), Disk { folder: "/state".into(), machine: Some(machine) })
}

fn simulated(test: impl FnOnce(&Disk)) {
    let world = World::new(1);
    let (machine, disk) = simulated_disk(&world);
    machine.with(|| test(&disk));
}

fn both(test: fn(&Disk)) {
    simulated(test);
    real(test);
}

impl Database {
    /// Writes the changes, and merges the files as on a small disk, where two new files are enough for a merge.
    pub(crate) fn merge_early(&self) {
        self.0.backend.store.folder().unwrap().set_capacity(100_000 * KIB);
        settle(self);
    }
}

/// Opens a database without threads, so that the test decides when it writes and merges.
fn open_paused(disk: &Disk) -> Database {
    let mut database = disk.open();
    Arc::get_mut(&mut database.0).unwrap().close();
    database
}

fn merge_all_due(database: &Database) -> io::Result<()> {
    while database.0.merge()? {}
    Ok(())
}

/// Waits for the threads of a database.
#[track_caller]
fn wait_until(is_reached: impl Fn() -> bool) {
    for _ in 0..6000 {
        if is_reached() {
            return;
        }
        thread::sleep(Duration::from_millis(10));
    }
    panic!("the condition was not reached");
}

fn settle(database: &Database) {
    database.sync().unwrap();
    while database.0.merge().unwrap() {}
}

fn value(slot: Slot, number: u32, bytes: usize) -> Vec<u8> {
    let mut value = format!("<{slot} {number}>").into_bytes();
    value.extend_from_slice(&vec![0; bytes]);
    value
}

/// Puts values of about this size, or deletes rows.
fn write(database: &Database, slot: Slot, numbers: Range<u32>, bytes: Option<usize>) {
    let mut view = database.view(slot);
    for number in numbers {
        view.set(Section::Data, &number.to_be_bytes(), bytes.map(|bytes| value(slot, number, bytes)))
            .unwrap();
    }
    database.commit(view).unwrap();
}

fn content(view: &SlotView) -> io::Result<Model> {
    view.range(Section::Data, &[], None)
        .map(|row| row.map(|row| (row.key.to_vec(), row.value.to_vec())))
        .collect()
}

/// Checks that a view has exactly these rows, unless a read fails.
fn check(view: &SlotView, slot: Slot, numbers: Range<u32>, bytes: usize) -> io::Result<()> {
    let expected: Model =
        numbers.map(|number| (number.to_be_bytes().into(), value(slot, number, bytes))).collect();
    let found = content(view).map(|found| assert!(found == expected, "slot {slot} has wrong rows"));
    for (name, value) in &expected {
        assert!(view.get(Section::Data, name)?.as_deref() == Some(value));
    }
    found
}

/// Reads a drawn range from drawn ends.
fn compare(view: &SlotView, model: &Model, rng: &mut StdRng) {
    let start = if rng.random() { vec![rng.random()] } else { Vec::new() };
    let end = rng.random_bool(0.5).then(|| vec![rng.random()]);
    assert_eq!(view.get(Section::Data, &start).unwrap().as_deref(), model.get(&start).map(Vec::as_slice));
    let mut rows = view.range(Section::Data, &start, end.as_deref());
    let mut expected = model.range(start..).filter(|(name, _)| end.as_ref().is_none_or(|end| *name < end));
    let forward = [0.0, 0.5, 1.0][rng.random_range(0..3)];
    for _ in 0..rng.random_range(1..150) {
        let direction = if rng.random_bool(forward) { Direction::Forward } else { Direction::Backward };
        let row = direction.next(&mut rows).transpose().unwrap();
        let expected = direction.next(&mut expected).map(|(name, value)| (&name[..], &value[..]));
        assert_eq!(row.as_ref().map(|row| (&*row.key, &*row.value)), expected);
    }
}

#[test]
fn drawn_operations_match_a_model() {
    both(|disk| {
        let rng = &mut StdRng::seed_from_u64(1);
        let mut database = disk.open();
        let mut models = BTreeMap::<Slot, Model>::new();
        let mut old = Vec::new();
        for round in 0..150_u8 {
            let slot = [0, 7, Slot::MAX][rng.random_range(0..3)];
            let model = models.entry(slot).or_default();
            let mut view = database.view(slot);
            view.set(Section::RaftMetadata, &[], Some(vec![round])).unwrap();
            for _ in 0..3 {
                let savepoint = (view.clone(), model.clone());
                let value = rng.random_bool(0.6).then(|| vec![round; rng.random_range(0..600)]);
                for name in (rng.random()..=u8::MAX).take([1, 30, 70][rng.random_range(0..3)]) {
                    view.set(Section::Data, &[name], value.clone()).unwrap();
                    model.remove(&[name][..]);
                    model.extend(value.clone().map(|value| (vec![name], value)));
                }
                compare(&view, model, rng);
                if rng.random_bool(0.2) {
                    (view, *model) = savepoint;
                } else {
                    old.push(savepoint);
                }
            }
            database.commit(view).unwrap();
            old.drain(..old.len().saturating_sub(8)).for_each(|(view, model)| compare(&view, &model, rng));

            match rng.random_range(0..25) {
                0 => {
                    database.destroy(slot).unwrap();
                    models.remove(&slot);
                }
                1 => {
                    old.clear();
                    drop(database);
                    database = disk.open();
                }
                2..8 => database.sync().unwrap(),
                _ => {}
            }
            assert!(database.slots().unwrap().iter().eq(models.keys()));
            let model = models.get(&slot).cloned().unwrap_or_default();
            compare(&database.view(slot), &model, rng);
            assert_eq!(
                database.bytes(slot).unwrap(),
                model.values().map(|value| 1 + value.len() as u64).sum::<u64>()
            );
        }
    });
}

/// Changes three slots of the real tree, which together fill several files. The test writes and merges itself, so that a seed repeats.
fn run_drawn_merges(disk: &Disk, rng: &mut StdRng) {
    let mut database = open_paused(disk);
    let mut models = BTreeMap::<Slot, Model>::new();
    let mut durable = models.clone();
    let mut old = Vec::new();
    for round in 0..60_u8 {
        let slot = rng.random_range(0..3);
        let model = models.entry(slot).or_default();
        let mut view = database.view(slot);
        view.set(Section::RaftMetadata, &[], Some(vec![round])).unwrap();
        let is_put = model.len() < 100 || rng.random_bool(0.5);
        let value = is_put.then(|| vec![round; rng.random_range(0..24_000)]);
        let first = if model.is_empty() { 0 } else { rng.random() };
        for name in (first..=u8::MAX).step_by(rng.random_range(1..5)) {
            view.set(Section::Data, &[name], value.clone()).unwrap();
            model.remove(&[name][..]);
            model.extend(value.clone().map(|value| (vec![name], value)));
        }
        database.commit(view).unwrap();
        if rng.random_bool(0.1) {
            old.push((database.view(slot), model.clone()));
        }
        if rng.random_bool(0.1) {
            database.destroy(slot).unwrap();
            models.remove(&slot);
        }

        // Commits would wait for the writer beyond this size.
        if rng.random_bool(0.8) || database.0.lock().bytes() > 4 * MIB {
            disk.set_capacity(&database, 200_000 * KIB);
            assert!(database.0.write_next());
            durable.clone_from(&models);
        }
        // With little space, outdated rows leave file by file, and some merges fail halfway.
        let free = [1500, 4000, 200_000][rng.random_range(0..3)] * KIB;
        disk.set_capacity(&database, disk.used() + free);
        if let Err(error) = merge_all_due(&database) {
            assert!(is_lack_of_space(&error), "{error}");
        }

        old.iter().for_each(|(view, model)| compare(view, model, rng));
        old.retain(|_| rng.random_bool(0.6));
        // Without its threads, the database writes nothing when it is dropped. So this is a crash.
        if rng.random_bool(0.15) {
            old.clear();
            drop(database);
            database = open_paused(disk);
            models.clone_from(&durable);
        }

        assert!(database.slots().unwrap().iter().eq(models.keys()), "round {round}");
        for (slot, model) in &models {
            let view = database.view(*slot);
            assert!(content(&view).unwrap() == *model, "slot {slot} has wrong rows in round {round}");
            compare(&view, model, rng);
        }
    }
}

/// With `SEED`, which `.ci/full tables` draws, it runs more seeds from that one on.
#[test]
fn drawn_merges_and_crashes_change_no_row() {
    let first = std::env::var("SEED").map(|seed| seed.parse::<u64>().unwrap());
    for seed in first.map_or(0..1, |first| first..first + 30) {
        println!("SEED={seed}");
        real(|disk| run_drawn_merges(disk, &mut StdRng::seed_from_u64(seed)));
    }
    let counts = MergeCounts::take();
    println!("{counts:?}");
    let MergeCounts { of_levels, of_all_files, swept_files, dropped_spans } = counts;
    assert!(![of_levels, of_all_files, swept_files, dropped_spans].contains(&0), "{counts:?}");
}

#[test]
fn a_power_failure_at_any_change_leaves_whole_transactions() {
    for changes in 0.. {
        let world = World::new(changes);
        let (machine, disk) = simulated_disk(&world);
        machine.fail_power_after(Some(changes));
        let mut synced = 0;
        let run = machine.with(|| {
            let database = Database::open(&disk.folder)?;
            for round in 1..5_u32 {
                let mut view = database.view(1);
                view.set(Section::Data, &(round - 1).to_be_bytes(), None)?;
                view.set(Section::Data, &round.to_be_bytes(), Some(value(1, round, 40_000)))?;
                view.set(Section::RaftMetadata, &round.to_be_bytes(), Some(Vec::new()))?;
                database.commit(view)?;
                database.sync()?;
                synced = round;
            }
            io::Result::Ok(())
        });
        machine.fail_power_after(None);
        machine.with(|| {
            let view = disk.open().view(1);
            let round = view.range(Section::RaftMetadata, &[], None).count() as u32;
            assert!(round >= synced);
            check(&view, 1, round.max(1)..round + 1, 40_000).unwrap();
        });
        if run.is_ok() {
            return assert!(changes > 20);
        }
    }
}

#[test]
fn slots_are_written_on_several_threads_but_each_by_one() {
    real(|disk| {
        let database = &disk.open();
        thread::scope(|scope| {
            for slot in 0..4 {
                scope.spawn(move || {
                    for round in 0..20 {
                        write(database, slot, 0..20, Some(round));
                        database.sync().unwrap();
                        check(&database.view(slot), slot, 0..20, round).unwrap();
                    }
                });
            }
        });
        let mut late = database.view(0);
        write(database, 0, 0..1, None);
        assert_eq!(late.set(Section::Data, &[0; 70_000], None).unwrap_err().kind(), ErrorKind::InvalidInput);
        assert_eq!(late.range(Section::Data, &[1; 70_000], None).count(), 0);
        late.set(Section::Data, &[0; 60_000], Some(Vec::new())).unwrap();
        assert_eq!(database.commit(late).unwrap_err().kind(), ErrorKind::Other);
    });
}

#[test]
fn a_queue_walks_few_tombstones_from_either_end() {
    for direction in [Direction::Forward, Direction::Backward] {
        real(|disk| {
            let database = disk.open();
            write(&database, 1, 0..600, Some(0));
            for _ in 0..6 {
                database.sync().unwrap();
                let mut view = database.view(1);
                for _ in 0..100 {
                    let mut rows = view.range(Section::Data, &[], None);
                    let row = direction.next(&mut rows).unwrap().unwrap();
                    assert!(rows.tombstones <= 16, "{}", rows.tombstones);
                    view.set(Section::Data, &row.key, None).unwrap();
                }
                database.commit(view).unwrap();
            }
            write(&database, 1, 300..301, Some(0));
            check(&database.view(1), 1, 300..301, 0).unwrap();
        });
    }
}

#[test]
fn a_full_disk_keeps_commits_in_memory_and_refuses_loads() {
    both(|disk| {
        write(&disk.open(), 1, 0..100, Some(1000));
        if let Some(machine) = &disk.machine {
            machine.disk(&disk.folder).set_capacity(Some(0));
        }
        let database = disk.open();
        disk.set_capacity(&database, 0);
        database.sync().unwrap();
        write(&database, 1, 0..50, None);
        write(&database, 2, 0..100, Some(5000));
        assert!(database.spare_bytes() > 500_000);
        assert_eq!(database.sync().unwrap_err().kind(), ErrorKind::StorageFull);
        check(&database.view(1), 1, 50..100, 1000).unwrap();
        let mut loaded = database.view(3);
        loaded.set(Section::Data, b"", Some(Vec::new())).unwrap();
        assert_eq!(database.load(loaded.clone()).unwrap_err().kind(), ErrorKind::StorageFull);

        disk.set_capacity(&database, 10_000 * KIB);
        wait_until(|| database.load(loaded.clone()).is_ok());
        drop((loaded, database));
        check(&disk.open().view(2), 2, 0..100, 5000).unwrap();
    });
}

#[test]
fn the_changes_in_memory_have_a_limit_on_a_full_disk() {
    simulated(|disk| {
        let database = disk.open();
        disk.set_capacity(&database, 0);
        write(&database, 1, 0..1, Some(MIB));
        database.0.lock().waiting_bytes += FULL_BYTES_MAX;
        let mut view = database.view(2);
        view.set(Section::Data, b"", Some(Vec::new())).unwrap();
        assert_eq!(database.commit(view).unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!(database.slots().unwrap(), [1]);
        database.0.lock().waiting_bytes -= FULL_BYTES_MAX;
    });
}

/// The node keeps spare space for the changes in memory, and refuses commands while it lacks that space.
#[test]
fn changes_that_become_obsolete_during_a_refused_write_are_no_longer_counted() {
    real(|disk| {
        let database = open_paused(disk);
        disk.set_capacity(&database, 0);
        write(&database, 1, 0..10, Some(10_000));
        write(&database, 2, 0..10, Some(10_000));
        thread::scope(|scope| {
            // The write waits for this lock, after it has taken the changes.
            let durable = database.0.backend.durable.lock();
            scope.spawn(|| database.0.write_next());
            wait_until(|| database.0.lock().waiting_bytes == 0);
            write(&database, 1, 0..10, None);
            database.destroy(2).unwrap();
            drop(durable);
        });
        let state = database.0.lock();
        assert!(state.is_full && state.bytes() < 2000, "{}", state.bytes());
    });
}

#[test]
fn a_lack_of_file_descriptors_passes() {
    simulated(|disk| {
        let database = disk.open();
        let files = disk.machine.as_ref().unwrap().disk(&disk.folder);
        write(&database, 1, 0..1, Some(0));
        files.set_out_of_descriptors(true);
        assert_eq!(database.sync().unwrap_err().kind(), ErrorKind::StorageFull);
        files.set_out_of_descriptors(false);
        database.sync().unwrap();
    });
}

/// The disk has no space for a merge of all files.
#[test]
fn a_small_slot_and_deleted_rows_return_their_space_without_further_writes() {
    both(|disk| {
        let database = disk.open();
        disk.set_capacity(&database, 100_000 * KIB);
        for first in 0..8 {
            (0..100).for_each(|slot| write(&database, slot, first * 2..first * 2 + 2, Some(15_000)));
            settle(&database);
        }
        disk.set_capacity(&database, disk.used() + 12_000 * KIB);
        let before = disk.used();
        database.destroy(50).unwrap();
        wait_until(|| disk.used() < before - 200 * KIB);

        write(&database, 30, 1..16, None);
        wait_until(|| disk.used() < before - 400 * KIB);

        // A long reader keeps only its own files.
        let reader = database.view(99);
        (40..80).for_each(|slot| write(&database, slot, 0..16, None));
        wait_until(|| disk.used() < before - 3000 * KIB);
        check(&reader, 99, 0..16, 15_000).unwrap();
        drop((reader, database));

        let database = disk.open();
        for slot in 0..100 {
            let rows = match slot {
                40..80 => 0,
                30 => 1,
                _ => 16,
            };
            check(&database.view(slot), slot, 0..rows, 15_000).unwrap();
        }
    });
}

/// A tombstone takes space until a merge removes its row. Here all tombstones together are larger than the free space.
#[test]
fn deletions_do_not_take_the_space_for_their_own_merge() {
    const ROWS: u32 = 1536;
    let name = |number: u32| number.wrapping_mul(0x9e37_79b9).to_be_bytes().repeat(4000);
    real(|disk| {
        let database = disk.open();
        disk.set_capacity(&database, 400 * MIB as u64);
        let change_all = |value: Option<Vec<u8>>| {
            for number in 0..ROWS {
                let mut view = database.view(1);
                view.set(Section::Data, &name(number), value.clone()).unwrap();
                database.commit(view).unwrap();
            }
        };
        change_all(Some(vec![1; 16_000]));
        settle(&database);
        let before = disk.used();
        // Without the constant part, which would hide the fault in a state that is small enough for a test.
        let spare = database.spare_bytes() - 32 * MIB as u64;
        assert!(spare < before * 3 / 4, "{spare} bytes are kept free for {before}");

        disk.set_capacity(&database, before + spare);
        change_all(None);
        wait_until(|| disk.used() < before / 8);
        assert_eq!(content(&database.view(1)).unwrap(), Model::new());
    });
}

#[test]
fn a_large_slot_is_destroyed_although_the_waiting_changes_do_not_fit() {
    both(|disk| {
        let database = disk.open();
        disk.set_capacity(&database, 100_000 * KIB);
        for first in 0..8 {
            write(&database, 1, first * 20..first * 20 + 20, Some(100_000));
            settle(&database);
        }
        disk.set_capacity(&database, disk.used() + 64 * KIB);
        write(&database, 2, 0..10, Some(10_000));
        database.destroy(1).unwrap();
        wait_until(|| disk.used() < 200 * KIB && database.sync().is_ok());
        check(&database.view(2), 2, 0..10, 10_000).unwrap();
    });
}

/// The names have a long common prefix, so the files are smaller than their estimate, which hides deletions from the next start.
#[test]
fn a_small_deletion_rewrites_only_its_files_and_only_on_a_short_disk() {
    real(|disk| {
        let start = |free| {
            let database = open_paused(disk);
            disk.set_capacity(&database, disk.used() + free * MIB as u64);
            merge_all_due(&database).unwrap();
            database
        };
        let set = |database: &Database, numbers: Range<u32>, value: Option<Vec<u8>>| {
            let mut view = database.view(1);
            for number in numbers {
                let name = [&[0; 500][..], &number.to_be_bytes()].concat();
                view.set(Section::Data, &name, value.clone()).unwrap();
            }
            database.commit(view).unwrap();
            assert!(database.0.write_next());
        };
        let database = start(800);
        for first in 0..8 {
            set(&database, first * 400..first * 400 + 400, Some(vec![0; 3000]));
        }
        merge_all_due(&database).unwrap();
        let files = disk.files();
        let before = disk.used();
        let rewritten = || files.iter().filter(|(_, file)| !fs::exists(file)).count();

        set(&database, 0..50, None);
        merge_all_due(&database).unwrap();
        drop(database);
        drop(start(800));
        assert_eq!(rewritten(), 0);

        drop(start(100));
        assert_eq!(rewritten(), 1);
        assert!(disk.used() < before - 100 * KIB);
    });
}

/// The files contain the time of their creation, so they cannot be compared with new ones.
#[test]
fn the_golden_database_opens() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/database-1");
    let golden = Disk { folder, machine: None };
    if std::env::var_os("GOLDEN").is_some() && !fs::exists(&golden.folder) {
        fs::create_dir(&golden.folder).unwrap();
        let database = open_paused(&golden);
        for first in 0..8 {
            (1..5).for_each(|slot| write(&database, slot, first..first + 1, Some(10)));
            assert!(database.0.write_next());
        }
        merge_all_due(&database).unwrap();
        database.destroy(2).unwrap();
        write(&database, 3, 0..2, None);
        write(&database, 4, 0..8, Some(20));
        let mut view = database.view(1);
        view.set(Section::RaftMetadata, b"applied", Some(vec![7])).unwrap();
        database.commit(view).unwrap();
        assert!(database.0.write_next());
    }

    real(|disk| {
        copy(&golden.folder, &disk.folder);
        let database = disk.open();
        assert_eq!(database.slots().unwrap(), [1, 3, 4]);
        assert_eq!(database.bytes(1).unwrap(), 8 * 19);
        assert_eq!(*database.view(1).get(Section::RaftMetadata, b"applied").unwrap().unwrap(), [7]);
        write(&database, 2, 9..10, Some(0));
        settle(&database);
        for (slot, numbers, bytes) in [(1, 0..8, 10), (2, 9..10, 0), (3, 2..8, 10), (4, 0..8, 20)] {
            check(&database.view(slot), slot, numbers, bytes).unwrap();
        }
    });
}

/// Copies a folder with its folders.
fn copy(from: &Path, to: &Path) {
    for entry in fs::list(from).unwrap() {
        let to = to.join(entry.name());
        if entry.is_dir {
            fs::create_dir(&to).unwrap();
            copy(&entry.path, &to);
        } else {
            fs::write(to, fs::read(&entry.path).unwrap()).unwrap();
        }
    }
}

#[test]
fn a_missing_list_is_an_interrupted_first_opening_only_without_rows() {
    real(|disk| {
        drop(disk.open());
        fs::remove_file(disk.folder.join("current")).unwrap();
        fs::write(disk.folder.join("v0"), "torn").unwrap();
        write(&disk.open(), 1, 0..1, Some(0));
        fs::remove_file(disk.folder.join("current")).unwrap();
        assert_eq!(Database::open(&disk.folder).err().unwrap().kind(), ErrorKind::InvalidData);
    });
}

/// If the rows differ, raise the format in `directory.rs`, and read both.
#[test]
fn rows_are_stored_as_before_and_other_formats_are_refused() {
    both(|disk| {
        fs::write(disk.folder.join("types"), "").unwrap();
        write(&disk.open(), 7, 2..3, Some(0));
        let store = engine::open(&disk.folder, Layout::Slots, MIB).unwrap();
        let row = |name| store.layers().value(name).unwrap().unwrap().to_vec();
        assert_eq!(row(&[0]), [1, 1, 1, 7, 0, 9, 26, 0]);
        assert_eq!(row(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2]), b"<7 2>");
        store.add(&mut [(vec![0], Some(vec![2]))].into_iter(), 1, 1).unwrap();
        drop(store);
        assert_eq!(Database::open(&disk.folder).err().unwrap().kind(), ErrorKind::Unsupported);
    });
    real(|disk| {
        drop(engine::open(&disk.folder, Layout::Single, MIB).unwrap());
        assert_eq!(Database::open(&disk.folder).err().unwrap().kind(), ErrorKind::Unsupported);
    });
}

#[test]
fn a_bound_may_be_longer_than_the_tree_allows() {
    real(|disk| {
        let store = engine::open(&disk.folder, Layout::Single, MIB).unwrap();
        let mut rows = [1, 2].into_iter().map(|name| (vec![name], Some(vec![name])));
        store.add(&mut rows, 1, 1).unwrap();
        let found = store.rows().range(vec![1; 70_000]..vec![2; 70_000]).map(|row| row.unwrap().key.to_vec());
        assert_eq!(Vec::from_iter(found), [[2]]);
    });
}
