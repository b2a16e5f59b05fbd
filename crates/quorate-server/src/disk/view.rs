//! The data of one moment: the recent changes, and below them the files.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, iter};

use imbl::OrdMap;
use quorate_tables::engine::gaps::{GapKey as _, Gaps, KeySpan, SpanEnd};

use crate::disk::tables::{Row, RowChanges, StateSummary, StoredPairs};
use crate::machine::TooLarge;
use crate::watch::Change;

/// Time to find the next key from which a gap is noted. It takes several hundred deleted keys, and far longer than a seek.
pub(super) const STEP_SLOW: Duration = Duration::from_micros(200);

/// The data of one moment.
#[derive(Clone)]
pub(super) struct DiskView {
    pub(super) stored: Arc<StoredPairs>,
    pub(super) writing: Arc<RowChanges>,
    pub(super) waiting: OrdMap<Arc<str>, Change>,
    pub(super) gaps: Gaps<str>,
    pub(super) summary: StateSummary,
    /// Number of batches that it shows.
    pub(super) added: u64,
}

/// A pair of a view, or a key that was deleted.
pub(super) enum ViewPair<'a> {
    Stored(Row),
    Recent(&'a Change),
}

impl DiskView {
    /// Passes the revision and the value of a key to `look`, if the key exists.
    pub(super) fn look<T>(&self, key: &str, look: impl FnOnce(Option<(u64, &[u8])>) -> T) -> io::Result<T> {
        match self.change(key) {
            Some(change) => Ok(look(change.current())),
            None => self.stored.look(key, look),
        }
    }

    /// As [`StoredPairs::look_within`].
    pub(super) fn look_within<T>(
        &self,
        key: &str,
        bytes_max: usize,
        look: impl FnOnce((u64, &[u8])) -> T,
    ) -> io::Result<Option<Result<T, TooLarge>>> {
        match self.change(key).map(Change::current) {
            Some(Some((_, value))) if value.len() > bytes_max => Ok(Some(Err(TooLarge))),
            Some(current) => Ok(current.map(look).map(Ok)),
            None => self.stored.look_within(key, bytes_max, look),
        }
    }

    /// The pairs in a span, in order.
    pub(super) fn pairs<'a>(
        &'a self,
        span: &KeySpan<str>,
    ) -> impl Iterator<Item = io::Result<ViewPair<'a>>> + use<'a> {
        let stored = self.stored.between(&span.first, span.end.key().map(|end| end.as_bytes()));
        let stored = stored.map(|row| row.map(ViewPair::Stored));
        merged(changes(&self.waiting, &self.writing, span), stored).filter(exists)
    }

    /// As [`pairs`](Self::pairs), but skips the gaps. Passes a new gap to `note` where finding the next pair took `slow` or longer.
    pub(super) fn walk<'a>(
        &'a self,
        span: KeySpan<str>,
        slow: Duration,
        mut note: impl FnMut(KeySpan<str>) + 'a,
    ) -> impl Iterator<Item = io::Result<ViewPair<'a>>> {
        let (mut rest, mut open, mut last) = (Some(span), None, None::<Vec<u8>>);
        iter::from_fn(move || {
            loop {
                let begun = Instant::now();
                if open.is_none() {
                    let (part, later) = self.gaps.split(rest.take()?)?;
                    (open, rest, last) = (Some((self.pairs(&part), part)), later, None);
                }
                let (pairs, part) = open.as_mut()?;
                let pair = match pairs.next().transpose() {
                    Ok(pair) => pair,
                    Err(error) => {
                        (open, rest) = (None, None);
                        return Some(Err(error));
                    }
                };
                if begun.elapsed() >= slow {
                    between(part, last.as_deref(), pair.as_ref()).into_iter().for_each(&mut note);
                }
                let Some(pair) = pair else {
                    open = None;
                    continue;
                };
                pair.key().clone_into(last.get_or_insert_default());
                return Some(Ok(pair));
            }
        })
    }

    fn change(&self, key: &str) -> Option<&Change> {
        self.waiting.get(key).or_else(|| self.writing.pairs.get(key))
    }
}

/// The part of a span between two of its pairs, if there is space for a key.
fn between(span: &KeySpan<str>, last: Option<&[u8]>, next: Option<&ViewPair<'_>>) -> Option<KeySpan<str>> {
    let first = match last {
        Some(last) => str::from_utf8(last).ok()?.after(),
        None => span.first.clone(),
    };
    let end = match next {
        Some(next) => SpanEnd::Before(str::from_utf8(next.key()).ok()?.into()),
        None => span.end.clone(),
    };
    end.is_after(&first).then_some(KeySpan { first, end })
}

/// The newest recent change of each key in a span, in order.
pub(super) fn changes<'a>(
    waiting: &'a OrdMap<Arc<str>, Change>,
    writing: &'a RowChanges,
    span: &KeySpan<str>,
) -> impl Iterator<Item = io::Result<ViewPair<'a>>> + use<'a> {
    let [newer, older] = [waiting, &writing.pairs].map(|changes| {
        changes.range::<_, str>(span.bounds()).map(|(_, change)| Ok(ViewPair::Recent(change)))
    });
    merged(newer, older)
}

/// Whether this is not a deleted key.
pub(super) fn exists(pair: &io::Result<ViewPair<'_>>) -> bool {
    !matches!(pair, Ok(ViewPair::Recent(Change { value: None, .. })))
}

/// Merges pairs in order. Of a key in both, only the newer one stays.
fn merged<'a>(
    newer: impl Iterator<Item = io::Result<ViewPair<'a>>>,
    older: impl Iterator<Item = io::Result<ViewPair<'a>>>,
) -> impl Iterator<Item = io::Result<ViewPair<'a>>> {
    let (mut newer, mut older) = (newer.peekable(), older.peekable());
    iter::from_fn(move || {
        let order = match (newer.peek(), older.peek()) {
            (Some(Ok(newer)), Some(Ok(older))) => newer.key().cmp(older.key()),
            (Some(_), None) => Ordering::Less,
            // Also for an error of the files.
            _ => Ordering::Greater,
        };
        if order.is_eq() {
            older.next();
        }
        if order.is_le() { newer.next() } else { older.next() }
    })
}

impl ViewPair<'_> {
    fn key(&self) -> &[u8] {
        match self {
            Self::Stored(row) => row.key(),
            Self::Recent(change) => change.key.as_bytes(),
        }
    }

    /// The key, the revision and the value.
    pub(super) fn parts(&self) -> io::Result<(&str, u64, &[u8])> {
        match self {
            Self::Stored(row) => row.pair(),
            Self::Recent(change) => {
                Ok((&change.key, change.revision, change.value.as_deref().unwrap_or_default()))
            }
        }
    }
}
