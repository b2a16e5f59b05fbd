//! Measures how long conditions have held without an interruption, from samples.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// The conditions of the last sample, each with the time of the first sample that had it.
pub(crate) struct Lasting<C>(BTreeMap<C, Instant>);

impl<C: Ord> Lasting<C> {
    /// Records the conditions that hold now, and forgets all others.
    pub(crate) fn sample(&mut self, conditions: impl IntoIterator<Item = C>) {
        let now = Instant::now();
        let with_start = |condition| {
            let start = self.0.get(&condition).copied().unwrap_or(now);
            (condition, start)
        };
        self.0 = conditions.into_iter().map(with_start).collect();
    }

    pub(crate) fn has_lasted(&self, condition: &C, time: Duration) -> bool {
        self.0.get(condition).is_some_and(|start| start.elapsed() >= time)
    }

    /// Since when each condition holds.
    pub(crate) fn starts(&self) -> &BTreeMap<C, Instant> {
        &self.0
    }

    pub(crate) fn older_than(&self, time: Duration) -> impl Iterator<Item = &C> {
        self.0.iter().filter(move |(_, start)| start.elapsed() >= time).map(|(condition, _)| condition)
    }
}

impl<C> Default for Lasting<C> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}
