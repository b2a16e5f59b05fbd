//! The leader and the logs of a cluster in a [`World`], and the steps that the policy's decisions cause.

use std::time::Duration;

use quorate_core::Time;

use crate::policy::{
    Candidacy, Fitness, FollowerDecision, FollowerView, Hold, LeaderDecision, LeaderView, Position, Reporter,
    ReporterRole, Service, Successor,
};
use crate::world::{Disk, Id, State, VOTERS_MAX, World};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Cluster {
    pub(crate) leader: Option<Id>,
    /// The greater number is the more up-to-date log.
    pub(crate) logs: [u8; VOTERS_MAX],
    /// A voter that needs a snapshot, or the entries that a log-only voter has kept.
    pub(crate) far_behind: Option<Id>,
}

/// What the policy knows about time.
#[derive(Clone, Copy)]
pub(crate) struct Clock {
    pub(crate) now: Time,
    /// When the leader was elected, or the last one was lost.
    pub(crate) changed: Time,
    pub(crate) holds: [Hold; VOTERS_MAX],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Transfer { from: Id, to: Id },
    Resign { from: Id, to: Id },
    Fetch { voter: Id, donor: Id },
    Elect(Id),
}

impl Cluster {
    /// Every step that can come next.
    pub(crate) fn steps(&self, world: &World, clock: &Clock) -> Vec<Step> {
        let reported: Vec<Fitness> = world.ids().map(|id| self.reported(world, id)).collect();
        let mut steps = Vec::new();
        if let Some(from) = self.leader {
            match self.leader_view(world, clock, from, &reported).decide(clock.now, TIMEOUT) {
                LeaderDecision::Stay | LeaderDecision::Inquire => {}
                LeaderDecision::Transfer(to) => steps.push(Step::Transfer { from, to }),
                LeaderDecision::Resign(to) => steps.push(Step::Resign { from, to }),
            }
        }

        for voter in world.ids().filter(|id| Some(*id) != self.leader) {
            let decision = self.follower_view(world, clock, voter, &reported).decide(clock.now, TIMEOUT);
            let FollowerDecision::Stand { donors } = decision else { continue };
            let donor = donors.into_iter().find(|donor| self.can_fetch(world, voter, *donor));
            steps.extend(donor.map(|donor| Step::Fetch { voter, donor }));
            if self.confirmed_leader(world).is_none() && self.wins(world, voter) {
                steps.push(Step::Elect(voter));
            }
        }
        steps
    }

    /// The hold time of a leader after it has tried to give way.
    pub(crate) fn hold_after(&self, world: &World, clock: &Clock, leader: Id, successor: Id) -> Hold {
        let reported: Vec<Fitness> = world.ids().map(|id| self.reported(world, id)).collect();
        self.leader_view(world, clock, leader, &reported).hold_after(successor, clock.now, TIMEOUT)
    }

    pub(crate) fn after(mut self, world: &World, step: Step) -> Self {
        match step {
            Step::Transfer { to, .. } if self.wins(world, to) => self.led_by(world, to),
            Step::Transfer { .. } | Step::Resign { .. } => Self { leader: None, ..self },
            Step::Elect(voter) => self.led_by(world, voter),
            Step::Fetch { voter, donor } => {
                self.logs[voter] = self.logs[donor];
                let was_far_behind = self.far_behind.take_if(|id| *id == voter).is_some();
                match self.leader {
                    Some(leader) if was_far_behind => self.led_by(world, leader),
                    _ => self.ranked(world),
                }
            }
        }
    }

    /// The leader appends an entry, and brings up to date whom it can.
    pub(crate) fn led_by(mut self, world: &World, leader: Id) -> Self {
        self.leader = Some(leader);
        if !world.voters[leader].stores() {
            return self;
        }

        let before = self;
        self.far_behind.take_if(|id| before.supplies(world, leader, *id) && world.voters[*id].has_space());
        for id in world.ids().filter(|id| world.are_linked(leader, *id) && world.voters[*id].stores()) {
            if self.far_behind != Some(id) {
                self.logs[id] = u8::MAX;
            }
        }
        self.ranked(world)
    }

    /// Whether a write succeeds. This knows nothing of fitness.
    pub(crate) fn accepts_writes(&self, world: &World) -> bool {
        self.leader.is_some_and(|leader| {
            let stores = |id: Id| {
                world.voters[id].stores() && world.voters[id].has_space() && self.far_behind != Some(id)
            };
            world.voters[leader].serves()
                && stores(leader)
                && world.is_quorum(|id| world.are_linked(leader, id) && stores(id))
        })
    }

    /// Keeps only the order of the logs, so that there are few states.
    pub(crate) fn ranked(self, world: &World) -> Self {
        let mut logs = [0; VOTERS_MAX];
        for id in world.ids() {
            logs[id] = world.ids().filter(|other| self.logs[*other] < self.logs[id]).count() as u8;
        }
        Self { logs, ..self }
    }

    /// A leader that no quorum hears falls silent.
    pub(crate) fn confirmed_leader(&self, world: &World) -> Option<Id> {
        self.leader.filter(|leader| world.is_quorum(|id| world.hear(*leader, id)))
    }

    fn wins(&self, world: &World, candidate: Id) -> bool {
        let grants = |id: Id| {
            world.hear(candidate, id) && world.voters[id].votes() && self.logs[id] <= self.logs[candidate]
        };
        world.voters[candidate].votes()
            && world.voters[candidate].disk != Disk::Losing
            && world.is_quorum(grants)
    }

    fn can_fetch(&self, world: &World, voter: Id, donor: Id) -> bool {
        let fetcher = world.voters[voter];
        let gets_snapshot =
            world.voters[donor].helps_far_behind() && fetcher.installs_snapshots() && fetcher.has_space();
        fetcher.stores() && (self.far_behind != Some(voter) || gets_snapshot)
    }

    /// Whether `sender` could bring a voter up to date, as far as it can know.
    fn supplies(&self, world: &World, sender: Id, voter: Id) -> bool {
        let can_help = world.voters[sender].helps_far_behind() && world.voters[voter].installs_snapshots();
        let is_far = self.far_behind == Some(voter) && voter != sender;
        world.voters[sender].stores() && world.are_linked(sender, voter) && (!is_far || can_help)
    }

    fn reported(&self, world: &World, id: Id) -> Fitness {
        match self.leader == Some(id) {
            true if self.confirmed_leader(world).is_none() => Fitness::UNFIT,
            true => world.voters[id].health(true).limited_to(self.leader_links(world, id)),
            false => world.voters[id].health(false).limited_to(self.candidate_links(world, id)),
        }
    }

    fn leader_links(&self, world: &World, leader: Id) -> Service {
        world.service(|id| self.supplies(world, leader, id) && world.voters[id].stores())
    }

    fn candidate_links(&self, world: &World, candidate: Id) -> Service {
        let has_greater_log = |id: Id| self.logs[id] > self.logs[candidate];
        let has_donor = world.ids().any(|id| has_greater_log(id) && self.is_donor_for(world, id, candidate));
        let has_leader = self.confirmed_leader(world).is_some_and(|leader| world.hear(leader, candidate));
        let grants = |id: Id| {
            world.are_linked(candidate, id)
                && world.voters[id].votes()
                && (has_leader || has_donor || !has_greater_log(id))
        };
        if !world.is_quorum(grants) {
            return Service::Nothing;
        }
        world.service(|id| self.supplies(world, candidate, id) && world.voters[id].votes())
    }

    fn is_donor_for(&self, world: &World, donor: Id, voter: Id) -> bool {
        let has_entries = self.far_behind != Some(voter) || world.voters[donor].helps_far_behind();
        world.voters[donor].votes() && world.are_linked(voter, donor) && has_entries
    }

    fn leader_view(&self, world: &World, clock: &Clock, leader: Id, reported: &[Fitness]) -> LeaderView<Id> {
        let is_committed = |log: u8| world.is_quorum(|id| self.logs[id] >= log);
        let successor = |id: Id| Successor {
            id,
            health: world.voters[id].health(false),
            reported: if world.reports_pass(id, leader) { reported[id] } else { Fitness::UNFIT },
            reported_since: None,
            responds: world.hear(leader, id),
            position: match self.supplies(world, leader, id) {
                true if self.logs[id] == self.logs[leader] => Position::Confirmed,
                true => Position::Lagging,
                false if is_committed(self.logs[id] + 1) => Position::Stranded,
                false => Position::Apart,
            },
            log_end: self.logs[id].into(),
        };
        LeaderView {
            elected: clock.changed,
            hold: clock.holds[leader],
            health: world.voters[leader].health(true),
            links: self.leader_links(world, leader),
            successor_links: world.service(|id| world.hear(leader, id) && world.voters[id].votes()),
            best_links: world.service(|id| world.voters[id].votes()),
            is_settled: self.confirmed_leader(world).is_some(),
            request: None,
            voters: world.ids().filter(|id| *id != leader).map(successor).collect(),
        }
    }

    fn follower_view(
        &self,
        world: &World,
        clock: &Clock,
        own: Id,
        reported: &[Fitness],
    ) -> FollowerView<Id, u8> {
        let leader = self.confirmed_leader(world).filter(|leader| world.reports_pass(*leader, own));
        let reporter = |id: Id| Reporter {
            id,
            role: match leader == Some(id) {
                true => ReporterRole::Leader { supplies_this_node: self.supplies(world, id, own) },
                false => ReporterRole::Voter,
            },
            fitness: reported[id],
            log: self.logs[id],
            reaches_quorum: self.candidate_links(world, id) > Service::Nothing,
            is_donor: self.is_donor_for(world, id, own),
        };

        let voter = world.voters[own];
        let never_leads = voter.state == State::LogOnly || voter.disk == Disk::Repairing;
        FollowerView {
            candidacy: if never_leads { Candidacy::Never } else { Candidacy::Ordinary },
            health: voter.health(false),
            links: self.candidate_links(world, own),
            log: self.logs[own],
            leaderless_since: leader.is_none().then_some(clock.changed),
            lacks_reports: world.ids().any(|id| !world.reports_pass(id, own)),
            others: world
                .ids()
                .filter(|id| *id != own && world.reports_pass(*id, own))
                .map(reporter)
                .collect(),
        }
    }
}
