//! Automatic placement: the calls and settings for groups that have a number of copies instead of nodes.
//!
//! The [`planner`] decides, and the [`task`] on the leader of the catalog stores its decisions. They are ordinary moves from there on.

pub(crate) mod observations;
pub(crate) mod planner;
pub(crate) mod space;
mod task;
mod voters;

use std::collections::BTreeMap;
use std::ops::RangeFrom;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use self::planner::{Availability, Planner, Topology};
use crate::api::error::NotAccepted;
use crate::api::member::NodeId;
use crate::api::status::Members;
use crate::fleet::Fleet;
use crate::fleet::client::RetryBudget;
use crate::fleet::model::catalog::locations::may_be_hidden;
use crate::fleet::model::catalog::{CatalogCommand, GROUPS_MAX, too_many_groups};
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::{Balancing, BalancingChange, GroupId, ListedGroup, Placement};
use crate::leadership::eligibility::HealthCondition;
use crate::state::application::state_machine::StateMachine;

/// Groups in one entry of the catalog, and the bytes that the largest placement takes there.
const BATCH_GROUPS: usize = 1024;
const PLACEMENT_BYTES: usize = 512;

/// Maximum time for which the placement of a group counts before that group is created.
const CHOSEN_MAX: Duration = Duration::from_secs(60);

impl<S: StateMachine> Fleet<S> {
    /// Creates empty groups, about a thousand with each entry of the catalog. Groups that exist stay as they are.
    ///
    /// # Errors
    ///
    /// As for [`create`](Self::create). After any error, some of the groups may exist: call this again. The timeout holds for each entry.
    pub async fn create_many(
        &self,
        ids: impl IntoIterator<Item = GroupId>,
        placement: Placement,
    ) -> Result<(), GroupError> {
        let mut ids = Vec::from_iter(ids.into_iter().take(GROUPS_MAX + 1));
        if ids.len() > GROUPS_MAX {
            return Err(too_many_groups());
        }
        self.read_catalog().await?;
        ids.retain(|id| self.catalog().plan(*id).is_none());
        for ids in ids.chunks(self.batch_size()) {
            let mut budget = self.client.retry_budget(self.timeout);
            let groups = self.resolve_all(ids, &placement, &budget).await?;
            let Some(&(first, ref placement)) = groups.first() else { break };
            self.check(placement, &budget).await?;
            let revision = self.client.change(&CatalogCommand::CreateMany { groups }, &budget).await?;
            self.client.until((first, revision), &mut budget, |_| Some(())).await;
        }
        Ok(())
    }

    /// Up to `count` groups in ascending order, as far as this node knows.
    pub fn list_groups(&self, ids: RangeFrom<GroupId>, count: usize) -> Vec<ListedGroup> {
        let copy = self.catalog().lock();
        let listed = copy.plans.groups.range(ids).take(count).map(|(&id, plan)| ListedGroup {
            id,
            placement: plan.placement.clone(),
            is_moving: plan.is_moving,
            nodes: plan.replica_ids.iter().map(|replica_id| replica_id.node).collect(),
        });
        listed.collect()
    }

    /// The settings of automatic placement. This node's catalog then has all changes from before this call.
    ///
    /// # Errors
    ///
    /// [`GroupError::Catalog`] if the cluster has no quorum.
    pub async fn fetch_balancing(&self) -> Result<Balancing, GroupError> {
        self.read_catalog().await.map(|()| self.balancing())
    }

    /// Changes a setting of automatic placement for the cluster. Does not wait for the moves that follow.
    ///
    /// # Errors
    ///
    /// [`GroupError::Invalid`] for a limit of 0, or the drain of a node that is no member.
    pub async fn change_balancing(&self, change: BalancingChange) -> Result<(), GroupError> {
        let budget = self.client.retry_budget(self.timeout);
        match change {
            BalancingChange::MovesMax(0) => {
                let cause = "the limit of moves is at least 1; pause the balancing instead".to_owned();
                return Err(GroupError::Invalid { cause });
            }
            BalancingChange::Drain(node) => self.check(&Placement::voters([node]), &budget).await?,
            _ => self.client.refresh(&budget).await?,
        }
        self.client.change(&CatalogCommand::Configure(change), &budget).await.map(drop)
    }

    /// Chooses the nodes of a placement that has only a number of copies. Returns any other one as it is.
    pub(crate) async fn resolve(
        &self,
        id: GroupId,
        placement: Placement,
        budget: &RetryBudget,
    ) -> Result<Placement, GroupError> {
        Ok(self.resolve_all(&[id], &placement, budget).await?.pop().map_or(placement, |(_, chosen)| chosen))
    }

    pub(crate) async fn resolve_all(
        &self,
        ids: &[GroupId],
        placement: &Placement,
        budget: &RetryBudget,
    ) -> Result<Vec<(GroupId, Placement)>, GroupError> {
        let Some(copies) = placement.copies.filter(|copies| *placement == Placement::copies(*copies)) else {
            return Ok(ids.iter().map(|id| (*id, placement.clone())).collect());
        };
        self.client.refresh(budget).await?;
        let members = self.inner().fetch_members(budget.left()).await;
        let no_leader = |_| GroupError::Catalog(NotAccepted::NoLeader { waited: self.timeout }.into());
        let members = members.map_err(no_leader)?;
        let (mut topology, within) =
            (self.topology(&members), self.client.setup.options.election_timeout_min);
        // Sick and leaving nodes tend to have the fewest replicas, and would get all new groups. Only the leader knows them.
        if let Ok(Ok(nodes)) = timeout(within, self.untyped().availability_on(members.from)).await {
            topology.nodes = nodes;
        }
        let (mut copy, now) = (self.catalog().lock(), Instant::now());
        let (mut shares, deadline) = (copy.shares.clone(), now + budget.left().min(CHOSEN_MAX));
        copy.chosen.retain(|_, (_, deadline)| now < *deadline);
        copy.chosen.values().for_each(|(placement, _)| shares.add(placement, 1));
        drop(copy);
        let mut planner = Planner::new(shares, &topology);
        let chosen = ids.iter().map(|&id| {
            if let Some(plan) = self.catalog().plan(id) {
                return Some((id, planner.place(id, &plan.placement, copies)?));
            }
            let new = planner.place(id, placement, copies)?;
            self.catalog().lock().chosen.insert(id, (new.clone(), deadline));
            Some((id, new))
        });
        chosen.collect::<Option<_>>().ok_or_else(|| GroupError::Invalid {
            cause: format!("{copies} copies need as many members that are not drained; let more nodes join"),
        })
    }

    /// The members in a list of the leader, without the [`observations`] of the balancer. Only on the leader, this covers their disks.
    fn topology(&self, members: &Members) -> Topology {
        let (local, drained) = (&self.inner().local, self.balancing().drained);
        let (known, timeout) = (local.state().members(), self.client.setup.options.election_timeout_max);
        let mut topology = Topology::default();
        for member in &members.members {
            let responds = member.id == members.from
                || member.last_contact_ms.is_some_and(|ms| Duration::from_millis(ms) < timeout);
            let is_leaving = drained.contains(&member.id) || local.fleet().is_draining(member.id);
            let conditions = self.inner().eligibility.conditions_of(member.id);
            let hangs = !conditions.stores() || conditions.has(HealthCondition::StateHangs);
            let responds = responds && !self.inner().links.is_broken(member.id);
            let lacks_memory = conditions.has(HealthCondition::MemoryFull)
                || member.id == local.id() && self.inner().space.memory.is_full();
            let is_full = conditions.has(HealthCondition::DiskFull) || lacks_memory;
            let availability = match (responds && !hangs, is_leaving) {
                (true, false) if is_full => Availability::Full,
                (true, false) => Availability::Up,
                (false, false) => Availability::Silent,
                (true, true) => Availability::Draining,
                (false, true) => Availability::Gone,
            };
            topology.nodes.insert(member.id, availability);
            topology.zones.insert(member.id, known.settings.of(member.id).zone);
            topology.may_be_hidden.extend(may_be_hidden(&known, member.id).then_some(member.id));
        }
        topology
    }

    fn balancing(&self) -> Balancing {
        self.catalog().lock().plans.balancing.clone()
    }

    fn batch_size(&self) -> usize {
        (self.client.limits.command_bytes / PLACEMENT_BYTES).clamp(1, BATCH_GROUPS)
    }
}

impl Fleet<()> {
    /// On the leader of the catalog: whether each member should take a new group.
    pub(crate) fn availability(&self) -> BTreeMap<NodeId, Availability> {
        let mut nodes = self.topology(&self.node().members()).nodes;
        for node in &self.catalog().lock().without_room {
            nodes.entry(*node).and_modify(|known| *known = Availability::Full.max(*known));
        }
        nodes
    }
}

impl Balancing {
    pub(crate) fn apply(&mut self, change: BalancingChange) {
        match change {
            BalancingChange::Paused(is_paused) => self.is_paused = is_paused,
            BalancingChange::MovesMax(moves) => self.moves_max = moves,
            BalancingChange::AbsenceMax(time) => self.absence_max = time,
            BalancingChange::Drain(node) => _ = self.drained.insert(node),
            BalancingChange::Undrain(node) => _ = self.drained.remove(&node),
        }
    }
}
