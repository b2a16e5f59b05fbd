//! The *layout* of a value: the names, positions and kinds of its parts, without its data.
//!
//! Postcard stores only positions. Two programs read such bytes alike if the values that they decode have the same layout.

use std::collections::BTreeMap;
use std::fmt::Error;

use serde::{Deserialize, Serialize, Serializer, ser};

use crate::state::application::command::{Encoding, LogCommand, unpanicked};

/// The number of last steps of which a hash has enough bits to tell them from others.
const COVERED_STEPS: usize = 5;

/// The paths to the innermost parts of a value, by a hash of their last steps. So a recursive type has a limited number of them.
#[derive(Debug, Default)]
pub struct ValueLayout {
    pub(crate) paths: BTreeMap<u64, Vec<Step>>,
    /// The beginnings of longer paths, which those hashes do not cover, each by the same kind of hash.
    pub(crate) beginnings: BTreeMap<u64, Vec<Step>>,
    open: Vec<(Step, u64)>,
    is_innermost: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Variant(u32, &'static str),
    /// The fields of a tuple have no name. Nor have the key and the value of a map entry.
    Field(u32, &'static str),
    Option,
    /// Also a map.
    List,
    Scalar(Scalar),
}

/// Numbers have their width in bits. The file `commands` has these names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Scalar {
    Bool,
    Unsigned(u8),
    Signed(u8),
    Float(u8),
    Char,
    String,
    Bytes,
}

/// A cheap hash, by which one program recognizes values with a layout that it has seen. It is computed for each command.
///
/// For a value that is stored by name, `defaults` is its [`defaults_hash`]. The hash then also covers the width of numbers, tags and
/// flattened names.
pub(crate) fn signature<T: Serialize>(value: &T, defaults: Option<u64>) -> u32 {
    let mut signature = Signature { hash: defaults.unwrap_or(0), is_named: defaults.is_some() };
    drop(unpanicked(|| value.serialize(Walk::new(&mut signature))));
    (mix(signature.hash, 0) >> 32) as u32
}

/// Tells apart commands in which other fields hold their default. `None` by position.
///
/// JSON has no default marks, so its size takes their place. That can miss a first use, and so leave a refusal to the check at apply.
pub(crate) fn defaults_hash(command: &LogCommand) -> Option<u64> {
    match command.format {
        Encoding::Postcard => None,
        Encoding::Json => Some(command.payload.len() as u64),
        Encoding::Named => {
            Some(crc32c::crc32c(quorate_codec::default_marks(command.application_payload()?)).into())
        }
    }
}

impl ValueLayout {
    pub(crate) fn of<T: Serialize>(value: &T) -> Self {
        let mut layout = Self::default();
        let _ = value.serialize(Walk::new(&mut layout));
        layout
    }

    /// Whether this has each position of `other`. A list with elements covers an empty one, and `Some` covers `None`.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        other.beginnings.keys().all(|hash| self.beginnings.contains_key(hash))
            && other.paths.iter().all(|(hash, path)| {
                self.paths.contains_key(hash) || self.paths.values().any(|own| own.starts_with(path))
            })
    }
}

/// A path such as `Move.to: Unsigned(8)`. Examples store it, so all versions must write the same.
pub(crate) fn path_text(path: &[Step]) -> String {
    let text = |step: &Step| match step {
        Step::Field(position, "") => format!(".{position}"),
        Step::Variant(_, name) | Step::Field(_, name) => format!(".{name}"),
        Step::Option => "?".to_owned(),
        Step::List => "[]".to_owned(),
        Step::Scalar(scalar) => format!(": {scalar:?}"),
    };
    path.iter().map(text).collect::<String>().trim_start_matches(['.', ':', ' ']).to_owned()
}

#[inline]
fn mix(hash: u64, word: u64) -> u64 {
    (!hash.rotate_left(23) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

trait Observer {
    fn enter(&mut self, step: Step);
    fn leave(&mut self) {}
    /// A property of the data that matters only by name.
    fn detail(&mut self, _detail: u64) {}
}

impl Observer for ValueLayout {
    fn enter(&mut self, step: Step) {
        let hash = match step {
            Step::Variant(position, name) | Step::Field(position, name) => {
                name.bytes().map(u64::from).fold(mix(0, position.into()), mix)
            }
            Step::Option => mix(1, 0),
            Step::List => mix(2, 0),
            Step::Scalar(_) => mix(3, 0),
        };
        self.open.push((step, self.open.last().map_or(0, |(_, outer)| outer << 8) ^ hash));
        self.is_innermost = true;

        let (beginning, _) = self.open.split_at(self.open.len().saturating_sub(COVERED_STEPS));
        if let Some((_, hash)) = beginning.last() {
            self.beginnings.entry(!hash).or_insert_with(|| beginning.iter().map(|(step, _)| *step).collect());
        }
    }

    fn leave(&mut self) {
        if let Some((_, hash)) = self.open.last().filter(|_| self.is_innermost) {
            self.paths.entry(*hash).or_insert_with(|| self.open.iter().map(|(step, _)| *step).collect());
        }
        self.open.pop();
        self.is_innermost = false;
    }
}

struct Signature {
    hash: u64,
    is_named: bool,
}

impl Observer for Signature {
    #[inline]
    fn enter(&mut self, step: Step) {
        self.hash = match step {
            Step::Variant(position, name) | Step::Field(position, name) => {
                mix(self.hash, u64::from(position) << 32 ^ name.len() as u64) & !1
            }
            Step::Option | Step::List => mix(self.hash, u64::MAX) & !1,
            // The length of a list of scalars does not count.
            Step::Scalar(_) => self.hash | 1,
        };
    }

    #[inline]
    fn detail(&mut self, detail: u64) {
        if self.is_named {
            self.hash = mix(self.hash, detail);
        }
    }
}

/// Serializes one value.
struct Walk<'a, O> {
    observer: &'a mut O,
    /// The position of its next field.
    position: u32,
    /// The steps that it has entered.
    depth: u32,
    /// Whether its type is unsized. Serde passes tags and flattened names as `str`, and data as `String`.
    is_bare: bool,
}

impl<'a, O: Observer> Walk<'a, O> {
    fn new(observer: &'a mut O) -> Self {
        Self { observer, position: 0, depth: 0, is_bare: false }
    }

    #[inline]
    fn enter(self, step: Step) -> Self {
        self.observer.enter(step);
        Self { depth: self.depth + 1, ..self }
    }

    #[inline]
    fn finish(self) -> Result<(), Error> {
        (0..self.depth).for_each(|_| self.observer.leave());
        Ok(())
    }

    #[inline]
    fn scalar(self, scalar: Scalar, detail: u32) -> Result<(), Error> {
        // The bytes in a list would give each command a signature of its own.
        if self.depth > 0 || scalar != Scalar::Unsigned(8) {
            self.observer.detail(detail.into());
        }
        self.enter(Step::Scalar(scalar)).finish()
    }

    #[inline]
    fn field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<(), Error> {
        let walk = Walk::new(&mut *self.observer).enter(Step::Field(self.position, name));
        self.position = self.position.wrapping_add(1);
        value.serialize(Walk { is_bare: size_of::<&T>() > size_of::<usize>(), ..walk })
    }
}

macro_rules! methods {
    ($($method:ident($($name:tt: $type:ty),*) -> $result:ty = |$walk:ident| $body:expr;)*) => {$(
        #[inline]
        fn $method(self, $($name: $type),*) -> Result<$result, Error> {
            let $walk = self;
            $body
        }
    )*};
}

macro_rules! integers {
    ($kind:ident: $($method:ident($type:ty))*) => {
        methods!($($method(number: $type) -> () = |walk| walk.scalar(Scalar::$kind(<$type>::BITS as u8), number.leading_zeros().div_ceil(8) + number.leading_zeros() / 8);)*);
    };
}

impl<O: Observer> Serializer for Walk<'_, O> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    integers!(Unsigned: serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128));
    integers!(Signed: serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128));
    methods! {
        serialize_bool(value: bool) -> () = |walk| walk.scalar(Scalar::Bool, value.into());
        serialize_f32(_: f32) -> () = |walk| walk.scalar(Scalar::Float(32), 0);
        serialize_f64(_: f64) -> () = |walk| walk.scalar(Scalar::Float(64), 0);
        serialize_char(_: char) -> () = |walk| walk.scalar(Scalar::Char, 0);
        serialize_bytes(_: &[u8]) -> () = |walk| walk.scalar(Scalar::Bytes, 0);
        serialize_none() -> () = |walk| walk.enter(Step::Option).finish();
        serialize_unit() -> () = |walk| walk.finish();
        serialize_unit_struct(_: &str) -> () = |walk| walk.finish();
        serialize_unit_variant(_: &str, at: u32, name: &'static str) -> () = |walk| walk.enter(Step::Variant(at, name)).finish();
        serialize_seq(_: Option<usize>) -> Self = |walk| Ok(walk.enter(Step::List));
        serialize_map(_: Option<usize>) -> Self = |walk| Ok(walk.enter(Step::List));
        serialize_tuple(_: usize) -> Self = |walk| Ok(walk);
        serialize_tuple_struct(_: &str, _: usize) -> Self = |walk| Ok(walk);
        serialize_struct(_: &str, _: usize) -> Self = |walk| Ok(walk);
        serialize_tuple_variant(_: &str, at: u32, name: &'static str, _: usize) -> Self = |walk| Ok(walk.enter(Step::Variant(at, name)));
        serialize_struct_variant(_: &str, at: u32, name: &'static str, _: usize) -> Self = |walk| Ok(walk.enter(Step::Variant(at, name)));
    }

    fn serialize_str(self, text: &str) -> Result<(), Error> {
        let detail = if self.is_bare { crc32c::crc32c(text.as_bytes()) } else { text.is_empty().into() };
        self.scalar(Scalar::String, detail)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self.enter(Step::Option))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T>(
        self,
        _: &str,
        at: u32,
        name: &'static str,
        value: &T,
    ) -> Result<(), Error>
    where
        T: Serialize + ?Sized,
    {
        value.serialize(self.enter(Step::Variant(at, name)))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! containers {
    ($($trait:ident: $($method:ident($walk:ident, $value:ident $(, $name:ident)?) = $body:expr),*;)*) => {$(
        impl<O: Observer> ser::$trait for Walk<'_, O> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? $value: &T) -> Result<(), Error> {
                let $walk = self;
                $body
            })*

            fn end(self) -> Result<(), Error> {
                self.finish()
            }
        }
    )*};
}

containers! {
    SerializeSeq: serialize_element(walk, value) = value.serialize(Walk::new(&mut *walk.observer));
    SerializeMap: serialize_key(walk, key) = { walk.position = 0; walk.field("", key) }, serialize_value(walk, value) = walk.field("", value);
    SerializeTuple: serialize_element(walk, value) = walk.field("", value);
    SerializeTupleStruct: serialize_field(walk, value) = walk.field("", value);
    SerializeTupleVariant: serialize_field(walk, value) = walk.field("", value);
    SerializeStruct: serialize_field(walk, value, name) = walk.field(name, value);
    SerializeStructVariant: serialize_field(walk, value, name) = walk.field(name, value);
}
