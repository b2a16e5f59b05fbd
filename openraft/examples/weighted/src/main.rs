//! Three nodes with weights in one process: they change the weights, lose their leader, and restart.

mod machine;
mod membership;
mod node;
mod transport;

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use openraft::BasicNode;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::membership::{Edit, Weighted, Weights};
use crate::node::{Node, Raft};

openraft::declare_raft_types!(
    /// A command adds a word to the set, so it is safe to repeat.
    pub(crate) Types: D = String, R = (), Membership = Weighted, MembershipEdit = Edit
);

const IDS: [u64; 3] = [1, 2, 3];
const WAIT_MAX: Duration = Duration::from_secs(30);

type Written = Result<ClientWriteResponse<Types>, RaftError<Types, ClientWriteError<Types>>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let mut cluster = Cluster::bootstrap().await?;
    run(&mut cluster).await?;
    for (id, node) in &cluster.nodes {
        let stored = node.raft.metrics().borrow_watched().membership_config.clone();
        println!("node {id} has {:?} and the {}", node.machine.words().await, stored.membership());
    }
    cluster.stop(IDS).await
}

/// Returns the weights that it has set.
async fn run(cluster: &mut Cluster) -> Result<Weights> {
    let leader = cluster.add("ant").await?;
    let heavy = leader % 3 + 1;
    let weights = Weights::from(IDS.map(|id| (id, if id == heavy { 3 } else { 1 })));
    cluster.set_weights(&weights).await?;
    println!("node {leader} leads, and gives node {heavy} the weight 3 of 5");

    cluster.stop(IDS.into_iter().filter(|id| *id != heavy)).await?;
    for word in ["bee", "cat", "dog", "eel"] {
        println!("node {} commits `{word}` alone", cluster.add(word).await?);
    }

    cluster.stop([heavy]).await?;
    cluster.start().await?;
    println!("after a restart of all nodes, node {} leads", cluster.add("fox").await?);
    Ok(weights)
}

struct Cluster {
    id: u128,
    nodes: BTreeMap<u64, Node>,
    /// These stay open, so that a node has the same port after a restart.
    listeners: BTreeMap<u64, TcpListener>,
    directory: TempDir,
}

impl Cluster {
    /// Starts three voters with equal weights.
    async fn bootstrap() -> Result<Self> {
        let (mut listeners, mut members) = (BTreeMap::new(), BTreeMap::new());
        for id in IDS {
            let listener = TcpListener::bind("127.0.0.1:0")?;
            listener.set_nonblocking(true)?;
            members.insert(id, BasicNode::new(listener.local_addr()?));
            listeners.insert(id, listener);
        }
        let mut cluster =
            Self { id: rand::random(), nodes: BTreeMap::new(), listeners, directory: TempDir::new()? };
        cluster.start().await?;
        let first = cluster.nodes.get(&1).context("node 1 does not run")?;
        first.raft.initialize(Weighted::new(IDS.map(|id| (id, 1)).into(), members)).await?;
        Ok(cluster)
    }

    async fn start(&mut self) -> Result<()> {
        for (&id, listener) in &self.listeners {
            let directory = self.directory.path().join(id.to_string());
            let node = Node::start(self.id, id, &directory, listener.try_clone()?.try_into()?).await?;
            self.nodes.insert(id, node);
        }
        Ok(())
    }

    async fn stop(&mut self, ids: impl IntoIterator<Item = u64>) -> Result<()> {
        for node in ids.into_iter().filter_map(|id| self.nodes.remove(&id)) {
            node.stop().await?;
        }
        Ok(())
    }

    async fn add(&self, word: &str) -> Result<u64> {
        self.write(async |raft| raft.client_write(word.to_owned()).await).await
    }

    async fn set_weights(&self, weights: &Weights) -> Result<u64> {
        self.write(async |raft| raft.change_membership(Edit::SetWeights(weights.clone()), true).await).await
    }

    /// Tries a write on each node until a leader accepts it, and waits until all running nodes have applied it. Returns the leader.
    async fn write(&self, write: impl AsyncFn(&Raft) -> Written) -> Result<u64> {
        let deadline = Instant::now() + WAIT_MAX;
        for (&id, node) in self.nodes.iter().cycle().take_while(|_| Instant::now() < deadline) {
            match write(&node.raft).await {
                Ok(response) => {
                    for node in self.nodes.values() {
                        let wait = node.raft.wait(Some(WAIT_MAX));
                        wait.applied_index_at_least(Some(response.log_id.index), "applied").await?;
                    }
                    return Ok(id);
                }
                Err(RaftError::APIError(error)) if is_transient(&error) => {
                    sleep(Duration::from_millis(10)).await
                }
                Err(error) => return Err(error.into()),
            }
        }
        bail!("no leader within {WAIT_MAX:?}")
    }
}

/// Whether the error comes from a change of the leader.
fn is_transient(error: &ClientWriteError<Types>) -> bool {
    use ChangeMembershipError::{InProgress, UncommittedLeaderLog};
    matches!(
        error,
        ClientWriteError::ForwardToLeader(_)
            | ClientWriteError::LogEntryDiscarded(_)
            | ClientWriteError::ChangeMembershipError(InProgress(_) | UncommittedLeaderLog(_))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn weights_decide_also_after_a_restart() -> Result<()> {
        let mut cluster = Cluster::bootstrap().await?;
        let weights = run(&mut cluster).await?;
        for (invalid, reason) in [((1, 0), "empty"), ((4, 1), "node 4 not found")] {
            let error = cluster.set_weights(&[invalid].into()).await.unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        for node in cluster.nodes.values() {
            assert_eq!(node.machine.words().await, ["ant", "bee", "cat", "dog", "eel", "fox"]);
            let stored = node.raft.metrics().borrow_watched().membership_config.clone();
            assert_eq!(stored.membership().to_string(), format!("weights [{weights:?}]"));
        }
        cluster.stop(IDS).await
    }
}
