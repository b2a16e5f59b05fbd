//! Lets the [verifier](crate::verify) of the node compare and refill the replicas of groups.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join};

use super::backup::{BackupWriter, store};
use crate::api::member::NodeId;
use crate::api::verification::{RefillError, Refilled, Verification};
use crate::fleet::model::entry::Key;
use crate::fleet::runtime::driver::{AuditRequest, DriverRequest};
use crate::fleet::store::replica_state::ReplicaState;
use crate::fleet::{Fleet, GroupError, GroupId, WeakFleet};
use crate::state::application::state_machine::StateMachine;
use crate::state::checks::audit::Audited;
use crate::storage::backup_file::BackupFile;
use crate::storage::group_backup_file::{BackupRecord, BackupTrailer};
use crate::verify::{LocalReplica, Participant, Participants, ReplicaFilter, VerifiedGroups};

/// Maximum wait for the new replica of a refill. The move continues afterwards.
const REFILL_WAIT_MAX: Duration = Duration::from_secs(600);

/// The [`VerifiedGroups::scan_interval`] for each group, and its maximum. A visit takes a few microseconds.
const SCAN_MS_PER_GROUP: u64 = 3;
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(30);

impl<S: StateMachine> Fleet<S> {
    /// Compares the replicas of a group, as [`Node::verify`](crate::Node::verify) does. It works on any node, and wakes no idle group.
    ///
    /// # Errors
    ///
    /// [`GroupError::NotFound`].
    pub async fn verify(&self, group: GroupId) -> Result<Verification, GroupError> {
        self.client.plan(group, &self.client.retry_budget(self.timeout)).await?;
        Ok(self.inner().verify(Some(group)).await)
    }

    /// Replaces the replica of a group on a node by a new one, if it differs from the majority. See [`Node::refill`](crate::Node::refill).
    ///
    /// # Errors
    ///
    /// [`RefillError`].
    pub async fn refill(&self, group: GroupId, node: NodeId) -> Result<Refilled, RefillError> {
        let plan = self.client.fresh_plan(group, &self.client.retry_budget(self.timeout)).await;
        plan.map_err(|error| RefillError::Refused { node, cause: error.to_string() })?;
        self.inner().refill(Some(group), node, None).await
    }
}

impl VerifiedGroups for WeakFleet {
    fn participants(&self, group: GroupId) -> Participants {
        let Some(plan) = self.upgrade().and_then(|fleet| fleet.catalog().plan(group)) else {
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
        Box::pin(async move { Some(self.upgrade()?.state_of(key).await? as _) })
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
        let groups = self.upgrade().map_or(0, |fleet| fleet.catalog().lock().plans.groups.len());
        Duration::from_millis(groups as u64 * SCAN_MS_PER_GROUP).min(SCAN_INTERVAL_MAX)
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
        Box::pin(async move { Some(self.upgrade()?.save_replica(group, key, file).await) })
    }

    fn refill(&self, group: GroupId, key: Key) -> BoxFuture<'_, Option<Result<(), RefillError>>> {
        Box::pin(async move { Some(self.upgrade()?.refill_here(group, key).await) })
    }
}

impl Fleet<()> {
    async fn state_of(&self, key: Key) -> Option<Arc<ReplicaState>> {
        self.client.request(|caller| DriverRequest::Audit(AuditRequest::State(key, caller))).await
    }

    /// Stops the replica as damaged, so that `repair.rs` replaces it. While it ran, it could lead, and send its state to its successor.
    async fn refill_here(&self, group: GroupId, key: Key) -> Result<(), RefillError> {
        let (client, node) = (&self.client, self.client.setup.node);
        // If the driver has ended, so does the wait.
        drop(client.requests.send(DriverRequest::Audit(AuditRequest::Discard(key))).await);
        let mut budget = client.retry_budget(REFILL_WAIT_MAX);
        let replaced = client.until((group, 0), &mut budget, |plan| {
            plan.is_none_or(|plan| plan.replica_ids.iter().all(|id| (id.node, id.since) != (node, key)))
                .then_some(())
        });
        replaced.await.ok_or_else(|| RefillError::Unfinished {
            node,
            cause: "its new replica has not caught up yet".to_owned(),
        })
    }

    async fn save_replica(&self, group: GroupId, key: Key, file: PathBuf) -> Result<(), String> {
        let head = self.file_header(true).await.map_err(|error| error.to_string())?;
        let state = self.state_of(key).await;
        let (plan, state) = self.catalog().plan(group).zip(state).ok_or("the replica does not run")?;
        let spool = self.client.setup.spool();
        let snapshot = self.client.setup.host.blocking(move || state.freeze()?.spooled(spool)).await;
        let snapshot = snapshot.map_err(|error| error.to_string())??;
        if !self.client.setup.log.has_space_for_snapshot(snapshot.len(), 0) {
            return Err("the disk has no space for it".to_owned());
        }
        let (mut writer, bytes) = BackupWriter::new();
        let write = async move {
            writer.write(&BackupRecord::Head(head), Bytes::new()).await?;
            writer.write_rebuilt((group, plan.generation), plan.placement.clone(), snapshot).await?;
            writer
                .write(
                    &BackupRecord::End(BackupTrailer { groups: 1, ..BackupTrailer::default() }),
                    Bytes::new(),
                )
                .await
        };
        let (written, stored) = join(write, store(bytes, file, BackupFile::finish)).await;
        stored.map_err(|error| error.to_string()).and(written)
    }
}
