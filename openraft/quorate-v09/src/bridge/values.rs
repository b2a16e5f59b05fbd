//! Converts ids, memberships, snapshots and messages.

use std::sync::Arc;

use quorate::raft as engine;
use quorate::vote::RaftLeaderId as _;

use super::Convert;
use super::types::{EngineLogId, EngineVote, Entry, Types};
use crate::raft::{
    AppendEntriesRequest, AppendEntriesResponse, ClientWriteResponse, SnapshotResponse, VoteRequest,
    VoteResponse,
};
use crate::{
    ChangeMembers, CommittedLeaderId, EffectiveMembership, LeaderId, LogId, Membership, MembershipState,
    Node, NodeId, RaftTypeConfig, Snapshot, SnapshotId, SnapshotMeta, StoredMembership, Vote,
};

type EngineStored<NID, N> = quorate::StoredMembership<CommittedLeaderId<NID>, quorate::Membership<NID, N>>;
type EngineMeta<NID, N> = quorate::SnapshotMeta<CommittedLeaderId<NID>, quorate::Membership<NID, N>>;
pub(super) type EngineSnapshot<C> = quorate::type_config::alias::SnapshotOf<Types<C>, Named<C>>;

/// The content of a snapshot, with the id that the engine's metadata lacks.
pub(crate) struct Named<C: RaftTypeConfig> {
    id: SnapshotId,
    data: Box<C::SnapshotData>,
}

impl<NID: NodeId> Convert<EngineLogId<NID>> for LogId<NID> {
    fn convert(self) -> EngineLogId<NID> {
        quorate::LogId::new(self.leader_id, self.index)
    }
}

impl<NID: NodeId> Convert<LogId<NID>> for EngineLogId<NID> {
    fn convert(self) -> LogId<NID> {
        LogId::new(self.leader_id, self.index)
    }
}

impl<NID: NodeId> Convert<EngineVote<NID>> for Vote<NID> {
    fn convert(self) -> EngineVote<NID> {
        let vote = quorate::Vote::new(self.leader_id.term, self.leader_id.voted_for().unwrap_or_default());
        quorate::Vote { committed: self.committed, ..vote }
    }
}

impl<NID: NodeId> Convert<Vote<NID>> for EngineVote<NID> {
    /// A new node of the engine has a vote for itself in term 0. In 0.9, it has the default vote.
    fn convert(self) -> Vote<NID> {
        let leader_id = match self.leader_id.term() {
            0 => LeaderId::default(),
            term => LeaderId::new(term, self.leader_id.node_id().clone()),
        };
        Vote { leader_id, committed: self.committed }
    }
}

impl<NID: NodeId, N: Node> Convert<quorate::Membership<NID, N>> for Membership<NID, N> {
    fn convert(self) -> quorate::Membership<NID, N> {
        let Self { configs, nodes } = Self::new(self.configs, self.nodes);
        #[expect(clippy::expect_used, reason = "an invariant of this crate")]
        quorate::Membership::new(configs, nodes).expect("`new` has added a node for each voter")
    }
}

impl<NID: NodeId, N: Node> Convert<Membership<NID, N>> for quorate::Membership<NID, N> {
    fn convert(self) -> Membership<NID, N> {
        let nodes = self.nodes().map(|(id, node)| (id.clone(), node.clone())).collect();
        Membership { configs: self.get_joint_config().clone(), nodes }
    }
}

impl<NID: NodeId, N: Node> Convert<EngineStored<NID, N>> for StoredMembership<NID, N> {
    fn convert(self) -> EngineStored<NID, N> {
        EngineStored::new(self.log_id.convert(), self.membership.convert())
    }
}

impl<NID: NodeId, N: Node> Convert<StoredMembership<NID, N>> for EngineStored<NID, N> {
    fn convert(self) -> StoredMembership<NID, N> {
        StoredMembership::new(self.log_id().clone().convert(), self.membership().clone().convert())
    }
}

impl<NID: NodeId, N: Node> Convert<MembershipState<NID, N>>
    for quorate::MembershipState<CommittedLeaderId<NID>, quorate::Membership<NID, N>>
{
    fn convert(self) -> MembershipState<NID, N> {
        let [committed, effective] = [self.committed(), self.effective()].map(|stored| {
            let StoredMembership { log_id, membership } = EngineStored::clone(stored).convert();
            Arc::new(EffectiveMembership::new(log_id, membership))
        });
        MembershipState { committed, effective }
    }
}

impl<NID: NodeId, N: Node> Convert<quorate::ChangeMembers<NID, N>> for ChangeMembers<NID, N> {
    fn convert(self) -> quorate::ChangeMembers<NID, N> {
        match self {
            Self::AddVoterIds(ids) => quorate::ChangeMembers::AddVoterIds(ids),
            Self::AddVoters(nodes) => quorate::ChangeMembers::AddVoters(nodes),
            Self::RemoveVoters(ids) => quorate::ChangeMembers::RemoveVoters(ids),
            Self::ReplaceAllVoters(ids) => quorate::ChangeMembers::ReplaceAllVoters(ids),
            Self::AddNodes(nodes) => quorate::ChangeMembers::AddNodes(nodes),
            Self::SetNodes(nodes) => quorate::ChangeMembers::SetNodes(nodes),
            Self::RemoveNodes(ids) => quorate::ChangeMembers::RemoveNodes(ids),
            Self::ReplaceAllNodes(nodes) => quorate::ChangeMembers::ReplaceAllNodes(nodes),
        }
    }
}

impl<NID: NodeId, N: Node> Convert<EngineMeta<NID, N>> for SnapshotMeta<NID, N> {
    fn convert(self) -> EngineMeta<NID, N> {
        EngineMeta {
            last_log_id: self.last_log_id.convert(),
            last_membership: self.last_membership.convert(),
        }
    }
}

impl<NID: NodeId, N: Node> Convert<SnapshotMeta<NID, N>> for (EngineMeta<NID, N>, SnapshotId) {
    fn convert(self) -> SnapshotMeta<NID, N> {
        let (EngineMeta { last_log_id, last_membership }, snapshot_id) = self;
        SnapshotMeta {
            last_log_id: last_log_id.convert(),
            last_membership: last_membership.convert(),
            snapshot_id,
        }
    }
}

impl<C: RaftTypeConfig> Convert<EngineSnapshot<C>> for Snapshot<C> {
    fn convert(self) -> EngineSnapshot<C> {
        let snapshot = Named { id: self.meta.snapshot_id.clone(), data: self.snapshot };
        quorate::Snapshot { meta: self.meta.convert(), snapshot }
    }
}

impl<C: RaftTypeConfig> Convert<Snapshot<C>> for EngineSnapshot<C> {
    fn convert(self) -> Snapshot<C> {
        Snapshot { meta: (self.meta, self.snapshot.id).convert(), snapshot: self.snapshot.data }
    }
}

impl<C: RaftTypeConfig> Convert<ClientWriteResponse<C>> for engine::ClientWriteResponse<Types<C>> {
    fn convert(self) -> ClientWriteResponse<C> {
        ClientWriteResponse {
            log_id: self.log_id.convert(),
            data: self.data,
            membership: self.membership.convert(),
        }
    }
}

impl<C: RaftTypeConfig> Convert<engine::AppendEntriesRequest<Types<C>>> for AppendEntriesRequest<C> {
    fn convert(self) -> engine::AppendEntriesRequest<Types<C>> {
        engine::AppendEntriesRequest {
            vote: self.vote.convert(),
            prev_log_id: self.prev_log_id.convert(),
            entries: self.entries.into_iter().map(Entry).collect(),
            leader_commit: self.leader_commit.convert(),
        }
    }
}

impl<C: RaftTypeConfig> Convert<AppendEntriesRequest<C>> for engine::AppendEntriesRequest<Types<C>> {
    fn convert(self) -> AppendEntriesRequest<C> {
        AppendEntriesRequest {
            vote: self.vote.convert(),
            prev_log_id: self.prev_log_id.convert(),
            entries: self.entries.into_iter().map(|entry| entry.0).collect(),
            leader_commit: self.leader_commit.convert(),
        }
    }
}

impl<C: RaftTypeConfig> Convert<engine::AppendEntriesResponse<Types<C>>>
    for AppendEntriesResponse<C::NodeId>
{
    fn convert(self) -> engine::AppendEntriesResponse<Types<C>> {
        match self {
            Self::Success => engine::AppendEntriesResponse::Success,
            Self::PartialSuccess(log_id) => engine::AppendEntriesResponse::PartialSuccess(log_id.convert()),
            Self::Conflict => engine::AppendEntriesResponse::Conflict,
            Self::HigherVote(vote) => engine::AppendEntriesResponse::HigherVote(vote.convert()),
        }
    }
}

/// The engine accepts all entries of a request, or none.
pub(crate) fn append_response<C: RaftTypeConfig>(
    result: engine::AppendResult<Types<C>>,
) -> AppendEntriesResponse<C::NodeId> {
    match result {
        Ok(_) => AppendEntriesResponse::Success,
        Err(engine::AppendError::Conflict { .. }) => AppendEntriesResponse::Conflict,
        Err(engine::AppendError::HigherVote(vote)) => AppendEntriesResponse::HigherVote(vote.convert()),
    }
}

/// Implements the conversions of a message in both directions. `$to` is the type to convert to.
macro_rules! both_ways {
    ($($name:ident: |$message:ident, $to:ident| $body:expr;)*) => {$(
        impl<C: RaftTypeConfig> Convert<engine::$name<Types<C>>> for $name<C::NodeId> {
            fn convert(self) -> engine::$name<Types<C>> {
                use engine::$name as $to;
                let $message = self;
                $body
            }
        }

        impl<C: RaftTypeConfig> Convert<$name<C::NodeId>> for engine::$name<Types<C>> {
            fn convert(self) -> $name<C::NodeId> {
                use crate::raft::$name as $to;
                let $message = self;
                $body
            }
        }
    )*};
}

both_ways! {
    VoteRequest: |request, To| To::new(request.vote.convert(), request.last_log_id.convert());
    VoteResponse: |response, To| To {
        vote: response.vote.convert(),
        vote_granted: response.vote_granted,
        last_log_id: response.last_log_id.convert(),
    };
    SnapshotResponse: |response, To| To::new(response.vote.convert());
}
