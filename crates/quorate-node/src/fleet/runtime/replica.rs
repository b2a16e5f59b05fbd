//! One replica of a group: a [`quorate_core::Replica`], its state machine, and the requests that wait for them.
//!
//! It has no task and no timer. The driver passes each input through [`GroupReplica::step`], and then calls [`GroupReplica::turn`], which
//! pulls work from the core: writes for the shared log, requests for peers, and jobs for the state machine.
//!
//! A replica consists of *parts*, such as [`Elections`] and [`Snapshots`]. The fields of a part are private to its file, and its methods
//! take the core and the other components that they use as arguments. Only these files have methods of [`GroupReplica`], which connect the
//! parts:
//!
//! | file | subject |
//! |---|---|
//! | this one | steps, turns, and the invariants |
//! | [`messages`], [`calls`], [`jobs`] | the inputs: from peers, from callers, and from workers |
//! | [`steering`] | who leads |
//! | [`status`] | reports, which change no part |
//! | [`open`] | construction |

mod apply;
mod calls;
mod elections;
mod heartbeats;
mod jobs;
mod leading;
mod load;
mod messages;
mod moves;
mod open;
mod proposers;
mod reads;
mod responses;
mod retention;
mod snapshot_building;
mod snapshot_receiving;
mod snapshot_sending;
mod space;
mod status;
mod steering;
mod takeover;
mod writes;

use std::sync::Arc;

use quorate_core::Time;
use quorate_core::message::WriteSeq;
use quorate_core::work::{Event, InternalEntry};

use self::apply::MachineJob;
pub(crate) use self::elections::CAMPAIGNS_MAX;
use self::elections::Elections;
use self::heartbeats::FollowerEnd;
use self::leading::Leading;
use self::load::Loading;
use self::moves::Moves;
use self::proposers::Proposers;
use self::reads::{LocalReaders, UnconfirmedReads};
use self::responses::Responses;
use self::snapshot_building::{BuildPhase, Snapshots};
use self::snapshot_receiving::Receiving;
use self::snapshot_sending::Withholding;
use self::space::{GroupSpace, ReserveClaim};
use self::status::WriteRate;
pub(crate) use self::steering::OUTVOTED;
use self::steering::Steering;
use self::takeover::Takeover;
use self::writes::Unwritten;
use super::context::DriverContext;
use crate::fleet::model::catalog::{CatalogCommand, GroupPlan};
use crate::fleet::model::entry::{EntryHeader, EntryKind, Key, LeaderId, ReplicaId};
use crate::fleet::model::types::GroupId;
use crate::fleet::model::wire::ReplicaResponse;
use crate::fleet::runtime::leader_changes::LeaderChange;
use crate::fleet::store::replica_state::ReplicaState;
use crate::state::application::error::StateError;

/// The Raft core of a replica.
type Core = quorate_core::Replica<LeaderId>;

/// One replica of a group.
///
/// # Invariants
///
/// They hold after each [step](Self::step) in which the replica has not failed. A violation of R1 or R6 could reach the
/// disk, so it stops the replica, in release builds too. [`check`](Self::check) asserts the others in debug builds.
///
/// | number | invariant |
/// |---|---|
/// | R1 | The core keeps [its own invariants](quorate_core::Replica); see [`check_core`](Self::check_core). |
/// | R2 | Only a leader has peers, waiting proposers, unconfirmed reads and an entry in the timer queue. |
/// | R3 | A leader has the same peers as its core. It counts a peer as coalesced only after a heartbeat to that peer. |
/// | R4 | Proposers wait for entries of the log, in log order. |
/// | R5 | A follower is in a coalesced set only for the leader of its current vote. |
/// | R6 | `unwritten` holds exactly the entries of the appends that the core has not handed out; see [`Unwritten::stage_writes`]. |
/// | R7 | The state machine has one job at a time, and the load comes before all others. |
/// | R8 | The core installs only a snapshot that was received, and none while another snapshot is built. |
pub(crate) struct GroupReplica {
    pub(crate) group: GroupId,
    pub(crate) generation: u64,
    core: Core,
    machine: Arc<ReplicaState>,
    /// `None` after a start, until the catalog has caught up.
    plan: Option<Arc<GroupPlan>>,
    moves: Moves,

    unwritten: Unwritten,
    responses: Responses,

    loading: Loading,
    job: MachineJob,
    snapshots: Snapshots,
    receiving: Receiving,

    elections: Elections,
    leading: Leading,
    proposers: Proposers,
    reads: UnconfirmedReads,
    /// It outlasts a leadership. Otherwise, voters with the same problem would pass the leadership around without a pause.
    withholding: Option<Box<Withholding>>,

    coalescing: FollowerEnd,
    takeover: Takeover,
    reserve: ReserveClaim,

    steering: Option<Box<Steering>>,
    pub(crate) writes: WriteRate,

    readers: LocalReaders,
    /// The time under which the driver keeps this replica among its deadlines.
    pub(crate) armed: Option<Time>,
    /// Why the driver must stop this replica.
    pub(crate) failure: Option<StateError>,
}

impl GroupReplica {
    pub(crate) fn replica_id(&self) -> ReplicaId {
        *self.core.id()
    }

    pub(crate) fn state(&self) -> &Arc<ReplicaState> {
        &self.machine
    }

    pub(crate) fn leads(&self) -> bool {
        self.core.leading().is_some()
    }

    fn key(&self) -> Key {
        self.core.id().since
    }

    fn space(&self) -> GroupSpace<'_> {
        GroupSpace::new(&self.core, &self.machine, &self.snapshots, &self.leading)
    }

    pub(crate) fn set_plan(&mut self, plan: Arc<GroupPlan>) {
        if self.plan.as_ref().is_some_and(|known| known.placement.preferred != plan.placement.preferred) {
            self.forget_attempts();
        }
        self.plan = Some(plan);
    }

    /// See [`Elections::schedule_first_campaign`].
    pub(crate) fn schedule_first_campaign(&mut self, now: Time) {
        self.elections.schedule_first_campaign(now);
    }

    /// Drops the stored responses that no caller has asked for since several calls of this. See [`ReplicaState::expire_responses`].
    pub(crate) fn expire_responses(&self) {
        self.machine.expire_responses();
    }

    /// The writes up to `seq` are durable.
    pub(crate) fn flushed(&mut self, now: Time, seq: WriteSeq) {
        self.core.flushed(now, seq);
    }

    /// Runs `step` on this replica. Each input to the core must pass through here, for rules 1, 2 and 5 of [`heartbeats`].
    ///
    /// Before, the core learns of the coalesced heartbeats since the last step. Afterwards, the replica leaves the coalesced sets in which
    /// it must not stay, so that no later coalesced heartbeat counts for it. Otherwise a deposed leader could keep its lease.
    pub(crate) fn step<T>(
        &mut self,
        context: &mut DriverContext,
        step: impl FnOnce(&mut Self, &mut DriverContext) -> T,
    ) -> T {
        self.coalescing.replay_heartbeat(&mut self.core, &context.links);
        self.leading.replay_acknowledgements(&mut self.core, &mut context.links, context.now);
        let leader_before = self.core.leader_id().copied();

        let result = step(self, context);

        self.finish_step(context);
        self.announce_new_leader(leader_before);
        if cfg!(debug_assertions) {
            self.check();
        }
        result
    }

    /// Wakes the callers on this node that wait for an election.
    fn announce_new_leader(&self, before: Option<LeaderId>) {
        if let Some(plan) = &self.plan
            && let Some(leader) = self.core.leader_id()
            && Some(*leader) != before
        {
            plan.note_leader(leader.node_id.node);
            plan.leader.elected.notify_waiters();
        }
    }

    /// Does a limited amount of the work that is due. Returns when the replica needs its next turn, if nothing else happens.
    ///
    /// It passes inputs to the core, so it must run within [`Self::step`].
    pub(crate) fn turn(&mut self, context: &mut DriverContext) -> Option<Time> {
        self.run_timers(context);
        self.follow_plan(context);
        // The timers and the plan may have changed the role or the members. That cannot wait for the end of the step:
        // `send_requests` needs the current `peers`, and `stage_writes` needs each entry of the core in `unwritten`.
        self.finish_step(context);

        let staged = self.unwritten.stage_writes(&mut self.core, &context.setup.log, &mut context.unsynced);
        if let Err(failure) = staged {
            self.fail(failure);
            return None;
        }
        self.responses.send_durable(&self.core, &mut context.links);
        self.send_requests(context);
        self.elections.release_permit(&self.core, context.now);

        self.reads.confirm(&self.core, &mut context.links, context.now);
        if !self.loading.is_pending() {
            self.readers.serve(&self.core, &self.machine);
        }
        self.start_next_job(context);

        // After a start, the plan is unknown until the catalog has caught up.
        let holds_timers = self.plan.as_ref().is_none_or(|plan| plan.holds_timers);
        let next_wake =
            if self.leads() { self.machine.next_timer(context.key_retention, holds_timers) } else { None };
        self.leading.set_next_wake(&context.setup.timers, self.replica_id(), next_wake);
        let migrating = (self.leads() && self.machine.has_migration()).then_some(&self.machine);
        self.leading.set_migrating(&context.setup.migrating, self.replica_id(), migrating);
        // A log that was read for a peer can be purged now.
        if self.core.ready().write {
            context.ready.push(self.key());
        }
        self.next_turn(context)
    }

    /// The earliest of all timers of this replica.
    fn next_turn(&self, context: &mut DriverContext) -> Option<Time> {
        let deadline = if self.is_quiesced(context) { None } else { self.deadline() };
        // A leader without peers has no deadline of its own.
        let awaits_report = self.leads() && self.has_plan_work() && self.moves.report_at() > context.now;
        // The core has no timer for a follower that stands aside.
        let decides_again = self.is_steering() && !self.coalescing.is_coalesced();
        let timers = [
            deadline,
            decides_again.then(|| context.now + self.core.options().heartbeat_interval),
            awaits_report.then_some(self.moves.report_at()),
            self.elections.next_timer(),
            self.job.retry_at(),
            self.snapshots.retry_at(context.now),
            self.loading.retry_at(context.now),
        ];
        timers.into_iter().flatten().min()
    }

    /// When the timer of the core is due; see [`Elections::deadline`]. A replica that loads its state has none.
    fn deadline(&self) -> Option<Time> {
        self.elections.deadline(&self.core).filter(|_| !self.loading.is_pending())
    }

    /// Whether this replica needs no timer: coalesced heartbeats maintain the lease, and no other work depends on the time.
    fn is_quiesced(&self, context: &mut DriverContext) -> bool {
        if !self.leads() {
            return self.coalescing.is_coalesced();
        }

        self.leading.needs_no_heartbeats(&self.core, &mut context.links)
            && !self.preferred().is_some_and(|replica_id| self.leading.is_coalesced(replica_id))
            && !self.has_plan_work()
            && !self.is_steering()
            && !self.core.has_commit_to_pass_on()
            && self.reads.is_empty()
    }

    fn run_timers(&mut self, context: &mut DriverContext) {
        let now = context.now;
        self.steer(context);
        self.elections.run_first_campaign(&mut self.core, &context.setup.host, now);
        self.takeover.try_take_over(&mut self.core, &context.setup.host, now, self.loading.is_pending());

        // A coalesced follower needs no election timer. The driver wakes it when its leader stops coalescing, or the stream ends.
        if !self.coalescing.is_coalesced() && self.deadline().is_some_and(|deadline| deadline <= now) {
            self.core.timeout(now, context.setup.host.random());
            // The commit index normally travels with the next entries. None came before the timer, so send it separately.
            self.core.pass_commit_on();
            self.leading.end_pauses(now);
        }
        if self.leading.peer_count() == 0 {
            self.core.pass_commit_on();
        }
    }

    /// Whether a leader has work in [`follow_plan`](Self::follow_plan), now or later.
    fn has_plan_work(&self) -> bool {
        let is_leaving = !self.core.effective_membership().membership.is_voter(self.core.id());
        is_leaving || self.machine.is_sealed() || self.plan.as_ref().is_some_and(|plan| plan.is_moving)
    }

    /// On a leader: takes the next step of a [move](moves), or of the removal of the group.
    fn follow_plan(&mut self, context: &mut DriverContext) {
        if self.core.leading().is_none() {
            return;
        }
        if self.machine.is_sealed() {
            // The caller that sealed the group may be gone.
            let removal = CatalogCommand::Remove { group: self.group, generation: self.generation };
            return self.moves.report(&self.core, context, removal);
        }

        // The core lets a leader that has become a learner go on leading.
        let learners = self.core.effective_membership().membership.learners();
        if learners.contains(self.core.id()) && !self.core.is_changing() {
            self.step_down(context, "its replica has become a learner");
        }

        if let Some(plan) = &self.plan
            && plan.is_moving
            && let Some(current) = self.moves.changeable_members(&self.core, self.failure.is_some())
        {
            self.moves.advance(&mut self.core, &mut self.unwritten, context, self.group, plan, &current);
        }
    }

    /// Handles the effects of a step.
    fn finish_step(&mut self, context: &mut DriverContext) {
        for entry in self.core.take_internal_entries() {
            match entry {
                InternalEntry::Blank(id) => {
                    self.unwritten.push(EntryHeader { id, kind: EntryKind::Blank }.entry(&[]))
                }
                // The core leaves a joint configuration by itself only on request. `moves.rs` proposes each membership instead, with
                // the revision of its plan.
                InternalEntry::Membership(id, _) => {
                    self.fail(StateError::broken(format!("entry {id} is a membership without a plan")))
                }
            }
        }
        for event in self.core.take_events() {
            self.handle_event(context, &event);
        }

        self.check_core();
        // Rules 2 and 5 of `heartbeats.rs`.
        self.coalescing.leave_if_vote_changed(&self.core, &mut context.links);
        self.leading.update_peers(&self.core, &mut context.links);
    }

    fn handle_event(&mut self, context: &mut DriverContext, event: &Event<LeaderId>) {
        // Thousands of groups elect at once, so only faults are logged by default.
        tracing::debug!(group = self.group, replica_id = %self.replica_id(), ?event);
        match event {
            Event::Campaign { pre: true, .. } => self.elections.note_pre_vote(&self.core),
            Event::Campaign { pre: false, .. } => {
                let DriverContext { setup, counters, next_failover, now, .. } = context;
                self.elections.count_election(&self.core, counters, next_failover, *now);
                self.elections.back_off(&self.core, &setup.host, *now);
            }
            Event::Leading(_) => {
                if self.elections.is_failover() {
                    context.leader_changes.note(context.now, self.group, LeaderChange::TookOver);
                }
                self.elections.end_campaign();
            }
            Event::SteppedDown(_) => {
                context.counters.step_downs += 1;
                self.note_if_removed(context);
                self.end_leadership(context);
            }
            Event::Reverted { peer, .. } => {
                tracing::error!(group = self.group, %peer, "a peer lost acknowledged entries; resending them");
            }
            Event::Contradiction(index) => {
                self.fail(StateError::broken(format!(
                    "the leader has another entry at index {index} than the one committed here"
                )));
            }
            _ => {}
        }
    }

    /// Tells the followers and all waiting callers that this replica does not lead any more.
    fn end_leadership(&mut self, context: &mut DriverContext) {
        self.leading.end(&mut context.links, &context.setup, self.replica_id());
        self.proposers.abandon(&mut context.links, &mut context.window);
        self.reads.abandon(&mut context.links);
    }

    fn fail(&mut self, failure: impl Into<StateError>) {
        self.failure.get_or_insert(failure.into());
    }

    /// Ends a replica that has failed or is removed, and tells all that wait for it.
    pub(crate) fn end(mut self: Box<Self>, context: &mut DriverContext) {
        if self.leads() {
            self.note_if_removed(context);
        }
        self.end_leadership(context);
        self.coalescing.leave(&mut context.links, self.core.id().since);
        self.responses.refuse_all(&mut context.links);
        if let Some(sender) = self.receiving.sender() {
            context.links.respond_to(sender, ReplicaResponse::Refused);
        }
        self.elections.end_campaign();

        self.machine.end();
        context.ended.push((self.key(), self.machine.clone()));
        context.dispose(self.key(), self);
    }

    /// R1. A lying peer or a damaged disk can break the core, so this stops the replica instead of asserting. Release
    /// builds ask only for the violations that the core has noticed by itself.
    fn check_core(&mut self) {
        let broken = if cfg!(debug_assertions) { self.core.check().err() } else { self.core.broken() };
        if let Some(broken) = broken {
            self.fail(StateError::broken(broken));
        }
    }

    /// R2 to R8, without R6, which [`Unwritten::stage_writes`] checks. The cost depends only on the members.
    fn check(&self) {
        // A failure may have interrupted the step. The driver stops the replica.
        if self.failure.is_some() {
            return;
        }

        self.leading.check(&self.core);
        if self.leads() {
            self.proposers.check(self.core.log().next_index());
        } else {
            let is_vacant = self.proposers.is_empty() && self.reads.is_empty();
            assert!(is_vacant, "R2: nothing waits for a replica that does not lead");
        }
        self.coalescing.check(&self.core);
        self.check_jobs();
    }

    fn check_jobs(&self) {
        let is_busy = self.job.busy_since().is_some();
        let is_building = self.snapshots.is_building();
        let is_freezing = self.snapshots.phase() == BuildPhase::Freezing;
        let is_installing = self.receiving.is_installing();

        let jobs = u8::from(is_freezing) + u8::from(is_installing) + u8::from(self.job.retry_at().is_some());
        assert!(jobs <= u8::from(is_busy), "R7: the state machine has one job at a time");
        if self.loading.is_pending() {
            assert!(!is_busy && !is_building, "R7: the load is the first job");
        }

        let has_file = self.receiving.has_file();
        assert!(has_file || !self.core.ready().install, "R8: the snapshot to install was received");
        assert!(!(is_installing && is_building), "R8: only one job replaces the snapshot file");
    }
}

/// Whether `time` is less than one lease ago.
fn is_recent(core: &Core, now: Time, time: Option<Time>) -> bool {
    time.is_some_and(|time| now < time + core.options().lease)
}
