//! Damage to data on disks, never on more machines at a time than the cluster can lose.
//!
//! A machine counts as damaged from its first fault, detected or not, until it is permanently switched off and a new
//! one with a new id has replaced it. No further machine is damaged if too few would remain in any voter set that is or
//! may come into force. So every quorum of the others has a copy of every committed entry.

use std::collections::{BTreeMap, BTreeSet};

use quorate::ChangeMembers;
use quorate_log::Directory;
use quorate_log::sim_disk::{Fault, PowerCut};
use quorate_log::testing::SegmentView;

use crate::invariants::quorum;
use crate::library::cluster::{Damage, member};
use crate::library::swarm::Swarm;
use crate::library::types::Types;
use crate::library::world;
use quorate_check::rng::SeededRng;

/// Maximum replacements of damaged machines in one run.
const REPLACEMENTS_MAX: u64 = 4;
/// One in this many steps replaces a damaged machine even if no node noticed the damage.
const SUSPECTED_ONE_IN: u64 = 60;
/// How many in 10 steps try to replace a lost machine.
const REPLACED: u64 = 3;
/// Maximum blocks of one damage.
const BLOCKS_MAX: u64 = 4;

impl<C: Types> Swarm<C> {
    /// Whether the others still form a quorum, and every quorum of them has all committed entries, without this
    /// machine.
    fn may_lose(&self, id: u64) -> bool {
        // Nodes that have voted for the initial voter refuse to bootstrap, and until a commit only it may have the first entry.
        if id == 1 && self.cluster.watch.committed_end() == 0 {
            return false;
        }
        let stays = |voter: u64| voter != id && !self.cluster.is_damaged(voter);
        let memberships = self.cluster.watch.voters();
        let log_only = self.cluster.keeps.log_only_nodes();
        !memberships.is_empty() && memberships.iter().all(|voters| quorum::serves(voters, &log_only, stays))
    }

    /// Damages data on a random disk, or lets a future write go wrong.
    pub(super) fn spoil(&mut self) {
        let id = self.any();
        let kind = self.rng.below(12);
        let before = self.cluster.machine(id).damage;
        // A node can detect one lost or misdirected write by the rest of its disk, but perhaps not two.
        let lying = kind < 3;
        if before == Damage::Lying || (lying && before != Damage::None) || !self.may_lose(id) {
            return;
        }
        let disk = self.cluster.machine(id).disk.clone();
        let text = match kind {
            0..=2 => {
                let fault = if kind == 0 { Fault::LoseWrite } else { Fault::Misdirect };
                let at = disk.changes() + self.rng.below(30);
                disk.fault_at(at, fault);
                format!("{id} will lose or misdirect a write: {fault:?}")
            }
            _ => {
                let names = disk.list().unwrap_or_default();
                let files = names.into_iter().filter_map(|name| {
                    let len = disk.contents(&name)?.len() as u64;
                    (len > 0).then_some((name, len))
                });
                let files: Vec<(String, u64)> = files.collect();
                let Some((name, len)) = self.rng.pick(&files).cloned() else { return };
                let used = SegmentView::new(&disk.contents(&name).unwrap_or_default()).used();
                let at = self.rng.below((used + 600).min(len));
                self.rot(id, &name, at, kind)
            }
        };
        let machine = self.cluster.machine(id);
        machine.damage = if lying { Damage::Lying } else { Damage::Rotten };
        self.damages += 1;
        self.cluster.say(Some(id), || text);
        if self.rng.chance(1, 3) {
            // Most damage is only found at the next start.
            let cut = self.power_cut();
            self.cluster.crash(id, cut);
        }
    }

    /// Damages the snapshots of the leader just before it sends one.
    pub(super) fn spoil_snapshots(&mut self) {
        let Some(id) = self.any_leader().filter(|id| self.may_lose(*id)) else { return };
        let disk = self.cluster.machine(id).disk.clone();
        let names = disk.list().unwrap_or_default();
        for name in names.iter().filter(|name| name.ends_with(".snap")) {
            let len = disk.contents(name).map_or(0, |bytes| bytes.len() as u64);
            // Near the end of the file, in the state itself.
            let at = len.saturating_sub(1 + self.rng.below(100));
            disk.rot(name, at, |byte| byte ^ 1);
            self.cluster.say(Some(id), || format!("{id}: a bit of {name} flips at {at}"));
        }
        if self.cluster.machine(id).damage == Damage::None {
            self.cluster.machine(id).damage = Damage::Rotten;
        }
        self.damages += 1;
    }

    /// Damages a file near `at`.
    fn rot(&mut self, id: u64, name: &str, at: u64, kind: u64) -> String {
        let disk = self.cluster.machine(id).disk.clone();
        let block = if self.rng.chance(1, 2) { 512 } else { 4096 };
        let begin = at / block * block;
        let range = begin..begin + block * (1 + self.rng.below(BLOCKS_MAX));
        let (bit, mut noise) = (1 << self.rng.below(8), SeededRng(self.rng.next_u64()));
        match kind {
            3..=5 => {
                disk.rot(name, at, |byte| byte ^ bit);
                format!("{id}: a bit of {name} flips at {at}")
            }
            6 => {
                disk.rot_all(name, range.clone(), |_, _| 0);
                format!("{id}: {name} is zero at {range:?}")
            }
            7 | 8 => {
                disk.rot_all(name, range.clone(), |_, _| noise.next_u64() as u8);
                format!("{id}: {name} is garbage at {range:?}")
            }
            9 => {
                // Processes that have the file open can still read it.
                let _ = disk.remove(name).and_then(|()| disk.sync());
                format!("{id}: {name} is deleted")
            }
            _ => {
                let times = if kind == 10 { 1 } else { u64::MAX };
                disk.fail_reads(name, range.clone(), times);
                format!("{id}: {name} cannot be read at {range:?}, {times} times")
            }
        }
    }

    /// Acts as the operator: permanently switches off damaged machines, and replaces them.
    pub(super) fn replace(&mut self) {
        for id in self.cluster.ids() {
            if self.cluster.is_damaged(id) && self.rng.chance(1, SUSPECTED_ONE_IN) {
                self.cluster.retire(id);
            }
        }
        let memberships = self.cluster.watch.voters();
        // Only one change at a time, and only from a membership that is not joint.
        let [membership] = memberships.as_slice() else { return };
        let [voters] = membership.configs() else { return };
        let gone =
            voters.iter().find(|id| self.cluster.machines.get(id).is_some_and(|machine| machine.retired));
        let Some(gone) = gone.copied().filter(|_| self.rng.chance(REPLACED, 10)) else { return };
        let Some(leader) = self.any_leader() else { return };
        let Some(raft) = self.cluster.raft(leader) else { return };
        let new = match self.successors.get(&gone) {
            Some(new) if !self.cluster.is_damaged(*new) => *new,
            _ if self.replacements == REPLACEMENTS_MAX => return,
            _ => {
                self.replacements += 1;
                let new = self.cluster.add(self.settings.disk_ns);
                self.successors.insert(gone, new);
                self.cluster.start(new);
                new
            }
        };
        let voters: BTreeSet<u64> =
            voters.iter().map(|voter| if *voter == gone { new } else { *voter }).collect();
        self.cluster.say(Some(leader), || format!("{leader} is asked to replace {gone} by {new}"));
        world::spawn_on(leader, async move {
            let added = ChangeMembers::AddNodes(BTreeMap::from([(new, member(new))]));
            if raft.change_membership(added, true).await.is_ok() {
                let _ = raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), false).await;
            }
        });
    }

    /// Switches off all damaged machines before the recovery.
    pub(super) fn retire_damaged(&mut self) {
        for id in self.cluster.ids() {
            if self.cluster.is_damaged(id) {
                self.cluster.retire(id);
            }
        }
    }
}

impl<C: Types> crate::library::cluster::Cluster<C> {
    /// Whether data on the machine's disk was damaged, or the machine is switched off.
    pub fn is_damaged(&self, id: u64) -> bool {
        self.machines.get(&id).is_some_and(|machine| machine.retired || machine.damage != Damage::None)
    }

    /// Permanently switches off a machine.
    pub fn retire(&mut self, id: u64) {
        self.crash(id, PowerCut::LoseAll);
        self.machine(id).retired = true;
        self.retired += 1;
        self.say(Some(id), || format!("{id} is permanently switched off"));
    }
}
