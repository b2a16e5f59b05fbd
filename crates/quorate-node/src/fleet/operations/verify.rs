//! Lets the [verifier](crate::verify) of the node compare and refill the replicas of groups.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use tokio::time::timeout_at;

use super::backup_writer::{BackupWriter, SavedReplica, file_header, store_replicas};
use crate::api::verification::RefillError;
use crate::fleet::client::timed::{TimedClient, WeakClient};
use crate::fleet::model::entry::{Key, ReplicaId};
use crate::fleet::model::types::GroupId;
use crate::fleet::model::wire::{CallOutcome, LeaderCall};
use crate::fleet::runtime::driver::{AuditRequest, DriverRequest};
use crate::fleet::store::replica_state::ReplicaState;
use crate::node::subscription::FeedProgress as _;
use crate::state::checks::audit::Audited;
use crate::storage::backup_file::BackupError;
use crate::verify::{LocalReplica, Participant, Participants, ReplicaFilter, VerifiedGroups};

/// Maximum wait for the new replica of a refill. The move continues afterwards.
const REFILL_WAIT_MAX: Duration = Duration::from_secs(600);

/// The groups, as the verifier sees them. The node owns this, so a strong reference would keep it running forever.
pub(crate) struct GroupVerifier {
    client: WeakClient,
}

impl GroupVerifier {
    pub(crate) fn register(client: &TimedClient) {
        client.inner().verifier.set_groups(Box::new(Self { client: client.downgrade() }));
    }
}

impl VerifiedGroups for GroupVerifier {
    fn participants(&self, group: GroupId) -> Participants {
        let Some(plan) = self.client.upgrade().and_then(|client| client.catalog.plan(group)) else {
            return Participants::new();
        };
        // Of two replicas on one node, the later one stays.
        let replicas = plan.replica_ids.iter();
        replicas
            .map(|id| {
                (id.node, Participant { key: id.since, is_voter: plan.placement.voters.contains(&id.node) })
            })
            .collect()
    }

    fn replica(&self, key: Key) -> BoxFuture<'_, Option<Arc<dyn Audited>>> {
        Box::pin(async move { Some(state_of(&self.client.upgrade()?, key).await? as _) })
    }

    fn replicas(&self, filter: ReplicaFilter) -> BoxFuture<'_, Vec<LocalReplica>> {
        Box::pin(async move {
            let Some(client) = self.client.upgrade() else { return Vec::new() };
            client
                .request(|caller| DriverRequest::Audit(AuditRequest::Select(filter, caller)))
                .await
                .unwrap_or_default()
        })
    }

    fn scan_interval(&self) -> Duration {
        self.client.upgrade().map_or(Duration::ZERO, |client| client.scan_interval())
    }

    fn sideline(&self, key: Key) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Some(client) = self.client.upgrade() else { return true };
            client
                .request(|caller| DriverRequest::Audit(AuditRequest::Sideline(key, caller)))
                .await
                .unwrap_or(true)
        })
    }

    fn save(&self, group: GroupId, key: Key, file: PathBuf) -> BoxFuture<'_, Option<Result<(), String>>> {
        Box::pin(async move { Some(save_replica(&self.client.upgrade()?, group, key, file).await) })
    }

    fn refill(&self, group: GroupId, key: Key) -> BoxFuture<'_, Option<Result<(), RefillError>>> {
        Box::pin(async move { Some(refill_here(&self.client.upgrade()?, group, key).await) })
    }
}

async fn state_of(client: &TimedClient, key: Key) -> Option<Arc<ReplicaState>> {
    client.request(|caller| DriverRequest::Audit(AuditRequest::State(key, caller))).await
}

/// Stops the replica as damaged, so that `repair.rs` replaces it. While it ran, it could lead, and send its state to its successor.
async fn refill_here(client: &TimedClient, group: GroupId, key: Key) -> Result<(), RefillError> {
    let node = client.setup.node;
    // If the driver has ended, so does the wait.
    drop(client.requests.send(DriverRequest::Audit(AuditRequest::Discard(key))).await);

    let mut budget = client.retry_budget(REFILL_WAIT_MAX);
    let old = ReplicaId { node, since: key };
    let replaced = client.until(0, &mut budget, |catalog| {
        catalog.plan(group).is_none_or(|plan| !plan.replica_ids.contains(&old)).then_some(())
    });
    replaced.await.ok_or_else(|| RefillError::Unfinished {
        node,
        cause: "its new replica has not caught up yet".to_owned(),
    })
}

async fn save_replica(client: &TimedClient, group: GroupId, key: Key, file: PathBuf) -> Result<(), String> {
    let head = file_header(client, true).await.map_err(|error| error.to_string())?;
    let replica = present_state(client, group, key).await?;
    if !client.setup.log.has_space_for_snapshot(replica.snapshot.len(), 0) {
        return Err("the disk has no space for it".to_owned());
    }
    store_replicas(head, stream::iter([Ok(replica)]), file).await
}

/// The bytes of a file with the replicas of this node that a majority has outvoted.
pub(crate) async fn outvoted_replicas(
    client: &TimedClient,
) -> Result<BoxStream<'static, Bytes>, BackupError> {
    let head = file_header(client, true).await?;
    let mut outvoted = Vec::new();
    for (key, divergence) in client.inner().local.state().divergences.all() {
        if let Some(group) = divergence.group
            && divergence.is_outvoted
        {
            outvoted.push((group, key));
        }
    }
    if outvoted.is_empty() {
        return Err(BackupError::NotOutvoted);
    }
    outvoted.sort_unstable();
    for (group, key) in &outvoted {
        let failed = |cause| BackupError::Incomplete { cause: format!("group {group}: {cause}") };
        catch_up(client, *group, *key).await.map_err(failed)?;
    }

    let (writer, bytes) = BackupWriter::new();
    let owned = client.clone();
    client.inner().local.lifecycle().spawn(async move {
        let replicas = stream::iter(outvoted).then(|(group, key)| present_state(&owned, group, key));
        if let Err(cause) = writer.write_replicas(head, replicas).await {
            tracing::warn!(cause, "a forced backup was interrupted");
        }
    });
    Ok(bytes)
}

/// Waits until a replica has applied all that its group has committed. An ordinary read would refuse it.
async fn catch_up(client: &TimedClient, group: GroupId, key: Key) -> Result<(), String> {
    let state = state_of(client, key).await;
    let (plan, state) = client.catalog.plan(group).zip(state).ok_or("the replica does not run")?;

    let mut budget = client.budget();
    let outcome = client.call(group, plan, &LeaderCall::ReadIndex { by_lease: false }, &mut budget).await;
    let CallOutcome::Index(index) = outcome.map_err(|error| error.to_string())? else {
        return Err("it is being removed".to_owned());
    };
    drop(timeout_at(budget.deadline, state.wait_for(index)).await);
    match state.last_index() {
        Ok(last) if last >= index => Ok(()),
        _ => Err("the replica has not applied its last writes yet; try again".to_owned()),
    }
}

async fn present_state(client: &TimedClient, group: GroupId, key: Key) -> Result<SavedReplica, String> {
    let state = state_of(client, key).await;
    let (plan, state) = client.catalog.plan(group).zip(state).ok_or("the replica does not run")?;

    let spool = client.setup.spool();
    let snapshot = client.setup.host.blocking(move || state.freeze()?.spooled(spool)).await;
    let snapshot = snapshot.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    Ok(SavedReplica {
        group,
        generation: plan.generation,
        placement: plan.placement.clone(),
        holds_timers: plan.holds_timers,
        snapshot,
    })
}
