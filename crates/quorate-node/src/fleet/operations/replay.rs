//! The offline [replay](crate::offline::replay) for a fleet: applies the committed entries of the catalog and of each replica of a stopped
//! node again, and compares the results with those that the node had computed, where it has left a checkpoint.

use std::path::Path;
use std::sync::Arc;

use quorate_host::{fs, read_only};
use quorate_log::shared::StoredGroup;

use crate::fleet::model::catalog::CatalogMachine;
use crate::fleet::model::entry::{DAMAGED, Label};
use crate::fleet::model::types::{GroupId, Limits};
use crate::fleet::runtime::context::APPEND_BYTES_MAX;
use crate::fleet::store::replica_state::{NewState, ReplicaState};
use crate::offline::inspect::Stopped;
use crate::offline::replay::{Replay, ReplayError, ReplayTrial, check_commands, replay_in_memory};
use crate::state::application::erased::ApplicationState;
use crate::state::application::error::StateError;
use crate::state::application::state_machine::StateMachine;
use crate::state::checks::audit::Checkpoint;
use crate::state::replicated::ReplicatedState;
use crate::storage::audit_files::CHECKSUMS;
use crate::storage::folders::GROUPS;
use crate::storage::groups_folder::GroupStorage;
use crate::storage::ownership;
use crate::storage::state_folders::STATE;

/// As [`replay`](crate::divergence::replay), for a node of a fleet. Returns the result for the catalog, and then one for each replica. Blocks.
///
/// Holds one state at a time. Only reads: a damaged shared log is salvaged in memory.
///
/// # Errors
///
/// [`ReplayError`]. Groups [on disk](crate::fleet::Fleet::start_on_disk) are refused.
pub fn replay<S: StateMachine>(
    dir: impl AsRef<Path>,
    new_state: impl Fn(GroupId) -> S + Send + Sync + 'static,
) -> Result<Vec<Replay>, ReplayError> {
    read_only::run(|| replay_all(dir.as_ref(), new_state))
}

fn replay_all<S: StateMachine>(
    dir: &Path,
    new_state: impl Fn(GroupId) -> S + Send + Sync + 'static,
) -> Result<Vec<Replay>, ReplayError> {
    ownership::check(dir)?;
    if fs::exists(dir.join(GROUPS).join(STATE)) {
        return Err(ReplayError::GroupsOnDisk);
    }
    let types = check_commands::<S>(dir, true)?;
    let mut stopped = Stopped::open(dir)?;
    if !fs::is_dir(dir.join(GROUPS)) {
        return Err(ReplayError::failed(format!(
            "{} holds no groups; give the whole directory of a node of a fleet",
            dir.display()
        )));
    }
    let catalog: Arc<ReplicatedState> =
        ReplicatedState::new(ApplicationState::new(CatalogMachine::<S>::default()));
    let mut replays = vec![replay_in_memory(dir, &mut stopped, &catalog)?];
    let new_state = NewState::in_memory(new_state);
    let mut checkpoints = CHECKSUMS.read(dir, stopped.survivor.cluster_id);
    let storage = GroupStorage::open(dir, stopped.identity.uid(), Limits::default().log_bytes)
        .map_err(ReplayError::failed)?;
    for stored in storage.log.groups() {
        let label = Label::decode(&stored.label).map_err(|cause| {
            ReplayError::failed(format!("a replica cannot be read: {cause}; use another member"))
        })?;
        let failed = |cause: String| ReplayError::failed(format!("group {}: {cause}", label.group));
        let state = ReplicaState::new(&new_state, label.group, label.initial_members.clone())
            .map_err(|error| failed(error.to_string()))?
            .with_command_types(Some(types.clone()));
        let replay = match replay_replica(&storage, &stored, &state, checkpoints.remove(&stored.key)) {
            Ok(trial) => trial.finish(Some(label.group)).map_err(failed)?,
            // The other replicas still get their results.
            Err(error) if error.is_damage() => Replay::impossible(
                Some(label.group),
                format!("the replica is damaged ({error}); use another member"),
            ),
            Err(error) => return Err(failed(error.to_string())),
        };
        replays.push(replay);
    }
    replays.sort_by_key(|replay| replay.group);
    Ok(replays)
}

/// Installs the snapshot of a replica in an empty `state`, and applies its committed entries.
fn replay_replica<'a>(
    storage: &GroupStorage,
    stored: &StoredGroup,
    state: &'a ReplicaState,
    checkpoint: Option<Checkpoint>,
) -> Result<ReplayTrial<'a>, StateError> {
    let lost_entries = || StateError::damaged("its log lacks entries");
    if let Some(snapshot) = storage.snapshots.reader(stored.key)? {
        state.install_file(snapshot)?;
    }

    let mut trial = ReplayTrial::begin(state, checkpoint);
    let committed = trial.entries(stored.committed);
    let (mut next, end) = (committed.start, committed.end.min(stored.end));
    if stored.vote.as_deref() == Some(DAMAGED) || next < stored.first {
        return Err(lost_entries());
    }
    while next < end {
        let entries = storage.log.read(stored.key, next..end, APPEND_BYTES_MAX)?;
        if entries.is_empty() {
            return Err(lost_entries());
        }
        for entry in entries {
            if entry == DAMAGED {
                return Err(lost_entries());
            }
            state.apply(&[entry], &mut Vec::new())?;
            trial.applied();
            next += 1;
        }
    }
    Ok(trial)
}
