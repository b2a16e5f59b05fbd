//! Key-value commands: `put`, `get`, `delete`, `range`, `cas`, `watch`.

use std::io::{self, IsTerminal as _, Read as _};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;

use crate::api::{Blob, Pair, WatchEvent};
use crate::cli::exit::{Exit, Failure};
use crate::cli::{Global, output};
use crate::client::{Consistency, RangeQuery};
use crate::machine::{Expect, VALUE_BYTES_MAX, check_key};

/// Longer than the default request timeout of the nodes, so that their error response still arrives.
const TIMEOUT: Duration = Duration::from_secs(12);

#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    /// The key
    key: String,
    /// The value; `-` reads it from standard input
    #[arg(allow_hyphen_values = true)]
    value: String,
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
}

#[derive(Debug, Args)]
pub(crate) struct RangeArgs {
    /// Only keys with this prefix
    #[arg(default_value = "")]
    prefix: String,
    /// First key, inclusive
    #[arg(long, value_name = "KEY")]
    start: Option<String>,
    /// End key, exclusive
    #[arg(long, value_name = "KEY")]
    end: Option<String>,
    /// Maximum number of pairs
    #[arg(long, value_name = "PAIRS")]
    limit: Option<usize>,
    /// Read the local state of the contacted node, which may be outdated
    #[arg(long)]
    stale: bool,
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
}

#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Only keys with this prefix
    #[arg(default_value = "")]
    prefix: String,
    /// Start after this revision instead of now
    #[arg(long, value_name = "REVISION")]
    after: Option<u64>,
}

pub(crate) async fn put(global: &Global, args: PutArgs) -> Result<(), Failure> {
    checked(&args.key)?;
    let written = global.client(TIMEOUT).put(&args.key, value(args.value)?).await?;
    if global.json { output::json(&written) } else { output::line(&format!("revision {}", written.revision)) }
}

pub(crate) async fn get(global: &Global, args: GetArgs) -> Result<(), Failure> {
    checked(&args.key)?;
    let found = global.client(TIMEOUT).get(&args.key, consistency(args.stale)).await?;
    let Some(value) = found else { return Err(not_found(&args.key)) };
    if global.json {
        let pair = Pair { key: args.key, value: Blob::from(&*value.bytes), revision: value.revision };
        return output::json(&pair);
    }
    output::bytes(&value.bytes)?;
    // End the line on a terminal. A file or a pipe gets exactly the value.
    if io::stdout().is_terminal() { output::line("") } else { Ok(()) }
}

pub(crate) async fn delete(global: &Global, args: DeleteArgs) -> Result<(), Failure> {
    checked(&args.key)?;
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

pub(crate) async fn range(global: &Global, args: RangeArgs) -> Result<(), Failure> {
    let client = global.client(TIMEOUT);
    let mut left = args.limit.unwrap_or(usize::MAX);
    let mut query = RangeQuery { prefix: args.prefix, start: args.start, end: args.end, limit: None };
    while left > 0 {
        query.limit = Some(left.min(crate::api::RANGE_LIMIT_MAX));
        let page = client.range(&query, consistency(args.stale)).await?;
        left = left.saturating_sub(page.entries.len());
        for pair in page.entries {
            print_pair(global, &[], pair)?;
        }
        let Some(next) = page.next else { break };
        query.start = Some(next);
    }
    Ok(())
}

pub(crate) async fn cas(global: &Global, args: CasArgs) -> Result<(), Failure> {
    checked(&args.key)?;
    let expect = match (args.revision, args.expect) {
        (Some(revision), _) => Expect::Revision(revision),
        (None, Some(value)) => Expect::Value(value.into()),
        (None, None) => Expect::Absent,
    };
    let written = global.client(TIMEOUT).cas(&args.key, &expect, &value(args.value)?).await?;
    if global.json { output::json(&written) } else { output::line(&format!("revision {}", written.revision)) }
}

pub(crate) async fn watch(global: &Global, args: WatchArgs) -> Result<(), Failure> {
    let client = global.client(TIMEOUT);
    // Learn about other nodes, on which the watch can resume if this one fails.
    client.learn_members().await?;
    let mut watch = client.watch(&args.prefix, args.after);
    loop {
        let next = watch.next().await;
        let resume = || watch.revision().map(|after| format!("to resume from here, use --after {after}"));
        match next.map_err(|error| Failure::from(error).with_hint(resume()))? {
            event if global.json => output::json(&event)?,
            WatchEvent::Put(pair) => print_pair(global, &[b"put"], pair)?,
            WatchEvent::Delete { key, .. } => output::row(&[b"delete", key.as_bytes()])?,
        }
    }
}

fn print_pair(global: &Global, before: &[&[u8]], pair: Pair) -> Result<(), Failure> {
    if global.json {
        return output::json(&pair);
    }
    let value = pair.value.into_bytes().map_err(Failure::other)?;
    output::row(&[before, &[pair.key.as_bytes(), &value]].concat())
}

fn value(given: String) -> Result<Bytes, Failure> {
    if given != "-" {
        return Ok(given.into());
    }
    let mut bytes = Vec::new();
    let max = VALUE_BYTES_MAX as u64;
    io::stdin().lock().take(max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() > VALUE_BYTES_MAX {
        let message = format!(
            "the value on standard input has more than {VALUE_BYTES_MAX} bytes: split it over several keys"
        );
        return Err(Failure::new(Exit::Failed, "too_large", message));
    }
    Ok(bytes.into())
}

fn checked(key: &str) -> Result<(), Failure> {
    check_key(key).map_err(|error| Failure::new(Exit::Usage, "invalid_key", error))
}

fn consistency(stale: bool) -> Consistency {
    if stale { Consistency::Stale } else { Consistency::Linearizable }
}

fn not_found(key: &str) -> Failure {
    Failure::new(Exit::NotFound, "not_found", format!("there is no key {key:?}"))
}
