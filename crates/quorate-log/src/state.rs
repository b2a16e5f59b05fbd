//! In-memory state of the log, and the staging of records: everything that happens under the log's lock.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use crate::batch::{BatchEntry, EntryBatch};
use crate::error::LogError;
use crate::format::{
    ALIGN, FILE_HEADER, RECORD_HEADER, RecordHeader, RecordKind, SegmentHeader, record_size, take_u32,
};
use crate::index::EntryIndex;
use crate::sectors::{SectorLayout, capacity};
use crate::segment::SEAL_BYTES;
use crate::tail::{Piece, Tail};

/// Called once with the outcome of a write, on the thread that steps the writer, while no lock is held.
pub type Completion = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// Maximum size of the log id in a purge or commit record, in bytes.
pub(crate) const MARK_MAX: usize = 2048;

/// Size of the blocks in which records are staged, in bytes.
const STAGE_BLOCK: usize = 256 * 1024;

/// In-memory state of the log, with the writes that wait for the disk.
///
/// # Invariants
///
/// They hold whenever the lock is free. Debug builds check them after each write, and after each step of the writer.
///
/// | | rule |
/// |---|---|
/// | B1 | `durable <= written`. |
/// | B2 | `queued` is the distance from `written` to the end of the log, and includes the open piece. |
/// | B3 | `segments` has consecutive numbers, and ends with the segment of `header`. |
/// | B4 | Each entry of the index lies in one of `segments`. |
/// | B5 | The entries of the open piece are the last ones of the index. So a truncation or a purge seals it first. |
///
/// Offsets and segment numbers saturate, because a header on the disk may state any value.
pub(crate) struct LogBuffer {
    pub(crate) index: EntryIndex,
    pub(crate) tail: Tail,
    pub(crate) purged: Option<(u64, Bytes)>,
    pub(crate) committed: Option<Bytes>,
    pub(crate) committed_is_new: bool,
    pub(crate) vote: Option<Bytes>,

    /// Header of the segment being written.
    pub(crate) header: SegmentHeader,
    pub(crate) header_crc: u32,
    /// Position of the next record in that segment's file.
    pub(crate) position: u64,
    /// All segments, oldest first. The writer may not have created the newest ones yet.
    pub(crate) segments: VecDeque<Segment>,
    pub(crate) seed: u32,
    pub(crate) segment_bytes: u64,
    /// Whether new segments are stamped, and their files reused.
    pub(crate) reuses: bool,

    /// The *open piece*: the records since the last [`seal_piece`](Self::seal_piece).
    buffer: BytesMut,
    /// Start and length of the payload of each entry in `buffer`.
    payloads: Vec<(u32, u32)>,
    /// Index of the first of these entries.
    first_payload: u64,
    pub(crate) staged: Staged,

    /// Log offsets up to which everything is written, and known to be durable.
    pub(crate) written: u64,
    pub(crate) durable: u64,
    /// Bytes staged or being written.
    pub(crate) queued: u64,
    pub(crate) waiting: Vec<Completion>,
    pub(crate) failed: Option<LogError>,
    pub(crate) closed: bool,
    /// Whether the writer waits for a signal.
    pub(crate) asleep: bool,
    /// Whether the mark at the log's end is up to date, so that an idle writer has nothing to write.
    pub(crate) quiet: bool,
    /// Number of truncations, so that a read can tell that the log changed.
    pub(crate) truncations: u64,
}

/// What the log keeps in memory of the header of a segment.
#[derive(Clone, Copy)]
pub(crate) struct Segment {
    pub(crate) sequence: u64,
    /// Log offset of its first record.
    pub(crate) start: u64,
    pub(crate) layout: SectorLayout,
    file_len: u64,
}

impl Segment {
    pub(crate) fn of(header: &SegmentHeader) -> Self {
        Self {
            sequence: header.sequence,
            start: header.start,
            layout: header.layout(),
            file_len: header.file_len,
        }
    }
}

/// Work for the writer, in order.
#[derive(Default)]
pub(crate) struct Staged {
    pub(crate) operations: VecDeque<DiskOperation>,
    pub(crate) completions: Vec<Completion>,
    /// Whether a caller waits until the work is durable.
    pub(crate) sync: bool,
    /// Whether it includes a purge, so that segments can be removed once it is durable.
    pub(crate) purge: bool,
}

/// A disk operation.
pub(crate) enum DiskOperation {
    /// Append records to the current segment.
    Write(Bytes),
    /// Begin the next segment with this header, because the current one is full.
    Roll { header: SegmentHeader, block: Vec<u8> },
    /// Save the vote.
    Vote(Vec<u8>),
    /// Stop the log, because the next record breaks this rule.
    Fail(&'static str),
}

/// Everything staged, as taken by the writer.
pub(crate) struct WriteBatch {
    pub(crate) staged: Staged,
    /// Log offset at which the batch ends.
    pub(crate) end: u64,
    pub(crate) bytes: u64,
    /// Segments before this one can be removed once the batch is durable.
    pub(crate) remove_before: Option<u64>,
}

impl LogBuffer {
    pub(crate) fn new(
        index: EntryIndex,
        header: SegmentHeader,
        header_crc: u32,
        position: u64,
        seed: u32,
    ) -> Self {
        let end = header.offset_of(position);
        Self {
            index,
            tail: Tail::default(),
            purged: None,
            committed: None,
            committed_is_new: false,
            vote: None,
            header,
            header_crc,
            position,
            segments: VecDeque::from([Segment::of(&header)]),
            seed,
            segment_bytes: header.file_len,
            reuses: false,
            buffer: BytesMut::new(),
            payloads: Vec::new(),
            first_payload: 0,
            staged: Staged::default(),
            written: end,
            durable: end,
            queued: 0,
            waiting: Vec::new(),
            failed: None,
            closed: false,
            asleep: false,
            quiet: false,
            truncations: 0,
        }
    }

    pub(crate) fn check(&self) {
        assert!(self.durable <= self.written, "B1: only written records are durable");
        assert!(self.written.saturating_add(self.queued) == self.end(), "B2: unwritten records are queued");
        assert!(self.buffer.len() as u64 <= self.queued, "B2: the open piece is queued");

        let current = Some(self.header.sequence);
        let newest = self.segments.back().map(|segment| segment.sequence);
        assert!(newest == current, "B3: the last segment is the current one");
        let successors = self.segments.len() as u64 - 1;
        let counted = self.segments.front().map(|oldest| oldest.sequence.saturating_add(successors));
        assert!(counted == current, "B3: the segments are consecutive");

        if let Some(sequence) = self.index.first_segment() {
            assert!(self.segment(sequence).is_some(), "B4: each entry lies in a segment");
        }
        if !self.payloads.is_empty() {
            let last = self.first_payload.wrapping_add(self.payloads.len() as u64 - 1);
            let indexed = self.index.bounds().map(|(_, last)| last);
            assert!(indexed == Some(last), "B5: the open piece ends with the last entry");
        }
    }

    /// Takes everything staged; `None` if there is nothing.
    pub(crate) fn take(&mut self) -> Option<WriteBatch> {
        if !self.has_work() {
            return None;
        }

        // Write the committed log id along with the batch.
        if self.committed_is_new {
            self.stage_committed();
        }
        self.seal_piece();

        let staged = std::mem::take(&mut self.staged);
        let needed = self.index.first_segment().unwrap_or(self.header.sequence).min(self.header.sequence);
        let remove_before = staged.purge.then_some(needed);
        Some(WriteBatch { staged, end: self.end(), bytes: self.queued, remove_before })
    }

    /// Records that a batch is written, and synced if it asked for that. Its entries may now leave the tail.
    pub(crate) fn record_written(&mut self, batch: &WriteBatch, tail_bytes: u64) {
        self.written = batch.end;
        if batch.staged.sync {
            self.durable = batch.end;
        }
        debug_assert!(batch.bytes <= self.queued, "B2: a batch is queued until it is written");
        self.queued = self.queued.saturating_sub(batch.bytes);
        self.quiet = false;
        self.tail.evict(self.index.purged(), batch.end, tail_bytes);
    }

    /// Removes the segments that a written batch has purged, and returns their numbers.
    pub(crate) fn take_purged_segments(&mut self, batch: &WriteBatch) -> Vec<u64> {
        let Some(kept) = batch.remove_before else { return Vec::new() };
        let count = self.segments.partition_point(|segment| segment.sequence < kept);
        self.segments.drain(..count).map(|segment| segment.sequence).collect()
    }

    /// Takes the callers that wait for space in the queue, if it has some.
    pub(crate) fn take_ready(&mut self, queue_bytes: u64) -> Vec<Completion> {
        if self.queued < queue_bytes { std::mem::take(&mut self.waiting) } else { Vec::new() }
    }

    /// Whether the writer has something to do.
    pub(crate) fn has_work(&self) -> bool {
        !self.staged.operations.is_empty() || !self.staged.completions.is_empty() || !self.buffer.is_empty()
    }

    /// Log offset of the next record.
    pub(crate) fn end(&self) -> u64 {
        self.header.offset_of(self.position)
    }

    /// The segment with this number; `None` if it is removed.
    pub(crate) fn segment(&self, sequence: u64) -> Option<Segment> {
        let at = sequence.checked_sub(self.segments.front()?.sequence)?;
        self.segments.get(usize::try_from(at).ok()?).copied()
    }

    /// Size of the files of all segments.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.file_len).sum()
    }

    /// Checks that the queue is not full and that the whole batch can be staged.
    pub(crate) fn admit(&self, entries: &EntryBatch, queue_bytes: u64) -> Result<(), LogError> {
        if self.queued >= queue_bytes {
            return Err(LogError::QueueFull { queued: self.queued, max: queue_bytes });
        }

        let record_max = record_max_within(self.segment_bytes);
        let mut next = self.index.next();
        for entry in entries.iter() {
            let Some(BatchEntry { index, payload, .. }) = entry else { return Err(EntryBatch::shortened()) };
            let expected = next.unwrap_or(index);
            if index != expected || index == u64::MAX {
                return Err(LogError::OutOfOrder { index, expected });
            }
            next = index.checked_add(1);
            let size = record_size(payload.len());
            if size > record_max {
                return Err(LogError::TooLarge { bytes: size, max: record_max });
            }
        }
        Ok(())
    }

    /// Space left for records in the current segment, in bytes.
    pub(crate) fn left(&self) -> u64 {
        self.header.capacity().saturating_sub(self.position).saturating_sub(SEAL_BYTES)
    }

    /// Last entry before the oldest segment that begins within the last `bytes` of the log; `None` if there is none.
    pub(crate) fn last_before(&self, bytes: u64) -> Option<u64> {
        let from = self.end().saturating_sub(bytes);
        let at = self.segments.partition_point(|segment| segment.start < from);
        // The current segment is always kept.
        let kept = self.segments.get(at).or(self.segments.back())?;
        let (low, high) = self.index.bounds()?;
        let first = self.index.first_in(kept.sequence).unwrap_or(high.saturating_add(1));
        first.checked_sub(1).filter(|last| *last >= low)
    }

    /// Largest record that fits in a usual new segment.
    pub(crate) fn record_max(&self) -> u64 {
        record_max_within(capacity(self.segment_bytes, self.reuses))
    }

    /// The header that the next segment gets, if it begins here with a record of this size.
    pub(crate) fn next_header(&self, size: u64) -> SegmentHeader {
        SegmentHeader {
            log_id: self.header.log_id,
            sequence: self.header.sequence.saturating_add(1),
            start: self.end(),
            next_index: self.index.next_known().unwrap_or(u64::MAX),
            previous_crc: self.header_crc,
            file_len: self.segment_bytes,
            // The largest entries need the space of the stamps.
            is_stamped: self.reuses && size <= self.record_max(),
        }
    }

    pub(crate) fn stage(
        &mut self,
        kind: RecordKind,
        index: u64,
        term: u64,
        payload: &[u8],
        payload_crc: u32,
    ) {
        self.stage_parts(kind, index, term, [payload], payload_crc);
    }

    /// Stages a record whose payload consists of these parts.
    pub(crate) fn stage_parts<const N: usize>(
        &mut self,
        kind: RecordKind,
        index: u64,
        term: u64,
        parts: [&[u8]; N],
        payload_crc: u32,
    ) {
        let len = parts.iter().map(|part| part.len()).sum();
        let size = record_size(len);
        if !self.fits(size) {
            self.roll(size);
            if !self.fits(size) {
                // The next opening would not read beyond the end of the segment, and would lose what follows.
                self.stage_failure("each record fits in a new segment");
            }
        }
        self.reserve(size as usize);

        // A segment has at most 1 GiB, so positions and lengths in it fit in 32 bits.
        let record = RecordHeader {
            kind,
            group: 0,
            index,
            term,
            offset: self.end(),
            durable: self.durable,
            payload_len: len as u32,
            payload_crc,
        };
        if kind == RecordKind::Entry {
            if self.payloads.is_empty() {
                self.first_payload = index;
            }
            let start = self.buffer.len() + RECORD_HEADER;
            self.payloads.push((start as u32, len as u32));
            self.index.push(index, self.header.sequence, self.position as u32);
        }

        self.buffer.extend_from_slice(&record.encode(self.seed));
        for part in parts {
            self.buffer.extend_from_slice(part);
        }
        let padded = self.buffer.len().next_multiple_of(ALIGN);
        self.buffer.resize(padded, 0);

        self.position += size;
        self.queued += size;
    }

    /// Makes the writer stop the log with an error that names `rule`. No record staged after this reaches the disk.
    #[cold]
    pub(crate) fn stage_failure(&mut self, rule: &'static str) {
        self.staged.operations.push_back(DiskOperation::Fail(rule));
    }

    /// Whether the current segment has space for a record of this size, and for its seal.
    #[inline]
    fn fits(&self, size: u64) -> bool {
        self.position + size + SEAL_BYTES <= self.header.capacity()
    }

    /// Begins a new piece unless the open one has space for `size` more bytes.
    #[inline]
    fn reserve(&mut self, size: usize) {
        if self.buffer.capacity() - self.buffer.len() < size {
            self.seal_piece();
            let block = STAGE_BLOCK.min(self.header.file_len as usize);
            self.buffer = BytesMut::with_capacity(block.max(size));
        }
    }

    /// Freezes the buffer: its entries can be read from now on, and it goes to the disk as one write.
    pub(crate) fn seal_piece(&mut self) {
        if self.buffer.is_empty() {
            return;
        }
        let bytes = self.buffer.split().freeze();
        let payloads = std::mem::take(&mut self.payloads);
        self.tail.push(Piece { first: self.first_payload, payloads, bytes: bytes.clone(), end: self.end() });
        self.staged.operations.push_back(DiskOperation::Write(bytes));
    }

    /// Begins the next segment. Repeats the purge and commit records there, which must survive the removal of older
    /// segments.
    fn roll(&mut self, size: u64) {
        self.seal_piece();
        let header = self.next_header(size);
        let block = header.encode();
        self.header_crc = crc_of_block(&block);
        self.header = header;
        self.position = FILE_HEADER as u64;
        self.segments.push_back(Segment::of(&header));
        self.staged.operations.push_back(DiskOperation::Roll { header, block });

        if let Some((upto, id)) = self.purged.clone() {
            self.stage(RecordKind::Purge, upto, 0, &id, crc32c::crc32c(&id));
        }
        if self.committed.is_some() {
            self.stage_committed();
        }
    }

    pub(crate) fn stage_committed(&mut self) {
        self.committed_is_new = false;
        let id = self.committed.clone();
        // The index tells a cleared committed id (0) from an empty one (1).
        let index = u64::from(id.is_some());
        let id = id.unwrap_or_default();
        self.stage(RecordKind::Committed, index, 0, &id, crc32c::crc32c(&id));
    }

    /// Stops the log permanently. Returns all waiting completions, to be called outside the lock.
    pub(crate) fn fail(&mut self, cause: LogError) -> Vec<Completion> {
        self.failed.get_or_insert(cause.latched());
        let staged = std::mem::take(&mut self.staged);
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting.extend(staged.completions);
        waiting
    }
}

/// Largest record that fits in an empty segment of this capacity, after the purge and commit records at its start.
fn record_max_within(capacity: u64) -> u64 {
    let marks = record_size(MARK_MAX).saturating_mul(2);
    capacity.saturating_sub(FILE_HEADER as u64).saturating_sub(marks).saturating_sub(SEAL_BYTES)
}

/// The checksum stored in a header block.
pub(crate) fn crc_of_block(block: &[u8]) -> u32 {
    debug_assert!(block.len() == FILE_HEADER, "the block is an encoded header");
    block.get(12..16).and_then(|mut bytes| take_u32(&mut bytes)).unwrap_or(0)
}
