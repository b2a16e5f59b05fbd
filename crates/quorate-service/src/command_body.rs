//! Commands and responses in the bodies of `/v1/command`. Each arrives as it was sent, or is refused.
//!
//! `Client` uses the named encoding, which holds every serde type, and tells an older reader which fields have their default. Other
//! programs use JSON.

use bytes::Bytes;
use quorate_codec::json::{self, Source};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The content types.
pub(crate) const NAMED: &str = "application/vnd.quorate.named";
pub(crate) const JSON: &str = "application/json";

/// A body and its content type.
pub(crate) type TypedBody = (Bytes, &'static str);

/// Encodes a value for another program of the application: by name if its type allows that, or else in JSON.
pub(crate) fn encode<T: Serialize + DeserializeOwned + 'static>(value: &T) -> Result<TypedBody, String> {
    match quorate_codec::encode(value) {
        Ok(encoded) => Ok((encoded.bytes.into(), NAMED)),
        Err(error) => exact_json(value).map_err(|_| error.to_string()),
    }
}

/// JSON that decodes to the same value.
fn exact_json<T: Serialize + DeserializeOwned>(value: &T) -> Result<TypedBody, String> {
    let encode = || -> Result<_, Box<dyn std::error::Error>> {
        let bytes = serde_json::to_vec(value)?;
        quorate_codec::check_same(value, &serde_json::from_slice(&bytes)?)?;
        Ok((bytes.into(), JSON))
    };
    encode().map_err(|error| format!("JSON cannot hold it ({error}); use `quorate_service::Client`"))
}

/// JSON for a program without the type, which therefore need not decode it. But JSON also writes `null` for `Some(None)` and for an
/// infinite number, so such a text is checked.
pub(crate) fn foreign_json<T: Serialize + DeserializeOwned>(value: &T) -> Result<TypedBody, String> {
    match serde_json::to_string(value) {
        Ok(text) if !text.contains("null") => Ok((text.into(), JSON)),
        _ => exact_json(value),
    }
}

/// Decodes a body whole.
pub(crate) fn decode<T: Serialize + DeserializeOwned>(
    body: &[u8],
    is_named: bool,
    source: Source,
) -> Result<T, quorate_codec::Error> {
    if is_named { quorate_codec::decode(body) } else { json::decode(body, source) }
}
