//! What the machines of a run tell the checker. A run has one thread, so this is the same for all of them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Weak;
use std::time::Duration;

use quorate_check::Tally;
use quorate_node::NodeId;
use quorate_node::fleet::GroupId;
use quorate_node::testing::World;

use crate::faults::Faults;
use crate::fleet::model::Model;
use crate::fleet::on_disk::Engines;
use crate::fleet::program::Machine;
use crate::fleet::skip::Skips;
use crate::fleet::version::Versions;
use crate::promise::{Verdict, Violation};
use crate::simulation::events::note;
use crate::simulation::here;

#[derive(Default)]
pub(crate) struct Record {
    pub(crate) model: Model,
    /// The first one.
    pub(crate) violation: Option<Violation>,
    pub(crate) tally: Tally,
    /// The replicas whose state machines panic.
    pub(crate) poisoned: BTreeSet<(Machine, GroupId)>,
    /// The id with which each machine has last started.
    pub(crate) ids: BTreeMap<Machine, NodeId>,
    /// The machines that have had another id, and so another data directory.
    pub(crate) renamed: BTreeSet<Machine>,
    /// The victims of `fail-in-turn`, until the faults end.
    pub(crate) failed: BTreeSet<Machine>,
    pub(crate) faults: Faults,
    pub(crate) engines: Engines,
    pub(crate) skips: Skips,
    pub(crate) versions: Versions,
    /// The group of each ticket that was requested. Their numbers begin at 1.
    pub(crate) tickets: Vec<GroupId>,
    /// The virtual time of the first request for each ticket whose lifetime is checked.
    pub(crate) requested: BTreeMap<u64, Duration>,
    /// The machines that have had a wrong clock, and whether the others were ever no majority.
    pub(crate) wrong_clocks: BTreeSet<Machine>,
    pub(crate) may_time_jump: bool,
    pub(crate) world: Weak<World>,
}

thread_local! {
    static RECORD: RefCell<Record> = RefCell::default();
}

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

/// The virtual time since the run began. No clock of a machine affects it.
pub(crate) fn elapsed() -> Duration {
    with(|record| record.world.upgrade()).map_or(Duration::ZERO, |world| world.elapsed())
}

pub(crate) fn count(event: &str, times: u64) {
    with(|record| record.tally.add(event, times));
}

/// Notes a counter of a node. It begins at 0 with each start, so only its greatest value counts.
pub(crate) fn most(event: &str, times: u64) {
    let counted = with(|record| record.tally.count(event));
    count(event, times.saturating_sub(counted));
}

pub(crate) fn is_poisoned(group: GroupId) -> bool {
    let is_poisoned = here().is_some_and(|node| with(|record| record.poisoned.contains(&(node, group))));
    count("panics of state machines", is_poisoned.into());
    is_poisoned
}

pub(crate) fn faults<T>(work: impl FnOnce(&mut Faults) -> T) -> T {
    with(|record| work(&mut record.faults))
}
