//! Finds the process groups that a program has created, as `timeout` and shells with job control do. Only Linux lists them.
//!
//! Most descendants are found through their parents. Orphans become children of `quorate lock`, which proves nothing in two cases: after
//! `sidecar & exec quorate lock …` it also adopts the orphans of the sidecar, and after its death `init` has them all. Then only a
//! variable in their environment tells which are the program's.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read as _;
use std::thread;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Names the innermost `quorate lock` that a process runs under.
pub(super) const HOLDER_VARIABLE: &str = "QUORATE_LOCK_HOLDER";

/// Pause between two reads of a process that is in `exec`, and their maximum number.
const EXEC_PAUSE: Duration = Duration::from_millis(1);
const EXEC_READS: u32 = 100;

/// What Linux allows with its default stack size.
const ENVIRONMENT_BYTES: usize = 2 << 20;

/// How the descendants of one program are recognized.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Descendants {
    /// Their value of [`HOLDER_VARIABLE`].
    pub(super) holder: String,
    /// A process whose children are all descendants, except in the `spared` groups.
    pub(super) adopter: Option<i32>,
    /// The groups of `quorate lock` and of its guard.
    pub(super) spared: [i32; 2],
}

/// A running process.
#[derive(Debug, Clone, Copy)]
struct ProcessInfo {
    id: i32,
    parent: i32,
    group: i32,
    session: i32,
    is_zombie: bool,
}

impl Descendants {
    /// Returns the `known` groups, and those of all other descendants. Leaves out daemons, which have started a session of their own.
    pub(super) fn groups(&self, known: &BTreeSet<i32>) -> BTreeSet<i32> {
        let mut others = session();
        others.retain(|process| !self.spared.contains(&process.group));
        let (mut found, mut groups) = (BTreeSet::from_iter(self.adopter), known.clone());
        if self.adopter.is_none() {
            let marked = others.iter().filter(|process| holder_of(process.id).as_ref() == Some(&self.holder));
            groups.extend(marked.map(|process| process.group));
        }
        while let Some(at) = others
            .iter()
            .position(|process| found.contains(&process.parent) || groups.contains(&process.group))
        {
            let process = others.swap_remove(at);
            found.insert(process.id);
            groups.insert(process.group);
        }
        groups
    }

    /// The groups that run under another `quorate lock`. That one passes signals on itself.
    pub(super) fn nested(&self, groups: &BTreeSet<i32>) -> BTreeSet<i32> {
        let members = session().into_iter().filter(|process| groups.contains(&process.group));
        let nested =
            members.filter(|process| holder_of(process.id).is_some_and(|holder| holder != self.holder));
        nested.map(|process| process.group).collect()
    }
}

/// Whether this process has another child than `known`.
pub(super) fn has_other_child(known: i32) -> bool {
    let own = std::process::id().cast_signed();
    processes().any(|process| process.parent == own && process.id != known)
}

/// The processes in the session of this one.
fn session() -> Vec<ProcessInfo> {
    let own = read("self").map(|own| own.session);
    processes().filter(|process| Some(process.session) == own).collect()
}

fn processes() -> impl Iterator<Item = ProcessInfo> {
    // A new PID namespace may still see the `/proc` of the old one, whose ids name other processes.
    let is_own = read("self").is_some_and(|own| own.id.cast_unsigned() == std::process::id());
    let entries = fs::read_dir("/proc").into_iter().filter(move |_| is_own).flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|id| id.bytes().all(|byte| byte.is_ascii_digit())).filter_map(|id| read(&id))
}

fn read(id: &str) -> Option<ProcessInfo> {
    let bytes = fs::read(format!("/proc/{id}/stat")).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    // The name of the program follows the id in parentheses, and may contain any character. The state comes next.
    let (id, rest) = (text.split_once(' ')?.0, text.rsplit_once(')')?.1);
    let mut numbers = [id].into_iter().chain(rest.split_whitespace().skip(1)).map(|field| field.parse().ok());
    let mut next = || numbers.next().flatten();
    Some(ProcessInfo {
        id: next()?,
        parent: next()?,
        group: next()?,
        session: next()?,
        is_zombie: rest.starts_with(" Z"),
    })
}

fn holder_of(id: i32) -> Option<String> {
    let bytes = environment(id)?;
    let text = String::from_utf8_lossy(&bytes);
    let holder =
        text.split('\0').find_map(|variable| variable.strip_prefix(HOLDER_VARIABLE)?.strip_prefix('='));
    holder.map(str::to_owned)
}

/// During `exec`, the environment reads as empty, and for most of that time the command line too. So this waits a little.
fn environment(id: i32) -> Option<Vec<u8>> {
    // An `exec` between two reads of one file would cut it off.
    let file = |name| {
        let mut bytes = vec![0; ENVIRONMENT_BYTES];
        let len = File::open(format!("/proc/{id}/{name}")).ok()?.read(&mut bytes).ok()?;
        bytes.truncate(len);
        Some(bytes)
    };
    let mut times_empty = 0;
    for _ in 0..EXEC_READS {
        let bytes = file("environ")?;
        times_empty = if bytes.is_empty() && !file("cmdline")?.is_empty() { times_empty + 1 } else { 0 };
        if !bytes.is_empty() || times_empty == 3 || read(&id.to_string())?.is_zombie {
            return Some(bytes);
        }
        thread::sleep(EXEC_PAUSE);
    }
    None
}
