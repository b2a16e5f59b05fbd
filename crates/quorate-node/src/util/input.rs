//! Reads the files and lists that an operator gives, as people save and type them.
//!
//! Text may be in UTF-8, UTF-16 or UTF-32, the last two only if it begins with a byte-order mark or an ASCII character. Lines may end with
//! LF, CR LF or CR. The caller limits the size of a file or a line, because a device can be endless. No error repeats the content, because
//! any file may hold a secret.

use std::io::{self, Read};
use std::path::Path;

use quorate_host::fs::File;

/// The byte-order mark, which is not part of a text.
pub const MARK: char = '\u{feff}';

/// Number of bytes to read at a time. A multiple of the size of each code unit, so that none is split.
const CHUNK_BYTES: u64 = 64 * 1024;

/// The first bytes of the formats gzip, zstd, xz and ZIP. Spreadsheets are ZIP archives.
const PACKED: [&[u8]; 4] = [b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"PK\x03\x04"];

/// The lines of a text, without their ends. Keeps one in memory. An error is the last item.
#[derive(Debug)]
pub struct Lines<R> {
    /// `None` after its end or an error.
    input: Option<R>,
    /// `None` until the first bytes were read.
    encoding: Option<Encoding>,
    chunk: Vec<u8>,
    /// Number of bytes of the chunk that belong to earlier lines.
    used: usize,
    /// Whether the last line ended with CR. An LF that follows belongs to it.
    after_return: bool,
    line_bytes_max: u64,
    number: u64,
}

/// UTF-8, UTF-16 or UTF-32.
#[derive(Debug, Clone, Copy)]
struct Encoding {
    unit_bytes: usize,
    is_big_endian: bool,
}

/// Reads a file of limited size. Blocks.
///
/// # Errors
///
/// Those of the disk, and one that names the limit.
pub fn bytes(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(invalid(format!("it is larger than the limit of {bytes_max} bytes")));
    }
    Ok(bytes)
}

/// Reads a text file of limited size. Blocks.
///
/// # Errors
///
/// Those of [`bytes`] and [`decode`].
pub fn read(path: &Path, bytes_max: u64) -> io::Result<String> {
    decode(&bytes(path, bytes_max)?)
}

/// Decodes a text. Each line of the result ends with LF.
///
/// # Errors
///
/// The first line in another encoding, or that the bytes are compressed.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    Lines::new(bytes, u64::MAX).try_fold(String::new(), |text, line| Ok(text + &line? + "\n"))
}

/// The entries of a list, which commas, semicolons, spaces or line breaks separate. An entry may be in quotes.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    let entries = text.split(|c: char| c.is_whitespace() || [',', ';', MARK].contains(&c));
    entries.map(|entry| entry.trim_matches(['"', '\''])).filter(|entry| !entry.is_empty())
}

impl<R: Read> Lines<R> {
    /// The limit is for UTF-8. It is twice as high in UTF-16, so that the same lines fit.
    pub fn new(input: R, line_bytes_max: u64) -> Self {
        let (input, chunk) = (Some(input), Vec::new());
        Self { input, encoding: None, chunk, used: 0, after_return: false, line_bytes_max, number: 0 }
    }

    /// Number of the last line that was returned. The first one is 1.
    pub fn number(&self) -> u64 {
        self.number
    }

    fn line(&mut self) -> io::Result<Option<String>> {
        let number = self.number.saturating_add(1);
        let mut line = Vec::new();
        let encoding = loop {
            let encoding = self.fill()?;
            let rest = self.chunk.get(self.used..).unwrap_or_default();
            if rest.is_empty() && line.is_empty() {
                return Ok(None);
            }
            let (text, end) = encoding.first_line(rest);
            self.used += text.len() + end.map_or(0, |_| encoding.unit_bytes);
            let after_return = std::mem::replace(&mut self.after_return, end == Some(b'\r'));
            if after_return && text.is_empty() && end == Some(b'\n') {
                continue;
            }
            line.extend_from_slice(text);
            let bytes_max = self.line_bytes_max.saturating_mul(encoding.unit_bytes as u64);
            if line.len() as u64 > bytes_max {
                return Err(invalid(format!("line {number} is longer than the limit of {bytes_max} bytes")));
            }
            if end.is_some() || rest.is_empty() {
                break encoding;
            }
        };
        self.number = number;
        let Some(line) = encoding.decode(line) else {
            let bits = encoding.unit_bytes * 8;
            return Err(invalid(format!("line {number} is not in UTF-{bits}; save the file in UTF-8")));
        };
        // Files that were joined have a mark in the middle.
        Ok(Some(if line.starts_with(MARK) { line.trim_start_matches(MARK).to_owned() } else { line }))
    }

    /// Reads the next chunk if the last one is used up.
    fn fill(&mut self) -> io::Result<Encoding> {
        if self.used == self.chunk.len()
            && let Some(input) = &mut self.input
        {
            self.chunk.clear();
            self.used = 0;
            if (input.take(CHUNK_BYTES).read_to_end(&mut self.chunk)? as u64) < CHUNK_BYTES {
                // A terminal would wait for another end of the input.
                self.input = None;
            }
        }
        match self.encoding {
            Some(encoding) => Ok(encoding),
            None => Ok(*self.encoding.insert(Encoding::of(&self.chunk)?)),
        }
    }
}

impl<R: Read> Iterator for Lines<R> {
    type Item = io::Result<String>;

    fn next(&mut self) -> Option<Self::Item> {
        self.line().inspect_err(|_| (self.input, self.chunk, self.used) = (None, Vec::new(), 0)).transpose()
    }
}

impl Encoding {
    /// Without a byte-order mark, the zeros of a first character in ASCII show the encoding.
    fn of(start: &[u8]) -> io::Result<Self> {
        if PACKED.iter().any(|magic| start.starts_with(magic)) {
            return Err(invalid(
                "it is compressed, an archive or a spreadsheet; unpack it, or save it as text",
            ));
        }
        let (unit_bytes, is_big_endian) = match start {
            [0xff, 0xfe, 0, 0, ..] | [1..=0x7f, 0, 0, 0, ..] => (4, false),
            [0, 0, 0xfe, 0xff, ..] | [0, 0, 0, 1..=0x7f, ..] => (4, true),
            [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => (2, false),
            [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => (2, true),
            _ => (1, false),
        };
        Ok(Self { unit_bytes, is_big_endian })
    }

    fn units(self, bytes: &[u8]) -> impl Iterator<Item = u32> {
        let append = |unit: u32, byte: &u8| unit << 8 | u32::from(*byte);
        bytes.chunks_exact(self.unit_bytes).map(move |unit| {
            if self.is_big_endian { unit.iter().fold(0, append) } else { unit.iter().rfold(0, append) }
        })
    }

    /// The bytes before the first CR or LF, and which of them that is.
    fn first_line(self, bytes: &[u8]) -> (&[u8], Option<u8>) {
        let is_end = |byte: &u8| matches!(byte, b'\r' | b'\n');
        let found = if self.unit_bytes == 1 {
            bytes.iter().position(is_end).and_then(|at| Some((at, *bytes.get(at)?)))
        } else {
            let ends = self.units(bytes).map(|unit| u8::try_from(unit).ok().filter(is_end));
            ends.enumerate().find_map(|(at, end)| Some((at * self.unit_bytes, end?)))
        };
        (found.and_then(|(at, _)| bytes.get(..at)).unwrap_or(bytes), found.map(|(_, end)| end))
    }

    fn decode(self, bytes: Vec<u8>) -> Option<String> {
        match self.unit_bytes {
            1 => String::from_utf8(bytes).ok(),
            unit_bytes if !bytes.len().is_multiple_of(unit_bytes) => None,
            2 => char::decode_utf16(self.units(&bytes).map(|unit| unit as u16)).map(Result::ok).collect(),
            _ => self.units(&bytes).map(char::from_u32).collect(),
        }
    }
}

fn invalid(cause: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause.into())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A text in each encoding, with and without a mark, and with each end of lines.
    pub(crate) fn saved(text: &str) -> Vec<Vec<u8>> {
        let marked = ["\n", "\r\n", "\r"]
            .map(|end| ["", "\u{feff}"].map(|mark| mark.to_owned() + &text.replace('\n', end)));
        let encoded = |text: &String| -> [Vec<u8>; 5] {
            let utf16 = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect();
            let utf32 = |order: fn(u32) -> [u8; 4]| text.chars().map(u32::from).flat_map(order).collect();
            let (little, big) = (utf16(u16::to_le_bytes), utf16(u16::to_be_bytes));
            [text.clone().into(), little, big, utf32(u32::to_le_bytes), utf32(u32::to_be_bytes)]
        };
        marked.as_flattened().iter().flat_map(encoded).collect()
    }

    #[test]
    fn a_text_is_the_same_however_it_was_saved() {
        // The code units of the third line hold the bytes of CR and LF.
        let text = "key ключ 🔑\n\n\u{10a}\u{d0a}\u{a00}\nlast";
        for bytes in saved(text).into_iter().chain(saved(&format!("{text}\n"))) {
            assert_eq!(decode(&bytes).unwrap(), format!("{text}\n"), "{bytes:?}");
        }
        assert_eq!(decode(b"").unwrap(), "");
        assert_eq!(decode("\u{feff}a\n\u{feff}b".as_bytes()).unwrap(), "a\nb\n");
    }

    #[test]
    fn a_chunk_may_end_anywhere() {
        for moved in 0..8 {
            let text = "x".repeat(CHUNK_BYTES as usize - moved) + "🔑\n\ny\n";
            let windows = text.replace('\n', "\r\n");
            let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [windows.into_bytes(), utf16] {
                assert!(decode(&bytes).unwrap() == text, "{moved}");
            }
        }
    }

    #[test]
    fn what_cannot_be_read_is_named_and_not_repeated() {
        for (bytes, cause) in [
            (&b"a\r\nb\r\nsecret M\xfcnchen"[..], "line 3 is not in UTF-8"),
            (b"\xff\xfe\x00\xd8", "line 1 is not in UTF-16"),
            (b"\xff\xfea\0\n\0b", "line 2 is not in UTF-16"),
            (b"\0\0\xfe\xff\xff\0\0\0", "line 1 is not in UTF-32"),
            (b"\x1f\x8b\x08secret", "it is compressed"),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.starts_with(cause) && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn lines_and_files_have_a_limit_that_the_error_names() {
        let mut lines = Lines::new(b"12345\r\n".chain(io::repeat(b'x')), 5);
        assert_eq!((lines.next().unwrap().unwrap().as_str(), lines.number()), ("12345", 1));
        let error = lines.next().unwrap().unwrap_err();
        assert_eq!(error.to_string(), "line 2 is longer than the limit of 5 bytes");
        assert!(lines.next().is_none());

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
