//! A service inside another axum server, and the move to a fleet. `examples/embedded` tests processes and the page.

use std::future::pending;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt as _;
use quorate_node::fleet::{Limits, Placement};
use quorate_node::{Node, StateMachine};
use quorate_service::access::TokenRole;
use quorate_service::axum::{self, Router, extract, routing::get};
use quorate_service::config::Options;
use quorate_service::{Client, Embedded, FleetService, Service};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Barrier;

use crate::common::{ANY_PORTS, LONG, Process, Sum, Summing as _, curl, within};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Text(String);

impl StateMachine for Text {
    type Command = usize;
    type Response = ();

    fn apply(&mut self, _: u64, bytes: usize) {
        self.0 += &"x".repeat(bytes);
    }
}

fn fleet() -> FleetService<Sum> {
    let own = async |extract::Path(group): extract::Path<u64>| group.to_string();
    Service::in_groups("sums", Limits::default(), |_| Sum::default())
        .query(|sum, ()| sum.total)
        .routes(move |_| Router::new().nest("/own", Router::new().route("/{group}", get(own))))
        .metrics(|_| "first 1".to_owned())
        .metrics(|_| "second 2".to_owned())
}

fn options(dir: &Path) -> Options {
    Options {
        id: Some(1),
        data: Some(dir.join("data")),
        peer_listen: Some("127.0.0.1:0".to_owned()),
        request_timeout_ms: Some(120_000),
        ..Options::default()
    }
}

async fn embed(service: FleetService<Sum>, dir: &Path) -> (Embedded<impl Send + use<>>, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let embedded = service.embed(options(dir), address, "/ops/raft").await.unwrap();
    tokio::spawn(axum::serve(listener, embedded.router::<()>()).into_future());
    let address = format!("{address}/ops/raft");
    says(&address, "init", 0, "bootstrapped").await;
    (embedded, address)
}

async fn says(address: &str, line: &str, exit: u8, part: &str) {
    let (found, text) =
        Process::start_fleet(fleet(), &format!("{line} -s {address} --timeout 120")).ended().await;
    assert!(found == exit && text.contains(part), "{line}: exit {found}: {text}");
}

/// Saves the state after one command, and returns the command that imports it.
async fn back_up<S: StateMachine + Default>(dir: &Path, command: S::Command) -> String {
    let builder = Node::builder(1, dir.join("old"), "127.0.0.1:0").request_timeout(LONG).bootstrap();
    let node = builder.start(S::default()).await.unwrap();
    node.propose(command).await.unwrap();
    node.backup_to(dir.join("backup")).await.unwrap();
    node.shutdown().await;
    format!("group import --from {}/backup", dir.display())
}

#[tokio::test]
async fn tokens_of_a_fleet_keep_their_limits_under_a_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let (embedded, address) = embed(fleet(), dir.path()).await;
    says(&address, "group create 1-2 --copies 1", 0, "exist").await;
    assert!(curl(&address, "GET /metrics", &[], "").await.1.ends_with("\nfirst 1\nsecond 2\n"));
    for (header, status) in [
        (("origin", "http://other.example"), 403),
        (("host", "other.example"), 403),
        (("host", "localhost"), 200),
    ] {
        assert_eq!(curl(&address, "POST /v1/groups/1/command", &[header], "1").await.0, status);
    }

    let client = Client::<Sum>::new([address.clone()], LONG);
    let client = client.with_token(&client.create_token(TokenRole::Admin, "").await.unwrap());
    let mut tokens = vec!["Bearer wrong".to_owned()];
    for (role, groups) in [(TokenRole::Read, ""), (TokenRole::Write, "groups:1")] {
        tokens.push(format!("Bearer {}", client.create_token(role, groups).await.unwrap().reveal()));
    }
    for (request, body, statuses) in [
        ("GET /page.js", "", [200, 200, 200]),
        ("GET /metrics", "", [401, 200, 403]),
        ("GET /v1/groups/1", "", [401, 200, 200]),
        ("POST /v1/groups/1/query", "null", [401, 200, 200]),
        ("POST /v1/groups/1/command", "1", [401, 403, 200]),
        ("POST /v1/groups/2/command", "1", [401, 403, 403]),
        ("GET /own/1", "", [401, 200, 200]),
        ("GET /own/2", "", [401, 200, 403]),
        ("GET /v1/backup", "", [401, 403, 403]),
        ("POST /v1/admin/import-groups", "", [401, 403, 403]),
        ("GET /unknown", "", [401, 404, 403]),
    ] {
        for (token, status) in tokens.iter().zip(statuses) {
            let (found, text) = curl(&address, request, &[("authorization", token)], body).await;
            assert_eq!(found, status, "{request}: {text}");
        }
    }
    assert_eq!(client.in_group(1).propose(&5).await.unwrap(), 7);
    embedded.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_backup_becomes_group_0_once() {
    let dir = tempfile::tempdir().unwrap();
    let import = back_up::<Sum>(dir.path(), 40).await;
    let (embedded, address) = embed(fleet(), dir.path()).await;
    says(&address, &format!("{import}.bad"), 1, "cannot read").await;
    std::fs::write(dir.path().join("backup.bad"), "").unwrap();
    says(&address, &format!("{import}.bad"), 1, "the file cannot be imported").await;
    says(&address, &import, 1, "let more nodes join").await;
    let mut others = [2, 3].map(|id| {
        Process::start_fleet(
            fleet(),
            &format!("serve --id {id} --data {}/{id} {ANY_PORTS}", dir.path().display()),
        )
    });
    for other in &mut others {
        says(&address, &format!("member add {}", other.address().await), 0, "learner").await;
    }
    for (output, total) in [("groups imported: 1", "41"), ("are unchanged: 1", "42")] {
        says(&address, &import, 0, output).await;
        assert_eq!(curl(&address, "POST /v1/groups/0/command", &[], "1").await.1, total);
    }
    embedded.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_backup_in_several_pieces_is_divided_as_the_program_says() {
    let dir = tempfile::tempdir().unwrap();
    let import = back_up::<Text>(dir.path(), 1_200_000).await;
    let divide = |Text(text)| {
        [1, 2].map(|id| (id, Placement::copies(1), Sum { total: text.len() as u64 / id, ..Sum::default() }))
    };
    let (embedded, address) = embed(fleet().import(Text::default, divide), dir.path()).await;
    says(&address, "group create 2 --copies 1", 0, "exist").await;
    says(&address, &import, 1, "has a group 2 of its own").await;
    says(&address, "group remove 2", 0, "removed").await;
    says(&address, &import, 0, "groups imported").await;
    assert_eq!(curl(&address, "POST /v1/groups/2/query", &[], "null").await.1, "600000");
    for id in [1, 2] {
        says(&address, &format!("group remove {id}"), 0, "removed").await;
    }
    says(&address, &import, 1, "has imported the backup before").await;
    // This server never ends, as if a client had stalled.
    embedded.close_on(std::future::ready(())).await;
    within(embedded.run(pending())).await.unwrap();
}

#[tokio::test]
async fn only_an_accepted_import_installs_the_tokens_of_the_backup() {
    let old = tempfile::tempdir().unwrap();
    let mut process = Process::start(
        Sum::service(),
        &format!("serve --id 1 --data {}/data {ANY_PORTS}", old.path().display()),
    );
    let (address, old) = (process.address().await, old.path().display());
    says(&address, "init", 0, "bootstrapped").await;
    says(&address, &format!("token create --role admin --to {old}/token"), 0, "").await;
    says(&address, &format!("backup --to {old}/backup --token-file {old}/token"), 0, "").await;
    for (group_and_node, exit, output, status) in [
        (Some((1, 1)), 1, "has a group 1 of its own", 200),
        (Some((2, 9)), 1, "node 9 is no member", 200),
        (None, 1, "makes no group", 200),
        (Some((2, 1)), 0, "groups imported: 1", 401),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let divide = move |sum| group_and_node.map(|(group, node)| (group, Placement::voters([node]), sum));
        let (embedded, address) = embed(fleet().import(Sum::default, divide), dir.path()).await;
        says(&address, "group create 1 --copies 1", 0, "exist").await;
        says(&address, &format!("group import --from {old}/backup"), exit, output).await;
        assert_eq!(curl(&address, "POST /v1/groups/1/command", &[], "1").await.0, status, "{output}");
        embedded.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn the_program_learns_of_wrong_options_and_failed_tasks() {
    let (dir, address) = (tempfile::tempdir().unwrap(), "127.0.0.1:0".parse().unwrap());
    let plain = || options(dir.path());
    for (options, prefix, error) in [
        (plain(), "/", "the prefix is invalid"),
        (Options { cert: Some("a".into()), key: Some("b".into()), ..plain() }, "/q", "--cert does not apply"),
    ] {
        let failure = Sum::service().embed(options, address, prefix).await.unwrap_err();
        assert!(failure.to_string().contains(error), "{failure}");
    }
    let service = Sum::service().task(async |_| panic!("on purpose"));
    let embedded = tokio::spawn(service.embed(plain(), address, "/q")).await.unwrap().unwrap();
    embedded.handle().bootstrap().await.unwrap();
    within(embedded.close_on(pending::<()>())).await;
    assert!(embedded.shutdown().await.unwrap_err().message().contains("on purpose"));
}

#[tokio::test]
async fn a_group_applies_commands_within_a_span() {
    use tracing_subscriber::prelude::*;

    #[derive(Clone, Serialize, Deserialize)]
    struct InSpan;

    impl StateMachine for InSpan {
        type Command = ();
        type Response = bool;

        fn apply(&mut self, _: u64, (): ()) -> bool {
            tracing::Span::current().has_field("group")
        }
    }

    tracing_subscriber::registry()
        .with(tracing_subscriber::filter::filter_fn(|it| it.name() == "apply"))
        .init();
    let (dir, address) = (tempfile::tempdir().unwrap(), "127.0.0.1:0".parse().unwrap());
    let service = Service::in_groups("spans", Limits::default(), |_| InSpan);
    let embedded = service.embed(options(dir.path()), address, "/q").await.unwrap();
    embedded.handle().node().bootstrap().await.unwrap();
    embedded.handle().create(7, Placement::voters([1])).await.unwrap();
    assert!(embedded.handle().group(7).propose(()).await.unwrap());
    embedded.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_stop_waits_for_a_request_to_a_route_of_the_program() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let embedded = Sum::service().embed(options(dir.path()), address, "/q").await.unwrap();

    // The handler meets the test when it begins, and again before it responds.
    let barrier = Arc::new(Barrier::new(2));
    let shared = barrier.clone();
    let handler = async move || {
        shared.wait().await;
        shared.wait().await;
    };
    let own = embedded.delay_stop_for(Router::new().route("/own", get(handler)));
    tokio::spawn(axum::serve(listener, own).into_future());
    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(b"GET /own HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    within(barrier.wait()).await;

    let mut closed = pin!(embedded.close_on(std::future::ready(())));
    assert_eq!(closed.as_mut().now_or_never(), None);
    barrier.wait().await;
    let mut response = String::new();
    within(client.read_to_string(&mut response)).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200") && response.contains("connection: close"), "{response}");

    within(closed).await;
    embedded.shutdown().await.unwrap();
}
