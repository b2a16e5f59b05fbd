//! Questions of the application on a log-only node, which members with a state answer.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use crate::inner::Inner;
use crate::state::raft_types::NodeConfig;
use crate::types::member::NodeId;

/// The transport's kind of call for such a question.
pub(crate) const QUESTION_KIND: u32 = 102;

impl Inner {
    /// Asks the voters with a state one by one, the leader first, until one answers. Each has `within` for that.
    pub(crate) async fn ask_voters(&self, question: Bytes, within: Duration) -> Option<Bytes> {
        let (members, leader) = (self.shared.members(), self.confirmed_leader(&self.metrics()));
        let has_state = |id: &NodeId| *id != self.options.id && !members.settings.of(*id).log_only;
        let mut voters: Vec<NodeId> = members.membership.voter_ids().filter(has_state).collect();
        voters.sort_by_key(|id| Some(*id) != leader);
        for id in voters {
            let Some(member) = members.membership.get_node(&id) else { continue };
            let call =
                self.transport.call::<NodeConfig>(&id, member, QUESTION_KIND, question.clone(), within);
            if let Ok(answer) = call.await {
                return Some(answer);
            }
        }
        None
    }

    /// The application's answer. `None` if it gives none, or the state of this node is incomplete.
    pub(crate) fn answer_question(&self, question: &[u8]) -> Option<Bytes> {
        // Code of the application never runs under a lock.
        let answer = self.answers.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(Arc::clone)?;
        (!self.is_log_only() && !self.repair.is_running()).then(|| answer(question).into())
    }
}
