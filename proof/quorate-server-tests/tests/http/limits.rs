//! Input without a limit of its own: addresses, text that errors repeat, and the longest keys.

use quorate_server::client::{Client, ClientError, Consistency, RangeQuery};

use super::*;

#[tokio::test]
async fn all_that_names_an_address_is_one() {
    let server = Server::founded().await;
    let long = format!("{}:1", "a".repeat(100_000));
    for addr in [&long, "a:1/\u{1b}]0;title\u{7}", "a:1\nb:2", "a;b:1", "no port"] {
        let member = |peer, client| json!({"id": 2, "uid": "2", "peer_addr": peer, "client_addr": client});
        for (route, body) in [
            ("add-learner", member("127.0.0.1:1", addr)),
            ("add-learner", member(addr, "")),
            ("replace", json!({"old": 1, "new": member("127.0.0.1:1", addr)})),
            ("replace", json!({"old": 1, "new": member(addr, "")})),
            ("join", json!({"member": addr})),
        ] {
            let path = format!("/v1/admin/{route}");
            let error = server.refused(Method::POST, &path, body.to_string(), 400, "invalid").await;
            assert!(error.contains("host:port") && error.contains("260 bytes"), "{route}: {error}");
        }
    }
    assert_eq!(server.node.members().members.len(), 1);
    server.stop().await;
}

#[tokio::test]
async fn an_error_repeats_only_the_beginning_of_the_input() {
    let server = Server::founded().await;
    for piece in ["aaa", "a a", "\u{9b}\n"] {
        let (long, key) = (piece.repeat(30_000), piece.repeat(5000));
        let in_url: String = key.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let post = |path: &str, body: Value| (Method::POST, path.to_owned(), body.to_string());
        let get = |path: &str| (Method::GET, format!("{path}{in_url}"), String::new());
        for (method, path, body) in [
            post("/v1/read", json!({&long: 1})),
            post("/v1/read", json!({"keys": long})),
            post("/v1/read", json!({"keys": [key]})),
            post("/v1/batch", json!({"writes": [{"delete": {"key": "a"}}], "requests": [long]})),
            post("/v1/admin/set-rule", json!({"rule": long})),
            post("/v1/admin/set-attributes", json!({"id": 1, "attributes": {"zone": long}})),
            get("/v1/kv/"),
            get("/v1/range?limit="),
            get("/v1/status?"),
            get("/"),
        ] {
            let text = server.ask(method, &path, body).await.text().await.unwrap();
            assert!(text.contains("\"error\"") && text.len() < 2000, "{text}");
            assert!(!text.contains(char::is_control), "{text:?}");
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn the_longest_keys_can_be_paged() {
    let server = Server::founded().await;
    let client = Client::new([server.address.clone()], Duration::from_secs(60));
    // Each of these bytes takes three in a URL.
    let prefix = "é".repeat(KEY_BYTES_MAX / 2 - 1);
    let keys = ["aa", "bb", "cc"].map(|end| format!("{prefix}{end}"));
    for key in &keys {
        client.put(key, "1".into()).await.unwrap();
    }
    let mut range = RangeQuery { prefix, start: None, end: Some(keys[2].clone()), limit: Some(1) };
    for key in &keys[..2] {
        let page = client.range(&range, Consistency::Linearizable).await.unwrap();
        assert!(page.entries.len() == 1 && page.entries[0].key == *key);
        range.start = page.next;
    }
    assert_eq!(range.start, None);

    let refused = client.get(&"a".repeat(100_000), Consistency::Stale).await.unwrap_err();
    assert!(matches!(&refused, ClientError::Refused(body) if body.error.contains("16384")), "{refused}");
    server.stop().await;
}

#[tokio::test]
async fn a_body_without_a_length_is_refused_with_the_limit_of_its_route() {
    let server = Server::founded().await;
    let body = " ".repeat(8 * 1024 * 1024 + 1);
    let head = "POST /v1/read HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ntransfer-encoding: chunked";
    let request = format!("{head}\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
    let answer = raw(&server.address, request.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 413") && answer.contains("the limit is 8388608"), "{answer}");
    server.stop().await;
}
