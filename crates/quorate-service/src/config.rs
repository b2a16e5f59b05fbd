//! Options of the command `serve`, from flags and from a TOML file with the same names.

mod file;

use std::io;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::http::uri::Authority;
use quorate_node::address::{ADDRESS_BYTES_MAX, check_address};
use quorate_node::errors::ConfigError as Invalid;
use quorate_node::membership::id_on_machine;
use quorate_node::secret::{HIDDEN, shown};
use quorate_node::tls::TlsFiles;
use quorate_node::{Builder, Node, input};
use serde::{Deserialize, Serialize};

use crate::backups::ScheduleOptions;
pub use crate::backups::{BackupCommandError, Schedule, ScheduleError};
use crate::cli::input_file::{InputError, InputFile};
use crate::paths::{self, PathError};

/// Default address to listen on for clients.
pub const LISTEN: &str = "127.0.0.1:7400";

/// Default address to listen on for other members.
pub const PEER_LISTEN: &str = "127.0.0.1:7500";
/// The address of a directory without [`PEER_LISTEN_FILE`], which 0.1.0 has written. Members know a node by its address.
const PEER_LISTEN_BEFORE: &str = "127.0.0.1:7401";
/// Maximum size of a configuration file in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;
/// The file in a data directory with the address for other members, if none was given when it was created.
const PEER_LISTEN_FILE: &str = "peer-listen";

/// Time to wait for a previous process that still uses the peer address or the data directory. Before it exits, such a
/// process finishes its requests and transfers leadership.
const PREDECESSOR_MAX: Duration = Duration::from_secs(15);

/// Maximum number of a machine.
const MACHINE_MAX: u64 = 1_000_000_000;

/// Maximum size of a command, in bytes: 2 MiB of data and 17 KiB beside it. Must be the same on every node.
pub const COMMAND_BYTES_MAX: usize = 2065 * 1024;

/// Invalid address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "give it as host:port, for example {LISTEN}, with an IPv6 address in brackets: [::1]:7400, in at most {ADDRESS_BYTES_MAX} bytes"
)]
pub struct AddressError;

/// Options as given by the user; each may be missing.
///
/// Later releases add fields, so end a struct expression with `..Options::default()`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, clap::Parser)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
#[command(name = "serve", long_about = None)]
pub struct Options {
    /// Id of this node: not zero, unique in the cluster, never reused
    #[arg(long, help_heading = "This node")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<u64>,
    /// Number of this machine, instead of --id. A new data directory gets an id that begins with it, so that a machine that lost
    /// its disk can join again and take the place of its former node
    #[arg(long, value_name = "NUMBER", conflicts_with = "id", help_heading = "This node")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<u64>,
    /// Data directory of this node; created if it does not exist
    #[arg(long, value_name = "DIR", value_parser = paths::path(), help_heading = "This node")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<PathBuf>,
    /// Where this node keeps its state [default: as before; a new node keeps it in memory]
    #[arg(long, value_name = "PLACE", ignore_case = true, help_heading = "This node")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<StatePlace>,
    /// Address to listen on for clients [default: 127.0.0.1:7400]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Addresses and cluster")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<String>,
    /// Address to listen on for other members [default: 127.0.0.1:7500]
    #[arg(long, value_name = "HOST:PORT", help_heading = "Addresses and cluster")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_listen: Option<String>,
    /// Address that clients use for this node, if not --listen
    #[arg(long, value_name = "HOST:PORT", help_heading = "Addresses and cluster")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Address that other members use for this node, if not --peer-listen
    #[arg(long, value_name = "HOST:PORT", help_heading = "Addresses and cluster")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_advertise: Option<String>,
    /// Zone of this node: the name of what fails as a whole, such as a rack or a data centre [default: as before]
    #[arg(long, value_name = "NAME", help_heading = "This node")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// How much this node should lead: the greater, the more [default: as before; 0 for a new node]
    #[arg(long, value_name = "NUMBER", help_heading = "This node")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u8>,
    /// Only store the log, and no state: for a small third machine. With a new data directory; later starts need not
    /// repeat it
    #[arg(long, help_heading = "This node")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub log_only: bool,
    /// Memory that this node may use. It sizes the buffers, and limits a state in memory [default: that of the container or the machine]
    #[arg(long, value_name = "MIB", help_heading = "This node")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_mib: Option<NonZeroU32>,
    /// Peer addresses of members: at least one other node, and optionally this one. A node without a cluster joins theirs as soon as it
    /// exists, and votes once it has caught up. A node with a cluster uses them to find members that have moved, and keeps its role
    #[arg(long, value_name = "HOST:PORT,...", help_heading = "Addresses and cluster")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join: Option<String>,
    /// With --join: join as a learner, which receives the log but does not vote
    #[arg(long, help_heading = "Addresses and cluster")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub learner: bool,
    /// Heartbeat interval of the leader [default: 100]
    #[arg(long, value_name = "MS", help_heading = "Timeouts")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heartbeat_ms: Option<u64>,
    /// Minimum election timeout, at least five heartbeat intervals [default: 500]
    #[arg(long, value_name = "MS", help_heading = "Timeouts")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub election_min_ms: Option<u64>,
    /// Maximum election timeout [default: twice the minimum]
    #[arg(long, value_name = "MS", help_heading = "Timeouts")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub election_max_ms: Option<u64>,
    /// Timeout of a request, including retries between nodes [default: 10000]
    #[arg(long, value_name = "MS", help_heading = "Timeouts")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_timeout_ms: Option<u64>,
    /// Number of log entries between snapshots [default: 100000]
    #[arg(long, value_name = "ENTRIES", help_heading = "Log and backups")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_every: Option<u64>,
    /// Number of log entries to keep even if a snapshot covers them, for members that lag a little; not with a state on
    /// disk, whose log is limited by its size [default: 10000]
    #[arg(long, value_name = "ENTRIES", help_heading = "Log and backups")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_keep: Option<u64>,
    /// Log entry to skip because no member can apply it, as named in the error of the stopped nodes; start every member
    /// with this option once
    #[arg(long, value_name = "INDEX:CHECKSUM,...", help_heading = "Log and backups")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skip_entry: Option<String>,
    /// Start although the command type of this program does not match the data, with the code from that error; only if you are sure
    /// that the change is safe
    #[arg(long, value_name = "CODE", help_heading = "Log and backups")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accept_command_type: Option<String>,
    /// Take a backup of this node at this interval, such as 1h or 30m; needs --backup-to or --backup-command
    #[arg(long, value_name = "INTERVAL", help_heading = "Log and backups")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_every: Option<String>,
    /// Take a backup of this node each day at this time in UTC, instead of --backup-every
    #[arg(long, value_name = "HH:MM", help_heading = "Log and backups")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_at: Option<String>,
    /// Number of backups to keep in --backup-to, or 0 for all; those of other clusters are never deleted [default: 24]
    #[arg(long, value_name = "BACKUPS", help_heading = "Log and backups")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_keep: Option<usize>,
    /// Directory for scheduled backups, preferably on another machine; one per node
    #[arg(long, value_name = "DIR", value_parser = paths::path(), help_heading = "Log and backups")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_to: Option<PathBuf>,
    /// Command for bash that stores each scheduled backup, instead of --backup-to. It gets the backup on standard input, and a name for it
    /// in QUORATE_BACKUP_NAME. The backup counts if the command reads all of it, and exits with 0
    #[arg(long, value_name = "COMMAND", help_heading = "Log and backups")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_command: Option<String>,
    /// Serve clients over HTTPS with this certificate; `tls issue` writes one that fits
    #[arg(long, value_name = "FILE", value_parser = paths::path(), help_heading = "Security of clients")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert: Option<PathBuf>,
    /// Private key of --cert
    #[arg(long, value_name = "FILE", value_parser = paths::path(), help_heading = "Security of clients")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
    /// Serve clients only with access tokens. If this file exists, its token becomes the first one, with the role admin, unless
    /// the cluster has tokens. Otherwise a new admin token is created and written to it, also if all others are lost
    #[arg(long, value_name = "FILE", value_parser = paths::path(), help_heading = "Security of clients")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin_token: Option<PathBuf>,
    /// Serve clients without HTTPS on any address, not only on this machine. Unless a proxy provides HTTPS, others can then read data
    /// and access tokens in transit
    #[arg(long, help_heading = "Security of clients")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_https: bool,
    /// Serve clients on any address, not only on this machine, while the cluster has no access tokens; everyone who can connect can then
    /// read and change all data
    #[arg(long, help_heading = "Security of clients")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_tokens: bool,
    /// Certificate of this node for other members, as `tls issue` writes it
    #[arg(long, value_name = "FILE", value_parser = paths::path(), help_heading = "Security of members")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_cert: Option<PathBuf>,
    /// Private key of --peer-cert
    #[arg(long, value_name = "FILE", value_parser = paths::path(), help_heading = "Security of members")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_key: Option<PathBuf>,
    /// Certificates of the authorities whose nodes are accepted as members
    #[arg(long, value_name = "FILE", value_parser = paths::path(), help_heading = "Security of members")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_ca: Option<PathBuf>,
    /// Lists of revoked certificates, one for each authority in --peer-ca
    #[arg(long, value_name = "FILE", value_parser = paths::path(), help_heading = "Security of members")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_crl: Option<PathBuf>,
    /// Let members connect without TLS on any address, not only on this machine; everyone who can connect can then read
    /// and change all data
    #[arg(long, help_heading = "Security of members")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub insecure_peers: bool,
    /// Send traces of requests to the OpenTelemetry collector at this address, by OTLP over HTTP, usually on port 4318
    #[arg(long, value_name = "HOST:PORT", help_heading = "Traces")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trace_to: Option<String>,
    /// With --trace-to: trace one request in this many, or none with 0; the same on every node [default: 1]
    #[arg(long, value_name = "REQUESTS", help_heading = "Traces")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trace_one_in: Option<u64>,
    /// Compare the states of the members at this interval, such as 30m or 1d; with `never`, this node starts no comparison, also none of
    /// responses [default: 1h]
    #[arg(long, value_name = "INTERVAL", help_heading = "Comparing members")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verify_every: Option<String>,
    /// Keep the cluster version from rising, so that the members can go back to the previous release; by default, it rises an hour after
    /// all members are upgraded
    #[arg(long, help_heading = "Upgrades")]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hold_cluster_version: bool,
    /// Start although syncs do not flush the cache of the drive, as on UFS of FreeBSD; unless that cache is off or protected, a power
    /// failure can lose acknowledged writes
    #[arg(long, hide = !cfg!(target_os = "freebsd"))]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_cache_flush: bool,
}

/// Validated options, with defaults filled in.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Id of this node.
    pub id: u64,
    /// Data directory.
    pub data: PathBuf,
    /// Where the node keeps its state.
    pub state: StatePlace,
    /// Address to listen on for clients.
    pub listen: String,
    /// Address that clients use for this node, if not `listen`.
    pub advertise: Option<String>,
    /// Peer addresses of members.
    pub join: Vec<String>,
    /// Whether the node joins as a learner.
    pub learner: bool,
    /// Certificate and private key for clients. `None` without HTTPS.
    pub https: Option<(PathBuf, PathBuf)>,
    /// File with the access token of the operator, or for a new one.
    pub admin_token: Option<PathBuf>,
    /// When to take backups, if at all.
    pub backups: Option<Schedule>,
    /// Where to send traces, if at all.
    pub tracing: Option<Tracing>,
    /// The address for other members, if it is the default.
    peer_listen: Option<String>,
    /// The memory for the node, if the operator has set it.
    pub(crate) memory_bytes: Option<u64>,
    builder: Builder,
}

/// Where a node keeps its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum StatePlace {
    /// In memory; fastest, but the whole state must fit
    Memory,
    /// In a file in the data directory, which may be much larger than the memory
    Disk,
}

/// Which requests to trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tracing {
    /// Address of an OpenTelemetry collector.
    pub to: String,
    /// One request in this many is traced. Not zero.
    pub one_in: u64,
}

/// Why the options are invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {}: {error}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
    /// The file is not TOML.
    #[error("{}: TOML parse error at line {line}: {cause}", path.display())]
    Syntax {
        /// The file.
        path: PathBuf,
        /// Number of the line. The first one is 1.
        line: usize,
        /// What the parser expected, without the text of the line.
        cause: String,
    },
    /// The file has a value that its option does not accept.
    #[error("{}: invalid value of {key} at line {line}: {cause}", path.display())]
    Value {
        /// The file.
        path: PathBuf,
        /// Number of the line. The first one is 1.
        line: usize,
        /// The option.
        key: String,
        /// What the option accepts.
        cause: String,
    },
    /// A flag beside the file has a path that is not UTF-8.
    #[error(
        "a path on the command line is not UTF-8: rename it, or give all options as flags, without --config"
    )]
    FlagNotUtf8,
    /// The file has an unknown key.
    #[error(
        "{}: there is no option {key:?}{}",
        path.display(),
        match upgrade_step(key) {
            Some(step) => format!(" any more: {step}"),
            None => suggestion.as_ref().map(|name| format!(": did you mean {name:?}?")).unwrap_or_default(),
        }
    )]
    UnknownKey {
        /// The file.
        path: PathBuf,
        /// The key.
        key: String,
        /// The most similar option.
        suggestion: Option<String>,
    },
    /// An option is set in the file and on the command line.
    #[error("{key} is given in {} and as --{key}: remove one of them", path.display())]
    GivenTwice {
        /// The file.
        path: PathBuf,
        /// The option.
        key: String,
    },
    /// The value of an option is not meant as a path.
    #[error("{name}: {error}")]
    Path {
        /// The option.
        name: &'static str,
        /// What is wrong with its value.
        error: PathError,
    },
    /// An option without a default is missing.
    #[error("{0} is missing: give --{0}, or {0} in the configuration file")]
    Missing(&'static str),
    /// Clients and members have the same address.
    #[error("listen and peer-listen are both {0}: clients and members need a port each")]
    SamePort(String),
    /// Invalid address.
    #[error("{name} is {value:?}: {error}")]
    Address {
        /// The option.
        name: &'static str,
        /// The given value.
        value: String,
        /// The expected format.
        error: AddressError,
    },
    /// Other machines cannot connect to the address.
    #[error(
        "{listen} is {value}, which others cannot connect to: give --{advertise} with an address that reaches this node"
    )]
    Unspecified {
        /// The option that holds the address.
        listen: &'static str,
        /// The address.
        value: String,
        /// The option to set instead.
        advertise: &'static str,
    },
    /// Invalid interval.
    #[error("{name} is {value:?}: give a number and a unit, such as 90s, 30m, 1h or 1d")]
    Interval {
        /// The option.
        name: &'static str,
        /// The given value.
        value: String,
    },
    /// An option is missing that another one needs.
    #[error("{given} is given, but not {missing}: give --{missing} too")]
    Incomplete {
        /// The given option.
        given: &'static str,
        /// The missing one.
        missing: &'static str,
    },
    /// The options for scheduled backups are invalid.
    #[error(transparent)]
    Backups(#[from] ScheduleError),
    /// The node rejects a value.
    #[error(transparent)]
    Node(#[from] quorate_node::errors::ConfigError),
}

impl Options {
    /// Fills in missing options from a file.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] for the first problem found.
    pub fn with_file(self, path: &Path) -> Result<Self, ConfigError> {
        self.with_text(path, &read_file(path)?)
    }

    /// Like [`with_file`](Self::with_file), with the content of the file given as `text`.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] for the first problem found.
    pub fn with_text(self, path: &Path, text: &str) -> Result<Self, ConfigError> {
        file::add(self, path, text.trim_start_matches(input::MARK))
    }

    /// Fills in defaults and validates the options.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] for the first invalid option.
    pub fn settings(mut self) -> Result<Settings, ConfigError> {
        self.check_paths()?;
        let data = self.data.ok_or(ConfigError::Missing("data"))?;
        let id = node_id(self.id, self.machine, &data)?;
        let listen = self.listen.unwrap_or_else(|| LISTEN.to_owned());
        let default = self.peer_listen.is_none().then(|| default_peer_listen(&data));
        let peer_listen = self.peer_listen.or_else(|| default.clone()).unwrap_or_default();
        if listen == peer_listen && !listen.ends_with(":0") {
            return Err(ConfigError::SamePort(shown(&listen).to_owned()));
        }
        reachable("listen", &listen, "advertise", self.advertise.as_deref())?;
        reachable("peer-listen", &peer_listen, "peer-advertise", self.peer_advertise.as_deref())?;
        let join = addresses("join", self.join.as_deref())?;
        let heartbeat = self.heartbeat_ms.unwrap_or(100);
        let election_min = self.election_min_ms.unwrap_or(500);
        let election_max = self.election_max_ms.unwrap_or_else(|| election_min.saturating_mul(2));
        let mut builder = Node::builder(id, &data, &peer_listen)
            .uninitialized()
            .bind_timeout(PREDECESSOR_MAX)
            .command_bytes_max(COMMAND_BYTES_MAX)
            .heartbeat(Duration::from_millis(heartbeat))
            .election_timeout(Duration::from_millis(election_min), Duration::from_millis(election_max));
        builder = given(builder, self.peer_advertise, Builder::advertise_addr);
        builder = given(builder, self.zone, Builder::zone);
        builder = given(builder, self.priority, Builder::priority);
        builder = given(builder, self.log_only.then_some(()), |builder, ()| builder.log_only());
        builder =
            given(builder, self.request_timeout_ms.map(Duration::from_millis), Builder::request_timeout);
        builder = given(builder, self.snapshot_every, Builder::snapshot_every);
        builder = given(builder, self.snapshot_keep, Builder::snapshot_keep);
        builder = given(builder, self.accept_command_type.clone(), Builder::accept_command_type);
        let learn = if self.learner { Builder::join_as_learner } else { Builder::join };
        builder = join.iter().fold(builder, learn);
        for entry in self.skip_entry.iter().flat_map(|entries| input::list(entries)) {
            builder = builder.skip_entry(entry.parse()?);
        }
        if self.insecure_peers {
            builder = builder.insecure_peers();
        }
        if let Some(text) = &self.verify_every {
            builder = builder.verify_every(verify_interval(text)?);
        }
        if self.without_cache_flush {
            builder = builder.without_cache_flush();
        }
        if self.hold_cluster_version {
            builder = builder.hold_cluster_version();
        }
        if let Some(files) = peer_tls([self.peer_cert, self.peer_key, self.peer_ca, self.peer_crl])? {
            builder = builder.tls(files);
        }
        builder.check()?;
        let backups = ScheduleOptions {
            every: self.backup_every,
            at: self.backup_at,
            keep: self.backup_keep,
            to: self.backup_to,
            command: self.backup_command,
        };
        let backups = backups.schedule(&data)?;
        let https = https(self.cert, self.key)?;
        let tracing = tracing(self.trace_to, self.trace_one_in)?;
        let (advertise, learner, admin_token) = (self.advertise, self.learner, self.admin_token);
        Ok(Settings {
            memory_bytes: self.memory_mib.map(|mib| u64::from(mib.get()) << 20),
            id,
            state: self.state.unwrap_or_else(|| StatePlace::of(&data)),
            data,
            listen,
            advertise,
            join,
            learner,
            https,
            admin_token,
            backups,
            tracing,
            peer_listen: default,
            builder,
        })
    }

    /// A program may have filled in the options itself, without the parsers of the flags.
    fn check_paths(&mut self) -> Result<(), ConfigError> {
        for (name, path) in [
            ("data", &mut self.data),
            ("backup-to", &mut self.backup_to),
            ("cert", &mut self.cert),
            ("key", &mut self.key),
            ("admin-token", &mut self.admin_token),
            ("peer-cert", &mut self.peer_cert),
            ("peer-key", &mut self.peer_key),
            ("peer-ca", &mut self.peer_ca),
            ("peer-crl", &mut self.peer_crl),
        ] {
            if let Some(path) = path {
                *path = paths::check(path).map_err(|error| ConfigError::Path { name, error })?;
            }
        }
        Ok(())
    }
}

impl StatePlace {
    /// Where the state of a data directory is. A new one is for a state in memory.
    pub fn of(data_dir: &Path) -> Self {
        if quorate_node::disk::has_state_on_disk(data_dir) { Self::Disk } else { Self::Memory }
    }
}

impl Settings {
    /// Returns the builder of the node. `client_addr` is the address that clients use.
    pub fn builder(&self, client_addr: &str) -> Builder {
        self.builder.clone().client_addr(client_addr)
    }

    /// Whether a node has run on the data directory before. Blocks.
    pub(crate) fn has_identity(&self) -> bool {
        has_identity(&self.data)
    }

    /// Keeps the default address for members in the data directory, which exists now. So it stays the same if another
    /// version has another default. Blocks.
    ///
    /// # Errors
    ///
    /// Those of the disk.
    pub fn keep_peer_address(&self) -> io::Result<()> {
        let file = self.data.join(PEER_LISTEN_FILE);
        match &self.peer_listen {
            Some(address) if !quorate_host::fs::exists(&file) => {
                quorate_host::fs::write(file, format!("{address}\n"))
            }
            _ => Ok(()),
        }
    }
}

pub(crate) fn read_file(path: &Path) -> Result<String, ConfigError> {
    let text = InputFile::open(path).and_then(|file| file.into_text(FILE_BYTES_MAX));
    text.map_err(|InputError { name, error }| ConfigError::Read { path: name, error })
}

fn node_id(id: Option<u64>, machine: Option<u64>, data: &Path) -> Result<u64, ConfigError> {
    match (id, machine) {
        (Some(_), Some(_)) => Err(Invalid::Conflict { first: "id", second: "machine" }.into()),
        (None, Some(value)) if !(1..=MACHINE_MAX).contains(&value) => {
            Err(Invalid::OutOfRange { name: "machine", value, min: 1, max: MACHINE_MAX }.into())
        }
        (None, Some(machine)) => Ok(id_on_machine(machine, data)),
        (id, None) => id.ok_or(ConfigError::Missing("id")),
    }
}

/// A list of addresses.
fn addresses(name: &'static str, list: Option<&str>) -> Result<Vec<String>, ConfigError> {
    // A password may contain commas, and then its pieces do not look secret.
    if list.is_some_and(|list| list.contains('@')) {
        return Err(ConfigError::Address { name, value: HIDDEN.to_owned(), error: AddressError });
    }
    let bare = |text: &str| {
        let text =
            ["http://", "https://"].iter().find_map(|scheme| text.strip_prefix(scheme)).unwrap_or(text);
        text.trim_end_matches('/').to_owned()
    };
    let list = list.iter().flat_map(|list| input::list(list)).map(bare);
    list.map(|text| address(name, &text).map(|_| text)).collect()
}

fn has_identity(data: &Path) -> bool {
    quorate_host::fs::exists(data.join("identity"))
}

/// The address for members if none is given.
fn default_peer_listen(data: &Path) -> String {
    match input::read(&data.join(PEER_LISTEN_FILE), FILE_BYTES_MAX) {
        Ok(address) => address.trim().to_owned(),
        Err(_) if has_identity(data) => PEER_LISTEN_BEFORE.to_owned(),
        Err(_) => PEER_LISTEN.to_owned(),
    }
}

/// Sets an option of the node, if it is given.
fn given<T>(builder: Builder, value: Option<T>, set: impl FnOnce(Builder, T) -> Builder) -> Builder {
    match value {
        Some(value) => set(builder, value),
        None => builder,
    }
}

fn https(cert: Option<PathBuf>, key: Option<PathBuf>) -> Result<Option<(PathBuf, PathBuf)>, ConfigError> {
    match (cert, key) {
        (Some(cert), Some(key)) => Ok(Some((cert, key))),
        (Some(_), None) => Err(ConfigError::Incomplete { given: "cert", missing: "key" }),
        (None, Some(_)) => Err(ConfigError::Incomplete { given: "key", missing: "cert" }),
        (None, None) => Ok(None),
    }
}

fn tracing(to: Option<String>, one_in: Option<u64>) -> Result<Option<Tracing>, ConfigError> {
    match (to, one_in) {
        // One in none.
        (Some(_), Some(0)) => Ok(None),
        (Some(to), one_in) => {
            address("trace-to", &to)?;
            Ok(Some(Tracing { to, one_in: one_in.unwrap_or(1) }))
        }
        (None, Some(_)) => Err(ConfigError::Incomplete { given: "trace-one-in", missing: "trace-to" }),
        (None, None) => Ok(None),
    }
}

fn peer_tls([cert, key, ca, crl]: [Option<PathBuf>; 4]) -> Result<Option<TlsFiles>, ConfigError> {
    let incomplete = |given, missing| Err(ConfigError::Incomplete { given, missing });
    match (cert, key, ca) {
        (Some(cert), Some(key), Some(ca)) => Ok(Some(TlsFiles { cert, key, ca, crl })),
        (None, None, None) if crl.is_some() => incomplete("peer-crl", "peer-cert"),
        (None, None, None) => Ok(None),
        (None, Some(_), _) => incomplete("peer-key", "peer-cert"),
        (None, None, Some(_)) => incomplete("peer-ca", "peer-cert"),
        (Some(_), None, _) => incomplete("peer-cert", "peer-key"),
        (Some(_), Some(_), None) => incomplete("peer-cert", "peer-ca"),
    }
}

/// Parses `--verify-every`. Returns `None` for `never`.
fn verify_interval(text: &str) -> Result<Option<Duration>, ConfigError> {
    if text.eq_ignore_ascii_case("never") {
        return Ok(None);
    }
    let invalid = || ConfigError::Interval { name: "verify-every", value: shown(text).to_owned() };
    interval(text).map(Some).ok_or_else(invalid)
}

/// Parses a number with a unit, such as `90s`, `5m`, `1h` or `7d`. The unit may be a capital, except for `M`, which elsewhere means months.
pub fn interval(text: &str) -> Option<Duration> {
    let (at, unit) = text.char_indices().next_back()?;
    let seconds = match unit {
        's' | 'S' => 1,
        'm' => 60,
        'h' | 'H' => 3600,
        'd' | 'D' => 86_400,
        _ => return None,
    };
    let number: u32 = text.get(..at)?.parse().ok().filter(|number| *number > 0)?;
    Some(Duration::from_secs(u64::from(number).saturating_mul(seconds)))
}

/// What to do about an option that the last release had, and this one has not.
pub(crate) fn upgrade_step(option: &str) -> Option<&'static str> {
    match option {
        "init" => Some("remove it, and run the command `init` once for a new cluster"),
        "stop-serving-if-diverged" => {
            Some("remove it, because a member that the majority has outvoted now always stops serving")
        }
        _ => None,
    }
}

/// Parses the address of a node: `host:port` or `http://host:port/`.
///
/// # Errors
///
/// [`AddressError`] for anything else.
pub fn server_address(value: &str) -> Result<String, AddressError> {
    let value = value.trim();
    let address = value.strip_prefix("http://").unwrap_or(value).trim_end_matches('/');
    match host_and_port(address) {
        Some((_, port)) if port > 0 => Ok(address.to_owned()),
        _ => Err(AddressError),
    }
}

/// Splits `host:port`. Rejects an IPv6 address without brackets, because its last group would be read as the port.
fn host_and_port(address: &str) -> Option<(String, u16)> {
    check_address("address", address).ok()?;
    let authority: Authority = address.parse().ok()?;
    Some((authority.host().to_owned(), authority.port_u16()?))
}

fn address(name: &'static str, value: &str) -> Result<(String, u16), ConfigError> {
    host_and_port(value).ok_or_else(|| ConfigError::Address {
        name,
        value: shown(value).to_owned(),
        error: AddressError,
    })
}

fn reachable(
    listen: &'static str,
    value: &str,
    advertise: &'static str,
    advertised: Option<&str>,
) -> Result<(), ConfigError> {
    let (host, _) = address(listen, value)?;
    if let Some(advertised) = advertised {
        address(advertise, advertised)?;
        return Ok(());
    }
    let ip: Option<IpAddr> = host.trim_matches(['[', ']']).parse().ok();
    if ip.is_some_and(|ip| ip.is_unspecified()) {
        return Err(ConfigError::Unspecified { listen, value: value.to_owned(), advertise });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::backups::{Destination, Timing};

    fn given(flags: &str) -> Options {
        Options::try_parse_from(std::iter::once("serve").chain(flags.split_whitespace())).unwrap()
    }

    fn file(text: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        std::fs::write(&path, text).unwrap();
        (dir, path)
    }

    fn error(flags: &str, text: &str) -> String {
        let (_dir, path) = file(text);
        given(flags).with_file(&path).and_then(Options::settings).unwrap_err().to_string()
    }

    #[test]
    fn flags_and_file_have_the_same_names() {
        let text = "id = 1\ndata = \"d\"\nstate = \"disk\"\nlisten = \"l:1\"\npeer-listen = \"p:1\"\nadvertise = \"a:1\"\n\
             peer-advertise = \"b:1\"\njoin = \"b:1,c:1\"\nlearner = true\nheartbeat-ms = 1\nelection-min-ms = 5\n\
             election-max-ms = 9\nrequest-timeout-ms = 7\nsnapshot-every = 8\nsnapshot-keep = 3\n\
             skip-entry = \"5:0a,6:0b\"\nbackup-every = \"30m\"\nbackup-keep = 5\nbackup-to = \"b\"\n\
             cert = \"x\"\nkey = \"y\"\nadmin-token = \"t\"\npeer-cert = \"c\"\npeer-key = \"k\"\npeer-ca = \"a\"\npeer-crl = \"l\"\ninsecure-peers = true\n\
             trace-to = \"t:1\"\ntrace-one-in = 9\nmemory-mib = 512\nverify-every = \"never\"\n\
             hold-cluster-version = true\nwithout-cache-flush = true\nwithout-https = true\nwithout-tokens = true\n";
        let (_dir, path) = file(text);
        let from_file = Options::default().with_file(&path).unwrap();
        let from_flags = given(
            "--id 1 --data d --state disk --listen l:1 --peer-listen p:1 --advertise a:1 --peer-advertise b:1 --join b:1,c:1 \
             --learner --heartbeat-ms 1 --election-min-ms 5 --election-max-ms 9 --request-timeout-ms 7 \
             --snapshot-every 8 --snapshot-keep 3 --skip-entry 5:0a,6:0b --backup-every 30m \
             --backup-keep 5 --backup-to b --cert x --key y --admin-token t --peer-cert c --peer-key k --peer-ca a --peer-crl l --insecure-peers \
             --trace-to t:1 --trace-one-in 9 --memory-mib 512 --verify-every never \
             --hold-cluster-version --without-cache-flush --without-https --without-tokens",
        );
        assert_eq!(from_file, from_flags);
        let settings = from_file.settings().unwrap();
        let expected = Schedule {
            timing: Timing::Every(Duration::from_mins(30)),
            destination: Destination::Directory { path: "b".into(), keep: 5 },
        };
        assert_eq!((settings.state, settings.backups), (StatePlace::Disk, Some(expected)));
        assert_eq!(settings.tracing, Some(Tracing { to: "t:1".into(), one_in: 9 }));
        assert_eq!(settings.memory_bytes, Some(512 << 20));
    }

    /// Others know a member by its address.
    #[test]
    fn a_directory_keeps_the_default_address_that_it_began_with() {
        let dir = tempfile::tempdir().unwrap();
        let start = |is_new: bool| {
            let settings = given(&format!("--id 1 --data {}", dir.path().display())).settings().unwrap();
            if is_new {
                std::fs::write(dir.path().join("identity"), "").unwrap();
            }
            settings.keep_peer_address().unwrap();
            settings.peer_listen.unwrap()
        };
        assert_eq!([start(true), start(false)], [PEER_LISTEN, PEER_LISTEN]);
        // An earlier version has left no address.
        std::fs::remove_file(dir.path().join(PEER_LISTEN_FILE)).unwrap();
        assert_eq!([start(false), start(false)], [PEER_LISTEN_BEFORE, PEER_LISTEN_BEFORE]);
    }

    #[test]
    fn the_file_fills_in_what_the_flags_leave_out() {
        let (_dir, path) = file("id = 3\nlisten = \"localhost:9000\"");
        let settings = given("--data here").with_file(&path).unwrap().settings().unwrap();
        assert_eq!((settings.id, settings.listen.as_str()), (3, "localhost:9000"));
        assert_eq!(settings.data, Path::new("here"));
    }

    #[test]
    fn the_address_of_a_server_is_taken_as_it_is_printed_and_nothing_else() {
        for (given, address) in [
            ("127.0.0.1:7400", "127.0.0.1:7400"),
            ("http://node1:7400/", "node1:7400"),
            ("[::1]:7400", "[::1]:7400"),
        ] {
            assert_eq!(server_address(given).as_deref(), Ok(address));
        }
        for given in [
            "",
            "node1",
            "127.0.0.1",
            "::1:7400",
            "[::1]",
            ":7400",
            "a:0",
            "a:99999",
            "a b:1",
            "u@a:1",
            "https://a:1",
        ] {
            assert_eq!(server_address(given), Err(AddressError), "{given:?}");
        }
    }

    #[test]
    fn a_file_is_read_as_people_write_it() {
        let settings = |text: &str| {
            let (_dir, path) = file(&format!("\u{feff}id = 1\r\n{text}"));
            given("--data d").with_file(&path).unwrap().settings().unwrap()
        };
        let join = ["a:1", "b:2"];
        for list in [
            "\"a:1, b:2,\"",
            "[\"a:1\", \"b:2\"]",
            "\"http://a:1/,http://b:2\"",
            "'a:1; b:2'",
            "'''\ra:1\rb:2\r'''",
        ] {
            assert_eq!(settings(&format!("join = {list}")).join, join, "{list}");
        }
        let backups = settings("backup-every = \"1h\"\nbackup-to = \"b\"\nbackup-keep = 0").backups.unwrap();
        assert_eq!(backups.destination, Destination::Directory { path: "b".into(), keep: usize::MAX });
        assert_eq!(settings("trace-to = \"t:1\"\ntrace-one-in = 0").tracing, None);
        let home = settings("admin-token = \"~/admin.token\"").admin_token.unwrap();
        assert_eq!(home, std::env::home_dir().unwrap().join("admin.token"));
        let text = error("--data d", "id = 1\njoin = [1]");
        assert!(text.contains("line 2"), "{text}");
    }

    #[test]
    fn a_misspelt_key_is_refused_with_a_suggestion() {
        assert!(error("", "lisen = \"a:1\"").contains("no option \"lisen\": did you mean \"listen\"?"));
        assert!(error("", "election_min_ms = 4").contains("did you mean \"election-min-ms\"?"));
        assert!(error("", "heartbeat = 4").contains("did you mean \"heartbeat-ms\"?"));
        let unlike = error("", "colour = 4");
        assert!(unlike.contains("no option \"colour\"") && !unlike.contains("did you mean"), "{unlike}");
    }

    #[test]
    fn an_option_in_both_places_is_refused() {
        let text = error("--id 1", "id = 1");
        assert!(text.contains("id is given in") && text.contains("as --id: remove one"), "{text}");
    }

    #[test]
    fn what_makes_no_sense_names_the_rule() {
        let id = "--id 1 --data d";
        for (flags, text, says) in [
            ("--data d", "", "id is missing: give --id"),
            ("--id 1", "", "data is missing: give --data"),
            (id, "join = \"a:1,b\"", "join is \"b\": give it as host:port"),
            (id, "listen = \"a:1\"\npeer-listen = \"a:1\"", "listen and peer-listen are both a:1"),
            (id, "listen = \"nowhere\"", "listen is \"nowhere\": give it as host:port"),
            (id, "listen = \"::1:7400\"", "in brackets: [::1]:7400"),
            (id, "join = \"::1:7400\"", "in brackets: [::1]:7400"),
            (id, "listen = \"0.0.0.0:1\"", "give --advertise"),
            (id, "peer-listen = \"[::]:1\"", "give --peer-advertise"),
            (id, "heartbeat-ms = 100\nelection-min-ms = 100", "100 ms"),
            (id, "heartbeat-ms = 0", "must be between 1 and"),
            (id, "election-min-ms = 900\nelection-max-ms = 800", "900 ms to 800 ms"),
            (id, "heartbeat-ms = \"fast\"", "heartbeat-ms"),
            (id, "skip-entry = \"512\"", "INDEX:CHECKSUM"),
            (id, "backup-every = \"1h\"", "give --backup-to or --backup-command too"),
            (id, "backup-to = \"b\"", "give --backup-every or --backup-at too"),
            (id, "backup-command = 'cat'", "give --backup-every or --backup-at too"),
            (id, "backup-keep = 3", "give --backup-to too"),
            (id, "backup-at = '03:00'\nbackup-every = '1h'", "backup-every and backup-at are both given"),
            (id, "backup-to = 'b'\nbackup-command = 'cat'", "backup-to and backup-command are both given"),
            (id, "backup-keep = 3\nbackup-command = 'cat'", "backup-keep applies only to backup-to"),
            (id, "backup-to = 'b'\nbackup-at = '3am'", "in UTC as HH:MM"),
            (id, "backup-at = '03:00'\nbackup-command = ' '", "backup-command is empty"),
            (id, "backup-at = '03:00'\nbackup-command = 'cat |'", "backup-command has a syntax error"),
            (id, "backup-to = \"b\"\nbackup-every = \"0h\"", "such as 90s, 30m, 1h or 1d"),
            (id, "backup-to = \"b\"\nbackup-every = \"й\"", "such as 90s, 30m, 1h or 1d"),
            (id, "verify-every = \"0\"", "verify-every is \"0\": give a number and a unit"),
            (id, "cert = \"c\"", "give --key too"),
            (id, "key = \"c\"", "give --cert too"),
            (id, "peer-cert = \"c\"", "give --peer-key too"),
            (id, "peer-ca = \"c\"", "give --peer-cert too"),
            (id, "peer-crl = \"c\"", "give --peer-cert too"),
            (id, "peer-cert = \"c\"\npeer-key = \"c\"", "give --peer-ca too"),
            (id, "trace-to = \"http://t:4318\"", "trace-to is \"http://t:4318\": give it as host:port"),
            (id, "trace-one-in = 9", "give --trace-to too"),
            (id, "id 3", "TOML parse error"),
            ("--id 0 --data d", "", "id is 0"),
        ] {
            let error = error(flags, text);
            assert!(error.contains(says), "{flags} {text}: {error}");
        }
        let missing = given(id).with_file(Path::new("no/such/file")).unwrap_err().to_string();
        assert!(missing.contains("cannot read the configuration no/such/file"), "{missing}");
    }
}
