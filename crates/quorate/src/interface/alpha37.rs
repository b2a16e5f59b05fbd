//! The interface of openraft 0.10.0-alpha.37: one type of membership, which may have rules, and no conflict hints.

use std::time::Duration;

use crate::config::Config;
use crate::entry::{EntryPayload, RaftPayload};
use crate::errors::{
    ChangeMembershipError, EmptyMembership, Fatal, InitializeError, MembershipError,
    UnsupportedMembershipTransition,
};
use crate::membership::resolved::{Plan, Resolved};
use crate::membership::{ChangeMembers, Membership, MembershipState, StoredMembership};
use crate::stats::counting::{ExternalCommandName, NotificationName};
use crate::type_config::RaftTypeConfig;
use crate::type_config::alias::{CommittedLeaderIdOf, DOf, LogIdOf, NodeIdOf, NodeOf, VoteOf};
use crate::types::messages::{AppendEntriesResponse, StreamAppendError, VoteRequest};
use crate::types::rule::Rule;
use crate::types::snapshot::{Snapshot, SnapshotMeta};
use crate::vote::Vote;

pub(crate) mod errors;
mod membership;

/// The default payload.
pub type EntryPayloadOf<C> = EntryPayload<DOf<C>, NodeIdOf<C>, NodeOf<C>>;
/// The voters and learners of a cluster.
pub type MembershipOf<C> = Membership<NodeIdOf<C>, NodeOf<C>>;
/// A change of the membership.
pub type MembershipEditOf<C> = ChangeMembers<NodeIdOf<C>, NodeOf<C>>;
/// A membership and the id of its log entry.
pub type StoredMembershipOf<C> = StoredMembership<CommittedLeaderIdOf<C>, NodeIdOf<C>, NodeOf<C>>;
/// The committed and the effective membership.
pub type MembershipStateOf<C> = MembershipState<CommittedLeaderIdOf<C>, NodeIdOf<C>, NodeOf<C>>;
/// Metadata of a snapshot.
pub type SnapshotMetaOf<C> = SnapshotMeta<CommittedLeaderIdOf<C>, NodeIdOf<C>, NodeOf<C>>;
/// A snapshot.
pub type SnapshotOf<C, SD> = Snapshot<CommittedLeaderIdOf<C>, NodeIdOf<C>, NodeOf<C>, SD>;
/// Why a membership change failed.
pub type ChangeMembershipErrorOf<C> = ChangeMembershipError<CommittedLeaderIdOf<C>, NodeIdOf<C>>;

pub(crate) type AppendResponse<C> = AppendEntriesResponse<C>;
pub(crate) type StreamError<C> = StreamAppendError<C>;
pub(crate) type StartError<C> = Fatal<C>;
pub(crate) type InvalidMembership<C> = MembershipError<NodeIdOf<C>>;
pub(crate) type PayloadMembership<P> = Membership<<P as RaftPayload>::NodeId, <P as RaftPayload>::Node>;
pub(crate) type DefaultStoredMembership<CLID, NID, N> = StoredMembership<CLID, NID, N>;

// Counters that only `quorate-v010` has.
pub(crate) const ELECTION_DEADLINE_REACHED: Option<NotificationName> = None;
pub(crate) const LOG_PURGED: Option<NotificationName> = None;
pub(crate) const REPLICATION_STOPPED: Option<NotificationName> = None;
pub(crate) const EXTERNAL_TICK: Option<ExternalCommandName> = None;

/// Adds the defaults that depend on the interface to those of `declare_raft_types!`.
#[doc(hidden)]
#[macro_export]
macro_rules! __expand_raft_types {
    ($($rows:tt)*) => {
        $crate::macros::expand!(
            $($rows)*
            (Payload, , , , $crate::impls::EntryPayload<Self::D, Self::NodeId, Self::Node>),
        );
    };
}

/// Checks the config of a node that starts.
pub(crate) fn check_config<C: RaftTypeConfig>(_config: &Config) -> Result<(), StartError<C>> {
    Ok(())
}

pub(crate) fn allows_relaxed_reads(_config: &Config) -> bool {
    false
}

/// Converts the response to a request with the entries after `prev` up to `last`.
pub(crate) fn stream_result<C: RaftTypeConfig>(
    response: AppendResponse<C>,
    prev: Option<LogIdOf<C>>,
    last: &Option<LogIdOf<C>>,
) -> super::StreamResult<C> {
    response.into_stream_result(prev, last.clone())
}

/// A follower's rejection of a request whose previous entry it lacks.
pub(crate) fn conflict<C: RaftTypeConfig>(
    prev: LogIdOf<C>,
    _hint: impl FnOnce() -> Vec<LogIdOf<C>>,
) -> StreamError<C> {
    StreamAppendError::Conflict(prev)
}

/// Resolves a membership from a leader or a store.
pub(crate) fn resolve<C: RaftTypeConfig>(
    membership: MembershipOf<C>,
) -> Result<Resolved<C>, InvalidMembership<C>> {
    Ok(Resolved::of_default(&membership.clone(), membership))
}

/// Resolves a membership that this node is asked to propose.
pub(crate) fn validate<C: RaftTypeConfig>(
    membership: MembershipOf<C>,
) -> Result<Resolved<C>, InvalidMembership<C>> {
    if membership.get_joint_config().is_empty() {
        return Err(EmptyMembership {}.into());
    }
    membership.ensure_valid()?;
    resolve(membership)
}

/// Resolves the first membership of a cluster. The replica checks that this node votes in it.
pub(crate) fn validate_initial<C: RaftTypeConfig>(
    _id: &C::NodeId,
    membership: MembershipOf<C>,
) -> Result<Resolved<C>, InitializeError<C>> {
    Ok(Resolved::of_default(&membership.clone(), membership))
}

/// The entries that lead from `current` to the result of `edit`.
pub(crate) fn plan<C: RaftTypeConfig>(
    current: &MembershipOf<C>,
    edit: MembershipEditOf<C>,
    rule: Option<Rule<C::NodeId>>,
    retain: bool,
) -> Result<Plan<C>, ChangeMembershipErrorOf<C>> {
    let (joint, goal) = edit.steps(current, rule, retain)?;
    Ok(Plan { joint: joint.map(validate).transpose()?, goal: validate(goal)? })
}

/// Whether the application allows `next` to follow `current` in one entry. The replica checks the quorums in any case.
pub(crate) fn allows_transition<C: RaftTypeConfig>(
    _current: &MembershipOf<C>,
    _next: &MembershipOf<C>,
) -> bool {
    true
}

pub(crate) fn unsupported_transition<C: RaftTypeConfig>(
    previous: &MembershipOf<C>,
    proposed: &MembershipOf<C>,
    _reason: Option<String>,
) -> ChangeMembershipErrorOf<C> {
    let voters = |membership: &MembershipOf<C>| membership.rules().map(|rule| rule.voters()).collect();
    UnsupportedMembershipTransition { previous: voters(previous), proposed: voters(proposed) }.into()
}

pub(crate) fn learner_ids<C: RaftTypeConfig>(membership: &MembershipOf<C>) -> Vec<C::NodeId> {
    membership.learner_ids().collect()
}

/// The text of [`QuorumNotEnough::cluster`](crate::errors::QuorumNotEnough::cluster).
pub(crate) fn describe_quorums<C: RaftTypeConfig>(membership: &MembershipOf<C>) -> String {
    membership.to_string()
}

impl<C: RaftTypeConfig> VoteRequest<C> {
    /// `from` is the vote of the leader that asked the candidate to take over, if one did.
    pub(crate) fn with_transfer(
        vote: VoteOf<C>,
        last_log_id: Option<LogIdOf<C>>,
        from: Option<VoteOf<C>>,
    ) -> Self {
        Self { vote, last_log_id, leadership_transfer: from.is_some() }
    }

    /// Returns a check whether the request overrides the lease of a voter with a given vote. The check may run under the lock.
    pub(crate) fn transfer_check(&self) -> impl FnOnce(&Vote<C::LeaderId>) -> bool + use<C> {
        let is_transfer = self.leadership_transfer;
        move |_| is_transfer
    }
}

impl Config {
    /// Timeout for sending a snapshot.
    #[deprecated(note = "use `install_snapshot_timeout`")]
    #[expect(deprecated, reason = "reads the field of the same name")]
    pub fn send_snapshot_timeout(&self) -> Duration {
        match self.send_snapshot_timeout {
            0 => self.install_snapshot_timeout(),
            timeout => Duration::from_millis(timeout),
        }
    }
}
