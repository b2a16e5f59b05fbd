//! The traits that an application implements: its state, and how a command changes it.
//!
//! They are for a state in memory, and `erased.rs` calls them. `disk_state_machine.rs` has the trait for a state on
//! disk.

use std::io;

use quorate_codec::{Outline, comparison_digest, ordered_digest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::api::time::Time;
use crate::state::application::command::Format;
use crate::state::application::digest::{BY_NAME, program_id, write_digest};
use crate::state::application::layout::ValueLayout;
use crate::state::application::serde_snapshot::{self, Scratch};
use crate::state::application::table_query::{PrintRow, TableQuery, TableResult};

/// A state that is replicated by applying the same commands in the same order on every node.
///
/// [`apply`](Self::apply) must depend on the state and the command alone: no clocks, no random numbers, no iteration
/// order of a hash map, no external input. Avoid floating-point functions such as `powf`, `exp` and `ln`, whose results depend on the
/// platform and the version of Rust. Members that differ raise an [alarm](crate::docs::divergence).
/// For leases, retries and schedules,
/// the cluster has a [time](Self::clock) and [timers](Self::next_wake).
///
/// The state is kept in memory, behind a lock that readers share. On disk, it consists of the newest snapshot and the
/// log. After a restart, the snapshot is loaded, and the commands after it are applied again. So every side effect of
/// `apply` must be safe to repeat.
///
/// # Changing the types later
///
/// Commands, responses and states may be any serde type. You may add variants, add fields with a default, and reorder both. A value that a
/// member would read differently than it was written is refused, with its path.
///
/// ```
/// #[derive(serde::Serialize, serde::Deserialize)]
/// enum Command {
///     /// New in this release, like `discount`.
///     Refund { ticket: u64 },
///     Sell { price: u64, #[serde(default)] discount: u64 },
/// }
/// ```
///
/// Restart the members with the new program one by one, in any order. Until all run it, a refund or a sale with a discount gets
/// [`TooNew`](crate::ProposeError::TooNew), which names an old member. Other commands work. The old program can come back until a new command
/// is applied.
///
/// Old commands must keep their effect and their response, because each member replays the log from its own last snapshot. To rename a variant
/// or a field, keep its stored name with `#[serde(rename = "old")]`. To remove a field of the state, list it in
/// [`DROPPED_FIELDS`](Self::DROPPED_FIELDS). If an old program would decode a new command but apply it differently, raise
/// [`COMMAND_VERSION`](Self::COMMAND_VERSION), and return the new version from [`command_version`](Self::command_version) for that command.
///
/// # What the node checks
///
/// The data directory keeps a small example for each variant and field that a command has used, up to 1 MiB in all. Strings and numbers in
/// an example are placeholders, unless `Deserialize` rejects those or [trials are off](crate::allow_trials).
///
/// | mistake | result |
/// |---|---|
/// | a program cannot read an example, after a rename or a downgrade | its start, join or restore fails with [`IncompatibleCommands`](crate::StopReason::IncompatibleCommands) |
/// | a command has a variant or field that a member lacks | [`TooNew`](crate::ProposeError::TooNew); the node logs the path |
/// | a member would lose a part of an entry or of a snapshot | it stops, and names the path |
/// | a caller would lose a part of a response | [`NoResponse`](crate::ProposeError::NoResponse) |
///
/// While the members run different executables, one member with each other executable reads each command before it enters the log. If all
/// members with an executable are down, a quorum of the others suffices. A member that returns, and cannot read such a command, stops and asks
/// for its upgrade.
///
/// If a refusal of a start is wrong, for example because no log holds a removed variant any more, use [`accept_command_type`](crate::Builder::accept_command_type).
/// For a backup, restore it with the program that wrote it, and then start the other one with that option.
///
/// Only a named field can be added: a longer tuple is refused, and so is a unit variant that gets fields.
///
/// Do not change a default. If older commands lack that field, the program is refused. The default of a field of the state, or of one that
/// `skip_serializing_if` leaves out, is stored nowhere. There, only the comparison of states finds the change, and raises the alarm
/// [`diverged`](crate::docs::divergence).
///
/// Do not add a field beside a flattened map. If a client uses its name as a key, the upgraded members stop at that command. Only the
/// encoding by name tells a key from a field: with [`Format::Json`] and data by position, those members read the key as the field.
///
/// No check sees `untagged` variants that serialize alike, a rename from or to a field that `skip_serializing_if` omits, swapped tuple
/// fields of one type, or the lost order of a list that becomes a set.
/// A state with `deny_unknown_fields` or a flattened map refuses the snapshots of a program with a further field.
///
/// # Data by position
///
/// With [`BY_POSITION`](Self::BY_POSITION), commands and responses have
/// [`FORMAT`](Self::FORMAT). In postcard, the only legal change is a new variant at the end of an enum. Other changes are refused as above,
/// except in a response that no member has given yet. The first use of a variant gets `TooNew` while all
/// members with some other executable are down. If a command is too large to keep as an example, and cannot be shrunk, each other executable
/// needs [`accept_command_type`](crate::Builder::accept_command_type).
///
/// A command that exceeds [the limit](crate::Builder::command_bytes_max) only because of its names is compressed. If
/// it is still too large, it is refused. So is a command whose type decodes only by position, unless you set `BY_POSITION`.
///
/// # Example
///
/// ```
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Counter(u64);
///
/// impl quorate_node::StateMachine for Counter {
///     type Command = u64;
///     type Response = u64;
///     fn apply(&mut self, _index: u64, add: u64) -> u64 {
///         self.0 = self.0.wrapping_add(add);
///         self.0
///     }
/// }
/// ```
pub trait StateMachine: Snapshot {
    /// A command: it is proposed, stored in the log of every node, and applied.
    ///
    /// Each command is encoded and decoded again before it is proposed. If the result is not the same command, it is
    /// rejected with [`NotAccepted::Invalid`](crate::errors::NotAccepted::Invalid).
    type Command: Serialize + DeserializeOwned + Send + 'static;

    /// The result of [`apply`](Self::apply), which is returned to the caller that proposed the command.
    ///
    /// If a response cannot be encoded, the command is applied all the same, and the caller gets
    /// [`ProposeError::NoResponse`](crate::ProposeError::NoResponse).
    type Response: Serialize + DeserializeOwned + Send + 'static;

    /// The format of commands and responses that are stored [by position](Self::BY_POSITION). A new application does not set it.
    const FORMAT: Format = Format::Postcard;

    /// Stores all commands and responses in [`FORMAT`](Self::FORMAT): by position, without names.
    ///
    /// That saves bytes and time. But [some types](Format::Postcard) are refused, and the only legal change of a type is a new variant at
    /// the end of an enum.
    const BY_POSITION: bool = false;

    /// Whether the command version alone tells what a member reads, so that a first use never waits for a member that is down. For the
    /// key-value server, whose tests pin the bytes of each version.
    #[doc(hidden)]
    const IS_VERSIONED: bool = false;

    /// The paths of the fields that this program drops from an older state on purpose, such as `&["cache", "jobs[].note"]`.
    ///
    /// A program that would lose a value of a snapshot or a backup is refused, with the path of that value. To remove the field, or to
    /// convert it in `Deserialize`, list the path here. It covers all that the field contains, `[]` means each element or key, and the
    /// empty path means the whole state. Keep it for as long as you keep older backups.
    ///
    /// The former program reads the new snapshots only if it has a default for the field.
    const DROPPED_FIELDS: &'static [&'static str] = &[];

    /// Whether each list in the state has the same order on all members. By default it has, and members [compare](crate::docs::divergence)
    /// that order. If only the order differs, they raise an alarm, and go on serving.
    ///
    /// Set it to `false` if your own serde code, a set from another crate, or your own [`Snapshot`] writes a hash table as a list. Members
    /// with differently ordered queues then raise no alarm either. Maps, `HashSet` and `BinaryHeap` of a state with serde's traits are
    /// always compared without their order.
    const IS_ORDERED: bool = true;

    /// The newest version of [`Command`](Self::Command) that this program reads. Raise it by one if an old program
    /// would apply a new command differently; see [above](Self#changing-the-types-later).
    const COMMAND_VERSION: u32 = 0;

    /// The oldest command version with which a program reads this command, and applies it in the same way.
    ///
    /// The default is the newest version. During an upgrade, it would make the cluster reject all commands of upgraded
    /// members. So return the old version for commands that the old program can read.
    fn command_version(_command: &Self::Command) -> u32 {
        Self::COMMAND_VERSION
    }

    /// Applies a command to the state, and returns the response.
    ///
    /// `index` is the position of the command in the replicated log: it grows with each command, the same on every
    /// node, with gaps where the log holds entries of its own. It can serve as a revision number.
    ///
    /// This runs under the lock that readers share, so it should take microseconds.
    ///
    /// It must not panic. A command that one member cannot apply most likely fails on the others too, and each stops at
    /// this index with [`StopReason::CannotApply`](crate::StopReason::CannotApply). To continue, start them with a
    /// program that can apply the command, or with [`Builder::skip_entry`](crate::Builder::skip_entry). In a fleet,
    /// only its group stops (`docs/how-to/groups.md#when-a-command-stops-a-group`).
    fn apply(&mut self, index: u64, command: Self::Command) -> Self::Response;

    /// The field in which the state wants the cluster's [`Time`]. By default there is none, and no entry is stamped.
    ///
    /// The node sets the field before it calls [`apply`](Self::apply) or [`wake`](Self::wake). Return the same field each time.
    ///
    /// ```
    /// use quorate_node::{StateMachine, Time};
    /// use std::time::Duration;
    ///
    /// /// A lock that is free again ten seconds after its holder asked for it last.
    /// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// struct Lock {
    ///     now: Time,
    ///     held: Option<(String, Time)>,
    /// }
    ///
    /// impl StateMachine for Lock {
    ///     type Command = String;
    ///     type Response = bool;
    ///     fn apply(&mut self, _index: u64, name: String) -> bool {
    ///         let is_granted = self.held.as_ref().is_none_or(|(holder, _)| *holder == name);
    ///         if is_granted {
    ///             self.held = Some((name, self.now + Duration::from_secs(10)));
    ///         }
    ///         is_granted
    ///     }
    ///     fn clock(&mut self) -> Option<&mut Time> {
    ///         Some(&mut self.now)
    ///     }
    ///     fn next_wake(&self) -> Option<Time> {
    ///         self.held.as_ref().map(|(_, end)| *end)
    ///     }
    ///     fn wake(&mut self, _index: u64) {
    ///         self.held.take_if(|(_, end)| *end <= self.now);
    ///     }
    /// }
    /// ```
    ///
    /// To add time to a program that runs already, [raise the command version](Self#changing-the-types-later), and implement
    /// [`needs_time`](Self::needs_time) and [`WAKE_VERSION`](Self::WAKE_VERSION).
    fn clock(&mut self) -> Option<&mut Time> {
        None
    }

    /// Whether the leader stamps a command with its time, if the state has a [`clock`](Self::clock). By default, it stamps all.
    ///
    /// Other commands see the time of the last timestamp, which may be long ago. Programs without a clock can read them.
    fn needs_time(_command: &Self::Command) -> bool {
        true
    }

    /// The earliest time at which a state with a [`clock`](Self::clock) has something to do. By default, this is `None`.
    ///
    /// When that time has come, the leader writes one entry, and every member calls [`wake`](Self::wake). Nothing is written while
    /// nothing is due. The leader asks up to 100 times a second, under the lock that readers share.
    fn next_wake(&self) -> Option<Time> {
        None
    }

    /// Does what is due at the time in the [`clock`](Self::clock). The rules of [`apply`](Self::apply) hold here too.
    ///
    /// Timers are never early, but late while there is no leader. A command may come first, so that nothing is due any more. If
    /// there is too much for one call, leave the rest: [`next_wake`](Self::next_wake) then asks for another one. The state is
    /// also woken while a full disk makes the cluster reject commands.
    fn wake(&mut self, _index: u64) {}

    /// The oldest command version whose program does the same in [`wake`](Self::wake). Timers wait until all members have it.
    const WAKE_VERSION: u32 = 0;

    /// As [`DiskStateMachine::SCHEMA_VERSION`](crate::DiskStateMachine::SCHEMA_VERSION).
    #[doc(hidden)]
    const SCHEMA_VERSION: Option<u32> = None;

    /// The [digest](crate::disk::Mark::schema_digest) of a schema version.
    #[doc(hidden)]
    fn schema_digest(_version: u32) -> Option<u32> {
        None
    }

    /// Answers an operator, if [`SCHEMA_VERSION`](Self::SCHEMA_VERSION) is set. Blocks.
    #[doc(hidden)]
    fn read_tables(&self, _query: TableQuery) -> TableResult {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Prints the rows of a snapshot, if [`SCHEMA_VERSION`](Self::SCHEMA_VERSION) is set. Blocks.
    #[doc(hidden)]
    fn dump_tables(_snapshot: &mut dyn io::Read, _print: PrintRow<'_>) -> Result<(), crate::Failed> {
        Err("this state has no tables".into())
    }

    /// Whether the state has a clock. For [`Disk`](crate::Disk), which gets the time in another way.
    #[doc(hidden)]
    fn uses_time(&mut self) -> bool {
        self.clock().is_some()
    }

    /// Tells the state that it continues in a new cluster, after it was [restored](crate::recovery::restore) from a backup. All
    /// later commands have greater indexes than `index`.
    ///
    /// Clients of the old cluster may have seen any index up to it. So a state that uses indexes as revisions must not
    /// present itself as older than `index`, and must not promise the changes since a smaller one. By default, this does
    /// nothing.
    fn restored(&mut self, _index: u64) {}

    /// Whether a command makes the state smaller. Such commands are accepted while a full disk or memory makes the cluster reject
    /// all others with [`NotAccepted::NoSpace`](crate::errors::NotAccepted::NoSpace). By default, no command does.
    fn frees_space(_command: &Self::Command) -> bool {
        false
    }

    /// Whether a command may let the state take more memory. Only such commands are refused while the memory is full. By default, these
    /// are all that do not [free space](Self::frees_space). Return `false` also for a command such as the renewal of a lease.
    fn grows_memory(command: &Self::Command) -> bool {
        !Self::frees_space(command)
    }

    /// The memory that the state occupies, in bytes, for [`Builder::memory_bytes_max`](crate::Builder::memory_bytes_max). The node asks
    /// after each command, so keep a running total.
    ///
    /// By default, the size is unknown, and the whole process counts as the state. That is safe, but other parts of the program count
    /// too, and a process often keeps its size after deletions until it is restarted.
    fn memory_bytes(&self) -> Option<u64> {
        None
    }

    /// What a remote client asks for with a command, to detect a request id or a key that it uses for two commands. The second
    /// one is then rejected with [`NotAccepted::Reused`](crate::errors::NotAccepted::Reused), instead of answered with the response
    /// to the first one.
    ///
    /// By default, the whole command is compared. All copies of a request must ask for the same. So if your server adds something that
    /// can differ between copies, such as a time, return only the part that the client has given, or `None` to compare nothing.
    fn requested(command: &Self::Command) -> Option<&Self::Command> {
        Some(command)
    }

    /// Runs a query, and fails with the cause if a read of the disk has failed in it, also one whose error the query has ignored.
    #[doc(hidden)]
    fn guard_read<T>(&self, read: impl FnOnce() -> T) -> Result<T, String> {
        Ok(read())
    }
}

/// How a state is written to a snapshot and read back.
///
/// This is implemented for every state with `Clone` and serde's `Serialize` and `Deserialize`. Such a state is written
/// with the names of its fields and variants. A later program may add variants, add fields with `#[serde(default)]`, and reorder both. A
/// program that would lose a value is refused, unless it [drops that field](StateMachine::DROPPED_FIELDS).
///
/// The state must decode to the same state, and have at most 576 levels of structs and collections. Otherwise it
/// cannot be saved (`docs/how-to/divergence.md#a-state-that-cannot-be-saved`), and the log is kept instead.
///
/// That check takes time, and memory for one more copy of the state. A backup and the [checks for divergence](crate::docs::divergence) may
/// hold further copies at the same time.
///
/// Above 1 MiB, the encoded bytes pass through a temporary file, so they are written twice. They stay in memory in these cases:
///
/// - The disk lacks a reserve and about five times the size of this snapshot or of the previous one, or cannot create the file.
/// - A snapshot with such a file has hit a disk quota. A single node then uses none until it starts again.
/// - Your own code calls `write_snapshot`, for example for a part of its state.
///
/// The decoder buffers one string at a time. It also keeps each string that a `Deserialize` may borrow: those of types other than
/// `String`, and within `flatten`, `untagged` and `tag`. The sessions and keys of clients are encoded in one buffer.
///
/// Your own calls of `write_snapshot` write JSON, or the named encoding if JSON cannot hold the state. Your own calls of `read_snapshot` refuse
/// each loss; to drop a field there, call [`read_snapshot_dropping`](Self::read_snapshot_dropping).
///
/// If a panic ends your process, see [`allow_trials`](crate::allow_trials).
///
/// For a large state, implement this trait with a
/// [`Frozen`](Self::Frozen) type that is cheap to create, such as a persistent map.
///
/// ```
/// use std::io::{self, Read, Write};
/// use std::sync::Arc;
///
/// struct Page(Arc<Vec<u8>>);
///
/// impl quorate_node::StateMachine for Page {
///     type Command = Vec<u8>;
///     type Response = ();
///     fn apply(&mut self, _index: u64, page: Vec<u8>) {
///         self.0 = Arc::new(page);
///     }
/// }
///
/// impl quorate_node::Snapshot for Page {
///     type Frozen = Arc<Vec<u8>>;
///     fn freeze(&self) -> Arc<Vec<u8>> {
///         self.0.clone()
///     }
///     fn write_snapshot(frozen: Arc<Vec<u8>>, out: &mut dyn Write) -> io::Result<()> {
///         out.write_all(&frozen)
///     }
///     fn read_snapshot(&self, input: &mut dyn Read) -> io::Result<Self> {
///         let mut page = Vec::new();
///         input.read_to_end(&mut page)?;
///         Ok(Self(Arc::new(page)))
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be written to a snapshot",
    label = "needs `Clone`, `Serialize` and `Deserialize`",
    note = "derive `Clone`, `serde::Serialize` and `serde::Deserialize`, or implement `quorate_node::Snapshot`"
)]
pub trait Snapshot: Sized + Send + Sync + 'static {
    /// A view of the state that later commands do not change, cheap to take (a number, an `Arc`, a persistent map).
    type Frozen: Send + 'static;

    /// Takes a view of the state as it is now; a snapshot is written from it while commands go on.
    ///
    /// This runs under the lock that readers share. Like the writing of the view, it may run on a thread outside of Tokio's runtime.
    fn freeze(&self) -> Self::Frozen;

    /// Writes a frozen view, on a thread where blocking is allowed.
    ///
    /// Equal states should give equal bytes, so that two nodes' snapshots of one index can be compared. `out` is
    /// buffered, checksummed and made durable by the caller.
    ///
    /// # Errors
    ///
    /// Errors of `out`. The node then keeps the previous snapshot and more of the log, and tries again later.
    fn write_snapshot(frozen: Self::Frozen, out: &mut dyn io::Write) -> io::Result<()>;

    /// As [`write_snapshot`](Self::write_snapshot), but keeps the view. `None` if that is not possible. For [`Disk`](crate::Disk).
    #[doc(hidden)]
    fn write_and_keep(_frozen: &Self::Frozen, _out: &mut dyn io::Write) -> Option<io::Result<()>> {
        None
    }

    /// Reads the state that [`write_snapshot`](Self::write_snapshot) wrote, on a thread where blocking is allowed.
    ///
    /// `self` is the state that is about to be replaced. Take over only what is not replicated, such as a path or a
    /// channel to watchers. `input` is buffered, and its checksum was verified before.
    ///
    /// # Errors
    ///
    /// Errors of `input`, and `InvalidData` for bytes that are not a snapshot. The node then stops with
    /// [`StopReason::Fatal`](crate::StopReason::Fatal) instead of continuing with an empty state.
    fn read_snapshot(&self, input: &mut dyn io::Read) -> io::Result<Self>;

    /// As [`write_snapshot`](Self::write_snapshot), with `scratch` in place of a buffer, and with the names of all fields.
    #[doc(hidden)]
    fn write_snapshot_streamed(
        frozen: Self::Frozen,
        out: &mut dyn io::Write,
        _scratch: &Scratch,
    ) -> io::Result<()> {
        Self::write_snapshot(frozen, out)
    }

    /// As [`read_snapshot`](Self::read_snapshot), but a state with serde's traits may lose the fields with these paths, which are as in
    /// [`StateMachine::DROPPED_FIELDS`]. For your own calls, in a conversion or an import.
    ///
    /// # Errors
    ///
    /// As [`read_snapshot`](Self::read_snapshot).
    fn read_snapshot_dropping(&self, input: &mut dyn io::Read, _dropped: &[&str]) -> io::Result<Self> {
        self.read_snapshot(input)
    }

    /// Checks that a state with serde's traits can be saved and read back.
    #[doc(hidden)]
    fn check_savable(_frozen: Self::Frozen, _scratch: &Scratch) -> io::Result<()> {
        Ok(())
    }

    /// Writes the bytes by which members [compare their states](crate::docs::divergence). By default, that is the snapshot.
    ///
    /// Implement this if the snapshots of equal states differ by more than their order, for example by a date or by compression.
    ///
    /// # Errors
    ///
    /// Errors of `out`. The state is then not compared.
    fn write_compared(frozen: Self::Frozen, out: &mut dyn io::Write) -> io::Result<()> {
        Self::write_snapshot(frozen, out)
    }

    /// As [`write_compared`](Self::write_compared), for a state that [is ordered](StateMachine::IS_ORDERED).
    #[doc(hidden)]
    fn write_compared_in_order(frozen: Self::Frozen, out: &mut dyn io::Write) -> io::Result<()> {
        Self::write_compared(frozen, out)
    }

    /// Whether this is a [`Disk`](crate::Disk), whose reads may block.
    #[doc(hidden)]
    const IS_ON_DISK: bool = false;

    /// Whether [`write_compared`](Self::write_compared) gives equal states equal bytes, in the same order.
    ///
    /// If so, a member whose values have only changed places is outvoted. By default, the snapshot may list a hash map, so that member
    /// only raises the alarm for [another order](StateMachine::IS_ORDERED).
    const IS_CANONICAL: bool = false;

    /// The version of these bytes. Change it with their format: states are compared only if this and the
    /// [command version](StateMachine::COMMAND_VERSION) are equal. A state with serde's traits needs no version.
    fn compared_version() -> u64 {
        0
    }

    /// 1 if the digests are known to be those of 0.1.3. They are not if `write_compared` calls that of a part with serde's traits.
    #[doc(hidden)]
    const DIGEST_VERSION: u32 = 2;

    /// The layout of a state with serde's traits.
    #[doc(hidden)]
    fn serde_layout(&self) -> Option<ValueLayout> {
        None
    }

    /// The digests of the fields of a state with serde's traits.
    #[doc(hidden)]
    fn field_digests(_frozen: Self::Frozen) -> Option<Outline> {
        None
    }
}

impl<S: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> Snapshot for S {
    type Frozen = S;

    const IS_CANONICAL: bool = true;
    const DIGEST_VERSION: u32 = BY_NAME;

    fn compared_version() -> u64 {
        program_id::<S>()
    }

    fn serde_layout(&self) -> Option<ValueLayout> {
        Some(ValueLayout::of(self))
    }

    fn field_digests(frozen: S) -> Option<Outline> {
        Outline::of(&frozen).ok()
    }

    fn write_compared(frozen: S, out: &mut dyn io::Write) -> io::Result<()> {
        write_digest(comparison_digest(&frozen).map_err(io::Error::other)?, None, out)
    }

    fn write_compared_in_order(frozen: S, out: &mut dyn io::Write) -> io::Result<()> {
        let (digest, order) = ordered_digest(&frozen).map_err(io::Error::other)?;
        write_digest(digest, Some(order), out)
    }

    fn freeze(&self) -> S {
        self.clone()
    }

    fn write_snapshot(frozen: S, out: &mut dyn io::Write) -> io::Result<()> {
        serde_snapshot::write(
            frozen,
            out,
            &serde_snapshot::in_memory,
            serde_snapshot::StateWriter::Application,
        )
    }

    fn read_snapshot(&self, input: &mut dyn io::Read) -> io::Result<S> {
        serde_snapshot::read(input, &[])
    }

    fn check_savable(frozen: S, scratch: &Scratch) -> io::Result<()> {
        serde_snapshot::check(frozen, scratch)
    }

    fn read_snapshot_dropping(&self, input: &mut dyn io::Read, dropped: &[&str]) -> io::Result<S> {
        serde_snapshot::read(input, dropped)
    }

    fn write_snapshot_streamed(frozen: S, out: &mut dyn io::Write, scratch: &Scratch) -> io::Result<()> {
        serde_snapshot::write(frozen, out, scratch, serde_snapshot::StateWriter::Node)
    }
}

/// The state of a `Node<()>`: a handle that does not know the application's types, and can neither propose commands nor read the state.
impl StateMachine for () {
    type Command = NoCommand;
    type Response = ();

    fn apply(&mut self, _index: u64, command: NoCommand) {
        match command {}
    }
}

/// The command of an [untyped](crate::Node::untyped) handle. It has no values, so none can be proposed.
#[derive(Debug, Serialize, Deserialize)]
pub enum NoCommand {}

/// A sum, as the smallest state for tests.
#[cfg(test)]
impl StateMachine for u64 {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _index: u64, add: u64) -> u64 {
        *self = self.wrapping_add(add);
        *self
    }
}
