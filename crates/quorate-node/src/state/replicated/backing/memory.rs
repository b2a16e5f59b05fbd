//! A state in memory. Only its snapshot files are durable: a start loads the newest one, and applies the log after it again.

use std::io::{self, BufReader, Read};
use std::sync::Arc;

use quorate::storage::EntryResponder;
use quorate::type_config::TypeConfigExt as _;
use quorate_log::{Directory, SnapshotSizes, SnapshotWriter};

use crate::state::application::command::ApplyReply;
use crate::state::application::disk_state_machine::ApplyCommand;
use crate::state::checks::audit::{Applying, Audited as _};
use crate::state::records::header::FrozenState;
use crate::state::records::raft_types::{LogId, NodeTypes};
use crate::state::replicated::snapshots::{DurableSnapshot, NodeSnapshot, NodeSnapshots, SnapshotFile};
use crate::state::replicated::{ReplicatedState, index_of};

/// Size in bytes from which a snapshot counts as large. Large snapshots are taken less often.
const LARGE_BYTES: u64 = 64 * 1024 * 1024;
/// Before another large snapshot is taken, the log must grow by the size of the newest one, divided by this.
const GROWTH_DIVISOR: u64 = 4;

/// The steps of a state in memory. Its data is [`ReplicatedState::application`].
pub(super) struct MemoryState;

impl MemoryState {
    pub(super) fn apply<C: NodeTypes>(
        state: &ReplicatedState<C>,
        entry: &C::Entry,
        is_awaited: bool,
    ) -> io::Result<ApplyReply> {
        state.check_failure()?;

        let apply: ApplyCommand<'_> =
            &mut |at, command, is_awaited| state.application.apply(at, command, is_awaited);
        let mut extras = state.position.read().extras.clone();
        let mut applying = Applying::begin(state);
        let reply = state.reply_to_entry(entry, is_awaited, &mut extras, &mut applying, apply)?;
        applying.finish(entry.log_id.index);

        let mut position = state.position.write();
        position.extras.keys = extras.keys;
        position.advance(entry);
        drop(position);

        state.notify(entry.log_id.clone());
        Ok(reply)
    }

    pub(super) async fn apply_batch<C: NodeTypes, D: Directory>(
        state: &Arc<ReplicatedState<C>>,
        snapshots: &Arc<NodeSnapshots<C, D>>,
        batch: Vec<EntryResponder<C>>,
    ) -> io::Result<()> {
        let state = state.clone();
        let snapshots = snapshots.clone();
        let apply = move || {
            for entry in batch {
                state.apply_and_respond(entry, &snapshots)?;
            }
            Ok(())
        };
        C::spawn_blocking(apply).await?
    }

    /// Each snapshot writes the whole state, so a large one waits until the log has grown.
    pub(super) fn is_snapshot_worthwhile<C: NodeTypes, D: Directory>(
        snapshots: &NodeSnapshots<C, D>,
    ) -> bool {
        if snapshots.is_postponed() {
            return false;
        }
        let newest = snapshots.sizes().newest;
        newest < LARGE_BYTES || snapshots.bytes_since_newest() >= newest / GROWTH_DIVISOR
    }

    /// The next snapshot waits while the replay differs from the node's past, or has not reached its checkpoint yet.
    ///
    /// The former program computes the right state from the stored snapshot and the log. A new snapshot would replace both by the
    /// wrong state.
    pub(super) fn is_snapshot_postponed<C: NodeTypes>(state: &ReplicatedState<C>) -> bool {
        state.audit().record().awaits_replay()
    }

    /// Returns the newest snapshot, which is the previous one after a failure.
    pub(super) async fn write_snapshot<C: NodeTypes, D: Directory>(
        snapshots: &Arc<NodeSnapshots<C, D>>,
        frozen: FrozenState<C>,
    ) -> NodeSnapshot<C, D> {
        let files = snapshots.clone();
        let write = move || {
            let position = frozen.position.clone();
            let mut writer = files.begin()?;
            frozen.write(&mut writer)?;
            files.publish(writer, &position)
        };
        let written = C::spawn_blocking(write).await.and_then(|written| written);

        match written {
            Ok(stored) => {
                snapshots.end_build(None);
                stored.into_snapshot()
            }
            Err(error) => {
                // An error would stop the node. The log is complete, so the previous snapshot is enough until the next one.
                tracing::error!(%error, "cannot take a snapshot; keeping the previous one, and more of the log");
                snapshots.end_build(Some(error));
                snapshots.newest().map_or_else(SnapshotFile::no_snapshot, DurableSnapshot::into_snapshot)
            }
        }
    }

    pub(super) fn receive<C: NodeTypes, D: Directory>(
        mut file: SnapshotWriter<D>,
    ) -> io::Result<SnapshotFile<C, D>> {
        file.sync()?;
        Ok(SnapshotFile::Received(Box::new(file)))
    }

    pub(super) fn install<C: NodeTypes, D: Directory>(
        state: &ReplicatedState<C>,
        snapshots: &NodeSnapshots<C, D>,
        expected: Option<LogId<C>>,
        snapshot: SnapshotFile<C, D>,
    ) -> io::Result<()> {
        // Store the snapshot first: once this returns, the library deletes the log entries that it covers.
        let stored = snapshots.keep(snapshot)?;
        state.install(expected, &mut stored.read())?;
        snapshots.forget_growth();
        Ok(())
    }

    /// Unlike [`install`](Self::install), keeps the file only after the state was loaded. If this program cannot read the file, it could
    /// not start again.
    pub(super) fn refill<C: NodeTypes, D: Directory>(
        state: &ReplicatedState<C>,
        snapshots: &NodeSnapshots<C, D>,
        expected: Option<LogId<C>>,
        file: SnapshotWriter<D>,
    ) -> io::Result<()> {
        let received = DurableSnapshot::<C, D>::unnamed(file)?;
        let mut copy = snapshots.begin()?;
        io::copy(&mut received.read(), &mut copy)?;
        copy.sync()?;

        state.install(expected, &mut received.read())?;
        snapshots.keep(SnapshotFile::Received(Box::new(copy))).map(drop)
    }

    /// The state changes only after the whole snapshot was read.
    pub(super) fn load<C: NodeTypes>(
        state: &ReplicatedState<C>,
        expected: Option<LogId<C>>,
        input: &mut dyn Read,
    ) -> io::Result<()> {
        let input = &mut BufReader::new(input);
        let (position, sessions) = state.read_header(expected, input)?;
        state.restart_feeds_after(position.applied.as_ref());

        let check_layout = |layout: &_| match state.own_command_types() {
            Some(types) => types.check_state(layout).map_err(|reason| state.fail(reason)),
            None => Ok(()),
        };
        let applying = Applying::begin(state);
        state.application.expect_snapshot(index_of(position.applied.as_ref()));
        if let Err(error) = state.application.install_checked(input, &check_layout) {
            applying.cancel();
            return Err(error);
        }

        state.set(applying, position, sessions);
        Ok(())
    }

    /// The next snapshot may be larger than the newest by all that was applied since. Older snapshots are deleted to make space.
    pub(super) fn space_needed<C: NodeTypes, D: Directory>(snapshots: &NodeSnapshots<C, D>) -> u64 {
        let SnapshotSizes { newest, older, unfinished, .. } = snapshots.sizes();
        let next = newest.saturating_add(snapshots.bytes_since_newest());
        next.saturating_sub(older).saturating_sub(unfinished)
    }
}
