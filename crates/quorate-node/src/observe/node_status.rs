//! Collects the [`Status`] and the [`Metrics`] of this node from the library and the components of the main group, without any RPC.

use quorate::Instant as _;

use crate::api::builder::millis;
use crate::api::metrics::Metrics;
use crate::api::status::Status;
use crate::main_group::MainGroup;
use crate::observe::alarms::alarms;
use crate::state::records::raft_types::LogId;

/// The status of this node.
pub(crate) fn status(group: &MainGroup) -> Status {
    let local = &group.local;
    let metrics = local.metrics();
    let index = |log_id: &Option<LogId>| log_id.as_ref().map(|log_id| log_id.index);
    let (in_flight, in_flight_bytes) = group.proposals.in_flight();
    Status {
        id: local.id(),
        uid: local.member().uid,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        incarnation: local.identity().incarnation(),
        cluster_id: local.cluster_id(),
        peer_addr: local.member().peer_addr.clone(),
        client_addr: local.member().client_addr.clone(),
        role: group.leadership.role(&metrics),
        term: metrics.current_term,
        leader: group.leadership.confirmed(&metrics),
        last_log: metrics.last_log_index,
        committed: index(&metrics.local_committed),
        applied: local.state().applied(),
        snapshot: index(&metrics.snapshot),
        purged: index(&metrics.purged),
        quorum_ack_ms: metrics.last_quorum_acked.map(|acked| millis(acked.elapsed())),
        in_flight,
        in_flight_bytes,
        alarms: alarms(group, &metrics),
        stopped: local.lifecycle().stop_reason(),
    }
}

/// The latencies and counts so far.
pub(crate) fn operations(group: &MainGroup) -> Metrics {
    let (writes, reads) = (group.proposals.meter(), group.reads.meter());
    Metrics {
        writes: writes.latencies(),
        failed_writes: writes.failures(),
        reads: reads.latencies(),
        failed_reads: reads.failures(),
        syncs: group.space.syncs(),
        applies: group.local.state().applies.latencies(),
        retries: group.leadership.retries(),
        elections: group.leadership.elections(),
        certificates: group.eligibility.certificates().statuses(),
    }
}
