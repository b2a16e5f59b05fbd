//! A lease that is renewed in the background.

use std::time::Duration;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_host::Host;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::refusal;
use super::{Client, ClientError};

/// Pause after a request that failed although the client has repeated it.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// Number of renewals in a time to live.
const RENEWALS: u32 = 5;

/// Maximum number of renewals before a lease is returned. Each follows one that took too long.
const FIRST_RENEWALS_MAX: usize = 3;

/// Interval at which a wait for a [`Moment`] checks whether the machine was suspended.
const SUSPEND_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A lease that a task renews five times in its time to live. After a drop, the lease expires by itself.
#[derive(Debug)]
pub struct KeptLease {
    pub(super) client: Client,
    id: u64,
    /// The time until which the lease lasts. The task drops the sender when the lease is lost.
    until: watch::Receiver<Moment>,
}

/// A lease that was granted.
#[derive(Debug)]
pub(super) struct GrantedLease {
    pub(super) id: u64,
    ttl: Duration,
    /// When the grant or the last confirmed renewal was first sent. The cluster counts from a later moment.
    sent: Moment,
}

/// A point in time that also comes closer while this machine is suspended, as the end of a lease does.
#[derive(Debug, Clone)]
pub(crate) struct Moment {
    host: Host,
    instant: Instant,
    boot_time: Duration,
}

const SEVERAL_WRITES: &str =
    "a lock or a kept lease takes several writes, and a key stands for one; call this without `with_key`";

impl Client {
    /// Creates a lease, and renews it until the result is dropped. Choose a `ttl` of several times as long as an election takes.
    ///
    /// # Errors
    ///
    /// As [`grant_lease`](Self::grant_lease).
    pub async fn keep_lease(&self, ttl: Duration) -> Result<KeptLease, ClientError> {
        let client = self.bound_to_cluster().await?;
        let mut lease = client.grant(ttl).await?;
        client.refresh(&mut lease).await?;
        Ok(client.keep(lease))
    }

    pub(super) async fn grant(&self, ttl: Duration) -> Result<GrantedLease, ClientError> {
        if self.service.has_key() {
            return Err(refusal("invalid", SEVERAL_WRITES.to_owned()));
        }
        let sent = Moment::now();
        Ok(GrantedLease { id: self.grant_renewable_lease(ttl).await?, ttl, sent })
    }

    /// Renews a lease if slow requests have used much of its time. Returns whether it has enough left then.
    pub(super) async fn refresh(&self, lease: &mut GrantedLease) -> Result<bool, ClientError> {
        let is_fresh = |lease: &GrantedLease| !lease.sent.plus(lease.ttl / 3).has_passed();
        for _ in 0..FIRST_RENEWALS_MAX {
            let begun = Moment::now();
            if is_fresh(lease) || !self.for_renewal(lease).renew_lease(lease.id).await? {
                break;
            }
            lease.sent = begun;
        }
        Ok(is_fresh(lease))
    }

    /// Renews a lease in a task.
    pub(super) fn keep(&self, mut lease: GrantedLease) -> KeptLease {
        let ((sender, until), id, client) = (watch::channel(lease.trusted_until()), lease.id, self.clone());
        TokioRuntime::spawn(async move {
            let renewals = async {
                loop {
                    let end = lease.trusted_until();
                    let renewal = async {
                        loop {
                            match client.renew_when_due(&mut lease).await {
                                Ok(is_renewed) => return is_renewed,
                                // A refusal, such as of a revoked token, does not end the lease. Its holder has the rest of the time to stop.
                                Err(_) => sleep(lease.ttl / RENEWALS).await,
                            }
                        }
                    };
                    tokio::select! {
                        biased;
                        () = end.wait() => return,
                        is_renewed = renewal => if !is_renewed || end.has_passed() { return },
                    }
                    sender.send_replace(lease.trusted_until());
                }
            };
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = renewals => {}
            }
        });
        KeptLease { client: self.clone(), id, until }
    }

    /// Waits until a renewal is due, and repeats it until the cluster responds. Returns `false` if the lease has ended.
    pub(super) async fn renew_when_due(&self, lease: &mut GrantedLease) -> Result<bool, ClientError> {
        lease.sent.plus(lease.ttl / RENEWALS).wait().await;
        self.refresh_members();
        // One request for all of the time: each attempt has the same id, and so keeps the place of the first one in the log.
        let client = self.for_renewal(lease).with_timeout(lease.ttl).with_unreachable_max(Duration::MAX);
        loop {
            let begun = Moment::now();
            match client.renew_lease(lease.id).await {
                Ok(true) => {
                    lease.sent = begun;
                    return Ok(true);
                }
                ended @ (Ok(false) | Err(ClientError::Refused(_))) => return ended,
                Err(_) => sleep(PAUSE.min(lease.ttl / 20)).await,
            }
        }
    }

    /// A server that hangs must not take all of the time that is left.
    fn for_renewal(&self, lease: &GrantedLease) -> Self {
        Self::over(self.service.with_attempt_max(lease.ttl / 6))
    }
}

impl GrantedLease {
    /// The cluster's time may run 9.3 % fast, and the clock of this machine 8.3 % slow. The rest allows for the reading of clocks.
    fn trusted_until(&self) -> Moment {
        self.sent.plus(self.ttl - self.ttl / 5)
    }
}

impl Moment {
    /// The moment on Tokio's clock, unless the machine is suspended before it. The present if the moment has passed.
    pub(crate) fn instant(&self) -> Instant {
        Instant::now() + self.remaining()
    }

    pub(crate) fn now() -> Self {
        let host = Host::default();
        Self { instant: Instant::now(), boot_time: host.boot_time(), host }
    }

    pub(crate) fn plus(&self, time: Duration) -> Self {
        Self { host: self.host.clone(), instant: self.instant + time, boot_time: self.boot_time + time }
    }

    pub(crate) fn remaining(&self) -> Duration {
        let awake = self.instant.saturating_duration_since(Instant::now());
        awake.min(self.boot_time.saturating_sub(self.host.boot_time()))
    }

    fn has_passed(&self) -> bool {
        self.remaining().is_zero()
    }

    pub(crate) async fn wait(&self) {
        while !self.has_passed() {
            sleep(self.remaining().min(SUSPEND_CHECK_INTERVAL)).await;
        }
    }
}

impl KeptLease {
    /// The id, for [`Expiry::Lease`](crate::machine::Expiry::Lease).
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Whether the lease has ended, or the cluster has confirmed no renewal in time. A lost lease stays lost.
    ///
    /// The time is over at four fifths of the time to live, counted from when the last confirmed renewal was sent. So the holder
    /// knows before the cluster deletes its keys, also while clocks are slewed. A revocation by another client shows only at the next
    /// renewal. The time in which this machine is suspended counts, on Linux and macOS.
    pub fn is_lost(&self) -> bool {
        self.until.has_changed().is_err() || self.until.borrow().has_passed()
    }

    /// Waits until the lease [is lost](Self::is_lost). Cancellation safe.
    pub async fn lost(&self) {
        let mut until = self.until.clone();
        while until.changed().await.is_ok() {}
    }

    /// The time at which the lease is lost unless it is renewed.
    pub(crate) fn deadline(&self) -> watch::Receiver<Moment> {
        self.until.clone()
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
