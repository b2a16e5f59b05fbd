//! Encoding of the types that the Raft library defines.
//!
//! A later encoding is added here. Each message names its encoding, and a receiver that does not know it returns an
//! error.

use bytes::Bytes;
use prost::Message as _;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec;
use crate::error::{CallRefusal, HandshakeError, TransportError};
use crate::wire;

/// Marks the details of a gRPC status as a [`TransportError`].
pub(crate) const STATUS_DETAIL: u32 = 1000;

/// The encoding that this version writes: postcard.
pub(crate) const ENCODING: u32 = 1;

pub(crate) fn encode<T: Serialize + ?Sized>(what: &'static str, value: &T) -> Result<Bytes, TransportError> {
    append(what, value, Vec::new()).map(Bytes::from)
}

/// Encodes a value at the end of `buffer`.
pub(crate) fn append<T: Serialize + ?Sized>(
    what: &'static str,
    value: &T,
    buffer: Vec<u8>,
) -> Result<Vec<u8>, TransportError> {
    postcard::to_extend(value, buffer)
        .map_err(|error| TransportError::Malformed { what: format!("{what} cannot be encoded: {error}") })
}

/// Decodes a value that fills all of `bytes`.
pub(crate) fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, TransportError> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => {
            Err(TransportError::Malformed { what: format!("{what} has {} bytes too many", rest.len()) })
        }
        Err(error) => Err(TransportError::Malformed { what: format!("{what} cannot be read: {error}") }),
    }
}

pub(crate) fn check_encoding(found: u32) -> Result<(), TransportError> {
    if found == ENCODING {
        Ok(())
    } else {
        Err(TransportError::UnknownEncoding { found, supported: ENCODING })
    }
}

/// Only snapshots are sent for groups other than 0.
pub(crate) fn check_group(found: u64) -> Result<(), TransportError> {
    if found == 0 { Ok(()) } else { Err(TransportError::UnknownGroup { found }) }
}

impl TransportError {
    pub(crate) fn to_status(&self) -> tonic::Status {
        let code = match self {
            Self::TooLarge { .. } | Self::RefusedSize { .. } => tonic::Code::OutOfRange,
            Self::Malformed { .. } | Self::UnknownEncoding { .. } | Self::UnknownGroup { .. } => {
                tonic::Code::InvalidArgument
            }
            Self::Handshake(_) | Self::CallsOnly => tonic::Code::PermissionDenied,
            Self::CorruptSnapshot { .. } => tonic::Code::DataLoss,
            Self::Refused(CallRefusal::Overloaded { .. }) => tonic::Code::ResourceExhausted,
            Self::Refused(CallRefusal::UnknownKind { .. }) => tonic::Code::Unimplemented,
            _ => tonic::Code::Unavailable,
        };
        let detail = codec::encode("error", self).unwrap_or_default();
        let message = self.to_string();
        let refusal =
            wire::Refusal { code: STATUS_DETAIL, detail, message: message.clone(), ..Default::default() };
        tonic::Status::with_details(code, message, Bytes::from(refusal.encode_to_vec()))
    }

    pub(crate) fn from_status(status: &tonic::Status) -> Self {
        let carried = wire::Refusal::decode(status.details())
            .ok()
            .filter(|refusal| refusal.code == STATUS_DETAIL)
            .and_then(|refusal| codec::decode::<Self>("error", &refusal.detail).ok());
        if let Some(error) = carried {
            return error;
        }
        let message = status.message().to_string();
        match status.code() {
            tonic::Code::OutOfRange => Self::RefusedSize { message },
            tonic::Code::Unimplemented => Self::Malformed { what: message },
            _ => Self::Lost { message },
        }
    }
}

impl HandshakeError {
    pub(crate) fn to_wire(&self) -> wire::Refusal {
        if let Self::Replaced { node_id, index, successor } = self.clone() {
            // On the wire, a replacement is a removal that names a successor.
            return wire::Refusal { successor, ..Self::Removed { node_id, index }.to_wire() };
        }
        let detail = codec::encode("refusal", self).unwrap_or_default();
        wire::Refusal { code: self.code(), detail, message: self.to_string(), successor: String::new() }
    }

    /// The error from the refused node's point of view.
    pub(crate) fn from_wire(refusal: &wire::Refusal) -> Self {
        match codec::decode::<Self>("refusal", &refusal.detail) {
            Ok(Self::VersionSkew { ours, theirs }) => Self::VersionSkew { ours: theirs, theirs: ours },
            Ok(Self::Removed { node_id, index }) if !refusal.successor.is_empty() => {
                Self::Replaced { node_id, index, successor: refusal.successor.clone() }
            }
            Ok(error) if error.code() == refusal.code => error,
            _ => Self::Other { code: refusal.code, message: refusal.message.clone() },
        }
    }
}
