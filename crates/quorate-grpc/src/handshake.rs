//! The handshake: three frames on the bare connection, before HTTP/2 begins.
//!
//! The dialer says who it is and which node it expects. The listener replies with its identity or a refusal.
//! Then the dialer agrees or refuses. Being below HTTP/2, the handshake runs on every connection, and no Raft
//! message can precede it.

use std::io;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::admission::{AcceptedConnection, Admission, ConnectionPurpose, refuse_wrong_certificate};
use crate::error::{DialFailure, HandshakeError};
use crate::identity::NodeTag;
use crate::io::{Guarded, hang_up};
use crate::wire;

/// The start of every handshake frame. The line end makes servers of line-based protocols respond at once.
const MAGIC: [u8; 8] = *b"QUORATE\n";
/// Length of magic number and length field, in bytes.
const HEADER_LEN: usize = 12;
/// Maximum size of a handshake frame, in bytes.
const FRAME_LEN_MAX: usize = 16 * 1024;
/// Maximum length of a foreign protocol's data shown in an error, in bytes.
const FOREIGN_SHOWN_MAX: usize = 32;
/// First bytes of a connection on which only the other end uses TLS: its hello, or its alert about ours.
const TLS: [[u8; 2]; 2] = [[0x16, 3], [0x15, 3]];

/// What follows the handshake on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Follows {
    Http2,
    /// The frames of a [raw connection](crate::raw_connection).
    Frames,
}

/// The dialer's side of the handshake.
pub(crate) async fn dial(
    connection: &mut Guarded,
    admission: &Admission,
    expected: Option<&NodeTag>,
    purpose: ConnectionPurpose,
    follows: Follows,
) -> Result<Arc<AcceptedConnection>, DialFailure> {
    write_frame(connection, &admission.hello(expected, purpose)).await?;
    let reply: wire::HelloReply = read_frame(connection).await?;
    if let Some(refusal) = &reply.refusal {
        // A refusal can stop this node, so it counts only from a node that proves who it is.
        refuse_wrong_certificate(reply.hello.as_ref(), connection.certificate())?;
        reply.hello.iter().try_for_each(|hello| admission.refuse_second_restore(hello))?;
        let theirs = reply.hello.as_ref().map_or(&[][..], |hello| &hello.cluster_id);
        return Err(admission.judge_refusal(theirs, refusal));
    }
    let judged = match reply.hello {
        Some(hello) => admission.judge_listener(expected, purpose, hello, connection).await,
        None => Err(HandshakeError::Malformed { what: "a reply without a sender".into() }),
    };
    let (refusal, shortcut) =
        (judged.as_ref().err().map(HandshakeError::to_wire), follows == Follows::Frames);
    write_frame(connection, &wire::HelloReply { hello: None, refusal, shortcut }).await?;
    if judged.is_err() {
        let _ = connection.shutdown().await;
    }
    Ok(judged?)
}

/// The listener's side of the handshake. Tells a refused dialer the reason.
pub(crate) async fn accept(
    connection: &mut Guarded,
    admission: &Admission,
) -> Result<(Arc<AcceptedConnection>, Follows), DialFailure> {
    let mut theirs = Bytes::new();
    let judged = match read_frame::<wire::Hello>(connection).await {
        Ok(hello) => {
            theirs = hello.cluster_id.clone();
            admission.judge_dialer(hello, connection).await
        }
        Err(DialFailure::Ours(error)) => Err(error),
        Err(failure) => return Err(failure),
    };
    let session = match judged {
        Ok(session) => session,
        Err(error) => {
            refuse(connection, admission, &error).await;
            return Err(DialFailure::Ours(error));
        }
    };
    let follows = finish_accept(connection, admission, session.purpose, &theirs).await?;
    Ok((session, follows))
}

/// Tells a dialer why it is refused, in a protocol that it understands.
pub(crate) async fn refuse(connection: &mut Guarded, admission: &Admission, error: &HandshakeError) {
    let notified = match error {
        HandshakeError::WrongProtocol { found } => {
            connection.write_all(foreign_answer(found).as_bytes()).await.map_err(DialFailure::from)
        }
        error => {
            let hello = Some(admission.hello(None, ConnectionPurpose::Calls));
            write_frame(
                connection,
                &wire::HelloReply { hello, refusal: Some(error.to_wire()), shortcut: false },
            )
            .await
        }
    };
    if notified.is_ok() {
        hang_up(connection).await;
    }
}

async fn finish_accept(
    connection: &mut Guarded,
    admission: &Admission,
    purpose: ConnectionPurpose,
    theirs: &[u8],
) -> Result<Follows, DialFailure> {
    let hello = Some(admission.hello(None, purpose));
    write_frame(connection, &wire::HelloReply { hello, refusal: None, shortcut: false }).await?;
    let agreed: wire::HelloReply = read_frame(connection).await?;
    match &agreed.refusal {
        None => Ok(if agreed.shortcut { Follows::Frames } else { Follows::Http2 }),
        Some(refusal) => Err(admission.judge_refusal(theirs, refusal)),
    }
}

pub(crate) async fn write_frame<W, M>(writer: &mut W, message: &M) -> Result<(), DialFailure>
where
    W: AsyncWrite + Unpin,
    M: Message,
{
    let length = message.encoded_len();
    if length > FRAME_LEN_MAX {
        return Err(HandshakeError::Malformed { what: format!("a frame of {length} bytes") }.into());
    }
    let mut frame = BytesMut::with_capacity(length.saturating_add(HEADER_LEN));
    frame.put_slice(&MAGIC);
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    frame.put_slice(&message.encode_to_vec());
    writer.write_all(&frame).await?;
    writer.flush().await?;
    Ok(())
}

pub(crate) async fn read_frame<M: Message + Default>(
    reader: &mut (impl AsyncRead + Unpin),
) -> Result<M, DialFailure> {
    read_magic(reader).await?;
    let length = usize::try_from(reader.read_u32().await?).unwrap_or(usize::MAX);
    if length > FRAME_LEN_MAX {
        return Err(HandshakeError::Malformed { what: format!("a frame of {length} bytes") }.into());
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).await?;
    M::decode(body.as_slice()).map_err(|error| HandshakeError::Malformed { what: error.to_string() }.into())
}

/// Reads the magic number piece by piece as it arrives, so that a few bytes are enough to detect a foreign protocol.
async fn read_magic(reader: &mut (impl AsyncRead + Unpin)) -> Result<(), DialFailure> {
    let mut seen = Vec::with_capacity(FOREIGN_SHOWN_MAX);
    while seen.len() < MAGIC.len() {
        let wanted = MAGIC.len().saturating_sub(seen.len());
        let mut part = [0; MAGIC.len()];
        let unfilled = part.get_mut(..wanted).unwrap_or_default();
        let read = reader.read(unfilled).await?;
        if read == 0 {
            let what = "the connection was closed during the handshake";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, what).into());
        }
        seen.extend_from_slice(part.get(..read).unwrap_or_default());
        if TLS.iter().any(|start| seen.starts_with(start)) {
            let cause = "the other node uses TLS, and this one does not; start both with certificates".into();
            return Err(HandshakeError::Untrusted { cause }.into());
        }
        if !MAGIC.starts_with(&seen) {
            return Err(HandshakeError::WrongProtocol { found: printable(&seen) }.into());
        }
    }
    Ok(())
}

fn printable(bytes: &[u8]) -> String {
    let shown = bytes.get(..FOREIGN_SHOWN_MAX).unwrap_or(bytes);
    shown.escape_ascii().to_string()
}

/// One line for a client that is not a node, as an HTTP response if the client speaks HTTP.
fn foreign_answer(found: &str) -> String {
    const LINE: &str = "This is a peer port of Quorate; clients use the node's client address.\n";
    let speaks_http = ["GET", "POST", "PUT", "HEAD", "DELETE", "OPTIONS", "PATCH", "CONNECT", "TRACE"]
        .iter()
        .any(|method| found.starts_with(method));
    if speaks_http {
        let length = LINE.len();
        format!(
            "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\n\
             Connection: close\r\n\r\n{LINE}"
        )
    } else {
        LINE.to_string()
    }
}
