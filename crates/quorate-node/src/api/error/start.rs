//! Why a node does not start, bootstrap a cluster or join one.

use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use quorate_host::User;
use quorate_log::LogError;
use thiserror::Error;

use super::{MembershipError, StopReason};
use crate::api::member::{ClusterId, EntryId, NodeId};
use crate::util::address::{ADDRESS_BYTES_MAX, CLIENT_ADDRESS_BYTES_MAX};

/// Why a cluster was not bootstrapped.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum BootstrapError {
    /// The node belongs to another cluster already.
    #[error(
        "this node belongs to cluster {cluster} already; to bootstrap another, start with a fresh data directory"
    )]
    AlreadyInitialized {
        /// The cluster.
        cluster: ClusterId,
    },
    /// One of the nodes to join belongs to a cluster.
    #[error("{addr} belongs to cluster {cluster} already; join it (join) instead of bootstrapping another")]
    OthersHaveCluster {
        /// The address of that node.
        addr: String,
        /// Its cluster.
        cluster: ClusterId,
    },
    /// Some of the nodes to join did not agree in time. They may belong to a cluster.
    #[error("{addr} did not agree to a new cluster within {} ms ({cause}); start each of the members to join first, or leave out those that are missing", waited.as_millis())]
    Unreachable {
        /// The addresses of these nodes, separated by commas.
        addr: String,
        /// How long this node tried.
        waited: Duration,
        /// The error of the last attempt.
        cause: String,
    },
    /// The id of the new cluster could not be stored.
    #[error(
        "cannot store the id of the new cluster: {cause}; check the data directory, or make space on its file system"
    )]
    Io {
        /// The error of the file system.
        cause: String,
    },
    /// The node did not become the leader of its new cluster in time. It keeps trying.
    #[error("bootstrapped a cluster, but it has no leader after {} ms; look at the node's status", waited.as_millis())]
    NotLeading {
        /// How long the node waited.
        waited: Duration,
    },
    /// The node has stopped.
    #[error("cannot bootstrap a cluster: {0}")]
    Stopped(StopReason),
}

/// Why a node did not join a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The node and the address belong to different clusters.
    #[error(
        "this node belongs to cluster {ours}, and {addr} to cluster {theirs}; to change clusters, start with a fresh data directory and a new id"
    )]
    WrongCluster {
        /// The address that was asked.
        addr: String,
        /// The cluster of this node.
        ours: ClusterId,
        /// The cluster behind the address.
        theirs: ClusterId,
    },
    /// The address is the node's own.
    #[error("{addr} is this node's own address; give the address of a member")]
    SelfConnection {
        /// The address.
        addr: String,
    },
    /// No member answered in time, the members have no leader, or the process at the address does not speak the protocol.
    #[error("no member at {addr} accepted this node within {} ms ({cause}); check the address, and that a quorum of the voters is up", waited.as_millis())]
    Unreachable {
        /// The address.
        addr: String,
        /// How long the node tried.
        waited: Duration,
        /// The error of the last attempt that had time to finish, or else of the only one.
        cause: String,
    },
    /// The cluster rejected the node.
    #[error(transparent)]
    Refused(#[from] MembershipError),
    /// The cluster's id could not be stored.
    #[error(
        "cannot store the id of the cluster: {cause}; check the data directory, or make space on its file system"
    )]
    Io {
        /// The error of the file system.
        cause: String,
    },
    /// The node has stopped.
    #[error("cannot join a cluster: {0}")]
    Stopped(StopReason),
}

/// Why a node did not start.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum StartError {
    /// An option is out of its range.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The directory is fresh, and the builder does not say whether to bootstrap or to join a cluster.
    #[error("{} holds no data; bootstrap a cluster with it (bootstrap) or join one (join)", dir.display())]
    NoData {
        /// The data directory.
        dir: PathBuf,
    },
    /// The directory belongs to a node with another id.
    #[error("{} belongs to node {found}, not to node {expected}; give the right directory or the right id", dir.display())]
    WrongNode {
        /// The data directory.
        dir: PathBuf,
        /// The given id.
        expected: NodeId,
        /// The id in the directory.
        found: NodeId,
    },
    /// The directory belongs to another user, whose node could not open the files of this process. Its data is unchanged.
    #[error(
        "{} belongs to user {owner}, and this process runs as user {user}; run it as the owner (sudo -u {}), or, if the node is to run as {user}, change the owner of the directory and its files (chown -R {user})",
        dir.display(),
        owner.for_sudo()
    )]
    OtherUser {
        /// The data directory.
        dir: PathBuf,
        /// The owner of the data, or of the directory if it holds none.
        owner: User,
        /// The user of this process.
        user: User,
    },
    /// A new cluster was to be created in a directory that holds data. Nothing was changed.
    #[error("{} already holds the data of a node (it has `{found}`); give another directory, or move that data away", dir.display())]
    HoldsData {
        /// The data directory.
        dir: PathBuf,
        /// The name of a file or folder with data.
        found: &'static str,
    },
    /// A restore into the directory, or the creation of a cluster there, was interrupted.
    #[error("{} is incomplete, because the restore or migration that fills it was interrupted; repeat that command, or empty the directory", dir.display())]
    Unfinished {
        /// The data directory.
        dir: PathBuf,
    },
    /// The directory must no longer be used.
    #[error("{} says that this directory must no longer be used: {reason}", file.display())]
    Retired {
        /// The file that says so.
        file: PathBuf,
        /// Its text.
        reason: String,
    },
    /// A running process uses the directory.
    #[error("{} is in use by process {}; stop it, or give another directory", dir.display(), pid.map_or_else(|| "unknown".to_owned(), |pid| pid.to_string()))]
    DataDirLocked {
        /// The data directory.
        dir: PathBuf,
        /// The process that holds the lock, if it is known.
        pid: Option<u32>,
    },
    /// A file was written by a newer version. It was not changed.
    #[error("{} has format {found}, this version reads up to {max}; run the version that wrote it, or a newer one", file.display())]
    FormatTooNew {
        /// The file.
        file: PathBuf,
        /// The format version of the file.
        found: u32,
        /// The newest format version that this program reads.
        max: u32,
    },
    /// The identity file is damaged.
    #[error("{} is damaged ({cause}); restore it from a copy, or replace the member under a new id", file.display())]
    CorruptIdentity {
        /// The file.
        file: PathBuf,
        /// What is wrong with the file.
        cause: String,
    },
    /// The log or the snapshots of a node are not there, or are not those of this node. Nothing was changed.
    #[error(
        "{} {cause}, and this node cannot start without what it held: if that is on a disk that is not mounted, mount it and start again; if it is lost, move {0} away, so that the node fetches its data from the other members; if that fails, replace the member (member replace) by a node with a new id and a fresh directory, or restore a backup if it was the only one",
        part.display()
    )]
    PartMissing {
        /// The folder.
        part: PathBuf,
        /// What is wrong with it.
        cause: String,
    },
    /// The [state on disk](crate::DiskStateMachine) cannot be opened. Nothing was changed.
    #[error("cannot open the state in {}: {cause}", dir.display())]
    State {
        /// The folder of the state.
        dir: PathBuf,
        /// The error of the state machine, or what is wrong with the Raft metadata, and the remedy.
        cause: String,
    },
    /// The node has its state on disk, and was to be used with a state machine in memory.
    #[error(
        "the state of this node is on disk, in {}; use `start_on_disk` and the other functions for states on disk. A new member in memory can replace this one only if it reads the same snapshots",
        dir.display()
    )]
    StateOnDisk {
        /// The folder of the state.
        dir: PathBuf,
    },
    /// A file system operation failed.
    #[error("cannot {action} {}: {cause}", path.display())]
    Io {
        /// The operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the file system.
        cause: String,
    },
    /// The disk is full. A node must write a few bytes before it can start. Backups, restores and recoveries report this too.
    #[error("no space left for {}; make space on its file system and try again, nothing is lost", path.display())]
    NoSpace {
        /// The file or directory.
        path: PathBuf,
    },
    /// The node cannot apply an entry of its log, or its command type does not match the data.
    #[error(transparent)]
    Stopped(#[from] StopReason),
    /// This node's log holds another entry at the index of the entry to skip.
    #[error(
        "cannot skip log entry {wanted}: this node's log holds {found} at this index; give the entry as the error of a member names it"
    )]
    OtherEntry {
        /// The entry to skip.
        wanted: EntryId,
        /// The entry in the log.
        found: EntryId,
    },
    /// The log, a snapshot or the state cannot be read.
    #[error("cannot open the node's data: {cause}")]
    Storage {
        /// What is wrong with it.
        cause: String,
    },
    /// The node cannot listen on its address.
    #[error(
        "cannot listen on {addr} after {attempts} attempts ({cause}); free the port, or give another address"
    )]
    Bind {
        /// The address.
        addr: String,
        /// The number of attempts.
        attempts: u32,
        /// The error of the last attempt.
        cause: String,
    },
    /// Without TLS, other machines may not connect to this node.
    #[error(
        "other machines can connect to {addr}, and without TLS they could read and change all data; give the node a \
         certificate, or allow insecure peers on a private network"
    )]
    Insecure {
        /// The address to listen on.
        addr: String,
    },
    /// The files for TLS cannot be used.
    #[cfg(feature = "tls")]
    #[error(transparent)]
    Tls(#[from] crate::tls::TlsError),
    /// The cluster could not be bootstrapped.
    #[error(transparent)]
    Init(#[from] BootstrapError),
    /// The cluster could not be joined.
    #[error(transparent)]
    Join(#[from] JoinError),
}

impl StartError {
    /// Converts an error of the file system, and adds what to do about it.
    pub(crate) fn io(action: &'static str, path: &Path, error: &io::Error) -> Self {
        if is_lack_of_space(error) {
            return Self::NoSpace { path: path.to_owned() };
        }
        let way_out = match error.kind() {
            io::ErrorKind::ReadOnlyFilesystem => "; mount it for writing, or give another directory",
            io::ErrorKind::PermissionDenied => {
                "; let the user who runs the node write to it, for example with `chown -R` on the directory, or give another directory"
            }
            io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => "; give another directory",
            _ => "",
        };
        Self::Io { action, path: path.to_owned(), cause: format!("{error}{way_out}") }
    }
}

/// Whether an error of the file system or of the log says that the disk is full.
pub(crate) fn is_lack_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || matches!(error.get_ref().and_then(|cause| cause.downcast_ref()), Some(LogError::NoSpace { .. }))
}

/// An invalid option, and the rule that it violates.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A follower would start elections between two heartbeats.
    #[error("the shortest election timeout is {} ms and the heartbeat interval {} ms; it must be at least {min_ratio} times as long", election.as_millis(), heartbeat.as_millis())]
    ElectionTooShort {
        /// The shortest election timeout.
        election: Duration,
        /// The heartbeat interval.
        heartbeat: Duration,
        /// The minimum number of heartbeats per election timeout.
        min_ratio: u32,
    },
    /// The range of election timeouts is empty.
    #[error("election timeouts from {} ms to {} ms leave no range for randomness; the longest must exceed the shortest", min.as_millis(), max.as_millis())]
    ElectionRange {
        /// The shortest.
        min: Duration,
        /// The longest.
        max: Duration,
    },
    /// A value is outside of its range.
    #[error("{name} is {value}; it must be between {min} and {max}")]
    OutOfRange {
        /// The name of the option.
        name: &'static str,
        /// The given value.
        value: u64,
        /// The minimum.
        min: u64,
        /// The maximum.
        max: u64,
    },
    /// Two options exclude each other.
    #[error("{first} and {second} are both given; remove one of them")]
    Conflict {
        /// An option.
        first: &'static str,
        /// The other one.
        second: &'static str,
    },
    /// An address is not of the form `host:port`.
    #[error(
        "{name} is {addr:?}; it must be host:port, with an IPv6 address in brackets: [::1]:7401, and have at most {ADDRESS_BYTES_MAX} bytes"
    )]
    Address {
        /// The name of the option.
        name: &'static str,
        /// The given text.
        addr: String,
    },
    /// The name of a log entry is not of the form `INDEX:CHECKSUM`.
    #[error(
        "{text:?} is not the name of a log entry; give INDEX:CHECKSUM, as in the error of the node that stopped at it"
    )]
    EntryId {
        /// The given text.
        text: String,
    },
    /// The address would be advertised to other nodes, but they cannot connect to it.
    #[error("{addr} cannot be reached by others; set the address to advertise (advertise_addr)")]
    Unspecified {
        /// The address.
        addr: String,
    },
    /// The name of a zone is empty, too long, or has other characters than letters, digits and `-_./:`.
    #[error("{zone:?} is not the name of a zone; give 1 to 64 letters, digits and characters of -_./:")]
    Zone {
        /// The given name.
        zone: String,
    },
    /// The text is not a quorum rule.
    #[error("{text:?} is not a quorum rule; give majority, copies=NUMBER, even, or zones=NAME,NAME,...")]
    QuorumRule {
        /// The given text.
        text: String,
    },
    /// The address for clients is too long, or has control characters.
    #[error(
        "client_addr is {addr:?}; it must have at most {CLIENT_ADDRESS_BYTES_MAX} bytes, and no control characters"
    )]
    ClientAddress {
        /// The beginning of the given text.
        addr: String,
    },
    /// A [fleet](crate::fleet) was started with something that only a node with a single group has.
    #[error("{what} cannot be used with many groups; do without it, or start a node with a single group")]
    NotForGroups {
        /// What was asked for.
        what: &'static str,
    },
    /// A survivor that [rejoins](crate::fleet::rejoin) has no address of its new cluster.
    #[error(
        "this survivor has not joined the recovered cluster yet; give the address of the recovered node (--join)"
    )]
    RejoinsWithoutAddress,
    /// See [`Builder::without_cache_flush`](crate::Builder::without_cache_flush).
    #[error(
        "the data directory is on UFS, where a sync does not flush the cache of the drive, so a power failure can lose acknowledged writes; use ZFS, or start with --without-cache-flush (`Builder::without_cache_flush`) if that cache is switched off or protected against power loss"
    )]
    NoCacheFlush,
}

impl FromStr for EntryId {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let parts = text.split_once(':');
        let parsed = parts.and_then(|(index, checksum)| {
            Some(Self { index: index.parse().ok()?, checksum: u32::from_str_radix(checksum, 16).ok()? })
        });
        parsed.ok_or_else(|| ConfigError::EntryId { text: text.to_owned() })
    }
}
