//! Reuse of segment files: what it saves, the space that it takes, and damage among old records.

use std::path::Path;

use quorate_log::sim_disk::{Fault, PowerCut, SimDisk};
use quorate_log::testing::SegmentView;
use quorate_log::{Directory, EntryBatch, LogError, Opened, StoredFile, golden};

use crate::common::{Contents, ignore, open, open_reusing, reused};

/// Segment size in `small`, in bytes.
const SEGMENT: u64 = 64 * 1024;

/// Appends one batch. All payloads are alike, so that new sectors often equal the old ones.
fn append(opened: &mut Opened<SimDisk>, count: u64, len: usize) {
    let (mut batch, first) = (EntryBatch::new(), next(opened));
    (first..first + count).for_each(|index| batch.push(index, 3, &vec![7; len]));
    opened.log.append(&batch, ignore()).unwrap();
    opened.writer.step().unwrap();
}

fn next(opened: &Opened<SimDisk>) -> u64 {
    let bounds = opened.log.bounds().unwrap();
    bounds.entries.map(|(_, last)| last).or(bounds.purged.map(|(last, _)| last)).map_or(0, |last| last + 1)
}

fn purge(opened: &mut Opened<SimDisk>) {
    let last = next(opened) - 1;
    opened.log.purge(last, format!("id {last}").as_bytes(), ignore()).unwrap();
    opened.writer.step().unwrap();
}

/// Fills this many segments, and purges them at once.
fn turn_over(opened: &mut Opened<SimDisk>, segments: u64) {
    (0..segments).for_each(|_| append(opened, 1, 40_000));
    purge(opened);
}

fn newest(disk: &SimDisk) -> (String, SegmentView) {
    let name = disk.list().unwrap().into_iter().rfind(|name| name.ends_with(".seg")).unwrap();
    let view = SegmentView::new(&disk.contents(&name).unwrap());
    (name, view)
}

fn pooled(disk: &SimDisk) -> usize {
    disk.list().unwrap().iter().filter(|name| name.starts_with("spare-")).count()
}

#[test]
fn a_log_that_is_purged_in_bursts_zeroes_no_more_files() {
    let disk = SimDisk::new(1);
    let mut opened = open_reusing(&disk).unwrap();
    (0..3).for_each(|_| turn_over(&mut opened, 6));
    for round in 0..18 {
        // Each entry is shorter than the last, and leaves some of the old one.
        append(&mut opened, 1, 35_000 - round * 200);
        assert!(newest(&disk).1.is_reused, "{round}");
        if round % 6 == 5 {
            purge(&mut opened);
        }
    }
}

#[test]
fn the_pool_is_bounded_and_gives_way() {
    let disk = SimDisk::new(1);
    let mut opened = open_reusing(&disk).unwrap();
    opened.log.leave_free(|| 100 * SEGMENT);
    turn_over(&mut opened, 70);
    assert!(pooled(&disk) == 64 && opened.writer.is_waiting());

    let crashed = disk.copy();
    crashed.restart(PowerCut::LoseAll);
    drop(open(&crashed).unwrap());
    assert_eq!(pooled(&crashed), 0);

    for (free, kept) in [(117, 2), (100, 0)] {
        let used: u64 = disk.list().unwrap().iter().filter_map(|name| disk.file_len(name)).sum();
        disk.set_capacity(Some(used + free * SEGMENT));
        opened.writer.idle().unwrap();
        assert_eq!(pooled(&disk), kept);
    }
    disk.set_capacity(None);
    turn_over(&mut opened, 5);
    opened.writer.finish().unwrap();
    assert_eq!(pooled(&disk), 0);
}

#[test]
fn a_reusable_spare_needs_no_further_descriptor() {
    let disk = reused(1).0;
    let mut opened = open_reusing(&disk).unwrap();
    append(&mut opened, 1, 40_000);
    disk.set_out_of_descriptors(true);
    append(&mut opened, 1, 40_000);
    assert_eq!(disk.file_len("spare.tmp"), None);
}

#[test]
fn the_pool_is_emptied_on_request() {
    let disk = SimDisk::new(1);
    let mut opened = open_reusing(&disk).unwrap();
    turn_over(&mut opened, 5);
    assert!(pooled(&disk) > 0);
    opened.log.release_reusable_files();
    opened.writer.idle().unwrap();
    assert_eq!(pooled(&disk), 0);
}

#[test]
fn a_file_whose_new_name_is_not_durable_is_not_reused() {
    let disk = SimDisk::new(1);
    let mut opened = open_reusing(&disk).unwrap();
    append(&mut opened, 5, 40_000);
    // After the write and the sync of the purge.
    disk.fault_at(disk.changes() + 2, Fault::FailSync);
    purge(&mut opened);
    assert_eq!(pooled(&disk), 0);
}

#[test]
fn stamps_do_not_shrink_the_largest_entry() {
    let disk = reused(1).0;
    let mut opened = open_reusing(&disk).unwrap();
    // The largest records at the start of a segment.
    opened.log.purge(next(&opened), &[1; 2048], ignore()).unwrap();
    opened.log.save_committed(Some(&[1; 2048])).unwrap();
    opened.writer.step().unwrap();
    append(&mut opened, 2, 57_152);
    opened.writer.finish().unwrap();
    let opened = open(&disk).unwrap();
    assert_eq!(opened.log.read(0..u64::MAX, u64::MAX).unwrap().1, [[7; 57_152].as_slice(); 2]);
    assert_eq!((opened.report.cut, disk.file_len(&newest(&disk).0)), (None, Some(SEGMENT)));
}

#[test]
fn no_stamp_is_written_without_reuse() {
    let disk = SimDisk::new(1);
    let mut opened = open(&disk).unwrap();
    turn_over(&mut opened, 5);
    // The feature bits.
    assert_eq!((newest(&disk).1.bytes[16], pooled(&disk)), (0, 0));
}

#[test]
fn the_spare_of_another_log_is_zeroed() {
    let (disk, other) = (reused(1).0, SimDisk::new(2));
    turn_over(&mut open_reusing(&other).unwrap(), 3);
    disk.open("spare.tmp").unwrap().write_at(&other.contents(&newest(&other).0).unwrap(), 0).unwrap();
    let (mut opened, before) = (open_reusing(&disk).unwrap(), newest(&disk).0);
    while newest(&disk).0 == before {
        append(&mut opened, 1, 2000);
    }
    drop(opened);
    assert_eq!(open(&disk).unwrap().report.cut, None);
}

/// Nothing says that this batch was durable, so only its sectors tell a crash from damage.
#[test]
fn in_the_last_batch_an_old_sector_is_cut_and_a_flipped_bit_is_refused() {
    let (disk, before) = reused(1);
    let (name, mut opened) = (newest(&disk).0, open_reusing(&disk).unwrap());
    let old = disk.contents(&name).unwrap();
    append(&mut opened, 6, 1504);
    disk.restart(PowerCut::LoseAll);
    let view = newest(&disk).1;
    let end = view.bytes.iter().rposition(|byte| *byte != 0).unwrap() as u64 + 1;
    let record = |number: u64| view.file_offset(end - (6 - number) * 1552);
    for number in 0..5 {
        for at in (record(number)..record(number + 1)).filter(|at| at % 97 == 0 || at % 512 >= 503) {
            let flipped = disk.copy();
            flipped.rot(&name, at, |byte| byte ^ 1);
            match open(&flipped) {
                Ok(opened) => assert!(at % 512 >= 504 && next(&opened) == before.next() + 6, "{at}"),
                Err(LogError::Corrupt { offset, .. }) => assert_eq!(offset, record(number)),
                Err(error) => panic!("{at}: {error}"),
            }
        }
        let (torn, sector) = (disk.copy(), record(number).next_multiple_of(512));
        torn.rot_all(
            &name,
            sector..sector + 512,
            |at, _| if at % 512 < 504 { 9 } else { old[at as usize + 512] },
        );
        assert!(matches!(open(&torn), Err(LogError::Corrupt { .. })), "the old sector is from another place");
        torn.rot_all(&name, sector..sector + 512, |at, _| old[at as usize]);
        let opened = open(&torn).unwrap();
        assert_eq!(next(&opened), before.next() + number);
        assert_eq!(opened.report.cut.unwrap().position, record(number));
    }
}

#[test]
fn an_entry_that_ends_with_zeroes_in_an_unwritten_sector_stays_intact() {
    let disk = reused(1).0;
    let (name, mut opened) = (newest(&disk).0, open_reusing(&disk).unwrap());
    let (old, mut batch) = (disk.contents(&name).unwrap(), EntryBatch::new());
    batch.push(next(&opened), 3, &[0; 9000]);
    opened.log.append(&batch, ignore()).unwrap();
    opened.writer.step().unwrap();
    let mut expected = Contents::of(&opened.log).unwrap();
    disk.restart(PowerCut::LoseAll);
    disk.rot_all(&name, newest(&disk).1.used().next_multiple_of(512)..SEGMENT, |at, _| old[at as usize]);
    append(&mut open_reusing(&disk).unwrap(), 1, 10);
    expected.entries.push(vec![7; 10].into());
    assert_eq!(Contents::of(&open(&disk).unwrap().log).unwrap(), expected);
}

#[test]
fn the_seal_of_a_stamped_segment_is_durable() {
    let disk = reused(1).0;
    append(&mut open_reusing(&disk).unwrap(), 2, 40_000);
    disk.restart(PowerCut::LoseAll);
    disk.remove(&newest(&disk).0).unwrap();
    assert!(matches!(open(&disk), Err(LogError::SegmentMissing { .. })));
}

#[test]
fn a_reused_segment_is_written_and_read_as_its_golden_files() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/log-1-stamps");
    let (disk, contents) = reused(1);
    let names = disk.list().unwrap().into_iter().filter(|name| !name.ends_with(".tmp"));
    golden::check(&folder, &names.map(|name| (name.clone(), disk.contents(&name).unwrap())).collect())
        .unwrap();

    let disk = SimDisk::new(2);
    for (name, bytes) in golden::read(&folder).unwrap() {
        disk.create(&name).unwrap().write_at(&bytes, 0).unwrap();
    }
    let opened = open(&disk).unwrap();
    assert!(newest(&disk).1.is_reused && opened.report.cut.is_none());
    assert_eq!(Contents::of(&opened.log).unwrap(), contents);
}
