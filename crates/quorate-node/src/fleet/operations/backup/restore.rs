//! Creates groups from a file, in a cluster that runs: after a backup, or in place of groups that have lost their quorum.
//!
//! Each step first looks at what an earlier attempt has left. So after a crash, the same file is restored again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use quorate_host::fs;
use serde::{Deserialize, Serialize};

use super::Backups;
use super::options::{GroupRestore, RestoreOptions};
use crate::api::member::{ClusterId, NodeId};
use crate::api::status::LogPosition;
use crate::api::time::Time;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::shares::choose_target;
use crate::fleet::model::catalog::{CatalogMachine, GroupPlan};
use crate::fleet::model::error::GroupError;
use crate::fleet::model::extras::{GroupExtras, SavedState};
use crate::fleet::model::types::{GroupId, HealthProblem, Limits, Placement};
use crate::fleet::operations::backup_writer::{SavedGroup, blocking, store};
use crate::fleet::operations::groups::GroupAdmin;
use crate::fleet::operations::groups::seed::{ReplacedGroup, SeededGroup};
use crate::fleet::operations::observe::survey::Surveys;
use crate::fleet::operations::queries::Queries;
use crate::fleet::operations::recovery::superseded::SupersededReplicas;
use crate::fleet::operations::recovery::survivors::{Recovery, RestoreVerdict, is_unfinished};
use crate::offline::inspect::Survivor;
use crate::offline::recover::RecoverError;
use crate::offline::restore::GAP_RANDOM;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::fingerprint::mix;
use crate::state::application::state_machine::StateMachine;
use crate::storage::backup_file::{BackupError, BackupFile};
use crate::storage::backup_location::BackupLocation;
use crate::storage::group_backup_file::{BackupRecord, BackupTrailer, Decoder, Verified, verify};
use crate::storage::replace::Recovered;
use crate::storage::state_bytes::{EncodedState, StateBytes};

/// Maximum groups that are restored at once, and the size of their states in bytes above which no further one begins.
pub(super) const RESTORING_MAX: usize = 32;
pub(super) const RESTORING_BYTES_MAX: u64 = 16 << 20;

/// What a [restore](crate::fleet::Fleet::restore) or a [recovery](crate::fleet::Fleet::recover) has done.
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
    /// Those of them that this cluster has kept since it took the backup. They have their later commands, and not the state in the file.
    pub live: u64,
    /// Groups that have no surviving replica. [Abandon](crate::fleet::Fleet::abandon) them, and
    /// [restore](crate::fleet::Fleet::restore_only) them from a backup.
    pub lost: Vec<GroupId>,
    /// Groups that an interrupted restore or recovery has left without a state. [Restore](crate::fleet::Fleet::restore)
    /// the file of that attempt.
    pub stateless: Vec<GroupId>,
    /// Groups that the file lacks, because it is a [partial backup](crate::fleet::Fleet::partial_backup). Restore them
    /// from another one.
    pub missing: Vec<GroupId>,
    /// Recovered groups that may lack entries of a survivor, because of damage, or because an entry cannot be applied.
    pub truncated: Vec<GroupId>,
    /// Groups that lost their quorum during their [removal](crate::fleet::Fleet::remove), and are not recovered.
    /// [Abandon](crate::fleet::Fleet::abandon) them.
    pub sealed: Vec<GroupId>,
    /// Whether the cluster has kept its own replicated metadata, such as access tokens, in place of the other one in the file.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub kept_metadata: bool,
}

impl Restored {
    /// The result for one group that the operator has named. It is an error if the group does not have the state in the file.
    #[doc(hidden)]
    pub fn of_chosen(self, group: GroupId) -> Result<Self, BackupError> {
        if self.live == 0 {
            return Ok(self);
        }
        let cause = "it exists, and a restore overwrites no state by itself. To look at its older state, restore it under another id \
                     (--as ID). To go back to that state, take a backup, and replace the group (--replace)";
        Err(BackupError::NotRestored { what: format!("group {group}"), cause: cause.to_owned() })
    }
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

/// As [`quorate_node::recovery::recover`](crate::recovery::recover), for a stopped node of a fleet whose cluster has lost its quorum. Blocks.
///
/// The node keeps its replicas, and saves those that its catalog does not list
/// (`docs/reference/groups.md#late-survivors`). Start it, let the other survivors [`rejoin`](crate::fleet::rejoin) with
/// theirs, let new nodes join, and call [`Fleet::recover`](crate::fleet::Fleet::recover). While the node is the only
/// member, a further call returns the same result.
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

/// Creates the groups of a file.
pub(crate) struct Restorer {
    client: TimedClient,
    queries: Queries,
    groups: GroupAdmin,
    recovery: Recovery,
    superseded: SupersededReplicas,
    backups: Backups,
}

impl Restorer {
    pub(crate) fn new(client: &TimedClient) -> Self {
        Self {
            client: client.clone(),
            queries: Queries::new(client),
            groups: GroupAdmin::new(client),
            recovery: Recovery::new(client),
            superseded: SupersededReplicas::new(client),
            backups: Backups::new(client),
        }
    }

    /// Saves the groups that have lost their quorum in a new file, and replaces them from that file.
    pub(crate) async fn recover(&self, file: PathBuf) -> Result<Restored, BackupError> {
        SavedGroups::refuse_existing(file.clone()).await?;
        store(self.backups.salvage().await?, file.clone(), BackupFile::finish).await?;
        self.restore(file, &RestoreOptions::default()).await
    }

    /// Restores the chosen groups, or else all groups and the replicated metadata.
    pub(crate) async fn restore(
        &self,
        file: PathBuf,
        options: &RestoreOptions,
    ) -> Result<Restored, BackupError> {
        options.check()?;
        let saved = SavedGroups::open(file).await?;
        let origin = saved.origin;
        let metadata = saved.metadata.clone();

        self.client.read_catalog().await.map_err(|error| not_restored("the backup".to_owned(), &error))?;
        let listed = self.client.list_groups(0.., usize::MAX);
        let existing = &BTreeMap::from_iter(listed.iter().map(|group| (group.id, group.generation)));
        let restore = |group: SavedGroup, EncodedState(state)| async move {
            let Some((group, how)) = options.for_group(group, existing) else {
                return Ok(Restored::default());
            };
            let note = if origin.is_stale { ", of which the file may hold the only copy now," } else { "" };
            let what = format!("group {}{note}", group.id);
            let id = group.id;
            let restored = self.restore_group(origin, group, state, how).await;
            let restored = restored.map_err(|error| not_restored(what, &error))?;
            if options.only.is_some() { restored.of_chosen(id) } else { Ok(restored) }
        };
        let mut restored = saved.restore_each(existing, restore).await?;

        if !metadata.is_empty() && options.only.is_none() {
            let is_set = self.restore_metadata(metadata).await;
            let is_set =
                is_set.map_err(|error| not_restored("the replicated metadata".to_owned(), &error))?;
            restored.kept_metadata = !is_set;
        }
        Ok(restored)
    }

    /// Sets the replicated metadata, unless the cluster has another one. Returns whether it has this one now.
    pub(crate) async fn restore_metadata(&self, bytes: Bytes) -> Result<bool, GroupError> {
        self.client.read_catalog().await?;
        let metadata = self.client.node.metadata();
        let is_set = match metadata.bytes.is_empty() {
            true => {
                self.client.node.set_metadata(metadata.revision, bytes).await.map_err(GroupError::Catalog)?
            }
            false => metadata.bytes == bytes,
        };
        // These may be the first access tokens. Without a time limit, the wait cannot fail.
        _ = self.client.node.enforce_metadata(std::time::Duration::MAX).await;
        Ok(is_set)
    }

    pub(crate) async fn restore_group(
        &self,
        origin: Origin,
        saved: SavedGroup,
        state: StateBytes,
        how: GroupRestore,
    ) -> Result<Restored, GroupError> {
        // A recovery continues the group that it was taken from, and so keeps its source.
        let parts =
            [origin.cluster_id.0 as u64, origin.catalog_index, saved.id, saved.generation, saved.index];
        let source = (!origin.is_stale).then(|| parts.into_iter().fold(2, mix));
        self.restore_from(origin, source, saved, state, how).await
    }

    /// `source` identifies the saved state. The group keeps it, so that a repetition can be told from another backup.
    pub(super) async fn restore_from(
        &self,
        origin: Origin,
        source: Option<u64>,
        saved: SavedGroup,
        state: StateBytes,
        how: GroupRestore,
    ) -> Result<Restored, GroupError> {
        let id = saved.id;
        // A group that was restored from this file before has used the indexes after the fixed gap.
        let index = saved.index.saturating_add(self.client.setup.host.random() % GAP_RANDOM);
        self.client.read_catalog().await?;
        self.check_hold(how)?;

        let extras_bytes = saved.extras_bytes.map_or(0, usize::from);
        let new = SeededGroup {
            id,
            placement: saved.placement.clone(),
            state: SavedState { index, extras_bytes, bytes: state },
            source,
            holds_timers: how.holds_timers,
        };

        let Some(old) = self.existing_group(id) else { return self.create(origin, None, new).await };
        let plan = &old.plan;
        if how.replaces == Some(plan.generation) && !self.is_stateless(id, plan).await {
            return self.replace(origin, old.plan, new).await;
        }

        let truncated =
            match self.verdict(origin, &saved, plan).await.map_err(|cause| GroupError::Invalid { cause })? {
                RestoreVerdict::Keep => return self.keep(origin, source, &saved, plan).await,
                RestoreVerdict::Replace => Vec::new(),
                RestoreVerdict::Truncate => vec![id],
            };
        // This node may have been recovered a moment ago. It has examined its own replicas, and need not save them.
        if self.client.setup.is_returning {
            self.superseded.pass_barrier().await?;
            self.superseded.end_keeping().await;
        }
        Ok(Restored { truncated, ..self.create(origin, Some(old), new).await? })
    }

    /// Leaves a group its state, and completes the move of an interrupted restore.
    async fn keep(
        &self,
        origin: Origin,
        source: Option<u64>,
        saved: &SavedGroup,
        plan: &GroupPlan,
    ) -> Result<Restored, GroupError> {
        if is_unfinished(plan) {
            let placement = adapt(saved.id, &plan.placement, &self.candidates().await);
            self.groups.place(saved.id, placement).await?;
        }
        let is_live = match source {
            Some(source) => !self.is_from_source(origin, source, saved, plan).await?,
            None => false,
        };
        Ok(Restored { existing: 1, live: is_live.into(), ..Restored::default() })
    }

    /// Overwrites a group that runs. It stays on its nodes: those of the backup may have failed since.
    async fn replace(
        &self,
        origin: Origin,
        plan: Arc<GroupPlan>,
        mut new: SeededGroup,
    ) -> Result<Restored, GroupError> {
        // The clients of the old group have seen its indexes, as revisions and as positions in its feed.
        new.state.index = new.state.index.max(self.last_index_if_healthy(new.id).await?);
        new.placement = plan.placement.clone();
        self.create(origin, Some(ReplacedGroup { plan, unasked: BTreeSet::new(), is_live: true }), new).await
    }

    /// Creates a group as close to its placement as the members of this cluster allow.
    async fn create(
        &self,
        origin: Origin,
        old: Option<ReplacedGroup>,
        new: SeededGroup,
    ) -> Result<Restored, GroupError> {
        // Only now, or a file that is refused would set the time.
        self.client.preparer.continue_time(origin.time_and_date).await?;
        let placement = self.placement_for(new.id, &new.placement).await;
        let shrunk = u64::from(placement.voters.len() < new.placement.voters.len());

        self.groups.create_in_place_of(old, SeededGroup { placement, ..new }).await?;
        Ok(Restored { created: 1, shrunk, ..Restored::default() })
    }

    /// The group that has this id now. A recovery cannot ask those of its nodes whose directory no member has.
    fn existing_group(&self, id: GroupId) -> Option<ReplacedGroup> {
        let plan = self.client.catalog.plan(id)?;
        let nodes = plan.replica_ids.iter().map(|replica_id| replica_id.node);
        let unasked = nodes.filter(|node| self.client.hosting_node(*node).is_none()).collect();
        Some(ReplacedGroup { plan, unasked, is_live: false })
    }

    /// A member of release 0.1.5 would ignore the hold, and fire the timers when it leads.
    fn check_hold(&self, how: GroupRestore) -> Result<(), GroupError> {
        if how.holds_timers && self.client.inner().local.state().cluster_version() < ClusterVersion::V6 {
            let cause = "timers can be held only from cluster version 6 on; complete the upgrade of this cluster first";
            return Err(GroupError::Invalid { cause: cause.to_owned() });
        }
        Ok(())
    }

    /// Whether an interrupted restore is known to have left a group without a state.
    async fn is_stateless(&self, group: GroupId, plan: &GroupPlan) -> bool {
        is_unfinished(plan) && self.recovery.has_no_state(group, plan).await == Ok(true)
    }

    /// The last log index of a group that is to be replaced. Fails unless each replica runs and has space: the new group begins with one
    /// voter, and gets its others only together.
    async fn last_index_if_healthy(&self, group: GroupId) -> Result<u64, GroupError> {
        // A member of 0.1.5 cannot tell whether it has space.
        if self.client.inner().local.state().cluster_version() < ClusterVersion::V6 {
            let cause = "a group can be replaced only from cluster version 6 on; complete the upgrade of this cluster first";
            return Err(GroupError::Invalid { cause: cause.to_owned() });
        }

        let refusal = |node: NodeId, cause: String| GroupError::Invalid {
            cause: format!(
                "the group to replace is not healthy on node {node} ({cause}), and is unchanged. Repair that, or move the group to other \
                 nodes. If it cannot be saved, use `group remove --abandon`, and restore it then"
            ),
        };

        let mut last_index = 0;
        for (node, replica) in Surveys::new(&self.client).survey_group(group).await?.replicas {
            let status = replica.map_err(|cause| refusal(node, cause))?;
            match status.illness {
                None | Some(HealthProblem::OverQuota) => {}
                Some(problem) => return Err(refusal(node, problem.to_string())),
            }
            if !self.queries.has_space_on(node).await.map_err(|error| refusal(node, error.to_string()))? {
                return Err(refusal(node, "its disk is full".to_owned()));
            }
            last_index = last_index.max(status.last_index.unwrap_or(0));
        }
        Ok(last_index)
    }

    /// Adapts a placement to the members of this cluster.
    async fn placement_for(&self, group: GroupId, wanted: &Placement) -> Placement {
        let mut candidates = self.candidates().await;
        if wanted.copies.is_some() {
            let drained = &self.client.catalog.lock().plans.balancing.drained;
            candidates.avoid(drained, wanted.voters.len());
        }
        adapt(group, wanted, &candidates)
    }

    /// Whether a group was restored from the saved state. If not, it is a live group of the cluster that took the backup.
    ///
    /// Refuses to take a group from another backup for the saved one. After a rehearsal with Monday's backup, a restore of Tuesday's
    /// would otherwise succeed, and leave Monday's data.
    async fn is_from_source(
        &self,
        origin: Origin,
        source: u64,
        saved: &SavedGroup,
        plan: &GroupPlan,
    ) -> Result<bool, GroupError> {
        let is_ours = self.client.node.cluster_id() == Some(origin.cluster_id);
        if is_ours && (plan.generation == saved.generation || !plan.is_seeded) {
            return Ok(false);
        }

        let cause = match self.extras_of(saved.id).await?.source {
            Some(found) if found == source => return Ok(true),
            // The application or a recovery has created the group after this cluster took the backup.
            None if is_ours => return Ok(false),
            Some(_) => "it exists, and is not from this backup with these groups",
            None => {
                "it exists, and is not from this backup, or an old release has restored it without noting its source"
            }
        };
        Err(GroupError::Invalid {
            cause: format!(
                "{cause}; use a new cluster, or name the group and add --replace. To keep it, restore only the other groups"
            ),
        })
    }

    /// Fetches the whole state of a group, because no query returns only its extras.
    async fn extras_of(&self, group: GroupId) -> Result<GroupExtras, GroupError> {
        let plan = self.client.catalog.plan(group).ok_or(GroupError::NotFound { group })?;
        let mut cause = "it has no replica".to_owned();
        for node in self.client.hosts(&plan) {
            match self.queries.state_on(node, group, plan.generation).await {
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
        let known = self.client.inner().local.state().members();
        let timeout = self.client.setup.options.election_timeout_max;
        let members = known.membership.nodes().map(|(node, _)| (*node, known.settings.of(*node)));
        let members = members
            .filter(|(_, attributes)| !attributes.log_only)
            .map(|(node, attributes)| (node, attributes.zone));

        // Without a response, the next change of the catalog fails anyway.
        let fetched = self
            .client
            .node
            .with_timeout(self.client.timeout)
            .fetch_members()
            .await
            .map_or_else(|_| Vec::new(), |fetched| fetched.members);
        let silent = fetched.iter().filter(|it| {
            !it.leader && it.last_contact_ms.is_none_or(|ms| u128::from(ms) >= timeout.as_millis())
        });
        Candidates { members: members.collect(), silent: silent.map(|it| it.id).collect() }
    }

    /// What to do with the group that has the id of a saved one. It is an error if it is neither replaced nor the same.
    async fn verdict(
        &self,
        origin: Origin,
        saved: &SavedGroup,
        plan: &GroupPlan,
    ) -> Result<RestoreVerdict, String> {
        let id = saved.id;
        let is_ours = self.client.node.cluster_id() == Some(origin.cluster_id);
        if origin.is_stale && is_ours && plan.generation == saved.generation {
            return self.recovery.compare_survivors(saved, plan).await;
        }
        // The node that was to create it may have crashed before it had stored the state.
        if is_unfinished(plan) {
            return match self.recovery.has_no_state(id, plan).await {
                Ok(true) => Ok(RestoreVerdict::Replace),
                Ok(false) => Ok(RestoreVerdict::Keep),
                // The group may have reached its placement while its replicas were asked. Its first replica is deleted then, and cannot report.
                Err(_) if self.has_finished(id, plan).await => Ok(RestoreVerdict::Keep),
                Err(cause) => Err(cause),
            };
        }

        if plan.is_seeded || is_ours && !origin.is_stale {
            return Ok(RestoreVerdict::Keep);
        }
        if is_ours {
            return Err(format!(
                "an empty group {id} was created after its recovery began; remove it, and restore the file again"
            ));
        }
        Err(format!(
            "this cluster has a group {id} of its own; name it and add --replace or --as, or restore into a new cluster"
        ))
    }

    /// Whether the group of this unfinished plan is known to have reached a placement since.
    async fn has_finished(&self, group: GroupId, plan: &GroupPlan) -> bool {
        if self.client.read_catalog().await.is_err() {
            return false;
        }
        self.client
            .catalog
            .plan(group)
            .is_some_and(|now| now.generation == plan.generation && !is_unfinished(&now))
    }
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
    pub async fn open(location: impl Into<BackupLocation>) -> Result<Self, BackupError> {
        let location = location.into();
        blocking(move || {
            let (path, file) = (location.name(), location.open()?);
            let Verified {
                end: BackupTrailer { groups, lost, sealed, stateless, truncated }, missing, ..
            } = verify(path, file.clone())?;
            let (decoder, head, metadata) = Decoder::open(path, file.clone())?;
            let decoders = [decoder, Decoder::open(path, file)?.0];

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
        existing: &BTreeMap<GroupId, u64>,
        restore: impl Fn(SavedGroup, EncodedState) -> F,
    ) -> Result<Restored, E> {
        let [first, second] = self.decoders;
        let mut total = self.named;
        if !existing.is_empty() {
            total = Self::restore_chosen(first, |id| existing.contains_key(id), &restore, total).await?;
        }
        Self::restore_chosen(second, |id| !existing.contains_key(id), &restore, total).await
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
                total.live = total.live.saturating_add(one.live);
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
    let mut groups = Vec::new();
    let mut bytes = 0_u64;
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
