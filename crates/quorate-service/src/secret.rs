//! The secret text of an access token, which only its owner has.

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use axum::http::HeaderValue;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_node::input;
use quorate_node::secret::shown;
use ring::digest::{SHA256, digest};

use crate::access::Digest;
use crate::cli::input_file::{InputError, InputFile};

/// First characters of a new token, by which people and scanners for leaked secrets recognize it.
const MARK: &str = "quorate_";

/// The variable of the environment that holds a token.
const VARIABLE: &str = "QUORATE_TOKEN";

/// Minimum length of a token: 128 random bits in hexadecimal.
const LENGTH_MIN: usize = 32;

/// Maximum length of a token.
const LENGTH_MAX: usize = 1024;

/// Maximum number of bytes to read from a file.
pub(crate) const FILE_BYTES_MAX: u64 = 64 * 1024;

/// An access token. Its `Debug` output shows only the id.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

/// Why a text is not an access token. The text is not part of the error.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The text is too short or too long, or has other characters.
    #[error(
        "this is not an access token: it has {LENGTH_MIN} to {LENGTH_MAX} letters, digits, and characters such as _ and -; \
         the command `token create` prints one"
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
        let text = bare(text);
        let is_valid = (LENGTH_MIN..=LENGTH_MAX).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_graphic());
        if is_valid { Ok(Self(text.to_owned())) } else { Err(SecretError::Invalid) }
    }

    /// Reads a token from a file, or from standard input for `-`. The file may have comments. In a file with several variables, the token
    /// is `QUORATE_TOKEN`.
    ///
    /// # Errors
    ///
    /// [`SecretError`].
    pub fn read(path: &Path) -> Result<Self, SecretError> {
        let unread = |InputError { name, error }| SecretError::Read { path: name, error };
        let file = InputFile::open(path).map_err(unread)?;
        let name = file.name().to_owned();
        let text = file.into_text(FILE_BYTES_MAX).map_err(unread)?;
        // The error names the file.
        let found =
            line_of_token(&text).and_then(|line| Self::parse(line).map_err(|error| error.to_string()));
        found.map_err(|cause| SecretError::Read {
            path: name,
            error: std::io::Error::new(ErrorKind::InvalidData, cause),
        })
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

/// The line of a file that holds the token. Other variables may hold tokens for other services, which must not be sent.
fn line_of_token(text: &str) -> Result<&str, String> {
    let mut lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    // A token may begin with any character.
    if lines.len() > 1 {
        lines.retain(|line| !line.starts_with('#'));
    }
    if lines.len() <= 1 {
        return Ok(lines.pop().unwrap_or_default());
    }
    // As in a shell, the last one counts.
    let found = lines.into_iter().rfind(|line| variable(line).is_some_and(|(name, _)| name == VARIABLE));
    found.ok_or_else(|| {
        format!("it has several lines, and none sets the variable {VARIABLE}; leave only the token in it")
    })
}

/// The name and the value in a line that sets a variable for a token, in a shell or in YAML.
fn variable(line: &str) -> Option<(&str, &str)> {
    let line = ["export ", "set ", "$env:"].iter().find_map(|word| line.strip_prefix(word)).unwrap_or(line);
    let (name, value) =
        line.split_once('=').filter(|(name, _)| !name.contains(": ")).or_else(|| line.split_once(": "))?;
    let name = name.trim();
    let is_name =
        name.contains("TOKEN") && name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_');
    is_name.then_some((name, value.trim()))
}

/// A token without what people put around it: spaces, quotes, the name of a variable, a comment, or the JSON of
/// `quorate token create --json`.
fn bare(text: &str) -> &str {
    #[derive(serde::Deserialize)]
    struct Created<'a> {
        token: &'a str,
    }

    let text = text.trim_matches(|c: char| c.is_whitespace() || c == input::MARK);
    if let Ok(Created { token }) = serde_json::from_str(text) {
        return token;
    }
    let text = variable(text).map_or(text, |(_, value)| value);
    let text = [" #", "\t#"]
        .iter()
        .find_map(|comment| text.split_once(comment))
        .map_or(text, |(text, _)| text)
        .trim();
    [('"', '"'), ('\'', '\''), ('“', '”'), ('„', '“'), ('`', '`')]
        .into_iter()
        .find_map(|(open, close)| text.strip_prefix(open)?.strip_suffix(close))
        .unwrap_or(text)
        .trim()
}

/// A message of serde without the value that it repeats, because the file may be that of a token or a key.
pub fn without_value(message: &str) -> String {
    if let Some((name, rest)) =
        message.strip_prefix("unknown field `").and_then(|rest| rest.rsplit_once("`, expected "))
    {
        return format!("unknown field `{}`, expected {rest}", shown(name));
    }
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
    fn a_token_is_found_in_what_is_around_it() {
        let token = format!("{}=", Secret::random().reveal());
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            let text = text.replace('§', &token);
            let utf16: Vec<u8> =
                format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
            let [first, second] = [text.as_bytes(), &utf16].map(|bytes| {
                std::fs::write(&file, bytes).unwrap();
                Secret::read(file.path()).map(|secret| secret.0).map_err(|error| error.to_string())
            });
            assert_eq!(first, second);
            first
        };
        for text in [
            "§\r\n",
            "\u{feff}“§”\n",
            "# for the cluster\r\r§\r",
            "export ADMIN_TOKEN='§'",
            "APP_PORT=80\r\nQUORATE_TOKEN = \"§\" # admin\r\nOTHER_TOKEN=x\r\n",
            "QUORATE_TOKEN=old\nQUORATE_TOKEN=§\n#QUORATE_TOKEN=next\n",
            "$env:QUORATE_TOKEN = '§'",
            "environment:\n  QUORATE_TOKEN: §\n",
            "{\"id\":\"1\",\"token\":\"§\"}\n",
        ] {
            assert_eq!(read(text).as_ref(), Ok(&token), "{text:?}");
        }
        for (text, cause) in [
            ("APP_PORT=80\nOTHER_TOKEN=§\n", "none sets the variable QUORATE_TOKEN"),
            ("§\n§\n", "several lines"),
            ("# §\n# §\n", "not an access token"),
            (&"§\n".repeat(2000), "limit of 65536 bytes"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(cause) && !error.contains(&token), "{error}");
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
