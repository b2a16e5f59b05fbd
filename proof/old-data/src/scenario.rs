//! What every version writes: the same log, with other types.

use std::collections::BTreeSet;

/// The content of a log entry.
pub enum Content {
    Blank,
    Set(&'static str, &'static str),
    /// The voters; two sets in a joint membership.
    Members(&'static [&'static [u64]]),
}

use Content::{Blank, Members, Set};

/// The term, the leader's node id, the index and the content.
pub type Record = (u64, u64, u64, Content);

/// Nodes 1 to 3, then 2 to 4. The last two entries are not applied.
pub const LOG: [Record; 11] = [
    (0, 0, 0, Members(&[&[1, 2, 3]])),
    (1, 1, 1, Blank),
    (1, 1, 2, Set("a", "1")),
    (1, 1, 3, Set("snow ☃ \"quoted\"", "two\nlines")),
    (1, 1, 4, Members(&[&[1, 2, 3], &[2, 3, 4]])),
    (1, 1, 5, Members(&[&[2, 3, 4]])),
    (3, 2, 6, Blank),
    (3, 2, 7, Set("a", "2")),
    (3, 2, 8, Set("b", "")),
    (3, 2, 9, Members(&[&[2, 3, 4], &[2, 3]])),
    (3, 2, 10, Set("c", "3")),
];
/// An entry of an earlier leader, which the entry with the same index above replaces.
pub const CONFLICT: Record = (1, 1, 6, Set("lost", "x"));
/// The last entry that the snapshot covers.
pub const SNAPSHOT: u64 = 5;
/// The last applied entry.
pub const APPLIED: u64 = 8;
/// The last entry that is removed from the log.
pub const PURGED: u64 = 2;
/// The term and the node of the last vote, which is not committed.
pub const VOTE: (u64, u64) = (4, 3);

pub fn voters(sets: &[&[u64]]) -> Vec<BTreeSet<u64>> {
    sets.iter().map(|set| set.iter().copied().collect()).collect()
}
