//! The public data types of a fleet: placements, limits, snapshots and status. The names of serialized fields are part of the JSON API.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::api::member::NodeId;
use crate::state::application::error::{StateError, StateErrorKind};
use crate::state::application::state_machine::Snapshot;

/// The id of a group, chosen by the application. After a removal, it can be given to another group.
pub type GroupId = u64;

/// Maximum voters and learners of a group.
pub(crate) const MEMBERS_MAX: usize = 16;

/// The nodes that hold a group, and their roles in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Placement {
    /// The nodes whose majority elects the leader and commits commands.
    pub voters: BTreeSet<NodeId>,
    /// Nodes that hold the state and serve reads, but do not vote.
    #[serde(default)]
    pub learners: BTreeSet<NodeId>,
    /// The voter that should lead. Another leader transfers the leadership to it once it has caught up, but first leads for four election
    /// timeouts. That time doubles with each of its recent leadership transfers, up to a factor of 64.
    #[serde(default)]
    pub preferred: Option<NodeId>,
    /// The number of voters, if the fleet [chooses the nodes](Self::copies()). The other fields are then its present choice. Set this
    /// to `None` when you change them, or the fleet may move the group back.
    ///
    /// Only human-readable formats, such as JSON, can serialize a placement that has this number.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "named_only")]
    pub copies: Option<usize>,
}

impl Placement {
    /// These voters, and no learners.
    pub fn voters(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            voters: voters.into_iter().collect(),
            learners: BTreeSet::new(),
            preferred: None,
            copies: None,
        }
    }

    /// This number of voters, on nodes that the fleet chooses and changes (`docs/how-to/groups.md#let-the-fleet-place-groups`).
    pub fn copies(copies: usize) -> Self {
        Self { copies: Some(copies), ..Self::voters([]) }
    }

    /// Sets the learners.
    pub fn with_learners(self, learners: impl IntoIterator<Item = NodeId>) -> Self {
        Self { learners: learners.into_iter().collect(), ..self }
    }

    /// Sets the voter that should lead.
    pub fn preferring(self, voter: NodeId) -> Self {
        Self { preferred: Some(voter), ..self }
    }

    /// The voters, then the learners.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// Why no group can be placed like this.
    pub(crate) fn validation_error(&self) -> Option<String> {
        let count = self.nodes().count().max(self.copies.unwrap_or(0));
        if self.copies.is_some_and(|copies| copies < self.voters.len() || !self.learners.is_empty()) {
            Some("a group with a number of copies has no learners, and no more voters than that".to_owned())
        } else if self.copies.is_some() && self.voters.is_empty() && self.preferred.is_some() {
            Some("the fleet chooses the leader of a group with a number of copies; prefer none, or name the voters".to_owned())
        } else if self.voters.is_empty() {
            Some("a group needs a voter".to_owned())
        } else if count > MEMBERS_MAX {
            Some(format!("a group has at most {MEMBERS_MAX} voters and learners, not {count}"))
        } else if let Some(node) = self.voters.intersection(&self.learners).next() {
            Some(format!("node {node} is a voter and a learner; choose one role"))
        } else {
            let non_voter = self.preferred.filter(|node| !self.voters.contains(node));
            non_voter.map(|node| format!("node {node} is preferred as the leader, but is no voter"))
        }
    }
}

/// Keeps a field out of positional formats. Applications may have stored placements in postcard before that field existed.
mod named_only {
    use serde::ser::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(value: &impl Serialize, to: S) -> Result<S::Ok, S::Error> {
        if !to.is_human_readable() {
            return Err(S::Error::custom("a placement with a number of copies needs a format such as JSON"));
        }
        value.serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<usize>, D::Error> {
        if from.is_human_readable() { Option::deserialize(from) } else { Ok(None) }
    }
}

/// Limits across the groups of a node. Give all nodes the same ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Size of the shared log, in bytes, above which groups take snapshots to free space. The default is 256 MiB.
    ///
    /// While the disk has ample space, a group waits until its entries are as large as its last snapshot. So the log may exceed this size
    /// by twice that of all snapshots. With states on disk, it may grow to 16 times this size while a member lacks entries.
    pub log_bytes: u64,
    /// Quota of each group, in bytes. The default is 1 GiB. Stored responses and idempotency keys do not count.
    ///
    /// A group takes a snapshot when its last one and its log exceed the quota together. While the snapshot alone does, the group
    /// accepts only commands that [free space](crate::StateMachine::frees_space). For a state on disk, its
    /// [size](crate::fleet::StorageEngine::bytes) counts instead.
    pub group_bytes: u64,
    /// Maximum snapshots that are written at once, and maximum ones that are sent. Twice as many may arrive. The default is 4.
    /// At most two go to the same node. Those known to have at most 512 KiB count only while they are written; 16 of them go to
    /// each node.
    pub snapshots: usize,
    /// Maximum threads for state machines. A slow group occupies one of them. Up to half of them, rounded up, load states after a
    /// start. The default is 64.
    pub workers: usize,
    /// Maximum memory for the idempotency keys of all replicas, in bytes, if that should be less than their share of the
    /// [node's memory](crate::Builder::memory_bytes_max). By default, they get that share.
    ///
    /// Above it, each group that this node leads refuses further keys, unless it has less than an even share of the limit.
    pub key_bytes: u64,
    /// Maximum memory for the sessions of clients with request ids. The default is 256 MiB, and they get at most a 32nd of the node's
    /// memory. Above it, each group that this node leads and that has more than an even share evicts the older half of its sessions.
    /// Their retries are then [expired](crate::ProposeError::Expired).
    pub session_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            log_bytes: 256 << 20,
            group_bytes: 1 << 30,
            snapshots: 4,
            workers: 64,
            key_bytes: u64::MAX,
            session_bytes: 256 << 20,
        }
    }
}

/// The state of a group, from which [another one](crate::fleet::Fleet::create_from) can start.
#[derive(Clone, PartialEq, Eq)]
pub struct GroupSnapshot {
    /// The log index of the state; 0 if it never was in a group.
    pub index: u64,
    /// The bytes that [`Snapshot::read_snapshot`] reads.
    pub state: Bytes,
}

impl GroupSnapshot {
    /// The snapshot of a state that has seen log indexes up to `index`, such as a part of what [`read_at`](crate::fleet::Group::read_at) has read.
    /// A group that starts from it continues with greater indexes. Give 0 only for a state that no command has changed.
    ///
    /// # Errors
    ///
    /// Those of [`Snapshot::write_snapshot`].
    pub fn at<S: Snapshot>(state: &S, index: u64) -> io::Result<Self> {
        let mut bytes = Vec::new();
        S::write_snapshot(state.freeze(), &mut bytes)?;
        Ok(Self { index, state: bytes.into() })
    }
}

impl fmt::Debug for GroupSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GroupSnapshot({} bytes at index {})", self.state.len(), self.index)
    }
}

/// The groups as one node sees them. Its size does not depend on their number.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct FleetStatus {
    /// Groups of the cluster.
    pub groups: usize,
    /// Groups that are placed on this node.
    pub replicas: usize,
    /// Groups that this node leads.
    pub leading: usize,
    /// Groups that this node leads, and whose quorum does not respond.
    pub leading_without_quorum: usize,
    /// Groups that this node leads with a quorum, but in which a replica is missing, does not respond, or has no space.
    pub under_replicated: usize,
    /// Replicas that have not heard of a leader within an election timeout, or lead without a quorum.
    pub without_leader: usize,
    /// Replicas of groups that are being moved.
    pub moving: usize,
    /// Quiesced replicas: coalesced heartbeats cover them, so they need no timer and no heartbeat of their own.
    pub resting: usize,
    /// Unhealthy replicas: those with a [`HealthProblem`].
    pub ill_count: usize,
    /// Up to 100 of them, worst first. If there are more, the different causes share these places evenly.
    pub ill: Vec<GroupStatus>,
    /// Up to 100 groups whose entries keep old files of the shared log.
    pub pinning: Vec<GroupId>,
    /// Size of the shared log, in bytes.
    pub log_bytes: u64,
    /// What this node has done for all groups.
    pub counters: Counters,
    /// The newest version of the catalog that the node reads.
    pub catalog_version: u32,
    /// Whether the disk of the shared log has no space for commands.
    pub is_full: bool,
    /// On the leader of the catalog: the members whose replicas it is moving away, to remove them.
    pub removing: Vec<NodeId>,
    /// Estimated memory for idempotency keys; see [`Limits::key_bytes`].
    pub key_bytes: u64,
    /// Estimated memory for the sessions of clients; see [`Limits::session_bytes`].
    pub session_bytes: u64,
    /// Snapshots that wait for their turn to be written or sent; see [`Limits::snapshots`]. One that is no longer needed counts until
    /// its turn.
    pub snapshots_waiting: usize,
    /// Snapshots above 512 KiB that are arriving.
    pub snapshots_arriving: usize,
    /// Groups that this node leads with a quorum, and whose other voters could not elect a leader. Groups with one or two voters never can,
    /// and do not count.
    pub without_successor: usize,
    /// Size of the replicas on this node; see [`GroupLoad::bytes`].
    pub data_bytes: u64,
    /// Entries of all replicas that are committed, and not applied yet.
    pub unapplied_entries: u64,
    /// For each node that responds: the most entries that it lacks of one group that this node leads. Replicas that a move is adding do
    /// not count.
    pub lag_entries: BTreeMap<NodeId, u64>,
    /// The five largest groups that this node leads, largest first.
    pub largest: Vec<GroupLoad>,
    /// The five groups with the most writes that this node leads, busiest first.
    pub busiest: Vec<GroupLoad>,
    /// On the leader of the catalog: for each member that does not respond, the seconds until [`Balancing::absence_max`] is over.
    pub replacement_seconds: BTreeMap<NodeId, u64>,
}

/// The size and the writes of one group, as its leader sees them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct GroupLoad {
    /// The group.
    pub id: GroupId,
    /// Size of its state on disk. For a state in memory, the size of its newest snapshot and of its entries in the log.
    pub bytes: u64,
    /// Its rate of writes, measured over the last five to forty seconds.
    pub writes_per_minute: u64,
}

/// Events of all groups on a node, since it started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Counters {
    /// Commands that it added to the log as a leader.
    pub proposals: u64,
    /// Elections that it started.
    pub elections: u64,
    /// Times that it started elections because a leader fell silent. Elections within ten election timeouts count as one, because the
    /// failure of one node causes an election in each group that it led.
    pub failovers: u64,
    /// Leaderships that it lost or transferred.
    pub step_downs: u64,
    /// Coalesced heartbeats that it sent. Each stands for the heartbeats of many groups to one node.
    pub beats: u64,
    /// Heartbeats that it sent for single groups.
    pub heartbeats: u64,
    /// Requests and responses that it sent, including both kinds of heartbeat.
    pub messages_sent: u64,
    /// Snapshots that it wrote.
    pub snapshots_built: u64,
    /// Its attempts to send a snapshot, also those that were refused.
    pub snapshots_sent: u64,
    /// Snapshots that it received.
    pub snapshots_installed: u64,
    /// Syncs of the shared log that it waited for.
    pub syncs: u64,
}

/// One replica of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct GroupStatus {
    /// The group.
    pub id: GroupId,
    /// Greater than that of all earlier groups with this id.
    pub generation: u64,
    /// The leader, if it was heard within an election timeout.
    pub leader: Option<NodeId>,
    /// The newest term.
    pub term: u64,
    /// The voters. During a move, these may be the old and the new ones.
    pub voters: BTreeSet<NodeId>,
    /// The learners.
    pub learners: BTreeSet<NodeId>,
    /// Whether the group has not reached its [`Placement`] yet.
    pub is_moving: bool,
    /// The index of the last log entry.
    pub last_index: Option<u64>,
    /// The index of the last entry that is known to be committed.
    pub committed: Option<u64>,
    /// The index of the last applied entry.
    pub applied: Option<u64>,
    /// Size of its entries in the shared log, in bytes.
    pub log_bytes: u64,
    /// Size of its newest snapshot, or of its state on disk, in bytes.
    pub snapshot_bytes: u64,
    /// Memory for its idempotency keys and the sessions of its clients, in bytes.
    #[serde(default)]
    pub deduplication_bytes: u64,
    /// The indexes of the [skipped](crate::fleet::Fleet::skip_entry) entries that its node knows of.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<u64>,
    /// Its most severe health problem.
    pub illness: Option<HealthProblem>,
}

/// What is wrong with a replica. Ordered from worst to mildest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HealthProblem {
    /// The replica has stopped until the node restarts. The other groups go on.
    Failed {
        /// Why, such as the panic of its state machine.
        cause: String,
    },
    /// The stored data of the replica is damaged or lost. The node replaces it by a new replica, if the other voters are a quorum.
    Damaged {
        /// What cannot be read.
        cause: String,
    },
    /// The group is placed on this node, which never got its first state, or has lost it.
    NoReplica,
    /// No leader was heard within an election timeout.
    NoLeader,
    /// The group exceeds [its quota](Limits::group_bytes).
    OverQuota,
    /// A disk has no space for the entries or the snapshot of this group.
    NoSpace {
        /// The node with that disk.
        node: NodeId,
    },
    /// The state machine has applied nothing for an election timeout, is far behind, or is still being loaded after a start.
    ApplyLags {
        /// Committed entries that are not applied.
        entries: u64,
    },
    /// This node leads, and a member does not respond, or stores no entries. That may be this node itself.
    MemberAway {
        /// The member.
        node: NodeId,
    },
    /// The catalog has given the replica up while this node was no member. It is deleted once it is saved in a file, or known
    /// to be dispensable. No running group depends on it.
    Superseded,
    /// This node leads, and a timer of the state has been due for ten seconds.
    TimersOverdue,
    /// This node leads, and a member [does not gain on the writes](crate::AlarmKind::FallsBehind).
    FallsBehind {
        /// The member.
        node: NodeId,
    },
}

impl HealthProblem {
    pub(crate) fn has_stopped(&self) -> bool {
        matches!(self, Self::Failed { .. } | Self::Damaged { .. })
    }
}

impl fmt::Display for HealthProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed { cause } => {
                write!(f, "the replica has stopped: {cause}; restart the node, with its previous program if that was just changed, or move the group away")
            }
            Self::Damaged { cause } => write!(
                f,
                "the replica is damaged: {cause}; it is rebuilt from the other voters. If those voters are no quorum, recover the group"
            ),
            Self::NoSpace { node } => {
                write!(
                    f,
                    "the disk of node {node} has no space for it; make space, delete data, or move the group"
                )
            }
            Self::NoReplica => f.write_str("the node has no state of it; repeat an interrupted restore or recovery with its file, or move the group away"),
            Self::Superseded => f.write_str(
                "an old replica that the cluster has given up while this node was no member; see the alarm of this node if it stays",
            ),
            Self::NoLeader => f.write_str("no leader; check that a majority of its voters is up, or if they are lost, recover the group"),
            Self::TimersOverdue => f.write_str("its timers are overdue; unless it is working off a backlog, check that the catalog has a quorum, and that all members run the same program"),
            Self::FallsBehind { node } => write!(f, "its replica on node {node} does not catch up; unless it is receiving a large snapshot, give it a faster link or disk, or write less"),
            Self::OverQuota => f.write_str("over its quota; delete data, or split the group"),
            Self::ApplyLags { entries: 0 } => f.write_str("the state machine is busy with a snapshot"),
            Self::ApplyLags { entries } => write!(f, "the state machine is {entries} entries behind"),
            Self::MemberAway { node } => write!(f, "its replica on node {node} does not respond, or stores no entries"),
        }
    }
}

/// How the fleet moves the groups that have a [number of copies](Placement::copies). The catalog stores this; backups do not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Balancing {
    /// Whether the fleet begins no moves, not even to replace a lost copy or a voter of the catalog. Moves in flight go on.
    pub is_paused: bool,
    /// Maximum moves in flight in the cluster. The default is 256. Those that wait for a failed node do not count, nor do
    /// stalled ones.
    pub moves_max: usize,
    /// Time after which a member that is silent, or whose disk hangs or is full, loses its replicas and its vote in the catalog. The
    /// default is five minutes.
    pub absence_max: Duration,
    /// The nodes that give up their replicas, and get no new ones.
    pub drained: BTreeSet<NodeId>,
}

/// These values are part of the catalog's format: a snapshot leaves them out.
impl Balancing {
    pub(crate) fn apply(&mut self, change: BalancingChange) {
        match change {
            BalancingChange::Paused(is_paused) => self.is_paused = is_paused,
            BalancingChange::MovesMax(moves) => self.moves_max = moves,
            BalancingChange::AbsenceMax(time) => self.absence_max = time,
            BalancingChange::Drain(node) => _ = self.drained.insert(node),
            BalancingChange::Undrain(node) => _ = self.drained.remove(&node),
        }
    }
}

impl Default for Balancing {
    fn default() -> Self {
        Self {
            is_paused: false,
            moves_max: 256,
            absence_max: Duration::from_secs(300),
            drained: BTreeSet::new(),
        }
    }
}

/// A change of the [`Balancing`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BalancingChange {
    /// Sets [`Balancing::is_paused`].
    Paused(bool),
    /// Sets [`Balancing::moves_max`], to 1 or more.
    MovesMax(usize),
    /// Sets [`Balancing::absence_max`].
    AbsenceMax(Duration),
    /// Adds a member to [`Balancing::drained`].
    Drain(NodeId),
    /// Lets a drained member have replicas again.
    Undrain(NodeId),
}

/// One group, as the catalog [lists](crate::fleet::Fleet::list_groups) it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ListedGroup {
    /// The group.
    pub id: GroupId,
    /// Grows each time that a group with this id is created. A node of release 0.1.5 reports 0.
    #[serde(default)]
    pub generation: u64,
    /// Where it is, or is moving to.
    pub placement: Placement,
    /// Whether it has not arrived there yet.
    pub is_moving: bool,
    /// The nodes that hold a replica, including those that it is leaving.
    pub nodes: BTreeSet<NodeId>,
    /// Whether it was restored with its [timers held](crate::fleet::RestoreOptions::hold_timers).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds_timers: bool,
}

impl HealthProblem {
    /// What is wrong with a replica that has stopped for this error. A damaged one is replaced. Any other keeps its data.
    pub(crate) fn of_stopped(error: &StateError) -> Self {
        match error.kind() {
            StateErrorKind::Damaged => Self::Damaged { cause: error.to_string() },
            StateErrorKind::Engine => {
                Self::Failed { cause: format!("{error}; check the disk, or correct the program") }
            }
            _ => Self::Failed { cause: error.to_string() },
        }
    }
}
