//! Finds the values that `serde_json` writes without an error, but does not read back.

use serde::{Serialize, Serializer, ser};

use crate::{Error, Result};

/// Maximum nesting that `serde_json` reads.
const JSON_DEPTH_MAX: usize = 127;

/// A serializer that writes nothing, and fails at such a value.
#[derive(Clone, Copy, Default)]
pub(super) struct JsonCheck {
    depth: usize,
    is_in_some: bool,
    is_raw: bool,
}

impl JsonCheck {
    fn descend(self, levels: usize) -> Result<Self> {
        let depth = self.depth + levels;
        require(depth <= JSON_DEPTH_MAX)?;
        Ok(Self { depth, ..Self::default() })
    }
}

fn require(is_exact: bool) -> Result<()> {
    if is_exact { Ok(()) } else { Err(Error::new("JSON does not hold the value")) }
}

macro_rules! always_exact {
    ($($method:ident($($type:ty),*))*) => {$(
        fn $method(self, $(_: $type),*) -> Result<()> {
            Ok(())
        }
    )*};
}

macro_rules! open {
    ($($method:ident($($type:ty),*) opens $levels:literal;)*) => {$(
        fn $method(self, $(_: $type),*) -> Result<Self> {
            self.descend($levels)
        }
    )*};
}

impl Serializer for JsonCheck {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    always_exact! {
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_bool(bool) serialize_char(char) serialize_unit_variant(&str, u32, &str)
    }

    open! {
        serialize_seq(Option<usize>) opens 1;
        serialize_map(Option<usize>) opens 1;
        serialize_tuple(usize) opens 1;
        serialize_tuple_struct(&str, usize) opens 1;
        serialize_tuple_variant(&str, u32, &str, usize) opens 2;
        serialize_struct_variant(&str, u32, &str, usize) opens 2;
    }

    fn serialize_f32(self, value: f32) -> Result<()> {
        require(value.is_finite())
    }

    fn serialize_f64(self, value: f64) -> Result<()> {
        require(value.is_finite())
    }

    fn serialize_str(self, value: &str) -> Result<()> {
        if self.is_raw && value == "null" { self.serialize_none() } else { Ok(()) }
    }

    fn serialize_bytes(self, _: &[u8]) -> Result<()> {
        self.descend(1).map(drop)
    }

    fn serialize_none(self) -> Result<()> {
        require(!self.is_in_some)
    }

    fn serialize_unit(self) -> Result<()> {
        self.serialize_none()
    }

    fn serialize_unit_struct(self, _: &str) -> Result<()> {
        self.serialize_none()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        value.serialize(Self { is_in_some: true, ..self })
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result<()> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        _: &str,
        value: &T,
    ) -> Result<()> {
        value.serialize(self.descend(1)?)
    }

    fn serialize_struct(self, name: &str, _: usize) -> Result<Self> {
        if name == "$serde_json::private::RawValue" {
            Ok(Self { is_raw: true, ..self })
        } else {
            self.descend(1)
        }
    }
}

macro_rules! containers {
    ($($trait:ident: $($method:ident($($name:ty)?))*;)*) => {$(
        impl ser::$trait for JsonCheck {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? value: &T) -> Result<()> {
                value.serialize(*self)
            })*

            fn end(self) -> Result<()> {
                Ok(())
            }
        }
    )*};
}

containers! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key() serialize_value();
    SerializeStruct: serialize_field(&str);
    SerializeStructVariant: serialize_field(&str);
}
