//! The faults of a schedule: nodes, disks, clocks and links.

use std::collections::BTreeSet;

use quorate_core::Membership;

use crate::core::swarm::Chaos;
use crate::core::wire::{Body, Envelope};
use crate::core::{Ids, settings, tables};
use crate::invariants::quorum::serves;

/// Maximum messages held back at a time.
const DELAYED_MAX: usize = 4;
/// Maximum nodes of a run, because the membership checks try all sets of nodes.
const NODES_MAX: usize = 12;
/// Maximum effects of a node between its start and its next crash.
const EFFECTS_BEFORE_CRASH_MAX: u64 = 12;
/// The shortest pause, hang or clock jump, and how often it may double.
const SHORTEST_US: u64 = 100_000;
const DOUBLINGS: u64 = 8;

/// A message that is held back.
pub(crate) struct Delayed<L: Ids> {
    pub(crate) envelope: Envelope<L>,
    /// The message continues at this time, or when a node other than `leader` leads.
    until_us: u64,
    leader: Option<u64>,
}

impl<L: Ids> Chaos<L> {
    /// All faults of a storm except crashes, partitions and operators.
    pub(crate) fn inject_faults(&mut self) {
        if self.strikes(self.faults.pause) {
            self.pause();
        }
        if self.strikes(self.faults.starve) {
            self.starve();
        }
        if self.strikes(self.faults.hang) {
            self.hang();
        }
        if self.strikes(self.faults.leap) {
            self.leap();
        }
        if self.strikes(self.faults.hold) {
            self.hold();
        }
        if self.strikes(self.faults.flap + self.faults.slow_link) {
            self.spoil_link();
        }
        if self.strikes(self.faults.wipe) {
            self.wipe();
        }
        self.flap();
    }

    /// A random duration from 0.1 to about 25 seconds; short ones are more likely.
    fn while_us(&mut self) -> u64 {
        let longest = SHORTEST_US << self.rng.below(DOUBLINGS + 1);
        SHORTEST_US + self.rng.below(longest)
    }

    /// A random node, with a preference for leaders.
    fn victim(&mut self) -> Option<u64> {
        let leader = self.any_leader().filter(|_| self.rng.chance(1, 2));
        leader.or_else(|| self.any_up())
    }

    fn pause(&mut self) {
        let (Some(id), us) = (self.victim(), self.while_us()) else { return };
        self.cluster.tell(id, || format!("{id} is paused for {} ms", us / 1000));
        self.cluster.tally.pauses += 1;
        self.cluster.node_mut(id).paused_until = self.cluster.now_us + us;
    }

    fn starve(&mut self) {
        let (Some(id), us) = (self.victim(), self.while_us()) else { return };
        self.cluster.tell(id, || format!("the timers of {id} stop for {} ms", us / 1000));
        self.cluster.tally.starved += 1;
        self.cluster.node_mut(id).starved_until = self.cluster.now_us + us;
    }

    /// A disk hangs for a while, or until it is repaired.
    fn hang(&mut self) {
        let (Some(id), us) = (self.victim(), self.while_us()) else { return };
        let until = if self.rng.chance(1, 3) { u64::MAX } else { self.cluster.now_us + us };
        self.cluster.tell(id, || format!("the disk of {id} hangs"));
        self.cluster.tally.hangs += 1;
        self.cluster.node_mut(id).disk_hangs_until = until;
    }

    /// Repairs all hanging disks.
    pub(crate) fn mend_disks(&mut self) {
        for node in self.cluster.nodes.values_mut() {
            node.disk_hangs_until = 0;
        }
    }

    /// The clock of a node jumps forward, as after a machine was suspended. On a node that may have promised a leader
    /// not to vote, this exceeds any drift bound, so lease reads are off from then on. On a leader it only ends its own
    /// lease early.
    fn leap(&mut self) {
        let (Some(id), us) = (self.victim(), self.while_us()) else { return };
        self.cluster.tell(id, || format!("the clock of {id} jumps by {} ms", us / 1000));
        self.cluster.tally.leaps += 1;
        self.cluster.lease_reads &= self.cluster.node(id).replica.leading().is_some();
        self.cluster.node_mut(id).clock.offset_us += us;
    }

    // --- Crashes.

    /// Crashes a node: sometimes a leader, sometimes one that is writing or taking a snapshot, sometimes a majority at
    /// once.
    pub(crate) fn crash(&mut self) {
        if self.rng.chance(self.faults.blackout, 10) {
            return self.black_out();
        }
        let leader = self.any_leader().filter(|_| self.rng.chance(1, 3));
        let busy = self.cluster.nodes.values().filter(|node| {
            node.up && (!node.behind.is_empty() || node.offered.is_some() || node.building.is_some())
        });
        let busy: Vec<u64> = busy.map(|node| node.id).collect();
        let busy = self.rng.pick(&busy).copied().filter(|_| self.rng.chance(1, 2));
        let Some(id) = leader.or(busy).or_else(|| self.any_up()) else { return };
        self.crash_one(id);
        if self.rng.chance(1, 3) {
            self.restart(id);
        }
    }

    pub(crate) fn crash_one(&mut self, id: u64) {
        let behind = self.cluster.node(id).behind.len() as u64;
        let keep = self.rng.below(behind + 1) as usize;
        self.cluster.tell(id, || format!("{id} crashes, {keep} of {behind} writes kept"));
        self.cluster.crash(id, keep, self.faults.durable_state);
    }

    /// All nodes, or more than half of them, lose power at once.
    fn black_out(&mut self) {
        let up: Vec<u64> = self.cluster.nodes.values().filter(|node| node.up).map(|node| node.id).collect();
        let spared = if self.rng.chance(1, 2) { 0 } else { self.rng.below(up.len() as u64 / 2 + 1) };
        self.cluster.tally.blackouts += 1;
        let mut hit = up;
        for _ in 0..spared.min(hit.len() as u64) {
            hit.swap_remove(self.rng.below(hit.len() as u64) as usize);
        }
        hit.iter().for_each(|id| self.crash_one(*id));
        for id in hit {
            if self.rng.chance(1, 2) {
                self.restart(id);
            }
        }
    }

    /// Restarts a node, which may crash again soon.
    pub(crate) fn restart(&mut self, id: u64) {
        self.cluster.tell(id, || format!("{id} restarts"));
        self.cluster.restart(id);
        if self.rng.chance(self.faults.crash_on_start, 10) {
            for _ in 0..self.rng.below(EFFECTS_BEFORE_CRASH_MAX) {
                self.effect(id);
            }
            self.crash_one(id);
        }
    }

    /// Crashes the leader right after a commit, before any follower hears of it.
    pub(crate) fn crash_after_commit(&mut self) {
        if let Some(leader) = self.cluster.leader() {
            self.crash_one(leader);
        }
    }

    /// A node permanently loses its disk. It cannot remain a voter, because its votes and acknowledgements were
    /// promises. `quorate-node` gives every data directory an id and a uid, and rejects a known id with another uid. So
    /// the replacement has a new id, and joins through the membership.
    fn wipe(&mut self) {
        let ids = self.cluster.ids();
        let Some(id) = self.rng.pick(&ids).copied() else { return };
        let left = |other: u64| other != id && !self.cluster.node(other).gone;
        let nodes = self.cluster.nodes.values();
        let enough = nodes
            .flat_map(|node| [node.replica.effective_membership(), node.replica.committed_membership()])
            .chain(self.cluster.nodes.values().flat_map(|node| &node.goal))
            .all(|placed| {
                placed.log_id.is_none() || serves(&placed.membership, &self.cluster.oracle.log_only, left)
            });
        let founded = self.cluster.oracle.committed_log.end() > 0;
        if !founded || self.cluster.node(id).gone || !enough || ids.len() >= NODES_MAX {
            return;
        }
        self.cluster.tell(id, || format!("{id} loses its disk"));
        self.cluster.wipe(id);
        let clock = settings::clock(&mut self.rng, &self.cluster.options, self.faults.wild_clocks);
        let new = self.cluster.add_node(clock);
        self.cluster.tell(new, || format!("{new} will replace {id}"));
    }

    /// Replaces a permanently lost member by a node that is not a member yet.
    pub(crate) fn replace_gone(&mut self) {
        let Some(leader) = self.any_leader() else { return };
        let membership = self.cluster.node(leader).replica.effective_membership().membership.clone();
        let ([voters], Some(rule)) = (membership.configs(), tables::rules_like(&membership).pop()) else {
            return;
        };
        let (mut next, mut learners) = (voters.clone(), membership.learners().clone());
        next.retain(|id| !self.cluster.node(*id).gone);
        learners.retain(|id| !self.cluster.node(*id).gone);
        if next == *voters && learners == *membership.learners() {
            return;
        }
        let spare = |id: &u64| !self.cluster.node(*id).gone && !membership.is_voter(id);
        let spare: Vec<u64> = self.cluster.ids().into_iter().filter(spare).collect();
        next.extend(self.rng.pick(&spare));
        let next = Membership::with_rules([rule, self.rule_of(next)], learners);
        self.propose_members(leader, next, Some(false));
    }

    // --- Links.

    pub(crate) fn partition(&mut self) {
        self.cluster.tally.cuts += 1;
        let ids = self.cluster.ids();
        let one = *self.rng.pick(&ids).unwrap();
        let leader = self.any_leader().unwrap_or(one);
        let kind = self.rng.below(8);
        self.cluster.say(|| format!("a partition of kind {kind} around {leader} and {one}"));
        match kind {
            // One direction of one link.
            0 | 1 => {
                let to = *self.rng.pick(&ids).unwrap();
                self.cluster.cut.insert((one, to));
            }
            // A leader and one other node lose each other; the others hear both.
            2 | 3 => self.cluster.cut.extend([(leader, one), (one, leader)]),
            // A leader hears no node, or no node hears the leader.
            4 if self.rng.chance(1, 2) => self.cluster.cut.extend(ids.iter().map(|from| (*from, leader))),
            4 => self.cluster.cut.extend(ids.iter().map(|to| (leader, *to))),
            // Two halves connected only by one node.
            5 => {
                let half = self.half(&ids);
                self.cluster.partition(&half);
                self.cluster.cut.retain(|(from, to)| *from != one && *to != one);
            }
            _ => {
                let half = self.half(&ids);
                self.cluster.partition(&half);
            }
        }
    }

    fn half(&mut self, ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().filter(|_| self.rng.chance(1, 2)).collect()
    }

    /// Makes a link slow, or makes it fail and recover repeatedly.
    fn spoil_link(&mut self) {
        let ids = self.cluster.ids();
        let (from, to) = (*self.rng.pick(&ids).unwrap(), *self.rng.pick(&ids).unwrap());
        self.cluster.tally.slow_links += 1;
        if self.rng.chance(self.faults.flap, self.faults.flap + self.faults.slow_link) {
            self.cluster.flapping.extend([(from, to), (to, from)]);
        } else {
            self.cluster.slow.insert((from, to));
        }
    }

    fn flap(&mut self) {
        if self.cluster.flapping.is_empty() || !self.strikes(50) {
            return;
        }
        let flapping: Vec<_> = self.cluster.flapping.iter().copied().collect();
        let link = *self.rng.pick(&flapping).unwrap();
        if !self.cluster.cut.remove(&link) {
            self.cluster.cut.insert(link);
        }
    }

    /// Holds back a message, preferably an append. Its sender may give up waiting.
    fn hold(&mut self) {
        let net = &self.cluster.net;
        if self.delayed.len() >= DELAYED_MAX || net.is_empty() {
            return;
        }
        let append = net.iter().position(|envelope| matches!(&envelope.body, Body::Append { .. }));
        let any = self.rng.below(net.len() as u64) as usize;
        let at = append.filter(|_| self.rng.chance(1, 2)).unwrap_or(any);
        self.hold_at(at);
    }

    /// Holds back all messages to `to`.
    pub(crate) fn hold_for(&mut self, to: u64) {
        while let Some(at) = self.cluster.net.iter().position(|envelope| envelope.to == to) {
            let envelope = self.cluster.net.remove(at);
            self.delayed.push(Delayed { envelope, until_us: u64::MAX, leader: None });
        }
    }

    pub(crate) fn hold_at(&mut self, at: usize) {
        if matches!(self.cluster.net[at].body, Body::Lost) {
            return;
        }
        let mut envelope = self.cluster.net.remove(at);
        self.cluster.say(|| format!("{}->{} {} is held back", envelope.from, envelope.to, envelope.body));
        self.cluster.tally.delayed += 1;
        if envelope.body.is_request() && self.rng.chance(2, 3) {
            let lost = Envelope { from: envelope.to, to: envelope.from, req: envelope.req, body: Body::Lost };
            self.cluster.net.push(lost);
            envelope.req = 0;
        }
        let until_us = self.cluster.now_us + self.while_us();
        let leader = self.cluster.leader().filter(|_| self.rng.chance(1, 2));
        self.delayed.push(Delayed { envelope, until_us, leader });
    }

    pub(crate) fn release_delayed(&mut self) {
        if self.delayed.is_empty() {
            return;
        }
        let (now, leader) = (self.cluster.now_us, self.cluster.leader());
        let due = |late: &Delayed<L>| {
            now >= late.until_us || late.leader.is_some() && leader.is_some() && leader != late.leader
        };
        let (free, delayed): (Vec<_>, Vec<_>) = std::mem::take(&mut self.delayed).into_iter().partition(due);
        self.delayed = delayed;
        self.cluster.net.extend(free.into_iter().map(|delayed| delayed.envelope));
    }

    /// Releases all messages that are held back.
    pub(crate) fn release_all(&mut self) {
        self.cluster.net.extend(self.delayed.drain(..).map(|delayed| delayed.envelope));
    }

    /// Delivers the response to a vote request twice.
    pub(crate) fn deliver_twice(&mut self, at: usize) {
        let again = self.cluster.net[at].clone();
        let context = self.cluster.node(again.to).contexts.get(&again.req).cloned();
        self.cluster.tally.duplicated += 1;
        self.cluster.deliver(at);
        if let Some(context) = context {
            self.cluster.node_mut(again.to).contexts.insert(again.req, context);
            self.cluster.net.push(again);
            if self.rng.chance(1, 2) {
                self.cluster.deliver(self.cluster.net.len() - 1);
            }
        }
    }
}
