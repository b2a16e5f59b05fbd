//! `quorate lease`.

use std::time::Duration;

use clap::{Args, Subcommand};
use futures_util::{StreamExt as _, stream};
use quorate_service::Failure;
use quorate_service::extension::cli::Exit;
use serde_json::json;

use crate::access::TokenId;
use crate::api::{Pair, RANGE_LIMIT_MAX, RangePage, TTL_MS_MAX, TransactionRequest};
use crate::cli::kv::TIMEOUT;
use crate::cli::{ServerGlobal, output};
use crate::client::{Client, ClientError, Consistency, RangeQuery};
use crate::config::interval;
use crate::machine::{EXPIRING_BYTES_MAX, EXPIRING_MAX, Expect, Expiry, Rejection};

/// Maximum number of revocations in flight.
const REVOCATIONS_MAX: usize = 64;

#[derive(Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// Create a lease and print its id, for `put --lease`
    Grant {
        /// Time to live; the lease ends unless it is renewed within this time
        #[arg(value_parser = seconds)]
        seconds: u64,
    },
    /// Start the time to live of a lease again
    Renew {
        /// Id of the lease
        id: u64,
    },
    /// End a lease, and delete its keys
    Revoke {
        /// Id of the lease
        #[arg(required_unless_present = "of_token")]
        id: Option<u64>,
        /// Revoke all leases that the access token with this id has created, also if it was revoked
        #[arg(long, value_name = "ID", conflicts_with = "id")]
        of_token: Option<TokenId>,
        /// Also delete the keys that this token has written with a time to live
        #[arg(long, conflicts_with = "id")]
        with_keys: bool,
    },
    /// List the leases
    List {
        /// Only those that the access token with this id has created, also if it was revoked
        #[arg(long, value_name = "ID")]
        of_token: Option<TokenId>,
    },
    /// Count the leases and keys that expire, for each access token
    Usage,
    /// Show the remaining time of a lease, and its keys
    Show {
        /// Id of the lease
        id: u64,
    },
}

/// When a key that is written expires.
#[derive(Debug, Args)]
pub(crate) struct ExpiryArgs {
    /// Delete the key after this time, unless it is written again
    #[arg(long, value_name = "SECONDS", value_parser = seconds, conflicts_with = "lease")]
    ttl: Option<u64>,
    /// Delete the key when this lease ends, unless it is written again
    #[arg(long, value_name = "ID")]
    lease: Option<u64>,
}

impl ExpiryArgs {
    pub(crate) fn expiry(&self) -> Option<Expiry> {
        self.ttl.map(|seconds| Expiry::AfterMs(seconds * 1000)).or(self.lease.map(Expiry::Lease))
    }
}

/// Parses a time to live in seconds, or with a unit.
pub(super) fn seconds(text: &str) -> Result<u64, String> {
    let seconds = text.parse().ok().or_else(|| Some(interval(text)?.as_secs()));
    seconds.filter(|seconds| (1..=TTL_MS_MAX / 1000).contains(seconds)).ok_or_else(|| {
        "give whole seconds, or a number with the unit s, m, h or d, from one second to ten years".to_owned()
    })
}

pub(crate) async fn run(global: &ServerGlobal, command: LeaseCommand) -> Result<(), Failure> {
    let client = global.client(TIMEOUT);
    let ended = || Failure::new(Exit::NotFound, "no_lease", Rejection::NoLease);
    let (id, text) = match command {
        LeaseCommand::Grant { seconds } => {
            let id = client.grant_lease(Duration::from_secs(seconds)).await?;
            (id, Some(id.to_string()))
        }
        LeaseCommand::Renew { id } => {
            (id, client.renew_lease(id).await?.then(|| format!("renewed lease {id}")))
        }
        LeaseCommand::List { of_token } => return list(global, &client, of_token).await,
        LeaseCommand::Usage => return usage(global, &client).await,
        LeaseCommand::Revoke { of_token: Some(token), with_keys, .. } => {
            return revoke_all(global, &client, token, with_keys).await;
        }
        LeaseCommand::Revoke { id, .. } => {
            let id = id.unwrap_or_default();
            (id, client.revoke_lease(id).await?.then(|| format!("revoked lease {id}")))
        }
        LeaseCommand::Show { id } => {
            let lease = client.lease(id).await?.ok_or_else(ended)?;
            if global.json {
                return output::json(&lease);
            }
            let head = describe(id, lease.remaining_ms, lease.ttl_ms, lease.keys.len() as u64);
            return output::lines([head].into_iter().chain(lease.keys));
        }
    };
    let text = text.ok_or_else(ended)?;
    if global.json { output::json(&json!({ "id": id })) } else { output::line(&text) }
}

async fn list(global: &ServerGlobal, client: &Client, token: Option<TokenId>) -> Result<(), Failure> {
    let mut start = Some(0);
    while let Some(first) = start {
        let page = client.leases(first, token).await?;
        for lease in &page.leases {
            if global.json {
                output::json(lease)?;
                continue;
            }
            let owner = lease.token.as_ref().map(|token| format!("; token {token}")).unwrap_or_default();
            let prefix = Some(&lease.prefix)
                .filter(|prefix| !prefix.is_empty())
                .map(|prefix| format!("; prefix {prefix:?}"));
            let head = describe(lease.id, lease.remaining_ms, lease.ttl_ms, lease.keys);
            output::line(&format!("{head}{owner}{}", prefix.unwrap_or_default()))?;
        }
        start = page.next;
    }
    Ok(())
}

async fn revoke_all(
    global: &ServerGlobal,
    client: &Client,
    token: TokenId,
    with_keys: bool,
) -> Result<(), Failure> {
    let (mut start, mut revoked) = (Some(0), 0);
    while let Some(first) = start {
        let page = client.leases(first, Some(token)).await?;
        let mut revocations = stream::iter(page.leases)
            .map(|lease| client.revoke_lease(lease.id))
            .buffer_unordered(REVOCATIONS_MAX);
        while let Some(has_existed) = revocations.next().await {
            revoked += u64::from(has_existed.map_err(|error| {
                Failure::from(error).with_note(&format!("{revoked} leases were revoked"))
            })?);
        }
        start = page.next;
    }
    let keys = keys_of_token(client, token, with_keys).await;
    let keys =
        keys.map_err(|error| Failure::from(error).with_note(&format!("{revoked} leases were revoked")))?;
    if revoked == 0 && keys == 0 {
        let text =
            format!("the token {token} has no leases, and no keys that expire: see `quorate lease usage`");
        return Err(Failure::new(Exit::NotFound, "no_lease", text));
    }
    if global.json {
        let (deleted, left) = if with_keys { (keys, 0) } else { (0, keys) };
        return output::json(&json!({ "revoked": revoked, "deleted_keys": deleted, "remaining_keys": left }));
    }
    let rest = match (keys, output::thousands(keys)) {
        (0, _) => String::new(),
        (_, keys) if with_keys => format!(", and deleted {keys} keys"),
        (_, keys) => {
            format!("; {keys} keys of the token still expire by themselves: --with-keys deletes them")
        }
    };
    output::line(&format!("revoked {} leases{rest}", output::thousands(revoked)))
}

/// Counts the expiring keys of a token. With `deletes`, deletes those that no client writes in between, and counts only them.
async fn keys_of_token(client: &Client, token: TokenId, deletes: bool) -> Result<u64, ClientError> {
    let (mut range, mut count) = (RangeQuery { limit: Some(RANGE_LIMIT_MAX), ..RangeQuery::default() }, 0);
    loop {
        let page: RangePage = client.page(&range, Some(token), Consistency::Linearizable).await?;
        let handle = |Pair { key, revision, .. }| async move {
            let deletion =
                TransactionRequest::default().expect(&key, &Expect::Revision(revision)).delete(&key);
            if deletes { client.transaction(&deletion).await.map(drop) } else { Ok(()) }
        };
        let mut results = stream::iter(page.entries).map(handle).buffer_unordered(REVOCATIONS_MAX);
        while let Some(result) = results.next().await {
            match result {
                Err(ClientError::Refused(body)) if body.code == "mismatch" => {}
                result => count += result.map(|()| 1)?,
            }
        }
        range.start = page.next;
        if range.start.is_none() {
            return Ok(count);
        }
    }
}

async fn usage(global: &ServerGlobal, client: &Client) -> Result<(), Failure> {
    let usage = client.lease_usage().await?;
    if global.json {
        return output::json(&usage);
    }
    let row =
        |name: &str, count, bytes| vec![name.to_owned(), output::thousands(count), output::thousands(bytes)];
    let totals =
        [row("limit", EXPIRING_MAX as u64, EXPIRING_BYTES_MAX as u64), row("all", usage.count, usage.bytes)];
    let rows: Vec<_> = totals
        .into_iter()
        .chain(usage.tokens.iter().map(|own| row(&own.token, own.count, own.bytes)))
        .collect();
    output::lines(output::table(&["token", "leases and keys that expire", "bytes"], &rows).lines())
}

fn describe(id: u64, remaining_ms: u64, ttl_ms: u64, keys: u64) -> String {
    let [left, ttl] = [remaining_ms, ttl_ms].map(|ms| ms as f64 / 1000.0);
    format!("lease {id}: {left:.1} of {ttl} seconds left; keys: {keys}")
}
