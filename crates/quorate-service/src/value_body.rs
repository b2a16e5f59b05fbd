//! The application's values in the bodies of requests and responses. Each arrives as it was sent, or is refused.
//!
//! The named encoding holds every serde type, and tells an older reader which fields have their default. Only `Client` knows it. Other
//! programs use JSON.

use bytes::Bytes;
use quorate_codec::Error;
use quorate_codec::json::{self, Source};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The content types.
pub(crate) const NAMED: &str = "application/vnd.quorate.named";
pub(crate) const JSON: &str = "application/json";

#[derive(Clone)]
pub(crate) struct ValueBody {
    pub(crate) bytes: Bytes,
    pub(crate) is_named: bool,
}

impl ValueBody {
    /// Encodes a command or a response for another program of the application: by name if its type allows that, or else in JSON.
    pub(crate) fn of_command<T: Serialize + DeserializeOwned + 'static>(value: &T) -> Result<Self, Error> {
        Self::named(value).or_else(|error| Self::json(value).map_err(|_| error))
    }

    /// Encodes a query, an answer or events: in JSON if that holds the value, or else by name. The member that answers may not know
    /// which program asks.
    pub(crate) fn of_read<T: Serialize + DeserializeOwned + 'static>(value: &T) -> Result<Self, Error> {
        Self::json(value).or_else(|_| Self::named(value))
    }

    pub(crate) fn json<T: Serialize + DeserializeOwned>(value: &T) -> Result<Self, Error> {
        Ok(Self { bytes: json::encode(value)?.into(), is_named: false })
    }

    fn named<T: Serialize + DeserializeOwned + 'static>(value: &T) -> Result<Self, Error> {
        Ok(Self { bytes: quorate_codec::encode(value)?.bytes.into(), is_named: true })
    }

    pub(crate) fn content_type(&self) -> &'static str {
        if self.is_named { NAMED } else { JSON }
    }

    /// Decodes the value whole.
    pub(crate) fn decode<T: Serialize + DeserializeOwned>(&self, source: Source) -> Result<T, Error> {
        if self.is_named { quorate_codec::decode(&self.bytes) } else { json::decode(&self.bytes, source) }
    }

    /// Decodes the value as far as its type holds it.
    pub(crate) fn decode_lossy<T: Serialize + DeserializeOwned>(&self) -> Result<T, Error> {
        if self.is_named {
            // All paths lie within the empty one.
            return quorate_codec::decode_dropping(&self.bytes, &[""]);
        }
        serde_json::from_slice(&self.bytes).map_err(serde::de::Error::custom)
    }
}
