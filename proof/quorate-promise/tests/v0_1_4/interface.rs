//! The HTTP interface, as scripts and the released client use it. `interface.txt` has what release 0.1.4 answered.
//!
//! It was written by this program, with the address of a new server of that release in `QUORATE_0_1_4`.

use quorate_node::Node;
use quorate_server::http::Server;
use quorate_server::node::{KeyValueNode, StatePlace};
use tokio::net::TcpListener;

use crate::v0_1_3::interface::{compare, record};

const REQUESTS: &[(&str, &str, &str)] = &[
    ("POST /v1/admin/init", "", ""),
    ("POST /v1/batch", "", r#"{"writes":[{"put":{"key":"a","value":{"text":"1"}}},{"delete":{"key":"b"}}]}"#),
    ("POST /v1/read", "", r#"{"keys":["a","b"]}"#),
    ("PUT /v1/kv/a", "idempotency-key: k, k", "2"),
    ("POST /v1/admin/raise-version", "", ""),
    ("OPTIONS /healthz", "", ""),
    ("OPTIONS /readyz", "", ""),
    ("OPTIONS /", "", ""),
    ("GET /v1/status", "", ""),
    ("GET /metrics", "", ""),
];

#[tokio::test(flavor = "multi_thread")]
async fn responses_keep_their_status_headers_and_fields() {
    match std::env::var("QUORATE_0_1_4") {
        Ok(server) => record(&server, REQUESTS, "v0_1_4").await,
        Err(_) => compare(REQUESTS, include_str!("interface.txt")).await,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn binary_batches_keep_their_bytes() -> anyhow::Result<()> {
    const BINARY: &str = "application/vnd.quorate.batch.v1";
    let dir = tempfile::tempdir()?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let builder = Node::builder(1, dir.path().join("data"), "127.0.0.1:0").bootstrap();
    let node = KeyValueNode::start(builder, StatePlace::Memory).await?;
    let server = Server::start(listener);
    server.open_any(node.clone());
    let http = reqwest::Client::builder().no_proxy().build()?;
    let post = async |path: &str, media_type: &str, body: &[u8]| {
        let request = http.post(format!("http://{address}{path}")).body(body.to_vec());
        request.header("content-type", media_type).header("accept", BINARY).send().await?.bytes().await
    };

    // A request id of 32 bytes, and a put of the byte 255 at the key `a`.
    let put = [&[32], [7, 0, 1, 1].map(u64::to_le_bytes).as_flattened(), b"\0\x01a\x01\xff"].concat();
    let written = post("/v1/batch", BINARY, &put).await?;
    let [200, 1, 2, revision, 0] = written[..] else { panic!("{written:?}") };
    let read = post("/v1/read", "application/json", br#"{"keys":["a"]}"#).await?;
    assert_eq!(read[..], [200, 1, 3, 1, 255, revision]);
    server.close().await;
    node.shutdown().await;
    Ok(())
}
