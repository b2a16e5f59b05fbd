//! Creates and deletes the replicas of this node, as the catalog says.
//!
//! After a restart, the catalog is applied again from its last snapshot, and passes through old states. One of them may contain a replica
//! that was deleted since, and which must not come back without its vote. Another may lack a replica that was created since, and which must
//! not be deleted. So the shared log stores the revision of the catalog by which it was last changed (the [`CatalogWatermark`]), and older
//! revisions are ignored.
//!
//! A replica is deleted only when its own replica id has left the catalog: its group has committed a membership without it, or was removed
//! or recovered. The id of this node does not matter: it changes when a disk is [mounted late](crate::fleet::model::catalog::locations).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Context;

use quorate_log::LogError;
use tokio::sync::mpsc;

use super::{Absent, FleetDriver};
use crate::api::member::NodeId;
use crate::fleet::model::catalog::{GroupPlan, locations};
use crate::fleet::model::entry::{DAMAGED, Key, Label, LogId, ReplicaId, extend};
use crate::fleet::model::types::{GroupId, HealthProblem};
use crate::fleet::runtime::context::{Setup, Synced, UnsyncedWrite};
use crate::fleet::runtime::replica::GroupReplica;
use crate::fleet::store::replica_state::ReplicaState;
use crate::state::application::command::decode;
use crate::state::application::error::StateError;

/// The replicas on the disk.
pub(crate) struct OpenedReplicas {
    pub(super) replicas: BTreeMap<Key, Box<GroupReplica>>,
    pub(super) absent: BTreeMap<Key, Absent>,
    pub(super) watermark: Option<CatalogWatermark>,
    pub(super) orphans: Vec<Key>,
}

/// Decides whether a replica that is in the catalog, and not on the disk, may be created. Stored as the shared log's *note*, a value that
/// belongs to no replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct CatalogWatermark {
    /// The revision of the catalog that replicas were last created or deleted by.
    revision: u64,
    /// The revision up to which damage may have destroyed replicas, or 0. Such a replica may have voted, so it is not created again.
    lost: u64,
}

/// What the driver has not seen of the catalog yet.
struct CatalogChanges {
    /// The groups that may have changed. A removed group has no plan.
    plans: Vec<(GroupId, Option<Arc<GroupPlan>>)>,
    /// The watermark to store before one of these plans creates or deletes a replica.
    watermark: CatalogWatermark,
    /// The revision at which the catalog was restored or recovered.
    restored: u64,
}

/// The first state of a group. Its snapshot is on the disk, with this last entry and size.
pub(crate) struct InitialSnapshot {
    pub(crate) label: Label,
    pub(crate) machine: ReplicaState,
    pub(crate) snapshot: (LogId, u64),
}

impl OpenedReplicas {
    /// Opens all replicas. One that fails does not stop the others, unless the error is transient or its label is undecodable. Blocks.
    pub(crate) fn open(setup: &Setup, progress: &mpsc::Sender<()>) -> Result<Self, StateError> {
        let watermark =
            CatalogWatermark::decode(setup.log.note().as_deref()).map_err(StateError::unreadable)?;
        let mut opened =
            Self { replicas: BTreeMap::new(), absent: BTreeMap::new(), watermark, orphans: Vec::new() };
        for stored in setup.log.groups() {
            // A salvage has kept its entries without its label. Only the catalog can tell to which group they belong.
            if stored.label.is_empty() {
                opened.orphans.push(stored.key);
                continue;
            }
            let label =
                Label::decode(&stored.label).map_err(|error| error.context("a replica cannot be read"))?;
            match GroupReplica::open(setup, &label, &stored, progress) {
                Ok(replica) => drop(opened.replicas.insert(stored.key, replica)),
                Err(error) if error.is_transient() => return Err(error),
                Err(failure) => {
                    let absent = Absent::stopped(&label, failure);
                    let snapshot_bytes = setup.snapshots.file_bytes(stored.key).unwrap_or(0);
                    opened.absent.insert(stored.key, Absent { snapshot_bytes, ..absent });
                }
            }
        }

        let keys = setup.snapshots.keys()?.into_iter();
        for key in keys.filter(|key| setup.log.group(*key).is_none()) {
            match watermark {
                Some(watermark) if key > watermark.lost => setup.remove_snapshot(key)?,
                _ => opened.orphans.push(key),
            }
        }
        Ok(opened)
    }
}

impl CatalogWatermark {
    /// `None` if the note was lost to damage.
    fn decode(note: Option<&[u8]>) -> Result<Option<Self>, String> {
        let (revision, lost) = match note {
            None => (0, 0),
            Some(DAMAGED) => return Ok(None),
            Some(note) => decode(note).map(|revision| (revision, 0)).or_else(|_| decode(note))?,
        };
        Ok(Some(Self { revision, lost }))
    }

    /// `lost` is appended only if it is set. Earlier versions then refuse the note, as they must: they would create the lost replicas
    /// again.
    fn encode(self) -> Vec<u8> {
        let note = extend(Vec::new(), &self.revision);
        if self.lost == 0 { note } else { extend(note, &self.lost) }
    }
}

impl FleetDriver {
    /// Whether [`follow_catalog`](Self::follow_catalog) has work. If not, the task is woken by the next change.
    pub(super) fn has_catalog_changed(&self, cx: &Context<'_>) -> bool {
        let mut copy = self.catalog.lock();
        copy.driver.get_or_insert_with(|| cx.waker().clone());
        self.watermark.is_some_and(|watermark| copy.plans.revision >= watermark.revision)
            && copy.changed.as_ref().is_none_or(|changed| !changed.is_empty())
    }

    /// Creates and deletes replicas, and gives the others their new plans.
    pub(super) fn follow_catalog(&mut self) -> Result<(), LogError> {
        let Some(changes) = self.take_catalog_changes() else { return Ok(()) };
        let node = self.context.setup.node;
        let directory = self.context.main.local.member().uid;
        let members = self.context.main.local.state().members();
        let is_hosted = |id| id == node || locations::directory_of(&members, id) == Some(directory);

        for &(group, ref plan) in &changes.plans {
            let Some(plan) = plan else {
                self.delete_unlisted(group, &[], changes.watermark)?;
                continue;
            };
            self.delete_unlisted(group, &plan.replica_ids, changes.watermark)?;

            for &replica_id in &plan.replica_ids {
                if is_hosted(replica_id.node) && self.keys_by_group.insert((group, replica_id.since)) {
                    self.raise_watermark(changes.watermark)?;
                    self.create(plan, &plan.label(group, replica_id), &changes)?;
                }
            }
            for key in self.keys_of(group) {
                self.wake(key, |replica, _| replica.set_plan(plan.clone()));
            }
        }

        self.delete_orphans()
    }

    /// `None` while the catalog is older than the watermark, or the watermark is lost.
    fn take_catalog_changes(&self) -> Option<CatalogChanges> {
        let mut copy = self.catalog.lock();
        let watermark = self.watermark?;
        if copy.plans.revision < watermark.revision {
            return None;
        }

        let changed = copy.changed.replace(Default::default());
        let groups = changed.unwrap_or_else(|| {
            // Any group may have changed.
            let local = self.keys_by_group.iter().map(|(group, _)| group);
            local.chain(copy.plans.groups.keys()).copied().collect()
        });
        Some(CatalogChanges {
            plans: groups.into_iter().map(|group| (group, copy.plans.groups.get(&group).cloned())).collect(),
            watermark: CatalogWatermark { revision: copy.plans.revision, ..watermark },
            restored: copy.plans.restored,
        })
    }

    fn keys_of(&self, group: GroupId) -> Vec<Key> {
        self.keys_by_group.range((group, 0)..=(group, Key::MAX)).map(|(_, key)| *key).collect()
    }

    /// Deletes the replicas of a group that have left the catalog, unless they must be saved first.
    fn delete_unlisted(
        &mut self,
        group: GroupId,
        listed: &[ReplicaId],
        watermark: CatalogWatermark,
    ) -> Result<(), LogError> {
        for key in self.keys_of(group) {
            if self.replica_id_of(key).is_some_and(|replica_id| !listed.contains(&replica_id)) {
                self.raise_watermark(watermark)?;
                if !self.keep_superseded(key) {
                    self.delete(group, key)?;
                }
            }
        }
        Ok(())
    }

    /// Deletes the data without a label that no replica of the catalog has claimed.
    fn delete_orphans(&mut self) -> Result<(), LogError> {
        if self.keeps_superseded {
            return Ok(());
        }
        for key in std::mem::take(&mut self.orphans) {
            if !self.absent.contains_key(&key) {
                self.delete_files(key, self.context.setup.log.group(key).is_some())?;
            }
        }
        Ok(())
    }

    /// Replaces a lost watermark by a current revision of the catalog. Any replica that was placed up to it may have existed here.
    ///
    /// The end of this node's own log at its start is no such bound: it may have applied entries that it had not stored.
    pub(super) fn restore_watermark(&mut self, revision: u64) -> Result<(), LogError> {
        if self.watermark.is_none() {
            self.raise_watermark(CatalogWatermark { revision, lost: revision })?;
        }
        self.follow_catalog()
    }

    /// Call this before the creation or deletion of a replica, so that the watermark is durable no later than that change.
    fn raise_watermark(&mut self, watermark: CatalogWatermark) -> Result<(), LogError> {
        if self.watermark.replace(watermark) != Some(watermark) {
            self.context.setup.log.set_note(&watermark.encode())?;
        }
        Ok(())
    }

    fn replica_id_of(&self, key: Key) -> Option<ReplicaId> {
        let running = self.replicas.get(&key).map(|replica| replica.replica_id());
        running.or_else(|| self.absent.get(&key).map(|absent| absent.replica_id))
    }

    /// Creates an empty replica, unless its id may have been in use: before the catalog was `restored`, or before replicas were `lost`.
    fn create(&mut self, plan: &GroupPlan, label: &Label, changes: &CatalogChanges) -> Result<(), LogError> {
        let setup = &self.context.setup;
        let key = label.replica_id.since;
        let is_stored = setup.log.group(key).is_some();
        if is_stored || key <= changes.watermark.lost {
            let cause = "it was lost with a part of the shared log".to_owned();
            let absent = Absent::missing(label, HealthProblem::Damaged { cause });
            self.absent.insert(key, Absent { is_stored, ..absent });
            return Ok(());
        }

        let is_initial_voter = initial_voters(plan).any(|voter| *voter == label.replica_id);
        let awaits_seed = plan.is_seeded && is_initial_voter;
        if key < changes.restored || awaits_seed {
            self.absent.insert(key, Absent::missing(label, HealthProblem::NoReplica));
            return Ok(());
        }

        setup.log.create(key, &label.encode())?;
        match GroupReplica::empty(setup, self.context.now, label) {
            Ok(mut replica) => {
                if is_initial_voter && first_leader(label.group, plan) == Some(label.replica_id.node) {
                    replica.schedule_first_campaign(self.context.now);
                }
                self.replicas.insert(key, replica);
            }
            Err(cause) => {
                self.absent.insert(key, Absent::stopped(label, cause));
            }
        }
        Ok(())
    }

    /// Creates the first replica of a group from a state, unless the group was removed in the meantime.
    pub(super) fn create_seeded(
        &mut self,
        InitialSnapshot { label, machine, snapshot }: InitialSnapshot,
    ) -> Result<(), LogError> {
        self.follow_catalog()?;
        let key = label.replica_id.since;
        let last = snapshot.0;
        let is_awaited =
            self.absent.get(&key).is_some_and(|absent| absent.problem == HealthProblem::NoReplica);
        let plan = if is_awaited { self.catalog.plan(label.group) } else { None };
        let Some(plan) = plan else {
            self.context.delete_snapshot(key);
            self.context.dispose(key, machine);
            return Ok(());
        };

        let setup = &self.context.setup;
        setup.log.create(key, &label.encode())?;
        setup.log.purge(key, last.index, &extend(Vec::new(), &last))?;
        #[cfg(feature = "testing")]
        if let Some(probe) = &setup.probe {
            probe.observe(&label, &machine, true);
        }

        self.absent.remove(&key);
        self.replicas.insert(key, GroupReplica::seeded(setup, self.context.now, &label, machine, snapshot));
        if plan.generation == label.generation {
            self.wake(key, |replica, _| replica.set_plan(plan));
        }
        Ok(())
    }

    pub(super) fn delete(&mut self, group: GroupId, key: Key) -> Result<(), LogError> {
        self.keys_by_group.remove(&(group, key));
        self.receptions.remove(&key);
        if let Some(replica) = self.replicas.remove(&key) {
            replica.end(&mut self.context);
        }
        let is_stored = self.absent.remove(&key).is_none_or(|absent| absent.is_stored);
        self.delete_files(key, is_stored)
    }

    pub(super) fn delete_files(&mut self, key: Key, is_stored: bool) -> Result<(), LogError> {
        if is_stored {
            let position = self.context.setup.log.remove(key)?;
            self.context.unsynced.push_back(UnsyncedWrite { position, key, action: Synced::Removal });
        } else {
            self.context.delete_snapshot(key);
        }
        Ok(())
    }
}

fn initial_voters(plan: &GroupPlan) -> impl Iterator<Item = &ReplicaId> {
    plan.initial_members.voters.first().into_iter().flatten()
}

/// The node that campaigns first in a new group. Without a preference, the groups take turns.
fn first_leader(group: GroupId, plan: &GroupPlan) -> Option<NodeId> {
    if let Some(preferred) = plan.placement.preferred {
        return Some(preferred);
    }
    let turn = usize::try_from(group).unwrap_or(0).checked_rem(initial_voters(plan).count())?;
    initial_voters(plan).nth(turn).map(|voter| voter.node)
}
