//! Returns the disk space of deleted data once the writes have ended.
//!
//! Otherwise only the growth of the log makes a snapshot due, and one small command can delete gigabytes.

use std::io;
use std::time::Duration;

use quorate_host::Host;
use tokio::time::{Instant, sleep};

use crate::cluster::local_member::LocalMember;
use crate::state::replicated::snapshots::NodeSnapshots;
use crate::storage::space::Space;

/// Time without an applied entry after which the node looks for space to return.
pub(crate) const QUIET_TIME: Duration = Duration::from_secs(15);
/// Size of the stored data below which it does not look, in bytes. The log alone keeps segments of this size.
pub(crate) const DATA_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// The pause after a measurement of the state, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 50;

/// Background task.
pub(crate) async fn keep_reclaiming(local: &LocalMember, space: &Space, snapshots: &NodeSnapshots) {
    let quiet_time = Host::default().paced(QUIET_TIME);
    let mut checked = None;
    loop {
        let applied = local.state().applied();
        sleep(quiet_time).await;
        let usage = space.usage();
        let stored = usage.data().max(snapshots.older_bytes());
        let has_become_quiet = local.state().applied() == applied && checked != applied;
        if !has_become_quiet || stored < DATA_BYTES_MIN || snapshots.is_postponed() {
            continue;
        }
        checked = applied;

        // A snapshot on disk writes only what has changed. One in memory writes the whole state, so it must at least halve the data.
        if !usage.is_on_disk && !is_worth_a_snapshot(stored, measure(local)).await {
            continue;
        }
        // Two, because the snapshot before the newest is kept too.
        for _ in 0..2 {
            space.ask_for_snapshot();
            // An error means that the node is stopping.
            let _ = local.raft().trigger().snapshot().await;
            sleep(quiet_time).await;
        }
    }
}

/// Whether a snapshot, whose size `measurement` yields, would at least halve the `stored` bytes. If not, this pauses
/// before it returns, so that futile measurements take little of the node's time.
pub(crate) async fn is_worth_a_snapshot(stored: u64, measurement: impl Future<Output = Option<u64>>) -> bool {
    let began = Instant::now();
    if measurement.await.is_some_and(|bytes| bytes <= stored / 2) {
        return true;
    }
    sleep(began.elapsed().saturating_mul(PAUSE_FACTOR)).await;
    false
}

/// The size that a snapshot would have, in bytes.
async fn measure(local: &LocalMember) -> Option<u64> {
    let view = local.raft().with_state_machine(|applier| Box::pin(async { applier.view() })).await.ok()?;
    let count = move || {
        let mut counter = ByteCounter(0);
        view.write(&mut counter).ok().map(|()| counter.0)
    };
    Host::default().blocking(count).await.ok()?
}

/// Counts the bytes that are written to it.
pub(crate) struct ByteCounter(pub(crate) u64);

impl io::Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = self.0.saturating_add(bytes.len() as u64);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
