//! `quorate lease` and `quorate lock`.

use std::ffi::OsString;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Args, Subcommand};
use serde_json::json;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use crate::api::TTL_MS_MAX;
use crate::cli::exit::{Exit, Failure};
use crate::cli::kv::{TIMEOUT, checked};
use crate::cli::{Global, output};
use crate::machine::{Expiry, Rejection};

#[derive(Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// Create a lease and print its id, for `put --lease`
    Grant {
        /// Time to live; the lease ends unless it is renewed within this time
        #[arg(value_parser = seconds())]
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
        id: u64,
    },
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
    #[arg(long, value_name = "SECONDS", value_parser = seconds(), conflicts_with = "lease")]
    ttl: Option<u64>,
    /// Delete the key when this lease ends, unless it is written again
    #[arg(long, value_name = "ID")]
    lease: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct LockArgs {
    /// The key, which exists while the lock is held
    key: String,
    /// Time after which the lock is free if this process dies
    #[arg(long, value_name = "SECONDS", value_parser = seconds(), default_value_t = 15)]
    ttl: u64,
    /// The program and its arguments. It gets the fencing token in QUORATE_LOCK_REVISION, and is killed if the lock is lost
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    program: Vec<OsString>,
}

impl ExpiryArgs {
    pub(crate) fn expiry(&self) -> Option<Expiry> {
        self.ttl.map(|seconds| Expiry::AfterMs(seconds * 1000)).or(self.lease.map(Expiry::Lease))
    }
}

fn seconds() -> RangedU64ValueParser {
    clap::value_parser!(u64).range(1..=TTL_MS_MAX / 1000)
}

pub(crate) async fn run(global: &Global, command: LeaseCommand) -> Result<(), Failure> {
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
        LeaseCommand::Revoke { id } => {
            (id, client.revoke_lease(id).await?.then(|| format!("revoked lease {id}")))
        }
        LeaseCommand::Show { id } => {
            let lease = client.lease(id).await?.ok_or_else(ended)?;
            if global.json {
                return output::json(&lease);
            }
            let [left, ttl] = [lease.remaining_ms, lease.ttl_ms].map(|ms| ms as f64 / 1000.0);
            let head = format!("lease {id}: {left:.1} of {ttl} seconds left; keys: {}", lease.keys.len());
            return output::lines([head].into_iter().chain(lease.keys));
        }
    };
    let text = text.ok_or_else(ended)?;
    if global.json { output::json(&json!({ "id": id })) } else { output::line(&text) }
}

/// Runs a program while this process holds a lock.
pub(crate) async fn lock(global: &Global, LockArgs { key, ttl, program }: LockArgs) -> Result<(), Failure> {
    checked(&key)?;
    let client = global.client(TIMEOUT);
    // Learn about other nodes, on which the lease can be renewed if this one fails.
    client.learn_members().await?;
    let name = program.first().cloned().unwrap_or_default();
    let shown = name.to_string_lossy();
    let lock = client.lock(&key, shown.as_bytes(), Duration::from_secs(ttl)).await?;
    let run = async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut command = Command::new(&name);
        command.args(program.iter().skip(1)).env("QUORATE_LOCK_REVISION", lock.revision().to_string());
        let mut child =
            command.spawn().map_err(|error| Failure::other(format!("cannot run {shown}: {error}")))?;
        let (code, cause) = tokio::select! {
            biased;
            () = lock.lost() => ("lock_lost", "the lock was lost"),
            status = child.wait() => return match status? {
                status if status.success() => Ok(()),
                status => Err(Failure::other(format!("{shown} failed ({status})"))),
            },
            _ = interrupt.recv() => ("interrupted", "interrupted"),
            _ = terminate.recv() => ("interrupted", "terminated"),
        };
        child.kill().await?;
        Err(Failure::new(Exit::Failed, code, format!("{cause}, so {shown} was killed")))
    };
    let result = run.await;
    // The exit code tells whether the program has run. The lock expires in any case.
    if let Err(error) = lock.release().await
        && !global.json
    {
        output::note(&format!("warning: the lock stays for up to {ttl} seconds: {error}"));
    }
    result
}
