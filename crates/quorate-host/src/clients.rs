//! Real sockets between clients and servers. They have other options than the sockets between members.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream;
use quorate_grpc::{Connection, Duplex, Incoming, Resolver};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};

use crate::Listener;

/// Maximum number of bytes that wait in the system to be sent. Without a limit, a slow reader holds megabytes there, which count
/// against the memory of a container.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 64 * 1024;

/// Time after which a connection ends if the other machine acknowledges nothing. Linux also ends that of a client which does not read,
/// so this must not be shorter than the pause that a service allows.
pub(super) const VANISHED_AFTER: Duration = Duration::from_secs(60);

/// An attempt to connect to a server. It yields the connection, and the address that the server's name resolved to.
pub type Connecting = BoxFuture<'static, io::Result<(Box<dyn Duplex>, IpAddr)>>;

impl Listener {
    /// Accepts clients on a bound socket. A connection belongs to the runtime that awaits it, which may be another one than that
    /// of the listener.
    pub fn for_clients(listener: TcpListener) -> Self {
        let address = listener.local_addr().unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into());
        let incoming =
            stream::unfold(listener, |listener| async { Some((accept(&listener).await, listener)) });
        Self { address, incoming: Box::pin(incoming) }
    }
}

async fn accept(listener: &TcpListener) -> io::Result<Incoming> {
    let (tcp, client) = listener.accept().await?;
    let tcp = tcp.into_std()?;
    let connection = async move {
        let tcp = TcpStream::from_std(tcp)?;
        set_options(&tcp);
        #[cfg(target_os = "linux")]
        if let Err(error) = SockRef::from(&tcp).set_tcp_notsent_lowat(UNSENT_BYTES_MAX) {
            tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT; this connection may use more memory");
        }
        Ok(Connection::unsecured(tcp))
    };
    Ok(Incoming { connection: Box::pin(connection), address: client.to_string() })
}

pub(super) fn connect(server: String, timeout: Duration) -> Connecting {
    Box::pin(async move {
        let connect =
            |address| async move { tokio::time::timeout(timeout, TcpStream::connect(address)).await? };
        let tcp = Resolver::system().connect(&server, connect).await?;
        set_options(&tcp);
        let peer = tcp.peer_addr()?.ip();
        Ok((Box::new(tcp) as Box<dyn Duplex>, peer))
    })
}

/// Keepalive notices a vanished machine only on an idle connection. While data is in flight, such as the progress events of a watch, the
/// system would send it again for a quarter of an hour. The user timeout limits that.
fn set_options(tcp: &TcpStream) {
    let socket = SockRef::from(tcp);
    let keepalive = TcpKeepalive::new().with_time(VANISHED_AFTER / 2);
    #[cfg(any(target_os = "linux", target_os = "macos", target_os = "freebsd"))]
    let keepalive = keepalive.with_interval(VANISHED_AFTER / 6).with_retries(3);
    let result = tcp.set_nodelay(true).and(socket.set_tcp_keepalive(&keepalive));
    #[cfg(target_os = "linux")]
    let result = result.and(socket.set_tcp_user_timeout(Some(VANISHED_AFTER)));
    if let Err(error) = result {
        tracing::debug!(%error, "cannot set the options of a connection; it may be slow, or outlast its peer");
    }
}
