//! Sole owner of the state machine: applies committed entries, responds to clients, builds and installs snapshots.
//!
//! Runs in its own task, so that a slow or blocking state machine does not delay heartbeats.

use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use quorate_core::message::Reply;
use quorate_core::work::Apply;
use quorate_rt::nonpoison::Mutex;
use tracing::{Instrument, debug_span};

use crate::base::{BoxAsyncOnceMut, OptionalSend};
use crate::engine::clients::Taken;
use crate::engine::state::Engine;
use crate::engine::sync::yield_now;
use crate::entry::RaftEntry;
use crate::errors::{ErrorSubject, ErrorVerb, Fatal, StorageError};
use crate::log_id::LogIdOptionExt;
use crate::membership::resolved::Resolved;
use crate::runtime::{AsyncRuntime, MpscReceiver, OneshotSender, Select2};
use crate::stats::counting::{BatchOf, CommandName, NotificationName, SMCommandName};
use crate::storage::{ApplyResponder, EntryResponder, RaftLogReader, RaftSnapshotBuilder, RaftStateMachine};
use crate::type_config::alias::{
    CommittedLeaderIdOf, LogIdOf, MpscReceiverOf, OneshotSenderOf, SmSnapshotOf,
};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::display::Opt;
use crate::vote::Vote;

/// Maximum time for which a busy state machine delays the stop of its node.
pub(crate) const MACHINE_STOP_MAX: Duration = Duration::from_secs(5);

/// Maximum closures between two batches. Otherwise, readers that never pause would keep entries and snapshots out.
const COMMANDS_TOGETHER_MAX: usize = 64;

/// A closure to run on the state machine, between two batches.
pub(crate) struct StateMachineCall<SM> {
    /// Entries below this index are applied first.
    pub(crate) after: u64,
    pub(crate) run: BoxAsyncOnceMut<'static, SM>,
}

/// A snapshot that the replica has accepted, to be installed into the state machine.
pub(crate) struct AcceptedSnapshot<C, SM>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
{
    pub(crate) snapshot: SmSnapshotOf<C, SM>,
    pub(crate) membership: Resolved<C>,
    /// Receives the response for the sender.
    pub(crate) done: OneshotSenderOf<C, Option<Reply<Vote<C::LeaderId>>>>,
}

/// The offered snapshot, if any. The replica accepts one at a time.
pub(crate) type Incoming<C, SM> = Arc<Mutex<Option<AcceptedSnapshot<C, SM>>>>;

/// The apply loop.
pub(crate) struct Applier<C, SM, LR>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
    LR: RaftLogReader<C>,
{
    pub(crate) engine: Arc<Engine<C>>,
    pub(crate) machine: SM,
    pub(crate) reader: LR,
    pub(crate) commands: MpscReceiverOf<C, StateMachineCall<SM>>,
    /// The next command, while it waits for entries.
    pub(crate) deferred: Option<StateMachineCall<SM>>,
    pub(crate) incoming: Incoming<C, SM>,
}

/// The next work of the state machine.
enum ApplyWork<C: RaftTypeConfig> {
    Install,
    Build { reason: &'static str },
    Apply(Apply<CommittedLeaderIdOf<C>>, Taken<C>),
    Wait,
    Stop,
}

/// Stops the node when the task ends, even by a panic of the state machine.
struct ApplyTaskGuard<C: RaftTypeConfig> {
    engine: Arc<Engine<C>>,
}

impl<C: RaftTypeConfig> Drop for ApplyTaskGuard<C> {
    fn drop(&mut self) {
        self.engine.task_ended();
    }
}

impl<C, SM, LR> Applier<C, SM, LR>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
    LR: RaftLogReader<C>,
{
    /// Runs until the node stops. If the state machine fails, the node stops.
    pub(crate) async fn run(mut self) {
        let _alive = ApplyTaskGuard { engine: self.engine.clone() };
        loop {
            let has_more = self.run_commands().await;

            let work = self.next_work();
            if !matches!(work, ApplyWork::Wait | ApplyWork::Stop) {
                // The state machine may block this thread. tokio would then run neither a task that was just woken here, nor any
                // timer if its other threads sleep. A yield runs that task, and wakes another thread.
                yield_now().await;
            }

            let done = match work {
                ApplyWork::Install => self.install().await,
                ApplyWork::Build { reason } => {
                    self.build(reason).await;
                    Ok(())
                }
                ApplyWork::Apply(apply, clients) => {
                    let span = debug_span!("apply", first = apply.first, last = %apply.last);
                    // Pinned first, because `instrument` would copy the large future.
                    std::pin::pin!(self.apply(apply, clients)).instrument(span).await
                }
                ApplyWork::Wait if has_more => Ok(()),
                ApplyWork::Wait => {
                    self.engine.apply_work.wait().await;
                    Ok(())
                }
                ApplyWork::Stop => return,
            };
            if let Err(error) = done {
                self.engine.stop(Fatal::StorageError(error));
                return;
            }
        }
    }

    fn next_work(&self) -> ApplyWork<C> {
        self.engine.take(|state| {
            let reason = state.replica.build_reason();
            if state.stopped.is_some() {
                ApplyWork::Stop
            } else if state.replica.next_install().is_some() {
                ApplyWork::Install
            } else if state.replica.next_build() {
                ApplyWork::Build { reason }
            } else if let Some(apply) = state.replica.next_apply() {
                let clients = state.clients.take_upto(apply.last.index);
                ApplyWork::Apply(apply, clients)
            } else {
                ApplyWork::Wait
            }
        })
    }

    /// The index after the last applied entry; `None` if the node has stopped.
    fn applied(&self) -> Option<u64> {
        self.engine.look(|state| state.stopped.is_none().then(|| state.replica.applied().next_index()))
    }

    /// Runs closures of users, and of peers that need the current snapshot. Returns whether there may be more that can run
    /// now.
    async fn run_commands(&mut self) -> bool {
        for _ in 0..COMMANDS_TOGETHER_MAX {
            let Some(command) = self.deferred.take().or_else(|| self.commands.try_recv().ok()) else {
                return false;
            };
            // If the node stopped in the middle of a batch, the state machine must not be read.
            if self.applied().is_none_or(|applied| command.after > applied) {
                self.deferred = Some(command);
                return false;
            }

            // A panic affects only the caller, which receives no result.
            let run = AssertUnwindSafe(async { (command.run)(&mut self.machine).await }).catch_unwind();
            if let Some(Err(_)) = unless_stopped(&self.engine, run).await {
                tracing::error!(id = %self.engine.id, "a closure on the state machine panicked");
            }
        }
        true
    }

    /// Streams committed entries from the log store to the state machine, which responds to their `clients`.
    async fn apply(
        &mut self,
        apply: Apply<CommittedLeaderIdOf<C>>,
        mut clients: Taken<C>,
    ) -> Result<(), StorageError<C>> {
        self.engine.counting.command(CommandName::StateMachine(SMCommandName::Apply));
        let Apply { first, last } = apply;
        if clients.len() > 1 {
            self.engine.many_clients.raise();
        }

        let read = self.reader.entries_stream(first..last.index.saturating_add(1)).await;
        let mut expected = first;
        let entries = read.map(|entry| with_client(entry?, &last, &mut expected, &mut clients));
        let applied = unless_stopped(&self.engine, self.machine.apply(pin!(entries))).await;

        let Some(applied) = applied else { return Ok(()) };
        applied.map_err(|error| {
            StorageError::from_io_error(ErrorSubject::Apply(last.clone()), ErrorVerb::Write, error)
        })?;
        if expected != last.index.saturating_add(1) {
            let missing = format!("entry {expected} of {first}..={} was not read or not applied", last.index);
            return Err(StorageError::read_log_at_index(expected, C::err_from_string(missing)));
        }

        self.engine.step(|state, _| {
            state.replica.applied_to(last);
            state.keep_snapshot_meta_ahead();
        });

        let count = expected.saturating_sub(first);
        self.engine.recording.tell(|recorder| recorder.record_apply_batch(count));
        self.engine.counting.batch(BatchOf::Applied, count);
        self.engine.counting.notification(NotificationName::StateMachine);
        Ok(())
    }

    /// Installs the snapshot that the replica has accepted, and responds to its sender.
    async fn install(&mut self) -> Result<(), StorageError<C>> {
        let offer = self.incoming.lock().take();
        let Some(AcceptedSnapshot { snapshot, membership, done }) = offer else {
            self.engine.step(|state, _| state.replica.install_failed());
            return Ok(());
        };

        self.engine.counting.command(CommandName::StateMachine(SMCommandName::InstallFullSnapshot));
        let meta = snapshot.meta;
        let span = debug_span!("install_snapshot", last = %Opt(&meta.last_log_id));
        let install = self.machine.install_snapshot(&meta, snapshot.snapshot).instrument(span);
        let Some(installed) = unless_stopped(&self.engine, install).await else { return Ok(()) };
        installed.map_err(|error| {
            StorageError::from_io_error(
                ErrorSubject::Snapshot(Some(meta.signature())),
                ErrorVerb::Write,
                error,
            )
        })?;

        let reply = self.engine.step(|state, _| {
            let reply = state.replica.installed();
            if reply.is_some() {
                state.members.install(meta.last_membership.log_id().clone(), membership);
                state.snapshot_meta = meta;
            }
            reply
        });
        // The sender may have given up. The snapshot is installed anyway.
        let _ = done.send(reply);
        Ok(())
    }

    /// Builds a snapshot in a separate task, so that entries can be applied at the same time.
    async fn build(&mut self, reason: &'static str) {
        let engine = self.engine.clone();
        engine.counting.command(CommandName::StateMachine(SMCommandName::BuildSnapshot));
        let Some(builder) = self.machine.try_create_snapshot_builder(false).await else {
            engine.step(|state, _| state.replica.built(None));
            return;
        };

        let task = Self::run_builder(engine, builder, reason);
        drop(C::spawn(task.instrument(debug_span!("build_snapshot").or_current())));
    }

    /// Builds a snapshot and reports it to the replica, unless the node stops first. If the builder fails, the node stops.
    async fn run_builder(engine: Arc<Engine<C>>, mut builder: SM::SnapshotBuilder, reason: &'static str) {
        let build = AssertUnwindSafe(builder.build_snapshot()).catch_unwind();
        let Select2::First(outcome) = C::AsyncRuntime::select2(build, engine.until_stopped()).await else {
            return;
        };
        let snapshot = match outcome {
            Ok(Ok(snapshot)) => snapshot,
            Ok(Err(error)) => {
                let error =
                    StorageError::from_io_error(ErrorSubject::Snapshot(None), ErrorVerb::Write, error);
                engine.stop(Fatal::StorageError(error));
                return;
            }
            Err(_) => {
                engine.stop(Fatal::Panicked);
                return;
            }
        };

        tracing::info!(id = %engine.id, last = %Opt(&snapshot.meta.last_log_id), reason, "built a snapshot");
        engine.counting.notification(NotificationName::StateMachine);
        engine.step(|state, _| {
            state.replica.built(snapshot.meta.last_log_id.clone());
            state.keep_snapshot_meta(snapshot.meta);
        });
    }
}

/// The result of `work`, or `None` if the node stopped and `work` did not end within [`MACHINE_STOP_MAX`].
async fn unless_stopped<C, T>(engine: &Engine<C>, work: impl Future<Output = T> + OptionalSend) -> Option<T>
where
    C: RaftTypeConfig,
    T: OptionalSend,
{
    let stopped = async {
        engine.until_stopped().await;
        C::sleep(MACHINE_STOP_MAX).await;
    };
    match C::AsyncRuntime::select2(work, stopped).await {
        Select2::First(out) => Some(out),
        Select2::Second(()) => None,
    }
}

/// Pairs an entry with its waiting client. Errors unless entries are consecutive and end with the committed `last`.
fn with_client<C: RaftTypeConfig>(
    entry: C::Entry,
    last: &LogIdOf<C>,
    expected: &mut u64,
    clients: &mut Taken<C>,
) -> Result<EntryResponder<C>, io::Error> {
    let log_id = entry.log_id();
    if log_id.index != *expected || (log_id.index >= last.index && log_id != *last) {
        return Err(io::Error::other(format!(
            "read entry {log_id} from the log store, expected index {expected} of those up to {last}"
        )));
    }
    *expected = expected.saturating_add(1);

    let client = clients.take(log_id.index).and_then(|client| client.committed(&log_id));
    let responder = client.map(|client| ApplyResponder::new(log_id, entry.get_membership(), client));
    Ok((entry, responder))
}
