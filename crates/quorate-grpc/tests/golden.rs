//! Every kind of message as each version of the protocol wrote it. `tests/golden` holds one file for each.
//!
//! To add the files of a new version, run `GOLDEN=1 cargo test -p quorate-grpc golden::`.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use quorate::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderError, TransferLeaderRequest, VoteResponse,
};
use quorate::type_config::alias::{SnapshotMetaOf, VoteOf};
use quorate::{Entry, EntryPayload, Membership, StoredMembership, Vote};
use quorate_grpc::testing::{self, Hello, HelloReply, SnapshotAnswer, SnapshotPart};
use quorate_grpc::{CallRefusal, HandshakeError, NodeTag, PeerIdentity, TransportError, VersionRange};
use quorate_log::golden;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::common::{CLUSTER, TestNode, Types, log_id, vote};

fn folder(version: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/protocol-{version}"))
}

/// A message: its name, its bytes as written today, and a check that other bytes decode to the same message.
struct Message {
    name: String,
    written: Bytes,
    check: Box<dyn Fn(&[u8])>,
}

fn message<T: PartialEq + Debug + 'static>(
    name: impl Into<String>,
    value: T,
    written: Bytes,
    read: impl Fn(&[u8]) -> T + 'static,
) -> Message {
    let name = name.into();
    let check = {
        let name = name.clone();
        Box::new(move |golden: &[u8]| assert_eq!(read(golden), value, "{name}"))
    };
    Message { name, written, check }
}

/// A message that is one value of the library.
fn value<T>(name: &str, value: T) -> Message
where
    T: PartialEq + Debug + Serialize + DeserializeOwned + 'static,
{
    let written = testing::write_value(&value).unwrap();
    message(name, value, written, |golden| testing::read_value(golden).unwrap())
}

fn membership() -> Membership<u64, TestNode> {
    let node = |id: u64| (id, TestNode { address: format!("host-{id}:1"), uid: u128::from(id) + 100 });
    Membership::new(vec![[1, 2].into(), [2, 3].into()], (1..=4).map(node).collect::<BTreeMap<_, _>>())
        .unwrap()
}

fn votes() -> Vec<Message> {
    let last = Some(log_id(700));
    // The body of a request that is part of a transfer. `raft_messages.rs` compares its own bytes with this file too.
    let request: (VoteOf<Types>, _, _) = (Vote::new(4, 2), last, true);
    let changed = TransferLeaderError::<Types>::VoteChanged { expected: vote(), actual: Vote::new(4, 2) };
    let behind = TransferLeaderError::<Types>::LogNotFlushed { expected: last, actual: None };
    vec![
        value("vote-request", request),
        value("vote-response", VoteResponse::<Types>::new(Vote::new(4, 2), last, true)),
        value("transfer-request", TransferLeaderRequest::<Types>::new(vote(), 3, last)),
        value("transfer-response", Ok::<(), TransferLeaderError<Types>>(())),
        value("transfer-response-vote-changed", Err::<(), _>(changed)),
        value("transfer-response-not-flushed", Err::<(), _>(behind)),
    ]
}

fn appends() -> Vec<Message> {
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal("text".to_owned()),
        EntryPayload::Membership(membership()),
    ];
    let entries =
        (8..).zip(payloads).map(|(index, payload)| Entry { log_id: log_id(index), payload }).collect();
    let request = AppendEntriesRequest::<Types> {
        vote: vote(),
        prev_log_id: Some(log_id(7)),
        entries,
        leader_commit: Some(log_id(6)),
    };
    // Requests have no equality.
    let parts = |request: AppendEntriesRequest<Types>| {
        (request.vote, request.prev_log_id, request.entries, request.leader_commit)
    };
    let same = AppendEntriesRequest { entries: request.entries.clone(), ..request };
    let written = testing::write_append(same, 1 << 20).unwrap().remove(0).bytes;
    let streamed = |result: StreamAppendResult<Types>| result;
    vec![
        message("append-request", parts(request), written, move |golden| {
            parts(testing::read_append(golden).unwrap())
        }),
        value("append-response-success", AppendEntriesResponse::<Types>::Success),
        value("append-response-partial", AppendEntriesResponse::<Types>::PartialSuccess(Some(log_id(8)))),
        value("append-response-conflict", AppendEntriesResponse::<Types>::Conflict),
        value("append-response-higher-vote", AppendEntriesResponse::<Types>::HigherVote(Vote::new(4, 2))),
        value("stream-response-success", streamed(Ok(Some(log_id(8))))),
        value("stream-response-conflict", streamed(Err(StreamAppendError::Conflict(log_id(7))))),
        value("stream-response-higher-vote", streamed(Err(StreamAppendError::HigherVote(Vote::new(4, 2))))),
    ]
}

fn snapshots() -> Vec<Message> {
    let last_membership = StoredMembership::new(Some(log_id(3)), membership());
    let meta: SnapshotMetaOf<Types> =
        quorate::SnapshotMeta { last_log_id: Some(log_id(700)), last_membership };
    let header = testing::write_snapshot_head::<Types>(&vote(), &meta, 14, 99).unwrap();
    let read_header = |golden: &[u8]| match testing::read_snapshot_part::<Types>(golden).unwrap() {
        SnapshotPart::Head { vote, meta, length, checksum } => (vote, meta, length, checksum),
        SnapshotPart::Piece(_) => panic!("not a header"),
    };
    let read_chunk = |golden: &[u8]| match testing::read_snapshot_part::<Types>(golden).unwrap() {
        SnapshotPart::Piece(piece) => {
            piece.check(7, 14).unwrap();
            (piece.offset(), piece.data().clone())
        }
        SnapshotPart::Head { .. } => panic!("not a chunk"),
    };
    let data = Bytes::from_static(b"content");
    let mut messages = vec![
        message("snapshot-header", (vote(), meta, 14, 99), header, read_header),
        message("snapshot-chunk", (7, data.clone()), testing::write_snapshot_piece(7, data), read_chunk),
    ];
    for (name, answer) in [
        ("snapshot-received", SnapshotAnswer::<Types>::Received(7)),
        ("snapshot-installing", SnapshotAnswer::Installing),
        ("snapshot-done", SnapshotAnswer::Done(SnapshotResponse::new(vote()))),
    ] {
        let written = testing::write_snapshot_answer(&answer).unwrap();
        messages
            .push(message(name, answer, written, |golden| testing::read_snapshot_answer(golden).unwrap()));
    }
    messages
}

fn tag(id: u128) -> Box<NodeTag> {
    Box::new(NodeTag { node_id: id.to_string(), uid: Some(id + 100) })
}

/// The versions are written out, because a later program still reads the messages of version 1.
const VERSION_1: VersionRange = VersionRange { min: 1, max: 1 };

fn hello() -> Hello {
    let address = "host-1:1".to_owned();
    Hello {
        protocol: VERSION_1,
        cluster_id: Some(CLUSTER),
        from: PeerIdentity { node_id: "1".to_owned(), uid: 101, incarnation: 3, boot: 9, address },
        to: Some(*tag(2)),
        carries_raft: true,
        message_size_max: 1 << 20,
        release: String::new(),
    }
}

fn refusals() -> Vec<HandshakeError> {
    let (node_id, address) = (|| "7".to_owned(), || "host-7:1".to_owned());
    vec![
        HandshakeError::WrongProtocol { found: "GET".to_owned() },
        HandshakeError::VersionSkew { ours: VERSION_1, theirs: VersionRange { min: 2, max: 3 } },
        HandshakeError::WrongCluster { expected: 1, found: 2 },
        HandshakeError::WrongNode { expected: tag(1), found: tag(2) },
        HandshakeError::SelfConnection { address: address() },
        HandshakeError::UnknownNode { node_id: node_id(), expected: 1, found: 2 },
        HandshakeError::DuplicateNode { node_id: node_id(), addr_a: address(), addr_b: address() },
        HandshakeError::Fenced { node_id: node_id(), incarnation: 1, holder: 2, holder_addr: address() },
        HandshakeError::Removed { node_id: node_id(), index: 5 },
        HandshakeError::NoCluster { node_id: node_id() },
        HandshakeError::Malformed { what: "no".to_owned() },
        HandshakeError::TimedOut(Duration::from_secs(1)),
        HandshakeError::Busy { max: 9 },
        HandshakeError::NotStored { message: "no".to_owned() },
        HandshakeError::Other { code: 99, message: "no".to_owned() },
        HandshakeError::Outdated { node_id: node_id(), incarnation: 1, latest: 2 },
        HandshakeError::Untrusted { cause: "no".to_owned() },
        HandshakeError::WrongCertificate { expected: "a".to_owned(), found: "b".to_owned() },
    ]
}

fn handshakes() -> Vec<Message> {
    let written = testing::write_hello(hello()).unwrap();
    let mut messages =
        vec![message("hello", hello(), written, |golden| testing::read_hello(golden).unwrap())];
    let reply = |name: String, reply: HelloReply| {
        let written = testing::write_hello_reply(reply.clone()).unwrap();
        // The refused node shows the versions from its own point of view.
        let read = match reply.refusal {
            Some(HandshakeError::VersionSkew { ours, theirs }) => HelloReply {
                hello: reply.hello,
                refusal: Some(HandshakeError::VersionSkew { ours: theirs, theirs: ours }),
            },
            _ => reply,
        };
        message(name, read, written, |golden| testing::read_hello_reply(golden).unwrap())
    };
    messages.push(reply("hello-reply".to_owned(), HelloReply { hello: Some(hello()), refusal: None }));
    messages.extend(refusals().into_iter().map(|refusal| {
        reply(format!("refusal-{}", refusal.name()), HelloReply { hello: None, refusal: Some(refusal) })
    }));
    messages
}

fn failures() -> Vec<Message> {
    let text = || "no".to_owned();
    let refused = [
        CallRefusal::UnknownKind { kind: 2 },
        CallRefusal::Overloaded { retry_after: Duration::from_millis(5) },
        CallRefusal::NotPermitted { message: text() },
    ];
    let mut errors = vec![
        TransportError::Connect { address: text(), message: text() },
        TransportError::Handshake(HandshakeError::Busy { max: 9 }),
        TransportError::Lost { message: text() },
        TransportError::TimedOut(Duration::from_secs(1)),
        TransportError::TooLarge { what: text(), size: 9, max: 8 },
        TransportError::RefusedSize { message: text() },
        TransportError::UnknownEncoding { found: 2, supported: 1 },
        TransportError::UnknownGroup { found: 7 },
        TransportError::Malformed { what: text() },
        TransportError::CallsOnly,
        TransportError::CorruptSnapshot { offset: 1, expected: 2, found: 3 },
        TransportError::Superseded,
        TransportError::NotStored { message: text() },
        TransportError::Stopped { message: text() },
        TransportError::Other { message: text() },
    ];
    errors.extend(refused.map(TransportError::Refused));
    let failure = |(number, error): (usize, TransportError)| {
        let written = testing::write_failure(&error);
        message(format!("failure-{number:02}"), error, written, testing::read_failure)
    };
    errors.into_iter().enumerate().map(failure).collect()
}

fn messages() -> Vec<Message> {
    let body = Bytes::from_static(b"body");
    let call = testing::write_call(1, body.clone());
    let reply = testing::write_call_reply(body.clone());
    let mut messages = vec![
        message("call", (1, body.clone()), call, |golden| testing::read_call(golden).unwrap()),
        message("call-reply", body, reply, |golden| testing::read_call_reply(golden).unwrap()),
    ];
    for more in [votes(), appends(), snapshots(), handshakes(), failures()] {
        messages.extend(more);
    }
    messages
}

#[test]
fn messages_are_written_as_in_version_1() {
    let written = messages().into_iter().map(|message| (message.name, message.written.to_vec())).collect();
    golden::check(&folder(1), &written).unwrap();
}

#[test]
fn version_1_is_read() {
    let golden = golden::read(&folder(1)).unwrap();
    let messages = messages();
    assert_eq!(messages.len(), golden.len());
    for message in messages {
        (message.check)(&golden[&message.name]);
    }
}
