//! Quick failovers on disks whose syncs take as long as an election timeout, or longer.

use std::collections::BTreeMap;

use quorate_core::Options;
use quorate_sim::core::failover::FailoverModes;
use quorate_sim::core::{Adv, Cluster, Ids, Std};

use crate::common::with_nodes;

/// The syncs from the crash of the leader to the first commit of its successor. `None` if there is none within 40. `fast` is a node whose disk is not slow.
fn syncs_until_commit<L: Ids>(
    mode: &str,
    size: u64,
    sync_ms: u64,
    fast: Option<u64>,
    seed: u64,
) -> Option<u64> {
    let mut cluster: Cluster<L> =
        with_nodes(size, Cluster::new(Options { pre_vote: true, ..Options::default() }, seed, None));
    cluster.set_failover(FailoverModes::parse(mode), seed);
    cluster.initialize(1, (1..=size).collect());
    cluster.stabilize();
    cluster.crash(1, 0, false);
    let committed = cluster.oracle.committed_log.end();
    // The end of the running sync of each node, and the number of writes that it covers.
    let mut syncs = BTreeMap::new();
    for now in (0..40 * sync_ms).step_by(5) {
        for id in (2..=size).filter(|id| Some(*id) != fast) {
            if let Some(&(_, writes)) = syncs.get(&id).filter(|(end, _)| *end <= now) {
                cluster.node_mut(id).disk_hangs = false;
                cluster.flush(id, writes);
                syncs.remove(&id);
            }
            let node = cluster.node_mut(id);
            node.disk_hangs = true;
            if !node.behind.is_empty() {
                syncs.entry(id).or_insert((now + sync_ms, node.behind.len()));
            }
        }
        cluster.run(5);
        if cluster.oracle.committed_log.end() > committed {
            return Some(now.div_ceil(sync_ms));
        }
    }
    None
}

#[test]
fn a_leader_is_elected_within_a_few_syncs() {
    let mut slow = Vec::new();
    for (mode, size) in [("without-lease", 3), ("at-lease-end", 3), ("without-lease", 5)] {
        // An election timeout is 150 to 300 ms.
        for sync_ms in [200, 300, 400, 550] {
            let plays = [syncs_until_commit::<Std>, syncs_until_commit::<Adv>];
            let syncs = plays.map(|play| [0, 1, 2, 3].map(|seed| play(mode, size, sync_ms, None, seed)));
            if !syncs.as_flattened().iter().all(|syncs| syncs.is_some_and(|syncs| syncs <= 8)) {
                slow.push(format!("{mode}, {size} voters, {sync_ms} ms: {syncs:?}"));
            }
        }
    }
    assert!(slow.is_empty(), "{slow:#?}");
}

#[test]
fn a_candidate_with_a_fast_disk_waits_for_a_slow_voter() {
    for mode in ["without-lease", "at-lease-end"] {
        for (sync_ms, fast) in [(330, 2), (330, 3), (750, 2), (750, 3)] {
            let plays = [syncs_until_commit::<Std>, syncs_until_commit::<Adv>];
            let syncs = plays.map(|play| [0, 1, 2, 3].map(|seed| play(mode, 3, sync_ms, Some(fast), seed)));
            let is_soon = |syncs: &Option<u64>| syncs.is_some_and(|syncs| syncs <= 10);
            assert!(syncs.as_flattened().iter().all(is_soon), "{mode}, {sync_ms} ms, node {fast}: {syncs:?}");
        }
    }
}
