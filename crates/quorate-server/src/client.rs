//! Client for the HTTP API. It finds the leader, and sends a request until it is answered or the time is over. A write is
//! applied once, however often it is sent.

mod backup;
mod connect;
mod gather;
mod http;
mod route;
mod tokens;
mod watch;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, StatusCode};
use quorate_node::sessions;
use quorate_node::sessions::RequestId;
use quorate_node::tls::ClientTls;
use quorate_node::{NodeId, QuorumStatus};
use rand::RngExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

pub use self::backup::BackupStream;
use self::gather::{Lanes, Operation, Way};
pub(crate) use self::http::Http;
use self::http::{NoResponse, Response};
use self::route::Route;
pub use self::watch::WatchStream;
use crate::api::{
    CLUSTER_HEADER, CasRequest, Deleted, ErrorBody, LEADER_HEADER, Outcome, Pair, REQUEST_HEADER,
    REVISION_HEADER, RangePage, StatusReply, TIMEOUT_HEADER, Written,
};
use crate::machine::{Command, Expect, KEY_BYTES_MAX, KeyError, Value};

/// Upper limit for the timeout of a request.
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);

/// Maximum time for a read or a write on one server before another one is tried. It doubles once all were tried, because
/// the request may only take long: a large value over a slow link, for example.
const ATTEMPT_MAX: Duration = Duration::from_secs(3);

/// Maximum margin between the timeouts of server and client. The server gives up a tenth of the time earlier, so that
/// its error response still arrives.
const ANSWER_MARGIN_MAX: Duration = Duration::from_millis(500);

/// Minimum and maximum pause between two attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// Maximum size of the parameters in a URL, in bytes. It leaves room for headers in the head of a request.
const QUERY_BYTES_MAX: usize = 62 * 1024;

/// Client for one cluster. Clones share their connections and the known leader.
///
/// A write is sent at once if no other one is in flight. Otherwise, concurrent writes to a server are sent together, and
/// so are linearizable reads. Each has its own result and its own timeout. So share one client instead of creating several.
#[derive(Debug, Clone)]
pub struct Client {
    http: Http,
    lanes: Lanes,
    route: Arc<Mutex<Route>>,
    /// The ids for writes.
    sessions: Arc<sessions::Client>,
    /// The greatest log index that a server reported for them.
    applied: Arc<AtomicU64>,
    timeout: Duration,
    unreachable_max: Duration,
}

/// Consistency of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// The result includes every write that was acknowledged before the read.
    Linearizable,
    /// The result is the local state of the contacted node, which may be outdated.
    Stale,
}

/// Range of keys to read, one page at a time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RangeQuery {
    /// Only keys with this prefix; empty for all keys.
    pub prefix: String,
    /// First key, inclusive.
    pub start: Option<String>,
    /// End key, exclusive.
    pub end: Option<String>,
    /// Maximum number of pairs, up to [`RANGE_LIMIT_MAX`](crate::api::RANGE_LIMIT_MAX).
    pub limit: Option<usize>,
}

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The server rejected the request. Nothing was changed, unless the text says so.
    #[error("{}", .0.error)]
    Refused(Box<ErrorBody>),
    /// No attempt was accepted in time. Nothing was changed, and it is safe to try again.
    #[error("{cause}{}", asked(*attempts, *waited))]
    NotAccepted {
        /// Number of attempts.
        attempts: u32,
        /// Total time of all attempts.
        waited: Duration,
        /// Error of the server that tried the longest.
        cause: String,
    },
    /// The request may have been applied, or may still be.
    #[error("{cause}")]
    OutcomeUnknown {
        /// Why the outcome is unknown.
        cause: String,
    },
    /// No server responded. Nothing was changed.
    #[error(
        "no response from {server} within {} ms: {cause}; check that a node runs there, and that this is its client \
         address",
        waited.as_millis()
    )]
    Unavailable {
        /// The last server that was tried.
        server: String,
        /// Total time of all attempts.
        waited: Duration,
        /// Error of the last attempt.
        cause: String,
    },
    /// The server is not a Quorate server, or has another version.
    #[error("unexpected response from {server} ({cause}); check that this is the client address of a node")]
    Protocol {
        /// The server.
        server: String,
        /// What is wrong with the response.
        cause: String,
    },
}

/// A request, which may be sent several times.
struct Call<'a> {
    method: Method,
    path: &'a str,
    query: Vec<(&'a str, &'a str)>,
    body: Option<(Bytes, &'static str)>,
    kind: Kind,
    /// The same as an operation that may be sent in a batch.
    operation: Option<Operation<'a>>,
}

/// Whether a request may be sent again, and whether its response ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Changes nothing; may be sent again.
    Read,
    /// Changes data. It has an id, so it may be sent again.
    Write,
    /// Changes the cluster; idempotent, so it may be sent again.
    Change,
    /// Changes nothing, and has an endless response.
    Stream,
}

/// How an attempt failed, and whether to retry.
enum Failure {
    Final(ClientError),
    /// The server does not know the id of the write. Another id must name this log index.
    Expired {
        index: u64,
        cause: String,
    },
    /// The request had no effect, or is idempotent.
    Retry {
        stage: Stage,
        cause: String,
    },
}

/// How far an attempt got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// No connection was established.
    Unreachable,
    /// The request was sent, but no response arrived.
    Silent,
    /// The server responded that the request had no effect, or that its outcome is unknown (`in_doubt`).
    Answered { in_doubt: bool, uninitialized: bool, pause: Option<Duration> },
}

/// Results of the attempts of one request.
#[derive(Debug, Default)]
struct Attempts {
    count: u32,
    /// Number of consecutive servers that belong to no cluster.
    uninitialized: usize,
    /// Why the outcome of an attempt is unknown, if it is.
    doubt: Option<String>,
    /// Whether a server was reached.
    reached: bool,
    /// Error of the server that tried the longest. It is more useful than the missing response of another.
    told: Option<(Duration, String)>,
}

impl Client {
    /// Creates a client for these servers, each `host:port`. `timeout` limits each request, including retries.
    pub fn new(servers: impl IntoIterator<Item = String>, timeout: Duration) -> Self {
        let route = Arc::new(Mutex::new(Route::new(servers)));
        Self {
            http: Http::new(None, None),
            lanes: Lanes::default(),
            route,
            sessions: Arc::new(sessions::Client::new(rand::random())),
            applied: Arc::default(),
            timeout,
            unreachable_max: Duration::MAX,
        }
    }

    /// Returns a client that connects over HTTPS, and accepts only servers that `tls` trusts.
    pub fn with_tls(&self, tls: ClientTls) -> Self {
        self.with_http(self.http.with_tls(tls))
    }

    /// Returns a client with other connections, over which it sends its own batches.
    fn with_http(&self, http: Http) -> Self {
        Self { http, lanes: Lanes::default(), ..self.clone() }
    }

    /// Returns a client that gives up after this time if no server can be reached.
    pub fn with_unreachable_max(&self, unreachable_max: Duration) -> Self {
        Self { unreachable_max, ..self.clone() }
    }

    /// Returns a client that uses only this server and does not follow the leader.
    pub fn pinned(&self, server: &str) -> Self {
        Self { route: Arc::new(Mutex::new(Route::pinned(server))), ..self.clone() }
    }

    /// Returns a client with another timeout for each request. Its writes are not sent together with those of this one.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, lanes: Lanes::default(), ..self.clone() }
    }

    /// Returns the known servers, starting with the one that is tried first.
    pub fn servers(&self) -> Vec<String> {
        self.route().servers()
    }

    /// Learns the addresses of all members from the first server that responds.
    ///
    /// # Errors
    ///
    /// Those of [`status`](Self::status).
    pub async fn learn_members(&self) -> Result<StatusReply, ClientError> {
        let status = self.status(false).await?;
        let cluster = status.node.cluster_id.and_then(|id| HeaderValue::try_from(id.to_string()).ok());
        for member in &status.members.members {
            self.http.assign(&member.member.client_addr, cluster.clone());
            self.route().add(&member.member.client_addr);
        }
        Ok(status)
    }

    /// Sets a key.
    ///
    /// # Errors
    ///
    /// [`ClientError`]. After [`ClientError::OutcomeUnknown`], the key may have the new value, or may get it later.
    pub async fn put(&self, key: &str, value: Bytes) -> Result<Written, ClientError> {
        let write = Command::Put { key: key.to_owned(), value: value.clone() };
        let body = Some((value, "application/octet-stream"));
        let (method, path, query) = (Method::PUT, "/v1/kv", vec![("key", key)]);
        self.json(&Call {
            method,
            path,
            query,
            body,
            kind: Kind::Write,
            operation: Some(Operation::Write(&write)),
        })
        .await
    }

    /// Deletes a key.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub async fn delete(&self, key: &str) -> Result<Deleted, ClientError> {
        let write = Command::Delete { key: key.to_owned() };
        let (method, path, query) = (Method::DELETE, "/v1/kv", vec![("key", key)]);
        self.json(&Call {
            method,
            path,
            query,
            body: None,
            kind: Kind::Write,
            operation: Some(Operation::Write(&write)),
        })
        .await
    }

    /// Sets a key if it matches `expect`. Otherwise returns [`ClientError::Refused`] with the code `mismatch`.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub async fn cas(&self, key: &str, expect: &Expect, value: &[u8]) -> Result<Written, ClientError> {
        let request = CasRequest { key: key.to_owned(), expect: expect.into(), value: value.into() };
        let (expect, value) = (expect.clone(), Bytes::copy_from_slice(value));
        let write = Command::Cas { key: key.to_owned(), expect, value };
        self.post("/v1/cas", &request, Kind::Write, Some(Operation::Write(&write))).await
    }

    /// Returns the value of a key, if it exists.
    ///
    /// # Errors
    ///
    /// [`ClientError`], but never [`ClientError::OutcomeUnknown`].
    pub async fn get(&self, key: &str, consistency: Consistency) -> Result<Option<Value>, ClientError> {
        let mut query = vec![("key", key)];
        query.extend(consistency.param());
        let operation = (consistency == Consistency::Linearizable).then_some(Operation::Read(key));
        let call =
            Call { method: Method::GET, path: "/v1/kv", query, body: None, kind: Kind::Read, operation };
        let (server, response) = match self.send(&call).await {
            Err(ClientError::Refused(body)) if body.code == "not_found" => return Ok(None),
            other => other?,
        };
        let revision = response.header(REVISION_HEADER).and_then(|value| value.parse().ok());
        let bytes = response.bytes().await.map_err(|cause| protocol(&server, cause))?;
        if let Some(revision) = revision {
            return Ok(Some(Value { bytes, revision }));
        }
        // The response was part of a batch.
        let pair = serde_json::from_slice::<Pair>(&bytes).map_err(|error| misread(&error));
        let value = pair.and_then(|Pair { value, revision, .. }| {
            Ok(Value { bytes: value.into_bytes().map_err(|error| error.to_string())?, revision })
        });
        value.map(Some).map_err(|cause| protocol(&server, cause))
    }

    /// Returns one page of a range of keys.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn range(
        &self,
        range: &RangeQuery,
        consistency: Consistency,
    ) -> Result<RangePage, ClientError> {
        let limit = range.limit.map(|limit| limit.to_string());
        let mut query = vec![("prefix", range.prefix.as_str())];
        query.extend(range.start.as_deref().map(|start| ("start", start)));
        query.extend(range.end.as_deref().map(|end| ("end", end)));
        query.extend(limit.as_deref().map(|limit| ("limit", limit)));
        query.extend(consistency.param());
        let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(&query).finish();
        // Earlier versions know only GET.
        let (method, query, body) = match form.len() <= QUERY_BYTES_MAX {
            true => (Method::GET, query, None),
            false => (Method::POST, Vec::new(), Some((form.into(), "application/x-www-form-urlencoded"))),
        };
        self.json(&Call { method, path: "/v1/range", query, body, kind: Kind::Read, operation: None }).await
    }

    /// Watches changes to keys with a prefix: those after the given revision, or from now on if `None`.
    pub fn watch(&self, prefix: &str, after: Option<u64>) -> WatchStream {
        WatchStream::new(self.clone(), prefix.to_owned(), after)
    }

    /// Returns the status of the contacted node. With `leader`, the members are those known to the leader.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn status(&self, leader: bool) -> Result<StatusReply, ClientError> {
        self.status_with(if leader { vec![("leader", "true")] } else { Vec::new() }).await
    }

    /// Returns the status of a member that may serve no clients, because it is log-only. The server asks that member.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn status_of(&self, id: NodeId) -> Result<StatusReply, ClientError> {
        self.status_with(vec![("node", &id.to_string())]).await
    }

    async fn status_with(&self, query: Vec<(&str, &str)>) -> Result<StatusReply, ClientError> {
        self.json(&Call {
            method: Method::GET,
            path: "/v1/status",
            query,
            body: None,
            kind: Kind::Read,
            operation: None,
        })
        .await
    }

    /// Returns which voters must agree, as the leader knows it. With `explain`, also which losses they survive.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn quorum(&self, explain: bool) -> Result<QuorumStatus, ClientError> {
        let query = if explain { vec![("explain", "true")] } else { Vec::new() };
        self.json(&Call {
            method: Method::GET,
            path: "/v1/quorum",
            query,
            body: None,
            kind: Kind::Read,
            operation: None,
        })
        .await
    }

    /// Sends the admin request with this name under `/v1/admin/`. Admin requests are idempotent, so they are retried.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub async fn admin<T: DeserializeOwned>(
        &self,
        name: &str,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        self.post(&format!("/v1/admin/{name}"), body, Kind::Change, None).await
    }

    async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        kind: Kind,
        operation: Option<Operation<'_>>,
    ) -> Result<T, ClientError> {
        let json = serde_json::to_vec(body).map_err(|error| protocol("", error.to_string()))?;
        let body = Some((json.into(), "application/json"));
        self.json(&Call { method: Method::POST, path, query: Vec::new(), body, kind, operation }).await
    }

    async fn json<T: DeserializeOwned>(&self, call: &Call<'_>) -> Result<T, ClientError> {
        let (server, response) = self.send(call).await?;
        let bytes = response.bytes().await.map_err(|cause| protocol(&server, cause))?;
        serde_json::from_slice(&bytes).map_err(|error| protocol(&server, misread(&error)))
    }

    /// Sends the request until a server answers it, or the time is up.
    async fn send(&self, call: &Call<'_>) -> Result<(String, Response), ClientError> {
        call.check_url()?;
        let started = Instant::now();
        let deadline = started + self.timeout.min(TIMEOUT_MAX);
        let mut attempts = Attempts::default();
        let mut write =
            (call.kind == Kind::Write).then(|| self.sessions.begin(self.applied.load(Ordering::Relaxed)));
        loop {
            let server = self.route().current();
            let begun = Instant::now();
            let id = write.as_ref().map(sessions::Request::id);
            let limit = ATTEMPT_MAX.saturating_mul(1 << attempts.rounds(self.route().len()).min(16));
            let (stage, cause) = match self.attempt(call, id, &server, deadline, limit).await {
                Ok(response) => return Ok((server, response)),
                Err(Failure::Final(error)) => return Err(error.after(write.as_ref())),
                Err(Failure::Expired { index, cause }) => {
                    self.applied.fetch_max(index, Ordering::Relaxed);
                    if write.as_mut().is_some_and(|write| write.expired(index)) && begun < deadline {
                        continue;
                    }
                    return Err(ClientError::OutcomeUnknown { cause });
                }
                Err(Failure::Retry { stage, cause }) => (stage, cause),
            };
            let took = begun.elapsed();
            attempts.note(call.kind, &server, stage, took, &cause);
            // Servers do not propose a write whose id names no log index.
            if let Some(write) = write.as_mut().filter(|write| stage.is_in_doubt() && write.id().after > 0) {
                write.unanswered();
            }
            let is_in_doubt =
                write.as_ref().map_or(call.kind == Kind::Change, sessions::Request::is_in_doubt);
            let (known, moved) = {
                let mut route = self.route();
                (route.len(), route.leave(&server))
            };
            // Back off once every known server was tried, or at once if there is only one.
            let rounds = attempts.rounds(known);
            let pause = match stage {
                Stage::Answered { pause: Some(pause), .. } => pause,
                _ if moved && rounds == 0 => Duration::ZERO,
                _ => backoff(rounds),
            };
            // Stop if the time left is shorter than the last attempt took. Reads check this from the second round on.
            // Writes check it before every retry: a response that came too late would leave the outcome unknown. If it is
            // unknown already, use all of the time.
            let is_repeated = rounds > 0 || !matches!(call.kind, Kind::Read | Kind::Stream);
            let is_open = call.kind == Kind::Write && is_in_doubt;
            let needed = if is_repeated && attempts.reached && !is_open { pause + took } else { pause };
            let waited = started.elapsed();
            if attempts.uninitialized >= known
                || Instant::now() + needed >= deadline
                || (!attempts.reached && waited >= self.unreachable_max)
            {
                return Err(attempts.error(is_in_doubt, server, waited, cause));
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn attempt(
        &self,
        call: &Call<'_>,
        id: Option<RequestId>,
        server: &str,
        deadline: Instant,
        limit: Duration,
    ) -> Result<Response, Failure> {
        let mut left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
        if call.kind != Kind::Change && self.route().len() > 1 {
            left = left.min(limit);
        }
        match self.deliver(call, id, server, left).await {
            Ok(response) => self.answered(call, server, response).await,
            Err(NoResponse { is_unseen: true, cause }) => {
                Err(Failure::Retry { stage: Stage::Unreachable, cause })
            }
            Err(NoResponse { cause, .. }) => Err(Failure::Retry { stage: Stage::Silent, cause }),
        }
    }

    /// Sends the request, or lets it join others that wait for the same server.
    async fn deliver(
        &self,
        call: &Call<'_>,
        id: Option<RequestId>,
        server: &str,
        left: Duration,
    ) -> Result<Response, NoResponse> {
        let deadline = Instant::now() + left;
        let lane = call
            .operation
            .and_then(|operation| self.lanes.of(&self.http, server, operation).map(|lane| (operation, lane)));
        let mut place = None;
        if let Some((operation, lane)) = &lane {
            match lane.way() {
                Way::Alone(permit) => place = permit,
                Way::Gathered => {
                    if let Some(response) = lane.send(*operation, id, deadline).await? {
                        return Ok(response);
                    }
                }
            }
        }
        let within = served_within(deadline.saturating_duration_since(Instant::now()));
        let request = call.request(id, server, within).map_err(gather::unsent)?;
        let response = self.http.send(request, deadline, call.kind == Kind::Stream).await?;
        drop(place);
        if let Some((_, lane)) = lane {
            lane.learn(&response);
        }
        Ok(response)
    }

    async fn answered(&self, call: &Call<'_>, server: &str, response: Response) -> Result<Response, Failure> {
        if let Some(leader) = response.header(LEADER_HEADER) {
            self.http.assign(leader, response.headers.get(CLUSTER_HEADER).cloned());
            self.route().follow(leader);
        }
        if response.status == StatusCode::MISDIRECTED_REQUEST {
            self.http.assign(server, None);
            self.route().forget(server);
        }
        let is_success = response.status.is_success();
        if is_success && call.kind == Kind::Stream {
            return Ok(response);
        }
        let status = response.status;
        match response.complete().await {
            Ok(response) if is_success => Ok(response),
            Ok(response) => Err(failed(server, response).await),
            Err(cause) => Err(Failure::Retry { stage: Stage::Silent, cause: format!("{status} ({cause})") }),
        }
    }

    fn route(&self) -> MutexGuard<'_, Route> {
        self.route.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClientError {
    /// The error for a write. If an earlier copy may have been applied, the refusal of this one does not count, unless the
    /// state machine decided it for all.
    fn after(self, write: Option<&sessions::Request<'_>>) -> Self {
        match self {
            Self::Refused(body)
                if body.code != "mismatch" && write.is_some_and(sessions::Request::is_in_doubt) =>
            {
                Self::OutcomeUnknown { cause: body.error }
            }
            other => other,
        }
    }
}

impl Stage {
    /// Whether the request may have had an effect.
    fn is_in_doubt(self) -> bool {
        matches!(self, Self::Silent | Self::Answered { in_doubt: true, .. })
    }
}

impl Call<'_> {
    /// Refuses a key that does not fit into a URL, as the server would.
    fn check_url(&self) -> Result<(), ClientError> {
        let is_too_long = |text: &str| {
            text.len() > KEY_BYTES_MAX
                && form_urlencoded::byte_serialize(text.as_bytes()).map(str::len).sum::<usize>()
                    > QUERY_BYTES_MAX
        };
        let Some((_, key)) = self.query.iter().find(|(_, text)| is_too_long(text)) else { return Ok(()) };
        let (code, error) = ("invalid_key".to_owned(), KeyError::TooLong { bytes: key.len() }.to_string());
        let body =
            ErrorBody { code, outcome: Outcome::NotAccepted, error, retry_after_ms: None, index: None };
        Err(ClientError::Refused(body.into()))
    }

    /// The request for one server, which is to respond within the given time.
    fn request(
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
        let mut bytes = Bytes::new();
        if let Some((body, content_type)) = &self.body {
            request = request.header(header::CONTENT_TYPE, *content_type);
            bytes = body.clone();
        }
        request.body(Full::new(bytes))
    }
}

impl Attempts {
    fn note(&mut self, kind: Kind, server: &str, stage: Stage, took: Duration, cause: &str) {
        self.count = self.count.saturating_add(1);
        self.reached |= stage != Stage::Unreachable;
        let is_uninitialized = matches!(stage, Stage::Answered { uninitialized: true, .. });
        self.uninitialized = if is_uninitialized { self.uninitialized.saturating_add(1) } else { 0 };
        match stage {
            Stage::Silent => self.doubt = Some(doubt(kind, server, cause)),
            Stage::Answered { in_doubt: true, .. } => self.doubt = Some(cause.to_owned()),
            _ => {}
        }
        if matches!(stage, Stage::Answered { .. })
            && self.told.as_ref().is_none_or(|(longest, _)| took >= *longest)
        {
            self.told = Some((took, cause.to_owned()));
        }
    }

    /// How often each of the known servers was tried.
    fn rounds(&self, known: usize) -> u32 {
        self.count / u32::try_from(known.max(1)).unwrap_or(u32::MAX)
    }

    /// Returns the error to report if there is no time for another attempt.
    fn error(self, is_in_doubt: bool, server: String, waited: Duration, cause: String) -> ClientError {
        match (self.doubt, self.told) {
            (Some(cause), _) if is_in_doubt => ClientError::OutcomeUnknown { cause },
            (_, Some((_, cause))) => ClientError::NotAccepted { attempts: self.count, waited, cause },
            (_, None) => ClientError::Unavailable { server, waited, cause },
        }
    }
}

impl Consistency {
    fn param(self) -> Option<(&'static str, &'static str)> {
        (self == Self::Stale).then_some(("stale", "true"))
    }
}

/// The time that a server gets for a request, of the time that its client has left.
fn served_within(left: Duration) -> Duration {
    left.saturating_sub((left / 10).min(ANSWER_MARGIN_MAX))
}

/// Describes the number of attempts and their total time, if there was more than one.
fn asked(attempts: u32, waited: Duration) -> String {
    if attempts > 1 {
        format!(" ({attempts} attempts within {} ms)", waited.as_millis())
    } else {
        String::new()
    }
}

/// Error text for a request without a response.
fn doubt(kind: Kind, server: &str, cause: &str) -> String {
    let advice = match kind {
        Kind::Change => "check the status, or try again: that is safe",
        _ => "read the state before trying again",
    };
    format!("outcome unknown: {server}: {cause}; {advice}")
}

fn protocol(server: &str, cause: String) -> ClientError {
    ClientError::Protocol { server: server.to_owned(), cause }
}

/// Interprets a response with an error status.
async fn failed(server: &str, response: Response) -> Failure {
    let status = response.status;
    let body = match response.bytes().await {
        Ok(bytes) => serde_json::from_slice::<ErrorBody>(&bytes).map_err(|error| misread(&error)),
        Err(cause) => Err(cause),
    };
    let body = match body {
        Ok(body) => body,
        // A proxy that cannot reach the server.
        Err(cause) if status.is_server_error() => {
            return Failure::Retry { stage: Stage::Silent, cause: format!("{status} ({cause})") };
        }
        Err(cause) => return Failure::Final(protocol(server, format!("{status}, {cause}"))),
    };
    if let Some(index) = body.index {
        return Failure::Expired { index, cause: body.error };
    }
    let is_elsewhere = status == StatusCode::MISDIRECTED_REQUEST;
    if is_elsewhere || status == StatusCode::SERVICE_UNAVAILABLE || status == StatusCode::GATEWAY_TIMEOUT {
        let pause = body.retry_after_ms.map(|ms| jitter(Duration::from_millis(ms)));
        let (in_doubt, uninitialized) = (body.outcome == Outcome::Unknown, body.code == "uninitialized");
        return Failure::Retry {
            stage: Stage::Answered { in_doubt, uninitialized, pause },
            cause: body.error,
        };
    }
    Failure::Final(ClientError::Refused(Box::new(body)))
}

/// Pause after this number of rounds: doubles up to a limit. Random jitter keeps clients from retrying in step.
fn backoff(rounds: u32) -> Duration {
    jitter(BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(rounds.min(16))).min(BACKOFF_MAX))
}

fn jitter(pause: Duration) -> Duration {
    pause.mul_f64(rand::rng().random_range(0.5..=1.0))
}

/// Describes a response that cannot be parsed. Names the field if a node of another version sent it.
fn misread(error: &serde_json::Error) -> String {
    if error.is_data() { error.to_string() } else { "it is not JSON".to_owned() }
}
