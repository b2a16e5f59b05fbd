//! The metrics and the alarm of a node with many groups. No metric has a label for each group, so their number is bounded.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::sleep;

use super::Fleet;
use super::types::{FleetStatus, GroupId};
use crate::observe::prometheus::Text;
use crate::state::state_machine::StateMachine;
use crate::types::alarm::AlarmKind;

/// Interval at which the alarm looks at all replicas.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Maximum time that the metrics wait for the status of the groups. Those of the node should arrive in any case.
const STATUS_WITHIN: Duration = Duration::from_secs(2);

impl<S: StateMachine> Fleet<S> {
    /// The [metrics](crate::docs::metrics) of the node and the totals of its groups, in the text format of Prometheus.
    pub async fn prometheus(&self) -> String {
        let mut text = Text(self.node().prometheus());
        if let Ok(Ok(status)) = tokio::time::timeout(STATUS_WITHIN, self.status()).await {
            render(&mut text, &status);
        }
        text.0
    }
}

impl Fleet<()> {
    /// Raises an alarm while a replica is ill at two checks in a row. An election or a start is over sooner.
    pub(super) fn watch_illness(&self) {
        let (fleet, named) = (self.downgrade(), Arc::new(Mutex::new(None::<GroupId>)));
        let shown = named.clone();
        self.node().raise_while(AlarmKind::IllGroups, move || {
            let group = (*shown.lock().unwrap_or_else(PoisonError::into_inner))?;
            Some(format!("group {group} is ill, and others may be: the status lists them with their causes"))
        });
        self.engine().replica().life().spawn(async move {
            let (mut before, mut worst) = (Vec::new(), None);
            loop {
                sleep(CHECK_EVERY).await;
                let Some(fleet) = fleet.upgrade() else { return };
                let Ok(status) = fleet.status().await else { continue };
                let ill: Vec<GroupId> = status.ill.iter().map(|group| group.id).collect();
                // Each new text is an event in the history, so keep the group while it is ill.
                worst = worst.filter(|group| ill.contains(group));
                worst = worst.or_else(|| ill.iter().copied().find(|group| before.contains(group)));
                *named.lock().unwrap_or_else(PoisonError::into_inner) = worst;
                before = ill;
            }
        });
    }
}

fn render(text: &mut Text, status: &FleetStatus) {
    for (name, help, value) in [
        ("groups", "Groups of the cluster.", status.groups),
        ("group_replicas", "Groups with a replica on this node.", status.replicas),
        ("groups_leading", "Groups that this node leads.", status.leading),
        ("groups_without_leader", "Replicas that know no leader.", status.without_leader),
        ("groups_moving", "Replicas of groups that are being moved.", status.moving),
        ("groups_resting", "Replicas that need no timer and no heartbeat of their own.", status.resting),
        ("groups_ill", "Replicas that an operator should look at; the status names them.", status.ill_count),
        ("groups_pinning", "Groups that keep old files of the shared log, up to 100.", status.pinning.len()),
    ] {
        text.single(name, "gauge", help, Some(value));
    }
    text.single("group_log_bytes", "gauge", "Size of the log that the groups share.", Some(status.log_bytes));
    let counters = &status.counters;
    for (name, help, value) in [
        (
            "group_proposals_total",
            "Commands that this node added to a log as the leader.",
            counters.proposals,
        ),
        ("group_elections_total", "Elections that this node started.", counters.elections),
        ("group_beats_total", "Heartbeats sent for all groups together.", counters.beats),
        ("group_heartbeats_total", "Heartbeats sent for single groups.", counters.heartbeats),
        ("group_messages_sent_total", "Requests and responses sent for groups.", counters.messages_sent),
        ("group_snapshots_built_total", "Snapshots written.", counters.snapshots_built),
        ("group_snapshots_sent_total", "Snapshots sent.", counters.snapshots_sent),
        ("group_snapshots_installed_total", "Snapshots received.", counters.snapshots_installed),
        ("group_syncs_total", "Syncs of the shared log.", counters.syncs),
    ] {
        text.single(name, "counter", help, Some(value));
    }
}
