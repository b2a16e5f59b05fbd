//! Connections: how they are made and accepted, what they prove about the other end, and how this node closes them.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::task::AtomicWaker;
use futures_util::{Stream, StreamExt as _, stream};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::metrics::Traffic;
use crate::resolver::Resolver;

/// Maximum amount of data to read and discard before a connection is closed, in bytes.
const DRAIN_MAX: u64 = 64 * 1024;
/// How long an address may take before the next one of the same name is tried as well.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);
/// Maximum wait for the other end to close a connection.
const DRAIN_TIME: Duration = Duration::from_secs(1);

/// A bidirectional stream of bytes, such as a TCP or TLS connection.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Duplex for T {}

/// A connection to another node.
///
/// If its security layer, such as TLS, rejects the other end or is rejected by it, then reading or writing fails with
/// [`InvalidData`](io::ErrorKind::InvalidData). The transport reports this as [`HandshakeError::Untrusted`].
///
/// [`HandshakeError::Untrusted`]: crate::HandshakeError::Untrusted
pub struct Connection {
    /// The stream of bytes.
    pub stream: Box<dyn Duplex>,
    /// The certificate of the other end. `None` if the connection is not secured.
    pub certificate: Option<Certificate>,
}

impl Connection {
    /// A connection that proves nothing about the other end.
    pub fn unsecured(stream: impl Duplex) -> Self {
        Self { stream: Box::new(stream), certificate: None }
    }
}

/// A certificate that the security layer has verified. The transport checks that it belongs to the node that presents it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// Its DNS names. One of them must be the [`certificate_name`] of the node, or the [`machine_name`].
    pub names: Vec<String>,
    /// Name of this node's cluster, as in its own certificate.
    pub cluster: String,
    /// The certificate and its intermediates in DER, to verify them again after a change of the trusted CAs.
    pub chain: Vec<Vec<u8>>,
    /// Unix time at which it was verified, in seconds.
    pub verified_at: u64,
}

/// The DNS name in the certificate of the node `node_id`, in the cluster with the name `cluster`.
pub fn certificate_name(node_id: &str, cluster: &str) -> String {
    format!("n{node_id}.{cluster}.quorate")
}

/// Number of digits that the nodes of one machine have for themselves, at the end of their ids.
const NODE_DIGITS: usize = 6;

/// The DNS name in a certificate for all nodes of a machine, whose ids begin with the number of the machine. `None` if the id
/// is too short for that.
pub fn machine_name(node_id: &str, cluster: &str) -> Option<String> {
    let (machine, _) = node_id.split_at_checked(node_id.len().checked_sub(NODE_DIGITS)?)?;
    (!machine.is_empty()).then(|| format!("m{machine}.{cluster}.quorate"))
}

/// Connects to peers. A TLS connector completes its own handshake before it returns.
pub trait Connector: Send + Sync + 'static {
    /// Connects to `address`, a `host:port`. Dropping the future cancels the attempt; the transport sets its timeout.
    ///
    /// # Errors
    /// Any error that prevents the connection. The peer then counts as unreachable, or as refused if the error is
    /// [`InvalidData`](io::ErrorKind::InvalidData), as described at [`Connection`].
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Connection>>;

    /// How long HTTP/2 ignores late frames of a stream that this end has reset. `None` is the default of `h2`.
    fn reset_stream_duration(&self) -> Option<Duration> {
        None
    }
}

/// Plain TCP. If a name has several addresses, each gets a quarter of a second before the next one is tried as well, and the
/// first that answers is used (RFC 8305). If a lookup fails or is slow, the last good addresses are used.
#[derive(Debug, Clone, Copy, Default)]
pub struct TcpConnector;

impl Connector for TcpConnector {
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Connection>> {
        Box::pin(async move {
            let stream = Resolver::system().connect(&address, TcpStream::connect).await?;
            stream.set_nodelay(true)?;
            Ok(Connection::unsecured(stream))
        })
    }
}

/// Sorts addresses so that IPv4 and IPv6 take turns, beginning with the first one. Often, only one of them works.
pub(crate) fn alternate(addresses: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let (mut v4, mut v6) = (0_usize, 0_usize);
    let rank = |address: SocketAddr| {
        let count = if address.is_ipv4() { &mut v4 } else { &mut v6 };
        *count = count.saturating_add(1);
        (*count, address)
    };
    let mut ranked: Vec<_> = addresses.map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

/// Connects to the first address that answers. Returns the last error if none does.
pub(crate) async fn connect_first<T, F>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let mut addresses = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    loop {
        let wait_max = match addresses.next() {
            Some(address) => {
                attempts.push(connect(address));
                NEXT_ADDRESS_AFTER
            }
            None => Duration::MAX,
        };
        match timeout(wait_max, attempts.next()).await {
            Ok(Some(Ok(connected))) => return Ok(connected),
            Ok(Some(Err(error))) => failure = error,
            Ok(None) => return Err(failure),
            Err(_) => {}
        }
    }
}

/// An incoming connection.
pub struct Incoming {
    /// Completes when the connection is ready, for example after its TLS handshake. The transport limits the time, and
    /// the number of connections that are not ready.
    pub connection: BoxFuture<'static, io::Result<Connection>>,
    /// Address of the other end, for messages.
    pub address: String,
}

/// Accepts connections from a TCP listener.
pub fn tcp_incoming(listener: TcpListener) -> impl Stream<Item = io::Result<Incoming>> + Send + 'static {
    stream::unfold(listener, |listener| async move {
        let accepted = match listener.accept().await {
            Ok((stream, address)) => stream.set_nodelay(true).map(|()| Incoming {
                connection: Box::pin(std::future::ready(Ok(Connection::unsecured(stream)))),
                address: address.to_string(),
            }),
            Err(error) => Err(error),
        };
        Some((accepted, listener))
    })
}

/// Closes a connection after a last message. Reads and discards what the other end still sends, for a moment, because
/// closing at once could destroy that message.
pub async fn hang_up(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) {
    if stream.shutdown().await.is_ok() {
        let mut rest = tokio::io::sink();
        let mut limited = stream.take(DRAIN_MAX);
        let _ = timeout(DRAIN_TIME, tokio::io::copy(&mut limited, &mut rest)).await;
    }
}

/// Closes a connection from this side, and tells whether it is closed.
#[derive(Debug, Default)]
pub(crate) struct CloseHandle {
    closed: AtomicBool,
    waker: AtomicWaker,
    observers: Notify,
}

impl CloseHandle {
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.waker.wake();
        self.observers.notify_waiters();
    }

    pub(crate) async fn closed(&self) {
        // Created first, so that it sees a close right after the check.
        let notified = self.observers.notified();
        if !self.is_closed() {
            notified.await;
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    fn poll_open(&self, cx: &Context<'_>) -> io::Result<()> {
        self.waker.register(cx.waker());
        if self.is_closed() {
            Err(io::Error::new(io::ErrorKind::ConnectionAborted, "connection cut"))
        } else {
            Ok(())
        }
    }
}

/// A connection with a [`CloseHandle`]. Dropping the connection closes the gate.
///
/// One task does both reading and writing, so the gate needs only one waker.
pub(crate) struct Guarded {
    connection: Connection,
    gate: Arc<CloseHandle>,
    traffic: Arc<Traffic>,
    on_close: Option<Box<dyn FnOnce() + Send>>,
}

impl Guarded {
    pub(crate) fn new(connection: Connection, on_close: impl FnOnce() + Send + 'static) -> Self {
        let (gate, traffic) = Default::default();
        Self { connection, gate, traffic, on_close: Some(Box::new(on_close)) }
    }

    /// Counts the bytes from now on in `traffic`.
    pub(crate) fn count_in(&mut self, traffic: Arc<Traffic>) {
        self.traffic = traffic;
    }

    pub(crate) fn gate(&self) -> Arc<CloseHandle> {
        Arc::clone(&self.gate)
    }

    pub(crate) fn certificate(&self) -> Option<&Certificate> {
        self.connection.certificate.as_ref()
    }

    fn count_written(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = written {
            self.traffic.sent.add(bytes as u64);
        }
        written
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        self.gate.close();
        if let Some(on_close) = self.on_close.take() {
            on_close();
        }
    }
}

impl AsyncRead for Guarded {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.gate.poll_open(cx)?;
        let before = buf.filled().len();
        let read = Pin::new(&mut self.connection.stream).poll_read(cx, buf);
        self.traffic.received.add(buf.filled().len().saturating_sub(before) as u64);
        read
    }
}

impl AsyncWrite for Guarded {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.gate.poll_open(cx)?;
        let written = Pin::new(&mut self.connection.stream).poll_write(cx, buf);
        self.count_written(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.gate.poll_open(cx)?;
        let written = Pin::new(&mut self.connection.stream).poll_write_vectored(cx, bufs);
        self.count_written(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_address_that_does_not_answer_delays_the_next_by_a_quarter_of_a_second() {
        let addresses =
            ["[::1]:1", "[::1]:2", "127.0.0.1:3", "127.0.0.1:4"].map(|text| text.parse().unwrap());
        let (begun, tried) = (Instant::now(), Mutex::new(Vec::new()));
        let connect = |address: SocketAddr| {
            tried.lock().unwrap().push((address.port(), begun.elapsed().as_millis()));
            async move {
                match address.port() {
                    1 => std::future::pending().await,
                    3 => Err(io::ErrorKind::ConnectionRefused.into()),
                    port => Ok(port),
                }
            }
        };
        assert_eq!(connect_first(alternate(addresses.into_iter()), connect).await.unwrap(), 2);
        assert_eq!(*tried.lock().unwrap(), [(1, 0), (3, 250), (2, 250)]);
        let refused = connect_first(vec![addresses[2]], connect).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        assert!(connect_first(Vec::new(), connect).await.is_err());
    }
}
