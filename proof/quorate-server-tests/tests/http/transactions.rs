//! Transactions, deletions by prefix and leases, and watches of revisions with several changes. No key expires here.

use quorate_server::api::{TransactionRequest, WatchEvent};
use quorate_server::client::ClientError;

use super::*;

const HOUR_MS: u64 = 3_600_000;

fn puts(keys: &[&str]) -> Value {
    json!({"writes": keys.iter().map(|key| json!({"put": {"key": key, "value": {"text": "v"}}})).collect::<Vec<_>>()})
}

impl Server {
    async fn transact(&self, keys: &[&str]) -> u64 {
        self.post("/v1/transaction", puts(keys)).await.1["revision"].as_u64().unwrap()
    }

    async fn watch_with(&self, query: &str, headers: &[(&str, &str)]) -> Response {
        let request = self.http.get(format!("http://{}/v1/watch?{query}", self.address));
        headers
            .iter()
            .fold(request, |request, (name, value)| request.header(*name, *value))
            .send()
            .await
            .unwrap()
    }
}

/// The keys and the ids of the changes of a watch, up to an event with this text.
async fn changes_until(mut watch: Response, last: &str) -> Vec<(String, String)> {
    let mut seen = String::new();
    while !(seen.contains(last) && seen.ends_with("\n\n")) {
        seen.push_str(std::str::from_utf8(&watch.chunk().await.unwrap().unwrap()).unwrap());
    }
    let change = |event: &str| {
        let (data, id) =
            event.strip_suffix("\nevent: change")?.strip_prefix("data: ")?.split_once("\nid: ")?;
        Some((serde_json::from_str::<Value>(data).ok()?["key"].as_str()?.to_owned(), id.to_owned()))
    };
    seen.split("\n\n").filter_map(change).collect()
}

#[tokio::test]
async fn a_lock_is_a_conditional_put_with_a_lease() {
    let server = Server::founded().await;
    let (_, granted) = server.post("/v1/leases", json!({"ttl_ms": HOUR_MS, "prefix": "locks/"})).await;
    let (lease, put) =
        (format!("/v1/leases/{}", granted["id"]), format!("/v1/kv/locks/a?lease={}", granted["id"]));
    for status in [200, 412] {
        let request = server.http.put(format!("http://{}{put}", server.address)).header("if-none-match", "*");
        assert_eq!(request.send().await.unwrap().status(), status);
    }
    server.refused(Method::PUT, &put.replace("locks/", ""), "", 409, "lease_limit").await;
    assert_eq!(server.json(Method::POST, &format!("{lease}/renew"), "").await.1, json!({"ok": true}));
    let (_, shown) = server.json(Method::GET, &lease, "").await;
    assert_eq!((&shown["keys"], &shown["prefix"]), (&json!(["locks/a"]), &json!("locks/")));
    assert!((1..=HOUR_MS).contains(&shown["remaining_ms"].as_u64().unwrap()), "{shown}");
    assert_eq!(server.json(Method::DELETE, &lease, "").await.1, json!({"ok": true}));
    server.refused(Method::GET, "/v1/kv/locks/a", "", 404, "not_found").await;
    let renew = format!("{lease}/renew");
    for (method, path) in
        [(Method::GET, &lease), (Method::DELETE, &lease), (Method::POST, &renew), (Method::PUT, &put)]
    {
        server.refused(method, path, "", 404, "no_lease").await;
    }
    server.stop().await;
}

#[tokio::test]
async fn wrong_transactions_and_leases_are_refused_with_their_cause() {
    let server = Server::founded().await;
    let failing =
        json!({"expect": [{"key": "a", "expect": "absent"}, {"key": "b", "expect": {"revision": 1}}]});
    let large =
        json!({"writes": [{"put": {"key": "a", "value": {"text": "v".repeat(VALUE_BYTES_MAX + 1)}}}]});
    for (path, body, status, code, cause) in [
        ("transaction", failing, 412, "mismatch", "comparison 1"),
        ("transaction", puts(&["a", "a"]), 400, "invalid", "each key once"),
        ("transaction", puts(&[""]), 400, "invalid_key", "empty"),
        ("transaction", large, 413, "too_large", "limit"),
        ("transaction", json!({"expects": []}), 422, "invalid", "unknown field"),
        ("delete-prefix", json!({"prefix": ""}), 400, "invalid", "all keys"),
        ("leases", json!({"ttl_ms": 0}), 400, "invalid", "ten years"),
        ("leases", json!({"ttl_ms": u64::MAX}), 400, "invalid", "ten years"),
        ("leases/x/renew", json!({}), 400, "invalid", "not a lease"),
    ] {
        let said = server.refused(Method::POST, &format!("/v1/{path}"), body.to_string(), status, code).await;
        assert!(said.contains(cause), "{said}");
    }
    for query in ["ttl_ms=0", "ttl_ms=1&lease=1", "lease=x"] {
        server.refused(Method::PUT, &format!("/v1/kv/a?{query}"), "", 400, "invalid").await;
    }
    assert_eq!(server.node.read(KeyValue::len).await.unwrap(), 0);
    server.stop().await;
}

#[tokio::test]
async fn a_repeated_request_gets_the_first_response() {
    let server = Server::founded().await;
    let revision = server.transact(&["a/1", "a/2", "b"]).await;
    let bodies = [
        ("leases", json!({"ttl_ms": HOUR_MS})),
        ("delete-prefix", json!({"prefix": "a/"})),
        ("transaction", puts(&["c"])),
    ];
    let mut responses = Vec::new();
    for (number, (path, body)) in (1..).zip(bodies) {
        let send = async || {
            let request = server.http.post(format!("http://{}/v1/{path}", server.address)).json(&body);
            let response =
                request.header("quorate-request", format!("ab-0-{number}-{revision}")).send().await;
            response.unwrap().error_for_status().unwrap().json::<Value>().await.unwrap()
        };
        responses.push(send().await);
        assert_eq!(responses.last(), Some(&send().await));
    }
    assert_eq!((&responses[1]["deleted"], &responses[1]["more"]), (&json!(2), &json!(false)));
    server.stop().await;
}

#[tokio::test]
async fn a_watch_continues_after_each_change_of_a_revision() {
    let server = Server::founded().await;
    let first = server.transact(&["w/c", "other", "w/a", "w/b", "x"]).await;
    server.post("/v1/delete-prefix", json!({"prefix": "w/"})).await;
    server.transact(&["w/end"]).await;
    let all = changes_until(server.watch_with("prefix=w/&after=0", &[]).await, "w/end").await;
    let ids = [format!("{}-1", first - 1), format!("{}-2", first - 1), first.to_string()];
    assert_eq!(
        all[..3],
        [("w/c".into(), ids[0].clone()), ("w/a".into(), ids[1].clone()), ("w/b".into(), ids[2].clone())]
    );
    for (seen, (_, id)) in (1..7).zip(&all) {
        let in_header = server.watch_with("prefix=w/&after=0", &[("last-event-id", id)]).await;
        for watch in [in_header, server.watch_with(&format!("prefix=w/&after={id}"), &[]).await] {
            assert_eq!(changes_until(watch, "w/end").await, all[seen..], "after {id}");
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn a_watch_with_a_timeout_and_no_user_agent_gets_all_changes_of_a_revision() {
    let server = Server::founded().await;
    server.transact(&["w/a", "w/b"]).await;
    server.transact(&["w/end"]).await;
    let watch = server.watch_with("prefix=w/&after=0", &[("quorate-timeout-ms", "60000")]).await;
    let keys = Vec::from_iter(changes_until(watch, "w/end").await.into_iter().map(|(key, _)| key));
    assert_eq!(keys[..2], ["w/a", "w/b"]);
    server.stop().await;
}

#[tokio::test]
async fn the_client_loses_and_repeats_nothing_if_its_connection_breaks_within_a_revision() {
    let server = Server::founded().await;
    let keys: Vec<_> = (0..20).map(|key| format!("w/{key:02}")).collect();
    let client = quorate_server::client::Client::new([server.address.clone()], Duration::from_secs(60));
    for keys in keys.chunks(5) {
        let request = keys.iter().fold(TransactionRequest::default(), |request, key| request.put(key, b"v"));
        client.transaction(&request).await.unwrap();
    }
    // Each connection through this proxy ends a little later than the one before.
    let (listener, address) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), server.address.clone());
    let proxied = client.pinned(&listener.local_addr().unwrap().to_string());
    let proxy = tokio::spawn(async move {
        for bytes in (400..).step_by(37) {
            let (mut from, mut to) = listener.accept().await.unwrap().0.into_split();
            let (response, mut request) = TcpStream::connect(&address).await.unwrap().into_split();
            let mut response = response.take(bytes);
            tokio::spawn(async move {
                tokio::select! {
                    _ = tokio::io::copy(&mut from, &mut request) => {}
                    _ = tokio::io::copy(&mut response, &mut to) => {}
                }
            });
        }
    });
    let mut watch = proxied.watch("w/", Some(0));
    for (number, key) in keys.iter().enumerate() {
        let WatchEvent::Put(pair) = watch.next().await.unwrap() else { panic!("a deletion") };
        assert_eq!((&pair.key, watch.revision() >= Some(pair.revision)), (key, number % 5 == 4));
    }
    proxy.abort();
    server.stop().await;
}

#[tokio::test]
async fn a_lock_fails_at_once_behind_a_proxy_that_drops_the_headers_of_responses() {
    let server = Server::founded().await;
    let (http, node) = (server.http.clone(), server.address.clone());
    let forward = move |method: Method,
                        uri: axum::http::Uri,
                        headers: axum::http::HeaderMap,
                        body: bytes::Bytes| async move {
        let request = http.request(method, format!("http://{node}{uri}")).headers(headers).body(body);
        let response = request.send().await.unwrap();
        (response.status(), response.bytes().await.unwrap())
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move { axum::serve(listener, axum::Router::new().fallback(forward)).await });

    let client = quorate_server::client::Client::new([proxy.clone()], Duration::from_secs(60)).pinned(&proxy);
    let error = client.lock("k", b"", Duration::from_millis(HOUR_MS)).await.unwrap_err();
    assert!(
        matches!(&error, ClientError::Protocol { cause, .. } if cause.contains("quorate-batch")),
        "{error:?}"
    );
    assert_eq!(client.lease_usage().await.unwrap().count, 0);
    server.stop().await;
}
