//! HTTP API of a single node, as used with `curl`.

mod binary;
mod conditions;
mod idempotency;
mod limits;
mod memory;
mod openapi;
mod page;
mod requests;
mod streams;
mod transactions;

use std::sync::Arc;
use std::time::Duration;

use quorate_node::Node;
use quorate_server::api::{BATCH_MAX, RANGE_BYTES_MAX};
use quorate_server::http::PROFILE;
use quorate_server::machine::{KEY_BYTES_MAX, KeyValue, VALUE_BYTES_MAX};
use quorate_server::node::KeyValueNode;
use reqwest::{Client, Method, Response, StatusCode};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// A node with its HTTP server.
struct Server {
    address: String,
    http: Client,
    node: Node<KeyValue>,
    server: quorate_service::Server,
    _dir: TempDir,
}

impl Server {
    /// Starts a node that belongs to no cluster.
    async fn fresh() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let builder =
            Node::builder(1, dir.path().join("data"), "127.0.0.1:0").uninitialized().client_addr(&address);
        let node = builder.start(KeyValue::default()).await.unwrap();
        let server = quorate_service::Server::start_with(listener, None, &PROFILE);
        server.host(Arc::new(KeyValueNode::from(node.clone())));
        let http = Client::builder().no_proxy().timeout(Duration::from_secs(20)).build().unwrap();
        Self { address, http, node, server, _dir: dir }
    }

    /// Starts a cluster of one node.
    async fn founded() -> Self {
        let server = Self::fresh().await;
        server.node.bootstrap().await.unwrap();
        server
    }

    async fn ask(&self, method: Method, path: &str, body: impl Into<reqwest::Body>) -> Response {
        let url = format!("http://{}{path}", self.address);
        self.http
            .request(method, url)
            .header("content-type", "application/json")
            .body(body)
            .send()
            .await
            .unwrap()
    }

    async fn get(&self, path: &str) -> Response {
        self.ask(Method::GET, path, "").await
    }

    /// Returns the status and the body, which must be JSON.
    async fn json(&self, method: Method, path: &str, body: impl Into<reqwest::Body>) -> (StatusCode, Value) {
        let response = self.ask(method, path, body).await;
        let status = response.status();
        let text = response.text().await.unwrap();
        (status, serde_json::from_str(&text).unwrap_or_else(|error| panic!("{path}: {error}: {text:?}")))
    }

    async fn post(&self, path: &str, body: Value) -> (StatusCode, Value) {
        self.json(Method::POST, path, body.to_string()).await
    }

    /// Expects an error with this status and code, and returns its text.
    async fn refused(
        &self,
        method: Method,
        path: &str,
        body: impl Into<reqwest::Body>,
        status: u16,
        code: &str,
    ) -> String {
        let (got, error) = self.json(method, path, body).await;
        assert_eq!((got.as_u16(), error["code"].as_str()), (status, Some(code)), "{path}: {error}");
        assert_eq!(error["outcome"], "not_accepted", "{path}: {error}");
        error["error"].as_str().unwrap().to_owned()
    }

    async fn stop(self) {
        self.server.close().await;
        self.node.shutdown().await;
    }
}

/// Sends raw bytes, and returns everything that the server sends until it closes the connection.
async fn raw(address: &str, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut answer = Vec::new();
    // A connection reset after the response is fine.
    let _ = stream.read_to_end(&mut answer).await;
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test]
async fn values_go_in_and_come_out_as_they_are() {
    let server = Server::founded().await;
    let binary = vec![0_u8, 255, 10, 13, 0];
    let (status, put) = server.json(Method::PUT, "/v1/kv/a/b%20c", binary.clone()).await;
    assert_eq!((status, &put["previous"]), (StatusCode::OK, &Value::Null));

    let response = server.get("/v1/kv?key=a%2Fb+c").await;
    assert_eq!(response.headers()["quorate-revision"].to_str().unwrap(), put["revision"].to_string());
    assert_eq!(response.bytes().await.unwrap(), binary);

    let request = server.http.get(format!("http://{}/v1/kv/a/b%20c", server.address));
    let pair: Value =
        request.header("accept", "application/json").send().await.unwrap().json().await.unwrap();
    assert_eq!((&pair["key"], &pair["value"]), (&json!("a/b c"), &json!({"base64": "AP8KDQA="})));

    let (_, again) = server.json(Method::PUT, "/v1/kv/a/b%20c", "text").await;
    assert_eq!(again["previous"], put["revision"]);
    assert_eq!(server.get("/v1/kv/a/b%20c?stale=true").await.text().await.unwrap(), "text");

    let (_, deleted) = server.json(Method::DELETE, "/v1/kv/a/b%20c", "").await;
    assert_eq!(deleted, json!({"deleted": true, "previous": again["revision"]}));
    let (_, deleted) = server.json(Method::DELETE, "/v1/kv/a/b%20c", "").await;
    assert_eq!(deleted, json!({"deleted": false, "previous": null}));
    server.refused(Method::GET, "/v1/kv/a/b%20c", "", 404, "not_found").await;
    server.stop().await;
}

#[tokio::test]
async fn compare_and_set_tells_a_mismatch_from_success() {
    let server = Server::founded().await;
    let cas = |expect: Value, value: &str| json!({"key": "k", "expect": expect, "value": {"text": value}});
    let (status, first) = server.post("/v1/cas", cas(json!("absent"), "one")).await;
    assert_eq!(status, StatusCode::OK, "{first}");
    let text = server
        .refused(Method::POST, "/v1/cas", cas(json!("absent"), "two").to_string(), 412, "mismatch")
        .await;
    assert!(text.contains(&format!("written at revision {}", first["revision"])), "{text}");
    let (status, _) = server.post("/v1/cas", cas(json!({"revision": first["revision"]}), "two")).await;
    assert_eq!(status, StatusCode::OK);
    let (status, _) = server.post("/v1/cas", cas(json!({"value": {"text": "two"}}), "three")).await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(server.get("/v1/kv/k").await.text().await.unwrap(), "three");
    for body in ["{", "{}", r#"{"key":"k","expect":"present","value":{"text":""}}"#] {
        let (status, error) = server.json(Method::POST, "/v1/cas", body).await;
        assert!(status.is_client_error() && error["code"] == "invalid", "{body}: {status} {error}");
    }
    server
        .refused(
            Method::POST,
            "/v1/cas",
            json!({"key":"k","expect":"absent","value":{}}).to_string(),
            400,
            "invalid",
        )
        .await;
    server.stop().await;
}

/// Each write in a batch has the response that it would have in a request of its own.
#[tokio::test]
async fn a_batch_has_a_result_for_each_write() {
    let server = Server::founded().await;
    let put = |key: &str, value: &str| json!({"put": {"key": key, "value": {"text": value}}});
    let cas = json!({"cas": {"key": "a", "expect": "absent", "value": {"text": "2"}}});
    let large = "x".repeat(VALUE_BYTES_MAX + 1);
    let writes = json!([
        put("a", "1"),
        put("a", &large),
        cas,
        put("", "no key"),
        {"delete": {"key": "a"}},
        {"delete": {"key": "a"}},
        cas,
        {"put": {"key": "b", "value": {"base64": "%"}}},
    ]);
    let (status, reply) = server.post("/v1/batch", json!({"writes": writes})).await;
    assert_eq!(status, StatusCode::OK, "{reply}");
    let results = reply["results"].as_array().unwrap();
    let statuses: Vec<_> = results.iter().map(|result| result["status"].as_u64().unwrap()).collect();
    assert_eq!(statuses, [200, 413, 412, 400, 200, 200, 200, 400], "{reply}");
    let codes: Vec<_> = results.iter().filter_map(|result| result["body"]["code"].as_str()).collect();
    assert_eq!(codes, ["too_large", "mismatch", "invalid_key", "invalid"]);
    let first = &results[0]["body"]["revision"];
    assert_eq!(results[4]["body"], json!({"deleted": true, "previous": first}));
    assert_eq!(results[5]["body"], json!({"deleted": false, "previous": null}));
    assert_eq!(server.get("/v1/kv/a").await.text().await.unwrap(), "2");

    let many = vec![json!({"delete": {"key": "a"}}); BATCH_MAX + 1];
    let said =
        server.refused(Method::POST, "/v1/batch", json!({"writes": many}).to_string(), 422, "invalid").await;
    assert!(said.contains("at most 512 elements"), "{said}");
    assert_eq!(server.get("/v1/kv/a").await.status(), StatusCode::OK, "none of them was applied");
    assert_eq!(server.post("/v1/batch", json!({"writes": []})).await.1, json!({"results": []}));
    let saved_on_windows = server.json(Method::POST, "/v1/batch", "\u{feff}{\"writes\": []}\r\n").await;
    assert_eq!(saved_on_windows, (StatusCode::OK, json!({"results": []})));
    server.stop().await;
}

#[tokio::test]
async fn a_write_with_an_id_is_applied_once() {
    let server = Server::founded().await;
    let put = async |id: &str| {
        let url = format!("http://{}/v1/kv/a", server.address);
        let response = server.http.put(url).header("quorate-request", id).body("1").send().await.unwrap();
        (response.status().as_u16(), response.json::<Value>().await.unwrap())
    };
    let (status, refused) = put("ab-0-1-0").await;
    assert_eq!((status, &refused["code"]), (409, &json!("expired")));
    let index = refused["index"].as_u64().unwrap();
    let first = put(&format!("ab-0-1-{index}")).await;
    assert_eq!(first.0, 200);
    assert_eq!(put(&format!("ab-0-1-{index}")).await, first, "the same revision");
    let batch = |ids: Value| {
        let write = json!({"put": {"key": "a", "value": {"text": "1"}}});
        server.post("/v1/batch", json!({"writes": [write, write], "requests": ids}))
    };
    let ids = [format!("ab-0-1-{index}"), format!("ab-0-2-{index}")];
    let (_, reply) = batch(json!(ids)).await;
    assert_eq!(reply["results"][0]["body"], first.1);
    assert_eq!(reply["results"][1]["body"]["previous"], first.1["revision"]);
    assert_eq!(batch(json!(["ab-0-3-1"])).await.0, 400, "one id for two writes");
    let (status, late) = put(&format!("ab-0-1-{index}")).await;
    assert_eq!((status, &late["code"]), (409, &json!("expired")), "a later write of the session was applied");
    assert_eq!(late["outcome"], "unknown", "it was applied");
    let (status, refused) = put("ab").await;
    assert!(status == 400 && refused["error"].as_str().unwrap().contains("CLIENT-SESSION"), "{refused}");
}

#[tokio::test]
async fn an_id_that_was_used_for_another_write_is_refused() {
    let server = Server::founded().await;
    let write = async |method: Method, path: &str, body: &str| {
        let request = server.http.request(method, format!("http://{}{path}", server.address));
        let response = request.header("quorate-request", "ab-0-1-1").body(body.to_owned()).send().await;
        let response = response.unwrap();
        (response.status().as_u16(), response.json::<Value>().await.unwrap())
    };
    let first = write(Method::PUT, "/v1/kv/a", "1").await;
    assert_eq!(first.0, 200);
    for (method, path, body) in
        [(Method::PUT, "/v1/kv/b", "1"), (Method::PUT, "/v1/kv/a", "2"), (Method::DELETE, "/v1/kv/a", "")]
    {
        let (status, refused) = write(method, path, body).await;
        assert_eq!((status, &refused["code"]), (422, &json!("request_reused")), "{path} {body}");
        assert_eq!(refused["outcome"], "not_accepted");
    }
    let put = json!({"put": {"key": "b", "value": {"text": "1"}}});
    let (_, reply) = server.post("/v1/batch", json!({"writes": [put], "requests": ["ab-0-1-1"]})).await;
    assert_eq!(reply["results"][0]["status"], 422);
    assert_eq!(server.get("/v1/kv/b").await.status(), 404);
    // A copy may arrive after the first access token was created.
    assert_eq!(write(Method::PUT, "/v1/kv/a", "1").await, first);
}

#[tokio::test]
async fn several_keys_are_read_in_one_request() {
    let server = Server::founded().await;
    let large = "x".repeat(RANGE_BYTES_MAX / 2);
    let put = |key: &str, text: &str| json!({"put": {"key": key, "value": {"text": text}}});
    for write in [put("a", "1"), put("large", &large), put("larger", &large), put("b", "2")] {
        server.post("/v1/batch", json!({"writes": [write]})).await;
    }
    let read = async |keys| server.post("/v1/read", json!({"keys": keys})).await.1["results"].clone();
    let results = read(["b", "none", "", "a", "b"].as_slice()).await;
    let statuses = |results: &Value| -> Vec<_> {
        results.as_array().unwrap().iter().map(|result| result["status"].as_u64().unwrap()).collect()
    };
    assert_eq!(statuses(&results), [200, 404, 400, 200, 200], "{results}");
    assert_eq!(results[3]["body"]["value"], json!({"text": "1"}));
    assert_eq!(results[0]["body"]["revision"], results[4]["body"]["revision"]);
    assert_eq!(statuses(&read(["large", "larger"].as_slice()).await), [200, 413], "the response is limited");
    assert_eq!(read([].as_slice()).await, json!([]));
    let many = json!({"keys": vec!["a"; BATCH_MAX + 1]}).to_string();
    server.refused(Method::POST, "/v1/read", many, 422, "invalid").await;
    server.stop().await;
}

#[tokio::test]
async fn a_range_comes_in_bounded_pages() {
    let server = Server::founded().await;
    for number in 0..5 {
        server.json(Method::PUT, &format!("/v1/kv/r/{number}"), "v").await;
    }
    let (_, page) = server.json(Method::GET, "/v1/range?prefix=r/&limit=2", "").await;
    let keys: Vec<_> = page["entries"].as_array().unwrap().iter().map(|pair| pair["key"].clone()).collect();
    assert_eq!((keys, &page["next"]), (vec![json!("r/0"), json!("r/1")], &json!("r/2")));
    let (_, page) = server.json(Method::GET, "/v1/range?prefix=r/&start=r/2&end=r/4&stale", "").await;
    assert_eq!((page["entries"].as_array().unwrap().len(), &page["next"]), (2, &Value::Null));
    for limit in ["0", "1001", "-1", "many"] {
        server.refused(Method::GET, &format!("/v1/range?limit={limit}"), "", 400, "invalid").await;
    }
    server.refused(Method::GET, "/v1/range?prefx=r", "", 400, "invalid").await;
    server.stop().await;
}

/// The server rejects keys and values that are too large before they reach the log.
#[tokio::test]
async fn keys_and_values_that_do_not_fit_are_refused_before_the_log() {
    let server = Server::founded().await;
    let log = |server: &Server| server.node.status().last_log;
    let before = log(&server);
    for (path, says) in [
        ("/v1/kv/", "empty"),
        ("/v1/kv?key=", "empty"),
        ("/v1/kv/a%00", "NUL"),
        (&format!("/v1/kv/{}", "k".repeat(KEY_BYTES_MAX + 1)), "limit is 16384"),
    ] {
        let text = server.refused(Method::PUT, path, "v", 400, "invalid_key").await;
        assert!(text.contains(says), "{text}");
    }
    let text = server.refused(Method::PUT, "/v1/kv/%ff", "v", 400, "invalid").await;
    assert!(text.contains("UTF-8"), "{text}");
    let head = format!(
        "PUT /v1/kv/k HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n",
        VALUE_BYTES_MAX + 1
    );
    let answer = raw(&server.address, head.as_bytes()).await;
    assert!(
        answer.starts_with("HTTP/1.1 413") && answer.contains("\"too_large\""),
        "before the body: {answer}"
    );
    let mut chunked =
        b"PUT /v1/kv/k HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n".to_vec();
    chunked.extend_from_slice(format!("{:x}\r\n", VALUE_BYTES_MAX + 1).as_bytes());
    chunked.extend(vec![b'v'; VALUE_BYTES_MAX + 1]);
    let answer = raw(&server.address, &chunked).await;
    assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 413"), "{answer}");
    let huge = json!({"key": "k", "expect": "absent", "value": {"text": "v".repeat(VALUE_BYTES_MAX + 1)}});
    server.refused(Method::POST, "/v1/cas", huge.to_string(), 413, "too_large").await;
    assert_eq!(log(&server), before, "none of them reached the log");

    let (status, _) = server
        .json(Method::PUT, &format!("/v1/kv/{}", "k".repeat(KEY_BYTES_MAX)), vec![0; VALUE_BYTES_MAX])
        .await;
    assert_eq!(status, StatusCode::OK, "the largest key and value are accepted");
    server.stop().await;
}

/// A node without a cluster says so, and what to do.
#[tokio::test]
async fn a_fresh_node_answers_with_uninitialized_until_it_is_founded() {
    let server = Server::fresh().await;
    for (method, path) in [
        (Method::PUT, "/v1/kv/a"),
        (Method::GET, "/v1/kv/a"),
        (Method::GET, "/v1/range"),
        (Method::GET, "/v1/kv/a?stale"),
    ] {
        let text = server.refused(method, path, "v", 503, "uninitialized").await;
        assert!(text.contains("init") && text.contains("join"), "{text}");
    }
    server
        .refused(Method::POST, "/v1/admin/promote", json!({"id": 2}).to_string(), 503, "uninitialized")
        .await;
    for method in [Method::GET, Method::HEAD, Method::OPTIONS] {
        assert_eq!(server.ask(method.clone(), "/healthz", "").await.status(), StatusCode::OK);
        assert_eq!(server.ask(method, "/readyz", "").await.status(), StatusCode::SERVICE_UNAVAILABLE);
    }
    assert_eq!(server.ask(Method::OPTIONS, "/", "").await.status(), StatusCode::SERVICE_UNAVAILABLE);
    let (_, status) = server.json(Method::GET, "/v1/status", "").await;
    assert_eq!(
        (&status["node"]["role"], &status["node"]["cluster_id"]),
        (&json!("uninitialized"), &Value::Null)
    );

    assert_eq!(server.post("/v1/admin/init", json!({})).await, (StatusCode::OK, json!({"ok": true})));
    // A busy disk may count as hanging for a moment.
    let ready = async { while server.get("/readyz").await.status() != StatusCode::OK {} };
    tokio::time::timeout(Duration::from_secs(60), ready).await.expect("it is never ready");
    assert_eq!(server.post("/v1/admin/init", json!({})).await.0, StatusCode::OK, "init is idempotent");
    server.stop().await;
}

/// The last voters and unknown members.
#[tokio::test]
async fn membership_changes_that_make_no_sense_are_refused() {
    let server = Server::founded().await;
    let conflict = |name: &str| format!("/v1/admin/{name}");
    let body = |value: Value| value.to_string();
    server.refused(Method::POST, &conflict("remove"), body(json!({"id": 1})), 409, "empty_voters").await;
    server
        .refused(
            Method::POST,
            &conflict("change-membership"),
            body(json!({"voters": []})),
            409,
            "empty_voters",
        )
        .await;
    server.refused(Method::POST, &conflict("promote"), body(json!({"id": 9})), 404, "unknown_node").await;
    server
        .refused(Method::POST, &conflict("transfer-leader"), body(json!({"id": 9})), 404, "unknown_node")
        .await;
    let zone = |id, zone| body(json!({"id": id, "attributes": {"zone": zone}}));
    server.refused(Method::POST, &conflict("set-attributes"), zone(9, "a"), 404, "unknown_node").await;
    server.refused(Method::POST, &conflict("set-attributes"), zone(1, "a b"), 400, "invalid").await;
    let new = json!({"id": 2, "uid": format!("{:032x}", 7), "peer_addr": "127.0.0.1:1", "client_addr": ""});
    let replace = body(json!({"old": 9, "new": new}));
    server.refused(Method::POST, &conflict("replace"), replace, 404, "unknown_node").await;
    assert_eq!(server.node.members().members.len(), 1, "the new node was not added");
    server.refused(Method::POST, &conflict("promote"), body(json!({"di": 9})), 422, "invalid").await;
    server.refused(Method::POST, &conflict("promote"), "{", 400, "invalid").await;
    server.refused(Method::GET, &conflict("promote"), "", 405, "no_method").await;
    server.refused(Method::POST, &conflict("explode"), "{}", 404, "no_route").await;
    server.stop().await;
}

#[tokio::test]
async fn a_watch_reports_what_was_and_what_comes() {
    let server = Server::founded().await;
    let (_, first) = server.json(Method::PUT, "/v1/kv/w/1", "one").await;
    server.json(Method::PUT, "/v1/kv/other", "x").await;
    let mut watch = server.get("/v1/watch?prefix=w/&after=0").await;
    let mut seen = String::new();
    while !seen.contains("\"one\"") {
        seen.push_str(std::str::from_utf8(&watch.chunk().await.unwrap().unwrap()).unwrap());
    }
    server.json(Method::DELETE, "/v1/kv/w/1", "").await;
    while !seen.contains("\"delete\"") {
        seen.push_str(std::str::from_utf8(&watch.chunk().await.unwrap().unwrap()).unwrap());
    }
    assert!(seen.starts_with("event: start\ndata: 0\nid: 0\n\n"), "{seen}");
    assert!(seen.contains(&format!("id: {}\n", first["revision"])), "{seen}");
    assert!(!seen.contains("other"), "{seen}");
    let closing = tokio::spawn(server.server.close());
    while let Some(chunk) = watch.chunk().await.unwrap() {
        seen.push_str(std::str::from_utf8(&chunk).unwrap());
    }
    assert!(seen.contains("event: error") && seen.contains("\"stopped\""), "{seen}");
    closing.await.unwrap();
    server.node.shutdown().await;
}

/// Changes to other keys count as seen, so that a client can resume after them on another node.
#[tokio::test]
async fn a_quiet_watch_tells_how_far_it_has_come() {
    let server = Server::founded().await;
    let mut watch = server.get("/v1/watch?prefix=quiet/").await;
    assert!(watch.headers().contains_key("quorate-progress-ms"));
    let (_, last) = server.json(Method::PUT, "/v1/kv/busy", "v").await;
    let progress = format!("event: progress\ndata: {}\n\n", last["revision"]);
    let mut seen = String::new();
    while !seen.contains(&progress) {
        seen.push_str(std::str::from_utf8(&watch.chunk().await.unwrap().unwrap()).unwrap());
    }
    assert!(!seen.contains("busy"), "{seen}");
    server.stop().await;
}

/// A browser loads everything from this server, and nothing else.
#[tokio::test]
async fn a_browser_gets_a_page_that_is_complete() {
    let server = Server::founded().await;
    let page = server.get("/").await;
    let policy = page.headers()["content-security-policy"].to_str().unwrap();
    assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
    let text = page.text().await.unwrap();
    let files = text.match_indices("src=\"").chain(text.match_indices("href=\"")).map(|(at, name)| {
        let rest = &text[at + name.len()..];
        &rest[..rest.find('"').unwrap()]
    });
    let files: Vec<&str> = files.filter(|file| !file.starts_with("data:")).collect();
    assert_eq!(files, ["page.js", "page.css"]);
    for file in files {
        let response = server.get(&format!("/{file}")).await;
        assert_eq!(
            (response.status(), response.headers().get("x-content-type-options").is_some()),
            (StatusCode::OK, true)
        );
    }
    server.stop().await;
}

/// Another website must not use the node through the browser of somebody on its machine.
#[tokio::test]
async fn requests_of_other_websites_are_refused() {
    let server = Server::founded().await;
    let send = async |method: &str, headers: &str| {
        let head = format!("{method} /v1/admin/init HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\r\n");
        let answer = raw(&server.address, head.as_bytes()).await;
        (answer[9..12].to_owned(), answer.contains("\"foreign_site\""))
    };
    let refused = ("403".to_owned(), true);
    assert_eq!(send("POST", "host: localhost:7400\r\norigin: http://site.example").await, refused);
    assert_eq!(send("POST", "host: localhost:7400\r\norigin: null").await, refused);
    assert_eq!(send("POST", "host: localhost:7400\r\norigin: http://localhost:7400").await.0, "200");
    assert_eq!(send("POST", "host: localhost:7400").await.0, "200");
    // A website whose name leads to this machine.
    assert_eq!(send("GET", "host: site.example:7400").await, refused);
    assert_eq!(send("POST", "host: site.example:7400\r\norigin: http://site.example:7400").await, refused);
    server.stop().await;
}

/// Members let each other's pages read the events, so that a page can continue after the death of its server.
#[tokio::test]
async fn the_page_gets_the_status_of_the_cluster_as_events() {
    let server = Server::founded().await;
    let from = async |origin: String| {
        let request = server.http.get(format!("http://{}/v1/live", server.address));
        request.header("origin", origin).send().await.unwrap()
    };
    let mut live = from(format!("http://{}", server.address)).await;
    assert_eq!(live.headers()["access-control-allow-origin"], format!("http://{}", server.address));
    let mut seen = String::new();
    while seen.matches("\n\n").count() < 2 {
        seen.push_str(std::str::from_utf8(&live.chunk().await.unwrap().unwrap()).unwrap());
    }
    let event = seen.lines().next().unwrap().strip_prefix("data: ").unwrap();
    let event: Value = serde_json::from_str(event).unwrap();
    assert_eq!(
        (&event["nodes"][0]["status"]["role"], &event["members"]["from"]),
        (&json!("leader"), &json!(1))
    );

    let other = from("http://elsewhere.example".to_owned()).await;
    assert_eq!(other.headers().get("access-control-allow-origin"), None);
    let asked = server.ask(Method::OPTIONS, "/v1/live", "").await;
    assert_eq!(asked.headers()["access-control-allow-headers"], "authorization");
    drop(other);

    let closing = tokio::spawn(server.server.close());
    while live.chunk().await.unwrap().is_some() {}
    closing.await.unwrap();
    server.node.shutdown().await;
}

#[tokio::test]
async fn the_number_of_event_streams_is_limited() {
    let server = Server::founded().await;
    let mut streams = Vec::new();
    for _ in 0..64 {
        streams.push(server.get("/v1/live").await);
    }
    assert!(streams.iter().all(|stream| stream.status() == StatusCode::OK));
    let text = server.refused(Method::GET, "/v1/live", "", 503, "overloaded").await;
    assert!(text.contains("use another"), "{text}");
    drop(streams);
    // The server sees the end of a connection a moment later.
    while server.get("/v1/live").await.status() != StatusCode::OK {}
    server.stop().await;
}

/// Reading a log may take minutes. Until then, the process is alive but not ready.
#[tokio::test]
async fn a_server_answers_before_its_node_is_there() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = quorate_service::Server::start_with(listener, None, &PROFILE);
    let get = async |path: &str| {
        let response = reqwest::get(format!("http://{address}{path}")).await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    };
    assert_eq!(get("/healthz").await, (200, "starting\n".to_owned()));
    assert_eq!(get("/readyz").await, (503, "starting\n".to_owned()));
    assert!(get("/").await.1.starts_with("<!doctype html>"), "the page says that the node is starting");
    let (status, metrics) = get("/metrics").await;
    assert!(
        status == 200 && metrics.contains("\nquorate_up 0\n") && metrics.ends_with("\nquorate_starting 1\n"),
        "{metrics}"
    );
    let (status, body) = get("/v1/status").await;
    assert!(status == 503 && body.contains("\"starting\"") && body.contains("\"not_accepted\""), "{body}");
    server.close().await;
}

#[tokio::test]
async fn metrics_tell_prometheus_where_the_node_is() {
    let server = Server::founded().await;
    server.json(Method::PUT, "/v1/kv/a", "1").await;
    let text = server.get("/metrics").await.text().await.unwrap();
    for line in [
        "quorate_is_leader 1\n",
        "quorate_leader 1\n",
        "quorate_up 1\n",
        "quorate_starting 0\n",
        "quorate_keys 1\n",
        "\nquorate_quorum_ack_age_seconds ",
        "# TYPE quorate_applied_index gauge\n",
    ] {
        assert!(text.contains(line), "{line:?} is not in {text}");
    }
    let (_, reply) = server.post("/v1/admin/snapshot", json!({})).await;
    assert!(reply["index"].as_u64().unwrap() > 0, "{reply}");
    server.stop().await;
}

/// Pages and files name metrics, and must not outlive them.
#[tokio::test]
async fn metrics_are_documented_and_those_of_dashboard_and_alerts_exist() {
    let server = Server::fresh().await;
    let text = server.get("/metrics").await.text().await.unwrap();
    server.stop().await;
    let lines = |start| text.lines().filter_map(move |line| line.strip_prefix(start)?.split_once(' '));
    let helps: Vec<(&str, &str)> = lines("# HELP ").collect();
    let rows = helps.iter().zip(lines("# TYPE ")).map(|((name, help), (typed, kind))| {
        assert_eq!(*name, typed);
        format!("| `{name}` | {kind} | {help} |\n")
    });
    let table: String = rows.collect();
    for name in helps.iter().filter_map(|(name, _)| name.strip_suffix("_ms")) {
        assert!(text.contains(&format!("# TYPE {name}_seconds ")), "Prometheus expects {name} in seconds");
    }
    let page = include_str!("../../../docs/reference/metrics.md");
    assert!(
        page.contains(&format!("|---|---|---|\n{table}\n")),
        "docs/reference/metrics.md needs this table:\n{table}"
    );

    for file in [
        include_str!("../../../deploy/monitoring/grafana.json"),
        include_str!("../../../deploy/monitoring/alerts.yml"),
    ] {
        let names = file.split(|c: char| !c.is_ascii_lowercase() && c != '_');
        let names: Vec<&str> = names.filter(|name| name.starts_with("quorate_")).collect();
        assert!(names.len() > 5, "{names:?}");
        for name in names {
            let histogram = ["_bucket", "_count"].iter().find_map(|part| name.strip_suffix(part));
            let is_known = |name: &str| helps.iter().any(|(known, _)| *known == name);
            // A test of the node compares the metrics of a fleet with that page.
            let name = histogram.unwrap_or(name);
            let is_of_fleet = name.starts_with("quorate_group") && page.contains(&format!("| `{name}` |"));
            assert!(is_known(name) || is_of_fleet, "no server has the metric {name}");
        }
    }
    serde_json::from_str::<Value>(include_str!("../../../deploy/monitoring/grafana.json")).unwrap();
}

/// A connection that belongs on the peer port gets a single line.
#[tokio::test]
async fn a_member_that_calls_the_client_port_gets_an_explanation() {
    let server = Server::fresh().await;
    let answer = raw(&server.address, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
    assert!(answer.starts_with("WrongProtocol: ") && answer.lines().count() == 1, "{answer:?}");
    let answer = raw(&server.address, b"\x16\x03\x01 this is not HTTP at all\r\n\r\n").await;
    assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 400"), "{answer:?}");
    assert_eq!(server.get("/healthz").await.status(), StatusCode::OK);
    server.stop().await;
}
