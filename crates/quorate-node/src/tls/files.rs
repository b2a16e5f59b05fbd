//! Files with certificates and keys, and values that are made from them and replaced when they change.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::rt::nonpoison::Mutex;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio::time::Instant;
use webpki::{EndEntityCert, KeyUsage};

use super::{RELOAD_INTERVAL, formats};

/// The files in PEM or DER with which a node proves who it is, and checks who others are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The node's certificate, followed by intermediate certificates, if any.
    pub cert: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
    /// Certificates of the trusted CAs.
    pub ca: PathBuf,
    /// Revocation lists, one for each CA. `None` if certificates are never revoked.
    pub crl: Option<PathBuf>,
}

/// A file with certificates or keys that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot use {}: {cause}", file.display())]
pub struct TlsError {
    /// The file.
    pub file: PathBuf,
    /// What is wrong with it.
    pub cause: String,
}

impl TlsError {
    pub(super) fn new(file: &Path, cause: impl ToString) -> Self {
        Self { file: file.to_owned(), cause: cause.to_string() }
    }
}

/// Part of a certificate's lifetime that is left when the alarm begins: a tenth.
const WARN_BEFORE: u64 = 10;

/// Makes a value from the contents of the files.
type Make<T> = Box<dyn Fn(&[Vec<u8>]) -> Result<T, TlsError> + Send + Sync>;

/// A value made from files. It changes only if the files change and a new value can be made.
pub(crate) struct Reloaded<T> {
    files: Vec<PathBuf>,
    make: Make<T>,
    made: Mutex<Made<T>>,
    /// Held while the files are read, so that an earlier reading never replaces a later one.
    reading: Mutex<()>,
}

struct Made<T> {
    value: Arc<T>,
    contents: Vec<Vec<u8>>,
    /// Why the files as they are now cannot be used.
    problem: Option<TlsError>,
    /// When the value last changed.
    changed_at: Instant,
    /// When [`Reloaded::fresh`] last read the files.
    read_at: Instant,
}

impl<T> Reloaded<T> {
    /// Reads the files.
    pub(crate) fn open(
        files: Vec<PathBuf>,
        make: impl Fn(&[Vec<u8>]) -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        let contents = read(&files)?;
        let (value, now) = (Arc::new(make(&contents)?), Instant::now());
        let made = Made { value, contents, problem: None, changed_at: now, read_at: now };
        Ok(Self { files, make: Box::new(make), made: Mutex::new(made), reading: Mutex::default() })
    }

    pub(crate) fn current(&self) -> Arc<T> {
        self.made.lock().value.clone()
    }

    /// Time since the value last changed.
    pub(crate) fn age(&self) -> Duration {
        self.made.lock().changed_at.elapsed()
    }

    /// The alarm for an expired certificate, else for new files that cannot be used, else for a certificate that expires soon.
    /// `whose` names the certificate in the text, such as "HTTPS".
    pub(crate) fn alarm(&self, whose: &str, expiry: Option<CertificateExpiry>) -> Option<String> {
        let problem = self.made.lock().problem.clone();
        let problem = problem.map(|problem| format!("the new certificates are not in use: {problem}"));
        if expiry.is_some_and(CertificateExpiry::is_over) {
            let advice = problem.as_deref().unwrap_or("issue a new one");
            return Some(format!("the {whose} certificate has expired, so new connections fail; {advice}"));
        }
        if problem.is_some() {
            return problem;
        }
        let expiry = expiry.filter(|expiry| expiry.is_due())?;
        Some(format!("the {whose} certificate expires in {} days; issue a new one", expiry.days_left()))
    }

    /// Returns the current value, and reloads the files first once per [`RELOAD_INTERVAL`]. The HTTPS server and its clients call this
    /// for each new connection.
    pub(super) async fn fresh(self: &Arc<Self>) -> Arc<T>
    where
        T: Send + Sync + 'static,
    {
        let is_due = {
            let mut made = self.made.lock();
            let is_due = made.read_at.elapsed() >= RELOAD_INTERVAL;
            if is_due {
                made.read_at = Instant::now();
            }
            is_due
        };
        if is_due {
            let this = self.clone();
            // A problem with the files is logged, and the old value remains.
            let _ = TokioRuntime::spawn_blocking(move || this.reload()).await;
        }
        self.current()
    }

    /// Reads the files again. Returns whether the value changed.
    ///
    /// Files that cannot be used are tried again each time: a certificate may only become valid later, and two files are
    /// never replaced at the same moment. Each problem is logged once.
    pub(crate) fn reload(&self) -> Result<bool, TlsError> {
        let _turn = self.reading.lock();
        let made = read(&self.files).and_then(|contents| {
            if self.made.lock().contents == contents {
                return Ok(None);
            }
            Ok(Some(((self.make)(&contents)?, contents)))
        });
        let mut current = self.made.lock();
        match made {
            Ok(new) => {
                current.problem = None;
                let Some((value, contents)) = new else { return Ok(false) };
                (current.value, current.contents) = (Arc::new(value), contents);
                current.changed_at = Instant::now();
                Ok(true)
            }
            Err(error) => {
                if current.problem.as_ref() != Some(&error) {
                    tracing::warn!(%error, "keeping the certificates that are in use");
                }
                current.problem = Some(error.clone());
                Err(error)
            }
        }
    }
}

fn read(files: &[PathBuf]) -> Result<Vec<Vec<u8>>, TlsError> {
    files.iter().map(|file| formats::read(file)).collect()
}

pub(super) fn decode_key(file: &Path, content: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    formats::key(content).map_err(|cause| TlsError::new(file, cause))
}

/// Decodes a chain of certificates. The first one is that of the node.
pub(super) fn decode_chain(file: &Path, content: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    formats::certificates(content).map_err(|cause| TlsError::new(file, cause))
}

/// When a certificate expires, and when the operator should replace it, in seconds of Unix time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CertificateExpiry {
    due: u64,
    end: u64,
}

impl CertificateExpiry {
    /// Reads the lifetime of the certificate in a chain that expires first. That of a root is never checked.
    pub(super) fn of(chain: &[CertificateDer<'_>]) -> Option<Self> {
        let mut chain = chain.iter().filter_map(|der| EndEntityCert::try_from(der).ok());
        let own = chain.next();
        let needed = own.into_iter().chain(chain.filter(|issuer| issuer.subject() != issuer.issuer()));
        needed.filter_map(|certificate| Self::of_one(&certificate)).min_by_key(|expiry| expiry.end)
    }

    fn of_one(certificate: &EndEntityCert<'_>) -> Option<Self> {
        // webpki has no accessor for the validity period, but checks it first, and names the violated bound in its error. So verifying
        // at a time far too early and one far too late yields both bounds, without a second X.509 parser.
        let verify = |at| {
            let at = UnixTime::since_unix_epoch(at);
            certificate.verify_for_usage(&[], &[], &[], at, KeyUsage::server_auth(), None, None).err()
        };
        let Some(webpki::Error::CertNotValidYet { not_before, .. }) = verify(Duration::ZERO) else {
            return None;
        };
        let Some(webpki::Error::CertExpired { not_after, .. }) = verify(Duration::from_secs(1 << 40)) else {
            return None;
        };
        let (begin, end) = (not_before.as_secs(), not_after.as_secs());
        Some(Self { due: end.saturating_sub(end.saturating_sub(begin) / WARN_BEFORE), end })
    }

    /// Whole days until the certificate expires.
    pub(crate) fn days_left(self) -> u64 {
        self.end.saturating_sub(super::now().as_secs()) / (24 * 3600)
    }

    /// Returns whether the certificate has expired.
    pub(crate) fn is_over(self) -> bool {
        super::now().as_secs() > self.end
    }

    /// Returns whether the operator should replace the certificate.
    pub(super) fn is_due(self) -> bool {
        super::now().as_secs() >= self.due
    }
}
