//! The state of a log-only member, or witness: the position and the members, without the application's data or any response.

use std::io::{self, BufReader, Read};

use crate::state::application::command::{ApplyReply, LogCommand, SessionReply};
use crate::state::application::erased::{ApplyPoint, UntypedStateMachine, WriteSnapshot};
use crate::state::application::error::StateError;
use crate::state::records::idempotency::IdempotencyTable;
use crate::state::records::raft_types::{LogId, NodeTypes};
use crate::state::replicated::ReplicatedState;

/// Takes the place of the application. Commands have no effect on it, and snapshots hold nothing of it.
pub struct LogOnly {
    /// The newest command version that the program reads. Members with a state must be able to run it.
    pub command_version: u32,
}

impl LogOnly {
    /// Notes only whether the cluster uses idempotency keys.
    pub(super) fn pass_over(command: &LogCommand, keys: &mut IdempotencyTable) -> ApplyReply {
        if command.keyed().is_some() {
            *keys = IdempotencyTable::log_only(true);
        }
        ApplyReply::EMPTY
    }

    /// Takes the position from the header of a snapshot, and drops its sessions and keys.
    pub(super) fn load<C: NodeTypes>(
        state: &ReplicatedState<C>,
        expected: Option<LogId<C>>,
        input: &mut dyn Read,
    ) -> io::Result<()> {
        let (mut position, _) = state.read_header(expected, &mut BufReader::new(input))?;
        position.extras.keys = IdempotencyTable::log_only(position.extras.keys.is_used());

        state.restart_feeds_after(position.applied.as_ref());
        state.move_to(position);
        Ok(())
    }
}

impl UntypedStateMachine for LogOnly {
    fn command_version(&self) -> u32 {
        self.command_version
    }

    fn holds_state(&self) -> bool {
        false
    }

    fn check(&self, _command: &LogCommand) -> Result<(), String> {
        Ok(())
    }

    fn frees_space(&self, _command: &LogCommand) -> bool {
        false
    }

    fn apply(
        &self,
        _at: ApplyPoint,
        _command: &LogCommand,
        _is_awaited: bool,
    ) -> Result<SessionReply, StateError> {
        Ok(ApplyReply::EMPTY.into())
    }

    fn freeze(&self) -> WriteSnapshot {
        Box::new(|_| Ok(()))
    }

    fn install(&self, _input: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}
