//! Asks the members for the status of their replicas. A survey needs no quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::impact::Impact;
use crate::api::member::NodeId;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::GroupPlan;
use crate::fleet::model::catalog::locations::hosting_node;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::{FleetStatus, GroupId, GroupStatus, Placement};
use crate::fleet::operations::queries::{Queries, late};

/// Maximum time that a member has to tell its status.
const STATUS_WITHIN: Duration = Duration::from_secs(1);

/// Maximum groups that a survey names.
const NAMED_MAX: usize = 100;

/// Maximum moves that a survey describes.
const MOVES_MAX: usize = 10;

/// The groups as all members see them. Its size does not depend on their number.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FleetSurvey {
    /// Groups of the cluster.
    pub groups: usize,
    /// The status of each member that responded.
    pub nodes: BTreeMap<NodeId, FleetStatus>,
    /// Groups without a replica on any of these members. No status lists them as unhealthy.
    pub unseen_count: usize,
    /// Up to 100 of them.
    pub unseen: Vec<GroupId>,
    /// The groups on the members that did not respond.
    pub absent: Impact,
    /// The groups on the members whose disks are full.
    pub full: Impact,
    /// Groups that have not reached their placement yet.
    pub moving: usize,
    /// Up to ten of these moves.
    pub moves: Vec<GroupMove>,
}

/// A move in progress. If it has no nodes to leave or to join, it changes the roles of the replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct GroupMove {
    /// The group.
    pub id: GroupId,
    /// The nodes that give up their replicas.
    pub from: BTreeSet<NodeId>,
    /// The nodes that get new replicas.
    pub to: BTreeSet<NodeId>,
    /// The voter that should lead afterwards.
    pub preferred: Option<NodeId>,
}

impl GroupMove {
    fn of(id: GroupId, plan: &GroupPlan) -> Self {
        let nodes = |is_named: &dyn Fn(&&ReplicaId) -> bool| {
            plan.replica_ids.iter().filter(is_named).map(|replica_id| replica_id.node).collect()
        };
        Self {
            id,
            from: nodes(&|replica_id| !plan.is_placed(**replica_id)),
            to: nodes(&|replica_id| plan.is_placed(**replica_id) && plan.is_added(replica_id)),
            preferred: plan.placement.preferred,
        }
    }
}

/// One group, as its replicas see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupSurvey {
    /// Where the group should be.
    pub placement: Placement,
    /// Whether it has not arrived there yet.
    pub is_moving: bool,
    /// Whether it was restored with its [timers held](crate::fleet::RestoreOptions::hold_timers).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds_timers: bool,
    /// The status of each replica, or why there is none.
    pub replicas: BTreeMap<NodeId, Result<GroupStatus, String>>,
}

/// Collects the views of all members.
pub(crate) struct Surveys {
    client: TimedClient,
    queries: Queries,
}

impl Surveys {
    pub(crate) fn new(client: &TimedClient) -> Self {
        Self { client: client.clone(), queries: Queries::new(client) }
    }

    pub(crate) async fn survey(&self) -> FleetSurvey {
        let members = self.client.inner().local.state().members();
        let queries = members.membership.nodes().map(|(&node, _)| async move {
            let status = timeout(self.status_timeout(), self.queries.status_on(node)).await.ok()?.ok()?;
            Some((node, status))
        });
        let nodes: BTreeMap<_, _> = join_all(queries).await.into_iter().flatten().collect();

        let is_seen = |replica_id: &ReplicaId| {
            hosting_node(&members, replica_id.node).is_some_and(|host| nodes.contains_key(&host))
        };
        // The driver needs the catalog in each round, so the lock is held only for the copy.
        let plans = self.client.catalog.lock().plans.clone();
        let unseen = plans.groups.iter().filter(|(_, plan)| !plan.replica_ids.iter().any(is_seen));
        let unseen = unseen.map(|(id, _)| *id);
        let moving = plans.groups.iter().filter(|(_, plan)| plan.is_moving);

        let responding = BTreeSet::from_iter(nodes.keys().copied());
        let absent = &BTreeSet::from_iter(members.membership.nodes().map(|(id, _)| *id)) - &responding;
        let full = BTreeSet::from_iter(nodes.iter().filter(|(_, it)| it.is_full).map(|(id, _)| *id));
        let with_space = &responding - &full;
        let spare = &with_space - &plans.balancing.drained;

        FleetSurvey {
            groups: plans.groups.len(),
            unseen_count: unseen.clone().count(),
            unseen: unseen.take(NAMED_MAX).collect(),
            absent: Impact::of(&absent, &responding, &spare, &plans, &members),
            full: Impact::of(&full, &with_space, &spare, &plans, &members),
            moving: moving.clone().count(),
            moves: moving.take(MOVES_MAX).map(|(id, plan)| GroupMove::of(*id, plan)).collect(),
            nodes,
        }
    }

    pub(crate) async fn survey_group(&self, id: GroupId) -> Result<GroupSurvey, GroupError> {
        let plan = self.client.catalog.plan(id).ok_or(GroupError::NotFound { group: id })?;
        let host =
            |replica_id: &ReplicaId| self.client.hosting_node(replica_id.node).unwrap_or(replica_id.node);
        let nodes: BTreeSet<_> = plan.replica_ids.iter().map(host).collect();

        let queries = nodes.into_iter().map(|node| async move {
            let status = timeout(self.status_timeout(), self.queries.replica_on(node, id)).await;
            (node, status.unwrap_or_else(late).map_err(|error| error.to_string()))
        });
        let replicas = join_all(queries).await.into_iter().collect();
        Ok(GroupSurvey {
            placement: plan.placement.clone(),
            is_moving: plan.is_moving,
            holds_timers: plan.holds_timers,
            replicas,
        })
    }

    fn status_timeout(&self) -> Duration {
        self.client.inner().local.timeouts().scaled(STATUS_WITHIN)
    }
}
