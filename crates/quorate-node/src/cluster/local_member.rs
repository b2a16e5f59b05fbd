//! This node as a member of the main group: its identity, its `Raft` handle, its replicated state and its timeouts. The other
//! components of the [main group](crate::main_group) share it.

use std::io;
use std::sync::{Arc, OnceLock};

use quorate::async_runtime::WatchReceiver as _;
use quorate::rt::nonpoison::Mutex;
use quorate::{RaftMetrics, ServerState};
use tokio::time::Instant;

use crate::api::builder::Timeouts;
use crate::api::error::StopReason;
use crate::api::member::{ClusterId, Member, NodeId};
use crate::cluster::down_members::DownMembers;
use crate::cluster::fleet_hooks::{FleetRole, Placements};
use crate::cluster::removal_notice::RemovalNotice;
use crate::lifecycle::Lifecycle;
use crate::state::records::raft_types::NodeConfig;
use crate::state::replicated::ReplicatedState;
use crate::state::replicated::apply::Raft;
use crate::storage::identity::DirectoryIdentity;
use quorate_host::Host;

/// The local member of the main group.
pub(crate) struct LocalMember {
    member: Member,
    identity: Arc<DirectoryIdentity>,
    raft: Raft,
    state: Arc<ReplicatedState>,
    timeouts: Timeouts,
    lifecycle: Lifecycle,
    fleet: FleetRole,
    removal_notice: RemovalNotice,
    /// When the wait for the command types of the other members ends. The first waiter sets it.
    pub(super) type_check_deadline: OnceLock<Instant>,
    /// Why the last command was rejected for its names. A repetition is not logged.
    pub(super) last_refusal: Mutex<Option<String>>,
    pub(super) down: DownMembers,
}

impl LocalMember {
    pub(crate) fn new(
        member: Member,
        identity: Arc<DirectoryIdentity>,
        raft: Raft,
        state: Arc<ReplicatedState>,
        timeouts: Timeouts,
        lifecycle: Lifecycle,
        fleet: FleetRole,
    ) -> Self {
        Self {
            member,
            identity,
            raft,
            state,
            timeouts,
            lifecycle,
            fleet,
            removal_notice: RemovalNotice::default(),
            type_check_deadline: OnceLock::new(),
            last_refusal: Mutex::default(),
            down: DownMembers::default(),
        }
    }

    pub(crate) fn id(&self) -> NodeId {
        *self.raft.node_id()
    }

    /// The uid of this node and the addresses that it advertises.
    pub(crate) fn member(&self) -> &Member {
        &self.member
    }

    pub(crate) fn identity(&self) -> &Arc<DirectoryIdentity> {
        &self.identity
    }

    pub(crate) fn raft(&self) -> &Raft {
        &self.raft
    }

    pub(crate) fn state(&self) -> &Arc<ReplicatedState> {
        &self.state
    }

    pub(crate) fn timeouts(&self) -> &Timeouts {
        &self.timeouts
    }

    pub(crate) fn lifecycle(&self) -> &Lifecycle {
        &self.lifecycle
    }

    pub(crate) fn fleet(&self) -> &FleetRole {
        &self.fleet
    }

    pub(crate) fn removal_notice(&self) -> &RemovalNotice {
        &self.removal_notice
    }

    /// The groups of this node's fleet, if it belongs to one.
    pub(crate) fn placements(&self) -> Option<&dyn Placements> {
        self.fleet.placements()
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.identity.cluster_id()
    }

    /// Whether this node holds no state.
    pub(crate) fn is_log_only(&self) -> bool {
        !self.state.backing.holds_state()
    }

    pub(crate) fn metrics(&self) -> RaftMetrics<NodeConfig> {
        // Clone at once: a borrowed value blocks the task that publishes the metrics.
        self.raft.metrics().borrow_watched().clone()
    }

    /// Changes a file of the data directory, unless another process may have the directory by now.
    pub(crate) async fn change_directory(
        &self,
        change: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let identity = self.identity.clone();
        Host::default().blocking(move || identity.while_locked(change)).await?
    }

    /// Why the node has stopped, or is stopping. If no reason is recorded yet, a fatal error with `cause`.
    pub(crate) fn cause_of_stop(&self, cause: &str) -> StopReason {
        let reason = self.lifecycle.stop_reason().or_else(|| self.state.failure().cloned());
        reason.unwrap_or_else(|| StopReason::Fatal { cause: cause.to_owned() })
    }

    /// Waits until the library has stopped, and returns the reason.
    pub(crate) async fn until_library_stops(&self) -> StopReason {
        // An error also means that the library has stopped.
        drop(self.raft.role_metrics().wait_until(|server| server.state == ServerState::Shutdown).await);
        if let Some(reason) = self.state.failure() {
            return reason.clone();
        }
        // The metrics show the reason a moment after the stop.
        match self.raft.metrics().wait_until(|metrics| metrics.running_state.is_err()).await {
            Ok(RaftMetrics { running_state: Err(fatal), .. }) => {
                StopReason::Fatal { cause: fatal.to_string() }
            }
            _ => StopReason::Shutdown,
        }
    }

    /// Closes the state and the data directory of a node that has stopped. Another process may open them after that.
    pub(crate) async fn close(&self) {
        // Make later starts with this directory fail. A restarted node could otherwise serve requests until a member rejects it again.
        if let Some(
            reason @ (StopReason::Outdated { .. }
            | StopReason::UnknownNode { .. }
            | StopReason::RestoredTwice { .. }),
        ) = self.lifecycle.stop_reason()
        {
            let identity = self.identity.clone();
            let retired = Host::default().blocking(move || identity.retire(&reason.to_string())).await;
            if let Err(error) = retired.and_then(|retired| retired) {
                tracing::warn!(%error, "the data directory could not be marked as retired");
            }
        }
        if let Err(error) = self.state.backing.close(self.lifecycle.is_graceful_stop()).await {
            tracing::warn!(%error, "the state was not closed in order");
        }
        if let Some(types) = self.state.command_types().filter(|types| !types.is_stored()).cloned()
            && self.cluster_id().is_some()
        {
            drop(Host::default().blocking(move || types.store()).await);
        }
        self.identity.release();
    }
}
