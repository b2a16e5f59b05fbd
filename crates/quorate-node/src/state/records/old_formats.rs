//! Log entries and memberships as the first version wrote them, which have no version number of their own. `EntryCodec` is the log's codec:
//! it reads both forms, and writes the present one.
//!
//! Their commands had another envelope, and their members no command version. Bytes in one form are never valid in the
//! other: a reader of the present form finds the next node id, which is at least 2, or the length of a command, where it
//! expects a tag of 0 or 1, or it reaches the end too early.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use quorate::Membership;
use quorate::entry::RaftEntry as _;
use quorate_log::{Codec, Postcard};
use serde::{Deserialize, Serialize};

use crate::api::member::{Member, NodeId, Uid};
use crate::api::status::Tombstone;
use crate::state::application::command::{LogCommand, decode, invalid};
use crate::state::records::raft_types::{
    AppliedPosition, EntryPayload, KnownMembers, LogId, NodeConfig, NodeTypes, StoredMembership, Vote,
};

/// An entry of the log.
pub(crate) type StoredEntry = quorate::type_config::alias::EntryOf<NodeConfig>;

/// The codec of a node's log: postcard. It also reads the entries of the first version.
pub(crate) struct EntryCodec;

impl Codec<NodeConfig> for EntryCodec {
    fn encode_entry(entry: &StoredEntry, out: &mut Vec<u8>) -> io::Result<()> {
        let Some(bytes) = entry.bytes() else {
            return <Postcard as Codec<NodeConfig>>::encode_entry(entry, out);
        };
        out.extend_from_slice(bytes);
        Ok(())
    }

    fn decode_entry(bytes: &[u8]) -> io::Result<StoredEntry> {
        <Postcard as Codec<NodeConfig>>::decode_entry(bytes)
            .or_else(|error| decode::<LegacyEntry>(bytes).and_then(LegacyEntry::upgraded).map_err(|_| error))
    }

    fn decode_shared(bytes: &Bytes) -> io::Result<StoredEntry> {
        StoredEntry::sealed(bytes).map_or_else(|| Self::decode_entry(bytes), Ok)
    }

    fn encode_log_id(log_id: &LogId) -> io::Result<Vec<u8>> {
        <Postcard as Codec<NodeConfig>>::encode_log_id(log_id)
    }

    fn decode_log_id(bytes: &[u8]) -> io::Result<LogId> {
        <Postcard as Codec<NodeConfig>>::decode_log_id(bytes)
    }

    fn encode_vote(vote: &Vote) -> io::Result<Vec<u8>> {
        <Postcard as Codec<NodeConfig>>::encode_vote(vote)
    }

    fn decode_vote(bytes: &[u8]) -> io::Result<Vote> {
        <Postcard as Codec<NodeConfig>>::decode_vote(bytes)
    }

    fn term(log_id: &LogId) -> u64 {
        log_id.leader_id.term
    }

    fn entry_size(entry: &StoredEntry) -> u64 {
        entry
            .bytes()
            .map_or_else(|| <Postcard as Codec<NodeConfig>>::entry_size(entry), |bytes| bytes.len() as u64)
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct LegacyEntry {
    log_id: LogId,
    payload: LegacyPayload,
}

#[derive(Debug, Serialize, Deserialize)]
enum LegacyPayload {
    Blank,
    Normal(LegacyCommand),
    Membership(LegacyMembership),
}

#[derive(Debug, Serialize, Deserialize)]
struct LegacyCommand {
    /// Always 1.
    envelope: u8,
    /// Always `None`.
    session: Option<(u128, u64)>,
    payload: Bytes,
}

#[derive(Debug, Serialize, Deserialize)]
struct LegacyMembership {
    configs: Vec<BTreeSet<NodeId>>,
    nodes: BTreeMap<NodeId, LegacyMember>,
}

#[derive(Debug, Serialize, Deserialize)]
struct LegacyMember {
    uid: Uid,
    peer_addr: String,
    client_addr: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
struct LegacyPosition<C: NodeTypes> {
    applied: Option<LogId<C>>,
    membership_at: Option<LogId<C>>,
    membership: LegacyMembership,
    tombstones: BTreeMap<NodeId, Tombstone>,
}

impl LegacyEntry {
    fn upgraded(self) -> Result<StoredEntry, String> {
        let payload = match self.payload {
            LegacyPayload::Blank => EntryPayload::Blank,
            LegacyPayload::Normal(LegacyCommand { envelope: 1, session: None, payload }) => {
                EntryPayload::Normal(LogCommand::without_request(payload))
            }
            LegacyPayload::Normal(_) => return Err("no version wrote such a command".to_owned()),
            LegacyPayload::Membership(membership) => EntryPayload::Membership(membership.upgraded()?),
        };
        Ok(StoredEntry::new(self.log_id, payload))
    }
}

impl LegacyMembership {
    fn upgraded(self) -> Result<Membership<NodeId, Member>, String> {
        let upgraded = |(id, member): (NodeId, LegacyMember)| {
            let LegacyMember { uid, peer_addr, client_addr } = member;
            (id, Member { client_addr, ..Member::new(uid, peer_addr) })
        };
        let nodes: BTreeMap<NodeId, Member> = self.nodes.into_iter().map(upgraded).collect();
        if self.configs.is_empty() && nodes.is_empty() {
            return Ok(Membership::default());
        }
        Membership::with_rules(self.configs.into_iter().map(quorate::rule::Rule::Majority), nodes)
            .map_err(|error| error.to_string())
    }
}

/// Reads the position in a snapshot of the first version.
pub(crate) fn position<C: NodeTypes>(header: &[u8]) -> io::Result<AppliedPosition<C>> {
    let old: LegacyPosition<C> = decode(header).map_err(invalid)?;
    let membership =
        StoredMembership::<C>::new(old.membership_at, old.membership.upgraded().map_err(invalid)?);
    let members = KnownMembers { membership, tombstones: old.tombstones, ..KnownMembers::default() };
    Ok(AppliedPosition { applied: old.applied, members: members.into(), ..AppliedPosition::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::application::command::encode;

    fn member(id: NodeId) -> (NodeId, LegacyMember) {
        let (peer_addr, client_addr) = (format!("host{id}:1"), format!("host{id}:2"));
        (id, LegacyMember { uid: Uid(u128::MAX / u128::from(id)), peer_addr, client_addr })
    }

    fn log_id(index: u64) -> LogId {
        let leader_id = quorate::vote::leader_id_adv::LeaderId { term: 1, node_id: 1 };
        quorate::LogId::new(leader_id, index)
    }

    fn entry(payload: LegacyPayload) -> StoredEntry {
        EntryCodec::decode_entry(&encode(&LegacyEntry { log_id: log_id(7), payload }).unwrap()).unwrap()
    }

    #[test]
    fn commands_of_any_length_are_read() {
        for length in 0..300 {
            let payload = Bytes::from(vec![1; length]);
            let command = LegacyCommand { envelope: 1, session: None, payload: payload.clone() };
            let read = entry(LegacyPayload::Normal(command)).payload.clone();
            assert_eq!(read, EntryPayload::Normal(LogCommand::without_request(payload)), "{length}");
        }
    }

    #[test]
    fn members_are_read_from_entries_and_snapshots() {
        for ids in [vec![1], vec![1, 2, 3], vec![5, 127, 128, 129, 300]] {
            let membership = || LegacyMembership {
                configs: vec![ids.iter().copied().collect()],
                nodes: ids.iter().copied().map(member).collect(),
            };
            let read = entry(LegacyPayload::Membership(membership())).payload.clone();
            let EntryPayload::Membership(found) = read else { panic!("{read:?}") };
            let last = ids.last().unwrap();
            assert_eq!(found.voter_ids().collect::<Vec<_>>(), ids);
            assert_eq!(found.get_node(last).unwrap().client_addr, format!("host{last}:2"));
            for removed in [None, Some(1), Some(400)] {
                let tombstone = |id| (id, Tombstone { id, uid: Uid(u128::MAX / 3), index: 5 });
                let old = LegacyPosition::<NodeConfig> {
                    applied: Some(log_id(9)),
                    membership_at: Some(log_id(7)),
                    membership: membership(),
                    tombstones: removed.into_iter().map(tombstone).collect(),
                };
                let header = encode(&old).unwrap();
                let mut snapshot = [1u32.to_le_bytes(), (header.len() as u32).to_le_bytes()].concat();
                snapshot.extend_from_slice(&header);
                let read = crate::state::records::header::read_header::<NodeConfig>(&mut snapshot.as_slice())
                    .unwrap();
                assert_eq!(
                    (read.applied, read.members.tombstones.len()),
                    (Some(log_id(9)), old.tombstones.len())
                );
                assert_eq!(*read.members.membership.membership(), found);
            }
        }
    }
}
