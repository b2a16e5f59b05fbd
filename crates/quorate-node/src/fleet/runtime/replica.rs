//! One replica of a group: a [`quorate_core::Replica`], its state machine, and the requests that wait for them.
//!
//! It has no task and no timer. The driver passes each input through [`GroupReplica::step`], and then calls [`GroupReplica::turn`], which
//! pulls work from the core: writes for the shared log, requests for peers, and jobs for the state machine. Each submodule adds the methods
//! for one subject.

mod apply;
mod calls;
mod elections;
mod heartbeats;
mod load;
mod messages;
mod moves;
mod open;
mod proposers;
mod snapshot_building;
mod snapshot_receiving;
mod snapshot_sending;
mod snapshots;
mod space;
mod status;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_core::log::next_index;
use quorate_core::message::{Transfer, WriteSeq};
use quorate_core::work::{Event, InternalEntry, Write};
use quorate_core::{Read, Time};
use quorate_log::LogError;

pub(crate) use self::elections::CAMPAIGNS_MAX;
use self::elections::Elections;
use self::heartbeats::{Coalesced, Follower};
use self::load::Loading;
use self::proposers::Proposers;
use self::snapshots::ReplicaSnapshots;
use super::context::{CallOrigin, DriverContext, JobResult, Reader, Synced};
use super::links::ResponseTarget;
use crate::fleet::model::catalog::GroupPlan;
use crate::fleet::model::entry::{EntryHeader, EntryKind, Key, LeaderId, LogId, ReplicaId};
use crate::fleet::model::failure::ReplicaFailure;
use crate::fleet::model::timer::GroupTimer;
use crate::fleet::model::types::GroupId;
use crate::fleet::model::wire::{CallOutcome, ReplicaResponse};
use crate::fleet::store::replica_state::ReplicaState;
use crate::leadership::eligibility::stalls::APPLY_SUSPECT_TIMEOUTS;

/// Delay before one initial voter of a new group campaigns, so that the others have created their replicas.
const FIRST_CAMPAIGN_DELAY: Duration = Duration::from_millis(10);

/// Maximum attempts at that campaign. Afterwards, the election timeouts apply.
const FIRST_CAMPAIGN_ATTEMPTS: u8 = 4;

pub(crate) struct GroupReplica {
    pub(crate) group: GroupId,
    pub(crate) generation: u64,
    core: quorate_core::Replica<LeaderId>,
    machine: Arc<ReplicaState>,
    /// `None` after a start, until the catalog has caught up.
    plan: Option<Arc<GroupPlan>>,
    /// The log id of each recent membership, and the revision of its plan. A leader with an older plan must not move the group back.
    followed: Vec<(Option<LogId>, u64)>,
    /// When a leader may next report a completed move or a sealed group to the catalog.
    report_at: Time,
    /// When a leader may next transfer its leadership because its disk is full, or its state stands still.
    next_transfer_at: Time,

    /// Entries for the next appends to the log.
    unwritten: VecDeque<Bytes>,
    /// Responses that wait for a write, in the order of their requests.
    responses: VecDeque<(WriteSeq, ResponseTarget, ReplicaResponse)>,
    loading: Option<Box<Loading>>,
    /// Start time of the job that runs on the state machine.
    busy_since: Option<Time>,
    /// When to repeat a job that a transient error has interrupted, and the last entry that it applies.
    apply_again: Option<Box<(Time, LogId)>>,
    snapshots: ReplicaSnapshots,
    /// On a follower without space: the end of the leader's committed entries when this replica last refused entries.
    /// If uncommitted entries come again and the leader has committed no more, it needs this replica; see [`Self::has_space_for`].
    refused_at: Option<u64>,
    elections: Elections,

    /// On a leader: the other members.
    peers: Vec<Follower>,
    /// On a follower: its membership in the coalesced set of a stream from its leader.
    coalesced: Option<Coalesced>,
    /// The leadership that this replica takes over once it has the leader's log, and until when.
    taking_over: Option<Box<(Transfer<LeaderId>, Time)>>,
    /// In a new group: the time of the next early campaign, and the remaining attempts.
    first_campaign: Option<(Time, u8)>,
    /// The time under which the driver keeps this replica among its deadlines.
    pub(crate) armed: Option<Time>,
    /// On a leader: its entry in the node's timer queue.
    next_wake: Option<GroupTimer>,

    /// On a leader: the callers that wait for the entry at an index, and those that wait for a quorum to confirm a read.
    proposers: Proposers,
    reads: VecDeque<(Read<LeaderId>, CallOrigin)>,
    /// Local readers that wait until the entries below an index are applied.
    readers: Vec<(u64, Reader)>,

    /// Why the driver must stop this replica.
    pub(crate) failure: Option<ReplicaFailure>,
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
        let leader = self.core.leader_id().copied();
        let result = step(self, context);
        self.finish_step(context);
        if let Some((plan, new)) = self.plan.as_ref().zip(self.core.leader_id())
            && Some(*new) != leader
        {
            plan.note_leader(new.node_id.node);
            plan.leader.elected.notify_waiters();
        }
        result
    }

    /// Lets an initial voter campaign soon, so that a new group does not wait an election timeout for its first leader.
    pub(crate) fn schedule_first_campaign(&mut self, now: Time) {
        self.first_campaign = Some((now + FIRST_CAMPAIGN_DELAY, FIRST_CAMPAIGN_ATTEMPTS));
    }

    /// Does a limited amount of the work that is due. Returns when the replica needs its next turn, if nothing else happens.
    ///
    /// It passes inputs to the core, so it must run within [`Self::step`].
    pub(crate) fn turn(&mut self, context: &mut DriverContext) -> Option<Time> {
        self.run_timers(context);
        self.follow_plan(context);
        // The timers and the plan may have changed the role or the members. That cannot wait for the end of the step: `send` needs the
        // current `peers`, and `write` needs each entry of the core in `unwritten`.
        self.finish_step(context);
        if let Err(error) = self.write(context) {
            self.fail(error);
            return None;
        }
        while self.responses.front().is_some_and(|(after, ..)| *after <= self.core.flushed_seq())
            && let Some((_, requester, response)) = self.responses.pop_front()
        {
            context.respond(requester, response);
        }
        self.send(context);
        self.release_campaign(context.now);
        self.serve_reads(context);
        self.work(context);
        self.set_next_wake(context, self.leads().then(|| self.machine.next_wake()).flatten());
        // A log that was read for a peer can be purged now.
        if self.core.ready().write {
            context.ready.push(self.key());
        }
        let deadline = if self.is_quiesced(context) { None } else { self.deadline() };
        // A leader without peers has no deadline of its own.
        let report =
            (self.leads() && self.has_plan_work() && self.report_at > context.now).then_some(self.report_at);
        let retries = [self.apply_again.as_ref().map(|again| again.0), self.snapshots.retry_at(context.now)];
        [deadline, report, self.elections.held_until, self.first_campaign.map(|(at, _)| at)]
            .into_iter()
            .chain(retries)
            .chain([self.load_retry_at(context.now)])
            .flatten()
            .min()
    }

    fn run_timers(&mut self, context: &mut DriverContext) {
        let (now, host) = (context.now, &context.setup.host);
        if self.core.leading().is_some() {
            self.set_preference(context);
        }
        if let Some((at, attempts)) = self.first_campaign {
            if self.core.vote().leader_id.term > 0 || attempts == 0 {
                self.first_campaign = None;
            } else if now >= at {
                self.first_campaign = Some((now + self.core.options().heartbeat_interval, attempts - 1));
                // With pre-vote, so that an attempt before the other replicas exist does not raise the term.
                self.core.elect(now, host.random(), true);
            }
        }
        if let Some(taking_over) = self.taking_over.take().filter(|taking_over| now < taking_over.1) {
            let can_lead = !self.is_loading() && !self.apply_stalls_for(now, APPLY_SUSPECT_TIMEOUTS);
            match self.core.transfer_outcome(&taking_over.0) {
                Some(Ok(())) if can_lead => self.core.take_over(now, host.random()),
                None | Some(Ok(())) => self.taking_over = Some(taking_over),
                Some(Err(_)) => {}
            }
        }
        // A coalesced follower needs no election timer. The driver wakes it when its leader stops coalescing, or the stream ends.
        if self.coalesced.is_none() && self.deadline().is_some_and(|deadline| deadline <= now) {
            self.core.timeout(now, host.random());
            // The commit index normally travels with the next entries. None came before the timer, so send it separately.
            self.core.pass_commit_on();
            self.peers.iter_mut().for_each(|peer| _ = peer.paused_until.take_if(|until| *until <= now));
        }
        if self.peers.is_empty() {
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
                    self.fail(format!("entry {id} is a membership without a plan"))
                }
            }
        }
        for event in self.core.take_events() {
            self.handle(context, &event);
        }
        let broken = if cfg!(debug_assertions) { self.core.check().err() } else { self.core.broken() };
        if let Some(broken) = broken {
            self.fail(broken.to_string());
        }
        self.update_coalescing(context);
    }

    fn handle(&mut self, context: &mut DriverContext, event: &Event<LeaderId>) {
        // Thousands of groups elect at once, so only faults are logged by default.
        tracing::debug!(group = self.group, replica_id = %self.replica_id(), ?event);
        match event {
            Event::Campaign { pre: false, .. } => {
                context.counters.elections += 1;
                self.back_off(context);
            }
            Event::Leading(_) => self.end_campaign(),
            Event::SteppedDown(_) => {
                context.counters.step_downs += 1;
                self.set_preference(context);
                self.end_leadership(context);
            }
            Event::Reverted { peer, .. } => {
                tracing::error!(group = self.group, %peer, "a peer lost acknowledged entries; resending them");
            }
            Event::Contradiction(index) => {
                self.fail(format!(
                    "the leader has another entry at index {index} than the one committed here"
                ));
            }
            _ => {}
        }
    }

    fn end_leadership(&mut self, context: &mut DriverContext) {
        self.set_next_wake(context, None);
        std::mem::take(&mut self.peers).iter_mut().for_each(|peer| peer.stop_coalescing(context, self.key()));
        self.proposers.abandon(context);
        std::mem::take(&mut self.reads)
            .into_iter()
            .for_each(|(_, it)| context.complete_call(it, CallOutcome::NotLeader(None)));
    }

    fn fail(&mut self, failure: impl Into<ReplicaFailure>) {
        self.failure.get_or_insert(failure.into());
    }

    /// Ends a replica that has failed or is removed, and tells all that wait for it.
    pub(crate) fn end(mut self: Box<Self>, context: &mut DriverContext) {
        self.end_leadership(context);
        self.leave_coalesced_set(context);
        let requesters = self.responses.iter().map(|(_, requester, _)| *requester);
        requesters
            .chain(self.snapshots.sender)
            .for_each(|requester| context.respond(requester, ReplicaResponse::Refused));
        self.end_campaign();
        self.machine.end();
        context.ended.push((self.key(), self.machine.clone()));
        context.dispose(self.key(), self);
    }

    /// Stages the writes for the log. They are readable at once.
    fn write(&mut self, context: &mut DriverContext) -> Result<(), LogError> {
        let (key, log) = (self.key(), &context.setup.log);
        while let Some(write) = self.core.next_write() {
            let (seq, position) = match write {
                Write::Vote { seq, vote } => {
                    (seq, log.save_vote(key, &crate::fleet::model::entry::extend(Vec::new(), &vote))?)
                }
                Write::Append { seq, first, last } => {
                    let count = usize::try_from(last.index - first + 1).unwrap_or(usize::MAX);
                    let entries: Vec<_> = self.unwritten.drain(..count.min(self.unwritten.len())).collect();
                    (seq, log.append(key, first, &entries)?)
                }
                Write::Truncate { seq, after } => (seq, log.truncate(key, next_index(after.as_ref()))?),
                Write::Purge { upto } => {
                    log.purge(key, upto.index, &crate::fleet::model::entry::extend(Vec::new(), &upto))?;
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
            context.unsynced.push_back((position, key, Synced::Write(seq)));
        }
        self.unwritten.shrink_to(4);
        Ok(())
    }

    pub(crate) fn flushed(&mut self, now: Time, seq: WriteSeq) {
        self.core.flushed(now, seq);
    }

    /// Takes the result of a job.
    pub(crate) fn finish(&mut self, context: &mut DriverContext, done: JobResult) {
        match done {
            JobResult::Loaded(result) => self.loaded(context.now, result),
            JobResult::Applied { last, outcomes, is_complete } => {
                self.applied(context, last, outcomes, is_complete)
            }
            JobResult::ReadFailed { peer, ticket, first, failure } => {
                self.read_failed(context, (peer, ticket), first, failure)
            }
            JobResult::Read { peer, append, entries } => self.send_entries(context, peer, &append, entries),
            JobResult::Frozen(frozen, size, permit) => self.build(context, *frozen, size, permit),
            JobResult::Built(built) => self.built(context, built),
            JobResult::Opened { ticket, session, snapshot } => {
                self.begin_snapshot_transfer(context, ticket, session, *snapshot)
            }
            JobResult::Installed(bytes) => self.installed(context, bytes),
            JobResult::Failed(failure) => self.fail(failure),
            JobResult::Checkpoint(_)
            | JobResult::SlotsDestroyed
            | JobResult::DeletionFailed
            | JobResult::Nothing => {}
        }
    }
}
