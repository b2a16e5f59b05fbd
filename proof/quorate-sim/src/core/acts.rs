//! Short scenarios within a random schedule, for situations that rarely arise by chance.

use std::collections::BTreeSet;

use quorate_core::{Membership, Rule};

use crate::core::swarm::Chaos;
use crate::core::{Cluster, Ids};

/// Maximum rounds that a cluster gets to reach what a scenario waits for.
pub(crate) const ROUNDS_MAX: u64 = 60;
/// The shortest and the longest round.
const ROUND_US: (u64, u64) = (2_000, 30_000);
/// Minimum voters of a membership that is too large to try all its quorums.
const WIDE_VOTERS_MIN: u64 = 17;

impl<L: Ids> Chaos<L> {
    /// Starts scenarios at random.
    pub(crate) fn acts(&mut self) {
        if self.strikes(self.faults.rebel) {
            self.rebel();
        }
        if self.strikes(self.faults.duel) {
            self.duel();
        }
        if self.strikes(self.faults.rivals) {
            self.rivals();
        }
        if self.strikes(self.faults.late) {
            self.late();
        }
        if self.strikes(self.faults.stuck_leader) {
            self.stuck_leader();
        }
        if self.strikes(self.faults.stranded) {
            self.stranded();
        }
        if self.strikes(self.faults.deaf) {
            self.deaf_node();
        }
        if self.strikes(self.faults.stand_in) {
            self.stand_in();
        }
        if self.strikes(self.faults.last_stand) {
            self.last_stand();
        }
        if self.strikes(self.faults.bridge) {
            self.bridge();
        }
        if self.strikes(self.faults.in_vain) {
            self.handovers_in_vain();
        }
        if self.strikes(u64::from(self.faults.rules)) {
            self.wide_change();
        }
    }

    /// I12: a change between two rules for more voters than a run has nodes. Their quorums need not share a voter.
    fn wide_change(&mut self) {
        let count = WIDE_VOTERS_MIN + self.rng.below(WIDE_VOTERS_MIN);
        let fewer = 1 + self.rng.below(count - 2) as u32;
        let copies = |copies| {
            Membership::with_rules([Rule::copies(copies, (1..=count).collect::<BTreeSet<_>>()).unwrap()], [])
        };
        let follows = copies(fewer).may_be_followed_by(&copies(fewer + 2));
        assert!(!follows, "I12: {count} voters may directly change from {fewer} copies to two more");
    }

    /// Lets all nodes work quickly until `done` returns true, for at most `rounds` rounds. Returns whether it did.
    pub(crate) fn swiftly(&mut self, rounds: u64, done: impl Fn(&Cluster<L>) -> bool) -> bool {
        for _ in 0..rounds {
            let (least, most) = ROUND_US;
            self.cluster.now_us += least + self.rng.below(most - least);
            for id in self.cluster.awake() {
                self.cluster.timeout(id);
                self.cluster.work(id);
                if done(&self.cluster) {
                    return true;
                }
            }
            // Messages sent during this loop wait for the next round.
            for _ in 0..self.cluster.net.len() {
                let at = self.rng.below(self.cluster.net.len() as u64) as usize;
                self.cluster.deliver(at);
                if done(&self.cluster) {
                    return true;
                }
            }
        }
        false
    }

    /// A leader and one other node lose each other while everything else works quickly. The other node will campaign,
    /// although the voters that it asks hear the leader well. Leases exist for this case.
    fn rebel(&mut self) {
        let ids = self.cluster.ids();
        let (Some(leader), Some(other)) = (self.any_leader(), self.rng.pick(&ids).copied()) else { return };
        if leader == other {
            return;
        }
        self.cluster.say(|| format!("{leader} and {other} lose each other"));
        self.cluster.tally.cuts += 1;
        self.cluster.cut.extend([(leader, other), (other, leader)]);
        let rounds = 20 + self.rng.below(ROUNDS_MAX);
        self.swiftly(rounds, |_| false);
        if self.rng.chance(1, 2) {
            // All nodes that hear both restart at once; their promises to the leader must hold.
            self.cut_off(leader);
            for id in ids {
                if id != leader && id != other && self.cluster.is_awake(id) {
                    self.crash_one(id);
                    self.cluster.restart(id);
                }
            }
            self.swiftly(rounds, |_| false);
        }
    }

    /// Cuts all links of `id`, in both directions.
    pub(crate) fn cut_off(&mut self, id: u64) {
        self.cluster.tally.cuts += 1;
        self.cluster.partition(&BTreeSet::from([id]));
    }

    /// Reads at `id`, by a quorum and by the lease.
    pub(crate) fn read_at(&mut self, id: u64) {
        if self.cluster.is_awake(id) {
            let _ = self.cluster.read(id);
            if self.cluster.lease_reads {
                self.cluster.read_leased(id);
            }
        }
    }

    /// Two nodes take turns as leader. Each sends its entries to few others before it is cut off again (thesis, figure
    /// 3.7).
    fn duel(&mut self) {
        let ids = self.cluster.awake();
        let (Some(mut one), Some(mut other)) = (self.rng.pick(&ids).copied(), self.rng.pick(&ids).copied())
        else {
            return;
        };
        for _ in 0..2 + self.rng.below(4) {
            self.cluster.say(|| format!("{one} should lead without {other}"));
            self.cluster.tally.cuts += 1;
            self.cluster.heal();
            self.cluster.partition(&BTreeSet::from([other]));
            self.swiftly(ROUNDS_MAX, |cluster| cluster.leader() == Some(one));
            self.release_all();
            if self.cluster.is_awake(one) {
                let away: BTreeSet<u64> = ids.iter().copied().filter(|_| self.rng.chance(1, 2)).collect();
                self.cluster.cut.extend(away.into_iter().map(|to| (one, to)));
                let _ = self.cluster.propose(one, 1 + self.rng.below(3));
                let rounds = self.rng.below(4);
                self.swiftly(rounds, |_| false);
                self.read_at(other);
                self.hold_for(one);
            }
            std::mem::swap(&mut one, &mut other);
        }
        self.cluster.heal();
    }

    /// An old leader changes the membership on one side of a partition. On the other side, a new leader is elected,
    /// immediately changes the membership too, and loses some of its voters, which then meet the old leader again. If
    /// both changes follow the same membership, their quorums may not overlap (raft-dev, July 2015).
    fn rivals(&mut self) {
        let ids = self.cluster.ids();
        let (Some(old), Some(friend)) = (self.any_leader(), self.rng.pick(&ids).copied()) else { return };
        let side = BTreeSet::from([old, friend]);
        self.cluster.say(|| format!("{side:?} are cut off from the others"));
        self.cluster.tally.cuts += 1;
        self.cluster.heal();
        self.cluster.partition(&side);
        self.change_by_one(old, friend);
        let rounds = self.rng.below(3);
        self.swiftly(rounds, |_| false);
        let is_new = |cluster: &Cluster<L>| cluster.leader().is_some_and(|leader| !side.contains(&leader));
        if !self.swiftly(ROUNDS_MAX, is_new) {
            return self.cluster.heal();
        }
        let Some(new) = self.cluster.leader() else { return };
        let rest: BTreeSet<u64> = ids.iter().copied().filter(|id| *id != new && !side.contains(id)).collect();
        let mut kept = BTreeSet::from([new]);
        kept.extend(rest.into_iter().filter(|_| self.rng.chance(1, 2)));
        self.cluster.say(|| format!("{new} leads, and only {kept:?} stay together"));
        self.cluster.partition(&kept);
        self.change_by_one(new, old);
        let rounds = 2 + self.rng.below(4);
        self.swiftly(rounds, |_| false);
        self.cluster.heal();
        self.cluster.partition(&kept);
        self.swiftly(ROUNDS_MAX, |cluster| cluster.leader().is_some_and(|leader| !kept.contains(&leader)));
        self.cluster.heal();
    }

    /// `leader` adds or removes one voter: `that`, or sometimes a random one.
    fn change_by_one(&mut self, leader: u64, that: u64) {
        let membership = self.cluster.node(leader).replica.effective_membership().membership.clone();
        let [voters] = membership.configs() else { return };
        let mut next = voters.clone();
        if self.rng.chance(1, 3) {
            next = self.one_apart(next);
        } else if !next.remove(&that) {
            next.insert(that);
        }
        let rule = self.rule_of(next);
        self.propose_members(leader, Membership::with_rules([rule], membership.learners().clone()), None);
    }

    /// I18: a leader adds a voter and is cut off before any other node has that entry. The first entry of the next leader
    /// reaches only the new node, which is no voter by its own log. Then that leader fails. The others are a majority of
    /// all voters, so they must elect a leader, although each of them rejects another one for its shorter log.
    fn stranded(&mut self) {
        let (Some(old), Some(new)) = (self.any_leader(), self.spare_node()) else { return };
        self.cluster.calm();
        self.learn(old, new);
        let membership = self.cluster.node(old).replica.effective_membership().membership.clone();
        let ([voters], true) = (membership.configs(), membership.learners().contains(&new)) else { return };
        let rule = membership.rules().next();
        self.cluster.tell(old, || format!("{old} adds {new} as a voter, and is cut off"));
        self.cut_off(old);
        let more: BTreeSet<u64> = voters.iter().copied().chain([new]).collect();
        let joint = rule.filter(|_| self.rng.chance(1, 2)).into_iter().chain([Rule::Majority(more)]);
        let learners = membership.learners().clone();
        self.propose_members(old, Membership::with_rules(joint, learners), Some(false));
        self.cluster.work(old);

        let next = |cluster: &Cluster<L>| cluster.leader().filter(|leader| ![old, new].contains(leader));
        self.swiftly(4 * ROUNDS_MAX, |cluster| next(cluster).is_some());
        let Some(next) = next(&self.cluster) else { return self.cluster.heal() };
        let others = self.cluster.ids().into_iter().filter(|id| *id != new);
        self.cluster.cut.extend(others.map(|id| (next, id)));
        let last = self.cluster.node(next).replica.log().last().cloned();
        self.swiftly(ROUNDS_MAX, |cluster| cluster.node(new).replica.flush_point().last == last);
        self.crash_one(next);
        self.recover_without(next);
    }

    /// A random node that is up and does not vote.
    fn spare_node(&mut self) -> Option<u64> {
        let leader = self.any_leader()?;
        let membership = self.cluster.node(leader).replica.effective_membership().membership.clone();
        let mut spare = self.cluster.awake();
        spare.retain(|id| !membership.is_voter(id) && *id != leader);
        self.rng.pick(&spare).copied()
    }

    /// Makes `new` a learner, and lets it receive the log.
    pub(crate) fn learn(&mut self, leader: u64, new: u64) {
        let membership = self.cluster.node(leader).replica.effective_membership().membership.clone();
        if !membership.learners().contains(&new) {
            let learners = membership.learners().iter().copied().chain([new]);
            let next = Membership::with_rules(membership.rules(), learners);
            self.propose_members(leader, next, None);
        }
        self.swiftly(ROUNDS_MAX, |cluster| {
            let (from, to) = (&cluster.node(leader).replica, &cluster.node(new).replica);
            !from.is_changing() && from.log().last() == to.log().last()
        });
    }

    /// I18: without pre-votes, a node hears no node for a while and campaigns in vain. When its links are back, it rejects
    /// the leader that all others follow. Clients must be able to go on writing.
    fn deaf_node(&mut self) {
        let Some(leader) = self.any_leader() else { return };
        let Some(deaf) = self.heir(leader) else { return };
        let options = self.cluster.options.clone();
        // With preferred leaders, this one may hand over at any time, and clients wait for that.
        if options.pre_vote || self.faults.wild_clocks || self.faults.attributes {
            return;
        }
        self.cluster.calm();
        self.cluster.tell(deaf, || format!("{deaf} hears no node"));
        self.cluster.tally.cuts += 1;
        let ids = self.cluster.ids();
        self.cluster.cut.extend(ids.into_iter().map(|from| (from, deaf)));
        let while_us = 2 * self.timeout_us();
        self.write_steadily(while_us);
        self.cluster.heal();
        let (leads, greater) = (&self.cluster.node(leader).replica, self.cluster.node(deaf).replica.vote());
        let now = self.cluster.node(leader).clock.at(self.cluster.now_us);
        let stands = self.cluster.leader() == Some(leader) && leads.read_leased(now, None);
        // A leader that was removed will step down anyway.
        let stays = leads.effective_membership().membership.campaigns(&leader);
        if !stands || !stays || greater <= leads.vote() {
            return;
        }
        self.cluster.tell(deaf, || format!("{deaf} hears the others again"));
        let silence_us = self.write_steadily(while_us);
        let most = options.election_timeout_min;
        assert!(
            u128::from(silence_us) < most.as_micros(),
            "I18: no client could write for {silence_us} us, because {deaf} had heard no node"
        );
    }

    /// Lets clients write for some time. Returns the longest time without a commit.
    fn write_steadily(&mut self, for_us: u64) -> u64 {
        let (mut longest, mut last) = (0, self.cluster.now_us);
        let until = self.cluster.now_us + for_us;
        while self.cluster.now_us < until {
            self.cluster.now_us += (self.cluster.options.heartbeat_interval / 2).as_micros() as u64;
            for id in self.cluster.awake() {
                self.cluster.timeout(id);
            }
            let committed = self.cluster.oracle.committed_log.end();
            if let Some(leader) = self.cluster.leader() {
                let _ = self.cluster.propose(leader, 1);
            }
            self.cluster.stabilize();
            if self.cluster.oracle.committed_log.end() > committed {
                last = self.cluster.now_us;
            }
            longest = longest.max(self.cluster.now_us - last);
        }
        longest
    }

    /// I18: a leader whose disk hangs forever loses leadership within its bound; otherwise no client could write. Half of
    /// the time clients keep writing through it, which must not extend the bound.
    fn stuck_leader(&mut self) {
        let options = self.cluster.options.clone();
        let (Some(most), Some(id)) = (options.disk_stall_max, self.any_leader()) else { return };
        let leads_on = |cluster: &Cluster<L>| {
            let replica = &cluster.node(id).replica;
            let alone = replica.effective_membership().membership.is_sole_voter(&id);
            let moves = replica
                .leading()
                .is_none_or(|leader| leader.transferring_to().is_some() || leader.is_quiet());
            cluster.is_awake(id) && !alone && !moves
        };
        let vote = self.cluster.node(id).replica.vote().clone();
        self.cluster.node_mut(id).disk_hangs_until = u64::MAX;
        self.cluster.node_mut(id).starved_until = 0;
        let _ = self.cluster.propose(id, 1);
        self.cluster.work(id);
        let waits = self.cluster.node(id).behind.iter().any(|(seq, _)| seq.is_some());
        // The leader measures this on its own clock, and checks when a heartbeat is due.
        let rate = 1_000_000_u64.saturating_add_signed(self.cluster.node(id).clock.drift_ppm);
        let bound = (most + 3 * options.heartbeat_interval).as_micros() as u64 * 1_000_000 / rate;
        let until = self.cluster.now_us + bound + 4 * ROUND_US.1;
        self.cluster.tell(id, || format!("the disk of {id} hangs forever"));
        self.cluster.tally.hangs += 1;
        let steady = self.rng.chance(1, 2);
        while waits && self.cluster.now_us < until {
            self.swiftly(1, |_| false);
            if steady {
                let _ = self.cluster.propose(id, 1);
            }
            if !leads_on(&self.cluster) {
                break;
            }
        }
        let still = leads_on(&self.cluster) && *self.cluster.node(id).replica.vote() == vote;
        assert!(!(waits && still), "I18: {id} still leads although its disk hangs");
        self.cluster.node_mut(id).disk_hangs_until = 0;
    }
}
