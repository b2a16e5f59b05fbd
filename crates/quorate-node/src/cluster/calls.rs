//! The table of the calls between nodes, other than those of Raft.
//!
//! Each row becomes a type that implements [`Call`]. A caller names that type in `Peers::ask`, and the handler
//! implements [`Serve`] for it. So a search for `calls::Health` finds both ends of that call, and the compiler checks
//! their types against the row.
//!
//! A *topic* is a call that has its own call kind in the transport, and usually a JSON response. All `PeerRequest`s share one kind.
//!
//! # Adding a call
//!
//! 1. Define the request and the response in [`messages`], unless existing types will do.
//! 2. Add a row to `topics`, with a kind above all others; do not fill the gaps. [`Route`] and [`TopicAccess`] explain
//!    their columns, and `cluster/wire/codecs.rs` has the encodings. Prefer `Json`, which a later release can extend.
//! 3. Implement `Serve<calls::Name>` in `main_group/call_handler/topics.rs`. Until then, the crate does not compile.
//! 4. Call it with `peers.ask::<calls::Name>((id, &member), request, within)`.
//! 5. Handle older members, because releases mix during an upgrade. A member that does not know the call refuses it
//!    with `CallRefusal::UnknownKind`, and the caller gets `PeerCallError::Unsupported`. The call then had no effect.
//!    Fall back to an older call, or use the new one only from a cluster version on.
//! 6. Pin the row in `calls/tests.rs`. After a release, its kind and its encodings must not change.
//!
//! A call that needs a redirect to the leader, the caller's timeout or a relay is a row of `requests` instead. It also
//! needs a variant of its name at the end of [`PeerRequest`], a variant of [`PeerResponse`], and golden files
//! (`golden_tests.rs`). Its handler is in `main_group/call_handler/requests.rs`. An older member cannot decode the new
//! variant, and refuses it as in step 5. If a node may send the request about itself, add it to `is_named` there too.
//!
//! These handlers see only the main group. To ask a node about the replicas of its fleet, add a query as
//! `fleet/operations/queries/table.rs` describes. The messages to a single replica are in `fleet/model/wire.rs`.

mod row;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_grpc::CallRefusal;

pub(crate) use self::row::{Call, RequestAccess, Route, Serve, TopicAccess, refusal};
use self::row::{ResponseVariant, calls};
use crate::api::error::ProposeError;
use crate::api::member::{Member, NodeId};
use crate::api::membership_change::MembershipChange;
use crate::api::{history, status, time};
use crate::cluster::health::HealthConditions;
use crate::cluster::messages::{
    self, BootstrapObjection, Changed, ClockReport, CommandBatch, EncodedExamples, Joined, OfferedRecord,
    Outcomes, PeerCallError, ProbeReply, Redirect, StateRequest, SurveyReply, TimeBroadcast, TimeReply,
};
use crate::cluster::wire::codecs::{Codec, Empty, Json, Opaque, OptionalJson, PaddedJson, RecordJson};
use crate::cluster::wire::{CALL_KIND, PeerCall, PeerRequest, PeerResponse};
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::encode;
use crate::state::checks::command_types::ProbeAnswer;
use crate::state::checks::command_types::record::TypeRecord;
use crate::state::records::raft_types::LogId;
use crate::storage::time_file::TimeRecord;

calls! {
    // A topic has its own kind of call in the transport, and its own encodings.
    // Do not reuse 105, 109 and 113: earlier releases gave them other meanings.
    //
    // Name = kind, Route, TopicAccess: request as Codec => response as Codec;
    topics {
        /// Passes an encoded row of `requests` on to the leader. The leader gets it as that row, so it takes one hop at
        /// most. An empty response means that the outcome is unknown.
        Relay = 99, Bulk, Members: Bytes as Opaque => Bytes as Opaque;

        /// The status of a node.
        Report = 100, Bulk, Members: () as Empty => SurveyReply as Json;

        /// The health conditions of a node. The request has the caller's newest history, if there is any.
        Health = 101, Bulk, Members: Option<history::History> as OptionalJson => HealthConditions as Json;

        /// A query of the application. Both directions are its own bytes.
        Application = 102, Bulk, Members: Bytes as Opaque => Bytes as Opaque;

        /// The other voters that a node reaches, and that would vote. Only release 0.1.5 asks this.
        Reach = 103, Bulk, Members: () as Empty => BTreeSet<NodeId> as Json;

        /// The clocks of a node. The request has the caller's record of the cluster time.
        Clocks = 104, Control, Members: Option<TimeRecord> as Json => ClockReport as Json;

        /// What a replica has computed. The type of the response depends on the query: `verify/queries.rs` pairs them.
        Verify = 106, Bulk, Members: Bytes as Opaque => Bytes as Opaque;

        /// A node's history of load and events. The request is the span in milliseconds.
        History = 110, Bulk, Members: u64 as Json => history::History as Json;

        /// The newest cluster version that a node reads.
        Version = 111, Bulk, Public: () as Empty => ClusterVersion as Json;

        /// Exchanges the records of command types. `None` if the node has no record that this release reads.
        Examples = 112, Bulk, Public: OfferedRecord as RecordJson => Option<TypeRecord> as RecordJson;

        /// A probe of the link. The request may name its sender, for a probe in return.
        Link = 114, NewConnection, Members:
            Option<(NodeId, Member)> as PaddedJson => Result<ProbeReply, String> as PaddedJson;

        /// As [`Reach`], by probes. Only release 0.1.5 asks this.
        LinkedVoters = 115, Control, Members: () as Empty => BTreeSet<NodeId> as Json;

        /// Why the leader cannot commit, if it cannot.
        CommitObstacle = 116, Bulk, Members: () as Empty => Option<String> as Json;

        /// The revision of the replicated metadata, by a linearizable read.
        MetadataRevision = 117, Bulk, Members: () as Empty => Option<u64> as Json;

        /// A share of the leader's metadata lease: an index, and the lease of a node that has applied it.
        MetadataLease = 118, Bulk, Members: () as Empty => Option<(u64, Duration)> as Json;

        /// Whether a node has applied this revision of the replicated metadata. It waits for the revision.
        AppliesMetadata = 119, Bulk, Members: u64 as Json => bool as Json;

        /// Whether a node reads each of these commands. `None` if it checks no types, or cannot decode the request.
        Commands = 120, Bulk, Public: EncodedExamples as Opaque => Option<Vec<ProbeAnswer>> as Json;

        /// Tells that the member with this id has stopped.
        Stopped = 121, Bulk, Members: NodeId as Json => () as Json;

        /// Those of these members that pass a probe of the node, would vote, and have disk space. The node itself may be one.
        LinkedWithSpace = 122, Control, Members: BTreeSet<NodeId> as Json => BTreeSet<NodeId> as Json;

        /// Tells a member that the leader is about to remove it. The request says whether others leave too. The response is false while
        /// the member waits for its clients to leave.
        PrepareRemoval = 123, Control, Members: bool as Json => bool as Json;

        /// Exchanges reports on the fitness of the voters. `leadership/reports.rs` encodes them.
        Reports = 124, Control, Members: Bytes as Opaque => Bytes as Opaque;

        /// Entries of a greater log. `main_group/log_fetch.rs` encodes both directions. Only from cluster version 6 on.
        Fetch = 125, Bulk, Members: Bytes as Opaque => Bytes as Opaque;
    }

    // All requests have the kind `CALL_KIND`. Each is the variant of `PeerRequest` with its name, in postcard.
    // A row without a variant of `PeerResponse` implements `ResponseVariant` below.
    //
    // Name, Route, RequestAccess: request => response as variant of PeerResponse;
    requests {
        /// The entry that must be applied before a linearizable read.
        ReadIndex, Leader, Members: () => LogId as ReadIndex;

        /// The members and their progress.
        Members, Leader, Members: () => status::Members as Members;

        /// Changes the membership.
        Change, Leader, Members: MembershipChange => Changed as Changed;

        /// Transfers leadership to this member.
        TransferLeader, Leader, Members: NodeId => Changed as Changed;

        /// Adds the caller as a learner, or confirms that it is a member.
        Join, Leader, NamedNode: (NodeId, Member) => Joined;

        /// Proposes several commands, in order.
        ProposeMany, LeaderFullTimeout, Members: CommandBatch => Outcomes;

        /// Whether the node with this id, which has no cluster, may bootstrap one.
        Bootstrap, Bulk, Anyone: NodeId => Result<(), BootstrapObjection> as MayBootstrap;

        /// Whether the disk of a node has space for commands.
        HasSpace, Bulk, Members: () => bool as HasSpace;

        /// The time since a node was started, to measure the drift of its clock or to check that it responds.
        Uptime, Bulk, Members: () => Duration as Uptime;

        /// A log-only member responds with an error until the settings name it as such.
        CheckLogOnly, Bulk, Members: () => Changed as Changed;

        /// Asks the leader up to which index all voters with a state hold the log.
        PurgeWatermark, Bulk, Members: () => messages::PurgeWatermark;

        /// Asks the leader up to which index a quorum holds the log, without counting log-only voters.
        QuorumWatermark, Bulk, Members: () => messages::PurgeWatermark;

        /// Succeeds if a node has an intact state. A failure is a redirect.
        HoldsState, Bulk, Members: () => Changed as Changed;

        /// Lets a node send its state to a member, and responds after the transfer. A failure is a redirect.
        SendState, Bulk, Members: StateRequest => Changed as Changed;

        /// Whether a node knows a cluster time. The request is always `None`, and remains a part of the encoding.
        Time, Bulk, Members: Option<TimeBroadcast> => TimeReply as Time;

        /// A timestamp for the groups of a fleet.
        GroupStamp, Leader, Members: () => Result<time::Time, ProposeError> as GroupStamp;

        /// Asks a member to fetch a [`GroupStamp`] from the leader.
        RelayGroupStamp, Leader, Members: () => Result<time::Time, ProposeError> as GroupStamp;

        /// Asks the leader whether the node with this id is a member already.
        IsMember, Bulk, MembersOrNamedNode: NodeId => bool as IsMember;
    }
}

/// The calls of a fleet. Each is a frame stream between members, whose frames are opaque to the main group.
///
/// A node need not run a fleet, so the handler registers at run time, with `Peers::accept`. A node without a handler
/// refuses the stream with `CallRefusal::UnknownKind`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamPurpose {
    /// The messages of many groups, with one stream on each lane.
    Groups,
    /// One `FleetQuery` (`fleet/operations/queries.rs`), on the bulk lane.
    Query,
    /// One request of the application on one of its channels, on the bulk lane.
    Relay(u8),
}

impl StreamPurpose {
    /// The kind of stream in the transport. Streams and calls are numbered separately.
    pub(super) fn kind(self) -> u32 {
        match self {
            Self::Groups => 1,
            Self::Query => 2,
            Self::Relay(channel) => 256 + u32::from(channel),
        }
    }
}

impl ResponseVariant for Join {
    fn to_wire(joined: Joined) -> PeerResponse {
        match joined {
            Ok(cluster) => PeerResponse::Joined(cluster),
            Err(error) => PeerResponse::Changed(Err(error)),
        }
    }

    fn from_wire(response: PeerResponse) -> Option<Joined> {
        match response {
            PeerResponse::Joined(cluster) => Some(Ok(cluster)),
            PeerResponse::Changed(Err(error)) => Some(Err(error)),
            _ => None,
        }
    }
}

impl ResponseVariant for ProposeMany {
    fn to_wire(outcomes: Outcomes) -> PeerResponse {
        PeerResponse::Many(outcomes.into_iter().map(Into::into).collect())
    }

    fn from_wire(response: PeerResponse) -> Option<Outcomes> {
        let PeerResponse::Many(outcomes) = response else { return None };
        Some(outcomes.into_iter().map(Into::into).collect())
    }
}

impl ResponseVariant for PurgeWatermark {
    fn to_wire(watermark: Self::Response) -> PeerResponse {
        PeerResponse::PurgeWatermark { vote: watermark.vote, end: watermark.end }
    }

    fn from_wire(response: PeerResponse) -> Option<Self::Response> {
        let PeerResponse::PurgeWatermark { vote, end } = response else { return None };
        Some(messages::PurgeWatermark { vote, end })
    }
}

impl ResponseVariant for QuorumWatermark {
    fn to_wire(watermark: Self::Response) -> PeerResponse {
        PurgeWatermark::to_wire(watermark)
    }

    fn from_wire(response: PeerResponse) -> Option<Self::Response> {
        PurgeWatermark::from_wire(response)
    }
}
