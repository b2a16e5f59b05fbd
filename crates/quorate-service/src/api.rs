//! JSON types and HTTP headers shared by server and client.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_node::divergence::Verification;
use quorate_node::fleet::GroupId;
use quorate_node::membership::{AttributesChange, Members, QuorumRule, Uid};
use quorate_node::{NodeId, Status};
use serde::{Deserialize, Serialize};

use crate::access::{Token, TokenRole};
pub use crate::groups::{GroupsReply, UnhealthyGroup};

/// Response header: client address of the leader, sent by nodes that are not the leader.
pub const LEADER_HEADER: &str = "quorate-leader";

/// Response header beside [`LEADER_HEADER`]: the leader's term and node id, as in `7-2`. The pair is greater for each later leader.
pub const LEADER_ID_HEADER: &str = "quorate-leader-id";

/// Header with the id of a cluster. A response that names the leader has it, and the client sends it there: another cluster
/// may have taken over the address, and rejects the request (`other_cluster`).
pub const CLUSTER_HEADER: &str = "quorate-cluster";

/// Request header: time limit for the node, in milliseconds. Shorter than the timeout of the client, so that the client
/// still receives the error response.
pub const TIMEOUT_HEADER: &str = "quorate-timeout-ms";

/// Request header of a write: the id of the request, as [`RequestId`](quorate_node::sessions::RequestId) displays it. A
/// write that is sent several times with the same id is applied once. Another write with that id is not applied, and may get the
/// response to the first one.
pub const REQUEST_HEADER: &str = "quorate-request";

/// Request header with any string that names a write, such as a UUID. Copies with the same key and access token are applied once within an
/// hour. Another write with that key is rejected (`request_reused`).
pub const IDEMPOTENCY_HEADER: &str = "idempotency-key";

/// Response header of a linearizable query: the log index of the state that was read.
pub const INDEX_HEADER: &str = "quorate-index";

/// Response header of a group's query or feed: a number that changes if the group is created again. An index is valid only with it.
pub const GENERATION_HEADER: &str = "quorate-generation";

/// Response header of a group's routes: the client address of a node that serves this request without a further hop.
pub const REPLICA_HEADER: &str = "quorate-replica";

/// Error code: the request id names an index that the group has not reached, for example because it was created again.
pub(crate) const FOREIGN_REQUEST: &str = "foreign_request_id";

/// Time after which a node closes an idle connection. Load balancers keep theirs open for one minute, or ten, and must close
/// them first: a request on a connection that the node is closing fails.
pub const CONNECTION_IDLE_MAX: Duration = Duration::from_secs(620);

/// Error code: the replicas of a member are moving away, and it stays a member until they have arrived.
pub(crate) const REPLICAS_MOVING: &str = "replicas_moving";

/// Status of a node, and the members of its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusReply {
    /// Version of the server.
    pub version: String,
    /// Status of the node that responds.
    pub node: Status,
    /// Members known to this node, or to the leader if the request has `leader=true`.
    pub members: Members,
    /// Number of items in the state on this node; 0 if the application does not count them.
    pub keys: u64,
    /// Revision of the state on this node; for an application without revisions, the last applied log index.
    pub revision: u64,
}

/// Request to a node to join an existing cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// Peer address of a member, `host:port`.
    pub member: String,
}

/// A node to add to the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewMember {
    /// Node id.
    pub id: NodeId,
    /// Unique id of the data directory, as shown in the status of the node.
    pub uid: Uid,
    /// Address for other members.
    pub peer_addr: String,
    /// Address for clients.
    #[serde(default)]
    pub client_addr: String,
}

/// Admin request for one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberId {
    /// Node id.
    pub id: NodeId,
}

/// Request to remove a member.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RemoveRequest {
    pub(crate) id: NodeId,
    /// Removes the member although groups have replicas on it.
    #[serde(default)]
    pub(crate) force: bool,
}

/// Request to replace a member with a new node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplaceRequest {
    /// Id of the member to remove.
    pub old: NodeId,
    /// The node that replaces it.
    pub new: NewMember,
}

/// Request to change attributes of a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttributesRequest {
    /// Id of the member.
    pub id: NodeId,
    /// The attributes to change.
    pub attributes: AttributesChange,
}

/// Request to change which voters must agree.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RuleRequest {
    /// The kind of rule, such as `copies=2`.
    pub rule: QuorumRule,
}

/// The time for which the cluster keeps idempotency keys. As a request, it changes that time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyRetention {
    /// From 1 to 2,592,000. A request without it only asks for the present setting.
    #[serde(default)]
    pub seconds: Option<u64>,
}

/// Request to change the set of voters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VotersRequest {
    /// Ids of all voters after the change.
    pub voters: BTreeSet<NodeId>,
}

/// Request to create an access token. The client chooses the secret, and sends only its digest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// The SHA-256 digest of the secret text, in hexadecimal.
    pub digest: String,
    /// What the token allows.
    pub role: TokenRole,
    /// The token covers only resources whose names have this prefix; empty for all.
    #[serde(default)]
    pub prefix: String,
}

/// Request to revoke an access token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevokeRequest {
    /// Id of the token.
    pub id: String,
}

/// An access token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenInfo {
    /// Id of the token.
    pub id: String,
    /// What the token allows.
    pub role: TokenRole,
    /// The token covers only resources whose names have this prefix.
    pub prefix: String,
}

/// All access tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenList {
    /// The tokens, by id.
    pub tokens: Vec<TokenInfo>,
}

/// Response to an admin request that returns no data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {
    /// Always true; failures have an error status.
    pub ok: bool,
}

/// Response to a snapshot request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotReply {
    /// Last log index that the snapshot covers.
    pub index: u64,
}

/// The next events of a feed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FeedPage<E> {
    /// The events, in the order of the log; none if there were none for a while.
    pub events: Vec<FeedEvent<E>>,
    /// The index to send with the next request.
    pub after: u64,
}

/// An event of a feed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FeedEvent<E> {
    /// The log index of its command.
    pub index: u64,
    /// The event.
    pub event: E,
}

/// Whether a failed request may have changed something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Nothing was changed, and nothing will be.
    NotAccepted,
    /// The request may have been applied, or may still be.
    Unknown,
}

/// Body of a response with an error status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    /// Kind of error, for programs.
    pub code: String,
    /// Whether the request may have changed something.
    pub outcome: Outcome,
    /// Cause and remedy, for people.
    pub error: String,
    /// Delay before a retry in milliseconds, if the server is overloaded or starting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// If the code is `expired`: the index to put into the id of the request before it is sent again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<u64>,
}

impl From<&Token> for TokenInfo {
    fn from(token: &Token) -> Self {
        Self { id: token.digest.id().to_string(), role: token.role, prefix: token.prefix.clone() }
    }
}

/// Request to `/v1/admin/verify`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct VerifyRequest {
    pub(crate) group: Option<GroupId>,
}

/// Request to `/v1/admin/verify-groups`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct VerifyGroupsRequest {
    #[serde(default)]
    pub(crate) from: GroupId,
}

/// Response of `/v1/admin/verify-groups`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VerificationPage {
    /// The results of up to 128 groups.
    pub groups: BTreeMap<GroupId, Verification>,
    /// The first group of the next page, if there is one.
    pub next: Option<GroupId>,
}

/// Request to `/v1/admin/refill`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RefillRequest {
    pub(crate) id: NodeId,
    pub(crate) from: Option<NodeId>,
    pub(crate) group: Option<GroupId>,
}
