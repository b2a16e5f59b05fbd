//! What the handlers for keys get, and what the other routes need from the key-value state.

use std::ops::Deref;
use std::sync::Arc;

use axum::Router;
use axum::extract::{FromRef, FromRequestParts};
use axum::http::request::Parts;
use futures_util::future::BoxFuture;
use quorate_node::Node;
pub(super) use quorate_service::extension::http::Keyed;
use quorate_service::extension::http::{self as service, time_limit};
use quorate_service::extension::{Gauge, Hosted, TokenChange, TokenRequest, TokenSource};

use super::authorize::WatchAuthorizer;
use super::error::ApiError;
use super::kv::unexpected;
use super::places::StreamPlaces;
use super::range;
use super::routes::router;
use super::watch::KeyWatches;
use crate::access::{AccessError, TOKENS_MAX};
use crate::machine::{Command, EXPIRING_BYTES_MAX, EXPIRING_MAX, Response, check_key};
use crate::node::{KeyValueNode, WriteId};

/// State shared by all request handlers. Each request clones it several times.
#[derive(Clone)]
pub(super) struct KvApp(Arc<KvAppInner>);

pub(super) struct KvAppInner {
    pub(super) service: service::App,
    pub(super) node: Arc<KeyValueNode>,
    pub(super) authorizer: WatchAuthorizer,
    pub(super) watches: KeyWatches,
    pub(super) range_streams: StreamPlaces,
}

impl Hosted for KeyValueNode {
    fn node(&self) -> &Node<()> {
        self
    }

    fn routes(&self, service: &service::App) -> Router {
        let (watches, count, bytes) = (KeyWatches::default(), self.lease_usage(), self.lease_usage());
        let advice =
            "no lease or lock can be created at the limit; `quorate lease usage` shows who holds them";
        self.watch_limit("leases_and_expiring_keys", advice, move || (count.get().count, EXPIRING_MAX));
        self.watch_limit("expiring_key_bytes", advice, move || (bytes.get().bytes, EXPIRING_BYTES_MAX));
        watches.show_limits(self);
        let range_streams = range::places(self);
        let places = range_streams.clone();
        self.watch_limit("range_streams", "spread long ranges over more members", move || places.usage());
        router(KvApp(Arc::new(KvAppInner {
            service: service.clone(),
            node: Arc::new(self.clone()),
            authorizer: WatchAuthorizer::new(self),
            watches,
            range_streams,
        })))
    }

    fn tokens(&self) -> TokenSource {
        let tokens = self.watch_tokens();
        Arc::new(move || tokens.borrow().clone())
    }

    fn checks_prefixes(&self) -> bool {
        true
    }

    fn tokens_max(&self) -> usize {
        TOKENS_MAX
    }

    fn change_tokens(
        &self,
        request: TokenRequest,
    ) -> BoxFuture<'_, Result<Result<(), AccessError>, ApiError>> {
        Box::pin(async move {
            let mut command = match request.change {
                TokenChange::Create(token) => {
                    if !token.prefix.is_empty() {
                        check_key(&token.prefix)?;
                    }
                    Command::CreateToken(token)
                }
                TokenChange::Revoke(id) => Command::RevokeToken(id),
                TokenChange::AddAdmin(digest) => Command::AddAdmin(digest),
                _ => return Err(ApiError::invalid("this server does not know this change of access tokens")),
            };
            if let Some(token) = request.by {
                command = Command::As { token, command: Box::new(command) };
            }
            match self
                .with_timeout(request.within)
                .propose_for_client(WriteId::Request(request.id), command)
                .await?
            {
                Response::Done => Ok(Ok(())),
                Response::Refused(error) => Ok(Err(error)),
                other => Err(unexpected(other)),
            }
        })
    }

    fn size(&self) -> Option<(u64, u64)> {
        Some(KeyValueNode::size(self))
    }

    fn gauges(&self) -> Vec<Gauge> {
        let (keys, revision) = KeyValueNode::size(self);
        let (leases, expiring) = self.lease_usage().leases_and_keys();
        vec![
            Gauge::new("keys", "Keys in the state machine.", keys),
            Gauge::new("revision", "The revision of the state machine.", revision),
            Gauge::new("leases", "Leases, also those of locks and of their waiters.", leases),
            Gauge::new("expiring_keys", "Keys with a time to live or a lease.", expiring),
        ]
    }
}

impl Deref for KvApp {
    type Target = KvAppInner;

    fn deref(&self) -> &KvAppInner {
        &self.0
    }
}

/// The node, with the time limit that the client sent for this request. A clone of the node itself would change ten counters.
pub(super) struct KvCaller(pub(super) Arc<KeyValueNode>);

impl FromRequestParts<KvApp> for KvCaller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &KvApp) -> Result<Self, ApiError> {
        let limit = time_limit(&parts.headers)?;
        Ok(Self(limit.map_or_else(|| app.node.clone(), |limit| Arc::new(app.node.with_timeout(limit)))))
    }
}

/// The idempotency key or the request id of a write.
pub(super) struct Requested(pub(super) WriteId);

impl FromRequestParts<KvApp> for Requested {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &KvApp) -> Result<Self, ApiError> {
        if let Keyed(Some(key)) = Keyed::from_request_parts(parts, app).await? {
            return Ok(Self(WriteId::Key(Box::new(key))));
        }
        Ok(Self(WriteId::Request(service::Requested::from_request_parts(parts, app).await?.0)))
    }
}

impl FromRef<KvApp> for service::App {
    fn from_ref(app: &KvApp) -> Self {
        app.service.clone()
    }
}
