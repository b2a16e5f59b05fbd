//! Entries on real files, without a node. So a test chooses each mark and each step, and can put a command between any two rows.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

mod drawn_entries;
#[path = "../../tests/stock.rs"]
mod stock;

use std::path::PathBuf;
use std::time::Duration;

use quorate_node::disk::{AppliedEntry, Mark};
use quorate_node::events::FeedError;
use tempfile::TempDir;

use self::stock::{Command, EVENTS_KEPT, Item, Items, Maker, Refusal, Release, item, items, v0, v1, v2};
use super::*;
use crate::events::EventRow;
use crate::{Cursor, KEY_BYTES_MAX, Rejection};

/// One member.
struct Replica<M: TableMachine> {
    tables: Tables<M>,
    folder: TempDir,
    index: u64,
}

/// A command, a step, or else a timer.
#[derive(Debug, Clone, Default)]
struct Entry {
    time: Time,
    mark: Option<u32>,
    command: Option<Command>,
    step: Option<MigrationStep>,
}

impl<M: Release> Replica<M> {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        Self { tables: Tables::open(folder.path()).unwrap(), folder, index: 0 }
    }

    /// Applies one batch.
    fn apply(&mut self, entries: Vec<Entry>) -> Vec<Option<M::Response>> {
        let mut responses = Vec::new();
        let run = |apply: ApplyEntry<'_, M>| {
            for Entry { time, mark, command, step } in entries {
                self.index += 1;
                let mark = mark.map(|schema_version| Mark {
                    schema_version,
                    schema_digest: Tables::<M>::schema_digest(schema_version),
                });
                responses.push(apply(
                    AppliedEntry { index: self.index, time, mark, migration_step: step },
                    command,
                )?);
            }
            Ok(Vec::new())
        };
        self.tables.transact(run).unwrap();
        responses
    }

    fn run(&mut self, mark: Option<u32>, command: Command) -> M::Response {
        self.apply(vec![Entry { mark, command: Some(command), ..Entry::default() }]).remove(0).unwrap()
    }

    fn step(&mut self, version: u32, rows: u32) {
        let step = Some(MigrationStep { rows, frees_space: false });
        self.apply(vec![Entry { mark: Some(version), step, ..Entry::default() }]);
    }

    /// Writes steps as a leader does.
    fn migrate(&mut self) -> Option<Migration> {
        while self.tables.migration().unwrap()?.step_version.is_some() {
            self.step(M::SCHEMA_VERSION, self.tables.migration_step().unwrap().rows);
        }
        self.tables.migration().unwrap()
    }

    fn close(self) -> (TempDir, PathBuf, u64) {
        DiskStateMachine::sync(&self.tables).unwrap();
        let path = self.folder.path().to_owned();
        (self.folder, path, self.index)
    }

    fn restart<New: Release>(self) -> Replica<New> {
        let (folder, path, index) = self.close();
        Replica { tables: Tables::open(&path).unwrap(), folder, index }
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut snapshot = Vec::new();
        Tables::<M>::write_snapshot(&self.tables.view(), &mut snapshot).unwrap();
        snapshot
    }

    /// A member that has received a snapshot.
    fn copy<New: Release>(&self) -> Replica<New> {
        let copy = Replica { index: self.index, ..Replica::<New>::new() };
        copy.tables.read_snapshot(&mut &self.snapshot()[..]).unwrap();
        copy
    }

    fn digest(&self) -> (Digest, Option<u64>) {
        Tables::<M>::digest(&self.tables.view(), &mut || Ok(())).unwrap()
    }

    fn items(&self) -> Items {
        items(&self.tables.view())
    }

    fn events(&self, after: u64) -> Result<Vec<(u64, u64)>, FeedError> {
        events::read(&self.tables.view().stored, after, self.index).map(|(events, _)| events)
    }

    fn entries_of(&self, index: &str) -> usize {
        let names = NameRange::of_table(index);
        self.tables.view().stored.range(Section::Indexes, &names.start, names.end.as_deref()).count()
    }
}

fn put(id: u64, sku: impl ToString, tags: &[u8]) -> Command {
    Command::Put(vec![(id, item(sku, tags, 1))])
}

fn with_items(skus: &[&str]) -> Replica<v0::Stock> {
    let mut replica = Replica::<v0::Stock>::new();
    for (id, sku) in (1..).zip(skus) {
        replica.run(Some(0), put(id, sku, &[id as u8 % 2, 7])).unwrap();
    }
    replica
}

#[test]
fn a_refusal_is_rolled_back_from_the_first_marked_entry_on() {
    let mut replica = Replica::<stock::without_index::Stock>::new();
    replica.run(None, Command::Put(vec![(1, item("a", &[], 5))])).unwrap();
    let mut take = |mark| {
        assert_eq!(replica.run(mark, Command::Take(vec![1, 2])), Err(Refusal::OutOfStock(2)));
        replica.items()[&1].count
    };
    assert_eq!([take(None), take(Some(0)), take(None)], [4, 4, 4]);
    assert_eq!(replica.events(2), Ok(vec![]));
}

#[test]
fn a_duplicate_rejects_the_command_but_a_row_may_keep_or_pass_on_its_key() {
    let mut replica = Replica::<v1::Stock>::new();
    replica.run(Some(1), put(1, "a", &[1, 1])).unwrap();
    replica.run(Some(1), put(1, "a", &[2])).unwrap();

    let duplicate = Refusal::Rejected(Rejection::Duplicate { index: "by_sku".to_owned() });
    assert_eq!(
        replica.run(Some(1), Command::Put(vec![(3, item("c", &[], 1)), (2, item("a", &[], 1))])),
        Err(duplicate)
    );
    assert_eq!(replica.items().len(), 1);
    replica.run(Some(1), Command::Put(vec![(1, item("b", &[], 1)), (2, item("a", &[], 1))])).unwrap();

    let long = "k".repeat(2 * KEY_BYTES_MAX);
    let too_long = Refusal::Rejected(Rejection::KeyTooLong { table: "by_sku".to_owned() });
    assert_eq!(replica.run(Some(1), put(4, &long, &[])), Err(too_long));
    assert_eq!(replica.tables.view().get(v1::BY_SKU, &long).unwrap(), None);
    assert_eq!(v1::Stock::check(&replica.tables.view()), ["by_tag", "by_sku", "slugs"]);
}

#[test]
fn a_new_index_is_an_error_until_it_is_filled_and_a_duplicate_names_its_rows() {
    let mut replica = with_items(&["a", "b", "a", "c"]).restart::<v1::Stock>();
    let text = |replica: &Replica<_>| replica.tables.migration().unwrap().unwrap().text;
    assert!(
        text(&replica).starts_with("the unique index `by_sku` waits until all members have schema version 1")
    );
    replica.step(1, 0);
    // The rewrite comes first.
    replica.step(1, 4);
    replica.step(1, 2);
    assert!(text(&replica).starts_with("the unique index `by_sku` has passed 2 rows so far"));

    let failed = replica.migrate().unwrap();
    assert!(
        failed.has_failed && failed.text.contains("at the rows 1 and 3 of the table `items`"),
        "{failed:?}"
    );
    let error = replica.tables.view().get(v1::BY_SKU, &"b".to_owned()).unwrap_err();
    assert_eq!(error.into_rejection().unwrap(), Rejection::IndexNotReady { index: "by_sku".to_owned() });
    assert!(replica.tables.view().all(v1::BY_SKU).count().is_err());

    replica.run(Some(1), put(1, "z", &[])).unwrap();
    assert_eq!(replica.migrate(), None);
    assert_eq!(v1::Stock::check(&replica.tables.view()), ["by_tag", "by_sku", "slugs"]);
}

#[test]
fn the_last_step_covers_the_rows_that_commands_in_flight_append() {
    let mut replica = with_items(&["a", "b"]).restart::<v1::Stock>();
    for id in 3..6 {
        let step = replica.tables.migration_step().unwrap();
        replica.run(Some(1), put(id, id, &[])).unwrap();
        replica.step(1, step.rows);
    }
    assert_eq!(replica.tables.migration().unwrap(), None);
}

#[test]
fn the_digest_of_a_schema_version_stays() {
    let digests = [0, 1].map(Tables::<v1::Stock>::schema_digest);
    assert_eq!([0, 1].map(Tables::<v2::Stock>::schema_digest), digests);
    assert_eq!(digests, [Some(3_837_520_866), Some(2_245_306_394)]);
}

#[test]
fn a_rewrite_runs_in_a_state_that_skips_its_versions() {
    let mut replica = with_items(&["A", "B"]).copy::<v2::Stock>();
    assert_eq!(replica.migrate(), None);
    assert_eq!(replica.items()[&2].slug.as_deref(), Some("b"));
}

#[test]
fn an_index_has_pages_in_both_directions() {
    let view = with_items(&["a", "b", "c", "d", "e"]).tables.view();
    for (is_backward, expected) in [(false, [vec![1, 3], vec![5]]), (true, [vec![5, 3], vec![1]])] {
        let mut cursor: Option<Cursor> = None;
        for ids in expected {
            let rows = view.with_key(v0::BY_TAG, &1);
            let page = if is_backward { rows.rev() } else { rows }.page(cursor, 2).unwrap();
            assert_eq!(Vec::from_iter(page.rows.iter().map(|(id, _)| *id)), ids);
            cursor = page.next;
        }
        assert_eq!(cursor, None);
    }
    assert_eq!(view.range(v0::BY_TAG, 1..).count().unwrap(), 8);
    assert_eq!(view.first(v0::BY_TAG).unwrap().unwrap().0, 2);
}

#[test]
fn a_program_with_other_indexes_is_refused_with_the_remedy() {
    fn assert_refused<M: Release>(remedy: &str) {
        let old = with_items(&["a"]);
        let snapshot = old.snapshot();
        let (_folder, path, _) = old.close();
        let empty = tempfile::tempdir().unwrap();
        let loaded =
            Tables::<M>::open(empty.path()).and_then(|tables| tables.read_snapshot(&mut &snapshot[..]));
        for error in [Tables::<M>::open(&path).unwrap_err(), loaded.unwrap_err()] {
            assert!(error.to_string().contains(remedy), "{error}");
        }
    }
    assert_refused::<stock::without_since::Stock>(
        "lack the unique index `by_sku`. If it is new, declare it with `.since(1)`",
    );
    assert_refused::<stock::without_version::Stock>("set `TableMachine::SCHEMA_VERSION` to at least that");
    assert_refused::<stock::without_index::Stock>("lacks the index `by_tag`");
    assert_refused::<stock::made_unique::Stock>("lacks the index `by_tag`");
}

#[test]
fn rows_of_0_1_5_need_a_version_for_a_new_index_but_their_backup_does_not() {
    let mut old = Replica::<stock::without_index::Stock>::new();
    old.run(None, put(1, "a", &[3])).unwrap();
    assert_eq!(old.snapshot()[15], 1, "0.1.5 reads this format");
    assert_eq!(v0::Stock::check(&old.copy::<v0::Stock>().tables.view()), ["by_tag"]);

    let (_folder, path, _) = old.close();
    assert!(Tables::<v0::Stock>::open(&path).unwrap_err().to_string().contains("`.since(1)`"));
}

#[test]
fn an_ambiguous_row_is_rejected_except_in_an_entry_of_0_1_5() {
    let put = |id| Command::Put(vec![(id, Item { maker: Some(Maker::Company(7)), ..item("a", &[], 1) })]);
    let mut replica = Replica::<v0::Stock>::new();
    replica.run(None, put(1)).unwrap();

    let rejection = Rejection::Unstorable { table: "items".to_owned() };
    assert_eq!(replica.run(Some(0), put(2)), Err(Refusal::Rejected(rejection)));
    assert_eq!(Vec::from_iter(replica.copy::<v0::Stock>().items().into_keys()), [1]);
}

#[test]
fn events_are_kept_by_their_count_and_end_with_a_restore() {
    let mut replica = Replica::<v0::Stock>::new();
    replica.run(Some(0), Command::Put(vec![(1, item("a", &[], 1000))])).unwrap();
    assert_eq!(replica.events(0), Ok(vec![]));
    for _ in 0..EVENTS_KEPT {
        replica.run(Some(0), Command::Take(vec![1, 1])).unwrap();
    }

    let replica = replica.copy::<v0::Stock>().restart::<v0::Stock>();
    let Err(FeedError::Missed { oldest, .. }) = replica.events(0) else { panic!("old events are dropped") };
    let kept = replica.events(oldest).unwrap();
    assert!((100..=106).contains(&kept.len()), "{}", kept.len());
    assert_eq!(kept[..2], [(oldest + 1, 1); 2]);

    replica.tables.restored(5000).unwrap();
    assert_eq!(replica.events(oldest), Err(FeedError::Missed { after: oldest, oldest: 5000 }));
    assert_eq!(events::rows_after(&replica.tables.view().stored, 0).count(), 0);
}

#[test]
fn events_are_kept_by_their_age_or_their_size() {
    for (retention, oldest) in [(Retention::Time(Duration::from_secs(32)), 66), (Retention::Bytes(5000), 95)]
    {
        let mut rows = Replica::<v0::Stock>::new().tables.view().stored;
        EventLog::after(0).write(&mut rows).unwrap();
        for index in 1..100 {
            let encoded = quorate_codec::encode(&vec!["x".repeat(1100)]).unwrap();
            let row = EventRow::new(index, Time::from_millis(index * 1000), 1, &encoded.bytes);
            EventLog::append(&mut rows, vec![row], retention).unwrap();
        }
        assert_eq!(events::read::<String>(&rows, 0, 99), Err(FeedError::Missed { after: 0, oldest }));
        assert_eq!(events::read::<String>(&rows, oldest, 99).unwrap().0.len() as u64, 99 - oldest);
        assert!(matches!(events::read::<u64>(&rows, oldest, 99), Err(FeedError::Unreadable { .. })));
    }
}

/// It has an index that is ready, one that has failed, a rewrite, and events. `REWRITE=1` writes it.
#[test]
fn the_golden_snapshot_of_format_2_is_read_and_no_damage_to_it_panics() {
    let mut replica = with_items(&["a", "b", "a", "c"]).restart::<v1::Stock>();
    replica.run(Some(1), Command::Take(vec![2])).unwrap();
    replica.step(1, 4);
    replica.step(1, 4);
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/snapshot-2");
    if std::env::var_os("REWRITE").is_some() {
        std::fs::write(&path, replica.snapshot()).unwrap();
    }
    let golden = std::fs::read(path).unwrap();
    assert_eq!(replica.snapshot(), golden);

    let read = Replica { index: replica.index, ..Replica::<v1::Stock>::new() };
    read.tables.read_snapshot(&mut &golden[..]).unwrap();
    assert_eq!((read.digest(), read.events(0)), (replica.digest(), Ok(vec![(5, 2)])));

    let entries = read.tables.view().stored.range(Section::Indexes, &[], None).map(Result::unwrap);
    let entries = Vec::from_iter(entries.map(|entry| (entry.key.to_vec(), entry.value.to_vec())));
    let position = crate::key::position_of(&crate::key::row_name("items", &2_u64).unwrap().unwrap()).to_vec();
    assert!(entries.contains(&(b"by_sku\0b\0\0".to_vec(), position.clone())), "{entries:?}");
    assert!(entries.contains(&([b"by_tag\0\x07", &position[..]].concat(), position)), "{entries:?}");

    for at in 0..golden.len() {
        assert!(read.tables.state(1 + at as u64, 0).read_snapshot(&mut &golden[..at]).is_err());
        let mut changed = golden.clone();
        changed[at] ^= 3;
        let state = read.tables.state(10_000 + at as u64, 0);
        if state.read_snapshot(&mut &changed[..]).is_ok() {
            drop((state.migration(), state.migration_step()));
        }
    }
}
