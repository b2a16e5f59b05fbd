//! On-disk format: records, and the header block that begins each file.
//!
//! All numbers are little-endian. A record is a header of [`RECORD_HEADER`] bytes and a payload, padded with zeroes to
//! a multiple of [`ALIGN`]. Header and payload have separate checksums, so that index and term stay known if the
//! payload is damaged. The header checksum is seeded with the log's id, so that another log's records or a client's
//! payload are never mistaken for a record.

use crate::error::LogError;
use crate::sectors::{SectorLayout, capacity};

/// The newest format version that this release reads and writes.
pub const FORMAT_VERSION: u32 = 1;
/// The format features that this release knows. Bit 0 marks a segment with sector stamps; see
/// [`Log::reuse_segments`](crate::Log::reuse_segments).
pub const FORMAT_FEATURES: u64 = FEATURE_STAMPS;
const FEATURE_STAMPS: u64 = 1;
/// Position of the feature bits in a header block.
const FEATURES_AT: usize = 16;

/// Size of a record's header, in bytes.
pub(crate) const RECORD_HEADER: usize = 48;
/// Alignment of records, in bytes.
pub(crate) const ALIGN: usize = 8;
/// Size of the header block of a segment, vote or snapshot file, in bytes.
pub(crate) const FILE_HEADER: usize = 4096;

/// Kind of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordKind {
    Entry = 1,
    /// All entries from `index` on are deleted.
    Truncate = 2,
    /// All entries up to and including `index` are deleted; the payload is the last purged log id.
    Purge = 3,
    /// The payload is a committed log id.
    Committed = 4,
    /// End of the log; everything before it is durable. The next record overwrites it.
    Mark = 5,
    /// The segment is complete and the next one exists.
    Seal = 6,
}

impl RecordKind {
    fn from_byte(byte: u8) -> Option<Self> {
        [Self::Entry, Self::Truncate, Self::Purge, Self::Committed, Self::Mark, Self::Seal]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }
}

/// The header of one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) kind: RecordKind,
    /// Always zero. The keys of a [shared log](crate::shared) need more bits, and take the place of the term.
    pub(crate) group: u32,
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// Offset of the record, in bytes of records since the log began; reveals a misdirected write.
    pub(crate) offset: u64,
    /// Offset up to which the log was known to be durable when the record was created.
    pub(crate) durable: u64,
    pub(crate) payload_len: u32,
    pub(crate) payload_crc: u32,
}

impl RecordHeader {
    /// A record without payload.
    pub(crate) fn bare(kind: RecordKind, index: u64, offset: u64, durable: u64) -> Self {
        Self { kind, group: 0, index, term: 0, offset, durable, payload_len: 0, payload_crc: 0 }
    }

    /// Size of the record in a segment, in bytes.
    pub(crate) fn size(&self) -> u64 {
        record_size(self.payload_len as usize)
    }

    pub(crate) fn encode(&self, seed: u32) -> [u8; RECORD_HEADER] {
        // Saturating is safe: anything 4 GiB back is in an earlier segment, which was synced before this one began.
        let behind = u32::try_from(self.offset.saturating_sub(self.durable)).unwrap_or(u32::MAX);
        let mut body = [0u8; RECORD_HEADER - 4];
        let mut rest = body.as_mut_slice();
        put(&mut rest, &self.payload_crc.to_le_bytes());
        put(&mut rest, &self.payload_len.to_le_bytes());
        put(&mut rest, &self.group.to_le_bytes());
        put(&mut rest, &self.offset.to_le_bytes());
        put(&mut rest, &self.index.to_le_bytes());
        put(&mut rest, &self.term.to_le_bytes());
        put(&mut rest, &behind.to_le_bytes());
        put(&mut rest, &[self.kind as u8, 0, 0, 0]);
        let crc = crc32c::crc32c_append(seed, &body);
        let mut bytes = [0u8; RECORD_HEADER];
        let mut rest = bytes.as_mut_slice();
        put(&mut rest, &crc.to_le_bytes());
        put(&mut rest, &body);
        bytes
    }

    /// The offset that a header states, without any check; `None` if `bytes` are too few for a header.
    pub(crate) fn stated_offset(bytes: &[u8]) -> Option<u64> {
        take_u64(&mut bytes.get(16..RECORD_HEADER)?)
    }

    /// Decodes the header of a record that starts at `offset` in the log; `None` if there is none.
    pub(crate) fn decode(bytes: &[u8], seed: u32, offset: u64) -> Option<Self> {
        let mut rest = bytes.get(..RECORD_HEADER)?;
        let crc = take_u32(&mut rest)?;
        let body = rest;
        let payload_crc = take_u32(&mut rest)?;
        let payload_len = take_u32(&mut rest)?;
        let group = take_u32(&mut rest)?;
        let intact = crc32c::crc32c_append(seed, body) == crc;
        if take_u64(&mut rest)? != offset || !intact {
            return None;
        }
        let index = take_u64(&mut rest)?;
        let term = take_u64(&mut rest)?;
        let behind = take_u32(&mut rest)?;
        let kind = RecordKind::from_byte(*rest.first()?)?;
        let durable = offset.checked_sub(u64::from(behind))?;
        Some(Self { kind, group, index, term, offset, durable, payload_len, payload_crc })
    }
}

/// Size in a segment of a record with a payload of this length, in bytes.
pub(crate) fn record_size(payload_len: usize) -> u64 {
    ((RECORD_HEADER as u64).saturating_add(payload_len as u64)).next_multiple_of(ALIGN as u64)
}

/// Seed of the checksums of all record headers in a log.
pub(crate) fn seed_of(log_id: u128) -> u32 {
    crc32c::crc32c(&log_id.to_le_bytes())
}

/// Header of a segment. Segments form a chain: each header holds the checksum of the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) log_id: u128,
    /// Segment number, starting at 1.
    pub(crate) sequence: u64,
    /// Log offset of its first record, where the records of the previous segment end.
    pub(crate) start: u64,
    /// Index of the next entry when the segment was created; `u64::MAX` if unknown.
    pub(crate) next_index: u64,
    /// Checksum of the previous segment's header; zero for the first segment.
    pub(crate) previous_crc: u32,
    /// Size of the whole file, in bytes.
    pub(crate) file_len: u64,
    /// Whether its sectors have [stamps](crate::sectors).
    pub(crate) is_stamped: bool,
}

const SEGMENT_MAGIC: [u8; 8] = *b"QRTELOG\n";

impl SegmentHeader {
    /// The log offset of a position in this segment. Saturates, because `start` may come from the disk.
    pub(crate) fn offset_of(&self, position: u64) -> u64 {
        debug_assert!(position >= FILE_HEADER as u64, "records follow the header block");
        self.start.saturating_add(position.saturating_sub(FILE_HEADER as u64))
    }

    pub(crate) fn layout(&self) -> SectorLayout {
        if self.is_stamped {
            SectorLayout::stamped(seed_of(self.log_id), self.sequence)
        } else {
            SectorLayout::Plain
        }
    }

    /// The position at which the segment ends.
    pub(crate) fn capacity(&self) -> u64 {
        capacity(self.file_len, self.is_stamped)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(64);
        body.extend_from_slice(&self.log_id.to_le_bytes());
        body.extend_from_slice(&self.sequence.to_le_bytes());
        body.extend_from_slice(&self.start.to_le_bytes());
        body.extend_from_slice(&self.next_index.to_le_bytes());
        body.extend_from_slice(&self.file_len.to_le_bytes());
        body.extend_from_slice(&self.previous_crc.to_le_bytes());
        encode_block_with(SEGMENT_MAGIC, if self.is_stamped { FEATURE_STAMPS } else { 0 }, &body)
    }

    /// Decodes a header. Also returns its checksum, which the next segment's header repeats.
    pub(crate) fn decode(file: &str, block: &[u8]) -> Result<(Self, u32), LogError> {
        let (mut body, crc) = decode_block(file, SEGMENT_MAGIC, block)?;
        let mut read = || {
            Some(Self {
                log_id: take_u128(&mut body)?,
                sequence: take_u64(&mut body)?,
                start: take_u64(&mut body)?,
                next_index: take_u64(&mut body)?,
                file_len: take_u64(&mut body)?,
                previous_crc: take_u32(&mut body)?,
                is_stamped: take_u64(&mut block.get(FEATURES_AT..)?)? & FEATURE_STAMPS != 0,
            })
        };
        read().map(|header| (header, crc)).ok_or_else(|| LogError::corrupt(file, 0, "short header"))
    }
}

/// Encodes a block of [`FILE_HEADER`] bytes: magic number, version, checksum, feature bits, then `body` and zeroes.
///
/// Magic number and version keep their position in all future versions.
pub(crate) fn encode_block(magic: [u8; 8], body: &[u8]) -> Vec<u8> {
    encode_block_with(magic, 0, body)
}

fn encode_block_with(magic: [u8; 8], features: u64, body: &[u8]) -> Vec<u8> {
    let mut rest = Vec::with_capacity(FILE_HEADER);
    rest.extend_from_slice(&features.to_le_bytes());
    rest.extend_from_slice(body);
    debug_assert!(FEATURES_AT + rest.len() <= FILE_HEADER, "the body fits in its block");
    rest.resize(FILE_HEADER.saturating_sub(16), 0);
    let crc = crc32c::crc32c_append(block_seed(magic, FORMAT_VERSION), &rest);
    let mut block = Vec::with_capacity(FILE_HEADER);
    block.extend_from_slice(&magic);
    block.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
    block.extend_from_slice(&crc.to_le_bytes());
    block.extend_from_slice(&rest);
    block
}

/// Decodes a block. Returns its body and checksum.
///
/// The version is checked before the checksum, because a later version may compute the checksum differently.
pub(crate) fn decode_block<'a>(
    file: &str,
    magic: [u8; 8],
    block: &'a [u8],
) -> Result<(&'a [u8], u32), LogError> {
    let short = || LogError::corrupt(file, 0, "the file is too short for its header");
    let (found_magic, mut rest) = block.split_first_chunk::<8>().ok_or_else(short)?;
    if *found_magic != magic {
        return Err(LogError::corrupt(file, 0, "the header does not say what kind of file this is"));
    }
    let version = take_u32(&mut rest).ok_or_else(short)?;
    if version > FORMAT_VERSION {
        return Err(LogError::FormatTooNew { file: file.into(), found: version, max: FORMAT_VERSION });
    }
    let crc = take_u32(&mut rest).ok_or_else(short)?;
    if block.len() != FILE_HEADER {
        return Err(short());
    }
    if version == 0 || crc32c::crc32c_append(block_seed(magic, version), rest) != crc {
        return Err(LogError::corrupt(file, 0, "the header fails its checksum"));
    }
    let features = take_u64(&mut rest).ok_or_else(short)?;
    if features & !FORMAT_FEATURES != 0 {
        return Err(LogError::UnknownFeatures { file: file.into(), found: features, known: FORMAT_FEATURES });
    }
    Ok((rest, crc))
}

fn block_seed(magic: [u8; 8], version: u32) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&magic), &version.to_le_bytes())
}

fn put(rest: &mut &mut [u8], bytes: &[u8]) {
    debug_assert!(bytes.len() <= rest.len(), "each field fits in its header");
    if let Some((head, tail)) = std::mem::take(rest).split_at_mut_checked(bytes.len()) {
        head.copy_from_slice(bytes);
        *rest = tail;
    }
}

pub(crate) fn take_u32(bytes: &mut &[u8]) -> Option<u32> {
    let (head, tail) = bytes.split_first_chunk::<4>()?;
    *bytes = tail;
    Some(u32::from_le_bytes(*head))
}

pub(crate) fn take_u64(bytes: &mut &[u8]) -> Option<u64> {
    let (head, tail) = bytes.split_first_chunk::<8>()?;
    *bytes = tail;
    Some(u64::from_le_bytes(*head))
}

pub(crate) fn take_u128(bytes: &mut &[u8]) -> Option<u128> {
    let (head, tail) = bytes.split_first_chunk::<16>()?;
    *bytes = tail;
    Some(u128::from_le_bytes(*head))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_reads_back_only_at_its_own_offset_and_in_its_own_log() {
        let record = RecordHeader {
            kind: RecordKind::Entry,
            group: 7,
            index: 42,
            term: 3,
            offset: 4096,
            durable: 4000,
            payload_len: 5,
            payload_crc: 99,
        };
        let bytes = record.encode(11);
        assert_eq!(RecordHeader::decode(&bytes, 11, 4096), Some(record));
        assert_eq!(RecordHeader::decode(&bytes, 11, 4104), None, "misdirected");
        assert_eq!(RecordHeader::decode(&bytes, 12, 4096), None, "another log's");
        for at in 0..RECORD_HEADER * 8 {
            let mut flipped = bytes;
            flipped[at / 8] ^= 1 << (at % 8);
            assert_eq!(RecordHeader::decode(&flipped, 11, 4096), None, "bit {at}");
        }
        assert_eq!(RecordHeader::decode(&bytes[..47], 11, 4096), None);
    }

    #[test]
    fn a_segment_header_reads_back_and_refuses_what_is_newer_or_damaged() {
        let header = SegmentHeader {
            log_id: 5,
            sequence: 2,
            start: 100,
            next_index: 9,
            previous_crc: 77,
            file_len: 1 << 20,
            is_stamped: true,
        };
        let block = header.encode();
        assert_eq!(SegmentHeader::decode("f", &block).unwrap().0, header);
        let mut newer = block.clone();
        newer[8] = 2;
        assert_eq!(
            SegmentHeader::decode("f", &newer),
            Err(LogError::FormatTooNew { file: "f".into(), found: 2, max: FORMAT_VERSION })
        );
        for at in (0..8).chain(12..FILE_HEADER) {
            let mut flipped = block.clone();
            flipped[at] ^= 0x10;
            assert!(matches!(SegmentHeader::decode("f", &flipped), Err(LogError::Corrupt { .. })), "{at}");
        }
        assert!(SegmentHeader::decode("f", &block[..100]).is_err());
    }

    #[test]
    fn a_feature_that_this_version_does_not_know_is_refused_by_its_bit() {
        let magic = *b"QRTTEST\n";
        let mut block = encode_block(magic, b"body");
        let features = FORMAT_FEATURES | 1 << 40;
        block[16..24].copy_from_slice(&features.to_le_bytes());
        let crc = crc32c::crc32c_append(block_seed(magic, FORMAT_VERSION), &block[16..]);
        block[12..16].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(
            decode_block("f", magic, &block),
            Err(LogError::UnknownFeatures { file: "f".into(), found: features, known: FORMAT_FEATURES })
        );
    }
}
