//! The binary form of batches, in which values need no base64.
//!
//! A client names [`MEDIA_TYPE`] in `Accept`, and for writes also in `Content-Type`. A body is a series of values in postcard:
//!
//! - A request has a request id and a [`BatchWrite`] for each write. The keys of a batch of reads stay in JSON.
//! - A response has the status and the bytes of the body for each operation. With the status 200, that is a `Written`, a `Deleted` or a
//!   `Value` in postcard. An error is in JSON.
//!
//! Postcard stores no names, so a change of any of these types needs another media type.

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::HeaderName;
use serde::{Deserialize, Serialize, Serializer};

use crate::api::BATCH_MAX;
use crate::machine::{Command, Expect};

pub(crate) const MEDIA_TYPE: &str = "application/vnd.quorate.batch.v1";

/// A write, with its key first.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum BatchWrite<'a> {
    Put(&'a str, #[serde(borrow)] ByteSlice<'a>),
    Delete(&'a str),
    Cas(&'a str, Expect, ByteSlice<'a>),
}

/// Serde would write a plain slice byte by byte.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(crate) struct ByteSlice<'a>(pub(crate) &'a [u8]);

impl Serialize for ByteSlice<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

impl BatchWrite<'_> {
    /// The command, whose value is a part of the `body` from which this write was decoded.
    pub(crate) fn into_command(self, body: &Bytes) -> Command {
        match self {
            Self::Put(key, value) => Command::Put { key: key.to_owned(), value: body.slice_ref(value.0) },
            Self::Delete(key) => Command::Delete { key: key.to_owned() },
            Self::Cas(key, expect, value) => {
                Command::Cas { key: key.to_owned(), expect, value: body.slice_ref(value.0) }
            }
        }
    }
}

/// Whether the first media type in this header is that of the binary form.
pub(crate) fn is_named(headers: &HeaderMap, name: HeaderName) -> bool {
    let first = headers.get(name).and_then(|types| types.to_str().ok()?.split([',', ';']).next());
    first.is_some_and(|first| first.trim().eq_ignore_ascii_case(MEDIA_TYPE))
}

/// Adds a value to a body.
pub(crate) fn append(body: &mut Vec<u8>, value: &impl Serialize) {
    // Only a sequence of unknown length could fail, and these types have none.
    let _ = postcard::to_io(value, body);
}

/// Decodes the values of a body.
pub(crate) fn decode_all<'a, T: Deserialize<'a>>(mut body: &'a [u8]) -> Result<Vec<T>, String> {
    let mut values = Vec::new();
    while !body.is_empty() {
        if values.len() == BATCH_MAX {
            return Err(format!("a batch may have at most {BATCH_MAX} operations: split the request"));
        }
        let (value, rest) = postcard::take_from_bytes(body).map_err(|error| {
            format!("operation {} of the batch cannot be read ({error}): send it in JSON", values.len() + 1)
        })?;
        values.push(value);
        body = rest;
    }
    Ok(values)
}
