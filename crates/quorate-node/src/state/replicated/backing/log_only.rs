//! The state of a log-only member, or witness: the position and the members, without the application's data or any response.

use std::io::{self, BufReader, Read};

use crate::state::application::command::{ApplyReply, LogCommand, SessionReply};
use crate::state::application::erased::{ApplyPoint, UntypedStateMachine, WriteSnapshot};
use crate::state::application::error::StateError;
use crate::state::records::header::read_header;
use crate::state::records::idempotency::IdempotencyTable;
use crate::state::records::raft_types::{LogId, NodeTypes};
use crate::state::replicated::{ReplicatedState, check_announced};

/// Takes the place of the application. Commands have no effect on it, and snapshots hold nothing of it.
pub struct LogOnly {
    /// The newest command version that the program reads. Members with a state must be able to run it.
    pub command_version: u32,
}

impl LogOnly {
    /// Notes only whether the cluster uses idempotency keys, and their retention.
    pub(super) fn pass_over(command: &LogCommand, keys: &mut IdempotencyTable) -> ApplyReply {
        keys.pass_over(command);
        ApplyReply::EMPTY
    }

    /// Takes the position from the header of a snapshot, and drops its sessions and keys.
    pub(super) fn load<C: NodeTypes>(
        state: &ReplicatedState<C>,
        expected: Option<LogId<C>>,
        input: &mut dyn Read,
    ) -> io::Result<()> {
        let position = read_header(&mut BufReader::new(input))?;
        check_announced(&position, expected)?;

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

    fn grows_memory(&self, command: &LogCommand) -> bool {
        command.application_payload().is_some()
    }

    fn memory_bytes(&self) -> Option<u64> {
        Some(0)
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
