//! Describes the situation of a replica to the [policy](crate::leadership::policy), and acts on the result. No other file of the fleet
//! transfers a leadership, resigns, or keeps a replica from campaigning. Only a leader that was removed hands over in the core.
//!
//! Thousands of groups share their nodes, so groups send no reports of their own. The health of another voter is that of its node, unless
//! it has declined a transfer. Its links are presumed to work, and its node is asked to probe them only where that is in doubt.
//!
//! Groups do not fetch. Each of their voters has a state, so the one with the greatest log can always win, and then gives way.

use quorate_core::Time;
use quorate_core::log::next_index;
use quorate_core::quorum::Quorum;

use super::moves::is_ready;
use super::{GroupReplica, is_recent};
use crate::fleet::model::entry::ReplicaId;
use crate::fleet::runtime::context::DriverContext;
use crate::fleet::runtime::leader_changes::LeaderChange;
use crate::leadership::eligibility::stalls::{APPLY_STALL_TIMEOUTS, APPLY_SUSPECT_TIMEOUTS};
use crate::leadership::policy::{
    Candidacy, Fitness, FollowerDecision, FollowerView, Hold, LeaderDecision, LeaderView, Mark, Position,
    Request, Service, Successor,
};

/// Election timeouts for which a voter that has declined a transfer counts as unfit. The leader tries all others in that time.
const DECLINED_TIMEOUTS: u32 = 16;

/// Election timeouts for which a leader that has resigned lets the others elect. No report tells it whether its successor still runs.
const RESIGNED_TIMEOUTS: u32 = 8;

/// The reason to give way of a leader whose responses may be wrong.
pub(crate) const OUTVOTED: &str = "a verification has outvoted its state";

const HEALTHY: Fitness = Fitness { service: Service::Writes, is_sound: true, is_quick: true, priority: 0 };

/// What a replica remembers from one decision to the next. A replica that has always been healthy needs none.
#[derive(Default)]
pub(super) struct Steering {
    hold: Hold,
    mark: Option<Mark>,
    /// Whether a voter may be fitter than this leader, which then decides again with each heartbeat.
    is_undecided: bool,
    /// Whether this replica has resigned, and the group has had no leader since.
    has_resigned: bool,
    leaderless_since: Option<Time>,
}

impl GroupReplica {
    /// Decides in a turn. A healthy leader without a preferred rival, and a follower whose timer is not due, skip that.
    pub(super) fn steer(&mut self, context: &mut DriverContext) {
        if self.leads() {
            let has_rival = self.preferred().is_some_and(|preferred| preferred != self.replica_id());
            if has_rival || self.is_steering() || context.is_stalled || self.space().has_full_peer(context) {
                self.steer_leader(context);
            }
        } else if self.is_steering() || self.deadline().is_some_and(|deadline| deadline <= context.now) {
            self.steer_follower(context);
        }
    }

    /// Whether this replica must decide again soon, although nothing arrives.
    pub(super) fn is_steering(&self) -> bool {
        self.core.stands_aside()
            || self.leads() && self.steering.as_ref().is_some_and(|steering| steering.is_undecided)
    }

    /// Attempts for an earlier preferred voter do not delay the operator's new choice.
    pub(super) fn forget_attempts(&mut self) {
        if let Some(steering) = &mut self.steering {
            steering.hold = Hold::default();
        }
    }

    /// On a leader with a new command: gives way if it is unhealthy, and the policy agrees. Returns whether it does.
    pub(super) fn give_way_if_unhealthy(&mut self, context: &mut DriverContext) -> bool {
        self.health(context, APPLY_STALL_TIMEOUTS).service < Service::Writes && self.steer_leader(context)
    }

    /// Transfers the leadership to the best other voter. Returns whether a transfer is in progress.
    pub(crate) fn step_down(&mut self, context: &mut DriverContext, reason: &'static str) -> bool {
        self.step_down_except(context, &[], reason).is_some()
    }

    /// The same without some voters. Returns the target of the transfer in progress.
    pub(super) fn step_down_except(
        &mut self,
        context: &mut DriverContext,
        excluded: &[ReplicaId],
        reason: &'static str,
    ) -> Option<ReplicaId> {
        if let Some(target) = self.core.leading()?.transferring_to() {
            return Some(*target);
        }

        let mut view = self.leader_view(context, self.mark(context.now), Some(Request::StepDown))?;
        view.voters.retain(|voter| !excluded.contains(&voter.id));
        let LeaderDecision::Transfer(target) =
            view.decide(context.now, self.core.options().election_timeout_max)
        else {
            return None;
        };
        context.leader_changes.note(context.now, self.group, LeaderChange::GaveWay(reason));
        self.core.transfer(context.now, target);
        Some(target)
    }

    /// At the end of a leadership: reports it if the core has handed over.
    pub(super) fn note_if_removed(&self, context: &mut DriverContext) {
        if !self.core.effective_membership().membership.contains(self.core.id()) {
            let change = LeaderChange::GaveWay("its replica has been removed");
            context.leader_changes.note(context.now, self.group, change);
        }
    }

    /// Whether this replica declines a transfer at once.
    pub(super) fn declines_transfer(&self, context: &DriverContext) -> bool {
        self.health(context, APPLY_SUSPECT_TIMEOUTS) == Fitness::UNFIT || context.is_leaving
    }

    /// A voter has declined a transfer. The leader goes on at once, before its followers elect another one.
    pub(super) fn note_declined(&mut self, now: Time, voter: ReplicaId) {
        if self.core.leading().is_some_and(|leader| leader.transferring_to() == Some(&voter))
            && self.leading.note_declined(now, voter)
        {
            self.core.abandon_transfer(now);
        }
    }

    /// Whether this replica cannot store a vote, and the others do not need it. If too many other voters hang too, the group goes on as
    /// slowly as its disks.
    pub(super) fn is_dispensable_while_hanging(&self, context: &DriverContext) -> bool {
        let votes = |voter: &ReplicaId| voter != self.core.id() && !context.links.health(voter.node).hangs;
        context.is_stalled && self.core.effective_membership().membership.is_quorum(Quorum::Election, votes)
    }

    /// Returns whether this leader gives way.
    fn steer_leader(&mut self, context: &mut DriverContext) -> bool {
        let now = context.now;
        let timeout = self.core.options().election_timeout_max;
        let known = self.steering.as_ref().and_then(|steering| steering.mark);
        let mark = known.filter(|mark| now < mark.at + timeout).unwrap_or_else(|| self.mark(now));
        let Some(view) = self.leader_view(context, mark, None) else { return false };
        let decision = view.decide(now, timeout);

        let is_undecided =
            decision != LeaderDecision::Stay || view.voters.iter().any(|it| view.may_serve_better(it));
        if !is_undecided && self.steering.is_none() {
            return false;
        }
        let steering = self.steering.get_or_insert_default();
        let mark = (decision == LeaderDecision::Inquire && !self.core.is_changing()).then_some(mark);
        **steering = Steering { hold: steering.hold, mark, is_undecided, ..Steering::default() };
        self.core.stand_aside(false);

        let (LeaderDecision::Transfer(to) | LeaderDecision::Resign(to)) = decision else { return false };
        steering.hold = view.hold_after(to, now, timeout);
        if decision == LeaderDecision::Transfer(to) {
            self.core.transfer(now, to);
        } else {
            steering.has_resigned = true;
            self.core.give_way();
        }

        let reason = self.reason(context, &view, to);
        context.leader_changes.note(now, self.group, LeaderChange::GaveWay(reason));
        true
    }

    /// Why the policy has chosen this successor.
    fn reason(&self, context: &DriverContext, view: &LeaderView<ReplicaId>, to: ReplicaId) -> &'static str {
        let serves_better =
            view.voters.iter().any(|it| it.id == to && it.reported.service > view.fitness().service);
        match view.health.service {
            _ if !serves_better => "another voter is preferred",
            Service::Nothing if context.is_stalled => "the disk of its log hangs",
            Service::Nothing if !context.serves(self.key()) => OUTVOTED,
            Service::Nothing => "its state stands still",
            Service::Reads => "its disk is full",
            Service::Writes => "it reaches too few voters with disk space",
        }
    }

    /// Lets an unhealthy follower wait, so that a healthy one is elected.
    pub(super) fn steer_follower(&mut self, context: &DriverContext) {
        let health = self.health(context, APPLY_SUSPECT_TIMEOUTS);
        if self.leads() || health.service == Service::Writes && self.steering.is_none() {
            return;
        }

        let now = context.now;
        let steering = self.steering.get_or_insert_default();
        steering.is_undecided = false;
        if self.core.has_live_leader(now) || self.coalescing.is_coalesced() {
            steering.leaderless_since = None;
            steering.has_resigned = false;
        } else {
            steering.leaderless_since.get_or_insert(now);
        }

        let timeout = self.core.options().election_timeout_max;
        let view = FollowerView::<ReplicaId, ()> {
            candidacy: Candidacy::Ordinary,
            health,
            links: Service::Writes,
            log: (),
            leaderless_since: steering.leaderless_since,
            lacks_reports: !self.core.effective_membership().membership.is_sole_voter(self.core.id()),
            others: Vec::new(),
        };
        let awaits_successor = steering.has_resigned
            && steering
                .leaderless_since
                .is_some_and(|since| now < since + timeout.saturating_mul(RESIGNED_TIMEOUTS));
        self.core.stand_aside(awaits_successor || view.decide(now, timeout) == FollowerDecision::Wait);
    }

    pub(super) fn preferred(&self) -> Option<ReplicaId> {
        let plan = self.plan.as_ref()?;
        plan.replica_id(plan.placement.preferred?)
    }

    /// The fitness of this replica if all its links worked. Its state counts as stuck after this number of election timeouts.
    fn health(&self, context: &DriverContext, stall_timeouts: u32) -> Fitness {
        // A verification has outvoted a state that does not serve, so its responses may be wrong.
        if context.is_stalled
            || context.awaits_row_check
            || !context.serves(self.key())
            || self.job.stalls_for(&self.core, context.now, stall_timeouts)
        {
            return Fitness::UNFIT;
        }
        let service = if self.space().has_space(context) { Service::Writes } else { Service::Reads };
        Fitness { service, priority: u8::from(self.preferred() == Some(self.replica_id())), ..HEALTHY }
    }

    /// The same for another voter, as far as this leader knows.
    fn health_of(&self, context: &DriverContext, voter: ReplicaId) -> Fitness {
        let memory = self.core.options().election_timeout_max.saturating_mul(DECLINED_TIMEOUTS);
        let declined = self.leading.declined(voter);
        if context.links.health(voter.node).hangs || declined.is_some_and(|at| context.now < at + memory) {
            return Fitness::UNFIT;
        }
        Fitness {
            service: if self.space().is_full(context, voter) { Service::Reads } else { Service::Writes },
            is_quick: context.links.can_lead(voter.node),
            priority: u8::from(self.preferred() == Some(voter)),
            ..HEALTHY
        }
    }

    fn mark(&self, now: Time) -> Mark {
        Mark {
            at: now,
            log_end: self.core.log().next_index(),
            committed_end: next_index(self.core.committed()),
        }
    }

    fn leader_view(
        &self,
        context: &DriverContext,
        mark: Mark,
        request: Option<Request>,
    ) -> Option<LeaderView<ReplicaId>> {
        let leader = self.core.leading()?;
        let membership = &self.core.effective_membership().membership;
        let votes = |voter: &ReplicaId| match *voter == self.replica_id() {
            true => !context.is_stalled,
            false => !context.links.health(voter.node).hangs,
        };
        let elects = |counts: &dyn Fn(ReplicaId) -> bool| {
            membership.is_quorum(Quorum::Election, |it| votes(it) && counts(*it))
        };
        let best_links = Service::of_links(
            elects(&|_| true),
            elects(&|voter| self.space().may_have_space(context, voter)),
        );
        let successor_links = match context.is_stalled {
            // Nothing is lost if the presumption is wrong.
            true => best_links,
            false => Service::of_links(
                elects(&|voter| self.space().voter_has_space(context, voter).is_some()),
                elects(&|voter| self.space().voter_has_space(context, voter) == Some(true)),
            ),
        };

        let mut view = LeaderView {
            elected: leader.since(),
            hold: self.steering.as_ref().map_or_else(Hold::default, |steering| steering.hold),
            health: self.health(context, APPLY_STALL_TIMEOUTS),
            links: if self.space().quorum_lacks_space(context) { Service::Reads } else { Service::Writes },
            successor_links,
            best_links,
            is_settled: leader.transferring_to().is_none()
                && (context.is_stalled || self.core.lease_is_valid(context.now)),
            request,
            voters: Vec::new(),
        };

        for (&id, progress) in leader.peers().filter(|(id, _)| membership.is_voter(id)) {
            let log_end = next_index(progress.matched());
            // A node may notice a full disk only when it stores the last entries, and tells so with its next coalesced heartbeat.
            let has_responded =
                progress.acked_time() >= Some(mark.at + self.core.options().heartbeat_interval);
            let has_confirmed = has_responded && log_end >= mark.log_end;
            let position = if context.is_stalled {
                if log_end >= mark.committed_end { Position::Apart } else { Position::Stranded }
            } else if context.links.is_unreachable(id.node) {
                // A neighbour that has its entries can win, and passes them on.
                Position::Apart
            } else if !is_ready(&self.core, &context.links, context.now, id) {
                Position::Lagging
            } else if has_confirmed && !self.core.is_changing() {
                Position::Confirmed
            } else {
                Position::Close
            };
            view.voters.push(Successor {
                id,
                health: self.health_of(context, id),
                reported: Fitness::UNFIT,
                reported_since: None,
                responds: is_recent(&self.core, context.now, progress.acked_time()),
                position,
                log_end,
            });
        }

        // Among equals, the groups spread over the nodes.
        view.voters
            .sort_by_key(|voter| (voter.id.node ^ self.generation).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        if request.is_none() {
            let links = Vec::from_iter(view.voters.iter().map(|voter| self.links_of(context, &view, voter)));
            for (voter, links) in view.voters.iter_mut().zip(links) {
                voter.reported = voter.health.limited_to(links);
            }
            // Nothing could be learned about the others, so they must not keep the group from being quiesced.
            let has_unfit_neighbour = view.voters.iter().any(|it| it.responds && it.health == Fitness::UNFIT);
            view.voters.retain(|voter| voter.responds || has_unfit_neighbour || context.is_stalled);
        }
        Some(view)
    }

    /// What the links of a voter allow. If that needs a question to a node, it is `Nothing` until the response has arrived.
    fn links_of(
        &self,
        context: &DriverContext,
        view: &LeaderView<ReplicaId>,
        voter: &Successor<ReplicaId>,
    ) -> Service {
        if voter.health.limited_to(view.best_links) <= view.fitness() {
            return Service::Nothing;
        }
        if context.is_stalled {
            return view.successor_links;
        }

        // A neighbour that is fit would take over itself. One that is not can still vouch for the voters behind it.
        if voter.position == Position::Apart {
            let mut unfit =
                view.voters.iter().filter(|other| other.responds && other.health == Fitness::UNFIT);
            let vouches = |other: &Successor<ReplicaId>| {
                self.space().forms_quorum_with_space(context, other.id, voter.id)
            };
            return if view.fitness().service < Service::Writes && unfit.any(vouches) {
                Service::Writes
            } else {
                Service::Nothing
            };
        }

        // Without a quorum with space, a preferred voter would hand back, again and again. A voter out of reach may be full too.
        let is_in_doubt = self.space().has_full_peer(context)
            || view.voters.iter().any(|it| it.position == Position::Apart);
        let presumed = match view.health.service < Service::Writes || !is_in_doubt {
            true => view.successor_links,
            false => Service::Nothing,
        };
        if presumed < Service::Writes
            && voter.responds
            && self.space().forms_quorum_with_space(context, voter.id, voter.id)
        {
            return Service::Writes;
        }
        presumed
    }
}
