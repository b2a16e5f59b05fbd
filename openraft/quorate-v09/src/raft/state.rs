//! State of a node at one moment.

use crate::bridge::Convert as _;
use crate::bridge::types::Types;
use crate::{
    AsyncRuntime, Instant, LogId, MembershipState, Node, NodeId, RaftTypeConfig, ServerState, SnapshotId,
    SnapshotMeta, Vote,
};

/// State of a node at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftState<NID: NodeId, N: Node, I: Instant> {
    /// The last committed entry that this node has.
    pub committed: Option<LogId<NID>>,
    /// The ends of the log.
    pub log_ids: LogIdList<NID>,
    /// The committed and the effective membership.
    pub membership_state: MembershipState<NID, N>,
    /// Metadata of the current snapshot, or the default if there is none.
    pub snapshot_meta: SnapshotMeta<NID, N>,
    /// The role.
    pub server_state: ServerState,
    vote: Vote<NID>,
    vote_last_modified: Option<I>,
}

impl<NID: NodeId, N: Node, I: Instant> RaftState<NID, N, I> {
    /// The current vote, which may not be durable yet.
    pub fn vote_ref(&self) -> &Vote<NID> {
        &self.vote
    }

    /// When the vote changed, or its leader was last heard from.
    pub fn vote_last_modified(&self) -> Option<I> {
        self.vote_last_modified
    }

    pub(crate) fn of_engine<C>(state: &quorate::RaftState<Types<C>>, snapshot_id: SnapshotId) -> Self
    where
        C: RaftTypeConfig<NodeId = NID, Node = N, AsyncRuntime: AsyncRuntime<Instant = I>>,
    {
        Self {
            committed: state.local_committed().cloned().convert(),
            log_ids: LogIdList {
                purged: state.log_ids.purged().cloned().convert(),
                last: state.log_ids.last().cloned().convert(),
            },
            membership_state: state.membership_state.clone().convert(),
            snapshot_meta: (state.snapshot_meta.clone(), snapshot_id).convert(),
            server_state: state.server_state,
            vote: state.vote_ref().clone().convert(),
            vote_last_modified: state.vote_last_modified().map(|at| at.0),
        }
    }
}

impl<NID: NodeId, N: Node, I: Instant> Default for RaftState<NID, N, I> {
    fn default() -> Self {
        let (committed, log_ids, membership_state, snapshot_meta, server_state, vote) = Default::default();
        Self {
            committed,
            log_ids,
            membership_state,
            snapshot_meta,
            server_state,
            vote,
            vote_last_modified: None,
        }
    }
}

/// The ends of a log, to print and to compare.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogIdList<NID: NodeId> {
    purged: Option<LogId<NID>>,
    last: Option<LogId<NID>>,
}
