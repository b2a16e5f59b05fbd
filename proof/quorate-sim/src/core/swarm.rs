//! Random schedules: crashes between any two effects, lost, duplicated and reordered messages, partitions, slow disks,
//! drifting clocks, membership changes, transfers and snapshots. At the end everything is healed, and the cluster must
//! recover.
//!
//! Each seed draws its own faults, rates, number of nodes and settings.

use std::collections::BTreeSet;

use quorate_core::{ChangeRefusal, Membership, Rule, VoterAttributes};

use crate::core::cluster::{Announce, Hints};
use crate::core::failover::FailoverModes;
use crate::core::faults::Delayed;
use crate::core::settings::Faults;
use crate::core::wire::{Body, Envelope};
use crate::core::{Cluster, Ids, rules, settings, tables};
use crate::invariants::quorum::{commits, may_lead, serves};
use crate::plan::Plan;
use crate::trace::Trace;
use quorate_check::rng::SeededRng;

/// Random effects that a node tries until it finds one to do.
const TRIES: u64 = 8;
/// Maximum reads that wait at one node.
const READS_MAX: usize = 8;

/// Maximum parts of a step, each with its own random numbers, and the first part that belongs to the faults.
const PARTS_MAX: u64 = 256;
const FAULTS_FROM: u64 = 32;

pub(crate) struct Chaos<L: Ids> {
    pub(crate) cluster: Cluster<L>,
    seed: u64,
    plan: Plan,
    step: u64,
    part: u64,
    /// Acts done.
    pub(crate) acts: u64,
    pub(crate) rng: SeededRng,
    pub(crate) faults: Faults,
    /// Messages held back.
    pub(crate) delayed: Vec<Delayed<L>>,
    /// Whether faults happen now. Between these storms the cluster makes progress.
    pub(crate) storm: bool,
    /// An operator must end some joint membership.
    pub(crate) by_hand: bool,
}

impl<L: Ids> Chaos<L> {
    pub(crate) fn new(seed: u64, mut rng: SeededRng, plan: &Plan, trace: Option<Trace>) -> Self {
        let (mut options, mut faults) = (settings::options(&mut rng), settings::faults(&mut rng));
        let mut failover_rng = SeededRng::of(seed, 0, 2);
        let failover = FailoverModes::draw(&mut failover_rng);
        // Most of a quick failover needs pre-votes.
        options.pre_vote |= failover.is_quick() && failover_rng.chance(3, 4);
        let mut cluster: Cluster<L> = Cluster::new(options, seed, trace);
        let mut variant_rng = SeededRng::of(seed, 0, 3);
        faults.tables = variant_rng.chance(1, 4);
        cluster.hints = *variant_rng.pick(&[Hints::None, Hints::None, Hints::True, Hints::Wrong]).unwrap();
        let announces = [Announce::Committed, Announce::Committed, Announce::Applied, Announce::LikeOpenraft];
        cluster.announce = *variant_rng.pick(&announces).unwrap();
        faults.fetch = *SeededRng::of(seed, 0, 4).pick(&[0, 0, 0, 0, 30, 300]).unwrap();
        cluster.say(|| {
            format!("{:?} {failover:?} {:?} hints: {:?}", cluster.options, cluster.announce, cluster.hints)
        });
        cluster.say(|| format!("{faults:?}"));
        let voters = if faults.hasty { 4 } else { 1 + rng.below(7) };
        for _ in 0..voters + rng.below(3) {
            let clock = settings::clock(&mut rng, &cluster.options, faults.wild_clocks);
            cluster.add_node(clock);
        }
        cluster.lease_reads = !faults.wild_clocks;
        cluster.set_failover(failover, failover_rng.next_u64());
        cluster.saves_commit = SeededRng::of(seed, 0, 0).chance(1, 2);
        cluster.sends_state = faults.durable_state && rng.chance(1, 2);
        let members: BTreeSet<u64> = (1..=voters).collect();
        let rule = if faults.rules { rules::draw(&mut rng, members) } else { Rule::Majority(members) };
        if faults.attributes {
            let drawn: Vec<_> =
                cluster.ids().into_iter().map(|id| (id, settings::attributes(&mut rng, id))).collect();
            let log_only = |voter| drawn.iter().any(|(id, attributes)| *id == voter && attributes.log_only);
            // A leader refuses a change after which log-only voters alone could commit.
            let may_be = !commits(&Membership::with_rules([rule.clone()], []), log_only);
            for (id, VoterAttributes { log_only, priority }) in drawn {
                cluster.set_attributes(id, VoterAttributes { log_only: log_only && may_be, priority });
            }
        }
        let table = faults
            .tables
            .then(|| tables::draw(&mut variant_rng, rule.clone(), &BTreeSet::from_iter(cluster.ids())));
        let table = table.flatten().filter(|table| may_lead(table, 1));
        let membership = table.unwrap_or_else(|| Membership::with_rules([rule], []));
        cluster.initialize_as(1, membership.clone());
        if rng.chance(1, 4) && voters > 1 {
            cluster.initialize_as(2, membership);
        }
        Self { seed, plan: plan.clone(), rng, faults, ..Self::without_faults(cluster) }
    }

    pub(crate) fn without_faults(cluster: Cluster<L>) -> Self {
        Self {
            cluster,
            seed: 0,
            plan: Plan::default(),
            step: 0,
            part: 0,
            acts: 0,
            rng: SeededRng(0),
            faults: Faults::default(),
            delayed: Vec::new(),
            storm: false,
            by_hand: false,
        }
    }

    /// Seeds the random numbers of the next part of this step. Leaving out one part does not change the others.
    fn next_part(&mut self) {
        self.part += 1;
        self.rng = SeededRng::of(self.seed, self.step, self.part);
    }

    /// Seeds the random numbers of the recovery, independent of the number of steps.
    pub(crate) fn begin_recovery(&mut self) {
        (self.step, self.part) = (u64::MAX / PARTS_MAX, 0);
        self.next_part();
        self.cluster.rng = SeededRng::of(self.seed, self.step, PARTS_MAX);
    }

    /// Whether to do an act now: `rate` times in 1000, unless the plan leaves it out.
    pub(crate) fn strikes(&mut self, rate: u64) -> bool {
        if rate == 0 {
            return false;
        }
        self.next_part();
        let strikes = self.rng.chance(rate, 1000) && self.plan.does(self.step * PARTS_MAX + self.part);
        self.acts += u64::from(strikes);
        strikes
    }

    /// A random node that is up and not paused.
    pub(crate) fn any_up(&mut self) -> Option<u64> {
        self.rng.pick(&self.cluster.awake()).copied()
    }

    pub(crate) fn step(&mut self) {
        self.plan.begin_step();
        (self.step, self.part) = (self.step + 1, 0);
        self.cluster.rng = SeededRng::of(self.seed, self.step, PARTS_MAX);
        let committed = self.cluster.oracle.committed_log.end();
        if self.strikes(1000) {
            self.go_on();
        }
        self.part = FAULTS_FROM;
        if self.cluster.oracle.committed_log.end() > committed
            && self.strikes(100 * self.faults.crash_after_commit)
        {
            self.crash_after_commit();
        }
        self.fault();
        if self.strikes(50) {
            self.read_everywhere();
        }
        if self.cluster.failover.is_quick() && self.strikes(20) {
            self.report_reachability();
        }
        self.fetches();
    }

    /// Normal operation: a message arrives, a node works, time passes, or a client sends a request.
    fn go_on(&mut self) {
        let roll = self.rng.below(1000);
        match roll {
            0..500 => self.deliver(),
            500..820 => self.work(),
            820..900 if self.faults.siege && roll > 840 => self.work(),
            820..900 => self.pass_time(),
            _ => self.client(),
        }
    }

    /// Reads at every node that believes to lead, by its lease or by a quorum.
    fn read_everywhere(&mut self) {
        for id in self.cluster.ids() {
            if !self.cluster.is_awake(id) {
                continue;
            }
            if self.cluster.lease_reads {
                self.cluster.read_leased(id);
            }
            if self.cluster.node(id).reads.len() < READS_MAX && self.rng.chance(1, 4) {
                let _ = self.cluster.read(id);
            }
        }
    }

    pub(crate) fn deliver(&mut self) {
        let count = self.cluster.net.len() as u64;
        if count == 0 {
            return;
        }
        let at = if self.rng.chance(self.faults.in_order, 10) { 0 } else { self.rng.below(count) as usize };
        let link = (self.cluster.net[at].from, self.cluster.net[at].to);
        if self.cluster.slow.contains(&link) && !self.rng.chance(1, 16) {
            let waits = self.cluster.net.remove(at);
            self.cluster.net.push(waits);
            return;
        }
        let droppable = !matches!(self.cluster.net[at].body, Body::Lost);
        if droppable && self.storm && self.strikes(self.faults.drop) {
            let envelope = self.cluster.net.remove(at);
            self.cluster.tell(envelope.to, || {
                format!("{}->{} {} is dropped", envelope.from, envelope.to, envelope.body)
            });
            self.cluster.tally.dropped += 1;
            self.cluster.lose(envelope);
            return;
        }
        let is_request = self.cluster.net[at].body.is_request();
        if is_request && self.strikes(self.faults.duplicate) {
            // The copy arrives later, and no caller waits for its response.
            let copy = Envelope { req: 0, ..self.cluster.net[at].clone() };
            self.cluster.tally.duplicated += 1;
            self.cluster.net.push(copy);
        }
        if matches!(self.cluster.net[at].body, Body::VoteReply(_)) && self.strikes(self.faults.duplicate) {
            return self.deliver_twice(at);
        }
        let Envelope { from, to, req, .. } = self.cluster.net[at];
        if is_request && req != 0 && self.strikes(self.faults.give_up) {
            self.cluster.tally.late += 1;
            self.cluster.net[at].req = 0;
            self.cluster.net.push(Envelope { from: to, to: from, req, body: Body::Lost });
            return;
        }
        self.cluster.deliver(at);
    }

    pub(crate) fn work(&mut self) {
        let Some(id) = self.any_up() else { return };
        let cluster = &mut self.cluster;
        if self.rng.chance(self.faults.eager, 10) {
            // With a slow disk, this work does not become durable yet.
            let slow = self.rng.chance(self.faults.slow_disk, 10);
            cluster.node_mut(id).disk_hangs = slow;
            cluster.tally.stalls += u64::from(slow);
            cluster.work(id);
            cluster.node_mut(id).disk_hangs = false;
            return;
        }
        for _ in 0..TRIES {
            if self.effect(id) {
                return;
            }
        }
    }

    /// Tries one random effect of a node. Returns whether there was anything to do.
    pub(crate) fn effect(&mut self, id: u64) -> bool {
        let cluster = &mut self.cluster;
        let peers = cluster.nodes.len() as u64;
        let peer = 1 + self.rng.below(peers);
        match self.rng.below(17) {
            0..3 => cluster.write(id),
            3..5 => cluster.flush(id, 1 + self.rng.below(4) as usize),
            5 => cluster.apply_begin(id),
            6 => cluster.apply_end(id),
            7 => cluster.install_begin(id) | cluster.build_begin(id),
            8 => cluster.install_end(id),
            9 => cluster.build_end(id),
            10 => cluster.take_over(id),
            11 if peer != id => cluster.ask(id, peer),
            12 if peer != id => cluster.heartbeat(id, peer),
            13 if peer != id => cluster.append_begin(id, peer),
            14 => cluster.append_end(id, self.rng.below(3)),
            15 if peer != id => cluster.send_snapshot(id, peer),
            16 => cluster.pass_commit_on(id),
            _ => false,
        }
    }

    fn pass_time(&mut self) {
        if self.faults.siege {
            return self.wake_next();
        }
        if self.rng.chance(self.faults.early_timeouts, 10) {
            return self.wake_one();
        }
        self.cluster.now_us += match self.rng.below(10) {
            0..6 => self.rng.below(10_000),
            6..9 => self.rng.below(60_000),
            _ => self.rng.below(400_000),
        };
        for id in self.cluster.ids() {
            if self.rng.chance(4, 5) {
                self.cluster.timeout(id);
            }
        }
    }

    /// Jumps to the deadline of one node; the others notice later.
    fn wake_one(&mut self) {
        let Some(id) = self.any_up() else { return };
        let Some(missing) = self.missing_us(id) else { return };
        self.cluster.now_us += missing;
        self.cluster.timeout(id);
    }

    /// Jumps to the next deadline of any node.
    fn wake_next(&mut self) {
        let missing =
            self.cluster.awake().into_iter().filter_map(|id| Some((self.missing_us(id)?, id))).min();
        let Some((missing, id)) = missing else { return };
        self.cluster.now_us += missing;
        self.cluster.timeout(id);
    }

    /// Time until just after a node's deadline.
    pub(crate) fn missing_us(&self, id: u64) -> Option<u64> {
        Some(self.cluster.due_in_us(id)? + 2_000)
    }

    /// A random node that believes to lead, even if there are others.
    pub(crate) fn any_leader(&mut self) -> Option<u64> {
        let mut leading = self.cluster.awake();
        leading.retain(|id| self.cluster.node(*id).replica.leading().is_some());
        self.rng.pick(&leading).copied()
    }

    fn client(&mut self) {
        let Some(any) = self.any_up() else { return };
        let id = if self.rng.chance(1, 10) { any } else { self.any_leader().unwrap_or(any) };
        match self.rng.below(10) {
            roll if roll < self.faults.writes => {
                let count = 1 + self.rng.below(6);
                let _ = self.cluster.propose(id, count);
            }
            0..8 => {
                let _ = self.cluster.read(id);
            }
            _ if self.cluster.lease_reads => {
                self.cluster.read_leased(id);
            }
            _ => {}
        }
    }

    fn fault(&mut self) {
        self.release_delayed();
        self.acts();
        self.next_part();
        if self.rng.chance(15, 1000) {
            self.storm = !self.storm;
        }
        if !self.storm {
            return self.mend();
        }
        if self.strikes(self.faults.crash) {
            self.crash();
        }
        if self.strikes(self.faults.partition) {
            self.partition();
        }
        if self.faults.hasty {
            self.haste();
        }
        self.inject_faults();
        self.operator();
        self.next_part();
        if self.rng.chance(1, 3) {
            self.mend();
        }
    }

    /// Repairs some of the faults.
    fn mend(&mut self) {
        if self.strikes(40) {
            let down = self.cluster.nodes.values().filter(|node| !node.up && !node.gone).map(|node| node.id);
            let down: Vec<u64> = down.collect();
            if let Some(id) = self.rng.pick(&down).copied() {
                self.restart(id);
            }
        }
        if self.strikes(5) {
            self.mend_disks();
        }
        if self.strikes(self.faults.heal) {
            self.cluster.heal();
        }
    }

    fn operator(&mut self) {
        if self.strikes(self.faults.change) {
            self.change();
        }
        if self.strikes(10 * self.faults.wipe) {
            self.replace_gone();
        }
        if self.strikes(self.faults.transfer)
            && let Some(leader) = self.any_leader()
        {
            let to = *self.rng.pick(&self.cluster.ids()).unwrap();
            self.cluster.transfer(leader, to);
        }
        if self.strikes(self.faults.elect)
            && let Some(id) = self.any_up()
        {
            let pre_vote = self.rng.chance(1, 2);
            self.cluster.elect(id, pre_vote);
        }
        if self.strikes(self.faults.change)
            && let Some(leader) = self.any_leader()
        {
            self.cluster.refresh(leader);
        }
        if self.strikes(self.faults.snapshot)
            && let Some(id) = self.any_up()
        {
            self.cluster.replica(id).snapshot_now();
            if self.rng.chance(1, 2) {
                let upto = self.rng.below(40);
                self.cluster.replica(id).purge(upto);
                self.cluster.settle(id);
            }
        }
    }

    /// Adds or removes one voter as soon as there is a leader.
    fn haste(&mut self) {
        let Some(leader) = self.any_leader() else { return };
        let new = self.cluster.node(leader).replica.uncommitted_first().is_some();
        if self.strikes(if new { 500 } else { 5 }) {
            let effective = &self.cluster.node(leader).replica.effective_membership().membership;
            let (voters, learners) = (effective.voters(), effective.learners().clone());
            let voters = self.one_apart(voters);
            let next = Membership::with_rules([self.rule_of(voters)], learners);
            self.propose_members(leader, next, None);
        }
    }

    /// A rule for these voters: a majority, unless this run has others.
    pub(crate) fn rule_of(&mut self, voters: BTreeSet<u64>) -> Rule<u64> {
        if self.faults.rules && !voters.is_empty() {
            rules::draw(&mut self.rng, voters)
        } else {
            Rule::Majority(voters)
        }
    }

    pub(crate) fn one_apart(&mut self, mut voters: BTreeSet<u64>) -> BTreeSet<u64> {
        let node = *self.rng.pick(&self.cluster.ids()).unwrap();
        if !voters.remove(&node) {
            voters.insert(node);
        }
        voters
    }

    /// Proposes a change if the nodes that are not permanently gone can still form a quorum.
    pub(crate) fn propose_members(&mut self, leader: u64, next: Membership<u64>, finish: Option<bool>) {
        let Some((next, goal)) = self.tabulated(leader, next, finish.is_some()) else { return };
        let is_left = |id| !self.cluster.node(id).gone;
        if goal.iter().chain([&next]).all(|each| serves(each, &self.cluster.oracle.log_only, is_left)) {
            let propose = |cluster: &mut Cluster<L>| match &goal {
                Some(goal) => cluster.change_through(leader, next.clone(), goal.clone()),
                None => cluster.change(leader, next.clone(), finish),
            };
            self.by_hand |= next.is_joint() && finish.is_none();
            let until = self.cluster.node(leader).clock.at(self.cluster.now_us)
                + self.cluster.options.election_timeout_min;
            while propose(&mut self.cluster) == Err(ChangeRefusal::Unsafe)
                && self.cluster.pause_commit(leader, &next, until)
                // The operator may also give up.
                && self.rng.chance(7, 8)
            {
                self.swiftly(1, |_| false);
            }
        }
    }

    /// In a run with tables, usually replaces a change by one to a table with its last rule. Returns the next membership, and the goal
    /// if there are two steps. `None` if the table is invalid.
    fn tabulated(
        &mut self,
        leader: u64,
        next: Membership<u64>,
        has_two_steps: bool,
    ) -> Option<(Membership<u64>, Option<Membership<u64>>)> {
        let rule = next
            .rules()
            .next_back()
            .filter(|_| self.faults.tables && next.is_valid() && self.rng.chance(7, 8));
        let Some(rule) = rule else { return Some((next, None)) };
        let goal = tables::draw(&mut self.rng, rule, next.learners())?;
        let old = &*self.cluster.node(leader).replica.effective_membership().membership;
        Some(match self.rng.below(8) {
            // A faulty joint configuration, which ignores the goal. Refused, unless the second step happens to be safe.
            0 => (old.clone(), Some(goal)),
            roll if has_two_steps || roll < 3 => (tables::joint(old, &goal), Some(goal)),
            _ => (goal, None),
        })
    }

    fn change(&mut self) {
        let Some(leader) = self.any_leader() else { return };
        let effective = self.cluster.node(leader).replica.effective_membership().membership.clone();
        let ids: Vec<u64> =
            self.cluster.ids().into_iter().filter(|id| !self.cluster.node(*id).gone).collect();
        let mut some =
            || -> BTreeSet<u64> { ids.iter().filter(|_| self.rng.chance(1, 2)).copied().collect() };
        let (target, learners) = (some(), some());
        let Some(current) = tables::rules_like(&effective).pop() else { return };
        // A change of the rule alone, or of the voters as well.
        let target = if self.faults.rules && self.rng.chance(1, 3) { current.voters() } else { target };
        if target.is_empty() {
            return;
        }
        let target = self.rule_of(target);
        let next = match self.rng.below(6) {
            0 | 1 => {
                let voters = self.one_apart(current.voters());
                Membership::with_rules([self.rule_of(voters)], learners)
            }
            // Refused, unless it happens to be a valid change.
            5 => Membership::with_rules([target], learners),
            2 => effective.to_uniform(true),
            3 => {
                // One of the current configurations, or an additional one.
                let mut rules = tables::rules_like(&effective);
                let at = self.rng.below(rules.len() as u64) as usize;
                if self.rng.chance(1, 2) {
                    rules = vec![rules.swap_remove(at)]
                } else {
                    rules.push(target)
                }
                Membership::with_rules(rules, learners)
            }
            _ => Membership::with_rules([current, target], learners),
        };
        let retain = self.rng.chance(1, 2);
        // If an operator changes members in single steps, the leader does not end the joint membership itself.
        let finish = (next.is_joint() && self.rng.chance(3, 4)).then_some(retain);
        self.propose_members(leader, next, finish);
    }
}
