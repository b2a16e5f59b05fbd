//! Whether the access token of a client has the role that its request needs.
//!
//! A request is checked when it arrives, and [again](super::revocable) while its body arrives or its response streams. An application with prefixes checks those
//! later, against the tokens that exist then.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use quorate_node::monitoring::Role;
use quorate_node::{Node, ReadError};
use subtle::ConstantTimeEq as _;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::RETRY_AFTER_MS;
use super::app::{App, TimedNode, time_limit};
use super::error::ApiError;
use super::nested::route_of;
use super::revocable::RevocableBody;
use super::routes::Terms;
use crate::access::{AccessError, Digest, Token, TokenId, TokenRole, Tokens};
use crate::application::TokenSource;
use crate::groups::scope;
use crate::secret::digest_of;

/// Maximum time to ask the leader about a token that this node does not know.
const ASK_MAX: Duration = Duration::from_millis(800);

/// Maximum number of such questions at a time, so that wrong tokens cost the cluster little. Further requests wait.
const QUESTIONS_MAX: usize = 16;

/// Maximum time for which a health check of a log-only node asks others about its client. Probes often give up after a second.
const DELEGATED_MAX: Duration = Duration::from_millis(150);

/// Checks the tokens of requests.
pub(crate) struct Authorizer {
    tokens: TokenSource,
    /// Whether clients wait for the first token.
    is_locked: Arc<AtomicBool>,
    questions: Semaphore,
    /// Whether this node has caught up with a leader since its start.
    has_caught_up: AtomicBool,
    /// The last term in which it has caught up as the leader.
    led: AtomicU64,
}

/// The token of a request, which was valid when the request arrived. `None` if the cluster had no tokens.
#[derive(Debug, Clone)]
pub struct Grant(pub(crate) Option<Arc<Token>>);

/// The node, for a client that may change the cluster.
pub(crate) struct Admin(pub(super) Node<()>);

/// Returns the refusal of a request without a sufficient token, before its body is read. Otherwise the request gets its [`Grant`].
///
/// Each step that asks another node is rare, and has a large future. In a box, it leaves that of each request small.
pub(super) async fn authorize(app: &App, terms: &Terms, request: &mut Request) -> Option<Response> {
    let role = terms.role?;
    if app.node.is_log_only() && app.node.cluster_id().is_some() {
        let refusal = Box::pin(delegate(app, request.uri().path(), request.headers())).await.err()?;
        return Some(app.with_leader(refusal.into_response()));
    }

    let grant = match app.authorizer.grant(app, terms, role, request.headers()).await {
        Ok(grant) => grant,
        Err(error) => return Some(error.into_response()),
    };
    if let Err(error) = check_prefix(app, &grant, request) {
        return Some(ApiError::new(StatusCode::FORBIDDEN, "forbidden", error).into_response());
    }

    if terms.has_revocable_bodies() {
        *request.body_mut() = RevocableBody::request(std::mem::take(request.body_mut()), app, &grant);
    }
    request.extensions_mut().insert(grant);
    None
}

/// Authorizes a request to a log-only node, which does not know the tokens of the cluster.
async fn delegate(app: &App, path: &str, headers: &HeaderMap) -> Result<(), ApiError> {
    // Every token may read these. `member replace` asks for the status of the new node, also when it is repeated.
    if !["/metrics", "/v1/status"].contains(&path) {
        return Err(ReadError::LogOnly.into());
    }
    app.delegated.admit(&app.node, presented(headers)).await
}

/// Checks the prefix of a token, unless the application does.
fn check_prefix(app: &App, grant: &Grant, request: &Request) -> Result<(), String> {
    let Some(token) = grant.token().filter(|token| !token.prefix.is_empty() && !app.hosted.checks_prefixes())
    else {
        return Ok(());
    };
    if app.hosted.fleet().is_none() {
        return Err("this application does not enforce prefixes: use a token without one".to_owned());
    }
    let route = route_of(request);
    scope::check_token(&token.prefix, route, request.uri().path())
}

/// Whether a health check may tell this client its reasons. They name files and addresses, and that of a stop may quote a command.
pub(super) async fn may_see_details(app: &App, headers: &HeaderMap) -> bool {
    let digest = presented(headers);
    if app.node.is_log_only() && app.node.cluster_id().is_some() {
        return matches!(timeout(DELEGATED_MAX, app.delegated.admit(&app.node, digest)).await, Ok(Ok(())));
    }
    let tokens = app.authorizer.tokens();
    let covers_all_groups = |token: Arc<Token>| token.prefix.is_empty() || app.hosted.fleet().is_none();
    tokens.is_empty() || digest.and_then(|digest| find(&tokens, &digest)).is_some_and(covers_all_groups)
}

impl Authorizer {
    pub(super) fn new(tokens: TokenSource, is_locked: Arc<AtomicBool>) -> Self {
        let (has_caught_up, led) = Default::default();
        Self { tokens, is_locked, questions: Semaphore::new(QUESTIONS_MAX), has_caught_up, led }
    }

    pub(super) fn tokens(&self) -> Tokens {
        (self.tokens)()
    }

    /// Whether clients are refused while the cluster has no token.
    pub(super) fn is_locked(&self) -> bool {
        self.is_locked.load(Ordering::SeqCst)
    }

    async fn grant(
        &self,
        app: &App,
        terms: &Terms,
        role: TokenRole,
        headers: &HeaderMap,
    ) -> Result<Grant, ApiError> {
        let grant = self.admit(app, headers, role).await?;
        if terms.is_checked_once {
            self.confirm(app, headers, &grant, terms.is_read).await?;
        }
        if grant.0.is_none() && !terms.is_served_locked && self.is_locked() {
            return Err(ApiError::locked());
        }
        Ok(grant)
    }

    async fn admit(&self, app: &App, headers: &HeaderMap, role: TokenRole) -> Result<Grant, ApiError> {
        let Some(digest) = presented(headers) else {
            self.tokens().of_client(None)?;
            return Ok(Grant(None));
        };
        let known = find(&self.tokens(), &digest);
        let grant = match known {
            Some(token) => Grant(Some(token)),
            // A cluster without tokens ignores those of its clients.
            None if role != TokenRole::Admin && has_lease(app) && self.tokens().is_empty() => Grant(None),
            None => Box::pin(self.ask(&app.node, &digest)).await?,
        };
        if let Some(token) = &grant.0 {
            // The application checks the prefix later.
            token.permits(role, &token.prefix)?;
        }
        Ok(grant)
    }

    /// Checks a grant again after this node has caught up, unless its tokens were new enough.
    ///
    /// A new member knows no tokens, and one that lags may know a revoked one. Both can forward a write, so only the leader and a
    /// node with a lease admit writes by their own tokens. Reads should work without a leader, so for them it is enough that this node
    /// knows of tokens, or has caught up once.
    async fn confirm(
        &self,
        app: &App,
        headers: &HeaderMap,
        grant: &Grant,
        is_read: bool,
    ) -> Result<(), ApiError> {
        // Its tokens may be wrong. This also covers the stale reads of the application's own routes, which cannot fail.
        if !app.node.is_serving() {
            return Err(ReadError::Diverged.into());
        }
        if has_lease(app) {
            self.has_caught_up.store(true, Ordering::Release);
            return Ok(self.check(grant)?);
        }
        let term = app.leadership.current().filter(|leader| leader.here).map(|leader| leader.term);
        let has_caught_up = self.has_caught_up.load(Ordering::Acquire);
        let is_current = match is_read {
            true => has_caught_up || grant.0.is_some(),
            // A leader that no quorum has confirmed for an election timeout may have a successor, which has revoked the token.
            false => {
                has_caught_up
                    && term == Some(self.led.load(Ordering::Acquire))
                    && app.node.role() == Role::Leader
            }
        };
        if !is_current {
            Box::pin(self.catch_up(app, headers, term, is_read)).await?;
        }
        Ok(self.check(grant)?)
    }

    /// Waits until this node has the newest tokens. `term` is the one in which it leads.
    async fn catch_up(
        &self,
        app: &App,
        headers: &HeaderMap,
        term: Option<u64>,
        is_read: bool,
    ) -> Result<(), ApiError> {
        let node = app.node.with_timeout(time_limit(headers)?.unwrap_or(Duration::MAX));
        if !is_read && app.hosted.has_tokens_in_metadata() && node.relay_confirms_metadata().await {
            return Ok(());
        }
        node.read(|()| ()).await?;
        self.led.fetch_max(term.unwrap_or(0), Ordering::Release);
        self.has_caught_up.store(true, Ordering::Release);
        Ok(())
    }

    /// Looks for a token in the newest state. It may have been created a moment ago, on another node.
    async fn ask(&self, node: &Node<()>, digest: &Digest) -> Result<Grant, ApiError> {
        let asked = async {
            let _place = self.questions.acquire().await;
            node.with_timeout(node.scaled_timeout(ASK_MAX)).read(|()| ()).await
        };
        match timeout(node.scaled_timeout(ASK_MAX), asked).await {
            // This node has the newest tokens now.
            Ok(Ok(())) => {
                let tokens = self.tokens();
                match find(&tokens, digest) {
                    None if !tokens.is_empty() => Err(AccessError::Unknown.into()),
                    found => Ok(Grant(found)),
                }
            }
            // A cluster without tokens ignores those of its clients, also while it has no leader.
            _ if self.tokens().is_empty() => Ok(Grant(None)),
            Ok(Err(error)) => Err(error.into()),
            Err(_) => {
                let error = "this node does not know the access token, and could not ask the leader in time: try again";
                Err(ApiError::overloaded(RETRY_AFTER_MS, error))
            }
        }
    }

    /// Checks that the token of a stream was not revoked.
    pub(crate) fn check(&self, grant: &Grant) -> Result<(), AccessError> {
        grant.check(&self.tokens())
    }
}

impl Grant {
    /// The token; `None` if the cluster had no tokens.
    pub fn token(&self) -> Option<&Token> {
        self.0.as_deref()
    }

    /// The id of the token.
    pub fn id(&self) -> Option<TokenId> {
        self.0.as_ref().map(|token| token.digest.id())
    }

    /// Checks that the token still exists as it was.
    pub fn check(&self, tokens: &Tokens) -> Result<(), AccessError> {
        let found = tokens.of_client(self.id())?;
        if found == self.0.as_ref() { Ok(()) } else { Err(AccessError::Unknown) }
    }
}

impl<S: Sync> FromRequestParts<S> for Grant {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        parts.extensions.get().cloned().ok_or_else(|| AccessError::Missing.into())
    }
}

impl FromRequestParts<App> for Admin {
    type Rejection = ApiError;

    /// Checks the token in the newest state. This node may lag, and still know a token that was revoked, or none at all.
    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, ApiError> {
        let TimedNode(node) = TimedNode::from_request_parts(parts, app).await?;
        let grant = Grant::from_request_parts(parts, app).await?;
        let started = Instant::now();
        node.read(|()| ()).await?;
        app.authorizer.tokens().permit(grant.id(), TokenRole::Admin, "")?;
        let left = time_limit(&parts.headers)?.map(|limit| limit.saturating_sub(started.elapsed()));
        Ok(Self(left.map_or(node, |left| app.node.with_timeout(left))))
    }
}

/// Whether this node of a fleet has applied every acknowledged revocation, and an acknowledged first token.
fn has_lease(app: &App) -> bool {
    app.hosted.has_tokens_in_metadata() && app.node.has_metadata_lease()
}

/// The digest of the token in the header `Authorization`.
fn presented(headers: &HeaderMap) -> Option<Digest> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| digest_of(token.trim().as_bytes()))
}

pub(super) fn find(tokens: &Tokens, digest: &Digest) -> Option<Arc<Token>> {
    let token = tokens.get(digest.id())?;
    bool::from(token.digest.0.ct_eq(&digest.0)).then(|| token.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secret::Secret;

    #[test]
    fn a_token_is_found_by_its_whole_digest() {
        let mut tokens = Tokens::default();
        let secret = Secret::random();
        tokens
            .create(Token { digest: secret.digest(), role: TokenRole::Admin, prefix: String::new() })
            .unwrap();
        assert!(find(&tokens, &secret.digest()).is_some());
        let mut similar = secret.digest();
        similar.0[31] ^= 1;
        assert_eq!(similar.id(), secret.digest().id());
        assert!(find(&tokens, &similar).is_none());
    }

    #[test]
    fn only_a_bearer_token_counts() {
        let of = |value: &str| {
            let headers = [(header::AUTHORIZATION, value.parse().unwrap())].into_iter().collect();
            presented(&headers)
        };
        assert_eq!(of("bearer  abc "), Some(digest_of(b"abc")));
        assert!(of("Basic abc").is_none() && of("abc").is_none() && presented(&HeaderMap::new()).is_none());
    }
}
