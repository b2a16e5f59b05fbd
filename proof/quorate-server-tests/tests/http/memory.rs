//! Clients that do not read their responses.

use tokio::net::TcpSocket;

use super::*;

/// Sends a request several times, and reads only the status of the first response.
async fn hold(server: &Server, request: &str) -> (TcpStream, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut tcp = socket.connect(server.address.parse().unwrap()).await.unwrap();
    tcp.write_all(request.repeat(8).as_bytes()).await.unwrap();
    let mut status = [0; 12];
    tcp.read_exact(&mut status).await.unwrap();
    (tcp, String::from_utf8_lossy(&status[9..]).into_owned())
}

#[tokio::test]
async fn unread_responses_use_up_a_share_and_leave_capacity_for_small_requests() {
    let server = Server::founded().await;
    server.json(Method::PUT, "/v1/kv/large", vec![b'v'; VALUE_BYTES_MAX]).await;
    let request = format!("GET /v1/kv/large HTTP/1.1\r\nhost: {}\r\n\r\n", server.address);
    let mut held = Vec::new();
    // On a very slow machine, the first readers are closed in the meantime. Others take their place.
    for (method, path, body) in [
        (Method::GET, "/v1/kv/large", ""),
        (Method::GET, "/v1/range", ""),
        (Method::POST, "/v1/read", r#"{"keys":["large"]}"#),
    ] {
        loop {
            let (tcp, status) = hold(&server, &request).await;
            held.push(tcp);
            assert!(held.len() < 300, "{path} is served beside {} unread values", held.len());
            if status == "503" {
                let response = server.ask(method.clone(), path, body).await;
                if response.status() == StatusCode::SERVICE_UNAVAILABLE {
                    assert!(response.text().await.unwrap().contains("128 MiB"));
                    break;
                }
            }
        }
    }
    assert_eq!(server.json(Method::PUT, "/v1/kv/small", "v").await.0, StatusCode::OK);
    assert_eq!(server.post("/v1/read", json!({"keys": ["small"]})).await.0, StatusCode::OK);
    for path in ["/v1/kv/small", "/v1/range?prefix=s", "/healthz", "/metrics"] {
        assert_eq!(server.get(path).await.status(), StatusCode::OK, "{path}");
    }
    drop(held);
    // The server sees the end of a connection a moment later.
    while server.get("/v1/kv/large").await.status() != StatusCode::OK {}
    server.stop().await;
}
