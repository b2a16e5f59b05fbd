//! A key-value store on a single thread: no `Arc`, no lock, and data that is not `Send`.
//!
//! The feature `single-threaded` removes `Send` and `Sync` from the library's traits. On tokio, the library then spawns
//! local tasks, which need a `LocalSet`.
#![forbid(unsafe_code)]

use std::fmt;
use std::fmt::{Display, Formatter};
use std::rc::Rc;

use openraft::Config;

mod network;
mod store;

pub use network::Router;
pub use store::{LogStore, StateMachine};

/// The id of a node.
pub type NodeId = u64;

/// A node of the cluster. It is not `Send` either.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

openraft::declare_raft_types!(
    /// The types of the store.
    pub TypeConfig:
        D = Request,
        R = Response,
        Node = (),
);

/// Sets a key to a value. All nodes share both strings.
#[derive(Debug, Clone)]
pub struct Request {
    /// The key.
    pub key: Rc<str>,
    /// The new value.
    pub value: Rc<str>,
}

impl Request {
    /// Sets `key` to `value`.
    pub fn set(key: &str, value: &str) -> Self {
        Self { key: key.into(), value: value.into() }
    }
}

impl Display for Request {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "set {} to {}", self.key, self.value)
    }
}

/// The previous value of the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response(pub Option<Rc<str>>);

/// Starts a node, connects it to `router`, and returns it with its map.
///
/// Fails if the config is invalid or the stores contradict each other; neither happens here.
pub async fn start(id: NodeId, router: &Router) -> Result<(Raft, StateMachine), Box<dyn std::error::Error>> {
    // The library requires an `Arc` here, with and without the feature.
    let config = std::sync::Arc::new(Config::default().validate()?);
    let machine = StateMachine::default();
    let raft = Raft::new(id, config, router.clone(), LogStore::default(), machine.clone()).await?;
    router.connect(id, raft.clone());
    Ok((raft, machine))
}
