//! Snapshot files: written from the state, received from a leader, or sent to a follower.
//!
//! [`NodeSnapshots`] wraps the snapshot store of `quorate-log`. It also counts the growth of the log since the last snapshot, from which
//! `storage/space.rs` decides when the next is due. What a snapshot is depends on the [`Backing`].

mod transfer;

use std::io;
use std::sync::{Arc, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use quorate::{Snapshot, SnapshotMeta};
use quorate_log::{
    Directory, LogError, NewestSnapshot, SnapshotExport, SnapshotReader, SnapshotSizes, SnapshotStore,
    SnapshotWriter,
};

use super::backing::Backing;
use crate::api::error::is_lack_of_space;
use crate::state::application::command::invalid;
use crate::state::application::disk_state_machine::NoSpaceYet;
use crate::state::application::erased::WriteSnapshot;
use crate::state::application::error::StateError;
use crate::state::application::stream::ViewStream;
use crate::state::records::header::{FrozenState, read_header};
use crate::state::records::raft_types::{AppliedPosition, LogId, NodeConfig, NodeTypes, SnapshotOf};
use crate::state::replicated::ReplicatedState;
use crate::state::replicated::stores::Prepared;
use crate::state::replicated::views::{SerializedView, SerializedViews, TransferFailure};
use quorate_host::HostDirectory;

/// Number of snapshots to keep: the newest, and the one before, in case the newest is damaged.
const SNAPSHOTS_KEPT: usize = 2;

/// Free space in bytes that temporary files leave to the log.
pub(super) const LOG_RESERVE_BYTES: u64 = 64 * 1024 * 1024;

/// Election timeouts for which a snapshot with a replay mismatch is not sent. A healthy voter can take over the leadership in that time.
pub(crate) const WITHHOLD_TIMEOUTS: u32 = 10;
/// Election timeouts after which a new transfer waits again, because a healthy voter may have returned.
pub(crate) const WITHHOLD_AGAIN_TIMEOUTS: u32 = 100;

/// A snapshot with its position, as the library takes it.
pub(crate) type NodeSnapshot<C, D> = SnapshotOf<SnapshotFile<C, D>, C>;

/// The snapshots of a node, in a directory of their own.
pub struct NodeSnapshots<C: NodeTypes = NodeConfig, D: Directory = HostDirectory> {
    store: SnapshotStore<D>,
    /// The newest snapshot. Tasks of the node read this, so it is not locked during disk I/O.
    newest: Mutex<Option<DurableSnapshot<C, D>>>,
    /// Locked while a snapshot is compared with the newest one and published. So a snapshot that took long to write cannot replace a
    /// later one that was installed in the meantime, and whose log entries are purged already.
    changing: Mutex<()>,
    /// The errors of damaged snapshots that are newer than the newest intact one, when the directory was opened.
    damaged: Vec<LogError>,
    growth: Mutex<LogGrowth>,
    backing: Backing,
    pub(super) views: SerializedViews<C, D>,
    /// Whether a view may be sent without a file. That needs a thread.
    pub(super) may_stream: bool,
    /// The folder of the stores, if it is on another disk than the snapshots.
    pub(super) separate_states: Option<D>,
    transfer_failure: Arc<TransferFailure>,
    /// The state and the election timeout of a running node.
    pub(crate) node: OnceLock<(Weak<ReplicatedState<C>>, Duration)>,
    /// Time since a member first needed a snapshot that contains a replay mismatch.
    withheld: Mutex<Option<Duration>>,
}

/// Bytes of the log that were applied since the newest snapshot.
#[derive(Debug, Default)]
struct LogGrowth {
    bytes: u64,
    /// The bytes that the snapshot in progress covers, if there is one.
    in_build: Option<u64>,
    /// A snapshot was received since that one began. After a refill, it may have the same index, and another state.
    has_received: bool,
    /// The next snapshot was requested, and is taken even if little has changed.
    is_requested: bool,
    /// Why the last snapshot was not taken.
    failure: Option<StateError>,
    /// Whether the last snapshot failed because a state on disk lacked free space.
    lacks_space: bool,
    /// Whether the snapshot in progress has a spool on the disk.
    has_spool: bool,
    /// Such a snapshot has run out of space that seemed free, as under a quota. It may fit alone, so later ones spool in memory.
    avoids_spool: bool,
}

/// A durable snapshot, and its log position.
#[derive(Clone)]
pub struct DurableSnapshot<C: NodeTypes = NodeConfig, D: Directory = HostDirectory> {
    /// The log position and the members of the snapshot.
    pub position: AppliedPosition<C>,
    reader: Arc<SnapshotReader<D>>,
}

/// The content of a snapshot, as the library passes it on.
pub enum SnapshotFile<C: NodeTypes = NodeConfig, D: Directory = HostDirectory> {
    /// A durable file, whose checksum was verified.
    Stored(DurableSnapshot<C, D>),
    /// A completely received file. It has no effect until the library accepts it.
    Received(Box<SnapshotWriter<D>>),
    /// A view of a state on disk, which is written when it is sent.
    View(Mutex<Option<FrozenState<C>>>),
    /// A view that was sent before, without a file.
    Streamed(Arc<ViewStream>),
    /// A received state in a storage engine. It has no effect until the library accepts it.
    Prepared(Box<Prepared<C>>),
    /// No file: the first snapshot could not be written, or the state is on disk.
    Missing,
}

impl<C: NodeTypes, D: Directory> NodeSnapshots<C, D> {
    /// Opens the directory, checks the newest snapshot, and removes unfinished ones. Blocks.
    ///
    /// # Errors
    ///
    /// Errors of the disk, or if there are snapshots but none is intact.
    pub fn open(directory: D) -> io::Result<Self> {
        let store = SnapshotStore::open(directory, SNAPSHOTS_KEPT).map_err(io::Error::other)?;
        let NewestSnapshot { snapshot, damaged } = store.newest().map_err(io::Error::other)?;
        let newest = snapshot.map(DurableSnapshot::of).transpose()?;
        Ok(Self {
            store,
            newest: Mutex::new(newest),
            changing: Mutex::default(),
            damaged,
            growth: Mutex::default(),
            backing: Backing::Memory,
            views: SerializedViews::new(|_| false),
            may_stream: false,
            separate_states: None,
            transfer_failure: Arc::default(),
            node: OnceLock::new(),
            withheld: Mutex::default(),
        })
    }

    /// The snapshots of this state, which may be on disk. `reaches` tells whether the log holds all entries after an index.
    pub fn of(
        self,
        replicated: &ReplicatedState<C>,
        reaches: impl Fn(u64) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self { backing: replicated.backing.clone(), views: SerializedViews::new(reaches), ..self }
    }

    /// Lets a state on disk be sent without a file, on threads. `separate_states` is the folder of the states, if it is on another disk.
    pub(crate) fn with_streams(self, separate_states: Option<D>) -> Self {
        Self { separate_states, may_stream: true, ..self }
    }

    /// Checks that no entry is missing between the newest snapshot and a log that begins after `purged`.
    ///
    /// # Errors
    ///
    /// The damaged snapshot, or that a snapshot is missing.
    pub fn check_reach(&self, purged: Option<&LogId<C>>) -> io::Result<()> {
        let Some(purged) = purged else { return Ok(()) };
        let reached = self.newest().and_then(|newest| newest.position.applied);
        if reached.is_some_and(|reached| reached.index >= purged.index) {
            return Ok(());
        }
        Err(match self.damaged.first() {
            Some(damaged) => io::Error::other(damaged.clone()),
            None => invalid(format!(
                "the log begins after entry {}, but no snapshot covers the entries up to there: a file snapshot-N.snap is \
                 missing; put it back, or restore this node from its peers (replace it in the cluster)",
                purged.index
            )),
        })
    }

    /// The newest snapshot.
    pub fn newest(&self) -> Option<DurableSnapshot<C, D>> {
        self.newest.lock().clone()
    }

    /// Adds an applied entry of this size.
    pub(crate) fn grow(&self, bytes: u64) {
        let mut growth = self.growth.lock();
        growth.bytes = growth.bytes.saturating_add(bytes);
    }

    /// Bytes of the log that were applied since the newest snapshot.
    pub(super) fn bytes_since_newest(&self) -> u64 {
        self.growth.lock().bytes
    }

    /// Bytes of the log that were applied, but are not in a finished snapshot or in the one in progress.
    pub(crate) fn grown(&self) -> u64 {
        let growth = self.growth.lock();
        growth.bytes.saturating_sub(growth.in_build.unwrap_or(0))
    }

    /// Requests the next snapshot, even if little has changed.
    pub(crate) fn request(&self) {
        self.growth.lock().is_requested = true;
    }

    /// Whether a snapshot was requested, or enough has changed for one that is not postponed.
    pub(crate) fn is_worthwhile(&self) -> bool {
        let is_requested = std::mem::take(&mut self.growth.lock().is_requested);
        is_requested || self.backing.is_snapshot_worthwhile(self)
    }

    /// Whether the next snapshot waits, because it would prevent the rollback of a changed program.
    pub(crate) fn is_postponed(&self) -> bool {
        self.running().is_some_and(|state| self.backing.is_snapshot_postponed(&state))
    }

    fn running(&self) -> Option<Arc<ReplicatedState<C>>> {
        self.node.get()?.0.upgrade()
    }

    fn election_timeouts(&self, count: u32) -> Duration {
        self.node.get().map_or(Duration::ZERO, |(_, timeout)| timeout.saturating_mul(count))
    }

    pub(crate) fn begin_build(&self) {
        let mut growth = self.growth.lock();
        growth.in_build = Some(growth.bytes);
        growth.has_received = false;
        growth.has_spool = false;
    }

    pub(crate) fn is_building(&self) -> bool {
        self.growth.lock().in_build.is_some()
    }

    pub(crate) fn end_build(&self, failure: Option<io::Error>) {
        let mut growth = self.growth.lock();
        let covered = growth.in_build.take().unwrap_or(0);
        if failure.is_none() {
            // An installed snapshot may have reset the count since this one began.
            growth.bytes = growth.bytes.saturating_sub(covered);
        }
        growth.lacks_space = failure.as_ref().is_some_and(NoSpaceYet::is_in);
        growth.avoids_spool |= growth.has_spool && failure.as_ref().is_some_and(is_lack_of_space);
        growth.failure = failure.map(StateError::of_snapshot);
        drop(growth);

        // Frees the space of a file that is of no more use.
        drop(self.views.sent());
    }

    /// Why the last snapshot was not taken, if it failed.
    pub(crate) fn failure(&self) -> Option<StateError> {
        self.growth.lock().failure.clone()
    }

    pub(crate) fn lacks_space(&self) -> bool {
        self.growth.lock().lacks_space
    }

    /// Resets the growth after a snapshot was installed, which covers all applied entries.
    pub(crate) fn forget_growth(&self) {
        self.growth.lock().bytes = 0;
    }

    /// The stored size of the state, in bytes: that of the newest snapshot, or of the folder of a storage engine.
    pub(crate) fn state_bytes(&self) -> u64 {
        self.backing.stored_bytes(self)
    }

    pub(super) fn sizes(&self) -> SnapshotSizes {
        self.store.sizes()
    }

    pub(super) fn directory(&self) -> &D {
        self.store.directory()
    }

    /// The size of the snapshots before the newest, in bytes.
    pub(crate) fn older_bytes(&self) -> u64 {
        self.store.sizes().older
    }

    /// Whether the state is in a storage engine on disk.
    pub(crate) fn is_on_disk(&self) -> bool {
        self.backing.is_on_disk()
    }

    /// Why this node cannot send or receive a snapshot, if it has just tried.
    pub(crate) fn transfer_failure(&self) -> Option<String> {
        self.transfer_failure.text()
    }

    /// Raises the alarm for a received snapshot that is not installed.
    pub(crate) fn report_refusal(&self, cause: String) {
        self.transfer_failure.record("install", &io::Error::other(cause));
    }

    /// Records that time has passed. Frees the space of views that are not read, and forgets old failures.
    pub(crate) fn age(&self, passed: Duration, is_disk_full: bool) {
        self.transfer_failure.age(passed);
        self.withheld.lock().take_if(|age| {
            *age = age.saturating_add(passed);
            *age >= self.election_timeouts(WITHHOLD_AGAIN_TIMEOUTS)
        });
        self.views.age(passed, is_disk_full);
    }

    /// Closes the views that are still read, when the node stops.
    pub(crate) fn close_views(&self) {
        self.views.close();
    }

    /// Removes all files. Blocks.
    pub(crate) fn clear(&self) -> io::Result<()> {
        let _changing = self.changing.lock();
        self.set_newest(None);
        self.store.clear().map_err(io::Error::other)
    }

    /// Maximum number of free bytes that the next snapshot needs.
    pub fn needs(&self) -> u64 {
        self.backing.space_needed(self)
    }

    /// Whether the spool of a snapshot may grow to `bytes` bytes. `written` bytes are on the disk already. Blocks.
    pub(crate) fn has_space_for_spool(&self, bytes: u64, written: u64) -> bool {
        let free = self.store.directory().free().unwrap_or(u64::MAX).saturating_add(written);
        // The spool, the snapshot, and the margin below which `storage/space.rs` stops keeping log for other members.
        let copies = bytes.max(self.state_bytes()).saturating_mul(4);
        let growth = self.growth.lock();
        !growth.avoids_spool && free >= copies.saturating_add(growth.bytes).saturating_add(LOG_RESERVE_BYTES)
    }

    /// Creates the file of a spool. Blocks.
    pub(crate) fn create_spool(&self) -> Result<SnapshotWriter<D>, LogError> {
        self.growth.lock().has_spool = true;
        self.store.create(&[])
    }

    /// Begins to write a snapshot. Blocks.
    pub(crate) fn begin(&self) -> io::Result<SnapshotWriter<D>> {
        self.store.create(&[]).map_err(io::Error::other)
    }

    /// Makes a snapshot durable and the newest, unless a later one was installed while it was written. Returns the
    /// newest. Blocks.
    pub(crate) fn publish(
        &self,
        writer: SnapshotWriter<D>,
        position: &AppliedPosition<C>,
    ) -> io::Result<DurableSnapshot<C, D>> {
        let changing = self.changing.lock();
        if let Some(received) = self
            .newest()
            .filter(|stored| position.applied == stored.position.applied && self.growth.lock().has_received)
        {
            return Ok(received);
        }
        match self.newest().filter(|stored| position.applied < stored.position.applied) {
            Some(later) => Ok(later),
            None => self.finish(writer, &changing),
        }
    }

    /// Makes a snapshot that is about to be installed durable and the newest. Blocks.
    pub(crate) fn keep(&self, snapshot: SnapshotFile<C, D>) -> io::Result<DurableSnapshot<C, D>> {
        self.growth.lock().has_received = true;
        match snapshot {
            SnapshotFile::Stored(stored) => Ok(stored),
            SnapshotFile::Received(writer) => self.finish(*writer, &self.changing.lock()),
            SnapshotFile::View(_)
            | SnapshotFile::Streamed(_)
            | SnapshotFile::Prepared(_)
            | SnapshotFile::Missing => Err(invalid("there is no snapshot")),
        }
    }

    /// Writes a view to a file without a name, whose space is free again when its last reader is dropped. Blocks.
    pub(crate) fn write_unnamed(&self, view: FrozenState<C>) -> io::Result<DurableSnapshot<C, D>> {
        self.write_file(&mut self.writer(view))
    }

    /// Turns a view into bytes for a transfer or a backup. Blocks.
    pub(crate) fn write_view(&self, view: FrozenState<C>) -> io::Result<SerializedView<C, D>> {
        self.backing.serialize(self, view)
    }

    pub(super) fn writer(&self, mut view: FrozenState<C>) -> WriteSnapshot {
        self.backing.pin_view(Box::new(move |out| view.write_and_keep(out)))
    }

    pub(super) fn write_file(&self, write: &mut WriteSnapshot) -> io::Result<DurableSnapshot<C, D>> {
        self.backing.check_space(self, self.state_bytes(), 0)?;
        let mut writer = self.begin()?;
        write(&mut writer)?;
        DurableSnapshot::unnamed(writer)
    }

    fn finish(
        &self,
        writer: SnapshotWriter<D>,
        _changing: &MutexGuard<'_, ()>,
    ) -> io::Result<DurableSnapshot<C, D>> {
        let stored = DurableSnapshot::of(writer.finish().map_err(io::Error::other)?)?;
        self.set_newest(Some(stored.clone()));
        Ok(stored)
    }

    fn set_newest(&self, newest: Option<DurableSnapshot<C, D>>) {
        let former = std::mem::replace(&mut *self.newest.lock(), newest);
        // Closing a removed file can take long.
        drop(former);
    }
}

impl<C: NodeTypes, D: Directory> DurableSnapshot<C, D> {
    fn of(reader: SnapshotReader<D>) -> io::Result<Self> {
        Ok(Self { position: read_header(&mut reader.rewound())?, reader: Arc::new(reader) })
    }

    /// Ends a file without giving it a name. Its space is free again when its last reader is dropped. Blocks.
    pub(super) fn unnamed(writer: SnapshotWriter<D>) -> io::Result<Self> {
        Self::of(writer.finish_unnamed().map_err(io::Error::other)?)
    }

    pub(super) fn into_snapshot(self) -> NodeSnapshot<C, D> {
        let position = self.position.clone();
        SnapshotFile::Stored(self).at(&position)
    }

    /// The bytes of a snapshot file with the same content, and with this metadata.
    pub(crate) fn export(&self, meta: &[u8]) -> io::Result<SnapshotExport<D>> {
        Ok(SnapshotExport::new(self.reader.clone(), meta)?)
    }

    /// Reads the snapshot from its beginning. The last read fails if the file has changed since it was verified.
    pub fn read(&self) -> SnapshotReader<D> {
        self.reader.rewound()
    }
}

impl<C: NodeTypes, D: Directory> SnapshotFile<C, D> {
    /// A snapshot that covers no entries.
    pub(super) fn no_snapshot() -> NodeSnapshot<C, D> {
        Self::Missing.at(&AppliedPosition::default())
    }

    /// A snapshot that is written when it is sent.
    pub(super) fn view(view: FrozenState<C>) -> NodeSnapshot<C, D> {
        let position = view.position.clone();
        Self::View(Mutex::new(Some(view))).at(&position)
    }

    pub(super) fn at(self, position: &AppliedPosition<C>) -> NodeSnapshot<C, D> {
        let meta = SnapshotMeta {
            last_log_id: position.applied.clone(),
            last_membership: position.members.membership.clone(),
        };
        Snapshot { meta, snapshot: self }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use quorate_grpc::{SnapshotFiles, SnapshotSink, SnapshotSource as _};
    use quorate_log::sim_disk::SimDisk;

    use super::*;
    use crate::state::application::command::encode;

    fn position(index: u64) -> AppliedPosition {
        let leader_id = quorate::vote::leader_id_adv::LeaderId { term: 1, node_id: 1 };
        AppliedPosition {
            applied: Some(LogId::<NodeConfig> { leader_id, index }),
            ..AppliedPosition::default()
        }
    }

    fn written<D: Directory>(snapshots: &NodeSnapshots<NodeConfig, D>, index: u64) -> SnapshotWriter<D> {
        let header = encode(&position(index)).unwrap();
        let mut writer = snapshots.begin().unwrap();
        writer.write_all(&1u32.to_le_bytes()).unwrap();
        writer.write_all(&u32::try_from(header.len()).unwrap().to_le_bytes()).unwrap();
        writer.write_all(&header).unwrap();
        writer
    }

    fn newest_on_disk(dir: &std::path::Path) -> Option<AppliedPosition> {
        let snapshots = <NodeSnapshots>::open(HostDirectory::open(dir).unwrap()).unwrap();
        snapshots.newest().map(|stored| stored.position)
    }

    #[test]
    fn a_snapshot_received_whole_is_installed_on_a_full_disk() {
        let disk = SimDisk::new(1);
        let snapshots = NodeSnapshots::<NodeConfig, _>::open(disk.clone()).unwrap();
        let mut receiving = snapshots.create("the leader", 0).unwrap();
        let header = encode(&position(7)).unwrap();
        for bytes in [&1u32.to_le_bytes(), &u32::try_from(header.len()).unwrap().to_le_bytes(), &header[..]] {
            SnapshotSink::write(&mut receiving, bytes).unwrap();
        }
        let received = SnapshotSink::finish(receiving).unwrap();
        disk.set_capacity(Some(0));
        assert_eq!(snapshots.keep(received).unwrap().position.applied, position(7).applied);
    }

    #[test]
    fn a_snapshot_received_whole_is_installed_without_file_descriptors() {
        let disk = SimDisk::new(1);
        let open = || NodeSnapshots::<NodeConfig, _>::open(disk.clone()).unwrap();
        let snapshots = open();
        let received = written(&snapshots, 9);
        for index in 1..5 {
            snapshots.publish(written(&snapshots, index), &position(index)).unwrap();
        }
        disk.set_out_of_descriptors(true);
        snapshots.keep(SnapshotFile::Received(Box::new(received))).unwrap();
        disk.set_out_of_descriptors(false);
        // A full disk removes all snapshots but the newest.
        let mut next = written(&snapshots, 10);
        disk.set_capacity(Some(0));
        next.write_all(&vec![0; 1 << 20]).unwrap_err();
        assert_eq!(open().newest().unwrap().position, position(9));
    }

    #[test]
    fn a_transfer_that_finds_no_space_is_reported_while_it_is_repeated() {
        let disk = SimDisk::new(1);
        let snapshots = NodeSnapshots::<NodeConfig, _>::open(disk.clone()).unwrap();
        let receive = || {
            let mut receiving = snapshots.create("the leader", 4)?;
            SnapshotSink::write(&mut receiving, &2u32.to_le_bytes())?;
            SnapshotSink::finish(receiving).map(drop)
        };
        disk.set_capacity(Some(0));
        for _ in 0..3 {
            receive().unwrap_err();
            snapshots.age(Duration::from_secs(40), true);
            assert!(snapshots.transfer_failure().unwrap().contains("cannot receive a snapshot"));
        }
        snapshots.age(Duration::from_secs(40), true);
        assert_eq!(snapshots.transfer_failure(), None);
        receive().unwrap_err();
        disk.set_capacity(None);
        receive().unwrap();
        assert_eq!(snapshots.transfer_failure(), None);
    }

    #[test]
    fn a_log_only_node_stores_the_header_of_a_received_snapshot_alone() {
        let disk = SimDisk::new(1);
        let log_only = ReplicatedState::<NodeConfig>::log_only(0);
        let snapshots = NodeSnapshots::<NodeConfig, _>::open(disk.clone()).unwrap();
        let snapshots = snapshots.of(&log_only, |_| true);
        let header = encode(&position(7)).unwrap();
        let length = u32::try_from(header.len()).unwrap();
        let whole = [&1u32.to_le_bytes(), &length.to_le_bytes(), &header[..], &[7; 1000]].concat();
        for piece in [1, 3, 9, 2000] {
            let mut receiving = snapshots.create("the leader", whole.len() as u64).unwrap();
            whole.chunks(piece).for_each(|bytes| SnapshotSink::write(&mut receiving, bytes).unwrap());
            let stored = snapshots.keep(SnapshotSink::finish(receiving).unwrap()).unwrap();
            assert_eq!(stored.position.applied, position(7).applied);
            let mut kept = Vec::new();
            stored.read().read_to_end(&mut kept).unwrap();
            assert_eq!(kept, whole[..whole.len() - 1000]);
        }
    }

    #[test]
    fn the_data_of_an_unfinished_transfer_can_be_read() {
        let snapshots = NodeSnapshots::<NodeConfig, _>::open(SimDisk::new(1)).unwrap();
        let mut receiving = snapshots.create("the leader", 99).unwrap();
        SnapshotSink::write(&mut receiving, &[2, 0, 0, 0, 7]).unwrap();
        let (mut salvaged, mut data) = (snapshots.salvage(receiving).unwrap().unwrap(), [9; 5]);
        salvaged.read_at(0, &mut data).unwrap();
        assert_eq!((salvaged.length(), data), (5, [2, 0, 0, 0, 7]));
    }

    #[test]
    fn a_received_snapshot_of_a_newer_format_is_refused_at_its_beginning() {
        let snapshots = NodeSnapshots::<NodeConfig, _>::open(SimDisk::new(1)).unwrap();
        let mut receiving = snapshots.create("the leader", 0).unwrap();
        SnapshotSink::write(&mut receiving, &[9, 0]).unwrap();
        let error = SnapshotSink::write(&mut receiving, &[0, 0, 1]).unwrap_err().to_string();
        assert!(error.contains("format 9") && error.contains("run the version that wrote it"), "{error}");
    }

    #[test]
    fn a_snapshot_long_in_the_making_does_not_take_the_place_of_a_later_one() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = <NodeSnapshots>::open(HostDirectory::open(dir.path()).unwrap()).unwrap();
        assert!(snapshots.newest().is_none());
        let slow = written(&snapshots, 100);
        let received = SnapshotFile::Received(Box::new(written(&snapshots, 200)));
        assert_eq!(snapshots.keep(received).unwrap().position, position(200));
        assert_eq!(snapshots.publish(slow, &position(100)).unwrap().position, position(200));
        assert_eq!(newest_on_disk(dir.path()), Some(position(200)));
    }

    #[test]
    fn a_received_snapshot_counts_for_nothing_until_it_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = <NodeSnapshots>::open(HostDirectory::open(dir.path()).unwrap()).unwrap();
        snapshots.publish(written(&snapshots, 100), &position(100)).unwrap();
        drop(<SnapshotFile>::Received(Box::new(written(&snapshots, 50))));
        assert_eq!(snapshots.newest().map(|stored| stored.position), Some(position(100)));
        assert_eq!(newest_on_disk(dir.path()), Some(position(100)));
    }

    #[test]
    fn a_snapshot_is_read_at_any_place_and_not_beyond_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = <NodeSnapshots>::open(HostDirectory::open(dir.path()).unwrap()).unwrap();
        let mut writer = written(&snapshots, 7);
        writer.write_all(b"content").unwrap();
        let stored = snapshots.publish(writer, &position(7)).unwrap();
        let mut sending = SnapshotFiles::open(&snapshots, &SnapshotFile::Stored(stored)).unwrap();
        let length = sending.length();
        let mut end = [0; 7];
        sending.read_at(length - 7, &mut end).unwrap();
        assert_eq!(&end, b"content");
        assert!(sending.read_at(length - 6, &mut end).is_err());
    }

    #[test]
    fn a_log_that_begins_after_the_newest_intact_snapshot_is_refused_with_the_damaged_one() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = <NodeSnapshots>::open(HostDirectory::open(dir.path()).unwrap()).unwrap();
        for index in [100, 200] {
            snapshots.publish(written(&snapshots, index), &position(index)).unwrap();
        }
        let purged = |index| position(index).applied;
        assert!(snapshots.check_reach(purged(200).as_ref()).is_ok());
        let missing = snapshots.check_reach(purged(201).as_ref()).unwrap_err();
        assert!(missing.to_string().contains("missing"), "{missing}");

        let newest = dir.path().join("snapshot-0000000000000002.snap");
        let mut bytes = std::fs::read(&newest).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&newest, bytes).unwrap();
        let snapshots = <NodeSnapshots>::open(HostDirectory::open(dir.path()).unwrap()).unwrap();
        assert!(snapshots.check_reach(None).is_ok() && snapshots.check_reach(purged(100).as_ref()).is_ok());
        let damaged = snapshots.check_reach(purged(150).as_ref()).unwrap_err();
        assert!(damaged.to_string().contains("snapshot-0000000000000002.snap"), "{damaged}");
    }

    #[test]
    fn a_snapshot_that_changed_since_it_was_checked_is_neither_read_nor_passed_on() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = <NodeSnapshots>::open(HostDirectory::open(dir.path()).unwrap()).unwrap();
        let mut writer = written(&snapshots, 7);
        writer.write_all(b"content").unwrap();
        let stored = snapshots.publish(writer, &position(7)).unwrap();
        let mut whole = Vec::new();
        stored.read().read_to_end(&mut whole).unwrap();

        let file = std::fs::read_dir(dir.path()).unwrap().find_map(|entry| {
            let path = entry.unwrap().path();
            path.extension().is_some_and(|extension| extension == "snap").then_some(path)
        });
        let file = file.unwrap();
        let mut bytes = std::fs::read(&file).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&file, bytes).unwrap();

        let error = stored.read().read_to_end(&mut Vec::new()).unwrap_err();
        assert!(error.to_string().contains(".snap"), "{error}");
        let sending = SnapshotFiles::open(&snapshots, &SnapshotFile::Stored(stored)).unwrap();
        assert_eq!(sending.checksum(), Some(crc32c::crc32c(&whole)));
    }
}
