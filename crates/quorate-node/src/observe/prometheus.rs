//! The status and the metrics of a node in the text format of Prometheus.
//!
//! `prometheus-client` does not fit: it writes OpenMetrics, whose `# TYPE` lines for counters differ from those of our releases.

use std::fmt::{Display, Write as _};

use quorate::metrics::Latencies;

use crate::api::alarm::{AlarmKind, LimitUsage};
use crate::api::metrics::{CertificateUsage, Metrics};
use crate::api::status::{MemberStatus, Members, PeerCounters, QuorumStatus, Role, Status};
use crate::api::verification::Divergence;
use crate::state::application::cluster_version::ClusterVersion;

/// The status of a node, the latencies of its operations, and the counters of its connections.
pub(crate) fn render(
    status: &Status,
    quorum: &QuorumStatus,
    members: &Members,
    metrics: &Metrics,
    connections: &PeerCounters,
    limits: &[LimitUsage],
    cluster_version: u32,
) -> String {
    let mut text = MetricsText::default();
    render_status(&mut text, status);
    let help = "The cluster version. A release that does not read it cannot be a member.";
    text.single("cluster_version", "gauge", help, Some(cluster_version));
    let help = "The newest cluster version that this node reads.";
    text.single("cluster_version_newest", "gauge", help, Some(ClusterVersion::NEWEST.0));
    let help = "On the leader: 1 while the cluster can commit.";
    text.single("can_commit", "gauge", help, quorum.can_commit.map(u64::from));
    let help = "On the leader: 1 while the other voters could elect a leader if this one failed.";
    text.single("could_elect", "gauge", help, quorum.could_elect.map(u64::from));
    let help = "On the leader: how many more voters may fail.";
    text.single("spare_voters", "gauge", help, quorum.spare_voters);
    render_progress(&mut text, members);
    render_metrics(&mut text, metrics);
    let used = limits.iter().map(|limit| (limit.name, limit.used));
    text.series("limit_used", "gauge", "How much of a limit is used.", "limit", used);
    let max = limits.iter().map(|limit| (limit.name, limit.max));
    text.series("limit_max", "gauge", "A limit that all clients share.", "limit", max);
    let help = "Handshakes between this node and others that either end refused, by reason.";
    text.series("refused_connections_total", "counter", help, "reason", connections.refusals.iter().copied());
    let help = "Messages from other members that could not be decoded.";
    text.single("malformed_messages_total", "counter", help, Some(connections.malformed));
    let traffic = || connections.traffic.iter();
    let help = "Bytes sent on the connections that this node opened to a member.";
    let sent = traffic().map(|peer| (peer.id, peer.sent_bytes));
    text.series("peer_sent_bytes_total", "counter", help, "peer", sent);
    let help = "Bytes received on the connections that this node opened to a member.";
    let received = traffic().map(|peer| (peer.id, peer.received_bytes));
    text.series("peer_received_bytes_total", "counter", help, "peer", received);
    text.0
}

fn render_status(text: &mut MetricsText, status: &Status) {
    for (name, help, value) in [
        ("term", "The highest term seen.", Some(status.term)),
        ("leader", "The id of the leader; 0 without contact to one.", Some(status.leader.unwrap_or(0))),
        (
            "is_leader",
            "1 on the leader, while a quorum confirms it.",
            Some((status.role == Role::Leader).into()),
        ),
        ("up", "1 while the node runs.", Some(status.stopped.is_none().into())),
        ("last_log_index", "The index of the last log entry.", status.last_log),
        ("committed_index", "The index up to which the log is known to be committed.", status.committed),
        ("applied_index", "The index up to which the state machine has applied.", status.applied),
        ("snapshot_index", "The index that the newest snapshot covers.", status.snapshot),
        ("purged_index", "The index up to which the log was purged.", status.purged),
        ("quorum_ack_age_ms", "On the leader: milliseconds since a quorum answered.", status.quorum_ack_ms),
        ("proposals_in_flight", "Proposals that wait for their answer.", Some(status.in_flight as u64)),
        ("proposals_in_flight_bytes", "The bytes of those proposals.", Some(status.in_flight_bytes as u64)),
    ] {
        text.single(name, "gauge", help, value);
    }
    let help = "On the leader: seconds since a quorum answered.";
    text.single("quorum_ack_age_seconds", "gauge", help, status.quorum_ack_ms.map(seconds));
    let is_raised = |kind| status.alarms.iter().any(|alarm| alarm.kind == kind);
    let alarms = AlarmKind::ALL.map(|kind| (kind, u64::from(is_raised(kind))));
    let help = "1 while an operator should look at this; the status says more.";
    text.series("alarm", "gauge", help, "kind", alarms);
}

/// Values that only the leader knows.
fn render_progress(text: &mut MetricsText, members: &Members) {
    let of_each = |value: fn(&MemberStatus) -> Option<u64>| {
        members.members.iter().filter_map(move |member| Some((member.id, value(member)?)))
    };
    let help = "On the leader: log entries that a member lacks.";
    text.series("peer_lag_entries", "gauge", help, "peer", of_each(|member| member.lag));
    let help = "On the leader: milliseconds since a member last answered.";
    text.series("peer_last_contact_ms", "gauge", help, "peer", of_each(|member| member.last_contact_ms));
    let help = "On the leader: seconds since a member last answered.";
    let contacts = of_each(|member| member.last_contact_ms).map(|(id, ms)| (id, seconds(ms)));
    text.series("peer_last_contact_seconds", "gauge", help, "peer", contacts);
}

fn seconds(milliseconds: u64) -> f64 {
    milliseconds as f64 / 1000.0
}

fn render_metrics(text: &mut MetricsText, metrics: &Metrics) {
    for (name, help, latencies) in [
        ("write_seconds", "Writes through this node, until the response.", &metrics.writes),
        (
            "read_seconds",
            "Linearizable reads through this node, until the state was current.",
            &metrics.reads,
        ),
        ("sync_seconds", "Syncs of the log to the disk. Each covers all waiting entries.", &metrics.syncs),
        ("apply_seconds", "Times to apply the entries that were committed together.", &metrics.applies),
    ] {
        text.histogram(name, help, latencies);
    }
    for (name, help, value) in [
        ("failed_writes_total", "Writes through this node that failed.", metrics.failed_writes),
        ("failed_reads_total", "Linearizable reads through this node that failed.", metrics.failed_reads),
        ("retries_total", "Requests to a leader that were repeated.", metrics.retries),
        ("elections_total", "Elections since this node first knew a leader.", metrics.elections),
    ] {
        text.single(name, "counter", help, Some(value));
    }
    let certificates = metrics.certificates.iter().map(|certificate| {
        let usage = match certificate.usage {
            CertificateUsage::Members => "members",
            CertificateUsage::Clients => "clients",
        };
        (usage, certificate.days_left)
    });
    let help =
        "Days until a certificate of this node or its authority expires, by the connections that it is for.";
    text.series("certificate_days_left", "gauge", help, "usage", certificates);
}

/// Metrics as text. Writing to a string does not fail, so the results are ignored.
#[derive(Default)]
pub(crate) struct MetricsText(pub(crate) String);

impl MetricsText {
    fn header(&mut self, name: &str, kind: &str, help: &str) {
        let _ = write!(self.0, "# HELP quorate_{name} {help}\n# TYPE quorate_{name} {kind}\n");
    }

    pub(crate) fn single(&mut self, name: &str, kind: &str, help: &str, value: Option<impl Display>) {
        self.header(name, kind, help);
        if let Some(value) = value {
            let _ = writeln!(self.0, "quorate_{name} {value}");
        }
    }

    /// A value for each label.
    pub(crate) fn series<L: Display, V: Display>(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        label: &str,
        values: impl IntoIterator<Item = (L, V)>,
    ) {
        self.header(name, kind, help);
        for (label_value, value) in values {
            let _ = writeln!(self.0, "quorate_{name}{{{label}=\"{label_value}\"}} {value}");
        }
    }

    pub(crate) fn histogram(&mut self, name: &str, help: &str, latencies: &Latencies) {
        self.header(name, "histogram", help);
        for (bound, count) in latencies.cumulative() {
            let _ = writeln!(self.0, "quorate_{name}_bucket{{le=\"{}\"}} {count}", bound.as_secs_f64());
        }
        let (count, total) = (latencies.count(), latencies.total().as_secs_f64());
        let _ = writeln!(self.0, "quorate_{name}_bucket{{le=\"+Inf\"}} {count}");
        let _ = writeln!(self.0, "quorate_{name}_sum {total}\nquorate_{name}_count {count}");
    }
}

/// The details of the alarm `diverged`.
pub(crate) fn render_divergences(divergences: &[Divergence], undecided: u64) -> String {
    let mut text = MetricsText(String::new());
    let groups: std::collections::BTreeSet<_> =
        divergences.iter().map(|divergence| divergence.group).collect();
    text.single(
        "diverged_replicas",
        "gauge",
        "Replicas of this node that have computed something else from the log.",
        Some(groups.len()),
    );
    let index = divergences.first().map_or(0, |divergence| divergence.index);
    text.single(
        "diverged_index",
        "gauge",
        "The log index that the alarm `diverged` names, or 0.",
        Some(index),
    );
    text.single(
        "undecided_verifications_total",
        "counter",
        "Scheduled comparisons that gave no verdict on a replica of this node.",
        Some(undecided),
    );
    text.0
}
