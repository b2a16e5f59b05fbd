//! Sector stamps, which let a segment overwrite the file of a purged one without zeroing it first.
//!
//! Recovery must tell a sector that a crash left unwritten from a damaged one. In a zeroed file, the unwritten sector holds zeroes. In
//! a reused file it would hold old records, which look like damage. So each sector after the header block of a *stamped* segment ends
//! with a stamp: the number of the segment that wrote it, and a checksum of that number and of the sector's place in the file.
//!
//! [`SegmentFile`] hides the stamps, and **reads a sector with the intact stamp of another segment as zeroes**. To all code above it, a
//! reused file is a zeroed file with shorter sectors. Every other sector is read as it is, also if its stamp is damaged. The checksums
//! of the records then decide, so a stamp need not cover the data.
//!
//! A *position* counts the bytes of a segment without its stamps. Only errors and reports name the byte of the file.

use std::io;

use crate::error::LogError;
use crate::files::StoredFile;
use crate::format::FILE_HEADER;

/// Smallest unit that a disk writes atomically, in bytes.
const SECTOR: usize = 512;
/// Size of a stamp, in bytes.
const STAMP: usize = 8;
/// Bytes of records in a stamped sector.
const DATA: usize = SECTOR - STAMP;
/// An append ends at a multiple of this size, in bytes. If it ended inside a page that is not cached, the operating system would first
/// read the old contents from the disk.
const PAGE: u64 = 4096;
const HEADER: u64 = FILE_HEADER as u64;

/// The file of a segment, addressed by positions from the end of its header block on.
pub(crate) struct SegmentFile<F> {
    file: F,
    pub(crate) layout: SectorLayout,
}

/// How the records of a segment lie in its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SectorLayout {
    /// Without gaps. The file was zeroed before.
    Plain,
    /// With a stamp in each sector. `seed` is that of the log's checksums, and `sequence` the lower half of the segment's number.
    Stamped { seed: u32, sequence: u32 },
}

impl<F: StoredFile> SegmentFile<F> {
    pub(crate) fn new(file: F, layout: SectorLayout) -> Self {
        Self { file, layout }
    }

    /// Finds the layout of a segment whose header is damaged. It is stamped if a sector has its stamp, or that of an earlier segment.
    pub(crate) fn detect(file: F, seed: u32, sequence: u64) -> io::Result<Self> {
        let mut page = [0; PAGE as usize];
        let mut at = HEADER;
        while file.read_at(&mut page, at)? > 0 {
            let mut writers = page
                .chunks(SECTOR)
                .zip((at..).step_by(SECTOR))
                .filter_map(|(sector, at)| stamped_by(sector, seed, at));
            if writers.any(|writer| u64::from(writer) <= sequence) {
                return Ok(Self::new(file, SectorLayout::stamped(seed, sequence)));
            }
            at = at.saturating_add(PAGE);
        }
        Ok(Self::new(file, SectorLayout::Plain))
    }

    /// Writes `pieces` at the end of the records, with one call and without a read. May zero the bytes after them, in a file of
    /// `file_len` bytes. `buffer` only saves an allocation.
    pub(crate) fn append(
        &self,
        pieces: &[impl AsRef<[u8]>],
        position: u64,
        file_len: u64,
        buffer: &mut Vec<u8>,
    ) -> io::Result<()> {
        buffer.clear();
        let SectorLayout::Stamped { seed, sequence } = self.layout else {
            if let [piece] = pieces {
                return self.file.write_at(piece.as_ref(), position);
            }
            for piece in pieces {
                buffer.extend_from_slice(piece.as_ref());
            }
            return self.file.write_at(buffer, position);
        };

        let stamp = stamp(seed, sequence);
        let begin = self.layout.file_offset(position);
        let end = |buffer: &[u8]| begin.saturating_add(buffer.len() as u64);
        let mut left = DATA - within_sector(position);
        for piece in pieces {
            let mut rest = piece.as_ref();
            while let Some((data, after)) = rest.split_at_checked(left) {
                buffer.extend_from_slice(data);
                buffer.extend_from_slice(&stamp(end(buffer)));
                rest = after;
                left = DATA;
            }
            buffer.extend_from_slice(rest);
            left -= rest.len();
        }

        // The new stamp makes the whole sector readable, so zeroes must replace the old records in the rest of it.
        while left < DATA || end(buffer) % PAGE != 0 && end(buffer) + SECTOR as u64 <= file_len {
            debug_assert!(left <= DATA, "the padding ends with its sector");
            buffer.extend_from_slice([0; DATA].get(..left).unwrap_or_default());
            buffer.extend_from_slice(&stamp(end(buffer)));
            left = DATA;
        }
        self.file.write_at(buffer, begin)
    }
}

impl<F: StoredFile> StoredFile for SegmentFile<F> {
    /// A stamped file ends with its last whole sector.
    fn read_at(&self, buf: &mut [u8], position: u64) -> io::Result<usize> {
        let SectorLayout::Stamped { seed, sequence } = self.layout else {
            return self.file.read_at(buf, position);
        };
        let own = stamp(seed, sequence);
        let mut skip = within_sector(position);
        let mut sectors = vec![0; (skip + buf.len()).div_ceil(DATA) * SECTOR];
        let begin = self.layout.file_offset(position - skip as u64);
        let len = self.file.read_at(&mut sectors, begin)?;
        sectors.truncate(len);
        let mut done = 0;
        for (sector, at) in sectors.as_chunks::<SECTOR>().0.iter().zip((begin..).step_by(SECTOR)) {
            let is_old = !sector.ends_with(&own(at)) && stamped_by(sector, seed, at).is_some();
            let sector = if is_old { &[0; SECTOR] } else { sector };
            let mut data = sector.get(std::mem::take(&mut skip)..DATA).unwrap_or_default();
            done += io::Read::read(&mut data, buf.get_mut(done..).unwrap_or_default())?;
        }
        Ok(done)
    }

    /// Keeps the bytes around `buf` as they are read, which takes two reads in a stamped file.
    fn write_at(&self, buf: &[u8], position: u64) -> io::Result<()> {
        if self.layout == SectorLayout::Plain {
            return self.file.write_at(buf, position);
        }
        // Whole sectors are written. The first one may be an old one, and its new stamp must not uncover old records.
        let end = position.saturating_add(buf.len() as u64);
        let mut before = vec![0; within_sector(position)];
        let mut after = vec![0; (DATA - within_sector(end)) % DATA];
        let begin = position - before.len() as u64;
        self.read_at(&mut before, begin)?;
        self.read_at(&mut after, end)?;
        self.append(&[before.as_slice(), buf, &after], begin, 0, &mut Vec::new())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.layout.capacity(self.file.size()?))
    }
}

impl SectorLayout {
    pub(crate) fn stamped(seed: u32, sequence: u64) -> Self {
        Self::Stamped { seed, sequence: sequence as u32 }
    }

    /// Bytes of records in a sector.
    pub(crate) fn sector_bytes(self) -> u64 {
        (if self == Self::Plain { SECTOR } else { DATA }) as u64
    }

    /// The position at which a file of this size ends.
    pub(crate) fn capacity(self, file_len: u64) -> u64 {
        capacity(file_len, self != Self::Plain)
    }

    /// The byte of the file that holds a position.
    pub(crate) fn file_offset(self, position: u64) -> u64 {
        let stamps = if self == Self::Plain { 0 } else { position.saturating_sub(HEADER) / DATA as u64 };
        position.saturating_add(stamps * STAMP as u64)
    }

    /// Replaces the position in an error by the byte of the file.
    pub(crate) fn locate(self, mut error: LogError) -> LogError {
        if let LogError::Corrupt { offset, .. } | LogError::Faulty { offset, .. } = &mut error {
            *offset = self.file_offset(*offset);
        }
        error
    }
}

/// The position at which a file of this size ends.
pub(crate) fn capacity(file_len: u64, is_stamped: bool) -> u64 {
    match file_len.checked_sub(HEADER) {
        Some(bytes) if is_stamped => HEADER + bytes / SECTOR as u64 * DATA as u64,
        _ => file_len,
    }
}

/// Bytes of records before a position in its stamped sector.
fn within_sector(position: u64) -> usize {
    (position.saturating_sub(HEADER) % DATA as u64) as usize
}

/// Returns the stamp of the sector that holds a byte of the file. The number is inverted, so that zeroes are far from every stamp in use.
///
/// The place counts too. Otherwise a misdirected write of another segment would make a written sector pass for an unwritten one.
fn stamp(seed: u32, sequence: u32) -> impl Fn(u64) -> [u8; STAMP] {
    let crc = crc32c::crc32c_append(seed, &sequence.to_le_bytes());
    move |at| ((u64::from(crc) ^ (at / SECTOR as u64)) << 32 | u64::from(!sequence)).to_le_bytes()
}

/// The number in the stamp of a sector, if the stamp is intact.
fn stamped_by(sector: &[u8], seed: u32, at: u64) -> Option<u32> {
    let found = *sector.last_chunk::<STAMP>()?;
    let sequence = !(u64::from_le_bytes(found) as u32);
    (found == stamp(seed, sequence)(at)).then_some(sequence)
}
