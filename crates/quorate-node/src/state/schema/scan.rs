//! Finds out whether an encoded command uses certain *elements* of its type: variants or JSON fields.
//!
//! `state/command_types.rs` scans proposals for elements that a member cannot read, and committed commands for the first use of a new one.
//! A missed element lets members read one log differently. A false match rejects a valid command, or locks out an older program.

use std::collections::BTreeSet;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Element, Scalar, Schema, Shape, ShapeId};
use crate::state::command::{Format, unpanicked};
use crate::state::fingerprint::quick_digest;

/// Maximum nesting that is scanned. No deeper command can be proposed.
const NESTING_MAX: usize = 384;

/// Decodes commands with their Rust type, where the schema does not tell enough.
#[derive(Clone, Copy)]
pub(crate) struct CommandDecoder {
    json_fingerprint: fn(&[u8]) -> Option<u64>,
    postcard_to_json: fn(&[u8]) -> Option<Vec<u8>>,
}

/// Looks for some elements of one schema.
pub(crate) struct Scanner {
    /// Each with whether a JSON field also counts while it has its default value.
    wanted: Vec<(Element, bool)>,
    wants_root: bool,
    /// For each shape, whether a wanted element can occur in it.
    is_relevant: Vec<bool>,
}

/// The scan of one command.
struct Scan<'a> {
    scanner: &'a Scanner,
    schema: &'a Schema,
    rest: &'a [u8],
    found: Vec<Element>,
    has_met_unknown: bool,
}

impl CommandDecoder {
    pub(crate) fn of<T: Serialize + DeserializeOwned>() -> Self {
        Self {
            json_fingerprint: |json| {
                unpanicked(|| quick_digest(&Format::Json.decode::<T>(json).ok()?).ok()).ok()?
            },
            postcard_to_json: |bytes| {
                unpanicked(|| serde_json::to_vec(&Format::Postcard.decode::<T>(bytes).ok()?).ok()).ok()?
            },
        }
    }
}

impl Scanner {
    /// `None` if nothing is wanted.
    pub(crate) fn new(schema: &Schema, wanted: Vec<(Element, bool)>) -> Option<Self> {
        wanted.first()?;
        let mut relevant: BTreeSet<ShapeId> = wanted.iter().map(|(element, _)| element.1).collect();
        let mut before = 0;
        while std::mem::replace(&mut before, relevant.len()) < relevant.len() {
            for (id, shape) in schema.shapes.iter().enumerate().rev() {
                if shape.children().iter().any(|child| relevant.contains(child)) {
                    relevant.insert(id);
                }
            }
        }
        let is_relevant = (0..schema.shapes.len()).map(|id| relevant.contains(&id)).collect();
        Some(Self {
            wants_root: wanted.iter().any(|(element, _)| *element == schema.root()),
            wanted,
            is_relevant,
        })
    }

    /// The wanted elements that a command uses.
    pub(crate) fn scan(&self, schema: &Schema, command: &[u8], decoder: CommandDecoder) -> Vec<Element> {
        let mut scan =
            Scan { scanner: self, schema, rest: command, found: Vec::new(), has_met_unknown: false };
        if self.wants_root {
            scan.found.push(schema.root());
        }
        match schema.format {
            Format::Postcard => scan.postcard(0, true, 0),
            Format::Json => scan.json(decoder),
        };
        if scan.has_met_unknown {
            scan.postcard_by_name(command, decoder);
        }
        scan.found
    }

    fn is_relevant(&self, id: ShapeId) -> bool {
        self.is_relevant.get(id) == Some(&true)
    }
}

impl Scan<'_> {
    /// Reads one value. If it `is_last`, nothing of interest follows, and its end need not be found.
    ///
    /// `None` ends the walk: nothing of interest is left, or the value cannot be read with the schema.
    fn postcard(&mut self, id: ShapeId, is_last: bool, depth: usize) -> Option<()> {
        if depth > NESTING_MAX || is_last && !self.scanner.is_relevant(id) {
            return None;
        }
        let (id, shape) = self.schema.resolve(id);
        match shape {
            Shape::Unknown | Shape::Same(_) | Shape::Tagged(..) => {
                self.has_met_unknown = true;
                None
            }
            Shape::Scalar(Scalar::Bool | Scalar::Unsigned(8) | Scalar::Signed(8)) => self.skip(1),
            Shape::Scalar(Scalar::Unsigned(_) | Scalar::Signed(_)) => {
                self.skip(1 + self.rest.iter().position(|byte| *byte < 0x80)?)
            }
            Shape::Scalar(Scalar::Float(bits)) => self.skip(usize::from(bits / 8)),
            Shape::Scalar(_) => self.number().and_then(|length| self.skip(length)),
            Shape::Option(inner) | Shape::List(inner) | Shape::Map(inner) => {
                let length = self.number()?;
                if matches!(self.schema.resolve(*inner).1, Shape::Scalar(Scalar::Unsigned(8))) {
                    return self.skip(length);
                }
                self.sequence(std::iter::repeat_n(*inner, length.min(self.rest.len())), is_last, depth)
            }
            Shape::Tuple(ids) => self.sequence(ids.iter().copied(), is_last, depth),
            Shape::Struct { fields, .. } => {
                self.sequence(fields.iter().map(|field| field.shape), is_last, depth)
            }
            Shape::Enum(variants) => {
                let variant = variants.get(self.number()?)?;
                for (element, _) in &self.scanner.wanted {
                    if element.1 == id && element.2 == variant.name() && !self.found.contains(element) {
                        self.found.push(element.clone());
                    }
                }
                self.postcard(variant.shape, is_last, depth + 1)
            }
        }
    }

    /// Finds the variants after a value of unknown length. It decodes the command, and searches its JSON form.
    ///
    /// A guess would not do: once a variant is recorded as applied, programs that lack it are refused.
    fn postcard_by_name(&mut self, command: &[u8], decoder: CommandDecoder) -> Option<()> {
        let whole: Value = serde_json::from_slice(&(decoder.postcard_to_json)(command)?).ok()?;
        for (element, _) in &self.scanner.wanted {
            let variant =
                self.schema.resolve(element.1).1.named().iter().find(|named| named.has_name(element.name()));
            let mut aliases = variant.into_iter().flat_map(|variant| &variant.names);
            if !self.found.contains(element)
                && aliases
                    .any(|name| self.remove(&self.schema.element(element.1, name), 0, &mut whole.clone(), 0))
            {
                self.found.push(element.clone());
            }
        }
        Some(())
    }

    fn sequence(
        &mut self,
        mut ids: impl Iterator<Item = ShapeId> + Clone,
        is_last: bool,
        depth: usize,
    ) -> Option<()> {
        while let Some(id) = ids.next() {
            self.postcard(
                id,
                is_last && !ids.clone().any(|later| self.scanner.is_relevant(later)),
                depth + 1,
            )?;
        }
        Some(())
    }

    fn number(&mut self) -> Option<usize> {
        let (number, rest) = postcard::take_from_bytes(self.rest).ok()?;
        self.rest = rest;
        Some(number)
    }

    fn skip(&mut self, bytes: usize) -> Option<()> {
        self.rest = self.rest.get(bytes..)?;
        Some(())
    }

    /// A new program writes a new field into all commands, also into those that old members can apply. So a named field counts as used
    /// only if the command decodes to something else without it, unless its default is wanted too. Other elements count if they occur.
    fn json(&mut self, decoder: CommandDecoder) -> Option<()> {
        let text = str::from_utf8(self.rest).ok()?;
        let schema = self.schema;
        let is_unnamed = |element: &Element| matches!(schema.resolve(element.1).1, Shape::Tuple(_));
        let mut named = self
            .scanner
            .wanted
            .iter()
            .filter(|(element, _)| is_unnamed(element) || text.contains(element.name()))
            .peekable();
        named.peek()?;
        let mut whole: Value = serde_json::from_str(text).ok()?;
        shrink_numbers(&mut whole);
        let decoded = |value: &Value| (decoder.json_fingerprint)(&serde_json::to_vec(value).ok()?);
        for (element, counts_default) in named {
            let mut without = whole.clone();
            let can_be_ignored =
                !*counts_default && matches!(schema.resolve(element.1).1, Shape::Struct { .. });
            if self.remove(element, 0, &mut without, 0)
                && (!can_be_ignored || decoded(&whole).is_none_or(|digest| decoded(&without) != Some(digest)))
            {
                self.found.push(element.clone());
            }
        }
        Some(())
    }

    /// Removes an element from all objects in a value. Returns whether it occurred, also as a string, a tag or an array position.
    fn remove(&self, element: &Element, id: ShapeId, value: &mut Value, depth: usize) -> bool {
        if depth > NESTING_MAX || !self.scanner.is_relevant(id) {
            return false;
        }
        let (id, shape) = self.schema.resolve(id);
        if let Shape::Tagged(tag, _) = shape {
            return id == element.1 && value.get(tag).is_some_and(|variant| variant == element.name());
        }
        let mut occurs = id == element.1
            && (value.as_str() == Some(element.name())
                || element
                    .name()
                    .parse::<usize>()
                    .is_ok_and(|position| value.is_array() && value.get(position).is_some())
                || value.as_object_mut().is_some_and(|object| object.remove(element.name()).is_some()));
        let mut visit = |id: ShapeId, value: &mut Value| occurs |= self.remove(element, id, value, depth + 1);
        match (shape, value) {
            (Shape::Option(inner), value) => visit(*inner, value),
            (Shape::List(inner), Value::Array(values)) => {
                values.iter_mut().for_each(|value| visit(*inner, value))
            }
            (Shape::Tuple(ids), Value::Array(values)) => {
                ids.iter().zip(values).for_each(|(id, value)| visit(*id, value))
            }
            (Shape::Map(entry), Value::Object(object)) => {
                if let [keys, values] = self.schema.resolve(*entry).1.children()[..] {
                    for (key, value) in object {
                        visit(keys, &mut key.as_str().into());
                        visit(values, value);
                    }
                }
            }
            (_, Value::Object(object)) => {
                for (name, value) in object {
                    if let Some(named) = shape.named().iter().find(|named| named.has_name(name)) {
                        visit(named.shape, value);
                    }
                }
            }
            _ => {}
        }
        occurs
    }
}

/// A [`Value`] holds integers beyond 64 bits as floats, which their types reject. Replaces them by a number that is no likely default.
fn shrink_numbers(value: &mut Value) {
    const SUBSTITUTE: i64 = 0x5a5a_5a5a_5a5a_5a5a;
    if value.is_f64() && value.as_f64().is_some_and(|number| number.abs() > 9e18) {
        *value = Value::from(SUBSTITUTE);
    }
    match value {
        Value::Array(values) => values.iter_mut().for_each(shrink_numbers),
        Value::Object(object) => object.values_mut().for_each(shrink_numbers),
        _ => {}
    }
}
