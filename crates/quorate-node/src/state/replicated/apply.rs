//! Implements the library's `RaftStateMachine` for a node: applies committed entries, and builds and installs snapshots.
//!
//! `entries.rs` decides what an entry does. This module decides where it runs. A state in memory is updated on the library's task,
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
use quorate::type_config::alias::InstantOf;
use quorate::{Instant as _, OptionalSend};
use quorate_log::{Directory, LogStoreReader};

use super::backing::PendingSnapshot;
use crate::state::application::command::invalid;
use crate::state::checks::audit::Audited as _;
use crate::state::records::header::FrozenState;
use crate::state::records::old_formats::EntryCodec;
use crate::state::records::raft_types::{
    LogId, NodeConfig, NodeTypes, SnapshotMetaOf, StoredMembership, entry_size,
};
use crate::state::replicated::ReplicatedState;
use crate::state::replicated::snapshots::{NodeSnapshot, NodeSnapshots, SnapshotFile};
use quorate_host::{HostDirectory, let_others_run};

pub(crate) type Raft = quorate::Raft<NodeConfig, NodeApplier>;
pub(crate) type LogReader = LogStoreReader<NodeConfig, EntryCodec, HostDirectory>;

/// Maximum number of entries in one batch for a thread, which is one transaction of a state on disk.
pub(crate) const BATCH_ENTRIES_MAX: usize = 1024;
/// Size in bytes from which such a batch is complete.
const BATCH_BYTES: u64 = 4 * 1024 * 1024;

/// Size of the entries that are applied to a state in memory before other tasks get the thread, in bytes.
const TURN_BYTES: u64 = 128 * 1024;
/// Time after which they get it in any case. A small command may do much, such as the deletion of a thousand keys.
const TURN_TIME: Duration = Duration::from_millis(2);

/// Applies entries to the replicated state, and keeps its snapshots in files.
pub struct NodeApplier<C: NodeTypes = NodeConfig, D: Directory = HostDirectory> {
    replicated: Arc<ReplicatedState<C>>,
    snapshots: Arc<NodeSnapshots<C, D>>,
    /// The index of the last entry that was deferred because the state is halted. The library counts such entries as applied. It purges
    /// none of them, because a snapshot ends at the last entry that the state really contains.
    last_deferred: Option<u64>,
}

impl<C: NodeTypes, D: Directory> NodeApplier<C, D> {
    /// Applies to `replicated`, and keeps snapshots of it in `snapshots`.
    pub fn new(replicated: Arc<ReplicatedState<C>>, snapshots: Arc<NodeSnapshots<C, D>>) -> Self {
        Self { replicated, snapshots, last_deferred: None }
    }
}

impl<C: NodeTypes, D: Directory> RaftStateMachine<C> for NodeApplier<C, D> {
    type SnapshotData = SnapshotFile<C, D>;
    type SnapshotBuilder = NodeSnapshotBuilder<C, D>;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId<C>>, StoredMembership<C>)> {
        // The library asks at a start, after it has replayed the log, and then passes all later entries again. If the replay was deferred, for
        // example during the check of a new program, `resume` must not apply these entries too.
        self.last_deferred = None;

        let position = self.replicated.position();
        Ok((position.applied, position.members.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<C>>> + Unpin + OptionalSend,
    {
        let begun = C::now();
        let may_block = self.replicated.is_on_disk() || self.replicated.may_block();
        if may_block || self.must_defer() {
            self.apply_in_batches(entries).await?;
        } else {
            self.apply_on_task(entries, begun).await?;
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

        let pending = self.replicated.backing.begin_snapshot(&self.replicated);
        NodeSnapshotBuilder { pending: Mutex::new(Some(pending)), snapshots: self.snapshots.clone() }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<C>,
        snapshot: SnapshotFile<C, D>,
    ) -> io::Result<()> {
        let state = self.replicated.clone();
        let snapshots = self.snapshots.clone();
        let expected = meta.last_log_id.clone();
        let install = move || state.backing.install(&state, &snapshots, expected, snapshot);

        self.last_deferred = None;
        self.replicated.set_installing(true);
        let installed = C::spawn_blocking(install).await;
        self.replicated.set_installing(false);
        installed?.inspect_err(|error| self.replicated.note_failed_install(error))
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<NodeSnapshot<C, D>>> {
        Ok(self.replicated.backing.current_snapshot(&self.replicated, &self.snapshots))
    }
}

impl<C: NodeTypes, D: Directory> NodeApplier<C, D> {
    /// Takes a view of the present state.
    pub(crate) fn view(&self) -> FrozenState<C> {
        self.replicated.freeze()
    }

    /// Takes a view of the present state, as a snapshot for another member.
    pub(crate) fn view_to_send(&self) -> NodeSnapshot<C, D> {
        SnapshotFile::view(self.view())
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
        state: Option<NodeSnapshot<C, D>>,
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

    async fn replace_paused(&self, fetched: NodeSnapshot<C, D>) -> io::Result<()> {
        let applied = self.replicated.applied();
        let committed = self.last_deferred.or(applied);
        let expected = fetched.meta.last_log_id;
        let fits = (applied..=committed).contains(&expected.as_ref().map(|last| last.index));

        let state = self.replicated.clone();
        let snapshots = self.snapshots.clone();
        // A state that does not fit also goes to the thread, because dropping it removes its files.
        let refill = move || match fits {
            true => state.backing.refill(&state, &snapshots, expected, fetched.snapshot),
            false => Err(invalid("it is older than the present state, or newer than the log")),
        };
        C::spawn_blocking(refill).await??;

        self.snapshots.forget_growth();
        // That view shows the wrong state.
        self.snapshots.views.forget_sent();
        Ok(())
    }

    /// Whether the state is halted, or lacks earlier entries.
    fn must_defer(&self) -> bool {
        self.last_deferred.is_some() || self.replicated.is_halted()
    }

    /// Applies entries one by one, and lets other tasks run after each turn.
    async fn apply_on_task(
        &self,
        mut entries: impl Stream<Item = io::Result<EntryResponder<C>>> + Unpin,
        begun: InstantOf<C>,
    ) -> io::Result<()> {
        let mut turn_start = begun;
        let mut turn_bytes = 0;
        while let Some(next) = entries.next().await {
            if turn_bytes >= TURN_BYTES || turn_bytes > 0 && turn_start.elapsed() >= TURN_TIME {
                let_others_run().await;
                turn_start = C::now();
                turn_bytes = 0;
            }
            turn_bytes += self.replicated.apply_and_respond(next?, &self.snapshots)?;
        }
        Ok(())
    }

    /// Applies each batch on a thread that may block, or defers it. The callers of deferred entries propose them again, to the next leader.
    async fn apply_in_batches(
        &mut self,
        mut entries: impl Stream<Item = io::Result<EntryResponder<C>>> + Unpin,
    ) -> io::Result<()> {
        loop {
            let batch = next_batch::<C>(&mut entries).await?;
            let Some(last) = batch.last().map(|(entry, _)| entry.log_id.index) else { return Ok(()) };
            if self.must_defer() {
                self.last_deferred = Some(last);
                continue;
            }

            let state = &self.replicated;
            let first = batch.first().map(|(entry, _)| entry.log_id.index);
            debug_assert!(first > state.applied(), "no entry is applied twice");
            match state.backing.apply_batch(state, &self.snapshots, batch).await {
                Ok(()) => {}
                // The batch has met damage, which does not stop the node.
                Err(_) if state.is_halted() && state.failure().is_none() => self.last_deferred = Some(last),
                Err(error) => return Err(error),
            }
        }
    }
}

/// The next entries for a thread.
async fn next_batch<C: NodeTypes>(
    entries: &mut (impl Stream<Item = io::Result<EntryResponder<C>>> + Unpin),
) -> io::Result<Vec<EntryResponder<C>>> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < BATCH_ENTRIES_MAX
        && bytes < BATCH_BYTES
        && let Some(next) = entries.next().await
    {
        let next = next?;
        bytes += entry_size::<C>(&next.0);
        batch.push(next);
    }
    Ok(batch)
}

/// Writes one frozen state to a snapshot file, or makes a state on disk durable.
pub struct NodeSnapshotBuilder<C: NodeTypes = NodeConfig, D: Directory = HostDirectory> {
    pending: Mutex<Option<PendingSnapshot<C>>>,
    snapshots: Arc<NodeSnapshots<C, D>>,
}

impl<C: NodeTypes, D: Directory> RaftSnapshotBuilder<C> for NodeSnapshotBuilder<C, D> {
    type SnapshotData = SnapshotFile<C, D>;

    async fn build_snapshot(&mut self) -> io::Result<NodeSnapshot<C, D>> {
        let pending = self.pending.lock().take();
        let pending = pending.ok_or_else(|| invalid("this snapshot was built already"))?;
        pending.finish(&self.snapshots).await
    }
}
