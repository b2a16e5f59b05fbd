//! JSON types of transactions, deletions by prefix and leases.

use serde::{Deserialize, Deserializer, Serialize};

use crate::api::{Blob, BlobError, Expected, Pair, at_most};
use crate::machine::{Expect, Expiry, OPERATIONS_MAX};

/// Maximum time to live of a key or a lease, in milliseconds: ten years.
pub const TTL_MS_MAX: u64 = 315_360_000_000;

/// Writes that are applied together, at one revision, if all comparisons hold.
///
/// ```
/// # use quorate_server::{api::TransactionRequest, machine::Expect};
/// let rename = TransactionRequest::default()
///     .expect("old", &Expect::Revision(5))
///     .expect("new", &Expect::Absent)
///     .delete("old")
///     .put("new", b"value");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = r#"an object with "expect" and "writes""#)]
pub struct TransactionRequest {
    #[serde(default, deserialize_with = "operations")]
    pub(crate) expect: Vec<Compared>,
    #[serde(default, deserialize_with = "operations")]
    pub(crate) writes: Vec<RequestStep>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = r#"a comparison such as {"key": "a", "expect": "absent"}"#)]
pub(crate) struct Compared {
    pub(crate) key: String,
    pub(crate) expect: Expected,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum RequestStep {
    Put {
        key: String,
        value: Blob,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl_ms: Option<u64>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<u64>,
    },
    Delete {
        key: String,
    },
}

/// Response to a transaction whose comparisons held.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Transacted {
    /// Revision of all its changes; `None` if it changed no key.
    pub revision: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PrefixRequest {
    pub(crate) prefix: String,
}

/// Response to a deletion by prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PrefixDeleted {
    /// Number of deleted keys.
    pub deleted: u64,
    /// Whether keys with the prefix are left, because one request deletes a limited number.
    pub more: bool,
    /// Revision of the deletion, if it has removed the last keys with the prefix.
    pub revision: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LeaseRequest {
    pub(crate) ttl_ms: u64,
    /// By default, that of the access token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) prefix: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LeaseGranted {
    pub(crate) id: u64,
    pub(crate) ttl_ms: u64,
}

/// A lease and its keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaseInfo {
    /// Id of the lease.
    pub id: u64,
    /// Time to live after each renewal, in milliseconds.
    pub ttl_ms: u64,
    /// Time until the lease ends, as the member that responds estimates it, in milliseconds.
    pub remaining_ms: u64,
    /// The lease holds only keys with this prefix.
    pub prefix: String,
    /// The keys that are deleted when the lease ends, in ascending order.
    pub keys: Vec<String>,
}

/// One page of the leases, in ascending order of their ids.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeasePage {
    /// The leases. There may be none although more follow.
    pub leases: Vec<LeaseSummary>,
    /// First id of the next page, if there is one.
    pub next: Option<u64>,
}

/// A lease in a list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaseSummary {
    /// Id of the lease.
    pub id: u64,
    /// As [`LeaseInfo::ttl_ms`].
    pub ttl_ms: u64,
    /// As [`LeaseInfo::remaining_ms`].
    pub remaining_ms: u64,
    /// As [`LeaseInfo::prefix`].
    pub prefix: String,
    /// Number of its keys.
    pub keys: u64,
    /// Id of the access token that has created it, if that is known.
    pub token: Option<String>,
}

/// How much of the limits on leases and keys that expire is used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaseUsage {
    /// Number of leases and keys that expire, of [`EXPIRING_MAX`](crate::machine::EXPIRING_MAX).
    pub count: u64,
    /// Size of these keys and of the prefixes, of [`EXPIRING_BYTES_MAX`](crate::machine::EXPIRING_BYTES_MAX).
    pub bytes: u64,
    /// The access tokens that hold the most, also revoked ones.
    pub tokens: Vec<TokenUsage>,
}

/// What one access token holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TokenUsage {
    /// Id of the token.
    pub token: String,
    /// As [`LeaseUsage::count`].
    pub count: u64,
    /// As [`LeaseUsage::bytes`].
    pub bytes: u64,
}

/// A pair with its expiry. In JSON, that of a permanent key is a [`Pair`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyInfo {
    /// The key, its value and its revision.
    #[serde(flatten)]
    pub pair: Pair,
    /// The lease with which the key ends, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<u64>,
    /// Time until the key expires, as the member that responds estimates it, in milliseconds. `None` if it is permanent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining_ms: Option<u64>,
}

/// A [`RangePage`](crate::api::RangePage) with the expiry of each key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyInfoPage {
    /// The keys, in ascending order.
    pub entries: Vec<KeyInfo>,
    /// First key of the next page, if there is one.
    pub next: Option<String>,
    /// Revision of the state that was read.
    pub revision: u64,
}

impl TransactionRequest {
    /// The first key whose value, expected or written, cannot be decoded.
    pub(crate) fn invalid_value(&self) -> Option<(&str, BlobError)> {
        let expected = self.expect.iter().filter_map(|compared| match &compared.expect {
            Expected::Value(value) => Some((&compared.key, value)),
            Expected::Absent | Expected::Revision(_) => None,
        });
        let written = self.writes.iter().filter_map(|write| match write {
            RequestStep::Put { key, value, .. } => Some((key, value)),
            RequestStep::Delete { .. } => None,
        });
        expected.chain(written).find_map(|(key, value)| Some((&**key, value.clone().into_bytes().err()?)))
    }

    /// Adds a condition on a key, as it is before the writes.
    pub fn expect(mut self, key: &str, expect: &Expect) -> Self {
        self.expect.push(Compared { key: key.to_owned(), expect: expect.into() });
        self
    }

    /// Sets a key.
    pub fn put(mut self, key: &str, value: &[u8]) -> Self {
        self.writes.push(RequestStep::Put {
            key: key.to_owned(),
            value: value.into(),
            ttl_ms: None,
            lease: None,
        });
        self
    }

    /// Sets a key that expires.
    pub fn put_expiring(mut self, key: &str, value: &[u8], expiry: Expiry) -> Self {
        let (ttl_ms, lease) = match expiry {
            Expiry::AfterMs(ms) => (Some(ms), None),
            Expiry::Lease(id) => (None, Some(id)),
        };
        self.writes.push(RequestStep::Put { key: key.to_owned(), value: value.into(), ttl_ms, lease });
        self
    }

    /// Deletes a key, if it exists.
    pub fn delete(mut self, key: &str) -> Self {
        self.writes.push(RequestStep::Delete { key: key.to_owned() });
        self
    }
}

fn operations<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    at_most(OPERATIONS_MAX, deserializer)
}
