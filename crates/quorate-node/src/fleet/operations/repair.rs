//! Replaces the damaged replicas of a node by new ones, without an operator, if the catalog and their groups have a quorum.
//!
//! If its state in memory covers the damage, a replica only writes a new snapshot (`GroupReplica::repair`). Otherwise it stops. Each start
//! tries to open it again, which succeeds only if its vote and its entries are intact, or its snapshot covers the lost entries.
//!
//! A replica that may have lost a vote or an entry that it has acknowledged must not take part again. Suppose that A and B of the
//! voters {A, B, C} commit an entry, and B loses it. If B continued under the same replica id, it could vote for C, which would overwrite
//! the entry. If B lost its vote, it could vote twice in one term.
//!
//! So the node asks the catalog for a new replica id, and the group moves to it as to any other node: the new replica catches up as a
//! learner, and replaces the old one in a joint configuration. To Raft, the old replica is only a voter that is down. The move needs a
//! quorum of the other voters. The damaged data is deleted only afterwards, because a recovery may need it if there is no such quorum.

use futures_util::{StreamExt as _, stream};
use tokio::time::sleep;

use crate::fleet::Fleet;
use crate::fleet::model::catalog::CatalogCommand;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::model::types::GroupId;
use crate::fleet::runtime::driver::DriverRequest;

/// Maximum changes of the catalog in flight.
const RENEWALS_IN_FLIGHT_MAX: usize = 64;

impl Fleet<()> {
    /// Looks for damaged replicas once in an election timeout, until the node stops.
    pub(crate) fn repair_replicas(&self) {
        let interval = self.client.setup.options.election_timeout_max;
        let fleet = self.with_timeout(interval).downgrade();
        self.inner().local.lifecycle().spawn(async move {
            while let Some(fleet) = fleet.upgrade() {
                if fleet.client.request(DriverRequest::Damaged).await == Some(None) {
                    // Damage has destroyed the catalog watermark, so the driver has answered `None`. Until the watermark is back, a new
                    // group on this node counts as damaged. So do not pause for long.
                    if fleet.read_catalog().await.is_ok() {
                        fleet.confirm_catalog().await;
                    }
                    drop(fleet);
                    sleep(interval / 100).await;
                    continue;
                }
                fleet.renew_replicas().await;
                drop(fleet);
                sleep(interval).await;
            }
        });
    }

    /// Requests a new replica id for each damaged replica.
    async fn renew_replicas(&self) {
        let client = &self.client;
        let mut damaged = client.request(DriverRequest::Damaged).await.flatten().unwrap_or_default();
        // A sole replica has nothing to be rebuilt from.
        let needs_renewal = |(group, replica_id): &(GroupId, ReplicaId)| {
            self.catalog()
                .plan(*group)
                .is_some_and(|plan| plan.is_placed(*replica_id) && plan.replica_ids.len() > 1)
        };
        damaged.retain(needs_renewal);
        let renew = |(group, ReplicaId { node, since })| async move {
            let change = CatalogCommand::Renew { group, node, since };
            match client.change(&change, &client.retry_budget(self.timeout)).await {
                Ok(_) => tracing::warn!(group, "rebuilding a damaged replica from the other copies"),
                Err(error) => {
                    tracing::debug!(group, %error, "cannot get a new id for a damaged replica; trying again")
                }
            }
        };
        stream::iter(damaged).for_each_concurrent(RENEWALS_IN_FLIGHT_MAX, renew).await;
    }

    /// Tells the driver that the catalog has just been read, so that it can replace the catalog watermark if damage has destroyed that.
    pub(crate) async fn confirm_catalog(&self) {
        let revision = self.catalog().lock().plans.revision;
        // If the driver has ended, the caller's next request fails.
        drop(self.client.requests.send(DriverRequest::CatalogIsCurrent(revision)).await);
    }
}
