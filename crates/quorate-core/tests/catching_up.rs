//! A peer that needs a snapshot while clients keep writing.

use std::collections::BTreeSet;

use quorate_core::log::next_index;
use quorate_core::{Membership, Options};
use quorate_sim::core::wire::{Body, Envelope};
use quorate_sim::core::{Cluster, Std};

use crate::common::with_nodes;

const STEP_US: u64 = 5_000;

/// Three nodes: 1 leads, and 3 restarts without a log that the leader still has. One entry is written each
/// millisecond. A snapshot is built every 50 entries, and 20 stay in the log, in proportion to the defaults of 5000 and
/// 1000.
struct Load {
    cluster: Cluster<Std>,
    /// How long it takes to send and install a snapshot.
    snapshot_us: u64,
    /// Snapshots that are being sent, and when they arrive.
    sending: Vec<(u64, Envelope<Std>)>,
    sent: u64,
}

impl Load {
    fn new(snapshot_us: u64) -> Self {
        let options = Options { snapshot_after: Some(50), keep_in_log: 20, ..Options::default() };
        let mut cluster: Cluster<Std> = with_nodes(3, Cluster::new(options, 1, None));
        cluster.initialize(1, (1..=3).collect());
        cluster.stabilize();
        cluster.crash(3, 0, true);
        let mut load = Self { cluster, snapshot_us, sending: Vec::new(), sent: 0 };
        load.run(500, 1);
        load.cluster.restart(3);
        load
    }

    /// Runs for some milliseconds, with this many writes in each.
    fn run(&mut self, ms: u64, writes: u64) {
        for _ in 0..ms * 1000 / STEP_US {
            if writes > 0 {
                self.cluster.propose(1, writes * STEP_US / 1000).unwrap();
            }
            self.cluster.now_us += STEP_US;
            for id in self.cluster.awake() {
                self.cluster.timeout(id);
            }
            while self.work() {}
        }
    }

    /// Does everything that can be done now, except for snapshots, which take their time.
    fn work(&mut self) -> bool {
        let cluster = &mut self.cluster;
        let mut did = cluster.ids().into_iter().fold(false, |did, id| cluster.work(id) | did);
        let up = cluster.awake();
        let begins = |e: &Envelope<Std>| matches!(e.body, Body::Snapshot { .. }) && up.contains(&e.to);
        while let Some(at) = cluster.net.iter().position(begins) {
            self.sending.push((cluster.now_us.saturating_add(self.snapshot_us), cluster.net.remove(at)));
            self.sent += 1;
        }
        for _ in 0..cluster.net.len() {
            did |= cluster.deliver(0);
        }
        while let Some(at) = self.sending.iter().position(|(until, _)| *until <= cluster.now_us) {
            cluster.net.push(self.sending.remove(at).1);
            did |= cluster.deliver(cluster.net.len() - 1);
        }
        did
    }

    fn lag(&self) -> u64 {
        let committed = |id| next_index(self.cluster.node(id).replica.committed());
        committed(1) - committed(3)
    }

    /// Entries in the leader's log that its snapshot covers.
    fn covered(&self) -> u64 {
        let replica = &self.cluster.node(1).replica;
        next_index(replica.snapshot()) - replica.log().first_index()
    }
}

#[test]
fn a_peer_catches_up_although_new_entries_arrive_faster_than_a_snapshot() {
    // The leader builds two snapshots while it sends one.
    let mut load = Load::new(100_000);
    load.run(1000, 1);
    assert_eq!((load.sent, load.lag()), (1, 0), "one snapshot is enough");
    load.run(1000, 1);
    assert_eq!((load.sent, load.covered()), (1, 20), "then the leader keeps no more entries than before");
}

#[test]
fn a_leader_keeps_a_limited_number_of_entries_for_a_peer() {
    let mut load = Load::new(u64::MAX);
    let most = load.cluster.options.catch_up_entries_max();
    assert_eq!(most, 700);
    load.run(600, 1);
    assert!(load.covered() > 500, "the peer responds to heartbeats, so its entries stay: {}", load.covered());
    load.run(400, 1);
    assert_eq!(load.covered(), 20, "too many entries have arrived since the snapshot was sent");
}

#[test]
fn a_leader_keeps_nothing_for_a_peer_that_is_gone() {
    let mut load = Load::new(u64::MAX);
    load.run(200, 1);
    // The transfer does not notice that the link is broken.
    load.cluster.partition(&BTreeSet::from([3]));
    load.run(1000, 0);
    assert!(load.covered() > 100, "the peer may come back: {}", load.covered());
    load.run(400, 0);
    assert_eq!(load.covered(), 20, "no new snapshot is needed to notice it");
}

#[test]
fn a_leader_keeps_nothing_for_a_removed_peer() {
    let mut load = Load::new(u64::MAX);
    load.run(200, 1);
    assert!(load.covered() > 100);
    load.cluster.change(1, Membership::new(vec![BTreeSet::from([1, 2])], []), None).unwrap();
    assert_eq!(load.covered(), 20);
}

#[test]
fn an_operator_can_purge_what_a_peer_needs() {
    let mut load = Load::new(u64::MAX);
    load.run(200, 1);
    let (before, end) = (load.covered(), next_index(load.cluster.node(1).replica.snapshot()));
    load.cluster.replica(1).purge_unneeded(end);
    assert!(before > 100 && load.covered() > 100, "{before}, then {}", load.covered());
    load.cluster.replica(1).purge(end);
    assert_eq!(load.covered(), 0);
}
