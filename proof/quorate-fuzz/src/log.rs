//! Decoders of the log and snapshot stores: data from their directories.

use std::io::{ErrorKind, Read, Write};
use std::sync::OnceLock;

use quorate::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use quorate_log::shared::{self, Owner};
use quorate_log::sim_disk::SimDisk;
use quorate_log::{
    Codec, Completion, EntryBatch, LogBounds, LogError, LogStore, Opened, Options, Postcard, SnapshotStore,
};
use quorate_node::StateMachine;
use quorate_server::machine::{Command, KeyValue};

use crate::input::Input;
use crate::patches::Files;
use crate::types::{Types, assert_same, entries, log_id, vote};

/// Small segments and little memory, so that few entries reach every code path.
fn options() -> Options {
    Options { segment_bytes: 64 * 1024, tail_bytes: 8 * 1024, ..Options::default() }
}

fn ignore() -> Completion {
    Box::new(|_| {})
}

/// An entry, a log id or a vote, selected by the first byte. Uses the encoding of the log and, for entries, also checks
/// that of the transport.
pub fn codec(data: &[u8]) {
    let Some((kind, bytes)) = data.split_first() else { return };
    match kind % 3 {
        0 => {
            let Ok(entry) = <Postcard as Codec<Types>>::decode_entry(bytes) else { return };
            let mut written = Vec::new();
            <Postcard as Codec<Types>>::encode_entry(&entry, &mut written).unwrap();
            assert_same(&<Postcard as Codec<Types>>::decode_entry(&written).unwrap(), &entry);
            let sent = postcard::from_bytes::<EntryOf<Types>>(&written).unwrap();
            assert_same(&sent, &entry);
            assert_eq!(<Postcard as Codec<Types>>::entry_size(&entry), written.len() as u64);
            written.push(0);
            assert!(
                <Postcard as Codec<Types>>::decode_entry(&written).is_err(),
                "trailing bytes are an error"
            );
        }
        1 => {
            let Ok(id) = <Postcard as Codec<Types>>::decode_log_id(bytes) else { return };
            let written = <Postcard as Codec<Types>>::encode_log_id(&id).unwrap();
            assert_same::<LogIdOf<Types>>(&<Postcard as Codec<Types>>::decode_log_id(&written).unwrap(), &id);
            assert_eq!(<Postcard as Codec<Types>>::term(&id), id.leader_id.term);
        }
        _ => {
            let Ok(vote) = <Postcard as Codec<Types>>::decode_vote(bytes) else { return };
            let written = <Postcard as Codec<Types>>::encode_vote(&vote).unwrap();
            assert_same::<VoteOf<Types>>(&<Postcard as Codec<Types>>::decode_vote(&written).unwrap(), &vote);
        }
    }
}

/// A whole log directory. The first byte selects it and whether to fix checksums; the rest changes the files.
pub fn directory(data: &[u8]) {
    let mut input = Input::new(data);
    let choice = input.byte();
    let mut files = written_logs()[usize::from(choice >> 1) % written_logs().len()].clone();
    files.patch(&mut input, "log-", choice & 1 == 1);
    open(&files);
}

/// The same for the two files of the vote.
pub fn votes(data: &[u8]) {
    let mut input = Input::new(data);
    let choice = input.byte();
    let mut files = written_logs()[0].clone();
    files.patch(&mut input, "vote.", choice & 1 == 1);
    open(&files);
}

fn open(files: &Files) {
    let disk = files.disk();
    let opened = match quorate_log::open(disk.clone(), options()) {
        Ok(opened) => opened,
        Err(error) => {
            assert!(!error.to_string().is_empty());
            let segments = |files: &Files| files.starting("log-");
            // If the disk was full, the log was being repaired.
            assert!(
                is_full(&error) || segments(&Files::of(&disk)) == segments(files),
                "a refused log is not changed: {error}"
            );
            return;
        }
    };
    let Opened { log, writer, report } = opened;
    let before = log.bounds().unwrap();
    let vote = log.vote().unwrap();
    let (first, found) = log.read(0..u64::MAX, u64::MAX).expect("entries checked on opening can be read");
    let count = before.entries.map_or(0, |(low, high)| high - low + 1);
    assert_eq!(found.len() as u64, count, "all entries between the bounds from {first}: {before:?}");
    drop(writer);
    reopens(&disk, &before, &report.removed);
    goes_on(&disk, vote.as_deref(), &before);
    let _ = LogStore::<Types, Postcard, SimDisk>::stepped(files.disk(), options());
}

fn is_full(error: &LogError) -> bool {
    matches!(error, LogError::NoSpace { .. } | LogError::Io { kind: ErrorKind::StorageFull, .. })
}

/// Checks that the log opens again with the same contents and needs no further repair.
fn reopens(disk: &SimDisk, before: &LogBounds, removed: &[String]) {
    let again = quorate_log::open(disk.clone(), options()).expect("a log that opened once opens again");
    let bounds = again.log.bounds().unwrap();
    assert_eq!((&bounds.entries, &bounds.purged), (&before.entries, &before.purged));
    assert_eq!(again.report.cut, None, "a tail is cut once");
    assert_eq!(again.report.vote_repaired, None, "a vote is repaired once");
    assert!(again.report.removed.is_empty(), "files are removed once: {removed:?}");
}

/// Checks that an opened log accepts a vote and an entry and keeps them, or returns an error.
fn goes_on(disk: &SimDisk, vote: Option<&[u8]>, before: &LogBounds) {
    let Opened { log, writer, .. } = quorate_log::open(disk.clone(), options()).unwrap();
    let end = before.entries.map(|(_, high)| high).max(before.purged.as_ref().map(|(index, _)| *index));
    let Some(next) = end.map_or(Some(0), |end| end.checked_add(1)) else { return };
    let mut batch = EntryBatch::new();
    batch.push(next, 1, b"one more");
    if log.append(&batch, ignore()).is_err() {
        return;
    }
    let newer = [vote.unwrap_or_default(), b"+"].concat();
    let voted = log.save_vote(&newer, ignore()).is_ok();
    if writer.finish().is_err() {
        return;
    }
    let again = quorate_log::open(disk.clone(), options()).expect("a closed log opens again");
    let bounds = again.log.bounds().unwrap();
    assert_eq!(bounds.entries.map(|(_, high)| high), Some(next), "the new entry is there");
    if voted {
        assert_eq!(again.log.vote().unwrap().as_deref(), Some(newer.as_slice()), "the new vote is there");
    }
}

/// Logs written by the real store: one with a few entries, one with several segments and a purged beginning, and one
/// with a truncated end that was not closed cleanly.
fn written_logs() -> &'static [Files] {
    static LOGS: OnceLock<Vec<Files>> = OnceLock::new();
    LOGS.get_or_init(|| (0..3).map(written_log).collect())
}

fn written_log(kind: u64) -> Files {
    let disk = SimDisk::new(kind);
    let Opened { log, mut writer, .. } = quorate_log::open(disk.clone(), options()).unwrap();
    let encode_id = |index| <Postcard as Codec<Types>>::encode_log_id(&log_id(1, 1, index)).unwrap();
    let ours = <Postcard as Codec<Types>>::encode_vote(&vote(1, 1)).unwrap();
    log.save_vote(&ours, ignore()).unwrap();
    let text = if kind == 1 { "x".repeat(8000) } else { "x".repeat(20) };
    let count = if kind == 1 { 24 } else { 12 };
    let template = entries().swap_remove(2);
    for index in 0..count {
        let mut entry = template.clone();
        entry.log_id = log_id(1, 1, index);
        entry.payload = quorate::EntryPayload::Normal(text.clone());
        let mut batch = EntryBatch::new();
        let encode = |out: &mut Vec<u8>| <Postcard as Codec<Types>>::encode_entry(&entry, out);
        batch.push_with(index, 1, encode).unwrap();
        log.append(&batch, ignore()).unwrap();
        writer.step().unwrap();
    }
    match kind {
        1 => {
            log.purge(4, &encode_id(4), ignore()).unwrap();
            log.save_committed(Some(&encode_id(20))).unwrap();
            writer.finish().unwrap();
        }
        2 => {
            log.truncate(7, ignore()).unwrap();
            writer.step().unwrap();
        }
        _ => {
            log.save_committed(Some(&encode_id(9))).unwrap();
            writer.finish().unwrap();
        }
    }
    Files::of(&disk)
}

/// The records of a shared log, with correct checksums. Each is a piece: the key of its group in one byte, then its payload.
pub fn shared(data: &[u8]) {
    let disk = SimDisk::new(1);
    let open = || shared::open(disk.clone(), Owner::default(), shared::Options::with_limit(0));
    drop(open().unwrap());
    let Opened { log, writer, .. } = quorate_log::open(disk.clone(), options()).unwrap();
    let (mut input, mut batch) = (Input::new(data), EntryBatch::new());
    while !input.is_empty() && batch.len() < 1000 {
        if let Some((key, payload)) = input.long_piece().split_first() {
            batch.push(batch.len() as u64, u64::from(*key), payload);
        }
    }
    if log.append(&batch, ignore()).is_err() {
        return;
    }
    writer.finish().unwrap();
    let shared::Opened { log, mut writer, .. } = match open() {
        Ok(opened) => opened,
        Err(error) => return assert!(error.is_damage(), "{error}"),
    };
    for group in log.groups() {
        let entries = log.read(group.key, group.first..u64::MAX, u64::MAX).unwrap();
        assert_eq!(entries.len() as u64, group.end - group.first);
        // Fails at the last index.
        let _ = log.append(group.key, group.end, &["one more".into()]);
    }
    writer.step().unwrap();
    writer.finish().unwrap();
    assert_eq!(open().expect("a closed log opens again").log.groups(), log.groups());
}

/// Records of a shared log, as [`shared()`] takes them.
pub fn shared_records() -> Vec<Vec<u8>> {
    let disk = SimDisk::new(1);
    let opened = shared::open(disk.clone(), Owner::default(), shared::Options::with_limit(0)).unwrap();
    let log = opened.log;
    let written = [
        log.create(1, b"label"),
        log.append(1, 0, &["a".into(), "b".into(), "c".into()]),
        log.truncate(1, 2),
        log.purge(1, 0, b"id"),
        log.save_vote(1, b"vote"),
        log.remove(1),
        log.create(1, b"again"),
        log.set_note(b"note"),
    ];
    assert!(written.iter().all(Result::is_ok));
    log.save_committed(1, 1).unwrap();
    opened.writer.finish().unwrap();
    let (_, payloads) = quorate_log::open(disk, options()).unwrap().log.read(0..u64::MAX, u64::MAX).unwrap();
    payloads.iter().map(|payload| [&[1], &payload[..]].concat()).collect()
}

/// A directory of snapshots. The first byte says whether to fix checksums; the rest changes the files.
pub fn snapshot(data: &[u8]) {
    let mut input = Input::new(data);
    let choice = input.byte();
    let mut files = written_snapshots().clone();
    files.patch(&mut input, "snapshot-", choice & 1 == 1);
    let disk = files.disk();
    let store = SnapshotStore::open(disk, 2).unwrap();
    match store.newest() {
        Ok(newest) => {
            if let Some(mut reader) = newest.snapshot {
                let mut content = Vec::new();
                reader.read_to_end(&mut content).expect("a checked snapshot can be read");
                assert_eq!(content.len() as u64, reader.data_len());
                let _ = quorate_node::decoders::snapshot(KeyValue::default(), &content);
            }
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
    let mut writer = store.create(b"newer").unwrap();
    writer.write_all(b"content").unwrap();
    if writer.finish().is_ok() {
        let newest = store.newest().unwrap().snapshot.unwrap();
        assert_eq!(
            (newest.meta(), newest.data_len()),
            (&b"newer"[..], 7),
            "the snapshot finished last is the newest"
        );
    }
}

fn written_snapshots() -> &'static Files {
    static SNAPSHOTS: OnceLock<Files> = OnceLock::new();
    SNAPSHOTS.get_or_init(|| {
        let disk = SimDisk::new(3);
        let store = SnapshotStore::open(disk.clone(), 2).unwrap();
        for count in [2, 5] {
            let mut writer = store.create(b"meta").unwrap();
            writer.write_all(&snapshot_bytes(count)).unwrap();
            writer.finish().unwrap();
        }
        Files::of(&disk)
    })
}

/// The content of a snapshot after `count` entries: a membership, then writes.
pub fn snapshot_bytes(count: u64) -> Vec<u8> {
    let entries: Vec<Vec<u8>> = (0..count).map(crate::seeds::node_entry).collect();
    let entries = entries.iter().map(Vec::as_slice);
    quorate_node::decoders::apply(KeyValue::default(), entries).unwrap()
}

/// A `put` command of the key-value server.
pub fn put(key: &str, value: &str) -> <KeyValue as StateMachine>::Command {
    Command::Put { key: key.to_owned(), value: value.to_owned().into() }
}
