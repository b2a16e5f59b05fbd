//! Decodes text: UTF-8, or UTF-16 that begins with a byte-order mark. Lines may end with LF, CR LF or CR.

use std::fmt;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, UTF_8};

use super::MARK;

/// Number of bytes that are decoded at a time.
const CHUNK_BYTES: usize = 64 * 1024;

/// Reads a text as UTF-8, with LF at the end of its lines. Keeps only a chunk of it in memory.
pub struct TextReader<R> {
    input: BufReader<R>,
    decoder: Decoder,
    /// True after the end of the input, and after bytes that are no text.
    has_ended: bool,
    decoded: Cursor<String>,
    /// Whether the last chunk ended with CR. An LF that follows belongs to it.
    is_after_return: bool,
    /// Number of the line in which the last chunk ended.
    line: usize,
}

/// Why bytes are not a text.
#[derive(Debug, thiserror::Error)]
enum TextError {
    #[error("line {line} is not in {encoding}; save the file in UTF-8, or unpack it if it is compressed")]
    Malformed { line: usize, encoding: &'static str },
    #[error(
        "line {line} has a NUL character, so the file is in UTF-32, in UTF-16 without a byte-order mark, or not text; save it in UTF-8, \
         or unpack it if it is compressed"
    )]
    Nul { line: usize },
}

/// Reads a text file of limited size. Blocks.
///
/// # Errors
///
/// Those of [`bytes`](super::bytes) and [`decode`].
pub fn read(path: &Path, bytes_max: u64) -> io::Result<String> {
    decode(&super::bytes(path, bytes_max)?)
}

/// Decodes a text. Each line of the result ends with LF.
///
/// # Errors
///
/// The first line in another encoding.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    // Files that were joined have a mark in the middle.
    let mut lines = TextReader::new(bytes).lines();
    lines.try_fold(String::new(), |text, line| Ok(text + line?.trim_start_matches(MARK) + "\n"))
}

impl<R: Read> TextReader<R> {
    /// Reads nothing yet.
    pub fn new(input: R) -> Self {
        Self {
            input: BufReader::with_capacity(CHUNK_BYTES, input),
            // It changes to UTF-16 at that byte-order mark.
            decoder: UTF_8.new_decoder(),
            has_ended: false,
            decoded: Cursor::default(),
            is_after_return: false,
            line: 1,
        }
    }

    fn decode_chunk(&mut self) -> io::Result<String> {
        let bytes = self.input.fill_buf()?;
        let is_last = bytes.is_empty();
        // What does not fit stays in the input.
        let mut text = String::with_capacity(CHUNK_BYTES);
        let (result, read) = self.decoder.decode_to_string_without_replacement(bytes, &mut text, is_last);
        self.input.consume(read);

        let text = self.with_line_feeds(&text);
        let before_nul = text.split_once('\0').map(|(before, _)| before);
        self.line += before_nul.unwrap_or(&text).matches('\n').count();
        let error = match (before_nul, result) {
            (Some(_), _) => Some(TextError::Nul { line: self.line }),
            (None, DecoderResult::Malformed(..)) => {
                Some(TextError::Malformed { line: self.line, encoding: self.decoder.encoding().name() })
            }
            (None, _) => None,
        };

        self.has_ended = is_last || error.is_some();
        error.map_or(Ok(text), |error| Err(io::Error::new(io::ErrorKind::InvalidData, error)))
    }

    fn with_line_feeds(&mut self, text: &str) -> String {
        let rest = if self.is_after_return { text.strip_prefix('\n').unwrap_or(text) } else { text };
        if !text.is_empty() {
            self.is_after_return = text.ends_with('\r');
        }
        if rest.contains('\r') { rest.replace("\r\n", "\n").replace('\r', "\n") } else { rest.to_owned() }
    }
}

impl<R: Read> BufRead for TextReader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.decoded.fill_buf()?.is_empty() && !self.has_ended {
            self.decoded = Cursor::new(self.decode_chunk()?);
        }
        self.decoded.fill_buf()
    }

    fn consume(&mut self, bytes: usize) {
        self.decoded.consume(bytes);
    }
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.decoded.read(to)
    }
}

impl<R> fmt::Debug for TextReader<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TextReader").field("line", &self.line).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::input::tests::saved;

    /// The code units of the third line hold the bytes of CR and LF.
    const TEXT: &str = "key ключ 🔑\n\n\u{10a}\u{d0a}\u{a00}\nlast";

    #[test]
    fn a_text_is_the_same_however_it_was_saved() {
        for bytes in saved(TEXT).into_iter().chain(saved(&format!("{TEXT}\n"))) {
            assert_eq!(decode(&bytes).unwrap(), format!("{TEXT}\n"), "{bytes:?}");
        }
        assert_eq!(decode(b"").unwrap(), "");
        assert_eq!(decode("\u{feff}a\n\u{feff}b".as_bytes()).unwrap(), "a\nb\n");
    }

    #[test]
    fn a_chunk_may_end_anywhere() {
        for bytes in saved(TEXT) {
            for (first, second) in (0..bytes.len()).map(|at| bytes.split_at(at)) {
                assert_eq!(io::read_to_string(TextReader::new(first.chain(second))).unwrap(), TEXT);
            }
        }
        // In UTF-8, it is longer than in UTF-16.
        let long = "鍵".repeat(CHUNK_BYTES) + "\n";
        assert!(saved(&long).iter().all(|bytes| decode(bytes).unwrap() == long));
    }

    #[test]
    fn what_cannot_be_read_is_named_and_not_repeated() {
        for (bytes, cause) in [
            (&b"a\r\nb\r\nsecret M\xfcnchen"[..], "line 3 is not in UTF-8"),
            (b"secret \xd0", "line 1 is not in UTF-8"),
            (b"\xff\xfe\x00\xd8", "line 1 is not in UTF-16LE"),
            (b"\xff\xfea\0\n\0b", "line 2 is not in UTF-16LE"),
            (b"a\0\n\0", "UTF-16 without a byte-order mark"),
            (b"\0\0\xfe\xff\0\0\0a", "UTF-32"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (b"\x1f\x8b\x08secret", "compressed"),
            (b"PK\x03\x04\x14\0", "compressed"),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains("secret"), "{error}");
        }
    }
}
