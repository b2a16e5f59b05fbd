//! Tables as spreadsheets save them (RFC 4180), with commas, semicolons or tabs between the cells.
//!
//! The crate `csv` does not fit: a stray quote would swallow the following rows, and a value is the rest of its row as it is written.

use std::borrow::Cow;

/// If several fit a table, the first one counts: cells hold commas more often than semicolons.
const SEPARATORS: [char; 3] = ['\t', ';', ','];

/// Number of rows from which the separator is chosen.
const ROWS_SAMPLED: usize = 100;

/// The rows of a text whose lines end with LF. Empty lines are left out.
#[derive(Debug, Clone)]
pub(super) struct CsvRows<'a> {
    rest: &'a str,
    separator: char,
    /// Number of the line with which the rest begins.
    line: usize,
}

/// A line, or several if a cell in quotes has line breaks.
#[derive(Debug)]
pub(super) struct CsvRow<'a> {
    /// Number of the first line.
    pub(super) line: usize,
    pub(super) text: &'a str,
    separator: char,
    cells: usize,
}

impl<'a> CsvRows<'a> {
    /// Excel may name the separator in a first line, such as `sep=;`. Otherwise it is the one that gives all rows the same number
    /// of cells, or else the first one in the table.
    pub(super) fn of(text: &'a str) -> Self {
        let mut named = text.strip_prefix("sep=").unwrap_or_default().chars();
        if let (Some(separator), Some('\n')) = (named.next(), named.next()) {
            return Self { rest: named.as_str(), separator, line: 2 };
        }
        let with = |separator| Self { rest: text, separator, line: 1 };
        let is_even = |rows: &Self| {
            let mut cells = rows.clone().take(ROWS_SAMPLED).map(|row| row.cells);
            cells.next().is_some_and(|first| first > 1 && cells.all(|other| other == first))
        };
        SEPARATORS.into_iter().map(with).find(is_even).unwrap_or_else(|| {
            let outside = quoted(text).map_or(text, |(_, rest)| rest);
            with(outside.chars().find(|c| SEPARATORS.contains(c)).unwrap_or(','))
        })
    }
}

impl<'a> Iterator for CsvRows<'a> {
    type Item = CsvRow<'a>;

    fn next(&mut self) -> Option<CsvRow<'a>> {
        while !self.rest.is_empty() {
            let (mut rest, mut cells) = (cell(self.rest, self.separator).1, 1);
            while let Some(next) = rest.strip_prefix(self.separator) {
                (rest, cells) = (cell(next, self.separator).1, cells + 1);
            }
            let (text, line) = (self.rest.strip_suffix(rest)?, self.line);
            self.rest = rest.get(1..).unwrap_or_default();
            self.line += text.split('\n').count();
            if !text.trim().is_empty() {
                return Some(CsvRow { line, text, separator: self.separator, cells });
            }
        }
        None
    }
}

impl<'a> CsvRow<'a> {
    /// The first cell without its quotes, and the others as they are written. `None` if there is only one.
    pub(super) fn split(&self) -> Option<(Cow<'a, str>, &'a str)> {
        let (first, rest) = cell(self.text, self.separator);
        Some((first, rest.strip_prefix(self.separator)?))
    }
}

/// The first cell of a text, and what follows it. A quote that does not enclose the whole cell is a character like others.
fn cell(text: &str, separator: char) -> (Cow<'_, str>, &str) {
    let ends = [separator, '\n'];
    match quoted(text) {
        Some((inside, rest)) if rest.is_empty() || rest.starts_with(ends) => {
            (inside.replace("\"\"", "\"").into(), rest)
        }
        _ => {
            let (cell, rest) = text.split_at(text.find(ends).unwrap_or(text.len()));
            (cell.into(), rest)
        }
    }
}

/// The text between a first quote and the next one that is not doubled, and what follows that.
fn quoted(text: &str) -> Option<(&str, &str)> {
    let inside = text.trim_start_matches(' ').strip_prefix('"')?;
    let mut rest = inside.split_once('"')?.1;
    while let Some(more) = rest.strip_prefix('"') {
        rest = more.split_once('"')?.1;
    }
    Some((inside.strip_suffix(rest)?.strip_suffix('"')?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row as `line:first|rest`.
    fn rows(text: &str) -> Vec<String> {
        let shown = |row: CsvRow<'_>| match row.split() {
            Some((first, rest)) => format!("{}:{first}|{rest}", row.line),
            None => format!("{}:{}", row.line, row.text),
        };
        CsvRows::of(text).map(shown).collect()
    }

    #[test]
    fn a_cell_in_quotes_may_hold_anything() {
        for end in SEPARATORS {
            let text =
                format!("\"a,;\tb\"{end}1\n\"say \"\"hi\"\"\"{end}\"two\n\nlines\"\n\n\"c\nd\"{end}\"\"");
            assert_eq!(
                rows(&text),
                ["1:a,;\tb|1", "2:say \"hi\"|\"two\n\nlines\"", "6:c\nd|\"\""],
                "{end:?}"
            );
        }
    }

    #[test]
    fn the_separator_is_that_of_all_rows() {
        assert_eq!(rows("Paris, France;2,1\nRome;2,8\n"), ["1:Paris, France|2,1", "2:Rome|2,8"]);
        assert_eq!(rows("a;b,1\nc,2\n"), ["1:a;b|1", "2:c|2"]);
        assert_eq!(rows("\"a,b\";1;2\nc;3\n"), ["1:a,b|1;2", "2:c|3"]);
        assert_eq!(rows("sep=|\na,b|1\n"), ["2:a,b|1"]);
    }

    #[test]
    fn a_stray_quote_takes_no_other_row() {
        assert_eq!(
            rows("\"a,1\nb,5\" disk\n\"c\" d,2\ne,\"3"),
            ["1:\"a|1", "2:b|5\" disk", "3:\"c\" d|2", "4:e|\"3"]
        );
    }
}
