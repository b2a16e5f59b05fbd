//! Begins the repair of a member whose log or snapshots are damaged, and keeps the marker file that makes the repair survive restarts.
//! The member fetches everything from the leader again, without an operator; [`log_refill`](crate::repair::log_refill) ends the repair.
//!
//! A damaged entry must not be treated as absent (Alagappan et al., *Protocol-Aware Recovery for Consensus-Based Storage*, FAST'18).
//! Suppose that A and B have committed an entry that C lacks, and B truncates its log at a bad checksum before that entry. B would then
//! vote for C, which would overwrite the entry on A too. So the node keeps its vote and its identity, and begins with an empty log, or
//! with its newest intact snapshot. It accepts entries, but grants no vote and does not campaign. This ends when it has applied
//! everything up to the last entry that a leader had after the damage was found.
//!
//! That is enough. Let `e` be an entry that counts as committed because this node had acknowledged it. The vote is kept, so the leader
//! that answers is the one that received the acknowledgement, or a later one. The first has `e` in its log before the answer. A later
//! one has `e` too, or it was not committed; then only new acknowledgements count. As long as the node does not vote, any quorum of an
//! election consists of nodes whose logs are intact.
//!
//! A state on disk that can be opened needs none of this: it is [replaced](crate::repair::state_refill) while the node keeps its log.
//!
//! A vote cannot be fetched from others, so a [copy](crate::storage::vote_copy) of it is kept outside of the log. If that is lost too,
//! the member has to be replaced.
//!
//! The snapshots of a [log-only](crate::storage::log_only) node hold no state. If it kept them, or accepted one from the leader, it
//! would acknowledge entries again that it has lost. The leader may be the only other node that has them. So it begins without
//! snapshots, and accepts one only when a quorum of voters with a state [holds](crate::compaction::purge_watermark) its entries.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::api::error::StartError;
use crate::api::member::NodeId;
use crate::atomic_files::{
    create_private_dir, create_whole, read_text, remove_all, remove_file, replace_file, sync,
};
use crate::state::records::raft_types::AppliedPosition;
use crate::state::replicated::snapshots::{DurableSnapshot, NodeSnapshots};
use crate::storage::folders::{self, FolderOwner, LOG, SNAPSHOTS};
use crate::storage::log::create_log;
use crate::storage::state_folders::StateFolders;
use crate::storage::{log_only, replace, vote_copy};
use quorate_host::{HostDirectory, fs};

/// Present until the repair is complete; its text says what was damaged.
pub(crate) const REPAIR_FILE: &str = "repair";
/// The ids of the other voters, one in each line. Without others, a damaged log cannot be fetched.
const VOTERS_FILE: &str = "voters";
/// Follows the id of a voter that holds no state.
const LOG_ONLY: &str = " log-only";
/// Where older versions keep the damaged files until the repair is complete.
const DAMAGED_DIR: &str = "damaged";
/// The new log of an older version, until the damaged one is out of the way.
const LOG_NEW_DIR: &str = "log.new";

/// Whether a node is being repaired.
pub(crate) struct RepairMarker {
    data_dir: PathBuf,
    is_running: AtomicBool,
}

impl RepairMarker {
    /// Reads the state of a data directory whose storage is open.
    pub(crate) fn of(data_dir: &Path) -> Self {
        let is_running = AtomicBool::new(is_running(data_dir));
        Self { data_dir: data_dir.to_owned(), is_running }
    }

    /// Whether the node must not vote, because it may lack entries that it has acknowledged.
    pub(crate) fn is_running(&self) -> bool {
        self.is_running.load(Ordering::Acquire)
    }

    /// Ends the repair, and removes the damaged files. Blocks.
    pub(crate) fn finish(&self) -> io::Result<()> {
        replace::tidy(&self.data_dir, false)?;
        remove_all(&self.data_dir.join(DAMAGED_DIR))?;
        StateFolders::of(&self.data_dir).forget_damaged()?;
        remove_file(&self.data_dir.join(REPAIR_FILE))?;
        sync(&self.data_dir)?;
        self.is_running.store(false, Ordering::Release);
        Ok(())
    }

    /// Stores the other voters of the cluster, and whether each is log-only. Blocks.
    pub(crate) fn note_voters(&self, voters: &[(NodeId, bool)]) -> io::Result<()> {
        let line = |(id, log_only): &(_, bool)| format!("{id}{}\n", if *log_only { LOG_ONLY } else { "" });
        let lines: String = voters.iter().map(line).collect();
        replace_file(&self.data_dir, VOTERS_FILE, lines.as_bytes())
    }
}

/// Whether the data in a directory was damaged, and is not repaired yet.
pub(crate) fn is_running(data_dir: &Path) -> bool {
    fs::exists(data_dir.join(REPAIR_FILE))
}

/// Completes a repair that an older version began, and that a crash interrupted. Blocks.
pub(crate) fn resume(data_dir: &Path) -> io::Result<()> {
    let (log, new) = (data_dir.join(LOG), data_dir.join(LOG_NEW_DIR));
    let is_moved = fs::exists(data_dir.join(DAMAGED_DIR).join(LOG)) && fs::symlink_metadata(&log).is_err();
    if !is_moved || !fs::exists(&new) {
        return remove_all(&new);
    }
    // The damaged log was moved away, so the new one was complete.
    fs::rename(new, log)?;
    sync(data_dir)
}

/// Whether other voters may have the entries of a damaged log.
pub(crate) fn has_others(data_dir: &Path) -> bool {
    others(data_dir).is_some_and(|others| !others.is_empty())
}

/// Whether another voter may have the state or the snapshots. Otherwise, the damaged ones are all that is left of them.
pub(crate) fn others_hold_state(data_dir: &Path) -> bool {
    others(data_dir).is_some_and(|others| others.lines().any(|line| !line.ends_with(LOG_ONLY)))
}

/// The lines of the file with the other voters. `None` if no node has written it.
pub(crate) fn others(data_dir: &Path) -> Option<String> {
    read_text(&data_dir.join(VOTERS_FILE)).ok().map(|voters| voters.trim().to_owned())
}

/// Removes everything that concerns damage and other voters. For a node that continues alone. Blocks.
pub(crate) fn forget(data_dir: &Path) -> io::Result<()> {
    remove_file(&data_dir.join(VOTERS_FILE))?;
    remove_all(&data_dir.join(DAMAGED_DIR))?;
    remove_file(&data_dir.join(REPAIR_FILE))?;
    sync(data_dir)
}

/// Begins to repair a node some of whose folders were removed. `last` is the last start. Blocks.
///
/// # Errors
///
/// The local file of voters lists none that may have the data, or the vote is lost too.
pub(crate) fn begin_without(
    removed: &[&'static str],
    dir: &Path,
    last: &FolderOwner,
) -> Result<(), StartError> {
    let Some(first) = removed.first() else { return Ok(()) };
    let (is_log, vote) = (removed.contains(&LOG), vote_copy::read(dir, last));
    let is_held = if removed.contains(&SNAPSHOTS) { others_hold_state(dir) } else { has_others(dir) };
    if !is_held || is_log && vote.is_err() {
        return Err(folders::missing(&dir.join(first), "is missing"));
    }
    let cause = format!("removed: {}", removed.join(", "));
    tracing::error!(dir = %dir.display(), cause, "folders were removed; fetching the data again from the other members");
    let failed = |error: io::Error| StartError::io("repair", dir, &error);
    replace_file(dir, REPAIR_FILE, format!("{cause}\n").as_bytes()).map_err(failed)?;
    if is_log && !removed.contains(&SNAPSHOTS) && log_only::is_log_only(dir).map_err(failed)? {
        folders::forget_snapshots(dir).map_err(failed)?;
        folders::remove_snapshots(dir).map_err(failed)?;
    }
    if removed.contains(&SNAPSHOTS) {
        // If the log was purged up to a lost snapshot, it counts as damaged when it is opened.
        folders::forget_snapshots(dir).map_err(failed)?;
        create_private_dir(&dir.join(SNAPSHOTS))?;
    }
    if !is_log {
        return Ok(());
    }
    create_whole(&dir.join(LOG), |log| {
        let created = vote.and_then(|vote| create_log(HostDirectory::open(log)?, vote.as_deref()));
        created.and_then(|()| folders::mark_log(log, last)).map_err(failed)
    })
}

/// Creates the log in a directory that an older version of [`create_cluster`] made without one, unless a node was started
/// with it. `last` is the last start. Blocks.
pub(crate) fn create_first_log(dir: &Path, last: &FolderOwner) -> Result<(), StartError> {
    let log = dir.join(LOG);
    if last.start > 1 || fs::symlink_metadata(&log).is_ok() || others(dir).is_some() {
        return Ok(());
    }
    let failed = |error: io::Error| StartError::io("create", &log, &error);
    let Ok(true) = folders::holds_snapshot(dir) else { return Ok(()) };
    let directory = HostDirectory::open(dir.join(SNAPSHOTS)).map_err(failed)?;
    let newest = <NodeSnapshots>::open(directory).map_err(failed)?.newest();
    // A node that runs tells the others its command version, and takes no snapshot at the first membership.
    let is_created = newest.is_some_and(
        |DurableSnapshot { position: AppliedPosition { applied, members, .. }, .. }| {
            let member = members.membership.get_node(&last.node);
            *members.membership.log_id() == applied
                && member.is_some_and(|member| member.command_version.is_none())
        },
    );
    if !is_created {
        return Ok(());
    }
    HostDirectory::open(&log).and_then(|log| create_log(log, None)).map_err(failed)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::api::builder::Builder;
    use crate::membership::create_cluster;
    use crate::state::application::erased::ApplicationState;
    use crate::state::replicated::backing::StoreFactory;
    use crate::storage::groups_folder::GroupStorage;
    use crate::storage::identity::DirectoryIdentity;
    use crate::storage::log::encoded_vote;
    use crate::storage::open::{NodeStorage, prepare};

    /// An older version moved the whole folder, and a crash came before the new one had its name.
    #[test]
    fn a_repair_that_an_older_version_began_is_completed() {
        let place = tempfile::tempdir().unwrap();
        let created = place.path().join("created");
        create_cluster(&created, &[(1, "host:1"), (2, "host:2")].into(), 7u64, 5).unwrap();
        let dir = created.join("node-1");
        folders::forget(&dir).unwrap();
        fs::write(dir.join(REPAIR_FILE), "a bad sector\n").unwrap();
        create_log(HostDirectory::open(dir.join(LOG_NEW_DIR)).unwrap(), None).unwrap();
        fs::create_dir(dir.join(DAMAGED_DIR)).unwrap();
        fs::rename(dir.join(LOG), dir.join(DAMAGED_DIR).join(LOG)).unwrap();
        drop(DirectoryIdentity::reopen(&dir).unwrap());
        assert!(dir.join(LOG).exists() && !dir.join(LOG_NEW_DIR).exists());
        RepairMarker::of(&dir).finish().unwrap();
        assert!(!dir.join(DAMAGED_DIR).exists());
    }

    /// The directory of one of two voters, and the vote in its log.
    fn voter(place: &Path) -> (PathBuf, Vec<u8>) {
        let created = place.join("created");
        create_cluster(&created, &[(1, "host:1"), (2, "host:2")].into(), 7u64, 5).unwrap();
        let dir = created.join("node-1");
        let last = quorate::vote::leader_id_adv::LeaderId { term: 9, node_id: 2 };
        let vote = encoded_vote(quorate::LogId::new(last, 5)).unwrap();
        fs::remove_dir_all(dir.join(LOG)).unwrap();
        create_log(HostDirectory::open(dir.join(LOG)).unwrap(), Some(&vote)).unwrap();
        fs::write(dir.join(VOTERS_FILE), "2\n").unwrap();
        // Its log was replaced by one without a mark, as older versions write it.
        folders::forget(&dir).unwrap();
        (dir, vote)
    }

    async fn start(dir: &Path) -> Result<NodeStorage, StartError> {
        let identity = Arc::new(DirectoryIdentity::open(dir, 1, false)?);
        let machines = StoreFactory::Memory(ApplicationState::new(0u64));
        NodeStorage::open(Builder::new(1, dir.to_owned(), "host:1".to_owned()), identity, machines).await
    }

    #[tokio::test]
    async fn a_repair_that_was_interrupted_anywhere_is_completed_by_the_next_start() {
        let place = tempfile::tempdir().unwrap();
        let (dir, vote) = voter(place.path());
        for are_damaged in [false, true] {
            let identity = DirectoryIdentity::reopen(&dir).unwrap();
            let parts = prepare(&dir, &identity, "a bad sector", are_damaged).unwrap();
            let states = place.path().join(are_damaged.to_string());
            let states = replace::interrupted(&dir, &parts, None, &states);
            assert!(states.len() > 5, "{}", states.len());
            for state in &states {
                let storage = start(state).await.unwrap();
                assert_eq!(storage.log.log().vote().unwrap().as_deref(), Some(&*vote), "the vote is kept");
                let repair = RepairMarker::of(state);
                assert!(repair.is_running());
                repair.finish().unwrap();
                assert!(!is_running(state) && !state.join(LOG).join("old").exists());
            }
            drop(identity);
        }
    }

    #[tokio::test]
    async fn a_node_without_its_log_has_the_vote_that_it_saved_last() {
        let place = tempfile::tempdir().unwrap();
        let (dir, first) = voter(place.path());
        drop(start(&dir).await.unwrap());
        for (vote, lost) in [(first, LOG), (b"later".to_vec(), LOG), (b"last".to_vec(), "log/vote.0")] {
            let storage = start(&dir).await.unwrap();
            storage.log.log().save_vote(&vote, Box::new(drop)).unwrap();
            drop(storage);
            if lost == LOG {
                fs::remove_dir_all(dir.join(LOG)).unwrap();
                // A crash interrupted the first attempt.
                fs::create_dir_all(dir.join("log.unfinished").join("next")).unwrap();
            } else {
                ["vote.0", "vote.1"].iter().for_each(|name| fs::write(dir.join(LOG).join(name), "").unwrap());
            }
            let storage = start(&dir).await.unwrap();
            assert_eq!(storage.log.log().vote().unwrap().as_deref(), Some(&*vote), "{lost}");
            assert!(is_running(&dir));
        }
    }

    #[tokio::test]
    async fn a_repair_leaves_the_groups_alone() {
        let place = tempfile::tempdir().unwrap();
        let (dir, _) = voter(place.path());
        let groups = || GroupStorage::open(&dir, DirectoryIdentity::reopen(&dir).unwrap().uid(), 0).unwrap();
        groups().log.create(7, b"").unwrap();
        drop(start(&dir).await.unwrap());
        fs::write(dir.join(LOG).join("log-0000000000000001.seg"), "damaged").unwrap();
        drop(start(&dir).await.unwrap());
        assert!(is_running(&dir));
        assert_eq!(groups().log.groups().len(), 1);
    }

    #[tokio::test]
    async fn a_removed_log_is_not_repaired_with_an_outdated_vote_or_without_others() {
        let place = tempfile::tempdir().unwrap();
        let (dir, _) = voter(place.path());
        drop(start(&dir).await.unwrap());
        let [log, found, vote] = [LOG, "parts", "vote"].map(|name| dir.join(name));
        let before = [&found, &vote].map(|file| fs::read(file).unwrap());
        let refuses = async || {
            let away = place.path().join("away");
            fs::rename(&log, &away).unwrap();
            let error = start(&dir).await.err().unwrap();
            assert!(matches!(&error, StartError::PartMissing { part, .. } if *part == log), "{error}");
            assert!(!log.exists() && !is_running(&dir), "nothing was changed");
            fs::rename(&away, &log).unwrap();
        };
        // Versions that do not know these files leave them as they are.
        drop(start(&dir).await.unwrap());
        for (file, content) in [&found, &vote].into_iter().zip(&before) {
            fs::write(file, content).unwrap();
            refuses().await;
            drop(start(&dir).await.unwrap());
        }
        // The vote cannot be written.
        fs::remove_file(&vote).unwrap();
        std::os::unix::fs::symlink(place.path().join("no folder/vote"), &vote).unwrap();
        drop(start(&dir).await.unwrap());
        assert!(fs::symlink_metadata(&vote).is_err());
        refuses().await;
        drop(start(&dir).await.unwrap());
        fs::write(dir.join(VOTERS_FILE), "").unwrap();
        refuses().await;
    }
}
