//! A simulated disk that records every change, to show what a power failure at any moment may leave.

use std::collections::BTreeMap;
use std::fmt::{Display, Formatter};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, Weak};
use std::{fmt, io};

use quorate_rt::nonpoison::Mutex;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

/// Parent directory of all simulated disks. No real file system can contain it.
const ROOT: &str = "/dev/null/quorate-disk";

/// The disks in use, by number. Needed because [`fs`](super::fs) only receives paths.
static DISKS: Mutex<BTreeMap<u64, Weak<SharedCrashDisk>>> = Mutex::new(BTreeMap::new());

static NEXT_DISK: AtomicU64 = AtomicU64::new(0);

/// A disk in memory. Programs access it by its [`path`](Self::path) through [`fs`](super::fs). It exists until it is
/// dropped and the last open file is closed.
///
/// It guarantees what POSIX does, and no more. A write is durable after a sync of its file. A name (of a created,
/// renamed or removed file) is durable after a sync of its directory, not after a sync of the file. Changes of names
/// survive in order. Writes survive in any order, sector by sector.
#[derive(Clone)]
pub struct Disk {
    world: Arc<SharedCrashDisk>,
}

/// Loss of unsynced changes in a power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// All are lost.
    All,
    /// None are lost, as if only the process had died.
    Nothing,
    /// Random sectors of each write are lost, and all changes of names after a random one.
    Some {
        /// Bytes that the disk writes atomically.
        sector: usize,
        /// Seed of the random number generator.
        seed: u64,
    },
}

impl Display for Loss {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all that was not synced is lost"),
            Self::Nothing => f.write_str("nothing that was written is lost"),
            Self::Some { sector, seed } => {
                write!(f, "some sectors of {sector} bytes and some names are lost (seed {seed})")
            }
        }
    }
}

pub(super) struct SharedCrashDisk {
    number: u64,
    state: Mutex<CrashDiskState>,
}

struct CrashDiskState {
    /// The initial content, which is durable.
    first: FileTree,
    /// The content that programs see.
    live: FileTree,
    /// All changes since then.
    changes: Vec<(DiskChange, PathBuf)>,
    /// The number of the sync that fails, starting at 0.
    failing_sync: Option<usize>,
    syncs: usize,
    next_node: u64,
}

/// Number of a file or directory.
pub(super) type NodeId = u64;

/// The top directory.
const TOP: NodeId = 0;

#[derive(Clone, PartialEq)]
struct FileTree {
    /// Shared between disks until one of them changes the file.
    files: BTreeMap<NodeId, Arc<Vec<u8>>>,
    dirs: BTreeMap<NodeId, BTreeMap<String, NodeId>>,
}

#[derive(Clone)]
enum DiskChange {
    Data(NodeId, DataChange),
    Name(NameChange),
    Sync(TreeNode),
    /// Its unsynced changes are lost, even if later syncs succeed.
    FailedSync(TreeNode),
}

#[derive(Clone)]
enum DataChange {
    Write(u64, Arc<[u8]>),
    SetLen(u64),
}

/// Removes a name, adds a name, or both at once.
#[derive(Clone)]
struct NameChange {
    unset: Option<(NodeId, String)>,
    set: Option<(NodeId, String, NodeId)>,
}

/// A file or directory found at a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TreeNode {
    File(NodeId),
    Dir(NodeId),
}

impl Default for Disk {
    fn default() -> Self {
        Self::new()
    }
}

impl Disk {
    /// Creates an empty disk.
    pub fn new() -> Self {
        Self::with(FileTree { files: BTreeMap::new(), dirs: BTreeMap::from([(TOP, BTreeMap::new())]) })
    }

    fn with(tree: FileTree) -> Self {
        let number = NEXT_DISK.fetch_add(1, Ordering::Relaxed);
        let next_node =
            tree.files.keys().chain(tree.dirs.keys()).max().map_or(1, |last| last.saturating_add(1));
        let (first, changes) = (tree.clone(), Vec::new());
        let state = CrashDiskState { first, live: tree, changes, failing_sync: None, syncs: 0, next_node };
        let world = Arc::new(SharedCrashDisk { number, state: Mutex::new(state) });
        let mut disks = DISKS.lock();
        disks.retain(|_, disk| disk.strong_count() > 0);
        disks.insert(number, Arc::downgrade(&world));
        Self { world }
    }

    /// The path of the disk.
    pub fn path(&self) -> PathBuf {
        Path::new(ROOT).join(self.world.number.to_string())
    }

    /// Number of changes and syncs so far.
    pub fn changes(&self) -> usize {
        self.world.lock().changes.len()
    }

    /// Number of syncs so far.
    pub fn syncs(&self) -> usize {
        self.world.lock().syncs
    }

    /// Lets a sync fail, numbered from 0. As on common file systems, its data can be read until the power fails, and is
    /// lost then. Another sync succeeds, but does not save that data.
    pub fn fail_sync(&self, sync: usize) {
        self.world.lock().failing_sync = Some(sync);
    }

    /// Whether programs see the same content on both disks.
    pub(super) fn shows_the_same(&self, other: &Self) -> bool {
        let live = self.world.lock().live.clone();
        live == other.world.lock().live
    }

    /// Describes a change by its number.
    pub fn describe(&self, change: usize) -> String {
        self.world.lock().changes.get(change).map_or_else(
            || "the end".to_string(),
            |(change, path)| {
                let path = path.display();
                match change {
                    DiskChange::Data(_, DataChange::Write(at, bytes)) => {
                        format!("a write of {} bytes at {at} of `{path}`", bytes.len())
                    }
                    DiskChange::Data(_, DataChange::SetLen(len)) => {
                        format!("setting the length of `{path}` to {len}")
                    }
                    DiskChange::Sync(TreeNode::File(_)) => format!("the sync of `{path}`"),
                    DiskChange::Sync(TreeNode::Dir(_)) => format!("the sync of the directory `{path}`"),
                    DiskChange::FailedSync(_) => format!("the failed sync of `{path}`"),
                    DiskChange::Name(NameChange { set: None, .. }) => format!("the removal of `{path}`"),
                    DiskChange::Name(NameChange { unset: None, .. }) => format!("the creation of `{path}`"),
                    DiskChange::Name(_) => format!("the renaming to `{path}`"),
                }
            },
        )
    }

    /// Creates a disk as a process finds it that starts after another one was killed, after the first `changes` changes.
    /// It shows everything that was written. What was not synced can still be lost: see
    /// [`after_power_cut`](Self::after_power_cut).
    pub fn after_kill(&self, changes: usize) -> Self {
        let before = self.world.lock();
        let changes: Vec<_> = before.changes.iter().take(changes).cloned().collect();
        let mut live = before.first.clone();
        for (change, _) in &changes {
            match change {
                DiskChange::Data(file, change) => {
                    change.apply(Arc::make_mut(live.files.entry(*file).or_default()))
                }
                DiskChange::Name(change) => live.rename_all(vec![change.clone()]),
                DiskChange::Sync(_) | DiskChange::FailedSync(_) => {}
            }
        }
        live.forget_nameless();
        let disk = Self::with(live);
        let mut state = disk.world.lock();
        (state.first, state.changes, state.next_node) = (before.first.clone(), changes, before.next_node);
        drop(state);
        disk
    }

    /// Creates a disk with the content that may remain if the power fails after the first `changes` changes.
    pub fn after_power_cut(&self, changes: usize, loss: Loss) -> Self {
        let state = self.world.lock();
        let mut platter = Platter { tree: state.first.clone(), data: BTreeMap::new(), names: Vec::new() };
        for (change, _) in state.changes.iter().take(changes) {
            platter.take(change);
        }
        drop(state);
        Self::with(platter.settle(loss))
    }
}

/// The durable content, and the changes that are not durable yet.
struct Platter {
    tree: FileTree,
    data: BTreeMap<NodeId, Vec<DataChange>>,
    names: Vec<NameChange>,
}

impl Platter {
    fn take(&mut self, change: &DiskChange) {
        match change {
            DiskChange::Data(file, change) => self.data.entry(*file).or_default().push(change.clone()),
            DiskChange::Name(change) => self.names.push(change.clone()),
            DiskChange::FailedSync(TreeNode::File(file)) => drop(self.data.remove(file)),
            DiskChange::FailedSync(TreeNode::Dir(dir)) => self.names.retain(|change| !change.touches(*dir)),
            DiskChange::Sync(TreeNode::File(file)) => {
                let content = Arc::make_mut(self.tree.files.entry(*file).or_default());
                self.data.remove(file).unwrap_or_default().iter().for_each(|change| change.apply(content));
            }
            DiskChange::Sync(TreeNode::Dir(dir)) => {
                let (synced, rest) = self.names.drain(..).partition(|change| change.touches(*dir));
                self.names = rest;
                self.tree.rename_all(synced);
            }
        }
    }

    fn settle(mut self, loss: Loss) -> FileTree {
        let mut rng = Rng(SplitMix64::seed_from_u64(match loss {
            Loss::Some { seed, .. } => seed,
            Loss::All | Loss::Nothing => 0,
        }));
        let kept = match loss {
            Loss::All => 0,
            Loss::Nothing => self.names.len(),
            Loss::Some { .. } => rng.below(self.names.len().saturating_add(1)),
        };
        self.names.truncate(kept);
        self.tree.rename_all(self.names);
        for (file, changes) in self.data {
            let content = Arc::make_mut(self.tree.files.entry(file).or_default());
            match loss {
                Loss::All => {}
                Loss::Nothing => changes.iter().for_each(|change| change.apply(content)),
                Loss::Some { sector, .. } => tear(content, &changes, sector, &mut rng),
            }
        }
        self.tree.forget_nameless();
        self.tree
    }
}

/// Applies random sectors of the writes. Of all writes to one sector, the first few are applied, so the sector has the
/// content of some moment. Of the changes of the length, the first few are applied too.
fn tear(content: &mut Vec<u8>, changes: &[DataChange], sector: usize, rng: &mut Rng) {
    let sector = sector.max(1) as u64;
    let lengths = changes.iter().filter(|change| matches!(change, DataChange::SetLen(_))).count();
    let mut lengths = rng.below(lengths.saturating_add(1));
    // In a sixth of the cases no write is applied, and in another sixth all are.
    let mood = rng.below(6);
    let mut stopped = BTreeMap::new();
    for change in changes {
        match change {
            DataChange::SetLen(_) => {
                if let Some(left) = lengths.checked_sub(1) {
                    lengths = left;
                    change.apply(content);
                }
            }
            DataChange::Write(at, bytes) => {
                let (mut at, mut rest) = (*at, &**bytes);
                while !rest.is_empty() {
                    let number = at.checked_div(sector).unwrap_or(0);
                    let sector_rest = number.saturating_add(1).saturating_mul(sector).saturating_sub(at);
                    let (piece, after) =
                        rest.split_at(rest.len().min(usize::try_from(sector_rest).unwrap_or(rest.len())));
                    let stop = stopped.entry(number).or_insert(false);
                    *stop = *stop || mood == 0 || (mood > 1 && rng.below(2) == 0);
                    if !*stop {
                        put(content, at, piece);
                    }
                    at = at.saturating_add(piece.len() as u64);
                    rest = after;
                }
            }
        }
    }
}

impl DataChange {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Write(at, bytes) => put(content, *at, bytes),
            Self::SetLen(len) => content.resize(usize::try_from(*len).unwrap_or(usize::MAX), 0),
        }
    }
}

impl NameChange {
    fn touches(&self, dir: NodeId) -> bool {
        self.unset.as_ref().is_some_and(|(at, _)| *at == dir)
            || self.set.as_ref().is_some_and(|(at, _, _)| *at == dir)
    }
}

impl FileTree {
    fn rename_all(&mut self, changes: Vec<NameChange>) {
        for NameChange { unset, set } in changes {
            if let Some((dir, name)) = unset {
                self.dirs.entry(dir).or_default().remove(&name);
            }
            if let Some((dir, name, node)) = set {
                self.dirs.entry(dir).or_default().insert(name, node);
            }
        }
    }

    /// Removes files and directories without a name.
    fn forget_nameless(&mut self) {
        let (mut named, mut next) = (vec![TOP], 0);
        while let Some(node) = named.get(next) {
            named.extend(
                self.dirs.get(node).into_iter().flat_map(BTreeMap::values).copied().collect::<Vec<_>>(),
            );
            next = next.saturating_add(1);
        }
        self.files.retain(|node, _| named.contains(node));
        self.dirs.retain(|node, _| named.contains(node));
    }
}

impl SharedCrashDisk {
    fn lock(&self) -> MutexGuard<'_, CrashDiskState> {
        self.state.lock()
    }

    /// Finds the disk of a path, and the path's parts on that disk. `None` for a path of the real file system.
    pub(super) fn find(path: &Path) -> Option<io::Result<(Arc<Self>, Vec<String>)>> {
        let mut parts = path.strip_prefix(ROOT).ok()?.components();
        let number = parts.next()?.as_os_str().to_str()?.parse().ok()?;
        let world = DISKS.lock().get(&number).and_then(Weak::upgrade);
        let Some(world) = world else { return Some(Err(io::ErrorKind::NotFound.into())) };
        let way = parts.map(|part| part.as_os_str().to_string_lossy().into_owned()).collect();
        Some(Ok((world, way)))
    }

    pub(super) fn node(&self, way: &[String]) -> io::Result<TreeNode> {
        self.lock().live.node(way)
    }

    /// Creates a file or directory with a name.
    pub(super) fn create(&self, way: &[String], is_dir: bool) -> io::Result<NodeId> {
        let mut state = self.lock();
        let (dir, name) = state.live.place(way)?;
        if state.live.node(way).is_ok() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let node = state.next_node;
        state.next_node = node.saturating_add(1);
        let CrashDiskState { live, first, .. } = &mut *state;
        for tree in [live, first] {
            // Exists without a name until the change of names is applied.
            if is_dir {
                tree.dirs.insert(node, BTreeMap::new());
            } else {
                tree.files.insert(node, Arc::default());
            }
        }
        state.change_names(NameChange { unset: None, set: Some((dir, name, node)) }, way);
        Ok(node)
    }

    pub(super) fn rename(&self, from: &[String], to: &[String]) -> io::Result<()> {
        let mut state = self.lock();
        let (TreeNode::File(node) | TreeNode::Dir(node)) = state.live.node(from)?;
        let (from_dir, from_name) = state.live.place(from)?;
        let (to_dir, to_name) = state.live.place(to)?;
        let change = NameChange { unset: Some((from_dir, from_name)), set: Some((to_dir, to_name, node)) };
        state.change_names(change, to);
        Ok(())
    }

    pub(super) fn remove(&self, way: &[String]) -> io::Result<()> {
        let mut state = self.lock();
        if let TreeNode::Dir(dir) = state.live.node(way)?
            && state.live.dirs.get(&dir).is_some_and(|names| !names.is_empty())
        {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        let place = state.live.place(way)?;
        state.change_names(NameChange { unset: Some(place), set: None }, way);
        Ok(())
    }

    pub(super) fn list(&self, dir: NodeId) -> Vec<String> {
        self.lock().live.dirs.get(&dir).into_iter().flat_map(BTreeMap::keys).cloned().collect()
    }

    pub(super) fn len(&self, file: NodeId) -> u64 {
        self.lock().live.files.get(&file).map_or(0, |content| content.len() as u64)
    }

    pub(super) fn read(&self, file: NodeId, buf: &mut [u8], at: u64) -> usize {
        let state = self.lock();
        let content = state.live.files.get(&file).map(|content| content.as_slice()).unwrap_or_default();
        let rest = content.get(usize::try_from(at).unwrap_or(usize::MAX)..).unwrap_or_default();
        let count = rest.len().min(buf.len());
        if let (Some(to), Some(from)) = (buf.get_mut(..count), rest.get(..count)) {
            to.copy_from_slice(from);
        }
        count
    }

    pub(super) fn write(&self, file: NodeId, bytes: &[u8], at: u64) {
        self.lock().change_data(file, DataChange::Write(at, bytes.into()));
    }

    pub(super) fn set_len(&self, file: NodeId, len: u64) {
        self.lock().change_data(file, DataChange::SetLen(len));
    }

    pub(super) fn sync(&self, node: TreeNode) -> io::Result<()> {
        let mut state = self.lock();
        let (TreeNode::File(id) | TreeNode::Dir(id)) = node;
        let path = state.live.path_of(id);
        let fails = state.failing_sync == Some(state.syncs);
        state.syncs = state.syncs.saturating_add(1);
        state.changes.push((if fails { DiskChange::FailedSync(node) } else { DiskChange::Sync(node) }, path));
        if fails { Err(io::Error::other("input/output error")) } else { Ok(()) }
    }
}

impl CrashDiskState {
    fn change_names(&mut self, change: NameChange, way: &[String]) {
        self.live.rename_all(vec![change.clone()]);
        self.changes.push((DiskChange::Name(change), way.iter().collect()));
    }

    fn change_data(&mut self, file: NodeId, change: DataChange) {
        change.apply(Arc::make_mut(self.live.files.entry(file).or_default()));
        let path = self.live.path_of(file);
        self.changes.push((DiskChange::Data(file, change), path));
    }
}

impl FileTree {
    fn node(&self, way: &[String]) -> io::Result<TreeNode> {
        let mut node = TOP;
        for name in way {
            let names = self.dirs.get(&node).ok_or(io::ErrorKind::NotADirectory)?;
            node = *names.get(name).ok_or(io::ErrorKind::NotFound)?;
        }
        Ok(if self.dirs.contains_key(&node) { TreeNode::Dir(node) } else { TreeNode::File(node) })
    }

    /// The directory that contains a path, and the last part of the path.
    fn place(&self, way: &[String]) -> io::Result<(NodeId, String)> {
        let (name, dir) = way.split_last().ok_or(io::ErrorKind::InvalidInput)?;
        match self.node(dir)? {
            TreeNode::Dir(dir) => Ok((dir, name.clone())),
            TreeNode::File(_) => Err(io::ErrorKind::NotADirectory.into()),
        }
    }

    /// The path of a node, for messages.
    fn path_of(&self, node: NodeId) -> PathBuf {
        for (dir, names) in &self.dirs {
            if let Some((name, _)) = names.iter().find(|(_, at)| **at == node) {
                return self.path_of(*dir).join(name);
            }
        }
        if node == TOP { PathBuf::new() } else { PathBuf::from("(removed)") }
    }
}

/// Writes bytes into a file, and extends it if necessary.
fn put(content: &mut Vec<u8>, at: u64, bytes: &[u8]) {
    let at = usize::try_from(at).unwrap_or(usize::MAX);
    if content.len() < at {
        content.resize(at, 0);
    }
    let (inside, beyond) = bytes.split_at(bytes.len().min(content.len().saturating_sub(at)));
    if let Some(place) = content.get_mut(at..at.saturating_add(inside.len())) {
        place.copy_from_slice(inside);
    }
    content.extend_from_slice(beyond);
}

/// Random number generator with a seed.
struct Rng(SplitMix64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.0.next_u64().checked_rem(bound.max(1) as u64).unwrap_or(0)).unwrap_or(0)
    }
}
