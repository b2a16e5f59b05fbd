//! The one task that acts on the [policy](super::policy) in the main group. No other code of the node transfers a leadership, resigns, or
//! allows and starts a campaign. Operators, a stop and a removal send it [requests](super::requests).
//!
//! The library still runs the election timers, and the voters of a healthy cluster all stand. So a failover does not wait for this task.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate::watch;
use quorate_core::log::next_index;
use quorate_core::{ServerState, Time};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::api::history::EventKind;
use crate::api::member::{Member, NodeId};
use crate::cluster::health::{HealthCondition, HealthConditions, HealthGrade};
use crate::cluster::history_store::HistoryStore;
use crate::cluster::local_member::LocalMember;
use crate::leadership::Leadership;
use crate::leadership::eligibility::Eligibility;
use crate::leadership::policy::{
    Fitness, FollowerDecision, Hold, LeaderDecision, LeaderView, Mark, Request, Service,
};
use crate::leadership::reports::{Knowledge, Report, Reports};
use crate::leadership::situation::{Observer, ReplicaFacts};
use crate::state::records::raft_types::LogId;
use quorate_host::Host;

/// Interval between two decisions, unless a report arrives earlier. Writes can fail until an unfit leader has given way.
const INTERVAL: Duration = Duration::from_millis(50);

/// A request to give way.
pub(super) struct Order {
    pub(super) request: Request,
    /// The voters that may succeed. `None` allows all.
    pub(super) among: Option<BTreeSet<NodeId>>,
    pub(super) reason: &'static str,
    pub(super) done: oneshot::Sender<Handover>,
}

/// The outcome of an [`Order`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Handover {
    NotLeader,
    NoSuccessor,
    /// The transfer to the operator's successor has begun.
    Begun,
    Refused,
    Taken,
}

/// The nodes to fetch from, the best first.
pub(crate) type Donors = Vec<(NodeId, Member)>;

/// The components that the task reads and drives.
pub(crate) struct Steering {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    eligibility: Arc<Eligibility>,
    reports: Arc<Reports>,
    history_store: Arc<HistoryStore>,
    observer: Observer,
    donors: watch::Sender<Donors>,
}

/// What the task remembers from one decision to the next.
#[derive(Default)]
struct Memory {
    hold: Hold,
    /// The mark of a leader, with its term.
    mark: Option<(u64, Mark)>,
    leaderless_since: Option<Time>,
    /// The term and the last entry at the beginning of the present fetch.
    before_fetch: Option<(u64, Option<LogId>)>,
    /// The conditions of the last line in the log.
    logged: Option<HealthConditions>,
}

impl Steering {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        leadership: Arc<Leadership>,
        eligibility: Arc<Eligibility>,
        reports: Arc<Reports>,
        history_store: Arc<HistoryStore>,
        observer: Observer,
    ) -> Self {
        Self {
            local,
            leadership,
            eligibility,
            reports,
            history_store,
            observer,
            donors: watch::Sender::default(),
        }
    }

    /// Takes the decisions over from the library, before that runs. A former leader would otherwise campaign at once.
    pub(crate) fn take_charge(&self) {
        self.local.raft().leave_steering_to_caller();
        self.local.raft().stand_aside(self.observer.never_leads(&self.eligibility.own()));
    }

    pub(crate) fn donors(&self) -> watch::Receiver<Donors> {
        self.donors.subscribe()
    }

    /// Has the next decision made at once.
    pub(crate) fn wake(&self) {
        self.reports.notify();
    }

    /// Whether this node declines a leadership that is transferred to it. The leader then tries another voter.
    pub(crate) fn declines_transfers(&self) -> bool {
        let own = self.eligibility.own();
        own.is_departing() || !own.stores() || self.observer.never_leads(&own)
    }

    /// Whether this node cannot store a vote, and the others do not need it. Its pre-vote would let a candidate begin too early.
    pub(crate) fn is_dispensable_while_hanging(&self) -> bool {
        let has_quorum = |report: &Report| report.unsupplied.is_none() && report.fitness > Fitness::UNFIT;
        !self.eligibility.own().stores()
            && self.reports.knowledge().reports.values().any(|received| has_quorum(&received.report))
    }

    /// The task.
    pub(super) async fn run(&self, mut orders: mpsc::Receiver<Order>) {
        let mut memory = Memory::default();
        let interval = Host::default().paced(INTERVAL);
        loop {
            self.log_health(&mut memory);
            let replica = self.observer.replica();
            let knowledge = self.reports.knowledge();
            let report = match replica.role {
                ServerState::Leader => self.steer_leader(&replica, &knowledge, &mut memory).await,
                _ => self.steer_follower(&replica, &knowledge, &mut memory).await,
            };
            self.publish(report, &knowledge);

            tokio::select! {
                biased;
                Some(order) = orders.recv() => {
                    let handover = self.obey(&order, memory.hold).await;
                    // The caller may have given up.
                    let _ = order.done.send(handover);
                }
                () = self.reports.changed() => {}
                () = sleep(interval) => {}
            }
        }
    }

    fn publish(&self, report: Report, knowledge: &Knowledge) {
        let members = self.local.metrics().membership_config;
        let voters = members.voter_ids().filter_map(|id| Some((id, members.get_node(&id)?.clone())));
        self.reports.publish(report, knowledge, voters);
    }

    async fn steer_leader(
        &self,
        replica: &ReplicaFacts,
        knowledge: &Knowledge,
        memory: &mut Memory,
    ) -> Report {
        let now = self.observer.now();
        let election_timeout = self.local.timeouts().election_max;
        memory.leaderless_since = None;
        memory.before_fetch = None;
        self.stand_aside(false, replica);
        self.set_donors(Vec::new());

        let is_current =
            |(term, mark): &(u64, Mark)| *term == replica.term && now < mark.at + election_timeout;
        let mark = memory.mark.filter(is_current).map_or_else(|| self.mark(replica), |(_, mark)| mark);
        let (view, report) =
            self.observer.leader_view(replica, knowledge, memory.hold, mark, &BTreeSet::new());
        let decision = view.decide(now, election_timeout);
        // A mark from before the inquiry would not show that a voter still works.
        let is_idle = decision == LeaderDecision::Stay && knowledge.reports.is_empty();
        memory.mark = (!is_idle).then_some((replica.term, mark));

        match decision {
            LeaderDecision::Stay | LeaderDecision::Inquire => {}
            LeaderDecision::Transfer(to) => {
                memory.hold = view.hold_after(to, now, election_timeout);
                self.transfer(to, replica.term, &self.reason(&view, to)).await;
            }
            LeaderDecision::Resign(to) => {
                memory.hold = view.hold_after(to, now, election_timeout);
                self.announce(Some(to), replica.term, &self.reason(&view, to));
                self.local.raft().give_way();
            }
        }
        Report { inquires: decision != LeaderDecision::Stay, ..report }
    }

    async fn steer_follower(
        &self,
        replica: &ReplicaFacts,
        knowledge: &Knowledge,
        memory: &mut Memory,
    ) -> Report {
        let now = self.observer.now();
        let is_led = replica.has_live_leader
            || knowledge.reports.values().any(|received| received.report.unsupplied.is_some());
        memory.leaderless_since = if is_led { None } else { memory.leaderless_since.or(Some(now)) };

        let (view, report) = self.observer.follower_view(replica, knowledge, memory.leaderless_since);
        let decision = view.decide(now, self.local.timeouts().election_max);
        self.stand_aside(decision == FollowerDecision::Wait, replica);

        let FollowerDecision::Stand { donors } = decision else {
            memory.before_fetch = None;
            self.set_donors(Vec::new());
            return report;
        };

        // In a new term, another voter has begun an election that a campaign of this node would end.
        let has_fetched = match donors.is_empty() {
            true => memory
                .before_fetch
                .take()
                .is_some_and(|(term, log)| term == replica.term && log < replica.log),
            false => {
                memory.before_fetch.get_or_insert((replica.term, replica.log));
                false
            }
        };
        self.set_donors(
            donors.into_iter().filter_map(|id| Some((id, knowledge.member(id)?.clone()))).collect(),
        );

        // The library would wait for the voter with the greater log, or for the lease of a leader that this node refuses by now.
        // An error means that the node is stopping.
        if has_fetched && !is_led && replica.role != ServerState::Candidate {
            let _ = self.local.raft().trigger().elect(true).await;
        } else if view.health > Fitness::UNFIT && self.has_replaced(replica.leader) {
            let _ = self.local.raft().trigger().elect(false).await;
        }
        report
    }

    /// Whether this node has replaced its leader as the only voter. That leader could transfer only after its removal.
    fn has_replaced(&self, leader: Option<NodeId>) -> bool {
        let members = self.local.state().members();
        leader.is_some_and(|id| members.tombstones.contains_key(&id))
            && members.membership.voter_ids().eq([self.local.id()])
    }

    fn stand_aside(&self, stands_aside: bool, replica: &ReplicaFacts) {
        if replica.stands_aside != stands_aside {
            self.local.raft().stand_aside(stands_aside);
        }
    }

    fn set_donors(&self, donors: Donors) {
        if *self.donors.borrow() != donors {
            self.donors.send_replace(donors);
        }
    }

    fn mark(&self, replica: &ReplicaFacts) -> Mark {
        Mark {
            at: self.observer.now(),
            log_end: next_index(replica.log.as_ref()),
            committed_end: next_index(replica.committed.as_ref()),
        }
    }

    /// Offers the leadership to one voter after the other, for at most two election timeouts.
    async fn obey(&self, order: &Order, hold: Hold) -> Handover {
        if self.observer.replica().role != ServerState::Leader {
            return Handover::NotLeader;
        }
        let timeouts = self.local.timeouts();
        let mut excluded = match order.request {
            Request::Operator => BTreeSet::new(),
            // A member that does not respond in time keeps its last reported health.
            Request::StepDown | Request::Stop => self.eligibility.ask_members(timeouts.heartbeat).await,
        };
        let gone = excluded.clone();

        let term = self.observer.replica().term;
        let Some(first) = self.successor(order, hold, &gone, &excluded) else {
            if order.request == Request::Stop
                && self.local.metrics().membership_config.voter_ids().count() > 1
            {
                self.announce(None, term, order.reason);
                // The members keep the history of this node.
                self.eligibility.ask_members(timeouts.heartbeat).await;
            }
            return Handover::NoSuccessor;
        };
        if order.request == Request::Operator {
            self.transfer(first, term, order.reason).await;
            return Handover::Begun;
        }

        let attempts = async {
            let mut next = Some(first);
            while let Some(to) = next {
                self.transfer(to, term, order.reason).await;
                self.wait_until_failed(to).await;
                excluded.insert(to);
                next = self.successor(order, hold, &gone, &excluded);
            }
            // A voter that was slow may still take over.
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = self.leadership.until(|leader| leader.id != self.local.id()) => return Handover::Taken,
            () = attempts => {}
            () = sleep(timeouts.election_max.saturating_mul(2)) => {}
        }
        tracing::warn!(reason = order.reason, "no other voter has taken leadership over");
        Handover::Refused
    }

    fn successor(
        &self,
        order: &Order,
        hold: Hold,
        gone: &BTreeSet<NodeId>,
        excluded: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        let replica = self.observer.replica();
        if replica.role != ServerState::Leader {
            return None;
        }

        let (mut view, _) =
            self.observer.leader_view(&replica, &self.reports.knowledge(), hold, self.mark(&replica), gone);
        let is_allowed = |id: &NodeId| {
            !excluded.contains(id) && order.among.as_ref().is_none_or(|among| among.contains(id))
        };
        view.voters.retain(|voter| is_allowed(&voter.id));
        view.request = Some(order.request);
        match view.decide(self.observer.now(), self.local.timeouts().election_max) {
            LeaderDecision::Transfer(to) => Some(to),
            LeaderDecision::Stay | LeaderDecision::Inquire | LeaderDecision::Resign(_) => None,
        }
    }

    /// Polls a voter until it is unreachable or unable to lead, for as long as it waits for the last entries. The library does not report
    /// a refusal. The first poll also brings that voter the reason for the transfer, in case this node stops.
    async fn wait_until_failed(&self, id: NodeId) {
        let timeouts = self.local.timeouts();
        let Some(member) = self.local.metrics().membership_config.get_node(&id).cloned() else { return };
        let may_lead = async || match self.eligibility.ask((id, &member), timeouts.election_min).await {
            Ok(conditions) => conditions.grade() > HealthGrade::Unable,
            Err(failure) => failure.is_in_doubt(),
        };
        let polls = async {
            while may_lead().await {
                sleep(timeouts.heartbeat).await;
            }
        };
        let _ = timeout(timeouts.election_min, polls).await;
    }

    async fn transfer(&self, to: NodeId, term: u64, reason: &str) {
        self.announce(Some(to), term, reason);
        // An error means that the node is stopping.
        let _ = self.local.raft().trigger().transfer_leader(to).await;
    }

    fn announce(&self, to: Option<NodeId>, term: u64, reason: &str) {
        tracing::info!(to, reason, "this node gives its leadership away");
        self.history_store.note(EventKind::GaveWay { term, reason: reason.to_owned() });
    }

    /// Why the policy has chosen this successor.
    fn reason(&self, view: &LeaderView<NodeId>, to: NodeId) -> String {
        let own = self.eligibility.own();
        if own.grade() < HealthGrade::Healthy {
            return own.to_string();
        }
        match view.links {
            Service::Nothing => "its entries reach no quorum".to_owned(),
            Service::Reads
                if view.voters.iter().any(|it| it.id == to && it.reported.service == Service::Writes) =>
            {
                "it reaches too few voters with disk space".to_owned()
            }
            Service::Reads | Service::Writes => format!("node {to} has a higher priority"),
        }
    }

    fn log_health(&self, memory: &mut Memory) {
        let own = self.eligibility.own();
        let is_changed = memory.logged.as_ref().is_some_and(|logged| *logged != own);
        if is_changed && !own.is_departing() {
            match own.grade() {
                HealthGrade::Healthy => tracing::info!("this node is eligible to lead again"),
                _ if own.has(HealthCondition::LogOnly) => {}
                _ => tracing::warn!(reason = %own, "this node is not eligible to lead"),
            }
        }
        memory.logged = Some(own);
    }
}
