//! The HTTP interface, as scripts use it. `interface.txt` has what release 0.1.3 answered.
//!
//! It was written by this program, with the address of a new server of that release in `QUORATE_0_1_3`. The programs of later releases
//! can use [`record`] and [`compare`] as they are.

use std::collections::BTreeSet;

use quorate_node::Node;
use quorate_server::http::Server;
use quorate_server::node::{KeyValueNode, StatePlace};
use reqwest::Client;
use serde_json::Value;
use tokio::net::TcpListener;

const REQUESTS: &[(&str, &str, &str)] = &[
    ("POST /v1/admin/init", "", ""),
    ("POST /v1/leases", "", r#"{"ttl_ms":3600000}"#),
    ("PUT /v1/kv/a?lease=LEASE", "idempotency-key: one", "1"),
    ("PUT /v1/kv/a?lease=LEASE", "idempotency-key: one", "1"),
    ("PUT /v1/kv/a?lease=LEASE", "idempotency-key: one", "2"),
    ("GET /v1/kv/a", "", ""),
    ("GET /v1/range", "", ""),
    ("POST /v1/leases/LEASE/renew", "", ""),
    ("GET /v1/leases", "", ""),
    ("GET /v1/lease-usage", "", ""),
    ("POST /v1/admin/verify", "", "{}"),
    ("POST /v1/admin/refill", "", r#"{"id":7}"#),
    ("GET /v1/status", "", ""),
    ("GET /metrics", "", ""),
];

/// What a script may rely on, one fact in each line.
type Facts = BTreeSet<String>;

fn add_fields(value: &Value, path: &str, facts: &mut Facts) {
    facts.insert(path.to_owned());
    let kind = match value {
        Value::Null => return,
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(text) if path.ends_with(".code") || path.ends_with(".outcome") => text,
        Value::String(_) => "string",
        Value::Array(parts) => {
            parts.iter().for_each(|part| add_fields(part, &format!("{path}[]"), facts));
            "array"
        }
        Value::Object(parts) => {
            parts.iter().for_each(|(name, part)| add_fields(part, &format!("{path}.{name}"), facts));
            "object"
        }
    };
    facts.insert(format!("{path} {kind}"));
}

fn add_body(text: &str, facts: &mut Facts) {
    if let Ok(json) = serde_json::from_str(text) {
        add_fields(&json, "body", facts);
    }
    facts.extend(text.lines().filter(|line| line.starts_with("# TYPE ")).map(str::to_owned));
}

/// Sends all requests. Returns each with its status, and the facts of its response.
async fn responses(server: &str, requests: &[(&str, &str, &str)]) -> Vec<(String, Facts)> {
    let client = Client::builder().no_proxy().build().unwrap();
    let (mut found, mut lease) = (Vec::new(), String::new());
    for (line, header, body) in requests {
        let (method, path) = line.split_once(' ').unwrap();
        let path = path.replace("LEASE", &lease);
        let mut request = client.request(method.parse().unwrap(), format!("http://{server}{path}"));
        if let Some((name, value)) = header.split_once(": ") {
            request = request.header(name, value);
        }
        if body.starts_with('{') {
            request = request.header("content-type", "application/json");
        }
        let response = request.body(body.to_string()).send().await.unwrap();
        let title = format!("{} {line} {header}", response.status().as_u16());
        let names = response.headers().keys().map(|name| name.as_str());
        let promised = names.filter(|name| *name == "etag" || name.starts_with("quorate-"));
        let mut facts: Facts = promised.map(|name| format!("header {name}")).collect();
        let text = response.text().await.unwrap();
        if path == "/v1/leases" && lease.is_empty() {
            lease = serde_json::from_str::<Value>(&text).unwrap()["id"].to_string();
        }
        add_body(&text, &mut facts);
        found.push((title.trim_end().to_owned(), facts));
    }
    found
}

/// Writes what a released server answers.
pub(crate) async fn record(server: &str, requests: &[(&str, &str, &str)], folder: &str) {
    let mut text = String::new();
    for (title, facts) in responses(server, requests).await {
        text += &format!("{title}\n");
        let has_type = |fact: &String| facts.iter().any(|other| other.starts_with(&format!("{fact} ")));
        facts.iter().filter(|fact| !has_type(fact)).for_each(|fact| text += &format!("  {fact}\n"));
    }
    std::fs::write(format!("{}/tests/{folder}/interface.txt", env!("CARGO_MANIFEST_DIR")), text).unwrap();
}

/// Compares the responses of the current server with the recorded ones.
pub(crate) async fn compare(requests: &[(&str, &str, &str)], released: &str) {
    for place in [StatePlace::Memory, StatePlace::Disk] {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let builder = Node::builder(1, dir.path().join("data"), "127.0.0.1:0").client_addr(&address);
        let node = KeyValueNode::start(builder.uninitialized(), place).await.unwrap();
        let server = Server::start(listener);
        server.open_any(node.clone());

        let mut current = responses(&address, requests).await.into_iter();
        let (mut title, mut facts) = Default::default();
        let mut changes = Vec::new();
        for line in released.lines() {
            match line.strip_prefix("  ") {
                Some(fact) if Facts::contains(&facts, fact) => {}
                Some(fact) => changes.push(format!("{title}: {fact} is missing")),
                None => {
                    (title, facts) = current.next().unwrap();
                    changes.extend((title != line).then(|| format!("released: {line}, now: {title}")));
                }
            }
        }
        assert!(changes.is_empty() && current.next().is_none(), "{place:?}: {changes:#?}");
        server.close().await;
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_keep_their_status_headers_and_fields() {
    match std::env::var("QUORATE_0_1_3") {
        Ok(server) => record(&server, REQUESTS, "v0_1_3").await,
        Err(_) => compare(REQUESTS, include_str!("interface.txt")).await,
    }
}
