//! The reads that wait: ReadIndex requests for the quorum of a leader, and local readers for the state machine of any replica.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_core::log::next_index;
use quorate_core::{Read, Time};

use super::Core;
use super::calls::{WAITING_MAX, outcome_of};
use crate::fleet::model::entry::LeaderId;
use crate::fleet::model::wire::CallOutcome;
use crate::fleet::runtime::context::{CallOrigin, Reader};
use crate::fleet::runtime::links::Links;
use crate::fleet::store::replica_state::ReplicaState;

/// The ReadIndex requests of a leader.
#[derive(Default)]
pub(super) struct UnconfirmedReads {
    /// Oldest first.
    reads: VecDeque<UnconfirmedRead>,
}

/// A ReadIndex request that waits for a quorum.
struct UnconfirmedRead {
    read: Read<LeaderId>,
    caller: CallOrigin,
}

impl UnconfirmedReads {
    pub(super) fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    pub(super) fn read(
        &mut self,
        core: &mut Core,
        links: &mut Links,
        now: Time,
        by_lease: bool,
        caller: CallOrigin,
    ) {
        match core.read() {
            Err(refusal) => caller.complete(links, outcome_of(&refusal)),
            Ok(read) if by_lease && core.read_leased(now, None) => {
                core.pass_commit_on();
                caller.complete(links, CallOutcome::Index(read.log_id.index));
            }
            Ok(_) if self.reads.len() as u64 >= WAITING_MAX => caller.complete(links, CallOutcome::Busy),
            Ok(read) => {
                // A reader on a follower waits until that knows of the commit.
                core.pass_commit_on();
                core.heartbeat_now();
                self.reads.push_back(UnconfirmedRead { read, caller });
            }
        }
    }

    /// Completes the ReadIndex requests that a quorum has confirmed, or will not confirm any more.
    pub(super) fn confirm(&mut self, core: &Core, links: &mut Links, now: Time) {
        while let Some(UnconfirmedRead { read, .. }) = self.reads.front() {
            let outcome = match core.read_confirmed(read) {
                Some(true) => CallOutcome::Index(read.log_id.index),
                Some(false) if core.lease_is_valid(now) => break,
                _ => CallOutcome::NotLeader(None),
            };
            if let Some(UnconfirmedRead { caller, .. }) = self.reads.pop_front() {
                caller.complete(links, outcome);
            }
        }
    }

    /// The callers try again at the next leader.
    pub(super) fn abandon(&mut self, links: &mut Links) {
        for read in std::mem::take(&mut self.reads) {
            read.caller.complete(links, CallOutcome::NotLeader(None));
        }
    }
}

/// The tasks on this node that wait for the state.
#[derive(Default)]
pub(super) struct LocalReaders {
    readers: Vec<WaitingReader>,
}

/// A local reader that waits until the entries below `end` are applied.
struct WaitingReader {
    end: u64,
    reader: Reader,
}

impl LocalReaders {
    pub(super) fn add(&mut self, end: u64, reader: Reader) {
        // Drop the readers that have given up, but only before the vector would grow.
        if self.readers.len() == self.readers.capacity() {
            self.readers.retain(|waiting| !waiting.reader.is_closed());
        }
        self.readers.push(WaitingReader { end, reader });
    }

    /// Gives the state to the local readers whose entries are applied. The state must be loaded.
    pub(super) fn serve(&mut self, core: &Core, machine: &Arc<ReplicaState>) {
        let applied = next_index(core.applied());
        for waiting in self.readers.extract_if(.., |waiting| waiting.end <= applied) {
            // The reader may have given up.
            let _ = waiting.reader.send(Ok(machine.clone()));
        }
    }
}
