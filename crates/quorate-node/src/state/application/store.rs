//! Erases the types of an application's [`DiskStateMachine`], and guards each call of it. The main group and fleets share this.
//!
//! A *store* is one state in the application's storage engine: a folder in the main group, and a slot in a fleet.

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use crate::api::time::Time;
use crate::state::application::command::{LogCommand, invalid, unpanicked};
use crate::state::application::disk_state_machine::{
    ApplyCommand, Batch, Disk, DiskStateMachine, Failed, RaftMetadataChanges, Run, io_error,
};
use crate::state::application::erased::{ApplicationState, UntypedStateMachine};
use crate::state::application::migration::{CheckProgress, Migration, MigrationStep};

/// Opens the states of an application, behind an interface of bytes.
pub(crate) trait UntypedStoreOpener: Send + Sync + 'static {
    /// As [`UntypedStateMachine::command_version`].
    fn command_version(&self) -> u32;

    /// Opens the state in a folder, or creates it if the folder is empty.
    ///
    /// # Errors
    ///
    /// Those of the application.
    fn open(&self, folder: &Path) -> Result<Box<dyn StateStore>, Failed>;
}

/// An open state. The methods are those of [`DiskStateMachine`].
pub(crate) trait StateStore: Send + Sync {
    /// See [`DiskStateMachine::apply`].
    fn apply(&self, run: Run<'_>) -> Result<(), Failed>;

    /// See [`DiskStateMachine::read_ahead`].
    fn read_ahead(&self, command: &LogCommand);

    /// See [`DiskStateMachine::next_wake`].
    fn next_wake(&self) -> Result<Option<Time>, Failed>;

    /// See [`DiskStateMachine::check_rows`].
    fn check_rows(&self) -> Result<Option<CheckProgress>, Failed>;

    /// See [`DiskStateMachine::migration`].
    fn migration(&self) -> Result<Option<Migration>, Failed>;

    /// See [`DiskStateMachine::migration_step`].
    fn migration_step(&self) -> Result<MigrationStep, Failed>;

    /// See [`DiskStateMachine::notes`].
    fn raft_metadata(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed>;

    /// See [`DiskStateMachine::sync`].
    fn sync(&self) -> Result<(), Failed>;

    /// See [`DiskStateMachine::read_snapshot`].
    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed>;

    /// See [`DiskStateMachine::restored`].
    fn restored(&self, index: u64) -> Result<(), Failed>;

    /// See [`DiskStateMachine::spare_bytes`].
    fn spare_bytes(&self) -> u64;

    /// See [`DiskStateMachine::damage`].
    fn damage(&self) -> Option<String>;

    /// Makes this the state that callers read, in place of the previous one.
    fn show(&self) -> Arc<dyn UntypedStateMachine>;

    /// Whether callers still have references to this state.
    fn is_in_use(&self) -> bool;
}

/// The states of an application, and the one that callers see.
pub(crate) struct StoreOpener<S> {
    open: Box<dyn Fn(&Path) -> Result<S, Failed> + Send + Sync>,
    shown: Arc<OnceLock<Arc<ApplicationState<Disk<S>>>>>,
}

impl<S: DiskStateMachine> StoreOpener<S> {
    /// Opens states with this function.
    pub(crate) fn new(open: impl Fn(&Path) -> Result<S, Failed> + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { open: Box::new(open), shown: Arc::default() })
    }

    /// What callers see; `None` until a state is open.
    pub(crate) fn shown(&self) -> Option<Arc<ApplicationState<Disk<S>>>> {
        self.shown.get().cloned()
    }
}

impl<S: DiskStateMachine> UntypedStoreOpener for StoreOpener<S> {
    fn command_version(&self) -> u32 {
        S::COMMAND_VERSION
    }

    fn open(&self, folder: &Path) -> Result<Box<dyn StateStore>, Failed> {
        let state = Disk::new((self.open)(folder)?);
        Ok(Box::new(TypedStore { state, shown: self.shown.clone() }))
    }
}

pub(crate) struct TypedStore<S> {
    state: Disk<S>,
    shown: Arc<OnceLock<Arc<ApplicationState<Disk<S>>>>>,
}

impl<S> TypedStore<S> {
    /// A store that replaces the state in `shown` when it is shown.
    pub(crate) fn new(state: Disk<S>, shown: Arc<ApplicationState<Disk<S>>>) -> Self {
        Self { state, shown: Arc::new(shown.into()) }
    }
}

impl<S: DiskStateMachine> StateStore for TypedStore<S> {
    fn apply(&self, run: Run<'_>) -> Result<(), Failed> {
        S::apply(&self.state, Batch::new(run))
    }

    fn read_ahead(&self, command: &LogCommand) {
        if let Ok(command) = command.decode() {
            // A panic can be ignored here: the same read is repeated when the command is applied.
            drop(unpanicked(|| S::read_ahead(&self.state, &command)));
        }
    }

    fn raft_metadata(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        self.state.notes()
    }

    fn next_wake(&self) -> Result<Option<Time>, Failed> {
        S::next_wake(&self.state)
    }

    fn check_rows(&self) -> Result<Option<CheckProgress>, Failed> {
        self.state.check_rows()
    }

    fn migration(&self) -> Result<Option<Migration>, Failed> {
        self.state.migration()
    }

    fn migration_step(&self) -> Result<MigrationStep, Failed> {
        self.state.migration_step()
    }

    fn sync(&self) -> Result<(), Failed> {
        self.state.sync()
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        S::read_snapshot(&self.state, input)
    }

    fn restored(&self, index: u64) -> Result<(), Failed> {
        S::restored(&self.state, index)
    }

    fn spare_bytes(&self) -> u64 {
        unpanicked(|| self.state.spare_bytes()).unwrap_or(0)
    }

    fn damage(&self) -> Option<String> {
        unpanicked(|| self.state.damage()).ok()?
    }

    fn show(&self) -> Arc<dyn UntypedStateMachine> {
        S::shown(&self.state);
        let shown = self.shown.get_or_init(|| ApplicationState::new(self.state.clone()));
        shown.replace(self.state.clone());
        shown.clone()
    }

    fn is_in_use(&self) -> bool {
        self.state.references() > 1
    }
}

/// Input or output that fails once the state is closed: a process that ends must not wait until a large state is copied.
pub(crate) struct UntilClosed<'a, T: ?Sized> {
    pub(crate) inner: &'a mut T,
    pub(crate) is_closed: &'a AtomicBool,
}

impl<T: ?Sized> UntilClosed<'_, T> {
    fn inner(&mut self) -> io::Result<&mut T> {
        if self.is_closed.load(Ordering::Relaxed) { Err(stopped()) } else { Ok(&mut *self.inner) }
    }
}

impl Read for UntilClosed<'_, dyn Read + '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.inner()?.read(buffer)
    }
}

impl Write for UntilClosed<'_, dyn Write + '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.inner()?.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner()?.flush()
    }
}

/// Rows in one transaction of [`store_first_rows`]. Most of them are about 1 KiB of idempotency keys.
const FIRST_ROWS_PART: usize = 256;

/// Stores the Raft metadata of a new store, and reads its first part back. Blocks.
///
/// A storage engine copies the rows of a transaction several times, so it gets them in parts. A crash between two parts does no harm,
/// because the store is not marked as complete yet.
pub(crate) fn store_first_rows(store: &dyn StateStore, changes: RaftMetadataChanges) -> io::Result<()> {
    let mut rest = changes.into_iter();
    store_and_check(store, rest.by_ref().take(FIRST_ROWS_PART).collect())?;
    while rest.len() > 0 {
        let part = rest.by_ref().take(FIRST_ROWS_PART).collect();
        call(|| store.apply(Box::new(move |_: ApplyCommand<'_>| Ok(part))))?;
    }
    Ok(())
}

fn store_and_check(store: &dyn StateStore, changes: RaftMetadataChanges) -> io::Result<()> {
    let mut expected: Vec<_> =
        changes.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))).collect();
    call(|| store.apply(Box::new(move |_: ApplyCommand<'_>| Ok(changes))))?;
    let mut stored = call(|| store.raft_metadata())?;
    stored.sort_unstable();
    expected.sort_unstable();
    if stored != expected {
        return Err(io::Error::other(
            "`DiskStateMachine::apply` must store the Raft metadata of its batch, and `notes` must return it",
        ));
    }
    Ok(())
}

/// Runs one transaction, and checks that the application has called `run`. Blocks.
pub(crate) fn run_batch(
    store: &dyn StateStore,
    run: impl FnOnce(ApplyCommand<'_>) -> Result<RaftMetadataChanges, Failed>,
) -> io::Result<()> {
    let mut has_run = false;
    call(|| store.apply(Box::new(|apply: ApplyCommand<'_>| run(apply).inspect(|_| has_run = true))))?;
    match has_run {
        true => Ok(()),
        false => Err(io::Error::other("`DiskStateMachine::apply` must run its batch, and return its error")),
    }
}

/// Reads a snapshot to its end, where its checksum is verified.
pub(crate) fn read_all(store: &dyn StateStore, input: &mut dyn Read) -> Result<(), Failed> {
    store.read_snapshot(input)?;
    match io::copy(input, &mut io::sink())? {
        0 => Ok(()),
        rest => Err(invalid(format!("`read_snapshot` left {rest} bytes of the snapshot")).into()),
    }
}

pub(crate) fn stopped() -> io::Error {
    io::Error::other("the node has stopped")
}

/// Calls the application, and turns a panic into an error.
pub(crate) fn call<T>(run: impl FnOnce() -> Result<T, Failed>) -> io::Result<T> {
    let panicked = |panic| io::Error::other(format!("the state machine panicked: {panic}"));
    unpanicked(run).map_err(panicked)?.map_err(io_error)
}
