//! Output of commands: text, JSON, tables. Everything that a command prints passes here, so that no text controls a terminal.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use quorate_node::show::{escaped, escaped_bytes};
use serde::Serialize;

use crate::cli::exit::{Exit, Failure};

/// The exit code that shells report for a process that SIGPIPE has ended.
const READER_GONE: u8 = 141;

/// Prints a value as one line of JSON.
pub fn json(value: &impl Serialize) -> Result<(), Failure> {
    let text = serde_json::to_string(value).map_err(Failure::other)?;
    bytes(format!("{text}\n").as_bytes())
}

/// Prints one line. A line break in the text is escaped, as all control characters are.
pub fn line(text: &str) -> Result<(), Failure> {
    lines([text])
}

/// Prints each text as a [`line()`].
pub fn lines(texts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<(), Failure> {
    bytes(joined(texts).as_bytes())
}

/// As [`lines`], for a process that keeps running when its reader is gone.
pub(crate) fn announce(texts: impl IntoIterator<Item = impl AsRef<str>>) {
    let _ = print(false, joined(texts).as_bytes());
}

/// Prints one line on standard error. Unlike `eprintln!`, this does not panic when the reader is gone.
pub fn note(text: &str) {
    let _ = print(true, joined([text]).as_bytes());
}

/// Prints a line about a file that was written: on standard error, if standard output is that file.
pub(crate) fn about(is_stdout: bool, text: &str) -> Result<(), Failure> {
    if !is_stdout {
        return line(text);
    }
    note(text);
    Ok(())
}

/// Prints cells with tabs between them. A pipe gets them unchanged, a terminal as one line.
pub fn row(cells: &[&[u8]]) -> Result<(), Failure> {
    let is_terminal = io::stdout().is_terminal();
    let cell = |cell: &&[u8]| if is_terminal { escaped_bytes(cell).into_bytes() } else { cell.to_vec() };
    let mut row = cells.iter().map(cell).collect::<Vec<_>>().join(&b'\t');
    row.push(b'\n');
    bytes(&row)
}

/// Prints bytes. On a terminal, control characters other than line breaks and tabs are escaped.
///
/// If the reader has closed the pipe, as `head` does, the failure has no message, and the exit code of a process that SIGPIPE has ended.
pub fn bytes(bytes: &[u8]) -> Result<(), Failure> {
    print(false, &suited(&io::stdout(), bytes)).map_err(|error| unprinted(&error))
}

/// The failure for an error of standard output.
pub(crate) fn unprinted(error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::other("").with_status(READER_GONE),
        _ => Failure::new(Exit::Failed, "io", format!("cannot write standard output: {error}")),
    }
}

fn print(is_error: bool, bytes: &[u8]) -> io::Result<()> {
    #[cfg(feature = "testing")]
    if super::simulated::print(is_error, bytes) {
        return Ok(());
    }
    if is_error {
        return io::stderr().write_all(bytes);
    }
    // What follows the last line break would stay in the buffer until the process exits, and that ignores errors.
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush())
}

/// The bytes unchanged for a file or a pipe. For a terminal, control characters other than line breaks and tabs are escaped.
pub(crate) fn suited<'a>(to: &impl IsTerminal, bytes: &'a [u8]) -> Cow<'a, [u8]> {
    if to.is_terminal() { on_terminal(bytes).into_bytes().into() } else { bytes.into() }
}

fn on_terminal(bytes: &[u8]) -> String {
    let line =
        |line: &[u8]| line.split(|byte| *byte == b'\t').map(escaped_bytes).collect::<Vec<_>>().join("\t");
    bytes.split(|byte| *byte == b'\n').map(line).collect::<Vec<_>>().join("\n")
}

fn joined(texts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    texts.into_iter().map(|text| escaped(text.as_ref()).into_owned() + "\n").collect()
}

/// Formats a table with aligned columns, numbers to the right.
pub fn table(head: &[&str], rows: &[Vec<String>]) -> String {
    let head: Vec<String> = head.iter().map(|name| (*name).to_owned()).collect();
    let cells = |row: &Vec<String>| row.iter().map(|cell| escaped(cell).into_owned()).collect();
    let rows: Vec<Vec<String>> = rows.iter().map(cells).collect();
    let all = || std::iter::once(&head).chain(&rows);
    let widths: Vec<usize> = (0..head.len())
        .map(|at| all().filter_map(|row| row.get(at)).map(|cell| cell.chars().count()).max().unwrap_or(0))
        .collect();
    let mut text = String::new();
    for row in all() {
        let mut line = String::new();
        for (cell, &width) in row.iter().zip(&widths) {
            if cell.starts_with(|first: char| first.is_ascii_digit()) && !cell.contains(':') {
                line.push_str(&format!("{cell:>width$}  "));
            } else {
                line.push_str(&format!("{cell:<width$}  "));
            }
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Formats a number with commas between thousands.
pub fn thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && digits.len().saturating_sub(at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_lines_up() {
        let rows =
            [vec!["1".into(), "leader".into(), "1,204".into()], vec!["12".into(), "-".into(), "7".into()]];
        assert_eq!(
            table(&["id", "role", "applied"], &rows),
            "id  role    applied\n 1  leader    1,204\n12  -             7\n"
        );
    }

    #[test]
    fn no_text_forges_a_row_or_a_line() {
        let rows = [vec!["a\n2  leader".into(), "x".into()]];
        assert_eq!(table(&["id", "role"], &rows), "id            role\na\\n2  leader  x\n");
        assert_eq!(joined(["a\nb", "\u{1b}c"]), "a\\nb\n\\u001bc\n");
        assert_eq!(on_terminal(b"a\tb\r\n\x1b[2J\xff\n"), "a\tb\\r\n\\u001b[2J\\xff\n");
    }

    #[test]
    fn thousands_are_set_apart() {
        assert_eq!([0, 999, 1_000, 1_234_567].map(thousands), ["0", "999", "1,000", "1,234,567"]);
    }
}
