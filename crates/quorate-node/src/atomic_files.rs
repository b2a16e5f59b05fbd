//! Creates and replaces files and directories atomically: after a crash, each has its old content or its new one. The helpers `overwrite`
//! and `remove_all` are not atomic.
//!
//! These functions are for the small files of a data directory, and for its folders. `storage/replace.rs` builds on them to replace
//! many files together.

use std::ffi::OsStr;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::api::error::StartError;
use crate::util::input;
use quorate_host::file_system::write_in_place;
use quorate_host::fs::{self, DirEntry, File, OpenOptions};
pub(crate) use quorate_host::fs::{parent, sync, sync_parent};
use quorate_host::locked::FileLock;

/// Maximum size in bytes of a file that is read whole, such as the copy of the vote. Only damage makes one as large.
const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Reads a small file of a data directory.
pub(crate) fn read_small(file: &Path) -> io::Result<Vec<u8>> {
    input::bytes(file, FILE_BYTES_MAX)
}

/// Reads a small text file of a data directory, exactly as it is: it may have a checksum.
pub(crate) fn read_text(file: &Path) -> io::Result<String> {
    String::from_utf8(read_small(file)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Creates a missing folder of a data directory with everything that `fill` writes, or not at all.
///
/// Until it is complete, it has another name. A process that was killed leaves that directory behind, and the next call
/// replaces it.
pub(crate) fn create_whole<T>(
    dir: &Path,
    fill: impl FnOnce(&Path) -> Result<T, StartError>,
) -> Result<T, StartError> {
    let failed = |error: io::Error| StartError::io("create", dir, &error);
    let unfinished = unfinished_name(dir).ok_or_else(|| failed(io::Error::other("give its name")))?;
    let _lock = open_unfinished(&unfinished)?;
    let created = fill(&unfinished).and_then(|created| {
        // The names in the directory must be durable before it gets its own name.
        let renamed =
            sync(&unfinished).and_then(|()| fs::rename(&unfinished, dir)).and_then(|()| sync_parent(dir));
        renamed.map(|()| created).map_err(failed)
    });
    if created.is_err()
        && let Err(error) = fs::remove_dir_all(&unfinished)
    {
        tracing::warn!(dir = %unfinished.display(), %error, "cannot remove an unfinished directory");
    }
    created
}

/// The name of a file or directory until it is complete; `None` if `path` does not end with a name.
pub(crate) fn unfinished_name(path: &Path) -> Option<PathBuf> {
    Some(path.with_file_name([path.file_name()?, OsStr::new(".unfinished")].join(OsStr::new(""))))
}

/// Creates an empty directory, or empties what an earlier process left behind. Returns its lock.
fn open_unfinished(dir: &Path) -> Result<FileLock, StartError> {
    let failed = |error: io::Error| StartError::io("create", dir, &error);
    loop {
        create_private_dir(dir)?;
        let Ok(lock) = File::open(dir).and_then(FileLock::try_new).map_err(failed)? else {
            return Err(StartError::DataDirLocked { dir: dir.to_owned(), pid: None });
        };
        // The previous owner of the lock may have renamed or removed the directory since it was opened.
        if lock.has_name(dir).map_err(failed)? {
            for DirEntry { path, is_dir, .. } in fs::list(dir).map_err(failed)? {
                let removed = if is_dir { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
                removed.map_err(failed)?;
            }
            return Ok(lock);
        }
    }
}

/// Replaces a small file atomically and durably, in the space of its [`spare_file`] if that exists.
///
/// Both syncs are needed. Without the first, the rename can reach the disk before the content, and a power failure leaves an empty file
/// under the final name. Without the second, a power failure can undo the rename after the caller has acted on the new content.
pub(crate) fn replace_file(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let spare = spare_file(dir, name);
    overwrite(&spare, content)?;
    fs::rename(spare, dir.join(name))?;
    sync(dir)
}

/// As [`replace_file`], also on a full disk: the file `name.new` stays, and reserves the space for the next time.
///
/// Each start rewrites the identity. If that needed a new block, a node with a full disk could not start, and so could not apply the
/// commands that free space. The spare file also serves as a copy if the first one is damaged.
pub(crate) fn replace_file_in_place(dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    replace_file(dir, name, content)?;
    let spare = spare_file(dir, name);
    if let Err(error) = overwrite(&spare, content) {
        tracing::warn!(file = %spare.display(), %error, "cannot reserve space for the next change of this file");
    }
    Ok(())
}

/// The ending of a [`spare_file`].
pub(crate) const SPARE: &str = ".new";

/// The file that reserves space for the next content of the file `name`.
pub(crate) fn spare_file(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}{SPARE}"))
}

/// Begins the last line of a text with a checksum.
const CHECKSUM: &str = "crc32c ";

/// Ends a text, whose lines are complete, with a line that holds its checksum.
pub(crate) fn with_checksum(text: &str) -> String {
    format!("{text}{CHECKSUM}{:08x}\n", crc32c::crc32c(text.as_bytes()))
}

/// The text before its checksum; `None` if it is damaged. Ignores what follows: it is left of a longer text.
pub(crate) fn without_checksum(text: &str) -> Option<&str> {
    let (lines, end) = text.split_at_checked(text.find(CHECKSUM)?)?;
    let (checksum, _) = end.strip_prefix(CHECKSUM)?.split_once('\n')?;
    (u32::from_str_radix(checksum, 16).ok()? == crc32c::crc32c(lines.as_bytes())).then_some(lines)
}

/// Writes a file durably. If the file exists, its space is reused. A new one is private: it may quote values of commands.
pub(crate) fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().create(true).write(true).mode(0o600).open(path)?;
    file.write_all(content)?;
    file.set_len(content.len() as u64)?;
    file.sync_all()
}

pub(crate) fn remove_all(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

pub(crate) fn remove_file(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

pub(crate) fn create_private_dir(dir: &Path) -> Result<(), StartError> {
    fs::create_private_dir_all(dir).map_err(|error| StartError::io("create", dir, &error))?;
    write_in_place(dir);
    Ok(())
}
