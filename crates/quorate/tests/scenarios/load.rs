//! Clients that read and write while a test causes failures, with checks of their results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::ReadPolicy;
use quorate::errors::{ClientWriteError, RaftError};
use tokio::task::JoinSet;

use crate::behaviour::cluster::{Cluster, elapse, soon};
use crate::behaviour::network::Node;
use crate::behaviour::stores::{Add, Machine};

/// Pause of a client between two operations.
const PAUSE: Duration = Duration::from_millis(10);

/// Maximum time that a client waits for a response.
const ANSWER: Duration = Duration::from_secs(10);

/// The knowledge that all clients share.
#[derive(Default)]
struct Known {
    stop: AtomicBool,
    /// The running nodes.
    up: Mutex<BTreeMap<u64, (Node, Machine)>>,
    next: AtomicU64,
    acknowledged: Mutex<BTreeSet<u64>>,
    /// Writes with an unknown outcome.
    unknown: Mutex<BTreeSet<u64>>,
    /// The highest sum that any client has seen.
    floor: AtomicU64,
    reads: AtomicU64,
}

impl Known {
    fn one(&self, id: u64) -> Option<(Node, Machine)> {
        self.up.lock().unwrap().get(&id).cloned()
    }

    fn is_over(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }
}

/// Running clients.
#[derive(Default)]
pub struct Load {
    known: Arc<Known>,
    clients: JoinSet<()>,
}

impl Load {
    /// Starts the writers, and for each node one reader per read policy.
    pub fn start(cluster: &Cluster, writers: u64) -> Self {
        let mut load = Self::default();
        load.see(cluster);
        let ids: Vec<u64> = cluster.nodes.keys().copied().collect();
        for first in 0..writers {
            load.clients.spawn(writes(load.known.clone(), ids.clone(), first as usize));
        }
        for id in ids {
            for policy in [ReadPolicy::ReadIndex, ReadPolicy::LeaseRead] {
                load.clients.spawn(reads(load.known.clone(), id, policy));
            }
        }
        load
    }

    /// Updates the list of running nodes.
    pub fn see(&self, cluster: &Cluster) {
        let up = cluster.nodes.iter().map(|(id, node)| {
            let machine = cluster.disks[id].machine.clone();
            (*id, (node.clone(), machine))
        });
        *self.known.up.lock().unwrap() = up.collect();
    }

    /// Stops the clients, and compares their results with the entries that the nodes have applied. Each acknowledged
    /// write must be there once, no rejected write may be there, and no other more than once. Returns the number of
    /// acknowledged writes and of answered reads.
    pub async fn finish(mut self, cluster: &Cluster) -> (usize, u64) {
        self.known.stop.store(true, Ordering::SeqCst);
        while let Some(client) = soon(self.clients.join_next()).await {
            client.unwrap();
        }
        let last = soon(cluster.leader().await.client_write(Add(0))).await.unwrap().log_id.index;
        cluster.applied(last).await;
        let seen = cluster.disks.values().next().unwrap().machine.seen();
        for (id, disk) in &cluster.disks {
            assert_eq!(disk.machine.seen(), seen, "{id}");
        }
        let written: Vec<u64> = seen.into_iter().filter(|n| *n > 0).collect();
        let once: BTreeSet<u64> = written.iter().copied().collect();
        assert_eq!(once.len(), written.len(), "each once");
        let acknowledged = self.known.acknowledged.lock().unwrap();
        assert!(acknowledged.is_subset(&once), "lost: {:?}", acknowledged.difference(&once));
        let explained: BTreeSet<u64> =
            acknowledged.union(&self.known.unknown.lock().unwrap()).copied().collect();
        assert!(once.is_subset(&explained), "refused, and written: {:?}", once.difference(&explained));
        (acknowledged.len(), self.known.reads.load(Ordering::SeqCst))
    }
}

/// Writes a new number each time, to the node that is said to lead.
async fn writes(known: Arc<Known>, ids: Vec<u64>, mut at: usize) {
    while !known.is_over() {
        let id = ids[at % ids.len()];
        let Some((node, _)) = known.one(id) else {
            at += 1;
            elapse(PAUSE).await;
            continue;
        };
        let n = known.next.fetch_add(1, Ordering::SeqCst) + 1;
        match tokio::time::timeout(ANSWER, node.client_write(Add(n))).await {
            Ok(Ok(written)) => {
                known.acknowledged.lock().unwrap().insert(n);
                known.floor.fetch_max(written.data, Ordering::SeqCst);
                elapse(PAUSE).await;
            }
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
                // Nothing was written.
                let to = forward.leader_id.and_then(|leader| ids.iter().position(|id| *id == leader));
                at = to.unwrap_or(at + 1);
                elapse(PAUSE).await;
            }
            _ => {
                known.unknown.lock().unwrap().insert(n);
                at += 1;
                elapse(PAUSE).await;
            }
        }
    }
}

/// Reads from one node whenever it allows that. Each read must include everything that any client saw before it began.
async fn reads(known: Arc<Known>, id: u64, policy: ReadPolicy) {
    while !known.is_over() {
        let floor = known.floor.load(Ordering::SeqCst);
        if let Some((node, machine)) = known.one(id)
            && let Ok(Ok(_)) = tokio::time::timeout(ANSWER, node.ensure_linearizable(policy.clone())).await
        {
            let seen = machine.sum();
            assert!(seen >= floor, "{id}: a read saw {seen}, others {floor} before");
            known.floor.fetch_max(seen, Ordering::SeqCst);
            known.reads.fetch_add(1, Ordering::SeqCst);
        }
        elapse(PAUSE).await;
    }
}
