//! Connections of the client, with TLS if it was given an authority to trust.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use hyper::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use quorate_host::{Duplex, Host};
use quorate_node::tls::ClientTls;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::timeout;
use tower_service::Service;

use super::http::CONNECT_TIMEOUT;

/// Why a token is not sent.
const READABLE: &str = "others could read the access token on the way; connect over HTTPS, with --ca";

/// Connects to the server in a URI. The URIs always say `http`: whether to use TLS depends on the client alone.
#[derive(Debug, Clone)]
pub(super) struct Connect {
    tcp: HttpConnector,
    tls: Option<ClientTls>,
    /// Whether requests have an access token. Without TLS, it goes only to servers on this machine.
    has_token: bool,
}

/// A connection, with or without TLS.
pub(super) struct ClientStream(Box<dyn Duplex>);

impl Connect {
    pub(super) fn new(tls: Option<ClientTls>, has_token: bool) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_nodelay(true);
        Self { tcp, tls, has_token }
    }
}

impl Service<Uri> for Connect {
    type Response = TokioIo<ClientStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tcp.poll_ready(context).map_err(io::Error::other)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let site = Host::default();
        if site.is_simulated() {
            let connecting =
                site.connector().connect(uri.authority().map(ToString::to_string).unwrap_or_default());
            return Box::pin(async {
                Ok(TokioIo::new(ClientStream(timeout(CONNECT_TIMEOUT, connecting).await??.stream)))
            });
        }
        let host = uri.host().unwrap_or_default().to_owned();
        let (connecting, tls, has_token) = (self.tcp.call(uri), self.tls.clone(), self.has_token);
        Box::pin(async move {
            let tcp = connecting.await.map_err(io::Error::other)?.into_inner();
            let Some(tls) = tls else {
                if has_token && is_exposed(tcp.peer_addr()?.ip()) {
                    return Err(io::Error::other(READABLE));
                }
                return Ok(TokioIo::new(ClientStream(Box::new(tcp))));
            };
            let stream = timeout(CONNECT_TIMEOUT, tls.connect(&host, tcp)).await??;
            Ok(TokioIo::new(ClientStream(Box::new(stream))))
        })
    }
}

/// Whether others may see what is sent to this address without TLS.
fn is_exposed(peer: IpAddr) -> bool {
    !peer.to_canonical().is_loopback()
}

impl Connection for ClientStream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buf)
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_machine_gets_a_token_without_tls() {
        for (peer, exposed) in [
            ("127.0.0.1", false),
            ("::1", false),
            ("::ffff:127.0.0.1", false),
            ("10.0.0.1", true),
            ("fe80::1", true),
        ] {
            assert_eq!(is_exposed(peer.parse().unwrap()), exposed, "{peer}");
        }
    }
}
