//! Error responses about keys and values.

use axum::extract::rejection::BytesRejection;
use axum::http::StatusCode;
pub(super) use quorate_service::ApiError;

use crate::api::{BlobError, RANGE_BYTES_MAX};
use crate::machine::{KeyError, VALUE_BYTES_MAX};
use crate::node::QueryError;
use crate::watch::WatchError;

/// The error for a read in a batch whose values fill the response.
pub(super) fn response_full() -> ApiError {
    let error = format!(
        "the values have more than {RANGE_BYTES_MAX} bytes together: read this key in a request of its own"
    );
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", error)
}

/// The error for a value that could not be received.
pub(super) fn unreceived(rejection: BytesRejection) -> ApiError {
    match rejection.status() {
        StatusCode::PAYLOAD_TOO_LARGE => ApiError::too_large("too many", VALUE_BYTES_MAX),
        _ => rejection.into(),
    }
}

impl From<QueryError> for ApiError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Node(error) => error.into(),
            QueryError::State(_) => Self::unavailable("io", error),
        }
    }
}

impl From<KeyError> for ApiError {
    fn from(error: KeyError) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid_key", error)
    }
}

impl From<BlobError> for ApiError {
    fn from(error: BlobError) -> Self {
        Self::invalid(error)
    }
}

impl From<WatchError> for ApiError {
    fn from(error: WatchError) -> Self {
        match &error {
            WatchError::Dropped { .. } => Self::new(StatusCode::GONE, "dropped", error),
            WatchError::TooSlow => Self::unavailable("too_slow", error),
            WatchError::Stopped => Self::unavailable("stopped", error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_end_of_a_watch_has_a_code_of_its_own() {
        for (error, status, code) in [
            (WatchError::Dropped { after: 1, oldest: 5 }, 410, "dropped"),
            (WatchError::TooSlow, 503, "too_slow"),
            (WatchError::Stopped, 503, "stopped"),
        ] {
            let answer = ApiError::from(error);
            assert_eq!((answer.status(), answer.body().code.as_str()), (status, code));
        }
    }
}
