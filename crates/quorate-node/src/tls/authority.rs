//! A certificate authority for the nodes of a cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use quorate_grpc::{certificate_name, machine_name};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::pki_types::{DnsName, PrivateKeyDer};
use x509_parser::x509::X509Name;

use super::files::{TlsError, TlsFiles, decode_key};
use super::peers::{self, ANY_NODE};
use super::revocation::Revocations;
use super::{algorithms, formats};
use crate::util::secret::shown;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// How long the certificate of an authority is valid, in days.
const AUTHORITY_DAYS: u32 = 3650;

/// A certificate authority (CA), which issues certificates for the nodes of a cluster.
///
/// Anyone with its key can add nodes to the cluster, so do not store the key on the nodes.
pub struct Authority {
    key: KeyPair,
}

/// A certificate and its private key, in PEM format.
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// The private key. Keep it secret.
    pub key: String,
}

/// Why an authority cannot do what was asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AuthorityError {
    /// The name of the cluster is not a label of a DNS name.
    #[error("the cluster name {0:?} must have 1 to 63 lower-case letters, digits or hyphens")]
    ClusterName(String),
    /// No client would match this host.
    #[error(
        "the host {0:?} is neither a DNS name nor an IP address; give it without a scheme, a port, brackets or a final dot, such as \
         node1.example.com, *.example.com, 10.0.0.1 or ::1"
    )]
    Host(String),
    /// A key, a certificate or a list cannot be used.
    #[error(transparent)]
    Input(#[from] TlsError),
    /// The cryptography has failed, for example because the system provides no random numbers.
    #[error("cannot create a key or a signature: {0}")]
    Cryptography(String),
}

impl Issued {
    /// Checks the certificate and the key as node `id` and its peers will, if they trust the authorities in the file `ca`. Blocks.
    ///
    /// Returns the number of whole days until the certificate of the issuing authority expires, if that is before this one does.
    ///
    /// # Errors
    ///
    /// If the file cannot be used, or the members would reject the certificate.
    pub fn verify(&self, id: u64, ca: &Path) -> Result<Option<u64>, TlsError> {
        let files = TlsFiles {
            cert: "the new certificate".into(),
            key: "the new key".into(),
            ca: ca.to_owned(),
            crl: None,
        };
        let contents = [self.certificate.clone().into(), self.key.clone().into(), formats::read(ca)?];
        let expiry = peers::verify(id, &files, &contents)?;
        Ok(expiry
            .authority
            .filter(|authority| authority.end < expiry.chain.end)
            .map(|authority| authority.days_left()))
    }
}

impl Authority {
    /// Creates an authority with a new key.
    ///
    /// # Errors
    ///
    /// If the system provides no random numbers.
    pub fn create() -> Result<Self, AuthorityError> {
        let key = new_key()?;
        Ok(Self { key })
    }

    /// Loads an authority from its key in PEM format.
    ///
    /// # Errors
    ///
    /// If the text is not a private key.
    pub fn from_key(pem: &str) -> Result<Self, TlsError> {
        Self::decode(Path::new("the key of the authority"), pem.as_bytes())
    }

    /// Loads an authority from a file with its key, in PEM or DER. Blocks.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or holds no private key.
    pub fn open(key: &Path) -> Result<Self, TlsError> {
        Self::decode(key, &formats::read(key)?)
    }

    fn decode(file: &Path, content: &[u8]) -> Result<Self, TlsError> {
        let der = decode_key(file, content)?;
        let key = KeyPair::try_from(&der).map_err(|_| match der {
            PrivateKeyDer::Pkcs8(_) => TlsError::new(file, algorithms::unsupported_key(&der)),
            _ => TlsError::new(file, "the private key is not in PKCS #8; convert it with `openssl pkey`"),
        })?;
        Ok(Self { key })
    }

    /// The private key, in PEM format.
    pub fn key(&self) -> String {
        self.key.serialize_pem()
    }

    /// Returns a certificate of the authority itself, in PEM format, which is valid for ten years from now. Nodes that trust
    /// it accept all certificates of this authority.
    ///
    /// # Errors
    ///
    /// If the certificate cannot be signed.
    pub fn certificate(&self) -> Result<String, AuthorityError> {
        let mut params = self.params();
        [params.not_before, params.not_after] =
            period(AUTHORITY_DAYS).map(|time| date_time_ymd(1970, 1, 1) + time);
        let certificate = params.self_signed(&self.key).map_err(failed)?;
        Ok(certificate.pem())
    }

    /// Issues a certificate for node `id` of the cluster with this name, valid for a number of days from now.
    ///
    /// It is also valid for each id that consists of `id` and six more digits, as `id_on_machine` assigns them to machine `id`.
    ///
    /// `hosts` are further names and IP addresses of the node, under which clients of the application reach it.
    ///
    /// # Errors
    ///
    /// If the name of the cluster or of a host cannot be in a certificate.
    pub fn issue(
        &self,
        id: u64,
        cluster: &str,
        hosts: &[String],
        days: u32,
    ) -> Result<Issued, AuthorityError> {
        let is_label = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if cluster.is_empty() || cluster.len() > 63 || !cluster.chars().all(is_label) {
            return Err(AuthorityError::ClusterName(shown(cluster).to_owned()));
        }
        if let Some(host) = hosts.iter().find(|host| !is_host(host)) {
            return Err(AuthorityError::Host(shown(host).to_owned()));
        }

        let name = certificate_name(&id.to_string(), cluster);
        // All nodes share the name `ANY_NODE`, because a dialer may not know yet which node it reaches.
        let mut names = vec![name.clone(), ANY_NODE.to_owned()];
        // `machine_name` takes a node id, and drops its last six digits to get the number of the machine.
        names.extend(machine_name(&format!("{id}000000"), cluster));
        names.extend_from_slice(hosts);
        let mut params = CertificateParams::new(names).map_err(failed)?;
        [params.not_before, params.not_after] = period(days).map(|time| date_time_ymd(1970, 1, 1) + time);
        params.distinguished_name.push(DnType::CommonName, name);
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = new_key()?;
        let issuer = Issuer::new(self.params(), &self.key);
        let certificate = params.signed_by(&key, &issuer).map_err(failed)?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// Returns a revocation list with exactly these certificates, each in PEM format. [`revocations`](Self::revocations) extends a list.
    ///
    /// # Errors
    ///
    /// If a text is not a certificate of this authority.
    pub fn revoke<T: AsRef<str>>(&self, certificates: &[T]) -> Result<String, AuthorityError> {
        let mut list = Revocations::new(self);
        for pem in certificates {
            list.add(Path::new("the certificate to revoke"), pem.as_ref().as_bytes())?;
        }
        list.sign()
    }

    /// Reads the revocation list in a file, to add certificates to it. The list is empty if the file does not exist. Blocks.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or holds no revocation list.
    pub fn revocations(&self, file: &Path) -> Result<Revocations<'_>, TlsError> {
        let mut list = Revocations::new(self);
        if quorate_host::fs::try_exists(file).map_err(|error| TlsError::new(file, error))? {
            list.read(file)?;
        }
        Ok(list)
    }

    /// Signs a list with these serial numbers, each with the time of its revocation.
    pub(super) fn sign_list(
        &self,
        number: u64,
        revoked: &BTreeMap<Vec<u8>, i64>,
    ) -> Result<String, AuthorityError> {
        // The times come from a file. The encoder panics on a year beyond 9999.
        let now = super::now().as_secs();
        let revoked = revoked.iter().map(|(serial, time)| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: date_time_ymd(1970, 1, 1) + Duration::from_secs(time.unsigned_abs().min(now)),
            reason_code: None,
            invalidity_date: None,
        });
        let [this_update, next_update] = period(AUTHORITY_DAYS).map(|time| date_time_ymd(1970, 1, 1) + time);
        let list = CertificateRevocationListParams {
            this_update,
            next_update,
            crl_number: number.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&Issuer::new(self.params(), &self.key)).map_err(failed)?;
        list.pem().map_err(failed)
    }

    /// The parameters of the authority's certificate. They follow from the key, so that the key is enough to issue.
    fn params(&self) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, self.name());
        params
    }

    /// Each authority needs a name of its own: certificates and revocation lists refer to it by name.
    fn name(&self) -> String {
        let key_id = CertificateParams::default().key_identifier(&self.key);
        let id: String = key_id.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        format!("Quorate CA {id}")
    }

    pub(super) fn has_name(&self, name: &X509Name<'_>) -> bool {
        name.iter_common_name().any(|common| common.as_slice() == self.name().as_bytes())
    }
}

/// Whether a client can match this entry of a certificate. Verifiers ignore a name with a final dot, and a wildcard before one label.
fn is_host(host: &str) -> bool {
    let name = host.strip_prefix("*.").filter(|rest| rest.contains('.')).unwrap_or(host);
    rustls::pki_types::IpAddr::try_from(host).is_ok()
        || DnsName::try_from(name).is_ok() && !name.ends_with('.')
}

fn failed(error: rcgen::Error) -> AuthorityError {
    AuthorityError::Cryptography(error.to_string())
}

/// The start and the end of a period from now on, since 1970. It begins a day earlier, because clocks differ.
fn period(days: u32) -> [Duration; 2] {
    let now = Duration::from_secs(super::now().as_secs());
    [now.saturating_sub(DAY), now.saturating_add(DAY.saturating_mul(days))]
}

/// A key on the curve P-256. The default of `rcgen` is P-384, with which each handshake takes several times as long.
fn new_key() -> Result<KeyPair, AuthorityError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)
}
