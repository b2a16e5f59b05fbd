//! The three stored forms of a table of keys: a value in postcard, a stream after the header of a snapshot, and rows of Raft metadata.
//!
//! Until a table has a retention, the value and the rows have the bytes that release 0.1.5 reads.

use std::io::{self, Read, Write};
use std::{fmt, mem};

use serde::de::{Error as _, SeqAccess, Visitor};
use serde::ser::SerializeTuple as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::envelope::KeyRetention;
use super::key_log::{Chunk, KeyRecord};
use super::{IdempotencyTable, UsedTable};
use crate::state::application::command::{ApplyReply, decode, decode_first, encode, invalid};
use crate::state::application::disk_state_machine::RaftMetadataChanges;

/// The first byte of the table's rows in the Raft metadata. An earlier version would take their keys for damage. They sort last, so it
/// first reads an ordinary row, and reports its newer format. The row with only this byte is the head; each other one is a chunk.
pub(crate) const ROW_PREFIX: u8 = 0xff;

/// Precedes the retention of a value, in the place of the number of its records. Release 0.1.5 fails at that number. It must: it
/// would not recognize the digests of keys, and apply their retries again.
const HAS_RETENTION: u64 = u64::MAX;

/// Size from which a frame of the stream is written, in bytes.
const FRAME_BYTES: usize = 64 * 1024;

impl IdempotencyTable {
    /// Writes the records of a table that is used, as frames with a length in 32 bits. An empty frame ends them.
    pub(crate) fn write_records(&self, out: &mut dyn Write) -> io::Result<()> {
        let Some(table) = &self.0 else { return Ok(()) };
        let mut frame = Vec::new();
        for key in table.log.keys() {
            if frame.len() >= FRAME_BYTES {
                write_frame(out, &mem::take(&mut frame))?;
            }
            frame.extend_from_slice(key.encoded);
        }
        if !frame.is_empty() {
            write_frame(out, &frame)?;
        }
        write_frame(out, &[])
    }

    /// Adds the records that [`write_records`](Self::write_records) has written, to the same table without records.
    pub(crate) fn read_records(&mut self, input: &mut dyn Read) -> io::Result<()> {
        if !self.is_used() {
            return Ok(());
        }
        let table = self.used();
        read_frames(input, |mut frame| {
            while !frame.is_empty() {
                let ((record, reply), rest): ((KeyRecord<'_>, ApplyReply), _) =
                    postcard::take_from_bytes(frame).map_err(|error| error.to_string())?;
                table.insert(&record, &reply)?;
                frame = rest;
            }
            Ok(())
        })
    }

    /// Adds the changes that turn the rows of `stored`, an earlier copy of this table, into its own.
    pub(crate) fn write_rows(&self, stored: &Self, changes: &mut RaftMetadataChanges) -> Result<(), String> {
        if self.is_same_copy(stored) {
            return Ok(());
        }
        // A group drops its table when all keys have expired.
        let head = self.0.as_deref().map(UsedTable::head_row).transpose()?;
        changes.push((vec![ROW_PREFIX], head));

        let first_kept = self.chunks().next().map(Chunk::first_index);
        let removed =
            stored.chunks().take_while(|old| first_kept.is_none_or(|kept| old.first_index() < kept));
        changes.extend(removed.map(|chunk| (row_key(chunk), None)));

        // The last chunk that was stored may have grown.
        let last_stored = stored.chunks().next_back();
        let is_changed = |chunk: &&Chunk| {
            last_stored
                .is_none_or(|last| chunk.first_index() >= last.first_index() && chunk.bytes != last.bytes)
        };
        let changed = Vec::from_iter(self.chunks().rev().take_while(is_changed));
        changes.extend(changed.into_iter().rev().map(|chunk| (row_key(chunk), Some(chunk.bytes.to_vec()))));
        Ok(())
    }

    /// Reads the rows of a table, sorted by their keys.
    pub(crate) fn read_rows(rows: Vec<(Vec<u8>, Vec<u8>)>) -> io::Result<Self> {
        let mut rows = rows.into_iter();
        let Some((_, head)) = rows.next() else { return Ok(Self::default()) };
        let lost = || invalid("the Raft metadata has lost idempotency keys");
        let (count, rest): (u64, _) = decode_first(&head).map_err(|_| lost())?;
        let (retention, removed) = match rest {
            [] => (None, 0),
            _ => decode::<(KeyRetention, u64)>(rest)
                .map(|(it, removed)| (Some(it), removed))
                .map_err(|_| lost())?,
        };

        let mut table = UsedTable { retention, ..UsedTable::default() };
        for (_, row) in rows {
            let mut rest = table.push(&row, true).map_err(unreadable)?;
            while !rest.is_empty() {
                rest = table.push(rest, false).map_err(unreadable)?;
            }
        }
        if table.log.usage().keys.checked_sub(removed) != Some(count) {
            return Err(lost());
        }
        table.remove_oldest(removed, |_| true);
        Ok(table.into())
    }

    fn chunks(&self) -> impl DoubleEndedIterator<Item = &Chunk> {
        self.0.iter().flat_map(|table| table.log.chunks())
    }
}

impl UsedTable {
    /// The number of records. With a retention, that and the number of removed records in the first chunk follow.
    fn head_row(&self) -> Result<Vec<u8>, String> {
        let count = self.log.usage().keys;
        let row = match self.retention {
            Some(retention) => encode(&(count, retention, self.log.removed_in_first_chunk()))?,
            None => encode(&count)?,
        };
        Ok(row.into())
    }
}

fn row_key(chunk: &Chunk) -> Vec<u8> {
    [&[ROW_PREFIX][..], &chunk.first_index().to_be_bytes()].concat()
}

fn write_frame(out: &mut dyn Write, frame: &[u8]) -> io::Result<()> {
    let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
    out.write_all(&length.to_le_bytes())?;
    out.write_all(frame)
}

fn read_frames(input: &mut dyn Read, mut read: impl FnMut(&[u8]) -> Result<(), String>) -> io::Result<()> {
    let mut frame = Vec::new();
    loop {
        let mut length = [0; 4];
        input.read_exact(&mut length)?;
        let length = u64::from(u32::from_le_bytes(length));
        if length == 0 {
            return Ok(());
        }

        // Do not allocate the claimed length up front: it may be wrong.
        frame.clear();
        if (input.take(length).read_to_end(&mut frame)? as u64) < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        read(&frame).map_err(unreadable)?;
    }
}

fn unreadable(cause: String) -> io::Error {
    invalid(format!("an idempotency key cannot be read: {cause}"))
}

/// Only for postcard, in which a tuple has no length: the retention if there is one, the number of records, and each with its reply.
impl Serialize for IdempotencyTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut items = serializer.serialize_tuple(usize::MAX)?;
        if let Some(retention) = self.0.as_ref().and_then(|table| table.retention) {
            items.serialize_element(&(HAS_RETENTION, retention))?;
        }
        items.serialize_element(&self.usage().keys)?;
        self.keys().try_for_each(|key| items.serialize_element(&(key.record, key.reply())))?;
        items.end()
    }
}

impl<'de> Deserialize<'de> for IdempotencyTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(usize::MAX, TableVisitor)
    }
}

struct TableVisitor;

impl<'de> Visitor<'de> for TableVisitor {
    type Value = IdempotencyTable;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table of idempotency keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        fn next<'de, A: SeqAccess<'de>, T: Deserialize<'de>>(items: &mut A) -> Result<T, A::Error> {
            items.next_element()?.ok_or_else(|| A::Error::custom("the table is cut short"))
        }

        let mut table = UsedTable::default();
        let mut count: u64 = next(&mut items)?;
        if count == HAS_RETENTION {
            table.retention = Some(next(&mut items)?);
            count = next(&mut items)?;
        }
        for _ in 0..count {
            let (record, reply): (KeyRecord<'de>, ApplyReply) = next(&mut items)?;
            table.insert(&record, &reply).map_err(A::Error::custom)?;
        }
        Ok(table.into())
    }
}
