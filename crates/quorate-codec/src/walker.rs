//! The only `Serializer`: it computes the digest of a value, writes its bytes, and reports its parts to an [`Observer`].
//!
//! It has no type parameters, so the `Serialize` of an application's type is compiled once for all of these purposes.

use std::cell::Cell;
use std::io::Write;
use std::mem;

use serde::{Deserialize, Serialize, Serializer, ser};

use crate::cbor::{ARRAY, BLOCK_BYTES, END, MAP, Scalar, mix};
use crate::{Depth, Error, Result};

const PACKED_BYTES_MAX: usize = 4096;

/// The digest of a value. It sees neither the order of fields, list elements and map entries, nor the sign of a zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// Covers all values, with the names of their fields and variants.
    pub values: u64,
    /// Covers only the names of the fields. If it is equal, a difference in `values` does not come from an added or skipped field.
    pub fields: u64,
}

/// Compares a value with what the same program has decoded from its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TypedDigest {
    pub(crate) digest: Digest,
    /// Covers the types of numbers, and the names of structs and enums. The bytes have neither, so a reader takes the first `untagged`
    /// variant that fits: `Order(7_u64)` comes back as `User(7_u32)`, with the same `digest`.
    pub(crate) types: u64,
}

/// The digest of a value in its compact form, because the human-readable form may omit details.
///
/// # Errors
///
/// If `Serialize` fails, or the value is nested too deeply.
pub fn digest<T: Serialize + ?Sized>(value: &T) -> Result<Digest> {
    Ok(walk_compact(&value)?.digest)
}

/// Writes a value of any size, without checks or default marks. A [`StateHeader`](crate::StateHeader) provides both.
///
/// # Errors
///
/// As [`digest`], and those of `out`.
pub fn write_stream<T: Serialize>(value: &T, out: &mut dyn Write) -> Result<()> {
    let rest = Walker { writes: true, stream: Some(out), ..Walker::default() }.run(&value)?;
    out.write_all(&rest.bytes).map_err(Error::new)
}

pub(crate) fn compact_digest(value: &dyn Walk) -> Result<TypedDigest> {
    Ok(walk_compact(value)?.typed_digest())
}

pub(crate) fn walk_compact(value: &dyn Walk) -> Result<Walked> {
    let walked = Walker { is_compact: true, ..Walker::default() }.run(value);
    walked.or_else(|_| Walker::default().run(value))
}

pub(crate) fn write(value: &dyn Walk, observer: Option<&mut (dyn Observer + 'static)>) -> Result<Walked> {
    Walker { writes: true, out: Vec::with_capacity(128), observer, ..Walker::default() }.run(value)
}

/// `Serialize` as a trait object.
pub(crate) trait Walk {
    fn walk(&self, walker: &mut Walker) -> Result<()>;
}

impl<T: Serialize + ?Sized> Walk for &T {
    fn walk(&self, walker: &mut Walker) -> Result<()> {
        (**self).serialize(walker)
    }
}

pub(crate) struct Walked {
    pub(crate) bytes: Vec<u8>,
    pub(crate) digest: Digest,
    /// See [`TypedDigest::types`].
    types: u64,
    /// The offsets of the *collected keys*, which are the text keys of flattened maps, and of the other maps with text keys.
    /// Empty if no bytes are kept.
    pub(crate) key_marks: Vec<usize>,
    pub(crate) collected_count: usize,
    /// Number of values that have a compact and a human-readable form.
    pub(crate) two_form_count: u64,
}

impl Walked {
    pub(crate) fn typed_digest(&self) -> TypedDigest {
        TypedDigest { digest: self.digest, types: self.types }
    }

    pub(crate) fn compact_digest(&self, value: &dyn Walk) -> Result<TypedDigest> {
        if self.two_form_count > 0 { compact_digest(value) } else { Ok(self.typed_digest()) }
    }
}

/// Leads from a value to one of its parts.
#[derive(Clone, Copy)]
pub(crate) enum Step<'a> {
    Root,
    Field(&'a str),
    /// A field of a struct with `flatten`. A handwritten `Serialize` may pass data in the same way.
    Flattened(&'a str),
    Variant(&'a str),
    Position(u64),
    Element,
    Key,
    /// With the digest of the key, or 0 if the key has fields, to which another version may add.
    Value(u64),
}

impl Step<'_> {
    pub(crate) fn is_field(self) -> bool {
        matches!(self, Self::Field(_) | Self::Flattened(_))
    }

    pub(crate) fn label(self) -> String {
        match self {
            Self::Root => String::new(),
            Self::Field(name) | Self::Flattened(name) | Self::Variant(name) => format!(".{name}"),
            Self::Position(position) => format!(".{position}"),
            Self::Element | Self::Value(_) => "[]".to_owned(),
            Self::Key => "[key]".to_owned(),
        }
    }
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Container {
    #[default]
    Root,
    List,
    Tuple,
    Map,
    Variant,
}

#[derive(Clone, Copy)]
pub(crate) enum Content<'a> {
    Scalar(Scalar<'a>),
    UnitVariant,
    /// The name of the variant to which the following fields belong. A handwritten `Serialize` may pass data in the same way.
    Tag,
    /// With the number of its parts.
    Container(Container, u64),
}

pub(crate) trait Observer {
    /// A part begins at `offset`, with its name if it has one. `hash` identifies the step.
    fn enter(&mut self, step: Step, hash: u64, offset: usize);
    /// The part ends, at the end of `out`.
    fn leave(&mut self, content: &Content, digest: u64, out: &mut Vec<u8>);
    /// `skip_serializing_if` omits a field. Serde does not report this with `flatten`.
    fn skip(&mut self, _name: &str, _hash: u64) {}
    /// The Rust type of the list that has just begun, if serde tells it.
    fn list_type(&mut self, _type_name: &'static str) {}
}

/// Follows the path, for an error.
impl Observer for Vec<String> {
    fn enter(&mut self, step: Step, _: u64, _: usize) {
        self.push(step.label());
    }

    fn leave(&mut self, _: &Content, _: u64, _: &mut Vec<u8>) {
        self.pop();
    }
}

#[derive(Default)]
pub(crate) struct Walker<'a> {
    is_compact: bool,
    two_form_count: Cell<u64>,
    writes: bool,
    out: Vec<u8>,
    stream: Option<&'a mut dyn Write>,
    observer: Option<&'a mut (dyn Observer + 'static)>,
    frame: Frame,
    outer: Vec<Frame>,
    depth: Depth,
    fields: u64,
    types: u64,
    key_marks: Vec<usize>,
    collected_count: usize,
    packed: Vec<u8>,
    /// Number of `Some` around the next value.
    somes: usize,
    /// Whether the type of the next value is unsized. Serde passes tags and flattened names as `str`, and data as `String` or `&str`.
    is_bare: bool,
    /// The name of the struct that began last.
    struct_name: &'static str,
}

/// An open container.
#[derive(Default)]
struct Frame {
    container: Container,
    outer_depth: Depth,
    count: u64,
    sum: u64,
    /// The digest of the key or name whose value comes next.
    key: Option<u64>,
    is_named: bool,
    /// Serde passes a struct with `flatten` as a map of unknown length.
    has_flatten: bool,
    fields_before_key: u64,
}

impl<'a> Walker<'a> {
    pub(crate) fn observed(observer: &'a mut (dyn Observer + 'static), is_compact: bool) -> Self {
        Self { observer: Some(observer), is_compact, ..Self::default() }
    }

    pub(crate) fn run(mut self, value: &dyn Walk) -> Result<Walked> {
        if let Err(error) = value.walk(&mut self) {
            let mut path = Vec::<String>::new();
            let _ = value.walk(&mut Walker::observed(&mut path, self.is_compact));
            return Err(error.at(&path.concat()));
        }
        let digest = Digest { values: self.frame.sum, fields: self.fields };
        Ok(Walked {
            bytes: self.out,
            digest,
            types: self.types,
            key_marks: self.key_marks,
            collected_count: self.collected_count,
            two_form_count: self.two_form_count.get(),
        })
    }

    /// A stream needs no digest.
    #[inline(always)]
    fn digest(&self, scalar: Scalar) -> u64 {
        if self.stream.is_some() { 0 } else { scalar.digest() }
    }

    /// Notes the type of the next value, together with its field, its key, or its position in a tuple.
    #[inline(always)]
    fn add_type(&mut self, hash: u64) {
        let Frame { container, count, key, .. } = self.frame;
        let place = if container == Container::Tuple { count << 1 } else { key.unwrap_or(0) };
        self.types = self.types.wrapping_add(hash.wrapping_mul(place | 1));
    }

    fn named_type(&mut self, name: &str) -> &mut Self {
        self.add_type(self.digest(Scalar::Text(name.as_bytes())));
        self
    }

    fn name(&mut self, step: Step, name: &str) {
        let name = Scalar::Text(name.as_bytes());
        let hash = self.digest(name);
        (self.frame.key, self.frame.is_named) = (Some(hash), true);
        if step.is_field() {
            self.fields = self.fields.wrapping_add(hash);
        }
        if let Some(observer) = &mut self.observer {
            observer.enter(step, hash, self.out.len());
        }
        if self.writes {
            name.write(&mut self.out);
        }
    }

    #[inline(always)]
    fn begin(&mut self) -> Result<()> {
        if !self.packed.is_empty() {
            self.flush_packed()?;
        }
        (self.somes, self.is_bare) = (0, false);
        if self.out.len() >= BLOCK_BYTES
            && let Some(stream) = &mut self.stream
        {
            stream.write_all(&self.out).map_err(Error::new)?;
            self.out.clear();
        }
        let frame = &mut self.frame;
        if !frame.is_named
            && let Some(observer) = &mut self.observer
        {
            let (step, number) = match (frame.container, frame.key) {
                (Container::Root, _) => (Step::Root, 0),
                (Container::List, _) => (Step::Element, 1),
                (Container::Tuple, _) => (Step::Position(frame.count), 4 + frame.count),
                (_, None) => (Step::Key, 2),
                (_, Some(key)) => {
                    (Step::Value(if frame.fields_before_key == self.fields { key } else { 0 }), 3)
                }
            };
            frame.fields_before_key = self.fields;
            observer.enter(step, mix(7, number), self.out.len());
        }
        Ok(())
    }

    #[inline(always)]
    fn finish(&mut self, content: &Content, digest: u64) {
        if let Some(observer) = &mut self.observer {
            observer.leave(content, digest, &mut self.out);
        }
        let frame = &mut self.frame;
        frame.sum = frame.sum.wrapping_add(match (frame.container, frame.key.take()) {
            (Container::Root | Container::List, _) => digest,
            (Container::Tuple, _) => mix(frame.count, digest),
            (_, Some(key)) => mix(key, digest),
            (_, None) => {
                frame.key = Some(digest);
                0
            }
        });
        frame.count += 1;
        frame.is_named = false;
    }

    #[inline(always)]
    fn leaf(&mut self, scalar: Scalar, content: &Content) -> Result<()> {
        self.begin()?;
        let Frame { container, key, has_flatten, count, .. } = self.frame;
        if matches!((scalar, container, key), (Scalar::Text(_), Container::Map, None)) {
            self.collected_count += usize::from(has_flatten);
            if self.writes && self.stream.is_none() && (has_flatten || count == 0) {
                // A map begins one byte before its first key.
                self.key_marks.push(self.out.len().saturating_sub(usize::from(!has_flatten)));
            }
        }
        if self.writes {
            scalar.write(&mut self.out);
        }
        self.finish(content, self.digest(scalar));
        Ok(())
    }

    #[inline(always)]
    fn scalar(&mut self, scalar: Scalar) -> Result<()> {
        self.leaf(scalar, &Content::Scalar(scalar))
    }

    fn flush_packed(&mut self) -> Result<()> {
        let mut packed = mem::take(&mut self.packed);
        self.scalar(Scalar::Packed(&packed))?;
        packed.clear();
        self.packed = packed;
        Ok(())
    }

    fn open(&mut self, container: Container) -> Result<&mut Self> {
        self.begin()?;
        // A variant and its fields are one level.
        let is_content = self.frame.container == Container::Variant && container != Container::Variant;
        let outer_depth = self.depth.descend(if is_content { 0 } else { Depth::CONTAINER })?;
        self.outer.push(mem::replace(&mut self.frame, Frame { container, outer_depth, ..Frame::default() }));
        self.struct_name = "";
        if self.writes {
            self.out.push(if matches!(container, Container::List | Container::Tuple) { ARRAY } else { MAP });
        }
        Ok(self)
    }

    fn open_variant(&mut self, name: &str) -> Result<&mut Self> {
        self.open(Container::Variant)?.name(Step::Variant(name), name);
        Ok(self)
    }

    fn close(&mut self, containers: usize) -> Result<()> {
        if !self.packed.is_empty() {
            self.flush_packed()?;
        }
        for _ in 0..containers {
            let frame = mem::replace(&mut self.frame, self.outer.pop().unwrap_or_default());
            self.depth = frame.outer_depth;
            if self.writes {
                self.out.push(END);
            }
            self.finish(
                &Content::Container(frame.container, frame.count),
                mix(8 + frame.container as u64, frame.sum),
            );
        }
        Ok(())
    }

    fn wrapped<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        let depth = self.depth.descend(Depth::WRAPPER)?;
        value.serialize(&mut *self)?;
        self.depth = depth;
        Ok(())
    }
}

/// The short name of a primitive type, as a number.
const fn primitive(name: &str) -> u64 {
    let (mut number, mut bytes) = (0, name.as_bytes());
    while let [first, rest @ ..] = bytes {
        number = number << 8 | *first as u64;
        bytes = rest;
    }
    number
}

macro_rules! scalars {
    ($($scalar:path: $($method:ident($type:ty))*;)*) => {$($(
        fn $method(self, value: $type) -> Result<()> {
            self.add_type(const { primitive(stringify!($type)) });
            self.scalar($scalar(value.into()))
        }
    )*)*};
}

impl Serializer for &mut Walker<'_> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    scalars! {
        Scalar::Bool: serialize_bool(bool);
        Scalar::Unsigned: serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128);
        Scalar::signed: serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128);
        Scalar::Float: serialize_f32(f32) serialize_f64(f64);
        Scalar::Bytes: serialize_bytes(&[u8]);
    }

    #[inline]
    fn serialize_u8(self, value: u8) -> Result<()> {
        if self.frame.container != Container::List || self.somes > 0 {
            return self.scalar(Scalar::Unsigned(value.into()));
        }
        self.packed.push(value);
        if self.packed.len() < PACKED_BYTES_MAX { Ok(()) } else { self.flush_packed() }
    }

    fn serialize_char(self, value: char) -> Result<()> {
        self.add_type(primitive("char"));
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, value: &str) -> Result<()> {
        let text = Scalar::Text(value.as_bytes());
        if self.is_bare && self.frame.is_named {
            self.leaf(text, &Content::Tag)
        } else if self.is_bare && self.frame.container == Container::Map && self.frame.key.is_none() {
            self.name(Step::Flattened(value), value);
            Ok(())
        } else {
            self.scalar(text)
        }
    }

    fn serialize_none(self) -> Result<()> {
        self.scalar(Scalar::Null(self.somes))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        self.somes += 1;
        self.wrapped(value)
    }

    fn serialize_unit(self) -> Result<()> {
        self.add_type(primitive("()"));
        self.serialize_none()
    }

    fn serialize_unit_struct(self, name: &str) -> Result<()> {
        self.named_type(name).serialize_none()
    }

    fn serialize_unit_variant(self, name: &str, _: u32, variant: &str) -> Result<()> {
        // With `tag` and `content`, an enum is a struct whose first field is an enum of the same name.
        let is_tag = self.frame.count == 0 && self.struct_name == name;
        self.named_type(name).leaf(
            Scalar::Text(variant.as_bytes()),
            if is_tag { &Content::Tag } else { &Content::UnitVariant },
        )
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &str, value: &T) -> Result<()> {
        self.named_type(name).wrapped(value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &str,
        _: u32,
        variant: &str,
        value: &T,
    ) -> Result<()> {
        value.serialize(self.named_type(name).open_variant(variant)?)?;
        self.close(1)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self> {
        self.open(Container::List)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> Result<()> {
        let mut list = self.open(Container::List)?;
        if let Some(observer) = &mut list.observer {
            observer.list_type(std::any::type_name::<I>());
        }
        for element in elements {
            ser::SerializeSeq::serialize_element(&mut list, &element)?;
        }
        list.close(1)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self> {
        self.open(Container::Tuple)
    }

    fn serialize_tuple_struct(self, name: &str, _: usize) -> Result<Self> {
        self.named_type(name).open(Container::Tuple)
    }

    fn serialize_tuple_variant(self, name: &str, _: u32, variant: &str, _: usize) -> Result<Self> {
        self.named_type(name).open_variant(variant)?.open(Container::Tuple)
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Self> {
        self.open(Container::Map)?.frame.has_flatten = length.is_none();
        Ok(self)
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Self> {
        self.named_type(name).open(Container::Map)?.struct_name = name;
        Ok(self)
    }

    fn serialize_struct_variant(self, name: &str, _: u32, variant: &str, _: usize) -> Result<Self> {
        self.named_type(name).open_variant(variant)?.open(Container::Map)
    }

    fn is_human_readable(&self) -> bool {
        self.two_form_count.set(self.two_form_count.get() + 1);
        !self.is_compact
    }
}

macro_rules! containers {
    ($($trait:ident closes $count:literal: $($method:ident($($name:ident)?))*;)*) => {$(
        impl ser::$trait for &mut Walker<'_> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Result<()> {
                $(self.name(Step::Field($name), $name);)?
                self.is_bare = const { size_of::<&T>() > size_of::<usize>() };
                value.serialize(&mut **self)
            }

            $(fn skip_field(&mut self, $name: &'static str) -> Result<()> {
                if let Some(observer) = &mut self.observer {
                    observer.skip($name, Scalar::Text($name.as_bytes()).digest());
                }
                Ok(())
            })?)*

            fn end(self) -> Result<()> {
                self.close($count)
            }
        }
    )*};
}

containers! {
    SerializeSeq closes 1: serialize_element();
    SerializeTuple closes 1: serialize_element();
    SerializeTupleStruct closes 1: serialize_field();
    SerializeTupleVariant closes 2: serialize_field();
    SerializeMap closes 1: serialize_key() serialize_value();
    SerializeStruct closes 1: serialize_field(name);
    SerializeStructVariant closes 2: serialize_field(name);
}
