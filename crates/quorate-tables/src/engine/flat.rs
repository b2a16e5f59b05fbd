//! Rows in the files of a simulated machine, where `lsm-tree` cannot run: it uses the real disk.
//!
//! As there, each transaction is one new file, and each row has checksums. All names are in memory. With [`Layout::Slots`], space
//! returns: each file is replaced by one that has only its current rows.
//!
//! A row is the size of its name and the checksum of its head, the size and the checksum of its value, its name, and its value.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write as _};
use std::iter;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use imbl::OrdMap;
use lsm_tree::Slice;
use quorate_host::fs::{self, File};
use quorate_host::{Host, StoredFile as _};
use quorate_rt::nonpoison::Mutex;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::engine::merges::fits;
use crate::engine::{
    Direction, FREED_MIN, Garbage, Layer, Layers, Layout, Names, Put, Row, Rows, Store, Stored, TooLarge,
    invalid,
};

/// The size of the value of a deleted row.
const DELETED: u64 = u64::MAX;

/// Size of the numbers before a name, in bytes.
const HEAD_BYTES: u64 = 24;

/// A file until it is complete.
const NEW: &str = "new";

/// The open files. Their names are rising numbers.
pub(super) struct Flat {
    folder: PathBuf,
    layout: Layout,
    /// The process that has opened them. The last handle may be dropped in another one, whose files it must not change.
    host: Host,
    state: Mutex<FlatState>,
}

#[derive(Default)]
struct FlatState {
    files: BTreeMap<u64, FileSummary>,
    index: FlatIndex,
    garbage: Garbage,
    /// Sizes of the rows that were deleted since the last merge, and of the files that were added, in bytes.
    freed_bytes: u64,
    added_bytes: u64,
}

#[derive(Clone, Copy, Default)]
struct FileSummary {
    bytes: u64,
    rows: usize,
    has_tombstones: bool,
}

#[derive(Clone, Default)]
struct FlatIndex(OrdMap<Vec<u8>, ValuePosition>);

/// Where a value is.
#[derive(Clone)]
struct ValuePosition {
    file: File,
    file_number: u64,
    offset: u64,
    size: usize,
    checksum: u64,
}

impl Flat {
    pub(super) fn open(folder: &Path, layout: Layout) -> io::Result<Self> {
        let flat = Self { folder: folder.to_owned(), layout, host: Host::default(), state: Mutex::default() };
        let mut numbers: Vec<u64> =
            fs::list(folder)?.iter().filter_map(|file| file.name().parse().ok()).collect();
        numbers.sort_unstable();
        numbers.into_iter().try_for_each(|number| flat.read_file(number))?;
        // A process may have ended before it did this.
        fs::sync(folder)?;
        Ok(flat)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.folder.join(number.to_string())
    }

    fn next_number(&self) -> u64 {
        self.state.lock().files.last_key_value().map_or(1, |(last, _)| last.saturating_add(1))
    }

    /// Adds the rows of a file to the index.
    fn read_file(&self, file_number: u64) -> io::Result<()> {
        let file = File::open(self.path(file_number))?;
        let mut summary = FileSummary { bytes: file.size()?, ..FileSummary::default() };
        let mut state = self.state.lock();
        let mut offset = 0;
        while offset < summary.bytes {
            let stored_head = read(&file, offset, HEAD_BYTES as usize)?;
            let mut numbers = stored_head.as_chunks().0.iter().map(|number| u64::from_le_bytes(*number));
            let [name_size, size, checksum] = [(); 3].map(|()| numbers.next().unwrap_or(0));
            let name = read(&file, offset + HEAD_BYTES, name_size as u32 as usize)?;
            if stored_head != head(&name, size, checksum) {
                return Err(wrong_checksum());
            }

            offset += HEAD_BYTES + name.len() as u64;
            summary.rows += 1;
            if size == DELETED {
                summary.has_tombstones = true;
                state.index.0.remove(&name);
            } else {
                let position =
                    ValuePosition { file: file.clone(), file_number, offset, size: size as usize, checksum };
                state.index.0.insert(name, position);
                offset = offset.saturating_add(size);
            }
        }
        state.added_bytes += summary.bytes;
        state.files.insert(file_number, summary);
        Ok(())
    }

    /// Creates or replaces a file with all that `write` writes, or changes nothing.
    fn commit(
        &self,
        number: u64,
        write: impl FnOnce(&mut BufWriter<File>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.host.ensure_current()?;
        let new = self.folder.join(NEW);
        let written = File::create(&new).and_then(|file| {
            let mut out = BufWriter::new(file);
            write(&mut out)?;
            out.flush().and_then(|()| out.get_ref().sync_all())?;
            fs::rename(&new, self.path(number))
        });
        written.inspect_err(|_| drop(fs::remove_file(&new)))?;
        fs::sync(&self.folder).and_then(|()| self.read_file(number))
    }

    fn is_merge_due(&self) -> io::Result<bool> {
        let state = self.state.lock();
        let bytes: u64 = state.files.values().map(|file| file.bytes).sum();
        let added_max = (bytes / 2).min(self.free()?).max(FREED_MIN);
        Ok(state.freed_bytes >= FREED_MIN || state.added_bytes >= added_max)
    }

    /// Drops the garbage from the index. Returns the other rows, by the numbers of their files.
    fn current_rows(&self) -> BTreeMap<u64, Vec<(Vec<u8>, ValuePosition)>> {
        let mut state = self.state.lock();
        let mut current = BTreeMap::<_, Vec<_>>::new();
        for (name, position) in state.index.0.clone() {
            match state.garbage.around(&name) {
                Some(_) => drop(state.index.0.remove(&name)),
                None => current.entry(position.file_number).or_default().push((name, position)),
            }
        }
        current
    }

    /// Leaves only these rows in a file. A damaged value keeps its checksum, so it stays damaged.
    fn retain(&self, number: u64, rows: Vec<(Vec<u8>, ValuePosition)>) -> io::Result<()> {
        if rows.is_empty() {
            // An earlier attempt may have failed at the sync.
            if fs::try_exists(self.path(number))? {
                fs::remove_file(self.path(number))?;
            }
            fs::sync(&self.folder)?;
            self.state.lock().files.remove(&number);
            return Ok(());
        }
        self.commit(number, |out| {
            for (name, ValuePosition { file, offset, size, checksum, .. }) in rows {
                let row = [head(&name, size as u64, checksum), name, read(&file, offset, size)?];
                out.write_all(&row.concat())?;
            }
            Ok(())
        })
    }
}

impl Store for Flat {
    fn rows(&self) -> Box<dyn Rows> {
        Box::new(self.state.lock().index.clone())
    }

    fn layers(&self) -> Arc<dyn Layers> {
        Arc::new(self.state.lock().index.clone())
    }

    fn add(&self, mut changes: &mut dyn Iterator<Item = Stored>, _: u64, _: u64) -> io::Result<()> {
        self.commit(self.next_number(), |out| Iterator::try_for_each(&mut changes, |row| write_row(out, row)))
    }

    fn fill(&self, read: &mut dyn FnMut(Put<'_>) -> io::Result<u64>) -> io::Result<()> {
        self.commit(self.next_number(), |out| {
            read(&mut |name, value| write_row(out, (name, Some(value)))).map(drop)
        })
    }

    fn reclaim(&self, garbage: Garbage, freed: u64, _size: u64) {
        let mut state = self.state.lock();
        state.garbage = garbage;
        state.freed_bytes = state.freed_bytes.saturating_add(freed);
    }

    fn merge(&self, move_readers: &dyn Fn()) -> io::Result<bool> {
        if self.layout == Layout::Single || self.host.ensure_current().is_err() || !self.is_merge_due()? {
            return Ok(false);
        }
        let mut current = self.current_rows();
        let files = self.state.lock().files.clone();
        // The oldest file comes first: a tombstone may go only when no older file has an outdated row.
        let mut are_older_clean = true;
        let mut has_progressed = false;
        for (number, file) in files {
            let rows = current.remove(&number).unwrap_or_default();
            if rows.len() < file.rows && (are_older_clean || !file.has_tombstones) {
                let is_clean = fits(self.retain(number, rows))?;
                are_older_clean &= is_clean;
                has_progressed |= is_clean;
                move_readers();
            }
        }
        if !are_older_clean {
            return if has_progressed { Ok(true) } else { Err(io::ErrorKind::StorageFull.into()) };
        }
        let mut state = self.state.lock();
        state.freed_bytes = 0;
        state.added_bytes = 0;
        Ok(false)
    }

    fn free(&self) -> io::Result<u64> {
        File::open(&self.folder)?.free()
    }

    fn needs(&self) -> u64 {
        match self.layout {
            Layout::Single => 0,
            Layout::Slots => self.state.lock().files.values().map(|file| file.bytes).max().unwrap_or(0),
        }
    }
}

impl FlatIndex {
    fn walk(&self, mut names: Names, direction: Direction) -> impl Iterator<Item = io::Result<Row>> + use<> {
        let rows = self.0.clone();
        iter::from_fn(move || {
            if names.is_empty() {
                return None;
            }
            let (name, position) = direction.next(&mut rows.range(names.clone()))?;
            match direction {
                Direction::Forward => names.start = [name.as_slice(), &[0]].concat(),
                Direction::Backward => names.end = name.clone(),
            }
            let value = position.load().inspect_err(|_| names = Names::default());
            Some(value.map(|value| Row { key: name.as_slice().into(), value }))
        })
    }
}

impl Rows for FlatIndex {
    fn get_within(&self, name: &[u8], bytes_max: usize) -> io::Result<Option<Result<Slice, TooLarge>>> {
        let load = |place: &ValuePosition| {
            if place.size > bytes_max { Ok(Err(TooLarge)) } else { place.load().map(Ok) }
        };
        self.0.get(name).map(load).transpose()
    }

    fn range(&self, names: Names) -> Box<dyn Iterator<Item = io::Result<Row>>> {
        Box::new(self.walk(names, Direction::Forward))
    }
}

impl Layers for FlatIndex {
    fn value(&self, name: &[u8]) -> io::Result<Option<Slice>> {
        self.get(name)
    }

    fn part(&self, _: &Names) -> Arc<dyn Layers> {
        Arc::new(self.clone())
    }

    fn open(&self, names: &Names, direction: Direction) -> Vec<Layer> {
        let rows = self.walk(names.clone(), direction);
        vec![Box::new(rows.map(|row| row.map(|row| (row.key, Some(row.value)))))]
    }
}

impl ValuePosition {
    fn load(&self) -> io::Result<Slice> {
        let value = read(&self.file, self.offset, self.size)?;
        match xxh3_64(&value) == self.checksum {
            true => Ok(value.into()),
            false => Err(wrong_checksum()),
        }
    }
}

/// The numbers before a name, for a value of this size and checksum.
fn head(name: &[u8], size: u64, checksum: u64) -> Vec<u8> {
    let own_checksum = xxh3_64_with_seed(name, size ^ checksum) << u32::BITS;
    [name.len() as u64 | own_checksum, size, checksum].map(u64::to_le_bytes).concat()
}

fn write_row(out: &mut BufWriter<File>, (name, value): Stored) -> io::Result<()> {
    let size = value.as_ref().map_or(DELETED, |value| value.len() as u64);
    let value = value.unwrap_or_default();
    [head(&name, size, xxh3_64(&value)), name, value].iter().try_for_each(|part| out.write_all(part))
}

fn read(file: &File, offset: u64, size: usize) -> io::Result<Vec<u8>> {
    if offset.saturating_add(size as u64) > file.size()? {
        return Err(invalid("the state is damaged: a file is too short"));
    }
    let mut bytes = vec![0; size];
    file.read_at(&mut bytes, offset).map(|_| bytes)
}

fn wrong_checksum() -> io::Error {
    invalid("the state is damaged: a checksum is wrong")
}
