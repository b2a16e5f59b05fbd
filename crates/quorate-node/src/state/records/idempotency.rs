//! The replicated table of idempotency keys and their responses.
//!
//! A command with a key also has the request id of the node that proposed it. The session table absorbs the retries of that node, and
//! this table those of the client. The session table cannot hold the keys too: it evicts its oldest entries at any time, which is safe only
//! because the log index in a request id reveals a request that may have been evicted. An evicted key would look new, and its retry would
//! be applied again. So this table keeps each key for a fixed cluster time, and refuses new ones while it is full, or their client has
//! used its share.
//!
//! The table is part of the applied position, so a restore or a recovery keeps it. Its copies share their memory.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::api::alarm::LimitUsage;
use crate::api::idempotency_key::{IdempotencyKey, KEPT_BYTES_MAX, KEYS_MAX, RETENTION};
use crate::api::time::Time;
use crate::state::application::command::{
    ApplyReply, ENVELOPE_KEYED, ENVELOPE_KEYED_NEXT, Encoding, LogCommand, STAMP_BYTES, SessionReply, decode,
    decode_first, encode, invalid,
};
use crate::state::application::disk_state_machine::RaftMetadataChanges;
use crate::state::application::erased::ApplyPoint;
use crate::state::application::fingerprint::{keyed_digest, mix};
use crate::state::application::state_machine::StateMachine;
use crate::state::records::shared_map::SharedMap;

/// Maximum number of expired keys that a new one removes, so that the first one after a pause does not stall the others. Like the
/// limits, it must be the same in all versions.
const REMOVALS_MAX: usize = 256;

/// The memory that a key takes beside its text and its response, in bytes.
const KEY_OVERHEAD_BYTES: usize = 400;

/// One client can hold this many times what is still free: alone, three quarters of a limit.
const SHARE_FACTOR: usize = 3;

/// The bits of a digest that cover all fields in every cluster version.
const EXACT_HALF: u64 = 0xffff_ffff;

/// The first byte of the table's rows in the Raft metadata. An earlier version would take their keys for damage. They sort last, so it
/// first reads an ordinary row, and reports its newer format. The row with only this byte holds the number of the others.
pub(crate) const ROW_PREFIX: u8 = 0xff;

/// The keys that are kept. `None` until the first is used.
#[derive(Clone, Default)]
pub(crate) struct IdempotencyTable(Option<Arc<KeyIndexes>>);

#[derive(Clone, Default)]
struct KeyIndexes {
    by_key: SharedMap<IdempotencyKey, Arc<KeyRecord>>,
    /// In log order, each with the value of `added` before it.
    by_age: SharedMap<(Time, u64), (Arc<KeyRecord>, KeyUsage)>,
    /// By authenticated client, such as the id of an access token. This is not the client of a request id.
    by_client: SharedMap<u64, KeyUsage>,
    /// The sum of all records that were ever inserted.
    added: KeyUsage,
}

/// What the envelope of a command says about its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyedRequest {
    pub(crate) key: IdempotencyKey,
    /// Digest of what the client requested. The proposer computes it, so that members with different programs store the same.
    pub(crate) digest: u64,
    /// Whether the application needs the time for this command. Otherwise its timestamp only serves to expire keys.
    pub(crate) needs_time: bool,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct KeyRecord {
    /// The time and the index of the entry that applied the request.
    applied: (Time, u64),
    request: KeyedRequest,
    reply: ApplyReply,
}

/// Sums may wrap around: only their differences are used.
#[derive(Clone, Copy, Default)]
struct KeyUsage {
    keys: usize,
    bytes: usize,
}

impl IdempotencyTable {
    /// Whether a command with a key was ever applied.
    pub(crate) fn is_used(&self) -> bool {
        self.0.is_some()
    }

    /// The table of a log-only member, which holds no responses, and knows only whether keys are used.
    pub(crate) fn log_only(is_used: bool) -> Self {
        Self(is_used.then(Arc::default))
    }

    /// The responses in postcard.
    pub(crate) fn responses_by_position(&self) -> impl Iterator<Item = &[u8]> {
        self.records().filter_map(|record| match &record.reply {
            ApplyReply::Response(bytes) => bytes.strip_prefix(&[Encoding::Postcard.number()]),
            _ => None,
        })
    }

    /// The time of the newest key.
    pub(crate) fn time(&self) -> Option<Time> {
        self.0.as_ref()?.by_age.iter().next_back().map(|((time, _), _)| *time)
    }

    /// When a group should [drop its expired keys](Self::drop_expired): once all are expired, or the oldest has been for a while. A new
    /// key removes only a few, so rare ones would keep those of a burst in memory for weeks.
    pub(crate) fn next_expiry(&self) -> Option<Time> {
        let ((oldest, _), _) = self.0.as_ref()?.by_age.iter().next()?;
        Some(self.time()?.min(*oldest + RETENTION / 6) + RETENTION + Duration::from_millis(1))
    }

    /// Returns whether no key is left.
    pub(crate) fn drop_expired(&mut self, now: Time) -> bool {
        self.0.as_mut().map(Arc::make_mut).is_none_or(|table| {
            table.expire(now, usize::MAX);
            table.by_age.iter().next().is_none()
        })
    }

    /// The same keys, as if they had been used at this time.
    pub(crate) fn renewed(&self, now: Time) -> Self {
        Self::of(
            self.records()
                .map(|record| KeyRecord { applied: (now, record.applied.1), ..record.clone() })
                .collect(),
        )
    }

    /// Whether the limit on bytes allows a key. Only the leader asks, before the append: the size of a response may differ between
    /// programs, so it must not decide what is applied.
    pub(crate) fn has_bytes_for(&self, key: &IdempotencyKey, now: Time) -> bool {
        let Some(table) = self.0.as_ref().filter(|table| table.by_key.get(key).is_none()) else {
            return true;
        };
        let (own, all) = table.unexpired(key.client, now);
        !is_over_share(own.bytes, all.bytes, KEPT_BYTES_MAX)
    }

    /// The number of keys and their bytes, including expired ones that are not removed yet.
    pub(crate) fn size(&self) -> (usize, usize) {
        let usage = self.0.as_ref().map(|table| table.usage_since(Time::default())).unwrap_or_default();
        (usage.keys, usage.bytes)
    }

    /// An estimate of the memory that the keys take, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let (keys, bytes) = self.size();
        bytes.saturating_add(keys * KEY_OVERHEAD_BYTES) as u64
    }

    /// Whether the table would have more keys after this one: it is new, and removes no expired one.
    pub(crate) fn grows_by(&self, key: &IdempotencyKey, now: Time) -> bool {
        self.0.as_ref().is_none_or(|table| table.by_key.get(key).is_none())
            && self.records().next().is_none_or(|oldest| oldest.applied.0 >= oldest_kept(now))
    }

    /// The reply to a request whose key is known, and not expired.
    pub(crate) fn stored_reply(&self, request: &KeyedRequest, now: Time) -> Option<ApplyReply> {
        let first =
            self.0.as_ref()?.by_key.get(&request.key).filter(|it| it.applied.0 >= oldest_kept(now))?;
        Some(if is_same_request(request.digest, first.request.digest) {
            first.reply.clone()
        } else {
            ApplyReply::KeyReused
        })
    }

    /// Calls `apply`, unless the command has a key that is known, or for which there is no space, or would overtake
    /// the previous command of its batch.
    pub(crate) fn apply_once<E>(
        &mut self,
        at: ApplyPoint,
        command: &LogCommand,
        apply: impl FnOnce() -> Result<SessionReply, E>,
    ) -> Result<SessionReply, E> {
        let Some((request, _)) = command.keyed() else { return apply() };
        let now = self.time().max(command.stamp()).max(at.time).unwrap_or_default();
        let table = Arc::make_mut(self.0.get_or_insert_default());
        // After a pause, this key may have expired behind more than `REMOVALS_MAX` others. Remove them all then. Otherwise one retry
        // would get the stored response, and a later one would be applied again.
        let is_expired =
            table.by_key.get(&request.key).is_some_and(|first| first.applied.0 < oldest_kept(now));
        table.expire(now, if is_expired { usize::MAX } else { REMOVALS_MAX });
        if let Some(first) = table.by_key.get(&request.key) {
            let is_same = is_same_request(request.digest, first.request.digest);
            return Ok(if is_same { first.reply.clone() } else { ApplyReply::KeyReused }.into());
        }
        if command.envelope == ENVELOPE_KEYED_NEXT {
            let previous = IdempotencyKey { part: request.key.part.wrapping_sub(1), ..request.key.clone() };
            if table.by_key.get(&previous).is_none() {
                return Ok(ApplyReply::EarlierFailed.into());
            }
        }
        let (own, all) = table.unexpired(request.key.client, now);
        if is_over_share(own.keys, all.keys, KEYS_MAX) {
            return Ok(ApplyReply::TooManyKeys.into());
        }
        let mut answer = apply()?;
        answer.reply.tag_for_key(command.format);
        table.insert(KeyRecord { applied: (now, at.index), request, reply: answer.reply.clone() });
        Ok(answer)
    }

    /// The usage of the limits. Expired keys do not count, although only later commands remove them.
    pub(crate) fn limits(&self, now: Time) -> [LimitUsage; 2] {
        let used = self.0.as_ref().map(|table| table.usage_since(oldest_kept(now))).unwrap_or_default();
        let advice =
            "writes with a new idempotency key are refused at the limit; let busy clients use request ids";
        [
            LimitUsage { name: "idempotency_keys", advice, used: used.keys, max: KEYS_MAX },
            LimitUsage { name: "idempotency_bytes", advice, used: used.bytes, max: KEPT_BYTES_MAX },
        ]
    }

    /// Adds the changes that turn the rows of `stored`, an earlier copy of this table, into its own.
    pub(crate) fn write_rows(&self, stored: &Self, changes: &mut RaftMetadataChanges) -> Result<(), String> {
        let Some(table) = &self.0 else {
            // A group drops its table when all keys have expired.
            let rows =
                stored.records().map(KeyRecord::row_key).chain(stored.is_used().then(|| vec![ROW_PREFIX]));
            changes.extend(rows.map(|key| (key, None)));
            return Ok(());
        };
        if stored.0.as_ref().is_some_and(|stored| Arc::ptr_eq(stored, table)) {
            return Ok(());
        }
        changes.push((vec![ROW_PREFIX], Some(encode(&table.usage_since(Time::default()).keys)?.into())));
        let removed = stored.records().take_while(|record| table.by_age.get(&record.applied).is_none());
        changes.extend(removed.map(|record| (record.row_key(), None)));
        let newest = stored.0.as_ref().and_then(|stored| stored.by_age.iter().next_back());
        let newest = newest.filter(|(applied, _)| table.by_age.get(applied).is_some());
        let next = newest.map(|((time, index), _)| (*time, index.saturating_add(1))).unwrap_or_default();
        for (_, (record, _)) in table.by_age.iter_from(&next) {
            changes.push((record.row_key(), Some(encode(record)?.into())));
        }
        Ok(())
    }

    /// Reads the rows of a table, sorted by their keys.
    pub(crate) fn read_rows(rows: &[(Vec<u8>, Vec<u8>)]) -> io::Result<Self> {
        let Some(((_, count), rows)) = rows.split_first() else { return Ok(Self::default()) };
        if decode(count) != Ok(rows.len()) {
            return Err(invalid("the Raft metadata has lost idempotency keys"));
        }
        let records: Result<_, _> = rows.iter().map(|(_, row)| decode(row)).collect();
        records.map(Self::of).map_err(|cause| invalid(format!("an idempotency key cannot be read: {cause}")))
    }

    fn of(records: Vec<KeyRecord>) -> Self {
        let mut table = KeyIndexes::default();
        records.into_iter().for_each(|record| table.insert(record));
        Self(Some(Arc::new(table)))
    }

    fn records(&self) -> impl Iterator<Item = &KeyRecord> {
        self.0.iter().flat_map(|table| table.by_age.iter()).map(|(_, (record, _))| &**record)
    }
}

impl KeyIndexes {
    fn insert(&mut self, record: KeyRecord) {
        let (usage, record) = (record.usage(), Arc::new(record));
        self.count(&record, KeyUsage::plus);
        self.by_key.insert(record.request.key.clone(), record.clone());
        self.by_age.insert(record.applied, (record, self.added));
        self.added = self.added.plus(usage);
    }

    fn expire(&mut self, now: Time, removals_max: usize) {
        let expired =
            self.by_age.iter().take_while(|((time, _), _)| *time < oldest_kept(now)).take(removals_max);
        for record in expired.map(|(_, (record, _))| record.clone()).collect::<Vec<_>>() {
            self.count(&record, KeyUsage::minus);
            self.by_key.remove(&record.request.key);
            self.by_age.remove(&record.applied);
        }
    }

    /// Changes the usage of the record's client.
    fn count(&mut self, record: &KeyRecord, change: fn(KeyUsage, KeyUsage) -> KeyUsage) {
        let Some(client) = record.request.key.client else { return };
        let usage = change(self.by_client.remove(&client).unwrap_or_default(), record.usage());
        if usage.keys > 0 {
            self.by_client.insert(client, usage);
        }
    }

    /// The usage of a client, and of all, without expired keys. The first is a lower bound: all expired keys that are not removed yet
    /// are deducted from it, because they may be this client's.
    fn unexpired(&self, client: Option<u64>, now: Time) -> (KeyUsage, KeyUsage) {
        let (own, kept) = (self.usage_of(client), self.usage_since(oldest_kept(now)));
        let expired = self.usage_since(Time::default()).minus(kept);
        (
            KeyUsage {
                keys: own.keys.saturating_sub(expired.keys),
                bytes: own.bytes.saturating_sub(expired.bytes),
            },
            kept,
        )
    }

    fn usage_of(&self, client: Option<u64>) -> KeyUsage {
        client.and_then(|client| self.by_client.get(&client).copied()).unwrap_or_default()
    }

    fn usage_since(&self, time: Time) -> KeyUsage {
        let first = self.by_age.iter_from(&(time, 0)).next();
        first.map(|(_, (_, before))| self.added.minus(*before)).unwrap_or_default()
    }
}

/// The digest of a request with a key, or with the id of a remote client. Its exact half covers all fields in their order. The other half outlasts the legal
/// changes of a type; commands by position have the exact digest there too.
pub(crate) fn request_digest<S: StateMachine>(commands: &[S::Command]) -> Result<u64, String> {
    let mut exact = 1;
    let mut by_name = (!S::BY_POSITION).then_some(2);
    for requested in commands.iter().map(S::requested) {
        exact = mix(exact, requested.map_or(Ok(0), keyed_digest)?);
        by_name = by_name.and_then(|digest| {
            Some(mix(digest, requested.map_or(Ok(0), quorate_codec::request_digest).ok()?))
        });
    }
    Ok(by_name.map_or(exact, |by_name| by_name & !EXACT_HALF | exact & EXACT_HALF))
}

/// Compares two results of [`request_digest`]. One equal half suffices: an added field changes the exact half, and a new default of an old
/// field changes the other.
pub(crate) fn is_same_request(digest: u64, other: u64) -> bool {
    let difference = digest ^ other;
    difference & EXACT_HALF == 0 || difference & !EXACT_HALF == 0
}

fn is_over_share(own: usize, all: usize, max: usize) -> bool {
    own >= max.saturating_sub(all).saturating_mul(SHARE_FACTOR)
}

fn oldest_kept(now: Time) -> Time {
    Time::from_millis(now.as_millis().saturating_sub(RETENTION.as_secs().saturating_mul(1000)))
}

impl IdempotencyKey {
    /// An upper bound of what the key adds to a command, with its timestamp and the numbers of a [`KeyedRequest`], in bytes.
    pub(crate) fn envelope_bytes(&self) -> usize {
        self.text.len().saturating_add(STAMP_BYTES + 34)
    }
}

impl KeyRecord {
    fn usage(&self) -> KeyUsage {
        KeyUsage { keys: 1, bytes: self.request.key.text.len().saturating_add(self.reply.size()) }
    }

    fn row_key(&self) -> Vec<u8> {
        [&[ROW_PREFIX][..], &self.applied.1.to_be_bytes()].concat()
    }
}

impl KeyUsage {
    fn plus(self, other: Self) -> Self {
        Self { keys: self.keys.wrapping_add(other.keys), bytes: self.bytes.wrapping_add(other.bytes) }
    }

    fn minus(self, other: Self) -> Self {
        Self { keys: self.keys.wrapping_sub(other.keys), bytes: self.bytes.wrapping_sub(other.bytes) }
    }
}

impl LogCommand {
    /// The same command of an application, with a key and space for a timestamp.
    pub(crate) fn with_key(self, request: &KeyedRequest) -> Result<Self, String> {
        let command = self.stamp().and(self.payload.get(STAMP_BYTES..)).unwrap_or(&self.payload);
        let payload = [&[0; STAMP_BYTES], &encode(request)?[..], command].concat().into();
        Ok(Self { envelope: ENVELOPE_KEYED, payload, ..self })
    }

    /// The same command with a key, which is applied only if the previous part of that key is.
    pub(crate) fn after_previous(self) -> Self {
        debug_assert_eq!(self.envelope, ENVELOPE_KEYED);
        Self { envelope: ENVELOPE_KEYED_NEXT, ..self }
    }

    /// The key of the command, if it has one, and the bytes of the application.
    pub(crate) fn keyed(&self) -> Option<(KeyedRequest, &[u8])> {
        if !matches!(self.envelope, ENVELOPE_KEYED | ENVELOPE_KEYED_NEXT) {
            return None;
        }
        decode_first(self.payload.get(STAMP_BYTES..)?).ok()
    }
}

impl Serialize for IdempotencyTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.records().collect::<Vec<_>>().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for IdempotencyTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self::of)
    }
}

impl PartialEq for IdempotencyTable {
    fn eq(&self, other: &Self) -> bool {
        self.is_used() == other.is_used() && (!self.is_used() || self.records().eq(other.records()))
    }
}

impl Eq for IdempotencyTable {}

impl fmt::Debug for IdempotencyTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} idempotency keys", self.records().count())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use bytes::Bytes;
    use quorate::sessions::Sessions;
    use quorate_log::golden;

    use super::*;
    use crate::api::member::Uid;
    use crate::golden_tests;
    use crate::state::records::header::{FrozenState, read_header};
    use crate::state::records::raft_metadata::MetadataRows;
    use crate::state::records::raft_types::{AppliedPosition, NodeConfig};

    const HOUR_MS: u64 = 3_600_000;

    fn command(client: Option<u64>, key: u64) -> LogCommand {
        let key = IdempotencyKey::new(client, &key.to_string()).unwrap();
        LogCommand::new(encode(&5_u64).unwrap())
            .with_key(&KeyedRequest { key, digest: 9, needs_time: false })
            .unwrap()
    }

    /// Uses the index as a new key. Returns whether it was accepted.
    fn insert(
        table: &mut IdempotencyTable,
        client: Option<u64>,
        index: u64,
        ms: u64,
        response: &Bytes,
    ) -> bool {
        let at = ApplyPoint { index, time: Some(Time::from_millis(ms)) };
        let apply = || Ok::<_, ()>(ApplyReply::Response(response.clone()).into());
        let command = command(client, index);
        table.has_bytes_for(&command.keyed().unwrap().0.key, Time::from_millis(ms))
            && table.apply_once(at, &command, apply).unwrap().reply != ApplyReply::TooManyKeys
    }

    #[test]
    fn a_full_table_refuses_keys_until_old_ones_expire_and_no_client_fills_it() {
        let (table, large) = (&mut IdempotencyTable::default(), Bytes::from(vec![0; 1 << 20]));
        let mut fill = |client, from, ms| {
            (from..from + 99).filter(|index| insert(table, client, *index, ms, &large)).count()
        };
        assert_eq!([fill(Some(1), 0, 0), fill(Some(2), 100, 1), fill(None, 200, 1)], [48, 12, 4]);
        assert_eq!([fill(Some(1), 300, HOUR_MS), fill(Some(1), 400, HOUR_MS + 1)], [0, 36]);
        let used = |ms| table.limits(Time::from_millis(ms))[0].used;
        assert_eq!([HOUR_MS + 1, HOUR_MS + 2, 3 * HOUR_MS].map(used), [52, 36, 0]);
    }

    #[test]
    fn a_key_expires_also_behind_many_others() {
        let table = &mut IdempotencyTable::default();
        assert!((0..800).all(|index| insert(table, None, index, 0, &Bytes::new())));
        insert(table, None, 799, 2 * HOUR_MS, &Bytes::new());
        assert_eq!(table.time(), Some(Time::from_millis(2 * HOUR_MS)));
    }

    #[test]
    fn the_rows_follow_the_table_and_a_lost_one_is_damage() {
        let (mut table, mut rows) = (IdempotencyTable::default(), BTreeMap::new());
        for batch in 0..20 {
            let (stored, mut changes) = (table.clone(), Vec::new());
            for index in batch * 4..batch * 4 + batch % 4 {
                assert!(insert(&mut table, None, index, index * HOUR_MS / 7, &Bytes::new()));
            }
            table.write_rows(&stored, &mut changes).unwrap();
            rows.extend(changes);
            let mut rows: Vec<_> =
                rows.clone().into_iter().filter_map(|(key, row)| Some((key, row?))).collect();
            assert_eq!(IdempotencyTable::read_rows(&rows).unwrap(), table);
            assert!(rows.pop().is_none() || IdempotencyTable::read_rows(&rows).is_err());
        }
    }

    #[test]
    fn keys_are_written_and_read_as_their_golden_files() {
        let mut position = AppliedPosition::<NodeConfig>::default().with_extras(golden_tests::used_extras());
        insert(&mut position.extras.keys, Some(3), 6, 250, &Bytes::from_static(b"done"));
        let mut snapshot = Vec::new();
        FrozenState::new(position.clone(), Box::new(|_| Ok(()))).write(&mut snapshot).unwrap();
        let rows = MetadataRows::new(Uid(1)).add(&position, &Sessions::default(), BTreeSet::new()).unwrap();
        let rows: Vec<_> = rows.into_iter().map(|(key, row)| (key, row.unwrap())).collect();
        let written = [
            ("command", encode(&command(Some(3), 6)).unwrap().to_vec()),
            ("snapshot", snapshot),
            ("rows", encode(&rows).unwrap().to_vec()),
        ];
        let folder = golden_tests::folder("idempotency-1");
        golden::check(&folder, &written.map(|(name, bytes)| (name.to_owned(), bytes)).into()).unwrap();
        let golden = golden::read(&folder).unwrap();
        assert_eq!(decode::<LogCommand>(&golden["command"]).unwrap().decode(), Ok(5_u64));
        assert_eq!(read_header(&mut golden["snapshot"].as_slice()).unwrap(), position);
        assert_eq!(MetadataRows::read(decode(&golden["rows"]).unwrap(), Uid(1)).unwrap().position, position);

        position.extras.version = crate::state::application::cluster_version::ClusterVersion::V4;
        let mut raised = Vec::new();
        FrozenState::new(position.clone(), Box::new(|_| Ok(()))).write(&mut raised).unwrap();
        assert_eq!(read_header(&mut raised.as_slice()).unwrap(), position);
    }
}
