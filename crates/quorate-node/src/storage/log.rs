//! Helpers around the log store of `quorate-log`, for a start, a repair and the offline commands: chooses the segment size, converts
//! errors to [`StartError`], and writes a new log or snapshot.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::FutureExt as _;
use quorate::vote::RaftVote as _;
use quorate_host::memory::MemoryShare;
use quorate_log::{Codec, Directory as _, LogError, LogStore, Options, Postcard};

use crate::api::error::{StartError, is_lack_of_space};
use crate::state::application::erased::UntypedStateMachine;
use crate::state::records::header::FrozenState;
use crate::state::records::raft_types::{LogId, NodeConfig, Vote};
use crate::state::replicated::snapshots::NodeSnapshots;
use crate::storage::spool::Spool;
use quorate_host::HostDirectory;

/// Minimum number of log segments that fit into the free disk space, unless commands need larger segments.
const SEGMENTS_MIN: u64 = 16;

/// The log is purged in whole segments, and always has two. So a small disk needs small segments, but each must hold
/// any command.
pub(crate) fn log_options(directory: &HostDirectory, command_max: u64) -> Options {
    let options = Options::default();
    let free = directory.free().unwrap_or(u64::MAX);
    let least = command_max.saturating_mul(2).min(options.segment_bytes);
    let segment_bytes = (free / SEGMENTS_MIN).clamp(least, options.segment_bytes);
    let tail_bytes = MemoryShare::one_in(32).bytes_u64(options.tail_bytes);
    let queue_bytes = MemoryShare::one_in(16).bytes_u64(options.queue_bytes);
    Options { segment_bytes, tail_bytes, queue_bytes }
}

/// The result of an operation of the log store that waits for nothing, unless file descriptors or memory run out.
pub(crate) fn at_once<T>(operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    operation.now_or_never().unwrap_or_else(|| Err(io::Error::other("out of file descriptors or memory")))
}

pub(crate) fn unusable(error: &dyn std::error::Error) -> StartError {
    StartError::Storage { cause: error.to_string() }
}

/// Why a start could not write in this directory.
pub(crate) fn unwritten(dir: &Path, error: &io::Error) -> StartError {
    if is_lack_of_space(error) { StartError::NoSpace { path: dir.to_owned() } } else { unusable(error) }
}

pub(crate) fn refusal(error: LogError, dir: &Path) -> StartError {
    match error {
        LogError::DataDirLocked { pid, .. } => StartError::DataDirLocked { dir: dir.to_owned(), pid },
        LogError::FormatTooNew { file, found, max, .. } => {
            StartError::FormatTooNew { file: dir.join(PathBuf::from(file)), found, max }
        }
        LogError::NoSpace { .. } => StartError::NoSpace { path: dir.to_owned() },
        error => unusable(&error),
    }
}

/// Creates an empty log with this vote. Blocks.
pub(crate) fn create_log(directory: HostDirectory, vote: Option<&[u8]>) -> io::Result<()> {
    // Larger commands get a larger segment when they come.
    let options = log_options(&directory, 0);
    let (log, mut writer) = <LogStore<NodeConfig, Postcard, _>>::stepped(directory, options)?;
    if let Some(vote) = vote {
        log.log().save_vote(vote, Box::new(drop))?;
    }
    // Returns the error of a failed write.
    writer.step()?;
    Ok(writer.finish()?)
}

/// A vote in the term of `last`.
pub(crate) fn encoded_vote(last: LogId) -> io::Result<Vec<u8>> {
    let vote = Vote::from_leader_id(last.leader_id, false);
    <Postcard as Codec<NodeConfig>>::encode_vote(&vote)
}

/// Writes the snapshot that `freeze` takes of `application` to this directory.
pub(crate) fn write_snapshot(
    dir: &Path,
    application: &dyn UntypedStateMachine,
    freeze: impl Fn() -> FrozenState,
) -> io::Result<()> {
    let snapshots = Arc::new(<NodeSnapshots>::open(HostDirectory::open(dir)?)?);
    let write = |spool: Spool| {
        application.set_scratch(spool.scratch());
        let (mut writer, state) = (snapshots.begin()?, freeze());
        let position = state.position.clone();
        state.write(&mut writer)?;
        snapshots.publish(writer, &position).map(drop)
    };
    match write(Spool::with_disk(Arc::downgrade(&snapshots))) {
        // The free space does not show a quota, and the snapshot alone may fit.
        Err(error) if is_lack_of_space(&error) => write(Spool::default()),
        written => written,
    }
}
