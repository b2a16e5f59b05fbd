//! Passes the [queries](super::queries) of other nodes to the components that answer them.

use futures_util::{StreamExt as _, stream};
use quorate_grpc::FrameStream;
use tokio::sync::Semaphore;

use super::queries::{QueryError, STATES_MAX, receive, send, send_state, unreachable};
use crate::api::member::NodeId;
use crate::cluster::calls::StreamPurpose;
use crate::fleet::client::timed::{TimedClient, WeakClient};
use crate::fleet::operations::queries::table::{self, FleetQuery, Query, StateQuery};

/// Maximum queries that are answered at once.
const QUERIES_MAX: usize = STATE_QUERIES_MAX + 64;
/// Maximum queries that have or await a permit for a state. Further ones get no response. They may wait for a minute, and if they took
/// all places, this node would tell no status, and look dead.
const STATE_QUERIES_MAX: usize = 128;

pub(crate) struct QueryServer {
    client: WeakClient,
    /// Limits the queries that have or await a permit of `states`.
    state_queries: Semaphore,
    /// Limits the queries that read a whole state.
    states: Semaphore,
}

impl QueryServer {
    /// Serves the queries of other nodes, until this one stops.
    pub(crate) fn spawn(client: &TimedClient) {
        let server = Self {
            client: client.downgrade(),
            state_queries: Semaphore::new(STATE_QUERIES_MAX),
            states: Semaphore::new(STATES_MAX),
        };
        let mut streams = client.inner().peers.accept(StreamPurpose::Query);
        client.inner().local.lifecycle().spawn(async move {
            let streams = stream::poll_fn(|cx| streams.poll_recv(cx));
            streams.for_each_concurrent(QUERIES_MAX, |(node, _, stream)| server.serve(node, stream)).await;
        });
    }

    async fn serve(&self, node: NodeId, stream: FrameStream) {
        if let Err(error) = self.try_serve(stream).await {
            tracing::debug!(node, %error, "cannot serve a query about groups");
        }
    }

    async fn try_serve(&self, mut stream: FrameStream) -> Result<(), QueryError> {
        let query = serde_json::from_slice(&receive(&mut stream).await?).map_err(unreachable)?;
        let client = self.client.upgrade().ok_or_else(|| unreachable("this node stops"))?;

        let _permits = if reads_state(query) {
            let place = self
                .state_queries
                .try_acquire()
                .map_err(|_| unreachable("too many queries wait for states"))?;
            Some((place, self.states.acquire().await))
        } else {
            None
        };
        respond(&client, query, stream).await
    }
}

fn reads_state(query: FleetQuery) -> bool {
    match query {
        FleetQuery::Status
        | FleetQuery::HasSpace
        | FleetQuery::Stopped
        | FleetQuery::Balance
        | FleetQuery::Availability
        | FleetQuery::Replica(_) => false,
        // A report sends no state, but verifies the replica's whole snapshot.
        FleetQuery::Report(_) => true,
        FleetQuery::State(_) | FleetQuery::Rebuilt(_) | FleetQuery::Remains(_) => true,
    }
}

async fn respond(client: &TimedClient, query: FleetQuery, stream: FrameStream) -> Result<(), QueryError> {
    match query {
        FleetQuery::Status => send(&stream, &table::Status.answer(client).await),
        FleetQuery::HasSpace => send(&stream, &table::HasSpace.answer(client).await),
        FleetQuery::Stopped => send(&stream, &table::Stopped.answer(client).await),
        FleetQuery::Balance => send(&stream, &table::Balance.answer(client).await),
        FleetQuery::Availability => send(&stream, &table::Availability.answer(client).await),
        FleetQuery::Replica(query) => send(&stream, &query.answer(client).await),
        FleetQuery::Report(query) => send(&stream, &query.answer(client).await),
        FleetQuery::Rebuilt(query) => send_state(stream, query.answer(client).await).await,
        FleetQuery::Remains(query) => send_state(stream, query.answer(client).await).await,
        FleetQuery::State(query) => send_state(stream, query.answer(client).await).await,
    }
}
