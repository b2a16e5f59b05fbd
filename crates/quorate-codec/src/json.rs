//! JSON that holds a value exactly, and whole decoding of JSON that another program wrote.
//!
//! Such JSON may spell a value differently: with an alias, `1` for `1.0`, or an explicit null. So a part that differs is only lost if
//! replacing it does not change the decoded value.

mod changes;
mod numeral;
mod syntax;

use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use self::changes::Changes;
use self::syntax::{Json, has_same_tokens, tokens};
use crate::cbor::Scalar;
use crate::comparison::{Comparison, Trials};
use crate::tree::{Document, NodeSet};
use crate::walker::{Content, Observer, Step, Walk, write};
use crate::{Digest, Error, Result, check_same, digest};

/// The nesting at which `serde_json` refuses to decode.
const DECODED_DEPTH_LIMIT: usize = 128;

/// Where JSON comes from. That decides which fields the reader's type may lack.
///
/// Except for [`Stored`](Self::Stored), the text is also refused if it repeats a key, has an array in place of a struct, or has a number
/// that the type rounds. That includes a number in a string, such as the seconds of a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// A request. No field may be lost. The fraction of a float may have surplus digits, because many programs print 17 digits, except
    /// below an alias.
    Request,
    /// A query. An unknown field may be lost if it is null. With any other value it may be a filter, even with false or zero.
    Query {
        /// Whether [`encode`] has written it. If not, the fraction of a float may have surplus digits.
        is_exact: bool,
    },
    /// An answer or a response that [`encode`] has written. An unknown field may be lost as in stored data.
    Answer,
    /// Stored data, which has no default marks. An unknown field may be lost if it is null, false, zero or empty, unless its struct
    /// also lacks a field that the reader writes, as after a rename.
    Stored,
}

/// Encodes a value as `serde_json::to_vec` does.
///
/// # Errors
///
/// If JSON cannot hold the value: it has a float that is not finite, `Some` around null, a map key such as a tuple, or more levels than
/// `serde_json` reads.
pub fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>> {
    let bytes = serde_json::to_vec(value).map_err(Error::new)?;
    if is_too_deep(&bytes) || tokens(&bytes).any(|token| token == b"null") && has_false_null(&value)? {
        check_same(value, &serde_json::from_slice(&bytes).map_err(Error::new)?)?;
    }
    Ok(bytes)
}

/// Decodes JSON whole.
///
/// # Errors
///
/// If the bytes are no such value, or the value has [lost](Error::lost) a part.
pub fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8], source: Source) -> Result<T> {
    let value = serde_json::from_slice(bytes).map_err(Error::new)?;
    let again = serde_json::to_vec(&value).map_err(Error::new)?;
    if again != bytes {
        check(bytes, again, source, decoded_digest::<T>)?;
    }
    Ok(value)
}

fn is_too_deep(bytes: &[u8]) -> bool {
    let mut depth = 0;
    for token in tokens(bytes) {
        match token {
            b"[" | b"{" if depth + 1 == DECODED_DEPTH_LIMIT => return true,
            b"[" | b"{" => depth += 1,
            b"]" | b"}" => depth -= 1,
            _ => {}
        }
    }
    false
}

/// Whether the value has a scalar that JSON cannot hold. `serde_json` writes null for it.
fn has_false_null(value: &dyn Walk) -> Result<bool> {
    struct Search {
        is_found: bool,
    }
    impl Observer for Search {
        fn enter(&mut self, _: Step, _: u64, _: usize) {}

        fn leave(&mut self, content: &Content, _: u64, _: &mut Vec<u8>) {
            self.is_found |= match content {
                Content::Scalar(Scalar::Null(somes)) => *somes > 0,
                Content::Scalar(Scalar::Float(number)) => !number.is_finite(),
                _ => false,
            };
        }
    }

    let mut search = Search { is_found: false };
    write(value, Some(&mut search))?;
    Ok(search.is_found)
}

fn decoded_digest<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<Digest> {
    digest(&serde_json::from_slice::<T>(bytes).ok()?).ok()
}

/// Compares a text with the text `again` of its decoded value.
fn check(
    bytes: &[u8],
    mut again: Vec<u8>,
    source: Source,
    decode: fn(&[u8]) -> Option<Digest>,
) -> Result<()> {
    serde_json::from_slice::<IgnoredAny>(bytes).map_err(Error::new)?;
    if has_same_tokens(bytes, &again) {
        return Ok(());
    }

    // A stored command was accepted by the rules of its day, and must keep its effect in a replay.
    let is_stored = source == Source::Stored;
    let syntax = if is_stored { &Json::Rounding } else { &Json::Exact };
    let allows_surplus = matches!(source, Source::Request | Source::Query { is_exact: false });
    again.shrink_to_fit();
    let mut changes = Changes::new(&again, allows_surplus);
    let comparison = Comparison::new(
        Document::new(bytes, syntax, &[]),
        Document::new(&again, syntax, &[]),
        &mut |node, sent, written| changes.judge(node, sent, written),
    )?;
    let suspects = comparison.missing.union(&comparison.changed);
    if suspects.is_empty() {
        return Ok(());
    }
    let tree = &comparison.tree;
    if !is_stored {
        changes.refuse_evident(tree)?;
    }

    let marked = match source {
        Source::Request => NodeSet::default(),
        Source::Query { .. } => null_fields(&comparison)?,
        Source::Answer | Source::Stored => empty_fields(&comparison)?,
    };
    // A default may be random or the time. Then only an error shows that the reader looks at a part.
    let original = decode(bytes).filter(|first| decode(bytes) == Some(*first));
    let is_same =
        |bytes: &[u8]| decode(bytes).is_some_and(|other| original.is_none_or(|original| original == other));
    let trials = Trials { marked: &marked, omitted: &NodeSet::default(), replace, is_same: &is_same };
    let unjudged = if is_stored { suspects } else { suspects.difference(&changes.kept) };
    Error::refuse_lost(tree.paths(&comparison.ignored(&unjudged, &trials)?))?;
    if is_stored {
        return Ok(());
    }

    let is_original = |bytes: &[u8]| original.is_some() && decode(bytes) == original;
    changes.refuse_hidden(&comparison, &unjudged.difference(&marked), &marked, &is_original)
}

/// The value that a trial puts in place of another. A string is replaced by a string, to find an unknown variant that `serde(other)` accepts.
fn replace(value: &[u8]) -> &'static [u8] {
    match value {
        b"true" => b"false",
        b"false" => b"true",
        // The reader may skip these. In one trial, they would hide a field of the same name that another variant ignores.
        b"null" | b"0" | b"0.0" | b"[]" | b"{}" => br#"[["?"],false]"#,
        br#""""# => br#""!\u0000""#,
        [b'"', ..] => br#""?\u0000""#,
        _ => br#"[["?"],true]"#,
    }
}

fn null_fields(Comparison { tree, .. }: &Comparison) -> Result<NodeSet> {
    let mut fields = NodeSet::default();
    tree.document.scan(&mut |node, _| {
        if node.is_named() && tree.value(node) == b"null" {
            fields.insert(node);
        }
    })?;
    Ok(fields)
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
