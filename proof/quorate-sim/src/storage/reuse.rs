//! The sizes of segments, and which schedules reuse their files.

use quorate_check::rng::SeededRng;
use quorate_log::Directory;
use quorate_log::sim_disk::SimDisk;
use quorate_log::testing::SegmentView;

/// Operations of the disk after which a switching schedule changes its answer.
const SWITCH_AFTER: u64 = 70;

/// Bytes of a segment: usually few, so that a schedule fills several segments.
pub fn draw_segment_bytes(rng: &mut SeededRng) -> u64 {
    if rng.chance(3, 4) { 16 * 1024 } else { 64 * 1024 }
}

/// Whether a log that opens now reuses segments: never, after some openings, or always.
pub fn is_on(seed: u64, disk: &SimDisk) -> bool {
    match seed % 5 {
        0 => false,
        1 => disk.changes() / SWITCH_AFTER % 2 == 1,
        _ => true,
    }
}

/// Whether a schedule first fills and purges several segments. Most schedules are too short to reach a reused file otherwise.
pub fn begins_aged(seed: u64) -> bool {
    seed % 5 >= 3
}

/// Compactions before the schedule of a single log. Nine turn over about eight small segments.
pub fn aging_compactions(seed: u64) -> usize {
    if begins_aged(seed) { 9 } else { 0 }
}

/// Whether old records follow the end of the log.
pub fn ends_in_reused_file(disk: &SimDisk) -> bool {
    let newest = disk.list().unwrap_or_default().into_iter().rfind(|name| name.ends_with(".seg"));
    newest.and_then(|name| disk.contents(&name)).is_some_and(|bytes| SegmentView::new(&bytes).is_reused)
}
