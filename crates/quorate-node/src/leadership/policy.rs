//! The policy that decides who leads. It is pure: the main group and the groups of a fleet describe their situation, and act on the result.
//!
//! Raft elects any voter with an up-to-date log, even one whose disk is full. So each voter has a [`Fitness`], and two rules apply:
//!
//! 1. **A leader gives way to a fitter voter.** It transfers its leadership if that voter can take over at once. Otherwise it resigns,
//!    but not for the sake of a priority. After each attempt, it stays for the [`Hold`] time.
//! 2. **Any other voter stands for election, unless it knows a voter that would serve better.** It first fetches the greatest log among
//!    its neighbours. So leadership never moves only in order to move entries.
//!
//! A voter reports only the fitness that its link probes have proved. A leader also presumes that a link works until it is found
//! broken. So a leader that gives way is really less fit than its successor, and leadership cannot go round in a circle.
//!
//! No decision affects safety. The policy only ends a leadership, delays a campaign, or begins a fetch. `proof/quorate-leadership` runs it
//! through all faults of a small cluster, and has scripts that show its decisions.

use std::time::Duration;

use quorate_core::Time;
use serde::{Deserialize, Serialize};

/// The shortest hold time, in election timeouts. A failed transfer takes two.
const HOLD_TIMEOUTS: u32 = 4;

/// Maximum number of times that the hold time doubles.
const HOLD_DOUBLINGS_MAX: u32 = 6;

/// Election timeouts without a leader after which a voter waits for no other one. That voter may be unable to win for a reason that it
/// does not report. An election on slow disks may take 16.
const PATIENCE_TIMEOUTS: u32 = 20;

/// Election timeouts for which a successor must have been fit, if the leader lacks only links. When a network recovers, the probes of a
/// follower may pass before those of the leader, which take this long to time out and to begin again.
const RECOVERY_TIMEOUTS: u32 = 4;

/// What the clients of a leader get.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Service {
    #[default]
    Nothing,
    /// Reads and deletions, because a disk is full.
    Reads,
    Writes,
}

/// How well a voter would lead. The fields are compared in this order, and the greatest is the best.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Fitness {
    pub(crate) service: Service,
    /// It has no fault that it could serve with, such as a damaged state or an expired certificate.
    pub(crate) is_sound: bool,
    /// It stores its vote in time to win the election after a transfer. A leader needs no election, so it is always quick.
    pub(crate) is_quick: bool,
    pub(crate) priority: u8,
}

/// The situation of a leader.
#[derive(Debug)]
pub(crate) struct LeaderView<Id> {
    pub(crate) elected: Time,
    pub(crate) hold: Hold,
    /// Its fitness if all its links worked.
    pub(crate) health: Fitness,
    /// What its links allow, as far as it knows.
    pub(crate) links: Service,
    /// What they would allow a successor, which needs an election first.
    pub(crate) successor_links: Service,
    /// What links to all voters would allow.
    pub(crate) best_links: Service,
    /// False while it transfers its leadership, or no quorum responds. In the second case, it falls silent, so that others can elect.
    pub(crate) is_settled: bool,
    pub(crate) request: Option<Request>,
    /// The other voters. With a request, only those that it allows.
    pub(crate) voters: Vec<Successor<Id>>,
}

/// A reason to give way although no voter may be fitter. The hold time does not apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    /// An operator has named the successor.
    Operator,
    /// The node is about to be removed, or to replace its state.
    StepDown,
    /// The node is about to stop, so a failed transfer costs nothing.
    Stop,
}

/// Another voter, as its leader sees it.
#[derive(Debug)]
pub(crate) struct Successor<Id> {
    pub(crate) id: Id,
    /// Its fitness if all its links worked.
    pub(crate) health: Fitness,
    /// The fitness that it has proved, and since when its [capability](Fitness::capability) has been the same.
    pub(crate) reported: Fitness,
    pub(crate) reported_since: Option<Time>,
    pub(crate) responds: bool,
    pub(crate) position: Position,
    /// The end of its log. It decides between equals.
    pub(crate) log_end: u64,
}

/// How far the log of a voter is, by a recent [`Mark`]. The greatest is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Position {
    /// The leader cannot send it entries, and it lacks some that were committed at the mark.
    Stranded,
    /// The leader cannot send it entries, but it has those that were committed at the mark.
    Apart,
    /// The leader brings it up to date.
    Lagging,
    /// It lacks only a few entries.
    Close,
    /// It has also responded since the mark, and has stored all entries before it. So it has not just failed, and its disk does not hang.
    Confirmed,
}

/// The log of a leader at one moment. Under load, a follower never has the whole log, but it can reach a mark.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mark {
    pub(crate) at: Time,
    pub(crate) log_end: u64,
    pub(crate) committed_end: u64,
}

/// The time for which a leader stays after it has tried to give way. It doubles with each attempt, because a fault may come and go, and
/// each attempt pauses the writes. It outlasts the leadership.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Hold {
    last_attempt: Option<Time>,
    doublings: u32,
    was_for_priority: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderDecision<Id> {
    Stay,
    /// It stays, but a voter may be fitter. So it needs reports.
    Inquire,
    Transfer(Id),
    /// It resigns in favour of this voter.
    Resign(Id),
}

/// The situation of a node that does not lead.
#[derive(Debug)]
pub(crate) struct FollowerView<Id, Log> {
    pub(crate) candidacy: Candidacy,
    /// Its fitness if all its links worked.
    pub(crate) health: Fitness,
    /// What the links allow whose probes have passed.
    pub(crate) links: Service,
    /// The last entry of its log.
    pub(crate) log: Log,
    /// Since when neither this node nor a report knows a leader.
    pub(crate) leaderless_since: Option<Time>,
    /// Whether the report of a voter is missing, other than that of the last leader.
    pub(crate) lacks_reports: bool,
    /// The nodes that have reported recently.
    pub(crate) others: Vec<Reporter<Id, Log>>,
}

/// Whether a node takes part in elections as a candidate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Candidacy {
    Ordinary,
    /// It has requested votes. A fetch would end that election.
    Running,
    /// It is log-only, and the others cannot fetch its entries before cluster version 6. The library lets it lead as a last resort.
    LastResort,
    /// It is log-only, or has lost entries.
    Never,
}

/// Another node, by its report.
#[derive(Debug)]
pub(crate) struct Reporter<Id, Log> {
    pub(crate) id: Id,
    pub(crate) role: ReporterRole,
    pub(crate) fitness: Fitness,
    pub(crate) log: Log,
    /// Whether it has working links to voters that could elect a leader.
    pub(crate) reaches_quorum: bool,
    /// Whether it would send its entries, and its link with this node works.
    pub(crate) is_donor: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReporterRole {
    Leader {
        /// Whether it can send entries to this node.
        supplies_this_node: bool,
    },
    Voter,
    /// It is no voter in the membership of this node, which may be outdated.
    Stranger,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FollowerDecision<Id> {
    /// It campaigns when it has no leader, and fetches from the first of these donors that responds.
    Stand { donors: Vec<Id> },
    /// It starts no campaign. It still votes, and takes over in a transfer.
    Wait,
}

impl Fitness {
    pub(crate) const UNFIT: Self =
        Self { service: Service::Nothing, is_sound: false, is_quick: false, priority: 0 };

    /// The fitness of a voter with this health, if its links allow only this service.
    pub(crate) fn limited_to(self, links: Service) -> Self {
        match self.service.min(links) {
            Service::Nothing => Self::UNFIT,
            service => Self { service, ..self },
        }
    }

    /// The part that clients notice. Only this justifies a time without a leader.
    pub(crate) fn capability(self) -> (Service, bool) {
        (self.service, self.is_sound)
    }
}

impl Service {
    /// What the links of a voter allow, if they reach a quorum, and one in which each voter has disk space.
    pub(crate) fn of_links(reach_quorum: bool, reach_quorum_with_space: bool) -> Self {
        match (reach_quorum, reach_quorum_with_space) {
            (true, true) => Self::Writes,
            (true, false) => Self::Reads,
            (false, _) => Self::Nothing,
        }
    }
}

impl<Id: Copy> LeaderView<Id> {
    /// Rule 1. `timeout` is the maximum election timeout.
    pub(crate) fn decide(&self, now: Time, timeout: Duration) -> LeaderDecision<Id> {
        if let Some(request) = self.request {
            return self.successor_for(request).map_or(LeaderDecision::Stay, LeaderDecision::Transfer);
        }
        if !self.is_settled {
            return LeaderDecision::Stay;
        }

        let fitter = self.voters.iter().filter(|voter| self.should_succeed(voter, now, timeout));
        let best = fitter.max_by_key(|voter| {
            let is_reachable = voter.position >= Position::Close;
            (voter.reported.capability(), is_reachable, voter.reported, voter.log_end)
        });
        match best {
            // A transfer to a slow voter would expire, and the next one would disturb the election that has begun by then.
            Some(voter) if voter.position == Position::Apart || !voter.reported.is_quick => {
                return LeaderDecision::Resign(voter.id);
            }
            Some(voter) => return LeaderDecision::Transfer(voter.id),
            None => {}
        }

        // A preferred voter that is down causes no probes.
        let may_be_fitter = |voter: &Successor<Id>| {
            let at_best = voter.health.limited_to(self.best_links);
            let counts = self.may_serve_better(voter) || voter.responds && at_best > self.fitness();
            counts && !self.holds(at_best, now, timeout)
        };
        if self.voters.iter().any(may_be_fitter) { LeaderDecision::Inquire } else { LeaderDecision::Stay }
    }

    /// The hold time after an attempt to give way to this voter.
    pub(crate) fn hold_after(&self, successor: Id, now: Time, timeout: Duration) -> Hold
    where
        Id: PartialEq,
    {
        let successor = self.voters.iter().find(|voter| voter.id == successor);
        let reported = successor.map_or(Fitness::UNFIT, |voter| voter.reported);
        let doublings = self.hold_for(reported, now, timeout).doublings + 1;
        Hold {
            last_attempt: Some(now),
            doublings: doublings.min(HOLD_DOUBLINGS_MAX),
            was_for_priority: reported.capability() == self.fitness().capability(),
        }
    }

    pub(crate) fn fitness(&self) -> Fitness {
        self.health.limited_to(self.links)
    }

    /// Whether a voter may serve better than this leader, which may then give way now or after the hold time.
    pub(crate) fn may_serve_better(&self, voter: &Successor<Id>) -> bool {
        voter.health.limited_to(self.best_links).capability() > self.fitness().capability()
    }

    fn should_succeed(&self, voter: &Successor<Id>, now: Time, timeout: Duration) -> bool {
        let own = self.fitness();
        if voter.reported <= own || self.holds(voter.reported, now, timeout) {
            return false;
        }

        let lacks_only_links = voter.reported <= self.health;
        let is_new =
            voter.reported_since.is_some_and(|since| now < since + timeout.saturating_mul(RECOVERY_TIMEOUTS));
        if lacks_only_links && is_new {
            return false;
        }

        match voter.position {
            Position::Confirmed => true,
            // Writes fail already, so a failed transfer costs little.
            Position::Close => voter.reported.service > own.service && voter.reported.is_quick,
            Position::Apart => voter.reported.capability() > own.capability(),
            Position::Lagging | Position::Stranded => false,
        }
    }

    /// Whether it is too early to give way to a voter with this fitness.
    fn holds(&self, successor: Fitness, now: Time, timeout: Duration) -> bool {
        let own = self.fitness();
        let hold = self.hold_for(successor, now, timeout);
        // A priority always waits. The voters may have elected this leader because the preferred one is about to fail again.
        if hold.last_attempt.is_none() && successor.capability() > own.capability() {
            return false;
        }

        // Earlier faults must not prolong an outage.
        let doublings = if successor.service > own.service { 0 } else { hold.doublings };
        let start = hold.last_attempt.unwrap_or(Time::ZERO).max(self.elected);
        now < start + timeout.saturating_mul(HOLD_TIMEOUTS << doublings)
    }

    /// The attempts that count. They are forgotten after twice the longest hold time, and those for a priority do not keep a faulty leader.
    fn hold_for(&self, successor: Fitness, now: Time, timeout: Duration) -> Hold {
        let memory = timeout.saturating_mul(HOLD_TIMEOUTS << (HOLD_DOUBLINGS_MAX + 1));
        let is_recent = self.hold.last_attempt.is_some_and(|last| now < last + memory);
        let is_overridden =
            self.hold.was_for_priority && successor.capability() > self.fitness().capability();
        if is_recent && !is_overridden { self.hold } else { Hold::default() }
    }

    /// A request cannot wait for link probes, so it presumes that a successor has the links of this leader.
    fn successor_for(&self, request: Request) -> Option<Id> {
        let (links, position_min) = match request {
            Request::Operator => return self.voters.first().map(|voter| voter.id),
            Request::StepDown => (self.successor_links, Position::Close),
            Request::Stop => (Service::Writes, Position::Stranded),
        };
        let expected = |voter: &Successor<Id>| voter.health.limited_to(links).max(voter.reported);

        let suited = self.voters.iter().filter(|voter| {
            voter.responds
                && voter.position >= position_min
                && voter.health > Fitness::UNFIT
                && expected(voter) > Fitness::UNFIT
        });
        let best = suited.max_by_key(|voter| {
            let is_close = voter.position >= Position::Close;
            (is_close, expected(voter), voter.log_end)
        });
        best.map(|voter| voter.id)
    }
}

impl<Id: Copy, Log: Ord> FollowerView<Id, Log> {
    /// Rule 2. While a node has a leader, the result says what it does in the moment that it loses that leader.
    pub(crate) fn decide(&self, now: Time, timeout: Duration) -> FollowerDecision<Id> {
        match self.candidacy {
            Candidacy::Never => FollowerDecision::Wait,
            Candidacy::Running | Candidacy::LastResort => FollowerDecision::Stand { donors: Vec::new() },
            Candidacy::Ordinary if self.should_wait(now, timeout) => FollowerDecision::Wait,
            Candidacy::Ordinary => FollowerDecision::Stand { donors: self.donors() },
        }
    }

    pub(crate) fn fitness(&self) -> Fitness {
        self.health.limited_to(self.links)
    }

    /// Priorities need no wait: the library lets the voters campaign in their order.
    fn should_wait(&self, now: Time, timeout: Duration) -> bool {
        let leaderless = self.leaderless_since.map_or(Duration::ZERO, |since| now.since(since));
        if leaderless >= timeout.saturating_mul(PATIENCE_TIMEOUTS) {
            return false;
        }

        // A sound voter needs no reports, so a failover in a healthy cluster waits for nothing.
        let is_sound = self.health.capability() == (Service::Writes, true);
        if !is_sound && self.lacks_reports && leaderless < timeout {
            return true;
        }

        let own = self.fitness().capability();
        self.others.iter().any(|other| other.role == ReporterRole::Voter && other.fitness.capability() > own)
    }

    /// The donors with a greater log, the greatest first.
    ///
    /// A fetcher learns of no commit, so it cannot compact its log. That is why it fetches only to replace a leader, and not merely because
    /// it is cut off from one.
    fn donors(&self) -> Vec<Id> {
        let is_stranded_by_less_fit = |other: &Reporter<Id, Log>| {
            other.role == ReporterRole::Leader { supplies_this_node: false }
                && other.fitness.capability() < self.fitness().capability()
        };
        if self.leaderless_since.is_none() && !self.others.iter().any(is_stranded_by_less_fit) {
            return Vec::new();
        }

        // In a minority, a fetch would raise terms in vain. The donor's quorum counts too, because only its log may name today's voters.
        let is_suited = |other: &&Reporter<Id, Log>| {
            let has_quorum = self.links > Service::Nothing || other.reaches_quorum;
            other.is_donor && other.log > self.log && has_quorum
        };
        let mut donors = Vec::from_iter(self.others.iter().filter(is_suited));
        donors.sort_by(|one, other| other.log.cmp(&one.log));
        donors.into_iter().map(|donor| donor.id).collect()
    }
}
