//! Reads the data directory of a stopped node, so that an operator can compare the survivors of a cluster that has lost its majority.
//!
//! `recover.rs` and `rejoin.rs` open directories through [`Stopped`] too.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use quorate::storage::{RaftLogReader as _, RaftLogStorage as _};
use quorate_log::{LogStore, Options, Writer};
use serde::Serialize;

use crate::api::error::StartError;
use crate::api::member::{ClusterId, NodeId};
use crate::api::status::LogPosition;
use crate::state::records::old_formats::EntryCodec;
use crate::state::records::raft_types::{EntryPayload, LogId, NodeConfig, StoredMembership};
use crate::state::replicated::snapshots::NodeSnapshots;
use crate::storage::folders::{GROUPS, LOG, SNAPSHOTS};
use crate::storage::identity::DirectoryIdentity;
use crate::storage::log::{at_once, refusal, unusable};
use crate::storage::quarantine;
use crate::storage::replace::{self, Recovered};
use crate::storage::state_folders::StateFolders;
use quorate_host::{HostDirectory, fs, read_only};

/// What a stopped node holds. Compare the survivors of a cluster with it before you [`recover`](crate::recovery::recover) one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Survivor {
    /// The id of the node.
    pub id: NodeId,
    /// Its cluster.
    pub cluster_id: Option<ClusterId>,
    /// The term of its last vote, and the node that got it.
    pub vote: Option<(u64, NodeId)>,
    /// Whether its data was damaged and not repaired yet. It may lack any number of entries that it had acknowledged.
    pub is_damaged: bool,
    /// The last entry of its log. The survivor with the greatest one has the newest log.
    pub last_log: Option<LogPosition>,
    /// The index up to which it knows the log to be committed. Later entries may be committed or not.
    pub committed: Option<u64>,
    /// The index that its newest snapshot covers.
    pub snapshot: Option<u64>,
    /// The voters, and their addresses.
    pub voters: BTreeMap<NodeId, String>,
    /// In a fleet: the recovery that has created its cluster, if this node took part. Further survivors need it to
    /// [rejoin](crate::fleet::rejoin).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovered: Option<Recovered>,
    /// The last index of each leader in the log.
    #[serde(skip)]
    ends: BTreeMap<(u64, NodeId), u64>,
}

/// Reads the data directory of a stopped node. Blocks while it reads the whole log.
///
/// This opens no file for writing, so the disk may be read-only, and any user who can read the directory may call it. The result is what
/// the next start would find: a write or a recovery that a crash has interrupted is completed or removed, but only in memory.
///
/// # Errors
///
/// Those of a start, for example if a process uses the directory, or its log is damaged.
pub fn inspect(dir: impl AsRef<Path>) -> Result<Survivor, StartError> {
    read_only::run(|| Stopped::open(dir.as_ref()).map(|stopped| stopped.survivor))
}

/// The open data directory of a stopped node. Outside of a [read-only view](read_only), opening it counts as a start.
pub(crate) struct Stopped {
    pub(crate) identity: DirectoryIdentity,
    pub(crate) snapshots: NodeSnapshots,
    pub(crate) log: LogStore<NodeConfig, EntryCodec, HostDirectory>,
    pub(crate) writer: Writer<HostDirectory>,
    pub(crate) membership: StoredMembership,
    pub(crate) survivor: Survivor,
}

impl Stopped {
    pub(crate) fn open(dir: &Path) -> Result<Self, StartError> {
        let identity = DirectoryIdentity::reopen(dir)?;
        let open = |dir: &Path| HostDirectory::open(dir).map_err(|error| StartError::io("open", dir, &error));
        let (log_dir, snapshot_dir) = (dir.join(LOG), dir.join(SNAPSHOTS));
        let snapshots = <NodeSnapshots>::open(open(&snapshot_dir)?).map_err(|error| unusable(&error))?;
        let opened = <LogStore<NodeConfig, EntryCodec, _>>::stepped(open(&log_dir)?, Options::default());
        let (mut log, writer) = opened.map_err(|error| refusal(error, &log_dir))?;
        log.read_as_blank(identity.skipped_checksums());
        let read = (|| {
            let of_snapshot = snapshots.newest().map(|newest| newest.position);
            // A state on disk may be ahead of its recorded position, but only its state machine could read that. The log has those entries
            // too.
            let of_state = StateFolders::of(dir).marked_position()?;
            let newest = of_snapshot.into_iter().chain(of_state).max_by_key(|position| position.applied);
            let (newest, state) = (newest.unwrap_or_default(), at_once(log.get_log_state())?);
            if newest.applied < state.last_purged_log_id {
                snapshots.check_reach(state.last_purged_log_id.as_ref())?;
            }
            let (vote, committed) = (
                at_once(at_once(async { Ok(log.get_log_reader().await) })?.read_vote())?,
                at_once(log.read_committed())?,
            );
            Ok((state.last_log_id.max(newest.applied), vote, committed.max(newest.applied), newest))
        })();
        let (last, vote, committed, newest) = read.map_err(|error: io::Error| unusable(&error))?;
        let survivor = Survivor {
            id: identity.node_id(),
            cluster_id: identity.cluster_id(),
            vote: vote.map(|vote| (vote.leader_id.term, vote.leader_id.node_id)),
            is_damaged: quarantine::is_running(dir),
            last_log: last.map(LogPosition::from),
            committed: committed.map(|committed| committed.index),
            snapshot: newest.applied.map(|applied| applied.index),
            voters: BTreeMap::new(),
            recovered: replace::recovery(dir).map(|recovery| recovery.result).filter(|result| {
                Some(result.cluster_id) == identity.cluster_id() && fs::exists(dir.join(GROUPS))
            }),
            ends: BTreeMap::new(),
        };
        let membership = newest.members.membership.clone();
        let mut stopped = Self { identity, snapshots, log, writer, membership, survivor };
        stopped.read_log(newest.applied).map_err(|error| unusable(&error))?;
        Ok(stopped)
    }

    /// Finds the last membership, and the last entry of each leader.
    fn read_log(&mut self, covered: Option<LogId>) -> io::Result<()> {
        let (mut ends, mut membership) = (BTreeMap::new(), self.membership.clone());
        let mut note = |id: LogId| ends.insert((id.leader_id.term, id.leader_id.node_id), id.index);
        covered.map(&mut note);
        self.for_each_entry(covered.map_or(0, |covered| covered.index.saturating_add(1)), |entry| {
            note(entry.log_id);
            if let EntryPayload::Membership(found) = &entry.payload {
                membership = <StoredMembership>::new(Some(entry.log_id), found.clone());
            }
            Ok(())
        })?;
        let voter = |id: NodeId| Some((id, membership.get_node(&id)?.peer_addr.clone()));
        self.survivor.voters = membership.voter_ids().filter_map(voter).collect();
        (self.survivor.ends, self.membership) = (ends, membership);
        Ok(())
    }

    /// Reads all entries from `first` on.
    pub(crate) fn for_each_entry(
        &mut self,
        first: u64,
        mut take: impl FnMut(<NodeConfig as quorate::RaftTypeConfig>::Entry) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut reader = at_once(async { Ok(self.log.get_log_reader().await) })?;
        let end =
            at_once(self.log.get_log_state())?.last_log_id.map_or(0, |last| last.index.saturating_add(1));
        let mut next = first;
        while next < end {
            let entries = at_once(reader.limited_get_log_entries(next, end))?;
            for entry in entries {
                if entry.log_id.index != next {
                    return Err(io::Error::other(format!("log entry {next} is missing")));
                }
                next = next.saturating_add(1);
                take(entry)?;
            }
        }
        Ok(())
    }
}

impl Survivor {
    /// Whether this log is known to have an entry, or to have had it before its snapshot.
    pub(crate) fn holds(&self, entry: LogPosition) -> bool {
        self.ends.get(&(entry.term, entry.leader)).is_some_and(|end| *end >= entry.index)
    }

    /// Number of entries in the log of `other` that this one lacks.
    pub(crate) fn lacks(&self, other: &Self) -> u64 {
        // Logs that share an entry share all entries before it.
        let common = self.ends.iter().filter_map(|(leader, end)| Some(*end.min(other.ends.get(leader)?)));
        let common = common.max().map_or(0, |last| last.saturating_add(1));
        let end = other.last_log.map_or(0, |last| last.index.saturating_add(1));
        end.saturating_sub(common)
    }
}
