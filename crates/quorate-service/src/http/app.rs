//! What handlers get: the node, the client's time limit, and the id that it gave to a write.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRef, FromRequestParts};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::Response;
use quorate_node::Node;
use quorate_node::events::LeadershipWatch;
use quorate_node::sessions::RequestId;
use tokio::sync::watch::Receiver;

use super::authorize::Authorizer;
use super::delegated_auth::DelegatedAuthorization;
use super::error::ApiError;
use super::memory::Memory;
use super::page::Live;
use super::planned_stop::PlannedStop;
use crate::api::{CLUSTER_HEADER, LEADER_HEADER, LEADER_ID_HEADER, REQUEST_HEADER, TIMEOUT_HEADER};
use crate::application::{Hosted, Profile};
use crate::backups::Backups;

/// State shared by all request handlers. Each request clones it several times.
#[derive(Clone)]
pub struct App(Arc<AppInner>);

/// The private fields of an [`App`].
pub struct AppInner {
    pub(crate) node: Node<()>,
    pub(super) hosted: Arc<dyn Hosted>,
    pub(super) profile: &'static Profile,
    /// The header of the profile, parsed once.
    pub(super) header: Option<(HeaderName, HeaderValue)>,
    pub(crate) authorizer: Authorizer,
    pub(super) delegated: DelegatedAuthorization,
    pub(super) leadership: LeadershipWatch,
    pub(super) memory: Arc<Memory>,
    pub(super) live: Live,
    pub(super) backups: Arc<Backups>,
    pub(super) stop: Arc<PlannedStop>,
    pub(crate) closing: Receiver<bool>,
}

impl App {
    pub(super) fn new(
        hosted: Arc<dyn Hosted>,
        profile: &'static Profile,
        authorizer: Authorizer,
        memory: Arc<Memory>,
        backups: Arc<Backups>,
        stop: Arc<PlannedStop>,
        closing: Receiver<bool>,
    ) -> Self {
        let node = hosted.node().clone();
        Self(Arc::new(AppInner {
            authorizer,
            delegated: DelegatedAuthorization::new(&node, hosted.tokens()),
            leadership: node.leadership(),
            node,
            hosted,
            profile,
            header: profile
                .header
                .and_then(|(name, value)| Some((name.parse().ok()?, HeaderValue::from_static(value)))),
            memory,
            live: Live::default(),
            backups,
            stop,
            closing,
        }))
    }

    /// Completes when the server begins to close. An endless response must end then.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        super::closed(self.closing.clone())
    }

    /// Names the leader in a response, so that the client can go there.
    pub(super) fn with_leader(&self, mut response: Response) -> Response {
        if let Some((address, id)) = self.elsewhere() {
            response.headers_mut().insert(LEADER_HEADER, address);
            response.headers_mut().insert(LEADER_ID_HEADER, id);
            let cluster = self.node.cluster_id().and_then(|id| HeaderValue::try_from(id.to_string()).ok());
            response.headers_mut().extend(cluster.map(|id| (HeaderName::from_static(CLUSTER_HEADER), id)));
        }
        response
    }

    /// Returns the client address and the id of the leader, if that is another node with which this one has contact.
    fn elsewhere(&self) -> Option<(HeaderValue, HeaderValue)> {
        // The leader itself answers most requests, and needs no closer look.
        self.leadership.current().filter(|leader| !leader.here)?;
        let leader = self.node.leader()?;
        let address = Some(leader.member?.client_addr).filter(|address| !address.is_empty())?;
        Some((address.try_into().ok()?, format!("{}-{}", leader.term, leader.id).try_into().ok()?))
    }
}

impl Deref for App {
    type Target = AppInner;

    fn deref(&self) -> &AppInner {
        &self.0
    }
}

/// The node, with the time limit that the client sent for this request.
pub(super) struct TimedNode(pub(super) Node<()>);

impl FromRequestParts<App> for TimedNode {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, ApiError> {
        let limit = time_limit(&parts.headers)?;
        Ok(Self(limit.map_or_else(|| app.node.clone(), |limit| app.node.with_timeout(limit))))
    }
}

/// The time limit that the client sent for a request.
pub fn time_limit(headers: &HeaderMap) -> Result<Option<Duration>, ApiError> {
    let Some(value) = headers.get(TIMEOUT_HEADER) else { return Ok(None) };
    match value.to_str().ok().and_then(|value| value.parse().ok()) {
        Some(ms) => Ok(Some(Duration::from_millis(ms))),
        None => {
            Err(ApiError::invalid(format!("{TIMEOUT_HEADER} is {value:?}: give a number of milliseconds")))
        }
    }
}

/// Extracts the id that the client gave to a write, with [`request_id`].
pub struct Requested(pub Option<RequestId>);

impl<S: Sync> FromRequestParts<S> for Requested
where
    App: FromRef<S>,
{
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let Some(value) = parts.headers.get(REQUEST_HEADER) else { return Ok(Self(None)) };
        Ok(Self(Some(request_id(&App::from_ref(state).node, value.to_str().unwrap_or_default()).await?)))
    }
}

/// Parses the id of a write.
///
/// # Errors
///
/// If `text` is no id, or names no log index. A client knows no index before its first write, and the error `expired` gives it one. Such
/// a write must not be proposed: later, it could not be distinguished from a delayed copy.
pub async fn request_id(node: &Node<()>, text: &str) -> Result<RequestId, ApiError> {
    check_request_id(node, parse_request_id(text)?).await
}

/// Rejects an id that names no log index, as [`request_id`] does.
pub async fn check_request_id(node: &Node<()>, id: RequestId) -> Result<RequestId, ApiError> {
    if id.after > 0 {
        return Ok(id);
    }
    let applied = || node.applied().unwrap_or(0);
    if applied() == 0 {
        // A new leader writes an entry of its own before it can answer.
        node.read(|_| ()).await?;
    }
    Err(ApiError::expired(applied(), "the request id names no log index yet"))
}

/// Parses the id of a write. Unlike [`request_id`], it does not [check](check_request_id) it.
pub fn parse_request_id(text: &str) -> Result<RequestId, ApiError> {
    text.parse().map_err(|error| ApiError::invalid(format!("{REQUEST_HEADER} is {text:?}: {error}")))
}
