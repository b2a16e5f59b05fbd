//! The schemas that release 0.1.3 kept in the file `commands` and in backups. This version only reads them.
//!
//! They tell what the positions in the data of 0.1.3 mean. A reference in them may dangle or loop.
//!
//! Keep the fields that no check uses. The record includes the schemas, and 0.1.5 ignores a record that lacks one of their fields.

use std::collections::BTreeMap;
use std::iter::successors;

use serde::{Deserialize, Serialize};

use crate::api::member::NodeId;
use crate::state::application::command::Format;
use crate::state::application::layout::{Scalar, Step, ValueLayout, path_text};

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
    /// Checks that the positions of a value meant the same in this schema. The value may have further ones.
    pub(super) fn check(&self, layout: &ValueLayout) -> Result<(), String> {
        layout.paths.values().try_for_each(|path| match self.difference(path) {
            Some(former) => {
                Err(format!("`{}` is stored by position, where release 0.1.3 had {former}", path_text(path)))
            }
            None => Ok(()),
        })
    }

    fn difference(&self, path: &[Step]) -> Option<String> {
        let mut id = 0;
        for step in path {
            id = match (*step, self.resolve(id)) {
                (Step::Variant(at, name), Shape::Enum(all))
                | (Step::Field(at, name), Shape::Struct { fields: all, .. }) => match all.get(at as usize) {
                    Some(former) if name.is_empty() || former.has(name) => former.shape,
                    Some(former) => return Some(format!("`{}`", former.names.join("` or `"))),
                    None => return None,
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

/// The same for all scalars that postcard writes alike.
fn encoding(scalar: Scalar) -> Scalar {
    match scalar {
        Scalar::Unsigned(16..) => Scalar::Unsigned(128),
        Scalar::Signed(16..) => Scalar::Signed(128),
        Scalar::Char | Scalar::String => Scalar::Bytes,
        other => other,
    }
}
