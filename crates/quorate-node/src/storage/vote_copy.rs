//! A copy of the vote outside of the folder `log`.
//!
//! All entries of a lost log can be fetched from the other members, but not the vote: only this node knows what it has
//! promised. So each vote is written to the file `vote` before the log stores it. The copy may be newer than the vote in the
//! log, which is harmless, and never older. If it cannot be written, it is emptied or removed.
//!
//! Older versions do not write the copy, and a change of the log by [`replace`](crate::storage::replace) does not either. So
//! the copy names the start that wrote it, and is valid only if no later start has marked the log.

use std::io;
use std::path::Path;

use quorate_log::{Log, StoredFile as _};
use serde::{Deserialize, Serialize};

use crate::atomic_files::{read_text, remove_file, sync, sync_parent, with_checksum, without_checksum};
use crate::storage::folders::{self, FolderOwner};
use quorate_host::HostDirectory;
use quorate_host::fs::{File, OpenOptions};

const FILE: &str = "vote";

/// The first line of the file, as JSON. The second one is a checksum.
#[derive(Debug, Serialize, Deserialize)]
struct VoteRecord {
    owner: FolderOwner,
    /// As the log encodes it; empty if there was none.
    vote: Vec<u8>,
}

/// Copies the vote of a log that this start has opened, and each later one. Blocks.
///
/// # Errors
///
/// An outdated copy cannot be removed. A full disk is no error.
pub(crate) fn keep(dir: &Path, owner: &FolderOwner, log: &Log<HostDirectory>) -> io::Result<()> {
    let path = dir.join(FILE);
    let opened = OpenOptions::new().create(true).write(true).open(&path);
    let file = match opened.and_then(|file| sync(dir).map(|()| file)) {
        Ok(file) => file,
        Err(error) => return give_up(&path, &error),
    };
    let owner = owner.clone();
    let save = move |vote: &[u8]| {
        let written = write(&file, VoteRecord { owner: owner.clone(), vote: vote.to_vec() });
        written.or_else(|error| empty(&file, &path, &error).or_else(|_| give_up(&path, &error)))
    };
    save(&log.vote()?.unwrap_or_default())?;
    log.copy_votes(save);
    Ok(())
}

/// Overwrites the file in place, which works on a full disk too.
fn write(file: &File, copy: VoteRecord) -> io::Result<()> {
    let line = serde_json::to_string(&copy).map_err(io::Error::other)? + "\n";
    file.write_at(with_checksum(&line).as_bytes(), 0)?;
    file.sync_data()
}

/// Needs neither space nor a file descriptor.
fn empty(file: &File, path: &Path, error: &io::Error) -> io::Result<()> {
    file.set_len(0)?;
    file.sync_data()?;
    warn(path, error);
    Ok(())
}

fn give_up(path: &Path, error: &io::Error) -> io::Result<()> {
    warn(path, error);
    remove_file(path)?;
    sync_parent(path)
}

fn warn(path: &Path, error: &io::Error) {
    tracing::warn!(file = %path.display(), %error, "cannot copy the vote; without the copy, a lost log cannot be repaired");
}

/// The last vote of a node, as its log encodes it; `None` if it has not voted. `last` is the last start. Blocks.
///
/// # Errors
///
/// There is no valid copy.
pub(crate) fn read(dir: &Path, last: &FolderOwner) -> io::Result<Option<Vec<u8>>> {
    let text = read_text(&dir.join(FILE))?;
    let damaged = || io::Error::other("the copy of the vote is damaged");
    let VoteRecord { owner, vote } = serde_json::from_str(without_checksum(&text).ok_or_else(damaged)?)?;
    let marked = folders::last_marked(dir, last);
    if owner.directory != last.directory || marked.is_none_or(|marked| owner.start < marked) {
        return Err(io::Error::other("the copy of the vote is outdated"));
    }
    Ok(Some(vote).filter(|vote| !vote.is_empty()))
}
