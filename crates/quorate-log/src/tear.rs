//! Examines what follows the last good record: nothing, a torn write, or damage that no crash causes.

use crate::error::LogError;
use crate::files::StoredFile;
use crate::format::{FILE_HEADER, RECORD_HEADER, RecordHeader, RecordKind};
use crate::segment::SegmentReader;

/// Bytes examined at a time.
const CHUNK: usize = 64 * 1024;
/// Bytes that are compared at once to find those that are not zero.
const ZEROES: &[u8] = &[0; 4096];

/// What follows the last good record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Tear {
    /// End of the last byte that is not zero; the start position if all are zero.
    pub(crate) dirty_end: u64,
    /// Whether intact records follow.
    pub(crate) followed: bool,
    /// Largest offset that those records state as durable.
    pub(crate) durable: u64,
    /// Whether a sector before the first of them still has its old contents, which means that its write was lost. Parts
    /// of one unsynced write may reach the disk in any order.
    pub(crate) lost_sector: bool,
    /// End of the file.
    pub(crate) file_end: u64,
}

impl Tear {
    /// Whether the file has lost its end, which may have held records. The arguments are those of [`examine`].
    ///
    /// A segment is created and synced at its full length, so a crash never leaves a shorter one. A short file does no harm if a mark
    /// or zeroes show that the log had ended before.
    pub(crate) fn is_shortened(&self, position: u64, capacity: u64, marked: bool) -> bool {
        let blank = self.dirty_end <= position && self.file_end > position;
        self.file_end < capacity && !marked && !blank
    }

    /// Whether intact records follow although no write was lost, which no crash causes.
    pub(crate) fn skips_records(&self) -> bool {
        self.followed && !self.lost_sector
    }
}

/// Examines the file from `position`, where there is no good record, to its end.
///
/// `marked`: there is a mark at `position`, which the next record would have replaced. `durable`: largest offset that
/// the earlier records state as durable.
pub(crate) fn examine<F: StoredFile>(
    reader: &mut SegmentReader<'_, F>,
    position: u64,
    capacity: u64,
    marked: bool,
    durable: u64,
) -> Result<Tear, LogError> {
    let mut tear = Tear { dirty_end: position, ..Tear::default() };
    let mut first_intact = None;
    let mut at = if marked { position.saturating_add(RECORD_HEADER as u64) } else { position };
    while at < capacity {
        let base = reader.offset_of(at);
        let bytes = reader.bytes(at, CHUNK)?;
        if bytes.is_empty() {
            break;
        }
        let len = bytes.len() as u64;
        let mut candidates = Vec::new();
        // Find possible records cheaply, by the offset in their headers. Most of a new segment is zeroes.
        let words = bytes.chunks(ZEROES.len()).enumerate().filter(|(_, part)| !ZEROES.starts_with(part));
        let words = words.flat_map(|(number, part)| {
            let start = number.saturating_mul(ZEROES.len());
            part.chunks(8)
                .enumerate()
                .map(move |(i, word)| (start.saturating_add(i.saturating_mul(8)) as u64, word))
        });
        for (here, word) in words {
            // A chunk is shorter than a word only at the end of a shortened file.
            let value = word
                .try_into()
                .map_or_else(|_| u64::from(word.iter().any(|byte| *byte != 0)), u64::from_le_bytes);
            if value == 0 {
                continue;
            }
            tear.dirty_end = at.saturating_add(here).saturating_add(word.len() as u64);
            if value == base.saturating_add(here).saturating_sub(OFFSET_FIELD) {
                candidates.push(at.saturating_add(here).saturating_sub(OFFSET_FIELD));
            }
        }
        for candidate in candidates.into_iter().filter(|candidate| *candidate > position) {
            if let Some(record) = reader.record(candidate)? {
                tear.followed = true;
                tear.durable = tear.durable.max(record.durable);
                first_intact.get_or_insert(candidate);
            }
        }
        at = at.saturating_add(len);
    }
    tear.file_end = at;
    tear.lost_sector = match first_intact {
        Some(end) => marked || lost_sector(reader, position, end, durable)?,
        None => false,
    };
    Ok(tear)
}

/// Position of the offset in a record's header.
const OFFSET_FIELD: u64 = 16;

/// Whether a sector between `from` and `to` was never written. It then holds zeroes or, at the old end of the log, the
/// mark.
fn lost_sector<F: StoredFile>(
    reader: &mut SegmentReader<'_, F>,
    from: u64,
    to: u64,
    durable: u64,
) -> Result<bool, LogError> {
    let offset = reader.offset_of(from);
    // The mark was written when everything before it was durable, or after records that were not synced.
    let marks = [offset, durable.min(offset)]
        .map(|durable| RecordHeader::bare(RecordKind::Mark, 0, offset, durable).encode(reader.seed()));
    let sector_bytes = reader.layout().sector_bytes();
    let mut sector = from - from.saturating_sub(FILE_HEADER as u64) % sector_bytes;
    while sector.saturating_add(sector_bytes) <= to {
        let start = sector.max(from);
        let end = sector.saturating_add(sector_bytes);
        let bytes = reader.bytes(start, usize::try_from(end.saturating_sub(start)).unwrap_or(0))?;
        let skip = usize::try_from(start.saturating_sub(from)).unwrap_or(usize::MAX);
        let is_old = |mark: &[u8; RECORD_HEADER]| {
            let old = mark.iter().copied().skip(skip).chain(std::iter::repeat(0));
            bytes.iter().copied().zip(old).all(|(now, old)| now == old)
        };
        if bytes.iter().all(|byte| *byte == 0) || marks.iter().any(is_old) {
            return Ok(true);
        }
        sector = end;
    }
    Ok(false)
}
