//! Tables sort as a `BTreeSet` of their keys does.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::marker::PhantomData;
use std::net::IpAddr;
use std::ops::{Bound, RangeBounds as _};
use std::path::PathBuf;
use std::time::Duration;

use quorate_node::DiskStateMachine as _;
use quorate_tables::{Error, KEY_BYTES_MAX, Key, Tables, Unordered};
use serde::{Deserialize, Serialize};
use tempfile::tempdir;
use uuid::Uuid;

use crate::one_table::{OneTable, snapshot_of};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Key)]
enum Part {
    Unit,
    Text(String),
    Numbers(i16, u8),
    Named { flag: Option<bool>, letter: char },
    List(Vec<u8>),
    Id(Id),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Key)]
struct Id(Uuid);

type Pairs = OneTable<(Part, u8), ()>;

fn keys() -> BTreeSet<(Part, u8)> {
    let mut parts = vec![Part::Unit];
    parts.extend(["", "\0", "\0\0", "a", "a\0", "a\u{1}", "é"].map(|text| Part::Text(text.to_owned())));
    parts.extend([i16::MIN, -1, 0, i16::MAX].map(|number| Part::Numbers(number, 255)));
    parts.extend([None, Some(false), Some(true)].map(|flag| Part::Named { flag, letter: '✉' }));
    parts.extend([vec![], vec![0], vec![0, 0], vec![255]].map(Part::List));
    parts.extend([0, 256, u128::MAX].map(|id| Part::Id(Id(Uuid::from_u128(id)))));
    parts.into_iter().flat_map(|part| [(part.clone(), 0), (part, 255)]).collect()
}

fn keys_of<K>(rows: impl Iterator<Item = Result<(K, ()), Error>>) -> Vec<K> {
    rows.map(|row| row.unwrap().0).collect()
}

#[test]
fn ranges_and_prefixes_have_the_order_of_the_keys() {
    let folder = tempdir().unwrap();
    let keys = keys();
    let view = Pairs::fill(folder.path(), keys.iter().map(|key| (key.clone(), ()))).unwrap().view();

    for (key, other) in keys.iter().zip(keys.iter().cycle().skip(3)) {
        assert_eq!(view.get(Pairs::TABLE, key).unwrap(), Some(()));
        let prefix = (key.0.clone(),);
        assert_eq!(
            keys_of(view.with_prefix(Pairs::TABLE, &prefix)),
            [0, 255].map(|last| (key.0.clone(), last))
        );

        for bounds in [
            (Bound::Included(key), Bound::Excluded(other)),
            (Bound::Excluded(key), Bound::Included(other)),
            (Bound::Unbounded, Bound::Included(key)),
            (Bound::Excluded(key), Bound::Unbounded),
        ] {
            let mut expected = Vec::from_iter(keys.iter().filter(|key| bounds.contains(*key)).cloned());
            assert_eq!(keys_of(view.range(Pairs::TABLE, bounds)), expected);
            expected.reverse();
            assert_eq!(keys_of(view.range(Pairs::TABLE, bounds).rev()), expected);
        }
    }
}

#[test]
fn a_key_above_the_limit_is_never_stored_and_still_bounds_a_range() {
    type Texts = OneTable<String, ()>;
    let folder = tempdir().unwrap();
    let longest = "k".repeat(KEY_BYTES_MAX - 2);
    let error = Texts::fill(folder.path(), [(longest.clone() + "k", ())]).unwrap_err();
    assert!(error.to_string().contains("48 KiB"), "{error}");

    let view = Texts::fill(folder.path(), [(longest.clone(), ()), ("z".to_owned(), ())]).unwrap().view();
    let huge = longest.repeat(3);
    assert_eq!(view.get(Texts::TABLE, &huge).unwrap(), None);
    assert_eq!(keys_of(view.range(Texts::TABLE, ..&huge)), [longest]);
    assert_eq!(keys_of(view.range(Texts::TABLE, huge..)), ["z"]);
}

/// Checks that keys sort as their `Ord` does, and have the bytes that release 0.1.5 took from serde.
#[track_caller]
fn assert_order_and_bytes<K: Key + Ord + Clone + Debug>(keys: impl IntoIterator<Item = K>) {
    let keys = BTreeSet::from_iter(keys);
    let folders = [tempdir().unwrap(), tempdir().unwrap()];
    let ordered =
        OneTable::<K, ()>::fill(folders[0].path(), keys.iter().map(|key| (key.clone(), ()))).unwrap();
    assert_eq!(keys_of(ordered.view().all(OneTable::<K, ()>::TABLE)), Vec::from_iter(keys.clone()));

    let wrapped = keys.into_iter().map(|key| (Unordered(key), ()));
    let serialized = OneTable::<Unordered<K>, ()>::fill(folders[1].path(), wrapped).unwrap();
    assert_eq!(snapshot_of(&ordered), snapshot_of(&serialized));
}

#[test]
fn the_known_types_keep_their_order_and_their_bytes() {
    assert_order_and_bytes([i128::MIN, -1, 0, i128::MAX]);
    assert_order_and_bytes([Duration::ZERO, Duration::from_nanos(999_999_999), Duration::from_secs(1)]);
    assert_order_and_bytes(["10.0.0.2", "9.0.0.1", "::1", "fe80::1"].map(|ip| ip.parse::<IpAddr>().unwrap()));
    assert_order_and_bytes([None, Some(None), Some(Some(()))]);
    assert_order_and_bytes([Ok(255_u8), Err(false), Ok(0)]);
    assert_order_and_bytes([vec![], vec![vec![]], vec![vec![0_u8]], vec![vec![255], vec![]]]);
    assert_order_and_bytes([BTreeSet::new(), [2_u8, 1].into(), [2].into()]);
    assert_order_and_bytes([[1_u8, 255], [2, 0]].map(Box::new));
    assert_order_and_bytes([&b""[..], b"\0", b"\0\xff", b"\x01"].map(bytes::Bytes::from_static));
}

#[test]
fn derived_keys_keep_their_order_and_their_bytes() {
    macro_rules! keys {
        ($($item:item)*) => {$(#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Key)] $item)*};
    }
    keys! {
        #[serde(rename = "Stored")]
        struct Renamed(u8);
        #[serde(transparent)]
        struct Transparent { number: i8 }
        struct Marked<T>(u8, #[serde(skip)] PhantomData<T>);
        struct Unit;
        #[serde(rename_all = "camelCase")]
        struct Fields { first_part: Renamed, #[serde(rename = "other")] r#type: Transparent, r#in: Unit, marked: Marked<Unit> }
        #[serde(rename_all = "kebab-case", rename_all_fields = "UPPERCASE")]
        enum Nested { NoPart, Parts(Vec<Nested>), OneField { encoder: u8 } }
        #[repr(u8)]
        enum Ascending { Low = 1, Next(u8), High = 1 << 7 }
    }
    let fields = |first, second| Fields {
        first_part: Renamed(first),
        r#type: Transparent { number: second },
        r#in: Unit,
        marked: Marked(3, PhantomData),
    };
    assert_order_and_bytes([fields(1, 0), fields(1, -1), fields(0, 5)]);
    assert_order_and_bytes([
        Nested::NoPart,
        Nested::Parts(vec![Nested::NoPart]),
        Nested::OneField { encoder: 1 },
    ]);
    assert_order_and_bytes([Ascending::High, Ascending::Next(2), Ascending::Low]);
}

#[test]
fn an_unordered_part_keeps_the_prefixes_before_it() {
    type Files = OneTable<(u8, Unordered<PathBuf>), ()>;
    let folder = tempdir().unwrap();
    let keys =
        [(1, "docs/a"), (1, "docs.old"), (2, "")].map(|(user, path)| (user, Unordered(PathBuf::from(path))));
    let view = Files::fill(folder.path(), keys.clone().map(|key| (key, ()))).unwrap().view();

    assert!(keys.iter().all(|key| view.get(Files::TABLE, key).unwrap().is_some()));
    assert_eq!(view.with_prefix(Files::TABLE, &(1,)).count().unwrap(), 2);
}

#[test]
fn an_unordered_key_that_would_lose_a_part_is_rejected() {
    fn assert_rejected<K: Key>(key: K) {
        let folder = tempdir().unwrap();
        let empty = OneTable::<K, ()>::fill(folder.path(), []).unwrap();
        empty.view().get(OneTable::<K, ()>::TABLE, &key).unwrap_err();

        let error = OneTable::<K, ()>::fill(tempdir().unwrap().path(), [(key, ())]).unwrap_err();
        assert!(error.to_string().contains("`rows` cannot be stored"), "{error}");
    }
    #[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Partial {
        stored: u8,
        #[serde(skip)]
        skipped: u8,
    }
    assert_rejected(Unordered(Partial { stored: 1, skipped: 2 }));
    assert_rejected((1, Unordered(BTreeMap::from([(1, 2)]))));
}

/// The file also pins the names and the contents of rows.
#[test]
fn snapshots_keep_their_format() {
    let folders = [tempdir().unwrap(), tempdir().unwrap()];
    let written = Pairs::fill(folders[0].path(), keys().into_iter().map(|key| (key, ()))).unwrap();
    let golden = include_bytes!("golden/snapshot-1");
    assert_eq!(snapshot_of(&written), golden);

    let read = Tables::<Pairs>::open(folders[1].path()).unwrap();
    for end in (0..200).chain([golden.len() - 1]) {
        read.read_snapshot(&mut &golden[..end]).unwrap_err();
    }
    read.read_snapshot(&mut &golden[..]).unwrap();
    assert_eq!(keys_of(read.view().range(Pairs::TABLE, ..)), Vec::from_iter(keys()));
}
