//! Reads postcard by its [`Schema`] into a JSON value, for the [digests of fields](super::fields) of a state that JSON cannot hold.
//! Keys of maps that are no text become their JSON text.

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{DEPTH_MAX, Scalar, Schema, Shape, ShapeId};
use crate::state::command::decode_first;

struct ValueReader<'a> {
    schema: &'a Schema,
    rest: &'a [u8],
}

/// `None` if the value has an unknown shape, is nested too deeply, or does not fit the schema.
pub(super) fn read_value(schema: &Schema, bytes: &[u8]) -> Option<Value> {
    let mut reader = ValueReader { schema, rest: bytes };
    reader.value(0, DEPTH_MAX).filter(|_| reader.rest.is_empty())
}

impl ValueReader<'_> {
    fn value(&mut self, id: ShapeId, depth: usize) -> Option<Value> {
        let depth = depth.checked_sub(1)?;
        match self.schema.resolve(id).1 {
            Shape::Scalar(scalar) => self.scalar(*scalar),
            Shape::Option(inner) => {
                if self.take()? {
                    self.value(*inner, depth)
                } else {
                    Some(Value::Null)
                }
            }
            Shape::List(inner) => (0..self.length()?).map(|_| self.value(*inner, depth)).collect(),
            Shape::Map(entry) => (0..self.length()?).map(|_| self.entry(*entry, depth)).collect(),
            Shape::Tuple(ids) => ids.iter().map(|id| self.value(*id, depth)).collect(),
            Shape::Struct { fields, .. } => {
                fields.iter().map(|field| Some((field.name(), self.value(field.shape, depth)?))).collect()
            }
            Shape::Enum(variants) => {
                let variant = variants.get(self.take::<usize>()?)?;
                Some(Value::from_iter([(variant.name(), self.value(variant.shape, depth)?)]))
            }
            Shape::Unknown | Shape::Same(_) | Shape::Tagged(..) => None,
        }
    }

    fn entry(&mut self, id: ShapeId, depth: usize) -> Option<(String, Value)> {
        let mut pair = self.value(id, depth)?;
        Some((pair.get(0)?.to_string(), pair.get_mut(1)?.take()))
    }

    fn scalar(&mut self, scalar: Scalar) -> Option<Value> {
        Some(match scalar {
            Scalar::Bool => self.take::<bool>()?.into(),
            Scalar::Unsigned(8) => self.take::<u8>()?.to_string().into(),
            Scalar::Signed(8) => self.take::<i8>()?.to_string().into(),
            Scalar::Unsigned(_) => self.take::<u128>()?.to_string().into(),
            Scalar::Signed(_) => self.take::<i128>()?.to_string().into(),
            Scalar::Float(32) => self.take::<f32>()?.into(),
            Scalar::Float(_) => self.take::<f64>()?.into(),
            Scalar::Char | Scalar::String => self.take::<String>()?.into(),
            Scalar::Bytes => self.take::<Vec<u8>>()?.into(),
        })
    }

    /// Elements without bytes, such as `()`, could otherwise fill the memory.
    fn length(&mut self) -> Option<usize> {
        self.take().filter(|length| *length <= self.rest.len())
    }

    fn take<T: DeserializeOwned>(&mut self) -> Option<T> {
        let (value, rest) = decode_first(self.rest).ok()?;
        self.rest = rest;
        Some(value)
    }
}
