//! Disk faults other than power cuts. Each seed has faults of one class.

use std::io;

use quorate_log::Directory;
use quorate_log::sim_disk::{Fault, Left, PowerCut};
use quorate_log::testing::SegmentView;

use crate::storage::chaos::Chaos;
use quorate_check::rng::SeededRng;

/// The class of disk faults of a seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// No faults.
    Sound,
    /// Reads, writes and syncs fail.
    Failing,
    /// The disk is full at times.
    Full,
    /// Data changes or disappears.
    Rotten,
    /// Writes are lost or go to the wrong place.
    Lying,
}

impl Class {
    pub fn draw(rng: &mut SeededRng) -> Self {
        match rng.below(10) {
            0..=3 => Self::Sound,
            4..=5 => Self::Failing,
            6 => Self::Full,
            7..=8 => Self::Rotten,
            _ => Self::Lying,
        }
    }
}

/// A random power cut. The log may mistake left garbage for damage.
pub fn draw_cut(rng: &mut SeededRng) -> PowerCut {
    let sector = if rng.chance(1, 2) { 512 } else { 4096 };
    let left = match rng.below(8) {
        0 => Left::Zeroes,
        1 => Left::Garbage,
        _ => Left::Old,
    };
    match rng.below(6) {
        0 => PowerCut::LoseAll,
        1 | 2 => PowerCut::KeepAll,
        _ => PowerCut::Tear { sector, left },
    }
}

impl Chaos {
    /// Causes a fault while the node is up.
    pub fn trouble(&mut self) {
        let soon = self.disk.changes() + self.rng.below(12);
        match self.class {
            Class::Sound => {}
            Class::Failing => {
                self.ailing = true;
                self.tally.disk_errors += 1;
                match self.rng.below(8) {
                    0..=3 => self.disk.fault_at(soon, Fault::FailSync),
                    4 => self.disk.fault_at(soon, Fault::FailWrite(io::ErrorKind::Other)),
                    5 => self.disk.fault_at(soon, Fault::FailWrite(io::ErrorKind::StorageFull)),
                    6 => self.fail_some_reads(1),
                    _ => self.fail_some_reads(u64::MAX),
                }
            }
            Class::Full => {
                self.ailing = true;
                self.tally.full_disks += 1;
                self.say(|| "the capacity of the disk changes".to_owned());
                let used: usize = self.files().into_iter().map(|(_, len)| len as usize).sum();
                let space = self.rng.below(70_000);
                self.disk.set_capacity(self.rng.chance(2, 3).then_some(used as u64 + space));
            }
            Class::Rotten if self.rng.chance(1, 4) => self.damage(),
            Class::Rotten => {}
            Class::Lying => {
                (self.damaged, self.lenient) = (true, true);
                self.tally.damages += 1;
                let fault = if self.rng.chance(1, 2) { Fault::LoseWrite } else { Fault::Misdirect };
                self.disk.fault_at(soon, fault);
            }
        }
    }

    /// Causes a fault while the node is down.
    pub fn trouble_down(&mut self) {
        match self.class {
            Class::Rotten if self.rng.chance(1, 2) => self.damage(),
            Class::Failing if self.rng.chance(1, 4) => {
                self.ailing = true;
                self.tally.disk_errors += 1;
                (0..1 + self.rng.below(3)).for_each(|_| self.fail_some_reads(1));
            }
            _ => {}
        }
    }

    /// Lets reads of one part of a random file fail `times` times.
    fn fail_some_reads(&mut self, times: u64) {
        let files = self.files();
        let Some((name, len)) = self.rng.pick(&files).cloned() else { return };
        let from = self.rng.below(len);
        self.say(|| format!("reads of {name} at {from} fail"));
        self.disk.fail_reads(&name, from..from + 4096, times);
    }

    fn names(&self) -> Vec<String> {
        self.disk.list().unwrap_or_default()
    }

    /// The newest segment.
    pub fn last_segment(&self) -> String {
        self.names().into_iter().rfind(|name| name.ends_with(".seg")).unwrap_or_default()
    }

    fn files(&self) -> Vec<(String, u64)> {
        self.names().into_iter().filter_map(|name| Some((name.clone(), self.disk.file_len(&name)?))).collect()
    }

    /// Damages one place of one file. Only one until the next start, which repairs the damage or refuses to start.
    fn damage(&mut self) {
        if self.damaged {
            return;
        }
        let files = self.files();
        let segments: Vec<_> = files.iter().filter(|(name, _)| name.ends_with(".seg")).cloned().collect();
        let chosen = if self.rng.chance(1, 2) { &segments } else { &files };
        let Some((name, len)) = self.rng.pick(chosen).cloned() else { return };
        self.damaged = true;
        self.tally.damages += 1;
        let is_last = segments.last().is_some_and(|(last, _)| *last == name);
        if self.rng.chance(1, 8) {
            // The next start syncs the seal of the previous segment. Until then, nothing may reveal that the last
            // segment existed.
            self.lenient |= is_last && name != self.sealed;
            self.say(|| format!("{name} is deleted"));
            let _ = self.disk.remove(&name);
            let _ = self.disk.sync();
            return;
        }
        let view = SegmentView::new(&self.disk.contents(&name).unwrap_or_default());
        // The used part, and a little more.
        let end = view.used();
        let (from, to) = if name.ends_with(".seg") && self.rng.chance(1, 4) {
            self.damage_record(&name, &view)
        } else {
            self.damage_place(&name, (end + 600).min(len).max(1))
        };
        // Damage to the latest writes looks like writes that did not arrive, unless there is more data after them.
        if is_last && to + self.recent_bytes() + 512 > end {
            self.lenient = true;
        }
        self.say(|| format!("{name} is damaged at {from}..{to} of {end}"));
    }

    /// Flips a bit in the header of a record.
    fn damage_record(&mut self, name: &str, view: &SegmentView) -> (u64, u64) {
        let records = records(&view.bytes);
        let record = self.rng.pick(&records).copied().unwrap_or(SEGMENT_HEADER);
        let (byte, bit) = match self.rng.below(3) {
            0 => (RECORD_KIND, self.rng.below(3)),
            _ => (self.rng.below(RECORD_HEADER as u64) as usize, self.rng.below(8)),
        };
        let at = view.file_offset((record + byte) as u64);
        self.disk.rot(name, at, |byte| byte ^ 1 << bit);
        (at, at + 1)
    }

    /// Changes a byte or a block somewhere before `reach`, often near it, where the latest writes are.
    fn damage_place(&mut self, name: &str, reach: u64) -> (u64, u64) {
        let at = if self.rng.chance(1, 3) {
            reach - 1 - self.rng.below(reach.min(1500))
        } else {
            self.rng.below(reach)
        };
        let block = if self.rng.chance(1, 2) { 512 } else { 4096 };
        let (from, to) = match self.rng.below(3) {
            0 => (at, at + 1),
            _ => (at / block * block, (at / block + 1) * block),
        };
        let mode = self.rng.below(3);
        let mut noise = SeededRng(self.rng.next_u64());
        let bit = 1 << self.rng.below(8);
        let one = to - from == 1;
        self.disk.rot_all(name, from..to, |_, byte| match mode {
            _ if one => byte ^ bit,
            0 | 1 => 0,
            _ => noise.next_u64() as u8,
        });
        (from, to)
    }
}

/// Offset of the first record in a segment, and size of a record without its payload.
const SEGMENT_HEADER: usize = 4096;
const RECORD_HEADER: usize = 48;
/// Offset, in a segment, of the log offset of its first record.
const SEGMENT_START: usize = 48;
/// Offsets, in a record, of its payload's length, its log offset and its kind.
const RECORD_LEN: usize = 8;
const RECORD_OFFSET: usize = 16;
const RECORD_KIND: usize = 44;

/// Offsets of all records of a segment.
fn records(bytes: &[u8]) -> Vec<usize> {
    let word = |at: usize| bytes.get(at..at + 8)?.try_into().ok().map(u64::from_le_bytes);
    let mut found = Vec::new();
    let mut at = SEGMENT_HEADER;
    while let (Some(start), Some(offset), Some(len)) =
        (word(SEGMENT_START), word(at + RECORD_OFFSET), word(at + RECORD_LEN))
        && offset == start + (at - SEGMENT_HEADER) as u64
        && bytes.get(at + RECORD_KIND).is_some_and(|kind| *kind != 0)
    {
        found.push(at);
        at += (RECORD_HEADER + (len as u32) as usize).next_multiple_of(8);
    }
    found
}
