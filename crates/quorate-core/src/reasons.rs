//! Texts that explain the replica's decisions, for the caller's log. No decision depends on them.

use crate::ids::RaftLeaderId;
use crate::log::next_index;
use crate::message::VoteRequest;
use crate::options::Time;
use crate::replica::Replica;

/// The reasons for the events that the caller has not taken yet. The texts may change in any release.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventReasons {
    /// Why the last [`Campaign`](crate::work::Event::Campaign) began.
    pub campaign: Option<&'static str>,
    /// Why the leader [stepped down](crate::work::Event::SteppedDown).
    pub step_down: Option<&'static str>,
}

impl<L: RaftLeaderId> Replica<L> {
    /// The reasons for the events that the next [`take_events`](Self::take_events) returns.
    pub fn event_reasons(&self) -> EventReasons {
        self.event_reasons
    }

    /// Why this node has just refused a request for its vote or pre-vote.
    pub fn vote_refusal_reason(&self, now: Time, request: &VoteRequest<L>) -> &'static str {
        let candidate = request.vote.leader_id.node_id();
        let has_enough_vote = request.vote >= self.vote;
        if *candidate == self.id {
            "the request came back to its sender; an address in the membership is wrong"
        } else if request.vote.committed {
            "the request has the vote of a leader, not of a candidate"
        } else if request.last.as_ref() < self.log.last() {
            "the candidate's log is behind"
        } else if !has_enough_vote {
            "this node has a later term, or another vote in this term"
        } else if !self.would_grant(self.latest(now), request) {
            "the lease of the current leader is still valid"
        } else if self.is_disk_busy() {
            "the disk of this node hangs, or still saves a vote"
        } else {
            "this node has the same log, and campaigns first"
        }
    }

    /// Why a snapshot is due, if [`next_build`](Self::next_build) is about to return `true`.
    pub fn build_reason(&self) -> &'static str {
        match self.snapshot_wanted {
            Some(end) if end <= next_index(self.applied.as_ref()) => "it was requested",
            _ => "the log has grown as far as the snapshot policy allows",
        }
    }
}
