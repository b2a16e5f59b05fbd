//! `quorate dump` and `quorate load`: keys and values as text, one pair in each line.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_node::read_backup_with;
use serde_json::json;

use crate::api::{Blob, Pair};
use crate::cli::backup::download;
use crate::cli::dataset::parse_pair;
use crate::cli::exit::{Exit, Failure};
use crate::cli::files::{OutputFile, PRIVATE, no_copy, temporary};
use crate::cli::load::{self, Progress};
use crate::cli::{Global, output};
use crate::client::Consistency;
use crate::machine::Value;
use crate::{snapshot, text};

/// Timeout of a request, including retries.
const TIMEOUT: Duration = Duration::from_secs(12);

/// Maximum time until a write is acknowledged, including its repetitions.
const PATIENCE: Duration = Duration::from_secs(60);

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
    from: Option<PathBuf>,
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

/// Prints all pairs of one moment, in key order. Keeps only a part of them in memory.
pub(crate) async fn dump(global: &Global, args: DumpArgs) -> Result<(), Failure> {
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
    let mut printed = Ok(());
    let print_all = |input: &mut dyn Read| {
        // The file is open now. Without its name, its space is free again however this process ends.
        drop(downloaded);
        let mut text = Vec::new();
        snapshot::read(input, |key, Value { bytes, revision }| {
            if !key.starts_with(&args.prefix) {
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
    to.map_or(Ok(()), OutputFile::finish)
}

/// Sets all keys of a dump. Other keys stay as they are.
pub(crate) async fn load(global: &Global, args: LoadArgs) -> Result<(), Failure> {
    let (copy, copied);
    let file = match args.file.metadata() {
        Ok(found) if found.is_file() => &*args.file,
        // A pipe can be read only once.
        _ => {
            let mut input: Box<dyn Read> = if args.file == Path::new(STDIN) {
                Box::new(io::stdin())
            } else {
                Box::new(File::open(&args.file).map_err(|error| unusable(&args.file, error))?)
            };
            copy = temporary()?;
            copied = copy.path().join("dump");
            let written = File::create(&copied).and_then(|mut copy| io::copy(&mut input, &mut copy));
            written.map_err(|error| no_copy(&error))?;
            &copied
        }
    };
    // Check the whole file first, so that a typing error does not leave half of it in the cluster.
    let Some((count, first)) = check(file)? else { return Err(unusable(&args.file, "it has no lines")) };
    let client = global.client(TIMEOUT);
    client.learn_members().await?;
    // Fail at once if the cluster does not work, instead of after the timeout of each write.
    client.get(&first, Consistency::Linearizable).await?;
    let pairs = Mutex::new(Pairs::open(file)?);
    let source = move |_| pairs.lock().unwrap_or_else(PoisonError::into_inner).next()?.ok();
    let progress = Arc::new(Progress::default());
    let mut loading = pin!(load::run(&client, CLIENTS, PATIENCE, Arc::new(source), progress.clone()));
    tokio::select! {
        loaded = &mut loading => loaded?,
        cause = progress.refused() => {
            let [set, all] = [progress.acknowledged(), count].map(output::thousands);
            output::about(true, &format!("waiting after {set} of {all} keys: {cause}"))?;
            loading.await?
        }
    };
    if progress.acknowledged() != count {
        return Err(unusable(&args.file, "it has changed while it was loaded"));
    }
    if global.json {
        return output::json(&json!({ "keys": count }));
    }
    output::line(&format!("set {} keys", output::thousands(count)))
}

/// Returns the number of pairs, and the first key.
fn check(file: &Path) -> Result<Option<(u64, String)>, Failure> {
    let (mut count, mut first, mut last, mut is_sorted) = (0_u64, None, None, true);
    for pair in Pairs::open(file)? {
        let (key, _) = pair?;
        first.get_or_insert_with(|| key.clone());
        is_sorted &= last.as_ref().is_none_or(|last| *last < key);
        last = Some(key);
        count = count.saturating_add(1);
    }
    // A dump is sorted. Only keys of other files have to be in memory together.
    if !is_sorted {
        let mut keys = HashSet::new();
        for pair in Pairs::open(file)? {
            if let Some(key) = keys.replace(pair?.0) {
                return Err(unusable(file, format!("the key {key:?} is in two lines; remove one of them")));
            }
        }
    }
    Ok(first.map(|first| (count, first)))
}

/// The pairs of a dump.
struct Pairs {
    file: PathBuf,
    text: BufReader<File>,
    /// Number of the last line.
    number: u64,
}

impl Pairs {
    fn open(file: &Path) -> Result<Self, Failure> {
        let opened = File::open(file).map_err(|error| unusable(file, error))?;
        Ok(Self { file: file.to_owned(), text: BufReader::new(opened), number: 0 })
    }
}

impl Iterator for Pairs {
    type Item = Result<(String, Bytes), Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut line = Vec::new();
        while line.trim_ascii().is_empty() {
            line.clear();
            self.number = self.number.saturating_add(1);
            match (&mut self.text).take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
                Ok(0) => return None,
                Ok(_) => {}
                Err(error) => return Some(Err(unusable(&self.file, error))),
            }
        }
        let number = self.number;
        let line = line.strip_prefix(text::MARK.to_string().as_bytes()).unwrap_or(&line);
        Some(parse_pair(line).map_err(|cause| {
            let is_text = std::str::from_utf8(line).is_ok();
            let cause =
                if is_text { cause } else { "it is not in UTF-8; save the file in that encoding".to_owned() };
            unusable(&self.file, format!("line {number}: {cause}"))
        }))
    }
}

fn unusable(file: &Path, cause: impl std::fmt::Display) -> Failure {
    Failure::new(Exit::Usage, "load", format!("cannot load {}: {cause}", file.display()))
}
