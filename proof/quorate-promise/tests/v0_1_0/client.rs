//! A key-value server in this process, and a client that uses it, on `quorate-server`.

use std::time::Duration;

use bytes::Bytes;
use quorate_node::Node;
use quorate_server::api::{Blob, Deleted, Pair, RangePage, StatusReply, TokenInfo, WatchEvent, Written};
use quorate_server::client::{BackupStream, Client, ClientError, Consistency, RangeQuery, WatchStream};
use quorate_server::http::Server;
use quorate_server::machine::{Command, Expect, KeyValue, Response, Value};
use tokio::net::TcpListener;

/// What a program does about each error.
fn may_have_been_applied(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(_) | ClientError::NotAccepted { .. } | ClientError::Unavailable { .. } => false,
        ClientError::OutcomeUnknown { .. } | ClientError::Protocol { .. } => true,
    }
}

async fn write(client: &Client) -> Result<(), ClientError> {
    let written: Written = client.put("a/1", Bytes::from("one")).await?;
    assert_eq!(written.previous, None);
    let revision = written.revision;
    let second = client.cas("a/1", &Expect::Revision(revision), b"two").await?;
    assert_eq!(second, Written { revision: second.revision, previous: Some(revision) });
    match client.cas("a/1", &Expect::Absent, b"three").await {
        Err(error @ ClientError::Refused(_)) => {
            let ClientError::Refused(body) = &error else { unreachable!() };
            assert_eq!(body.code, "mismatch");
            assert!(!may_have_been_applied(&error));
        }
        other => panic!("{other:?}"),
    }
    let read: Option<Value> = client.get("a/1", Consistency::Linearizable).await?;
    assert_eq!(read, Some(Value { bytes: Bytes::from("two"), revision: second.revision }));

    client.put("a/2", Bytes::from_static(&[0, 255])).await?;
    let query = RangeQuery { prefix: "a/".to_owned(), limit: Some(1), ..RangeQuery::default() };
    let page: RangePage = client.range(&query, Consistency::Stale).await?;
    let pair = Pair {
        key: "a/1".to_owned(),
        value: Blob { text: Some("two".to_owned()), base64: None },
        revision: second.revision,
    };
    assert_eq!((page.entries, page.next.as_deref()), (vec![pair], Some("a/2")));

    let mut changes: WatchStream = client.watch("a/", Some(second.revision));
    let deleted: Deleted = client.delete("a/1").await?;
    assert_eq!(deleted, Deleted { deleted: true, previous: Some(second.revision) });
    let WatchEvent::Put(Pair { key, value, .. }) = changes.next().await? else { panic!("no put") };
    assert_eq!((key.as_str(), value.into_bytes()), ("a/2", Ok(Bytes::from_static(&[0, 255]))));
    let WatchEvent::Delete { key, .. } = changes.next().await? else { panic!("no deletion") };
    assert_eq!(key, "a/1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_of_the_server_works() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let builder = Node::builder(1, dir.path().join("data"), "127.0.0.1:0").client_addr(&address);
    let node: Node<KeyValue> = builder.bootstrap().start(KeyValue::default()).await?;
    let server = Server::start(listener);
    server.open(node.clone());

    let client = Client::new([address.clone()], Duration::from_secs(20));
    write(&client).await?;
    let status: StatusReply = client.status(true).await?;
    assert_eq!((status.keys, status.node.id, status.members.members.len()), (1, 1, 1));
    assert_eq!(client.pinned(&address).servers(), [address]);
    let tokens: Vec<TokenInfo> = client.tokens().await?;
    assert!(tokens.is_empty());
    let mut backup: BackupStream = client.backup().await?;
    let mut size = 0;
    while let Some(bytes) = backup.next().await? {
        size += bytes.len();
    }
    assert!(size > 0);

    let command = Command::Put { key: "b".to_owned(), value: Bytes::from("embedded") };
    let Response::Written { previous, .. } = node.propose(command).await? else { panic!("not written") };
    assert_eq!(previous, None);
    assert_eq!(node.read(|state: &KeyValue| state.len()).await?, 2);
    server.close().await;
    node.shutdown().await;
    Ok(())
}
