//! Lists the parts of a value with their names, while the value is written.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::Name;
use crate::cbor::{Scalar, is_f32, mix};
use crate::range_log::RangeLog;
use crate::walker::{Container, Content, Observer, Step};

/// The parts of a value. Only the open ones are kept in full.
pub(crate) struct Index {
    /// Each part follows its own parts. The range includes the name of a field or variant.
    pub(crate) parts: RangeLog<Part>,
    pub(crate) fields: RangeLog<FieldId>,
    /// The hash of each skipped field, with the start of the first part that skips it.
    pub(crate) skipped: BTreeMap<u64, usize>,
    lists_parts: bool,
    open: Vec<OpenPart>,
    /// The fields of the open parts. Their siblings are not all known yet.
    pending: Vec<PendingField>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Part {
    pub(crate) name: Name,
    pub(crate) role: Role,
    pub(crate) is_data: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    Field,
    Variant,
    /// An element of a list, or a whole entry of a map.
    Element,
    Key,
    Value,
    #[default]
    Other,
}

/// Equal for the fields that are expected to have the same default.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FieldId {
    origin: u64,
    context: u64,
    /// Hash of the names of all fields of the parent.
    siblings: u64,
}

struct PendingField {
    origin: u64,
    context: u64,
    range: Range<usize>,
}

#[derive(Default)]
struct OpenPart {
    role: Role,
    start: usize,
    /// Hash of the first step, which tells the variants of a command apart at any depth.
    origin: u64,
    /// Hash of the last three names and tags, so that a recursive type has a limited number of contexts.
    context: u64,
    /// Hash of the tags among the parts so far.
    tags: u64,
    /// Hash of the names of its fields, which tells untagged variants apart.
    fields: u64,
    /// The hash of its name without the kind of its value.
    bare_name: u64,
    open_parent: Option<u64>,
    /// The start of its last key.
    key_start: usize,
    /// The index of its first pending field.
    pending_start: usize,
}

impl Index {
    pub(crate) fn new() -> Self {
        Self {
            parts: RangeLog::new(),
            fields: RangeLog::new(),
            skipped: BTreeMap::new(),
            lists_parts: true,
            open: Vec::new(),
            pending: Vec::new(),
        }
    }

    /// An index whose `parts` stay empty.
    pub(crate) fn of_fields() -> Self {
        Self { lists_parts: false, ..Self::new() }
    }
}

impl Observer for Index {
    fn enter(&mut self, step: Step, hash: u64, offset: usize) {
        let role = match step {
            Step::Field(_) | Step::Flattened(_) => Role::Field,
            Step::Variant(_) => Role::Variant,
            Step::Element => Role::Element,
            Step::Key => Role::Key,
            Step::Value(_) => Role::Value,
            _ => Role::Other,
        };
        let mut item =
            OpenPart { role, start: offset, pending_start: self.pending.len(), ..OpenPart::default() };
        let is_first_step = self.open.len() == 1;
        if let Some(parent) = self.open.last_mut() {
            let tagged = mix(parent.tags, hash);
            let is_repeated = matches!(step, Step::Element | Step::Key | Step::Value(_));
            item.origin = if is_first_step { tagged } else { parent.origin };
            item.context = if is_repeated { parent.context } else { parent.context << 22 ^ tagged };
            item.bare_name = mix(item.context, hash);
            let is_open = parent.tags != 0 || matches!(step, Step::Flattened(_));
            item.open_parent = parent.open_parent.or(is_open.then_some(parent.context));
            parent.fields ^= if step.is_field() { hash } else { 0 };
        }
        self.open.push(item);
    }

    fn leave(&mut self, content: &Content, digest: u64, out: &mut Vec<u8>) {
        let Some(item) = self.open.pop() else { return };
        let range = item.start..out.len();
        if self.pending.len() > item.pending_start {
            for PendingField { origin, context, range } in self.pending.drain(item.pending_start..) {
                self.fields.push(FieldId { origin, context, siblings: item.fields }, range);
            }
        }
        let name = item.name(content, digest);
        if self.lists_parts {
            let is_data = matches!(content, Content::Scalar(_));
            self.parts.push(Part { name, role: item.role, is_data }, range.clone());
        }

        let Some(parent) = self.open.last_mut() else { return };
        if matches!(content, Content::Tag) {
            parent.tags ^= digest;
        }
        match item.role {
            Role::Field => {
                self.pending.push(PendingField { origin: item.origin, context: item.context, range })
            }
            Role::Key => parent.key_start = range.start,
            Role::Value if self.lists_parts => {
                self.parts
                    .push(Part { name, role: Role::Element, is_data: false }, parent.key_start..range.end);
            }
            _ => {}
        }
    }

    fn skip(&mut self, _: &str, hash: u64) {
        if let Some(parent) = self.open.last_mut() {
            parent.fields ^= hash;
            let first = self.skipped.entry(!mix(parent.context, hash)).or_insert(parent.start);
            *first = parent.start.min(*first);
        }
    }
}

impl OpenPart {
    fn name(&self, content: &Content, digest: u64) -> Name {
        let (kind, detail) = match *content {
            Content::UnitVariant | Content::Tag | Content::Scalar(Scalar::Null(_)) => (0, digest),
            Content::Scalar(Scalar::Bool(_)) => (1, 0),
            Content::Scalar(Scalar::Unsigned(number)) => (2, width(number).into()),
            Content::Scalar(Scalar::Negative(number)) => (3, width(number).into()),
            Content::Scalar(Scalar::Float(number)) => (4, is_f32(number).into()),
            Content::Scalar(Scalar::Text(_)) => (5, 0),
            Content::Scalar(Scalar::Bytes(_)) => (6, 0),
            Content::Scalar(Scalar::Packed(_)) => (2, 7),
            Content::Container(Container::Tuple, length) => (7, length),
            Content::Container(container, _) => (8, container as u64),
        };
        let hash = mix(self.bare_name, mix(kind, detail));
        Name {
            hash,
            stem: if matches!(kind, 2..=4) { self.bare_name } else { hash },
            open_parent: self.open_parent.or(matches!(content, Content::Tag).then_some(self.context)),
        }
    }
}

/// The bits of the narrowest integer type that holds a number, without the sign.
pub(crate) fn width(number: u128) -> u32 {
    let bits = 128 - number.leading_zeros();
    bits.max(bits.max(8).next_power_of_two() - 1)
}
