//! The end of a run: the faults stop for all nodes or for a majority. The cluster must recover and stay stable, and the
//! history of the clients must be linearizable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use quorate_log::sim_disk::PowerCut;
use quorate_rt::AsyncRuntime;

use crate::invariants::quorum;
use crate::library::added::rules_of;
use crate::library::client::Op;
use crate::library::network::SNAPSHOT_STALL;
use crate::library::once::Calls;
use crate::library::runtime::SimRuntime;
use crate::library::swarm::{MS, Swarm};
use crate::library::types::Types;
use crate::library::world;
use quorate_check::linearizability::{self, Verdict};

/// The number of the client that writes during the recovery, greater than those of all others.
const JUDGE: u64 = 99;
/// Maximum configurations of the linearizability check for one key.
const CONFIGURATIONS_MAX: usize = 2_000_000;
/// Maximum time until there is a leader, in maximum election timeouts. The longest in 1,803 seeds was 6.5.
const LEADER_TIMEOUTS_MAX: u64 = 15;
/// Maximum time until the next write is acknowledged. The longest was 12.7.
const WRITE_TIMEOUTS_MAX: u64 = 25;
/// Maximum time until all nodes are in step after that. The longest was 9.1.
const IN_STEP_TIMEOUTS_MAX: u64 = 25;
/// Entries that a node in step may still lack while clients write.
const BEHIND_MAX: u64 = 20;
/// Maximum time until the counter is read, in steps of 20 ms.
const COUNTER_WAITS_MAX: u64 = 5_000;
/// One in this many seeds also checks for a long stable period.
const CALM_ONE_IN: u64 = 3;
/// Election timeouts between the recovery and the stable period.
const SETTLE_TIMEOUTS: u64 = 5;
/// Length of the stable period, in election timeouts.
const CALM_TIMEOUTS: u64 = 20;

impl<C: Types> Swarm<C> {
    /// Chooses machines that stay broken while the rest is healed. The others always form a quorum.
    fn left_broken(&mut self) -> BTreeSet<u64> {
        let mut broken: BTreeSet<u64> = BTreeSet::new();
        let newest = self.cluster.ids().into_iter().filter_map(|id| self.cluster.metrics(id));
        let memberships: Vec<_> =
            newest.map(|metrics| rules_of(metrics.membership_config.membership())).collect();
        // The membership in force is only known if all nodes respond, so every voter set of any node counts.
        let unknown = memberships.len() < self.cluster.ids().len() || Arc::strong_count(&self.changes) > 1;
        if self.rng.chance(1, 2) || unknown || self.is_unfounded() {
            return broken;
        }
        let log_only = self.cluster.keeps.log_only_nodes();
        for id in self.cluster.ids() {
            let may_go = memberships.iter().all(|membership| {
                quorum::serves(membership, &log_only, |voter| {
                    voter != id && !broken.contains(&voter) && !self.cluster.is_damaged(voter)
                })
            });
            if may_go && self.rng.chance(1, 2) {
                broken.insert(id);
            }
        }
        broken
    }

    fn is_unfounded(&self) -> bool {
        self.cluster.watch.committed_end() == 0
    }

    /// Random timeouts end a split vote quickly only if they differ by more than it takes to save a vote (thesis §9.2). Otherwise two
    /// candidates drift apart over many rounds (seed 9650942744191).
    fn leader_timeouts_max(&self) -> u64 {
        let config = &self.cluster.config;
        let spread_ns = (config.election_timeout_max - config.election_timeout_min) * MS;
        if spread_ns < self.settings.disk_ns { 3 * LEADER_TIMEOUTS_MAX } else { LEADER_TIMEOUTS_MAX }
    }

    /// I18: after faults end, at least for a majority, the cluster recovers by itself.
    pub fn recover(&mut self) {
        self.retire_damaged();
        let broken = self.left_broken();
        let core: BTreeSet<u64> = self.cluster.ids().into_iter().filter(|id| !broken.contains(id)).collect();
        self.cluster.net.set_storm(false);
        self.cluster.net.mend(|_| true);
        self.cluster.say(None, || format!("all faults end except on {broken:?}"));
        // A node whose disk hangs may lead for as long as the others commit without it.
        let mut reached = core.clone();
        for id in &broken {
            match self.rng.below(4) {
                3 => {
                    self.cluster.machine(*id).pace.stop();
                    reached.insert(*id);
                }
                0 => self.cluster.crash(*id, PowerCut::LoseAll),
                1 if self.cluster.is_up(*id) => self.cluster.set_paused(*id, true),
                _ => core.iter().for_each(|other| {
                    self.cluster.net.cut(*id, *other);
                    self.cluster.net.cut(*other, *id);
                }),
            }
        }
        for id in &core {
            self.cluster.machine(*id).power.restore();
            self.cluster.machine(*id).disk.heal();
            self.mend_disk(*id);
            if self.cluster.machine(*id).paused {
                self.cluster.set_paused(*id, false);
            }
            self.cluster.start(*id);
        }
        if self.is_unfounded() {
            // The node that was asked to bootstrap the cluster may have lost its power, so ask again.
            self.cluster.run_for(200 * MS);
            self.initialize();
        }
        // A log-only voter waits for two more timeouts, and may be the only one that can win.
        let times = if self.cluster.keeps.log_only > 0 { 3 } else { 1 };
        let timeout = times * self.cluster.config.election_timeout_max;
        // Restarted nodes first wait as long as a leader that they knew could still count on them.
        let leads = reached.clone();
        self.wait("leader", self.leader_timeouts_max() * timeout, &core, |swarm, _| {
            swarm.cluster.leader(&leads).is_some()
        });
        let heard = self.write_one(reached);
        // A snapshot transfer from before the healing may have to time out first (seed 2813).
        let stall = SNAPSHOT_STALL.as_millis() as u64;
        self.wait("new entry", WRITE_TIMEOUTS_MAX * timeout + stall, &core, move |_, _| {
            heard.try_recv().is_ok()
        });
        self.wait("agreement", IN_STEP_TIMEOUTS_MAX * timeout + stall, &core, |swarm, core| {
            swarm.is_in_step(&leads, core, BEHIND_MAX)
        });
        self.cluster.history.end();
        // There are no new entries from now on, so even the last one must reach every node.
        self.wait(
            "last entry on every node",
            IN_STEP_TIMEOUTS_MAX * timeout + stall,
            &core,
            |swarm, core| swarm.is_in_step(&leads, core, 0),
        );
        // Leaders hand over to preferred nodes, also without a fault.
        if self.rng.chance(1, CALM_ONE_IN) && self.cluster.keeps.preferred == 0 {
            self.stay_calm(&core);
        }
    }

    /// Starts a client that retries until it has written something through one of these nodes. The receiver then gets a
    /// message.
    fn write_one(&self, nodes: BTreeSet<u64>) -> Receiver<()> {
        let mut client = self.client(JUDGE);
        // Longer than a write takes, but not much: the client may ask a node whose disk hangs.
        client.habits.timeout = Duration::from_millis(4 * self.cluster.config.election_timeout_max);
        client.nodes = nodes.into_iter().collect();
        let (notify, heard) = mpsc::channel();
        world::spawn(async move {
            while !client.write(0).await {
                SimRuntime::sleep(Duration::from_millis(20)).await;
            }
            let _ = notify.send(());
        });
        heard
    }

    /// I18: without requests, the leader stays the same.
    fn stay_calm(&mut self, core: &BTreeSet<u64>) {
        let timeout = self.cluster.config.election_timeout_max;
        // First, let late messages arrive and removed leaders step down.
        self.cluster.run_for(self.settings.net.delay_ns_max + SETTLE_TIMEOUTS * timeout * MS);
        let leads = |swarm: &Self| {
            let leader = swarm.cluster.leader(core);
            leader.map(|id| (id, swarm.cluster.metrics(id).map(|metrics| metrics.current_term)))
        };
        let before = leads(self);
        self.cluster.watch.forget_calls();
        for _ in 0..CALM_TIMEOUTS {
            self.cluster.run_for(timeout * MS);
            let now = leads(self);
            assert!(before == now, "I18: the leader changed from {before:?} to {now:?} without any fault");
        }
        for id in core {
            let Some(metrics) = self.cluster.metrics(*id) else { continue };
            let applied = metrics.last_applied.as_ref().map_or(0, |last| last.index + 1);
            self.cluster.watch.acts_on(*id, applied, metrics.membership_config.membership());
        }
        if let Some(violation) = self.cluster.watch.violation() {
            panic!("{violation}");
        }
    }

    fn wait(
        &mut self,
        what: &str,
        ms_max: u64,
        core: &BTreeSet<u64>,
        met: impl Fn(&Self, &BTreeSet<u64>) -> bool,
    ) {
        let end = world::now_ns() + ms_max * MS;
        while !met(self, core) {
            self.cluster.run_for(20 * MS);
            // A disk error from before the healing may be noticed only now, so start the node once more.
            core.iter().for_each(|id| self.cluster.start(*id));
            if world::now_ns() < end {
                continue;
            }
            for id in self.cluster.ids() {
                let metrics = self.cluster.metrics(id).map(|metrics| metrics.to_string());
                self.cluster.say(Some(id), || format!("{id} {metrics:?}"));
            }
            panic!("I18: no {what} within {ms_max} ms after the faults ended");
        }
    }

    /// Whether the leader has applied its log, its members have applied what the leader has, each except for the last
    /// `behind_max` entries, and the membership is not joint.
    fn is_in_step(&self, leads: &BTreeSet<u64>, core: &BTreeSet<u64>, behind_max: u64) -> bool {
        let Some(leader) = self.cluster.leader(leads).and_then(|id| self.cluster.metrics(id)) else {
            return false;
        };
        let membership = &leader.membership_config;
        let is_near = |applied: Option<u64>, end: Option<u64>| {
            applied.is_some() && applied >= end.map(|end| end.saturating_sub(behind_max))
        };
        let end = leader.last_applied.as_ref().map(|last| last.index);
        let mut members = membership.nodes().map(|(id, _)| id).filter(|id| core.contains(id));
        membership.get_joint_config().len() == 1
            && is_near(end, leader.last_log_index)
            && members.all(|id| {
                let applied = self.cluster.metrics(*id).and_then(|metrics| metrics.last_applied);
                is_near(applied.map(|last| last.index), end)
            })
    }

    /// I21: the counter equals the number of calls that incremented it.
    fn check_counter(&mut self) {
        if !self.settings.habits.repeats {
            return;
        }
        let before = self.cluster.history.calls().done;
        let (notify, heard) = mpsc::channel();
        let mut client = self.client(JUDGE + 1);
        world::spawn(async move {
            let counter = loop {
                match client.counter().await {
                    Some(counter) => break counter,
                    None => SimRuntime::sleep(Duration::from_millis(20)).await,
                }
            };
            let _ = notify.send(counter.unwrap_or(0));
        });
        let mut counter = None;
        for _ in 0..COUNTER_WAITS_MAX {
            self.cluster.run_for(20 * MS);
            counter = heard.try_recv().ok();
            if counter.is_some() {
                break;
            }
        }
        let Some(counter) = counter else { panic!("I18: no node answers a read after the faults ended") };
        let Calls { done, open } = self.cluster.history.calls();
        let is_exact = (before..=done + open).contains(&counter);
        assert!(is_exact, "I21: the counter is {counter} after {done} calls, and {open} of unknown outcome");
    }

    /// I14, I21: the operations of all clients are linearizable, key by key.
    pub fn judge(&mut self) {
        self.check_counter();
        let mut keys: BTreeMap<u64, Vec<Op>> = BTreeMap::new();
        for operation in self.cluster.history.operations() {
            keys.entry(operation.key).or_default().push(operation);
        }
        for history in keys.values() {
            self.keys += 1;
            match linearizability::check_within(history, CONFIGURATIONS_MAX) {
                Verdict::Linearizable => {}
                Verdict::Undecided { .. } => self.undecided += 1,
                Verdict::Violation(example) => panic!("I14: {example}"),
            }
        }
        // A run that cannot decide most of its keys proves nothing.
        assert!(
            2 * self.undecided <= self.keys,
            "I14: {} histories of {} are undecided",
            self.undecided,
            self.keys
        );
    }
}
