//! Clients that take the connections of a node and its memory for requests, and then do nothing.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

use crate::cluster::{Node, until};
use crate::kinds::Kind;
use crate::request::Request;

/// One address may use only half of the free memory for requests, so the clients have several.
const ADDRESSES: usize = 4;

const WATCHES: usize = 64;
const UNREAD_RESPONSES: usize = 32;
const UPLOADS: usize = 64;
const UPLOAD_BYTES: usize = 500_000;

/// Size of a header that makes the buffer of a connection grow to its maximum.
const PADDING_BYTES: usize = 60_000;

/// Connections that are closed again after the node has refused one, for the other requests of the test.
const SPARE_CONNECTIONS: usize = 16;

/// Opens connections until the node refuses one. The node closes some of them after a time, so each step opens new ones.
pub(crate) async fn connect(node: &Node, kind: &Kind) -> Result<Vec<TcpStream>> {
    until(async || {
        let mut streams = Vec::new();
        if let Some(watch) = &kind.watch {
            open(node, &mut streams, WATCHES, &encode(watch)).await?;
        }
        open(node, &mut streams, UNREAD_RESPONSES, &encode(&kind.large_read).repeat(8)).await?;
        open(node, &mut streams, UPLOADS, &unfinished_upload(&kind.write)).await?;

        let limit = node.metric("quorate_limit_max{limit=\"connections\"}").await? as usize;
        while let Some(stream) = open_idle(node).await? {
            streams.push(stream);
            ensure!(streams.len() <= 2 * limit, "node {} refuses no connection", node.id);
        }
        streams.truncate(streams.len().saturating_sub(SPARE_CONNECTIONS));
        Ok(streams)
    })
    .await
}

/// Sends the bytes on `count` new connections, and reads nothing.
async fn open(node: &Node, streams: &mut Vec<TcpStream>, count: usize, bytes: &str) -> Result<()> {
    for number in 0..count {
        let socket = TcpSocket::new_v4()?;
        socket.set_recv_buffer_size(4096)?;
        socket.bind(SocketAddr::from(([127, 0, 0, 2 + (number % ADDRESSES) as u8], 0)))?;
        let mut stream = socket.connect(node.address).await?;

        // The node may close the connection of a request that it refuses.
        if stream.write_all(bytes.as_bytes()).await.is_ok() {
            streams.push(stream);
        }
    }
    Ok(())
}

/// Returns a connection that has served one request, or `None` if the node has refused it.
async fn open_idle(node: &Node) -> Result<Option<TcpStream>> {
    let mut stream = TcpStream::connect(node.address).await?;
    let head = format!(
        "GET /v1/status HTTP/1.1\r\nhost: localhost\r\npadding: {}\r\n\r\n",
        "p".repeat(PADDING_BYTES)
    );
    stream.write_all(head.as_bytes()).await?;

    let mut status = *b"HTTP/1.1 000";
    stream.read_exact(&mut status).await?;
    ensure!(status.ends_with(b"200") || status.ends_with(b"503"), "{}", String::from_utf8_lossy(&status));
    Ok(status.ends_with(b"200").then_some(stream))
}

fn encode(request: &Request) -> String {
    head(request, request.body.len()) + &request.body
}

/// A request that lacks the last byte of its body.
fn unfinished_upload(request: &Request) -> String {
    head(request, UPLOAD_BYTES + 1) + &" ".repeat(UPLOAD_BYTES)
}

fn head(Request { method, path, .. }: &Request, body_bytes: usize) -> String {
    format!(
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {body_bytes}\r\n\r\n"
    )
}
