//! Programs that are no members.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use quorate_node::{Disk, Node};
use quorate_service::{Client, ClientError, Server};
use tokio::net::TcpListener;

use crate::common::{LONG, RESERVED, Sum, SumFile, Summing, cluster, curl, within};

/// Each command adds one. So each total is returned once, unless a command is applied twice.
async fn across_the_death_of_the_leader<S: Summing>() {
    const CALLERS: u64 = 8;
    const TOTAL: u64 = CALLERS * 10;
    let dir = tempfile::tempdir().unwrap();
    let mut members = cluster::<S>(dir.path(), 3).await;
    let nodes = join_all(members.iter_mut().map(|member| member.node())).await;
    let client = members[0].client();
    client.learn_members().await.unwrap();
    let (total, mut index) = client.query_at::<u64>(&()).await.unwrap();
    assert_eq!(total, 0);

    let call = async |_| {
        let mut totals = Vec::new();
        for _ in 0..TOTAL / CALLERS {
            totals.push(client.propose(&1).await.unwrap());
        }
        totals
    };
    let follow_and_kill = async {
        let (mut totals, mut is_killed) = (Vec::new(), false);
        while totals.last() != Some(&TOTAL) {
            totals
                .extend(client.events::<u64>(&mut index).await.unwrap().into_iter().map(|(_, total)| total));
            if let Some(leader) =
                nodes.iter().find(|node| !is_killed && node.leader().is_some_and(|leader| leader.here))
            {
                leader.abort().await;
                is_killed = true;
            }
        }
        totals
    };
    let (responses, events) =
        within(async { tokio::join!(join_all((0..CALLERS).map(call)), follow_and_kill) }).await;
    assert_eq!(responses.concat().into_iter().collect::<BTreeSet<_>>(), (1..=TOTAL).collect());
    assert_eq!(events, Vec::from_iter(1..=TOTAL));
    assert_eq!(client.query(&()).await, Ok(TOTAL));
    join_all(nodes.iter().map(Node::abort)).await;
}

#[tokio::test]
async fn in_memory_nothing_is_applied_twice_or_missed_when_the_leader_dies() {
    across_the_death_of_the_leader::<Sum>().await;
}

#[tokio::test]
async fn on_disk_nothing_is_applied_twice_or_missed_when_the_leader_dies() {
    across_the_death_of_the_leader::<Disk<SumFile>>().await;
}

#[tokio::test]
async fn a_follower_names_the_term_and_id_of_its_leader() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = cluster::<Sum>(dir.path(), 2).await;
    let nodes = join_all(members.iter_mut().map(|member| member.node())).await;
    within(async {
        // On a busy machine, there may be elections.
        for member in members.iter().cycle() {
            let response =
                reqwest::get(format!("http://{}/v1/status", member.client().servers()[0])).await.unwrap();
            let header = response.headers().get("quorate-leader-id");
            if nodes[0]
                .leader()
                .zip(header)
                .is_some_and(|(leader, id)| *id == format!("{}-{}", leader.term, leader.id))
            {
                break;
            }
        }
    })
    .await;
    join_all(nodes.iter().map(Node::abort)).await;
}

#[tokio::test]
async fn a_command_with_an_id_is_applied_once_whichever_member_gets_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = cluster::<Sum>(dir.path(), 2).await;
    let nodes = join_all(members.iter_mut().map(|member| member.node())).await;
    let (_, index) = members[0].client().query_at::<u64>(&()).await.unwrap();
    let id = format!("7-0-1-{index}");
    for member in &members {
        assert_eq!(
            curl(&member.address, "POST /v1/command", &[("quorate-request", &id)], "5").await,
            (200, "5".into())
        );
        // The next copy goes to another leader, unless the machine is too busy for the transfer.
        join_all(nodes.iter().map(Node::step_down)).await;
    }
    assert_eq!(members[1].client().query(&()).await, Ok(5));
    join_all(nodes.iter().map(Node::abort)).await;
}

#[tokio::test]
async fn an_id_or_an_idempotency_key_is_refused_for_another_command() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = cluster::<Sum>(dir.path(), 1).await.remove(0);
    let node = member.node().await;
    for (header, total) in [(("quorate-request", "7-0-1-1"), "5"), (("idempotency-key", "any text"), "10")] {
        let send = async |body| curl(&member.address, "POST /v1/command", &[header], body).await;
        assert_eq!(send("5").await, (200, total.into()));
        assert_eq!(send("500").await.0, 422);
        assert_eq!(send("5").await, (200, total.into()));
    }
    node.abort().await;
}

#[tokio::test]
async fn a_node_without_a_command_line_is_served_and_refuses_bad_requests() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = Server::start(listener);
    assert_eq!(curl(&address, "GET /healthz", &[], "").await, (200, "starting\n".into()));
    assert_eq!(curl(&address, "OPTIONS /healthz", &[], "").await, (200, "starting\n".into()));
    let builder =
        Node::builder(1, dir.path(), "127.0.0.1:0").client_addr(&address).request_timeout(LONG).bootstrap();
    let node = builder.start(Sum::default()).await.unwrap();
    let service = Sum::service().task(async |node| assert_eq!(node.propose(3).await, Ok(3)));
    server.open(&service, node.clone());

    let client = Client::<Sum>::new([address.clone()], LONG);
    assert_eq!(within(client.events::<u64>(&mut 0)).await.unwrap()[0].1, 3);
    assert_eq!(client.query_stale(&()).await, Ok(3));
    let foreign = client.events::<u64>(&mut 1_000_000).await;
    assert!(matches!(&foreign, Err(ClientError::Refused(body)) if body.code == "dropped"), "{foreign:?}");
    for (request, body, status, says) in [
        ("POST /v1/command", &*RESERVED.to_string(), 403, "command_refused"),
        ("POST /v1/command", "\"five\"", 422, "expected u64"),
        ("POST /v1/command?stale", "5", 400, "no parameter"),
        ("POST /v1/query", "nul", 400, "invalid"),
        ("GET /v1/feed?after=x", "", 400, "whole number"),
        ("GET /v1/command", "", 405, "no_method"),
        ("GET /nothing", "", 404, "/v1/command"),
    ] {
        let response = curl(&address, request, &[], body).await;
        assert!(response.0 == status && response.1.contains(says), "{request}: {response:?}");
    }
    assert!(!node.step_down().await, "there is no other voter");
    assert_eq!(client.query(&()).await, Ok(3));
    server.close().await;
    node.shutdown().await;
    assert_eq!(node.stopped().await.exit_code(), 0);
}
