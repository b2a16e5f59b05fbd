//! Snapshots and backups of this node, when its callers ask for them.

use std::io;
use std::time::Duration;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::metrics::WaitError;

use crate::disk::backup::{Backup, BackupError};
use crate::inner::Inner;
use crate::state::damage::is_damage;
use crate::state::snapshots::Stored;
use crate::state::transfers::Written;
use crate::types::error::{ReadError, StopReason};
use crate::types::member::ClusterId;

impl Inner {
    /// Takes a snapshot that holds every command acknowledged before this call, unless there is one already.
    pub(crate) async fn backup(&self, within: Duration) -> Result<Backup, BackupError> {
        self.wait_linearizable(within).await?;
        let (Some(cluster_id), Some(wanted)) = (self.cluster_id(), self.shared.applied()) else {
            return Err(ReadError::Uninitialized.into());
        };
        if self.shared.on_disk.is_some() {
            return self.backup_from_disk(cluster_id).await;
        }
        loop {
            let newest = self.snapshots.newest();
            let covers = |stored: &Stored| stored.position.applied.is_some_and(|last| last.index >= wanted);
            if let Some(stored) = newest.filter(covers) {
                return Backup::of(&Written::File(stored), cluster_id);
            }
            match self.snapshot(within).await {
                // A large state takes longer.
                Err(ReadError::SnapshotUnfinished { .. }) if self.snapshots.is_building() => {}
                taken => drop(taken?),
            }
        }
    }

    /// Takes a view of a state on disk, and writes it.
    async fn backup_from_disk(&self, cluster_id: ClusterId) -> Result<Backup, BackupError> {
        let view = self.raft.with_state_machine(|machine| Box::pin(async { machine.view() })).await;
        let view = view.map_err(|error| ReadError::Stopped(self.cause_of_stop(&error.to_string())))?;
        let snapshots = self.snapshots.clone();
        let written = TokioRuntime::spawn_blocking(move || snapshots.write_view(view)).await;
        let failed = |error: io::Error| match is_damage(&error) {
            true => BackupError::unreadable(&error),
            false => BackupError::io("write a copy of the state in", &self.options.data_dir, &error),
        };
        Backup::of(&written.and_then(|written| written).map_err(failed)?, cluster_id)
    }

    /// Takes a snapshot on this node, and returns the index that it covers.
    pub(crate) async fn snapshot(&self, waited: Duration) -> Result<u64, ReadError> {
        let stopped =
            |cause: String| ReadError::Stopped(self.stop_reason().unwrap_or(StopReason::Fatal { cause }));
        let Some(wanted) = self.shared.applied() else { return Err(ReadError::Uninitialized) };
        self.space.ask_for_snapshot();
        self.raft.trigger().snapshot().await.map_err(|error| stopped(error.to_string()))?;
        let wait = self.raft.wait(Some(waited));
        let taken = wait.metrics(
            |metrics| metrics.snapshot.as_ref().is_some_and(|snapshot| snapshot.index >= wanted),
            "the snapshot is taken",
        );
        match taken.await {
            Ok(metrics) => Ok(metrics.snapshot.map_or(wanted, |snapshot| snapshot.index)),
            Err(WaitError::Timeout(..)) => Err(match self.snapshots.failure() {
                Some(cause) if !self.snapshots.is_building() => ReadError::SnapshotFailed { cause },
                _ => ReadError::SnapshotUnfinished { waited },
            }),
            Err(WaitError::ShuttingDown) => Err(stopped("it is shutting down".to_owned())),
        }
    }
}
