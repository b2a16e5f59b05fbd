//! JSON types of transactions, deletions by prefix and leases.

use serde::{Deserialize, Serialize};

use crate::api::{Blob, Expected, limited};
use crate::machine::{Expect, Expiry};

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
#[serde(deny_unknown_fields)]
pub struct TransactionRequest {
    #[serde(default, deserialize_with = "limited")]
    pub(crate) expect: Vec<Compared>,
    #[serde(default, deserialize_with = "limited")]
    pub(crate) writes: Vec<Step>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Compared {
    pub(crate) key: String,
    pub(crate) expect: Expected,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Step {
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

impl TransactionRequest {
    /// Adds a condition on a key, as it is before the writes.
    pub fn expect(mut self, key: &str, expect: &Expect) -> Self {
        self.expect.push(Compared { key: key.to_owned(), expect: expect.into() });
        self
    }

    /// Sets a key.
    pub fn put(mut self, key: &str, value: &[u8]) -> Self {
        self.writes.push(Step::Put { key: key.to_owned(), value: value.into(), ttl_ms: None, lease: None });
        self
    }

    /// Sets a key that expires.
    pub fn put_expiring(mut self, key: &str, value: &[u8], expiry: Expiry) -> Self {
        let (ttl_ms, lease) = match expiry {
            Expiry::AfterMs(ms) => (Some(ms), None),
            Expiry::Lease(id) => (None, Some(id)),
        };
        self.writes.push(Step::Put { key: key.to_owned(), value: value.into(), ttl_ms, lease });
        self
    }

    /// Deletes a key, if it exists.
    pub fn delete(mut self, key: &str) -> Self {
        self.writes.push(Step::Delete { key: key.to_owned() });
        self
    }
}
