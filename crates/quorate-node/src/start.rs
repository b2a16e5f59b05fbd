//! Starting a node: identity, listener, storage, and then the Raft library.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate::AsyncRuntime as _;
use quorate::async_runtime::WatchReceiver as _;
use quorate::impls::TokioRuntime;
use quorate::storage::RaftLogStorage as _;
use quorate::{Config, SnapshotPolicy, StepDownPolicy, sessions};
use quorate_grpc::{CallHandler, CallRefusal, Caller, Transport, TransportOptions};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;

use crate::disk::identity::Identity;
use crate::disk::joining;
use crate::disk::log_only;
use crate::disk::repair::Repair;
use crate::disk::skip::skip;
use crate::disk::storage::Storage;
use crate::forward::question::QUESTION_KIND;
use crate::inner::Inner;
use crate::observe::survey::REPORT_KIND;
use crate::peers::batches::Batches;
use crate::peers::clocks::Clocks;
use crate::peers::contact::Contact;
use crate::peers::fitness::{FITNESS_KIND, Fitness, REACH_KIND};
use crate::peers::messages::{CALL_KIND, Call, Request};
use crate::peers::roster::NodeRoster;
use crate::peers::rounds::ReadRounds;
use crate::peers::serve::RaftRequests;
use crate::site::Listener;
use crate::site::listen::listen;
use crate::site::place;
use crate::site::probe::Probes;
use crate::site::security::Security;
use crate::state::apply::{LogReader, Machine, Raft};
use crate::state::command::{decode, encode};
use crate::state::entry::Entry;
use crate::state::limits::InFlight;
use crate::state::on_disk::Machines;
use crate::state::raft_types::{NodeConfig, SnapshotMetaOf, Vote};
use crate::tasks::standings::run_raft;
use crate::types::alarm::Checks;
use crate::types::builder::{Builder, Fresh, millis};
use crate::types::error::{BootstrapError, StartError, StopReason};
use crate::types::member::Member;
use crate::types::metrics::Meters;

/// Maximum number of entries in one append request.
const PAYLOAD_ENTRIES_MAX: u64 = 1024;

/// Maximum number of connections from other nodes. Each node has two. The limit leaves file descriptors for the next
/// segment of the log, even if the process may have only 1024.
const PEER_CONNECTIONS_MAX: usize = 256;
/// Interval between checks whether another process has released the data directory.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running node.
pub(crate) struct Running {
    pub(crate) inner: Arc<Inner>,
    /// The node stops when this is dropped.
    pub(crate) handles: watch::Sender<()>,
    pub(crate) down: watch::Receiver<bool>,
}

/// Starts a node with the options of its builder.
pub(crate) async fn start(options: Builder, machines: Machines) -> Result<Running, StartError> {
    let identity = Arc::new(when_free(&options, open_identity).await?);
    let (options, machines) = as_before(options, machines, &identity).await?;
    let security = Security::open(&options)?;
    let (listener, peer_addr) = listen(&options, &security).await?;
    let member = Member {
        uid: identity.uid(),
        peer_addr,
        client_addr: options.client_addr.clone(),
        command_version: Some(machines.command_version()),
    };
    let (fresh, founder) = (identity.cluster_id().is_none(), identity.is_founder());
    let open = |options| Storage::open(options, identity.clone(), machines.clone());
    let mut storage = when_free(&options, open).await?;
    skip(&options.skipped, &identity, &mut storage).await?;

    let (shared, log) = (storage.shared, storage.log.get_log_reader().await);
    let roster = NodeRoster::new(&options, identity.clone(), shared.clone());
    let transport = transport(&options, &member, &identity, roster.clone(), &security);
    let repair = Arc::new(Repair::of(&options.data_dir));
    let (probes, space) = (probe(&options).await?, storage.space);
    let fitness = Fitness::new(probes, space.clone(), repair.clone(), security.clone(), shared.clone());
    let raft = Raft::build(
        options.id,
        Arc::new(Config { enable_elect: !repair.is_running(), ..library_config(&options, &machines) }),
        transport
            .network::<NodeConfig, _>(options.id, storage.snapshots.clone())
            .with_entry_bytes(Entry::bytes),
        storage.log,
        Machine::new(shared.clone(), storage.snapshots.clone()),
    );
    let raft = raft.await.map_err(|error| shared.start_error(&error))?;
    run_raft(&raft, &shared, &fitness);
    roster.starts.begin(raft.metrics().borrow_watched().current_term);
    let limits = (options.in_flight_max, options.in_flight_bytes_max);
    let inner = Arc::new(Inner {
        options,
        member,
        identity,
        listening_since: Instant::now(),
        shared,
        raft,
        transport,
        strangers: roster.strangers,
        security,
        space,
        snapshots: storage.snapshots,
        repair,
        fitness: Arc::new(fitness),
        clocks: Clocks::default(),
        contact: Arc::new(Contact::default()),
        in_flight: InFlight::new(limits.0, limits.1),
        proposed: InFlight::new(limits.0, limits.1),
        sessions: sessions::Client::new(rand::random()),
        reads: ReadRounds::default(),
        batches: Batches::default(),
        changing: tokio::sync::Mutex::new(()),
        handing_over: tokio::sync::Mutex::new(()),
        rule_refusal: Mutex::default(),
        promotion_refusal: Mutex::default(),
        bootstrapping: Mutex::default(),
        agreed_to_bootstrap: Notify::new(),
        meters: Meters::default(),
        checks: Checks::default(),
        answers: Mutex::default(),
        leader: watch::Sender::new(None),
        leader_since: Mutex::new(Instant::now()),
        stopped: roster.stopped,
    });
    enter_or_stop(run(inner, listener, log), fresh, founder).await
}

/// Returns a node once it has entered its cluster. Stops it if that fails.
async fn enter_or_stop(mut running: Running, fresh: bool, founder: bool) -> Result<Running, StartError> {
    let entered = enter(&running.inner, fresh, founder).await;
    if entered.is_err() {
        running.inner.stop(StopReason::Shutdown);
        // An error means that the node's task has ended, and so has the node.
        let _ = running.down.wait_for(|down| *down).await;
    }
    entered.map(|()| running)
}

/// The options and the state machine of this start: a node that was log-only stays so.
async fn as_before(
    options: Builder,
    machines: Machines,
    identity: &Identity,
) -> Result<(Builder, Machines), StartError> {
    Ok(match log_only::settle(&options, identity.cluster_id().is_none()).await? {
        true => {
            log_only::show_empty_state(&options, &machines).await?;
            (options.log_only(), machines.log_only())
        }
        false => (options, machines),
    })
}

/// Begins to watch the disks. They hang after the time at which the library lets a leader step down.
async fn probe(options: &Builder) -> Result<Probes, StartError> {
    let (dir, stall_max) = (options.data_dir.clone(), options.election_max.saturating_mul(2));
    let started = TokioRuntime::spawn_blocking(move || Probes::start(&dir, stall_max)).await;
    started.and_then(|started| started).map_err(|error| StartError::io("watch", &options.data_dir, &error))
}

/// Sets up the connections to other nodes.
fn transport(
    options: &Builder,
    member: &Member,
    identity: &Identity,
    roster: NodeRoster,
    security: &Security,
) -> Transport {
    Transport::with_connector(
        quorate_grpc::Identity {
            node_id: options.id.to_string(),
            uid: member.uid.0,
            incarnation: identity.incarnation(),
            address: member.peer_addr.clone(),
        },
        Arc::new(roster),
        TransportOptions { connections_max: PEER_CONNECTIONS_MAX, ..TransportOptions::default() },
        security.connector(),
    )
}

/// Starts the tasks of a node: one serves peers, one keeps disk space free, and one supervises the node.
fn run(inner: Arc<Inner>, listener: Listener, log: LogReader) -> Running {
    let (handles, last_handle) = watch::channel(());
    let (down, is_down) = watch::channel(false);
    let (stop_serving, stopped_serving) = oneshot::channel::<()>();
    let serving = TokioRuntime::spawn({
        let raft = Arc::new(RaftRequests {
            raft: inner.raft.clone(),
            space: inner.space.clone(),
            repair: inner.repair.clone(),
            fitness: inner.fitness.clone(),
            contact: inner.contact.clone(),
            admission: Box::new(admission(Arc::downgrade(&inner))),
        });
        let (transport, snapshots) = (inner.transport.clone(), inner.snapshots.clone());
        let calls = Arc::new(Calls { inner: Arc::downgrade(&inner) });
        let stop = async move { drop(stopped_serving.await) };
        let incoming = inner.security.incoming(listener);
        async move { transport.serve::<NodeConfig, _, _, _>(incoming, raft, snapshots, calls, stop).await }
    });
    #[cfg(feature = "tls")]
    TokioRuntime::spawn({
        let inner = inner.clone();
        async move { inner.keep_tls_current().await }
    });
    TokioRuntime::spawn({
        let inner = inner.clone();
        async move { inner.keep_space().await }
    });
    TokioRuntime::spawn({
        let inner = inner.clone();
        async move { inner.compare_clocks().await }
    });
    TokioRuntime::spawn({
        let inner = inner.clone();
        async move { tokio::join!(inner.keep_standings(), inner.keep_rule(), inner.keep_fit()) }
    });
    TokioRuntime::spawn({
        let inner = inner.clone();
        async move { inner.greet_members().await }
    });
    run_repairs(&inner, log);
    TokioRuntime::spawn({
        let inner = inner.clone();
        async move {
            inner.supervise(last_handle).await;
            drop(stop_serving);
            match serving.await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "the server for peers failed while stopping"),
                Err(error) => tracing::warn!(%error, "the server for peers failed while stopping"),
            }
            inner.retire().await;
            inner.note_replacement().await;
            inner.close_state().await;
            inner.identity.release();
            down.send_replace(true);
        }
    });
    Running { inner, handles, down: is_down }
}

/// Starts the tasks that fetch from other members what is damaged here.
fn run_repairs(inner: &Arc<Inner>, log: LogReader) {
    if inner.repair.is_running() {
        let inner = inner.clone();
        TokioRuntime::spawn(async move {
            tokio::select! {
                _ = inner.stopping() => {}
                () = inner.finish_repair() => {}
            }
        });
    }
    if inner.shared.on_disk.is_some() {
        let inner = inner.clone();
        TokioRuntime::spawn(async move {
            tokio::select! {
                _ = inner.stopping() => {}
                () = inner.keep_state_intact(log) => {}
            }
        });
    }
}

/// Opens a part of the data directory. Waits while another process uses it: a node that was told to stop first hands
/// leadership over and finishes its writes, and its successor may start at once.
async fn when_free<T, F>(options: &Builder, open: impl Fn(Builder) -> F) -> Result<T, StartError>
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

async fn open_identity(options: Builder) -> Result<Identity, StartError> {
    let (dir, id) = (options.data_dir.clone(), options.id);
    let (format, votes) = (options.fresh != Fresh::Refuse, options.votes);
    let opened = TokioRuntime::spawn_blocking(move || {
        let identity = Identity::open(&dir, id, format)?;
        // Before the node listens: from then on, it can get a cluster at any moment.
        if identity.cluster_id().is_none() {
            joining::set_joining(&dir, votes).map_err(|error| StartError::io("write", &dir, &error))?;
        }
        place::warn_of(&dir);
        Ok(identity)
    });
    let opened = opened.await;
    opened.unwrap_or_else(|error| {
        Err(StartError::Io { action: "open", path: options.data_dir, cause: error.to_string() })
    })
}

/// Bootstraps, joins or resumes a cluster, as the builder says.
async fn enter(inner: &Arc<Inner>, fresh: bool, founder: bool) -> Result<(), StartError> {
    match &inner.options.fresh {
        Fresh::Bootstrap if fresh => match inner.bootstrap(Duration::MAX).await {
            // All nodes can be started with the same options: one of them bootstraps the cluster, and the
            // others join it.
            Err(BootstrapError::OthersHaveCluster { .. }) => {
                inner.join(&inner.options.members, Duration::MAX).await?
            }
            // A member has added this node since.
            Err(BootstrapError::AlreadyInitialized { .. }) => {}
            founded => founded?,
        },
        Fresh::Join if fresh => inner.join(&inner.options.members, Duration::MAX).await?,
        // The node may have crashed after it stored the cluster id, and before it wrote the first log entry.
        _ if founder
            && !inner.repair.is_running()
            && inner.raft.is_initialized().await.is_ok_and(|initialized| !initialized) =>
        {
            inner.bootstrap(Duration::MAX).await?;
        }
        _ => {}
    }
    let telling = inner.clone();
    TokioRuntime::spawn(async move {
        tokio::join!(telling.announce(), telling.keep_voters(), telling.announce_attributes())
    });
    if inner.options.votes && inner.cluster_id().is_some() && inner.is_joining().await {
        // A node that restarts serves at once. A new node counts only when it votes.
        inner.vote_when_ready(if fresh { inner.options.join_timeout } else { Duration::ZERO }).await;
    }
    Ok(())
}

fn library_config(options: &Builder, machines: &Machines) -> Config {
    let snapshot_keep = match machines {
        Machines::Memory(_) => options.snapshot_keep,
        // Snapshots of a state on disk are cheap and frequent. So `Inner::keep_space` alone limits the log, by its size.
        Machines::Disk(_) => u64::MAX,
    };
    Config {
        cluster_name: "quorate".to_owned(),
        heartbeat_interval: millis(options.heartbeat),
        election_timeout_min: millis(options.election_min),
        election_timeout_max: millis(options.election_max),
        enable_pre_vote: Some(true),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.snapshot_every),
        max_in_snapshot_log_to_keep: snapshot_keep,
        replication_lag_threshold: options.learner_lag_max,
        max_payload_entries: PAYLOAD_ENTRIES_MAX,
        // `Inner::proposed` limits the proposals. If one waited in the library's channel, its outcome would be unknown
        // after a timeout.
        api_channel_size: Some(u64::MAX),
        // For a leader that only new voters can succeed. They refuse it as soon as they have applied its removal.
        removed_leader_step_down: StepDownPolicy::After(0),
        ..Config::default()
    }
}

/// See [`Inner::wait_for_copies`].
fn admission(node: Weak<Inner>) -> impl Fn(Vote, SnapshotMetaOf) -> BoxFuture<'static, bool> + Send + Sync {
    move |vote, meta| {
        let node = node.upgrade();
        Box::pin(async move {
            match node {
                Some(inner) => inner.wait_for_copies(&vote, &meta).await,
                None => false,
            }
        })
    }
}

fn json(answer: &impl serde::Serialize) -> Result<Bytes, CallRefusal> {
    let encoded = serde_json::to_vec(answer).map(Bytes::from);
    encoded.map_err(|error| CallRefusal::NotPermitted { message: error.to_string() })
}

/// Answers the calls of peers.
struct Calls {
    // Weak, so that connections do not keep a node alive whose handles are gone.
    inner: Weak<Inner>,
}

impl CallHandler for Calls {
    fn call(&self, caller: Caller, kind: u32, body: Bytes) -> BoxFuture<'_, Result<Bytes, CallRefusal>> {
        Box::pin(async move {
            let inner =
                || self.inner.upgrade().ok_or(CallRefusal::Overloaded { retry_after: Duration::ZERO });
            if kind == REPORT_KIND && caller.is_member {
                return inner()?.encoded_report().map_err(|message| CallRefusal::NotPermitted { message });
            }
            if kind == FITNESS_KIND && caller.is_member {
                return json(&inner()?.fitness.told());
            }
            if kind == REACH_KIND && caller.is_member {
                return json(&inner()?.voters_in_reach().await);
            }
            if kind == QUESTION_KIND && caller.is_member {
                return inner()?.answer_question(&body).ok_or(CallRefusal::UnknownKind { kind });
            }
            if kind != CALL_KIND {
                return Err(CallRefusal::UnknownKind { kind });
            }
            // A request that cannot be decoded comes from a newer version.
            let asked: Call = decode(&body).map_err(|_| CallRefusal::UnknownKind { kind })?;
            if !caller.is_member && !asked.request.is_for_strangers() {
                return Err(CallRefusal::NotPermitted { message: "only members may ask this".to_owned() });
            }
            if let Request::Join { id, member } = &asked.request
                && (id.to_string() != caller.peer.node_id || member.uid.0 != caller.peer.uid)
            {
                return Err(CallRefusal::NotPermitted { message: "a node may add only itself".to_owned() });
            }
            let answer = inner()?.respond_to_peer(asked).await;
            encode(&answer).map_err(|message| CallRefusal::NotPermitted { message })
        })
    }
}
