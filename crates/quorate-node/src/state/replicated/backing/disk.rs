//! A state in the application's storage engine. Methods that are not `async` block.
//!
//! The [store](crate::state::replicated::stores) also serves as the Raft snapshot: taking a snapshot only syncs it. To send it, a *view*
//! (such as a read transaction) is written to a file without a name, or streamed if there is no space for one. The receiver reads those
//! bytes into a new store.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate::Instant as _;
use quorate::storage::EntryResponder;
use quorate::type_config::TypeConfigExt as _;
use quorate_host::{Host, lacks_descriptors};
use quorate_log::{Directory, LogError, SnapshotWriter};

use crate::api::error::{StopReason, is_lack_of_space};
use crate::state::application::command::{ApplyReply, LogCommand};
use crate::state::application::disk_state_machine::{ApplyCommand, Failed, NoSpaceYet, RaftMetadataChanges};
use crate::state::application::erased::UntypedStateMachine;
use crate::state::application::store::{StateStore, stopped};
use crate::state::application::stream::ViewStream;
use crate::state::checks::audit::Applying;
use crate::state::records::header::FrozenState;
use crate::state::records::raft_metadata::MetadataRows;
use crate::state::records::raft_types::{AppliedPosition, EntryPayload, LogId, NodeTypes, entry_size};
use crate::state::replicated::read_ahead::ReadAhead;
use crate::state::replicated::snapshots::{
    DurableSnapshot, LOG_RESERVE_BYTES, NodeSnapshot, NodeSnapshots, SnapshotFile,
};
use crate::state::replicated::stores::{CurrentStore, Prepared};
use crate::state::replicated::views::SerializedView;
use crate::state::replicated::{ReplicatedState, check_announced, index_of};

/// Time after which a transaction takes no further entry of its batch. It holds all its changes in memory.
const TRANSACTION_TIME: Duration = Duration::from_millis(50);

pub(crate) struct DiskState {
    /// What callers read.
    application: Arc<dyn UntypedStateMachine>,
    pub(crate) store: Arc<CurrentStore>,
    read_ahead: ReadAhead,
}

/// What a transaction has done so far. Readers and callers see none of it before the commit.
struct Transaction<'a, C: NodeTypes> {
    state: &'a ReplicatedState<C>,
    position: AppliedPosition<C>,
    /// One for each entry that was applied.
    replies: Vec<ApplyReply>,
    applying: Applying<'a>,
}

impl DiskState {
    pub(crate) fn new(application: Arc<dyn UntypedStateMachine>, store: Arc<CurrentStore>) -> Self {
        Self { application, store, read_ahead: ReadAhead::default() }
    }

    /// Applies a batch in one transaction, or in several if it is slow.
    pub(super) async fn apply_batch<C: NodeTypes, D: Directory>(
        self: &Arc<Self>,
        state: &Arc<ReplicatedState<C>>,
        snapshots: &NodeSnapshots<C, D>,
        batch: Vec<EntryResponder<C>>,
    ) -> io::Result<()> {
        let bytes = batch.iter().map(|(entry, _)| entry_size::<C>(entry)).sum();
        let split = |(entry, responder): EntryResponder<C>| ((entry, responder.is_some()), responder);
        let (entries, responders): (Vec<_>, Vec<_>) = batch.into_iter().map(split).unzip();
        let entries = Arc::new(entries);
        let mut responders = responders.into_iter();

        let has_read_ahead = self.read_ahead.read::<C>(&self.store, &entries).await;
        let begun = C::now();
        let mut applied = 0;
        while applied < entries.len() {
            let disk = self.clone();
            let state = state.clone();
            let entries = entries.clone();
            let transact = move || disk.transact(&state, entries.split_at(applied).1, TRANSACTION_TIME);
            let replies = C::spawn_blocking(transact).await??;

            applied += replies.len();
            for (reply, responder) in replies.into_iter().zip(&mut responders) {
                if let Some(responder) = responder {
                    responder.send(reply);
                }
            }
        }

        if !has_read_ahead {
            self.read_ahead.took(begun.elapsed(), applied);
        }
        snapshots.grow(bytes);
        Ok(())
    }

    /// Applies entries in one transaction, and then notifies the readers that wait for them. The flag of an entry says whether a caller
    /// waits for its response. Returns a reply for each entry that was applied, and leaves the other entries after `time_max`.
    pub(crate) fn transact<C: NodeTypes>(
        &self,
        state: &ReplicatedState<C>,
        entries: &[(C::Entry, bool)],
        time_max: Duration,
    ) -> io::Result<Vec<ApplyReply>> {
        state.check_failure()?;
        if entries.is_empty() {
            return Ok(Vec::new());
        }

        let mut transaction = Transaction {
            state,
            position: state.position(),
            replies: Vec::with_capacity(entries.len()),
            applying: Applying::begin(state),
        };
        let committed =
            self.application.transact(Box::new(|| transaction.commit(&self.store, entries, time_max)));
        let Transaction { position, replies, applying, .. } = transaction;
        match committed {
            Ok(last) => applying.finish(last),
            Err(error) => {
                drop(applying);
                return Err(self.rolled_back(state, entries, replies.len(), error));
            }
        }
        state.check_failure()?;

        let last = position.applied.clone();
        *state.position.write() = position;
        if let Some(last) = last {
            state.notify(last);
        }
        Ok(replies)
    }

    /// Handles a transaction that has failed after `succeeded` entries. Damage halts the state, and any other error stops the node.
    fn rolled_back<C: NodeTypes>(
        &self,
        state: &ReplicatedState<C>,
        entries: &[(C::Entry, bool)],
        succeeded: usize,
        error: io::Error,
    ) -> io::Error {
        self.store.damage().failed(&error);
        // The feeds hold events of commands that were rolled back.
        state.restart_feeds_after(entries.last().map(|(entry, _)| &entry.log_id));
        if !self.store.damage().is_stuck() {
            // If a command has failed, its more specific reason is set already, and stays.
            return state.fail(StopReason::Fatal { cause: format!("cannot store the state: {error}") });
        }

        // The entries before the failed one may have been acknowledged before a restart, so readers must see them.
        let (before, rest) = entries.split_at(succeeded);
        if !before.is_empty()
            && !rest.is_empty()
            && let Ok(sessions) = self.store.stored_sessions::<C>()
        {
            *state.sessions.lock() = sessions.into();
            drop(self.transact(state, before, Duration::MAX));
        }
        error
    }

    pub(super) async fn ask_store<T: Send + 'static>(
        &self,
        question: fn(&dyn StateStore) -> Result<T, Failed>,
    ) -> io::Result<T> {
        let store = self.store.clone();
        Host::default().blocking(move || store.ask(question)).await?
    }

    /// Syncs the store, which had reached `position` before the call.
    pub(super) async fn checkpoint<C: NodeTypes, D: Directory>(
        &self,
        snapshots: &NodeSnapshots<C, D>,
        position: AppliedPosition<C>,
    ) -> io::Result<NodeSnapshot<C, D>> {
        let snapshot = SnapshotFile::Missing.at(&position);
        let store = self.store.clone();
        let damage = store.damage();
        let synced = C::spawn_blocking(move || store.sync(&position)).await.and_then(|synced| synced);

        // No `fsync` fails for a lack of file descriptors, so nothing is lost then either.
        if synced.as_ref().is_err_and(|error| NoSpaceYet::is_in(error) || lacks_descriptors(error)) {
            snapshots.end_build(synced.err());
            return Ok(SnapshotFile::no_snapshot());
        }
        snapshots.end_build(None);

        if let Err(error) = &synced {
            damage.failed(error);
        }
        if damage.is_stuck() {
            // Damage prevents the state from applying entries. Purge nothing until it is replaced.
            return Ok(SnapshotFile::no_snapshot());
        }
        // An error stops the node. After a failed sync, it is unknown which transactions are durable.
        synced.map(|()| snapshot)
    }

    /// Does not block.
    pub(super) fn current_snapshot<C: NodeTypes, D: Directory>(
        state: &ReplicatedState<C>,
        snapshots: &NodeSnapshots<C, D>,
    ) -> Option<NodeSnapshot<C, D>> {
        let applied = state.position().applied;
        let file = snapshots.newest();
        // A snapshot file that is ahead of the state takes precedence, so that the library installs it at a start.
        let is_file_ahead = file.as_ref().is_some_and(|file| file.position.applied > applied);
        if is_file_ahead || applied.is_none() {
            return file.map(DurableSnapshot::into_snapshot);
        }

        let Some(sent) = snapshots.views.sent() else { return Some(SnapshotFile::view(state.freeze())) };
        let position = sent.position().clone();
        Some(sent.into_file().at(&position))
    }

    /// Writes a view to a file if there is space. Otherwise, the view is written while it is read. A file is better: the storage engine
    /// need not keep old data for a slow reader.
    pub(super) fn serialize<C: NodeTypes, D: Directory>(
        snapshots: &NodeSnapshots<C, D>,
        view: FrozenState<C>,
    ) -> io::Result<SerializedView<C, D>> {
        let position = view.position.clone();
        let mut write = snapshots.writer(view);
        match snapshots.write_file(&mut write) {
            Err(error) if snapshots.may_stream && is_lack_of_space(&error) => {
                let stream = Arc::new(ViewStream::new(write)?);
                snapshots.views.add(&stream);
                Ok(SerializedView::Stream(position, stream))
            }
            stored => stored.map(SerializedView::File),
        }
    }

    pub(super) fn local_copy<C: NodeTypes, D: Directory>(
        &self,
        snapshots: &NodeSnapshots<C, D>,
        length: u64,
    ) -> io::Result<DurableSnapshot<C, D>> {
        // Leave space for what is received.
        self.check_space(snapshots, length.saturating_add(self.store.bytes()), length)?;

        // The transport only looks for chunks that it need not fetch, so the position does not matter.
        let write = self.store.between_batches(|| self.application.freeze())?;
        snapshots.write_unnamed(FrozenState::new(AppliedPosition::default(), write))
    }

    pub(super) fn receive<C: NodeTypes, D: Directory>(
        &self,
        file: SnapshotWriter<D>,
    ) -> io::Result<SnapshotFile<C, D>> {
        // The new store would pass in place of this one, with indexes that the unchecked program has computed.
        if self.store.ask(|store| store.check_rows())?.is_some() {
            return Err(io::Error::other(
                "this node takes no snapshot until its new program has passed the check of the rows",
            ));
        }

        let received = DurableSnapshot::<C, D>::unnamed(file)?;
        let store = self.store.read(&mut received.read())?;
        // A lack of space here only fails the transfer. After the library has accepted the snapshot, it would stop the node.
        store.reserve_marker()?;
        Ok(SnapshotFile::Prepared(Box::new(store)))
    }

    pub(super) fn install<C: NodeTypes, D: Directory>(
        &self,
        state: &ReplicatedState<C>,
        snapshots: &NodeSnapshots<C, D>,
        expected: Option<LogId<C>>,
        snapshot: SnapshotFile<C, D>,
    ) -> io::Result<()> {
        match snapshot {
            SnapshotFile::Prepared(store) => self.replace(state, expected, *store)?,
            // The node had its state in memory, or its directory was created with a snapshot.
            file => state.install(expected, &mut snapshots.keep(file)?.read())?,
        }
        snapshots.forget_growth();

        let Err(error) = snapshots.clear() else { return Ok(()) };
        match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            // The next start removes the files that are left.
            Some(LogError::Shortage { .. }) => Ok(()),
            _ => Err(error),
        }
    }

    /// Continues in another store.
    pub(super) fn replace<C: NodeTypes>(
        &self,
        state: &ReplicatedState<C>,
        expected: Option<LogId<C>>,
        store: Prepared<C>,
    ) -> io::Result<()> {
        check_announced(store.position(), expected)?;
        state.restart_feeds_after(store.position().applied.as_ref());

        let applying = Applying::begin(state);
        let index = index_of(store.position().applied.as_ref());
        // A long read must be awaited here. At the lock of the state, this thread would make the node's own tasks wait behind it.
        let mut replaced = None;
        self.application.transact(Box::new(|| {
            replaced = Some(self.store.replace(store)?);
            Ok(index)
        }))?;

        let (position, sessions) = replaced.ok_or_else(stopped)?;
        state.set(applying, position, sessions);
        Ok(())
    }

    /// A storage engine may write everything twice: to its own log, and to its place. Does not block.
    pub(super) fn space_needed<C: NodeTypes, D: Directory>(&self, snapshots: &NodeSnapshots<C, D>) -> u64 {
        snapshots.bytes_since_newest().saturating_mul(2).saturating_add(self.store.spare_bytes())
    }

    /// Checks that the store in use and the log keep enough space.
    pub(super) fn check_space<C: NodeTypes, D: Directory>(
        &self,
        snapshots: &NodeSnapshots<C, D>,
        file_bytes: u64,
        state_bytes: u64,
    ) -> io::Result<()> {
        let for_stores = state_bytes.saturating_add(self.space_needed(snapshots));
        let Some(states) = &snapshots.separate_states else {
            return check_free(snapshots.directory(), file_bytes.saturating_add(for_stores));
        };

        check_free(snapshots.directory(), file_bytes.saturating_add(LOG_RESERVE_BYTES))?;
        if state_bytes > 0 {
            check_free(states, for_stores)?;
        }
        Ok(())
    }
}

impl<C: NodeTypes> Transaction<'_, C> {
    /// Returns the index of the last entry that was applied.
    fn commit(
        &mut self,
        store: &CurrentStore,
        entries: &[(C::Entry, bool)],
        time_max: Duration,
    ) -> io::Result<u64> {
        store.apply(|apply, rows| self.run(entries, time_max, apply, rows))?;
        Ok(index_of(self.position.applied.as_ref()))
    }

    /// Runs inside the application's `apply`. Returns the Raft metadata, which the application commits with its data.
    fn run(
        &mut self,
        entries: &[(C::Entry, bool)],
        time_max: Duration,
        apply: ApplyCommand<'_>,
        rows: &mut MetadataRows,
    ) -> Result<RaftMetadataChanges, Failed> {
        let mut changed_sessions = BTreeSet::new();
        let begun = C::now();
        for (entry, is_awaited) in entries {
            let extras = &mut self.position.extras;
            let reply = self.state.reply_to_entry(entry, *is_awaited, extras, &mut self.applying, apply)?;
            self.replies.push(reply);
            self.position.advance(entry);
            if let EntryPayload::Normal(LogCommand { request: Some(request), .. }) = &entry.payload {
                changed_sessions.insert((request.id.client, request.id.session));
            }

            if begun.elapsed() >= time_max || self.applying.is_wanted_after(entry.log_id.index) {
                break;
            }
        }

        if let Some(types) = self.state.own_command_types() {
            types.store_version();
        }
        rows.add(&self.position, &self.state.sessions.lock(), changed_sessions)
    }
}

fn check_free(directory: &impl Directory, needed: u64) -> io::Result<()> {
    let free = directory.free()?;
    if free >= needed {
        return Ok(());
    }

    let free_mib = free.div_ceil(1024 * 1024);
    let needed_mib = needed.div_ceil(1024 * 1024);
    let place = directory.location();
    let cause =
        format!("the disk of {place} has {free_mib} MiB free, and needs {needed_mib} MiB; make space on it");
    Err(io::Error::new(io::ErrorKind::StorageFull, cause))
}
