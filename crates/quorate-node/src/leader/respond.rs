//! Responses to requests: the result if this node leads, and otherwise the leader.

use std::sync::PoisonError;
use std::time::Duration;

use quorate::ReadPolicy;
use quorate::errors::{ForwardReason, ForwardToLeader, LinearizableReadError, RaftError};
use tokio::time::timeout;

use crate::inner::{Inner, UNCONFIRMED};
use crate::peers::messages::{Call, Elsewhere, Objection, Outcome, Request, Response};
use crate::state::raft_types::{LogId, NodeConfig};
use crate::types::member::NodeId;

/// Why a leader rejects requests while too few voters answer.
const LOST_QUORUM: &str = "it has lost contact with a quorum of the voters";

impl Inner {
    /// Handles a request if this node leads. Otherwise, names the leader.
    pub(crate) async fn respond(&self, call: Call) -> Response {
        self.answer(call).await.unwrap_or_else(Response::from)
    }

    async fn answer(&self, Call { within, request }: Call) -> Result<Response, Elsewhere> {
        Ok(match request {
            Request::ReadIndex => Response::ReadIndex(self.read_index_here(within).await?),
            Request::Members => {
                // A leader that has lost its voters must not present their last known state as current.
                self.read_index_here(within).await?;
                Response::Members(self.members())
            }
            Request::Change(change) => Response::Changed(self.change_here(change, within).await?),
            Request::TransferLeader { to } => Response::Changed(self.transfer_here(to, within).await?),
            Request::Join { id, member } => match self.join_here(id, member, within).await? {
                Ok(cluster) => Response::Joined(cluster),
                Err(error) => Response::Changed(Err(error)),
            },
            Request::Bootstrap { id } => Response::MayBootstrap(self.agree_to_bootstrap(id)),
            Request::HasRoom => Response::HasRoom(self.space.has_room()),
            Request::Clock => Response::Clock(self.listening_since.elapsed()),
            Request::ReadsSettings => Response::Changed(self.is_known_as_it_is()),
            Request::Held => match self.raft.held() {
                Some(held) => Response::Held { vote: held.vote, end: held.end },
                None => return Err(self.elsewhere("it does not lead".to_owned())),
            },
            Request::HeldByQuorum => match self.held_by_quorum() {
                Some((vote, end)) => Response::Held { vote, end },
                None => return Err(self.elsewhere("it does not lead".to_owned())),
            },
            Request::HoldsState => self.done(self.holds_state())?,
            Request::SendState { to, applied } => self.done(self.send_state(to, applied).await)?,
            Request::ProposeMany(commands) => {
                Response::Many(self.propose_many_here(commands.into_iter().map(Ok).collect(), within).await?)
            }
        })
    }

    fn done(&self, result: Result<(), String>) -> Result<Response, Elsewhere> {
        result.map(|()| Response::Changed(Ok(()))).map_err(|cause| self.elsewhere(cause))
    }

    /// Handles a request of another node.
    pub(crate) async fn respond_to_peer(&self, call: Call) -> Response {
        let Request::ProposeMany(commands) = call.request else { return self.respond(call).await };
        let check = |command| self.check_of_peer(&command).map(|()| command);
        let number = commands.len();
        let outcomes = self.propose_many_here(commands.into_iter().map(check).collect(), call.within).await;
        // A batch is answered command by command: its sender accepts nothing else.
        Response::Many(outcomes.unwrap_or_else(|elsewhere| vec![Outcome::from(Err(elsewhere)); number]))
    }

    /// The entry that must be applied before a read that begins now.
    pub(crate) async fn read_index_here(&self, within: Duration) -> Result<LogId, Elsewhere> {
        let Ok(confirmed) = timeout(within, self.raft.get_read_log_id(ReadPolicy::ReadIndex)).await else {
            return Err(self.elsewhere(UNCONFIRMED.to_owned()));
        };
        match confirmed {
            Ok((read, _applied)) => Ok(*read.log_id()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(forward_to(forward))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(self.elsewhere(LOST_QUORUM.to_owned()))
            }
            Err(error) => Err(self.elsewhere(error.to_string())),
        }
    }

    pub(crate) fn elsewhere(&self, cause: String) -> Elsewhere {
        let leader = self.known_leader().filter(|(id, _)| *id != self.options.id);
        Elsewhere { leader: leader.map(Box::new), cause }
    }

    /// Answers another node that wants to bootstrap a cluster.
    pub(crate) fn agree_to_bootstrap(&self, asker: NodeId) -> Result<(), Objection> {
        let answer =
            self.bootstrapping.lock().unwrap_or_else(PoisonError::into_inner).answer(self.options.id, asker);
        if let Some(cluster) = self.cluster_id() {
            return Err(Objection::Member(cluster));
        }
        if answer.is_ok() {
            self.agreed_to_bootstrap.notify_one();
        }
        answer
    }
}

pub(crate) fn forward_to(forward: ForwardToLeader<NodeConfig>) -> Elsewhere {
    let cause = match forward.reason {
        ForwardReason::NotLeader => "it does not lead",
        ForwardReason::LeadershipTransfer => "it is handing leadership over",
        ForwardReason::LeaseExpired => LOST_QUORUM,
    };
    let leader = forward.leader_id.zip(forward.leader_node).map(Box::new);
    Elsewhere { leader, cause: cause.to_owned() }
}
