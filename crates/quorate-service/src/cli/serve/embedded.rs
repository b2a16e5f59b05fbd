//! The steps of `serve` for a program that owns the socket, the signals and the logger.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use futures_util::future::BoxFuture;
use quorate_node::{Builder, StartError, StopReason};
use tokio::sync::watch::Sender;
use tokio::task::JoinHandle;

use super::{
    DRAIN_TIMEOUT, ServeArgs, builder, client_addr, exposure, follow_memory_limit, open, shut_down, spawn,
    stopped, supervise,
};
use crate::application::{Application, Hosted};
use crate::cli::exit::{Exit, Failure};
use crate::cli::place;
use crate::http::{PlannedStop, Server, closed};
use crate::path_prefix::is_prefix;
use crate::threads::ProtocolThread;

/// A service that runs inside your own axum server, from [`Service::embed`](crate::Service::embed). `H` is its `Node` or `Fleet`.
///
/// Keep it until [`shutdown`](Self::shutdown). Dropping it ends the service without a transfer of leadership.
///
/// ```no_run
/// use quorate_service::axum::{self, Router};
/// use quorate_service::{Failure, Service, config::Options};
///
/// async fn serve(service: Service<impl quorate_node::StateMachine>, own: Router) -> Result<(), Failure> {
///     let listener = tokio::net::TcpListener::bind("127.0.0.1:8080").await?;
///     let options = Options { id: Some(1), data: Some("data".into()), ..Options::default() };
///     let quorate = service.embed(options, listener.local_addr()?, "/quorate").await?;
///     let closed = quorate.close_on(tokio::signal::ctrl_c());
///     let server = axum::serve(listener, quorate.delay_stop_for(own).merge(quorate.router())).with_graceful_shutdown(closed);
///     quorate.run(server).await
/// }
/// ```
#[must_use = "dropping it ends the service"]
pub struct Embedded<H> {
    handle: H,
    hosted: Arc<dyn Hosted>,
    router: Router,
    stop: Arc<PlannedStop>,
    closing: Sender<bool>,
    supervisor: JoinHandle<Result<Option<StopReason>, Failure>>,
    _thread: Option<Arc<ProtocolThread>>,
}

impl<H: Send + 'static> Embedded<H> {
    /// The node or the fleet, for your own routes and tasks.
    pub fn handle(&self) -> &H {
        &self.handle
    }

    /// All routes of the service, already nested under the prefix. [Merge](Router::merge) them into your outermost router.
    ///
    /// Serve that with [`Router::into_make_service_with_connect_info`] for a `SocketAddr`. Otherwise, all clients without a token
    /// have one share of the memory for requests together.
    pub fn router<T: Clone + Send + Sync + 'static>(&self) -> Router<T> {
        self.router.clone().with_state(())
    }

    /// Makes your own routes part of a planned stop: their requests delay a stop or a removal of the node, and each response then closes
    /// its connection. Leave out your health checks and metrics, because their requests never end.
    pub fn delay_stop_for<T: Clone + Send + Sync + 'static>(&self, routes: Router<T>) -> Router<T> {
        let stop = self.stop.clone();
        routes.layer(from_fn(move |request: Request, next: Next| {
            let stop = stop.clone();
            async move { stop.serve_client(request, next).await }
        }))
    }

    /// Returns the future for axum's `with_graceful_shutdown`. It completes after `signal`, or once the node or a task has failed.
    ///
    /// After the signal, the node first stops being ready, transfers leadership, and serves until the clients of [`router`](Self::router)
    /// and of [`delay_stop_for`](Self::delay_stop_for) have left, for up to 11 seconds.
    ///
    /// It then ends the tasks and the streams of the service; axum would wait forever for an open page. The node still serves the remaining requests.
    pub fn close_on<F: Future>(&self, signal: F) -> impl Future<Output = ()> + use<H, F> {
        let closing = self.closing.clone();
        let stop = self.stop.clone();
        let hosted = self.hosted.clone();
        async move {
            let clients_left = async {
                signal.await;
                stop.run(&*hosted).await;
            };
            tokio::select! {
                biased;
                () = closed(closing.subscribe()) => {}
                () = clients_left => closing.send_modify(|closing| *closing = true),
            }
        }
    }

    /// Runs your server until it has ended, and then calls [`shutdown`](Self::shutdown).
    ///
    /// After [`close_on`](Self::close_on), the server gets three seconds. Otherwise one stalled client would keep this node leading.
    ///
    /// # Errors
    ///
    /// If the server or the shutdown fails.
    pub async fn run(self, server: impl IntoFuture<Output = std::io::Result<()>>) -> Result<(), Failure> {
        let closed = closed(self.closing.subscribe());
        let overdue = async {
            closed.await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        let served = tokio::select! {
            biased;
            served = server.into_future() => served,
            () = overdue => Ok(()),
        };
        self.shutdown().await?;
        Ok(served?)
    }

    /// Transfers leadership, and stops the node.
    ///
    /// # Errors
    ///
    /// If the service had ended by itself, for example because the node was removed or a task has panicked.
    pub async fn shutdown(mut self) -> Result<(), Failure> {
        self.closing.send_replace(true);
        let outcome = (&mut self.supervisor).await;
        shut_down(&*self.hosted).await;
        let reason = outcome.map_err(Failure::other)??;
        reason.map_or(Ok(()), |reason| Err(stopped(reason, self.hosted.fleet().is_some())))
    }

    pub(crate) async fn start(
        application: &dyn Application,
        arguments: ServeArgs,
        address: SocketAddr,
        prefix: &str,
        start: impl FnOnce(Builder) -> BoxFuture<'static, Result<(H, Arc<dyn Hosted>), StartError>>,
    ) -> Result<Self, Failure> {
        let mut arguments = ServeArgs::from(arguments.all_options()?);
        arguments.options.listen.get_or_insert_with(|| address.to_string());
        let (options, settings) = arguments.checked()?;
        let mistakes = [
            (
                !is_prefix(prefix),
                "the prefix is invalid: give a path such as /ops/quorate, of letters, digits and -_.",
            ),
            (
                settings.https.is_some(),
                "--cert does not apply: this program has its own HTTP server, which must provide TLS",
            ),
            (
                settings.tracing.is_some(),
                "--trace-to does not apply: this program's own tracing subscriber must export the traces",
            ),
        ];
        if let Some((_, error)) = mistakes.into_iter().find(|(is_made, _)| *is_made) {
            return Err(Failure::new(Exit::Usage, "config", error));
        }
        exposure::check_embedded(address, &options, &settings)?;

        let state = place(application, options.state, settings.state)?;
        follow_memory_limit(&settings);
        let thread = (!application.has_groups()).then(ProtocolThread::start).transpose()?.map(Arc::new);
        let client_addr = client_addr(&settings, address) + prefix;
        let starting = start(builder(&settings, &client_addr, None, thread.is_some()));
        let (handle, hosted) = match spawn(thread.as_ref(), starting).await.map_err(Failure::other)? {
            Err(StartError::Stopped(reason)) => return Err(stopped(reason, application.has_groups())),
            started => started?,
        };

        let closing = Sender::new(false);
        let server = Server::nested(application.profile(), address, closing.clone());
        open(&server, &hosted, &options, &settings, state);
        tracing::info!("node {} serves clients on {client_addr}", settings.id);
        let (router, closed, supervised) =
            (server.router(prefix), closed(closing.subscribe()), hosted.clone());
        let stop = server.planned_stop();
        let supervisor = spawn(None, async move {
            let outcome = tokio::select! {
                biased;
                outcome = supervise(&server, &*supervised, &options, &settings) => outcome,
                () = closed => Ok(None),
            };
            server.close().await;
            outcome
        });
        Ok(Self { handle, hosted, router, stop, closing, supervisor, _thread: thread })
    }
}

impl<H> Drop for Embedded<H> {
    fn drop(&mut self) {
        self.closing.send_replace(true);
    }
}

impl<H> fmt::Debug for Embedded<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Embedded").finish_non_exhaustive()
    }
}
