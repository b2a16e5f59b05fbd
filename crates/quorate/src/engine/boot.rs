//! What the replica starts with: the stored state, and its settings.

use std::time::Duration;

use quorate_core::{Options, Stored};

use crate::config::{Config, SnapshotPolicy, StepDownPolicy};
use crate::engine::state::placed_of;
use crate::type_config::RaftTypeConfig;
use crate::types::raft_state::RaftState;
use crate::vote::RaftVote;

/// Default of `Config::max_append_entries`.
const APPEND_ENTRIES_MAX: u64 = 4096;

/// Maximum time between commits that counts as quick: a fraction of the millisecond for which a peer is then deferred.
pub(crate) const QUICK_COMMIT_MAX: Duration = Duration::from_micros(200);

/// The stored state from which the replica starts.
pub(crate) fn stored_of<C: RaftTypeConfig>(state: &RaftState<C>) -> Stored<C::LeaderId> {
    let (committed, effective) = (state.membership_state.committed(), state.membership_state.effective());
    Stored {
        vote: Some(state.vote.to_owned_vote()),
        log: state.log_ids.log.clone(),
        applied: state.applied.clone(),
        committed: placed_of::<C>(committed),
        effective: (effective != committed).then(|| placed_of::<C>(effective)),
        snapshot: state.snapshot_meta.last_log_id.clone(),
    }
}

/// Converts the node's config to the replica's settings.
pub(crate) fn options_of(config: &Config) -> Options {
    let millis = Duration::from_millis;
    Options {
        election_timeout_min: millis(config.election_timeout_min),
        election_timeout_max: millis(config.election_timeout_max),
        lease: millis(config.election_timeout_max),
        heartbeat_interval: config.heartbeat_interval(),
        heartbeat_min_interval: millis(config.heartbeat_min_interval.unwrap_or(0)),
        quorum_loss_probe_interval: config.quorum_loss_probe_interval.map(millis),
        pre_vote: config.enable_pre_vote.unwrap_or(false),
        elect: config.enable_elect,
        heartbeat: config.enable_heartbeat,
        restore_leader: config.enable_leader_restore.unwrap_or(true),
        allow_log_reversion: config.allow_log_reversion.unwrap_or(false),
        removed_leader_step_down: match config.removed_leader_step_down {
            StepDownPolicy::Never => None,
            StepDownPolicy::After(after) => Some(millis(after)),
        },
        // A leader with a hanging disk still sends heartbeats. Without this limit, no other node could become leader.
        disk_stall_max: Some(millis(config.election_timeout_max).saturating_mul(2)),
        payload_entries_max: config.max_payload_entries,
        write_entries_max: config.max_append_entries.unwrap_or(APPEND_ENTRIES_MAX),
        proposals_together_max: config.api_batch_capacity,
        snapshot_after: match config.snapshot_policy {
            SnapshotPolicy::LogsSinceLast(entries) => Some(entries),
            SnapshotPolicy::Never => None,
        },
        keep_in_log: config.max_in_snapshot_log_to_keep,
        purge_batch: config.purge_batch_size,
        ..Options::default()
    }
}
