//! The replicated table of idempotency keys and their responses.
//!
//! A command with a key also has the request id of the node that proposed it. The session table absorbs the retries of that node, and
//! this table those of the client. The session table cannot hold the keys too: it evicts its oldest entries at any time, which is safe only
//! because the log index in a request id reveals a request that may have been evicted. An evicted key would look new, and its retry would
//! be applied again. So this table keeps each key for the cluster's retention, and the leader refuses new keys that do not fit into its
//! memory, or into the share of their client.
//!
//! The table is part of the applied position, so a restore or a recovery keeps it. Its copies share their memory.
//!
//! A command from before cluster version 6 has no [`KeyTerms`], and keeps the effect that it has in release 0.1.5: its key is stored
//! as text, and is refused at [`KEYS_MAX`].

mod envelope;
mod formats;
mod key_log;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;

pub(crate) use self::envelope::{KeyRetention, KeyTerms};
use self::envelope::{KeyedCommand, KeyedRequest};
pub(crate) use self::formats::ROW_PREFIX;
use self::key_log::{KeyId, KeyLog, KeyRecord, KeyUsage, StoredKey};
use crate::api::error::NotAccepted;
use crate::api::idempotency_key::KEYS_MAX;
use crate::api::time::Time;
use crate::state::application::command::{ApplyReply, Encoding, LogCommand, SessionReply, encode};
use crate::state::application::erased::ApplyPoint;
use crate::state::application::fingerprint::{keyed_digest, mix};
use crate::state::application::state_machine::StateMachine;

/// Maximum number of expired keys that a new one removes, so that the first one after a pause does not stall the others. It must be the
/// same in all versions.
const REMOVALS_MAX: u64 = 256;

/// One client can hold this many times what is still free: alone, three quarters of a limit.
const SHARE_FACTOR: u64 = 3;

/// The bits of a digest that cover all fields in every cluster version.
const EXACT_HALF: u64 = 0xffff_ffff;

/// The keys that are kept. `None` until the first is used, or the retention is set.
#[derive(Clone, Default)]
pub(crate) struct IdempotencyTable(Option<Arc<UsedTable>>);

#[derive(Clone, Default)]
struct UsedTable {
    log: KeyLog,
    /// By authenticated client, such as the id of an access token. This is not the client of a request id.
    by_client: OrdMap<u64, KeyUsage>,
    /// The newest setting that the table has seen. `None` until an entry of cluster version 6 has brought one.
    retention: Option<KeyRetention>,
}

impl IdempotencyTable {
    /// Whether a command with a key was ever applied, or the retention was set.
    pub(crate) fn is_used(&self) -> bool {
        self.0.is_some()
    }

    /// Whether only members of cluster version 6 read the table.
    pub(crate) fn needs_version_6(&self) -> bool {
        self.0.as_ref().is_some_and(|table| table.retention.is_some())
    }

    pub(crate) fn retention(&self) -> KeyRetention {
        self.0.as_ref().and_then(|table| table.retention).unwrap_or_default()
    }

    /// Takes over a setting, unless the table has a newer one. The setting applies to the keys that are kept already.
    pub(crate) fn set_retention(&mut self, retention: KeyRetention) {
        self.used().retention = Some(self.retention_with(Some(retention)));
    }

    /// The table as a log-only member has it, which holds no responses.
    pub(crate) fn without_records(&self) -> Self {
        let empty = |table: &Arc<UsedTable>| UsedTable { retention: table.retention, ..UsedTable::default() };
        Self(self.0.as_ref().map(empty).map(Arc::new))
    }

    /// Applies a command on a log-only member.
    pub(crate) fn pass_over(&mut self, command: &LogCommand) {
        if let Some(keyed) = command.keyed() {
            self.adopt(keyed.terms);
        }
    }

    /// The responses in postcard.
    pub(crate) fn responses_by_position(&self) -> impl Iterator<Item = bytes::Bytes> {
        self.keys().filter_map(|key| match key.reply() {
            ApplyReply::Response(bytes) if bytes.starts_with(&[Encoding::Postcard.number()]) => {
                Some(bytes.slice(1..))
            }
            _ => None,
        })
    }

    /// The time of the newest key.
    pub(crate) fn time(&self) -> Option<Time> {
        Some(self.0.as_ref()?.log.newest()?.record.time)
    }

    /// When a group should [drop its expired keys](Self::drop_expired): once all are expired, or the oldest has been for a while. A new
    /// key removes only a few, so rare ones would keep those of a burst in memory for weeks.
    ///
    /// `setting` is the retention of the cluster. An idle group learns of it only through the entry that drops its keys.
    pub(crate) fn next_expiry(&self, setting: KeyRetention) -> Option<Time> {
        let oldest = self.keys().next()?.record.time;
        let retention = self.retention().duration().min(self.retention_with(Some(setting)).duration());
        Some(self.time()?.min(oldest + retention / 6) + retention + Duration::from_millis(1))
    }

    /// Returns whether no key is left.
    pub(crate) fn drop_expired(&mut self, now: Time) -> bool {
        let oldest_kept = self.retention().oldest_kept(now);
        self.0.as_mut().map(Arc::make_mut).is_none_or(|table| {
            table.remove_oldest(u64::MAX, |record| record.time < oldest_kept);
            table.log.usage().keys == 0
        })
    }

    /// The same keys, as if they had been used at this time. They may come from another cluster, so the next command sets their retention.
    pub(crate) fn renewed(&self, now: Time) -> Self {
        let retention = self.needs_version_6().then(|| KeyRetention { revision: 0, ..self.retention() });
        let mut table = UsedTable { retention, ..UsedTable::default() };
        for key in self.keys() {
            let mut record = key.record;
            record.time = now;
            assert_eq!(table.insert(&record, &key.reply()), Ok(()), "a record can be stored again");
        }
        table.into()
    }

    /// The usage of all keys, including expired ones that are not removed yet.
    pub(crate) fn usage(&self) -> KeyUsage {
        self.0.as_ref().map(|table| table.log.usage()).unwrap_or_default()
    }

    /// The usage of the keys that are at most this old.
    pub(crate) fn usage_within(&self, age: Duration, now: Time) -> KeyUsage {
        let oldest = Time::from_millis(now.as_millis().saturating_sub(age.as_secs().saturating_mul(1000)));
        self.0.as_ref().map(|table| table.log.usage_since(oldest)).unwrap_or_default()
    }

    /// The usage of the keys that are not expired.
    pub(crate) fn usage_at(&self, now: Time) -> KeyUsage {
        self.usage_within(self.retention().duration(), now)
    }

    /// Refuses a stamped command with a new key, if the keys that are not expired leave no room for it in `bytes_max`.
    ///
    /// Only the leader asks, before the append: the size of a response may differ between programs, and the memory between members.
    /// So neither may decide what is applied.
    pub(crate) fn check_room(&self, command: &LogCommand, bytes_max: u64) -> Result<(), NotAccepted> {
        let Some(KeyedCommand { terms, request, .. }) = command.keyed() else { return Ok(()) };
        let Some(now) = command.stamp() else { return Ok(()) };
        let retention = self.retention_with(terms.map(|terms| terms.retention));
        let oldest_kept = retention.oldest_kept(now);
        let (own, all) =
            self.0.as_ref().map(|it| it.unexpired(request.client, oldest_kept)).unwrap_or_default();

        let is_full = is_over_share(own.bytes, all.bytes, bytes_max);
        let is_over_count = terms.is_none() && is_over_share(own.keys, all.keys, KEYS_MAX);
        if !is_full && !is_over_count || self.kept(&request, oldest_kept).is_some() {
            return Ok(());
        }
        if terms.is_none() {
            // The proposer may run release 0.1.5, which knows only these two.
            return Err(if is_full { NotAccepted::TooManyKeyBytes } else { NotAccepted::TooManyKeys });
        }

        let oldest = self.0.as_ref().and_then(|table| table.log.first_since(oldest_kept));
        let expiry = oldest.map_or(now, |oldest| oldest.record.time) + retention.duration();
        Err(NotAccepted::KeysFull {
            retry_after: expiry.saturating_duration_since(now) + Duration::from_millis(1),
        })
    }

    /// The reply to a stamped command whose key is known, and not expired.
    pub(crate) fn stored_reply(&self, command: &LogCommand) -> Option<ApplyReply> {
        let KeyedCommand { terms, request, .. } = command.keyed()?;
        let retention = self.retention_with(terms.map(|terms| terms.retention));
        let first = self.kept(&request, retention.oldest_kept(command.stamp()?))?;
        Some(reply_to_retry(&first, &request))
    }

    /// Calls `apply`, unless the command has a key that is known, or would overtake the previous command of its batch.
    pub(crate) fn apply_once<E>(
        &mut self,
        at: ApplyPoint,
        command: &LogCommand,
        apply: impl FnOnce() -> Result<SessionReply, E>,
    ) -> Result<SessionReply, E> {
        let Some(KeyedCommand { terms, request, .. }) = command.keyed() else { return apply() };
        self.adopt(terms);
        let now = self.time().max(command.stamp()).max(at.time).unwrap_or_default();
        let oldest_kept = self.retention().oldest_kept(now);
        let is_expired = |record: &KeyRecord<'_>| record.time < oldest_kept;

        let table = self.used();
        let id = KeyId::of(&request);
        match table.log.find(id, request.client) {
            Some(first) if !is_expired(&first.record) => {
                let reply = reply_to_retry(&first, &request);
                table.remove_oldest(REMOVALS_MAX, is_expired);
                return Ok(reply.into());
            }
            // Release 0.1.5 holds each key only once, so it removes all expired keys here. That affects its count for a client.
            Some(_) if terms.is_none() => table.remove_oldest(u64::MAX, is_expired),
            _ => table.remove_oldest(REMOVALS_MAX, is_expired),
        }

        match terms {
            Some(KeyTerms { follows_previous: true, .. }) => {
                let previous = KeyedRequest { part: request.part.wrapping_sub(1), ..request };
                if self.kept(&previous, oldest_kept).is_none() {
                    return Ok(ApplyReply::EarlierFailed.into());
                }
            }
            Some(_) => {}
            None => {
                let (own, all) = table.unexpired(request.client, oldest_kept);
                if is_over_share(own.keys, all.keys, KEYS_MAX) {
                    return Ok(ApplyReply::TooManyKeys.into());
                }
            }
        }

        let mut answer = apply()?;
        answer.reply.tag_for_key(command.format);
        let record = KeyRecord::new(now, at.index, &request, terms.and(Some(&id)));
        assert_eq!(self.used().insert(&record, &answer.reply), Ok(()), "a reply has a response, or a cause");
        Ok(answer)
    }

    /// Marks the table as used, and takes over the retention of a command.
    fn adopt(&mut self, terms: Option<KeyTerms>) {
        match terms {
            Some(terms) => self.set_retention(terms.retention),
            None => _ = self.used(),
        }
    }

    /// The retention after a command. Its proposer may lag behind a change of the setting, and must not undo it.
    fn retention_with(&self, proposed: Option<KeyRetention>) -> KeyRetention {
        let own = self.retention();
        proposed.filter(|proposed| proposed.revision >= own.revision).unwrap_or(own)
    }

    /// The record of a key, unless it is expired.
    fn kept(&self, request: &KeyedRequest<'_>, oldest_kept: Time) -> Option<StoredKey<'_>> {
        let found = self.0.as_ref()?.log.find(KeyId::of(request), request.client);
        found.filter(|key| key.record.time >= oldest_kept)
    }

    fn used(&mut self) -> &mut UsedTable {
        Arc::make_mut(self.0.get_or_insert_default())
    }

    /// Whether neither table has changed since one was copied from the other.
    fn is_same_copy(&self, other: &Self) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }

    fn keys(&self) -> impl Iterator<Item = StoredKey<'_>> {
        self.0.iter().flat_map(|table| table.log.keys())
    }
}

impl UsedTable {
    fn insert(&mut self, record: &KeyRecord<'_>, reply: &ApplyReply) -> Result<(), String> {
        let encoded = encode(&(record, reply))?;
        // A chunk is a row on disk, and release 0.1.5 expects one record in each row.
        let begins_chunk = self.retention.is_none() || !self.log.last_chunk_takes(encoded.len());
        self.push(&encoded, begins_chunk).map(drop)
    }

    /// As [`KeyLog::push`].
    fn push<'a>(&mut self, bytes: &'a [u8], begins_chunk: bool) -> Result<&'a [u8], String> {
        let (key, rest) = self.log.push(bytes, begins_chunk)?;
        if let Some(client) = key.record.client {
            self.by_client.insert(client, self.usage_of(Some(client)) + key.usage);
        }
        Ok(rest)
    }

    /// Removes up to `count_max` of the oldest keys, while they pass `test`.
    fn remove_oldest(&mut self, count_max: u64, test: impl Fn(&KeyRecord<'_>) -> bool) {
        for _ in 0..count_max {
            let Some((client, usage)) = self.log.pop_if(&test) else { return };
            let Some(client) = client else { continue };
            match self.usage_of(Some(client)) - usage {
                KeyUsage { keys: 0, .. } => self.by_client.remove(&client),
                left => self.by_client.insert(client, left),
            };
        }
    }

    /// The usage of a client, and of all, without expired keys. The first is a lower bound: all expired keys that are not removed yet
    /// are deducted from it, because they may be this client's.
    fn unexpired(&self, client: Option<u64>, oldest_kept: Time) -> (KeyUsage, KeyUsage) {
        let kept = self.log.usage_since(oldest_kept);
        let expired = self.log.usage() - kept;
        (self.usage_of(client) - expired, kept)
    }

    fn usage_of(&self, client: Option<u64>) -> KeyUsage {
        client.and_then(|client| self.by_client.get(&client).copied()).unwrap_or_default()
    }
}

fn reply_to_retry(first: &StoredKey<'_>, request: &KeyedRequest<'_>) -> ApplyReply {
    if is_same_request(request.digest, first.record.requested) {
        first.reply()
    } else {
        ApplyReply::KeyReused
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

fn is_over_share(own: u64, all: u64, max: u64) -> bool {
    own >= max.saturating_sub(all).saturating_mul(SHARE_FACTOR)
}

impl From<UsedTable> for IdempotencyTable {
    fn from(table: UsedTable) -> Self {
        Self(Some(Arc::new(table)))
    }
}

/// Compares what is replicated.
impl PartialEq for IdempotencyTable {
    fn eq(&self, other: &Self) -> bool {
        let retention = |table: &Self| table.0.as_ref().map(|table| table.retention);
        retention(self) == retention(other)
            && self.keys().map(|key| key.encoded).eq(other.keys().map(|key| key.encoded))
    }
}

impl Eq for IdempotencyTable {}

impl fmt::Debug for IdempotencyTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} idempotency keys, kept for {} s", self.usage().keys, self.retention().seconds)
    }
}
