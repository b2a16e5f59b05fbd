//! Recovery of a cluster that has lost the majority of its voters permanently.
//!
//! It applies the whole log of one stopped survivor, and makes that node the only member of a new cluster. Entries that are not known to be
//! committed are applied too, because the lost leader may have acknowledged them. The new log and state are written beside the old ones,
//! and then replace them (`storage/replace.rs`), so the call can be repeated after a crash.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate::sessions::Sessions;
use thiserror::Error;

use crate::api::error::{StartError, StopReason};
use crate::api::member::{ClusterId, Member, NodeId};
use crate::api::status::LogPosition;
use crate::offline::inspect::{Stopped, Survivor};
use crate::offline::rejoin::recovered_id;
use crate::offline::restore::{begin_new_log, position_beyond};
use crate::state::application::disk_state_machine::{DiskStateMachine, Failed};
use crate::state::application::erased::ApplicationState;
use crate::state::application::state_machine::StateMachine;
use crate::state::application::store::{StoreOpener, UntypedStoreOpener};
use crate::state::checks::command_types::{CommandTypes, ProgramCommands};
use crate::state::records::raft_types::{AppliedPosition, LogId, NodeConfig};
use crate::state::replicated::ReplicatedState;
use crate::state::replicated::apply::BATCH_ENTRIES_MAX;
use crate::state::replicated::stores::{Prepared, StoreLocation};
use crate::storage::identity::DirectoryIdentity;
use crate::storage::log::{create_log, encoded_vote, write_snapshot};
use crate::storage::replace::{self, DirectoryPart, Recovered, Recovery};
use crate::storage::state_folders::{self, StateFolders};
use crate::storage::{folders, join_file, log_only, ownership};
use quorate_host::{Host, HostDirectory};

/// The parts that a recovery replaces.
pub(super) const PARTS: [DirectoryPart; 2] = [DirectoryPart::Snapshots, DirectoryPart::Log];

/// Why a node was not recovered. Its data is unchanged, or the next call completes the change.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// Acknowledged writes may be lost, because the node lacks entries that others have, or that it knows to be committed.
    #[error(
        "{} lacks {lacking} log entries, which may be committed; {advice}, or accept the loss (--lose-entries {lacking})",
        dir.display()
    )]
    NotNewest {
        /// The data directory.
        dir: PathBuf,
        /// Number of missing entries.
        lacking: u64,
        /// What to do instead.
        advice: String,
    },
    /// The node had not repaired its damaged data yet. It may lack any number of committed entries.
    #[error(
        "the data in {} was damaged, and may lack any number of committed entries; recover another survivor or restore a backup. If there is a snapshot, you can accept the loss (--lose-entries N, with N above 0)",
        dir.display()
    )]
    Damaged {
        /// The data directory.
        dir: PathBuf,
    },
    /// A survivor belongs to another cluster, or to none.
    #[error("node {id} does not belong to the cluster; give the data directories of one cluster")]
    OtherCluster {
        /// The node.
        id: NodeId,
    },
    /// The data directory cannot be read or written. Recovery can be repeated.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The node has not received any log entry: it belongs to no cluster, or had only just joined one.
    #[error("{} holds no log yet, so there is nothing to recover; recover another survivor, or restore a backup", dir.display())]
    NoLog {
        /// The data directory.
        dir: PathBuf,
    },
    /// The state machine cannot read the snapshot or apply a log entry. The data is probably that of another application.
    #[error(
        "this program cannot use the data in {}: {cause}; nothing was changed. Recover it with the program that wrote it",
        dir.display()
    )]
    OtherProgram {
        /// The data directory.
        dir: PathBuf,
        /// What cannot be read or applied.
        cause: String,
    },
    /// The cluster that a survivor should [rejoin](crate::fleet::rejoin) was not recovered from that of the survivor.
    #[error(
        "{} does not belong to the cluster from which this one was recovered; nothing was changed. Check the directory, and copy the values that the recovery has returned. After several recoveries, give those of each in turn",
        dir.display()
    )]
    OtherRecovery {
        /// The data directory.
        dir: PathBuf,
    },
    /// A survivor that should [rejoin](crate::fleet::rejoin) has a newer catalog than the recovered node.
    #[error(
        "{} has seen {lacking} or more log entries that the recovered cluster lacks, such as new groups or moves; nothing was changed. Recover this node instead, or accept the loss (--lose-entries {lacking}): it then saves the replicas that these have placed on it in a file",
        dir.display()
    )]
    Newer {
        /// The data directory.
        dir: PathBuf,
        /// Minimum number of entries that would be lost.
        lacking: u64,
    },
}

impl RecoverError {
    /// Converts an error of applying the log, or of the disk. The advice in the reasons for a stop is for a node that runs.
    fn of(dir: &Path, error: &io::Error) -> Self {
        let cause = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(StopReason::CannotApply { entry, cause }) => format!("log entry {entry}: {cause}"),
            Some(StopReason::TooOld { index, version, reads }) => {
                format!(
                    "log entry {index} has version {version}, and this program reads up to version {reads}"
                )
            }
            _ => return StartError::io("recover", dir, error).into(),
        };
        Self::OtherProgram { dir: dir.to_owned(), cause }
    }
}

/// Makes a stopped node the only member of a new cluster, with everything in its log. For a cluster whose majority is
/// lost permanently.
///
/// Choose the survivor with the newest log: [`inspect`](crate::recovery::inspect) all of them, and pass the results as `others`. The
/// call fails if `dir` is known to lack more than `lose_entries` entries, from `others` or from its own commit index.
///
/// The new cluster has an id of its own, so members of the old one that come back are rejected, and the two never mix. Let
/// new nodes join, with empty directories. `machine` is the state before any command. Log indexes continue after a gap, as
/// after a [`restore`](crate::recovery::restore).
///
/// Blocks while it reads the log and writes a snapshot. If the process is killed or the disk is full, call this again: the
/// directory is as before, or the call completes the change. If an earlier call succeeded and the node was not started
/// since, the result is the same.
///
/// # Errors
///
/// [`RecoverError`].
pub fn recover<S: StateMachine>(
    dir: impl AsRef<Path>,
    others: &[Survivor],
    lose_entries: u64,
    machine: S,
) -> Result<Recovered, RecoverError> {
    let dir = dir.as_ref();
    ownership::check(dir)?;
    log_only::refuse(dir)?;
    check_commands::<S>(dir)?;
    state_folders::refuse(dir)?;
    let stopped = Stopped::open(dir)?;
    if let Some(result) = earlier(dir, &stopped, others) {
        return Ok(result);
    }
    let (identity, recovery) = prepare(dir, stopped, others, lose_entries, machine)?;
    let result = recovery.result.clone();
    identity.replace(PARTS.to_vec(), Some(recovery))?;
    Ok(result)
}

/// As [`recover`], for a node that is [started on disk](crate::Builder::start_on_disk) with the same `open`.
///
/// Copies the state, so that a crash or an error leaves the directory as it was. There must be space for two more copies until the
/// call returns, and for one more until the node is started.
///
/// # Errors
///
/// [`RecoverError`].
pub fn recover_on_disk<S: DiskStateMachine>(
    dir: impl AsRef<Path>,
    others: &[Survivor],
    lose_entries: u64,
    open: impl Fn(&Path) -> Result<S, Failed> + Send + Sync + 'static,
) -> Result<Recovered, RecoverError> {
    ownership::check(dir.as_ref())?;
    let types = check_commands::<crate::state::application::disk_state_machine::Disk<S>>(dir.as_ref())?;
    recover_state(dir.as_ref(), others, lose_entries, StoreOpener::new(open), Some(types))
}

/// A recovery applies the log, and then replaces it. So it would make the result of a misread command permanent.
fn check_commands<S: StateMachine>(dir: &Path) -> Result<Arc<CommandTypes>, RecoverError> {
    let program = ProgramCommands::of::<S>(false, None);
    match program.check(dir) {
        Err(StartError::Stopped(StopReason::IncompatibleCommands { cause, .. })) => {
            Err(RecoverError::OtherProgram { dir: dir.to_owned(), cause })
        }
        checked => Ok(program.offline(checked?)),
    }
}

fn recover_state(
    dir: &Path,
    others: &[Survivor],
    lose_entries: u64,
    opener: Arc<dyn UntypedStoreOpener>,
    types: Option<Arc<CommandTypes>>,
) -> Result<Recovered, RecoverError> {
    log_only::refuse(dir)?;
    let stopped = Stopped::open(dir)?;
    if let Some(result) = earlier(dir, &stopped, others) {
        return Ok(result);
    }
    let (identity, recovery) = prepare_state(dir, stopped, others, lose_entries, opener, types)?;
    let result = recovery.result.clone();
    identity.replace(vec![DirectoryPart::Log], Some(recovery))?;
    Ok(result)
}

/// Writes the new log and the new snapshot beside the present ones.
fn prepare<S: StateMachine>(
    dir: &Path,
    mut stopped: Stopped,
    others: &[Survivor],
    lose_entries: u64,
    machine: S,
) -> Result<(DirectoryIdentity, Recovery), RecoverError> {
    let plan = RecoveryPlan::of(dir, &stopped, others, lose_entries)?;
    let state = ApplicationState::new(machine);
    let replicated = ReplicatedState::new(state.clone());
    replicated.set_command_types(check_commands::<S>(dir)?);
    replay(dir, &mut stopped, &replicated, u64::MAX)?;
    let last = begin_new_log(&state, &replicated, plan.id, plan.member.clone(), plan.end)?;
    let identity = close(stopped).and_then(|identity| {
        write_snapshot(&DirectoryPart::Snapshots.next(dir)?, &*replicated.application, || {
            replicated.freeze()
        })?;
        // A node may apply an entry before it has stored it, so a fleet's recovered catalog may lack a replica that is here. This marker
        // makes the next start save such a replica in a file before it deletes it, unless other replicas have its entries.
        join_file::begin_return(dir)?;
        write_log(dir, Some(last), &identity)?;
        Ok(identity)
    });
    let identity = identity.map_err(|error| RecoverError::of(dir, &error))?;
    Ok((identity, plan.recovery(last)))
}

/// For a state on disk: writes the new log, and a copy of the state with everything in the log, beside the present ones.
fn prepare_state(
    dir: &Path,
    mut stopped: Stopped,
    others: &[Survivor],
    lose_entries: u64,
    opener: Arc<dyn UntypedStoreOpener>,
    types: Option<Arc<CommandTypes>>,
) -> Result<(DirectoryIdentity, Recovery), RecoverError> {
    let plan = RecoveryPlan::of(dir, &stopped, others, lose_entries)?;
    let (last, position) = position_beyond(plan.id, plan.member.clone(), plan.end)?;
    let folders = Arc::new(StateFolders::of(dir));
    let place = StoreLocation { opener, folders: folders.clone(), owner: stopped.identity.uid() };
    let copied = copy_state(&place, &stopped).and_then(|copy| {
        let (on_disk, replicated) = ReplicatedState::on_disk(place, copy);
        types.into_iter().for_each(|types| replicated.set_command_types(types));
        let applied = replicated.position().applied;
        let first = applied.map_or(0, |applied| applied.index.saturating_add(1));
        let mut batch = Vec::new();
        stopped.for_each_entry(first, |entry| {
            batch.push((entry, false));
            if batch.len() < BATCH_ENTRIES_MAX {
                return Ok(());
            }
            on_disk.transact(&replicated, &std::mem::take(&mut batch), Duration::MAX).map(drop)
        })?;
        on_disk.transact(&replicated, &batch, Duration::MAX)?;
        let position = position.with_extras(replicated.position().extras.continued());
        on_disk.store.restart(&position, last.index, |folder, note| folders.mark_recovered(folder, note))
    });
    let identity = copied.and_then(|()| close(stopped)).and_then(|identity| {
        write_log(dir, Some(last), &identity)?;
        Ok(identity)
    });
    let identity = identity.map_err(|error| RecoverError::of(dir, &error))?;
    Ok((identity, plan.recovery(last)))
}

/// Copies the present state, or reads it from the newest snapshot.
fn copy_state(place: &StoreLocation, stopped: &Stopped) -> io::Result<Prepared<NodeConfig>> {
    let present = place.open::<NodeConfig>()?;
    let newest = stopped.snapshots.newest();
    if let Some(state) = present
        && newest.as_ref().is_none_or(|newest| newest.position.applied <= state.position().applied)
    {
        let (_, replicated) = ReplicatedState::on_disk(place.clone(), state);
        return place.read(&mut stopped.snapshots.write_unnamed(replicated.freeze())?.read());
    }
    match newest {
        Some(newest) => place.read(&mut newest.read()),
        None => place.create(AppliedPosition::default(), Sessions::default(), |_| Ok(())),
    }
}

/// What a recovery continues.
struct RecoveryPlan {
    id: NodeId,
    /// The only member of the new cluster.
    member: Member,
    /// The greatest term and index of the old cluster that this survivor knows.
    end: (u64, u64),
    from: Option<ClusterId>,
    last_log: LogPosition,
    /// Number of entries in the log that may not be committed.
    unconfirmed: u64,
    lost: u64,
}

impl RecoveryPlan {
    fn of(
        dir: &Path,
        stopped: &Stopped,
        others: &[Survivor],
        lose_entries: u64,
    ) -> Result<Self, RecoverError> {
        let survivor = &stopped.survivor;
        if survivor.is_damaged && (lose_entries == 0 || survivor.last_log.is_none()) {
            return Err(RecoverError::Damaged { dir: dir.to_owned() });
        }
        let (id, Some(last_log)) = (survivor.id, survivor.last_log) else {
            return Err(RecoverError::NoLog { dir: dir.to_owned() });
        };
        let lost = check(dir, survivor, others, lose_entries)?;
        // The vote may be of a later term than the log, and an entry may be committed that this log lacks.
        let committed = survivor.committed.unwrap_or_default();
        let term = last_log.term.max(survivor.vote.map_or(0, |(term, _)| term));
        // The last membership may lack this node, for example if it was still joining. An empty address will do: a sole voter elects
        // itself, and `Joining::announce` then stores its real address.
        let known = stopped.membership.get_node(&id).cloned();
        Ok(Self {
            id,
            member: known.unwrap_or_else(|| Member::new(stopped.identity.uid(), "")),
            end: (term, last_log.index.max(committed)),
            from: survivor.cluster_id,
            last_log,
            unconfirmed: last_log.index.saturating_sub(committed),
            lost,
        })
    }

    /// The recovery whose log begins after `last`.
    fn recovery(self, last: LogId) -> Recovery {
        let Self { id, from, last_log, unconfirmed, lost, .. } = self;
        let cluster_id = recovered_id(Host::default().random_id(), from, last_log);
        Recovery {
            from,
            begins: last.index,
            result: Recovered { id, cluster_id, last_log, unconfirmed, lost },
        }
    }
}

/// Closes the old log before its files move.
pub(super) fn close(stopped: Stopped) -> io::Result<DirectoryIdentity> {
    let Stopped { identity, snapshots, log, writer, .. } = stopped;
    drop((snapshots, log));
    writer.finish()?;
    Ok(identity)
}

/// Writes an empty log beside the present one, with a vote in the term of `last`.
pub(super) fn write_log(dir: &Path, last: Option<LogId>, identity: &DirectoryIdentity) -> io::Result<()> {
    let log = DirectoryPart::Log.next(dir)?;
    create_log(HostDirectory::open(&log)?, last.map(encoded_vote).transpose()?.as_deref())?;
    folders::mark_log(&log, &identity.owner())
}

/// The result of an earlier call for this directory, if its node is still the only member: its caller may not have seen it.
fn earlier(dir: &Path, stopped: &Stopped, others: &[Survivor]) -> Option<Recovered> {
    let (Recovery { from, result, .. }, survivor) = (replace::recovery(dir)?, &stopped.survivor);
    let is_same = survivor.cluster_id == Some(result.cluster_id)
        && stopped.membership.nodes().map(|(id, _)| *id).eq([survivor.id])
        && others.iter().all(|other| other.cluster_id == from);
    is_same.then_some(result)
}

/// Returns the number of entries that would be lost, unless there are too many.
fn check(
    dir: &Path,
    survivor: &Survivor,
    others: &[Survivor],
    lose_entries: u64,
) -> Result<u64, RecoverError> {
    if let Some(other) = others.iter().find(|other| other.cluster_id != survivor.cluster_id) {
        return Err(RecoverError::OtherCluster { id: other.id });
    }
    let newest =
        others.iter().max_by_key(|other| other.last_log).filter(|other| other.last_log > survivor.last_log);
    let last = survivor.last_log.map_or(0, |last| last.index);
    let missing_committed = survivor.committed.unwrap_or_default().saturating_sub(last);
    let lacking = newest.map_or(0, |newest| survivor.lacks(newest)).max(missing_committed);
    if lacking <= lose_entries {
        return Ok(lacking);
    }
    let advice = match newest {
        Some(newest) => format!("recover node {}, which has the newest log", newest.id),
        None => "recover another survivor".to_owned(),
    };
    Err(RecoverError::NotNewest { dir: dir.to_owned(), lacking, advice })
}

/// Applies the newest snapshot, and the later entries up to the index `last`.
pub(super) fn replay(
    dir: &Path,
    stopped: &mut Stopped,
    replicated: &ReplicatedState,
    last: u64,
) -> Result<(), RecoverError> {
    let mut first = 0;
    if let Some(newest) = stopped.snapshots.newest() {
        replicated.install(newest.position.applied, &mut newest.read()).map_err(|error| {
            RecoverError::OtherProgram {
                dir: dir.to_owned(),
                cause: format!("the snapshot cannot be read: {error}"),
            }
        })?;
        first = newest.position.applied.map_or(0, |applied| applied.index.saturating_add(1));
    }
    let applied = stopped.for_each_entry(first, |entry| match entry.log_id.index <= last {
        true => replicated.apply(entry, false).map(drop),
        false => Ok(()),
    });
    applied.map_err(|error| RecoverError::of(dir, &error))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::membership::create_cluster;
    use crate::recovery::inspect;
    use crate::storage::groups_folder::GroupStorage;
    use crate::test_group::Sum;

    /// The directories of two voters with the state 7, and one more directory.
    fn survivors(place: &Path) -> (PathBuf, Survivor, PathBuf) {
        let created = place.join("created");
        create_cluster(&created, &[(1, "host:1"), (2, "host:2")].into(), 7u64, 5).unwrap();
        (created.join("node-1"), inspect(created.join("node-2")).unwrap(), place.join("states"))
    }

    /// Checks that a directory belongs to a node alone, with everything.
    fn check_recovered(dir: &Path, result: &Recovered) {
        let mut stopped = Stopped::open(dir).unwrap();
        let Survivor { cluster_id, voters, last_log, .. } = stopped.survivor.clone();
        assert_eq!((cluster_id, voters.len()), (Some(result.cluster_id), 1));
        assert!(last_log.unwrap().index > 1_000_000_000);
        let state = ApplicationState::new(0u64);
        replay(dir, &mut stopped, &ReplicatedState::new(state.clone()), u64::MAX).unwrap();
        assert_eq!(*state.read(), 7);
        for part in ["log", "snapshots"] {
            let folders =
                fs::read_dir(dir.join(part)).unwrap().filter(|entry| entry.as_ref().unwrap().path().is_dir());
            assert_eq!(folders.count(), 0, "nothing is left over");
        }
    }

    #[test]
    fn a_recovery_that_was_interrupted_anywhere_is_completed_by_the_same_call() {
        let place = tempfile::tempdir().unwrap();
        let (dir, other, states) = survivors(place.path());
        let others = [other];
        let (identity, recovery) = prepare(&dir, Stopped::open(&dir).unwrap(), &others, 0, 0u64).unwrap();
        let states = replace::interrupted(&dir, &PARTS, Some(&recovery), &states);
        assert!(states.len() > 10, "{}", states.len());
        for (at, state) in states.iter().enumerate() {
            let result = recover(state, &others, 0, 0u64).unwrap();
            // The first state was not decided.
            assert_eq!(result == recovery.result, at > 0, "{at}");
            check_recovered(state, &result);
            assert_eq!(recover(state, &others, 0, 0u64).unwrap(), result, "{at}");
        }
        drop(identity);
    }

    /// The first directory has its state in a snapshot, and the second one on disk.
    #[test]
    fn a_recovery_on_disk_that_was_interrupted_anywhere_is_completed_by_the_same_call() {
        let place = tempfile::tempdir().unwrap();
        let (mut dir, other, states) = survivors(place.path());
        let mut others = vec![other];
        for round in ["snapshot", "disk"] {
            let stopped = Stopped::open(&dir).unwrap();
            let (identity, recovery) =
                prepare_state(&dir, stopped, &others, 0, StoreOpener::new(Sum::open), None).unwrap();
            let states =
                replace::interrupted(&dir, &[DirectoryPart::Log], Some(&recovery), &states.join(round));
            assert!(states.len() > 5, "{}", states.len());
            for (at, state) in states.iter().enumerate() {
                let result = recover_on_disk(state, &others, 0, Sum::open).unwrap();
                assert_eq!(result == recovery.result, at > 0, "{at}");
                assert_eq!(inspect(state).unwrap().cluster_id, Some(result.cluster_id));
                let sums = StoreOpener::new(Sum::open);
                let folders = Arc::new(StateFolders::of(state));
                let place = StoreLocation { opener: sums.clone(), folders, owner: identity.uid() };
                let (_, replicated) =
                    ReplicatedState::on_disk(place.clone(), place.open::<NodeConfig>().unwrap().unwrap());
                assert!(replicated.applied().unwrap() > 1_000_000_000);
                assert_eq!(sums.shown().unwrap().read().view().unwrap(), 7);
            }
            drop(identity);
            (dir, others) = (states.last().unwrap().clone(), Vec::new());
        }
    }

    #[test]
    fn a_recovery_leaves_the_groups_alone() {
        let place = tempfile::tempdir().unwrap();
        let (dir, other, _) = survivors(place.path());
        let groups = || GroupStorage::open(&dir, DirectoryIdentity::reopen(&dir).unwrap().uid(), 0).unwrap();
        groups().log.create(7, b"").unwrap();
        check_recovered(&dir, &recover(&dir, &[other], 0, 0u64).unwrap());
        assert_eq!(groups().log.groups().len(), 1);
    }

    #[test]
    fn a_recovery_that_cannot_write_changes_nothing() {
        let place = tempfile::tempdir().unwrap();
        let (dir, other, _) = survivors(place.path());
        let before = inspect(&dir).unwrap();
        for part in ["snapshots", "log"] {
            // No folder can be created here.
            let obstacle = dir.join(part).join("next");
            fs::write(&obstacle, "").unwrap();
            recover(&dir, std::slice::from_ref(&other), 0, 0u64).unwrap_err();
            fs::remove_file(obstacle).unwrap();
            assert_eq!(inspect(&dir).unwrap(), before);
        }
        let result = recover(&dir, &[other], 0, 0u64).unwrap();
        check_recovered(&dir, &result);
    }
}
