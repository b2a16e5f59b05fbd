//! Requests to a node on this machine, over HTTP/1.1: one per connection, blocking, with a time limit.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use serde_json::Value;

/// Time for a node to find out that it cannot answer, before the client gives up.
const GRACE: Duration = Duration::from_millis(700);

/// Longest response that is read: more than all keys of a sequence.
const RESPONSE_BYTES_MAX: u64 = 4 * 1024 * 1024;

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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Silence {
    /// The node never got the request.
    Refused,
    /// The node may have got it.
    Unanswered,
}

/// Sends a request to the node at this port. The node gets `within` to answer. `headers` are complete lines.
pub(crate) fn ask(
    port: u16,
    method: &str,
    path: &str,
    body: &str,
    headers: &str,
    within: Duration,
) -> Result<Response, Silence> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let stream = TcpStream::connect_timeout(&address, within).map_err(|_| Silence::Refused)?;
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\nquorate-timeout-ms: {}\r\n\
         content-length: {}\r\n{headers}\r\n{body}",
        within.as_millis(),
        body.len()
    );
    exchange(stream, &request, Instant::now() + within + GRACE)
        .ok()
        .as_deref()
        .and_then(parse)
        .ok_or(Silence::Unanswered)
}

/// Requests a stream, and returns when it has begun. Version 1.0 of HTTP has no chunks.
pub(crate) fn open(port: u16, path: &str, headers: &str, within: Duration) -> io::Result<TcpStream> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut stream = TcpStream::connect_timeout(&address, within)?;
    stream.set_read_timeout(Some(within))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nhost: {address}\r\n{headers}\r\n").as_bytes())?;
    let mut status = [0; 12];
    stream.read_exact(&mut status)?;
    if status.ends_with(b" 200") { Ok(stream) } else { Err(io::ErrorKind::ConnectionRefused.into()) }
}

/// What a stream has received so far.
pub(crate) fn drain(stream: TcpStream) -> String {
    let mut received = Vec::new();
    // The error says that no more has arrived, or that the node has ended.
    let _ = stream
        .set_nonblocking(true)
        .and_then(|()| stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut received));
    String::from_utf8_lossy(&received).into_owned()
}

fn exchange(mut stream: TcpStream, request: &str, deadline: Instant) -> io::Result<Vec<u8>> {
    let left = || Some(deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1)));
    stream.set_write_timeout(left())?;
    stream.write_all(request.as_bytes())?;
    let mut answer = Vec::new();
    let mut piece = [0; 4096];
    loop {
        stream.set_read_timeout(left())?;
        let read = stream.read(&mut piece)?;
        if read == 0 {
            return Ok(answer);
        }
        answer.extend_from_slice(piece.get(..read).unwrap_or_default());
        if answer.len() as u64 > RESPONSE_BYTES_MAX || Instant::now() > deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

fn parse(answer: &[u8]) -> Option<Response> {
    let text = std::str::from_utf8(answer).ok()?;
    let (head, body) = text.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    Some(Response {
        status,
        body: serde_json::from_str(body).unwrap_or(Value::Null),
        text: body.to_owned(),
        names_leader: head.contains("quorate-leader:"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    /// Answers one request with these bytes.
    fn serve(answer: &'static str) -> u16 {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 1024];
            let _ = stream.read(&mut request).unwrap();
            stream.write_all(answer.as_bytes()).unwrap();
        });
        port
    }

    #[test]
    fn a_response_has_a_status_and_a_body() {
        let port = serve("HTTP/1.1 200 OK\r\ncontent-length: 14\r\n\r\n{\"revision\":3}");
        let response = ask(port, "PUT", "/v1/kv/a", "1", "", Duration::from_secs(5)).unwrap();
        assert_eq!((response.status, response.body["revision"].as_u64()), (200, Some(3)));
    }

    #[test]
    fn silence_tells_whether_the_request_arrived() {
        let port = serve("");
        assert_eq!(ask(port, "GET", "/", "", "", Duration::from_secs(5)), Err(Silence::Unanswered));
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
        assert_eq!(ask(free, "GET", "/", "", "", Duration::from_secs(5)), Err(Silence::Refused));
    }
}
