//! HTTP requests over connections that are kept open.

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Either, Full};
use hyper::body::Incoming;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use quorate::rt::nonpoison::Mutex;
use quorate_host::Host;
use quorate_node::tls::ClientTls;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::connect::Connect;
use super::route::{Route, SERVERS_MAX};
use crate::api::CLUSTER_HEADER;
use crate::path_prefix::without_prefix;
use crate::secret::Secret;

/// Maximum time to establish a connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time after which the client closes an idle connection. Servers close theirs later, so that no request is sent on a
/// connection that the server is closing.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// Silence of a server after which the client checks whether to wait any longer.
pub(super) const SLOW_AFTER: Duration = Duration::from_millis(300);

/// Maximum number of servers whose cluster is known. It includes some that the route has forgotten, since requests may be queued for them.
const CLUSTERS_MAX: usize = 2 * SERVERS_MAX;

/// Time within which a name resolves if a lookup of it has ever succeeded.
const KNOWN_NAME_TIME: Duration = Duration::from_millis(50);

/// Error text for a server that accepted the connection but did not respond.
pub(crate) const NO_RESPONSE: &str = "it accepts connections, but did not respond in time";

/// Connections to servers. Clones share them.
#[derive(Debug, Clone)]
pub struct Http {
    connections: legacy::Client<Connect, Full<Bytes>>,
    tls: Option<ClientTls>,
    /// The header with the access token. Its `Debug` output does not show it.
    token: Option<HeaderValue>,
    /// The cluster of each server that a member has named, by `host:port`. Clients that share a route share this too.
    clusters: Arc<Mutex<HashMap<String, HeaderValue>>>,
    /// The only cluster that may serve the requests, if there is such a restriction.
    pub(super) only_cluster: Option<HeaderValue>,
}

/// A response whose body is still to be read.
#[derive(Debug)]
pub struct HttpResponse {
    /// The status code.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
    body: Either<Incoming, Full<Bytes>>,
    /// When the body must be there; `None` if it is endless.
    deadline: Option<Instant>,
}

/// Why there is no response.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct NoResponse {
    /// Whether the server has certainly not seen the request.
    pub is_unseen: bool,
    /// What failed, for the error message.
    pub cause: String,
    /// Why no connection was made, if that is known. `WouldBlock` means that the lookup of the name has not ended.
    pub connect_error: Option<io::ErrorKind>,
}

impl Http {
    pub(crate) fn new(tls: Option<ClientTls>, token: Option<HeaderValue>) -> Self {
        let mut builder = legacy::Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_MAX);
        let connections = builder.build(Connect::new(tls.clone(), token.is_some()));
        Self { connections, tls, token, clusters: Arc::default(), only_cluster: None }
    }

    pub(crate) fn with_tls(&self, tls: ClientTls) -> Self {
        self.with_credentials(Some(tls), self.token.clone())
    }

    pub(crate) fn with_token(&self, secret: &Secret) -> Self {
        self.with_credentials(self.tls.clone(), secret.header())
    }

    fn with_credentials(&self, tls: Option<ClientTls>, token: Option<HeaderValue>) -> Self {
        Self {
            clusters: self.clusters.clone(),
            only_cluster: self.only_cluster.clone(),
            ..Self::new(tls, token)
        }
    }

    /// The same connections for a pinned route. What that learns about clusters does not affect this one.
    pub(super) fn pinned(&self, server: &str) -> Self {
        let server = without_prefix(server);
        let known = self.clusters.lock().get(server).map(|cluster| (server.to_owned(), cluster.clone()));
        Self { clusters: Arc::new(Mutex::new(known.into_iter().collect())), ..self.clone() }
    }

    /// Sets the cluster that a server belongs to; `None` if it is unknown.
    pub(super) fn assign(&self, route: &Route, server: &str, cluster: Option<HeaderValue>) {
        let (server, mut clusters) = (without_prefix(server), self.clusters.lock());
        if clusters.len() >= CLUSTERS_MAX {
            let servers = route.servers();
            clusters.retain(|known, _| servers.iter().any(|server| without_prefix(server) == known));
        }
        match cluster {
            Some(cluster) => clusters.insert(server.to_owned(), cluster),
            None => clusters.remove(server),
        };
    }

    fn cluster_of(&self, server: &str) -> Option<HeaderValue> {
        self.only_cluster.clone().or_else(|| self.clusters.lock().get(without_prefix(server)).cloned())
    }

    /// Sends a request. The head of the response must arrive before `deadline`, and the body too, unless it `is_endless`.
    pub async fn send(
        &self,
        request: Request<Full<Bytes>>,
        deadline: Instant,
        is_endless: bool,
    ) -> Result<HttpResponse, NoResponse> {
        self.send_unless(request, deadline, is_endless, |_| std::future::pending()).await
    }

    /// As [`send`](Self::send), until `abandon` gives a reason. That gets the start of the request. It is only called for a slow request, so
    /// the others need no second timer, and no space for its future.
    pub(super) fn send_unless<F: Future<Output = String>>(
        &self,
        mut request: Request<Full<Bytes>>,
        deadline: Instant,
        is_endless: bool,
        abandon: impl FnOnce(Instant) -> F,
    ) -> impl Future<Output = Result<HttpResponse, NoResponse>> {
        if let Some(token) = &self.token {
            request.headers_mut().insert(header::AUTHORIZATION, token.clone());
        }
        let server = request.uri().authority().cloned();
        let cluster = self.cluster_of(server.as_ref().map_or("", Authority::as_str));
        request.headers_mut().extend(cluster.map(|id| (HeaderName::from_static(CLUSTER_HEADER), id)));
        let connection = legacy::connect::capture_connection(&mut request);
        let (mut response, sent) = (self.connections.request(request), Instant::now());
        async move {
            if let Ok(result) = timeout_at(deadline.min(sent + SLOW_AFTER), &mut response).await {
                return received(result, (!is_endless).then_some(deadline));
            }
            Box::pin(async move {
                let cause = tokio::select! {
                    biased;
                    result = response => return received(result, (!is_endless).then_some(deadline)),
                    () = sleep_until(deadline) => NO_RESPONSE.to_owned(),
                    cause = abandon(sent) => cause,
                };
                let is_connected = connection.connection_metadata().is_some();
                Err(if is_connected { NoResponse::lost(cause) } else { unconnected(server).await })
            })
            .await
        }
    }
}

/// The error for a request whose time has ended before it had a connection.
async fn unconnected(server: Option<Authority>) -> NoResponse {
    let (host, name) = (Host::default(), server.as_ref().map_or("", Authority::as_str));
    match timeout(KNOWN_NAME_TIME, host.resolve(name)).await {
        Ok(_) => NoResponse::unsent("cannot connect in time"),
        Err(_) => NoResponse {
            connect_error: Some(io::ErrorKind::WouldBlock),
            ..NoResponse::unsent("cannot look up its name in time; check the name servers")
        },
    }
}

/// Converts the result of a request. `deadline` is that of the body.
fn received(
    result: Result<Response<Incoming>, legacy::Error>,
    deadline: Option<Instant>,
) -> Result<HttpResponse, NoResponse> {
    match result.map(Response::into_parts) {
        Ok((head, body)) => Ok(HttpResponse {
            status: head.status,
            headers: head.headers,
            body: Either::Left(body),
            deadline,
        }),
        Err(error) if error.is_connect() => {
            let connect_error = error.source().and_then(|cause| cause.downcast_ref()).map(io::Error::kind);
            Err(NoResponse {
                connect_error,
                ..NoResponse::unsent(format!("cannot connect: {}", root_cause(&error)))
            })
        }
        Err(error) => Err(NoResponse::lost(root_cause(&error))),
    }
}

impl HttpResponse {
    /// A response that has arrived as a part of another one.
    pub fn whole(status: StatusCode, headers: HeaderMap, body: Bytes) -> Self {
        Self { status, headers, body: Either::Right(Full::new(body)), deadline: None }
    }

    /// The value of a header, if it is there and is text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Whether the server belongs to another cluster than the one that the request has named.
    pub(super) fn is_from_other_cluster(&self) -> bool {
        self.status == StatusCode::MISDIRECTED_REQUEST
    }

    pub(super) fn has_header_of_node(&self) -> bool {
        self.headers.keys().any(|name| name.as_str().starts_with("quorate-"))
    }

    /// The body, if it was read already; otherwise empty. [`Client::send_with`](crate::Client::send_with) reads it, except for streams.
    pub fn content(&self) -> Bytes {
        match &self.body {
            Either::Left(_) => Bytes::new(),
            Either::Right(body) => body.clone().into_inner().unwrap_or_default(),
        }
    }

    /// Waits for the whole body.
    pub(crate) async fn complete(mut self) -> Result<Self, String> {
        if matches!(self.body, Either::Right(_)) {
            return Ok(self);
        }
        let (status, headers) = (self.status, std::mem::take(&mut self.headers));
        Ok(Self::whole(status, headers, Box::pin(self.bytes()).await?))
    }

    /// Reads the whole body.
    pub async fn bytes(self) -> Result<Bytes, String> {
        let body = self.body.collect();
        let body = match self.deadline {
            Some(deadline) => timeout_at(deadline, body).await.map_err(|_| NO_RESPONSE.to_owned())?,
            None => body.await,
        };
        body.map(|body| body.to_bytes()).map_err(|error| root_cause(&*error))
    }

    /// Waits for the next part of the body; `None` at its end. Cancellation safe.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, String> {
        loop {
            match self.body.frame().await {
                None => return Ok(None),
                Some(Err(error)) => return Err(root_cause(&*error)),
                // Skip trailers.
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
            }
        }
    }
}

impl NoResponse {
    /// The request has certainly not reached the server.
    pub fn unsent(cause: impl ToString) -> Self {
        Self { is_unseen: true, cause: cause.to_string(), connect_error: None }
    }

    /// The request may have reached the server.
    pub fn lost(cause: impl ToString) -> Self {
        Self { is_unseen: false, cause: cause.to_string(), connect_error: None }
    }

    /// The request may have reached the server, and its deadline has passed.
    pub fn timed_out() -> Self {
        Self::lost(NO_RESPONSE)
    }
}

/// The root cause of an error, which its `Display` output omits.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    let mut root = error;
    while let Some(source) = root.source() {
        root = source;
    }
    let mut text = root.to_string();
    if text.contains("HTTP version") || text.contains("HTTP/0.9") {
        text.push_str("; is this the right port?");
    }
    text
}
