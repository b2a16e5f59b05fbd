//! A cluster with certificates from `quorate tls`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use quorate_node::membership::MemberKind;
use quorate_node::tls::ClientTls;
use quorate_server::client::Consistency;

use crate::browser::Browser;
use crate::cluster::{Server, quorate, stderr, until};

/// Runs a command that must succeed.
async fn run(args: &[&str]) {
    let output = quorate(args).await;
    assert!(output.status.success(), "{args:?}: {}", stderr(&output));
}

/// Starts three servers that find each other, with certificates in `tls`.
fn start(dir: &Path, tls: &Path) -> Vec<Server> {
    let mut servers: Vec<Server> =
        (1..=3).map(|id| Server::new(id, dir.join(format!("data-{id}")))).collect();
    let members = servers.iter().map(|server| server.peer_addr.clone()).collect::<Vec<_>>().join(",");
    for server in &mut servers {
        let file = |name: String| tls.join(name).to_str().unwrap().to_owned();
        let (cert, key) = (file(format!("node-{}.pem", server.id)), file(format!("node-{}.key", server.id)));
        let (ca, crl) = (file("ca.pem".to_owned()), file("crl.pem".to_owned()));
        let flags = [
            ("--join", members.clone()),
            ("--cert", cert.clone()),
            ("--key", key.clone()),
            ("--peer-cert", cert),
            ("--peer-key", key),
            ("--peer-ca", ca),
            ("--peer-crl", crl),
        ];
        server.flags = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect();
        server.start();
    }
    servers
}

#[tokio::test]
async fn a_cluster_with_certificates_takes_two_more_commands() {
    let dir = tempfile::tempdir().unwrap();
    let tls = dir.path().join("tls");
    let tls_dir = tls.to_str().unwrap();
    run(&["tls", "init", "--dir", tls_dir]).await;
    run(&["tls", "issue", "1", "2", "3", "--dir", tls_dir]).await;
    run(&["tls", "revoke", "--dir", tls_dir]).await;
    for secret in ["ca.key", "node-1.key"] {
        let mode = std::fs::metadata(tls.join(secret)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{secret}");
    }

    let mut servers = start(dir.path(), &tls);
    let ca = tls.join("ca.pem");
    servers[0].ok(&["init", "--ca", ca.to_str().unwrap()]).await;
    let error = servers[0].fails(1, &["put", "k", "v"]).await;
    assert!(error.starts_with("error: this server needs HTTPS") && error.contains("--ca"), "{error}");
    let secure = |server: &Server, ca: &Path| server.client().with_tls(ClientTls::open(ca).unwrap());
    let client = secure(&servers[0], &ca);
    until("three voters", async || {
        let members = client.status(true).await.unwrap().members.members;
        members.iter().filter(|member| member.kind == MemberKind::Voter).count() == 3
    })
    .await;
    client.put("k", "v".into()).await.unwrap();
    let mut browser = Browser::start().await;
    if let Some(browser) = &mut browser {
        browser.open(&format!("https://{}/", servers[0].client_addr)).await;
        browser.until_shown("#summary", "3 of 3 voters respond").await;
    }

    // Clients that trust only the new authority are served without a restart.
    let new = dir.path().join("new");
    run(&["tls", "init", "--dir", new.to_str().unwrap()]).await;
    run(&["tls", "issue", "1", "--dir", new.to_str().unwrap()]).await;
    let client = secure(&servers[0], &new.join("ca.pem")).with_unreachable_max(Duration::ZERO);
    assert!(client.status(false).await.is_err());
    for kind in ["key", "pem"] {
        std::fs::copy(new.join(format!("node-1.{kind}")), tls.join(format!("node-1.{kind}"))).unwrap();
    }
    servers[0].signal("HUP").await;
    until("the new certificate", async || client.status(false).await.is_ok()).await;
    // The members do not trust it, so they keep the old certificate.
    until("the alarm", async || {
        let alarms = client.status(false).await.unwrap().node.alarms;
        alarms.iter().any(|alarm| alarm.text.contains("not in use"))
    })
    .await;
    let read = secure(&servers[2], &ca).get("k", Consistency::Linearizable).await.unwrap();
    assert_eq!(read.unwrap().bytes, "v");
    assert_eq!(servers[0].terminate().await, Some(0), "SIGHUP did not end it");
    if let Some(browser) = &mut browser {
        // The page continues with another member.
        browser.until_shown("#summary", "2 of 3 voters respond").await;
    }
}

#[tokio::test]
async fn no_command_replaces_an_authority_or_a_certificate_that_works() {
    let dir = tempfile::tempdir().unwrap();
    let (tls, other) = (dir.path().join("tls"), dir.path().join("other"));
    let [tls_dir, other_dir] = [&tls, &other].map(|dir| dir.to_str().unwrap());
    let refused = async |args: &[&str], cause: &str| {
        let output = quorate(&[&["tls"], args, &["--dir", tls_dir]].concat()).await;
        assert!(!output.status.success() && stderr(&output).contains(cause), "{args:?}: {}", stderr(&output));
    };
    let contents =
        || ["ca.pem", "node-1.pem", "node-1.key"].map(|name| std::fs::read(tls.join(name)).unwrap());
    run(&["tls", "init", "--dir", tls_dir]).await;
    run(&["tls", "issue", "1", "--dir", tls_dir]).await;
    let before = contents();

    run(&["tls", "init", "--dir", tls_dir]).await;
    refused(&["issue", "1", "--host", "10.0.0.1:7400"], "neither a DNS name nor an IP address").await;
    std::fs::remove_file(tls.join("ca.key")).unwrap();
    run(&["tls", "init", "--dir", tls_dir]).await;
    assert!(!tls.join("ca.key").exists());
    run(&["tls", "init", "--dir", other_dir]).await;
    std::fs::copy(other.join("ca.key"), tls.join("ca.key")).unwrap();
    refused(&["issue", "1"], "from one run of `tls init`").await;
    refused(&["init"], "from one run of `tls init`").await;
    assert_eq!(contents(), before);

    // An interrupted run has written only the key.
    std::fs::remove_file(other.join("ca.pem")).unwrap();
    run(&["tls", "init", "--dir", other_dir]).await;
    assert_eq!(std::fs::read(other.join("ca.key")).unwrap(), std::fs::read(tls.join("ca.key")).unwrap());
    run(&["tls", "issue", "1", "--dir", other_dir]).await;
}

#[tokio::test]
async fn members_without_certificates_are_served_on_this_machine_only() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(1, dir.path().join("data"));
    server.flags = vec!["--peer-advertise".to_owned(), server.peer_addr.clone()];
    server.peer_addr = "0.0.0.0:0".to_owned();
    let output = server.run().await;
    assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
    assert!(stderr(&output).contains("without TLS"), "{}", stderr(&output));
    server.flags.push("--insecure-peers".to_owned());
    server.start();
    server.status().await;
}

#[tokio::test]
async fn revocations_at_the_same_time_are_all_in_the_list() {
    let dir = tempfile::tempdir().unwrap();
    let tls = dir.path().to_str().unwrap();
    run(&["tls", "init", "--dir", tls]).await;
    run(&["tls", "issue", "1", "2", "3", "--dir", tls]).await;
    let revoke = async |id: u64| run(&["tls", "revoke", &format!("{tls}/node-{id}.pem"), "--dir", tls]).await;
    tokio::join!(revoke(1), revoke(2), revoke(3));

    for server in &mut start(dir.path(), dir.path()) {
        assert_eq!(server.ended().await, Some(1), "node {} starts with a revoked certificate", server.id);
    }
}
