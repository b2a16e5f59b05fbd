//! TLS for the connections between members, with certificates that say which node each end is.
//!
//! ```no_run
//! use quorate_node::Node;
//! use quorate_node::tls::{Authority, TlsFiles};
//!
//! # fn example() -> Result<(), Box<dyn std::error::Error>> {
//! // Once, on a safe machine: an authority, and a certificate for each node.
//! let authority = Authority::create()?;
//! std::fs::write("ca.pem", authority.certificate()?)?;
//! let issued = authority.issue(1, "main", &[], 365)?;
//! std::fs::write("node-1.pem", issued.certificate)?;
//! std::fs::write("node-1.key", issued.key)?;
//!
//! // On the node:
//! let files = TlsFiles {
//!     cert: "node-1.pem".into(),
//!     key: "node-1.key".into(),
//!     ca: "ca.pem".into(),
//!     crl: None,
//! };
//! let builder = Node::builder(1, "data", "10.0.0.1:7401").tls(files);
//! # Ok(())
//! # }
//! ```
//!
//! # Names
//!
//! The certificate of node 3 has the DNS names `n3.main.quorate` and `node.quorate`. `main` is the name of the cluster, which the
//! operator chooses. It separates clusters that share a certificate authority (CA). A node reads it from its own
//! certificate, and accepts only peers with the same one. Certificates of another CA that also serve as peer certificates
//! need both names, and must be valid for TLS servers and clients.
//!
//! The random id of the cluster is not in the certificate. It does not exist before the cluster is bootstrapped, and it
//! changes when the cluster is restored or recovered. That is as safe: only the owner of the CA decides who is node 3 of
//! `main`, and both ends still compare the ids of cluster and data directory, over the connection that the certificates
//! secure. So a node needs no other certificate to join or to bootstrap.
//!
//! # Formats
//!
//! Certificates, keys and revocation lists may be in PEM or DER. Keys must not be encrypted. Members use TLS 1.3, and clients of
//! the application TLS 1.3 or 1.2.
//!
//! # Rotation
//!
//! A node reads the files again every five seconds, and on [`Node::reload_tls`](crate::Node::reload_tls). It checks new
//! files before it uses them. If they are unusable or not valid now, it logs a warning, raises an alarm, and continues with the old
//! ones. Otherwise it makes new connections, and then closes those old ones whose certificate is no longer trusted.
//!
//! To change the CA, first put the old and the new one in the `ca` file of every node, then replace the certificates, and
//! then remove the old CA. With a revocation list, the file needs one list for each CA.

mod algorithms;
mod authority;
mod clients;
mod credentials;
mod expiry;
mod files;
mod formats;
mod peers;
mod revocation;

use std::io;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

pub use self::authority::{Authority, AuthorityError, Issued};
pub use self::clients::{ClientTls, SecureStream, ServerTls};
pub(crate) use self::expiry::CertificateExpiry;
pub use self::files::{TlsError, TlsFiles};
#[doc(hidden)]
pub use self::formats::{FILE_BYTES_MAX, holds_credentials};
pub(crate) use self::peers::{PeerConnector, PeerTls};
pub use self::revocation::Revocations;
use quorate_host::Host;

/// Interval at which the files are read again, and time for requests to finish before their connection is closed.
pub(crate) const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The cryptography that the application has installed for its process, or else *ring*.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange yet; applications can install a provider that has"
)]
fn provider() -> Arc<CryptoProvider> {
    let installed = CryptoProvider::get_default().cloned();
    installed.unwrap_or_else(|| Arc::new(rustls::crypto::ring::default_provider()))
}

/// The wall clock of the host, for rustls.
#[derive(Debug)]
struct HostClock;

impl TimeProvider for HostClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(now())
    }
}

fn now() -> UnixTime {
    UnixTime::since_unix_epoch(Host::default().now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

fn invalid(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause)
}

/// Says what the other end did wrong, if it speaks another protocol.
fn explain(error: io::Error) -> io::Error {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    match cause {
        Some(rustls::Error::InvalidMessage(_)) => {
            invalid("the other end does not use TLS, and this one does")
        }
        Some(cause) => io::Error::new(error.kind(), describe(cause)),
        None => error,
    }
}

/// Names the cause of an error, and what to do, if it is a common mistake with certificates.
fn describe(error: &rustls::Error) -> String {
    use rustls::{CertificateError, Error};
    let text = error.to_string();
    match error {
        Error::InconsistentKeys(_) => "it is not the key of the certificate".to_owned(),
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "the certificate is from an authority that is not trusted here".to_owned()
        }
        Error::InvalidCertificate(CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id,
            ..
        }) => algorithms::unsupported_signature(signature_algorithm_id, None),
        Error::InvalidCertificate(CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
            signature_algorithm_id,
            public_key_algorithm_id,
        }) => algorithms::unsupported_signature(signature_algorithm_id, Some(public_key_algorithm_id)),
        _ if text.contains("CaUsedAsEndEntity") => {
            "the certificate is that of an authority; create another one for the server, with CA:FALSE"
                .to_owned()
        }
        _ => text,
    }
}
