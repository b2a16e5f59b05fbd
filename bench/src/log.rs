//! `quorate-log`, TiKV's `raft-engine`, and the limit for any log: a loop of write and fdatasync into an existing file.
//!
//! All write batches of entries, one at a time, each durable before the next. The log has its writer on a thread of its
//! own, as a node has it. Its own benchmark, `cargo bench -p quorate-log`, also measures other ways of calling it.

use std::fs::File;
use std::mem::replace;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, mpsc};

use quorate_log::{DiskDirectory, EntryBatch, Opened, Options, shared};
use raft::eraftpb::Entry;
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};

use crate::load::{Load, Outcome};

const ENTRY_BYTES: usize = 256;
const FILE_BYTES: usize = 16 << 20;
const WARMING_BATCH: u64 = 1024;

/// A folder on the disk of the working directory. The system's folder for temporary files may be in memory.
fn folder() -> tempfile::TempDir {
    tempfile::tempdir_in(".").unwrap()
}

pub fn plain_file(load: Load) -> Outcome {
    let folder = folder();
    let path = folder.path().join("log");
    std::fs::write(&path, vec![0; FILE_BYTES]).unwrap();
    let file = File::options().write(true).open(path).unwrap();
    file.sync_all().unwrap();
    let batch = vec![7; load.size as usize * ENTRY_BYTES];
    let mut at = 0;
    load.repeat(|| {
        // Start again at the end, so that the file never grows: that would also sync its metadata.
        if at + batch.len() > FILE_BYTES {
            at = 0;
        }
        file.write_all_at(&batch, at as u64).unwrap();
        file.sync_data().unwrap();
        at += batch.len();
    })
}

/// Measures after the first file is full, because a log prepares or reuses only the later ones. `write` gets the size of a batch.
fn warmed(load: Load, mut write: impl FnMut(u64)) -> Outcome {
    (0..=(FILE_BYTES / ENTRY_BYTES) as u64 / WARMING_BATCH).for_each(|_| write(WARMING_BATCH));
    load.repeat(|| write(load.size))
}

pub fn quorate_log(load: Load) -> Outcome {
    let folder = folder();
    let directory = DiskDirectory::open(folder.path()).unwrap();
    let Opened { log, writer, .. } = quorate_log::open(directory, Options::default()).unwrap();
    let thread = writer.spawn().unwrap();
    let (done, durable) = mpsc::channel();
    let mut entries = EntryBatch::new();
    let mut next = 1;
    let outcome = warmed(load, |size| {
        entries.clear();
        (next..next + size).for_each(|index| entries.push(index, 1, &[7; ENTRY_BYTES]));
        next += size;
        let done = done.clone();
        log.append(&entries, Box::new(move |outcome| done.send(outcome).unwrap())).unwrap();
        durable.recv().unwrap().unwrap();
    });
    drop(log);
    drop(thread);
    outcome
}

/// The log of a fleet. The groups take turns, with one entry each.
pub fn shared_log(load: Load, groups: u64) -> Outcome {
    let folder = folder();
    let (directory, options) =
        (DiskDirectory::open(folder.path()).unwrap(), shared::Options::with_limit(256 << 20));
    let shared::Opened { log, writer, .. } =
        shared::open(directory, shared::Owner::default(), options).unwrap();
    let (thread, caller) = (writer.spawn().unwrap(), std::thread::current());
    log.on_durable(move || caller.unpark());
    (1..=groups).for_each(|group| _ = log.create(group, b"").unwrap());
    let (entry, mut numbers) = ([vec![7; ENTRY_BYTES].into()], 0..);
    let outcome = warmed(load, |size| {
        let batch = numbers.by_ref().take(size as usize);
        let end = batch.map(|number| log.append(1 + number % groups, number / groups, &entry).unwrap()).max();
        log.flush();
        while Some(log.durable().unwrap()) < end {
            std::thread::park();
        }
    });
    drop(log);
    drop(thread);
    outcome
}

struct RaftRsEntries;

impl MessageExt for RaftRsEntries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// Writes on the caller's thread, as its interface has it.
pub fn raft_engine(load: Load, groups: u64) -> Outcome {
    with_raft_engine(load, groups, |engine, batch| _ = engine.write(batch, true).unwrap())
}

/// Writes on a second thread, as `quorate-log` does, and as a node must whose heartbeats do not wait for the disk.
pub fn raft_engine_on_thread(load: Load) -> Outcome {
    let ((submit, submitted), (done, durable)) =
        (mpsc::channel::<(Arc<Engine>, LogBatch)>(), mpsc::channel());
    std::thread::spawn(move || {
        for (engine, mut batch) in submitted {
            engine.write(&mut batch, true).unwrap();
            // The caller closes the engine, before it removes the folder.
            drop(engine);
            done.send(batch).unwrap();
        }
    });
    // The batch travels back and forth, and keeps its memory.
    let mut empty = Some(LogBatch::default());
    with_raft_engine(load, 1, |engine, batch| {
        submit.send((engine.clone(), replace(batch, empty.take().unwrap()))).unwrap();
        empty = Some(replace(batch, durable.recv().unwrap()));
    })
}

fn with_raft_engine(load: Load, groups: u64, mut write: impl FnMut(&Arc<Engine>, &mut LogBatch)) -> Outcome {
    let folder = folder();
    let config = Config {
        dir: folder.path().display().to_string(),
        // These entries would shrink to nothing.
        batch_compression_threshold: ReadableSize(0),
        // After a while in production, it overwrites old files, which is faster than to extend new ones.
        target_file_size: ReadableSize(FILE_BYTES as u64),
        prefill_for_recycle: true,
        prefill_limit: Some(ReadableSize::mb(384)),
        ..Config::default()
    };
    let (engine, mut batch) = (Arc::new(Engine::open(config).unwrap()), LogBatch::default());
    for file in std::fs::read_dir(folder.path()).unwrap() {
        File::open(file.unwrap().path()).unwrap().sync_all().unwrap();
    }
    let entry = Entry { term: 1, data: vec![7; ENTRY_BYTES].into(), ..Entry::default() };
    let (mut entries, mut next) = (vec![entry; load.size.max(WARMING_BATCH) as usize], 0);
    warmed(load, |size| {
        for run in entries[..size as usize].chunks_mut(if groups == 1 { size as usize } else { 1 }) {
            run.iter_mut().zip(1 + next / groups..).for_each(|(entry, index)| entry.index = index);
            batch.add_entries::<RaftRsEntries>(1 + next % groups, run).unwrap();
            next += run.len() as u64;
        }
        write(&engine, &mut batch);
    })
}
