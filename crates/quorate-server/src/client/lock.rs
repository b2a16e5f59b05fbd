//! A lease that is renewed in the background, and a lock on top of it.

use std::time::Duration;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::{Client, ClientError, Consistency, RangeQuery};
use crate::api::{TransactionRequest, WatchEvent};
use crate::machine::{Expect, Expiry};

/// Pause after a request that failed although the client has repeated it.
const PAUSE: Duration = Duration::from_millis(100);

/// A lease that a task renews three times in its time to live. After a drop, the lease expires by itself.
#[derive(Debug)]
pub struct KeptLease {
    client: Client,
    id: u64,
    /// The time until which the lease lasts. The task drops the sender when the lease is lost.
    until: watch::Receiver<Instant>,
}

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

impl Client {
    /// Creates a lease, and renews it until the result is dropped. Choose a `ttl` of several times as long as an election takes.
    ///
    /// # Errors
    ///
    /// As [`grant_lease`](Self::grant_lease).
    pub async fn keep_lease(&self, ttl: Duration) -> Result<KeptLease, ClientError> {
        let sent = Instant::now();
        let id = self.grant_lease(ttl).await?;
        let (sender, until) = watch::channel(sent + trusted(ttl));
        let client = self.clone();
        TokioRuntime::spawn(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = renew(&client, id, ttl, sent, &sender) => {}
            }
        });
        Ok(KeptLease { client: self.clone(), id, until })
    }

    /// Creates a key with a [kept lease](Self::keep_lease), unless the key exists. `holder` is its value, for others to see.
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
        let lease = self.keep_lease(ttl).await?;
        let take = TransactionRequest::default().expect(key, &Expect::Absent);
        match self.transaction(&take.put_expiring(key, holder, Expiry::Lease(lease.id))).await {
            Ok(taken) => Ok(taken.revision.map(|revision| Lock { lease, key: key.to_owned(), revision })),
            Err(ClientError::Refused(body)) if body.code == "mismatch" => lease.revoke().await.map(|()| None),
            Err(error) => Err(error),
        }
    }

    /// As [`try_lock`](Self::try_lock), but waits until the key is free. Waiting clients get the lock in no particular order.
    ///
    /// # Errors
    ///
    /// As [`try_lock`](Self::try_lock). The timeout of the client limits each request, not the wait.
    pub async fn lock(&self, key: &str, holder: &[u8], ttl: Duration) -> Result<Lock, ClientError> {
        loop {
            self.wait_for_key(key, |revision| revision.is_none()).await?;
            if let Some(lock) = self.try_lock(key, holder, ttl).await? {
                return Ok(lock);
            }
        }
    }

    /// Waits until the revision of a key is as wanted. `None` if the key does not exist.
    async fn wait_for_key(
        &self,
        key: &str,
        is_wanted: impl Fn(Option<u64>) -> bool,
    ) -> Result<(), ClientError> {
        // A range also tells the revision of a state without the key.
        let only =
            RangeQuery { prefix: key.to_owned(), end: Some(format!("{key}\u{1}")), ..RangeQuery::default() };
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

impl KeptLease {
    /// The id, for [`Expiry::Lease`].
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Whether the cluster has refused a renewal, or has confirmed none in time. A lost lease stays lost.
    ///
    /// The time is over at nine tenths of the time to live, counted from when the last confirmed renewal was sent. So the holder
    /// knows before the cluster deletes its keys. A revocation by another client shows only at the next renewal.
    pub fn is_lost(&self) -> bool {
        self.until.has_changed().is_err() || *self.until.borrow() <= Instant::now()
    }

    /// Waits until the lease [is lost](Self::is_lost). Cancellation safe.
    pub async fn lost(&self) {
        let mut until = self.until.clone();
        while until.changed().await.is_ok() {}
    }

    /// Ends the lease, and deletes its keys.
    ///
    /// # Errors
    ///
    /// As [`Client::revoke_lease`]. The lease then expires by itself.
    pub async fn revoke(self) -> Result<(), ClientError> {
        drop(self.until);
        self.client.revoke_lease(self.id).await.map(drop)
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

/// The part of a time to live on which a holder relies. Cluster time may run a little faster than the clock of the client.
fn trusted(ttl: Duration) -> Duration {
    ttl - ttl / 10
}

/// Renews a lease that was requested at `sent`, until it is lost.
async fn renew(client: &Client, id: u64, ttl: Duration, mut sent: Instant, until: &watch::Sender<Instant>) {
    loop {
        let end = sent + trusted(ttl);
        let renewal = async {
            sleep_until(sent + ttl / 3).await;
            // A server that hangs must not take all of the time that is left. Later attempts get more, for a slow cluster.
            let mut timeout = ttl / 12;
            loop {
                let begun = Instant::now();
                timeout = timeout.saturating_mul(2);
                match client.with_timeout(timeout).renew_lease(id).await {
                    Ok(is_renewed) => return is_renewed.then_some(begun),
                    Err(ClientError::Refused(_)) => return None,
                    Err(_) => sleep(PAUSE.min(ttl / 20)).await,
                }
            }
        };
        match timeout_at(end, renewal).await {
            Ok(Some(begun)) if Instant::now() < end => sent = begun,
            _ => return,
        }
        until.send_replace(sent + trusted(ttl));
    }
}
