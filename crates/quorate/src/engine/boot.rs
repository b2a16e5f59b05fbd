//! What the replica starts with: the stored state, and its settings.

use std::time::Duration;

use quorate_core::{Options, Stored};

use crate::config::{Config, SnapshotPolicy, StepDownPolicy};
use crate::engine::clock::Timers;
use crate::engine::members::Members;
use crate::errors::StorageError;
use crate::membership::resolved::resolve;
use crate::type_config::alias::StoredMembershipOf;
use crate::type_config::{RaftTypeConfig, TypeConfigExt};
use crate::types::display::Opt;
use crate::types::raft_state::RaftState;
use crate::vote::RaftVote;

/// Default of `Config::max_append_entries`.
const APPEND_ENTRIES_MAX: u64 = 4096;

/// Maximum time between commits that counts as quick: a fraction of the millisecond for which a peer is then deferred.
const QUICK_COMMIT_MAX: Duration = Duration::from_micros(200);

/// The stored state from which the replica starts, and its memberships for the engine.
pub(crate) fn stored_of<C: RaftTypeConfig>(
    state: &RaftState<C>,
) -> Result<(Stored<C::LeaderId>, Members<C>), StorageError<C>> {
    let resolve = |stored: &StoredMembershipOf<C>| {
        resolve::<C>(stored.membership().clone()).map_err(|error| {
            let text = format!("the membership of entry {} is invalid: {error}", Opt(stored.log_id()));
            StorageError::read_logs(C::err_from_string(text))
        })
    };
    let committed = state.membership_state.committed();
    let effective = state.membership_state.effective();

    let resolved = resolve(committed)?;
    let mut stored = Stored {
        vote: Some(state.vote.to_owned_vote()),
        log: state.log_ids.log.clone(),
        applied: state.applied.clone(),
        committed: resolved.placed(committed.log_id().clone()),
        effective: None,
        snapshot: state.snapshot_meta.last_log_id.clone(),
    };
    let mut members = Members::new(committed.log_id().clone(), resolved);

    if let Some(log_id) = effective.log_id().clone()
        && effective != committed
    {
        let resolved = resolve(effective)?;
        stored.effective = Some(resolved.placed(Some(log_id.clone())));
        members.push(log_id, resolved);
    }
    Ok((stored, members))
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
        heartbeat: Timers::new(config).sends_heartbeats(),
        restore_leader: config.enable_leader_restore.unwrap_or(true),
        allow_log_reversion: config.allow_log_reversion.unwrap_or(false),
        removed_leader_step_down: match config.removed_leader_step_down {
            StepDownPolicy::Never => None,
            StepDownPolicy::After(after) => Some(millis(after)),
        },
        // A leader with a hanging disk still sends heartbeats. Without this limit, no other node could become leader.
        disk_stall_max: Some(millis(config.election_timeout_max).saturating_mul(2)),
        lead_without_flush: true,
        quick_commit_max: Some(QUICK_COMMIT_MAX),
        payload_entries_max: config.max_payload_entries,
        write_entries_max: config.max_append_entries.unwrap_or(APPEND_ENTRIES_MAX),
        proposals_together_max: config.api_batch_capacity(),
        snapshot_after: match config.snapshot_policy {
            SnapshotPolicy::LogsSinceLast(entries) => Some(entries),
            SnapshotPolicy::Never => None,
        },
        keep_in_log: config.max_in_snapshot_log_to_keep,
        purge_batch: config.purge_batch_size,
        ..Options::default()
    }
}
