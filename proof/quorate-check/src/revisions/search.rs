//! The search for an order. Each revision that a response names is a *level*. Gap `n` comes before level `n`, and the last gap after
//! all levels. Operations without a revision, and expiry, happen in gaps.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{CONFIGURATIONS_MAX, Change, Changes, Expiry, Operation, Request, Response, Store};

/// Maximum operations before the unexplained ones that a counter-example prints.
const PRINTED_MAX: usize = 12;

/// Number of levels that the search goes back before it tries another open operation. There are too many subsets of those to try them first.
const OPEN_LEVELS: usize = 8;

/// Why a search has found no order.
pub(super) enum Stuck {
    At(String),
    Limit,
}

/// A history, sorted by revisions.
pub(super) struct Course<'a> {
    history: Vec<&'a Operation>,
    levels: Vec<Level<'a>>,
    /// Operations that have a response without a revision. Each must happen in one of its gaps.
    floating: Vec<Floating<'a>>,
    /// The floating operations of each gap.
    active: Vec<Vec<usize>>,
    /// Writes with an unknown outcome and revision, each with its first gap.
    open: Vec<(&'a Operation, usize)>,
    /// The earliest end of each lease. Any acknowledged renewal comes before the end, so the order does not matter.
    earliest: BTreeMap<u64, u64>,
    /// The last gap in which each lease matters.
    named: BTreeMap<u64, usize>,
    slack: u64,
}

#[derive(Default)]
struct Level<'a> {
    revision: u64,
    write: Option<&'a Operation>,
    reads: Vec<&'a Operation>,
    /// What watches have reported for this level and the gap before it, if any has covered them.
    watched: Option<Changes>,
    /// The time by which the store had reached this revision.
    reached: u64,
}

struct Floating<'a> {
    operation: &'a Operation,
    /// `2 * n`: before level `n`. `2 * n + 1`: before any change after level `n`.
    deadline: usize,
}

/// The beginning of an order.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Configuration {
    gap: usize,
    store: Store,
    /// The floating operations of this gap that are in the order.
    done: BTreeSet<usize>,
    /// Number of the watched changes of the next level that are in the order.
    watched: usize,
}

/// The open operations in an order.
type Used = BTreeSet<usize>;

/// The orders to continue, with the most promising one last. Each either passes its next level, or takes a detour.
#[derive(Default)]
struct Tasks {
    waiting: BTreeMap<(isize, Reverse<usize>), (Configuration, Used, bool)>,
    count: usize,
}

impl Tasks {
    fn push(&mut self, configuration: Configuration, used: Used, is_detour: bool) {
        let promise = configuration.gap as isize - (OPEN_LEVELS * used.len()) as isize;
        self.count += 1;
        self.waiting.insert((promise, Reverse(self.count)), (configuration, used, is_detour));
    }
}

impl<'a> Course<'a> {
    pub(super) fn new(history: Vec<&'a Operation>, slack: u64) -> Result<Self, Stuck> {
        let revisions = revisions(&history);
        let mut course = Self {
            levels: levels(&history, &revisions)?,
            history,
            floating: Vec::new(),
            active: Vec::new(),
            open: Vec::new(),
            earliest: BTreeMap::new(),
            named: BTreeMap::new(),
            slack,
        };
        course.active.resize(course.levels.len() + 1, Vec::new());
        course.place(&revisions)?;
        Ok(course)
    }

    /// Compares revisions with the order in time, and finds the gaps of operations without a revision.
    fn place(&mut self, revisions: &[Option<u64>]) -> Result<(), Stuck> {
        let level = |revision| self.levels.partition_point(|level| level.revision < revision);
        // The deadline that each level sets for what ended before one of its operations began, and the earliest such deadline from there on.
        let mut deadlines = Vec::new();
        for (at, level) in self.levels.iter().enumerate() {
            deadlines.extend(level.write.map(|write| (write.began, 2 * at)));
            deadlines.extend(level.reads.iter().map(|read| (read.began, 2 * at + 1)));
        }
        deadlines.sort_unstable();
        (1..deadlines.len())
            .rev()
            .for_each(|at| deadlines[at - 1].1 = deadlines[at - 1].1.min(deadlines[at].1));
        for (operation, revision) in self.history.iter().copied().zip(revisions) {
            let first_gap = self.levels.partition_point(|level| level.reached < operation.began);
            let last_gap = match (revision.map(level), &operation.response) {
                (_, Response::Changes { .. }) => continue,
                (Some(at), response)
                    if first_gap > at + usize::from(matches!(response, Response::Found { .. })) =>
                {
                    let passed = self.levels[first_gap - 1].revision;
                    return Err(Stuck::At(format!(
                        "revision {passed} was reached before this began:\n  {operation}"
                    )));
                }
                (Some(at), _) => at,
                (None, Response::Unknown) => {
                    if matches!(
                        operation.request,
                        Request::Transaction(_) | Request::DeletePrefix(_) | Request::Revoke(_)
                    ) {
                        self.open.push((operation, first_gap));
                    }
                    continue;
                }
                (None, _) => {
                    let later = deadlines.partition_point(|(began, _)| *began <= operation.ended);
                    let deadline =
                        deadlines.get(later).map_or(2 * self.levels.len(), |(_, deadline)| *deadline);
                    let last_gap = deadline.div_ceil(2);
                    (first_gap..=last_gap).for_each(|gap| self.active[gap].push(self.floating.len()));
                    self.floating.push(Floating { operation, deadline });
                    last_gap
                }
            };
            for lease in operation.leases() {
                raise(&mut self.named, lease, last_gap);
            }
            if let (Request::Renew { lease, lifetime }, Response::Done) =
                (&operation.request, &operation.response)
            {
                raise(&mut self.earliest, *lease, operation.began.saturating_add(*lifetime));
            }
        }
        Ok(())
    }

    /// Continues the longest order first: the one without open operations and expiry nearly always works.
    pub(super) fn search(&self) -> Result<(), Stuck> {
        let mut seen: BTreeMap<Configuration, Vec<Used>> = BTreeMap::new();
        let (mut tasks, mut furthest) = (Tasks::default(), Configuration::default());
        tasks.push(Configuration::default(), Used::new(), false);
        while let Some((_, (mut from, used, is_detour))) = tasks.waiting.pop_last() {
            if tasks.count > CONFIGURATIONS_MAX {
                return Err(Stuck::Limit);
            }
            if is_detour {
                self.detours(&from, &used).into_iter().for_each(|(next, used)| tasks.push(next, used, false));
                continue;
            }
            self.observe(&mut from);
            // An open operation need never happen, so an order that has used fewer can do all that this one can.
            let least = seen.entry(from.clone()).or_default();
            if least.iter().any(|other| other.is_subset(&used)) {
                continue;
            }
            least.push(used.clone());
            if from.gap == self.levels.len() && self.pending(&from).next().is_none() {
                return Ok(());
            }
            if (from.gap, from.done.len()) > (furthest.gap, furthest.done.len()) {
                furthest = from.clone();
            }
            if let Some(next) = self.advance(&from) {
                tasks.push(next, used.clone(), false);
            }
            tasks.push(from, used, true);
        }
        Err(Stuck::At(self.describe(&furthest)))
    }

    /// The floating operations of the gap that are not in the order.
    fn pending(&self, from: &Configuration) -> impl Iterator<Item = (usize, &Floating<'a>)> {
        let pending = self.active[from.gap].iter().filter(|number| !from.done.contains(number));
        pending.map(|number| (*number, &self.floating[*number]))
    }

    /// Those of them that wait for no other one.
    fn ready(&self, from: &Configuration) -> Vec<(usize, &'a Operation)> {
        let first_end = self.first_end(from);
        let pending = self.pending(from).map(|(number, floating)| (number, floating.operation));
        pending.filter(|(_, operation)| operation.began <= first_end).collect()
    }

    /// The time before which the next step happens.
    fn first_end(&self, from: &Configuration) -> u64 {
        let reached = self.levels.get(from.gap).map_or(u64::MAX, |level| level.reached);
        self.pending(from).map(|(_, floating)| floating.operation.ended).fold(reached, u64::min)
    }

    fn may_end(&self, lease: u64, time: u64) -> bool {
        self.earliest.get(&lease).is_none_or(|earliest| earliest.saturating_sub(self.slack) <= time)
    }

    /// Adds the floating operations that change nothing, as far as the store explains them. To wait is never better.
    fn observe(&self, from: &mut Configuration) {
        while let Some((number, _)) = self.ready(from).into_iter().find(|(_, operation)| {
            let mut store = from.store.clone();
            // A lease that is overdue is refused before its keys are deleted.
            let is_overdue = operation.response == Response::NoLease
                && operation.leases().iter().any(|lease| self.may_end(*lease, operation.ended));
            is_overdue || store.apply(&operation.request, 0, 0).0 == operation.response && store == from.store
        }) {
            from.done.insert(number);
        }
    }

    /// Passes the next level, if the store explains its responses.
    fn advance(&self, from: &Configuration) -> Option<Configuration> {
        let level = self.levels.get(from.gap)?;
        if self.pending(from).any(|(_, floating)| floating.deadline <= 2 * from.gap) {
            return None;
        }
        let (mut store, mut count) = (from.store.clone(), from.watched);
        if let Some(write) = level.write {
            let (response, changes) = store.apply(&write.request, write.began, level.revision);
            let is_known = write.response != Response::Unknown;
            let is_watched = level.watched.as_ref().is_none_or(|watched| *watched == changes);
            if changes.is_empty() || is_known && response != write.response || !is_watched {
                return None;
            }
            count = changes.len();
        }
        let mut fits = |read: &&Operation| match (store.apply(&read.request, 0, 0).0, &read.response) {
            (Response::Found { pairs, .. }, Response::Found { pairs: found, .. }) => pairs == *found,
            _ => false,
        };
        if !level.reads.iter().all(&mut fits) || level.watched.as_ref().is_some_and(|all| all.len() != count)
        {
            return None;
        }
        // Forget what no later operation can tell, so that more orders meet.
        let gap = from.gap + 1;
        store.ended.retain(|lease| self.named.get(lease).is_some_and(|last| *last >= gap));
        let done = self.active[gap].iter().copied().filter(|number| from.done.contains(number)).collect();
        Some(Configuration { gap, store, done, watched: 0 })
    }

    /// The orders with one more change in this gap: a revocation, an expiry, or an open operation.
    fn detours(&self, from: &Configuration, used: &Used) -> Vec<(Configuration, Used)> {
        let (mut found, time) = (Vec::new(), self.first_end(from));
        for (number, operation) in self.ready(from) {
            let mut next = from.clone();
            let (response, changes) = next.store.apply(&operation.request, 0, 0);
            next.done.insert(number);
            if response == operation.response {
                found.extend(self.allow(from, next, &changes).map(|next| (next, used.clone())));
            }
        }
        for (key, (_, expiry)) in &from.store.keys {
            let mut next = from.clone();
            let changes = match *expiry {
                Expiry::Lease(lease) if self.may_end(lease, time) => next.store.end(lease),
                Expiry::After(due) if due.saturating_sub(self.slack) <= time => {
                    next.store.delete(|other, _| other == key)
                }
                _ => continue,
            };
            found.extend(self.allow(from, next, &changes).map(|next| (next, used.clone())));
        }
        for (number, (operation, first_gap)) in self.open.iter().enumerate() {
            if *first_gap <= from.gap && operation.began <= time && !used.contains(&number) {
                let mut next = from.clone();
                let (_, changes) = next.store.apply(&operation.request, operation.began, 0);
                found.extend(
                    self.allow(from, next, &changes).map(|next| (next, used | &Used::from([number]))),
                );
            }
        }
        found
    }

    /// Returns `next` if keys may change so in this gap.
    fn allow(
        &self,
        from: &Configuration,
        mut next: Configuration,
        changes: &Changes,
    ) -> Option<Configuration> {
        if changes.is_empty() {
            return Some(next);
        }
        if self.pending(from).any(|(_, floating)| floating.deadline < 2 * from.gap) {
            return None;
        }
        let Some(level) = self.levels.get(from.gap) else { return Some(next) };
        let before = from.gap.checked_sub(1).map_or(0, |last| self.levels[last].revision);
        let mut fits = level.revision - before > u64::from(level.write.is_some());
        if let Some(watched) = &level.watched {
            fits &=
                level.write.is_none() && changes.iter().all(|(key, value)| watched.get(key) == Some(value));
            next.watched += changes.len();
        }
        fits.then_some(next)
    }

    /// What the longest order cannot explain, and what came before.
    fn describe(&self, best: &Configuration) -> String {
        let level = self.levels.get(best.gap);
        let mut next: Vec<&Operation> = self.pending(best).map(|(_, floating)| floating.operation).collect();
        next.extend(level.iter().flat_map(|level| level.write.iter().chain(&level.reads).take(PRINTED_MAX)));
        let time = self.first_end(best);
        let mut before = self.history.clone();
        before.retain(|operation| operation.began <= time && !next.contains(operation));
        before.retain(|operation| {
            !matches!(operation.response, Response::Found { .. } | Response::Changes { .. })
        });
        let lines =
            |operations: &[&Operation]| operations.iter().map(|one| format!("\n  {one}")).collect::<String>();
        let place =
            level.map_or("at the end".to_owned(), |level| format!("up to revision {}", level.revision));
        let watched = level.and_then(|level| level.watched.as_ref());
        format!(
            "no order explains the responses {place}:{}{}\nthe store may have been:\n  {:?}\nafter, among others:{}",
            lines(&next),
            watched.map(|changes| format!("\n  a watch: {changes:?}")).unwrap_or_default(),
            best.store,
            lines(&before[before.len().saturating_sub(PRINTED_MAX)..])
        )
    }
}

fn raise<T: Ord + Copy>(map: &mut BTreeMap<u64, T>, key: u64, value: T) {
    map.entry(key).and_modify(|old| *old = value.max(*old)).or_insert(value);
}

/// The revision of each operation: from its response, or from another response that shows its value.
fn revisions(history: &[&Operation]) -> Vec<Option<u64>> {
    let mut seen = BTreeMap::new();
    for operation in history {
        match &operation.response {
            Response::Found { pairs, .. } => {
                seen.extend(pairs.values().map(|pair| (pair.value, pair.revision)))
            }
            Response::Changes { changes, .. } => {
                seen.extend(changes.iter().filter_map(|change| Some((change.value?, change.revision))));
            }
            _ => {}
        }
    }
    let revision = |operation: &&Operation| match (&operation.request, &operation.response) {
        (Request::Transaction(transaction), Response::Unknown) => seen.get(&transaction.value).copied(),
        _ => operation.revision(),
    };
    history.iter().map(revision).collect()
}

fn levels<'a>(history: &[&'a Operation], revisions: &[Option<u64>]) -> Result<Vec<Level<'a>>, Stuck> {
    let mut levels: BTreeMap<u64, Level<'a>> = BTreeMap::new();
    let new = |revision| Level { revision, reached: u64::MAX, ..Level::default() };
    let mut watches = Vec::new();
    for (operation, revision) in history.iter().copied().zip(revisions) {
        if let (Request::Watch(after), Response::Changes { until, changes }) =
            (&operation.request, &operation.response)
        {
            for revision in changes.iter().map(|change| change.revision).chain([*after, *until]) {
                levels.entry(revision).or_insert_with(|| new(revision));
            }
            watches.push((operation, *after, *until, changes));
        }
        let Some(revision) = *revision else { continue };
        let level = levels.entry(revision).or_insert_with(|| new(revision));
        if operation.response != Response::Unknown {
            level.reached = level.reached.min(operation.ended);
        }
        match operation.response {
            Response::Found { .. } => level.reads.push(operation),
            Response::Changes { .. } => {}
            _ => {
                if let Some(other) = level.write.replace(operation) {
                    return Err(Stuck::At(format!(
                        "two writes have revision {revision}:\n  {other}\n  {operation}"
                    )));
                }
            }
        }
    }
    for (watch, after, until, changes) in watches {
        cover(&mut levels, after, until, changes).map_err(|what| Stuck::At(format!("{what}:\n  {watch}")))?;
    }
    let mut levels: Vec<Level<'a>> = levels.into_values().collect();
    (1..levels.len())
        .rev()
        .for_each(|at| levels[at - 1].reached = levels[at - 1].reached.min(levels[at].reached));
    Ok(levels)
}

/// Records the changes of a watch at their levels.
fn cover(
    levels: &mut BTreeMap<u64, Level<'_>>,
    after: u64,
    until: u64,
    changes: &[Change],
) -> Result<(), String> {
    let revisions = changes.iter().map(|change| change.revision);
    if !changes.is_empty() && ![after + 1].into_iter().chain(revisions).chain([until]).is_sorted() {
        return Err("a watch reports changes out of order".to_owned());
    }
    let mut rest = changes.iter().peekable();
    for (revision, level) in levels.range_mut(after + 1..).take_while(|(revision, _)| **revision <= until) {
        let mut own = Changes::new();
        while let Some(change) = rest.next_if(|change| change.revision == *revision) {
            if own.insert(change.key.clone(), change.value).is_some() {
                return Err(format!("a watch reports {} twice at revision {revision}", change.key));
            }
        }
        if *level.watched.get_or_insert_with(|| own.clone()) != own {
            return Err(format!("two watches differ at revision {revision}"));
        }
    }
    Ok(())
}
