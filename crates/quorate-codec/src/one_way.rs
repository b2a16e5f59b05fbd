//! Values whose writer has only `Serialize`, and whose reader has only `Deserialize`: queries, answers and events.
//!
//! ```
//! use quorate_codec::one_way::{Tolerance, UnknownFields, decode, encode};
//!
//! #[derive(Debug, serde::Deserialize)]
//! struct Old { prefix: String }
//!
//! let (form, bytes) = encode(&serde_json::json!({ "prefix": "a", "below": 10 }))?;
//! let tolerance = Tolerance { unknown_fields: UnknownFields::IfNull, rounding: false };
//! assert_eq!(decode::<Old>(form, &bytes, tolerance).unwrap_err().lost(), ["below"]);
//! # Ok::<(), quorate_codec::Error>(())
//! ```
//!
//! The reader watches what its type asks for. With `tag`, `untagged` and `flatten`, serde first copies the input to a *buffer*, and the
//! type reads the buffer unobserved. A *trial* then decodes the input again, with a marker in place of one buffered part. If no type
//! rejects the marker, the part is ignored. If only `f32` rejects it, the part is read as `f32`.
//!
//! # Undetected losses
//!
//! - What a type reads and then discards: an unknown variant with `serde(other)`, a repeated map key or set element, a conversion in
//!   `serde(from)` or in a handwritten `Deserialize`. A flattened map takes a new field as an entry.
//! - Rounding to `f64`, of an integer or a long decimal. `serde_json::Value` reads an infinite number as null.
//! - A field that only a failed attempt reads: an earlier `untagged` variant, or a flattened `Option` that becomes `None`.
//!   Also rounding, if another `untagged` variant reads the number as another type.
//! - Buffered parts without a trial. The first part at each path gets one, for the outermost 256 paths. Further parts at a path get up
//!   to 64 trials, if they differ in the names of the preceding fields or in the text of the first field, which may be a tag.
//!   All trials together read at most 4 MiB, or 32 times the input if that is more.
//! - Rounding in a buffer with [`UnknownFields::Any`], which runs no trials, and all losses in a buffer that is not serde's own.
//! - An unknown first field whose text is the name of its struct, because `serde(tag)` on a struct writes such a field.
//! - The outer `Some` around null, if the field has `deserialize_with`, or its type fails with the `Some`. All fields of that name then
//!   read as in JSON, and so do those beyond 32 such names. Conversely, a buffered `Option<Option<Value>>` whose `deserialize_with`
//!   adds the outer `Some` reads `Some(None)` as `Some(Some(Null))`.
//!
//! # Types that refuse their own values
//!
//! These count as unknown fields:
//!
//! - A field with `skip_deserializing`, and a field that is dropped because an earlier `untagged` variant matches.
//! - The `serde(tag)` of a struct that is flattened, is the content of an internally tagged variant, or is renamed and uses a buffer.
//! - A buffered field whose type accepts any newtype and bytes, as `serde_value::Value` does. `serde_json::Value` is not affected.
//!
//! As with plain `serde_json`, a buffer cannot supply a 128-bit integer, a `RawValue`, or an integer key from JSON.

mod exact;
mod fault;
mod tracker;
mod watched;

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::fault::Faults;
use self::tracker::{Candidate, Tracker};
use self::watched::Watched;
use crate::cbor::{ARRAY, END, Input, MAP, SOME, Scalar, without};
use crate::decoder::Decoder;
use crate::{Arena, Error, Result, write_stream};

/// Maximum bytes that all trials for a value read, unless that allows fewer than [`TRIALS_MIN`].
const TRIAL_BYTES_MAX: usize = 4 << 20;
/// Trials that an input of any size may get.
const TRIALS_MIN: usize = 32;
/// Maximum field names for which [`Reader::without_implied_somes`] decides separately.
const SOME_NAMES_MAX: usize = 32;

/// The encoding of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// As `serde_json::to_vec` writes it.
    Json,
    /// As [`write_stream`] writes it.
    Named,
}

/// What a reader may lose.
#[derive(Debug, Clone, Copy)]
pub struct Tolerance {
    /// The fields that the type may ignore.
    pub unknown_fields: UnknownFields,
    /// Whether an `f32` may take a number that is neither exactly an `f32` nor, in JSON, the shortest decimal of one.
    pub rounding: bool,
}

/// The fields that a type may ignore, by their value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnknownFields {
    /// Only null.
    IfNull,
    /// Null, `false`, zero, `""`, `[]` and `{}`.
    IfEmpty,
    /// All values.
    Any,
}

/// Encodes a value as JSON if JSON holds it exactly, or else by name.
///
/// JSON does not hold non-finite floats, `Some` around null, map keys such as tuples, or more levels than `serde_json` reads.
///
/// # Errors
///
/// If `Serialize` fails, or the value is nested too deeply.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<(Form, Vec<u8>)> {
    if value.serialize(exact::JsonCheck::default()).is_ok()
        && let Ok(bytes) = serde_json::to_vec(value)
    {
        return Ok((Form::Json, bytes));
    }
    let mut bytes = Vec::new();
    write_stream(&value, &mut bytes)?;
    Ok((Form::Named, bytes))
}

/// Decodes a value, and checks that its type loses no more than `tolerance` allows.
///
/// # Errors
///
/// If the bytes are no such value. For an error in a buffer, the path ends where the buffer begins.
/// If the value has [lost](Error::lost) a part. The error has up to 64 paths, each cut to 256 characters.
pub fn decode<T: DeserializeOwned>(form: Form, bytes: &[u8], tolerance: Tolerance) -> Result<T> {
    let mut value = None;
    let deserialize = &mut |bytes: &[u8], tracker: &RefCell<Tracker>| {
        // Two values at once would double the memory.
        value = None;
        value = Some(read(form, bytes, tracker)?);
        Ok(())
    };
    Reader { form, tolerance, deserialize }.check(bytes)?;
    value.ok_or_else(|| Error::new("the type has not read a value"))
}

fn read<T: DeserializeOwned>(form: Form, bytes: &[u8], tracker: &RefCell<Tracker>) -> Result<T> {
    match form {
        Form::Json => {
            let mut decoder = serde_json::Deserializer::from_slice(bytes);
            let value = T::deserialize(Watched::new(&mut decoder, tracker)).map_err(Error::new)?;
            decoder.end().map_err(Error::new)?;
            Ok(value)
        }
        Form::Named => {
            let mut decoder = Decoder::new(Input::new(bytes), Arena::default());
            let value = T::deserialize(Watched::new(&mut decoder, tracker)).map_err(Error::new)?;
            if decoder.input.fill(1)? { Err(Error::new("bytes are left over")) } else { Ok(value) }
        }
    }
}

/// The checks. They have no type parameter, so they are compiled once.
struct Reader<'a> {
    form: Form,
    tolerance: Tolerance,
    deserialize: &'a mut dyn FnMut(&[u8], &RefCell<Tracker>) -> Result<()>,
}

/// The outcome of one decoding.
struct Pass {
    result: Result<()>,
    tracker: Tracker,
    faults: Faults,
}

impl Pass {
    /// Measures how badly the input fits the type. It includes errors that `untagged` or a flattened `Option` has swallowed.
    fn mismatches(&self) -> usize {
        if self.result.is_ok() { self.faults.count + self.tracker.mismatches } else { usize::MAX }
    }
}

impl Reader<'_> {
    /// On success, the last call of `deserialize` has read the value to return.
    fn check(&mut self, bytes: &[u8]) -> Result<()> {
        let mut pass = self.run(bytes, None);
        let mut adapted = None;
        if self.form == Form::Named && pass.mismatches() > 0 && some_fields(bytes).next().is_some() {
            adapted = self.without_implied_somes(bytes, pass.mismatches());
            pass = self.run(adapted.as_deref().unwrap_or(bytes), None);
        }
        let bytes = adapted.as_deref().unwrap_or(bytes);
        pass.result?;

        let candidates = pass.tracker.candidates((TRIAL_BYTES_MAX / bytes.len().max(1)).max(TRIALS_MIN));
        let mut lost = pass.tracker.lost;
        for candidate in &candidates {
            if let Some(path) = self.lost_path(bytes, candidate) {
                lost.insert(&path);
            }
        }
        lost.refuse()?;
        if candidates.is_empty() { Ok(()) } else { self.run(bytes, None).result }
    }

    fn run(&mut self, bytes: &[u8], marked: Option<usize>) -> Pass {
        let tracker = RefCell::new(Tracker::new(self.form, self.tolerance, marked));
        let (result, faults) = Faults::during(|| (self.deserialize)(bytes, &tracker));
        let tracker = tracker.into_inner();
        let result = result.map_err(|error| error.at(tracker.error_path.as_deref().unwrap_or("")));
        Pass { result, tracker, faults }
    }

    /// `None` if the type panics, which shows that it reads the marked part.
    fn trial(&mut self, bytes: &[u8], marked: usize) -> Option<Pass> {
        catch_unwind(AssertUnwindSafe(|| self.run(bytes, Some(marked)))).ok()
    }

    fn lost_path(&mut self, bytes: &[u8], candidate: &Candidate) -> Option<String> {
        let Pass { result, tracker, faults } = self.trial(bytes, candidate.ordinal)?;
        let is_lost = if faults.rejections == 0 {
            candidate.must_be_read && result.is_ok() && !self.is_struct_tag(bytes, candidate)
        } else {
            candidate.exceeds_f32 && faults.rejections == faults.rejections_by_f32
        };
        if is_lost { tracker.marked_path } else { None }
    }

    /// A buffered struct reveals its name only when it rejects the marker.
    fn is_struct_tag(&mut self, bytes: &[u8], candidate: &Candidate) -> bool {
        let Some(tag) = candidate.tag else { return false };
        self.trial(bytes, candidate.parent).is_some_and(|pass| pass.faults.struct_names.contains(&tag))
    }

    /// Removes the outer `Some` around null from the fields whose reader adds it. `None` if that does not help.
    ///
    /// In JSON, an `Option<Option<u32>>` commonly skips `None`, and has a `deserialize_with` that wraps any present value in `Some`.
    /// The writer cannot see this, and writes `Some(None)` in full. The reader would take that `Some` for the inner one, and then fail
    /// to read null as `u32`. Other fields of the value may need their `Some`, so it is restored for one name after the other.
    fn without_implied_somes(&mut self, bytes: &[u8], mismatches: usize) -> Option<Vec<u8>> {
        let keeping = |names: &[u64]| {
            let removed = some_fields(bytes).filter(|(name, _)| !names.contains(name));
            without(bytes, removed.map(|(_, offset)| offset..offset + 1))
        };
        let fewest = self.run(&keeping(&[]), None).mismatches();
        if fewest >= mismatches {
            return None;
        }

        let mut tried = Vec::new();
        let mut kept = Vec::new();
        for (name, _) in some_fields(bytes) {
            if tried.len() < SOME_NAMES_MAX && !tried.contains(&name) {
                tried.push(name);
                kept.push(name);
                if self.run(&keeping(&kept), None).mismatches() > fewest {
                    kept.pop();
                }
            }
        }
        Some(keeping(&kept))
    }
}

/// For each tag [`SOME`] that follows a text, the hash of the text and the offset of the tag.
fn some_fields(bytes: &[u8]) -> impl Iterator<Item = (u64, usize)> {
    let mut input = Input::new(bytes);
    std::iter::from_fn(move || {
        loop {
            if matches!(input.peek().ok()?, ARRAY | MAP | END | SOME) {
                input.offset += 1;
            } else if let text @ Scalar::Text(_) = input.scalar().ok()? {
                let name = text.digest();
                if input.peek().ok()? == SOME {
                    return Some((name, input.offset));
                }
            }
        }
    })
}
