//! TLS between an application and its clients: only the server has a certificate.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::credentials::Credentials;
use super::expiry::CertificateExpiry;
use super::files::{Reloaded, TlsError, decode_chain};
use super::peers::PeerTls;
use super::{describe, explain, invalid, provider};

/// Many proxies use only TLS 1.2 unless they are configured otherwise.
const VERSIONS: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13, &rustls::version::TLS12];

/// TLS for a listener that serves clients. Reads its files again when they change, at most every five seconds.
#[derive(Clone)]
pub struct ServerTls(Arc<Reloaded<Serving>>);

struct Serving {
    acceptor: TlsAcceptor,
    credentials: Credentials,
}

/// TLS for connections to servers. Reads its file again when it changes, at most every five seconds.
#[derive(Clone)]
pub struct ClientTls(Arc<Reloaded<TlsConnector>>);

impl std::fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ServerTls")
    }
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientTls")
    }
}

/// A connection with TLS.
#[derive(Debug)]
pub struct SecureStream<S>(Box<TlsStream<S>>);

impl ServerTls {
    /// Serves with this certificate, which may be followed by intermediate ones, and its private key. A reload never replaces a valid certificate by
    /// one that is not valid now.
    ///
    /// # Errors
    ///
    /// If a file cannot be used.
    pub fn open(cert: &Path, key: &Path) -> Result<Self, TlsError> {
        let files: Vec<PathBuf> = vec![cert.to_owned(), key.to_owned()];
        let (cert, key) = (cert.to_owned(), key.to_owned());
        let make = move |contents: &[Vec<u8>], in_use: Option<&Serving>| {
            let content = |index: usize| contents.get(index).map_or(&[][..], Vec::as_slice);
            let credentials = Credentials::load((&cert, content(0)), (&key, content(1)))?;
            let check =
                |credentials: &Credentials| credentials.expiry(&[]).chain_and_authority().check(&cert);
            // A start only raises the alarm. The node can still vote, and it does not know which authorities its clients trust.
            if let Err(error) = check(&credentials) {
                if in_use.is_some_and(|serving| check(&serving.credentials).is_ok()) {
                    return Err(error);
                }
                tracing::warn!(%error, "clients may reject the HTTPS certificate");
            }

            let config = ServerConfig::builder_with_details(provider(), Arc::new(super::HostClock))
                .with_protocol_versions(VERSIONS)
                .map_err(|error| TlsError::new(&cert, describe(&error)))?
                .with_no_client_auth()
                .with_cert_resolver(credentials.resolver());
            Ok(Serving { acceptor: Arc::new(config).into(), credentials })
        };
        Ok(Self(Arc::new(Reloaded::open(files, make)?)))
    }

    /// The text of the alarm about the HTTPS certificate, if there is one.
    pub(crate) fn alarm(&self, peers: Option<&PeerTls>) -> Option<String> {
        self.0.alarm("HTTPS", self.expiry(peers))
    }

    /// HTTPS has no file with authorities, but often shares its authority with the members.
    pub(crate) fn expiry(&self, peers: Option<&PeerTls>) -> CertificateExpiry {
        self.0.current().credentials.expiry(&peers.map(PeerTls::authorities).unwrap_or_default())
    }

    /// Reads the files again now.
    ///
    /// # Errors
    ///
    /// If a file cannot be used. The old ones then remain in use.
    pub async fn reload(&self) -> Result<(), TlsError> {
        let files = self.0.clone();
        // An error of the task means that the runtime is shutting down.
        TokioRuntime::spawn_blocking(move || files.reload()).await.unwrap_or(Ok(false)).map(drop)
    }

    /// Performs the handshake with a client. Limit its time: a client may never complete it.
    ///
    /// # Errors
    ///
    /// If the client does not use TLS 1.3 or 1.2, or does not trust the certificate.
    pub async fn accept<S>(&self, stream: S) -> io::Result<SecureStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = self.0.fresh().await.acceptor.accept(stream).await.map_err(explain)?;
        Ok(SecureStream(Box::new(stream.into())))
    }
}

impl ClientTls {
    /// Trusts servers with a certificate of the authorities in this file.
    ///
    /// # Errors
    ///
    /// If the file cannot be used.
    pub fn open(ca: &Path) -> Result<Self, TlsError> {
        let file = ca.to_owned();
        let make = move |contents: &[Vec<u8>], _: Option<&TlsConnector>| {
            let content = contents.first().map_or(&[][..], Vec::as_slice);
            let mut roots = RootCertStore::empty();
            for ca in decode_chain(&file, content)? {
                roots.add(ca).map_err(|error| TlsError::new(&file, error))?;
            }
            let config = ClientConfig::builder_with_details(provider(), Arc::new(super::HostClock))
                .with_protocol_versions(VERSIONS)
                .map_err(|error| TlsError::new(&file, error))?
                .with_root_certificates(roots)
                .with_no_client_auth();
            Ok(Arc::new(config).into())
        };
        Ok(Self(Arc::new(Reloaded::open(vec![ca.to_owned()], make)?)))
    }

    /// Performs the handshake with the server `host`, a name or an IP address, which its certificate must have.
    ///
    /// # Errors
    ///
    /// If the server does not use TLS 1.3 or 1.2, or its certificate is not trusted.
    pub async fn connect<S>(&self, host: &str, stream: S) -> io::Result<SecureStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let host = host.trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(host).map_err(invalid)?;
        let stream = self.0.fresh().await.connect(name, stream).await.map_err(explain)?;
        Ok(SecureStream(Box::new(stream.into())))
    }
}

impl<S> SecureStream<S> {
    fn inner(&mut self) -> Pin<&mut TlsStream<S>>
    where
        S: Unpin,
    {
        Pin::new(&mut *self.0)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for SecureStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.inner().poll_read(cx, buf)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for SecureStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.inner().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.inner().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_shutdown(cx)
    }
}
