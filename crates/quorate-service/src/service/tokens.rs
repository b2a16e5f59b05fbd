//! The access tokens of an application whose state knows nothing of them. They are in the replicated metadata of its nodes.

use std::io;
use std::sync::Arc;

use quorate::rt::nonpoison::Mutex;
use quorate_node::{Node, ProposeError};
use tokio::time::Instant;

use crate::access::{AccessError, Digest, Token, TokenRole, Tokens, invalid};
use crate::application::{TokenChange, TokenRequest, TokenSource};
use crate::http::RETRY_AFTER_MS;
use crate::http::error::ApiError;

/// The first bytes of the replicated metadata, with the version of its format.
const MARK: &[u8] = b"tokens\x01";

/// The same while a token has a prefix. A release without prefixes would ignore that, and let the token do everything. It admits no client instead.
const MARK_WITH_PREFIXES: &[u8] = b"tokens\x02";

/// Maximum number of tokens. They fit into the replicated metadata.
pub(crate) const TOKENS_MAX: usize = 400;

/// Number of times that a change is tried while others change the tokens too.
const ATTEMPTS: u32 = 16;

/// Keeps the access tokens in the replicated metadata of the nodes, as [`Service`](crate::Service) does.
///
/// ```
/// use std::sync::Arc;
///
/// use quorate_node::Node;
/// use quorate_service::ApiError;
/// use quorate_service::access::{AccessError, TokenRole};
/// use quorate_service::axum::{Router, routing::get};
/// use quorate_service::extension::http::{App, Terms, guard};
/// use quorate_service::extension::{BoxFuture, Hosted, MetadataTokens, TokenRequest, TokenSource};
///
/// struct Running(Node<()>, Arc<MetadataTokens>);
///
/// impl Hosted for Running {
///     fn node(&self) -> &Node<()> {
///         &self.0
///     }
///     fn routes(&self, app: &App) -> Router {
///         guard(Router::new().route("/hello", get("hello")), app, |method, _| Terms::new(method, Some(TokenRole::Read)))
///     }
///     fn tokens(&self) -> TokenSource {
///         self.1.source()
///     }
///     fn change_tokens(&self, request: TokenRequest) -> BoxFuture<'_, Result<Result<(), AccessError>, ApiError>> {
///         Box::pin(self.1.change(request))
///     }
/// }
/// ```
pub struct MetadataTokens {
    node: Node<()>,
    /// The revision of the replicated metadata that was last decoded, and its tokens.
    decoded: Mutex<(u64, Tokens)>,
}

impl MetadataTokens {
    /// The tokens of the cluster of this node.
    pub fn new(node: Node<()>) -> Arc<Self> {
        Arc::new(Self { node, decoded: Mutex::default() })
    }

    /// The tokens as they are applied here. Once this value is dropped, they admit no client.
    pub fn source(self: &Arc<Self>) -> TokenSource {
        let this = Arc::downgrade(self);
        Arc::new(move || this.upgrade().map_or_else(deny_all, |this| this.current()))
    }

    /// Changes the newest tokens, by compare-and-set. So the token of the client is valid at the log index of the change.
    ///
    /// In a fleet, a revocation or a first token succeeds only once no node admits writes by the former tokens.
    pub async fn change(&self, request: TokenRequest) -> Result<Result<(), AccessError>, ApiError> {
        let begun = Instant::now();
        let result = self.commit(&request).await?;
        // A further token locks no client out, and a node asks the leader about a token that it does not know.
        let only_adds = matches!(request.change, TokenChange::Create(_)) && request.by.is_some();
        // These refusals tell a retry that its first attempt has succeeded, so they must wait too.
        let is_done = matches!(result, Ok(()) | Err(AccessError::NoSuchToken(_) | AccessError::Exists(_)));
        if only_adds || !is_done {
            return Ok(result);
        }
        match self.node.enforce_metadata(request.within.saturating_sub(begun.elapsed())).await {
            Ok(()) => Ok(result),
            Err(rest) if result.is_ok() => Err(ApiError::tokens_pending(rest)),
            Err(_) => {
                let error = "a node has not confirmed the last change of the tokens yet: try again";
                Err(ApiError::overloaded(RETRY_AFTER_MS, error))
            }
        }
    }

    async fn commit(&self, request: &TokenRequest) -> Result<Result<(), AccessError>, ApiError> {
        let node = self.node.with_timeout(request.within);
        for _ in 0..ATTEMPTS {
            node.read(|()| ()).await?;
            let metadata = node.metadata();
            let mut tokens = decode(&metadata.bytes).map_err(ApiError::failed)?;
            if let Err(error) = apply(&mut tokens, request) {
                return Ok(Err(error));
            }
            if tokens.iter().count() > TOKENS_MAX {
                let error = format!(
                    "there are {TOKENS_MAX} tokens, which is the limit: revoke those that are not in use"
                );
                return Err(ApiError::conflict("too_many_tokens", error));
            }
            let stored =
                node.set_metadata(metadata.revision, encode(&tokens).map_err(ApiError::failed)?).await;
            if let Err(ProposeError::TooLarge { size, max }) = stored {
                let error = format!("the tokens would take {size} bytes, the limit is {max}: revoke some");
                return Err(ApiError::conflict("too_many_tokens", error));
            }
            if stored? {
                return Ok(Ok(()));
            }
        }
        Err(ApiError::overloaded(RETRY_AFTER_MS, "other clients keep changing the tokens: try again"))
    }

    fn current(&self) -> Tokens {
        let metadata = self.node.metadata();
        let mut decoded = self.decoded.lock();
        if decoded.0 != metadata.revision {
            let tokens = decode(&metadata.bytes).unwrap_or_else(|error| {
                tracing::error!(%error, "all clients are refused");
                deny_all()
            });
            *decoded = (metadata.revision, tokens);
        }
        decoded.1.clone()
    }
}

fn apply(tokens: &mut Tokens, request: &TokenRequest) -> Result<(), AccessError> {
    let permitted = tokens.permit(request.by, TokenRole::Admin, "");
    match &request.change {
        TokenChange::Create(token) => permitted.and_then(|()| tokens.create(token.clone())),
        TokenChange::Revoke(id) => permitted.and_then(|()| tokens.revoke(*id)),
        TokenChange::AddAdmin(digest) => tokens.create(admin(*digest)),
    }
}

fn admin(digest: Digest) -> Token {
    Token { digest, role: TokenRole::Admin, prefix: String::new() }
}

/// Tokens that admit no client, in place of unknown ones. No tokens at all would admit every client.
fn deny_all() -> Tokens {
    let mut tokens = Tokens::default();
    // The first admin is always accepted, and no secret with this digest is known.
    let _ = tokens.create(admin(Digest([0; 32])));
    tokens
}

fn encode(tokens: &Tokens) -> io::Result<Vec<u8>> {
    let mut bytes =
        if tokens.iter().all(|token| token.prefix.is_empty()) { MARK } else { MARK_WITH_PREFIXES }.to_vec();
    tokens.write(&mut bytes).map(|()| bytes)
}

pub(crate) fn decode(metadata: &[u8]) -> io::Result<Tokens> {
    if metadata.is_empty() {
        return Ok(Tokens::default());
    }
    let tokens = metadata
        .strip_prefix(MARK)
        .or_else(|| metadata.strip_prefix(MARK_WITH_PREFIXES))
        .and_then(|mut bytes| Tokens::read(&mut bytes).ok());
    tokens.ok_or_else(|| {
        invalid("the replicated metadata holds no access tokens that this version reads: upgrade this node, and do not call set_metadata")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Never change these bytes: clusters have stored them.
    #[test]
    fn the_first_format_is_read_and_written() {
        let stored = [b"tokens\x01\x01\0\0\0", &[7; 32][..], b"\x02\0\0\0\0"].concat();
        let tokens = decode(&stored).unwrap();
        assert_eq!(tokens.iter().collect::<Vec<_>>(), [&admin(Digest([7; 32]))]);
        assert_eq!(encode(&tokens).unwrap(), stored);
        assert!((1..stored.len()).all(|cut| decode(&stored[..cut]).is_err()));
        assert!(MARK.len() + 4 + TOKENS_MAX * (stored.len() - MARK.len() - 4) <= 16 * 1024);
    }

    #[test]
    fn a_prefix_needs_the_second_format() {
        let stored = [b"tokens\x02\x01\0\0\0", &[7; 32][..], b"\x01\x08\0\0\0groups:7"].concat();
        assert_eq!(encode(&decode(&stored).unwrap()).unwrap(), stored);
    }
}
