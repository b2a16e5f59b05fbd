//! Asks other nodes about their replicas, and answers them. Each question has a pipe of its own.
//!
//! The first frame in each direction is JSON. A state follows in pieces, and the asking node acknowledges each with an empty frame. That
//! keeps a large state from filling the buffers of a slow link.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use quorate_grpc::Pipe;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::error::GroupError;
use super::types::{FleetStatus, GroupId, GroupSnapshot, GroupStatus, Placement};
use super::{Fleet, WeakFleet};
use crate::group::messages::Purpose;
use crate::state::state_machine::StateMachine;
use crate::types::member::NodeId;

/// Maximum time that a member has to tell its status.
const STATUS_WITHIN: Duration = Duration::from_secs(1);
/// Maximum wait for the next frame of a state. The first one waits for a quorum, and for the state to be written.
const SILENCE_MAX: Duration = Duration::from_secs(50);
/// Size of a piece of a state in bytes, and the maximum number of pieces in flight.
pub(super) const PIECE_BYTES: usize = 256 * 1024;
const PIECES_MAX: usize = 4;
/// Maximum questions that are answered at once, and maximum states among them. Each state is held in memory.
const ANSWERS_MAX: usize = 64;
pub(super) const STATES_MAX: usize = 4;
/// Maximum groups that a survey names.
const NAMED_MAX: usize = 100;

/// The groups as all members see them. Its size does not depend on their number.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FleetSurvey {
    /// Groups of the cluster.
    pub groups: usize,
    /// The status of each member that responded.
    pub nodes: BTreeMap<NodeId, FleetStatus>,
    /// Groups without a replica on any of these members. No status lists them as ill.
    pub unseen_count: usize,
    /// Up to 100 of them.
    pub unseen: Vec<GroupId>,
}

/// One group, as its replicas see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupSurvey {
    /// Where the group should be.
    pub placement: Placement,
    /// Whether it has not arrived there yet.
    pub is_moving: bool,
    /// The status of each replica, or why there is none.
    pub replicas: BTreeMap<NodeId, Result<GroupStatus, String>>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Question {
    Status,
    Replica(GroupId),
    State { group: GroupId, is_stale: bool },
}

/// What precedes the pieces of a state.
#[derive(Serialize, Deserialize)]
struct StateHead {
    index: u64,
    size: usize,
}

/// Why a node gave no answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum Silence {
    #[error(transparent)]
    Refused(#[from] GroupError),
    #[error("no response: {0}")]
    Unreachable(String),
}

impl<S: StateMachine> Fleet<S> {
    /// Asks all members for their [status](Self::status), to find the ill groups of the whole cluster. It needs no quorum, and
    /// takes about a second at most.
    pub async fn survey(&self) -> FleetSurvey {
        let (fleet, members) = (&self.untyped(), self.engine().replica().state().members());
        let asked = members.membership.nodes().map(|(&node, _)| async move {
            Some((node, timeout(STATUS_WITHIN, fleet.status_on(node)).await.ok()?.ok()?))
        });
        let nodes: BTreeMap<_, _> = join_all(asked).await.into_iter().flatten().collect();
        let plans = &self.catalog().lock().plans.groups;
        let unseen =
            plans.iter().filter(|(_, plan)| plan.seats.iter().all(|seat| !nodes.contains_key(&seat.node)));
        let unseen = unseen.map(|(id, _)| *id);
        let (unseen_count, unseen) = (unseen.clone().count(), unseen.take(NAMED_MAX).collect());
        FleetSurvey { groups: plans.len(), nodes, unseen_count, unseen }
    }

    /// Asks all replicas of one group for their status. It needs no quorum, and no replica on this node.
    ///
    /// # Errors
    ///
    /// [`GroupError::NotFound`] if this node's copy of the catalog has no such group.
    pub async fn survey_group(&self, id: GroupId) -> Result<GroupSurvey, GroupError> {
        let (fleet, plan) =
            (&self.untyped(), self.catalog().plan(id).ok_or(GroupError::NotFound { group: id })?);
        let asked = plan.seats.iter().map(|seat| async move {
            let status = timeout(STATUS_WITHIN, fleet.replica_on(seat.node, id)).await.unwrap_or_else(late);
            (seat.node, status.map_err(|error| error.to_string()))
        });
        let replicas = join_all(asked).await.into_iter().collect();
        Ok(GroupSurvey { placement: plan.placement.clone(), is_moving: plan.is_moving, replicas })
    }
}

impl Fleet<()> {
    async fn status_on(&self, node: NodeId) -> Result<FleetStatus, Silence> {
        if node == self.engine().replica().id() {
            return Ok(self.status().await?);
        }
        Ok(self.ask(node, Question::Status).await?.0)
    }

    pub(super) async fn replica_on(&self, node: NodeId, group: GroupId) -> Result<GroupStatus, Silence> {
        if node == self.engine().replica().id() {
            return Ok(self.group(group).status().await?);
        }
        Ok(self.ask(node, Question::Replica(group)).await?.0)
    }

    /// The state of the replica on a node.
    pub(super) async fn state_on(
        &self,
        node: NodeId,
        group: GroupId,
        is_stale: bool,
    ) -> Result<GroupSnapshot, Silence> {
        if node == self.engine().replica().id() {
            return Ok(self.state_here(group, is_stale).await?);
        }
        let (StateHead { index, size }, mut pipe) =
            self.ask(node, Question::State { group, is_stale }).await?;
        let mut state = Vec::new();
        while state.len() < size {
            state.extend_from_slice(&receive(&mut pipe).await?);
            pipe.sender.send(Bytes::new());
        }
        Ok(GroupSnapshot { index, state: state.into() })
    }

    async fn state_here(&self, group: GroupId, is_stale: bool) -> Result<GroupSnapshot, GroupError> {
        let group = self.group(group);
        if is_stale { group.snapshot_stale().await } else { group.snapshot().await }
    }

    async fn ask<T: DeserializeOwned>(&self, node: NodeId, question: Question) -> Result<(T, Pipe), Silence> {
        let member = self.engine().replica().state().members().membership.get_node(&node).cloned();
        let member = member.ok_or_else(|| unreachable("the node is no member of the cluster"))?;
        let mut pipe = self
            .engine()
            .peers()
            .open_question(node, &member)
            .await
            .map_err(|error| unreachable(error.reason()))?;
        send(&pipe, &question)?;
        let answer: Result<T, GroupError> =
            serde_json::from_slice(&receive(&mut pipe).await?).map_err(unreachable)?;
        Ok((answer?, pipe))
    }

    /// Answers the questions of other nodes, until this one stops.
    pub(super) fn answer_members(&self) {
        let (fleet, mut pipes) = (self.downgrade(), self.engine().peers().accept(Purpose::Question));
        self.engine().replica().life().spawn(async move {
            let (fleet, states) = (&fleet, &Semaphore::new(STATES_MAX));
            let answered = stream::poll_fn(|cx| pipes.poll_recv(cx)).for_each_concurrent(
                ANSWERS_MAX,
                |(node, _, pipe)| async move {
                    if let Err(error) = answer(fleet, states, pipe).await {
                        tracing::debug!(node, %error, "a question about groups was not answered");
                    }
                },
            );
            answered.await;
        });
    }
}

async fn answer(fleet: &WeakFleet, states: &Semaphore, mut pipe: Pipe) -> Result<(), Silence> {
    let question = serde_json::from_slice(&receive(&mut pipe).await?).map_err(unreachable)?;
    let fleet = fleet.upgrade().ok_or_else(|| unreachable("this node stops"))?;
    let (group, is_stale) = match question {
        Question::Status => return send(&pipe, &fleet.status().await),
        Question::Replica(group) => return send(&pipe, &fleet.group(group).status().await),
        Question::State { group, is_stale } => (group, is_stale),
    };
    let _place = states.acquire().await;
    let snapshot = fleet.state_here(group, is_stale).await;
    send(
        &pipe,
        &snapshot.as_ref().map(|snapshot| StateHead { index: snapshot.index, size: snapshot.state.len() }),
    )?;
    for (number, piece) in pieces(snapshot?.state).enumerate() {
        if number >= PIECES_MAX {
            receive(&mut pipe).await?;
        }
        pipe.sender.send(piece);
    }
    Ok(())
}

pub(super) fn pieces(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || (!bytes.is_empty()).then(|| bytes.split_to(bytes.len().min(PIECE_BYTES))))
}

fn send(pipe: &Pipe, value: &impl Serialize) -> Result<(), Silence> {
    pipe.sender.send(serde_json::to_vec(value).map_err(unreachable)?.into());
    Ok(())
}

async fn receive(pipe: &mut Pipe) -> Result<Bytes, Silence> {
    let frame = timeout(SILENCE_MAX, pipe.receiver.next()).await;
    frame.map_or_else(late, |frame| frame.ok_or_else(|| unreachable("the connection broke")))
}

fn late<T>(_: tokio::time::error::Elapsed) -> Result<T, Silence> {
    Err(unreachable("the time is over"))
}

fn unreachable(cause: impl ToString) -> Silence {
    Silence::Unreachable(cause.to_string())
}
