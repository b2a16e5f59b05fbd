//! A test helper for applications: looks for nondeterminism and incomplete snapshots in a state machine in memory. It compares only the
//! responses and timers of two copies, not their states.
//!
//! `storage/disk_state_check.rs` does the same for a state on disk.

use std::time::Duration;

use crate::api::time::Time;
use crate::state::application::command::{ApplyReply, LogCommand};
use crate::state::application::digest::response_checksum;
use crate::state::application::erased::{ApplicationState, ApplyPoint, UntypedStateMachine};
use crate::state::application::state_machine::StateMachine;

/// Checks that a state machine can be replicated. For the tests of an application.
///
/// Runs `commands` on two copies of the state that `new` returns, and compares their responses. One of the copies is
/// written to a snapshot and restored from it after 1, 2, 4, 8, … commands. So pass commands that use every part of
/// the state. If the state has a clock, a second passes between two commands, and it is woken when it asks for that.
///
/// ```
/// # use serde::{Deserialize, Serialize};
/// # #[derive(Clone, Default, Serialize, Deserialize)]
/// # struct Counter(u64);
/// # impl quorate_node::StateMachine for Counter {
/// #     type Command = u64;
/// #     type Response = u64;
/// #     fn apply(&mut self, _index: u64, add: u64) -> u64 {
/// #         self.0 += add;
/// #         self.0
/// #     }
/// # }
/// quorate_node::check_state_machine(Counter::default, [1, 2, 40]).unwrap();
/// ```
///
/// # Errors
///
/// The problem, and the command that causes it: a type that does not decode to the same value, a panic, a response that
/// differs between the copies, or a snapshot that cannot be restored.
pub fn check_state_machine<S: StateMachine>(
    new: impl Fn() -> S,
    commands: impl IntoIterator<Item = S::Command>,
) -> Result<(), String> {
    let (plain, restored) = (ApplicationState::new(new()), ApplicationState::new(new()));
    let mut index = 0;
    for (number, command) in (1u64..).zip(commands) {
        let failed = |cause: String| format!("command {number}: {cause}");
        let (command, time) =
            (plain.command(&command, usize::MAX, 0).map_err(failed)?, Some(time_of(number)));
        let [due, other] = [&plain, &restored].map(|state| state.next_wake().map_err(failed));
        if due != other {
            return Err(failed("the timers before it differ between two copies of the state".to_owned()));
        }
        if plain.wake_version().is_some() && due?.is_some_and(|due| Some(due) <= time) {
            index += 1;
            for state in [&plain, &restored] {
                state
                    .apply(ApplyPoint { index, time }, &LogCommand::wake(0), false)
                    .map_err(|error| failed(error.to_string()))?;
            }
        }
        index += 1;
        let [left, right] =
            [&plain, &restored].map(|state| respond(state, ApplyPoint { index, time }, &command));
        if left.map_err(failed)? != right.map_err(failed)? {
            return Err(failed("its responses differ between two copies of the state".to_owned()));
        }
        if number.is_power_of_two() {
            let mut snapshot = Vec::new();
            let written = restored.freeze()(&mut snapshot);
            let read = written.and_then(|()| restored.install(&mut snapshot.as_slice()));
            read.map_err(|error| format!("the snapshot after command {number}: {error}"))?;
        }
    }
    Ok(())
}

/// The time of the command with this number.
pub(crate) fn time_of(number: u64) -> Time {
    Time::from_millis(1_800_000_000_000) + Duration::from_secs(number)
}

/// The digest of the response to a command.
fn respond<S: StateMachine>(
    state: &ApplicationState<S>,
    at: ApplyPoint,
    command: &LogCommand,
) -> Result<u64, String> {
    digest::<S>(state.apply(at, command, true).map_err(|error| error.to_string())?.reply)
}

/// The digest of a response.
pub(crate) fn digest<S: StateMachine>(reply: ApplyReply) -> Result<u64, String> {
    Ok(response_checksum::<S>(Some(&reply.decode::<S>(S::FORMAT.into())?)))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Sum {
        total: u64,
        #[serde(skip)]
        forgotten: u64,
    }

    static CALLS: AtomicU64 = AtomicU64::new(0);

    impl StateMachine for Sum {
        type Command = u64;
        type Response = u64;

        fn apply(&mut self, _index: u64, add: u64) -> u64 {
            match add {
                7 => CALLS.fetch_add(1, Ordering::Relaxed),
                8 => self.forgotten,
                _ => {
                    self.total += add;
                    self.forgotten += add;
                    self.total
                }
            }
        }
    }

    #[test]
    fn a_state_machine_that_differs_between_nodes_is_found() {
        assert_eq!(check_state_machine(Sum::default, [1, 2, 3]), Ok(()));
        let outside = check_state_machine(Sum::default, [1, 7]).unwrap_err();
        assert!(outside.starts_with("command 2: its responses differ"), "{outside}");
        let forgotten = check_state_machine(Sum::default, [1, 8]).unwrap_err();
        assert!(forgotten.starts_with("command 2: its responses differ"), "{forgotten}");
    }
}
