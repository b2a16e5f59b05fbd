//! The vote, stored in two files. They are written and synced one after the other, so that a torn write or damage in
//! one leaves the other intact.

use std::io;

use crate::error::{LogError, READING};
use crate::files::{Directory, StoredFile};
use crate::format::{FILE_HEADER, decode_block, encode_block, take_u32, take_u64, take_u128};
use crate::segment::TEMPORARY;

const MAGIC: [u8; 8] = *b"QRTVOTE\n";
pub(crate) const NAMES: [&str; 2] = ["vote.0", "vote.1"];
/// Maximum size of a vote, in bytes.
pub(crate) const VOTE_MAX: usize = 2048;

/// Reads the vote in the directory of a log that cannot be opened, and repairs a damaged copy of it.
///
/// # Errors
/// [`LogError::VoteLost`] if both copies are missing or damaged, or [`LogError::Io`].
pub fn read_vote<D: Directory>(directory: &D) -> Result<Option<Vec<u8>>, LogError> {
    match VoteFiles::load(directory)? {
        Some((_, stored, _)) => Ok(stored.vote),
        None => {
            let what = "both of its files are missing".to_string();
            Err(LogError::VoteLost { directory: directory.location(), what })
        }
    }
}

/// The two copies, open for writing.
pub(crate) struct VoteFiles<D: Directory> {
    directory: D,
    copies: [D::File; 2],
    log_id: u128,
    sequence: u64,
}

/// Contents of a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredVote {
    pub(crate) log_id: u128,
    pub(crate) sequence: u64,
    pub(crate) vote: Option<Vec<u8>>,
}

/// A copy as found on opening.
enum FoundVote {
    Missing,
    Bad(LogError),
    Good(StoredVote),
}

impl<D: Directory> VoteFiles<D> {
    /// Writes both copies for a log that has no vote yet.
    pub(crate) fn create(directory: &D, log_id: u128) -> Result<Self, LogError> {
        let none = StoredVote { log_id, sequence: 0, vote: None };
        let [first, second] = NAMES;
        let copies = [write_copy(directory, first, &none)?, write_copy(directory, second, &none)?];
        Ok(Self { directory: directory.clone(), copies, log_id, sequence: 0 })
    }

    /// Reads both copies; `None` if both are missing. A damaged or outdated copy is rewritten from the other,
    /// and its name returned.
    #[allow(clippy::type_complexity)]
    pub(crate) fn load(directory: &D) -> Result<Option<(Self, StoredVote, Option<&'static str>)>, LogError> {
        let [first_name, second_name] = NAMES;
        let (first, second) = (read_copy(directory, first_name)?, read_copy(directory, second_name)?);
        let (best, bad) = match (first, second) {
            (FoundVote::Missing, FoundVote::Missing) => return Ok(None),
            (FoundVote::Good(a), FoundVote::Good(b)) => {
                if a.log_id != b.log_id {
                    return Err(LogError::SegmentForeign {
                        file: second_name.into(),
                        what: "the two copies of the vote come from different logs".into(),
                    });
                }
                // A crash between the two writes leaves one copy outdated. The newer one wins.
                let behind = match a.sequence.cmp(&b.sequence) {
                    std::cmp::Ordering::Less => Some(first_name),
                    std::cmp::Ordering::Equal => None,
                    std::cmp::Ordering::Greater => Some(second_name),
                };
                (if a.sequence >= b.sequence { a } else { b }, behind)
            }
            (FoundVote::Good(a), _) => (a, Some(second_name)),
            (_, FoundVote::Good(b)) => (b, Some(first_name)),
            // After an I/O error the vote is not lost: a later attempt may read it.
            (FoundVote::Bad(error), _) | (_, FoundVote::Bad(error))
                if matches!(error, LogError::Io { .. } | LogError::Shortage { .. }) =>
            {
                return Err(error);
            }
            (first, second) => {
                let what = format!("{}; {}", first.describe(first_name), second.describe(second_name));
                return Err(LogError::VoteLost { directory: directory.location(), what });
            }
        };
        if let Some(bad) = bad {
            write_copy(directory, bad, &best)?;
        }
        let open = |name: &str| directory.open(name).map_err(|error| LogError::io("opening", name, &error));
        let files = Self {
            directory: directory.clone(),
            copies: [open(first_name)?, open(second_name)?],
            log_id: best.log_id,
            sequence: best.sequence,
        };
        // A vote that a killed process wrote is read from memory here. It may be on the disk in one copy only,
        // if the sync of the other failed. So write both again before anyone relies on them. Writing in place
        // works on a full disk too.
        files.write(&best.encode())?;
        Ok(Some((files, best, bad)))
    }

    /// Makes `vote` durable in both copies, one after the other, so that one of them is always intact.
    pub(crate) fn save(&mut self, vote: &[u8]) -> Result<(), LogError> {
        if vote.len() > VOTE_MAX {
            // Its end would be cut off, in both copies.
            return Err(LogError::broken("each vote fits in its block"));
        }

        let sequence = self.sequence.saturating_add(1);
        let stored = StoredVote { log_id: self.log_id, sequence, vote: Some(vote.to_vec()) };
        let block = stored.encode();
        self.write(&block)?;
        self.sequence = sequence;
        Ok(())
    }

    fn write(&self, block: &[u8]) -> Result<(), LogError> {
        for (copy, name) in self.copies.iter().zip(NAMES) {
            copy.write_at(block, 0).and_then(|()| copy.sync_data()).map_err(|error| {
                LogError::io("writing", format!("{}/{name}", self.directory.location()), &error)
            })?;
        }
        Ok(())
    }
}

impl StoredVote {
    fn encode(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(64);
        body.extend_from_slice(&self.log_id.to_le_bytes());
        body.extend_from_slice(&self.sequence.to_le_bytes());
        let vote = self.vote.as_deref();
        // Zero means no vote; otherwise the length plus one. A vote fits in a block.
        let len = vote.map_or(0, |vote| vote.len() as u32 + 1);
        body.extend_from_slice(&len.to_le_bytes());
        body.extend_from_slice(vote.unwrap_or_default());
        encode_block(MAGIC, &body)
    }

    pub(crate) fn decode(name: &str, block: &[u8]) -> Result<Self, LogError> {
        let (mut body, _) = decode_block(name, MAGIC, block)?;
        let mut read = || {
            let log_id = take_u128(&mut body)?;
            let sequence = take_u64(&mut body)?;
            let vote = match take_u32(&mut body)?.checked_sub(1) {
                None => None,
                Some(len) => Some(body.get(..len as usize)?.to_vec()),
            };
            Some(Self { log_id, sequence, vote })
        };
        read().ok_or_else(|| LogError::corrupt(name, 0, "the vote is longer than its file"))
    }
}

impl FoundVote {
    fn describe(&self, name: &str) -> String {
        match self {
            Self::Missing => format!("{name} is missing"),
            Self::Bad(error) => error.to_string(),
            Self::Good(_) => format!("{name} is intact"),
        }
    }
}

/// Reads a copy. A newer format is an error, because the file must not be overwritten.
fn read_copy<D: Directory>(directory: &D, name: &str) -> Result<FoundVote, LogError> {
    let file = match directory.open(name) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(FoundVote::Missing),
        Err(error) => return Err(LogError::io("opening", name, &error)),
    };
    let mut block = vec![0u8; FILE_HEADER];
    let len = match file.read_at(&mut block, 0) {
        Ok(len) => len,
        Err(error) => return Ok(FoundVote::Bad(LogError::io(READING, name, &error))),
    };
    block.truncate(len);
    match StoredVote::decode(name, &block) {
        Ok(vote) => Ok(FoundVote::Good(vote)),
        Err(error @ (LogError::FormatTooNew { .. } | LogError::UnknownFeatures { .. })) => Err(error),
        Err(error) => Ok(FoundVote::Bad(error)),
    }
}

/// Writes one copy, while the other is intact or the log is still new. Writes in place if the file exists, which works
/// on a full disk; otherwise writes a temporary file, syncs and renames it.
fn write_copy<D: Directory>(directory: &D, name: &str, vote: &StoredVote) -> Result<D::File, LogError> {
    let write = |file: D::File| {
        file.write_at(&vote.encode(), 0)?;
        file.sync_data()?;
        Ok(file)
    };
    let written = || {
        match directory.open(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            opened => return write(opened?),
        }
        let temporary = format!("{name}{TEMPORARY}");
        match directory.remove(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = write(directory.create(&temporary)?)?;
        directory.rename(&temporary, name)?;
        directory.sync()?;
        Ok(file)
    };
    written().map_err(|error: io::Error| LogError::io_or_full("writing", name, directory, &error))
}
