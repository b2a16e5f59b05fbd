//! Compares what a member reads with the model: the rows, each index, pages, and events.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_check::rng::SeededRng;
use quorate_node::events::{FeedError, Subscription};
use quorate_node::fleet::GroupId;
use quorate_tables::{Error, PAGE_BYTES_MAX, Rows, View};

use super::application::{EVENTS_KEPT, Event, Item, Row, label_of, v2};
use super::model;
use crate::promise::{Promise, Violation, fail};

/// The table or an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    Id,
    Serial,
    Tag,
    Code,
    Label,
}

const ORDERS: [Order; 5] = [Order::Id, Order::Serial, Order::Tag, Order::Code, Order::Label];

/// Upper bound for the size of a stored row without its text, in bytes.
const ROW_OVERHEAD_BYTES: usize = 200;

/// A row without the content of its text, which is too long for a report.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ShortRow {
    id: u64,
    item: Item,
    label: Option<u32>,
}

/// The place of an entry in its order: its key, and in an index that is not unique the id of its row.
type Place = (u32, Option<u64>);

/// What one replica has at one moment, after it was compared with the model.
#[derive(Debug, PartialEq)]
pub(super) struct Audit {
    /// The index of its last accepted command.
    pub(super) last: u64,
    rows: Vec<ShortRow>,
    pub(super) ready: Vec<Order>,
    pub(super) has_all_labels: bool,
}

/// A client that reads a range in pages, each on any member.
#[derive(Clone, Debug)]
pub(super) struct Pager {
    order: Order,
    keys: Range<u32>,
    pub(super) is_backward: bool,
    limit: usize,
    cursor: Option<PageEnd>,
}

#[derive(Clone, Debug)]
struct PageEnd {
    cursor: String,
    /// The last entry of the page, and the direction in which it was read.
    place: Place,
    was_backward: bool,
}

impl Audit {
    /// Checks the rows against the model, and each ready index against the rows.
    pub(super) fn of(view: &View, release: u32) -> Result<Self, Violation> {
        let mut audit = Self::of_rows(view, release)?;
        for order in ORDERS.into_iter().filter(|order| *order != Order::Id && order.since() <= release) {
            let found = shortened(order.range(view, 0..u32::MAX));
            if !order.is_ready(view).map_err(unreadable)? {
                if found.is_ok() && !audit.rows.is_empty() {
                    fail!(Indexes, "the index {order:?} is not ready, but can be read");
                }
                continue;
            }

            let expected = Vec::from_iter(audit.entries(order)?.into_values().cloned());
            if found.as_ref().ok() != Some(&expected) {
                let ids = |rows: Vec<ShortRow>| Vec::from_iter(rows.iter().map(|row| row.id));
                let (found, expected, last) = (found.map(ids), ids(expected), audit.last);
                fail!(
                    Indexes,
                    "after index {last}, {order:?} has the rows {found:?} instead of {expected:?}"
                );
            }
            audit.ready.push(order);
        }
        Ok(audit)
    }

    fn of_rows(view: &View, release: u32) -> Result<Self, Violation> {
        let last = view.get(v2::LAST, &0).map_err(unreadable)?.unwrap_or(0);
        let rows = shortened(view.all(v2::ITEMS)).map_err(unreadable)?;
        let expected = model::with_group(view.group(), |group| group.history.get(&last).cloned());
        if expected.is_none() && last > 0 {
            fail!(Rows, "the tables have a write of index {last}, which is no accepted command");
        }
        let expected = expected.unwrap_or_default();
        if !rows.iter().map(|row| (&row.id, &row.item)).eq(&expected) {
            fail!(Rows, "after index {last}, the rows are {rows:?} instead of {expected:?}");
        }

        let has_all_labels = release > 0 && view.is_ready(v2::LABELS).map_err(unreadable)?;
        let is_wrong = |row: &&ShortRow| match row.label {
            Some(label) => label != label_of(row.id, &row.item),
            None => has_all_labels,
        };
        if let Some(row) = rows.iter().find(is_wrong) {
            fail!(Rows, "after index {last}, {row:?} does not have the label of the rewrite");
        }
        Ok(Self { last, rows, ready: Vec::new(), has_all_labels })
    }

    /// The model of an index: each row once for each of its keys.
    fn entries(&self, order: Order) -> Result<BTreeMap<Place, &ShortRow>, Violation> {
        let is_unique = matches!(order, Order::Id | Order::Serial | Order::Code);
        let mut entries = BTreeMap::new();
        for row in &self.rows {
            for key in order.keys(row) {
                let other = entries.insert((key, (!is_unique).then_some(row.id)), row);
                if let Some(other) = other.filter(|other| other.id != row.id) {
                    fail!(Indexes, "the unique index {order:?} is ready with {other:?} and {row:?}");
                }
            }
        }
        Ok(entries)
    }
}

impl Pager {
    pub(super) fn draw(rng: &mut SeededRng) -> Self {
        let order = rng.pick(&ORDERS).copied().unwrap_or(Order::Id);
        let start = rng.below(3) as u32;
        let end = if rng.chance(1, 2) { u32::MAX } else { start + rng.below(40) as u32 };
        let limit = if rng.chance(1, 6) { 40 } else { 1 + rng.below(12) as usize };
        Self { order, keys: start..end, is_backward: rng.chance(1, 2), limit, cursor: None }
    }

    /// Reads and checks the next page. Returns whether another one follows.
    pub(super) fn advance(&mut self, view: &View, release: u32) -> Result<bool, Violation> {
        if self.order.since() > release || !self.order.is_ready(view).map_err(unreadable)? {
            return Ok(false);
        }
        let audit = Audit::of_rows(view, release)?;
        let mut expected = Vec::from_iter(audit.entries(self.order)?);
        expected.retain(|(place, _)| self.keys.contains(&place.0) && self.is_ahead(*place));
        if self.is_backward {
            expected.reverse();
        }

        let cursor = self.cursor.as_ref().map(|end| end.cursor.parse()).transpose();
        let cursor = cursor.map_err(|error| Violation(Promise::Pages, format!("{self:?}: {error}")))?;
        let rows = self.order.range(view, self.keys.clone());
        let rows = if self.is_backward { rows.rev() } else { rows };
        let page = rows.page(cursor, self.limit).map_err(unreadable)?;
        let found = shortened(page.rows.into_iter().map(Ok)).map_err(unreadable)?;

        let text_bytes = found.iter().map(|row| row.item.text_bytes).sum::<usize>();
        let may_be_full = text_bytes + found.len() * ROW_OVERHEAD_BYTES >= PAGE_BYTES_MAX;
        let length = if may_be_full { found.len().min(self.limit) } else { self.limit };
        let has_more = expected.len() > length;
        expected.truncate(length);
        if !found.iter().eq(expected.iter().map(|(_, row)| *row)) || page.next.is_some() != has_more {
            fail!(Pages, "{self:?} gets {found:?} and {:?}, instead of {expected:?}", page.next);
        }

        if has_more && length < self.limit {
            model::count("pages ended by their size");
        }
        if self.cursor.is_some() {
            model::count("pages read from a cursor");
        }
        self.cursor = page.next.zip(expected.last()).map(|(cursor, (place, _))| PageEnd {
            cursor: cursor.to_string(),
            place: *place,
            was_backward: self.is_backward,
        });
        Ok(has_more)
    }

    /// A cursor lies between two entries. So a client that turns around gets the last entry again.
    fn is_ahead(&self, place: Place) -> bool {
        let Some(end) = &self.cursor else { return true };
        let is_after_cursor = if end.was_backward { place >= end.place } else { place > end.place };
        is_after_cursor != self.is_backward
    }
}

impl Order {
    /// The first release that declares it.
    fn since(self) -> u32 {
        match self {
            Self::Id | Self::Serial | Self::Tag => 0,
            Self::Code => 1,
            Self::Label => 2,
        }
    }

    fn keys(self, row: &ShortRow) -> Vec<u32> {
        match self {
            Self::Id => vec![row.id as u32],
            Self::Serial => Vec::from_iter(row.item.serial),
            Self::Tag => row.item.tags.clone(),
            Self::Code => row.item.codes.clone(),
            Self::Label => Vec::from_iter(row.label),
        }
    }

    fn is_ready(self, view: &View) -> Result<bool, Error> {
        match self {
            Self::Id => Ok(true),
            Self::Serial => view.is_ready(v2::BY_SERIAL),
            Self::Tag => view.is_ready(v2::BY_TAG),
            Self::Code => view.is_ready(v2::BY_CODE),
            Self::Label => view.is_ready(v2::BY_LABEL),
        }
    }

    fn range(self, view: &View, keys: Range<u32>) -> Rows<u64, Row> {
        match self {
            Self::Id => view.range(v2::ITEMS, u64::from(keys.start)..u64::from(keys.end)),
            Self::Serial => view.range(v2::BY_SERIAL, keys),
            Self::Tag => view.range(v2::BY_TAG, keys),
            Self::Code => view.range(v2::BY_CODE, keys),
            Self::Label => view.range(v2::BY_LABEL, keys),
        }
    }
}

/// Checks the next events of a subscription. Returns the index after which to continue, or `None` if the member has ended it.
pub(super) async fn next_events(
    group: GroupId,
    subscription: &mut Subscription<Event>,
    after: u64,
) -> Result<Option<u64>, Violation> {
    let next = subscription.next().await;
    let mut expected = model::with_group(group, |group| group.events.clone());
    expected.retain(|(index, _)| *index > after);
    match next {
        Ok(found) => {
            let position = subscription.position();
            expected.retain(|(index, _)| *index <= position);
            if found != expected {
                fail!(
                    Watches,
                    "from index {after} to {position}, the events are {found:?} instead of {expected:?}"
                );
            }
            model::with(|model| model.tally.add("events received", found.len() as u64));
            Ok(Some(position))
        }
        Err(FeedError::Missed { oldest, .. }) => {
            let kept = expected.iter().filter(|(index, _)| *index > oldest).count() as u64;
            if kept < EVENTS_KEPT {
                fail!(
                    Watches,
                    "a subscriber after index {after} misses events; only {kept} follow index {oldest}"
                );
            }
            model::count("subscribers behind the retention");
            Ok(None)
        }
        Err(FeedError::Stopped | FeedError::ReplicaEnded) => Ok(None),
        Err(error) => fail!(Watches, "a subscriber after index {after} fails: {error}"),
    }
}

fn shortened(rows: impl Iterator<Item = Result<(u64, Row), Error>>) -> Result<Vec<ShortRow>, Error> {
    let shorten = |(id, row): (u64, Row)| ShortRow {
        id,
        item: Item { text_bytes: row.text.len(), ..row.item },
        label: row.label,
    };
    rows.map(|row| row.map(shorten)).collect()
}

fn unreadable(error: Error) -> Violation {
    Violation(Promise::Rows, format!("a read fails: {error}"))
}
