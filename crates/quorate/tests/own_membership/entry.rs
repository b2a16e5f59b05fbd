//! An entry that can hold both a number and a membership.

use std::fmt;

use quorate::entry::{RaftEntry, RaftPayload};
use quorate::type_config::alias::{LeaderIdOf, LogIdOf};

use super::weighted::Weighted;
use crate::types::Adv;

#[derive(Debug, Clone, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Payload(pub u64, pub Option<Weighted>);

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl RaftPayload for Payload {
    type D = u64;
    type Membership = Weighted;

    fn blank() -> Self {
        Self::default()
    }

    fn with_normal(self, number: u64) -> Self {
        Self(number, self.1)
    }

    fn with_membership(self, membership: Weighted) -> Self {
        Self(self.0, Some(membership))
    }

    fn get_membership(&self) -> Option<Weighted> {
        self.1.clone()
    }
}

#[derive(Debug, Clone)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Entry(pub LogIdOf<Adv>, pub Payload);

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl RaftEntry for Entry {
    type CommittedLeaderId = LeaderIdOf<Adv>;
    type Payload = Payload;

    fn new(log_id: LogIdOf<Adv>, payload: Payload) -> Self {
        Self(log_id, payload)
    }

    fn log_id_parts(&self) -> (&LeaderIdOf<Adv>, u64) {
        (&self.0.leader_id, self.0.index)
    }

    fn get_membership(&self) -> Option<Weighted> {
        self.1.get_membership()
    }
}

impl quorate_kit::NumberEntry for Entry {
    fn number(&self) -> u64 {
        self.1.0
    }

    fn copy(&self) -> Self {
        self.clone()
    }
}
