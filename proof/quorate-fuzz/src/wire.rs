//! Decoders of the transport: data from connections.

use std::cell::LazyCell;
use std::future::ready;
use std::io::{self, Cursor};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use quorate::raft::{
    AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteResponse,
};
use quorate::type_config::alias::{LogIdOf, VoteOf};
use quorate_grpc::testing::{self, HandshakeAcceptor, SnapshotPart};
use quorate_grpc::{Connection, Identity, MESSAGE_SIZE_MAX, NodeTag, PeerStatus, Roster};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::input::Input;
use crate::types::{Types, assert_same, encoded};

/// Maximum size of the parts of a request.
const PART_BYTES: usize = 512;

/// An append request in a single message.
pub fn append(data: &[u8]) {
    let Ok(request) = testing::read_append::<Types>(data) else { return };
    let _ = request.to_string();
    let whole = testing::write_append(request.clone(), MESSAGE_SIZE_MAX).unwrap();
    assert_eq!(whole.len(), 1, "a request of a few bytes is one message");
    let again = testing::read_append::<Types>(&whole[0].bytes).unwrap();
    assert_same(&encoded(&request), &encoded(&again));
    let mut entries = Vec::new();
    // An entry larger than a part is refused.
    let Ok(parts) = testing::write_append(request.clone(), PART_BYTES) else { return };
    for part in parts {
        assert!(part.bytes.len() <= PART_BYTES, "a part respects its size limit");
        entries.extend(testing::read_append::<Types>(&part.bytes).unwrap().entries);
    }
    assert_same(&request.entries, &entries);
}

/// The frames of a raw connection. A connection that ends early delivers the same first messages.
pub fn frames(data: &[u8]) {
    let (messages, error) = testing::read_frames(data, PART_BYTES);
    let _ = error.to_string();
    assert!(messages.iter().all(|message| message.len() <= PART_BYTES), "a message respects its size limit");
    assert!(messages.starts_with(&testing::read_frames(&data[..data.len() / 2], PART_BYTES).0));
}

/// The other requests and responses: one value in each message, selected by the first byte.
pub fn message(data: &[u8]) {
    let Some((kind, bytes)) = data.split_first() else { return };
    match kind % 8 {
        0 => value::<(VoteOf<Types>, Option<LogIdOf<Types>>, bool)>(bytes),
        1 => value::<VoteResponse<Types>>(bytes),
        2 => value::<AppendEntriesResponse<Types>>(bytes),
        3 => value::<StreamAppendResult<Types>>(bytes),
        4 => value::<TransferLeaderRequest<Types>>(bytes),
        5 => value::<TransferLeaderResponse<Types>>(bytes),
        6 => value::<SnapshotResponse<Types>>(bytes),
        _ => {
            let error = testing::read_failure(bytes);
            let _ = error.to_string();
            assert_same(&testing::read_failure(&testing::write_failure(&error)), &error);
        }
    }
}

fn value<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(bytes: &[u8]) {
    let Ok(value) = testing::read_value::<T>(bytes) else { return };
    let written = testing::write_value(&value).unwrap();
    assert_same(&testing::read_value::<T>(&written).unwrap(), &value);
}

/// Both directions of a snapshot transfer: messages preceded by a direction and a length. An odd direction byte means
/// that the receiver sent the message.
pub fn snapshot(data: &[u8]) {
    let mut input = Input::new(data);
    let (mut received, mut announced) = (0, 0);
    for _ in 0..64 {
        if input.is_empty() {
            return;
        }
        let is_answer = input.flag();
        let bytes = input.long_piece();
        if is_answer {
            if let Ok(answer) = testing::read_snapshot_answer::<Types>(bytes) {
                let written = testing::write_snapshot_answer(&answer).unwrap();
                assert_same(&testing::read_snapshot_answer(&written).unwrap(), &answer);
            }
            continue;
        }
        match testing::read_snapshot_part::<Types>(bytes) {
            Ok(SnapshotPart::Head { vote, meta, length, checksum }) => {
                let written = testing::write_snapshot_head::<Types>(&vote, &meta, length, checksum).unwrap();
                let Ok(SnapshotPart::Head { meta: again, .. }) =
                    testing::read_snapshot_part::<Types>(&written)
                else {
                    panic!("an encoded head is not decoded as a head");
                };
                assert_same(&again, &meta);
                announced = length;
            }
            Ok(SnapshotPart::Piece(piece)) => {
                if piece.check(received, announced).is_ok() {
                    received += piece.data().len() as u64;
                    assert!(received <= announced, "no more is accepted than was announced");
                    let written = testing::write_snapshot_piece(piece.offset(), piece.data().clone());
                    let Ok(SnapshotPart::Piece(again)) = testing::read_snapshot_part::<Types>(&written)
                    else {
                        panic!("an encoded chunk is not decoded as a chunk");
                    };
                    assert_same(&again, &piece);
                }
            }
            Err(_) => {}
        }
    }
}

/// A frame of the handshake, decoded as either message.
pub fn hello(data: &[u8]) {
    if let Ok(hello) = testing::read_hello(data)
        && let Ok(frame) = testing::write_hello(hello.clone())
    {
        assert_same(&testing::read_hello(&frame).unwrap(), &hello);
    }
    if let Ok(reply) = testing::read_hello_reply(data) {
        if let Some(refusal) = &reply.refusal {
            let _ = (refusal.to_string(), refusal.name(), refusal.code());
        }
        if let Ok(frame) = testing::write_hello_reply(reply.clone()) {
            // A refusal because of the version swaps both versions each time it is encoded and decoded, so do that
            // twice.
            let again = testing::read_hello_reply(&frame).unwrap();
            let twice = testing::write_hello_reply(again).and_then(|frame| testing::read_hello_reply(&frame));
            if let Ok(twice) = twice {
                assert_same(&twice.hello, &reply.hello);
                assert_same(&twice.refusal, &reply.refusal);
            }
        }
    }
}

/// A whole handshake with a peer that sends these bytes and disconnects. The first byte selects this node's state and
/// side.
pub fn handshake(data: &[u8]) {
    let Some((kind, bytes)) = data.split_first() else { return };
    RUNTIME.with(|runtime| runtime.block_on(shake_hands(*kind, bytes)));
}

async fn shake_hands(kind: u8, bytes: &[u8]) {
    let cluster = (kind & 1 == 1).then_some(CLUSTER);
    let roster = Arc::new(Known { cluster, is_member: kind & 2 == 2 });
    let identity =
        Identity { node_id: "2".to_owned(), uid: 2, incarnation: 1, address: "host-2:1".to_owned() };
    let acceptor = HandshakeAcceptor::new(identity, roster, MESSAGE_SIZE_MAX);
    let expected = NodeTag { node_id: "1".to_owned(), uid: Some(1) };
    for _ in 0..2 {
        let stream = tokio::io::join(Cursor::new(bytes.to_vec()), tokio::io::sink());
        let connection = Connection::unsecured(stream);
        let met = if kind & 4 == 4 {
            let carries_raft = kind & 8 == 8;
            acceptor.dial(connection, (kind & 16 == 16).then_some(&expected), carries_raft).await
        } else {
            acceptor.accept(connection).await
        };
        if let Ok(peer) = met {
            assert_ne!(peer.uid, 2, "no peer has this node's uid");
        }
    }
}

thread_local! {
    static RUNTIME: LazyCell<tokio::runtime::Runtime> = LazyCell::new(|| {
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
    });
}

pub const CLUSTER: u128 = 0xc1;

struct Known {
    cluster: Option<u128>,
    is_member: bool,
}

impl Roster for Known {
    fn cluster_id(&self) -> Option<u128> {
        self.cluster
    }

    fn standing(&self, node_id: &str) -> PeerStatus {
        match node_id {
            "1" if self.is_member => PeerStatus::Member { uid: Some(1) },
            "3" => PeerStatus::Removed { uid: Some(3), index: 7 },
            _ => PeerStatus::Unknown,
        }
    }

    fn adopt_cluster(&self, _cluster_id: u128) -> BoxFuture<'_, io::Result<()>> {
        ready(Err(io::Error::other("this roster stores nothing"))).boxed()
    }
}

/// A call, and the response to one.
pub fn call(data: &[u8]) {
    if let Ok((kind, body)) = testing::read_call(data) {
        assert_same(&testing::read_call(&testing::write_call(kind, body.clone())).unwrap(), &(kind, body));
    }
    if let Ok(body) = testing::read_call_reply(data) {
        assert_same(&testing::read_call_reply(&testing::write_call_reply(body.clone())).unwrap(), &body);
    }
}
