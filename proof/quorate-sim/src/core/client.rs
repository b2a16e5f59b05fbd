//! Actions of clients and operators on a cluster, and its faults.

use std::collections::BTreeSet;

use quorate_core::{ChangeRefusal, Membership, Placed, Read, Refusal, Rule, Time};

use crate::core::cluster::{Announce, Cluster};
use crate::core::node::Reading;
use crate::core::wire::{Body, Entry, Envelope, Id, Ids, Members, Payload};
use crate::invariants::quorum::is_tabulated;

impl<L: Ids> Cluster<L> {
    pub fn initialize(&mut self, id: u64, voters: BTreeSet<u64>) -> bool {
        self.initialize_with(id, Rule::Majority(voters))
    }

    pub fn initialize_with(&mut self, id: u64, rule: Rule<u64>) -> bool {
        self.initialize_as(id, Membership::with_rules([rule], []))
    }

    pub fn initialize_as(&mut self, id: u64, membership: Membership<u64>) -> bool {
        let (now, rng) = (self.node(id).clock.at(self.now_us), self.rng.next_u64());
        let Ok(log_id) = self.replica(id).initialize(now, rng, membership.clone()) else { return false };
        self.note_proposal(id, Entry { id: log_id, payload: Payload::Config(membership) });
        self.settle(id);
        true
    }

    pub fn propose(&mut self, id: u64, count: u64) -> Result<Id<L>, Refusal<L>> {
        let now = self.node(id).clock.at(self.now_us);
        let last = self.replica(id).propose(now, count)?;
        self.check_serves(id);
        self.check_accepts(id);
        for index in last.index + 1 - count..=last.index {
            self.ops += 1;
            let entry =
                Entry { id: Id::<L>::new(last.leader_id.clone(), index), payload: Payload::Op(self.ops) };
            self.node_mut(id).clients.push(entry.id.clone());
            self.note_proposal(id, entry);
        }
        self.settle(id);
        Ok(last)
    }

    pub fn change(
        &mut self,
        id: u64,
        next: Membership<u64>,
        finish: Option<bool>,
    ) -> Result<Id<L>, ChangeRefusal<L>> {
        let now = self.node(id).clock.at(self.now_us);
        let log_id = self.replica(id).propose_membership(now, next.clone(), finish)?;
        Ok(self.note_change(id, log_id, next))
    }

    /// Changes the membership to `goal` in two steps.
    pub fn change_through(
        &mut self,
        id: u64,
        joint: Membership<u64>,
        goal: Membership<u64>,
    ) -> Result<Id<L>, ChangeRefusal<L>> {
        let now = self.node(id).clock.at(self.now_us);
        let log_id = self.replica(id).propose_joint(now, joint.clone(), goal.clone())?;
        self.check_has_state(&goal);
        self.node_mut(id).goal = Some(Placed::new(Some(log_id.clone()), goal));
        Ok(self.note_change(id, log_id, joint))
    }

    fn note_change(&mut self, id: u64, log_id: Id<L>, next: Membership<u64>) -> Id<L> {
        self.tally.tables += u64::from(is_tabulated(&next));
        self.tell(id, || format!("{id} proposes {}", Members(&next)));
        self.check_proposed_membership(id, &log_id);
        self.check_has_state(&next);
        self.note_proposal(id, Entry { id: log_id.clone(), payload: Payload::Config(next) });
        self.settle(id);
        log_id
    }

    /// Lets voters catch up for a change that was rejected. Returns whether it is worth another attempt.
    pub fn pause_commit(&mut self, id: u64, next: &Membership<u64>, until: Time) -> bool {
        let now = self.node(id).clock.at(self.now_us);
        let waits = self.replica(id).pause_commit(now, next, until);
        self.node_mut(id).commit_paused_until = waits.then_some(until);
        self.tally.paused_changes += u64::from(waits);
        self.settle(id);
        waits
    }

    /// A read confirmed by a quorum.
    pub fn read(&mut self, id: u64) -> Result<(), Refusal<L>> {
        let floor = self.oracle.reads.begins();
        let read = self.begin_read(id)?;
        self.check_serves(id);
        self.replica(id).heartbeat_now();
        self.node_mut(id).reads.push(Reading { read, floor, leased: false });
        self.settle(id);
        Ok(())
    }

    /// A read by the lease alone. Returns false if the node has no lease.
    pub fn read_leased(&mut self, id: u64) -> bool {
        let now = self.node(id).clock.at(self.now_us);
        let floor = self.oracle.reads.begins();
        if !self.node(id).replica.read_leased(now, None) {
            return false;
        }
        let Ok(read) = self.begin_read(id) else { return false };
        self.node_mut(id).reads.push(Reading { read, floor, leased: true });
        self.settle(id);
        true
    }

    /// A relaxed read waits only for the first entry of the leader.
    fn begin_read(&mut self, id: u64) -> Result<Read<L>, Refusal<L>> {
        let mut read = self.replica(id).read()?;
        if self.announce == Announce::Applied {
            read.log_id = self.node(id).replica.leading().expect("only a leader reads").first().clone();
            self.tally.relaxed += 1;
        }
        Ok(read)
    }

    pub fn transfer(&mut self, id: u64, to: u64) {
        let now = self.node(id).clock.at(self.now_us);
        self.tally.transfers += 1;
        self.replica(id).transfer(now, to);
        self.settle(id);
    }

    /// An operator makes a removed leader step down.
    pub fn refresh(&mut self, id: u64) {
        self.replica(id).refresh();
        self.settle(id);
    }

    pub fn elect(&mut self, id: u64, pre_vote: bool) {
        let (now, rng) = (self.node(id).clock.at(self.now_us), self.rng.next_u64());
        self.tally.orders += 1;
        // Without a pre-vote, the election breaks the promise to the previous leader.
        self.lease_reads &= pre_vote;
        let node = self.node_mut(id);
        node.was_needed |= node.replica.effective_membership().membership.is_voter(&id);
        self.replica(id).elect(now, rng, pre_vote);
        self.settle(id);
    }

    /// Stops a node. The first `keep` writes on their way to its disk are kept.
    pub fn crash(&mut self, id: u64, keep: usize, keep_state: bool) {
        self.tally.crashes += 1;
        self.node_mut(id).crash(keep, keep_state);
        if !self.saves_commit {
            self.node_mut(id).durable.committed = None;
        }
        self.oracle.append_only.leads_no_more(id);
        // Requests to this node, and responses that it still owed, are lost.
        let waiting: Vec<(u64, u64)> = self
            .nodes
            .values()
            .flat_map(|node| node.contexts.iter().map(|(req, (peer, _))| (node.id, *req, *peer)))
            .filter(|(_, _, peer)| *peer == id)
            .map(|(asker, req, _)| (asker, req))
            .collect();
        for (asker, req) in waiting {
            let answered = self.net.iter().any(|envelope| envelope.req == req && envelope.to == asker);
            let in_flight = self.net.iter().any(|envelope| envelope.req == req && envelope.to == id);
            if !answered && !in_flight {
                self.net.push(Envelope { from: id, to: asker, req, body: Body::Lost });
            }
        }
    }

    /// The node permanently loses its disk and never comes back. Another node may replace it in the membership.
    ///
    /// Entries that it acknowledged still count where they were counted, because it never votes again.
    pub fn wipe(&mut self, id: u64) {
        self.crash(id, 0, false);
        self.tally.wiped += 1;
        self.node_mut(id).gone = true;
    }

    pub fn restart(&mut self, id: u64) {
        if self.node(id).gone {
            return;
        }
        let (now, rng, options) = (self.now_us, self.rng.next_u64(), self.options.clone());
        self.node_mut(id).restart(options, now, rng);
        self.configure(id);
        self.check_restarted(id);
        self.settle(id);
    }

    /// Cuts all links between two groups, in both directions.
    pub fn partition(&mut self, one: &BTreeSet<u64>) {
        let ids = self.ids();
        for (from, to) in ids.iter().flat_map(|from| ids.iter().map(move |to| (*from, *to))) {
            if one.contains(&from) != one.contains(&to) {
                self.cut.insert((from, to));
            }
        }
    }

    pub fn heal(&mut self) {
        self.cut.clear();
        self.flapping.clear();
        self.slow.clear();
    }

    /// Removes everything that slows down nodes or links. Nodes that are down stay down.
    pub fn calm(&mut self) {
        self.heal();
        for node in self.nodes.values_mut() {
            (node.disk_hangs_until, node.paused_until, node.starved_until) = (0, 0, 0);
        }
    }

    /// Delivers all messages and does all work until nothing is left to do, without passing time.
    pub fn stabilize(&mut self) {
        for _ in 0..10_000 {
            let mut did = false;
            for id in self.ids() {
                did |= self.work(id);
            }
            let in_flight = self.net.len();
            for _ in 0..in_flight {
                did |= self.deliver(0);
            }
            if !did {
                return;
            }
        }
        panic!("I18: a storm of messages that does not end");
    }

    /// Lets `ms` milliseconds pass in steps of 5 ms, with timeouts and all resulting work.
    pub fn run(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(5) {
            self.now_us += 5_000;
            for id in self.ids() {
                if self.node(id).up {
                    self.timeout(id);
                }
            }
            self.stabilize();
        }
    }
}
