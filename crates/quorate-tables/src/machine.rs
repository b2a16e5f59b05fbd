//! The trait that an application implements.

use std::io::{self, Read};

use quorate_node::{Failed, Format, Time};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Abort, Error, HasTables, Loader, Outcome, Rejection, Retention, Transaction, View};

/// A replicated state in [tables](crate::tables). All data is in the tables, so the type itself needs no fields.
///
/// The rules of a [`StateMachine`](quorate_node::StateMachine) hold here too: a command must have the same effect on each member, and must
/// not panic. The crate's documentation has an example.
pub trait TableMachine: HasTables + Sized + 'static {
    /// As [`StateMachine::Command`](quorate_node::StateMachine::Command).
    type Command: Serialize + DeserializeOwned + Send + 'static;

    /// As [`StateMachine::Response`](quorate_node::StateMachine::Response). Usually a `Result` of a reply and a refusal.
    type Response: Outcome + Serialize + DeserializeOwned + Send + 'static;

    /// What [`Transaction::emit`] adds to the [feed](crate::Tables::feed). Use `()` if there are no events.
    type Event: Serialize + DeserializeOwned + Send + Sync + 'static;

    /// Applies a command. With the response `Result<Reply, Refusal>`, this returns `Result<Reply, Abort<Refusal>>`.
    ///
    /// # Errors
    ///
    /// A refusal, or an error of `tx`; `?` returns both. The command then changes nothing, and has no events.
    ///
    /// Before cluster version 6, a refusal keeps the changes that came before it, as in 0.1.5.
    fn apply(
        tx: &mut Transaction<Self>,
        command: Self::Command,
    ) -> Result<<Self::Response as Outcome>::Reply, Abort<<Self::Response as Outcome>::Refusal>>;

    /// The response to a command that the tables have rejected, such as a duplicate in a unique index. Its changes and its events are discarded.
    fn rejected(cause: Rejection) -> Self::Response;

    /// Whether a command makes the state smaller. Only these are accepted while a disk is full, or a group is over its quota.
    fn frees_space(command: &Self::Command) -> bool;

    /// Which events are kept for subscribers that return later. By default, the newest 16 MiB.
    const KEEP_EVENTS: Retention = Retention::Bytes(16 * 1024 * 1024);

    /// Raise this in each release that adds or removes an [`Index`](crate::Index) or a [`Rewrite`](crate::Rewrite), and pass the new number to
    /// its `since` or `until`. That change begins once all members run the release. From then on, the former release cannot return.
    ///
    /// It never falls. Members report it in place of [`COMMAND_VERSION`](Self::COMMAND_VERSION). So if you use both, this must be the greater one,
    /// and a new command version must exceed the schema version of the former release.
    const SCHEMA_VERSION: u32 = 0;

    /// Whether commands get the cluster's [time](Transaction::now), and [timers](Self::next_wake) run.
    const USES_TIME: bool = false;

    /// The time of the earliest timer. The node asks often, so keep timers in a table or an index whose key begins with their time. Use a new
    /// index here and in [`wake`](Self::wake) only if it [is ready](View::is_ready).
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
    /// A row that cannot be stored, also a duplicate, stops each replica, as a panic does, because a timer has no response.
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
