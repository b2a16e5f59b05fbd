//! Revocation lists: their expiry on a node, and how an authority extends its list.
//!
//! An expired list stays in force: if it were refused, a forgotten renewal would end all connections of a cluster. But it may lack
//! certificates that were revoked since, so the operator has to know.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pem::{EncodeConfig, LineEnding, Pem};
use rustls::pki_types::CertificateRevocationListDer;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _};

use super::authority::{Authority, AuthorityError};
use super::credentials::parse_all;
use super::files::{TlsError, decode_chain};
use super::{expiry, formats};

/// The revocation list of an authority, to which certificates can be added. See [`Authority::revocations`].
pub struct Revocations<'a> {
    authority: &'a Authority,
    /// The time of each revocation in seconds of Unix time, by the certificate's serial number.
    revoked: BTreeMap<Vec<u8>, i64>,
    /// The number of the list that this one replaces.
    former_number: u64,
    /// The lists of other authorities in the same file, in PEM. A file has them while the CA is replaced.
    foreign: String,
}

impl<'a> Revocations<'a> {
    pub(super) fn new(authority: &'a Authority) -> Self {
        Self { authority, revoked: BTreeMap::new(), former_number: 0, foreign: String::new() }
    }

    /// Takes over the lists in a file. Blocks.
    pub(super) fn read(&mut self, file: &Path) -> Result<(), TlsError> {
        let lists = formats::lists(&formats::read(file)?).map_err(|cause| TlsError::new(file, cause))?;
        for der in lists {
            let (_, list) = CertificateRevocationList::from_der(&der)
                .map_err(|error| TlsError::new(file, format!("a list in it is damaged: {error}")))?;
            if !self.authority.has_name(list.issuer()) {
                let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
                self.foreign += &pem::encode_config(&Pem::new("X509 CRL", der.to_vec()), config);
                continue;
            }
            let number = list.crl_number().and_then(|number| u64::try_from(number).ok());
            self.former_number = self.former_number.max(number.unwrap_or(0));
            for entry in list.iter_revoked_certificates() {
                self.revoked.insert(entry.serial().to_bytes_be(), entry.revocation_date.timestamp());
            }
        }
        Ok(())
    }

    /// Adds the certificates of nodes in `content`, in PEM or DER, unless they are revoked already. Errors name `file`.
    ///
    /// # Errors
    ///
    /// If there is no such certificate, or another authority has issued one: the entry would have no effect.
    pub fn add(&mut self, file: &Path, content: &[u8]) -> Result<(), TlsError> {
        let chain = decode_chain(file, content)?;
        let mut certificates = parse_all(file, &chain)?;
        // The file of a node may have its issuers too.
        certificates.retain(|certificate| !certificate.is_ca());
        if certificates.is_empty() {
            return Err(TlsError::new(file, "it is the certificate of an authority; give that of a node"));
        }
        if !certificates.iter().all(|certificate| self.authority.has_name(certificate.issuer())) {
            return Err(TlsError::new(file, "another authority has issued it; revoke it with that one"));
        }

        for certificate in certificates {
            self.revoked.entry(certificate.serial.to_bytes_be()).or_insert_with(expiry::now);
        }
        Ok(())
    }

    /// Returns the new content of the file, in PEM format.
    ///
    /// # Errors
    ///
    /// If the list cannot be signed.
    pub fn sign(&self) -> Result<String, AuthorityError> {
        // A later list needs a greater number, also if the former list was lost or is from the same second.
        let number = super::now().as_secs().max(self.former_number.saturating_add(1));
        Ok(self.authority.sign_list(number, &self.revoked)? + &self.foreign)
    }
}

/// The earliest expiry among the lists in a file.
pub(super) struct ListExpiry {
    file: PathBuf,
    /// In seconds of Unix time.
    end: i64,
}

impl ListExpiry {
    pub(super) fn of(file: &Path, lists: &[CertificateRevocationListDer<'_>]) -> Option<Self> {
        // The verifier refuses a list that is damaged, or lacks this field.
        let parsed = lists.iter().filter_map(|der| CertificateRevocationList::from_der(der).ok());
        let end = parsed.filter_map(|(_, list)| list.next_update()).map(|time| time.timestamp()).min()?;
        Some(Self { file: file.to_owned(), end })
    }

    pub(super) fn alarm(&self) -> Option<String> {
        (expiry::now() >= self.end).then(|| {
            format!(
                "a revocation list in {} has expired; it stays in force, but may lack certificates that were revoked since: get a \
                 new one from its authority",
                self.file.display()
            )
        })
    }
}
