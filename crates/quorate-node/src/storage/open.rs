//! Opens the log, the snapshots and the state of a data directory. If they are damaged, begins to
//! [repair](crate::storage::quarantine) them.
//!
//! This is the step "Storage" of a start, after the identity is locked. Damaged data is set aside only if another voter should have a copy:
//! any voter for the log, and one with a state for the snapshots and the state. Otherwise the start fails. The local file `voters` decides
//! that; no member is asked.

use std::io;
use std::path::Path;
use std::sync::Arc;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::sessions::Sessions;
use quorate::storage::{LogState, RaftLogStorage as _};
use quorate_log::{LogError, LogStore, read_vote};

use crate::api::builder::Builder;
use crate::api::error::{StartError, is_lack_of_space};
use crate::api::member::ClusterId;
use crate::atomic_files::replace_file;
use crate::state::records::old_formats::EntryCodec;
use crate::state::records::raft_types::{AppliedPosition, LogId, NodeConfig};
use crate::state::replicated::ReplicatedState;
use crate::state::replicated::backing::StoreFactory;
use crate::state::replicated::snapshots::NodeSnapshots;
use crate::state::replicated::stores::{Prepared, StoreLocation};
use crate::storage::folders::{self, LOG, SNAPSHOTS};
use crate::storage::identity::DirectoryIdentity;
use crate::storage::log::{at_once, create_log, log_options, refusal, unusable, unwritten};
use crate::storage::quarantine::REPAIR_FILE;
use crate::storage::replace::{self, DirectoryPart};
use crate::storage::space::{NodeFolders, Space};
use crate::storage::spool::Spool;
use crate::storage::state_folders::{self, STATE, StateFolders};
use crate::storage::{conversion, log_only, quarantine, vote_copy};
use quorate_host::HostDirectory;

/// The open log, snapshots and state.
pub(crate) struct NodeStorage {
    /// Holds nothing yet, unless it is on disk.
    pub(crate) replicated: Arc<ReplicatedState>,
    pub(crate) log: LogStore<NodeConfig, EntryCodec, HostDirectory>,
    pub(crate) snapshots: Arc<NodeSnapshots>,
    pub(crate) space: Arc<Space>,
    /// Whether no other voter was known when the node ran last.
    pub(crate) is_only_voter: bool,
    /// Whether the state is on disk for the first time, until its [`conversion`] ends.
    pub(crate) is_converting: bool,
}

impl NodeStorage {
    /// Opens or creates the log and the snapshots. Reads and checks the log and the newest snapshot.
    ///
    /// If they are damaged, and other voters should have the data, begins to [repair](crate::repair) them.
    pub(crate) async fn open(
        options: Builder,
        identity: Arc<DirectoryIdentity>,
        machines: StoreFactory,
    ) -> Result<Self, StartError> {
        let opened = TokioRuntime::spawn_blocking(move || {
            let storage = Self::open_or_repair(&options, &identity, &machines)?;
            let dir = &options.data_dir;
            vote_copy::keep(dir, &identity.owner(), storage.log.log())
                .map_err(|error| unwritten(dir, &error))?;
            if let Err(error) = identity.mark_parts().and_then(|()| replace::forget_recovery(dir)) {
                tracing::warn!(dir = %dir.display(), %error, "cannot mark the log as that of this start");
            }
            Ok(storage)
        });
        opened.await.unwrap_or_else(|error| Err(unusable(&error)))
    }

    /// The position of the newest state that is stored; `None` if there is none.
    pub(crate) fn position(&self) -> Option<AppliedPosition> {
        let present = Some(self.replicated.position()).filter(|position| position.applied.is_some());
        let newest = self.snapshots.newest().map(|newest| newest.position);
        present.into_iter().chain(newest).max_by_key(|position| position.applied)
    }

    fn open_or_repair(
        options: &Builder,
        identity: &DirectoryIdentity,
        machines: &StoreFactory,
    ) -> Result<Self, StartError> {
        let dir = &options.data_dir;
        let failure = match Self::open_parts(options, identity, machines) {
            Err(failure) if failure.is_damage && failure.others_have_copy(dir) => failure,
            opened => {
                let storage = opened.map_err(StartError::from)?;
                return storage.check_identity(dir, identity).map(|()| storage);
            }
        };

        // A log-only node also gives up intact snapshots. They hold no state, so with them it would acknowledge entries that it has lost.
        let is_log_only = log_only::is_log_only(dir).map_err(|error| unusable(&error))?;
        let are_snapshots = failure.are_snapshots || is_log_only;
        let is_state = failure.is_state;
        let cause = StartError::from(failure).to_string();
        tracing::error!(%cause, "the data is damaged; fetching it again from the other members");

        // The log goes even if only the state or the snapshots are lost. It may be purged, and the library cannot start with a gap between
        // the state and the log. With an empty log, ordinary replication refills both.
        set_aside(dir, identity, &cause, are_snapshots)?;
        if is_state {
            StateFolders::of(dir).set_aside().map_err(|error| unwritten(dir, &error))?;
        }
        Self::open_parts(options, identity, machines).map_err(StartError::from)
    }

    /// Checks that the log has no history if the node belongs to no cluster. Otherwise, the identity is not that of the log,
    /// and the node could bootstrap a second cluster.
    fn check_identity(&self, dir: &Path, identity: &DirectoryIdentity) -> Result<(), StartError> {
        let bounds = self.log.log().bounds().map_err(|error| unusable(&error))?;
        if identity.cluster_id().is_some() || (bounds.entries.is_none() && bounds.purged.is_none()) {
            return Ok(());
        }
        let cause = "it belongs to no cluster, and the log has entries of one".to_owned();
        Err(StartError::CorruptIdentity { file: dir.join("identity"), cause })
    }

    fn open_parts(
        options: &Builder,
        identity: &DirectoryIdentity,
        machines: &StoreFactory,
    ) -> Result<Self, OpenFailure> {
        let dir = &options.data_dir;
        let snapshot_folder = open_folder(&dir.join(SNAPSHOTS))?;
        let snapshots = open_snapshots(dir, &snapshot_folder)?;
        let log_folder = open_folder(&dir.join(LOG))?;
        let mut log = open_log(options, &log_folder)?;
        let bounds = at_once(log.get_log_state()).map_err(|error| OpenFailure::other(unusable(&error)))?;

        let mut is_converting = false;
        let replicated = match machines {
            StoreFactory::Memory(application) => {
                check_snapshot_files(dir, &snapshots, bounds.last_purged_log_id)?;
                ReplicatedState::new(application.clone())
            }
            StoreFactory::LogOnly { command_version } => {
                check_snapshot_files(dir, &snapshots, bounds.last_purged_log_id)?;
                ReplicatedState::log_only(*command_version)
            }
            StoreFactory::Disk(opener) => {
                let converted_cluster = identity.cluster_id().filter(|_| state_folders::refuse(dir).is_ok());
                is_converting = converted_cluster.is_some();
                let folders = Arc::new(StateFolders::of(dir));
                let location = StoreLocation { opener: opener.clone(), folders, owner: identity.uid() };
                open_on_disk(dir, location, &snapshots, &bounds, converted_cluster)?
            }
        };

        log.log().reuse_segments();
        let reached = log.log().clone();
        let reaches = move |index| {
            reached.bounds().is_ok_and(|bounds| bounds.purged.is_none_or(|(purged, _)| purged <= index))
        };
        let states = replicated.backing.is_on_disk().then(|| open_folder(&dir.join(STATE))).transpose()?;
        let snapshots = snapshots.of(&replicated, reaches);

        let folders = NodeFolders { log: log_folder, snapshots: snapshot_folder, states };
        let (space, snapshots) =
            Space::new(log.log().clone(), folders, snapshots, replicated.application.clone(), options);
        replicated.application.set_scratch(Spool::with_disk(Arc::downgrade(&snapshots)).scratch());

        let is_only_voter = quarantine::others(&options.data_dir).is_some_and(|others| others.is_empty());
        Ok(Self { replicated, log, snapshots, space: Arc::new(space), is_only_voter, is_converting })
    }
}

fn open_folder(dir: &Path) -> Result<HostDirectory, OpenFailure> {
    HostDirectory::open(dir).map_err(|error| OpenFailure::other(StartError::io("open", dir, &error)))
}

fn open_snapshots(data_dir: &Path, folder: &HostDirectory) -> Result<NodeSnapshots, OpenFailure> {
    NodeSnapshots::open(folder.clone()).map_err(|error| match error.downcast() {
        Ok(error) => OpenFailure {
            is_log: false,
            are_snapshots: true,
            ..OpenFailure::of(error, &data_dir.join(SNAPSHOTS))
        },
        Err(error) => OpenFailure::other(unusable(&error)),
    })
}

/// Reads and checks the whole log, and starts its writer.
fn open_log(
    options: &Builder,
    folder: &HostDirectory,
) -> Result<LogStore<NodeConfig, EntryCodec, HostDirectory>, OpenFailure> {
    let dir = options.data_dir.join(LOG);
    let opened = LogStore::stepped(folder.clone(), log_options(folder, options.limits.command_bytes as u64));
    let (mut log, writer) = opened.map_err(|error| OpenFailure::of(error, &dir))?;

    let runner =
        folder.run(writer).map_err(|error| OpenFailure::other(StartError::io("open", &dir, &error)))?;
    log.set_runner(runner);
    report_cut(log.report());
    Ok(log)
}

/// Opens a state on disk, and checks that the log continues it. `converted_cluster` is set if the state has been in memory so far.
fn open_on_disk(
    data_dir: &Path,
    location: StoreLocation,
    snapshots: &NodeSnapshots,
    log: &LogState<NodeConfig>,
    converted_cluster: Option<ClusterId>,
) -> Result<Arc<ReplicatedState>, OpenFailure> {
    let is_converting = converted_cluster.is_some();
    let store = match converted_cluster {
        Some(cluster_id) => {
            conversion::begin(data_dir, &location, snapshots, cluster_id).map_err(OpenFailure::other)?
        }
        None => open_state(data_dir, &location)?,
    };
    let applied = store.position().applied;
    let purged = log.last_purged_log_id;
    if applied < purged && snapshots.check_reach(purged.as_ref()).is_err() {
        return Err(behind(data_dir, applied, purged));
    }

    // A state on disk serves as its own snapshot. A file is needed only if it is newer.
    if !is_converting && snapshots.newest().is_some_and(|newest| newest.position.applied <= applied) {
        snapshots.clear().map_err(|error| OpenFailure::other(unusable(&error)))?;
    }
    let (_, replicated) = ReplicatedState::on_disk(location, store);

    // If the state is ahead of the log, the library purges the log up to it. As before any purge, the marker of the state must reach that
    // far. Otherwise `inspect`, which reads only the marker, would find a gap between the state and the log. A full disk does not
    // prevent a start.
    let is_ahead = !is_converting && applied > log.last_log_id;
    if is_ahead
        && let Err(error) = replicated.backing.sync(&replicated.position())
        && !is_lack_of_space(&error)
    {
        return Err(OpenFailure::other(unusable(&error)));
    }
    Ok(replicated)
}

fn report_cut(report: &quorate_log::OpenReport) {
    if let Some(cut) = &report.cut {
        tracing::warn!(
            ?cut,
            "a crash interrupted the last write to the log, which is discarded; no acknowledged entry is lost"
        );
    }
}

/// Checks that the state is in snapshot files, and that no entry is missing between the newest one and a log that begins after `purged`.
fn check_snapshot_files(
    data_dir: &Path,
    snapshots: &NodeSnapshots,
    purged: Option<LogId>,
) -> Result<(), OpenFailure> {
    state_folders::refuse(data_dir).map_err(OpenFailure::other)?;

    if let Some(purged) = purged
        && !folders::holds_snapshot(data_dir).map_err(OpenFailure::other)?
    {
        let cause = format!("holds no snapshot, and the log begins after entry {}", purged.index);
        // An empty folder may be a disk that is not mounted, so the start fails and keeps the log. But if the folder was removed,
        // `quarantine::begin_without` has begun a repair and created an empty one. Then the purged log must go too.
        let is_damage = quarantine::is_running(data_dir);
        return Err(OpenFailure {
            is_damage,
            ..OpenFailure::other(folders::missing(&data_dir.join(SNAPSHOTS), cause))
        });
    }

    let reach = snapshots.check_reach(purged.as_ref());
    reach.map_err(|error| OpenFailure { is_damage: true, ..OpenFailure::other(unusable(&error)) })
}

/// Opens the newest state on disk, or creates an empty one.
fn open_state(data_dir: &Path, location: &StoreLocation) -> Result<Prepared<NodeConfig>, OpenFailure> {
    match location.open_or_create(Sessions::default()) {
        Ok(state) => Ok(state),
        Err(error) if is_lack_of_space(&error) => {
            Err(OpenFailure::other(unwritten(&data_dir.join(STATE), &error)))
        }
        Err(error) => {
            let is_damage = error.kind() == io::ErrorKind::InvalidData;
            let error = StartError::State { dir: data_dir.join(STATE), cause: with_remedy(&error) };
            Err(OpenFailure { is_damage, is_state: true, ..OpenFailure::other(error) })
        }
    }
}

/// Adds the remedy to the error of a state that cannot be opened.
fn with_remedy(error: &io::Error) -> String {
    // The files are intact, and need another program. Without them, the refused program would start, and serve what it can read.
    if error.kind() == io::ErrorKind::Unsupported {
        return error.to_string();
    }
    format!(
        "{error}; if it is lost, move this folder away, so that the node fetches the state from the other members, or restore a backup if \
         it was the only one"
    )
}

/// The state on disk lacks entries that the log does not hold any more.
fn behind(data_dir: &Path, applied: Option<LogId>, purged: Option<LogId>) -> OpenFailure {
    let [applied, purged] = [applied, purged].map(|last| last.map_or(0, |last| last.index));
    let cause = format!("ends at entry {applied}, and the log begins after entry {purged}");
    OpenFailure { is_damage: true, ..OpenFailure::other(folders::missing(&data_dir.join(STATE), cause)) }
}

/// Why the log, the snapshots or the state cannot be opened.
struct OpenFailure {
    error: StartError,
    /// Whether data is damaged or missing. It is repaired only if `others_have_copy` holds too.
    is_damage: bool,
    /// Whether it is the log. Log-only members have that too.
    is_log: bool,
    /// Whether no snapshot is intact.
    are_snapshots: bool,
    /// Whether the state on disk is damaged.
    is_state: bool,
}

impl OpenFailure {
    fn of(error: LogError, dir: &Path) -> Self {
        // There is a copy of the vote.
        let is_damage = error.is_damage() || matches!(error, LogError::VoteLost { .. });
        Self { error: refusal(error, dir), is_damage, is_log: true, are_snapshots: false, is_state: false }
    }

    fn other(error: StartError) -> Self {
        Self { error, is_damage: false, is_log: false, are_snapshots: false, is_state: false }
    }

    fn others_have_copy(&self, dir: &Path) -> bool {
        if self.is_log { quarantine::has_others(dir) } else { quarantine::others_hold_state(dir) }
    }
}

impl From<OpenFailure> for StartError {
    fn from(failure: OpenFailure) -> Self {
        failure.error
    }
}

/// Moves the log out of the way, even an intact one, and the snapshots too if they `are_damaged`. The new log has the same vote. Blocks.
///
/// # Errors
///
/// The vote is damaged too, or the disk fails.
fn set_aside(
    data_dir: &Path,
    identity: &DirectoryIdentity,
    cause: &str,
    are_damaged: bool,
) -> Result<(), StartError> {
    let parts = prepare(data_dir, identity, cause, are_damaged);
    identity.replace(parts.map_err(|error| unwritten(data_dir, &error))?, None)
}

/// Writes the new parts beside the damaged ones.
pub(crate) fn prepare(
    data_dir: &Path,
    identity: &DirectoryIdentity,
    cause: &str,
    are_damaged: bool,
) -> io::Result<Vec<DirectoryPart>> {
    let vote = read_vote(&HostDirectory::open(data_dir.join(LOG))?);
    let vote = vote.or_else(|error| vote_copy::read(data_dir, &identity.owner()).map_err(|_| error))?;
    // From now on, a crash leaves a node that does not vote.
    replace_file(data_dir, REPAIR_FILE, format!("{cause}\n").as_bytes())?;
    let next = DirectoryPart::Log.next(data_dir)?;
    create_log(HostDirectory::open(&next)?, vote.as_deref())?;
    folders::mark_log(&next, &identity.owner())?;
    if !are_damaged {
        return Ok(vec![DirectoryPart::Log]);
    }
    DirectoryPart::Snapshots.next(data_dir)?;
    Ok(vec![DirectoryPart::Snapshots, DirectoryPart::Log])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_that_only_needs_another_program_is_not_to_be_moved_away() {
        let advises_removal =
            |kind| with_remedy(&io::Error::new(kind, "cause")).contains("move this folder away");
        assert!(advises_removal(io::ErrorKind::InvalidData));
        assert!(!advises_removal(io::ErrorKind::Unsupported));
    }
}
