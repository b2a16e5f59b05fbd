//! A service inside the axum server and the command line of an application.

use std::time::Duration;

use quorate_node::StateMachine;
use quorate_service::clap::{self, Parser};
use quorate_service::config::Options;
use quorate_service::{Client, Command, Global, Service, axum};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Visits(u64);

#[derive(Serialize, Deserialize)]
struct Visit {
    count: u64,
}

impl StateMachine for Visits {
    type Command = Visit;
    type Response = u64;

    fn apply(&mut self, _index: u64, visit: Visit) -> u64 {
        self.0 += visit.count;
        self.0
    }
}

#[derive(Parser)]
struct Arguments {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

fn service() -> Service<Visits> {
    Service::new("visits", Visits::default)
        .metrics(|node| format!("visits_total {}\n", node.read_stale(|visits| visits.0)))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_embedded_service_works() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = format!("{}/quorate", listener.local_addr()?);
    let options = Options {
        id: Some(1),
        data: Some(dir.path().join("data")),
        peer_listen: Some("127.0.0.1:0".to_owned()),
        request_timeout_ms: Some(60_000),
        init: true,
        ..Options::default()
    };
    let quorate = service().embed(options, listener.local_addr()?, "/quorate").await.unwrap();
    assert_eq!(quorate.handle().propose(Visit { count: 2 }).await?, 2);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let server =
        axum::serve(listener, quorate.router::<()>()).with_graceful_shutdown(quorate.close_on(stopped));

    let requests = async move {
        let _stop_on_return = stop;
        let client = Client::<Visits>::new([address.clone()], Duration::from_secs(60));
        assert_eq!(client.propose(&Visit { count: 3 }).await?, 5);
        let http = reqwest::Client::builder().no_proxy().build()?;
        let command =
            http.post(format!("http://{address}/v1/command")).header("content-type", "application/json");
        assert_eq!(command.body(r#"{"count":1,"unknown":1}"#).send().await?.status(), 422);
        let metrics = http.get(format!("http://{address}/metrics")).send().await?.text().await?;
        assert!(metrics.contains("visits_total 5\n"), "{metrics}");
        anyhow::Ok(())
    };
    let (served, answered) = tokio::join!(quorate.run(server), requests);
    served.unwrap();
    answered
}

/// Only has to compile.
async fn run_a_command() -> Result<(), quorate_service::Failure> {
    let Arguments { global, command } = quorate_service::parse();
    service().execute(global, command).await
}
