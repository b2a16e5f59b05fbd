//! Repairs the checksums of a modified file. Fuzzers need this, because otherwise every change would fail the checksum.
//!
//! Also shows the records of a segment to tests that damage them.

use crate::files::{Directory as _, StoredFile as _};
use crate::format::{FILE_HEADER, RECORD_HEADER, RecordKind, SegmentHeader, record_size, seed_of};
use crate::sectors::{SectorLayout, SegmentFile};
use crate::segment::parse_segment_name;
use crate::sim_disk::SimDisk;
use crate::snapshot;

/// Positions of version and checksum in a header block.
const VERSION: std::ops::Range<usize> = 8..12;
const BLOCK_CRC: std::ops::Range<usize> = 12..16;
/// Position of the content checksum in a snapshot's header: after the feature bits and two lengths.
const CONTENT_CRC: std::ops::Range<usize> = 36..40;

/// A segment as the log reads it. Any other file is shown as it is.
#[derive(Debug)]
pub struct SegmentView {
    /// The contents without stamps, and with zeroes in place of old sectors.
    pub bytes: Vec<u8>,
    /// Whether the file holds records of an earlier segment.
    pub is_reused: bool,
    layout: SectorLayout,
}

impl SegmentView {
    /// Reads the contents of a file.
    pub fn new(file: &[u8]) -> Self {
        let header = file.get(..FILE_HEADER).and_then(|block| SegmentHeader::decode("", block).ok());
        let layout = header.map_or(SectorLayout::Plain, |(header, _)| header.layout());
        let mut bytes = file.to_vec();
        if layout == SectorLayout::Plain {
            return Self { bytes, is_reused: false, layout };
        }
        let read = SimDisk::new(0).create("").and_then(|copy| {
            copy.write_at(file, 0)?;
            SegmentFile::new(copy, layout)
                .read_at(bytes.get_mut(FILE_HEADER..).unwrap_or_default(), FILE_HEADER as u64)
        });
        bytes.truncate(FILE_HEADER + read.unwrap_or(0));
        let is_hidden = |at: usize| bytes.get(at) != file.get(layout.file_offset(at as u64) as usize);
        Self { is_reused: (0..bytes.len()).step_by(RECORD_HEADER).any(is_hidden), bytes, layout }
    }

    /// The byte of the file for a position in `bytes`.
    pub fn file_offset(&self, position: u64) -> u64 {
        self.layout.file_offset(position)
    }

    /// Size of the file up to the last byte that does not read as zero; at least 1.
    pub fn used(&self) -> u64 {
        self.file_offset(self.bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64) + 1
    }
}

/// Updates the checksums in a vote file, a snapshot file or a segment without stamps to match its contents.
pub fn seal(name: &str, bytes: &mut [u8]) {
    if snapshot::sequence_of(name).is_some() {
        let crc = crc32c::crc32c(bytes.get(FILE_HEADER..).unwrap_or_default());
        put(bytes, CONTENT_CRC, crc);
    }
    seal_block(bytes);
    if parse_segment_name(name).is_some() {
        seal_records(name, bytes);
    }
}

fn seal_block(bytes: &mut [u8]) {
    let Some(block) = bytes.get(..FILE_HEADER) else { return };
    let (magic, version) = (block.get(..8), block.get(VERSION));
    let seed = crc32c::crc32c_append(crc32c::crc32c(magic.unwrap_or_default()), version.unwrap_or_default());
    let crc = crc32c::crc32c_append(seed, block.get(BLOCK_CRC.end..).unwrap_or_default());
    put(bytes, BLOCK_CRC, crc);
}

/// Walks the records by their lengths, up to a mark or unwritten space, and updates their checksums.
fn seal_records(name: &str, bytes: &mut [u8]) {
    let Some(Ok((header, _))) = bytes.get(..FILE_HEADER).map(|block| SegmentHeader::decode(name, block))
    else {
        return;
    };
    let mut rest = bytes.get_mut(FILE_HEADER..).unwrap_or_default();
    while rest.get(..RECORD_HEADER).is_some_and(|record| record.iter().any(|byte| *byte != 0)) {
        let Some(length) = rest.get(8..12).and_then(|length| length.try_into().ok()).map(u32::from_le_bytes)
        else {
            return;
        };
        let end = RECORD_HEADER.saturating_add(length as usize);
        if let Some(payload) = rest.get(RECORD_HEADER..end) {
            let crc = if payload.is_empty() { 0 } else { crc32c::crc32c(payload) };
            put(rest, 4..8, crc);
        }
        let body = rest.get(4..RECORD_HEADER).unwrap_or_default();
        let crc = crc32c::crc32c_append(seed_of(header.log_id), body);
        put(rest, 0..4, crc);
        let is_mark = rest.get(44) == Some(&(RecordKind::Mark as u8));
        let next = usize::try_from(record_size(length as usize)).unwrap_or(usize::MAX);
        match std::mem::take(&mut rest).get_mut(next..) {
            Some(behind) if !is_mark => rest = behind,
            _ => return,
        }
    }
}

fn put(bytes: &mut [u8], at: std::ops::Range<usize>, crc: u32) {
    if let Some(place) = bytes.get_mut(at) {
        place.copy_from_slice(&crc.to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EntryBatch, Options, SnapshotStore};
    use std::io::Write;

    #[test]
    fn what_is_whole_stays_as_it_is_and_what_was_changed_passes_for_whole() {
        let disk = SimDisk::new(1);
        let opened =
            crate::open(disk.clone(), Options { segment_bytes: 64 * 1024, ..Options::default() }).unwrap();
        let mut batch = EntryBatch::new();
        for index in 0..9 {
            batch.push(index, 1, b"payload");
        }
        opened.log.append(&batch, Box::new(|_| {})).unwrap();
        opened.log.save_vote(b"a vote", Box::new(|_| {})).unwrap();
        opened.writer.finish().unwrap();
        let mut snapshot = SnapshotStore::open(disk.clone(), 1).unwrap().create(b"meta").unwrap();
        snapshot.write_all(b"content").unwrap();
        snapshot.finish().unwrap();
        let names = disk.list().unwrap();
        assert_eq!(names.len(), 5, "the end, two votes, a segment, a snapshot: {names:?}");
        for name in names {
            let whole = disk.contents(&name).unwrap();
            if name == "end" {
                continue;
            }
            let mut changed = whole.clone();
            let sums: &[usize] = match name.rsplit_once('.') {
                Some((_, "snap")) => &[12, 37],
                Some((_, "seg")) => &[12, FILE_HEADER, FILE_HEADER + 4],
                _ => &[12],
            };
            sums.iter().for_each(|at| changed[*at] ^= 1);
            assert_ne!(changed, whole, "{name}");
            seal(&name, &mut changed);
            assert_eq!(changed, whole, "{name}");
        }
    }
}
