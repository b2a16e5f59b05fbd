//! The *name* of a row, by which the storage engine sorts it: the name of its table, a zero, its key, and 4 bytes for the key's shape.
//!
//! The [encoded key](encoder) sorts as the key does, and is never the beginning of another key of its type. So the shape has no influence
//! on the order, and the first elements of a tuple give the beginning of a name.

mod encoder;
mod known;

use std::ops::{Bound, RangeBounds};

use quorate_node::Failed;
use quorate_node::disk::KeySelection;
use serde_json::value::RawValue;

pub use self::encoder::KeyEncoder;
pub use self::known::Unordered;
use crate::table::TABLE_NAME_BYTES_MAX;
use crate::{Error, Value};

/// Maximum size of an encoded key, in bytes: 48 KiB.
///
/// A number takes its size, and a variant 4 bytes. A string takes its length, one more byte for each NUL, and 2 bytes for its end.
/// A list, also a `Vec<u8>`, takes one more byte for each element, and one for its end.
pub const KEY_BYTES_MAX: usize = 48 * 1024;

pub(crate) const NAME_BYTES_MAX: usize = TABLE_NAME_BYTES_MAX + 1 + KEY_BYTES_MAX + size_of::<u32>();

/// A key of a table. Keys sort as `#[derive(Ord)]` sorts them; a handwritten `Ord` has no influence.
///
/// These types are keys: integers, `bool`, `char`, `String`, `Bytes`, `Uuid`, [`Time`](quorate_node::Time), `Duration`, `SystemTime` and
/// IP addresses, and tuples, arrays, options, results, `Vec`s and `BTreeSet`s of keys. Derive `Key` for your own structs and enums:
///
/// ```
/// # use serde::{Deserialize, Serialize};
/// #[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, quorate_tables::Key)]
/// enum Status {
///     Unpaid,
///     Paid { cents: u64 },
/// }
/// ```
///
/// While a table has rows, its key type can only gain variants, at the end of an enum.
///
/// # Other types
///
/// A type whose order is unknown does not compile as a key: a float, a `Decimal`, a path, or a date of another crate. Use an integer or a
/// string in its place, and `rev` in place of `Reverse`. Without ranges, a path, a `Decimal` or a tagged enum can stay, in
/// [`Unordered`].
///
/// ```compile_fail,E0277
/// # use serde::{Deserialize, Serialize};
/// #[derive(PartialEq, Serialize, Deserialize, quorate_tables::Key)]
/// #[serde(transparent)]
/// struct BestFirst(std::cmp::Reverse<u32>);
/// ```
///
/// The derive refuses discriminants that do not ascend:
///
/// ```compile_fail,E0080
/// # use serde::{Deserialize, Serialize};
/// #[derive(PartialEq, Serialize, Deserialize, quorate_tables::Key)]
/// enum Priority { Urgent = 10, Normal = 5 }
/// ```
///
/// It also refuses the attributes with which serde writes something else than the fields: `tag`, `untagged`, `into`, `with`, `flatten`
/// and `skip_serializing_if`. Only a `PhantomData` may be skipped.
///
/// ```compile_fail
/// # use serde::{Deserialize, Serialize};
/// #[derive(PartialEq, Serialize, Deserialize, quorate_tables::Key)]
/// #[serde(untagged)]
/// enum Tenant { Number(u64), Name(String) }
/// ```
///
/// ```compile_fail,E0308
/// # use serde::{Deserialize, Serialize};
/// #[derive(PartialEq, Serialize, Deserialize, quorate_tables::Key)]
/// struct Partial { stored: u8, #[serde(skip)] skipped: u8 }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is no key, because its order in a table is unknown",
    note = "add `#[derive(quorate_tables::Key)]` to a type of your own",
    note = "replace any other type by an integer or a string; if a table has rows with this key, wrap it in `Unordered`"
)]
pub trait Key: Value + PartialEq {
    #[doc(hidden)]
    fn encode_key(&self, encoder: &mut KeyEncoder);

    /// Encodes the first elements of a tuple. Each element is given in JSON.
    #[doc(hidden)]
    fn encode_prefix(_elements: &[&str], _encoder: &mut KeyEncoder) -> Result<(), Failed> {
        Err("its key is no tuple".into())
    }
}

/// A tuple that begins with the elements of the tuple `P`. See [`View::with_prefix`](crate::View::with_prefix).
#[diagnostic::on_unimplemented(
    message = "`{P}` is not a prefix of the key `{Self}`",
    note = "pass the first elements of the key as a tuple, such as `&(tenant,)`"
)]
pub trait HasPrefix<P> {}

impl<A, B> HasPrefix<(A,)> for (A, B) {}
impl<A, B> HasPrefix<(A, B)> for (A, B) {}
impl<A, B, C> HasPrefix<(A,)> for (A, B, C) {}
impl<A, B, C> HasPrefix<(A, B)> for (A, B, C) {}
impl<A, B, C> HasPrefix<(A, B, C)> for (A, B, C) {}
impl<A, B, C, D> HasPrefix<(A,)> for (A, B, C, D) {}
impl<A, B, C, D> HasPrefix<(A, B)> for (A, B, C, D) {}
impl<A, B, C, D> HasPrefix<(A, B, C)> for (A, B, C, D) {}
impl<A, B, C, D> HasPrefix<(A, B, C, D)> for (A, B, C, D) {}

/// A key or a prefix, after the name of its table.
pub(crate) struct EncodedKey {
    encoder: KeyEncoder,
    key_bytes: usize,
}

/// [`NameRange::selected`] for the key type of a table or an index.
pub(crate) type SelectKeys = fn(&str, &KeySelection) -> Result<NameRange, String>;

/// The names from `start` on, and before `end`.
#[derive(Default)]
pub(crate) struct NameRange {
    pub(crate) start: Vec<u8>,
    pub(crate) end: Option<Vec<u8>>,
}

impl EncodedKey {
    pub(crate) fn of(table: &str, key: &impl Key) -> Result<Self, Error> {
        let mut encoder = KeyEncoder { bytes: table_prefix(table), shape: 0, error: None };
        let start = encoder.bytes.len();
        key.encode_key(&mut encoder);
        if let Some(cause) = encoder.error {
            return Err(Error::unstorable(table, cause));
        }
        Ok(Self { key_bytes: encoder.bytes.len() - start, encoder })
    }

    /// Without the shape.
    pub(crate) fn into_prefix(self) -> Vec<u8> {
        self.encoder.bytes
    }

    /// `None` if the key is too long for a row.
    pub(crate) fn into_name(self) -> Option<Vec<u8>> {
        let KeyEncoder { mut bytes, shape, .. } = self.encoder;
        bytes.extend((shape as u32).to_be_bytes());
        (self.key_bytes <= KEY_BYTES_MAX).then_some(bytes)
    }
}

impl NameRange {
    pub(crate) fn of_table(table: &str) -> Self {
        Self { start: table_prefix(table), end: Some(after(table_prefix(table))) }
    }

    /// The keys that an operator has selected. The error has the remedy.
    pub(crate) fn selected<K: Key>(table: &str, keys: &KeySelection) -> Result<Self, String> {
        let mut encoder = KeyEncoder { bytes: table_prefix(table), shape: 0, error: None };
        match keys {
            KeySelection::All => {}
            KeySelection::Key(json) => match serde_json::from_str::<K>(json) {
                Ok(key) => key.encode_key(&mut encoder),
                Err(error) => {
                    return Err(format!(
                        "this is no key of `{table}`: {error}. Give it in JSON, as `rows` prints it"
                    ));
                }
            },
            KeySelection::Prefix(json) => {
                let elements = serde_json::from_str::<Vec<&RawValue>>(json).map_err(Failed::from);
                let elements =
                    elements.map(|elements| Vec::from_iter(elements.into_iter().map(RawValue::get)));
                elements.and_then(|elements| K::encode_prefix(&elements, &mut encoder)).map_err(|error| {
                    format!("this is no prefix in `{table}`: {error}. Give the first elements of a key, as an array in JSON")
                })?;
            }
        }
        if let Some(error) = encoder.error {
            return Err(format!("`{table}` cannot have this key: {error}"));
        }
        Ok(Self { start: encoder.bytes.clone(), end: Some(after(encoder.bytes)) })
    }

    /// The bounds may be keys or prefixes.
    pub(crate) fn of_keys<K: Key>(table: &str, keys: &impl RangeBounds<K>) -> Result<Self, Error> {
        let encode = |key| EncodedKey::of(table, key).map(EncodedKey::into_prefix);
        let start = match keys.start_bound() {
            Bound::Included(key) => encode(key)?,
            Bound::Excluded(key) => after(encode(key)?),
            Bound::Unbounded => table_prefix(table),
        };
        let end = match keys.end_bound() {
            Bound::Included(key) => after(encode(key)?),
            Bound::Excluded(key) => encode(key)?,
            Bound::Unbounded => after(table_prefix(table)),
        };
        Ok(Self { start, end: Some(end) })
    }
}

/// The name of the row with a key that the application gives. `None` if the key is too long for a row.
pub(crate) fn row_name<K: Key>(table: &str, key: &K) -> Result<Option<Vec<u8>>, Error> {
    check_whole(key).map_err(|cause| Error::unstorable(table, cause))?;
    Ok(EncodedKey::of(table, key)?.into_name())
}

/// A row stores its key as serde sees it. If that loses or changes a part, the row could not be read, or two keys would share it.
fn check_whole<K: Key>(key: &K) -> Result<(), Failed> {
    let mut bytes = Vec::new();
    quorate_codec::write_stream(key, &mut bytes)?;
    if quorate_codec::read_stream::<K>(&mut bytes.as_slice())? != *key {
        return Err("the key decodes to another one; serialize all its fields".into());
    }
    Ok(())
}

/// The table in the name of a row.
pub(crate) fn table_of(name: &[u8]) -> &[u8] {
    name.split(|byte| *byte == 0).next().unwrap_or(name)
}

/// The *position* of a row in its table, or of an entry in its index: its name after the zero.
pub(crate) fn position_of(name: &[u8]) -> &[u8] {
    name.splitn(2, |byte| *byte == 0).nth(1).unwrap_or_default()
}

/// The name of the row at a position.
pub(crate) fn row_at(table: &str, position: &[u8]) -> Vec<u8> {
    [table.as_bytes(), &[0], position].concat()
}

pub(crate) fn table_prefix(table: &str) -> Vec<u8> {
    // Leaves space for a usual key.
    let mut prefix = Vec::with_capacity(table.len() + 48);
    prefix.extend(table.as_bytes());
    prefix.push(0);
    prefix
}

/// The first name after all names with this prefix. It exists, because the zero after the name of the table can be increased.
fn after(mut prefix: Vec<u8>) -> Vec<u8> {
    while prefix.pop_if(|last| *last == u8::MAX).is_some() {}
    if let Some(last) = prefix.last_mut() {
        *last += 1;
    }
    prefix
}
