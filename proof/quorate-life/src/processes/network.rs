//! Requests to the nodes on this machine: blocking, with a time limit.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::Processes;
use crate::backend::{Answer, Network, Pending};
use crate::http::{GRACE, RESPONSE_BYTES_MAX, Request, STREAM_BEGINS, Silence};

impl Network for Processes {
    fn addresses(&self, _: u8, old: &[SocketAddr]) -> io::Result<[SocketAddr; 2]> {
        let old: Vec<u16> = old.iter().map(SocketAddr::port).collect();
        Ok(self.ports.borrow_mut().pair(&old)?.map(|port| (Ipv4Addr::LOCALHOST, port).into()))
    }

    fn exchange(&self, request: &Request) -> Answer {
        exchange(request)
    }

    fn open(&self, Request { address, text, within }: &Request) -> Option<Pending<Vec<u8>>> {
        let mut stream = TcpStream::connect_timeout(address, *within).ok()?;
        stream.set_read_timeout(Some(*within)).ok()?;
        stream.write_all(text.as_bytes()).ok()?;
        let mut status = [0; STREAM_BEGINS.len()];
        stream.read_exact(&mut status).ok().filter(|()| status == *STREAM_BEGINS)?;
        Some(Box::new(move || {
            let mut received = Vec::new();
            // The error says that no more has arrived, or that the node has ended.
            let _ = stream
                .set_nonblocking(true)
                .and_then(|()| stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut received));
            received
        }))
    }

    fn repeat(&self, requests: Vec<Request>, pause: Duration) -> Pending<Vec<(Answer, Duration)>> {
        let is_over = Arc::new(AtomicBool::new(false));
        let client = std::thread::spawn({
            let (is_over, begun) = (is_over.clone(), Instant::now());
            move || {
                let mut answers = Vec::new();
                for request in requests.iter().take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    answers.push((exchange(request), begun.elapsed()));
                    std::thread::sleep(pause);
                }
                answers
            }
        });
        Box::new(move || {
            is_over.store(true, Ordering::Relaxed);
            client.join().unwrap_or_default()
        })
    }
}

fn exchange(Request { address, text, within }: &Request) -> Answer {
    let stream = TcpStream::connect_timeout(address, *within).map_err(|_| Silence::Refused)?;
    converse(stream, text, Instant::now() + *within + GRACE).map_err(|_| Silence::Unanswered)
}

fn converse(mut stream: TcpStream, request: &str, deadline: Instant) -> io::Result<Vec<u8>> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::Response;
    use std::net::TcpListener;

    fn ask(port: u16, method: &str, path: &str, body: &str) -> Result<Response, Silence> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Response::of(exchange(&Request::new(address, (method, path, body), "", Duration::from_secs(5))))
    }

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
        let response = ask(port, "PUT", "/v1/kv/a", "1").unwrap();
        assert_eq!((response.status, response.body["revision"].as_u64()), (200, Some(3)));
    }

    #[test]
    fn silence_tells_whether_the_request_arrived() {
        let port = serve("");
        assert_eq!(ask(port, "GET", "/", ""), Err(Silence::Unanswered));
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
        assert_eq!(ask(free, "GET", "/", ""), Err(Silence::Refused));
    }
}
