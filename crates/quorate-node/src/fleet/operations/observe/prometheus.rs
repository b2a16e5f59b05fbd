//! The metrics and the alarm of a node with many groups. No metric has a label for each group, so their number is bounded.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use tokio::time::sleep;

use crate::api::alarm::AlarmKind;
use crate::api::status::Role;
use crate::fleet::Fleet;
use crate::fleet::model::catalog::GROUPS_MAX;
use crate::fleet::model::types::{FleetStatus, GroupId};
use crate::observe::prometheus::MetricsText;
use crate::state::application::state_machine::StateMachine;
use crate::verify::VerifiedGroups as _;

/// Minimum interval at which the alarm looks at all replicas.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Maximum time that the metrics wait for the status of the groups. Those of the node should arrive in any case.
const STATUS_WITHIN: Duration = Duration::from_secs(2);

impl<S: StateMachine> Fleet<S> {
    /// The [metrics](crate::docs::metrics) of the node and the totals of its groups, in the text format of Prometheus.
    pub async fn prometheus(&self) -> String {
        let mut text = MetricsText(self.node().prometheus());
        if let Ok(Ok(status)) = tokio::time::timeout(STATUS_WITHIN, self.status()).await {
            render(&mut text, &status);
        }
        text.0
    }
}

impl Fleet<()> {
    /// Raises an alarm while a group is unhealthy at two checks in a row. An election or a start is over sooner.
    pub(crate) fn watch_health(&self) {
        let (fleet, text) = (self.downgrade(), Arc::new(Mutex::new(None::<String>)));
        let shown = text.clone();
        self.node().raise_while(AlarmKind::IllGroups, move || shown.lock().clone());
        let counted = self.downgrade();
        self.node().watch_limit("groups", "remove or merge groups", move || {
            (counted.upgrade().map_or(0, |fleet| fleet.catalog().lock().plans.groups.len()), GROUPS_MAX)
        });
        let (usage, max) = (self.client.setup.deduplication.clone(), self.client.setup.limits.key_bytes);
        let advice = "groups refuse new idempotency keys at the limit; let busy clients use request ids, or raise `Limits::key_bytes`";
        self.node().watch_limit("group_key_bytes", advice, move || {
            [usage.get().key_bytes, max].map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX)).into()
        });
        self.inner().local.lifecycle().spawn(async move {
            let (mut before, mut worst) = (BTreeSet::new(), None);
            loop {
                sleep(if before.is_empty() { fleet.scan_interval().max(CHECK_EVERY) } else { CHECK_EVERY }).await;
                let Some(fleet) = fleet.upgrade() else { return };
                let Some((unhealthy, mut phrases)) = fleet.unhealthy_groups().await else { continue };
                // Keep naming one group while it is unhealthy, so that the text does not change with each check.
                worst = worst.filter(|group| unhealthy.contains(group));
                worst = worst.or_else(|| unhealthy.iter().copied().find(|group| before.contains(group)));
                *text.lock() = worst.map(|group| {
                    phrases.push(format!(
                        "group {group} is unhealthy, and others may be: the status lists them with their causes"
                    ));
                    phrases.join("; ")
                });
                before = unhealthy.into_iter().collect();
            }
        });
    }

    /// The unhealthy groups that this node watches, and phrases with their counts.
    ///
    /// Each node watches its own replicas. That misses a group whose replicas are all on stopped or removed nodes, so the leader of the
    /// catalog watches the whole cluster. One node is enough: a survey by each would grow with the square of the members.
    async fn unhealthy_groups(&self) -> Option<(Vec<GroupId>, Vec<String>)> {
        let ids = |status: &FleetStatus| status.ill.iter().map(|group| group.id).collect::<Vec<_>>();
        if self.node().role() != Role::Leader || self.catalog().lock().plans.groups.is_empty() {
            return Some((ids(&self.status().await.ok()?), Vec::new()));
        }
        let survey = self.survey().await;
        let unhealthy = survey.unseen.iter().copied().chain(survey.nodes.values().flat_map(ids));
        Some((unhealthy.collect(), survey.problems()))
    }
}

fn render(text: &mut MetricsText, status: &FleetStatus) {
    for (name, help, value) in [
        ("groups", "Groups of the cluster.", status.groups),
        ("group_replicas", "Groups with a replica on this node.", status.replicas),
        ("groups_leading", "Groups that this node leads.", status.leading),
        (
            "groups_leading_without_quorum",
            "Groups that this node leads, and whose quorum does not respond.",
            status.leading_without_quorum,
        ),
        (
            "groups_under_replicated",
            "Groups that this node leads with a quorum, and that lack a copy.",
            status.under_replicated,
        ),
        ("groups_without_leader", "Replicas that know no leader.", status.without_leader),
        ("groups_moving", "Replicas of groups that are being moved.", status.moving),
        ("groups_resting", "Replicas that need no timer and no heartbeat of their own.", status.resting),
        ("groups_ill", "Replicas that an operator should look at; the status names them.", status.ill_count),
        ("groups_pinning", "Groups that keep old files of the shared log, up to 100.", status.pinning.len()),
        (
            "group_snapshots_waiting",
            "Snapshots that wait for their turn to be written or sent.",
            status.snapshots_waiting,
        ),
        ("group_snapshots_arriving", "Snapshots above 512 KiB that are arriving.", status.snapshots_arriving),
    ] {
        text.single(name, "gauge", help, Some(value));
    }
    text.single("group_log_bytes", "gauge", "Size of the log that the groups share.", Some(status.log_bytes));
    text.single(
        "group_session_bytes",
        "gauge",
        "Memory for the sessions of clients.",
        Some(status.session_bytes),
    );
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
        ("group_snapshots_sent_total", "Attempts to send a snapshot.", counters.snapshots_sent),
        ("group_snapshots_installed_total", "Snapshots received.", counters.snapshots_installed),
        ("group_syncs_total", "Syncs of the shared log.", counters.syncs),
    ] {
        text.single(name, "counter", help, Some(value));
    }
}
