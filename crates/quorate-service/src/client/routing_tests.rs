//! Where requests go after elections, and when another cluster takes over an address.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use axum::Router;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use hyper::HeaderMap;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::*;
use crate::api::LEADER_ID_HEADER;
use crate::secret::Secret;

const LONG: Duration = Duration::from_secs(60);

/// Starts a server, and returns its address.
async fn serve<F: Future<Output = Response> + Send + 'static>(
    respond: impl Fn(HeaderMap) -> F + Clone + Send + Sync + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(respond)).await });
    address
}

fn rejection(status: StatusCode, code: &str) -> Response {
    (status, json!({"code": code, "outcome": "not_accepted", "error": code}).to_string()).into_response()
}

/// Starts a node of another cluster. It only serves requests that name no cluster.
async fn foreign_node() -> String {
    serve(async |headers: HeaderMap| match headers.contains_key(CLUSTER_HEADER) {
        true => rejection(StatusCode::MISDIRECTED_REQUEST, "other_cluster"),
        false => "null".into_response(),
    })
    .await
}

/// The response of a follower.
fn naming(leader: &str, term: u64) -> Response {
    [(LEADER_HEADER, leader), (LEADER_ID_HEADER, &format!("{term}-1")), (CLUSTER_HEADER, "ours")]
        .into_response()
}

fn read() -> Call<'static> {
    backup::get("/", CallKind::Read)
}

fn learn_leader(client: &Client, leader: &str, term: u64) {
    let response = HttpResponse::whole(StatusCode::OK, naming(leader, term).headers().clone(), Bytes::new());
    client.update_route(&read(), "follower", &response);
}

async fn attempt(client: &Client, call: &Call<'_>, server: &str) -> Result<HttpResponse, NoResponse> {
    client.deliver(call, Attempt { id: None, server: server.to_owned(), deadline: client.deadline() }).await
}

fn naming_in(cluster: &str, leader: &str, term: u64) -> Response {
    let mut response = naming(leader, term);
    response.headers_mut().insert(CLUSTER_HEADER, cluster.parse().unwrap());
    response
}

async fn is_left(client: &Client, server: &str) -> bool {
    tokio::time::timeout(LONG, client.until_lost(&read(), server, Instant::now())).await.is_ok()
}

async fn is_rejected(client: &Client, server: &str) -> bool {
    attempt(client, &read(), server).await.unwrap().status == StatusCode::MISDIRECTED_REQUEST
}

#[tokio::test(start_paused = true)]
async fn a_late_response_does_not_lead_to_a_former_leader() {
    let client = Client::new([], LONG);
    learn_leader(&client, "new", 10);
    tokio::time::sleep(LONG).await;
    learn_leader(&client, "old", 9);
    assert_eq!(client.servers(), ["new"]);
}

#[tokio::test]
async fn a_refused_retry_leaves_the_outcome_of_a_change_unknown() {
    let in_doubt = serve(async |_| StatusCode::BAD_GATEWAY.into_response()).await;
    let refusing = serve(async |_| rejection(StatusCode::CONFLICT, "unknown_node")).await;

    let first = Client::<()>::new([refusing.clone()], LONG).admin::<()>("replace", &()).await;
    assert!(matches!(first, Err(ClientError::Refused(_))), "{first:?}");

    let retry = Client::<()>::new([in_doubt.clone(), refusing], LONG).admin::<()>("replace", &()).await;
    assert!(
        matches!(&retry, Err(ClientError::OutcomeUnknown { cause }) if cause.ends_with("unknown_node")),
        "{retry:?}"
    );

    let waiting = serve(async |_| rejection(StatusCode::CONFLICT, "learner_not_ready")).await;
    let retry = Client::<()>::new([in_doubt, waiting], LONG).admin::<()>("promote", &()).await;
    assert!(matches!(retry, Err(ClientError::Refused(_))), "{retry:?}");
}

#[tokio::test]
async fn a_request_stays_at_a_slow_leader() {
    let (probes, requests) = (Arc::new(Semaphore::new(0)), Arc::new(AtomicUsize::new(0)));
    let (seen, counter) = (probes.clone(), requests.clone());
    let leader = serve(move |_| {
        counter.fetch_add(1, Ordering::SeqCst);
        let probed = seen.clone().acquire_many_owned(3);
        async move {
            drop(probed.await);
            ().into_response()
        }
    })
    .await;
    let address = leader.clone();
    let follower = serve(move |_| {
        probes.add_permits(1);
        std::future::ready(naming(&address, 1))
    })
    .await;
    let client = Client::new([leader.clone(), follower], LONG);
    assert_eq!(attempt(&client, &read(), &leader).await.unwrap().status, StatusCode::OK);
    assert_eq!((client.route().current(), requests.load(Ordering::SeqCst)), (leader, 1));
}

#[tokio::test]
async fn a_long_poll_leaves_a_frozen_leader() {
    let frozen = serve(|_| std::future::pending()).await;
    let client = Client::new([serve(async |_| naming("new", 2)).await], LONG);
    learn_leader(&client, &frozen, 1);
    let failure = attempt(&client, &Call { is_long_poll: true, ..read() }, &frozen).await.unwrap_err();
    assert!(failure.cause.contains("another node leads now"), "{failure:?}");
    assert_eq!(client.route().current(), "new");
}

#[tokio::test]
async fn a_learned_address_keeps_its_cluster_after_many_others() {
    let (client, foreign) = (Client::new([], LONG), foreign_node().await);
    for term in 1..300 {
        learn_leader(&client, &format!("former-{term}"), term);
        client.route().set_members(&[]);
    }
    learn_leader(&client, &foreign, 300);
    (301..600).for_each(|term| learn_leader(&client, &format!("later-{term}"), term));
    assert!(is_rejected(&client, &foreign).await);
}

#[tokio::test]
async fn a_learned_address_keeps_its_cluster_in_all_clients_of_its_route() {
    let (client, foreign) = (Client::new([], LONG), foreign_node().await);
    learn_leader(&client, &foreign, 1);
    assert!(is_rejected(&client.with_token(&Secret::random()), &foreign).await);
    assert_eq!(client.pinned(&foreign).get_json("/").await, Ok(()), "the user has named it");
    assert!(client.get_json::<()>("/").await.is_err());
    assert!(is_rejected(&client, &foreign).await, "a request that was queued");
}

#[tokio::test]
async fn dropped_events_are_not_read_from_another_cluster() {
    let member = serve(async |_| rejection(StatusCode::GONE, "dropped")).await;
    let client = Client::new([member.clone()], LONG);
    learn_leader(&client, &foreign_node().await, 1);
    learn_leader(&client, &member, 2);
    let events = client.on_any_member(async |client| client.get_json::<()>("/").await).await;
    assert_eq!(events.unwrap_err().to_string(), "dropped");
}

#[tokio::test]
async fn a_silent_leader_of_a_restored_cluster_is_left() {
    let (former, leader) = (foreign_node().await, foreign_node().await);
    let (has_elections, named) = (Arc::new(AtomicBool::new(false)), [leader.clone(), former.clone()]);
    let (is_counting, probes) = (has_elections.clone(), Arc::new(AtomicUsize::new(0)));
    let follower = serve(move |_| {
        // The two take turns, because the client may miss a response.
        let elections = probes.fetch_add(is_counting.load(Ordering::SeqCst).into(), Ordering::SeqCst);
        std::future::ready(naming_in("restored", &named[elections % 2], elections as u64 + 1))
    })
    .await;
    let client = Client::new([former.clone(), leader.clone(), follower], LONG);
    learn_leader(&client, &former, 7);
    assert_eq!(client.get_json("/").await, Ok(()));
    assert_eq!(client.route().current(), leader);
    has_elections.store(true, Ordering::SeqCst);
    assert!(is_left(&client, &leader).await);
}

#[tokio::test]
async fn a_probe_does_not_open_an_address_to_another_cluster() {
    let (leader, foreign) = (serve(|_| std::future::pending()).await, foreign_node().await);
    let client = Client::new([leader.clone(), foreign.clone()], LONG);
    learn_leader(&client, &foreign, 1);
    learn_leader(&client, &leader, 2);
    let idle_feed = client.replaced(&leader, Instant::now());
    assert!(tokio::time::timeout(Duration::from_secs(2), idle_feed).await.is_err());
    assert!(is_rejected(&client, &foreign).await);
}

#[tokio::test]
async fn a_change_that_is_sent_once_recognizes_another_program() {
    let client: Client = Client::new([serve(async |_| "<html>".into_response()).await], LONG);
    let error = client.admin_once::<()>("move-group", &()).await.unwrap_err();
    assert!(matches!(error, ClientError::Protocol { .. }), "{error}");
}

/// Sends a request to servers that `respond`, or are silent. Returns those that were tried.
async fn tried(client: &Client, respond: impl Fn(&str, usize) -> Option<Response>) -> Vec<String> {
    let tried = Mutex::new(Vec::new());
    let deliver = |attempt: Attempt| {
        let response = respond(&attempt.server, tried.lock().len());
        tried.lock().push(attempt.server);
        async move {
            if response.is_none() {
                tokio::time::sleep(ATTEMPT_MAX).await;
            }
            let (head, body) = response.ok_or_else(NoResponse::timed_out)?.into_parts();
            Ok(HttpResponse::whole(
                head.status,
                head.headers,
                axum::body::to_bytes(body, 1000).await.unwrap(),
            ))
        }
    };
    client.send_with(&read(), deliver, |_, _| Ok(())).await.unwrap();
    tried.lock().clone()
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_leader_costs_one_attempt_and_a_log_only_node_hides_no_server() {
    let client = Client::new(["leader", "log-only", "late"].map(str::to_owned), LONG);
    let respond = |server: &str, count| match server {
        "late" if count != 2 => Some(naming("leader", 1)),
        "log-only" => Some(
            (naming("leader", 1).headers().clone(), rejection(StatusCode::SERVICE_UNAVAILABLE, "log_only"))
                .into_response(),
        ),
        _ => None,
    };
    assert_eq!(tried(&client, respond).await.len(), 6);
    assert_eq!(tried(&client, respond).await, ["late"]);
}

#[tokio::test(start_paused = true)]
async fn the_rate_limit_of_a_proxy_is_waited_out() {
    let (client, begun) = (Client::new(["proxy".to_owned()], LONG), Instant::now());
    let status = |count| if count == 0 { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::OK };
    tried(&client, |_, count| Some((status(count), [("retry-after", "7")]).into_response())).await;
    assert_eq!(begun.elapsed().as_secs(), 7);

    let client = Client::new(["proxy", "direct"].map(str::to_owned), LONG);
    tried(&client, |_, count| Some((status(count), [("retry-after", "600")]).into_response())).await;
    assert_eq!(begun.elapsed().as_secs(), 7, "another server needs no pause");

    let client = Client::new(["proxy", "late"].map(str::to_owned), LONG);
    let servers = tried(&client, |_, count| {
        (count != 1).then(|| (status(count), [("retry-after", "600")]).into_response())
    })
    .await;
    assert_eq!(servers, ["proxy", "late", "late"]);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_has_refused_at_once_is_followed_again() {
    let client = Client::new(["restarted", "follower"].map(str::to_owned), LONG);
    client.move_on(
        "restarted",
        AttemptStage::Unreachable,
        Duration::from_millis(1),
        &mut AttemptResults::default(),
    );
    assert_eq!(client.route().current(), "follower");
    tokio::time::sleep(Duration::from_secs(1)).await;
    learn_leader(&client, "restarted", 2);
    assert_eq!(client.route().current(), "restarted");
}
