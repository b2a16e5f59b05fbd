//! Queries about the replicas on other nodes: the side that asks. [`table`] lists them, and says how to add one.
//! `query_server.rs` responds.
//!
//! Each query has a frame stream of its own, apart from the driver's links.
//!
//! The first frame in each direction is JSON. A state follows in pieces, and the asking node acknowledges each with an empty frame. The
//! sender paces the pieces by these acknowledgements, so that a large state does not fill the buffers of a slow link.

pub(super) mod table;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use quorate::rt::nonpoison::Mutex;
use quorate_grpc::{CallError, FrameStream, PacedSender, TransportError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use self::table::{FleetQuery, Query, StateQuery};
use crate::api::member::NodeId;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::extras::SavedState;
use crate::fleet::model::reports::BalanceReport;
use crate::fleet::model::types::{FleetStatus, GroupId, GroupStatus};
use crate::fleet::runtime::driver::DriverRequest;
use crate::storage::state_bytes::{PIECE_BYTES, StateBytes};

/// Maximum wait for the next frame of a state. The first one waits for a quorum, and for the state to be written.
const SILENCE_MAX: Duration = Duration::from_secs(50);
/// Maximum transfers of one state or report, if their connections break.
const TRANSFERS_MAX: usize = 3;
/// Time to reach a node again after its connection broke.
const RECONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Maximum states that a node sends at once. Each takes a temporary file.
pub(crate) const STATES_MAX: usize = 4;
/// The pause of queries to a node that did not respond, as a multiple of the time that the failed query took.
const BACKOFF_FACTOR: u32 = 10;

/// What precedes the pieces of a state.
#[derive(Serialize, Deserialize)]
struct StateHead<T> {
    #[serde(flatten)]
    about: T,
    size: u64,
}

/// The fields of a [`SavedState`] other than its bytes, which follow in pieces.
#[derive(Serialize, Deserialize)]
pub(crate) struct AppliedSample {
    index: u64,
    #[serde(default)]
    extras_bytes: usize,
}

/// The nodes that did not respond, with the end of their pause. Without it, one dead node would cost a timeout for each of its groups.
#[derive(Default)]
pub(crate) struct SilentNodes(Mutex<BTreeMap<NodeId, Pause>>);

struct Pause {
    end: Instant,
    cause: NoResponse,
}

/// Why a query failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error(transparent)]
    Refused(#[from] GroupError),
    /// No usable response arrived. This includes one that cannot be decoded.
    #[error("no response: {0}")]
    Unreachable(NoResponse),
}

/// Why a query got no usable response.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum NoResponse {
    /// The stream has ended early.
    #[error("the connection broke")]
    Broken,
    #[error("the time is over")]
    Late,
    #[error("{0}")]
    Other(String),
}

/// Asks any member about its replicas. A query to this node sends no message.
#[derive(Clone)]
pub(crate) struct Queries {
    client: TimedClient,
}

impl Queries {
    pub(crate) fn new(client: &TimedClient) -> Self {
        Self { client: client.clone() }
    }

    pub(crate) async fn status_on(&self, node: NodeId) -> Result<FleetStatus, QueryError> {
        self.query(node, table::Status).await
    }

    pub(crate) async fn has_space_on(&self, node: NodeId) -> Result<bool, QueryError> {
        self.query(node, table::HasSpace).await
    }

    /// The groups whose replicas on a node have stopped. A status names only the first ones.
    pub(crate) async fn stopped_on(&self, node: NodeId) -> Result<Vec<GroupId>, QueryError> {
        self.query(node, table::Stopped).await
    }

    pub(crate) async fn balance_report_on(&self, node: NodeId) -> Result<BalanceReport, QueryError> {
        self.query(node, table::Balance).await
    }

    pub(crate) async fn replica_on(&self, node: NodeId, group: GroupId) -> Result<GroupStatus, QueryError> {
        self.query(node, table::Replica(group)).await
    }

    /// The current state of one generation of a group, from the replica on a node.
    pub(crate) async fn state_on(
        &self,
        node: NodeId,
        group: GroupId,
        generation: u64,
    ) -> Result<SavedState, QueryError> {
        let query = table::State { group, is_stale: false, generation };
        let (AppliedSample { index, extras_bytes }, bytes) = self.fetch(node, query).await?;
        Ok(SavedState { index, extras_bytes, bytes })
    }

    /// Asks a node, which may be this one.
    pub(super) async fn query<Q: Query>(&self, node: NodeId, query: Q) -> Result<Q::Response, QueryError> {
        if node == self.client.inner().local.id() {
            return Ok(query.answer(&self.client).await?);
        }
        response(&mut self.open_query(node, query.to_wire()).await?).await
    }

    /// As [`query`](Self::query), and asks again if the connection breaks.
    pub(super) async fn query_with_retries<Q: Query>(
        &self,
        node: NodeId,
        query: Q,
    ) -> Result<Q::Response, QueryError> {
        if node == self.client.inner().local.id() {
            return Ok(query.answer(&self.client).await?);
        }
        self.repeat_query(node, query.to_wire(), |mut stream| async move { response(&mut stream).await })
            .await
    }

    /// As [`query_with_retries`](Self::query_with_retries), for a response that is followed by a state.
    pub(super) async fn fetch<Q: StateQuery>(
        &self,
        node: NodeId,
        query: Q,
    ) -> Result<(Q::Head, StateBytes), QueryError> {
        if node == self.client.inner().local.id() {
            return Ok(query.answer(&self.client).await?);
        }

        let query = query.to_wire();
        self.repeat_query(node, query, |mut stream| async move {
            let head = loop {
                match response(&mut stream).await {
                    // A rebuild decodes a state and replays its log, which may take any time. So wait while the node responds.
                    Err(QueryError::Unreachable(NoResponse::Late))
                        if matches!(query, FleetQuery::Rebuilt(_)) =>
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

            let mut budget = self.client.retry_budget(self.client.timeout.min(RECONNECT_WITHIN));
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

        let mut spool = self.client.setup.spool();
        let mut received = 0_u64;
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

    async fn open_query(&self, node: NodeId, query: FleetQuery) -> Result<FrameStream, QueryError> {
        let member = self.client.inner().local.state().members().membership.get_node(&node).cloned();
        let member = member.ok_or_else(|| unreachable("the node is no member of the cluster"))?;

        let stream =
            self.client.inner().peers.open_query_stream(node, &member).await.map_err(
                |error| match error {
                    CallError::OutcomeUnknown(TransportError::Lost { .. }) => {
                        QueryError::Unreachable(NoResponse::Broken)
                    }
                    error => unreachable(error.reason()),
                },
            )?;
        send(&stream, &query)?;
        Ok(stream)
    }
}

impl Query for table::Status {
    type Response = FleetStatus;

    fn to_wire(self) -> FleetQuery {
        FleetQuery::Status
    }

    async fn answer(self, client: &TimedClient) -> Result<Self::Response, GroupError> {
        client.status().await
    }
}

impl Query for table::HasSpace {
    type Response = bool;

    fn to_wire(self) -> FleetQuery {
        FleetQuery::HasSpace
    }

    async fn answer(self, client: &TimedClient) -> Result<Self::Response, GroupError> {
        let log = client.setup.log.clone();
        let has_space =
            client.setup.host.blocking(move || log.has_space() && log.has_space_for_stream(1, 0, 0));
        Ok(has_space.await.unwrap_or(false))
    }
}

impl Query for table::Stopped {
    type Response = Vec<GroupId>;

    fn to_wire(self) -> FleetQuery {
        FleetQuery::Stopped
    }

    async fn answer(self, client: &TimedClient) -> Result<Self::Response, GroupError> {
        client.ask(DriverRequest::Stopped).await
    }
}

impl Query for table::Balance {
    type Response = BalanceReport;

    fn to_wire(self) -> FleetQuery {
        FleetQuery::Balance
    }

    async fn answer(self, client: &TimedClient) -> Result<Self::Response, GroupError> {
        client.ask(DriverRequest::BalanceReport).await
    }
}

impl Query for table::Replica {
    type Response = GroupStatus;

    fn to_wire(self) -> FleetQuery {
        FleetQuery::Replica(self)
    }

    async fn answer(self, client: &TimedClient) -> Result<Self::Response, GroupError> {
        client.replica_status(self.0).await
    }
}

impl StateQuery for table::State {
    type Head = AppliedSample;

    fn to_wire(self) -> FleetQuery {
        FleetQuery::State(self)
    }

    async fn answer(self, client: &TimedClient) -> Result<(Self::Head, StateBytes), GroupError> {
        let SavedState { index, extras_bytes, bytes } = client.save_state(self.group).await?;
        // A read of a sealed group continues with the next group of that id.
        if client.plan_of(self.group, self.generation).is_none() {
            return Err(GroupError::NotFound { group: self.group });
        }
        Ok((AppliedSample { index, extras_bytes }, bytes))
    }
}

impl QueryError {
    fn is_broken(&self) -> bool {
        matches!(self, Self::Unreachable(NoResponse::Broken))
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

        let began = Instant::now();
        let response = response.await;
        // A node whose connection broke was not silent for that time, and may be back soon.
        if let Err(error @ QueryError::Unreachable(cause)) = &response
            && !error.is_broken()
        {
            let pause = began.elapsed().min(SILENCE_MAX).saturating_mul(BACKOFF_FACTOR);
            self.0.lock().insert(node, Pause { end: Instant::now() + pause, cause: cause.clone() });
        }
        response
    }

    fn pause(&self, node: NodeId) -> Option<NoResponse> {
        let pauses = self.0.lock();
        let pause = pauses.get(&node)?;
        (Instant::now() < pause.end).then(|| pause.cause.clone())
    }
}

pub(super) async fn send_state<T: Serialize>(
    stream: FrameStream,
    state: Result<(T, StateBytes), GroupError>,
) -> Result<(), QueryError> {
    send(&stream, &state.as_ref().map(|(about, state)| StateHead { about, size: state.len() }))?;
    let mut pieces = state?.1.pieces();
    let mut sender = PacedSender::new(stream);
    while let Some(piece) = pieces.next().await {
        if !timeout(SILENCE_MAX, sender.send(piece.map_err(unreachable)?)).await.or_else(late)? {
            return Err(QueryError::Unreachable(NoResponse::Broken));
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

pub(super) fn send(stream: &FrameStream, value: &impl Serialize) -> Result<(), QueryError> {
    stream.sender.send(serde_json::to_vec(value).map_err(unreachable)?.into());
    Ok(())
}

pub(super) async fn receive(stream: &mut FrameStream) -> Result<Bytes, QueryError> {
    let frame = timeout(SILENCE_MAX, stream.receiver.next()).await;
    frame.map_or_else(late, |frame| frame.ok_or(QueryError::Unreachable(NoResponse::Broken)))
}

pub(super) fn late<T>(_: tokio::time::error::Elapsed) -> Result<T, QueryError> {
    Err(QueryError::Unreachable(NoResponse::Late))
}

pub(super) fn unreachable(cause: impl ToString) -> QueryError {
    QueryError::Unreachable(NoResponse::Other(cause.to_string()))
}
