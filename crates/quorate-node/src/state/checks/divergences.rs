//! The replicas of this node that differ from those of other members. `verify.rs` decides that; alarms, reads and proposals look it up.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate::rt::nonpoison::Mutex;

use crate::api::verification::Divergence;

/// The key of the main group's replica. Those of a fleet are log indexes of the catalog, and never 0.
pub(crate) const MAIN: u64 = 0;

#[derive(Default)]
pub(crate) struct Divergences {
    by_key: Mutex<BTreeMap<u64, Divergence>>,
    /// Whether the map may have an entry. Each read asks, and should take no lock.
    is_used: AtomicBool,
}

impl Divergences {
    pub(crate) fn insert(&self, key: u64, divergence: Divergence) {
        self.is_used.store(true, Ordering::Release);
        self.by_key.lock().insert(key, divergence);
    }

    pub(crate) fn remove(&self, key: u64) {
        self.by_key.lock().remove(&key);
    }

    pub(crate) fn get(&self, key: u64) -> Option<Divergence> {
        self.by_key.lock().get(&key).cloned()
    }

    pub(crate) fn all(&self) -> BTreeMap<u64, Divergence> {
        self.by_key.lock().clone()
    }

    /// Whether a replica may serve callers and send snapshots: no majority has outvoted it.
    pub(crate) fn serves(&self, key: u64) -> bool {
        !self.is_used.load(Ordering::Acquire)
            || self.by_key.lock().get(&key).is_none_or(|found| !found.is_outvoted)
    }
}
