//! A digest for each field of a state, so that two versions of a program can compare the fields that both have.
//!
//! Most releases add a field somewhere, and then the digests of the whole states differ by design. But a new program must still give the
//! old fields their old values when it replays the log.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::postcard_value::read_value;
use super::{DEPTH_MAX, NamedShape, Scalar, Schema, Shape, ShapeId};
use crate::state::command::{Format, encode};
use crate::state::fingerprint::{mix, mix_bytes};

/// Maximum number of fields that are kept. A recursive type has a path for each of its nodes.
const FIELDS_MAX: usize = 256;

/// Maps the digest of a field's path and type to the sum of the digests of its values. The order of a list does not count.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldDigests(BTreeMap<u64, u32>);

/// Where a value is in a state.
#[derive(Clone, Copy, Default)]
struct FieldPath {
    /// The digest of the names and types on the way.
    names: u64,
    /// The digest of the keys of the maps on the way.
    keys: u64,
    depth: usize,
    /// At most one name on a path is an alias. Otherwise a recursive type would have exponentially many paths.
    has_alias: bool,
}

impl FieldDigests {
    /// `None` if JSON cannot hold the state, and its type is not fully known.
    pub(crate) fn of_state<S: Serialize + DeserializeOwned>(state: &S) -> Option<Self> {
        if let Ok(value) = serde_json::to_value(state) {
            return Some(Self::of(&Schema::of::<S>(Format::Json), &value));
        }
        let schema = Schema::of::<S>(Format::Postcard);
        let digests = Self::of(&schema, &read_value(&schema, &encode(state).ok()?)?);
        // A type may write other values in each format, so these paths must differ from those in JSON.
        Some(Self(digests.0.into_iter().map(|(path, sum)| (mix(path, 2), sum)).collect()))
    }

    pub(crate) fn of(schema: &Schema, state: &Value) -> Self {
        let mut digests = Self::default();
        digests.add(schema, 0, state, FieldPath::default());
        Self(digests.0.into_iter().take(FIELDS_MAX).collect())
    }

    /// Whether the common fields are equal; `None` if there are none.
    pub(crate) fn agrees_with(&self, other: &Self) -> Option<bool> {
        self.0.iter().filter_map(|(field, digest)| Some(other.0.get(field)? == digest)).min()
    }

    /// An upper bound of the size in postcard.
    pub(crate) fn bytes_max(&self) -> u64 {
        2 + 15 * self.0.len() as u64
    }

    fn add(&mut self, schema: &Schema, id: ShapeId, value: &Value, path: FieldPath) {
        let shape = schema.resolve(id).1;
        // An integer keeps its value in a wider type.
        let is_integer = matches!(shape, Shape::Scalar(Scalar::Unsigned(_) | Scalar::Signed(_)));
        let kind = if is_integer { "u64".to_owned() } else { shape.text() };
        let path = FieldPath { depth: path.depth + 1, ..path.join(&kind) };
        self.count_variants(shape, value, path);
        match (shape, value) {
            _ if path.depth > DEPTH_MAX => {}
            // A later version may skip an empty value, so that must count as little as a missing one.
            (_, Value::Null | Value::Bool(false)) => self.count(path, ""),
            (Shape::Scalar(_), _) if value.as_f64() == Some(0.0) => self.count(path, ""),
            (Shape::Scalar(_), Value::String(text)) => self.count(path, text),
            (Shape::Scalar(_), _) => self.count(path, &value.to_string()),

            (Shape::Option(inner), _) => {
                self.count(path, "1");
                self.add(schema, *inner, value, path);
            }
            (Shape::List(inner), Value::Array(values)) => {
                self.count(path, "");
                for value in values {
                    self.count(path, "1");
                    self.add(schema, *inner, value, path);
                }
            }
            (Shape::Tuple(ids), Value::Array(values)) => {
                for (position, (id, value)) in ids.iter().zip(values).enumerate() {
                    self.add(schema, *id, value, path.join(&position.to_string()));
                }
            }
            (Shape::Map(entry), Value::Object(object)) => {
                let [keys, values] = schema.resolve(*entry).1.children()[..] else { return };
                match schema.resolve(keys).1 {
                    Shape::Scalar(Scalar::String | Scalar::Unsigned(_) | Scalar::Signed(_)) => {}
                    // These are the fields of a struct with `flatten`, which may change.
                    Shape::Unknown => return,
                    // Other keys may contain a name that changes, so only the values count.
                    _ => {
                        return object
                            .values()
                            .for_each(|value| self.add(schema, values, value, path.join("without keys")));
                    }
                }
                self.count(path, "");
                for (key, value) in object {
                    let path = FieldPath { keys: mix_bytes(path.keys, key.as_bytes()), ..path };
                    self.count(path, "1");
                    self.add(schema, values, value, path);
                }
            }
            (Shape::Struct { fields: named, .. } | Shape::Enum(named), Value::Object(object)) => {
                for (name, value) in object {
                    let Some(named) = named.iter().find(|named| named.has_name(name)) else { continue };
                    self.add(schema, named.shape, value, path.join(name));
                    // The earlier version has a renamed field under its alias.
                    let has_aliases = matches!(shape, Shape::Struct { .. }) && !path.has_alias;
                    for alias in named.names.iter().filter(|alias| has_aliases && *alias != name) {
                        self.add(
                            schema,
                            named.shape,
                            value,
                            FieldPath { has_alias: true, ..path.join(alias) },
                        );
                    }
                }
            }
            _ => {}
        }
    }

    /// An absent variant counts too, or a change to another one would leave no common path. One with an alias may have been renamed.
    fn count_variants(&mut self, shape: &Shape, value: &Value, path: FieldPath) {
        let (value, path) = match shape {
            Shape::Enum(_) => (value, path),
            // An alias looks like a further variant here, so only enums with the same names are compared.
            Shape::Tagged(tag, variants) => (
                value.get(tag).unwrap_or(&Value::Null),
                variants.iter().map(NamedShape::name).fold(path, FieldPath::join),
            ),
            _ => return,
        };
        for name in shape.named().iter().filter(|variant| variant.names.len() == 1).map(NamedShape::name) {
            self.count(path.join(name), if value == name || value.get(name).is_some() { "1" } else { "" });
        }
    }

    fn count(&mut self, path: FieldPath, value: &str) {
        let sum = self.0.entry(path.names).or_default();
        if !value.is_empty() {
            *sum = sum.wrapping_add(mix_bytes(mix(path.keys, 1), value.as_bytes()) as u32);
        }
    }
}

impl FieldPath {
    fn join(self, name: &str) -> Self {
        Self { names: mix_bytes(self.names, name.as_bytes()), ..self }
    }
}
