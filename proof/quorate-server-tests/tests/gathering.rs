//! Concurrent writes and reads of one client, against a server that holds its responses back.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use quorate_server::api::{
    BATCH_FORMAT, BATCH_HEADER, REQUEST_HEADER, REVISION_HEADER, ReadRequest, Written,
};
use quorate_server::client::{Client, ClientError, Consistency};
use quorate_server::machine::{Command, Value};
use quorate_server::testing::batch_writes;
use serde::Serialize;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

const BINARY: &str = "application/vnd.quorate.batch.v1";
const LONG: Duration = Duration::from_secs(60);

type Put = JoinHandle<Result<Written, ClientError>>;

/// A server that answers as many requests as the test allows.
struct Slow {
    address: String,
    /// The keys in each request, in order of arrival.
    requests: Arc<Mutex<Vec<Vec<String>>>>,
    answers: Arc<Semaphore>,
}

impl Slow {
    /// `answer` returns the response to a batch with these keys.
    async fn new(answer: fn(&[String]) -> Response) -> Self {
        let (requests, answers) = (Arc::<Mutex<Vec<Vec<String>>>>::default(), Arc::new(Semaphore::new(0)));
        let (seen, permits) = (requests.clone(), answers.clone());
        let app = Router::new().fallback(move |method: Method, uri: Uri, headers: HeaderMap, body: Bytes| {
            let (seen, permits) = (seen.clone(), permits.clone());
            async move {
                if headers.get(REQUEST_HEADER).is_some_and(|id| id.as_bytes().ends_with(b"-0")) {
                    let body = json!({"code": "expired", "outcome": "not_accepted", "error": "", "index": 1});
                    return (StatusCode::CONFLICT, body.to_string()).into_response();
                }
                let is_batch = ["/v1/batch", "/v1/read"].contains(&uri.path());
                let keys = match uri.path() {
                    "/v1/batch" => keys_of_writes(&body),
                    "/v1/read" => serde_json::from_slice::<ReadRequest>(&body).unwrap().keys,
                    _ => vec![uri.query().unwrap()[4..].to_owned()],
                };
                seen.lock().unwrap().push(keys.clone());
                permits.acquire().await.unwrap().forget();
                if is_batch {
                    answer(&keys)
                } else {
                    let key = keys[0].clone();
                    let body =
                        if method == Method::GET { key.clone() } else { json!(written(&key)).to_string() };
                    ([(BATCH_HEADER, BATCH_FORMAT), (REVISION_HEADER, &key)], body).into_response()
                }
            }
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move { axum::serve(listener, app).await });
        Self { address, requests, answers }
    }

    /// Returns a client that has begun its session.
    async fn client(&self, timeout: Duration) -> Client {
        let client = Client::new([self.address.clone()], timeout);
        self.answers.add_permits(1);
        assert_eq!(revision(put(&client, 0)).await, 0);
        self.requests.lock().unwrap().clear();
        client
    }

    /// Waits until this number of requests has arrived.
    async fn arrived(&self, number: usize) -> Vec<Vec<String>> {
        loop {
            let requests = self.requests.lock().unwrap().clone();
            if requests.len() >= number {
                break requests;
            }
            tokio::task::yield_now().await;
        }
    }
}

fn keys_of_writes(batch: &Bytes) -> Vec<String> {
    let key = |(_, command)| match command {
        Command::Put { key, .. } => key,
        other => panic!("{other:?}"),
    };
    batch_writes(batch).unwrap().into_iter().map(key).collect()
}

/// The revision is the key, so that a result shows to which write it belongs.
fn written(key: &str) -> Written {
    Written { revision: key.parse().unwrap(), previous: None }
}

/// The status and the body of one operation in a batch.
type OperationResult = (u16, Vec<u8>);

fn done(reply: &impl Serialize) -> OperationResult {
    (200, postcard::to_stdvec(reply).unwrap())
}

fn failed(status: u16, code: &str, outcome: &str) -> OperationResult {
    (status, json!({"code": code, "outcome": outcome, "error": code}).to_string().into())
}

fn results(results: impl Iterator<Item = OperationResult>) -> Response {
    let body = Vec::from_iter(results.flat_map(|result| postcard::to_stdvec(&result).unwrap()));
    // A proxy may add the parameter.
    ([("content-type", format!("{BINARY}; charset=utf-8"))], body).into_response()
}

fn all_written(keys: &[String]) -> Response {
    results(keys.iter().map(|key| done(&written(key))))
}

fn put(client: &Client, key: u64) -> Put {
    let client = client.clone();
    tokio::spawn(async move { client.put(&key.to_string(), Bytes::from_static(b"v")).await })
}

/// Starts writes, and lets each run until it waits.
async fn puts(client: &Client, keys: impl IntoIterator<Item = u64>) -> Vec<Put> {
    let puts = keys.into_iter().map(|key| put(client, key)).collect();
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    puts
}

async fn revision(put: Put) -> u64 {
    put.await.unwrap().unwrap().revision
}

#[tokio::test]
async fn a_lone_write_goes_at_once_and_others_go_together() {
    let slow = Slow::new(all_written).await;
    let client = slow.client(LONG).await;
    let first = put(&client, 1);
    assert_eq!(slow.arrived(1).await, [["1"]]);
    let second = put(&client, 2);
    slow.arrived(2).await;
    let mut others = puts(&client, 3..=40).await;
    // This caller gives up before its write is sent.
    let given_up = others.remove(7);
    given_up.abort();
    assert!(given_up.await.unwrap_err().is_cancelled());
    assert_eq!(slow.requests.lock().unwrap().len(), 2, "two requests are in flight");
    slow.answers.add_permits(100);
    assert_eq!((revision(first).await, revision(second).await), (1, 2));
    let expected: Vec<u64> = (3..=40).filter(|key| *key != 10).collect();
    for (other, key) in others.into_iter().zip(&expected) {
        assert_eq!(revision(other).await, *key, "each caller has its own result");
    }
    let requests = slow.arrived(3).await;
    let sent: Vec<u64> = requests[2..].iter().flatten().map(|key| key.parse().unwrap()).collect();
    assert_eq!(sent, expected);
    assert!(requests.len() <= 4, "{requests:?}");
}

#[tokio::test]
async fn the_results_of_a_batch_are_retried_one_by_one() {
    // 3: rejected; 4: unknown at first; 5: not accepted at first.
    let slow = Slow::new(|keys| {
        let result = |key: &String| match key.as_str() {
            "3" => failed(413, "too_large", "not_accepted"),
            "4" if keys.len() > 1 => failed(504, "outcome_unknown", "unknown"),
            "5" if keys.len() > 1 => failed(503, "no_leader", "not_accepted"),
            _ => done(&written(key)),
        };
        results(keys.iter().map(result))
    })
    .await;
    let client = slow.client(LONG).await;
    let held = puts(&client, [1]).await;
    slow.arrived(1).await;
    let held = held.into_iter().chain(puts(&client, [2]).await);
    slow.arrived(2).await;
    let mut others = puts(&client, 3..=6).await.into_iter();
    slow.answers.add_permits(100);
    let mut next = async || others.next().unwrap().await.unwrap();
    assert!(matches!(next().await, Err(ClientError::Refused(body)) if body.code == "too_large"));
    assert_eq!(next().await.unwrap().revision, 4);
    assert_eq!(next().await.unwrap().revision, 5);
    assert_eq!(next().await.unwrap().revision, 6);
    for (put, key) in held.zip(1..) {
        assert_eq!(revision(put).await, key);
    }
    let requests = slow.requests.lock().unwrap().concat();
    let times = |key: &str| requests.iter().filter(|sent| *sent == key).count();
    assert_eq!(["3", "6"].map(times), [1, 1]);
    assert!(["4", "5"].map(times).iter().all(|times| *times > 1));
}

/// Whether the client sends a batch again, after its first ones got this response. All writes must succeed.
async fn keeps_batching(answer: fn(&[String]) -> Response) -> bool {
    let proxy = Slow::new(answer).await;
    let client = proxy.client(LONG).await;
    proxy.answers.add_permits(1000);
    let round_has_batch = async || {
        for (put, key) in puts(&client, 1..=10).await.into_iter().zip(1..) {
            assert_eq!(revision(put).await, key);
        }
        std::mem::take(&mut *proxy.requests.lock().unwrap()).iter().any(|keys| keys.len() > 1)
    };
    assert!(round_has_batch().await);
    round_has_batch().await
}

#[tokio::test]
async fn writes_go_alone_once_a_proxy_has_refused_the_binary_form() {
    assert!(!keeps_batching(|_| StatusCode::FORBIDDEN.into_response()).await);
    assert!(!keeps_batching(|_| StatusCode::UNSUPPORTED_MEDIA_TYPE.into_response()).await);
    assert!(!keeps_batching(|_| r#"{"results": []}"#.into_response()).await);
}

#[tokio::test]
async fn only_its_own_writes_go_alone_if_a_proxy_finds_a_batch_too_large_or_has_no_route() {
    assert!(keeps_batching(|_| StatusCode::PAYLOAD_TOO_LARGE.into_response()).await);
    assert!(keeps_batching(|_| StatusCode::NOT_FOUND.into_response()).await);
}

#[tokio::test]
async fn a_write_that_was_sent_is_in_doubt_and_one_that_was_not_is_safe_to_repeat() {
    let slow = Slow::new(all_written).await;
    let client = slow.client(LONG).await;
    let first = put(&client, 1);
    slow.arrived(1).await;
    let second = put(&client, 2);
    slow.arrived(2).await;
    let queued = puts(&client, [3]).await.remove(0);
    tokio::time::pause();
    tokio::time::advance(LONG * 2).await;
    tokio::time::resume();
    let queued = queued.await.unwrap().unwrap_err();
    assert!(matches!(queued, ClientError::Unavailable { .. }), "{queued}");
    for sent in [first, second] {
        assert!(matches!(sent.await.unwrap(), Err(ClientError::OutcomeUnknown { .. })));
    }
    slow.answers.add_permits(100);
    assert_eq!(revision(put(&client, 4)).await, 4);
    assert!(!slow.requests.lock().unwrap().concat().contains(&"3".to_owned()), "it was never sent");
}

#[tokio::test]
async fn after_a_lost_response_each_write_of_the_batch_is_sent_again() {
    static LOST: AtomicBool = AtomicBool::new(false);
    let slow = Slow::new(|keys| match LOST.swap(true, Ordering::SeqCst) {
        false => (StatusCode::BAD_GATEWAY, "the server is gone").into_response(),
        true => all_written(keys),
    })
    .await;
    let client = slow.client(LONG).await;
    let first = put(&client, 1);
    slow.arrived(1).await;
    let second = put(&client, 2);
    slow.arrived(2).await;
    let others = puts(&client, 3..=10).await;
    slow.answers.add_permits(100);
    for (put, key) in [first, second].into_iter().chain(others).zip(1..) {
        assert_eq!(revision(put).await, key);
    }
    assert!(slow.requests.lock().unwrap().concat().len() > 10);
}

#[tokio::test]
async fn reads_go_together_and_one_that_is_too_large_for_that_alone() {
    let slow = Slow::new(|keys| {
        let result = |key: &String| match key.as_str() {
            "8" => failed(404, "not_found", "not_accepted"),
            "9" if keys.len() > 1 => failed(413, "too_large", "not_accepted"),
            key => done(&Value { bytes: key.to_owned().into(), revision: key.parse().unwrap() }),
        };
        results(keys.iter().map(result))
    })
    .await;
    let client = slow.client(LONG).await;
    let get = |key: u64| {
        let client = client.clone();
        tokio::spawn(async move { client.get(&key.to_string(), Consistency::Linearizable).await.unwrap() })
    };
    let reads: Vec<_> = (1..=20).map(get).collect();
    slow.arrived(2).await;
    let write = put(&client, 30);
    slow.arrived(3).await;
    slow.answers.add_permits(100);
    assert_eq!(revision(write).await, 30, "a write does not wait for reads");
    for (read, key) in reads.into_iter().zip(1..) {
        let value = read.await.unwrap().map(|value| (value.revision, value.bytes));
        assert_eq!(value, (key != 8).then(|| (key, key.to_string().into())));
    }
    let requests = slow.requests.lock().unwrap().clone();
    assert!(requests.iter().any(|keys| keys.len() > 10), "{requests:?}");
    assert!(requests.contains(&vec!["9".to_owned()]), "{requests:?}");
}
