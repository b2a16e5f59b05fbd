//! Sends the newest snapshot to one peer when the log no longer contains the entries that the peer needs.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::work::SendSnapshot;
use tracing::{Instrument, debug_span};

use crate::base::OptionalSend;
use crate::engine::apply::StateMachineCall;
use crate::engine::network::{guard, guard_call, new_client};
use crate::engine::peer::PeerHandle;
use crate::engine::peer_health::CallKind;
use crate::engine::state::Engine;
use crate::engine::sync::{Signal, yield_now};
use crate::errors::{ReplicationClosed, StreamingError};
use crate::network::{Backoff, NetBackoff, NetSnapshot, RPCOption, RaftNetworkFactory};
use crate::runtime::{AsyncRuntime, MpscSender, OneshotSender, Select2};
use crate::stats::counting::{CommandName, NotificationName, SMCommandName};
use crate::storage::RaftStateMachine;
use crate::type_config::alias::{LogIdOf, MpscSenderOf, MutexOf, SmSnapshotOf, VoteOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::display::Opt;
use crate::vote::RaftVote;

/// Maximum consecutive network failures that are retried at once.
const RETRIES_AT_ONCE_MAX: u32 = 10;

/// Delay after the last one of a backoff.
const BACKOFF_LAST: Duration = Duration::from_millis(500);

/// Runs until the peer is [closed](PeerHandle::close).
pub(crate) async fn run<C, NF, SM>(
    engine: Arc<Engine<C>>,
    peer: Arc<PeerHandle<C>>,
    factory: Arc<MutexOf<C, NF>>,
    commands: MpscSenderOf<C, StateMachineCall<SM>>,
) where
    C: RaftTypeConfig,
    NF: RaftNetworkFactory<C>,
    NF::Network: NetSnapshot<C, SnapshotData = SM::SnapshotData>,
    SM: RaftStateMachine<C>,
{
    let mut retries = Retries::default();
    while !peer.is_closed() {
        let Some(work) = engine.step(|state, now| state.replica.next_snapshot(now, &peer.id)) else {
            peer.snapshot.wait().await;
            continue;
        };
        // Boxed, so that the idle loop is small.
        Box::pin(attempt::<C, NF, SM>(&engine, &peer, &factory, &commands, work, &mut retries)).await;
    }
}

/// The failures since the last success.
#[derive(Default)]
struct Retries {
    failures: u32,
    backoff: Option<Backoff>,
}

/// Sends one snapshot. After a failure, waits until the next attempt is due.
async fn attempt<C, NF, SM>(
    engine: &Arc<Engine<C>>,
    peer: &Arc<PeerHandle<C>>,
    factory: &MutexOf<C, NF>,
    commands: &MpscSenderOf<C, StateMachineCall<SM>>,
    work: SendSnapshot<C::LeaderId>,
    retries: &mut Retries,
) where
    C: RaftTypeConfig,
    NF: RaftNetworkFactory<C>,
    NF::Network: NetSnapshot<C, SnapshotData = SM::SnapshotData>,
    SM: RaftStateMachine<C>,
{
    engine.counting.command(CommandName::ReplicateSnapshot);
    let (ticket, session) = (work.ticket, peer.session());
    if retries.failures == 0 {
        tracing::info!(id = %engine.id, peer = %peer.id, reason = "the entries that it needs are purged", "sending a snapshot to a peer");
    }
    let mut client = None;
    let outcome = match new_client(peer, factory, CallKind::Snapshot).await {
        Ok(created) => transfer(engine, peer, client.insert(created), commands, work, session).await,
        Err(panicked) => Err(panicked.error()),
    };
    let delay = match outcome {
        Ok(()) if engine.look(|state| state.replica.peer_ready(&peer.id).snapshot) => {
            tracing::debug!("the peer responded, but still needs a snapshot");
            retries.failures = retries.failures.saturating_add(1);
            // An immediate retry would not help.
            true
        }
        Ok(()) => {
            peer.call_succeeded(CallKind::Snapshot);
            *retries = Retries::default();
            return;
        }
        Err(error) => {
            peer.call_failed(CallKind::Snapshot, &error);
            retries.failures = retries.failures.saturating_add(1);
            matches!(error, StreamingError::Unreachable(_)) || retries.failures > RETRIES_AT_ONCE_MAX
        }
    };
    if delay {
        let delays =
            || client.as_ref().and_then(NetBackoff::backoff).unwrap_or_else(|| engine.config.build_backoff());
        let wait = guard(peer, || retries.backoff.get_or_insert_with(delays).next())
            .ok()
            .flatten()
            .unwrap_or(BACKOFF_LAST);
        let _ = C::AsyncRuntime::select2(C::sleep(wait), peer.snapshot_retry.wait()).await;
    }
    engine.step(|state, _| state.replica.peer_lost(&peer.id, &ticket));
}

async fn transfer<C, N, SM>(
    engine: &Arc<Engine<C>>,
    peer: &Arc<PeerHandle<C>>,
    client: &mut N,
    commands: &MpscSenderOf<C, StateMachineCall<SM>>,
    work: SendSnapshot<C::LeaderId>,
    session: u64,
) -> Result<(), StreamingError<C>>
where
    C: RaftTypeConfig,
    N: NetSnapshot<C, SnapshotData = SM::SnapshotData>,
    SM: RaftStateMachine<C>,
{
    let closed = |cause: &str| StreamingError::Closed(ReplicationClosed::new(cause));
    let current = current_snapshot(engine, commands).await;
    let snapshot = match current.unwrap_or_else(|| Err(std::io::Error::other("there is none"))) {
        Ok(snapshot) => snapshot,
        Err(cause) => {
            // Entries are purged, so there was a snapshot. The application may have deleted it: build another one.
            engine.step(|state, _| state.replica.snapshot_now());
            return Err(closed(&format!("cannot read this node's snapshot ({cause}); requesting a new one")));
        }
    };
    let last: Option<LogIdOf<C>> = snapshot.meta.last_log_id.clone();
    let vote = VoteOf::<C>::from_leader_id(work.vote.leader_id.clone(), work.vote.committed);
    let option = RPCOption::new(engine.config.install_snapshot_timeout());
    let option = option.with_snapshot_chunk_size(engine.config.snapshot_max_chunk_size as usize);
    let cancel = Cancel::default();
    let span = debug_span!("send_snapshot", term = %engine.term(), last = %Opt(&last));
    let sending =
        guard_call(peer, async { client.full_snapshot(vote, snapshot, cancel.cancelled(), option).await })
            .instrument(span);
    // The network may block this thread while it encodes. A yield wakes another thread of tokio, which then runs the timers.
    yield_now().await;
    let answer = match C::AsyncRuntime::select2(sending, ended(peer, session)).await {
        Select2::First(answer) => answer.unwrap_or_else(|panicked| Err(panicked.error()))?,
        Select2::Second(()) => return Err(closed("the transfer is obsolete")),
    };
    let vote = answer.vote.to_owned_vote();
    if vote == work.vote {
        tracing::info!(id = %engine.id, peer = %peer.id, last = %Opt(&last), "the peer has received the snapshot");
    }
    engine.counting.notification(NotificationName::ReplicationProgress);
    engine
        .step(|state, now| state.replica.snapshot_answer(now, &peer.id, &work.ticket, last.as_ref(), &vote));
    Ok(())
}

/// Cancels the transfer in the network, including tasks that the network may have spawned.
#[derive(Default)]
struct Cancel {
    over: Arc<Signal>,
}

impl Cancel {
    fn cancelled(&self) -> impl Future<Output = ReplicationClosed> + OptionalSend + 'static {
        let over = self.over.clone();
        async move {
            over.wait().await;
            ReplicationClosed::new("leadership or the peer's membership has ended")
        }
    }
}

impl Drop for Cancel {
    fn drop(&mut self) {
        self.over.raise();
    }
}

/// Completes when the transfer is obsolete.
async fn ended<C: RaftTypeConfig>(peer: &PeerHandle<C>, session: u64) {
    while peer.session() == session && !peer.is_closed() {
        peer.snapshot_ended.wait().await;
    }
}

/// Reads the state machine's newest snapshot, between two batches of entries. `None` if there is none, or the node stops.
pub(crate) async fn current_snapshot<C, SM>(
    engine: &Engine<C>,
    commands: &MpscSenderOf<C, StateMachineCall<SM>>,
) -> Option<std::io::Result<SmSnapshotOf<C, SM>>>
where
    C: RaftTypeConfig,
    SM: RaftStateMachine<C>,
{
    let (tx, rx) = C::oneshot();
    let command = StateMachineCall {
        after: 0,
        run: Box::new(move |machine: &mut SM| {
            Box::pin(async move {
                // The caller may have given up.
                let _ = tx.send(machine.get_current_snapshot().await);
            })
        }),
    };
    engine.counting.command(CommandName::StateMachine(SMCommandName::GetSnapshot));
    commands.send(command).await.ok()?;
    engine.apply_work.raise();
    rx.await.ok()?.transpose()
}
