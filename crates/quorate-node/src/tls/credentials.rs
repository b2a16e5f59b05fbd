//! The certificate and the key that a node presents. Members and HTTPS load them with the same checks.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use x509_parser::prelude::{X509Certificate, X509Error, X509Version};

use super::expiry::{self, CertificateExpiry, ChainLink};
use super::files::{TlsError, decode_chain, decode_key};
use super::{algorithms, describe, provider};

/// A chain of certificates, and its private key.
pub(super) struct Credentials {
    certified: Arc<CertifiedKey>,
    own: ChainLink,
    following: Vec<ChainLink>,
}

impl Credentials {
    /// Decodes and checks the contents of both files, except for the dates.
    pub(super) fn load(
        (cert_file, cert): (&Path, &[u8]),
        (key_file, key): (&Path, &[u8]),
    ) -> Result<Self, TlsError> {
        let chain = decode_chain(cert_file, cert)?;
        let parsed = parse_all(cert_file, &chain)?;
        let Some((own, following)) = parsed.split_first() else {
            return Err(TlsError::new(cert_file, "it holds no certificate"));
        };
        check_form(own, following).map_err(|cause| TlsError::new(cert_file, cause))?;
        let own = ChainLink::new(own);
        let following: Vec<ChainLink> = following.iter().map(ChainLink::new).collect();
        drop(parsed);

        let key = decode_key(key_file, key)?;
        let signer = provider().key_provider.load_private_key(key.clone_key());
        let signer = signer.map_err(|_| TlsError::new(key_file, algorithms::unsupported_key(&key)))?;
        let certified = CertifiedKey::new(chain, signer);
        match certified.keys_match() {
            // The provider of an application may not show the public key.
            Ok(()) | Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::Unknown)) => {}
            Err(error @ rustls::Error::InconsistentKeys(_)) => {
                return Err(TlsError::new(key_file, describe(&error)));
            }
            Err(error) => return Err(TlsError::new(cert_file, describe(&error))),
        }
        Ok(Self { certified: Arc::new(certified), own, following })
    }

    pub(super) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.certified.cert
    }

    /// Presents the chain in each handshake.
    pub(super) fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(self.certified.clone().into())
    }

    pub(super) fn expiry(&self, trusted: &[ChainLink]) -> CertificateExpiry {
        CertificateExpiry::of(&self.own, &self.following, trusted)
    }
}

pub(super) fn parse_all<'a>(
    file: &Path,
    certificates: &'a [CertificateDer<'_>],
) -> Result<Vec<X509Certificate<'a>>, TlsError> {
    let mut parsed = Vec::new();
    for (number, der) in (1_usize..).zip(certificates) {
        let damaged =
            |error: X509Error| TlsError::new(file, format!("certificate {number} in it is damaged: {error}"));
        parsed.push(expiry::parse(der).map_err(damaged)?);
    }
    Ok(parsed)
}

/// Names two mistakes that the TLS library would report as a wrong key.
fn check_form(own: &X509Certificate<'_>, following: &[X509Certificate<'_>]) -> Result<(), &'static str> {
    if own.is_ca() && following.iter().any(|other| !other.is_ca() && other.issuer() != other.subject()) {
        return Err("its first certificate is that of an authority; put the certificate of the node first");
    }
    if own.version() != X509Version::V3 {
        return Err(
            "the certificate is older than X.509 version 3; issue one with a subjectAltName extension",
        );
    }
    Ok(())
}
