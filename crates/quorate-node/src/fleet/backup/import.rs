//! Divides the backup of a single group among the groups of a fleet. Each part is then created as in a [restore](super::restore).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use quorate_host::fs::File;

use super::restore::{Origin, RESTORING_BYTES_MAX, RESTORING_MAX, Restored, not_restored};
use super::{SavedGroup, blocking};
use crate::api::member::ClusterId;
use crate::fleet::Fleet;
use crate::fleet::catalog::CatalogCommand;
use crate::fleet::entry::extend;
use crate::fleet::error::GroupError;
use crate::fleet::extras::{GroupExtras, SavedState};
use crate::fleet::types::{GroupId, Placement};
use crate::offline::restore::read_for_import;
use crate::state::application::ApplicationState;
use crate::state::fingerprint::mix;
use crate::state::state_machine::StateMachine;
use crate::state::stream::write_checked;
use crate::storage::backup_file::{BackupError, open_file};
use crate::storage::spool::Spool;
use crate::storage::state_bytes::{EncodedState, StateBytes};

struct DividedBackup {
    /// Of the backup, and of the ids of the groups.
    digest: u64,
    origin: Origin,
    metadata: Bytes,
    groups: Vec<(SavedGroup, StateBytes)>,
}

impl<S: StateMachine> Fleet<S> {
    /// Takes over the data of a single [`Node`](crate::Node): reads its [backup](crate::Node::backup_to) into `empty`, and creates the
    /// groups that `divide` makes of it. Returns once all are placed. `docs/how-to/groups.md#from-one-group-to-many` has the steps.
    ///
    /// After an error or a crash, call it again with the same backup. Groups that it has created are left as they are, so `divide` must
    /// return the same each time; after changing it, import into a new cluster. It runs on a thread that may block, and
    /// all its parts are in memory at once. Their snapshots pass through a temporary file (`docs/reference/groups.md#snapshots`).
    /// After a success, a further call in this cluster changes nothing.
    ///
    /// No group repeats a log index or a time of the backup. The replicated metadata, which has the tokens of a
    /// service, comes along [unless this cluster has other metadata](Restored::kept_metadata). Old request ids are expired.
    /// **Idempotency keys do not come along.**
    ///
    /// # Errors
    ///
    /// As for [`read_backup`](crate::read_backup). [`BackupError::NotRestored`] if a group cannot be created, or exists without being from
    /// this backup.
    pub async fn import<Old: StateMachine, Parts: IntoIterator<Item = (GroupId, Placement, S)>>(
        &self,
        backup: impl Into<PathBuf>,
        empty: Old,
        divide: impl FnOnce(Old) -> Parts + Send + 'static,
    ) -> Result<Restored, BackupError> {
        let (file, spool) = (backup.into(), self.client.setup.spool());
        let divided =
            blocking(move || DividedBackup::read(&file, open_file(&file)?, empty, divide, spool)).await?;
        Box::pin(self.untyped().import_groups(divided)).await
    }

    /// As [`import`](Self::import), for an open file without a name. For `quorate-service`; not a stable API.
    #[doc(hidden)]
    pub async fn import_upload<Old: StateMachine, Parts: IntoIterator<Item = (GroupId, Placement, S)>>(
        &self,
        backup: File,
        empty: Old,
        divide: impl FnOnce(Old) -> Parts + Send + 'static,
    ) -> Result<Restored, BackupError> {
        let (name, spool) = (Path::new("the upload"), self.client.setup.spool());
        let divided = blocking(move || DividedBackup::read(name, backup, empty, divide, spool)).await?;
        if divided.groups.is_empty() {
            let cause =
                "the program makes no group of it; check the function of `FleetService::import`".to_owned();
            return Err(BackupError::Damaged { file: name.to_owned(), cause });
        }
        Box::pin(self.untyped().import_groups(divided)).await
    }
}

impl DividedBackup {
    /// Blocks. All parts share one spool: with one each, thousands of them would stay in memory, or use up the file descriptors.
    fn read<Old: StateMachine, S: StateMachine, Parts: IntoIterator<Item = (GroupId, Placement, S)>>(
        file: &Path,
        opened: File,
        empty: Old,
        divide: impl FnOnce(Old) -> Parts,
        mut spool: Spool,
    ) -> Result<Self, BackupError> {
        let (scratch, empty) = (spool.scratch(), ApplicationState::new(empty));
        let (state, info, old, time_and_date) = read_for_import(file, opened, empty)?;
        // A snapshot that was copied from a data directory has no cluster id.
        let (cluster_id, index) = (info.cluster_id.unwrap_or(ClusterId(0)), info.index);
        let mut parts = Vec::from_iter(divide(state));
        parts.sort_by_key(|(id, ..)| *id);
        let digest =
            parts.iter().map(|(id, ..)| *id).chain([cluster_id.0 as u64, index, info.bytes]).fold(1, mix);
        let extras = GroupExtras { time: old.time, import: Some(digest), ..GroupExtras::default() };
        let (extras, mut ids, mut groups) = (extend(Vec::new(), &extras), BTreeSet::new(), Vec::new());
        for (id, placement, part) in parts {
            let refused = |cause| BackupError::NotRestored { what: format!("group {id}"), cause };
            if !ids.insert(id) {
                return Err(refused("two parts have this id; give each group one state".to_owned()));
            }
            let (start, extras_bytes) = (spool.size(), extras.len().try_into().ok());
            write_checked(&mut spool, |out| {
                out.write_all(&extras)
                    .and_then(|()| S::write_snapshot_streamed(part.freeze(), out, &*scratch, None))
            })
            .map_err(|error| refused(error.to_string()))?;
            // `restore_group` uses the generation and the term only if the origin is stale, which that of an import is not.
            groups.push((
                SavedGroup { id, generation: 0, placement, index, term: None, extras_bytes },
                spool.size().saturating_sub(start),
            ));
        }
        let groups = spool.finish().and_then(|mut all| {
            groups.into_iter().map(|(group, size)| Ok((group, all.split_range(size)?))).collect()
        });
        let groups = groups.map_err(|error| BackupError::NotRestored {
            what: "the backup".to_owned(),
            cause: format!("cannot store a temporary copy of its parts: {error}"),
        })?;
        let origin = Origin { cluster_id, is_stale: false, time_and_date };
        Ok(Self { digest, origin, metadata: old.metadata.bytes, groups })
    }
}

impl Fleet<()> {
    async fn import_groups(&self, mut backup: DividedBackup) -> Result<Restored, BackupError> {
        let failed = |error: GroupError| not_restored("the backup".to_owned(), &error);
        self.read_catalog().await.map_err(failed)?;
        // A further call must not bring back the groups that were removed since.
        if self.catalog().lock().plans.imports.contains(&backup.digest) {
            tracing::info!("this cluster has imported the backup already");
            let existing = backup.groups.iter().filter(|(group, _)| self.catalog().plan(group.id).is_some());
            return Ok(Restored { existing: existing.count() as u64, ..Restored::default() });
        }
        self.choose_nodes(&mut backup.groups).await.map_err(failed)?;
        let mut total = Restored::default();
        // The existing groups come first, so that neither tokens nor groups are added to those of another import.
        let (existing, new): (Vec<_>, Vec<_>) =
            backup.groups.iter().partition(|(group, _)| self.catalog().plan(group.id).is_some());
        self.import_all(&backup, &existing, &mut total).await?;
        // The tokens must guard the data from its first group on.
        if !backup.metadata.is_empty() {
            // A placement that is refused only later would leave the clients locked out of a cluster without the data.
            for batch in new.chunks(RESTORING_MAX) {
                let (budget, mut checks) = (self.client.retry_budget(self.timeout), Vec::new());
                for (group, _) in batch {
                    checks.push(self.check(&group.placement, &budget));
                }
                try_join_all(checks).await.map_err(failed)?;
            }
            let restored = self.restore_metadata(backup.metadata.clone()).await;
            total.kept_metadata =
                !restored.map_err(|error| not_restored("the replicated metadata".to_owned(), &error))?;
        }
        if total.kept_metadata {
            tracing::warn!(
                "the cluster keeps its own replicated metadata, such as tokens; that of the backup is not imported"
            );
        }
        self.import_all(&backup, &new, &mut total).await?;
        // Each of these groups has extras, so no member runs a version that would stop at this command.
        if !backup.groups.is_empty() {
            self.client
                .change(&CatalogCommand::Imported(backup.digest), &self.client.retry_budget(self.timeout))
                .await
                .map_err(failed)?;
        }
        Ok(total)
    }

    async fn import_all(
        &self,
        backup: &DividedBackup,
        groups: &[&(SavedGroup, StateBytes)],
        total: &mut Restored,
    ) -> Result<(), BackupError> {
        for batch in batches(groups) {
            let mut imports = Vec::new();
            for (group, state) in &batch {
                imports.push(self.import_group(backup, group, state));
            }
            for (imported, (group, _)) in join_all(imports).await.into_iter().zip(batch) {
                let one = imported.map_err(|error| not_restored(format!("group {}", group.id), &error))?;
                (total.created, total.existing) =
                    (total.created + one.created, total.existing + one.existing);
            }
        }
        Ok(())
    }

    /// Chooses the nodes of all groups with the same number of copies together. One by one, concurrent groups would all get the same.
    async fn choose_nodes(&self, groups: &mut [(SavedGroup, StateBytes)]) -> Result<(), GroupError> {
        for copies in BTreeSet::from_iter(groups.iter().filter_map(|(group, _)| group.placement.copies)) {
            let asked = Placement::copies(copies);
            let alike = Vec::from_iter(
                groups.iter_mut().map(|(group, _)| group).filter(|group| group.placement == asked),
            );
            let ids = Vec::from_iter(alike.iter().map(|group| group.id));
            let chosen = self.resolve_all(&ids, &asked, &self.client.retry_budget(self.timeout)).await?;
            alike.into_iter().zip(chosen).for_each(|(group, (_, placement))| group.placement = placement);
        }
        Ok(())
    }

    async fn import_group(
        &self,
        &DividedBackup { digest, origin, .. }: &DividedBackup,
        group: &SavedGroup,
        state: &StateBytes,
    ) -> Result<Restored, GroupError> {
        // A restore would make do with fewer voters if a node has not joined yet.
        self.check(&group.placement, &self.client.retry_budget(self.timeout)).await?;
        let restored = self.restore_group(origin, group.clone(), EncodedState(state.clone())).await?;
        // A group from a rehearsal with an older backup must not pass for one of this import.
        if restored.existing > 0 && self.extras_of(group.id).await?.import != Some(digest) {
            let cause = "it exists, and is not from this backup with these groups; import into a new cluster"
                .to_owned();
            return Err(GroupError::Invalid { cause });
        }
        Ok(restored)
    }

    /// Fetches the whole state of a group, because no query returns only its extras.
    async fn extras_of(&self, group: GroupId) -> Result<GroupExtras, GroupError> {
        let plan = self.catalog().plan(group).ok_or(GroupError::NotFound { group })?;
        let mut cause = "it has no replica".to_owned();
        for node in self.hosts(&plan) {
            match self.state_on(node, group, plan.generation).await {
                Ok(SavedState { bytes, extras_bytes, .. }) => {
                    let extras =
                        bytes.unblocked(move |mut bytes| GroupExtras::read(&mut bytes, extras_bytes));
                    return extras.await.map_err(|error| GroupError::Invalid { cause: error.to_string() });
                }
                Err(error) => cause = error.to_string(),
            }
        }
        Err(GroupError::Invalid { cause: format!("it exists, and cannot be read: {cause}") })
    }
}

/// Divides groups into those that are imported together, by the limits of a restore.
fn batches<'a>(groups: &[&'a (SavedGroup, StateBytes)]) -> Vec<Vec<&'a (SavedGroup, StateBytes)>> {
    let (mut batches, mut bytes) = (Vec::<Vec<_>>::new(), 0_u64);
    for &group in groups {
        match batches.last_mut() {
            Some(batch) if batch.len() < RESTORING_MAX && bytes < RESTORING_BYTES_MAX => batch.push(group),
            _ => {
                batches.push(vec![group]);
                bytes = 0;
            }
        }
        bytes = bytes.saturating_add(group.1.len());
    }
    batches
}
