//! Flipped bits and unreadable files cost only the slots that they touch, and never give a wrong row.

use super::*;

/// Does what a fleet does: copies each damaged slot to a new one, and destroys it. Returns these slots.
fn repair(database: &Database, numbers: Range<u32>, bytes: usize) -> Vec<Slot> {
    let mut damaged = Vec::new();
    for slot in database.slots().unwrap() {
        if let Err(error) = check(&database.view(slot), slot, numbers.clone(), bytes) {
            assert_eq!(error.kind(), ErrorKind::InvalidData);
            assert!(database.damage(slot).is_some());
        }
        if database.damage(slot).is_some() {
            write(database, slot + 100, numbers.clone(), Some(bytes));
            database.destroy(slot).unwrap();
            damaged.push(slot);
        }
    }
    damaged
}

#[test]
fn a_read_reports_damage_for_its_slot_only() {
    both(|disk| {
        let database = disk.open();
        (0..5).for_each(|slot| write(&database, slot, 0..80, Some(500)));
        settle(&database);
        disk.damage(b"<2 40>");
        assert_eq!(repair(&database, 0..80, 500), [2]);
        settle(&database);
        drop(database);
        assert!(repair(&disk.open(), 0..80, 500).is_empty());
    });
}

/// The damaged file also has tombstones and newer values of other slots, and older values of the damaged slot lie below it.
#[test]
fn a_merge_gets_past_damage_and_the_lost_rows_stay_an_error() {
    real(|disk| {
        let database = disk.open();
        (0..5).for_each(|slot| write(&database, slot, 0..80, Some(100)));
        settle(&database);
        for slot in 0..5 {
            write(&database, slot, 0..10, None);
            write(&database, slot, 10..80, Some(500));
        }
        database.sync().unwrap();
        disk.damage(b"<2 40>");
        let early = database.view(2);
        for _ in 0..8 {
            write(&database, 4, 10..11, Some(500));
            database.sync().unwrap();
        }
        wait_until(|| database.damage(2).is_some() && database.0.merge().is_ok_and(|is_due| !is_due));
        assert!(check(&early, 2, 10..80, 500).is_err());
        drop((early, database));

        let database = disk.open();
        assert!(database.damage(2).is_some());
        let view = database.view(2);
        assert!(view.get(Section::Data, &40_u32.to_be_bytes()).is_err());
        assert!(view.get(Section::Data, &70_u32.to_be_bytes()).unwrap().is_some());
        assert!(view.range(Section::Data, &[], None).rev().last().unwrap().is_err());
        assert_eq!(repair(&database, 10..80, 500), [2]);
        settle(&database);
        assert!(repair(&database, 10..80, 500).is_empty());
    });
}

/// Writes five slots, and a second file that changes the first three to the rows `2..8`. Returns that file too.
fn with_two_files(disk: &Disk) -> (Database, PathBuf) {
    let database = open_paused(disk);
    (0..3).for_each(|slot| write(&database, slot, 0..8, Some(500)));
    (3..5).for_each(|slot| write(&database, slot, 2..8, Some(1000)));
    assert!(database.0.write_next());
    for slot in 0..3 {
        write(&database, slot, 0..2, None);
        write(&database, slot, 2..8, Some(1000));
    }
    assert!(database.0.write_next());
    // With little space, two files are enough for a merge.
    disk.set_capacity(&database, 100_000 * KIB);
    (database, disk.folder.join("tables/1"))
}

#[test]
fn a_file_without_rows_and_index_costs_only_its_slots_and_leaves_the_tree() {
    for (is_removed, restarts) in [(false, false), (false, true), (true, false)] {
        real(|disk| {
            let (mut database, file) = with_two_files(disk);
            match is_removed {
                true => fs::remove_file(&file).unwrap(),
                false => fs::write(&file, &fs::read(&file).unwrap()[..9000]).unwrap(),
            }
            assert!(database.0.merge().unwrap());
            if restarts {
                drop(database);
                database = open_paused(disk);
                disk.set_capacity(&database, 100_000 * KIB);
            }
            merge_all_due(&database).unwrap();
            assert!(!fs::exists(&file));
            drop(database);
            assert_eq!(repair(&disk.open(), 2..8, 1000), [0, 1, 2]);
        });
    }
}

#[test]
fn a_view_of_a_destroyed_slot_does_not_read_a_replaced_block() {
    real(|disk| {
        let (database, file) = with_two_files(disk);
        let view = database.view(1);
        database.destroy(1).unwrap();
        assert!(database.0.write_next());
        flip(&file, 9000);
        merge_all_due(&database).unwrap();
        assert!(check(&view, 1, 2..8, 1000).is_err());
    });
}

/// Lets each read of a file fail with `EIO`, as that of an unmapped address does. Returns where its content is.
#[cfg(target_os = "linux")]
fn make_unreadable(disk: &Disk, file: &Path) -> PathBuf {
    let content = disk.folder.join("content");
    fs::rename(file, &content).unwrap();
    std::os::unix::fs::symlink("/proc/self/mem", file).unwrap();
    content
}

#[test]
#[cfg(target_os = "linux")]
fn a_read_error_is_damage_but_loses_no_row_if_it_passes() {
    real(|disk| {
        let (database, file) = with_two_files(disk);
        let content = make_unreadable(disk, &file);
        merge_all_due(&database).unwrap_err();
        assert!(database.damage(1).is_some());
        write(&database, 5, 2..8, Some(1000));
        assert!(database.0.write_next());
        fs::rename(content, file).unwrap();
        merge_all_due(&database).unwrap();
        drop(database);
        assert!(repair(&disk.open(), 2..8, 1000).is_empty());
    });
}

#[test]
#[cfg(target_os = "linux")]
fn an_unreadable_file_is_replaced_after_its_slots() {
    real(|disk| {
        let (database, file) = with_two_files(disk);
        make_unreadable(disk, &file);
        check(&database.view(0), 0, 2..8, 1000).unwrap_err();
        assert_eq!(database.damage(0), None, "one error may be an outage");
        merge_all_due(&database).unwrap_err();
        assert_eq!(repair(&database, 2..8, 1000), [0, 1, 2]);
        assert!(database.0.write_next());
        merge_all_due(&database).unwrap();
        drop(database);
        assert!(repair(&disk.open(), 2..8, 1000).is_empty());
    });
}

#[test]
#[cfg(target_os = "linux")]
fn a_read_error_that_outlasts_many_writes_does_not_block_other_slots() {
    real(|disk| {
        let (database, file) = with_two_files(disk);
        make_unreadable(disk, &file);
        write(&database, 4, 2..3, Some(1000));
        while database.0.write_next() {
            write(&database, 4, 2..3, Some(1000));
        }
        merge_all_due(&database).unwrap();
        assert!(database.0.write_next());
        drop(database);
        assert_eq!(repair(&disk.open(), 2..8, 1000), [0, 1, 2]);
    });
}

/// The end of a file has its index, its filter and its metadata.
#[test]
fn a_flipped_bit_in_any_part_of_an_open_file_is_repaired() {
    real(|intact| {
        let database = intact.open();
        (0..4).for_each(|slot| write(&database, slot, 0..8, Some(1000)));
        write(&database, 9, 0..8, Some(10_000));
        database.sync().unwrap();
        database.destroy(9).unwrap();
        wait_until(|| intact.used() < 40 * KIB && intact.files().len() == 1);
        drop(database);

        let size = intact.used();
        for offset in (0..size).step_by(5000).chain((size - 2000..size).step_by(60)) {
            real(|disk| {
                copy(&intact.folder, &disk.folder);
                let database = open_paused(disk);
                flip(&disk.files()[0].1, offset);
                database.0.backend.is_suspect.store(true, Relaxed);
                while database.0.merge().unwrap() {}
                drop(database);

                let database = disk.open();
                assert!(repair(&database, 0..8, 1000).len() <= 2, "{offset}");
                settle(&database);
                assert!(repair(&database, 0..8, 1000).is_empty(), "{offset}");
            });
        }
    });
}

#[test]
fn a_flipped_bit_in_a_closed_file_is_damage_or_harmless() {
    both(|disk| {
        write(&disk.open(), 1, 0..3, Some(10));
        settle(&disk.open());
        let copied = disk.folder.join("copy");
        let mut files: Vec<_> = fs::list(&disk.folder)
            .unwrap()
            .into_iter()
            .filter(|file| file.is_file)
            .map(|file| file.path)
            .collect();
        files.push(disk.files().remove(0).1);
        files.dedup();
        for damaged in &files {
            for offset in (0..fs::read(damaged).unwrap().len()).step_by(7) {
                let in_copy = |file: &Path| copied.join(file.strip_prefix(&disk.folder).unwrap());
                fs::create_dir_all(copied.join("tables")).unwrap();
                files.iter().for_each(|file| fs::write(in_copy(file), fs::read(file).unwrap()).unwrap());
                flip(&in_copy(damaged), offset as u64);
                if let Err(error) =
                    Database::open(&copied).and_then(|database| check(&database.view(1), 1, 0..3, 10))
                {
                    assert_eq!(error.kind(), ErrorKind::InvalidData, "{damaged:?} at {offset}");
                }
                fs::remove_dir_all(&copied).unwrap();
            }
        }
    });
}
