//! Reads entries by their places: from memory, or from the disk with one read for neighbours.

use bytes::Bytes;

use super::record::{PREFIX, RecordPosition};
use crate::error::{LogError, READING};
use crate::files::{Directory, StoredFile};
use crate::format::{FILE_HEADER, RECORD_HEADER, RecordHeader};
use crate::log::LogInner;
use crate::segment::segment_name;
use crate::state::{LogBuffer, Segment};

/// Maximum bytes of other records between two entries of one read.
const GAP_MAX: u64 = 4096;
/// Maximum size of a read of several entries, in bytes.
const READ_MAX: u64 = 1024 * 1024;

/// The entry at a place, if it is in memory.
pub(super) fn cached(state: &mut LogBuffer, place: RecordPosition) -> Option<Bytes> {
    if place.len == 0 {
        return Some(Bytes::new());
    }
    let segment = state.segment(place.segment(state.header.sequence))?;
    let offset = offset_of(segment, place).saturating_add((RECORD_HEADER + PREFIX) as u64);
    state.tail.at(offset, place.len as usize).or_else(|| {
        state.seal_piece();
        state.tail.at(offset, place.len as usize)
    })
}

/// The entries at these places. An error comes with the number of entries before the one that failed. Holds no lock while it reads.
pub(super) fn entries<D: Directory>(
    shared: &LogInner<D>,
    places: &[RecordPosition],
) -> Result<Vec<Bytes>, (usize, LogError)> {
    let mut entries = Vec::with_capacity(places.len());
    let mut count_max = places.len();
    while let Some(rest) = places.get(entries.len()..).filter(|rest| !rest.is_empty()) {
        let some = rest.get(..count_max).unwrap_or(rest);
        match read_some(shared, some, &mut entries) {
            // An entry counts as damaged only if it cannot be read alone. A bad sector fails the read of its neighbours too, and a
            // neighbour may have an intact copy in memory. The collector would name an entry that its owner can read, and never pass it.
            Err(error) if error.is_damage() && some.len() > 1 => count_max = 1,
            read => read.map_err(|error| (entries.len(), error))?,
        }
    }
    Ok(entries)
}

/// Adds at least the entry at the first place.
fn read_some<D: Directory>(
    shared: &LogInner<D>,
    places: &[RecordPosition],
    entries: &mut Vec<Bytes>,
) -> Result<(), LogError> {
    let Some(first) = places.first().copied() else { return Ok(()) };
    let mut state = shared.state()?;
    if let Some(entry) = cached(&mut state, first) {
        entries.push(entry);
        return Ok(());
    }

    let sequence = first.segment(state.header.sequence);
    let name = segment_name(sequence);
    let begin = u64::from(first.position);
    let Some(segment) = state.segment(sequence) else {
        return Err(LogError::corrupt(&name, begin, "the segment is gone"));
    };
    let offset = offset_of(segment, first);
    let layout = segment.layout;
    let written = state.written;
    drop(state);

    let (places, len) = neighbours(first, places, written.saturating_sub(offset));
    let mut bytes = vec![0; len as usize];
    let read = shared.handle(sequence, &name, layout)?.read_at(&mut bytes, begin);
    read.map_err(|error| {
        LogError::io(READING, format!("{name} at byte {}", layout.file_offset(begin)), &error)
    })?;

    for place in places {
        let skip = place.position.saturating_sub(first.position);
        let Some(record) = bytes.get(skip as usize..) else {
            return Err(LogError::broken("a read covers each of its entries"));
        };
        let entry = checked(record, shared.seed, offset.saturating_add(u64::from(skip)));
        let damaged = || {
            LogError::corrupt(&name, layout.file_offset(place.position.into()), "an entry fails its checksum")
        };
        entries.push(Bytes::copy_from_slice(entry.ok_or_else(damaged)?));
    }
    Ok(())
}

/// The places that one read from `first` on covers, and its size. Only `written` bytes from there are in the file.
fn neighbours(first: RecordPosition, places: &[RecordPosition], written: u64) -> (&[RecordPosition], u64) {
    let mut count = 1;
    let mut len = first.size();
    for place in places.iter().skip(1).take_while(|place| place.is_beside(first)) {
        let skip = u64::from(place.position.saturating_sub(first.position));
        let end = skip.saturating_add(place.size());
        if skip.checked_sub(len).is_none_or(|gap| gap > GAP_MAX) || end > written.min(READ_MAX) {
            break;
        }
        count += 1;
        len = end;
    }
    (places.get(..count).unwrap_or(places), len)
}

/// The entry in the record that begins `bytes`, if it is intact and has this log offset.
pub(super) fn checked(bytes: &[u8], seed: u32, offset: u64) -> Option<&[u8]> {
    let record = RecordHeader::decode(bytes, seed, offset)?;
    let payload = bytes.get(RECORD_HEADER..)?.get(..record.payload_len as usize)?;
    if crc32c::crc32c(payload) != record.payload_crc {
        return None;
    }
    payload.get(PREFIX..)
}

/// The log offset of a place in this segment.
#[inline]
fn offset_of(segment: Segment, place: RecordPosition) -> u64 {
    debug_assert!(place.position as usize >= FILE_HEADER, "records follow the header block");
    segment.start.saturating_add(u64::from(place.position).saturating_sub(FILE_HEADER as u64))
}
