//! Crash tests for log stores: does a store still hold what it acknowledged after a power failure or a killed process?
//!
//! [`Suite::power_loss`] runs scripts of calls on a simulated [`Disk`] that records every write, sync and rename. For
//! every moment between two of them, it creates the disks that a power failure may leave: one without any unsynced
//! change, one with all of them, and others where random sectors and names are lost. It opens the store on each of them
//! and checks:
//!
//! - Nothing acknowledged is missing. A vote or a truncation is acknowledged when the call returns. Entries are
//!   acknowledged when their callback is called, together with all earlier writes to the log. Purged entries may come
//!   back, unless that leaves a gap. The committed log id need not be durable.
//! - Nothing else is there. Of a write in progress, all or nothing may be there; of an append, also its first few
//!   entries. There must be no write from later calls, no entry with other content, and no gap.
//! - The store keeps working. It accepts another entry and another vote, which survive the next power failure. The
//!   power may also fail while the store is being opened.
//! - What it returns when it is opened is durable. For this, the process is killed first, so that the store finds data that
//!   was never synced. The power fails when the store has been read.
//!
//! For this, the store must do its I/O through [`fs`], which has the names of the standard library: a store changes one
//! line for its tests. If a store accepts a custom file layer, implement one with [`fs`].
//!
//! [`Suite::failed_syncs`] lets each sync fail in turn. The data that such a sync should have made durable is lost,
//! even if a later sync succeeds. A store that retries the sync and then acknowledges the data has lost it. Returning
//! an error is all that a store must do, since an error stops the node.
//!
//! [`Suite::kill`] also works for stores without [`fs`]. It runs the scripts in a real directory. After each call, it
//! opens the store on a copy of the directory, which is what a killed process leaves. It finds data that is
//! acknowledged before it is written, but not data that is written and not synced.
//!
//! ```
//! use std::io;
//! use std::path::Path;
//!
//! use quorate::RaftTypeConfig;
//! use quorate::storage::RaftLogStorage;
//! use quorate::testing::crash::StoreOpener;
//! use quorate::testing::crash::Suite;
//!
//! # trait MyStore<C: RaftTypeConfig>: RaftLogStorage<C> { fn open(dir: &Path) -> io::Result<Self> where Self: Sized; }
//! struct Opener;
//!
//! impl<C: RaftTypeConfig, LS: MyStore<C>> StoreOpener<C, LS> for Opener {
//!     async fn open(&self, dir: &Path) -> io::Result<LS> {
//!         LS::open(dir)
//!     }
//! }
//!
//! # async fn check<C: RaftTypeConfig, LS: MyStore<C>>() where
//! #     C::Term: From<u64>, C::NodeId: From<u64>, C::Node: Default,
//! #     C::Membership: From<std::collections::BTreeMap<C::NodeId, C::Node>>,
//! # {
//! // In a test:
//! let explored = Suite::<C, LS, Opener>::power_loss(&Opener, 8).await.unwrap();
//! assert!(explored.disks > 1000);
//! # }
//! ```

mod disk;
pub mod fs;
mod script;

use std::collections::BTreeMap;
use std::io;
use std::marker::PhantomData;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::FutureExt;

pub use disk::{Disk, Loss};

use crate::base::{OptionalSend, OptionalSync};
use crate::entry::RaftEntry;
use crate::errors::StorageError;
use crate::storage::RaftLogStorage;
use crate::testing::crash::script::{CallHistory, Clock, SCRIPTS, StoreCall, StoreContent};
use crate::type_config::alias::LogIdOf;
use crate::type_config::alias::MembershipOf;
use crate::type_config::{RaftTypeConfig, TypeConfigExt};

/// Opens the store to test. Implement it with `async fn open`.
pub trait StoreOpener<C, LS>: OptionalSend + OptionalSync
where
    C: RaftTypeConfig,
    LS: RaftLogStorage<C>,
{
    /// Opens the store in the existing directory `dir`, which is empty at first and later contains what a crash left.
    fn open(&self, dir: &Path) -> impl Future<Output = Result<LS, io::Error>> + OptionalSend;

    /// Creates an entry of about `bytes` bytes, equal for equal ids. By default it contains a large membership.
    fn entry(&self, log_id: LogIdOf<C>, bytes: usize) -> C::Entry
    where
        C::NodeId: From<u64>,
        C::Node: Default,
        MembershipOf<C>: From<BTreeMap<C::NodeId, C::Node>>,
    {
        let nodes = (0..=bytes.div_ceil(16) as u64).map(|id| (C::NodeId::from(id), C::Node::default()));
        C::Entry::new_membership(log_id, BTreeMap::from_iter(nodes).into())
    }
}

/// Runs the scripts and checks the stores.
///
/// An error names the script, the moment, the loss, and the expected and actual content. Each run of a store tests the
/// same disks. The suite waits for callbacks on the runtime's clock, so do not pause that clock if the store has its
/// own threads.
pub struct Suite<C, LS, O> {
    types: PhantomData<(C, LS, O)>,
}

/// Maximum reads of a directory until two in a row are equal.
const READS_MAX: usize = 1000;

/// Number of tested cases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Explored {
    /// Moments at which the power failed or the process was killed.
    pub moments: usize,
    /// Disks on which the store was opened.
    pub disks: usize,
}

impl<C, LS, O> Suite<C, LS, O>
where
    C: RaftTypeConfig,
    C::Term: From<u64>,
    C::NodeId: From<u64>,
    C::Node: Default,
    MembershipOf<C>: From<BTreeMap<C::NodeId, C::Node>>,
    LS: RaftLogStorage<C>,
    O: StoreOpener<C, LS>,
{
    /// Runs every script through [`power_loss`](Self::power_loss) with eight draws,
    /// [`failed_syncs`](Self::failed_syncs) and [`kill`](Self::kill).
    pub async fn test_all(opener: O) -> Result<Explored, StorageError<C>> {
        let tried = [
            Self::power_loss(&opener, 8).await?,
            Self::failed_syncs(&opener).await?,
            Self::kill(&opener).await?,
        ];
        let (moments, disks) = (tried.map(|tried| tried.moments), tried.map(|tried| tried.disks));
        Ok(Explored { moments: moments.iter().sum(), disks: disks.iter().sum() })
    }

    /// Cuts the power at every moment of every script. Each moment is tested with all unsynced changes lost, with none
    /// lost, and with random losses: `draws` times for each sector size, 512 and 4096 bytes. In addition, the process is
    /// killed at that moment, and the power fails after another one has opened and read the store.
    pub async fn power_loss(opener: &O, draws: u64) -> Result<Explored, StorageError<C>> {
        let mut explored = Explored::default();
        for (name, steps) in SCRIPTS {
            let outcome = Self::cut_everywhere(opener, steps, draws, &mut explored).await;
            outcome.map_err(|text| failure(name, &text))?;
        }
        for (name, steps) in SCRIPTS {
            let outcome = Self::kill_then_cut_everywhere(opener, steps, &mut explored).await;
            outcome.map_err(|text| failure(name, &text))?;
        }
        Ok(explored)
    }

    /// Runs every script once per sync, and lets that sync fail. Cuts the power after the store's error or at the end.
    pub async fn failed_syncs(opener: &O) -> Result<Explored, StorageError<C>> {
        let mut explored = Explored::default();
        for (name, steps) in SCRIPTS {
            let outcome = Self::fail_every_sync(opener, steps, &mut explored).await;
            outcome.map_err(|text| failure(name, &text))?;
        }
        Ok(explored)
    }

    /// Kills the process after every call of every script, in a temporary directory of the real file system.
    pub async fn kill(opener: &O) -> Result<Explored, StorageError<C>> {
        let mut explored = Explored::default();
        for (name, steps) in SCRIPTS {
            let outcome = Self::kill_everywhere(opener, steps, &mut explored).await;
            outcome.map_err(|text| failure(name, &text))?;
        }
        Ok(explored)
    }

    async fn cut_everywhere(
        opener: &O,
        steps: &[StoreCall],
        draws: u64,
        explored: &mut Explored,
    ) -> Result<(), String> {
        let (disk, history) = Self::run_whole(opener, steps).await?;
        for moment in 0..=disk.changes() {
            explored.moments += 1;
            let mut seen: Vec<Disk> = Vec::new();
            for loss in losses(moment, draws) {
                let left = disk.after_power_cut(moment, loss);
                if seen.iter().any(|disk| disk.shows_the_same(&left)) {
                    continue;
                }
                let outcome = caught(Self::survive(opener, &left, moment, loss, &history, explored)).await;
                outcome.map_err(|text| format!("{}, and {loss}: {text}", when(&disk, moment)))?;
                seen.push(left);
            }
        }
        Ok(())
    }

    async fn kill_then_cut_everywhere(
        opener: &O,
        steps: &[StoreCall],
        explored: &mut Explored,
    ) -> Result<(), String> {
        let (disk, history) = Self::run_whole(opener, steps).await?;
        for moment in 0..=disk.changes() {
            let outcome = caught(Self::rely(opener, &disk, moment, &history, explored)).await;
            outcome
                .map_err(|text| format!("the process is killed before {}: {text}", disk.describe(moment)))?;
        }
        Ok(())
    }

    /// Opens and reads the store as a killed process left it. The node relies on what the store returns, so that must
    /// still be there if the power fails next.
    async fn rely(
        opener: &O,
        disk: &Disk,
        moment: usize,
        history: &CallHistory<C>,
        explored: &mut Explored,
    ) -> Result<(), String> {
        explored.disks += 2;
        let killed = disk.after_kill(moment);
        let mut store = open(opener, &killed.path()).await?;
        let read = StoreContent::read(&mut store).await?;
        history.check(moment, &read)?;
        let left = killed.after_power_cut(killed.changes(), Loss::All);
        drop(store);
        let mut store = open(opener, &left.path()).await?;
        let found = StoreContent::read(&mut store).await?;
        found.keeps(&read).map_err(|text| {
            format!("the store is opened and read, and then the power fails: {text}; sync what is returned at the start")
        })
    }

    /// Opens the store on the disk that a power failure left. Checks its content, and that it keeps working.
    async fn survive(
        opener: &O,
        left: &Disk,
        moment: usize,
        loss: Loss,
        history: &CallHistory<C>,
        explored: &mut Explored,
    ) -> Result<(), String> {
        explored.disks += 1;
        let mut store = open(opener, &left.path()).await?;
        let found = StoreContent::read(&mut store).await?;
        history.check(moment, &found)?;
        let opened = left.changes();

        let more = Self::go_on(opener, &mut store, found, &clock_of(left)).await?;
        let end = left.changes();
        drop(store);
        let again = left.after_power_cut(end, Loss::All);
        explored.disks += 1;
        let mut store = open(opener, &again.path()).await?;
        let found = StoreContent::read(&mut store).await?;
        more.check(end, &found).map_err(|text| format!("and fails again, after more was written: {text}"))?;
        drop(store);

        if loss == Loss::All {
            for moment_again in 0..opened {
                let loss = Loss::Some { sector: 512, seed: moment_again as u64 };
                let again = left.after_power_cut(moment_again, loss);
                explored.disks += 1;
                let in_recovery =
                    |text| format!("and fails while the store is opened, at change {moment_again}: {text}");
                let mut store = open(opener, &again.path()).await.map_err(in_recovery)?;
                let found = StoreContent::read(&mut store).await.map_err(in_recovery)?;
                history.check(moment, &found).map_err(in_recovery)?;
            }
        }
        Ok(())
    }

    async fn fail_every_sync(opener: &O, steps: &[StoreCall], explored: &mut Explored) -> Result<(), String> {
        for sync in 0.. {
            let disk = Disk::new();
            disk.fail_sync(sync);
            let (history, outcome) = Self::run(opener, steps, &disk).await;
            if disk.syncs() <= sync {
                return outcome;
            }
            let end = disk.changes();
            let left = disk.after_power_cut(end, Loss::All);
            explored.moments += 1;
            let survived = caught(Self::survive(opener, &left, end, Loss::All, &history, explored)).await;
            survived.map_err(|text| format!("sync {sync} fails, and then the power: {text}"))?;
        }
        Ok(())
    }

    /// Runs all steps on a new disk. None may fail.
    async fn run_whole(opener: &O, steps: &[StoreCall]) -> Result<(Disk, CallHistory<C>), String> {
        let disk = Disk::new();
        let (history, outcome) = Self::run(opener, steps, &disk).await;
        outcome.map_err(|text| {
            format!("{text}, without any crash; the store must do its I/O through `testing::crash::fs`")
        })?;
        Ok((disk, history))
    }

    /// Runs all steps, or those up to the first that fails.
    async fn run(opener: &O, steps: &[StoreCall], disk: &Disk) -> (CallHistory<C>, Result<(), String>) {
        let (mut history, clock) = (CallHistory::new(), clock_of(disk));
        let mut store = match open(opener, &disk.path()).await {
            Ok(store) => store,
            Err(text) => return (history, Err(text)),
        };
        for step in steps {
            if let Err(error) = history.take(*step, &mut store, opener, &clock).await {
                return (history, Err(format!("{step:?} fails: {error}")));
            }
        }
        let settled = history.settle().await;
        (history, settled.map_err(|error| format!("the last append fails: {error}")))
    }

    async fn kill_everywhere(opener: &O, steps: &[StoreCall], explored: &mut Explored) -> Result<(), String> {
        let dir = TemporaryDir::new().map_err(|error| format!("no temporary directory: {error}"))?;
        let mut store = open(opener, dir.path()).await?;
        // Before copy n is made, the clock shows 2n. From then on, it shows 2n + 2.
        let now = Arc::new(AtomicUsize::new(0));
        let read = now.clone();
        let clock: Clock = Arc::new(move || read.load(Ordering::SeqCst));
        let mut history = CallHistory::new();
        for step in steps {
            let done = history.take(*step, &mut store, opener, &clock).await;
            done.map_err(|error| format!("{step:?} fails without any crash: {error}"))?;
            if !history.is_settled() {
                continue;
            }
            let moment = now.fetch_add(2, Ordering::SeqCst) + 1;
            let outcome = caught(Self::kill_now(opener, dir.path(), moment, &history)).await;
            outcome.map_err(|text| format!("the process is killed after {step:?}: {text}"))?;
            explored.moments += 1;
            explored.disks += 2;
        }
        Ok(())
    }

    async fn kill_now(opener: &O, dir: &Path, moment: usize, history: &CallHistory<C>) -> Result<(), String> {
        let copy =
            TemporaryDir::copy_of(dir).map_err(|error| format!("no copy of the directory: {error}"))?;
        let mut store = open(opener, copy.path()).await?;
        let found = StoreContent::read(&mut store).await?;
        history.check(moment, &found)?;
        let clock: Clock = Arc::new(|| 0);
        let more = Self::go_on(opener, &mut store, found, &clock).await?;
        let again = TemporaryDir::copy_of(copy.path()).map_err(|error| format!("no copy: {error}"))?;
        drop(store);
        let mut store = open(opener, again.path()).await?;
        let found = StoreContent::read(&mut store).await?;
        more.check(1, &found).map_err(|text| format!("and again, after more was written: {text}"))
    }

    /// Writes an entry and a vote.
    async fn go_on(
        opener: &O,
        store: &mut LS,
        found: StoreContent<C>,
        clock: &Clock,
    ) -> Result<CallHistory<C>, String> {
        let end = found.content.end();
        let mut history = CallHistory::since(found);
        for step in [StoreCall::Append(9, end, 1, 600), StoreCall::Settle, StoreCall::Vote(9, 1, true)] {
            let done = history.take(step, store, opener, clock).await;
            done.map_err(|error| format!("after reopening, the store fails at {step:?}: {error}"))?;
        }
        Ok(history)
    }
}

async fn open<C, LS, O>(opener: &O, dir: &Path) -> Result<LS, String>
where
    C: RaftTypeConfig,
    LS: RaftLogStorage<C>,
    O: StoreOpener<C, LS>,
{
    opener.open(dir).await.map_err(|error| format!("the store cannot be opened: {error}"))
}

/// Turns a panic into an error: a store that panics on what a crash left has failed.
async fn caught(work: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    let done = AssertUnwindSafe(work).catch_unwind().await;
    done.unwrap_or_else(|_| Err("the store panics".to_string()))
}

/// Describes a moment.
fn when(disk: &Disk, moment: usize) -> String {
    let before = disk.describe(moment);
    match moment.checked_sub(1) {
        Some(last) => {
            format!("the power fails after {} (change {last}), before {before}", disk.describe(last))
        }
        None => format!("the power fails before {before}"),
    }
}

/// The losses to test at one moment. The seeds differ between moments.
fn losses(moment: usize, draws: u64) -> impl Iterator<Item = Loss> {
    let draws = (0..draws).flat_map(move |draw| {
        let seed = (moment as u64).wrapping_mul(0x1_0000).wrapping_add(draw);
        [512, 4096].map(|sector| Loss::Some { sector, seed })
    });
    [Loss::All, Loss::Nothing].into_iter().chain(draws)
}

fn clock_of(disk: &Disk) -> Clock {
    let disk = disk.clone();
    Arc::new(move || disk.changes())
}

fn failure<C: RaftTypeConfig>(script: &str, text: &str) -> StorageError<C> {
    StorageError::read(C::err_from_string(format!("{script}: {text}")))
}

/// A directory of the real file system. Dropping it removes the directory.
struct TemporaryDir(PathBuf);

impl TemporaryDir {
    fn new() -> io::Result<Self> {
        static NUMBER: AtomicUsize = AtomicUsize::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("quorate-crash-{}-{number}", std::process::id()));
        std::fs::create_dir(&path)?;
        Ok(Self(path))
    }

    /// Copies the content of `dir` at one moment. The store may have threads that still write, rename and remove files,
    /// so the directory is read until two reads in a row are equal.
    fn copy_of(dir: &Path) -> io::Result<Self> {
        let copy = Self::new()?;
        let mut read = read_all(dir);
        for _ in 0..READS_MAX {
            let again = read_all(dir);
            if let (Ok(read), Ok(again)) = (&read, &again)
                && read == again
            {
                write_all(read, &copy.0)?;
                return Ok(copy);
            }
            read = again;
        }
        read.and(Err(io::Error::other("it changes all the time")))
    }

    fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            tracing::warn!(path = %self.0.display(), %error, "failed to remove a temporary directory");
        }
    }
}

/// Content of a directory by path, parents first: the bytes of each file, and `None` for a directory.
type Tree = BTreeMap<PathBuf, Option<Vec<u8>>>;

fn read_all(dir: &Path) -> io::Result<Tree> {
    let mut tree = Tree::new();
    let mut left = vec![PathBuf::new()];
    while let Some(parent) = left.pop() {
        for entry in std::fs::read_dir(dir.join(&parent))? {
            let entry = entry?;
            let path = parent.join(entry.file_name());
            let is_dir = entry.file_type()?.is_dir();
            let bytes = if is_dir { None } else { Some(std::fs::read(entry.path())?) };
            tree.insert(path.clone(), bytes);
            left.extend(is_dir.then_some(path));
        }
    }
    Ok(tree)
}

fn write_all(tree: &Tree, to: &Path) -> io::Result<()> {
    for (path, bytes) in tree {
        match bytes {
            Some(bytes) => std::fs::write(to.join(path), bytes)?,
            None => std::fs::create_dir(to.join(path))?,
        }
    }
    Ok(())
}
