//! Leases, and the keys that expire. They are in memory, also if the values are on disk.
//!
//! Only commands and wakes change them, at the cluster time of their log entry. An overdue key exists until a wake deletes it.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use imbl::{OrdMap, OrdSet};
use quorate_node::Time;

use crate::machine::KEY_BYTES_MAX;
use crate::tokens::{array, invalid, length};
use crate::transaction::{Expiry, Rejection};

/// Maximum number of leases and keys that expire, together.
pub const EXPIRING_MAX: usize = 250_000;

/// Maximum size of these keys, and of the prefixes of the leases, in bytes.
pub const EXPIRING_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Maximum number of keys of one lease. They are deleted in one step.
pub const LEASE_KEYS_MAX: usize = 1000;

/// Maximum size of the keys of one lease, without their values, in bytes.
pub const LEASE_BYTES_MAX: usize = 1024 * 1024;

/// All leases and keys that expire. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Leases {
    leases: OrdMap<u64, Lease>,
    /// The end and the id of each lease.
    due: OrdSet<(Time, u64)>,
    keys: OrdMap<Arc<str>, End>,
    /// The same pairs: first the keys with a time, by that time, then the keys of each lease.
    by_end: OrdSet<(End, Arc<str>)>,
    /// What counts for [`EXPIRING_BYTES_MAX`].
    bytes: usize,
}

/// A lease. Its id is the log index of its grant.
#[derive(Debug, Clone)]
pub(crate) struct Lease {
    pub(crate) ttl_ms: u64,
    pub(crate) end: Time,
    /// All its keys have this prefix, and a token must cover it. So no token sees or deletes other keys through a lease.
    pub(crate) prefix: Arc<str>,
    keys: usize,
    bytes: usize,
}

/// When a key is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    At(Time),
    Lease(u64),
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

    /// The keys of a lease, in order.
    pub(crate) fn keys_of(&self, id: u64) -> Vec<Arc<str>> {
        let from = self.by_end.range((End::Lease(id), Arc::from(""))..);
        from.take_while(|(end, _)| *end == End::Lease(id)).map(|(_, key)| key.clone()).collect()
    }

    /// The earliest end of a lease or a key.
    pub(crate) fn next_end(&self) -> Option<Time> {
        self.first_key().map(|(end, _)| end).into_iter().chain(self.due.get_min().map(|(end, _)| *end)).min()
    }

    pub(crate) fn grant(&mut self, id: u64, ttl_ms: u64, prefix: &str, now: Time) -> Result<(), Rejection> {
        self.add_lease(id, ttl_ms, now + Duration::from_millis(ttl_ms), prefix)
    }

    pub(crate) fn renew(&mut self, id: u64, now: Time) -> Result<(), Rejection> {
        let lease = self.leases.get_mut(&id).filter(|lease| now < lease.end).ok_or(Rejection::NoLease)?;
        self.due.remove(&(lease.end, id));
        lease.end = now + Duration::from_millis(lease.ttl_ms);
        self.due.insert((lease.end, id));
        Ok(())
    }

    /// Removes a lease. Returns its keys, which the caller deletes.
    pub(crate) fn revoke(&mut self, id: u64) -> Vec<Arc<str>> {
        let keys = self.keys_of(id);
        keys.iter().for_each(|key| self.detach(key));
        if let Some(lease) = self.leases.remove(&id) {
            self.due.remove(&(lease.end, id));
            self.bytes = self.bytes.saturating_sub(lease.prefix.len());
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
    pub(crate) fn attach(&mut self, key: &str, expiry: Expiry, now: Time) -> Result<(), Rejection> {
        match expiry {
            Expiry::AfterMs(ms) => self.add_key(key, End::At(now + Duration::from_millis(ms))),
            Expiry::Lease(id) if self.get(id).is_some_and(|lease| now < lease.end) => {
                self.add_key(key, End::Lease(id))
            }
            Expiry::Lease(_) => Err(Rejection::NoLease),
        }
    }

    /// Makes a key permanent.
    pub(crate) fn detach(&mut self, key: &str) {
        let Some((key, end)) = self.keys.remove_with_key(key) else { return };
        self.bytes = self.bytes.saturating_sub(key.len());
        if let End::Lease(id) = end
            && let Some(lease) = self.leases.get_mut(&id)
        {
            (lease.keys, lease.bytes) = (lease.keys.saturating_sub(1), lease.bytes.saturating_sub(key.len()));
        }
        self.by_end.remove(&(end, key));
    }

    /// Writes the number of leases, and for each: id, time to live, end, prefix. Then the number of keys, and for each: whether it
    /// has a lease, the id of that or else its end, the key. A text begins with its length.
    pub(crate) fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&length(self.leases.len())?.to_le_bytes())?;
        for (id, lease) in &self.leases {
            out.write_all([*id, lease.ttl_ms, lease.end.as_millis()].map(u64::to_le_bytes).as_flattened())?;
            write_text(out, &lease.prefix)?;
        }
        out.write_all(&length(self.keys.len())?.to_le_bytes())?;
        for (key, end) in &self.keys {
            let (kind, number) = match end {
                End::At(time) => (0, time.as_millis()),
                End::Lease(id) => (1, *id),
            };
            out.write_all(&[kind])?;
            out.write_all(&number.to_le_bytes())?;
            write_text(out, key)?;
        }
        Ok(())
    }

    /// Upper bound for the size of what [`write`](Self::write) writes, in bytes; 0 if nothing expires.
    #[cfg(feature = "disk")]
    pub(crate) fn written_bytes(&self) -> u64 {
        self.count().saturating_mul(36).saturating_add(self.bytes) as u64
    }

    /// Reads what [`write`](Self::write) wrote.
    pub(crate) fn read(input: &mut dyn Read) -> io::Result<Self> {
        let number = |input: &mut dyn Read| array(input).map(u64::from_le_bytes);
        let damaged = |_| invalid("the leases of the state are damaged");
        let mut leases = Self::default();
        for _ in 0..u32::from_le_bytes(array(input)?) {
            let (id, ttl_ms, end) = (number(input)?, number(input)?, number(input)?);
            leases.add_lease(id, ttl_ms, Time::from_millis(end), &read_text(input)?).map_err(damaged)?;
        }
        for _ in 0..u32::from_le_bytes(array(input)?) {
            let end = match (array(input)?, number(input)?) {
                ([0], time) => End::At(Time::from_millis(time)),
                ([1], id) => End::Lease(id),
                _ => return Err(damaged(Rejection::Invalid)),
            };
            leases.add_key(&read_text(input)?, end).map_err(damaged)?;
        }
        Ok(leases)
    }

    /// The key whose time to live ends first.
    fn first_key(&self) -> Option<(Time, &Arc<str>)> {
        match self.by_end.get_min()? {
            (End::At(end), key) => Some((*end, key)),
            (End::Lease(_), _) => None,
        }
    }

    fn add_lease(&mut self, id: u64, ttl_ms: u64, end: Time, prefix: &str) -> Result<(), Rejection> {
        self.bytes = self.bytes_with(prefix, self.leases.contains_key(&id))?;
        self.leases.insert(id, Lease { ttl_ms, end, prefix: prefix.into(), keys: 0, bytes: 0 });
        self.due.insert((end, id));
        Ok(())
    }

    fn add_key(&mut self, key: &str, end: End) -> Result<(), Rejection> {
        let bytes = self.bytes_with(key, self.expires(key))?;
        if let End::Lease(id) = end {
            let lease = self.leases.get_mut(&id).ok_or(Rejection::NoLease)?;
            if !key.starts_with(&*lease.prefix) {
                return Err(Rejection::OutsideLease);
            }
            if lease.keys >= LEASE_KEYS_MAX || lease.bytes + key.len() > LEASE_BYTES_MAX {
                return Err(Rejection::LeaseFull);
            }
            (lease.keys, lease.bytes) = (lease.keys + 1, lease.bytes + key.len());
        }
        let key = Arc::<str>::from(key);
        self.keys.insert(key.clone(), end);
        self.by_end.insert((end, key));
        self.bytes = bytes;
        Ok(())
    }

    /// The size with a further key or prefix, if that can be added.
    fn bytes_with(&self, text: &str, is_duplicate: bool) -> Result<usize, Rejection> {
        if is_duplicate || text.len() > KEY_BYTES_MAX {
            return Err(Rejection::Invalid);
        }
        let bytes = self.bytes + text.len();
        if self.count() < EXPIRING_MAX && bytes <= EXPIRING_BYTES_MAX {
            Ok(bytes)
        } else {
            Err(Rejection::TooMany)
        }
    }

    fn count(&self) -> usize {
        self.leases.len() + self.keys.len()
    }
}

fn write_text(out: &mut dyn Write, text: &str) -> io::Result<()> {
    out.write_all(&length(text.len())?.to_le_bytes())?;
    out.write_all(text.as_bytes())
}

fn read_text(input: &mut dyn Read) -> io::Result<String> {
    let length = u32::from_le_bytes(array(input)?) as usize;
    if length > KEY_BYTES_MAX {
        return Err(invalid(format!("a key that expires has {length} bytes, which is over the limit")));
    }
    let mut text = vec![0; length];
    input.read_exact(&mut text)?;
    String::from_utf8(text).map_err(|error| invalid(error.to_string()))
}
