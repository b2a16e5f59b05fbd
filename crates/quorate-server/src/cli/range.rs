//! `quorate range`: the pairs of one state, printed while they arrive.
//!
//! A server does not wait long for a slow client, but a pager or a loop in a shell may take any time. So a task of its own receives the
//! range. If the output falls behind, that task writes the rest to a temporary file, and the command prints it from there.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek as _};
use std::time::Duration;

use clap::Args;
use quorate_node::show::quoted;
use quorate_service::Failure;
use quorate_service::extension::cli::no_copy;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::access::TokenId;
use crate::api::KeyInfo;
use crate::cli::kv::{TIMEOUT, consistency, print_pair};
use crate::cli::{ServerGlobal, output};
use crate::client::{RangeQuery, RangeStream};
use crate::patience::Patience;

/// The rate below which the output counts as slow, in bytes a second, and the time by which it may be behind. Servers allow far more.
const OUTPUT_RATE: u32 = 1024 * 1024;
const OUTPUT_LAG: Duration = Duration::from_secs(2);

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
    /// Only the keys that expire, and were written with the access token that has this id
    #[arg(long, value_name = "ID")]
    of_token: Option<TokenId>,
    /// Print the revision of the listed state on standard error, for `watch --after`
    #[arg(long)]
    show_revision: bool,
    /// Read the local state of the contacted node, which may be outdated
    #[arg(long)]
    stale: bool,
}

/// What is left to print when the server has sent the whole range.
struct Remainder {
    /// The pairs for which the output was too slow, in JSON.
    backlog: Option<File>,
    next_key: Option<String>,
}

pub(crate) async fn range(global: &ServerGlobal, args: RangeArgs) -> Result<(), Failure> {
    let query = RangeQuery { prefix: args.prefix, start: args.start, end: args.end, limit: args.limit };
    let client = global.client(TIMEOUT);
    let stream = client.range_stream_of(&query, args.of_token, consistency(args.stale)).await?;
    if args.show_revision {
        output::note(&format!("revision {}", stream.revision()));
    }

    let print = |found: KeyInfo| if global.json { output::json(&found) } else { print_pair(&[], found.pair) };
    let (sender, mut parts) = mpsc::channel(1);
    let receiving = tokio::spawn(receive(stream, sender));
    while let Some(part) = parts.recv().await {
        part.into_iter().try_for_each(print)?;
    }

    let received = receiving.await.map_err(Failure::other)?;
    let remainder = received.map_err(|failure| failure.with_note("the listing is incomplete"))?;
    if let Some(backlog) = remainder.backlog {
        for found in serde_json::Deserializer::from_reader(BufReader::new(backlog)).into_iter() {
            print(found.map_err(|error| no_copy(error.into()))?)?;
        }
    }
    if let Some(key) = remainder.next_key {
        output::note(&format!("the listing ends at its limit; the rest begins with --start {}", quoted(key)));
    }
    Ok(())
}

async fn receive(mut stream: RangeStream, output: mpsc::Sender<Vec<KeyInfo>>) -> Result<Remainder, Failure> {
    let mut patience = Patience::new(OUTPUT_LAG, OUTPUT_RATE);
    let mut backlog = None;
    while let Some(part) = stream.next().await? {
        match timeout(patience.begin_wait(part.iter().map(size).sum()), output.reserve()).await {
            Ok(place) => place.map_err(Failure::other)?.send(part),
            Err(_) => backlog = Some(save_rest(part, &mut stream).await?),
        }
        patience.end_wait();
    }
    Ok(Remainder { backlog, next_key: stream.next_key().map(str::to_owned) })
}

/// Writes a part and all that follow to a private file without a name.
async fn save_rest(first: Vec<KeyInfo>, stream: &mut RangeStream) -> Result<File, Failure> {
    let mut file = BufWriter::new(tempfile::tempfile().map_err(no_copy)?);
    let mut next = Some(first);
    while let Some(part) = next {
        let written = part.iter().try_for_each(|found| serde_json::to_writer(&mut file, found));
        written.map_err(|error| no_copy(error.into()))?;
        next = stream.next().await?;
    }

    let file = file.into_inner().map_err(io::IntoInnerError::into_error);
    Ok(file.and_then(|mut file| file.rewind().map(|()| file)).map_err(no_copy)?)
}

/// The approximate size of a pair in the response, in bytes.
fn size(KeyInfo { pair, .. }: &KeyInfo) -> usize {
    let value = pair.value.text.as_ref().or(pair.value.base64.as_ref());
    r#"{"key":"","value":{"text":""},"revision":1}"#.len() + pair.key.len() + value.map_or(0, String::len)
}
