//! The HTTP interface, as scripts use it. `interface.txt` has what release 0.1.1 answered: the status of each request, the names of
//! its headers, the path and type of each JSON field, the codes of errors, and the names and types of metrics.
//!
//! It was written by this program, with the address of a new server of that release in `QUORATE_0_1_1`.

use std::collections::BTreeSet;

use quorate_node::Node;
use quorate_server::http::Server;
use quorate_server::node::{KeyValueNode, StatePlace};
use reqwest::{Client, Response};
use serde_json::Value;
use tokio::net::TcpListener;

const RELEASED: &str = include_str!("interface.txt");

/// Method and path, a header, and the body. `TAG` is the last `ETag` that the server sent.
const REQUESTS: &[(&str, &str, &str)] = &[
    ("POST /v1/admin/init", "", ""),
    ("PUT /v1/kv/a", "if-none-match: *", "one"),
    ("PUT /v1/kv/a", "if-none-match: *", "two"),
    ("GET /v1/kv/a", "", ""),
    ("GET /v1/kv/a", "if-none-match: TAG", ""),
    ("PUT /v1/kv/a", "if-match: TAG", "two"),
    ("GET /v1/kv/a", "accept: application/json", ""),
    ("DELETE /v1/kv/a", "if-match: \"1\"", ""),
    ("DELETE /v1/kv/a", "if-match: 1", ""),
    ("DELETE /v1/kv/a", "if-match: TAG", ""),
    ("PUT /v1/kv/a", "if-match: *", "three"),
    ("POST /v1/cas", "if-match: *", r#"{"key":"a","expect":"absent","value":{"text":"1"}}"#),
    ("PUT /v1/kv/b", "quorate-request: 9f3a01bc22de8d01-0-1-0", "1"),
    ("PUT /v1/kv/b", "quorate-request: 9f3a01bc22de8d01-0-1-2", "1"),
    ("PUT /v1/kv/b", "quorate-request: 9f3a01bc22de8d01-0-1-2", "1"),
    ("PUT /v1/kv/c", "quorate-request: 9f3a01bc22de8d01-0-1-2", "1"),
    ("GET /v1/kv/b", "quorate-cluster: 00000000000000000000000000000001", ""),
    ("GET /v1/watch?prefix=b", "last-event-id: 2", ""),
    ("GET /v1/watch?after=1000", "", ""),
    ("GET /v1/backup?unknown=1", "", ""),
    ("POST /v1/admin/set-attributes", "", r#"{"id":1,"attributes":{"zone":"a","priority":1}}"#),
    ("POST /v1/admin/set-attributes", "", r#"{"id":7,"attributes":{"zone":"a"}}"#),
    ("POST /v1/admin/set-rule", "", r#"{"rule":"copies=1"}"#),
    ("POST /v1/admin/set-rule", "", r#"{"rule":"zones=a,b,c"}"#),
    ("POST /v1/admin/set-rule", "", r#"{"rule":"none"}"#),
    ("GET /v1/quorum", "", ""),
    ("GET /v1/quorum?explain=true", "", ""),
    ("GET /v1/status?node=1", "", ""),
    ("GET /v1/status?node=7", "", ""),
    ("GET /v1/live", "", ""),
    ("GET /metrics", "", ""),
    ("GET /readyz", "", ""),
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

/// Reads a body. Of a stream, reads the events up to the first one with a change or a status.
async fn add_body(mut response: Response, facts: &mut Facts) {
    let mut text = String::new();
    while let Some(chunk) = response.chunk().await.unwrap() {
        text += &String::from_utf8_lossy(&chunk);
        if text.ends_with("\n\n") && (text.contains("\"key\"") || text.contains("\"nodes\"")) {
            break;
        }
    }
    if let Ok(json) = serde_json::from_str(&text) {
        add_fields(&json, "body", facts);
    }
    for line in text.lines() {
        if let Some(json) = line.strip_prefix("data:") {
            add_fields(&serde_json::from_str(json).unwrap(), "data", facts);
        } else if line.starts_with("# TYPE ") || line.starts_with("event:") {
            facts.insert(line.to_owned());
        }
    }
}

/// Sends all requests. Returns each with its status, and the facts of its response.
async fn responses(server: &str) -> Vec<(String, Facts)> {
    let client = Client::builder().no_proxy().build().unwrap();
    let (mut found, mut tag) = (Vec::new(), String::new());
    for (line, header, body) in REQUESTS {
        let (method, path) = line.split_once(' ').unwrap();
        let mut request = client.request(method.parse().unwrap(), format!("http://{server}{path}"));
        if let Some((name, value)) = header.split_once(": ") {
            request = request.header(name, value.replace("TAG", &tag));
        }
        if body.starts_with('{') {
            request = request.header("content-type", "application/json");
        }
        let response = request.body(*body).send().await.unwrap();
        if let Some(newer) = response.headers().get("etag") {
            tag = newer.to_str().unwrap().to_owned();
        }
        let title = format!("{} {line} {header}", response.status().as_u16());
        let names = response.headers().keys().map(|name| name.as_str());
        let promised = names.filter(|name| *name == "etag" || name.starts_with("quorate-"));
        let mut facts: Facts = promised.map(|name| format!("header {name}")).collect();
        add_body(response, &mut facts).await;
        found.push((title.trim_end().to_owned(), facts));
    }
    found
}

/// Writes what a released server answers.
async fn record(server: &str) {
    let mut text = String::new();
    for (title, facts) in responses(server).await {
        text += &format!("{title}\n");
        let has_type = |fact: &String| facts.iter().any(|other| other.starts_with(&format!("{fact} ")));
        facts.iter().filter(|fact| !has_type(fact)).for_each(|fact| text += &format!("  {fact}\n"));
    }
    std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/v0_1_1/interface.txt"), text).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_keep_their_status_headers_and_fields() {
    if let Ok(server) = std::env::var("QUORATE_0_1_1") {
        return record(&server).await;
    }
    for place in [StatePlace::Memory, StatePlace::Disk] {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let builder = Node::builder(1, dir.path().join("data"), "127.0.0.1:0").client_addr(&address);
        let node = KeyValueNode::start(builder.uninitialized(), place).await.unwrap();
        let server = Server::start(listener);
        server.open_any(node.clone());

        let mut current = responses(&address).await.into_iter();
        let (mut title, mut facts) = Default::default();
        let mut changes = Vec::new();
        for line in RELEASED.lines() {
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
