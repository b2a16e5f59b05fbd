//! Settings of a node.

use std::time::Duration;

use anyerror::AnyError;
use clap::Parser;
use rand08::Rng as _;
use thiserror::Error as ThisError;

use quorate::optional_serde::{Deserialize, Serialize};

use crate::{AsyncRuntime, SnapshotPolicy};

/// Settings of a node. Times are in milliseconds.
#[derive(Debug, Clone, Parser, Serialize, Deserialize)]
pub struct Config {
    /// Label of the cluster, for the application; the library ignores it
    #[arg(long, default_value = "foo")]
    pub cluster_name: String,
    /// Shortest time without a leader before an election; also the timeout of a vote or append request
    #[arg(long, default_value_t = 150)]
    pub election_timeout_min: u64,
    /// Longest time without a leader before an election
    #[arg(long, default_value_t = 300)]
    pub election_timeout_max: u64,
    /// Interval between heartbeats
    #[arg(long, default_value_t = 50)]
    pub heartbeat_interval: u64,
    /// Timeout for sending one chunk of a snapshot; for the last one, it includes the installation
    #[arg(long, default_value_t = 200)]
    pub install_snapshot_timeout: u64,
    /// No effect: use `install_snapshot_timeout`
    #[arg(long, default_value_t = 0)]
    #[deprecated(note = "use `install_snapshot_timeout`")]
    pub send_snapshot_timeout: u64,
    /// Maximum entries in an append request
    #[arg(long, default_value_t = 300)]
    pub max_payload_entries: u64,
    /// Maximum lag of an up-to-date learner, in entries
    #[arg(long, default_value_t = 5000)]
    pub replication_lag_threshold: u64,
    /// When to build a snapshot: after N applied entries (`since_last:N`), or `never`
    #[arg(long, default_value = "since_last:5000", value_parser = parse_policy)]
    pub snapshot_policy: SnapshotPolicy,
    /// Size of snapshot chunks, in bytes or with a unit, such as `3MiB`
    #[arg(long, default_value = "3MiB", value_parser = parse_bytes)]
    pub snapshot_max_chunk_size: u64,
    /// Number of entries to keep in the log although a snapshot covers them
    #[arg(long, default_value_t = 1000)]
    pub max_in_snapshot_log_to_keep: u64,
    /// Minimum entries to purge at once
    #[arg(long, default_value_t = 1)]
    pub purge_batch_size: u64,
    /// Run the node's timers; without them there are no elections and no heartbeats
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, default_value_t = true, default_missing_value = "true")]
    pub enable_tick: bool,
    /// Send heartbeats automatically while leading
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, default_value_t = true, default_missing_value = "true")]
    pub enable_heartbeat: bool,
    /// Start an election automatically after an election timeout
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, default_value_t = true, default_missing_value = "true")]
    pub enable_elect: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self::parse_from([""])
    }
}

impl Config {
    /// Parses and validates a command line, which starts with the program's name.
    pub fn build(args: &[&str]) -> Result<Config, ConfigError> {
        let config = Self::try_parse_from(args).map_err(|error| ConfigError::ParseError {
            source: AnyError::new(&error),
            args: args.iter().map(ToString::to_string).collect(),
        })?;
        config.validate()
    }

    /// Errors if settings contradict each other.
    pub fn validate(self) -> Result<Config, ConfigError> {
        let Self { election_timeout_min, election_timeout_max, heartbeat_interval, .. } = self;
        if election_timeout_min >= election_timeout_max {
            Err(ConfigError::ElectionTimeout { min: election_timeout_min, max: election_timeout_max })
        } else if election_timeout_min <= heartbeat_interval {
            Err(ConfigError::ElectionTimeoutLTHeartBeat { election_timeout_min, heartbeat_interval })
        } else if self.max_payload_entries == 0 {
            Err(ConfigError::MaxPayloadIs0)
        } else {
            Ok(self)
        }
    }

    /// Random election timeout in milliseconds: at least `election_timeout_min`, less than `election_timeout_max`.
    pub fn new_rand_election_timeout<RT: AsyncRuntime>(&self) -> u64 {
        let timeouts = self.election_timeout_min..self.election_timeout_max;
        if timeouts.is_empty() { timeouts.start } else { RT::thread_rng().gen_range(timeouts) }
    }

    /// Timeout for sending one chunk of a snapshot.
    pub fn install_snapshot_timeout(&self) -> Duration {
        Duration::from_millis(self.install_snapshot_timeout)
    }

    /// The field of this name, or [`install_snapshot_timeout`](Self::install_snapshot_timeout) if it is zero.
    #[deprecated(note = "use `install_snapshot_timeout`")]
    #[expect(deprecated, reason = "reads the field of the same name")]
    pub fn send_snapshot_timeout(&self) -> Duration {
        match self.send_snapshot_timeout {
            0 => self.install_snapshot_timeout(),
            timeout => Duration::from_millis(timeout),
        }
    }

    pub(crate) fn of_engine(&self) -> quorate::Config {
        quorate::Config {
            election_timeout_min: self.election_timeout_min,
            election_timeout_max: self.election_timeout_max,
            heartbeat_interval: self.heartbeat_interval,
            install_snapshot_timeout: self.install_snapshot_timeout,
            max_payload_entries: self.max_payload_entries,
            replication_lag_threshold: self.replication_lag_threshold,
            snapshot_policy: self.snapshot_policy.clone(),
            snapshot_max_chunk_size: self.snapshot_max_chunk_size,
            max_in_snapshot_log_to_keep: self.max_in_snapshot_log_to_keep,
            purge_batch_size: self.purge_batch_size,
            enable_tick: self.enable_tick,
            enable_heartbeat: self.enable_heartbeat,
            enable_elect: self.enable_elect && self.enable_tick,
            // The network has no call for pre-votes.
            enable_pre_vote: Some(false),
            removed_leader_step_down: quorate::StepDownPolicy::After(0),
            allow_log_reversion: Some(cfg!(feature = "loosen-follower-log-revert")),
            ..quorate::Config::default()
        }
    }
}

fn parse_policy(text: &str) -> Result<SnapshotPolicy, ConfigError> {
    // Not validated, because 0.9 accepts `since_last:0`.
    let config = quorate::Config::try_parse_from(["", "--snapshot-policy", text]);
    config.map(|config| config.snapshot_policy).map_err(|_| ConfigError::InvalidSnapshotPolicy {
        invalid: text.to_owned(),
        syntax: "never|since_last:<num>".to_owned(),
    })
}

/// Parses a number, which may have a fraction, and a unit of the engine.
fn parse_bytes(text: &str) -> Result<u64, ConfigError> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let number = number.trim().parse::<f64>().ok().filter(|number| *number >= 0.0);
    let unit = quorate::Config::build(&["", &format!("--snapshot-max-chunk-size=1{unit}")]).ok();
    let bytes = number.zip(unit).map(|(number, unit)| number * unit.snapshot_max_chunk_size as f64);
    bytes.map(|bytes| bytes.round() as u64).ok_or_else(|| ConfigError::InvalidNumber {
        invalid: text.to_owned(),
        reason: "expected a number of bytes such as 3MiB".to_owned(),
    })
}

/// Why a config is invalid.
#[derive(Debug, PartialEq, Eq, ThisError)]
#[expect(missing_docs, reason = "the message of each variant explains its fields")]
pub enum ConfigError {
    /// The command line cannot be parsed.
    #[error("ParseError: {source} while parsing ({args:?})")]
    ParseError { source: AnyError, args: Vec<String> },
    /// The shortest election timeout is not less than the longest.
    #[error("election timeout: min({min}) must be < max({max})")]
    ElectionTimeout { min: u64, max: u64 },
    /// No entry could be sent.
    #[error("max_payload_entries must be > 0")]
    MaxPayloadIs0,
    /// Elections would start before the next heartbeat.
    #[error(
        "election_timeout_min({election_timeout_min}) must be > heartbeat_interval({heartbeat_interval})"
    )]
    ElectionTimeoutLTHeartBeat { election_timeout_min: u64, heartbeat_interval: u64 },
    /// The snapshot policy cannot be parsed.
    #[error("snapshot policy string is invalid: '{invalid:?}' expect: '{syntax}'")]
    InvalidSnapshotPolicy { invalid: String, syntax: String },
    /// A number cannot be parsed.
    #[error("{reason} when parsing {invalid:?}")]
    InvalidNumber { invalid: String, reason: String },
}
