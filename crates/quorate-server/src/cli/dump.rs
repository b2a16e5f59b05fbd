//! `quorate dump` and `quorate load`: keys and values as text, one pair in each line.

use std::collections::HashSet;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use quorate::rt::nonpoison::Mutex;
use quorate_node::recovery::read_backup_with;
use quorate_service::Failure;
use quorate_service::extension::cli::{
    DumpOutput, Exit, InputFile, PROGRESS_INTERVAL, ProgressLine, RereadableInput, path_or_stream,
};
use serde_json::json;

use crate::api::{Blob, Pair};
use crate::cli::dump_format::{DumpError, DumpPairs};
use crate::cli::load::{self, LoadProgress};
use crate::cli::{ServerGlobal, output};
use crate::client::Consistency;
use crate::machine::Value;
use crate::snapshot;

/// Timeout of a request, including retries.
const TIMEOUT: Duration = Duration::from_secs(12);

/// Maximum time until a write is acknowledged, including its repetitions.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Number of writes in flight.
const CLIENTS: usize = 256;

#[derive(Debug, Args)]
pub(crate) struct DumpArgs {
    /// Only keys with this prefix
    #[arg(default_value = "")]
    prefix: String,
    /// Read a backup, or a snapshot from a data directory, instead of a running cluster; - is standard input
    #[arg(long, value_name = "FILE", value_parser = path_or_stream())]
    pub(super) from: Option<PathBuf>,
    /// Write to this file instead of standard output; an existing one is replaced when the new one is complete
    #[arg(long, value_name = "FILE", value_parser = path_or_stream())]
    to: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct LoadArgs {
    /// Text as `quorate dump` prints it: one {"key": "a", "value": {"text": "1"}} in each line; a value that is not text is
    /// {"base64": "AP8="}. If you add or remove pairs in a dump, also remove its first and last line. - is standard input
    #[arg(value_parser = path_or_stream())]
    file: PathBuf,
}

/// Prints all permanent pairs of one moment, in key order. Keeps only a part of them in memory.
pub(crate) async fn dump(global: &ServerGlobal, args: DumpArgs) -> Result<(), Failure> {
    let (mut to, backup) = DumpOutput::begin(global, args.from.as_deref(), args.to.as_deref()).await?;
    let (mut printed, mut expiring) = (Ok(()), 0_u64);
    let print_all = |input: &mut dyn Read| {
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
            printed = to.add(&serde_json::to_string(&pair)?);
            if printed.is_ok() { Ok(()) } else { Err(io::ErrorKind::Other.into()) }
        })
    };
    let read = tokio::task::block_in_place(|| read_backup_with(backup, print_all));
    // An error of the output also ends the reading.
    printed?;
    read?;

    to.finish("keys")?;
    if expiring > 0 {
        output::note(&format!("keys that expire are left out: {expiring}; `quorate backup` keeps them"));
    }
    Ok(())
}

/// Sets all keys of a dump. Other keys stay as they are.
pub(crate) async fn load(global: &ServerGlobal, args: LoadArgs) -> Result<(), Failure> {
    let input = InputFile::open(&args.file).map_err(|failed| unusable(&failed.name, failed.error))?;
    let name = input.name().to_owned();
    let input = input.into_rereadable()?;

    // Check the whole file first, so that a typing error or a cut does not leave half of it in the cluster.
    let mut line = ProgressLine::new(global);
    line.step("checking the file");
    let CheckedDump { count, first_key } = check(&input).map_err(|error| unusable(&name, error))?;

    if count == 0 {
        line.erase();
        output::note(&format!(
            "warning: {} holds no key; check that the command which wrote it has succeeded",
            name.display()
        ));
    }

    let client = global.client(TIMEOUT);
    line.step("waiting for the cluster");
    client.learn_members().await?;
    // Fail at once if the cluster does not work, instead of after the timeout of each write.
    if let Some(key) = first_key {
        client.get(&key, Consistency::Linearizable).await?;
    }

    let pairs = Mutex::new(DumpPairs::new(input).map_while(Result::ok).fuse());
    let source = move |_| pairs.lock().next();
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
        return Err(unusable(&name, "it has changed while it was loaded"));
    }
    if global.json {
        return output::json(&json!({ "keys": count }));
    }
    output::line(&format!("set {} keys", output::thousands(count)))
}

struct CheckedDump {
    count: u64,
    first_key: Option<String>,
}

fn check(input: &RereadableInput) -> Result<CheckedDump, DumpError> {
    let mut checked = CheckedDump { count: 0, first_key: None };
    let (mut last, mut is_sorted) = (None, true);
    for pair in DumpPairs::new(input.clone()) {
        let (key, _) = pair?;
        checked.first_key.get_or_insert_with(|| key.clone());
        checked.count += 1;
        is_sorted &= last.as_ref().is_none_or(|last| *last < key);
        last = Some(key);
    }

    // A dump is sorted. Only keys of other files have to be in memory together.
    if !is_sorted {
        let mut keys = HashSet::new();
        for pair in DumpPairs::new(input.clone()) {
            if let Some(key) = keys.replace(pair?.0) {
                return Err(DumpError::Duplicate(key));
            }
        }
    }
    Ok(checked)
}

/// `name` is as [`InputFile::name`] shows it.
pub(super) fn unusable(name: &Path, cause: impl std::fmt::Display) -> Failure {
    Failure::new(Exit::Usage, "load", format!("cannot load {}: {cause}", name.display()))
}
