//! The format of a shared log, on top of that of the log.
//!
//! A change is an entry of the log. Its term is the key of the group. Its payload is a kind (one byte), an index (eight bytes,
//! little-endian) and a value. The vote of the log is the head: a magic number, the version of this format, and the owner.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::Owner;
use crate::error::LogError;
use crate::format::{RecordKind, record_size, take_u32, take_u64, take_u128};
use crate::recover::SEGMENT_MAX;
use crate::state::LogBuffer;

/// The newest version of the format of a shared log that this release reads and writes.
pub const FORMAT_VERSION: u32 = 1;

/// Maximum size of an entry, in bytes.
pub(super) const ENTRY_MAX: usize = (SEGMENT_MAX / 2) as usize;
/// Size of kind and index, in bytes.
pub(super) const PREFIX: usize = 9;

const MAGIC: [u8; 8] = *b"QRTMANY\n";

/// A change of a group, or of the whole log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LogChange<'a> {
    /// The group exists, with this end and these marks. Replaces all its earlier records but those of its entries.
    Group(u64, GroupMarks),
    Remove,
    /// An entry at the end of the group.
    Entry(u64, &'a [u8]),
    /// A copy of an entry that the group holds at this point of the log.
    Copy(u64, &'a [u8]),
    /// The group ends at this index now.
    Truncate(u64),
    /// The last purged index, and its id.
    Purge(u64, &'a [u8]),
    Vote(&'a [u8]),
    /// Keys and committed indexes of any groups.
    Commits(Vec<(u64, u64)>),
    Note(&'a [u8]),
}

/// What a group stores beside its entries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GroupMarks {
    pub(super) label: Vec<u8>,
    pub(super) vote: Option<Vec<u8>>,
    pub(super) purged: Option<(u64, Vec<u8>)>,
    pub(super) committed: Option<u64>,
}

/// Where a record is. The index has one for each entry, so it is packed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RecordPosition {
    /// The lower half of the segment's number. The numbers in a log lie far less than 2³² apart.
    segment: u32,
    /// Position in the file.
    pub(super) position: u32,
    /// Size of the value, in bytes.
    pub(super) len: u32,
}

impl RecordPosition {
    pub(super) fn new(segment: u64, position: u64, payload_len: usize) -> Self {
        let len = payload_len.saturating_sub(PREFIX) as u32;
        Self { segment: segment as u32, position: position as u32, len }
    }

    /// The number of the segment, in a log whose newest segment is `newest`.
    pub(super) fn segment(self, newest: u64) -> u64 {
        newest.saturating_sub(u64::from((newest as u32).wrapping_sub(self.segment)))
    }

    pub(super) fn is_beside(self, other: Self) -> bool {
        self.segment == other.segment
    }

    /// Size of the record, in bytes.
    pub(super) fn size(self) -> u64 {
        record_size(PREFIX.saturating_add(self.len as usize))
    }
}

impl<'a> LogChange<'a> {
    /// The first part of the payload: kind and index.
    pub(super) fn prefix(&self) -> [u8; PREFIX] {
        let (kind, index) = match *self {
            Self::Group(end, _) => (1, end),
            Self::Remove => (2, 0),
            Self::Entry(index, _) => (3, index),
            Self::Copy(index, _) => (4, index),
            Self::Truncate(from) => (5, from),
            Self::Purge(upto, _) => (6, upto),
            Self::Vote(_) => (7, 0),
            Self::Commits(_) => (8, 0),
            Self::Note(_) => (9, 0),
        };
        let mut prefix = [kind; PREFIX];
        prefix[1..].copy_from_slice(&index.to_le_bytes());
        prefix
    }

    /// The rest of the payload. It is a part of its own, so that an entry is not copied.
    pub(super) fn value(&self) -> postcard::Result<Cow<'a, [u8]>> {
        Ok(match *self {
            Self::Group(_, ref marks) => postcard::to_stdvec(marks)?.into(),
            Self::Commits(ref commits) => postcard::to_stdvec(commits)?.into(),
            Self::Remove | Self::Truncate(_) => Cow::default(),
            Self::Entry(_, value)
            | Self::Copy(_, value)
            | Self::Purge(_, value)
            | Self::Vote(value)
            | Self::Note(value) => value.into(),
        })
    }

    pub(super) fn decode(payload: &'a [u8]) -> Option<Self> {
        let (kind, mut value) = payload.split_first()?;
        let index = take_u64(&mut value)?;
        Some(match kind {
            1 => Self::Group(index, postcard::from_bytes(value).ok()?),
            2 => Self::Remove,
            3 if index < u64::MAX => Self::Entry(index, value),
            4 => Self::Copy(index, value),
            5 => Self::Truncate(index),
            6 if index < u64::MAX => Self::Purge(index, value),
            7 => Self::Vote(value),
            8 => Self::Commits(postcard::from_bytes(value).ok()?),
            9 => Self::Note(value),
            _ => return None,
        })
    }
}

/// Stages a change as the next entry of the log.
pub(super) fn stage(state: &mut LogBuffer, key: u64, change: LogChange<'_>) -> RecordPosition {
    let prefix = change.prefix();
    let value = change.value().unwrap_or_else(|_| {
        // Numbers and bytes always encode. A record without its value would make the next opening refuse the log.
        state.stage_failure("each change of a group can be encoded");
        Cow::default()
    });
    let len = PREFIX + value.len();
    let size = record_size(len);

    // A large entry gets a larger segment, if it begins one.
    let usual = state.segment_bytes;
    if size > state.record_max() {
        state.segment_bytes = usual.saturating_add(size).min(SEGMENT_MAX);
    }
    let index = state.index.next().unwrap_or(0);
    let crc = crc32c::crc32c_append(crc32c::crc32c(&prefix), &value);
    state.stage_parts(RecordKind::Entry, index, key, [&prefix, &value], crc);
    state.segment_bytes = usual;

    RecordPosition::new(state.header.sequence, state.position - size, len)
}

pub(super) fn encode_head(owner: Owner) -> Vec<u8> {
    let version = FORMAT_VERSION.to_le_bytes();
    [&MAGIC[..], &version, &owner.id.to_le_bytes(), &owner.openings.to_le_bytes()].concat()
}

/// The owner in a head; `None` if it is the vote of an ordinary log.
pub(super) fn decode_head(directory: &str, head: &[u8]) -> Result<Option<Owner>, LogError> {
    let Some(mut rest) = head.strip_prefix(&MAGIC) else { return Ok(None) };
    match take_u32(&mut rest) {
        Some(found) if found > FORMAT_VERSION => {
            Err(LogError::FormatTooNew { file: directory.into(), found, max: FORMAT_VERSION })
        }
        _ => Ok(take_u128(&mut rest).zip(take_u64(&mut rest)).map(|(id, openings)| Owner { id, openings })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_finds_its_segment_beyond_32_bits() {
        for segment in [1, (1 << 32) - 1, 1 << 32, 5 << 40] {
            assert_eq!(RecordPosition::new(segment, 0, 0).segment(segment + 70_000), segment);
        }
        assert_eq!(size_of::<RecordPosition>(), 12);
    }
}
