//! The replay for a state on disk. That has applied its log already, so the log is applied again to a scratch store.

use std::io;
use std::mem::take;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use quorate::sessions::Sessions;
use quorate::storage::RaftLogStorage as _;
use quorate_host::fs;

use super::{OTHER_VERSION, Replay, ReplayError, ReplayTrial, check_commands};
use crate::atomic_files::remove_all;
use crate::offline::inspect::Stopped;
use crate::state::application::digest::StateDigest;
use crate::state::application::disk_state_machine::{Disk, DiskStateMachine, Failed};
use crate::state::application::store::StoreOpener;
use crate::state::checks::audit::{ApplyObserver, Audited};
use crate::state::checks::divergences::MAIN;
use crate::state::records::raft_types::{AppliedPosition, NodeConfig};
use crate::state::replicated::ReplicatedState;
use crate::state::replicated::apply::BATCH_ENTRIES_MAX;
use crate::state::replicated::stores::{Prepared, StoreLocation};
use crate::storage::audit_files::CHECKSUMS;
use crate::storage::backup_location::BackupLocation;
use crate::storage::log::at_once;
use crate::storage::state_folders::{STATE, StateFolders, has_state_on_disk};
use crate::storage::{backup_file, log_only, ownership};

/// The folder of the scratch stores, in the data directory.
const SCRATCH: &str = "replay.tmp";

/// As [`replay`](crate::divergence::replay), for a node that is [started on disk](crate::Builder::start_on_disk) with the same `open`.
///
/// Begins with an empty state, which needs the whole log, or with a `backup` of the cluster that the log continues. The result is compared
/// with the stored state. Needs space for a second state in the folder `replay.tmp` of `dir`, which it removes at the end. So only
/// the owner of the data may call this, and the disk must be writable.
///
/// # Errors
///
/// [`ReplayError`].
pub fn replay_on_disk<S: DiskStateMachine>(
    dir: impl AsRef<Path>,
    backup: Option<BackupLocation>,
    open: impl Fn(&Path) -> Result<S, Failed> + Send + Sync + 'static,
) -> Result<Replay, ReplayError> {
    let (dir, open) = (dir.as_ref(), Arc::new(open));
    ownership::check(dir)?;
    log_only::refuse(dir)?;
    check_commands::<Disk<S>>(dir, false)?;
    let mut stopped = Stopped::open(dir)?;
    let (scratch, owner) = (dir.join(SCRATCH), stopped.identity.uid());
    // An opener keeps its last store open, so each store gets its own.
    let location = |folder: &Path| {
        let open = open.clone();
        let opener = StoreOpener::<S>::new(move |store: &Path| open(store));
        StoreLocation { opener, folders: Arc::new(StateFolders::of(folder)), owner }
    };
    remove_all(&scratch).map_err(ReplayError::failed)?;
    let replayed = replay_in_scratch(dir, &mut stopped, backup, &location);
    if let Err(error) = remove_all(&scratch) {
        tracing::warn!(folder = %scratch.display(), %error, "cannot remove the scratch stores; remove the folder");
    }
    replayed
}

fn replay_in_scratch(
    dir: &Path,
    stopped: &mut Stopped,
    backup: Option<BackupLocation>,
    location: &dyn Fn(&Path) -> StoreLocation,
) -> Result<Replay, ReplayError> {
    let impossible = |cause: String| Ok(Replay::impossible(None, cause));
    if !has_state_on_disk(dir) {
        return impossible(
            "the directory holds no state on disk; use that of a node which has run with one".to_owned(),
        );
    }
    let backup = backup.as_ref().map(backup_file::open).transpose()?;
    let info = backup.as_ref().map(|(_, _, info)| info);
    if info.is_some_and(|info| info.cluster_id.is_some() && info.cluster_id != stopped.survivor.cluster_id) {
        return Err(ReplayError::failed("the backup is of another cluster; give one of this node's cluster"));
    }
    let first = info.map_or(0, |info| info.index.saturating_add(1));
    let purged = at_once(stopped.log.get_log_state()).map_err(ReplayError::failed)?.last_purged_log_id;
    if let Some(index) = purged.map(|last| last.index).filter(|index| *index >= first) {
        return impossible(format!(
            "the log begins after index {index}; give a backup of that index or a later one (--from-backup)"
        ));
    }
    let (copy, fresh) = (dir.join(SCRATCH).join("stored"), dir.join(SCRATCH).join("replayed"));
    // A new program may migrate a store when it opens it, so it gets a copy.
    copy_folder(&dir.join(STATE), &copy.join(STATE)).map_err(ReplayError::failed)?;
    let (end, digest) = end_and_digest(location(&copy)).map_err(ReplayError::failed)?;
    remove_all(&copy).and_then(|()| fs::create_private_dir_all(&fresh)).map_err(ReplayError::failed)?;
    if first > end {
        return impossible("the backup is newer than the state of the node; give an earlier one".to_owned());
    }
    let location = location(&fresh);
    let store = match backup {
        Some((mut content, ..)) => location.read(&mut content),
        None => location.create(AppliedPosition::default(), Sessions::default(), |_| Ok(())),
    };
    store
        .and_then(|store| apply_log(dir, stopped, location, store, (end, digest)))
        .map_err(ReplayError::failed)
}

fn end_and_digest(location: StoreLocation) -> io::Result<(u64, StateDigest)> {
    let store = location
        .open::<NodeConfig>()?
        .ok_or_else(|| io::Error::other("the stored state is incomplete; use another member"))?;
    let (_, replicated) = ReplicatedState::on_disk(location, store);
    let state: &dyn Audited = &*replicated;
    Ok((state.audit().range().end, state.digest().map_err(io::Error::other)?))
}

fn apply_log(
    dir: &Path,
    stopped: &mut Stopped,
    location: StoreLocation,
    store: Prepared<NodeConfig>,
    (end, digest): (u64, StateDigest),
) -> io::Result<Replay> {
    let (on_disk, state) = ReplicatedState::on_disk(location, store);
    let commands = Arc::new(Mutex::new(Vec::<u64>::new()));
    let seen = commands.clone();
    let observer: ApplyObserver = Arc::new(move |_, at, _, _| seen.lock().push(at.index));
    state.audit().observer.get_or_init(|| observer);
    let mut trial =
        ReplayTrial::begin(&*state, CHECKSUMS.read(dir, stopped.survivor.cluster_id).remove(&MAIN));

    if trial.expected != Err(OTHER_VERSION) {
        (trial.known_end, trial.expected) = (end, Ok(digest));
    }
    let committed = trial.entries(stopped.survivor.committed.max(end.checked_sub(1)));
    let mut batch = Vec::new();
    let mut apply = |batch: Vec<_>| -> io::Result<()> {
        if !batch.is_empty() {
            on_disk.transact(&state, &batch, Duration::MAX)?;
            trial.applied_commands(take(&mut *commands.lock()));
        }
        Ok(())
    };
    stopped.for_each_entry(committed.start, |entry| {
        let index = entry.log_id.index;
        batch.extend(committed.contains(&index).then_some((entry, false)));
        if batch.len() >= BATCH_ENTRIES_MAX || index.saturating_add(1) == end {
            apply(take(&mut batch))
        } else {
            Ok(())
        }
    })?;
    apply(batch)?;
    trial.finish(None).map_err(io::Error::other)
}

fn copy_folder(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_private_dir_all(to)?;
    for entry in fs::list(from)? {
        let target = to.join(entry.name());
        if fs::is_dir(&entry.path) {
            copy_folder(&entry.path, &target)?;
        } else {
            io::copy(&mut fs::File::open(&entry.path)?, &mut fs::File::create(target)?)?;
        }
    }
    Ok(())
}
