//! Whole decoding of JSON that another program wrote.
//!
//! Such JSON may spell a value differently: with an alias, `1` for `1.0`, or an explicit null. So a part that differs is only lost if
//! replacing it does not change the decoded value.

use std::borrow::Cow;
use std::ops::Range;

use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::cbor::{Scalar, part};
use crate::comparison::{Comparison, Trials};
use crate::tree::{Document, Kind, NodeSet, Syntax, Token};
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
    let lost = if again == bytes { Vec::new() } else { lost(bytes, again, source, decoded_digest::<T>)? };
    Error::refuse_lost(lost).map(|()| value)
}

fn decoded_digest<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<Digest> {
    digest(&serde_json::from_slice::<T>(bytes).ok()?).ok()
}

fn lost(
    bytes: &[u8],
    mut again: Vec<u8>,
    source: Source,
    decode: fn(&[u8]) -> Option<Digest>,
) -> Result<Vec<String>> {
    serde_json::from_slice::<IgnoredAny>(bytes).map_err(Error::new)?;
    if has_same_tokens(bytes, &again) {
        return Ok(Vec::new());
    }

    again.shrink_to_fit();
    let comparison = Comparison::new(Document::new(bytes, &Json, &[]), Document::new(&again, &Json, &[]))?;
    drop(again);
    let suspects = comparison.missing.union(&comparison.changed);
    if suspects.is_empty() {
        return Ok(Vec::new());
    }

    let marked = if source == Source::Stored { empty_fields(&comparison)? } else { NodeSet::default() };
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
    let trials = Trials { marked: &marked, omitted: &NodeSet::default(), replace, is_same: &is_same };
    Ok(comparison.tree.paths(&comparison.ignored(&suspects, &trials)?))
}

/// Whether two valid texts differ only in white space.
fn has_same_tokens(ours: &[u8], theirs: &[u8]) -> bool {
    let mut token = next_token(ours, 0);
    let mut twin = next_token(theirs, 0);
    while part(ours, token.clone()) == part(theirs, twin.clone()) {
        if token.is_empty() {
            return true;
        }
        token = next_token(ours, token.end);
        twin = next_token(theirs, twin.end);
    }
    false
}

/// The fields that are empty, and have only such fields. A field beside a gained one may be its former name, and does not count.
fn empty_fields(Comparison { tree, extended, .. }: &Comparison) -> Result<NodeSet> {
    let mut fields = NodeSet::default();
    // The start of the last node that did not count. Descendants come right before their node, and have a higher start.
    let mut rejected_start = 0;
    tree.document.scan(&mut |node, parent| {
        let is_empty = match tree.value(node) {
            [b'{', ..] => rejected_start < node.start,
            value => matches!(value, b"null" | b"false" | b"0" | b"0.0" | b"\"\"" | b"[]"),
        };
        if is_empty && node.is_named() && !extended.contains(parent) {
            fields.insert(node);
        } else {
            rejected_start = node.start;
        }
    })?;
    Ok(fields)
}

/// Finds the parts in valid text. A `serde_json::Value` would round large numbers and drop repeated keys.
struct Json;

impl Syntax for Json {
    fn token(&self, bytes: &[u8], offset: usize, parent: Kind) -> Result<Token> {
        let digest = |token: &Range<usize>| Scalar::Text(&normalize(part(bytes, token.clone()))).digest();
        let mut head = next_token(bytes, offset);
        let mut name = 0;
        if parent == Kind::Map && matches!(bytes.get(head.start), Some(b'"')) {
            name = digest(&head);
            head = next_token(bytes, head.end);
        }
        match bytes.get(head.start) {
            Some(b'[') => Ok(Token::Begin { kind: Kind::Array, name, head, own: b'['.into() }),
            Some(b'{') => Ok(Token::Begin { kind: Kind::Map, name, head, own: b'{'.into() }),
            Some(b']' | b'}') => Ok(Token::End { end: head.end }),
            Some(_) => Ok(Token::Begin { kind: Kind::Scalar, name, own: digest(&head), head }),
            None => Err(Error::new("the text ends within a value")),
        }
    }

    fn name<'a>(&self, bytes: &'a [u8], start: usize) -> Cow<'a, [u8]> {
        normalize(part(bytes, next_token(bytes, start)))
    }
}

/// The next bracket, brace or scalar of valid text. Empty at the end.
fn next_token(bytes: &[u8], offset: usize) -> Range<usize> {
    let mut rest = part(bytes, offset..bytes.len());
    while let [b',' | b':' | ..=b' ', tail @ ..] = rest {
        rest = tail;
    }
    let start = bytes.len() - rest.len();
    let length = match rest {
        [b'[' | b']' | b'{' | b'}', ..] => 1,
        [b'"', content @ ..] => rest.len() - after_string(content).len(),
        _ => rest.iter().position(|byte| matches!(byte, b',' | b']' | b'}' | ..=b' ')).unwrap_or(rest.len()),
    };
    start..start + length
}

/// The text after the closing quote.
fn after_string(mut text: &[u8]) -> &[u8] {
    loop {
        match text {
            [b'"', rest @ ..] => return rest,
            [b'\\', _, rest @ ..] | [_, rest @ ..] => text = rest,
            [] => return text,
        }
    }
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
