//! Derives the shapes of a type from its `Deserialize`.
//!
//! A *probe* deserializes the type along one path, and ends with an error that tells what the type asked for there. A struct gets the field
//! on the path first, so a field that validates its value hides no other. Only the earlier elements of a tuple, the key of a map, and the
//! search for required fields need sample values. (serde-reflection needs a valid value of each type, and confuses instances of generics.)

use std::any::type_name;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::de::value::{BorrowedStrDeserializer, MapDeserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Visitor};

use super::panics::unreported;
use super::{DEPTH_MAX, NamedShape, SHAPES_MAX, Scalar, Schema, Shape, ShapeId};
use crate::state::command::Format;

/// Maximum number of sample values in one probe. It also ends recursion. A type may panic at a sample, so there is none if panics abort.
const SAMPLES_MAX: usize = if cfg!(panic = "unwind") { 128 } else { 0 };
/// Maximum length of a tuple or an array that is traced.
const TUPLE_LENGTH_MAX: usize = 128;
/// The sample string of each attempt at a probe.
const STRINGS: [&str; 6] = [
    "1",
    "00000000-0000-4000-8000-000000000001",
    "192.0.2.1",
    "192.0.2.1:1",
    "2000-01-01T00:00:00Z",
    "a://a",
];

type Names = &'static [&'static str];
/// Identifies a Rust type by its visitor, whose name includes generic arguments, and by its own name.
type TypeKey = (&'static str, &'static str);

#[derive(Clone)]
enum PathStep {
    /// Into an element of a tuple, list, option or newtype; or into the key (0) or the value (1) of a map.
    Position(usize),
    /// Into a variant or a field.
    Name(&'static str),
    /// Ends with the identity of the variant or field with this name.
    Identify(&'static str),
    /// Gives a struct only these fields.
    Only(Vec<&'static str>),
    /// Gives a tuple only this many elements.
    Prefix(usize),
    /// Gives a tagged enum an unknown variant in this field.
    Tag(&'static str),
}

/// The result of a probe, which travels as the error of the deserializer.
#[derive(Debug, thiserror::Error)]
#[error("the type is only being traced")]
enum Traced {
    Unknown,
    Rejected,
    Scalar(Scalar),
    Option,
    List,
    Map,
    Tuple(Option<TypeKey>, usize),
    Newtype(TypeKey),
    Struct(Option<TypeKey>, Names),
    Enum(TypeKey, Names),
    Tagged(&'static str),
    TaggedVariants(Names),
    UnknownVariant(Names),
    Identity(String),
    MissingField(&'static str),
    UnknownField,
    /// The struct or tuple needs no more than it was given.
    Complete,
}

struct Tracer {
    deserialize: fn(Probe<'_>) -> Option<Traced>,
    format: Format,
    shapes: Vec<Shape>,
    defaults: BTreeSet<ShapeId>,
    pending: VecDeque<(ShapeId, Vec<PathStep>)>,
    seen: BTreeMap<(TypeKey, Names), ShapeId>,
}

pub(super) fn trace<T: DeserializeOwned>(format: Format) -> Schema {
    let (shapes, pending, seen) = (vec![Shape::Unknown], [(0, Vec::new())].into(), BTreeMap::new());
    let defaults = BTreeSet::new();
    Tracer { deserialize: |probe| T::deserialize(probe).err(), format, shapes, defaults, pending, seen }.run()
}

impl Tracer {
    fn run(mut self) -> Schema {
        while self.shapes.len() < SHAPES_MAX
            && let Some((id, path)) = self.pending.pop_front()
        {
            let shape = self.shape_at(id, &path);
            if let Some(slot) = self.shapes.get_mut(id) {
                *slot = shape;
            }
        }
        Schema { format: self.format, shapes: self.shapes, defaults: self.defaults }
    }

    fn shape_at(&mut self, id: ShapeId, path: &[PathStep]) -> Shape {
        let traced = self.probe(path);
        let key = match traced {
            Traced::Newtype(key) | Traced::Tuple(Some(key), _) => Some((key, Names::default())),
            Traced::Struct(Some(key), names) | Traced::Enum(key, names) => Some((key, names)),
            _ => None,
        };
        let first = key.map_or(id, |key| *self.seen.entry(key).or_insert(id));
        let mut child = |position| self.child(path, PathStep::Position(position));
        match traced {
            _ if first != id => Shape::Same(first),
            Traced::Scalar(scalar) => Shape::Scalar(scalar),
            Traced::Newtype(_) => Shape::Same(child(0)),
            Traced::Option => Shape::Option(child(0)),
            Traced::List => Shape::List(child(0)),
            Traced::Tuple(_, length) if length <= TUPLE_LENGTH_MAX => {
                let ids: Vec<ShapeId> = (0..length).map(child).collect();
                let optional = (0..length)
                    .rev()
                    .take_while(|given| self.suffices(path, PathStep::Prefix(*given)))
                    .count();
                self.defaults.extend(ids.iter().rev().take(optional).copied());
                Shape::Tuple(ids)
            }
            Traced::Map => {
                let entry = Shape::Tuple(vec![child(0), child(1)]);
                self.shapes.push(entry);
                Shape::Map(self.shapes.len() - 1)
            }
            Traced::Enum(_, names) => Shape::Enum(self.named(path, names, &[])),
            Traced::Tagged(tag) => {
                let Traced::TaggedVariants(names) = self.probe(&extended(path, PathStep::Tag(tag))) else {
                    return Shape::Unknown;
                };
                let shape = self.shapes.len();
                self.shapes.push(Shape::Unknown);
                let variant =
                    |name: &&str| NamedShape { names: vec![(*name).to_owned()], shape, is_required: false };
                Shape::Tagged(tag.to_owned(), names.iter().map(variant).collect())
            }
            Traced::Struct(_, names) => {
                let unknown = self.probe(&extended(path, PathStep::Identify("\0")));
                let required = self.required(path, names);
                let fields = self.named(path, names, &required);
                if self.suffices(path, PathStep::Only(required)) {
                    self.defaults
                        .extend(fields.iter().filter(|field| !field.is_required).map(|field| field.shape));
                }
                Shape::Struct { fields, denies_unknown: matches!(unknown, Traced::UnknownField) }
            }
            _ => Shape::Unknown,
        }
    }

    fn child(&mut self, path: &[PathStep], step: PathStep) -> ShapeId {
        let id = self.shapes.len();
        self.shapes.push(Shape::Unknown);
        if path.len() < DEPTH_MAX {
            self.pending.push_back((id, extended(path, step)));
        }
        id
    }

    /// Serde lists aliases among the names. Neighbours with the same identity are one variant or field.
    fn named(&mut self, path: &[PathStep], names: Names, required: &[&str]) -> Vec<NamedShape> {
        let (mut all, mut previous) = (Vec::<NamedShape>::new(), None);
        for name in names {
            let identity = match self.probe(&extended(path, PathStep::Identify(name))) {
                Traced::Identity(identity) => Some(identity),
                _ => None,
            };
            if identity.is_none() || identity != previous {
                let shape = self.child(path, PathStep::Name(name));
                all.push(NamedShape { names: Vec::new(), shape, is_required: false });
            }
            if let Some(named) = all.last_mut() {
                named.names.push((*name).to_owned());
                named.is_required |= required.contains(name);
            }
            previous = identity;
        }
        all
    }

    /// The JSON fields without a default, up to the first one that rejects all samples.
    fn required(&self, path: &[PathStep], names: Names) -> Vec<&'static str> {
        let mut required = Vec::new();
        while self.format == Format::Json
            && required.len() < names.len()
            && let Traced::MissingField(name) = self.probe(&extended(path, PathStep::Only(required.clone())))
        {
            required.push(name);
        }
        required
    }

    /// Whether all JSON fields that are not `given` have a default.
    fn suffices(&self, path: &[PathStep], given: PathStep) -> bool {
        self.format == Format::Json && matches!(self.probe(&extended(path, given)), Traced::Complete)
    }

    fn probe(&self, path: &[PathStep]) -> Traced {
        for attempt in 0..STRINGS.len() {
            let probe = Probe { path: Some(path), format: self.format, attempt, samples: &Cell::new(0) };
            match unreported(|| (self.deserialize)(probe)) {
                Ok(Some(Traced::Rejected | Traced::UnknownVariant(_))) => {}
                Ok(Some(traced)) => return traced,
                Ok(None) | Err(_) => break,
            }
        }
        Traced::Unknown
    }
}

fn extended(path: &[PathStep], step: PathStep) -> Vec<PathStep> {
    [path, &[step]].concat()
}

impl de::Error for Traced {
    fn custom<T>(_message: T) -> Self {
        Self::Rejected
    }

    fn missing_field(name: &'static str) -> Self {
        Self::MissingField(name)
    }

    fn unknown_variant(_name: &str, expected: Names) -> Self {
        Self::UnknownVariant(expected)
    }

    fn unknown_field(_name: &str, _expected: Names) -> Self {
        Self::UnknownField
    }
}

#[derive(Clone, Copy)]
struct Probe<'a> {
    /// The rest of the path; `None` in a sample value.
    path: Option<&'a [PathStep]>,
    format: Format,
    attempt: usize,
    samples: &'a Cell<usize>,
}

/// The contents of a compound value: samples, and then the value on the path.
struct ProbeContents<'a> {
    inner: Probe<'a>,
    step: Option<&'a PathStep>,
    position: usize,
    /// The number of elements of a sample.
    length: usize,
}

impl<'a> Probe<'a> {
    /// Fails with `here` at the end of the path.
    fn enter(self, here: Traced, length: usize) -> Result<ProbeContents<'a>, Traced> {
        let (step, path) = match self.path {
            Some([]) => return Err(here),
            Some([step, rest @ ..]) => (Some(step), Some(rest)),
            None if self.samples.replace(self.samples.get() + 1) >= SAMPLES_MAX => {
                return Err(Traced::Rejected);
            }
            None => (None, None),
        };
        Ok(ProbeContents { inner: Self { path, ..self }, step, position: 0, length })
    }

    /// A tagged enum names its tag if that is missing, and its variants if it gets an unknown one.
    fn tagged<'de>(self, visitor: impl Visitor<'de>) -> Traced {
        let field = match (self.format, self.path) {
            (Format::Json, Some([])) => None,
            (Format::Json, Some([PathStep::Tag(tag)])) => Some((*tag, "\0")),
            _ => return Traced::Unknown,
        };
        match visitor.visit_map(MapDeserializer::new(field.into_iter())) {
            Err(Traced::MissingField(tag)) => Traced::Tagged(tag),
            Err(Traced::UnknownVariant(names)) => Traced::TaggedVariants(names),
            _ => Traced::Unknown,
        }
    }

    fn tuple<'de, V: Visitor<'de>>(
        self,
        key: Option<TypeKey>,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Traced> {
        let contents = self.enter(Traced::Tuple(key, length), length)?;
        match contents.step {
            Some(&PathStep::Prefix(length)) => {
                visitor.visit_seq(ProbeContents { length, ..contents }).and(Err(Traced::Complete))
            }
            _ => visitor.visit_seq(contents),
        }
    }

    fn fields<'de, V: Visitor<'de>>(
        self,
        key: Option<TypeKey>,
        names: Names,
        visitor: V,
    ) -> Result<V::Value, Traced> {
        let contents = self.enter(Traced::Struct(key, names), names.len())?;
        match contents.step {
            // Never succeed: the enclosing struct would go on, and report its own missing fields.
            Some(_) => visitor.visit_map(contents).and(Err(Traced::Complete)),
            None => visitor.visit_seq(contents),
        }
    }
}

macro_rules! scalars {
    ($($method:ident: $scalar:expr, $visit:ident($sample:expr);)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Traced> {
            self.enter(Traced::Scalar($scalar), 0)?;
            visitor.$visit($sample)
        })*
    };
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Traced;

    scalars! {
        deserialize_bool: Scalar::Bool, visit_bool(true);
        deserialize_u8: Scalar::Unsigned(8), visit_u8(1);
        deserialize_u16: Scalar::Unsigned(16), visit_u16(1);
        deserialize_u32: Scalar::Unsigned(32), visit_u32(1);
        deserialize_u64: Scalar::Unsigned(64), visit_u64(1);
        deserialize_u128: Scalar::Unsigned(128), visit_u128(1);
        deserialize_i8: Scalar::Signed(8), visit_i8(1);
        deserialize_i16: Scalar::Signed(16), visit_i16(1);
        deserialize_i32: Scalar::Signed(32), visit_i32(1);
        deserialize_i64: Scalar::Signed(64), visit_i64(1);
        deserialize_i128: Scalar::Signed(128), visit_i128(1);
        deserialize_f32: Scalar::Float(32), visit_f32(1.0);
        deserialize_f64: Scalar::Float(64), visit_f64(1.0);
        deserialize_char: Scalar::Char, visit_char('1');
        deserialize_bytes: Scalar::Bytes, visit_borrowed_bytes(&[1; 16]);
        deserialize_byte_buf: Scalar::Bytes, visit_borrowed_bytes(&[1; 16]);
    }

    serde::forward_to_deserialize_any!(identifier ignored_any);

    fn is_human_readable(&self) -> bool {
        self.format == Format::Json
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Traced> {
        if (&visitor as &dyn de::Expected).to_string().starts_with("internally tagged") {
            return Err(self.tagged(visitor));
        }
        self.enter(Traced::Unknown, 0)?;
        visitor.visit_u64(1)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Traced> {
        self.enter(Traced::Scalar(Scalar::String), 0)?;
        visitor.visit_borrowed_str(STRINGS.get(self.attempt).unwrap_or(&""))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Traced> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Traced> {
        let contents = self.enter(Traced::Option, 0)?;
        if contents.step.is_some() { visitor.visit_some(contents.inner) } else { visitor.visit_none() }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Traced> {
        self.enter(Traced::Tuple(None, 0), 0)?;
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _name: &str, visitor: V) -> Result<V::Value, Traced> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Traced> {
        visitor.visit_newtype_struct(self.enter(Traced::Newtype((type_name::<V>(), name)), 0)?.inner)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Traced> {
        visitor.visit_seq(self.enter(Traced::List, self.attempt % 2)?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Traced> {
        self.tuple(None, length, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Traced> {
        self.tuple(Some((type_name::<V>(), name)), length, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Traced> {
        let contents = self.enter(Traced::Map, 0)?;
        let is_sample = contents.step.is_none();
        // A struct with `flatten` reads a map. A field that its sample lacks is not one of the struct that is being traced.
        visitor.visit_map(contents).map_err(|traced| if is_sample { Traced::Rejected } else { traced })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        names: Names,
        visitor: V,
    ) -> Result<V::Value, Traced> {
        // An adjacently tagged enum poses as a struct, but the type of its content depends on the tag.
        if (&visitor as &dyn de::Expected).to_string().starts_with("adjacently tagged") {
            return Err(self.tagged(visitor));
        }
        self.fields(Some((type_name::<V>(), name)), names, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        names: Names,
        visitor: V,
    ) -> Result<V::Value, Traced> {
        let contents = self.enter(Traced::Enum((type_name::<V>(), name), names), 0)?;
        // Samples rotate through the variants, so that a recursive enum comes to an end.
        let turn = (self.attempt + self.samples.get()).checked_rem(names.len());
        let sample = turn.and_then(|turn| names.get(turn)).map(|name| PathStep::Name(name));
        visitor.visit_enum(ProbeContents { step: contents.step.or(sample.as_ref()), ..contents })
    }
}

impl<'a> ProbeContents<'a> {
    fn next_probe(&mut self) -> Option<Probe<'a>> {
        let (position, sample) = (self.position, Probe { path: None, ..self.inner });
        self.position += 1;
        match self.step {
            Some(PathStep::Position(wanted)) if position == *wanted => Some(self.inner),
            Some(PathStep::Position(wanted)) => (position < *wanted).then_some(sample),
            Some(PathStep::Name(_)) => (position == 0).then_some(self.inner),
            _ => (position < self.length).then_some(sample),
        }
    }
}

impl<'de> de::SeqAccess<'de> for ProbeContents<'_> {
    type Error = Traced;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Traced> {
        self.next_probe().map(|probe| seed.deserialize(probe)).transpose()
    }
}

impl<'de> de::MapAccess<'de> for ProbeContents<'_> {
    type Error = Traced;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Traced> {
        let name = match self.step {
            Some(PathStep::Name(name) | PathStep::Identify(name)) => {
                Some(name).filter(|_| self.position == 0)
            }
            Some(PathStep::Only(names)) => names.get(self.position),
            _ => return de::SeqAccess::next_element_seed(self, seed),
        };
        let Some(name) = name else { return Ok(None) };
        let key = seed.deserialize(BorrowedStrDeserializer::<Traced>::new(name))?;
        match self.step {
            // Derived code reads a name into an enum `__Field`, with one variant for the name and its aliases.
            Some(PathStep::Identify(_)) if type_name::<S::Value>().ends_with("__Field") => {
                Err(Traced::Identity(format!("{:?}", std::mem::discriminant(&key))))
            }
            Some(PathStep::Identify(_)) => Err(Traced::Unknown),
            _ => Ok(Some(key)),
        }
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Traced> {
        seed.deserialize(self.next_probe().ok_or(Traced::Unknown)?)
    }
}

impl<'de, 'a> de::EnumAccess<'de> for ProbeContents<'a> {
    type Error = Traced;
    type Variant = Probe<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(mut self, seed: S) -> Result<(S::Value, Probe<'a>), Traced> {
        Ok((de::MapAccess::next_key_seed(&mut self, seed)?.ok_or(Traced::Rejected)?, self.inner))
    }
}

impl<'de> de::VariantAccess<'de> for Probe<'_> {
    type Error = Traced;

    fn unit_variant(self) -> Result<(), Traced> {
        self.enter(Traced::Tuple(None, 0), 0).map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Traced> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Traced> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, names: Names, visitor: V) -> Result<V::Value, Traced> {
        self.fields(None, names, visitor)
    }
}
