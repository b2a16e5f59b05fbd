//! Leases, and the keys that expire. They are in memory, also if the values are on disk.
//!
//! Only commands and wakes change them, at the cluster time of their log entry. An overdue key exists until a wake deletes it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use imbl::{OrdMap, OrdSet};
use quorate_node::Time;

use crate::machine::KEY_BYTES_MAX;
use crate::tokens::TokenId;
use crate::transaction::{Expiry, Rejection};

/// Maximum number of leases and keys that expire, together.
pub const EXPIRING_MAX: usize = 250_000;

/// Maximum size of these keys, and of the prefixes of the leases, in bytes.
pub const EXPIRING_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Maximum number of keys of one lease. They are deleted in one step.
pub const LEASE_KEYS_MAX: usize = 1000;

/// Maximum size of the keys of one lease, without their values, in bytes.
pub const LEASE_BYTES_MAX: usize = 1024 * 1024;

/// The memory of a lease or an expiring key beside its text, in bytes.
const EXPIRY_OVERHEAD_BYTES: usize = 200;

/// A token may hold so many times as much of these limits as is still free: three quarters, if there is no other one.
pub(crate) const SHARE_TIMES: usize = 3;

/// A duration of cluster time lasts at least this percentage of its length, less [`EARLY_MS`]; see [`Time`].
const LASTING_PERCENT: u128 = 99;
const EARLY_MS: u128 = 100;

/// The time of a command, from which its times to live count.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaseClock {
    pub(crate) now: Time,
    /// False for the commands of 0.1.5, which must keep their effect in a replay.
    pub(crate) has_margin: bool,
}

/// All leases and keys that expire. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Leases {
    leases: OrdMap<u64, Lease>,
    /// The end and the id of each lease.
    due: OrdSet<(Time, u64)>,
    keys: OrdMap<Arc<str>, ExpiringKey>,
    /// The same pairs: first the keys with a time, by that time, then the keys of each lease.
    by_end: OrdSet<(KeyLifetime, Arc<str>)>,
    total: ExpiringUsage,
    /// What each token holds, also after it was revoked.
    shares: OrdMap<TokenId, ExpiringUsage>,
}

/// What counts for [`EXPIRING_MAX`] and [`EXPIRING_BYTES_MAX`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ExpiringUsage {
    pub(crate) count: usize,
    pub(crate) bytes: usize,
}

/// The total usage of a state, for metrics, which must not keep the node alive. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct UsageGauge(Arc<[AtomicUsize; 3]>);

/// A lease. Its id is the log index of its grant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Lease {
    pub(crate) ttl_ms: u64,
    pub(crate) end: Time,
    /// All its keys have this prefix, and a token must cover it. So no token sees or deletes other keys through a lease.
    pub(crate) prefix: Arc<str>,
    /// The token for whose share it counts.
    pub(crate) owner: Option<TokenId>,
    /// Its keys.
    pub(crate) keys: ExpiringUsage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ExpiringKey {
    pub(crate) end: KeyLifetime,
    pub(crate) owner: Option<TokenId>,
}

/// When a key is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyLifetime {
    At(Time),
    Lease(u64),
}

impl LeaseClock {
    fn end_after(self, ttl_ms: u64) -> Time {
        let with_margin = ((u128::from(ttl_ms) + EARLY_MS) * 100).div_ceil(LASTING_PERCENT);
        let ms = if self.has_margin { with_margin.try_into().unwrap_or(u64::MAX) } else { ttl_ms };
        self.now + Duration::from_millis(ms)
    }
}

/// The real time that passes at least until the cluster time is `end`, in milliseconds.
#[cfg(feature = "http")]
pub(crate) fn remaining_ms(now: Option<Time>, end: Time) -> u64 {
    let cluster_ms = end.as_millis().saturating_sub(now.unwrap_or_default().as_millis());
    (u128::from(cluster_ms) * LASTING_PERCENT / 100).saturating_sub(EARLY_MS) as u64
}

impl Leases {
    pub(crate) fn is_empty(&self) -> bool {
        self.leases.is_empty() && self.keys.is_empty()
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Lease> {
        self.leases.get(&id)
    }

    /// Whether a key has a time to live or a lease.
    pub(crate) fn expires(&self, key: &str) -> bool {
        self.keys.contains_key(key)
    }

    /// When a key ends, and its lease. `None` if it is permanent.
    #[cfg(feature = "http")]
    pub(crate) fn end_of(&self, key: &str) -> Option<(Time, Option<u64>)> {
        match self.keys.get(key)?.end {
            KeyLifetime::At(end) => Some((end, None)),
            KeyLifetime::Lease(id) => Some((self.get(id)?.end, Some(id))),
        }
    }

    /// The first key with a prefix, from `start` on, that expires and counts for the share of a token.
    #[cfg(feature = "http")]
    pub(crate) fn first_key_of_token(&self, token: TokenId, prefix: &str, start: &str) -> Option<&Arc<str>> {
        let mut keys = self.keys.range(Arc::from(start)..).take_while(|(key, _)| key.starts_with(prefix));
        keys.find(|(_, expiring)| expiring.owner == Some(token)).map(|(key, _)| key)
    }

    /// All leases, and all keys that expire.
    pub(crate) fn parts(&self) -> (&OrdMap<u64, Lease>, &OrdMap<Arc<str>, ExpiringKey>) {
        (&self.leases, &self.keys)
    }

    /// What all hold, and what each token holds.
    pub(crate) fn usage(&self) -> (ExpiringUsage, &OrdMap<TokenId, ExpiringUsage>) {
        (self.total, &self.shares)
    }

    /// The keys of a lease, in order.
    pub(crate) fn keys_of(&self, id: u64) -> Vec<Arc<str>> {
        let from = self.by_end.range((KeyLifetime::Lease(id), Arc::from(""))..);
        from.take_while(|(end, _)| *end == KeyLifetime::Lease(id)).map(|(_, key)| key.clone()).collect()
    }

    /// The earliest end of a lease or a key.
    pub(crate) fn next_end(&self) -> Option<Time> {
        self.first_key().map(|(end, _)| end).into_iter().chain(self.due.get_min().map(|(end, _)| *end)).min()
    }

    pub(crate) fn grant(
        &mut self,
        id: u64,
        ttl_ms: u64,
        prefix: &str,
        owner: Option<TokenId>,
        clock: LeaseClock,
    ) -> Result<(), Rejection> {
        let before = self.share_of(owner);
        self.add_lease(
            id,
            Lease {
                ttl_ms,
                end: clock.end_after(ttl_ms),
                prefix: prefix.into(),
                owner,
                keys: ExpiringUsage::default(),
            },
        )?;
        self.check_share(owner, before).inspect_err(|_| drop(self.revoke(id)))
    }

    pub(crate) fn share_of(&self, owner: Option<TokenId>) -> ExpiringUsage {
        owner.and_then(|owner| self.shares.get(&owner).copied()).unwrap_or_default()
    }

    /// Fails if a token holds more than `before`, and more than its share. So it can always write the same keys again.
    pub(crate) fn check_share(&self, owner: Option<TokenId>, before: ExpiringUsage) -> Result<(), Rejection> {
        let (own, total) = (self.share_of(owner), self.total);
        let exceeds = |own: usize, before, free: usize| own > before && own > free * SHARE_TIMES;
        let is_over = exceeds(own.count, before.count, EXPIRING_MAX - total.count)
            || exceeds(own.bytes, before.bytes, EXPIRING_BYTES_MAX - total.bytes);
        if is_over { Err(Rejection::ShareUsed) } else { Ok(()) }
    }

    pub(crate) fn renew(&mut self, id: u64, clock: LeaseClock) -> Result<(), Rejection> {
        let lease =
            self.leases.get_mut(&id).filter(|lease| clock.now < lease.end).ok_or(Rejection::NoLease)?;
        self.due.remove(&(lease.end, id));
        lease.end = clock.end_after(lease.ttl_ms);
        self.due.insert((lease.end, id));
        Ok(())
    }

    /// Removes a lease. Returns its keys, which the caller deletes.
    pub(crate) fn revoke(&mut self, id: u64) -> Vec<Arc<str>> {
        let keys = self.keys_of(id);
        keys.iter().for_each(|key| self.detach(key));
        if let Some(lease) = self.leases.remove(&id) {
            self.due.remove(&(lease.end, id));
            self.release(&lease.prefix, lease.owner);
        }
        keys
    }

    /// Removes the lease or the key that ends first, if it is overdue. Returns the keys that the caller deletes.
    pub(crate) fn expire(&mut self, now: Time) -> Option<Vec<Arc<str>>> {
        let first = self.next_end().filter(|end| *end <= now)?;
        if let Some(&(_, id)) = self.due.get_min().filter(|(end, _)| *end == first) {
            return Some(self.revoke(id));
        }
        let key = self.first_key()?.1.clone();
        self.detach(&key);
        Some(vec![key])
    }

    /// Lets a permanent key expire.
    pub(crate) fn attach(
        &mut self,
        key: &str,
        expiry: Expiry,
        owner: Option<TokenId>,
        clock: LeaseClock,
    ) -> Result<(), Rejection> {
        let end = match expiry {
            Expiry::AfterMs(ms) => KeyLifetime::At(clock.end_after(ms)),
            Expiry::Lease(id) if self.get(id).is_some_and(|lease| clock.now < lease.end) => {
                KeyLifetime::Lease(id)
            }
            Expiry::Lease(_) => return Err(Rejection::NoLease),
        };
        self.add_key(key, ExpiringKey { end, owner })
    }

    /// Makes a key permanent.
    pub(crate) fn detach(&mut self, key: &str) {
        let Some((key, ExpiringKey { end, owner })) = self.keys.remove_with_key(key) else { return };
        self.release(&key, owner);
        if let KeyLifetime::Lease(id) = end
            && let Some(lease) = self.leases.get_mut(&id)
        {
            lease.keys = lease.keys.without(&key);
        }
        self.by_end.remove(&(end, key));
    }

    /// The key whose time to live ends first.
    fn first_key(&self) -> Option<(Time, &Arc<str>)> {
        match self.by_end.get_min()? {
            (KeyLifetime::At(end), key) => Some((*end, key)),
            (KeyLifetime::Lease(_), _) => None,
        }
    }

    pub(crate) fn add_lease(&mut self, id: u64, lease: Lease) -> Result<(), Rejection> {
        self.check_capacity(&lease.prefix, self.leases.contains_key(&id))?;
        self.charge(&lease.prefix, lease.owner);
        self.due.insert((lease.end, id));
        self.leases.insert(id, lease);
        Ok(())
    }

    pub(crate) fn add_key(&mut self, key: &str, expiring: ExpiringKey) -> Result<(), Rejection> {
        self.check_capacity(key, self.expires(key))?;
        if let KeyLifetime::Lease(id) = expiring.end {
            let lease = self.leases.get_mut(&id).ok_or(Rejection::NoLease)?;
            if !key.starts_with(&*lease.prefix) {
                return Err(Rejection::OutsideLease);
            }
            let keys = lease.keys.with(key);
            if keys.count > LEASE_KEYS_MAX || keys.bytes > LEASE_BYTES_MAX {
                return Err(Rejection::LeaseFull);
            }
            lease.keys = keys;
        }
        self.charge(key, expiring.owner);
        let key = Arc::<str>::from(key);
        self.keys.insert(key.clone(), expiring);
        self.by_end.insert((expiring.end, key));
        Ok(())
    }

    /// Checks that a further key or prefix can be added.
    fn check_capacity(&self, text: &str, is_duplicate: bool) -> Result<(), Rejection> {
        if is_duplicate || text.len() > KEY_BYTES_MAX {
            return Err(Rejection::Invalid);
        }
        let ExpiringUsage { count, bytes } = self.total.with(text);
        if count <= EXPIRING_MAX && bytes <= EXPIRING_BYTES_MAX { Ok(()) } else { Err(Rejection::TooMany) }
    }

    fn charge(&mut self, text: &str, owner: Option<TokenId>) {
        self.total = self.total.with(text);
        if let Some(id) = owner {
            self.shares.insert(id, self.share_of(owner).with(text));
        }
    }

    fn release(&mut self, text: &str, owner: Option<TokenId>) {
        self.total = self.total.without(text);
        let Some(id) = owner else { return };
        match self.share_of(owner).without(text) {
            ExpiringUsage { count: 0, .. } => self.shares.remove(&id),
            share => self.shares.insert(id, share),
        };
    }
}

impl ExpiringUsage {
    /// The memory that these leases and expiring keys take, also with a state on disk.
    pub(crate) fn memory_bytes(self) -> u64 {
        (self.bytes + self.count * EXPIRY_OVERHEAD_BYTES) as u64
    }

    fn with(self, text: &str) -> Self {
        Self { count: self.count + 1, bytes: self.bytes + text.len() }
    }

    fn without(self, text: &str) -> Self {
        Self { count: self.count.saturating_sub(1), bytes: self.bytes.saturating_sub(text.len()) }
    }
}

impl UsageGauge {
    pub(crate) fn set(&self, leases: &Leases) {
        let ([count, bytes, keys], (total, _)) = (&*self.0, leases.usage());
        keys.store(leases.keys.len(), Ordering::Relaxed);
        count.store(total.count, Ordering::Relaxed);
        bytes.store(total.bytes, Ordering::Relaxed);
    }

    #[cfg(feature = "http")]
    pub(crate) fn get(&self) -> ExpiringUsage {
        let [count, bytes, _] = self.0.each_ref().map(|value| value.load(Ordering::Relaxed));
        ExpiringUsage { count, bytes }
    }

    #[cfg(feature = "http")]
    pub(crate) fn leases_and_keys(&self) -> (u64, u64) {
        let [count, _, keys] = self.0.each_ref().map(|value| value.load(Ordering::Relaxed) as u64);
        (count.saturating_sub(keys), keys)
    }
}
