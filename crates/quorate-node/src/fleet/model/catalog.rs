//! The catalog: which groups exist, and where they should be. It is the state of the main group.
//!
//! It has a [`GroupPlan`] for each group. The driver of each node creates and deletes its replicas to match
//! (`fleet/runtime/driver/reconcile.rs`), and the leader of each group changes its membership to match
//! (`fleet/runtime/replica/moves.rs`). Commands and snapshots are JSON, so the names of their fields are part of the
//! stored format.
//!
//! Nodes create and delete replicas only as the catalog says, and never because of a message. So a late message cannot bring a deleted
//! replica back without its vote.

pub(crate) mod locations;
pub(crate) mod placements;
pub(crate) mod shares;
pub(crate) mod tolerance;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, OnceLock};
use std::task::Waker;

use quorate::rt::nonpoison::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;

use self::shares::Shares;
use super::entry::{GroupMembership, Label, ReplicaId};
use super::error::GroupError;
use super::types::{GroupId, Placement};
use crate::api::member::NodeId;
use crate::fleet::model::types::{Balancing, BalancingChange};
use crate::state::application::command::Format;
use crate::state::application::serde_snapshot::unreadable_state;
use crate::state::application::state_machine::{Snapshot, StateMachine};

/// Maximum groups in a cluster. Each node holds the plans of all.
pub(crate) const GROUPS_MAX: usize = 1_000_000;

/// The newest version of the catalog. Version 2 adds the commands from [`CatalogCommand::Renew`] on, and [`Placement::copies()`]. It is
/// written only after the first of these.
pub(crate) const VERSION: u32 = 2;

/// The first line of a snapshot of the catalog, in versions 1 and 2.
const SNAPSHOT_HEADS: [&[u8]; 2] = [b"quorate catalog 1\n", b"quorate catalog 2\n"];

/// This node's copy of the catalog.
#[derive(Debug, Default)]
pub(crate) struct Catalog(Mutex<CatalogView>);

#[derive(Debug, Default)]
pub(crate) struct CatalogView {
    pub(crate) plans: Plans,
    pub(crate) shares: Shares,
    /// The placements that this node has chosen for groups that it is creating, with the deadlines of those calls. They count like the
    /// shares, or concurrent creations would all choose the same nodes. They are here because one lock must cover both.
    pub(crate) chosen: BTreeMap<GroupId, (Placement, Instant)>,
    /// On the leader: the members that should take no further replicas, by the balancer's last survey of their disks.
    pub(crate) without_room: BTreeSet<NodeId>,
    /// Since when the balancer of this node has missed each silent member. It is outdated once another node leads.
    pub(crate) silent_since: BTreeMap<NodeId, Instant>,
    /// The groups that changed since the driver looked. `None` if any may have.
    pub(crate) changed: Option<BTreeSet<GroupId>>,
    /// Woken at the next change.
    pub(crate) driver: Option<Waker>,
}

/// The replicated part of the catalog.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Plans {
    /// The log index of the last command, even if it changed no plan, or that of a later restore or recovery.
    /// This and all other indexes in the catalog, also those in replica ids, include the `offset` of their time.
    pub(crate) revision: u64,
    /// The index at which the catalog was restored or recovered. A replica with an older id may have existed before, and be lost.
    pub(crate) restored: u64,
    pub(crate) groups: BTreeMap<GroupId, Arc<GroupPlan>>,
    /// The groups in all batches so far. A node knows its replicas by the index of their placement, so each group of a batch takes an
    /// index of its own, as if it had its own entry.
    #[serde(default, skip_serializing_if = "is_default")]
    offset: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) balancing: Balancing,
    /// The index of the last automatic moves, or change of their settings.
    #[serde(default, skip_serializing_if = "is_default")]
    balanced: u64,
    /// The digests of the imports that are complete.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) imports: BTreeSet<u64>,
    /// The number of voters that the catalog should regain, or 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) voters_wanted: usize,
    /// Whether a change of version 2 was applied. The header of a snapshot tells it.
    #[serde(skip)]
    pub(crate) is_version_2: bool,
    /// Counts the moves that have ended, for the history. Not replicated.
    #[serde(skip)]
    pub(crate) moves_ended: u64,
}

/// One group in the catalog.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct GroupPlan {
    /// The log index of its creation.
    pub(crate) generation: u64,
    /// The log index of its placement.
    pub(crate) revision: u64,
    pub(crate) placement: Placement,
    /// The replicas of the placement. During a move, also those that the group may still count on. If a node has several, the
    /// last one is that of the placement.
    #[serde(rename = "seats")]
    pub(crate) replica_ids: Vec<ReplicaId>,
    /// The membership before the first log entry.
    #[serde(rename = "founders")]
    pub(crate) initial_members: GroupMembership,
    /// Whether the group starts from a snapshot (its seed), which the caller of `create_from` gives to the only initial voter.
    pub(crate) is_seeded: bool,
    pub(crate) is_moving: bool,
    /// The revision of the last placement by a caller, if the fleet has moved the group since. That caller may still wait for it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) requested: Option<u64>,
    /// The revision at which the move of a group with a number of copies began. Each redirection has a later one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) move_began: Option<u64>,
    /// The entries that its replicas [skip](crate::fleet::operations::skip).
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) skipped: Vec<u64>,
    /// Whether its leader proposes no wake entries, after a restore. From cluster version 6.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) holds_timers: bool,
    /// See [`Self::before_move`]. Snapshots do not store it.
    #[serde(skip)]
    before_move: Option<Box<GroupMembership>>,
    /// Not replicated.
    #[serde(skip)]
    pub(crate) leader: Arc<LeaderHint>,
    /// Whether its state has a clock, once this node has asked the application. Not replicated.
    #[serde(skip)]
    pub(crate) has_clock: OnceLock<bool>,
}

/// What this node knows about the leader of a group.
#[derive(Debug, Default)]
pub(crate) struct LeaderHint {
    /// Its node; 0 for none.
    node: AtomicU64,
    /// Wakes the callers that wait for their next attempt, when the local replica learns of a new leader.
    pub(crate) elected: Notify,
}

/// A command for the catalog. The result is the revision of the plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CatalogCommand {
    Create {
        group: GroupId,
        placement: Placement,
        seeded_on: Option<NodeId>,
        #[serde(default, skip_serializing_if = "is_default")]
        holds_timers: bool,
    },
    /// Names no generation or revision: of two concurrent placements, the later one in the log wins.
    Place {
        group: GroupId,
        placement: Placement,
    },
    /// The group has committed the placement of this revision.
    Settle {
        group: GroupId,
        revision: u64,
    },
    Remove {
        group: GroupId,
        generation: u64,
    },
    /// This replica is damaged. The group moves to a replica with a new id on the same node.
    Renew {
        group: GroupId,
        node: NodeId,
        since: u64,
    },
    /// Removes one generation of a group, and creates the next from a state. In two changes, a crash between them would leave a
    /// cluster that looks healthy and lacks the group.
    Replace {
        group: GroupId,
        generation: u64,
        placement: Placement,
        seeded_on: NodeId,
        /// The nodes of the old generation that were not asked for their logs. The leader refuses the change if one has joined since.
        /// It checks that before it proposes the command (`catalog/placements.rs`); `apply` ignores this field.
        unasked: BTreeSet<NodeId>,
        #[serde(default, skip_serializing_if = "is_default")]
        holds_timers: bool,
    },
    /// Creates those of the groups that do not exist.
    CreateMany {
        groups: Vec<(GroupId, Placement)>,
    },
    /// Automatic moves, which were planned at the revision `basis`.
    Balance {
        basis: u64,
        moves: Vec<(GroupId, Placement)>,
    },
    Configure(BalancingChange),
    /// The import with this digest is complete.
    Imported(u64),
    /// Sets [`Plans::voters_wanted`].
    WantVoters(usize),
    Skip {
        group: GroupId,
        generation: u64,
        entry: u64,
    },
    /// Ends [`GroupPlan::holds_timers`].
    ReleaseTimers(Vec<GroupId>),
}

impl CatalogCommand {
    /// Changes no plan, since no group has this generation. Once it is applied, so is each change that the leader has accepted before.
    pub(crate) const BARRIER: Self = Self::Remove { group: 0, generation: 0 };

    /// The groups whose plans it may change.
    fn groups(&self) -> BTreeSet<GroupId> {
        match self {
            Self::Create { group, .. }
            | Self::Place { group, .. }
            | Self::Settle { group, .. }
            | Self::Remove { group, .. }
            | Self::Renew { group, .. }
            | Self::Skip { group, .. }
            | Self::Replace { group, .. } => [*group].into(),
            Self::CreateMany { groups } | Self::Balance { moves: groups, .. } => {
                groups.iter().map(|(group, _)| *group).collect()
            }
            Self::ReleaseTimers(groups) => groups.iter().copied().collect(),
            Self::Configure(_) | Self::Imported(_) | Self::WantVoters(_) => BTreeSet::new(),
        }
    }

    fn needs_version_2(&self) -> bool {
        match self {
            Self::Create { placement, .. } | Self::Place { placement, .. } => placement.copies.is_some(),
            Self::Settle { .. } | Self::Remove { .. } => false,
            _ => true,
        }
    }
}

impl Catalog {
    pub(crate) fn lock(&self) -> MutexGuard<'_, CatalogView> {
        self.0.lock()
    }

    pub(crate) fn plan(&self, group: GroupId) -> Option<Arc<GroupPlan>> {
        self.lock().plans.groups.get(&group).cloned()
    }

    /// Changes some groups, or with `None` any, and tells the driver.
    fn change<T>(&self, groups: Option<BTreeSet<GroupId>>, change: impl FnOnce(&mut Plans) -> T) -> T {
        let mut copy = self.lock();
        let CatalogView { plans, shares, chosen, .. } = &mut *copy;
        let mut count = |plans: &Plans, summand| {
            let named = groups.iter().flatten().filter_map(|group| plans.groups.get(group));
            named.for_each(|plan| shares.add(&plan.placement, summand));
        };
        count(plans, -1);
        let result = change(plans);
        count(plans, 1);
        match &groups {
            Some(groups) => groups.iter().for_each(|group| _ = chosen.remove(group)),
            None => *shares = Shares::of(plans),
        }
        match (groups, &mut copy.changed) {
            (Some(groups), Some(changed)) => changed.extend(groups),
            _ => copy.changed = None,
        }
        let driver = copy.driver.take();
        drop(copy);
        driver.into_iter().for_each(Waker::wake);
        result
    }
}

impl CatalogView {
    /// On the leader: for each silent member, the seconds until the balancer replaces its replicas.
    pub(crate) fn replacement_seconds(&self) -> BTreeMap<NodeId, u64> {
        let left = |since: &Instant| self.plans.balancing.absence_max.saturating_sub(since.elapsed());
        self.silent_since.iter().map(|(node, since)| (*node, left(since).as_secs())).collect()
    }
}

impl Plans {
    pub(crate) fn apply(&mut self, index: u64, change: CatalogCommand) -> Result<u64, GroupError> {
        self.is_version_2 |= change.needs_version_2();
        self.revision = index;
        match change {
            CatalogCommand::Create { group, .. } if self.groups.contains_key(&group) => {
                Err(GroupError::Exists { group })
            }
            CatalogCommand::Create { .. } if self.groups.len() >= GROUPS_MAX => Err(too_many_groups()),
            CatalogCommand::Create { group, placement, seeded_on, holds_timers } => {
                let plan = GroupPlan { holds_timers, ..GroupPlan::new(index, placement, seeded_on) };
                self.groups.insert(group, Arc::new(plan));
                Ok(index)
            }
            CatalogCommand::Place { group, placement } => {
                let plan = self.plan_mut(group)?;
                plan.requested = None;
                if plan.placement != placement {
                    plan.place(index, placement);
                }
                Ok(plan.revision)
            }
            CatalogCommand::Settle { group, revision } => {
                let is_ending = |plan: &Arc<GroupPlan>| plan.is_moving && plan.revision == revision;
                self.moves_ended += u64::from(self.groups.get(&group).is_some_and(is_ending));
                let plan = self.plan_mut(group)?;
                if plan.revision == revision {
                    (plan.is_moving, plan.before_move, plan.move_began) = (false, None, None);
                    let placed: Vec<_> =
                        plan.placement.nodes().filter_map(|node| plan.replica_id(node)).collect();
                    plan.replica_ids.retain(|replica_id| placed.contains(replica_id));
                }
                Ok(plan.revision)
            }
            CatalogCommand::Remove { group, generation } => {
                if self.groups.get(&group).is_some_and(|plan| plan.generation == generation) {
                    self.groups.remove(&group);
                }
                Ok(index)
            }
            CatalogCommand::Renew { group, node, since } => {
                let plan = self.plan_mut(group)?;
                if plan.is_placed(ReplicaId { node, since }) {
                    plan.revise(index);
                    plan.replica_ids.push(ReplicaId { node, since: index });
                }
                Ok(plan.revision)
            }
            CatalogCommand::Replace { group, generation, placement, seeded_on, holds_timers, .. } => {
                self.apply(index, CatalogCommand::Remove { group, generation })?;
                self.apply(
                    index,
                    CatalogCommand::Create { group, placement, seeded_on: Some(seeded_on), holds_timers },
                )
            }
            CatalogCommand::Skip { group, generation, entry } => {
                let plan = self.plan_mut(group).ok().filter(|plan| plan.generation == generation);
                plan.ok_or(GroupError::NotFound { group })?.skipped.push(entry);
                Ok(index)
            }
            CatalogCommand::ReleaseTimers(groups) => {
                for group in groups {
                    if let Ok(plan) = self.plan_mut(group) {
                        plan.holds_timers = false;
                    }
                }
                Ok(index)
            }
            CatalogCommand::CreateMany { groups } => self.create_many(groups),
            CatalogCommand::Imported(digest) => {
                self.imports.insert(digest);
                Ok(index)
            }
            CatalogCommand::WantVoters(count) => {
                self.voters_wanted = count;
                Ok(index)
            }
            CatalogCommand::Balance { basis, moves } => Ok(self.balance(basis, moves)),
            CatalogCommand::Configure(change) => {
                self.balancing.apply(change);
                self.balanced = index;
                Ok(index)
            }
        }
    }

    fn create_many(&mut self, groups: Vec<(GroupId, Placement)>) -> Result<u64, GroupError> {
        for (group, placement) in groups {
            if !self.groups.contains_key(&group) {
                let index = self.next_index();
                self.apply(
                    index,
                    CatalogCommand::Create { group, placement, seeded_on: None, holds_timers: false },
                )?;
            }
        }
        Ok(self.revision)
    }

    /// Ignores moves that were planned without a later change. Those of a former leader would otherwise add to the moves of its successor
    /// and exceed the limit, or overwrite a placement that an operator has just given.
    fn balance(&mut self, basis: u64, moves: Vec<(GroupId, Placement)>) -> u64 {
        if self.balancing.is_paused || self.balanced > basis {
            return self.revision;
        }
        self.balanced = self.revision;
        for (group, placement) in moves {
            let index = self.next_index();
            if let Some(plan) = self.plan_mut(group).ok().filter(|plan| plan.revision <= basis) {
                plan.requested.get_or_insert(plan.revision);
                plan.place(index, placement);
            }
        }
        self.revision
    }

    /// The index for the next group of a batch.
    fn next_index(&mut self) -> u64 {
        (self.offset, self.revision) = (self.offset.saturating_add(1), self.revision.saturating_add(1));
        self.revision
    }

    fn plan_mut(&mut self, group: GroupId) -> Result<&mut GroupPlan, GroupError> {
        self.groups.get_mut(&group).map(Arc::make_mut).ok_or(GroupError::NotFound { group })
    }
}

impl GroupPlan {
    pub(crate) fn new(index: u64, placement: Placement, seeded_on: Option<NodeId>) -> Self {
        let first = seeded_on.map_or_else(|| placement.clone(), |node| Placement::voters([node]));
        let replica_ids =
            |nodes: &BTreeSet<NodeId>| nodes.iter().map(|&node| ReplicaId { node, since: index }).collect();
        let mut plan = Self {
            generation: index,
            revision: index,
            replica_ids: first.nodes().map(|node| ReplicaId { node, since: index }).collect(),
            initial_members: GroupMembership {
                voters: vec![replica_ids(&first.voters)],
                learners: replica_ids(&first.learners),
                plan: index,
            },
            placement: first,
            is_seeded: seeded_on.is_some(),
            is_moving: false,
            requested: None,
            move_began: None,
            skipped: Vec::new(),
            holds_timers: false,
            before_move: None,
            leader: Arc::default(),
            has_clock: OnceLock::new(),
        };
        if plan.is_seeded {
            plan.place(index, placement);
        }
        plan
    }

    fn place(&mut self, index: u64, placement: Placement) {
        let began = if self.is_moving { self.move_began.unwrap_or(self.revision) } else { index };
        self.move_began = placement.copies.map(|_| began);
        self.revise(index);
        for node in placement.nodes() {
            if self.replica_id(node).is_none() {
                self.replica_ids.push(ReplicaId { node, since: index });
            }
        }
        self.placement = placement;
    }

    /// Starts a move, or changes the one in progress.
    fn revise(&mut self, index: u64) {
        if !self.is_moving {
            let (voters, learners) = (
                vec![self.replica_ids_of(&self.placement.voters)],
                self.replica_ids_of(&self.placement.learners),
            );
            self.before_move = Some(Box::new(GroupMembership { voters, learners, plan: self.revision }));
        }
        (self.revision, self.is_moving) = (index, true);
    }

    /// The members before the move in progress. If the move began before this node's snapshot, it knows only the initial ones.
    /// So nodes may differ in this value, and applying a change must not depend on it.
    pub(crate) fn before_move(&self) -> Option<&GroupMembership> {
        self.is_moving.then(|| self.before_move.as_deref().unwrap_or(&self.initial_members))
    }

    /// Whether the fleet may move the group.
    pub(crate) fn is_automatic(&self) -> bool {
        self.placement.copies.is_some()
    }

    /// Whether the move in progress has added this replica, also before a redirection.
    pub(crate) fn is_added(&self, replica_id: &ReplicaId) -> bool {
        self.is_moving
            && replica_id.since >= self.move_began.unwrap_or(self.revision)
            && !self.initial_members.voters.iter().any(|voters| voters.contains(replica_id))
    }

    pub(crate) fn replica_id(&self, node: NodeId) -> Option<ReplicaId> {
        self.replica_ids.iter().rfind(|replica_id| replica_id.node == node).copied()
    }

    /// Whether a replica belongs to the placement, and is not one that the group is leaving.
    pub(crate) fn is_placed(&self, replica_id: ReplicaId) -> bool {
        self.replica_id(replica_id.node) == Some(replica_id)
            && self.placement.nodes().any(|node| node == replica_id.node)
    }

    pub(crate) fn replica_ids_of(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<ReplicaId> {
        nodes.iter().filter_map(|&node| self.replica_id(node)).collect()
    }

    pub(crate) fn label(&self, group: GroupId, replica_id: ReplicaId) -> Label {
        Label {
            group,
            generation: self.generation,
            replica_id,
            initial_members: self.initial_members.clone(),
        }
    }

    /// The replica that this node last found to be the leader.
    pub(crate) fn last_leader(&self) -> Option<ReplicaId> {
        self.replica_id(self.leader.node.load(Ordering::Relaxed))
    }

    pub(crate) fn note_leader(&self, node: NodeId) {
        self.leader.node.store(node, Ordering::Relaxed);
    }
}

/// The state machine of the main group. It reports the command version of `S`, so that nodes know what the others can read.
pub(crate) struct CatalogMachine<S> {
    pub(crate) catalog: Arc<Catalog>,
    groups: PhantomData<fn() -> S>,
}

impl<S> Default for CatalogMachine<S> {
    fn default() -> Self {
        Self { catalog: Arc::default(), groups: PhantomData }
    }
}

impl<S: StateMachine> StateMachine for CatalogMachine<S> {
    type Command = CatalogCommand;
    type Response = Result<u64, GroupError>;

    /// In JSON, the commands of an application that is not a fleet fail to decode. Postcard might misread them as catalog commands.
    const FORMAT: Format = Format::Json;
    const COMMAND_VERSION: u32 = S::COMMAND_VERSION;
    const SCHEMA_VERSION: Option<u32> = S::SCHEMA_VERSION;

    fn schema_digest(version: u32) -> Option<u32> {
        S::schema_digest(version)
    }

    /// Command versions are those of `S`. Nodes report the catalog's own [`VERSION`] separately, in their status.
    fn command_version(_change: &CatalogCommand) -> u32 {
        0
    }

    fn apply(&mut self, index: u64, change: CatalogCommand) -> Self::Response {
        self.catalog
            .change(Some(change.groups()), |plans| plans.apply(index.saturating_add(plans.offset), change))
    }

    fn restored(&mut self, index: u64) {
        self.catalog.change(None, |plans| {
            plans.restored = index.saturating_add(plans.offset);
            plans.revision = plans.restored;
            // Other nodes may take these ids now.
            plans.balancing.drained.clear();
            plans.voters_wanted = 0;
        });
    }

    /// Moves and removals are how a full disk is emptied. A replacement adds no group, and its refusal would lose a group that is sealed
    /// already.
    fn frees_space(change: &CatalogCommand) -> bool {
        !matches!(change, CatalogCommand::Create { .. } | CatalogCommand::CreateMany { .. })
    }
}

impl<S: StateMachine> Snapshot for CatalogMachine<S> {
    type Frozen = Plans;

    const IS_CANONICAL: bool = true;
    const DIGEST_VERSION: u32 = 1;

    fn freeze(&self) -> Plans {
        self.catalog.lock().plans.clone()
    }

    fn write_snapshot(plans: Plans, out: &mut dyn Write) -> io::Result<()> {
        let [first, second] = SNAPSHOT_HEADS;
        out.write_all(if plans.is_version_2 { second } else { first })?;
        Ok(serde_json::to_writer(out, &plans)?)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> io::Result<Self> {
        let ([first, second], mut head) = (SNAPSHOT_HEADS, Vec::new());
        input.take(first.len() as u64).read_to_end(&mut head)?;
        if head != first && head != second {
            return Err(unreadable_state("it is no catalog of groups, or that of a later version"));
        }
        let read =
            Plans { is_version_2: head == second, ..serde_json::from_reader(io::BufReader::new(input))? };
        self.catalog.change(None, |plans| *plans = read);
        Ok(Self { catalog: self.catalog.clone(), groups: PhantomData })
    }
}

pub(crate) fn too_many_groups() -> GroupError {
    GroupError::Invalid { cause: format!("a cluster has at most {GROUPS_MAX} groups") }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(voters: [NodeId; 2]) -> CatalogCommand {
        CatalogCommand::Place { group: 7, placement: Placement::voters(voters) }
    }

    fn ids_after(plans: &mut Plans, index: u64, change: CatalogCommand) -> Vec<(NodeId, u64)> {
        plans.apply(index, change).unwrap();
        plans.groups[&7].replica_ids.iter().map(|replica_id| (replica_id.node, replica_id.since)).collect()
    }

    #[test]
    fn a_replica_id_stays_until_the_newest_placement_is_reached_and_is_never_reused() {
        let (plans, settle) =
            (&mut Plans::default(), |revision| CatalogCommand::Settle { group: 7, revision });
        let create = CatalogCommand::Create {
            group: 7,
            placement: Placement::voters([1, 2]),
            seeded_on: None,
            holds_timers: false,
        };
        assert_eq!(ids_after(plans, 10, create), [(1, 10), (2, 10)]);
        assert_eq!(ids_after(plans, 11, place([1, 3])), [(1, 10), (2, 10), (3, 11)]);
        assert_eq!(ids_after(plans, 12, place([2, 3])), [(1, 10), (2, 10), (3, 11)]);
        assert_eq!(ids_after(plans, 13, settle(11)), [(1, 10), (2, 10), (3, 11)]);
        assert_eq!(ids_after(plans, 14, settle(12)), [(2, 10), (3, 11)]);
        assert_eq!(plans.apply(15, place([2, 3])), Ok(12), "the same placement is no move");
        assert_eq!(ids_after(plans, 16, place([1, 2])), [(2, 10), (3, 11), (1, 16)]);
    }

    #[test]
    fn a_damaged_replica_is_renewed_once_and_stays_until_the_group_has_left_it() {
        let (plans, renew) =
            (&mut Plans::default(), |since| CatalogCommand::Renew { group: 7, node: 2, since });
        let create = CatalogCommand::Create {
            group: 7,
            placement: Placement::voters([1, 2]),
            seeded_on: None,
            holds_timers: false,
        };
        plans.apply(10, create).unwrap();
        assert_eq!(ids_after(plans, 11, renew(10)), [(1, 10), (2, 10), (2, 11)]);
        assert_eq!(ids_after(plans, 12, renew(10)), [(1, 10), (2, 10), (2, 11)]);
        assert_eq!(
            ids_after(plans, 13, CatalogCommand::Settle { group: 7, revision: 11 }),
            [(1, 10), (2, 11)]
        );
        plans.apply(14, place([1, 3])).unwrap();
        assert_eq!(ids_after(plans, 15, renew(11)), [(1, 10), (2, 11), (3, 14)], "it leaves anyway");
    }

    #[test]
    fn automatic_moves_yield_to_all_changes_since_they_were_planned() {
        let plans = &mut Plans::default();
        let balance = |basis| CatalogCommand::Balance { basis, moves: vec![(7, Placement::voters([3]))] };
        let create = CatalogCommand::CreateMany { groups: vec![(7, Placement::voters([1]))] };
        assert_eq!(ids_after(plans, 10, create), [(1, 11)]);
        let placed = ids_after(plans, 20, place([1, 2]));
        assert_eq!(ids_after(plans, 30, balance(19)), placed, "a caller has placed the group");
        assert_eq!(ids_after(plans, 40, balance(29)), placed, "other moves came first");
        plans.apply(50, CatalogCommand::Configure(BalancingChange::Drain(3))).unwrap();
        assert_eq!(ids_after(plans, 60, balance(49)), placed, "the settings have changed");
        assert_eq!(ids_after(plans, 70, balance(50)), [(1, 11), (2, 20), (3, 71)]);
    }

    #[test]
    fn a_late_removal_or_replacement_leaves_the_next_group_of_that_id() {
        let (plans, remove) = (&mut Plans::default(), || CatalogCommand::Remove { group: 7, generation: 10 });
        let create = || CatalogCommand::Create {
            group: 7,
            placement: Placement::voters([1]),
            seeded_on: None,
            holds_timers: false,
        };
        plans.apply(10, create()).unwrap();
        assert_eq!(plans.apply(11, create()), Err(GroupError::Exists { group: 7 }));
        plans.apply(12, remove()).unwrap();
        assert_eq!(plans.apply(13, place([1, 2])), Err(GroupError::NotFound { group: 7 }));
        plans.apply(14, create()).unwrap();
        assert_eq!(ids_after(plans, 15, remove()), [(1, 14)]);
        let replace = || CatalogCommand::Replace {
            group: 7,
            generation: 14,
            placement: Placement::voters([2]),
            seeded_on: 2,
            unasked: [].into(),
            holds_timers: false,
        };
        assert_eq!(ids_after(plans, 16, replace()), [(2, 16)]);
        assert_eq!(plans.apply(17, replace()), Err(GroupError::Exists { group: 7 }));
    }
}
