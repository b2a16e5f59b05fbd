//! Failover modes of the nodes, and the reports of their networks that a leader is unreachable.

use quorate_check::rng::SeededRng;
use quorate_core::Failover::{self, AfterTimeout, AtLeaseEnd, WithoutLease};

use crate::core::swarm::Chaos;
use crate::core::{Cluster, Ids};

/// Nodes after which the modes repeat.
const NODES: usize = 8;

/// The failover mode of each node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailoverModes([Failover; NODES]);

impl FailoverModes {
    /// The default for half of the seeds. The others have one quick mode, or a mixture.
    pub fn draw(rng: &mut SeededRng) -> Self {
        let modes: &[Failover] = match rng.below(10) {
            0 => &[AtLeaseEnd],
            1 => &[AfterTimeout, AtLeaseEnd],
            2 | 3 => &[WithoutLease],
            4 => &[AfterTimeout, AtLeaseEnd, WithoutLease],
            _ => &[AfterTimeout],
        };
        Self(std::array::from_fn(|_| *rng.pick(modes).unwrap()))
    }

    /// Parses the modes of the nodes from 1 on, such as `after-timeout,at-lease-end`. The last one also applies to the remaining nodes.
    pub fn parse(text: &str) -> Self {
        Self(std::array::from_fn(|at| match text.split(',').take(at + 1).last() {
            Some("after-timeout") => AfterTimeout,
            Some("at-lease-end") => AtLeaseEnd,
            Some("without-lease") => WithoutLease,
            _ => panic!("unknown failover mode in {text}; use after-timeout, at-lease-end or without-lease"),
        }))
    }

    pub fn of(&self, id: u64) -> Failover {
        self.0[(id - 1) as usize % NODES]
    }

    /// Whether any node has another mode than the default.
    pub fn is_quick(&self) -> bool {
        *self != Self::default()
    }

    /// Whether clients may request lease reads. They may if all nodes are `WithoutLease`, because each leader must then refuse them.
    pub fn allows_lease_reads(&self) -> bool {
        !self.0.contains(&WithoutLease) || self.0 == [WithoutLease; NODES]
    }
}

impl<L: Ids> Cluster<L> {
    /// Sets the modes and the rotation of the order of succession, also for later starts.
    pub fn set_failover(&mut self, modes: FailoverModes, rotation: u64) {
        (self.failover, self.rotation) = (modes, rotation);
        self.lease_reads &= modes.allows_lease_reads();
        self.send_attributes();
    }

    /// The network of `id` reports whether it reaches `peer`. The report need not be true.
    pub fn report_reachable(&mut self, id: u64, peer: u64, is_reachable: bool) {
        if id == peer || !self.is_awake(id) {
            return;
        }
        let word = if is_reachable { "reachable" } else { "unreachable" };
        self.tell(id, || format!("{id} finds {peer} {word}"));
        let now = self.node(id).clock.at(self.now_us);
        self.tally.unreachable += u64::from(!is_reachable && self.node(id).replica.leader() == Some(&peer));
        self.replica(id).set_leader_reachable(now, &peer, is_reachable);
        self.settle(id);
    }
}

impl<L: Ids> Chaos<L> {
    /// Most nodes get a report about their leader. In a storm, the reports may be false, or concern another node.
    pub(crate) fn report_reachability(&mut self) {
        let is_false = self.storm && self.rng.chance(1, 3);
        for id in self.cluster.awake() {
            let leader = self.cluster.node(id).replica.leader().copied();
            let peer = match self.rng.below(8) {
                0 => None,
                1 => self.rng.pick(&self.cluster.ids()).copied(),
                _ => leader,
            };
            let Some(peer) = peer else { continue };
            let is_reachable = self.cluster.node(peer).up && !self.cluster.cut.contains(&(id, peer));
            self.cluster.report_reachable(id, peer, is_reachable != is_false);
        }
    }
}
