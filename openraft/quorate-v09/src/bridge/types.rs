//! The engine's type config for a type config of 0.9.

use std::cmp::Ordering;
use std::fmt::{self, Debug, Display, Formatter};
use std::marker::PhantomData;

use quorate::optional_serde::{Deserialize, Serialize};
use quorate::vote::{LeaderIdCompare, RaftLeaderId};

use super::Convert;
use super::errors::Cause;
use super::runtime::Runtime;
use crate::entry::{FromAppData as _, RaftEntry as _, RaftPayload as _};
use crate::{CommittedLeaderId, NodeId, OptionalSend, RaftLogId as _, RaftTypeConfig};

pub(crate) type EngineVote<NID> = quorate::Vote<Leader<NID>>;
pub(crate) type EngineLogId<NID> = quorate::LogId<CommittedLeaderId<NID>>;
type Payload<C> = quorate::EntryPayload<
    Command<<C as RaftTypeConfig>::D>,
    quorate::Membership<<C as RaftTypeConfig>::NodeId, <C as RaftTypeConfig>::Node>,
>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Types<C>(PhantomData<C>);

impl<C: RaftTypeConfig> quorate::RaftTypeConfig for Types<C> {
    type D = Command<C::D>;
    type R = C::R;
    type NodeId = C::NodeId;
    type Node = C::Node;
    type Term = u64;
    type LeaderId = Leader<C::NodeId>;
    type Vote = EngineVote<C::NodeId>;
    type Membership = quorate::Membership<C::NodeId, C::Node>;
    type MembershipEdit = quorate::ChangeMembers<C::NodeId, C::Node>;
    type Payload = Payload<C>;
    type Entry = Entry<C>;
    type AsyncRuntime = Runtime<C::AsyncRuntime>;
    type Responder<T: OptionalSend + 'static> = Callback<T>;
    type Batch<T: OptionalSend + 'static> = quorate::impls::InlineBatch<T>;
    type ErrorSource = Cause<C::NodeId>;
}

/// Data of the application, which need not be printable.
#[derive(Serialize, Deserialize)]
pub(crate) struct Command<D>(pub(crate) D);

impl<D> Debug for Command<D> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl<D> Display for Command<D> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        Debug::fmt(self, f)
    }
}

/// An entry of the application. A list of them is converted in place.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(crate) struct Entry<C: RaftTypeConfig>(pub(crate) C::Entry);

impl<C: RaftTypeConfig> quorate::entry::RaftEntry for Entry<C> {
    type CommittedLeaderId = CommittedLeaderId<C::NodeId>;
    type Payload = Payload<C>;

    fn new(log_id: EngineLogId<C::NodeId>, payload: Payload<C>) -> Self {
        let log_id = log_id.convert();
        Self(match payload {
            quorate::EntryPayload::Blank => C::Entry::new_blank(log_id),
            quorate::EntryPayload::Membership(membership) => {
                C::Entry::new_membership(log_id, membership.convert())
            }
            quorate::EntryPayload::Normal(Command(data)) => {
                let mut entry = C::Entry::from_app_data(data);
                entry.set_log_id(&log_id);
                entry
            }
        })
    }

    fn log_id_parts(&self) -> (&Self::CommittedLeaderId, u64) {
        let log_id = self.0.get_log_id();
        (&log_id.leader_id, log_id.index)
    }

    fn get_membership(&self) -> Option<quorate::Membership<C::NodeId, C::Node>> {
        self.0.get_membership().cloned().convert()
    }
}

impl<C: RaftTypeConfig> Display for Entry<C> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        Display::fmt(&self.0, f)
    }
}

/// A leader id that always names a node, as the engine needs it.
// Derives serde regardless of features: `quorate-core/serde` requires it of leader ids, even without `quorate/serde`.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(bound = "NID: serde::Serialize + serde::de::DeserializeOwned")]
pub(crate) struct Leader<NID: NodeId> {
    term: u64,
    node_id: NID,
}

impl<NID: NodeId> RaftLeaderId for Leader<NID> {
    type Term = u64;
    type NodeId = NID;
    type Committed = CommittedLeaderId<NID>;

    fn new(term: u64, node_id: NID) -> Self {
        Self { term, node_id }
    }

    fn term(&self) -> u64 {
        self.term
    }

    fn node_id(&self) -> &NID {
        &self.node_id
    }

    /// In 0.9, the first entry of a log has the default id, regardless of the node that wrote it.
    fn to_committed(&self) -> Self::Committed {
        if self.term == 0 {
            Default::default()
        } else {
            CommittedLeaderId::new(self.term, self.node_id.clone())
        }
    }
}

impl<NID: NodeId> PartialOrd for Leader<NID> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        let compare =
            if cfg!(feature = "single-term-leader") { LeaderIdCompare::std } else { LeaderIdCompare::adv };
        compare(self, other)
    }
}

impl<NID: NodeId> PartialEq<CommittedLeaderId<NID>> for Leader<NID> {
    fn eq(&self, other: &CommittedLeaderId<NID>) -> bool {
        self.to_committed() == *other
    }
}

impl<NID: NodeId> PartialOrd<CommittedLeaderId<NID>> for Leader<NID> {
    fn partial_cmp(&self, other: &CommittedLeaderId<NID>) -> Option<Ordering> {
        self.to_committed().partial_cmp(other)
    }
}

impl<NID: NodeId> Display for Leader<NID> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "T{}-N{}", self.term, self.node_id)
    }
}

/// Calls a closure with the result of a write.
pub(crate) struct Callback<T>(Box<dyn Call<T>>);

trait Call<T>: FnOnce(T) + OptionalSend {}
impl<T, F: FnOnce(T) + OptionalSend> Call<T> for F {}

impl<T> Callback<T> {
    pub(crate) fn new(call: impl FnOnce(T) + OptionalSend + 'static) -> Self {
        Self(Box::new(call))
    }
}

impl<C: RaftTypeConfig, T: 'static> quorate::raft::responder::Responder<Types<C>, T> for Callback<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}
