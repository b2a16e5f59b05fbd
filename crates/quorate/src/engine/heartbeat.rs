//! Sends heartbeats to one peer, with a separate client, so that they do not wait behind entries and snapshots.
//!
//! A response may take longer than the interval between heartbeats. On a network with real streams, several heartbeats
//! are then in flight. Each response counts for the lease from the time at which its request was sent.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::mem::replace;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use futures_util::{Stream, StreamExt, TryFutureExt, stream};
use quorate_core::Time;
use quorate_core::message::{AppendReply, Ticket};
use quorate_core::work::SendHeartbeat;
use quorate_rt::nonpoison::Mutex;
use tracing::{Instrument, debug_span};

use crate::engine::append::reply_of;
use crate::engine::network::{Panicked, guard, guard_call, new_client, outgoing, wait_for_factory};
use crate::engine::peer::{Outlet, PeerHandle};
use crate::engine::peer_health::CallKind;
use crate::engine::state::{Engine, EngineState};
use crate::engine::sync::yield_now;
use crate::network::{NetStreamAppend, RPCOption, RaftNetworkFactory};
use crate::runtime::Instant as _;
use crate::stats::counting::{CommandName, NotificationName};
use crate::type_config::alias::{InstantOf, MutexOf, VoteOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::messages::AppendEntriesRequest;
use crate::vote::RaftVote;

/// Maximum heartbeats in flight.
const IN_FLIGHT_MAX: usize = 64;

/// The heartbeats of one stream.
struct HeartbeatStream<C: RaftTypeConfig> {
    outlet: Arc<Outlet>,
    /// Those without a response, oldest first, and when the network took them. Responses arrive in the same order.
    sent: Mutex<VecDeque<(Ticket, InstantOf<C>)>>,
    /// How many the network took.
    taken: AtomicU64,
}

impl<C: RaftTypeConfig> HeartbeatStream<C> {
    /// The first heartbeat is in flight from the start, although the network may never take it.
    fn new(outlet: Arc<Outlet>, first: Ticket) -> Self {
        Self { outlet, sent: Mutex::new([(first, C::now())].into()), taken: AtomicU64::new(0) }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(Ticket, InstantOf<C>)>> {
        self.sent.lock()
    }

    /// When the oldest heartbeat in flight was sent.
    fn oldest(&self) -> Option<InstantOf<C>> {
        self.lock().front().map(|(_, sent)| *sent)
    }
}

/// Runs until the peer is [closed](PeerHandle::close).
pub(crate) async fn run<C, NF>(engine: Arc<Engine<C>>, peer: Arc<PeerHandle<C>>, factory: Arc<MutexOf<C, NF>>)
where
    C: RaftTypeConfig,
    NF: RaftNetworkFactory<C>,
{
    let mut client = None;
    let mut timeout = engine.config.append_timeout();
    while let Some(heartbeat) = next(&engine, &peer).await {
        if client.is_none() {
            client = Box::pin(new_client(&peer, &factory, CallKind::Heartbeat)).await.ok();
            peer.has_heartbeat_client.store(true, Ordering::Relaxed);
        }
        let heartbeats = Arc::new(HeartbeatStream::new(peer.heartbeat.open(), heartbeat.ticket));
        let span = debug_span!("stream", term = %engine.term());
        let outcome = match &mut client {
            // Boxed, so that the idle loop is small.
            Some(client) => {
                Box::pin(
                    stream(&engine, &peer, client, &heartbeats, heartbeat, &mut timeout).instrument(span),
                )
                .await
            }
            None => Err(Panicked),
        };
        let has_worked = outcome.unwrap_or_else(|Panicked| {
            client = None;
            false
        });
        if !has_worked {
            // The network may be slower than before, or the next attempt may work. Try both.
            let (least, most) = (engine.config.append_timeout(), timeout_max(&engine));
            timeout = if timeout < most { most } else { least };
        }
        peer.heartbeat.close();
        // The connection may have broken since the heartbeat before. Then another one follows at once.
        let again = has_worked && !heartbeats.lock().is_empty();
        engine.step(|state, _| state.replica.heartbeats_lost(&peer.id, again));
    }
}

/// Sends heartbeats with the client through which the peer has voted for `candidate`, until [`run`] has a client of its own.
pub(crate) async fn stand_in<C: RaftTypeConfig>(
    engine: &Engine<C>,
    peer: &PeerHandle<C>,
    mut client: impl NetStreamAppend<C>,
    candidate: &C::LeaderId,
) {
    let timeout = timeout_max(engine);
    while wait_for_factory(engine, peer).await {
        let is_current = engine.look(|state| state.replica.vote().leader_id == *candidate);
        if !is_current || peer.has_heartbeat_client.load(Ordering::Relaxed) {
            return;
        }
        let Some(heartbeat) = engine.step(|state, now| state.replica.next_heartbeat(now, &peer.id)) else {
            continue;
        };

        let ticket = heartbeat.ticket;
        let input = stream::iter([request_of(engine, heartbeat)]);
        let call = guard_call(peer, async {
            client.stream_append(input, RPCOption::new(timeout)).await.ok()?.next().await?.ok()
        });
        let Ok(answer) = C::timeout(timeout, call).await.unwrap_or(Ok(None)) else { return };
        let reply = answer.map(|answer| reply_of::<C>(answer).0);
        engine.step(|state, now| state.replica.heartbeat_answer(now, &peer.id, &ticket, reply.as_ref()));
    }
}

/// Waits until a heartbeat is due. `None` if the peer is closed.
async fn next<C: RaftTypeConfig>(
    engine: &Engine<C>,
    peer: &PeerHandle<C>,
) -> Option<SendHeartbeat<C::LeaderId>> {
    while !peer.is_closed() {
        if !engine.look(|state| waits_for_store(state, engine.now(), &peer.id))
            && let Some(heartbeat) = engine.step(|state, now| state.replica.next_heartbeat(now, &peer.id))
        {
            return Some(heartbeat);
        }
        peer.heartbeat.wait().await;
    }
    None
}

/// Whether the log store holds up the heartbeats to a peer, so that the voters can elect a leader whose store works.
///
/// A store that blocks its thread also stops the clock loop, which would let this leader step down. Reads need no clock. Their heartbeats
/// would keep the leader in office, although it takes no write.
fn waits_for_store<C: RaftTypeConfig>(state: &EngineState<C>, now: Time, peer: &C::NodeId) -> bool {
    let options = state.replica.options();
    if state.clock_armed.is_some_and(|due| now > due + options.election_timeout_min) {
        return true;
    }
    let mut peers = state.replica.leading().into_iter().flat_map(|leader| leader.peers());
    state.timers.heartbeats_wait_for_reads
        && peers.any(|(id, progress)| id == peer && progress.read_hangs(now, options.heartbeat_interval))
}

/// A response that took longer than the lease is of no use.
fn timeout_max<C: RaftTypeConfig>(engine: &Engine<C>) -> Duration {
    engine.config.append_timeout().max(Duration::from_millis(engine.config.election_timeout_max))
}

/// Sends a heartbeat and the following ones over one stream, until it fails or a response is overdue. Returns whether any
/// heartbeat succeeded.
///
/// `timeout` is how long to wait for a response: longer, if the previous one took long.
async fn stream<C, N>(
    engine: &Arc<Engine<C>>,
    peer: &Arc<PeerHandle<C>>,
    client: &mut N,
    heartbeats: &Arc<HeartbeatStream<C>>,
    first: SendHeartbeat<C::LeaderId>,
    timeout: &mut Duration,
) -> Result<bool, Panicked>
where
    C: RaftTypeConfig,
    N: NetStreamAppend<C>,
{
    let input = outgoing(engine.clone(), requests(engine.clone(), peer.clone(), heartbeats.clone(), first));
    let opening = guard(peer, || client.stream_append(input, RPCOption::new(*timeout)))?;
    let mut answers = pin!(opening.try_flatten_stream());
    let (mut has_worked, mut taken) = (false, 0);
    // Runs while a heartbeat is due or in flight.
    let mut alarm = Some(Box::pin(C::sleep(*timeout)));
    loop {
        let answer = poll_fn(|cx| {
            if let Poll::Ready(answer) = guard(peer, || answers.poll_next_unpin(cx))? {
                return Poll::Ready(Ok(Some(answer)));
            }
            if alarm.is_none() && peer.heartbeat_due.poll(cx).is_ready() {
                alarm = Some(Box::pin(C::sleep(*timeout)));
            }
            alarm.as_mut().map_or(Poll::Pending, |alarm| alarm.as_mut().poll(cx).map(|()| Ok(None)))
        });
        let answer = match answer.await? {
            Some(Some(Ok(answer))) => answer,
            Some(Some(Err(error))) => {
                peer.call_failed(CallKind::Heartbeat, &error);
                return Ok(has_worked);
            }
            Some(None) => return Ok(has_worked),
            None => {
                let before = replace(&mut taken, heartbeats.taken.load(Ordering::Relaxed));
                let is_due = || engine.look(|state| state.replica.peer_ready(&peer.id).heartbeat);
                alarm = match heartbeats.oldest().map(|sent| sent + *timeout) {
                    Some(deadline) if deadline > C::now() => Some(Box::pin(C::sleep_until(deadline))),
                    // The next stream gets more time.
                    Some(_) if *timeout < timeout_max(engine) => return Ok(false),
                    Some(_) => {
                        peer.call_failed(CallKind::Heartbeat, &"no response in time");
                        return Ok(false);
                    }
                    // The network takes no more requests.
                    None if peer.is_closed() || is_due() && before == taken => return Ok(false),
                    None => None,
                };
                continue;
            }
        };
        // Without a request for this response, the network is out of step.
        let Some((ticket, sent)) = heartbeats.lock().pop_front() else { return Ok(false) };
        let time = C::now().saturating_duration_since(sent);
        *timeout = (engine.config.append_timeout() + time).min(timeout_max(engine));
        let (reply, _) = reply_of::<C>(answer);
        peer.call_succeeded(CallKind::Heartbeat);
        engine.counting.notification(match &reply {
            AppendReply::HigherVote(_) => NotificationName::HigherVote,
            _ => NotificationName::HeartbeatProgress,
        });
        engine.step(|state, now| state.replica.heartbeat_answer(now, &peer.id, &ticket, Some(&reply)));
        // The responses end after any other one.
        let AppendReply::Success(_) = reply else { return Ok(false) };
        has_worked = true;
    }
}

/// The requests of one stream. Each is created when the network polls for it and a heartbeat is due.
fn requests<C: RaftTypeConfig>(
    engine: Arc<Engine<C>>,
    peer: Arc<PeerHandle<C>>,
    heartbeats: Arc<HeartbeatStream<C>>,
    first: SendHeartbeat<C::LeaderId>,
) -> impl Stream<Item = AppendEntriesRequest<C>> {
    stream::unfold((engine, peer, heartbeats, Some(first)), |(engine, peer, heartbeats, first)| async move {
        if let Some(first) = first {
            return Some((request_of(&engine, first), (engine, peer, heartbeats, None)));
        }
        let heartbeat = loop {
            if heartbeats.outlet.has_ended() || peer.is_closed() {
                return None;
            }
            let has_capacity = heartbeats.lock().len() < IN_FLIGHT_MAX;
            let due = || {
                engine.take(|state| {
                    let now = engine.now();
                    if waits_for_store(state, now, &peer.id) {
                        None
                    } else {
                        state.replica.next_heartbeat(now, &peer.id)
                    }
                })
            };
            match has_capacity.then(due).flatten() {
                Some(heartbeat) => break heartbeat,
                None => heartbeats.outlet.more.wait().await,
            }
            // tokio runs a woken task next. The first reader would get a round of its own, while the others are ready to run.
            if engine.look(|state| state.reads.has_many_readers()) {
                yield_now().await;
            }
        };
        heartbeats.taken.fetch_add(1, Ordering::Relaxed);
        heartbeats.lock().push_back((heartbeat.ticket, C::now()));
        if heartbeats.outlet.has_ended() {
            // The network still polls a stream that is over.
            engine.step(|state, _| state.replica.heartbeats_lost(&peer.id, true));
            return None;
        }
        Some((request_of(&engine, heartbeat), (engine, peer, heartbeats, None)))
    })
}

fn request_of<C: RaftTypeConfig>(
    engine: &Engine<C>,
    heartbeat: SendHeartbeat<C::LeaderId>,
) -> AppendEntriesRequest<C> {
    engine.counting.command(CommandName::BroadcastHeartbeat);
    AppendEntriesRequest {
        vote: VoteOf::<C>::from_leader_id(heartbeat.vote.leader_id, heartbeat.vote.committed),
        prev_log_id: heartbeat.prev,
        entries: Vec::new(),
        leader_commit: heartbeat.commit,
    }
}
