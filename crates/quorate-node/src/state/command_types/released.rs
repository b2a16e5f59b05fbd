//! The schemas that release 0.1.3 keeps in the file `commands`, in backups, and sends to members. This version only reads them.
//!
//! They tell what the positions in the data of 0.1.3 mean, and what a member with 0.1.3 reads. A reference in them may dangle or loop.

use std::collections::BTreeMap;
use std::iter::successors;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::MOVED;
use super::layout::{Scalar, Step, ValueLayout, path_text};
use crate::api::member::NodeId;
use crate::state::command::Format;

#[derive(Deserialize)]
pub(super) struct ReleasedRecord {
    pub(super) node: NodeId,
    pub(super) incarnation: u64,
    pub(super) program: ReleasedTypes,
    pub(super) usage: ReleasedUsage,
    pub(super) members: BTreeMap<NodeId, ReleasedMember>,
}

#[derive(Deserialize)]
pub(super) struct ReleasedUsage {
    pub(super) version: u32,
}

#[derive(Deserialize)]
pub(super) struct ReleasedMember {
    pub(super) incarnation: u64,
    /// `None` if it is the program of the record.
    pub(super) program: Option<ReleasedTypes>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ReleasedTypes {
    pub(super) version: u32,
    pub(super) has_groups: bool,
    /// The command in postcard, and in JSON.
    pub(super) schemas: [Schema; 2],
    /// The response, if it is in postcard.
    pub(super) responses: Option<Schema>,
    /// The state in JSON, and then in postcard if JSON cannot hold its keys.
    #[serde(default)]
    pub(super) state: Vec<Schema>,
}

/// A type as a graph. The first shape is the type itself, and shapes refer to others by their index.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Schema {
    format: Format,
    shapes: Vec<Shape>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Shape {
    Unknown,
    Same(usize),
    Scalar(Scalar),
    Option(usize),
    List(usize),
    /// Refers to the tuple of a key and a value.
    Map(usize),
    Tuple(Vec<usize>),
    Struct {
        fields: Vec<NamedShape>,
        denies_unknown: bool,
    },
    Enum(Vec<NamedShape>),
    Tagged(String, Vec<NamedShape>),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct NamedShape {
    /// The name and its aliases.
    names: Vec<String>,
    shape: usize,
}

impl Schema {
    /// Checks that the positions of a value meant the same in this schema. With `may_extend`, the value may have further ones.
    pub(super) fn check(&self, layout: &ValueLayout, may_extend: bool) -> Result<(), String> {
        layout.paths.values().try_for_each(|path| match self.difference(path, may_extend) {
            Some(former) => Err(format!("`{}` {MOVED} {former}", path_text(path))),
            None => Ok(()),
        })
    }

    fn difference(&self, path: &[Step], may_extend: bool) -> Option<String> {
        let mut id = 0;
        for step in path {
            id = match (*step, self.resolve(id)) {
                (Step::Variant(at, name), Shape::Enum(all))
                | (Step::Field(at, name), Shape::Struct { fields: all, .. }) => match all.get(at as usize) {
                    Some(former) if name.is_empty() || former.has(name) => former.shape,
                    Some(former) => return Some(format!("`{}`", former.names.join("` or `"))),
                    None => return (!may_extend).then(|| "nothing".to_owned()),
                },
                (Step::Field(at, _), Shape::Tuple(all)) => *all.get(at as usize)?,
                (Step::Option, Shape::Option(inner))
                | (Step::List, Shape::List(inner) | Shape::Map(inner)) => *inner,
                (Step::Scalar(own), Shape::Scalar(former)) if encoding(own) == encoding(*former) => {
                    return None;
                }
                // A schema describes `Deserialize`. The `Serialize` of the same type may group the same bytes differently.
                (Step::List, Shape::Scalar(Scalar::Bytes | Scalar::String))
                | (Step::Scalar(Scalar::Bytes | Scalar::String), Shape::List(_))
                | (Step::Field(..), _)
                | (_, Shape::Unknown | Shape::Tuple(_) | Shape::Struct { .. }) => return None,
                // A schema for JSON has the order of the names too, but a type may have another form there.
                _ => return (self.format == Format::Postcard).then(|| "another type".to_owned()),
            };
        }
        None
    }

    /// Removes the fields of a JSON value that this schema ignores. Fails with a name or a type that it rejects.
    pub(super) fn prune(&self, id: usize, value: &mut Value) -> Result<(), String> {
        let find = |all: &[NamedShape], name: &str| {
            let found = all.iter().find(|named| named.has(name));
            found.map(|named| named.shape).ok_or_else(|| format!("`{name}` is unknown"))
        };
        let content =
            |shape: &&Shape| if let Shape::Option(id) = shape { Some(self.resolve(*id)) } else { None };
        let shape = successors(Some(self.resolve(id)), content).take(self.shapes.len()).last();
        match (shape.unwrap_or(&Shape::Unknown), value) {
            (_, Value::Null) if matches!(self.resolve(id), Shape::Option(_)) => Ok(()),
            (Shape::Scalar(scalar), value) if reads_json(*scalar, value) => Ok(()),
            (Shape::List(id), Value::Array(all)) => {
                all.iter_mut().try_for_each(|value| self.prune(*id, value))
            }
            (Shape::Tuple(ids), Value::Array(all)) if all.len() > ids.len() => {
                Err("a tuple is longer".to_owned())
            }
            (Shape::Tuple(ids), Value::Array(all)) => {
                ids.iter().zip(all).try_for_each(|(id, value)| self.prune(*id, value))
            }
            (Shape::Map(entry), Value::Object(all)) => all.iter_mut().try_for_each(|(key, value)| {
                let Shape::Tuple(ids) = self.resolve(*entry) else { return Ok(()) };
                let [of_key, of_value] = ids[..] else { return Ok(()) };
                // JSON writes a number as a string if it is a key.
                self.prune(of_key, &mut key.as_str().into())
                    .or_else(|error| self.prune(of_key, &mut key.parse().map_err(|_| error)?))?;
                self.prune(of_value, value)
            }),
            (Shape::Enum(variants), Value::String(name)) => {
                self.prune(find(variants, name)?, &mut Value::Null)
            }
            (Shape::Tagged(tag, variants), value) => {
                value.get(tag).and_then(Value::as_str).map_or(Ok(()), |name| find(variants, name).map(drop))
            }
            (shape @ (Shape::Enum(named) | Shape::Struct { fields: named, .. }), Value::Object(all)) => {
                if matches!(shape, Shape::Struct { denies_unknown: false, .. }) {
                    all.retain(|name, _| find(named, name).is_ok());
                }
                all.iter_mut().try_for_each(|(name, value)| self.prune(find(named, name)?, value))
            }
            (Shape::Tuple(ids), _) if ids.len() < 2 => Ok(()),
            (Shape::Unknown, _) | (Shape::Struct { .. }, Value::Array(_)) => Ok(()),
            _ => Err("a value has another type".to_owned()),
        }
    }

    fn resolve(&self, id: usize) -> &Shape {
        let next = |shape: &&Shape| if let Shape::Same(id) = shape { self.shapes.get(*id) } else { None };
        let mut chain = successors(self.shapes.get(id), next).take(self.shapes.len());
        chain.find(|shape| !matches!(shape, Shape::Same(_))).unwrap_or(&Shape::Unknown)
    }
}

impl NamedShape {
    fn has(&self, name: &str) -> bool {
        self.names.iter().any(|own| own == name)
    }
}

fn reads_json(scalar: Scalar, value: &Value) -> bool {
    let fits = |number: u64, bits: u8| u64::BITS - number.leading_zeros() <= u32::from(bits);
    match scalar {
        Scalar::Bool => value.is_boolean(),
        Scalar::Unsigned(bits @ ..=64) => value.as_u64().is_some_and(|it| fits(it, bits)),
        Scalar::Signed(bits @ 1..=64) => {
            value.as_i64().is_some_and(|it| fits(it.max(!it).unsigned_abs(), bits - 1))
        }
        Scalar::Unsigned(_) | Scalar::Signed(_) | Scalar::Float(_) => value.is_number(),
        Scalar::Char | Scalar::String => value.is_string(),
        Scalar::Bytes => value.is_string() || value.is_array(),
    }
}

/// The same for all scalars that postcard writes alike.
fn encoding(scalar: Scalar) -> Scalar {
    match scalar {
        Scalar::Unsigned(16..) => Scalar::Unsigned(128),
        Scalar::Signed(16..) => Scalar::Signed(128),
        Scalar::Char | Scalar::String => Scalar::Bytes,
        other => other,
    }
}
