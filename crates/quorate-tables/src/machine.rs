//! The trait that an application implements.

use std::io::{self, Read};

use quorate_node::{Failed, Format, Time};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Error, HasTables, Loader, Rejection, Transaction, View};

/// A replicated state in [tables](crate::tables). All data is in the tables, so the type itself needs no fields.
///
/// The rules of a [`StateMachine`](quorate_node::StateMachine) hold here too: a command must have the same effect on each member, and must
/// not panic. The crate's documentation has an example.
pub trait TableMachine: HasTables + Sized + 'static {
    /// As [`StateMachine::Command`](quorate_node::StateMachine::Command).
    type Command: Serialize + DeserializeOwned + Send + 'static;

    /// As [`StateMachine::Response`](quorate_node::StateMachine::Response).
    type Response: Serialize + DeserializeOwned + Send + 'static;

    /// What [`Transaction::emit`] adds to the [feed](crate::Tables::feed). Use `()` if there are no events.
    type Event: Serialize + Send + Sync + 'static;

    /// Applies a command, and returns its response.
    ///
    /// # Errors
    ///
    /// Only those of `tx`. To refuse a command, say so in its response.
    fn apply(tx: &mut Transaction<Self>, command: Self::Command) -> Result<Self::Response, Error>;

    /// The response to a command that has exceeded a limit. Its changes and its events are discarded.
    fn rejected(cause: Rejection) -> Self::Response;

    /// Whether a command makes the state smaller. Only these are accepted while a disk is full, or a group is over its quota.
    fn frees_space(command: &Self::Command) -> bool;

    /// Whether commands get the cluster's [time](Transaction::now), and [timers](Self::next_wake) run.
    const USES_TIME: bool = false;

    /// The time of the earliest timer. The node asks often, so keep timers in a table whose key begins with their time.
    ///
    /// # Errors
    ///
    /// Only those of `view`.
    fn next_wake(_view: &View) -> Result<Option<Time>, Error> {
        Ok(None)
    }

    /// Handles the timers that are due at [`Transaction::now`], and deletes them. As [`StateMachine::wake`](quorate_node::StateMachine::wake).
    ///
    /// Its changes have no limit, and are held in memory. So take at most a thousand timers or so; the node calls it again for the rest.
    /// A row that cannot be stored stops each replica, as a panic does, because a timer has no response.
    ///
    /// # Errors
    ///
    /// Only those of `tx`.
    fn wake(_tx: &mut Transaction<Self>) -> Result<(), Error> {
        Ok(())
    }

    /// Fills the tables from the snapshot or the backup of a program without tables.
    ///
    /// For a state in memory, begin with `let old = OldState::default().read_snapshot(snapshot)?`. Each member converts its own last
    /// snapshot, and then applies the rest of its log. So the rows must be those that `apply` would have made.
    ///
    /// # Errors
    ///
    /// Any error leaves the old data as it was.
    fn convert(_snapshot: &mut dyn Read, _tables: &mut Loader<'_>) -> Result<(), Failed> {
        let cause = "the snapshot is that of a program without tables; implement `TableMachine::convert`";
        Err(io::Error::new(io::ErrorKind::InvalidData, cause).into())
    }

    /// As [`StateMachine::COMMAND_VERSION`](quorate_node::StateMachine::COMMAND_VERSION).
    const COMMAND_VERSION: u32 = 0;

    /// As [`StateMachine::command_version`](quorate_node::StateMachine::command_version).
    fn command_version(_command: &Self::Command) -> u32 {
        Self::COMMAND_VERSION
    }

    /// As [`StateMachine::WAKE_VERSION`](quorate_node::StateMachine::WAKE_VERSION).
    const WAKE_VERSION: u32 = 0;

    /// As [`StateMachine::needs_time`](quorate_node::StateMachine::needs_time).
    fn needs_time(_command: &Self::Command) -> bool {
        true
    }

    /// As [`StateMachine::requested`](quorate_node::StateMachine::requested).
    fn requested(command: &Self::Command) -> Option<&Self::Command> {
        Some(command)
    }

    /// As [`StateMachine::IS_ORDERED`](quorate_node::StateMachine::IS_ORDERED), for the lists within values.
    const IS_ORDERED: bool = true;

    /// As [`StateMachine::FORMAT`](quorate_node::StateMachine::FORMAT).
    const FORMAT: Format = Format::Postcard;

    /// As [`StateMachine::BY_POSITION`](quorate_node::StateMachine::BY_POSITION). Rows always have their names.
    const BY_POSITION: bool = false;
}
