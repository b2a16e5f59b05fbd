//! Replicated state machine: an ordered map of keys to values, and the commands that change it.
//!
//! A revision is the log index of a command that changed something. Revisions increase, and are the same on every node.
//! A compare-and-set can expect a revision, and a watch can start after one. All changes of one command have the same revision.

use std::convert::Infallible;
use std::io::{self, Read, Write};
use std::ops::{Bound, Deref};
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use quorate_node::{Snapshot, StateMachine, Time};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use tokio::sync::watch;

pub use crate::leases::{EXPIRING_BYTES_MAX, EXPIRING_MAX, LEASE_BYTES_MAX, LEASE_KEYS_MAX};
use crate::leases::{Leases, UsageGauge};
use crate::retention::Retention;
use crate::rules::{self, Data};
pub use crate::rules::{PREFIX_BYTES_MAX, PREFIX_KEYS_MAX};
use crate::snapshot;
use crate::tokens::{AccessError, Digest, Token, TokenId, TokenRole, Tokens};
pub use crate::transaction::{
    Comparison, Expiry, OPERATIONS_MAX, Operation, Rejection, TRANSACTION_BYTES_MAX, Transaction,
};
use crate::watch::{Change, ChangeFeed, Watcher};

/// Maximum length of a key in bytes. Such a key fits into a request line even if every byte is percent-encoded.
pub const KEY_BYTES_MAX: usize = 16 * 1024;

/// Maximum size of a value in bytes.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// The newest snapshot format that this program writes and reads. Version 1 has no tokens, version 2 no leases or keys
/// that expire, and version 3 no owners of these. The oldest version that holds the state is written, so that members of two releases write the same bytes.
pub const SNAPSHOT_VERSION: u32 = 4;

/// Memory for a pair besides its key and value, in bytes.
const PAIR_OVERHEAD_BYTES: usize = 176;

/// The key-value state machine.
#[derive(Debug, Default)]
pub struct KeyValue {
    map: OrdMap<Arc<str>, Value>,
    /// The sum of [`pair_bytes`] over `map`.
    map_bytes: usize,
    revision: u64,
    leases: Leases,
    /// The time of the last entry with a stamp. The node sets it.
    now: Time,
    /// The changes of the entry that is being applied.
    changes: Vec<Change>,
    feed: ChangeFeed,
    /// The access tokens, for all who have to check them.
    tokens: Arc<watch::Sender<Tokens>>,
    pub(crate) lease_usage: UsageGauge,
    retention: Retention,
}

/// A stored value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Value {
    /// The bytes that the client sent.
    pub bytes: Bytes,
    /// The log index of the command that wrote them.
    pub revision: u64,
}

/// Command of a client, as stored in the log. Add variants only at the end, because the log stores their position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Command {
    /// Sets a key unconditionally.
    Put {
        /// The key, as [`check_key`] accepts it.
        key: String,
        /// The new value.
        value: Bytes,
    },
    /// Deletes a key, if it exists.
    Delete {
        /// The key.
        key: String,
    },
    /// Sets a key if it matches `expect` (compare-and-set).
    Cas {
        /// The key.
        key: String,
        /// Condition for the write.
        expect: Expect,
        /// The new value.
        value: Bytes,
    },
    /// Applies another command if this token still allows it.
    As {
        /// The token of the client.
        token: TokenId,
        /// The command of the client.
        #[serde(deserialize_with = "plain")]
        command: Box<Command>,
    },
    /// Creates an access token.
    CreateToken(Token),
    /// Revokes an access token.
    RevokeToken(TokenId),
    /// Creates a token with the role admin, without permission. Only a node proposes this, for the operator who started it.
    AddAdmin(Digest),
    /// Sets or deletes a key if its revision meets a condition.
    WriteIf {
        /// The key.
        key: String,
        /// Condition for the write.
        condition: Condition,
        /// The new value; `None` deletes the key.
        value: Option<Bytes>,
    },
    /// Applies several writes at one revision, if all comparisons hold.
    ///
    /// The response is [`Response::Written`], with the previous revision of the last key that changed; [`Response::Done`] if no key
    /// changed; or a [`Rejection`].
    Transaction(Transaction),
    /// Deletes the first keys with this prefix, up to [`PREFIX_KEYS_MAX`] and [`PREFIX_BYTES_MAX`].
    ///
    /// The response is [`Response::Done`] if there is no such key, [`Response::Written`] if all were deleted, and
    /// [`Response::Deleted`] if more are left. In both, `previous` is the number of deleted keys.
    DeletePrefix(String),
    /// Creates a lease. The response is [`Response::Written`], with the id of the lease as `revision`, or a [`Rejection`].
    GrantLease {
        /// Time from the grant, and from each renewal, to the end of the lease, in milliseconds of cluster time.
        ttl_ms: u64,
        /// The lease holds only keys with this prefix. A token must cover the prefix to use the lease.
        prefix: String,
    },
    /// Starts the time to live of a lease again, unless it is overdue. The response is [`Response::Done`] or a [`Rejection`].
    RenewLease(u64),
    /// Ends a lease, and deletes its keys. The response is [`Response::Done`] or a [`Rejection`].
    RevokeLease(u64),
    /// As [`As`](Self::As). The lease or the keys that the command lets expire count for the share of the token.
    AsOwner {
        /// The token of the client.
        token: TokenId,
        /// The command of the client.
        #[serde(deserialize_with = "plain")]
        command: Box<Command>,
    },
    /// As [`AsOwner`](Self::AsOwner), or without a token as the command alone. Each time to live gets a margin for the cluster time, which
    /// may run slightly fast. Needs cluster version 6.
    WithMargin {
        /// The token of the client.
        token: Option<TokenId>,
        /// The command of the client.
        #[serde(deserialize_with = "plain")]
        command: Box<Command>,
    },
}

/// The commands that [`Command::As`] can contain. If it could contain itself, decoding a long chain would overflow the
/// stack.
#[derive(Deserialize)]
#[serde(remote = "Command")]
enum Plain {
    Put {
        key: String,
        value: Bytes,
    },
    Delete {
        key: String,
    },
    Cas {
        key: String,
        expect: Expect,
        value: Bytes,
    },
    As {
        token: TokenId,
        #[serde(deserialize_with = "refused")]
        command: Box<Command>,
    },
    CreateToken(Token),
    RevokeToken(TokenId),
    #[serde(deserialize_with = "refused")]
    AddAdmin(Digest),
    WriteIf {
        key: String,
        condition: Condition,
        value: Option<Bytes>,
    },
    Transaction(Transaction),
    DeletePrefix(String),
    GrantLease {
        ttl_ms: u64,
        prefix: String,
    },
    RenewLease(u64),
    RevokeLease(u64),
    AsOwner {
        token: TokenId,
        #[serde(deserialize_with = "refused")]
        command: Box<Command>,
    },
    WithMargin {
        token: Option<TokenId>,
        #[serde(deserialize_with = "refused")]
        command: Box<Command>,
    },
}

fn plain<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<Command>, D::Error> {
    Plain::deserialize(deserializer).map(Box::new)
}

fn refused<'de, D: Deserializer<'de>, T>(_: D) -> Result<T, D::Error> {
    Err(D::Error::custom("a client with a token cannot propose such a command"))
}

/// Condition of a compare-and-set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expect {
    /// The key does not exist.
    Absent,
    /// The key was last written at this revision.
    Revision(u64),
    /// The key has this value, at any revision.
    Value(Bytes),
}

/// Condition of a [`Command::WriteIf`] on the revision of its key: that of the last write to the key. By default, every key
/// meets it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// If given: the key exists, and has one of these revisions.
    pub one_of: Option<Revisions>,
    /// If given: the key does not exist, or has none of these revisions.
    pub none_of: Option<Revisions>,
}

/// A set of revisions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Revisions {
    /// All revisions.
    Any,
    /// Only these.
    These(Vec<u64>),
}

/// Result of a command. Transactions, deletions by prefix and commands for leases say at their [`Command`] what the variants mean.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The key was set.
    Written {
        /// Revision of the new value.
        revision: u64,
        /// Revision that the key had before, if it existed.
        previous: Option<u64>,
    },
    /// The key does not exist any more.
    Deleted {
        /// Revision of the deleted value; `None` if the key did not exist.
        previous: Option<u64>,
    },
    /// The condition of the write was not met. Nothing was changed.
    Mismatch {
        /// Current revision of the key; `None` if the key does not exist.
        current: Option<u64>,
    },
    /// The token was created or revoked.
    Done,
    /// The client may not do this. Nothing was changed.
    Refused(AccessError),
}

/// Immutable view of the map. Cheap to create, because it shares all tree nodes with the live map.
#[derive(Debug)]
pub struct Frozen {
    map: OrdMap<Arc<str>, Value>,
    revision: u64,
    leases: Leases,
    tokens: Tokens,
}

/// What clients read: the data and the tokens of one moment, in memory or on disk.
pub(crate) trait Readable: Sync {
    /// As [`Tokens::of_client`].
    fn token(&self, id: Option<TokenId>) -> Result<Option<Arc<Token>>, AccessError>;

    /// As [`KeyValue::get`].
    fn get(&self, key: &str) -> Option<Value>;

    /// As [`get`](Self::get), but a value of more than `bytes_max` is not loaded.
    #[cfg_attr(not(feature = "http"), expect(dead_code, reason = "only the HTTP interface reads so"))]
    fn get_within(&self, key: &str, bytes_max: usize) -> Option<Result<Value, TooLarge>> {
        self.get(key).map(|value| if value.bytes.len() > bytes_max { Err(TooLarge) } else { Ok(value) })
    }

    /// As [`KeyValue::range`].
    fn range(&self, range: &Range) -> Page;

    /// The leases, and the keys that expire.
    #[cfg_attr(not(feature = "http"), expect(dead_code, reason = "only the HTTP interface shows them"))]
    fn leases(&self) -> &Leases;

    /// As [`KeyValue::watch`].
    fn watch(&self, prefix: String, after: Option<u64>) -> Watcher;

    /// As [`KeyValue::revision`].
    #[cfg_attr(not(feature = "http"), expect(dead_code, reason = "only the HTTP interface shows it"))]
    fn revision(&self) -> u64;
}

/// A value is larger than its reader wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TooLarge;

/// Range of keys, and the maximum size of a page.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Range {
    /// Only keys with this prefix; empty for all keys.
    pub prefix: String,
    /// First key, inclusive.
    pub start: Option<String>,
    /// End key, exclusive.
    pub end: Option<String>,
    /// Maximum number of pairs.
    pub limit: usize,
    /// Maximum size in bytes of keys and values. The first pair is returned even if it is larger.
    pub bytes_max: usize,
}

/// One page of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// Keys in ascending order, with their values.
    pub entries: Vec<(Arc<str>, Value)>,
    /// First key of the next page, if there is one.
    pub next: Option<Arc<str>>,
    /// Revision of the state that was read.
    pub revision: u64,
}

/// Why a key is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The key is empty.
    #[error("the key is empty: give at least one character")]
    Empty,
    /// The key is longer than [`KEY_BYTES_MAX`].
    #[error(
        "the key has {bytes} bytes, the limit is {KEY_BYTES_MAX}: use a shorter key, and put the rest into the value"
    )]
    TooLong {
        /// Length of the key in bytes.
        bytes: usize,
    },
    /// The key contains a NUL character, at which other tools would truncate it.
    #[error("the key contains a NUL character: remove or escape it")]
    Nul,
}

/// Accepts keys of 1 to [`KEY_BYTES_MAX`] bytes without NUL. The server checks keys before it proposes a command.
///
/// # Errors
///
/// [`KeyError`] if the key is invalid.
pub fn check_key(key: &str) -> Result<(), KeyError> {
    if key.is_empty() {
        Err(KeyError::Empty)
    } else if key.len() > KEY_BYTES_MAX {
        Err(KeyError::TooLong { bytes: key.len() })
    } else if key.contains('\0') {
        Err(KeyError::Nul)
    } else {
        Ok(())
    }
}

impl KeyValue {
    /// A state with these pairs, all written at this revision.
    pub fn of_pairs(pairs: impl IntoIterator<Item = (String, String)>, revision: u64) -> Self {
        let value = |value: String| Value { bytes: value.into(), revision };
        let map = pairs.into_iter().map(|(key, bytes)| (Arc::from(key), value(bytes))).collect();
        Self {
            map_bytes: map_bytes(&map),
            map,
            revision,
            feed: ChangeFeed::starting_after(revision),
            ..Self::default()
        }
    }

    /// Returns the value of a key.
    pub fn get(&self, key: &str) -> Option<Value> {
        self.map.get(key).cloned()
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.map.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    /// The revision of the newest change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns one page of a range, in ascending order of keys.
    pub fn range(&self, range: &Range) -> Page {
        let pairs = self.map.range::<_, str>((Bound::Included(range.first()), Bound::Unbounded));
        range.page(self.revision, pairs.map(|(key, value)| (key.clone(), value.clone())))
    }

    /// Watches changes to keys with this prefix: those after the given revision, or from now on if `None`.
    pub fn watch(&self, prefix: String, after: Option<u64>) -> Watcher {
        self.feed.watcher(prefix, after.unwrap_or(self.revision))
    }

    /// The access tokens.
    pub fn tokens(&self) -> watch::Ref<'_, Tokens> {
        self.tokens.borrow()
    }

    /// Watches the access tokens.
    pub fn watch_tokens(&self) -> watch::Receiver<Tokens> {
        self.tokens.subscribe()
    }

    /// A copy that later commands do not change. Cheap to create, because it shares all tree nodes with this state.
    #[cfg(feature = "http")]
    pub(crate) fn view(&self) -> (Self, crate::retention::ViewRetention) {
        let view = Self {
            map: self.map.clone(),
            map_bytes: self.map_bytes,
            revision: self.revision,
            leases: self.leases.clone(),
            now: self.now,
            changes: Vec::new(),
            feed: self.feed.clone(),
            tokens: Arc::new(watch::Sender::new(self.tokens().clone())),
            lease_usage: self.lease_usage.clone(),
            retention: self.retention.clone(),
        };
        (view, self.retention.note_view(self.revision))
    }

    fn removed(&mut self, key: &str, value: &Value) {
        let bytes = pair_bytes(key, &value.bytes);
        self.map_bytes -= bytes;
        self.retention.note_removal(value.revision, bytes);
    }

    fn changed(&mut self, change: Change) {
        self.revision = change.revision;
        self.changes.push(change);
    }

    /// Passes the changes of an entry to the watchers, all at once.
    fn publish(&mut self) {
        self.feed.push(&self.changes);
        self.changes.clear();
        self.lease_usage.set(&self.leases);
    }
}

impl Range {
    /// The first key that can be in the range.
    pub(crate) fn first(&self) -> &str {
        self.start.as_deref().unwrap_or("").max(&self.prefix)
    }

    /// The least text that is greater than all keys in the range; `None` if it has no end.
    #[cfg(feature = "disk")]
    pub(crate) fn bound(&self) -> Option<String> {
        let after =
            self.prefix.char_indices().rev().find_map(|(at, last)| {
                Some(format!("{}{}", self.prefix.get(..at)?, (last..=char::MAX).nth(1)?))
            });
        after.into_iter().chain(self.end.clone()).min()
    }

    /// Takes a page from pairs in key order that begin with [`first`](Self::first).
    pub(crate) fn page(&self, revision: u64, pairs: impl Iterator<Item = (Arc<str>, Value)>) -> Page {
        let mut page = Page { entries: Vec::new(), next: None, revision };
        let mut bytes = 0_usize;
        for (key, value) in pairs {
            if !key.starts_with(&self.prefix) || self.end.as_deref().is_some_and(|end| &*key >= end) {
                break;
            }
            bytes = bytes.saturating_add(key.len()).saturating_add(value.bytes.len());
            let full = bytes > self.bytes_max && !page.entries.is_empty();
            if page.entries.len() >= self.limit || full {
                page.next = Some(key);
                break;
            }
            page.entries.push((key, value));
        }
        page
    }
}

/// The memory of a pair.
fn pair_bytes(key: &str, value: &[u8]) -> usize {
    key.len() + value.len() + PAIR_OVERHEAD_BYTES
}

fn map_bytes(map: &OrdMap<Arc<str>, Value>) -> usize {
    map.iter().map(|(key, value)| pair_bytes(key, &value.bytes)).sum()
}

impl Data for KeyValue {
    type Error = Infallible;

    fn look<T>(&self, key: &str, look: impl FnOnce(Option<(u64, &[u8])>) -> T) -> Result<T, Infallible> {
        Ok(look(self.map.get(key).map(|value| (value.revision, &*value.bytes))))
    }

    fn put(&mut self, index: u64, key: String, value: Bytes) -> Result<Option<u64>, Infallible> {
        let key: Arc<str> = key.into();
        let previous = self.map.insert(key.clone(), Value { bytes: value.clone(), revision: index });
        self.map_bytes += pair_bytes(&key, &value);
        if let Some(previous) = &previous {
            self.removed(&key, previous);
        }
        self.changed(Change { key, value: Some(value), revision: index });
        Ok(previous.map(|value| value.revision))
    }

    fn delete(&mut self, index: u64, key: &str) -> Result<Option<u64>, Infallible> {
        let Some((key, value)) = self.map.remove_with_key(key) else { return Ok(None) };
        self.removed(&key, &value);
        self.changed(Change { key, value: None, revision: index });
        Ok(Some(value.revision))
    }

    fn page(&mut self, range: &Range) -> Result<Page, Infallible> {
        Ok(self.range(range))
    }

    fn leases(&self) -> &Leases {
        &self.leases
    }

    fn leases_mut(&mut self) -> &mut Leases {
        &mut self.leases
    }

    fn tokens(&self) -> impl Deref<Target = Tokens> {
        self.tokens.borrow()
    }

    fn change_tokens(
        &mut self,
        change: impl FnOnce(&mut Tokens) -> Result<(), AccessError>,
    ) -> Result<(), AccessError> {
        let mut result = Ok(());
        self.tokens.send_if_modified(|tokens| {
            result = change(tokens);
            result.is_ok()
        });
        result
    }
}

impl Readable for KeyValue {
    fn token(&self, id: Option<TokenId>) -> Result<Option<Arc<Token>>, AccessError> {
        Ok(self.tokens.borrow().of_client(id)?.cloned())
    }

    fn get(&self, key: &str) -> Option<Value> {
        self.get(key)
    }

    fn range(&self, range: &Range) -> Page {
        self.range(range)
    }

    fn leases(&self) -> &Leases {
        &self.leases
    }

    fn watch(&self, prefix: String, after: Option<u64>) -> Watcher {
        self.watch(prefix, after)
    }

    fn revision(&self) -> u64 {
        self.revision
    }
}

impl Condition {
    /// Whether a key with this revision meets the condition. `None` if the key does not exist.
    pub fn is_met(&self, current: Option<u64>) -> bool {
        let is_in = |revisions: &Revisions| match revisions {
            Revisions::Any => current.is_some(),
            Revisions::These(revisions) => current.is_some_and(|current| revisions.contains(&current)),
        };
        self.one_of.as_ref().is_none_or(is_in) && !self.none_of.as_ref().is_some_and(is_in)
    }
}

impl StateMachine for KeyValue {
    type Command = Command;
    type Response = Response;

    const BY_POSITION: bool = true;
    const IS_VERSIONED: bool = true;
    const COMMAND_VERSION: u32 = 4;
    const WAKE_VERSION: u32 = 3;

    fn apply(&mut self, index: u64, command: Command) -> Response {
        let Ok(response) = rules::apply(self, index, self.now, command);
        self.publish();
        response
    }

    fn clock(&mut self) -> Option<&mut Time> {
        Some(&mut self.now)
    }

    /// Other commands get no stamp, so a cluster in which nothing expires writes what older versions read.
    fn needs_time(command: &Command) -> bool {
        match command {
            Command::As { command, .. }
            | Command::AsOwner { command, .. }
            | Command::WithMargin { command, .. } => Self::needs_time(command),
            Command::Transaction(transaction) => transaction.expiring().next().is_some(),
            command => matches!(command, Command::GrantLease { .. } | Command::RenewLease(_)),
        }
    }

    fn next_wake(&self) -> Option<Time> {
        self.leases.next_end()
    }

    fn wake(&mut self, index: u64) {
        let Ok(()) = rules::wake(self, index, self.now);
        self.publish();
    }

    /// Continues after the last revision that a client of the old cluster may have seen. So watches that start at such a
    /// revision get the error that changes are missing.
    fn restored(&mut self, index: u64) {
        self.revision = index;
        self.feed.restart(index);
    }

    fn memory_bytes(&self) -> Option<u64> {
        Some(self.map_bytes as u64 + self.leases.usage().0.memory_bytes())
    }

    /// One client that loads too much data must not end the leases of all others.
    fn grows_memory(command: &Command) -> bool {
        !Self::frees_space(command) && !command.is_renewal()
    }

    /// A stolen token can be revoked while the disks are full.
    fn frees_space(command: &Command) -> bool {
        match command {
            Command::As { command, .. }
            | Command::AsOwner { command, .. }
            | Command::WithMargin { command, .. } => Self::frees_space(command),
            Command::Transaction(Transaction { writes, .. }) => {
                !writes.is_empty() && writes.iter().all(|write| write.value().is_none())
            }
            command => matches!(
                command,
                Command::Delete { .. }
                    | Command::WriteIf { value: None, .. }
                    | Command::RevokeToken(_)
                    | Command::DeletePrefix(_)
                    | Command::RevokeLease(_)
            ),
        }
    }

    /// The token is not part of it: a copy may have been accepted before the first token existed.
    fn requested(command: &Command) -> Option<&Command> {
        match command {
            Command::As { command, .. }
            | Command::AsOwner { command, .. }
            | Command::WithMargin { command, .. } => Some(command.as_ref()),
            command => Some(command),
        }
    }

    /// Version 0 has no tokens, version 1 no [`Command::WriteIf`], version 2 no transactions, leases or deletion by prefix, and version 3
    /// no shares of tokens. [`Command::WithMargin`] needs no version, because the cluster version keeps older programs out.
    fn command_version(command: &Command) -> u32 {
        match command {
            Command::Put { .. } | Command::Delete { .. } | Command::Cas { .. } => 0,
            Command::As { command, .. } => Self::command_version(command).max(1),
            Command::CreateToken(_) | Command::RevokeToken(_) | Command::AddAdmin(_) => 1,
            Command::WriteIf { .. } => 2,
            Command::Transaction(_)
            | Command::DeletePrefix(_)
            | Command::GrantLease { .. }
            | Command::RenewLease(_)
            | Command::RevokeLease(_) => 3,
            Command::AsOwner { .. } | Command::WithMargin { .. } => 4,
        }
    }
}

impl Command {
    /// Checks that a token has the role for this command, and covers the keys and the prefix that it names.
    pub(crate) fn permitted(&self, token: &Token) -> Result<(), AccessError> {
        match self {
            Self::As { command, .. } | Self::AsOwner { command, .. } | Self::WithMargin { command, .. } => {
                command.permitted(token)
            }
            Self::CreateToken(_) | Self::RevokeToken(_) | Self::AddAdmin(_) => {
                token.permits(TokenRole::Admin, "")
            }
            Self::DeletePrefix(prefix) | Self::GrantLease { prefix, .. } => {
                token.permits(TokenRole::Write, prefix)
            }
            _ => self.keys().chain([&*token.prefix]).try_for_each(|key| token.permits(TokenRole::Write, key)),
        }
    }

    pub(crate) fn is_renewal(&self) -> bool {
        matches!(KeyValue::requested(self), Some(Self::RenewLease(_)))
    }

    /// The keys that the command names.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &str> {
        let (key, transaction) = match KeyValue::requested(self) {
            Some(
                Self::Put { key, .. }
                | Self::Delete { key }
                | Self::Cas { key, .. }
                | Self::WriteIf { key, .. },
            ) => (Some(&**key), None),
            Some(Self::Transaction(transaction)) => (None, Some(transaction)),
            _ => (None, None),
        };
        key.into_iter().chain(transaction.into_iter().flat_map(Transaction::keys))
    }
}

impl Snapshot for KeyValue {
    type Frozen = Frozen;

    const IS_CANONICAL: bool = true;
    const DIGEST_VERSION: u32 = 1;

    fn freeze(&self) -> Frozen {
        let (map, leases) = (self.map.clone(), self.leases.clone());
        Frozen { map, revision: self.revision, leases, tokens: self.tokens().clone() }
    }

    fn write_snapshot(frozen: Frozen, out: &mut dyn Write) -> io::Result<()> {
        let Frozen { map, revision, leases, tokens } = &frozen;
        snapshot::begin(out, *revision, map.len() as u64, leases, tokens)?;
        for (key, value) in map {
            snapshot::write_pair(out, key, value.revision, &value.bytes)?;
        }
        snapshot::end(out, leases, tokens)
    }

    fn read_snapshot(&self, input: &mut dyn Read) -> io::Result<Self> {
        let mut map = OrdMap::new();
        let (revision, leases, tokens) = snapshot::read(input, |key, value, _| {
            map.insert(key, value);
            Ok(())
        })?;
        // Watches of revoked tokens end before the new state can be seen.
        self.tokens.send_replace(tokens);
        self.feed.restart(revision);
        self.lease_usage.set(&leases);
        // Views keep all of the old map, whatever its revisions.
        self.retention.note_removal(0, self.map_bytes);
        let (feed, tokens, lease_usage) = (self.feed.clone(), self.tokens.clone(), self.lease_usage.clone());
        Ok(Self {
            map_bytes: map_bytes(&map),
            map,
            revision,
            leases,
            now: self.now,
            changes: Vec::new(),
            feed,
            tokens,
            lease_usage,
            retention: self.retention.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, value: &str) -> Command {
        Command::Put { key: key.into(), value: Bytes::copy_from_slice(value.as_bytes()) }
    }

    fn machine(keys: &[&str]) -> KeyValue {
        let mut machine = KeyValue::default();
        for (index, key) in (1..).zip(keys) {
            machine.apply(index, put(key, key));
        }
        machine
    }

    fn keys(page: &Page) -> Vec<&str> {
        page.entries.iter().map(|(key, _)| &**key).collect()
    }

    fn snapshot(machine: &KeyValue) -> Vec<u8> {
        let mut bytes = Vec::new();
        KeyValue::write_snapshot(machine.freeze(), &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn a_write_names_the_revision_it_made_and_the_one_it_replaced() {
        let mut machine = KeyValue::default();
        assert_eq!(machine.apply(7, put("a", "1")), Response::Written { revision: 7, previous: None });
        assert_eq!(machine.apply(9, put("a", "2")), Response::Written { revision: 9, previous: Some(7) });
        assert_eq!(machine.get("a"), Some(Value { bytes: "2".into(), revision: 9 }));
        assert_eq!(
            machine.apply(10, Command::Delete { key: "a".into() }),
            Response::Deleted { previous: Some(9) }
        );
        assert_eq!(
            machine.apply(11, Command::Delete { key: "a".into() }),
            Response::Deleted { previous: None }
        );
        assert_eq!(machine.revision(), 10, "a command that changes nothing makes no revision");
        assert!(machine.is_empty());
    }

    #[test]
    fn compare_and_set_writes_only_over_what_it_expects() {
        let mut machine = machine(&["a"]);
        let cas = |expect| Command::Cas { key: "a".into(), expect, value: "new".into() };
        let mismatch = Response::Mismatch { current: Some(1) };
        assert_eq!(machine.apply(2, cas(Expect::Absent)), mismatch);
        assert_eq!(machine.apply(3, cas(Expect::Revision(3))), mismatch);
        assert_eq!(machine.apply(4, cas(Expect::Value("b".into()))), mismatch);
        assert_eq!(machine.get("a").unwrap().bytes, "a");
        assert_eq!(
            machine.apply(5, cas(Expect::Revision(1))),
            Response::Written { revision: 5, previous: Some(1) }
        );
        assert_eq!(
            machine.apply(6, cas(Expect::Value("new".into()))),
            Response::Written { revision: 6, previous: Some(5) }
        );
        let absent = Command::Cas { key: "b".into(), expect: Expect::Absent, value: "b".into() };
        assert_eq!(machine.apply(7, absent.clone()), Response::Written { revision: 7, previous: None });
        assert_eq!(machine.apply(8, absent), Response::Mismatch { current: Some(7) });
        let never = Command::Cas { key: "c".into(), expect: Expect::Revision(0), value: "c".into() };
        assert_eq!(machine.apply(9, never), Response::Mismatch { current: None });
    }

    #[test]
    fn a_write_under_a_condition_looks_at_the_revision() {
        let these = |revisions: &[u64]| Some(Revisions::These(revisions.to_vec()));
        let any = Some(Revisions::Any);
        for (one_of, none_of, met) in [
            (None, None, [true, true]),
            (any.clone(), None, [false, true]),
            (None, any.clone(), [true, false]),
            (any.clone(), any.clone(), [false, false]),
            (these(&[3, 1]), None, [false, true]),
            (these(&[2]), None, [false, false]),
            (these(&[]), None, [false, false]),
            (None, these(&[3, 1]), [true, false]),
            (any, these(&[2]), [false, true]),
        ] {
            let condition = Condition { one_of, none_of };
            assert_eq!([None, Some(1)].map(|current| condition.is_met(current)), met, "{condition:?}");
            for value in [Some(Bytes::from("new")), None] {
                let mut machine = machine(&["a"]);
                let write =
                    Command::WriteIf { key: "a".into(), condition: condition.clone(), value: value.clone() };
                let written = Response::Written { revision: 2, previous: Some(1) };
                let deleted = Response::Deleted { previous: Some(1) };
                let (response, after) = match (met, &value) {
                    ([_, false], _) => (Response::Mismatch { current: Some(1) }, Some("a".into())),
                    (_, Some(_)) => (written, value),
                    (_, None) => (deleted, None),
                };
                assert_eq!(machine.apply(2, write), response, "{condition:?}");
                assert_eq!(machine.get("a").map(|value| value.bytes), after);
            }
        }
    }

    #[test]
    fn a_range_ends_where_prefix_end_or_limit_says_and_names_the_next_key() {
        let machine = machine(&["a", "b/1", "b/2", "b/3", "c"]);
        let all = Range { limit: 10, bytes_max: 1000, ..Range::default() };
        assert_eq!(keys(&machine.range(&all)), ["a", "b/1", "b/2", "b/3", "c"]);
        let prefix = Range { prefix: "b/".into(), ..all.clone() };
        assert_eq!(keys(&machine.range(&prefix)), ["b/1", "b/2", "b/3"]);
        let cut = Range { start: Some("b/2".into()), end: Some("c".into()), ..all.clone() };
        assert_eq!(keys(&machine.range(&cut)), ["b/2", "b/3"]);
        let before_the_prefix = Range { start: Some("a".into()), ..prefix.clone() };
        assert_eq!(keys(&machine.range(&before_the_prefix)), ["b/1", "b/2", "b/3"]);

        let page = machine.range(&Range { limit: 2, ..prefix.clone() });
        assert_eq!((keys(&page), page.next.as_deref()), (vec!["b/1", "b/2"], Some("b/3")));
        let page = machine.range(&Range { start: page.next.map(|key| key.to_string()), limit: 2, ..prefix });
        assert_eq!((keys(&page), page.next.as_deref(), page.revision), (vec!["b/3"], None, 5));
    }

    #[test]
    fn a_range_is_bounded_in_bytes_but_never_stuck() {
        let machine = machine(&["aaaa", "bbbb", "cccc"]);
        let page = machine.range(&Range { limit: 10, bytes_max: 16, ..Range::default() });
        assert_eq!((keys(&page), page.next.as_deref()), (vec!["aaaa", "bbbb"], Some("cccc")));
        let page = machine.range(&Range { limit: 10, bytes_max: 1, ..Range::default() });
        assert_eq!((keys(&page), page.next.as_deref()), (vec!["aaaa"], Some("bbbb")));
    }

    #[test]
    fn a_snapshot_holds_the_state_of_its_moment_and_comes_back_whole() {
        let mut machine = machine(&["a", "b", "c"]);
        let frozen = machine.freeze();
        machine.apply(4, put("d", "later"));
        machine.apply(5, Command::Delete { key: "a".into() });
        let mut bytes = Vec::new();
        KeyValue::write_snapshot(frozen, &mut bytes).unwrap();
        let restored = KeyValue::default().read_snapshot(&mut bytes.as_slice()).unwrap();
        assert_eq!((restored.len(), restored.revision()), (3, 3));
        assert_eq!(restored.get("a"), Some(Value { bytes: "a".into(), revision: 1 }));
        assert_eq!(restored.get("d"), None);
        assert_eq!(snapshot(&restored), bytes, "the same state makes the same bytes");
    }

    #[test]
    fn a_damaged_snapshot_is_refused_at_every_length() {
        let bytes = snapshot(&machine(&["a", "b"]));
        for cut in 0..bytes.len() {
            assert!(KeyValue::default().read_snapshot(&mut &bytes[..cut]).is_err(), "cut at {cut}");
        }
        let mut other = bytes.clone();
        other[0] ^= 1;
        assert_eq!(
            KeyValue::default().read_snapshot(&mut other.as_slice()).unwrap_err().kind(),
            io::ErrorKind::InvalidData
        );
    }

    #[test]
    fn a_newer_snapshot_and_an_absurd_length_are_refused_by_name() {
        let bytes = snapshot(&machine(&["a"]));
        let mut newer = bytes.clone();
        newer[8] = 5;
        let error = KeyValue::default().read_snapshot(&mut newer.as_slice()).unwrap_err().to_string();
        assert!(error.contains("format 5") && error.contains("up to 4"), "{error}");
        let mut huge = bytes;
        huge[28..36].fill(0xff);
        let error = KeyValue::default().read_snapshot(&mut huge.as_slice()).unwrap_err().to_string();
        assert!(error.contains("over the limit"), "{error}");
    }

    #[test]
    fn keys_that_cannot_be_stored_say_why() {
        assert_eq!(check_key(""), Err(KeyError::Empty));
        assert_eq!(check_key("a\0b"), Err(KeyError::Nul));
        let long = "k".repeat(KEY_BYTES_MAX + 1);
        assert_eq!(check_key(&long), Err(KeyError::TooLong { bytes: KEY_BYTES_MAX + 1 }));
        assert_eq!(check_key(&long[1..]), Ok(()));
        assert_eq!(check_key("ключ / with space"), Ok(()));
    }

    const ADMIN: Digest = Digest([1; 32]);
    const WRITER: Digest = Digest([2; 32]);

    fn by(token: Digest, command: Command) -> Command {
        Command::As { token: token.id(), command: Box::new(command) }
    }

    /// A state with an admin, and a writer for `app/`.
    fn guarded() -> KeyValue {
        let mut machine = machine(&["app/a", "other"]);
        let writer = Token { digest: WRITER, role: TokenRole::Write, prefix: "app/".into() };
        assert_eq!(machine.apply(3, Command::AddAdmin(ADMIN)), Response::Done);
        assert_eq!(machine.apply(4, by(ADMIN, Command::CreateToken(writer))), Response::Done);
        machine
    }

    #[test]
    fn a_command_is_applied_only_if_its_token_allows_it_then() {
        let mut machine = guarded();
        let refused = |error| Response::Refused(error);
        assert_eq!(machine.apply(5, put("app/b", "1")), refused(AccessError::Missing));
        let outside = AccessError::Prefix { prefix: "app/".into() };
        assert_eq!(machine.apply(6, by(WRITER, put("other", "1"))), refused(outside));
        let role = AccessError::Role { needed: TokenRole::Admin, role: TokenRole::Write };
        let revoke = Command::RevokeToken(WRITER.id());
        assert_eq!(machine.apply(7, by(WRITER, revoke.clone())), refused(role));
        let written = Response::Written { revision: 8, previous: None };
        assert_eq!(machine.apply(8, by(WRITER, put("app/b", "1"))), written);
        assert_eq!(machine.apply(9, by(ADMIN, revoke)), Response::Done);
        assert_eq!(machine.apply(10, by(WRITER, put("app/b", "2"))), refused(AccessError::Unknown));
        assert_eq!((machine.revision(), machine.get("app/b").unwrap().bytes), (8, "1".into()));
        // The last token can go, but its writes in flight do not count as those of a client without one.
        assert_eq!(machine.apply(11, by(ADMIN, Command::RevokeToken(ADMIN.id()))), Response::Done);
        assert_eq!(machine.apply(12, by(ADMIN, put("app/b", "3"))), refused(AccessError::Unknown));
        assert!(matches!(machine.apply(13, put("app/b", "4")), Response::Written { .. }));
    }

    #[test]
    fn tokens_are_part_of_a_snapshot_and_watched() {
        let machine = guarded();
        let bytes = snapshot(&machine);
        let other = KeyValue::default();
        let watched = other.watch_tokens();
        let restored = other.read_snapshot(&mut bytes.as_slice()).unwrap();
        assert_eq!((&*restored.tokens(), snapshot(&restored)), (&*machine.tokens(), bytes.clone()));
        assert_eq!(*watched.borrow(), *machine.tokens());
        for cut in 0..bytes.len() {
            assert!(KeyValue::default().read_snapshot(&mut &bytes[..cut]).is_err(), "cut at {cut}");
        }
    }

    /// Such a command would overflow the stack of each member.
    #[test]
    fn a_command_in_a_command_in_a_command_is_not_decoded() {
        let once = postcard::to_stdvec(&by(ADMIN, put("a", "1"))).unwrap();
        assert_eq!(postcard::from_bytes(&once), Ok(by(ADMIN, put("a", "1"))));
        let start = &once[..once.len() - postcard::to_stdvec(&put("a", "1")).unwrap().len()];
        for depth in [1, 1_000_000] {
            let chain = [start.repeat(depth), once.clone()].concat();
            assert!(postcard::from_bytes::<Command>(&chain).is_err(), "depth {depth}");
        }
        let forged = postcard::to_stdvec(&by(WRITER, Command::AddAdmin(WRITER))).unwrap();
        assert!(postcard::from_bytes::<Command>(&forged).is_err(), "a client cannot propose it");
        let write = Command::WriteIf { key: "a".into(), condition: Condition::default(), value: None };
        let allowed = postcard::to_stdvec(&by(WRITER, write.clone())).unwrap();
        assert_eq!(postcard::from_bytes(&allowed), Ok(by(WRITER, write)));
    }

    #[test]
    fn a_token_can_be_revoked_while_the_disk_is_full() {
        assert!(KeyValue::frees_space(&by(ADMIN, Command::RevokeToken(WRITER.id()))));
        assert!(!KeyValue::frees_space(&by(ADMIN, put("a", "1"))));
    }
}
