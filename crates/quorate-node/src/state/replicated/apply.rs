//! Implements the library's `RaftStateMachine` for a node: applies committed entries, and builds and installs snapshots.
//!
//! [`ReplicatedState`] decides what an entry does. This module decides where it runs. A state in memory is updated on the library's task,
//! which yields now and then. A state on disk, or one that may block, is updated in batches on a blocking thread.
//!
//! A damaged state on disk does not stop the node. Entries that cannot be applied are deferred: they stay in the log, and
//! [`NodeApplier::resume`] applies them after `repair/state_refill.rs` has fetched an intact state. The refill of any state does the same.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use quorate::rt::nonpoison::Mutex;
use quorate::storage::{EntryResponder, RaftLogReader, RaftSnapshotBuilder, RaftStateMachine};
use quorate::type_config::TypeConfigExt as _;
use quorate::{Instant as _, OptionalSend, Snapshot, SnapshotMeta};
use quorate_log::{Directory, LogError, LogStoreReader};

use crate::state::application::command::invalid;
use crate::state::application::disk_state_machine::NoSpaceYet;
use crate::state::checks::audit::Audited as _;
use crate::state::records::header::FrozenState;
use crate::state::records::old_formats::EntryCodec;
use crate::state::records::raft_types::{
    AppliedPosition, EntryPayload, LogId, NodeConfig, NodeTypes, SnapshotMetaOf, SnapshotOf, StoredMembership,
};
use crate::state::replicated::ReplicatedState;
use crate::state::replicated::read_ahead::ReadAhead;
use crate::state::replicated::snapshots::{DurableSnapshot, NodeSnapshots, SnapshotFile};
use crate::state::replicated::stores::DiskState;
use crate::state::replicated::views::SerializedView;
use quorate_host::{HostDirectory, lacks_descriptors, let_others_run};

pub(crate) type Raft = quorate::Raft<NodeConfig, NodeApplier>;
pub(crate) type LogReader = LogStoreReader<NodeConfig, EntryCodec, HostDirectory>;

/// Maximum number of entries in one batch for a thread, which is one transaction of a state on disk.
pub(crate) const BATCH_ENTRIES_MAX: usize = 1024;
/// Size in bytes from which such a batch is complete.
const BATCH_BYTES: u64 = 4 * 1024 * 1024;
/// Time after which a transaction takes no further entry of its batch. It holds all its changes in memory.
const TRANSACTION_TIME: Duration = Duration::from_millis(50);

/// Size of the entries that are applied to a state in memory before other tasks get the thread, in bytes.
const TURN_BYTES: u64 = 128 * 1024;
/// Time after which they get it in any case. A small command may do much, such as the deletion of a thousand keys.
const TURN_TIME: Duration = Duration::from_millis(2);

/// Approximate overhead of a command in the log, in bytes.
const ENTRY_OVERHEAD: u64 = 100;

/// Applies entries to the replicated state, and keeps its snapshots in files.
pub struct NodeApplier<C: NodeTypes = NodeConfig, D: Directory = HostDirectory> {
    replicated: Arc<ReplicatedState<C>>,
    snapshots: Arc<NodeSnapshots<C, D>>,
    read_ahead: ReadAhead,
    /// The index of the last entry that was deferred because the state is halted. The library counts such entries as applied. It purges
    /// none of them, because a snapshot ends at the last entry that the state really contains.
    last_deferred: Option<u64>,
}

impl<C: NodeTypes, D: Directory> NodeApplier<C, D> {
    /// Applies to `replicated`, and keeps snapshots of it in `snapshots`.
    pub fn new(replicated: Arc<ReplicatedState<C>>, snapshots: Arc<NodeSnapshots<C, D>>) -> Self {
        Self { replicated, snapshots, read_ahead: ReadAhead::default(), last_deferred: None }
    }
}

impl<C: NodeTypes, D: Directory> RaftStateMachine<C> for NodeApplier<C, D> {
    type SnapshotData = SnapshotFile<C, D>;
    type SnapshotBuilder = NodeSnapshotBuilder<C, D>;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId<C>>, StoredMembership<C>)> {
        let position = self.replicated.position();
        Ok((position.applied, position.members.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<C>>> + Unpin + OptionalSend,
    {
        let begun = C::now();
        if self.replicated.on_disk.is_some() || self.replicated.may_block() || self.must_defer() {
            self.apply_in_batches(entries).await?;
        } else {
            let (mut bytes, mut turn) = (0_u64, begun);
            while let Some(next) = entries.next().await {
                if bytes >= TURN_BYTES || bytes > 0 && turn.elapsed() >= TURN_TIME {
                    let_others_run().await;
                    (bytes, turn) = (0, C::now());
                }
                bytes = bytes.saturating_add(apply_in_memory(&self.replicated, &self.snapshots, next?)?);
            }
        }
        self.replicated.applies.record(begun.elapsed());
        Ok(())
    }

    /// Declines a snapshot of a large state while little has changed, because it would write the whole state. Also declines one that is
    /// postponed for a rollback.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Self::SnapshotBuilder> {
        if force || self.snapshots.is_worthwhile() { Some(self.get_snapshot_builder().await) } else { None }
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.snapshots.begin_build();
        if let Some(types) = self.replicated.own_command_types().filter(|types| !types.is_stored()).cloned() {
            drop(C::spawn_blocking(move || types.store()).await);
        }
        let source = match &self.replicated.on_disk {
            Some(on_disk) => SnapshotContent::Disk(on_disk.clone(), self.replicated.position()),
            None => SnapshotContent::Memory(self.replicated.freeze()),
        };
        NodeSnapshotBuilder { source: Mutex::new(Some(source)), snapshots: self.snapshots.clone() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<C>,
        snapshot: SnapshotFile<C, D>,
    ) -> io::Result<()> {
        let (replicated, snapshots) = (self.replicated.clone(), self.snapshots.clone());
        let expected = meta.last_log_id.clone();
        self.last_deferred = None;
        self.replicated.set_installing(true);
        let installed = C::spawn_blocking(move || {
            if let Some(on_disk) = &replicated.on_disk {
                let state = match snapshot {
                    SnapshotFile::Prepared(state) => *state,
                    // The node had its state in memory, or its directory was created with a snapshot.
                    stored => on_disk.read(&mut snapshots.keep(stored)?.read())?,
                };
                replicated.replace(on_disk, expected, state)?;
                snapshots.forget_growth();
                // The next start removes files that are left.
                return snapshots.clear().or_else(|error| {
                    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                        Some(LogError::Shortage { .. }) => Ok(()),
                        _ => Err(error),
                    }
                });
            }
            // Store the snapshot first: once this returns, the library deletes the log entries that it covers.
            let stored = snapshots.keep(snapshot)?;
            replicated.install(expected, &mut stored.read())?;
            snapshots.forget_growth();
            Ok(())
        });
        let installed = installed.await;
        self.replicated.set_installing(false);
        installed?
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<SnapshotFile<C, D>, C>>> {
        let position = self.replicated.position();
        if self.replicated.on_disk.is_none() || position.applied.is_none() {
            return Ok(self.snapshots.newest().map(snapshot_of));
        }
        // A snapshot file that is ahead of the state takes precedence, so that the library installs it at a start.
        let newer = self.snapshots.newest().filter(|stored| stored.position.applied > position.applied);
        if let Some(written) = newer.map(SerializedView::File).or_else(|| self.snapshots.sent()) {
            return Ok(Some(Snapshot { meta: meta_of(written.position()), snapshot: written.into_file() }));
        }
        Ok(Some(self.view_to_send()))
    }
}

impl<C: NodeTypes, D: Directory> NodeApplier<C, D> {
    /// Takes a view of the present state.
    pub(crate) fn view(&self) -> FrozenState<C> {
        self.replicated.freeze()
    }

    /// Takes a view of the present state, as a snapshot for another member.
    pub(crate) fn view_to_send(&self) -> SnapshotOf<SnapshotFile<C, D>, C> {
        let data = SnapshotFile::View(Mutex::new(Some(self.view())));
        Snapshot { meta: meta_of(&self.replicated.position()), snapshot: data }
    }

    /// Defers all entries until [`resume`](Self::resume). Returns the last index that was applied.
    pub(crate) fn pause(&self) -> u64 {
        self.replicated.set_paused(true);
        self.replicated.applied().unwrap_or(0)
    }

    /// Puts a state that was fetched, if any, in place of the paused one. Then applies the entries that the state lacks.
    ///
    /// # Errors
    ///
    /// Those of the log and of the state. The node must stop then.
    pub(crate) async fn resume(
        &mut self,
        state: Option<SnapshotOf<SnapshotFile<C, D>, C>>,
        mut log: impl RaftLogReader<C>,
    ) -> io::Result<()> {
        let loads = self.replicated.audit().record().loads;
        if let Some(state) = state
            && let Err(error) = self.replace_paused(state).await
        {
            // If the new state is loaded but not stored, the refill would look complete, and the next start would load the old one.
            if self.replicated.audit().record().loads > loads {
                return Err(error);
            }
            tracing::warn!(%error, "cannot use the state that was fetched");
        }
        self.replicated.set_paused(false);
        let Some(last) = self.last_deferred.take_if(|_| !self.replicated.is_halted()) else { return Ok(()) };
        let first = self.replicated.applied().map_or(0, |applied| applied.saturating_add(1));
        let entries = log.entries_stream(first..last.saturating_add(1)).await;
        let applied = self.apply(Box::pin(entries.map(|entry| Ok((entry?, None))))).await;
        if self.replicated.applied() == Some(last) {
            return applied;
        }
        // Later entries must not be applied after a gap.
        self.last_deferred = Some(last);
        applied?;
        if self.replicated.is_halted() {
            Ok(())
        } else {
            Err(invalid(format!("entries up to {last} are missing")))
        }
    }

    async fn replace_paused(&self, state: SnapshotOf<SnapshotFile<C, D>, C>) -> io::Result<()> {
        let (replicated, applied) = (self.replicated.clone(), self.replicated.applied());
        let (expected, snapshots) = (state.meta.last_log_id, self.snapshots.clone());
        let fits =
            (applied..=self.last_deferred.or(applied)).contains(&expected.as_ref().map(|last| last.index));
        let replaced = C::spawn_blocking(move || match (&replicated.on_disk, state.snapshot) {
            (Some(on_disk), SnapshotFile::Prepared(state)) if fits => {
                replicated.replace(on_disk, expected, *state)
            }
            (None, SnapshotFile::Received(file)) if fits => {
                snapshots.keep_if(*file, |input| replicated.install(expected, input))
            }
            _ => Err(invalid("it is older than the present state, or newer than the log")),
        });
        replaced.await??;
        self.snapshots.forget_growth();
        self.snapshots.forget_sent();
        Ok(())
    }

    /// Whether the state is halted, or lacks earlier entries.
    fn must_defer(&self) -> bool {
        self.last_deferred.is_some() || self.replicated.is_halted()
    }

    /// Applies each batch on a thread that may block, or defers it. The callers of deferred entries propose them again, to the next leader.
    async fn apply_in_batches(
        &mut self,
        mut entries: impl Stream<Item = io::Result<EntryResponder<C>>> + Unpin,
    ) -> io::Result<()> {
        loop {
            let (batch, bytes) = next_batch::<C>(&mut entries).await?;
            let Some(last) = batch.last().map(|(entry, _)| entry.log_id.index) else { return Ok(()) };
            if self.must_defer() {
                self.last_deferred = Some(last);
            } else if let Some(on_disk) = self.replicated.on_disk.clone() {
                match self.apply_on_disk(&on_disk, batch).await {
                    Ok(()) => self.snapshots.grow(bytes),
                    // The batch has met damage, which does not stop the node.
                    Err(_) if self.replicated.is_halted() && self.replicated.failure().is_none() => {
                        self.last_deferred = Some(last);
                    }
                    Err(error) => return Err(error),
                }
            } else {
                let (replicated, snapshots) = (self.replicated.clone(), self.snapshots.clone());
                let apply = move |next| apply_in_memory(&replicated, &snapshots, next).map(drop);
                C::spawn_blocking(move || batch.into_iter().try_for_each(apply)).await??;
            }
        }
    }

    /// Applies a batch in one transaction, or in several if it is slow, and responds to its callers.
    async fn apply_on_disk(
        &mut self,
        on_disk: &Arc<DiskState>,
        batch: Vec<EntryResponder<C>>,
    ) -> io::Result<()> {
        let split = |(entry, responder): EntryResponder<C>| ((entry, responder.is_some()), responder);
        let (batch, responders): (Vec<_>, Vec<_>) = batch.into_iter().map(split).unzip();
        let (batch, mut responders) = (Arc::new(batch), responders.into_iter());
        let has_read = self.read_ahead.read::<C>(on_disk, &batch).await;
        let (begun, mut applied) = (C::now(), 0);
        while applied < batch.len() {
            let (replicated, on_disk, batch) = (self.replicated.clone(), on_disk.clone(), batch.clone());
            let apply = move || {
                replicated.apply_batch(&on_disk, batch.get(applied..).unwrap_or_default(), TRANSACTION_TIME)
            };
            for (reply, responder) in C::spawn_blocking(apply).await??.into_iter().zip(&mut responders) {
                applied += 1;
                if let Some(responder) = responder {
                    responder.send(reply);
                }
            }
        }
        if !has_read {
            self.read_ahead.took(begun.elapsed(), applied);
        }
        Ok(())
    }
}

/// The next entries for a thread, and their size in bytes.
async fn next_batch<C: NodeTypes>(
    entries: &mut (impl Stream<Item = io::Result<EntryResponder<C>>> + Unpin),
) -> io::Result<(Vec<EntryResponder<C>>, u64)> {
    let (mut batch, mut bytes) = (Vec::new(), 0_u64);
    while batch.len() < BATCH_ENTRIES_MAX
        && bytes < BATCH_BYTES
        && let Some(next) = entries.next().await
    {
        let next = next?;
        bytes = bytes.saturating_add(entry_size::<C>(&next.0));
        batch.push(next);
    }
    Ok((batch, bytes))
}

/// Applies an entry to a state in memory, and responds to its caller. Returns its size in bytes.
fn apply_in_memory<C: NodeTypes, D: Directory>(
    replicated: &ReplicatedState<C>,
    snapshots: &NodeSnapshots<C, D>,
    (entry, responder): EntryResponder<C>,
) -> io::Result<u64> {
    let size = entry_size::<C>(&entry);
    let reply = replicated.apply(entry, responder.is_some())?;
    snapshots.grow(size);
    if let Some(responder) = responder {
        responder.send(reply);
    }
    Ok(size)
}

/// Writes one frozen state to a snapshot file, or makes a state on disk durable.
pub struct NodeSnapshotBuilder<C: NodeTypes = NodeConfig, D: Directory = HostDirectory> {
    source: Mutex<Option<SnapshotContent<C>>>,
    snapshots: Arc<NodeSnapshots<C, D>>,
}

enum SnapshotContent<C: NodeTypes> {
    Memory(FrozenState<C>),
    /// The state, and its position when the snapshot began.
    Disk(Arc<DiskState>, AppliedPosition<C>),
}

impl<C: NodeTypes, D: Directory> RaftSnapshotBuilder<C> for NodeSnapshotBuilder<C, D> {
    type SnapshotData = SnapshotFile<C, D>;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<SnapshotFile<C, D>, C>> {
        let source = self.source.lock().take();
        let snapshots = self.snapshots.clone();
        let frozen = match source.ok_or_else(|| invalid("this snapshot was built already"))? {
            SnapshotContent::Memory(frozen) => frozen,
            SnapshotContent::Disk(on_disk, position) => {
                let meta = meta_of(&position);
                let damage = on_disk.damage();
                let synced =
                    C::spawn_blocking(move || on_disk.sync(&position)).await.and_then(|synced| synced);
                // No `fsync` fails for a lack of file descriptors, so nothing is lost then either.
                let lack = synced
                    .as_ref()
                    .err()
                    .filter(|error| NoSpaceYet::is_in(error) || lacks_descriptors(error));
                snapshots.end_build(lack);
                if lack.is_some() {
                    return Ok(no_snapshot());
                }
                return match synced.inspect_err(|error| damage.failed(error)) {
                    Ok(()) if !damage.is_stuck() => Ok(Snapshot { meta, snapshot: SnapshotFile::Missing }),
                    // An error stops the node. After a failed sync, it is unknown which transactions are durable.
                    Err(error) if !damage.is_stuck() => Err(error),
                    // The state is stuck: damage prevents it from applying entries. Purge nothing until it is replaced.
                    _ => Ok(no_snapshot()),
                };
            }
        };
        let built = C::spawn_blocking(move || {
            let position = frozen.position.clone();
            let mut writer = snapshots.begin()?;
            frozen.write(&mut writer)?;
            snapshots.publish(writer, &position)
        });
        let built = built.await.and_then(|built| built);
        self.snapshots.end_build(built.as_ref().err());
        match built {
            Ok(stored) => Ok(snapshot_of(stored)),
            Err(error) => {
                // An error would stop the node. The log is complete, so the previous snapshot is enough until
                // the next one.
                tracing::error!(%error, "cannot take a snapshot; keeping the previous one, and more of the log");
                Ok(self.snapshots.newest().map_or_else(no_snapshot, snapshot_of))
            }
        }
    }
}

/// A snapshot that covers no entries.
fn no_snapshot<C: NodeTypes, D: Directory>() -> SnapshotOf<SnapshotFile<C, D>, C> {
    let meta = SnapshotMeta { last_log_id: None, last_membership: StoredMembership::<C>::default() };
    Snapshot { meta, snapshot: SnapshotFile::Missing }
}

/// Approximate size of an entry in the log, in bytes.
pub(crate) fn entry_size<C: NodeTypes>(entry: &C::Entry) -> u64 {
    let command = if let EntryPayload::Normal(command) = &entry.payload { command.payload.len() } else { 0 };
    ENTRY_OVERHEAD.saturating_add(command as u64)
}

fn snapshot_of<C: NodeTypes, D: Directory>(
    stored: DurableSnapshot<C, D>,
) -> SnapshotOf<SnapshotFile<C, D>, C> {
    Snapshot { meta: meta_of(&stored.position), snapshot: SnapshotFile::Stored(stored) }
}

fn meta_of<C: NodeTypes>(position: &AppliedPosition<C>) -> SnapshotMetaOf<C> {
    let AppliedPosition { applied, members, .. } = position;
    SnapshotMeta { last_log_id: applied.clone(), last_membership: members.membership.clone() }
}
