//! Snapshots and backups on request, for `Node::snapshot` and `Node::backup`.
//!
//! A backup is a linearizable read of the whole state: the node catches up with the leader, and then uses a snapshot that covers its
//! applied index. If the state is on disk or has diverged, it writes a view of the state instead. A follower can take a backup, unless it
//! is log-only. [`backup_file`](crate::storage::backup_file) has the format.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate::metrics::WaitError;
use quorate_log::Directory as _;

use crate::api::error::{ReadError, StopReason};
use crate::api::member::ClusterId;
use crate::cluster::local_member::LocalMember;
use crate::reads::Reads;
use crate::state::application::error::{StateError, StateErrorKind, is_damage};
use crate::state::checks::audit::Audited as _;
use crate::state::checks::command_types::record::TypeRecord;
use crate::state::checks::divergences::MAIN;
use crate::state::replicated::snapshots::{DurableSnapshot, NodeSnapshots};
use crate::state::replicated::views::SerializedView;
use crate::storage::backup_file::{Backup, BackupError};
use crate::time::ClusterTime;
use quorate_host::{Host, HostDirectory};

/// Free space in bytes that a saved state leaves to the log, beside the space for the next snapshot.
const SAVE_RESERVE_BYTES: u64 = 4 * 1024 * 1024;

/// Takes snapshots and backups.
pub(crate) struct BackupTaker {
    local: Arc<LocalMember>,
    reads: Arc<Reads>,
    time: Arc<ClusterTime>,
    snapshots: Arc<NodeSnapshots>,
    data_dir: PathBuf,
    /// Whether the state is only the catalog of many groups.
    has_groups: AtomicBool,
}

impl BackupTaker {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        reads: Arc<Reads>,
        time: Arc<ClusterTime>,
        snapshots: Arc<NodeSnapshots>,
        data_dir: PathBuf,
    ) -> Self {
        Self { local, reads, time, snapshots, data_dir, has_groups: AtomicBool::new(false) }
    }

    /// Refuses backups from now on. In a fleet, this state is only the catalog, so a backup would lack the data of all groups.
    pub(crate) fn leave_to_fleet(&self) {
        self.has_groups.store(true, Ordering::Relaxed);
    }

    /// The stored snapshots.
    pub(crate) fn snapshots(&self) -> &Arc<NodeSnapshots> {
        &self.snapshots
    }

    /// Takes a backup that holds every command acknowledged before this call. Fails in a fleet.
    ///
    /// `within` limits each wait, not the whole call: it continues as long as a snapshot is being built.
    pub(crate) async fn backup(&self, within: Duration) -> Result<Backup, BackupError> {
        if self.has_groups.load(Ordering::Relaxed) {
            return Err(BackupError::HasGroups);
        }
        // Fails on a log-only node, and on an outvoted one.
        self.reads.wait_linearizable(within).await?;
        let (Some(cluster_id), Some(wanted)) = (self.local.cluster_id(), self.local.state().applied()) else {
            return Err(ReadError::Uninitialized.into());
        };
        let state = self.local.state();
        let differs = state.audit().record().replay_mismatch.is_some();
        let differs = differs || state.divergences.get(MAIN).is_some();
        if differs {
            tracing::warn!("taking a backup of a state that may be wrong; see the alarm `diverged`");
        }
        // A snapshot would make the difference permanent. Without one, a restart with a correct build recomputes the state from the log.
        if differs || state.backing.is_on_disk() {
            return self.backup_of_view(cluster_id).await;
        }
        loop {
            let newest = self.snapshots.newest();
            let covers =
                |stored: &DurableSnapshot| stored.position.applied.is_some_and(|last| last.index >= wanted);
            if let Some(stored) = newest.filter(covers) {
                return Backup::of(
                    &SerializedView::File(stored),
                    cluster_id,
                    // A recent cluster time, and the date at that time.
                    self.time.dated(),
                    self.type_record(),
                );
            }
            match self.snapshot(within).await {
                // A large state takes longer.
                Err(ReadError::SnapshotUnfinished { .. }) if self.snapshots.is_building() => {}
                taken => drop(taken?),
            }
        }
    }

    /// As [`backup`](Self::backup), also of a state that is outvoted.
    pub(crate) async fn force_backup(&self, within: Duration) -> Result<Backup, BackupError> {
        if self.local.state().divergences.serves(MAIN) || self.has_groups.load(Ordering::Relaxed) {
            return self.backup(within).await;
        }
        self.reads.catch_up(within).await?;
        tracing::warn!("taking a forced backup of a state that the majority has outvoted");
        self.backup_of_view(self.local.cluster_id().ok_or(ReadError::Uninitialized)?).await
    }

    fn type_record(&self) -> Option<TypeRecord> {
        Some(self.local.state().own_command_types()?.report())
    }

    /// Writes the state as it is in this process to a backup file. A stored snapshot of the same index may differ from it.
    pub(crate) async fn save_present_state(&self, file: PathBuf) -> Result<(), BackupError> {
        let backup = self.backup_of_view(self.local.cluster_id().ok_or(ReadError::Uninitialized)?).await?;
        let needed =
            backup.info().bytes.saturating_add(self.snapshots.needs()).saturating_add(SAVE_RESERVE_BYTES);
        let dir = self.data_dir.clone();
        let write = move || {
            if HostDirectory::open(&dir).is_ok_and(|dir| dir.free().is_ok_and(|free| free < needed)) {
                return Err(BackupError::io("write", &file, &io::ErrorKind::StorageFull.into()));
            }
            backup.write_to(file)
        };
        let written = Host::default().blocking(write).await;
        written.map_err(|error| BackupError::unreadable(&error))?.map(drop)
    }

    /// Takes a view of the state, and writes it.
    async fn backup_of_view(&self, cluster_id: ClusterId) -> Result<Backup, BackupError> {
        let view = self.local.raft().with_state_machine(|machine| Box::pin(async { machine.view() })).await;
        let view = view.map_err(|error| ReadError::Stopped(self.local.cause_of_stop(&error.to_string())))?;
        let snapshots = self.snapshots.clone();
        let written = Host::default().blocking(move || snapshots.write_view(view)).await;
        let failed = |error: io::Error| match is_damage(&error) {
            true => BackupError::unreadable(&error),
            false => BackupError::io("write a copy of the state in", &self.data_dir, &error),
        };
        Backup::of(
            &written.and_then(|written| written).map_err(failed)?,
            cluster_id,
            self.time.dated(),
            self.type_record(),
        )
    }

    /// Takes a snapshot on this node, and returns the index that it covers.
    pub(crate) async fn snapshot(&self, waited: Duration) -> Result<u64, ReadError> {
        let stopped = |cause: String| {
            ReadError::Stopped(self.local.lifecycle().stop_reason().unwrap_or(StopReason::Fatal { cause }))
        };
        let Some(wanted) = self.local.state().applied() else { return Err(ReadError::Uninitialized) };
        if self.snapshots.is_postponed() && self.local.state().audit().record().replay_mismatch.is_some() {
            let cause = "it differs from its own past, and a snapshot would prevent the rollback; first follow the alarm `diverged`";
            return Err(ReadError::SnapshotFailed { cause: cause.to_owned() });
        }
        self.snapshots.request();
        self.local.raft().trigger().snapshot().await.map_err(|error| stopped(error.to_string()))?;
        let wait = self.local.raft().wait(Some(waited));
        let taken = wait.metrics(
            |metrics| metrics.snapshot.as_ref().is_some_and(|snapshot| snapshot.index >= wanted),
            "the snapshot is taken",
        );
        match taken.await {
            Ok(metrics) => Ok(metrics.snapshot.map_or(wanted, |snapshot| snapshot.index)),
            Err(WaitError::Timeout(..)) => Err(match self.snapshots.failure() {
                Some(error) if !self.snapshots.is_building() => snapshot_failed(&error),
                _ => ReadError::SnapshotUnfinished { waited },
            }),
            Err(WaitError::ShuttingDown) => Err(stopped("it is shutting down".to_owned())),
        }
    }
}

fn snapshot_failed(error: &StateError) -> ReadError {
    let cause = match error.kind() {
        // It has its own remedy.
        StateErrorKind::Unsavable => error.to_string(),
        _ => format!("{error}; check its disk and the space on it, or use another member"),
    };
    ReadError::SnapshotFailed { cause }
}
