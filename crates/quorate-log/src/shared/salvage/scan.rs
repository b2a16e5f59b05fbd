//! Reads every intact record of a damaged shared log, and changes nothing. Each failed read is an error.
//!
//! After a damaged header, the scan searches for the next record. That is safe, because the checksum of a header covers the id of the
//! log and the offset of the record. The changes of all groups are numbered consecutively, as entries of the underlying log. So a jump
//! of that number shows each loss before the last readable change, even of whole segments. A loss after it is distinguished from a torn
//! write by the rules of [`crate::recover`].

use super::groups::SalvagedGroups;
use crate::end::{self, EndFile};
use crate::error::{LogError, READING};
use crate::files::{Directory, StoredFile};
use crate::format::{
    ALIGN, FILE_HEADER, FORMAT_VERSION, RECORD_HEADER, RecordHeader, RecordKind, SegmentHeader, record_size,
    seed_of,
};
use crate::recover::{SEGMENT_MAX, Visitor as _};
use crate::sectors::{SectorLayout, SegmentFile};
use crate::segment::{SegmentReader, parse_segment_name};
use crate::shared::record::{LogChange, PREFIX, RecordPosition};
use crate::shared::replay::RecordReplay;
use crate::shared::{Owner, read};
use crate::tear::examine;
use crate::vote::{self, StoredVote};

/// Upper bound of the other records directly before and after one change. They are purges of the underlying log, without payload. A
/// change causes at most one, and a new segment repeats it.
const PURGES_MAX: u64 = 8;

/// The files of a damaged log.
pub(super) struct DamagedLog<D: Directory> {
    directory: D,
    /// The owner of the new log.
    pub(super) owner: Owner,
    /// Whether a vote file has confirmed the owner, and that this is no older copy.
    has_head: bool,
    seed: u32,
    /// By log offset. A [`RecordPosition`] names a segment by its position in this list.
    segments: Vec<Segment>,
    /// Whether the segment with the highest number is among them.
    has_newest: bool,
    /// The segment of the last call of [`entry`](Self::entry).
    cached: Option<(usize, SegmentFile<D::File>)>,
}

struct Segment {
    name: String,
    /// Log offset of its first record.
    start: u64,
    layout: SectorLayout,
    /// The position at which it ended when it was created; the largest possible one if its header is damaged.
    capacity: u64,
}

/// Gets each record with an intact header, its payload if that is intact too, and the number of its segment and its position there.
type Visit<'a> = dyn FnMut(&RecordHeader, Option<&[u8]>, (usize, u64)) -> Result<(), LogError> + 'a;

/// Progress of a pass over all records, in log offsets.
#[derive(Default)]
struct ScanProgress {
    /// End of the last change, and of the other records that follow it without a gap.
    read: u64,
    /// The log is known to have been durable up to here.
    durable: u64,
}

impl<D: Directory> DamagedLog<D> {
    /// Finds the segments. Refuses the logs that [`crate::shared::open`] refuses for their owner or their format.
    pub(super) fn open(directory: &D, owner: Owner) -> Result<Self, LogError> {
        let names =
            directory.list().map_err(|error| LogError::io("listing", directory.location(), &error))?;
        let mut headers = Vec::new();
        for name in names.iter().filter(|name| parse_segment_name(name).is_some()) {
            let header = decode_block(directory, name, SegmentHeader::decode)?;
            headers.push((name, header.map(|(header, _)| header)));
        }
        let ids: Vec<u128> = headers.iter().filter_map(|(_, header)| Some(header.as_ref()?.log_id)).collect();
        let mut stored = Vec::new();
        for name in &names {
            if vote::NAMES.contains(&name.as_str()) {
                stored.extend(decode_block(directory, name, StoredVote::decode)?);
            } else if name == end::NAME {
                // `EndFile` ignores a failed read. Damage to the last records would then look like a torn write.
                read_block(directory, name)?;
            }
        }
        let stored = stored.into_iter().max_by_key(|copy| (ids.contains(&copy.log_id), copy.sequence));
        let mut replay = RecordReplay::new(directory.location(), owner);
        if let Some(stored) = &stored {
            replay.vote(stored.vote.as_deref())?;
        }
        let log_id = stored.as_ref().map(|stored| stored.log_id).or(ids.last().copied()).unwrap_or(0);
        let mut log = Self {
            directory: directory.clone(),
            owner: replay.finish()?.1,
            has_head: stored.is_some_and(|stored| stored.vote.is_some()),
            seed: seed_of(log_id),
            segments: Vec::new(),
            has_newest: false,
            cached: None,
        };
        for (name, header) in headers {
            let found = log.segment(name, header.filter(|header| header.log_id == log_id))?;
            log.has_newest = found.is_some();
            log.segments.extend(found);
        }
        log.segments.sort_by_key(|segment| segment.start);
        Ok(log)
    }

    /// Passes the changes and the losses to `groups`, oldest first.
    pub(super) fn replay(&self, groups: &mut SalvagedGroups) -> Result<(), LogError> {
        // Collected segments may still exist, but nothing in them is needed. So damage in them marks no group.
        let mut next = 0;
        self.walk(&mut |record, _, _| {
            if record.kind == RecordKind::Purge {
                next = record.index.saturating_add(1).max(next);
            }
            Ok(())
        })?;
        let mut end = None;
        let has_end = self.walk(&mut |record, payload, (segment, position)| {
            if record.kind != RecordKind::Entry || record.index < next {
                return Ok(());
            }
            if record.index > next {
                let bytes = end.and_then(|end| record.offset.checked_sub(end));
                let count = record.index - next;
                groups.lose_records(count, may_truncate(count, bytes));
            }
            (next, end) = (record.index.saturating_add(1), record.offset.checked_add(record.size()));
            match payload.map(|payload| (LogChange::decode(payload), payload)) {
                Some((Some(change), payload)) => groups.apply(
                    record.term,
                    change,
                    RecordPosition::new(segment as u64, position, payload.len()),
                ),
                Some((None, _)) if !self.has_head => {
                    let (directory, what) = (self.directory.location(), "holds another kind of log".into());
                    return Err(LogError::WrongLog { directory, what });
                }
                _ => groups.lose_payload(record),
            }
            Ok(())
        })?;
        // Without the head, this may be an older copy of the log. Its entries were those of the groups at that time.
        if !has_end || !self.has_head {
            groups.lose_records(u64::MAX, !has_end);
        }
        Ok(())
    }

    /// Reads an entry that [`replay`](Self::replay) has found.
    pub(super) fn entry(&mut self, place: RecordPosition) -> Result<Vec<u8>, LogError> {
        let (number, position) =
            (place.segment(self.segments.len() as u64) as usize, u64::from(place.position));
        let Some(Segment { name, start, layout, .. }) = self.segments.get(number) else {
            return Err(LogError::corrupt(self.directory.location(), 0, "an entry has no segment"));
        };
        let file = match self.cached.take().filter(|(cached, _)| *cached == number) {
            Some((_, file)) => file,
            None => SegmentFile::new(open_file(&self.directory, name)?, *layout),
        };
        let mut bytes = vec![0; place.size() as usize];
        file.read_at(&mut bytes, position).map_err(|error| LogError::io(READING, name, &error))?;
        self.cached = Some((number, file));
        let offset = start.saturating_add(position.saturating_sub(FILE_HEADER as u64));
        let entry = read::checked(&bytes, self.seed, offset).map(<[u8]>::to_vec);
        entry.ok_or_else(|| {
            LogError::corrupt(name, layout.file_offset(position), "an entry was damaged during the salvage")
        })
    }

    /// Describes the segment in a file with this header.
    fn segment(&self, name: &str, header: Option<SegmentHeader>) -> Result<Option<Segment>, LogError> {
        let Some(header) = header else { return self.without_header(name) };
        // If the disk has lost the write of its header, a reused file has the intact header of a purged segment. That header would hide the
        // new records, and show the old ones. A file that was only renamed has no records with the stamp of its name.
        let may_be_old = header.is_stamped && Some(header.sequence) < parse_segment_name(name);
        if may_be_old && let Some(segment) = self.without_header(name)? {
            return Ok(Some(segment));
        }
        let capacity = header.capacity().min(SEGMENT_MAX);
        Ok(Some(Segment { name: name.into(), start: header.start, layout: header.layout(), capacity }))
    }

    /// Derives the log offset of a segment with a damaged header from its first intact record.
    fn without_header(&self, name: &str) -> Result<Option<Segment>, LogError> {
        let sequence = parse_segment_name(name).unwrap_or(0);
        let file = SegmentFile::detect(open_file(&self.directory, name)?, self.seed, sequence)
            .map_err(|error| LogError::io(READING, name, &error))?;
        let mut reader = SegmentReader::new(&file, name, self.seed, 0);
        for position in (FILE_HEADER as u64..SEGMENT_MAX).step_by(ALIGN) {
            let bytes = reader.bytes(position, RECORD_HEADER)?;
            let Some(offset) = RecordHeader::stated_offset(bytes) else { break };
            if let Some(start) = offset.checked_sub(position - FILE_HEADER as u64)
                && RecordHeader::decode(bytes, self.seed, offset).is_some()
            {
                return Ok(Some(Segment {
                    name: name.into(),
                    start,
                    layout: file.layout,
                    capacity: SEGMENT_MAX,
                }));
            }
        }
        Ok(None)
    }

    /// Visits all records, except a torn tail. Returns whether no acknowledged change can be missing after the last visited one.
    fn walk(&self, visit: &mut Visit<'_>) -> Result<bool, LogError> {
        let mut progress = ScanProgress { read: 0, durable: EndFile::open(&self.directory, self.seed).1 };
        let mut has_end = false;
        for (number, segment) in self.segments.iter().enumerate() {
            progress.durable = progress.durable.max(segment.start);
            has_end = self.walk_segment(number, segment, &mut progress, visit)?;
        }
        Ok(has_end && self.has_newest)
    }

    /// Returns whether the log ends in this segment, directly after the records that were read.
    fn walk_segment(
        &self,
        number: usize,
        Segment { name, start, layout, capacity }: &Segment,
        progress: &mut ScanProgress,
        visit: &mut Visit<'_>,
    ) -> Result<bool, LogError> {
        let file = SegmentFile::new(open_file(&self.directory, name)?, *layout);
        let mut reader = SegmentReader::new(&file, name, self.seed, *start);
        let (is_last, mut position) = (number + 1 == self.segments.len(), FILE_HEADER as u64);
        loop {
            let (record, offset) = (reader.record(position)?, reader.offset_of(position));
            progress.durable = progress.durable.max(record.map_or(0, |record| record.durable));
            let is_marked = record.is_some_and(|record| record.kind == RecordKind::Mark);
            let record = record.filter(|_| !is_marked);
            let is_intact = match &record {
                Some(record) if record.kind == RecordKind::Seal => return Ok(false),
                Some(record) => reader.payload(position, record)?.is_some(),
                None => false,
            };
            if is_last && !is_intact && progress.durable <= offset {
                let tear = examine(&mut reader, position, *capacity, is_marked, progress.durable)?;
                progress.durable = progress.durable.max(tear.durable);
                let is_damage = tear.is_shortened(position, *capacity, is_marked) || tear.skips_records();
                if progress.durable <= offset && !is_damage {
                    return Ok(progress.read == offset);
                }
            }
            let Some(record) = record else {
                let Some(next) = find_record(&mut reader, position, *capacity)? else { return Ok(false) };
                position = next;
                continue;
            };
            if record.kind == RecordKind::Entry || offset == progress.read {
                progress.read = offset.saturating_add(record.size());
            }
            visit(&record, reader.payload(position, &record)?, (number, position))?;
            position = position.saturating_add(record.size());
        }
    }
}

/// The position of the first intact header after `position`.
fn find_record<F: StoredFile>(
    reader: &mut SegmentReader<'_, F>,
    position: u64,
    capacity: u64,
) -> Result<Option<u64>, LogError> {
    for position in (position..capacity).step_by(ALIGN).skip(1) {
        let Some(offset) = RecordHeader::stated_offset(reader.bytes(position, RECORD_HEADER)?) else { break };
        if offset == reader.offset_of(position) && reader.record(position)?.is_some() {
            return Ok(Some(position));
        }
    }
    Ok(None)
}

/// Whether `count` lost changes in a gap of this size may include a truncation.
fn may_truncate(count: u64, bytes: Option<u64>) -> bool {
    let mut sizes = (0..=PURGES_MAX).map(|purges| record_size(PREFIX) + purges * record_size(0));
    count > 1 || bytes.is_none_or(|bytes| sizes.any(|size| size == bytes))
}

fn open_file<D: Directory>(directory: &D, name: &str) -> Result<D::File, LogError> {
    directory.open(name).map_err(|error| LogError::io("opening", name, &error))
}

/// Reads the header block of a file.
fn read_block(directory: &impl Directory, name: &str) -> Result<Vec<u8>, LogError> {
    let mut block = vec![0; FILE_HEADER];
    let read = open_file(directory, name)?.read_at(&mut block, 0);
    block.truncate(read.map_err(|error| LogError::io(READING, name, &error))?);
    Ok(block)
}

/// Decodes the header block of a file; `None` if it is damaged.
fn decode_block<T>(
    directory: &impl Directory,
    name: &str,
    decode: fn(&str, &[u8]) -> Result<T, LogError>,
) -> Result<Option<T>, LogError> {
    let mut block = read_block(directory, name)?;
    match decode(name, &block) {
        Err(LogError::Corrupt { .. }) => Ok(None),
        Err(error @ LogError::FormatTooNew { .. }) => {
            // The checksum covers the version. If it holds with our version, no newer release has written the block.
            block.splice(8..12, FORMAT_VERSION.to_le_bytes());
            decode(name, &block).map(Some).map_err(|_| error)
        }
        decoded => decoded.map(Some),
    }
}
