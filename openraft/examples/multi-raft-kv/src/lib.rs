//! Several Raft groups, each a separate cluster, in the same processes and over the same connections.
//!
//! A [`Process`] runs one node of each group. Its [`network::Router`] has one connection to each other process, and
//! each request names its group.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use example_mem_store::{LogStore, StateMachine, TypeConfig};
use openraft::Config;
use openraft_multi::GroupNetworkFactory;

pub mod network;

use network::{GroupNetwork, Net, Router};

/// The id of a process, and of all nodes in it.
pub type NodeId = u64;

/// The id of a group.
pub type GroupId = String;

/// A node of a group.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// A process with one node of each group. Clones share the same process.
#[derive(Clone)]
pub struct Process {
    id: NodeId,
    router: Router,
    groups: Arc<Mutex<BTreeMap<GroupId, (Raft, StateMachine)>>>,
}

impl Process {
    /// Creates a process without groups and connects it to `net`.
    pub fn new(id: NodeId, net: &Net) -> Self {
        let process = Self { id, router: Router::new(net.clone()), groups: Arc::default() };
        net.listen(id, process.clone());
        process
    }

    /// Starts a node of a group.
    ///
    /// Fails if the config is invalid or the stores contradict each other; neither happens here.
    pub async fn start(&self, group: &str) -> Result<Raft, Box<dyn std::error::Error>> {
        let config = Arc::new(Config::default().validate()?);
        let network = GroupNetwork(GroupNetworkFactory::new(self.router.clone(), group.to_string()));
        let machine = StateMachine::default();
        let raft = Raft::new(self.id, config, network, LogStore::default(), machine.clone()).await?;
        self.lock().insert(group.to_string(), (raft.clone(), machine));
        Ok(raft)
    }

    /// The node of a group.
    pub fn raft(&self, group: &str) -> Option<Raft> {
        self.lock().get(group).map(|(raft, _)| raft.clone())
    }

    /// The value of a key in a group's map on this process, which may lag.
    pub fn get(&self, group: &str, key: &str) -> Option<String> {
        self.lock().get(group).and_then(|(_, machine)| machine.get(key))
    }

    /// Number of connections to other processes.
    pub fn connections(&self) -> usize {
        self.router.connections()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<GroupId, (Raft, StateMachine)>> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
