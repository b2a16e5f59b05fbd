//! The interface of openraft 0.10.2: the application chooses the type of its membership, and conflicts have hints.

use std::any::Any;
use std::collections::BTreeMap;

use quorate_core::membership::Role;
use quorate_core::quorum::InvalidQuorums;

use self::membership::voters_of;
use crate::config::{Config, ConfigError};
use crate::entry::{Entry, EntryPayload, RaftPayload};
use crate::errors::{
    ChangeMembershipError, EmptyMembership, InitializeError, MembershipError, NodeNotFound, NotInMembers,
    Operation, RaftError, UnprovenReadWriteIntersection, UnsupportedMembershipTransition,
    WriteVoterWithoutReceiveLogs,
};
use crate::log_id::LogId;
use crate::membership::resolved::{Plan, Resolved};
use crate::membership::{
    Membership, MembershipState, NodeRole, QuorumSet, RaftMembership, RaftMembershipEdit, StoredMembership,
};
use crate::stats::counting::{ExternalCommandName, NotificationName};
use crate::type_config::alias::{CommittedLeaderIdOf, DOf, ErrorSourceOf, LogIdOf, MpscOf, NodeIdOf, VoteOf};
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::append_result::{AppendError, AppendResult, ConflictHint};
use crate::types::messages::{AppendEntriesResponse, StreamAppendError, VoteRequest};
use crate::types::requests::LinearizerOption;
use crate::types::rule::Rule;
use crate::types::snapshot::{Snapshot, SnapshotMeta};
use crate::vote::{RaftCommittedLeaderId, RaftVote, Vote};

mod config;
pub(crate) mod errors;
pub(crate) mod membership;

/// The default payload.
pub type EntryPayloadOf<C> = EntryPayload<DOf<C>, MembershipOf<C>>;
/// The nodes of a cluster, with their roles and quorums.
pub type MembershipOf<C> = <C as RaftTypeConfig>::Membership;
/// A change of the membership.
pub type MembershipEditOf<C> = <C as RaftTypeConfig>::MembershipEdit;
/// The read quorums or the write quorums of a membership.
pub type QuorumSetOf<C> = <MembershipOf<C> as RaftMembership>::QuorumSet;
/// A membership and the id of its log entry.
pub type StoredMembershipOf<C> = StoredMembership<CommittedLeaderIdOf<C>, MembershipOf<C>>;
/// The committed and the effective membership.
pub type MembershipStateOf<C> = MembershipState<CommittedLeaderIdOf<C>, MembershipOf<C>>;
/// Metadata of a snapshot.
pub type SnapshotMetaOf<C> = SnapshotMeta<CommittedLeaderIdOf<C>, MembershipOf<C>>;
/// A snapshot.
pub type SnapshotOf<C, SD> = Snapshot<CommittedLeaderIdOf<C>, MembershipOf<C>, SD>;
/// Why a membership change failed.
pub type ChangeMembershipErrorOf<C> =
    ChangeMembershipError<CommittedLeaderIdOf<C>, NodeIdOf<C>, ErrorSourceOf<C>>;

pub(crate) type AppendResponse<C> = AppendResult<C>;
pub(crate) type StreamError<C> = AppendError<C>;
pub(crate) type StartError<C> = RaftError<C, ConfigError>;
pub(crate) type InvalidMembership<C> = MembershipError<NodeIdOf<C>, ErrorSourceOf<C>>;
pub(crate) type PayloadMembership<P> = <P as RaftPayload>::Membership;
pub(crate) type DefaultStoredMembership<CLID, NID, N> = StoredMembership<CLID, Membership<NID, N>>;

// Counters that only `quorate-v010` has.
pub(crate) const ELECTION_DEADLINE_REACHED: Option<NotificationName> =
    Some(NotificationName::ElectionDeadlineReached);
pub(crate) const LOG_PURGED: Option<NotificationName> = Some(NotificationName::LogPurged);
pub(crate) const REPLICATION_STOPPED: Option<NotificationName> = Some(NotificationName::ReplicationStopped);
pub(crate) const EXTERNAL_TICK: Option<ExternalCommandName> = Some(ExternalCommandName::Tick);

/// Adds the defaults that depend on the interface to those of `declare_raft_types!`.
#[doc(hidden)]
#[macro_export]
macro_rules! __expand_raft_types {
    ($($rows:tt)*) => {
        $crate::macros::expand!(
            $($rows)*
            (Membership, , , , $crate::impls::Membership<Self::NodeId, Self::Node>),
            (MembershipEdit, , , , $crate::impls::ChangeMembers<Self::NodeId, Self::Node>),
            (Payload, , , , $crate::impls::EntryPayload<Self::D, Self::Membership>),
        );
    };
}

/// Checks the config of a node that starts.
pub(crate) fn check_config<C: RaftTypeConfig>(config: &Config) -> Result<(), StartError<C>> {
    config.validate_channels::<MpscOf<C>>().map_err(RaftError::APIError)
}

pub(crate) fn allows_relaxed_reads(config: &Config) -> bool {
    config.enable_relaxed_read == Some(true)
}

/// Converts the response to a request with the entries after `prev` up to `last`.
pub(crate) fn stream_result<C: RaftTypeConfig>(
    response: AppendResponse<C>,
    _prev: Option<LogIdOf<C>>,
    _last: &Option<LogIdOf<C>>,
) -> super::StreamResult<C> {
    response
}

/// A follower's rejection of a request whose previous entry it lacks.
pub(crate) fn conflict<C: RaftTypeConfig>(
    prev: LogIdOf<C>,
    hint: impl FnOnce() -> Vec<LogIdOf<C>>,
) -> StreamError<C> {
    AppendError::Conflict { log_id: prev, hint: Some(ConflictHint::new(hint())) }
}

/// Resolves a membership from a leader or a store. The replica counts majorities itself. For any other type of membership it gets
/// a table of the quorums, so that it never calls the application.
pub(crate) fn resolve<C: RaftTypeConfig>(
    membership: MembershipOf<C>,
) -> Result<Resolved<C>, InvalidMembership<C>> {
    if let Some(default) = (&membership as &dyn Any).downcast_ref() {
        return Ok(Resolved::of_default(default, membership.clone()));
    }
    let (mut nodes, mut roles) = (BTreeMap::new(), BTreeMap::new());
    for id in membership.node_ids() {
        let member =
            membership.get_node(&id).ok_or_else(|| NodeNotFound::new(id.clone(), Operation::None))?;
        let campaigns = member.role.contains(NodeRole::Campaigner);
        roles.insert(
            id.clone(),
            Role { campaigns, receives_log: member.role.contains(NodeRole::ReceiveLogs) },
        );
        nodes.insert(id, member.node.clone());
    }
    let voters = voters_of(&membership);
    if nodes.is_empty() && voters.is_empty() {
        // The membership of a new node.
        return Ok(Resolved { membership, ids: quorate_core::Membership::default(), nodes });
    }
    let (read, write) = (membership.read_quorum_set(), membership.write_quorum_set());
    let ids = quorate_core::Membership::tabulate(
        roles,
        voters,
        |ids| read.is_quorum(ids.iter().copied()),
        |ids| write.is_quorum(ids.iter().copied()),
    );
    match ids {
        Ok(ids) => Ok(Resolved { membership, ids, nodes }),
        Err(InvalidQuorums::Empty) => Err(EmptyMembership {}.into()),
        Err(reason @ (InvalidQuorums::Disjoint(_) | InvalidQuorums::TooManyVoters { .. })) => {
            Err(UnprovenReadWriteIntersection { membership: format!("{membership}: {reason}") }.into())
        }
        Err(reason) => {
            Err(MembershipError::UserDefined(C::err_from_string(format!("{membership}: {reason}"))))
        }
    }
}

/// Resolves a membership that this node is asked to propose.
pub(crate) fn validate<C: RaftTypeConfig>(
    membership: MembershipOf<C>,
) -> Result<Resolved<C>, InvalidMembership<C>> {
    let (read, write) = (membership.read_quorum_set(), membership.write_quorum_set());
    for set in [&read, &write] {
        if set.is_quorum([].iter()) || !set.is_quorum(Vec::from_iter(set.ids()).iter()) {
            return Err(EmptyMembership {}.into());
        }
    }
    if let Some(id) = voters_of(&membership).into_iter().find(|id| membership.get_node(id).is_none()) {
        return Err(NodeNotFound::new(id, Operation::None).into());
    }
    if let Some(node_id) = write.ids().find(|id| !has_role(&membership, id, NodeRole::ReceiveLogs)) {
        return Err(WriteVoterWithoutReceiveLogs { node_id }.into());
    }
    // Members that run openraft rely on this claim.
    if membership.read_write_quorums_intersect() != Some(true) {
        return Err(UnprovenReadWriteIntersection { membership: membership.to_string() }.into());
    }
    resolve(membership)
}

/// Resolves the first membership of a cluster, in which the node `id` must campaign.
pub(crate) fn validate_initial<C: RaftTypeConfig>(
    id: &C::NodeId,
    membership: MembershipOf<C>,
) -> Result<Resolved<C>, InitializeError<C>> {
    if !has_role(&membership, id, NodeRole::Campaigner) {
        return Err(NotInMembers { node_id: id.clone(), membership }.into());
    }
    validate(membership).map_err(InitializeError::InvalidMembership)
}

fn has_role<M: RaftMembership>(membership: &M, id: &M::NodeId, role: NodeRole) -> bool {
    membership.get_node(id).is_some_and(|member| member.role.contains(role))
}

/// The entries that lead from `current` to the result of `edit`.
pub(crate) fn plan<C: RaftTypeConfig>(
    current: &MembershipOf<C>,
    edit: MembershipEditOf<C>,
    _rule: Option<Rule<C::NodeId>>,
    retain: bool,
) -> Result<Plan<C>, ChangeMembershipErrorOf<C>> {
    let edited = edit.apply(current, retain);
    let goal = validate::<C>(edited.map_err(|error| error.map_user_defined(|own| C::err_from_error(&own)))?)?;
    let is_direct = current.supports_direct_transition_to(&goal.membership);
    let joint = (!is_direct).then(|| resolve(current.joint_with(&goal.membership))).transpose()?;
    Ok(Plan { joint, goal })
}

/// Whether the application allows `next` to follow `current` in one entry. The replica checks the quorums in any case.
pub(crate) fn allows_transition<C: RaftTypeConfig>(
    current: &MembershipOf<C>,
    next: &MembershipOf<C>,
) -> bool {
    current.supports_direct_transition_to(next)
}

pub(crate) fn unsupported_transition<C: RaftTypeConfig>(
    previous: &MembershipOf<C>,
    proposed: &MembershipOf<C>,
    reason: Option<String>,
) -> ChangeMembershipErrorOf<C> {
    let proposed = reason.map_or_else(|| proposed.to_string(), |reason| format!("{proposed}: {reason}"));
    UnsupportedMembershipTransition { previous: previous.to_string(), proposed }.into()
}

pub(crate) fn learner_ids<C: RaftTypeConfig>(membership: &MembershipOf<C>) -> Vec<C::NodeId> {
    membership
        .node_ids()
        .filter(|id| membership.get_node(id).is_some_and(|member| member.is_learner()))
        .collect()
}

/// The text of [`QuorumNotEnough::cluster`](crate::errors::QuorumNotEnough::cluster).
pub(crate) fn describe_quorums<C: RaftTypeConfig>(membership: &MembershipOf<C>) -> String {
    format!("{:?}", membership.write_quorum_set())
}

impl<C: RaftTypeConfig> VoteRequest<C> {
    /// `from` is the vote of the leader that asked the candidate to take over, if one did.
    pub(crate) fn with_transfer(
        vote: VoteOf<C>,
        last_log_id: Option<LogIdOf<C>>,
        from: Option<VoteOf<C>>,
    ) -> Self {
        Self { vote, last_log_id, leadership_transfer_from: from }
    }

    /// Returns a check whether the request overrides the lease of a voter with a given vote. The check may run under the lock.
    pub(crate) fn transfer_check(&self) -> impl FnOnce(&Vote<C::LeaderId>) -> bool + use<C> {
        let from = self.leadership_transfer_from.as_ref().map(RaftVote::to_owned_vote);
        move |own| from.as_ref() == Some(own)
    }
}

impl LinearizerOption {
    /// Lets a read on the leader skip the wait for committed entries that no client can have seen yet. It has an effect only with
    /// [`Config::enable_relaxed_read`].
    pub fn with_relaxed(self, relaxed: bool) -> Self {
        Self { relaxed, ..self }
    }
}

// In `quorate`, a second conversion from a `Result` would break the type inference of released programs.
impl<C: RaftTypeConfig> From<AppendResult<C>> for AppendEntriesResponse<C> {
    fn from(result: AppendResult<C>) -> Self {
        result.map_err(StreamAppendError::from).into()
    }
}

impl<CLID: RaftCommittedLeaderId, P: RaftPayload> AsMut<LogId<CLID>> for Entry<CLID, P> {
    fn as_mut(&mut self) -> &mut LogId<CLID> {
        &mut self.log_id
    }
}
