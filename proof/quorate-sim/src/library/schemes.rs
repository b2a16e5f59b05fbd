//! Scenarios that are known to reveal rare bugs but seldom arise by chance.

use crate::library::swarm::{MS, Swarm};
use crate::library::types::Types;
use crate::library::world;

/// Steps after which a leader that was cut off is reconnected even if the others have committed nothing.
const STRANDED_STEPS_MAX: u64 = 60;
/// Maximum time between cutting the links to the leader and those from it. In between, its entries still leave, but are
/// not acknowledged.
const DEAF_NS_MAX: u64 = 150 * MS;
/// Entries that the others commit before the leader is reconnected.
const ENTRIES_BEHIND: u64 = 3;

/// A leader that was cut off in the middle of its work.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stranded {
    id: u64,
    /// The number of committed entries when it was cut off.
    committed: u64,
    steps: u64,
    /// The index up to which the others were asked to purge their logs, so that the leader will need a snapshot.
    compacted: Option<u64>,
}

impl<C: Types> Swarm<C> {
    /// Cuts off a leader, first the links to it, then those from it. Its clients still reach it.
    pub(super) fn strand(&mut self) {
        let Some(id) = self.any_leader() else { return };
        let others: Vec<u64> = self.cluster.ids().into_iter().filter(|other| *other != id).collect();
        self.strandings += 1;
        self.cuts += 2 * others.len() as u64;
        if self.rng.chance(1, 2) {
            self.estrange(id, &others);
        }
        let deaf_ns = self.rng.below(DEAF_NS_MAX);
        self.cluster.say(Some(id), || format!("{id} hears no node, and is cut off in {deaf_ns} ns"));
        others.iter().for_each(|other| self.cluster.net.cut(*other, id));
        self.cluster.run_for(deaf_ns);
        others.iter().for_each(|other| self.cluster.net.cut(id, *other));
        let committed = self.cluster.watch.committed_end();
        self.stranded = Some(Stranded { id, committed, steps: 0, compacted: None });
    }

    /// Before the leader is cut off from the others, one node has not heard it for long, and will campaign as soon as
    /// the others' promises end. If clocks drift, the leader's is as slow and the others' are as fast as allowed.
    fn estrange(&mut self, leader: u64, others: &[u64]) {
        let drift_ppm = self.settings.drift_ppm_max as i64;
        if drift_ppm > 0 {
            others.iter().for_each(|other| world::set_drift(*other, drift_ppm));
            world::set_drift(leader, -drift_ppm);
        }
        let Some(heir) = self.rng.pick(others).copied() else { return };
        self.cluster.say(Some(leader), || format!("{leader} and {heir} do not hear each other"));
        self.cluster.net.cut(leader, heir);
        self.cluster.net.cut(heir, leader);
        let timeout_ns = self.cluster.config.election_timeout_max * MS;
        let alone_ns = timeout_ns + self.rng.below(2 * timeout_ns);
        self.cluster.run_for(alone_ns);
    }

    /// Reconnects the leader after another one has committed something; half of the time only after the others have
    /// purged the new entries, so that it needs a snapshot.
    pub(super) fn rescue(&mut self) {
        let Some(mut stranded) = self.stranded else { return };
        stranded.steps += 1;
        let committed = self.cluster.watch.committed_end();
        let behind = committed >= stranded.committed + ENTRIES_BEHIND;
        let over = stranded.steps > STRANDED_STEPS_MAX;
        let compacts = behind && stranded.compacted.is_none() && self.rng.chance(1, 2);
        if over || (behind && !compacts) {
            self.compact(stranded.id, stranded.compacted);
            if stranded.compacted.is_some() && self.settings.rot_sent && self.rng.chance(1, 2) {
                self.spoil_snapshots();
            }
            self.cluster.say(Some(stranded.id), || format!("{} is reconnected", stranded.id));
            self.cluster.net.mend(|_| true);
            self.stranded = None;
            return;
        }
        if compacts {
            stranded.compacted = Some(committed);
            self.compact(stranded.id, None);
        }
        self.stranded = Some(stranded);
    }

    /// Tells all nodes but `except` to build a snapshot, or to purge the log up to `upto`.
    fn compact(&mut self, except: u64, upto: Option<u64>) {
        for id in self.cluster.ids().into_iter().filter(|id| *id != except) {
            let Some(raft) = self.cluster.raft(id) else { continue };
            world::spawn_on(id, async move {
                let _ = match upto {
                    Some(upto) => raft.trigger().purge_log(upto).await.map_err(drop),
                    None => raft.trigger().snapshot().await.map_err(drop),
                };
            });
        }
    }
}
