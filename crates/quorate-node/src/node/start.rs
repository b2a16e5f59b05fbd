//! Starts a node: locks the data directory, listens, opens the storage, builds the library and the main group, and then bootstraps,
//! joins or resumes a cluster. "A start" in `ARCHITECTURE.md` describes the steps.

use std::sync::Arc;
use std::time::Duration;

use quorate::async_runtime::WatchReceiver as _;
use quorate::raft::Failover;
use quorate::storage::RaftLogStorage as _;
use quorate::{Config, SnapshotPolicy, StepDownPolicy, watch};
use quorate_grpc::{Transport, TransportOptions};
use quorate_host::memory::MemoryShare;
use tokio::time::Instant;

use crate::api::builder::{Builder, Fresh, millis};
use crate::api::error::{BootstrapError, ConfigError, StartError, StopReason};
use crate::api::member::Member;
use crate::cluster::fleet_hooks::FleetRole;
use crate::cluster::local_member::LocalMember;
use crate::cluster::roster::{ForeignHandshakes, NodeRoster};
use crate::cluster::type_exchange;
use crate::joining::VoteIntent;
use crate::lifecycle::Lifecycle;
use crate::main_group::{MainGroup, OpenedResources};
use crate::network::certificates::Certificates;
use crate::network::listen::listen;
use crate::network::security::Security;
use crate::node::row_check::{check_rows, refusal};
use crate::observe::{recorder, survey};
use crate::state::checks::audit::Audited;
use crate::state::checks::command_types::{CommandTypes, ProgramCommands, data_of_single_group};
use crate::state::checks::divergences::MAIN;
use crate::state::records::entry::NodeEntry;
use crate::state::records::raft_types::NodeConfig;
use crate::state::replicated::ReplicatedState;
use crate::state::replicated::apply::{NodeApplier, Raft};
use crate::state::replicated::backing::StoreFactory;
use crate::storage::audit_files::{CHECKSUMS, DIVERGED};
use crate::storage::conversion::Conversion;
use crate::storage::folders::FOLDERS;
use crate::storage::identity::DirectoryIdentity;
use crate::storage::incarnations::Incarnations;
use crate::storage::open::NodeStorage;
use crate::storage::quarantine::RepairMarker;
use crate::storage::skip::skip;
use crate::storage::time_file::TimeRecord;
use crate::storage::{join_file, log_only};
use quorate_host::probe::Probes;
use quorate_host::{Host, file_system};

/// Maximum number of entries in one append request.
const PAYLOAD_ENTRIES_MAX: u64 = 1024;

/// Maximum number of connections from other nodes. Each opens one for control and one for bulk data, and a leader up to two raw ones too.
/// The limit leaves file descriptors for the next segment of the log, even if the process may have only 1024.
const PEER_CONNECTIONS_MAX: usize = 256;
/// Interval between checks whether another process has released the data directory.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running node.
pub(crate) struct RunningNode {
    pub(crate) group: Arc<MainGroup>,
    /// Shared by the handles of the node. The node stops when this is dropped.
    pub(crate) handles: watch::Sender<()>,
    /// Turns true when the node has stopped, and has closed everything.
    pub(crate) down: watch::Receiver<bool>,
}

/// What the data directory was before the node listened. From then on, a member can add the node at any moment.
#[derive(Clone, Copy)]
struct FoundDirectory {
    /// It belongs to no cluster.
    is_fresh: bool,
    /// It has created its cluster.
    has_bootstrapped: bool,
    /// This program has not been compared with those of the other members.
    is_program_changed: bool,
}

impl FoundDirectory {
    fn of(identity: &DirectoryIdentity, types: Option<&CommandTypes>) -> Self {
        let is_fresh = identity.cluster_id().is_none();
        Self {
            is_fresh,
            has_bootstrapped: identity.has_bootstrapped(),
            is_program_changed: !is_fresh && types.is_some_and(|types| !*types.is_compared.borrow()),
        }
    }
}

/// Starts a node with the options of its builder. Returns when it has entered its cluster, and stops it if that fails.
pub(crate) async fn start(
    options: Builder,
    machines: StoreFactory,
    commands: ProgramCommands,
) -> Result<RunningNode, StartError> {
    // Before the identity counts this start, so that a refusal changes nothing.
    type_exchange::check_directory(&options, &commands).await?;
    let identity = Arc::new(when_free(&options, open_identity).await?);
    let types = type_exchange::open(&options, commands, identity.clone()).await?;

    // The usual error would offer to skip the entry.
    let is_other_kind = may_be_single_group(&options, types.as_deref());
    let explain = |error| match error {
        StartError::Stopped(StopReason::CannotApply { .. }) if is_other_kind => data_of_single_group(),
        error => error,
    };

    let (options, machines) = keep_log_only(options, machines, &identity).await?;
    let found = FoundDirectory::of(&identity, types.as_deref());
    let mut running = open(&options, machines, identity, types).await.map_err(explain)?;
    let awaits_check = running.group.local.state().is_paused();
    running.group.start_work();
    running.group.local.lifecycle().spawn(recorder::record(running.group.clone()));

    let entered = async {
        // First, so that a program that is refused has not announced its command version.
        if awaits_check {
            finish_check(&running.group).await?;
        }
        enter(&running.group, &options, found).await
    };
    if let Err(error) = entered.await {
        running.group.local.lifecycle().stop(StopReason::Shutdown);
        // An error means that the node's task has ended, and so has the node.
        let _ = running.down.wait_for(|down| *down).await;
        return Err(explain(error));
    }
    Ok(running)
}

/// Checks a changed program against the rest of the rows, and then applies the entries that have waited.
async fn finish_check(group: &MainGroup) -> Result<(), StartError> {
    let step = || group.local.state().backing.ask_store(|store| store.check_rows());
    group.state_repair.resume_after(check_rows(&group.checks, group.local.lifecycle(), step)).await
}

/// Whether a fleet starts in the directory of a single group. That is allowed if the directory holds no data. But the record of 0.1.3
/// shows no use of its command type, so only the snapshot or an entry reveals the mistake.
fn may_be_single_group(options: &Builder, types: Option<&CommandTypes>) -> bool {
    options.has_groups && types.is_none()
}

/// Opens a group that serves other nodes, and does nothing else in the background yet.
pub(crate) async fn open(
    options: &Builder,
    machines: StoreFactory,
    identity: Arc<DirectoryIdentity>,
    types: Option<Arc<CommandTypes>>,
) -> Result<RunningNode, StartError> {
    let security = Security::open(options)?;
    let (listener, peer_addr) = listen(options, &security).await?;
    let member = Member {
        uid: identity.uid(),
        peer_addr,
        client_addr: options.client_addr.clone(),
        command_version: Some(machines.command_version()),
    };

    let mut storage =
        when_free(options, |options| NodeStorage::open(options, identity.clone(), machines.clone())).await?;
    skip(&options.skipped, &identity, &mut storage).await?;
    let conversion = Conversion::of(&storage, &identity)?;
    let NodeStorage { replicated, mut log, snapshots, space, .. } = storage;
    let is_other_kind = may_be_single_group(options, types.as_deref());
    prepare_state(options, &identity, &replicated, types).await?;
    snapshots.node.get_or_init(|| (Arc::downgrade(&replicated), options.timeouts.election_max));

    // The roster notes handshakes with foreign nodes in `reports`, and the incarnations of other members in `starts`.
    let lifecycle = Lifecycle::default();
    let reports = Arc::new(ForeignHandshakes::default());
    let starts = Arc::new(Incarnations::open(&options.data_dir));
    // Only whether the builder names members to join. The file `joining` means that the node wants a promotion.
    let is_joining = !options.members.is_empty();
    let roster = NodeRoster::new(
        identity.clone(),
        replicated.clone(),
        starts.clone(),
        reports.clone(),
        lifecycle.clone(),
        is_joining,
    );
    let transport = transport(options, &member, &identity, roster, &security);
    let certificates = Arc::new(Certificates::new(options, &security, transport.clone()));
    let repair = Arc::new(RepairMarker::of(&options.data_dir));
    let probes = probe(options).await?;

    let clock = time_record(options).await;
    let reader = log.get_log_reader().await;
    let raft = Raft::build(
        options.id,
        Arc::new(library_config(options, &machines, repair.is_running())),
        transport.network::<NodeConfig, _>(options.id, snapshots.clone()).with_entry_bytes(NodeEntry::bytes),
        log,
        NodeApplier::new(replicated.clone(), snapshots.clone()),
    );
    let raft = match raft.await {
        Ok(raft) => raft,
        Err(_) if is_other_kind && replicated.has_unreadable_snapshot() => return Err(data_of_single_group()),
        Err(error) => return Err(replicated.start_error(&error)),
    };
    if let Some(conversion) = conversion {
        conversion.finish_after_replay(&options.data_dir, &lifecycle).await?;
    }
    adapt_library(&raft);
    // With this term, the roster can tell whether a leader was elected since the start.
    starts.begin(raft.metrics().borrow_watched().current_term);

    let local = LocalMember::new(
        member,
        identity,
        raft,
        replicated,
        options.timeouts,
        lifecycle,
        FleetRole::new(options.has_groups),
    );
    let parts = OpenedResources {
        local,
        log: reader,
        snapshots,
        space,
        repair,
        probes,
        transport,
        reports,
        certificates,
        clock,
    };
    let group = MainGroup::new(parts, options);
    let (handles, last_handle) = watch::channel(());
    let down = group.serve(security.incoming(listener), last_handle, survey::report);
    Ok(RunningNode { group, handles, down })
}

#[cfg(feature = "testing")]
tokio::task_local! {
    /// Set by a test cluster around the start of a node.
    pub(crate) static OBSERVER: crate::state::checks::audit::ApplyObserver;
}

/// Gives the state its options, and what the last run has left for comparisons. This must precede the replay of the log.
async fn prepare_state(
    options: &Builder,
    identity: &DirectoryIdentity,
    state: &ReplicatedState,
    types: Option<Arc<CommandTypes>>,
) -> Result<(), StartError> {
    state.set_may_block(options.state_may_block);
    if state.is_on_disk() && state.application.schema_version().is_some() {
        let progress = state.backing.ask_store(|store| store.check_rows()).await.map_err(refusal)?;
        state.set_paused(progress.is_some());
    }

    let dir = options.data_dir.clone();
    let cluster = identity.cluster_id();
    let read = move || (CHECKSUMS.read(&dir, cluster).remove(&MAIN), DIVERGED.read(&dir, cluster));
    let (checkpoint, diverged) = Host::default().blocking(read).await.unwrap_or_default();
    state.audit().compare_with(options.verify_every.and(checkpoint));
    for (key, divergence) in diverged {
        state.divergences.insert(key, divergence);
    }
    #[cfg(feature = "testing")]
    drop(OBSERVER.try_with(|observer| state.audit().observer.set(observer.clone())));

    let Some(types) = types else { return Ok(()) };
    // A state on disk has loaded its keys already.
    types.check_keys(&state.position().extras.keys)?;
    state.set_command_types(types);
    Ok(())
}

async fn time_record(options: &Builder) -> Option<TimeRecord> {
    let dir = options.data_dir.clone();
    Host::default().blocking(move || TimeRecord::read(&dir)).await.unwrap_or_default()
}

/// The options and the state machine of this start: a node that was log-only stays so.
async fn keep_log_only(
    options: Builder,
    machines: StoreFactory,
    identity: &DirectoryIdentity,
) -> Result<(Builder, StoreFactory), StartError> {
    let is_log_only = log_only::settle(&options, identity.cluster_id().is_none()).await?;
    if !is_log_only {
        return Ok((options, machines));
    }

    // The handle of a node needs a state, even if the node is log-only.
    log_only::show_empty_state(&options, &machines).await?;
    Ok((options.log_only(), StoreFactory::LogOnly { command_version: machines.command_version() }))
}

/// Starts the disk probes.
async fn probe(options: &Builder) -> Result<Probes, StartError> {
    let dir = options.data_dir.clone();
    let stall_max = options.timeouts.election_max.saturating_mul(2);
    let started = Host::default().blocking(move || Probes::start(&dir, &FOLDERS, stall_max)).await;
    started.and_then(|started| started).map_err(|error| StartError::io("watch", &options.data_dir, &error))
}

/// Sets up the connections to other nodes.
fn transport(
    options: &Builder,
    member: &Member,
    identity: &DirectoryIdentity,
    roster: NodeRoster,
    security: &Security,
) -> Transport {
    let usual = TransportOptions::default();
    // A simulation may stretch the interval.
    let keep_alive_interval = options.host.paced(usual.keep_alive_interval);
    let append_in_flight_bytes_max = MemoryShare::one_in(32).bytes(usual.append_in_flight_bytes_max);
    Transport::with_connector(
        quorate_grpc::Identity {
            node_id: options.id.to_string(),
            uid: member.uid.0,
            incarnation: identity.incarnation(),
            address: member.peer_addr.clone(),
        },
        Arc::new(roster),
        TransportOptions {
            connections_max: PEER_CONNECTIONS_MAX,
            keep_alive_interval,
            append_in_flight_bytes_max,
            ..usual
        },
        security.connector(),
    )
}

/// Opens a part of the data directory, and waits while another process has locked it. A node that is stopping first transfers
/// leadership and finishes its writes, and the next process may be started before that is done.
pub(crate) async fn when_free<T, F>(options: &Builder, open: impl Fn(Builder) -> F) -> Result<T, StartError>
where
    F: Future<Output = Result<T, StartError>>,
{
    let deadline = Instant::now() + options.bind_timeout;
    let mut warned = false;
    loop {
        match open(options.clone()).await {
            Err(error @ StartError::DataDirLocked { .. }) if Instant::now() < deadline => {
                if !std::mem::replace(&mut warned, true) {
                    let seconds = options.bind_timeout.as_secs_f32();
                    tracing::warn!(%error, "waiting up to {seconds} s for that process to end");
                }
                tokio::time::sleep(LOCK_POLL_INTERVAL).await;
            }
            opened => return opened,
        }
    }
}

pub(crate) async fn open_identity(options: Builder) -> Result<DirectoryIdentity, StartError> {
    let dir = options.data_dir.clone();
    let id = options.id;
    let may_create = options.fresh != Fresh::Refuse;
    let votes = options.votes;
    let needs_cache_flush = options.needs_cache_flush;
    let opened = Host::default()
        .blocking(move || {
            let identity = DirectoryIdentity::open(&dir, id, may_create)?;
            if needs_cache_flush && file_system::lacks_cache_flush(&dir) {
                return Err(ConfigError::NoCacheFlush.into());
            }
            // Before the node listens: from then on, it can get a cluster at any moment. A directory that has run before may be a
            // learner without knowing it, so it gets the intent to vote only from its join (`VoteIntent::UnlessMember`).
            let is_first_start = identity.incarnation() == 1;
            if identity.cluster_id().is_none() && (is_first_start || !votes) {
                join_file::set_joining(&dir, votes).map_err(|error| StartError::io("write", &dir, &error))?;
            }
            file_system::warn_of(&dir);
            Ok(identity)
        })
        .await;
    opened.unwrap_or_else(|error| {
        Err(StartError::Io { action: "open", path: options.data_dir, cause: error.to_string() })
    })
}

/// Bootstraps, joins or resumes a cluster, as the builder says.
async fn enter(group: &Arc<MainGroup>, options: &Builder, found: FoundDirectory) -> Result<(), StartError> {
    let FoundDirectory { is_fresh, has_bootstrapped, is_program_changed } = found;
    let joining = &group.joining;
    let intent = if options.votes { VoteIntent::UnlessMember } else { VoteIntent::Unchanged };

    match &options.fresh {
        Fresh::Bootstrap if is_fresh => match joining.bootstrap(Duration::MAX).await {
            // All nodes can be started with the same options: one of them bootstraps the cluster, and the
            // others join it.
            Err(BootstrapError::OthersHaveCluster { .. }) => {
                joining.join(&options.members, intent, Duration::MAX).await?
            }
            // A member has added this node since.
            Err(BootstrapError::AlreadyInitialized { .. }) => {}
            bootstrapped => bootstrapped?,
        },
        Fresh::Join if is_fresh => joining.join(&options.members, intent, Duration::MAX).await?,
        // The node may have crashed after it stored the cluster id, and before it wrote the first entry.
        _ if has_bootstrapped && !group.log_repair.is_running() => joining.complete_bootstrap().await?,
        _ => {}
    }

    group.foreign_nodes.refuse_second_restore(&options.data_dir).await?;
    type_exchange::finish_start(&group.local, &group.peers, is_program_changed).await?;
    group.start_work_of_member(options.attributes.clone());

    if options.votes && group.local.cluster_id().is_some() && joining.is_joining().await {
        // A node that restarts serves at once. A new node first waits for its promotion, up to the join timeout.
        let within = if is_fresh { options.timeouts.join } else { Duration::ZERO };
        if options.has_groups {
            // The promotion may wait for groups to move here, so the fleet must run first.
            joining.defer_promotion(within);
        } else {
            joining.vote_when_ready(within).await;
        }
    }
    Ok(())
}

/// Sets what [`Config`] has no field for.
fn adapt_library(raft: &Raft) {
    raft.runtime_config().failover(Failover::WithoutLease);
    // The node decides by itself how many bytes of the log it keeps.
    raft.runtime_config().keep_all_for_catch_up();
}

fn library_config(options: &Builder, machines: &StoreFactory, is_repairing: bool) -> Config {
    Config {
        cluster_name: "quorate".to_owned(),
        heartbeat_interval: millis(options.timeouts.heartbeat),
        election_timeout_min: millis(options.timeouts.election_min),
        election_timeout_max: millis(options.timeouts.election_max),
        enable_pre_vote: Some(true),
        // A member that lacks entries which it has acknowledged must not lead, even if it led before.
        enable_elect: !is_repairing,
        enable_leader_restore: Some(!is_repairing),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.snapshot_every),
        max_in_snapshot_log_to_keep: machines.entries_to_keep(options.snapshot_keep),
        replication_lag_threshold: options.limits.learner_lag,
        max_payload_entries: PAYLOAD_ENTRIES_MAX,
        // `Proposals` limits the proposals. If one waited in the library's channel, its outcome would be unknown
        // after a timeout.
        api_channel_size: Some(tokio::sync::Semaphore::MAX_PERMITS as u64),
        // A leader removes itself if no present voter can take over. It must then step down at once, because the new voters refuse it
        // as soon as they have applied its removal.
        removed_leader_step_down: StepDownPolicy::After(0),
        ..Config::default()
    }
}
