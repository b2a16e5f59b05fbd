//! Power failures: undoes what a node has not synced, as `preload.c` has noted it.
//!
//! A file loses all writes since its last sync. A new file or folder is lost unless its folder was synced. Renames and deletions
//! count as durable at once.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

const CREATED: u64 = 1;
const WRITTEN: u64 = 2;
const SYNCED: u64 = 3;

/// Size of a record without its bytes: five numbers.
const HEAD_BYTES: usize = 40;

/// What is not durable of one file or folder. Each change begins with the position of its record.
#[derive(Debug, Default)]
struct Unsynced<'a> {
    /// The inode of the folder in which it was created, and its name there.
    name: Option<(u64, u64, &'a [u8])>,
    /// The length before each write, its offset, and the bytes that it replaced.
    writes: Vec<(u64, u64, u64, &'a [u8])>,
}

/// Undoes everything below `folder` that was not synced. Returns the number of files and folders that lost something.
pub(crate) fn undo(journal: &[u8], folder: &Path) -> io::Result<u64> {
    undo_below(&unsynced(journal), folder)
}

/// The changes that are not durable, by inode. A record that the end of its process cut short was not carried out.
fn unsynced(journal: &[u8]) -> BTreeMap<u64, Unsynced<'_>> {
    let mut all: BTreeMap<u64, Unsynced<'_>> = BTreeMap::new();
    let mut rest = journal;
    while let Some((head, after)) = rest.split_first_chunk::<HEAD_BYTES>() {
        let at = (journal.len() - rest.len()) as u64;
        let mut numbers = head.as_chunks().0.iter().map(|number| u64::from_ne_bytes(*number));
        let [kind, inode, first, second, length] = [(); 5].map(|()| numbers.next().unwrap_or(0));
        let Some((bytes, after)) = after.split_at_checked(length as usize) else { break };
        rest = after;
        match kind {
            // The inode may have belonged to a file that was deleted.
            CREATED => {
                drop(all.insert(inode, Unsynced { name: Some((at, first, bytes)), writes: Vec::new() }))
            }
            WRITTEN => all.entry(inode).or_default().writes.push((at, first, second, bytes)),
            SYNCED => {
                all.entry(inode).or_default().writes.retain(|(at, ..)| *at >= first);
                for other in all.values_mut() {
                    other.name.take_if(|(at, folder, _)| *folder == inode && *at < first);
                }
            }
            _ => break,
        }
    }
    all
}

fn undo_below(unsynced: &BTreeMap<u64, Unsynced<'_>>, folder: &Path) -> io::Result<u64> {
    let (parent, mut changed) = (folder.metadata()?.ino(), 0);
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let (path, found) = (entry.path(), entry.metadata()?);
        let lost = unsynced.get(&found.ino());
        let name = lost.and_then(|lost| lost.name).map(|(_, folder, name)| (folder, name));
        if name == Some((parent, entry.file_name().as_bytes())) {
            if found.is_dir() {
                fs::remove_dir_all(path)?
            } else {
                fs::remove_file(path)?
            }
            changed += 1;
        } else if found.is_dir() {
            changed += undo_below(unsynced, &path)?;
        } else if let Some(lost) = lost.filter(|lost| !lost.writes.is_empty()) {
            let file = File::options().write(true).open(path)?;
            for (_, length, offset, bytes) in lost.writes.iter().rev() {
                file.write_all_at(bytes, *offset)?;
                file.set_len(*length)?;
            }
            changed += 1;
        }
    }
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(journal: &mut Vec<u8>, kind: u64, path: &Path, [first, second]: [u64; 2], bytes: &str) {
        let numbers = [kind, path.metadata().unwrap().ino(), first, second, bytes.len() as u64];
        journal.extend(numbers.iter().flat_map(|number| number.to_ne_bytes()).chain(bytes.bytes()));
    }

    #[test]
    fn a_file_loses_the_writes_that_began_after_its_last_sync_began() {
        let folder = tempfile::tempdir().unwrap();
        let (file, mut journal) = (folder.path().join("file"), Vec::new());
        fs::write(&file, "aXc and more").unwrap();
        note(&mut journal, WRITTEN, &file, [0, 0], "");
        let covered = journal.len() as u64;
        note(&mut journal, WRITTEN, &file, [3, 1], "b");
        note(&mut journal, SYNCED, &file, [covered, 0], "");
        note(&mut journal, WRITTEN, &file, [3, 3], "");
        journal.extend([1; 7]);
        assert_eq!(undo(&journal, folder.path()).unwrap(), 1);
        assert_eq!(fs::read_to_string(&file).unwrap(), "abc");
    }

    #[test]
    fn a_new_file_stays_if_its_folder_was_synced_or_it_was_renamed() {
        let folder = tempfile::tempdir().unwrap();
        let (parent, mut journal) = (folder.path().metadata().unwrap().ino(), Vec::new());
        for (name, created_as) in [("synced", "synced"), ("lost", "lost"), ("renamed", "temporary")] {
            let file = folder.path().join(name);
            fs::write(&file, "").unwrap();
            note(&mut journal, CREATED, &file, [parent, 0], created_as);
            if name == "synced" {
                let covered = journal.len() as u64;
                note(&mut journal, SYNCED, folder.path(), [covered, 0], "");
            }
        }
        assert_eq!(undo(&journal, folder.path()).unwrap(), 1);
        let stays = ["synced", "lost", "renamed"].map(|name| folder.path().join(name).exists());
        assert_eq!(stays, [true, false, true]);
    }
}
