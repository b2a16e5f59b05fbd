//! HTTP server of a node: the routes of its application, admin API, metrics and health checks, all usable with `curl`, and a page for
//! browsers.
//!
//! A request passes `listener` or `nested`, then `websites` and the `gate`, which calls `authorize` and `admit`. `routes` names its
//! handler. `error` has all error responses.

mod admin;
mod admit;
pub(crate) mod app;
pub(crate) mod authorize;
mod backup;
mod body;
mod delegated_auth;
pub(crate) mod error;
mod gate;
mod groups;
mod head;
pub(crate) mod headers;
pub(crate) mod idempotency;
pub(crate) mod json;
mod listener;
pub(crate) mod lossless;
pub(crate) mod memory;
mod metrics;
mod nested;
mod node_routes;
mod pace;
mod page;
mod planned_stop;
pub(crate) mod query;
mod reconnect;
mod revocable;
pub(crate) mod routes;
mod state_upload;
mod verify;
mod websites;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::middleware::from_fn;
use axum::routing::{get, on};
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate_host::Listener;
use quorate_node::tls::ServerTls;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::sync::watch::{Receiver, Sender};
use tokio::task::JoinHandle;

use self::app::App;
use self::authorize::Authorizer;
use self::error::ApiError;
use self::listener::ConnectionLimits;
use self::memory::Memory;
use self::node_routes::NodeRoutes;
pub(crate) use self::planned_stop::PlannedStop;
use self::websites::OriginGuard;
use crate::application::{Hosted, Profile};
use crate::backups::Backups;
use crate::path_prefix::without_prefix;
use crate::threads::ProtocolThread;

/// Delay before a retry that an overloaded server suggests.
pub const RETRY_AFTER_MS: u64 = 100;

/// The header that tells nginx to pass a stream on as it comes.
pub const UNBUFFERED: [(&str, &str); 1] = [("x-accel-buffering", "no")];

/// HTTP server of a node, which runs from the start of the process.
///
/// A node reads its log before it starts, which may take minutes. Until [`open`](Self::open), the server responds that
/// the process is alive and the node is starting. In its first ten seconds, the requests of clients wait for the node instead.
///
/// On an address that is not loopback, the server begins [locked](Self::lock).
#[derive(Debug)]
pub struct Server {
    routes: Arc<Routes>,
    closing: Sender<bool>,
    /// `None` if the application accepts the connections.
    serving: Option<JoinHandle<()>>,
    memory: Arc<Memory>,
    backups: Arc<Backups>,
    /// Whether clients wait for the first access token.
    is_locked: Arc<AtomicBool>,
    /// Whether only this machine can connect.
    is_local: bool,
}

/// Routers for the states of the server.
#[derive(Debug)]
struct Routes {
    profile: &'static Profile,
    node: Arc<NodeRoutes>,
    /// The thread that serves new connections while it has time.
    thread: OnceLock<Arc<ProtocolThread>>,
    connections: OnceLock<(Arc<Semaphore>, usize)>,
    stop: Arc<PlannedStop>,
    starting: Router,
    full: Router,
}

impl Server {
    /// Serves clients on this socket, over HTTP.
    pub fn start(listener: TcpListener) -> Self {
        Self::start_with(listener, None, &Profile::SERVICE)
    }

    /// Serves the clients of an [extension](crate::extension) on this socket, over HTTPS if `tls` is given. Pass the node to
    /// [`host`](Self::host) when it runs.
    pub fn start_with(listener: TcpListener, tls: Option<ServerTls>, profile: &'static Profile) -> Self {
        Self::start_on(Listener::for_clients(listener), tls, profile)
    }

    pub(crate) fn start_on(listener: Listener, tls: Option<ServerTls>, profile: &'static Profile) -> Self {
        let routes = Arc::new(Routes::new(profile));
        let is_local = listener.address.ip().is_loopback();
        let closing = Sender::new(false);
        let limits = ConnectionLimits::default();
        let memory = Memory::allowed();
        let serving =
            listener::serve(listener, tls, routes.clone(), limits, memory.clone(), closing.subscribe());
        let serving = Some(TokioRuntime::spawn(serving));
        let backups = Arc::default();
        let is_locked = Arc::new(AtomicBool::new(!is_local));
        Self { routes, closing, serving, memory, backups, is_locked, is_local }
    }

    /// Passes requests to the node from now on. Only the first call has an effect.
    /// The caller runs [`Hosted::work`].
    pub fn host(&self, hosted: Arc<dyn Hosted>) {
        self.routes.node.set(|| {
            let guard = OriginGuard::new(without_prefix(&hosted.node().member().client_addr), self.is_local);
            let authorizer = Authorizer::new(hosted.tokens(), self.is_locked.clone());
            let app = App::new(
                hosted,
                self.routes.profile,
                authorizer,
                self.memory.clone(),
                self.backups.clone(),
                self.routes.stop.clone(),
                self.closing.subscribe(),
            );
            self.show_limits(&app);
            self.delay_removals(&app);
            (guard, routes::router(app))
        });
    }

    /// Makes each removal of the node a planned stop.
    fn delay_removals(&self, app: &App) {
        let stop = self.planned_stop();
        app.node.delay_removal_while(move || !stop.is_quiet());

        let stop = self.planned_stop();
        let deadlines = app.node.removal_deadline();
        let closed = app.closed();
        drop(TokioRuntime::spawn(async move {
            tokio::select! {
                biased;
                () = closed => {}
                () = stop.follow_removals(deadlines) => {}
            }
        }));
    }

    fn show_limits(&self, app: &App) {
        if self.serving.is_some() {
            let (places, max) =
                self.routes.connections.get_or_init(|| ConnectionLimits::default().places()).clone();
            let advice = "let clients share connections, or raise the limit of open files";
            app.node.watch_limit("connections", advice, move || (max - places.available_permits(), max));
        }
        let memory = self.memory.clone();
        app.node.watch_limit(
            "request_bytes",
            "let clients send less at once, and read their responses",
            move || memory.usage(),
        );
        // The limit of a fleet rises with its cluster version.
        let tokens = app.hosted.tokens();
        let hosted = Arc::downgrade(&app.hosted);
        app.node.watch_limit("access_tokens", "revoke those that are not in use", move || {
            (tokens().len(), hosted.upgrade().map_or(usize::MAX, |hosted| hosted.tokens_max()))
        });
        app.node.watch_limit("open_pages", "close some", app.live.usage());
    }

    /// Serves new connections on the thread of the node, while that has time.
    pub(crate) fn share(&self, thread: Arc<ProtocolThread>) {
        self.routes.thread.get_or_init(|| thread);
    }

    /// As [`host`](Self::host), and runs the background work of the application until the server closes.
    pub(crate) fn host_and_work(&self, hosted: Arc<dyn Hosted>) {
        if self.routes.node.is_set() {
            return;
        }
        self.host(hosted.clone());
        let closed = closed(self.closing.subscribe());
        drop(TokioRuntime::spawn(async move {
            tokio::select! {
                biased;
                () = closed => {}
                cause = hosted.work() => tracing::error!(%cause, "the tasks of the application have ended"),
            }
        }));
    }

    /// Rejects clients while the cluster has no access token, until [`unlock`](Self::unlock). Only requests that form a cluster
    /// or show how it is are served without a token. To be called before [`open`](Self::open).
    pub fn lock(&self) {
        self.is_locked.store(true, Ordering::SeqCst);
    }

    /// Lets every client do everything while the cluster has no access token.
    pub fn unlock(&self) {
        self.is_locked.store(false, Ordering::SeqCst);
    }

    /// Whether only this machine can connect.
    pub(crate) fn is_local(&self) -> bool {
        self.is_local
    }

    /// The results of scheduled backups, which the metrics show.
    pub fn backups(&self) -> Arc<Backups> {
        self.backups.clone()
    }

    pub(crate) fn planned_stop(&self) -> Arc<PlannedStop> {
        self.routes.stop.clone()
    }

    /// Stops accepting connections, ends streams and tasks, and waits for the requests in progress.
    pub async fn close(self) {
        self.closing.send_replace(true);
        self.routes.node.end_wait();
        if let Some(serving) = self.serving
            && let Err(error) = serving.await
        {
            tracing::warn!(%error, "the HTTP server failed while shutting down");
        }
    }
}

impl Routes {
    fn new(profile: &'static Profile) -> Self {
        let node = Arc::new(NodeRoutes::new());
        let awaited = node.clone();
        let starting = routes::files(profile)
            .route("/healthz", on(routes::PROBE_METHODS, async || "starting\n"))
            .route(
                "/readyz",
                on(routes::PROBE_METHODS, async || (StatusCode::SERVICE_UNAVAILABLE, "starting\n")),
            )
            .route("/metrics", get(metrics::render_starting))
            .fallback(async move |request: Request| awaited.serve_when_started(request).await);
        let full = Router::new().fallback(async || ApiError::full());
        Self {
            profile,
            node,
            thread: OnceLock::new(),
            connections: OnceLock::new(),
            stop: Arc::new(PlannedStop::new()),
            starting,
            full,
        }
    }

    /// Answers every request with this error, and closes its connection.
    fn refusing(error: fn() -> ApiError) -> Self {
        let router = Router::new().fallback(async move || ([(header::CONNECTION, "close")], error()));
        Self {
            profile: &Profile::SERVICE,
            node: Arc::new(NodeRoutes::new()),
            thread: OnceLock::new(),
            connections: OnceLock::new(),
            stop: Arc::new(PlannedStop::new()),
            starting: router.clone(),
            full: router,
        }
    }

    /// Returns the router for a request. Health checks work on every connection, so that a process is not killed for
    /// having too many clients.
    fn of<B>(&self, request: &Request<B>, is_served: bool) -> Router {
        let router = if is_served || ["/healthz", "/readyz"].contains(&request.uri().path()) {
            self.node.of(request).unwrap_or_else(|| self.starting.clone())
        } else {
            self.full.clone()
        };
        if reconnect::is_event_source(request, self.profile) {
            router.layer(from_fn(reconnect::as_event))
        } else {
            router
        }
    }
}

pub(crate) async fn closed(mut closing: Receiver<bool>) {
    // An error means that the sender was dropped, which also closes the server.
    let _ = closing.wait_for(|closing| *closing).await;
}
