//! The encodings of the requests and responses of topics. The [table](crate::cluster::calls) names one for each.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::messages::{EncodedExamples, OfferedRecord};
use crate::state::checks::command_types::record::TypeRecord;

/// Size of a probe in bytes. It fills a jumbo frame, and fits into the first congestion window of TCP.
pub(crate) const PROBE_BYTES: usize = 10_000;

/// Converts a value to and from the body of a message. Errors are only displayed.
pub(crate) trait Codec<T> {
    fn encode(value: T) -> Result<Bytes, String>;
    fn decode(body: Bytes) -> Result<T, String>;
}

/// No bytes. The receiver ignores a body, so a later release may add one.
pub(crate) enum Empty {}

impl Codec<()> for Empty {
    fn encode((): ()) -> Result<Bytes, String> {
        Ok(Bytes::new())
    }

    fn decode(_body: Bytes) -> Result<(), String> {
        Ok(())
    }
}

/// Bytes that the caller has encoded, and that the handler decodes.
pub(crate) enum Opaque {}

impl Codec<Bytes> for Opaque {
    fn encode(value: Bytes) -> Result<Bytes, String> {
        Ok(value)
    }

    fn decode(body: Bytes) -> Result<Bytes, String> {
        Ok(body)
    }
}

impl Codec<EncodedExamples> for Opaque {
    fn encode(value: EncodedExamples) -> Result<Bytes, String> {
        Ok(value.0)
    }

    fn decode(body: Bytes) -> Result<EncodedExamples, String> {
        Ok(EncodedExamples(body))
    }
}

/// JSON, which other releases can read and extend.
pub(crate) enum Json {}

impl<T: Serialize + DeserializeOwned> Codec<T> for Json {
    fn encode(value: T) -> Result<Bytes, String> {
        serde_json::to_vec(&value).map(Bytes::from).map_err(|error| error.to_string())
    }

    fn decode(body: Bytes) -> Result<T, String> {
        serde_json::from_slice(&body).map_err(|error| error.to_string())
    }
}

/// JSON that the call can do without. `None` is an empty body, and a body that cannot be decoded counts as `None`.
pub(crate) enum OptionalJson {}

impl<T: Serialize + DeserializeOwned> Codec<Option<T>> for OptionalJson {
    fn encode(value: Option<T>) -> Result<Bytes, String> {
        match value {
            Some(value) => Ok(Json::encode(value).unwrap_or_default()),
            None => Ok(Bytes::new()),
        }
    }

    fn decode(body: Bytes) -> Result<Option<T>, String> {
        if body.is_empty() {
            return Ok(None);
        }
        Ok(serde_json::from_slice(&body).ok())
    }
}

/// JSON, padded to [`PROBE_BYTES`]. Both directions of a probe are large, because the transport sends the first
/// requests of a connection in small pieces.
pub(crate) enum PaddedJson {}

impl<T: Serialize + DeserializeOwned> Codec<T> for PaddedJson {
    fn encode(value: T) -> Result<Bytes, String> {
        let mut body = serde_json::to_vec(&value).map_err(|error| error.to_string())?;
        body.resize(PROBE_BYTES.max(body.len()), b' ');
        Ok(body.into())
    }

    fn decode(body: Bytes) -> Result<T, String> {
        Json::decode(body)
    }
}

/// A record of command types in JSON. Older formats are read too, and a record that cannot be read is no error.
pub(crate) enum RecordJson {}

impl Codec<Option<TypeRecord>> for RecordJson {
    fn encode(value: Option<TypeRecord>) -> Result<Bytes, String> {
        Json::encode(value)
    }

    fn decode(body: Bytes) -> Result<Option<TypeRecord>, String> {
        Ok(TypeRecord::parse(&body))
    }
}

impl Codec<OfferedRecord> for RecordJson {
    fn encode(value: OfferedRecord) -> Result<Bytes, String> {
        match value {
            OfferedRecord::Record(record) => Ok(Json::encode(record).unwrap_or_default()),
            OfferedRecord::Absent | OfferedRecord::Unreadable => Ok(Bytes::new()),
        }
    }

    fn decode(body: Bytes) -> Result<OfferedRecord, String> {
        if body.is_empty() {
            return Ok(OfferedRecord::Absent);
        }
        match TypeRecord::parse(&body) {
            Some(record) => Ok(OfferedRecord::Record(Box::new(record))),
            None => Ok(OfferedRecord::Unreadable),
        }
    }
}
