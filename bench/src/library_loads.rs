// Further loads for the nodes of `library.rs`: pipelined writes, reads, and other shapes of the cluster. Included after it.

use lib::raft::WriteOption;
use lib::{LinearizerOption, ReadPolicy};

use crate::load::ReadMode;

/// Batches of a client that keeps many writes in flight.
const BATCHES: u64 = 4;

/// One client, a single task, that keeps `load.size` writes in flight.
pub fn pipelined(load: Load) -> Outcome {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let leader = runtime.block_on(start(THREE, Config::default()));
    let batch = (load.size / BATCHES).max(1);
    let outcome = runtime.block_on(Load { size: 1, ..load }.run(&[], |_, end| {
        let leader = leader.clone();
        async move {
            let (mut sent, mut done) = (0, 0);
            let mut batches = VecDeque::new();
            while !end.reached(done) {
                while batches.len() < BATCHES as usize {
                    let puts = (sent..sent + batch).map(|number| Put { key: number, value: number });
                    batches.push_back(leader.client_write_many(puts, WriteOption::default()).await.unwrap());
                    sent += batch;
                }
                let mut results = batches.pop_front().unwrap();
                while let Some(result) = results.next().await {
                    result.unwrap().unwrap();
                    done += 1;
                }
            }
            done
        }
    }));
    runtime.block_on(leader.shutdown()).unwrap();
    runtime.shutdown_background();
    outcome
}

/// Clients of the measurements that vary something else.
const CLIENTS: u64 = 64;

pub fn by_nodes(load: Load) -> Outcome {
    measure(Load { size: CLIENTS, ..load }, Shape { nodes: load.size, ..THREE })
}

pub fn by_nodes_down(load: Load) -> Outcome {
    measure(Load { size: CLIENTS, ..load }, Shape { nodes: 5, down: load.size, ..THREE })
}

pub fn by_delay(load: Load) -> Outcome {
    measure(Load { size: CLIENTS, ..load }, Shape { delay: Duration::from_millis(load.size), ..THREE })
}

pub fn by_log_length(load: Load) -> Outcome {
    measure(Load { size: CLIENTS, ..load }, Shape { entries: load.size, ..THREE })
}

/// Beside relaxed reads, one of so many operations is a write. With separate writers, a library would gain by starving them.
const OPERATIONS_PER_WRITE: u64 = 20;

/// Linearizable reads at the leader. A read ends when the state machine may answer it.
pub fn reads(load: Load, mode: ReadMode) -> Outcome {
    let is_relaxed = mode == ReadMode::Relaxed;
    let is_local = is_relaxed || mode == ReadMode::LocalLease;
    let config = Config {
        enable_local_lease_read: Some(is_local),
        enable_relaxed_read: Some(is_relaxed),
        ..Config::default()
    };
    let policy = if mode == ReadMode::Index { ReadPolicy::ReadIndex } else { ReadPolicy::LeaseRead };
    let option = LinearizerOption::from(policy).with_relaxed(is_relaxed);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let leader = runtime.block_on(start(THREE, config));
    let outcome = runtime.block_on(load.run(&[], |client, end| {
        let (leader, option) = (leader.clone(), option.clone());
        async move {
            let mut done = 0;
            while !end.reached(done) {
                if is_relaxed && (client + done).is_multiple_of(OPERATIONS_PER_WRITE) {
                    leader.client_write(Put { key: client, value: done }).await.unwrap();
                } else if !read(&leader, option.clone(), is_local).await {
                    // Under valgrind, the clients can keep the heartbeats from running until the lease expires.
                    leader.ensure_linearizable(ReadPolicy::ReadIndex).await.unwrap();
                }
                // A read under a lease may never wait. The clients would keep all threads, and the lease would expire.
                tokio::task::coop::consume_budget().await;
                done += 1;
            }
            done
        }
    }));
    runtime.block_on(leader.shutdown()).unwrap();
    runtime.shutdown_background();
    outcome
}

/// Returns whether the leader has confirmed the read.
async fn read(leader: &Node, option: LinearizerOption, is_local: bool) -> bool {
    if !is_local {
        return leader.ensure_linearizable(option).await.is_ok();
    }
    let Ok(linearizer) = leader.get_local_read_linearizer(option).await else { return false };
    linearizer.await_ready(leader).await.is_ok()
}
