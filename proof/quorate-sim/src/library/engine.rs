//! An engine on a simulated disk, for nodes whose state is on disk. Each commit writes the whole state to a new file. So a power
//! failure takes any number of commits since the last sync.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate::rt::nonpoison::Mutex;
use quorate_log::sim_disk::SimDisk;
use quorate_log::{Directory, StoredFile};
use quorate_node::testing::{StoreFolders, decode, encode};
use quorate_node::{Batch, DiskStateMachine, Failed, Format, Snapshot, StateMachine};
use quorate_server::machine::KeyValue;

/// The name of the file that marks the state in a folder as whole.
const WHOLE: &str = "whole";

/// The key-value state of the server, in files of a simulated disk: `7-12` is commit 12 of the state in folder 7.
pub struct Engine {
    disk: SimDisk,
    folder: String,
    last: Mutex<Commit>,
}

/// What the last commit stored.
#[derive(Default)]
struct Commit {
    number: u64,
    state: KeyValue,
    metadata: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Engine {
    /// Opens the newest intact commit in a folder.
    pub fn open(disk: &SimDisk, folder: &Path) -> Result<Self, Failed> {
        let folder = folder.display().to_string();
        let names = disk.list()?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| commit_of(name, &folder)).collect();
        numbers.sort_unstable();
        let mut last = Commit::default();
        for number in numbers.into_iter().rev().filter(|number| *number > 0) {
            let name = format!("{folder}-{number}");
            if let Some((state, metadata)) = read(disk, &name) {
                last = Commit { number, state: copy(&state)?, metadata };
                break;
            }
            // The power failure tore it.
            disk.remove(&name)?;
        }
        Ok(Self { disk: disk.clone(), folder, last: Mutex::new(last) })
    }

    /// The value of a key.
    pub fn get(&self, key: &str) -> Option<Bytes> {
        self.last.lock().state.get(key).map(|value| value.bytes)
    }

    /// As [`checksum`].
    pub fn checksum(&self) -> u32 {
        checksum(&self.last.lock().state)
    }

    fn commit(&self, last: &mut Commit, next: Commit) -> Result<(), Failed> {
        let content = encode(&(written(&next.state)?, &next.metadata))?;
        let sealed = [&crc32c::crc32c(&content).to_le_bytes()[..], &content].concat();
        self.disk.create(&format!("{}-{}", self.folder, next.number))?.write_at(&sealed, 0)?;
        *last = next;
        Ok(())
    }
}

type Content = (Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>);

/// Reads a commit; `None` if it is torn.
fn read(disk: &SimDisk, name: &str) -> Option<Content> {
    let file = disk.open(name).ok()?;
    let mut bytes = vec![0; file.size().ok()? as usize];
    file.read_at(&mut bytes, 0).ok()?;
    let (checksum, content) = bytes.split_first_chunk::<4>()?;
    (u32::from_le_bytes(*checksum) == crc32c::crc32c(content)).then(|| decode(content).ok())?
}

/// The number of a commit in this folder.
fn commit_of(name: &str, folder: &str) -> Option<u64> {
    name.strip_prefix(folder)?.strip_prefix('-')?.parse().ok()
}

/// A checksum of a state, the same on all nodes.
pub fn checksum(state: &KeyValue) -> u32 {
    crc32c::crc32c(&written(state).unwrap_or_default())
}

fn written(state: &KeyValue) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    KeyValue::write_snapshot(state.freeze(), &mut bytes).map(|()| bytes)
}

fn copy(written: &[u8]) -> io::Result<KeyValue> {
    KeyValue::default().read_snapshot(&mut &written[..])
}

impl DiskStateMachine for Engine {
    type Command = <KeyValue as StateMachine>::Command;
    type Response = <KeyValue as StateMachine>::Response;
    type View = Vec<u8>;

    const FORMAT: Format = KeyValue::FORMAT;
    const BY_POSITION: bool = KeyValue::BY_POSITION;
    const COMMAND_VERSION: u32 = KeyValue::COMMAND_VERSION;

    fn apply(&self, batch: Batch<'_, Self>) -> Result<(), Failed> {
        let mut last = self.last.lock();
        let mut next = Commit {
            number: last.number + 1,
            state: copy(&written(&last.state)?)?,
            metadata: last.metadata.clone(),
        };
        let metadata = batch.run(|index, command| Ok(next.state.apply(index, command)))?;
        for (key, value) in metadata {
            match value {
                Some(value) => next.metadata.insert(key, value),
                None => next.metadata.remove(&key),
            };
        }
        self.commit(&mut last, next)
    }

    fn notes(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Failed> {
        Ok(self.last.lock().metadata.clone().into_iter().collect())
    }

    fn sync(&self) -> Result<(), Failed> {
        let last = self.last.lock();
        let newest = format!("{}-{}", self.folder, last.number);
        self.disk.open(&newest)?.sync_data()?;
        self.disk.sync()?;
        for name in self.disk.list()? {
            if commit_of(&name, &self.folder).is_some_and(|number| number < last.number) {
                self.disk.remove(&name)?;
            }
        }
        Ok(())
    }

    fn view(&self) -> Result<Vec<u8>, Failed> {
        Ok(written(&self.last.lock().state)?)
    }

    fn write_snapshot(view: &Vec<u8>, out: &mut dyn Write) -> Result<(), Failed> {
        Ok(out.write_all(view)?)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> Result<(), Failed> {
        let state = KeyValue::default().read_snapshot(input)?;
        let mut last = self.last.lock();
        let next = Commit { number: last.number + 1, state, metadata: BTreeMap::new() };
        self.commit(&mut last, next)
    }

    fn requested(command: &Self::Command) -> Option<&Self::Command> {
        KeyValue::requested(command)
    }
}

/// The folders of states on a simulated disk. They are prefixes of file names.
pub struct SimFolders(pub SimDisk);

impl SimFolders {
    fn numbers(&self) -> io::Result<Vec<(u64, bool)>> {
        let parse = |name: &String| {
            let (folder, rest) = name.split_once('-')?;
            Some((folder.parse().ok()?, rest == WHOLE))
        };
        Ok(self.0.list()?.iter().filter_map(parse).collect())
    }
}

impl StoreFolders for SimFolders {
    fn newest(&self) -> io::Result<Option<PathBuf>> {
        let numbers = self.numbers()?;
        let newest = numbers.iter().filter(|(_, is_whole)| *is_whole).map(|(number, _)| *number).max();
        for (number, _) in numbers.iter().filter(|(number, _)| Some(*number) != newest) {
            self.remove(Path::new(&number.to_string()))?;
        }
        Ok(newest.map(|number| number.to_string().into()))
    }

    fn create(&self) -> io::Result<PathBuf> {
        let last = self.numbers()?.into_iter().map(|(number, _)| number).max();
        let folder = (last.unwrap_or_default() + 1).to_string();
        // Commit 0 is never intact, and reserves the number.
        self.0.create(&format!("{folder}-0"))?;
        Ok(folder.into())
    }

    fn mark(&self, folder: &Path, note: &[u8]) -> io::Result<()> {
        let (new, mark) = (format!("{}-new", folder.display()), format!("{}-{WHOLE}", folder.display()));
        // A crash may have left the file.
        let _ = self.0.remove(&new);
        let file = self.0.create(&new)?;
        file.write_at(note, 0)?;
        file.sync_data()?;
        self.0.sync()?;
        self.0.rename(&new, &mark)?;
        self.0.sync()
    }

    fn remove(&self, folder: &Path) -> io::Result<()> {
        let prefix = format!("{}-", folder.display());
        let names: Vec<String> =
            self.0.list()?.into_iter().filter(|name| name.starts_with(&prefix)).collect();
        // The mark goes first.
        let (marks, files): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| name.ends_with(WHOLE));
        for names in [marks, files] {
            names.iter().try_for_each(|name| self.0.remove(name))?;
            self.0.sync()?;
        }
        Ok(())
    }

    fn size(&self, _folder: &Path) -> u64 {
        0
    }
}
