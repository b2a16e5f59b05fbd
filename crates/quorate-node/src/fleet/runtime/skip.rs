//! A replica's part in skipping a command that stops it. `fleet/operations/skip.rs` has the operator's part.

use std::sync::Arc;

use bytes::Bytes;
use quorate_core::log::next_index;
use quorate_host::HostDirectory;
use quorate_log::LogError;
use quorate_log::shared::SharedLog;

use crate::fleet::model::catalog::GroupPlan;
use crate::fleet::model::entry::{EntryHeader, EntryKind, GroupProposal, Key};
use crate::fleet::model::types::GroupId;
use crate::fleet::store::replica_state::ReplicaState;
use crate::state::application::error::StateError;
use crate::state::checks::audit::Audited as _;

/// Adds the remedy to the `error` with which a state has failed to apply one of these entries, if that one can be skipped. Blocks.
///
/// Nothing may follow the remedy. A status carries only text between nodes, so `operations/skip.rs` recognizes the entry by this ending.
pub(crate) fn with_remedy(
    error: StateError,
    group: GroupId,
    state: &ReplicaState,
    entries: &[Bytes],
) -> StateError {
    if !error.is_of_program() {
        return error;
    }

    let index = next_index(state.header().applied.as_ref());
    let failed = entries.iter().find_map(|entry| {
        let (_, proposal) = EntryHeader::of(entry).ok().filter(|(header, _)| header.id.index == index)?;
        Some(GroupProposal::decode(proposal).ok()?.command)
    });
    match failed {
        Some(command) if command.is_wake() => {
            error.advise("correct the program, because a skipped timer would fire again")
        }
        Some(command) if command.migration_step().is_some() => {
            error.advise("correct the program, because a skipped step of a migration would be repeated")
        }
        // The command of a newer program needs an upgrade: the other replicas have applied it.
        Some(command) if command.version <= state.application().command_version() => error.advise(
            format_args!("use a program that applies it, or give it up with {}", remedy(group, index)),
        ),
        _ => error,
    }
}

/// Blanks the skipped entries of a replica up to `last`. Each start repeats this, because a crash or a salvage of the log may undo it.
/// While the replica runs, `last` must be committed: the driver could replace another entry between the read and the write. Blocks.
pub(crate) fn blank(
    log: &SharedLog<HostDirectory>,
    key: Key,
    plan: Option<Arc<GroupPlan>>,
    last: u64,
) -> Result<(), LogError> {
    // A replica that lags may hold another entry at such an index. That one can never be committed, so blanking it does no harm.
    for &index in plan.iter().flat_map(|plan| &plan.skipped).filter(|index| **index <= last) {
        if let Some(entry) = log.read(key, index..index.saturating_add(1), 0)?.first()
            && let Ok((EntryHeader { id, kind: EntryKind::Command { .. } }, _)) = EntryHeader::of(entry)
        {
            log.overwrite(key, index, &EntryHeader { id, kind: EntryKind::Blank }.entry(&[]))?;
        }
    }
    Ok(())
}

/// The end of the cause of a replica that has stopped at this entry. Other members compare it, so it must stay the same.
pub(crate) fn remedy(group: GroupId, entry: u64) -> String {
    format!("skip_entry (group skip {group} {entry})")
}
