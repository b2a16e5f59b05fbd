//! The access tokens of an application whose state knows nothing of them. They are in the replicated metadata of its nodes.

use std::io;
use std::sync::Arc;

use quorate::rt::nonpoison::Mutex;
use quorate_node::{Node, ProposeError, ReplicatedMetadata};
use tokio::time::{Instant, timeout};

use crate::access::{AccessError, Digest, TOKENS_MAX, Token, TokenRole, Tokens, invalid};
use crate::application::{TokenChange, TokenRequest, TokenSource};
use crate::http::RETRY_AFTER_MS;
use crate::http::error::ApiError;

/// The first bytes of the replicated metadata, with the version of its format.
const MARK: &[u8] = b"tokens\x01";

/// The same while a token has a prefix. A release without prefixes would ignore that, and let the token do everything. It admits no client instead.
const MARK_WITH_PREFIXES: &[u8] = b"tokens\x02";

/// The same for tokens that exceed [`ReplicatedMetadata::BYTES_MAX`], in a fleet with cluster version 6. Their number is left out, so that a
/// change alters only one place, and its log entry stays small.
const MARK_WITHOUT_COUNT: &[u8] = b"tokens\x03";

/// Maximum number of tokens that fit into [`ReplicatedMetadata::BYTES_MAX`].
const SINGLE_GROUP_TOKENS_MAX: usize = 400;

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
    /// Lets the changes of this node take turns. Of concurrent ones, all but one would have to be repeated.
    changing: tokio::sync::Mutex<()>,
}

impl MetadataTokens {
    /// The tokens of the cluster of this node.
    pub fn new(node: Node<()>) -> Arc<Self> {
        Arc::new(Self { node, decoded: Mutex::default(), changing: Default::default() })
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
        let busy =
            || ApiError::overloaded(RETRY_AFTER_MS, "other clients keep changing the tokens: try again");
        let begun = Instant::now();
        let _turn = timeout(request.within, self.changing.lock()).await.map_err(|_| busy())?;

        let node = self.node.with_timeout(request.within.saturating_sub(begun.elapsed()));
        for _ in 0..ATTEMPTS {
            node.read(|()| ()).await?;
            let metadata = node.metadata();
            let mut tokens = decode(&metadata.bytes).map_err(ApiError::failed)?;
            if let Err(error) = apply(&mut tokens, request) {
                return Ok(Err(error));
            }
            let max = tokens_max(&node);
            if tokens.len() > max {
                let error =
                    format!("there are {max} tokens, which is the limit: revoke those that are not in use");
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
        Err(busy())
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

/// Maximum number of tokens in the replicated metadata of a node.
pub(crate) fn tokens_max(node: &Node<()>) -> usize {
    if node.metadata_bytes_max() > ReplicatedMetadata::BYTES_MAX {
        TOKENS_MAX
    } else {
        SINGLE_GROUP_TOKENS_MAX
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
    tokens.write(&mut bytes)?;
    if bytes.len() > ReplicatedMetadata::BYTES_MAX {
        bytes.splice(..MARK.len() + size_of::<u32>(), MARK_WITHOUT_COUNT.iter().copied());
    }
    Ok(bytes)
}

pub(crate) fn decode(metadata: &[u8]) -> io::Result<Tokens> {
    if metadata.is_empty() {
        return Ok(Tokens::default());
    }
    let tokens = match metadata.split_at_checked(MARK.len()) {
        Some((MARK | MARK_WITH_PREFIXES, mut counted)) => Tokens::read(&mut counted).ok(),
        Some((MARK_WITHOUT_COUNT, listed)) => {
            Tokens::read_all(listed).ok().filter(|tokens| !tokens.is_empty())
        }
        _ => None,
    };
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
        assert!(MARK.len() + 4 + SINGLE_GROUP_TOKENS_MAX * (stored.len() - MARK.len() - 4) <= 16 * 1024);
    }

    #[test]
    fn the_most_tokens_of_a_fleet_fit_in_the_third_format() {
        let mut tokens = Tokens::default();
        tokens.create(admin(Digest([0xff; 32]))).unwrap();
        for number in 1..TOKENS_MAX as u64 {
            let mut digest = Digest([0; 32]);
            digest.0[..8].copy_from_slice(&number.to_be_bytes());
            let prefix = format!("groups:{}", u64::MAX - number);
            tokens.create(Token { digest, role: TokenRole::Write, prefix }).unwrap();
        }

        let stored = encode(&tokens).unwrap();
        let first =
            [&b"tokens\x03\0\0\0\0\0\0\0\x01"[..], &[0; 24], b"\x01\x1b\0\0\0groups:18446744073709551614"];
        assert!(stored.starts_with(&first.concat()) && stored.len() <= ReplicatedMetadata::FLEET_BYTES_MAX);
        assert_eq!(decode(&stored).unwrap(), tokens);
        assert!(decode(&stored[..stored.len() - 1]).is_err() && decode(MARK_WITHOUT_COUNT).is_err());
    }

    #[test]
    fn a_prefix_needs_the_second_format() {
        let stored = [b"tokens\x02\x01\0\0\0", &[7; 32][..], b"\x01\x08\0\0\0groups:7"].concat();
        assert_eq!(encode(&decode(&stored).unwrap()).unwrap(), stored);
    }
}
