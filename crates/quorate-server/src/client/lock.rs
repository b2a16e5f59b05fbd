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
use crate::api::{KeyInfo, TransactionRequest, WatchEvent};
use crate::machine::{Expect, Expiry, KEY_BYTES_MAX};

/// Follows the key of a lock in the keys of its waiters.
const QUEUE_SUFFIX: &str = ".waiting/";

/// Maximum time for which a client that gives up tries to leave the queue. Its place expires in any case.
const LEAVE_MAX: Duration = Duration::from_secs(1);

/// Time for a watch to start. Without one, for example because the token has used its share, the key is read at this interval.
const WATCH_START_MAX: Duration = Duration::from_secs(1);

/// Interval at which a waiter checks whether another cluster has replaced the one in which it waits.
const CLUSTER_CHECK_INTERVAL: Duration = Duration::from_secs(10);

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
struct Revocation(Option<(Client, u64)>);

impl Client {
    /// Creates a key with a [kept lease](Self::keep_lease), unless the key exists. `holder` is its value, for others to see.
    ///
    /// The lock has most of its time left when it is returned. `None` also if the cluster is too slow for that. This call does not look
    /// at the queue of [waiters](Self::lock), so it can pass them just after a release.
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
        let client = self.bound_to_cluster().await?;
        let mut lease = client.grant(ttl).await?;
        let mut revocation = Revocation(Some((client.clone(), lease.id)));
        match client.take(&taking(key, holder, lease.id)).await? {
            Some(revision) if client.refresh(&mut lease).await? => {
                Ok(Some(revocation.keep_for(client.keep(lease), key, revision)))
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
    /// Any error until the first lease is granted, and refusals after that. The timeout of the client limits each request, not the wait.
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
        let mut revocation = Revocation(None);
        let locked = async {
            let mut client = self.bound_to_cluster().await?;
            let mut lease = client.grant(ttl).await?;
            loop {
                revocation.0 = Some((client.clone(), lease.id));
                let attempt = async {
                    match client.lock_with(key, holder, &mut lease).await {
                        Ok(Some(revision)) => Ok(Some(revision)),
                        Err(error) if !is_transient(&error) => Err(error),
                        // The lease has ended, or it is unknown whether it has the key. A new one begins at the end of the queue.
                        _ => persistently(|| client.revoke_lease(lease.id)).await.map(|_| None),
                    }
                };
                let revision = tokio::select! {
                    biased;
                    revision = attempt => revision?,
                    () = self.wait_for_other_cluster(&client) => None,
                };
                if let Some(revision) = revision {
                    return Ok(revocation.keep_for(client.keep(lease), key, revision));
                }
                (client, lease) = persistently(|| async {
                    let client = self.bound_to_cluster().await?;
                    client.grant(ttl).await.map(|lease| (client, lease))
                })
                .await?;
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

    /// Waits until the cluster of `bound` is away, and another one responds at its addresses, as after a restore.
    async fn wait_for_other_cluster(&self, bound: &Self) {
        loop {
            sleep(CLUSTER_CHECK_INTERVAL).await;
            if bound.status(false).await.is_err()
                && self.bound_to_cluster().await.is_ok_and(|now| !now.service.has_cluster_of(&bound.service))
            {
                return;
            }
        }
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
        let renewals = async { while self.renew_when_due(lease).await == Ok(true) {} };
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
        let mut range = RangeQuery { prefix: queue.to_owned(), start, end: None, limit: Some(1) };
        loop {
            let page = persistently(|| self.range(&range, Consistency::Linearizable)).await?;
            let waiter = page.entries.into_iter().map(|pair| pair.key).find(|key| is_waiter(queue, key));
            if waiter.is_some() || page.next.is_none() {
                return Ok(waiter);
            }
            (range.start, range.limit) = (page.next, None);
        }
    }

    /// The holder of a lock or, if it has none, its first waiter, unless that is called `own`.
    pub(crate) async fn lock_blocker(&self, key: &str, own: &str) -> Result<Option<KeyInfo>, ClientError> {
        let queue = format!("{key}{QUEUE_SUFFIX}");
        let page = self.range_with_expiry(&RangeQuery::only(key), Consistency::Linearizable).await?;
        let mut blocker = page.entries.into_iter().next();
        let mut range = RangeQuery { prefix: queue.clone(), ..RangeQuery::default() };
        if blocker.is_some() || queue.len() > KEY_BYTES_MAX {
            return Ok(blocker);
        }
        loop {
            let page = self.range_with_expiry(&range, Consistency::Linearizable).await?;
            blocker = page.entries.into_iter().rfind(|found| is_waiter(&queue, &found.pair.key)).or(blocker);
            range.start = page.next;
            if range.start.is_none() {
                return Ok(blocker.filter(|first| first.pair.value.text.as_deref() != Some(own)));
            }
        }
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
            let mut watch = self.with_timeout(WATCH_START_MAX).watch(key, Some(page.revision));
            loop {
                if is_wanted(current) {
                    return Ok(());
                }
                match watch.next().await {
                    Ok(WatchEvent::Put(pair)) if pair.key == key => current = Some(pair.revision),
                    Ok(WatchEvent::Delete { key: deleted, .. }) if deleted == key => current = None,
                    Ok(_) => {}
                    Err(ClientError::Refused(body)) if body.code == "dropped" => break,
                    Err(error @ ClientError::Refused(_)) => return Err(error),
                    Err(_) => break sleep(PAUSE).await,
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

impl Revocation {
    /// Keeps the lease instead.
    fn keep_for(&mut self, lease: KeptLease, key: &str, revision: u64) -> Lock {
        self.0 = None;
        Lock { lease, key: key.to_owned(), revision }
    }

    async fn run(&mut self) -> Result<(), ClientError> {
        let Some((client, id)) = self.0.take() else { return Ok(()) };
        client.revoke_lease(id).await.map(drop)
    }
}

impl Drop for Revocation {
    fn drop(&mut self) {
        if let Some((client, id)) = self.0.take().filter(|_| tokio::runtime::Handle::try_current().is_ok()) {
            TokioRuntime::spawn(async move { drop(client.revoke_lease(id).await) });
        }
    }
}

/// Whether a key is a place in a queue. Other keys with its prefix might never be deleted.
fn is_waiter(queue: &str, key: &str) -> bool {
    key.strip_prefix(queue)
        .is_some_and(|id| id.len() == 16 && id.starts_with('f') && u64::from_str_radix(id, 16).is_ok())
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
