//! Replaces a [damaged](crate::state::damage) state on disk by that of another member, while the node runs.
//!
//! The node keeps its log and goes on voting. So the cluster loses nothing if several members are damaged at once, or if the
//! transfer never ends. Any member with an intact state can send it, as a leader sends a snapshot.
//!
//! Readers must never see a state go back. So the node applies nothing during the transfer, and the sender first applies as
//! much as the node has. Afterwards, the node applies the rest from its own log.

use std::future::pending;
use std::time::Duration;

use quorate::network::RPCOption;
use quorate::{RaftNetworkFactory as _, RaftNetworkV2 as _};
use tokio::time::{sleep, timeout};

use crate::inner::Inner;
use crate::peers::messages::{Call, Request, Response, UNEXPECTED_RESPONSE};
use crate::state::apply::LogReader;
use crate::state::command::{decode, encode};
use crate::state::on_disk::Prepared;
use crate::state::raft_types::{NodeConfig, SnapshotOf, Vote};
use crate::state::snapshots::SnapshotFile;
use crate::types::error::ReadError;
use crate::types::member::{Member, NodeId};

/// Interval between checks for damage, and for a member that can help.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after a transfer that failed. It doubles with each one, because the sender reads its whole state each time.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Maximum pause after such a transfer.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Maximum duration of a transfer. One that makes no progress ends much earlier.
const TRANSFER_MAX: Duration = Duration::from_secs(24 * 60 * 60);

impl Inner {
    /// Replaces the state whenever it is damaged. Never returns, unless the node has to stop.
    pub(crate) async fn keep_state_intact(&self, log: LogReader) {
        loop {
            let cause = self.until_damaged(true).await;
            tracing::error!(cause, "the state is damaged; fetching it from another member, if one has it");
            let mut pause = PAUSE_MIN;
            while self.shared.damage().is_some() {
                let helpers = self.helpers().await;
                for (id, member) in &helpers {
                    if let Err(cause) = self.replace_state(*id, member, log.clone()).await {
                        return self.stop(self.cause_of_stop(&cause));
                    }
                }
                if helpers.is_empty() {
                    sleep(CHECK_INTERVAL).await;
                } else if timeout(pause, self.until_damaged(false)).await.is_err() {
                    pause = pause.saturating_mul(2).min(PAUSE_MAX);
                }
            }
            tracing::warn!("the damaged state is replaced");
        }
    }

    /// Waits until the state is damaged, or until it is not. Returns the cause.
    async fn until_damaged(&self, is_damaged: bool) -> Option<String> {
        loop {
            let damage = self.shared.damage();
            if damage.is_some() == is_damaged {
                return damage.and_then(|damage| damage.cause().map(str::to_owned));
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// The members that can send their state now, the leader last.
    async fn helpers(&self) -> Vec<(NodeId, Member)> {
        // A leader that can still apply commands must not make the whole cluster wait for a transfer.
        if self.raft.is_leader() && !self.shared.is_halted() {
            return Vec::new();
        }
        // A node that lags may be receiving a snapshot from the leader, which replaces the state too.
        let within = self.options.election_max;
        let Ok(committed) = self.read_index(within).await else { return Vec::new() };
        if timeout(within, self.until_passed(committed.index)).await.is_err() {
            return Vec::new();
        }
        let metrics = self.metrics();
        let mut helpers = Vec::new();
        for (id, member) in metrics.membership_config.nodes().filter(|(id, _)| **id != self.options.id) {
            if self.ask_for_state(*id, member, Request::HoldsState, within).await.is_ok() {
                helpers.push((*id, member.clone()));
            }
        }
        helpers.sort_by_key(|(id, _)| Some(*id) == metrics.current_leader);
        helpers
    }

    /// Waits until the library has passed the entry at this index to the state machine, which need not have applied it.
    async fn until_passed(&self, index: u64) {
        let wait = self.raft.wait(Some(TRANSFER_MAX));
        // After an error, the state machine rejects a state that is ahead.
        drop(wait.applied_index_at_least(Some(index), "the entry is committed here").await);
    }

    /// Tries to replace the state by that of a member, unless it is intact by now.
    ///
    /// # Errors
    ///
    /// Why the node cannot go on.
    async fn replace_state(&self, id: NodeId, member: &Member, log: LogReader) -> Result<(), String> {
        let paused = self.raft.with_state_machine(|machine| Box::pin(async { machine.pause() })).await;
        let Some(applied) = paused.map_err(|error| error.to_string())? else { return Ok(()) };
        let fetched = tokio::select! {
            fetched = self.fetch_state(id, member, applied) => fetched,
            _ = self.until_damaged(false) => Err("the leader has sent a snapshot".to_owned()),
        };
        let state =
            fetched.inspect_err(|cause| tracing::warn!(from = id, cause, "cannot fetch the state")).ok();
        let resumed = self.raft.with_state_machine(|machine| Box::pin(machine.resume(state, log))).await;
        resumed.map_err(|error| error.to_string())?.map_err(|error| format!("cannot apply the log: {error}"))
    }

    /// Receives the state of a member that has applied this index, and waits until the log of this node reaches it.
    async fn fetch_state(
        &self,
        id: NodeId,
        member: &Member,
        applied: u64,
    ) -> Result<Box<Prepared<NodeConfig>>, String> {
        let mut received = self.repair.expect_state();
        let request = Request::SendState { to: self.options.id, applied };
        self.ask_for_state(id, member, request, TRANSFER_MAX).await?;
        let Ok(SnapshotFile::Prepared(state)) = received.try_recv() else {
            return Err(UNEXPECTED_RESPONSE.to_owned());
        };
        self.until_passed(state.position().applied.map_or(0, |last| last.index)).await;
        Ok(state)
    }

    async fn ask_for_state(
        &self,
        id: NodeId,
        member: &Member,
        request: Request,
        within: Duration,
    ) -> Result<(), String> {
        let answer = self.call(id, member, encode(&Call { within, request })?, within).await;
        match decode(&answer.map_err(|failure| failure.cause)?)? {
            Response::Changed(Ok(())) => Ok(()),
            Response::Elsewhere { cause, .. } => Err(cause),
            _ => Err(UNEXPECTED_RESPONSE.to_owned()),
        }
    }

    /// Checks that this node has a state that it can send.
    pub(crate) fn holds_state(&self) -> Result<(), String> {
        match self.is_log_only() || self.shared.damage().is_some() {
            true => Err("it has no intact state".to_owned()),
            false => Ok(()),
        }
    }

    /// Sends the state to a member whose own is damaged, after this index is applied here.
    pub(crate) async fn send_state(&self, to: NodeId, applied: u64) -> Result<(), String> {
        self.holds_state()?;
        let member = self.metrics().membership_config.get_node(&to).cloned();
        let member = member.ok_or_else(|| format!("it does not know node {to}"))?;
        let within = self.options.election_max;
        let caught_up = timeout(within, self.shared.wait_applied_index(applied)).await;
        caught_up.map_err(|_| format!("it has not applied entry {applied}"))?;
        let snapshot = self.snapshot_from(applied).await?;
        tracing::info!(to, "sending the state to a member whose own is damaged");
        let mut network = self.transport.network::<NodeConfig, _>(self.options.id, self.snapshots.clone());
        let mut network = network.new_client(to, &member).await;
        // No leader has this vote, so the receiver does not pass the snapshot to its library.
        let sent = network.full_snapshot(Vote::new(0, 0), snapshot, pending(), RPCOption::new(within)).await;
        sent.map(drop).map_err(|error| error.to_string())
    }

    /// A snapshot that covers this index, which is applied here.
    async fn snapshot_from(&self, index: u64) -> Result<SnapshotOf<SnapshotFile>, String> {
        if self.shared.on_disk.is_some() {
            let view = self.raft.with_state_machine(|machine| Box::pin(async { machine.view_to_send() }));
            return view.await.map_err(|error| error.to_string());
        }
        loop {
            let newest = self.raft.get_snapshot().await.map_err(|error| error.to_string())?;
            let covers =
                |newest: &SnapshotOf<_>| newest.meta.last_log_id.is_some_and(|last| last.index >= index);
            if let Some(newest) = newest.filter(covers) {
                return Ok(newest);
            }
            match self.snapshot(self.options.request_timeout).await {
                // A large state takes longer.
                Err(ReadError::SnapshotUnfinished { .. }) if self.snapshots.is_building() => {}
                taken => drop(taken.map_err(|error| error.to_string())?),
            }
        }
    }
}
