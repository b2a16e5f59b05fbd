//! The expiry of revocation lists.
//!
//! An expired list stays in force: if it were refused, a forgotten renewal would end all connections of a cluster. But it may lack
//! certificates that were revoked since, so the operator has to know.

use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateRevocationListDer;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, BERReaderSeq};

/// The earliest expiry among the lists in a file.
pub(super) struct ListExpiry {
    file: PathBuf,
    /// In seconds of Unix time.
    end: i64,
}

impl ListExpiry {
    pub(super) fn of(file: &Path, lists: &[CertificateRevocationListDer<'_>]) -> Option<Self> {
        let end = lists.iter().filter_map(|list| next_update(list).ok()).min()?;
        Some(Self { file: file.to_owned(), end })
    }

    pub(super) fn alarm(&self) -> Option<String> {
        (super::now().as_secs().cast_signed() >= self.end).then(|| {
            format!(
                "a revocation list in {} has expired; it stays in force, but may lack certificates that were revoked since: get a \
                 new one from its authority",
                self.file.display()
            )
        })
    }
}

/// Reads the field `nextUpdate` (RFC 5280, section 5.1), which the verifier does not show.
///
/// This field and the version are optional in the ASN.1 syntax, but the verifier refuses a list that lacks either.
fn next_update(list: &[u8]) -> ASN1Result<i64> {
    let signed = |fields: &mut BERReaderSeq<'_, '_>| {
        // Version, algorithm, issuer, and the time of this update.
        (0..4).try_for_each(|_| fields.next().read_der().map(drop))?;
        let end = time(fields.next())?;
        skip_rest(fields).map(|()| end)
    };
    yasna::parse_der(list, |list| {
        list.read_sequence(|parts| {
            let end = parts.next().read_sequence(signed)?;
            skip_rest(parts).map(|()| end)
        })
    })
}

fn time(field: BERReader<'_, '_>) -> ASN1Result<i64> {
    Ok(match field.lookahead_tag()? {
        TAG_UTCTIME => field.read_utctime()?.datetime().unix_timestamp(),
        _ => field.read_generalized_time()?.datetime().unix_timestamp(),
    })
}

fn skip_rest(fields: &mut BERReaderSeq<'_, '_>) -> ASN1Result<()> {
    while fields.read_optional(|field| field.read_der())?.is_some() {}
    Ok(())
}
