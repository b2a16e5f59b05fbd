//! Encodes the Raft metadata of a state on disk as rows: the applied position, the members, the sessions of clients, and the idempotency
//! keys. The application stores them in the transaction of their batch; `CurrentStore::apply` says why.
//!
//! Each batch of commands adds a row with the position after it, and with the sessions that it changed. So a small command
//! writes little, however many sessions there are. When most sessions in the rows are outdated, a batch also copies the live sessions of
//! the oldest rows into its own row, and deletes those rows.
//!
//! The groups of a fleet share [`KeyRows`], and the limit that `ClientSessions` applies to a table that was read. Their released format
//! has one row for each session instead of one for each batch; see `fleet/store/replica_state/rows.rs`.

use std::collections::{BTreeSet, VecDeque};
use std::io;

use quorate::sessions::Sessions;

use crate::api::member::Uid;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::{SessionReply, decode, encode, invalid};
use crate::state::application::disk_state_machine::{Failed, RaftMetadataChanges};
use crate::state::records::idempotency::{IdempotencyTable, ROW_PREFIX};
use crate::state::records::raft_types::{AppliedPosition, NodeTypes};
use crate::state::records::replicated_metadata::TimeAndMetadata;
use crate::state::records::settings::ClusterSettings;

/// The newest format version of a row. It has the content of version 3, and means cluster version 6.
pub(crate) const ROW_FORMAT: u32 = 7;

/// The same for cluster version 5.
const ROW_FORMAT_V5: u32 = 6;

/// The same for cluster version 4.
const ROW_FORMAT_V4: u32 = 5;

/// This format version has the content of version 3, and says that there are rows of idempotency keys.
const ROW_FORMAT_KEYS: u32 = 4;

/// The format version of a row with *extras*: the cluster time and the replicated metadata.
const ROW_FORMAT_EXTRAS: u32 = 3;

/// The format version of a row with settings of the cluster, but without extras.
const ROW_FORMAT_SETTINGS: u32 = 2;

/// The format version of a row without settings of the cluster.
const ROW_FORMAT_PLAIN: u32 = 1;

/// The client and the number of a session.
pub(crate) type SessionKey = (u64, u32);

/// The key and the value of a row.
pub(crate) type Row = (Vec<u8>, Vec<u8>);

/// The Raft metadata of a store, decoded from all its rows.
pub(crate) struct RaftMetadata<C: NodeTypes> {
    pub(crate) position: AppliedPosition<C>,
    pub(crate) sessions: Sessions<SessionReply>,
    pub(crate) rows: MetadataRows,
}

/// The rows in the storage engine, without their content.
#[derive(Debug)]
pub(crate) struct MetadataRows {
    /// The data directory to which the state belongs.
    owner: Uid,
    /// From the oldest to the newest.
    rows: VecDeque<MetadataRow>,
    /// The number of rows plus the number of sessions in them. Old rows are compacted at about twice the size of the session table.
    weight: usize,
    /// The size of all rows. Old rows are also compacted above four times the table's limit, because they hold the tagged replies that
    /// the table has emptied since.
    bytes: usize,
    keys: KeyRows,
}

#[derive(Debug)]
struct MetadataRow {
    /// The index after the last entry of the batch.
    end: u64,
    bytes: usize,
    sessions: BTreeSet<SessionKey>,
}

impl MetadataRow {
    fn weight(&self) -> usize {
        self.sessions.len().saturating_add(1)
    }
}

impl MetadataRows {
    pub(crate) fn new(owner: Uid) -> Self {
        Self { owner, rows: VecDeque::new(), weight: 0, bytes: 0, keys: KeyRows::default() }
    }

    pub(crate) fn owner(&self) -> Uid {
        self.owner
    }

    /// The Raft metadata of a batch that ends at `position` and has changed these sessions of the table.
    pub(crate) fn add<C: NodeTypes>(
        &mut self,
        position: &AppliedPosition<C>,
        table: &Sessions<SessionReply>,
        mut sessions: BTreeSet<SessionKey>,
    ) -> Result<RaftMetadataChanges, Failed> {
        let end = position.applied.as_ref().map_or(0, |applied| applied.index.saturating_add(1));
        let weight_max = table.len().saturating_add(1).saturating_mul(2);
        let mut changes = RaftMetadataChanges::new();
        let bytes_max = table.response_bytes_max().saturating_mul(4);
        while (self.weight.saturating_add(sessions.len()) >= weight_max || self.bytes > bytes_max)
            && let Some(oldest) = self.rows.pop_front()
        {
            debug_assert!(
                self.weight >= oldest.weight() && self.bytes >= oldest.bytes,
                "each row is counted"
            );
            self.weight = self.weight.saturating_sub(oldest.weight());
            self.bytes = self.bytes.saturating_sub(oldest.bytes);
            let is_latest = |(client, session): &SessionKey| {
                table.applied_at(*client, *session).is_some_and(|index| index < oldest.end)
            };
            changes.push((key(oldest.end), None));
            sessions.extend(oldest.sessions.into_iter().filter(is_latest));
        }
        let row = encode_row(self.owner, position, &table.part(sessions.iter().copied()))?;
        self.push(MetadataRow { end, bytes: row.len(), sessions });
        changes.push((key(end), Some(row)));
        self.keys.update(position.extras.keys.clone(), &mut changes)?;
        Ok(changes)
    }

    /// Reads all rows of a state. It belongs to the data directory `owner`.
    ///
    /// # Errors
    ///
    /// `InvalidData` if rows are missing or damaged.
    pub(crate) fn read<C: NodeTypes>(mut stored: Vec<Row>, owner: Uid) -> io::Result<RaftMetadata<C>> {
        let keys = KeyRows::split_off(&mut stored);
        let mut metadata: Option<RaftMetadata<C>> = None;
        for (key, value) in stored {
            let end = key
                .try_into()
                .map(u64::from_be_bytes)
                .map_err(|_| invalid("a row of Raft metadata has a wrong key"))?;
            let (found, position, sessions) = decode_row::<C>(&value)?;
            if found != owner {
                return Err(io::Error::other(format!(
                    "the state belongs to the data directory {found}, not to {owner}; put it back there, or remove it"
                )));
            }
            let row = MetadataRow { end, bytes: value.len(), sessions: sessions.keys().collect() };
            let metadata = match &mut metadata {
                Some(metadata) => {
                    metadata.sessions.absorb(sessions);
                    metadata.position = position;
                    metadata
                }
                None => metadata.insert(RaftMetadata { position, sessions, rows: Self::new(owner) }),
            };
            metadata.rows.push(row);
        }
        let mut metadata = metadata.ok_or_else(|| invalid("the state has lost its Raft metadata"))?;
        metadata.rows.keys = KeyRows::read(keys)?;
        metadata.position.extras.keys = metadata.rows.keys.table();
        Ok(metadata)
    }

    fn push(&mut self, row: MetadataRow) {
        self.weight = self.weight.saturating_add(row.weight());
        self.bytes = self.bytes.saturating_add(row.bytes);
        self.rows.push_back(row);
    }
}

/// The idempotency keys as they are stored in rows.
#[derive(Debug, Default)]
pub(crate) struct KeyRows(IdempotencyTable);

impl KeyRows {
    /// Sorts the rows of a state, and takes out those of the idempotency keys.
    pub(crate) fn split_off(stored: &mut Vec<Row>) -> Vec<Row> {
        // The key of a batch is a log index, which may begin with any byte.
        let is_other = |(key, _): &Row| key.first() != Some(&ROW_PREFIX) || key.len() == size_of::<u64>();
        stored.sort_unstable();
        stored.split_off(stored.partition_point(is_other))
    }

    /// Call this after the format of the other rows is checked. A newer format would otherwise look like damage.
    pub(crate) fn read(rows: Vec<Row>) -> io::Result<Self> {
        IdempotencyTable::read_rows(rows).map(Self)
    }

    pub(crate) fn table(&self) -> IdempotencyTable {
        self.0.clone()
    }

    /// Adds the changes that bring the rows up to `table`.
    pub(crate) fn update(
        &mut self,
        table: IdempotencyTable,
        changes: &mut RaftMetadataChanges,
    ) -> Result<(), String> {
        table.write_rows(&self.0, changes)?;
        self.0 = table;
        Ok(())
    }
}

/// The key of a row. Big-endian, so that keys sort by log index.
fn key(end: u64) -> Vec<u8> {
    end.to_be_bytes().to_vec()
}

/// Encodes a row: the format version, and then like the header of a snapshot, with the owner first.
pub(crate) fn encode_row<C: NodeTypes>(
    owner: Uid,
    position: &AppliedPosition<C>,
    sessions: &Sessions<SessionReply>,
) -> Result<Vec<u8>, String> {
    let (settings, extras) = (&position.members.settings, &position.extras);
    let (format, row) = if *extras != TimeAndMetadata::default() {
        let format = match extras.version {
            ClusterVersion::V6 => ROW_FORMAT,
            ClusterVersion::V5 => ROW_FORMAT_V5,
            ClusterVersion::V4 => ROW_FORMAT_V4,
            _ if extras.keys.is_used() => ROW_FORMAT_KEYS,
            _ => ROW_FORMAT_EXTRAS,
        };
        (format, encode(&(owner, position, settings, extras, sessions))?)
    } else if settings.is_default() {
        (ROW_FORMAT_PLAIN, encode(&(owner, position, sessions))?)
    } else {
        (ROW_FORMAT_SETTINGS, encode(&(owner, position, settings, sessions))?)
    };
    Ok([&format.to_le_bytes()[..], &row].concat())
}

pub(crate) fn decode_row<C: NodeTypes>(
    row: &[u8],
) -> io::Result<(Uid, AppliedPosition<C>, Sessions<SessionReply>)> {
    let (format, row) =
        row.split_first_chunk().ok_or_else(|| invalid("a row of Raft metadata is too short"))?;
    let format = u32::from_le_bytes(*format);
    let decoded = match format {
        ROW_FORMAT_PLAIN => decode(row),
        ROW_FORMAT_EXTRAS..=ROW_FORMAT => {
            let version = match format {
                ROW_FORMAT => ClusterVersion::V6,
                ROW_FORMAT_V5 => ClusterVersion::V5,
                ROW_FORMAT_V4 => ClusterVersion::V4,
                _ => ClusterVersion::V3,
            };
            decode::<(Uid, AppliedPosition<C>, ClusterSettings, TimeAndMetadata, Sessions<SessionReply>)>(row)
                .map(|(owner, position, settings, extras, sessions)| {
                    (
                        owner,
                        position.with_settings(settings).with_extras(TimeAndMetadata { version, ..extras }),
                        sessions,
                    )
                })
        }
        ROW_FORMAT_SETTINGS => decode::<(Uid, AppliedPosition<C>, ClusterSettings, Sessions<SessionReply>)>(
            row,
        )
        .map(|(owner, position, settings, sessions)| (owner, position.with_settings(settings), sessions)),
        _ => {
            return Err(io::Error::other(format!(
                "the Raft metadata has format {format}, this version reads up to {ROW_FORMAT}; run the version that wrote it, or a \
                 newer one"
            )));
        }
    };
    decoded.map_err(|cause| invalid(format!("a row of Raft metadata cannot be read: {cause}")))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate::sessions::{Lookup, RequestId};
    use quorate_log::golden;

    use super::*;
    use crate::api::attributes::Attributes;
    use crate::golden_tests;
    use crate::state::application::command::ApplyReply;
    use crate::state::records::client_sessions::{ClientSessions, record_reply};
    use crate::state::records::raft_types::{LogId, NodeConfig};

    const OWNER: Uid = Uid(7);

    fn position(index: u64) -> AppliedPosition {
        let leader_id = quorate::vote::leader_id_adv::LeaderId { term: 1, node_id: 1 };
        AppliedPosition {
            applied: Some(LogId::<NodeConfig> { leader_id, index }),
            ..AppliedPosition::default()
        }
    }

    fn store(stored: &mut BTreeMap<Vec<u8>, Vec<u8>>, changes: RaftMetadataChanges) {
        for (key, value) in changes {
            match value {
                Some(value) => stored.insert(key, value),
                None => stored.remove(&key),
            };
        }
    }

    fn read(stored: &BTreeMap<Vec<u8>, Vec<u8>>) -> io::Result<RaftMetadata<NodeConfig>> {
        MetadataRows::read(stored.clone().into_iter().collect(), OWNER)
    }

    /// Applies the request of a session at this index.
    fn request(table: &mut Sessions<SessionReply>, session: u32, index: u64) -> SessionKey {
        let id = RequestId { client: 9, session, number: index, after: index - 1 };
        let Lookup::New(new) = table.look_up(index, id) else { panic!("{index}") };
        new.applied(ApplyReply::Response(vec![index as u8; 3].into()).into(), 40);
        (9, session)
    }

    #[test]
    fn the_rows_hold_the_whole_table_and_not_much_more() {
        let (mut rows, mut table) = (MetadataRows::new(OWNER), Sessions::with_limits(50, 10_000));
        let (mut stored, mut index) = (BTreeMap::new(), 0);
        for batch in 0..2_000_u64 {
            // Some sessions are used often, others rarely. At the end, they are all idle.
            let size = if batch < 1_800 { batch * 7 % 5 } else { 0 };
            let changed = (0..size).map(|number| {
                index += 1;
                let session = if number == 0 { batch * 13 % 90 } else { number };
                request(&mut table, session as u32, index)
            });
            let changed = changed.collect();
            index += 1;
            store(&mut stored, rows.add(&position(index), &table, changed).unwrap());
            let metadata = read(&stored).unwrap();
            assert_eq!((metadata.position, &metadata.sessions), (position(index), &table), "{batch}");
            assert_eq!((metadata.rows.weight, metadata.rows.rows.len()), (rows.weight, rows.rows.len()));
            assert!(rows.weight <= 2 * (table.len() + 1) + 5, "{} for {}", rows.weight, table.len());
            if batch % 100 == 0 {
                rows = metadata.rows;
            }
        }
    }

    #[test]
    fn the_rows_do_not_keep_all_replies_that_the_table_has_emptied() {
        let (mut rows, mut stored) = (MetadataRows::new(OWNER), BTreeMap::new());
        let mut table = ClientSessions::from(Sessions::with_limits(200, 10_000));
        for index in 1..100 {
            let id = RequestId { client: index, session: 0, number: 1, after: 0 };
            record_reply(&mut table, (index, id), ApplyReply::Tagged(vec![3; 3000].into()).into());
            store(&mut stored, rows.add(&position(index), &table, [(index, 0)].into()).unwrap());
        }
        assert!(stored.values().map(Vec::len).sum::<usize>() < 50_000);
        let restarted = ClientSessions::from(read(&stored).unwrap().sessions);
        assert!(restarted.keys().eq(table.keys()));
        assert!(restarted.local_bytes() <= 10_000);
    }

    #[test]
    fn lost_damaged_and_foreign_rows_are_not_taken_for_an_empty_state() {
        let lost = read(&BTreeMap::new()).err().unwrap();
        assert_eq!(lost.kind(), io::ErrorKind::InvalidData);
        let mut stored = BTreeMap::new();
        let changes =
            MetadataRows::new(Uid(8)).add(&position(5), &Sessions::default(), BTreeSet::new()).unwrap();
        store(&mut stored, changes);
        let foreign = read(&stored).err().unwrap();
        assert!(foreign.kind() != io::ErrorKind::InvalidData && foreign.to_string().contains("belongs to"));
        for value in stored.values_mut() {
            value.pop();
        }
        assert_eq!(read(&stored).err().unwrap().kind(), io::ErrorKind::InvalidData);
        stored.values_mut().for_each(|value| value[0] = 9);
        let newer = read(&stored).err().unwrap();
        assert!(newer.kind() != io::ErrorKind::InvalidData && newer.to_string().contains("format 9"));
    }

    #[test]
    fn the_rows_of_every_version_are_read() {
        let (mut rows, mut table) = (MetadataRows::new(OWNER), Sessions::default());
        let session = request(&mut table, 3, 6);
        let zone = Attributes { zone: "b".to_owned(), ..Attributes::default() };
        let set = position(6).with_settings(ClusterSettings::default().with(2, zone));
        let timed = set.clone().with_extras(golden_tests::used_extras());
        for (format, position) in
            [(ROW_FORMAT_PLAIN, position(6)), (ROW_FORMAT_SETTINGS, set), (ROW_FORMAT_EXTRAS, timed)]
        {
            let changes = rows.add(&position, &table, [session].into()).unwrap();
            let row = changes.into_iter().find_map(|(_, value)| value).unwrap();
            let folder = golden_tests::folder(&format!("note-{format}"));
            golden::check(&folder, &[("note".to_owned(), row)].into()).unwrap();
            let golden = golden::read(&folder).unwrap();
            let (owner, found, sessions) = decode_row::<NodeConfig>(&golden["note"]).unwrap();
            assert_eq!((owner, found, &sessions), (OWNER, position, &table));
        }
    }
}
