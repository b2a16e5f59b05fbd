//! Requests to a node and its responses, in HTTP/1.1.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;

use crate::server::network::Answer;

/// Time for a node to find out that it cannot answer, before the client gives up.
pub(crate) const GRACE: Duration = Duration::from_millis(700);

/// Longest response that is read: more than all keys of a sequence.
pub(crate) const RESPONSE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The beginning of a stream.
pub(crate) const STREAM_BEGINS: &[u8; 12] = b"HTTP/1.0 200";

/// A request.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) address: SocketAddr,
    pub(crate) text: String,
    /// The time for the node to answer.
    pub(crate) within: Duration,
}

/// A response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Response {
    pub(crate) status: u16,
    /// The body as JSON, or null.
    pub(crate) body: Value,
    pub(crate) text: String,
    /// Whether a header has the address of the leader.
    pub(crate) names_leader: bool,
}

/// Why there is no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Silence {
    /// The node never got the request.
    Refused,
    /// The node may have got it.
    Unanswered,
}

/// An event of a watch.
pub(crate) struct Event {
    pub(crate) id: Option<String>,
    pub(crate) change: Option<Value>,
}

/// The complete events in what a watch has received.
pub(crate) fn events(received: &[u8]) -> Vec<Event> {
    let event = |event: &str| {
        let field = |name| event.lines().find_map(|line| line.strip_prefix(name));
        let data = || field("data: ").and_then(|data| data.parse().ok()).unwrap_or_default();
        Event {
            id: field("id: ").map(str::to_owned),
            change: (field("event: ") == Some("change")).then(data),
        }
    };
    let text = String::from_utf8_lossy(received);
    text.rsplit_once("\n\n").unwrap_or_default().0.split("\n\n").map(event).collect()
}

impl Request {
    /// `headers` are complete lines.
    pub(crate) fn new(
        address: SocketAddr,
        (method, path, body): (&str, &str, &str),
        headers: &str,
        within: Duration,
    ) -> Self {
        let text = format!(
            "{method} {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\nquorate-timeout-ms: {}\r\n\
             content-length: {}\r\n{headers}\r\n{body}",
            within.as_millis(),
            body.len()
        );
        Self { address, text, within }
    }

    /// The same request on a connection that stays open.
    pub(crate) fn keep_alive(self) -> Self {
        Self { text: self.text.replacen("connection: close\r\n", "", 1), ..self }
    }

    /// Requests a stream. Version 1.0 of HTTP has no chunks.
    pub(crate) fn stream(address: SocketAddr, path: &str, headers: &str, within: Duration) -> Self {
        let text =
            format!("GET {path} HTTP/1.0\r\nhost: {address}\r\nuser-agent: quorate-cluster\r\n{headers}\r\n");
        Self { address, text, within }
    }
}

impl Response {
    pub(crate) fn of(answer: Answer) -> Result<Self, Silence> {
        Self::parse(&answer?).ok_or(Silence::Unanswered)
    }

    fn parse(answer: &[u8]) -> Option<Self> {
        // A backup is no text.
        let text = String::from_utf8_lossy(answer);
        let (head, body) = text.split_once("\r\n\r\n")?;
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some(Self {
            status,
            body: serde_json::from_str(body).unwrap_or(Value::Null),
            text: body.to_owned(),
            names_leader: head.contains("quorate-leader:"),
        })
    }
}
