//! Log entries and their payload.

use std::fmt::{self, Debug, Display, Formatter};

use quorate::optional_serde::{Deserialize, Serialize};

pub use payload::EntryPayload;

use crate::{
    LogId, Membership, MessageSummary, Node, NodeId, OptionalSend, OptionalSerde, OptionalSync, RaftLogId,
    RaftTypeConfig,
};

/// The default log entry.
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
#[derive(Debug)]
pub struct Entry<C: RaftTypeConfig> {
    /// The id.
    pub log_id: LogId<C::NodeId>,
    /// The payload.
    pub payload: EntryPayload<C>,
}

/// The payload of an entry, or an entry with its payload.
pub trait RaftPayload<NID: NodeId, N: Node> {
    /// Whether there is neither data nor a membership.
    fn is_blank(&self) -> bool;

    /// The membership, if any.
    fn get_membership(&self) -> Option<&Membership<NID, N>>;
}

/// A log entry: [`Entry`], or a type of the application.
pub trait RaftEntry<NID: NodeId, N: Node>:
    RaftPayload<NID, N> + RaftLogId<NID> + OptionalSerde + Debug + Display + OptionalSend + OptionalSync
{
    /// An entry without a payload.
    fn new_blank(log_id: LogId<NID>) -> Self;

    /// An entry with a membership.
    fn new_membership(log_id: LogId<NID>, m: Membership<NID, N>) -> Self;
}

/// Creates entries with data of the application.
pub trait FromAppData<T> {
    /// An entry with the data `t`. Its log id is set afterwards.
    fn from_app_data(t: T) -> Self;
}

impl<C: RaftTypeConfig> RaftPayload<C::NodeId, C::Node> for Entry<C> {
    fn is_blank(&self) -> bool {
        self.payload.is_blank()
    }

    fn get_membership(&self) -> Option<&Membership<C::NodeId, C::Node>> {
        self.payload.get_membership()
    }
}

impl<C: RaftTypeConfig> RaftLogId<C::NodeId> for Entry<C> {
    fn get_log_id(&self) -> &LogId<C::NodeId> {
        &self.log_id
    }

    fn set_log_id(&mut self, log_id: &LogId<C::NodeId>) {
        self.log_id.clone_from(log_id);
    }
}

impl<C: RaftTypeConfig> RaftEntry<C::NodeId, C::Node> for Entry<C> {
    fn new_blank(log_id: LogId<C::NodeId>) -> Self {
        Self { log_id, payload: EntryPayload::Blank }
    }

    fn new_membership(log_id: LogId<C::NodeId>, m: Membership<C::NodeId, C::Node>) -> Self {
        Self { log_id, payload: EntryPayload::Membership(m) }
    }
}

impl<C: RaftTypeConfig> FromAppData<C::D> for Entry<C> {
    fn from_app_data(t: C::D) -> Self {
        Self { log_id: LogId::default(), payload: EntryPayload::Normal(t) }
    }
}

impl<C: RaftTypeConfig> Default for Entry<C> {
    fn default() -> Self {
        Self::new_blank(LogId::default())
    }
}

impl<C: RaftTypeConfig> Clone for Entry<C>
where
    C::D: Clone,
{
    fn clone(&self) -> Self {
        Self { log_id: self.log_id.clone(), payload: self.payload.clone() }
    }
}

impl<C: RaftTypeConfig> PartialEq for Entry<C>
where
    C::D: PartialEq,
{
    fn eq(&self, other: &Self) -> bool {
        self.log_id == other.log_id && self.payload == other.payload
    }
}

impl<C: RaftTypeConfig> AsRef<Entry<C>> for Entry<C> {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl<C: RaftTypeConfig> Display for Entry<C> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.log_id, self.payload.summary())
    }
}

/// The default payload.
pub mod payload {
    use super::*;

    /// Nothing, data of the application, or a membership.
    #[derive(Clone, PartialEq, Serialize, Deserialize)]
    #[serde(bound = "")]
    pub enum EntryPayload<C: RaftTypeConfig> {
        /// Nothing. A new leader writes such an entry first.
        Blank,
        /// Data of the application.
        Normal(C::D),
        /// A membership.
        Membership(Membership<C::NodeId, C::Node>),
    }

    impl<C: RaftTypeConfig> RaftPayload<C::NodeId, C::Node> for EntryPayload<C> {
        fn is_blank(&self) -> bool {
            matches!(self, Self::Blank)
        }

        fn get_membership(&self) -> Option<&Membership<C::NodeId, C::Node>> {
            if let Self::Membership(membership) = self { Some(membership) } else { None }
        }
    }

    impl<C: RaftTypeConfig> Debug for EntryPayload<C> {
        fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
            match self {
                Self::Membership(membership) => write!(f, "membership:{membership:?}"),
                _ => f.write_str(&self.summary()),
            }
        }
    }
}
