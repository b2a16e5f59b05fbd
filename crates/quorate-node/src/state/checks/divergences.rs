//! The replicas of this node that differ from those of other members. `verify.rs` decides that; alarms, reads and proposals look it up.

use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate::rt::nonpoison::Mutex;

use crate::api::verification::Divergence;

/// The key of the main group's replica. Those of a fleet are log indexes of the catalog, and never 0.
pub(crate) const MAIN: u64 = 0;

#[derive(Default)]
pub(crate) struct Divergences {
    by_key: Mutex<BTreeMap<u64, Divergence>>,
    /// Whether the option `stop_serving_if_diverged` is set.
    stops_serving: AtomicBool,
}

impl Divergences {
    /// Sets the option, and the divergences that a start has read from the file `diverged`.
    pub(crate) fn load(&self, stored: BTreeMap<u64, Divergence>, stops_serving: bool) {
        *self.lock() = stored;
        self.stops_serving.store(stops_serving, Ordering::Relaxed);
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Divergence>> {
        self.by_key.lock()
    }

    pub(crate) fn is_outvoted(&self, key: u64) -> bool {
        self.lock().get(&key).is_some_and(|divergence| divergence.is_outvoted)
    }

    pub(crate) fn stops_serving(&self) -> bool {
        self.stops_serving.load(Ordering::Relaxed)
    }

    /// Whether a replica may serve callers; see [`Builder::stop_serving_if_diverged`](crate::Builder::stop_serving_if_diverged).
    pub(crate) fn serves(&self, key: u64) -> bool {
        !(self.stops_serving() && self.is_outvoted(key))
    }
}
