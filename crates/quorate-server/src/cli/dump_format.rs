//! Reads the pairs of a dump, and checks that it is whole.
//!
//! `quorate dump` prints one pair in each line, between `{"dump":"begin","format":1}` and `{"dump":"end","keys":N}`. Pairs without these
//! marks are read too: those of releases before 0.2.0, of `range --json`, and of people. So are dumps that were joined, or that `jq` has
//! indented or put into an array.

use std::io::{self, Read};

use bytes::Bytes;
use quorate_node::input::{MARK, TextReader};
use quorate_service::extension::cli::DUMP_FORMAT;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::api::{Blob, BlobError};
use crate::machine::{KeyError, VALUE_BYTES_MAX, check_key};
use crate::secret::without_value;

/// Maximum length of the JSON of one pair, in bytes. A key and a value of the largest size fit, escaped.
const PAIR_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Minimum number of bytes that are read at a time.
const CHUNK_BYTES: usize = 64 * 1024;

/// How to load a dump that was edited.
const EDITED: &str = r#"if you have edited it on purpose, remove its lines that begin with {"dump""#;

/// The pairs of a dump. Keeps one in memory. The dump is whole only if the iteration ends without an error.
pub(super) struct DumpPairs<R> {
    input: TextReader<R>,
    has_input_ended: bool,
    buffer: Vec<u8>,
    /// Number of bytes of the buffer that are parsed, and the line in which they end.
    parsed: usize,
    line: usize,
    /// The line of a `[` that is not closed yet.
    open_array: Option<usize>,
    /// A dump that has begun, and not ended yet.
    open_dump: Option<OpenDump>,
}

struct OpenDump {
    first_line: usize,
    keys: u64,
}

/// The first or the last line of a dump.
#[derive(Deserialize)]
#[serde(tag = "dump", rename_all = "snake_case")]
enum DumpMark {
    Begin { format: u32 },
    End { keys: u64 },
}

/// A pair in a dump. Its revision is ignored.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with a key and a value")]
struct DumpLine {
    key: String,
    value: Blob,
    #[serde(default, rename = "revision")]
    _revision: IgnoredAny,
    lease: Option<IgnoredAny>,
    remaining_ms: Option<IgnoredAny>,
}

enum DumpRecord {
    Pair(String, Bytes),
    Mark(DumpMark),
}

/// Why a dump cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub(super) enum DumpError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("line {line}: {cause}")]
    Record { line: usize, cause: RecordError },
    #[error(
        "the dump that begins in line {first_line} has no end, so it was cut after {keys} keys: make it again; {EDITED}"
    )]
    NoEnd { first_line: usize, keys: u64 },
    #[error("the dump that ends in line {line} has no beginning, so it was cut: make it again; {EDITED}")]
    NoBeginning { line: usize },
    #[error("the dump has {found} keys, but its end in line {line} counts {counted}; {EDITED}")]
    Miscounted { line: usize, counted: u64, found: u64 },
    #[error("the array that begins in line {first_line} has no end, so the file was cut")]
    OpenArray { first_line: usize },
    #[error(
        "the dump has format {0}, this program reads up to {DUMP_FORMAT}; use the version that wrote it, or a newer one"
    )]
    TooNew(u32),
    #[error("the key {0:?} is in two lines; remove one of them")]
    Duplicate(String),
}

/// Why a part of a dump is no pair.
#[derive(Debug, thiserror::Error)]
pub(super) enum RecordError {
    #[error(r#"this is no pair; each line needs one pair: {{"key": "a", "value": {{"text": "1"}}}}"#)]
    NoObject,
    #[error("the file ends within this pair, so it was cut")]
    Cut,
    #[error("the pair is longer than the limit of {PAIR_BYTES_MAX} bytes")]
    TooLong,
    #[error("{}", without_position(.0))]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Value(#[from] BlobError),
    #[error(
        "the key {0:?} expires, and would become permanent; `quorate dump` leaves out such keys. To keep it, remove \"lease\" and \"remaining_ms\""
    )]
    Expires(String),
    #[error("the value of {key:?} has {bytes} bytes, the limit is {VALUE_BYTES_MAX}")]
    ValueTooLarge { key: String, bytes: usize },
}

impl<R: Read> DumpPairs<R> {
    pub(super) fn new(input: R) -> Self {
        Self {
            input: TextReader::new(input),
            has_input_ended: false,
            buffer: Vec::new(),
            parsed: 0,
            line: 1,
            open_array: None,
            open_dump: None,
        }
    }

    /// Whether the input begins with the first line of a dump, or with an array of pairs.
    pub(super) fn begins_as_dump(mut self) -> bool {
        match self.next_record() {
            Ok(Some(DumpRecord::Mark(_))) => true,
            Ok(Some(DumpRecord::Pair(..))) => self.open_array.is_some(),
            Ok(None) | Err(_) => false,
        }
    }

    fn next_pair(&mut self) -> Result<Option<(String, Bytes)>, DumpError> {
        while let Some(record) = self.next_record()? {
            match record {
                DumpRecord::Mark(mark) => self.take_mark(mark)?,
                DumpRecord::Pair(key, value) => {
                    self.open_dump.iter_mut().for_each(|dump| dump.keys += 1);
                    return Ok(Some((key, value)));
                }
            }
        }
        self.check_ended()?;
        self.open_array.map_or(Ok(None), |first_line| Err(DumpError::OpenArray { first_line }))
    }

    fn take_mark(&mut self, mark: DumpMark) -> Result<(), DumpError> {
        let line = self.line;
        match mark {
            DumpMark::Begin { format } if format > DUMP_FORMAT => return Err(DumpError::TooNew(format)),
            DumpMark::Begin { .. } => {
                self.check_ended()?;
                self.open_dump = Some(OpenDump { first_line: line, keys: 0 });
            }
            DumpMark::End { keys: counted } => {
                let found = self.open_dump.take().ok_or(DumpError::NoBeginning { line })?.keys;
                if found != counted {
                    return Err(DumpError::Miscounted { line, counted, found });
                }
            }
        }
        Ok(())
    }

    fn check_ended(&self) -> Result<(), DumpError> {
        match self.open_dump {
            Some(OpenDump { first_line, keys }) => Err(DumpError::NoEnd { first_line, keys }),
            None => Ok(()),
        }
    }

    /// Skips what stands between objects, and parses the next one.
    fn next_record(&mut self) -> Result<Option<DumpRecord>, DumpError> {
        let mark = MARK.to_string();
        loop {
            if self.rest().len() < mark.len() {
                self.read_more()?;
            }
            let skipped = match self.rest() {
                [] => return Ok(None),
                [b'{', ..] => return self.object().map(Some),
                [b' ' | b'\t' | b'\n' | b',', ..] => 1,
                // Files that were joined have a byte-order mark in the middle.
                rest if rest.starts_with(mark.as_bytes()) => mark.len(),
                [b'[', ..] if self.open_array.is_none() => {
                    self.open_array = Some(self.line);
                    1
                }
                [b']', ..] if self.open_array.is_some() => {
                    self.open_array = None;
                    1
                }
                _ => return Err(self.at_record(RecordError::NoObject)),
            };
            self.advance(skipped);
        }
    }

    fn object(&mut self) -> Result<DumpRecord, DumpError> {
        loop {
            let error = match <&RawValue>::deserialize(&mut serde_json::Deserializer::from_slice(self.rest()))
            {
                Ok(text) if text.get().len() > PAIR_BYTES_MAX => RecordError::TooLong,
                Ok(text) => {
                    let record = parse_record(text.get()).map_err(|cause| self.at_record(cause))?;
                    self.advance(text.get().len());
                    return Ok(record);
                }
                // The end of the buffer may cause any error.
                Err(_) if !self.has_input_ended && self.rest().len() <= PAIR_BYTES_MAX => {
                    self.read_more()?;
                    continue;
                }
                Err(error) if !error.is_eof() => error.into(),
                Err(_) if self.has_input_ended => RecordError::Cut,
                Err(_) => RecordError::TooLong,
            };
            return Err(self.at_record(error));
        }
    }

    /// The error for the record with which the rest begins.
    fn at_record(&self, cause: RecordError) -> DumpError {
        let further_lines = if let RecordError::Json(error) = &cause { error.line().max(1) - 1 } else { 0 };
        DumpError::Record { line: self.line + further_lines, cause }
    }

    /// At least doubles the rest, so that a long pair is parsed only a few times.
    fn read_more(&mut self) -> io::Result<()> {
        self.buffer.drain(..std::mem::take(&mut self.parsed));
        let wanted = self.buffer.len().max(CHUNK_BYTES);
        let read = self.input.by_ref().take(wanted as u64).read_to_end(&mut self.buffer)?;
        self.has_input_ended = read < wanted;
        Ok(())
    }

    fn rest(&self) -> &[u8] {
        self.buffer.split_at(self.parsed).1
    }

    fn advance(&mut self, bytes: usize) {
        self.line += self.rest().split_at(bytes).0.iter().filter(|byte| **byte == b'\n').count();
        self.parsed += bytes;
    }
}

impl<R: Read> Iterator for DumpPairs<R> {
    type Item = Result<(String, Bytes), DumpError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_pair().transpose()
    }
}

fn parse_record(text: &str) -> Result<DumpRecord, RecordError> {
    #[derive(Deserialize)]
    struct Marked {
        #[serde(rename = "dump")]
        _dump: IgnoredAny,
    }

    match parse_pair(text) {
        Ok((key, value)) => Ok(DumpRecord::Pair(key, value)),
        Err(_) if serde_json::from_str::<Marked>(text).is_ok() => {
            Ok(DumpRecord::Mark(serde_json::from_str(text)?))
        }
        Err(error) => Err(error),
    }
}

/// Parses a key and a value as `quorate dump` prints them.
pub(super) fn parse_pair(text: &str) -> Result<(String, Bytes), RecordError> {
    let DumpLine { key, value, lease, remaining_ms, .. } = serde_json::from_str(text)?;
    check_key(&key)?;
    if lease.or(remaining_ms).is_some() {
        return Err(RecordError::Expires(key));
    }
    let value = value.into_bytes()?;
    if value.len() > VALUE_BYTES_MAX {
        return Err(RecordError::ValueTooLarge { key, bytes: value.len() });
    }
    Ok((key, value))
}

/// The position of the error counts from the beginning of one pair, not of the file.
fn without_position(error: &serde_json::Error) -> String {
    let (text, position) =
        (error.to_string(), format!(" at line {} column {}", error.line(), error.column()));
    without_value(text.strip_suffix(&position).unwrap_or(&text))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEGIN: &str = r#"{"dump":"begin","format":1}"#;
    const END: &str = r#"{"dump":"end","keys":2}"#;
    const A: &str = r#"{"key":"a","value":{"text":"1"},"revision":3}"#;
    const B: &str = r#"{"key": "ключ", "value": {"base64": "AP8="}}"#;

    fn keys(input: impl Read) -> Result<Vec<String>, String> {
        let keys = DumpPairs::new(input).map(|pair| pair.map(|(key, _)| key));
        keys.collect::<Result<_, _>>().map_err(|error| error.to_string())
    }

    #[test]
    fn pairs_are_read_as_programs_and_people_save_them() {
        for text in [
            format!("{BEGIN}\n{A}\n{B}\n{END}\n"),
            format!("{A}\r\n  \r\n{B}"),
            format!("[{BEGIN},{A},{B},{END}]"),
            format!("[\n  {A},\n  {B},\n]\n").replace(':', ":\n\t"),
            format!("{BEGIN}\n{A}\n{}\n\u{feff}{B}\n", END.replace('2', "1")),
        ] {
            let utf16 = Vec::from_iter(format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes));
            for bytes in [text.as_bytes(), &utf16] {
                assert_eq!(keys(bytes).unwrap(), ["a", "ключ"], "{text}");
            }
        }
        for text in ["", "\n", "[]", &format!("{BEGIN}\n{}", END.replace('2', "0"))] {
            assert_eq!(keys(text.as_bytes()).unwrap(), [""; 0], "{text}");
        }
    }

    #[test]
    fn a_dump_that_is_cut_anywhere_is_refused() {
        for text in [format!("{BEGIN}\n{A}\n{A}\n{END}"), format!("[{A},\n{A}]")] {
            for end in 1..text.len() {
                assert!(keys(&text.as_bytes()[..end]).unwrap_err().contains("was cut"), "{}", &text[..end]);
            }
        }
        assert!(keys(format!("{A}\n{END}").as_bytes()).unwrap_err().contains("has no beginning"));
        let repeated = format!("{BEGIN}\n{A}\n{BEGIN}\n{A}\n{B}\n{END}");
        assert!(keys(repeated.as_bytes()).unwrap_err().contains("begins in line 1 has no end"));
    }

    #[test]
    fn a_chunk_may_end_anywhere() {
        let text = format!("\u{feff}{A}\n{B}");
        for moved in 0..text.len() {
            assert_eq!(
                keys(format!("{}{text}", " ".repeat(CHUNK_BYTES - moved)).as_bytes()).unwrap().len(),
                2
            );
        }
        let long = A.replace('1', &"x".repeat(5 * CHUNK_BYTES));
        assert_eq!(keys(format!("[{long},{B}]").as_bytes()).unwrap(), ["a", "ключ"]);
    }

    #[test]
    fn what_is_no_pair_is_named_with_its_line() {
        let endless = keys(b"\n{\"key\": \"".chain(io::repeat(b'x'))).unwrap_err();
        assert_eq!(endless, "line 2: the pair is longer than the limit of 8388608 bytes");
        for (text, cause) in [
            (&b"\nM\xfcnchen"[..], "line 2 is not in UTF-8"),
            (b"a,1\n", "each line needs one pair"),
            (br#"[["a", {"text": "1"}]]"#, "each line needs one pair"),
            (b"\n{\n\"kye\": \"a\"}", "line 3: unknown field `kye`"),
            (br#"{"key": "a", "value": {"text": null}}"#, "line 1: give either"),
            (br#"{"0123456789abcdef0123456789abcdef": 1}"#, "looks like a secret"),
            (br#"{"dump": "begin", "format": 2}"#, "format 2, this program reads up to 1"),
            (
                format!("{BEGIN}\n{A}\n{END}").as_bytes(),
                "has 1 keys, but its end in line 3 counts 2; if you have edited",
            ),
        ] {
            let error = keys(text).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
