//! Key-value commands: `put`, `get`, `delete`, `cas`, `transaction`, `watch`.

use std::io::{self, IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_service::Failure;
use quorate_service::extension::cli::{Exit, InputError, InputFile, path_or_stream};
use quorate_service::secret::without_value;

use crate::api::{Blob, EventId, Pair, PrefixDeleted, TransactionRequest, WatchEvent};
use crate::cli::leases::ExpiryArgs;
use crate::cli::{ServerGlobal, output};
use crate::client::{Consistency, RangeQuery};
use crate::machine::{Expect, VALUE_BYTES_MAX, check_key};

/// Longer than the default request timeout of the nodes, so that their error response still arrives.
pub(super) const TIMEOUT: Duration = Duration::from_secs(12);

/// Maximum size of the file with a transaction, in bytes.
const FILE_BYTES_MAX: u64 = 8 * 1024 * 1024;

#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    /// The key
    key: String,
    /// The value; `-` reads it from standard input
    #[arg(allow_hyphen_values = true)]
    value: String,
    #[command(flatten)]
    expiry: ExpiryArgs,
}

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// The key
    key: String,
    /// Read the local state of the contacted node, which may be outdated
    #[arg(long)]
    stale: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    /// The key
    key: String,
    /// Delete all keys that begin with KEY; more than 1,000 go in several steps
    #[arg(long)]
    prefix: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TransactionArgs {
    /// JSON: {"expect": [{"key": "a", "expect": "absent"}], "writes": [{"put": {"key": "a", "value": {"text": "1"}}},
    /// {"delete": {"key": "b"}}]}. - is standard input
    #[arg(value_parser = path_or_stream())]
    file: PathBuf,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("expected").required(true))]
pub(crate) struct CasArgs {
    /// The key
    key: String,
    /// The new value; `-` reads it from standard input
    #[arg(allow_hyphen_values = true)]
    value: String,
    /// Only if the key does not exist
    #[arg(long, group = "expected")]
    absent: bool,
    /// Only if the key was last written at this revision
    #[arg(long, value_name = "REVISION", group = "expected")]
    revision: Option<u64>,
    /// Only if the key has this value
    #[arg(long, value_name = "VALUE", group = "expected", allow_hyphen_values = true)]
    expect: Option<String>,
    #[command(flatten)]
    expiry: ExpiryArgs,
}

#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Only keys with this prefix
    #[arg(default_value = "")]
    prefix: String,
    /// Start after this revision instead of now, or after the server-sent event with this id, such as 41-2
    #[arg(long, value_name = "REVISION")]
    after: Option<EventId>,
}

/// A change as `watch --json` prints it.
#[derive(serde::Serialize)]
struct ResumableEvent {
    #[serde(flatten)]
    event: WatchEvent,
    /// The value for `--after` with which no later change is missed. Within a revision, it repeats the earlier ones.
    after: Option<String>,
}

pub(crate) async fn put(global: &ServerGlobal, args: PutArgs) -> Result<(), Failure> {
    checked(&args.key)?;
    let (client, value) = (global.client(TIMEOUT), value(args.value)?);
    let written = match args.expiry.expiry() {
        Some(expiry) => client.put_expiring(&args.key, value, expiry).await?,
        None => client.put(&args.key, value).await?,
    };
    if global.json { output::json(&written) } else { output::line(&format!("revision {}", written.revision)) }
}

pub(crate) async fn get(global: &ServerGlobal, args: GetArgs) -> Result<(), Failure> {
    checked(&args.key)?;
    let (client, consistency) = (global.client(TIMEOUT), consistency(args.stale));
    if global.json {
        let page = client.range_with_expiry(&RangeQuery::only(&args.key), consistency).await?;
        // A range also leaves out a key that the token does not cover. The next request tells the two apart.
        if let Some(found) = page.entries.first() {
            return output::json(found);
        }
    }
    let found = client.get(&args.key, consistency).await?;
    let Some(value) = found else { return Err(not_found(&args.key)) };
    if global.json {
        let pair = Pair { key: args.key, value: Blob::from(&*value.bytes), revision: value.revision };
        return output::json(&pair);
    }
    output::bytes(&value.bytes)?;
    // End the line on a terminal. A file or a pipe gets exactly the value.
    if io::stdout().is_terminal() { output::line("") } else { Ok(()) }
}

pub(crate) async fn delete(global: &ServerGlobal, args: DeleteArgs) -> Result<(), Failure> {
    checked(&args.key)?;
    if args.prefix {
        return delete_prefix(global, &args.key).await;
    }
    let deleted = global.client(TIMEOUT).delete(&args.key).await?;
    if global.json {
        output::json(&deleted)?;
    }
    match deleted.previous {
        None => Err(not_found(&args.key)),
        Some(_) if global.json => Ok(()),
        Some(revision) => output::line(&format!("deleted the value of revision {revision}")),
    }
}

async fn delete_prefix(global: &ServerGlobal, prefix: &str) -> Result<(), Failure> {
    let (client, mut all) =
        (global.client(TIMEOUT), PrefixDeleted { more: true, ..PrefixDeleted::default() });
    while all.more {
        let part = client.delete_prefix(prefix).await.map_err(|error| match all.deleted {
            0 => Failure::from(error),
            deleted => Failure::other(format!("{deleted} keys were deleted, and more may be left: {error}")),
        })?;
        all = PrefixDeleted { deleted: all.deleted.saturating_add(part.deleted), ..part };
    }
    if global.json {
        output::json(&all)
    } else {
        output::line(&format!("deleted {} keys", output::thousands(all.deleted)))
    }
}

pub(crate) async fn transaction(
    global: &ServerGlobal,
    TransactionArgs { file }: TransactionArgs,
) -> Result<(), Failure> {
    transact(global, &read_transaction(&file)?).await
}

fn read_transaction(file: &Path) -> Result<TransactionRequest, Failure> {
    let unreadable = |failed: InputError| no_transaction(&failed.name, failed.error);
    let input = InputFile::open(file).map_err(unreadable)?;
    let name = input.name().to_owned();
    let text = input.into_text(FILE_BYTES_MAX).map_err(unreadable)?;

    let request: TransactionRequest = serde_json::from_str(&text).map_err(|error| {
        // The file may be the wrong one, and hold a secret.
        let cause = without_value(&error.to_string());
        no_transaction(&name, format!("{cause}; see `quorate transaction --help`"))
    })?;
    if let Some((key, error)) = request.invalid_value() {
        return Err(no_transaction(&name, format!("the value of the key {key:?}: {error}")));
    }
    Ok(request)
}

fn no_transaction(name: &Path, cause: impl std::fmt::Display) -> Failure {
    Failure::new(
        Exit::Usage,
        "invalid",
        format!("cannot read a transaction from {}: {cause}", name.display()),
    )
}

async fn transact(global: &ServerGlobal, request: &TransactionRequest) -> Result<(), Failure> {
    let transacted = global.client(TIMEOUT).transaction(request).await?;
    match transacted.revision {
        _ if global.json => output::json(&transacted),
        Some(revision) => output::line(&format!("revision {revision}")),
        None => output::line("the comparisons hold, and no key has changed"),
    }
}

pub(crate) async fn cas(global: &ServerGlobal, args: CasArgs) -> Result<(), Failure> {
    checked(&args.key)?;
    let expect = match (args.revision, args.expect) {
        (Some(revision), _) => Expect::Revision(revision),
        (None, Some(value)) => Expect::Value(value.into()),
        (None, None) => Expect::Absent,
    };
    let value = value(args.value)?;
    if let Some(expiry) = args.expiry.expiry() {
        let request = TransactionRequest::default().expect(&args.key, &expect);
        return transact(global, &request.put_expiring(&args.key, &value, expiry)).await;
    }
    let written = global.client(TIMEOUT).cas(&args.key, &expect, &value).await?;
    if global.json { output::json(&written) } else { output::line(&format!("revision {}", written.revision)) }
}

pub(crate) async fn watch(global: &ServerGlobal, args: WatchArgs) -> Result<(), Failure> {
    let client = global.client(TIMEOUT);
    // Learn about other nodes, on which the watch can resume if this one fails.
    client.learn_members().await?;
    let mut watch = match args.after {
        Some(id) => client.watch_after_event(&args.prefix, id),
        None => client.watch(&args.prefix, None),
    };
    loop {
        let next = watch.next().await;
        let resume = || watch.position().map(|after| format!("to resume from here, use --after {after}"));
        match next.map_err(|error| Failure::from(error).with_hint(resume()))? {
            event if global.json => output::json(&ResumableEvent {
                event,
                after: watch.position().map(|after| after.to_string()),
            })?,
            WatchEvent::Put(pair) => print_pair(&[b"put"], pair)?,
            WatchEvent::Delete { key, .. } => output::row(&[b"delete", key.as_bytes()])?,
        }
    }
}

pub(super) fn print_pair(before: &[&[u8]], pair: Pair) -> Result<(), Failure> {
    let value = pair.value.into_bytes().map_err(Failure::other)?;
    output::row(&[before, &[pair.key.as_bytes(), &value]].concat())
}

fn value(given: String) -> Result<Bytes, Failure> {
    if given != "-" {
        return Ok(given.into());
    }
    let mut bytes = Vec::new();
    let max = VALUE_BYTES_MAX as u64;
    InputFile::open(Path::new(&given))?.take(max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() > VALUE_BYTES_MAX {
        let message = format!(
            "the value on standard input has more than {VALUE_BYTES_MAX} bytes: split it over several keys"
        );
        return Err(Failure::new(Exit::Failed, "too_large", message));
    }
    Ok(bytes.into())
}

pub(super) fn checked(key: &str) -> Result<(), Failure> {
    check_key(key).map_err(|error| Failure::new(Exit::Usage, "invalid_key", error))
}

pub(super) fn consistency(stale: bool) -> Consistency {
    if stale { Consistency::Stale } else { Consistency::Linearizable }
}

fn not_found(key: &str) -> Failure {
    Failure::new(Exit::NotFound, "not_found", format!("there is no key {key:?}"))
}
