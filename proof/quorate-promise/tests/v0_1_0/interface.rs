//! The HTTP interface, as scripts use it. `interface.txt` has what release 0.1.0 answered: the status of each request, and the
//! path and type of each JSON field.
//!
//! It was written by this program, with the address of a new server of that version in `QUORATE_RELEASED`.

use std::collections::BTreeSet;

use quorate_node::Node;
use quorate_server::http::Server;
use quorate_server::machine::KeyValue;
use reqwest::Client;
use serde_json::Value;
use tokio::net::TcpListener;

const RELEASED: &str = include_str!("interface.txt");

/// A request without a body that has the token `hello`.
const WITH_TOKEN: &str = "with the token";

/// Method, path and body.
const REQUESTS: [(&str, &str, &str); 43] = [
    ("GET", "/healthz", ""),
    ("GET", "/readyz", ""),
    ("POST", "/v1/admin/init", ""),
    ("PUT", "/v1/kv/a/1", "one"),
    ("PUT", "/v1/kv/a/1", "two"),
    ("PUT", "/v1/kv?key=a/2", "three"),
    ("GET", "/v1/kv/a/1", ""),
    ("GET", "/v1/kv/a/1?stale=true", ""),
    ("GET", "/v1/kv/nothing", ""),
    ("GET", "/v1/range?prefix=a/&limit=1", ""),
    ("GET", "/v1/range?start=a/2&end=b&stale=true", ""),
    ("POST", "/v1/read", r#"{"keys":["a/1","nothing"]}"#),
    ("POST", "/v1/cas", r#"{"key":"c","expect":"absent","value":{"text":"1"}}"#),
    ("POST", "/v1/cas", r#"{"key":"c","expect":"absent","value":{"text":"2"}}"#),
    ("POST", "/v1/cas", r#"{"key":"c","expect":{"value":{"text":"1"}},"value":{"base64":"AP8="}}"#),
    ("POST", "/v1/cas", r#"{"key":"c","expect":{"revision":1},"value":{"text":"3"}}"#),
    (
        "POST",
        "/v1/batch",
        r#"{"writes":[{"put":{"key":"d","value":{"text":"1"}}},{"delete":{"key":"d"}},
            {"cas":{"key":"e","expect":"absent","value":{"text":"1"}}},{"cas":{"key":"e","expect":"absent","value":{"text":"1"}}}]}"#,
    ),
    ("DELETE", "/v1/kv/a/2", ""),
    ("DELETE", "/v1/kv/a/2", ""),
    ("PUT", "/v1/kv/", "no key"),
    ("POST", "/v1/cas", "{"),
    ("POST", "/v1/nothing", ""),
    ("PATCH", "/v1/kv/a/1", ""),
    ("GET", "/v1/status", ""),
    ("GET", "/v1/status?leader=true", ""),
    ("POST", "/v1/admin/snapshot", ""),
    ("POST", "/v1/admin/init", ""),
    (
        "POST",
        "/v1/admin/add-learner",
        r#"{"id":1,"uid":"00000000000000000000000000000001","peer_addr":"HELD"}"#,
    ),
    ("POST", "/v1/admin/promote", r#"{"id":7}"#),
    ("POST", "/v1/admin/remove", r#"{"id":7}"#),
    ("POST", "/v1/admin/remove", r#"{"id":1}"#),
    (
        "POST",
        "/v1/admin/replace",
        r#"{"old":7,"new":{"id":8,"uid":"00000000000000000000000000000001","peer_addr":"HELD"}}"#,
    ),
    ("POST", "/v1/admin/change-membership", r#"{"voters":[1]}"#),
    ("POST", "/v1/admin/change-membership", r#"{"voters":[1,7]}"#),
    ("POST", "/v1/admin/transfer-leader", r#"{"id":1}"#),
    ("POST", "/v1/admin/transfer-leader", r#"{"id":7}"#),
    ("POST", "/v1/admin/list-tokens", ""),
    ("POST", "/v1/admin/revoke-token", r#"{"id":"0000000000000000"}"#),
    ("POST", "/v1/admin/create-token", r#"{"digest":"no digest","role":"read"}"#),
    // The last ones, because all others would need this token.
    (
        "POST",
        "/v1/admin/create-token",
        r#"{"digest":"2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824","role":"admin"}"#,
    ),
    ("POST", "/v1/admin/list-tokens", WITH_TOKEN),
    ("GET", "/v1/kv/a/1", ""),
    ("GET", "/healthz", ""),
];

/// Path and type of each JSON field. A field without a value has no type.
type Fields = BTreeSet<(String, String)>;

fn add_fields(value: &Value, path: &str, fields: &mut Fields) {
    let kind = match value {
        Value::Null => "",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(parts) => {
            parts.iter().for_each(|part| add_fields(part, &format!("{path}[]"), fields));
            "array"
        }
        Value::Object(parts) => {
            parts.iter().for_each(|(name, part)| add_fields(part, &format!("{path}.{name}"), fields));
            "object"
        }
    };
    fields.insert((path.to_owned(), kind.to_owned()));
}

/// Sends all requests. Returns each with the status and the fields of its response.
async fn responses(server: &str) -> Vec<(String, Fields)> {
    let client = Client::builder().no_proxy().build().unwrap();
    // The address of the nodes in the requests. No other program can use it.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let held = listener.local_addr().unwrap().to_string();
    let mut found = Vec::new();
    for (method, path, body) in REQUESTS {
        let body = body.replace("HELD", &held);
        let mut request = client.request(method.parse().unwrap(), format!("http://{server}{path}"));
        if body == WITH_TOKEN {
            request = request.bearer_auth("hello");
        } else if body.starts_with('{') {
            request = request.header("content-type", "application/json").body(body);
        } else if !body.is_empty() {
            request = request.body(body);
        }
        let response = request.send().await.unwrap();
        let title = format!("{method} {path} {}", response.status().as_u16());
        let mut fields = Fields::new();
        if let Ok(json) = serde_json::from_slice(&response.bytes().await.unwrap()) {
            add_fields(&json, "body", &mut fields);
        }
        found.push((title, fields));
    }
    found
}

/// Writes what a released server answers.
async fn record(server: &str) {
    let mut text = String::new();
    for (title, fields) in responses(server).await {
        text += &format!("{title}\n");
        fields
            .iter()
            .for_each(|(path, kind)| text += &format!("{}\n", format!("  {path} {kind}").trim_end()));
    }
    std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/v0_1_0/interface.txt"), text).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_keep_their_status_and_fields() {
    if let Ok(server) = std::env::var("QUORATE_RELEASED") {
        return record(&server).await;
    }
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let builder = Node::builder(1, dir.path().join("data"), "127.0.0.1:0").client_addr(&address);
    let node: Node<KeyValue> = builder.uninitialized().start(KeyValue::default()).await.unwrap();
    let server = Server::start(listener);
    server.open(node.clone());

    let mut current = responses(&address).await.into_iter();
    let (mut title, mut fields) = Default::default();
    let mut changes = Vec::new();
    for line in RELEASED.lines() {
        let Some(field) = line.strip_prefix("  ") else {
            (title, fields) = current.next().unwrap();
            if title != line {
                changes.push(format!("released: {line}, now: {title}"));
            }
            continue;
        };
        let (path, kind) = field.split_once(' ').unwrap_or((field, ""));
        let is_kept = |(other, now): &(String, String)| {
            path == other && (kind == now || kind.is_empty() || now.is_empty())
        };
        if !fields.iter().any(is_kept) {
            changes.push(format!("{title}: {field} is missing"));
        }
    }
    assert!(changes.is_empty(), "{changes:#?}");
    server.close().await;
    node.shutdown().await;
}
