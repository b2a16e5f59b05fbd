//! A test helper for applications: checks that a state on disk is deterministic, rolls a failed batch back, and survives a kill and a
//! snapshot transfer. It runs the code of a node (`state/replicated/stores.rs`) on real files, without a cluster.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate::LogId;
use quorate::entry::RaftEntry as _;
use quorate::sessions::Sessions;
use quorate::vote::leader_id_adv::LeaderId;

use crate::api::member::Uid;
use crate::state::application::command::{ApplyReply, LogCommand};
use crate::state::application::disk_state_machine::{Disk, DiskStateMachine, Failed};
use crate::state::application::store::{StoreOpener, UntypedStoreOpener};
use crate::state::checks::determinism::{digest, time_of};
use crate::state::records::old_formats::StoredEntry;
use crate::state::records::raft_types::{AppliedPosition, EntryPayload, NodeConfig};
use crate::state::replicated::ReplicatedState;
use crate::state::replicated::backing::disk::DiskState;
use crate::state::replicated::stores::{Prepared, StoreLocation};
use crate::storage::state_folders::StateFolders;

/// Maximum attempts to copy files that a storage engine changes in the background, and the pause after each.
const COPY_ATTEMPTS_MAX: usize = 200;
const COPY_PAUSE: Duration = Duration::from_millis(50);

/// Checks that a state on disk can be replicated. For the tests of an application.
///
/// Runs `commands` on two copies of the state, in a temporary folder, and compares their responses. After 1, 2, 4, 8, …
/// commands, a batch fails in one of the copies, its process seems to be killed, and the copy is rebuilt from its snapshot. Both copies
/// must be equal after that, and a view from before the command must be unchanged. The states are compared only at these points, so pass
/// commands that use every part of the state by the last of them. If the state uses time, a second passes between two commands, and it is
/// woken when it asks for that.
///
/// ```
/// # use quorate_node::{DiskStateMachine, Failed};
/// # fn test<Bank: DiskStateMachine<Command = (String, i64)>>(open_bank: fn(&std::path::Path) -> Result<Bank, Failed>) {
/// let commands = [("ann", 5), ("bob", 7), ("ann", -2)].map(|(name, cents)| (name.to_owned(), cents));
/// quorate_node::check_disk_state_machine(open_bank, commands).unwrap();
/// # }
/// ```
///
/// # Errors
///
/// The problem, and the command after which it was found.
pub fn check_disk_state_machine<S: DiskStateMachine>(
    open: impl Fn(&Path) -> Result<S, Failed> + Send + Sync + 'static,
    commands: impl IntoIterator<Item = S::Command>,
) -> Result<(), String> {
    let open = Arc::new(open);
    // Each copy has an opener of its own, which closes the state when it is dropped.
    let opener = move || -> Arc<dyn UntypedStoreOpener> {
        let open = open.clone();
        StoreOpener::new(move |folder: &Path| open(folder))
    };
    let commands = commands
        .into_iter()
        .map(|command| LogCommand::for_cluster::<Disk<S>>(&command, S::USES_TIME, usize::MAX, 0));
    check(&opener, commands, digest::<Disk<S>>)
}

fn check(
    opener: &dyn Fn() -> Arc<dyn UntypedStoreOpener>,
    commands: impl Iterator<Item = Result<LogCommand, String>>,
    digest: impl Fn(ApplyReply) -> Result<u64, String>,
) -> Result<(), String> {
    let folder = Temporary::new().map_err(|error| format!("cannot create a temporary folder: {error}"))?;
    let opened =
        |name: &str| CheckedCopy::open(folder.0.join(name), opener()).map_err(|error| error.to_string());
    // `plain` only applies commands, and `moved` gets the faults. The flag of an entry in `log` asks for its response.
    let (plain, mut moved, mut log) = (opened("plain")?, opened("0")?, Vec::new());
    for (index, command) in (1_u64..).zip(commands) {
        let (failed, time) = (|cause: String| format!("command {index}: {cause}"), time_of(index));
        let due =
            plain.on_disk.store.ask(|store| store.next_wake()).map_err(|error| failed(error.to_string()))?;
        let wake = due.filter(|due| *due <= time).map(|_| LogCommand::wake(0));
        let first = log.len();
        for mut command in wake.into_iter().chain([command.map_err(failed)?]) {
            command.set_stamp(time);
            let log_id = LogId::new(LeaderId { term: 1, node_id: 1 }, log.len() as u64 + 1);
            log.push((StoredEntry::new_normal(log_id, command), true));
        }
        let next = log.get(first..).unwrap_or_default();
        let is_checked = index.is_power_of_two();
        if is_checked {
            moved.check_failure(next).map_err(failed)?;
        }
        let view = is_checked.then(|| (moved.snapshot(), moved.replicated.freeze()));
        let replies = [&plain, &moved].map(|copy| copy.apply(next).map_err(|error| error.to_string()));
        let [left, right] = replies.map(|reply| digest(reply?));
        if left.map_err(failed)? != right.map_err(failed)? {
            return Err(failed("its responses differ between two copies of the state".to_owned()));
        }
        let Some((before, view)) = view else { continue };
        let mut shown = Vec::new();
        let written = view.write(&mut shown).and_then(|()| Ok(before? == shown));
        if !written.map_err(|error| failed(error.to_string()))? {
            return Err(failed("it changes a view that was taken before".to_owned()));
        }
        let killed = CheckedCopy::after_kill(&moved, folder.0.join(index.to_string()), opener(), &log);
        let killed = killed.map_err(|error| failed(format!("the state after a kill: {error}")))?;
        plain.compare(&killed, "after a kill").map_err(failed)?;
        let received = CheckedCopy::received(&killed, folder.0.join(format!("{index}-sent")), opener());
        moved = received.map_err(|error| failed(format!("the snapshot: {error}")))?;
        plain.compare(&moved, "after it was read from a snapshot").map_err(failed)?;
    }
    Ok(())
}

/// One of the copies.
struct CheckedCopy {
    dir: PathBuf,
    on_disk: Arc<DiskState>,
    replicated: Arc<ReplicatedState>,
}

impl CheckedCopy {
    fn open(dir: PathBuf, opener: Arc<dyn UntypedStoreOpener>) -> io::Result<Self> {
        Self::of(dir, opener, |location| match location.open()? {
            Some(state) => Ok(state),
            None => location.create(AppliedPosition::default(), Sessions::default(), |_| Ok(())),
        })
    }

    fn of(
        dir: PathBuf,
        opener: Arc<dyn UntypedStoreOpener>,
        open: impl FnOnce(&StoreLocation) -> io::Result<Prepared<NodeConfig>>,
    ) -> io::Result<Self> {
        let location = StoreLocation { opener, folders: Arc::new(StateFolders::of(&dir)), owner: Uid(1) };
        let state = open(&location)?;
        state.keep()?;
        let (on_disk, replicated) = ReplicatedState::on_disk(location, state);
        Ok(Self { dir, on_disk, replicated })
    }

    /// The copy of a state that is open, as a killed process would leave it. What it has lost is applied again.
    fn after_kill(
        present: &Self,
        dir: PathBuf,
        opener: Arc<dyn UntypedStoreOpener>,
        log: &[(StoredEntry, bool)],
    ) -> io::Result<Self> {
        copy_all(&present.dir, &dir)?;
        let copy = Self::open(dir, opener)?;
        let applied =
            copy.replicated.applied().map_or(0, |applied| usize::try_from(applied).unwrap_or(usize::MAX));
        copy.on_disk.transact(&copy.replicated, log.get(applied..).unwrap_or_default(), Duration::MAX)?;
        Ok(copy)
    }

    /// A copy that was read from a snapshot.
    fn received(present: &Self, dir: PathBuf, opener: Arc<dyn UntypedStoreOpener>) -> io::Result<Self> {
        let snapshot = present.snapshot()?;
        Self::of(dir, opener, |location| location.read(&mut snapshot.as_slice()))
    }

    fn apply(&self, entry: &[(StoredEntry, bool)]) -> io::Result<ApplyReply> {
        let replies = self.on_disk.transact(&self.replicated, entry, Duration::MAX)?;
        Ok(replies.into_iter().next_back().unwrap_or(ApplyReply::EMPTY))
    }

    fn snapshot(&self) -> io::Result<Vec<u8>> {
        let mut snapshot = Vec::new();
        self.replicated.freeze().write(&mut snapshot).map(|()| snapshot)
    }

    /// Lets a batch fail after its command was applied.
    fn check_failure(&self, entry: &[(StoredEntry, bool)]) -> Result<(), String> {
        let text = |error: io::Error| error.to_string();
        let before = self.snapshot().map_err(text)?;
        let applied = self.on_disk.store.apply(|apply, _| {
            for (entry, is_awaited) in entry {
                if let EntryPayload::Normal(command) = &entry.payload {
                    apply(
                        self.replicated.position().extras.at(entry.log_id.index, command),
                        command,
                        *is_awaited,
                    )?;
                }
            }
            Err("this batch fails on purpose".into())
        });
        if applied.is_ok() || self.snapshot().map_err(text)? != before {
            return Err("`apply` stores a part of a batch that failed; roll the transaction back".to_owned());
        }
        Ok(())
    }

    fn compare(&self, other: &Self, when: &str) -> Result<(), String> {
        let [this, other] = [self, other].map(|copy| copy.snapshot().map_err(|error| error.to_string()));
        match this? == other? {
            true => Ok(()),
            false => Err(format!("the snapshot of the state differs {when}")),
        }
    }
}

/// Copies a folder as it is at one moment.
///
/// The threads of a storage engine may merge and delete files during the copy. That could pair an old manifest with new tables, which no
/// crash does. So the copy is repeated until no file has changed during it.
pub(crate) fn copy_all(from: &Path, to: &Path) -> io::Result<()> {
    let attempt = || {
        fs::create_dir_all(to)?;
        let before = list_all(from)?;
        for (name, version) in &before {
            match version {
                Some(_) => copy_sparse(&from.join(name), &to.join(name))?,
                None => fs::create_dir_all(to.join(name))?,
            }
        }
        io::Result::Ok(before == list_all(from)?)
    };
    for _ in 0..COPY_ATTEMPTS_MAX {
        match attempt() {
            Ok(true) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => fs::remove_dir_all(to)?,
        }
        std::thread::sleep(COPY_PAUSE);
    }
    Err(io::Error::other("cannot copy the files of the storage engine: they keep changing while it is idle"))
}

/// The relative paths below `root`. Each file has a value that changes when it is written.
fn list_all(root: &Path) -> io::Result<BTreeMap<PathBuf, Option<impl PartialEq>>> {
    let (mut found, mut folders) = (BTreeMap::new(), vec![PathBuf::new()]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(root.join(&folder))? {
            let name = folder.join(entry?.file_name());
            let metadata = fs::metadata(root.join(&name))?;
            if metadata.is_dir() {
                folders.push(name.clone());
                found.insert(name, None);
            } else if metadata.is_file() {
                found.insert(name, Some((metadata.len(), metadata.modified()?)));
            }
        }
    }
    Ok(found)
}

/// Leaves holes for blocks of zeroes, because a preallocated journal may have many MiB of them.
fn copy_sparse(from: &Path, to: &Path) -> io::Result<()> {
    let (mut from, mut to) = (fs::File::open(from)?, fs::File::create(to)?);
    to.set_permissions(from.metadata()?.permissions())?;
    let (zeroes, mut buffer, mut end) = (vec![0; 1 << 16], vec![0; 1 << 16], 0);
    while let length @ 1.. = from.read(&mut buffer)? {
        if let Some(block) = buffer.get(..length).filter(|block| !zeroes.starts_with(block)) {
            to.seek(io::SeekFrom::Start(end))?;
            to.write_all(block)?;
        }
        end += length as u64;
    }
    to.set_len(end)
}

/// A folder that is removed at the end.
pub(crate) struct Temporary(PathBuf);

impl Temporary {
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn new() -> io::Result<Self> {
        let folder = std::env::temp_dir().join(format!("quorate-check-{:032x}", rand::random::<u128>()));
        fs::create_dir(&folder)?;
        Ok(Self(folder))
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            tracing::warn!(folder = %self.0.display(), %error, "cannot remove a temporary folder");
        }
    }
}
