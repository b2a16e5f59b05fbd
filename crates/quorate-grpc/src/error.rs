//! Errors between two nodes, with the same type on both ends.
//!
//! On the wire, an error has a stable number, its fields, and a sentence, so that an older node can still show an error
//! that only a newer one knows.

use std::fmt;
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::identity::NodeTag;

/// A range of protocol versions, inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRange {
    /// Oldest supported version.
    pub min: u32,
    /// Newest supported version.
    pub max: u32,
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max {
            write!(f, "{}", self.min)
        } else {
            write!(f, "{} to {}", self.min, self.max)
        }
    }
}

/// Why the handshake between two nodes failed. Both ends get the same error. No Raft message was processed.
///
/// In [`WrongCluster`](Self::WrongCluster) and [`WrongNode`](Self::WrongNode), `expected` is what the dialing node
/// looked for, and `found` is what it reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum HandshakeError {
    /// The other end does not speak Quorate's peer protocol.
    #[error(
        "the other end does not speak the peer protocol of Quorate, it sent {found:?}; \
         check that the address is the peer address of a node, not its client address"
    )]
    WrongProtocol {
        /// The first bytes that it sent, in printable form.
        found: String,
    },
    /// The two nodes have no protocol version in common.
    #[error(
        "no common protocol version: this node speaks {ours}, the other {theirs}; upgrade the older one first"
    )]
    VersionSkew {
        /// Versions of the node that shows the error.
        ours: VersionRange,
        /// Versions of the other node.
        theirs: VersionRange,
    },
    /// The node belongs to another cluster.
    #[error("wrong cluster: expected a node of {expected:032x}, but this one belongs to {found:032x}")]
    WrongCluster {
        /// Cluster of the node that dialed.
        expected: u128,
        /// Cluster of the node that was reached.
        found: u128,
    },
    /// Another node answers at this address.
    #[error(
        "wrong node: expected {expected}, but {found} answers at this address; correct the member's address"
    )]
    WrongNode {
        /// The node that was expected.
        expected: Box<NodeTag>,
        /// The node that answered.
        found: Box<NodeTag>,
    },
    /// A node connected to itself.
    #[error("the node connected to itself at {address}; correct the address of the other member")]
    SelfConnection {
        /// The node's own address, as it presents it to others.
        address: String,
    },
    /// The node id belongs to a member, but with another data directory.
    #[error(
        "node {node_id} is a member with the data directory {expected:032x}, not {found:032x}; \
         if its disk was lost, replace the member with a new one"
    )]
    UnknownNode {
        /// The node id.
        node_id: String,
        /// Uid of the member.
        expected: u128,
        /// Uid of the refused node.
        found: u128,
    },
    /// Two running nodes claim the same id.
    #[error("two nodes claim the id {node_id}: one at {addr_a}, one at {addr_b}; give the second another id")]
    DuplicateNode {
        /// The id.
        node_id: String,
        /// Address of the accepted node.
        addr_a: String,
        /// Address of the refused node.
        addr_b: String,
    },
    /// Two running processes claim the same data directory, so one of them runs on a copy.
    #[error(
        "node {node_id} runs twice on copies of one data directory: this is start {incarnation}, \
         but start {holder} at {holder_addr} is connected; stop the copy"
    )]
    Fenced {
        /// The node id.
        node_id: String,
        /// Incarnation of the refused process.
        incarnation: u64,
        /// Incarnation of the accepted process.
        holder: u64,
        /// Address of the accepted process.
        holder_addr: String,
    },
    /// The node has been removed from the cluster.
    #[error("node {node_id} was removed from the cluster at log index {index}; join again under a new id")]
    Removed {
        /// The node id.
        node_id: String,
        /// Log index of the membership that removed it.
        index: u64,
    },
    /// A node belongs to no cluster. Either it tried to send Raft messages, or it was contacted without its uid.
    #[error("node {node_id} belongs to no cluster yet; bootstrap or join one first")]
    NoCluster {
        /// The node without a cluster.
        node_id: String,
    },
    /// The received bytes are not a handshake of any version.
    #[error("malformed handshake: {what}")]
    Malformed {
        /// What is wrong with it.
        what: String,
    },
    /// The handshake took too long.
    #[error("the handshake did not finish within {0:?}")]
    TimedOut(Duration),
    /// The listener has reached its maximum number of connections.
    #[error("too many connections, at most {max}; try again later")]
    Busy {
        /// The limit.
        max: usize,
    },
    /// The node could not store the id of the cluster that it was joining.
    #[error("the cluster id could not be stored: {message}")]
    NotStored {
        /// The cause.
        message: String,
    },
    /// A reason that this version does not know.
    #[error("refused (code {code}): {message}")]
    Other {
        /// Number of the reason.
        code: u32,
        /// The reason, as the other node states it.
        message: String,
    },
    /// The data directory is an older copy, or was restored from one.
    #[error(
        "node {node_id} runs on an older copy of its data directory: this is start {incarnation}, but start {latest} \
         was seen before; it may lack acknowledged data, so replace the member with a new one"
    )]
    Outdated {
        /// The node id.
        node_id: String,
        /// Incarnation of the refused start.
        incarnation: u64,
        /// The latest incarnation seen before.
        latest: u64,
    },
    /// One of the two nodes does not trust the other: its certificate is missing, expired, revoked or of another CA, or
    /// only one of the nodes uses TLS.
    #[error("no secure connection: {cause}")]
    Untrusted {
        /// What the security layer of this node reports.
        cause: String,
    },
    /// The certificate is valid, but was issued for another node or another cluster.
    #[error("wrong certificate: expected one for {expected}, but it is for {found}; issue one for that name")]
    WrongCertificate {
        /// The name that belongs to the node's id and to the cluster.
        expected: String,
        /// The names in the certificate.
        found: String,
    },
    /// The node could not store which start of a member it has met. Without that, it could later accept an older copy of
    /// the member's data directory.
    #[error("the start of node {node_id} could not be stored: {message}")]
    NotNoted {
        /// The member.
        node_id: String,
        /// The cause.
        message: String,
    },
    /// As [`Removed`](Self::Removed), and with the same code, for a node that has a [successor](crate::Roster::successor).
    #[error("node {node_id} was replaced by node {successor} of the same machine; join again under a new id")]
    Replaced {
        /// The node id.
        node_id: String,
        /// Log index of the membership that removed it.
        index: u64,
        /// The id of the member that has its place.
        successor: String,
    },
    /// As [`WrongCluster`](Self::WrongCluster), and with the same code, if the dialer was
    /// [restored alone](crate::Roster::is_restored_alone), and the other cluster was restored too. Only the dialer gets it.
    #[error("wrong cluster: each of the two nodes was restored or recovered into a cluster of its own")]
    RestoredTwice {
        /// The cluster of the other node.
        found: u128,
    },
    /// The node names no release in its handshake, so its release is too old to share a cluster with this one.
    #[error(
        "node {node_id} runs a release of Quorate before 0.1.5, which cannot share a cluster with this release; upgrade all \
         members to 0.1.5 first, or stop all of them and start them with this release"
    )]
    OldRelease {
        /// The node with the old release.
        node_id: String,
    },
}

/// Number of kinds of [`HandshakeError`], each counted separately.
pub(crate) const HANDSHAKE_CODES: usize = 20;

impl HandshakeError {
    /// Number of this reason on the wire. Numbers are never reused.
    pub fn code(&self) -> u32 {
        match self {
            Self::WrongProtocol { .. } => 1,
            Self::VersionSkew { .. } => 2,
            Self::WrongCluster { .. } | Self::RestoredTwice { .. } => 3,
            Self::WrongNode { .. } => 4,
            Self::SelfConnection { .. } => 5,
            Self::UnknownNode { .. } => 6,
            Self::DuplicateNode { .. } => 7,
            Self::Fenced { .. } => 8,
            Self::Removed { .. } | Self::Replaced { .. } => 9,
            Self::NoCluster { .. } => 10,
            Self::Malformed { .. } => 11,
            Self::TimedOut(_) => 12,
            Self::Busy { .. } => 13,
            Self::NotStored { .. } => 14,
            Self::Outdated { .. } => 15,
            Self::Untrusted { .. } => 16,
            Self::WrongCertificate { .. } => 17,
            Self::NotNoted { .. } => 18,
            Self::OldRelease { .. } => 19,
            Self::Other { code, .. } => *code,
        }
    }

    /// Short name of the reason, for metric labels.
    pub fn name(&self) -> &'static str {
        name_of(self.code())
    }
}

pub(crate) fn name_of(code: u32) -> &'static str {
    match code {
        1 => "wrong_protocol",
        2 => "version_skew",
        3 => "wrong_cluster",
        4 => "wrong_node",
        5 => "self_connection",
        6 => "unknown_node",
        7 => "duplicate_node",
        8 => "fenced",
        9 => "removed",
        10 => "no_cluster",
        11 => "malformed",
        12 => "timed_out",
        13 => "busy",
        14 => "not_stored",
        15 => "outdated",
        16 => "untrusted",
        17 => "wrong_certificate",
        18 => "not_noted",
        19 => "old_release",
        _ => "other",
    }
}

/// Why a request to a peer failed.
///
/// The Raft library gets it as the source of its network errors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum TransportError {
    /// The connection could not be established.
    #[error("cannot connect to {address}: {message}")]
    Connect {
        /// The address.
        address: String,
        /// Cause reported by the operating system or the connector.
        message: String,
    },
    /// The two nodes refuse to talk to each other.
    #[error("{0}")]
    Handshake(HandshakeError),
    /// The connection broke or was closed during the request.
    #[error("the connection broke: {message}")]
    Lost {
        /// The cause.
        message: String,
    },
    /// No response in time.
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    /// A message or snapshot exceeds its size limit.
    #[error("{what} of {size} bytes exceeds the limit of {max} bytes")]
    TooLarge {
        /// What is too large, for example an entry with its log id.
        what: String,
        /// Its size in bytes.
        size: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The receiver refused a message for its announced size, before allocating memory for it.
    #[error("the peer refused a message that is too large: {message}")]
    RefusedSize {
        /// The peer's message, with both sizes.
        message: String,
    },
    /// The receiver does not know the encoding of a message.
    #[error("unknown message encoding {found}; this node reads only {supported}; upgrade it first")]
    UnknownEncoding {
        /// Encoding of the message.
        found: u32,
        /// Encoding that the receiver supports.
        supported: u32,
    },
    /// The receiver does not have the Raft group of a message.
    #[error("there is no Raft group {found} on this node")]
    UnknownGroup {
        /// Number of the group.
        found: u64,
    },
    /// A message could not be read.
    #[error("malformed message: {what}")]
    Malformed {
        /// What is wrong with it.
        what: String,
    },
    /// A Raft message arrived on a connection for calls only.
    #[error("this connection may not carry Raft messages")]
    CallsOnly,
    /// A snapshot chunk, or the whole snapshot, has a wrong checksum.
    #[error("snapshot damaged in transit: checksum {found:08x} instead of {expected:08x} at offset {offset}")]
    CorruptSnapshot {
        /// Offset of the damaged data, in bytes.
        offset: u64,
        /// Checksum stated by the sender.
        expected: u32,
        /// Checksum of the received data.
        found: u32,
    },
    /// A newer transfer from the same node replaced this one.
    #[error("a newer snapshot transfer replaced this one")]
    Superseded,
    /// The receiver could not store a snapshot.
    #[error("the peer cannot store the snapshot: {message}")]
    NotStored {
        /// The cause.
        message: String,
    },
    /// Raft has stopped on the peer.
    #[error("the peer's Raft has stopped: {message}")]
    Stopped {
        /// The reason, as the peer states it.
        message: String,
    },
    /// The peer refused a call.
    #[error("{0}")]
    Refused(CallRefusal),
    /// Another failure of the peer, such as one that this version does not know.
    #[error("the peer failed: {message}")]
    Other {
        /// The peer's message.
        message: String,
    },
}

impl From<HandshakeError> for TransportError {
    fn from(error: HandshakeError) -> Self {
        Self::Handshake(error)
    }
}

impl TransportError {
    /// Whether the peer has certainly not acted on the request.
    pub fn is_not_delivered(&self) -> bool {
        match self {
            Self::Lost { .. } | Self::TimedOut(_) | Self::Other { .. } => false,
            Self::Connect { .. }
            | Self::Handshake(_)
            | Self::TooLarge { .. }
            | Self::RefusedSize { .. }
            | Self::UnknownEncoding { .. }
            | Self::UnknownGroup { .. }
            | Self::Malformed { .. }
            | Self::CallsOnly
            | Self::CorruptSnapshot { .. }
            | Self::Superseded
            | Self::NotStored { .. }
            | Self::Stopped { .. }
            | Self::Refused(_) => true,
        }
    }
}

/// Why a call was refused. The call had no effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CallRefusal {
    /// The receiver does not know this kind of call; it may run an older version.
    #[error("unknown kind of call: {kind}")]
    UnknownKind {
        /// The requested kind.
        kind: u32,
    },
    /// The receiver is overloaded.
    #[error("overloaded; try again in {retry_after:?}")]
    Overloaded {
        /// How long to wait before retrying.
        retry_after: Duration,
    },
    /// The caller lacks permission.
    #[error("not permitted: {message}")]
    NotPermitted {
        /// What the caller would need.
        message: String,
    },
}

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The peer has not acted on the call and will not. Retrying is safe, also at another node.
    #[error("not delivered: {0}")]
    NotDelivered(TransportError),
    /// The peer may have acted on the call, or may still do so.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(TransportError),
}

impl From<TransportError> for CallError {
    fn from(error: TransportError) -> Self {
        if error.is_not_delivered() { Self::NotDelivered(error) } else { Self::OutcomeUnknown(error) }
    }
}

impl CallError {
    /// The underlying error.
    pub fn reason(&self) -> &TransportError {
        match self {
            Self::NotDelivered(reason) | Self::OutcomeUnknown(reason) => reason,
        }
    }
}

/// Why a handshake failed.
#[derive(Debug)]
pub(crate) enum DialFailure {
    /// The connection broke.
    Io(io::Error),
    /// This node refused the other.
    Ours(HandshakeError),
    /// The other node refused this one.
    Theirs(HandshakeError),
    /// A node without a cluster refused this one, which has one. That says nothing about this node's membership.
    Outsider(HandshakeError),
}

impl From<io::Error> for DialFailure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // From the security layer; see `Connection`.
            io::ErrorKind::InvalidData => Self::Ours(HandshakeError::Untrusted { cause: error.to_string() }),
            _ => Self::Io(error),
        }
    }
}

impl From<HandshakeError> for DialFailure {
    fn from(error: HandshakeError) -> Self {
        Self::Ours(error)
    }
}
