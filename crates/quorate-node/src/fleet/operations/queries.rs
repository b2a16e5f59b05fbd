//! Queries about the replicas on other nodes: their format, and the side that asks. `query_server.rs` responds.
//! The balancer and the recovery build their own queries on [`Queries::query`] and [`Queries::fetch`].
//!
//! Each query has a frame stream of its own, apart from the driver's links.
//!
//! The first frame in each direction is JSON. A state follows in pieces, and the asking node acknowledges each with an empty frame. The
//! sender paces the pieces by these acknowledgements, so that a large state does not fill the buffers of a slow link.
//!
//! # Adding a query
//!
//! 1. Add a variant to [`FleetQuery`]. Its name and fields are the wire format, and must not change after a release.
//! 2. Add it to `reads_state` and `respond` in `query_server.rs`. Data of the driver needs a [`DriverRequest`] too.
//! 3. Ask with [`Queries::query`], as [`Queries::status_on`] does, or with [`Queries::fetch`] if a state follows. The
//!    argument `here` gives the response if the node asks itself.
//! 4. Test it between two nodes. `respond` must send a `Result<T, GroupError>` with the `T` that the caller decodes,
//!    and the compiler does not check that.
//! 5. Handle older members. They end the stream, so the caller gets [`NoResponse::Broken`], as for a lost connection.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryFutureExt as _};
use quorate::rt::nonpoison::Mutex;
use quorate_grpc::{CallError, FrameStream, PacedSender, TransportError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use crate::api::member::NodeId;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::entry::ReplicaId;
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

/// The first frame of a query, in JSON. A node of an earlier version ignores unknown fields, and ends the stream after an unknown variant.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum FleetQuery {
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
pub(super) struct AppliedSample {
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
        self.query(node, FleetQuery::Status, self.client.status()).await
    }

    /// The groups whose replicas on a node have stopped. A status names only the first ones.
    pub(crate) async fn stopped_on(&self, node: NodeId) -> Result<Vec<GroupId>, QueryError> {
        self.query(node, FleetQuery::Stopped, self.client.ask(DriverRequest::Stopped)).await
    }

    pub(crate) async fn balance_report_on(&self, node: NodeId) -> Result<BalanceReport, QueryError> {
        self.query(node, FleetQuery::Balance, self.client.ask(DriverRequest::BalanceReport)).await
    }

    pub(crate) async fn replica_on(&self, node: NodeId, group: GroupId) -> Result<GroupStatus, QueryError> {
        self.query(node, FleetQuery::Replica(group), self.client.replica_status(group)).await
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

    pub(super) async fn state_here(
        &self,
        id: GroupId,
        generation: u64,
    ) -> Result<(AppliedSample, StateBytes), GroupError> {
        let SavedState { index, extras_bytes, bytes } = self.client.save_state(id).await?;
        // A read of a sealed group continues with the next group of that id.
        if self.client.plan_of(id, generation).is_none() {
            return Err(GroupError::NotFound { group: id });
        }
        Ok((AppliedSample { index, extras_bytes }, bytes))
    }

    /// As [`query`](Self::query), for a response that is followed by a state.
    pub(super) async fn fetch<T: DeserializeOwned>(
        &self,
        node: NodeId,
        query: FleetQuery,
        here: impl Future<Output = Result<(T, StateBytes), GroupError>>,
    ) -> Result<(T, StateBytes), QueryError> {
        if node == self.client.inner().local.id() {
            return Ok(here.await?);
        }

        self.repeat_query(node, query, |mut stream| async move {
            let head = loop {
                match response(&mut stream).await {
                    // A rebuild decodes a state and replays its log, which may take any time. So wait while the node responds.
                    Err(QueryError::Unreachable(NoResponse::Late))
                        if matches!(query, FleetQuery::Rebuilt { .. }) =>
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
    pub(super) async fn repeat_query<T, F: Future<Output = Result<T, QueryError>>>(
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

    /// Sends a query, or awaits `here` if `node` is this node.
    pub(super) async fn query<T: DeserializeOwned>(
        &self,
        node: NodeId,
        query: FleetQuery,
        here: impl Future<Output = Result<T, GroupError>>,
    ) -> Result<T, QueryError> {
        if node == self.client.inner().local.id() {
            return Ok(here.await?);
        }
        response(&mut self.open_query(node, query).await?).await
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

pub(super) async fn response<T: DeserializeOwned>(stream: &mut FrameStream) -> Result<T, QueryError> {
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
