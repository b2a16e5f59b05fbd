//! The marker of a trial, and the error type that shows which types reject it.

use std::cell::RefCell;
use std::fmt::{self, Display};

use serde::Deserializer;
use serde::de::{self, Expected, Unexpected, Visitor};
use xxhash_rust::xxh3::xxh3_64;

use crate::Error;

const MARKER_BYTES: &[u8] = b"\xffmarker";

thread_local! {
    /// Serde constructs an error without access to the deserializer, and may swallow it. So only the thread can keep the count.
    static FAULTS: RefCell<Faults> = RefCell::default();
}

/// An error that counts its construction. Serde's buffer uses the error type of the deserializer that filled it.
#[derive(Debug)]
pub(super) struct Fault(Error);

impl Fault {
    /// Passes on an error of the format, without counting it.
    pub(super) fn of(error: impl Display) -> Self {
        Self(Error::new(error))
    }
}

impl Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for Fault {}

impl de::Error for Fault {
    fn custom<T: Display>(cause: T) -> Self {
        FAULTS.with_borrow_mut(|faults| faults.count += 1);
        Self::of(cause)
    }

    fn invalid_type(found: Unexpected, expected: &dyn Expected) -> Self {
        if matches!(found, Unexpected::NewtypeStruct | Unexpected::Bytes(MARKER_BYTES)) {
            let expected = expected.to_string();
            let mut faults = FAULTS.take();
            faults.rejections += 1;
            faults.rejections_by_f32 += usize::from(expected == "f32");
            if let Some(name) = expected.strip_prefix("struct ") {
                faults.struct_names.push(xxh3_64(name.as_bytes()));
            }
            FAULTS.set(faults);
        }
        Self::custom(format_args!("invalid type: {found}, expected {expected}"))
    }
}

/// The errors that a type has constructed.
#[derive(Default)]
pub(super) struct Faults {
    pub(super) count: usize,
    /// Errors about the marker.
    pub(super) rejections: usize,
    pub(super) rejections_by_f32: usize,
    /// Hashes of the names of the structs that rejected the marker. An `untagged` enum tries several.
    pub(super) struct_names: Vec<u64>,
}

impl Faults {
    pub(super) fn during<T>(decode: impl FnOnce() -> T) -> (T, Self) {
        // A `Deserialize` may itself call this module.
        let outer = FAULTS.take();
        let result = decode();
        (result, FAULTS.replace(outer))
    }
}

/// Nested newtypes. Serde's buffer accepts them, and neither form can otherwise put a newtype there.
pub(super) struct Marker {
    newtypes: usize,
}

impl Marker {
    /// Each newtype of the reader removes one level.
    pub(super) const WHOLE: Self = Self { newtypes: 16 };
}

impl<'de> Deserializer<'de> for Marker {
    type Error = Fault;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        match self.newtypes.checked_sub(1) {
            Some(newtypes) => visitor.visit_newtype_struct(Self { newtypes }),
            None => visitor.visit_bytes(MARKER_BYTES),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}
