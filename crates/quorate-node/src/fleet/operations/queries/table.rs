//! The queries between the nodes of a fleet. They use frame streams, because a whole state may follow a response.
//!
//! Each query is a type. Its [`Query`] or [`StateQuery`] has the response type and the handler, for the local node and for others. So a
//! query without a handler, or with the wrong response, does not compile.
//!
//! # Adding a query
//!
//! 1. Define its type here, with a variant of [`FleetQuery`], and pin its JSON in the test. That must not change after a release.
//! 2. Implement [`Query`] beside the component that knows the answer, or [`StateQuery`] if a state follows.
//! 3. Add the variant to `reads_state` and `respond` in `query_server.rs`. Until then, the crate does not compile.
//! 4. Ask with `Queries::query` or `Queries::fetch`.
//! 5. Handle older members. They end the stream, so the caller gets `NoResponse::Broken`, as for a lost connection.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::GroupId;
use crate::storage::state_bytes::StateBytes;

/// A query whose response is one frame.
pub(crate) trait Query {
    type Response: Serialize + DeserializeOwned;

    fn to_wire(self) -> FleetQuery;

    fn answer(self, client: &TimedClient) -> impl Future<Output = Result<Self::Response, GroupError>> + Send;
}

/// A query whose response is followed by the bytes of a state.
pub(crate) trait StateQuery {
    type Head: Serialize + DeserializeOwned;

    fn to_wire(self) -> FleetQuery;

    fn answer(
        self,
        client: &TimedClient,
    ) -> impl Future<Output = Result<(Self::Head, StateBytes), GroupError>> + Send;
}

/// The first frame of a query, in JSON. A node of an earlier version ignores unknown fields.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FleetQuery {
    Status,
    HasSpace,
    Stopped,
    Balance,
    Availability,
    Replica(Replica),
    State(State),
    #[serde(rename = "seat")]
    Report(Report),
    Rebuilt(Rebuilt),
    Remains(Remains),
}

/// The status of all replicas of a node.
pub(crate) struct Status;

/// Whether the disk of a node has space now. A status has only the log's last measurement, so that it never waits for the disk. The log
/// measures only when it writes, so an idle node does not notice that another program has filled its disk.
pub(crate) struct HasSpace;

/// The groups whose replicas on a node have stopped.
pub(crate) struct Stopped;

/// What a node tells the balancer.
pub(crate) struct Balance;

/// Which members can take replicas, as the leader of the catalog sees them. Answered in `balance.rs`.
pub(crate) struct Availability;

/// The status of the replica of one group.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Replica(pub(crate) GroupId);

/// The current state of one generation of a group.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) group: GroupId,
    /// Always false, but the previous release requires the field.
    pub(crate) is_stale: bool,
    pub(crate) generation: u64,
}

/// How far the log of a replica can be read. Answered in `recovery/survivors.rs`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Report(pub(crate) Survivor);

/// The state that a node builds from all that it stores for a replica. Answered in `recovery/survivors.rs`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Rebuilt(pub(crate) Survivor);

/// All snapshots and entries of a damaged replica that can be read. Answered in `recovery/survivors.rs`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Remains(pub(crate) Survivor);

/// The replica about which a recovery asks.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Survivor {
    pub(crate) group: GroupId,
    #[serde(rename = "seat")]
    pub(crate) replica_id: ReplicaId,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_query_has_its_released_json() {
        let survivor = Survivor { group: 7, replica_id: ReplicaId { node: 1, since: 2 } };
        let state = State { group: 7, is_stale: false, generation: 3 };
        for (query, json) in [
            (Status.to_wire(), r#""status""#),
            (HasSpace.to_wire(), r#""has_space""#),
            (Stopped.to_wire(), r#""stopped""#),
            (Balance.to_wire(), r#""balance""#),
            (Availability.to_wire(), r#""availability""#),
            (Replica(7).to_wire(), r#"{"replica":7}"#),
            (state.to_wire(), r#"{"state":{"group":7,"is_stale":false,"generation":3}}"#),
            (Report(survivor).to_wire(), r#"{"seat":{"group":7,"seat":{"node":1,"since":2}}}"#),
            (Rebuilt(survivor).to_wire(), r#"{"rebuilt":{"group":7,"seat":{"node":1,"since":2}}}"#),
            (Remains(survivor).to_wire(), r#"{"remains":{"group":7,"seat":{"node":1,"since":2}}}"#),
        ] {
            assert_eq!(serde_json::to_string(&query).unwrap(), json);
            let read: FleetQuery = serde_json::from_str(json).unwrap();
            assert_eq!(serde_json::to_string(&read).unwrap(), json);
        }
    }
}
