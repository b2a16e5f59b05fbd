//! The callers that wait for the entries of a leader, and the group's [window](crate::fleet::runtime::window).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_core::{Options, Time};

use crate::fleet::model::entry::ProposalId;
use crate::fleet::model::wire::CallOutcome;
use crate::fleet::runtime::context::CallOrigin;
use crate::fleet::runtime::links::Links;
use crate::fleet::runtime::window::{SharedWindow, new_window};
use crate::state::records::window::{ApplyWindow, WindowSlot};

#[derive(Default)]
pub(super) struct Proposers {
    /// In the order of the log.
    waiting: VecDeque<Proposer>,
    /// The log indexes of their commands.
    indexes: BTreeMap<ProposalId, u64>,
    /// An idle group has none.
    window: Option<Arc<ApplyWindow>>,
}

struct Proposer {
    index: u64,
    caller: CallOrigin,
    admission: Option<Admission>,
}

/// The place of a command in the windows of its group and of its node.
pub(super) struct Admission {
    id: ProposalId,
    _slot: WindowSlot,
    number: u64,
}

impl Proposers {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// R4, for the newest two proposers. A step adds at most one.
    pub(super) fn check(&self, log_end: u64) {
        assert!(self.indexes.len() <= self.waiting.len(), "R4: each indexed command has a proposer");
        let mut end = log_end;
        for proposer in self.waiting.iter().rev().take(2) {
            assert!(proposer.index < end, "R4: proposers wait for entries of the log, in log order");
            end = proposer.index;
        }
    }

    /// `None` if the command is unlikely to be applied in time.
    pub(super) fn admit(
        &mut self,
        shared: &mut SharedWindow,
        options: &Options,
        now: Time,
        id: ProposalId,
        bytes: usize,
        within: Duration,
    ) -> Option<Admission> {
        let window = self.window.get_or_insert_with(|| new_window(options));
        if !window.has_room(bytes, within) {
            return None;
        }
        let number = shared.enter(now, bytes, within, self.waiting.is_empty())?;
        Some(Admission { id, _slot: window.add(bytes), number })
    }

    pub(super) fn push(&mut self, index: u64, caller: CallOrigin, admission: Option<Admission>) {
        if let Some(admission) = &admission {
            self.indexes.insert(admission.id, index);
        }
        self.waiting.push_back(Proposer { index, caller, admission });
    }

    /// The caller of an earlier attempt at this command, if its entry is not applied yet.
    pub(super) fn caller_of(&mut self, id: ProposalId) -> Option<&mut CallOrigin> {
        let index = self.indexes.get(&id)?;
        let position = self.waiting.binary_search_by_key(index, |proposer| proposer.index);
        debug_assert!(position.is_ok(), "R4: each indexed command has a proposer");
        self.waiting.get_mut(position.ok()?).map(|proposer| &mut proposer.caller)
    }

    /// Sends the outcomes of applied entries to their callers. The index identifies a caller, because a step down removes all callers.
    pub(super) fn complete(
        &mut self,
        links: &mut Links,
        shared: &mut SharedWindow,
        outcomes: Vec<(u64, CallOutcome)>,
    ) {
        for (index, outcome) in outcomes {
            if self.waiting.front().is_some_and(|proposer| proposer.index == index)
                && let Some(Proposer { caller, admission, .. }) = self.waiting.pop_front()
            {
                caller.complete(links, outcome);
                if let Some(admission) = admission {
                    self.indexes.remove(&admission.id);
                    shared.leave(admission.number);
                }
            }
        }

        // Thousands of idle groups must not keep the memory of their queues.
        if self.waiting.is_empty() {
            let window = self.window.take().filter(|window| !window.is_idle());
            *self = Self { window, ..Self::default() };
        }
    }

    /// The callers try again at the next leader, which applies their commands once.
    pub(super) fn abandon(&mut self, links: &mut Links, shared: &mut SharedWindow) {
        for Proposer { caller, admission, .. } in std::mem::take(self).waiting {
            caller.complete(links, CallOutcome::Lost);
            if let Some(admission) = admission {
                shared.leave(admission.number);
            }
        }
    }
}
