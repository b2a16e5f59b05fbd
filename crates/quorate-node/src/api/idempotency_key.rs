//! The name that a client gives to a request, so that it can retry it.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

// These two decide which commands are applied. Never change them: the members would replay their logs differently.

/// Default time for which a key is kept, in cluster time.
pub(crate) const RETENTION: Duration = Duration::from_secs(3600);
/// Maximum number of keys before cluster version 6.
pub(crate) const KEYS_MAX: u64 = 200_000;

/// Maximum of the setting for the retention.
pub(crate) const RETENTION_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// Maximum length of a key, in bytes.
const KEY_BYTES_MAX: usize = 255;

/// A string such as a UUID that a client sends with each copy of a request; see [`Node::propose_with_key`](crate::Node::propose_with_key).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IdempotencyKey {
    pub(crate) client: Option<u64>,
    pub(crate) text: Arc<str>,
    /// The position of the command, if the client's request has several under one key.
    pub(crate) part: u32,
}

/// The text is empty, or too long for an [`IdempotencyKey`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an idempotency key has 1 to {KEY_BYTES_MAX} bytes; use a UUID")]
#[non_exhaustive]
pub struct InvalidIdempotencyKey;

impl IdempotencyKey {
    /// Creates a key. `client` identifies an authenticated client, as the id of its access token does.
    ///
    /// Equal texts of two clients are different keys, so no client gets the response of another. A client's new keys are refused once
    /// they take three times as much memory as is still free for keys. For a single client, that is three quarters of that memory.
    /// Keys without a client have no such share, and can fill it.
    ///
    /// # Errors
    ///
    /// If `text` is empty, or longer than 255 bytes.
    pub fn new(client: Option<u64>, text: &str) -> Result<Self, InvalidIdempotencyKey> {
        if !(1..=KEY_BYTES_MAX).contains(&text.len()) {
            return Err(InvalidIdempotencyKey);
        }
        Ok(Self { client, text: text.into(), part: 0 })
    }
}
