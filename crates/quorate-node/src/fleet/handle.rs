//! The public handles. [`Fleet`] has the documentation for users, and delegates to the client and the operations.
//!
//! | file | subject |
//! |---|---|
//! | this one | `Fleet`: how it begins and ends |
//! | `start.rs` | the steps of a start, and the list of the background work |
//! | `group.rs` | `Group`: the writes and reads of one group |
//! | `placement.rs` | creates, moves, removes and lists groups |
//! | `observe.rs` | status, surveys and metrics |
//! | `backup.rs`, `import.rs` | backup, restore and recovery; the import of a single group |
//! | `repair.rs` | verifies and refills replicas, and skips a command |
//! | `relay.rs`, `tasks.rs` | the application's requests between members; its task for each replica |
//! | `probe.rs` | what only a test cluster asks |

mod backup;
mod conversion;
pub(crate) mod group;
mod import;
mod observe;
mod placement;
#[cfg(feature = "testing")]
mod probe;
mod relay;
mod repair;
mod start;
mod tasks;

use std::fmt;
use std::marker::PhantomData;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use self::group::Group;
use self::start::{StateSource, start_groups};
use super::client::timed::TimedClient;
use super::model::catalog::CatalogMachine;
use super::model::types::{GroupId, Limits};
use super::runtime::context::Clocks;
use super::runtime::driver::DriverRequest;
use super::store::engine::StorageEngine;
use super::store::replica_state::NewState;
use crate::api::builder::Builder;
use crate::api::error::{ConfigError, StartError, StopReason};
use crate::node::Node;
use crate::state::application::disk_state_machine::{Disk, DiskStateMachine, Failed};
use crate::state::application::state_machine::StateMachine;

/// A node with many groups, whose states have the type `S`. For several kinds of state, let `S` be an enum.
///
/// Cheap to clone. The node stops when its last handle is dropped, those of its groups included. A call may be dropped at any time; the
/// change may then still take effect.
#[doc(alias = "multi-raft")]
pub struct Fleet<S> {
    client: TimedClient,
    state: PhantomData<fn() -> S>,
}

impl<S: DiskStateMachine> Fleet<Disk<S>> {
    /// Like [`start_with`](Self::start_with), for groups whose states are in one [`StorageEngine`]. `open` opens or creates the engine in
    /// the folder that it is given.
    ///
    /// The start reads only the Raft metadata of each replica. If the groups of the data directory were in memory, their snapshots go to
    /// [`read_snapshot`](DiskStateMachine::read_snapshot) once. The engine is closed when the node has stopped, and the last [`Disk`] and
    /// subscription are dropped.
    ///
    /// # Errors
    ///
    /// As for [`start`](Self::start). [`StartError::Storage`] if the engine cannot be opened, or is that of another node.
    pub async fn start_on_disk<E: StorageEngine<State = S>>(
        builder: Builder,
        limits: Limits,
        open: impl Fn(&Path) -> Result<E, Failed> + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        let states = StateSource::Disk(Box::new(move |folder| Ok(Arc::new(open(folder)?))));
        let clocks = Clocks { wake_version: S::WAKE_VERSION, has_clock: Arc::new(|_| S::USES_TIME) };
        Self::start_from(builder, limits, states, clocks).await
    }
}

impl<S: StateMachine> Fleet<S> {
    /// Starts a node as [`Builder::start`] does, and the replicas that it has. `new_state` returns the state of a group before its
    /// first command; it must be quick, and return the same on every node.
    ///
    /// The states load in the background. This returns when all are loaded, or when no load has finished for an election timeout. Reads of
    /// a group wait for its state, and [`Node::ready`] waits for all.
    ///
    /// The builder's timeouts and its settings for snapshots hold for each group. Its limits for commands in flight hold for all together.
    ///
    /// # Errors
    ///
    /// Those of [`Builder::start`]. [`ConfigError::NotForGroups`] for a log-only node.
    pub async fn start(
        builder: Builder,
        new_state: impl Fn(GroupId) -> S + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        Self::start_with(builder, Limits::default(), new_state).await
    }

    /// Like [`start`](Self::start), with other limits.
    ///
    /// # Errors
    ///
    /// As for [`start`](Self::start).
    pub async fn start_with(
        builder: Builder,
        limits: Limits,
        new_state: impl Fn(GroupId) -> S + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        let new_state = Arc::new(new_state);
        let empty = new_state.clone();
        let states = StateSource::Memory(NewState::in_memory(move |group| empty(group)));

        // Earlier releases stamp the commands of all groups if the empty state of group 0 has a clock. A state that gets its clock only
        // with a command or a snapshot may rely on that.
        let stamps_all = new_state(0).uses_time();
        let has_clock = Arc::new(move |group| stamps_all || new_state(group).uses_time());
        Self::start_from(builder, limits, states, Clocks { wake_version: S::WAKE_VERSION, has_clock }).await
    }

    async fn start_from(
        builder: Builder,
        limits: Limits,
        states: StateSource,
        clocks: Clocks,
    ) -> Result<Self, StartError> {
        if builder.attributes.log_only == Some(true) {
            return Err(ConfigError::NotForGroups { what: "a log-only node" }.into());
        }

        let machine = CatalogMachine::<S>::default();
        let catalog = machine.catalog.clone();
        let node =
            Builder { has_groups: true, ..builder.clone() }.start_for::<_, S>(machine).await?.untyped();

        let client = start_groups(builder, limits, node, catalog, states, clocks).await?;
        Ok(Self { client, state: PhantomData })
    }

    /// The node: its members, status and alarms. [`Node::remove`] and [`Node::replace`] move the replicas of a node first.
    ///
    /// Its own state is only the catalog, so it refuses backups. Use [`backup`](Self::backup).
    pub fn node(&self) -> &Node<()> {
        &self.client.node
    }

    /// A handle whose calls take at most `timeout`, instead of the [request timeout](Builder::request_timeout).
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { client: self.client.with_timeout(timeout), state: PhantomData }
    }

    /// The maximum time of a call with this handle.
    pub fn timeout(&self) -> Duration {
        self.client.timeout
    }

    /// A handle that manages groups without knowing their type. Do not propose or read with it. Not a stable API.
    #[doc(hidden)]
    pub fn untyped(&self) -> Fleet<()> {
        Fleet { client: self.client.clone(), state: PhantomData }
    }

    /// The handle of a group. It need not exist yet.
    pub fn group(&self, id: GroupId) -> Group<S> {
        Group { client: self.client.clone(), id, state: PhantomData }
    }

    /// Transfers all leaderships, for up to an election timeout and a heartbeat, and then stops the node.
    pub async fn shutdown(&self) {
        self.transfer_groups().await;
        self.node().shutdown().await;
        self.stopped().await;
    }

    /// As [`Node::prepare_shutdown`], for the catalog and all groups.
    pub async fn prepare_shutdown(&self) {
        self.transfer_groups().await;
        self.node().prepare_shutdown().await;
    }

    async fn transfer_groups(&self) {
        let mut budget = self.client.retry_budget(self.client.setup.options.election_timeout_max);
        while self.client.request(DriverRequest::Leave).await == Some(true) && budget.pause().await {}
        self.node().inner().history_store.send_news(self.client.setup.options.heartbeat_interval).await;
    }

    /// Stops the node at once. The other nodes elect new leaders as after a crash.
    pub async fn abort(&self) {
        self.node().abort().await;
        self.stopped().await;
    }

    /// Waits until the node has stopped and released its data directory, and returns the reason.
    pub async fn stopped(&self) -> StopReason {
        let reason = self.node().stopped().await;
        // An error means that the task has ended, and so have the groups.
        let _ = self.client.down.clone().wait_for(|down| *down).await;
        reason
    }
}

impl<S> Clone for Fleet<S> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), ..*self }
    }
}

impl<S> fmt::Debug for Fleet<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fleet").field("node", &self.client.setup.node).finish_non_exhaustive()
    }
}
