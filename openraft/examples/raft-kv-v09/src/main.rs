//! Runs one node: `raft-kv-v09 --id 1 --addr 127.0.0.1:21001`.

use clap::Parser;
use raft_kv_v09::{App, NodeId};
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
    //! The stores pass the suite, and nodes on real sockets form a cluster.
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]

    use std::time::Duration;

    use quorate_v09::StorageError;
    use quorate_v09::testing::{StoreBuilder, Suite};
    use raft_kv_v09::{App, LogStore, NodeId, StateMachine, TypeConfig};
    use serde_json::{Value, json};
    use tokio::net::TcpListener;

    /// Timeout that only a hang can exceed.
    const WAIT_MAX: Option<Duration> = Some(Duration::from_secs(60));

    struct Stores;

    impl StoreBuilder<TypeConfig, LogStore, StateMachine> for Stores {
        async fn build(&self) -> Result<((), LogStore, StateMachine), StorageError<NodeId>> {
            Ok(Default::default())
        }
    }

    #[test]
    fn the_stores_keep_their_contract() {
        Suite::test_all(Stores).unwrap();
    }

    async fn start(id: NodeId) -> App {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let app = App::start(id, listener.local_addr().unwrap().to_string()).await.unwrap();
        tokio::spawn(axum::serve(listener, app.router()).into_future());
        app
    }

    async fn post(app: &App, path: &str, body: Value) -> Value {
        let request = reqwest::Client::new().post(format!("http://{}/{path}", app.addr)).json(&body);
        request.send().await.unwrap().json().await.unwrap()
    }

    #[tokio::test]
    async fn a_new_member_gets_a_snapshot_and_names_the_leader() {
        let (first, second) = (start(1).await, start(2).await);
        assert_eq!(post(&first, "init", json!([])).await, json!({"Ok": null}));
        first.raft.wait(WAIT_MAX).current_leader(1, "it leads").await.unwrap();
        let set = json!({"Set": {"key": "foo", "value": "bar"}});
        let written = post(&first, "write", set.clone()).await;
        assert_eq!(written["Ok"]["data"], json!({"value": "bar"}));

        let last = serde_json::from_value(written["Ok"]["log_id"].clone()).unwrap();
        first.raft.trigger().snapshot().await.unwrap();
        first.raft.wait(WAIT_MAX).snapshot(last, "built").await.unwrap();
        first.raft.trigger().purge_log(last.index).await.unwrap();
        first.raft.wait(WAIT_MAX).purged(Some(last), "purged").await.unwrap();

        let added = post(&first, "add-learner", json!([2, second.addr])).await;
        let index = added["Ok"]["log_id"]["index"].as_u64();
        second.raft.wait(WAIT_MAX).applied_index_at_least(index, "caught up").await.unwrap();
        assert_eq!(post(&second, "read", json!("foo")).await, json!({"Ok": "bar"}));
        assert_eq!(post(&first, "linearizable_read", json!("foo")).await, json!({"Ok": "bar"}));
        let leader = json!({"leader_id": 1, "leader_node": {"addr": first.addr}});
        assert_eq!(
            post(&second, "write", set).await,
            json!({"Err": {"APIError": {"ForwardToLeader": leader}}})
        );
        let changed = post(&first, "change-membership", json!([1, 2])).await;
        assert_eq!(changed["Ok"]["membership"]["configs"], json!([[1, 2]]));
    }
}
