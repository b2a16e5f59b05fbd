//! Compresses a command that only its names make too large. Names repeat in each row of such a command, so they compress well.
//!
//! The result is [`MARK`], and then the named encoding in DEFLATE (RFC 1951). It is written from cluster version 5 on.

use std::borrow::Cow;

use bytes::Bytes;
use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec_with_limit;

/// No value in the named encoding begins with this byte.
const MARK: u8 = 0xff;
/// Maximum size of the named encoding, in bytes. It decides what a member can apply, so it must never fall.
const EXPANDED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Higher levels take several times as long, and save little.
const LEVEL: u8 = 3;

/// `None` if no member would expand the result.
pub(crate) fn compress(named: &[u8]) -> Option<Bytes> {
    (named.len() < EXPANDED_BYTES_MAX).then(|| [&[MARK], &compress_to_vec(named, LEVEL)[..]].concat().into())
}

/// The named encoding in these bytes, which may be compressed.
pub(crate) fn expand(bytes: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    let [MARK, compressed @ ..] = bytes else { return Ok(bytes.into()) };
    let expanded = decompress_to_vec_with_limit(compressed, EXPANDED_BYTES_MAX);
    expanded.map(Cow::Owned).map_err(|error| format!("it cannot be decompressed: {error}"))
}
