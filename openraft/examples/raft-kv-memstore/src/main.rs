//! Runs one node: `raft-kv-memstore --id 1 --addr 127.0.0.1:21001`.

use clap::Parser;
use raft_kv_memstore::{App, NodeId};
use tokio::net::TcpListener;

/// A node of a replicated key-value store
#[derive(Parser)]
struct Options {
    /// Unique id of this node; never reuse an id
    #[arg(long)]
    id: NodeId,
    /// Address to listen on, for clients and other nodes
    #[arg(long, value_name = "HOST:PORT")]
    addr: String,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Set RUST_LOG=info,quorate=debug for the details of the library.
    tracing_subscriber::fmt::init();
    let Options { id, addr } = Options::parse();
    let listener = TcpListener::bind(&addr).await?;
    let app = App::start(id, addr).await?;
    axum::serve(listener, app.router()).await?;
    Ok(())
}

// Not in `tests/`, for which cargo would also build this program, with a second copy of the engine.
#[cfg(test)]
mod tests {
    //! Three nodes on real sockets: bootstrap, replication, membership changes, and the loss of the leader.
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

    use std::collections::{BTreeMap, BTreeSet};
    use std::time::Duration;

    use example_mem_store::Request;
    use openraft::errors::RPCError;
    use raft_kv_memstore::client::Client;
    use raft_kv_memstore::{App, NodeId};
    use tokio::net::TcpListener;
    use tokio::task::JoinHandle;

    /// Timeout that only a hang can exceed.
    const WAIT_MAX: Option<Duration> = Some(Duration::from_secs(20));

    struct Node {
        app: App,
        server: JoinHandle<()>,
    }

    impl Node {
        async fn start(id: NodeId) -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let addr = listener.local_addr().unwrap().to_string();
            let app = App::start(id, addr).await.unwrap();
            let router = app.router();
            let server = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
            Self { app, server }
        }

        fn client(&self) -> Client {
            Client::new(self.app.id, self.app.addr.clone())
        }

        /// Waits until the node has applied up to `index`.
        async fn applied(&self, index: u64) {
            self.app.raft.wait(WAIT_MAX).applied_index_at_least(Some(index), "applied").await.unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_cluster_of_three() {
        let mut nodes = BTreeMap::new();
        for id in 1..=3 {
            nodes.insert(id, Node::start(id).await);
        }

        // Bootstrap one node, add the others as learners, then make all of them voters.
        let client = nodes[&1].client();
        client.init().await.unwrap();
        nodes[&1].app.raft.wait(WAIT_MAX).current_leader(1, "it leads").await.unwrap();
        for id in [2, 3] {
            client.add_learner(id, &nodes[&id].app.addr).await.unwrap();
        }
        client.change_membership(&BTreeSet::from([1, 2, 3])).await.unwrap();
        let voters: Vec<_> = client.metrics().await.unwrap().membership_config.voter_ids().collect();
        assert_eq!(voters, [1, 2, 3]);

        // A write through any node can be read on all nodes.
        let answer = nodes[&2].client().write(&Request::set("foo", "bar")).await.unwrap();
        assert_eq!(answer.data.value.as_deref(), Some("bar"));
        for node in nodes.values() {
            node.applied(answer.log_id.index).await;
            assert_eq!(node.client().read("foo").await.unwrap().as_deref(), Some("bar"));
            assert_eq!(node.client().linearizable_read("foo").await.unwrap().as_deref(), Some("bar"));
        }
        assert_eq!(nodes[&1].client().linearizable_read("nothing").await.unwrap(), None);

        // A removed node receives no further entries.
        client.change_membership(&BTreeSet::from([1, 2])).await.unwrap();
        let answer = client.write(&Request::set("foo", "baz")).await.unwrap();
        nodes[&2].applied(answer.log_id.index).await;
        assert_eq!(nodes[&2].client().read("foo").await.unwrap().as_deref(), Some("baz"));
        assert_eq!(nodes[&3].client().read("foo").await.unwrap().as_deref(), Some("bar"));
        client.add_learner(3, &nodes[&3].app.addr).await.unwrap();
        client.change_membership(&BTreeSet::from([1, 2, 3])).await.unwrap();

        // The leader fails; the other two elect a new one.
        let dead = nodes.remove(&1).unwrap();
        dead.server.abort();
        dead.app.raft.shutdown().await.unwrap();
        let elected = |m: &openraft::RaftMetrics<_>| m.current_leader.is_some_and(|leader| leader != 1);
        nodes[&2].app.raft.wait(WAIT_MAX).metrics(elected, "another leader").await.unwrap();
        let client = nodes[&2].client();
        let answer = client.write(&Request::set("foo", "still here")).await.unwrap();
        nodes[&3].applied(answer.log_id.index).await;
        assert_eq!(nodes[&3].client().read("foo").await.unwrap().as_deref(), Some("still here"));
    }

    #[tokio::test]
    async fn a_node_without_a_cluster_says_so() {
        let node = Node::start(1).await;
        let error = node.client().write(&Request::set("foo", "bar")).await.unwrap_err();
        assert!(error.forward_to_leader().is_some_and(|forward| forward.leader_id.is_none()), "{error}");
        node.server.abort();
        node.app.raft.shutdown().await.unwrap();
        let error = node.client().write(&Request::set("foo", "bar")).await.unwrap_err();
        assert!(matches!(error, RPCError::Network(_) | RPCError::RemoteError(_)), "{error}");
    }
}
