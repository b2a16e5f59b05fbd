//! Finds out when the replicas of a node have loaded and caught up after its start.
//!
//! An operator restarts or wipes the next node once this one is ready. So each replica must count for its group's quorum by then.
//!
//! A replica is checked once. A group that fails later, or a replica that moves here later, does not make the node unready: a load
//! balancer would take all nodes of that group away from the clients of all other groups. The alarms report these.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, stream};
use quorate::watch;
use tokio::time::sleep;

use super::driver::Order;
use super::types::GroupId;
use super::{Fleet, WeakFleet};

/// Maximum replicas that are checked at once.
const CHECKS_IN_FLIGHT_MAX: usize = 128;

/// The groups whose replicas on this node have not caught up. `None` until the catalog itself has.
pub(super) type Starting = Option<BTreeSet<GroupId>>;

impl Fleet<()> {
    /// Checks the replicas in the background, until all have caught up.
    pub(super) fn watch_start(&self, starting: watch::Sender<Starting>) {
        let options = &self.client.setup.options;
        let (fleet, pause) =
            (self.with_timeout(options.election_timeout_max).downgrade(), options.heartbeat_interval);
        self.engine().replica().life().spawn(async move {
            let mut pending = loop {
                if let Some(groups) = placed_here(&fleet).await {
                    break groups;
                }
                sleep(pause).await;
            };
            starting.send_replace(Some(pending.clone()));
            while !pending.is_empty() {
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
                sleep(pause).await;
            }
        });
    }
}

/// The groups that have a seat on this node, by a current catalog.
async fn placed_here(fleet: &WeakFleet) -> Option<BTreeSet<GroupId>> {
    let (engine, timeout) = (fleet.upgrade()?.engine().clone(), fleet.timeout);
    engine.wait_linearizable(timeout).await.ok()?;
    Some(engine.members().placements()?.groups_on(&[engine.replica().id()].into()).into_iter().collect())
}

/// Whether the replica has its role in the group and all committed entries, or is no longer placed here.
async fn has_caught_up(fleet: &WeakFleet, group: GroupId) -> Option<bool> {
    let client = fleet.client.upgrade()?;
    let node = client.setup.node;
    let plan = client.catalog.plan(group).filter(|plan| plan.placement.nodes().any(|placed| placed == node));
    let Some(seat) = plan.and_then(|plan| plan.seat(node)) else { return Some(true) };
    if !client.order(|caller| Order::HasRole(seat.since, caller)).await? {
        return Some(false);
    }
    Some(client.read(group, true, &mut client.patience(fleet.timeout)).await.is_ok())
}
