//! Forwards the calls between a type and a deserializer, and reports them to the [`Tracker`].

use std::any::type_name;
use std::cell::RefCell;
use std::fmt;

use serde::Deserializer;
use serde::de::{
    self, DeserializeSeed, EnumAccess, IgnoredAny, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::fault::{Fault, Marker};
use super::tracker::{Role, Tracker};

type Names = &'static [&'static str];

/// Wraps a deserializer, a visitor, or the access to a container.
pub(super) struct Watched<'a, T> {
    inner: T,
    tracker: &'a RefCell<Tracker>,
}

impl<'a, T> Watched<'a, T> {
    pub(super) fn new(inner: T, tracker: &'a RefCell<Tracker>) -> Self {
        Self { inner, tracker }
    }
}

macro_rules! requests {
    ($($method:ident($($name:ident: $type:ty),*) $(=> $report:ident($($argument:expr)?))?;)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($name: $type,)* visitor: V) -> Result<V::Value, Fault> {
            $(self.tracker.borrow_mut().$report($($argument)?);)?
            self.inner.$method($($name,)* Watched::new(visitor, self.tracker)).map_err(Fault::of)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Watched<'_, D> {
    type Error = Fault;

    requests! {
        deserialize_u8(); deserialize_u16(); deserialize_u32(); deserialize_u64(); deserialize_u128();
        deserialize_i8(); deserialize_i16(); deserialize_i32(); deserialize_i64(); deserialize_i128();
        deserialize_bool(); deserialize_f64(); deserialize_char(); deserialize_str(); deserialize_string();
        deserialize_bytes(); deserialize_byte_buf(); deserialize_option(); deserialize_unit(); deserialize_seq();
        deserialize_unit_struct(name: &'static str);
        deserialize_newtype_struct(name: &'static str);
        deserialize_tuple(length: usize);
        deserialize_tuple_struct(name: &'static str, length: usize);
        deserialize_enum(name: &'static str, variants: Names);
        deserialize_struct(name: &'static str, fields: Names) => expect_struct(name);
        deserialize_map() => expect_struct(type_name::<V::Value>());
        deserialize_identifier() => expect_identifier();
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        if self.tracker.borrow_mut().expect_any(type_name::<V::Value>()) {
            self.inner.deserialize_ignored_any(IgnoredAny).map_err(Fault::of)?;
            return visitor.visit_newtype_struct(Marker::WHOLE);
        }
        self.inner.deserialize_any(Watched::new(visitor, self.tracker)).map_err(Fault::of)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        if self.tracker.borrow_mut().expect_ignored() {
            self.inner.deserialize_any(Watched::new(IgnoredAny, self.tracker)).map_err(Fault::of)?;
            return visitor.visit_unit();
        }
        self.inner.deserialize_ignored_any(visitor).map_err(Fault::of)
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        let visitor = Watched::new(visitor, self.tracker);
        // For an `f32`, `serde_json` rounds before the visitor sees the number.
        if self.tracker.borrow_mut().expect_f32() {
            self.inner.deserialize_f64(visitor).map_err(Fault::of)
        } else {
            self.inner.deserialize_f32(visitor).map_err(Fault::of)
        }
    }
}

macro_rules! scalars {
    ($value:ident: $($($method:ident($type:ty))* => $report:ident($argument:expr);)*) => {$($(
        fn $method<E: de::Error>(self, $value: $type) -> Result<V::Value, E> {
            self.tracker.borrow_mut().$report($argument);
            self.inner.$method($value)
        }
    )*)*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Watched<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    scalars! {
        value:
        visit_bool(bool) => set_empty(!value);
        visit_u8(u8) visit_u16(u16) visit_u32(u32) visit_u64(u64) => integer(value.into());
        visit_i8(i8) visit_i16(i16) visit_i32(i32) visit_i64(i64) => integer(value.unsigned_abs().into());
        visit_u128(u128) => integer(value);
        visit_i128(i128) => integer(value.unsigned_abs());
        visit_str(&str) visit_borrowed_str(&'de str) => text(value);
        visit_string(String) => text(&value);
        visit_bytes(&[u8]) visit_borrowed_bytes(&'de [u8]) visit_byte_buf(Vec<u8>) => set_empty(value.is_empty());
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<V::Value, E> {
        let value = self.tracker.borrow_mut().float(value);
        self.inner.visit_f64(value)
    }

    fn visit_unit<E: de::Error>(self) -> Result<V::Value, E> {
        self.tracker.borrow_mut().null();
        self.inner.visit_unit()
    }

    fn visit_none<E: de::Error>(self) -> Result<V::Value, E> {
        self.inner.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, content: D) -> Result<V::Value, D::Error> {
        self.tracker.borrow_mut().some();
        self.inner.visit_some(Watched::new(content, self.tracker)).map_err(de::Error::custom)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, content: D) -> Result<V::Value, D::Error> {
        self.inner.visit_newtype_struct(Watched::new(content, self.tracker)).map_err(de::Error::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, access: A) -> Result<V::Value, A::Error> {
        self.tracker.borrow_mut().set_empty(true);
        self.inner.visit_seq(Watched::new(access, self.tracker)).map_err(de::Error::custom)
    }

    fn visit_map<A: MapAccess<'de>>(self, access: A) -> Result<V::Value, A::Error> {
        self.tracker.borrow_mut().set_empty(true);
        self.inner.visit_map(Watched::new(access, self.tracker)).map_err(de::Error::custom)
    }

    fn visit_enum<A: EnumAccess<'de>>(self, access: A) -> Result<V::Value, A::Error> {
        self.inner.visit_enum(Watched::new(access, self.tracker)).map_err(de::Error::custom)
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Watched<'_, A> {
    type Error = Fault;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Fault> {
        let seed = PartSeed { seed, role: Role::Element, tracker: self.tracker };
        self.inner.next_element_seed(seed).map_err(Fault::of)
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Watched<'_, A> {
    type Error = Fault;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Fault> {
        let seed = PartSeed { seed, role: Role::Key, tracker: self.tracker };
        self.inner.next_key_seed(seed).map_err(Fault::of)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Fault> {
        let seed = PartSeed { seed, role: Role::Field, tracker: self.tracker };
        self.inner.next_value_seed(seed).map_err(Fault::of)
    }
}

impl<'a, 'de, A: EnumAccess<'de>> EnumAccess<'de> for Watched<'a, A> {
    type Error = Fault;
    type Variant = Watched<'a, A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), Fault> {
        let seed = PartSeed { seed, role: Role::Key, tracker: self.tracker };
        let (name, content) = self.inner.variant_seed(seed).map_err(Fault::of)?;
        Ok((name, Watched::new(content, self.tracker)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Watched<'_, A> {
    type Error = Fault;

    fn unit_variant(self) -> Result<(), Fault> {
        self.inner.unit_variant().map_err(Fault::of)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Fault> {
        let seed = PartSeed { seed, role: Role::Content, tracker: self.tracker };
        self.inner.newtype_variant_seed(seed).map_err(Fault::of)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Fault> {
        self.tracker.borrow_mut().enter(Role::Content, "");
        let result = self.inner.tuple_variant(length, Watched::new(visitor, self.tracker));
        self.tracker.borrow_mut().leave(result.is_ok());
        result.map_err(Fault::of)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Fault> {
        self.tracker.borrow_mut().enter(Role::Content, "");
        let result = self.inner.struct_variant(fields, Watched::new(visitor, self.tracker));
        self.tracker.borrow_mut().leave(result.is_ok());
        result.map_err(Fault::of)
    }
}

/// Reads one part of a container.
struct PartSeed<'a, S> {
    seed: S,
    role: Role,
    tracker: &'a RefCell<Tracker>,
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for PartSeed<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.tracker.borrow_mut().enter(self.role, type_name::<S::Value>());
        let result = self.seed.deserialize(Watched::new(deserializer, self.tracker));
        self.tracker.borrow_mut().leave(result.is_ok());
        result.map_err(de::Error::custom)
    }
}
