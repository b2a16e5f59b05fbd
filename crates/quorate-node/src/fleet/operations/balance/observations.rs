//! What the balancer knows about the members, and since when. A fault costs replicas only once it has lasted `absence_max`.
//!
//! Silence and the health of a disk come from the main group, as for a single node. A survey adds what only the drivers know.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use super::planner::{Availability, Topology};
use super::space::FleetSpace;
use crate::api::member::NodeId;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::reports::BalanceReport;
use crate::fleet::model::types::{FleetStatus, GroupId, HealthProblem};
use crate::fleet::operations::queries::Queries;
use crate::leadership::Lasting;

/// Election timeouts for which a report of a full disk or a stopped replica holds. A move that is taken back also ends the report that
/// its snapshot does not fit, and would otherwise begin again at once.
const REPORT_TIMEOUTS: u32 = 20;

#[derive(Default)]
pub(super) struct Observations {
    silent: Lasting<NodeId>,
    /// Nodes that are full or nearly full.
    filled: Lasting<NodeId>,
    away: Lasting<(GroupId, NodeId)>,
    /// When each node last had no space for a group, and when each replica was last reported as stopped.
    full: BTreeMap<NodeId, Instant>,
    stopped: BTreeMap<(GroupId, NodeId), Instant>,
    /// The results of the last survey.
    nearly_full: BTreeSet<NodeId>,
    lost: BTreeSet<(GroupId, NodeId)>,
    space: FleetSpace,
    pub(super) surveyed: Option<Instant>,
}

/// What one member has told in a survey.
struct NodeSurvey {
    node: NodeId,
    status: FleetStatus,
    /// The groups whose replicas have stopped, if the status does not name all unhealthy ones.
    stopped: Vec<GroupId>,
    report: Option<BalanceReport>,
}

impl NodeSurvey {
    /// `None` if the member tells no status. `within` is the timeout of each query.
    async fn ask(queries: &Queries, node: NodeId, within: Duration) -> Option<Self> {
        let status = timeout(within, queries.status_on(node)).await.ok()?.ok()?;
        let mut stopped = Vec::new();
        if status.ill_count > status.ill.len()
            && let Ok(Ok(groups)) = timeout(within, queries.stopped_on(node)).await
        {
            stopped = groups;
        }
        let report = timeout(within, queries.balance_report_on(node)).await.ok().and_then(Result::ok);
        Some(Self { node, status, stopped, report })
    }
}

impl Observations {
    /// Adds all observations to the present health of the members.
    pub(super) fn add_to(&mut self, client: &TimedClient, mut topology: Topology) -> Topology {
        let absence_max = client.balancing().absence_max;
        let report_time = client.timeout.saturating_mul(REPORT_TIMEOUTS);
        self.full.retain(|_, at| at.elapsed() < report_time);
        self.stopped.retain(|_, at| at.elapsed() < report_time);
        self.silent.sample(topology.nodes_where(|it| !it.responds()));
        client.catalog.lock().silent_since = self.silent.starts().clone();
        self.filled
            .sample(topology.nodes_where(|it| it == Availability::Full).chain(self.nearly_full.clone()));

        for (node, availability) in &mut topology.nodes {
            if self.silent.has_lasted(node, absence_max) {
                *availability = Availability::Gone;
            } else if self.full.contains_key(node) {
                *availability = Availability::Full.max(*availability);
            }
        }
        Topology {
            stopped: self.stopped.keys().copied().collect(),
            lost: self.lost.clone(),
            overfull: self.filled.older_than(absence_max).copied().collect(),
            space: self.space.clone(),
            ..topology
        }
    }

    /// Asks the members that respond about their disks and replicas.
    pub(super) async fn survey(&mut self, client: &TimedClient, topology: &Topology) {
        let nodes = BTreeSet::from_iter(topology.nodes_where(Availability::responds));
        let queries = Queries::new(client);
        let responses =
            join_all(nodes.iter().map(|&node| NodeSurvey::ask(&queries, node, client.timeout))).await;

        let now = Instant::now();
        let mut away = Vec::new();
        let mut spaces = BTreeMap::new();
        for NodeSurvey { node, status, stopped, report } in responses.into_iter().flatten() {
            self.stopped.extend(stopped.into_iter().map(|group| ((group, node), now)));
            self.full.extend(status.is_full.then_some((node, now)));
            for replica in status.ill {
                match replica.illness {
                    Some(HealthProblem::NoSpace { node }) => _ = self.full.insert(node, now),
                    Some(problem) if problem.has_stopped() => {
                        _ = self.stopped.insert((replica.id, node), now)
                    }
                    _ => {}
                }
            }
            if let Some(report) = report {
                away.extend(report.away.into_iter().filter(|(_, node)| nodes.contains(node)));
                spaces.insert(node, report.space);
            }
        }

        self.away.sample(away);
        self.lost = self.away.older_than(client.balancing().absence_max).copied().collect();
        self.nearly_full =
            spaces.iter().filter(|(_, it)| it.is_nearly_full()).map(|(node, _)| *node).collect();
        self.space = FleetSpace::of(&spaces);
        self.surveyed = Some(now);

        let without_room = self.space.room.iter().filter(|(_, room)| **room <= 0).map(|(node, _)| *node);
        client.catalog.lock().without_room = without_room.collect();
    }
}
