//! `RaftLogStorage` on a real directory and on a simulated disk.

use std::io;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use futures_util::FutureExt;
use quorate::entry::RaftEntry;
use quorate::storage::{IOFlushed, RaftLogReaderExt, RaftLogStorage, RaftLogStorageExt};
use quorate::type_config::TypeConfigExt;
use quorate::type_config::alias::{CommittedLeaderIdOf, EntryOf, LogIdOf};
use quorate::vote::RaftLeaderId;
use quorate::{LogId, LogState, RaftLogReader, RaftTypeConfig, Vote};
use quorate_log::sim_disk::{Fault, SimDisk};
use quorate_log::{
    Codec, Directory, DiskDirectory, EntryBatch, LockFailure, LogError, LogStore, Opened, Options, Postcard,
    READ_BATCH_BYTES,
};

use crate::common::{Command, Types};

fn id(term: u64, node: u64, index: u64) -> LogIdOf<Types> {
    LogId::new(CommittedLeaderIdOf::<Types>::new(term, node), index)
}

fn entry(term: u64, index: u64, bytes: usize) -> EntryOf<Types> {
    EntryOf::<Types>::new_normal(id(term, 0, index), Command(vec![index as u8; bytes]))
}

fn entries(term: u64, range: std::ops::RangeInclusive<u64>) -> Vec<EntryOf<Types>> {
    range.map(|index| entry(term, index, 20)).collect()
}

fn open(dir: &tempfile::TempDir) -> LogStore<Types> {
    let options = Options { segment_bytes: 256 * 1024, tail_bytes: 64 * 1024, ..Options::default() };
    LogStore::open(dir.path(), options).unwrap()
}

async fn state(store: &mut LogStore<Types>) -> (Option<LogIdOf<Types>>, Option<LogIdOf<Types>>) {
    let LogState { last_purged_log_id, last_log_id } = store.get_log_state().await.unwrap();
    (last_purged_log_id, last_log_id)
}

async fn indexes(store: &mut LogStore<Types>) -> Vec<u64> {
    let found = store.get_log_reader().await.try_get_log_entries(..).await.unwrap();
    found.iter().map(|entry| entry.index()).collect()
}

#[tokio::test]
async fn what_is_appended_is_read_at_once_and_after_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(&dir);
    assert!(store.report().created);
    assert_eq!(state(&mut store).await, (None, None));
    let mut reader = store.get_log_reader().await;
    store.append(entries(1, 0..=9), IOFlushed::noop()).await.unwrap();
    assert_eq!(reader.try_get_log_entries(5..7).await.unwrap(), entries(1, 5..=6), "an old reader sees it");
    assert!(reader.try_get_log_entries(3..3).await.unwrap().is_empty());
    assert_eq!(reader.try_get_log_entries(8..20).await.unwrap(), entries(1, 8..=9));
    assert_eq!(reader.try_get_log_entry(10).await.unwrap(), None);
    store.blocking_append(entries(2, 10..=11)).await.unwrap();
    drop((store, reader));

    let mut store = open(&dir);
    assert!(!store.report().created);
    assert_eq!(state(&mut store).await, (None, Some(id(2, 0, 11))));
    assert_eq!(indexes(&mut store).await, (0..=11).collect::<Vec<_>>());
    let mut reader = store.get_log_reader().await;
    assert_eq!(reader.get_log_id(11).await.unwrap(), id(2, 0, 11));
    assert!(reader.get_log_id(12).await.is_err());
}

#[tokio::test]
async fn an_entry_is_read_as_blank_if_it_is_the_one_that_was_named() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(&dir);
    store.blocking_append(entries(1, 0..=3)).await.unwrap();
    let mut encoded = Vec::new();
    <Postcard as Codec<Types>>::encode_entry(&entry(1, 2, 20), &mut encoded).unwrap();
    let checksum = crc32c::crc32c(&encoded);
    store.read_as_blank([(1, checksum), (2, checksum)].into());
    let read = store.get_log_reader().await.try_get_log_entries(..).await.unwrap();
    let blank = EntryOf::<Types>::new_blank(id(1, 0, 2));
    assert_eq!(read, [entry(1, 0, 20), entry(1, 1, 20), blank, entry(1, 3, 20)]);
    drop(store);
    let read = open(&dir).get_log_reader().await.try_get_log_entries(..).await.unwrap();
    assert_eq!(read, entries(1, 0..=3), "the log itself stays as it is");
}

#[tokio::test]
async fn vote_and_committed_survive() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(&dir);
    assert_eq!(store.get_log_reader().await.read_vote().await.unwrap(), None);
    let vote = Vote::new_committed(3, 7);
    store.save_vote(&Vote::new(3, 7)).await.unwrap();
    store.save_vote(&vote).await.unwrap();
    assert_eq!(store.get_log_reader().await.read_vote().await.unwrap(), Some(vote));
    assert_eq!(store.read_committed().await.unwrap(), None);
    store.save_committed(Some(id(3, 7, 5))).await.unwrap();
    drop(store);
    let mut store = open(&dir);
    assert_eq!(store.get_log_reader().await.read_vote().await.unwrap(), Some(vote));
    assert_eq!(store.read_committed().await.unwrap(), Some(id(3, 7, 5)));
    store.save_committed(None).await.unwrap();
    drop(store);
    assert_eq!(open(&dir).read_committed().await.unwrap(), None);
}

#[tokio::test]
async fn truncate_after_deletes_the_end_and_new_entries_take_its_place() {
    for (keep, left) in [(Some(11), 11), (Some(10), 10), (Some(5), 5), (Some(0), 0)] {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(&dir);
        store.blocking_append(entries(1, 0..=10)).await.unwrap();
        store.truncate_after(keep.map(|index| id(1, 0, index))).await.unwrap();
        let left = left.min(10);
        assert_eq!(state(&mut store).await.1, Some(id(1, 0, left)), "{keep:?}");
        store.append(entries(4, left + 1..=left + 3), IOFlushed::noop()).await.unwrap();
        for reopened in [false, true] {
            if reopened {
                drop(store);
                store = open(&dir);
            }
            assert_eq!(state(&mut store).await.1, Some(id(4, 0, left + 3)));
            assert_eq!(indexes(&mut store).await, (0..=left + 3).collect::<Vec<_>>());
            let mut reader = store.get_log_reader().await;
            assert_eq!(reader.get_log_id(left).await.unwrap(), id(1, 0, left));
            assert_eq!(reader.get_log_id(left + 1).await.unwrap(), id(4, 0, left + 1));
        }
    }
}

#[tokio::test]
async fn truncating_all_leaves_what_was_purged() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(&dir);
    store.blocking_append(entries(1, 1..=10)).await.unwrap();
    store.truncate_after(None).await.unwrap();
    assert_eq!(state(&mut store).await, (None, None));
    store.blocking_append(entries(2, 0..=10)).await.unwrap();
    store.purge(id(2, 0, 4)).await.unwrap();
    store.truncate_after(None).await.unwrap();
    assert_eq!(state(&mut store).await, (Some(id(2, 0, 4)), Some(id(2, 0, 4))));
    drop(store);
    let mut store = open(&dir);
    assert_eq!(state(&mut store).await, (Some(id(2, 0, 4)), Some(id(2, 0, 4))));
    store.blocking_append(entries(3, 5..=6)).await.unwrap();
    assert_eq!(indexes(&mut store).await, [5, 6]);
}

#[tokio::test]
async fn purge_deletes_the_beginning_and_is_remembered_past_the_end() {
    for upto in [0, 5, 10, 20] {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(&dir);
        store.blocking_append(entries(1, 0..=10)).await.unwrap();
        store.purge(id(1, 0, upto)).await.unwrap();
        store.purge(id(1, 0, 0)).await.unwrap();
        for reopened in [false, true] {
            if reopened {
                drop(store);
                store = open(&dir);
            }
            assert_eq!(state(&mut store).await, (Some(id(1, 0, upto)), Some(id(1, 0, upto.max(10)))));
            assert_eq!(indexes(&mut store).await, (upto + 1..11).collect::<Vec<_>>());
            assert_eq!(store.get_log_reader().await.try_get_log_entry(upto).await.unwrap(), None);
        }
        store.blocking_append(entries(2, upto.max(10) + 1..=upto.max(10) + 1)).await.unwrap();
        let skipped = store.append(entries(2, 50..=50), IOFlushed::noop()).await.unwrap_err();
        let cause = skipped.get_ref().and_then(|error| error.downcast_ref::<LogError>());
        assert!(matches!(cause, Some(LogError::OutOfOrder { index: 50, .. })), "{skipped}");
    }
}

#[tokio::test]
async fn a_purge_holds_up_no_append() {
    let (mut store, mut writer) =
        LogStore::<Types, Postcard, _>::stepped(SimDisk::new(1), Options::default()).unwrap();
    store.append(entries(1, 0..=10), IOFlushed::noop()).await.unwrap();
    // The disk does nothing until the writer is stepped.
    store.purge(id(1, 0, 20)).now_or_never().expect("it does not wait for the disk").unwrap();
    let appended = store.append(entries(2, 21..=22), IOFlushed::noop()).now_or_never();
    appended.expect("nor does an append behind it").unwrap();
    writer.step().unwrap();
    assert_eq!(store.get_log_reader().await.try_get_log_entries(..).await.unwrap(), entries(2, 21..=22));
}

/// A directory that records which threads remove segments from it. A removal waits for the lock.
#[derive(Clone)]
struct Watched(DiskDirectory, Arc<Mutex<Vec<String>>>);

impl Directory for Watched {
    type File = <DiskDirectory as Directory>::File;
    type Lock = <DiskDirectory as Directory>::Lock;

    fn create(&self, name: &str) -> io::Result<Self::File> {
        self.0.create(name)
    }

    fn open(&self, name: &str) -> io::Result<Self::File> {
        self.0.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let thread = std::thread::current().name().unwrap_or_default().to_owned();
        if name.ends_with(".seg") {
            self.1.lock().unwrap().push(thread);
        }
        self.0.remove(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn lock(&self) -> Result<Self::Lock, LockFailure> {
        self.0.lock()
    }

    fn new_id(&self) -> u128 {
        self.0.new_id()
    }

    fn location(&self) -> String {
        self.0.location()
    }
}

#[test]
fn purged_segments_are_removed_beside_the_writer() {
    let dir = tempfile::tempdir().unwrap();
    let watched = Watched(DiskDirectory::open(dir.path().to_owned()).unwrap(), Arc::default());
    let options = Options { segment_bytes: 64 * 1024, ..Options::default() };
    let Opened { log, writer, .. } = quorate_log::open(watched.clone(), options).unwrap();
    let thread = writer.spawn().unwrap();
    let stalled = watched.1.lock().unwrap();
    for first in [0, 30, 60] {
        let mut batch = EntryBatch::new();
        (first..first + 30).for_each(|index| batch.push(index, 1, &[7; 10_000]));
        log.append(&batch, Box::new(|_| {})).unwrap();
        let (done, durable) = mpsc::channel();
        log.purge(first + 28, b"id", Box::new(move |outcome| _ = done.send(outcome))).unwrap();
        durable.recv_timeout(Duration::from_secs(120)).expect("no write waits for a removal").unwrap();
    }
    drop(stalled);
    thread.close().unwrap();
    let segments = watched.list().unwrap().iter().filter(|name| name.ends_with(".seg")).count();
    let removed = watched.1.lock().unwrap();
    assert!(segments <= 2 && removed.len() >= 10, "{segments} are left, {} were removed", removed.len());
    assert!(removed.iter().all(|thread| thread == "quorate-purge"), "{removed:?}");
}

#[tokio::test]
async fn key_log_ids_are_the_last_of_each_leader() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(&dir);
    let ids = [id(2, 1, 2), id(2, 1, 3), id(5, 1, 4), id(5, 1, 5), id(5, 2, 6), id(9, 1, 7)];
    let log = ids.map(EntryOf::<Types>::new_blank);
    store.blocking_append(log).await.unwrap();
    drop(store);
    let mut store = open(&dir);
    let mut reader = store.get_log_reader().await;
    let keys = reader.get_key_log_ids(ids[0]..=ids[3]).await.unwrap();
    assert_eq!(keys, [ids[1], ids[3]]);
    let keys = reader.get_key_log_ids(ids[0]..=ids[5]).await.unwrap();
    assert_eq!(keys, [ids[1], ids[3], ids[4], ids[5]]);
}

#[tokio::test]
async fn a_batch_is_bounded_in_bytes_wherever_it_comes_from() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(&dir);
    for index in 0..60 {
        store.append([entry(1, index, 100_000)], IOFlushed::noop()).await.unwrap();
    }
    store.blocking_append([entry(1, 60, 100_000)]).await.unwrap();
    assert!(store.log().bounds().unwrap().tail_bytes < 600_000, "the tail is bounded");
    let mut reader = store.get_log_reader().await;
    let (mut at, mut batches) = (0, 0);
    while at < 61 {
        let got = reader.limited_get_log_entries(at, 61).await.unwrap();
        assert!((1..=READ_BATCH_BYTES / 100_000).contains(&(got.len() as u64)));
        assert_eq!(got[0].index(), at);
        at += got.len() as u64;
        batches += 1;
    }
    assert_eq!(batches, 7);
    assert!(reader.limited_get_log_entries(61, 61).await.unwrap().is_empty());
    assert!(reader.entry_size(&entry(1, 0, 100_000)) > 100_000);
}

#[tokio::test]
async fn the_callback_is_called_once_the_entries_are_durable_and_not_before() {
    let disk = SimDisk::new(1);
    let (mut store, mut writer) =
        LogStore::<Types, quorate_log::Postcard, SimDisk>::stepped(disk.clone(), Options::default()).unwrap();
    let (tx, mut rx) = Types::oneshot();
    store.append(entries(1, 0..=3), IOFlushed::signal(tx)).await.unwrap();
    assert!(rx.try_recv().is_err());
    assert_eq!(store.get_log_reader().await.try_get_log_entries(..).await.unwrap().len(), 4);
    let before = disk.syncs();
    assert!(writer.step().unwrap());
    assert_eq!(disk.syncs(), before + 1, "one sync a batch");
    assert!(rx.try_recv().unwrap().is_ok());

    let (tx, mut rx) = Types::oneshot();
    store.append(entries(1, 4..=5), IOFlushed::signal(tx)).await.unwrap();
    disk.fault_at(disk.changes(), Fault::FailSync);
    assert!(writer.step().is_err());
    assert!(rx.try_recv().unwrap().is_err(), "the waiting caller gets the error");
    assert!(store.append(entries(1, 6..=6), IOFlushed::noop()).await.is_err());
    assert!(store.get_log_state().await.is_err());
}

#[test]
fn both_leader_id_modes_can_be_stored() {
    fn storable<C: RaftTypeConfig, S: RaftLogStorage<C>>() {}
    storable::<Types, LogStore<Types>>();
    storable::<SingleLeader, LogStore<SingleLeader>>();
}

quorate::declare_raft_types!(
    SingleLeader:
        D = Command,
        R = (),
        LeaderId = quorate::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);
