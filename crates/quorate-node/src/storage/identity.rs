//! The identity of a data directory: one small file, which is replaced atomically.
//!
//! Raft assumes that a node never forgets its vote or the entries that it has acknowledged. A node id cannot ensure that, because an
//! operator can start it on any directory. Suppose A and B have committed an entry that C lacks. B loses its disk, and restarts empty
//! under the same id. If A fails now, B votes for C, and the committed entry is lost. So the handshake between members compares more:
//!
//! - The **uid** is random, and created when the directory is formatted. The membership stores it with the node id. The empty B has
//!   another uid, so the others refuse it. It must join as a new member.
//! - The **incarnation** counts the starts. An older copy of the directory has the right uid, but a number that the others have seen
//!   before (`incarnations.rs`). It is durable before the node connects, or a restart after a crash would look like such a copy.
//! - The **cluster id** separates clusters that use the same node ids and addresses, such as a restored cluster and its original.
//!
//! The file also lists the committed entries that an operator has told the node to skip (`skip.rs`). Each changes the cluster id.
//!
//! An intact identity does not prove that the log is there, because that may be on another disk. `folders.rs` checks it.
//!
//! # Format
//!
//! `identity` holds, in this order: the magic `QRNI`, the format version (u32), the length of the body (u32), the body
//! in postcard, and the CRC-32C of everything before it. Numbers are little-endian. Every later version keeps the
//! magic, the version and the trailing checksum in these places, so that a newer format can be distinguished from damage.
//!
//! Format 2 is written only for a node that skips log entries, so that older versions can start with all other directories.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::MutexGuard;

use quorate::rt::nonpoison::{Mutex, RwLock};
use quorate_grpc::NodeStart;
use serde::{Deserialize, Serialize};

use crate::api::error::StartError;
use crate::api::member::{ClusterId, EntryId, NodeId, Uid};
use crate::atomic_files::{
    create_private_dir, parent, read_text, remove_file, replace_file, replace_file_in_place, sync_parent,
};
use crate::storage::folders::{self, Contents, FolderOwner, IDENTITY as FILE, UNFINISHED_IDENTITY};
use crate::storage::incarnations::add_own_start;
use crate::storage::join_file;
use crate::storage::ownership;
use crate::storage::quarantine;
use crate::storage::quarantine::create_first_log;
use crate::storage::replace::{self, DirectoryPart, Recovery};
use crate::storage::state_folders::StateFolders;
use quorate_host::Host;
use quorate_host::fs::{self, File};
use quorate_host::locked::FileLock;

const FILE_NEW: &str = "identity.new";
const LOCK_FILE: &str = "lock";
/// Present if the directory must not be started again; its text says why.
const RETIRED_FILE: &str = "retired";
const MAGIC: [u8; 4] = *b"QRNI";
/// The newest format that this program writes and reads.
const FORMAT: u32 = 2;
const HEADER_BYTES: usize = 12;
const CRC_BYTES: usize = 4;
/// Maximum size of an identity file. An identity takes tens of bytes.
const FILE_BYTES_MAX: u64 = 4096;

/// The identity of an open data directory, and the lock that keeps other processes out of it.
#[derive(Debug)]
pub(crate) struct DirectoryIdentity {
    node_id: NodeId,
    uid: Uid,
    incarnation: u64,
    /// The starts since a majority of the voters has last accepted one (`incarnations.rs`).
    pub(crate) own_starts: Vec<NodeStart>,
    /// Whether the directory [holds the timers](super::held_timers) during this start.
    pub(crate) holds_timers: bool,
    /// The stored cluster id. It has a lock of its own, because each request reads it and must not wait for a write.
    cluster_id: RwLock<Option<ClusterId>>,
    file: Mutex<IdentityFile>,
    /// Held while other files of the directory change, so that readers of `file` need not wait for that. Taken before `file`.
    changing: Mutex<()>,
}

/// The part that only writers need.
#[derive(Debug)]
struct IdentityFile {
    dir: PathBuf,
    body: Body,
    lock: Option<DirLock>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Body {
    node_id: NodeId,
    uid: Uid,
    incarnation: u64,
    /// The cluster without the effect of `skipped`; see [`cluster`](Self::cluster).
    cluster_id: Option<ClusterId>,
    /// Whether this node bootstrapped its cluster, and so must write the first log entry.
    has_bootstrapped: bool,
    /// The log entries that an older version skipped. `cluster_id` includes their effect.
    legacy_skipped: Vec<EntryId>,
    /// The other log entries that this node skips, in order. Format 1 does not have them.
    skipped: Vec<Skipped>,
}

/// A skipped log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Skipped {
    pub(crate) entry: EntryId,
    /// Set if the log did not hold the entry when the operator asked to skip it: the term and index of the last entry at that time.
    ///
    /// The operator may have mistyped the entry, which gives this node a cluster id that no other member accepts. So a start without
    /// `Builder::skip_entry` undoes the skip. If the log has grown since, a leader has accepted that cluster id, and the skip is permanent.
    pub(crate) unseen_at: Option<(u64, u64)>,
}

/// Number of ids for the nodes of one machine, as many as `quorate_grpc::machine_name` expects.
const MACHINE_IDS: NodeId = 1_000_000;

/// The id of the node in a data directory on a machine with this number. A new directory gets one that begins with the number,
/// and continues with six random digits. Blocks.
///
/// A cluster never accepts the id of a lost directory again. With this function, a machine that has lost its disk can join with the
/// same configuration as before, and takes the place of its former node. A certificate for the number is valid for all these ids.
///
/// If the disk was only missing, its node stops with [`StopReason::Replaced`](crate::StopReason::Replaced) when it is back. This
/// function then returns a new id for its directory, which keeps its data and takes the place again.
pub fn id_on_machine(machine: u64, data_dir: impl AsRef<Path>) -> NodeId {
    let (dir, first) = (data_dir.as_ref(), machine.saturating_mul(MACHINE_IDS));
    let new_id = |old: NodeId| {
        let mut ids =
            std::iter::repeat_with(|| first.saturating_add(1 + Host::default().random() % (MACHINE_IDS - 1)))
                .take(8);
        ids.find(|id| *id != old).unwrap_or(old)
    };
    match load_either(dir).map(|found| found.map(|body| body.node_id)) {
        Ok(None) => new_id(0),
        Ok(Some(id)) if id / MACHINE_IDS == machine && join_file::is_replaced(dir, id) => new_id(id),
        Ok(Some(id)) if id / MACHINE_IDS == machine => id,
        // If the directory is damaged or that of another machine, it is rejected with this id.
        _ => machine,
    }
}

/// Whether [`id_on_machine`] gives both ids to the same machine.
pub(crate) fn is_same_machine(one: NodeId, other: NodeId) -> bool {
    one >= MACHINE_IDS && one / MACHINE_IDS == other / MACHINE_IDS
}

impl DirectoryIdentity {
    /// Whether the directory was formatted before. Changes nothing.
    pub(crate) fn exists(dir: &Path) -> bool {
        fs::exists(dir.join(FILE))
    }

    /// Locks the directory, formats it if `format` allows and it is empty, and counts this start as an incarnation. If
    /// folders were removed, begins to [repair](crate::storage::quarantine) them.
    ///
    /// The new incarnation is durable on return.
    pub(crate) fn open(dir: &Path, node_id: NodeId, format: bool) -> Result<Self, StartError> {
        Self::open_to(true, dir, node_id, format)
    }

    /// As [`open`](Self::open). Without `repair`, a removed folder is an error.
    fn open_to(repair: bool, dir: &Path, node_id: NodeId, format: bool) -> Result<Self, StartError> {
        ownership::check(dir)?;
        if !format && !Self::exists(dir) {
            refuse_orphaned_data(dir)?;
            return Err(StartError::NoData { dir: dir.to_owned() });
        }
        create_private_dir(dir)?;
        let lock = DirLock::acquire(dir)?;
        refuse_retired(dir)?;
        let found = load_either(dir)?;
        let is_new = found.is_none();
        if is_new {
            refuse_orphaned_data(dir)?;
            sync_parent(dir).map_err(|error| StartError::io("sync", parent(dir), &error))?;
        }
        let body = found.unwrap_or_else(|| Body::new(node_id));
        let is_renamed = body.node_id != node_id;
        if is_renamed
            && !(is_same_machine(body.node_id, node_id) && join_file::is_replaced(dir, body.node_id))
        {
            return Err(StartError::WrongNode {
                dir: dir.to_owned(),
                expected: node_id,
                found: body.node_id,
            });
        }
        let mut file = IdentityFile { dir: dir.to_owned(), body, lock: Some(lock) };
        let incarnation = if is_new { 1 } else { file.check_parts(repair)? };
        if is_renamed {
            join_file::set_joining(dir, true).map_err(|error| StartError::io("write", dir, &error))?;
        }
        let body = Body {
            node_id,
            incarnation,
            has_bootstrapped: file.body.has_bootstrapped && !is_renamed,
            ..file.body.clone()
        };
        file.store(body).map_err(|error| StartError::io("write", &dir.join(FILE), &error))?;
        let (uid, cluster_id) = (file.body.uid, file.body.cluster());
        Ok(Self {
            holds_timers: super::held_timers::are_held(dir)
                .map_err(|error| StartError::io("read", dir, &error))?,
            node_id,
            uid,
            incarnation,
            own_starts: if is_new { Vec::new() } else { add_own_start(dir, uid, incarnation) },
            cluster_id: RwLock::new(cluster_id),
            file: Mutex::new(file),
            changing: Mutex::default(),
        })
    }

    /// Opens the directory of any node, which must exist, with all of its folders.
    pub(crate) fn reopen(dir: &Path) -> Result<Self, StartError> {
        ownership::check(dir)?;
        match load_either(dir)? {
            Some(body) => Self::open_to(false, dir, body.node_id, false),
            None => {
                refuse_orphaned_data(dir)?;
                Err(StartError::NoData { dir: dir.to_owned() })
            }
        }
    }

    pub(crate) fn node_id(&self) -> NodeId {
        self.node_id
    }

    pub(crate) fn uid(&self) -> Uid {
        self.uid
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        *self.cluster_id.read()
    }

    pub(crate) fn has_bootstrapped(&self) -> bool {
        self.file().body.has_bootstrapped
    }

    /// Stores the cluster of this directory, permanently. `has_bootstrapped` tells whether this node bootstrapped the
    /// cluster. Blocks.
    ///
    /// Returns the stored cluster id. If the directory belonged to a cluster before, that one is kept.
    pub(crate) fn adopt(&self, cluster_id: ClusterId, has_bootstrapped: bool) -> io::Result<ClusterId> {
        let mut file = self.file();
        if let Some(present) = file.body.cluster() {
            return Ok(present);
        }
        // The cluster skips its entries already, and a new cluster has none.
        let body =
            Body { cluster_id: Some(cluster_id), has_bootstrapped, skipped: Vec::new(), ..file.body.clone() };
        self.store(&mut file, body)?;
        Ok(cluster_id)
    }

    /// Makes later starts with this directory fail, with this reason. Blocks.
    pub(crate) fn retire(&self, reason: &str) -> io::Result<()> {
        let file = self.file();
        replace_file(&file.dir, RETIRED_FILE, format!("{reason}\n").as_bytes())
    }

    /// Replaces parts of this directory by their new files, which are [complete](DirectoryPart::next). With a recovery, also moves
    /// it to another cluster, in which its node leads alone. If this is interrupted, the next opening completes it. Blocks.
    ///
    /// Nothing has changed after an error, or the next opening completes the change.
    pub(crate) fn replace(
        &self,
        parts: Vec<DirectoryPart>,
        recovery: Option<Recovery>,
    ) -> Result<(), StartError> {
        let (_changing, mut file) = (self.changing.lock(), self.file());
        let failed = |error: io::Error| StartError::io("change", &file.dir, &error);
        file.ensure_locked().map_err(failed)?;
        replace::decide(&file.dir, parts, recovery).map_err(failed)?;
        file.complete_change()?;
        *self.cluster_id.write() = file.body.cluster();
        Ok(())
    }

    /// The owner of the log in this directory, as of this start.
    pub(crate) fn owner(&self) -> FolderOwner {
        self.file().body.owner()
    }

    /// Marks the open log and snapshots as those of this directory. Blocks.
    pub(crate) fn mark_parts(&self) -> io::Result<()> {
        let file = self.file();
        file.ensure_locked()?;
        folders::mark(&file.dir, &file.body.owner())
    }

    /// The indexes of the log entries that this node skips, with their checksums.
    pub(crate) fn skipped_checksums(&self) -> BTreeMap<u64, u32> {
        self.file().body.skipped_entries().map(|entry| (entry.index, entry.checksum)).collect()
    }

    /// The log entries that this node skips.
    pub(crate) fn skipped_entries(&self) -> Vec<EntryId> {
        self.file().body.skipped_entries().collect()
    }

    /// The same without those that an older version skipped.
    pub(crate) fn skipped(&self) -> Vec<Skipped> {
        self.file().body.skipped.clone()
    }

    /// The log entries that an older version skipped. They cannot be taken back, unless they are [upgraded](Self::upgrade_legacy_skipped).
    pub(crate) fn legacy_skipped(&self) -> Vec<EntryId> {
        self.file().body.legacy_skipped.clone()
    }

    /// Stores the entries that an older version skipped like all others. That version stored only the resulting cluster id.
    /// One of the `members` has bootstrapped the cluster, and so its first id follows from that member. Blocks.
    ///
    /// Without that member, or if the entries were skipped in another order, nothing changes.
    pub(crate) fn upgrade_legacy_skipped(
        &self,
        members: impl IntoIterator<Item = (NodeId, Uid)>,
        mut skipped: Vec<Skipped>,
    ) -> io::Result<()> {
        skipped.sort_unstable_by_key(|skipped| (skipped.entry.index, skipped.entry.checksum));
        let mut file = self.file();
        let upgraded = |(node_id, uid)| {
            let (cluster_id, skipped) = (Some(cluster_id_from(node_id, uid)), skipped.clone());
            Body { cluster_id, legacy_skipped: Vec::new(), skipped, ..file.body.clone() }
        };
        let same = members.into_iter().map(upgraded).find(|body| body.cluster() == file.body.cluster());
        same.map_or(Ok(()), |body| self.store(&mut file, body))
    }

    /// Stores the log entries that this node skips. This changes its cluster id; see [`skip`](crate::storage::skip). Blocks.
    pub(crate) fn set_skipped(&self, mut skipped: Vec<Skipped>) -> io::Result<()> {
        skipped.sort_unstable_by_key(|skipped| (skipped.entry.index, skipped.entry.checksum));
        let mut file = self.file();
        let body = Body { skipped, ..file.body.clone() };
        self.store(&mut file, body)
    }

    /// Releases the lock of the directory. Nothing may be written to the directory after this.
    pub(crate) fn release(&self) {
        let _changing = self.changing.lock();
        self.file().lock = None;
    }

    /// The data directory, or a part of it, if it was removed or moved while the node runs, or a disk was mounted over it. The node
    /// could still write to its open files, and the next start would find nothing of it.
    pub(crate) fn missing(&self) -> Option<PathBuf> {
        // A change of the identity is in progress. The next check is soon.
        let (dir, locked) = self.file.try_lock().ok().map(|file| (file.dir.clone(), file.locked()))?;
        let is_missing = |part: &PathBuf| {
            fs::symlink_metadata(part).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        };
        let parts = [dir.join(LOCK_FILE), dir.join(folders::LOG)];
        if is_missing(&dir) || is_shadowed(&dir, locked) {
            Some(dir)
        } else {
            parts.into_iter().find(is_missing)
        }
    }

    /// Changes other files of the directory. [`release`](Self::release) waits until that is done. Blocks.
    ///
    /// # Errors
    ///
    /// Those of `change`, or the lock is released already.
    pub(crate) fn while_locked<T>(&self, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let _changing = self.changing.lock();
        self.file().ensure_locked()?;
        change()
    }

    /// The id of the cluster that this node would bootstrap: a digest of the node's id and uid.
    ///
    /// The uid is random, so two directories never bootstrap the same cluster. If one directory bootstraps twice, the
    /// id is the same.
    pub(crate) fn bootstrap_cluster_id(&self) -> ClusterId {
        let first = cluster_id_from(self.node_id, self.uid);
        self.file().body.skipped_entries().fold(first, cluster_id_after)
    }

    fn store(&self, file: &mut IdentityFile, body: Body) -> io::Result<()> {
        file.store(body)?;
        *self.cluster_id.write() = file.body.cluster();
        Ok(())
    }

    fn file(&self) -> MutexGuard<'_, IdentityFile> {
        self.file.lock()
    }
}

/// The identity of a [new directory](super::new_directory), as after its first opening.
pub(super) struct NewIdentity(Body);

impl NewIdentity {
    pub(super) fn new(node_id: NodeId) -> Self {
        Self(Body { incarnation: 1, ..Body::new(node_id) })
    }

    pub(super) fn uid(&self) -> Uid {
        self.0.uid
    }

    pub(super) fn owner(&self) -> FolderOwner {
        self.0.owner()
    }

    /// As [`DirectoryIdentity::bootstrap_cluster_id`].
    pub(super) fn bootstrap_cluster_id(&self) -> ClusterId {
        cluster_id_from(self.0.node_id, self.0.uid)
    }

    /// The content of its file, as a member of this cluster.
    pub(super) fn encode(&self, cluster_id: ClusterId) -> io::Result<Vec<u8>> {
        encode(&Body { cluster_id: Some(cluster_id), ..self.0.clone() })
    }
}

/// The cluster in the file of a [`NewIdentity`]. `None` if the file cannot be read, or its directory was opened since.
pub(super) fn unstarted_cluster(file: &Path) -> Option<ClusterId> {
    load(file).ok()?.filter(|body| body.incarnation == 1)?.cluster_id
}

impl Body {
    /// The identity of a new directory.
    fn new(node_id: NodeId) -> Self {
        let uid = Uid(Host::default().random_id());
        let (legacy_skipped, skipped) = (Vec::new(), Vec::new());
        Self {
            node_id,
            uid,
            incarnation: 0,
            cluster_id: None,
            has_bootstrapped: false,
            legacy_skipped,
            skipped,
        }
    }

    /// The cluster of the node. The order in which entries were named does not matter, because they are sorted.
    fn cluster(&self) -> Option<ClusterId> {
        let skipped = self.skipped.iter().map(|skipped| skipped.entry);
        Some(skipped.fold(self.cluster_id?, cluster_id_after))
    }

    fn skipped_entries(&self) -> impl Iterator<Item = EntryId> {
        self.legacy_skipped.iter().copied().chain(self.skipped.iter().map(|skipped| skipped.entry))
    }

    fn owner(&self) -> FolderOwner {
        FolderOwner { node: self.node_id, directory: self.uid, start: self.incarnation }
    }
}

impl IdentityFile {
    /// Completes what an earlier process began, and checks that the log and the snapshots are those of this directory.
    /// Returns the number of the next start. If folders were removed, begins to `repair` them, or fails.
    fn check_parts(&mut self, repair: bool) -> Result<u64, StartError> {
        let resumed = quarantine::resume(&self.dir);
        resumed.map_err(|error| StartError::io("repair", &self.dir, &error))?;
        self.complete_change()?;
        let last = self.body.owner();
        create_first_log(&self.dir, &last)?;
        let removed = folders::check(&self.dir, &last, self.body.cluster_id.is_some())?;
        match removed.first() {
            Some(part) if !repair => return Err(folders::missing(&self.dir.join(part), "is missing")),
            _ => quarantine::begin_without(&removed, &self.dir, &last)?,
        }
        if let Err(error) = replace::tidy(&self.dir, quarantine::is_running(&self.dir)) {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot remove the files of an earlier change");
        }
        // Release 0.1.5 formats a directory in which a restore has only just begun, and keeps the marker.
        let marker = self.dir.join(UNFINISHED_IDENTITY);
        remove_file(&marker).map_err(|error| StartError::io("remove", &marker, &error))?;
        Ok(folders::record_start(&self.dir, &last))
    }

    /// Completes a committed replacement of the log or the snapshots (`replace.rs`), the identity last.
    fn complete_change(&mut self) -> Result<(), StartError> {
        let Some(change) = replace::complete(&self.dir)? else { return Ok(()) };
        let changed = (|| {
            if let Some(recovery) = &change.recovery {
                // The node leads alone from now on, with a log of its own.
                quarantine::forget(&self.dir)?;
                StateFolders::of(&self.dir).complete_recovery()?;
                // A full disk must not prevent the recovery.
                if recovery.begins > 0
                    && let Err(error) = join_file::record_restored(&self.dir, recovery.from)
                {
                    tracing::warn!(%error, "the next start cannot check for a second recovered cluster");
                }
                let cluster_id = Some(recovery.result.cluster_id);
                let (legacy_skipped, skipped) = (Vec::new(), Vec::new());
                self.store(Body {
                    cluster_id,
                    has_bootstrapped: false,
                    legacy_skipped,
                    skipped,
                    ..self.body.clone()
                })?;
            }
            // On a full disk, remove the outdated file `parts` instead. The next start then skips the comparison with it.
            folders::mark(&self.dir, &self.body.owner()).or_else(|_| folders::forget(&self.dir))?;
            replace::finish(&self.dir, &change, quarantine::is_running(&self.dir))
        })();
        changed.map_err(|error: io::Error| StartError::io("change", &self.dir, &error))
    }

    fn ensure_locked(&self) -> io::Result<()> {
        match self.locked() {
            None => Err(io::Error::other("the node has stopped")),
            locked if is_shadowed(&self.dir, locked) => {
                Err(io::Error::other("another directory has its name now"))
            }
            Some(_) => Ok(()),
        }
    }

    fn locked(&self) -> Option<Inode> {
        self.lock.as_ref().map(|lock| lock.inode)
    }

    fn store(&mut self, body: Body) -> io::Result<()> {
        self.ensure_locked()?;
        let bytes = encode(&body)?;
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(io::Error::other("too many log entries are skipped; replace the members one by one"));
        }
        replace_file_in_place(&self.dir, FILE, &bytes)?;
        self.body = body;
        Ok(())
    }
}

fn encode(body: &Body) -> io::Result<Vec<u8>> {
    let (format, body) = if body.skipped.is_empty() {
        let Body { node_id, uid, incarnation, cluster_id, has_bootstrapped, legacy_skipped, .. } = body;
        (1, postcard::to_stdvec(&(node_id, uid, incarnation, cluster_id, has_bootstrapped, legacy_skipped)))
    } else {
        (FORMAT, postcard::to_stdvec(body))
    };
    let body = body.map_err(io::Error::other)?;
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len() + CRC_BYTES);
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&u32::to_le_bytes(format));
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(&body);
    let crc = crc32c::crc32c(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    Ok(bytes)
}

fn decode_body(format: u32, bytes: &[u8]) -> postcard::Result<Body> {
    if format > 1 {
        return postcard::from_bytes(bytes);
    }
    let ((node_id, uid, incarnation, cluster_id, has_bootstrapped), rest) = postcard::take_from_bytes(bytes)?;
    // The first version could not skip entries, and its identities end here.
    let legacy_skipped = if rest.is_empty() { Vec::new() } else { postcard::from_bytes(rest)? };
    Ok(Body { node_id, uid, incarnation, cluster_id, has_bootstrapped, legacy_skipped, skipped: Vec::new() })
}

/// Reads the identity, or its copy if it is damaged: `identity.new` reserves space for the next write, and holds the same bytes.
fn load_either(dir: &Path) -> Result<Option<Body>, StartError> {
    match load(&dir.join(FILE)) {
        Err(error @ StartError::CorruptIdentity { .. }) => match load(&dir.join(FILE_NEW)) {
            Ok(Some(body)) => {
                tracing::warn!(%error, "using the copy of the damaged identity");
                Ok(Some(body))
            }
            _ => Err(error),
        },
        loaded => loaded,
    }
}

fn load(file: &Path) -> Result<Option<Body>, StartError> {
    let mut bytes = Vec::new();
    match File::open(file).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
        Ok(_) => decode(&bytes, file).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StartError::io("read", file, &error)),
    }
}

fn decode(bytes: &[u8], file: &Path) -> Result<Body, StartError> {
    let corrupt =
        |cause: &str| StartError::CorruptIdentity { file: file.to_owned(), cause: cause.to_owned() };
    let (content, crc) = bytes.split_last_chunk::<CRC_BYTES>().ok_or_else(|| corrupt("it is too short"))?;
    let (magic, rest) = content.split_first_chunk::<4>().ok_or_else(|| corrupt("it is too short"))?;
    if *magic != MAGIC {
        return Err(corrupt("it does not begin as an identity file does"));
    }
    if crc32c::crc32c(content) != u32::from_le_bytes(*crc) {
        return Err(corrupt("its checksum does not match"));
    }
    let (version, rest) = rest.split_first_chunk::<4>().ok_or_else(|| corrupt("it is too short"))?;
    let found = u32::from_le_bytes(*version);
    if found > FORMAT {
        return Err(StartError::FormatTooNew { file: file.to_owned(), found, max: FORMAT });
    }
    let (length, body) = rest.split_first_chunk::<4>().ok_or_else(|| corrupt("it is too short"))?;
    if usize::try_from(u32::from_le_bytes(*length)) != Ok(body.len()) {
        return Err(corrupt("its length does not match"));
    }
    decode_body(found, body).map_err(|error| corrupt(&format!("its body cannot be read: {error}")))
}

/// Decodes an identity file, and encodes it again. For fuzzers.
#[cfg(feature = "testing")]
pub(crate) fn rewrite(bytes: &[u8], file: &Path) -> Result<Vec<u8>, StartError> {
    encode(&decode(bytes, file)?).map_err(|error| StartError::io("write", file, &error))
}

/// Rejects a directory that has data but no identity: the identity was lost or is unfinished, and formatting would destroy the data.
fn refuse_orphaned_data(dir: &Path) -> Result<(), StartError> {
    let part = match folders::contents(dir)? {
        Contents::Empty | Contents::Node => return Ok(()),
        Contents::Unfinished => return Err(StartError::Unfinished { dir: dir.to_owned() }),
        Contents::Orphaned(part) => part,
    };
    let cause = format!("it is missing, while {part} shows that the directory was used");
    Err(StartError::CorruptIdentity { file: dir.join(FILE), cause })
}

fn refuse_retired(dir: &Path) -> Result<(), StartError> {
    match read_text(&dir.join(RETIRED_FILE)) {
        Ok(reason) => {
            Err(StartError::Retired { file: dir.join(RETIRED_FILE), reason: reason.trim_end().to_owned() })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(StartError::io("read", &dir.join(RETIRED_FILE), &error)),
    }
}

/// The first id of the cluster that a node bootstraps.
fn cluster_id_from(node_id: NodeId, uid: Uid) -> ClusterId {
    let record = [&node_id.to_le_bytes()[..], &uid.0.to_le_bytes()[..]].concat();
    ClusterId(fnv1a(b"quorate founding record 1", &record))
}

/// The id of a cluster after it skipped a log entry.
fn cluster_id_after(cluster_id: ClusterId, entry: EntryId) -> ClusterId {
    let skipped = [&entry.index.to_le_bytes()[..], &entry.checksum.to_le_bytes()[..]].concat();
    ClusterId(fnv1a(&cluster_id.0.to_le_bytes(), &skipped))
}

/// A 128-bit hash (FNV-1a). It need not be secure, because the input is random already.
fn fnv1a(domain: &[u8], bytes: &[u8]) -> u128 {
    const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    domain.iter().chain(bytes).fold(OFFSET, |hash, byte| (hash ^ u128::from(*byte)).wrapping_mul(PRIME))
}

/// An exclusive lock of a directory. The system releases it when the process ends.
#[derive(Debug)]
pub(super) struct DirLock {
    _file: FileLock,
    path: PathBuf,
    inode: Inode,
}

/// The device and the number of a file.
type Inode = (u64, u64);

/// Whether the name of a directory leads to another data directory than the locked one.
///
/// This happens if a disk is mounted late, over a directory that the node has formatted on the bare mount point. Files are replaced by
/// path, so the node would overwrite the identity on that disk with its own.
fn is_shadowed(dir: &Path, locked: Option<Inode>) -> bool {
    let found = fs::metadata(dir.join(LOCK_FILE)).ok().map(|found| (found.device, found.inode));
    found.zip(locked).is_some_and(|(found, locked)| found != locked)
}

impl DirLock {
    pub(super) fn acquire(dir: &Path) -> Result<Self, StartError> {
        let path = dir.join(LOCK_FILE);
        let failed = |error: io::Error| StartError::io("lock", &path, &error);
        let locked = FileLock::for_process(&path, 0o666).map_err(failed)?;
        let file = locked.map_err(|pid| StartError::DataDirLocked { dir: dir.to_owned(), pid })?;
        // A restore that has failed may have removed the file since it was opened. A third process could then lock a new one.
        if !file.has_name(&path).map_err(failed)? {
            return Err(StartError::DataDirLocked { dir: dir.to_owned(), pid: None });
        }
        let metadata = file.metadata().map_err(failed)?;
        Ok(Self { _file: file, path, inode: (metadata.device, metadata.inode) })
    }

    /// Removes the locked file from its directory. Nothing may be written there after this.
    pub(super) fn remove_file(&self) -> io::Result<()> {
        remove_file(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use quorate_log::golden;

    use super::*;
    use crate::golden_tests;
    use crate::storage::log::create_log;
    use quorate_host::HostDirectory;

    fn dir() -> tempfile::TempDir {
        tempfile::tempdir().unwrap()
    }

    /// What a start creates after the identity.
    fn create_parts(dir: &Path) {
        fs::create_dir(dir.join(folders::SNAPSHOTS)).unwrap();
        create_log(HostDirectory::open(dir.join(folders::LOG)).unwrap(), None).unwrap();
    }

    #[test]
    fn a_start_counts_and_the_uid_stays() {
        let dir = dir();
        let first = DirectoryIdentity::open(dir.path(), 7, true).unwrap();
        let uid = first.uid();
        assert_eq!((first.incarnation(), first.cluster_id()), (1, None));
        drop(first);
        let second = DirectoryIdentity::open(dir.path(), 7, false).unwrap();
        assert_eq!((second.incarnation(), second.uid()), (2, uid));
    }

    #[test]
    fn the_first_cluster_is_adopted_permanently() {
        let dir = dir();
        let identity = DirectoryIdentity::open(dir.path(), 7, true).unwrap();
        assert_eq!(identity.adopt(ClusterId(1), true).unwrap(), ClusterId(1));
        assert_eq!(identity.adopt(ClusterId(2), false).unwrap(), ClusterId(1));
        create_parts(dir.path());
        drop(identity);
        let identity = DirectoryIdentity::open(dir.path(), 7, false).unwrap();
        assert_eq!((identity.cluster_id(), identity.has_bootstrapped()), (Some(ClusterId(1)), true));
    }

    /// A node that stopped while it stored the ids of the voters replaced that file under its successor.
    #[test]
    fn a_directory_is_released_after_the_last_change() {
        let dir = dir();
        let identity = DirectoryIdentity::open(dir.path(), 7, true).unwrap();
        let (begun, has_begun) = std::sync::mpsc::channel();
        let (go_on, may_go_on) = std::sync::mpsc::channel();
        let (identity, dir) = (&identity, dir.path());
        std::thread::scope(|scope| {
            let change = scope.spawn(move || {
                identity.while_locked(|| {
                    begun.send(()).unwrap();
                    may_go_on.recv().unwrap();
                    // The directory is still locked.
                    assert!(matches!(DirLock::acquire(dir), Err(StartError::DataDirLocked { .. })));
                    Ok(())
                })
            });
            has_begun.recv().unwrap();
            let release = scope.spawn(move || identity.release());
            go_on.send(()).unwrap();
            change.join().unwrap().unwrap();
            release.join().unwrap();
        });
        assert!(identity.while_locked(|| Ok(())).is_err());
        DirectoryIdentity::open(dir, 7, false).unwrap();
    }

    #[test]
    fn a_retired_directory_says_why_until_the_file_is_removed() {
        let dir = dir();
        DirectoryIdentity::open(dir.path(), 7, true).unwrap().retire("an older copy").unwrap();
        let file = dir.path().join(RETIRED_FILE);
        let error = DirectoryIdentity::open(dir.path(), 7, true).unwrap_err();
        assert_eq!(error, StartError::Retired { file: file.clone(), reason: "an older copy".to_owned() });
        fs::remove_file(file).unwrap();
        assert_eq!(DirectoryIdentity::open(dir.path(), 7, true).unwrap().incarnation(), 2);
    }

    fn skipped(index: u64) -> Skipped {
        Skipped { entry: EntryId { index, checksum: 1 }, unseen_at: None }
    }

    #[test]
    fn skipped_entries_make_the_same_other_cluster_of_every_member_in_any_order() {
        let (one, two) = (dir(), dir());
        let initial_voter = DirectoryIdentity::open(one.path(), 7, true).unwrap();
        create_parts(one.path());
        let cluster = initial_voter.bootstrap_cluster_id();
        initial_voter.adopt(cluster, true).unwrap();
        let member = DirectoryIdentity::open(two.path(), 8, true).unwrap();
        member.adopt(cluster, false).unwrap();
        initial_voter.set_skipped(vec![skipped(5)]).unwrap();
        initial_voter.set_skipped(vec![skipped(5), skipped(9)]).unwrap();
        member.set_skipped(vec![skipped(9)]).unwrap();
        assert!(![Some(cluster), initial_voter.cluster_id()].contains(&member.cluster_id()));
        member.set_skipped(vec![skipped(9), skipped(5)]).unwrap();
        assert_eq!(initial_voter.cluster_id(), member.cluster_id());
        assert_eq!(
            initial_voter.cluster_id(),
            Some(initial_voter.bootstrap_cluster_id()),
            "it bootstraps no other"
        );
        member.set_skipped(Vec::new()).unwrap();
        assert_eq!(member.cluster_id(), Some(cluster), "what is taken back leaves no trace");
        drop(initial_voter);
        assert_eq!(
            DirectoryIdentity::open(one.path(), 7, false).unwrap().skipped(),
            [skipped(5), skipped(9)]
        );
    }

    /// Version 1 stored the cluster id after the skipped entries, in the order in which they were skipped.
    #[test]
    fn a_member_that_an_older_version_made_skip_an_entry_is_in_the_same_cluster() {
        let base = ClusterId(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef);
        let body = Body { cluster_id: Some(base), skipped: vec![skipped(5)], ..Body::new(7) };
        let older = ClusterId(0x182b_72be_16bb_5fb3_f329_833f_54f1_e919);
        assert_eq!(body.cluster(), Some(older));
        let older = Body { cluster_id: Some(older), legacy_skipped: vec![skipped(5).entry], ..Body::new(8) };
        assert_eq!(older.cluster(), body.cluster());
        let next = |body: Body| Body { skipped: [body.skipped, vec![skipped(9)]].concat(), ..body }.cluster();
        assert_eq!(next(older), next(body));
    }

    #[test]
    fn a_directory_without_data_is_not_guessed_about() {
        let dir = dir();
        let path = dir.path().join("absent");
        let error = DirectoryIdentity::open(&path, 7, false).unwrap_err();
        assert_eq!(error, StartError::NoData { dir: path.clone() });
        assert!(error.to_string().contains("(bootstrap)") && error.to_string().contains("(join)"));
        assert!(!path.exists(), "nothing may be created");
    }

    #[test]
    fn two_users_of_a_directory_are_one_too_many() {
        let dir = dir();
        let _first = DirectoryIdentity::open(dir.path(), 7, true).unwrap();
        let error = DirectoryIdentity::open(dir.path(), 7, true).unwrap_err();
        let pid = Some(std::process::id());
        assert_eq!(error, StartError::DataDirLocked { dir: dir.path().to_owned(), pid });
    }

    /// A disk is mounted late, over the directory that a node has begun in its place.
    #[test]
    fn a_directory_that_appears_under_a_running_node_is_left_alone() {
        let place = dir();
        let [data, disk, covered] = ["data", "disk", "covered"].map(|name| place.path().join(name));
        drop(DirectoryIdentity::open(&disk, 7, true).unwrap());
        let running = DirectoryIdentity::open(&data, 8, true).unwrap();
        create_parts(&disk);
        create_parts(&data);
        assert_eq!(running.missing(), None);
        fs::rename(&data, covered).unwrap();
        fs::rename(disk, &data).unwrap();
        assert_eq!(running.missing(), Some(data.clone()));
        assert!(running.adopt(ClusterId(1), false).is_err());
        assert_eq!(DirectoryIdentity::reopen(&data).unwrap().node_id(), 7);
    }

    #[test]
    fn another_nodes_directory_is_refused() {
        let dir = dir();
        drop(DirectoryIdentity::open(dir.path(), 7, true).unwrap());
        let error = DirectoryIdentity::open(dir.path(), 8, true).unwrap_err();
        assert_eq!(error, StartError::WrongNode { dir: dir.path().to_owned(), expected: 8, found: 7 });
    }

    /// An older version let a member skip an entry that does not exist, and so excluded it.
    #[test]
    fn an_entry_that_an_older_version_skipped_can_be_taken_back() {
        let dir = dir();
        let identity = DirectoryIdentity::open(dir.path(), 7, true).unwrap();
        let initial_voter = (3, Uid(0xab));
        let cluster = cluster_id_from(initial_voter.0, initial_voter.1);
        let wrong = Skipped { unseen_at: Some((1, 5)), ..skipped(99_999) };
        let (cluster_id, legacy_skipped) = (Some(cluster_id_after(cluster, wrong.entry)), vec![wrong.entry]);
        let body = Body { cluster_id, legacy_skipped, ..identity.file().body.clone() };
        identity.store(&mut identity.file(), body).unwrap();
        identity.upgrade_legacy_skipped([(1, Uid(1))], vec![wrong]).unwrap();
        assert_eq!(
            (identity.legacy_skipped(), identity.cluster_id()),
            (vec![wrong.entry], cluster_id),
            "no initial voter"
        );
        identity.upgrade_legacy_skipped([(1, Uid(1)), initial_voter], vec![wrong]).unwrap();
        assert_eq!((identity.skipped(), identity.cluster_id()), (vec![wrong], cluster_id));
        identity.set_skipped(Vec::new()).unwrap();
        assert_eq!((identity.skipped_entries(), identity.cluster_id()), (Vec::new(), Some(cluster)));
    }

    fn stored() -> Body {
        Body {
            node_id: 7,
            uid: Uid(0xab),
            incarnation: 3,
            cluster_id: Some(ClusterId(0xc1)),
            has_bootstrapped: true,
            legacy_skipped: vec![EntryId { index: 512, checksum: 7 }],
            skipped: Vec::new(),
        }
    }

    fn check_format(version: u32, body: Body) {
        let folder = golden_tests::folder(&format!("identity-{version}"));
        golden::check(&folder, &[(FILE.to_owned(), encode(&body).unwrap())].into()).unwrap();
        let golden = golden::read(&folder).unwrap();
        assert_eq!(decode(&golden[FILE], Path::new(FILE)), Ok(body));
    }

    #[test]
    fn both_versions_are_read_and_written() {
        check_format(1, stored());
        let unseen = Skipped { unseen_at: Some((2, 600)), ..skipped(700) };
        check_format(2, Body { skipped: vec![skipped(513), unseen], ..stored() });
    }

    /// The first identities of version 1 have no skipped entries.
    #[test]
    fn the_first_identities_are_read() {
        let whole = encode(&Body { legacy_skipped: Vec::new(), ..stored() }).unwrap();
        let mut first = whole[..whole.len() - CRC_BYTES - 1].to_vec();
        first[8] -= 1;
        let crc = crc32c::crc32c(&first);
        first.extend_from_slice(&crc.to_le_bytes());
        assert_eq!(decode(&first, Path::new(FILE)), Ok(Body { legacy_skipped: Vec::new(), ..stored() }));
    }

    #[test]
    fn a_newer_format_is_refused_and_left_alone() {
        let dir = dir();
        drop(DirectoryIdentity::open(dir.path(), 7, true).unwrap());
        let file = dir.path().join(FILE);
        let mut bytes = fs::read(&file).unwrap();
        bytes.truncate(bytes.len() - CRC_BYTES);
        bytes[4] = 9;
        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        fs::write(&file, &bytes).unwrap();
        let error = DirectoryIdentity::open(dir.path(), 7, true).unwrap_err();
        assert_eq!(error, StartError::FormatTooNew { file: file.clone(), found: 9, max: FORMAT });
        assert_eq!(fs::read(&file).unwrap(), bytes);
    }

    #[test]
    fn a_flipped_bit_or_a_lost_tail_anywhere_is_damage_and_never_a_panic() {
        let dir = dir();
        drop(DirectoryIdentity::open(dir.path(), 7, true).unwrap());
        let file = dir.path().join(FILE);
        let bytes = fs::read(&file).unwrap();
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 0x10;
            assert!(
                matches!(decode(&flipped, &file), Err(StartError::CorruptIdentity { .. })),
                "flip at {at}"
            );
            assert!(
                matches!(decode(&bytes[..at], &file), Err(StartError::CorruptIdentity { .. })),
                "cut at {at}"
            );
        }
    }

    #[test]
    fn a_log_without_an_identity_is_not_formatted_over() {
        let dir = dir();
        fs::create_dir(dir.path().join("log")).unwrap();
        fs::write(dir.path().join("log/segment"), b"data").unwrap();
        for format in [false, true] {
            let error = DirectoryIdentity::open(dir.path(), 7, format).unwrap_err();
            assert!(matches!(error, StartError::CorruptIdentity { .. }), "{error}");
        }
    }
}
