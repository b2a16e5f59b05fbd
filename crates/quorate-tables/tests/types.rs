//! A program that would lose a part of a row is refused, at its start and when it reads a snapshot. No other program is.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::{fs, io};

use quorate_node::DiskStateMachine as _;
use quorate_node::fleet::StorageEngine;
use quorate_tables::{TableMachine, Tables};
use serde::{Deserialize, Serialize};
use tempfile::{TempDir, tempdir};
use uuid::Uuid;

use crate::one_table::{DROPPING, OneTable, RENAMED, snapshot_of};

#[derive(Serialize, Deserialize)]
struct Plain {
    cents: u64,
}

#[derive(Serialize, Deserialize)]
struct Noted {
    #[serde(default)]
    note: String,
    cents: u64,
}

fn noted(note: &str) -> Noted {
    Noted { note: note.to_owned(), cents: 5 }
}

struct Stored {
    folder: TempDir,
    snapshot: Vec<u8>,
}

impl Stored {
    fn new<K: quorate_tables::Key, V: quorate_tables::Value>(rows: impl IntoIterator<Item = (K, V)>) -> Self {
        let folder = tempdir().unwrap();
        let snapshot = snapshot_of(&OneTable::<K, V>::fill(folder.path(), rows).unwrap());
        Self { folder, snapshot }
    }

    fn path(&self) -> &Path {
        self.folder.path()
    }

    /// The results of a start and of a snapshot.
    fn read<M: TableMachine>(&self) -> [Result<(), quorate_node::Failed>; 2] {
        let other = tempdir().unwrap();
        let loaded = Tables::<M>::open(other.path()).unwrap().read_snapshot(&mut &*self.snapshot);
        [Tables::<M>::open(self.path()).map(drop), loaded]
    }

    #[track_caller]
    fn accepts<M: TableMachine>(&self) {
        for result in self.read::<M>() {
            result.unwrap();
        }
    }

    #[track_caller]
    fn refuses<M: TableMachine>(&self, part: &str) {
        for result in self.read::<M>() {
            let error = result.unwrap_err().downcast::<io::Error>().unwrap();
            assert!(error.to_string().contains(part), "{error}");
            assert_eq!(error.kind(), io::ErrorKind::Unsupported, "it must not count as damage");
        }
    }
}

#[test]
fn a_field_may_go_only_while_it_has_its_default_or_on_purpose() {
    Stored::new([(1_u8, noted(""))]).accepts::<OneTable<u8, Plain>>();

    let stored = Stored::new([(1_u8, noted("")), (2, noted("late"))]);
    stored.refuses::<OneTable<u8, Plain>>("`value.note`");
    stored.accepts::<OneTable<u8, Plain, DROPPING>>();
    stored.refuses::<OneTable<u8, Plain>>("`value.note`");
    stored.accepts::<OneTable<u8, Noted>>();
}

#[derive(Serialize, Deserialize)]
struct Team<M> {
    members: BTreeMap<String, M>,
    #[serde(default)]
    owed_cents: u64,
}

fn team(names: impl IntoIterator<Item = String>) -> Team<Noted> {
    Team { members: names.into_iter().map(|name| (name, noted("late"))).collect(), owed_cents: 500 }
}

#[test]
fn a_field_is_dropped_below_any_key_of_a_map() {
    let names = ["ann", "ann@example.org", "", "a[1]", "note"];
    let stored = Stored::new((0_u8..).zip(names.map(|name| team([name.to_owned()]))));
    stored.refuses::<OneTable<u8, Team<Plain>>>("`value.members[].note`");
    stored.accepts::<OneTable<u8, Team<Plain>, DROPPING>>();
}

#[test]
fn many_dropped_fields_hide_no_other_loss() {
    #[derive(Serialize, Deserialize)]
    struct Renamed {
        members: BTreeMap<String, Plain>,
        #[serde(default)]
        debt_cents: u64,
    }
    let stored = Stored::new([(1_u8, team((0..300).map(|number| format!("user {number}"))))]);
    stored.refuses::<OneTable<u8, Renamed, DROPPING>>("`value.owed_cents`");
}

#[test]
fn a_table_may_go_only_without_rows() {
    let stored = Stored::new([(1_u8, noted(""))]);
    stored.refuses::<OneTable<u8, Noted, RENAMED>>("the table `rows`");
    Tables::<OneTable<u8, Noted>>::open(stored.path()).unwrap().destroy(0).unwrap();
    Tables::<OneTable<u8, Noted, RENAMED>>::open(stored.path()).unwrap();
}

#[test]
fn a_key_keeps_its_meaning() {
    macro_rules! keys {
        ($($item:item)*) => {$(#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, quorate_tables::Key)] $item)*};
    }
    keys! {
        struct User(u8);
        struct Team(u8);
        struct Date { year: u8, day: u8 }
        struct Swapped { day: u8, year: u8 }
        enum Kind { Inbox, Sent }
        enum Appended { Inbox, Sent, Spam }
        enum Inserted { Inbox, Spam, Sent }
    }
    let meaning = "the keys of the table `rows`";
    Stored::new([(1_u8, ())]).refuses::<OneTable<u64, ()>>(meaning);
    Stored::new([((User(1), Team(2)), ())]).refuses::<OneTable<(Team, User), ()>>(meaning);
    Stored::new([(Date { year: 1, day: 1 }, ())]).refuses::<OneTable<Swapped, ()>>(meaning);
    Stored::new([(vec![], ()), (vec![1_u16], ())]).refuses::<OneTable<Vec<u32>, ()>>(meaning);
    Stored::new([((1_u8, None), ()), ((1, Some(1_u16)), ())])
        .refuses::<OneTable<(u8, Option<u32>), ()>>(meaning);

    let kinds = Stored::new([(Kind::Inbox, ()), (Kind::Sent, ())]);
    kinds.accepts::<OneTable<Appended, ()>>();
    kinds.refuses::<OneTable<Inserted, ()>>(meaning);
}

#[test]
fn one_value_refuses_a_stricter_type() {
    Stored::new([(1_u8, Uuid::nil().to_string())]).accepts::<OneTable<u8, Uuid>>();
    Stored::new([(1_u8, Uuid::nil().to_string()), (2, "x".to_owned())])
        .refuses::<OneTable<u8, Uuid>>("`rows`");
    Stored::new([(1_u8, 1_u64), (2, 1 << 40)]).refuses::<OneTable<u8, u32>>("`rows`");
    Stored::new([(1_u8, vec![1_u8, 2]), (2, vec![1, 1])]).refuses::<OneTable<u8, BTreeSet<u8>>>("`rows`");
}

#[test]
fn a_lost_untagged_variant_is_refused() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Old {
        Timed { text: String, due: u64 },
        Plain { text: String },
    }
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum New {
        Timed { text: String, due: u64 },
    }
    let rows = [(1_u8, Old::Timed { text: "a".into(), due: 5 }), (2, Old::Plain { text: "b".into() })];
    Stored::new(rows).refuses::<OneTable<u8, New>>("`rows`");
}

#[test]
fn a_renamed_field_is_refused_also_if_all_rows_hold_its_default() {
    #[derive(Serialize, Deserialize)]
    struct Commented {
        comment: Option<String>,
        cents: u64,
    }
    let stored = Stored::new([(1_u8, noted(""))]);
    stored.refuses::<OneTable<u8, Commented>>("`value.note`");
    stored.accepts::<OneTable<u8, Commented, DROPPING>>();
}

#[test]
fn a_row_that_would_be_read_as_another_untagged_variant_is_not_loaded() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Id {
        User(u32),
        Order(u64),
    }
    let fill = |id| OneTable::<u8, Id>::fill(tempdir().unwrap().path(), [(1, id)]).map(drop);
    fill(Id::User(7)).unwrap();
    assert!(fill(Id::Order(7)).unwrap_err().to_string().contains("`rows`"));
}

#[test]
fn a_damaged_or_missing_name_of_the_last_program_admits_no_other() {
    let stored = Stored::new([(1_u8, noted("late"))]);
    let file = stored.path().join("types");
    fs::write(&file, [0; 20]).unwrap();
    stored.refuses::<OneTable<u8, Plain>>("`value.note`");
    fs::remove_file(&file).unwrap();
    stored.refuses::<OneTable<u8, Plain>>("`value.note`");
}

#[test]
fn digests_differ_exactly_if_the_decoded_rows_do() {
    type Reader = Tables<OneTable<u8, HashMap<u8, Noted>>>;
    fn digest<V: quorate_tables::Value>(key: u8, value: impl Fn() -> V) -> u64 {
        let stored = Stored::new([(key, HashMap::<u8, V>::from_iter((0..20).map(|inner| (inner, value()))))]);
        Reader::digest(&Reader::open(stored.path()).unwrap().view(), &mut || Ok(())).unwrap().0.values
    }
    let usual = digest(1, || noted(""));
    assert_eq!(usual, digest(1, || Plain { cents: 5 }));
    assert_ne!(usual, digest(1, || noted("late")));
    assert_ne!(usual, digest(2, || noted("")));
}

#[test]
fn a_key_that_json_would_change_is_dumped_as_it_is_stored() {
    let stored = Stored::new([(None, 1_u8), (Some(None::<u8>), 2)]);
    let mut lines = Vec::new();
    let print = &mut |line: &str| {
        lines.push(line.to_owned());
        Ok(())
    };
    Tables::<OneTable<Option<Option<u8>>, u8>>::dump_tables(&mut &*stored.snapshot, print).unwrap();
    assert_eq!(lines[0], r#"{"table":"rows","key":null,"value":1}"#);
    assert!(lines[1].starts_with(r#"{"table":"rows","cbor":""#), "{lines:?}");
}
