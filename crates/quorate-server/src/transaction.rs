//! Transactions, and why the state rejects them and the commands for leases.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::leases::{EXPIRING_BYTES_MAX, EXPIRING_MAX, LEASE_BYTES_MAX, LEASE_KEYS_MAX, SHARE_TIMES};
use crate::machine::{Condition, Expect, Response, Revisions, VALUE_BYTES_MAX, check_key};

/// Maximum number of comparisons of a transaction, and of its writes.
pub const OPERATIONS_MAX: usize = 128;

/// Maximum size of all keys and values in a transaction, in bytes.
pub const TRANSACTION_BYTES_MAX: usize = 1536 * 1024;

/// Writes that are applied together, at one revision, if all comparisons hold.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// Conditions on the state before the writes.
    pub comparisons: Vec<Comparison>,
    /// The writes, at most one for each key.
    pub writes: Vec<Operation>,
}

/// Condition of a transaction on one key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// The key.
    pub key: String,
    /// Condition on its revision.
    pub condition: Condition,
    /// If given: the key exists, and has this value.
    pub value: Option<Bytes>,
}

/// Write of a transaction. Add variants only at the end, because the log stores their position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Operation {
    /// Sets a key.
    Put {
        /// The key.
        key: String,
        /// The new value.
        value: Bytes,
        /// When the key is deleted; `None` for a permanent key.
        expiry: Option<Expiry>,
    },
    /// Deletes a key, if it exists.
    Delete {
        /// The key.
        key: String,
    },
}

/// When a key is deleted. The next write of the key replaces this.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    /// After this time to live, in milliseconds of cluster time.
    AfterMs(u64),
    /// When the lease with this id ends.
    Lease(u64),
}

/// Why a transaction or a command for a lease changed nothing. The response is a [`Response::Mismatch`] with a code in
/// `current`, which [`Rejection::of`] reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The comparison at this position, counted from 0, is the first that does not hold.
    #[error("comparison {0} (counted from 0) does not hold: read its key and try again")]
    Comparison(usize),
    /// The lease does not exist, or is overdue.
    #[error("the lease has expired, was revoked, or never existed: get a new one, and set its keys again")]
    NoLease,
    /// The key does not have the prefix of the lease.
    #[error("the key does not begin with the prefix of the lease: get a lease with a shorter prefix")]
    OutsideLease,
    /// The lease is at [`LEASE_KEYS_MAX`] or [`LEASE_BYTES_MAX`].
    #[error(
        "a lease holds at most {LEASE_KEYS_MAX} keys, of {LEASE_BYTES_MAX} bytes without their values: use another lease"
    )]
    LeaseFull,
    /// The state is at [`EXPIRING_MAX`] or [`EXPIRING_BYTES_MAX`].
    #[error(
        "the cluster holds at most {EXPIRING_MAX} leases and keys that expire, of {EXPIRING_BYTES_MAX} bytes without \
         their values: delete some, or wait until they expire; `quorate lease usage` shows who holds them"
    )]
    TooMany,
    /// The transaction is over a limit, has an invalid key, or writes a key twice.
    #[error(
        "a transaction has at most {OPERATIONS_MAX} comparisons, {OPERATIONS_MAX} writes and {TRANSACTION_BYTES_MAX} \
         bytes of keys and values, and writes each key once: split it"
    )]
    Invalid,
    /// The token of the client holds its share of [`EXPIRING_MAX`] or [`EXPIRING_BYTES_MAX`].
    #[error(
        "this token holds its share of the leases and keys that expire, which is {SHARE_TIMES} times what is still free: delete \
         some, or wait until they expire; `quorate lease usage` shows who holds them"
    )]
    ShareUsed,
}

impl Transaction {
    /// Checks the limits, and that no key is written twice. The error names the first rule that is broken.
    pub(crate) fn check(&self) -> Result<(), String> {
        for (name, count) in [("comparisons", self.comparisons.len()), ("writes", self.writes.len())] {
            if count > OPERATIONS_MAX {
                return Err(format!(
                    "the transaction has {count} {name}, the limit is {OPERATIONS_MAX}: split it"
                ));
            }
        }
        if self.values().any(|value| value.len() > VALUE_BYTES_MAX) {
            return Err(format!("a value has more than {VALUE_BYTES_MAX} bytes: split it over several keys"));
        }
        let bytes: usize = self.values().map(Bytes::len).chain(self.keys().map(str::len)).sum();
        if bytes > TRANSACTION_BYTES_MAX {
            return Err(format!(
                "the transaction has {bytes} bytes of keys and values, the limit is {TRANSACTION_BYTES_MAX}: split it"
            ));
        }
        self.keys().try_for_each(check_key).map_err(|error| error.to_string())?;
        let mut written = BTreeSet::new();
        match self.writes.iter().map(Operation::key).enumerate().find(|(_, key)| !written.insert(*key)) {
            Some((position, key)) => Err(format!(
                "write {position} (counted from 0) is the second one of the key {key:?}: write each key once"
            )),
            None => Ok(()),
        }
    }

    /// The keys that it compares or writes.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &str> {
        let compared = self.comparisons.iter().map(|comparison| &*comparison.key);
        compared.chain(self.writes.iter().map(Operation::key))
    }

    /// The values that it compares or writes.
    pub(crate) fn values(&self) -> impl Iterator<Item = &Bytes> {
        let compared = self.comparisons.iter().filter_map(|comparison| comparison.value.as_ref());
        compared.chain(self.writes.iter().filter_map(Operation::value))
    }

    /// The keys that it lets expire.
    pub(crate) fn expiring(&self) -> impl Iterator<Item = (&str, Expiry)> {
        self.writes.iter().filter_map(|write| match write {
            Operation::Put { key, expiry, .. } => Some((&**key, (*expiry)?)),
            Operation::Delete { .. } => None,
        })
    }
}

impl Comparison {
    /// The condition of a compare-and-set.
    pub fn new(key: String, expect: Expect) -> Self {
        let (one_of, none_of, value) = match expect {
            Expect::Absent => (None, Some(Revisions::Any), None),
            Expect::Revision(revision) => (Some(Revisions::These(vec![revision])), None, None),
            Expect::Value(value) => (None, None, Some(value)),
        };
        Self { key, condition: Condition { one_of, none_of }, value }
    }
}

impl Operation {
    pub(crate) fn key(&self) -> &str {
        let (Self::Put { key, .. } | Self::Delete { key }) = self;
        key
    }

    pub(crate) fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Put { value, .. } => Some(value),
            Self::Delete { .. } => None,
        }
    }
}

impl Rejection {
    /// Their codes count down from `u64::MAX`. Sessions store responses, so add to the end only.
    const CODED: [Self; 6] =
        [Self::NoLease, Self::OutsideLease, Self::LeaseFull, Self::TooMany, Self::Invalid, Self::ShareUsed];

    /// The rejection in the response to a transaction or to a command for a lease, if there is one.
    pub fn of(response: &Response) -> Option<Self> {
        let Response::Mismatch { current: Some(code) } = response else { return None };
        let coded = Self::CODED.into_iter().find(|known| Response::from(*known) == *response);
        coded.or_else(|| usize::try_from(*code).ok().map(Self::Comparison))
    }
}

impl From<Rejection> for Response {
    fn from(rejection: Rejection) -> Self {
        let code = match rejection {
            Rejection::Comparison(position) => position as u64,
            _ => u64::MAX - Rejection::CODED.iter().take_while(|known| **known != rejection).count() as u64,
        };
        Self::Mismatch { current: Some(code) }
    }
}
