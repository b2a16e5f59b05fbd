//! The second half of a fleet's start, once the main group runs: opens the shared log and the replicas,
//! spawns the driver and the background work, and waits for the states. Begin with [`start_groups`].

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::impls::TokioRuntime;
use quorate::{AsyncRuntime as _, watch};
use quorate_host::memory::MemoryShare;
use quorate_host::{Host, fs};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::conversion::keep_snapshots;
use crate::api::builder::{Builder, GroupLimits};
use crate::api::error::{ConfigError, StartError, StopReason};
use crate::api::member::Uid;
use crate::fleet::client::FleetClient;
use crate::fleet::client::timed::TimedClient;
use crate::fleet::model::catalog::Catalog;
use crate::fleet::model::catalog::placements::CatalogPlacements;
use crate::fleet::model::types::Limits;
use crate::fleet::operations::balance::task::Balancer;
use crate::fleet::operations::migrations::MigrationTask;
use crate::fleet::operations::observe::alarms::{HealthAlarm, watch_limits};
use crate::fleet::operations::observe::ready::Readiness;
use crate::fleet::operations::query_server::QueryServer;
use crate::fleet::operations::recovery::superseded::SupersededTask;
use crate::fleet::operations::repair::Repair;
use crate::fleet::operations::timers::TimerTask;
use crate::fleet::operations::verify::GroupVerifier;
use crate::fleet::runtime::context::{Clocks, Setup, options_of};
use crate::fleet::runtime::driver::{DriverRequest, FleetDriver, OpenedReplicas};
use crate::fleet::runtime::reclaim::keep_reclaiming;
use crate::fleet::store::engine::slots::{OpenEngine, Slots};
use crate::fleet::store::replica_state::NewState;
use crate::node::Node;
use crate::node::row_check::check_rows;
use crate::node::start::when_free;
use crate::state::application::error::is_damage;
use crate::storage::audit_files::CHECKSUMS;
use crate::storage::folders::{FOLDERS, GROUPS};
use crate::storage::groups_folder::{GroupStorage, OpenError};
use crate::storage::join_file::is_returning;
use crate::storage::state_folders::STATE;

/// Maximum callers' requests that wait for the driver. Further callers wait.
const DRIVER_REQUESTS_MAX: usize = 1024;
/// Pause before the next attempt to read the shared log.
const READ_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Where the states of the groups are.
pub(crate) enum StateSource {
    Memory(NewState),
    Disk(OpenEngine),
}

/// The files of the groups. Dropping this blocks.
struct OpenStorage {
    files: GroupStorage,
    new_state: NewState,
}

impl OpenStorage {
    /// Closing the log waits for its last writes. With `syncs`, a storage engine first makes all its transactions durable.
    async fn close(self, host: &Host, syncs: bool) {
        let close = move || {
            if syncs
                && let NewState::Disk(slots) = &self.new_state
                && let Err(error) = slots.call(|engine| engine.sync())
            {
                tracing::warn!(%error, "the states were not synced; the next start applies their last commands again");
            }
            drop(self);
        };
        let _ = host.blocking(close).await;
    }
}

impl Drop for OpenStorage {
    /// The engine is closed first, because the lock of the log keeps the next start from opening it.
    fn drop(&mut self) {
        if let NewState::Disk(slots) = &self.new_state {
            slots.close();
        }
    }
}

/// Starts the groups and their background work on a node whose main group runs. Stops the node if that fails.
///
/// The future is boxed, because the body of an `async fn` would be compiled in the crate of each application.
pub(super) fn start_groups(
    builder: Builder,
    limits: Limits,
    node: Node<()>,
    catalog: Arc<Catalog>,
    states: StateSource,
    clocks: Clocks,
) -> BoxFuture<'static, Result<TimedClient, StartError>> {
    Box::pin(async move {
        if builder.members.is_empty() && node.inner().is_rejoining() {
            node.shutdown().await;
            return Err(ConfigError::RejoinsWithoutAddress.into());
        }

        // The main group now asks the catalog about placements, and refuses backups of its own state.
        let (started, starting) = watch::channel(None);
        let placements = CatalogPlacements { node: builder.id, catalog: catalog.clone(), starting };
        node.inner().local.fleet().set_placements(Box::new(placements));
        node.inner().backups.leave_to_fleet();

        let dir = builder.data_dir.clone();
        let timeout = builder.timeouts.request;
        let (progress, loads) = mpsc::channel(1);
        let opening = start_driver(builder, limits, node.clone(), catalog, states, clocks, progress);
        let client = match Box::pin(opening).await {
            Ok(client) => TimedClient::new(client, timeout),
            Err(error) => {
                node.abort().await;
                return Err(error);
            }
        };
        spawn_background_work(&client, dir);

        if let Err(error) = finish_check(&client).await {
            node.abort().await;
            // The next start must find the files closed.
            let _ = client.down.clone().wait_for(|down| *down).await;
            return Err(error);
        }
        // Only now, because it may announce this node to the leader.
        Readiness::spawn(&client, started);
        until_loaded(&client.setup, loads).await;
        if let Some(within) = node.inner().joining.deferred_promotion() {
            node.inner().vote_when_ready(within).await;
        }
        Ok(client)
    })
}

/// All of this work ends with the node, and none of it keeps the node running.
fn spawn_background_work(client: &TimedClient, dir: PathBuf) {
    QueryServer::spawn(client);
    GroupVerifier::register(client);
    TimerTask::spawn(client);
    MigrationTask::spawn(client);
    HealthAlarm::spawn(client);
    watch_limits(client);
    Repair::spawn(client);
    Balancer::spawn(client);
    SupersededTask::spawn(client, dir);
}

/// Opens the replicas, and runs the driver until the node stops. See [`until_loaded`] for `progress`.
async fn start_driver(
    builder: Builder,
    limits: Limits,
    node: Node<()>,
    catalog: Arc<Catalog>,
    states: StateSource,
    clocks: Clocks,
    progress: mpsc::Sender<()>,
) -> Result<FleetClient, StartError> {
    if node.is_log_only() {
        return Err(ConfigError::NotForGroups { what: "a log-only node" }.into());
    }

    let is_returning = read_is_returning(&builder).await?;
    let storage = open_storage(&builder, &node, &catalog, limits, states).await?;
    let setup = new_setup(&builder, limits, &node, catalog, &storage, clocks, is_returning);

    let opening = with_checkpoints(&setup, &builder, &node).await;
    let opened = open_replicas(opening, progress, builder.bind_timeout).await;
    match opened {
        Ok(opened) => Ok(spawn_driver(node, setup, builder.limits, opened, storage)),
        Err(error) => {
            storage.close(&builder.host, false).await;
            Err(error)
        }
    }
}

/// Whether the data directory may have [superseded](crate::fleet::operations::recovery::superseded) replicas.
async fn read_is_returning(builder: &Builder) -> Result<bool, StartError> {
    let dir = builder.data_dir.clone();
    let read = move || is_returning(&dir).map_err(|error| StartError::io("read", &dir, &error));
    builder.host.blocking(read).await.map_err(|error| StartError::Storage { cause: error.to_string() })?
}

/// Collects what the driver, the replicas and the client share.
fn new_setup(
    builder: &Builder,
    limits: Limits,
    node: &Node<()>,
    catalog: Arc<Catalog>,
    storage: &OpenStorage,
    clocks: Clocks,
    is_returning: bool,
) -> Setup {
    let state = node.inner().local.state();
    node.inner().space.memory.keys.lower_limit(limits.key_bytes);
    let session_bytes = MemoryShare::one_in(32).bytes_u64(limits.session_bytes);
    let setup = Setup {
        node: builder.id,
        host: builder.host.clone(),
        options: options_of(builder),
        limits: Limits { session_bytes, ..limits },
        new_state: storage.new_state.clone(),
        clocks,
        timers: Arc::default(),
        migrating: Arc::default(),
        deduplication: Default::default(),
        queued_bytes_max: MemoryShare::one_in(16).bytes_u64(64 << 20),
        command_types: state.command_types().cloned(),
        log: storage.files.log.clone(),
        snapshots: storage.files.snapshots.clone(),
        catalog,
        unreachable: Arc::default(),
        is_returning,
        checkpoints: Arc::default(),
        #[cfg(feature = "testing")]
        probe: crate::fleet::runtime::probe::PROBE.try_with(Arc::clone).ok(),
    };
    setup.log.reuse_segments();
    with_scratch(setup)
}

/// Adds the checksums that the verifier has stored. Only the replicas that open at the start need them.
async fn with_checkpoints(setup: &Setup, builder: &Builder, node: &Node<()>) -> Setup {
    let dir = builder.data_dir.clone();
    let cluster = node.cluster_id();
    let stored = builder.host.blocking(move || CHECKSUMS.read(&dir, cluster)).await;
    let checkpoints = match stored {
        Ok(stored) if builder.verify_every.is_some() => Arc::new(stored),
        _ => Arc::default(),
    };
    Setup { checkpoints, ..setup.clone() }
}

/// Spawns the driver, and a task that closes the storage after the driver has ended.
fn spawn_driver(
    node: Node<()>,
    setup: Setup,
    limits: GroupLimits,
    opened: OpenedReplicas,
    storage: OpenStorage,
) -> FleetClient {
    let (requests, received) = mpsc::channel(DRIVER_REQUESTS_MAX);
    let lifecycle = node.inner().local.lifecycle().clone();
    let reclaiming = keep_reclaiming(requests.clone());
    lifecycle.spawn(async { _ = reclaiming.await });

    let driver = FleetDriver::new(setup.clone(), node.inner(), setup.catalog.clone(), opened, received);
    let driver = TokioRuntime::spawn(driver.run());

    let (is_down, down) = watch::channel(false);
    let host = setup.host.clone();
    TokioRuntime::spawn(async move {
        if let Err(error) = driver.await {
            lifecycle.stop(StopReason::Fatal { cause: format!("the task of the groups failed: {error}") });
        }
        storage.close(&host, lifecycle.is_graceful_stop()).await;
        is_down.send_replace(true);
    });
    FleetClient::new(node, setup, limits, requests, down)
}

/// Checks a changed program against the rows of all groups, and then lets the replicas load their states.
async fn finish_check(client: &TimedClient) -> Result<(), StartError> {
    let node = client.inner();
    if !node.checks_rows_of_groups() {
        return Ok(());
    }

    if let NewState::Disk(slots) = &client.setup.new_state {
        let step = || {
            let slots = slots.clone();
            async move { Host::default().blocking(move || slots.check_rows()).await? }
        };
        check_rows(&node.checks, node.local.lifecycle(), step).await?;
    }
    node.start_announcing();
    // If the driver has ended, the caller's next request fails.
    drop(client.requests.send(DriverRequest::RowsChecked).await);
    Ok(())
}

/// Waits until all states are loaded, or no load has finished for an election timeout.
///
/// The node already takes part in its groups. But an application that calls them right after the start would run into its timeouts while
/// thousands of replicas wait for their load.
async fn until_loaded(setup: &Setup, mut progress: mpsc::Receiver<()>) {
    let stall_max = setup.options.election_timeout_max;
    while tokio::time::timeout(stall_max, progress.recv()).await == Ok(Some(())) {}
}

async fn open_storage(
    builder: &Builder,
    node: &Node<()>,
    catalog: &Catalog,
    limits: Limits,
    states: StateSource,
) -> Result<OpenStorage, StartError> {
    let owner = node.member().uid;
    let files = open_log(builder, owner, limits).await?;
    if matches!(states, StateSource::Disk(_))
        && let Err(error) = keep_snapshots(&builder.data_dir, node, catalog, &files).await
    {
        // Closing the log blocks.
        let _ = builder.host.blocking(move || drop(files)).await;
        return Err(error);
    }

    let dir = builder.data_dir.clone();
    let eligibility = node.inner().eligibility.clone();
    let open = move || {
        // At a first start, the folder of the groups did not exist when the probes began.
        eligibility.probes().add(&dir, &FOLDERS).map_err(|error| StartError::io("watch", &dir, &error))?;
        Ok(OpenStorage { new_state: open_states(states, &dir.join(GROUPS), owner, &files)?, files })
    };
    builder.host.blocking(open).await.map_err(|error| StartError::Storage { cause: error.to_string() })?
}

/// Blocks.
fn open_states(
    states: StateSource,
    groups: &Path,
    owner: Uid,
    files: &GroupStorage,
) -> Result<NewState, StartError> {
    let dir = groups.join(STATE);
    let open = match states {
        StateSource::Memory(_) if fs::is_dir(&dir) => return Err(StartError::StateOnDisk { dir }),
        StateSource::Memory(new_state) => return Ok(new_state),
        StateSource::Disk(open) => open,
    };

    let created = fs::create_private_dir_all(&dir).and_then(|()| fs::sync(groups));
    created.map_err(|error| StartError::io("create", &dir, &error))?;

    Slots::open(open, &dir, owner, files).map(NewState::Disk).map_err(|error| engine_refusal(&dir, &error))
}

/// Explains why the storage engine has not opened.
///
/// The node does not set a damaged engine aside by itself. The engine may hold the last copy of a group, and a faulty program would
/// make all nodes give up their states at once.
fn engine_refusal(dir: &Path, error: &io::Error) -> StartError {
    let condition = match error.kind() {
        io::ErrorKind::StorageFull => return StartError::io("open", dir, error),
        // The files need another program. The advice to move them away would cost intact data.
        io::ErrorKind::Unsupported => {
            return StartError::Storage {
                cause: format!("cannot open the storage engine in {}: {error}", dir.display()),
            };
        }
        _ if is_damage(error) => "To replace the damaged files",
        _ => "Remove the cause, and start the node again. Only if the files are beyond repair",
    };
    let cause = format!(
        "cannot open the storage engine in {}: {error}. {condition}, check that each group has a quorum on the other nodes, and move \
         that folder away: the next start fetches the other copies. Keep the folder until all groups are healthy",
        dir.display()
    );
    StartError::Storage { cause }
}

/// Opens the shared log, and repeats that after a failed read until the bind timeout.
async fn open_log(builder: &Builder, owner: Uid, limits: Limits) -> Result<GroupStorage, StartError> {
    let started = Instant::now();
    loop {
        let opened = when_free(builder, |builder| async move {
            let open = move || GroupStorage::open(&builder.data_dir, owner, limits.log_bytes);
            match builder.host.blocking(open).await {
                Ok(Err(OpenError::Refused(error))) => Err(error),
                opened => opened.map_err(|error| StartError::Storage { cause: error.to_string() }),
            }
        });
        match opened.await? {
            Err(OpenError::Unreadable { cause, .. }) if started.elapsed() < builder.bind_timeout => {
                tracing::warn!(%cause, "cannot read the log of the groups; trying again");
                sleep(READ_RETRY_INTERVAL).await;
            }
            opened => return opened.map_err(|error| StartError::Storage { cause: error.to_string() }),
        }
    }
}

/// Opens the replicas, and repeats that after a transient error until the `timeout`.
async fn open_replicas(
    setup: Setup,
    progress: mpsc::Sender<()>,
    timeout: Duration,
) -> Result<OpenedReplicas, StartError> {
    let started = Instant::now();
    loop {
        let opening = setup.clone();
        let progress = progress.clone();
        let opened = setup.host.blocking(move || OpenedReplicas::open(&opening, &progress)).await;
        match opened.map_err(|error| StartError::Storage { cause: error.to_string() })? {
            Ok(opened) => return Ok(opened),
            Err(error) if error.is_transient() && started.elapsed() < timeout => {
                tracing::warn!(cause = error.to_string(), "cannot open the replicas; trying again");
                sleep(setup.options.election_timeout_min).await;
            }
            Err(error) => return Err(StartError::Storage { cause: error.to_string() }),
        }
    }
}

/// Lets states in memory stream their snapshots.
fn with_scratch(setup: Setup) -> Setup {
    let NewState::Memory(new_state) = setup.new_state.clone() else { return setup };
    let scratch = setup.spool().scratch();
    let new_state = Arc::new(move |group| {
        let (application, typed) = new_state(group);
        application.set_scratch(scratch.clone());
        (application, typed)
    });
    Setup { new_state: NewState::Memory(new_state), ..setup }
}
