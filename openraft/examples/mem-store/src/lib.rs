//! An in-memory log store and key-value state machine, shared by the examples.
#![forbid(unsafe_code)]

use std::fmt;
use std::fmt::{Display, Formatter};

use serde::{Deserialize, Serialize};

mod log_store;
mod state_machine;

pub use log_store::LogStore;
pub use state_machine::StateMachine;

openraft::declare_raft_types!(
    /// The types of a key-value store. The others keep their defaults: node ids are `u64`, and entries and votes are
    /// the library's own.
    pub TypeConfig:
        D = Request,
        R = Response,
        Node = openraft::BasicNode,
);

/// A change of the map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Sets a key to a value.
    Set {
        /// The key.
        key: String,
        /// The new value.
        value: String,
    },
}

impl Request {
    /// Sets `key` to `value`.
    pub fn set(key: impl ToString, value: impl ToString) -> Self {
        Self::Set { key: key.to_string(), value: value.to_string() }
    }
}

impl Display for Request {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set { key, value } => write!(f, "set {key} to {value}"),
        }
    }
}

/// The response to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The new value of the key; `None` for entries that the library itself writes.
    pub value: Option<String>,
}
