//! Answers the [questions](crate::cluster::peers) of other nodes: passes each to its room, and puts the result on the wire.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_grpc::{CallHandler, CallRefusal, Caller, Lane, Pipe};

use crate::cluster::peers::{Elsewhere, Held, Topic};
use crate::cluster::wire::{CALL_KIND, Call, Request, Response};
use crate::main_group::Group;
use crate::state::command::{decode, encode};

/// Returns how a node is, as JSON.
pub(crate) type Reporter = fn(&Group) -> serde_json::Result<Vec<u8>>;

/// Handles the calls of peers.
pub(crate) struct Answers {
    // Weak, so that connections do not keep a node alive whose handles are gone.
    group: Weak<Group>,
    report: Reporter,
}

impl Answers {
    pub(crate) fn new(group: Weak<Group>, report: Reporter) -> Self {
        Self { group, report }
    }

    fn group(&self) -> Result<Arc<Group>, CallRefusal> {
        self.group.upgrade().ok_or(CallRefusal::Overloaded { retry_after: Duration::ZERO })
    }

    async fn tell(&self, group: &Group, topic: Topic, body: &[u8]) -> Result<Bytes, CallRefusal> {
        let json = match topic {
            Topic::Report => (self.report)(group),
            Topic::Fitness => {
                group.records.hear(body);
                serde_json::to_vec(&group.fitness.told())
            }
            Topic::Clocks => match serde_json::from_slice(body) {
                Ok(record) => serde_json::to_vec(&group.time.receive(record).await),
                Err(error) => Err(error),
            },
            Topic::History => group.records.answer(body),
            Topic::Reach => serde_json::to_vec(&group.fitness.voters_in_reach().await),
            Topic::Application => {
                return group.questions.answer(body).ok_or(CallRefusal::UnknownKind { kind: topic as u32 });
            }
        };
        json.map(Bytes::from).map_err(|error| refusal(&error.to_string()))
    }
}

impl CallHandler for Answers {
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
            let asked = (kind == CALL_KIND).then(|| decode::<Call>(&body).ok());
            let asked = asked.flatten().ok_or(CallRefusal::UnknownKind { kind })?;
            match &asked.request {
                Request::Join { id, member } => {
                    if id.to_string() != caller.peer.node_id || member.uid.0 != caller.peer.uid {
                        return Err(refusal("a node may add only itself"));
                    }
                }
                Request::Bootstrap { .. } => {}
                _ if caller.is_member => {}
                _ => return Err(refusal("only members may ask this")),
            }
            let response = respond(&*self.group()?, asked).await.unwrap_or_else(Response::from);
            encode(&response).map_err(|message| refusal(&message))
        })
    }

    fn accept_pipe(&self, caller: Caller, kind: u32, lane: Lane, pipe: Pipe) -> Result<(), CallRefusal> {
        let from = caller.peer.node_id.parse().map_err(|_| refusal("only members may open a pipe"))?;
        self.group()?.peers.take_pipe(from, kind, lane, pipe)
    }
}

async fn respond(group: &Group, Call { within, request }: Call) -> Result<Response, Elsewhere> {
    let held = |Held { vote, end }| Response::Held { vote, end };
    let done = |result: Result<(), String>| {
        result.map(|()| Response::Changed(Ok(()))).map_err(|cause| group.leadership.elsewhere(cause))
    };
    Ok(match request {
        Request::ReadIndex => Response::ReadIndex(group.reads.index_here(within).await?),
        Request::Members => Response::Members(group.members.list_here(within).await?),
        Request::Change(change) => Response::Changed(group.members.change_here(change, within).await?),
        Request::TransferLeader { to } => Response::Changed(group.hand_over.transfer_here(to, within).await?),
        Request::Join { id, member } => match group.members.join_here(id, member, within).await? {
            Ok(cluster) => Response::Joined(cluster),
            Err(error) => Response::Changed(Err(error)),
        },
        Request::Bootstrap { id } => Response::MayBootstrap(group.joining.agree_to_bootstrap(id)),
        Request::HasRoom => Response::HasRoom(group.space.disk().has_room()),
        Request::Clock => Response::Clock(group.peers.listening_since().elapsed()),
        Request::Time(told) => Response::Time(group.time.receive_broadcast(told)),
        Request::ReadsSettings => Response::Changed(group.members.is_known_as_it_is()),
        Request::Held => held(group.copies.held_by_all()?),
        Request::HeldByQuorum => held(group.copies.held_by_quorum()?),
        Request::HoldsState => done(group.damage.holds_state())?,
        Request::SendState { to, applied } => done(group.damage.send_state(to, applied).await)?,
        Request::ProposeMany(commands) => {
            let outcomes = group.proposals.propose_for_peer(commands, within).await;
            Response::Many(outcomes.into_iter().map(Into::into).collect())
        }
    })
}

fn refusal(message: &str) -> CallRefusal {
    CallRefusal::NotPermitted { message: message.to_owned() }
}
