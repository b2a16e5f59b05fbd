//! A request, and the attempts to send it.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Method, Request, header};
use quorate_node::fleet::GroupId;
use quorate_node::sessions::RequestId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::ClientError;
use super::http::{HttpResponse, NoResponse};
use crate::api::{ErrorBody, Outcome, REQUEST_HEADER, TIMEOUT_HEADER};
use crate::value_body::{JSON, NAMED, ValueBody};

/// Maximum margin between the timeouts of server and client. The server gives up a tenth of the time earlier, so that
/// its error response still arrives.
const ANSWER_MARGIN_MAX: Duration = Duration::from_millis(500);

/// A request, which may be sent several times.
#[non_exhaustive]
pub struct Call<'a> {
    /// The HTTP method.
    pub method: Method,
    /// The path, percent-encoded.
    pub path: &'a str,
    /// Names and values of the query parameters, not encoded.
    pub query: Vec<(&'a str, &'a str)>,
    /// The body and its content type.
    pub body: Option<(Bytes, &'static str)>,
    /// How the request is retried.
    pub kind: CallKind,
    /// The group of a fleet to which the request goes.
    pub(crate) group: Option<GroupId>,
    /// Whether the response may be in the named encoding.
    pub(crate) accepts_named: bool,
    /// Whether the server delays its response until it has events.
    pub(crate) is_long_poll: bool,
    /// For a request that is not sent again once a server may have begun it: the end of the wait for its response.
    pub(crate) once_until: Option<Instant>,
}

/// One attempt to send a request.
#[non_exhaustive]
pub struct Attempt {
    /// The request id, if the request is a [`CallKind::Write`] without an idempotency key.
    pub id: Option<RequestId>,
    /// The server, as `host:port`.
    pub server: String,
    /// When this attempt times out.
    pub deadline: Instant,
}

/// Whether a request may be sent again, and whether its response ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CallKind {
    /// Changes nothing; may be sent again.
    Read,
    /// Changes data. It has an id or an idempotency key, so it may be sent again.
    Write,
    /// Changes the cluster; idempotent, so it may be sent again.
    Change,
    /// Changes nothing, and has an endless response.
    Stream,
}

impl<'a> Call<'a> {
    /// A request without parameters or a body.
    #[inline]
    pub fn new(method: Method, path: &'a str, kind: CallKind) -> Self {
        Self {
            method,
            path,
            query: Vec::new(),
            body: None,
            kind,
            group: None,
            accepts_named: false,
            is_long_poll: false,
            once_until: None,
        }
    }

    /// Sets the query parameters.
    #[inline]
    pub fn with_query(self, query: Vec<(&'a str, &'a str)>) -> Self {
        Self { query, ..self }
    }

    /// Sets the body and its content type.
    #[inline]
    pub fn with_body(self, body: Option<(Bytes, &'static str)>) -> Self {
        Self { body, ..self }
    }

    pub(super) fn with_value(self, value: ValueBody) -> Self {
        let kind = value.content_type();
        self.with_body(Some((value.bytes, kind)))
    }

    /// A request with a body in JSON.
    pub fn post(path: &'a str, body: &impl Serialize, kind: CallKind) -> Result<Self, ClientError> {
        let json = serde_json::to_vec(body)
            .map_err(|error| invalid(format!("the request has no form in JSON: {error}")))?;
        let body = Some((json.into(), "application/json"));
        Ok(Self::new(Method::POST, path, kind).with_body(body))
    }

    pub(super) fn request_for(&self, attempt: &Attempt) -> Result<Request<Full<Bytes>>, NoResponse> {
        let within = served_within(attempt.deadline.saturating_duration_since(Instant::now()));
        self.request(attempt.id, &attempt.server, within).map_err(NoResponse::unsent)
    }

    /// The request for one server, which is to respond within the given time.
    pub(super) fn request(
        &self,
        id: Option<RequestId>,
        server: &str,
        within: Duration,
    ) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(&self.query).finish();
        let mark = if query.is_empty() { "" } else { "?" };
        let mut request = Request::builder()
            .method(&self.method)
            .uri(format!("http://{server}{}{mark}{query}", self.path))
            .header(TIMEOUT_HEADER, within.as_millis().to_string());
        if let Some(id) = id {
            request = request.header(REQUEST_HEADER, id.to_string());
        }
        if self.kind == CallKind::Stream {
            // Without this header, a key-value server of 0.1.5 ends a watch at the first revision with several changes.
            request = request.header(header::USER_AGENT, concat!("quorate/", env!("CARGO_PKG_VERSION")));
        }
        if self.accepts_named {
            request = request.header(header::ACCEPT, format!("{JSON}, {NAMED}"));
        }
        let mut bytes = Bytes::new();
        if let Some((body, content_type)) = &self.body {
            request = request.header(header::CONTENT_TYPE, *content_type);
            bytes = body.clone();
        }
        request.body(Full::new(bytes))
    }
}

/// Reads the JSON in the response of a server.
pub fn decode<T: DeserializeOwned>(response: &HttpResponse) -> Result<T, String> {
    serde_json::from_slice(&response.content()).map_err(|error| misread(&error))
}

/// The time that a server gets for a request, of the time that its client has left.
pub fn served_within(left: Duration) -> Duration {
    left.saturating_sub((left / 10).min(ANSWER_MARGIN_MAX))
}

/// Describes a response that cannot be parsed. Names the field if a node of another version sent it.
fn misread(error: &serde_json::Error) -> String {
    if error.is_data() { error.to_string() } else { "it is not JSON".to_owned() }
}

/// The error for a request that the client does not send.
pub(super) fn invalid(error: String) -> ClientError {
    let code = "invalid".to_owned();
    ClientError::Refused(
        ErrorBody { code, outcome: Outcome::NotAccepted, error, retry_after_ms: None, index: None }.into(),
    )
}
