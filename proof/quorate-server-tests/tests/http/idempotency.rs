//! The header `Idempotency-Key`.

use quorate_server::machine::Command;
use quorate_server::secret::Secret;

use super::*;

async fn send(server: &Server, line: &str, headers: &[(&str, &str)], body: &str) -> (u16, Value) {
    let (method, path) = line.split_once(' ').unwrap();
    let mut request =
        server.http.request(method.parse().unwrap(), format!("http://{}{path}", server.address));
    for (name, value) in headers {
        request = request.header(*name, value.as_bytes());
    }
    let response =
        request.header("content-type", "application/json").body(body.to_owned()).send().await.unwrap();
    (response.status().as_u16(), response.json().await.unwrap())
}

#[tokio::test]
async fn each_writing_route_applies_a_request_with_a_key_once() {
    let server = Server::founded().await;
    let lease = server.post("/v1/leases", json!({"ttl_ms": 600_000})).await.1["id"].clone();
    let writes = r#"{"writes": [{"put": {"key": "b", "value": {"text": "1"}}}, {"put": {"key": "c", "value": {"text": "1"}}}]}"#;
    for (line, body) in [
        ("PUT /v1/kv/a", "1"),
        ("DELETE /v1/kv/a", ""),
        ("POST /v1/cas", r#"{"key": "a", "expect": "absent", "value": {"text": "1"}}"#),
        ("POST /v1/batch", writes),
        ("POST /v1/transaction", writes),
        ("POST /v1/delete-prefix", r#"{"prefix": "b"}"#),
        ("POST /v1/leases", r#"{"ttl_ms": 600000}"#),
        (&format!("DELETE /v1/leases/{lease}"), ""),
    ] {
        let first = send(&server, line, &[("idempotency-key", line)], body).await;
        assert_eq!(first.0, 200, "{line}: {first:?}");
        assert_eq!(send(&server, line, &[("Idempotency-Key", &format!("{line:?}"))], body).await, first);
        let (status, other) = send(&server, "PUT /v1/kv/z", &[("idempotency-key", line)], "1").await;
        assert_eq!((status, &other["code"]), (422, &json!("request_reused")), "{line}");
    }
    let metrics = server.get("/metrics").await.text().await.unwrap();
    assert!(metrics.contains("quorate_limit_used{limit=\"idempotency_bytes\"} "), "{metrics}");
}

#[tokio::test]
async fn an_admin_route_says_that_it_ignores_a_key() {
    let server = Server::founded().await;
    let request =
        || server.http.post(format!("http://{}/v1/admin/snapshot", server.address)).json(&json!({}));
    let keyed = request().header("idempotency-key", "k").send().await.unwrap();
    assert_eq!(keyed.headers()["quorate-idempotency"], "ignored");
    assert!(!request().send().await.unwrap().headers().contains_key("quorate-idempotency"));
}

#[tokio::test]
async fn a_malformed_key_is_refused() {
    let (server, key) = (Server::founded().await, ("idempotency-key", "k"));
    for bad in [
        "",
        "\"\"",
        "\"a",
        "\"a\"b",
        "\"\\a\"",
        "é",
        "k, k",
        "a,7, a,7",
        "k,k",
        "\"k\";v=1, \"k\"",
        &"k".repeat(256),
    ] {
        assert_eq!(send(&server, "PUT /v1/kv/a", &[(key.0, bad)], "1").await.0, 400, "{bad}");
    }
    assert_eq!(send(&server, "PUT /v1/kv/a", &[key, key], "1").await.0, 400);
    assert_eq!(server.get("/v1/kv/a").await.status(), 404);
    assert_eq!(send(&server, "PUT /v1/kv/a", &[(key.0, "order,7")], "1").await.0, 200);
    let first = send(&server, "PUT /v1/kv/a", &[(key.0, "\"k,k\"")], "1").await;
    assert_eq!(send(&server, "PUT /v1/kv/a", &[(key.0, "\"k,k\";v=1")], "1").await, (200, first.1));
}

#[tokio::test]
async fn a_key_is_ignored_beside_a_request_id_and_on_admin_routes() {
    let (server, key) = (Server::founded().await, ("idempotency-key", "k"));
    for id in ["ab-0-1-1", "ab-0-2-1"] {
        assert_eq!(send(&server, "PUT /v1/kv/a", &[key, ("quorate-request", id)], id).await.0, 200);
    }
    assert_eq!(send(&server, "POST /v1/admin/snapshot", &[key], "{}").await.0, 200);
    let (both, batch) = (
        [key, ("quorate-request", "ab-0-3-1")],
        r#"{"writes": [{"put": {"key": "b", "value": {"text": "1"}}}]}"#,
    );
    let first = send(&server, "POST /v1/batch", &both, batch).await;
    assert_eq!(
        send(&server, "POST /v1/batch", &both, batch).await,
        (200, first.1),
        "a batch has no id in its header"
    );
}

#[tokio::test]
async fn each_access_token_has_its_own_keys() {
    let (server, mut responses) = (Server::founded().await, Vec::new());
    for token in ["a".repeat(32), "b".repeat(32)] {
        server.node.propose(Command::AddAdmin(Secret::parse(&token).unwrap().digest())).await.unwrap();
        let headers = [("idempotency-key", "k"), ("authorization", &format!("Bearer {token}"))];
        let first = send(&server, "PUT /v1/kv/a?ttl_ms=600000", &headers, "1").await;
        assert_eq!(send(&server, "PUT /v1/kv/a?ttl_ms=600000", &headers, "1").await, (200, first.1.clone()));
        responses.push(first);
    }
    assert_ne!(responses[0], responses[1]);
}

#[tokio::test]
async fn a_repeated_renewal_fails_once_its_lease_has_ended() {
    let server = Server::founded().await;
    for header in [("idempotency-key", "k"), ("quorate-request", "ab-0-1-1")] {
        let lease = server.post("/v1/leases", json!({"ttl_ms": 600_000})).await.1["id"].clone();
        let renew = format!("POST /v1/leases/{lease}/renew");
        for _ in 0..2 {
            assert_eq!(send(&server, &renew, &[header], "").await.0, 200);
        }
        assert_eq!(send(&server, &format!("DELETE /v1/leases/{lease}"), &[], "").await.0, 200);
        assert_eq!(send(&server, &renew, &[header], "").await.1["code"], "no_lease", "{header:?}");
    }
}

#[tokio::test]
async fn two_rust_clients_with_one_key_write_once() {
    let server = Server::founded().await;
    let client = || quorate_server::client::Client::new([server.address.clone()], Duration::from_secs(60));
    let key = r#"order "17", \ part"#;
    let first = client().with_key(key).unwrap().put("a", "1".into()).await.unwrap();
    assert_eq!(client().with_key(key).unwrap().put("a", "1".into()).await, Ok(first));

    let other = client().with_key(key).unwrap().put("a", "2".into()).await.unwrap_err();
    assert!(other.to_string().contains("another request"), "{other}");
    for invalid in ["", "é", "a\nb"] {
        assert!(client().with_key(invalid).is_err());
    }
}
