//! Three processes with two groups: one stores users, the other orders.

use std::collections::BTreeMap;
use std::time::Duration;

use example_mem_store::Request;
use multi_raft_kv::Process;
use multi_raft_kv::network::Net;
use openraft::BasicNode;

/// Timeout that only a hang can exceed.
const WAIT_MAX: Option<Duration> = Some(Duration::from_secs(20));

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let net = Net::default();
    let processes: Vec<_> = (1..=3).map(|id| Process::new(id, &net)).collect();
    let members: BTreeMap<_, _> = (1..=3).map(|id| (id, BasicNode::default())).collect();

    for group in ["users", "orders"] {
        let mut nodes = BTreeMap::new();
        for (id, process) in (1..).zip(&processes) {
            nodes.insert(id, process.start(group).await?);
        }
        let first = nodes.get(&1).ok_or("no node")?;
        first.initialize(members.clone()).await?;
        let metrics = first.wait(WAIT_MAX).metrics(|m| m.current_leader.is_some(), "a leader").await?;
        let leader = metrics.current_leader.and_then(|leader| nodes.get(&leader)).ok_or("no leader")?;
        let written = leader.client_write(Request::set("one", format!("the first of the {group}"))).await?;
        for node in nodes.values() {
            node.wait(WAIT_MAX).applied_index_at_least(Some(written.log_id.index), "applied").await?;
        }
    }
    for (id, process) in (1..).zip(&processes) {
        let values = ["users", "orders"].map(|group| process.get(group, "one"));
        println!("process {id} has {values:?}, and opened {} connections", process.connections());
    }
    Ok(())
}

// Not in `tests/`, for which cargo would also build this program, with a second copy of the engine.
#[cfg(test)]
mod tests {
    //! Two independent groups in three processes, over shared connections.
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

    use std::collections::BTreeMap;
    use std::time::Duration;

    use example_mem_store::Request;
    use multi_raft_kv::network::Net;
    use multi_raft_kv::{NodeId, Process, Raft};
    use openraft::BasicNode;
    use openraft::async_runtime::WatchReceiver;

    /// Timeout that only a hang can exceed.
    const WAIT_MAX: Option<Duration> = Some(Duration::from_secs(20));
    const GROUPS: [&str; 2] = ["users", "orders"];

    type Processes = BTreeMap<NodeId, Process>;

    /// Process 1 bootstraps all groups, so it leads them at first.
    async fn found(net: &Net) -> Processes {
        let processes: Processes = (1..=3).map(|id| (id, Process::new(id, net))).collect();
        let members: BTreeMap<_, _> = (1..=3).map(|id| (id, BasicNode::default())).collect();
        for group in GROUPS {
            for process in processes.values() {
                process.start(group).await.unwrap();
            }
            processes[&1].raft(group).unwrap().initialize(members.clone()).await.unwrap();
        }
        processes
    }

    /// The leader of a group, according to process `id`.
    async fn leader(processes: &Processes, id: NodeId, group: &str) -> Raft {
        let led = |m: &openraft::RaftMetrics<_>| {
            m.current_leader.is_some_and(|leader| processes.contains_key(&leader))
        };
        let metrics =
            processes[&id].raft(group).unwrap().wait(WAIT_MAX).metrics(led, "a leader").await.unwrap();
        processes[&metrics.current_leader.unwrap()].raft(group).unwrap()
    }

    /// Writes a value and waits until all processes have applied it.
    async fn write(processes: &Processes, id: NodeId, group: &str, value: &str) {
        let written =
            leader(processes, id, group).await.client_write(Request::set("key", value)).await.unwrap();
        for process in processes.values() {
            let wait = process.raft(group).unwrap().wait(WAIT_MAX);
            wait.applied_index_at_least(Some(written.log_id.index), "applied").await.unwrap();
            assert_eq!(process.get(group, "key").as_deref(), Some(value));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn groups_share_connections_and_nothing_else() {
        let processes = found(&Net::default()).await;
        write(&processes, 1, "users", "a user").await;
        assert_eq!(processes[&2].get("orders", "key"), None);
        write(&processes, 1, "orders", "an order").await;
        assert_eq!(processes[&2].get("users", "key").as_deref(), Some("a user"));
        for process in processes.values() {
            assert!(process.connections() <= 2, "one to each other process, for both groups");
        }
        assert_eq!(processes[&1].connections(), 2, "the leader of both calls the others, and not itself");
    }

    #[tokio::test(start_paused = true)]
    async fn a_group_lives_on_when_one_of_its_nodes_stops() {
        let mut processes = found(&Net::default()).await;
        write(&processes, 1, "users", "before").await;
        write(&processes, 1, "orders", "before").await;
        let gone = *leader(&processes, 1, "users").await.node_id();
        processes[&gone].raft("users").unwrap().shutdown().await.unwrap();

        // The process still runs, and its node of the other group is not affected.
        write(&processes, 1, "orders", "after").await;
        processes.remove(&gone);
        let other = *processes.keys().next().unwrap();
        write(&processes, other, "users", "after").await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_group_that_stands_still_holds_up_no_other() {
        let processes = found(&Net::default()).await;
        leader(&processes, 1, "users").await;
        // Two of three nodes of one group stop. The processes and their connections continue.
        for id in [2, 3] {
            processes[&id].raft("users").unwrap().shutdown().await.unwrap();
        }
        for number in 1..=20 {
            write(&processes, 1, "orders", &number.to_string()).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn leadership_moves_in_one_group_alone() {
        let processes = found(&Net::default()).await;
        let (users, orders) = (leader(&processes, 1, "users").await, leader(&processes, 1, "orders").await);
        write(&processes, 1, "users", "a user").await;
        let to = users.node_id() % 3 + 1;
        users.trigger().transfer_leader(to).await.unwrap();
        let target = processes[&to].raft("users").unwrap();
        target.wait(WAIT_MAX).current_leader(to, "the target takes over").await.unwrap();
        assert_eq!(
            orders.current_leader().await,
            Some(*orders.node_id()),
            "the other group keeps its leader"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_goes_to_its_group() {
        let net = Net::default();
        let processes = found(&net).await;
        write(&processes, 1, "users", "a user").await;
        let leader = leader(&processes, 1, "users").await;
        let last = leader.metrics().borrow_watched().last_applied.unwrap();
        leader.trigger().snapshot().await.unwrap();
        leader.wait(WAIT_MAX).snapshot(last, "a snapshot").await.unwrap();
        leader.trigger().purge_log(last.index).await.unwrap();
        leader.wait(WAIT_MAX).purged(Some(last), "the entries are purged").await.unwrap();

        let process = Process::new(4, &net);
        let learner = process.start("users").await.unwrap();
        leader.add_learner(4, BasicNode::default(), true).await.unwrap();
        learner.wait(WAIT_MAX).snapshot(last, "the snapshot was installed").await.unwrap();
        assert_eq!(process.get("users", "key").as_deref(), Some("a user"));
    }
}
