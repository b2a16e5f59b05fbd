//! The state machine of each group. It reports each command to the model, and its state names everything that it has applied.

use std::cell::Cell;
use std::io::{self, BufRead as _};
use std::sync::Arc;
use std::time::Duration;

use quorate_node::fleet::GroupId;
use quorate_node::testing::World;
use quorate_node::{Feed, Snapshot, StateMachine, Time};
use serde::{Deserialize, Serialize};

use crate::divergence::application::{Mark, Spot, release};
use crate::fleet::model::View;
use crate::fleet::record;
use crate::fleet::skip::note_fatal;
use crate::fleet::tickets::Tickets;

/// Size of a block of ballast in a snapshot, in bytes.
const BLOCK_BYTES: usize = 1 << 10;
/// CPU time to drop a state of [`SLOW_TO_DROP`]. It exceeds each election timeout.
const DROP_TIME: Duration = Duration::from_millis(2500);
/// The message of each panic that an act causes.
pub(crate) const POISONED: &str = "the state machine is poisoned";

thread_local! {
    /// The group whose states take long to drop. It is not in the record, which may be borrowed during a drop.
    pub(crate) static SLOW_TO_DROP: Cell<Option<GroupId>> = const { Cell::new(None) };
}

#[derive(Debug)]
pub(crate) struct Ledger {
    pub(crate) view: View,
    /// The data that a split hands to another group.
    pub(crate) has_token: bool,
    /// Blocks that make snapshots large.
    ballast: usize,
    pub(crate) spot: Spot,
    pub(crate) tickets: Tickets,
    /// A temporary copy shares it with its state.
    pub(crate) events: Arc<Feed<u64>>,
}

pub(crate) type Frozen = (View, bool, usize, Spot, Tickets);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) group: GroupId,
    /// Unique in a run.
    pub(crate) id: u64,
    pub(crate) load: Load,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Load {
    None,
    /// Takes space in the log.
    Passing(String),
    /// Takes space in the state too.
    Kept(String),
    /// Frees the space in the state.
    Trim,
    /// Adds or removes the token.
    Token(bool),
    Marked(Mark),
    Ticket,
    /// Stops each replica that applies it.
    Fatal,
    /// Needs the time, and sets no timer.
    Timed,
}

impl Ledger {
    pub(crate) fn new(group: GroupId) -> Self {
        Self::at(View { group, life: 0, length: 0 }, 0)
    }

    pub(crate) fn at(view: View, ballast_kib: usize) -> Self {
        let (spot, tickets, events) = Default::default();
        Self { view, has_token: false, ballast: ballast_kib, spot, tickets, events }
    }

    pub(crate) fn thaw((view, has_token, ballast, spot, tickets): Frozen, events: Arc<Feed<u64>>) -> Self {
        Self { view, has_token, ballast, spot, tickets, events }
    }

    /// A temporary copy, as a state on disk gives it to a read.
    pub(crate) fn ledger(&self) -> Self {
        Self::thaw(self.freeze(), self.events.clone())
    }

    /// The size of a state on disk. Each command changes it, so that a stale size shows.
    pub(crate) fn bytes((view, _, ballast, ..): &Frozen) -> u64 {
        (ballast * BLOCK_BYTES + view.length % 100) as u64
    }
}

impl StateMachine for Ledger {
    type Command = Command;
    type Response = (View, bool);

    fn apply(&mut self, index: u64, command: Command) -> (View, bool) {
        let before = self.view;
        if command.load == Load::Fatal {
            note_fatal(before.group, index);
        }
        if record::is_poisoned(before.group) || command.load == Load::Fatal {
            // Unlike `panic!`, this does not call the hook, which reports all other panics.
            std::panic::resume_unwind(Box::new(POISONED));
        }
        if command.load == Load::Ticket {
            self.events.push(index, self.tickets.issue(command.id));
            return (before, false);
        }
        self.view = before.after(command.id);
        record::check(|model| model.applied(before, index, command.group, command.id));
        match command.load {
            Load::None | Load::Passing(_) | Load::Ticket | Load::Fatal | Load::Timed => {}
            Load::Kept(text) => self.ballast += text.len() / BLOCK_BYTES,
            Load::Trim => self.ballast = 0,
            Load::Token(has_token) => self.has_token = has_token,
            Load::Marked(mark) => return (self.view, self.spot.apply(before.group, index, mark)),
        }
        (self.view, false)
    }

    fn clock(&mut self) -> Option<&mut Time> {
        Some(&mut self.tickets.now)
    }

    fn needs_time(command: &Command) -> bool {
        matches!(command.load, Load::Ticket | Load::Timed)
    }

    fn next_wake(&self) -> Option<Time> {
        self.tickets.expiries.first().map(|(expiry, _)| *expiry)
    }

    fn wake(&mut self, index: u64) {
        self.events.push(index, self.tickets.expire());
    }

    fn restored(&mut self, _index: u64) {
        self.view = record::model(|model| model.restored(self.view));
    }

    fn frees_space(command: &Command) -> bool {
        command.load == Load::Trim
    }
}

/// A line of JSON, and then the blocks. Each block differs from its neighbours, so a part of a snapshot that is misplaced shows.
impl Snapshot for Ledger {
    type Frozen = Frozen;

    fn compared_version() -> u64 {
        release()
    }

    fn freeze(&self) -> Self::Frozen {
        (self.view, self.has_token, self.ballast, self.spot, self.tickets.clone())
    }

    fn write_snapshot(frozen: Self::Frozen, out: &mut dyn io::Write) -> io::Result<()> {
        writeln!(out, "{}", serde_json::to_string(&frozen)?)?;
        (0..frozen.2).try_for_each(|number| out.write_all(&block(number)))
    }

    fn read_snapshot(&self, input: &mut dyn io::Read) -> io::Result<Self> {
        let (mut input, mut line, mut read) = (io::BufReader::new(input), String::new(), [0; BLOCK_BYTES]);
        input.read_line(&mut line)?;
        let (view, has_token, ballast, spot, tickets) = serde_json::from_str(&line)?;
        for number in 0..ballast {
            io::Read::read_exact(&mut input, &mut read)?;
            if read != block(number) {
                return Err(io::Error::new(io::ErrorKind::InvalidData, format!("block {number} differs")));
            }
        }
        Ok(Self { view, has_token, ballast, spot, tickets, events: Arc::default() })
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        let is_copy = Arc::strong_count(&self.events) > 1;
        if !is_copy && self.view.life != 0 && SLOW_TO_DROP.get() == Some(self.view.group) {
            World::compute(DROP_TIME);
        }
    }
}

fn block(number: usize) -> [u8; BLOCK_BYTES] {
    [1 + (number % 251) as u8; BLOCK_BYTES]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_with_misplaced_blocks_is_rejected() {
        let (ledger, mut bytes) = (Ledger::at(View { group: 1, life: 2, length: 3 }, 2), Vec::new());
        Ledger::write_snapshot(ledger.freeze(), &mut bytes).unwrap();
        assert_eq!(ledger.read_snapshot(&mut &*bytes).unwrap().freeze(), ledger.freeze());
        let blocks = bytes.len() - 2 * BLOCK_BYTES;
        bytes[blocks..].rotate_left(BLOCK_BYTES);
        assert!(ledger.read_snapshot(&mut &*bytes).is_err());
    }
}
