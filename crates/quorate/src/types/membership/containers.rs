//! The public types that contain a membership.
//!
//! Their parameters are `NID, N` in `quorate`, and `Mem` in `quorate-v010`. A macro defines them, because aliases would not serve all
//! programs: `use EntryPayload::*` needs a real enum.

use std::collections::BTreeSet;
use std::fmt;
use std::fmt::{Debug, Display, Formatter};
use std::sync::Arc;

use crate::base::{AppData, OptionalSend};
use crate::entry::RaftPayload;
use crate::interface::DefaultStoredMembership;
use crate::log_id::LogId;
use crate::types::display::Opt;
use crate::types::node::{Node, NodeId};
use crate::types::snapshot::SnapshotSignature;
use crate::vote::RaftCommittedLeaderId;

/// Takes the type of the membership, and each parameter with its bound and its name in [`RaftPayload`].
macro_rules! containers {
    ($membership:ty, $($associated:ident = $param:ident: $bound:path),+) => {
        /// A membership and the id of its log entry. A new node has an empty membership without an entry.
        #[derive(Debug, Clone, PartialEq, Eq)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(bound = ""))]
        pub struct StoredMembership<CLID: RaftCommittedLeaderId, $($param: $bound),+> {
            log_id: Option<LogId<CLID>>,
            membership: $membership,
        }

        impl<CLID: RaftCommittedLeaderId, $($param: $bound),+> StoredMembership<CLID, $($param),+> {
            /// A membership from the entry `log_id`.
            pub fn new(log_id: Option<LogId<CLID>>, membership: $membership) -> Self {
                Self { log_id, membership }
            }

            /// The id of the entry that contains the membership.
            pub fn log_id(&self) -> &Option<LogId<CLID>> {
                &self.log_id
            }

            /// The membership.
            pub fn membership(&self) -> &$membership {
                &self.membership
            }
        }

        impl<CLID: RaftCommittedLeaderId, $($param: $bound),+> Default for StoredMembership<CLID, $($param),+> {
            fn default() -> Self {
                Self::new(None, Default::default())
            }
        }

        impl<CLID: RaftCommittedLeaderId, $($param: $bound),+> Display for StoredMembership<CLID, $($param),+> {
            fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
                write!(f, "{{log_id:{}, {}}}", Opt(&self.log_id), self.membership)
            }
        }

        /// The committed and the effective membership of a node.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct MembershipState<CLID: RaftCommittedLeaderId, $($param: $bound),+> {
            committed: Arc<StoredMembership<CLID, $($param),+>>,
            effective: Arc<StoredMembership<CLID, $($param),+>>,
        }

        impl<CLID: RaftCommittedLeaderId, $($param: $bound),+> MembershipState<CLID, $($param),+> {
            pub(crate) fn new(
                committed: Arc<StoredMembership<CLID, $($param),+>>,
                effective: Arc<StoredMembership<CLID, $($param),+>>,
            ) -> Self {
                Self { committed, effective }
            }

            /// The last membership known to be committed.
            pub fn committed(&self) -> &Arc<StoredMembership<CLID, $($param),+>> {
                &self.committed
            }

            /// The last membership in the log, committed or not. This is the one in effect (thesis §4.1).
            pub fn effective(&self) -> &Arc<StoredMembership<CLID, $($param),+>> {
                &self.effective
            }
        }

        impl<CLID: RaftCommittedLeaderId, $($param: $bound),+> Default for MembershipState<CLID, $($param),+> {
            fn default() -> Self {
                Self { committed: Arc::default(), effective: Arc::default() }
            }
        }

        impl<CLID: RaftCommittedLeaderId, $($param: $bound),+> Display for MembershipState<CLID, $($param),+> {
            fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
                write!(f, "MembershipState{{committed: {}, effective: {}}}", self.committed, self.effective)
            }
        }

        /// A snapshot: metadata and content.
        #[derive(Debug, Clone)]
        pub struct Snapshot<CLID, $($param),+, SD>
        where
            CLID: RaftCommittedLeaderId,
            $($param: $bound,)+
            SD: OptionalSend + 'static,
        {
            /// The metadata.
            pub meta: SnapshotMeta<CLID, $($param),+>,
            /// The content.
            pub snapshot: SD,
        }

        impl<CLID, $($param),+, SD> Display for Snapshot<CLID, $($param),+, SD>
        where
            CLID: RaftCommittedLeaderId,
            $($param: $bound,)+
            SD: OptionalSend + 'static,
        {
            fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
                write!(f, "Snapshot{{meta: {}}}", self.meta)
            }
        }

        /// Metadata of a snapshot: the last entry and the last membership that it covers.
        #[derive(Debug, Clone, PartialEq, Eq)]
        #[cfg_attr(feature = "serde", derive(serde::Deserialize))]
        #[cfg_attr(all(feature = "serde", not(v010)), serde(bound = "", from = "wire::SnapshotMeta<CLID, NID, N>"))]
        #[cfg_attr(all(feature = "serde", v010), serde(bound = "", from = "wire::SnapshotMeta<CLID, Mem>"))]
        pub struct SnapshotMeta<CLID: RaftCommittedLeaderId, $($param: $bound),+> {
            /// The last entry in the snapshot.
            pub last_log_id: Option<LogId<CLID>>,
            /// The last membership in the snapshot.
            pub last_membership: StoredMembership<CLID, $($param),+>,
        }

        impl<CLID: RaftCommittedLeaderId, $($param: $bound),+> SnapshotMeta<CLID, $($param),+> {
            /// Identifies the snapshot in errors.
            pub fn signature(&self) -> SnapshotSignature<CLID> {
                SnapshotSignature {
                    last_log_id: self.last_log_id.clone(),
                    last_membership_log_id: self.last_membership.log_id().clone().map(Box::new),
                }
            }

            /// The last entry in the snapshot.
            pub fn last_log_id(&self) -> Option<&LogId<CLID>> {
                self.last_log_id.as_ref()
            }
        }

        impl<CLID: RaftCommittedLeaderId, $($param: $bound),+> Default for SnapshotMeta<CLID, $($param),+> {
            fn default() -> Self {
                Self { last_log_id: None, last_membership: StoredMembership::default() }
            }
        }

        impl<CLID: RaftCommittedLeaderId, $($param: $bound),+> Display for SnapshotMeta<CLID, $($param),+> {
            fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
                write!(f, "{{last_log:{}, last_membership: {}}}", Opt(&self.last_log_id), self.last_membership)
            }
        }

        #[cfg(feature = "serde")]
        mod wire {
            use super::*;
            use crate::types::snapshot::wire::SnapshotMeta as Fields;

            pub(super) type SnapshotMeta<CLID, $($param),+> = Fields<Option<LogId<CLID>>, StoredMembership<CLID, $($param),+>>;

            impl<CLID: RaftCommittedLeaderId, $($param: $bound),+> From<SnapshotMeta<CLID, $($param),+>>
                for super::SnapshotMeta<CLID, $($param),+>
            {
                fn from(meta: SnapshotMeta<CLID, $($param),+>) -> Self {
                    Self { last_log_id: meta.last_log_id, last_membership: meta.last_membership }
                }
            }

            impl<CLID: RaftCommittedLeaderId, $($param: $bound),+> serde::Serialize for super::SnapshotMeta<CLID, $($param),+> {
                fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                    let Self { last_log_id, last_membership } = self;
                    Fields { last_log_id, last_membership, snapshot_id: String::new() }.serialize(to)
                }
            }
        }

        /// Nothing, application data, or a membership.
        #[derive(Clone, PartialEq)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(bound = ""))]
        pub enum EntryPayload<D: AppData, $($param: $bound),+> {
            /// Nothing. A new leader writes such an entry first.
            Blank,
            /// Application data.
            Normal(D),
            /// A membership. It takes effect as soon as the entry is in the log.
            Membership($membership),
        }

        impl<D: AppData, $($param: $bound),+> EntryPayload<D, $($param),+> {
            /// The variant's name.
            pub fn type_str(&self) -> &'static str {
                match self {
                    Self::Blank => "Blank",
                    Self::Normal(_) => "Normal",
                    Self::Membership(_) => "Membership",
                }
            }
        }

        impl<D: AppData, $($param: $bound),+> RaftPayload for EntryPayload<D, $($param),+> {
            type D = D;
            $(type $associated = $param;)+

            fn blank() -> Self {
                Self::Blank
            }

            fn with_normal(self, data: D) -> Self {
                Self::Normal(data)
            }

            fn with_membership(self, membership: $membership) -> Self {
                Self::Membership(membership)
            }

            fn get_membership(&self) -> Option<$membership> {
                match self {
                    Self::Membership(membership) => Some(membership.clone()),
                    _ => None,
                }
            }
        }

        impl<D: AppData, $($param: $bound),+> Debug for EntryPayload<D, $($param),+> {
            fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
                match self {
                    Self::Blank => f.write_str("blank"),
                    Self::Normal(data) => write!(f, "normal:{data:?}"),
                    Self::Membership(membership) => write!(f, "membership:{membership:?}"),
                }
            }
        }

        impl<D: AppData, $($param: $bound),+> Display for EntryPayload<D, $($param),+> {
            fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
                match self {
                    Self::Blank => f.write_str("blank"),
                    Self::Normal(data) => write!(f, "normal:{data}"),
                    Self::Membership(membership) => write!(f, "membership:{membership}"),
                }
            }
        }
    };
}

#[cfg(not(v010))]
containers!(crate::Membership<NID, N>, NodeId = NID: NodeId, Node = N: Node);
#[cfg(v010)]
containers!(Mem, Membership = Mem: crate::membership::RaftMembership);

impl<CLID: RaftCommittedLeaderId, NID: NodeId, N: Node> DefaultStoredMembership<CLID, NID, N> {
    /// Like [`Membership::nodes`](crate::Membership::nodes).
    pub fn nodes(&self) -> impl Iterator<Item = (&NID, &N)> {
        self.membership.nodes()
    }

    /// Like [`Membership::get_joint_config`](crate::Membership::get_joint_config).
    pub fn get_joint_config(&self) -> &Vec<BTreeSet<NID>> {
        self.membership.get_joint_config()
    }
}
