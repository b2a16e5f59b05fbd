//! Holds the records of idempotency keys in the order of their use, with an index by key.
//!
//! A node may keep millions of keys, so the records stay in their stored form, packed into chunks. A snapshot writes these chunks as
//! they are, and a state on disk has one row for each. Copies of a log share their memory.

use std::hash::Hasher as _;
use std::ops::{Add, Sub};
use std::sync::Arc;

use imbl::{OrdSet, Vector};
use serde::{Deserialize, Serialize};
use siphasher::sip128::{Hasher128 as _, SipHasher};

use super::envelope::KeyedRequest;
use crate::api::time::Time;
use crate::state::application::command::{ApplyReply, decode};

/// A chunk is full at this size, in bytes. Each transaction of a state on disk writes the last chunk again, so it should be small.
const CHUNK_BYTES: usize = 1000;

/// A chunk takes this many records nevertheless, so that they share its overhead. It stays within the size in bytes.
const CHUNK_KEYS_MIN: u64 = 12;
const CHUNK_BYTES_MAX: usize = 56 * 1024;

/// The memory of a chunk beside its records, and that of an entry of the index, in bytes. `tests/memory.rs` measures their sum.
const CHUNK_OVERHEAD_BYTES: u64 = 112;
const INDEX_BYTES: u64 = 24;

/// The `part` of a record whose name is a [`KeyId`]. No batch has that many commands.
const PART_OF_ID: u32 = u32::MAX;

/// The digest of a key: of its client, its part and its text. It is stored, so the function must never change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyId(pub(super) [u8; 16]);

/// The stored form of a key. Its [`ApplyReply`] follows it.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct KeyRecord<'a> {
    /// The time and the index of the entry that applied the request.
    pub(super) time: Time,
    pub(super) index: u64,
    pub(super) client: Option<u64>,
    /// The text of the key, or its [`KeyId`].
    name: &'a [u8],
    part: u32,
    /// The digest of the request.
    pub(super) requested: u64,
    needs_time: bool,
}

/// A number of keys, and their memory in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct KeyUsage {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
}

/// A record in its chunk.
#[derive(Clone, Copy)]
pub(super) struct StoredKey<'a> {
    pub(super) record: KeyRecord<'a>,
    /// The record and its reply.
    pub(super) encoded: &'a [u8],
    reply: &'a [u8],
    /// The sum of all records that were added before this one.
    before: KeyUsage,
    pub(super) usage: KeyUsage,
}

/// One or more records. Only the first chunk of a log may begin with records that are removed.
#[derive(Clone)]
pub(super) struct Chunk {
    before: KeyUsage,
    pub(super) bytes: Arc<Vec<u8>>,
}

#[derive(Clone, Default)]
pub(super) struct KeyLog {
    chunks: Vector<Chunk>,
    /// For each record, 32 bits of its id, and then the low 32 bits of its number in the order of use.
    index: OrdSet<u64>,
    /// The sums of all records that were ever added, and removed.
    added: KeyUsage,
    removed: KeyUsage,
}

impl KeyId {
    pub(super) fn of(request: &KeyedRequest<'_>) -> Self {
        Self::of_text(request.client, request.part, request.text.as_bytes())
    }

    fn of_text(client: Option<u64>, part: u32, text: &[u8]) -> Self {
        let mut hasher = SipHasher::new();
        hasher.write(&[u8::from(client.is_some())]);
        hasher.write(&client.unwrap_or(0).to_le_bytes());
        hasher.write(&part.to_le_bytes());
        hasher.write(text);
        Self(hasher.finish128().as_u128().to_le_bytes())
    }

    fn index_entry(self, number: u32) -> u64 {
        let prefix = u128::from_le_bytes(self.0) as u32;
        u64::from(prefix) << 32 | u64::from(number)
    }
}

impl<'a> KeyRecord<'a> {
    /// The record of a request. It has the text of the key only if `id` is `None`.
    pub(super) fn new(time: Time, index: u64, request: &KeyedRequest<'a>, id: Option<&'a KeyId>) -> Self {
        let (name, part) = match id {
            Some(id) => (&id.0[..], PART_OF_ID),
            None => (request.text.as_bytes(), request.part),
        };
        let KeyedRequest { client, digest: requested, needs_time, .. } = *request;
        Self { time, index, client, name, part, requested, needs_time }
    }

    fn id(&self) -> KeyId {
        match self.name.try_into() {
            Ok(id) if self.part == PART_OF_ID => KeyId(id),
            _ => KeyId::of_text(self.client, self.part, self.name),
        }
    }
}

impl<'a> StoredKey<'a> {
    /// Splits off the first record of `bytes`.
    fn split(bytes: &'a [u8], before: KeyUsage, begins_chunk: bool) -> postcard::Result<(Self, &'a [u8])> {
        let (record, after_record) = postcard::take_from_bytes(bytes)?;
        // Each reply of an applied command is a variant with bytes or a text. This skips it without an allocation.
        let (_, rest): ((u8, &[u8]), _) = postcard::take_from_bytes(after_record)?;
        let (encoded, _) = bytes.split_at(bytes.len() - rest.len());
        let (reply, _) = after_record.split_at(after_record.len() - rest.len());

        let overhead = INDEX_BYTES + if begins_chunk { CHUNK_OVERHEAD_BYTES } else { 0 };
        let usage = KeyUsage { keys: 1, bytes: encoded.len() as u64 + overhead };
        Ok((Self { record, encoded, reply, before, usage }, rest))
    }

    pub(super) fn reply(&self) -> ApplyReply {
        let Ok(reply) = decode(self.reply) else { unreachable!("`KeyLog::push` has decoded the reply") };
        reply
    }

    fn index_entry(&self) -> u64 {
        self.record.id().index_entry(self.before.keys as u32)
    }
}

impl Chunk {
    pub(super) fn keys(&self) -> impl Iterator<Item = StoredKey<'_>> {
        let mut rest = &self.bytes[..];
        let mut before = self.before;
        std::iter::from_fn(move || {
            let (key, after) = StoredKey::split(rest, before, before == self.before).ok()?;
            rest = after;
            before = before + key.usage;
            Some(key)
        })
    }

    /// The log index of the first record, which identifies the chunk.
    pub(super) fn first_index(&self) -> u64 {
        self.keys().next().map_or(0, |first| first.record.index)
    }
}

impl KeyLog {
    /// Whether the last chunk has space for a record of this size.
    pub(super) fn last_chunk_takes(&self, bytes: usize) -> bool {
        self.chunks.back().is_some_and(|last| {
            let has_few_keys = (self.added - last.before).keys < CHUNK_KEYS_MIN;
            last.bytes.len() + bytes <= if has_few_keys { CHUNK_BYTES_MAX } else { CHUNK_BYTES }
        })
    }

    /// Adds the first record of `bytes`, to a new chunk or to the last one. Returns it, and the bytes after it.
    pub(super) fn push<'a>(
        &mut self,
        bytes: &'a [u8],
        begins_chunk: bool,
    ) -> Result<(StoredKey<'a>, &'a [u8]), String> {
        let (key, rest) =
            StoredKey::split(bytes, self.added, begins_chunk).map_err(|error| error.to_string())?;
        decode::<ApplyReply>(key.reply)?;

        if begins_chunk {
            self.chunks.push_back(Chunk { before: self.added, bytes: Arc::default() });
        }
        let Some(last) = self.chunks.back_mut() else { unreachable!("the first record begins a chunk") };
        let chunk = Arc::make_mut(&mut last.bytes);
        // `extend` alone would double the memory of the chunk.
        chunk.reserve_exact(key.encoded.len());
        chunk.extend_from_slice(key.encoded);

        self.index.insert(key.index_entry());
        self.added = self.added + key.usage;
        Ok((key, rest))
    }

    /// Removes the oldest record if it passes `test`. Returns its client and its usage.
    pub(super) fn pop_if(
        &mut self,
        test: impl Fn(&KeyRecord<'_>) -> bool,
    ) -> Option<(Option<u64>, KeyUsage)> {
        let oldest = self.oldest().filter(|oldest| test(&oldest.record))?;
        let entry = oldest.index_entry();
        let client = oldest.record.client;
        let usage = oldest.usage;
        self.index.remove(&entry);
        self.removed = self.removed + usage;

        let first_chunk_end = self.chunks.get(1).map_or(self.added, |second| second.before);
        if self.removed == first_chunk_end {
            self.chunks.pop_front();
        }
        Some((client, usage))
    }

    /// The newest record of a key.
    pub(super) fn find(&self, id: KeyId, client: Option<u64>) -> Option<StoredKey<'_>> {
        let entries = self.index.range(id.index_entry(0)..=id.index_entry(u32::MAX));
        let candidates = entries.filter_map(|entry| {
            let first = self.removed.keys;
            let number = first + u64::from((*entry as u32).wrapping_sub(first as u32));
            self.after(|key| key.before.keys < number).next()
        });
        let matching = candidates.filter(|key| key.record.client == client && key.record.id() == id);
        matching.max_by_key(|key| key.before.keys)
    }

    pub(super) fn oldest(&self) -> Option<StoredKey<'_>> {
        self.keys().next()
    }

    pub(super) fn newest(&self) -> Option<StoredKey<'_>> {
        self.chunks.back()?.keys().last()
    }

    /// The oldest record that is not older than `time`.
    pub(super) fn first_since(&self, time: Time) -> Option<StoredKey<'_>> {
        self.after(|key| key.record.time < time).next()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = StoredKey<'_>> {
        self.keys_from_chunk(0)
    }

    pub(super) fn usage(&self) -> KeyUsage {
        self.added - self.removed
    }

    pub(super) fn usage_since(&self, time: Time) -> KeyUsage {
        self.first_since(time).map(|first| self.added - first.before).unwrap_or_default()
    }

    pub(super) fn chunks(&self) -> &Vector<Chunk> {
        &self.chunks
    }

    /// The number of removed records at the beginning of the first chunk.
    pub(super) fn removed_in_first_chunk(&self) -> u64 {
        self.chunks.front().map_or(0, |first| self.removed.keys - first.before.keys)
    }

    /// The records after all those that pass `is_earlier`, which must come first.
    fn after(&self, is_earlier: impl Fn(&StoredKey<'_>) -> bool) -> impl Iterator<Item = StoredKey<'_>> {
        let order = |chunk: &Chunk| match chunk.keys().next() {
            Some(first) if is_earlier(&first) => std::cmp::Ordering::Less,
            _ => std::cmp::Ordering::Greater,
        };
        let (Ok(later_chunk) | Err(later_chunk)) = self.chunks.binary_search_by(order);
        self.keys_from_chunk(later_chunk.saturating_sub(1)).skip_while(move |key| is_earlier(key))
    }

    fn keys_from_chunk(&self, first: usize) -> impl Iterator<Item = StoredKey<'_>> {
        let chunks = (first..).map_while(|number| self.chunks.get(number));
        chunks.flat_map(Chunk::keys).skip_while(|key| key.before.keys < self.removed.keys)
    }
}

impl Add for KeyUsage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { keys: self.keys + other.keys, bytes: self.bytes + other.bytes }
    }
}

/// Saturates at zero.
impl Sub for KeyUsage {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { keys: self.keys.saturating_sub(other.keys), bytes: self.bytes.saturating_sub(other.bytes) }
    }
}
