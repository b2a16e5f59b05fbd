//! A model of a disk, which repeats recorded system calls and then loses its power.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use rand::RngExt as _;
use rand::rngs::StdRng;

/// The calls to record. [`Disk::repeat`] panics at those that it does not know.
pub(crate) const CALLS: &str = "openat,write,writev,pwrite64,pwritev,pwritev2,ftruncate,truncate,fallocate,copy_file_range,sendfile,\
    splice,mmap,mkdir,mkdirat,rmdir,unlink,unlinkat,rename,renameat,renameat2,link,linkat,symlink,symlinkat,fsync,fdatasync,\
    sync_file_range,io_uring_setup";

/// What a disk writes as a whole, in bytes.
const SECTOR: usize = 512;

/// A successful system call.
pub(crate) struct Call {
    name: String,
    arguments: Vec<String>,
    result: String,
    /// The number of calls that had ended when this one began.
    begun: usize,
}

/// Reads the calls that concern a folder from a recording of `strace -f -y -xx`, in the order in which they ended. Also returns
/// whether all ended before the process did.
pub(crate) fn read_calls(recording: &Path, folder: &Path) -> (Vec<Call>, bool) {
    let folder: String = folder.as_os_str().as_bytes().iter().map(|byte| format!("\\x{byte:02x}")).collect();
    let (mut calls, mut unfinished, mut have_ended) = (Vec::new(), HashMap::new(), true);
    for line in BufReader::new(fs::File::open(recording).unwrap()).lines() {
        let line = line.unwrap();
        let (thread, text) = line.split_once(' ').unwrap();
        let text = text.trim_start();
        if let Some(start) = text.strip_suffix(" <unfinished ...>") {
            unfinished.insert(thread.to_owned(), (start.to_owned(), calls.len()));
            continue;
        }
        let (text, begun) = match text.strip_prefix("<... ") {
            Some(end) => {
                let (start, begun) = unfinished.remove(thread).unwrap();
                (start + end.split_once(" resumed>").unwrap().1, begun)
            }
            None => (text.to_owned(), calls.len()),
        };
        // Other lines tell of signals and of the end of threads.
        let Some((call, result)) = text.rsplit_once(" = ") else { continue };
        if !text.contains(&folder) || result.starts_with('-') {
            continue;
        }
        if result.starts_with('?') {
            have_ended = false;
        } else {
            let (name, arguments) = call.trim_end().strip_suffix(')').unwrap().split_once('(').unwrap();
            let arguments = arguments.split(", ").map(str::to_owned).collect();
            calls.push(Call { name: name.to_owned(), arguments, result: result.to_owned(), begun });
        }
    }
    have_ended &= unfinished.values().all(|(start, _)| !start.contains(&folder));
    (calls, have_ended)
}

/// The files and folders of a disk. The first item is the folder that was recorded.
pub(crate) struct Disk {
    root: PathBuf,
    items: Vec<Item>,
    /// The item and the position of each file descriptor.
    open: HashMap<String, (usize, usize)>,
    /// The number of calls that were repeated.
    calls: usize,
}

struct Item {
    /// What programs see.
    present: Content,
    durable: Content,
    /// What is not durable yet, each with the number of its call.
    changes: Vec<(usize, Change)>,
}

#[derive(Clone)]
enum Content {
    File(Vec<u8>),
    Folder(BTreeMap<OsString, usize>),
}

enum Change {
    Write(usize, Vec<u8>),
    Length(usize),
    /// Names that change at once, each with its new item.
    Names(Vec<(OsString, Option<usize>)>),
}

impl Disk {
    /// A disk with an empty folder.
    pub(crate) fn new(root: &Path) -> Self {
        let items = vec![Item::new(Content::Folder(BTreeMap::new()))];
        Self { root: root.to_owned(), items, open: HashMap::new(), calls: 0 }
    }

    /// Does what the next call did.
    pub(crate) fn repeat(&mut self, call: &Call) {
        match (&*call.name, &*call.arguments) {
            ("openat", [_, path, flags, ..]) => {
                let path = path_of(path);
                let item = self.find(&path).unwrap_or_else(|| self.create(&path, Content::File(Vec::new())));
                if flags.contains("O_TRUNC") {
                    self.change(item, Change::Length(0));
                }
                self.open.insert(descriptor(&call.result).to_owned(), (item, 0));
            }
            ("write", [file, bytes, _]) => {
                let (item, at) = self.open[descriptor(file)];
                let bytes = call.written(bytes);
                self.open.insert(descriptor(file).to_owned(), (item, at + bytes.len()));
                self.change(item, Change::Write(at, bytes));
            }
            ("pwrite64", [file, bytes, _, at]) => {
                let (item, _) = self.open[descriptor(file)];
                self.change(item, Change::Write(at.parse().unwrap(), call.written(bytes)));
            }
            ("ftruncate", [file, length]) => {
                let (item, _) = self.open[descriptor(file)];
                self.change(item, Change::Length(length.parse().unwrap()));
            }
            ("mkdir", [path, _]) => {
                self.create(&path_of(path), Content::Folder(BTreeMap::new()));
            }
            ("unlink" | "rmdir", [path]) => self.rename(&path_of(path), None),
            ("rename", [from, to]) | ("renameat", [_, from, _, to]) => {
                self.rename(&path_of(from), Some(&path_of(to)));
            }
            ("fsync" | "fdatasync", [file]) => {
                let (item, _) = self.open[descriptor(file)];
                self.items[item].sync(call.begun);
            }
            (name, _) => panic!("the model of a disk lacks the system call {name}"),
        }
        self.calls += 1;
    }

    /// What a file has, without a power failure.
    pub(crate) fn read(&self, name: &str) -> &[u8] {
        match self.find(&self.root.join(name)).map(|item| &self.items[item].present) {
            Some(Content::File(bytes)) => bytes,
            _ => &[],
        }
    }

    /// Panics if the real folder differs, because not all calls were recorded.
    pub(crate) fn assert_complete(&self) {
        let mut items = vec![(self.root.clone(), 0)];
        while let Some((path, item)) = items.pop() {
            match &self.items[item].present {
                Content::File(bytes) => {
                    assert!(fs::read(&path).unwrap() == *bytes, "the recording lacks writes of {path:?}");
                }
                Content::Folder(names) => {
                    let real = fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().file_name());
                    let real: BTreeSet<_> = real.collect();
                    assert_eq!(
                        names.keys().cloned().collect::<BTreeSet<_>>(),
                        real,
                        "the recording lacks names in {path:?}"
                    );
                    items.extend(names.iter().map(|(name, item)| (path.join(name), *item)));
                }
            }
        }
    }

    /// Creates a folder with what a power failure leaves.
    pub(crate) fn lose_power(&self, rng: &mut StdRng, left: &Path) {
        let mut items = vec![(left.to_owned(), 0)];
        while let Some((path, item)) = items.pop() {
            match self.items[item].after_power_failure(rng) {
                Content::File(bytes) => fs::write(path, bytes).unwrap(),
                Content::Folder(names) => {
                    fs::create_dir(&path).unwrap();
                    items.extend(names.into_iter().map(|(name, item)| (path.join(name), item)));
                }
            }
        }
    }

    fn find(&self, path: &Path) -> Option<usize> {
        path.strip_prefix(&self.root).unwrap().iter().try_fold(0, |item, name| {
            match &self.items[item].present {
                Content::File(_) => None,
                Content::Folder(names) => names.get(name).copied(),
            }
        })
    }

    fn change(&mut self, item: usize, change: Change) {
        self.items[item].present.apply(&change);
        self.items[item].changes.push((self.calls, change));
    }

    fn create(&mut self, path: &Path, content: Content) -> usize {
        let new = self.items.len();
        self.items.push(Item::new(content));
        let folder = self.find(path.parent().unwrap()).unwrap();
        self.change(folder, Change::Names(vec![(name_of(path), Some(new))]));
        new
    }

    /// Removes a name, and gives its item another one in the same folder.
    fn rename(&mut self, from: &Path, to: Option<&Path>) {
        let (folder, item) = (self.find(from.parent().unwrap()).unwrap(), self.find(from));
        let mut names = vec![(name_of(from), None)];
        if let Some(to) = to {
            assert_eq!(from.parent(), to.parent(), "the model of a disk cannot move files between folders");
            names.push((name_of(to), item));
        }
        self.change(folder, Change::Names(names));
    }
}

impl Item {
    fn new(content: Content) -> Self {
        Self { present: content.clone(), durable: content, changes: Vec::new() }
    }

    /// Makes the changes of the calls before this one durable.
    fn sync(&mut self, call: usize) {
        let synced = self.changes.partition_point(|(number, _)| *number < call);
        self.changes.drain(..synced).for_each(|(_, change)| self.durable.apply(&change));
    }

    /// Names and lengths change in order up to some moment. Each sector is as it was at a moment of its own.
    fn after_power_failure(&self, rng: &mut StdRng) -> Content {
        let (mut left, all) = (self.durable.clone(), self.changes.len());
        let most = [0, all, all, all][rng.random_range(0..4)];
        let least = [0, 0, 0, most][rng.random_range(0..4)];
        let mut moment = || rng.random_range(least..=most);
        let (ordered, mut sectors) = (moment(), HashMap::new());
        for (number, (_, change)) in self.changes.iter().enumerate() {
            let Change::Write(at, bytes) = change else {
                if number < ordered {
                    left.apply(change);
                }
                continue;
            };
            let (mut at, mut rest) = (*at, &**bytes);
            while !rest.is_empty() {
                let (here, after) = rest.split_at(rest.len().min(SECTOR - at % SECTOR));
                if number < *sectors.entry(at / SECTOR).or_insert_with(&mut moment) {
                    left.apply(&Change::Write(at, here.to_vec()));
                }
                (at, rest) = (at + here.len(), after);
            }
        }
        left
    }
}

impl Content {
    fn apply(&mut self, change: &Change) {
        match (self, change) {
            (Self::File(bytes), Change::Write(at, new)) => {
                let end = at + new.len();
                bytes.resize(bytes.len().max(end), 0);
                bytes[*at..end].copy_from_slice(new);
            }
            (Self::File(bytes), Change::Length(length)) => bytes.resize(*length, 0),
            (Self::Folder(names), Change::Names(changes)) => {
                for (name, item) in changes {
                    match item {
                        Some(item) => names.insert(name.clone(), *item),
                        None => names.remove(name),
                    };
                }
            }
            _ => panic!("a file is used as a folder, or a folder as a file"),
        }
    }
}

impl Call {
    pub(crate) fn renames_to(&self, name: &str) -> bool {
        self.name.starts_with("rename") && self.arguments.last().is_some_and(|to| path_of(to).ends_with(name))
    }

    /// Whether it syncs a file or folder whose path ends like this.
    pub(crate) fn syncs(&self, end: &str) -> bool {
        let end: String = end.bytes().map(|byte| format!("\\x{byte:02x}")).collect();
        self.name == "fsync" && self.arguments[0].ends_with(&format!("{end}>"))
    }

    /// The bytes of an argument, as far as the call wrote them.
    fn written(&self, bytes: &str) -> Vec<u8> {
        let mut bytes = decode(bytes);
        bytes.truncate(self.result.parse().unwrap());
        bytes
    }
}

/// The bytes of a string such as `"\x61\x62"`.
fn decode(text: &str) -> Vec<u8> {
    let digit = |digit: u8| if digit < b'a' { digit - b'0' } else { digit - b'a' + 10 };
    text.trim_matches('"').as_bytes().chunks(4).map(|byte| digit(byte[2]) * 16 + digit(byte[3])).collect()
}

fn path_of(argument: &str) -> PathBuf {
    OsString::from_vec(decode(argument)).into()
}

fn name_of(path: &Path) -> OsString {
    path.file_name().unwrap().to_owned()
}

/// The number of a file descriptor, which its path follows.
fn descriptor(argument: &str) -> &str {
    argument.split_once('<').unwrap().0
}
