//! Settings of the cluster: the attributes of its members, and the kind of its quorum rule.
//!
//! They are neither in the membership nor in [`Member`](crate::Member), whose bytes earlier versions read. A command of the node
//! itself replaces them as a whole. Only the leader writes one, after it has seen all earlier ones, so members need not agree on
//! how to combine two. Snapshots and Raft metadata hold the settings only if they are not the default.
//!
//! Members of earlier versions cannot read any of that. So the first settings are written only once all members have confirmed that
//! they understand them. A member of an earlier version that joins later stops at the command with
//! [`StopReason::TooOld`](crate::StopReason::TooOld).
//!
//! To give an attribute a meaning, read it with [`ClusterSettings::of`] from `ReplicatedState::members().settings`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::api::attributes::{Attributes, QuorumRule};
use crate::api::member::NodeId;
use crate::state::command::{LogCommand, decode, encode};

/// The envelope of a command that holds settings. Commands of the application have lower numbers. If the bytes of the settings
/// change, they get the next number, and a member that does not know it stops.
const ENVELOPE: u8 = 128;

/// What operators have set for the whole cluster. It is replicated through the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterSettings {
    /// The kind of the quorum rule. Each change of the voters derives the rule itself from it.
    pub(crate) rule: QuorumRule,
    /// The attributes of members. A member without an entry has the default ones.
    pub(crate) members: BTreeMap<NodeId, Attributes>,
}

impl ClusterSettings {
    /// The attributes of a member.
    pub(crate) fn of(&self, id: NodeId) -> Attributes {
        self.members.get(&id).cloned().unwrap_or_default()
    }

    /// The same settings, with other attributes for a member.
    pub(crate) fn with(&self, id: NodeId, attributes: Attributes) -> Self {
        let mut settings = self.clone();
        settings.members.insert(id, attributes);
        settings.members.retain(|_, attributes| *attributes != Attributes::default());
        settings
    }

    /// The settings without those of members that have left.
    pub(crate) fn retained(&self, present: &BTreeSet<NodeId>) -> Self {
        let mut settings = self.clone();
        settings.members.retain(|id, _| present.contains(id));
        settings
    }

    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The command that replaces the settings of the cluster with these.
    ///
    /// # Errors
    ///
    /// The error of the encoding.
    pub(crate) fn to_command(&self) -> Result<LogCommand, String> {
        let command = LogCommand::new(encode(self)?);
        // No member of an earlier version reads this version of commands.
        Ok(LogCommand { envelope: ENVELOPE, version: u32::MAX, ..command })
    }

    /// The settings in a command. `None` if it is one of the application.
    pub(crate) fn of_command(command: &LogCommand) -> Option<Result<Self, String>> {
        let LogCommand { envelope, payload, .. } = command;
        (*envelope >= ENVELOPE).then(|| match *envelope {
            ENVELOPE => decode::<Self>(payload),
            _ => Err(format!(
                "the settings of the cluster have format {envelope}, this program reads {ENVELOPE}; start the node with the \
                 program of the other members"
            )),
        })
    }
}
