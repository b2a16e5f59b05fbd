//! Stores the [`Checkpoint`] of each replica, up to a total size. The next start compares its replay of the log with it.
//!
//! That happens in `Node::shutdown` and, for a state in memory, also periodically, because many deployments kill the old program.
//! Nothing is stored if background comparisons are off. A replica that other members contradict is left out, unless its replay differed.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use quorate_host::Host;
use tokio::time::{Instant, sleep, timeout};

use super::{LocalReplica, Verifier};
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::checks::audit::{Audited, Checkpoint};
use crate::storage::audit_files::{CHECKSUMS, CHECKSUMS_V2};

/// Maximum size of a state whose digest is part of the checkpoint at a stop, in bytes. A larger one would delay the stop.
const STOP_STATE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The same while the node runs, and commands wait for the copy of the state.
const RUN_STATE_BYTES_MAX: u64 = 1024 * 1024;
/// The same for the digests of its fields, which take much longer.
const FIELDS_STATE_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Maximum size of all checkpoints, in bytes.
const CHECKPOINTS_BYTES_MAX: u64 = 12 * 1024 * 1024;
/// Maximum average rate at which checkpoints are written, in bytes a second.
const WRITE_RATE_MAX: u64 = 16 * 1024;
/// Interval between the looks for changes.
const INTERVAL: Duration = Duration::from_secs(5);
/// Checkpoints pause for this multiple of their duration.
const PAUSE_FACTOR: u32 = 200;

impl Verifier {
    /// Stores the checkpoints before a stop. Gives up after an election timeout.
    pub(crate) async fn store_checkpoints(&self) {
        if self.interval.is_none() || self.local.lifecycle().stop_reason().is_some() {
            return;
        }
        let stored = timeout(self.local.timeouts().election_max, self.write_checkpoints(true)).await;
        if let Err(error) = stored.unwrap_or_else(|late| Err(late.into())) {
            tracing::info!(%error, "the checksums were not stored; the next start compares less of its replay");
        }
    }

    /// Replaces the stored checkpoint of a replica at once, if a verdict has shown it to be wrong.
    ///
    /// The next periodic checkpoint would be too late. An operator refills the replica, and the node crashes. Its next start would compare
    /// the right state with the checkpoint of the wrong one, and raise the alarm again.
    pub(super) async fn replace_wrong_checkpoint(&self, replica: &dyn Audited) {
        let is_wrong = std::mem::take(&mut replica.audit().record().is_checkpoint_wrong);
        if is_wrong && self.interval.is_some() && self.write_checkpoints(false).await.is_err() {
            replica.audit().record().is_checkpoint_due = true;
        }
    }

    /// Background task. Writes nothing while all replicas are idle.
    pub(super) async fn keep_checkpoints(&self) {
        let (mut next, mut has_failed) = (Instant::now(), false);
        loop {
            sleep(self.scan_pause(INTERVAL)).await;
            let is_time = Instant::now() >= next;
            let is_due = move |_, state: &dyn Audited| {
                let record = state.audit().record();
                // A start replays next to nothing on a state on disk.
                record.is_checkpoint_due
                    || is_time && !state.is_on_disk() && record.changed != record.checkpointed
            };
            if has_failed || !self.local_replicas(Box::new(is_due)).await.is_empty() {
                let written = self.write_checkpoints(false).await;
                has_failed = written.is_err();
                next = Instant::now() + written.unwrap_or_default();
            }
        }
    }

    /// Returns the pause that their cost calls for.
    async fn write_checkpoints(&self, is_stopping: bool) -> io::Result<Duration> {
        let mut is_final = self.has_final_checkpoints.lock().await;
        if *is_final {
            return Ok(Duration::ZERO);
        }
        *is_final = is_stopping;
        let select = |_, state: &dyn Audited| {
            let mut record = state.audit().record();
            record.checkpointed = record.changed;
            std::mem::take(&mut record.is_checkpoint_due) || record.changed > 0 || record.awaits_replay()
        };
        let mut replicas = self.local_replicas(Box::new(select)).await;
        // A fleet registers its groups after the start of the node. Until then, the file would lose their checkpoints.
        if replicas.is_empty() || self.local.fleet().has_groups() && self.groups.get().is_none() {
            return Ok(Duration::ZERO);
        }
        replicas.retain(|replica| {
            let differs = self.local.state().divergences.get(replica.key).is_some();
            has_mismatch(replica) || !replica.state.audit().record().is_contradicted.unwrap_or(differs)
        });
        let (begun, dir, cluster) = (Instant::now(), self.dir.clone(), self.local.cluster_id());
        let digests_until = begun + self.local.timeouts().election_max / 3;
        let checkpoints =
            Host::default().blocking(move || checkpoints(replicas, is_stopping, digests_until)).await?;
        let bytes: u64 = checkpoints.values().map(Checkpoint::bytes_max).sum();
        let pause =
            begun.elapsed().saturating_mul(PAUSE_FACTOR).max(Duration::from_secs(bytes / WRITE_RATE_MAX));

        let version = self.local.state().cluster_version();
        let write = move || {
            if version >= ClusterVersion::V6 {
                return CHECKSUMS.write(&dir, cluster, &checkpoints);
            }
            let older = checkpoints.into_iter().map(|(key, checkpoint)| (key, checkpoint.without_order()));
            CHECKSUMS_V2.write(&dir, cluster, &older.collect())
        };
        self.local.change_directory(write).await?;
        Ok(pause)
    }
}

fn has_mismatch(replica: &LocalReplica) -> bool {
    replica.state.audit().record().replay_mismatch.is_some()
}

/// Blocks.
fn checkpoints(
    mut replicas: Vec<LocalReplica>,
    is_final: bool,
    digests_until: Instant,
) -> BTreeMap<u64, Checkpoint> {
    let state_bytes_max = if is_final { STOP_STATE_BYTES_MAX } else { RUN_STATE_BYTES_MAX };
    // A mismatch must outlast a restart, also if not all checkpoints fit.
    replicas.sort_by_cached_key(|replica| !has_mismatch(replica));
    let (mut checkpoints, mut bytes) = (BTreeMap::new(), 0);
    for replica in replicas {
        // A state on disk is not built again by a start.
        let is_cheap = replica.bytes <= state_bytes_max && !replica.state.is_on_disk();
        let with_state = is_cheap && Instant::now() < digests_until;
        let mut checkpoint =
            replica.state.checkpoint(with_state, with_state && replica.bytes <= FIELDS_STATE_BYTES_MAX);
        checkpoint.is_final |= is_final && !replica.state.audit().record().awaits_replay();
        bytes += checkpoint.bytes_max();
        if bytes > CHECKPOINTS_BYTES_MAX {
            break;
        }
        checkpoints.insert(replica.key, checkpoint);
    }
    checkpoints
}
