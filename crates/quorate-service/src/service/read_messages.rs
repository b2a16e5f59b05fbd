//! Queries and answers as members relay them, in JSON.
//!
//! A value in the named encoding is in the field `named`, in base64. The field for JSON is missing then, so that no reader takes it for
//! null.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::reads::{QueryRead, StateAnswer};
use crate::value_body::ValueBody;

#[derive(Serialize, Deserialize)]
pub(super) struct QueryMessage {
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    query: Option<Box<RawValue>>,
    named: Option<String>,
    is_stale: bool,
    #[serde(default)]
    is_typed: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct AnswerMessage {
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    body: Option<Box<RawValue>>,
    named: Option<String>,
    index: Option<u64>,
    generation: Option<u64>,
}

impl From<QueryRead> for QueryMessage {
    fn from(QueryRead { query, is_stale, is_typed }: QueryRead) -> Self {
        Self { query: json_of(&query), named: named_of(&query), is_stale, is_typed }
    }
}

impl TryFrom<QueryMessage> for QueryRead {
    type Error = &'static str;

    fn try_from(
        QueryMessage { query, named, is_stale, is_typed }: QueryMessage,
    ) -> Result<Self, Self::Error> {
        Ok(Self { query: body_of(query, named)?, is_stale, is_typed })
    }
}

impl From<StateAnswer> for AnswerMessage {
    fn from(StateAnswer { body, index, generation }: StateAnswer) -> Self {
        Self { body: json_of(&body), named: named_of(&body), index, generation }
    }
}

impl TryFrom<AnswerMessage> for StateAnswer {
    type Error = &'static str;

    fn try_from(
        AnswerMessage { body, named, index, generation }: AnswerMessage,
    ) -> Result<Self, Self::Error> {
        Ok(Self { body: body_of(body, named)?, index, generation })
    }
}

fn json_of(body: &ValueBody) -> Option<Box<RawValue>> {
    if body.is_named { None } else { serde_json::from_slice(&body.bytes).ok() }
}

fn named_of(body: &ValueBody) -> Option<String> {
    body.is_named.then(|| BASE64_STANDARD.encode(&body.bytes))
}

fn body_of(json: Option<Box<RawValue>>, named: Option<String>) -> Result<ValueBody, &'static str> {
    if let Some(json) = json {
        return Ok(ValueBody { is_named: false, bytes: Box::<str>::from(json).into_string().into() });
    }
    let bytes = named.and_then(|text| BASE64_STANDARD.decode(text).ok()).ok_or("its value is missing")?;
    Ok(ValueBody { is_named: true, bytes: bytes.into() })
}

/// Tells the value `null` from a missing field.
fn present<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Box<RawValue>>, D::Error> {
    Deserialize::deserialize(input).map(Some)
}
