//! Records the damage that is found in an open state on disk, and whether entries can still be applied to it.
//!
//! The log is intact, so the node goes on: it stores entries, votes, and serves what it can read. It
//! [fetches](crate::repair::state_refill) another state, and keeps the damaged one until that is complete.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use crate::api::member::EntryId;
use crate::state::application::erased::WriteSnapshot;
use crate::state::application::error::is_damage;

/// The damage of one state. A state that takes its place begins without any.
#[derive(Debug, Default)]
pub(crate) struct StateDamage {
    cause: OnceLock<String>,
    /// Set when a transaction or a sync has failed. The sessions may then contain a part of a batch.
    is_stuck: AtomicBool,
    /// The entry whose command needs a damaged part.
    entry: OnceLock<EntryId>,
}

impl StateDamage {
    /// What was found first.
    pub(crate) fn cause(&self) -> Option<&str> {
        self.cause.get().map(String::as_str)
    }

    /// What is wrong, and what an operator can do.
    pub(crate) fn advice(&self) -> String {
        let (effect, way_out) = match self.entry.get() {
            Some(entry) => (
                format!(", and nothing is applied from log entry {entry} on"),
                format!("start all members with --skip-entry {entry}, or restore a backup"),
            ),
            None if self.is_stuck() => (", and nothing is applied".to_owned(), "restore a backup".to_owned()),
            None => (String::new(), "restore a backup".to_owned()),
        };
        format!(
            "a part of the state cannot be read ({}){effect}; this node fetches the state from another member. If none has an intact state, {way_out}. \
             See \"A disk returns wrong data\" in the documentation",
            self.cause().unwrap_or_default()
        )
    }

    /// Whether nothing can be applied to this state any more.
    pub(crate) fn is_stuck(&self) -> bool {
        self.is_stuck.load(Ordering::Acquire)
    }

    /// Records damage that does not keep commands from being applied.
    pub(crate) fn found(&self, cause: String) {
        drop(self.cause.set(cause));
    }

    /// Records that the command of an entry needs a damaged part.
    pub(crate) fn found_by(&self, entry: EntryId, cause: String) {
        self.entry.get_or_init(|| entry);
        self.stick(cause);
    }

    /// Records the error of a transaction or a sync, if it says that the state is damaged.
    pub(crate) fn failed(&self, error: &io::Error) {
        if is_damage(error) {
            self.stick(error.to_string());
        }
    }

    fn stick(&self, cause: String) {
        self.found(cause);
        self.is_stuck.store(true, Ordering::Release);
    }

    /// Records the damage that writing a view finds. The view of a state that is stuck cannot be written.
    pub(crate) fn watch(self: Arc<Self>, mut write: WriteSnapshot) -> WriteSnapshot {
        if let Some(cause) = self.cause().filter(|_| self.is_stuck()).map(str::to_owned) {
            return Box::new(move |_| Err(io::Error::new(io::ErrorKind::InvalidData, cause.clone())));
        }
        Box::new(move |out| {
            let mut out = Output { out, has_failed: false };
            write(&mut out).inspect_err(|error| {
                if is_damage(error) && !out.has_failed {
                    self.found(error.to_string());
                }
            })
        })
    }
}

/// Distinguishes the errors of an output from those of the storage engine that writes to it.
struct Output<'a> {
    out: &'a mut dyn Write,
    has_failed: bool,
}

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write(bytes).inspect_err(|_| self.has_failed = true)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush().inspect_err(|_| self.has_failed = true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Refusing;

    impl Write for Refusing {
        fn write(&mut self, _bytes: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::InvalidData.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn only_invalid_data_of_the_storage_engine_is_damage() {
        let damage = Arc::new(StateDamage::default());
        let failing = |kind: io::ErrorKind| damage.clone().watch(Box::new(move |_| Err(kind.into())));
        damage.clone().watch(Box::new(|out| out.write_all(b"data")))(&mut Refusing).unwrap_err();
        failing(io::ErrorKind::StorageFull)(&mut Vec::new()).unwrap_err();
        damage.failed(&io::ErrorKind::StorageFull.into());
        assert_eq!(damage.cause(), None);
        failing(io::ErrorKind::InvalidData)(&mut Vec::new()).unwrap_err();
        assert!(damage.cause().is_some() && !damage.is_stuck());

        let intact = || damage.clone().watch(Box::new(|_| Ok(())))(&mut Vec::new());
        intact().unwrap();
        damage.failed(&io::ErrorKind::InvalidData.into());
        assert!(damage.is_stuck() && intact().is_err());
    }
}
