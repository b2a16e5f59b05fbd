//! A certificate authority for the nodes of a cluster.

use std::path::Path;
use std::time::Duration;

use quorate_grpc::{certificate_name, machine_name};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber, date_time_ymd,
};
use webpki::EndEntityCert;

use super::files::TlsError;
use super::formats;
use super::peers::ANY_NODE;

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

impl Authority {
    /// Creates an authority with a new key.
    ///
    /// # Errors
    ///
    /// If the system provides no random numbers.
    pub fn create() -> Result<Self, String> {
        let key = new_key()?;
        Ok(Self { key })
    }

    /// Loads an authority from its key in PEM format.
    ///
    /// # Errors
    ///
    /// If the text is not a private key.
    pub fn from_key(pem: &str) -> Result<Self, String> {
        Self::decode(pem.as_bytes())
    }

    /// Loads an authority from a file with its key, in PEM or DER. Blocks.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or holds no private key.
    pub fn open(key: &Path) -> Result<Self, TlsError> {
        Self::decode(&formats::read(key)?).map_err(|cause| TlsError::new(key, cause))
    }

    fn decode(content: &[u8]) -> Result<Self, String> {
        let key = KeyPair::try_from(&formats::key(content)?)
            .map_err(|_| "it is not a private key in PKCS #8 with which certificates can be signed")?;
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
    pub fn certificate(&self) -> Result<String, String> {
        let mut params = self.params();
        [params.not_before, params.not_after] =
            period(AUTHORITY_DAYS).map(|time| date_time_ymd(1970, 1, 1) + time);
        let certificate = params.self_signed(&self.key).map_err(|error| error.to_string())?;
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
    pub fn issue(&self, id: u64, cluster: &str, hosts: &[String], days: u32) -> Result<Issued, String> {
        let is_label = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if cluster.is_empty() || cluster.len() > 63 || !cluster.chars().all(is_label) {
            return Err(format!(
                "the cluster name {cluster:?} must have 1 to 63 lower-case letters, digits or hyphens"
            ));
        }
        let name = certificate_name(&id.to_string(), cluster);
        // All nodes share the name `ANY_NODE`, because a dialer may not know yet which node it reaches.
        let mut names = vec![name.clone(), ANY_NODE.to_owned()];
        // `machine_name` takes a node id, and drops its last six digits to get the number of the machine.
        names.extend(machine_name(&format!("{id}000000"), cluster));
        names.extend_from_slice(hosts);
        let mut params = CertificateParams::new(names).map_err(|error| format!("{hosts:?}: {error}"))?;
        [params.not_before, params.not_after] = period(days).map(|time| date_time_ymd(1970, 1, 1) + time);
        params.distinguished_name.push(DnType::CommonName, name);
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = new_key()?;
        let issuer = Issuer::new(self.params(), &self.key);
        let certificate = params.signed_by(&key, &issuer).map_err(|error| error.to_string())?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// Returns a revocation list with exactly these certificates, each in PEM format.
    ///
    /// # Errors
    ///
    /// If a text is not a certificate.
    pub fn revoke<T: AsRef<str>>(&self, certificates: &[T]) -> Result<String, String> {
        let serials = certificates.iter().map(|pem| serial(pem.as_ref().as_bytes()));
        let serials = serials.collect::<Result<_, _>>();
        self.list(serials.map_err(|cause| format!("cannot revoke a certificate: {cause}"))?)
    }

    /// As [`revoke`](Self::revoke), with the certificates in these files, each in PEM or DER. Blocks.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, or holds no certificate.
    pub fn revoke_files<T: AsRef<Path>>(&self, files: &[T]) -> Result<String, String> {
        let read = |file: &Path| serial(&formats::read(file)?).map_err(|cause| TlsError::new(file, cause));
        let serials = files.iter().map(|file| read(file.as_ref())).collect::<Result<_, _>>();
        self.list(serials.map_err(|error| error.to_string())?)
    }

    fn list(&self, serials: Vec<SerialNumber>) -> Result<String, String> {
        let now = Duration::from_secs(super::now().as_secs());
        let revoked = serials.into_iter().map(|serial_number| RevokedCertParams {
            serial_number,
            revocation_time: date_time_ymd(1970, 1, 1) + now,
            reason_code: None,
            invalidity_date: None,
        });
        let [this_update, next_update] = period(AUTHORITY_DAYS).map(|time| date_time_ymd(1970, 1, 1) + time);
        let list = CertificateRevocationListParams {
            this_update,
            next_update,
            // Later lists need a greater number. Two lists from the same second get the same one.
            crl_number: now.as_secs().into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list =
            list.signed_by(&Issuer::new(self.params(), &self.key)).map_err(|error| error.to_string())?;
        list.pem().map_err(|error| error.to_string())
    }

    /// The parameters of the authority's certificate. They follow from the key, so that the key is enough to issue.
    fn params(&self) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // Each authority needs a name of its own: certificates and revocation lists refer to it by name.
        let key_id = params.key_identifier(&self.key);
        let id: String = key_id.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, format!("Quorate CA {id}"));
        params
    }
}

/// The serial number of the first certificate. Those that follow it are its issuers.
fn serial(content: &[u8]) -> Result<SerialNumber, String> {
    let chain = formats::certificates(content)?;
    let first = chain.first().and_then(|der| EndEntityCert::try_from(der).ok());
    Ok(SerialNumber::from_slice(first.ok_or("the certificate is damaged")?.serial()))
}

/// The start and the end of a period from now on, since 1970. It begins a day earlier, because clocks differ.
fn period(days: u32) -> [Duration; 2] {
    let now = Duration::from_secs(super::now().as_secs());
    [now.saturating_sub(DAY), now.saturating_add(DAY.saturating_mul(days))]
}

/// A key on the curve P-256. The default of `rcgen` is P-384, with which each handshake takes several times as long.
fn new_key() -> Result<KeyPair, String> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(|error| error.to_string())
}
