//! Encoding of entries, log ids and votes.

use std::io;

use bytes::Bytes;
use quorate::RaftTypeConfig;
use quorate::type_config::alias::{LogIdOf, VoteOf};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Encodes and decodes what a log stores. The codec is part of the log's format: do not change it while there is data.
pub trait Codec<C: RaftTypeConfig>: Send + Sync + 'static {
    /// Appends an entry, with its log id, to `out`.
    ///
    /// # Errors
    /// If the entry cannot be encoded; `out` may have grown.
    fn encode_entry(entry: &C::Entry, out: &mut Vec<u8>) -> io::Result<()>;

    /// Decodes an entry.
    ///
    /// # Errors
    /// If the bytes are not an entry.
    fn decode_entry(bytes: &[u8]) -> io::Result<C::Entry>;

    /// Same as [`decode_entry`](Self::decode_entry), but the entry may keep `bytes`, or parts of them, instead of a copy.
    ///
    /// The bytes of a recent entry are part of a block of 256 KiB (or of the size of a larger entry), which stays in memory as long as they do. Do not keep
    /// them after the entry is sent or applied.
    ///
    /// # Errors
    /// If the bytes are not an entry.
    fn decode_shared(bytes: &Bytes) -> io::Result<C::Entry> {
        Self::decode_entry(bytes)
    }

    /// Encodes a log id, in at most 2048 bytes.
    ///
    /// # Errors
    /// If it cannot be encoded.
    fn encode_log_id(log_id: &LogIdOf<C>) -> io::Result<Vec<u8>>;

    /// Decodes a log id.
    ///
    /// # Errors
    /// If the bytes are not a log id.
    fn decode_log_id(bytes: &[u8]) -> io::Result<LogIdOf<C>>;

    /// Encodes a vote, in at most 2048 bytes.
    ///
    /// # Errors
    /// If it cannot be encoded.
    fn encode_vote(vote: &VoteOf<C>) -> io::Result<Vec<u8>>;

    /// Decodes a vote.
    ///
    /// # Errors
    /// If the bytes are not a vote.
    fn decode_vote(bytes: &[u8]) -> io::Result<VoteOf<C>>;

    /// The term to store in the header of an entry's record, so that it stays known if the entry is damaged. Zero, the
    /// default, means unknown.
    fn term(_log_id: &LogIdOf<C>) -> u64 {
        0
    }

    /// Approximate size of an entry, in bytes.
    fn entry_size(_entry: &C::Entry) -> u64 {
        size_of::<C::Entry>() as u64
    }
}

/// The default codec: postcard. It is compact, but not self-describing, so serde's `untagged` and `flatten` do not
/// work.
#[derive(Debug, Clone, Copy, Default)]
pub struct Postcard;

impl<C> Codec<C> for Postcard
where
    C: RaftTypeConfig,
    C::Entry: Serialize + DeserializeOwned,
    LogIdOf<C>: Serialize + DeserializeOwned,
    VoteOf<C>: Serialize + DeserializeOwned,
{
    fn encode_entry(entry: &C::Entry, out: &mut Vec<u8>) -> io::Result<()> {
        let buffer = postcard::to_extend(entry, std::mem::take(out)).map_err(invalid)?;
        *out = buffer;
        Ok(())
    }

    fn decode_entry(bytes: &[u8]) -> io::Result<C::Entry> {
        decode(bytes)
    }

    fn encode_log_id(log_id: &LogIdOf<C>) -> io::Result<Vec<u8>> {
        postcard::to_stdvec(log_id).map_err(invalid)
    }

    fn decode_log_id(bytes: &[u8]) -> io::Result<LogIdOf<C>> {
        decode(bytes)
    }

    fn encode_vote(vote: &VoteOf<C>) -> io::Result<Vec<u8>> {
        postcard::to_stdvec(vote).map_err(invalid)
    }

    fn decode_vote(bytes: &[u8]) -> io::Result<VoteOf<C>> {
        decode(bytes)
    }

    fn term(log_id: &LogIdOf<C>) -> u64 {
        // A leader id begins with its term, in both leader id modes.
        let mut bytes = [0u8; 32];
        let encoded = postcard::to_slice(log_id, &mut bytes);
        encoded
            .ok()
            .and_then(|bytes| postcard::take_from_bytes::<u64>(bytes).ok())
            .map_or(0, |(term, _)| term)
    }

    fn entry_size(entry: &C::Entry) -> u64 {
        let size = postcard::serialize_with_flavor(entry, postcard::ser_flavors::Size::default());
        size.map_or(size_of::<C::Entry>() as u64, |size| size as u64)
    }
}

/// Decodes a value and checks that it fills all of `bytes`; this codec never writes trailing bytes.
fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let reason = match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => return Ok(value),
        Ok((_, rest)) => format!("{} unexpected bytes after the value", rest.len()),
        Err(error) => error.to_string(),
    };
    let error =
        format!("the log does not fit the types of this program ({reason}); start the program that wrote it");
    Err(io::Error::new(io::ErrorKind::InvalidData, error))
}

fn invalid(error: postcard::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
