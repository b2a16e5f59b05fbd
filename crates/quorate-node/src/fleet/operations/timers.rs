//! Proposes the *wake* entries of the groups that this node leads, when their timers are due. The rules are those of `proposals/timers.rs`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::fleet::client::prepare::CommandPreparer;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::entry::{GroupProposal, ReplicaId};
use crate::fleet::model::error::GroupError;
use crate::fleet::model::timer::TimerKind;
use crate::fleet::model::wire::{CallOutcome, LeaderCall};
use crate::fleet::runtime::driver::DriverRequest;
use crate::fleet::runtime::timer_queue::TimerQueue;
use crate::proposals::timers::{PAUSE_FAILED, PAUSE_MIN, wait_for};
use crate::state::application::command::LogCommand;

/// Maximum wake entries of a node in flight.
const WAKES_IN_FLIGHT_MAX: usize = 256;

pub(crate) struct TimerTask {
    preparer: Arc<CommandPreparer>,
    requests: mpsc::Sender<DriverRequest>,
    wake_version: u32,
    /// Timeout of each step.
    within: Duration,
    queue: Arc<TimerQueue>,
    /// Fair, so that groups which are always due do not starve the others.
    in_flight: Semaphore,
    has_warned: AtomicBool,
}

impl TimerTask {
    /// Wakes the groups that are due, until the node stops.
    pub(crate) fn spawn(client: &TimedClient) {
        let task = Self {
            preparer: client.preparer.clone(),
            requests: client.requests.clone(),
            wake_version: client.setup.clocks.wake_version,
            within: client.setup.options.election_timeout_max.saturating_mul(2),
            queue: client.setup.timers.clone(),
            in_flight: Semaphore::new(WAKES_IN_FLIGHT_MAX),
            has_warned: AtomicBool::new(false),
        };
        client.inner().local.lifecycle().spawn(task.run());
    }

    async fn run(self) {
        let mut due = Box::pin(self.next_due());
        let mut waking = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = waking.next() => {}
                replicas = &mut due => {
                    waking.extend(replicas.into_iter().map(|replica| self.wake(replica)));
                    due.set(self.next_due());
                }
            }
        }
    }

    /// Waits until timers may be due, and returns the replicas whose timers are.
    async fn next_due(&self) -> Vec<ReplicaId> {
        sleep(PAUSE_MIN).await;
        loop {
            let changed = self.queue.has_new_first.notified();
            let Some(first) = self.queue.first() else {
                changed.await;
                continue;
            };
            let node = &self.preparer.node;
            let Some(wait) = wait_for(first, &node.time) else { break };
            drop(timeout(wait, changed).await);
            // Only the leader corrects the estimate. Without contact, it may be slow, or stand still on a node that has just joined.
            if node.leadership.confirmed(&node.local.metrics()).is_none() {
                break;
            }
        }

        // The clock here may be ahead. No entry is written before a majority agrees.
        let now = self.preparer.stamp(self.within).await;
        if let Err(error) = &now {
            self.pause_after(error).await;
        }
        now.map(|now| self.queue.take_due(now)).unwrap_or_default()
    }

    async fn wake(&self, replica: ReplicaId) {
        let permit = self.in_flight.acquire().await;
        let woken = Box::pin(self.propose(replica)).await;
        drop(permit);
        match woken {
            Ok(true) => self.has_warned.store(false, Ordering::Relaxed),
            // The status of the group says why it commits nothing.
            Ok(false) => sleep(PAUSE_FAILED).await,
            Err(error) => self.pause_after(&error).await,
        }
        self.queue.finish(replica);
    }

    /// Proposes the entry for the timer of a local replica. Returns false if that has not applied it.
    ///
    /// It needs no session, because a second one does no harm. Nor is it admitted as commands are: leases must also end in a group that
    /// is overloaded, or out of space.
    async fn propose(&self, to: ReplicaId) -> Result<bool, GroupError> {
        let mut command = match self.queue.get(to).map(|timer| timer.kind) {
            Some(TimerKind::Wake) => LogCommand::wake(self.wake_version),
            Some(TimerKind::KeyExpiry) => {
                let retention = self.preparer.node.local.state().key_terms().map(|terms| terms.retention);
                LogCommand::expire_keys(retention)
            }
            None => return Ok(true),
        };
        self.preparer.check_readers(&command)?;
        if command.is_wake()
            && let Some(mark) = self.preparer.node.proposals.mark()
        {
            command.mark(mark);
        }
        self.preparer.prepare(&mut command, self.within).await?;
        Ok(propose_unadmitted(&self.requests, to, command, true, self.within).await)
    }

    async fn pause_after(&self, error: &GroupError) {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(%error, "cannot wake the states of groups; trying again");
        }
        sleep(PAUSE_FAILED).await;
    }
}

/// Proposes an entry without a session to a local replica. Returns false if that has not applied it.
pub(super) async fn propose_unadmitted(
    requests: &mpsc::Sender<DriverRequest>,
    to: ReplicaId,
    command: LogCommand,
    frees_space: bool,
    within: Duration,
) -> bool {
    let proposal = GroupProposal { node: 0, start: 0, number: 0, floor: 0, command }.encode();
    let call = LeaderCall::Propose { proposal, frees_space };
    let (caller, outcome) = oneshot::channel();
    // If the driver has ended, the outcome fails.
    drop(requests.send(DriverRequest::Call { to, call, is_relayed: false, caller }).await);
    matches!(timeout(within, outcome).await, Ok(Ok(CallOutcome::Response(_))))
}
