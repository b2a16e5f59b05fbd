//! Sends vote requests, pre-vote requests and leadership transfers to one peer.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::Failover;
use quorate_core::message::{Transfer, VoteReply};
use quorate_core::work::Ask;

use crate::engine::clock::random;
use crate::engine::peer::PeerHandle;
use crate::engine::state::Engine;
use crate::errors::RPCError;
use crate::network::{NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory};
use crate::runtime::Mutex;
use crate::stats::counting::{CommandName, NotificationName};
use crate::type_config::alias::{MutexOf, VoteOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::messages::{TransferLeaderRequest, VoteRequest, VoteResponse};
use crate::vote::RaftVote;

/// Runs until the peer is removed or the node stops. Each request has its own client.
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
            let client = factory.lock().await.new_client(peer.id.clone(), &peer.node).await;
            let superseded = async {
                C::sleep(ttl).await;
                while !peer.is_closed() && !engine.look(|state| state.replica.peer_ready(&peer.id).ask) {
                    peer.ask.wait().await;
                }
            };
            C::select2(put(&engine, &peer, client, ask, ttl), superseded).await;
        })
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
    let (asked, pre, answer) = match ask {
        Ask::PreVote(request) => {
            engine.counting.command(CommandName::SendPreVote);
            let asked = request.vote.clone();
            (asked, true, client.pre_vote(request_of(engine, request), option).await)
        }
        Ask::Vote(request) => {
            engine.counting.command(CommandName::SendVote);
            let asked = request.vote.clone();
            (asked, false, client.vote(request_of(engine, request), option).await)
        }
        Ask::Transfer(transfer) => {
            engine.counting.command(CommandName::BroadcastTransferLeader);
            if let Err(error) = client.transfer_leader(transfer_of(transfer), option).await {
                tracing::debug!(id = %engine.id, peer = %peer.id, %error, "failed to send a leadership transfer");
            }
            return;
        }
    };
    match answer {
        Ok(response) => {
            engine.counting.notification(match pre {
                true => NotificationName::PreVoteResponse,
                false => NotificationName::VoteResponse,
            });
            let (random, reply) = (random::<C>(), reply_of(response));
            engine.step(|state, now| {
                if pre {
                    state.replica.pre_vote_answer(now, random, &peer.id, &asked, &reply);
                } else {
                    state.replica.vote_answer(now, &peer.id, &asked, &reply);
                }
            });
        }
        Err(error) => unanswered(engine, peer, &error),
    }
}

fn unanswered<C: RaftTypeConfig>(engine: &Engine<C>, peer: &PeerHandle<C>, error: &RPCError<C>) {
    tracing::debug!(id = %engine.id, peer = %peer.id, %error, "vote request failed");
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
