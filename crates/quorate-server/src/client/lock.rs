//! A lock: a key with a lease.
//!
//! Only the key decides who holds the lock. Waiters also form a queue of keys, in which each watches the one before it. So a release wakes
//! one waiter, and not all. The name of such a key has the complement of its lease's id, because ranges can be read only forwards.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use tokio::time::sleep;

use super::kept_lease::{GrantedLease, KeptLease, PAUSE};
use super::{Client, ClientError, Consistency, RangeQuery};
use crate::api::{TransactionRequest, WatchEvent};
use crate::machine::{Expect, Expiry, KEY_BYTES_MAX};

/// Follows the key of a lock in the keys of its waiters.
const QUEUE_SUFFIX: &str = ".waiting/";

/// Maximum time for which a client that gives up tries to leave the queue. Its place expires in any case.
const LEAVE_MAX: Duration = Duration::from_secs(1);

/// A key that belongs to this client until it is released, or its lease is lost. After a drop, it expires by itself.
///
/// A process can be paused at any time, also just after it has checked its lock. So pass the [`revision`](Self::revision) with each
/// write that the lock protects: as a comparison of a transaction, or to a service that rejects smaller ones than it has seen.
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn run(client: quorate_server::client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// # async fn work(_: u64) {}
/// let lock = client.lock("locks/report", b"host-1", Duration::from_secs(10)).await?;
/// tokio::select! {
///     () = work(lock.revision()) => lock.release().await?,
///     () = lock.lost() => return Err("the lock is lost".into()),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Lock {
    lease: KeptLease,
    key: String,
    revision: u64,
}

/// Revokes a lease when it is dropped. Otherwise a waiter that is cancelled would hold up the queue for its time to live.
struct Revocation<'a>(&'a Client, Option<u64>);

impl Client {
    /// Creates a key with a [kept lease](Self::keep_lease), unless the key exists. `holder` is its value, for others to see.
    ///
    /// The lock has most of its time left when it is returned. `None` also if the cluster is too slow for that.
    ///
    /// # Errors
    ///
    /// As [`transaction`](Self::transaction). If the key was created nevertheless, it expires after `ttl`.
    pub async fn try_lock(
        &self,
        key: &str,
        holder: &[u8],
        ttl: Duration,
    ) -> Result<Option<Lock>, ClientError> {
        let mut lease = self.grant(ttl).await?;
        let mut revocation = Revocation(self, Some(lease.id));
        match self.take(&taking(key, holder, lease.id)).await? {
            Some(revision) if self.refresh(&mut lease).await? => {
                Ok(Some(revocation.keep_for(lease, key, revision)))
            }
            _ => revocation.run().await.map(|()| None),
        }
    }

    /// As [`try_lock`](Self::try_lock), but waits until the key is free, also while the cluster is away. Waiting clients get the lock in
    /// the order of their arrival. Each has a key that begins with `KEY.waiting/` until then. One that dies holds up the others for
    /// up to its `ttl`.
    ///
    /// # Errors
    ///
    /// Any error of the first request, and refusals of later ones. The timeout of the client limits each request, not the wait.
    pub async fn lock(&self, key: &str, holder: &[u8], ttl: Duration) -> Result<Lock, ClientError> {
        loop {
            if let Some(lock) = self.lock_until(key, holder, ttl, std::future::pending()).await? {
                return Ok(lock);
            }
        }
    }

    /// As [`lock`](Self::lock), but leaves the queue and returns `None` when `end` is complete, such as `tokio::time::sleep(wait)`.
    ///
    /// # Errors
    ///
    /// As [`lock`](Self::lock).
    pub async fn lock_until(
        &self,
        key: &str,
        holder: &[u8],
        ttl: Duration,
        end: impl Future<Output = ()>,
    ) -> Result<Option<Lock>, ClientError> {
        let mut revocation = Revocation(self, None);
        let locked = async {
            let mut lease = self.grant(ttl).await?;
            loop {
                revocation.1 = Some(lease.id);
                match self.lock_with(key, holder, &mut lease).await {
                    Ok(Some(revision)) => return Ok(revocation.keep_for(lease, key, revision)),
                    Err(error) if !is_transient(&error) => return Err(error),
                    // The lease has ended, or it is unknown whether it has the key. A new one begins at the end of the queue.
                    _ => persistently(|| self.revoke_lease(lease.id)).await?,
                };
                lease = persistently(|| self.grant(ttl)).await?;
            }
        };
        let result = tokio::select! {
            biased;
            locked = locked => locked.map(Some),
            () = pin!(end) => Ok(None),
        };
        drop(tokio::time::timeout(LEAVE_MAX, revocation.run()).await);
        result
    }

    /// Renews a lease until it has the key, and returns the revision. `None` if the lease has ended, or has too little time left.
    async fn lock_with(
        &self,
        key: &str,
        holder: &[u8],
        lease: &mut GrantedLease,
    ) -> Result<Option<u64>, ClientError> {
        let id = lease.id;
        // A waiter relies on nothing. So it keeps its place for as long as the cluster does, however late a renewal is confirmed.
        let renewals = async { while self.renew_when_due(lease).await {} };
        let revision = tokio::select! {
            biased;
            taken = self.take_in_turn(key, holder, id) => taken?,
            () = renewals => return Ok(None),
        };
        Ok(self.refresh(lease).await?.then_some(revision))
    }

    async fn take_in_turn(&self, key: &str, holder: &[u8], lease: u64) -> Result<u64, ClientError> {
        let (mut take, queue) = (taking(key, holder, lease), format!("{key}{QUEUE_SUFFIX}"));
        let own = format!("{queue}{:016x}", !lease);
        // The waiters for a key of nearly the maximum length have no order.
        if own.len() <= KEY_BYTES_MAX {
            if self.next_waiter(&queue, None).await?.is_none()
                && let Some(revision) = self.take(&take).await?
            {
                return Ok(revision);
            }
            persistently(|| self.put_expiring(&own, Bytes::copy_from_slice(holder), Expiry::Lease(lease)))
                .await?;
            take = take.delete(&own);
            while let Some(earlier) = self.next_waiter(&queue, Some(format!("{own}\u{1}"))).await? {
                persistently(|| self.wait_for_key(&earlier, |revision| revision.is_none())).await?;
            }
        }
        loop {
            persistently(|| self.wait_for_key(key, |revision| revision.is_none())).await?;
            if let Some(revision) = self.take(&take).await? {
                return Ok(revision);
            }
        }
    }

    /// The key of the latest waiter from `start` on.
    async fn next_waiter(&self, queue: &str, start: Option<String>) -> Result<Option<String>, ClientError> {
        let range = RangeQuery { prefix: queue.to_owned(), start, end: None, limit: Some(1) };
        let page = persistently(|| self.range(&range, Consistency::Linearizable)).await?;
        Ok(page.entries.into_iter().next().map(|pair| pair.key))
    }

    /// Returns the revision, or `None` if the key exists.
    async fn take(&self, request: &TransactionRequest) -> Result<Option<u64>, ClientError> {
        match self.transaction(request).await {
            Err(ClientError::Refused(body)) if body.code == "mismatch" => Ok(None),
            taken => Ok(taken?.revision),
        }
    }

    /// Waits until the revision of a key is as wanted. `None` if the key does not exist.
    async fn wait_for_key(
        &self,
        key: &str,
        is_wanted: impl Fn(Option<u64>) -> bool,
    ) -> Result<(), ClientError> {
        // A range also tells the revision of a state without the key.
        let only = RangeQuery::only(key);
        loop {
            let page = self.range(&only, Consistency::Linearizable).await?;
            let mut current = page.entries.first().map(|pair| pair.revision);
            let mut watch = self.watch(key, Some(page.revision));
            loop {
                if is_wanted(current) {
                    return Ok(());
                }
                match watch.next().await {
                    Ok(WatchEvent::Put(pair)) if pair.key == key => current = Some(pair.revision),
                    Ok(WatchEvent::Delete { key: deleted, .. }) if deleted == key => current = None,
                    Ok(_) => {}
                    Err(ClientError::Refused(body)) if body.code == "dropped" => break,
                    Err(error) => return Err(error),
                }
            }
        }
    }
}

impl Lock {
    /// The revision of the key, which is the fencing token: each later holder has a greater one.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The lease of the key. Further keys can end with it.
    pub fn lease(&self) -> &KeptLease {
        &self.lease
    }

    /// Waits until the lease [is lost](KeptLease::is_lost), or another client writes or deletes the key. Cancellation safe.
    pub async fn lost(&self) {
        let is_replaced = |revision| revision != Some(self.revision);
        let replaced = async {
            while self.lease.client.wait_for_key(&self.key, is_replaced).await.is_err() {
                sleep(PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            () = self.lease.lost() => {}
            () = replaced => {}
        }
    }

    /// Deletes the key, unless it belongs to another client by now.
    ///
    /// # Errors
    ///
    /// As [`KeptLease::revoke`].
    pub async fn release(self) -> Result<(), ClientError> {
        self.lease.revoke().await
    }
}

impl Revocation<'_> {
    /// Keeps the lease instead.
    fn keep_for(&mut self, lease: GrantedLease, key: &str, revision: u64) -> Lock {
        self.1 = None;
        Lock { lease: self.0.keep(lease), key: key.to_owned(), revision }
    }

    async fn run(&mut self) -> Result<(), ClientError> {
        let Some(id) = self.1.take() else { return Ok(()) };
        self.0.revoke_lease(id).await.map(drop)
    }
}

impl Drop for Revocation<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.1.filter(|_| tokio::runtime::Handle::try_current().is_ok()) {
            let client = self.0.clone();
            TokioRuntime::spawn(async move { drop(client.revoke_lease(id).await) });
        }
    }
}

fn taking(key: &str, holder: &[u8], lease: u64) -> TransactionRequest {
    TransactionRequest::default().expect(key, &Expect::Absent).put_expiring(key, holder, Expiry::Lease(lease))
}

/// Whether a waiter goes on after this error.
fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(body) => body.code == "no_lease",
        ClientError::Protocol { .. } => false,
        _ => true,
    }
}

/// Repeats a request that may be applied twice, until the cluster responds.
async fn persistently<T, F: Future<Output = Result<T, ClientError>>>(
    request: impl Fn() -> F,
) -> Result<T, ClientError> {
    loop {
        match request().await {
            result @ (Ok(_) | Err(ClientError::Refused(_) | ClientError::Protocol { .. })) => return result,
            Err(_) => sleep(PAUSE).await,
        }
    }
}
