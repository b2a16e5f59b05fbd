//! One replica of a group: the protocol's value, and what waits for it. It has no task and no timer; the driver gives it turns.

mod apply;
mod calls;
mod elections;
mod heartbeats;
mod messages;
mod moves;
mod open;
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
use self::heartbeats::{Follower, Listed};
pub(crate) use self::snapshots::Reception;
use self::snapshots::ReplicaSnapshots;
use super::catalog::GroupPlan;
use super::context::{CallOrigin, DriverContext, JobResult, Reader, Synced};
use super::entry::{EntryHeader, EntryKind, Key, LeaderId, LogId, ReplicaId};
use super::failure::ReplicaFailure;
use super::links::Asker;
use super::replica_state::ReplicaState;
use super::types::GroupId;
use super::wire::{CallOutcome, ReplicaResponse};

/// How long the first founder of a group waits before it campaigns, so that the others have created their replicas.
const FOUNDING_DELAY: Duration = Duration::from_millis(10);

/// How often it tries that before it leaves the election to the timers.
const FOUNDING_ATTEMPTS: u8 = 4;

pub(crate) struct GroupReplica {
    pub(crate) group: GroupId,
    pub(crate) generation: u64,
    core: quorate_core::Replica<LeaderId>,
    machine: Arc<ReplicaState>,
    /// `None` after a start, until the catalog has caught up.
    plan: Option<Arc<GroupPlan>>,
    /// The revisions of the plans that the memberships in the log follow.
    followed: Vec<(Option<LogId>, u64)>,
    /// When a leader may next report to the catalog.
    report_at: Time,
    /// When a leader may next hand over because its disk is full.
    escape_at: Time,

    /// Entries for the next appends to the log.
    unwritten: VecDeque<Bytes>,
    /// Answers that wait for a write, in the order of their requests.
    answers: VecDeque<(WriteSeq, Asker, ReplicaResponse)>,
    /// Since when a job has the state machine.
    busy_since: Option<Time>,
    /// When to repeat a job that a transient error has interrupted, and the last entry that it applies.
    apply_again: Option<Box<(Time, LogId)>>,
    snapshots: ReplicaSnapshots,
    /// On a follower without space: the end of the leader's committed entries when this replica last refused entries.
    refused_at: Option<u64>,
    elections: Elections,

    /// On a leader: the other members.
    peers: Vec<Follower>,
    /// On a follower: the list on which its leader has the group.
    listed: Option<Listed>,
    /// The leadership that this replica takes over once it has the leader's log, and until when.
    taking_over: Option<Box<(Transfer<LeaderId>, Time)>>,
    /// When the first founder campaigns next, and how often it still does.
    founding: Option<(Time, u8)>,
    /// The time under which the driver keeps this replica among its deadlines.
    pub(crate) armed: Option<Time>,

    /// On a leader: who waits for the entry at an index, and who for a quorum.
    proposers: VecDeque<(u64, CallOrigin)>,
    reads: VecDeque<(Read<LeaderId>, CallOrigin)>,
    /// Who waits until the entries below an index are applied.
    readers: Vec<(u64, Reader)>,

    /// Why the driver must stop this replica.
    pub(crate) failure: Option<ReplicaFailure>,
}

impl GroupReplica {
    pub(crate) fn seat(&self) -> ReplicaId {
        *self.core.id()
    }

    pub(crate) fn leads(&self) -> bool {
        self.core.leading().is_some()
    }

    fn key(&self) -> Key {
        self.core.id().since
    }

    /// Does something with this replica. Before, it learns of the beats since its last step. Afterwards, it leaves the lists on which
    /// it must not stay, so that no later beat counts for it.
    pub(crate) fn step<T>(
        &mut self,
        shared: &mut DriverContext,
        step: impl FnOnce(&mut Self, &mut DriverContext) -> T,
    ) -> T {
        self.hear_beats(shared);
        let result = step(self, shared);
        self.settle(shared);
        result
    }

    /// Lets a founder campaign soon.
    pub(crate) fn found(&mut self, now: Time) {
        self.founding = Some((now + FOUNDING_DELAY, FOUNDING_ATTEMPTS));
    }

    /// Does a limited amount of the work that is due. Returns when the replica needs its next turn, if nothing else happens.
    pub(crate) fn turn(&mut self, shared: &mut DriverContext) -> Option<Time> {
        self.run_timers(shared);
        self.follow_plan(shared);
        self.settle(shared);
        if let Err(error) = self.write(shared) {
            self.fail(error);
            return None;
        }
        while self.answers.front().is_some_and(|(after, ..)| *after <= self.core.flushed_seq())
            && let Some((_, asker, answer)) = self.answers.pop_front()
        {
            shared.answer(asker, answer);
        }
        self.send(shared);
        self.release_campaign(shared.now);
        self.serve_reads(shared);
        self.work(shared);
        // A log that was read for a peer can be purged now.
        if self.core.ready().write {
            shared.ready.push(self.key());
        }
        let deadline = if self.is_resting(shared) { None } else { self.deadline() };
        // A leader without peers has no deadline of its own.
        let report =
            (self.leads() && self.has_business() && self.report_at > shared.now).then_some(self.report_at);
        let retries = [self.apply_again.as_ref().map(|again| again.0), self.snapshots.retry_at(shared.now)];
        [deadline, report, self.founding.map(|(at, _)| at)].into_iter().chain(retries).flatten().min()
    }

    fn run_timers(&mut self, shared: &mut DriverContext) {
        let (now, host) = (shared.now, &shared.setup.host);
        if let Some((at, attempts)) = self.founding {
            if self.core.vote().leader_id.term > 0 || attempts == 0 {
                self.founding = None;
            } else if now >= at {
                self.founding = Some((now + self.core.options().heartbeat_interval, attempts - 1));
                self.core.elect(now, host.random(), true);
            }
        }
        if let Some(taking_over) = self.taking_over.take().filter(|taking_over| now < taking_over.1) {
            match self.core.transfer_outcome(&taking_over.0) {
                None => self.taking_over = Some(taking_over),
                Some(Ok(())) => self.core.take_over(now, host.random()),
                Some(Err(_)) => {}
            }
        }
        // A listed follower learns from the driver when the beats end.
        if self.listed.is_none() && self.deadline().is_some_and(|deadline| deadline <= now) {
            self.core.timeout(now, host.random());
            // Until here, the next entries would have told the followers.
            self.core.pass_commit_on();
            self.peers.iter_mut().for_each(|peer| _ = peer.paused_until.take_if(|until| *until <= now));
        }
        if self.peers.is_empty() {
            self.core.pass_commit_on();
        }
    }

    /// Handles the effects of a step.
    fn settle(&mut self, shared: &mut DriverContext) {
        for born in self.core.take_internal_entries() {
            match born {
                InternalEntry::Blank(id) => {
                    self.unwritten.push_back(EntryHeader { id, kind: EntryKind::Blank }.entry(&[]))
                }
                InternalEntry::Membership(id, _) => {
                    self.fail(format!("entry {id} is a membership without a plan"))
                }
            }
        }
        for event in self.core.take_events() {
            self.handle(shared, &event);
        }
        let broken = if cfg!(debug_assertions) { self.core.check().err() } else { self.core.broken() };
        if let Some(broken) = broken {
            self.fail(broken.to_string());
        }
        self.tend_lists(shared);
    }

    fn handle(&mut self, shared: &mut DriverContext, event: &Event<LeaderId>) {
        // Thousands of groups elect at once, so only faults are logged by default.
        tracing::debug!(group = self.group, seat = %self.seat(), ?event);
        match event {
            Event::Campaign { pre: false, .. } => {
                shared.counters.elections += 1;
                self.back_off(shared);
            }
            Event::Leading(_) => {
                self.end_campaign();
                self.set_preference();
            }
            Event::SteppedDown(_) => {
                shared.counters.step_downs += 1;
                self.set_preference();
                self.end_leadership(shared);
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

    fn end_leadership(&mut self, shared: &mut DriverContext) {
        std::mem::take(&mut self.peers).iter_mut().for_each(|peer| peer.unlist(shared, self.key()));
        // The callers try again at the next leader, which applies their commands once.
        std::mem::take(&mut self.proposers)
            .into_iter()
            .for_each(|(_, it)| shared.tell(it, CallOutcome::Lost));
        std::mem::take(&mut self.reads)
            .into_iter()
            .for_each(|(_, it)| shared.tell(it, CallOutcome::NotLeader(None)));
    }

    fn fail(&mut self, failure: impl Into<ReplicaFailure>) {
        self.failure.get_or_insert(failure.into());
    }

    /// Ends a replica that has failed or is removed, and tells all that wait for it.
    pub(crate) fn end(mut self: Box<Self>, shared: &mut DriverContext) {
        self.end_leadership(shared);
        self.leave_list(shared);
        let askers = self.answers.iter().map(|(_, asker, _)| *asker);
        askers.chain(self.snapshots.sender).for_each(|asker| shared.answer(asker, ReplicaResponse::Refused));
        self.end_campaign();
        shared.ended.push((self.key(), self.machine.clone()));
        shared.dispose(self.key(), self);
    }

    /// Stages the writes for the log. They are readable at once.
    fn write(&mut self, shared: &mut DriverContext) -> Result<(), LogError> {
        let (key, log) = (self.key(), &shared.setup.log);
        while let Some(write) = self.core.next_write() {
            let (seq, position) = match write {
                Write::Vote { seq, vote } => {
                    (seq, log.save_vote(key, &super::entry::extend(Vec::new(), &vote))?)
                }
                Write::Append { seq, first, last } => {
                    let count = usize::try_from(last.index - first + 1).unwrap_or(usize::MAX);
                    let entries: Vec<_> = self.unwritten.drain(..count.min(self.unwritten.len())).collect();
                    (seq, log.append(key, first, &entries)?)
                }
                Write::Truncate { seq, after } => (seq, log.truncate(key, next_index(after.as_ref()))?),
                Write::Purge { upto } => {
                    log.purge(key, upto.index, &super::entry::extend(Vec::new(), &upto))?;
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
            shared.unsynced.push_back((position, key, Synced::Write(seq)));
        }
        self.unwritten.shrink_to(4);
        Ok(())
    }

    pub(crate) fn flushed(&mut self, now: Time, seq: WriteSeq) {
        self.core.flushed(now, seq);
    }

    /// Takes the result of a job.
    pub(crate) fn finish(&mut self, shared: &mut DriverContext, done: JobResult) {
        match done {
            JobResult::Applied { last, outcomes, is_complete } => {
                self.applied(shared, last, outcomes, is_complete)
            }
            JobResult::Unread { peer, ticket, first, failure } => {
                self.unread(shared, (peer, ticket), first, failure)
            }
            JobResult::Read { peer, append, entries } => self.send_entries(shared, peer, &append, entries),
            JobResult::Frozen(frozen, place) => self.build(shared, *frozen, place),
            JobResult::Built(built) => self.built(shared, built),
            JobResult::Loaded { peer, sending } => self.send_part(shared, peer, sending),
            JobResult::Installed(bytes) => self.installed(shared, bytes),
            JobResult::Failed(failure) => self.fail(failure),
            JobResult::Undeleted | JobResult::Nothing => {}
        }
    }
}
