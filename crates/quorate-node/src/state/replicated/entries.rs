//! What one committed entry does, on every kind of state.
//!
//! Memberships, cluster settings and replicated metadata only change the applied position. A command of the application reaches the
//! state machine unless it is a duplicate, expired or refused. After an entry has failed, no later one is applied.

use std::io;

use quorate::vote::RaftLeaderIdExt as _;

use super::ReplicatedState;
use crate::api::error::StopReason;
use crate::api::member::EntryId;
use crate::state::application::command::{ApplyReply, LogCommand, SessionReply, invalid};
use crate::state::application::disk_state_machine::ApplyCommand;
use crate::state::application::erased::ApplyPoint;
use crate::state::application::error::StateError;
use crate::state::checks::audit::Applying;
use crate::state::records::client_sessions::{known_reply, record_reply, reply_to_duplicate};
use crate::state::records::idempotency::IdempotencyTable;
use crate::state::records::raft_types::{EntryPayload, NodeTypes};
use crate::state::records::replicated_metadata::TimeAndMetadata;
use crate::state::records::settings::ClusterCommand;

impl<C: NodeTypes> ReplicatedState<C> {
    /// Applies the command of an entry, if it holds one, with `apply`.
    pub(super) fn reply_to_entry(
        &self,
        entry: &C::Entry,
        is_awaited: bool,
        extras: &mut TimeAndMetadata,
        applying: &mut Applying<'_>,
        apply: ApplyCommand<'_>,
    ) -> io::Result<ApplyReply> {
        let index = entry.log_id.index;
        let EntryPayload::Normal(command) = &entry.payload else { return Ok(ApplyReply::EMPTY) };

        // The node's own commands take effect when the position moves to this entry.
        match ClusterCommand::of(command) {
            None => {}
            Some(Ok(_)) => return Ok(ApplyReply::EMPTY),
            Some(Err(cause)) => {
                let cause = format!("log entry {index} cannot be read: {cause}");
                return Err(self.fail(StopReason::Fatal { cause }));
            }
        }
        if let Some(reply) = extras.reply_to(command) {
            return Ok(reply);
        }
        if let Some(reply) = self.backing.reply_without_state(command, &mut extras.keys) {
            return Ok(reply);
        }

        let at = extras.at(index, command);
        let call_application = |is_awaited| {
            let answer = applying.command(self.own_command_types(), at, command, is_awaited, apply);
            answer.map_err(|error| self.fail_at(entry, &error))
        };
        self.apply_once(entry, at, &mut extras.keys, command, is_awaited, call_application)
    }

    /// Applies a command, unless an earlier entry holds the same request. Then the reply is the same as before.
    ///
    /// The log can hold a request twice (thesis §6.3). A leader replicates "add 10" at index 6, and crashes before it responds. The
    /// caller's node cannot know whether the entry survives, so it proposes the request to the next leader, which has entry 6 and appends
    /// the duplicate at index 8. Both are committed. Without the session table, the state would grow by 20.
    ///
    /// A check on the leader is not enough: it may not have applied entry 6 when the duplicate arrives. So each member decides here, and
    /// all must decide alike. The table therefore changes only with the log, and is stored in each snapshot and in the Raft metadata.
    /// Otherwise a member that installed a snapshot at index 7 would apply entry 8, while the others skip it. For the same reason, each
    /// member encodes and stores the response, also if no caller waits there: its size may decide which sessions are evicted. A request
    /// whose session may have been evicted is answered as expired, and not applied.
    ///
    /// A refusal for the wrong leader is stored like a response, so that a duplicate cannot take effect after the caller was refused.
    fn apply_once(
        &self,
        entry: &C::Entry,
        at: ApplyPoint,
        keys: &mut IdempotencyTable,
        command: &LogCommand,
        is_awaited: bool,
        apply: impl FnOnce(bool) -> io::Result<SessionReply>,
    ) -> io::Result<ApplyReply> {
        let index = entry.log_id.index;
        let request = command.request.as_ref().map(|request| tracing::field::display(&request.id));
        let _span = tracing::debug_span!(parent: None, "apply", request, index).entered();
        let Some(request) = &command.request else {
            return Ok(apply(is_awaited)?.reply);
        };

        let repeat = |first: &_| {
            if is_awaited { reply_to_duplicate(first, command) } else { ApplyReply::EMPTY }
        };
        if let Some(reply) = known_reply(&mut self.sessions.lock(), (index, request.id), repeat) {
            return Ok(reply);
        }

        let is_other = |(term, id): &_| C::LeaderId::new_committed(*term, *id) != entry.log_id.leader_id;
        let answer = match request.leader.filter(is_other) {
            Some((term, _)) => ApplyReply::NotLeader(term).into(),
            None => keys.apply_once(at, command, || apply(true))?,
        };

        let reply = if is_awaited { answer.reply.clone() } else { ApplyReply::EMPTY };
        // The table was not locked in the meantime, but only this task changes it.
        record_reply(&mut self.sessions.lock(), (index, request.id), answer);
        Ok(reply)
    }

    /// Records why the command of an entry has failed. Damage of a state on disk does not stop the node.
    fn fail_at(&self, entry: &C::Entry, error: &StateError) -> io::Error {
        let entry = EntryId::of::<C>(entry);
        let cause = error.cause();
        if error.is_of_program() {
            let reason = cause.downcast_ref::<StopReason>().cloned();
            return self.fail(reason.unwrap_or(StopReason::CannotApply { entry, cause: cause.to_string() }));
        }

        if error.is_damage()
            && let Some(damage) = self.backing.damage()
        {
            damage.found_by(entry, cause.to_string());
            return invalid(format!("log entry {entry} needs a damaged part of the state: {cause}"));
        }

        // `ENOSYS` of a disk has the same kind, but another program would not help.
        let own_error = cause.downcast_ref::<io::Error>().filter(|error| error.raw_os_error().is_none());
        let advice = match own_error.map(io::Error::kind) {
            Some(io::ErrorKind::Unsupported) => "start the node with a program that supports this state",
            _ => "check its disk, and start the node again",
        };
        let cause = format!(
            "the state failed at log entry {entry} ({cause}): {advice}; other members may have applied the entry"
        );
        self.fail(StopReason::Fatal { cause })
    }
}
