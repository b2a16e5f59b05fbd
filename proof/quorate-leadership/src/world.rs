//! The lasting faults of a cluster.

use crate::policy::{Fitness, Service};

pub(crate) const VOTERS_MAX: usize = 5;

/// The index of a voter. Scripts and messages count from 1.
pub(crate) type Id = usize;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Disk {
    #[default]
    Works,
    Slow,
    Full,
    Hangs,
    /// The voter has lost entries. It stores, but does not vote.
    Repairing,
    /// The voter looks well, but wins no election.
    Losing,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum State {
    #[default]
    Sound,
    /// It serves, but sends no snapshot.
    Damaged,
    /// It applies no entry, and installs no snapshot.
    Stuck,
    LogOnly,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Link {
    #[default]
    Works,
    /// Heartbeats, votes and reports pass, but no entries.
    SmallOnly,
    Cut,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Voter {
    pub(crate) disk: Disk,
    pub(crate) state: State,
    pub(crate) is_preferred: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct World {
    pub(crate) voters: Vec<Voter>,
    links: [[Link; VOTERS_MAX]; VOTERS_MAX],
}

impl Voter {
    pub(crate) fn stores(self) -> bool {
        self.disk != Disk::Hangs
    }

    pub(crate) fn votes(self) -> bool {
        !matches!(self.disk, Disk::Hangs | Disk::Repairing)
    }

    pub(crate) fn has_space(self) -> bool {
        self.disk != Disk::Full
    }

    pub(crate) fn serves(self) -> bool {
        self.votes() && matches!(self.state, State::Sound | State::Damaged)
    }

    /// Whether it can bring a voter up to date whose next entries the others have purged. A log-only voter has kept them.
    pub(crate) fn helps_far_behind(self) -> bool {
        self.votes() && matches!(self.state, State::Sound | State::LogOnly)
    }

    pub(crate) fn installs_snapshots(self) -> bool {
        self.stores() && self.state != State::Stuck
    }

    /// What the detectors of a node make of these faults.
    pub(crate) fn health(self, leads: bool) -> Fitness {
        if !self.serves() {
            return Fitness::UNFIT;
        }
        Fitness {
            service: if self.has_space() { Service::Writes } else { Service::Reads },
            is_sound: self.has_space() && self.state == State::Sound,
            is_quick: leads || self.disk != Disk::Slow,
            priority: self.is_preferred.into(),
        }
    }
}

impl World {
    pub(crate) fn new(voters: Vec<Voter>) -> Self {
        Self { voters, links: Default::default() }
    }

    pub(crate) fn ids(&self) -> std::ops::Range<Id> {
        0..self.voters.len()
    }

    pub(crate) fn set_link(&mut self, one: Id, other: Id, link: Link) {
        self.links[one][other] = link;
        self.links[other][one] = link;
    }

    pub(crate) fn are_linked(&self, one: Id, other: Id) -> bool {
        self.links[one][other] == Link::Works
    }

    pub(crate) fn hear(&self, one: Id, other: Id) -> bool {
        self.links[one][other] != Link::Cut
    }

    /// Whether the reports of one reach the other, in at most two hops.
    pub(crate) fn reports_pass(&self, one: Id, other: Id) -> bool {
        self.ids().any(|between| self.hear(one, between) && self.hear(between, other))
    }

    pub(crate) fn is_quorum(&self, counts: impl Fn(Id) -> bool) -> bool {
        self.ids().filter(|id| counts(*id)).count() > self.voters.len() / 2
    }

    /// What the voters allow that `count`.
    pub(crate) fn service(&self, counts: impl Fn(Id) -> bool) -> Service {
        Service::of_links(
            self.is_quorum(&counts),
            self.is_quorum(|id| counts(id) && self.voters[id].has_space()),
        )
    }
}
