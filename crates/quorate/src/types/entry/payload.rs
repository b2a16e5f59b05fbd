//! The default payload.

use std::fmt;
use std::fmt::{Debug, Display, Formatter};

use crate::base::AppData;
use crate::entry::RaftPayload;
use crate::membership::RaftMembership;

/// Nothing, application data, or a membership.
#[derive(Clone, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(bound = ""))]
pub enum EntryPayload<D: AppData, Mem: RaftMembership> {
    /// Nothing. A new leader writes such an entry first.
    Blank,
    /// Application data.
    Normal(D),
    /// A membership. It takes effect as soon as the entry is in the log.
    Membership(Mem),
}

impl<D: AppData, Mem: RaftMembership> EntryPayload<D, Mem> {
    /// The variant's name.
    pub fn type_str(&self) -> &'static str {
        match self {
            Self::Blank => "Blank",
            Self::Normal(_) => "Normal",
            Self::Membership(_) => "Membership",
        }
    }
}

impl<D: AppData, Mem: RaftMembership> RaftPayload for EntryPayload<D, Mem> {
    type D = D;
    type Membership = Mem;

    fn blank() -> Self {
        Self::Blank
    }

    fn with_normal(self, data: D) -> Self {
        Self::Normal(data)
    }

    fn with_membership(self, membership: Mem) -> Self {
        Self::Membership(membership)
    }

    fn get_membership(&self) -> Option<Mem> {
        match self {
            Self::Membership(membership) => Some(membership.clone()),
            _ => None,
        }
    }
}

impl<D: AppData, Mem: RaftMembership> Debug for EntryPayload<D, Mem> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blank => f.write_str("blank"),
            Self::Normal(data) => write!(f, "normal:{data:?}"),
            Self::Membership(membership) => write!(f, "membership:{membership:?}"),
        }
    }
}

impl<D: AppData, Mem: RaftMembership> Display for EntryPayload<D, Mem> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blank => f.write_str("blank"),
            Self::Normal(data) => write!(f, "normal:{data}"),
            Self::Membership(membership) => write!(f, "membership:{membership}"),
        }
    }
}
