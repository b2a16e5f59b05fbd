//! The commands of an application with many groups.

use std::path::Path;
use std::time::Duration;

use quorate_node::StateMachine;
use quorate_node::fleet::{Fleet, GroupId, Limits, Placement};
use quorate_node::recovery::BackupInfo;
use quorate_service::access::TokenRole;
use quorate_service::axum::extract::{Path as Part, State};
use quorate_service::axum::routing::put;
use quorate_service::axum::{Json, Router};
use quorate_service::{ApiError, Client, Service};
use serde::{Deserialize, Serialize};

use crate::common::{ANY_PORTS, LONG, Process, curl, within};

/// Grows by the number of bytes in a command, and responds with its size.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Filler(String);

impl StateMachine for Filler {
    type Command = usize;
    type Response = usize;

    fn apply(&mut self, _: u64, bytes: usize) -> usize {
        self.0 += &"x".repeat(bytes);
        self.0.len()
    }
}

fn service() -> Service<()> {
    type Call = (State<Fleet<Filler>>, Part<GroupId>);
    let create = async |(State(fleet), Part(id)): Call| {
        fleet
            .create(id, Placement::voters([fleet.node().status().id]))
            .await
            .map(drop)
            .map_err(ApiError::from)
    };
    let grow = async |(State(fleet), Part(id)): Call, Json(bytes)| {
        fleet.group(id).propose(bytes).await.map(Json).map_err(ApiError::from)
    };
    let routes = Router::new().route("/{id}", put(create).post(grow));
    Service::fleet(
        "filler",
        Limits::default(),
        |_| Filler::default(),
        move |fleet| routes.clone().with_state(fleet),
    )
}

/// The command `serve`.
struct Member(Process, String);

impl Member {
    async fn serve(dir: &Path, id: u64, options: &str) -> Self {
        Self::start(&format!("serve --id {id} --data {}/{id} {ANY_PORTS} {options}", dir.display())).await
    }

    async fn start(line: &str) -> Self {
        let mut process = Process::start(service(), line.trim_end());
        let address = process.address().await;
        Self(process, address)
    }

    async fn run(&self, line: &str) -> (u8, String) {
        Process::start(service(), &format!("{line} -s {} --timeout {}", self.1, LONG.as_secs())).ended().await
    }

    /// Runs a command, and checks its exit code and a part of its output.
    async fn says(&self, line: &str, exit: u8, part: &str) {
        let (found, text) = self.run(line).await;
        assert!(found == exit && text.contains(part), "{line}: exit {found}: {text}");
    }

    async fn curl(&self, request: &str, body: &str) -> (u16, String) {
        curl(&self.1, request, &[], body).await
    }
}

#[tokio::test]
async fn groups_are_shown_moved_saved_and_restored() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display();
    let (a, b) = (Member::serve(folder.path(), 1, "").await, Member::serve(folder.path(), 2, "").await);
    a.says("init", 0, "bootstrapped").await;
    a.says(&format!("member add {}", b.1), 0, "learner").await;
    // The second state takes several requests.
    for (id, bytes) in [(1, "5"), (2, "2500000"), (3, "0")] {
        assert_eq!(a.curl(&format!("PUT /{id}"), "").await.0, 200);
        assert_eq!(a.curl(&format!("POST /{id}"), bytes).await, (200, bytes.to_owned()));
    }
    a.says("group move 1 --voters 2", 0, "group 1 has the voters 2").await;
    a.says("group move 1 --voters 2,9", 1, "node 9 is no member").await;
    a.says("group show 2", 0, "group 2 has the voters 1\nnode").await;
    a.says("group skip 3 1", 1, "no replica of group 3 has stopped").await;
    a.says("group remove 3", 0, "is removed").await;
    a.says("group remove 3", 0, "it was removed before").await;
    a.says("group show 3", 1, "there is no group 3").await;
    a.says("status", 0, "groups: 2").await;
    assert!(a.curl("GET /metrics", "").await.1.contains("\nquorate_groups 2\n"));
    for (request, status) in [("GET /v1/groups/x", 400), ("POST /v1/command", 404), ("POST /3", 404)] {
        assert_eq!(a.curl(request, "1").await.0, status, "{request}");
    }

    let token = Client::<()>::new([a.1.clone()], LONG).create_token(TokenRole::Admin, "").await.unwrap();
    let token = token.reveal().to_owned();
    std::fs::write(folder.path().join("token"), &token).unwrap();
    for request in [
        "GET /v1/groups",
        "GET /v1/placements/0",
        "GET /v1/balancing",
        "POST /v1/admin/change-balancing",
        "GET /v1/admin/survivors",
        "GET /v1/admin/partial-backup",
        "POST /v1/admin/restore-group",
        "POST /v1/admin/release-timers",
        "POST /1",
    ] {
        assert_eq!(a.curl(request, "1").await.0, 401, "{request}");
    }
    a.says(&format!("backup --to {dir}/backup --token-file {dir}/token"), 0, "holds all groups").await;
    a.says(
        &format!("group restore --from {dir}/backup 1 --token-file {dir}/token"),
        1,
        "overwrites no state",
    )
    .await;
    tokio::join!(a.0.terminate(), b.0.terminate());

    let (exit, text) =
        Process::start(service(), &format!("restore --from {dir}/backup --data {dir}/7")).ended().await;
    assert!(exit == 1 && text.contains("group restore"), "{text}");
    let c = Member::serve(folder.path(), 7, "").await;
    c.says("init", 0, "bootstrapped").await;
    c.says(&format!("group restore --from {dir}/backup 1 3"), 4, "lacks the groups 3").await;
    let restored = "groups restored: 1\ngroups that exist already, and are unchanged: 1\nthe access tokens of the backup apply";
    c.says(&format!("group restore --from {dir}/backup"), 0, restored).await;
    assert_eq!(c.curl("POST /1", "1").await.0, 401);
    let bearer = format!("Bearer {token}");
    for (request, size) in [("POST /1", "6"), ("POST /2", "2500001")] {
        assert_eq!(curl(&c.1, request, &[("authorization", &bearer)], "1").await, (200, size.to_owned()));
    }
    // A restored group skips a fixed number of indexes, and a random one.
    let (_, shown) = c.run(&format!("group show 1 --token-file {dir}/token")).await;
    let mut numbers = shown.split_whitespace().filter_map(|word| word.replace(',', "").parse::<u64>().ok());
    assert!(numbers.any(|index| index > 1_000_000_000), "{shown}");
    c.0.terminate().await;
}

#[tokio::test]
async fn a_drain_moves_the_automatic_groups_and_names_what_stays() {
    let folder = tempfile::tempdir().unwrap();
    let (a, b) = (Member::serve(folder.path(), 1, "").await, Member::serve(folder.path(), 2, "").await);
    a.says("init", 0, "bootstrapped").await;
    assert_eq!(a.curl("PUT /7", "").await.0, 200);
    a.says("member drain 9", 1, "node 9 is no member").await;
    a.says("member drain 1", 1, "with an explicit placement: 1").await;
    a.says("group move 7 --copies 1", 0, "automatic placement").await;
    a.says("member drain 1", 1, "that no other member can take: 1").await;
    a.says("group balance --pause --moves-max 3", 0, "paused").await;
    a.says(&format!("member add {}", b.1), 0, "learner").await;
    a.says("member drain 1", 1, "--resume").await;
    a.says("group balance --resume", 0, "at most 3").await;
    a.says("member drain 1", 0, "node 1 holds no replicas").await;
    a.says("group list --node 1 --json", 0, "[]").await;
    a.says("group list --node 2", 0, "\n    7       1       2  -").await;
    a.says("group move 7 --copies 2", 1, "not drained").await;
    a.says("member drain 1 --undo", 0, "again").await;
    a.says("group move 7 --copies 2", 0, "copies: 2").await;
    a.says("group move 7 --copies 1", 0, "copies: 1").await;
    a.says("member drain 1", 0, "node 1 holds no replicas").await;
    b.0.terminate().await;
    a.says("member drain 1 --undo", 0, "again").await;
    // On a busy machine, a short timeout may also end a request.
    for seconds in [2, 10, 60] {
        let line = format!("member drain 2 -s {} --timeout {seconds}", a.1);
        let (exit, text) = Process::start(service(), &line).ended().await;
        if exit == 6 && text.contains("group 7 is unhealthy") && text.contains("on node 2: no response") {
            break;
        }
        assert!(seconds < 60, "exit {exit}: {text}");
    }
    a.0.terminate().await;
}

#[tokio::test]
async fn a_partial_backup_holds_the_groups_that_can_be_read() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display();
    // A backup waits one request timeout for a missing group, so this node keeps the default.
    let a =
        Member::start(&format!("serve --id 1 --data {dir}/1 --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0"))
            .await;
    let b = Member::serve(folder.path(), 2, "").await;
    a.says("init", 0, "bootstrapped").await;
    a.says(&format!("member add {}", b.1), 0, "learner").await;
    for id in [1, 2] {
        assert_eq!(a.curl(&format!("PUT /{id}"), "").await.0, 200);
    }
    a.says("group move 1 --voters 2", 0, "voters 2").await;
    b.0.terminate().await;
    let line = format!("backup --to {dir}/backup");
    let partial = format!("{line} --partial");
    let complete = format!("{line}-of-all");
    tokio::join!(
        a.says(&complete, 1, "missing groups: 1 (1)"),
        a.says(&partial, 1, "backup.partial is a partial")
    );
    assert!(!folder.path().join("backup").exists());

    a.says("group remove 2", 0, "removed").await;
    a.says(&format!("group restore --from {dir}/backup.partial"), 1, "partial backup lacks: 1 (1)").await;
    assert_eq!(a.curl("POST /2", "1").await, (200, "1".to_owned()));
    a.says("group remove 1 --abandon", 0, "removed").await;
    a.says(&partial, 0, "backup holds all groups").await;
    a.0.terminate().await;
}

#[tokio::test]
async fn the_command_for_backups_gets_none_that_lacks_a_group() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display();
    let (a, b) = (Member::serve(folder.path(), 1, "").await, Member::serve(folder.path(), 2, "").await);
    a.says("init", 0, "bootstrapped").await;
    a.says(&format!("member add {}", b.1), 0, "learner").await;
    for id in [1, 2] {
        assert_eq!(a.curl(&format!("PUT /{id}"), "").await.0, 200);
    }
    a.says("group move 1 --voters 2", 0, "voters 2").await;
    b.0.terminate().await;
    a.0.terminate().await;

    // The end of the node may interrupt the command.
    let command = format!("cat>{dir}/new&&mv\t{dir}/new\t{dir}/received");
    // A backup waits one request timeout for a missing group, so this node keeps the default.
    let serve = format!("serve --id 1 --data {dir}/1 --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0");
    let a = Member::start(&format!("{serve} --backup-every 1s --backup-command {command}")).await;
    let shows = async |request: &str, part: &str| {
        while !a.curl(request, "").await.1.contains(part) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    within(shows("GET /v1/status", "backup-command was not run")).await;
    within(shows("GET /metrics", "quorate_backup_timestamp_seconds 0\n")).await;
    assert!(!folder.path().join("received").exists());

    a.says("group remove 1 --abandon", 0, "removed").await;
    within(async {
        while !folder.path().join("1/last-backup").exists() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    a.0.terminate().await;
    BackupInfo::read(folder.path().join("received")).unwrap();
}

#[tokio::test]
async fn unhealthy_groups_are_named_and_those_without_a_quorum_are_recovered() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display();
    let (a, b) = (Member::serve(folder.path(), 1, "").await, Member::serve(folder.path(), 2, "").await);
    a.says("init", 0, "bootstrapped").await;
    a.says(&format!("member add {}", b.1), 0, "learner").await;
    for id in [1, 2] {
        assert_eq!(a.curl(&format!("PUT /{id}"), "").await.0, 200);
        assert_eq!(a.curl(&format!("POST /{id}"), "5").await.0, 200);
    }
    a.says("group move 1 --voters 1,2", 0, "voters 1, 2").await;
    a.says("group move 2 --voters 2", 0, "voters 2").await;
    b.0.terminate().await;
    a.says("member remove 2 --force", 0, "no longer").await;
    // The leader takes a moment to notice.
    within(async { while !a.run("status").await.1.contains("Group 1 on node 1: no leader") {} }).await;
    a.says("status --check", 1, "Group 2: no node with a replica responds").await;
    a.says("status --check", 1, "the check failed: groups without a quorum: 2 of 2").await;
    a.says("status", 0, "\nthe catalog of the groups can commit").await;
    a.says("member explain", 0, "Too few voters are left for 2 groups (1, 2)").await;
    assert!(a.curl("GET /v1/groups", "").await.1.contains(r#""without_quorum":2,"under_replicated":0"#));

    a.says(&format!("group recover --to {dir}/survivors"), 1, "groups recovered: 1").await;
    assert_eq!(a.curl("POST /1", "1").await, (200, "6".to_owned()));
    a.says(&format!("group recover --to {dir}/survivors"), 1, "it exists").await;
    a.says("group remove 2 --abandon", 0, "removed").await;
    a.says("status", 0, "groups: 1").await;
    a.0.terminate().await;
}

#[tokio::test]
async fn a_second_survivor_joins_the_recovered_cluster_with_its_groups() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().display();
    let (a, b) = (Member::serve(folder.path(), 1, "").await, Member::serve(folder.path(), 2, "").await);
    a.says("init", 0, "bootstrapped").await;
    a.says(&format!("member add {}", b.1), 0, "learner").await;
    assert_eq!(a.curl("PUT /1", "").await.0, 200);
    a.says("group move 1 --voters 2", 0, "voters 2").await;
    assert_eq!(a.curl("POST /1", "5").await.0, 200);
    b.0.terminate().await;
    a.0.terminate().await;

    let recover = async |line: String| Process::start(service(), &format!("recover {line}")).ended().await;
    let (_, text) = recover(format!("--data {dir}/1")).await;
    let name = text.split_once("--into ").and_then(|(_, rest)| rest.lines().next()).expect(&text);
    let (_, shown) = Process::start(service(), &format!("inspect {dir}/1")).ended().await;
    assert!(shown.contains(&format!("--into {name}")), "{shown}");
    let (exit, text) = recover(format!("--data {dir}/2 --into {name}0")).await;
    assert!(exit == 1 && text.contains("nothing was changed"), "{text}");
    let (exit, text) = recover(format!("--data {dir}/2 --into {name}")).await;
    assert!(exit == 0 && text.contains("filler serve --id 2"), "{text}");

    let a = Member::serve(folder.path(), 1, "").await;
    let peer_addr = Client::<()>::new([a.1.clone()], LONG).status(false).await.unwrap().node.peer_addr;
    let b = Member::serve(folder.path(), 2, &format!("--join {peer_addr}")).await;
    within(async { while b.curl("GET /readyz", "").await.0 != 200 {} }).await;
    assert_eq!(a.curl("POST /1", "1").await, (200, "6".to_owned()));
    b.0.terminate().await;
    a.0.terminate().await;
}

#[tokio::test]
async fn a_member_leaves_only_after_its_replicas() {
    let folder = tempfile::tempdir().unwrap();
    let serve = |id| Member::serve(folder.path(), id, "");
    let (a, b, c) = tokio::join!(serve(1), serve(2), serve(3));
    a.says("init", 0, "bootstrapped").await;
    a.says(&format!("member add {}", b.1), 0, "learner").await;
    assert_eq!(a.curl("PUT /1", "").await.0, 200);
    assert_eq!(a.curl("POST /1", "5").await.0, 200);
    a.says("group move 1 --voters 1,2", 0, "voters 1, 2").await;
    a.says("member explain", 0, "The loss of one node can stop group 1").await;

    a.says("member remove 2", 1, "node 2 holds replicas of group 1; no other member").await;
    let (status, body) = a.curl("POST /v1/admin/remove", r#"{"id": 2, "force": false}"#).await;
    assert!(status == 409 && body.contains(r#""has_replicas","outcome":"not_accepted""#), "{body}");
    a.says(&format!("member replace 2 {}", c.1), 0, "node 3 replaced node 2").await;
    a.says("group show 1", 0, "group 1 has the voters 1, 3\n").await;
    assert_eq!(b.0.ended().await.0, 8);

    a.says("group move 1 --voters 3", 0, "voters 3").await;
    a.says("member remove 3", 0, "no longer").await;
    a.says("group show 1", 0, "group 1 has the voters 1\n").await;
    assert_eq!(a.curl("POST /1", "1").await, (200, "6".to_owned()));
    assert_eq!(c.0.ended().await.0, 8);
    a.0.terminate().await;
}

#[tokio::test]
async fn a_group_without_a_quorum_holds_up_readiness_and_a_removal() {
    let folder = tempfile::tempdir().unwrap();
    let serve = |id| Member::serve(folder.path(), id, "");
    let (a, b) = tokio::join!(serve(1), serve(2));
    a.says("init", 0, "bootstrapped").await;
    a.says(&format!("member add {}", b.1), 0, "learner").await;
    assert_eq!(a.curl("PUT /1", "").await.0, 200);
    a.says("group move 1 --voters 1,2", 0, "voters 1, 2").await;
    b.0.terminate().await;
    a.0.terminate().await;

    let (a, c) = tokio::join!(serve(1), serve(3));
    let is_named = async || matches!(a.curl("GET /readyz", "").await, (503, text) if text.contains("caught up: group 1;"));
    within(async { while !is_named().await {} }).await;

    a.says(&format!("member add {}", c.1), 0, "learner").await;
    // On a busy machine, a short attempt can end before the leader has heard from the new member, or has stored the move.
    let line = format!("member remove 2 -s {} --timeout 2", a.1);
    let text = within(async {
        loop {
            match Process::start(service(), &line).ended().await {
                (6, text) if text.contains("the node is still a member") => break text,
                (exit, text) => assert_ne!(exit, 0, "{text}"),
            }
        }
    })
    .await;
    assert!(text.contains("group 1; the moves to other members go on"), "{text}");
    a.says("group show 1", 0, "group 1 is moving to the voters 1, 3").await;
    let (status, body) = a.curl("POST /v1/admin/remove", r#"{"id": 2, "force": true}"#).await;
    assert_eq!(status, 200, "{body}");
    tokio::join!(a.0.terminate(), c.0.terminate());
}

/// Group 1 is on node 1, and node 2 is down.
async fn with_stopped_learner(dir: &Path) -> Member {
    let (a, b) = (Member::serve(dir, 1, "").await, Member::serve(dir, 2, "").await);
    a.says("init", 0, "bootstrapped").await;
    a.says(&format!("member add {}", b.1), 0, "learner").await;
    assert_eq!(a.curl("PUT /1", "").await.0, 200);
    b.0.terminate().await;
    a
}

async fn until_moving(a: &Member) {
    within(async { while !a.run("group show 1").await.1.contains("is moving") {} }).await;
}

#[tokio::test]
async fn a_move_that_lost_its_connection_does_not_undo_a_later_one() {
    let folder = tempfile::tempdir().unwrap();
    let a = with_stopped_learner(folder.path()).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    // Dropping this future closes its connections.
    let proxy = async || {
        let mut copies = tokio::task::JoinSet::new();
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = tokio::net::TcpStream::connect(&a.1).await.unwrap();
            copies.spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        }
    };
    let line = format!("group move 1 --voters 2 -s {} --timeout 100", listener.local_addr().unwrap());
    let first = Process::start(service(), &line);
    tokio::select! {
        () = proxy() => unreachable!(),
        () = until_moving(&a) => {}
    }
    a.says("group move 1 --voters 1", 0, "has the voters 1").await;
    tokio::select! {
        () = proxy() => unreachable!(),
        () = until_moving(&a) => panic!("the retry has undone the later placement"),
        (exit, text) = first.ended() => assert!(exit == 6 && !text.contains("that is safe"), "{exit} {text}"),
    }
}

#[tokio::test]
async fn a_replaced_move_does_not_claim_that_nothing_was_changed() {
    let folder = tempfile::tempdir().unwrap();
    let a = with_stopped_learner(folder.path()).await;
    let take_back = async {
        until_moving(&a).await;
        a.says("group move 1 --voters 1", 0, "has the voters 1").await;
    };
    let headers = [(quorate_service::api::TIMEOUT_HEADER, "100000")];
    let body = r#"{"id": 1, "placement": {"voters": [2]}}"#;
    let ((status, body), ()) =
        tokio::join!(curl(&a.1, "POST /v1/admin/move-group", &headers, body), take_back);
    assert!(
        status == 409 && body.contains("placement_replaced") && !body.contains("not_accepted"),
        "{status} {body}"
    );
}

#[tokio::test]
async fn a_move_stays_at_a_server_that_names_a_silent_leader() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::serve(folder.path(), 1, "").await;
    member.says("init", 0, "bootstrapped").await;
    let bind = async || tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (leader, follower) = (bind().await, bind().await);
    let header = (quorate_service::api::LEADER_HEADER, leader.local_addr().unwrap().to_string());
    let id = (quorate_service::api::LEADER_ID_HEADER, "1-2".to_owned());
    let status = ([header, id], member.curl("GET /v1/status", "").await.1);
    let routes = Router::new().route("/v1/status", axum::routing::get(status)).fallback(r#"{"ok": true}"#);
    member.1 = follower.local_addr().unwrap().to_string();
    tokio::spawn(async move { axum::serve(follower, routes).await });
    member.says("group move 1 --voters 1", 0, "has the voters 1").await;
}

#[tokio::test]
async fn a_move_passes_a_server_that_refuses_and_one_that_is_down() {
    let folder = tempfile::tempdir().unwrap();
    let (mut a, empty) =
        (Member::serve(folder.path(), 1, "").await, Member::serve(folder.path(), 2, "").await);
    a.says("init", 0, "bootstrapped").await;
    assert_eq!(a.curl("PUT /1", "").await.0, 200);
    let down = tokio::net::TcpSocket::new_v4().unwrap();
    down.bind(([127, 0, 0, 1], 0).into()).unwrap();
    a.1 = format!("{},{},{}", empty.1, down.local_addr().unwrap(), a.1);
    a.says("group move 1 --voters 1", 0, "has the voters 1").await;
}
