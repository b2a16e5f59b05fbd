//! Returns the disk space of deleted data once the writes to a group have ended, by the rules of the [main group](crate::compaction::reclaim).

use std::collections::BTreeSet;

use quorate_host::Host;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::driver::DriverRequest;
use super::snapshot_files;
use crate::compaction::reclaim::{DATA_BYTES_MIN, QUIET_TIME, is_worth_a_snapshot};
use crate::fleet::model::entry::Key;

/// Stored bytes below which a replica is not worth the syncs of a snapshot.
const REPLICA_BYTES_MIN: u64 = 16 * 1024;

/// What a replica occupies on the disk.
pub(crate) struct StoredReplica {
    pub(crate) key: Key,
    pub(crate) applied_end: u64,
    /// Its log, and its snapshot or its state on disk.
    pub(crate) bytes: u64,
}

/// Background task. Returns when the driver has ended.
pub(crate) async fn keep_reclaiming(driver: mpsc::Sender<DriverRequest>) -> Option<()> {
    // Both hold keys with the ends of their applied entries.
    let mut before = BTreeSet::new();
    let mut checked = BTreeSet::new();
    loop {
        sleep(Host::default().paced(QUIET_TIME)).await;
        let (caller, replicas) = oneshot::channel();
        driver.send(DriverRequest::Stored(caller)).await.ok()?;
        let mut replicas = replicas.await.ok()?;
        replicas.retain(|replica| replica.bytes >= REPLICA_BYTES_MIN);
        let is_large =
            replicas.iter().map(|replica| replica.bytes).fold(0, u64::saturating_add) >= DATA_BYTES_MIN;

        for replica in &replicas {
            let position = (replica.key, replica.applied_end);
            let is_due = is_large && before.contains(&position);
            if !is_due || !checked.insert(position) {
                continue;
            }
            if is_worth_a_snapshot(replica.bytes, measure(&driver, replica.key)).await {
                driver.send(DriverRequest::Compact(replica.key)).await.ok()?;
            }
        }

        before = replicas.iter().map(|replica| (replica.key, replica.applied_end)).collect();
        checked.retain(|position| before.contains(position));
    }
}

/// The bytes that a replica would occupy after a snapshot.
async fn measure(driver: &mpsc::Sender<DriverRequest>, key: Key) -> Option<u64> {
    let (reader, state) = oneshot::channel();
    driver.send(DriverRequest::ReadIfLoaded(key, reader)).await.ok()?;
    let state = state.await.ok()?.ok()?;
    if let Some(disk) = state.on_disk() {
        return Some(disk.bytes());
    }
    Host::default().blocking(move || snapshot_files::measure(state.freeze().ok()?).ok()).await.ok()?
}
