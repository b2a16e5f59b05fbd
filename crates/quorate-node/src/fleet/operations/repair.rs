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

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::time::sleep;

use crate::fleet::client::timed::{TimedClient, WeakClient};
use crate::fleet::model::catalog::CatalogCommand;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::model::types::GroupId;
use crate::fleet::runtime::driver::DriverRequest;

/// Maximum changes of the catalog in flight.
const RENEWALS_IN_FLIGHT_MAX: usize = 64;

/// Looks for damaged replicas once in an election timeout.
pub(crate) struct Repair {
    client: WeakClient,
    interval: Duration,
}

/// What the driver knows about damage on this node.
enum Damage {
    /// The catalog watermark is destroyed, so the driver cannot tell a lost replica from a new one.
    WatermarkLost,
    /// The damaged replicas, if any.
    Replicas(Vec<(GroupId, ReplicaId)>),
}

impl Repair {
    pub(crate) fn spawn(client: &TimedClient) {
        let interval = client.setup.options.election_timeout_max;
        let repair = Self { client: client.with_timeout(interval).downgrade(), interval };
        client.inner().local.lifecycle().spawn(repair.run());
    }

    async fn run(self) {
        while let Some(client) = self.client.upgrade() {
            let pause = self.round(&client).await;
            drop(client);
            sleep(pause).await;
        }
    }

    /// Returns the pause until the next round.
    async fn round(&self, client: &TimedClient) -> Duration {
        let Damage::Replicas(damaged) = find_damage(client).await else {
            if client.read_catalog().await.is_ok() {
                client.confirm_catalog().await;
            }
            // Until the watermark is back, a new group on this node counts as damaged. So do not pause for long.
            return self.interval / 100;
        };

        renew_replicas(client, damaged).await;
        self.interval
    }
}

async fn find_damage(client: &TimedClient) -> Damage {
    match client.request(DriverRequest::Damaged).await {
        Some(replicas) => replicas.map_or(Damage::WatermarkLost, Damage::Replicas),
        // The driver has ended.
        None => Damage::Replicas(Vec::new()),
    }
}

/// Requests a new replica id for each damaged replica.
async fn renew_replicas(client: &TimedClient, mut damaged: Vec<(GroupId, ReplicaId)>) {
    damaged.retain(|&(group, replica_id)| {
        let Some(plan) = client.catalog.plan(group) else { return false };
        // A sole replica has nothing to be rebuilt from.
        plan.is_placed(replica_id) && plan.replica_ids.len() > 1
    });

    stream::iter(damaged)
        .for_each_concurrent(RENEWALS_IN_FLIGHT_MAX, |(group, replica_id)| renew(client, group, replica_id))
        .await;
}

async fn renew(client: &TimedClient, group: GroupId, ReplicaId { node, since }: ReplicaId) {
    match client.change_catalog(&CatalogCommand::Renew { group, node, since }).await {
        Ok(_) => tracing::warn!(group, "rebuilding a damaged replica from the other copies"),
        Err(error) => {
            tracing::debug!(group, %error, "cannot get a new id for a damaged replica; trying again")
        }
    }
}
