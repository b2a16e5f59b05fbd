//! Encodes serde values by name, and detects what another version of their type would lose.
//!
//! A reader decodes, and checks that the value has all that the bytes had. It may only lose fields that hold the writer's default, and only
//! if it has no further field itself.
//!
//! ```
//! # use serde::{Deserialize, Serialize};
//! use quorate_codec::{decode, encode};
//!
//! #[derive(Debug, Serialize, Deserialize)]
//! struct Old { price: u32 }
//! #[derive(Serialize, Deserialize)]
//! struct New { price: u32, #[serde(default)] discount: u32 }
//!
//! let plain = encode(&New { price: 100, discount: 0 })?;
//! assert_eq!(decode::<Old>(&plain.bytes)?.price, 100);
//! let reduced = encode(&New { price: 100, discount: 30 })?;
//! assert_eq!(decode::<Old>(&reduced.bytes).unwrap_err().lost(), ["discount"]);
//! # Ok::<(), quorate_codec::Error>(())
//! ```
//!
//! | subject | items |
//! |---|---|
//! | commands, responses, queries, answers and events | [`encode`], [`decode`], [`json`] |
//! | first use of a field or variant | [`Encoded::names`], [`example`] |
//! | states | [`StateHeader`], [`write_stream`], [`read_stream`] |
//! | comparison | [`digest`], [`ordered_digest`], [`request_digest`], [`check_same`], [`Outline`] |
//!
//! A panic in the `Serialize` or `Deserialize` of a type reaches the caller, except in the trials for defaults and losses by name.
//!
//! # Format
//!
//! A value is an item of CBOR (RFC 8949), in serde's human-readable form. Tags 6 and 7 are private to this format.
//!
//! | serde | CBOR |
//! |---|---|
//! | `bool`, string, `char`, bytes | the same, with a definite length |
//! | integer | the shortest integer; beyond 64 bits, tag 2 or 3 and 16 bytes |
//! | float | 32 bits if that is exact, or else 64; all NaNs are one value |
//! | `None`, unit | null |
//! | `Some`, newtype | the content; if that is null, tag 6 precedes it once for each `Some` |
//! | sequence, tuple | array of indefinite length; in a sequence, tag 7 and bytes stand for up to 4,096 elements of type `u8` |
//! | map, struct | map of indefinite length |
//! | variant | its name, or a map from its name to its content |
//!
//! [`encode`] appends the *default marks*: for each field that holds its default, the offset of its name, as an integer.
//! The *key marks* follow, and tell keys from fields: the complement of the offset of each text key in a map of unknown length, such as a
//! flattened one, and of each other map whose first key is text.
//!
//! # Memory
//!
//! Checking a large value takes at most 16 times its encoded size, besides two decoded values. If the reader adds fields, the size is
//! that of the reader's encoding. Each distinct [`Name`] takes a few hundred bytes more.
//!
//! # Undetected changes
//!
//! Serde shows no difference between `untagged` variants that serialize alike, such as a `String` and a `PathBuf`, so the first one is read.
//! The bytes do not name a field that `skip_serializing_if` omits, so no check sees its changed default, or a rename from or to such a field.
//! No check sees swapped tuple fields of one type, or the order of a list that becomes a set.
//!
//! A type with `deny_unknown_fields` or a flattened map refuses a state with a new field, even if the field holds its default.
//! Only named fields can be added: a longer tuple is refused, and so is a unit variant that gets fields.
//! A default is recognized by its bytes, so an older type may refuse a new field whose default is a hash map with several entries.

mod cbor;
mod comparison;
mod decoder;
mod digests;
mod error;
mod index;
pub mod json;
mod loss;
mod outline;
mod range_log;
mod state;
mod tree;
mod value;
mod walker;

pub use decoder::{Arena, read_stream};
pub use digests::{comparison_digest, ordered_digest, request_digest};
pub use error::Error;
pub use loss::{decode, decode_dropping, default_marks, is_dropped};
pub use outline::{Outline, check_same};
pub use state::{StateHeader, allow_trials, are_trials_allowed};
pub use value::{Ambiguity, Encoded, Name, encode, encode_with, example};
pub use walker::{Digest, digest, write_stream};

/// Maximum nesting of structs, variants and collections. Options and newtypes count a quarter each.
///
/// Serde is recursive, and a command that overflows the stack would crash every member. A type with dozens of fields at each level may be
/// refused earlier, above all in a debug build.
///
/// The codec measures its stack by the addresses of local variables. Under AddressSanitizer, set
/// `ASAN_OPTIONS=detect_stack_use_after_return=0`, because that check moves them to the heap, and ordinary values would be refused.
pub const DEPTH_MAX: usize = 576;

type Result<T, E = Error> = std::result::Result<T, E>;

/// The nesting at a position, in quarters of a level.
#[derive(Clone, Copy, Default)]
struct Depth(usize);

impl Depth {
    const CONTAINER: usize = 4;
    const WRAPPER: usize = 1;

    /// Returns the former depth.
    fn descend(&mut self, quarters: usize) -> Result<Self> {
        if self.0 + quarters > DEPTH_MAX * Self::CONTAINER {
            return Err(Error::too_deep());
        }
        Ok(std::mem::replace(self, Self(self.0 + quarters)))
    }
}
