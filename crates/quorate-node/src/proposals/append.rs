//! The leader's side of proposals: writes commands to the log, and waits until they are applied.
//!
//! A command passes these steps before the library gets it: detection of a retry, admission, the [window](crate::state::window),
//! disk space, and a [timestamp](crate::time) if it needs one. Detecting retries here only saves log entries. The sessions in
//! the replicated state guarantee that a command is applied at most once.

use std::sync::Arc;
use std::time::Duration;

use quorate::async_runtime::WatchReceiver as _;
use quorate::errors::ClientWriteError;
use quorate::vote::leader_id_adv;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tracing::debug_span;

use crate::api::error::{NotAccepted, OutcomeUnknown, ProposeError};
use crate::api::member::{Member, NodeId};
use crate::cluster::peers::{Proposed, Redirect};
use crate::cluster::type_exchange::{admission_deadline, admit};
use crate::leadership::forward_to;
use crate::proposals::{Checked, Proposals};
use crate::state::admission::{ProposalPermit, ProposalResponder, RETRY_AFTER};
use crate::state::command::{ApplyReply, LogCommand};
use crate::state::divergences::MAIN;
use crate::state::raft_types::NodeConfig;
use crate::state::replicated_metadata::SMALL_BYTES_MAX;
use crate::state::window::{ApplyWindow, WindowSlot};

pub(crate) type LeaderId = leader_id_adv::LeaderId<u64, NodeId>;

/// Minimum size of a command that takes a slow link noticeable time, in bytes.
const LARGE_BYTES: usize = 16 * 1024;

/// Maximum size of a command that waits for no window, such as the renewal of an application's lease, in bytes.
const TINY_BYTES_MAX: usize = 256;

/// The result of a command in the log.
pub(crate) type Written = Result<ApplyReply, ClientWriteError<NodeConfig>>;

impl Proposals {
    /// Checks a command of a peer again, because an entry that cannot be read would stop every member.
    pub(crate) fn check_of_peer(&self, command: &LogCommand) -> Result<(), ProposeError> {
        self.check_size(command)?;
        self.check_readers(command.version, [])?;
        if command.metadata().is_some() {
            return Ok(());
        }
        self.local.state().application.check(command).map_err(|cause| NotAccepted::Invalid { cause }.into())
    }

    /// Writes an entry that wakes the state, if this node leads, and waits until it is applied.
    pub(crate) async fn wake(&self, within: Duration) -> Result<(), String> {
        let wake = LogCommand::wake(self.local.state().application.wake_version().unwrap_or_default());
        let applied = self.propose_here(wake, None, within).await.map_err(|redirect| redirect.cause)?;
        applied.map(drop).map_err(|error| error.to_string())
    }

    /// Whether a command is accepted while the disk is full. Timers end leases, and a revoked token must not stay valid.
    pub(crate) fn may_use_reserved_space(&self, command: &LogCommand) -> bool {
        command.is_wake()
            || command.metadata().is_some()
            || self.local.state().application.frees_space(command)
    }

    /// Writes a command to the log of this node, and waits until it is applied. Fails if this node does not lead, or
    /// does not lead as `leader`, if that is given.
    pub(crate) async fn propose_here(
        &self,
        mut command: LogCommand,
        leader: Option<LeaderId>,
        within: Duration,
    ) -> Result<Proposed, Redirect> {
        if self.is_repeated(&command) {
            return Ok(self.result_of_first(&command, within).await);
        }
        let mut permit = match self.admit_here(&command)? {
            Ok(permit) => permit,
            Err(error) => return Ok(Err(error)),
        };
        let started = Instant::now();
        match self.enter_window(command.payload.len(), within).await? {
            Ok(slot) => permit.hold(slot),
            Err(error) => return Ok(Err(error)),
        }
        let (responder, answered) = ProposalResponder::new(permit);
        let frees_space = || self.may_use_reserved_space(&command);
        if let Err(full) = self
            .space
            .admit(|| self.proposed_bytes(), frees_space, within.saturating_sub(started.elapsed()))
            .await
            && self.local.raft().is_leader()
        {
            return Ok(Err(full.into()));
        }
        if command.stamp().is_some() {
            command.set_stamp(Box::pin(self.time.stamp(within.saturating_sub(started.elapsed()))).await?);
            if let Err(error) = self.check_key_bytes(&command) {
                return Ok(Err(error));
            }
        }
        let proposed = match leader {
            None => self.local.raft().client_write_ff(command, Some(responder)).await,
            Some(leader) => self.local.raft().write(command).responder(responder).with_leader(leader).await,
        };
        proposed.map_err(|stopped| self.leadership.redirect(stopped.to_string()))?;
        let written = async { Ok(answered.await?.map(|written| written.data)) };
        self.applied(written, started, within).await
    }

    /// Waits until the window has capacity for commands of this size. Tiny ones do not wait.
    pub(crate) async fn enter_window(
        &self,
        bytes: usize,
        within: Duration,
    ) -> Result<Result<Option<WindowSlot>, ProposeError>, Redirect> {
        if bytes <= TINY_BYTES_MAX {
            return Ok(Ok(None));
        }
        let window = if bytes <= SMALL_BYTES_MAX { &self.small_window } else { &self.window };
        if let Some(slot) = window.try_enter(bytes) {
            return Ok(Ok(Some(slot)));
        }
        Box::pin(self.wait_for_window(window, bytes, within)).await
    }

    async fn wait_for_window(
        &self,
        window: &Arc<ApplyWindow>,
        bytes: usize,
        within: Duration,
    ) -> Result<Result<Option<WindowSlot>, ProposeError>, Redirect> {
        // The entries of a partitioned leader keep their slots until it hears from its successor. So also stop waiting when it is
        // deposed.
        let deposed = self.leadership.until(|leader| !leader.here);
        tokio::select! {
            biased;
            slot = timeout(within, window.enter(bytes)) => {
                Ok(slot.map(Some).map_err(|_| ProposeError::Overloaded { retry_after: RETRY_AFTER }))
            }
            () = deposed => Err(self.leadership.redirect("this node does not lead")),
        }
    }

    /// Whether this leader has written a copy of the command to its log, which is not applied yet, or a large one was
    /// applied.
    ///
    /// Callers that waited for a while propose their command again, often through another node. On a slow link, each copy
    /// in the log would delay all commands behind it, whose callers then do the same.
    pub(crate) fn is_repeated(&self, command: &LogCommand) -> bool {
        let Some(request) = &command.request else { return false };
        self.proposed.contains(&request.id) && self.local.raft().is_leader()
            || self.known_result(command).is_some()
    }

    /// The result of a large or urgent (`LogCommand::is_urgent`) command that was applied before. It is cheaper to write any other one
    /// again.
    pub(crate) fn known_result(&self, command: &LogCommand) -> Option<Proposed> {
        if command.payload.len() < LARGE_BYTES && !command.is_urgent() {
            return None;
        }
        Some(self.local.state().reply_to(command)?.into_result())
    }

    /// Waits for the result of the first copy of a command.
    pub(crate) async fn result_of_first(&self, command: &LogCommand, within: Duration) -> Proposed {
        if let Some(request) = &command.request
            && timeout(within, self.proposed.end_of(&request.id)).await.is_err()
        {
            return Err(OutcomeUnknown::Timeout { waited: within }.into());
        }
        let reply = self.local.state().reply_to(command);
        reply.map_or(Err(OutcomeUnknown::LeaderChanged.into()), |reply| reply.into_result())
    }

    /// Admits a command to the log of this node, within the limits, unless a member is known not to read it.
    pub(crate) fn admit_here(
        &self,
        command: &LogCommand,
    ) -> Result<Result<ProposalPermit, ProposeError>, Redirect> {
        if !self.local.state().divergences.serves(MAIN) {
            return Err(self.leadership.redirect("its state differs from that of the majority"));
        }
        if self.local.state().is_halted() {
            return Err(self.leadership.redirect("its state is damaged, and it applies no commands"));
        }
        if command.version > 0 {
            let server = self.local.raft().server_metrics().borrow_watched().clone();
            // Only the leader knows which command version each member reads.
            if !server.state.is_leader() {
                return Err(self.leadership.redirect("this node does not lead"));
            }
            if let Err(error) = self.check_readers(command.version, server.membership_config.nodes()) {
                return Ok(Err(error));
            }
        }
        if let Some(node) = self.leaving_target(command) {
            let cause =
                format!("node {node} is leaving the cluster, or has left it; place the group on other nodes");
            return Ok(Err(NotAccepted::Invalid { cause }.into()));
        }
        if let Some(cause) = self.objection(command) {
            return Ok(Err(NotAccepted::Invalid { cause }.into()));
        }
        let permit = self.proposed.admit(command);
        Ok(match &command.request {
            Some(request) => {
                let span = debug_span!(parent: None, "replicate", request = %request.id);
                permit.map(|permit| permit.traced(span).for_request(request.id))
            }
            None => permit,
        })
    }

    /// Why a command would replace a group of a fleet without the replica of a member. That member's join may not be applied yet.
    fn objection(&self, command: &LogCommand) -> Option<String> {
        let placements = self.local.placements()?;
        let published = self.local.raft().server_metrics().borrow_watched().membership_config.clone();
        placements.objection(command, &self.local.state().members(), &published)
    }

    /// A node on which a command would place a group of a fleet, although it is being removed.
    ///
    /// The removal has checked that the node holds no replica. A group that is created there before the removal is committed would have
    /// no quorum from its start.
    fn leaving_target(&self, command: &LogCommand) -> Option<NodeId> {
        let targets = self.local.placements()?.targets_of(command);
        // The log may hold a removal that is not applied yet, also one of an earlier leader. Metrics are published with a delay.
        let (applied, published) = (
            self.local.state().members(),
            self.local.raft().server_metrics().borrow_watched().membership_config.clone(),
        );
        let newest =
            if published.log_id() > applied.membership.log_id() { &*published } else { &applied.membership };
        let configs = newest.get_joint_config();
        let leaves = |node: &NodeId| {
            configs
                .first()
                .zip(configs.last())
                .is_some_and(|(old, new)| old.contains(node) && !new.contains(node))
        };
        targets.into_iter().find(|node| {
            newest.get_node(node).is_none() || leaves(node) || self.local.fleet().is_draining(*node)
        })
    }

    /// The bytes of all proposals in the log of this node that are not applied yet.
    pub(crate) fn proposed_bytes(&self) -> u64 {
        self.proposed.usage().1 as u64
    }

    /// Waits until a command that was proposed at `started` is applied.
    pub(crate) async fn applied(
        &self,
        written: impl Future<Output = Result<Written, oneshot::error::RecvError>>,
        started: Instant,
        within: Duration,
    ) -> Result<Proposed, Redirect> {
        let stopped = |cause: String| OutcomeUnknown::Stopped(self.local.cause_of_stop(&cause));
        let unknown = match timeout(within.saturating_sub(started.elapsed()), written).await {
            Ok(Ok(Ok(reply))) => return Ok(reply.into_result()),
            Ok(Ok(Err(ClientWriteError::ForwardToLeader(forward)))) => return Err(forward_to(forward)),
            Ok(Ok(Err(ClientWriteError::LogEntryDiscarded(_)))) => OutcomeUnknown::LeaderChanged,
            Ok(Ok(Err(error))) => stopped(error.to_string()),
            Ok(Err(_)) => stopped("the node is stopping".to_owned()),
            Err(_) => OutcomeUnknown::Timeout { waited: within },
        };
        Ok(Err(unknown.into()))
    }

    pub(crate) fn check_size(&self, command: &LogCommand) -> Result<(), ProposeError> {
        let (size, max) = (command.payload.len(), self.command_bytes_max);
        if size > max { Err(ProposeError::TooLarge { size, max }) } else { Ok(()) }
    }

    /// Rejects the commands with a variant or field that a member may not read. Returns the time that is left.
    ///
    /// The caller's node checks, because a leader with the older program cannot tell an unknown variant from garbage. The leader checks
    /// again, because it may know more members.
    pub(super) async fn check_types(&self, commands: &mut [Checked], within: Duration) -> Duration {
        let Some(types) = self.local.state().own_command_types() else { return within };
        let mut times = None;
        for checked in commands {
            if let Ok(command) = checked
                && self.check_size(command).is_ok()
                && types.needs_admission(command)
            {
                let (_, deadline) =
                    *times.get_or_insert_with(|| (Instant::now(), admission_deadline(&self.local, within)));
                if let Err(error) = Box::pin(admit(&self.local, &self.peers, command, deadline)).await {
                    self.meter.count_failure();
                    *checked = Err(error);
                }
            }
        }
        times.map_or(within, |(started, _)| within.saturating_sub(started.elapsed()))
    }

    /// Rejects a command that this node or one of these members cannot read.
    pub(crate) fn check_readers<'a>(
        &self,
        version: u32,
        members: impl IntoIterator<Item = (&'a NodeId, &'a Member)>,
    ) -> Result<(), ProposeError> {
        let own = self.local.id();
        let others = members.into_iter().filter(|(id, _)| **id != own);
        let readers = others.filter_map(|(id, member)| Some((*id, member.command_version?)));
        match readers
            .chain([(own, self.local.state().application.command_version())])
            .min_by_key(|(_, reads)| *reads)
        {
            Some((member, reads)) if reads < version => Err(ProposeError::TooNew { version, member, reads }),
            _ => Ok(()),
        }
    }
}
