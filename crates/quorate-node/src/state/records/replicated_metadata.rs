//! Two values that the node replicates beside the application's state: the cluster time, and the replicated metadata.
//!
//! The cluster time is the greatest timestamp (*stamp*) that a leader has put into an applied entry. A *wake* entry has only a timestamp,
//! and fires the timers of the state. [`ReplicatedMetadata`] is a small value that is changed by compare-and-set; `quorate-service` keeps
//! access tokens in it.
//!
//! These entries have envelopes of their own (`state/application/command.rs`), which earlier versions cannot read.
//! Snapshots and the Raft metadata contain the two values only once they are used.

use std::iter::zip;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::api::time::Time;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::{
    ApplyReply, ENVELOPE_KEYED, ENVELOPE_KEYED_WITH_TERMS, ENVELOPE_STAMPED, ENVELOPE_STAMPED_DIGESTED,
    LogCommand, STAMP_BYTES, decode, encode,
};
use crate::state::application::erased::ApplyPoint;
use crate::state::records::idempotency::{IdempotencyTable, KeyRetention};

/// The envelope of an entry that wakes the state. Its payload is only the timestamp.
const ENVELOPE_WAKE: u8 = 5;
/// The envelope of a change of the replicated metadata. Its payload is the revision that it replaces, in eight bytes, and then its content.
const ENVELOPE_METADATA: u8 = 6;
/// The envelope of an edit of the replicated metadata. Its payload is a [`MetadataEdit`] in postcard. From cluster version 6.
const ENVELOPE_METADATA_EDIT: u8 = 14;
/// The envelope of an entry that drops the idempotency keys of an idle group in a fleet. Its payload is the timestamp, and from cluster version 6 on the retention.
const ENVELOPE_KEY_EXPIRY: u8 = 9;

/// Maximum size of a *small* command, in bytes. Small commands have their own window on the leader, so they do not wait behind large ones.
pub(crate) const SMALL_BYTES_MAX: usize = 2 * 1024;

/// The newest timestamp and the replicated metadata, as of an entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimeAndMetadata {
    pub(crate) time: Option<Time>,
    pub(crate) metadata: ReplicatedMetadata,
    /// Encoded separately, because earlier versions do not know them.
    #[serde(skip)]
    pub(crate) keys: IdempotencyTable,
    /// Stored as the format number of a snapshot or a row. It is not among the settings, because a restore or a recovery drops those,
    /// and keeps the data that needs this version.
    #[serde(skip)]
    pub(crate) version: ClusterVersion,
}

/// A few bytes that are replicated beside a state which knows nothing of them; see [`Node::metadata`](crate::Node::metadata).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplicatedMetadata {
    /// The log index of the last change; 0 before the first.
    pub revision: u64,
    /// The content.
    pub bytes: Bytes,
}

impl ReplicatedMetadata {
    /// Maximum size of the content, in bytes. A state on disk stores it with each transaction.
    pub const BYTES_MAX: usize = 16 * 1024;
    /// The same in a fleet, from cluster version 6 on. Its catalog is in memory.
    pub const FLEET_BYTES_MAX: usize = 1024 * 1024;
}

/// Replaces the middle of the replicated metadata. If each change held the whole content, the log would take 2 GB for 10,000 access tokens.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MetadataEdit {
    /// The revision that it replaces.
    replaced: u64,
    /// The bytes that stay at the beginning and at the end.
    kept_before: usize,
    kept_after: usize,
    middle: Bytes,
    /// Of the whole content after the edit.
    digest: u128,
}

impl MetadataEdit {
    /// `known` may have another revision than `replaced`. The edit then holds the whole content.
    fn new(known: &ReplicatedMetadata, replaced: u64, content: &[u8]) -> Self {
        let old = if known.revision == replaced { &known.bytes[..] } else { &[] };
        let kept_before = zip(old, content).take_while(|(old, new)| old == new).count();
        let old_rest = old.split_at(kept_before).1;
        let rest = content.split_at(kept_before).1;
        let kept_after =
            zip(old_rest.iter().rev(), rest.iter().rev()).take_while(|(old, new)| old == new).count();

        let middle = Bytes::copy_from_slice(rest.split_at(rest.len() - kept_after).0);
        Self { replaced, kept_before, kept_after, middle, digest: xxh3_128(content) }
    }

    /// The new content. `None` if the edit was made for another content.
    fn applied_to(&self, old: &ReplicatedMetadata) -> Option<Bytes> {
        if self.replaced != old.revision {
            return None;
        }
        let (before, rest) = old.bytes.split_at_checked(self.kept_before)?;
        let after = rest.get(rest.len().checked_sub(self.kept_after)?..)?;
        let content = [before, &self.middle, after].concat();

        let is_valid =
            content.len() <= ReplicatedMetadata::FLEET_BYTES_MAX && xxh3_128(&content) == self.digest;
        is_valid.then(|| content.into())
    }
}

impl TimeAndMetadata {
    /// The same for a new cluster that continues this state, after a restore or a recovery. All its members will read the baseline.
    pub(crate) fn continued(self) -> Self {
        Self { version: self.version.max(ClusterVersion::BASELINE), ..self }
    }

    /// The index and the time at which the next command is applied. Timestamps may enter the log out of order, but the time never goes
    /// back.
    pub(crate) fn at(&self, index: u64, command: &LogCommand) -> ApplyPoint {
        ApplyPoint { index, time: self.time.max(command.application_stamp()) }
    }

    /// Applies the timestamp of a command, and its change of the replicated metadata.
    pub(crate) fn advance(&mut self, index: u64, command: &LogCommand) {
        self.time = self.at(index, command).time;
        if let Some(bytes) = command.metadata_edit().and_then(|edit| edit.applied_to(&self.metadata)) {
            self.metadata = ReplicatedMetadata { revision: index, bytes };
        }
    }

    /// The reply to the next command, if it sets the replicated metadata: whether the metadata has the requested content afterwards. So a
    /// duplicate of a successful change succeeds too, without a session.
    pub(crate) fn reply_to(&self, command: &LogCommand) -> Option<ApplyReply> {
        let edit = command.metadata_edit()?;
        let is_set =
            edit.applied_to(&self.metadata).is_some() || edit.digest == xxh3_128(&self.metadata.bytes);
        Some(ApplyReply::Response(vec![u8::from(is_set)].into()))
    }
}

impl LogCommand {
    /// The same command of an application, with space for a timestamp.
    pub(crate) fn with_empty_stamp(self) -> Self {
        let payload = [&[0; STAMP_BYTES], &self.payload[..]].concat().into();
        Self { envelope: ENVELOPE_STAMPED, payload, ..self }
    }

    /// An entry that wakes states with this command version, with space for a timestamp.
    pub(crate) fn wake(version: u32) -> Self {
        Self { envelope: ENVELOPE_WAKE, version, ..Self::new(Bytes::from_static(&[0; STAMP_BYTES])) }
    }

    /// An entry that drops the keys of a group if all are expired, with space for a timestamp. The application does not see it.
    ///
    /// An idle group learns of a longer retention only through this entry.
    pub(crate) fn expire_keys(retention: Option<KeyRetention>) -> Self {
        let payload = match retention {
            Some(retention) => encode(&([0_u8; STAMP_BYTES], retention)),
            None => encode(&[0_u8; STAMP_BYTES]),
        };
        let Ok(payload) = payload else { unreachable!("postcard encodes numbers") };
        Self { envelope: ENVELOPE_KEY_EXPIRY, ..Self::new(payload) }
    }

    /// The timestamp of such an entry, and its retention.
    pub(crate) fn key_expiry(&self) -> Option<(Time, Option<KeyRetention>)> {
        if self.envelope != ENVELOPE_KEY_EXPIRY {
            return None;
        }
        let now = self.stamp()?;
        Some((now, decode(self.payload.get(STAMP_BYTES..)?).ok()))
    }

    /// Replaces the replicated metadata, if it has this revision.
    pub(crate) fn set_metadata(replaced: u64, bytes: &[u8]) -> Self {
        Self { envelope: ENVELOPE_METADATA, ..Self::new([&replaced.to_le_bytes(), bytes].concat().into()) }
    }

    /// The same from cluster version 6 on. It holds only what differs from the `known` metadata.
    pub(crate) fn edit_metadata(known: &ReplicatedMetadata, replaced: u64, bytes: &[u8]) -> Self {
        let Ok(payload) = encode(&MetadataEdit::new(known, replaced, bytes)) else {
            unreachable!("postcard encodes numbers and bytes")
        };
        Self { envelope: ENVELOPE_METADATA_EDIT, ..Self::new(payload) }
    }

    /// Whether the command is small and depends on the time, as the renewal of an application's lease does. It overtakes other commands
    /// that wait, and may exceed the limits in flight a little.
    pub(crate) fn is_urgent(&self) -> bool {
        self.payload.len() <= SMALL_BYTES_MAX && self.application_stamp().is_some()
    }

    /// The timestamp, unless it serves only an idempotency key. A program that adds a clock later must not see that one in a replay.
    pub(crate) fn application_stamp(&self) -> Option<Time> {
        let serves_only_key = self.keyed().is_some_and(|keyed| !keyed.request.needs_time);
        if serves_only_key { None } else { self.stamp() }
    }

    pub(crate) fn is_wake(&self) -> bool {
        self.envelope == ENVELOPE_WAKE
    }

    /// The timestamp of the command; `None` if its envelope has none.
    pub(crate) fn stamp(&self) -> Option<Time> {
        let is_stamped = matches!(
            self.envelope,
            ENVELOPE_STAMPED
                | ENVELOPE_STAMPED_DIGESTED
                | ENVELOPE_WAKE
                | ENVELOPE_KEYED
                | ENVELOPE_KEYED_WITH_TERMS
                | ENVELOPE_KEY_EXPIRY
        );
        let stamp = self.payload.first_chunk().filter(|_| is_stamped)?;
        Some(Time::from_millis(u64::from_le_bytes(*stamp)))
    }

    /// Sets the timestamp, if the command has space for one.
    pub(crate) fn set_stamp(&mut self, time: Time) {
        if let Some(rest) = self.stamp().and(self.payload.get(STAMP_BYTES..)) {
            self.payload = [&time.as_millis().to_le_bytes(), rest].concat().into();
        }
    }

    /// Whether the command is a change of the replicated metadata that each member can read.
    pub(crate) fn changes_metadata(&self) -> bool {
        self.metadata_edit().is_some()
    }

    fn metadata_edit(&self) -> Option<MetadataEdit> {
        match self.envelope {
            ENVELOPE_METADATA_EDIT => decode(&self.payload).ok(),
            ENVELOPE_METADATA => {
                let (replaced, bytes) = self.payload.split_first_chunk()?;
                let whole = || MetadataEdit::new(&Default::default(), u64::from_le_bytes(*replaced), bytes);
                (bytes.len() <= ReplicatedMetadata::BYTES_MAX).then(whole)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::application::command::encode;

    fn stamped(millis: u64) -> LogCommand {
        let mut command = LogCommand::new(encode(&7_u64).unwrap()).with_empty_stamp();
        command.set_stamp(Time::from_millis(millis));
        command
    }

    #[test]
    fn the_time_is_the_newest_stamp() {
        let mut extras = TimeAndMetadata::default();
        let mut plain = LogCommand::new(encode(&u64::MAX).unwrap());
        plain.set_stamp(Time::from_millis(99));
        let times = [plain.clone(), stamped(20), stamped(10), plain, stamped(30)].map(|command| {
            extras.advance(1, &command);
            extras.time.map(Time::as_millis)
        });
        assert_eq!(times, [None, Some(20), Some(20), Some(20), Some(30)]);
        assert_eq!(stamped(20).decode(), Ok(7_u64));
    }

    #[test]
    fn the_metadata_is_replaced_only_at_its_revision() {
        let mut extras = TimeAndMetadata::default();
        let changes: [(u64, u64, &[u8]); 4] = [(5, 0, b"a"), (6, 0, b"a"), (7, 0, b"b"), (8, 5, b"c")];
        let results = changes.map(|(index, replaced, bytes)| {
            let command = LogCommand::set_metadata(replaced, bytes);
            let reply = extras.reply_to(&command).unwrap().into_result().unwrap().bytes;
            extras.advance(index, &command);
            (reply[0], extras.metadata.revision)
        });
        assert_eq!(results, [(1, 5), (1, 5), (0, 5), (1, 8)]);
        assert_eq!(
            LogCommand::set_metadata(8, &[0; ReplicatedMetadata::BYTES_MAX + 1]).metadata_edit(),
            None
        );
    }

    #[test]
    fn an_edit_holds_only_the_difference_and_applies_once() {
        let mut extras = TimeAndMetadata::default();
        let contents = ["aaaa", "aaaaaa", "aabaaaa", "aa", "", "xyz", "xyz", "wxyz", "wx"];
        for (index, content) in (1..).zip(contents) {
            let content = [&"-".repeat(1000 * usize::from(index < 5)), content].concat();
            let edit = LogCommand::edit_metadata(&extras.metadata, index - 1, content.as_bytes());
            assert!(index == 1 || edit.payload.len() < 40, "{index}");
            for at in [index, 100] {
                assert_eq!(extras.reply_to(&edit).unwrap().into_result().unwrap().bytes, [1][..]);
                extras.advance(at, &edit);
                assert_eq!(
                    extras.metadata,
                    ReplicatedMetadata { revision: index, bytes: content.clone().into() }
                );
            }
        }

        let other = ReplicatedMetadata { revision: 9, bytes: "zx".into() };
        let foreign = LogCommand::edit_metadata(&other, 9, b"zxy");
        assert_eq!(extras.reply_to(&foreign).unwrap().into_result().unwrap().bytes, [0][..]);
        extras.advance(10, &foreign);
        assert_eq!(extras.metadata.bytes, "wx");

        extras.advance(
            11,
            &LogCommand::edit_metadata(&ReplicatedMetadata::default(), 9, b"from a node that lags"),
        );
        assert_eq!(extras.metadata.bytes, "from a node that lags");
    }

    /// Never change these bytes: logs have stored them.
    #[test]
    fn an_edit_is_stored_in_this_form() {
        let edit =
            MetadataEdit { replaced: 5, kept_before: 1, kept_after: 2, middle: "x".into(), digest: 300 };
        assert_eq!(encode(&edit).unwrap(), [5, 1, 2, 1, b'x', 0xac, 2][..]);
        assert_eq!(
            MetadataEdit::new(&Default::default(), 0, b"").digest,
            0x99aa_06d3_0147_98d8_6001_c324_468d_497f
        );
    }
}
