//! Creates groups from a file, in a cluster that runs: after a backup, or in place of groups that have lost their quorum.
//!
//! Each step first looks at what an earlier attempt has left. So after a crash, the same file is restored again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use serde::{Deserialize, Serialize};

use super::{SavedGroup, blocking, store};
use crate::api::member::{ClusterId, NodeId};
use crate::api::status::LogPosition;
use crate::api::time::Time;
use crate::fleet::Fleet;
use crate::fleet::model::catalog::shares::choose_target;
use crate::fleet::model::catalog::{CatalogMachine, GroupPlan};
use crate::fleet::model::error::GroupError;
use crate::fleet::model::extras::{GroupExtras, SavedState};
use crate::fleet::model::types::{GroupId, Limits, Placement};
use crate::offline::inspect::Survivor;
use crate::offline::recover::RecoverError;
use crate::offline::restore::GAP_RANDOM;
use crate::state::application::fingerprint::mix;
use crate::state::application::state_machine::StateMachine;
use crate::storage::backup_file::{BackupError, BackupFile, open_file};
use crate::storage::group_backup_file::{BackupRecord, BackupTrailer, Decoder, Verified, verify};
use crate::storage::replace::Recovered;
use crate::storage::spool::Spool;
use crate::storage::state_bytes::{EncodedState, StateBytes};
use quorate_host::fs;

/// Maximum groups that are restored at once, and the size of their states in bytes above which no further one begins.
pub(super) const RESTORING_MAX: usize = 32;
pub(super) const RESTORING_BYTES_MAX: u64 = 16 << 20;

/// What a [restore](Fleet::restore) or a [recovery](Fleet::recover) has done.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Restored {
    /// Groups that were created from the file.
    pub created: u64,
    /// Those of them that have fewer voters than before, because the cluster has too few nodes.
    pub shrunk: u64,
    /// Groups that existed already, and were left as they are.
    pub existing: u64,
    /// Groups that have no surviving replica. [Abandon](Fleet::abandon) them, and [restore](Fleet::restore_only) them from a backup.
    pub lost: Vec<GroupId>,
    /// Groups that an interrupted restore or recovery has left without a state. [Restore](Fleet::restore) the file of that attempt.
    pub stateless: Vec<GroupId>,
    /// Groups that the file lacks, because it is a [partial backup](Fleet::partial_backup). Restore them from another one.
    pub missing: Vec<GroupId>,
    /// Recovered groups that may lack entries of a survivor, because of damage, or because an entry cannot be applied.
    pub truncated: Vec<GroupId>,
    /// Groups that lost their quorum during their [removal](Fleet::remove), and are not recovered. [Abandon](Fleet::abandon) them.
    pub sealed: Vec<GroupId>,
    /// Whether the cluster has kept its own replicated metadata, such as access tokens, in place of the other one in the file.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub kept_metadata: bool,
}

/// Where a file comes from. Not a stable API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Origin {
    pub cluster_id: ClusterId,
    /// The index of the catalog, which tells apart backups with other groups.
    #[serde(default)]
    pub catalog_index: u64,
    /// Whether a recovery wrote it.
    pub is_stale: bool,
    /// The cluster's time, if it uses one, and the date at that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_and_date: Option<(Time, Time)>,
}

/// A verified file with groups. Not a stable API.
#[derive(Debug)]
#[doc(hidden)]
pub struct SavedGroups {
    pub origin: Origin,
    pub count: u64,
    pub metadata: Bytes,
    /// The groups that the file names.
    named: Restored,
    /// One for each pass of [`restore_each`](Self::restore_each).
    decoders: [Decoder; 2],
}

impl<S: StateMachine> Fleet<S> {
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
        self.restore_some(file.into(), None).await
    }

    /// Like [`restore`](Self::restore), for these groups only, and without the replicated metadata. Use it to get a lost group back from an
    /// older backup: `restore` would also create the groups that were removed since. Only your application knows whether the old state
    /// still fits to the other groups, for example after a split.
    ///
    /// # Errors
    ///
    /// As for [`restore`](Self::restore). It is no error if the file lacks a group.
    pub async fn restore_only(
        &self,
        file: impl Into<PathBuf>,
        ids: &BTreeSet<GroupId>,
    ) -> Result<Restored, BackupError> {
        self.restore_some(file.into(), Some(ids)).await
    }

    async fn restore_some(
        &self,
        file: PathBuf,
        ids: Option<&BTreeSet<GroupId>>,
    ) -> Result<Restored, BackupError> {
        let (fleet, saved) = (&self.untyped(), SavedGroups::open(file).await?);
        let (origin, metadata) = (saved.origin, saved.metadata.clone());
        let restore = |group: SavedGroup, state| async move {
            if ids.is_some_and(|ids| !ids.contains(&group.id)) {
                return Ok(Restored::default());
            }
            let note = if origin.is_stale { ", of which the file may hold the only copy now," } else { "" };
            let what = format!("group {}{note}", group.id);
            fleet.restore_group(origin, group, state).await.map_err(|error| not_restored(what, &error))
        };
        fleet.read_catalog().await.map_err(|error| not_restored("the backup".to_owned(), &error))?;
        let existing = fleet.groups().into_iter().collect();
        let mut restored = saved.restore_each(&existing, restore).await?;
        if !metadata.is_empty() && ids.is_none() {
            restored.kept_metadata = !fleet
                .restore_metadata(metadata)
                .await
                .map_err(|error| not_restored("the replicated metadata".to_owned(), &error))?;
        }
        Ok(restored)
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
        let file = file.into();
        SavedGroups::refuse_existing(file.clone()).await?;
        store(self.untyped().salvage().await?, file.clone(), BackupFile::finish).await?;
        self.restore(file).await
    }
}

/// As [`quorate_node::recover`](crate::recover), for a stopped node of a fleet whose cluster has lost its quorum. Blocks.
///
/// The node keeps its replicas, and saves those that its catalog does not list (`docs/reference/groups.md#late-survivors`). Start it,
/// let the other survivors [`rejoin`](crate::fleet::rejoin) with theirs, let new nodes join, and call
/// [`Fleet::recover`]. While the node is the only member, a further call returns the same result.
///
/// # Errors
///
/// [`RecoverError`].
pub fn recover<S: StateMachine>(
    dir: impl AsRef<Path>,
    others: &[Survivor],
    lose_entries: u64,
) -> Result<Recovered, RecoverError> {
    crate::offline::recover::recover(dir, others, lose_entries, CatalogMachine::<S>::default())
}

/// Prepares another stopped survivor to join the cluster that [`recover`](crate::fleet::recover) has created. Blocks.
///
/// `cluster_id` and `last_log` are from the result of that call. The node keeps its id and its replicas. Start it with
/// [`join`](crate::Builder::join), and call [`Fleet::recover`](crate::fleet::Fleet::recover) only when all survivors are members:
/// that call replaces each group that lacks a quorum. A node that joins later saves its
/// replicas of these groups in a file, and raises an alarm.
///
/// After an error or a crash, call this again. It does nothing if the directory belongs to the new cluster already.
///
/// # Errors
///
/// [`RecoverError::OtherRecovery`] if that cluster was not recovered from this node's. [`RecoverError::Newer`] if this node's catalog has
/// more than `lose_entries` entries that the recovered one lacks.
pub fn rejoin(
    dir: impl AsRef<Path>,
    cluster_id: ClusterId,
    last_log: LogPosition,
    lose_entries: u64,
) -> Result<(), RecoverError> {
    let catalog = CatalogMachine::<()>::default();
    crate::offline::rejoin::rejoin(
        dir.as_ref(),
        (cluster_id, last_log),
        lose_entries,
        catalog,
        Limits::default().log_bytes,
    )
}

impl Spool {
    /// An empty spool on the disk of this node, for a state that arrives in pieces.
    pub fn of(fleet: &Fleet<()>) -> Self {
        fleet.client.setup.spool()
    }
}

impl Fleet<()> {
    /// Restores one group of a file. Not a stable API.
    #[doc(hidden)]
    pub async fn restore_group(
        &self,
        origin: Origin,
        saved: SavedGroup,
        EncodedState(state): EncodedState,
    ) -> Result<Restored, GroupError> {
        // A recovery continues the group that it was taken from, and so keeps its source.
        let parts =
            [origin.cluster_id.0 as u64, origin.catalog_index, saved.id, saved.generation, saved.index];
        let source = (!origin.is_stale).then(|| parts.into_iter().fold(2, mix));
        self.restore_from(origin, source, saved, state).await
    }

    /// `source` identifies the saved state. The group keeps it, so that a repetition can be told from another backup.
    pub(super) async fn restore_from(
        &self,
        origin: Origin,
        source: Option<u64>,
        saved: SavedGroup,
        state: StateBytes,
    ) -> Result<Restored, GroupError> {
        let SavedGroup { id, index, .. } = saved;
        // A group that was restored from this file before has used the indexes after the fixed gap.
        let index = index.saturating_add(self.client.setup.host.random() % GAP_RANDOM);
        self.read_catalog().await?;
        let old = self.catalog().plan(id);
        let replica_ids = old.iter().flat_map(|plan| &plan.replica_ids);
        let unasked = replica_ids
            .map(|replica_id| replica_id.node)
            .filter(|node| self.hosting_node(*node).is_none())
            .collect();
        let mut truncated = Vec::new();
        if let Some(plan) = &old {
            match self.verdict(origin, &saved, plan).await.map_err(|cause| GroupError::Invalid { cause })? {
                RestoreVerdict::Keep => {
                    if is_unfinished(plan) {
                        self.place(id, adapt(id, &plan.placement, &self.candidates().await)).await?;
                    }
                    if let Some(source) = source {
                        self.check_source(origin, source, &saved, plan).await?;
                    }
                    return Ok(Restored { existing: 1, ..Restored::default() });
                }
                RestoreVerdict::Replace => {}
                RestoreVerdict::Truncate => truncated.push(id),
            }
            // This node may have been recovered a moment ago. It has examined its own replicas, and need not save them.
            if self.client.setup.is_returning {
                self.pass_barrier().await?;
                self.end_keeping().await;
            }
        }
        // Only now, or a file that is refused would set the time.
        self.client.preparer.continue_time(origin.time_and_date).await?;
        let mut candidates = self.candidates().await;
        if saved.placement.copies.is_some() {
            candidates.avoid(&self.catalog().lock().plans.balancing.drained, saved.placement.voters.len());
        }
        let placement = adapt(id, &saved.placement, &candidates);
        let shrunk = u64::from(placement.voters.len() < saved.placement.voters.len());
        let old = old.as_deref().map(|plan| (plan, unasked));
        let state =
            SavedState { index, extras_bytes: saved.extras_bytes.map_or(0, usize::from), bytes: state };
        self.create_in_place_of(old, id, placement, state, source).await?;
        Ok(Restored { created: 1, shrunk, truncated, ..Restored::default() })
    }

    /// Refuses to take a group from another backup for the saved one. After a rehearsal with Monday's backup, a restore of Tuesday's
    /// would otherwise succeed, and leave Monday's data.
    async fn check_source(
        &self,
        origin: Origin,
        source: u64,
        saved: &SavedGroup,
        plan: &GroupPlan,
    ) -> Result<(), GroupError> {
        let is_ours = self.node().cluster_id() == Some(origin.cluster_id);
        if is_ours && (plan.generation == saved.generation || !plan.is_seeded) {
            return Ok(());
        }
        let cause = match self.extras_of(saved.id).await?.source {
            Some(found) if found == source => return Ok(()),
            // The application or a recovery has created the group after this cluster took the backup.
            None if is_ours => return Ok(()),
            Some(_) => "it exists, and is not from this backup with these groups",
            None => "it exists, and is not from this backup, or release 0.1.4 has restored it",
        };
        Err(GroupError::Invalid {
            cause: format!(
                "{cause}; use a new cluster, or remove the group first. To keep it, restore only the other groups"
            ),
        })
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

    async fn candidates(&self) -> Candidates {
        let (known, timeout) =
            (self.inner().local.state().members(), self.client.setup.options.election_timeout_max);
        let members = known.membership.nodes().map(|(node, _)| (*node, known.settings.of(*node)));
        let members = members
            .filter(|(_, attributes)| !attributes.log_only)
            .map(|(node, attributes)| (node, attributes.zone));
        // Without a response, the next change of the catalog fails anyway.
        let fetched = self
            .node()
            .with_timeout(self.timeout)
            .fetch_members()
            .await
            .map_or_else(|_| Vec::new(), |fetched| fetched.members);
        let silent = fetched.iter().filter(|it| {
            !it.leader && it.last_contact_ms.is_none_or(|ms| u128::from(ms) >= timeout.as_millis())
        });
        Candidates { members: members.collect(), silent: silent.map(|it| it.id).collect() }
    }

    /// Sets the replicated metadata, unless the cluster has another one. Returns whether it has this one now. Not a stable API.
    #[doc(hidden)]
    pub async fn restore_metadata(&self, bytes: Bytes) -> Result<bool, GroupError> {
        self.read_catalog().await?;
        let metadata = self.node().metadata();
        let is_set = match metadata.bytes.is_empty() {
            true => self.node().set_metadata(metadata.revision, bytes).await.map_err(GroupError::Catalog)?,
            false => metadata.bytes == bytes,
        };
        // These may be the first access tokens. Without a time limit, the wait cannot fail.
        _ = self.node().enforce_metadata(std::time::Duration::MAX).await;
        Ok(is_set)
    }

    /// What to do with the group that has the id of a saved one. It is an error if it is neither replaced nor the same.
    async fn verdict(
        &self,
        origin: Origin,
        saved: &SavedGroup,
        plan: &GroupPlan,
    ) -> Result<RestoreVerdict, String> {
        let (id, is_ours) = (saved.id, self.node().cluster_id() == Some(origin.cluster_id));
        if origin.is_stale && is_ours && plan.generation == saved.generation {
            return self.compare_survivors(saved, plan).await;
        }
        // The node that was to create it may have crashed before it had stored the state.
        if is_unfinished(plan) {
            return Ok(if self.has_no_state(id, plan).await? {
                RestoreVerdict::Replace
            } else {
                RestoreVerdict::Keep
            });
        }
        if plan.is_seeded || is_ours && !origin.is_stale {
            return Ok(RestoreVerdict::Keep);
        }
        if is_ours {
            return Err(format!(
                "an empty group {id} was created after its recovery began; remove it, and restore the file again"
            ));
        }
        Err(format!("this cluster has a group {id} of its own; remove it, or restore into a new cluster"))
    }
}

/// What a saved state means for the group that has its id.
pub(crate) enum RestoreVerdict {
    Keep,
    Replace,
    /// Replace it, although a survivor has later entries that cannot be applied.
    Truncate,
}

/// The members on which groups can be restored.
#[derive(Default)]
struct Candidates {
    /// With their zones, which may be empty.
    members: BTreeMap<NodeId, String>,
    /// Members that do not respond. They stay in placements that name them, and are added to no other: a restore would wait for them.
    silent: BTreeSet<NodeId>,
}

impl Candidates {
    /// Leaves out these members, if enough others respond.
    fn avoid(&mut self, avoided: &BTreeSet<NodeId>, needed: usize) {
        if self.members.keys().filter(|node| !avoided.contains(node) && !self.silent.contains(node)).count()
            >= needed
        {
            self.members.retain(|node, _| !avoided.contains(node));
        }
    }
}

/// Whether a group is created from a state, and may never have reached a placement. Its first replica stays in the plan until then.
///
/// A later move of a group that still has this replica looks the same. So this is no proof that the group lacks a state.
pub(crate) fn is_unfinished(plan: &GroupPlan) -> bool {
    plan.is_seeded
        && plan.is_moving
        && plan
            .initial_members
            .voters
            .iter()
            .flatten()
            .all(|replica_id| plan.replica_ids.contains(replica_id))
}

/// The placement that is closest to an old one. A new voter is from the zone with the fewest; among equals, the groups take turns.
fn adapt(group: GroupId, old: &Placement, Candidates { members, silent }: &Candidates) -> Placement {
    let nodes = &members.keys().copied().collect::<BTreeSet<_>>();
    let mut voters = &old.voters & nodes;
    let mut spare: Vec<NodeId> = (&(nodes - &voters) - silent).into_iter().collect();
    let turn = group.checked_rem(spare.len() as u64).and_then(|turn| usize::try_from(turn).ok());
    spare.rotate_left(turn.unwrap_or(0));
    while voters.len() < old.voters.len()
        && let Some(new) = choose_target(spare.iter().copied(), &voters, members, &BTreeMap::new())
    {
        voters.insert(new);
    }
    let learners = &(&old.learners & nodes) - &voters;
    Placement { preferred: old.preferred.filter(|node| voters.contains(node)), voters, learners, ..*old }
}

pub(super) fn not_restored(what: String, error: &GroupError) -> BackupError {
    BackupError::NotRestored { what, cause: error.to_string() }
}

impl SavedGroups {
    /// Opens a file, and verifies all of it.
    pub async fn open(path: PathBuf) -> Result<Self, BackupError> {
        blocking(move || {
            let file = open_file(&path)?;
            let Verified {
                end: BackupTrailer { groups, lost, sealed, stateless, truncated }, missing, ..
            } = verify(&path, file.clone())?;
            let (decoder, head, metadata) = Decoder::open(&path, file.clone())?;
            let decoders = [decoder, Decoder::open(&path, file)?.0];
            let origin = Origin {
                cluster_id: head.cluster_id,
                catalog_index: head.index,
                is_stale: head.is_stale,
                time_and_date: head.time_and_date,
            };
            let named = Restored { lost, missing, truncated, sealed, stateless, ..Restored::default() };
            Ok(Self { origin, count: groups, metadata, named, decoders })
        })
        .await
    }

    /// Fails if a recovery would replace a file. That may hold the only copy of the groups of an earlier attempt.
    pub async fn refuse_existing(path: PathBuf) -> Result<(), BackupError> {
        let refusal = |path: &Path| {
            let cause = "it exists; restore it to finish an earlier recovery: it may hold the only copy of some groups. Give another name only afterwards";
            BackupError::io("write", path, &std::io::Error::other(cause))
        };
        blocking(move || if fs::exists(&path) { Err(refusal(&path)) } else { Ok(()) }).await
    }

    /// Passes each group to `restore`, several small ones at once. A large state stays in the file.
    ///
    /// The `existing` groups come first, so that none is added to those of another backup.
    pub async fn restore_each<E: From<BackupError>, F: Future<Output = Result<Restored, E>>>(
        self,
        existing: &BTreeSet<GroupId>,
        restore: impl Fn(SavedGroup, EncodedState) -> F,
    ) -> Result<Restored, E> {
        let [first, second] = self.decoders;
        let mut total = self.named;
        if !existing.is_empty() {
            total = Self::restore_chosen(first, |id| existing.contains(id), &restore, total).await?;
        }
        Self::restore_chosen(second, |id| !existing.contains(id), &restore, total).await
    }

    async fn restore_chosen<E: From<BackupError>, F: Future<Output = Result<Restored, E>>>(
        mut decoder: Decoder,
        is_chosen: impl Fn(&GroupId) -> bool,
        restore: &impl Fn(SavedGroup, EncodedState) -> F,
        mut total: Restored,
    ) -> Result<Restored, E> {
        let mut is_read = false;
        while !is_read {
            let groups;
            (decoder, groups, is_read) = blocking(move || {
                let (groups, is_read) = next_groups(&mut decoder)?;
                Ok((decoder, groups, is_read))
            })
            .await?;
            let running: FuturesUnordered<_> = groups
                .into_iter()
                .filter(|(group, _)| is_chosen(&group.id))
                .map(|(group, state)| restore(group, EncodedState(state)))
                .collect();
            // Dropped halfway, the recovery of a group would leave it neither old nor new. So an error waits for the others.
            for one in running.collect::<Vec<_>>().await {
                let one = one?;
                total.created = total.created.saturating_add(one.created);
                total.shrunk = total.shrunk.saturating_add(one.shrunk);
                total.existing = total.existing.saturating_add(one.existing);
                total.truncated.extend(one.truncated);
            }
        }
        total.truncated.sort_unstable();
        total.truncated.dedup();
        Ok(total)
    }
}

/// Groups with their states.
type Batch = Vec<(SavedGroup, StateBytes)>;

/// Reads the groups that are restored together, and tells whether they are the last. Blocks.
fn next_groups(decoder: &mut Decoder) -> Result<(Batch, bool), BackupError> {
    let (mut groups, mut bytes) = (Vec::new(), 0_u64);
    while groups.len() < RESTORING_MAX && bytes < RESTORING_BYTES_MAX {
        let (BackupRecord::Group(group), state) = decoder.next()? else { return Ok((groups, true)) };
        bytes = bytes.saturating_add(state.len());
        groups.push((group, state));
    }
    Ok((groups, false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placement_keeps_its_members_and_replaces_missing_voters() {
        let old = Placement::voters([1, 2, 3]).with_learners([4, 5]).preferring(2);
        let on = |group, nodes: &[NodeId]| {
            let members = nodes
                .iter()
                .map(|node| (*node, if *node > 10 { format!("zone {}", node / 10) } else { String::new() }));
            adapt(group, &old, &Candidates { members: members.collect(), silent: [10].into() })
        };
        assert_eq!(on(0, &[11, 12, 13, 21, 31]), Placement::voters([11, 21, 31]));
        assert_eq!(on(0, &[1, 10]), Placement::voters([1]));
        assert_eq!(on(0, &[1, 2, 3, 4, 5, 6]), old);
        assert_eq!(on(0, &[1, 3, 4, 5]), Placement::voters([1, 3, 4]).with_learners([5]));
        assert_eq!(on(0, &[2]), Placement::voters([2]).preferring(2));
        assert_eq!(on(0, &[6, 7, 8, 9]), Placement::voters([6, 7, 8]));
        assert_eq!(on(3, &[6, 7, 8, 9]), Placement::voters([9, 6, 7]));
        assert!(on(1, &[]).validation_error().is_some());
    }
}
