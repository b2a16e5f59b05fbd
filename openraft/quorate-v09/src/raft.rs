//! [`Raft`], the handle of a node, and the messages between nodes.

use std::any::TypeId;
use std::error::Error;
use std::fmt::Debug;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
pub use message::{
    AppendEntriesRequest, AppendEntriesResponse, ClientWriteResponse, ClientWriteResult,
    InstallSnapshotRequest, InstallSnapshotResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
pub use operate::RuntimeConfigHandle;
use quorate::async_runtime::WatchReceiver as _;
use quorate::errors::{LinearizableReadError, RaftError as EngineError};
use quorate::{LogIdOptionExt as _, LogIndexOptionExt as _, ReadPolicy};
use tokio::sync::{Mutex, watch};

pub use crate::RaftTypeConfig;
use crate::bridge::boxed::{Boxed, Noted};
use crate::bridge::network::Factory;
use crate::bridge::storage::{Log, Machine};
use crate::bridge::types::{Callback, Command, Types};
use crate::bridge::values::append_response;
use crate::bridge::watches::Watches;
use crate::bridge::{Convert as _, Engine};
use crate::chunks::Streaming;
use crate::error::{CheckIsLeaderError, ClientWriteError, Fatal, Infallible, InitializeError, RaftError};
use crate::membership::IntoNodes;
use crate::metrics::{RaftDataMetrics, RaftServerMetrics, Wait};
use crate::raft::operate::ElectionSwitches;
use crate::raft::responder::{OneshotResponder, Responder};
use crate::storage::{RaftLogStorage, RaftStateMachine};
use crate::type_config::InstantOf;
use crate::{
    AsyncRuntime, ChangeMembers, Config, LogId, OptionalSend, RaftMetrics, RaftNetworkFactory, RaftState,
    Snapshot, Vote,
};

mod message;
mod operate;
pub mod responder;
pub(crate) mod state;

/// Manual triggers, for operators and tests.
pub mod trigger {
    pub use super::operate::Trigger;
}

/// The timeout of [`Raft::wait`] if none is given: a hundred years.
const WAIT_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

type Id<C> = <C as RaftTypeConfig>::NodeId;
type Written<C> =
    Result<ClientWriteResponse<C>, RaftError<Id<C>, ClientWriteError<Id<C>, <C as RaftTypeConfig>::Node>>>;
type Confirmed<C, T> = Result<T, RaftError<Id<C>, CheckIsLeaderError<Id<C>, <C as RaftTypeConfig>::Node>>>;
type StateOf<C> = RaftState<Id<C>, <C as RaftTypeConfig>::Node, InstantOf<C>>;

/// Handle of a node. Cheap to clone; dropping the last clone stops the node.
///
/// Each method calls the one of the same name of [`quorate::Raft`], which has the details.
#[derive(Clone)]
pub struct Raft<C: RaftTypeConfig> {
    inner: Arc<Inner<C>>,
}

struct Inner<C: RaftTypeConfig> {
    engine: Engine<C>,
    config: Arc<Config>,
    noted: Arc<Noted<C>>,
    watches: Watches<C>,
    election_switches: quorate::rt::nonpoison::Mutex<ElectionSwitches>,
    /// Orders the membership changes of a sole voter. The lock is fair.
    change_turn: Mutex<()>,
    /// The snapshot whose chunks are arriving.
    #[cfg_attr(
        feature = "generic-snapshot-data",
        expect(dead_code, reason = "the application receives snapshots")
    )]
    streaming: Mutex<Option<Streaming<C>>>,
}

impl<C: RaftTypeConfig> Raft<C> {
    /// Starts the node `id` from the state in its stores.
    pub async fn new<LS, N, SM>(
        id: C::NodeId,
        config: Arc<Config>,
        network: N,
        log_store: LS,
        state_machine: SM,
    ) -> Result<Self, Fatal<C::NodeId>>
    where
        N: RaftNetworkFactory<C>,
        LS: RaftLogStorage<C>,
        SM: RaftStateMachine<C>,
    {
        let noted = Arc::new(Noted::default());
        let machine = Machine(Boxed::new(state_machine, noted.clone()));
        let network = Factory::<C, N>::new(id.clone(), network);
        let engine =
            Engine::<C>::build(id, Arc::new(config.of_engine()), network, Log(log_store), machine).await;
        // The only other error is about the sizes of channels, which an application of 0.9 cannot set.
        let engine = engine
            .map_err(|error| error.into_fatal().unwrap_or(quorate::errors::Fatal::Stopped).convert())?;
        // An application that turns heartbeats off could otherwise write only just after an election.
        engine.runtime_config().write_without_lease(true);
        engine.runtime_config().heartbeats_wait_for_reads(true);
        engine.run();
        let watches = Watches::start(&engine, noted.clone());
        let switches = ElectionSwitches { tick: config.enable_tick, elect: config.enable_elect };
        let inner = Inner {
            engine,
            config,
            noted,
            watches,
            election_switches: quorate::rt::nonpoison::Mutex::new(switches),
            change_turn: Mutex::default(),
            streaming: Mutex::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Stops the node, and waits until its stores are closed.
    pub async fn shutdown(&self) -> Result<(), <C::AsyncRuntime as AsyncRuntime>::JoinError> {
        let ended = self.inner.engine.shutdown().await;
        self.publish();
        ended
    }

    /// The settings that the node was started with.
    pub fn config(&self) -> &Arc<Config> {
        &self.inner.config
    }

    /// Bootstraps a cluster of `members` on this node, which must be one of them and have no log or vote yet.
    pub async fn initialize<T: IntoNodes<C::NodeId, C::Node> + Debug>(
        &self,
        members: T,
    ) -> Result<(), RaftError<C::NodeId, InitializeError<C::NodeId, C::Node>>> {
        self.published(self.inner.engine.initialize(members.into_nodes()).await.convert())
    }

    /// Whether this node has a log or a vote.
    pub async fn is_initialized(&self) -> Result<bool, Fatal<C::NodeId>> {
        self.inner.engine.is_initialized().await.map_err(|fatal| fatal.convert())
    }

    // --- Clients.

    /// Proposes `app_data`, and returns the state machine's response once it is applied on this node.
    pub async fn client_write<E: Error + OptionalSend>(&self, app_data: C::D) -> Written<C>
    where
        <C::Responder as Responder<C>>::Receiver: Future<Output = Result<ClientWriteResult<C>, E>>,
    {
        // The engine's own channel does what the default responder would do, and costs less.
        if TypeId::of::<C::Responder>() != TypeId::of::<OneshotResponder<C>>() {
            return self.published(Box::pin(self.write_with_responder(app_data)).await);
        }
        match self.inner.engine.client_write(Command(app_data)).await {
            Ok(written) => {
                self.publish_applied(written.log_id.index);
                Ok(written.convert())
            }
            Err(error) => self.published(Err(error.convert())),
        }
    }

    async fn write_with_responder<E>(&self, app_data: C::D) -> Written<C>
    where
        <C::Responder as Responder<C>>::Receiver: Future<Output = Result<ClientWriteResult<C>, E>>,
    {
        let result = self.client_write_ff(app_data).await?.await.ok();
        match result {
            Some(result) => result.map_err(RaftError::APIError),
            // The responder was dropped. Any call tells why the node has stopped.
            None => Err(self.is_initialized().await.err().unwrap_or(Fatal::Stopped).into()),
        }
    }

    /// Proposes `app_data` without waiting for the result, which goes to the type config's responder.
    pub async fn client_write_ff(
        &self,
        app_data: C::D,
    ) -> Result<<C::Responder as Responder<C>>::Receiver, Fatal<C::NodeId>> {
        let (app_data, responder, receiver) = C::Responder::from_app_data(app_data);
        let callback = Callback::new(move |result: quorate::raft::ClientWriteResult<_>| {
            responder.send(result.convert())
        });
        let proposed = self.inner.engine.client_write_ff(Command(app_data), Some(callback)).await;
        proposed.map(|()| receiver).map_err(|fatal| fatal.convert())
    }

    /// Confirms with a quorum that this node leads, and waits until it has applied all entries that a read must see.
    pub async fn ensure_linearizable(&self) -> Confirmed<C, Option<LogId<C::NodeId>>> {
        let read = self.inner.engine.ensure_linearizable(ReadPolicy::ReadIndex).await;
        let read = read.map_err(|error| self.unconfirmed(error))?;
        self.publish_applied(read.index());
        Ok(Some(read.log_id().clone().convert()))
    }

    /// Confirms with a quorum that this node leads. Returns the entry that a read must see, and the last applied one.
    pub async fn get_read_log_id(
        &self,
    ) -> Confirmed<C, (Option<LogId<C::NodeId>>, Option<LogId<C::NodeId>>)> {
        let ids = self.inner.engine.get_read_log_id(ReadPolicy::ReadIndex).await;
        let (read, applied) = ids.map_err(|error| self.unconfirmed(error))?;
        Ok((Some(read.log_id().clone().convert()), applied.convert()))
    }

    /// Confirms with a quorum that this node leads.
    #[deprecated(note = "use `ensure_linearizable`")]
    pub async fn is_leader(&self) -> Confirmed<C, ()> {
        self.get_read_log_id().await.map(drop)
    }

    /// Converts the error of a read. Without a quorum, 0.9 names the whole membership, and the engine only its quorums.
    fn unconfirmed(
        &self,
        mut error: EngineError<Types<C>, LinearizableReadError<Types<C>>>,
    ) -> RaftError<Id<C>, CheckIsLeaderError<Id<C>, C::Node>> {
        if let EngineError::APIError(LinearizableReadError::QuorumNotEnough(lacking)) = &mut error {
            let members = self.inner.engine.role_metrics().borrow_watched().membership_config.clone();
            lacking.cluster = members.membership().to_string();
        }
        error.convert()
    }

    // --- Other nodes.

    /// Handles entries or a heartbeat from a leader.
    pub async fn append_entries(
        &self,
        rpc: AppendEntriesRequest<C>,
    ) -> Result<AppendEntriesResponse<C::NodeId>, RaftError<C::NodeId>> {
        let result = self.inner.engine.append_entries(rpc.convert()).await;
        self.published(result.map(append_response).map_err(|error| error.convert()))
    }

    /// Handles a candidate's vote request.
    pub async fn vote(
        &self,
        rpc: VoteRequest<C::NodeId>,
    ) -> Result<VoteResponse<C::NodeId>, RaftError<C::NodeId>> {
        self.published(self.inner.engine.vote(rpc.convert()).await.convert())
    }

    /// Handles a chunk of a leader's snapshot, and installs the snapshot after the last one.
    #[cfg(not(feature = "generic-snapshot-data"))]
    pub async fn install_snapshot(
        &self,
        req: InstallSnapshotRequest<C>,
    ) -> Result<InstallSnapshotResponse<C::NodeId>, RaftError<C::NodeId, crate::error::InstallSnapshotError>>
    {
        use crate::chunks::{Chunked, SnapshotTransport as _};

        let (vote, sender) =
            (self.with_raft_state(|state| state.vote_ref().clone()).await?, req.vote.clone());
        if !matches!(sender.partial_cmp(&vote), Some(order) if order.is_ge()) {
            return Ok(InstallSnapshotResponse { vote });
        }
        // Held during the installation too: a state machine may receive each snapshot in the same file.
        let mut streaming = self.inner.streaming.lock().await;
        match Chunked::receive_snapshot(&mut streaming, self, req).await? {
            Some(snapshot) => Ok(self.install_full_snapshot(sender, snapshot).await?.into()),
            None => Ok(InstallSnapshotResponse { vote }),
        }
    }

    /// Handles a leader's whole snapshot.
    pub async fn install_full_snapshot(
        &self,
        vote: Vote<C::NodeId>,
        snapshot: Snapshot<C>,
    ) -> Result<SnapshotResponse<C::NodeId>, Fatal<C::NodeId>> {
        self.published(
            self.inner.engine.install_full_snapshot(vote.convert(), snapshot.convert()).await.convert(),
        )
    }

    /// Returns empty data from the state machine, for a snapshot that the application receives itself.
    pub async fn begin_receiving_snapshot(
        &self,
    ) -> Result<Box<C::SnapshotData>, RaftError<C::NodeId, Infallible>> {
        Ok(self.new_snapshot_data().await?)
    }

    pub(crate) async fn new_snapshot_data(&self) -> Result<Box<C::SnapshotData>, Fatal<C::NodeId>> {
        let data =
            self.inner.engine.with_state_machine(|machine| Box::pin(machine.0.begin_receiving_snapshot()));
        Ok(data.await.map_err(|fatal| fatal.convert())??)
    }

    // --- Observers.

    /// Returns the state machine's current snapshot.
    pub async fn get_snapshot(&self) -> Result<Option<Snapshot<C>>, RaftError<C::NodeId>> {
        self.inner.engine.get_snapshot().await.convert()
    }

    /// The leader that this node knows. It may be outdated.
    pub async fn current_leader(&self) -> Option<C::NodeId> {
        self.inner.engine.current_leader().await
    }

    /// Calls `func` with a copy of the node's state.
    pub async fn with_raft_state<F, V>(&self, func: F) -> Result<V, Fatal<C::NodeId>>
    where
        F: FnOnce(&StateOf<C>) -> V + OptionalSend + 'static,
        V: OptionalSend + 'static,
    {
        let noted = self.inner.noted.clone();
        let seen = self
            .inner
            .engine
            .with_raft_state(move |state| func(&RaftState::of_engine(state, noted.snapshot_id())));
        seen.await.map_err(|fatal| fatal.convert())
    }

    /// Like [`with_raft_state`](Self::with_raft_state), without a result. If the node has stopped, `req` is dropped.
    ///
    /// `req` runs before this call returns, so it sees no effect of a later call. It must not take a lock that the caller holds.
    pub fn external_request<F: FnOnce(&StateOf<C>) + OptionalSend + 'static>(&self, req: F) {
        if let Some(state) = self.inner.engine.raft_state_now() {
            req(&RaftState::of_engine(&state, self.inner.noted.snapshot_id()));
        }
    }

    /// Watches the metrics. They show the effect of each call of this handle that has returned.
    pub fn metrics(&self) -> watch::Receiver<RaftMetrics<C::NodeId, C::Node>> {
        self.inner.watches.all.subscribe(&self.inner.engine)
    }

    /// Watches the metrics of the log and the state machine.
    pub fn data_metrics(&self) -> watch::Receiver<RaftDataMetrics<C::NodeId>> {
        self.inner.watches.data.subscribe(&self.inner.engine)
    }

    /// Watches the vote, the role and the membership.
    pub fn server_metrics(&self) -> watch::Receiver<RaftServerMetrics<C::NodeId, C::Node>> {
        self.inner.watches.server.subscribe(&self.inner.engine)
    }

    /// Waits for conditions on the metrics, each for `timeout` at most.
    pub fn wait(&self, timeout: Option<Duration>) -> Wait<C::NodeId, C::Node, C::AsyncRuntime> {
        Wait::new(timeout.unwrap_or(WAIT_MAX), self.metrics())
    }

    fn publish(&self) {
        self.inner.watches.publish(&self.inner.engine);
    }

    /// Publishes unless the metrics show the entry at `index` as applied. So writes that were applied together publish once.
    fn publish_applied(&self, index: u64) {
        if !self.inner.watches.shows(index) {
            self.publish();
        }
    }

    /// Returns `result` after the metrics show what led to it.
    fn published<T>(&self, result: T) -> T {
        self.publish();
        result
    }
}

impl<C: RaftTypeConfig<Responder = OneshotResponder<C>>> Raft<C> {
    /// Changes the membership, and waits until the last entry is applied. With `retain`, removed voters become learners.
    pub async fn change_membership(
        &self,
        members: impl Into<ChangeMembers<C::NodeId, C::Node>>,
        retain: bool,
    ) -> Written<C> {
        let change: quorate::ChangeMembers<_, _> = members.into().convert();
        // Applications of 0.9 count on two entries for each change of the voters.
        let request = quorate::raft::ChangeMembershipRequest::new(change, retain).through_joint();
        let changed = self.in_turn(self.inner.engine.change_membership_with_payload(request)).await;
        self.published(changed.map(|outcome| outcome.uniform).convert())
    }

    /// Adds a learner. With `blocking`, waits until it lags by [`Config::replication_lag_threshold`] entries at most.
    pub async fn add_learner(&self, id: C::NodeId, node: C::Node, blocking: bool) -> Written<C> {
        let added = self.in_turn(self.inner.engine.add_learner(id.clone(), node, false)).await;
        if blocking && added.is_ok() {
            self.wait_for_small_lag(&id).await;
        }
        self.published(added.convert())
    }

    /// Waits until a learner lags little, or this node does not replicate to it.
    ///
    /// The engine's own wait also demands that the learner holds the entry that adds it. An application of 0.9 may start the learner only
    /// after the call has returned.
    async fn wait_for_small_lag(&self, id: &C::NodeId) {
        let lag_max = self.inner.config.replication_lag_threshold;
        let has_small_lag = |now: &quorate::RaftMetrics<Types<C>>| {
            let Some(matched) = now.replication.as_ref().and_then(|peers| peers.get(id)) else { return true };
            now.last_log_index.next_index().saturating_sub(matched.next_index()) <= lag_max
        };
        // The wait fails only if the node stops. The learner has been added all the same.
        drop(self.inner.engine.wait(None).metrics(has_small_lag, "the learner lags little").await);
    }

    /// Runs a membership change. On a sole voter, first waits until the changes of earlier calls are committed.
    ///
    /// A sole voter of openraft 0.9 commits an entry before it handles the next call, so several nodes can join a new cluster at once.
    /// The engine handles calls while its log is flushed, and would refuse all but the first with `InProgress`.
    async fn in_turn<T>(&self, change: impl Future<Output = T>) -> T {
        type Metrics<C> = quorate::RaftMetrics<Types<C>>;
        let is_sole_voter = |now: &Metrics<C>| now.membership_config.voter_ids().eq([now.id.clone()]);
        let may_begin = |now: &Metrics<C>| {
            let is_committed = *now.membership_config.log_id() <= now.local_committed;
            is_committed || !now.state.is_leader() || !is_sole_voter(now)
        };

        let turn = self.inner.change_turn.lock().await;
        let wait = self.inner.engine.wait(None);
        let mut change = pin!(change);
        if let Ok(before) = wait.metrics(may_begin, "the previous change is committed").await
            && is_sole_voter(&before)
        {
            // The turn ends with the proposal. The rest of the call may wait forever, for a learner or a new voter that is down.
            let previous = before.membership_config.log_id().clone();
            let proposed = wait
                .metrics(move |now| *now.membership_config.log_id() != previous, "the change is proposed");
            if let Either::Left((result, _)) = select(change.as_mut(), pin!(proposed)).await {
                return result;
            }
        }
        drop(wait);
        drop(turn);
        change.await
    }
}
