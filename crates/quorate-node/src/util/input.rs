//! Reads the files and lists that an operator gives, as people save and type them.
//!
//! The caller limits the size of a file, because a device can be endless. No error repeats the content, because any file may hold a secret.

// Only certificates and the service read text, and the service needs TLS.
#[cfg(feature = "tls")]
mod text;

use std::io::{self, Read};
use std::path::Path;

use quorate_host::fs::File;

#[cfg(feature = "tls")]
pub use self::text::{TextReader, decode, read};

/// The byte-order mark, which is not part of a text.
pub const MARK: char = '\u{feff}';

/// Reads a file of limited size. Blocks.
///
/// # Errors
///
/// Those of the disk, and one that names the limit.
pub fn bytes(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        let cause = format!("it is larger than the limit of {bytes_max} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, cause));
    }
    Ok(bytes)
}

/// The entries of a list, which commas, semicolons, spaces or line breaks separate. An entry may be in quotes.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    let entries = text.split(|c: char| c.is_whitespace() || [',', ';', MARK].contains(&c));
    entries.map(|entry| entry.trim_matches(['"', '\''])).filter(|entry| !entry.is_empty())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A text in each encoding, and with each end of lines.
    pub(crate) fn saved(text: &str) -> Vec<Vec<u8>> {
        let encoded = |text: String| {
            let marked = format!("{MARK}{text}");
            let utf16 = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect();
            [text.into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), marked.into_bytes()]
        };
        ["\n", "\r\n", "\r"].into_iter().flat_map(|end| encoded(text.replace('\n', end))).collect()
    }

    #[test]
    fn a_file_has_a_limit_that_the_error_names() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "12345").unwrap();
        assert_eq!(read(file.path(), 5).unwrap(), "12345\n");
        assert_eq!(read(file.path(), 4).unwrap_err().to_string(), "it is larger than the limit of 4 bytes");
    }

    #[test]
    fn a_list_has_any_separator() {
        for text in [
            "a:1,[::1]:2",
            " a:1, [::1]:2,\n",
            "a:1 [::1]:2",
            "a:1;[::1]:2",
            "\u{feff}a:1\r\n[::1]:2\r\n",
            "\"a:1\",\t'[::1]:2'",
        ] {
            assert_eq!(list(text).collect::<Vec<_>>(), ["a:1", "[::1]:2"], "{text:?}");
        }
    }
}
