//! A small storage engine: words in one file, which each transaction replaces.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use quorate_host::fs;
use quorate_node::{Batch, Builder, Disk, DiskStateMachine, Failed, Node};
use serde::{Deserialize, Serialize};

use crate::common::{copy, within};

/// A set of words on disk, like [`Words`](crate::common::Words) in memory. Its snapshots are the same.
pub struct Book {
    dir: PathBuf,
    pages: Mutex<Pages>,
    applied: Arc<AtomicU64>,
    /// Number of commands for which it was asked to read ahead.
    pub read_ahead: AtomicU64,
    /// Whether the word `rotten`, and so a whole view, cannot be read.
    pub is_rotten: AtomicBool,
    /// Whether a read has found that.
    pub has_found_rot: AtomicBool,
    /// Whether syncs fail because of damage.
    pub is_sync_rotten: AtomicBool,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Pages {
    words: BTreeSet<String>,
    raft_metadata: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Book {
    /// Opens a book. Counts the commands that it applies.
    pub fn open(dir: &Path, applied: &Arc<AtomicU64>) -> Result<Self, Failed> {
        let pages = match fs::read(dir.join("pages")) {
            Ok(bytes) => postcard::from_bytes(&bytes)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?,
            Err(_) => Pages::default(),
        };
        Ok(Self {
            dir: dir.to_owned(),
            pages: Mutex::new(pages),
            applied: applied.clone(),
            read_ahead: AtomicU64::new(0),
            is_rotten: AtomicBool::new(fs::exists(dir.join("rotten"))),
            has_found_rot: AtomicBool::new(false),
            is_sync_rotten: AtomicBool::new(false),
        })
    }

    pub fn words(&self) -> BTreeSet<String> {
        self.pages.lock().unwrap().words.clone()
    }

    fn commit(&self, pages: &mut Pages, changed: Pages) -> Result<(), Failed> {
        fs::write(self.dir.join("next"), postcard::to_stdvec(&changed)?)?;
        fs::rename(self.dir.join("next"), self.dir.join("pages"))?;
        *pages = changed;
        Ok(())
    }
}

fn check(is_rotten: &AtomicBool) -> io::Result<()> {
    match is_rotten.load(Ordering::Relaxed) {
        true => Err(io::Error::new(io::ErrorKind::InvalidData, "a rotten page")),
        false => Ok(()),
    }
}

/// Leaves in the folder of a state what a power failure would: the transactions up to the last sync.
pub fn cut_power(folder: &Path) {
    copy(&folder.join("synced"), &folder.join("pages"));
}

impl DiskStateMachine for Book {
    type Command = String;
    type Response = usize;
    type View = io::Result<BTreeSet<String>>;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        let mut pages = self.pages.lock().unwrap();
        let mut changed = pages.clone();
        let raft_metadata = batch.run(|_index, word| {
            match &*word {
                "fail" => return Err("asked to fail".into()),
                "panic" => panic!("asked to panic"),
                "rotten" => check(&self.is_rotten)?,
                "slow" => fs::sync(&self.dir)?,
                _ => {}
            }
            self.applied.fetch_add(1, Ordering::Relaxed);
            changed.words.insert(word);
            Ok(changed.words.len())
        })?;
        for (key, value) in raft_metadata {
            match value {
                Some(value) => changed.raft_metadata.insert(key, value),
                None => changed.raft_metadata.remove(&key),
            };
        }
        self.commit(&mut pages, changed)
    }

    fn read_ahead(&self, _word: &String) {
        self.read_ahead.fetch_add(1, Ordering::Relaxed);
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        Ok(self.pages.lock().unwrap().raft_metadata.clone().into_iter().collect())
    }

    fn sync(&self) -> Result<(), Failed> {
        check(&self.is_sync_rotten)?;
        let _pages = self.pages.lock().unwrap();
        Ok(fs::write(self.dir.join("synced"), fs::read(self.dir.join("pages"))?)?)
    }

    fn view(&self) -> Result<Self::View, Failed> {
        Ok(check(&self.is_rotten).map(|()| self.words()))
    }

    fn damage(&self) -> Option<String> {
        check(&self.has_found_rot).err().map(|error| error.to_string())
    }

    fn write_snapshot(view: &Self::View, out: &mut dyn Write) -> Result<(), Failed> {
        let words = view.as_ref().map_err(|error| io::Error::new(error.kind(), error.to_string()))?;
        // The bytes of `Words` in a new cluster, so that a transfer between the two kinds finds common chunks.
        out.write_all(&[3])?;
        quorate_codec::StateHeader::of(words)?.write(out)?;
        Ok(quorate_codec::write_stream(words, out)?)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        let words = quorate_node::Snapshot::read_snapshot(&super::Words::default(), input)?.0;
        let mut pages = self.pages.lock().unwrap();
        let changed = Pages { words, raft_metadata: BTreeMap::new() };
        self.commit(&mut pages, changed)
    }

    fn restored(&self, index: u64) -> Result<(), Failed> {
        let mut pages = self.pages.lock().unwrap();
        let mut changed = pages.clone();
        changed.words.insert(format!("restored after {}", index > 1_000_000_000));
        self.commit(&mut pages, changed)
    }
}

pub type OnDisk = Node<Disk<Book>>;

/// Starts a node on disk, and counts the commands that it applies.
pub async fn start(builder: Builder, applied: &Arc<AtomicU64>) -> OnDisk {
    let applied = applied.clone();
    within(builder.start_on_disk(move |dir: &Path| Book::open(dir, &applied))).await.unwrap()
}

/// Returns the words of a linearizable read on this node.
pub async fn words(node: &OnDisk) -> BTreeSet<String> {
    within(node.read(|book| book.words())).await.unwrap()
}

/// Adds words one after the other, and returns them. Tries again during elections.
pub async fn add(node: &OnDisk, words: impl IntoIterator<Item = String>) -> BTreeSet<String> {
    let mut added = BTreeSet::new();
    for word in words {
        within(async {
            while node.propose(word.clone()).await.is_err() {
                assert_eq!(node.stop_reason(), None);
            }
        })
        .await;
        added.insert(word);
    }
    added
}
