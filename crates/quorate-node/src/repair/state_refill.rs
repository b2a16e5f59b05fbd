//! Replaces a [damaged](crate::state::checks::damage) state on disk by that of another member, while the node runs. An operator can
//! ask for the same if any state [differs](crate::verify) from the others.
//!
//! The node keeps its log and goes on voting, because elections depend only on the log. If it abstained as in the repair of a log, one
//! bad page on two of three voters would prevent every election, although no entry is lost. It also keeps the damaged state until the
//! new one is complete, since the transfer may fail. Any member with an intact state can send it, as a leader sends a snapshot.
//!
//! Readers must never see a state go back. If this node had applied index 100, and installed a follower's state at index 90, a read
//! that has waited for index 100 could miss ten writes. So the node applies nothing during the transfer, and the sender first applies
//! at least as much as the node has. Afterwards, the node applies the rest from its own log.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use quorate::network::RPCOption;
use quorate::rt::nonpoison::Mutex;
use quorate::{RaftNetworkFactory as _, RaftNetworkV2 as _};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::api::builder::REQUEST_MAX;
use crate::api::error::{ReadError, StartError};
use crate::api::member::{Member, NodeId};
use crate::backups::BackupTaker;
use crate::cluster::local_member::LocalMember;
use crate::cluster::messages::UNEXPECTED_RESPONSE;
use crate::cluster::peers::Peers;
use crate::reads::Reads;
use crate::state::checks::audit::Audited;
use crate::state::checks::divergences::MAIN;
use crate::state::records::raft_types::{NodeConfig, SnapshotOf, Vote};
use crate::state::replicated::apply::LogReader;
use crate::state::replicated::snapshots::{NodeSnapshots, SnapshotFile};
use crate::util::backoff::Backoff;
use quorate_host::Host;

/// Interval between checks for damage, and for a member that can help.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after a transfer that failed. It doubles with each one, because the sender reads its whole state each time.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Fetches a state for this node, and sends its state to others.
pub(crate) struct StateRepair {
    local: Arc<LocalMember>,
    peers: Arc<Peers>,
    reads: Arc<Reads>,
    backups: Arc<BackupTaker>,
    snapshots: Arc<NodeSnapshots>,
    log: LogReader,
    /// Takes the state that this node has asked for.
    expected: Mutex<Option<oneshot::Sender<SnapshotOf<SnapshotFile>>>>,
    /// Held while the state is paused.
    replacing: tokio::sync::Mutex<()>,
}

impl StateRepair {
    pub(crate) fn new(
        local: Arc<LocalMember>,
        peers: Arc<Peers>,
        reads: Arc<Reads>,
        backups: Arc<BackupTaker>,
        snapshots: Arc<NodeSnapshots>,
        log: LogReader,
    ) -> Self {
        Self {
            local,
            peers,
            reads,
            backups,
            snapshots,
            log,
            expected: Mutex::default(),
            replacing: Default::default(),
        }
    }

    /// Replaces the state whenever it is damaged. Never returns, unless the node has to stop.
    pub(crate) async fn keep_state_intact(&self) {
        loop {
            let cause = self.until_damaged().await;
            tracing::error!(cause, "the state is damaged; fetching it from another member, if one has it");
            let mut backoff = BACKOFF;
            while self.local.state().damage().is_some() {
                let donors = self.donors().await;
                for (id, member) in &donors {
                    if let Err(cause) = self.replace_state(*id, member).await {
                        return self.local.lifecycle().stop(self.local.cause_of_stop(&cause));
                    }
                }
                if donors.is_empty() {
                    sleep(Host::default().paced(CHECK_INTERVAL)).await;
                } else {
                    let _ = timeout(backoff.advance(), self.until_intact()).await;
                }
            }
            tracing::warn!("the damaged state is replaced");
        }
    }

    /// Waits until the state is damaged, and returns the cause. Polls, because a storage engine reports damage only when it is asked.
    async fn until_damaged(&self) -> Option<String> {
        loop {
            if let Some(damage) = self.local.state().damage() {
                return damage.cause().map(str::to_owned);
            }
            sleep(Host::default().paced(CHECK_INTERVAL)).await;
        }
    }

    async fn until_intact(&self) {
        self.local.state().wait_until(|state| state.damage().is_none()).await;
    }

    /// The members that can send their state now, the leader last.
    async fn donors(&self) -> Vec<(NodeId, Member)> {
        // A leader that can still apply commands must not make the whole cluster wait for a transfer.
        if self.local.raft().is_leader() && !self.local.state().is_halted() {
            return Vec::new();
        }
        // A node that lags may be receiving a snapshot from the leader, which replaces the state too.
        let within = self.local.timeouts().election_max;
        let Ok(committed) = self.reads.index(within).await else { return Vec::new() };
        if timeout(within, self.until_passed(committed.index)).await.is_err() {
            return Vec::new();
        }
        let metrics = self.local.metrics();
        let mut donors = Vec::new();
        for (id, member) in metrics.membership_config.nodes().filter(|(id, _)| **id != self.local.id()) {
            if self.peers.holds_state((*id, member), within).await {
                donors.push((*id, member.clone()));
            }
        }
        donors.sort_by_key(|(id, _)| Some(*id) == metrics.current_leader);
        donors
    }

    /// Waits until the library has passed the entry at this index to the state machine, which need not have applied it.
    async fn until_passed(&self, index: u64) {
        let wait = self.local.raft().wait(Some(REQUEST_MAX));
        // After an error, the state machine rejects a state that is ahead.
        drop(wait.applied_index_at_least(Some(index), "the entry is committed here").await);
    }

    /// Tries to replace the state by that of a member, unless it is intact by now.
    ///
    /// # Errors
    ///
    /// Why the node cannot go on.
    async fn replace_state(&self, id: NodeId, member: &Member) -> Result<(), String> {
        let _replacing = self.replacing.lock().await;
        if self.local.state().damage().is_none() {
            return Ok(());
        }
        let applied = self.pause().await?;
        let fetched = tokio::select! {
            biased;
            () = self.until_intact() => Err("the leader has sent a snapshot".to_owned()),
            fetched = self.fetch_state(id, member, applied) => fetched,
        };
        let state =
            fetched.inspect_err(|cause| tracing::warn!(from = id, cause, "cannot fetch the state")).ok();
        self.resume(state).await
    }

    /// Replaces an intact state by that of one of these members. Tries them in the order of their ids.
    pub(crate) async fn refill(&self, donors: &[NodeId]) -> Result<(), String> {
        let (_replacing, members) = (self.replacing.lock().await, self.local.state().members());
        let loads = || self.local.state().audit().record().loads;
        let (before, mut cause) =
            (loads(), "the state that was fetched cannot be used; see the node's log".to_owned());
        for (id, member) in members.membership.nodes().filter(|(id, _)| donors.contains(id)) {
            let applied = self.pause().await?;
            let fetched = self.fetch_state(*id, member, applied).await;
            let state =
                fetched.map_err(|error| cause = format!("node {id} cannot send its state: {error}")).ok();
            self.resume(state)
                .await
                .inspect_err(|cause| self.local.lifecycle().stop(self.local.cause_of_stop(cause)))?;
            if loads() > before {
                return Ok(());
            }
        }
        Err(cause)
    }

    /// Ends the pause with which the node has started, once `work` has succeeded. No refill begins during it, because a refill that fails
    /// would end the pause too.
    pub(crate) async fn resume_after(
        &self,
        work: impl Future<Output = Result<(), StartError>>,
    ) -> Result<(), StartError> {
        let _replacing = self.replacing.lock().await;
        work.await?;
        Ok(self.resume(None).await.map_err(|cause| self.local.cause_of_stop(&cause))?)
    }

    /// Defers all entries from now on. Returns the last index that was applied.
    async fn pause(&self) -> Result<u64, String> {
        let paused = self.local.raft().with_state_machine(|machine| Box::pin(async { machine.pause() }));
        paused.await.map_err(|error| error.to_string())
    }

    /// Ends the pause, with the state that was fetched, if any. After an error, the node cannot go on.
    async fn resume(&self, state: Option<SnapshotOf<SnapshotFile>>) -> Result<(), String> {
        let log = self.log.clone();
        let resumed =
            self.local.raft().with_state_machine(|machine| Box::pin(machine.resume(state, log))).await;
        resumed.map_err(|error| error.to_string())?.map_err(|error| format!("cannot apply the log: {error}"))
    }

    /// Receives the state of a member that has applied this index, and waits until the log of this node reaches it.
    async fn fetch_state(
        &self,
        id: NodeId,
        member: &Member,
        applied: u64,
    ) -> Result<SnapshotOf<SnapshotFile>, String> {
        let state = self.receive_from(id, member, applied).await?;
        self.until_passed(state.meta.last_log_id.map_or(0, |last| last.index)).await;
        Ok(state)
    }

    /// Receives a snapshot of a member that covers this index, for a node that lacks entries which that member has purged.
    pub(crate) async fn request_snapshot(
        &self,
        id: NodeId,
        member: &Member,
        index: u64,
    ) -> Result<SnapshotOf<SnapshotFile>, String> {
        // Only one state can be expected at a time.
        let _replacing = self.replacing.lock().await;
        self.receive_from(id, member, index).await
    }

    async fn receive_from(
        &self,
        id: NodeId,
        member: &Member,
        applied: u64,
    ) -> Result<SnapshotOf<SnapshotFile>, String> {
        let (expected, mut received) = oneshot::channel();
        *self.expected.lock() = Some(expected);
        // A transfer that makes no progress ends much earlier.
        let sent = self.peers.send_state((id, member), self.local.id(), applied, REQUEST_MAX).await;
        sent.map_err(|failure| failure.to_string())?;
        received.try_recv().map_err(|_| UNEXPECTED_RESPONSE.to_owned())
    }

    /// Passes on a state that a member has sent on request. Removes it if it is not expected any more.
    pub(crate) fn receive_state(&self, state: SnapshotOf<SnapshotFile>) {
        let expected = self.expected.lock().take();
        if let Some(expected) = expected {
            drop(expected.send(state));
        }
    }

    /// Checks that this node has a state that it can send.
    pub(crate) fn holds_state(&self) -> Result<(), String> {
        if !self.local.state().divergences.serves(MAIN) {
            return Err("its state differs from that of the majority".to_owned());
        }
        match self.local.is_log_only() || self.local.state().damage().is_some() {
            true => Err("it has no intact state".to_owned()),
            false => Ok(()),
        }
    }

    /// Sends the state to a member whose own is damaged, after this index is applied here.
    pub(crate) async fn send_state(&self, to: NodeId, applied: u64) -> Result<(), String> {
        self.holds_state()?;
        let member = self.local.metrics().membership_config.get_node(&to).cloned();
        let member = member.ok_or_else(|| format!("it does not know node {to}"))?;
        let within = self.local.timeouts().election_max;
        let caught_up = timeout(within, self.local.state().wait_applied_index(applied)).await;
        caught_up.map_err(|_| format!("it has not applied entry {applied}"))?;
        let snapshot = self.snapshot_from(applied).await?;
        tracing::info!(to, "sending the state to a member that replaces its own");
        let mut network =
            self.peers.transport().network::<NodeConfig, _>(self.local.id(), self.snapshots.clone());
        let mut network = network.new_client(to, &member).await;
        // No leader has this vote, so the receiver does not pass the snapshot to its library.
        let sent = network.full_snapshot(Vote::new(0, 0), snapshot, pending(), RPCOption::new(within)).await;
        sent.map(drop).map_err(|error| error.to_string())
    }

    /// A snapshot that covers this index, which is applied here.
    async fn snapshot_from(&self, index: u64) -> Result<SnapshotOf<SnapshotFile>, String> {
        if self.local.state().backing.is_on_disk() {
            let view =
                self.local.raft().with_state_machine(|machine| Box::pin(async { machine.view_to_send() }));
            return view.await.map_err(|error| error.to_string());
        }
        loop {
            let newest = self.local.raft().get_snapshot().await.map_err(|error| error.to_string())?;
            let covers =
                |newest: &SnapshotOf<_>| newest.meta.last_log_id.is_some_and(|last| last.index >= index);
            if let Some(newest) = newest.filter(covers) {
                return Ok(newest);
            }
            match self.backups.snapshot(self.local.timeouts().request).await {
                // A large state takes longer.
                Err(ReadError::SnapshotUnfinished { .. }) if self.snapshots.is_building() => {}
                taken => drop(taken.map_err(|error| error.to_string())?),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::DiskStateMachine as _;
    use crate::state::application::store::StoreOpener;
    use crate::state::replicated::backing::StoreFactory;
    use crate::test_group::{LONG, Sum, TestGroup, assert_causes, builder, run};

    #[test]
    fn a_damaged_state_is_replaced_by_that_of_another_member() {
        run(async |_| {
            let ([leader], sums) = (TestGroup::voters().await, StoreOpener::new(Sum::open));
            let second = TestGroup::with(builder(2), StoreFactory::Disk(sums.clone())).await.joined().await;
            leader.add(7).await;
            second.reads.catch_up(LONG).await.unwrap();
            let state = second.local.state();
            state.backing.damage().unwrap().found("a rotten page".to_owned());
            let repaired =
                assert_causes(second.state_repair.keep_state_intact(), || state.damage().is_none());
            let woken = tokio::time::timeout(LONG, second.state_repair.until_intact());
            tokio::join!(woken, repaired).0.unwrap();
            assert_eq!(sums.shown().unwrap().read().view().unwrap(), 7);
        });
    }
}
