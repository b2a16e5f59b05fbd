//! Serves callers: proposals and ReadIndex requests on the leader, and access to the local state on any replica.
//!
//! A call here is one attempt, and ends with a [`CallOutcome`]. `fleet/client/routing.rs` retries.

use std::time::Duration;

use quorate_core::Refusal;
use quorate_core::log::next_index;

use super::GroupReplica;
use super::leading::UnconfirmedRead;
use super::proposers::Admission;
use crate::fleet::model::entry::{EntryHeader, EntryKind, LeaderId, ProposalId};
use crate::fleet::model::wire::{CallOutcome, LeaderCall};
use crate::fleet::runtime::context::{CallOrigin, DriverContext, Reader};
use crate::state::records::window::wait_max;

/// Maximum entries of a group that are not applied, and maximum reads that wait for its quorum.
pub(super) const WAITING_MAX: u64 = 8192;

/// A local reader that waits until the entries below `end` are applied.
pub(super) struct WaitingReader {
    end: u64,
    reader: Reader,
}

impl GroupReplica {
    pub(crate) fn call(&mut self, context: &mut DriverContext, call: LeaderCall, caller: CallOrigin) {
        match call {
            LeaderCall::Propose { proposal, frees_space } => {
                let within = wait_max(context.inner.local.timeouts().request);
                self.propose_command(context, &proposal, frees_space, within, caller)
            }
            LeaderCall::ProposeWithin { proposal, frees_space, within } => {
                self.propose_command(context, &proposal, frees_space, within, caller)
            }
            // Only the core can refuse a seal, so that a group can be removed while it is over its quota or the disks are full.
            LeaderCall::Seal => self.propose(context, EntryKind::Seal, &[], caller, None),
            LeaderCall::ReadIndex { by_lease } => self.read(context, by_lease, caller),
        }
    }

    fn propose_command(
        &mut self,
        context: &mut DriverContext,
        proposal: &[u8],
        frees_space: bool,
        within: Duration,
        caller: CallOrigin,
    ) {
        let id = ProposalId::of(proposal);
        let refusal = self.refusal(context, frees_space);
        // A caller that has waited for a while tries again. A second entry would add to the load that has delayed the first.
        if !matches!(refusal, Some(CallOutcome::NotLeader(_)))
            && let Some(earlier) = id.and_then(|id| self.leading.proposers.caller_of(id))
        {
            let replaced = std::mem::replace(earlier, caller);
            return context.complete_call(replaced, CallOutcome::Lost);
        }
        if let Some(refusal) = refusal.or_else(|| self.memory_refusal(context, proposal)) {
            return context.complete_call(caller, self.unless_retry(refusal, proposal));
        }

        let kind = EntryKind::Command { frees_space };
        // Timers pass the windows, because they end leases.
        let Some(id) = id else { return self.propose(context, kind, proposal, caller, None) };
        match self.leading.proposers.admit(context, id, proposal.len(), within) {
            None => context.complete_call(caller, CallOutcome::Busy),
            admission => self.propose(context, kind, proposal, caller, admission),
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
        // A verification has outvoted this replica's state, so its responses may be wrong.
        if !context.serves(self.key()) {
            self.step_down(context);
            return Some(CallOutcome::NotLeader(None));
        }
        if self.give_way_if_unhealthy(context) {
            return Some(CallOutcome::NotLeader(None));
        }

        let log = &context.setup.log;
        let max = context.setup.limits.group_bytes;
        let bytes = self.quota_bytes();
        let in_log = log.bytes_of(self.key());
        // Only a snapshot measures a state in memory. Close to the quota, wait for a sixteenth of it in the log, or each command would
        // cause one.
        let may_exceed = bytes > max || bytes.saturating_add(in_log) > max && in_log > max / 16;
        if may_exceed && self.machine.on_disk().is_none() {
            self.compact(&context.setup);
        }

        let unapplied = self.core.log().next_index().saturating_sub(next_index(self.core.applied()));
        if unapplied >= WAITING_MAX || log.queued_bytes() >= context.setup.queued_bytes_max {
            Some(CallOutcome::Busy)
        } else if frees_space {
            None
        } else if bytes > max {
            Some(CallOutcome::OverQuota { bytes, max })
        } else {
            (self.quorum_lacks_space(context) || !self.has_space(context)).then_some(CallOutcome::NoSpace)
        }
    }

    /// Gives an entry its log id. The next turn stages it, and `caller` waits until it is applied.
    fn propose(
        &mut self,
        context: &mut DriverContext,
        kind: EntryKind,
        proposal: &[u8],
        caller: CallOrigin,
        admission: Option<Admission>,
    ) {
        match self.core.propose(context.now, 1) {
            Ok(id) => {
                context.counters.proposals += 1;
                self.writes.count();
                self.unwritten.push_back(EntryHeader { id, kind }.entry(proposal));
                self.leading.proposers.push(id.index, caller, admission);
            }
            Err(refusal) => context.complete_call(caller, outcome_of(&refusal)),
        }
    }

    fn read(&mut self, context: &mut DriverContext, by_lease: bool, caller: CallOrigin) {
        match self.core.read() {
            Err(refusal) => context.complete_call(caller, outcome_of(&refusal)),
            Ok(read) if by_lease && self.core.read_leased(context.now, None) => {
                self.core.pass_commit_on();
                context.complete_call(caller, CallOutcome::Index(read.log_id.index));
            }
            Ok(_) if self.leading.reads.len() as u64 >= WAITING_MAX => {
                context.complete_call(caller, CallOutcome::Busy)
            }
            Ok(read) => {
                // A reader on a follower waits until that knows of the commit.
                self.core.pass_commit_on();
                self.core.heartbeat_now();
                self.leading.reads.push_back(UnconfirmedRead { read, caller });
            }
        }
    }

    /// Gives the state to a reader once the entries below `end` are applied. A stale read passes 0, and is not linearizable.
    pub(crate) fn add_reader(&mut self, end: u64, reader: Reader) {
        // Drop the readers that have given up, but only before the vector would grow.
        if self.readers.len() == self.readers.capacity() {
            self.readers.retain(|waiting| !waiting.reader.is_closed());
        }
        self.readers.push(WaitingReader { end, reader });
    }

    /// On a leader: completes the ReadIndex requests that a quorum has confirmed, or will not confirm any more.
    pub(super) fn confirm_reads(&mut self, context: &mut DriverContext) {
        while let Some(UnconfirmedRead { read, .. }) = self.leading.reads.front() {
            let outcome = match self.core.read_confirmed(read) {
                Some(true) => CallOutcome::Index(read.log_id.index),
                Some(false) if self.core.lease_is_valid(context.now) => break,
                _ => CallOutcome::NotLeader(None),
            };
            if let Some(UnconfirmedRead { caller, .. }) = self.leading.reads.pop_front() {
                context.complete_call(caller, outcome);
            }
        }
    }

    /// Gives the state to the local readers whose entries are applied.
    pub(super) fn serve_readers(&mut self) {
        if self.is_loading() {
            return;
        }
        let applied = next_index(self.core.applied());
        for waiting in self.readers.extract_if(.., |waiting| waiting.end <= applied) {
            // The reader may have given up.
            let _ = waiting.reader.send(Ok(self.machine.clone()));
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
