//! Encodes the [`ReplicaHeader`] of a state on disk as rows of Raft metadata, so that a batch writes only what it has changed.
//!
//! | key | value |
//! |---|---|
//! | 0 | the format, the data directory, and the [`HeadRow`] |
//! | 1, node | the session of that node |
//! | 2, client, session | that session of a client |
//! | 3, node, start, number | a large response in the session of a node |
//! | 255, … | the idempotency keys, as for a single node |

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use quorate::sessions::Sessions;
use serde::{Deserialize, Serialize};

use super::ReplicaHeader;
use super::node_sessions::NodeSession;
use crate::api::member::Uid;
use crate::fleet::model::entry::{GroupMembership, GroupProposal, LogId, extend, split_format};
use crate::fleet::model::extras::GroupExtras;
use crate::fleet::model::wire::CallOutcome;
use crate::fleet::store::engine::Slot;
use crate::state::application::command::{SessionReply, decode, decode_first, invalid};
use crate::state::application::disk_state_machine::RaftMetadataChanges;
use crate::state::records::client_sessions::ClientSessions;
use crate::state::records::idempotency::IdempotencyTable;
use crate::state::records::raft_metadata::{KeyRows, Row, SessionKey};

const ROWS_FORMAT: u8 = 1;

const HEAD: u8 = 0;
const NODE: u8 = 1;
const CLIENT: u8 = 2;
const RESPONSE: u8 = 3;

/// Size from which a response gets a row of its own. The session of a node is written again with each of its commands.
const LARGE_BYTES: usize = 256;

/// The row that each batch writes.
#[derive(Serialize, Deserialize)]
struct HeadRow {
    slot: Slot,
    applied: Option<LogId>,
    members_at: Option<LogId>,
    members: GroupMembership,
    is_sealed: bool,
    /// With empty tables.
    extras: Option<GroupExtras>,
    /// The numbers of the sessions of nodes, of those of clients, and of the keys. With a lost row, a retry would be applied again.
    counts: [usize; 3],
    large_responses: usize,
}

/// What is stored in a slot, and what has changed since.
#[derive(Default)]
pub(super) struct ReplicaRows {
    /// By node, the keys of the rows of large responses.
    responses: BTreeMap<u64, BTreeSet<Vec<u8>>>,
    clients: ClientRows,
    keys: KeyRows,
    changed_nodes: BTreeSet<u64>,
    changed_clients: BTreeSet<SessionKey>,
}

impl ReplicaRows {
    /// For a slot that has no rows yet.
    pub(super) fn unwritten(header: &ReplicaHeader) -> Self {
        let changed_clients = clients_of(header).into_iter().flat_map(Sessions::keys).collect();
        Self { changed_nodes: header.sessions.nodes().collect(), changed_clients, ..Self::default() }
    }

    /// Records the sessions that a proposal may change.
    pub(super) fn touch(&mut self, proposal: &GroupProposal) {
        self.changed_nodes.insert(proposal.node);
        self.changed_clients.extend(proposal.command.request.map(|it| (it.id.client, it.id.session)));
    }

    /// The changes that bring the rows up to `header`.
    pub(super) fn update(
        &mut self,
        owner: Uid,
        slot: Slot,
        header: &ReplicaHeader,
    ) -> Result<RaftMetadataChanges, String> {
        let mut changes = Vec::new();
        for node in std::mem::take(&mut self.changed_nodes) {
            if let Some(session) = header.sessions.get(node) {
                self.update_node(node, session, &mut changes);
            }
        }
        let head = HeadRow::of(slot, header, self.large_responses());
        changes.push((vec![HEAD], Some(extend(vec![ROWS_FORMAT], &(owner, head)))));
        let changed = std::mem::take(&mut self.changed_clients);
        if let Some(table) = header.extras.as_ref().and_then(|extras| extras.clients.as_ref()) {
            self.clients.update(table, changed, &mut changes);
        }
        let keys = header.extras.as_ref().and_then(|extras| extras.keys.clone()).unwrap_or_default();
        self.keys.update(keys, &mut changes)?;
        Ok(changes)
    }

    fn update_node(&mut self, node: u64, mut session: NodeSession, changes: &mut RaftMetadataChanges) {
        let mut stored = self.responses.remove(&node).unwrap_or_default();
        session.outcomes.retain(|number, outcome| {
            let is_large = match outcome {
                CallOutcome::Response(bytes) | CallOutcome::Tagged(bytes) => bytes.len() >= LARGE_BYTES,
                _ => false,
            };
            if is_large {
                let key = extend(vec![RESPONSE], &(node, session.start, number));
                changes
                    .extend((!stored.remove(&key)).then(|| (key.clone(), Some(extend(Vec::new(), outcome)))));
                self.responses.entry(node).or_default().insert(key);
            }
            !is_large
        });
        changes.extend(stored.into_iter().map(|key| (key, None)));
        changes.push((extend(vec![NODE], &node), Some(extend(Vec::new(), &session))));
    }

    fn large_responses(&self) -> usize {
        self.responses.values().map(BTreeSet::len).sum()
    }

    /// Reads all rows of a slot. The error is `InvalidData` if some are missing or damaged.
    pub(super) fn read(mut stored: Vec<Row>, slot: Slot) -> io::Result<(Self, ReplicaHeader)> {
        let unreadable = |cause| invalid(format!("its Raft metadata cannot be read: {cause}"));
        let lost = || invalid("rows of its Raft metadata were lost, or not deleted");
        let head = head_of(&stored).ok_or_else(|| invalid("its state has lost its Raft metadata"))?;
        let (_, head) = split_format(head, ROWS_FORMAT).map_err(io::Error::other)?;
        let (_, head): (Uid, HeadRow) = decode(head).map_err(unreadable)?;
        if head.slot != slot {
            return Err(io::Error::other(
                "two slots overlap; test the storage engine with `check_storage_engine`",
            ));
        }
        let HeadRow { applied, members_at, members, is_sealed, extras, counts, large_responses, .. } = head;
        let mut clients = extras.as_ref().and_then(|extras| Some(extras.clients.as_ref()?.part([])));
        let keys = KeyRows::read(KeyRows::split_off(&mut stored))?;
        let mut rows = Self { keys, ..Self::default() };
        let mut nodes = BTreeMap::<u64, NodeSession>::new();
        for (key, value) in &stored {
            match (key.as_slice(), &mut clients) {
                ([HEAD], _) => {}
                ([NODE, node @ ..], _) => {
                    nodes.insert(decode(node).map_err(unreadable)?, decode(value).map_err(unreadable)?);
                }
                ([CLIENT, ..], Some(table)) => table.absorb(decode(value).map_err(unreadable)?),
                ([RESPONSE, request @ ..], _) => {
                    let (node, _start, number): (u64, u64, u64) = decode(request).map_err(unreadable)?;
                    nodes
                        .get_mut(&node)
                        .ok_or_else(lost)?
                        .outcomes
                        .insert(number, decode(value).map_err(unreadable)?);
                    rows.responses.entry(node).or_default().insert(key.clone());
                }
                _ => return Err(invalid("a row of its Raft metadata has a wrong key")),
            }
        }
        rows.clients = clients.as_ref().map(ClientRows::of).unwrap_or_default();
        let extras = extras.map(|extras| {
            Box::new(GroupExtras {
                keys: extras.keys.and(Some(rows.keys.table())),
                clients: clients.map(Into::into),
                ..extras
            })
        });
        let header =
            ReplicaHeader { applied, members_at, members, sessions: nodes.into(), is_sealed, extras };
        if counts_of(&header) != counts || rows.large_responses() != large_responses {
            return Err(lost());
        }
        Ok((rows, header))
    }
}

/// The rows of the sessions of clients, without their content.
#[derive(Default)]
struct ClientRows {
    /// The size of the tagged reply in each row.
    sizes: BTreeMap<SessionKey, usize>,
    /// The sum of these sizes.
    bytes: usize,
}

impl ClientRows {
    fn of(stored: &Sessions<SessionReply>) -> Self {
        let sizes =
            BTreeMap::from_iter(stored.keys().filter_map(|key| Some((key, tagged_size(stored, key)?))));
        Self { bytes: sizes.values().sum(), sizes }
    }

    fn update(
        &mut self,
        table: &ClientSessions,
        changed: BTreeSet<SessionKey>,
        changes: &mut RaftMetadataChanges,
    ) {
        for key in changed {
            self.write(table, key, changes);
        }

        // A request also changes other sessions: the table evicts the oldest ones, or empties their replies. Their rows must follow, or
        // the slot would keep thousands of large replies, and each start would read them all. The totals show when to search for them.
        if self.sizes.len() > table.len() || self.bytes > table.local_bytes() {
            let outdated = self.sizes.iter().filter(|(key, size)| tagged_size(table, **key) != Some(**size));
            for key in Vec::from_iter(outdated.map(|(key, _)| *key)) {
                self.write(table, key, changes);
            }
        }
    }

    /// Writes the row of a session, or deletes it if the session is evicted.
    fn write(&mut self, table: &ClientSessions, key: SessionKey, changes: &mut RaftMetadataChanges) {
        let stored = self.sizes.remove(&key);
        self.bytes -= stored.unwrap_or(0);

        if let Some(size) = tagged_size(table, key) {
            self.sizes.insert(key, size);
            self.bytes += size;
            changes.push((extend(vec![CLIENT], &key), Some(extend(Vec::new(), &table.part([key])))));
        } else if stored.is_some() {
            changes.push((extend(vec![CLIENT], &key), None));
        }
    }
}

/// The size of the tagged reply of a session, or 0 for another reply. `None` if there is no such session.
fn tagged_size(table: &Sessions<SessionReply>, (client, session): SessionKey) -> Option<usize> {
    table.latest_response(client, session).map(|answer| answer.reply.local_size())
}

impl HeadRow {
    fn of(slot: Slot, header: &ReplicaHeader, large_responses: usize) -> Self {
        let extras = header.extras.as_deref().map(|extras| GroupExtras {
            keys: extras.keys.as_ref().map(|_| IdempotencyTable::default()),
            clients: extras.clients.as_ref().map(|table| table.part([]).into()),
            ..*extras
        });
        let ReplicaHeader { applied, members_at, is_sealed, .. } = *header;
        Self {
            slot,
            applied,
            members_at,
            members: header.members.clone(),
            is_sealed,
            extras,
            counts: counts_of(header),
            large_responses,
        }
    }
}

/// The data directory that has written these rows.
pub(crate) fn owner_of(stored: &[Row]) -> Option<Uid> {
    Some(decode_first(head_of(stored)?.get(1..)?).ok()?.0)
}

fn head_of(stored: &[Row]) -> Option<&[u8]> {
    stored.iter().find(|(key, _)| *key == [HEAD]).map(|(_, value)| value.as_slice())
}

fn clients_of(header: &ReplicaHeader) -> Option<&Sessions<SessionReply>> {
    header.extras.as_ref()?.clients.as_deref()
}

fn counts_of(header: &ReplicaHeader) -> [usize; 3] {
    let keys = header.extras.as_ref().and_then(|extras| extras.keys.as_ref());
    [
        header.sessions.nodes().count(),
        clients_of(header).map_or(0, Sessions::len),
        keys.map_or(0, |keys| keys.usage().keys as usize),
    ]
}

#[cfg(test)]
mod tests {
    use quorate::sessions::{Lookup, RequestId};
    use quorate_log::golden;

    use super::*;
    use crate::fleet::store::engine::slots::marker_of;
    use crate::golden_tests::folder;
    use crate::state::application::command::ApplyReply;

    #[test]
    fn the_next_batch_empties_the_replies_that_0_1_4_has_left_in_a_slot() {
        let mut stored = Sessions::<SessionReply>::with_limits(100, 1000);
        for client in 1..=10 {
            let id = RequestId { client, session: 0, number: 1, after: 0 };
            let Lookup::New(new) = stored.look_up(client, id) else { panic!("{client}") };
            new.applied(ApplyReply::Tagged(vec![3; 400].into()).into(), 0);
        }
        let mut rows = ClientRows::of(&stored);
        let table = ClientSessions::from(stored.clone());

        let mut changes = Vec::new();
        rows.update(&table, BTreeSet::new(), &mut changes);
        assert_eq!((changes.len(), rows.bytes), (8, 800));
        for (_, row) in changes {
            stored.absorb(decode(&row.unwrap()).unwrap());
        }
        assert_eq!(stored, *table);
    }

    #[test]
    fn a_slot_is_written_as_in_version_1_and_a_large_response_only_once() {
        let (mut header, _) =
            ReplicaHeader::of(&golden::read(&folder("group-extras-2")).unwrap()["snapshot"]).unwrap();
        header.sessions.activate(1).outcomes.insert(9, CallOutcome::Response(vec![7; LARGE_BYTES].into()));
        let changes = ReplicaRows::unwritten(&header).update(Uid(5), 300, &header).unwrap();
        let stored = Vec::from_iter(changes.into_iter().map(|(key, value)| (key, value.unwrap())));
        let files = [("marker".to_owned(), marker_of(300)), ("rows".to_owned(), extend(Vec::new(), &stored))];
        golden::check(&folder("group-slot-1"), &files.into()).unwrap();
        for lost in 0..stored.len() {
            let rest = [&stored[..lost], &stored[lost + 1..]].concat();
            assert!(ReplicaRows::read(rest, 300).is_err(), "the loss of row {lost} goes unnoticed");
        }

        let (mut rows, read) = ReplicaRows::read(stored, 300).unwrap();
        assert_eq!(read, header);
        let mut changed_responses = |header: &ReplicaHeader| {
            rows.changed_nodes.insert(1);
            let changes = rows.update(Uid(5), 300, header).unwrap().into_iter();
            Vec::from_iter(changes.filter(|(key, _)| key[0] == RESPONSE).map(|(_, value)| value))
        };
        assert_eq!(changed_responses(&header), []);
        header.sessions.activate(1).outcomes.clear();
        assert_eq!(changed_responses(&header), [None]);
    }
}
