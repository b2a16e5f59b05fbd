//! The dates of a certificate, of its intermediate certificates, and of the authority that issued them.

use std::path::Path;

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{ASN1Time, FromDer as _, ParsedExtension, X509Certificate, X509Error};

use super::files::TlsError;

/// Part of a certificate's lifetime that is left when the alarm begins: a tenth.
const WARN_BEFORE: i64 = 10;

const DAY_SECONDS: i64 = 24 * 3600;

/// When a certificate stops working.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CertificateExpiry {
    /// Of the certificate or the intermediate one that ends first.
    pub(super) chain: Lifetime,
    /// Of its authority, if a file of this node has that certificate. Members ignore these dates, but curl and browsers do not.
    pub(super) authority: Option<Lifetime>,
    /// The latest beginning in the chain, in seconds of Unix time.
    valid_from: i64,
}

/// The validity period of one certificate, in seconds of Unix time. It includes both ends.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lifetime {
    begin: i64,
    pub(super) end: i64,
}

/// What is needed of a certificate to find its issuer, and its dates.
#[derive(Debug, Clone)]
pub(super) struct ChainLink {
    subject: Vec<u8>,
    issuer: Vec<u8>,
    key_id: Option<Vec<u8>>,
    issuer_key_id: Option<Vec<u8>>,
    lifetime: Lifetime,
}

impl CertificateExpiry {
    /// Follows the issuers of `own`, through the certificates that follow it in its file and through the trusted authorities.
    ///
    /// Other certificates in these files do not count: a bundle may have expired authorities that issued nothing here.
    pub(super) fn of(own: &ChainLink, following: &[ChainLink], trusted: &[ChainLink]) -> Self {
        let mut expiry = Self { chain: own.lifetime, authority: None, valid_from: own.lifetime.begin };
        let mut link = own;
        // Authorities that have signed each other form a cycle.
        for _ in 0..following.len().saturating_add(trusted.len()) {
            if link.is_root() {
                break;
            }
            let anchor = link.issuer_among(trusted);
            let Some(issuer) = anchor.or_else(|| link.issuer_among(following)) else { break };
            if anchor.is_some() || issuer.is_root() || expiry.authority.is_some() {
                expiry.authority = Some(issuer.lifetime.or_earlier(expiry.authority));
            } else {
                expiry.chain = issuer.lifetime.or_earlier(Some(expiry.chain));
                expiry.valid_from = expiry.valid_from.max(issuer.lifetime.begin);
            }
            link = issuer;
        }
        expiry
    }

    /// Whole days until the certificate, an intermediate one or the authority expires.
    pub(crate) fn days_left(self) -> u64 {
        self.chain.or_earlier(self.authority).days_left()
    }

    /// Returns whether the chain has expired, so that every handshake fails.
    pub(crate) fn is_over(self) -> bool {
        self.chain.is_over()
    }

    /// The period in which members accept the certificate.
    pub(super) fn chain_validity(self) -> Lifetime {
        Lifetime { begin: self.valid_from, end: self.chain.end }
    }

    /// The period in which curl and browsers accept it.
    pub(super) fn chain_and_authority(self) -> Lifetime {
        let chain = self.chain_validity();
        let authority = self.authority.unwrap_or(chain);
        Lifetime { begin: chain.begin.max(authority.begin), end: chain.end.min(authority.end) }
    }

    /// The alarm about the authority. `whose` names the certificate, such as "HTTPS".
    pub(super) fn authority_alarm(self, whose: &str) -> Option<String> {
        let authority = self.authority.filter(|authority| authority.is_due())?;
        let state = match authority.is_over() {
            true => "has expired, so curl and browsers reject that certificate".to_owned(),
            false => format!("expires in {} days", authority.days_left()),
        };
        Some(format!("the authority (CA) of the {whose} certificate {state}; replace the CA"))
    }
}

impl Lifetime {
    pub(super) fn days_left(self) -> u64 {
        (self.end.saturating_sub(now()) / DAY_SECONDS).try_into().unwrap_or(0)
    }

    pub(super) fn is_over(self) -> bool {
        now() > self.end
    }

    pub(super) fn begins_later(self) -> bool {
        now() < self.begin
    }

    /// Fails unless the certificates in `file` are valid now. No error has the present time in it, because each new text is logged.
    pub(super) fn check(self, file: &Path) -> Result<(), TlsError> {
        let date = |seconds: i64| {
            ASN1Time::from_timestamp(seconds).map_or_else(|_| seconds.to_string(), |time| time.to_string())
        };
        let cause = if self.is_over() {
            format!("a certificate in it has expired, on {}; issue a new one", date(self.end))
        } else if self.begins_later() {
            format!("a certificate in it is not valid before {}; wait, or check the clock", date(self.begin))
        } else {
            return Ok(());
        };
        Err(TlsError::new(file, cause))
    }

    /// Returns whether the operator should replace the certificate.
    pub(super) fn is_due(self) -> bool {
        now() >= self.end.saturating_sub(self.end.saturating_sub(self.begin) / WARN_BEFORE)
    }

    fn or_earlier(self, other: Option<Self>) -> Self {
        other.filter(|other| other.end < self.end).unwrap_or(self)
    }
}

impl ChainLink {
    pub(super) fn new(certificate: &X509Certificate<'_>) -> Self {
        let (mut key_id, mut issuer_key_id) = (None, None);
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => key_id = Some(id.0.to_vec()),
                ParsedExtension::AuthorityKeyIdentifier(authority) => {
                    issuer_key_id = authority.key_identifier.as_ref().map(|id| id.0.to_vec());
                }
                _ => {}
            }
        }
        let validity = certificate.validity();
        Self {
            subject: certificate.subject().as_raw().to_vec(),
            issuer: certificate.issuer().as_raw().to_vec(),
            key_id,
            issuer_key_id,
            lifetime: Lifetime {
                begin: validity.not_before.timestamp(),
                end: validity.not_after.timestamp(),
            },
        }
    }

    fn is_root(&self) -> bool {
        self.is_issued_by(self)
    }

    /// A renewed certificate may stand beside the former one. A verifier then uses the one that is valid.
    fn issuer_among<'a>(&self, candidates: &'a [Self]) -> Option<&'a Self> {
        let issuers = candidates.iter().filter(|candidate| self.is_issued_by(candidate));
        issuers.max_by_key(|issuer| {
            (!issuer.lifetime.begins_later() && !issuer.lifetime.is_over(), issuer.lifetime.end)
        })
    }

    fn is_issued_by(&self, other: &Self) -> bool {
        let key_ids = self.issuer_key_id.as_ref().zip(other.key_id.as_ref());
        self.issuer == other.subject && key_ids.is_none_or(|(wanted, found)| wanted == found)
    }
}

pub(super) fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, X509Error> {
    Ok(X509Certificate::from_der(der)?.1)
}

/// The wall clock, in seconds of Unix time.
pub(super) fn now() -> i64 {
    super::now().as_secs().cast_signed()
}
