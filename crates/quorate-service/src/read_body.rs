//! Queries, answers and events in the bodies of requests. Each arrives as it was sent, or is refused.
//!
//! Unlike with a [command](crate::command_body), the writer cannot decode such a value, and the reader cannot encode it. It travels in JSON
//! if that holds it exactly, and otherwise in the named encoding.

use bytes::Bytes;
use quorate_codec::Error;
use quorate_codec::one_way::{self, Form, Tolerance, UnknownFields};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::command_body::{JSON, NAMED};

#[derive(Clone)]
pub(crate) struct ReadBody {
    pub(crate) form: Form,
    pub(crate) bytes: Bytes,
}

impl ReadBody {
    pub(crate) fn encode(value: &impl Serialize) -> Result<Self, Error> {
        let (form, bytes) = one_way::encode(value)?;
        Ok(Self { form, bytes: bytes.into() })
    }

    pub(crate) fn received(bytes: Bytes, is_named: bool) -> Self {
        Self { form: if is_named { Form::Named } else { Form::Json }, bytes }
    }

    pub(crate) fn content_type(&self) -> &'static str {
        match self.form {
            Form::Json => JSON,
            Form::Named => NAMED,
        }
    }

    /// An unknown field may be a filter, even if it is `false` or zero. Numbers may be rounded unless the client `is_typed`: other languages
    /// have no `f32`.
    pub(crate) fn decode_query<Q: DeserializeOwned>(&self, is_typed: bool) -> Result<Q, Error> {
        let tolerance = Tolerance { unknown_fields: UnknownFields::IfNull, rounding: !is_typed };
        one_way::decode(self.form, &self.bytes, tolerance)
    }

    pub(crate) fn decode_answer<A: DeserializeOwned>(
        &self,
        unknown_fields: UnknownFields,
    ) -> Result<A, Error> {
        one_way::decode(self.form, &self.bytes, Tolerance { unknown_fields, rounding: false })
    }
}
