//! `quorate-log`, TiKV's `raft-engine`, and the limit for any log: a loop of write and fdatasync into an existing file.
//!
//! All write batches of entries, one at a time, each durable before the next. The log has its writer on a thread of its
//! own, as a node has it. Its own benchmark, `cargo bench -p quorate-log`, also measures other ways of calling it.
//!
//! Both logs are purged at the same intervals, as after snapshots, and are measured once they overwrite the files that they have purged.

use std::fs::File;
use std::mem::replace;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, mpsc};

use quorate_log::{DiskDirectory, EntryBatch, Opened, Options, shared};
use raft::eraftpb::Entry;
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize};

use crate::load::{Load, Outcome};

const ENTRY_BYTES: usize = 256;
const FILE_BYTES: usize = 16 << 20;
const WARMING_BATCH: u64 = 1024;
/// Entries between two purges, as between two snapshots of a node with a small state.
const PURGE_EVERY: u64 = 100_000;
/// Entries that a purge leaves, as on a node.
const KEPT: u64 = 10_000;
/// Purges until both logs have all the files that they need.
const WARMING_PURGES: u64 = 6;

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

/// Measures after the first purges. `write` gets the size of a batch, and at times the number of all entries to purge before it.
fn warmed(load: Load, mut write: impl FnMut(u64, Option<u64>)) -> Outcome {
    let (mut written, mut purged_at) = (0, 0);
    let mut batch = |size| {
        let is_due = written - purged_at >= PURGE_EVERY;
        if is_due {
            purged_at = written;
        }
        write(size, is_due.then(|| written - KEPT));
        written += size;
    };
    (0..=WARMING_PURGES * PURGE_EVERY.div_ceil(WARMING_BATCH)).for_each(|_| batch(WARMING_BATCH));
    load.repeat(|| batch(load.size))
}

pub fn quorate_log(load: Load) -> Outcome {
    let folder = folder();
    let directory = DiskDirectory::open(folder.path()).unwrap();
    let Opened { log, writer, .. } = quorate_log::open(directory, Options::default()).unwrap();
    log.reuse_segments();
    let thread = writer.spawn().unwrap();
    let (done, durable) = mpsc::channel();
    let mut entries = EntryBatch::new();
    let mut next = 1;
    let outcome = warmed(load, |size, purged| {
        if let Some(purged) = purged {
            log.purge(purged, b"", Box::new(drop)).unwrap();
        }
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
    log.reuse_segments();
    let (thread, caller) = (writer.spawn().unwrap(), std::thread::current());
    log.on_durable(move || caller.unpark());
    (1..=groups).for_each(|group| _ = log.create(group, b"").unwrap());
    let (entry, mut numbers) = ([vec![7; ENTRY_BYTES].into()], 0..);
    let outcome = warmed(load, |size, purged| {
        if let Some(purged) = purged {
            (1..=groups).for_each(|group| _ = log.purge(group, purged / groups - 1, b"").unwrap());
        }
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
        target_file_size: ReadableSize(FILE_BYTES as u64),
        enable_log_recycle: true,
        // It frees files only above this size, and keeps up to six for reuse. With fewer, it would go on creating files.
        purge_threshold: ReadableSize(4 * FILE_BYTES as u64),
        prefill_for_recycle: true,
        ..Config::default()
    };
    let (engine, mut batch) = (Arc::new(Engine::open(config).unwrap()), LogBatch::default());
    let entry = Entry { term: 1, data: vec![7; ENTRY_BYTES].into(), ..Entry::default() };
    let (mut entries, mut next) = (vec![entry; load.size.max(WARMING_BATCH) as usize], 0);
    warmed(load, |size, purged| {
        if let Some(purged) = purged {
            (1..=groups)
                .for_each(|group| batch.add_command(group, Command::Compact { index: purged / groups + 1 }));
        }
        for run in entries[..size as usize].chunks_mut(if groups == 1 { size as usize } else { 1 }) {
            run.iter_mut().zip(1 + next / groups..).for_each(|(entry, index)| entry.index = index);
            batch.add_entries::<RaftRsEntries>(1 + next % groups, run).unwrap();
            next += run.len() as u64;
        }
        write(&engine, &mut batch);
        if purged.is_some() {
            engine.purge_expired_files().unwrap();
        }
    })
}
