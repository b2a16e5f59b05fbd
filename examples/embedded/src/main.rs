//! A program with its own axum server, runtime, command line and logger, which replicates a counter.

use std::net::SocketAddr;
use std::process::ExitCode;

use axum::Router;
use axum::extract::State;
use axum::routing::post;
use clap::{Parser, Subcommand};
use quorate_node::{Node, StateMachine};
use quorate_service::extension::cli::output;
use quorate_service::{ApiError, Command, Failure, Global, Json, ServeArgs, Service};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tracing::Level;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::prelude::*;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Visits(u64);

impl StateMachine for Visits {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _index: u64, count: u64) -> u64 {
        self.0 = self.0.saturating_add(count);
        tracing::info!(total = self.0, "counted");
        self.0
    }
}

fn service() -> Service<Visits> {
    Service::new("embedded", Visits::default).metrics(|node| {
        let total = node.read_stale(|visits| visits.0);
        format!("# TYPE visits_total counter\nvisits_total {total}\n")
    })
}

async fn serve(arguments: ServeArgs) -> Result<(), Failure> {
    let listener = TcpListener::bind(arguments.listen()?).await?;
    let quorate = service().embed(arguments, listener.local_addr()?, "/quorate").await?;
    let own = Router::new().route("/visit", post(visit)).with_state(quorate.handle().clone());
    let app = quorate.delay_stop_for(own).merge(quorate.router());
    let app = app.into_make_service_with_connect_info::<SocketAddr>();

    let mut terminate = signal(SignalKind::terminate())?;
    let closed = quorate.close_on(async move { terminate.recv().await });
    quorate.run(axum::serve(listener, app).with_graceful_shutdown(closed)).await
}

async fn visit(State(node): State<Node<Visits>>) -> Result<Json<u64>, ApiError> {
    Ok(Json(node.propose(1).await?))
}

async fn add(global: Global, count: u64) -> Result<(), Failure> {
    let visits = global.connect::<Visits>()?.propose(&count).await?;
    output::line(&visits.to_string())
}

fn start_logger() {
    let filter = filter_fn(|item| *item.level() <= Level::INFO || item.name() == "apply");
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    tracing_subscriber::registry().with(log.with_filter(filter)).init();
}

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Count visits, and print their total
    Add { count: u64 },
    #[command(flatten)]
    Quorate(Command),
}

#[tokio::main]
async fn main() -> ExitCode {
    start_logger();
    let Arguments { global, action } = quorate_service::parse();
    let json = global.json;
    let result = match action {
        Action::Add { count } => add(global, count).await,
        Action::Quorate(Command::Serve(arguments)) => serve(*arguments).await,
        Action::Quorate(command) => service().execute(global, command).await,
    };
    result.map_or_else(|failure| failure.report(json).into(), |()| ExitCode::SUCCESS)
}
