//! The callers that wait for the entries of a leader, and the group's [window](crate::fleet::runtime::window).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::fleet::model::entry::ProposalId;
use crate::fleet::model::wire::CallOutcome;
use crate::fleet::runtime::context::{CallOrigin, DriverContext};
use crate::fleet::runtime::window::new_window;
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
    /// `None` if the command is unlikely to be applied in time.
    pub(super) fn admit(
        &mut self,
        context: &mut DriverContext,
        id: ProposalId,
        bytes: usize,
        within: Duration,
    ) -> Option<Admission> {
        let window = self.window.get_or_insert_with(|| new_window(&context.setup.options));
        if !window.has_room(bytes, within) {
            return None;
        }
        let number = context.window.enter(context.now, bytes, within, self.waiting.is_empty())?;
        Some(Admission { id, _slot: window.add(bytes), number })
    }

    pub(super) fn push(&mut self, index: u64, caller: CallOrigin, admission: Option<Admission>) {
        self.indexes.extend(admission.as_ref().map(|admission| (admission.id, index)));
        self.waiting.push_back(Proposer { index, caller, admission });
    }

    /// The caller of an earlier attempt at this command, if its entry is not applied yet.
    pub(super) fn caller_of(&mut self, id: ProposalId) -> Option<&mut CallOrigin> {
        let position =
            self.waiting.binary_search_by_key(self.indexes.get(&id)?, |proposer| proposer.index).ok()?;
        self.waiting.get_mut(position).map(|proposer| &mut proposer.caller)
    }

    /// Sends the outcomes of applied entries to their callers. The index identifies a caller, because a step down removes all callers.
    pub(super) fn complete(&mut self, context: &mut DriverContext, outcomes: Vec<(u64, CallOutcome)>) {
        for (index, outcome) in outcomes {
            if self.waiting.front().is_some_and(|proposer| proposer.index == index)
                && let Some(Proposer { caller, admission, .. }) = self.waiting.pop_front()
            {
                context.complete_call(caller, outcome);
                if let Some(admission) = admission {
                    self.indexes.remove(&admission.id);
                    context.window.leave(admission.number);
                }
            }
        }
        if self.waiting.is_empty() {
            *self = Self { window: self.window.take().filter(|window| !window.is_idle()), ..Self::default() };
        }
    }

    /// The callers try again at the next leader, which applies their commands once.
    pub(super) fn abandon(&mut self, context: &mut DriverContext) {
        for Proposer { caller, admission, .. } in std::mem::take(self).waiting {
            context.complete_call(caller, CallOutcome::Lost);
            if let Some(admission) = admission {
                context.window.leave(admission.number);
            }
        }
    }
}
