//! Answers the [questions](crate::cluster::peers) of other nodes: passes each to its room, and puts the result on the wire.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_grpc::{CallHandler, CallRefusal, Caller, FrameStream, Lane};

use crate::cluster::peers::{Elsewhere, Held, Topic};
use crate::cluster::wire::{CALL_KIND, PeerCall, PeerRequest, PeerResponse};
use crate::main_group::MainGroup;
use crate::state::command::{decode, encode};

/// Returns how a node is, as JSON.
pub(crate) type Reporter = fn(&MainGroup) -> serde_json::Result<Vec<u8>>;

/// Handles the calls of peers.
pub(crate) struct PeerCallHandler {
    // Weak, so that connections do not keep a node alive whose handles are gone.
    group: Weak<MainGroup>,
    report: Reporter,
}

impl PeerCallHandler {
    pub(crate) fn new(group: Weak<MainGroup>, report: Reporter) -> Self {
        Self { group, report }
    }

    fn group(&self) -> Result<Arc<MainGroup>, CallRefusal> {
        self.group.upgrade().ok_or(CallRefusal::Overloaded { retry_after: Duration::ZERO })
    }

    async fn tell(&self, group: &MainGroup, topic: Topic, body: &[u8]) -> Result<Bytes, CallRefusal> {
        let json = match topic {
            Topic::Report => (self.report)(group),
            Topic::Fitness => {
                group.records.hear(body);
                serde_json::to_vec(&group.eligibility.told())
            }
            Topic::Clocks => match serde_json::from_slice(body) {
                Ok(record) => serde_json::to_vec(&group.time.receive(record).await),
                Err(error) => Err(error),
            },
            Topic::History => group.records.answer(body),
            Topic::Reach => serde_json::to_vec(&group.eligibility.voters_in_reach().await),
            Topic::Application => {
                return group.questions.answer(body).ok_or(CallRefusal::UnknownKind { kind: topic as u32 });
            }
        };
        json.map(Bytes::from).map_err(|error| refusal(&error.to_string()))
    }
}

impl CallHandler for PeerCallHandler {
    fn call(&self, caller: Caller, kind: u32, body: Bytes) -> BoxFuture<'_, Result<Bytes, CallRefusal>> {
        Box::pin(async move {
            let topics = [
                Topic::Report,
                Topic::Fitness,
                Topic::Application,
                Topic::Reach,
                Topic::Clocks,
                Topic::History,
            ];
            if let Some(topic) = topics.into_iter().find(|topic| *topic as u32 == kind && caller.is_member) {
                return self.tell(&*self.group()?, topic, &body).await;
            }
            // A request that cannot be decoded comes from a newer version.
            let asked = (kind == CALL_KIND).then(|| decode::<PeerCall>(&body).ok());
            let asked = asked.flatten().ok_or(CallRefusal::UnknownKind { kind })?;
            match &asked.request {
                PeerRequest::Join { id, member } => {
                    if id.to_string() != caller.peer.node_id || member.uid.0 != caller.peer.uid {
                        return Err(refusal("a node may add only itself"));
                    }
                }
                PeerRequest::Bootstrap { .. } => {}
                _ if caller.is_member => {}
                _ => return Err(refusal("only members may ask this")),
            }
            let response = respond(&*self.group()?, asked).await.unwrap_or_else(PeerResponse::from);
            encode(&response).map_err(|message| refusal(&message))
        })
    }

    fn accept_frame_stream(
        &self,
        caller: Caller,
        kind: u32,
        lane: Lane,
        pipe: FrameStream,
    ) -> Result<(), CallRefusal> {
        let from = caller.peer.node_id.parse().map_err(|_| refusal("only members may open a pipe"))?;
        self.group()?.peers.take_pipe(from, kind, lane, pipe)
    }
}

async fn respond(
    group: &MainGroup,
    PeerCall { within, request }: PeerCall,
) -> Result<PeerResponse, Elsewhere> {
    let held = |Held { vote, end }| PeerResponse::Held { vote, end };
    let done = |result: Result<(), String>| {
        result.map(|()| PeerResponse::Changed(Ok(()))).map_err(|cause| group.leadership.elsewhere(cause))
    };
    Ok(match request {
        PeerRequest::ReadIndex => PeerResponse::ReadIndex(group.reads.index_here(within).await?),
        PeerRequest::Members => PeerResponse::Members(group.members.list_here(within).await?),
        PeerRequest::Change(change) => {
            PeerResponse::Changed(group.members.change_here(change, within).await?)
        }
        PeerRequest::TransferLeader { to } => {
            PeerResponse::Changed(group.hand_over.transfer_here(to, within).await?)
        }
        PeerRequest::Join { id, member } => match group.members.join_here(id, member, within).await? {
            Ok(cluster) => PeerResponse::Joined(cluster),
            Err(error) => PeerResponse::Changed(Err(error)),
        },
        PeerRequest::Bootstrap { id } => PeerResponse::MayBootstrap(group.joining.agree_to_bootstrap(id)),
        PeerRequest::HasRoom => PeerResponse::HasRoom(group.space.disk().has_room()),
        PeerRequest::Clock => PeerResponse::Clock(group.peers.listening_since().elapsed()),
        PeerRequest::Time(told) => PeerResponse::Time(group.time.receive_broadcast(told)),
        PeerRequest::ReadsSettings => PeerResponse::Changed(group.members.is_known_as_it_is()),
        PeerRequest::Held => held(group.copies.held_by_all()?),
        PeerRequest::HeldByQuorum => held(group.copies.held_by_quorum()?),
        PeerRequest::HoldsState => done(group.damage.holds_state())?,
        PeerRequest::SendState { to, applied } => done(group.damage.send_state(to, applied).await)?,
        PeerRequest::ProposeMany(commands) => {
            let outcomes = group.proposals.propose_for_peer(commands, within).await;
            PeerResponse::Many(outcomes.into_iter().map(Into::into).collect())
        }
    })
}

fn refusal(message: &str) -> CallRefusal {
    CallRefusal::NotPermitted { message: message.to_owned() }
}
