//! `quorate dump` and `quorate load`: keys and values as text, one pair in each line.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write as _};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate::rt::nonpoison::Mutex;
use quorate_node::input::Lines;
use quorate_node::recovery::read_backup_with;
use quorate_node::secret::shown_file;
use quorate_service::Failure;
use quorate_service::extension::cli::{
    Exit, OutputFile, PRIVATE, PROGRESS_INTERVAL, ProgressLine, download, no_copy, temporary,
};
use serde_json::json;

use crate::api::{Blob, Pair};
use crate::cli::dataset::parse_pair;
use crate::cli::load::{self, LoadProgress};
use crate::cli::{ServerGlobal, output};
use crate::client::Consistency;
use crate::machine::Value;
use crate::snapshot;

/// Timeout of a request, including retries.
const TIMEOUT: Duration = Duration::from_secs(12);

/// Maximum time until a write is acknowledged, including its repetitions.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Maximum length of a line in bytes. A key and a value of the largest size fit, escaped.
const LINE_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// Size from which text is printed, in bytes.
const PART_BYTES: usize = 64 * 1024;

/// Number of writes in flight.
const CLIENTS: usize = 256;

/// The name for standard input.
const STDIN: &str = "-";

#[derive(Debug, Args)]
pub(crate) struct DumpArgs {
    /// Only keys with this prefix
    #[arg(default_value = "")]
    prefix: String,
    /// Read a backup, or a snapshot from a data directory, instead of a running cluster
    #[arg(long, value_name = "FILE")]
    pub(super) from: Option<PathBuf>,
    /// Write to this file instead of standard output; an existing one is replaced when the new one is complete
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct LoadArgs {
    /// Text as `quorate dump` prints it: one {"key": "a", "value": {"text": "1"}} in each line; a value that is not text is
    /// {"base64": "AP8="}. - is standard input
    file: PathBuf,
}

/// Prints all permanent pairs of one moment, in key order. Keeps only a part of them in memory.
pub(crate) async fn dump(global: &ServerGlobal, args: DumpArgs) -> Result<(), Failure> {
    let mut to = args.to.map(|to| OutputFile::create(&to, PRIVATE)).transpose()?;
    let mut downloaded = None;
    let file = match args.from {
        Some(file) => file,
        None => {
            let file = downloaded.insert(temporary()?).path().join("backup");
            download(global, &file).await?;
            file
        }
    };
    let mut print = |text: &mut Vec<u8>| {
        let printed = match &mut to {
            Some(to) => to.write(text),
            None => output::bytes(text),
        };
        text.clear();
        printed
    };
    let (mut printed, mut expiring) = (Ok(()), 0_u64);
    let print_all = |input: &mut dyn Read| {
        // The file is open now. Without its name, its space is free again however this process ends.
        drop(downloaded);
        let mut text = Vec::new();
        snapshot::read(input, |key, Value { bytes, revision }, leases| {
            if !key.starts_with(&args.prefix) {
                return Ok(());
            }
            // `load` would make a lock permanent.
            if leases.expires(&key) {
                expiring += 1;
                return Ok(());
            }
            let pair = Pair { key: key.to_string(), value: Blob::from(&*bytes), revision };
            serde_json::to_writer(&mut text, &pair)?;
            text.push(b'\n');
            if text.len() < PART_BYTES {
                return Ok(());
            }
            printed = print(&mut text);
            if printed.is_ok() { Ok(()) } else { Err(io::ErrorKind::Other.into()) }
        })?;
        printed = print(&mut text);
        Ok(())
    };
    let read = tokio::task::block_in_place(|| read_backup_with(file, print_all));
    // An error of the output also ends the reading.
    printed?;
    read?;
    if expiring > 0 {
        output::note(&format!("keys that expire are left out: {expiring}; `quorate backup` keeps them"));
    }
    to.map_or(Ok(()), OutputFile::finish)
}

/// Sets all keys of a dump. Other keys stay as they are.
pub(crate) async fn load(global: &ServerGlobal, args: LoadArgs) -> Result<(), Failure> {
    let (folder, copied);
    let name = &*args.file;
    let file = if name.is_file() {
        name
    } else {
        // A pipe can be read only once.
        folder = temporary()?;
        copied = folder.path().join("dump");
        copy(name, &copied)?;
        &copied
    };
    // Check the whole file first, so that a typing error does not leave half of it in the cluster.
    let mut line = ProgressLine::new(global);
    line.step("checking the file");
    let Some((count, first)) = check(name, file)? else { return Err(unusable(name, "it has no lines")) };
    let client = global.client(TIMEOUT);
    line.step("waiting for the cluster");
    client.learn_members().await?;
    // Fail at once if the cluster does not work, instead of after the timeout of each write.
    client.get(&first, Consistency::Linearizable).await?;
    let pairs = Mutex::new(DumpPairs::open(name, file)?);
    let source = move |_| pairs.lock().next()?.ok();
    let progress = Arc::new(LoadProgress::default());
    let mut loading = pin!(load::run(
        vec![client.clone(); CLIENTS],
        global.timeout(WAIT_MAX),
        Arc::new(source),
        progress.clone()
    ));
    line.step("loading");
    let mut is_reported = false;
    loop {
        line.count(progress.acknowledged(), Some(count), "keys");
        tokio::select! {
            biased;
            loaded = &mut loading => break loaded.map(drop)?,
            cause = progress.refused(), if !is_reported => {
                let [set, all] = [progress.acknowledged(), count].map(output::thousands);
                line.erase();
                output::note(&format!("waiting after {set} of {all} keys: {cause}"));
                is_reported = true;
            }
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
        }
    }
    line.erase();
    if progress.acknowledged() != count {
        return Err(unusable(&args.file, "it has changed while it was loaded"));
    }
    if global.json {
        return output::json(&json!({ "keys": count }));
    }
    output::line(&format!("set {} keys", output::thousands(count)))
}

/// Copies a dump from a pipe. Stops at the first line that is no pair, so that other input does not fill the disk.
fn copy(name: &Path, to: &Path) -> Result<(), Failure> {
    let mut from = DumpPairs::open(name, name)?;
    let mut to = BufWriter::new(File::create(to).map_err(|error| no_copy(&error))?);
    while let Some(line) = from.lines.next() {
        let line = line.map_err(|error| unusable(name, error))?;
        if from.parse(&line)?.is_some() {
            writeln!(to, "{line}").map_err(|error| no_copy(&error))?;
        }
    }
    to.flush().map_err(|error| no_copy(&error))
}

/// Returns the number of pairs, and the first key.
fn check(name: &Path, file: &Path) -> Result<Option<(u64, String)>, Failure> {
    let (mut count, mut first, mut last, mut is_sorted) = (0_u64, None, None, true);
    for pair in DumpPairs::open(name, file)? {
        let (key, _) = pair?;
        first.get_or_insert_with(|| key.clone());
        is_sorted &= last.as_ref().is_none_or(|last| *last < key);
        last = Some(key);
        count = count.saturating_add(1);
    }
    // A dump is sorted. Only keys of other files have to be in memory together.
    if !is_sorted {
        let mut keys = HashSet::new();
        for pair in DumpPairs::open(name, file)? {
            if let Some(key) = keys.replace(pair?.0) {
                return Err(unusable(name, format!("the key {key:?} is in two lines; remove one of them")));
            }
        }
    }
    Ok(first.map(|first| (count, first)))
}

/// The pairs of a dump.
struct DumpPairs {
    /// As the operator gave it.
    name: PathBuf,
    lines: Lines<Box<dyn Read + Send>>,
}

impl DumpPairs {
    fn open(name: &Path, file: &Path) -> Result<Self, Failure> {
        let input: Box<dyn Read + Send> = if file == Path::new(STDIN) && !file.is_file() {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(file).map_err(|error| unusable(name, error))?)
        };
        Ok(Self { name: name.to_owned(), lines: Lines::new(input, LINE_BYTES_MAX) })
    }

    /// The pair in the line that was read last; `None` if it is empty.
    fn parse(&self, line: &str) -> Result<Option<(String, Bytes)>, Failure> {
        let line = line.trim_ascii_end();
        let pair = (!line.is_empty()).then(|| parse_pair(line)).transpose();
        pair.map_err(|cause| {
            // Such as a table, or JSON in several lines.
            let is_object = line.trim_ascii_start().starts_with('{') && line.ends_with('}');
            let form = if is_object {
                ""
            } else {
                r#"; each line needs one pair: {"key": "a", "value": {"text": "1"}}"#
            };
            unusable(&self.name, format!("line {}: {cause}{form}", self.lines.number()))
        })
    }
}

impl Iterator for DumpPairs {
    type Item = Result<(String, Bytes), Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let line = self.lines.next()?.map_err(|error| unusable(&self.name, error));
            if let Some(pair) = line.and_then(|line| self.parse(&line)).transpose() {
                return Some(pair);
            }
        }
    }
}

fn unusable(file: &Path, cause: impl std::fmt::Display) -> Failure {
    Failure::new(Exit::Usage, "load", format!("cannot load {}: {cause}", shown_file(file).display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(input: impl Read + Send + 'static) -> Result<Vec<(String, Bytes)>, String> {
        let pairs = DumpPairs { name: "file".into(), lines: Lines::new(Box::new(input), LINE_BYTES_MAX) };
        pairs.collect::<Result<_, _>>().map_err(|failure| failure.message().to_owned())
    }

    #[test]
    fn a_dump_may_be_saved_in_utf16() {
        let text = "\u{feff}\r\n{\"key\": \"ключ\", \"value\": {\"text\": \"1\"}}\r\n";
        let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(pairs(io::Cursor::new(bytes)).unwrap(), [("ключ".to_owned(), Bytes::from("1"))]);
    }

    #[test]
    fn a_line_that_is_no_pair_is_named_with_the_cause() {
        assert_eq!(
            pairs(io::repeat(b'x')).unwrap_err(),
            "cannot load file: line 1 is longer than the limit of 8388608 bytes"
        );
        for (text, cause) in [
            (&b"\nM\xfcnchen"[..], "line 2 is not in UTF-8"),
            (b"a,1\n", "each line needs one pair"),
            (b"{\"kye\": \"a\"}", "line 1: unknown field `kye`"),
            (b"{\"0123456789abcdef0123456789abcdef\": 1}", "looks like a secret"),
        ] {
            let error = pairs(text).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
