//! Whole decoding of JSON that another program wrote.
//!
//! Such JSON may spell a value differently: with an alias, `1` for `1.0`, or an explicit null. So a part that differs is only lost if
//! replacing it does not change the decoded value.

use std::borrow::Cow;

use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::cbor::{Scalar, part};
use crate::loss::Tree;
use crate::{Digest, Error, Result, digest};

/// Where JSON comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// A request. No part of it may be lost.
    Request,
    /// Stored data, which has no default marks. An unknown field may be lost if it is null, false, zero or empty, unless its struct
    /// also lacks a field that the reader writes, as after a rename.
    Stored,
}

/// Decodes JSON whole.
///
/// # Errors
///
/// If the bytes are no such value, or the value has [lost](Error::lost) a part.
pub fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8], source: Source) -> Result<T> {
    let value = serde_json::from_slice(bytes).map_err(Error::new)?;
    let again = serde_json::to_vec(&value).map_err(Error::new)?;
    let lost = if again == bytes { Vec::new() } else { lost(bytes, &again, source, decoded_digest::<T>)? };
    Error::refuse_lost(lost).map(|()| value)
}

fn decoded_digest<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<Digest> {
    digest(&serde_json::from_slice::<T>(bytes).ok()?).ok()
}

fn lost(
    bytes: &[u8],
    again: &[u8],
    source: Source,
    decode: fn(&[u8]) -> Option<Digest>,
) -> Result<Vec<String>> {
    let mut tree = parse(bytes)?;
    let (mut suspects, changed) = tree.compare(parse(again)?);
    suspects.extend(changed);
    if suspects.is_empty() {
        return Ok(Vec::new());
    }
    if source == Source::Stored {
        tree.mark_empty(|node| match part(bytes, node.value.clone()) {
            [b'{', ..] => true,
            value => matches!(value, b"null" | b"false" | b"0" | b"0.0" | b"\"\"" | b"[]"),
        });
    }
    // A string is replaced by a string, to find an unknown variant that `serde(other)` accepts.
    let replace = |value: &[u8]| -> &'static [u8] {
        match value {
            b"true" => b"false",
            b"false" => b"true",
            // The reader may skip these. In one trial, they would hide a field of the same name that another variant ignores.
            b"null" | b"0" | b"0.0" | b"[]" | b"{}" => br#"[["?"],false]"#,
            br#""""# => br#""!\u0000""#,
            [b'"', ..] => br#""?\u0000""#,
            _ => br#"[["?"],true]"#,
        }
    };
    // A default may be random or the time. Then only an error shows that the reader looks at a part.
    let original = decode(bytes).filter(|first| decode(bytes) == Some(*first));
    let is_same =
        |bytes: &[u8]| decode(bytes).is_some_and(|other| original.is_none_or(|original| original == other));
    Ok(tree.paths(&tree.ignored(bytes, suspects, &[], replace, &is_same)?))
}

/// Finds the parts in the text. A `serde_json::Value` would round large numbers and drop repeated keys.
fn parse(bytes: &[u8]) -> Result<Tree<'_>> {
    serde_json::from_slice::<IgnoredAny>(bytes).map_err(Error::new)?;
    let (mut tree, mut offset, mut name) = (Tree::default(), 0, None);
    while let Some(&first) = bytes.get(offset) {
        let start = offset;
        offset += 1;
        match first {
            b'[' | b'{' => tree.begin(name.take(), start, first.into())?,
            b']' | b'}' => tree.end(offset),
            b',' | b':' | ..=b' ' => {}
            _ => {
                let mut values = serde_json::Deserializer::from_slice(part(bytes, start..bytes.len()))
                    .into_iter::<IgnoredAny>();
                values.next().transpose().map_err(Error::new)?;
                offset = start + values.byte_offset();
                let text = part(bytes, start..offset);
                if part(bytes, offset..bytes.len()).trim_ascii_start().starts_with(b":") {
                    name = Some((start, normalize(text)));
                } else {
                    tree.begin(name.take(), start, Scalar::Text(&normalize(text)).digest())?;
                    tree.end(offset);
                }
            }
        }
    }
    Ok(tree)
}

/// A string without quotes and escapes, or the shortest form of a fraction. These need no trials. A large map would take too many.
fn normalize(text: &[u8]) -> Cow<'_, [u8]> {
    let normal = match text {
        [b'"', content @ .., b'"'] if !content.contains(&b'\\') => return content.into(),
        [b'"', ..] => serde_json::from_slice::<String>(text).ok(),
        _ if text.contains(&b'.') => {
            serde_json::from_slice::<f64>(text).ok().map(|number| number.to_string())
        }
        _ => None,
    };
    normal.map_or(text.into(), |normal| normal.into_bytes().into())
}
