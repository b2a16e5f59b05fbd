//! State of a node at one moment.

use std::fmt::Debug;

use quorate_core::log::Log;

use crate::log_id::LogId;
use crate::membership::MembershipState;
use crate::type_config::RaftTypeConfig;
use crate::type_config::alias::{InstantOf, LogIdListOf, LogIdOf, MembershipStateOf, SnapshotMetaOf, VoteOf};
use crate::types::snapshot::{ServerState, SnapshotMeta};
use crate::vote::{RaftCommittedLeaderId, RaftLeaderIdExt, RaftVote};

/// State of a node at one moment: its vote, log ids, memberships, and the last committed and applied entries.
///
/// [`StorageHelper`](crate::StorageHelper) reads it from the stores. A running node returns it from
/// [`Raft::with_raft_state`](crate::Raft::with_raft_state).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftState<C: RaftTypeConfig> {
    /// The ids of all entries in the log.
    pub log_ids: LogIdListOf<C>,
    /// The committed and the effective membership.
    pub membership_state: MembershipStateOf<C>,
    /// Metadata of the current snapshot, or the default if there is none.
    pub snapshot_meta: SnapshotMetaOf<C>,
    /// The role.
    pub server_state: ServerState,
    pub(crate) vote: VoteOf<C>,
    pub(crate) vote_last_modified: Option<InstantOf<C>>,
    pub(crate) last_leader_contact: Option<InstantOf<C>>,
    pub(crate) local_committed: Option<LogIdOf<C>>,
    pub(crate) cluster_committed: Option<LogIdOf<C>>,
    pub(crate) applied: Option<LogIdOf<C>>,
}

impl<C: RaftTypeConfig> RaftState<C> {
    /// A state with nothing but a vote.
    pub(crate) fn fresh(vote: VoteOf<C>) -> Self {
        Self {
            log_ids: LogIdList::default(),
            membership_state: MembershipState::default(),
            snapshot_meta: SnapshotMeta::default(),
            server_state: ServerState::default(),
            vote,
            vote_last_modified: None,
            last_leader_contact: None,
            local_committed: None,
            cluster_committed: None,
            applied: None,
        }
    }

    /// The current vote, which may not be durable yet.
    pub fn vote_ref(&self) -> &VoteOf<C> {
        &self.vote
    }

    /// When the vote changed, or its leader was last heard from. `None` before the node has started.
    pub fn vote_last_modified(&self) -> Option<InstantOf<C>> {
        self.vote_last_modified
    }

    /// When this node last received entries, a heartbeat or a snapshot from the leader of its vote. `None` on a leader, and
    /// until the first such message after a start or a change of the vote.
    pub fn last_leader_contact(&self) -> Option<InstantOf<C>> {
        self.last_leader_contact
    }

    /// The last committed entry that this node has.
    pub fn local_committed(&self) -> Option<&LogIdOf<C>> {
        self.local_committed.as_ref()
    }

    /// The last entry that a leader reported as committed since this node started. The node may not have it yet.
    pub fn cluster_committed(&self) -> Option<&LogIdOf<C>> {
        self.cluster_committed.as_ref()
    }

    /// Former name of [`local_committed`](Self::local_committed).
    #[deprecated(note = "use `local_committed()`")]
    pub fn committed(&self) -> Option<&LogIdOf<C>> {
        self.local_committed()
    }
}

impl<C> Default for RaftState<C>
where
    C: RaftTypeConfig,
    C::NodeId: Default,
{
    /// The state of a new node with the default id.
    fn default() -> Self {
        let leader_id = C::LeaderId::new_with_default_term(C::NodeId::default());
        Self::fresh(VoteOf::<C>::from_leader_id(leader_id, false))
    }
}

/// The ids of all entries in a log, stored as one id per leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogIdList<CLID: RaftCommittedLeaderId> {
    pub(crate) log: Log<CLID>,
}

impl<CLID: RaftCommittedLeaderId> LogIdList<CLID> {
    /// A log that is purged up to `purged`. `key_log_ids` are the last ids of each leader after that.
    pub fn new(purged: Option<LogId<CLID>>, key_log_ids: impl IntoIterator<Item = LogId<CLID>>) -> Self {
        Self { log: Log::new(purged, key_log_ids) }
    }

    /// The last purged entry.
    pub fn purged(&self) -> Option<&LogId<CLID>> {
        self.log.purged()
    }

    /// The id of the entry at `index`, if that entry exists or is the last purged one.
    pub fn get(&self, index: u64) -> Option<LogId<CLID>> {
        self.log.get(index)
    }

    /// The last entry, purged or not.
    pub fn last(&self) -> Option<&LogId<CLID>> {
        self.log.last()
    }

    /// The last id of each leader, oldest first.
    pub(crate) fn key_log_ids(&self) -> impl Iterator<Item = &LogId<CLID>> {
        self.log.runs()
    }
}

impl<CLID: RaftCommittedLeaderId> Default for LogIdList<CLID> {
    fn default() -> Self {
        Self { log: Log::default() }
    }
}
