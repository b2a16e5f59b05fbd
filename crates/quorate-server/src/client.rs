//! Client for the HTTP API. It finds the leader, and sends a request until it is answered or the time is over. A write is
//! applied once, however often it is sent.

pub(crate) mod gather;
mod kept_lease;
mod leases;
mod lock;
mod range;
mod shared;
mod watch;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
pub use quorate_service::client::{BackupStream, ClientError};
use quorate_service::extension::client::{Attempt, Call, CallKind, HttpResponse, NoResponse, decode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::gather::{BatchOperation, Lanes, Way};
pub use self::kept_lease::KeptLease;
pub(crate) use self::kept_lease::Moment;
pub use self::lock::Lock;
pub use self::range::RangeStream;
pub use self::watch::WatchStream;
use crate::access::TokenId;
use crate::api::{
    CasRequest, Deleted, ErrorBody, EventId, KeyInfoPage, Outcome, Pair, REVISION_HEADER, RangePage, Written,
};
use crate::binary_batch::{BatchWrite, ByteSlice};
use crate::machine::{Expect, KEY_BYTES_MAX, KeyError, Value};

/// Maximum size of the parameters in a URL, in bytes. It leaves space for headers in the head of a request.
const QUERY_BYTES_MAX: usize = 62 * 1024;

/// The error codes with which the state machine rejects a write. They hold for all attempts of that write.
const FINAL_CODES: &[&str] = &["mismatch", "no_lease", "lease_limit"];

/// Client for one cluster. Clones share their connections and the known leader.
///
/// A write is sent at once if no other one is in flight. Otherwise, concurrent writes to a server are sent together, and
/// so are linearizable reads. Each has its own result and its own timeout. So share one client instead of creating several.
#[derive(Debug, Clone)]
pub struct Client {
    service: quorate_service::Client,
    lanes: Lanes,
}

/// Consistency of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// The result includes every write that was acknowledged before the read.
    Linearizable,
    /// The result is the local state of the contacted node, which may be outdated.
    Stale,
}

/// Range of keys to read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RangeQuery {
    /// Only keys with this prefix; empty for all keys.
    pub prefix: String,
    /// First key, inclusive.
    pub start: Option<String>,
    /// End key, exclusive. An empty one is no bound.
    pub end: Option<String>,
    /// Maximum number of pairs; in a page, up to [`RANGE_LIMIT_MAX`](crate::api::RANGE_LIMIT_MAX).
    pub limit: Option<usize>,
}

impl Client {
    /// Creates a client for these servers, each `host:port`. `timeout` limits each request, including retries.
    pub fn new(servers: impl IntoIterator<Item = String>, timeout: Duration) -> Self {
        Self::over(quorate_service::Client::new(servers, timeout))
    }

    /// A client that sends its own batches.
    pub(crate) fn over(service: quorate_service::Client) -> Self {
        Self { service: service.with_final_codes(FINAL_CODES), lanes: Lanes::default() }
    }

    /// Returns a client that sends this idempotency key with a write. Use it for one write: `client.with_key(id)?.put(key, value)`.
    /// The write is then applied once, also if another process repeats it within an hour. Locks and kept leases are refused.
    ///
    /// # Errors
    ///
    /// As [`quorate_service::Client::with_key`].
    pub fn with_key(&self, idempotency_key: &str) -> Result<Self, ClientError> {
        Ok(Self { service: self.service.with_key(idempotency_key)?, lanes: self.lanes.clone() })
    }

    /// The client for what is not about keys.
    pub(crate) fn service(&self) -> &quorate_service::Client {
        &self.service
    }

    /// Sets a key.
    ///
    /// # Errors
    ///
    /// [`ClientError`]. After [`ClientError::OutcomeUnknown`], the key may have the new value, or may get it later.
    pub async fn put(&self, key: &str, value: Bytes) -> Result<Written, ClientError> {
        let write = BatchWrite::Put(key, ByteSlice(&value));
        let body = Some((value.clone(), "application/octet-stream"));
        let (method, path, query) = (Method::PUT, "/v1/kv", vec![("key", key)]);
        self.json(
            &Call::new(method, path, CallKind::Write).with_query(query).with_body(body),
            Some(BatchOperation::Write(&write)),
        )
        .await
    }

    /// Deletes a key.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub async fn delete(&self, key: &str) -> Result<Deleted, ClientError> {
        let write = BatchWrite::Delete(key);
        let (method, path, query) = (Method::DELETE, "/v1/kv", vec![("key", key)]);
        self.json(
            &Call::new(method, path, CallKind::Write).with_query(query),
            Some(BatchOperation::Write(&write)),
        )
        .await
    }

    /// Sets a key if it matches `expect`. Otherwise returns [`ClientError::Refused`] with the code `mismatch`.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub async fn cas(&self, key: &str, expect: &Expect, value: &[u8]) -> Result<Written, ClientError> {
        let request = CasRequest { key: key.to_owned(), expect: expect.into(), value: value.into() };
        let write = BatchWrite::Cas(key, expect.clone(), ByteSlice(value));
        self.post("/v1/cas", &request, CallKind::Write, Some(BatchOperation::Write(&write))).await
    }

    /// Returns the value of a key, if it exists.
    ///
    /// # Errors
    ///
    /// [`ClientError`], but never [`ClientError::OutcomeUnknown`].
    pub async fn get(&self, key: &str, consistency: Consistency) -> Result<Option<Value>, ClientError> {
        let mut query = vec![("key", key)];
        query.extend(consistency.param());
        let operation = (consistency == Consistency::Linearizable).then_some(BatchOperation::Read(key));
        let call = Call::new(Method::GET, "/v1/kv", CallKind::Read).with_query(query);
        let read = |_: &str, response: HttpResponse| {
            if let Some(revision) = response.header(REVISION_HEADER).and_then(|value| value.parse().ok()) {
                return Ok(Value { bytes: response.content(), revision });
            }
            // The response was part of a batch.
            let Pair { value, revision, .. } = decode(&response)?;
            Ok(Value { bytes: value.into_bytes().map_err(|error| error.to_string())?, revision })
        };
        match self.gather(&call, operation, read).await {
            Err(ClientError::Refused(body)) if body.code == "not_found" => Ok(None),
            other => other.map(Some),
        }
    }

    /// Returns one page of a range of keys. Each page has a revision of its own; [`range_stream`](Self::range_stream) reads one state.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn range(
        &self,
        range: &RangeQuery,
        consistency: Consistency,
    ) -> Result<RangePage, ClientError> {
        self.page(range, None, consistency).await
    }

    /// As [`range`](Self::range), with the expiry of each key.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn range_with_expiry(
        &self,
        range: &RangeQuery,
        consistency: Consistency,
    ) -> Result<KeyInfoPage, ClientError> {
        self.page(range, None, consistency).await
    }

    /// Reads a page. With `token`, it has only the keys that expire and were written by that token.
    pub(crate) async fn page<T: DeserializeOwned>(
        &self,
        range: &RangeQuery,
        token: Option<TokenId>,
        consistency: Consistency,
    ) -> Result<T, ClientError> {
        let body = Some(range.form(token, consistency));
        self.json(&Call::new(Method::POST, "/v1/range", CallKind::Read).with_body(body), None).await
    }

    /// Watches changes to keys with a prefix: those after the given revision, or from now on if `None`.
    pub fn watch(&self, prefix: &str, after: Option<u64>) -> WatchStream {
        WatchStream::new(
            self.clone(),
            prefix.to_owned(),
            after.map(|revision| EventId { revision, further: 0 }),
        )
    }

    /// Continues a watch of the same prefix after the server-sent event with this id.
    pub fn watch_after_event(&self, prefix: &str, id: EventId) -> WatchStream {
        WatchStream::new(self.clone(), prefix.to_owned(), Some(id))
    }

    async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        kind: CallKind,
        operation: Option<BatchOperation<'_>>,
    ) -> Result<T, ClientError> {
        self.json(&Call::post(path, body, kind)?, operation).await
    }

    async fn json<T: DeserializeOwned>(
        &self,
        call: &Call<'_>,
        operation: Option<BatchOperation<'_>>,
    ) -> Result<T, ClientError> {
        self.gather(call, operation, |_, response| decode(&response)).await
    }

    /// Sends the request until a server answers it, or the time is up.
    async fn send<T>(
        &self,
        call: &Call<'_>,
        read: impl Fn(&str, HttpResponse) -> Result<T, String>,
    ) -> Result<T, ClientError> {
        check_url(call)?;
        self.service.send_with(call, |attempt| self.service.deliver(call, attempt), read).await
    }

    /// As [`send`](Self::send). `operation` is the same request as a part of a batch, and `T` its result there.
    async fn gather<T: DeserializeOwned>(
        &self,
        call: &Call<'_>,
        operation: Option<BatchOperation<'_>>,
        read: impl Fn(&str, HttpResponse) -> Result<T, String>,
    ) -> Result<T, ClientError> {
        check_url(call)?;
        // Whether the response to the present attempt is a part of a batch, whose results are binary.
        let is_binary = AtomicBool::new(false);
        let read = |server: &str, response: HttpResponse| match is_binary.load(Ordering::Relaxed) {
            true => postcard::from_bytes(&response.content()).map_err(|error| error.to_string()),
            false => read(server, response),
        };
        self.service.send_with(call, |attempt| self.deliver(call, operation, attempt, &is_binary), read).await
    }

    /// Sends the request, or lets it join others that wait for the same server.
    async fn deliver(
        &self,
        call: &Call<'_>,
        operation: Option<BatchOperation<'_>>,
        attempt: Attempt,
        is_binary: &AtomicBool,
    ) -> Result<HttpResponse, NoResponse> {
        // A batch of several callers has no place for the idempotency key of one.
        let lane = operation.filter(|_| !self.service.has_key()).and_then(|operation| {
            self.lanes.of(&self.service, &attempt.server, operation).map(|lane| (operation, lane))
        });
        let mut place = None;
        if let Some((operation, lane)) = &lane {
            match lane.way() {
                Way::Alone(permit) => place = permit,
                Way::Gathered => {
                    if let Some(response) = lane.send(*operation, attempt.id, attempt.deadline).await? {
                        is_binary.store(true, Ordering::Relaxed);
                        return Ok(response);
                    }
                }
            }
        }
        is_binary.store(false, Ordering::Relaxed);
        // This future is large. Without the box, each operation of a batch would move it several times.
        let response = Box::pin(self.service.deliver(call, attempt)).await?;
        drop(place);
        Ok(response)
    }
}

impl RangeQuery {
    /// The parameters as the body of a request, and its type. Three long keys do not fit into a URL.
    fn form(&self, token: Option<TokenId>, consistency: Consistency) -> (Bytes, &'static str) {
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("prefix", &self.prefix);
        form.extend_pairs(self.start.as_ref().map(|start| ("start", start)));
        form.extend_pairs(self.end.as_ref().map(|end| ("end", end)));
        form.extend_pairs(self.limit.map(|limit| ("limit", limit.to_string())));
        form.extend_pairs(token.map(|token| ("token", token.to_string())));
        form.extend_pairs(consistency.param());
        (form.finish().into(), "application/x-www-form-urlencoded")
    }

    /// The range of one key.
    pub(crate) fn only(key: &str) -> Self {
        Self { prefix: key.to_owned(), end: Some(format!("{key}\u{1}")), ..Self::default() }
    }
}

impl Consistency {
    fn param(self) -> Option<(&'static str, &'static str)> {
        (self == Self::Stale).then_some(("stale", "true"))
    }
}

/// Refuses a key that does not fit into a URL, as the server would.
fn check_url(call: &Call<'_>) -> Result<(), ClientError> {
    let is_too_long = |text: &str| {
        text.len() > KEY_BYTES_MAX
            && form_urlencoded::byte_serialize(text.as_bytes()).map(str::len).sum::<usize>() > QUERY_BYTES_MAX
    };
    let Some((_, key)) = call.query.iter().find(|(_, text)| is_too_long(text)) else { return Ok(()) };
    Err(refusal("invalid_key", KeyError::TooLong { bytes: key.len() }.to_string()))
}

/// The error for a request that is not sent.
fn refusal(code: &str, error: String) -> ClientError {
    let code = code.to_owned();
    let body = ErrorBody { code, outcome: Outcome::NotAccepted, error, retry_after_ms: None, index: None };
    ClientError::Refused(body.into())
}
