//! Compresses a command that only its names make too large. Names repeat in each row of such a command, so they compress well.
//!
//! The result is [`MARK`], the offset of the value's marks in four bytes (little-endian), and the named encoding in DEFLATE (RFC 1951). The marks
//! are growing offsets, which would not compress. So each of their bytes is stored as its difference to the one [`STRIDE`] bytes before.

use std::borrow::Cow;

use bytes::Bytes;
use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec_with_limit;
use quorate_codec::default_marks;

/// No value in the named encoding begins with this byte.
const MARK: u8 = 0xff;
/// Maximum size of the named encoding, in bytes. It decides what a member can apply, so it must never fall.
const EXPANDED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Higher levels take several times as long, and save little.
const LEVEL: u8 = 3;

/// A multiple of both usual sizes of a mark, which are three and five bytes.
const STRIDE: usize = 15;

/// `None` if no member would expand the result.
pub(crate) fn compress(named: &[u8]) -> Option<Bytes> {
    if named.len() >= EXPANDED_BYTES_MAX {
        return None;
    }
    let offset = default_marks(named).as_ptr().addr().checked_sub(named.as_ptr().addr())?;
    let mut filtered = named.to_vec();
    for (byte, earlier) in filtered.get_mut(offset..)?.iter_mut().skip(STRIDE).zip(named.get(offset..)?) {
        *byte = byte.wrapping_sub(*earlier);
    }
    let offset = u32::try_from(offset).ok()?.to_le_bytes();
    Some([&[MARK][..], &offset, &compress_to_vec(&filtered, LEVEL)].concat().into())
}

/// The named encoding in these bytes, which may be compressed.
pub(crate) fn expand(bytes: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    let [MARK, rest @ ..] = bytes else { return Ok(bytes.into()) };
    let (offset, compressed) = rest.split_first_chunk().ok_or("it is cut short")?;
    let mut named = decompress_to_vec_with_limit(compressed, EXPANDED_BYTES_MAX)
        .map_err(|error| format!("it cannot be decompressed: {error}"))?;

    let marks = named.get_mut(u32::from_le_bytes(*offset) as usize..).ok_or("its marks are missing")?;
    let mut earlier = [0_u8; STRIDE];
    for chunk in marks.chunks_mut(STRIDE) {
        for (byte, earlier) in chunk.iter_mut().zip(&mut earlier) {
            *byte = byte.wrapping_add(*earlier);
            *earlier = *byte;
        }
    }
    Ok(named.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_with_defaults_get_smaller_than_by_position() {
        #[derive(Clone, serde::Serialize, serde::Deserialize)]
        struct Row {
            note: Option<u8>,
            deadline: Option<u8>,
        }
        let rows = vec![Row { note: None, deadline: None }; 6000];
        let named = quorate_codec::encode(&rows).unwrap().bytes;
        let compressed = compress(&named).unwrap();
        assert!(compressed.len() < rows.len(), "{}", compressed.len());
        assert!(expand(&compressed).unwrap() == named);
    }

    /// Only the reader is pinned, because another version of the compressor may choose other blocks.
    #[test]
    fn the_format_is_read() {
        let stored = [&[MARK, 1, 0, 0, 0, 1, 17, 0, !17, 0xff][..], &[7; 17]].concat();
        assert_eq!(expand(&stored).unwrap(), [&[7; 16][..], &[14]].concat());
    }
}
