//! The stored events of a state, from which a subscriber continues after a restart, or on a member that has received a snapshot.
//!
//! The events of one log entry are one row of [`Section::Events`]. Its name is the log index, big-endian. Its value is an [`EventHeader`] in
//! postcard, and the list of events in the encoding of `quorate-codec`. One row of [`Section::Schema`] has the [`EventLog`] in postcard. It
//! exists once the state [is marked](crate::upkeep::in_force::InForce::is_marked).
//!
//! No command can read events. So members need not keep the same ones, and do not compare them: each drops old events by the retention of
//! its own program, at the end of its own batches.

use std::io;
use std::time::Duration;

use quorate_node::Time;
use quorate_node::events::FeedError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::database::{Section, SlotRows, SlotView};
use crate::engine::invalid;

const LOG_NAME: &[u8] = b"events";

/// Old events are dropped once they exceed the retention by this part of it. Otherwise each batch would have to look for the oldest.
const SLACK_DIVISOR: u32 = 16;

/// Maximum rows that a batch drops beyond twice those that it adds. A shorter retention must not stall the state.
const DROPPED_ROWS_MAX: usize = 1024;

/// Size of the stored events at which a read ends, in bytes.
const READ_BYTES: usize = 64 * 1024;

/// Which events each member keeps for [subscribers](crate::Tables::feed). In a fleet, this holds for each group.
///
/// A member keeps at least these. It drops older events only when it stores new ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retention {
    /// The newest events up to this size, in bytes, as they are stored with the names of their fields.
    Bytes(u64),
    /// This number of the newest events.
    Count(u64),
    /// The events of this span of cluster time. It needs [`USES_TIME`](crate::TableMachine::USES_TIME).
    Time(Duration),
}

/// The totals of the stored events.
#[derive(Serialize, Deserialize)]
pub(crate) struct EventLog {
    /// The state has all events after this index.
    pub(crate) complete_after: u64,
    count: u64,
    bytes: u64,
    /// The time of the oldest event.
    oldest: Time,
}

/// The events of one log entry, as they are stored.
pub(crate) struct EventRow {
    pub(crate) index: u64,
    header: EventHeader,
    value: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct EventHeader {
    time: Time,
    count: u64,
}

impl EventLog {
    pub(crate) fn after(index: u64) -> Self {
        Self { complete_after: index, count: 0, bytes: 0, oldest: Time::default() }
    }

    pub(crate) fn read(rows: &SlotView) -> io::Result<Option<Self>> {
        let Some(bytes) = rows.get(Section::Schema, LOG_NAME)? else { return Ok(None) };
        postcard::from_bytes(&bytes).map(Some).map_err(|_| damaged())
    }

    pub(crate) fn write(&self, rows: &mut SlotView) -> io::Result<()> {
        rows.set(Section::Schema, LOG_NAME, Some(postcard::to_stdvec(self).map_err(io::Error::other)?))
    }

    /// Adds the events of a batch, and drops the old ones.
    pub(crate) fn append(rows: &mut SlotView, new: Vec<EventRow>, retention: Retention) -> io::Result<()> {
        let Some(now) = new.last().map(|row| row.header.time) else { return Ok(()) };
        let mut log = Self::read(rows)?.ok_or_else(damaged)?;
        let dropped_max = DROPPED_ROWS_MAX + 2 * new.len();
        for row in new {
            log.push(rows, row)?;
        }

        if log.exceeds(retention, now) {
            log.drop_oldest(rows, dropped_max, |log, row| match retention {
                Retention::Bytes(bytes) => log.bytes > bytes,
                Retention::Count(count) => log.count.saturating_sub(row.count) >= count,
                Retention::Time(span) => now.saturating_duration_since(row.time) > span,
            })?;
        }
        log.write(rows)
    }

    pub(crate) fn push(&mut self, rows: &mut SlotView, row: EventRow) -> io::Result<()> {
        if self.bytes == 0 {
            self.oldest = row.header.time;
        }
        self.count = self.count.saturating_add(row.header.count);
        self.bytes = self.bytes.saturating_add(row.value.len() as u64);
        rows.set(Section::Events, &row.index.to_be_bytes(), Some(row.value))
    }

    /// Drops some of the oldest events. Returns false if there were none.
    pub(crate) fn drop_some(&mut self, rows: &mut SlotView) -> io::Result<bool> {
        let before = self.complete_after;
        self.drop_oldest(rows, DROPPED_ROWS_MAX, |_, _| true)?;
        Ok(self.complete_after > before)
    }

    fn exceeds(&self, retention: Retention, now: Time) -> bool {
        let with_slack = |limit: u64| limit.saturating_add(limit / u64::from(SLACK_DIVISOR));
        match retention {
            Retention::Bytes(bytes) => self.bytes > with_slack(bytes),
            Retention::Count(count) => self.count > with_slack(count),
            Retention::Time(span) => {
                now.saturating_duration_since(self.oldest) > span.saturating_add(span / SLACK_DIVISOR)
            }
        }
    }

    fn drop_oldest(
        &mut self,
        rows: &mut SlotView,
        rows_max: usize,
        is_old: impl Fn(&Self, &EventHeader) -> bool,
    ) -> io::Result<()> {
        for stored in rows_after(rows, self.complete_after).take(rows_max) {
            let stored = stored?;
            let index = index_of(&stored.key)?;
            let (header, _) = split(&stored.value)?;
            self.oldest = header.time;
            if !is_old(self, &header) {
                break;
            }

            rows.set(Section::Events, &stored.key, None)?;
            self.complete_after = index;
            self.count = self.count.saturating_sub(header.count);
            self.bytes = self.bytes.saturating_sub(stored.value.len() as u64);
        }
        Ok(())
    }
}

impl EventRow {
    pub(crate) fn new(index: u64, time: Time, count: usize, encoded: &[u8]) -> Self {
        let header = EventHeader { time, count: count as u64 };
        let Ok(mut value) = postcard::to_stdvec(&header) else { unreachable!("postcard encodes numbers") };
        value.extend(encoded);
        Self { index, header, value }
    }

    /// A row of a snapshot.
    pub(crate) fn parse(name: &[u8], value: Vec<u8>) -> io::Result<Self> {
        Ok(Self { index: index_of(name)?, header: split(&value)?.0, value })
    }
}

/// The next events after an index and up to the index `last`, and the index up to which they are complete.
pub(crate) fn read<E: Serialize + DeserializeOwned>(
    rows: &SlotView,
    after: u64,
    last: u64,
) -> Result<(Vec<(u64, E)>, u64), FeedError> {
    let of_disk =
        |error: io::Error| FeedError::Unreadable { cause: format!("{error}; continue on another member") };
    let oldest = EventLog::read(rows).map_err(of_disk)?.map_or(u64::MAX, |log| log.complete_after);
    if after < oldest {
        return Err(FeedError::Missed { after, oldest });
    }

    let mut found = Vec::new();
    let mut bytes = 0;
    let mut reached = after;
    for stored in rows_after(rows, after) {
        let stored = stored.map_err(of_disk)?;
        let index = index_of(&stored.key).map_err(of_disk)?;
        if index > last {
            break;
        }
        if bytes >= READ_BYTES {
            return Ok((found, reached));
        }

        let (_, encoded) = split(&stored.value).map_err(of_disk)?;
        // A subscriber gets the fields that this program would have emitted. All paths lie within the empty one.
        match quorate_codec::decode_dropping::<Vec<E>>(encoded, &[""]) {
            Ok(events) => found.extend(events.into_iter().map(|event| (index, event))),
            Err(_) if !found.is_empty() => return Ok((found, reached)),
            Err(error) => {
                let cause = format!(
                    "those of index {index} have another type ({error}); use a program that reads them, or continue after that index"
                );
                return Err(FeedError::Unreadable { cause });
            }
        }
        bytes += stored.value.len();
        reached = index;
    }
    Ok((found, reached.max(last)))
}

pub(crate) fn rows_after(rows: &SlotView, index: u64) -> SlotRows {
    rows.range(Section::Events, &[&index.to_be_bytes()[..], &[0]].concat(), None)
}

fn index_of(name: &[u8]) -> io::Result<u64> {
    name.try_into().map(u64::from_be_bytes).map_err(|_| damaged())
}

fn split(value: &[u8]) -> io::Result<(EventHeader, &[u8])> {
    postcard::take_from_bytes(value).map_err(|_| damaged())
}

fn damaged() -> io::Error {
    invalid("the state is damaged: its stored events cannot be read")
}
