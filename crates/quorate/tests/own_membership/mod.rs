//! Clusters with a type of membership that the application defines.
//!
//! Every test also checks that no method of the membership or of its edit runs under the lock of a node.

mod changes;
mod checks;
mod entry;
mod roles;
mod weighted;

use std::cell::{Cell, RefCell};
use std::ops::{Deref, DerefMut};

use quorate::RaftMetrics;
use quorate::async_runtime::WatchReceiver;
use quorate_kit::WAIT_MAX;
use weighted::{Edit, Weighted};

use crate::behaviour::cluster::by_hand;
use crate::thin::Thin;

quorate::declare_raft_types!(
    pub Types: D = u64, R = u64, Node = (), Membership = Weighted, MembershipEdit = Edit, AsyncRuntime = Thin,
    Payload = entry::Payload, Entry = entry::Entry
);
quorate_kit::kind!(Types, u64, |_| ());

type Node = quorate_kit::Node<Types>;

thread_local! {
    /// A node outside the cluster. In a debug build, taking its lock panics while this thread holds that of any node.
    static PROBE: RefCell<Option<Node>> = const { RefCell::new(None) };
    /// Probes that have begun, and those that have returned. The panic alone might stop only a node that the test does not need.
    static PROBES: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
}

/// Fails the test if this thread holds the lock of a node.
fn assert_unlocked() {
    let Some(node) = PROBE.with_borrow(Clone::clone) else { return };
    let (begun, returned) = PROBES.get();
    PROBES.set((begun + 1, returned));
    assert!(node.as_leader().is_err());
    PROBES.set((begun + 1, returned + 1));
}

struct Cluster(quorate_kit::Cluster<Types>);

impl Cluster {
    async fn new() -> Self {
        PROBE.set(Some(quorate_kit::Cluster::new(by_hand()).start(0).await));
        Self(quorate_kit::Cluster::new(by_hand()))
    }

    /// Starts all nodes of `membership`, and returns node 1 as their leader.
    async fn of(membership: &Weighted) -> (Self, Node) {
        let mut cluster = Self::new().await;
        for id in membership.roles.keys() {
            cluster.start(*id).await;
        }
        cluster.nodes[&1].initialize(membership.clone()).await.unwrap();
        let leader = cluster.leader().await;
        assert_eq!(*leader.node_id(), 1);
        crate::behaviour::cluster::elapse(std::time::Duration::from_millis(10)).await;
        (cluster, leader)
    }
}

impl Deref for Cluster {
    type Target = quorate_kit::Cluster<Types>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        PROBE.take();
        let (begun, returned) = PROBES.take();
        assert!(
            std::thread::panicking() || begun > 0 && begun == returned,
            "{returned} of {begun} probes returned"
        );
    }
}

fn metrics(node: &Node) -> RaftMetrics<Types> {
    node.metrics().borrow_watched().clone()
}

fn effective(node: &Node) -> Weighted {
    metrics(node).membership_config.membership().clone()
}

/// Waits until `membership` is both the committed and the effective one on the node.
async fn settled(node: &Node, membership: &Weighted) {
    let holds = |m: &RaftMetrics<Types>| {
        m.membership_config.membership() == membership && m.membership_config == m.committed_membership_config
    };
    node.wait(WAIT_MAX).metrics(holds, "settled").await.unwrap();
}
