use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate::sessions::Sessions;
use quorate_log::golden;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

use super::*;
use crate::api::idempotency_key::IdempotencyKey;
use crate::api::member::Uid;
use crate::golden_tests;
use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::decode;
use crate::state::records::header::{FrozenState, read_header, read_whole_header};
use crate::state::records::raft_metadata::MetadataRows;
use crate::state::records::raft_types::{AppliedPosition, NodeConfig};

const HOUR_MS: u64 = 3_600_000;

/// A table, and the log that is applied to it.
#[derive(Clone)]
struct Replica {
    table: IdempotencyTable,
    index: u64,
    /// For the next command.
    terms: Option<KeyTerms>,
    client: Option<u64>,
}

impl Replica {
    fn new() -> Self {
        Self { table: IdempotencyTable::default(), index: 0, terms: Some(KeyTerms::default()), client: None }
    }

    fn before_version_6() -> Self {
        Self { terms: None, ..Self::new() }
    }

    fn propose_with_retention(&mut self, revision: u64, seconds: u32) {
        self.terms =
            Some(KeyTerms { retention: KeyRetention { revision, seconds }, follows_previous: false });
    }

    fn command(&self, key: u64, ms: u64) -> LogCommand {
        let key = IdempotencyKey::new(self.client, &key.to_string()).unwrap();
        let mut command = LogCommand::new(encode(&5_u64).unwrap()).with_key(&key, 9, self.terms).unwrap();
        command.set_stamp(Time::from_millis(ms));
        command
    }

    fn apply(&mut self, key: u64, ms: u64, response: Bytes) -> ApplyReply {
        self.index += 1;
        let at = ApplyPoint { index: self.index, time: None };
        let apply = || Ok::<_, ()>(ApplyReply::Tagged(response).into());
        self.table.apply_once(at, &self.command(key, ms), apply).unwrap().reply
    }

    /// Returns the index of the entry that has applied the request.
    fn send(&mut self, key: u64, ms: u64) -> u64 {
        match self.apply(key, ms, encode(&(self.index + 1)).unwrap()) {
            ApplyReply::Tagged(response) => decode(&response).unwrap(),
            refusal => panic!("{refusal:?}"),
        }
    }

    fn is_applied_again(&mut self, key: u64, ms: u64) -> bool {
        self.send(key, ms) == self.index
    }
}

#[test]
fn the_leader_refuses_keys_until_old_ones_expire_and_no_client_takes_all_memory() {
    let (mut replica, large) = (Replica::new(), Bytes::from(vec![0; 1 << 20]));
    let mut fill = |client, ms| {
        replica.client = client;
        for accepted in 0.. {
            match replica.table.check_room(&replica.command(replica.index, ms), 64 << 20) {
                Ok(()) => drop(replica.apply(replica.index, ms, large.clone())),
                Err(NotAccepted::KeysFull { retry_after }) => {
                    return (accepted, retry_after.as_millis() as u64);
                }
                Err(other) => panic!("{other}"),
            }
        }
        unreachable!()
    };
    assert_eq!(
        [fill(Some(1), 0), fill(Some(2), 1), fill(None, 1)],
        [(48, HOUR_MS + 1), (12, HOUR_MS), (4, HOUR_MS)]
    );
    assert_eq!([fill(Some(1), HOUR_MS), fill(Some(1), HOUR_MS + 1)], [(0, 1), (36, 1)]);

    let kept = |ms| replica.table.usage_at(Time::from_millis(ms)).keys;
    assert_eq!([HOUR_MS + 1, HOUR_MS + 2, 3 * HOUR_MS].map(kept), [52, 36, 0]);
    let retry = replica.command(replica.index - 1, HOUR_MS + 1);
    assert_eq!(replica.table.check_room(&retry, 0), Ok(()));
}

#[test]
fn only_commands_from_before_version_6_are_counted() {
    // One client gets three quarters of the count.
    let mut replica = Replica { client: Some(1), ..Replica::before_version_6() };
    let share = KEYS_MAX / 4 * 3;
    (0..share).for_each(|key| drop(replica.apply(key, 0, Bytes::new())));
    assert_eq!(replica.table.check_room(&replica.command(share, 0), u64::MAX), Err(NotAccepted::TooManyKeys));
    assert_eq!(replica.apply(share, 0, Bytes::new()), ApplyReply::TooManyKeys);

    replica.terms = Some(KeyTerms::default());
    assert_eq!(replica.table.check_room(&replica.command(share, 0), u64::MAX), Ok(()));
    assert!(replica.is_applied_again(share, 0));
}

#[test]
fn a_key_expires_also_behind_many_others() {
    for mut replica in [Replica::new(), Replica::before_version_6()] {
        assert!((0..800).all(|key| replica.is_applied_again(key, 0)));
        assert!(replica.is_applied_again(799, 2 * HOUR_MS));
        assert!(!replica.is_applied_again(799, 2 * HOUR_MS));
    }
}

#[test]
fn a_retry_is_recognized_across_the_raise_of_the_cluster_version() {
    let mut replica = Replica::before_version_6();
    assert_eq!(replica.send(1, 0), 1);
    assert!(!replica.table.needs_version_6());
    replica.terms = Some(KeyTerms::default());
    assert_eq!([replica.send(1, 0), replica.send(2, 0)], [1, 3]);
    assert!(replica.table.needs_version_6());

    // This proposer has not applied the raise yet.
    replica.terms = None;
    assert_eq!(replica.send(2, 0), 3);
}

#[test]
fn the_newest_retention_applies_to_all_keys() {
    let mut replica = Replica::new();
    replica.send(1, 0);
    replica.propose_with_retention(5, 7200);
    assert!(!replica.is_applied_again(1, 2 * HOUR_MS));
    replica.propose_with_retention(4, 1);
    assert!(!replica.is_applied_again(1, 2 * HOUR_MS), "a proposer that lags undoes no setting");
    replica.propose_with_retention(6, 60);
    assert!(replica.is_applied_again(1, 2 * HOUR_MS));

    replica.table = replica.table.renewed(Time::from_millis(0));
    replica.propose_with_retention(0, 3600);
    assert!(!replica.is_applied_again(1, HOUR_MS), "another cluster has other revisions");
}

#[test]
fn the_terms_do_not_count_for_the_size_of_a_command() {
    let sizes = [Replica::new(), Replica::before_version_6()].map(|it| it.command(1, 1).limited_bytes());
    assert_eq!(sizes[0], sizes[1]);
}

/// Random keys, retries and pauses, before and after the raise. Each stored form must give the same table after each batch.
#[test]
fn the_table_agrees_with_a_map_and_with_its_stored_forms() {
    for seed in 0..4 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let (mut replica, mut model, mut rows) =
            (Replica::before_version_6(), BTreeMap::new(), BTreeMap::new());
        let mut ms = 0;
        for batch in 0..120 {
            replica.terms = (batch > 30).then(KeyTerms::default);
            ms += rng.random_range(0..if batch % 50 == 49 { 2 * HOUR_MS } else { HOUR_MS / 8 });
            let stored = replica.table.clone();
            for _ in 0..rng.random_range(0..40) {
                let key = rng.random_range(0..300);
                replica.client = [None, Some(1)][rng.random_range(0..2)];
                let mut response = vec![0; [0, 20, 20, 20, 1500][rng.random_range(0..5)]];
                rng.fill_bytes(&mut response);

                model.retain(|_, (used, _)| *used + HOUR_MS >= ms);
                let (_, expected) =
                    model.entry((replica.client, key)).or_insert((ms, Bytes::from(response.clone())));
                assert_eq!(replica.apply(key, ms, response.into()), ApplyReply::Tagged(expected.clone()));
            }

            let table = &replica.table;
            let mut changes = Vec::new();
            table.write_rows(&stored, &mut changes).unwrap();
            rows.extend(changes);
            let mut rows =
                Vec::from_iter(rows.clone().into_iter().filter_map(|(key, row)| Some((key, row?))));
            let from_rows = IdempotencyTable::read_rows(rows.clone()).unwrap();
            assert_eq!((&from_rows, from_rows.usage()), (table, table.usage()));
            assert!(rows.len() < 2 || rows.pop().is_some() && IdempotencyTable::read_rows(rows).is_err());

            let mut stream = Vec::new();
            table.write_records(&mut stream).unwrap();
            let mut from_stream = table.without_records();
            from_stream.read_records(&mut stream.as_slice()).unwrap();
            assert_eq!(&from_stream, table);
            assert!(!table.is_used() || decode(&encode(table).unwrap()).as_ref() == Ok(table));

            if batch % 7 == 0 {
                replica.table = from_rows;
            }
        }
    }
}

#[test]
fn a_key_takes_at_most_96_bytes_beside_its_response() {
    for response_bytes in [0, 60, 500, 4096] {
        let mut replica = Replica { client: Some(u64::MAX), index: 1 << 40, ..Replica::new() };
        for key in 0..400 {
            let key = IdempotencyKey::new(replica.client, &format!("{key:0255}")).unwrap();
            let mut command = LogCommand::new(Bytes::new()).with_key(&key, u64::MAX, replica.terms).unwrap();
            command.set_stamp(Time::from_millis(1 << 42));
            let apply = || Ok::<_, ()>(ApplyReply::Tagged(vec![0; response_bytes].into()).into());
            replica
                .table
                .apply_once(ApplyPoint { index: replica.index, time: None }, &command, apply)
                .unwrap();
        }
        let bytes = replica.table.usage().bytes / 400;
        assert!(bytes <= 96 + response_bytes as u64, "{bytes}");
    }
}

fn snapshot_of(position: &AppliedPosition) -> Vec<u8> {
    let mut snapshot = Vec::new();
    FrozenState::new(position.clone(), Box::new(|_| Ok(()))).write(&mut snapshot).unwrap();
    snapshot
}

/// Checks the golden files of a position with the key 6 of client 3.
fn check_golden(folder: &str, mut position: AppliedPosition, terms: Option<KeyTerms>) -> AppliedPosition {
    let replica = Replica { client: Some(3), terms, ..Replica::new() };
    let command = replica.command(6, 0);
    let at = ApplyPoint { index: 6, time: Some(Time::from_millis(250)) };
    let apply = || Ok::<_, ()>(ApplyReply::Response(Bytes::from_static(b"done")).into());
    position.extras.keys.apply_once(at, &command, apply).unwrap();

    let rows = MetadataRows::new(Uid(1)).add(&position, &Sessions::default(), BTreeSet::new()).unwrap();
    let rows: Vec<_> = rows.into_iter().map(|(key, row)| (key, row.unwrap())).collect();
    let mut written = BTreeMap::from([
        ("command".to_owned(), encode(&command).unwrap().to_vec()),
        ("snapshot".to_owned(), snapshot_of(&position)),
        ("rows".to_owned(), encode(&rows).unwrap().to_vec()),
    ]);
    if terms.is_some() {
        written.insert("value".to_owned(), encode(&position.extras.keys).unwrap().to_vec());
    }
    let folder = golden_tests::folder(folder);
    golden::check(&folder, &written).unwrap();

    let golden = golden::read(&folder).unwrap();
    assert_eq!(decode::<LogCommand>(&golden["command"]).unwrap().decode(), Ok(5_u64));
    assert_eq!(read_whole_header(&mut golden["snapshot"].as_slice()).unwrap().0, position);
    assert_eq!(MetadataRows::read(decode(&golden["rows"]).unwrap(), Uid(1)).unwrap().position, position);

    // A log-only member stores only this part of a snapshot.
    let snapshot = &golden["snapshot"];
    let header = &snapshot[..8 + u32::from_le_bytes(snapshot[4..8].try_into().unwrap()) as usize];
    assert_eq!(
        read_header::<NodeConfig>(&mut &*header).unwrap().extras.keys,
        position.extras.keys.without_records()
    );
    position
}

#[test]
fn keys_are_written_and_read_as_their_golden_files() {
    let mut empty = AppliedPosition::<NodeConfig>::default().with_extras(golden_tests::used_extras());
    let mut position = check_golden("idempotency-1", empty.clone(), None);
    for version in [ClusterVersion::V4, ClusterVersion::V6] {
        position.extras.version = version;
        assert_eq!(read_whole_header(&mut snapshot_of(&position).as_slice()).unwrap().0, position);
    }

    empty.extras.version = ClusterVersion::V6;
    let retention = KeyRetention { revision: 4, seconds: 60 };
    check_golden("idempotency-2", empty, Some(KeyTerms { retention, follows_previous: false }));
}
