//! What the machines of a run tell the checker. A run has one thread, so this is the same for all of them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::UNIX_EPOCH;

use quorate_node::NodeId;
use quorate_node::fleet::GroupId;
use quorate_node::site::Site;
use quorate_node::testing::World;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;

use crate::model::{Model, Promise, Verdict, Violation};
use crate::program::Machine;

/// How often each thing has happened.
pub(crate) type Reach = BTreeMap<String, u64>;

#[derive(Default)]
pub(crate) struct Record {
    pub(crate) model: Model,
    /// The first one.
    pub(crate) violation: Option<Violation>,
    pub(crate) reach: Reach,
    /// The replicas whose state machines panic.
    pub(crate) poisoned: BTreeSet<(Machine, GroupId)>,
    /// The id with which each machine has last started.
    pub(crate) ids: BTreeMap<Machine, NodeId>,
    /// The machines that are out of file descriptors.
    pub(crate) without_files: BTreeSet<Machine>,
    is_verbose: bool,
}

thread_local! {
    static RECORD: RefCell<Record> = RefCell::default();
}

/// Prints the events of `tracing`.
struct Line;

pub(crate) fn with<T>(work: impl FnOnce(&mut Record) -> T) -> T {
    RECORD.with_borrow_mut(work)
}

pub(crate) fn model<T>(work: impl FnOnce(&mut Model) -> T) -> T {
    with(|record| work(&mut record.model))
}

/// Tells the model something, unless the process is dead. Such a process runs until the end of its round, without any effect.
pub(crate) fn check(tell: impl FnOnce(&mut Model) -> Verdict) {
    if let Some(node) = here()
        && let Err(Violation(promise, what)) = model(tell)
    {
        let what = if node == 0 { what } else { format!("on node {node}: {what}") };
        note(format_args!("{promise:?} is broken: {what}"));
        with(|record| _ = record.violation.get_or_insert(Violation(promise, what)));
    }
}

pub(crate) fn count(event: &str, times: u64) {
    if times > 0 {
        with(|record| *record.reach.entry(event.to_owned()).or_default() += times);
    }
}

/// Notes a counter of a node. It begins at 0 with each start, so only its greatest value counts.
pub(crate) fn most(event: &str, times: u64) {
    let counted = with(|record| record.reach.get(event).copied().unwrap_or(0));
    count(event, times.saturating_sub(counted));
}

pub(crate) fn is_poisoned(group: GroupId) -> bool {
    let is_poisoned = here().is_some_and(|node| with(|record| record.poisoned.contains(&(node, group))));
    count("panics of state machines", is_poisoned.into());
    is_poisoned
}

/// Prints a line with the time and the node, if the run is verbose.
pub(crate) fn note(what: impl Display) {
    if let Some(node) = here().filter(|_| with(|record| record.is_verbose)) {
        // The calendar begins at a multiple of this.
        let ms = Site::default().now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() % 3_600_000;
        eprintln!("{:3}.{:03} {node} {what}", ms / 1000, ms % 1000);
    }
}

/// Reports panics from now on. If verbose, also prints the log lines that `QUORATE_LOG` chooses.
pub(crate) fn listen(is_verbose: bool) {
    with(|record| record.is_verbose = is_verbose);
    if is_verbose {
        let wanted = std::env::var("QUORATE_LOG").ok().and_then(|wanted| wanted.parse().ok());
        let filter = wanted.unwrap_or_else(|| Targets::new().with_default(LevelFilter::INFO));
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).without_time().with_writer(|| Line);
        // It is the only one of this process.
        let _ =
            tracing::subscriber::set_global_default(tracing_subscriber::registry().with(lines).with(filter));
    }
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        usual(panic);
        check(|_| Err(Violation(Promise::Runs, panic.to_string())));
    }));
}

pub(crate) fn address(node: Machine) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, node as u8)
}

/// The node whose code runs; 0 for the checker.
fn here() -> Option<Machine> {
    World::here().map(|address| match address {
        IpAddr::V4(address) if !address.is_loopback() => address.octets()[3].into(),
        _ => 0,
    })
}

impl io::Write for Line {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        note(String::from_utf8_lossy(line).trim_end());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
