//! The state machine of one group: a range of keys, and where the keys after it went.

use std::collections::BTreeMap;
use std::io::Read;

use quorate_node::Failed;
use quorate_node::fleet::GroupId;
use quorate_tables::{
    Abort, Error, Loader, Outcome, Rejection, Table, TableMachine, Transaction, View, tables,
};
use serde::{Deserialize, Serialize};

tables! {
    for Range;
    pub(crate) const PAIRS: Table<String, String> = Table::new("pairs");
    /// Has one row, or none while the head [is initial](Head::is_initial).
    pub(crate) const HEAD: Table<(), Head> = Table::new("head");
}

/// The group that has all keys at first, and keeps the lowest ones.
pub(crate) const FIRST: GroupId = 0;
/// Maximum pairs that a split moves with one command.
pub(crate) const PART_PAIRS_MAX: usize = 100;

/// The first keys of ranges, with their groups.
pub(crate) type Starts = BTreeMap<String, GroupId>;
pub(crate) type Pairs = BTreeMap<String, String>;

pub(crate) struct Range;

/// All of a range but its pairs.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Head {
    /// First key, inclusive. `None` until a split has brought all pairs.
    pub(crate) start: Option<String>,
    /// Ranges after this one. The first of them is the end of this range.
    pub(crate) later: Starts,
    pub(crate) leaving: Option<Leaving>,
}

/// A split in progress. The pairs from `start` on do not change, and stay until the new group has them.
#[derive(Serialize, Deserialize)]
pub(crate) struct Leaving {
    pub(crate) to: GroupId,
    pub(crate) start: String,
    /// The first key that has not moved yet, or `start` if the split has no pairs to move.
    pub(crate) next: String,
}

/// Pairs on their way to a new range.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) to: GroupId,
    pub(crate) start: String,
    /// The range after the new one, if any.
    pub(crate) later: Starts,
    pub(crate) pairs: Pairs,
    pub(crate) is_last: bool,
}

/// Logs of 0.1.3 have these variants and those of [`Response`] by position, so new ones go to the end.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    /// [`Query::Part`] through the log, for a node that cannot relay a query.
    Get { key: String },
    /// `Write` of command version 0, which responds with `Splitting` instead of `Frozen`.
    Set { key: String, value: Option<String> },
    /// For the first group: returns an unused id.
    NewGroup,
    /// `Freeze` of command version 0, which responds with `Splitting` instead of `Frozen`.
    Cut { key: String, to: GroupId },
    /// Step 2 of a split, for the new group: stores a part. After the last one, it serves its keys.
    Adopt(Part),
    /// Step 3: drops the pairs that the new group has stored. After the last ones, the split is complete.
    Release { to: GroupId, upto: Option<String> },
    /// `None` deletes the key.
    Write { key: String, value: Option<String> },
    /// Step 1 of a split: stops the writes of the keys from `key` on.
    Freeze { key: String, to: GroupId },
}

/// A read of one key.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Query {
    /// The value, unless the key is frozen.
    Value,
    /// For both groups of a split: the value of a frozen key. The old group responds with `Frozen` if the key has moved already.
    Moving,
    /// `Done` if this range accepts writes of the key.
    Owner,
    /// The next part if the key is frozen, and otherwise its value.
    Part,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Done,
    Value(Option<String>),
    Group(GroupId),
    /// Nothing was done: the key is in this range, or in a later one.
    Elsewhere {
        start: String,
        group: GroupId,
    },
    /// Nothing was done: a split has to bring this part to its new group first.
    Splitting(Part),
    /// Nothing was done: this range lacks pairs that the range before it has dropped. They were restored from different backups.
    Incomplete,
    /// Nothing was done: the keys from `start` on are moving. This has no pairs, because each replica stores the response to each write.
    Frozen {
        start: String,
        to: GroupId,
    },
    Rejected(Rejection),
}

/// No command changes anything before it knows its response, so all responses count as replies.
impl Outcome for Response {
    type Reply = Self;
    type Refusal = Self;

    fn of(result: Result<Self, Self>) -> Self {
        result.unwrap_or_else(|refusal| refusal)
    }
}

impl TableMachine for Range {
    type Command = Command;
    type Response = Response;
    type Event = ();

    const COMMAND_VERSION: u32 = 1;

    fn apply(tx: &mut Transaction<Self>, command: Command) -> Result<Response, Abort<Response>> {
        let response = match command {
            Command::Write { key, value } => write(tx, key, value),
            Command::NewGroup => Ok(Response::Group(tx.index())),
            Command::Freeze { key, to } => freeze(tx, key, to),
            Command::Adopt(part) => adopt(tx, part).map(|()| Response::Done),
            Command::Release { to, upto } => release(tx, to, upto).map(|()| Response::Done),
            Command::Get { key } => answer(tx, Query::Part, key),
            Command::Set { key, value } => write(tx, key, value).and_then(|response| with_part(tx, response)),
            Command::Cut { key, to } => freeze(tx, key, to).and_then(|response| with_part(tx, response)),
        };
        Ok(response?)
    }

    fn rejected(cause: Rejection) -> Response {
        Response::Rejected(cause)
    }

    /// A range that is over its quota can still be split. `Adopt` adds data and `Get` adds a log entry, so they must leave the reserve
    /// of a full disk to the others.
    fn frees_space(command: &Command) -> bool {
        match command {
            Command::Write { value, .. } | Command::Set { value, .. } => value.is_none(),
            Command::NewGroup | Command::Freeze { .. } | Command::Cut { .. } | Command::Release { .. } => {
                true
            }
            Command::Get { .. } | Command::Adopt(_) => false,
        }
    }

    fn command_version(command: &Command) -> u32 {
        match command {
            Command::Write { .. } | Command::Freeze { .. } => 1,
            _ => 0,
        }
    }

    fn convert(snapshot: &mut dyn Read, tables: &mut Loader<'_>) -> Result<(), Failed> {
        crate::convert::read_snapshot(snapshot, tables)
    }
}

pub(crate) fn answer(view: &View, query: Query, key: String) -> Result<Response, Error> {
    let head = Head::of(view)?;
    let has_moved = head.leaving.as_ref().is_some_and(|leaving| key < leaving.next);
    let value = || view.get(PAIRS, &key).map(Response::Value);
    match (query, head.redirect(&key)) {
        (Query::Owner, None) => Ok(Response::Done),
        (_, None) => value(),
        (Query::Moving, Some(Response::Frozen { .. })) if !has_moved => value(),
        (Query::Moving, Some(Response::Incomplete)) => value(),
        (Query::Part, Some(response)) => with_part(view, response),
        (_, Some(response)) => Ok(response),
    }
}

/// The first key of a split in progress.
pub(crate) fn frozen_key(view: &View) -> Result<Option<String>, Error> {
    Ok(Head::of(view)?.leaving.map(|leaving| leaving.start))
}

/// The key that halves the bytes of a range. Reads all its pairs.
pub(crate) fn middle_key(view: &View) -> Result<Option<String>, Error> {
    if Head::of(view)?.start.is_none() {
        return Ok(None);
    }

    // Reads from both ends until they meet, always on the side with fewer bytes.
    let mut pairs = view.range(PAIRS, ..);
    let mut lower_bytes = 0;
    let mut upper_bytes = 0;
    let mut middle = None;
    loop {
        let is_lower = lower_bytes <= upper_bytes;
        let pair = if is_lower { pairs.next() } else { pairs.next_back() };
        let Some((key, value)) = pair.transpose()? else { return Ok(middle) };
        if is_lower {
            lower_bytes += key.len() + value.len();
        } else {
            upper_bytes += key.len() + value.len();
            middle = Some(key);
        }
    }
}

fn write(tx: &mut Transaction<Range>, key: String, value: Option<String>) -> Result<Response, Error> {
    if let Some(response) = Head::of(tx)?.redirect(&key) {
        return Ok(response);
    }
    match value {
        Some(value) => tx.put(PAIRS, key, value)?,
        None => tx.delete(PAIRS, &key)?,
    }
    Ok(Response::Done)
}

fn freeze(tx: &mut Transaction<Range>, key: String, to: GroupId) -> Result<Response, Error> {
    let mut head = Head::of(tx)?;
    if let Some(response) = head.redirect(&key) {
        return Ok(response);
    }
    if head.start.as_ref() == Some(&key) {
        return Ok(Response::Done);
    }
    // One split at a time: the caller completes an earlier one first.
    if let Some(earlier) = &head.leaving {
        return Ok(earlier.frozen());
    }

    let first = tx.range(PAIRS, &key..).next().transpose()?;
    let leaving = Leaving::new(to, key, first.map(|(key, _)| key));
    let response = leaving.frozen();
    head.leaving = Some(leaving);
    head.store(tx)?;
    Ok(response)
}

fn adopt(tx: &mut Transaction<Range>, part: Part) -> Result<(), Error> {
    // A late copy must not overwrite what clients have written since.
    if Head::of(tx)?.start.is_some() {
        return Ok(());
    }
    for (key, value) in part.pairs {
        tx.put(PAIRS, key, value)?;
    }
    Head { start: part.is_last.then_some(part.start), later: part.later, leaving: None }.store(tx)
}

fn release(tx: &mut Transaction<Range>, to: GroupId, upto: Option<String>) -> Result<(), Error> {
    let mut head = Head::of(tx)?;
    let Some(leaving) = head.leaving.take_if(|leaving| leaving.to == to) else { return Ok(()) };
    for pair in tx.range(PAIRS, &leaving.next..) {
        let (key, _) = pair?;
        if Some(&key) > upto.as_ref() {
            head.leaving = Some(Leaving { next: key, ..leaving });
            return head.store(tx);
        }
        tx.delete(PAIRS, &key)?;
    }
    head.later.insert(leaving.start, to);
    head.store(tx)
}

/// Replaces the response `Frozen` by the next part.
fn with_part(view: &View, response: Response) -> Result<Response, Error> {
    let Response::Frozen { .. } = response else { return Ok(response) };
    let head = Head::of(view)?;
    let Some(Leaving { to, start, next }) = head.leaving else { return Ok(response) };

    let mut remaining = view.range(PAIRS, next..).fuse();
    let pairs = remaining.by_ref().take(PART_PAIRS_MAX).collect::<Result<_, _>>()?;
    let is_last = remaining.next().transpose()?.is_none();
    let later = head.later.into_iter().take(1).collect();
    Ok(Response::Splitting(Part { to, start, later, pairs, is_last }))
}

impl Head {
    fn of(view: &View) -> Result<Self, Error> {
        let initial = || Self { start: (view.group() == FIRST).then(String::new), ..Self::default() };
        Ok(view.get(HEAD, &())?.unwrap_or_else(initial))
    }

    /// Whether this is the head of a new group. It never has a row: members compare their rows, and a snapshot of 0.1.4 does not say
    /// whether its head was stored.
    pub(crate) fn is_initial(&self) -> bool {
        self.start.as_ref().is_none_or(String::is_empty) && self.later.is_empty() && self.leaving.is_none()
    }

    fn store(self, tx: &mut Transaction<Range>) -> Result<(), Error> {
        if self.is_initial() { tx.delete(HEAD, &()) } else { tx.put(HEAD, (), self) }
    }

    /// `None` if this range accepts writes of the key.
    fn redirect(&self, key: &str) -> Option<Response> {
        if self.start.is_none() {
            return Some(Response::Incomplete);
        }
        if let Some((start, &group)) = self.later.range(..=key.to_owned()).next_back() {
            return Some(Response::Elsewhere { start: start.clone(), group });
        }
        self.leaving.as_ref().filter(|leaving| *leaving.start <= *key).map(Leaving::frozen)
    }
}

impl Leaving {
    /// `first_key` is that of the pairs from `start` on.
    pub(crate) fn new(to: GroupId, start: String, first_key: Option<String>) -> Self {
        Self { to, next: first_key.unwrap_or_else(|| start.clone()), start }
    }

    fn frozen(&self) -> Response {
        Response::Frozen { start: self.start.clone(), to: self.to }
    }
}
