//! Encodes a key so that its bytes sort as the key does. This is a stored format.
//!
//! | serde | bytes |
//! |---|---|
//! | integer, `bool`, `char` | big-endian; the sign bit is inverted |
//! | string, bytes | the bytes with `00 ff` for each zero, and then `00 00` |
//! | option | `00`, or `01` and the content |
//! | sequence | `01` before each element, and then `00` |
//! | tuple, struct, newtype | the parts in order |
//! | variant | its index in 4 bytes, and its parts |
//!
//! The *shape* is a hash of the types of the scalars, and of the names of fields, variants and newtypes. Without it, a program could
//! read the key `(UserId, TeamId)` as `(TeamId, UserId)`.

use std::fmt::Display;

use serde::de::value::Error;
use serde::ser::{self, Error as _, Impossible, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

type Result<T = ()> = std::result::Result<T, Error>;

/// Collects the bytes of a key. Public only for `derive(Key)`.
#[doc(hidden)]
#[derive(Debug)]
pub struct KeyEncoder {
    pub(super) bytes: Vec<u8>,
    pub(super) shape: u64,
    /// Why a part has no encoding.
    pub(super) error: Option<Error>,
}

impl KeyEncoder {
    /// Begins a field or a newtype.
    pub fn name(&mut self, name: &str) {
        self.push(name, &[]);
    }

    /// Begins a variant.
    pub fn variant(&mut self, index: u32, name: &str) {
        self.push(name, &index.to_be_bytes());
    }

    pub(super) fn option(&mut self, is_some: bool) {
        self.push(if is_some { "Some" } else { "None" }, &[is_some.into()]);
    }

    /// Begins an element of a list.
    pub(super) fn element(&mut self) {
        self.bytes.push(1);
    }

    pub(super) fn end_list(&mut self) {
        self.push("seq", &[0]);
    }

    /// Adds a part as serde sees it. The caller knows whether that sorts as the part does.
    pub(super) fn serialized(&mut self, part: &impl Serialize) {
        if let Err(error) = part.serialize(&mut *self) {
            self.error.get_or_insert(error);
        }
    }

    fn push(&mut self, shape: &str, bytes: &[u8]) {
        self.shape = xxh3_64_with_seed(shape.as_bytes(), self.shape);
        self.bytes.extend(bytes);
    }

    fn push_escaped(&mut self, shape: &str, bytes: &[u8]) {
        for piece in bytes.split_inclusive(|byte| *byte == 0) {
            self.bytes.extend(piece);
            if piece.ends_with(&[0]) {
                self.bytes.push(u8::MAX);
            }
        }
        self.push(shape, &[0, 0]);
    }
}

fn unsupported(what: &str) -> Error {
    Error::custom(format_args!("{what} cannot be a part of a key; use an integer or a string"))
}

macro_rules! integers {
    ($($method:ident: $type:ty),*) => {$(
        fn $method(self, number: $type) -> Result {
            self.push(stringify!($type), &(number ^ <$type>::MIN).to_be_bytes());
            Ok(())
        }
    )*};
}

impl ser::Serializer for &mut KeyEncoder {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Impossible<(), Error>;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    integers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_u128: u128);
    integers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64, serialize_i128: i128);

    fn is_human_readable(&self) -> bool {
        false
    }

    fn serialize_bool(self, value: bool) -> Result {
        self.push("bool", &[value.into()]);
        Ok(())
    }

    fn serialize_char(self, value: char) -> Result {
        self.push("char", &u32::from(value).to_be_bytes());
        Ok(())
    }

    fn serialize_str(self, text: &str) -> Result {
        self.push_escaped("str", text.as_bytes());
        Ok(())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result {
        self.push_escaped("bytes", bytes);
        Ok(())
    }

    fn serialize_none(self) -> Result {
        self.option(false);
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        self.option(true);
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result {
        Ok(())
    }

    fn serialize_unit_struct(self, _: &str) -> Result {
        Ok(())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &str, value: &T) -> Result {
        self.name(name);
        value.serialize(self)
    }

    fn serialize_unit_variant(self, _: &str, index: u32, variant: &str) -> Result {
        self.variant(index, variant);
        Ok(())
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        index: u32,
        variant: &str,
        value: &T,
    ) -> Result {
        self.variant(index, variant);
        value.serialize(self)
    }

    fn serialize_tuple_variant(self, _: &str, index: u32, variant: &str, _: usize) -> Result<Self> {
        self.variant(index, variant);
        Ok(self)
    }

    fn serialize_struct_variant(self, _: &str, index: u32, variant: &str, _: usize) -> Result<Self> {
        self.variant(index, variant);
        Ok(self)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self> {
        Ok(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Self> {
        Ok(self)
    }

    fn serialize_struct(self, _: &str, _: usize) -> Result<Self> {
        Ok(self)
    }

    fn serialize_f32(self, _: f32) -> Result {
        Err(unsupported("a float"))
    }

    fn serialize_f64(self, _: f64) -> Result {
        Err(unsupported("a float"))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self::SerializeMap> {
        Err(unsupported("a map or a flattened struct"))
    }

    fn collect_str<T: Display + ?Sized>(self, _: &T) -> Result {
        Err(unsupported("a value that is formatted as text"))
    }
}

impl ser::SerializeSeq for &mut KeyEncoder {
    type Ok = ();
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, element: &T) -> Result {
        self.element();
        element.serialize(&mut **self)
    }

    fn end(self) -> Result {
        self.end_list();
        Ok(())
    }
}

macro_rules! tuples {
    ($($trait:ident: $method:ident),*) => {$(
        impl ser::$trait for &mut KeyEncoder {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, element: &T) -> Result {
                element.serialize(&mut **self)
            }

            fn end(self) -> Result {
                Ok(())
            }
        }
    )*};
}

tuples!(SerializeTuple: serialize_element, SerializeTupleStruct: serialize_field, SerializeTupleVariant: serialize_field);

macro_rules! structs {
    ($($trait:ident),*) => {$(
        impl ser::$trait for &mut KeyEncoder {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &str, field: &T) -> Result {
                self.name(name);
                field.serialize(&mut **self)
            }

            fn skip_field(&mut self, _: &str) -> Result {
                Err(unsupported("a struct with a skipped field"))
            }

            fn end(self) -> Result {
                Ok(())
            }
        }
    )*};
}

structs!(SerializeStruct, SerializeStructVariant);
