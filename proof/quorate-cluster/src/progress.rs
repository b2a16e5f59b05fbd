//! What the act `progress` expects of each Raft group, in all workloads.
//!
//! A **working quorum** is a set of voters that could elect a leader, and whose logs work. One of them has a sound state. Each can open a
//! connection to each other one that carries large packets.
//!
//! The checker derives it from the faults. Limits are in maximum election timeouts; for servers, in syncs if
//! those take longer.

use std::collections::BTreeSet;

/// Time after which each write through a node of a working quorum commits.
pub(crate) const COMMIT_TIMEOUTS: u32 = 20;
/// Time after that for which the leader must stay.
pub(crate) const STAY_TIMEOUTS: u32 = 16;
/// Time for which a machine flickers.
pub(crate) const FLICKER_TIMEOUTS: u32 = 45;
/// Time without a commit after which a node explains that.
pub(crate) const EXPLAIN_TIMEOUTS: u32 = 20;
/// Time for which a leader is observed beside a preferred voter that is unfit.
pub(crate) const PREFERRED_TIMEOUTS: u32 = 20;
/// Number of writes in a row that must commit.
pub(crate) const STREAK: u32 = 4;
/// Size of a value: several packets.
pub(crate) const VALUE_BYTES: usize = 5000;

/// Those of the healthy voters that are in a working quorum.
pub(crate) fn in_working_quorum<T: Copy + Ord>(
    healthy: &[T],
    is_apart: impl Fn(T, T) -> bool,
    mut can_elect: impl FnMut(&[T]) -> bool,
) -> BTreeSet<T> {
    let mut working = BTreeSet::new();
    for choice in 1..1_u32 << healthy.len() {
        let chosen =
            Vec::from_iter((0..).zip(healthy).filter(|(at, _)| choice >> at & 1 == 1).map(|it| *it.1));
        if can_elect(&chosen) && !chosen.iter().any(|one| chosen.iter().any(|other| is_apart(*one, *other))) {
            working.extend(chosen);
        }
    }
    working
}
