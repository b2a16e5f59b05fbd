//! `serve`: runs a node until it is asked to stop.

pub(crate) mod embedded;
mod exposure;

use std::future::Future;
use std::io::{ErrorKind, Read as _};
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::stream::{Stream, StreamExt as _, poll_fn, select};
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_host::memory::MEMORY_MIN;
use quorate_host::{Host, Listener};
use quorate_node::address::log_bound_address;
use quorate_node::membership::JoinError;
use quorate_node::show::quoted;
use quorate_node::tls::ServerTls;
use quorate_node::{AlarmKind, Builder, Node, StartError, StopReason};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tracing::{info, warn};

use crate::application::{Application, Hosted};
use crate::backups::Backups;
use crate::cli::exit::{Exit, Failure};
use crate::cli::logger::Logger;
use crate::cli::traces::Traces;
use crate::cli::{first_token, ignored, output, place};
use crate::config::{LISTEN, Options, Settings, StatePlace};
use crate::http::Server;
use crate::threads::ProtocolThread;

/// Number of attempts to listen on a port that is in use or a name that does not resolve, and the pause between them.
const BIND_ATTEMPTS: u32 = 20;
const BIND_PAUSE: Duration = Duration::from_millis(250);

/// Number of lookups of an advertised name, and the pause between them. The name of a new pod resolves only after a while.
const LOOKUP_ATTEMPTS: u32 = 12;
const LOOKUP_PAUSE: Duration = Duration::from_secs(5);

/// Minimum time between the beginnings of two attempts to join. An attempt at a wrong port fails at once.
const JOIN_INTERVAL: Duration = Duration::from_secs(1);

const START_REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// Maximum time to finish requests at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum time for the node to transfer leadership and stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags of `serve`. A program with its own configuration creates them from [`Options`].
#[derive(Debug, Clone, clap::Args)]
#[command(about = None, long_about = None)]
pub struct ServeArgs {
    /// TOML file with the same options as these flags; - is standard input
    #[arg(long, value_name = "FILE", value_parser = crate::paths::path_or_stream())]
    config: Option<PathBuf>,
    /// The content of that file, once it was read. A pipe cannot be read again.
    #[arg(skip)]
    config_text: OnceLock<String>,
    #[command(flatten)]
    options: Options,
    /// Shut down when standard input ends, so that no child process outlives its parent
    #[arg(long, hide = true)]
    exit_with_stdin: bool,
}

impl From<Options> for ServeArgs {
    fn from(options: Options) -> Self {
        Self { config: None, config_text: OnceLock::new(), options, exit_with_stdin: false }
    }
}

impl ServeArgs {
    /// Returns `--listen`, the same option of the configuration file, or their default.
    ///
    /// # Errors
    ///
    /// If the configuration file is unreadable or invalid.
    pub fn listen(&self) -> Result<String, Failure> {
        Ok(self.all_options()?.listen.unwrap_or_else(|| LISTEN.to_owned()))
    }

    fn all_options(&self) -> Result<Options, Failure> {
        let Some(path) = &self.config else { return Ok(self.options.clone()) };
        let text = match self.config_text.get() {
            Some(text) => text,
            None => {
                let text = crate::config::read_file(path)?;
                self.config_text.get_or_init(|| text)
            }
        };
        Ok(self.options.clone().with_text(path, text)?)
    }

    /// Adds the options in the file, and checks all.
    fn checked(self) -> Result<(Options, Settings), Failure> {
        let options = self.all_options()?;
        let settings = options.clone().settings()?;
        options.listen.iter().chain(&options.peer_listen).try_for_each(|address| check_interface(address))?;
        settings.admin_token.as_deref().map_or(Ok(()), first_token::check_name)?;
        Ok((options, settings))
    }
}

/// Rejects an address such as `[fe80::1%eth0]:7400`, which the standard library would look up as a name.
fn check_interface(address: &str) -> Result<(), Failure> {
    if address.contains('%') && address.parse::<SocketAddr>().is_err() {
        let error = format!(
            "cannot listen on {address}: after %, give the number of the interface (`ip link` shows it)"
        );
        return Err(Failure::new(Exit::Usage, "config", error));
    }
    Ok(())
}

pub(crate) async fn run(application: &dyn Application, args: ServeArgs) -> Result<(), Failure> {
    let exit_with_stdin = args.exit_with_stdin;
    let (options, settings) = args.checked()?;
    #[cfg(feature = "testing")]
    if let Some((terminate, mut hangups)) = super::simulated::signals() {
        let (end, hangups) =
            (pin!(async { _ = terminate.await }), &mut poll_fn(|context| hangups.poll_recv(context)));
        return run_until(application, &options, settings, None, end, hangups).await;
    }
    let traces =
        settings.tracing.as_ref().map(|tracing| Traces::start(application.name(), settings.id, tracing));
    let _logger = Logger::start(traces.as_ref())?;
    follow_memory_limit(&settings);
    let end = pin!(end(exit_with_stdin)?);
    let second_signal = stop_signals()?.skip(1).into_future();
    // From now on, SIGHUP does not end the process, also while a long log is read.
    let mut hangup = signal(SignalKind::hangup())?;
    let hangups = &mut poll_fn(|context| hangup.poll_recv(context));
    // The connections and the driver of many groups have work for several threads, and their states have their own.
    let thread = (!application.has_groups()).then(ProtocolThread::start).transpose()?.map(Arc::new);
    let outcome = tokio::select! {
        biased;
        outcome = run_until(application, &options, settings, thread.as_ref(), end, hangups) => outcome,
        _ = second_signal => {
            warn!("stopping at once after a second signal; the data is safe");
            return Ok(());
        }
    };
    if let Some(traces) = traces {
        traces.finish().await;
    }
    outcome
}

/// Completes when the process should stop.
type End<'a> = Pin<&'a mut (dyn Future<Output = ()> + Send)>;

/// Has an item each time that the certificates should be read again.
type Hangups<'a> = &'a mut (dyn Stream<Item = ()> + Send + Unpin);

/// The part of the command that uses only the host.
async fn run_until(
    application: &dyn Application,
    options: &Options,
    mut settings: Settings,
    thread: Option<&Arc<ProtocolThread>>,
    mut end: End<'_>,
    hangup: Hangups<'_>,
) -> Result<(), Failure> {
    loop {
        match serve(application, options, &settings, thread, end.as_mut(), hangup).await {
            Ok(Some(StopReason::Replaced { by, index })) => {
                let (old, renewed) = (settings.id, options.clone().settings()?);
                // With `--id`, the directory keeps its id.
                if renewed.id == old {
                    break Err(StopReason::Replaced { by, index }.into());
                }
                warn!(
                    old,
                    new = renewed.id,
                    "the data directory was missing for a while; joining again with a new id"
                );
                settings = renewed;
            }
            Ok(reason) => {
                break reason.map_or(Ok(()), |reason| Err(stopped(reason, application.has_groups())));
            }
            Err(failure) => break Err(failure),
        }
    }
}

/// The failure of a node that has stopped for a reason of its own.
fn stopped(reason: StopReason, has_groups: bool) -> Failure {
    if has_groups && matches!(reason, StopReason::Removed { .. }) {
        let note = "if it was removed by force, keep this directory: it may hold the last copy of a group. \
                    Quorate's docs/reference/groups.md#late-survivors tells how to save it";
        return Failure::from(reason).with_note(note);
    }
    reason.into()
}

/// Runs one node until `end`, or until it stops for a reason of its own, which is returned.
async fn serve(
    application: &dyn Application,
    options: &Options,
    settings: &Settings,
    thread: Option<&Arc<ProtocolThread>>,
    mut end: End<'_>,
    hangup: Hangups<'_>,
) -> Result<Option<StopReason>, Failure> {
    let state = place(application, options.state, settings.state)?;
    let listener = tokio::select! {
        listener = bind(&settings.listen) => listener?,
        () = &mut end => return Ok(None),
    };
    let local = listener.address;
    log_bound_address("clients", &settings.listen, local);
    exposure::check(application.name(), local, options, settings)?;
    let client_addr = client_addr(settings, local);
    // Start the server before the node: reading a long log takes minutes, and health checks must work during that time.
    let https = tokio::select! {
        https = open_certificate(settings) => https?,
        () = &mut end => return Ok(None),
    };
    let server = Server::start_on(listener, https.clone(), application.profile());
    let builder = builder(settings, &client_addr, https, thread.is_some() && !application.is_short());
    // In a task of its own, so that a disk that hangs does not keep the process from ending.
    let starting = spawn(thread, application.start(builder, state));
    let started = tokio::select! {
        started = starting => match started {
            Ok(Ok(hosted)) => ControlFlow::Continue(hosted),
            Ok(Err(StartError::Stopped(reason))) => ControlFlow::Break(Ok(Some(reason))),
            Ok(Err(error)) => ControlFlow::Break(Err(error.into())),
            Err(error) => ControlFlow::Break(Err(Failure::other(error))),
        },
        never = report_long_start() => match never {},
        () = &mut end => ControlFlow::Break(Ok(None)),
    };
    let hosted = match started {
        ControlFlow::Continue(hosted) => hosted,
        ControlFlow::Break(outcome) => {
            // The requests that wait for the start must learn that they had no effect.
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, server.close()).await;
            return outcome;
        }
    };
    if let Some(thread) = thread.filter(|_| application.is_short()) {
        server.share(thread.clone());
    }
    open(&server, &hosted, options, settings, state);
    announce(application.name(), settings, hosted.node(), &client_addr);

    let stop = async {
        end.await;
        server.planned_stop().run(&*hosted).await;
    };
    let outcome = tokio::select! {
        () = reload_on_signal(hosted.node(), thread, hangup) => Ok(None),
        outcome = supervise(&server, &*hosted, options, settings) => outcome,
        () = stop => Ok(None),
    };
    info!("stopping: finishing requests, transferring leadership");
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, server.close()).await;
    shut_down(&*hosted).await;
    outcome
}

async fn report_long_start() -> std::convert::Infallible {
    loop {
        tokio::time::sleep(START_REPORT_INTERVAL).await;
        info!(
            "still starting: the node reads its log and its state, and syncs its files; a slow disk or much data delays that"
        );
    }
}

/// Lets the server pass requests to a node that has started.
fn open(
    server: &Server,
    hosted: &Arc<dyn Hosted>,
    options: &Options,
    settings: &Settings,
    state: StatePlace,
) {
    let node = hosted.node();
    // The options of a node also apply to the catalog of a fleet, which is always in memory.
    let state = if hosted.fleet().is_some() { StatePlace::Memory } else { state };
    for warning in ignored::of_node(options, state, node.is_log_only()) {
        warn!("{warning}");
    }
    if exposure::needs_tokens(server, options) {
        server.lock();
    } else {
        server.unlock();
    }
    server.host(hosted.clone());
    let backups = server.backups();
    node.raise_while(AlarmKind::Backup, move || backups.alarm());
    let started = settings.clone();
    drop(TokioRuntime::spawn(TokioRuntime::spawn_blocking(move || {
        if let Err(error) = started.keep_peer_address() {
            warn!(%error, "cannot store the default address for members");
        }
    })));
}

/// Does the background work of a node, until that fails or the node stops.
async fn supervise(
    server: &Server,
    hosted: &dyn Hosted,
    options: &Options,
    settings: &Settings,
) -> Result<Option<StopReason>, Failure> {
    let (node, backups) = (hosted.node(), server.backups());
    tokio::select! {
        () = check_advertised(options) => Ok(None),
        failure = begin(settings, node) => Err(failure),
        Err(failure) = provide_tokens(server, hosted, options, settings) => Err(failure),
        cause = hosted.work() => Err(Failure::new(Exit::Failed, "task", cause)),
        reason = node.stopped() => Ok(Some(reason)),
        () = back_up(settings, hosted, &backups) => Ok(None),
    }
}

fn builder(settings: &Settings, client_addr: &str, https: Option<ServerTls>, may_block: bool) -> Builder {
    let mut builder = settings.builder(client_addr);
    if let Some(bytes) = settings.memory_bytes {
        builder = builder.memory_bytes_max(bytes);
    }
    if let Some(tls) = https {
        builder = builder.client_tls(tls);
    }
    if may_block { builder.state_may_block() } else { builder }
}

/// Spawns a task of the node, on its thread if it has one.
fn spawn<T: Send + 'static>(
    thread: Option<&Arc<ProtocolThread>>,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let _entered = thread.map(|thread| thread.handle().enter());
    TokioRuntime::spawn(task)
}

async fn shut_down(hosted: &dyn Hosted) {
    let stopping = async {
        match hosted.fleet() {
            Some(fleet) => fleet.shutdown().await,
            None => hosted.node().shutdown().await,
        }
    };
    if tokio::time::timeout(STOP_TIMEOUT, stopping).await.is_err() {
        warn!("the node did not stop within {} s; its data is safe", STOP_TIMEOUT.as_secs());
    }
}

/// Sizes the buffers of the server, which starts before the node.
fn follow_memory_limit(settings: &Settings) {
    let host = Host::default();
    let Some(bytes) = settings.memory_bytes.or(host.memory_limit()) else { return };
    host.size_buffers_for(bytes);
    // One byte in use keeps a whole huge page in memory, which adds up to a tenth of a small container.
    #[cfg(target_os = "linux")]
    if bytes <= 4 * MEMORY_MIN {
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }

    let [memory_mib, least_mib] = [bytes, MEMORY_MIN].map(|bytes| bytes / (1024 * 1024));
    if memory_mib < least_mib {
        warn!(memory_mib, "the node may run out of memory under load: give it {least_mib} MiB or more");
    } else {
        info!(memory_mib, "buffers are sized for the available memory");
    }
}

/// Reads the certificate for clients, if there is one.
async fn open_certificate(settings: &Settings) -> Result<Option<ServerTls>, Failure> {
    let Some((cert, key)) = settings.https.clone() else { return Ok(None) };
    let opened = TokioRuntime::spawn_blocking(move || ServerTls::open(&cert, &key)).await;
    Ok(Some(opened.map_err(Failure::other)??))
}

/// Joins the cluster of the given members as soon as it exists. Returns only on errors.
async fn begin(settings: &Settings, node: &Node<()>) -> Failure {
    if settings.join.is_empty() {
        return std::future::pending().await;
    }
    // An attempt that fails may leave the id of the cluster behind, so that says nothing later.
    let mut has_joined = node.cluster_id().is_some();
    while !has_joined {
        let pause = tokio::time::sleep(JOIN_INTERVAL);
        let joined = match settings.learner {
            true => node.join_as_learner(&settings.join).await,
            false => node.join_keeping_role(&settings.join).await,
        };
        has_joined = joined.is_ok();
        match joined {
            Ok(()) => info!("joined the cluster"),
            // The cluster may not be bootstrapped yet.
            Err(JoinError::Unreachable { addr, cause, .. }) => {
                warn!(%addr, %cause, "cannot join a cluster yet; trying again");
                pause.await;
            }
            Err(error @ JoinError::SelfConnection { .. }) => return Failure::new(Exit::Usage, "join", error),
            Err(error) => return Failure::new(Exit::Failed, "join", error),
        }
    }
    std::future::pending().await
}

/// Provides the access token of `--admin-token`. Without that option, fails if the node needs tokens, and its cluster has none.
async fn provide_tokens(
    server: &Server,
    hosted: &dyn Hosted,
    options: &Options,
    settings: &Settings,
) -> Result<(), Failure> {
    // A log-only node serves no clients, and does not know whether there are tokens.
    if hosted.node().is_log_only() {
        return Ok(());
    }

    if let Some(file) = &settings.admin_token {
        first_token::provide(file, hosted).await;
    } else if exposure::needs_tokens(server, options) {
        exposure::check_cluster(hosted).await?;
    }
    Ok(())
}

/// Reads the certificates again when the process gets SIGHUP. Never returns.
async fn reload_on_signal(node: &Node<()>, thread: Option<&Arc<ProtocolThread>>, hangup: Hangups<'_>) {
    while hangup.next().await.is_some() {
        // New connections to members stay on the thread that makes them. Errors are logged.
        let node = node.clone();
        drop(spawn(thread, async move { node.reload_tls().await }).await);
    }
}

/// Takes backups as scheduled. Never returns.
async fn back_up(settings: &Settings, hosted: &dyn Hosted, backups: &Backups) {
    match &settings.backups {
        Some(schedule) => backups.run_for(hosted, schedule).await,
        None => std::future::pending().await,
    }
}

fn announce(name: &str, settings: &Settings, node: &Node<()>, client_addr: &str) {
    let status = node.status();
    output::announce([format!(
        "node {} serves clients on {client_addr} and members on {}, data in {}",
        settings.id,
        status.peer_addr,
        settings.data.display()
    )]);
    let ca = if settings.https.is_some() { " --ca CA_FILE" } else { "" };
    let server = format!("{}{ca}", quoted(client_addr));
    match status.cluster_id {
        Some(cluster) => output::announce([format!("it belongs to cluster {cluster}")]),
        // The node may have lost its disk, so do not suggest a second cluster.
        None if !settings.join.is_empty() => output::announce([
            "it belongs to no cluster yet, and joins the cluster of the nodes in --join once that exists",
        ]),
        None => output::announce([
            "it belongs to no cluster yet; bootstrap one, once and on a single node:",
            &format!("    {name} init --server {server}"),
            "or join one, with the peer address of a member:",
            &format!("    {name} join HOST:PORT --server {server}"),
        ]),
    }
}

/// Warns of advertised addresses at which the node does not listen. No error, because a proxy may listen there. Never returns.
async fn check_advertised(options: &Options) {
    for (option, listen, advertised) in [
        ("--listen", &options.listen, &options.advertise),
        ("--peer-listen", &options.peer_listen, &options.peer_advertise),
    ] {
        if let (Some(listen), Some(advertised)) = (listen, advertised)
            && lacks_ipv6(listen, advertised).await
        {
            warn!(
                "{advertised} has only IPv6 addresses, and {option} {listen} accepts only IPv4: replace 0.0.0.0 with [::]"
            );
        }
    }
    std::future::pending().await
}

/// Whether a node listens on all IPv4 addresses, and advertises only IPv6 ones.
async fn lacks_ipv6(listen: &str, advertised: &str) -> bool {
    if listen.starts_with("0.0.0.0:") {
        for _ in 0..LOOKUP_ATTEMPTS {
            match Host::default().resolve(advertised).await {
                Ok(found) if !found.is_empty() => return found.iter().all(SocketAddr::is_ipv6),
                _ => tokio::time::sleep(LOOKUP_PAUSE).await,
            }
        }
    }
    false
}

/// Returns the address for clients: the advertised one, or the host of `listen` with the actual port.
fn client_addr(settings: &Settings, local: SocketAddr) -> String {
    let host = settings.listen.rsplit_once(':').map_or("127.0.0.1", |(host, _)| host);
    settings.advertise.clone().unwrap_or_else(|| format!("{host}:{}", local.port()))
}

async fn bind(address: &str) -> Result<Listener, Failure> {
    let mut attempt = 0_u32;
    loop {
        let error = match Host::default().listen_for_clients(address).await {
            Ok(listener) => return Ok(listener),
            Err(error) => error,
        };
        attempt = attempt.saturating_add(1);
        if attempt >= BIND_ATTEMPTS || error.kind() == ErrorKind::PermissionDenied {
            let advice = if error.kind() == ErrorKind::AddrInUse { "free the port, or " } else { "" };
            let message = format!(
                "cannot listen on {address} for clients after {attempt} attempts ({error}): \
                 {advice}give another address with --listen"
            );
            return Err(Failure::new(Exit::Failed, "bind", message));
        }
        if attempt == 1 {
            warn!(%address, %error, "cannot listen yet; trying again for {} s", (BIND_PAUSE * BIND_ATTEMPTS).as_secs());
        }
        tokio::time::sleep(BIND_PAUSE).await;
    }
}

/// Has an item for each SIGTERM and SIGINT from now on.
fn stop_signals() -> Result<impl Stream<Item = ()> + Unpin, Failure> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(select(
        poll_fn(move |context| terminate.poll_recv(context)),
        poll_fn(move |context| interrupt.poll_recv(context)),
    ))
}

/// Returns a future that completes when the process should stop: on a signal, or at the end of standard input.
fn end(with_stdin: bool) -> Result<impl Future<Output = ()>, Failure> {
    let mut signals = stop_signals()?;
    let (input_open, input_ended) = oneshot::channel::<()>();
    if with_stdin {
        // Use a thread, because a blocking read cannot be cancelled. It ends with the process.
        std::thread::spawn(move || {
            let _open = input_open;
            let mut stdin = std::io::stdin().lock();
            let mut buffer = [0; 64];
            while stdin.read(&mut buffer).is_ok_and(|read| read > 0) {}
        });
    }
    Ok(async move {
        tokio::select! {
            _ = signals.next() => {}
            _ = input_ended, if with_stdin => {}
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_ipv6_address_needs_a_listener_for_ipv6() {
        assert!(lacks_ipv6("0.0.0.0:1", "[::1]:1").await);
        assert!(!lacks_ipv6("[::]:1", "[::1]:1").await);
        assert!(!lacks_ipv6("0.0.0.0:1", "127.0.0.1:1").await);
    }
}
