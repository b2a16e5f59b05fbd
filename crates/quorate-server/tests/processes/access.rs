//! Access tokens as an operator uses them: files, the environment, a lost admin, and logs.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Output, Stdio};

use quorate_server::access::TokenRole;
use quorate_server::client::{Client, ClientError};
use quorate_server::secret::Secret;
use serde_json::Value;
use tokio::process::Command;

use crate::cluster::{Cluster, Server, output, quorate, stderr, until};

/// Runs a command with a token in its environment.
async fn with_token(server: &Server, token: &str, args: &[&str]) -> Output {
    output(server.command(args).env("QUORATE_TOKEN", token)).await
}

/// Restarts a server that creates an admin token, and waits until it works.
async fn restart(server: &mut Server, file: &Path) {
    assert_eq!(server.terminate().await, Some(0));
    server.flags = vec!["--admin-token".to_owned(), file.to_str().unwrap().to_owned()];
    server.start();
    // It has no token, but is answered once the node runs.
    until("the token", async || server.client().status(false).await.is_err() && file.exists()).await;
}

#[tokio::test]
async fn tokens_are_created_used_revoked_and_replaced_if_all_are_lost() {
    let mut cluster = Cluster::of(1).await;
    let dir = tempfile::tempdir().unwrap();
    let [admin, new] = ["admin.token", "new.token"].map(|name| dir.path().join(name));
    let server = cluster.server(1);
    let early = server.fails(1, &["token", "create", "--role", "write"]).await;
    assert!(early.contains("must have the role admin"), "{early}");
    server.ok(&["token", "create", "--role", "admin", "--to", admin.to_str().unwrap()]).await;
    assert_eq!(fs::metadata(&admin).unwrap().permissions().mode() & 0o777, 0o600);
    let refused = server.fails(1, &["put", "app/a", "1"]).await;
    assert!(refused.contains("--token-file"), "{refused}");
    let by_admin = ["--token-file", admin.to_str().unwrap()];
    let args = |rest: &[&'static str]| [by_admin.as_slice(), rest].concat();
    server.ok(&args(&["put", "a", "1"])).await;

    let created =
        server.ok(&args(&["token", "create", "--role", "write", "--prefix", "app/", "--json"])).await;
    let created: Value = serde_json::from_str(&created).unwrap();
    let [id, token] = ["id", "token"].map(|name| created[name].as_str().unwrap());
    assert!(with_token(server, token, &["put", "app/a", "1"]).await.status.success());
    let refused = with_token(server, token, &["put", "a", "2"]).await;
    assert!(stderr(&refused).contains("begin with \"app/\""), "{}", stderr(&refused));
    let listed = server.ok(&args(&["token", "list"])).await;
    assert!(listed.contains(id) && listed.contains("app/") && !listed.contains(token), "{listed}");
    let invalid = with_token(server, "hunter2", &["get", "a"]).await;
    assert!(
        invalid.status.code() == Some(2) && !stderr(&invalid).contains("hunter2"),
        "{}",
        stderr(&invalid)
    );
    server.ok(&[by_admin.as_slice(), &["token", "revoke", id]].concat()).await;
    assert_eq!(with_token(server, token, &["get", "app/a"]).await.status.code(), Some(1));

    // Who can start a node gets another admin token, once.
    restart(server, &new).await;
    let secret = Secret::read(&new).unwrap();
    let lost = Secret::read(&admin).unwrap();
    server.client().with_token(&secret).revoke_token(lost.digest().id()).await.unwrap();
    let third = server.client().with_token(&secret).create_token(TokenRole::Admin, "").await.unwrap();
    server.client().with_token(&third).revoke_token(secret.digest().id()).await.unwrap();
    restart(server, &new).await;
    let tokens = server.client().with_token(&third).tokens().await.unwrap();
    assert_eq!(tokens.len(), 1, "a revoked token does not come back with a restart");
}

#[tokio::test]
async fn no_secret_reaches_a_log() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(1, dir.path().join("data"));
    let file = dir.path().join("admin.token");
    (server.log, server.flags) =
        ("trace", vec!["--admin-token".to_owned(), file.to_str().unwrap().to_owned()]);
    let mut lines = server.start_listening();
    let log = tokio::spawn(async move {
        let mut log = String::new();
        while let Some(line) = lines.next_line().await.unwrap() {
            log.push_str(&line);
            log.push('\n');
        }
        log
    });
    server.ok(&["init"]).await;
    until("the token", async || file.exists()).await;
    let admin = Secret::read(&file).unwrap();
    let client = server.client().with_token(&admin);
    let writer = client.create_token(TokenRole::Write, "a").await.unwrap();
    server.client().with_token(&writer).put("a", "1".into()).await.unwrap();
    client.revoke_token(writer.digest().id()).await.unwrap();
    server.client().with_token(&writer).put("a", "1".into()).await.unwrap_err();
    assert_eq!(server.terminate().await, Some(0));
    let log = log.await.unwrap();
    assert!(log.contains(&admin.digest().id().to_string()), "{log}");
    for secret in [admin, writer] {
        assert!(!log.contains(secret.reveal()), "a secret is in the log");
    }
}

/// Servers that are to form a cluster, with the same `--admin-token`.
fn guarded(dir: &Path, file: &Path) -> Vec<Server> {
    let mut servers: Vec<Server> =
        (1..=3).map(|id| Server::new(id, dir.join(format!("data-{id}")))).collect();
    let members = servers.iter().map(|server| server.peer_addr.clone()).collect::<Vec<_>>().join(",");
    for server in &mut servers {
        server.flags = vec!["--admin-token".to_owned(), file.to_str().unwrap().to_owned()];
        server.flags.extend(["--join".to_owned(), members.clone()]);
        server.start();
    }
    servers
}

/// The error code of a write without a token.
async fn code_without_token(client: &Client) -> String {
    match client.put("k", "anonymous".into()).await {
        Err(ClientError::Refused(body)) => body.code,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn the_token_of_a_file_from_before_protects_a_new_cluster_on_every_node() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("admin.token");
    let secret = Secret::random();
    fs::write(&file, format!("{}\n", secret.reveal())).unwrap();
    let mut servers = guarded(dir.path(), &file);
    servers[0].ok(&["init"]).await;
    for server in &servers {
        assert_eq!(code_without_token(&server.client()).await, "unauthorized");
        // A node that has not joined yet has no cluster to write to.
        until("a write", async || server.client().with_token(&secret).put("k", "1".into()).await.is_ok())
            .await;
    }
    let admin = servers[0].client().with_token(&secret);
    assert_eq!(admin.tokens().await.unwrap().len(), 1);

    // The next day.
    assert_eq!(servers[2].terminate().await, Some(0));
    servers[2].start();
    assert_eq!(code_without_token(&servers[2].client()).await, "unauthorized");
    assert_eq!(admin.tokens().await.unwrap().len(), 1);
}

#[tokio::test]
async fn nodes_that_share_a_missing_file_write_a_token_that_works() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("admin.token");
    // A node was killed after it had written the secret.
    let secret = Secret::random();
    fs::write(dir.path().join("admin.token.pending"), secret.reveal()).unwrap();
    let servers = guarded(dir.path(), &file);
    servers[0].ok(&["init"]).await;
    until("the token", async || file.exists()).await;
    assert_eq!(Secret::read(&file).unwrap(), secret);
    assert_eq!(code_without_token(&servers[0].client()).await, "unauthorized");
    servers[0].client().with_token(&secret).put("k", "1".into()).await.unwrap();
}

#[tokio::test]
async fn a_token_whose_secret_cannot_be_written_does_not_exist() {
    let cluster = Cluster::of(1).await;
    let server = &cluster.servers[0];
    let failed = server.fails(1, &["token", "create", "--role", "admin", "--to", "no/such/folder"]).await;
    assert!(failed.contains("no/such/folder"), "{failed}");
    // The reader of the pipe has gone.
    let (reader, mut writer) = std::io::pipe().unwrap();
    drop(reader);
    // A child that another test is starting has a copy of the reader for a moment.
    while writer.write_all(b"\n").is_ok() {}
    let mut command = server.command(&["token", "create", "--role", "admin"]);
    let output = command.stdout(Stdio::from(writer)).stderr(Stdio::piped()).spawn().unwrap();
    let output = output.wait_with_output().await.unwrap();
    assert_eq!(output.status.code(), Some(141), "{}", stderr(&output));
    server.ok(&["put", "k", "1"]).await;
    assert_eq!(server.ok(&["token", "list", "--json"]).await, "[]\n");
}

#[tokio::test]
async fn a_file_that_never_responds_keeps_no_node_from_serving_or_ending() {
    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().await.unwrap().success());
    let pipe = pipe.to_str().unwrap();
    let mut server = Server::new(1, dir.path().join("data"));
    server.flags = ["--admin-token", pipe].map(str::to_owned).to_vec();
    server.start();
    server.ok(&["init"]).await;
    server.ok(&["status"]).await;
    assert_eq!(server.terminate().await, Some(0));

    server.flags = ["--cert", pipe, "--key", pipe].map(str::to_owned).to_vec();
    server.start();
    until("it listens", async || tokio::net::TcpStream::connect(&server.client_addr).await.is_ok()).await;
    assert_eq!(server.terminate().await, Some(0));
    assert_eq!(quorate(&["status", "--server", &server.client_addr]).await.status.code(), Some(7));
}

#[tokio::test]
async fn a_repeated_command_leaves_no_further_token() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(1, dir.path().join("data"));
    server.start();
    server.ok(&["init"]).await;
    let [admin, reader] = ["admin", "reader"].map(|name| dir.path().join(name).to_str().unwrap().to_owned());
    let as_admin = async |args: &[&str]| server.ok(&[args, &["--token-file", &admin]].concat()).await;
    let create = ["token", "create", "--role", "read", "--to", &reader, "--json"];
    let mut created = Vec::new();
    for _ in 0..2 {
        server.ok(&["token", "create", "--role", "admin", "--to", &admin]).await;
        created.push(as_admin(&create).await);
    }
    assert_eq!(created[0], created[1]);
    assert!(
        as_admin(&["token", "create", "--role", "admin", "--to", &admin])
            .await
            .contains("nothing has changed")
    );
    let variables = dir.path().join("app.env").to_str().unwrap().to_owned();
    std::fs::write(&variables, "DATABASE=shop\nQUORATE_TOKEN=old\n").unwrap();
    let args = ["token", "create", "--role", "read", "--to", &variables, "--token-file", &admin];
    assert!(server.fails(2, &args).await.contains("more than a token"));
    assert_eq!(as_admin(&["token", "list"]).await.lines().count(), 3, "a heading and two tokens");

    let id = created[0].split('"').nth(3).unwrap();
    assert!(as_admin(&["token", "revoke", id]).await.contains("revoked token"));
    assert!(as_admin(&["token", "revoke", id]).await.contains("there is no token"));
    assert_ne!(as_admin(&create).await, created[0], "a revoked token is replaced");
}
