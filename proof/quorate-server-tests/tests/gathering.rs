//! Concurrent writes and reads of one client, against a server that holds its responses back.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use quorate_server::api::{BATCH_FORMAT, BATCH_HEADER, REQUEST_HEADER, REVISION_HEADER, Written};
use quorate_server::client::{Client, ClientError, Consistency};
use serde_json::{Value, json};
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
        Self::of_version(BATCH_FORMAT, answer).await
    }

    async fn of_version(version: &'static str, answer: fn(&[String]) -> Response) -> Self {
        let (requests, answers) = (Arc::<Mutex<Vec<Vec<String>>>>::default(), Arc::new(Semaphore::new(0)));
        let (seen, permits) = (requests.clone(), answers.clone());
        let app = Router::new().fallback(move |method: Method, uri: Uri, headers: HeaderMap, body: Bytes| {
            let (seen, permits) = (seen.clone(), permits.clone());
            async move {
                if headers.get(REQUEST_HEADER).is_some_and(|id| id.as_bytes().ends_with(b"-0")) {
                    let body = json!({"code": "expired", "outcome": "not_accepted", "error": "", "index": 1});
                    return (StatusCode::CONFLICT, body.to_string()).into_response();
                }
                if headers.get("content-type").is_some_and(|it| it == BINARY) {
                    seen.lock().unwrap().push(vec![BINARY.to_owned()]);
                    return answer(&[BINARY.to_owned()]);
                }
                let is_batch = ["/v1/batch", "/v1/read"].contains(&uri.path());
                let keys = if is_batch { keys(&body) } else { vec![uri.query().unwrap()[4..].to_owned()] };
                seen.lock().unwrap().push(keys.clone());
                permits.acquire().await.unwrap().forget();
                if is_batch {
                    answer(&keys)
                } else {
                    let key = keys[0].clone();
                    let body = if method == Method::GET { key.clone() } else { written(&key).to_string() };
                    ([(BATCH_HEADER, version), (REVISION_HEADER, &key)], body).into_response()
                }
            }
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move { axum::serve(listener, app).await });
        Self { address, requests, answers }
    }

    /// Returns a client that knows whether the server accepts batches.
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

fn keys(batch: &[u8]) -> Vec<String> {
    let batch: Value = serde_json::from_slice(batch).unwrap();
    let keys = batch["keys"].as_array().into_iter().flatten();
    let writes = batch["writes"].as_array().into_iter().flatten().map(|write| &write["put"]["key"]);
    keys.chain(writes).map(|key| key.as_str().unwrap().to_owned()).collect()
}

/// The revision is the key, so that a result shows to which write it belongs.
fn written(key: &str) -> Value {
    json!({"revision": key.parse::<u64>().unwrap(), "previous": null})
}

fn all_written(keys: &[String]) -> Response {
    let results: Vec<_> = keys.iter().map(|key| json!({"status": 200, "body": written(key)})).collect();
    json!({"results": results}).to_string().into_response()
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
        let failed = |status: u16, code: &str, outcome: &str| {
            json!({"status": status, "body": {"code": code, "outcome": outcome, "error": code}})
        };
        let result = |key: &String| match key.as_str() {
            "3" => failed(413, "too_large", "not_accepted"),
            "4" if keys.len() > 1 => failed(504, "outcome_unknown", "unknown"),
            "5" if keys.len() > 1 => failed(503, "no_leader", "not_accepted"),
            _ => json!({"status": 200, "body": written(key)}),
        };
        json!({"results": keys.iter().map(result).collect::<Vec<_>>()}).to_string().into_response()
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

/// An older server sends another version. If it takes the place of a newer one, it rejects a batch first.
#[tokio::test]
async fn a_server_that_does_not_know_batches_gets_single_requests() {
    for (version, batches) in [("1", 0..=0), (BATCH_FORMAT, 1..=2)] {
        let old = Slow::of_version(version, |_| {
            let error = json!({"code": "no_route", "outcome": "not_accepted", "error": "unknown path"});
            (StatusCode::NOT_FOUND, error.to_string()).into_response()
        })
        .await;
        let client = old.client(LONG).await;
        old.answers.add_permits(1000);
        for (put, key) in puts(&client, 1..=20).await.into_iter().zip(1..) {
            assert_eq!(revision(put).await, key);
        }
        let rejected = old.requests.lock().unwrap().iter().filter(|keys| keys.len() > 1).count();
        assert!(batches.contains(&rejected), "{rejected}");
    }
}

#[tokio::test]
async fn after_a_refusal_of_the_binary_form_batches_stay_in_json() {
    refuse_binary_batches::<403>().await;
    refuse_binary_batches::<415>().await;
}

async fn refuse_binary_batches<const STATUS: u16>() {
    let slow = Slow::new(|keys| {
        if keys == [BINARY] {
            return StatusCode::from_u16(STATUS).unwrap().into_response();
        }
        let results = keys.iter().flat_map(|key| [200, 1, 2, key.parse().unwrap(), 0]);
        ([("content-type", format!("{BINARY}; charset=utf-8"))], Vec::<u8>::from_iter(results))
            .into_response()
    })
    .await;
    let client = slow.client(LONG).await;
    slow.answers.add_permits(1000);
    for is_binary in [false, true, false, false] {
        for (put, key) in puts(&client, 1..=10).await.into_iter().zip(1..) {
            assert_eq!(revision(put).await, key);
        }
        let requests = std::mem::take(&mut *slow.requests.lock().unwrap());
        assert_eq!(requests.iter().any(|keys| keys == &[BINARY]), is_binary, "{requests:?}");
        assert_eq!(requests.iter().any(|keys| keys.len() > 1), !is_binary, "{requests:?}");
    }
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
            "8" => json!({"status": 404, "body": {"code": "not_found", "outcome": "not_accepted", "error": ""}}),
            "9" if keys.len() > 1 => {
                json!({"status": 413, "body": {"code": "too_large", "outcome": "not_accepted", "error": ""}})
            }
            key => {
                json!({"status": 200, "body": {"key": key, "value": {"text": key}, "revision": key.parse::<u64>().unwrap()}})
            }
        };
        json!({"results": keys.iter().map(result).collect::<Vec<_>>()}).to_string().into_response()
    })
    .await;
    let client = slow.client(LONG).await;
    let get = |key: u64| {
        let client = client.clone();
        tokio::spawn(async move { client.get(&key.to_string(), Consistency::Linearizable).await.unwrap() })
    };
    // The response to the first read tells that the server accepts batches of reads.
    slow.answers.add_permits(1);
    assert_eq!(get(0).await.unwrap().unwrap().revision, 0);
    let reads: Vec<_> = (1..=20).map(get).collect();
    slow.arrived(3).await;
    let write = put(&client, 30);
    slow.arrived(4).await;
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

#[tokio::test]
async fn writes_go_alone_if_a_proxy_finds_their_batch_too_large() {
    let proxy = Slow::new(|_| StatusCode::PAYLOAD_TOO_LARGE.into_response()).await;
    let client = proxy.client(LONG).await;
    proxy.answers.add_permits(1000);
    for (put, key) in puts(&client, 1..=10).await.into_iter().zip(1..) {
        assert_eq!(revision(put).await, key);
    }
    assert!(proxy.requests.lock().unwrap().iter().any(|keys| keys.len() > 1));
}
