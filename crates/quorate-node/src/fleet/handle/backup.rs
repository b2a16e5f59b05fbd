//! The methods of [`Fleet`] for backups, restores and recoveries.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bytes::Bytes;
use futures_util::stream::BoxStream;

use super::Fleet;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::GroupId;
use crate::fleet::operations::backup::Backups;
use crate::fleet::operations::backup::options::{GroupRestore, RestoreOptions};
use crate::fleet::operations::backup::restore::{Origin, Restored, Restorer};
use crate::fleet::operations::backup_writer::SavedGroup;
use crate::fleet::operations::groups::GroupAdmin;
use crate::fleet::operations::verify::outvoted_replicas;
use crate::state::application::state_machine::StateMachine;
use crate::storage::backup_file::{BackupError, BackupInfo, PartialBackup};
use crate::storage::backup_location::BackupLocation;
use crate::storage::spool::Spool;
use crate::storage::state_bytes::EncodedState;

impl<S: StateMachine> Fleet<S> {
    /// Takes a backup of all groups of the cluster, also of those without a replica on this node. Write the bytes to a
    /// [`BackupFile`](crate::recovery::BackupFile), on this machine or another one. It verifies them, and tells if a group is
    /// missing.
    ///
    /// Each group is consistent by itself, and holds every command that was acknowledged before this call. **The backup is no snapshot
    /// across groups**: they are saved in the order of their creation, and those that are created during the backup
    /// are added at its end. A large state passes through a temporary file (`docs/reference/groups.md#snapshots`).
    ///
    /// Data that moves between groups during the backup is in the file at least once, if its target stores it before its source drops it,
    /// and one of these holds:
    ///
    /// - The target was created after the source, as in a split.
    /// - The source existed before this call, and keeps the data until it is removed, as in a merge.
    ///
    /// A [restore](Self::restore) or a [recovery](Self::recover) creates groups in any order. So finish the splits that it interrupted
    /// before the next backup.
    ///
    /// The backup is incomplete, and names the groups concerned, if:
    ///
    /// - a group cannot be read within the timeout, for example because it has no quorum. The backup waits only once for each outage;
    /// - on each replica of a group, the state takes more than about 50 s to encode, or the connection breaks during three transfers;
    /// - a group is removed before it is read, and an older one has changed since it was read;
    /// - a group is removed after it is read, and its id is used again;
    /// - new groups appear and get commands faster than they are read.
    ///
    /// # Errors
    ///
    /// [`BackupError::NotTaken`] if the catalog cannot be read.
    pub async fn backup(&self) -> Result<BoxStream<'static, Bytes>, BackupError> {
        Backups::new(&self.client).backup().await
    }

    /// Writes a [backup](Self::backup) to a file, which appears once it is complete and durable. See [`restore`](Self::restore).
    ///
    /// # Errors
    ///
    /// [`BackupError::Incomplete`] counts the missing groups, and names up to 100; [`partial_backup_to`](Self::partial_backup_to) saves
    /// the others. Also those of [`backup`](Self::backup) and of [`BackupFile`](crate::recovery::BackupFile).
    pub async fn backup_to(&self, file: impl Into<PathBuf>) -> Result<BackupInfo, BackupError> {
        Backups::new(&self.client).backup_to(file.into()).await
    }

    /// As [`backup`](Self::backup), but if groups are missing, the others can still be restored. End the file with
    /// [`BackupFile::finish_partial`](crate::recovery::BackupFile::finish_partial). It counts as a backup of the cluster only if
    /// no group is missing.
    ///
    /// # Errors
    ///
    /// As for [`backup`](Self::backup).
    pub async fn partial_backup(&self) -> Result<BoxStream<'static, Bytes>, BackupError> {
        Backups::new(&self.client).partial_backup().await
    }

    /// Writes a [partial backup](Self::partial_backup) to a file. If groups are missing, its name gets the suffix `.partial`.
    ///
    /// # Errors
    ///
    /// Those of [`backup`](Self::backup) and of [`BackupFile`](crate::recovery::BackupFile). [`BackupError::Incomplete`] if the
    /// catalog loses its quorum.
    pub async fn partial_backup_to(&self, file: impl Into<PathBuf>) -> Result<PartialBackup, BackupError> {
        Backups::new(&self.client).partial_backup_to(file.into()).await
    }

    /// The bytes of a file with the replicas of this node that a majority has outvoted, as they are now. Use it to rescue a minority that
    /// was right: stop the writes to these groups, take this backup, remove the groups, and [restore](Self::restore) them.
    ///
    /// # Errors
    ///
    /// As for [`backup`](Self::backup), and [`BackupError::NotOutvoted`].
    pub async fn force_backup(&self) -> Result<BoxStream<'static, Bytes>, BackupError> {
        Box::pin(outvoted_replicas(&self.client)).await
    }

    /// Creates the groups of a [backup](Self::backup_to) in this cluster, and returns once all are placed. Let all nodes join first,
    /// and keep clients away until it is complete. After an error or a crash, call it again.
    ///
    /// A group keeps the nodes of its placement whose ids are members of this cluster. Members that respond take the places of missing
    /// voters, spread over the zones, as far as there are any; missing learners are left out. The replicated
    /// metadata is restored last, unless this cluster has one.
    ///
    /// A group continues with greater indexes than the file has. They may be lower than those of an earlier restore of the same file.
    ///
    /// A backup overwrites no state. A group that exists is left as it is, if it was restored from this backup or the backup is of this cluster.
    /// If a group was restored from another backup, the call fails before it creates any group.
    /// Only the file of a recovery, or of superseded replicas, replaces the group that it was taken from, if that has lost its quorum.
    /// Of a [partial backup](Self::partial_backup), the result names the [missing](Restored::missing) groups.
    ///
    /// # Errors
    ///
    /// [`BackupError::Damaged`] before anything is changed. [`BackupError::NotRestored`] if a group cannot be created, also if
    /// another one has its id, or if one that is being moved may have its only state on a removed node.
    pub async fn restore(&self, file: impl Into<PathBuf>) -> Result<Restored, BackupError> {
        self.restore_with(file, RestoreOptions::default()).await
    }

    /// Like [`restore`](Self::restore), for these groups only, and without the replicated metadata. Use it to get a lost group back from an
    /// older backup: `restore` would also create the groups that were removed since. Only your application knows whether the old state
    /// still fits to the other groups, for example after a split.
    ///
    /// # Errors
    ///
    /// As for [`restore`](Self::restore). It is also an error if one of these groups exists, unless it was restored from this file. It is no
    /// error if the file lacks a group.
    pub async fn restore_only(
        &self,
        file: impl Into<PathBuf>,
        ids: &BTreeSet<GroupId>,
    ) -> Result<Restored, BackupError> {
        self.restore_with(file, RestoreOptions::default().only(ids.iter().copied())).await
    }

    /// Like [`restore`](Self::restore), with options: to replace a group, to give it another id, or to hold its timers.
    ///
    /// # Errors
    ///
    /// As for [`restore_only`](Self::restore_only).
    pub async fn restore_with(
        &self,
        file: impl Into<PathBuf>,
        options: RestoreOptions,
    ) -> Result<Restored, BackupError> {
        Restorer::new(&self.client).restore(file.into(), &options).await
    }

    /// Lets the timers fire in those of these groups that were restored with their [timers held](RestoreOptions::hold_timers). Returns the
    /// ids of those groups.
    ///
    /// # Errors
    ///
    /// If the catalog has no leader. Some of the groups may be released then, so call it again.
    pub async fn release_timers(&self, ids: &BTreeSet<GroupId>) -> Result<Vec<GroupId>, GroupError> {
        GroupAdmin::new(&self.client).release_timers(ids.iter().copied().collect()).await
    }

    /// Replaces the groups that have lost a majority of their voters by new ones. Each continues from the surviving replica with the
    /// newest log, with all entries that this has on its disk, committed or not. **Commands that reached no survivor are lost, even
    /// acknowledged ones.** The other survivors fill the gaps of a damaged log, with
    /// entries that provably belong to it. The state ends before the first gap that stays, or entry that cannot be applied; the result
    /// then names the group as [truncated](Restored::truncated).
    ///
    /// First [remove](crate::Node::force_remove) the lost nodes from the cluster, and let their successors join. A voter is lost if no
    /// member has its data directory, or if its replica is damaged or gone. Groups that wait for a member that is down, or for the restart
    /// of a failed replica, are not touched. All members must run this version or a later one. If the cluster itself has lost
    /// its quorum, begin with [`fleet::recover`](crate::fleet::recover).
    ///
    /// The states are written to `file` before any group is changed. If that exists after an error or a crash, continue with
    /// [`restore`](Self::restore). The new groups are placed as described there.
    ///
    /// # Errors
    ///
    /// [`BackupError::Io`] if the file exists. Those of [`backup_to`](Self::backup_to) and [`restore`](Self::restore).
    pub async fn recover(&self, file: impl Into<PathBuf>) -> Result<Restored, BackupError> {
        Restorer::new(&self.client).recover(file.into()).await
    }
}

impl Fleet<()> {
    /// As [`backup`](Self::backup), of the groups that have lost their quorum, for a recovery. It is unrelated to the salvage of a
    /// damaged shared log. Not a stable API.
    #[doc(hidden)]
    pub async fn salvage(&self) -> Result<BoxStream<'static, Bytes>, BackupError> {
        Backups::new(&self.client).salvage().await
    }

    /// As [`partial_backup_to`](Self::partial_backup_to), but the backup counts only when the caller notes it. Not a stable API.
    #[doc(hidden)]
    pub async fn stage_backup(&self, file: BackupLocation) -> Result<PartialBackup, BackupError> {
        Backups::new(&self.client).stage(file).await
    }

    /// Restores one group of a file. Not a stable API.
    #[doc(hidden)]
    pub async fn restore_group(
        &self,
        origin: Origin,
        saved: SavedGroup,
        EncodedState(state): EncodedState,
        how: GroupRestore,
    ) -> Result<Restored, GroupError> {
        Restorer::new(&self.client).restore_group(origin, saved, state, how).await
    }

    /// Sets the replicated metadata, unless the cluster has another one. Returns whether it has this one now. Not a stable API.
    #[doc(hidden)]
    pub async fn restore_metadata(&self, bytes: Bytes) -> Result<bool, GroupError> {
        Restorer::new(&self.client).restore_metadata(bytes).await
    }
}

impl Spool {
    /// An empty spool on the disk of this node, for a state that arrives in pieces.
    pub fn of(fleet: &Fleet<()>) -> Self {
        fleet.client.setup.spool()
    }
}
