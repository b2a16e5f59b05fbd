//! One replica of a group: a [`quorate_core::Replica`], its state machine, and the requests that wait for them.
//!
//! It has no task and no timer. The driver passes each input through [`GroupReplica::step`], and then calls [`GroupReplica::turn`], which
//! pulls work from the core: writes for the shared log, requests for peers, and jobs for the state machine. Each submodule adds the methods
//! for one subject.

mod apply;
mod calls;
mod elections;
mod following;
mod heartbeats;
mod invariants;
mod leading;
mod load;
mod messages;
mod moves;
mod open;
mod proposers;
mod retention;
mod snapshot_building;
mod snapshot_receiving;
mod snapshot_sending;
mod space;
mod status;
mod steering;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use quorate_core::Time;
use quorate_core::log::next_index;
use quorate_core::message::WriteSeq;
use quorate_core::work::{Event, InternalEntry, Write};

use self::apply::ApplyRetry;
use self::calls::WaitingReader;
pub(crate) use self::elections::CAMPAIGNS_MAX;
use self::elections::{Elections, FirstCampaign};
use self::following::Following;
use self::leading::Leading;
use self::load::Loading;
use self::messages::WaitingResponse;
use self::moves::FollowedPlan;
use self::snapshot_building::Building;
use self::snapshot_receiving::Receiving;
use self::status::WriteRate;
use self::steering::Steering;
use super::context::{DriverContext, JobResult, Synced, UnsyncedWrite};
use crate::fleet::model::catalog::GroupPlan;
use crate::fleet::model::entry::{EntryHeader, EntryKind, Key, LeaderId, ReplicaId, extend};
use crate::fleet::model::types::GroupId;
use crate::fleet::model::wire::ReplicaResponse;
use crate::fleet::store::replica_state::ReplicaState;
use crate::state::application::error::StateError;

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
/// | R6 | `unwritten` holds exactly the entries of the appends that the core has not handed out; see `stage_writes`. |
/// | R7 | The state machine has one job at a time, and the load comes before all others. |
/// | R8 | The core installs only a snapshot that was received, and none while another snapshot is built. |
pub(crate) struct GroupReplica {
    pub(crate) group: GroupId,
    pub(crate) generation: u64,
    core: quorate_core::Replica<LeaderId>,
    machine: Arc<ReplicaState>,
    /// `None` after a start, until the catalog has caught up.
    plan: Option<Arc<GroupPlan>>,
    /// One for each recent membership. A leader with an older plan must not move the group back.
    followed: Vec<FollowedPlan>,

    /// Entries for the next appends to the log.
    unwritten: VecDeque<Bytes>,
    /// In the order of their requests.
    responses: VecDeque<WaitingResponse>,

    loading: Option<Box<Loading>>,
    /// Start time of the job that runs on the state machine, unless that job is the load.
    busy_since: Option<Time>,
    apply_retry: Option<Box<ApplyRetry>>,

    /// Size of the newest snapshot. 0 if there is none, or only the marker of a state on disk.
    snapshot_file_bytes: u64,
    building: Building,
    receiving: Receiving,
    /// Whether the shared log keeps entries for another member; see [`retention`].
    retains_entries: bool,

    elections: Elections,
    first_campaign: Option<FirstCampaign>,
    leading: Leading,
    following: Following,
    steering: Option<Box<Steering>>,
    pub(crate) writes: WriteRate,

    readers: Vec<WaitingReader>,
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

    /// Runs `step` on this replica. Each input to the core must pass through here, for rules 1, 2 and 5 of [`heartbeats`].
    ///
    /// Before, the core learns of the coalesced heartbeats since the last step. Afterwards, the replica leaves the coalesced sets in which
    /// it must not stay, so that no later coalesced heartbeat counts for it. Otherwise a deposed leader could keep its lease.
    pub(crate) fn step<T>(
        &mut self,
        context: &mut DriverContext,
        step: impl FnOnce(&mut Self, &mut DriverContext) -> T,
    ) -> T {
        self.process_coalesced_heartbeats(context);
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

        if let Err(failure) = self.stage_writes(context) {
            self.fail(failure);
            return None;
        }
        self.send_durable_responses(context);
        self.send_requests(context);
        self.release_campaign(context.now);

        self.confirm_reads(context);
        self.serve_readers();
        self.start_next_job(context);

        let next_wake = if self.leads() { self.machine.next_timer(context.key_retention) } else { None };
        self.set_next_wake(context, next_wake);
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
        let awaits_report = self.leads() && self.has_plan_work() && self.leading.report_at > context.now;
        // Neither has a follower that stands aside.
        let decides_again = self.is_steering() && self.following.coalesced.is_none();
        let timers = [
            deadline,
            decides_again.then(|| context.now + self.core.options().heartbeat_interval),
            awaits_report.then_some(self.leading.report_at),
            self.elections.held_until,
            self.first_campaign.map(|campaign| campaign.at),
            self.apply_retry.as_ref().map(|retry| retry.at),
            self.building.retry_at(context.now),
            self.load_retry_at(context.now),
        ];
        timers.into_iter().flatten().min()
    }

    fn run_timers(&mut self, context: &DriverContext) {
        let now = context.now;
        self.steer(context);
        self.run_first_campaign(context);
        self.try_take_over(context);

        // A coalesced follower needs no election timer. The driver wakes it when its leader stops coalescing, or the stream ends.
        if self.following.coalesced.is_none() && self.deadline().is_some_and(|deadline| deadline <= now) {
            self.core.timeout(now, context.setup.host.random());
            // The commit index normally travels with the next entries. None came before the timer, so send it separately.
            self.core.pass_commit_on();
            self.leading.end_pauses(now);
        }
        if self.leading.peers.is_empty() {
            self.core.pass_commit_on();
        }
    }

    /// Handles the effects of a step.
    fn finish_step(&mut self, context: &mut DriverContext) {
        for entry in self.core.take_internal_entries() {
            match entry {
                InternalEntry::Blank(id) => {
                    self.unwritten.push_back(EntryHeader { id, kind: EntryKind::Blank }.entry(&[]))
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
        self.update_coalescing(context);
    }

    fn handle_event(&mut self, context: &mut DriverContext, event: &Event<LeaderId>) {
        // Thousands of groups elect at once, so only faults are logged by default.
        tracing::debug!(group = self.group, replica_id = %self.replica_id(), ?event);
        match event {
            Event::Campaign { pre: true, .. } => self.note_pre_vote(),
            Event::Campaign { pre: false, .. } => {
                self.count_election(context);
                self.back_off(context);
            }
            Event::Leading(_) => self.end_campaign(),
            Event::SteppedDown(_) => {
                context.counters.step_downs += 1;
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

    fn fail(&mut self, failure: impl Into<StateError>) {
        self.failure.get_or_insert(failure.into());
    }

    /// Ends a replica that has failed or is removed, and tells all that wait for it.
    pub(crate) fn end(mut self: Box<Self>, context: &mut DriverContext) {
        self.end_leadership(context);
        self.leave_coalesced_set(context);
        for waiting in &self.responses {
            context.respond(waiting.requester, ReplicaResponse::Refused);
        }
        if let Some(sender) = self.receiving.sender() {
            context.respond(sender, ReplicaResponse::Refused);
        }
        self.end_campaign();

        self.machine.end();
        context.ended.push((self.key(), self.machine.clone()));
        context.dispose(self.key(), self);
    }

    /// Stages the writes for the log. They are readable at once.
    fn stage_writes(&mut self, context: &mut DriverContext) -> Result<(), StateError> {
        let key = self.key();
        let log = &context.setup.log;
        while let Some(write) = self.core.next_write() {
            let (seq, position) = match write {
                Write::Vote { seq, vote } => (seq, log.save_vote(key, &extend(Vec::new(), &vote))?),
                Write::Append { seq, first, last } => {
                    let entries = self.take_unwritten(first, last.index)?;
                    (seq, log.append(key, first, &entries)?)
                }
                Write::Truncate { seq, after } => (seq, log.truncate(key, next_index(after.as_ref()))?),
                Write::Purge { upto } => {
                    log.purge(key, upto.index, &extend(Vec::new(), &upto))?;
                    self.core.purge_finished(&upto);
                    continue;
                }
                Write::Committed { commit } => {
                    log.save_committed(key, commit.index)?;
                    self.core.commit_saved(commit);
                    continue;
                }
            };
            self.core.written(seq);
            context.unsynced.push_back(UnsyncedWrite { position, key, action: Synced::Write(seq) });
        }

        // The next append would store these entries under the indexes of others.
        if !self.unwritten.is_empty() {
            return Err(StateError::broken("invariant R6 is broken: an entry belongs to no append"));
        }
        self.unwritten.shrink_to(4);
        Ok(())
    }

    /// The entries for one append. With fewer, the replica would acknowledge entries that it has not stored.
    fn take_unwritten(&mut self, first: u64, last: u64) -> Result<Vec<Bytes>, StateError> {
        match usize::try_from(last - first + 1) {
            Ok(count) if count <= self.unwritten.len() => Ok(self.unwritten.drain(..count).collect()),
            _ => Err(StateError::broken(format!("invariant R6 is broken: an append lacks entry {last}"))),
        }
    }

    /// The writes up to `seq` are durable.
    pub(crate) fn flushed(&mut self, now: Time, seq: WriteSeq) {
        self.core.flushed(now, seq);
    }

    /// Takes the result of a job.
    pub(crate) fn finish_job(&mut self, context: &mut DriverContext, done: JobResult) {
        match done {
            JobResult::Loaded(result) => self.loaded(context.now, result),
            JobResult::Applied { last, outcomes, is_complete } => {
                self.applied(context, last, outcomes, is_complete)
            }
            JobResult::ReadFailed { peer, ticket, first, failure } => {
                self.read_failed(context, peer, ticket, first, failure)
            }
            JobResult::Read { peer, append, entries } => self.send_entries(context, peer, &append, entries),
            JobResult::Frozen { frozen, size, permit } => self.build(context, *frozen, size, permit),
            JobResult::Built(built) => self.built(context, built),
            JobResult::Opened { ticket, session, snapshot } => {
                self.begin_snapshot_transfer(context, ticket, session, *snapshot)
            }
            JobResult::Installed(bytes) => self.installed(context, bytes),
            JobResult::Failed(failure) => self.fail(failure),
            JobResult::Checkpoint(_)
            | JobResult::SlotsDestroyed
            | JobResult::DeletionFailed
            | JobResult::Nothing => debug_assert!(false, "the driver takes the results of its own jobs"),
        }
    }
}
