//! A description of a serde type, as one format encodes it. `command_types.rs` uses it to keep programs from reading one log differently.
//!
//! `trace` derives it from the type's `Deserialize`, `compare` finds what one type reads differently than another wrote it, and `scan`
//! finds variants and fields in an encoded command. `fields` computes a digest for each field of a state.
//! Descriptions also come from disks and peers, so a reference may dangle or loop.

pub(crate) mod compare;
mod panics;
pub(crate) mod scan;
#[cfg(test)]
mod tests;
mod trace;

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::state::command::Format;

/// Maximum nesting of a description. Deeper parts are unknown.
const DEPTH_MAX: usize = 48;
/// Maximum number of shapes that are traced. Further ones are unknown.
const SHAPES_MAX: usize = 8192;

/// A type as a graph of shapes. The first one is the type itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schema {
    pub(crate) format: Format,
    shapes: Vec<Shape>,
    /// The JSON fields, with or without a name, that are known to have a default.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    defaults: BTreeSet<ShapeId>,
}

/// A position in [`Schema::shapes`].
type ShapeId = usize;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Shape {
    /// Cannot be traced, and is compatible with every shape.
    Unknown,
    /// A newtype, or another use of a struct or an enum.
    Same(ShapeId),
    Scalar(Scalar),
    Option(ShapeId),
    List(ShapeId),
    /// Refers to the tuple of a key and a value.
    Map(ShapeId),
    Tuple(Vec<ShapeId>),
    Struct {
        fields: Vec<NamedShape>,
        denies_unknown: bool,
    },
    Enum(Vec<NamedShape>),
    /// A JSON enum whose variant is in the field with this name. The contents of the variants are unknown.
    Tagged(String, Vec<NamedShape>),
}

/// Numbers have their width in bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Scalar {
    Bool,
    Unsigned(u8),
    Signed(u8),
    Float(u8),
    Char,
    String,
    Bytes,
}

/// A variant or a field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct NamedShape {
    /// The name and its aliases. Serde does not tell which of them it writes.
    names: Vec<String>,
    shape: ShapeId,
    /// Whether this is a JSON field that is known to have no default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_required: bool,
}

/// A part of a type that a command may use or not: a variant, a JSON field, or the [whole type](Schema::root) in one format.
///
/// It consists of the number of the format, the enum or struct, and the name. In JSON, each alias is an element of its own, and so is
/// an unnamed field with a default, under its position.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Element(u8, ShapeId, String);

/// A digest of the names, the order and the types of all variants and fields. The names of Rust types and modules do not count.
pub(crate) fn type_digest<T: DeserializeOwned>(format: Format) -> u64 {
    Schema::of::<T>(format).digest()
}

impl Schema {
    pub(crate) fn of<T: DeserializeOwned>(format: Format) -> Self {
        trace::trace::<T>(format)
    }

    /// Whether a map has keys that JSON cannot hold.
    pub(crate) fn has_compound_keys(&self) -> bool {
        let maps = self.shapes.iter().filter(|shape| matches!(shape, Shape::Map(_)));
        let mut keys = maps
            .flat_map(Shape::children)
            .filter_map(|entry| self.resolve(entry).1.children().first().copied());
        let has_data = |variant: &NamedShape| *self.resolve(variant.shape).1 != Shape::Tuple(Vec::new());
        keys.any(|key| match self.resolve(key).1 {
            Shape::Tuple(_)
            | Shape::Struct { .. }
            | Shape::Option(_)
            | Shape::List(_)
            | Shape::Map(_)
            | Shape::Scalar(Scalar::Bytes) => true,
            shape => shape.named().iter().any(has_data),
        })
    }

    /// Whether a part of the type cannot be traced.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.shapes.contains(&Shape::Unknown)
    }

    /// The element that every command in this format uses.
    pub(crate) fn root(&self) -> Element {
        self.element(0, "")
    }

    pub(crate) fn elements(&self) -> Vec<Element> {
        let mut elements = vec![self.root()];
        for (id, shape) in self.shapes.iter().enumerate() {
            if let Shape::Tuple(ids) = shape {
                let optional = ids.iter().enumerate().filter(|(_, field)| self.defaults.contains(*field));
                elements.extend(optional.map(|(position, _)| self.element(id, &position.to_string())));
            }
            for named in shape.named() {
                match (self.format, shape) {
                    (Format::Json, _) => {
                        elements.extend(named.names.iter().map(|name| self.element(id, name)))
                    }
                    (Format::Postcard, Shape::Enum(_)) => elements.push(self.element(id, named.name())),
                    (Format::Postcard, _) => {}
                }
            }
        }
        elements
    }

    /// Each round hashes one more level of nesting. So it does not matter whether two fields share a Rust type or have equal ones.
    pub(crate) fn digest(&self) -> u64 {
        let mix = |hash: u64, word: u64| (hash.rotate_left(23) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let label = |shape: &Shape| {
            let names = shape.named().iter().map(|named| named.names.join("|") + ",");
            (shape.text() + &names.collect::<String>()).bytes().map(u64::from).fold(1, mix)
        };
        let shapes = (0..self.shapes.len()).map(|id| self.resolve(id).1);
        let shapes: Vec<_> = shapes.map(|shape| (label(shape), shape.children())).collect();
        let mut digests: Vec<u64> = Vec::new();
        for _ in 0..=DEPTH_MAX {
            let known = |child: &ShapeId| digests.get(*child).copied().unwrap_or(0);
            digests =
                shapes.iter().map(|(label, children)| children.iter().map(known).fold(*label, mix)).collect();
        }
        digests.first().copied().unwrap_or(0)
    }

    fn element(&self, id: ShapeId, name: &str) -> Element {
        Element(super::command::Encoding::from(self.format).number(), id, name.to_owned())
    }

    /// Follows [`Shape::Same`].
    fn resolve(&self, mut id: ShapeId) -> (ShapeId, &Shape) {
        for _ in 0..DEPTH_MAX {
            match self.shapes.get(id) {
                Some(Shape::Same(next)) => id = *next,
                Some(shape) => return (id, shape),
                None => break,
            }
        }
        (id, &Shape::Unknown)
    }
}

impl Shape {
    fn named(&self) -> &[NamedShape] {
        match self {
            Self::Struct { fields: named, .. } | Self::Enum(named) | Self::Tagged(_, named) => named,
            _ => &[],
        }
    }

    fn children(&self) -> Vec<ShapeId> {
        match self {
            Self::Same(id) | Self::Option(id) | Self::List(id) | Self::Map(id) => vec![*id],
            Self::Tuple(ids) => ids.clone(),
            _ => self.named().iter().map(|named| named.shape).collect(),
        }
    }

    /// For messages, and part of the digest. Do not reword it: members that run different programs compare their digests.
    fn text(&self) -> String {
        let text = match self {
            Self::Scalar(Scalar::Unsigned(bits)) => return format!("u{bits}"),
            Self::Scalar(Scalar::Signed(bits)) => return format!("i{bits}"),
            Self::Scalar(Scalar::Float(bits)) => return format!("f{bits}"),
            Self::Tuple(ids) if !ids.is_empty() => return format!("a tuple of {}", ids.len()),
            Self::Tuple(_) => "()",
            Self::Scalar(Scalar::Bool) => "bool",
            Self::Scalar(Scalar::Char) => "char",
            Self::Scalar(Scalar::String) => "a string",
            Self::Scalar(Scalar::Bytes) => "bytes",
            Self::Unknown | Self::Same(_) => "unknown",
            Self::Option(_) => "an option",
            Self::List(_) => "a list",
            Self::Map(_) => "a map",
            Self::Struct { .. } => "a struct",
            Self::Enum(_) => "an enum",
            Self::Tagged(tag, _) => return format!("an enum with the tag `{tag}`"),
        };
        text.to_owned()
    }
}

impl NamedShape {
    fn name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }

    fn has_name(&self, name: &str) -> bool {
        self.names.iter().any(|own| own == name)
    }

    fn shares_name(&self, other: &Self) -> bool {
        self.names.iter().any(|name| other.has_name(name))
    }
}

impl Element {
    pub(crate) fn name(&self) -> &str {
        &self.2
    }
}
