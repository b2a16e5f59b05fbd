//! The end of a schedule: the faults stop for all nodes or for a majority, and the cluster must recover.

use std::collections::BTreeSet;

use quorate_core::{Membership, ServerState, VoterAttributes};

use crate::core::deliver::BACKOFF_US;
use crate::core::swarm::Chaos;
use crate::core::{Cluster, Ids};
use crate::invariants::i18_liveness::{Calm, Recovery, Stage};
use crate::invariants::quorum::{is_tabulated, may_lead, serves};

/// Maximum time step, so that peers that were left alone are contacted again in time.
const PASS_MAX_US: u64 = 20_000;
/// One in this many seeds also checks for a long stable period.
const CALM_ONE_IN: u64 = 100;
/// Election timeouts between the recovery and the stable period.
const SETTLE_TIMEOUTS: u64 = 5;
/// How often a recovery may start over because a node with a flapping link won an election.
const DESERTED_MAX: u64 = 20;
/// How often a leader may hand over to a preferred voter with a flapping link in a stable period.
const TRANSFERS_MAX: usize = 10;
/// Requests allowed in a stable period without a reason of their own, for remaining catch-up.
const REQUESTS_SPARE: u64 = 1000;

/// The nodes that must recover, and the remaining faults of the others.
struct Sides {
    core: BTreeSet<u64>,
    /// Nodes whose links to the core repeatedly fail and recover, each with the time of its next change.
    flapping: Vec<(u64, u64)>,
    /// Number of nodes that are up, but whose links to or from the core are broken.
    lost: u64,
    /// How often such a flapping node was the leader when its links failed.
    deserted: u64,
}

impl<L: Ids> Cluster<L> {
    /// I18 for a script: all faults end, and all nodes must recover.
    pub(crate) fn recovered(mut self) -> Self {
        self.calm();
        for id in self.ids() {
            self.node_mut(id).disk_hangs = false;
            if !self.node(id).up {
                self.restart(id);
            }
        }
        let mut chaos = Chaos::without_faults(self);
        chaos.faults.attributes =
            chaos.cluster.nodes.values().any(|node| node.attributes != VoterAttributes::default());
        chaos.faults.tables = chaos.memberships().iter().any(is_tabulated);
        chaos.recover_among(chaos.cluster.awake().into_iter().collect());
        chaos.cluster
    }
}

impl<L: Ids> Chaos<L> {
    /// I18: a leader, a write, all nodes in step, and then no more changes of leader.
    pub(crate) fn recover(&mut self) {
        self.begin_recovery();
        self.release_all();
        self.cluster.calm();
        for id in self.cluster.ids() {
            if !self.cluster.node(id).up {
                self.cluster.restart(id);
            }
        }
        let mut nodes = self.cluster.nodes.values();
        if !nodes.any(|node| node.replica.effective_membership().log_id.is_some()) {
            return;
        }
        let mut sides = self.sides();
        self.come_back(&mut sides);
        if !self.faults.wild_clocks && self.rng.chance(1, CALM_ONE_IN) {
            self.stay_calm(&mut sides);
        }
    }

    /// All faults end except that `lost` stays down. If the others can elect a leader, they must recover. Then `lost` restarts.
    pub(crate) fn recover_without(&mut self, lost: u64) {
        self.release_all();
        self.cluster.calm();
        for id in self.cluster.ids() {
            if id != lost && !self.cluster.node(id).up {
                self.cluster.restart(id);
            }
        }
        let core: BTreeSet<u64> = self.cluster.awake().into_iter().collect();
        if self.must_recover(&self.memberships(), &core) {
            self.cluster.say(|| format!("all faults end, but {lost} stays down"));
            self.recover_among(core);
        }
        self.cluster.restart(lost);
    }

    /// These nodes must recover, while the others and all links stay as they are.
    pub(crate) fn recover_among(&mut self, core: BTreeSet<u64>) {
        self.come_back(&mut Sides { core, flapping: Vec::new(), lost: 0, deserted: 0 });
    }

    /// Half of the seeds heal all nodes. The others heal a core that can elect a leader by every membership that
    /// counts now or may count later.
    fn sides(&mut self) -> Sides {
        let mut others: Vec<u64> = self.cluster.ids();
        others.retain(|id| !self.cluster.node(*id).gone);
        let mut sides = Sides { core: BTreeSet::new(), flapping: Vec::new(), lost: 0, deserted: 0 };
        // An uncommitted membership may be known only to the node that bootstrapped it.
        let founded = self.cluster.oracle.committed_log.end() > 0;
        if self.rng.chance(1, 2) || !founded {
            sides.core.extend(others);
            self.cluster.say(|| "all faults end".to_string());
            return sides;
        }
        let memberships = self.memberships();
        while !others.is_empty() && !self.must_recover(&memberships, &sides.core) {
            sides.core.insert(others.swap_remove(self.rng.below(others.len() as u64) as usize));
        }
        self.cluster.say(|| format!("all faults end for {:?}", sides.core));
        for id in others {
            self.break_off(id, &mut sides);
        }
        sides
    }

    /// Whether these nodes must recover without the others: they can elect a leader, and one of them has a state and everything
    /// that log-only ones have purged.
    pub(crate) fn must_recover(&self, memberships: &[Membership<u64>], core: &BTreeSet<u64>) -> bool {
        let log_only = &self.cluster.oracle.log_only;
        let logs = |is_log_only: bool| {
            let some = core.iter().filter(move |id| log_only.contains(id) == is_log_only);
            some.map(|id| self.cluster.node(*id).replica.log())
        };
        let purged = logs(true).filter_map(|log| log.purged().map(|last| last.index)).max();
        logs(false).any(|log| log.last().map(|last| last.index) >= purged)
            && memberships.iter().all(|each| serves(each, log_only, |id| core.contains(&id)))
    }

    /// Does what the manual tells an operator if no running campaigner knows its role: requests an election on a voter.
    fn elect_without_campaigner(&mut self, core: &BTreeSet<u64>) {
        if self.memberships().iter().all(|each| self.has_campaigner(each, |id| core.contains(&id))) {
            return;
        }
        let nodes = core.iter().map(|id| self.cluster.node(*id));
        let voters = nodes.filter(|node| node.replica.effective_membership().membership.is_voter(&node.id));
        if let Some(voter) = voters.max_by_key(|node| node.replica.log().last()) {
            self.cluster.elect(voter.id, self.cluster.options.pre_vote);
        }
    }

    /// Whether all voters campaign, or one of these nodes is a campaigner and has that on its disk.
    fn has_campaigner(&self, membership: &Membership<u64>, has: impl Fn(u64) -> bool) -> bool {
        let knows = |id: u64| {
            let node = self.cluster.node(id);
            [node.replica.effective_membership(), node.replica.committed_membership()].iter().any(|placed| {
                *placed.membership == *membership && placed.log_id.as_ref().is_some_and(|at| node.keeps(at))
            })
        };
        membership.voters().iter().all(|id| membership.campaigns(id) || !membership.receives_log(id))
            || membership.nodes().into_iter().any(|id| has(id) && may_lead(membership, id) && knows(id))
    }

    /// Whether some voters may wait longer before they campaign, and hand leadership over.
    pub(crate) fn has_preferences(&self) -> bool {
        self.faults.attributes || self.faults.tables
    }

    /// The last committed membership, uncommitted ones in any log, and the goals that may follow.
    pub(crate) fn memberships(&self) -> Vec<Membership<u64>> {
        let committed_log = &self.cluster.oracle.committed_log;
        let mut found: Vec<_> = committed_log.config_at(committed_log.end()).cloned().into_iter().collect();
        for node in self.cluster.nodes.values().filter(|node| !node.gone) {
            found.extend(node.goal.iter().map(|goal| (*goal.membership).clone()));
            let effective = node.replica.effective_membership();
            if effective.log_id.as_ref().is_some_and(|log_id| !committed_log.has(log_id)) {
                found.push((*effective.membership).clone());
            }
        }
        found
    }

    /// Chooses a fault that remains for a node outside the core.
    fn break_off(&mut self, id: u64, sides: &mut Sides) {
        let core: Vec<u64> = sides.core.iter().copied().collect();
        let (from, to) = (core.iter().map(|peer| (id, *peer)), core.iter().map(|peer| (*peer, id)));
        match self.rng.below(if self.may_be_deaf(id) { 5 } else { 4 }) {
            0 => {
                self.cluster.tell(id, || format!("{id} stays down"));
                self.cluster.crash(id, 0, self.faults.durable_state);
                return;
            }
            1 => {
                self.cluster.tell(id, || format!("{id} stays cut off"));
                self.cluster.cut.extend(from.chain(to));
            }
            2 => {
                self.cluster.tell(id, || format!("{id} stays unheard"));
                self.cluster.cut.extend(from);
            }
            3 => {
                self.cluster.tell(id, || format!("{id} is repeatedly cut off"));
                sides.flapping.push((id, self.cluster.now_us));
            }
            _ => {
                self.cluster.tell(id, || format!("{id} stays deaf"));
                self.cluster.cut.extend(to);
            }
        }
        sides.lost += 1;
    }

    /// Whether the cluster can recover while this node is heard but hears no node. Without pre-votes, such a node would
    /// take the others' votes forever. A leader (or a candidate, which may become one with the next response) would
    /// keep them from voting, unless it falls silent for longer than they wait.
    fn may_be_deaf(&self, id: u64) -> bool {
        let state = self.cluster.node(id).replica.server_state();
        let leads = matches!(state, ServerState::Leader | ServerState::Candidate);
        self.cluster.options.pre_vote && (!leads || self.falls_silent())
    }

    /// Whether a leader without a quorum falls silent for longer than its followers wait.
    pub(crate) fn falls_silent(&self) -> bool {
        let options = &self.cluster.options;
        let wait = options.lease + options.election_timeout_max + 2 * options.heartbeat_interval;
        let is_long =
            |silence| options.clock_drift_ppm <= 10_000 && wait <= silence && !self.has_preferences();
        !self.faults.wild_clocks
            && options.quorum_loss_probe_interval.map_or(options.clock_drift_ppm <= 50_000, is_long)
    }

    /// The longest time that a follower waits before it campaigns, by the slowest clock.
    pub(crate) fn timeout_us(&self) -> u64 {
        let options = &self.cluster.options;
        let slowest = self.cluster.nodes.values().map(|node| node.clock.drift_ppm).min().unwrap_or(0);
        let rate = 1_000_000_u64.saturating_add_signed(slowest).max(1);
        // A log-only voter waits for two more timeouts, and may be the only one that can win.
        let timeouts = if self.has_preferences() { 3 } else { 1 };
        let waits = options.lease + options.election_timeout_max * timeouts;
        waits.as_micros() as u64 * 1_000_000 / rate
    }

    /// The leader in the core, and its term.
    fn leader_among(&self, core: &BTreeSet<u64>) -> Option<(u64, u64)> {
        let nodes = core.iter().map(|id| self.cluster.node(*id));
        let leading = nodes.filter(|node| node.up && node.replica.leading().is_some());
        leading.map(|node| (node.replica.vote().leader_id.term(), node.id)).max().map(|(term, id)| (id, term))
    }

    /// Runs until there is a leader, a new write is acknowledged and applied everywhere, and no joint membership is in
    /// force.
    fn come_back(&mut self, sides: &mut Sides) {
        let mut recovery = Recovery::new(self.cluster.now_us, self.timeout_us());
        let (mut goal, mut deserted) = (None, 0);
        let mut operator_us = self.cluster.now_us;
        while recovery.stage() < Stage::InStep {
            self.pass(sides);
            if deserted < sides.deserted && deserted < DESERTED_MAX {
                // The flapping node won an election and disappeared again, so the time limits start over.
                deserted = sides.deserted;
                recovery = Recovery::new(self.cluster.now_us, self.timeout_us());
            }
            let mut stage = Stage::Healed;
            if let Some((leader, _)) = self.leader_among(&sides.core) {
                let written = goal.as_ref().is_some_and(|goal| self.cluster.oracle.committed_log.has(goal));
                let lost =
                    goal.as_ref().is_none_or(|goal| !self.cluster.node(leader).replica.log().has(goal));
                stage = if written { Stage::Written } else { Stage::Led };
                if let Some(goal) = goal.as_ref().filter(|_| written) {
                    if self.is_in_step(leader, goal.index, &sides.core) {
                        stage = Stage::InStep;
                    }
                } else if lost {
                    goal = self.cluster.propose(leader, 1).ok();
                }
            } else if self.cluster.now_us >= operator_us + 2 * self.timeout_us() {
                operator_us = self.cluster.now_us;
                self.elect_without_campaigner(&sides.core);
            }
            recovery.reaches(stage, self.cluster.now_us);
        }
    }

    /// Whether all members in the core have applied the entry at `goal`, and the membership is not joint.
    fn is_in_step(&mut self, leader: u64, goal: u64, core: &BTreeSet<u64>) -> bool {
        let membership = self.cluster.node(leader).replica.effective_membership().membership.clone();
        if membership.is_joint() && self.by_hand {
            // An operator who changes members in single steps must also end the joint membership.
            let _ = self.cluster.change(leader, membership.to_uniform(true), None);
        }
        let mut members =
            core.iter().filter(|id| membership.receives_log(id)).map(|id| self.cluster.node(*id));
        let node = self.cluster.node(leader);
        let has_goal =
            node.goal.as_ref().is_some_and(|it| it.log_id == node.replica.effective_membership().log_id);
        !membership.is_joint() && !has_goal && members.all(|node| node.sm.next() > goal)
    }

    /// Checks that the leader stays for long, and that no more requests are sent than necessary.
    fn stay_calm(&mut self, sides: &mut Sides) {
        let (options, timeout_us) = (self.cluster.options.clone(), self.timeout_us());
        if !options.pre_vote && !sides.flapping.is_empty() {
            // Without pre-votes, a flapping node deposes every leader that it meets.
            return;
        }
        // First, let removed leaders step down and transfers finish.
        let settled = self.cluster.now_us + SETTLE_TIMEOUTS * timeout_us;
        while self.cluster.now_us < settled {
            self.pass(sides);
        }
        let mut recovery = Recovery::new(self.cluster.now_us, timeout_us);
        let leader = loop {
            match self.leader_among(&sides.core) {
                Some(leader) => break leader,
                None => self.pass(sides),
            }
            recovery.reaches(Stage::Healed, self.cluster.now_us);
        };
        // A leader hands over to a preferred voter, and again each time when that one comes back.
        let hand_overs_max =
            if self.has_preferences() { 1 + TRANSFERS_MAX * sides.flapping.len() } else { 0 };
        let changes_max = (sides.flapping.len() + hand_overs_max) as u64;
        let mut calm = Calm::new(self.cluster.now_us, timeout_us, leader, changes_max);
        let (began_us, sent_before) = (self.cluster.now_us, self.cluster.requests);
        while !calm.is_over(self.cluster.now_us) {
            self.pass(sides);
            if let Some(leader) = self.leader_among(&sides.core) {
                calm.led_by(leader);
            }
        }
        let elapsed_us = self.cluster.now_us - began_us;
        let nodes = self.cluster.nodes.len() as u64;
        let heartbeats = nodes * elapsed_us / options.heartbeat_interval.as_micros() as u64;
        // Over a broken link, a leader resends as many requests as may be in flight, each time they are lost.
        let broken = (nodes - sides.core.len() as u64) * nodes;
        let again = broken * options.inflight_entries_max * elapsed_us / BACKOFF_US;
        let asks = sides.lost * nodes * elapsed_us / options.election_timeout_min.as_micros() as u64;
        let most = 2 * (heartbeats + again + asks) + REQUESTS_SPARE;
        calm.requests(self.cluster.requests - sent_before, most);
    }

    /// Jumps to the next deadline of any node, and does all resulting work.
    fn pass(&mut self, sides: &mut Sides) {
        let awake = self.cluster.awake();
        let missing = awake.iter().filter_map(|id| self.missing_us(*id)).min();
        self.cluster.now_us += missing.unwrap_or(PASS_MAX_US).clamp(1_000, PASS_MAX_US);
        self.come_and_go(sides);
        for id in awake {
            self.cluster.timeout(id);
        }
        self.cluster.stabilize();
    }

    fn come_and_go(&mut self, sides: &mut Sides) {
        let (now, timeout_us) = (self.cluster.now_us, self.timeout_us());
        for (id, next) in sides.flapping.iter_mut().filter(|(_, next)| *next <= now) {
            let links = sides.core.iter().flat_map(|peer| [(*id, *peer), (*peer, *id)]);
            let cut = sides.core.first().is_some_and(|peer| self.cluster.cut.contains(&(*id, *peer)));
            for link in links {
                if cut {
                    self.cluster.cut.remove(&link);
                } else {
                    self.cluster.cut.insert(link);
                }
            }
            let leads = self.cluster.nodes.get(id).is_some_and(|node| node.replica.leading().is_some());
            sides.deserted += u64::from(leads && !cut);
            *next = now + timeout_us / 2 + self.rng.below(3 * timeout_us);
        }
    }
}
