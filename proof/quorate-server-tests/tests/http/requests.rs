//! Requests that are refused early, and those at the limits.

use super::*;

/// Such a client reads the response only after it has sent everything, as most do.
async fn upload(address: &str, head: &str, bytes: usize) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("{head}\r\nhost: localhost\r\n\r\n").as_bytes()).await.unwrap();
    let piece = vec![b'v'; 1024 * 1024];
    for _ in 0..bytes / piece.len() {
        stream.write_all(&piece).await.expect("the server closed the connection");
    }
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn a_client_that_is_still_sending_gets_the_error() {
    let server = Server::founded().await;
    // More than the buffers of the operating system hold.
    let bytes = 32 * VALUE_BYTES_MAX;
    for (head, status, says) in [
        ("PUT /v1/kv/k", "413", "split the value"),
        ("PUT /v1/none", "404", "unknown path"),
        ("POST /v1/batch?x=1", "413", "too_large"),
    ] {
        let answer =
            upload(&server.address, &format!("{head} HTTP/1.1\r\ncontent-length: {bytes}"), bytes).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")) && answer.contains(says), "{answer}");
        assert!(answer.contains("\r\nconnection: close\r\n"), "{answer}");
    }
    let chunked =
        format!("PUT /v1/kv/k HTTP/1.1\r\ntransfer-encoding: chunked\r\nhost: localhost\r\n\r\n{bytes:x}");
    let answer = upload(&server.address, &chunked, bytes).await;
    assert!(answer.starts_with("HTTP/1.1 413"), "{answer}");
    let huge = format!("GET /v1/kv/k HTTP/1.1\r\nx: {}", "x".repeat(bytes));
    let answer = upload(&server.address, &huge, 0).await;
    assert!(answer.starts_with("HTTP/1.1 431"), "{answer}");
    server.stop().await;
}

/// Fifteen such clients once kept everyone out, also with a token that may only read.
#[tokio::test]
async fn slow_uploads_block_no_other_client() {
    let server = Server::founded().await;
    let mut slow = Vec::new();
    for path in ["/v1/read", "/v1/batch"].repeat(50) {
        let mut stream = TcpStream::connect(&server.address).await.unwrap();
        let head = "host: localhost\r\ncontent-type: application/json\r\ncontent-length: 8388608";
        stream.write_all(format!("POST {path} HTTP/1.1\r\n{head}\r\n\r\n{{").as_bytes()).await.unwrap();
        slow.push(stream);
    }
    // Some may arrive only now.
    for _ in 0..100 {
        assert_eq!(server.get("/v1/range").await.status(), StatusCode::OK);
    }
    let largest = vec![b'v'; VALUE_BYTES_MAX];
    assert_eq!(server.ask(Method::PUT, "/v1/kv/k", largest).await.status(), StatusCode::OK);
    drop(slow);
    server.stop().await;
}

#[tokio::test]
async fn requests_with_parameters_that_have_no_effect_are_refused() {
    let server = Server::founded().await;
    for (method, path) in [
        (Method::POST, "/v1/cas"),
        (Method::POST, "/v1/batch"),
        (Method::POST, "/v1/read"),
        (Method::POST, "/v1/admin/snapshot"),
        (Method::GET, "/v1/backup"),
        (Method::GET, "/v1/live"),
    ] {
        let said = server.refused(method, &format!("{path}?stale"), "{}", 400, "invalid").await;
        assert!(said.contains("no parameter \"stale\""), "{path}: {said}");
    }
    let request = server.http.post(format!("http://{}/v1/batch", server.address));
    let request = request.header("content-type", "application/json").header("if-none-match", "*");
    let refused = request.body(r#"{"writes": [{"delete": {"key": "a"}}]}"#).send().await.unwrap();
    assert_eq!(refused.status(), StatusCode::BAD_REQUEST);
    server.stop().await;
}

#[tokio::test]
async fn the_largest_value_can_be_read_everywhere() {
    let server = Server::founded().await;
    let largest = "v".repeat(VALUE_BYTES_MAX);
    for key in ["large", "larger"] {
        server.json(Method::PUT, &format!("/v1/kv/{key}"), largest.clone()).await;
    }
    server.json(Method::PUT, "/v1/kv/small", "v").await;
    let (_, read) = server.post("/v1/read", json!({"keys": ["large", "larger", "small"]})).await;
    let results = read["results"].as_array().unwrap();
    assert_eq!(results[0]["body"]["value"]["text"], largest);
    let statuses: Vec<_> = results.iter().map(|result| result["status"].as_u64().unwrap()).collect();
    assert_eq!(statuses, [200, 413, 413], "the response is limited");
    assert_eq!(server.get("/v1/kv/large").await.text().await.unwrap(), largest);
    let (_, page) = server.json(Method::GET, "/v1/range", "").await;
    assert_eq!(page["entries"][0]["value"]["text"], largest);
    server.stop().await;
}

/// A member that had contact with the leader until now may send a client to an address that another cluster has taken over.
#[tokio::test]
async fn a_request_for_another_cluster_is_refused() {
    let server = Server::founded().await;
    let (_, status) = server.json(Method::GET, "/v1/status", "").await;
    let own = status["node"]["cluster_id"].as_str().unwrap().to_owned();
    for (cluster, code) in [(&*own, 200), ("00000000000000000000000000000001", 421)] {
        let head = format!("PUT /v1/kv/k HTTP/1.1\r\nquorate-cluster: {cluster}\r\ncontent-length: 0");
        let answer = upload(&server.address, &format!("{head}\r\nconnection: close"), 0).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {code}")), "{answer}");
        assert_eq!(answer.contains("other_cluster"), code == 421, "{answer}");
    }
    server.stop().await;
}

/// `curl -C` sends the rest of a file.
#[tokio::test]
async fn a_part_of_a_value_does_not_replace_it() {
    let server = Server::founded().await;
    server.json(Method::PUT, "/v1/kv/a", "0123456789").await;
    let url = format!("http://{}/v1/kv/a", server.address);
    let part =
        server.http.put(&url).header("content-range", "bytes 5-9/10").body("56789").send().await.unwrap();
    assert_eq!(part.status(), StatusCode::BAD_REQUEST);
    assert!(part.text().await.unwrap().contains("send the whole value"));
    let value = server.http.get(&url).header("accept", "application/json;q=0.1, */*").send().await.unwrap();
    assert_eq!(value.text().await.unwrap(), "0123456789");
    server.stop().await;
}

#[tokio::test]
async fn a_compressed_body_is_not_stored_as_the_value() {
    let server = Server::founded().await;
    let url = format!("http://{}/v1/kv/a", server.address);
    for (name, coding) in [("content-encoding", "gzip"), ("transfer-encoding", "gzip, chunked")] {
        let coded = server.http.put(&url).header(name, coding).body("coded").send().await.unwrap();
        assert_eq!(coded.status(), StatusCode::UNSUPPORTED_MEDIA_TYPE, "{name}");
        assert!(coded.text().await.unwrap().contains("send the body uncompressed"));
    }
    assert_eq!(server.http.get(&url).send().await.unwrap().status(), StatusCode::NOT_FOUND);
    server.stop().await;
}
