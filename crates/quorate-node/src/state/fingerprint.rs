//! A digest of any serde value, to compare values of a type without `PartialEq`.
//!
//! It checks that a command decodes to the same value before it is proposed, detects a request id that is reused for another command, and
//! compares responses and states between members. It is not cryptographic.

use serde::ser::{self, Error as _};
use serde::{Serialize, Serializer};

/// Maximum nesting depth of a value.
///
/// Encoding and decoding are recursive. A command that overflows the stack would crash every member.
const DEPTH_MAX: u32 = 128;
/// An odd number without a pattern (the golden ratio's fraction), so that products spread over all bits.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// The digest of a value as its `Serialize` implementation describes it.
///
/// Field names are included, so that a skipped field changes the digest. The order of maps and sequences is not,
/// because equal `HashMap`s and `HashSet`s may have different orders.
///
/// # Errors
///
/// Errors of the implementation, and values that are nested too deeply.
pub(crate) fn fingerprint<T: Serialize + ?Sized>(value: &T, human_readable: bool) -> Result<u64, String> {
    DigestSerializer { human_readable, ..DigestSerializer::new(DigestMode::Names) }
        .digest(value)
        .map_err(|error| error.to_string())
}

/// The digest by which members compare a value. It is stored and exchanged, so all versions must compute the same.
///
/// Names do not count, because they may change in an upgrade. The order of a `Vec` counts, and that of a map or a set does not.
///
/// # Errors
///
/// As [`fingerprint`].
pub(crate) fn value_digest<T: Serialize + ?Sized>(value: &T) -> Result<u64, String> {
    DigestSerializer::new(DigestMode::Order).digest(value).map_err(|error| error.to_string())
}

/// As [`value_digest`], without the order of lists, and so without any dependence on the names of Rust types. 0 after an error.
///
/// Responses are compared across versions, in which a sorted `Vec` may become a `BTreeSet`, or `Paid(u64)` a struct.
pub(crate) fn response_digest<T: Serialize>(response: &T) -> u64 {
    DigestSerializer::new(DigestMode::Encoding).digest(response).unwrap_or(0)
}

/// The digest of a request with an idempotency key. It is stored, so all versions must compute the same.
///
/// In doubt, two requests differ: an error for a retry is better than a lost command. So names count instead of the positions of variants,
/// and so does the order of every sequence except a `HashSet`.
pub(crate) fn keyed_digest<T: Serialize + ?Sized>(value: &T) -> Result<u64, String> {
    DigestSerializer::new(DigestMode::Strict).digest(value).map_err(|error| error.to_string())
}

/// What counts besides the values.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DigestMode {
    Names,
    Order,
    Neither,
    /// Not even the grouping of the values: what postcard encodes alike has one digest.
    Encoding,
    Strict,
}

/// Whether the order of the elements is part of a value of this type.
///
/// Serde describes a `HashSet` and a `Vec` alike, so only the name of the type tells them apart. In doubt, the order does not count: that
/// can miss a difference, but raises no false alarm.
pub(crate) fn is_list(type_name: &str) -> bool {
    let outermost = short_name(type_name);
    matches!(outermost, Some("Vec" | "VecDeque" | "LinkedList" | "SmallVec" | "Vector" | "GenericVector"))
}

/// The name of a type without its path, its parameters, and the pointers around it.
fn short_name(type_name: &str) -> Option<&str> {
    let paths = type_name.split('<').map(|path| path.trim_start_matches('&').trim_end_matches('>'));
    let mut names =
        paths.map(|path| if path.starts_with('[') { "Vec" } else { path.rsplit(':').next().unwrap_or(path) });
    names.find(|name| !matches!(*name, "Box" | "Arc" | "Rc"))
}

type Error = serde::de::value::Error;

#[derive(Clone, Copy)]
struct DigestSerializer {
    human_readable: bool,
    depth: u32,
    mode: DigestMode,
    /// The digest of the values before this one.
    hash: u64,
    /// The Rust type of the value.
    type_name: &'static str,
}

pub(crate) fn mix(hash: u64, word: u64) -> u64 {
    // Without the upper half, a change of the highest bit would pass unmixed, and the next word could cancel it.
    let product = u128::from(hash.rotate_left(23) ^ word) * u128::from(FACTOR);
    product as u64 ^ (product >> 64) as u64
}

pub(crate) fn mix_bytes(hash: u64, bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let hash =
        words.iter().fold(mix(hash, bytes.len() as u64), |hash, word| mix(hash, u64::from_le_bytes(*word)));
    rest.iter().fold(hash, |hash, byte| mix(hash, u64::from(*byte)))
}

impl DigestSerializer {
    fn new(mode: DigestMode) -> Self {
        Self { human_readable: false, depth: 0, mode, hash: FACTOR, type_name: "" }
    }

    fn after(self, hash: u64) -> Self {
        Self { hash, ..self }
    }

    /// The digest with which a value of one of serde's kinds begins.
    fn kind(self, kind: u64) -> u64 {
        if self.mode == DigestMode::Encoding { self.hash } else { mix(self.hash, kind) }
    }

    fn number(self, name: &str) -> u64 {
        self.kind(self.tag(1, name))
    }

    fn digest<T: Serialize + ?Sized>(self, value: &T) -> Result<u64, Error> {
        value.serialize(Self { type_name: std::any::type_name::<T>(), ..self })
    }

    /// For a struct or an enum with this name.
    fn named(self, name: &str) -> Self {
        // Most types have no parameters. Parsing their names would take almost half of the time for a small command.
        let is_plain = || self.type_name.strip_suffix(name).is_some_and(|path| path.ends_with(':'));
        if self.mode != DigestMode::Order || is_plain() { self } else { self.container(|own| own == name) }
    }

    /// If the Rust type is not the container that serde describes, it was converted (`serde(into)`), and a list may stand for a hash map.
    fn container(self, has_name: impl FnOnce(&str) -> bool) -> Self {
        let is_converted =
            self.mode == DigestMode::Order && !short_name(self.type_name).is_some_and(has_name);
        if is_converted { Self { mode: DigestMode::Neither, ..self } } else { self }
    }

    /// Identifies a variant or a type of number.
    fn tag(self, number: u32, name: &str) -> u64 {
        if self.mode == DigestMode::Strict { mix_bytes(15, name.as_bytes()) } else { u64::from(number) }
    }

    /// For the values inside of this one.
    fn inner(self) -> Result<Self, Error> {
        if self.depth >= DEPTH_MAX {
            return Err(Error::custom(format_args!("it is nested more than {DEPTH_MAX} levels deep")));
        }
        Ok(Self { depth: self.depth.saturating_add(1), ..self })
    }

    fn parts(self, hash: u64) -> Result<CompoundDigest, Error> {
        Ok(CompoundDigest { inner: self.inner()?.after(FACTOR), hash, key: 0, is_ordered: false })
    }
}

macro_rules! words {
    ($($method:ident: $type:ty;)*) => {
        $(fn $method(self, value: $type) -> Result<u64, Error> {
            Ok(mix(self.number(stringify!($type)), value as u64))
        })*
    };
}

impl Serializer for DigestSerializer {
    type Ok = u64;
    type Error = Error;
    type SerializeSeq = CompoundDigest;
    type SerializeTuple = CompoundDigest;
    type SerializeTupleStruct = CompoundDigest;
    type SerializeTupleVariant = CompoundDigest;
    type SerializeMap = CompoundDigest;
    type SerializeStruct = CompoundDigest;
    type SerializeStructVariant = CompoundDigest;

    words! {
        serialize_bool: bool;
        serialize_i8: i8;
        serialize_i16: i16;
        serialize_i32: i32;
        serialize_i64: i64;
        serialize_u8: u8;
        serialize_u16: u16;
        serialize_u32: u32;
        serialize_u64: u64;
        serialize_char: char;
    }

    fn serialize_i128(self, value: i128) -> Result<u64, Error> {
        Ok(mix_bytes(self.kind(2), &value.to_le_bytes()))
    }

    fn serialize_u128(self, value: u128) -> Result<u64, Error> {
        Ok(mix_bytes(self.kind(2), &value.to_le_bytes()))
    }

    fn serialize_f32(self, value: f32) -> Result<u64, Error> {
        // The bits of a NaN depend on the processor.
        Ok(mix(self.number("f32"), u64::from(if value.is_nan() { u32::MAX } else { value.to_bits() })))
    }

    fn serialize_f64(self, value: f64) -> Result<u64, Error> {
        Ok(mix(self.number("f64"), if value.is_nan() { u64::MAX } else { value.to_bits() }))
    }

    fn serialize_str(self, value: &str) -> Result<u64, Error> {
        Ok(mix_bytes(self.kind(2), value.as_bytes()))
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<u64, Error> {
        Ok(if self.mode == DigestMode::Encoding {
            self.collect_seq(value)?
        } else {
            mix_bytes(self.kind(2), value)
        })
    }

    fn serialize_none(self) -> Result<u64, Error> {
        Ok(mix(self.kind(3), 0))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<u64, Error> {
        self.inner()?.after(mix(self.kind(4), 1)).digest(value)
    }

    fn serialize_unit(self) -> Result<u64, Error> {
        Ok(self.kind(5))
    }

    fn serialize_unit_struct(self, _name: &'static str) -> Result<u64, Error> {
        Ok(self.kind(5))
    }

    fn serialize_unit_variant(
        self,
        _name: &'static str,
        index: u32,
        variant: &'static str,
    ) -> Result<u64, Error> {
        Ok(mix(self.kind(6), self.tag(index, variant)))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<u64, Error> {
        self.named(name).inner()?.digest(value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<u64, Error> {
        self.named(name).inner()?.after(mix(self.kind(7), self.tag(index, variant))).digest(value)
    }

    fn serialize_seq(self, _length: Option<usize>) -> Result<CompoundDigest, Error> {
        Ok(CompoundDigest {
            is_ordered: match self.mode {
                DigestMode::Order => is_list(self.type_name),
                DigestMode::Strict => {
                    !short_name(self.type_name).is_some_and(|name| name.ends_with("HashSet"))
                }
                DigestMode::Names | DigestMode::Neither | DigestMode::Encoding => false,
            },
            ..self.container(|name| is_list(name) || name.ends_with("Set")).parts(self.kind(8))?
        })
    }

    fn serialize_tuple(self, _length: usize) -> Result<CompoundDigest, Error> {
        self.container(|_| self.type_name.contains(['(', '['])).parts(self.kind(9))
    }

    fn serialize_tuple_struct(self, name: &'static str, _length: usize) -> Result<CompoundDigest, Error> {
        self.named(name).parts(self.kind(9))
    }

    fn serialize_tuple_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        _length: usize,
    ) -> Result<CompoundDigest, Error> {
        self.named(name).parts(mix(self.kind(10), self.tag(index, variant)))
    }

    fn serialize_map(self, _length: Option<usize>) -> Result<CompoundDigest, Error> {
        self.container(|name| name.ends_with("Map")).parts(self.kind(11))
    }

    fn serialize_struct(self, name: &'static str, _length: usize) -> Result<CompoundDigest, Error> {
        self.named(name).parts(self.kind(9))
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        _length: usize,
    ) -> Result<CompoundDigest, Error> {
        self.named(name).parts(mix(self.kind(10), self.tag(index, variant)))
    }

    fn is_human_readable(&self) -> bool {
        self.human_readable
    }
}

/// The digest of a compound value.
struct CompoundDigest {
    inner: DigestSerializer,
    hash: u64,
    /// The digest of a map key, until its value follows.
    key: u64,
    is_ordered: bool,
}

impl CompoundDigest {
    /// Adds a part whose position matters.
    fn next<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<(), Error> {
        let hash = if matches!(self.inner.mode, DigestMode::Names | DigestMode::Strict) {
            mix_bytes(self.hash, name.as_bytes())
        } else {
            self.hash
        };
        self.hash = self.inner.after(hash).digest(value)?;
        Ok(())
    }

    /// Adds a part whose position does not matter.
    fn some(&mut self, part: u64) {
        self.hash = self.hash.wrapping_add(mix(14, part));
    }
}

impl ser::SerializeSeq for CompoundDigest {
    type Ok = u64;
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        if self.is_ordered {
            return self.next("", value);
        }
        let part = self.inner.digest(value)?;
        self.some(part);
        Ok(())
    }

    fn end(self) -> Result<u64, Error> {
        Ok(mix(self.hash, 12))
    }
}

impl ser::SerializeMap for CompoundDigest {
    type Ok = u64;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key = self.inner.digest(key)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let part = self.inner.after(self.key).digest(value)?;
        self.some(part);
        Ok(())
    }

    fn end(self) -> Result<u64, Error> {
        Ok(mix(self.hash, 12))
    }
}

macro_rules! ordered {
    ($($trait:ident::$method:ident($($field:ident)?) $name:expr;)*) => {
        $(impl ser::$trait for CompoundDigest {
            type Ok = u64;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($field: &'static str,)?
                value: &T,
            ) -> Result<(), Error> {
                self.next($name, value)
            }

            $(fn skip_field(&mut self, $field: &'static str) -> Result<(), Error> {
                self.next($field, &())
            })?

            fn end(self) -> Result<u64, Error> {
                Ok(self.hash)
            }
        })*
    };
}

ordered! {
    SerializeTuple::serialize_element() "";
    SerializeTupleStruct::serialize_field() "";
    SerializeTupleVariant::serialize_field() "";
    SerializeStruct::serialize_field(name) name;
    SerializeStructVariant::serialize_field(name) name;
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashMap, HashSet};

    use super::*;

    fn of<T: Serialize>(value: &T) -> u64 {
        fingerprint(value, false).unwrap()
    }

    #[derive(Serialize)]
    struct Sparse {
        #[serde(skip_serializing_if = "Option::is_none")]
        first: Option<u8>,
        #[serde(skip_serializing_if = "Option::is_none")]
        second: Option<u8>,
    }

    #[test]
    fn a_field_that_is_left_out_shows() {
        let (first, second) =
            (Sparse { first: Some(7), second: None }, Sparse { first: None, second: Some(7) });
        assert_ne!(of(&first), of(&second));
        assert_eq!(of(&first), of(&Sparse { first: Some(7), second: None }));
    }

    #[test]
    fn the_order_of_hashed_collections_does_not_count() {
        let rising: HashMap<u32, String> = (0..1000).map(|number| (number, number.to_string())).collect();
        let falling: HashMap<u32, String> =
            (0..1000).rev().map(|number| (number, number.to_string())).collect();
        assert_eq!(of(&rising), of(&falling));
        assert_eq!(of(&rising.keys().collect::<HashSet<_>>()), of(&falling.keys().collect::<Vec<_>>()));
    }

    #[test]
    fn values_that_differ_a_little_have_other_digests() {
        let texts = ["", "a", "b", "ab", "ba", "\0", "\0\0", "12345678", "123456789", "223456789"];
        let mut digests: HashSet<u64> = texts.iter().map(of).collect();
        digests.extend([0u64, 1, 2, u64::MAX].iter().map(of));
        digests.extend([0.5f64, -0.5, 0.0, -0.0].iter().map(of));
        digests.extend([None, Some(0u8), Some(1)].iter().map(of));
        digests.extend([vec![0u8], vec![0, 0], vec![1], vec![1, 1], vec![2], vec![]].iter().map(of));
        digests.extend([
            of(&BTreeMap::from([(1, 2)])),
            of(&BTreeMap::from([(2, 1)])),
            of(&(1, 2)),
            of(&(2, 1)),
        ]);
        digests.extend([of(&Ok::<u8, u8>(1)), of(&Err::<u8, u8>(1)), of(&1i128), of(&())]);
        // 0 and 0.0 have the same digest. That is fine: only values of the same type are compared.
        assert_eq!(digests.len(), 10 + 4 + 3 + 3 + 6 + 4 + 4);
    }

    #[test]
    fn responses_with_one_encoding_have_one_digest() {
        #[derive(Serialize)]
        enum Paid {
            Named { sum: u64, receipt: bytes::Bytes, fees: BTreeMap<u8, u8> },
        }
        let named = Paid::Named { sum: 7, receipt: vec![1, 2].into(), fees: [(3, 4)].into() };
        let plain = |sum: u64, fee| response_digest(&Ok::<_, ()>(((sum, vec![1_u8, 2]), vec![fee])));
        assert_eq!(response_digest(&named), plain(7, (3_u8, 4_u8)));
        assert_ne!(plain(7, (3, 4)), plain(8, (3, 4)));
        assert_ne!(plain(7, (3, 4)), plain(7, (4, 3)));
        assert_eq!(
            (plain(7, (3, 4)), keyed_digest(&named)),
            (5_591_100_351_381_889_083, Ok(13_624_877_766_941_758_593)),
            "other versions compute these values"
        );
    }

    #[derive(Serialize)]
    struct Nested(Option<Box<Nested>>);

    #[test]
    fn a_value_that_would_exhaust_the_stack_is_refused() {
        let nested = |depth: u32| (0..depth).fold(Nested(None), |inner, _| Nested(Some(Box::new(inner))));
        assert!(fingerprint(&nested(DEPTH_MAX / 2 - 1), false).is_ok());
        let error = fingerprint(&nested(DEPTH_MAX), false).unwrap_err();
        assert!(error.contains("nested"), "{error}");
    }

    #[test]
    fn the_order_of_lists_counts_between_members_and_that_of_hash_tables_does_not() {
        use std::collections::{HashMap, HashSet};
        #[derive(Clone, Serialize)]
        #[serde(into = "Stored")]
        struct Converted(HashSet<u32>);
        #[derive(Serialize)]
        struct Stored {
            list: Vec<u32>,
        }
        impl From<Converted> for Stored {
            fn from(set: Converted) -> Self {
                Self { list: set.0.into_iter().collect() }
            }
        }
        #[derive(Clone, Serialize)]
        #[serde(into = "Vec<Stored>")]
        struct Listed(Converted);
        impl From<Listed> for Vec<Stored> {
            fn from(listed: Listed) -> Self {
                vec![listed.0.into()]
            }
        }
        let tables = || {
            (
                Listed(Converted((0..50).collect())),
                HashSet::<u32>::from_iter(0..50),
                HashMap::<u32, u32>::from_iter((0..50).zip(1..)),
                Converted((0..50).collect()),
            )
        };
        assert_eq!(value_digest(&tables()), value_digest(&tables()));
        let nested = |list| value_digest(&HashMap::from([(1, Some(Box::new(Stored { list })))]));
        assert_ne!(nested(vec![1, 2]), nested(vec![2, 1]));
        assert_eq!(nested(vec![1, 2]), Ok(17_876_727_849_909_660_067), "other versions compute this value");
    }
}
