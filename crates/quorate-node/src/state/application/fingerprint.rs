//! Digests of requests, and of responses by position. They allocate nothing, because each command needs them. None is cryptographic.
//!
//! Values whose types may change in an upgrade have the digest of `quorate-codec`.

use serde::ser::{self, Error as _};
use serde::{Serialize, Serializer};

/// Maximum nesting depth of a value.
const DEPTH_MAX: usize = 128;
/// The same with an idempotency key, for which each command needs a digest. An option counts as a whole level here.
const KEYED_DEPTH_MAX: usize = 4 * quorate_codec::DEPTH_MAX;
/// An odd number without a pattern (the golden ratio's fraction), so that products spread over all bits.
const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// The modes of a [`DigestSerializer`], one for each of the following functions.
const QUICK: u8 = 0;
const RESPONSE: u8 = 1;
const KEYED: u8 = 2;

/// Compares two values of one type within a process. It does not see the order of lists and maps.
pub(crate) fn quick_digest<T: Serialize>(value: &T) -> Result<u64, String> {
    DigestSerializer::<QUICK>::START.digest(value).map_err(|error| error.to_string())
}

/// The digest of a response by position; 0 after an error. It is stored and exchanged, so all versions must compute the same.
///
/// What postcard encodes alike has one digest: a sorted `Vec` may become a `BTreeSet`, or `Paid(u64)` a struct.
pub(crate) fn response_digest<T: Serialize>(response: &T) -> u64 {
    DigestSerializer::<RESPONSE>::START.digest(response).unwrap_or(0)
}

/// The digest of a request with an id or an idempotency key. It is stored, so all versions must compute the same.
///
/// In doubt, two requests differ: an error for a retry is better than a lost command. So names count instead of the positions of variants,
/// and so does the order of every sequence except a `HashSet`.
pub(crate) fn keyed_digest<T: Serialize + ?Sized>(value: &T) -> Result<u64, String> {
    DigestSerializer::<KEYED>::START.digest(value).map_err(|error| error.to_string())
}

/// The name of a type without its path, its parameters, and the pointers around it. Stored values of [`keyed_digest`] depend on it.
fn short_name(type_name: &str) -> &str {
    let paths = type_name.split('<').map(|path| path.trim_start_matches('&').trim_end_matches('>'));
    let mut names =
        paths.map(|path| if path.starts_with('[') { "Vec" } else { path.rsplit(':').next().unwrap_or(path) });
    names.find(|name| !matches!(*name, "Box" | "Arc" | "Rc")).unwrap_or_default()
}

type Error = serde::de::value::Error;

#[derive(Clone, Copy)]
struct DigestSerializer<const MODE: u8> {
    depth: usize,
    /// The digest of the values before this one.
    hash: u64,
    /// The Rust type of the value, in the mode `KEYED`.
    type_name: &'static str,
}

#[inline]
pub(crate) fn mix(hash: u64, word: u64) -> u64 {
    // Without the upper half, a change of the highest bit would pass unmixed, and the next word could cancel it.
    let product = u128::from(hash.rotate_left(23) ^ word) * u128::from(FACTOR);
    product as u64 ^ (product >> 64) as u64
}

#[inline]
pub(crate) fn mix_bytes(hash: u64, bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let hash =
        words.iter().fold(mix(hash, bytes.len() as u64), |hash, word| mix(hash, u64::from_le_bytes(*word)));
    rest.iter().fold(hash, |hash, byte| mix(hash, u64::from(*byte)))
}

impl<const MODE: u8> DigestSerializer<MODE> {
    const START: Self = Self { depth: 0, hash: FACTOR, type_name: "" };

    fn after(self, hash: u64) -> Self {
        Self { hash, ..self }
    }

    /// The digest with which a value of one of serde's kinds begins.
    fn kind(self, kind: u64) -> u64 {
        if MODE == KEYED { mix(self.hash, kind) } else { self.hash }
    }

    fn number(self, name: &str) -> u64 {
        self.kind(self.tag(1, name))
    }

    fn digest<T: Serialize + ?Sized>(self, value: &T) -> Result<u64, Error> {
        value.serialize(if MODE == KEYED {
            Self { type_name: std::any::type_name::<T>(), ..self }
        } else {
            self
        })
    }

    /// Identifies a variant or a type of number.
    fn tag(self, number: u32, name: &str) -> u64 {
        if MODE == KEYED { mix_bytes(15, name.as_bytes()) } else { u64::from(number) }
    }

    /// For the values inside of this one.
    fn inner(self) -> Result<Self, Error> {
        if self.depth >= if MODE == KEYED { KEYED_DEPTH_MAX } else { DEPTH_MAX } {
            return Err(Error::custom("it is nested too deeply"));
        }
        Ok(Self { depth: self.depth.saturating_add(1), ..self })
    }

    fn parts(self, hash: u64) -> Result<CompoundDigest<MODE>, Error> {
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

impl<const MODE: u8> Serializer for DigestSerializer<MODE> {
    type Ok = u64;
    type Error = Error;
    type SerializeSeq = CompoundDigest<MODE>;
    type SerializeTuple = CompoundDigest<MODE>;
    type SerializeTupleStruct = CompoundDigest<MODE>;
    type SerializeTupleVariant = CompoundDigest<MODE>;
    type SerializeMap = CompoundDigest<MODE>;
    type SerializeStruct = CompoundDigest<MODE>;
    type SerializeStructVariant = CompoundDigest<MODE>;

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
        match MODE {
            RESPONSE => self.collect_seq(value),
            KEYED => Ok(mix_bytes(self.kind(2), value)),
            // These digests are never stored, so they can use a faster function.
            _ => Ok(mix(self.hash, xxhash_rust::xxh3::xxh3_64(value))),
        }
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

    fn serialize_unit_struct(self, _: &str) -> Result<u64, Error> {
        Ok(self.kind(5))
    }

    fn serialize_unit_variant(self, _: &str, index: u32, variant: &str) -> Result<u64, Error> {
        Ok(mix(self.kind(6), self.tag(index, variant)))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result<u64, Error> {
        self.inner()?.digest(value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        index: u32,
        variant: &str,
        value: &T,
    ) -> Result<u64, Error> {
        self.inner()?.after(mix(self.kind(7), self.tag(index, variant))).digest(value)
    }

    fn serialize_seq(self, _length: Option<usize>) -> Result<CompoundDigest<MODE>, Error> {
        Ok(CompoundDigest {
            is_ordered: MODE == KEYED && !short_name(self.type_name).ends_with("HashSet"),
            ..self.parts(self.kind(8))?
        })
    }

    fn serialize_tuple(self, _length: usize) -> Result<CompoundDigest<MODE>, Error> {
        self.parts(self.kind(9))
    }

    fn serialize_tuple_struct(self, _: &str, _length: usize) -> Result<CompoundDigest<MODE>, Error> {
        self.parts(self.kind(9))
    }

    fn serialize_tuple_variant(
        self,
        _: &str,
        index: u32,
        variant: &str,
        _length: usize,
    ) -> Result<CompoundDigest<MODE>, Error> {
        self.parts(mix(self.kind(10), self.tag(index, variant)))
    }

    fn serialize_map(self, _length: Option<usize>) -> Result<CompoundDigest<MODE>, Error> {
        self.parts(self.kind(11))
    }

    fn serialize_struct(self, _: &str, _length: usize) -> Result<CompoundDigest<MODE>, Error> {
        self.parts(self.kind(9))
    }

    fn serialize_struct_variant(
        self,
        _: &str,
        index: u32,
        variant: &str,
        _length: usize,
    ) -> Result<CompoundDigest<MODE>, Error> {
        self.parts(mix(self.kind(10), self.tag(index, variant)))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The digest of a compound value.
struct CompoundDigest<const MODE: u8> {
    inner: DigestSerializer<MODE>,
    hash: u64,
    /// The digest of a map key, until its value follows.
    key: u64,
    is_ordered: bool,
}

impl<const MODE: u8> CompoundDigest<MODE> {
    /// Adds a part whose position matters.
    #[inline]
    fn next<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<(), Error> {
        let hash = match MODE {
            KEYED => mix_bytes(self.hash, name.as_bytes()),
            // Two untagged variants may differ only in their names. The compiler can reduce a name to a constant here.
            QUICK => self.hash ^ name.bytes().fold(0, |sum: u64, byte| sum.rotate_left(7) ^ u64::from(byte)),
            _ => self.hash,
        };
        self.hash = self.inner.after(hash).digest(value)?;
        Ok(())
    }

    /// Adds a part whose position does not matter.
    fn some(&mut self, part: u64) {
        self.hash = self.hash.wrapping_add(mix(14, part));
    }
}

impl<const MODE: u8> ser::SerializeSeq for CompoundDigest<MODE> {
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

impl<const MODE: u8> ser::SerializeMap for CompoundDigest<MODE> {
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
        $(impl<const MODE: u8> ser::$trait for CompoundDigest<MODE> {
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
        quick_digest(value).unwrap()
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
        fn differ<T: Serialize>(values: &[T]) -> bool {
            values.iter().map(of).collect::<HashSet<_>>().len() == values.len()
        }
        assert!(differ(&["", "a", "b", "ab", "ba", "\0", "\0\0", "12345678", "123456789", "223456789"]));
        assert!(
            differ(&[0, 1, 2, u64::MAX]) && differ(&[0.5, -0.5, 0.0]) && differ(&[None, Some(0), Some(1)])
        );
        assert!(differ(&[vec![0u8], vec![0, 0], vec![1], vec![1, 1], vec![2], vec![]]));
        assert!(differ(&[BTreeMap::from([(1, 2)]), BTreeMap::from([(2, 1)])]) && differ(&[(1, 2), (2, 1)]));
        assert!(differ(&[Ok(1), Err(1)]) && differ(&["ab", "ba"].map(bytes::Bytes::from)));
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
        let nested = |depth| (0..depth).fold(Nested(None), |inner, _| Nested(Some(Box::new(inner))));
        assert!(keyed_digest(&nested(KEYED_DEPTH_MAX / 2 - 1)).is_ok());
        assert!(keyed_digest(&nested(KEYED_DEPTH_MAX)).unwrap_err().contains("nested"));
    }

    #[test]
    fn with_a_key_the_order_of_a_list_counts_and_that_of_a_hash_set_does_not() {
        let set = || keyed_digest(&Some(Box::new(HashSet::<u32>::from_iter(0..50))));
        assert_eq!(set(), set());
        assert_ne!(keyed_digest(&vec![1, 2]), keyed_digest(&vec![2, 1]));
    }
}
