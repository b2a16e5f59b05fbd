//! Serves callers: proposals and ReadIndex requests on the leader, and access to the local state on any replica.
//!
//! A call here is one attempt, and ends with a [`CallOutcome`]. `fleet/client.rs` retries.

use bytes::Bytes;
use quorate_core::Refusal;
use quorate_core::log::next_index;

use super::GroupReplica;
use crate::fleet::context::{CallOrigin, DriverContext, Reader};
use crate::fleet::entry::{EntryHeader, EntryKind, LeaderId};
use crate::fleet::wire::{CallOutcome, LeaderCall};

/// Maximum entries of a group that are not applied, and maximum reads that wait for its quorum.
pub(super) const WAITING_MAX: u64 = 8192;

/// Maximum bytes that wait for the disk before leaders accept no more commands.
const QUEUED_BYTES_MAX: u64 = 64 << 20;

impl GroupReplica {
    pub(crate) fn call(&mut self, context: &mut DriverContext, call: LeaderCall, caller: CallOrigin) {
        match call {
            LeaderCall::Propose { proposal, frees_space } => match self.refusal(context, frees_space) {
                Some(refusal) => context.complete_call(caller, self.unless_retry(refusal, &proposal)),
                None if !self.machine.has_key_bytes_for(&proposal, context.setup.limits.key_bytes) => {
                    context.complete_call(caller, CallOutcome::TooManyKeyBytes)
                }
                None => self.propose(context, EntryKind::Command { frees_space }, &proposal, caller),
            },
            // Only the core can refuse a seal, so that a group can be removed while it is over its quota or the disks are full.
            LeaderCall::Seal => self.propose(context, EntryKind::Seal, &Bytes::new(), caller),
            LeaderCall::ReadIndex { by_lease } => self.read(context, by_lease, caller),
        }
    }

    /// On a leader: proposes to evict all sessions of clients but the newest ones.
    pub(crate) fn evict_sessions(&mut self, context: &DriverContext, keep: usize) {
        if self.refusal(context, true).is_none()
            && let Ok(id) = self.core.propose(context.now, 1)
        {
            tracing::info!(group = self.group, keep, "evicting sessions of clients: see `session_bytes`");
            self.unwritten.push_back(EntryHeader { id, kind: EntryKind::EvictSessions { keep } }.entry(&[]));
        }
    }

    /// Gives the retry of a client its stored response instead of a final refusal. The first copy may be the very command that has
    /// exceeded the quota, and the client would conclude that it had no effect. The response is committed, so it needs no further entry.
    fn unless_retry(&self, refusal: CallOutcome, proposal: &[u8]) -> CallOutcome {
        let awaited = match refusal {
            CallOutcome::OverQuota { .. } => self.core.log().last(),
            // Later entries may wait for space for any time.
            CallOutcome::NoSpace => self.core.committed(),
            _ => return refusal,
        };
        self.machine.stored_outcome(proposal, self.core.applied() < awaited).unwrap_or(refusal)
    }

    /// Why this replica accepts no command now. It may also start a remedy: a leadership transfer, or a snapshot.
    fn refusal(&mut self, context: &DriverContext, frees_space: bool) -> Option<CallOutcome> {
        if let Some(refusal) = self.core.refusal(context.now) {
            return Some(outcome_of(&refusal));
        }
        // Only with `stop_serving_if_diverged`: a verification has outvoted this replica's state, so its responses may be wrong.
        if !context.serves(self.key()) {
            self.transfer_leadership(context);
            return Some(CallOutcome::NotLeader(None));
        }
        if self.transfer_if_apply_stalls(context) {
            return Some(CallOutcome::NotLeader(None));
        }
        let (log, max) = (&context.setup.log, context.setup.limits.group_bytes);
        let (bytes, in_log) = (self.quota_bytes(), log.bytes_of(self.key()));
        // Only a snapshot measures a state in memory. Close to the quota, wait for a sixteenth of it in the log, or each command would
        // cause one.
        let may_exceed = bytes > max || bytes.saturating_add(in_log) > max && in_log > max / 16;
        if may_exceed && self.machine.on_disk().is_none() {
            self.compact();
        }
        let unapplied = self.core.log().next_index().saturating_sub(next_index(self.core.applied()));
        if self.gives_way(context) {
            Some(CallOutcome::NotLeader(None))
        } else if unapplied >= WAITING_MAX || log.queued_bytes() >= QUEUED_BYTES_MAX {
            Some(CallOutcome::Busy)
        } else if frees_space {
            None
        } else if bytes > max {
            Some(CallOutcome::OverQuota { bytes, max })
        } else {
            self.space_refusal(context)
        }
    }

    fn propose(&mut self, context: &mut DriverContext, kind: EntryKind, proposal: &[u8], caller: CallOrigin) {
        match self.core.propose(context.now, 1) {
            Ok(id) => {
                context.counters.proposals += 1;
                self.unwritten.push_back(EntryHeader { id, kind }.entry(proposal));
                self.proposers.push_back((id.index, caller));
            }
            Err(refusal) => context.complete_call(caller, outcome_of(&refusal)),
        }
    }

    /// Sends the outcomes of applied entries to their callers. The index identifies a caller, because a step down removes all callers.
    pub(super) fn complete_proposals(
        &mut self,
        context: &mut DriverContext,
        outcomes: Vec<(u64, CallOutcome)>,
    ) {
        for (index, outcome) in outcomes {
            if self.proposers.front().is_some_and(|(awaited, _)| *awaited == index)
                && let Some((_, caller)) = self.proposers.pop_front()
            {
                context.complete_call(caller, outcome);
            }
        }
        if self.proposers.is_empty() {
            self.proposers.shrink_to(4);
        }
    }

    fn read(&mut self, context: &mut DriverContext, by_lease: bool, caller: CallOrigin) {
        match self.core.read() {
            Err(refusal) => context.complete_call(caller, outcome_of(&refusal)),
            Ok(read) if by_lease && self.core.read_leased(context.now, None) => {
                self.core.pass_commit_on();
                context.complete_call(caller, CallOutcome::Index(read.log_id.index));
            }
            Ok(_) if self.reads.len() as u64 >= WAITING_MAX => {
                context.complete_call(caller, CallOutcome::Busy)
            }
            Ok(read) => {
                // A reader on a follower waits until that knows of the commit.
                self.core.pass_commit_on();
                self.core.heartbeat_now();
                self.reads.push_back((read, caller));
            }
        }
    }

    /// Gives the state to a reader once the entries below `end` are applied. A stale read passes 0, and is not linearizable.
    pub(crate) fn add_reader(&mut self, end: u64, reader: Reader) {
        // Drop the readers that have given up, but only before the vector would grow.
        if self.readers.len() == self.readers.capacity() {
            self.readers.retain(|(_, reader)| !reader.is_closed());
        }
        self.readers.push((end, reader));
    }

    pub(super) fn serve_reads(&mut self, context: &mut DriverContext) {
        while let Some((read, _)) = self.reads.front() {
            let outcome = match self.core.read_confirmed(read) {
                Some(true) => CallOutcome::Index(read.log_id.index),
                Some(false) if self.core.lease_is_valid(context.now) => break,
                _ => CallOutcome::NotLeader(None),
            };
            if let Some((_, caller)) = self.reads.pop_front() {
                context.complete_call(caller, outcome);
            }
        }
        if self.is_loading() {
            return;
        }
        let applied = next_index(self.core.applied());
        for (_, reader) in self.readers.extract_if(.., |(end, _)| *end <= applied) {
            // The reader may have given up.
            let _ = reader.send(Ok(self.machine.clone()));
        }
    }
}

fn outcome_of(refusal: &Refusal<LeaderId>) -> CallOutcome {
    match refusal {
        Refusal::NotLeader(leader) => CallOutcome::NotLeader(leader.map(|replica_id| replica_id.node)),
        Refusal::Transferring(to) => CallOutcome::NotLeader(Some(to.node)),
        Refusal::LeaseExpired => CallOutcome::NotLeader(None),
        Refusal::LogFull => CallOutcome::NoSpace,
    }
}
