//! Log entries that keep their encoded form, so that a cluster encodes each command's entry once.
//!
//! The leader encodes a new entry into its log. A command's entry that is read from a log or received from the leader is *sealed*: it
//! keeps the bytes that it was decoded from. The transport and the follower's log take these bytes as they are, and the
//! command is a slice of them.

use std::fmt;
use std::ops::Deref;

use bytes::Bytes;
use quorate::entry::RaftEntry;
use quorate::vote::RaftCommittedLeaderId;
use quorate::{LogId, Membership};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::api::member::{Member, NodeId};
use crate::state::application::command::LogCommand;
use crate::state::records::raft_types::EntryPayload;

/// The number that postcard writes for [`EntryPayload::Normal`].
const NORMAL: u32 = 1;

/// An entry of a node's log. Its fields can be read but not changed, so they always agree with its bytes.
#[derive(Clone)]
pub struct NodeEntry<L: RaftCommittedLeaderId> {
    fields: quorate::Entry<L, EntryPayload>,
    bytes: Option<Bytes>,
}

impl<L: RaftCommittedLeaderId> NodeEntry<L> {
    /// Decodes the entry of a command without copying, and keeps `bytes`.
    ///
    /// Returns `None` for invalid bytes and for other entries. Those are rare, and may be in an older format, which must not
    /// be passed on.
    pub(crate) fn sealed(bytes: &Bytes) -> Option<Self> {
        let Ok(((log_id, NORMAL, command), [])) =
            postcard::take_from_bytes::<(LogId<L>, u32, LogCommand<&[u8]>)>(bytes)
        else {
            return None;
        };
        let LogCommand { envelope, is_marked, request, format, version, schema_digest, payload } = command;
        let payload = bytes.slice_ref(payload);
        let command = LogCommand { envelope, is_marked, request, format, version, schema_digest, payload };
        Some(Self { bytes: Some(bytes.clone()), ..Self::new(log_id, EntryPayload::Normal(command)) })
    }

    /// The entry in postcard, if it is sealed.
    pub(crate) fn bytes(&self) -> Option<&Bytes> {
        self.bytes.as_ref()
    }
}

impl<L: RaftCommittedLeaderId> RaftEntry for NodeEntry<L> {
    type CommittedLeaderId = L;
    type Payload = EntryPayload;

    fn new(log_id: LogId<L>, payload: EntryPayload) -> Self {
        Self { fields: quorate::Entry { log_id, payload }, bytes: None }
    }

    fn log_id_parts(&self) -> (&L, u64) {
        self.fields.log_id_parts()
    }

    fn get_membership(&self) -> Option<Membership<NodeId, Member>> {
        self.fields.get_membership()
    }
}

impl<L: RaftCommittedLeaderId> Deref for NodeEntry<L> {
    type Target = quorate::Entry<L, EntryPayload>;

    fn deref(&self) -> &Self::Target {
        &self.fields
    }
}

impl<L: RaftCommittedLeaderId> PartialEq for NodeEntry<L> {
    fn eq(&self, other: &Self) -> bool {
        self.fields == other.fields
    }
}

impl<L: RaftCommittedLeaderId> Serialize for NodeEntry<L> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[cfg(test)]
        tests::count_encoding(self);
        self.fields.serialize(serializer)
    }
}

impl<'de, L: RaftCommittedLeaderId> Deserialize<'de> for NodeEntry<L> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self { fields: Deserialize::deserialize(deserializer)?, bytes: None })
    }
}

impl<L: RaftCommittedLeaderId> fmt::Debug for NodeEntry<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.fields, f)
    }
}

impl<L: RaftCommittedLeaderId> fmt::Display for NodeEntry<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.fields, f)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Mutex;
    use std::time::Duration;

    use quorate::vote::leader_id_adv::LeaderId;
    use quorate_log::Codec as _;

    use super::*;
    use crate::state::application::command::{decode, encode};
    use crate::state::records::old_formats::{EntryCodec, StoredEntry};
    use crate::{Node, StateMachine};

    /// The command whose entries are counted. No other test proposes it.
    const COUNTED: u64 = 0x5ea1_ed00_c0de_0001;
    /// Number of encodings in this process, by log id.
    static ENCODINGS: Mutex<BTreeMap<String, u32>> = Mutex::new(BTreeMap::new());

    pub(super) fn count_encoding<L: RaftCommittedLeaderId>(entry: &NodeEntry<L>) {
        if matches!(&entry.payload, EntryPayload::Normal(command) if command.decode() == Ok(COUNTED)) {
            *ENCODINGS.lock().unwrap().entry(entry.log_id.to_string()).or_default() += 1;
        }
    }

    #[derive(Default, Clone, Serialize, Deserialize)]
    struct Last(u64);

    impl StateMachine for Last {
        type Command = u64;
        type Response = ();

        fn apply(&mut self, _index: u64, number: u64) {
            self.0 = number;
        }
    }

    /// The leader cannot do without its one encoding, so none is left for its messages or for the followers.
    #[test]
    fn a_leader_and_two_followers_encode_an_entry_once() {
        crate::testing::World::new(1).block_on(propose_on_three_nodes());
        let encodings = ENCODINGS.lock().unwrap().clone();
        assert!(encodings.len() == 3 && encodings.values().all(|count| *count == 1), "{encodings:?}");
    }

    async fn propose_on_three_nodes() {
        let builder = |id: NodeId| Node::builder(id, format!("/{id}"), "127.0.0.1:0");
        let first = builder(1).bootstrap().start(Last(0)).await.unwrap();
        let mut nodes = vec![first.clone()];
        for id in [2, 3] {
            nodes.push(builder(id).join(&first.member().peer_addr).start(Last(0)).await.unwrap());
            first.promote_within(id, Duration::from_secs(60)).await.unwrap();
        }
        for node in &nodes {
            node.propose(COUNTED).await.unwrap();
        }
        for node in &nodes {
            // Waits until the node has applied all three.
            assert_eq!(node.read(|last| last.0).await.unwrap(), COUNTED);
        }
    }

    fn log_id(index: u64) -> LogId<LeaderId<u64, NodeId>> {
        LogId::new(LeaderId { term: 300, node_id: 2 }, index)
    }

    fn encoded(payload: &'static str) -> Bytes {
        encode(&NodeEntry::new(log_id(7), EntryPayload::Normal(LogCommand::new(payload.into())))).unwrap()
    }

    #[test]
    fn a_sealed_entry_is_what_serde_decodes_also_from_damaged_bytes() {
        for intact in [encoded(""), encoded("a command")] {
            let cut = (0..=intact.len()).map(|len| intact.slice(..len));
            let changed = (0..intact.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte)));
            let changed =
                changed.map(|(at, byte)| [&intact[..at], &[byte], &intact[at + 1..]].concat().into());
            for bytes in cut.chain(changed).chain([[&intact[..], &[0]].concat().into()]) {
                let is_command = |entry: &StoredEntry| matches!(entry.payload, EntryPayload::Normal(_));
                assert_eq!(NodeEntry::sealed(&bytes), decode(&bytes).ok().filter(is_command), "{bytes:?}");
            }
        }
    }

    #[test]
    fn the_command_shares_the_bytes_of_the_log() {
        let bytes = encoded("a command");
        let entry = EntryCodec::decode_shared(&bytes).unwrap();
        let EntryPayload::Normal(command) = &entry.payload else { panic!("{entry}") };
        assert_eq!(command.payload.as_ptr_range().end, bytes.as_ptr_range().end);
        assert_eq!(EntryCodec::entry_size(&entry), bytes.len() as u64);
    }
}
