//! Commands, queries, events, tasks and tokens of groups, mostly through a node without a replica.

use std::time::Duration;

use quorate_node::fleet::{GroupId, Limits};
use quorate_node::testing::World;
use quorate_service::access::TokenRole;
use quorate_service::axum::{Router, routing::get};
use quorate_service::{Client, ClientError, FleetService, Service};
use tempfile::TempDir;
use tokio::sync::{mpsc, oneshot};

use crate::common::{ANY_PORTS, LONG, Process, RESERVED, Sum, curl, within};

/// A query with a number gets that many bytes.
fn service() -> FleetService<Sum> {
    Service::in_groups("sums", Limits::default(), |_| Sum::default())
        .query(|sum, size: Option<usize>| size.map_or_else(|| sum.total.to_string(), |size| "x".repeat(size)))
        .feed(|sum| &sum.totals)
        .accept(|add| *add != RESERVED)
        .routes(|_| Router::new().route("/own/{group}", get("own")).route("/any/{id}", get("any")))
}

/// Two nodes. The groups 1 to 3 are on the first one.
struct Pair {
    _processes: Vec<Process>,
    addresses: Vec<String>,
    /// The node and the group of each task that has begun, and a channel that closes at its end.
    tasks: mpsc::UnboundedReceiver<(u64, GroupId, oneshot::Receiver<()>)>,
    folder: TempDir,
}

impl Pair {
    async fn start() -> Self {
        let (folder, (begun, tasks)) = (tempfile::tempdir().unwrap(), mpsc::unbounded_channel());
        let (mut processes, mut addresses) = (Vec::new(), Vec::new());
        for id in [1, 2] {
            let begun = begun.clone();
            let service = service().group_task(move |group| {
                assert_ne!(group.id(), 3, "this ends no node");
                let (mut alive, ended) = oneshot::channel();
                drop(begun.send((id, group.id(), ended)));
                async move { alive.closed().await }
            });
            let line = format!("serve --id {id} --data {}/{id} {ANY_PORTS}", folder.path().display());
            let mut process = Process::start_fleet(service, &line);
            addresses.push(process.address().await);
            processes.push(process);
        }
        let pair = Self { _processes: processes, addresses, tasks, folder };
        for line in ["init", "group create 1-3 --copies 1", "group balance --pause"] {
            pair.ok(line).await;
        }
        pair.ok(&format!("member add {}", pair.addresses[1])).await;
        within(async {
            while pair.curl("GET /readyz", &[], "").await.0 != 200 {
                tokio::task::yield_now().await;
            }
        })
        .await;
        pair
    }

    async fn ok(&self, line: &str) -> String {
        let line = format!("{line} -s {} --timeout {}", self.addresses[0], LONG.as_secs());
        let (exit, text) = Process::start_fleet(service(), &line).ended().await;
        assert_eq!(exit, 0, "{line}: {text}");
        text
    }

    /// A client that uses only the second node.
    fn client(&self) -> Client<Sum> {
        Client::new([], LONG).pinned(&self.addresses[1])
    }

    async fn curl(&self, request: &str, headers: &[(&str, &str)], body: &str) -> (u16, String) {
        curl(&self.addresses[1], request, headers, body).await
    }
}

fn code<T: std::fmt::Debug>(result: Result<T, ClientError>) -> String {
    let Err(ClientError::Refused(body)) = result else { panic!("{result:?}") };
    body.code
}

#[tokio::test]
async fn a_node_without_a_replica_answers() {
    let pair = Pair::start().await;
    let (one, two) = (pair.client().in_group(1), pair.client().in_group(2));
    let (total, mut index) = one.query_at::<String>(&()).await.unwrap();
    let (events, first) = tokio::join!(one.events::<u64>(&mut index), one.propose(&5));
    assert_eq!((&*total, events.unwrap()[0].1, first, two.propose(&7).await), ("0", 5, Ok(5), Ok(7)));
    assert_eq!(one.query_stale::<String>(&()).await.unwrap(), "5");
    for (header, total) in [(("idempotency-key", "a"), "6"), (("quorate-request", "ab-0-1-0"), "7")] {
        for address in &pair.addresses {
            assert_eq!(curl(address, "POST /v1/groups/1/command", &[header], "1").await, (200, total.into()));
        }
    }
    let (status, text) = pair.curl("GET /v1/groups/1/feed?after=1", &[], "").await;
    assert!(status == 400 && text.contains("quorate-generation"), "{text}");
    assert_eq!(code(one.propose(&RESERVED).await), "command_refused");
    assert_eq!(code(pair.client().propose(&1).await), "no_route");
    for (group, body, status, part) in [
        ("9", "null", 404, "no group 9"),
        ("x", "null", 400, "number"),
        ("1", "[]", 422, "invalid type"),
        ("1", "5000000", 503, "not_relayed"),
        ("1", &u64::MAX.to_string(), 500, "panicked"),
    ] {
        let found = pair.curl(&format!("POST /v1/groups/{group}/query"), &[], body).await;
        assert!(found.0 == status && found.1.contains(part), "{found:?}");
    }
}

#[tokio::test]
async fn tasks_and_clients_follow_a_group_that_moves() {
    let mut pair = Pair::start().await;
    let (node, group, ended) = within(pair.tasks.recv()).await.unwrap();
    assert_eq!((node, group), (1, 1));
    let client = pair.client().in_group(1);
    client.propose(&5).await.unwrap();
    let never_empty = async {
        loop {
            assert_eq!(client.query_stale::<String>(&()).await.unwrap(), "5");
        }
    };
    tokio::select! {
        _ = pair.ok("group move 1 --voters 2") => {}
        () = never_empty => {}
    }
    within(ended).await.unwrap_err();
    for expected in [(1, 2), (2, 1)] {
        assert_eq!(within(pair.tasks.recv()).await.map(|(node, group, _)| (node, group)), Some(expected));
    }
    // The first node leads the catalog, and does not relay so large an answer.
    let client = Client::<Sum>::new([pair.addresses[0].clone()], LONG).in_group(1);
    assert_eq!(client.query::<String>(&5_000_000).await.unwrap().len(), 5_000_000);
}

#[tokio::test]
async fn a_client_notices_a_group_that_was_created_again() {
    let pair = Pair::start().await;
    let (client, file) = (pair.client().in_group(1), pair.folder.path().join("backup").display().to_string());
    let (_, mut index) = client.query_at::<String>(&()).await.unwrap();
    assert_eq!(client.propose(&5).await, Ok(5));
    pair.ok(&format!("backup --to {file}")).await;
    // The restored group has far greater indexes than the next one.
    for (line, total) in [(&*format!("group restore --from {file} 1"), 5), ("group create 1 --copies 1", 0)] {
        pair.ok("group remove 1").await;
        pair.ok(line).await;
        let id = format!("ab-0-1-{}", pair.curl("GET /v1/groups/1/index", &[], "").await.1);
        assert_eq!(
            pair.curl("POST /v1/groups/1/command", &[("quorate-request", &id)], "0").await,
            (200, total.to_string())
        );
        for count in 1..=5 {
            assert_eq!(client.propose(&1).await, Ok(total + count));
        }
        client.clone().query_at::<String>(&()).await.unwrap();
        assert_eq!(code(client.events::<u64>(&mut index).await), "dropped");
        assert_eq!(code(client.in_group(1).events::<u64>(&mut index).await), "invalid");
    }
}

#[tokio::test]
async fn a_token_is_limited_to_its_groups() {
    let pair = Pair::start().await;
    let (admin, file) =
        (pair.client().create_token(TokenRole::Admin, "").await.unwrap(), pair.folder.path().join("token"));
    std::fs::write(&file, admin.reveal()).unwrap();
    for prefix in ["1", "groups:", "groups:3-1", "groups:1,x"] {
        assert_eq!(
            code(pair.client().with_token(&admin).create_token(TokenRole::Read, prefix).await),
            "invalid"
        );
    }
    for (role, command) in [("read", 403), ("write", 200)] {
        let (file, to) = (file.display(), pair.folder.path().join(role));
        pair.ok(&format!(
            "token create --role {role} --groups 0-1,3 --token-file {file} --to {}",
            to.display()
        ))
        .await;
        let bearer = format!("Bearer {}", std::fs::read_to_string(to).unwrap().trim());
        let status = async |request| pair.curl(request, &[("authorization", &bearer)], "1").await.0;
        assert_eq!(status("POST /v1/groups/1/command").await, command);
        for request in ["POST /v1/groups/3/query", "GET /v1/groups/1/feed", "GET /v1/groups/1", "GET /own/1"]
        {
            assert_eq!(status(request).await, 200, "{request}");
        }
        for request in [
            "POST /v1/groups/2/command",
            "POST /v1/groups/2/query",
            "GET /v1/groups/10/feed",
            "GET /v1/groups/%32",
            "GET /own/2",
            "GET /any/1",
            "GET /v1/groups",
            "GET /v1/placements/1",
            "GET /metrics",
            "GET /v1/backup",
        ] {
            assert_eq!(status(request).await, 403, "{request}");
        }
    }
}

/// Node 1 is the only voter of the catalog, and node 2 that of group 7. The test gets a client of each, and may cut their link.
fn on_two_machines(test: impl AsyncFnOnce([Client<Sum>; 2], &dyn Fn())) {
    let world = World::new(1);
    let serve = |id: u8| {
        let process = world.machine([127, 0, 1, id]).start();
        let line = format!(
            "serve --id {id} --data /data --listen 127.0.1.{id}:7400 --peer-listen 127.0.1.{id}:7500"
        );
        let serving = world.block_in(&process, async {
            let mut serving = Process::start_fleet(service(), &line);
            serving.address().await;
            serving
        });
        (process, serving)
    };
    let _nodes = [1, 2].map(serve);
    world.block_on(async {
        for line in
            ["init", "member add 127.0.1.2:7400", "group create 7 --copies 1", "group move 7 --voters 2"]
        {
            let (exit, text) =
                Process::start_fleet(service(), &format!("{line} -s 127.0.1.1:7400")).ended().await;
            assert_eq!(exit, 0, "{line}: {text}");
        }
        let clients =
            [1, 2].map(|id| Client::new([], Duration::from_secs(2)).pinned(&format!("127.0.1.{id}:7400")));
        let cut = || {
            world.cut([127, 0, 1, 1], [127, 0, 1, 2]);
            world.cut([127, 0, 1, 2], [127, 0, 1, 1]);
        };
        test(clients, &cut).await;
    });
}

#[test]
fn commands_go_on_without_the_catalog_but_not_after_the_first_token() {
    on_two_machines(async |[one, two], cut| {
        // Longer than a lease, so that only the renewal in the background can admit the command.
        World::pass(Duration::from_secs(11)).await;
        cut();
        World::pass(Duration::from_secs(5)).await;
        assert_eq!(two.in_group(7).propose(&1).await, Ok(1));
        one.create_token(TokenRole::Admin, "").await.unwrap();
        assert!(two.in_group(7).propose(&1).await.is_err());
        assert_eq!(two.in_group(7).query_at::<String>(&()).await.unwrap().0, "1");
    });
}

#[test]
fn a_repeated_revocation_outwaits_a_partitioned_node() {
    on_two_machines(async |[one, two], cut| {
        let admin = one.with_token(&one.create_token(TokenRole::Admin, "").await.unwrap());
        let secret = admin.create_token(TokenRole::Write, "").await.unwrap();
        let (id, writer) = (secret.digest().id(), two.with_token(&secret).in_group(7));
        assert_eq!(writer.propose(&1).await, Ok(1));
        cut();
        assert!(tokio::time::timeout(Duration::from_secs(1), admin.revoke_token(id)).await.is_err());
        assert_eq!(writer.propose(&1).await, Ok(2));
        let error = admin.with_timeout(LONG).revoke_token(id).await.unwrap_err();
        assert!(error.to_string().contains("there is no token"), "{error}");
        assert!(writer.propose(&1).await.is_err());
    });
}
