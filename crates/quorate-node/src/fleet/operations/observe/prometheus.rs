//! The metrics of a node with many groups. No metric has a label for each group, so their number is bounded.

use std::time::Duration;

use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::types::FleetStatus;
use crate::observe::prometheus::MetricsText;

/// Maximum time that the metrics wait for the status of the groups. Those of the node should arrive in any case.
const STATUS_WITHIN: Duration = Duration::from_secs(2);

/// The metrics of the node, and the totals of its groups.
pub(crate) async fn metrics_text(client: &TimedClient) -> String {
    let mut text = MetricsText(client.node.prometheus());
    if let Ok(Ok(status)) = tokio::time::timeout(STATUS_WITHIN, client.status()).await {
        render(&mut text, &status);
    }
    let help = "Commands of this node's callers that wait for their result.";
    text.single("group_proposals_in_flight", "gauge", help, Some(client.commands_in_flight()));
    let help = "Syncs of the shared log to the disk. Each covers all waiting entries.";
    text.histogram("group_sync_seconds", help, &client.setup.log.syncs());
    text.0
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
        (
            "groups_without_successor",
            "Groups that this node leads, and that could not elect another leader.",
            status.without_successor,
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
    text.single("group_data_bytes", "gauge", "Size of the replicas on this node.", Some(status.data_bytes));
    let help = "Size of the largest group that this node leads.";
    text.single("group_largest_bytes", "gauge", help, Some(status.largest.first().map_or(0, |it| it.bytes)));
    let help = "Entries of all replicas that are committed, and not applied yet.";
    text.single("group_unapplied_entries", "gauge", help, Some(status.unapplied_entries));
    let help = "The most entries that a member lacks of one group that this node leads.";
    text.series("group_peer_lag_entries", "gauge", help, "peer", &status.lag_entries);

    let counters = &status.counters;
    for (name, help, value) in [
        (
            "group_proposals_total",
            "Commands that this node added to a log as the leader.",
            counters.proposals,
        ),
        ("group_elections_total", "Elections that this node started.", counters.elections),
        (
            "group_failovers_total",
            "Times that this node started elections because a leader fell silent.",
            counters.failovers,
        ),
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
