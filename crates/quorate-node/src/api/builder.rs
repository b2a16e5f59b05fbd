//! Options of a node.

use std::path::PathBuf;
use std::time::Duration;

use crate::api::attributes::AttributesChange;
use crate::api::error::ConfigError;
use crate::api::member::{EntryId, NodeId};
use crate::api::status::Program;
use crate::util::address::{check_address, check_client_address};
use quorate_host::Host;
use quorate_host::memory::MemoryShare;

/// Longer timeouts are cut to this one, so that no deadline overflows.
const TIMEOUT_MAX: Duration = Duration::from_secs(1 << 32);

/// Minimum number of heartbeats in the shortest election timeout.
const ELECTION_HEARTBEATS_MIN: u32 = 5;
/// Maximum duration of a request to a member, even of one that reads or transfers a whole state: one day.
pub(crate) const REQUEST_MAX: Duration = Duration::from_secs(86_400);

/// Maximum of each checked timeout and interval: one hour.
const DURATION_MAX: Duration = Duration::from_secs(3600);

/// What to do with a fresh data directory. A directory that holds a node is always resumed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fresh {
    Refuse,
    Join,
    Uninitialized,
    Bootstrap,
}

/// Options of a node, each with a default that suits a local network; see [`Node::builder`](crate::Node::builder).
#[derive(Debug, Clone)]
#[must_use = "a builder does nothing until it is started"]
pub struct Builder {
    pub(crate) host: Host,
    pub(crate) id: NodeId,
    pub(crate) data_dir: PathBuf,
    pub(crate) listen_addr: String,
    pub(crate) advertise_addr: Option<String>,
    pub(crate) client_addr: String,
    pub(crate) program: Program,
    /// What the node tells the cluster about itself when it starts.
    pub(crate) attributes: AttributesChange,
    pub(crate) fresh: Fresh,
    /// Addresses of other members.
    pub(crate) members: Vec<String>,
    /// Whether the node becomes a voter once it has caught up.
    pub(crate) votes: bool,
    pub(crate) timeouts: Timeouts,
    pub(crate) limits: GroupLimits,
    pub(crate) bind_timeout: Duration,
    pub(crate) snapshot_every: u64,
    pub(crate) snapshot_keep: u64,
    pub(crate) log_bytes_min: u64,
    pub(crate) memory_bytes_max: Option<u64>,
    pub(crate) has_own_in_flight_max: bool,
    pub(crate) skipped: Vec<EntryId>,
    pub(crate) accepted_command_type: Option<String>,
    pub(crate) insecure_peers: bool,
    pub(crate) state_may_block: bool,
    pub(crate) verify_every: Option<Duration>,
    /// Whether the state is the catalog of a fleet.
    pub(crate) has_groups: bool,
    pub(crate) holds_cluster_version: bool,
    pub(crate) needs_cache_flush: bool,
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<crate::tls::TlsFiles>,
    #[cfg(feature = "tls")]
    pub(crate) client_tls: Option<crate::tls::ServerTls>,
}

/// The timeouts of a group. The methods of [`Builder`] explain them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    pub(crate) heartbeat: Duration,
    pub(crate) election_min: Duration,
    pub(crate) election_max: Duration,
    pub(crate) request: Duration,
    pub(crate) join: Duration,
}

impl Timeouts {
    /// Stretches a limit that suits the default election timeout of a second by the configured one. For limits that span round trips.
    pub(crate) fn scaled(&self, limit: Duration) -> Duration {
        limit.mul_f64(self.election_max.as_secs_f64().max(1.0))
    }
}

/// The limits of a group. The methods of [`Builder`] explain them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GroupLimits {
    pub(crate) command_bytes: usize,
    pub(crate) in_flight: usize,
    pub(crate) in_flight_bytes: usize,
    pub(crate) learner_lag: u64,
}

/// Default maximum number of proposals in flight, and of their bytes if the memory allows.
const PROPOSALS_MAX: usize = 16_384;
const PROPOSALS_BYTES_MAX: usize = 64 * 1024 * 1024;

fn default_in_flight_bytes() -> usize {
    MemoryShare::one_in(16).bytes(PROPOSALS_BYTES_MAX)
}

impl Builder {
    pub(crate) fn new(id: NodeId, data_dir: PathBuf, listen_addr: String) -> Self {
        Self {
            host: Host::default(),
            id,
            data_dir,
            listen_addr,
            advertise_addr: None,
            client_addr: String::new(),
            program: Program::default(),
            attributes: AttributesChange::default(),
            fresh: Fresh::Refuse,
            members: Vec::new(),
            votes: false,
            timeouts: Timeouts {
                heartbeat: Duration::from_millis(100),
                election_min: Duration::from_millis(500),
                election_max: Duration::from_millis(1000),
                request: Duration::from_secs(10),
                join: Duration::from_secs(30),
            },
            limits: GroupLimits {
                command_bytes: 2 * 1024 * 1024,
                in_flight: PROPOSALS_MAX,
                in_flight_bytes: default_in_flight_bytes(),
                learner_lag: 1_000,
            },
            bind_timeout: Duration::from_secs(10),
            snapshot_every: 100_000,
            snapshot_keep: 10_000,
            log_bytes_min: 64 * 1024 * 1024,
            memory_bytes_max: None,
            has_own_in_flight_max: false,
            skipped: Vec::new(),
            accepted_command_type: None,
            insecure_peers: false,
            state_may_block: false,
            verify_every: Some(Duration::from_secs(3600)),
            has_groups: false,
            holds_cluster_version: false,
            needs_cache_flush: true,
            #[cfg(feature = "tls")]
            tls: None,
            #[cfg(feature = "tls")]
            client_tls: None,
        }
    }

    /// Creates a cluster with this node as its only member, if the data directory is fresh. If a node named by
    /// [`join`](Self::join) belongs to a cluster, this node joins that cluster instead.
    ///
    /// A fresh directory may be a lost disk, so each node named by `join` must agree. All nodes can be started with the
    /// same call: one of them creates the cluster, and the others join it.
    ///
    /// Without `join`, the first start takes about two seconds. In this time, members of an older cluster would
    /// connect. If they expect another data directory under this node's id, the node stops with
    /// [`StopReason::UnknownNode`](crate::StopReason::UnknownNode).
    ///
    /// A directory that holds a node is resumed.
    pub fn bootstrap(mut self) -> Self {
        self.fresh = Fresh::Bootstrap;
        self
    }

    /// Adds the address of a member, `host:port`. Call this once for each known member. The node's own address
    /// is ignored.
    ///
    /// With a fresh data directory, the node joins the cluster of these members, and becomes a voter once it has caught
    /// up. A directory that holds a node is resumed; the addresses then help to find members that moved. The node completes a join
    /// that was interrupted, but stays a learner if it was added as one before it tried to join as a voter.
    pub fn join(mut self, addr: impl Into<String>) -> Self {
        self.votes = true;
        self.join_as_learner(addr)
    }

    /// As [`join`](Self::join), but the node stays a learner until it is [promoted](crate::Node::promote).
    pub fn join_as_learner(mut self, addr: impl Into<String>) -> Self {
        self.fresh = self.fresh.max(Fresh::Join);
        self.members.push(addr.into());
        self
    }

    /// Keeps the state machine from blocking the runtime's threads, so that it delays no heartbeat, however long it takes. This costs
    /// two changes of threads for each batch of commands. A state on disk always applies its commands in this way.
    ///
    /// The copy for a snapshot and [`next_wake`](crate::StateMachine::next_wake) are covered only on a multi-threaded
    /// runtime. Readers of a state in memory still block their thread while a command runs, so keep them on another runtime
    /// than the one that starts the node.
    pub fn state_may_block(mut self) -> Self {
        self.state_may_block = true;
        self
    }

    /// Starts without a cluster, if the data directory is fresh. The node then waits for [`bootstrap`](crate::Node::bootstrap),
    /// [`join`](crate::Node::join), or a member that adds it.
    ///
    /// Without this, [`bootstrap`](Self::bootstrap) or [`join`](Self::join), a fresh directory is rejected with
    /// [`StartError::NoData`](crate::StartError::NoData), because an empty disk may be a lost one.
    pub fn uninitialized(mut self) -> Self {
        self.fresh = Fresh::Uninitialized;
        self
    }

    /// Keeps the cluster version (`docs/how-to/upgrade.md#the-cluster-version`) from rising by itself, so that the members can go back to
    /// the previous release. Without this, the version rises an hour after all members read the newer one.
    ///
    /// One member with this option holds the whole cluster, and a cluster that it bootstraps begins with the version of the previous
    /// release. [`Node::raise_cluster_version`](crate::Node::raise_cluster_version) still raises the version.
    pub fn hold_cluster_version(mut self) -> Self {
        self.holds_cluster_version = true;
        self
    }

    /// Lets the node start on a file system whose syncs do not flush the cache of the drive, which is UFS on FreeBSD. A power failure can
    /// then lose acknowledged writes and votes, unless that cache is switched off or protected against power loss.
    pub fn without_cache_flush(mut self) -> Self {
        self.needs_cache_flush = false;
        self
    }

    /// Address at which other members reach this node, `host:port`. By default the listen address.
    pub fn advertise_addr(mut self, addr: impl Into<String>) -> Self {
        self.advertise_addr = Some(addr.into());
        self
    }

    /// Address at which clients of the application reach this node. The members tell it to each other, but do not use
    /// it themselves. Up to 1,024 bytes without control characters, empty by default.
    pub fn client_addr(mut self, addr: impl Into<String>) -> Self {
        self.client_addr = addr.into();
        self
    }

    /// Name and version of the application, such as `env!("CARGO_PKG_VERSION")`. A [survey](crate::Node::survey) reports them for each
    /// member, so that an operator can follow an upgrade. They have no other effect.
    pub fn application(mut self, name: impl Into<String>, version: impl Into<String>) -> Self {
        self.program = Program { name: name.into(), version: version.into(), ..self.program };
        self
    }

    /// The zone of this node: the name of what fails as a whole, such as a rack or a data centre.
    ///
    /// The node tells it to the cluster at each start. Without this, the zone stays as it is;
    /// [`Node::set_attributes`](crate::Node::set_attributes) changes it while the node runs.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.attributes.zone = Some(zone.into());
        self
    }

    /// How much this node should lead: the greater, the more. 0 by default.
    ///
    /// This never decides an election. But other voters wait a little longer before they campaign, and another leader transfers
    /// leadership to this node after a while. The node tells its priority to the cluster at each start.
    pub fn priority(mut self, priority: u8) -> Self {
        self.attributes.priority = Some(priority);
        self
    }

    /// Makes this a log-only node (a witness): it votes, but holds no state. For a small third machine beside two others.
    ///
    /// It keeps the log until all members with a state have it, and brings one of them up to date if the other one fails. It
    /// forwards commands, but [reads](crate::Node::read) and backups fail with
    /// [`ReadError::LogOnly`](crate::ReadError::LogOnly). This is decided at the first start, with a fresh directory, and later
    /// starts need not repeat it.
    #[doc(alias = "witness")]
    pub fn log_only(mut self) -> Self {
        self.attributes.log_only = Some(true);
        self
    }

    /// Secures the connections between members with TLS 1.3. Both ends prove with a certificate which node they are; see
    /// [`tls`](crate::tls).
    #[cfg(feature = "tls")]
    pub fn tls(mut self, files: crate::tls::TlsFiles) -> Self {
        self.tls = Some(files);
        self
    }

    /// The TLS with which the application serves its clients. The node does not serve with it, but reads its files again
    /// with its own, and includes the certificate in its alarms and metrics.
    #[cfg(feature = "tls")]
    pub fn client_tls(mut self, tls: crate::tls::ServerTls) -> Self {
        self.client_tls = Some(tls);
        self
    }

    /// Allows connections between members without TLS on all addresses, not only on loopback ones.
    ///
    /// Everyone who can connect to the node can then read and change all data, so use this only on a private network.
    pub fn insecure_peers(mut self) -> Self {
        self.insecure_peers = true;
        self
    }

    /// Interval between the heartbeats of a leader. 100 ms by default.
    pub fn heartbeat(mut self, interval: Duration) -> Self {
        self.timeouts.heartbeat = interval;
        self
    }

    /// Time between two attempts at an election: random, between `min` and `max`. 500 to 1000 ms by default. `min` must be at least
    /// five heartbeats.
    ///
    /// A leader whose connections close is replaced at once, and a silent one after `min` and a third of the range. The groups of a fleet
    /// always wait for `max`, which is the length of their leaders' lease.
    pub fn election_timeout(mut self, min: Duration, max: Duration) -> Self {
        self.timeouts.election_min = min;
        self.timeouts.election_max = max;
        self
    }

    /// Maximum duration of a proposal, a read or a membership change, including retries. 10 s by default. A change that waits for a learner
    /// or for the replicas of a fleet may take longer while these make progress.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.request = timeout;
        self
    }

    /// Maximum time to wait while another process uses the address or the data directory, or while the name to listen
    /// on does not resolve. 10 s by default: a node that was asked to stop needs some time, and its successor may
    /// start at once.
    pub fn bind_timeout(mut self, timeout: Duration) -> Self {
        self.bind_timeout = timeout.min(TIMEOUT_MAX);
        self
    }

    /// Maximum time to retry joining or bootstrapping a cluster. 30 s by default.
    pub fn join_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.join = timeout.min(TIMEOUT_MAX);
        self
    }

    /// Number of log entries after which a snapshot is taken. 100,000 by default, because a snapshot writes the
    /// whole state.
    pub fn snapshot_every(mut self, entries: u64) -> Self {
        self.snapshot_every = entries;
        self
    }

    /// Number of log entries to keep although a snapshot covers them, for members that lag a little. 10,000 by default.
    ///
    /// Has no effect on a [state on disk](Self::start_on_disk), whose log is limited by its size.
    pub fn snapshot_keep(mut self, entries: u64) -> Self {
        self.snapshot_keep = entries;
        self
    }

    /// Log growth in bytes after which a snapshot is taken, however few entries that are. 64 MiB by default.
    ///
    /// If the last snapshot is larger than this, the log must grow by the size of that snapshot instead. Half as much
    /// of the log is kept for members that lag. Snapshots are taken sooner if the disk has little space.
    pub fn log_bytes_min(mut self, bytes: u64) -> Self {
        self.log_bytes_min = bytes;
        self
    }

    /// The memory that the process may use, in bytes. By default, this is the limit of its container or machine, or half that of `ulimit`.
    /// All buffers and caches of Quorate that the process creates after this call take their size from it.
    ///
    /// A state that [reports its size](crate::StateMachine::memory_bytes) may take 25 % of it, because a snapshot needs a second copy. The states
    /// of a fleet may take 50 %, with the largest ones counted twice. If a state reports no size, the whole process counts as
    /// that state. While a voter has more, it raises [`NoMemory`](crate::AlarmKind::NoMemory), and commands that
    /// [need more memory](crate::StateMachine::grows_memory) are refused. Idempotency keys have a share of their own.
    pub fn memory_bytes_max(mut self, bytes: u64) -> Self {
        self.host.size_buffers_for(bytes);
        self.memory_bytes_max = Some(bytes);
        if !self.has_own_in_flight_max {
            self.limits.in_flight_bytes = default_in_flight_bytes();
        }
        self
    }

    /// Maximum size of an encoded command in bytes. Must be the same on every node. 2 MiB by default.
    pub fn command_bytes_max(mut self, bytes: usize) -> Self {
        self.limits.command_bytes = bytes;
        self
    }

    /// Maximum number and total bytes of proposals in flight, from local and forwarded callers. Further proposals are
    /// rejected with [`ProposeError::Overloaded`](crate::ProposeError::Overloaded). By default, these are 16,384, and a sixteenth of
    /// the [memory](Self::memory_bytes_max) up to 64 MiB.
    pub fn in_flight_max(mut self, proposals: usize, bytes: usize) -> Self {
        self.limits.in_flight = proposals;
        self.limits.in_flight_bytes = bytes;
        self.has_own_in_flight_max = true;
        self
    }

    /// Maximum number of entries that a learner may lack when it is promoted. 1,000 by default.
    pub fn learner_lag_max(mut self, entries: u64) -> Self {
        self.limits.learner_lag = entries;
        self
    }

    /// Interval at which the members [compare their states](crate::docs::divergence). One hour by default, and longer by 50 times what the
    /// last comparison took.
    ///
    /// With `None`, this node starts no comparison of states or responses, also none with its own past. It still takes part in those of other
    /// members, and [`Node::verify`](crate::Node::verify) works.
    pub fn verify_every(mut self, interval: Option<Duration>) -> Self {
        self.verify_every = interval;
        self
    }

    /// Skips a log entry that no member can apply. Its command then has no effect. Members that stop at such an entry
    /// name it in [`StopReason::CannotApply`](crate::StopReason::CannotApply).
    ///
    /// Start every member once with this option. Members that skipped the entry reject those that did not, and vice
    /// versa, as if they belonged to two clusters. So a member that applied the entry must be replaced. If a majority
    /// applied it, start the others without this option, with a program that can apply the entry.
    ///
    /// Skipped entries are stored in the data directory, so later starts need not repeat the option. The order of the
    /// entries does not matter.
    ///
    /// If this node's log does not hold the entry yet, the name may be a mistake, and the others reject this node. It then
    /// stops with [`StopReason::SkipsAlone`](crate::StopReason::SkipsAlone). A start without the option takes the entry
    /// back, unless the node has received entries since.
    pub fn skip_entry(mut self, entry: EntryId) -> Self {
        self.skipped.push(entry);
        self
    }

    /// Starts a program that was refused with [`StopReason::IncompatibleCommands`](crate::StopReason::IncompatibleCommands).
    ///
    /// Use it only if the refusal is wrong, for example for a removed variant that no log holds any more. Otherwise the states of the
    /// members come to differ. A member stops at a command that it cannot read, so no client may send a removed variant any more.
    ///
    /// `code` is in the error, and accepts only this change; separate several by commas. Keep the option until all members run the program.
    pub fn accept_command_type(mut self, code: impl Into<String>) -> Self {
        self.accepted_command_type = Some(code.into());
        self
    }

    /// Checks the options, without side effects.
    ///
    /// # Errors
    ///
    /// The first violated rule, with the values that violate it.
    pub fn check(&self) -> Result<(), ConfigError> {
        for (name, value) in [
            ("heartbeat (ms)", self.timeouts.heartbeat),
            ("election_timeout min (ms)", self.timeouts.election_min),
            ("election_timeout max (ms)", self.timeouts.election_max),
            ("request_timeout (ms)", self.timeouts.request),
        ] {
            in_range(name, millis(value), 1, millis(DURATION_MAX))?;
        }
        if self.timeouts.election_max <= self.timeouts.election_min {
            return Err(ConfigError::ElectionRange {
                min: self.timeouts.election_min,
                max: self.timeouts.election_max,
            });
        }
        if self.timeouts.election_min < self.timeouts.heartbeat.saturating_mul(ELECTION_HEARTBEATS_MIN) {
            return Err(ConfigError::ElectionTooShort {
                election: self.timeouts.election_min,
                heartbeat: self.timeouts.heartbeat,
                min_ratio: ELECTION_HEARTBEATS_MIN,
            });
        }
        in_range("verify_every (ms)", self.verify_every.map_or(u64::MAX, millis), 100, u64::MAX)?;
        in_range("id", self.id, 1, u64::MAX)?;
        in_range("snapshot_every", self.snapshot_every, 1, u64::MAX)?;
        in_range("command_bytes_max", self.limits.command_bytes as u64, 1, 4 * 1024 * 1024)?;
        in_range("in_flight_max (proposals)", self.limits.in_flight as u64, 1, 1 << 24)?;
        in_range(
            "in_flight_max (bytes)",
            self.limits.in_flight_bytes as u64,
            self.limits.command_bytes as u64,
            1 << 32,
        )?;
        self.attributes.check()?;
        self.check_addresses()
    }

    fn check_addresses(&self) -> Result<(), ConfigError> {
        check_address("listen_addr", &self.listen_addr)?;
        if let Some(addr) = &self.advertise_addr {
            check_address("advertise_addr", addr)?;
        } else if is_unspecified(&self.listen_addr) {
            return Err(ConfigError::Unspecified { addr: self.listen_addr.clone() });
        }
        for addr in &self.members {
            check_address("join", addr)?;
        }
        check_client_address(&self.client_addr)
    }
}

/// Whether an address is unspecified, such as `0.0.0.0`: other nodes cannot connect to it.
fn is_unspecified(addr: &str) -> bool {
    addr.parse::<std::net::SocketAddr>().is_ok_and(|addr| addr.ip().is_unspecified())
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn in_range(name: &'static str, value: u64, min: u64, max: u64) -> Result<(), ConfigError> {
    if (min..=max).contains(&value) { Ok(()) } else { Err(ConfigError::OutOfRange { name, value, min, max }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn builder() -> Builder {
        Builder::new(1, "data".into(), "127.0.0.1:7001".to_owned())
    }

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn the_defaults_pass() {
        assert_eq!(builder().check(), Ok(()));
    }

    #[test]
    fn an_election_timeout_near_the_heartbeat_is_refused_with_both_values_and_the_rule() {
        let error = builder().heartbeat(ms(100)).election_timeout(ms(499), ms(900)).check().unwrap_err();
        assert_eq!(
            error,
            ConfigError::ElectionTooShort { election: ms(499), heartbeat: ms(100), min_ratio: 5 }
        );
        let text = error.to_string();
        assert!(text.contains("499 ms") && text.contains("100 ms") && text.contains("5 times"), "{text}");
        assert_eq!(builder().heartbeat(ms(100)).election_timeout(ms(500), ms(900)).check(), Ok(()));
    }

    #[test]
    fn zero_absurd_and_inverted_timeouts_are_refused() {
        for broken in [
            builder().heartbeat(ms(0)),
            builder().election_timeout(ms(0), ms(0)),
            builder().election_timeout(ms(500), Duration::MAX),
            builder().request_timeout(ms(0)),
        ] {
            assert!(matches!(broken.check(), Err(ConfigError::OutOfRange { .. })), "{broken:?}");
        }
        let inverted = builder().election_timeout(ms(900), ms(500)).check().unwrap_err();
        assert_eq!(inverted, ConfigError::ElectionRange { min: ms(900), max: ms(500) });
    }

    #[test]
    fn an_address_that_others_cannot_reach_is_not_advertised() {
        for addr in ["0.0.0.0:7001", "[::]:7001"] {
            let mut all = builder();
            all.listen_addr = addr.to_owned();
            assert_eq!(all.check(), Err(ConfigError::Unspecified { addr: addr.to_owned() }));
            assert_eq!(all.advertise_addr("node1:7001").check(), Ok(()));
        }
    }

    #[test]
    fn addresses_have_a_host_and_a_port() {
        for addr in
            ["", "host", "host:", ":1", "host:99999", "::1:7001", "[::1:7001", "http://host:1", "a b:1"]
        {
            let mut broken = builder();
            broken.listen_addr = addr.to_owned();
            assert!(matches!(broken.check(), Err(ConfigError::Address { .. })), "{addr:?}");
        }
        assert_eq!(builder().join("[::1]:7002").check(), Ok(()));
    }
}
