//! Restores a backup into the data directory of a new cluster. A recovery begins its new log in the same way.
//!
//! Clients of the old cluster may have seen later log indexes and terms than those known here. Indexes serve as
//! revisions, and terms as fencing tokens, so none may be used twice. The new cluster begins far beyond both, at a random
//! distance: another cluster may continue the same state.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read};
use std::path::Path;
use std::slice;
use std::sync::Arc;

use quorate::vote::leader_id_adv::LeaderId;
use quorate::{LogId as RawLogId, Membership};

use crate::api::error::{StartError, is_lack_of_space};
use crate::api::member::{ClusterId, Member, NodeId};
use crate::api::time::Time;
use crate::state::application::disk_state_machine::{DiskStateMachine, Failed};
use crate::state::application::erased::{ApplicationState, UntypedStateMachine as _};
use crate::state::application::state_machine::StateMachine;
use crate::state::application::store::{StoreOpener, UntypedStoreOpener, read_all};
use crate::state::checks::command_types::ProgramCommands;
use crate::state::records::header::read_whole_header;
use crate::state::records::raft_types::{
    AppliedPosition, GAP_MIN, KnownMembers, LogId, NodeConfig, StoredMembership,
};
use crate::state::records::replicated_metadata::TimeAndMetadata;
use crate::state::replicated::ReplicatedState;
use crate::state::replicated::stores::StoreLocation;
use crate::storage::backup_file::{
    BackupError, BackupInfo, open, restore_time, restored_commands, time_and_date, type_record, verify_opened,
};
use crate::storage::backup_location::BackupLocation;
use crate::storage::folders::{LOG, SNAPSHOTS};
use crate::storage::join_file::record_restored;
use crate::storage::log::{create_log, encoded_vote, write_snapshot};
use crate::storage::new_directory::{self, NewDirectory};
use crate::storage::state_folders::StateFolders;
use quorate_host::fs::File;
use quorate_host::{Host, HostDirectory};

/// Limit of the random part of that distance. It separates clusters that continue the same state, for example two that
/// were restored from one backup. After hundreds of restores, indexes are still below 2^53, up to which JSON numbers are
/// exact in every language.
pub(crate) const GAP_RANDOM: u64 = 1 << 44;

/// Creates the data directory of a new cluster that begins with the state of a backup. Its only member is the node with
/// this id; start it without `bootstrap` or `join`, and let further nodes join it, with empty directories.
///
/// `dir` may be any directory in which a new node could start: a missing or empty one, a mount point, or a link.
///
/// `machine` is the state before any command. The new cluster has an id of its own, so members of the old one are
/// rejected. Log indexes continue after a gap, because clients may have seen later ones than the backup holds; see
/// [`StateMachine::restored`]. The gap is at least 10⁹, and differs each time: two clusters that are restored from one
/// backup use different indexes and terms.
///
/// `file` is a backup, or a snapshot from a data directory. Returns the id of the new cluster, and what the backup holds.
/// Blocks while it reads the file twice: once to verify it. Until the node has started, a call with the same backup restores it again.
///
/// # Errors
///
/// [`BackupError::Damaged`] if the file is damaged, incomplete, or of another application. [`BackupError::Io`] if `dir`
/// holds the data of a node, or belongs to another user. An error leaves `dir` as it was. If the process is killed, no node starts from
/// the incomplete directory; call this again.
///
/// ```
/// # use quorate_node::recovery::restore;
/// # use quorate_node::{Node, StateMachine};
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter(u64);
/// # impl StateMachine for Counter {
/// #     type Command = u64;
/// #     type Response = u64;
/// #     fn apply(&mut self, _index: u64, add: u64) -> u64 { self.0 += add; self.0 }
/// # }
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let parent = tempfile::tempdir()?;
/// # let (old, new, file) = ["old", "new", "backup"].map(|name| parent.path().join(name)).into();
/// # let node = Node::builder(1, old, "127.0.0.1:0").bootstrap().start(Counter::default()).await?;
/// # node.propose(40).await?;
/// node.backup_to(&file).await?;
/// # node.shutdown().await;
///
/// restore(&file, &new, 1, Counter::default())?;
/// let node = Node::builder(1, &new, "127.0.0.1:0").start(Counter::default()).await?;
/// assert_eq!(node.propose(2).await?, 42);
/// # Ok(())
/// # }
/// ```
pub fn restore<S: StateMachine>(
    file: impl Into<BackupLocation>,
    dir: impl AsRef<Path>,
    id: NodeId,
    machine: S,
) -> Result<(ClusterId, BackupInfo), BackupError> {
    let (file, dir) = (file.into(), dir.as_ref());
    let (state, replicated, info, meta) = load(file.name(), file.open()?, ApplicationState::new(machine))?;
    let commands = restored_commands(file.name(), &meta, &ProgramCommands::of::<S>(false, None))?;
    let last = replicated.position().applied.map_or((0, 0), |last| (last.leader_id.term, last.index));
    let new = NewDirectory::new(dir, id).for_backup(&info, &meta);
    let cluster_id = new_directory::create(slice::from_ref(&new), || {
        let failed = |error: io::Error| StartError::io("write", dir, &error);
        // The node announces its address when it starts.
        let member = Member::new(new.uid(), "");
        let last = begin_new_log(&state, &replicated, id, member, last)?;
        let log = HostDirectory::open(dir.join(LOG)).map_err(failed)?;
        // The node leads in a later term than this one.
        encoded_vote(last).and_then(|vote| create_log(log, Some(&vote))).map_err(failed)?;
        write_snapshot(&dir.join(SNAPSHOTS), &*replicated.application, || replicated.freeze())
            .map_err(failed)?;
        restore_time(&meta, dir).map_err(failed)?;
        commands.iter().try_for_each(|types| types.write(dir)).map_err(failed)?;
        record_restored(dir, info.cluster_id).map_err(failed)
    })?;
    Ok((cluster_id, info))
}

/// Reads the state in a backup, or in a snapshot from a data directory. `machine` is the state before any command.
/// Blocks.
///
/// # Errors
///
/// As for [`restore`].
pub fn read_backup<S: StateMachine>(
    file: impl Into<BackupLocation>,
    machine: S,
) -> Result<(S, BackupInfo), BackupError> {
    let file = file.into();
    let (state, replicated, info, _) = load(file.name(), file.open()?, ApplicationState::new(machine))?;
    Ok((unshared(state, replicated)?, info))
}

/// As [`read_backup`], for a state that is to continue: checks its types, and also returns its time, the replicated metadata,
/// and its [`time_and_date`].
pub(crate) fn read_for_import<S: StateMachine>(
    file: &Path,
    opened: File,
    state: Arc<ApplicationState<S>>,
) -> Result<(S, BackupInfo, TimeAndMetadata, Option<(Time, Time)>), BackupError> {
    let (state, replicated, info, meta) = load(file, opened, state)?;
    restored_commands(file, &meta, &ProgramCommands::of::<S>(false, None))?;
    let extras = replicated.position().extras;
    Ok((unshared(state, replicated)?, info, extras, time_and_date(&meta)))
}

fn unshared<S: StateMachine>(
    state: Arc<ApplicationState<S>>,
    replicated: Arc<ReplicatedState>,
) -> Result<S, StartError> {
    drop(replicated);
    state.into_inner().ok_or_else(|| StartError::Storage { cause: "the state is still in use".to_owned() })
}

/// Verifies a backup, or a snapshot from a data directory. Then passes the bytes that
/// [`write_snapshot`](crate::Snapshot::write_snapshot) wrote to `read`, for example to go through a state that does not fit into
/// memory. For a state with serde's traits, the format of these bytes depends on the release that wrote them, so use [`read_backup`]. Blocks.
///
/// # Errors
///
/// As for [`restore`]. An error of `read` counts as damage.
pub fn read_backup_with<T>(
    file: impl Into<BackupLocation>,
    read: impl FnOnce(&mut dyn Read) -> io::Result<T>,
) -> Result<(T, BackupInfo), BackupError> {
    let file = file.into();
    let (content, _, info) = open(&file)?;
    let content = &mut BufReader::new(content);
    let result = read_whole_header::<NodeConfig>(content).and_then(|_| read(content));
    let damaged =
        |error: io::Error| BackupError::Damaged { file: file.name().to_owned(), cause: error.to_string() };
    Ok((result.map_err(damaged)?, info))
}

/// As [`restore`], for a node that is [started on disk](crate::Builder::start_on_disk) with the same `open`.
///
/// # Errors
///
/// As for [`restore`].
pub fn restore_on_disk<S: DiskStateMachine>(
    file: impl Into<BackupLocation>,
    dir: impl AsRef<Path>,
    id: NodeId,
    open: impl Fn(&Path) -> Result<S, Failed> + Send + Sync + 'static,
) -> Result<(ClusterId, BackupInfo), BackupError> {
    restore_state(
        &file.into(),
        dir.as_ref(),
        id,
        StoreOpener::new(open),
        &ProgramCommands::of::<crate::state::application::disk_state_machine::Disk<S>>(false, None),
    )
}

fn restore_state(
    backup: &BackupLocation,
    dir: &Path,
    id: NodeId,
    opener: Arc<dyn UntypedStoreOpener>,
    program: &ProgramCommands,
) -> Result<(ClusterId, BackupInfo), BackupError> {
    let (mut content, AppliedPosition { applied, .. }, info) = open(backup)?;
    let file = backup.name();
    let last = applied.map_or((0, 0), |last| (last.leader_id.term, last.index));
    let (meta, mut damage) = (content.meta().to_vec(), None);
    let commands = restored_commands(file, &meta, program)?;
    let new = NewDirectory::new(dir, id).for_backup(&info, &meta);
    let created = new_directory::create(slice::from_ref(&new), || {
        let failed = |error: io::Error| StartError::io("write", dir, &error);
        let (last, position) = position_beyond(id, Member::new(new.uid(), ""), last)?;
        let place = StoreLocation { opener, folders: Arc::new(StateFolders::of(dir)), owner: new.uid() };
        let sessions = position.first_sessions();
        let state = read_whole_header::<NodeConfig>(&mut content).and_then(|(saved, _)| {
            place.create(position.with_extras(saved.extras.continued()), sessions, |engine| {
                read_all(engine, &mut BufReader::new(content))?;
                engine.restored(last.index)
            })
        });
        let state = state.map_err(|error| {
            damage = (!is_lack_of_space(&error)).then(|| error.to_string());
            failed(error)
        })?;
        state.keep().map_err(failed)?;
        let log = HostDirectory::open(dir.join(LOG)).map_err(failed)?;
        encoded_vote(last).and_then(|vote| create_log(log, Some(&vote))).map_err(failed)?;
        HostDirectory::open(dir.join(SNAPSHOTS)).map_err(failed)?;
        restore_time(&meta, dir).map_err(failed)?;
        commands.iter().try_for_each(|types| types.write(dir)).map_err(failed)?;
        record_restored(dir, info.cluster_id).map_err(failed)
    });
    match (created, damage) {
        (Ok(cluster_id), _) => Ok((cluster_id, info)),
        (Err(_), Some(cause)) => Err(BackupError::Damaged { file: file.to_owned(), cause }),
        (Err(error), None) => Err(error.into()),
    }
}

/// The state in a backup, what the backup holds, and its metadata.
type Loaded<S> = (Arc<ApplicationState<S>>, Arc<ReplicatedState>, BackupInfo, Vec<u8>);

fn load<S: StateMachine>(
    file: &Path,
    opened: File,
    state: Arc<ApplicationState<S>>,
) -> Result<Loaded<S>, BackupError> {
    let (mut content, position, info) = verify_opened(file, opened)?;
    let replicated: Arc<ReplicatedState> = ReplicatedState::new(state.clone());
    replicated.set_command_types(ProgramCommands::of::<S>(false, None).offline(type_record(content.meta())));
    let installed = replicated.install(position.applied, &mut content);
    installed.map_err(|error| BackupError::Damaged { file: file.to_owned(), cause: error.to_string() })?;
    Ok((state, replicated, info, content.meta().to_vec()))
}

/// Moves the state to the beginning of a new log, with one member. `last` is the greatest known term and index of the old
/// cluster. Returns the last log id that the new state covers.
pub(crate) fn begin_new_log<S: StateMachine>(
    state: &ApplicationState<S>,
    replicated: &ReplicatedState,
    id: NodeId,
    member: Member,
    last: (u64, u64),
) -> Result<LogId, StartError> {
    let own = member.uid;
    let (last, mut position) = position_beyond(id, member, last)?;
    // A directory that has joined again under a new id may still run replicas under its former one. Only the tombstone tells that.
    let old = replicated.members();
    let is_member = |uid| uid == own || old.membership.nodes().any(|(_, member)| member.uid == uid);
    let returned =
        old.tombstones.values().filter(|gone| is_member(gone.uid)).map(|gone| (gone.id, gone.clone()));
    Arc::make_mut(&mut position.members).tombstones.extend(returned);
    state.restored(last.index);
    replicated.move_to(position.with_extras(replicated.position().extras.continued()));
    Ok(last)
}

/// The beginning of a new log with one member, after the greatest known term and index of the old cluster.
pub(crate) fn position_beyond(
    id: NodeId,
    member: Member,
    last: (u64, u64),
) -> Result<(LogId, AppliedPosition), StartError> {
    let beyond = |number: u64| {
        let cause =
            || StartError::Storage { cause: format!("index or term {number} is too large to continue from") };
        let gap = GAP_MIN.saturating_add(Host::default().random() % GAP_RANDOM);
        number.checked_add(gap).filter(|number| *number < u64::MAX / 2).ok_or_else(cause)
    };
    let leader_id = LeaderId { term: beyond(last.0)?, node_id: id };
    let last = RawLogId::new(leader_id, beyond(last.1)?);
    let members = BTreeMap::from([(id, member)]);
    let membership = <StoredMembership>::new(Some(last), Membership::from(members));
    // Node ids are free again: nodes of the old cluster are rejected by their cluster id.
    let members = Arc::new(KnownMembers { membership, ..KnownMembers::default() });
    Ok((last, AppliedPosition { applied: Some(last), members, ..AppliedPosition::default() }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::member::Uid;

    fn next(last: (u64, u64)) -> (u64, u64) {
        let state = ApplicationState::new(7u64);
        let begun =
            begin_new_log(&state, &ReplicatedState::new(state.clone()), 1, Member::new(Uid(1), ""), last)
                .unwrap();
        (begun.leader_id.term, begun.index)
    }

    #[test]
    fn clusters_that_continue_the_same_state_use_other_indexes_and_terms() {
        let (one, two) = (next((3, 500)), next((3, 500)));
        // Such a distance is missed once in ten million times.
        assert!(one.0.abs_diff(two.0) > 1_000_000 && one.1.abs_diff(two.1) > 1_000_000, "{one:?} {two:?}");
        let mut last = (3, 500);
        for _ in 0..400 {
            let next = next(last);
            assert!(next.0 - last.0 >= GAP_MIN && next.1 - last.1 >= GAP_MIN);
            last = next;
        }
        assert!(last.0.max(last.1) < 1 << 53, "{last:?}");
    }
}
