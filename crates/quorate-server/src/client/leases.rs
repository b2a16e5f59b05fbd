//! Requests for transactions, deletions by prefix, keys that expire, and leases.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::{Attempt, Call, Client, ClientError, Kind, NoResponse, Response, decode};
use crate::access::TokenId;
use crate::api::{Done, ErrorBody, LEASE_HEADER, Written};
use crate::machine::Expiry;
use crate::requests::{
    LeaseGranted, LeaseInfo, LeasePage, LeaseRequest, LeaseUsage, PrefixDeleted, PrefixRequest, Transacted,
    TransactionRequest,
};

/// Number of requests in which a balancer must reach a node that is known to be behind it.
const BALANCED_MAX: usize = 8;

impl Client {
    /// Applies all writes at one revision, if all comparisons hold.
    ///
    /// # Errors
    ///
    /// As [`put_expiring`](Self::put_expiring). [`ClientError::Refused`] has the code `mismatch` if a comparison does not hold.
    pub async fn transaction(&self, request: &TransactionRequest) -> Result<Transacted, ClientError> {
        self.post("/v1/transaction", request, Kind::Write, None).await
    }

    /// Deletes the keys with a prefix at one revision, up to [a limit](crate::machine::PREFIX_KEYS_MAX). Repeat the call while the
    /// response says that there are more.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put). An empty prefix is refused.
    pub async fn delete_prefix(&self, prefix: &str) -> Result<PrefixDeleted, ClientError> {
        self.post("/v1/delete-prefix", &PrefixRequest { prefix: prefix.to_owned() }, Kind::Write, None).await
    }

    /// Sets a key that is deleted after a time, or when a lease ends.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put). [`ClientError::Refused`] has the code `no_lease` if the lease has ended.
    pub async fn put_expiring(
        &self,
        key: &str,
        value: Bytes,
        expiry: Expiry,
    ) -> Result<Written, ClientError> {
        let (name, number) = match expiry {
            Expiry::AfterMs(ms) => ("ttl_ms", ms.to_string()),
            Expiry::Lease(id) => ("lease", id.to_string()),
        };
        let (query, body) = (vec![("key", key), (name, &number)], Some((value, "application/octet-stream")));
        self.json(&Call { method: Method::PUT, path: "/v1/kv", query, body, kind: Kind::Write }, None).await
    }

    /// Creates a lease that ends after `ttl`, unless it is renewed. Returns its id. [`keep_lease`](Self::keep_lease) also renews it.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub async fn grant_lease(&self, ttl: Duration) -> Result<u64, ClientError> {
        let request = LeaseRequest { ttl_ms: ttl.as_millis().try_into().unwrap_or(u64::MAX), prefix: None };
        let LeaseGranted { id, .. } = self.post("/v1/leases", &request, Kind::Write, None).await?;
        Ok(id)
    }

    /// Starts the time to live of a lease again. Returns `false` if the lease has ended.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub async fn renew_lease(&self, id: u64) -> Result<bool, ClientError> {
        let path = format!("/v1/leases/{id}/renew");
        let call =
            Call { method: Method::POST, path: &path, query: Vec::new(), body: None, kind: Kind::Write };
        let read = |_: &str, response: Response| match response.header(LEASE_HEADER) {
            Some(_) => decode::<Done>(&response).map(drop),
            None => Err("it accepts any request, and so cannot have renewed the lease".to_owned()),
        };
        let deadline = self.service.deadline();
        let deliver = |attempt| self.deliver_renewal(&call, id, attempt, deadline);
        match self.service.send_with(&call, deliver, read).await {
            Ok(()) => Ok(true),
            Err(ClientError::Refused(body)) if body.code == "no_lease" => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Sends a renewal once. A successful response has [`LEASE_HEADER`] if it comes from a node.
    ///
    /// Release acaaaa0 responds with `{"ok":true}` alone, as any other program at that address may. A node also rejects a lease that is
    /// not a number, without a read. That check belongs to the attempt: if the server stops in between, the renewal goes on at another
    /// one with the same request id.
    ///
    /// Later releases put the header on that rejection too. The address is then a balancer, and the first response may be from an older
    /// node or from another program. So the renewal is repeated until it reaches the newer node.
    async fn deliver_renewal(
        &self,
        call: &Call<'_>,
        id: u64,
        attempt: Attempt,
        deadline: Instant,
    ) -> Result<Response, NoResponse> {
        let (request_id, server, within) =
            (attempt.id, attempt.server.clone(), attempt.deadline - Instant::now());
        // On a slow link, one attempt has no time for two round trips.
        let next =
            |id| Attempt { id, server: server.clone(), deadline: deadline.min(Instant::now() + within) };
        let response = self.service.deliver(call, attempt).await?;
        let is_conclusive =
            |response: &Response| !response.status.is_success() || response.header(LEASE_HEADER).is_some();
        if is_conclusive(&response) {
            return Ok(response);
        }
        let in_doubt = |cause| NoResponse { is_unseen: false, cause };
        let mut response = response.complete().await.map_err(in_doubt)?;
        let invalid = Call {
            method: Method::GET,
            path: "/v1/leases/none",
            query: Vec::new(),
            body: None,
            kind: Kind::Read,
        };
        let rejection =
            self.service.deliver(&invalid, next(None)).await.map_err(|failure| in_doubt(failure.cause))?;
        let rejection = rejection.complete().await.map_err(in_doubt)?;
        match decode::<ErrorBody>(&rejection) {
            Ok(_) if rejection.header(LEASE_HEADER).is_some() => {
                for _ in 0..BALANCED_MAX {
                    let again = self.service.deliver(call, next(request_id)).await;
                    let again = again.map_err(|failure| in_doubt(failure.cause))?;
                    if is_conclusive(&again) {
                        return Ok(again);
                    }
                }
                return Err(in_doubt("its balancer sends no renewal to a node that confirms it".to_owned()));
            }
            Ok(error) if error.code == "invalid" => _ = response.headers.insert(LEASE_HEADER, id.into()),
            // A proxy that no longer reaches the server.
            _ if rejection.status.is_server_error() => return Err(in_doubt(rejection.status.to_string())),
            _ => {}
        }
        Ok(response)
    }

    /// Ends a lease, and deletes its keys. Returns `false` if the lease had ended before.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub async fn revoke_lease(&self, id: u64) -> Result<bool, ClientError> {
        Ok(self.of_lease::<Done>(Method::DELETE, &format!("/v1/leases/{id}")).await?.is_some())
    }

    /// Returns a lease and its keys, unless it has ended.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn lease(&self, id: u64) -> Result<Option<LeaseInfo>, ClientError> {
        self.of_lease(Method::GET, &format!("/v1/leases/{id}")).await
    }

    /// Returns a page of the leases that this client may use, from an id on. With `token`, only those that this token has created, also
    /// if it was revoked.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn leases(&self, start: u64, token: Option<TokenId>) -> Result<LeasePage, ClientError> {
        let (start, token) = (start.to_string(), token.map(|token| token.to_string()));
        let query =
            [("start", &*start)].into_iter().chain(token.as_deref().map(|token| ("token", token))).collect();
        self.json(
            &Call { method: Method::GET, path: "/v1/leases", query, body: None, kind: Kind::Read },
            None,
        )
        .await
    }

    /// Returns how many leases and keys that expire there are, and which tokens hold them. Needs an admin.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn lease_usage(&self) -> Result<LeaseUsage, ClientError> {
        self.json(
            &Call {
                method: Method::GET,
                path: "/v1/lease-usage",
                query: Vec::new(),
                body: None,
                kind: Kind::Read,
            },
            None,
        )
        .await
    }

    /// Sends a request without a body. Returns `None` if the lease has ended.
    async fn of_lease<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
    ) -> Result<Option<T>, ClientError> {
        let kind = if method == Method::GET { Kind::Read } else { Kind::Write };
        match self.json(&Call { method, path, query: Vec::new(), body: None, kind }, None).await {
            Err(ClientError::Refused(body)) if body.code == "no_lease" => Ok(None),
            other => other.map(Some),
        }
    }
}
