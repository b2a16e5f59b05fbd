//! A row as it is stored: its [name](crate::key), and a struct with the fields `key` and `value` in the encoding of `quorate-codec`.
//!
//! So the key is stored twice. The name only sorts and finds the row, and is never decoded. A program gives a key its former meaning
//! exactly if it decodes the key without a loss, and makes the same name of it.

use std::any::Any;
use std::io;

use quorate_codec::{Ambiguity, Digest, Encoded};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::wrong_program;
use crate::key::{EncodedKey, row_name};
use crate::table::Declaration;
use crate::{Error, Key, Rejection};

/// A value of a table: any serde type. It is stored with the names of its fields and variants.
///
/// A later program may add variants, add fields with `#[serde(default)]`, and reorder both. A program that would lose a part of a stored
/// value is refused, unless it [drops](crate::UnlistedTable::dropping) that part.
pub trait Value: Serialize + DeserializeOwned + 'static {}

impl<T: Serialize + DeserializeOwned + 'static> Value for T {}

pub(crate) struct TypedRow<K, V> {
    table: &'static str,
    pub(crate) content: RowContent<K, V>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct RowContent<K, V> {
    pub(crate) key: K,
    pub(crate) value: V,
}

pub(crate) struct EncodedRow {
    pub(crate) name: Vec<u8>,
    pub(crate) content: Encoded,
}

/// A [`TypedRow`] of any table.
pub(crate) trait AnyRow {
    fn table(&self) -> &'static str;

    fn key(&self) -> &dyn Any;

    /// Fails if JSON would change the key.
    fn key_as_json(&self) -> Result<String, quorate_codec::Error>;

    /// The same for the value.
    fn value_as_json(&self) -> Result<Vec<u8>, quorate_codec::Error>;

    /// The [`RowContent`].
    fn content(&self) -> &dyn Any;

    fn content_mut(&mut self) -> &mut dyn Any;

    fn name(&self) -> Result<Vec<u8>, Error>;

    fn encode(&self, ambiguity: Ambiguity) -> Result<EncodedRow, Error>;

    fn digest(&self, is_ordered: bool) -> Result<(Digest, u64), quorate_codec::Error>;
}

impl<K: Key, V: Value> TypedRow<K, V> {
    pub(crate) fn new(table: &Declaration, key: K, value: V) -> Self {
        Self { table: table.name, content: RowContent { key, value } }
    }

    /// The storage engine and snapshots have checksums. So an error shows a wrong program, and no damage.
    pub(crate) fn decode(table: &Declaration, name: &[u8], bytes: &[u8]) -> io::Result<Self> {
        let Declaration { name: table, dropped, .. } = *table;
        let content: RowContent<K, V> = quorate_codec::decode_dropping(bytes, dropped).map_err(|cause| {
            wrong_program(format!(
                "this program cannot read a row of the table `{table}`: {cause}. Use the program that wrote it, or a newer one. \
                 Keep a stored name with `serde(rename)`, give a new field a default, or drop a field with `dropping`"
            ))
        })?;

        if EncodedKey::of(table, &content.key).ok().and_then(EncodedKey::into_name).as_deref() != Some(name) {
            return Err(wrong_program(format!(
                "this program gives the keys of the table `{table}` another meaning. Keep their types, the order of their fields and \
                 variants, and the names of their newtypes (`serde(rename)`). For another key, add a table"
            )));
        }
        Ok(Self { table, content })
    }
}

impl<K: Key, V: Value> AnyRow for TypedRow<K, V> {
    fn table(&self) -> &'static str {
        self.table
    }

    fn key(&self) -> &dyn Any {
        &self.content.key
    }

    fn key_as_json(&self) -> Result<String, quorate_codec::Error> {
        Ok(String::from_utf8_lossy(&quorate_codec::json::encode(&self.content.key)?).into_owned())
    }

    fn value_as_json(&self) -> Result<Vec<u8>, quorate_codec::Error> {
        quorate_codec::json::encode(&self.content.value)
    }

    fn content(&self) -> &dyn Any {
        &self.content
    }

    fn content_mut(&mut self) -> &mut dyn Any {
        &mut self.content
    }

    fn name(&self) -> Result<Vec<u8>, Error> {
        let name = row_name(self.table, &self.content.key)?;
        name.ok_or_else(|| Error::rejected(Rejection::KeyTooLong { table: self.table.to_owned() }))
    }

    fn encode(&self, ambiguity: Ambiguity) -> Result<EncodedRow, Error> {
        let name = self.name()?;
        let content = quorate_codec::encode_with(&self.content, ambiguity)
            .map_err(|cause| Error::unstorable(self.table, cause))?;
        Ok(EncodedRow { name, content })
    }

    fn digest(&self, is_ordered: bool) -> Result<(Digest, u64), quorate_codec::Error> {
        if is_ordered {
            quorate_codec::ordered_digest(&self.content.value)
        } else {
            Ok((quorate_codec::comparison_digest(&self.content.value)?, 0))
        }
    }
}
