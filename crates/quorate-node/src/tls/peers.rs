//! Mutual TLS between members.
//!
//! It wraps the streams that the transport gets, because the TLS of the gRPC library cannot replace certificates while it runs. All
//! files become one value, which is replaced as a whole, and each handshake uses the current one.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _};
use quorate_grpc::{Certificate, Connection, Connector, Incoming, certificate_name, hang_up, machine_name};
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use webpki::EndEntityCert;

use super::credentials::{Credentials, parse_all};
use super::expiry::{CertificateExpiry, ChainLink};
use super::files::{Reloaded, TlsError, TlsFiles, decode_chain};
use super::revocation::ListExpiry;
use super::{RELOAD_INTERVAL, describe, explain, formats, invalid, provider};

/// A name in the certificate of every node. A dialer may not know yet which node it reaches, but the TLS library requires a
/// name. The handshake of the transport then checks the name of the node.
pub(super) const ANY_NODE: &str = "node.quorate";

/// TLS as the files of this node say.
pub(crate) struct PeerTls(Reloaded<Configs>);

/// What the files contain, ready for handshakes. All of it changes together.
struct Configs {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    verifier: Arc<dyn ClientCertVerifier>,
    cluster: String,
    authorities: Arc<[ChainLink]>,
    expiry: CertificateExpiry,
    list_expiry: Option<ListExpiry>,
}

impl PeerTls {
    pub(crate) fn open(id: u64, files: &TlsFiles) -> Result<Arc<Self>, TlsError> {
        let paths = [&files.cert, &files.key, &files.ca].into_iter().chain(&files.crl);
        let paths: Vec<PathBuf> = paths.cloned().collect();
        let files = files.clone();
        Reloaded::open(paths, move |contents, _| Configs::new(id, &files, contents)).map(Self).map(Arc::new)
    }

    /// Reads the files again. Returns whether the certificates changed.
    pub(crate) fn reload(&self) -> Result<bool, TlsError> {
        self.0.reload()
    }

    /// Returns whether the last change was long enough ago for requests on older connections to be finished.
    /// Only then does the node close connections whose certificates it no longer trusts.
    pub(crate) fn is_settled(&self) -> bool {
        self.0.age() >= RELOAD_INTERVAL
    }

    /// Returns whether a certificate that was accepted earlier would still be. Its expiry does not count: a cluster
    /// whose certificates expire should not lose all its connections at that moment. New handshakes do fail from then on.
    pub(crate) fn trusts(&self, certificate: &Certificate) -> bool {
        let chain: Vec<CertificateDer<'_>> =
            certificate.chain.iter().map(|der| der.as_slice().into()).collect();
        let configs = self.0.current();
        configs.cluster == certificate.cluster
            && chain.split_first().is_some_and(|(own, more)| {
                let at = UnixTime::since_unix_epoch(Duration::from_secs(certificate.verified_at));
                configs.verifier.verify_client_cert(own, more, at).is_ok()
            })
    }

    /// What the operator should know.
    pub(crate) fn alarms(&self) -> Vec<String> {
        let of_lists = self.0.current().list_expiry.as_ref().and_then(ListExpiry::alarm);
        self.0.alarm("node's", self.expiry()).into_iter().chain(of_lists).collect()
    }

    pub(crate) fn expiry(&self) -> CertificateExpiry {
        self.0.current().expiry
    }

    pub(super) fn authorities(&self) -> Arc<[ChainLink]> {
        self.0.current().authorities.clone()
    }

    async fn accept(&self, connection: Connection) -> io::Result<Connection> {
        let configs = self.0.current();
        match configs.acceptor.accept(connection.stream).into_fallible().await {
            Ok(stream) => {
                let certificate = configs.certificate(stream.get_ref().1.peer_certificates())?;
                Ok(Connection { stream: Box::new(stream), certificate: Some(certificate) })
            }
            Err((error, mut stream)) => {
                // The dialer has sent its first message already. Without this, it would see a broken connection
                // instead of the reason.
                hang_up(&mut stream).await;
                Err(explain(error))
            }
        }
    }

    async fn connect(&self, connection: Connection) -> io::Result<Connection> {
        let configs = self.0.current();
        let name = ServerName::try_from(ANY_NODE).map_err(invalid)?;
        let stream = configs.connector.connect(name, connection.stream).await.map_err(explain)?;
        let certificate = configs.certificate(stream.get_ref().1.peer_certificates())?;
        Ok(Connection { stream: Box::new(stream), certificate: Some(certificate) })
    }

    /// Adds TLS to accepted connections.
    pub(crate) fn secure(
        self: Arc<Self>,
        incoming: impl Stream<Item = io::Result<Incoming>> + Send + 'static,
    ) -> impl Stream<Item = io::Result<Incoming>> + Send + 'static {
        incoming.map(move |incoming| {
            let Incoming { connection, address } = incoming?;
            let tls = self.clone();
            let connection = Box::pin(async move { tls.accept(connection.await?).await });
            Ok(Incoming { connection, address })
        })
    }
}

/// Connects with TLS over TCP.
pub(crate) struct PeerConnector(pub(crate) Arc<PeerTls>, pub(crate) Arc<dyn Connector>);

impl Connector for PeerConnector {
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Connection>> {
        let (tls, plain) = (self.0.clone(), self.1.connect(address));
        Box::pin(async move { tls.connect(plain.await?).await })
    }
}

impl Configs {
    fn new(id: u64, files: &TlsFiles, contents: &[Vec<u8>]) -> Result<Self, TlsError> {
        let content = |index: usize| contents.get(index).map_or(&[][..], Vec::as_slice);
        let trusted = decode_chain(&files.ca, content(2))?;
        let authorities: Arc<[ChainLink]> =
            parse_all(&files.ca, &trusted)?.iter().map(ChainLink::new).collect();
        let credentials = Credentials::load((&files.cert, content(0)), (&files.key, content(1)))?;
        credentials.expiry(&authorities).chain_validity().check(&files.cert)?;
        let mut roots = RootCertStore::empty();
        for ca in trusted {
            roots.add(ca).map_err(|error| TlsError::new(&files.ca, error))?;
        }
        let roots = Arc::new(roots);
        let revoked: Vec<CertificateRevocationListDer<'static>> = match &files.crl {
            Some(file) => formats::lists(content(3)).map_err(|cause| TlsError::new(file, cause))?,
            None => Vec::new(),
        };
        let list_expiry = files.crl.as_ref().and_then(|file| ListExpiry::of(file, &revoked));
        let crl_error = |error| TlsError::new(files.crl.as_ref().unwrap_or(&files.ca), error);

        let provider = provider();
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .with_crls(revoked.clone())
            .build()
            .map_err(crl_error)?;
        let of_servers = WebPkiServerVerifier::builder_with_provider(roots, provider.clone())
            .with_crls(revoked)
            .build()
            .map_err(crl_error)?;
        let cluster = check(id, credentials.chain(), verifier.as_ref(), of_servers.as_ref())
            .map_err(|cause| TlsError::new(&files.cert, cause))?;
        let expiry = credentials.expiry(&authorities);

        let key_error = |error| TlsError::new(&files.key, describe(&error));
        let versions = &[&rustls::version::TLS13];
        let mut server = ServerConfig::builder_with_details(provider.clone(), Arc::new(super::HostClock))
            .with_protocol_versions(versions)
            .map_err(key_error)?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(credentials.resolver());
        // A resumed session is not verified again, so a revoked certificate would remain usable.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let mut client = ClientConfig::builder_with_details(provider, Arc::new(super::HostClock))
            .with_protocol_versions(versions)
            .map_err(key_error)?
            .with_webpki_verifier(of_servers)
            .with_client_cert_resolver(credentials.resolver());
        client.resumption = Resumption::disabled();
        let (acceptor, connector) = (Arc::new(server).into(), Arc::new(client).into());
        Ok(Self { acceptor, connector, verifier, cluster, authorities, expiry, list_expiry })
    }

    fn certificate(&self, chain: Option<&[CertificateDer<'_>]>) -> io::Result<Certificate> {
        let chain = chain.unwrap_or_default();
        let own = chain.first().ok_or_else(|| invalid("the other end has no certificate"))?;
        Ok(Certificate {
            names: names(own).map_err(invalid)?,
            cluster: self.cluster.clone(),
            chain: chain.iter().map(|der| der.to_vec()).collect(),
            verified_at: super::now().as_secs(),
        })
    }
}

/// Checks the contents of the files as node `id` does at its start, without using them.
pub(super) fn verify(id: u64, files: &TlsFiles, contents: &[Vec<u8>]) -> Result<CertificateExpiry, TlsError> {
    Configs::new(id, files, contents).map(|configs| configs.expiry)
}

/// Checks this node's certificate as its peers will. Returns the name of the cluster in it.
fn check(
    id: u64,
    chain: &[CertificateDer<'_>],
    of_clients: &dyn ClientCertVerifier,
    of_servers: &dyn ServerCertVerifier,
) -> Result<String, String> {
    let (own, more) = chain.split_first().ok_or("it is empty")?;
    let names = names(own)?;
    let cluster = names.iter().find_map(|name| cluster_of(id, name));
    let cluster = cluster.ok_or_else(|| {
        let wanted = certificate_name(&id.to_string(), "CLUSTER");
        let found = if names.is_empty() { "no name".to_owned() } else { names.join(", ") };
        format!("node {id} needs a certificate with the DNS names {wanted} and {ANY_NODE}, for TLS servers and clients; this one is for {found}")
    })?;
    let now = super::now();
    let wrong = |error| format!("other nodes would reject it: {}", describe(&error));
    of_clients.verify_client_cert(own, more, now).map_err(wrong)?;
    let any_node = ServerName::try_from(ANY_NODE).map_err(|error| error.to_string())?;
    of_servers.verify_server_cert(own, more, &any_node, &[], now).map_err(wrong)?;
    Ok(cluster)
}

/// The cluster in a certificate's name, if the name is that of this node, or the one that all nodes of its machine share.
fn cluster_of(id: u64, name: &str) -> Option<String> {
    let name = name.to_ascii_lowercase();
    let cluster = name.split('.').nth(1)?;
    let id = id.to_string();
    let is_ours =
        name == certificate_name(&id, cluster) || Some(&name) == machine_name(&id, cluster).as_ref();
    is_ours.then(|| cluster.to_owned())
}

fn names(certificate: &CertificateDer<'_>) -> Result<Vec<String>, String> {
    let certificate = EndEntityCert::try_from(certificate).map_err(|error| error.to_string())?;
    Ok(certificate.valid_dns_names().map(str::to_owned).collect())
}
