//! Real sockets between clients and servers. They have other options than the sockets between members.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream;
use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use quorate_grpc::{Connection, Duplex, Incoming};
use tokio::net::{TcpListener, TcpStream};
use tower_service::Service as _;

use crate::Listener;

/// Maximum number of bytes that wait in the system to be sent. Without a limit, a slow reader holds megabytes there, which count
/// against the memory of a container.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 64 * 1024;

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
        if let Err(error) = tcp.set_nodelay(true) {
            tracing::debug!(%error, "cannot set TCP_NODELAY; responses on this connection may be delayed");
        }
        #[cfg(target_os = "linux")]
        if let Err(error) = socket2::SockRef::from(&tcp).set_tcp_notsent_lowat(UNSENT_BYTES_MAX) {
            tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT; this connection may use more memory");
        }
        Ok(Connection::unsecured(tcp))
    };
    Ok(Incoming { connection: Box::pin(connection), address: client.to_string() })
}

pub(super) fn connect(server: Uri, timeout: Duration) -> Connecting {
    let mut connector = HttpConnector::new();
    connector.set_connect_timeout(Some(timeout));
    connector.set_nodelay(true);
    Box::pin(async move {
        let tcp = connector.call(server).await.map_err(io::Error::other)?.into_inner();
        let peer = tcp.peer_addr()?.ip();
        Ok((Box::new(tcp) as Box<dyn Duplex>, peer))
    })
}
