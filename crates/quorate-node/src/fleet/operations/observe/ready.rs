//! Finds out when the replicas of a node have loaded and caught up after its start.
//!
//! An operator restarts or wipes the next node once this one is ready. So each replica must count for its group's quorum by then.
//!
//! A replica is checked only until it has caught up. A group that fails later, or a replica that moves here later, does not make the node
//! unready: a load balancer would take all nodes of that group away from the clients of all other groups. The alarms report these.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate::watch;
use tokio::time::{Instant, sleep};

use crate::fleet::client::timed::{TimedClient, WeakClient};
use crate::fleet::model::catalog::locations::is_predecessor;
use crate::fleet::model::catalog::placements::Starting;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::model::types::GroupId;

/// Maximum replicas that are checked at once.
const CHECKS_IN_FLIGHT_MAX: usize = 128;

/// Checks the replicas in the background, until all have caught up.
pub(crate) struct Readiness {
    client: WeakClient,
    /// Publishes the groups whose replicas have not caught up yet.
    starting: watch::Sender<Starting>,
    /// The minimum pause between two passes.
    pause: Duration,
}

impl Readiness {
    pub(crate) fn spawn(client: &TimedClient, starting: watch::Sender<Starting>) {
        let options = &client.setup.options;
        let readiness = Self {
            client: client.with_timeout(options.election_timeout_max).downgrade(),
            starting,
            pause: options.heartbeat_interval,
        };
        client.inner().local.lifecycle().spawn(readiness.run());
    }

    async fn run(self) {
        let mut pending = loop {
            if let Some(groups) = self.placed_here().await {
                break groups;
            }
            sleep(self.pause).await;
        };
        self.starting.send_replace(Some(pending.clone()));

        let started = Instant::now();
        let pause_max = self.client.timeout.max(self.pause);
        while !pending.is_empty() {
            self.claim_replicas().await;
            stream::iter(pending).for_each_concurrent(CHECKS_IN_FLIGHT_MAX, |group| self.check(group)).await;
            pending = self.starting.borrow().clone().unwrap_or_default();
            // A group may wait for an operator, and each pass looks at the whole catalog.
            sleep(started.elapsed().div_f32(4.0).clamp(self.pause, pause_max)).await;
        }
    }

    async fn check(&self, group: GroupId) {
        if self.has_caught_up(group).await != Some(true) {
            return;
        }
        self.starting.send_modify(|starting| {
            if let Some(pending) = starting {
                pending.remove(&group);
            }
        });
    }

    /// The groups that have a replica on this node or on a *predecessor* (an earlier node id of the same machine), by a current catalog.
    async fn placed_here(&self) -> Option<BTreeSet<GroupId>> {
        let inner = self.client.upgrade()?.inner().clone();
        let timeout = self.client.timeout;
        inner.reads.wait_for_catalog(timeout).await.ok()?;

        let placements = inner.local.placements()?;
        let members = inner.local.state().members();
        let own = inner.local.id();
        let known =
            members.membership.nodes().map(|(node, _)| *node).chain(members.tombstones.keys().copied());
        let nodes =
            known.chain(placements.nodes()).filter(|node| is_predecessor(&members, *node, own)).chain([own]);
        Some(placements.groups_on(&nodes.collect()).into_iter().collect())
    }

    /// Asks the leader for the replicas of this node's predecessors, if groups are still placed on those.
    async fn claim_replicas(&self) -> Option<()> {
        let inner = self.client.upgrade()?.inner().clone();
        let members = inner.local.state().members();
        let own = inner.local.id();
        if inner.local.placements()?.nodes().into_iter().any(|node| is_predecessor(&members, node, own)) {
            inner.joining.is_accepted_by_leader().await;
        }
        Some(())
    }

    /// Whether the replica has all committed entries and has taken the place of those that it replaces, or is no longer placed here.
    ///
    /// A replica stays in the plan until its group has committed a membership without it. Until then, the quorum may count on that replica,
    /// although it is lost.
    async fn has_caught_up(&self, group: GroupId) -> Option<bool> {
        let client = self.client.upgrade()?;
        let own = client.setup.node;
        let members = client.node.inner().local.state().members();
        let Some(plan) = client.catalog.plan(group) else { return Some(true) };

        let replica_id = plan.replica_id(own);
        let is_replaced = |old: &ReplicaId| {
            Some(*old) != replica_id && (old.node == own || is_predecessor(&members, old.node, own))
        };
        if plan.replica_ids.iter().any(is_replaced) && (replica_id.is_none() || plan.is_moving) {
            return Some(false);
        }
        Some(replica_id.is_none() || client.read(group, true, &mut client.budget()).await.is_ok())
    }
}
