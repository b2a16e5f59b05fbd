//! Application-defined queries between members, for `Node::ask_voters` and `Node::answer_with`.
//!
//! A log-only node has no state, but may need something from it, such as the rights of a client. It sends opaque bytes to a voter with
//! a state. The response is a stale read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::rt::nonpoison::Mutex;

use crate::api::member::NodeId;
use crate::cluster::calls;
use crate::cluster::local_member::LocalMember;
use crate::cluster::peers::Peers;
use crate::leadership::Leadership;
use crate::state::checks::divergences::MAIN;
use crate::storage::quarantine::RepairMarker;

/// How the application answers.
type QueryHandler = Arc<dyn Fn(&[u8]) -> Vec<u8> + Send + Sync>;

/// Asks and answers the questions of the application.
pub(crate) struct ApplicationQueries {
    local: Arc<LocalMember>,
    leadership: Arc<Leadership>,
    peers: Arc<Peers>,
    repair: Arc<RepairMarker>,
    answer: Mutex<Option<QueryHandler>>,
}

impl ApplicationQueries {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        leadership: Arc<Leadership>,
        peers: Arc<Peers>,
        repair: Arc<RepairMarker>,
    ) -> Self {
        Self { local, leadership, peers, repair, answer: Mutex::default() }
    }

    pub(crate) fn answer_with(&self, answer: QueryHandler) {
        *self.answer.lock() = Some(answer);
    }

    /// Asks the voters with a state one by one, the leader first, until one answers. Each has `within` for that.
    pub(crate) async fn ask_voters(&self, query: Bytes, within: Duration) -> Option<Bytes> {
        let members = self.local.state().members();
        let leader = self.leadership.confirmed(&self.local.metrics());
        let has_state = |id: &NodeId| *id != self.local.id() && !members.settings.of(*id).log_only;
        let mut voters: Vec<NodeId> = members.membership.voter_ids().filter(has_state).collect();
        voters.sort_by_key(|id| Some(*id) != leader);

        for id in voters {
            let Some(member) = members.membership.get_node(&id) else { continue };
            if let Ok(answer) =
                self.peers.ask::<calls::Application>((id, member), query.clone(), within).await
            {
                return Some(answer);
            }
        }
        None
    }

    /// The application's answer. `None` if it gives none, or the state of this node is incomplete.
    pub(crate) fn answer(&self, query: &[u8]) -> Option<Bytes> {
        // Code of the application never runs under a lock.
        let answer = self.answer.lock().as_ref().map(Arc::clone)?;
        let has_state = !self.local.is_log_only() && !self.repair.is_running();
        if !has_state || !self.local.state().divergences.serves(MAIN) {
            return None;
        }
        Some(answer(query).into())
    }
}
