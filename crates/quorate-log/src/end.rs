//! A copy of the mark that an idle log writes at its end, in a file of its own.
//!
//! One damaged block can hold the last records and the mark behind them. What is left then looks like a write that a crash
//! interrupted, and would be cut. The copy shows that the log was longer.

use crate::files::{Directory, StoredFile};
use crate::format::{RECORD_HEADER, RecordHeader, RecordKind};

pub(crate) const NAME: &str = "end";

/// The copy, open for writing if it exists.
pub(crate) struct EndFile<D: Directory> {
    directory: D,
    file: Option<D::File>,
}

impl<D: Directory> EndFile<D> {
    /// Opens the copy. Also returns the offset up to which it states that the log was durable; zero if it is missing or
    /// damaged, because it is only needed if the log is damaged too.
    pub(crate) fn open(directory: &D, seed: u32) -> (Self, u64) {
        let file = directory.open(NAME).ok();
        let durable = file.as_ref().and_then(|file| {
            let mut bytes = [0; RECORD_HEADER];
            file.read_at(&mut bytes, 0).ok()?;
            let offset = RecordHeader::stated_offset(&bytes)?;
            RecordHeader::decode(&bytes, seed, offset).filter(|mark| mark.kind == RecordKind::Mark)
        });
        (Self { directory: directory.clone(), file }, durable.map_or(0, |mark| mark.durable))
    }

    /// Writes the copy. Errors are ignored: without it, the log is complete too.
    pub(crate) fn write(&mut self, mark: &[u8; RECORD_HEADER]) {
        if self.file.is_none() {
            self.file =
                self.directory.create(NAME).and_then(|file| self.directory.sync().map(|()| file)).ok();
        }
        if let Some(file) = &self.file {
            let _ = file.write_at(mark, 0);
        }
    }

    /// Makes the copy durable. Errors are ignored here too.
    pub(crate) fn sync(&self) {
        if let Some(file) = &self.file {
            let _ = file.sync_data();
        }
    }
}
