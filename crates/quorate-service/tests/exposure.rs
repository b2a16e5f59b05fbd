//! What a node demands before it serves clients on other machines.

use std::future::pending;
use std::path::Path;

use quorate_node::Node;
use quorate_node::testing::World;
use quorate_service::access::TokenRole;
use quorate_service::config::Options;
use quorate_service::secret::Secret;
use quorate_service::{Client, Embedded, Failure, axum};
use tokio::net::TcpListener;

use crate::common::{LONG, Process, Sum, Summing as _, curl, within};

const SERVE: &str = "serve --id 1 --data /data --listen 10.0.0.1:7400";

/// Runs a test on a simulated machine whose address is not loopback.
fn on_public_machine(test: impl Future<Output = ()>) {
    let world = World::new(1);
    world.block_in(&world.machine([10, 0, 0, 1]).start(), test).unwrap();
}

fn serve(flags: &str) -> Process {
    let line = format!("{SERVE} --peer-listen 10.0.0.1:7500 --insecure-peers {flags}");
    Process::start(Sum::service(), line.trim_end())
}

#[test]
fn a_new_node_does_not_start_without_https_and_tokens() {
    on_public_machine(async {
        let commands =
            "sum tls issue 1 --host 10.0.0.1\n  sum serve ... --cert tls/node-1.pem --key tls/node-1.key";
        for (flags, part) in [
            ("", format!("{commands} --admin-token admin.token\n")),
            ("--without-tokens", format!("{commands}\n")),
            ("--admin-token /token", format!("{commands}\n")),
            ("--log-only", format!("{commands}\n")),
            ("--without-https", "add --admin-token admin.token".to_owned()),
            ("--cert c --key k --join 10.0.0.2:7500", "add --admin-token admin.token".to_owned()),
        ] {
            let (exit, text) = serve(flags).ended().await;
            assert!(exit == 2 && text.contains(&part), "{flags}: {text}");
        }

        let mut log_only = serve("--log-only --without-https");
        log_only.address().await;
        log_only.terminate().await;
    });
}

#[test]
fn a_member_of_a_cluster_without_tokens_needs_the_waiver_at_each_start() {
    on_public_machine(async {
        let mut open = serve("--without-https --without-tokens");
        let client = Client::<Sum>::new([open.address().await], LONG);
        assert_eq!(Process::start(Sum::service(), "init -s 10.0.0.1:7400").ended().await.0, 0);
        assert_eq!(client.propose(&1).await, Ok(1));
        open.terminate().await;

        let (exit, text) = serve("--without-https").ended().await;
        assert!(exit == 2 && text.contains("its cluster has no access tokens"), "{text}");
    });
}

/// Embeds a service that takes its socket for a public one. The socket is on loopback, so that clients send their tokens.
async fn embed(dir: &Path, options: Options) -> Result<(Embedded<Node<Sum>>, String), Failure> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let options = Options {
        id: Some(1),
        data: Some(dir.join("data")),
        advertise: Some(address.clone()),
        peer_listen: Some("127.0.0.1:0".to_owned()),
        request_timeout_ms: Some(120_000),
        ..options
    };
    let embedded = Sum::service().embed(options, ([10, 0, 0, 1], 7400).into(), "/q").await?;
    let server = axum::serve(listener, embedded.router::<()>());
    tokio::spawn(server.with_graceful_shutdown(embedded.close_on(pending::<()>())).into_future());
    Ok((embedded, format!("{address}/q")))
}

fn behind_proxy() -> Options {
    Options { without_https: true, ..Options::default() }
}

#[tokio::test]
async fn an_embedded_service_needs_https_and_tokens_too() {
    let dir = tempfile::tempdir().unwrap();
    for (options, remedy) in [(Options::default(), "--without-https"), (behind_proxy(), "--admin-token")] {
        let failure = embed(dir.path(), options).await.unwrap_err();
        assert!(failure.message().contains(remedy), "{failure}");
    }
}

#[tokio::test]
async fn a_cluster_with_tokens_needs_no_option_and_never_opens() {
    let dir = tempfile::tempdir().unwrap();
    let (first, address) =
        embed(dir.path(), Options { without_tokens: true, ..behind_proxy() }).await.unwrap();
    first.handle().bootstrap().await.unwrap();
    let admin = Client::<Sum>::new([address], LONG).create_token(TokenRole::Admin, "").await.unwrap();
    first.shutdown().await.unwrap();

    let (second, address) = embed(dir.path(), behind_proxy()).await.unwrap();
    assert_stays_closed(second.handle(), &address, &admin).await;
    second.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_node_with_a_token_file_never_opens() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("admin.token");
    let admin = Secret::random();
    std::fs::write(&file, admin.reveal()).unwrap();
    let (embedded, address) =
        embed(dir.path(), Options { admin_token: Some(file), ..behind_proxy() }).await.unwrap();
    embedded.handle().bootstrap().await.unwrap();

    assert_stays_closed(embedded.handle(), &address, &admin).await;
    embedded.shutdown().await.unwrap();
}

async fn assert_stays_closed(node: &Node<Sum>, address: &str, last: &Secret) {
    let admin = Client::<Sum>::new([address.to_owned()], LONG).with_token(last);
    assert_eq!(within(admin.propose(&1)).await, Ok(1));
    assert_eq!(curl(address, "POST /v1/command", &[], "1").await.0, 401);

    let refused = admin.revoke_token(last.digest().id()).await.unwrap_err();
    assert!(refused.to_string().contains("cannot revoke itself"), "{refused}");

    // A member that does not need tokens may still revoke the last one.
    assert_eq!(node.set_metadata(node.metadata().revision, "").await, Ok(true));
    for request in ["POST /v1/command", "GET /own", "GET /v1/backup", "POST /v1/admin/create-token"] {
        let (status, text) = curl(address, request, &[], "1").await;
        assert!(status == 503 && text.contains("no_token_yet"), "{request}: {status} {text}");
    }
}
