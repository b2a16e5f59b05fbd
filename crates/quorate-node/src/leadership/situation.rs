//! Describes the situation of this node in the main group to the [policy](super::policy), from what the detectors have found.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate::{Instant as _, RaftMetrics};
use quorate_core::log::next_index;
use quorate_core::{Mode, ServerState, Time};
use tokio::time::Instant;

use crate::api::member::NodeId;
use crate::cluster::health::{HealthCondition, HealthConditions, HealthGrade};
use crate::cluster::local_member::LocalMember;
use crate::leadership::Leadership;
use crate::leadership::eligibility::Eligibility;
use crate::leadership::links::Links;
use crate::leadership::policy::{
    Candidacy, Fitness, FollowerView, Hold, LeaderView, Mark, Position, Reporter, ReporterRole, Service,
    Successor,
};
use crate::leadership::reports::{Knowledge, ReceivedReport, Report};
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::records::quorums::Quorums;
use crate::state::records::raft_types::{LogId, NodeConfig};

/// Reads the detectors.
pub(crate) struct Observer {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    eligibility: Arc<Eligibility>,
    links: Arc<Links>,
    /// The zero of the policy's time.
    origin: Instant,
}

/// The replica at one moment. The library publishes its metrics later, so decisions use these facts where they have both.
pub(super) struct ReplicaFacts {
    pub(super) role: ServerState,
    pub(super) term: u64,
    /// The leader of its vote, and whether that leader is alive. This node is alive as a leader while a quorum confirms it.
    pub(super) leader: Option<NodeId>,
    pub(super) has_live_leader: bool,
    pub(super) stands_aside: bool,
    pub(super) log: Option<LogId>,
    pub(super) committed: Option<LogId>,
    purged: Option<LogId>,
    is_transferring: bool,
    is_changing_members: bool,
    /// How long it has been the leader.
    leader_age: Duration,
    needs_snapshot: BTreeSet<NodeId>,
}

/// Another voter, as far as this leader knows it without a report.
struct Follower {
    conditions: HealthConditions,
    /// When the last request that it has acknowledged was sent.
    acknowledged: Option<Instant>,
    matched_end: u64,
    responds: bool,
    /// Whether this leader can bring it up to date.
    is_supplied: bool,
}

impl Observer {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        leadership: Arc<Leadership>,
        eligibility: Arc<Eligibility>,
        links: Arc<Links>,
    ) -> Self {
        Self { local, leadership, eligibility, links, origin: Instant::now() }
    }

    pub(super) fn now(&self) -> Time {
        self.time_of(Instant::now())
    }

    pub(super) fn replica(&self) -> ReplicaFacts {
        self.local.raft().read_replica(|replica, now| {
            let peers = replica.leading().into_iter().flat_map(|leader| leader.peers());
            let needs_snapshot = peers.filter(|(_, progress)| progress.mode() == Mode::Snapshot);
            ReplicaFacts {
                role: replica.server_state(),
                term: replica.vote().leader_id.term,
                leader: replica.leader().copied(),
                has_live_leader: replica.has_live_leader(now),
                stands_aside: replica.stands_aside(),
                log: replica.log().last().copied(),
                committed: replica.committed().copied(),
                purged: replica.purged().copied(),
                is_transferring: replica.leading().is_some_and(|leader| leader.transferring_to().is_some()),
                is_changing_members: replica.is_changing()
                    || replica.effective_membership().membership.configs().len() > 1,
                leader_age: replica.leading().map_or(Duration::ZERO, |leader| now.since(leader.since())),
                needs_snapshot: needs_snapshot.map(|(id, _)| *id).collect(),
            }
        })
    }

    /// Whether this node declines every leadership.
    pub(super) fn never_leads(&self, own: &HealthConditions) -> bool {
        own.has(HealthCondition::Repairing) || own.has(HealthCondition::LogOnly) && self.members_fetch()
    }

    /// The situation of a leader, and its report. `gone` are the voters that a call has just failed to reach.
    pub(super) fn leader_view(
        &self,
        replica: &ReplicaFacts,
        knowledge: &Knowledge,
        hold: Hold,
        mark: Mark,
        gone: &BTreeSet<NodeId>,
    ) -> (LeaderView<NodeId>, Report) {
        let metrics = self.local.metrics();
        let quorums = Quorums::of(metrics.membership_config.membership());
        let own = self.eligibility.own();
        let followers = self.followers(&metrics, replica, &own, gone);

        let in_reach = |is_in_reach: fn(&Follower) -> bool| {
            let others = followers.iter().filter(|(_, follower)| is_in_reach(follower));
            let others = others.map(|(id, follower)| (*id, &follower.conditions));
            BTreeMap::from_iter(others.chain([(self.local.id(), &own)]))
        };
        // The other voters judge their links by probes. If this leader ignored its own, it would give way to an equal, again and again:
        // after each election, a voter with a slow disk is silent until it has stored the vote.
        let links = service_of_leader(&quorums, &in_reach(|follower| follower.is_supplied))
            .max(self.proved_links(&quorums, replica, knowledge, &own));
        let successor_links = service_of_candidate(&quorums, &in_reach(|follower| follower.responds));
        let best_links = service_of_candidate(&quorums, &in_reach(|_| true));

        let successor = |(id, follower): (&NodeId, &Follower)| {
            let health = self.health_of(*id, &follower.conditions);
            let received = knowledge.reports.get(id);
            let reported = match received {
                Some(received) => received.report.fitness,
                None if knowledge.is_of_previous_release(*id) => health.limited_to(successor_links),
                None => Fitness::UNFIT,
            };
            let log_end =
                next_index(received.and_then(|received| received.log.as_ref())).max(follower.matched_end);
            Successor {
                id: *id,
                health,
                reported,
                reported_since: received.map(|received| self.time_of(received.since)),
                responds: follower.responds,
                position: self.position(follower, log_end, replica, mark),
                log_end,
            }
        };

        let elected = Instant::now().checked_sub(replica.leader_age);
        let view = LeaderView {
            elected: elected.map_or(Time::ZERO, |elected| self.time_of(elected)),
            hold,
            health: self.health_of(self.local.id(), &own),
            links,
            successor_links,
            best_links,
            is_settled: replica.has_live_leader && !replica.is_transferring,
            request: None,
            voters: followers.iter().map(successor).collect(),
        };

        let unsupplied = followers.iter().filter(|(_, follower)| !follower.is_supplied);
        let report = Report {
            fitness: if replica.has_live_leader { view.fitness() } else { Fitness::UNFIT },
            unsupplied: replica.has_live_leader.then(|| unsupplied.map(|(id, _)| *id).collect()),
            reaches_quorum: links > Service::Nothing,
            donates_from: self.donates_from(&own, replica),
            installs_snapshots: own.installs_snapshots(),
            inquires: false,
        };
        (view, report)
    }

    /// The situation of a node that does not lead, and its report.
    pub(super) fn follower_view(
        &self,
        replica: &ReplicaFacts,
        knowledge: &Knowledge,
        leaderless_since: Option<Time>,
    ) -> (FollowerView<NodeId, Option<LogId>>, Report) {
        let quorums = Quorums::of(self.local.metrics().membership_config.membership());
        let voters = quorums.voters();
        let own_id = self.local.id();
        let own = self.eligibility.reported(false);

        let links = self.proved_links(&quorums, replica, knowledge, &own);

        let reporter = |(id, received): (&NodeId, &ReceivedReport)| Reporter {
            id: *id,
            role: match &received.report.unsupplied {
                Some(unsupplied) => {
                    ReporterRole::Leader { supplies_this_node: !unsupplied.contains(&own_id) }
                }
                None if voters.contains(id) => ReporterRole::Voter,
                None => ReporterRole::Stranger,
            },
            fitness: received.report.fitness,
            log: received.log,
            reaches_quorum: received.report.reaches_quorum,
            is_donor: knowledge.can_fetch_from(*id, replica.log.as_ref()),
        };

        let candidacy = if self.never_leads(&own) {
            Candidacy::Never
        } else if own.has(HealthCondition::LogOnly) {
            Candidacy::LastResort
        } else if replica.role == ServerState::Candidate {
            Candidacy::Running
        } else {
            Candidacy::Ordinary
        };
        let is_awaited =
            |id: &NodeId| *id != own_id && Some(*id) != replica.leader && !knowledge.reports.contains_key(id);
        let view = FollowerView {
            candidacy,
            health: if voters.contains(&own_id) { self.health_of(own_id, &own) } else { Fitness::UNFIT },
            links,
            log: replica.log,
            leaderless_since,
            lacks_reports: voters.iter().any(is_awaited),
            others: knowledge.reports.iter().map(reporter).collect(),
        };

        let report = Report {
            fitness: view.fitness(),
            unsupplied: None,
            reaches_quorum: links > Service::Nothing,
            donates_from: self.donates_from(&own, replica),
            installs_snapshots: own.installs_snapshots(),
            inquires: !replica.has_live_leader && voters.contains(&own_id),
        };
        (view, report)
    }

    /// What the links allow whose probes have passed, if this node were elected.
    fn proved_links(
        &self,
        quorums: &Quorums,
        replica: &ReplicaFacts,
        knowledge: &Knowledge,
        own: &HealthConditions,
    ) -> Service {
        let is_own = |id: &NodeId| *id == self.local.id();
        let votes = |id: &NodeId| {
            if is_own(id) { own.votes() } else { knowledge.linked(*id).is_some_and(|it| it.votes) }
        };
        let has_space = |id: &NodeId| match is_own(id) {
            true => !own.has(HealthCondition::DiskFull),
            false => knowledge.linked(*id).is_some_and(|reply| reply.has_space),
        };
        let lacks_snapshot = |received: &ReceivedReport| {
            received.log < replica.purged && !(own.sends_snapshots() && received.report.installs_snapshots)
        };
        let stores = |id: &NodeId| votes(id) && !knowledge.reports.get(id).is_some_and(lacks_snapshot);

        // Other voters must not wait for one that cannot get the entries that it needs to win.
        let has_greater_log =
            |id: &NodeId| knowledge.reports.get(id).is_some_and(|received| received.log > replica.log);
        let is_donor =
            |id: &NodeId| has_greater_log(id) && knowledge.can_fetch_from(*id, replica.log.as_ref());
        let catches_up = replica.has_live_leader || knowledge.reports.keys().any(is_donor);
        let refuses = |id: &NodeId| !catches_up && has_greater_log(id);

        let is_elected = quorums.can_elect(|id| votes(id) && !refuses(id));
        Service::of_links(
            is_elected && quorums.can_commit(stores),
            quorums.can_commit(|id| stores(id) && has_space(id)),
        )
    }

    fn followers(
        &self,
        metrics: &RaftMetrics<NodeConfig>,
        replica: &ReplicaFacts,
        own: &HealthConditions,
        gone: &BTreeSet<NodeId>,
    ) -> BTreeMap<NodeId, Follower> {
        let silent = self.leadership.silent(metrics);
        let follower = |id: NodeId| {
            let acknowledged = metrics.heartbeat.as_ref().and_then(|all| all.get(&id)?.as_ref());
            let acknowledged = acknowledged.and_then(|sent| Instant::now().checked_sub(sent.elapsed()));
            // A new leader may not have heard from a voter yet.
            let silence = acknowledged.map_or_else(|| self.leadership.awaited(id), |sent| sent.elapsed());
            let matched = metrics.replication.as_ref().and_then(|all| all.get(&id)?.as_ref());
            let mut conditions = self.eligibility.conditions_of(id);
            if silent.contains(&id) {
                // Its last response may have been that it stops. It may have recovered since.
                conditions =
                    [HealthCondition::LogOnly].into_iter().filter(|it| conditions.has(*it)).collect();
            }
            let lacks_snapshot = replica.needs_snapshot.contains(&id)
                && !(own.sends_snapshots() && conditions.installs_snapshots());
            Follower {
                conditions,
                acknowledged,
                matched_end: next_index(matched),
                responds: !gone.contains(&id) && silence < self.local.timeouts().election_max,
                is_supplied: own.stores()
                    && !silent.contains(&id)
                    && !self.links.is_broken(id)
                    && !lacks_snapshot,
            }
        };

        let others = metrics.membership_config.voter_ids().filter(|id| *id != self.local.id());
        others.map(|id| (id, follower(id))).collect()
    }

    fn position(&self, follower: &Follower, log_end: u64, replica: &ReplicaFacts, mark: Mark) -> Position {
        if !follower.is_supplied {
            return if log_end >= mark.committed_end { Position::Apart } else { Position::Stranded };
        }

        let lag = next_index(replica.log.as_ref()).saturating_sub(follower.matched_end);
        if !follower.responds || follower.matched_end == 0 || lag > self.leadership.lag_max() {
            return Position::Lagging;
        }

        let has_responded = follower.acknowledged.is_some_and(|sent| self.time_of(sent) >= mark.at);
        // The next leader would not know the goal of a joint configuration.
        if has_responded && follower.matched_end >= mark.log_end && !replica.is_changing_members {
            Position::Confirmed
        } else {
            Position::Close
        }
    }

    /// The fitness of a voter with these conditions, if all its links worked.
    fn health_of(&self, id: NodeId, conditions: &HealthConditions) -> Fitness {
        let grade = conditions.grade();
        if grade == HealthGrade::Unable {
            return Fitness::UNFIT;
        }
        Fitness {
            service: if conditions.has(HealthCondition::DiskFull) { Service::Reads } else { Service::Writes },
            is_sound: grade == HealthGrade::Healthy,
            is_quick: !conditions.has(HealthCondition::SlowVotes),
            priority: self.local.state().members().settings.of(id).priority,
        }
    }

    /// A node that would not vote is no obstacle to a candidate with a smaller log, and its own log may be damaged or unreadable.
    fn donates_from(&self, own: &HealthConditions, replica: &ReplicaFacts) -> Option<u64> {
        let has_snapshot = own.sends_snapshots() && !own.has(HealthCondition::LogOnly);
        let first = if has_snapshot { 0 } else { next_index(replica.purged.as_ref()) };
        (own.votes() && self.members_fetch()).then_some(first)
    }

    /// A leader of release 0.1.5 lets the log-only voter purge entries that a fetch could take from another voter.
    fn members_fetch(&self) -> bool {
        self.local.state().cluster_version() >= ClusterVersion::V6
    }

    fn time_of(&self, instant: Instant) -> Time {
        Time(instant.saturating_duration_since(self.origin))
    }
}

/// What a leader can serve with these voters, itself included.
fn service_of_leader(quorums: &Quorums, voters: &BTreeMap<NodeId, &HealthConditions>) -> Service {
    let stores = |id: &NodeId| voters.get(id).is_some_and(|conditions| conditions.stores());
    Service::of_links(
        quorums.can_commit(stores),
        quorums.can_commit(|id| stores(id) && has_space(voters, id)),
    )
}

/// The same for a voter that they must elect first.
fn service_of_candidate(quorums: &Quorums, voters: &BTreeMap<NodeId, &HealthConditions>) -> Service {
    let votes = |id: &NodeId| voters.get(id).is_some_and(|conditions| conditions.votes());
    Service::of_links(quorums.can_elect(votes), quorums.can_commit(|id| votes(id) && has_space(voters, id)))
}

fn has_space(voters: &BTreeMap<NodeId, &HealthConditions>, id: &NodeId) -> bool {
    voters.get(id).is_some_and(|conditions| !conditions.has(HealthCondition::DiskFull))
}
