//! Opening a log: reads every record and tells a crash from damage.
//!
//! A crash can only tear the end of the last segment, where unsynced writes may be there in part. Such a tail is cut
//! and reported. Anything else that cannot be read back was acknowledged, so opening fails with an error that names the
//! place, and nothing is changed.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::end::EndFile;
use crate::error::{LogError, READING};
use crate::files::{Directory, LockFailure, StoredFile};
use crate::format::{FILE_HEADER, RECORD_HEADER, RecordHeader, RecordKind, SegmentHeader, seed_of};
use crate::index::EntryIndex;
use crate::log::{Log, LogInner, Options};
use crate::sectors::SegmentFile;
use crate::segment::{
    Fill, SegmentReader, make_spare, parse_segment_name, publish, seal, segment_name, spare_name,
};
use crate::state::{LogBuffer, MARK_MAX, Segment, crc_of_block};
use crate::tear::{Tear, examine};
use crate::vote::{StoredVote, VoteFiles};
use crate::writer::Writer;

/// The smallest segment, in bytes: in a smaller one, header and marks would take half the space.
const SEGMENT_MIN: u64 = 16 * 1024;
/// The largest segment, in bytes: positions in a segment are stored in 32 bits.
pub(crate) const SEGMENT_MAX: u64 = 1 << 30;
/// Size of the pieces in which data that may be in memory only is written again, in bytes.
const REWRITE_CHUNK: usize = 64 * 1024;

/// An open log, with its writer, which the caller must step or spawn.
#[derive(Debug)]
pub struct Opened<D: Directory> {
    /// Handle for appending and reading.
    pub log: Log<D>,
    /// The owner of the files.
    pub writer: Writer<D>,
    /// What opening found and repaired.
    pub report: OpenReport,
}

/// What opening a log found and repaired.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// Whether a new log was created, because the directory held none.
    pub created: bool,
    /// Number of segments.
    pub segments: u64,
    /// Number of records read and checked.
    pub records: u64,
    /// Size of these records, in bytes.
    pub bytes: u64,
    /// The torn tail that was cut, if any: a write that was never acknowledged.
    pub cut: Option<Cut>,
    /// The copy of the vote that was damaged or outdated, and was rewritten from the other.
    pub vote_repaired: Option<String>,
    /// Segments that an interrupted purge had left behind, and that were removed.
    pub removed: Vec<String>,
}

/// A torn tail that was cut.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cut {
    /// Name of the segment file.
    pub file: String,
    /// Position in the file at which the cut begins.
    pub position: u64,
    /// Number of bytes cut.
    pub bytes: u64,
}

/// Reads the contents of a log while it is opened. An error refuses the log.
pub(crate) trait Visitor {
    /// Called first.
    fn vote(&mut self, vote: Option<&[u8]>) -> Result<(), LogError>;
    /// Called for each entry in the segments, oldest first, even if it is purged or truncated later.
    fn entry(&mut self, segment: u64, position: u64, term: u64, payload: &[u8]) -> Result<(), LogError>;
}

/// Opens the log in `directory`, or creates one if there is none.
///
/// The directory stays locked until the writer is dropped.
///
/// # Errors
/// [`LogError::DataDirLocked`], [`LogError::FormatTooNew`], [`LogError::UnknownFeatures`], [`LogError::Corrupt`],
/// [`LogError::SegmentMissing`], [`LogError::SegmentForeign`], [`LogError::VoteLost`], [`LogError::NoSpace`],
/// [`LogError::Shortage`] or [`LogError::Io`]. Acknowledged data is unchanged.
pub fn open<D: Directory>(directory: D, options: Options) -> Result<Opened<D>, LogError> {
    open_with(directory, options, None)
}

pub(crate) fn open_with<D: Directory>(
    directory: D,
    options: Options,
    mut visitor: Option<&mut dyn Visitor>,
) -> Result<Opened<D>, LogError> {
    let lock = lock(&directory)?;
    let mut options = options;
    options.segment_bytes = options.segment_bytes.clamp(SEGMENT_MIN, SEGMENT_MAX);

    let mut report = OpenReport::default();
    let found = find_segments(&directory)?;
    let (votes, stored) = open_votes(&directory, &found, &mut report)?;
    if let Some(visitor) = &mut visitor {
        visitor.vote(stored.vote.as_deref())?;
    }

    let seed = seed_of(stored.log_id);
    let (end, noted) = EndFile::open(&directory, seed);
    let (mut state, active) = if found.is_empty() {
        report.created = true;
        create_first_segment(&directory, &options, &stored, seed)?
    } else {
        let mut scan = Scan::new(&directory, &stored, found, noted)?;
        scan.visitor = visitor;
        scan.run(&mut report)?
    };
    state.segment_bytes = options.segment_bytes;
    state.vote = stored.vote.map(Bytes::from);

    report.segments = state.segments.len() as u64;
    log_repairs(&directory, &report);

    let position = state.position;
    let shared = Arc::new(LogInner::new(directory, options, seed, state));
    let writer = Writer::new(Arc::clone(&shared), active, position, votes, end, lock);
    Ok(Opened { log: Log { shared }, writer, report })
}

pub(crate) fn lock<D: Directory>(directory: &D) -> Result<D::Lock, LogError> {
    directory.lock().map_err(|failure| match failure {
        LockFailure::Held { pid } => LogError::DataDirLocked { directory: directory.location(), pid },
        LockFailure::Io(error) => LogError::io("locking", directory.location(), &error),
    })
}

fn log_repairs<D: Directory>(directory: &D, report: &OpenReport) {
    let directory = directory.location();
    if let Some(Cut { file, position, bytes }) = &report.cut {
        tracing::warn!(directory, file, position, bytes, "cut a torn tail that was never acknowledged");
    }
    if let Some(file) = &report.vote_repaired {
        tracing::warn!(directory, file, "repaired a damaged or outdated copy of the vote from the other one");
    }
    for file in &report.removed {
        tracing::info!(directory, file, "removed a segment that an interrupted purge left behind");
    }
}

/// Reads the vote. Creates its files only for a new log, which has no segments.
fn open_votes<D: Directory>(
    directory: &D,
    segments: &[FoundSegment],
    report: &mut OpenReport,
) -> Result<(VoteFiles<D>, StoredVote), LogError> {
    match VoteFiles::load(directory)? {
        Some((votes, stored, repaired)) => {
            report.vote_repaired = repaired.map(str::to_string);
            Ok((votes, stored))
        }
        None if segments.is_empty() => create_votes(directory),
        None => {
            let what = "both of its files are missing".to_string();
            Err(LogError::VoteLost { directory: directory.location(), what })
        }
    }
}

fn create_votes<D: Directory>(directory: &D) -> Result<(VoteFiles<D>, StoredVote), LogError> {
    let log_id = directory.new_id();
    let votes = VoteFiles::create(directory, log_id)?;
    Ok((votes, StoredVote { log_id, sequence: 0, vote: None }))
}

fn create_first_segment<D: Directory>(
    directory: &D,
    options: &Options,
    stored: &StoredVote,
    seed: u32,
) -> Result<(LogBuffer, SegmentFile<D::File>), LogError> {
    let name = segment_name(1);
    // The vote is saved only after the first segment exists, so a vote without segments means a lost log.
    if stored.vote.is_some() {
        let evidence = "there is a vote but no segment".to_string();
        return Err(LogError::SegmentMissing { directory: directory.location(), missing: name, evidence });
    }

    let header = SegmentHeader {
        log_id: stored.log_id,
        sequence: 1,
        start: 0,
        next_index: u64::MAX,
        previous_crc: 0,
        file_len: options.segment_bytes,
        is_stamped: false,
    };
    let block = header.encode();
    let spare = spare_name();
    let file = make_spare(directory, &spare, header.file_len, Fill::Write)?;
    publish(directory, &file, &spare, &name, &block)?;

    let state = LogBuffer::new(EntryIndex::new(None), header, crc_of_block(&block), FILE_HEADER as u64, seed);
    Ok((state, SegmentFile::new(file, header.layout())))
}

/// Name and header of a segment file.
///
/// The file is not kept open: there may be more segments than a process may have open files.
struct FoundSegment {
    name: String,
    header: SegmentHeader,
    crc: u32,
}

/// Reads the headers of all segments, in order of their sequence numbers.
fn find_segments<D: Directory>(directory: &D) -> Result<Vec<FoundSegment>, LogError> {
    let names = directory.list().map_err(|error| LogError::io("listing", directory.location(), &error))?;
    let mut found = Vec::new();
    for name in names {
        let Some(sequence) = parse_segment_name(&name) else { continue };
        let file = directory.open(&name).map_err(|error| LogError::io("opening", &name, &error))?;
        let mut block = vec![0u8; FILE_HEADER];
        let len = file.read_at(&mut block, 0).map_err(|error| LogError::io(READING, &name, &error))?;
        block.truncate(len);
        let (header, crc) = SegmentHeader::decode(&name, &block)?;
        if header.sequence != sequence {
            let what = format!("it is {}, renamed", segment_name(header.sequence));
            return Err(LogError::SegmentForeign { file: name, what });
        }
        if !(SEGMENT_MIN..=SEGMENT_MAX).contains(&header.file_len) {
            let what = format!("its header states a size of {} bytes, which no segment has", header.file_len);
            return Err(LogError::corrupt(name, 0, what));
        }
        found.push(FoundSegment { name, header, crc });
    }
    found.sort_by_key(|segment| segment.header.sequence);
    Ok(found)
}

/// Reads all records, oldest first.
struct Scan<'a, 'v, D: Directory> {
    directory: &'a D,
    visitor: Option<&'v mut dyn Visitor>,
    /// Segments before a gap in the sequence: leftovers of a purge, if the later ones are complete without them.
    strays: Vec<FoundSegment>,
    chain: Vec<FoundSegment>,
    seed: u32,
    index: EntryIndex,
    purged: Option<(u64, Bytes)>,
    committed: Option<Bytes>,
    /// Largest offset that any record states as durable.
    durable: u64,
    /// The same, as the copy of the last mark states.
    noted: u64,
    records: u64,
}

impl<'a, D: Directory> Scan<'a, '_, D> {
    fn new(
        directory: &'a D,
        stored: &StoredVote,
        mut found: Vec<FoundSegment>,
        noted: u64,
    ) -> Result<Self, LogError> {
        if let Some(foreign) = found.iter().find(|segment| segment.header.log_id != stored.log_id) {
            let what = "it is a segment of another log".to_string();
            return Err(LogError::SegmentForeign { file: foreign.name.clone(), what });
        }

        let follows = |pair: &[FoundSegment]| match pair {
            [before, after] => before.header.sequence.checked_add(1) == Some(after.header.sequence),
            _ => true,
        };
        let strays = found.windows(2).rposition(|pair| !follows(pair)).map_or(0, |at| at.saturating_add(1));
        let chain = found.split_off(strays);
        for pair in chain.windows(2) {
            if let [before, after] = pair
                && after.header.previous_crc != before.crc
            {
                let what = format!("it does not continue {}", before.name);
                return Err(LogError::SegmentForeign { file: after.name.clone(), what });
            }
        }

        let next = chain.first().map(|first| first.header.next_index).filter(|next| *next != u64::MAX);
        Ok(Self {
            directory,
            visitor: None,
            strays: found,
            chain,
            seed: seed_of(stored.log_id),
            index: EntryIndex::new(next),
            purged: None,
            committed: None,
            durable: 0,
            noted,
            records: 0,
        })
    }

    fn run(mut self, report: &mut OpenReport) -> Result<(LogBuffer, SegmentFile<D::File>), LogError> {
        let chain = std::mem::take(&mut self.chain);
        for (segment, next) in chain.iter().zip(chain.iter().skip(1)) {
            let scanned = self.scan_complete(segment, next.header.start);
            scanned.map_err(|error| segment.header.layout().locate(error))?;
        }
        let Some(last) = chain.last() else {
            return Err(LogError::corrupt(self.directory.location(), 0, "no segment"));
        };
        let file = self.open(last)?;
        let (position, torn) = self.scan_last(last, &file).map_err(|error| file.layout.locate(error))?;
        let first = chain.first().unwrap_or(last);
        self.check_beginning(first)?;

        // Everything is checked by now, so files may be changed.
        self.mend(last, &file, position, torn, report)?;
        self.remove_strays(report)?;
        // After `remove_strays`, which synced the directory: the name of the last segment may have been in memory only.
        if let [.., before, last] = chain.as_slice() {
            self.seal(before, last.header.start)?;
        }

        let mut state = LogBuffer::new(self.index, last.header, last.crc, position, self.seed);
        state.segments = chain.iter().map(|segment| Segment::of(&segment.header)).collect();
        state.purged = self.purged;
        state.committed = self.committed;

        report.records = self.records;
        report.bytes = state.end().saturating_sub(first.header.start);
        Ok((state, file))
    }

    fn open(
        &self,
        FoundSegment { name, header, .. }: &FoundSegment,
    ) -> Result<SegmentFile<D::File>, LogError> {
        let file = self.directory.open(name).map_err(|error| LogError::io("opening", name, &error))?;
        Ok(SegmentFile::new(file, header.layout()))
    }

    /// Reads a segment that has a successor, which means that all of it was durable.
    fn scan_complete(&mut self, segment: &FoundSegment, end: u64) -> Result<(), LogError> {
        let FoundSegment { name, header, .. } = segment;
        let file = &self.open(segment)?;
        let mut reader = SegmentReader::new(file, name, self.seed, header.start);
        let mut position = FILE_HEADER as u64;
        while reader.offset_of(position) < end {
            let Some(record) = reader.record(position)? else {
                return Err(LogError::corrupt(
                    name,
                    position,
                    "no intact record, in a segment that was complete",
                ));
            };
            if reader.payload(position, &record)?.is_none() {
                let what = format!("{}, in a segment that was complete", damaged(&record));
                return Err(LogError::corrupt(name, position, what));
            }
            if matches!(record.kind, RecordKind::Mark | RecordKind::Seal) {
                return Err(LogError::corrupt(
                    name,
                    position,
                    "records are missing between here and the next segment",
                ));
            }
            self.apply(&mut reader, name, position, &record, header.sequence)?;
            position = position.saturating_add(record.size());
        }
        if reader.offset_of(position) != end {
            return Err(LogError::corrupt(name, position, "its end is not where the next segment begins"));
        }
        Ok(())
    }

    /// Rewrites the seal record of the segment before the last one. A power failure may have lost or torn it,
    /// and without the seal the next opening would not notice that the last segment is missing.
    fn seal(&self, segment: &FoundSegment, end: u64) -> Result<(), LogError> {
        let FoundSegment { name, header, .. } = segment;
        let position = end.saturating_sub(header.start).saturating_add(FILE_HEADER as u64);
        let file = self.open(segment)?;
        let sealed = file.append(&[seal(end).encode(self.seed)], position, header.file_len, &mut Vec::new());
        sealed.and_then(|()| file.sync_data()).map_err(|error| LogError::io("sealing", name, &error))
    }

    /// Reads the last segment. Returns where its records end, and what follows them.
    fn scan_last(
        &mut self,
        segment: &FoundSegment,
        file: &SegmentFile<D::File>,
    ) -> Result<(u64, Tear), LogError> {
        let FoundSegment { name, header, .. } = segment;
        let mut reader = SegmentReader::new(file, name, self.seed, header.start);
        let mut position = FILE_HEADER as u64;
        let mut marked = false;
        while position.saturating_add(RECORD_HEADER as u64) <= header.capacity() {
            let Some(record) = reader.record(position)? else { break };
            match record.kind {
                RecordKind::Mark => {
                    self.durable = self.durable.max(record.durable);
                    marked = true;
                    break;
                }
                RecordKind::Seal => {
                    let missing = segment_name(header.sequence.saturating_add(1));
                    let evidence = format!("{name} says that it exists");
                    return Err(LogError::SegmentMissing {
                        directory: self.directory.location(),
                        missing,
                        evidence,
                    });
                }
                _ => {}
            }
            if reader.payload(position, &record)?.is_none() {
                break;
            }
            self.apply(&mut reader, name, position, &record, header.sequence)?;
            position = position.saturating_add(record.size());
        }

        // The readable records end here, either at a torn tail or at damage. Both fail a checksum, but they need opposite treatment. A
        // torn tail was never synced, so it was never acknowledged: it must be cut, or an ordinary power failure would keep the node
        // from starting. Damage must not be cut. Suppose that nodes 1 and 2 commit entry 9 while 3 lags, and then a bit of that entry
        // flips on 2. If 2 cut its log there, it would vote for 3, and 3 would overwrite a committed entry.
        //
        // Intact records after the bad one do not prove damage, because the sectors of one unsynced batch reach the disk in any order.
        // So each record states up to which offset the log was durable when it was created, and an idle log writes a mark that covers
        // its last batch. The tail is cut only if a crash explains it: no record, mark or copy of the mark says that it was durable,
        // the file has not lost its end, and intact records follow only after a sector that was never written. Damage to the last batch
        // before its mark reaches the disk can still pass for a torn tail.
        let tear = examine(&mut reader, position, header.capacity(), marked, self.durable)?;
        let durable = self.durable.max(tear.durable).max(self.noted);
        if durable > reader.offset_of(position) {
            let what = match reader.record(position)? {
                Some(record) if record.kind == RecordKind::Mark => "records are missing after it".to_string(),
                Some(record) => damaged(&record),
                None => "no intact record".to_string(),
            };
            let what = format!("{what}, but the log was durable up to offset {durable}");
            return Err(LogError::corrupt(name, position, what));
        }
        if tear.is_shortened(position, header.capacity(), marked) {
            let what = format!("the file is shorter than the {} bytes it was made with", header.file_len);
            return Err(LogError::corrupt(name, position, what));
        }
        if tear.skips_records() {
            let what = "no intact record, but intact ones after it, which no crash causes";
            return Err(LogError::corrupt(name, position, what));
        }
        Ok((position, tear))
    }

    fn apply(
        &mut self,
        reader: &mut SegmentReader<'_, D::File>,
        name: &str,
        position: u64,
        record: &RecordHeader,
        sequence: u64,
    ) -> Result<(), LogError> {
        // The indexes keep positions and sizes in 32 bits.
        if position.saturating_add(record.size()) > SEGMENT_MAX {
            return Err(LogError::corrupt(name, position, "a record ends beyond the size of any segment"));
        }

        self.records = self.records.saturating_add(1);
        self.durable = self.durable.max(record.durable);
        match record.kind {
            RecordKind::Entry => {
                let expected = self.index.next().unwrap_or(record.index);
                if record.index != expected {
                    let what = format!("entry {} where entry {expected} must follow", record.index);
                    return Err(LogError::corrupt(name, position, what));
                }
                self.index.push(record.index, sequence, position as u32);
                if let Some(visitor) = &mut self.visitor {
                    let begin = position.saturating_add(RECORD_HEADER as u64);
                    let payload = reader.bytes(begin, record.payload_len as usize)?;
                    visitor.entry(sequence, position, record.term, payload)?;
                }
            }
            RecordKind::Truncate => self.index.truncate(record.index),
            RecordKind::Purge => {
                self.index.purge(record.index);
                let id = read_log_id(reader, name, position, record)?;
                self.purged = Some((record.index, id));
            }
            RecordKind::Committed => {
                let id = read_log_id(reader, name, position, record)?;
                self.committed = (record.index != 0).then_some(id);
            }
            RecordKind::Mark | RecordKind::Seal => {}
        }
        Ok(())
    }

    /// Checks that everything before the oldest segment was purged.
    fn check_beginning(&self, first: &FoundSegment) -> Result<(), LogError> {
        if first.header.sequence == 1 {
            return Ok(());
        }
        let begins = self.index.bounds().map(|(low, _)| low).or(self.index.next());
        let purged = self.purged.as_ref().map(|(index, _)| *index);
        if purged.is_some() && begins == purged.and_then(|purged| purged.checked_add(1)) {
            return Ok(());
        }
        let (missing, evidence) = match self.strays.last() {
            Some(stray) => (
                segment_name(stray.header.sequence.saturating_add(1)),
                format!("{} and {} are there", stray.name, first.name),
            ),
            None => (
                segment_name(first.header.sequence.saturating_sub(1)),
                format!(
                    "{} is the oldest and begins before entry {}, but {}",
                    first.name,
                    begins.unwrap_or_default(),
                    match purged {
                        Some(index) => format!("entries are purged only up to {index}"),
                        None => "nothing was ever purged".to_string(),
                    }
                ),
            ),
        };
        Err(LogError::SegmentMissing { directory: self.directory.location(), missing, evidence })
    }

    /// Prepares the end of the last segment for the writer: zeroes, and everything before them durable.
    fn mend(
        &self,
        last: &FoundSegment,
        file: &SegmentFile<D::File>,
        position: u64,
        torn: Tear,
        report: &mut OpenReport,
    ) -> Result<(), LogError> {
        let FoundSegment { name, header, .. } = last;
        let known = self.durable.max(header.start).saturating_sub(header.start);
        let known = known.saturating_add(FILE_HEADER as u64);
        // Bytes after the end may read as zeroes but differ on the disk: an earlier opening may have zeroed
        // them, and its sync failed. So zero them again, unless the end is known to be durable, because then
        // nothing was written after it.
        let dirty_end = if known < position { torn.file_end } else { torn.dirty_end };
        zero_tail(file, position..dirty_end, torn.file_end..header.capacity())
            .and_then(|()| rewrite(file, known..position))
            .and_then(|()| file.sync_data())
            .map_err(|error| LogError::io("mending", name, &error))?;

        if torn.dirty_end > position {
            let bytes = torn.dirty_end.saturating_sub(position);
            report.cut = Some(Cut { file: name.clone(), position: file.layout.file_offset(position), bytes });
        }
        Ok(())
    }

    fn remove_strays(&self, report: &mut OpenReport) -> Result<(), LogError> {
        let removed = || {
            for stray in &self.strays {
                self.directory.remove(&stray.name)?;
            }
            self.directory.sync()
        };
        removed().map_err(|error| LogError::io("cleaning", self.directory.location(), &error))?;
        report.removed = self.strays.iter().map(|stray| stray.name.clone()).collect();
        Ok(())
    }
}

/// Zeroes the `dirty` bytes after the last record, and those that are `missing` at the end of the file.
fn zero_tail(file: &impl StoredFile, dirty: Range<u64>, missing: Range<u64>) -> io::Result<()> {
    if !dirty.is_empty() {
        // Zero the mark at the end last. Without the mark, the rest would look corrupt if this fails midway.
        let after_mark = dirty.start.saturating_add(RECORD_HEADER as u64).min(dirty.end);
        file.zero_fill(after_mark, dirty.end)?;
        file.zero_fill(dirty.start, after_mark)?;
    }
    if !missing.is_empty() {
        file.zero_fill(missing.start, missing.end)?;
    }
    Ok(())
}

/// Writes records again that are not known to be durable.
///
/// Data that a killed process wrote without a sync is read from memory here. It may not be on the disk, and not even a
/// later sync writes it if an earlier one failed.
fn rewrite(file: &impl StoredFile, mut unsure: Range<u64>) -> io::Result<()> {
    while !unsure.is_empty() {
        let len = (unsure.end - unsure.start).min(REWRITE_CHUNK as u64);
        let mut chunk = vec![0; len as usize];
        let got = file.read_at(&mut chunk, unsure.start)?;
        chunk.truncate(got);

        file.write_at(&chunk, unsure.start)?;
        if got == 0 {
            break;
        }
        unsure.start += got as u64;
    }
    Ok(())
}

/// The payload of a purge or commit record.
fn read_log_id(
    reader: &mut SegmentReader<'_, impl StoredFile>,
    name: &str,
    position: u64,
    record: &RecordHeader,
) -> Result<Bytes, LogError> {
    match reader.payload(position, record)? {
        // Each new segment repeats the id, and could not hold a larger one.
        Some(id) if id.len() > MARK_MAX => {
            Err(LogError::corrupt(name, position, format!("a log id has {} bytes", id.len())))
        }
        Some(id) => Ok(Bytes::copy_from_slice(id)),
        None => Err(LogError::corrupt(name, position, damaged(record))),
    }
}

/// Describes a record with an intact header and a damaged payload.
fn damaged(record: &RecordHeader) -> String {
    match record.kind {
        RecordKind::Entry => format!("entry {} (term {}) fails its checksum", record.index, record.term),
        kind => format!("a record ({kind:?}) fails its checksum"),
    }
}
