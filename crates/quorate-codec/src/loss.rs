//! Whole decoding: compares the bytes that were written with those of the decoded value.
//!
//! Equal bytes pass at once. Otherwise both are parsed into trees. A part that the reader does not write again is a *suspect*: the reader
//! has lost it, or only skips it. A trial tells which: if other bytes in its place make no difference, the reader ignores it.

use std::borrow::Cow;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cbor::{ARRAY, END, Input, MAP, SOME, Scalar, mix, part};
use crate::comparison::{Comparison, Trials};
use crate::decoder::{Recode, read, recode};
use crate::error::Cause;
use crate::tree::{Document, Kind, NodeSet, Syntax, Token, Tree};
use crate::walker::{Walked, write};
use crate::{Depth, Error, Result};

/// A value that few types accept, and none has as its default.
pub(crate) const UNEXPECTED: &[u8] = &[ARRAY, ARRAY, 0x61, b'?', END, 0xf5, END];

/// Maximum number of times that a check decodes a changed copy of `bytes`.
pub(crate) fn trials_max(bytes: &[u8]) -> usize {
    ((8 << 20) / bytes.len().max(1)).max(64)
}

/// Decodes what [`encode`](crate::encode) wrote, possibly for another version of the type.
///
/// # Errors
///
/// If the bytes are no such value, or the value has [lost](Error::lost) more than fields with the writer's default.
pub fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    decode_dropping(bytes, &[])
}

/// As [`decode`], but the value may lose the fields at the paths that are `dropped`, and all within them.
///
/// # Errors
///
/// As [`decode`].
pub fn decode_dropping<T: Serialize + DeserializeOwned>(bytes: &[u8], dropped: &[&str]) -> Result<T> {
    let mut value: T = read(bytes).or_else(|error| read(&without_denied(bytes, error, recode::<T>)?))?;
    let mut found = loss(bytes, write(&&value, None)?, recode::<T>, dropped)?;
    if let Some(rest) = found.without_collected_defaults {
        value = read(&rest)?;
        found = loss(bytes, write(&&value, None)?, recode::<T>, dropped)?;
    }
    Error::refuse_lost(found.paths).map(|()| value)
}

/// Whether a path of a state is one of those that are `dropped`, or lies within one.
pub fn is_dropped(path: &str, dropped: &[&str]) -> bool {
    fn steps(path: &str) -> impl Iterator<Item = &str> {
        path.split(['.', '[']).filter(|step| !step.is_empty())
    }
    dropped.iter().any(|dropped| {
        let mut path = steps(path);
        // JSON does not tell the key of a map from a field, or a tuple from a list.
        steps(dropped).all(|step| {
            path.next()
                .is_some_and(|own| own == step || step == "]" || own == "]" && step.parse::<u8>().is_ok())
        })
    })
}

/// The bytes of the default marks in what [`encode`](crate::encode) wrote.
pub fn default_marks(bytes: &[u8]) -> &[u8] {
    let mut input = Input::new(bytes);
    drop(unordered(&mut input, Depth::default()));
    let mut marks = input.offset..input.offset;
    while input.offset < bytes.len() && matches!(input.integer(), Ok(0..)) {
        marks.end = input.offset;
    }
    part(bytes, marks)
}

/// Removes the marked fields that a type with `deny_unknown_fields` rejects.
fn without_denied(bytes: &[u8], mut error: Error, recode: Recode) -> Result<Vec<u8>> {
    let Ok(tree) = Tree::parse(Document::new(bytes, &Cbor, &[]), &mut |_| ()) else { return Err(error) };
    let Ok(marked) = marked_nodes(&tree) else { return Err(error) };
    let mut denied = NodeSet::default();
    for _ in 0..trials_max(bytes) {
        // An untagged enum does not tell which field it has rejected.
        let name = if let Cause::UnknownField(name) = error.cause() { Some(name.as_bytes()) } else { None };
        let count = denied.len();
        tree.visit(&marked, |node, _| {
            if node.is_named() && (name.is_none() || tree.name(node).as_deref() == name) {
                denied.insert(node);
            }
        });
        if denied.len() == count {
            break;
        }
        let rest = tree.without(&denied);
        match recode(&rest, None) {
            Ok(_) => return Ok(rest),
            Err(_) if name.is_none() => break,
            Err(next) => error = next,
        }
    }
    Err(error)
}

/// What a decoded value has made of the bytes.
#[derive(Default)]
struct Loss {
    paths: Vec<String>,
    /// The bytes without the marked fields that a flattened map has collected, if there are any. These are among the `paths`.
    without_collected_defaults: Option<Vec<u8>>,
}

fn loss(bytes: &[u8], again: Walked, recode: Recode, dropped: &[&str]) -> Result<Loss> {
    let mut input = Input::new(bytes);
    let is_equal = if bytes.starts_with(&again.bytes) {
        input.offset = again.bytes.len();
        true
    } else {
        unordered(&mut input, Depth::default())?
            == unordered(&mut Input::new(&again.bytes), Depth::default())?
    };
    let key_marks = read_marks(input, |_| ())?;
    if is_equal && keys_hash(bytes, &key_marks)? == keys_hash(&again.bytes, &again.key_marks)? {
        return Ok(Loss::default());
    }

    let comparison = Comparison::new(
        Document::new(bytes, &Cbor, &key_marks),
        Document::new(&again.bytes, &Cbor, &again.key_marks),
        &mut |_, _, _| (),
    )?;
    let Comparison { tree, missing, changed, with_other_role, extended, .. } = &comparison;
    let digest = again.digest;
    drop(again);

    let marked = marked_nodes(tree)?;
    let is_same = |bytes: &[u8]| recode(bytes, None).is_ok_and(|other| other.digest == digest);
    // A reader with a further field may lose none. The two could be one renamed field, which would come back with its new default.
    let losable = if extended.is_empty() { marked.clone() } else { NodeSet::default() };
    let mut lost = missing.difference(&losable);
    // A field that the reader rejects or collects would make a difference in every trial.
    let omitted = missing.intersection(&losable);
    // A skipped field holds the reader's default. One that was renamed with an alias does not.
    if !lost.is_empty() && is_same(&tree.without(missing)) && is_same(&tree.without(&omitted)) {
        let trials =
            Trials { marked: &losable, omitted: &omitted, replace: |_| UNEXPECTED, is_same: &is_same };
        lost = comparison.ignored(&lost, &trials)?;
    }

    // Before the paths are made, because their number is limited: dropped fields must not hide another loss.
    let mut unwanted = NodeSet::default();
    tree.visit(&lost.union(changed), |node, ancestors| {
        if !dropped.iter().any(|path| tree.is_within(path, node, ancestors)) {
            unwanted.insert(node);
        }
    });

    let collected_defaults = with_other_role.intersection(&marked);
    Ok(Loss {
        paths: tree.paths(&unwanted),
        without_collected_defaults: (!collected_defaults.is_empty())
            .then(|| tree.without(&collected_defaults)),
    })
}

/// The nodes with a default mark. Damaged marks may point at unnamed nodes, or at none.
fn marked_nodes(tree: &Tree) -> Result<NodeSet> {
    let mut marked = NodeSet::default();
    read_marks(input_at(tree.document.bytes, tree.root.end), |offset| {
        if offset < tree.root.end {
            marked.insert_named(offset);
        }
    })?;
    Ok(marked)
}

/// A hash of the collected keys among these key marks, in any order.
fn keys_hash(bytes: &[u8], offsets: &[usize]) -> Result<u64> {
    offsets.iter().filter(|offset| bytes.get(**offset) != Some(&MAP)).try_fold(0_u64, |sum, offset| {
        Ok(sum.wrapping_add(Input::new(part(bytes, *offset..bytes.len())).scalar()?.digest()))
    })
}

/// A hash that sees no order of elements and entries. It saves the trees for a hash map, which never gives the same bytes again.
fn unordered(input: &mut Input, mut depth: Depth) -> Result<u64> {
    let first @ (ARRAY | MAP | SOME) = input.peek()? else { return Ok(input.scalar()?.digest()) };
    input.offset += 1;
    depth.descend(Depth::WRAPPER)?;
    let mut sum = if first == SOME { unordered(input, depth)? } else { 0 };
    while first != SOME && !input.accept(END)? {
        let hash = unordered(input, depth)?;
        sum = sum.wrapping_add(if first == MAP { mix(hash, unordered(input, depth)?) } else { hash });
    }
    Ok(mix(first.into(), sum))
}

/// Passes on the default marks, and returns the key marks.
fn read_marks(mut input: Input, mut mark: impl FnMut(usize)) -> Result<Vec<usize>> {
    let mut key_marks = Vec::new();
    while input.fill(1)? {
        match input.integer()? {
            offset @ 0.. => mark(offset.try_into().map_err(Error::new)?),
            complement => key_marks.push((!complement).try_into().map_err(Error::new)?),
        }
    }
    Ok(key_marks)
}

fn input_at(bytes: &[u8], offset: usize) -> Input<'_> {
    let mut input = Input::new(bytes);
    input.offset = offset;
    input
}

struct Cbor;

impl Syntax for Cbor {
    fn token(&self, bytes: &[u8], offset: usize, parent: Kind) -> Result<Token> {
        let mut input = input_at(bytes, offset);
        if matches!(parent, Kind::Array | Kind::Map) && input.accept(END)? {
            return Ok(Token::End { end: input.offset });
        }

        let mut name = 0;
        if parent == Kind::Map {
            match input.scalar() {
                Ok(text @ Scalar::Text(_)) => name = text.digest(),
                _ => return Ok(Token::Begin { kind: Kind::Entry, name, head: offset..offset, own: 0 }),
            }
        }

        let start = input.offset;
        let container =
            |kind, first: u8| Token::Begin { kind, name, head: start..start + 1, own: first.into() };
        Ok(match input.peek()? {
            ARRAY => container(Kind::Array, ARRAY),
            MAP => container(Kind::Map, MAP),
            SOME => container(Kind::Some, SOME),
            _ if parent == Kind::Array => {
                Token::Folded { digest: input.scalar()?.digest(), end: input.offset }
            }
            _ => {
                let own = input.scalar()?.digest();
                Token::Begin { kind: Kind::Scalar, name, head: start..input.offset, own }
            }
        })
    }

    fn name<'a>(&self, bytes: &'a [u8], start: usize) -> Cow<'a, [u8]> {
        let mut input = input_at(bytes, start);
        let length = if let Ok(Scalar::Text(text)) = input.scalar() { text.len() } else { 0 };
        part(bytes, input.offset - length..input.offset).into()
    }
}
