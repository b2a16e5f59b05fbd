//! Erases the types of the application's state machine, so that the rest of this crate is compiled once for all applications.
//!
//! `ReplicatedState` passes encoded commands to an [`UntypedStateMachine`]. [`ApplicationState`] implements it: it decodes the command,
//! applies it under the lock that readers share, and turns a panic into an error. A state on disk is also read through an
//! `ApplicationState`, but its commands go through `store.rs`.

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, TryLockError, TryLockResult};

use quorate::rt::nonpoison::Mutex;
use quorate_codec::Outline;
use quorate_host::memory::CopyThread;

use crate::api::time::Time;
use crate::state::application::command::{ApplyReply, Encoding, LogCommand, SessionReply, unpanicked};
use crate::state::application::digest::{Schemes, response_checksum};
use crate::state::application::error::StateError;
use crate::state::application::layout::{ValueLayout, defaults_hash, signature};
use crate::state::application::serde_snapshot::{Scratch, for_comparison, in_memory};
use crate::state::application::state_machine::StateMachine;
use crate::state::application::transaction_lock::TransactionLock;

/// Writes the snapshot of a frozen state. Only a state on disk can be written more than once. Blocks.
pub(crate) type WriteSnapshot = Box<dyn FnMut(&mut dyn Write) -> io::Result<()> + Send>;

/// Reads a state under its lock, and returns the result with the index of that state, or why the disk cannot be read. Blocks.
pub(crate) type PreparedRead<T> = Box<dyn FnOnce() -> Result<(T, u64), String> + Send>;

/// Where in the log a command is applied, and when.
#[derive(Debug, Clone, Copy)]
pub struct ApplyPoint {
    pub(crate) index: u64,
    /// The newest timestamp up to this entry.
    pub(crate) time: Option<Time>,
}

/// The operations of a state machine that the rest of this crate needs.
pub trait UntypedStateMachine: Send + Sync + 'static {
    /// The newest command version that the state machine can read.
    fn command_version(&self) -> u32;

    /// See [`StateMachine::SCHEMA_VERSION`].
    fn schema_version(&self) -> Option<u32> {
        None
    }

    /// See [`StateMachine::schema_digest`].
    fn schema_digest(&self, _version: u32) -> Option<u32> {
        None
    }

    /// Checks that the state machine can read a command.
    ///
    /// # Errors
    ///
    /// Why the command cannot be read.
    fn check(&self, command: &LogCommand) -> Result<(), String>;

    /// Whether a command makes the state smaller.
    fn frees_space(&self, command: &LogCommand) -> bool;

    /// Whether a command may let the state take more memory. The node's own entries never do.
    fn grows_memory(&self, command: &LogCommand) -> bool;

    /// The last result of [`StateMachine::memory_bytes`]. Does not wait for a command.
    fn memory_bytes(&self) -> Option<u64>;

    /// Applies a command. The response is encoded only if a caller waits for it.
    ///
    /// Readers are locked out only while the state machine applies the command, not while bytes are decoded or encoded.
    ///
    /// # Errors
    ///
    /// Why the command cannot be read, or the panic message of the state machine.
    fn apply(
        &self,
        at: ApplyPoint,
        command: &LogCommand,
        is_awaited: bool,
    ) -> Result<SessionReply, StateError>;

    /// Locks readers out while `change` runs a transaction of a fleet's replica on disk, which returns the index of its last entry.
    ///
    /// # Errors
    ///
    /// Those of `change`.
    fn change(&self, change: Box<dyn FnOnce() -> io::Result<u64> + '_>) -> io::Result<u64> {
        change()
    }

    /// As [`change`](Self::change), for the main group, whose callers read under a [`TransactionLock`].
    ///
    /// # Errors
    ///
    /// Those of `change`.
    fn transact(&self, change: Box<dyn FnOnce() -> io::Result<u64> + '_>) -> io::Result<u64> {
        change()
    }

    /// Announces the index of the snapshot that is installed next. Readers get that index as soon as they see its state.
    fn expect_snapshot(&self, _index: u64) {}

    /// The command version that members need to wake the state. `None` if it uses no time.
    fn wake_version(&self) -> Option<u32> {
        None
    }

    /// Sets the [clock](StateMachine::clock) of a state in memory to at least this time, and returns it.
    fn advance_clock(&self, _time: Option<Time>) -> Option<Time> {
        None
    }

    /// See [`StateMachine::next_wake`].
    ///
    /// # Errors
    ///
    /// The panic message of the state machine.
    fn next_wake(&self) -> Result<Option<Time>, String> {
        Ok(None)
    }

    /// Lets a state with serde's traits write its snapshots without a buffer.
    fn set_scratch(&self, _scratch: Arc<Scratch>) {}

    /// Freezes the current state for a snapshot.
    fn freeze(&self) -> WriteSnapshot;

    /// As [`freeze`](Self::freeze), with this scratch in place of the one that was set.
    fn freeze_with(&self, _scratch: Option<Arc<Scratch>>) -> WriteSnapshot {
        self.freeze()
    }

    /// Checks that a state with serde's traits can be saved and read back. Blocks.
    ///
    /// # Errors
    ///
    /// Those that a snapshot would have.
    fn check_savable(&self) -> io::Result<()> {
        Ok(())
    }

    /// Freezes the current state for [`Snapshot::write_compared`](crate::Snapshot::write_compared).
    fn freeze_compared(&self) -> WriteSnapshot {
        self.freeze()
    }

    /// How the responses and the state are compared. Callers keep the result.
    fn schemes(&self) -> Schemes {
        Schemes::default()
    }

    /// See [`StateMachine::IS_ORDERED`].
    fn is_ordered(&self) -> bool {
        true
    }

    /// Freezes the state, and returns the computation of the digests of its fields.
    fn freeze_fields(&self) -> Box<dyn FnOnce() -> Option<Outline>> {
        Box::new(|| None)
    }

    /// See [`StateMachine::DROPPED_FIELDS`].
    fn dropped_fields(&self) -> &'static [&'static str] {
        &[]
    }

    /// Replaces the state with a snapshot, after the whole snapshot was read. Blocks.
    ///
    /// # Errors
    ///
    /// Errors of `input`, and those of the state machine.
    fn install(&self, input: &mut dyn Read) -> io::Result<()>;

    /// As [`install`](Self::install), but a state that serde has stored only by position must pass `check` first.
    ///
    /// # Errors
    ///
    /// Also those of `check`.
    fn install_checked(
        &self,
        input: &mut dyn Read,
        _check: &dyn Fn(&ValueLayout) -> io::Result<()>,
    ) -> io::Result<()> {
        self.install(input)
    }

    /// Checks without blocking that the state is consistent: no command is being applied, and none has panicked.
    fn check_whole(&self) -> TryLockResult<()> {
        Ok(())
    }

    /// See [`StateMachine::restored`].
    fn restored(&self, _index: u64) {}

    /// False on a log-only member. Only the constructor of a replicated state asks this, to choose its kind.
    fn holds_state(&self) -> bool {
        true
    }
}

/// The state of an application, which callers read while commands are applied.
pub struct ApplicationState<S> {
    machine: Arc<RwLock<S>>,
    pub(crate) transactions: TransactionLock,
    /// The index of the last command or snapshot. It changes only while readers are locked out.
    index: AtomicU64,
    /// The index of the next state that replaces this one.
    expected_index: AtomicU64,
    uses_time: bool,
    memory_bytes: Mutex<Option<u64>>,
    /// The size of the snapshot that a state in memory was read from, and of all commands since. It tells small states from large ones.
    input_bytes: AtomicU64,
    scratch: Mutex<Option<Arc<Scratch>>>,
}

impl<S> fmt::Debug for ApplicationState<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApplicationState").field("index", &self.index).finish_non_exhaustive()
    }
}

impl<S: StateMachine> ApplicationState<S> {
    /// Wraps the state before any command.
    pub fn new(mut machine: S) -> Arc<Self> {
        Arc::new(Self {
            uses_time: machine.uses_time(),
            memory_bytes: Mutex::new(StateMachine::memory_bytes(&machine)),
            input_bytes: 0.into(),
            machine: Arc::new(RwLock::new(machine)),
            transactions: TransactionLock::default(),
            index: 0.into(),
            expected_index: 0.into(),
            scratch: Mutex::default(),
        })
    }

    /// Encodes a command for this state; see [`LogCommand::for_cluster`].
    pub(crate) fn command(
        &self,
        command: &S::Command,
        bytes_max: usize,
        extra_bytes: usize,
    ) -> Result<LogCommand, String> {
        LogCommand::for_cluster::<S>(command, self.uses_time, bytes_max, extra_bytes)
    }

    /// The index of the last command or snapshot that has changed the state in this process.
    pub(crate) fn index(&self) -> u64 {
        self.index.load(Ordering::Relaxed)
    }

    /// The state, which does not change while the guard is held.
    pub fn read(&self) -> RwLockReadGuard<'_, S> {
        self.machine.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// As [`ApplicationState::read_whole`], but does not wait for a command.
    pub(crate) fn try_read(&self) -> TryLockResult<RwLockReadGuard<'_, S>> {
        self.machine.try_read()
    }

    /// The state, if there is no other reference to it.
    pub(crate) fn into_inner(self: Arc<Self>) -> Option<S> {
        let machine = Arc::into_inner(Arc::into_inner(self)?.machine)?;
        Some(machine.into_inner().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the state.
    pub(crate) fn replace(&self, machine: S) {
        *self.memory_bytes.lock() = machine.memory_bytes();
        let mut present = self.machine.write().unwrap_or_else(PoisonError::into_inner);
        let replaced = std::mem::replace(&mut *present, machine);
        self.index.fetch_max(self.expected_index.swap(0, Ordering::Relaxed), Ordering::Relaxed);
        drop(present);
        // Drop it outside of the lock: freeing a large state takes time.
        drop(replaced);
    }

    /// As [`ApplicationState::read`]; `None` after a panic, which may have left a command half applied.
    pub(crate) fn read_whole(&self) -> Option<RwLockReadGuard<'_, S>> {
        self.machine.read().ok()
    }

    /// Calls `freeze`. Also returns the thread on which to use the result.
    fn copy<T: Send + 'static>(&self, freeze: fn(&S) -> T) -> (T, CopyThread) {
        let thread = CopyThread::for_copy(self.input_bytes.load(Ordering::Relaxed));
        let machine = self.machine.clone();
        let frozen = thread.run(move || freeze(&machine.read().unwrap_or_else(PoisonError::into_inner)));
        (frozen, thread)
    }
}

impl<S: StateMachine> UntypedStateMachine for ApplicationState<S> {
    fn check_whole(&self) -> TryLockResult<()> {
        self.try_read().map(drop).map_err(|error| match error {
            TryLockError::Poisoned(_) => PoisonError::new(()).into(),
            TryLockError::WouldBlock => TryLockError::WouldBlock,
        })
    }

    fn restored(&self, index: u64) {
        self.machine.write().unwrap_or_else(PoisonError::into_inner).restored(index);
    }

    fn command_version(&self) -> u32 {
        S::COMMAND_VERSION
    }

    fn schema_version(&self) -> Option<u32> {
        S::SCHEMA_VERSION
    }

    fn schema_digest(&self, version: u32) -> Option<u32> {
        S::schema_digest(version)
    }

    fn check(&self, command: &LogCommand) -> Result<(), String> {
        command.decode::<S::Command>().map(drop)
    }

    fn frees_space(&self, command: &LogCommand) -> bool {
        command.decode().is_ok_and(|command| S::frees_space(&command))
    }

    fn grows_memory(&self, command: &LogCommand) -> bool {
        command.decode().is_ok_and(|command| S::grows_memory(&command))
    }

    fn memory_bytes(&self) -> Option<u64> {
        *self.memory_bytes.lock()
    }

    fn apply(
        &self,
        ApplyPoint { index, time }: ApplyPoint,
        command: &LogCommand,
        is_awaited: bool,
    ) -> Result<SessionReply, StateError> {
        self.input_bytes.fetch_add(command.payload.len() as u64, Ordering::Relaxed);
        // A panic poisons the lock, which tells readers about it.
        answer::<S>(command, is_awaited, |command| {
            let mut machine = self.machine.write().unwrap_or_else(PoisonError::into_inner);
            self.index.store(index, Ordering::Relaxed);
            if let (Some(time), Some(clock)) = (time, machine.clock()) {
                *clock = time;
            }
            let response = command.map(|command| machine.apply(index, command));
            if response.is_none() {
                machine.wake(index);
            }
            *self.memory_bytes.lock() = machine.memory_bytes();
            Ok(response)
        })
    }

    fn change(&self, change: Box<dyn FnOnce() -> io::Result<u64> + '_>) -> io::Result<u64> {
        let machine = self.machine.write().unwrap_or_else(PoisonError::into_inner);
        let last = change().inspect(|last| self.index.store(*last, Ordering::Relaxed))?;
        *self.memory_bytes.lock() = machine.memory_bytes();
        Ok(last)
    }

    fn transact(&self, change: Box<dyn FnOnce() -> io::Result<u64> + '_>) -> io::Result<u64> {
        let last = self
            .transactions
            .write(|| change().inspect(|last| self.index.store(*last, Ordering::Relaxed)))?;
        *self.memory_bytes.lock() = self.read().memory_bytes();
        Ok(last)
    }

    fn expect_snapshot(&self, index: u64) {
        self.expected_index.store(index, Ordering::Relaxed);
    }

    fn wake_version(&self) -> Option<u32> {
        self.uses_time.then_some(S::WAKE_VERSION)
    }

    fn advance_clock(&self, time: Option<Time>) -> Option<Time> {
        let mut machine = self.machine.write().unwrap_or_else(PoisonError::into_inner);
        let clock = machine.clock()?;
        *clock = time.unwrap_or_default().max(*clock);
        Some(*clock)
    }

    fn next_wake(&self) -> Result<Option<Time>, String> {
        unpanicked(|| self.read().next_wake()).map_err(|panic| format!("the state machine panicked: {panic}"))
    }

    fn set_scratch(&self, scratch: Arc<Scratch>) {
        *self.scratch.lock() = Some(scratch);
    }

    fn freeze(&self) -> WriteSnapshot {
        let scratch = self.scratch.lock().clone();
        self.freeze_with(scratch)
    }

    fn freeze_with(&self, scratch: Option<Arc<Scratch>>) -> WriteSnapshot {
        let (frozen, thread) = self.copy(S::freeze);
        let mut frozen = Some(frozen);
        Box::new(move |out| {
            if let Some(written) = frozen.as_ref().and_then(|frozen| S::write_and_keep(frozen, out)) {
                return written;
            }
            let frozen = frozen.take().ok_or_else(|| io::Error::other("this view is used up"))?;
            let scratch = scratch.clone();
            thread.write(out, move |out| {
                S::write_snapshot_streamed(frozen, out, scratch.as_deref().unwrap_or(&in_memory))
            })
        })
    }

    fn check_savable(&self) -> io::Result<()> {
        let (frozen, thread) = self.copy(S::freeze);
        let scratch = self.scratch.lock().clone();
        thread.run(move || S::check_savable(frozen, scratch.as_deref().unwrap_or(&in_memory)))
    }

    fn freeze_compared(&self) -> WriteSnapshot {
        let (frozen, thread) = self.copy(|state| for_comparison(|| state.freeze()));
        let mut frozen = Some(frozen);
        Box::new(move |out| {
            let frozen = frozen.take().ok_or_else(|| io::Error::other("this view is used up"))?;
            let frozen = frozen.map_err(io::Error::other)?;
            let write = if S::IS_ORDERED { S::write_compared_in_order } else { S::write_compared };
            thread.write(out, move |out| for_comparison(|| write(frozen, out)).map_err(io::Error::other)?)
        })
    }

    fn schemes(&self) -> Schemes {
        Schemes::of::<S>()
    }

    fn is_ordered(&self) -> bool {
        S::IS_ORDERED
    }

    fn freeze_fields(&self) -> Box<dyn FnOnce() -> Option<Outline>> {
        let (frozen, thread) = self.copy(S::freeze);
        Box::new(move || thread.run(move || S::field_digests(frozen)))
    }

    fn dropped_fields(&self) -> &'static [&'static str] {
        S::DROPPED_FIELDS
    }

    fn install(&self, input: &mut dyn Read) -> io::Result<()> {
        self.install_checked(input, &|_| Ok(()))
    }

    fn install_checked(
        &self,
        input: &mut dyn Read,
        check: &dyn Fn(&ValueLayout) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut first = Vec::new();
        input.take(1).read_to_end(&mut first)?;
        let input = &mut first.chain(input).take(u64::MAX);
        // Nothing else changes the state now: the library's task for the state machine waits here.
        let read = unpanicked(|| self.read().read_snapshot_dropping(input, S::DROPPED_FIELDS));
        let panicked = |panic| {
            StateError::panicked(format!("the state machine panicked while it read a snapshot: {panic}"))
                .into_io()
        };
        let machine = read.map_err(panicked)??;

        // Only the last read of a file verifies its checksum.
        io::copy(input, &mut io::sink())?;
        if first == [Encoding::Postcard.number()] {
            machine.serde_layout().iter().try_for_each(check)?;
        }
        self.input_bytes.store(u64::MAX - input.limit(), Ordering::Relaxed);
        self.replace(machine);
        Ok(())
    }
}

/// Decodes a command, applies it with `apply`, and encodes the response if it `is_awaited`. For an entry that wakes or migrates the
/// state, `apply` gets no command, and returns no response.
///
/// # Errors
///
/// Why the command cannot be read, the error of `apply`, or its panic message.
pub(crate) fn answer<S: StateMachine>(
    command: &LogCommand,
    is_awaited: bool,
    apply: impl FnOnce(Option<S::Command>) -> Result<Option<S::Response>, StateError>,
) -> Result<SessionReply, StateError> {
    let is_own = command.is_wake() || S::SCHEMA_VERSION.is_some() && command.migration_step().is_some();
    let decoded = if is_own { None } else { Some(command.decode().map_err(unreadable_command)?) };
    let requested = command.digested().map(|(digest, _)| digest);
    let defaults = defaults_hash(command);
    let of_command = decoded.as_ref().map_or(0, |decoded| signature(decoded, defaults));

    let response = unpanicked(|| apply(decoded));
    let response =
        response.map_err(|panic| StateError::panicked(format!("the state machine panicked: {panic}")))??;
    let checksum = unpanicked(|| response_checksum::<S>(response.as_ref())).unwrap_or(0);

    let response = match response {
        Some(response) if is_awaited => response,
        _ => {
            return Ok(SessionReply {
                reply: ApplyReply::EMPTY,
                requested,
                checksum,
                signatures: [of_command, 0],
            });
        }
    };
    let of_response = if defaults.is_none() { signature(&response, None) } else { 0 };
    let reply = ApplyReply::of(&response, command.format, S::FORMAT);
    Ok(SessionReply { reply, requested, checksum, signatures: [of_command, of_response] })
}

fn unreadable_command(cause: String) -> StateError {
    StateError::unreadable(format!(
        "its command cannot be read: {cause}. If the other members run a newer program, upgrade this node"
    ))
}
