//! What the machines of a run tell the checker. A run has one thread, so this is the same for all of them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use quorate_check::Tally;
use quorate_node::NodeId;
use quorate_node::fleet::GroupId;

use crate::faults::Faults;
use crate::fleet::model::Model;
use crate::fleet::program::Machine;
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
    pub(crate) faults: Faults,
    /// The group of each ticket that was requested. Their numbers begin at 1.
    pub(crate) tickets: Vec<GroupId>,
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
