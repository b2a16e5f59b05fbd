//! The status of a node and of the members, as known to the node that was asked.
//!
//! `observe/` fills in [`Status`] and [`QuorumStatus`], and `leadership/progress.rs` fills in [`Members`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quorate_grpc::{Traffic, TransportMetrics};
use serde::{Deserialize, Serialize};

use crate::api::alarm::Alarm;
use crate::api::attributes::{Attributes, QuorumRule};
use crate::api::error::StopReason;
use crate::api::member::{ClusterId, Member, NodeId, Uid};

/// The current role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Belongs to no cluster yet, and waits for `bootstrap` or `join`.
    Uninitialized,
    /// Receives the log, but does not vote.
    Learner,
    /// Votes, and follows a leader.
    Follower,
    /// Votes, but has no contact with a leader, and requests votes. So does a former leader that has lost contact with a
    /// quorum of the voters.
    Candidate,
    /// Leads the cluster, as a quorum of the voters confirms.
    Leader,
    /// Has stopped; [`Status::stopped`] says why.
    Stopped,
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Uninitialized => "uninitialized",
            Self::Learner => "learner",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
            Self::Stopped => "stopped",
        })
    }
}

/// The status of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The id of the node.
    pub id: NodeId,
    /// The uid of its data directory.
    pub uid: Uid,
    /// The version of this library that the node runs.
    pub version: String,
    /// How many times this data directory was started.
    pub incarnation: u64,
    /// The cluster of the node, once it has bootstrapped or joined one.
    pub cluster_id: Option<ClusterId>,
    /// The address for other members, as the node advertises it.
    pub peer_addr: String,
    /// The address for clients. Empty if the node serves none.
    pub client_addr: String,
    /// The current role of the node.
    pub role: Role,
    /// The highest term that the node has seen.
    pub term: u64,
    /// The leader of that term, if this node has contact with it.
    pub leader: Option<NodeId>,
    /// The index of the last log entry.
    pub last_log: Option<u64>,
    /// The index up to which the log is known to be committed.
    pub committed: Option<u64>,
    /// The index up to which the state machine has applied.
    pub applied: Option<u64>,
    /// The index that the newest snapshot covers.
    pub snapshot: Option<u64>,
    /// The index up to which the log was purged.
    pub purged: Option<u64>,
    /// On a leader: milliseconds since a quorum last acknowledged it.
    pub quorum_ack_ms: Option<u64>,
    /// Number of proposals of local callers in flight.
    pub in_flight: usize,
    /// Bytes of those proposals.
    pub in_flight_bytes: usize,
    /// What an operator should look at. Empty if all is well.
    #[serde(default)]
    pub alarms: Vec<Alarm>,
    /// Why the node stopped, if it did.
    pub stopped: Option<StopReason>,
}

/// Whether a member votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberKind {
    /// Counts for elections and commits.
    Voter,
    /// Only receives the log.
    Learner,
}

/// One member and its progress, as known to the node that was asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The id of the member.
    pub id: NodeId,
    /// The uid and the addresses of the member.
    pub member: Member,
    /// Whether the member votes.
    pub kind: MemberKind,
    /// Whether the member leads, and the node that was asked has contact with it.
    pub leader: bool,
    /// From the leader only: the index up to which the member's log is known to match.
    pub matched: Option<u64>,
    /// From the leader only: number of entries that the member lacks. All of them for a new member.
    pub lag: Option<u64>,
    /// From the leader only: milliseconds since the newest request was sent that the member has answered.
    pub last_contact_ms: Option<u64>,
}

/// An id that was removed from the cluster, and can never be reused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstone {
    /// The removed id.
    pub id: NodeId,
    /// The uid of its data directory.
    pub uid: Uid,
    /// The log index at which it was removed.
    pub index: u64,
}

/// The membership, as known to the node that was asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The node that was asked.
    pub from: NodeId,
    /// The index of the log entry that holds this membership.
    pub index: Option<u64>,
    /// Whether a joint change is in progress, which needs quorums of the old and of the new voters.
    pub joint: bool,
    /// The members, ordered by id.
    pub members: Vec<MemberStatus>,
    /// The removed ids, in order.
    pub tombstones: Vec<Tombstone>,
}

/// Which voters must agree, and whether enough of them respond.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct QuorumStatus {
    /// The kind of rule that an operator has set.
    pub rule: QuorumRule,
    /// What a commit needs now, such as `2 of (1, 2, 3)`. During a change of the voters or the rule, a commit needs both items.
    pub needs: Vec<String>,
    /// The attributes of members. Members with default attributes are missing.
    pub attributes: BTreeMap<NodeId, Attributes>,
    /// Whether the cluster can commit entries. `None` from a node that does not lead.
    pub can_commit: Option<bool>,
    /// Whether the voters that respond could elect another leader if the present one failed. `None` from a node that does not
    /// lead.
    pub could_elect: Option<bool>,
    /// How many more voters may fail, besides those that are silent or sick now. `None` from a node that does not lead, and for
    /// another rule than the majority.
    #[serde(default)]
    pub spare_voters: Option<usize>,
    /// Which losses the present voters survive, in sentences; see [`Node::explain_quorum`](crate::Node::explain_quorum).
    #[serde(default)]
    pub explanation: Vec<String>,
    /// The program of each member that responded to a [survey](crate::Node::survey).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub programs: BTreeMap<NodeId, Program>,
    /// Voters that are known to run, although a link to them may be cut: other voters have passed on their recent reports.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub running: BTreeSet<NodeId>,
    /// The cluster version, and when it rises. Only a [survey](crate::Node::survey) has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_version: Option<ClusterVersionStatus>,
}

/// The cluster version (`docs/how-to/upgrade.md#the-cluster-version`), and when it rises.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterVersionStatus {
    /// The version, as far as the node that was asked has applied the log.
    pub current: u32,
    /// The newest version that this node reads.
    pub newest: u32,
    /// What the raise to that version waits for. `None` if the cluster has that version.
    pub raise: Option<PendingRaise>,
}

/// What the automatic raise of the cluster version waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "waits_for", rename_all = "snake_case")]
#[non_exhaustive]
pub enum PendingRaise {
    /// A member [holds the version](crate::Builder::hold_cluster_version).
    Operator {
        /// That member.
        node: NodeId,
    },
    /// A member does not read the newest version.
    Upgrade {
        /// That member.
        node: NodeId,
    },
    /// A member does not respond, so it may come back with an older release.
    Response {
        /// That member.
        node: NodeId,
    },
    /// All members read the newest version. It follows an hour after the last start or removal of a member.
    Time {
        /// Seconds until the raise.
        seconds: u64,
    },
}

/// The application that a node runs; see [`Builder::application`](crate::Builder::application).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Program {
    /// The name of the application. Empty if it has given none.
    pub name: String,
    /// Its version. Empty if it has given none.
    pub version: String,
    /// A digest of its executable.
    pub build: String,
}

/// Counters of a node's connections to other nodes, since it was started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct PeerCounters {
    /// Connections accepted after a successful handshake.
    pub accepted: u64,
    /// Connections closed because their certificate was no longer trusted.
    pub closed_untrusted: u64,
    /// Connection attempts.
    pub dials: u64,
    /// Failed connection attempts.
    pub dial_failures: u64,
    /// Requests without a response in time.
    pub timeouts: u64,
    /// Requests that failed for other reasons.
    pub failures: u64,
    /// Messages that could not be decoded.
    pub malformed: u64,
    /// Messages rejected for their size.
    pub oversize: u64,
    /// Bytes of snapshots sent.
    pub snapshot_bytes_sent: u64,
    /// Bytes of snapshots received and stored.
    pub snapshot_bytes_received: u64,
    /// Bytes on the connections that this node has opened to each other member.
    pub traffic: Vec<PeerTraffic>,
    /// Handshakes that one of the two ends rejected, by the name of the reason.
    pub refusals: Vec<(&'static str, u64)>,
}

/// Bytes on the connections that a node has opened to one other member, without TCP and TLS.
///
/// The other member counts the connections that it has opened itself. So the sum over all nodes counts each byte once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerTraffic {
    /// The id of the other member.
    pub id: NodeId,
    /// Bytes sent, mostly log entries and snapshots.
    pub sent_bytes: u64,
    /// Bytes received, mostly responses.
    pub received_bytes: u64,
}

impl From<&TransportMetrics> for PeerCounters {
    fn from(metrics: &TransportMetrics) -> Self {
        Self {
            accepted: metrics.accepted.get(),
            closed_untrusted: metrics.closed_untrusted.get(),
            dials: metrics.dials.get(),
            dial_failures: metrics.dial_failures.get(),
            timeouts: metrics.timeouts.get(),
            failures: metrics.failures.get(),
            malformed: metrics.malformed.get(),
            oversize: metrics.oversize.get(),
            snapshot_bytes_sent: metrics.snapshot_bytes_sent.get(),
            snapshot_bytes_received: metrics.snapshot_bytes_received.get(),
            traffic: metrics
                .traffic()
                .iter()
                .filter_map(|(id, traffic)| PeerTraffic::of(id, traffic))
                .collect(),
            refusals: metrics.refusals().collect(),
        }
    }
}

impl PeerTraffic {
    fn of(id: &str, traffic: &Traffic) -> Option<Self> {
        let id = id.parse().ok()?;
        Some(Self { id, sent_bytes: traffic.sent.get(), received_bytes: traffic.received.get() })
    }
}

/// The position of a log entry: the leader that proposed it, and its index. The greatest position belongs to the newest
/// log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    /// The term of the leader.
    pub term: u64,
    /// The leader. Unlike in standard Raft, a term can have several leaders in turn, each with a greater id than the one before. So
    /// the term and the index alone do not identify an entry.
    pub leader: NodeId,
    /// The index of the entry.
    pub index: u64,
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of term {}", self.index, self.term)
    }
}

/// What a node reports about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Its status.
    pub status: Status,
    /// Latencies of the [writes](crate::monitoring::Metrics::writes) through this node since it was started.
    pub writes: Buckets,
    /// Latencies of the [linearizable reads](crate::monitoring::Metrics::reads) through this node since it was started.
    pub reads: Buckets,
}

/// Numbers of operations by their latency. Each key is the upper bound of a bucket in microseconds; the previous key is the
/// lower bound. The last bucket includes all longer ones.
pub type Buckets = BTreeMap<u64, u64>;
