//! Scheduled backups in a directory: `--backup-to DIR --backup-keep 24`.
//!
//! If groups of a fleet cannot be read, the backup counts as failed, but the others are kept in a partial file. Partial files never
//! displace complete ones, and go when the next complete one is written.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use quorate_host::new_file::UNFINISHED;
use quorate_node::membership::ClusterId;
use quorate_node::recovery::{BackupError, BackupFile, PartialBackup};

use super::name::BackupName;
use super::{BackupSource, StoredBackup, blocking};

/// Writes a backup to the directory, and then removes the oldest ones of the same cluster beyond the number to keep.
pub(super) async fn store(
    source: BackupSource<'_>,
    dir: &Path,
    keep: usize,
) -> Result<StoredBackup, BackupError> {
    let path = dir.to_owned();
    blocking(move || fs::create_dir_all(&path).map_err(|error| BackupError::io("create", &path, &error)))
        .await?;

    let (name, info, missing) = match source.fleet {
        Some(fleet) => {
            let mut name = source.name(None);
            let PartialBackup { info, cause, .. } =
                fleet.partial_backup_to(dir.join(name.to_string())).await?;
            name.is_partial = cause.is_some();
            (name, info, cause)
        }
        None => {
            let backup = source.node.backup().await?;
            let name = source.name(Some(backup.info().index));
            let file = dir.join(name.to_string());
            (name, blocking(move || backup.write_to(file)).await?, None)
        }
    };

    // The new backup is verified, so older ones may go.
    let (path, newest) = (dir.to_owned(), name.clone());
    let remove =
        move || remove_old(&path, &newest, keep).map_err(|error| BackupError::io("clean", &path, &error));
    if let Err(error) = blocking(remove).await {
        tracing::warn!(%error, "cannot remove old backups");
    }

    let file = dir.join(name.to_string()).display().to_string();
    match missing {
        Some(cause) => {
            Err(BackupError::Incomplete { cause: format!("{cause}; {file} holds the other groups") })
        }
        None => Ok(StoredBackup { file, info }),
    }
}

/// When the newest complete backup of a cluster was written. Blocks.
pub(super) fn newest(dir: &Path, cluster: ClusterId) -> Option<SystemTime> {
    let backups =
        backups_in(dir).ok()?.into_iter().filter(|(name, _)| name.is_of(cluster) && !name.is_partial);
    backups.filter_map(|(_, path)| fs::metadata(path).ok()?.modified().ok()).max()
}

/// Removes backups that precede the newest one, and are more than the number to keep.
///
/// A backup of another cluster may be all that is left of it. A backup with a greater index holds writes that the newest one
/// lacks: an older copy of the data was put back. Both stay until an operator removes them.
fn remove_old(dir: &Path, newest: &BackupName, keep: usize) -> io::Result<()> {
    let mut older = backups_in(dir)?;
    older.retain(|(name, _)| name.precedes(newest));
    older.sort_by_key(|(name, _)| name.order());
    let (same_kind, other_kind): (Vec<_>, Vec<_>) =
        older.into_iter().partition(|(name, _)| name.is_partial == newest.is_partial);
    let surplus = same_kind.len().saturating_sub(keep.saturating_sub(1));
    let superseded = other_kind.iter().filter(|(name, _)| name.is_partial);
    for (_, path) in same_kind.iter().take(surplus).chain(superseded) {
        fs::remove_file(path)?;
    }
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let finished = name.to_str().and_then(|name| name.strip_suffix(UNFINISHED));
        if let Some(finished) = finished.filter(|finished| BackupName::parse(finished).is_some()) {
            // A process was killed while it wrote this file, unless the file is still locked.
            drop(BackupFile::create(dir.join(finished)));
        }
    }
    Ok(())
}

/// The backups in a directory that have the name of a scheduled one.
fn backups_in(dir: &Path) -> io::Result<Vec<(BackupName, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if let Some(name) = entry.file_name().to_str().and_then(BackupName::parse) {
            found.push((name, entry.path()));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The names in a directory after a backup was written, if `keep` backups are kept.
    fn kept(present: &[String], newest: &str, keep: usize) -> BTreeSet<String> {
        let dir = tempfile::tempdir().unwrap();
        // The files have the same age, or the wrong one.
        for name in present.iter().map(String::as_str).chain([newest]) {
            fs::write(dir.path().join(name), "").unwrap();
        }
        remove_old(dir.path(), &BackupName::parse(newest).unwrap(), keep).unwrap();
        let entries = fs::read_dir(dir.path()).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    fn single(day: u8, index: u64) -> String {
        format!("backup-202701{day:02}T030000Z-0a1b2c3d-node1-{index}.snap")
    }

    fn fleet(day: u8) -> String {
        format!("backup-202701{day:02}T030000Z-0a1b2c3d-node1.snap")
    }

    fn numbered(number: u64) -> String {
        format!("backup-0a1b2c3d-{number:020}.snap")
    }

    #[test]
    fn only_backups_of_the_same_cluster_that_hold_less_are_removed() {
        let own = [single(30, 9), single(2, 10), single(3, 11), single(1, 5000)];
        let foreign = single(1, 3).replace("0a1b2c3d", "ffffffff");
        let others = [foreign, "backup-before-the-move.snap".to_owned(), "notes".to_owned()];
        let unfinished = [format!("{}{UNFINISHED}", single(1, 7))];
        let present = [&own[..], &others, &unfinished].concat();
        let expected = others.into_iter().chain([single(3, 11), single(4, 12), single(1, 5000)]);
        assert_eq!(kept(&present, &single(4, 12), 2), expected.collect());
    }

    #[test]
    fn backups_of_an_idle_cluster_are_removed_by_their_dates() {
        let present = [numbered(7), single(1, 7), single(2, 7)];
        assert_eq!(kept(&present, &single(3, 7), 2), [single(2, 7), single(3, 7)].into());
    }

    #[test]
    fn backups_without_a_date_are_removed_in_their_turn() {
        let present = [numbered(5), numbered(6), single(1, 7)];
        assert_eq!(kept(&present, &single(2, 8), 3), [numbered(6), single(1, 7), single(2, 8)].into());

        // 9 January 2027.
        let [earlier, later] = [1_799_463_600_000, 1_799_463_700_000].map(numbered);
        let present = [earlier, later.clone(), fleet(10)];
        assert_eq!(kept(&present, &fleet(11), 3), [later, fleet(10), fleet(11)].into());
    }

    #[test]
    fn partial_backups_displace_only_each_other_and_go_with_a_complete_one() {
        let partial = |day| format!("{}.partial", fleet(day));
        let present = [fleet(1), fleet(2), partial(3), partial(4)];
        assert_eq!(kept(&present, &partial(5), 2), [fleet(1), fleet(2), partial(4), partial(5)].into());
        assert_eq!(kept(&present, &fleet(5), 2), [fleet(2), fleet(5)].into());
    }
}
