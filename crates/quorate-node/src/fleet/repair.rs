//! Replaces the damaged replicas of a node by new ones, without an operator, if the catalog and their groups have a quorum.
//! Until version 2 of the catalog is in use, every member must also respond, and confirm that it reads that version.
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

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use tokio::time::sleep;

use super::Fleet;
use super::catalog::{self, CatalogCommand};
use super::driver::DriverRequest;
use super::entry::ReplicaId;
use super::types::GroupId;
use crate::api::member::NodeId;

/// Maximum changes of the catalog in flight.
const RENEWALS_IN_FLIGHT_MAX: usize = 64;

impl Fleet<()> {
    /// Looks for damaged replicas once in an election timeout, until the node stops.
    pub(crate) fn repair_replicas(&self) {
        let interval = self.client.setup.options.election_timeout_max;
        let fleet = self.with_timeout(interval).downgrade();
        self.inner().local.lifecycle().spawn(async move {
            let mut reported = None;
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
                let blocking = fleet.renew_replicas().await.err();
                if let Some(node) = blocking.filter(|_| blocking != reported) {
                    tracing::warn!(node, "damaged replicas wait for a member to confirm that it can repair them; start it with this version, or remove it");
                }
                reported = blocking;
                drop(fleet);
                sleep(interval).await;
            }
        });
    }

    /// Requests a new replica id for each damaged replica. Fails with a member that may be unable to read that change.
    async fn renew_replicas(&self) -> Result<(), NodeId> {
        let client = &self.client;
        let mut damaged = client.request(DriverRequest::Damaged).await.flatten().unwrap_or_default();
        // A sole replica has nothing to be rebuilt from.
        let needs_renewal = |(group, replica_id): &(GroupId, ReplicaId)| {
            self.catalog()
                .plan(*group)
                .is_some_and(|plan| plan.is_placed(*replica_id) && plan.replica_ids.len() > 1)
        };
        damaged.retain(needs_renewal);
        if damaged.is_empty() {
            return Ok(());
        }
        // A member that does not read version 2 of the catalog would stop at the first `CatalogCommand::Renew`.
        if let Some(node) = self.unconfirmed_readers().await.into_keys().next() {
            return Err(node);
        }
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
        Ok(())
    }

    /// Tells the driver that the catalog has just been read, so that it can replace the catalog watermark if damage has destroyed that.
    pub(crate) async fn confirm_catalog(&self) {
        let revision = self.catalog().lock().plans.revision;
        // If the driver has ended, the caller's next request fails.
        drop(self.client.requests.send(DriverRequest::CatalogIsCurrent(revision)).await);
    }

    /// The members that are not known to read version 2 of the catalog, with the version of those that respond. Empty once it is in use.
    pub(crate) async fn unconfirmed_readers(&self) -> BTreeMap<NodeId, Option<u32>> {
        if self.catalog().lock().plans.is_version_2 {
            return BTreeMap::new();
        }
        let (survey, members) = (self.survey().await, self.inner().local.state().members());
        let version = |node| survey.nodes.get(node).map(|status| status.catalog_version);
        let versions = members.membership.nodes().map(|(node, _)| (*node, version(node)));
        versions.filter(|(_, version)| *version < Some(catalog::VERSION)).collect()
    }
}
