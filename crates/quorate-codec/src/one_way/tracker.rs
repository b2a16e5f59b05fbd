//! Follows one decoding, and collects the lost parts and the buffered parts that need a trial.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use xxhash_rust::xxh3::xxh3_64;

use super::{Form, Tolerance, UnknownFields};
use crate::cbor::{is_f32, mix};
use crate::{Error, Result};

/// Maximum paths that get a trial.
const PATH_TRIALS_MAX: usize = 256;
/// Maximum trials for parts that share a path, but may belong to different variants.
const VARIANT_TRIALS_MAX: usize = 64;
/// Maximum fields of a usual struct. Later ones are probably the entries of a map, so they and their parts get their trials last.
const FIELDS_MAX: usize = 32;
/// Maximum lost paths in an error.
const LOST_PATHS_MAX: usize = 64;
/// Maximum characters of a lost path.
const LOST_PATH_CHARS_MAX: usize = 256;

pub(super) struct Tracker {
    form: Form,
    tolerance: Tolerance,
    part: Part,
    outer: Vec<Part>,
    part_count: usize,
    path: String,
    by_path: BTreeMap<Rank, Candidate>,
    by_variant: BTreeMap<Rank, Candidate>,
    /// In a trial, the ordinal of the part that the marker replaces.
    marked: Option<usize>,
    pub(super) marked_path: Option<String>,
    pub(super) error_path: Option<String>,
    /// Parts that have failed, or have passed `Some` around null to a `deserialize_with`.
    pub(super) mismatches: usize,
    pub(super) lost: LostPaths,
}

impl Tracker {
    pub(super) fn new(form: Form, tolerance: Tolerance, marked: Option<usize>) -> Self {
        Self {
            form,
            tolerance,
            part: Part::default(),
            outer: Vec::new(),
            part_count: 0,
            path: String::new(),
            by_path: BTreeMap::new(),
            by_variant: BTreeMap::new(),
            marked,
            marked_path: None,
            error_path: None,
            mismatches: 0,
            lost: LostPaths::default(),
        }
    }

    /// The parts that get a trial, each before its own parts.
    pub(super) fn candidates(&self, count_max: usize) -> Vec<Candidate> {
        let mut seen = BTreeSet::new();
        let all = self.by_path.values().chain(self.by_variant.values()).copied();
        let mut chosen: Vec<_> =
            all.filter(|candidate| seen.insert(candidate.ordinal)).take(count_max).collect();
        chosen.sort_unstable_by_key(|candidate| candidate.ordinal);
        chosen
    }

    pub(super) fn enter(&mut self, role: Role, type_name: &'static str) {
        let parent = &mut self.part;
        if matches!(role, Role::Key | Role::Element) {
            self.path.truncate(parent.path_length);
            parent.length += 1;
            parent.is_empty = false;
        }
        if role == Role::Element {
            self.path.push_str("[]");
        }

        self.part_count += 1;
        self.error_path = None;
        let part = Part {
            role,
            type_name,
            ordinal: self.part_count,
            path_length: self.path.len(),
            path_hash: mix(parent.path_hash, if role == Role::Key { 1 } else { parent.key_hash }),
            variant_hash: parent.variant_hash,
            is_late: parent.is_late || (parent.key_hash != 0 && parent.length > FIELDS_MAX),
            is_ignored: parent.is_ignored,
            is_buffered: parent.is_buffered,
            ..Part::default()
        };
        self.outer.push(mem::replace(parent, part));
    }

    pub(super) fn leave(&mut self, is_ok: bool) {
        let part = mem::replace(&mut self.part, self.outer.pop().unwrap_or_default());
        self.path.truncate(part.path_length);
        if !is_ok {
            self.mismatches += 1;
            self.error_path.get_or_insert_with(|| self.path.clone());
            return;
        }

        self.error_path = None;
        if part.role == Role::Key {
            if part.text_hash.is_none() {
                self.path.push_str("[]");
            }
            // The values of an ordinary map have one type, so they share their trials.
            let is_name = part.is_identifier || part.is_buffered;
            self.part.key_hash = 0;
            if is_name && let Some(hash) = part.text_hash {
                self.part.key_hash = hash;
                self.part.variant_hash = mix(self.part.variant_hash, hash);
            }
        } else if self.marked.is_none() {
            self.judge(&part);
        }
    }

    /// The type asks for any value. Returns whether it gets the marker.
    pub(super) fn expect_any(&mut self, type_name: &str) -> bool {
        // The buffer is private to serde, so only its name identifies it. Other types that accept any value need no trials.
        self.part.is_buffered = self.part.is_buffered
            || ((type_name.starts_with("serde::") || type_name.starts_with("serde_core::"))
                && (type_name.contains("::Content") || type_name.contains("::TagOrContent")));
        let is_marked = self.marked == Some(self.part.ordinal);
        if is_marked {
            self.marked_path = Some(self.path.clone());
        }
        is_marked
    }

    /// The type ignores the part. Returns whether its value matters.
    pub(super) fn expect_ignored(&mut self) -> bool {
        let is_outermost = !mem::replace(&mut self.part.is_ignored, true);
        is_outermost && self.part.role == Role::Field && self.tolerance.unknown_fields != UnknownFields::Any
    }

    /// The type asks for an `f32`. Returns whether rounding matters.
    pub(super) fn expect_f32(&mut self) -> bool {
        self.part.is_f32 = true;
        !self.tolerance.rounding
    }

    pub(super) fn expect_identifier(&mut self) {
        self.part.is_identifier = true;
    }

    pub(super) fn expect_struct(&mut self, name: &'static str) {
        self.part.struct_name = name;
    }

    pub(super) fn some(&mut self) {
        self.part.is_some = true;
    }

    pub(super) fn null(&mut self) {
        self.part.is_null = !self.part.is_some;
        // Serde's derive gives this name to the wrapper of a field with `deserialize_with`.
        self.mismatches +=
            usize::from(self.part.is_some && self.part.type_name.contains("__DeserializeWith"));
    }

    /// A container is empty until its first part is entered.
    pub(super) fn set_empty(&mut self, is_empty: bool) {
        self.part.is_empty = is_empty;
    }

    pub(super) fn text(&mut self, text: &str) {
        self.part.is_empty = text.is_empty();
        if self.part.role == Role::Key {
            self.path.push('.');
            self.path.push_str(text);
            self.part.path_length = self.path.len();
        }
        self.part.text_hash = Some(xxh3_64(text.as_bytes()));
    }

    pub(super) fn integer(&mut self, magnitude: u128) {
        self.part.is_empty = magnitude == 0;
        let significant_bits =
            u128::BITS.saturating_sub(magnitude.leading_zeros() + magnitude.trailing_zeros());
        if self.checks_rounding()
            && significant_bits > f32::MANTISSA_DIGITS
            && (self.form == Form::Named || (magnitude as f32).to_string().parse() != Ok(magnitude))
        {
            self.exceed_f32();
        }
    }

    /// Returns the number that the type gets.
    pub(super) fn float(&mut self, number: f64) -> f64 {
        self.part.is_empty = number == 0.0;
        if self.checks_rounding() && !is_f32(number) {
            let narrow = if self.form == Form::Json { f32_with_decimal(number) } else { None };
            match narrow {
                Some(narrow) if self.part.is_f32 => return narrow.into(),
                Some(_) => {}
                None => self.exceed_f32(),
            }
        }
        number
    }

    fn collects_candidates(&self) -> bool {
        self.marked.is_none() && self.tolerance.unknown_fields != UnknownFields::Any
    }

    fn checks_rounding(&self) -> bool {
        !self.tolerance.rounding
            && (self.part.is_f32 || (self.part.is_buffered && self.collects_candidates()))
    }

    fn exceed_f32(&mut self) {
        self.part.exceeds_f32 = true;
        if self.part.is_f32 {
            self.lost.insert(&self.path);
        }
    }

    /// Decides whether a part that has just ended is lost, or needs a trial.
    fn judge(&mut self, part: &Part) {
        let parent = &mut self.part;
        let tag = if part.role == Role::Field && parent.length == 1 { part.text_hash } else { None };
        if let Some(tag) = tag {
            parent.variant_hash = mix(parent.variant_hash, tag);
        }
        if parent.is_ignored || !(part.is_ignored || part.is_buffered) {
            return;
        }

        let is_tolerated = match self.tolerance.unknown_fields {
            UnknownFields::IfNull => part.is_null,
            UnknownFields::IfEmpty => part.is_null || part.is_empty,
            UnknownFields::Any => return,
        };
        let is_struct_tag = tag.is_some_and(|tag| parent.is_struct_named(tag));
        let must_be_read = part.role == Role::Field && !is_tolerated && !is_struct_tag;
        if must_be_read && part.is_ignored {
            self.lost.insert(&self.path);
        } else if must_be_read || part.exceeds_f32 {
            let Part { ordinal, exceeds_f32, is_late, .. } = *part;
            let candidate = Candidate { ordinal, parent: parent.ordinal, must_be_read, exceeds_f32, tag };
            let rank =
                Rank { is_late, depth: self.outer.len(), hash: mix(part.path_hash, exceeds_f32.into()) };
            let variant_rank = Rank { hash: mix(rank.hash, part.variant_hash), ..rank };
            keep_best(&mut self.by_path, rank, candidate, PATH_TRIALS_MAX);
            keep_best(&mut self.by_variant, variant_rank, candidate, VARIANT_TRIALS_MAX);
        }
    }
}

fn keep_best(candidates: &mut BTreeMap<Rank, Candidate>, rank: Rank, candidate: Candidate, count_max: usize) {
    candidates.entry(rank).or_insert(candidate);
    if candidates.len() > count_max {
        candidates.pop_last();
    }
}

/// The `f32` whose shortest decimal parses as `number`.
fn f32_with_decimal(number: f64) -> Option<f32> {
    // Rounding twice can end at a neighbour, as for 7.038531e-26.
    let nearest = number as f32;
    [nearest, nearest.next_down(), nearest.next_up()].into_iter().find(|narrow| {
        // If two shortest decimals are equally close, `serde_json` and the standard library may choose differently.
        serde_json::to_string(narrow).is_ok_and(|text| text.parse() == Ok(number))
            || narrow.to_string().parse() == Ok(number)
    })
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Role {
    /// The outermost value, or the content of a variant.
    #[default]
    Content,
    Element,
    /// A map key, or the name of a field or variant.
    Key,
    /// The value of a field or map entry.
    Field,
}

/// A part that is being read. Options and newtypes are one part with their content.
#[derive(Default)]
struct Part {
    role: Role,
    /// The position among all parts, in the order of the input.
    ordinal: usize,
    path_length: usize,
    path_hash: u64,
    /// Hash of the names and possible tags so far, in this part and around it.
    variant_hash: u64,
    /// Hash of the name whose value comes next.
    key_hash: u64,
    /// See [`FIELDS_MAX`].
    is_late: bool,

    // What the type asks for.
    type_name: &'static str,
    struct_name: &'static str,
    is_ignored: bool,
    is_buffered: bool,
    is_identifier: bool,
    is_f32: bool,

    // What the input has.
    length: usize,
    text_hash: Option<u64>,
    is_some: bool,
    is_null: bool,
    is_empty: bool,
    exceeds_f32: bool,
}

impl Part {
    /// A struct with `flatten` is known only by its Rust type, such as `module::Name<u8>`.
    fn is_struct_named(&self, hash: u64) -> bool {
        let bare = self.struct_name.split('<').next().and_then(|path| path.rsplit("::").next());
        bare.into_iter()
            .chain([self.struct_name])
            .any(|name| !name.is_empty() && xxh3_64(name.as_bytes()) == hash)
    }
}

/// A buffered part that may be lost.
#[derive(Clone, Copy)]
pub(super) struct Candidate {
    pub(super) ordinal: usize,
    /// The ordinal of its container.
    pub(super) parent: usize,
    pub(super) must_be_read: bool,
    pub(super) exceeds_f32: bool,
    /// Hash of its text, if it is a first field.
    pub(super) tag: Option<u64>,
}

/// Lower ranks get their trials first. Parts of equal rank share one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_late: bool,
    depth: usize,
    hash: u64,
}

#[derive(Default)]
pub(super) struct LostPaths(BTreeSet<String>);

impl LostPaths {
    /// Skips a path inside one that is already lost.
    pub(super) fn insert(&mut self, path: &str) {
        if self.0.len() == LOST_PATHS_MAX {
            return;
        }
        let path = path.strip_prefix('.').unwrap_or(path);
        let mut rests = self.0.iter().filter_map(|outer| path.strip_prefix(outer.as_str()));
        if !rests.any(|rest| rest.starts_with(['.', '['])) {
            self.0.insert(path.chars().take(LOST_PATH_CHARS_MAX).collect());
        }
    }

    pub(super) fn refuse(self) -> Result<()> {
        Error::refuse_lost(self.0.into_iter().collect())
    }
}
