//! Settings of the cluster: the attributes of its members, and the kind of its quorum rule.
//!
//! They are neither in the membership nor in [`Member`](crate::membership::Member), whose encoding is fixed. A command of the node
//! itself replaces them as a whole. Only the leader writes one, after it has seen all earlier ones, so members need not agree on
//! how to combine two. Snapshots and Raft metadata hold the settings only if they are not the default.
//!
//! To give an attribute a meaning, read it with [`ClusterSettings::of`] from `ReplicatedState::members().settings`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::api::attributes::{Attributes, QuorumRule};
use crate::api::member::NodeId;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::{LogCommand, decode, encode};

/// The envelope of a command that holds settings. Commands of the application have lower numbers. If the bytes of the settings
/// change, they get the next number, and a member that does not know it stops.
const ENVELOPE: u8 = 128;
/// The envelope of a command that raises the cluster version.
const ENVELOPE_VERSION: u8 = 129;
/// The envelope of a command that sets the retention of idempotency keys. From cluster version 6.
const ENVELOPE_KEY_RETENTION: u8 = 130;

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
}

/// A command that only the leader writes, and that each member must understand, also a log-only one.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ClusterCommand {
    Settings(ClusterSettings),
    RaiseVersion(ClusterVersion),
    /// The table of keys holds this setting, so that a restore keeps it together with them.
    KeyRetention {
        seconds: u32,
    },
}

impl ClusterCommand {
    pub(crate) fn encode(&self) -> Result<LogCommand, String> {
        let (envelope, payload) = match self {
            Self::Settings(settings) => (ENVELOPE, encode(settings)?),
            Self::RaiseVersion(version) => (ENVELOPE_VERSION, encode(version)?),
            Self::KeyRetention { seconds } => (ENVELOPE_KEY_RETENTION, encode(seconds)?),
        };
        // With this command version, a release that knows none of these envelopes stops too.
        Ok(LogCommand { envelope, version: u32::MAX, ..LogCommand::new(payload) })
    }

    /// `None` for any other command. After an error, the node must stop.
    pub(crate) fn of(command: &LogCommand) -> Option<Result<Self, String>> {
        let LogCommand { envelope, payload, .. } = command;
        let too_new = |what, found: u32, reads: u32| {
            Err(format!(
                "it has {what} {found}, this program reads up to {reads}; start the node with the program of the other members"
            ))
        };
        (*envelope >= ENVELOPE).then(|| match *envelope {
            ENVELOPE => decode(payload).map(Self::Settings),
            ENVELOPE_VERSION => match decode::<ClusterVersion>(payload)? {
                version if version <= ClusterVersion::NEWEST => Ok(Self::RaiseVersion(version)),
                version => too_new("cluster version", version.0, ClusterVersion::NEWEST.0),
            },
            ENVELOPE_KEY_RETENTION => decode(payload).map(|seconds| Self::KeyRetention { seconds }),
            other => too_new("format", other.into(), ENVELOPE_KEY_RETENTION.into()),
        })
    }
}
