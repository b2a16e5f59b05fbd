//! Serves callers: proposals and ReadIndex requests on the leader, and access to the local state on any replica.
//!
//! A call here is one attempt, and ends with a [`CallOutcome`]. `fleet/client/routing.rs` retries. The callers wait in
//! [`proposers`](super::proposers) and [`reads`](super::reads).

use std::time::Duration;

use quorate_core::Refusal;
use quorate_core::log::next_index;

use super::proposers::Admission;
use super::{GroupReplica, OUTVOTED};
use crate::fleet::model::entry::{EntryHeader, EntryKind, LeaderId, ProposalId};
use crate::fleet::model::wire::{CallOutcome, LeaderCall};
use crate::fleet::runtime::context::{CallOrigin, DriverContext, Reader};
use crate::state::records::window::wait_max;

/// Maximum entries of a group that are not applied, and maximum reads that wait for its quorum.
pub(super) const WAITING_MAX: u64 = 8192;

impl GroupReplica {
    pub(crate) fn call(&mut self, context: &mut DriverContext, call: LeaderCall, caller: CallOrigin) {
        match call {
            LeaderCall::Propose { proposal, frees_space } => {
                let within = wait_max(context.main.local.timeouts().request);
                self.propose_command(context, &proposal, frees_space, within, caller)
            }
            LeaderCall::ProposeWithin { proposal, frees_space, within } => {
                self.propose_command(context, &proposal, frees_space, within, caller)
            }
            // Only the core can refuse a seal, so that a group can be removed while it is over its quota or the disks are full.
            LeaderCall::Seal => self.propose(context, EntryKind::Seal, &[], caller, None),
            LeaderCall::ReadIndex { by_lease } => {
                self.reads.read(&mut self.core, &mut context.links, context.now, by_lease, caller)
            }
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
            && let Some(earlier) = id.and_then(|id| self.proposers.caller_of(id))
        {
            let replaced = std::mem::replace(earlier, caller);
            return replaced.complete(&mut context.links, CallOutcome::Lost);
        }
        if let Some(refusal) = refusal.or_else(|| self.space().memory_refusal(context, proposal)) {
            return caller.complete(&mut context.links, self.unless_retry(refusal, proposal));
        }

        let kind = EntryKind::Command { frees_space };
        // Timers pass the windows, because they end leases.
        let Some(id) = id else { return self.propose(context, kind, proposal, caller, None) };
        let options = &context.setup.options;
        match self.proposers.admit(&mut context.window, options, context.now, id, proposal.len(), within) {
            None => caller.complete(&mut context.links, CallOutcome::Busy),
            admission => self.propose(context, kind, proposal, caller, admission),
        }
    }

    /// On a leader: proposes to evict all sessions of clients but the newest ones.
    pub(crate) fn evict_sessions(&mut self, context: &mut DriverContext, keep: usize) {
        if self.refusal(context, true).is_none()
            && let Ok(id) = self.core.propose(context.now, 1)
        {
            tracing::info!(group = self.group, keep, "evicting sessions of clients: see `session_bytes`");
            self.unwritten.push(EntryHeader { id, kind: EntryKind::EvictSessions { keep } }.entry(&[]));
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
    fn refusal(&mut self, context: &mut DriverContext, frees_space: bool) -> Option<CallOutcome> {
        if let Some(refusal) = self.core.refusal(context.now) {
            return Some(outcome_of(&refusal));
        }
        // A verification has outvoted this replica's state, so its responses may be wrong.
        if !context.serves(self.key()) {
            self.step_down(context, OUTVOTED);
            return Some(CallOutcome::NotLeader(None));
        }
        if self.give_way_if_unhealthy(context) {
            return Some(CallOutcome::NotLeader(None));
        }

        let log = &context.setup.log;
        let max = context.setup.limits.group_bytes;
        let bytes = self.snapshots.quota_bytes(&self.machine);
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
            let space = self.space();
            (space.quorum_lacks_space(context) || !space.has_space(context)).then_some(CallOutcome::NoSpace)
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
                self.unwritten.push(EntryHeader { id, kind }.entry(proposal));
                self.proposers.push(id.index, caller, admission);
            }
            Err(refusal) => caller.complete(&mut context.links, outcome_of(&refusal)),
        }
    }

    /// Gives the state to a reader once the entries below `end` are applied. A stale read passes 0, and is not linearizable.
    pub(crate) fn add_reader(&mut self, end: u64, reader: Reader) {
        self.readers.add(end, reader);
    }
}

pub(super) fn outcome_of(refusal: &Refusal<LeaderId>) -> CallOutcome {
    match refusal {
        Refusal::NotLeader(leader) => CallOutcome::NotLeader(leader.map(|replica_id| replica_id.node)),
        Refusal::Transferring(to) => CallOutcome::NotLeader(Some(to.node)),
        Refusal::LeaseExpired => CallOutcome::NotLeader(None),
        Refusal::LogFull => CallOutcome::NoSpace,
    }
}
