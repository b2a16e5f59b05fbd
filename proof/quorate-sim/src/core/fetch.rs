//! Fetches of entries and snapshots from a node that need not lead. Safety must not depend on who asks whom, or when, so that is random.

use std::collections::BTreeSet;

use quorate_core::ids::Vote;
use quorate_core::log::next_index;
use quorate_core::message::{DonorLog, FetchRequest};
use quorate_core::{FetchRefusal, ServerState, Supply};

use crate::core::acts::ROUNDS_MAX;
use crate::core::cluster::Cluster;
use crate::core::swarm::Chaos;
use crate::core::wire::{Body, Entry, Envelope, Ids, Image, ids_of};
use crate::invariants::i19_resources::within;

impl<L: Ids> Chaos<L> {
    pub(crate) fn fetches(&mut self) {
        if self.strikes(self.faults.fetch)
            && let Some(id) = self.any_up()
            && let Some(donor) = self.any_up().filter(|donor| *donor != id)
        {
            self.cluster.fetch(id, donor);
        }
        if self.strikes(self.faults.fetch)
            && let Some(id) = self.any_up()
        {
            self.cluster.supply_end(id);
        }
        if self.strikes(self.faults.fetch.min(3)) {
            self.stale_donor();
        }
    }

    /// A donor has the first entry of a leader that no other node followed. The previous leader returns, and replicates its older
    /// entries (thesis, figure 3.7). A node that has only some of these loses that leader, and fetches the greater log of the donor.
    fn stale_donor(&mut self) {
        let Some(leader) = self.any_leader() else { return };
        self.cluster.say(|| format!("{leader} is replaced for a moment"));
        self.cut_off(leader);
        let shared_end = self.cluster.node(leader).replica.log().next_index();
        let _ = self.cluster.propose(leader, 2 + self.rng.below(8));
        let is_replaced = self.swiftly(ROUNDS_MAX, |cluster| cluster.leader().is_some_and(|it| it != leader));
        self.cluster.heal();
        let Some(donor) = self.cluster.leader().filter(|_| is_replaced) else { return };
        let Some(fetcher) = self.any_up().filter(|id| ![leader, donor].contains(id)) else { return };

        // If the fetcher is away at first, it learns of the commit before it has all entries.
        let away = if self.rng.chance(1, 2) { vec![donor, fetcher] } else { vec![donor] };
        self.cluster.partition(&BTreeSet::from([donor]));
        self.cluster.cut.extend(away.iter().map(|id| (leader, *id)));
        let is_half_way =
            |cluster: &Cluster<L>| cluster.node(fetcher).replica.log().next_index() > shared_end;
        for _ in 0..4 {
            if !self.swiftly(4, is_half_way) && self.cluster.is_awake(leader) {
                self.cluster.elect(leader, false);
            }
        }
        self.cluster.cut.remove(&(leader, fetcher));
        self.swiftly(ROUNDS_MAX, is_half_way);

        self.cluster.partition(&BTreeSet::from([fetcher]));
        let rounds = self.rng.below(ROUNDS_MAX);
        self.cluster.node_mut(fetcher).starved_until = self.cluster.now_us + rounds * 30_000;
        self.swiftly(rounds, |_| false);
        self.cluster.cut.retain(|link| ![(fetcher, donor), (donor, fetcher)].contains(link));
        self.cluster.fetch(fetcher, donor);
        self.swiftly(4, |_| false);
        self.cluster.heal();
    }
}

impl<L: Ids> Cluster<L> {
    /// Lets a node ask a donor once.
    pub fn fetch(&mut self, id: u64, donor: u64) {
        if self.node(id).up {
            let body = Body::Fetch(self.node(id).replica.fetch_request());
            self.post(Envelope { from: id, to: donor, req: 0, body });
        }
    }

    /// Lets a donor read its entries, or send its snapshot.
    pub(crate) fn supply_begin(&mut self, id: u64, fetcher: u64, request: &FetchRequest<L::Committed>) {
        let node = self.node(id);
        match node.replica.supply(request) {
            Supply::UpToDate | Supply::NotYet => {}
            Supply::Unable => self.tell(id, || format!("{id} cannot supply {fetcher}")),
            Supply::Entries { first, end } => {
                within(id, "entries for a fetcher", end - first, self.options.payload_entries_max.max(1));
                let entries: Option<Vec<_>> =
                    (first..end).map(|index| node.view.get(index).cloned()).collect();
                let entries =
                    entries.unwrap_or_else(|| panic!("I11: {id}: entries {first}..{end} cannot be read"));
                self.node_mut(id).supplies.push_back((fetcher, entries));
            }
            Supply::Snapshot => {
                let image = self.image_to_send(id);
                let body = Body::FetchedSnapshot { vote: node.replica.vote().clone(), image };
                self.post(Envelope { from: id, to: fetcher, req: 0, body });
            }
        }
    }

    /// Sends the oldest entries that were read for a fetcher. Returns whether there were any.
    pub fn supply_end(&mut self, id: u64) -> bool {
        let Some((fetcher, entries)) = self.node_mut(id).supplies.pop_front() else { return false };
        let (ids, _) = ids_of(entries[0].id.index, &entries);
        let replica = &self.node(id).replica;
        let Some(donor) = replica.donor_log(&ids) else {
            self.tell(id, || format!("{id} no longer has what it has read for {fetcher}"));
            return true;
        };

        let is_in_log = entries.iter().all(|entry| replica.log().has(&entry.id));
        assert!(is_in_log, "I4: {id} supplies entries that are not in the log that ends at {}", donor.last);
        self.note_entries(&entries, donor.prev.as_ref());
        self.post(Envelope { from: id, to: fetcher, req: 0, body: Body::FetchedEntries { donor, entries } });
        true
    }

    pub(crate) fn append_fetched(&mut self, id: u64, donor: &DonorLog<L>, entries: Vec<Entry<L>>) {
        for entry in &entries {
            self.oracle.bytes.received(id, &entry.view());
        }
        let (ids, memberships) = ids_of(next_index(donor.prev.as_ref()), &entries);
        let now = self.node(id).clock.at(self.now_us);
        let node = self.node_mut(id);
        let former_end = node.replica.log().next_index();
        let first = match node.replica.append_fetched(now, donor, ids, memberships) {
            Ok(first) => first,
            Err(refusal) => return self.note_refused_fetch(id, refusal),
        };

        node.queue_entries(entries, first);
        self.check_fetcher(id);
        self.tally.fetches += 1;
        self.settle(id);
        if first < former_end {
            self.tally.fetch_truncations += 1;
            *self.node_mut(id).truncations.back_mut().unwrap() = Some(donor.last.leader_id.clone());
        }
    }

    pub(crate) fn install_fetched(&mut self, id: u64, vote: &Vote<L>, image: Image<L>) {
        self.oracle.bytes.received_snapshot(id, image.next(), image.hash, &self.oracle.committed_log);
        let now = self.node(id).clock.at(self.now_us);
        let last = image.last.clone().unwrap();
        let node = self.node_mut(id);
        if let Err(refusal) = node.replica.install_fetched(now, vote, &last, image.membership.clone()) {
            return self.note_refused_fetch(id, refusal);
        }

        assert!(node.offered.is_none(), "I17: {id} accepts two snapshots at a time");
        node.offered = Some((image, None));
        self.check_fetcher(id);
        self.tally.fetched_snapshots += 1;
    }

    fn note_refused_fetch(&self, id: u64, refusal: FetchRefusal) {
        assert!(!matches!(refusal, FetchRefusal::Impossible(_)), "I4: {id}: {refusal:?}");
        self.tell(id, || format!("{id} refuses: {refusal:?}"));
    }

    /// I2, I12: votes count for the log that a candidate had when it asked for them, and by the membership in that log.
    fn check_fetcher(&self, id: u64) {
        let state = self.node(id).replica.server_state();
        let is_passive = matches!(state, ServerState::Follower | ServerState::Learner);
        assert!(is_passive, "I2: {id} changes its log for a donor, and remains {state:?}");
    }
}
