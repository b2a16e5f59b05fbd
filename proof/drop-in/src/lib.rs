//! A seat reservation service, written from the documentation of openraft 0.10.2.
//!
//! `.ci/drop-in` runs its tests on openraft and on `quorate-v010`. Only the line of `openraft` in the manifest differs.

pub mod network;
pub mod store;
#[cfg(test)]
mod tests;

use std::fmt;

use serde::{Deserialize, Serialize};

/// Reserves a seat if it is free. The response is the guest who holds the seat afterwards.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Reserve {
    pub seat: u32,
    pub guest: String,
}

impl fmt::Display for Reserve {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "seat {} for {}", self.seat, self.guest)
    }
}

openraft::declare_raft_types!(pub Types: D = Reserve, R = Option<String>, Node = openraft::EmptyNode);

pub type Raft = openraft::Raft<Types, store::Seats>;
