//! How a node of a service starts, and is restored and recovered, with its state in memory, on disk, or in many groups.

use std::path::Path;
use std::slice;
use std::sync::Arc;

use axum::Router;
use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use quorate_node::divergence::{Replay, ReplayError};
use quorate_node::fleet::{self, Fleet, GroupId, Limits, StorageEngine};
use quorate_node::membership::ClusterId;
use quorate_node::recovery::{BackupError, BackupInfo, BackupLocation, RecoverError, Recovered, Survivor};
use quorate_node::{Builder, Disk, DiskStateMachine, Failed, Node, NodeId, StartError, StateMachine};

use super::ServiceParts;
use super::running::RunningService;
use super::tables::{self, DumpTables, TableReader};
use crate::application::{Application, Hosted, Profile};
use crate::config::StatePlace;

pub(super) trait ServiceStorage<S, H = Node<S>>: Send + Sync {
    fn place(&self) -> &'static StatePlace {
        &StatePlace::Memory
    }

    fn profile(&self) -> &'static Profile {
        &Profile::SERVICE
    }

    fn has_groups(&self) -> bool {
        false
    }

    /// `None` unless the states are on tables.
    fn dump_tables(&self) -> Option<DumpTables> {
        None
    }

    fn start(&self, builder: Builder) -> BoxFuture<'static, Result<Started<S, H>, StartError>>;

    fn restore(
        &self,
        file: BackupLocation,
        dir: &Path,
        id: NodeId,
    ) -> Result<(ClusterId, BackupInfo), BackupError>;

    fn recover(&self, dir: &Path, others: &[Survivor], lose_entries: u64) -> Result<Recovered, RecoverError>;

    fn replay(&self, dir: &Path, backup: Option<BackupLocation>) -> Result<Vec<Replay>, ReplayError>;
}

/// A node that runs.
pub(super) struct Started<S, H = Node<S>> {
    pub(super) handle: H,
    pub(super) states: StartedStates<S>,
}

pub(super) enum StartedStates<S> {
    Node(Node<S>),
    Groups(Fleet<S>),
    /// The node of a catalog, with its groups and the application's routes to them.
    Catalog(Node<S>, Fleet<()>, Router, Arc<dyn TableReader>),
}

impl<S: StateMachine> From<Node<S>> for Started<S> {
    fn from(node: Node<S>) -> Self {
        Self { handle: node.clone(), states: StartedStates::Node(node) }
    }
}

/// Runs a fleet.
pub(super) struct InGroups<S> {
    start: Box<dyn Fn(Builder) -> BoxFuture<'static, Result<Fleet<S>, StartError>> + Send + Sync>,
    states: GroupStates<S>,
}

enum GroupStates<S> {
    /// Creates the empty state of a group.
    Memory(Arc<dyn Fn(GroupId) -> S + Send + Sync>),
    Disk,
}

/// Runs a fleet that only the application's routes reach.
pub(super) struct WithOwnRoutes<S>(
    pub(super) InGroups<S>,
    pub(super) Arc<dyn Fn(Fleet<S>) -> Router + Send + Sync>,
);

/// Creates an empty state.
pub(super) struct InMemory<F>(pub(super) F);

/// Opens the state in a folder.
pub(super) struct DiskStorage<S>(pub(super) Arc<dyn Fn(&Path) -> Result<S, Failed> + Send + Sync>);

impl<S: StateMachine, F: Fn() -> S + Send + Sync> ServiceStorage<S> for InMemory<F> {
    fn start(&self, builder: Builder) -> BoxFuture<'static, Result<Started<S>, StartError>> {
        Box::pin(builder.start(self.0()).map_ok(Started::from))
    }

    fn restore(
        &self,
        file: BackupLocation,
        dir: &Path,
        id: NodeId,
    ) -> Result<(ClusterId, BackupInfo), BackupError> {
        quorate_node::recovery::restore(file, dir, id, self.0())
    }

    fn recover(&self, dir: &Path, others: &[Survivor], lose_entries: u64) -> Result<Recovered, RecoverError> {
        quorate_node::recovery::recover(dir, others, lose_entries, self.0())
    }

    fn replay(&self, dir: &Path, _: Option<BackupLocation>) -> Result<Vec<Replay>, ReplayError> {
        Ok(vec![quorate_node::divergence::replay(dir, self.0())?])
    }
}

impl<S: DiskStateMachine> DiskStorage<S> {
    fn opener(&self) -> impl Fn(&Path) -> Result<S, Failed> + Send + Sync + use<S> {
        let open = self.0.clone();
        move |folder| open(folder)
    }
}

impl<S: DiskStateMachine> ServiceStorage<Disk<S>> for DiskStorage<S> {
    fn place(&self) -> &'static StatePlace {
        &StatePlace::Disk
    }

    fn dump_tables(&self) -> Option<DumpTables> {
        tables::dump_of::<Disk<S>>()
    }

    fn start(&self, builder: Builder) -> BoxFuture<'static, Result<Started<Disk<S>>, StartError>> {
        Box::pin(builder.start_on_disk(self.opener()).map_ok(Started::from))
    }

    fn restore(
        &self,
        file: BackupLocation,
        dir: &Path,
        id: NodeId,
    ) -> Result<(ClusterId, BackupInfo), BackupError> {
        quorate_node::recovery::restore_on_disk(file, dir, id, self.opener())
    }

    fn recover(&self, dir: &Path, others: &[Survivor], lose_entries: u64) -> Result<Recovered, RecoverError> {
        quorate_node::recovery::recover_on_disk(dir, others, lose_entries, self.opener())
    }

    fn replay(&self, dir: &Path, backup: Option<BackupLocation>) -> Result<Vec<Replay>, ReplayError> {
        Ok(vec![quorate_node::divergence::replay_on_disk(dir, backup, self.opener())?])
    }
}

impl<S: StateMachine> ServiceStorage<()> for WithOwnRoutes<S> {
    fn place(&self) -> &'static StatePlace {
        self.0.place()
    }

    fn profile(&self) -> &'static Profile {
        &Profile::GROUPS
    }

    fn has_groups(&self) -> bool {
        true
    }

    fn dump_tables(&self) -> Option<DumpTables> {
        tables::dump_of::<S>()
    }

    fn start(&self, builder: Builder) -> BoxFuture<'static, Result<Started<()>, StartError>> {
        let routes = self.1.clone();
        Box::pin(self.0.start(builder).map_ok(move |Started { handle: fleet, .. }| Started {
            handle: fleet.node().clone(),
            states: StartedStates::Catalog(
                fleet.node().clone(),
                fleet.untyped(),
                routes(fleet.clone()),
                tables::of_groups(fleet),
            ),
        }))
    }

    fn restore(
        &self,
        file: BackupLocation,
        dir: &Path,
        id: NodeId,
    ) -> Result<(ClusterId, BackupInfo), BackupError> {
        self.0.restore(file, dir, id)
    }

    fn recover(&self, dir: &Path, others: &[Survivor], lose_entries: u64) -> Result<Recovered, RecoverError> {
        self.0.recover(dir, others, lose_entries)
    }

    fn replay(&self, dir: &Path, backup: Option<BackupLocation>) -> Result<Vec<Replay>, ReplayError> {
        self.0.replay(dir, backup)
    }
}

impl<S: StateMachine> InGroups<S> {
    pub(super) fn in_memory(limits: Limits, new_state: Arc<dyn Fn(GroupId) -> S + Send + Sync>) -> Self {
        Self {
            states: GroupStates::Memory(new_state.clone()),
            start: Box::new(move |builder| {
                let new_state = new_state.clone();
                Box::pin(Fleet::start_with(builder, limits, move |group| new_state(group)))
            }),
        }
    }
}

impl<S: DiskStateMachine> InGroups<Disk<S>> {
    pub(super) fn on_disk<E: StorageEngine<State = S>>(
        limits: Limits,
        open: impl Fn(&Path) -> Result<E, Failed> + Send + Sync + 'static,
    ) -> Self {
        let open = Arc::new(open);
        Self {
            states: GroupStates::Disk,
            start: Box::new(move |builder| {
                let open = open.clone();
                Box::pin(Fleet::start_on_disk(builder, limits, move |folder: &Path| open(folder)))
            }),
        }
    }
}

impl<S: StateMachine> ServiceStorage<S, Fleet<S>> for InGroups<S> {
    fn place(&self) -> &'static StatePlace {
        match self.states {
            GroupStates::Memory(_) => &StatePlace::Memory,
            GroupStates::Disk => &StatePlace::Disk,
        }
    }

    fn profile(&self) -> &'static Profile {
        &Profile::SERVED_GROUPS
    }

    fn has_groups(&self) -> bool {
        true
    }

    fn dump_tables(&self) -> Option<DumpTables> {
        tables::dump_of::<S>()
    }

    fn start(&self, builder: Builder) -> BoxFuture<'static, Result<Started<S, Fleet<S>>, StartError>> {
        let started =
            |fleet: Fleet<S>| Started { handle: fleet.clone(), states: StartedStates::Groups(fleet) };
        Box::pin((self.start)(builder).map_ok(started))
    }

    fn restore(
        &self,
        _: BackupLocation,
        _: &Path,
        _: NodeId,
    ) -> Result<(ClusterId, BackupInfo), BackupError> {
        let cause =
            "groups are restored into a running cluster; start one, and use `group restore`".to_owned();
        Err(BackupError::NotRestored { what: "the backup".to_owned(), cause })
    }

    fn recover(&self, dir: &Path, others: &[Survivor], lose_entries: u64) -> Result<Recovered, RecoverError> {
        fleet::recover::<S>(dir, others, lose_entries)
    }

    fn replay(&self, dir: &Path, _: Option<BackupLocation>) -> Result<Vec<Replay>, ReplayError> {
        let GroupStates::Memory(new_state) = &self.states else { return Err(ReplayError::GroupsOnDisk) };
        let new_state = new_state.clone();
        fleet::replay(dir, move |group| new_state(group))
    }
}

impl<S: StateMachine, H: Clone + Send + Sync + 'static> ServiceParts<S, H> {
    pub(super) fn start_with_handle(
        &self,
        builder: Builder,
    ) -> BoxFuture<'static, Result<(H, Arc<dyn Hosted>), StartError>> {
        let builder = builder.application(self.name, self.version);
        let (service, starting) = (self.clone(), self.storage.start((self.configure)(builder)));
        Box::pin(
            starting.map_ok(|started| (started.handle.clone(), RunningService::hosted(service, started))),
        )
    }
}

impl<S: StateMachine, H: Clone + Send + Sync + 'static> Application for ServiceParts<S, H> {
    fn name(&self) -> &'static str {
        self.name
    }

    fn profile(&self) -> &'static Profile {
        self.storage.profile()
    }

    fn has_groups(&self) -> bool {
        self.storage.has_groups()
    }

    fn places(&self) -> &'static [StatePlace] {
        slice::from_ref(self.storage.place())
    }

    fn start(
        &self,
        builder: Builder,
        _: StatePlace,
    ) -> BoxFuture<'static, Result<Arc<dyn Hosted>, StartError>> {
        Box::pin(self.start_with_handle(builder).map_ok(|(_, hosted)| hosted))
    }

    fn restore(
        &self,
        _: StatePlace,
        file: BackupLocation,
        dir: &Path,
        id: NodeId,
    ) -> Result<(ClusterId, BackupInfo), BackupError> {
        self.storage.restore(file, dir, id)
    }

    fn recover(&self, dir: &Path, others: &[Survivor], lose_entries: u64) -> Result<Recovered, RecoverError> {
        self.storage.recover(dir, others, lose_entries)
    }

    fn replay(&self, dir: &Path, backup: Option<BackupLocation>) -> Result<Vec<Replay>, ReplayError> {
        self.storage.replay(dir, backup)
    }
}
