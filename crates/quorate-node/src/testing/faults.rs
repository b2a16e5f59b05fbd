//! The faults of a test cluster, injected by a test, or generated from a seed.

use std::time::Duration;

use super::cluster::{DISK_BYTES, RunningMember, TestCluster, ip};
use super::program::DATA;
use super::{ClusterKind, Random, fail};
use crate::api::builder::millis;
use crate::api::member::NodeId;
use crate::state::application::state_machine::StateMachine;

/// Maximum random offset of a wall clock, in milliseconds: a year.
const CLOCK_ERROR_MAX_MS: u64 = 365 * 24 * 3600 * 1000;

/// A part of a generated sequence. Each can follow any other, so `search.rs` can shrink a failing sequence by leaving parts out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SequenceStep {
    Fault(MemberFault, FaultTarget),
    /// Moves a group off one of its voters. The seed chooses both.
    Move {
        seed: u64,
    },
    Repair,
    Pass {
        ms: u64,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MemberFault {
    Kill,
    Shutdown,
    FailPower,
    Halt,
    Cut,
    FillDisk,
    SetClock { offset_ms: i64 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultTarget {
    /// The member that leads at that moment, if any.
    Leader,
    /// The member at this position, modulo the number of members.
    Member(u64),
    All,
}

impl<S: StateMachine, K: ClusterKind> TestCluster<S, K> {
    /// Ends the process of a member at once, as `SIGKILL` does. What it has written stays.
    #[track_caller]
    pub fn kill(&mut self, id: NodeId) {
        let member = self.machines.member(id);
        // Remember a removal, because the stop reason is dropped with the node.
        member.is_removed = member.is_removed();
        if let Some(running) = member.running.take() {
            let process = running.process.clone();
            process.kill();
            process.with(|| drop(running));
            self.machines.world.bury();
        }
    }

    /// Stops a member in order, as [`Node::shutdown`](crate::Node::shutdown) does, and then ends its process.
    #[track_caller]
    pub fn shutdown(&mut self, id: NodeId) {
        self.resume(id);
        if let Some(RunningMember { process, node, fleet, .. }) = &self.machines.member(id).running {
            let (process, node, fleet) = (process.clone(), node.clone(), fleet.clone());
            match fleet {
                Some(fleet) => self.machines.call(id, &process, async move { fleet.shutdown().await }),
                None => self.machines.call(id, &process, async move { node.shutdown().await }),
            }
        }
        self.kill(id);
    }

    /// Cuts the power of a member's machine. What is not synced is lost or torn, and the others hear nothing of it.
    #[track_caller]
    pub fn fail_power(&mut self, id: NodeId) {
        self.machines.member(id).machine.fail_power();
        self.kill(id);
    }

    /// Halts the process of a member with all its tasks, as `SIGSTOP` or a frozen virtual machine does. Its clock goes on.
    #[track_caller]
    pub fn halt(&mut self, id: NodeId) {
        self.machines.member(id).running.iter().for_each(|running| running.process.halt());
    }

    /// Lets a halted member continue.
    #[track_caller]
    pub fn resume(&mut self, id: NodeId) {
        self.machines.member(id).running.iter().for_each(|running| running.process.resume());
    }

    /// Cuts the network between these members and all others, until [`heal`](Self::heal).
    #[track_caller]
    pub fn cut(&mut self, ids: &[NodeId]) {
        let others: Vec<_> = self.machines.members.keys().copied().filter(|id| !ids.contains(id)).collect();
        for &id in ids {
            // Fails the test if the id is unknown.
            self.machines.member(id);
            for (from, to) in others.iter().flat_map(|&other| [(id, other), (other, id)]) {
                self.machines.world.cut(ip(from), ip(to));
                self.machines.cuts.insert((from, to));
            }
        }
    }

    /// Ends all cuts of the network.
    pub fn heal(&mut self) {
        for (from, to) in std::mem::take(&mut self.machines.cuts) {
            self.machines.world.mend(ip(from), ip(to));
        }
    }

    /// Leaves no free space on a member's disk, and none comes back when the node deletes files.
    ///
    /// A log has allocated some space ahead, so the node may accept commands until it has noticed: within about 15 heartbeats.
    #[track_caller]
    pub fn fill_disk(&mut self, id: NodeId) {
        self.machines.member(id).machine.disk(DATA).set_capacity(Some(0));
    }

    /// Gives a member's disk its 64 MiB back.
    #[track_caller]
    pub fn free_disk(&mut self, id: NodeId) {
        self.machines.member(id).machine.disk(DATA).set_capacity(Some(DISK_BYTES));
    }

    /// Sets how far the wall clock of a member's machine is ahead, in milliseconds; behind, if negative. Tokio's timers do not notice.
    #[track_caller]
    pub fn set_clock(&mut self, id: NodeId, offset_ms: i64) {
        self.machines.member(id).machine.set_wall_clock_offset(offset_ms);
    }

    /// Sets the rate of a member's clocks; see [`SimulatedMachine::set_clock_rate`](super::SimulatedMachine::set_clock_rate).
    #[track_caller]
    pub fn set_clock_rate(&mut self, id: NodeId, permille: u32) {
        self.machines.member(id).machine.set_clock_rate(permille);
    }

    /// Lets the monotonic clock of a member's machine jump forward. Tokio's timers do not notice.
    #[track_caller]
    pub fn advance_monotonic_clock(&mut self, id: NodeId, by: Duration) {
        self.machines.member(id).machine.advance_monotonic_clock(by);
    }

    /// Ends all faults of network, disks and wall clocks, resumes halted members, and starts those that are down. In a fleet, also waits
    /// until the groups that faults have [moved](super::TestGroup::move_from) are back.
    ///
    /// A node that has stopped by itself stays so, for [`settle`](Self::settle) to report.
    #[track_caller]
    pub fn repair(&mut self) {
        self.heal();
        for id in self.ids() {
            self.free_disk(id);
            self.set_clock(id, 0);
            self.set_clock_rate(id, 1000);
            self.resume(id);
        }
        for id in self.ids() {
            if self.machines.member(id).running.is_none() {
                self.restart(id);
            }
        }
        self.undo_moves();
    }

    /// Lets time pass with faults that the seed chooses, and ends with a [`repair`](Self::repair).
    ///
    /// All faults above occur, except wrong clock rates and jumps of the monotonic clock. On average, at least half aim at the leader.
    /// Each affects one member, but some power failures affect all. A fault lasts up to three election timeouts, or six if a second one
    /// is added. Up to twelve without a fault follow. In a fleet, that leader is the catalog's, and half of the faults come right after
    /// the start of a [move](super::TestGroup::move_from).
    #[track_caller]
    pub fn pass_with_faults(&mut self, time: Duration) {
        let (end, election) = (self.elapsed().saturating_add(time), self.timeouts().election_max);
        while self.elapsed() < end {
            let size = self.ids().len() as u64;
            let mut steps = draw_faults(&mut self.machines.random, size, election, K::HAS_GROUPS);
            steps.push(SequenceStep::Pass { ms: self.machines.random.below(millis(election) * 12) });
            for step in steps {
                let left = millis(end.saturating_sub(self.elapsed()));
                self.play(
                    if let SequenceStep::Pass { ms } = step {
                        SequenceStep::Pass { ms: ms.min(left) }
                    } else {
                        step
                    },
                    &mut Vec::new(),
                );
            }
        }
        self.repair();
    }

    /// Takes a step. Records each call in `calls` before it is made, as code.
    #[track_caller]
    pub(super) fn play(&mut self, step: SequenceStep, calls: &mut Vec<String>) {
        match step {
            SequenceStep::Pass { ms } => {
                calls.push(format!("pass(Duration::from_millis({ms}))"));
                self.pass(Duration::from_millis(ms));
            }
            SequenceStep::Move { seed } => {
                if let Some((group, id)) = self.draw_move(seed) {
                    calls.push(format!("group({group}).move_from({id})"));
                    self.move_from(group, id);
                }
            }
            SequenceStep::Repair => {
                calls.push("repair()".to_owned());
                self.repair();
            }
            SequenceStep::Fault(fault, target) => {
                for id in self.targets(target) {
                    calls.push(fault.call(id));
                    match fault {
                        MemberFault::Kill => self.kill(id),
                        MemberFault::Shutdown => self.shutdown(id),
                        MemberFault::FailPower => self.fail_power(id),
                        MemberFault::Halt => self.halt(id),
                        MemberFault::Cut => self.cut(&[id]),
                        MemberFault::FillDisk => self.fill_disk(id),
                        MemberFault::SetClock { offset_ms } => self.set_clock(id, offset_ms),
                    }
                }
            }
        }
    }

    /// Fails the test if a node has stopped by itself, because a fault would hide that.
    #[track_caller]
    fn targets(&self, target: FaultTarget) -> Vec<NodeId> {
        if let Err(failure) = self.check_none_stopped() {
            fail(failure);
        }
        let ids = self.ids();
        match target {
            FaultTarget::Leader => self.machines.leading().map(|(id, _)| id).into_iter().collect(),
            FaultTarget::Member(position) => {
                ids.iter().copied().cycle().skip(position as usize).take(1).collect()
            }
            FaultTarget::All => ids,
        }
    }
}

impl MemberFault {
    fn call(self, id: NodeId) -> String {
        match self {
            Self::Kill => format!("kill({id})"),
            Self::Shutdown => format!("shutdown({id})"),
            Self::FailPower => format!("fail_power({id})"),
            Self::Halt => format!("halt({id})"),
            Self::Cut => format!("cut(&[{id}])"),
            Self::FillDisk => format!("fill_disk({id})"),
            Self::SetClock { offset_ms } => format!("set_clock({id}, {offset_ms})"),
        }
    }
}

/// One fault or two, the time that they last, and the step that ends them.
pub(super) fn draw_faults(
    random: &mut Random,
    size: u64,
    election: Duration,
    with_moves: bool,
) -> Vec<SequenceStep> {
    let mut steps = Vec::new();
    if with_moves && random.pick([true, false]) {
        steps.push(SequenceStep::Move { seed: random.below(u64::MAX) });
        // The fault meets the move in progress, or the group at its new place.
        let pause_max = random.pick([50, millis(election)]);
        steps.push(SequenceStep::Pass { ms: random.below(pause_max) });
    }
    for is_first in [true, false].into_iter().take(random.pick([1, 1, 1, 2])) {
        let member = FaultTarget::Member(random.below(size));
        let target = random.pick([FaultTarget::Leader, member]);
        steps.push(match random.below(10) {
            0 => SequenceStep::Fault(MemberFault::FailPower, FaultTarget::All),
            // Only a minority gets a wrong date: a majority of the wall clocks sets the initial cluster time, and measures reboots.
            1 if is_first && size >= 3 => {
                let offset_ms = random.below(2 * CLOCK_ERROR_MAX_MS) as i64 - CLOCK_ERROR_MAX_MS as i64;
                SequenceStep::Fault(MemberFault::SetClock { offset_ms }, target)
            }
            _ => {
                let faults = [
                    MemberFault::Kill,
                    MemberFault::Shutdown,
                    MemberFault::FailPower,
                    MemberFault::Halt,
                    MemberFault::Cut,
                    MemberFault::FillDisk,
                ];
                SequenceStep::Fault(random.pick(faults), target)
            }
        });
        steps.push(SequenceStep::Pass { ms: random.below(millis(election) * 3) });
    }
    steps.push(SequenceStep::Repair);
    steps
}
