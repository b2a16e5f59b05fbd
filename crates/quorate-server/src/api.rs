//! JSON types and HTTP headers shared by server and client.

use std::fmt;
use std::marker::PhantomData;
use std::num::ParseIntError;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
pub use quorate_service::api::{
    AttributesRequest, CLUSTER_HEADER, CONNECTION_IDLE_MAX, Done, ErrorBody, IDEMPOTENCY_HEADER, JoinRequest,
    KeyRetention, LEADER_HEADER, LEADER_ID_HEADER, MemberId, NewMember, NewToken, Outcome, REQUEST_HEADER,
    ReplaceRequest, RevokeRequest, RuleRequest, SnapshotReply, StatusReply, TIMEOUT_HEADER, TokenInfo,
    TokenList, VotersRequest,
};
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::machine::Expect;
pub use crate::requests::{
    KeyInfo, KeyInfoPage, LeaseInfo, LeasePage, LeaseSummary, LeaseUsage, PrefixDeleted, TTL_MS_MAX,
    TokenUsage, Transacted, TransactionRequest,
};

/// Response header: revision of the value that was read.
pub const REVISION_HEADER: &str = "quorate-revision";

/// Response header: the lease of the key that was read, if it has one, or the lease that was renewed.
pub const LEASE_HEADER: &str = "quorate-lease";

/// Response header: time until the key that was read expires, in milliseconds. Absent if it is permanent.
pub const REMAINING_HEADER: &str = "quorate-remaining-ms";

/// Response header of every node: the version of the format of batches, [`BATCH_FORMAT`]. It tells a node from a proxy.
pub const BATCH_HEADER: &str = "quorate-batch";

/// Version of the format of batches. Version 1 had no batches of reads, version 2 no request ids.
pub const BATCH_FORMAT: &str = "3";

/// Response header of a watch: interval of progress events, in milliseconds. If a client receives nothing for several
/// intervals, it has lost the node, or the node has lost the cluster.
pub const PROGRESS_HEADER: &str = "quorate-progress-ms";

/// Maximum number of pairs in one page of a range.
pub const RANGE_LIMIT_MAX: usize = 1000;

/// Maximum size of one page of a range, in bytes of keys and values.
pub const RANGE_BYTES_MAX: usize = 1024 * 1024;

/// Media type of the response of `/v1/range-stream`: lines of JSON.
pub(crate) const RANGE_STREAM_TYPE: &str = "application/x-ndjson";

/// Maximum number of writes or reads in one batch.
pub const BATCH_MAX: usize = 512;

/// Bytes in JSON: text if they are UTF-8 without control characters, base64 otherwise. Line breaks and tabs are text.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = r#"a value such as {"text": "1"} or {"base64": "AP8="}"#)]
pub struct Blob {
    /// The bytes, if they are text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The bytes in base64, if they are not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base64: Option<String>,
}

/// A key with its value and revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair {
    /// The key.
    pub key: String,
    /// Its value.
    pub value: Blob,
    /// Revision of the last write to the key.
    pub revision: u64,
}

/// Response to a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// Revision of this write.
    pub revision: u64,
    /// Revision that the key had before, if it existed.
    pub previous: Option<u64>,
}

/// Response to a deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deleted {
    /// Whether the key existed.
    pub deleted: bool,
    /// Revision of the deleted value.
    pub previous: Option<u64>,
}

/// One page of a range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangePage {
    /// The pairs, in ascending order of keys.
    pub entries: Vec<Pair>,
    /// First key of the next page, if there is one.
    pub next: Option<String>,
    /// Revision of the state that was read.
    pub revision: u64,
}

/// The first or the last line of a streamed range. Each line between them is a [`KeyInfo`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "range", rename_all = "snake_case")]
pub(crate) enum RangeMark {
    Begin {
        revision: u64,
    },
    End {
        keys: u64,
        /// The first key that the limit has left out.
        next: Option<String>,
    },
    Error(ErrorBody),
}

/// Compare-and-set request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CasRequest {
    /// The key.
    pub key: String,
    /// Condition for the write.
    pub expect: Expected,
    /// The new value.
    pub value: Blob,
}

/// Condition of a compare-and-set: `"absent"`, `{"revision": 3}` or `{"value": {"text": "a"}}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Expected {
    /// The key does not exist.
    Absent,
    /// The key was last written at this revision.
    Revision(u64),
    /// The key has this value.
    Value(Blob),
}

/// Several writes in one request. Each is applied or rejected on its own, in this order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchRequest {
    /// At most [`BATCH_MAX`] writes.
    #[serde(deserialize_with = "limited")]
    pub writes: Vec<Write>,
    /// The id of each write, as in [`REQUEST_HEADER`]. Empty if the writes have none.
    #[serde(default, deserialize_with = "limited", skip_serializing_if = "Vec::is_empty")]
    pub requests: Vec<String>,
}

/// A write in a batch: `{"put": {"key": "a", "value": {"text": "1"}}}`, `{"delete": {"key": "a"}}` or
/// `{"cas": {"key": "a", "expect": "absent", "value": {"text": "1"}}}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Write {
    /// Sets a key.
    Put {
        /// The key.
        key: String,
        /// The new value.
        value: Blob,
    },
    /// Deletes a key, if it exists.
    Delete {
        /// The key.
        key: String,
    },
    /// Sets a key if it is as expected.
    Cas(CasRequest),
}

/// Keys to read in one request, all from the same state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadRequest {
    /// At most [`BATCH_MAX`] keys.
    #[serde(deserialize_with = "limited")]
    pub keys: Vec<String>,
}

/// Response to a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchReply<T> {
    /// The result of each write or read, in order.
    pub results: Vec<BatchResult<T>>,
}

/// Result of a write or a read in a batch: the response to the same in a request of its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchResult<T> {
    /// HTTP status.
    pub status: u16,
    /// Body: [`Written`], [`Deleted`], [`Pair`] or [`ErrorBody`].
    pub body: T,
}

/// A change reported by a watch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum WatchEvent {
    /// A key was set.
    Put(Pair),
    /// A key was deleted.
    Delete {
        /// The key.
        key: String,
        /// Revision of the deletion.
        revision: u64,
    },
}

/// The position of a watch, written as `41` or `41-2`: the client has all changes up to a revision, and some of the next revision that
/// it watches.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EventId {
    /// The revision up to which the client has all changes.
    pub revision: u64,
    /// The number of changes that it has after these.
    pub further: usize,
}

/// Why a [`Blob`] is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BlobError {
    /// Neither or both of the fields are set.
    #[error("give either \"text\" or \"base64\"")]
    Fields,
    /// `base64` cannot be decoded.
    #[error("\"base64\" cannot be decoded: {0}")]
    Base64(String),
}

impl Blob {
    /// Returns the bytes.
    ///
    /// # Errors
    ///
    /// [`BlobError`] if neither or both of the fields are set, or the base64 is invalid.
    pub fn into_bytes(self) -> Result<Bytes, BlobError> {
        match (self.text, self.base64) {
            (Some(text), None) => Ok(text.into()),
            (None, Some(base64)) => {
                STANDARD.decode(base64).map(Bytes::from).map_err(|error| BlobError::Base64(error.to_string()))
            }
            _ => Err(BlobError::Fields),
        }
    }
}

impl From<&[u8]> for Blob {
    fn from(bytes: &[u8]) -> Self {
        // JSON needs six characters for each other control character.
        let is_text = |byte: &u8| *byte >= b' ' || matches!(byte, b'\t' | b'\n' | b'\r');
        match std::str::from_utf8(bytes) {
            // Without the early exit of `all`, the compiler checks many bytes at once.
            Ok(text) if bytes.iter().fold(true, |all, byte| all & is_text(byte)) => {
                Self { text: Some(text.to_owned()), base64: None }
            }
            _ => Self { text: None, base64: Some(STANDARD.encode(bytes)) },
        }
    }
}

impl TryFrom<Expected> for Expect {
    type Error = BlobError;

    fn try_from(expected: Expected) -> Result<Self, BlobError> {
        Ok(match expected {
            Expected::Absent => Self::Absent,
            Expected::Revision(revision) => Self::Revision(revision),
            Expected::Value(blob) => Self::Value(blob.into_bytes()?),
        })
    }
}

impl From<&Expect> for Expected {
    fn from(expect: &Expect) -> Self {
        match expect {
            Expect::Absent => Self::Absent,
            Expect::Revision(revision) => Self::Revision(*revision),
            Expect::Value(bytes) => Self::Value(bytes.as_ref().into()),
        }
    }
}

impl FromStr for EventId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let (revision, further) = text.split_once('-').unwrap_or((text, "0"));
        Ok(Self { revision: revision.parse()?, further: further.parse()? })
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self { revision, further: 0 } => write!(f, "{revision}"),
            Self { revision, further } => write!(f, "{revision}-{further}"),
        }
    }
}

/// Decodes at most [`BATCH_MAX`] elements. A decoded write takes far more memory than its shortest JSON, so the limit for
/// the body is not enough.
fn limited<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    at_most(BATCH_MAX, deserializer)
}

pub(crate) fn at_most<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    max: usize,
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    struct Limited<T>(usize, PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Limited<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a list of at most {} elements", self.0)
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Vec<T>, A::Error> {
            let mut elements = Vec::new();
            while let Some(element) = parts.next_element()? {
                if elements.len() >= self.0 {
                    return Err(A::Error::custom(format_args!(
                        "a list may have at most {} elements: split the request",
                        self.0
                    )));
                }
                elements.push(element);
            }
            Ok(elements)
        }
    }

    deserializer.deserialize_seq(Limited(max, PhantomData))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_go_through_json_as_text_or_base64() {
        for (bytes, is_text) in
            [(&b"two\r\n\tlines"[..], true), (b"", true), (b"\xff\x00binary", false), (&[7; 256], false)]
        {
            let json = serde_json::to_string(&Blob::from(bytes)).unwrap();
            assert!(json.len() < bytes.len() * 3 / 2 + 20, "{json}");
            let blob: Blob = serde_json::from_str(&json).unwrap();
            assert_eq!(blob.text.is_some(), is_text);
            assert_eq!(blob.into_bytes().unwrap(), bytes, "{json}");
        }
        assert_eq!(Blob::default().into_bytes(), Err(BlobError::Fields));
        let broken = Blob { text: None, base64: Some("%".into()) };
        assert!(matches!(broken.into_bytes(), Err(BlobError::Base64(_))));
    }

    #[test]
    fn a_compare_and_set_is_easy_to_type() {
        let text = r#"{"key": "k", "expect": "absent", "value": {"text": "v"}}"#;
        let request: CasRequest = serde_json::from_str(text).unwrap();
        assert_eq!(request.expect, Expected::Absent);
        let text = r#"{"key": "k", "expect": {"revision": 3}, "value": {"text": "v"}}"#;
        let request: CasRequest = serde_json::from_str(text).unwrap();
        assert_eq!(Expect::try_from(request.expect), Ok(Expect::Revision(3)));
        assert!(serde_json::from_str::<CasRequest>(r#"{"key": "k", "vlaue": {}}"#).is_err());
    }

    #[test]
    fn a_batch_is_easy_to_type_and_limited() {
        let text = r#"{"writes": [{"put": {"key": "k", "value": {"text": "v"}}}, {"delete": {"key": "k"}}]}"#;
        let request: BatchRequest = serde_json::from_str(text).unwrap();
        let put = Write::Put { key: "k".into(), value: b"v"[..].into() };
        assert_eq!(request.writes, [put, Write::Delete { key: "k".into() }]);
        let many = |count| BatchRequest {
            writes: vec![Write::Delete { key: "k".into() }; count],
            requests: Vec::new(),
        };
        let parse =
            |count| serde_json::from_str::<BatchRequest>(&serde_json::to_string(&many(count)).unwrap());
        assert_eq!(parse(BATCH_MAX).unwrap(), many(BATCH_MAX));
        let error = parse(BATCH_MAX + 1).unwrap_err().to_string();
        assert!(error.contains("at most 512 elements"), "{error}");
    }
}
