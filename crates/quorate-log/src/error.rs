//! Errors of the log, each with its cause and remedy.

use std::io;

use thiserror::Error;

use crate::disk::is_shortage;
use crate::files::Directory;

/// The operation in all errors of reads.
pub(crate) const READING: &str = "reading";

/// An error of the log. It can be cloned, because every waiting caller gets the error of a failed write.
///
/// [`LogError::Failed`] means that an earlier write or sync failed. The log has stopped permanently. Reopen it to read
/// back what the disk holds.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum LogError {
    /// The directory is open in another process, or through another handle in this one.
    #[error(
        "data directory {directory} is in use by {}; stop that process, or choose another directory",
        match pid { Some(pid) => format!("process {pid}"), None => "another process".to_string() }
    )]
    DataDirLocked {
        /// The directory.
        directory: String,
        /// Process id of the holder, if known.
        pid: Option<u32>,
    },

    /// The file was written by a newer release. It was not changed.
    #[error(
        "{file} has format version {found}, this release reads up to {max}; \
         start the newer release (the file is unchanged)"
    )]
    FormatTooNew {
        /// The file.
        file: String,
        /// Its format version.
        found: u32,
        /// The newest version that this release reads.
        max: u32,
    },

    /// The file uses format features that this release does not know. It was not changed.
    #[error(
        "{file} uses format features {found:#x}, this release knows {known:#x}; \
         start the newer release (the file is unchanged)"
    )]
    UnknownFeatures {
        /// The file.
        file: String,
        /// Its feature bits.
        found: u64,
        /// The feature bits that this release knows.
        known: u64,
    },

    /// Acknowledged data is damaged. Nothing was changed.
    #[error(
        "{file} is corrupt at byte {offset}: {what}; nothing was changed. \
         Restore this node from its peers (replace it in the cluster), or its disk from a backup"
    )]
    Corrupt {
        /// The file.
        file: String,
        /// The byte offset in the file.
        offset: u64,
        /// What was found there.
        what: String,
    },

    /// The entry at this index exists, but its payload is damaged. Treat it as neither present nor absent.
    #[error(
        "the entry at index {index} (term {term}) is damaged: {file}, byte {offset}; \
         it exists and must be fetched from a peer"
    )]
    Faulty {
        /// The entry's index.
        index: u64,
        /// The term in its intact header.
        term: u64,
        /// The file.
        file: String,
        /// The byte offset of its record in the file.
        offset: u64,
    },

    /// A segment file is missing.
    #[error(
        "segment {missing} is missing in {directory}: {evidence}; \
         put the file back, or restore this node from its peers"
    )]
    SegmentMissing {
        /// The directory.
        directory: String,
        /// The name of the (first) missing file.
        missing: String,
        /// Evidence that the file existed.
        evidence: String,
    },

    /// The file does not belong here: it was renamed or copied, or is from another log.
    #[error("{file} does not belong here: {what}; remove it, or put back the file that was there")]
    SegmentForeign {
        /// The file.
        file: String,
        /// What is wrong with it.
        what: String,
    },

    /// Both copies of the vote are missing or damaged. The node must not vote, because it could vote twice.
    #[error(
        "the vote of this node is lost in {directory}: {what}; \
         the node must not take part in elections. Replace it in the cluster with a fresh one"
    )]
    VoteLost {
        /// The directory.
        directory: String,
        /// What is wrong with the copies.
        what: String,
    },

    /// The disk is full. Nothing was written. Retry the same call when there is space.
    #[error("no space left in {directory}; free some, then try again (nothing was written)")]
    NoSpace {
        /// The directory.
        directory: String,
    },

    /// The process or the system is out of file descriptors or memory. The disk is fine. Retry the same call later.
    #[error("{operation} {file}: {message}; free file descriptors or memory, or raise the limit")]
    Shortage {
        /// The operation that failed.
        operation: &'static str,
        /// The file or directory.
        file: String,
        /// The operating system's message.
        message: String,
    },

    /// The operating system reported an I/O error.
    #[error("{operation} {file}: {message}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The file or directory.
        file: String,
        /// The kind of failure.
        kind: io::ErrorKind,
        /// The operating system's message.
        message: String,
    },

    /// An earlier write or sync failed, so the log has stopped permanently.
    #[error("the log stopped after a failed write and must be reopened: {cause}")]
    Failed {
        /// The first failure.
        cause: Box<LogError>,
    },

    /// The write queue is full. Wait until some of it is written.
    #[error("the write queue is full: {queued} bytes are waiting, the limit is {max}; try again later")]
    QueueFull {
        /// Bytes queued.
        queued: u64,
        /// The limit in bytes.
        max: u64,
    },

    /// An entry, log id, vote or snapshot metadata exceeds its size limit.
    #[error("a record of {bytes} bytes exceeds the limit of {max}; split it, or raise `segment_bytes`")]
    TooLarge {
        /// Its size in bytes.
        bytes: u64,
        /// The limit in bytes.
        max: u64,
    },

    /// The caller's entries do not continue the log.
    #[error("entry {index} does not continue the log, which expects {expected}")]
    OutOfOrder {
        /// The index given.
        index: u64,
        /// The index expected.
        expected: u64,
    },

    /// The [shared log](crate::shared) has no group with this key.
    #[error("the log has no group with key {key}; create it first")]
    NoGroup {
        /// The key.
        key: u64,
    },

    /// The [shared log](crate::shared) has a group with this key already.
    #[error("the log has a group with key {key} already; choose a new key")]
    GroupExists {
        /// The key.
        key: u64,
    },

    /// The directory does not hold the [shared log](crate::shared) that its owner used last.
    #[error("{directory} {what}; put back the directory that was there, or replace the node")]
    WrongLog {
        /// The directory.
        directory: String,
        /// What it holds instead.
        what: String,
    },

    /// A snapshot file is damaged.
    #[error("snapshot {file} is corrupt: {what}; fetch one from the leader, or put back an older one")]
    SnapshotCorrupt {
        /// The file.
        file: String,
        /// What is wrong.
        what: String,
    },

    /// The log was closed.
    #[error("the log is closed")]
    Closed,
}

impl LogError {
    /// Wraps an operating system error with the failed operation and its file.
    pub(crate) fn io(operation: &'static str, file: impl Into<String>, error: &io::Error) -> Self {
        let (file, message) = (file.into(), error.to_string());
        if is_shortage(error) {
            return Self::Shortage { operation, file, message };
        }
        Self::Io { operation, file, kind: error.kind(), message }
    }

    /// Whether data is damaged or missing that was written before. Other members may still have it.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Corrupt { .. }
            | Self::Faulty { .. }
            | Self::SegmentMissing { .. }
            | Self::SegmentForeign { .. }
            | Self::SnapshotCorrupt { .. } => true,
            // A sector that cannot be read.
            Self::Io { operation, .. } => *operation == READING,
            _ => false,
        }
    }

    /// Whether the same call may succeed later with nothing lost: the disk is full, or file descriptors or memory ran
    /// out.
    pub fn is_passing(&self) -> bool {
        matches!(self, Self::NoSpace { .. } | Self::Shortage { .. })
    }

    /// Same as [`LogError::io`], but returns [`LogError::NoSpace`] for a full disk or quota. For operations
    /// where that does no harm.
    pub(crate) fn io_or_full(
        operation: &'static str,
        file: &str,
        directory: &impl Directory,
        error: &io::Error,
    ) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::NoSpace { directory: directory.location() }
            }
            _ => Self::io(operation, file, error),
        }
    }

    pub(crate) fn corrupt(file: impl Into<String>, offset: u64, what: impl Into<String>) -> Self {
        Self::Corrupt { file: file.into(), offset, what: what.into() }
    }

    /// An invariant of the log does not hold. This is neither damage nor transient, so nothing repairs or retries it.
    #[cold]
    pub(crate) fn broken(rule: &str) -> Self {
        let error = io::Error::other(format!("an invariant is broken, please report this bug: {rule}"));
        Self::io("running", "the log", &error)
    }

    /// The error that every later call returns after this failure.
    pub(crate) fn latched(self) -> Self {
        match self {
            failed @ Self::Failed { .. } => failed,
            cause => Self::Failed { cause: Box::new(cause) },
        }
    }
}

/// Keeps the typed error as the source, so that callers can downcast to it.
impl From<LogError> for io::Error {
    fn from(error: LogError) -> Self {
        let kind = match &error {
            LogError::Io { kind, .. } => *kind,
            LogError::NoSpace { .. } => io::ErrorKind::StorageFull,
            LogError::DataDirLocked { .. } => io::ErrorKind::ResourceBusy,
            LogError::Corrupt { .. } | LogError::Faulty { .. } | LogError::SnapshotCorrupt { .. } => {
                io::ErrorKind::InvalidData
            }
            LogError::OutOfOrder { .. } | LogError::TooLarge { .. } => io::ErrorKind::InvalidInput,
            _ => io::ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}
