//! Scenarios in which voters or links stay away: the others must lose nothing, and serve if they are enough.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_core::{Membership, Rule, VoterAttributes};

use crate::core::acts::ROUNDS_MAX;
use crate::core::swarm::Chaos;
use crate::core::wire::Body;
use crate::core::{Cluster, Ids, settings};
use crate::invariants::quorum::{commits, elects};

/// What happens to a leader that no node can replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trial {
    StrayVote,
    Transfer,
    SecondTransfer,
    PreferredVoter,
    HangingDisk,
    Removal,
}

const TRIALS: [Trial; 6] = [
    Trial::StrayVote,
    Trial::Transfer,
    Trial::SecondTransfer,
    Trial::PreferredVoter,
    Trial::HangingDisk,
    Trial::Removal,
];

impl<L: Ids> Chaos<L> {
    /// I13: a log-only node takes the place of a voter while another one is away.
    pub(crate) fn stand_in(&mut self) {
        let Some((leader, membership)) = self.settled().filter(|_| self.cluster.oracle.log_only.is_empty())
        else {
            return;
        };
        let mut others = self.awake_voters(&membership);
        others.remove(&leader);
        let (Some(away), Some(out)) = (others.pop_first(), others.pop_last()) else { return };
        let clock = settings::clock(&mut self.rng, &self.cluster.options, false);
        let new = self.cluster.add_node(clock);
        self.cluster
            .tell(new, || format!("{new} is log-only, and should replace {out} while {away} is away"));
        self.cluster.set_attributes(new, VoterAttributes { log_only: true, priority: 0 });
        self.faults.attributes = true;
        let is_early = self.rng.chance(1, 3);
        if is_early {
            // It has all entries, and falls silent just before the change.
            self.learn(leader, new);
            self.cut_off(new);
        }
        self.crash_one(away);
        let _ = self.cluster.propose(leader, 6);
        self.swiftly(4, |_| false);
        if !is_early {
            self.purge_all(leader);
            if self.rng.chance(1, 2) {
                self.learn(leader, new);
            }
        }
        let voters = membership.voters().into_iter().filter(|id| *id != out).chain([new]).collect();
        let rules = membership.rules().chain([Rule::Majority(voters)]);
        self.propose_members(leader, Membership::with_rules(rules, []), Some(false));
        self.purge_all(leader);
        self.cluster.heal();
        self.swiftly(ROUNDS_MAX, |_| false);
        self.cluster.restart(away);
    }

    fn purge_all(&mut self, id: u64) {
        self.cluster.replica(id).snapshot_now();
        self.swiftly(10, |_| false);
        self.cluster.replica(id).purge(u64::MAX);
        self.cluster.settle(id);
    }

    /// I18: the leader reaches too few voters for a quorum, or does not hear them. Some of these belong to a connected quorum, which
    /// must elect another leader.
    pub(crate) fn bridge(&mut self) {
        let Some((leader, membership)) = self.settled().filter(|_| self.falls_silent()) else { return };
        let mut core = self.awake_voters(&membership);
        core.remove(&leader);
        let memberships = self.memberships();
        for id in core.clone() {
            core.remove(&id);
            if !self.must_recover(&memberships, &core) {
                core.insert(id);
            }
        }
        if !self.must_recover(&memberships, &core) {
            return;
        }
        self.cluster.tell(leader, || format!("{leader} loses its quorum, and {core:?} reach each other"));
        self.cluster.tally.bridges += 1;
        if self.faults.attributes && self.rng.chance(1, 2) {
            // Those that reach it will hand over to it in vain.
            self.prefer(leader);
        }
        self.cluster.partition(&core);
        self.cut_off(leader);
        let mut both_ways = BTreeSet::from([leader]);
        for id in &core {
            let is_quorum = commits(&membership, |other| other == *id || both_ways.contains(&other));
            let (to, from) = ((leader, *id), (*id, leader));
            // A log-only voter is often the bridge. It then has the longest log, and must lead.
            let kinds = if self.cluster.oracle.log_only.contains(id) { 2 } else { 4 };
            let whole = match self.rng.below(kinds) {
                0 | 1 if !is_quorum => vec![to, from],
                // Without pre-votes, a former leader that is heard but hears no node takes the votes of the others forever.
                0..3 if self.cluster.options.pre_vote => vec![to],
                _ => vec![from],
            };
            both_ways.extend((whole.len() == 2).then_some(id));
            self.cluster.cut.retain(|link| !whole.contains(link));
        }
        let _ = self.cluster.propose(leader, 1);
        self.recover_among(core);
        self.cluster.heal();
    }

    /// I18: a preferred voter never takes over, because the requests are lost. Each transfer stops the writes, so the leader must
    /// wait longer each time.
    pub(crate) fn handovers_in_vain(&mut self) {
        let Some((leader, _)) = self.settled() else { return };
        let Some(heir) = self.heir(leader) else { return };
        self.prefer(heir);
        let until = self.cluster.now_us + 20 * self.cluster.options.election_timeout_max.as_micros() as u64;
        for id in self.cluster.ids().into_iter().filter(|id| *id != leader) {
            self.cluster.node_mut(id).starved_until = until;
        }
        while self.cluster.now_us < until {
            self.cluster.now_us += self.cluster.options.heartbeat_interval.as_micros() as u64;
            self.cluster.timeout(leader);
            self.cluster.work(leader);
            while let Some(at) =
                self.cluster.net.iter().position(|sent| matches!(sent.body, Body::Transfer(_)))
            {
                let transfer = self.cluster.net.remove(at);
                self.cluster.lose(transfer);
            }
            self.cluster.stabilize();
        }
    }

    /// Gives a voter a greater priority than all others.
    fn prefer(&mut self, id: u64) {
        let priority = self.cluster.nodes.values().map(|n| n.attributes.priority + 1).max().unwrap_or(1);
        self.cluster.tell(id, || format!("{id} is preferred"));
        self.cluster.set_attributes(id, VoterAttributes { priority, ..self.cluster.node(id).attributes });
        self.faults.attributes = true;
    }

    /// I18: so many voters are lost that the others still commit entries, but could elect no leader. Clients must be able to write
    /// again soon after each trial of the leader.
    pub(crate) fn last_stand(&mut self) {
        if self.faults.rules && self.rng.chance(2, 3) {
            self.commit_by_few();
        }
        let Some((leader, membership)) = self.settled() else { return };
        let Some(other) = self.heir(leader) else { return };
        let trial = *self.rng.pick(&TRIALS).unwrap();
        // `StrayVote` pauses the leader for a lease, for which a voter without one does not wait.
        let lacks_lease = |id| self.cluster.failover.of(id) == quorate_core::Failover::WithoutLease;
        // In these trials the leader falls silent. Without pre-votes, the others would then leave its term.
        let is_silent = matches!(trial, Trial::HangingDisk | Trial::SecondTransfer)
            || trial == Trial::StrayVote && self.cluster.ids().into_iter().any(lacks_lease)
            || self.cluster.options.quorum_loss_probe_interval.is_some();
        let has_state = |id: &u64| !self.cluster.node(*id).attributes.log_only;
        if is_silent && !self.cluster.options.pre_vote || !has_state(&leader) {
            return;
        }
        let counts = |id: u64| trial != Trial::StrayVote || id != other;
        let suffices = |left: &BTreeSet<u64>| commits(&membership, |id| left.contains(&id) && counts(id));
        let (mut left, mut lost) = (self.awake_voters(&membership), Vec::new());
        for id in left.clone().into_iter().filter(|id| ![leader, other].contains(id)) {
            left.remove(&id);
            if suffices(&left) && self.rng.chance(3, 4) {
                lost.push(id);
            } else {
                left.insert(id);
            }
        }
        if !suffices(&left) || elects(&membership, |id| left.contains(&id)) {
            return;
        }
        self.cluster.tell(leader, || {
            format!("only {left:?} are left, which commit entries and elect no node: {trial:?}")
        });
        lost.iter().for_each(|id| self.crash_one(*id));
        if let (Trial::SecondTransfer, Some(first)) = (trial, lost.first()) {
            self.cluster.transfer(leader, *first);
        }
        self.pass_swiftly(self.cluster.options.lease.as_micros() as u64 * 3 / 2);
        // Until it knows of the loss, the leader may hand over. And a lease that is hardly longer than a round trip may end.
        let replica = &self.cluster.node(leader).replica;
        let is_untouched = |id: &u64| self.cluster.node(*id).replica.vote() == replica.vote();
        let stands = replica
            .leading()
            .is_some_and(|leader| trial == Trial::SecondTransfer || leader.transferring_to().is_none());
        if stands && left.iter().all(is_untouched) {
            self.cluster.tally.last_stands += 1;
            self.put_on_trial(trial, (leader, other), &left);
            assert!(
                self.writes_again(),
                "I18: {leader} was the only possible leader, and no client can write after {trial:?}"
            );
        }
        lost.into_iter().for_each(|id| self.cluster.restart(id));
    }

    /// Makes all nodes that are up voters, of which at most half commit an entry.
    fn commit_by_few(&mut self) {
        let Some((leader, membership)) = self.settled() else { return };
        let voters: BTreeSet<u64> = self.cluster.awake().into_iter().collect();
        let copies = 1 + self.rng.below(voters.len().max(2) as u64 / 2) as u32;
        let rules = membership.rules().chain(Rule::copies(copies, voters));
        self.propose_members(leader, Membership::with_rules(rules, []), Some(false));
        self.cluster.stabilize();
    }

    fn put_on_trial(&mut self, trial: Trial, (leader, other): (u64, u64), left: &BTreeSet<u64>) {
        let options = self.cluster.options.clone();
        let (lease_us, timeout_us) = (options.lease.as_micros() as u64, self.timeout_us());
        let membership = self.cluster.node(leader).replica.effective_membership().membership.clone();
        match trial {
            Trial::StrayVote => {
                // Without pre-votes, a node that hears no node campaigns. With a shorter log, it wins over no other voter.
                self.cluster.cut.extend(left.iter().map(|from| (*from, other)));
                let _ = self.cluster.propose(leader, 1);
                self.pass_swiftly(2 * timeout_us);
                // The leader is paused when it learns of that.
                self.cluster.node_mut(leader).paused_until = self.cluster.now_us + lease_us;
                self.cluster.heal();
                self.pass_swiftly(2 * lease_us);
                // Later that node fails, and a lost one returns in its place.
                let lost = self.cluster.ids().into_iter().find(|id| !self.cluster.node(*id).up);
                let is_left = |id| id != other && (left.contains(&id) || Some(id) == lost);
                if let Some(lost) = lost.filter(|_| !elects(&membership, is_left) && self.rng.chance(1, 2)) {
                    self.crash_one(other);
                    self.pass_swiftly(2 * lease_us);
                    self.cluster.restart(lost);
                    self.pass_swiftly(lease_us);
                }
            }
            Trial::Transfer | Trial::SecondTransfer => self.cluster.transfer(leader, other),
            Trial::PreferredVoter => {
                self.prefer(other);
                self.pass_swiftly(3 * timeout_us);
            }
            Trial::HangingDisk => {
                let hangs_us = 2 * options.disk_stall_max.unwrap_or_default().as_micros() as u64;
                self.cluster.node_mut(leader).disk_hangs_until = self.cluster.now_us + hangs_us;
                let _ = self.cluster.propose(leader, 1);
                self.pass_swiftly(hangs_us);
            }
            Trial::Removal => {
                let rule = self.rule_of(membership.voters().into_iter().filter(|id| *id != leader).collect());
                let (next, is_left) = (Membership::with_rules([rule.clone()], []), |id| left.contains(&id));
                if commits(&next, is_left) && !elects(&next, is_left) {
                    let joint = Membership::with_rules(membership.rules().chain([rule]), []);
                    self.propose_members(leader, joint, Some(false));
                    self.pass_swiftly(2 * timeout_us);
                }
            }
        }
    }

    /// Whether a new write is committed within a few election timeouts.
    fn writes_again(&mut self) -> bool {
        let until = self.cluster.now_us + 8 * self.timeout_us();
        let mut first = None;
        while self.cluster.now_us < until {
            if let Some(leader) = self.cluster.leader().filter(|_| first.is_none()) {
                first = self.cluster.propose(leader, 1).ok();
            }
            self.pass_swiftly(1);
            if first.as_ref().is_some_and(|first| self.cluster.oracle.committed_log.has(first)) {
                return true;
            }
        }
        false
    }

    /// Ends the faults of links and disks, and waits until all voters that are up follow a leader and have its log. Returns that
    /// leader and its membership, if it is a voter of a uniform one.
    fn settled(&mut self) -> Option<(u64, Arc<Membership<u64>>)> {
        let leader = self.any_leader().filter(|_| !self.faults.wild_clocks)?;
        self.release_all();
        self.cluster.calm();
        let is_settled = |cluster: &Cluster<L>| {
            let replica = &cluster.node(leader).replica;
            let follows = |id: u64| {
                let other = &cluster.node(id).replica;
                let membership = &replica.effective_membership().membership;
                let has_log = other.log().last() == replica.committed() || !membership.receives_log(&id);
                !membership.is_voter(&id) || has_log && other.vote() == replica.vote()
            };
            replica.leading().is_some_and(|leader| leader.transferring_to().is_none())
                && cluster.awake().into_iter().all(follows)
        };
        self.swiftly(ROUNDS_MAX, is_settled);
        self.cluster.stabilize();
        let membership = self.cluster.node(leader).replica.effective_membership().membership.clone();
        let is_plain = !membership.is_joint() && membership.is_voter(&leader);
        (is_plain && is_settled(&self.cluster)).then_some((leader, membership))
    }

    fn awake_voters(&self, membership: &Membership<u64>) -> BTreeSet<u64> {
        self.cluster.awake().into_iter().filter(|id| membership.is_voter(id)).collect()
    }

    /// Lets some time pass, in which messages and work take none.
    fn pass_swiftly(&mut self, for_us: u64) {
        self.cluster.run(for_us.div_ceil(1000));
    }
}
