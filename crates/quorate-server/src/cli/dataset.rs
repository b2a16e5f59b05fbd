//! Records to write: the lines of a file, each with a key and a value.

use std::collections::HashSet;
use std::path::Path;

use bytes::Bytes;
use quorate_service::Failure;
use quorate_service::extension::cli::{InputError, InputFile};

use crate::cli::dump::unusable;
use crate::cli::dump_format::{DumpError, DumpPairs, parse_pair};
use crate::cli::table::CsvRows;
use crate::machine::{VALUE_BYTES_MAX, check_key};

/// Built-in records: airports, with their code as the key.
const AIRPORTS: &str = include_str!("../../data/airports.csv");

/// Maximum size of a file in bytes. The records stay in memory, to be compared with the cluster at the end.
const FILE_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Pairs with distinct keys, in the order of the file.
#[derive(Debug)]
pub(crate) struct Dataset {
    pairs: Vec<(String, Bytes)>,
}

#[derive(Debug, thiserror::Error)]
enum DatasetError {
    #[error(transparent)]
    Dump(#[from] DumpError),
    #[error("the record in line {line} has {bytes} bytes, the limit is {VALUE_BYTES_MAX}")]
    TooLarge { line: usize, bytes: usize },
    #[error("there is nothing to load: the file has no records")]
    Empty,
}

impl Dataset {
    /// Loads the records of a file; without a file, the built-in ones.
    pub(crate) fn load(file: Option<&Path>) -> Result<Self, Failure> {
        let Some(file) = file else { return Self::parse(AIRPORTS).map_err(Failure::other) };
        let unreadable = |failed: InputError| unusable(&failed.name, failed.error);
        let input = InputFile::open(file).map_err(unreadable)?;
        let name = input.name().to_owned();
        let text = input.into_text(FILE_BYTES_MAX).map_err(unreadable)?;
        Self::parse(&text).map_err(|error| unusable(&name, error))
    }

    fn parse(text: &str) -> Result<Self, DatasetError> {
        let is_dump = DumpPairs::new(text.as_bytes()).begins_as_dump();
        let pairs = if is_dump { Self::pairs_of_dump(text)? } else { Self::records(text)? };
        if pairs.is_empty() {
            return Err(DatasetError::Empty);
        }
        Ok(Self { pairs })
    }

    fn pairs_of_dump(text: &str) -> Result<Vec<(String, Bytes)>, DumpError> {
        let pairs = DumpPairs::new(text.as_bytes()).collect::<Result<Vec<_>, _>>()?;
        let mut keys = HashSet::new();
        match pairs.iter().find(|(key, _)| !keys.insert(key)) {
            Some((key, _)) => Err(DumpError::Duplicate(key.clone())),
            None => Ok(pairs),
        }
    }

    /// A record is a pair as `quorate dump` prints it, or a row of a table: the first cell is the key, the rest is the value.
    /// If a record is neither, or its key is a duplicate, the whole record is the value and the number of its line is the key.
    fn records(text: &str) -> Result<Vec<(String, Bytes)>, DatasetError> {
        let mut pairs = Vec::new();
        let mut keys = HashSet::new();
        for row in CsvRows::of(text) {
            let (number, length) = (row.line, row.text.len());
            if length > VALUE_BYTES_MAX {
                return Err(DatasetError::TooLarge { line: number, bytes: length });
            }
            let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
            let cells = || row.split().map(|(key, value)| (key.into_owned(), bytes(value)));
            let pair = parse_pair(row.text).ok().or_else(cells);
            let fits = pair.filter(|(key, _)| check_key(key).is_ok() && !keys.contains(key));
            let (key, value) = fits.unwrap_or_else(|| (format!("line/{number:08}"), bytes(row.text)));
            keys.insert(key.clone());
            pairs.push((key, value));
        }
        Ok(pairs)
    }

    pub(crate) fn len(&self) -> u64 {
        self.pairs.len() as u64
    }

    /// Returns the pair with this number. After the last record, the records repeat under new keys.
    pub(crate) fn pair(&self, number: u64) -> (String, Bytes) {
        let round = number.checked_div(self.len()).unwrap_or(0);
        let at = usize::try_from(number.checked_rem(self.len()).unwrap_or(0)).unwrap_or(0);
        let (key, value) = self.pairs.get(at).cloned().unwrap_or_default();
        if round == 0 { (key, value) } else { (format!("round/{round}/{key}"), value) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_and_lines_become_pairs_with_different_keys() {
        let set = Dataset::parse(
            "AAA,Anaa,PF\n\"BBB\",b\n\nplain line\nAAA,again\n,no key\n\
             {\"key\": \"C\", \"value\": {\"text\": \"c,c\"}}\n",
        )
        .unwrap();
        let pairs: Vec<_> = (0..set.len()).map(|number| set.pair(number)).collect();
        let expected = [
            ("AAA", "Anaa,PF"),
            ("BBB", "b"),
            ("line/00000004", "plain line"),
            ("line/00000005", "AAA,again"),
            ("line/00000006", ",no key"),
            ("C", "c,c"),
        ];
        assert_eq!(pairs, expected.map(|(key, value)| (key.to_owned(), Bytes::from(value))));
        assert_eq!(set.pair(7).0, "round/1/BBB");
    }

    #[test]
    fn the_marks_of_a_dump_are_checked_and_are_no_records() {
        let cut = r#"{"dump":"begin","format":1} {"key":"a","value":{"text":"1"}}"#;
        assert!(matches!(Dataset::parse(cut), Err(DatasetError::Dump(DumpError::NoEnd { .. }))));
        let whole = Dataset::parse(&format!(r#"{cut} {{"dump":"end","keys":1}}"#)).unwrap();
        assert_eq!(whole.pairs, [("a".to_owned(), Bytes::from("1"))]);
    }

    #[test]
    fn a_table_of_a_spreadsheet_is_loaded() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "\u{feff}sep=;\r\n\"A;A\";\"Anaa\r\nAirport\";PF\r\n  \r\n";
        std::fs::write(&file, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
        let set = Dataset::load(Some(file.path())).unwrap();
        assert_eq!(set.pairs, [("A;A".to_owned(), Bytes::from("\"Anaa\nAirport\";PF"))]);
    }

    #[test]
    fn the_records_that_come_along_are_all_usable() {
        let set = Dataset::load(None).unwrap();
        assert!(set.len() > 5000);
        assert!((0..set.len()).all(|number| set.pair(number).0.len() == 3));
    }

    #[test]
    fn a_file_that_cannot_be_loaded_says_so() {
        let error = Dataset::load(Some(Path::new("no/such/file"))).unwrap_err();
        assert!(format!("{error:?}").contains("cannot load no/such/file"), "{error:?}");
        assert!(Dataset::parse("\n\n").is_err());
    }
}
