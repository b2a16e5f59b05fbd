//! A file in a read-only view: the stored bytes, and the pages that differ from them.

use std::collections::{BTreeMap, btree_map};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate::rt::nonpoison::Mutex;
use quorate_log::StoredFile;

use crate::fs::{Metadata, OpenOptions};
use crate::system::{Handle, System};

/// The unit in which changes are kept.
const PAGE_BYTES: u64 = 4096;
/// Maximum memory for the changes in one view. That is enough for the torn tail of a log, but not for the salvage of a large one.
const CHANGED_BYTES_MAX: u64 = 128 * 1024 * 1024;

/// The content of a file, which all of its handles share. It holds no descriptor, because a log may have more segments than a process
/// may have open files.
pub(super) struct Content {
    /// The file of the base, unless this one exists only in memory.
    stored: Option<PathBuf>,
    metadata: Metadata,
    changes: Mutex<Changes>,
    /// The memory that the changes of all files of the view have taken.
    changed_bytes: Arc<AtomicU64>,
}

struct Changes {
    len: u64,
    /// Number of stored bytes that no truncation has cut. Later bytes are zeroes, unless a page has them.
    stored_len: u64,
    /// The pages that were changed, by their offsets. Their bytes after `len` are zeroes.
    pages: BTreeMap<u64, Vec<u8>>,
}

/// An open file or folder.
pub(super) struct OpenFile {
    content: Arc<Content>,
    /// Opened only for reading.
    stored: Option<Arc<dyn Handle>>,
    appends: bool,
    position: AtomicU64,
}

impl Content {
    pub(super) fn new(
        stored: Option<PathBuf>,
        metadata: Metadata,
        changed_bytes: Arc<AtomicU64>,
    ) -> Arc<Self> {
        let changes = Changes { len: metadata.len, stored_len: metadata.len, pages: BTreeMap::new() };
        Arc::new(Self { stored, metadata, changes: Mutex::new(changes), changed_bytes })
    }

    pub(super) fn metadata(&self) -> Metadata {
        Metadata { len: self.changes.lock().len, ..self.metadata }
    }

    fn reserve_page(&self) -> io::Result<()> {
        if self.changed_bytes.fetch_add(PAGE_BYTES, Ordering::Relaxed) < CHANGED_BYTES_MAX {
            return Ok(());
        }
        let cause = format!(
            "the data needs a repair of more than {} MiB, which a command that only reads cannot make; start the node once, or use another member",
            CHANGED_BYTES_MAX >> 20
        );
        Err(io::Error::new(ErrorKind::FileTooLarge, cause))
    }
}

impl OpenFile {
    pub(super) fn open(base: &dyn System, content: Arc<Content>, options: &OpenOptions) -> io::Result<Self> {
        if content.metadata.is_dir && (options.write || options.append) {
            return Err(ErrorKind::IsADirectory.into());
        }
        let reading = OpenOptions::new().read(true);
        let stored = content.stored.as_ref().map(|path| base.open(path, &reading)).transpose()?;
        let file = Self { content, stored, appends: options.append, position: AtomicU64::new(0) };
        if options.truncate {
            file.set_len(0)?;
        }
        Ok(file)
    }

    /// Fills `buffer` with the stored bytes before `stored_len`, and with zeroes after them.
    fn read_stored(&self, buffer: &mut [u8], offset: u64, stored_len: u64) -> io::Result<()> {
        buffer.fill(0);
        let (wanted, _) = buffer.split_at_mut(within(buffer.len(), offset, stored_len));
        match &self.stored {
            Some(stored) if !wanted.is_empty() => stored.read_at(wanted, offset).map(drop),
            _ => Ok(()),
        }
    }
}

/// How many of `count` bytes at `offset` lie before `end`.
fn within(count: usize, offset: u64, end: u64) -> usize {
    end.saturating_sub(offset).min(count as u64) as usize
}

/// Copies the bytes that two ranges of a file have in common. Each range is given with its offset.
fn copy_overlap((from, from_offset): (&[u8], u64), (to, to_offset): (&mut [u8], u64)) {
    let (_, from) = from.split_at(within(from.len(), from_offset, to_offset));
    let (_, to) = to.split_at_mut(within(to.len(), to_offset, from_offset));
    let common = from.len().min(to.len());
    to.split_at_mut(common).0.copy_from_slice(from.split_at(common).0);
}

fn page_start(offset: u64) -> u64 {
    offset - offset % PAGE_BYTES
}

impl StoredFile for OpenFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        if self.content.metadata.is_dir {
            return Err(ErrorKind::IsADirectory.into());
        }
        let changes = self.content.changes.lock();
        let (buffer, _) = buffer.split_at_mut(within(buffer.len(), offset, changes.len));
        self.read_stored(buffer, offset, changes.stored_len)?;
        let end = offset.saturating_add(buffer.len() as u64);
        for (start, page) in changes.pages.range(page_start(offset)..end) {
            copy_overlap((page, *start), (buffer, offset));
        }
        Ok(buffer.len())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let end = offset.checked_add(bytes.len() as u64).ok_or(ErrorKind::InvalidInput)?;
        let mut changes = self.content.changes.lock();
        let stored_len = changes.stored_len;
        changes.len = changes.len.max(end);
        for start in (page_start(offset)..end).step_by(PAGE_BYTES as usize) {
            match changes.pages.entry(start) {
                btree_map::Entry::Occupied(page) => copy_overlap((bytes, offset), (page.into_mut(), start)),
                btree_map::Entry::Vacant(vacant) => {
                    let mut stored = vec![0; PAGE_BYTES as usize];
                    self.read_stored(&mut stored, start, stored_len)?;
                    let mut page = stored.clone();
                    copy_overlap((bytes, offset), (&mut page, start));
                    // A log that is opened writes its last records again, and zeroes the rest of its segment. Most of that changes nothing.
                    if page != stored {
                        self.content.reserve_page()?;
                        vacant.insert(page);
                    }
                }
            }
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.content.metadata().len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.set_len(len.max(self.size()?))
    }
}

impl Handle for OpenFile {
    fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.read_at(buffer, self.position.load(Ordering::Relaxed))?;
        self.position.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }

    fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        let offset = if self.appends { self.size()? } else { self.position.load(Ordering::Relaxed) };
        self.write_at(bytes, offset)?;
        self.position.store(offset + bytes.len() as u64, Ordering::Relaxed);
        Ok(bytes.len())
    }

    fn sync_all(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut changes = self.content.changes.lock();
        changes.len = len;
        changes.stored_len = changes.stored_len.min(len);
        changes.pages.retain(|start, _| *start < len);
        if let Some(last) = changes.pages.get_mut(&page_start(len)) {
            last.truncate((len % PAGE_BYTES) as usize);
            last.resize(PAGE_BYTES as usize, 0);
        }
        Ok(())
    }

    fn metadata(&self) -> io::Result<Metadata> {
        Ok(self.content.metadata())
    }

    fn free(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.stored.as_ref().map_or(Ok(true), |stored| stored.try_lock_shared())
    }

    fn unlock(&self) {
        if let Some(stored) = &self.stored {
            stored.unlock();
        }
    }
}
