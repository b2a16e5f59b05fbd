//! Why a node stops.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::api::member::{ClusterId, EntryId, NodeId};

/// Why a node stopped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
#[non_exhaustive]
pub enum StopReason {
    /// The node was asked to stop, or its last handle was dropped.
    #[error("the node was shut down")]
    Shutdown,
    /// The node was removed from the cluster, as its peers report. Its data is kept.
    #[error(
        "this node was removed from the cluster at log index {index}; to come back, start it with a fresh data directory and a new id, and join"
    )]
    Removed {
        /// The log index of its removal.
        index: u64,
    },
    /// A newer process runs with the same identity.
    #[error(
        "another process runs with this node's identity ({cause}); was the data directory copied? stop one of them"
    )]
    Fenced {
        /// What the peer reported.
        cause: String,
    },
    /// The cluster knows this node's id with another data directory: the disk was wiped or replaced.
    #[error(
        "the cluster knows this node with another data directory ({cause}); replace the member (member replace) under a new id"
    )]
    UnknownNode {
        /// What the peer reported.
        cause: String,
    },
    /// The state machine panicked on a command, or cannot read it. The node has answered no request since.
    #[error(
        "cannot apply log entry {}: {cause}; start the node with a program that applies it, such as the one that wrote this data. If no member has applied it, all can skip it: start each of them once with skip_entry (--skip-entry {entry})",
        entry.index
    )]
    CannotApply {
        /// The entry.
        entry: EntryId,
        /// What went wrong.
        cause: String,
    },
    /// The log holds a command of a newer program.
    #[error(
        "log entry {index} holds a command of version {version}, and this program reads up to version {reads}; start the node with the program of the other members"
    )]
    TooOld {
        /// The index of the entry.
        index: u64,
        /// The version of the command.
        version: u32,
        /// The newest version that this program reads.
        reads: u32,
    },
    /// A disk failed, data is damaged, or the release of this node does not fit its cluster. The node has answered no request since.
    #[error("the node stopped after a failure: {cause}")]
    Fatal {
        /// What failed.
        cause: String,
    },
    /// The node runs on an older copy of its data directory. Later starts with this directory fail.
    #[error(
        "the data directory is an older copy and may lack what this node acknowledged ({cause}); keep it, and replace the member (member replace) by a node with a new id and a fresh directory"
    )]
    Outdated {
        /// What the peer reported.
        cause: String,
    },
    /// Nodes of another cluster answer at the addresses of most voters that this node knows, and it has no connection with
    /// these voters. Its data is kept, and it can be started again.
    #[error(
        "nodes of another cluster, {cluster}, answer at the addresses of most voters that this node knows. If they skipped a log entry (--skip-entry), start this node once with the same option. If their cluster was restored or recovered from this one, keep this data until nothing is missed, and join with an empty directory. Else stop them, and start this node again"
    )]
    LeftBehind {
        /// Their cluster.
        cluster: ClusterId,
    },
    /// As [`LeftBehind`](Self::LeftBehind), for a node that skips log entries. They may be the reason.
    #[error(
        "a majority of the voters that this node knows belongs to cluster {cluster}, and this node skips log entries ({}); if the others do not skip them, start it without skip_entry (--skip-entry), which takes back all entries that it has not met; if the others skip more entries, name all of them; else join them with a fresh data directory and a new id",
        DisplayEntries(entries)
    )]
    SkipsAlone {
        /// Their cluster.
        cluster: ClusterId,
        /// The entries that this node skips.
        entries: Vec<EntryId>,
    },
    /// Another node of the same machine has taken the place of this one, while its data directory was missing. With the id that
    /// [`id_on_machine`](crate::membership::id_on_machine) returns now, the directory joins again.
    #[error(
        "node {by} of this machine has replaced this node at log index {index}, probably while its disk was not mounted; start it again with --machine (id_on_machine), and it joins with its data under a new id"
    )]
    Replaced {
        /// The log index of its removal.
        index: u64,
        /// The member that has its place.
        by: NodeId,
    },
    /// This program would read commands differently than they were written, or is older than the state. See
    /// [`StateMachine`](crate::StateMachine#what-the-node-checks).
    #[error(
        "the command type of this program does not match {}: {cause}. If you are sure that the change is safe, start with --accept-command-type {code} (Builder::accept_command_type)",
        member.map_or("the data directory".to_owned(), |id| format!("the data of node {id}"))
    )]
    IncompatibleCommands {
        /// The member whose data it was compared with; `None` for this node's data directory.
        member: Option<NodeId>,
        /// The difference, and the remedy.
        cause: String,
        /// For [`Builder::accept_command_type`](crate::Builder::accept_command_type).
        code: String,
    },
    /// This node and one that it was told to [join](crate::Builder::join) belong to two restored or recovered clusters.
    /// This node has never served. Later starts with this directory fail.
    #[error(
        "this node and the node at {addr} were each restored or recovered, which gives two separate clusters. Keep the one that has the newest writes. To keep the other cluster, move the data of this node aside, and let it join with an empty directory. To keep this node, stop the other nodes, remove the file `retired` from its data directory, and start it again"
    )]
    RestoredTwice {
        /// The address of the other node.
        addr: String,
    },
}

/// Begins each error about a value that no snapshot can hold.
pub(crate) const UNSAVABLE: &str = "the state cannot be saved";

impl StopReason {
    /// The exit code for a process whose node has stopped. After 3 and 8, a restart does not help.
    ///
    /// | code | meaning |
    /// |---|---|
    /// | 0 | the node was shut down |
    /// | 1 | it failed |
    /// | 3 | another process has its identity, or its data is an outdated copy or was restored twice |
    /// | 8 | it is no longer a member |
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Shutdown => 0,
            Self::CannotApply { .. } | Self::TooOld { .. } | Self::Fatal { .. } => 1,
            Self::IncompatibleCommands { .. } => 1,
            Self::Fenced { .. } | Self::Outdated { .. } | Self::RestoredTwice { .. } => 3,
            Self::Removed { .. }
            | Self::Replaced { .. }
            | Self::UnknownNode { .. }
            | Self::LeftBehind { .. }
            | Self::SkipsAlone { .. } => 8,
        }
    }
}

/// Formats the names of log entries.
struct DisplayEntries<'a>(&'a [EntryId]);

impl fmt::Display for DisplayEntries<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, entry) in self.0.iter().enumerate() {
            write!(f, "{}{entry}", if at == 0 { "" } else { ", " })?;
        }
        Ok(())
    }
}
