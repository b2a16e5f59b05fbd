//! Records to write: the lines of a file, each with a key and a value.

use std::collections::HashSet;
use std::path::Path;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::api::Blob;
use crate::cli::exit::{Exit, Failure};
use crate::machine::{VALUE_BYTES_MAX, check_key};
use crate::secret::without_value;
use crate::text;

/// Built-in records: airports, with their code as the key.
const AIRPORTS: &str = include_str!("../../data/airports.csv");

/// Maximum size of a file in bytes. The records stay in memory, to be compared with the cluster at the end.
const FILE_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Pairs with distinct keys, in the order of the file.
#[derive(Debug)]
pub(crate) struct Dataset {
    pairs: Vec<(String, Bytes)>,
}

impl Dataset {
    /// Loads the records of a file; without a file, the built-in ones.
    pub(crate) fn load(file: Option<&Path>) -> Result<Self, Failure> {
        let Some(path) = file else { return Self::parse(AIRPORTS) };
        let fail = |error: &dyn std::fmt::Display| {
            Failure::new(Exit::Usage, "load", format!("cannot load {}: {error}", path.display()))
        };
        let text = text::read(path, FILE_BYTES_MAX).map_err(|error| fail(&error))?;
        Self::parse(&text)
    }

    /// A line is a pair as `quorate dump` prints it, or a row of a table: the first column is the key, the rest is the
    /// value. Columns end with the first comma, semicolon or tab of the table, as spreadsheets write it. Excel may name it
    /// in a first line, such as `sep=;`. If a line is neither, or its key is a duplicate, the whole line is the value and
    /// its number is the key.
    fn parse(text: &str) -> Result<Self, Failure> {
        let end = text.chars().find(|c| [',', ';', '\t'].contains(c)).unwrap_or(',');
        let mut pairs = Vec::new();
        let mut keys = HashSet::new();
        let is_record = |line: &str| {
            !line.trim().is_empty() && !line.strip_prefix("sep=").is_some_and(|rest| rest.chars().eq([end]))
        };
        for (number, line) in (1_u64..).zip(text.lines()).filter(|(_, line)| is_record(line)) {
            if line.len() > VALUE_BYTES_MAX {
                let message =
                    format!("line {number} has {} bytes, the limit is {VALUE_BYTES_MAX}", line.len());
                return Err(Failure::new(Exit::Usage, "load", message));
            }
            let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
            let column =
                || line.split_once(end).map(|(key, value)| (key.trim_matches('"').to_owned(), bytes(value)));
            let pair = parse_pair(line.as_bytes()).ok().or_else(column);
            let fits = pair.filter(|(key, _)| check_key(key).is_ok() && !keys.contains(key));
            let (key, value) = fits.unwrap_or_else(|| (format!("line/{number:08}"), bytes(line)));
            keys.insert(key.clone());
            pairs.push((key, value));
        }
        if pairs.is_empty() {
            return Err(Failure::new(Exit::Usage, "load", "there is nothing to load: the file has no lines"));
        }
        Ok(Self { pairs })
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

/// A line of a dump. A pair of `quorate range --json` has a revision too, which is ignored.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    key: String,
    value: Blob,
    #[serde(default, rename = "revision")]
    _revision: IgnoredAny,
}

/// Parses a key and a value as `quorate dump` prints them.
pub(crate) fn parse_pair(line: &[u8]) -> Result<(String, Bytes), String> {
    let Line { key, value, .. } =
        serde_json::from_slice(line).map_err(|error| without_value(&error.to_string()))?;
    check_key(&key).map_err(|error| error.to_string())?;
    let value = value.into_bytes().map_err(|error| error.to_string())?;
    if value.len() > VALUE_BYTES_MAX {
        return Err(format!(
            "the value of {key:?} has {} bytes, the limit is {VALUE_BYTES_MAX}",
            value.len()
        ));
    }
    Ok((key, value))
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
        let from_excel = Dataset::parse("sep=;\r\nAAA;Anaa;PF\r\n  \r\n").unwrap();
        assert_eq!(from_excel.pairs, [("AAA".to_owned(), Bytes::from("Anaa;PF"))]);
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
