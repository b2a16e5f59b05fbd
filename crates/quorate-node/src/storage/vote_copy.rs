//! Keeps a copy of the vote outside of the folder `log`, so that a member with a lost log can be repaired under its own id.
//!
//! Entries can be fetched from the other members, but the vote cannot: only this node knows what it has promised. Suppose it grants its
//! vote to B in term 8, loses its log, and restarts with no vote, or with that of term 7. It would accept entries from A, the deposed
//! leader of term 7. A could count that acknowledgement for a commit, although B is elected and lacks these entries.
//!
//! So each vote is durable in the file `vote` before the log stores it. In the other order, a crash between the two writes would leave a
//! valid copy of an older vote. In this order, it leaves a newer one, which the node was about to store anyway. For the same reason, a
//! copy that cannot be updated is emptied or removed: without a copy, the repair of a lost vote is refused.
//!
//! Older versions do not write the copy, and a change of the log by [`replace`](crate::storage::replace) does not either. So the copy
//! names the incarnation that wrote it, and is valid only if no later one has opened the log (`folders::last_marked`).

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

/// Invalidates the copy. Needs neither space nor a file descriptor.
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
