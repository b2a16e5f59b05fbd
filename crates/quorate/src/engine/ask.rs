//! Sends vote requests, pre-vote requests and leadership transfers to one peer.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::Failover;
use quorate_core::message::{Transfer, VoteReply};
use quorate_core::work::Ask;
use tracing::{Instrument, debug_span};

use crate::engine::clock::random;
use crate::engine::network::{guard_call, new_client};
use crate::engine::peer::PeerHandle;
use crate::engine::peer_health::CallKind;
use crate::engine::state::Engine;
use crate::network::{NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory};
use crate::stats::counting::{CommandName, NotificationName};
use crate::type_config::alias::{MutexOf, VoteOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::display::Opt;
use crate::types::messages::{TransferLeaderRequest, VoteRequest, VoteResponse};
use crate::vote::RaftVote;

/// Runs until the peer is [closed](PeerHandle::close). Each request has its own client.
///
/// The network is given `election_timeout_min` for a call, or the rest of the election in a quick failover. A later response still
/// counts: an overdue call is dropped only for the next request.
pub(crate) async fn run<C, NF>(engine: Arc<Engine<C>>, peer: Arc<PeerHandle<C>>, factory: Arc<MutexOf<C, NF>>)
where
    C: RaftTypeConfig,
    NF: RaftNetworkFactory<C>,
{
    let ttl = Duration::from_millis(engine.config.election_timeout_min);
    while !peer.is_closed() {
        let Some(ask) = engine.step(|state, _| state.replica.next_ask(&peer.id)) else {
            peer.ask.wait().await;
            continue;
        };
        let ttl = match engine.look(|state| (state.replica.failover(), state.replica.deadline())) {
            (mode, Some(end)) if mode != Failover::AfterTimeout && matches!(ask, Ask::Vote(_)) => {
                ttl.max(end.since(engine.now()))
            }
            _ => ttl,
        };
        // Boxed, so that the idle loop is small.
        Box::pin(async {
            let Ok(client) = new_client(&peer, &factory, CallKind::Vote).await else { return };
            let superseded = async {
                C::sleep(ttl).await;
                while !peer.is_closed() && !engine.look(|state| state.replica.peer_ready(&peer.id).ask) {
                    peer.ask.wait().await;
                }
                peer.call_failed(CallKind::Vote, &"no response in time");
            };
            C::select2(put(&engine, &peer, client, ask, ttl), superseded).await;
        })
        .instrument(debug_span!("request", term = %engine.term()))
        .await;
    }
}

async fn put<C, N>(
    engine: &Engine<C>,
    peer: &PeerHandle<C>,
    mut client: N,
    ask: Ask<C::LeaderId>,
    ttl: Duration,
) where
    C: RaftTypeConfig,
    N: NetVote<C> + NetTransferLeader<C>,
{
    let option = RPCOption::new(ttl);
    let (request, pre) = match ask {
        Ask::PreVote(request) => (request, true),
        Ask::Vote(request) => (request, false),
        Ask::Transfer(transfer) => {
            engine.counting.command(CommandName::BroadcastTransferLeader);
            let call = async { client.transfer_leader(transfer_of(transfer), option).await };
            if let Ok(Err(error)) = guard_call(peer, call).await {
                tracing::debug!(%error, "failed to send a leadership transfer");
            }
            return;
        }
    };

    engine.counting.command(if pre { CommandName::SendPreVote } else { CommandName::SendVote });
    let rpc = request_of(engine, request.clone());
    let call =
        async { if pre { client.pre_vote(rpc, option).await } else { client.vote(rpc, option).await } };
    let reply = match guard_call(peer, call).await.unwrap_or_else(|panicked| Err(panicked.error())) {
        Ok(response) => reply_of(response),
        Err(error) => return peer.call_failed(CallKind::Vote, &error),
    };
    // By default, a network grants pre-votes without a call.
    if !pre {
        peer.call_succeeded(CallKind::Vote);
    }
    if !reply.granted {
        let reason = refusal_reason::<C>(&request, &reply);
        tracing::debug!(pre, vote = %reply.vote, last = %Opt(&reply.last), reason, "the peer refused its vote");
    }

    engine.counting.notification(if pre {
        NotificationName::PreVoteResponse
    } else {
        NotificationName::VoteResponse
    });
    let random = random::<C>();
    engine.step(|state, now| {
        if pre {
            state.replica.pre_vote_answer(now, random, &peer.id, &request.vote, &reply);
        } else {
            state.replica.vote_answer(now, &peer.id, &request.vote, &reply);
        }
    });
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
    let from = engine.look(|state| state.transfer_from.clone()).filter(|_| request.transfer);
    let from = from.map(|from| VoteOf::<C>::from_leader_id(from.leader_id, from.committed));
    let vote = VoteOf::<C>::from_leader_id(request.vote.leader_id, request.vote.committed);
    VoteRequest::with_transfer(vote, request.last, from)
}

fn reply_of<C: RaftTypeConfig>(response: VoteResponse<C>) -> VoteReply<C::LeaderId> {
    let vote = response.vote.to_owned_vote();
    VoteReply { vote, granted: response.vote_granted, last: response.last_log_id }
}

fn transfer_of<C: RaftTypeConfig>(transfer: Transfer<C::LeaderId>) -> TransferLeaderRequest<C> {
    let from = VoteOf::<C>::from_leader_id(transfer.from.leader_id, transfer.from.committed);
    TransferLeaderRequest::new(from, transfer.to, transfer.last)
}
