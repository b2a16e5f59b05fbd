//! A range in parts, for a client that asks again.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::key::NAME_BYTES_MAX;

/// Size of the stored rows at which a page ends early, in bytes: 1 MiB.
pub const PAGE_BYTES_MAX: usize = 1024 * 1024;

/// The first byte of a cursor.
const FORMAT: u8 = 1;

/// Some rows of a range, from [`Rows::page`](crate::Rows::page).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<K, V> {
    /// The keys and values, in the direction of the range.
    pub rows: Vec<(K, V)>,
    /// Where the next page begins. `None` if no row follows.
    pub next: Option<Cursor>,
}

/// A position between two keys of a table. As text, it is safe in a URL.
///
/// It is valid on each member, in both directions, and after any change of the rows. It only shortens a range, so a client cannot reach
/// other rows with a cursor of its own making. It is not encrypted: it contains the last key of its page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Cursor {
    /// The least name after the position, without the name of the table.
    pub(crate) position: Vec<u8>,
}

/// A text is no [`Cursor`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is no cursor; pass `next` of the previous page unchanged, or no cursor for the first page")]
#[non_exhaustive]
pub struct InvalidCursor;

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = [&[FORMAT], &self.position[..], &checksum(&self.position)].concat();
        f.write_str(&BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Cursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<Self, InvalidCursor> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).map_err(|_| InvalidCursor)?;
        match bytes.split_last_chunk() {
            Some(([FORMAT, position @ ..], stored))
                if position.len() <= NAME_BYTES_MAX && *stored == checksum(position) =>
            {
                Ok(Self { position: position.to_vec() })
            }
            _ => Err(InvalidCursor),
        }
    }
}

impl From<Cursor> for String {
    fn from(cursor: Cursor) -> Self {
        cursor.to_string()
    }
}

impl TryFrom<String> for Cursor {
    type Error = InvalidCursor;

    fn try_from(text: String) -> Result<Self, InvalidCursor> {
        text.parse()
    }
}

/// A cursor that was cut short would name an earlier position, and its client would get rows twice, or miss some.
fn checksum(position: &[u8]) -> [u8; 4] {
    (xxhash_rust::xxh3::xxh3_64(position) as u32).to_le_bytes()
}
