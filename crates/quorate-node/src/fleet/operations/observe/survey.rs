//! Queries about the replicas on other nodes, both client and server. Surveys, backups and recoveries use them.
//!
//! Each query has a frame stream of its own, apart from the driver's links.
//!
//! The first frame in each direction is JSON. A state follows in pieces, and the asking node acknowledges each with an empty frame. The
//! sender paces the pieces by these acknowledgements, so that a large state does not fill the buffers of a slow link.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryFutureExt as _, stream};
use quorate::rt::nonpoison::Mutex;
use quorate_grpc::{CallError, FrameStream, PacedSender, TransportError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::api::member::NodeId;
use crate::cluster::peers::StreamPurpose;
use crate::fleet::model::catalog::GroupPlan;
use crate::fleet::model::catalog::locations::hosting_node;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::extras::SavedState;
use crate::fleet::model::reports::BalanceReport;
use crate::fleet::model::types::{FleetStatus, GroupId, GroupStatus, Placement};
use crate::fleet::operations::balance::planner::Availability;
use crate::fleet::operations::recovery::rebuild::Rebuilt;
use crate::fleet::operations::recovery::survivors::ReplicaReport;
use crate::fleet::runtime::driver::DriverRequest;
use crate::fleet::{Fleet, WeakFleet};
use crate::state::application::state_machine::StateMachine;
use crate::storage::state_bytes::{PIECE_BYTES, StateBytes};

/// Maximum time that a member has to tell its status.
const STATUS_WITHIN: Duration = Duration::from_secs(1);
/// Maximum wait for the next frame of a state. The first one waits for a quorum, and for the state to be written.
const SILENCE_MAX: Duration = Duration::from_secs(50);
/// Maximum transfers of one state or report, if their connections break.
const TRANSFERS_MAX: usize = 3;
/// Time to reach a node again after its connection broke.
const RECONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Maximum queries that are answered at once, and maximum states among them. Each state takes a temporary file.
const QUERIES_MAX: usize = STATE_QUERIES_MAX + 64;
pub(crate) const STATES_MAX: usize = 4;
/// Maximum queries that have or await a permit for a state. Further ones get no response. They may wait for a minute, and if they took
/// all places, this node would tell no status, and look dead.
const STATE_QUERIES_MAX: usize = 128;
/// The cause of a query whose stream has ended early.
const BROKEN: &str = "the connection broke";
/// The cause of a query that has run into a timeout.
const LATE: &str = "the time is over";
/// Maximum groups that a survey names.
const NAMED_MAX: usize = 100;
/// The pause of queries to a node that did not respond, as a multiple of the time that the failed query took.
const BACKOFF_FACTOR: u32 = 10;

/// The groups as all members see them. Its size does not depend on their number.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FleetSurvey {
    /// Groups of the cluster.
    pub groups: usize,
    /// The status of each member that responded.
    pub nodes: BTreeMap<NodeId, FleetStatus>,
    /// Groups without a replica on any of these members. No status lists them as unhealthy.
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

/// The first frame of a query, in JSON. A node of an earlier version ignores unknown fields, and ends the stream after an unknown variant.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum FleetQuery {
    Status,
    Stopped,
    Balance,
    Availability,
    Replica(GroupId),
    /// `is_stale` is always false, but 0.1.4 requires the field.
    State {
        group: GroupId,
        is_stale: bool,
        generation: u64,
    },
    #[serde(rename = "seat")]
    Report {
        group: GroupId,
        #[serde(rename = "seat")]
        replica_id: ReplicaId,
    },
    Rebuilt {
        group: GroupId,
        #[serde(rename = "seat")]
        replica_id: ReplicaId,
    },
    Remains {
        group: GroupId,
        #[serde(rename = "seat")]
        replica_id: ReplicaId,
    },
}

/// What precedes the pieces of a state.
#[derive(Serialize, Deserialize)]
struct StateHead<T> {
    #[serde(flatten)]
    about: T,
    size: u64,
}

/// The fields of a [`SavedState`] other than its bytes, which follow in pieces.
#[derive(Serialize, Deserialize)]
struct AppliedSample {
    index: u64,
    #[serde(default)]
    extras_bytes: usize,
}

/// The nodes that did not respond, with the end of their pause. Without it, one dead node would cost a timeout for each of its groups.
#[derive(Default)]
pub(crate) struct SilentNodes(Mutex<BTreeMap<NodeId, (Instant, String)>>);

/// Why a query failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error(transparent)]
    Refused(#[from] GroupError),
    /// No usable response arrived. This includes one that cannot be decoded.
    #[error("no response: {0}")]
    Unreachable(String),
}

impl<S: StateMachine> Fleet<S> {
    /// Asks all members for their [status](Self::status), to find the unhealthy groups of the whole cluster. It needs no quorum, and
    /// takes at most a second, or an election timeout if that is longer.
    pub async fn survey(&self) -> FleetSurvey {
        let (fleet, members) = (&self.untyped(), self.inner().local.state().members());
        let queries = members.membership.nodes().map(|(&node, _)| async move {
            Some((
                node,
                timeout(fleet.inner().local.timeouts().scaled(STATUS_WITHIN), fleet.status_on(node))
                    .await
                    .ok()?
                    .ok()?,
            ))
        });
        let nodes: BTreeMap<_, _> = join_all(queries).await.into_iter().flatten().collect();
        let is_seen = |replica_id: &ReplicaId| {
            hosting_node(&members, replica_id.node).is_some_and(|host| nodes.contains_key(&host))
        };
        let plans = &self.catalog().lock().plans.groups;
        let unseen = plans.iter().filter(|(_, plan)| !plan.replica_ids.iter().any(is_seen));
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
        let nodes: BTreeSet<_> = plan
            .replica_ids
            .iter()
            .map(|replica_id| fleet.hosting_node(replica_id.node).unwrap_or(replica_id.node))
            .collect();
        let queries = nodes.into_iter().map(|node| async move {
            let status =
                timeout(fleet.inner().local.timeouts().scaled(STATUS_WITHIN), fleet.replica_on(node, id))
                    .await
                    .unwrap_or_else(late);
            (node, status.map_err(|error| error.to_string()))
        });
        let replicas = join_all(queries).await.into_iter().collect();
        Ok(GroupSurvey { placement: plan.placement.clone(), is_moving: plan.is_moving, replicas })
    }
}

impl Fleet<()> {
    /// The member that has the data directory of a node now.
    pub(crate) fn hosting_node(&self, node: NodeId) -> Option<NodeId> {
        hosting_node(&self.inner().local.state().members(), node)
    }

    /// The members that host a replica of a group.
    pub(crate) fn hosts(&self, plan: &GroupPlan) -> BTreeSet<NodeId> {
        plan.replica_ids.iter().filter_map(|replica_id| self.hosting_node(replica_id.node)).collect()
    }

    pub(crate) async fn status_on(&self, node: NodeId) -> Result<FleetStatus, QueryError> {
        self.query(node, FleetQuery::Status, self.status()).await
    }

    /// The groups whose replicas on a node have stopped. A status names only the first ones.
    pub(crate) async fn stopped_on(&self, node: NodeId) -> Result<Vec<GroupId>, QueryError> {
        self.query(node, FleetQuery::Stopped, self.client.ask(DriverRequest::Stopped)).await
    }

    pub(crate) async fn balance_report_on(&self, node: NodeId) -> Result<BalanceReport, QueryError> {
        self.query(node, FleetQuery::Balance, self.client.ask(DriverRequest::BalanceReport)).await
    }

    pub(crate) async fn availability_on(
        &self,
        leader: NodeId,
    ) -> Result<BTreeMap<NodeId, Availability>, QueryError> {
        self.query(leader, FleetQuery::Availability, async { Ok(self.availability()) }).await
    }

    pub(crate) async fn replica_on(&self, node: NodeId, group: GroupId) -> Result<GroupStatus, QueryError> {
        self.query(node, FleetQuery::Replica(group), self.group(group).status()).await
    }

    pub(crate) async fn report_on(
        &self,
        node: NodeId,
        group: GroupId,
        replica_id: ReplicaId,
    ) -> Result<ReplicaReport, QueryError> {
        if node == self.inner().local.id() {
            return Ok(self.report_here(group, replica_id).await?);
        }
        self.repeat_query(node, FleetQuery::Report { group, replica_id }, |mut stream| async move {
            response(&mut stream).await
        })
        .await
    }

    /// A snapshot of the state that a node builds from all that it stores for a replica.
    pub(crate) async fn rebuilt_on(
        &self,
        node: NodeId,
        group: GroupId,
        replica_id: ReplicaId,
    ) -> Result<(Rebuilt, StateBytes), QueryError> {
        self.fetch(node, FleetQuery::Rebuilt { group, replica_id }, self.rebuilt_here(group, replica_id))
            .await
    }

    /// The encoded [`Remains`](crate::fleet::operations::recovery::merge::Remains) of a replica on a node.
    pub(crate) async fn remains_on(
        &self,
        node: NodeId,
        group: GroupId,
        replica_id: ReplicaId,
    ) -> Result<StateBytes, QueryError> {
        let here = self.remains_here(group, replica_id).map_ok(|bytes| ((), bytes));
        Ok(self.fetch(node, FleetQuery::Remains { group, replica_id }, here).await?.1)
    }

    /// The current state of one generation of a group, from the replica on a node.
    pub(crate) async fn state_on(
        &self,
        node: NodeId,
        group: GroupId,
        generation: u64,
    ) -> Result<SavedState, QueryError> {
        let query = FleetQuery::State { group, is_stale: false, generation };
        let (AppliedSample { index, extras_bytes }, bytes) =
            self.fetch(node, query, self.state_here(group, generation)).await?;
        Ok(SavedState { index, extras_bytes, bytes })
    }

    async fn state_here(
        &self,
        id: GroupId,
        generation: u64,
    ) -> Result<(AppliedSample, StateBytes), GroupError> {
        let SavedState { index, extras_bytes, bytes } = self.group(id).save().await?;
        // A read of a sealed group continues with the next group of that id.
        if self.plan_of(id, generation).is_none() {
            return Err(GroupError::NotFound { group: id });
        }
        Ok((AppliedSample { index, extras_bytes }, bytes))
    }

    /// As [`query`](Self::query), for a response that is followed by a state.
    async fn fetch<T: DeserializeOwned>(
        &self,
        node: NodeId,
        query: FleetQuery,
        here: impl Future<Output = Result<(T, StateBytes), GroupError>>,
    ) -> Result<(T, StateBytes), QueryError> {
        if node == self.inner().local.id() {
            return Ok(here.await?);
        }
        self.repeat_query(node, query, |mut stream| async move {
            let head = loop {
                match response(&mut stream).await {
                    // A rebuild decodes a state and replays its log, which may take any time. So wait while the node responds.
                    Err(QueryError::Unreachable(cause))
                        if cause == LATE && matches!(query, FleetQuery::Rebuilt { .. }) =>
                    {
                        self.status_on(node).await?;
                    }
                    head => break head?,
                }
            };
            self.receive_state(head, stream).await
        })
        .await
    }

    /// Sends a query, and repeats it if its connection breaks. A backup or a recovery would otherwise give the node up.
    async fn repeat_query<T, F: Future<Output = Result<T, QueryError>>>(
        &self,
        node: NodeId,
        query: FleetQuery,
        receive: impl Fn(FrameStream) -> F,
    ) -> Result<T, QueryError> {
        let mut opened = self.open_query(node, query).await;
        for _ in 1..TRANSFERS_MAX {
            let broken = match async { receive(opened?).await }.await {
                Err(error) if error.is_broken() => error,
                result => return result,
            };
            let mut budget = self.client.retry_budget(self.timeout.min(RECONNECT_WITHIN));
            opened = Err(broken);
            while opened.is_err() && budget.pause().await {
                opened = self.open_query(node, query).await.or(opened);
            }
            if opened.is_err() {
                break;
            }
        }
        receive(opened?).await
    }

    async fn receive_state<T>(
        &self,
        StateHead { about, size }: StateHead<T>,
        mut stream: FrameStream,
    ) -> Result<(T, StateBytes), QueryError> {
        // A failure of the local disk must not count as silence of the other node.
        let unstored = |error| GroupError::Invalid {
            cause: format!("cannot store a temporary copy of the state: {error}"),
        };
        let (mut spool, mut received) = (self.client.setup.spool(), 0_u64);
        while received < size {
            let piece = receive_piece(&mut stream, size - received).await?;
            if received == 0 && piece.len() as u64 == size {
                return Ok((about, piece.into()));
            }
            received = received.saturating_add(piece.len() as u64);
            spool = spool.push(piece).await.map_err(unstored)?;
        }
        let state = self.client.setup.host.blocking(move || spool.finish()).await;
        Ok((about, state.and_then(|state| state).map_err(unstored)?))
    }

    /// Sends a query, or awaits `here` if `node` is this node.
    async fn query<T: DeserializeOwned>(
        &self,
        node: NodeId,
        query: FleetQuery,
        here: impl Future<Output = Result<T, GroupError>>,
    ) -> Result<T, QueryError> {
        if node == self.inner().local.id() {
            return Ok(here.await?);
        }
        response(&mut self.open_query(node, query).await?).await
    }

    async fn open_query(&self, node: NodeId, query: FleetQuery) -> Result<FrameStream, QueryError> {
        let member = self.inner().local.state().members().membership.get_node(&node).cloned();
        let member = member.ok_or_else(|| unreachable("the node is no member of the cluster"))?;
        let stream =
            self.inner().peers.open_query_stream(node, &member).await.map_err(|error| match error {
                CallError::OutcomeUnknown(TransportError::Lost { .. }) => unreachable(BROKEN),
                error => unreachable(error.reason()),
            })?;
        send(&stream, &query)?;
        Ok(stream)
    }

    /// Serves the queries of other nodes, until this one stops.
    pub(crate) fn serve_queries(&self) {
        let (fleet, mut streams) = (self.downgrade(), self.inner().peers.accept(StreamPurpose::Question));
        self.inner().local.lifecycle().spawn(async move {
            let (fleet, states) = (&fleet, &[STATE_QUERIES_MAX, STATES_MAX].map(Semaphore::new));
            let served = stream::poll_fn(|cx| streams.poll_recv(cx)).for_each_concurrent(
                QUERIES_MAX,
                |(node, _, stream)| async move {
                    if let Err(error) = serve_query(fleet, states, stream).await {
                        tracing::debug!(node, %error, "cannot serve a query about groups");
                    }
                },
            );
            served.await;
        });
    }
}

impl QueryError {
    fn is_broken(&self) -> bool {
        matches!(self, Self::Unreachable(cause) if cause == BROKEN)
    }
}

impl SilentNodes {
    pub(crate) fn is_paused(&self, node: NodeId) -> bool {
        self.pause(node).is_some()
    }

    /// Awaits the response of a node. During its pause, repeats its last failure instead.
    pub(crate) async fn query<T>(
        &self,
        node: NodeId,
        response: impl Future<Output = Result<T, QueryError>>,
    ) -> Result<T, QueryError> {
        if let Some(cause) = self.pause(node) {
            return Err(QueryError::Unreachable(cause));
        }
        let (began, response) = (Instant::now(), response.await);
        // A node whose connection broke was not silent for that time, and may be back soon.
        if let Err(error @ QueryError::Unreachable(cause)) = &response
            && !error.is_broken()
        {
            let pause = began.elapsed().min(SILENCE_MAX).saturating_mul(BACKOFF_FACTOR);
            self.0.lock().insert(node, (Instant::now() + pause, cause.clone()));
        }
        response
    }

    fn pause(&self, node: NodeId) -> Option<String> {
        self.0.lock().get(&node).filter(|(end, _)| Instant::now() < *end).map(|(_, cause)| cause.clone())
    }
}

async fn serve_query(
    fleet: &WeakFleet,
    [state_queries, states]: &[Semaphore; 2],
    mut stream: FrameStream,
) -> Result<(), QueryError> {
    let query = serde_json::from_slice(&receive(&mut stream).await?).map_err(unreachable)?;
    let fleet = fleet.upgrade().ok_or_else(|| unreachable("this node stops"))?;
    // A report sends no state, but verifies the replica's whole snapshot.
    let _permit = match query {
        FleetQuery::Status
        | FleetQuery::Stopped
        | FleetQuery::Balance
        | FleetQuery::Availability
        | FleetQuery::Replica(_) => None,
        _ => Some((
            state_queries.try_acquire().map_err(|_| unreachable("too many queries wait for states"))?,
            states.acquire().await,
        )),
    };
    match query {
        FleetQuery::Status => send(&stream, &fleet.status().await),
        FleetQuery::Stopped => send(&stream, &fleet.client.ask(DriverRequest::Stopped).await),
        FleetQuery::Balance => send(&stream, &fleet.client.ask(DriverRequest::BalanceReport).await),
        FleetQuery::Availability => send(&stream, &Ok::<_, GroupError>(fleet.availability())),
        FleetQuery::Replica(group) => send(&stream, &fleet.group(group).status().await),
        FleetQuery::Report { group, replica_id } => {
            send(&stream, &fleet.report_here(group, replica_id).await)
        }
        FleetQuery::Rebuilt { group, replica_id } => {
            send_state(stream, fleet.rebuilt_here(group, replica_id).await).await
        }
        FleetQuery::Remains { group, replica_id } => {
            send_state(stream, fleet.remains_here(group, replica_id).await.map(|bytes| ((), bytes))).await
        }
        FleetQuery::State { group, generation, .. } => {
            send_state(stream, fleet.state_here(group, generation).await).await
        }
    }
}

async fn send_state<T: Serialize>(
    stream: FrameStream,
    state: Result<(T, StateBytes), GroupError>,
) -> Result<(), QueryError> {
    send(&stream, &state.as_ref().map(|(about, state)| StateHead { about, size: state.len() }))?;
    let (mut pieces, mut sender) = (state?.1.pieces(), PacedSender::new(stream));
    while let Some(piece) = pieces.next().await {
        if !timeout(SILENCE_MAX, sender.send(piece.map_err(unreachable)?)).await.or_else(late)? {
            return Err(unreachable(BROKEN));
        }
    }
    timeout(SILENCE_MAX, sender.finish()).await.or_else(late)
}

/// Joins frames of a state with `left` further bytes. They can be small, and each piece takes a blocking job.
async fn receive_piece(stream: &mut FrameStream, left: u64) -> Result<Bytes, QueryError> {
    let mut piece = Vec::new();
    while (piece.len() as u64) < left.min(PIECE_BYTES as u64) {
        piece.extend_from_slice(&receive(stream).await?);
        stream.sender.send(Bytes::new());
    }
    Ok(piece.into())
}

async fn response<T: DeserializeOwned>(stream: &mut FrameStream) -> Result<T, QueryError> {
    let response: Result<T, GroupError> =
        serde_json::from_slice(&receive(stream).await?).map_err(unreachable)?;
    Ok(response?)
}

fn send(stream: &FrameStream, value: &impl Serialize) -> Result<(), QueryError> {
    stream.sender.send(serde_json::to_vec(value).map_err(unreachable)?.into());
    Ok(())
}

async fn receive(stream: &mut FrameStream) -> Result<Bytes, QueryError> {
    let frame = timeout(SILENCE_MAX, stream.receiver.next()).await;
    frame.map_or_else(late, |frame| frame.ok_or_else(|| unreachable(BROKEN)))
}

fn late<T>(_: tokio::time::error::Elapsed) -> Result<T, QueryError> {
    Err(unreachable(LATE))
}

fn unreachable(cause: impl ToString) -> QueryError {
    QueryError::Unreachable(cause.to_string())
}
