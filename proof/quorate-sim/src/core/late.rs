//! Messages sent before a change of leader that arrive after it: responses, vote requests, transfer requests and
//! appends. A promise binds only the leader that it was made to, and a response to one leader says nothing to the next.

use crate::core::acts::ROUNDS_MAX;
use crate::core::swarm::Chaos;
use crate::core::wire::{Body, Envelope};
use crate::core::{Cluster, Ids};

impl<L: Ids> Chaos<L> {
    pub(crate) fn late(&mut self) {
        match self.rng.below(10) {
            0 | 1 => self.late_answers(),
            2 => self.comeback(),
            3 => self.late_transfer(),
            4 | 5 => self.late_news(),
            6 => self.two_heirs(),
            7 => self.late_wish(),
            _ => self.late_entries(),
        }
    }

    /// A leader is cut off while responses to it are in flight. They arrive after another leader has committed entries.
    /// They confirm only what was asked at the time, and nothing later.
    fn late_answers(&mut self) {
        let Some(old) = self.any_leader() else { return };
        self.cluster.say(|| format!("responses to {old} will be late"));
        self.cluster.heal();
        let rounds = 1 + self.rng.below(3);
        self.swiftly(rounds, |_| false);
        for _ in 0..1 + self.rng.below(4) {
            self.read_at(old);
        }
        self.cluster.work(old);
        let requests = self.cluster.net.iter().filter(|envelope| envelope.from == old).count();
        for _ in 0..requests {
            if let Some(at) = self.cluster.net.iter().position(|envelope| envelope.from == old) {
                self.cluster.deliver(at);
            }
        }
        for id in self.cluster.awake() {
            self.cluster.work(id);
        }
        self.hold_for(old);
        self.cut_off(old);
        self.swiftly(ROUNDS_MAX, |cluster| cluster.leader() != Some(old));
        if let Some(new) = self.cluster.leader() {
            let _ = self.cluster.propose(new, 1);
        }
        self.swiftly(4, |_| false);
        self.cluster.heal();
        if self.rng.chance(1, 2) {
            return self.second_office(old);
        }
        self.read_at(old);
        while let Some(delayed) = self.delayed.pop() {
            self.cluster.net.push(delayed.envelope);
            self.cluster.deliver(self.cluster.net.len() - 1);
        }
        self.read_at(old);
    }

    /// A leader is elected again, and then receives responses from its earlier term. After it is cut off once more,
    /// these must not confirm any read.
    fn second_office(&mut self, again: u64) {
        if let Some(between) = self.cluster.leader() {
            self.cut_off(between);
        }
        self.swiftly(ROUNDS_MAX, |cluster| cluster.leader() == Some(again));
        self.swiftly(2, |_| false);
        self.release_all();
        self.cluster.heal();
        self.swiftly(3, |_| false);
        self.cut_off(again);
        self.swiftly(ROUNDS_MAX, |cluster| cluster.leader() != Some(again));
        if let Some(new) = self.cluster.leader() {
            let _ = self.cluster.propose(new, 1);
        }
        self.swiftly(4, |_| false);
        self.read_at(again);
        self.cluster.heal();
    }

    /// A leader crashes and restarts immediately, perhaps still as leader, and gets read requests before it has heard
    /// from anyone.
    fn comeback(&mut self) {
        let Some(id) = self.any_leader() else { return };
        let _ = self.cluster.propose(id, 1 + self.rng.below(3));
        let rounds = 1 + self.rng.below(4);
        self.swiftly(rounds, |_| false);
        self.crash_one(id);
        self.cluster.tell(id, || format!("{id} restarts"));
        self.cluster.restart(id);
        self.read_at(id);
        for _ in 0..ROUNDS_MAX {
            self.deliver();
            self.work();
            self.read_at(id);
        }
    }

    /// A leader transfers leadership, perhaps to two nodes in turn, while some of the transfer and vote requests are
    /// late. The leader may crash and resume leadership, or lose contact with a node.
    fn late_transfer(&mut self) {
        let ids = self.cluster.ids();
        let Some(old) = self.any_leader() else { return };
        let late = |body: &Body<L>| matches!(body, Body::Transfer(_) | Body::Vote(_));
        self.cluster.heal();
        for _ in 0..1 + self.rng.below(2) {
            let Some(to) = self.heir(old) else { return };
            self.cluster.tell(old, || format!("{old} transfers leadership to {to}"));
            self.cluster.transfer(old, to);
            self.cluster.work(old);
        }
        let what_comes = self.rng.below(4);
        for round in 0..ROUNDS_MAX {
            let slow = self.rng.pick(&ids).copied().filter(|_| self.rng.chance(1, 2)).unwrap_or(old);
            self.cluster.node_mut(slow).disk_hangs = true;
            self.swiftly(1, |_| false);
            self.cluster.node_mut(slow).disk_hangs = false;
            let at = self.cluster.net.iter().position(|envelope| late(&envelope.body));
            if let Some(at) = at.filter(|_| self.rng.chance(1, 2)) {
                self.hold_at(at);
            }
            if round == 2 && what_comes == 0 && self.cluster.is_awake(old) {
                self.crash_one(old);
                self.cluster.restart(old);
            }
            if self.rng.chance(1, 15)
                && let Some(leader) = self.cluster.leader()
            {
                let other = *self.rng.pick(&ids).unwrap();
                self.cluster.cut.extend([(leader, other), (other, leader)]);
            }
            if self.rng.chance(1, 10) {
                self.release_all();
            }
        }
        self.cluster.heal();
    }

    /// A random voter other than the leader, as the target of a transfer.
    pub(crate) fn heir(&mut self, leader: u64) -> Option<u64> {
        let voters = self.cluster.node(leader).replica.effective_membership().membership.voters();
        let voters: Vec<u64> = voters.into_iter().filter(|id| *id != leader).collect();
        self.rng.pick(&voters).copied()
    }

    /// Takes matching messages off the network, to be delivered later by [`give`](Self::give).
    fn take(&mut self, which: impl Fn(&Envelope<L>) -> bool) -> Vec<Envelope<L>> {
        let (taken, left) = std::mem::take(&mut self.cluster.net).into_iter().partition(which);
        self.cluster.net = left;
        taken
    }

    /// Delivers messages that were taken off the network.
    fn give(&mut self, late: Vec<Envelope<L>>) {
        for envelope in late {
            self.cluster.tally.delayed += 1;
            self.cluster.net.push(envelope);
            self.cluster.deliver(self.cluster.net.len() - 1);
        }
    }

    /// A leader announces a transfer. All voters but the target learn of it only after the target leads and has lost
    /// contact with one of them. By then they have made promises to the new leader.
    fn late_news(&mut self) {
        let ids = self.cluster.ids();
        let Some(old) = self.any_leader() else { return };
        let (Some(heir), Some(lost)) = (self.heir(old), self.rng.pick(&ids).copied()) else { return };
        self.cluster.heal();
        self.cluster.tell(old, || format!("{old} transfers leadership to {heir}, and its requests are late"));
        self.cluster.transfer(old, heir);
        for peer in ids.iter().filter(|peer| **peer != old) {
            self.cluster.ask(old, *peer);
        }
        let stays = self.rng.chance(1, 2);
        let news =
            self.take(|letter| matches!(letter.body, Body::Transfer(_)) && (stays || letter.to != heir));
        if stays {
            // The leader crashes, restarts, perhaps resumes leadership, and hears from a quorum before the transfer
            // requests arrive.
            self.crash_one(old);
            self.cluster.restart(old);
            let rounds = 2 + self.rng.below(3);
            self.swiftly(rounds, |_| false);
            self.give(news);
            self.cut_off(old);
            self.swiftly(20, |_| false);
            return self.cluster.heal();
        }
        self.swiftly(ROUNDS_MAX, |cluster| cluster.leader().is_some_and(|leader| leader != old));
        self.swiftly(2, |_| false);
        let Some(new) = self.cluster.leader().filter(|new| *new != old && *new != lost) else { return };
        self.cluster.cut.extend([(new, lost), (lost, new)]);
        let asks = |cluster: &Cluster<L>| {
            let asks = |letter: &Envelope<L>| matches!(letter.body, Body::Vote(_) | Body::PreVote(_));
            cluster.net.iter().any(|letter| letter.from == lost && asks(letter))
        };
        self.swiftly(2 * ROUNDS_MAX, asks);
        self.cut_off(new);
        self.give(news);
        while let Some(at) = self.cluster.net.iter().position(|letter| letter.from == lost) {
            if !self.cluster.deliver(at) {
                break;
            }
        }
        self.swiftly(20, |_| false);
        self.cluster.heal();
    }

    /// A leader transfers leadership to one node, then to another. Both campaign in the same term. If a term may have
    /// several leaders, the vote requests of the first arrive while the second leads.
    fn two_heirs(&mut self) {
        let Some(old) = self.any_leader() else { return };
        let (Some(one), Some(other)) = (self.heir(old), self.heir(old)) else { return };
        self.cluster.heal();
        self.cluster.cut.extend([(one, other), (other, one)]);
        for heir in [one, other] {
            self.cluster.tell(old, || format!("{old} transfers leadership to {heir}"));
            self.cluster.transfer(old, heir);
            self.cluster.work(old);
        }
        // Delays the appends of the second target but not its heartbeats. The vote requests then reach voters that have
        // made a promise to the new leader but have none of its entries.
        let (mut late, mut entries) = (Vec::new(), Vec::new());
        for _ in 0..10 {
            let led = self.cluster.leader() == Some(other);
            self.cluster.now_us += 5_000;
            for id in self.cluster.awake() {
                self.cluster.timeout(id);
                self.cluster.work(id);
            }
            late.extend(self.take(|letter| letter.from == one && matches!(letter.body, Body::Vote(_))));
            entries.extend(
                self.take(|letter| letter.from == other && matches!(letter.body, Body::Append { .. })),
            );
            for _ in 0..self.cluster.net.len() {
                self.cluster.deliver(0);
            }
            if led {
                break;
            }
        }
        // The new leader hears no node from now on, but all voters that it has heard from have made it a promise.
        self.cut_off(other);
        self.give(late);
        self.swiftly(20, |_| false);
        self.give(entries);
        self.cluster.heal();
    }

    /// A slow disk: the node has already heard another leader when it learns that the previous one wants it to take
    /// over.
    fn late_wish(&mut self) {
        let Some(old) = self.any_leader() else { return };
        let Some(heir) = self.heir(old) else { return };
        self.cluster.heal();
        self.cluster.transfer(old, heir);
        self.cluster.ask(old, heir);
        let wish = self.take(|letter| letter.to == heir);
        self.cut_off(heir);
        self.swiftly(ROUNDS_MAX, |cluster| cluster.leader().is_some_and(|leader| leader != old));
        self.cluster.heal();
        self.cluster.node_mut(heir).disk_hangs = true;
        let rounds = 2 + self.rng.below(3);
        self.swiftly(rounds, |_| false);
        self.give(wish);
        self.cluster.take_over(heir);
        self.cluster.node_mut(heir).disk_hangs = false;
        if let Some(new) = self.cluster.leader() {
            self.cut_off(new);
        }
        self.swiftly(20, |_| false);
        self.cluster.heal();
    }

    /// A voter is still writing its vote for a candidate when entries from the previous leader arrive. The voter must
    /// not accept them: the candidate may win without them, while the old leader may count them as committed.
    fn late_entries(&mut self) {
        let Some(old) = self.any_leader() else { return };
        let Some(voter) = self.heir(old) else { return };
        self.cluster.heal();
        self.cluster.tell(old, || format!("entries of {old} will reach {voter} while it writes its vote"));
        let _ = self.cluster.propose(old, 1 + self.rng.below(3));
        self.cluster.work(old);
        let to_voter =
            |letter: &Envelope<L>| letter.to == voter && matches!(letter.body, Body::Append { .. });
        let entries = self.take(|letter| letter.from == old && to_voter(letter));
        self.cut_off(old);
        let is_vote = |letter: &Envelope<L>| letter.to == voter && matches!(letter.body, Body::Vote(_));
        if self.swiftly(ROUNDS_MAX, |cluster| cluster.net.iter().any(is_vote)) {
            self.cluster.node_mut(voter).disk_hangs = true;
            let votes = self.take(is_vote);
            self.give(votes);
            self.cluster.cut.remove(&(old, voter));
            self.cluster.cut.remove(&(voter, old));
            self.give(entries);
            self.cluster.work(voter);
            self.cluster.node_mut(voter).disk_hangs = false;
            self.swiftly(20, |_| false);
        } else {
            entries.into_iter().for_each(|letter| self.cluster.lose(letter));
        }
        self.cluster.heal();
    }
}
