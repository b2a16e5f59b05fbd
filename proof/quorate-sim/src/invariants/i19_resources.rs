//! I19: queues and windows stay within their configured limits.

use quorate_core::log::next_index;
use quorate_core::{Options, Replica, Time};

use crate::ids::Ids;

/// Election timeouts after which a silent peer counts as gone.
const GONE_TIMEOUTS: u32 = 4;

/// Checks that `node` has at most `most` of `what`.
pub fn within(node: u64, what: &str, have: u64, most: u64) {
    assert!(have <= most, "I19: {node} has {have} {what}, {most} at the most");
}

/// Checks what a replica keeps for each peer; `entry_bytes` is the size of the largest entry.
pub fn check<L: Ids>(replica: &Replica<L>, options: &Options, entry_bytes: u64) {
    let id = *replica.id();
    let Some(leader) = replica.leading() else { return };
    // A request is sent while there is capacity, so the last one may exceed the limit.
    let payload = options.payload_entries_max.max(1);
    for (_, progress) in leader.peers() {
        let most = options.inflight_entries_max.max(1) - 1 + payload;
        within(id, "entries in flight to a peer", progress.inflight_entries(), most);
        let most = options.inflight_bytes_max.max(1) - 1 + payload * entry_bytes;
        within(id, "bytes in flight to a peer", progress.inflight_bytes(), most);
    }
}

/// Checks that entries covered by a snapshot leave the log, except for a few, and those that a peer still needs after a
/// snapshot that it was sent.
///
/// Call this for a node that has just taken a snapshot and reads no entries for a peer. `seen` is a time that the node has seen.
pub fn check_log<L: Ids>(replica: &Replica<L>, options: &Options, seen: Time) {
    let covered = next_index(replica.snapshot()).saturating_sub(replica.log().first_index());
    let catches_up = needs(replica, options, seen).next().is_some();
    let needed = if catches_up { options.catch_up_entries_max() } else { 0 };
    let most = (options.keep_in_log + options.purge_batch.max(1) - 1).saturating_add(needed);
    within(*replica.id(), "entries in the log that a snapshot covers", covered, most);
}

/// Checks that a new snapshot has purged no entries that a peer needs after the snapshot that it was sent. Under a steady load, such a
/// peer would never catch up. Before, the log began at `first`.
pub fn check_kept<L: Ids>(replica: &Replica<L>, options: &Options, now: Time, first: u64) {
    let least =
        next_index(replica.snapshot()).saturating_sub(options.keep_in_log + options.catch_up_entries_max());
    for needed in needs(replica, options, now).filter(|needed| *needed >= least) {
        let is_kept = replica.log().first_index() <= needed.max(first);
        assert!(
            is_kept,
            "I18: {} purges entry {needed}, which a peer needs after its snapshot",
            replica.id()
        );
    }
}

/// The first entry that each peer needs after a snapshot, unless the peer is gone at this time.
fn needs<L: Ids>(replica: &Replica<L>, options: &Options, at: Time) -> impl Iterator<Item = u64> {
    let timeout = options.election_timeout_max * GONE_TIMEOUTS;
    let peers = replica.leading().into_iter().flat_map(|leader| leader.peers());
    let present = peers.filter(move |(_, peer)| peer.acked_time().is_some_and(|acked| at < acked + timeout));
    present.filter_map(|(_, peer)| peer.needed_from())
}

/// Checks that a replica uses the newest snapshot, up to `stored`, once the entries below `applied` are applied. Otherwise its log
/// grows.
pub fn check_snapshot<L: Ids>(replica: &Replica<L>, applied: u64, stored: u64) {
    let used = next_index(replica.snapshot());
    let id = replica.id();
    assert!(
        stored > applied || used >= stored,
        "I19: {id} has a snapshot up to {stored}, and uses one up to {used}"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_as_there_may_be() {
        within(1, "things", 3, 3);
    }

    #[test]
    #[should_panic(expected = "I19:")]
    fn one_more_is_seen() {
        within(1, "things", 4, 3);
    }
}
