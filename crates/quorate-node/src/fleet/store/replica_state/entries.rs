//! Applies the committed entries of a group to the state of a replica, each command at most once. Methods block.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_core::log::next_index;

use super::rows::ReplicaRows;
use super::{ReplicaHeader, ReplicaState};
use crate::fleet::model::entry::{EntryHeader, EntryKind, GroupProposal};
use crate::fleet::model::extras::{GroupExtras, check_request_index};
use crate::fleet::model::wire::CallOutcome;
use crate::state::application::command::{LogCommand, SessionReply};
use crate::state::application::disk_state_machine::ApplyCommand;
use crate::state::application::erased::ApplyPoint;
use crate::state::application::error::StateError;
use crate::state::checks::audit::Applying;

/// One change of a state: an entry in memory, or a transaction on disk.
pub(super) struct Change<'a> {
    state: &'a ReplicaState,
    pub(super) applying: Applying<'a>,
    /// On disk: the stored header, in which this notes the sessions that change.
    pub(super) rows: Option<ReplicaRows>,
}

impl ReplicaState {
    /// Applies the next entries, and adds the outcomes that callers may wait for, with their indexes.
    pub(crate) fn apply(
        &self,
        entries: &[Bytes],
        outcomes: &mut Vec<(u64, CallOutcome)>,
    ) -> Result<(), StateError> {
        let mut header = self.header();
        let applied = match self.on_disk() {
            Some(disk) => self.apply_on_disk(disk, &mut header, entries, outcomes),
            None => self.apply_in_memory(&mut header, entries, outcomes),
        };
        self.changed.notify_waiters();
        applied
    }

    fn apply_in_memory(
        &self,
        header: &mut ReplicaHeader,
        entries: &[Bytes],
        outcomes: &mut Vec<(u64, CallOutcome)>,
    ) -> Result<(), StateError> {
        let apply: ApplyCommand<'_> =
            &mut |at, command, is_awaited| self.application.apply(at, command, is_awaited);
        for entry in entries {
            let mut change = Change::begin(self);
            let index = change.apply_entry(header, entry, outcomes, apply)?;
            change.applying.finish(index);
        }
        Ok(())
    }
}

impl<'a> Change<'a> {
    pub(super) fn begin(state: &'a ReplicaState) -> Self {
        Self { state, applying: Applying::begin(state), rows: None }
    }

    /// Applies the entry that follows the header's last one, and returns its index. `apply` passes a command to the application.
    pub(super) fn apply_entry(
        &mut self,
        header: &mut ReplicaHeader,
        entry: &[u8],
        outcomes: &mut Vec<(u64, CallOutcome)>,
        apply: ApplyCommand<'_>,
    ) -> Result<u64, StateError> {
        let index = next_index(header.applied.as_ref());
        match self.outcome_of(header, index, entry, apply) {
            Ok(Some(outcome)) => outcomes.push((index, outcome)),
            Ok(None) => {}
            // These are retried or repaired, so an operator need not look at the entry.
            Err(error) if error.is_transient() || error.is_damage() => return Err(error),
            Err(error) => return Err(error.context(format_args!("cannot apply log entry {index}"))),
        }
        Ok(index)
    }

    fn outcome_of(
        &mut self,
        header: &mut ReplicaHeader,
        index: u64,
        entry: &[u8],
        apply: ApplyCommand<'_>,
    ) -> Result<Option<CallOutcome>, StateError> {
        let (EntryHeader { id, kind }, proposal) = EntryHeader::of(entry).map_err(StateError::unreadable)?;
        if id.index != index {
            return Err(StateError::unreadable(format!("the log holds entry {id} in its place")));
        }

        let outcome = match kind {
            EntryKind::Blank => None,
            EntryKind::Members(members) => {
                header.members_at = Some(id);
                header.members = members;
                None
            }
            EntryKind::Command { .. } => {
                let proposal = GroupProposal::decode(proposal)?;
                if let Some(rows) = &mut self.rows {
                    rows.touch(&proposal);
                }
                Some(self.apply_once(header, index, &proposal, apply)?)
            }
            EntryKind::EvictSessions { keep } => {
                if let Some(extras) = &mut header.extras {
                    extras.evict_sessions(keep);
                }
                None
            }
            EntryKind::Seal => {
                header.is_sealed = true;
                self.state.is_sealed.store(true, Ordering::Release);
                Some(CallOutcome::Sealed)
            }
        };
        header.applied = Some(id);
        Ok(outcome)
    }

    /// Applies a proposal, unless the session of its node has seen it before.
    fn apply_once(
        &mut self,
        header: &mut ReplicaHeader,
        index: u64,
        proposal: &GroupProposal,
        apply: ApplyCommand<'_>,
    ) -> Result<CallOutcome, StateError> {
        let command = &proposal.command;
        // The entries of timers and migrations need no session: they do only what is due, so a second copy does no harm.
        if let Some((now, retention)) = command.key_expiry() {
            let keys = &mut header.extras.get_or_insert_default().keys;
            if let Some(keys) = keys.as_mut()
                && let Some(retention) = retention
            {
                keys.set_retention(retention);
            }
            keys.take_if(|keys| keys.drop_expired(now));
            return Ok(CallOutcome::Response(Bytes::new()));
        }
        if command.is_wake() || command.migration_step().is_some() {
            if header.is_sealed {
                return Ok(CallOutcome::Sealed);
            }
            return self.apply_request(&mut header.extras, index, command, apply);
        }

        let session = header.sessions.activate(proposal.node);
        if !session.advance(proposal) {
            return Ok(CallOutcome::Lost);
        }
        if let Some(outcome) = session.outcomes.get(&proposal.number) {
            return Ok(outcome.clone());
        }
        if header.is_sealed {
            return Ok(CallOutcome::Sealed);
        }

        let outcome = self.apply_request(&mut header.extras, index, command, apply)?;
        session.outcomes.insert(proposal.number, outcome.clone());
        if cfg!(debug_assertions) {
            header.sessions.check(proposal);
        }
        Ok(outcome)
    }

    /// Applies the first copy that a node has proposed. Its client may have sent the same request through another node before.
    fn apply_request(
        &mut self,
        extras: &mut Option<Box<GroupExtras>>,
        index: u64,
        command: &LogCommand,
        apply: ApplyCommand<'_>,
    ) -> Result<CallOutcome, StateError> {
        if GroupExtras::are_used_by(command) {
            extras.get_or_insert_default();
        }
        if let Err(error) = check_request_index(index, command) {
            return Ok(CallOutcome::Rejected(Box::new(error)));
        }

        let reply = match extras {
            Some(extras) => {
                extras.apply_once(index, command, |at| self.call_application(at, command, apply))?
            }
            None => self.call_application(ApplyPoint { index, time: None }, command, apply)?.reply,
        };
        Ok(reply.into())
    }

    fn call_application(
        &mut self,
        at: ApplyPoint,
        command: &LogCommand,
        apply: ApplyCommand<'_>,
    ) -> Result<SessionReply, StateError> {
        let _span =
            tracing::debug_span!(parent: None, "apply", group = self.state.group, index = at.index).entered();
        let types = self.state.command_types.as_ref();
        let store_version_and_apply: ApplyCommand<'_> = &mut |at, command, is_awaited| {
            if let Some(types) = types {
                types.store_version();
            }
            apply(at, command, is_awaited)
        };

        // The response always counts as awaited, and is encoded: each replica keeps it in the session, for a later copy.
        let mut answer = self.applying.command(types, at, command, true, store_version_and_apply)?;
        answer.reply.limit_for_group();
        Ok(answer)
    }
}
