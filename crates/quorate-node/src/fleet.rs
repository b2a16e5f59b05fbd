//! Multi-Raft: many Raft groups on the same nodes, for applications that shard their data.
//!
//! A [`Fleet`] is a [`Node`] with many groups. Each group has its own state, log order, leader and members. All share the node's
//! connections, certificates and log file, and one heartbeat for each pair of nodes. An idle group costs memory, and almost no time.
//!
//! ```
//! use quorate_node::fleet::{Fleet, Placement};
//! use quorate_node::{Node, StateMachine};
//!
//! #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     type Command = u64;
//!     type Response = u64;
//!     fn apply(&mut self, _index: u64, add: u64) -> u64 {
//!         self.0 += add;
//!         self.0
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     let data = tempfile::tempdir()?;
//!     let node = Node::builder(1, data.path(), "127.0.0.1:0").bootstrap();
//!     let fleet = Fleet::start(node, |_group| Counter::default()).await?;
//!     let apples = fleet.create(1, Placement::voters([1])).await?;
//!     let pears = fleet.create(2, Placement::voters([1])).await?;
//!     assert_eq!(apples.propose(40).await?, 40);
//!     assert_eq!(pears.read(|counter| counter.0).await?, 0);
//!     Ok(())
//! }
//! ```
//!
//! The main group holds the catalog: which groups exist, and where. To create, move or remove a group takes a quorum of the
//! cluster. Commands and reads take only that of their group, once their node knows the group, unless they need the
//! time (`docs/reference/groups.md#time-and-timers`).

mod client;
#[cfg(feature = "testing")]
pub(crate) mod decoders;
#[cfg(test)]
mod golden_tests;
mod handle;
mod model;
mod operations;
mod runtime;
mod store;

use std::collections::BTreeSet;
use std::fmt;
use std::marker::PhantomData;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use self::client::{FleetClient, RetryBudget};
pub use self::handle::group::{Group, GroupLocation};
use self::handle::start;
use self::handle::start::StateSource;
use self::model::catalog::placements::CatalogPlacements;
use self::model::catalog::{Catalog, CatalogCommand, CatalogMachine, GroupPlan};
use self::model::entry::{INDEX_GAP, LeaderId, LogId, ReplicaId};
pub use self::model::error::GroupError;
use self::model::extras::{GroupExtras, SavedState};
pub use self::model::types::{
    Balancing, BalancingChange, Counters, FleetStatus, GroupId, GroupSnapshot, GroupStatus, HealthProblem,
    Limits, ListedGroup, Placement,
};
use self::model::wire::LeaderCall;
#[doc(hidden)]
pub use self::operations::backup::SavedGroup;
pub use self::operations::backup::import::StreamedImport;
#[doc(hidden)]
pub use self::operations::backup::restore::{Origin, SavedGroups};
pub use self::operations::backup::restore::{Restored, recover, rejoin};
pub use self::operations::observe::survey::{FleetSurvey, GroupSurvey};
pub use self::operations::relay::{RELAY_REQUEST_BYTES_MAX, RELAY_RESPONSE_BYTES_MAX, RelayError};
pub use self::operations::replay::replay;
use self::runtime::context::Setup;
use self::runtime::driver::{DriverRequest, InitialSnapshot};
#[cfg(feature = "testing")]
pub(crate) use self::runtime::probe;
use self::runtime::snapshot_files;
pub use self::store::engine::check::check_storage_engine;
pub use self::store::engine::{Slot, StorageEngine};
use self::store::replica_state::{NewState, ReplicaState};
use crate::api::builder::Builder;
use crate::api::error::{ConfigError, StartError, StopReason};
use crate::api::member::NodeId;
use crate::node::Node;
use crate::node::untyped::UntypedNode;
use crate::state::application::disk_state_machine::{Disk, DiskStateMachine, Failed};
use crate::state::application::state_machine::StateMachine;
use crate::state::application::stream::read_checked;
#[doc(hidden)]
pub use crate::storage::{spool::Spool, state_bytes::EncodedState};

/// Maximum index of a snapshot from which a group starts.
const SEED_INDEX_MAX: u64 = 1 << 62;

/// Additional time for the other replicas to store and decode the first state of a group, as a multiple of the time that this node took.
const SEED_COPY_FACTOR: u32 = 4;

/// A node with many groups, whose states have the type `S`. For several kinds of state, let `S` be an enum.
///
/// Cheap to clone. The node stops when its last handle is dropped, those of its groups included. A call may be dropped at any time; the
/// change may then still take effect.
#[doc(alias = "multi-raft")]
pub struct Fleet<S> {
    client: Arc<FleetClient>,
    timeout: Duration,
    state: PhantomData<fn() -> S>,
}

/// A handle for background work, which does not keep the node running.
struct WeakFleet {
    client: Weak<FleetClient>,
    timeout: Duration,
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
        Self::start_from(builder, limits, states, S::USES_TIME.then_some(S::WAKE_VERSION)).await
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
        let wake_version = new_state(0).uses_time().then_some(S::WAKE_VERSION);
        Self::start_from(builder, limits, StateSource::Memory(NewState::in_memory(new_state)), wake_version)
            .await
    }

    async fn start_from(
        builder: Builder,
        limits: Limits,
        states: StateSource,
        wake_version: Option<u32>,
    ) -> Result<Self, StartError> {
        if builder.attributes.log_only == Some(true) {
            return Err(ConfigError::NotForGroups { what: "a log-only node" }.into());
        }
        let machine = CatalogMachine::<S>::default();
        let catalog = machine.catalog.clone();
        let node =
            Builder { has_groups: true, ..builder.clone() }.start_for::<_, S>(machine).await?.untyped();
        let Fleet { client, timeout, .. } =
            start_groups(builder, limits, node, catalog, states, wake_version).await?;
        Ok(Self { client, timeout, state: PhantomData })
    }

    /// The node: its members, status and alarms. [`Node::remove`] and [`Node::replace`] move the replicas of a node first.
    ///
    /// Its own state is only the catalog, so it refuses backups. Use [`backup`](Self::backup).
    pub fn node(&self) -> &Node<()> {
        &self.client.node
    }

    /// A handle whose calls take at most `timeout`, instead of the [request timeout](Builder::request_timeout).
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// The maximum time of a call with this handle.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// A handle that manages groups without knowing their type. Do not propose or read with it. Not a stable API.
    #[doc(hidden)]
    pub fn untyped(&self) -> Fleet<()> {
        Fleet { client: self.client.clone(), timeout: self.timeout, state: PhantomData }
    }

    /// The handle of a group. It need not exist yet.
    pub fn group(&self, id: GroupId) -> Group<S> {
        Group { client: self.client.clone(), id, timeout: self.timeout, state: PhantomData }
    }

    /// Creates an empty group. Its first calls wait until it has elected a leader.
    ///
    /// # Errors
    ///
    /// [`GroupError::Exists`]; [`GroupError::Invalid`] if the placement has no voter, or names a node that is no member or is leaving.
    /// Also if it asks for more [copies](Placement::copies) than there are members.
    pub async fn create(&self, id: GroupId, placement: Placement) -> Result<Group<S>, GroupError> {
        let mut budget = self.client.retry_budget(self.timeout);
        let placement = self.resolve(id, placement, &budget).await?;
        self.check(&placement, &budget).await?;
        let change = CatalogCommand::Create { group: id, placement, seeded_on: None };
        let revision = self.client.change(&change, &budget).await?;
        self.client.until((id, revision), &mut budget, |_| Some(())).await;
        Ok(self.group(id))
    }

    /// Creates a group with the state of a snapshot. It begins on this node, and this returns when it has moved to its placement.
    ///
    /// A state that was in a group before gets a call of [`restored`](StateMachine::restored), and continues with greater indexes. Its
    /// time does not go back. The request ids of that group are expired here, and its idempotency keys are unknown.
    ///
    /// The time to decode and store the state does not count for the timeout. The move gets four times that time in addition.
    ///
    /// # Errors
    ///
    /// As for [`create`](Self::create) and [`place`](Self::place), and [`GroupError::NoSpace`] if the state does not fit on this node. If
    /// this node fails before it has stored the state, or the call is dropped, the group is left with [`HealthProblem::NoReplica`]:
    /// [abandon](Self::abandon) it, and create it again.
    pub async fn create_from(
        &self,
        id: GroupId,
        placement: Placement,
        snapshot: GroupSnapshot,
    ) -> Result<Group<S>, GroupError> {
        let placement = self.resolve(id, placement, &self.client.retry_budget(self.timeout)).await?;
        self.create_in_place_of(None, id, placement, snapshot.into(), None).await
    }

    /// As [`create_from`](Self::create_from). `old` is the group to replace, with those of its nodes whose logs the recovery did not
    /// examine. It is replaced only after the new group has passed all checks.
    async fn create_in_place_of(
        &self,
        old: Option<(&GroupPlan, BTreeSet<NodeId>)>,
        id: GroupId,
        placement: Placement,
        snapshot: SavedState,
        source: Option<u64>,
    ) -> Result<Group<S>, GroupError> {
        let (client, budget) = (&self.client, self.client.retry_budget(self.timeout));
        let (old, unasked) = old.unzip();
        self.check(&placement, &budget).await?;
        let mut replaced = 0;
        if let Some(replica_id) = old.and_then(|plan| plan.replica_id(client.setup.node)) {
            let status = client.request(|caller| DriverRequest::GroupStatus(replica_id.since, caller)).await;
            replaced = status.map_or(0, |status| status.snapshot_bytes.saturating_add(status.log_bytes));
        }
        let bytes = snapshot.bytes.len();
        if !client.setup.log.has_space_for_snapshot(bytes, replaced) {
            return Err(GroupError::NoSpace { group: id });
        }
        let (setup, node, began) = (client.setup.clone(), client.setup.node, Instant::now());
        let loaded = client.setup.host.blocking(move || Self::load(&setup, id, snapshot, source)).await;
        let (machine, index) = loaded
            .unwrap_or_else(|error| Err(error.to_string()))
            .map_err(|cause| GroupError::Invalid { cause })?;
        let mut budget = client.retry_budget(self.timeout);
        if began.elapsed() > client.setup.options.lease {
            // A node of the placement may have left during a long load.
            self.check(&placement, &budget).await?;
        }
        let load_time = began.elapsed();
        let now = client.preparer.prepare_seed(&machine, budget.left()).await?;
        let change = match old {
            None => CatalogCommand::Create { group: id, placement: placement.clone(), seeded_on: Some(node) },
            Some(&GroupPlan { generation, .. }) => {
                let (placement, unasked) = (placement.clone(), unasked.unwrap_or_default());
                CatalogCommand::Replace { group: id, generation, placement, seeded_on: node, unasked }
            }
        };
        let since = client.change(&change, &budget).await?;
        client.until((id, since), &mut budget, |_| Some(())).await.ok_or_else(|| budget.unknown(id))?;
        let label = GroupPlan::new(since, placement, Some(node)).label(id, ReplicaId { node, since });
        let (setup, began) = (client.setup.clone(), Instant::now());
        let stored = client.setup.host.blocking(move || {
            let last = LogId::new(LeaderId { term: 0, node_id: label.replica_id }, index);
            machine.begin(last, label.initial_members.clone(), now)?;
            let stored = snapshot_files::store(&setup, since, machine.freeze()?, Some(bytes));
            let bytes = stored.map_err(|error| error.to_string())?;
            Ok(Box::new(InitialSnapshot { label, machine, snapshot: (last, bytes) }))
        });
        let stored = stored.await.unwrap_or_else(|error| Err(error.to_string()));
        let copy_time = (load_time + began.elapsed()).saturating_mul(SEED_COPY_FACTOR);
        let mut budget = client.retry_budget(self.timeout.saturating_add(copy_time));
        let seed = match stored {
            Ok(seed) => seed,
            // The group stays in the catalog without a state. So the status names it, until the restore is repeated.
            Err(cause) if old.is_some() => return Err(GroupError::Failed { group: id, cause }),
            Err(cause) => {
                let removed =
                    client.change(&CatalogCommand::Remove { group: id, generation: since }, &budget).await;
                return Err(removed.map_or_else(|_| budget.unknown(id), |_| GroupError::Invalid { cause }));
            }
        };
        client.requests.send(DriverRequest::Seed(seed)).await.map_err(|_| budget.unknown(id))?;
        self.until_placed(id, since, &mut budget).await.map(|()| self.group(id))
    }

    /// Moves a group, or changes the roles of its nodes, while it serves. Returns when the group has its new members.
    ///
    /// New voters count once they have caught up. A later placement replaces one that is not reached, for example because a node is down.
    /// A move also waits while the group's leader and a new node cannot reach each other, or the leader of the catalog.
    ///
    /// # Errors
    ///
    /// After [`GroupError::Timeout`], the move goes on; call this again to wait for it. [`GroupError::OutcomeUnknown`] if another
    /// placement or a removal came in between.
    pub async fn place(&self, id: GroupId, placement: Placement) -> Result<(), GroupError> {
        let mut budget = self.client.retry_budget(self.timeout);
        let placement = self.resolve(id, placement, &budget).await?;
        self.check(&placement, &budget).await?;
        let revision = self.client.change(&CatalogCommand::Place { group: id, placement }, &budget).await?;
        self.until_placed(id, revision, &mut budget).await
    }

    /// Removes a group and its data. From then on, no node reads or changes it, and its id can be used for another group.
    ///
    /// # Errors
    ///
    /// [`GroupError::NoLeader`] if the group has no quorum; see [`abandon`](Self::abandon).
    pub async fn remove(&self, id: GroupId) -> Result<(), GroupError> {
        let mut budget = self.client.retry_budget(self.timeout);
        let plan = self.client.fresh_plan(id, &budget).await?;
        let sealed = self.client.call(id, plan.clone(), &LeaderCall::Seal, &mut budget).await;
        // The leader removes a sealed group too, and may be gone before it has responded.
        let is_gone = || self.client.catalog.plan(id).is_none_or(|now| now.generation != plan.generation);
        if let Some(error) = sealed.err().filter(|_| !is_gone()) {
            return Err(error);
        }
        self.drop_plan(id, &plan, &mut budget).await.map_err(|_| budget.unknown(id))
    }

    /// Removes a group that has lost its quorum, without asking it.
    ///
    /// Replicas are deleted as their nodes learn of this. If a majority of the group still runs behind a partition, it goes on until then,
    /// and the commands that it acknowledges are lost.
    ///
    /// # Errors
    ///
    /// [`GroupError::NotFound`]; [`GroupError::Catalog`] if the cluster has no quorum.
    pub async fn abandon(&self, id: GroupId) -> Result<(), GroupError> {
        let mut budget = self.client.retry_budget(self.timeout);
        let plan = self.client.fresh_plan(id, &budget).await?;
        self.drop_plan(id, &plan, &mut budget).await
    }

    /// The groups of the cluster, in ascending order, as far as this node knows.
    pub fn groups(&self) -> Vec<GroupId> {
        self.client.catalog.lock().plans.groups.keys().copied().collect()
    }

    /// Where a group is, or is moving to, as far as this node knows.
    pub fn placement(&self, id: GroupId) -> Option<Placement> {
        self.client.catalog.plan(id).map(|plan| plan.placement.clone())
    }

    /// All groups with their placements, including all changes from before this call.
    ///
    /// # Errors
    ///
    /// [`GroupError::Catalog`] if the cluster has no quorum.
    pub async fn fetch_groups(&self) -> Result<Vec<(GroupId, Placement)>, GroupError> {
        self.read_catalog().await?;
        let copy = self.client.catalog.lock();
        Ok(copy.plans.groups.iter().map(|(id, plan)| (*id, plan.placement.clone())).collect())
    }

    /// The status of the replicas on this node, with the unhealthy ones. The time for this grows with the number of replicas.
    ///
    /// # Errors
    ///
    /// [`GroupError::Stopped`].
    pub async fn status(&self) -> Result<FleetStatus, GroupError> {
        self.client.ask(DriverRequest::Status).await
    }

    /// Transfers all leaderships, for up to an election timeout, and then stops the node.
    pub async fn shutdown(&self) {
        let mut budget = self.client.retry_budget(self.client.setup.options.election_timeout_max);
        while self.client.request(DriverRequest::Leave).await == Some(true) && budget.pause().await {}
        self.node().shutdown().await;
        self.stopped().await;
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

    fn inner(&self) -> &UntypedNode {
        self.node().inner()
    }

    fn catalog(&self) -> &Catalog {
        &self.client.catalog
    }

    fn downgrade(&self) -> WeakFleet {
        WeakFleet { client: Arc::downgrade(&self.client), timeout: self.timeout }
    }

    /// Brings this node's copy of the catalog up to date.
    async fn read_catalog(&self) -> Result<(), GroupError> {
        self.client.refresh(&self.client.retry_budget(self.timeout)).await
    }

    async fn check(&self, placement: &Placement, budget: &RetryBudget) -> Result<(), GroupError> {
        if let Some(cause) = placement.validation_error() {
            return Err(GroupError::Invalid { cause });
        }
        // A node that lags could otherwise place a group on a member that is removed already.
        self.client.refresh(budget).await?;
        self.untyped().confirm_catalog().await;
        if placement.copies.is_some() && !self.catalog().lock().plans.is_version_2 {
            // A forgotten member of 0.1.2 would drop the number of copies, and keep a different catalog after its upgrade. It stops at
            // this command instead.
            self.client.change(&CatalogCommand::CreateMany { groups: Vec::new() }, budget).await?;
        }
        let members = self.inner().local.state().members();
        let Some(node) = placement.nodes().find(|node| members.membership.get_node(node).is_none()) else {
            return Ok(());
        };
        Err(GroupError::Invalid {
            cause: format!("node {node} is no member of the cluster; let it join first"),
        })
    }

    /// Reads the first state of a group, and returns it with its index. Blocks.
    fn load(
        setup: &Setup,
        id: GroupId,
        mut snapshot: SavedState,
        source: Option<u64>,
    ) -> Result<(ReplicaState, u64), String> {
        if snapshot.index > SEED_INDEX_MAX {
            return Err(format!("the snapshot has index {}, the limit is {SEED_INDEX_MAX}", snapshot.index));
        }
        let machine = setup.empty_state(id, Default::default())?;
        let extras = GroupExtras::read(&mut snapshot.bytes, snapshot.extras_bytes)
            .map_err(|error| error.to_string())?;
        read_checked(snapshot.bytes, |state| machine.install_state(state))
            .map_err(|error| error.to_string())??;
        machine.inherit(GroupExtras { source: source.or(extras.source), ..extras });
        if snapshot.index == 0 {
            return Ok((machine, 0));
        }
        machine.restored(snapshot.index + INDEX_GAP)?;
        Ok((machine, snapshot.index + INDEX_GAP))
    }

    async fn until_placed(
        &self,
        id: GroupId,
        revision: u64,
        budget: &mut RetryBudget,
    ) -> Result<(), GroupError> {
        let ended = self.client.until((id, revision), budget, |plan| match plan {
            Some(plan) if plan.revision == revision || plan.requested == Some(revision) => {
                (!plan.is_moving).then_some(true)
            }
            _ => Some(false),
        });
        match ended.await {
            Some(true) => Ok(()),
            Some(false) => Err(budget.unknown(id)),
            None => Err(budget.timeout(id)),
        }
    }

    async fn drop_plan(
        &self,
        id: GroupId,
        plan: &GroupPlan,
        budget: &mut RetryBudget,
    ) -> Result<(), GroupError> {
        let change = CatalogCommand::Remove { group: id, generation: plan.generation };
        let revision = self.client.change(&change, budget).await?;
        self.client.until((id, revision), budget, |_| Some(())).await;
        Ok(())
    }
}

impl WeakFleet {
    fn upgrade(&self) -> Option<Fleet<()>> {
        Some(Fleet { client: self.client.upgrade()?, timeout: self.timeout, state: PhantomData })
    }
}

/// Starts the groups and their background work on a node whose main group runs. Stops the node if that fails.
///
/// The future is boxed, because the body of an `async fn` would be compiled in the crate of each application.
fn start_groups(
    builder: Builder,
    limits: Limits,
    node: Node<()>,
    catalog: Arc<Catalog>,
    states: StateSource,
    wake_version: Option<u32>,
) -> BoxFuture<'static, Result<Fleet<()>, StartError>> {
    Box::pin(async move {
        if builder.members.is_empty() && node.inner().is_rejoining() {
            node.shutdown().await;
            return Err(ConfigError::RejoinsWithoutAddress.into());
        }
        let (started, starting) = quorate::watch::channel(None);
        let placements = CatalogPlacements { node: builder.id, catalog: catalog.clone(), starting };
        node.inner().local.fleet().set_placements(Box::new(placements));
        node.inner().backups.leave_to_fleet();
        let (dir, timeout) = (builder.data_dir.clone(), builder.timeouts.request);
        let (progress, loads) = tokio::sync::mpsc::channel(1);
        let start = start::start(builder, limits, node.clone(), catalog, states, wake_version, progress);
        match Box::pin(start).await {
            Ok(client) => {
                let fleet = Fleet::<()> { client: Arc::new(client), timeout, state: PhantomData };
                fleet.serve_queries();
                node.inner().verifier.set_groups(Box::new(fleet.downgrade()));
                fleet.run_timers();
                fleet.watch_health();
                fleet.watch_start(started);
                fleet.repair_replicas();
                fleet.balance_groups();
                fleet.save_superseded(dir);
                start::until_loaded(&fleet.client.setup, loads).await;
                if let Some(within) = node.inner().joining.deferred_promotion() {
                    node.inner().vote_when_ready(within).await;
                }
                Ok(fleet)
            }
            Err(error) => {
                node.abort().await;
                Err(error)
            }
        }
    })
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

/// Former name of [`HealthProblem`].
#[deprecated(note = "renamed to `HealthProblem`")]
pub use HealthProblem as Illness;
