//! `quorate migrate`, with the stores that openraft 0.7, 0.8 and 0.9 wrote (`proof/old-data`).

use std::path::{Path, PathBuf};

use quorate_server::client::{Client, Consistency};

use crate::cluster::{LONG, Server, copy_dir, quorate, stderr};

/// The store that one version wrote. Its log is not fully applied, and its last membership is joint.
fn golden(version: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proof/old-data/golden").join(version)
}

/// The arguments that move `from` to three new members in `to`.
fn args<'a>(from: &[&'a Path], to: &'a Path, members: &'a [String]) -> Vec<&'a str> {
    let from = from.iter().flat_map(|dir| ["--from", dir.to_str().unwrap()]);
    let members = members.iter().flat_map(|member| ["--member", member]);
    ["migrate", "--to", to.to_str().unwrap()].into_iter().chain(from).chain(members).collect()
}

#[tokio::test]
async fn members_started_from_migrated_directories_serve_every_key() {
    for version in ["0.7", "0.8", "0.9", "0.8-single-term-leader", "0.9-single-term-leader"] {
        let dir = tempfile::tempdir().unwrap();
        let [one, two, to] = ["one", "two", "new"].map(|name| dir.path().join(name));
        copy_dir(&golden(version), &one);
        copy_dir(&golden(version), &two);
        let mut servers: Vec<Server> =
            (1..=3).map(|id| Server::new(id, to.join(format!("node-{id}")))).collect();
        let members: Vec<_> =
            servers.iter().map(|server| format!("{}={}", server.id, server.peer_addr)).collect();

        let output = quorate(&args(&[&one, &two], &to, &members)).await;
        assert!(output.status.success(), "{version}: {}", stderr(&output));
        assert!(String::from_utf8(output.stdout).unwrap().contains("moved 4 keys"));
        servers.iter_mut().for_each(Server::start);
        let client = Client::new(servers.iter().map(|server| server.client_addr.clone()), LONG);
        for (key, expected) in [("a", "2"), ("b", ""), ("snow ☃ \"quoted\"", "two\nlines"), ("c", "3")] {
            let value = client.get(key, Consistency::Linearizable).await.unwrap().unwrap();
            assert_eq!((value.bytes.as_ref(), value.revision), (expected.as_bytes(), 10), "{version}: {key}");
        }
        assert!(client.put("new", "x".into()).await.unwrap().revision > 10, "revisions continue");
        assert_eq!(
            std::fs::read(golden(version).join("store.jsonl")).unwrap(),
            std::fs::read(one.join("store.jsonl")).unwrap()
        );
    }
}

#[tokio::test]
async fn a_migration_that_could_lose_writes_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (one, to) = (golden("0.7"), dir.path().join("new"));
    let members = ["1=127.0.0.1:1".to_owned()];
    for from in [&[&*one][..], &[&one, &one]] {
        let output = quorate(&args(from, &to, &members)).await;
        assert!(!output.status.success());
        assert!(stderr(&output).contains("--from"), "{}", stderr(&output));
        assert!(!to.exists());
    }
    let accepted = quorate(&[args(&[&one], &to, &members), vec!["--incomplete"]].concat()).await;
    assert!(accepted.status.success(), "{}", stderr(&accepted));
    let again = quorate(&[args(&[&one], &to, &members), vec!["--incomplete"]].concat()).await;
    assert!(stderr(&again).contains("give another directory"), "{}", stderr(&again));
}
