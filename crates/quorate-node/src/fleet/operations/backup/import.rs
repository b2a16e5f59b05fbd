//! Divides the backup of a single group among the groups of a fleet. Each part is then created as in a [restore](super::restore).

mod interleaved;

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use quorate_host::fs::File;

use self::interleaved::Interleaved;
use super::restore::{Origin, RESTORING_BYTES_MAX, RESTORING_MAX, Restored, Restorer, not_restored};
use crate::api::member::ClusterId;
use crate::api::time::Time;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::CatalogCommand;
use crate::fleet::model::entry::extend;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::extras::GroupExtras;
use crate::fleet::model::types::{GroupId, Placement};
use crate::fleet::operations::backup_writer::SavedGroup;
use crate::fleet::operations::balance::Placer;
use crate::fleet::operations::groups::GroupAdmin;
use crate::offline::restore::read_for_import;
use crate::state::application::disk_state_machine::{Failed, io_error};
use crate::state::application::erased::ApplicationState;
use crate::state::application::fingerprint::mix;
use crate::state::application::state_machine::StateMachine;
use crate::state::application::stream::write_checked;
use crate::state::records::header::read_whole_header;
use crate::state::records::raft_types::NodeConfig;
use crate::state::records::replicated_metadata::TimeAndMetadata;
use crate::storage::backup_file::{BackupError, BackupInfo, time_and_date, verify_opened};
use crate::storage::spool::Spool;
use crate::storage::state_bytes::StateBytes;

/// The name in errors of a backup that has none.
pub(crate) const UPLOAD: &str = "the upload";

/// The backup that [`Fleet::import_streamed`](crate::fleet::Fleet::import_streamed) divides, and the groups that were
/// made of it so far. Reads and writes block.
pub struct StreamedImport {
    snapshot: StateBytes,
    parts: SpooledParts,
    /// The first error of `add_group`. If the application ignored it, the import would count as complete without that group.
    error: Option<BackupError>,
}

/// The snapshots of the new groups. They share one spool: with one each, thousands of them would stay in memory, or use up the file
/// descriptors.
#[derive(Default)]
struct SpooledParts {
    spool: Spool,
    ids: BTreeSet<GroupId>,
    /// In the order of the spool, each with its size in bytes.
    parts: Vec<(GroupId, Placement, u64)>,
}

pub(crate) struct DividedBackup {
    /// Of the backup, and of the ids of the groups.
    digest: u64,
    origin: Origin,
    metadata: Bytes,
    /// The memory that the idempotency keys take in all groups together.
    key_bytes: u64,
    groups: Vec<(SavedGroup, StateBytes)>,
}

impl StreamedImport {
    /// Returns a reader of the bytes that the old state's `write_snapshot` has written. Each reader begins at the first byte.
    ///
    /// If the old state has serde's traits, these bytes depend on the cluster version. Decode them with
    /// [`read_snapshot`](crate::Snapshot::read_snapshot) of an empty state of that type.
    pub fn snapshot(&self) -> impl BufRead + use<> {
        BufReader::new(self.snapshot.clone())
    }

    /// Adds a group to the import. `write` must write what `read_snapshot` of the group's state reads.
    ///
    /// # Errors
    ///
    /// Those of `write` and of the disk, or the id was added before. The whole import then fails.
    pub fn add_group(
        &mut self,
        id: GroupId,
        placement: Placement,
        write: impl FnOnce(&mut dyn Write) -> Result<(), Failed>,
    ) -> Result<(), BackupError> {
        let added = self.parts.add(id, placement, |out| write(out).map_err(io_error));
        added.inspect_err(|error| _ = self.error.get_or_insert_with(|| error.clone()))
    }

    /// Adds many groups in one pass. `write` appends bytes to their snapshots in any order, with the function that it gets.
    ///
    /// # Errors
    ///
    /// As [`add_group`](Self::add_group).
    pub fn add_groups(
        &mut self,
        placement: &Placement,
        write: impl FnOnce(&mut dyn FnMut(GroupId, &[u8]) -> io::Result<()>) -> Result<(), Failed>,
    ) -> Result<(), BackupError> {
        let mut pieces = Interleaved::new(self.parts.spool.another());
        let groups =
            match write(&mut |id, bytes| pieces.append(id, bytes)).and_then(|()| Ok(pieces.finish()?)) {
                Ok(groups) => groups,
                Err(error) => {
                    let error =
                        BackupError::NotRestored { what: "the backup".to_owned(), cause: error.to_string() };
                    return Err(self.error.get_or_insert(error).clone());
                }
            };

        for (id, pieces) in groups {
            self.add_group(id, placement.clone(), |out| {
                for mut piece in pieces {
                    io::copy(&mut piece, out)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}

impl fmt::Debug for StreamedImport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamedImport").field("groups", &self.parts.ids).finish_non_exhaustive()
    }
}

impl DividedBackup {
    /// Divides a state in memory. Blocks.
    pub(crate) fn read<
        Old: StateMachine,
        S: StateMachine,
        Parts: IntoIterator<Item = (GroupId, Placement, S)>,
    >(
        file: &Path,
        opened: File,
        empty: Old,
        divide: impl FnOnce(Old) -> Parts,
        spool: Spool,
    ) -> Result<Self, BackupError> {
        let scratch = spool.scratch();
        let empty = ApplicationState::new(empty);
        let (state, info, old, time_and_date) = read_for_import(file, opened, empty)?;
        let mut parts = SpooledParts { spool, ..SpooledParts::default() };
        for (id, placement, part) in divide(state) {
            parts.add(id, placement, |out| S::write_snapshot_streamed(part.freeze(), out, &*scratch))?;
        }
        parts.finish(&info, old, time_and_date)
    }

    /// Divides a state as a stream. Blocks.
    pub(crate) fn stream(
        file: &Path,
        opened: File,
        divide: impl FnOnce(&mut StreamedImport) -> Result<(), Failed>,
        spool: Spool,
    ) -> Result<Self, BackupError> {
        let damaged = |cause: String| BackupError::Damaged { file: file.to_owned(), cause };
        let (content, _, info) = verify_opened(file, opened)?;
        let time_and_date = time_and_date(content.meta());
        let mut snapshot = StateBytes::from(content);
        let (position, _) =
            read_whole_header::<NodeConfig>(&mut snapshot).map_err(|error| damaged(error.to_string()))?;

        let parts = SpooledParts { spool, ..SpooledParts::default() };
        let mut import = StreamedImport { snapshot, parts, error: None };
        let divided = divide(&mut import).map_err(|error| damaged(error.to_string()));
        import.error.map_or(divided, Err)?;
        import.parts.finish(&info, position.extras, time_and_date)
    }

    /// Refuses an upload without groups. The command `group import` could not tell it from one that was imported before.
    pub(crate) fn with_groups(self) -> Result<Self, BackupError> {
        if self.groups.is_empty() {
            let cause = "the program makes no group of it; check the function that divides it".to_owned();
            return Err(BackupError::Damaged { file: UPLOAD.into(), cause });
        }
        Ok(self)
    }
}

impl SpooledParts {
    fn add(
        &mut self,
        id: GroupId,
        placement: Placement,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), BackupError> {
        let refused = |cause| BackupError::NotRestored { what: format!("group {id}"), cause };
        if !self.ids.insert(id) {
            return Err(refused("two parts have this id; give each group one state".to_owned()));
        }
        let start = self.spool.size();
        write_checked(&mut self.spool, write).map_err(|error| refused(error.to_string()))?;
        self.parts.push((id, placement, self.spool.size().saturating_sub(start)));
        Ok(())
    }

    /// Puts the extras before each part. They have the digest, which is known only after the last part.
    fn finish(
        self,
        info: &BackupInfo,
        old: TimeAndMetadata,
        time_and_date: Option<(Time, Time)>,
    ) -> Result<DividedBackup, BackupError> {
        // A snapshot that was copied from a data directory has no cluster id.
        let cluster_id = info.cluster_id.unwrap_or(ClusterId(0));
        let index = info.index;
        let digest = self.ids.into_iter().chain([cluster_id.0 as u64, index, info.bytes]).fold(1, mix);
        // Only the application knows to which group a retry goes, so each group gets all keys.
        let mut keys = old.keys;
        let now = old.time.max(keys.time()).max(time_and_date.map(|(time, _)| time));
        let has_keys = !keys.drop_expired(now.unwrap_or_default());
        let key_bytes = keys.usage().bytes.saturating_mul(self.parts.len() as u64);
        let extras = GroupExtras { time: old.time, keys: has_keys.then_some(keys), ..GroupExtras::default() };
        let extras = Bytes::from(extend(Vec::new(), &extras));

        let failed = |error: io::Error| BackupError::NotRestored {
            what: "the backup".to_owned(),
            cause: format!("cannot store a temporary copy of its parts: {error}"),
        };
        let mut all = self.spool.finish().map_err(failed)?;
        let mut groups = Vec::new();
        for (id, placement, size) in self.parts {
            let extras_bytes = extras.len().try_into().ok();
            // `restore_group` uses the generation and the term only if the origin is stale, which that of an import is not.
            let group = SavedGroup {
                id,
                generation: 0,
                placement,
                index,
                term: None,
                extras_bytes,
                holds_timers: false,
            };
            groups.push((group, all.split_range(size).map_err(failed)?.with_prefix(extras.clone())));
        }
        groups.sort_by_key(|(group, _)| group.id);

        let origin = Origin { cluster_id, catalog_index: index, is_stale: false, time_and_date };
        Ok(DividedBackup { digest, origin, metadata: old.metadata.bytes, key_bytes, groups })
    }
}

/// Creates the groups of a divided backup.
pub(crate) struct Importer {
    client: TimedClient,
    placer: Placer,
    groups: GroupAdmin,
    restorer: Restorer,
}

impl Importer {
    pub(crate) fn new(client: &TimedClient) -> Self {
        Self {
            client: client.clone(),
            placer: Placer::new(client),
            groups: GroupAdmin::new(client),
            restorer: Restorer::new(client),
        }
    }

    pub(crate) async fn import_groups(&self, mut backup: DividedBackup) -> Result<Restored, BackupError> {
        let failed = |error: GroupError| not_restored("the backup".to_owned(), &error);
        self.client.read_catalog().await.map_err(failed)?;
        // A further call must not bring back the groups that were removed since.
        if self.client.catalog.lock().plans.imports.contains(&backup.digest) {
            tracing::info!("this cluster has imported the backup already");
            let existing =
                backup.groups.iter().filter(|(group, _)| self.client.catalog.plan(group.id).is_some());
            return Ok(Restored { existing: existing.count() as u64, ..Restored::default() });
        }

        let key_bytes_max = self.client.inner().space.memory.keys.bytes_max();
        if backup.key_bytes > key_bytes_max {
            let cause = format!(
                "each group needs a copy of its idempotency keys, and these would take {} bytes of memory, more than the {key_bytes_max} \
                 that a node has for keys; add memory, or take the backup when the keys of the last write have expired",
                backup.key_bytes
            );
            return Err(BackupError::NotRestored { what: "the backup".to_owned(), cause });
        }

        self.choose_nodes(&mut backup.groups).await.map_err(failed)?;
        let mut total = Restored::default();
        // The existing groups come first, so that neither tokens nor groups are added to those of another import.
        let (existing, new): (Vec<_>, Vec<_>) =
            backup.groups.iter().partition(|(group, _)| self.client.catalog.plan(group.id).is_some());
        self.import_all(&backup, &existing, &mut total).await?;

        // The tokens must guard the data from its first group on.
        if !backup.metadata.is_empty() {
            // A placement that is refused only later would leave the clients locked out of a cluster without the data.
            for batch in new.chunks(RESTORING_MAX) {
                let budget = self.client.budget();
                let mut checks = Vec::new();
                for (group, _) in batch {
                    checks.push(self.groups.check(&group.placement, &budget));
                }
                try_join_all(checks).await.map_err(failed)?;
            }
            let restored = self.restorer.restore_metadata(backup.metadata.clone()).await;
            total.kept_metadata =
                !restored.map_err(|error| not_restored("the replicated metadata".to_owned(), &error))?;
        }
        if total.kept_metadata {
            tracing::warn!(
                "the cluster keeps its own replicated metadata, such as tokens; that of the backup is not imported"
            );
        }

        self.import_all(&backup, &new, &mut total).await?;
        if !backup.groups.is_empty() {
            self.client.change_catalog(&CatalogCommand::Imported(backup.digest)).await.map_err(failed)?;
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
                total.created += one.created;
                total.existing += one.existing;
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
            let chosen = self.placer.resolve_all(&ids, &asked, &self.client.budget()).await?;
            for (group, (_, placement)) in alike.into_iter().zip(chosen) {
                group.placement = placement;
            }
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
        self.groups.check(&group.placement, &self.client.budget()).await?;
        self.restorer
            .restore_from(origin, Some(digest), group.clone(), state.clone(), Default::default())
            .await
    }
}

/// Divides groups into those that are imported together, by the limits of a restore.
fn batches<'a>(groups: &[&'a (SavedGroup, StateBytes)]) -> Vec<Vec<&'a (SavedGroup, StateBytes)>> {
    let mut batches = Vec::<Vec<_>>::new();
    let mut bytes = 0_u64;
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
