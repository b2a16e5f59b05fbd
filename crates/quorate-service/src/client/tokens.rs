//! Access tokens: to create, list and revoke them.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::{CallKind, Client, ClientError};
use crate::access::{TokenId, TokenRole};
use crate::api::{Done, NewToken, RevokeRequest, TokenInfo, TokenList};
use crate::secret::Secret;

/// Maximum wait for a change of the tokens that a server may demand, in milliseconds.
const PENDING_MAX_MS: u64 = 13_000;

impl<S> Client<S> {
    /// Returns a client that sends this access token with each request.
    ///
    /// Without [TLS](Self::with_tls), it connects only to servers on this machine, because others could read the token on
    /// the way.
    pub fn with_token(&self, secret: &Secret) -> Self {
        Self { http: self.http.with_token(secret), ..self.clone() }
    }

    /// Creates an access token. Keep the returned secret: the cluster knows only its digest.
    ///
    /// `prefix` is empty, except to limit a token to a part of the state, if the application supports that.
    /// The first token of a cluster must have the role [`TokenRole::Admin`]. From then on, each request needs a token.
    ///
    /// # Errors
    ///
    /// As [`admin`](Self::admin). After [`ClientError::OutcomeUnknown`], the token may exist, but its secret is lost: revoke it.
    pub async fn create_token(&self, role: TokenRole, prefix: &str) -> Result<Secret, ClientError> {
        let secret = Secret::random();
        self.add_token(&secret, role, prefix).await?;
        Ok(secret)
    }

    /// As [`create_token`](Self::create_token), with a [random](Secret::random) secret that was stored before. So it is not
    /// lost if the outcome is unknown.
    ///
    /// # Errors
    ///
    /// As [`admin`](Self::admin).
    pub async fn add_token(&self, secret: &Secret, role: TokenRole, prefix: &str) -> Result<(), ClientError> {
        let request = NewToken { digest: secret.digest().to_string(), role, prefix: prefix.to_owned() };
        until_enforced(self.post("/v1/admin/create-token", &request, CallKind::Write).await).await
    }

    /// Revokes an access token.
    ///
    /// While a node of a fleet is unreachable, this takes about 12 seconds, even with a shorter timeout. So does the first token.
    ///
    /// # Errors
    ///
    /// As [`admin`](Self::admin).
    pub async fn revoke_token(&self, id: TokenId) -> Result<(), ClientError> {
        let request = RevokeRequest { id: id.to_string() };
        until_enforced(self.post("/v1/admin/revoke-token", &request, CallKind::Write).await).await
    }

    /// Returns all access tokens, without their secrets.
    ///
    /// # Errors
    ///
    /// As [`status`](Self::status).
    pub async fn tokens(&self) -> Result<Vec<TokenInfo>, ClientError> {
        let TokenList { tokens } = self.post("/v1/admin/list-tokens", &json!({}), CallKind::Read).await?;
        Ok(tokens)
    }
}

/// Waits until a committed change holds on all nodes, if the server had too little time for that.
async fn until_enforced(result: Result<Done, ClientError>) -> Result<(), ClientError> {
    if let Err(ClientError::Refused(body)) = &result
        && body.code == "tokens_pending"
        && let Some(rest_ms @ ..=PENDING_MAX_MS) = body.retry_after_ms
    {
        sleep(Duration::from_millis(rest_ms)).await;
        return Ok(());
    }
    result.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ApiError;

    #[tokio::test(start_paused = true)]
    async fn a_pending_change_succeeds_after_its_wait() {
        let (begun, rest) = (tokio::time::Instant::now(), Duration::from_secs(12));
        let refused = |error: ApiError| Err(ClientError::Refused(error.body().into()));
        assert!(until_enforced(refused(ApiError::overloaded(1, "busy"))).await.is_err());
        assert_eq!(until_enforced(refused(ApiError::tokens_pending(rest))).await, Ok(()));
        assert!(begun.elapsed() >= rest);
    }
}
