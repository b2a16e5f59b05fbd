//! Traces, as an OpenTelemetry collector receives them.

use std::collections::BTreeSet;

use axum::routing::post;
use axum::{Json, Router};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::cluster::{Cluster, PROGRAM, STEADY};

/// A span, and the node that sent it.
struct Span {
    node: u64,
    json: Value,
}

impl Span {
    fn field(&self, name: &str) -> &str {
        self.json[name].as_str().unwrap()
    }

    fn has(&self, value: &str) -> bool {
        let attributes = self.json["attributes"].as_array().unwrap().iter();
        attributes
            .flat_map(|attribute| attribute["value"].as_object().unwrap().values())
            .any(|own| own == value)
    }
}

/// Starts a collector. It has received all spans of a node when the process of the node has ended.
async fn collector() -> (String, mpsc::UnboundedReceiver<Span>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (received, spans) = mpsc::unbounded_channel();
    let receive = async move |Json(request): Json<Value>| {
        let sent = &request["resourceSpans"][0];
        let resource = sent["resource"]["attributes"].as_array().unwrap();
        let id = resource.iter().find(|attribute| attribute["key"] == "service.instance.id").unwrap();
        let node = id["value"]["stringValue"].as_str().unwrap().parse().unwrap();
        for json in sent["scopeSpans"][0]["spans"].as_array().unwrap() {
            received.send(Span { node, json: json.clone() }).unwrap();
        }
        Json(json!({}))
    };
    let serving = axum::serve(listener, Router::new().route("/v1/traces", post(receive)));
    tokio::spawn(serving.into_future());
    (address, spans)
}

#[tokio::test]
async fn a_write_has_one_trace_through_all_members() {
    let (address, mut received) = collector().await;
    let mut cluster =
        Cluster::with(3, PROGRAM.into(), &[&STEADY[..], &["--trace-to", &address]].concat()).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    cluster.server(follower).client().put("k", "v".into()).await.unwrap();
    for server in &mut cluster.servers {
        server.caught_up().await;
    }
    for server in &mut cluster.servers {
        assert_eq!(server.terminate().await, Some(0));
    }

    let spans: Vec<Span> = std::iter::from_fn(|| received.try_recv().ok()).collect();
    let is_write = |span: &&Span| span.field("name") == "request" && span.has("PUT") && span.has("200");
    let request = spans.iter().find(is_write).unwrap();
    assert!(request.has("/v1/kv"), "{}", request.json);
    let trace = || spans.iter().filter(|span| span.field("traceId") == request.field("traceId"));
    let found: BTreeSet<(&str, u64)> = trace().map(|span| (span.field("name"), span.node)).collect();
    let expected = [
        ("request", follower),
        ("propose", follower),
        ("forward", follower),
        ("replicate", leader),
        ("apply", 1),
        ("apply", 2),
        ("apply", 3),
    ];
    assert_eq!(found, expected.into());
    let propose = trace().find(|span| span.field("name") == "propose").unwrap();
    for span in trace() {
        let above = match span.field("name") {
            "request" => "",
            "propose" => request.field("spanId"),
            _ => propose.field("spanId"),
        };
        assert_eq!(span.field("parentSpanId"), above, "{}", span.json);
    }
}

#[tokio::test]
async fn a_collector_that_does_not_answer_delays_no_write() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let mut cluster = Cluster::with(1, PROGRAM.into(), &["--trace-to", &address]).await;
    // More than fit into the queue.
    let keys: Vec<String> = (0..5000).map(|key| key.to_string()).collect();
    // Not all at once: on a slow machine, the last ones would time out.
    for keys in keys.chunks(500) {
        for written in join_all(keys.iter().map(|key| cluster.client.put(key, "v".into()))).await {
            written.unwrap();
        }
    }
    assert_eq!(cluster.servers[0].terminate().await, Some(0));
}
