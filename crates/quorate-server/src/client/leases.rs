//! Requests for transactions, deletions by prefix, keys that expire, and leases.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use serde::de::DeserializeOwned;

use super::{Call, CallKind, Client, ClientError, HttpResponse, decode};
use crate::access::TokenId;
use crate::api::{BATCH_HEADER, Done, Written};
use crate::machine::Expiry;
use crate::requests::{
    LeaseGranted, LeaseInfo, LeasePage, LeaseRequest, LeaseUsage, PrefixDeleted, PrefixRequest, Transacted,
    TransactionRequest,
};

impl Client {
    /// Applies all writes at one revision, if all comparisons hold.
    ///
    /// # Errors
    ///
    /// As [`put_expiring`](Self::put_expiring). [`ClientError::Refused`] has the code `mismatch` if a comparison does not hold.
    pub async fn transaction(&self, request: &TransactionRequest) -> Result<Transacted, ClientError> {
        self.post("/v1/transaction", request, CallKind::Write, None).await
    }

    /// Deletes the keys with a prefix at one revision, up to [a limit](crate::machine::PREFIX_KEYS_MAX). Repeat the call while the
    /// response says that there are more.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put). An empty prefix is refused.
    pub async fn delete_prefix(&self, prefix: &str) -> Result<PrefixDeleted, ClientError> {
        self.post("/v1/delete-prefix", &PrefixRequest { prefix: prefix.to_owned() }, CallKind::Write, None)
            .await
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
        self.json(&Call::new(Method::PUT, "/v1/kv", CallKind::Write).with_query(query).with_body(body), None)
            .await
    }

    /// Creates a lease that ends after `ttl`, unless it is renewed. Returns its id. [`keep_lease`](Self::keep_lease) also renews it.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub async fn grant_lease(&self, ttl: Duration) -> Result<u64, ClientError> {
        self.json(&grant_call(ttl)?, None).await.map(|granted: LeaseGranted| granted.id)
    }

    /// The same for a lease that this client will renew. If a proxy makes that impossible, it fails before a lock is taken.
    pub(super) async fn grant_renewable_lease(&self, ttl: Duration) -> Result<u64, ClientError> {
        // An error of `read` would leave the outcome unknown, and a waiter would ask for one lease after the other.
        let read = |server: &str, response: HttpResponse| {
            let check = check_sender(&response)
                .map_err(|cause| ClientError::Protocol { server: server.to_owned(), cause });
            decode(&response).map(|granted: LeaseGranted| (granted.id, check))
        };
        let (id, check) = self.send(&grant_call(ttl)?, read).await?;
        if check.is_err() {
            drop(self.revoke_lease(id).await);
        }
        check.map(|()| id)
    }

    /// Starts the time to live of a lease again. Returns `false` if the lease has ended.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub async fn renew_lease(&self, id: u64) -> Result<bool, ClientError> {
        let path = format!("/v1/leases/{id}/renew");
        let call = Call::new(Method::POST, &path, CallKind::Write);
        let read = |_: &str, response: HttpResponse| {
            check_sender(&response).and_then(|()| decode::<Done>(&response))
        };
        Ok(unless_ended(self.send(&call, read).await)?.is_some())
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
        self.json(&Call::new(Method::GET, "/v1/leases", CallKind::Read).with_query(query), None).await
    }

    /// Returns how many leases and keys that expire there are, and which tokens hold them. Needs an admin.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn lease_usage(&self) -> Result<LeaseUsage, ClientError> {
        self.json(&Call::new(Method::GET, "/v1/lease-usage", CallKind::Read), None).await
    }

    /// Sends a request without a body. Returns `None` if the lease has ended.
    async fn of_lease<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
    ) -> Result<Option<T>, ClientError> {
        let kind = if method == Method::GET { CallKind::Read } else { CallKind::Write };
        unless_ended(self.json(&Call::new(method, path, kind), None).await)
    }
}

fn grant_call(ttl: Duration) -> Result<Call<'static>, ClientError> {
    let request = LeaseRequest { ttl_ms: ttl.as_millis().try_into().unwrap_or(u64::MAX), prefix: None };
    Call::post("/v1/leases", &request, CallKind::Write)
}

fn unless_ended<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(ClientError::Refused(body)) if body.code == "no_lease" => Ok(None),
        other => other.map(Some),
    }
}

/// Checks that a response comes from a node.
///
/// Another program may have taken the address of a node, and respond with `{"ok":true}` to any request. If that counted as a renewal,
/// the holder would keep a lock that the cluster has given away. Every release with leases sends this header.
fn check_sender(response: &HttpResponse) -> Result<(), String> {
    let missing = || format!("it lacks the header {BATCH_HEADER}, which a proxy must pass on");
    response.header(BATCH_HEADER).map(drop).ok_or_else(missing)
}
