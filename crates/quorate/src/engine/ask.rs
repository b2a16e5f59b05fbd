//! Sends vote requests, pre-vote requests and leadership transfers to one peer.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use quorate_core::Failover;
use quorate_core::message::{Transfer, VoteReply};
use quorate_core::work::Ask;
use tracing::{Instrument, debug_span};

use crate::engine::clock::random;
use crate::engine::heartbeat;
use crate::engine::network::{Panicked, guard_call, new_client, wait_for_factory};
use crate::engine::peer::PeerHandle;
use crate::engine::peer_health::CallKind;
use crate::engine::state::Engine;
use crate::errors::RPCError;
use crate::network::{NetStreamAppend, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory};
use crate::stats::counting::{CommandName, NotificationName};
use crate::type_config::alias::{MutexOf, VoteOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::display::Opt;
use crate::types::messages::{TransferLeaderRequest, VoteRequest, VoteResponse};
use crate::vote::RaftVote;

/// Maximum calls in flight. A further call drops the oldest one.
const CALLS_MAX: usize = 8;

/// Runs until the peer is [closed](PeerHandle::close). Each request has its own client.
///
/// A call goes on after its timeout, and beside later calls, because a late response still counts. Rounds of pre-votes all ask for the
/// same vote, and on a slow link each response arrives during a later round.
pub(crate) async fn run<C, NF>(engine: Arc<Engine<C>>, peer: Arc<PeerHandle<C>>, factory: Arc<MutexOf<C, NF>>)
where
    C: RaftTypeConfig,
    NF: RaftNetworkFactory<C>,
{
    let mut calls = VecDeque::new();
    loop {
        let mut next = pin!(next_request(&engine, &peer, &factory));
        let next = poll_fn(|cx| {
            calls.retain_mut(|call| FutureExt::poll_unpin(call, cx).is_pending());
            next.as_mut().poll(cx)
        });
        let Some((ask, client)) = next.await else { break };

        if calls.len() == CALLS_MAX {
            calls.pop_front();
            peer.call_failed(CallKind::Vote, &"no response in time");
        }
        let span = debug_span!("request", term = %engine.term());
        calls.push_back(Box::pin(use_client(&engine, &peer, client, ask).instrument(span)));
    }

    // The other voters should still learn of a leadership transfer after this node has stepped down.
    let timeout = Duration::from_millis(engine.config.election_timeout_min);
    let _ = Box::pin(C::timeout(timeout, join_all(calls))).await;
}

/// Waits for a request, and creates its client. `None` if the peer is closed.
///
/// The factory may be busy with another peer for several elections. So a vote request is taken only when its client exists, and is
/// never stale. A transfer is taken first, because it is still needed after this node has stepped down.
async fn next_request<C: RaftTypeConfig, NF: RaftNetworkFactory<C>>(
    engine: &Engine<C>,
    peer: &PeerHandle<C>,
    factory: &MutexOf<C, NF>,
) -> Option<(Ask<C::LeaderId>, NF::Network)> {
    let take = || engine.step(|state, _| state.replica.next_ask(&peer.id));
    while !peer.is_closed() {
        if !engine.look(|state| state.replica.peer_ready(&peer.id).ask) {
            peer.ask.wait().await;
            continue;
        }

        let is_leader = engine.look(|state| state.replica.leading().is_some());
        let transfer = if is_leader { take() } else { None };
        let client = Box::pin(new_client(peer, factory, CallKind::Vote)).await;

        // The request may have become obsolete during the wait, or `delayed_request` may have taken it.
        let Some(ask) = transfer.or_else(take) else { continue };
        match client {
            Ok(client) => return Some((ask, client)),
            // Drop the request, as a network may. If it stayed, this loop would call the factory again without a pause.
            Err(Panicked) => continue,
        }
    }
    None
}

/// The network is given `election_timeout_min` for a call, or the rest of the election in a quick failover.
fn timeout_of<C: RaftTypeConfig>(engine: &Engine<C>, ask: &Ask<C::LeaderId>) -> Duration {
    let ttl = Duration::from_millis(engine.config.election_timeout_min);
    let (failover, deadline) = engine.look(|state| (state.replica.failover(), state.replica.deadline()));
    match deadline {
        Some(end) if failover != Failover::AfterTimeout && matches!(ask, Ask::Vote(_)) => {
            ttl.max(end.since(engine.now()))
        }
        _ => ttl,
    }
}

/// Sends a request. If the peer grants it, the client stands in for the next ones of the election.
///
/// The factory creates one client at a time, and may be slow for the leader that has just failed. The vote request would then come too
/// late after the pre-vote, or the first heartbeat after the vote, and each later election would end in the same way.
async fn use_client<C, N>(engine: &Engine<C>, peer: &PeerHandle<C>, mut client: N, mut ask: Ask<C::LeaderId>)
where
    C: RaftTypeConfig,
    N: NetVote<C> + NetTransferLeader<C> + NetStreamAppend<C>,
{
    while call(engine, peer, &mut client, ask.clone()).await {
        if let Ask::Vote(request) = ask {
            return heartbeat::stand_in(engine, peer, client, &request.vote.leader_id).await;
        }
        let Some(next) = delayed_request(engine, peer).await else { return };
        ask = next;
    }
}

/// Takes a request for which [`next_request`] has no client yet, if there is one within an election timeout.
async fn delayed_request<C: RaftTypeConfig>(
    engine: &Engine<C>,
    peer: &PeerHandle<C>,
) -> Option<Ask<C::LeaderId>> {
    let end = engine.now() + Duration::from_millis(engine.config.election_timeout_min);
    while engine.now() < end && wait_for_factory(engine, peer).await {
        if let Some(ask) = engine.step(|state, _| state.replica.next_ask(&peer.id)) {
            return Some(ask);
        }
    }
    None
}

/// Returns whether the peer has granted a vote or a pre-vote.
async fn call<C, N>(engine: &Engine<C>, peer: &PeerHandle<C>, client: &mut N, ask: Ask<C::LeaderId>) -> bool
where
    C: RaftTypeConfig,
    N: NetVote<C> + NetTransferLeader<C>,
{
    let option = RPCOption::new(timeout_of(engine, &ask));
    match ask {
        Ask::PreVote(request) => request_pre_vote(engine, peer, client, request, option).await,
        Ask::Vote(request) => request_vote(engine, peer, client, request, option).await,
        Ask::Transfer(transfer) => {
            send_transfer(engine, peer, client, transfer, option).await;
            false
        }
    }
}

/// Returns whether the peer has granted the pre-vote.
async fn request_pre_vote<C: RaftTypeConfig>(
    engine: &Engine<C>,
    peer: &PeerHandle<C>,
    client: &mut impl NetVote<C>,
    request: quorate_core::message::VoteRequest<C::LeaderId>,
    option: RPCOption,
) -> bool {
    engine.counting.command(CommandName::SendPreVote);
    let rpc = request_of(engine, request.clone());
    let outcome = guard_call(peer, async { client.pre_vote(rpc, option).await }).await;
    // A reply does not count as a successful call: by default, a network grants pre-votes without one.
    let Some(reply) = take_reply(peer, outcome) else { return false };

    if !reply.granted {
        let reason = refusal_reason::<C>(&request, &reply);
        // A node that is cut off from the leader requests pre-votes without end.
        tracing::debug!(vote = %reply.vote, last = %Opt(&reply.last), reason, "the peer refused its pre-vote");
    }

    engine.counting.notification(NotificationName::PreVoteResponse);
    let random = random::<C>();
    engine.step(|state, now| state.replica.pre_vote_answer(now, random, &peer.id, &request.vote, &reply));
    reply.granted
}

/// Returns whether the peer has granted the vote.
async fn request_vote<C: RaftTypeConfig>(
    engine: &Engine<C>,
    peer: &PeerHandle<C>,
    client: &mut impl NetVote<C>,
    request: quorate_core::message::VoteRequest<C::LeaderId>,
    option: RPCOption,
) -> bool {
    engine.counting.command(CommandName::SendVote);
    let rpc = request_of(engine, request.clone());
    let outcome = guard_call(peer, async { client.vote(rpc, option).await }).await;
    let Some(reply) = take_reply(peer, outcome) else { return false };
    peer.call_succeeded(CallKind::Vote);

    if !reply.granted {
        let reason = refusal_reason::<C>(&request, &reply);
        let vote = &reply.vote;
        let last = Opt(&reply.last);
        tracing::info!(id = %engine.id, peer = %peer.id, %vote, %last, reason, "the peer refused its vote");
    }

    engine.counting.notification(NotificationName::VoteResponse);
    // Each response draws a number. Without this one, the recorded seeds of simulations would give other runs.
    let _ = random::<C>();
    engine.step(|state, now| state.replica.vote_answer(now, &peer.id, &request.vote, &reply));
    reply.granted
}

async fn send_transfer<C: RaftTypeConfig>(
    engine: &Engine<C>,
    peer: &PeerHandle<C>,
    client: &mut impl NetTransferLeader<C>,
    transfer: Transfer<C::LeaderId>,
    option: RPCOption,
) {
    engine.counting.command(CommandName::BroadcastTransferLeader);
    let is_target = transfer.to == peer.id;
    if is_target {
        tracing::info!(id = %engine.id, to = %peer.id, "transferring leadership");
    }

    let call = async { client.transfer_leader(transfer_of(transfer), option).await };
    match guard_call(peer, call).await {
        Ok(Err(error)) if is_target => {
            tracing::warn!(id = %engine.id, to = %peer.id, error = error.to_string(), "failed to send a leadership transfer to its target");
        }
        Ok(Err(error)) => tracing::debug!(%error, "failed to send a leadership transfer"),
        _ => {}
    }
}

/// The reply to a vote or pre-vote request. Records a failure if there is none.
fn take_reply<C: RaftTypeConfig>(
    peer: &PeerHandle<C>,
    outcome: Result<Result<VoteResponse<C>, RPCError<C>>, Panicked>,
) -> Option<VoteReply<C::LeaderId>> {
    match outcome.unwrap_or_else(|panicked| Err(panicked.error())) {
        Ok(response) => Some(reply_of(response)),
        Err(error) => {
            peer.call_failed(CallKind::Vote, &error);
            None
        }
    }
}

/// What a refusal shows of its reason. The voter logs the exact one.
fn refusal_reason<C: RaftTypeConfig>(
    request: &quorate_core::message::VoteRequest<C::LeaderId>,
    reply: &VoteReply<C::LeaderId>,
) -> &'static str {
    if reply.last > request.last {
        "its log is ahead"
    } else if request.vote >= reply.vote {
        "it probably still hears a leader; see its log"
    } else {
        "it has a later term, or another vote in this term"
    }
}

fn request_of<C: RaftTypeConfig>(
    engine: &Engine<C>,
    request: quorate_core::message::VoteRequest<C::LeaderId>,
) -> VoteRequest<C> {
    let from = if request.transfer { engine.look(|state| state.transfer_from.clone()) } else { None };
    let from = from.map(|from| VoteOf::<C>::from_leader_id(from.leader_id, from.committed));
    let vote = VoteOf::<C>::from_leader_id(request.vote.leader_id, request.vote.committed);
    VoteRequest { vote, last_log_id: request.last, leadership_transfer_from: from }
}

fn reply_of<C: RaftTypeConfig>(response: VoteResponse<C>) -> VoteReply<C::LeaderId> {
    let vote = response.vote.to_owned_vote();
    VoteReply { vote, granted: response.vote_granted, last: response.last_log_id }
}

fn transfer_of<C: RaftTypeConfig>(transfer: Transfer<C::LeaderId>) -> TransferLeaderRequest<C> {
    let from = VoteOf::<C>::from_leader_id(transfer.from.leader_id, transfer.from.committed);
    TransferLeaderRequest::new(from, transfer.to, transfer.last)
}
