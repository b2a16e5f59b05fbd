//! The secret text of an access token, which only its owner has.

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use axum::http::HeaderValue;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_node::secret::shown_file;
use ring::digest::{SHA256, digest};

use crate::access::Digest;
use crate::text;

/// First characters of a new token, by which people and scanners for leaked secrets recognize it.
const MARK: &str = "quorate_";

/// Minimum length of a token: 128 random bits in hexadecimal.
const LENGTH_MIN: usize = 32;

/// Maximum length of a token.
const LENGTH_MAX: usize = 1024;

/// Maximum number of bytes to read from a file.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// An access token. Its `Debug` output shows only the id.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

/// Why a text is not an access token. The text is not part of the error.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The text is too short or too long, or has other characters.
    #[error(
        "this is not an access token: it has {LENGTH_MIN} to {LENGTH_MAX} letters, digits, and characters such as _ and -; \
         `quorate token create` prints one"
    )]
    Invalid,
    /// The file cannot be read.
    #[error("cannot read the access token in {}: {error}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
}

impl Secret {
    /// Creates a token with 256 random bits.
    pub fn random() -> Self {
        Self(format!("{MARK}{}", URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())))
    }

    /// Accepts the text of a token. Spaces, quotes and the name of a variable around it are ignored.
    ///
    /// # Errors
    ///
    /// [`SecretError::Invalid`].
    pub fn parse(text: &str) -> Result<Self, SecretError> {
        let text = text::value(text);
        let is_valid = (LENGTH_MIN..=LENGTH_MAX).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_graphic());
        if is_valid { Ok(Self(text.to_owned())) } else { Err(SecretError::Invalid) }
    }

    /// Reads a token from a file.
    ///
    /// # Errors
    ///
    /// [`SecretError`].
    pub fn read(path: &Path) -> Result<Self, SecretError> {
        let failed = |error| SecretError::Read { path: shown_file(path).to_owned(), error };
        let text = text::read(path, FILE_BYTES_MAX).map_err(failed)?;
        // The error names the file.
        Self::parse(&text).map_err(|error| failed(std::io::Error::new(ErrorKind::InvalidData, error)))
    }

    /// The secret text. Do not log it.
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// The digest, by which servers know the token.
    pub fn digest(&self) -> Digest {
        digest_of(self.0.as_bytes())
    }

    /// The value of the header `Authorization`.
    pub(crate) fn header(&self) -> Option<HeaderValue> {
        let mut value = HeaderValue::try_from(format!("Bearer {}", self.0)).ok()?;
        value.set_sensitive(true);
        Some(value)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({})", self.digest().id())
    }
}

/// A message of serde without the value that it repeats, because the file may be that of a token or a key.
pub(crate) fn without_value(message: &str) -> String {
    let repeats = ["invalid type", "invalid value", "unknown variant"];
    let kind = repeats.into_iter().find(|kind| message.starts_with(kind));
    match kind.zip(message.rsplit_once(", expected ")) {
        Some((kind, (_, expected))) => format!("{kind}, expected {expected}"),
        None => message.to_owned(),
    }
}

/// The digest of the text of a token.
pub(crate) fn digest_of(secret: &[u8]) -> Digest {
    let mut bytes = [0; 32];
    bytes.iter_mut().zip(digest(&SHA256, secret).as_ref()).for_each(|(to, from)| *to = *from);
    Digest(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_random_token_is_accepted_and_never_shown_by_accident() {
        let secret = Secret::random();
        assert_eq!(Secret::parse(&format!(" {}\n", secret.reveal())).unwrap(), secret);
        assert_ne!(Secret::random(), secret);
        let header = secret.header().unwrap();
        assert_eq!(header.to_str().unwrap(), format!("Bearer {}", secret.reveal()));
        for shown in [format!("{secret:?}"), format!("{header:?}")] {
            assert!(!shown.contains(secret.reveal()), "{shown}");
        }
    }

    #[test]
    fn a_digest_is_that_of_sha256sum() {
        let hex: String = digest_of(b"abc").0.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
        assert_eq!(digest_of(b"abc").id().to_string(), hex[..16]);
    }

    #[test]
    fn a_text_that_is_no_token_is_refused_without_repeating_it() {
        for text in ["", "hunter2", &"ключ".repeat(20), &"a b".repeat(20), &"x".repeat(LENGTH_MAX + 1)] {
            let error = Secret::parse(text).unwrap_err().to_string();
            assert!(
                error.contains("not an access token") && (text.is_empty() || !error.contains(text)),
                "{error}"
            );
        }
        let error = Secret::read(Path::new("no/such/file")).unwrap_err().to_string();
        assert!(error.contains("no/such/file"), "{error}");
    }
}
