//! The rows of a view in order, from both ends. Walks each long series of tombstones only once, and then [skips](crate::engine::gaps) it.

use std::ops::{Bound, Range};
use std::{io, iter};

use super::buffer::{Changes, Key, SlotSnapshot};
use super::directory::{self, NUMBER_BYTES};
use super::view::bound;
use super::{Section, SlotView};
use crate::engine::gaps::{GapKey as _, KeySpan, SpanEnd};
use crate::engine::{Direction, Names, Row, Slice};

/// Number of tombstones in series from which a gap is noted. Skipping a gap costs a seek in each layer.
const GAP_TOMBSTONES_MIN: usize = 16;

/// A key, and its value unless it is deleted.
type Entry = (Key, Option<Slice>);

/// Rows with the names that were given to [`SlotView::set`]. There are none after an error.
pub(crate) struct SlotRows {
    /// The keys that neither end has passed.
    rest: Range<Key>,
    front: Option<Cursor>,
    back: Option<Cursor>,
    /// Number of tombstones that were walked.
    pub(super) tombstones: usize,
    /// Dropped after the cursors, since it keeps the database open.
    view: SlotView,
}

/// Merges all layers in one direction, up to the next gap.
struct Cursor {
    keys: Range<Key>,
    /// The newest first.
    layers: Vec<iter::Peekable<Box<dyn Iterator<Item = io::Result<Entry>> + Send>>>,
}

impl SlotRows {
    pub(super) fn new(view: SlotView, keys: Range<Key>) -> Self {
        Self { rest: keys, front: None, back: None, tombstones: 0, view }
    }

    /// The view as it was when the range was opened.
    pub(crate) fn view(&self) -> &SlotView {
        &self.view
    }

    /// Leaves out the rows before this name, or backwards those from it on.
    pub(crate) fn skip_to(&mut self, section: Section, name: &[u8], direction: Direction) {
        let key = bound(section, name);
        match direction {
            Direction::Forward => self.rest.start = key.max(self.rest.start.clone()),
            Direction::Backward => self.rest.end = key.min(self.rest.end.clone()),
        }
        self.front = None;
        self.back = None;
    }

    fn step(&mut self, direction: Direction) -> Option<io::Result<Row>> {
        let row = self.next_row(direction).map_err(|error| self.view.note(error));
        if row.is_err() {
            self.rest.start = self.rest.end.clone();
        }
        row.transpose()
    }

    fn next_row(&mut self, direction: Direction) -> io::Result<Option<Row>> {
        let before = self.rest.clone();
        let tombstones_before = self.tombstones;
        let found = self.skip_tombstones(direction)?;

        if let Some(snapshot) = self.view.snapshot() {
            snapshot.buffer.record.health.check(|| match (&found, direction) {
                (None, _) => names(snapshot, &before),
                (Some((key, _)), Direction::Forward) => names(snapshot, &(before.start.clone()..key.after())),
                (Some((key, _)), Direction::Backward) => names(snapshot, &(key.clone()..before.end.clone())),
            })?;
        }
        if self.tombstones - tombstones_before >= GAP_TOMBSTONES_MIN {
            self.note_gap(match (&found, direction) {
                (None, _) => before,
                (Some((key, _)), Direction::Forward) => before.start..key.clone(),
                (Some((key, _)), Direction::Backward) => key.after()..before.end,
            });
        }

        let Some((key, value)) = found else {
            self.rest.start = self.rest.end.clone();
            return Ok(None);
        };
        let name = key.get(1..).unwrap_or_default().into();
        match direction {
            Direction::Forward => self.rest.start = key.after(),
            Direction::Backward => self.rest.end = key,
        }
        Ok(Some(Row { key: name, value }))
    }

    /// Finds the next key that exists.
    fn skip_tombstones(&mut self, direction: Direction) -> io::Result<Option<(Key, Slice)>> {
        let open = match direction {
            Direction::Forward => &mut self.front,
            Direction::Backward => &mut self.back,
        };
        while !self.rest.is_empty() {
            if open.is_none() {
                *open = Cursor::open(&self.view, self.rest.clone(), direction);
            }
            let Some(cursor) = open else { break };
            match cursor.next(direction)? {
                // The other end has passed it.
                Some((key, _)) if !self.rest.contains(&key) => break,
                Some((key, Some(value))) => return Ok(Some((key, value))),
                Some((_, None)) => self.tombstones += 1,
                None => {
                    match direction {
                        Direction::Forward => self.rest.start = cursor.keys.end.clone(),
                        Direction::Backward => self.rest.end = cursor.keys.start.clone(),
                    }
                    *open = None;
                }
            }
        }
        Ok(None)
    }

    fn note_gap(&self, keys: Range<Key>) {
        let mut gaps = self.view.gaps.lock();
        gaps.add(KeySpan { first: keys.start, end: SpanEnd::Before(keys.end) });
        if let Some(snapshot) = self.view.snapshot() {
            gaps.truncate(snapshot.gaps_max);
        }
    }
}

impl Iterator for SlotRows {
    type Item = io::Result<Row>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step(Direction::Forward)
    }
}

impl DoubleEndedIterator for SlotRows {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.step(Direction::Backward)
    }
}

impl Cursor {
    /// Returns `None` if all these keys are in gaps.
    fn open(view: &SlotView, keys: Range<Key>, direction: Direction) -> Option<Self> {
        let keys = view.gaps.lock().next_part(keys, direction)?;
        let mut layers = Vec::<Box<dyn Iterator<Item = _> + Send>>::new();
        for changes in view.changes().filter(|changes| !changes.rows.is_empty()) {
            layers.push(Box::new(walk(changes.clone(), keys.clone(), direction).map(Ok)));
        }
        if let Some(snapshot) = view.snapshot() {
            let entry =
                |(name, value): (Slice, _)| (name.get(NUMBER_BYTES..).unwrap_or_default().into(), value);
            for layer in snapshot.layers.open(&names(snapshot, &keys), direction) {
                layers.push(Box::new(layer.map(move |row| row.map(entry))));
            }
        }
        Some(Self { keys, layers: layers.into_iter().map(Iterator::peekable).collect() })
    }

    fn next(&mut self, direction: Direction) -> io::Result<Option<Entry>> {
        for layer in &mut self.layers {
            layer.next_if(Result::is_err).transpose()?;
        }
        let heads = self.layers.iter_mut().filter_map(|layer| layer.peek()?.as_ref().ok());
        // Of equal keys, this takes the first, which is the newest.
        let nearest = heads.min_by(|(one, _), (other, _)| match direction {
            Direction::Forward => one.cmp(other),
            Direction::Backward => other.cmp(one),
        });
        let Some((key, value)) = nearest.cloned() else { return Ok(None) };
        for layer in &mut self.layers {
            layer.next_if(|head| head.as_ref().is_ok_and(|(head, _)| *head == key));
        }
        Ok(Some((key, value)))
    }
}

/// The changes of some keys. It searches for each, because the iterator of the map would borrow the map.
fn walk(changes: Changes, keys: Range<Key>, direction: Direction) -> impl Iterator<Item = Entry> {
    let mut start = Bound::Included(keys.start);
    let mut end = Bound::Excluded(keys.end);
    iter::from_fn(move || {
        let (key, value) =
            direction.next(&mut changes.rows.range::<_, Key>((start.as_ref(), end.as_ref())))?;
        let entry = (key.clone(), value.clone());
        match direction {
            Direction::Forward => start = Bound::Excluded(key.clone()),
            Direction::Backward => end = Bound::Excluded(key.clone()),
        }
        Some(entry)
    })
}

fn names(snapshot: &SlotSnapshot, keys: &Range<Key>) -> Names {
    let number = snapshot.buffer.record.number;
    directory::name(number, &keys.start)..directory::name(number, &keys.end)
}
