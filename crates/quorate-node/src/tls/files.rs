//! Files with certificates and keys, and values that are made from them and replaced when they change.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;
use quorate::rt::nonpoison::Mutex;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::time::Instant;

use super::expiry::CertificateExpiry;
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

/// Makes a value from the contents of the files. At a reload, it also gets the value that is in use.
type Make<T> = Box<dyn Fn(&[Vec<u8>], Option<&T>) -> Result<T, TlsError> + Send + Sync>;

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
        make: impl Fn(&[Vec<u8>], Option<&T>) -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        let contents = read(&files)?;
        let (value, now) = (Arc::new(make(&contents, None)?), Instant::now());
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

    /// The alarm for an expired certificate, else for new files that cannot be used, else for a certificate or an authority
    /// that expires soon.
    /// `whose` names the certificate in the text, such as "HTTPS".
    pub(crate) fn alarm(&self, whose: &str, expiry: CertificateExpiry) -> Option<String> {
        let problem = self.made.lock().problem.clone();
        let problem = problem.map(|problem| format!("the new certificates are not in use: {problem}"));
        if expiry.is_over() {
            let advice = problem.as_deref().unwrap_or("issue a new one");
            return Some(format!("the {whose} certificate has expired, so new connections fail; {advice}"));
        }
        if problem.is_some() {
            return problem;
        }
        if expiry.chain_and_authority().begins_later() {
            return Some(format!(
                "the {whose} certificate or its authority is not valid yet; wait, or check the clock"
            ));
        }
        let of_chain = expiry.chain.is_due().then(|| {
            format!("the {whose} certificate expires in {} days; issue a new one", expiry.chain.days_left())
        });
        // The alarm about an authority may last for a year, and must not hide the other one.
        of_chain
            .into_iter()
            .chain(expiry.authority_alarm(whose))
            .reduce(|first, second| format!("{first}; {second}"))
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
            Ok(Some(((self.make)(&contents, Some(&self.current()))?, contents)))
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
