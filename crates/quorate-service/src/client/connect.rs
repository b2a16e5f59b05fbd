//! Connections of the client, with TLS if it was given an authority to trust.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use hyper::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection};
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
    tls: Option<ClientTls>,
    /// Whether requests have an access token. Without TLS, it goes only to servers on this machine.
    has_token: bool,
}

/// A connection, with or without TLS.
pub(super) struct ClientStream(Box<dyn Duplex>);

impl Connect {
    pub(super) fn new(tls: Option<ClientTls>, has_token: bool) -> Self {
        Self { tls, has_token }
    }
}

impl Service<Uri> for Connect {
    type Response = TokioIo<ClientStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let host = uri.host().unwrap_or_default().to_owned();
        let connecting = Host::default().connect_to_server(uri, CONNECT_TIMEOUT);
        let (tls, has_token) = (self.tls.clone(), self.has_token);
        Box::pin(async move {
            let (tcp, peer) = connecting.await?;
            let Some(tls) = tls else {
                if has_token && is_exposed(peer) {
                    return Err(io::Error::other(READABLE));
                }
                return Ok(TokioIo::new(ClientStream(tcp)));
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
