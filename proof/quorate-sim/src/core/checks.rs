//! Passes the state of a node, in memory and on disk, to the invariants.

use quorate_core::log::next_index;

use crate::core::cluster::Cluster;
use crate::core::wire::{Entry, Id, Ids, Image};
use crate::invariants::i11_order::Order;
use crate::invariants::quorum::commits;
use crate::invariants::{i07_durable_quorum, i08_own_entries, i12_membership, i17_snapshot};

impl<L: Ids> Cluster<L> {
    /// All checks after a step of a node.
    pub(crate) fn check_node(&mut self, id: u64) {
        self.check_append_only(id);
        self.check_lease(id);
        let replica = &self.node(id).replica;
        let order = Order {
            purged: replica.log().first_index(),
            snapshot: next_index(replica.snapshot()),
            applied: next_index(replica.applied()),
            committed: next_index(replica.committed()),
            last: replica.log().next_index(),
        };
        order.check(id);
        if self.node(id).config_moved {
            self.node_mut(id).config_moved = false;
            self.check_membership_in_force(id);
        }
    }

    /// I14: a node that serves clients, or sends a snapshot, holds a state.
    pub(crate) fn check_serves(&self, id: u64) {
        assert!(!self.node(id).attributes.log_only, "I14: {id} serves others without a state");
    }

    /// I7, I8. `has_ended_joint`: in this step, the leader has put the goal of a joint configuration in force. A step can have several
    /// responses, so the leader may have counted last by either membership.
    pub(crate) fn check_counted(&self, id: u64, has_ended_joint: bool) {
        let replica = &self.node(id).replica;
        let Some(commit) = replica.committed() else { return };
        i08_own_entries::check(replica.vote(), commit);
        let holds = |voter| self.node(voter).keeps(commit);
        if !(has_ended_joint && commits(&replica.committed_membership().membership, holds)) {
            i07_durable_quorum::check::<L>(&replica.effective_membership().membership, commit, holds);
        }
    }

    /// I15, if lease reads are safe in this run.
    pub(crate) fn check_lease(&self, id: u64) {
        let node = self.node(id);
        if self.lease_reads && node.replica.leading().is_some() {
            let own = node.replica.vote().leader_id.to_committed();
            let now = node.clock.at(self.now_us);
            self.oracle.lease.check(id, &own, || node.replica.read_leased(now, None));
        }
    }

    /// I3.
    fn check_append_only(&mut self, id: u64) {
        let Self { oracle, nodes, .. } = self;
        let replica = &nodes[&id].replica;
        if replica.leading().is_some() {
            let log = replica.log();
            oracle.append_only.leads(id, replica.vote(), log.last(), |entry| log.has(entry));
        } else {
            oracle.append_only.leads_no_more(id);
        }
    }

    /// I12: the membership that a node counts as committed is the last committed one up to its own commit index.
    pub(crate) fn check_committed_membership(&self, id: u64) {
        let replica = &self.node(id).replica;
        let end = next_index(replica.committed());
        let known = replica.committed_membership();
        // After a restart, the second to last membership in the log counts as committed even if the commit index is not
        // known to reach it.
        if next_index(known.log_id.as_ref()) <= end {
            let truth = self.oracle.committed_log.config_at(end).cloned().unwrap_or_default();
            i12_membership::check_committed(id, &known.membership, &truth);
        }
    }

    /// I12: a leader may change members now.
    pub(crate) fn check_proposed_membership(&self, id: u64, at: &Id<L>) {
        i12_membership::check_proposal::<L>(id, at, self.node(id).replica.committed());
    }

    /// I12: a node uses the last membership in its log, and at most one in the log is uncommitted.
    fn check_membership_in_force(&self, id: u64) {
        let node = self.node(id);
        let in_force = node.replica.effective_membership().log_id.as_ref();
        if let Some(last) = node.configs_in_log().max_by_key(|config| config.index) {
            i12_membership::check_in_force::<L>(id, in_force, Some(last));
        }
        let open = node.configs_in_log().filter(|config| !self.oracle.committed_log.has(config));
        i12_membership::check_open::<L>(id, open);
    }

    /// I9, I10, I13: the state of a node when it starts.
    pub(crate) fn check_restarted(&mut self, id: u64) {
        let Self { oracle, nodes, .. } = self;
        let node = &nodes[&id];
        oracle.monotonic.started(id, node.durable.vote.as_ref(), node.sm.next(), oracle.committed_log.end());
        oracle.applied.stands_at(id, node.sm.next(), node.sm.hash, &oracle.committed_log);
        self.check_acks(id);
    }

    /// I13: acknowledged entries that this node lacks are on the disks of others. Checking the newest is enough, because a disk
    /// that has it also has all earlier ones, except for that of a log-only voter.
    fn check_acks(&self, id: u64) {
        self.check_all_acks();
        let newest =
            self.oracle.acks.last().and_then(|index| self.oracle.committed_log.entries().get(index as usize));
        if let Some(newest) = newest.filter(|newest| !self.node(id).keeps(&newest.id)) {
            self.oracle.check_survives(newest.id.index, |node| self.node(node).supplies(&newest.id));
        }
    }

    /// I13: with a log-only voter, each acknowledged entry survives. `set_voter_attributes` advises against several of them.
    pub(crate) fn check_all_acks(&self) {
        if self.oracle.log_only.len() == 1 {
            for index in self.oracle.acks.from(0) {
                let id = &self.oracle.committed_log.entries()[index as usize].id;
                self.oracle.check_survives(index, |node| self.node(node).supplies(id));
            }
        }
    }

    /// I11 on the disk: purged entries are covered by the snapshot.
    pub(crate) fn check_purge(&self, id: u64, upto: &Id<L>) {
        let snapshot = self.node(id).snapshot.as_ref().map_or(0, Image::next);
        let order = Order {
            purged: upto.index + 1,
            snapshot,
            applied: u64::MAX,
            committed: u64::MAX,
            last: u64::MAX,
        };
        order.check(id);
        if !self.node(id).attributes.log_only {
            return;
        }
        // `set_voter_attributes` advises against several log-only voters, as snapshots for them may leave an entry on too few disks.
        let is_replaced = self.node(id).durable.get(upto.index).is_none_or(|entry| entry.id != *upto);
        if is_replaced && self.oracle.log_only.len() > 1 {
            return;
        }
        // I13: without the entries that a log-only voter purges, every quorum still has them. A snapshot also replaces entries that
        // were never committed, while others were acknowledged at their indexes.
        let purged = self.node(id).durable.entries.iter().take_while(|entry| entry.id.index <= upto.index);
        for entry in purged.filter(|entry| self.oracle.committed_log.has(&entry.id)) {
            self.oracle
                .check_survives(entry.id.index, |node| node != id && self.node(node).supplies(&entry.id));
        }
    }

    /// I17.
    pub fn check_image(&self, image: &Image<L>) {
        i17_snapshot::check(
            &self.oracle.committed_log,
            image.next(),
            image.hash,
            &image.membership.membership,
        );
    }

    /// I4: entries leave a node or become durable.
    pub(crate) fn note_entries(&mut self, entries: &[Entry<L>], prev: Option<&Id<L>>) {
        self.oracle.entries_seen(entries.iter().map(Entry::view), prev);
    }
}
