//! Finds out when the replicas of a node have loaded and caught up after its start.
//!
//! An operator restarts or wipes the next node once this one is ready. So each replica must count for its group's quorum by then.
//!
//! A replica is checked only until it has caught up. A group that fails later, or a replica that moves here later, does not make the node
//! unready: a load balancer would take all nodes of that group away from the clients of all other groups. The alarms report these.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, stream};
use quorate::watch;
use tokio::time::{Instant, sleep};

use crate::fleet::model::catalog::locations::is_predecessor;
use crate::fleet::model::catalog::placements::Starting;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::model::types::GroupId;
use crate::fleet::{Fleet, WeakFleet};

/// Maximum replicas that are checked at once.
const CHECKS_IN_FLIGHT_MAX: usize = 128;

impl Fleet<()> {
    /// Checks the replicas in the background, until all have caught up.
    pub(crate) fn watch_start(&self, starting: watch::Sender<Starting>) {
        let options = &self.client.setup.options;
        let (fleet, pause) =
            (self.with_timeout(options.election_timeout_max).downgrade(), options.heartbeat_interval);
        self.inner().local.lifecycle().spawn(async move {
            let mut pending = loop {
                if let Some(groups) = placed_here(&fleet).await {
                    break groups;
                }
                sleep(pause).await;
            };
            starting.send_replace(Some(pending.clone()));
            let started = Instant::now();
            while !pending.is_empty() {
                claim_replicas(&fleet).await;
                let check = |group| {
                    let (fleet, starting) = (&fleet, &starting);
                    async move {
                        if has_caught_up(fleet, group).await == Some(true) {
                            starting.send_modify(|pending| {
                                pending.iter_mut().for_each(|pending| _ = pending.remove(&group))
                            });
                        }
                    }
                };
                stream::iter(pending).for_each_concurrent(CHECKS_IN_FLIGHT_MAX, check).await;
                pending = starting.borrow().clone().unwrap_or_default();
                // A group may wait for an operator, and each pass looks at the whole catalog.
                sleep(started.elapsed().div_f32(4.0).clamp(pause, fleet.timeout.max(pause))).await;
            }
        });
    }
}

/// The groups that have a replica on this node or on a *predecessor* (an earlier node id of the same machine), by a current catalog.
async fn placed_here(fleet: &WeakFleet) -> Option<BTreeSet<GroupId>> {
    let (inner, timeout) = (fleet.upgrade()?.inner().clone(), fleet.timeout);
    inner.wait_linearizable(timeout).await.ok()?;
    let (placements, members, own) =
        (inner.local.placements()?, inner.local.state().members(), inner.local.id());
    let known = members.membership.nodes().map(|(node, _)| *node).chain(members.tombstones.keys().copied());
    let nodes =
        known.chain(placements.nodes()).filter(|node| is_predecessor(&members, *node, own)).chain([own]);
    Some(placements.groups_on(&nodes.collect()).into_iter().collect())
}

/// Asks the leader for the replicas of this node's predecessors, if groups are still placed on those.
async fn claim_replicas(fleet: &WeakFleet) -> Option<()> {
    let inner = fleet.upgrade()?.inner().clone();
    let (members, own) = (inner.local.state().members(), inner.local.id());
    if inner.local.placements()?.nodes().into_iter().any(|node| is_predecessor(&members, node, own)) {
        inner.joining.is_accepted_by_leader().await;
    }
    Some(())
}

/// Whether the replica has all committed entries and has taken the place of those that it replaces, or is no longer placed here.
///
/// A replica stays in the plan until its group has committed a membership without it. Until then, the quorum may count on that replica,
/// although it is lost.
async fn has_caught_up(fleet: &WeakFleet, group: GroupId) -> Option<bool> {
    let client = fleet.client.upgrade()?;
    let (own, members) = (client.setup.node, client.node.inner().local.state().members());
    let Some(plan) = client.catalog.plan(group) else { return Some(true) };
    let replica_id = plan.replica_id(own);
    let is_replaced = |old: &ReplicaId| {
        Some(*old) != replica_id && (old.node == own || is_predecessor(&members, old.node, own))
    };
    if plan.replica_ids.iter().any(is_replaced) && (replica_id.is_none() || plan.is_moving) {
        return Some(false);
    }
    Some(
        replica_id.is_none()
            || client.read(group, true, &mut client.retry_budget(fleet.timeout)).await.is_ok(),
    )
}
