//! Work that a replica returns to its caller, and the events that it reports.

use alloc::sync::Arc;

use crate::ids::{LogId, RaftLeaderId, Vote};
use crate::membership::Membership;
use crate::message::{Ticket, Transfer, VoteRequest, WriteSeq};

/// One write to the log store. Writes must be done in the order in which they were taken.
///
/// If the write has a `seq`, report [`written`](crate::Replica::written) when readers can see the change, and
/// [`flushed`](crate::Replica::flushed) when it *and every write with a smaller number* are durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write<L: RaftLeaderId> {
    /// Save the vote durably.
    Vote {
        /// The number of this write.
        seq: WriteSeq,
        /// The vote.
        vote: Vote<L>,
    },
    /// Append the entries from `first` to `last`: the oldest that the caller holds and has not appended yet.
    ///
    /// A queued append is never withdrawn. Entries that are truncated in the meantime are still appended, then removed
    /// by the truncation that follows. The caller can therefore keep entries in the order in which they arrived.
    Append {
        /// The number of this write.
        seq: WriteSeq,
        /// The index of the first entry.
        first: u64,
        /// The id of the last entry.
        last: LogId<L::Committed>,
    },
    /// Remove all entries after `after`, durably.
    Truncate {
        /// The number of this write.
        seq: WriteSeq,
        /// The last entry to keep; `None` removes all.
        after: Option<LogId<L::Committed>>,
    },
    /// Purge the entries up to `upto`.
    Purge {
        /// The last entry to purge, possibly beyond the end of the log.
        upto: LogId<L::Committed>,
    },
    /// Save the last committed entry's id. This need not be durable. Report
    /// [`commit_saved`](crate::Replica::commit_saved).
    Committed {
        /// The last committed entry.
        commit: LogId<L::Committed>,
    },
}

/// What the log store holds durably.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlushPoint<L: RaftLeaderId> {
    /// The durable vote.
    pub vote: Vote<L>,
    /// The last durable entry.
    pub last: Option<LogId<L::Committed>>,
}

/// A request to one peer that gets a single response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ask<L: RaftLeaderId> {
    /// Request a pre-vote.
    PreVote(VoteRequest<L>),
    /// Request a vote.
    Vote(VoteRequest<L>),
    /// Tell the peer that leadership is being transferred, possibly to itself.
    Transfer(Transfer<L>),
}

/// An append request for one peer: the entries to read and send, possibly none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SendAppend<L: RaftLeaderId> {
    /// Return it with [`sent`](crate::Replica::sent) and with the response.
    pub ticket: Ticket,
    /// The leader's vote.
    pub vote: Vote<L>,
    /// The entry before the first one.
    pub prev: Option<LogId<L::Committed>>,
    /// The index of the first entry to read.
    pub first: u64,
    /// The index after the last entry to read, at most; equal to `first` if there are no entries.
    pub end: u64,
    /// The last entry that the leader committed.
    pub commit: Option<LogId<L::Committed>>,
}

/// A heartbeat for one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SendHeartbeat<L: RaftLeaderId> {
    /// Return it with the response.
    pub ticket: Ticket,
    /// The leader's vote.
    pub vote: Vote<L>,
    /// The last entry that is known to match.
    pub prev: Option<LogId<L::Committed>>,
    /// The last entry that the leader committed.
    pub commit: Option<LogId<L::Committed>>,
}

/// Send the newest snapshot to one peer, as of when the transfer begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SendSnapshot<L: RaftLeaderId> {
    /// Return it with the response.
    pub ticket: Ticket,
    /// The leader's vote.
    pub vote: Vote<L>,
}

/// A range of committed entries to apply, both ends included.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Apply<C: crate::ids::RaftCommittedLeaderId> {
    /// The index of the first entry.
    pub first: u64,
    /// The id of the last entry.
    pub last: LogId<C>,
}

/// An entry that the replica itself proposed. The caller creates the payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InternalEntry<L: RaftLeaderId> {
    /// The blank first entry of a new leader.
    Blank(LogId<L::Committed>),
    /// The membership that ends a joint configuration.
    Membership(LogId<L::Committed>, Arc<Membership<L::NodeId>>),
}

/// Something that an operator should know, or that affects waiting clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<L: RaftLeaderId> {
    /// A campaign began.
    Campaign {
        /// The vote that the candidate requests.
        vote: Vote<L>,
        /// Whether it requests pre-votes only.
        pre: bool,
    },
    /// This node became leader.
    Leading(Vote<L>),
    /// This node stopped leading; this is its vote now.
    SteppedDown(Vote<L>),
    /// All entries from this index on were truncated.
    Truncated(u64),
    /// A snapshot replaced the log up to this entry.
    Installed(LogId<L::Committed>),
    /// A peer lost entries that it had acknowledged.
    Reverted {
        /// The peer.
        peer: L::NodeId,
        /// The last entry that it had acknowledged.
        matched: Option<LogId<L::Committed>>,
    },
    /// At this index, a leader sent a different entry than the one committed here. Either a disk was restored from an
    /// older copy, or two clusters were mixed. This log and the leader's can never match again.
    Contradiction(u64),
    /// The transfer of leadership to this node was abandoned.
    TransferAbandoned(L::NodeId),
}

/// Which of the caller's loops have work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ready {
    /// [`next_write`](crate::Replica::next_write) has work.
    pub write: bool,
    /// [`next_apply`](crate::Replica::next_apply) has work.
    pub apply: bool,
    /// [`next_install`](crate::Replica::next_install) has work.
    pub install: bool,
    /// [`next_build`](crate::Replica::next_build) has work.
    pub build: bool,
}

/// Which requests are ready for one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerReady {
    /// [`next_append`](crate::Replica::next_append) has a request.
    pub append: bool,
    /// [`next_heartbeat`](crate::Replica::next_heartbeat) has a request.
    pub heartbeat: bool,
    /// [`next_ask`](crate::Replica::next_ask) has a request.
    pub ask: bool,
    /// [`next_snapshot`](crate::Replica::next_snapshot) has a request.
    pub snapshot: bool,
    /// The current stream; 0 while this node does not lead. Requests of any other stream can be dropped.
    pub session: u64,
}
