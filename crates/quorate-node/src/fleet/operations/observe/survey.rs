//! Asks the members for the status of their replicas. A survey needs no quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::api::member::NodeId;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::locations::hosting_node;
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::model::error::GroupError;
use crate::fleet::model::types::{FleetStatus, GroupId, GroupStatus, Placement};
use crate::fleet::operations::queries::{Queries, late};

/// Maximum time that a member has to tell its status.
const STATUS_WITHIN: Duration = Duration::from_secs(1);

/// Maximum groups that a survey names.
const NAMED_MAX: usize = 100;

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
}

/// One group, as its replicas see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupSurvey {
    /// Where the group should be.
    pub placement: Placement,
    /// Whether it has not arrived there yet.
    pub is_moving: bool,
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
        let plans = &self.client.catalog.lock().plans.groups;
        let unseen = plans.iter().filter(|(_, plan)| !plan.replica_ids.iter().any(is_seen));
        let unseen = unseen.map(|(id, _)| *id);
        let unseen_count = unseen.clone().count();
        let unseen = unseen.take(NAMED_MAX).collect();
        FleetSurvey { groups: plans.len(), nodes, unseen_count, unseen }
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
        Ok(GroupSurvey { placement: plan.placement.clone(), is_moving: plan.is_moving, replicas })
    }

    fn status_timeout(&self) -> Duration {
        self.client.inner().local.timeouts().scaled(STATUS_WITHIN)
    }
}
