//! The commands of operators.

use std::sync::atomic::{AtomicU64, Ordering};

use quorate_node::{Disk, StateMachine};
use quorate_service::access::TokenRole;
use quorate_service::secret::Secret;
use quorate_service::{ClientError, Service};
use serde::{Deserialize, Serialize};

use crate::common::{ANY_PORTS, Member, Process, Sum, SumFile, Summing, cluster, curl, within};

async fn backup_and_restore<S: Summing>(other_place: &str) {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display();
    let offline = async |line: String| Process::start(S::service(), &line).ended().await;
    let member = Member::<S>::serve(folder.path(), 1, &format!("--admin-token {dir}/admin")).await;
    assert!(member.ok("status").await.contains("bootstrap one with `sum init`"));
    member.ok("init").await;
    // The node refuses clients until the token exists, and then renames its file.
    let token = loop {
        match Secret::read(&folder.path().join("admin")) {
            Ok(token) => break token,
            Err(_) => assert_ne!(curl(&member.address, "POST /v1/command", &[], "1").await.0, 200),
        }
    };
    assert_eq!(member.client().with_token(&token).propose(&42).await, Ok(42));
    let status = member.ok(&format!("status --token-file {dir}/admin")).await;
    assert!(status.contains("leader") && !status.contains("keys"), "{status}");
    member.ok(&format!("backup --to {dir}/backup --token-file {dir}/admin")).await;
    member.process.terminate().await;

    let (exit, text) =
        offline(format!("restore --from {dir}/backup --data {dir}/7 --id 7 --state {other_place}")).await;
    assert!(exit == 2 && text.contains("leave out --state"), "{text}");
    let (exit, text) = offline(format!("restore --from {dir}/backup --data {dir}/7 --id 7")).await;
    assert!(exit == 0 && text.contains("  sum serve --id 7"), "{text}");
    let (exit, text) = offline(format!("recover --data {dir}/1")).await;
    assert!(exit == 0 && text.contains("  sum serve --id 1"), "{text}");
    for id in [7, 1] {
        let member = Member::<S>::serve(folder.path(), id, "").await;
        let refused = member.client().propose(&1).await;
        assert!(
            matches!(&refused, Err(ClientError::Refused(body)) if body.code == "unauthorized"),
            "{refused:?}"
        );
        assert_eq!(member.client().with_token(&token).query(&()).await, Ok(42));
        member.process.terminate().await;
    }
}

#[tokio::test]
async fn state_and_tokens_in_memory_are_restored_and_recovered() {
    backup_and_restore::<Sum>("disk").await;
}

#[tokio::test]
async fn state_and_tokens_on_disk_are_restored_and_recovered() {
    backup_and_restore::<Disk<SumFile>>("memory").await;
}

#[tokio::test]
async fn each_route_needs_its_role() {
    let dir = tempfile::tempdir().unwrap();
    let member = cluster::<Sum>(dir.path(), 1).await.remove(0);
    assert_eq!(curl(&member.address, "POST /own", &[], "").await, (200, "1000".to_owned()));
    let admin =
        member.client().with_token(&member.client().create_token(TokenRole::Admin, "").await.unwrap());
    let reader = admin.create_token(TokenRole::Read, "").await.unwrap();
    let writer = admin.create_token(TokenRole::Write, "").await.unwrap();
    let status = async |request, token: Option<&Secret>, body| {
        let bearer = token.map(|token| format!("Bearer {}", token.reveal()));
        let headers = Vec::from_iter(bearer.as_deref().map(|bearer| ("authorization", bearer)));
        curl(&member.address, request, &headers, body).await.0
    };
    for (request, body, expected) in [
        ("GET /public", "", [200, 200, 200]),
        ("POST /public", "", [405, 405, 405]),
        ("GET /", "", [200, 200, 200]),
        ("GET /healthz", "", [200, 200, 200]),
        ("GET /metrics", "", [401, 200, 200]),
        ("GET /own", "", [401, 200, 200]),
        ("POST /own", "", [401, 403, 200]),
        ("POST /nested/any", "", [401, 403, 200]),
        ("POST /v1/query", "null", [401, 200, 200]),
        ("GET /v1/feed", "", [401, 200, 200]),
        ("POST /v1/command", "1", [401, 403, 200]),
        ("GET /v1/backup", "", [401, 403, 403]),
        ("GET /v1/kv/a", "", [401, 404, 404]),
    ] {
        for (token, expected) in [None, Some(&reader), Some(&writer)].into_iter().zip(expected) {
            assert_eq!(status(request, token, body).await, expected, "{request} with {token:?}");
        }
    }
    admin.revoke_token(writer.digest().id()).await.unwrap();
    assert_eq!(status("POST /own", Some(&writer), "").await, 401);
    assert_eq!(admin.tokens().await.unwrap().len(), 2);
    let prefixed = admin.create_token(TokenRole::Read, "a/").await.unwrap_err().to_string();
    assert!(prefixed.contains("leave out the prefix"), "{prefixed}");
    member.process.terminate().await;
}

#[tokio::test]
async fn tokens_that_cannot_be_read_admit_no_client() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = cluster::<Sum>(dir.path(), 1).await.remove(0);
    assert_eq!(member.node().await.set_metadata(0, "something else").await, Ok(true));
    assert_eq!(curl(&member.address, "GET /own", &[], "").await.0, 401);
    member.process.terminate().await;
}

/// It does not know yet whether its cluster will have tokens.
#[tokio::test]
async fn a_node_that_has_not_caught_up_admits_no_client() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::<Sum>::serve(dir.path(), 1, "").await;
    for request in ["GET /own", "POST /nested/any"] {
        let (status, body) = curl(&member.address, request, &[], "").await;
        assert!(status == 503 && body.contains("uninitialized"), "{body}");
    }
    assert_eq!(curl(&member.address, "GET /public", &[], "").await.0, 200);
    member.process.terminate().await;
}

#[tokio::test]
async fn a_task_that_panics_ends_the_program() {
    let dir = tempfile::tempdir().unwrap();
    let service = Sum::service().task(async |_| panic!("on purpose"));
    let line = format!("serve --id 1 --data {} {ANY_PORTS}", dir.path().display());
    let mut process = Process::start(service, &line);
    // Tasks begin once there is a cluster, so the program may end before it has answered this command.
    let _init = Process::start(Sum::service(), &format!("init -s {}", process.address().await));
    let (exit, text) = process.ended().await;
    assert!(
        exit == 1 && text.contains("a task of the application has failed") && text.contains("on purpose"),
        "{text}"
    );
}

#[tokio::test]
async fn the_help_names_the_program_and_no_keys() {
    for command in ["", "serve ", "restore ", "token create ", "token revoke ", "member "] {
        let (_, help) = Process::start(Sum::service(), &format!("{command}--help")).ended().await;
        assert!(
            help.contains("Usage: sum") && !help.contains("keys") && !help.contains("quorate "),
            "{help}"
        );
    }
}

/// A change of the fee stands for a new version of the program.
static FEE: AtomicU64 = AtomicU64::new(0);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Account(u64);

impl StateMachine for Account {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _: u64, amount: u64) -> u64 {
        self.0 += amount - FEE.load(Ordering::SeqCst);
        self.0
    }
}

impl Summing for Account {
    fn service() -> Service<Self> {
        Service::new("account", Self::default)
    }
}

#[tokio::test]
async fn a_changed_apply_is_found_before_and_after_its_deployment() {
    let folder = tempfile::tempdir().unwrap();
    let (dir, old) = (folder.path().display(), cluster::<Account>(folder.path(), 1).await.remove(0));
    assert_eq!(old.client().propose(&10).await, Ok(10));
    old.process.terminate().await;
    for (fee, says) in [(0, "the state is the same"), (1, "the response to log entry")] {
        FEE.store(fee, Ordering::SeqCst);
        let (exit, text) =
            Process::start(Account::service(), &format!("replay --data {dir}/1")).ended().await;
        assert!((exit == 0) == (fee == 0) && text.contains(says), "{text}");
    }
    let new = Member::<Account>::serve(folder.path(), 1, "").await;
    within(async { while !new.run("status").await.1.contains("than before its restart") {} }).await;
    let (exit, text) = new.run("status --check").await;
    assert!(exit == 1 && text.contains("alarm"), "{text}");
    assert!(new.ok(&format!("backup --to {dir}/backup")).await.contains("may hold a wrong state"));
}
