//! Automatic placement: the nodes of groups that have only a number of copies.
//!
//! The [`planner`] decides, and the [`task`] on the leader of the catalog stores its decisions. They are ordinary moves from there on.
//! [`Placer`] asks the same planner when a caller creates or places a group.

pub(crate) mod observations;
pub(crate) mod planner;
pub(crate) mod space;
pub(crate) mod task;
mod voters;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use self::planner::{Availability, Planner, Topology};
use super::queries::Queries;
use crate::api::error::NotAccepted;
use crate::api::member::NodeId;
use crate::api::status::Members;
use crate::cluster::health::HealthCondition;
use crate::fleet::client::FleetClient;
use crate::fleet::client::retry::RetryBudget;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::locations::may_be_hidden;
use crate::fleet::model::catalog::shares::Shares;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::{GroupId, Placement};
use crate::fleet::operations::queries::table::{self, FleetQuery, Query};

/// Maximum time for which the placement of a group counts before that group is created.
const CHOSEN_MAX: Duration = Duration::from_secs(60);

/// Chooses the nodes for a caller that asks for a number of copies.
pub(crate) struct Placer {
    client: TimedClient,
    queries: Queries,
}

impl Placer {
    pub(crate) fn new(client: &TimedClient) -> Self {
        Self { client: client.clone(), queries: Queries::new(client) }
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
        let topology = self.fetch_topology(budget).await?;

        let now = Instant::now();
        let deadline = now + budget.left().min(CHOSEN_MAX);
        let mut planner = Planner::new(self.shares_with_chosen(now), &topology);
        let too_few = || GroupError::Invalid {
            cause: format!("{copies} copies need as many members that are not drained; let more nodes join"),
        };

        let mut resolved = Vec::new();
        for &id in ids {
            let plan = self.client.catalog.plan(id);
            let current = plan.as_ref().map_or(placement, |plan| &plan.placement);
            let chosen = planner.place(id, current, copies).ok_or_else(too_few)?;
            if plan.is_none() {
                self.client.catalog.lock().chosen.insert(id, (chosen.clone(), deadline));
            }
            resolved.push((id, chosen));
        }
        Ok(resolved)
    }

    /// The members, as the leader of the catalog sees them. Brings this node's catalog up to date.
    async fn fetch_topology(&self, budget: &RetryBudget) -> Result<Topology, GroupError> {
        self.client.refresh(budget).await?;
        let members = self.client.inner().fetch_members(budget.left()).await;
        let no_leader = |_| GroupError::Catalog(NotAccepted::NoLeader { waited: self.client.timeout }.into());
        let members = members.map_err(no_leader)?;
        let mut topology = topology_of(&self.client, &members);

        // Sick and leaving nodes tend to have the fewest replicas, and would get all new groups. Only the leader knows them.
        let query = self.queries.query(members.from, table::Availability);
        if let Ok(Ok(nodes)) = timeout(self.client.setup.options.election_timeout_min, query).await {
            topology.nodes = nodes;
        }
        Ok(topology)
    }

    /// The shares of the nodes, including the groups that concurrent calls are about to create.
    fn shares_with_chosen(&self, now: Instant) -> Shares {
        let mut copy = self.client.catalog.lock();
        copy.chosen.retain(|_, (_, deadline)| now < *deadline);

        let mut shares = copy.shares.clone();
        for (placement, _) in copy.chosen.values() {
            shares.add(placement, 1);
        }
        shares
    }

    /// On the leader of the catalog: whether each member should take a new group.
    pub(crate) fn availability(&self) -> BTreeMap<NodeId, Availability> {
        let mut nodes = topology_of(&self.client, &self.client.node.members()).nodes;
        for node in &self.client.catalog.lock().without_room {
            nodes.entry(*node).and_modify(|known| *known = Availability::Full.max(*known));
        }
        nodes
    }
}

/// The members in a list of the leader, without the [`observations`] of the balancer. Only on the leader, this covers their disks.
fn topology_of(client: &FleetClient, members: &Members) -> Topology {
    let local = &client.inner().local;
    let drained = client.balancing().drained;
    let known = local.state().members();
    let timeout = client.setup.options.election_timeout_max;

    let mut topology = Topology::default();
    for member in &members.members {
        let responds = member.id == members.from
            || member.last_contact_ms.is_some_and(|ms| Duration::from_millis(ms) < timeout);
        let is_leaving = drained.contains(&member.id) || local.fleet().is_draining(member.id);
        let conditions = client.inner().eligibility.conditions_of(member.id);
        let hangs = !conditions.stores() || conditions.has(HealthCondition::StateHangs);
        let responds = responds && !client.inner().links.is_broken(member.id);
        let lacks_memory = conditions.has(HealthCondition::MemoryFull)
            || member.id == local.id() && client.inner().space.memory.is_full();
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

impl Query for table::Availability {
    type Response = BTreeMap<NodeId, Availability>;

    fn to_wire(self) -> FleetQuery {
        FleetQuery::Availability
    }

    async fn answer(self, client: &TimedClient) -> Result<Self::Response, GroupError> {
        Ok(Placer::new(client).availability())
    }
}
