//! Hides text that looks like a secret in errors that repeat what an operator has given. This heuristic misses a short password.
//!
//! People give a key or a token in place of the name of its file, and addresses with a password. Errors end up in logs, which more
//! people can read.

use std::path::Path;

/// What an error shows instead of a text that may be secret.
pub const HIDDEN: &str = "<hidden, because it looks like a secret>";

/// Minimum length of an access token. Names of files and hosts are rarely as long without a dot or a slash.
const WORD_BYTES_MIN: usize = 32;

/// Whether a text looks like PEM, like a random word, or like a URL with a password or with parameters.
pub fn may_be_secret(text: &str) -> bool {
    let is_random = |word: &str| {
        word.len() >= WORD_BYTES_MIN && word.contains(|c: char| c.is_ascii_digit() || c.is_ascii_uppercase())
    };
    text.contains("-----")
        || text.contains(['@', '?']) && text.contains(':')
        || !text.starts_with('/') && !text.contains('.') && text.split('/').any(is_random)
}

/// The text, unless it may be secret.
pub fn shown(text: &str) -> &str {
    if may_be_secret(text) { HIDDEN } else { text }
}

/// The name of a file, unless it may be secret and there is no such file. Blocks.
pub fn shown_file(name: &Path) -> &Path {
    if may_be_secret(&name.to_string_lossy()) && !name.exists() { Path::new(HIDDEN) } else { name }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_hidden_and_names_are_not() {
        for secret in [
            "-----BEGIN PRIVATE KEY-----\\nAAAA",
            "MIGHAgEAMBMG/ByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQg+b",
            "0123456789abcdef0123456789abcdef",
            "https://admin:hunter2@db.example.com:7400",
            "db.example.com:7400/?token=hunter2",
        ] {
            assert_eq!((shown(secret), shown_file(Path::new(secret))), (HIDDEN, Path::new(HIDDEN)));
        }
        for name in [
            "tls/node-1.key",
            "/run/0123456789abcdef0123456789abcdef/key",
            "secrets/the-token-of-the-admin-of-the-cluster",
            "/srv/ann@example.com/token",
            "http://[::1]:7400/",
        ] {
            assert_eq!((shown(name), shown_file(Path::new(name))), (name, Path::new(name)));
        }
    }
}
