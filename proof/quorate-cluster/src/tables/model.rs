//! The rows and the events that each group must have after each command, without any index.
//!
//! A client does not always learn whether its command was applied, or in which order. So the model takes the order from the replicas: the
//! first one that applies a command reports it, and the model decides whether its response is right. A simulation has one thread.

use std::cell::RefCell;
use std::collections::BTreeMap;

use quorate_check::Tally;
use quorate_node::fleet::GroupId;
use quorate_tables::Rejection;

use super::application::{Change, Command, Event, Item, Refusal, Response};
use super::restores::Backup;
use crate::promise::{Promise, Verdict, Violation, broken, fail};
use crate::simulation::events;

pub(super) type Items = BTreeMap<u64, Item>;

/// What the replicas and the clients have seen.
#[derive(Default)]
pub(super) struct Model {
    groups: BTreeMap<GroupId, GroupModel>,
    pub(super) backups: Vec<Backup>,
    pub(super) tally: Tally,
    /// The first one.
    pub(super) violation: Option<Violation>,
}

#[derive(Default)]
pub(super) struct GroupModel {
    /// By log index.
    commands: BTreeMap<u64, Applied>,
    /// The rows after each accepted command, by log index.
    pub(super) history: BTreeMap<u64, Items>,
    pub(super) events: Vec<(u64, Event)>,
    /// The index up to which the consumer has the events.
    pub(super) consumed: u64,
    /// The greatest index of an accepted command whose client has got the response.
    pub(super) acknowledged: u64,
    pub(super) holds_timers: bool,
}

/// A command as a replica has applied it.
#[derive(Debug, PartialEq)]
pub(super) struct Applied {
    pub(super) group: GroupId,
    pub(super) index: u64,
    pub(super) command: Command,
    /// Whether `by_code` was ready.
    pub(super) are_codes_unique: bool,
    /// Number of changes before the one that has ended the command.
    pub(super) changes_done: usize,
    pub(super) response: Response,
}

thread_local! {
    static MODEL: RefCell<Model> = RefCell::default();
}

pub(super) fn with<T>(access: impl FnOnce(&mut Model) -> T) -> T {
    MODEL.with_borrow_mut(access)
}

pub(super) fn with_group<T>(group: GroupId, access: impl FnOnce(&mut GroupModel) -> T) -> T {
    with(|model| access(model.groups.entry(group).or_default()))
}

pub(super) fn count(event: &str) {
    with(|model| model.tally.add(event, 1));
}

/// Keeps a violation for the sequence, which ends after its present act.
pub(super) fn record(verdict: Verdict) {
    with(|model| model.violation = model.violation.take().or(verdict.err()));
}

pub(super) fn report(applied: Applied) {
    let is_new = with_group(applied.group, |group| !group.commands.contains_key(&applied.index));
    if is_new {
        events::note(format_args!("{applied:?}"));
        count(match applied.response {
            Ok(()) => "commands accepted",
            Err(Refusal::OutOfStock) => "commands refused",
            Err(Refusal::Rejected(_)) => "duplicates rejected",
        });
    }
    record(with_group(applied.group, |group| group.apply(applied)));
}

/// A replica calls this whenever it fires the timer.
pub(super) fn report_wake(group: GroupId) {
    count("timers fired");
    if with_group(group, |group| group.holds_timers) {
        record(broken(Promise::Restores, format!("group {group} fires a timer that is held")));
    }
}

impl GroupModel {
    /// The index of the last accepted command, and the rows after it.
    pub(super) fn newest(&self) -> (u64, Items) {
        self.history.last_key_value().map(|(index, items)| (*index, items.clone())).unwrap_or_default()
    }

    /// The model of a group that is restored with the rows after this index. A restore drops the events.
    pub(super) fn restored_at(&self, index: u64) -> Self {
        let history = self.history.range(..=index).map(|(index, items)| (*index, items.clone())).collect();
        Self { history, ..Self::default() }
    }

    pub(super) fn check_response(&mut self, id: u64, response: &Response) -> Verdict {
        let applied = self.commands.values().find(|applied| applied.command.id == id);
        let Some(applied) = applied.filter(|applied| applied.response == *response) else {
            fail!(Once, "a client gets {response:?} for command {id}, and the replicas have {applied:?}");
        };
        if response.is_ok() {
            self.acknowledged = self.acknowledged.max(applied.index);
        }
        Ok(())
    }

    fn apply(&mut self, applied: Applied) -> Verdict {
        if let Some(first) = self.commands.get(&applied.index) {
            if *first != applied {
                fail!(Agree, "one replica has {first:?}, and another one {applied:?}");
            }
            return Ok(());
        }
        let is_in_conflict =
            |other: &&Applied| other.command.id == applied.command.id || other.index > applied.index;
        if let Some(other) = self.commands.values().find(is_in_conflict) {
            fail!(Once, "{applied:?} is applied after {other:?}");
        }

        let (_, mut items) = self.newest();
        for (position, change) in applied.command.changes.iter().enumerate().take(applied.changes_done + 1) {
            let response = if position < applied.changes_done { &Ok(()) } else { &applied.response };
            if !is_allowed(&items, change, response, applied.are_codes_unique) {
                fail!(Rows, "change {position} of {applied:?} cannot end with {response:?} on {items:?}");
            }
            if response.is_ok() {
                apply_change(&mut items, change);
            }
        }

        if applied.response.is_ok() {
            let positions = 0..applied.changes_done;
            self.events.extend(positions.map(|position| (applied.index, (applied.command.id, position))));
            self.history.insert(applied.index, items);
        }
        self.commands.insert(applied.index, applied);
        Ok(())
    }
}

/// While `by_code` is being filled, it may accept a duplicate, or reject it.
fn is_allowed(items: &Items, change: &Change, response: &Response, are_codes_unique: bool) -> bool {
    match change {
        Change::Put(id, item) => {
            let mut others = items.iter().filter(|(other, _)| *other != id).map(|(_, other)| other);
            let repeats_serial =
                item.serial.is_some() && others.clone().any(|other| other.serial == item.serial);
            let repeats_code = others.any(|other| have_common_code(item, other));
            match response {
                Ok(()) => !(repeats_serial || repeats_code && are_codes_unique),
                Err(Refusal::Rejected(Rejection::Duplicate { index })) => {
                    index == "by_serial" && repeats_serial || index == "by_code" && repeats_code
                }
                Err(_) => false,
            }
        }
        Change::Take(id) if items.get(id).is_none_or(|item| item.count == 0) => {
            *response == Err(Refusal::OutOfStock)
        }
        Change::Take(_) | Change::Delete(_) | Change::DeleteTagged(_) => response.is_ok(),
    }
}

fn apply_change(items: &mut Items, change: &Change) {
    match change {
        Change::Put(id, item) => drop(items.insert(*id, item.clone())),
        Change::Delete(id) => drop(items.remove(id)),
        Change::Take(id) => drop(items.entry(*id).and_modify(|item| item.count -= 1)),
        Change::DeleteTagged(tag) => drop(items.extract_if(.., |_, item| item.tags.contains(tag)).next()),
    }
}

pub(super) fn have_common_code(one: &Item, other: &Item) -> bool {
    one.codes.iter().any(|code| other.codes.contains(code))
}
