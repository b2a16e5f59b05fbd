//! Draws a sequence from a seed.
//!
//! A sequence is a few episodes. Each has one victim, so that most groups keep a majority and must go on. Changes of groups come
//! before, between and after its faults. Other episodes are operations: what an operator does to nodes, disks and backups.

use quorate_check::rng::SeededRng;
use quorate_node::testing::Random;

use crate::acts::{Act, Acts, SET_BASE, Verb, Workload};
use crate::divergence::{self, application::EXTENDED};
use crate::faults;
use crate::fleet::balance;
use crate::fleet::play::pick;

/// The ids of ordinary groups begin at 1, and end here at most. They are few, so that acts meet.
const GROUPS_MAX: u64 = 6;
/// One seed in this many draws a cluster in which only some nodes vote in the catalog.
const LEARNERS_EVERY: u64 = 16;
/// Maximum nodes of such a cluster. Its CPU time grows with their square, so most have far fewer.
const NODES_MAX: u64 = 30;
const LARGE_NODES_MIN: u64 = 10;
/// One seed in this many runs on disk.
const ON_DISK_EVERY: u64 = 3;

struct Draw {
    random: Random,
    acts: Vec<Act>,
    nodes: Vec<u64>,
    last_node: u64,
    groups: u64,
    has_machine_ids: bool,
}

/// With `is_large`, each seed draws a cluster of at least [`LARGE_NODES_MIN`] nodes.
pub(crate) fn draw(seed: u64, is_large: bool) -> Acts {
    let Acts(mut acts) = draw_in_memory(seed, is_large);
    if seed.is_multiple_of(ON_DISK_EVERY) {
        put_on_disk(&mut acts, Random::new(SeededRng::of(seed, 0, 6).below(u64::MAX)));
    }
    Acts(acts)
}

/// Lets a sequence run on disk, and adds episodes with faults of the engine after the creation of its groups.
fn put_on_disk(acts: &mut Vec<Act>, random: Random) {
    let form = acts.iter().find(|act| act.verb == Verb::FleetForm);
    let [size, _, _, voters] = form.map(|act| act.numbers).unwrap_or_default();
    let nodes = (1..=size).collect();
    let mut draw =
        Draw { random, acts: Vec::new(), nodes, last_node: size, groups: 2, has_machine_ids: false };
    if draw.chance(4) {
        let first = draw.node();
        draw.changes();
        draw.script(&format!("ticket node={first} group=1, wait, on-disk {first}"));
        draw.faults();
        draw.add(Verb::FleetOnDisk, &[]);
    } else {
        acts.insert(0, Act::new(Verb::FleetOnDisk, &[]));
    }
    (0..3).for_each(|_| draw.engine_fault(voters == 0));
    let created = acts.iter().position(|act| act.verb == Verb::Wait).map_or(acts.len(), |at| at + 1);
    if voters == 0 && acts.iter().any(|act| act.verb == Verb::Balance) {
        acts.push(Act::new(Verb::Outgrow, &[draw.node()]));
    }
    acts.splice(created..created, draw.acts);
}

fn draw_in_memory(seed: u64, is_large: bool) -> Acts {
    let mut random = Random::new(seed);
    let (size, groups) = (random.pick([3, 3, 4, 4, 5]), 2 + random.below(GROUPS_MAX - 1));
    let (has_machine_ids, has_tls) = (random.below(2) == 0, random.below(5) == 0);
    let nodes = (1..=size).collect();
    let mut draw = Draw { random, acts: Vec::new(), nodes, last_node: size, groups, has_machine_ids };
    if is_large || seed.is_multiple_of(LEARNERS_EVERY) {
        return draw.with_learners(is_large);
    }
    draw.add(Verb::FleetForm, &[size, has_machine_ids.into(), has_tls.into()]);
    (1..=groups).for_each(|group| draw.place(Verb::Create, group));
    draw.add(Verb::Wait, &[]);
    // With a generator of their own, these acts leave the others of a seed as they are.
    let mut skips = SeededRng::of(seed, 0, 4);
    let mut own = SeededRng::of(seed, 0, 1);
    let mut tickets = SeededRng::of(seed, 0, 2);
    let mut retention = SeededRng::of(seed, 0, 9);
    if retention.chance(1, 6) {
        draw.add(Verb::Check, &[]);
        draw.add(Verb::Retention, &[1 + retention.below(size), 1 + retention.below(groups)]);
    }
    for _ in 0..3 + draw.random.below(3) {
        if skips.chance(1, 12) {
            let usual = std::mem::replace(&mut draw.random, Random::new(skips.below(u64::MAX)));
            draw.skip();
            draw.random = usual;
        }
        if tickets.chance(1, 4) {
            draw.add(Verb::Ticket, &[1 + tickets.below(size), 1 + tickets.below(groups)]);
        }
        let mut later =
            if own.chance(1, 6) { divergence::draw(&mut own, &draw.nodes, EXTENDED) } else { Vec::new() };
        // The releases stay mixed during the episode.
        let used = later.iter().position(|act| act.verb == Verb::UseAdded);
        draw.acts.extend(later.drain(..used.unwrap_or(later.len())));
        match draw.random.below(35) {
            0 => draw.change_nodes(),
            1 | 2 => draw.health_problem(),
            3 => draw.crowd(),
            4 => draw.move_onto_dead_node(),
            5..17 => draw.operation(),
            17..20 => draw.quiesced_leader(),
            20 | 21 => draw.outdated_catalog(),
            _ => draw.faults(),
        }
        draw.acts.extend(later);
    }
    let mut unfit = SeededRng::of(seed, 0, 10);
    if unfit.chance(1, 3) {
        let usual = std::mem::replace(&mut draw.random, Random::new(unfit.below(u64::MAX)));
        draw.unfit_voters();
        draw.random = usual;
    }
    draw.upgrade(&mut SeededRng::of(seed, 0, 5), size);
    draw.connections(&mut SeededRng::of(seed, 0, 3));
    // Last, because each later check would have to visit the crowd.
    if draw.chance(16) {
        draw.failover();
        return Acts(draw.acts);
    }
    if own.chance(1, 4) {
        draw.balancing();
    } else if draw.chance(4) {
        draw.power_failure_of_new_group();
    } else if draw.nodes.len() > 4 && draw.chance(2) {
        draw.decommission_beside_silent_voter();
    }
    match tickets.below(6) {
        0 => draw.import(),
        1 => draw.timers(),
        _ => {}
    }
    Acts(draw.acts)
}

impl Draw {
    /// Two or three lasting faults that decide who should lead a group, maybe beside a node that flickers.
    fn unfit_voters(&mut self) {
        let (leader, group) = (self.node(), self.group());
        let [first, second] = self.lead(leader, group);
        self.add_one_of([Verb::Clients, Verb::Rest], &[]);
        for _ in 0..2 + self.random.below(2) {
            let (one, other) =
                self.random.pick([(leader, first), (leader, second), (first, leader), (first, second)]);
            match self.random.below(10) {
                0..3 => self.add(Verb::HangState, &[one]),
                3..6 => self.add(Verb::Cut, &[one, other]),
                6 => self.add(Verb::DropLarge, &[one, other]),
                _ => self.add_one_of([Verb::Hang, Verb::Fill, Verb::Kill], &[one]),
            }
        }
        if self.chance(2) {
            let (victim, period) = (self.node(), self.random.pick([700, 2000, 5000]));
            self.add(Verb::FleetFlicker, &[victim, period]);
        }
        self.script("progress, check");
    }

    /// Faults of a leader whose group lives on coalesced heartbeats alone. Their rules matter only around the end of its lease.
    fn quiesced_leader(&mut self) {
        let (leader, group) = (self.node(), self.group());
        let [first, second] = self.lead(leader, group);
        self.add(Verb::Rest, &[]);
        match self.random.below(3) {
            0 => {
                let ms = 750 + self.random.below(150);
                self.script(&format!("isolate {leader}, pass {ms}ms"));
                self.script(&format!("lease node={leader} group={group}, serve"));
            }
            1 => {
                self.add_one_of([Verb::Halt, Verb::PowerFail], &[leader]);
                self.script("serve within=3000ms");
            }
            // A halted follower keeps its link to the leader, and votes for another one when it continues.
            _ => {
                let ms = 10 + self.random.below(50);
                self.script(&format!("cut {first} {leader}, pass 2000ms, halt {leader}, pass 20ms"));
                self.script(&format!("halt {second}, pass 1200ms, start {second}, pass {ms}ms"));
                self.script(&format!("start {leader}, write node={first} group={group}, wait"));
            }
        }
        self.add(Verb::Heal, &[]);
    }

    /// Sometimes, one or two raises of the cluster version among the acts so far, each just before or after faults end.
    fn upgrade(&mut self, rng: &mut SeededRng, size: u64) {
        if !rng.chance(1, 4) {
            return;
        }
        let end = self.acts.len();
        for _ in 0..=rng.below(2) {
            self.script(&format!("raise-version {}", 1 + rng.below(size)));
        }
        let mut from = 0;
        for act in self.acts.split_off(end) {
            let after = usize::from(rng.chance(1, 2));
            let heals = self.acts.iter().enumerate().filter(|(_, act)| act.verb == Verb::Heal);
            let mut places = heals.map(|(at, _)| at + after).filter(|at| *at >= from);
            let at = places.next().unwrap_or(self.acts.len());
            self.acts.insert(at, act);
            from = at + 1;
        }
    }

    /// Sometimes, a fault of connections in a calm cluster, whose leaders should survive it.
    fn connections(&mut self, rng: &mut SeededRng) {
        let [victim, other] = [(); 2].map(|()| rng.pick(&self.nodes).copied().unwrap_or(1));
        let fault = faults::draw_for_connections(rng, victim, other);
        if fault.verb.is_interruption() && rng.chance(1, 3) {
            self.add(Verb::Check, &[]);
            self.add(if rng.chance(1, 2) { Verb::Clients } else { Verb::Rest }, &[]);
            self.acts.push(fault);
        }
    }

    fn engine_fault(&mut self, allows_operations: bool) {
        let (node, group, call) = (self.node(), self.group(), 1 + self.random.below(4));
        let (other, change, file) = (self.other(node), 1 + self.random.below(12), 3 + self.random.below(4));
        self.add_one_of([Verb::Clients, Verb::Rest], &[]);
        match self.random.below(if allows_operations { 20 } else { 12 }) {
            0..9 => self.add(Verb::PowerFailIn, &[node, call, change]),
            9..12 => self.add(Verb::EngineError, &[node, 1 + call % 2]),
            12 => return self.add(Verb::Checkpoint, &[node]),
            13 | 14 => return self.add(Verb::Starve, &[node, 1 + call % 2]),
            15 => return self.add(Verb::VerifyBusy, &[node, group]),
            _ => return self.add(Verb::Damage, &[node, file, other * (call % 2)]),
        }
        // The group leaves the node and returns, so that its engine gets each kind of call.
        self.script(&format!("burst group={group} commands=40, place group={group} voters={other}, wait"));
        self.script(&format!("place group={group} voters={node}+{other}, wait"));
        self.place(Verb::Place, group);
        self.changes();
        self.script("serve, heal");
    }

    fn faults(&mut self) {
        let (victim, is_busy) = (self.node(), self.chance(2));
        self.add(if is_busy { Verb::Clients } else { Verb::Rest }, &[]);
        if is_busy || self.chance(3) {
            self.changes();
        }
        if self.chance(6) {
            let pieces = self.random.below(16);
            self.add(Verb::FleetBackup, &[pieces]);
        }
        self.fault(victim);
        if self.chance(2) {
            self.pass();
            self.changes();
        }
        if self.chance(4) {
            let second = self.node();
            self.fault(second);
        }
        if !self.chance(4) {
            self.add(Verb::Serve, &[]);
        }
        if self.chance(4) {
            // A hung disk, or a lost quorum, is noticed only after two election timeouts.
            self.script("pass 2200ms, serve");
        }
        if self.chance(2) {
            self.changes();
        }
        self.add_one_of([Verb::Heal, Verb::Heal, Verb::Heal, Verb::Check], &[]);
        self.pass();
    }

    fn fault(&mut self, victim: u64) {
        let other = self.other(victim);
        let group = self.group();
        match self.random.below(25) {
            0 | 1 => {
                let changes = self.random.pick([4, 12, 40]);
                let changes = 1 + self.random.below(changes);
                self.add(Verb::PowerFailAt, &[victim, changes]);
                self.changes();
            }
            2 => {
                self.add(Verb::PowerFailAll, &[]);
                for node in self.nodes.clone().into_iter().filter(|node| *node != victim) {
                    self.add(Verb::Start, &[node]);
                }
            }
            3 => self.add(Verb::Poison, &[victim, group]),
            4 | 5 => {
                let (ms, end) = (self.random.pick([10, 50]), self.random.pick([Verb::Kill, Verb::PowerFail]));
                self.add(Verb::Slow, &[victim, ms]);
                self.changes();
                self.add(end, &[victim]);
                self.add(Verb::Start, &[victim]);
            }
            6..12 => {
                self.add_one_of([Verb::Kill, Verb::Stop, Verb::Halt, Verb::PowerFail, Verb::Fill], &[victim]);
            }
            _ => {
                let [fault, _] = faults::draw(&mut SeededRng(self.random.below(u64::MAX)), victim, other);
                self.acts.push(fault);
            }
        }
    }

    /// Up to three changes, often of one group.
    fn changes(&mut self) {
        let mut group = self.group();
        for _ in 0..=self.random.below(3) {
            if self.chance(3) {
                group = self.group();
            }
            match self.random.below(16) {
                0..6 => self.place(Verb::Place, group),
                6..10 => {
                    let count = self.random.pick([10, 40, 120]);
                    self.add(Verb::Burst, &[group, count]);
                }
                10 => self.place(Verb::Create, group),
                11 => self.add(Verb::RemoveGroup, &[group]),
                _ => self.replace(group),
            }
            self.pass();
        }
    }

    fn replace(&mut self, group: u64) {
        self.add_one_of([Verb::RemoveGroup, Verb::RemoveGroup, Verb::Abandon], &[group]);
        self.add(Verb::Wait, &[]);
        if self.chance(2) {
            self.place(Verb::Create, group);
        } else {
            let (source, [voters, ..]) = (self.group(), self.placement());
            // The snapshots of the large states are not sent from memory.
            let kib = self.random.pick([0, 0, 600, 1100]);
            self.add(Verb::CreateFrom, &[group, source, voters, kib]);
        }
    }

    fn change_nodes(&mut self) {
        self.add(Verb::Clients, &[]);
        if self.nodes.len() <= 3 || self.nodes.len() == 4 && self.chance(2) {
            self.add_node();
            self.add(Verb::FleetJoin, &[]);
            self.changes();
        } else {
            let (node, dies) = (self.node(), self.random.below(2));
            self.nodes.retain(|other| *other != node);
            self.add(Verb::Retire, &[node, dies]);
        }
    }

    fn health_problem(&mut self) {
        let (node, poisoned, bloated) = (self.node(), self.group(), self.group());
        self.script(&format!("check, poison node={node} group={poisoned}"));
        self.script(&format!("burst group={poisoned} commands=10, bloat group={bloated}, prompt, serve"));
    }

    fn move_onto_dead_node(&mut self) {
        let (dead, group) = (self.node(), self.group());
        let others =
            self.nodes.iter().filter(|node| **node != dead).fold(0, |all, node| all * SET_BASE + node);
        self.script(&format!("check, kill {dead}"));
        self.add(Verb::Place, &[group, others % SET_BASE * SET_BASE + dead]);
        self.add(Verb::Wait, &[]);
        self.add(Verb::Place, &[group, others]);
        self.pass();
        self.script("serve, heal");
    }

    /// A move waits for a halted node, and is replaced by another one. One voter does not learn that from the catalog.
    fn outdated_catalog(&mut self) {
        let (group, mut nodes) = (self.group(), self.nodes.clone());
        // The first node mostly leads the catalog.
        let catalog = nodes.remove(0);
        nodes.sort_by_cached_key(|_| self.random.below(u64::MAX));
        let [outdated, halted, other, ..] = nodes[..] else { return };
        let both = other * SET_BASE + outdated;
        let (voters, leader, next) = self.random.pick([(outdated, outdated, other), (both, other, both)]);
        self.add(Verb::Place, &[group, voters, 0, leader]);
        self.script(&format!("check, halt {halted}"));
        self.add(Verb::Place, &[group, voters * SET_BASE + halted, 0, leader]);
        self.script(&format!("pass 200ms, block from={catalog} to={outdated}"));
        self.add(Verb::Place, &[group, next, 0, next % SET_BASE]);
        let ms = self.random.pick([100, 4000]);
        self.script(&format!("pass {ms}ms, start {halted}"));
        self.pass();
        self.add(Verb::Check, &[]);
    }

    /// The power fails during the first writes of a group. It mostly has one voter, because other voters would hide a loss.
    fn power_failure_of_new_group(&mut self) {
        let (node, group, sync_ms) = (self.node(), self.groups + 1, self.random.pick([0, 10, 50]));
        let second = if self.chance(4) { self.other(node) } else { 0 };
        self.add(Verb::Check, &[]);
        self.add(Verb::Create, &[group, second * SET_BASE + node]);
        self.script(&format!("wait, slow {node} sync={sync_ms}ms, burst group={group} commands=10"));
        self.pass();
        self.add(Verb::PowerFailAll, &[]);
    }

    fn crowd(&mut self) {
        let (leader, voters) = (self.node(), self.nodes.iter().fold(0, |all, node| all * SET_BASE + node));
        self.add(Verb::Crowd, &[30, voters, leader]);
        self.add(Verb::Rest, &[]);
        self.fault(leader);
        self.script("serve, heal");
    }

    fn place(&mut self, verb: Verb, group: u64) {
        let [voters, learners, preferred] = self.placement();
        self.add(verb, &[group, voters, learners, preferred]);
    }

    fn placement(&mut self) -> [u64; 3] {
        let mut nodes = self.nodes.clone();
        nodes.sort_by_cached_key(|_| self.random.below(u64::MAX));
        let count = self.random.pick([1, 2, 3, 3, 3, 3, 3, 3, 4, 5]);
        let learner = nodes.get(count).copied().filter(|_| self.chance(3));
        let preferred = nodes.first().copied().filter(|_| self.chance(3));
        nodes.truncate(count);
        nodes.sort_unstable();
        [
            nodes.iter().fold(0, |all, node| all * SET_BASE + node),
            learner.unwrap_or(0),
            preferred.unwrap_or(0),
        ]
    }

    /// Mostly so short that the next act meets the last one in flight.
    fn pass(&mut self) {
        let ms = self.random.pick([10, 40, 150, 800]);
        let ms = 1 + self.random.below(ms);
        self.add(Verb::Pass, &[ms]);
    }

    fn node(&mut self) -> u64 {
        pick(&mut self.random, &self.nodes)
    }

    fn other(&mut self, node: u64) -> u64 {
        std::iter::repeat_with(|| self.node()).find(|other| *other != node).unwrap_or(0)
    }

    /// Notes the node that the next act adds.
    fn add_node(&mut self) {
        self.last_node += 1;
        self.nodes.push(self.last_node);
    }

    fn group(&mut self) -> u64 {
        1 + self.random.below(self.groups)
    }

    fn chance(&mut self, one_in: u64) -> bool {
        self.random.below(one_in) == 0
    }

    fn add_one_of<const N: usize>(&mut self, verbs: [Verb; N], numbers: &[u64]) {
        self.acts.push(Act::new(self.random.pick(verbs), numbers));
    }

    /// Adds acts that are written as in a fixed case.
    #[expect(clippy::expect_used, reason = "the scripts are part of this file, whose test draws them")]
    fn script(&mut self, acts: &str) {
        self.acts.extend(acts.split(", ").map(|act| Workload::Fleet.parse_act(act).expect("a valid act")));
    }

    fn add(&mut self, verb: Verb, numbers: &[u64]) {
        self.acts.push(Act::new(verb, numbers));
    }
}

/// The operations. Most begin with a check, so that the model knows where each group is.
impl Draw {
    fn operation(&mut self) {
        let (node, group, flag) = (self.node(), self.group(), self.random.below(2));
        self.add(Verb::Check, &[]);
        self.add_one_of([Verb::Clients, Verb::Clients, Verb::Rest], &[]);
        match self.random.below(if self.has_machine_ids { 24 } else { 19 }) {
            0 | 1 => self.decommission(node, group),
            2 | 3 => {
                self.add(Verb::FleetReplace, &[node, flag]);
                self.swap(node);
            }
            4 | 5 => self.lose(node, flag),
            6 => {
                // Only a group of the survivor alone remembers the commands of former nodes.
                self.add(Verb::Place, &[group, node]);
                let second = self.nodes.iter().copied().find(|other| *other != node).unwrap_or(0);
                let (second, is_late) = self.random.pick([(0, 0), (second, 0), (second, 1)]);
                self.add(Verb::Survive, &[node, second, is_late]);
            }
            7 | 8 => self.full_followers(node, group),
            9 => self.add(Verb::Overflow, &[node]),
            10 => self.no_files(node, group),
            11..14 => {
                let behind = self.other(node) * self.random.below(2);
                self.add(Verb::Damage, &[node, 1 + flag, behind]);
            }
            14 | 15 => {
                let ([voters, ..], pieces) = (self.placement(), 1 + self.random.below(12));
                self.add(Verb::Split, &[voters, pieces, flag]);
            }
            16 if flag > 0 => self.add(Verb::Rot, &[node]),
            16 => self.add(Verb::SlowDrop, &[group]),
            19 => self.add(Verb::Wipe, &[node]),
            20 => self.script("roll wipe"),
            21..24 => {
                let ms = self.random.pick([300, 3000, 6000]);
                let ms = ms / 2 + self.random.below(ms / 2);
                if flag > 0 {
                    // Other voters would replace a replica that the late disk loses, and hide the loss.
                    self.add(Verb::Place, &[group, node]);
                }
                self.add(Verb::MountLate, &[node, ms]);
            }
            _ => self.add(Verb::Roll, &[]),
        }
    }

    fn decommission(&mut self, node: u64, group: u64) {
        if self.nodes.len() <= 3 && !self.chance(4) {
            self.add_node();
            self.add(Verb::FleetJoin, &[]);
        }
        if self.chance(2) {
            // After the longer time, the leader of the catalog knows who is silent.
            let (victim, ms) = (self.node(), self.random.pick([0, 3000]));
            self.fault(victim);
            self.add(Verb::Pass, &[ms]);
        }
        let raced = if self.chance(4) { group } else { 0 };
        self.add(Verb::Decommission, &[node, raced]);
        // If the removal is refused, the node stays without further acts.
        if self.nodes.len() > 3 {
            self.nodes.retain(|other| *other != node);
        }
    }

    /// One voter of a group is removed while another one is silent, and there are spare nodes for both.
    fn decommission_beside_silent_voter(&mut self) {
        let (leader, group, ms) = (self.node(), self.group(), 2000 + self.random.below(2000));
        self.add(Verb::Check, &[]);
        let [silent, removed] = self.lead(leader, group);
        self.add_one_of([Verb::Kill, Verb::Halt, Verb::Isolate], &[silent]);
        self.script(&format!("pass {ms}ms, decommission {removed}"));
    }

    fn lose(&mut self, node: u64, replaces_first: u64) {
        let second = (self.nodes.len() > 4 && self.chance(2)).then(|| self.other(node));
        self.add(Verb::Lose, &[second.unwrap_or(0) * SET_BASE + node, replaces_first]);
        second.into_iter().chain([node]).for_each(|lost| self.swap(lost));
    }

    fn full_followers(&mut self, leader: u64, group: u64) {
        let followers = self.lead(leader, group);
        followers.into_iter().for_each(|follower| self.add(Verb::Fill, &[follower]));
        let way = 1 + self.random.below(3);
        self.add(Verb::Escape, &[group, way]);
        self.add(Verb::Heal, &[]);
    }

    /// A follower returns, and needs old entries or a snapshot of a leader that can open no file.
    fn no_files(&mut self, leader: u64, group: u64) {
        let [follower, _] = self.lead(leader, group);
        // After a restart, the leader could not even note the follower's start, and would not get as far as its groups.
        self.script(&format!("halt {follower}, pass 1500ms, burst group={group} commands=60, wait"));
        self.script(&format!("no-files {leader}, start {follower}, pass 1000ms, check"));
    }

    fn failover(&mut self) {
        let (victim, (groups, micros)) =
            (self.node(), self.random.pick([(600, 100), (600, 600), (1200, 600)]));
        self.add(Verb::FleetFailover, &[groups, victim, micros]);
    }

    /// Moves a group to this leader and two followers, which it returns.
    fn lead(&mut self, leader: u64, group: u64) -> [u64; 2] {
        let first = self.other(leader);
        let second = self.nodes.iter().copied().find(|node| ![leader, first].contains(node)).unwrap_or(first);
        self.script(&format!("place group={group} voters={leader}+{first}+{second} leader={leader}, check"));
        [first, second]
    }

    /// Notes that a new node takes the place of this one.
    fn swap(&mut self, node: u64) {
        self.nodes.retain(|other| *other != node);
        self.add_node();
    }
}

/// Automatic placement.
impl Draw {
    fn balancing(&mut self) {
        let (groups, copies) = (6 + self.random.below(8), self.random.pick([1, 2, 3, 3, 3, 3]));
        let (moves_max, zones) = (self.random.pick([1, 2, 64]), self.random.pick([0, 0, 2, 3]));
        self.add(Verb::Balance, &[groups, copies, moves_max, zones]);
        for _ in 0..2 {
            let node = self.node();
            match self.random.below(8) {
                0 | 1 => self.operation(),
                2 if copies == 3 && groups.is_multiple_of(2) => {
                    let drained = self.nodes.iter().copied().rfind(|other| *other != node);
                    self.add(Verb::Away, &[node, drained.unwrap_or(0)]);
                }
                2 => self.add(Verb::Away, &[node]),
                _ => self.automatic_moves(node),
            }
        }
        if copies == 1 && moves_max == 1 {
            self.add(Verb::Stall, &[]);
        } else if self.chance(4) {
            let (node, group) = (self.node(), balance::FIRST + self.random.below(groups));
            self.script(&format!("drain {node}, fatal group={group}"));
            self.attempt_skip(group);
            self.add(Verb::Check, &[]);
        }
    }

    /// A node joins or is drained, and a fault may meet the moves that follow.
    fn automatic_moves(&mut self, drained: u64) {
        self.add(Verb::Clients, &[]);
        if self.chance(5) {
            self.add(Verb::Pause, &[]);
        }
        if self.nodes.len() < 5 && self.chance(2) {
            self.add_node();
            self.add(Verb::FleetJoin, &[]);
        } else {
            self.add(Verb::Drain, &[drained]);
        }
        self.add(Verb::AwaitMove, &[]);
        let victim = self.node();
        match self.random.below(4) {
            0 => {}
            1 => self.add_one_of([Verb::Kill, Verb::Fill], &[victim]),
            _ => {
                self.fault(victim);
                self.faults();
            }
        }
        self.add(Verb::Balanced, &[]);
    }
}

/// Clusters with learners of the catalog. They get no operations, which count on the vote of each node.
impl Draw {
    fn with_learners(mut self, is_large: bool) -> Acts {
        let size = if is_large || self.chance(6) {
            NODES_MAX - self.random.below(NODES_MAX - LARGE_NODES_MIN + 1)
        } else {
            5 + self.random.below(5)
        };
        let voters = self.random.pick([3, 3, 5]);
        self.nodes = (1..=size).collect();
        self.add(Verb::Names, &[]);
        self.add(Verb::FleetForm, &[size, self.has_machine_ids.into(), 0, voters]);
        (1..=self.groups).for_each(|group| self.place(Verb::Create, group));
        self.add(Verb::Wait, &[]);
        for _ in 0..2 {
            self.faults();
            self.half_broken_link();
        }
        let lookups = self.random.pick(["slow", "failing", "several", "wrong"]);
        self.script(&format!("lookups {lookups}, restart-proxies for=20ms, progress, check"));
        let (groups, copies) = (size + self.random.below(8), self.random.pick([3, 3, 3, 5]));
        let (zones, absence) = (self.random.pick([0, 3]), self.random.pick([3, 6]));
        self.add(Verb::Balance, &[groups, copies, 64, zones]);
        self.add(Verb::Absence, &[absence]);
        if self.chance(2) {
            let by = 1 + self.random.below(2);
            self.add(Verb::StandStill, &[balance::FIRST, by]);
        }
        let failures = 2 + self.random.below(3);
        let by = if self.chance(4) { " by=no-dial" } else { "" };
        self.script(&format!("clients, fail-in-turn nodes={failures}{by}"));
        Acts(self.acts)
    }

    /// The fault hits the leader of a group, or one of its followers. Sometimes it is a whole cut instead, while all disks or links are slow.
    fn half_broken_link(&mut self) {
        let (leader, group) = (self.node(), self.group());
        let [follower, _] = self.lead(leader, group);
        let (victim, other) = self.random.pick([(leader, follower), (follower, leader)]);
        match self.random.below(7) {
            6 => {
                let slow_links = self.random.pick(["lag 150ms", "bandwidth 200kB"]);
                self.script(slow_links);
                self.add(Verb::Isolate, &[victim]);
            }
            5 => {
                self.script("rest");
                for node in self.nodes.clone() {
                    let ms = self.random.pick([10, 800, 2000, 2000]);
                    self.add(Verb::Slow, &[node, ms]);
                }
                self.add(Verb::Isolate, &[victim]);
            }
            0 => self.add(Verb::DropLargeAll, &[]),
            1 => self.add(Verb::DropLarge, &[victim, other]),
            _ => self.add_one_of([Verb::DropLarge, Verb::NoDial, Verb::NoAccept], &[victim]),
        }
        self.script("progress, check");
    }
}

/// Skipped entries.
impl Draw {
    /// Moves and faults meet a fatal command, and two attempts to skip it. The group may stay stopped during the next episodes.
    fn skip(&mut self) {
        let (group, victim) = (self.group(), self.node());
        self.add_one_of([Verb::Clients, Verb::Rest], &[]);
        if self.chance(2) {
            self.fault(victim);
            self.add(Verb::Serve, &[]);
        }
        if self.chance(2) {
            self.place(Verb::Place, group);
            self.pass();
        }
        self.add(Verb::Fatal, &[group]);
        for _ in 0..2 {
            self.attempt_skip(group);
            match self.random.below(3) {
                0 => self.place(Verb::Place, group),
                1 => self.changes(),
                _ => self.add(Verb::Serve, &[]),
            }
            self.add(Verb::Heal, &[]);
        }
        if self.chance(3) {
            // With more replicas, each reason for a refusal would hide the others.
            let learner = self.other(victim);
            self.script(&format!("place group={group} voters={victim} learners={learner}"));
            self.script(&format!("skip-wrong group={group}"));
        }
    }

    /// A fault begins just before the call, or during it.
    fn attempt_skip(&mut self, group: u64) {
        let (caller, victim, is_early) = (self.node(), self.node(), self.chance(3));
        let (before, during) = (self.random.pick([100, 300, 2500]), self.random.below(30));
        self.add(Verb::Pass, &[before]);
        if is_early {
            self.fault(victim);
        }
        self.script(&format!("skip group={group} node={caller}, pass {during}ms"));
        if !is_early {
            self.fault(victim);
        }
        self.add(Verb::Wait, &[]);
    }
}

/// Imports and the time.
impl Draw {
    /// Faults meet two attempts at an import. The next check completes it.
    fn import(&mut self) {
        let [voters, ..] = self.placement();
        self.script("heal, clients");
        for _ in 0..2 {
            let (victim, ms) = (self.node(), self.random.below(120));
            if self.chance(3) {
                self.wrong_clock(victim);
            }
            self.add(Verb::Import, &[voters]);
            self.add(Verb::Pass, &[ms]);
            if self.chance(3) {
                self.script("power-fail-all, heal");
            }
            self.fault(victim);
            self.script("pass 2000ms");
        }
        if self.chance(3) {
            self.operation();
        }
    }

    /// Timers run while one clock goes wrong, and another fault may hit any node.
    fn timers(&mut self) {
        let (wrong, victim, group) = (self.node(), self.node(), self.group());
        self.script(&format!("heal, ticket node={victim} group={group}"));
        self.pass();
        self.wrong_clock(wrong);
        self.add(Verb::Ticket, &[wrong, group]);
        self.changes();
        self.fault(victim);
        for node in self.nodes.clone() {
            self.script(&format!("ticket node={node} group={group}, pass 700ms"));
        }
    }

    fn wrong_clock(&mut self, node: u64) {
        match self.random.pick([None, None, Some(0), Some(300)]) {
            Some(percent) => self.add(Verb::ClockRate, &[node, percent]),
            None => self.add_one_of([Verb::ClockAhead, Verb::ClockBack], &[node]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_draw_all_acts_but_those_that_others_include() {
        let drawn: Vec<Acts> = (0..300).map(|seed| draw(seed, false)).collect();
        assert!(drawn.iter().all(|acts| Workload::Fleet.parse(&acts.to_string()).as_ref() == Ok(acts)));
        let missing = Workload::Fleet.verbs().filter(|verb| !drawn.iter().any(|acts| acts.has(&[*verb])));
        // `await-raise` lets an hour pass, which would take the time of many other runs. Only its case plays it.
        assert_eq!(
            Vec::from_iter(missing.map(Verb::name)),
            ["fix", "clock-right", "mend", "read", "defaults", "await-raise"]
        );
    }
}
