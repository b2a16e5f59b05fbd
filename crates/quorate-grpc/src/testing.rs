//! Encodes and decodes every message with the functions that client and server use. For simulators, which carry the
//! bytes themselves, and for fuzzers, which corrupt them.
//!
//! What HTTP/2 and gRPC add, such as the announced size of a message, is not included.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::FutureExt;
use prost::Message;
use quorate::RaftTypeConfig;
use quorate::raft::{AppendEntriesRequest, SnapshotResponse};
use quorate::type_config::alias::{LogIdOf, SnapshotMetaOf, VoteOf};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::admission::{Admission, ConnectionPurpose, Introduction};
use crate::append::{Cutter, read_request};
use crate::codec;
use crate::error::{DialFailure, HandshakeError, TransportError, VersionRange};
use crate::frames::{Frame, Frames};
use crate::handshake::{self, read_frame, write_frame};
use crate::identity::{Identity, NodeTag, PeerIdentity};
use crate::io::{Connection, Guarded};
use crate::network::{read_message, write_message};
use crate::options::PROTOCOL;
use crate::roster::Roster;
use crate::snapshot_receive::{check_chunk, read_header};
use crate::snapshot_send::{self, ReceiverMessage, read_answer};
use crate::wire;

/// Encodes a request or response that is a single value of the library: votes, pre-votes, leader transfers, and the
/// responses to append requests and snapshots.
///
/// # Errors
/// If the value has a type that cannot be encoded.
pub fn write_value<T: Serialize>(value: &T) -> Result<Bytes, TransportError> {
    Ok(to_bytes(&write_message("a value", value)?))
}

/// Decodes a message of [`write_value`].
///
/// # Errors
/// If the bytes are not such a message.
pub fn read_value<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, TransportError> {
    read_message(&from_bytes(bytes)?)
}

/// A part of an append request that travels as one message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendPart<C: RaftTypeConfig> {
    /// The message.
    pub bytes: Bytes,
    /// Log id of the last entry in it, or of the entry before if it has none.
    pub last_log_id: Option<LogIdOf<C>>,
    /// Whether the request ends with this part.
    pub is_final: bool,
}

/// Splits an append request into messages of up to `size_max` bytes.
///
/// # Errors
/// If a single entry is larger.
pub fn write_append<C: RaftTypeConfig>(
    request: AppendEntriesRequest<C>,
    size_max: usize,
) -> Result<Vec<AppendPart<C>>, TransportError> {
    let mut cutter = Cutter::new(request, size_max, |_| None);
    let mut parts = Vec::new();
    while let Some(part) = cutter.next_part()? {
        let bytes = to_bytes(&part.message);
        parts.push(AppendPart { bytes, last_log_id: part.last_log_id, is_final: part.is_final });
    }
    Ok(parts)
}

/// Decodes a message of [`write_append`].
///
/// # Errors
/// If the bytes are not such a message.
pub fn read_append<C: RaftTypeConfig>(bytes: &[u8]) -> Result<AppendEntriesRequest<C>, TransportError> {
    read_request(&from_bytes(bytes)?, |_| None)
}

/// A message from the sender of a snapshot.
#[derive(Debug, Clone)]
pub enum SnapshotPart<C: RaftTypeConfig> {
    /// The first message.
    Head {
        /// The sender's vote.
        vote: VoteOf<C>,
        /// The snapshot's metadata.
        meta: SnapshotMetaOf<C>,
        /// Length of the data in bytes.
        length: u64,
        /// The crc32c of the data.
        checksum: u32,
    },
    /// A chunk of the data.
    Piece(SnapshotPiece),
}

/// A chunk of a snapshot's data, as received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotPiece(wire::SnapshotChunk);

impl SnapshotPiece {
    /// Offset of the chunk, in bytes.
    pub fn offset(&self) -> u64 {
        self.0.offset
    }

    /// The bytes.
    pub fn data(&self) -> &Bytes {
        &self.0.data
    }

    /// Checks that the chunk comes directly after `received` of `length` bytes, and that it is intact.
    ///
    /// # Errors
    /// What is wrong with the chunk.
    pub fn check(&self, received: u64, length: u64) -> Result<(), TransportError> {
        check_chunk(&self.0, received, length)
    }
}

/// Encodes the first message of a snapshot.
///
/// # Errors
/// If vote or metadata have a type that cannot be encoded.
pub fn write_snapshot_head<C: RaftTypeConfig>(
    vote: &VoteOf<C>,
    meta: &SnapshotMetaOf<C>,
    length: u64,
    checksum: u32,
) -> Result<Bytes, TransportError> {
    let vote = codec::encode("a vote", vote)?;
    let meta = codec::encode("the meta data of a snapshot", meta)?;
    Ok(to_bytes(&snapshot_send::header(vote, meta, length, checksum)))
}

/// Encodes the chunk of the data that begins at `offset`.
pub fn write_snapshot_piece(offset: u64, data: Bytes) -> Bytes {
    to_bytes(&snapshot_send::piece(offset, data))
}

/// Decodes a message from the sender of a snapshot. [Check](SnapshotPiece::check) each chunk before use.
///
/// # Errors
/// If the bytes are not such a message.
pub fn read_snapshot_part<C: RaftTypeConfig>(bytes: &[u8]) -> Result<SnapshotPart<C>, TransportError> {
    match from_bytes::<wire::SnapshotUp>(bytes)?.part {
        Some(wire::snapshot_up::Part::Header(header)) => {
            crate::codec::check_group(header.group)?;
            let (vote, meta) = read_header(&header)?;
            Ok(SnapshotPart::Head { vote, meta, length: header.length, checksum: header.checksum })
        }
        Some(wire::snapshot_up::Part::Chunk(chunk)) => Ok(SnapshotPart::Piece(SnapshotPiece(chunk))),
        Some(wire::snapshot_up::Part::Shared(_)) => Err(malformed("shared chunks of a snapshot")),
        None => Err(malformed("a part of a snapshot without content")),
    }
}

/// A message from the receiver of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotAnswer<C: RaftTypeConfig> {
    /// The receiver holds this many bytes.
    Received(u64),
    /// The receiver has all data and is installing it.
    Installing,
    /// The library's response; the last message.
    Done(SnapshotResponse<C>),
}

/// Encodes a message from the receiver of a snapshot.
///
/// # Errors
/// If the library's response has a type that cannot be encoded.
pub fn write_snapshot_answer<C: RaftTypeConfig>(answer: &SnapshotAnswer<C>) -> Result<Bytes, TransportError> {
    let part = match answer {
        SnapshotAnswer::Received(bytes) => wire::snapshot_down::Part::Received(*bytes),
        SnapshotAnswer::Installing => wire::snapshot_down::Part::Installing(true),
        SnapshotAnswer::Done(response) => {
            wire::snapshot_down::Part::Done(write_message("an answer", response)?)
        }
    };
    Ok(to_bytes(&wire::SnapshotDown { part: Some(part) }))
}

/// Decodes a message of [`write_snapshot_answer`].
///
/// # Errors
/// If the bytes are not such a message.
pub fn read_snapshot_answer<C: RaftTypeConfig>(bytes: &[u8]) -> Result<SnapshotAnswer<C>, TransportError> {
    Ok(match read_answer(Some(from_bytes(bytes)?))? {
        ReceiverMessage::Received(bytes) => SnapshotAnswer::Received(bytes),
        ReceiverMessage::Installing => SnapshotAnswer::Installing,
        ReceiverMessage::Done(message) => SnapshotAnswer::Done(read_message(&message)?),
        ReceiverMessage::Own(_) => return Err(malformed("chunks of a receiver")),
    })
}

/// Encodes a failed request, as in the details of a gRPC status.
pub fn write_failure(error: &TransportError) -> Bytes {
    Bytes::copy_from_slice(error.to_status().details())
}

/// Decodes the bytes of [`write_failure`]. Returns [`TransportError::Lost`] for anything else.
pub fn read_failure(bytes: &[u8]) -> TransportError {
    let details = Bytes::copy_from_slice(bytes);
    TransportError::from_status(&tonic::Status::with_details(tonic::Code::Unknown, "", details))
}

/// Encodes an application call.
pub fn write_call(kind: u32, body: Bytes) -> Bytes {
    to_bytes(&wire::CallRequest { kind, body })
}

/// Decodes a call into its kind and body.
///
/// # Errors
/// If the bytes are not a call.
pub fn read_call(bytes: &[u8]) -> Result<(u32, Bytes), TransportError> {
    from_bytes(bytes).map(|wire::CallRequest { kind, body }| (kind, body))
}

/// Encodes the response to a call.
pub fn write_call_reply(body: Bytes) -> Bytes {
    to_bytes(&wire::CallReply { body })
}

/// Decodes the body of a response to a call.
///
/// # Errors
/// If the bytes are not such a response.
pub fn read_call_reply(bytes: &[u8]) -> Result<Bytes, TransportError> {
    from_bytes(bytes).map(|wire::CallReply { body }| body)
}

/// What a node says about itself in the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// Protocol versions that it supports.
    pub protocol: VersionRange,
    /// Its cluster, if any.
    pub cluster_id: Option<u128>,
    /// Its identity.
    pub from: PeerIdentity,
    /// The node that it expects.
    pub to: Option<NodeTag>,
    /// Whether the connection will carry Raft messages, not only calls.
    pub carries_raft: bool,
    /// Maximum message size that it accepts, in bytes.
    pub message_size_max: usize,
    /// Its release of Quorate. A node that names none is refused.
    pub release: String,
}

impl From<Introduction> for Hello {
    fn from(read: Introduction) -> Self {
        Self {
            protocol: read.protocol,
            cluster_id: read.cluster_id,
            from: read.from,
            to: read.to,
            carries_raft: read.purpose == ConnectionPurpose::Raft,
            message_size_max: read.message_size_max,
            release: read.release,
        }
    }
}

impl From<Hello> for Introduction {
    fn from(hello: Hello) -> Self {
        Self {
            protocol: hello.protocol,
            cluster_id: hello.cluster_id,
            from: hello.from,
            to: hello.to,
            purpose: purpose(hello.carries_raft),
            message_size_max: hello.message_size_max,
            is_established: false,
            earlier_starts: Vec::new(),
            release: hello.release,
        }
    }
}

/// A reply in the handshake. The listener's reply has a Hello, the dialer's has none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HelloReply {
    /// Hello of the replying node.
    pub hello: Option<Hello>,
    /// Why the other node is refused, if it is.
    pub refusal: Option<HandshakeError>,
}

/// Encodes a Hello as a frame.
///
/// # Errors
/// If it is too long for a frame.
pub fn write_hello(hello: Hello) -> Result<Bytes, HandshakeError> {
    write_whole_frame(&Introduction::from(hello).write())
}

/// Decodes the frame of a Hello.
///
/// # Errors
/// If the bytes are not such a frame.
pub fn read_hello(bytes: &[u8]) -> Result<Hello, HandshakeError> {
    Introduction::read(read_whole_frame(bytes)?).map(Hello::from)
}

/// Encodes a reply as a frame.
///
/// # Errors
/// If it is too long for a frame.
pub fn write_hello_reply(reply: HelloReply) -> Result<Bytes, HandshakeError> {
    let hello = reply.hello.map(|hello| Introduction::from(hello).write());
    let refusal = reply.refusal.as_ref().map(HandshakeError::to_wire);
    write_whole_frame(&wire::HelloReply { hello, refusal, shortcut: false })
}

/// Decodes the frame of a reply.
///
/// # Errors
/// If the bytes are not such a frame.
pub fn read_hello_reply(bytes: &[u8]) -> Result<HelloReply, HandshakeError> {
    let reply: wire::HelloReply = read_whole_frame(bytes)?;
    let hello = reply.hello.map(Introduction::read).transpose()?.map(Hello::from);
    Ok(HelloReply { hello, refusal: reply.refusal.as_ref().map(HandshakeError::from_wire) })
}

/// Why a handshake failed.
#[derive(Debug)]
pub enum HandshakeFailure {
    /// The connection broke.
    Io(io::Error),
    /// This node refused the other.
    Ours(HandshakeError),
    /// The other node refused this one.
    Theirs(HandshakeError),
}

impl From<DialFailure> for HandshakeFailure {
    fn from(failure: DialFailure) -> Self {
        match failure {
            DialFailure::Io(error) => Self::Io(error),
            DialFailure::Ours(error) => Self::Ours(error),
            DialFailure::Theirs(error) | DialFailure::Outsider(error) => Self::Theirs(error),
        }
    }
}

/// Reads the frames of a raw connection from these bytes. Returns its messages, and why no more follow.
pub fn read_frames(bytes: &[u8], size_max: usize) -> (Vec<Bytes>, TransportError) {
    let connection = Connection::unsecured(io::Cursor::new(bytes.to_vec()));
    let (mut frames, mut messages) = (Frames::new(Guarded::new(connection, || {}), size_max), Vec::new());
    loop {
        match frames.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(Frame::Message(message))) => messages.push(message),
            Poll::Ready(Err(error)) => return (messages, error),
            Poll::Ready(Ok(Frame::Probe)) | Poll::Pending => {}
        }
    }
}

/// Performs the handshakes of one node, as dialer and as listener, on any connection. Remembers the accepted nodes
/// for as long as it lives.
pub struct HandshakeAcceptor(Admission);

impl HandshakeAcceptor {
    /// Creates the handshakes of the node `identity`.
    pub fn new(identity: Identity, roster: Arc<dyn Roster>, message_size_max: usize) -> Self {
        Self(Admission::new(identity, roster, PROTOCOL, message_size_max))
    }

    /// Performs the dialer's side with the node at the other end, which should be `expected`.
    ///
    /// # Errors
    /// Why the handshake failed.
    pub async fn dial(
        &self,
        connection: Connection,
        expected: Option<&NodeTag>,
        carries_raft: bool,
    ) -> Result<PeerIdentity, HandshakeFailure> {
        let mut connection = Guarded::new(connection, || {});
        let session = handshake::dial(
            &mut connection,
            &self.0,
            expected,
            purpose(carries_raft),
            handshake::Follows::Http2,
        )
        .await?;
        Ok(session.peer.clone())
    }

    /// Performs the listener's side with the node at the other end. Needs a Tokio runtime with time enabled.
    ///
    /// # Errors
    /// Why the handshake failed.
    pub async fn accept(&self, connection: Connection) -> Result<PeerIdentity, HandshakeFailure> {
        let mut connection = Guarded::new(connection, || {});
        let (session, _) = handshake::accept(&mut connection, &self.0).await?;
        Ok(session.peer.clone())
    }
}

fn purpose(carries_raft: bool) -> ConnectionPurpose {
    if carries_raft { ConnectionPurpose::Raft } else { ConnectionPurpose::Calls }
}

fn to_bytes(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

fn from_bytes<M: Message + Default>(bytes: &[u8]) -> Result<M, TransportError> {
    M::decode(bytes).map_err(|error| malformed(&error.to_string()))
}

fn write_whole_frame(message: &impl Message) -> Result<Bytes, HandshakeError> {
    let mut frame = Vec::new();
    in_memory(write_frame(&mut frame, message))?;
    Ok(frame.into())
}

/// Decodes one frame. A truncated frame is malformed here; a connection would wait for the rest.
fn read_whole_frame<M: Message + Default>(bytes: &[u8]) -> Result<M, HandshakeError> {
    let mut rest = bytes;
    let message = in_memory(read_frame(&mut rest))?;
    if rest.is_empty() {
        Ok(message)
    } else {
        Err(HandshakeError::Malformed { what: format!("{} bytes after a frame", rest.len()) })
    }
}

/// Runs a step that reads or writes only memory, and therefore never waits.
fn in_memory<T>(step: impl Future<Output = Result<T, DialFailure>>) -> Result<T, HandshakeError> {
    match step.now_or_never() {
        Some(Ok(value)) => Ok(value),
        Some(Err(DialFailure::Ours(error) | DialFailure::Theirs(error) | DialFailure::Outsider(error))) => {
            Err(error)
        }
        Some(Err(DialFailure::Io(error))) => Err(HandshakeError::Malformed { what: error.to_string() }),
        None => Err(HandshakeError::Malformed { what: "an incomplete frame".into() }),
    }
}

fn malformed(what: &str) -> TransportError {
    TransportError::Malformed { what: what.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::{Types, append, log_id, uid, vote};

    #[test]
    fn what_is_written_is_read_again() {
        let request = append(3, 7, 100);
        let parts = write_append(request.clone(), 400).unwrap();
        assert!(parts.len() > 1, "five entries of 100 bytes do not fit into 400");
        let mut entries = Vec::new();
        for part in &parts {
            let read = read_append::<Types>(&part.bytes).unwrap();
            assert_eq!((read.vote, read.leader_commit), (request.vote, request.leader_commit));
            entries.extend(read.entries);
        }
        assert_eq!(entries, request.entries);
        assert_eq!(parts.last().map(|part| (part.last_log_id, part.is_final)), Some((Some(log_id(7)), true)));
        assert_eq!(
            read_value::<quorate::type_config::alias::VoteOf<Types>>(&write_value(&vote()).unwrap()),
            Ok(vote())
        );
        let error = TransportError::UnknownGroup { found: 7 };
        assert_eq!(read_failure(&write_failure(&error)), error);
        let call = write_call(9, Bytes::from_static(b"body"));
        assert_eq!(read_call(&call), Ok((9, Bytes::from_static(b"body"))));
    }

    #[test]
    fn a_snapshot_in_pieces_is_read_again() {
        let meta = SnapshotMetaOf::<Types>::default();
        let head = write_snapshot_head::<Types>(&vote(), &meta, 10, 5).unwrap();
        let Ok(SnapshotPart::Head { vote: read, meta: found, length: 10, checksum: 5 }) =
            read_snapshot_part::<Types>(&head)
        else {
            panic!("not a head");
        };
        assert_eq!((read, found), (vote(), meta));
        let piece = write_snapshot_piece(4, Bytes::from_static(b"content"));
        let Ok(SnapshotPart::Piece(piece)) = read_snapshot_part::<Types>(&piece) else {
            panic!("not a piece")
        };
        assert_eq!((piece.offset(), piece.data().as_ref()), (4, &b"content"[..]));
        assert_eq!(piece.check(4, 11), Ok(()));
        assert!(piece.check(3, 11).is_err());
        for answer in [SnapshotAnswer::Received(7), SnapshotAnswer::Installing] {
            let bytes = write_snapshot_answer::<Types>(&answer).unwrap();
            assert_eq!(read_snapshot_answer::<Types>(&bytes), Ok(answer));
        }
    }

    #[test]
    fn a_hello_is_read_again_and_nothing_may_follow_it() {
        let from = PeerIdentity {
            node_id: "1".into(),
            uid: uid(1),
            incarnation: 3,
            boot: 9,
            address: "host:1".into(),
        };
        let hello = Hello {
            protocol: PROTOCOL,
            cluster_id: Some(7),
            from,
            to: Some(NodeTag { node_id: "2".into(), uid: Some(uid(2)) }),
            carries_raft: true,
            release: "0.2.0".into(),
            message_size_max: 4096,
        };
        let frame = write_hello(hello.clone()).unwrap();
        assert_eq!(read_hello(&frame), Ok(hello.clone()));
        assert!(read_hello(&frame[..frame.len() - 1]).is_err());
        assert!(read_hello(&[&frame[..], b"x"].concat()).is_err());
        let refused = HandshakeError::NoCluster { node_id: "1".into() };
        let reply = HelloReply { hello: Some(hello), refusal: Some(refused) };
        assert_eq!(read_hello_reply(&write_hello_reply(reply.clone()).unwrap()), Ok(reply));
    }
}
