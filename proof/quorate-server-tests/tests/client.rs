//! The client against servers that misbehave on purpose.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_node::sessions::RequestId;
use quorate_server::api::{REQUEST_HEADER, WatchEvent};
use quorate_server::client::{Client, ClientError, Consistency};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpSocket};

/// A timeout that a test waits for. A few requests must fit into it, also on a busy machine.
const BRIEF: Duration = Duration::from_secs(2);

/// A server that responds to each request by its number, and counts the requests.
struct Fake {
    address: String,
    requests: Arc<AtomicUsize>,
}

impl Fake {
    async fn new(answer: impl Fn(usize, &Request) -> Response + Clone + Send + Sync + 'static) -> Self {
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = requests.clone();
        let app = Router::new().fallback(move |request: Request| {
            let response = answer(counter.fetch_add(1, Ordering::SeqCst), &request);
            async move { response }
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move { axum::serve(listener, app).await });
        Self { address, requests }
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

/// Starts a server that reads a request and closes the connection.
async fn hangs_up() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.read(&mut [0; 1024]).await;
        }
    });
    address
}

/// Returns an address without a listener. On Linux, no other test gets it.
fn dead_address() -> String {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    if cfg!(target_os = "linux") {
        Box::leak(Box::new(socket));
    }
    address
}

fn client(servers: &[&str]) -> Client {
    Client::new(servers.iter().map(|server| (*server).to_owned()), Duration::from_secs(60))
}

fn written() -> Response {
    json!({"revision": 7, "previous": null}).to_string().into_response()
}

fn error(status: u16, code: &str, outcome: &str) -> Response {
    let body = json!({"code": code, "outcome": outcome, "error": format!("the {code} text")});
    (axum::http::StatusCode::from_u16(status).unwrap(), body.to_string()).into_response()
}

fn towards(leader: &str, response: Response) -> Response {
    ([("quorate-leader", leader), ("quorate-leader-id", "1-1")], response).into_response()
}

async fn put(client: &Client) -> Result<u64, ClientError> {
    client.put("k", Bytes::from_static(b"v")).await.map(|written| written.revision)
}

#[tokio::test]
async fn a_write_is_sent_again_while_it_is_not_accepted() {
    let fake =
        Fake::new(|number, _| if number < 3 { error(503, "no_leader", "not_accepted") } else { written() })
            .await;
    assert_eq!(put(&client(&[&fake.address])).await, Ok(7));
    assert_eq!(fake.requests(), 4);
}

/// The response of a server that tells a log index, for the id of a write.
fn expired(index: u64) -> Response {
    let body = json!({"code": "expired", "outcome": "not_accepted", "error": "expired", "index": index});
    (axum::http::StatusCode::CONFLICT, body.to_string()).into_response()
}

fn id(request: &Request) -> RequestId {
    request.headers()[REQUEST_HEADER].to_str().unwrap().parse().unwrap()
}

/// All copies have the same id, and a new one comes only after an answer.
#[tokio::test]
async fn a_write_is_sent_with_the_same_id_until_it_is_answered() {
    let silent = hangs_up().await;
    let ids = Arc::new(Mutex::new(Vec::new()));
    let seen = ids.clone();
    let fake = Fake::new(move |number, request| {
        seen.lock().unwrap().push(id(request));
        match number {
            0 => expired(5),
            2 => error(504, "outcome_unknown", "unknown"),
            3 => (axum::http::StatusCode::BAD_GATEWAY, "oops").into_response(),
            _ => written(),
        }
    })
    .await;
    let client = client(&[&fake.address, &silent]);
    for _ in 0..3 {
        assert_eq!(put(&client).await, Ok(7));
    }
    let ids = ids.lock().unwrap();
    let numbers: Vec<_> = ids.iter().map(|id| (id.number, id.after)).collect();
    assert_eq!(numbers, [(1, 0), (2, 5), (3, 5), (3, 5), (3, 5), (4, 5)]);
    assert!(ids.iter().all(|id| (id.client, id.session) == (ids[0].client, 0)));
}

#[tokio::test]
async fn a_write_that_is_never_answered_has_an_unknown_outcome() {
    let fake = Fake::new(|number, _| match number {
        0 => expired(5),
        1 => error(504, "outcome_unknown", "unknown"),
        _ => error(503, "no_leader", "not_accepted"),
    })
    .await;
    let brief = client(&[&fake.address]).with_timeout(BRIEF);
    let failed = put(&brief).await.unwrap_err();
    assert_eq!(failed, ClientError::OutcomeUnknown { cause: "the outcome_unknown text".into() });
    // The cluster has forgotten the session of the write in between.
    let fake = Fake::new(|number, _| match number {
        1 => error(504, "outcome_unknown", "unknown"),
        _ => expired(5),
    })
    .await;
    assert!(matches!(put(&client(&[&fake.address])).await, Err(ClientError::OutcomeUnknown { .. })));
    assert_eq!(fake.requests(), 3);
}

#[tokio::test]
async fn a_read_without_an_answer_goes_to_another_server() {
    let silent = hangs_up().await;
    let fake = Fake::new(|_, _| ([("quorate-revision", "3")], "v").into_response()).await;
    let client = client(&[&silent, &fake.address]);
    let value = client.get("k", Consistency::Linearizable).await.unwrap().unwrap();
    assert_eq!((value.bytes, value.revision), (Bytes::from_static(b"v"), 3));
}

#[tokio::test]
async fn the_client_passes_over_the_dead_and_follows_the_leader() {
    let dead = dead_address();
    let leader = Fake::new(|_, _| written()).await;
    let at = leader.address.clone();
    let follower = Fake::new(move |_, _| towards(&at, written())).await;
    let client = client(&[&dead, &follower.address]);
    for _ in 0..3 {
        assert_eq!(put(&client).await, Ok(7));
    }
    assert_eq!((follower.requests(), leader.requests()), (1, 2));
    assert_eq!(client.servers()[0], leader.address);
}

#[tokio::test]
async fn a_client_leaves_a_dead_leader_for_another_member() {
    let dead = dead_address();
    let at = dead.clone();
    let survivor =
        Fake::new(
            move |number, _| {
                if number < 2 { towards(&at, error(503, "no_leader", "not_accepted")) } else { written() }
            },
        )
        .await;
    assert_eq!(put(&client(&[&dead, &survivor.address])).await, Ok(7));
    assert_eq!(survivor.requests(), 3);
}

#[tokio::test]
async fn an_unreachable_server_and_a_missing_leader_are_different_failures() {
    let dead = dead_address();
    let brief = client(&[&dead]).with_timeout(Duration::from_millis(50));
    assert!(matches!(put(&brief).await, Err(ClientError::Unavailable { server, .. }) if server == dead));
    let fake = Fake::new(|_, _| error(503, "no_leader", "not_accepted")).await;
    let brief = client(&[&fake.address]).with_timeout(BRIEF);
    assert!(
        matches!(put(&brief).await, Err(ClientError::NotAccepted { cause, .. }) if cause == "the no_leader text")
    );
    assert!(matches!(put(&client(&[]).with_timeout(BRIEF)).await, Err(ClientError::Unavailable { .. })));
}

#[tokio::test]
async fn a_client_gives_up_on_nodes_without_a_cluster() {
    let fresh = Fake::new(|_, _| error(503, "uninitialized", "not_accepted")).await;
    assert!(matches!(put(&client(&[&fresh.address])).await, Err(ClientError::NotAccepted { .. })));
    assert_eq!(fresh.requests(), 1);
    let member = Fake::new(|_, _| written()).await;
    assert_eq!(put(&client(&[&fresh.address, &member.address])).await, Ok(7));
}

#[tokio::test]
async fn a_refusal_is_final_and_keeps_its_code() {
    let fake = Fake::new(|_, _| error(409, "learner_not_ready", "not_accepted")).await;
    let failed = client(&[&fake.address]).admin::<Value>("promote", &json!({"id": 2})).await.unwrap_err();
    assert!(matches!(&failed, ClientError::Refused(body) if body.code == "learner_not_ready"), "{failed:?}");
    assert_eq!((failed.to_string().as_str(), fake.requests()), ("the learner_not_ready text", 1));
    let missing = Fake::new(|_, _| error(404, "not_found", "not_accepted")).await;
    assert_eq!(client(&[&missing.address]).get("k", Consistency::Stale).await, Ok(None));
}

#[tokio::test]
async fn an_answer_from_someone_else_is_no_success() {
    let page = Fake::new(|_, _| "<html>welcome</html>".into_response()).await;
    let failed = client(&[&page.address]).status(false).await.unwrap_err();
    assert!(failed.to_string().contains("check that this is the client address of a node"), "{failed}");
    let failed = client(&[&page.address]).get("k", Consistency::Linearizable).await.unwrap_err();
    assert!(matches!(failed, ClientError::Protocol { .. }), "{failed:?}");
}

#[tokio::test]
async fn another_program_at_one_address_does_not_end_a_request_while_a_node_is_away() {
    for (code, body) in [(200, "<html>"), (200, ""), (200, r#"{"status":"ok"}"#), (404, "<html>")] {
        let status = reqwest::StatusCode::from_u16(code).unwrap();
        let other = Fake::new(move |_, _| (status, body).into_response()).await;
        let node =
            Fake::new(|seen, _| if seen < 3 { error(503, "no_leader", "not_accepted") } else { written() })
                .await;
        assert_eq!(put(&client(&[&other.address, &node.address])).await, Ok(7), "{status} {body}");
        assert!(other.requests() > 1);
    }
}

#[tokio::test]
async fn only_a_node_can_confirm_a_renewal() {
    let other = Fake::new(|_, _| r#"{"ok":true}"#.into_response()).await;
    let failed = client(&[&other.address]).renew_lease(7).await.unwrap_err();
    assert!(matches!(failed, ClientError::Protocol { .. }), "{failed:?}");

    // One request is enough, so neither a slow link nor a balancer matters.
    let node = Fake::new(|_, _| ([("quorate-batch", "1")], r#"{"ok":true}"#).into_response()).await;
    assert_eq!(client(&[&other.address, &node.address]).renew_lease(7).await, Ok(true));
    assert_eq!(node.requests(), 1);
}

#[tokio::test]
async fn any_key_survives_the_request_line() {
    for key in ["a/b", "..", "a b+c&d=e%", "ключ", "/", "\n"] {
        let fake = Fake::new(|_, request| {
            let query = request.uri().query().unwrap_or("").to_owned();
            ([("quorate-revision", "1")], query).into_response()
        })
        .await;
        let value = client(&[&fake.address]).get(key, Consistency::Stale).await.unwrap().unwrap();
        let query = String::from_utf8(value.bytes.to_vec()).unwrap();
        let url = reqwest::Url::parse(&format!("http://x/?{query}")).unwrap();
        let pairs: Vec<_> = url.query_pairs().into_owned().collect();
        assert_eq!(pairs, [("key".to_owned(), key.to_owned()), ("stale".to_owned(), "true".to_owned())]);
    }
}

/// Response to a watch: its events, and the interval of its progress events.
fn watching(progress_ms: u32, events: String) -> Response {
    ([("quorate-progress-ms", progress_ms.to_string())], events).into_response()
}

fn change(revision: u64) -> String {
    let pair = json!({"type": "put", "key": "k", "value": {"text": "v"}, "revision": revision});
    format!("data: {pair}\nid: {revision}\nevent: change\n\n")
}

#[tokio::test]
async fn a_watch_goes_on_where_it_broke_off_and_says_when_it_was_dropped() {
    let fake = Fake::new(move |number, request| {
        let query = request.uri().query().unwrap_or("").to_owned();
        let too_slow = json!({"code": "too_slow", "outcome": "not_accepted", "error": "too slow"});
        match number {
            0 => watching(1000, format!("event: start\ndata: 4\n\n:\n\n{}", change(5))),
            // An event that was cut off is ignored.
            1 if query.contains("after=5") => watching(
                1000,
                format!("{}data: {{\"type\":\nevent: cut\n\nevent: error\ndata: {too_slow}\n\n", change(8)),
            ),
            2 if query.contains("after=8") => {
                watching(1000, format!("event: progress\ndata: 12\n\n{}", change(13)))
            }
            3 if query.contains("after=13") => watching(1000, "event: progress\ndata: 20\n\n".to_owned()),
            4 if query.contains("after=20") => error(410, "dropped", "not_accepted"),
            _ => error(400, "invalid", "not_accepted"),
        }
    })
    .await;
    let mut watch = client(&[&fake.address]).watch("k", None);
    watch.started().await.unwrap();
    let mut revisions = Vec::new();
    let end = loop {
        match watch.next().await {
            Ok(event @ WatchEvent::Put(_)) => revisions.push(event.revision()),
            Ok(other) => panic!("{other:?}"),
            Err(error) => break error,
        }
    };
    assert_eq!(revisions, [5, 8, 13]);
    assert!(matches!(&end, ClientError::Refused(body) if body.code == "dropped"), "{end:?}");
    assert_eq!(watch.revision(), Some(20));
}

/// A server that lost its cluster still responds, but has no new changes.
#[tokio::test]
async fn a_watch_leaves_a_server_that_shows_no_progress() {
    let stuck = Fake::new(|_, _| {
        let start = stream::once(async { Ok::<_, Infallible>("event: start\ndata: 4\n\n") });
        let body = Body::from_stream(start.chain(stream::pending()));
        ([("quorate-progress-ms", "1000")], body).into_response()
    })
    .await;
    let live = Fake::new(|_, request| {
        assert!(request.uri().query().unwrap().contains("after=4"));
        watching(1000, change(5))
    })
    .await;
    let mut watch = client(&[&stuck.address, &live.address]).watch("k", None);
    assert_eq!(watch.next().await.unwrap().revision(), 5);
    assert_eq!(stuck.requests(), 1);
}

#[tokio::test]
async fn changes_that_one_server_has_dropped_are_had_from_another() {
    let restarted = Fake::new(|_, _| error(410, "dropped", "not_accepted")).await;
    let older = Fake::new(|_, _| watching(1000, change(5))).await;
    let mut watch = client(&[&restarted.address, &older.address]).watch("k", Some(4));
    assert_eq!(watch.next().await.unwrap().revision(), 5);
    let mut watch = client(&[&restarted.address, &restarted.address]).watch("k", Some(4));
    assert!(matches!(watch.next().await, Err(ClientError::Refused(body)) if body.code == "dropped"));
}

/// Cluster changes are idempotent, so a request without a response is sent again.
#[tokio::test]
async fn a_change_of_the_cluster_is_sent_again_until_it_is_known_what_came_of_it() {
    let silent = hangs_up().await;
    let fake = Fake::new(|number, _| {
        if number == 0 {
            error(504, "outcome_unknown", "unknown")
        } else {
            json!({"ok": true}).to_string().into_response()
        }
    })
    .await;
    let done = client(&[&silent, &fake.address]).admin::<Value>("remove", &json!({"id": 2})).await.unwrap();
    assert_eq!((done, fake.requests()), (json!({"ok": true}), 2));
    let brief = client(&[&silent]).with_timeout(BRIEF);
    let failed = brief.admin::<Value>("remove", &json!({"id": 2})).await.unwrap_err();
    let ClientError::OutcomeUnknown { cause } = &failed else { panic!("{failed:?}") };
    assert!(cause.contains("try again: that is safe"), "{cause}");
}

#[tokio::test]
async fn a_server_hears_how_long_its_client_waits() {
    let fake = Fake::new(|_, request| {
        let within = request.headers()["quorate-timeout-ms"].to_str().unwrap().parse::<u64>().unwrap();
        assert!((1..60_000).contains(&within), "the response must arrive in time: {within}");
        written()
    })
    .await;
    assert_eq!(put(&client(&[&fake.address])).await, Ok(7));
}

#[tokio::test]
async fn a_client_gives_up_early_if_no_server_listens() {
    let dead = dead_address();
    let hasty = client(&[&dead]).with_timeout(Duration::MAX).with_unreachable_max(Duration::ZERO);
    let failed = put(&hasty).await.unwrap_err();
    assert!(failed.to_string().contains("cannot connect") && failed.to_string().contains(&dead), "{failed}");
}

#[tokio::test]
async fn a_change_that_may_meet_its_own_first_attempt_is_not_refused() {
    let fake = Fake::new(|number, _| match number {
        0 | 2 => error(409, "change_in_progress", "not_accepted"),
        1 | 4 => error(504, "timeout", "unknown"),
        5 => error(401, "unauthorized", "not_accepted"),
        _ => json!({"ok": true}).to_string().into_response(),
    })
    .await;
    let client = client(&[&fake.address]);
    let remove = async || client.admin::<Value>("remove", &json!({"id": 1})).await;
    assert!(matches!(remove().await, Err(ClientError::Refused(_))), "no attempt is in doubt");
    assert_eq!(remove().await, Ok(json!({"ok": true})));
    assert!(
        matches!(remove().await, Err(ClientError::OutcomeUnknown { .. })),
        "the token was revoked in between"
    );
}
