//! The binary form of batches. The bytes are written out, because clients of other releases depend on them.

use quorate_server::client::{self, ClientError, Consistency};
use quorate_server::machine::Expect;

use super::*;

const BINARY: &str = "application/vnd.quorate.batch.v1";

/// A write after the id of the first request in a session.
fn with_id(session: u64, write: &[u8]) -> Vec<u8> {
    [&[32], [7, session, 1, 1].map(u64::to_le_bytes).as_flattened(), write].concat()
}

async fn post(server: &Server, path: &str, media_type: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
    let request = server.http.post(format!("http://{}{path}", server.address)).body(body);
    let response = request.header("content-type", media_type).header("accept", BINARY).send().await.unwrap();
    (response.status().as_u16(), response.bytes().await.unwrap().into())
}

#[tokio::test]
async fn writes_reads_and_their_results_have_fixed_bytes() {
    let server = Server::founded().await;
    let last = server.json(Method::PUT, "/v1/kv/b", "").await.1["revision"].as_u64().unwrap() as u8;
    let (put, delete, cas) = (b"\0\x01a\x01\xff", b"\x01\x01b", b"\x02\x01a\x02\x01\xff\x02\0\xfe");
    let writes = [with_id(0, put), with_id(1, delete), with_id(2, cas)].concat();
    let results =
        [&[200, 1, 2, last + 1, 0][..], &[200, 1, 3, 1, 1, last], &[200, 1, 3, last + 3, 1, last + 1]];
    for _retry in 0..2 {
        assert_eq!(post(&server, "/v1/batch", BINARY, writes.clone()).await, (200, results.concat()));
    }
    let (_, read) = post(&server, "/v1/read", "application/json", br#"{"keys":["a","b"]}"#.into()).await;
    let absent = read.strip_prefix(&[200, 1, 4, 2, 0, 0xfe, last + 3]).unwrap();
    let (status, error): (u16, &str) = postcard::from_bytes(absent).unwrap();
    assert!(status == 404 && error.contains(r#""code":"not_found""#), "{error}");
    server.stop().await;
}

#[tokio::test]
async fn invalid_writes_change_nothing() {
    let server = Server::founded().await;
    let put = with_id(0, b"\0\x01a\x01v");
    let cut = (1..put.len()).map(|end| [&put, &put[..end]].concat());
    for body in cut.chain([put.repeat(BATCH_MAX + 1), with_id(0, b"\x03\x01a"), with_id(0, b"\x01\x01\xff")])
    {
        assert_eq!(post(&server, "/v1/batch", BINARY, body).await.0, 400);
    }
    let large = postcard::to_stdvec(&(0_u8, "a", "v".repeat(VALUE_BYTES_MAX + 1))).unwrap();
    for (write, status) in [(&b"\0\0\x01v"[..], 400), (&large, 413)] {
        let (_, result) = post(&server, "/v1/batch", BINARY, with_id(0, write)).await;
        assert_eq!(postcard::from_bytes::<u16>(&result), Ok(status));
    }
    assert!(server.node.read_stale(KeyValue::is_empty));
    server.stop().await;
}

#[tokio::test]
async fn each_concurrent_caller_gets_its_own_results() {
    let server = Server::founded().await;
    let client = client::Client::new([server.address.clone()], Duration::from_secs(60));
    let caller = async |number: u8| {
        let (key, value) = (number.to_string(), vec![0xff; number.into()]);
        let mut previous = None;
        for _ in 0..3 {
            let written = client.put(&key, value.clone().into()).await.unwrap();
            assert_eq!(written.previous, previous);
            let read = client.get(&key, Consistency::Linearizable).await.unwrap().unwrap();
            assert_eq!((&*read.bytes, read.revision), (&*value, written.revision));
            let refused = client.cas(&key, &Expect::Absent, b"").await;
            assert!(matches!(refused, Err(ClientError::Refused(error)) if error.code == "mismatch"));
            previous = Some(client.cas(&key, &Expect::Value(read.bytes), b"").await.unwrap().revision);
        }
        assert_eq!(client.delete(&key).await.unwrap().previous, previous);
        assert_eq!(client.get(&key, Consistency::Linearizable).await, Ok(None));
    };
    futures_util::future::join_all((0..20).map(caller)).await;
    server.stop().await;
}
