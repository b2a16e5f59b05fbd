//! The task that supervises a node: it publishes the leader, and stops the node when there is a reason to.

use std::sync::PoisonError;

use quorate::AsyncRuntime as _;
use quorate::async_runtime::WatchReceiver as _;
use quorate::impls::TokioRuntime;
use quorate::type_config::alias::{LeaderIdOf, StoredMembershipOf};
use quorate::{RaftMetrics, ServerState};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::forward::bootstrap::RECONNECT_MAX;
use crate::inner::Inner;
use crate::state::raft_types::NodeConfig;
use crate::types::error::StopReason;
use crate::types::leadership::Leader;

impl Inner {
    /// Waits until the node is told to stop, fails, or has no handle left. Then shuts down the library and all
    /// connections.
    pub(crate) async fn supervise(&self, mut handles: watch::Receiver<()>) {
        let (mut server, mut leader) = (self.raft.server_metrics(), self.raft.watch_leader());
        loop {
            let state = server.borrow_and_update().clone();
            self.contact.know(&state.membership_config);
            self.publish_leader(leader.borrow_and_update().as_ref(), &state.membership_config);
            if state.state == ServerState::Shutdown {
                self.stop(self.cause_of_death().await);
            }
            tokio::select! {
                _ = self.stopping() => break,
                // Nothing is ever sent. The channel closes when the last handle is dropped.
                _ = handles.changed() => self.stop(StopReason::Shutdown),
                // Its last value is the reason for the stop, too.
                Ok(()) = leader.changed() => {}
                () = self.strangers.answered() => {
                    if let Some(reason) = self.left_behind() {
                        self.stop(reason);
                    }
                }
                changed = server.changed() => {
                    if changed.is_err() {
                        self.stop(self.cause_of_death().await);
                    }
                }
            }
        }
        self.take_down().await;
    }

    /// Why the library has stopped. Its metrics show the reason a moment after the stop.
    async fn cause_of_death(&self) -> StopReason {
        if let Some(reason) = self.shared.failure() {
            return reason.clone();
        }
        let mut metrics = self.raft.metrics();
        match metrics.wait_until(|metrics| metrics.running_state.is_err()).await {
            Ok(RaftMetrics { running_state: Err(fatal), .. }) => {
                StopReason::Fatal { cause: fatal.to_string() }
            }
            _ => StopReason::Shutdown,
        }
    }

    fn publish_leader(
        &self,
        leader: Option<&LeaderIdOf<NodeConfig>>,
        members: &StoredMembershipOf<NodeConfig>,
    ) {
        // A log-only member leads only until another one has caught up, and accepts nothing.
        let settings = &self.shared.members().settings;
        let leader = leader.filter(|leader_id| match leader_id.node_id == self.options.id {
            true => !self.is_log_only(),
            false => !settings.of(leader_id.node_id).log_only,
        });
        let leader = leader.map(|leader_id| Leader {
            term: leader_id.term,
            id: leader_id.node_id,
            member: members.get_node(&leader_id.node_id).cloned(),
            here: leader_id.node_id == self.options.id,
        });
        let changed =
            self.leader.send_if_modified(|known| std::mem::replace(known, leader.clone()) != leader);
        if changed {
            *self.leader_since.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
            match leader {
                Some(leader) => {
                    tracing::info!(leader = leader.id, term = leader.term, "a leader is known");
                    self.meters.first_term.get_or_init(|| leader.term);
                }
                None => tracing::info!("no leader is known"),
            }
        }
    }

    /// Prevents later starts with a data directory that is outdated, or not that of the member. A restarted node could
    /// otherwise serve requests until a member rejects it again.
    pub(crate) async fn retire(&self) {
        let Some(reason @ (StopReason::Outdated { .. } | StopReason::UnknownNode { .. })) =
            self.stop_reason()
        else {
            return;
        };
        let identity = self.identity.clone();
        let retired = TokioRuntime::spawn_blocking(move || identity.retire(&reason.to_string())).await;
        if let Err(error) = retired.and_then(|retired| retired) {
            tracing::warn!(%error, "the data directory could not be marked as retired");
        }
    }

    /// Waits until the state on disk does not change any more. Another process may open it after that.
    pub(crate) async fn close_state(&self) {
        let Some(on_disk) = self.shared.on_disk.clone() else { return };
        if let Err(error) = TokioRuntime::spawn_blocking(move || on_disk.close()).await {
            tracing::warn!(%error, "the state was not closed in order");
        }
    }

    async fn take_down(&self) {
        if let Some(reason) = self.stop_reason()
            && reason != StopReason::Shutdown
        {
            tracing::error!(%reason, "stopping the node");
        }
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the Raft library failed while stopping");
        }
        self.leader.send_replace(None);
        self.fitness.probes.stop();
        self.batches.clear();
        self.transport.close();
    }

    /// Why this node must stop, if its cluster has continued as another: nodes of that one answer at the addresses of most
    /// voters.
    ///
    /// A single member may have lost its disk or moved. This node and the members that it is connected with are not gone,
    /// wherever strangers answer. So a node that leads, or has a leader, is never left behind.
    pub(crate) fn left_behind(&self) -> Option<StopReason> {
        // Members that moved need a moment to connect.
        if self.listening_since.elapsed() < self.options.election_max.saturating_add(RECONNECT_MAX) {
            return None;
        }
        let voters = self.shared.members().membership.voter_ids().count();
        let others = if voters == 0 { self.other_members().len() } else { voters };
        let strangers = self.strangers_at_members();
        let (_, cluster) = strangers.first().filter(|_| strangers.len() > others / 2)?.clone();
        // The others may have continued without this node, or this node skips entries that they do not skip.
        let entries = self.identity.skipped_entries();
        Some(match entries.is_empty() {
            true => StopReason::LeftBehind { cluster },
            false => StopReason::SkipsAlone { cluster, entries },
        })
    }
}
