//! Tests of tracing, comparing and scanning, on types with serde's attributes.
#![allow(dead_code)]

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU64;

use serde::de::Error as _;

use super::*;
use Format::{Json, Postcard};

macro_rules! types {
    ($($item:item)*) => { $(#[derive(Serialize, Deserialize)] $item)* };
}

/// Rejects every value, or panics at it.
#[derive(Serialize)]
struct Picky<const PANICS: bool>;

impl<'de, const PANICS: bool> Deserialize<'de> for Picky<PANICS> {
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        assert!(String::deserialize(input)?.is_empty() || !PANICS);
        Err(D::Error::custom("invalid"))
    }
}

types! {
    enum Two { Add(u64), Sub(u64) }
    enum Three { Add(u64), Sub(u64), Mul(u64) }
    struct Pair<A, B> { a: A, b: B }
    struct Grown(u8, u8, #[serde(default)] u8);
    struct Wrapped<T>(T);
    enum Tree<T> { Both(Box<Tree<T>>, Box<Tree<T>>, T), Leaf }
}

fn difference<Old: DeserializeOwned, New: DeserializeOwned>(format: Format) -> String {
    let comparison = compare::compare(&Schema::of::<Old>(format), &Schema::of::<New>(format));
    comparison.differences.into_iter().next().map(|first| first.text).unwrap_or_default()
}

#[test]
fn changes_that_read_the_same_make_no_difference() {
    types! {
        enum Renamed {
            #[serde(alias = "Add", alias = "Zz")] Plus(Box<u64>),
            Sub(Wrapped<u64>),
            #[serde(skip)] Local,
            #[serde(other)] Other,
        }
        enum Retired { Add { amount: u64 }, SubV1(u64), Sub(u64) }
        enum Succeeded { Add(u64), PlainSub(u64), Sub(u64, String) }
        struct Reordered { #[serde(default)] c: u8, d: Option<u8>, #[serde(alias = "b")] z: u8, a: u8 }
        struct Flat { #[serde(flatten)] all: Pair<u8, u8> }
        #[serde(tag = "t", content = "c")] enum Adjacent { A(u8) }
        #[serde(tag = "t")] enum Internal { A }
        #[serde(untagged)] enum Untagged { A(u8) }
    }
    let differences = [
        difference::<Two, Renamed>(Postcard),
        difference::<Two, Renamed>(Json),
        difference::<Two, Retired>(Postcard),
        difference::<Two, Succeeded>(Postcard),
        difference::<(u8, u8), Grown>(Json),
        difference::<(u8, u64, std::ffi::CString), Pair<u8, Pair<u64, Vec<u8>>>>(Postcard),
        difference::<Vec<(u8, Two)>, BTreeMap<u8, Three>>(Postcard),
        difference::<Tree<Two>, Tree<Three>>(Postcard),
        difference::<Pair<u8, u8>, Reordered>(Json),
        difference::<Pair<u8, u8>, Flat>(Json),
        difference::<(Adjacent, Internal), (Untagged, Two)>(Json),
        difference::<(Picky<true>, u8), (Picky<true>, bool)>(Postcard),
    ];
    assert_eq!(differences, [""; 12]);
}

#[test]
fn a_difference_names_its_place() {
    types! {
        enum Shifted { Sub(u64) }
        struct Swapped { b: u8, a: u8 }
        struct More { a: u8, b: u8, c: u8 }
    }
    type Behind<T> = Pair<Picky<false>, (NonZeroU64, IpAddr, Wrapped<u8>, Wrapped<Tree<T>>)>;
    for (found, expected) in [
        (difference::<Two, Shifted>(Postcard), "variant `Command::Sub` moved from position 1 to 0"),
        (difference::<Pair<u8, u8>, Swapped>(Postcard), "field `Command.a` moved from position 0 to 1"),
        (difference::<Pair<u8, u8>, More>(Postcard), "field `Command.c` was added"),
        (difference::<Pair<u8, u8>, More>(Json), "field `Command.c` is new, and has no default or alias"),
        (difference::<More, Swapped>(Json), "field `Command.c` is missing"),
        (
            difference::<Behind<u64>, Behind<i64>>(Postcard),
            "`Command.b::Both` changed its type from u64 to i64",
        ),
        (difference::<Behind<Three>, Behind<Two>>(Json), "variant `Command.b::Both::Mul` is missing"),
    ] {
        assert_eq!(found, expected);
    }
}

#[test]
fn a_type_with_more_or_fewer_values_is_a_change() {
    for found in [
        difference::<u32, u64>(Postcard),
        difference::<Vec<u8>, String>(Postcard),
        difference::<String, Vec<u8>>(Postcard),
        difference::<u64, f32>(Json),
        difference::<u8, Option<u8>>(Json),
        difference::<(u8, u8), (u8, u8, u8)>(Json),
        difference::<Vec<u8>, (u8, u8)>(Json),
        difference::<String, Two>(Json),
        difference::<BTreeMap<String, u8>, Pair<u8, u8>>(Json),
    ] {
        assert!(found.starts_with("`Command` changed its type"), "{found}");
    }
}

#[test]
fn a_json_field_keeps_its_default() {
    types! {
        struct Lenient { a: u8, #[serde(default)] b: u8 }
    }
    assert_eq!(difference::<Lenient, Pair<u8, u8>>(Json), "field `Command.b` has lost its default");
    assert_eq!(difference::<Grown, (u8, u8, u8)>(Json), "field `Command.2` has lost its default");
}

#[test]
fn fields_do_not_swap_on_their_way_into_a_struct() {
    types! {
        struct Swapped { b: u8, a: u8 }
        struct Grouped<T> { both: T }
    }
    assert_eq!(difference::<Pair<u8, u8>, Grouped<Pair<u8, u8>>>(Postcard), "");
    assert_eq!(
        difference::<Pair<u8, u8>, Grouped<Swapped>>(Postcard),
        "field `Command.a` moved from position 0 to 1"
    );
}

#[test]
fn a_rename_hides_no_move() {
    types! {
        struct Swapped { b: u8, a: u8 }
        struct Route { route: Pair<u8, u8> }
        struct Path<T> { path: T }
        enum Word { Add(u64), Deprecated(u64), Sub(u64) }
        enum Newer { Add(u64), SubV2(u64), Sub(u64) }
        enum Changed { Add(u64), Mul(u64), Sub(u64, String) }
        enum Once { SubV1(u64), Sub(u64) }
        enum Twice { SubV1(u64), SubV2(u64), Sub(u64) }
    }
    for found in [
        difference::<Route, Path<Swapped>>(Postcard),
        difference::<Two, Word>(Postcard),
        difference::<Two, Changed>(Postcard),
        difference::<Two, Newer>(Postcard),
    ] {
        assert!(found.contains("moved"), "{found}");
    }
    assert_eq!(difference::<Route, Path<Pair<u8, u8>>>(Postcard), "");
    assert_eq!(difference::<Once, Twice>(Postcard), "");
}

fn uses<T: Serialize + DeserializeOwned>(format: Format, command: &T, name: &str) -> bool {
    let schema = Schema::of::<T>(format);
    let wanted = schema.elements().into_iter().filter(|element| element.name() == name);
    let scanner = scan::Scanner::new(&schema, wanted.map(|element| (element, false)).collect()).unwrap();
    !scanner.scan(&schema, &format.encode(command).unwrap(), scan::CommandDecoder::of::<T>()).is_empty()
}

#[test]
fn a_large_number_does_not_hide_a_new_json_field() {
    types! {
        struct Payment { id: u128, #[serde(default)] fee: u8 }
    }
    assert_eq!([0, 5].map(|fee| uses(Json, &Payment { id: u128::MAX, fee }, "fee")), [false, true]);
}

#[test]
fn an_unnamed_json_field_is_new_also_with_its_default() {
    assert_eq!(difference::<Grown, (u8, u8)>(Json), "field `Command.2` is missing");
    assert!(uses(Json, &Grown(0, 0, 0), "2"));
}

#[test]
fn an_untraced_value_does_not_hide_a_variant_after_it() {
    types! {
        #[serde(try_from = "u8")] struct Zero(u8);
    }
    impl TryFrom<u8> for Zero {
        type Error = &'static str;

        fn try_from(number: u8) -> Result<Self, Self::Error> {
            if number == 0 { Ok(Self(number)) } else { Err("not zero") }
        }
    }
    let found =
        [Three::Sub(2), Three::Mul(2)].map(|b| uses(Postcard, &Pair { a: (Zero(0), 0_u8), b }, "Mul"));
    assert_eq!(found, [false, true]);
}

#[test]
fn the_digest_ignores_only_the_names_of_types() {
    types! {
        enum Twin { Add(u64), Sub(u64) }
        enum Swapped { Sub(u64), Add(u64) }
        #[serde(transparent)] struct Endless(Vec<Endless>);
    }
    let digest = type_digest::<(Two, Two)>(Postcard);
    assert_eq!(digest, type_digest::<(Two, Wrapped<Twin>)>(Postcard));
    assert_ne!(digest, type_digest::<(Two, Swapped)>(Postcard));
    assert_ne!(digest, type_digest::<Endless>(Postcard));
}

#[test]
fn a_scan_finds_a_nested_variant() {
    type Nested = Pair<(String, f32, u128, Vec<u8>), BTreeMap<u8, Option<Three>>>;
    for format in [Postcard, Json] {
        let schema = Schema::of::<Nested>(format);
        let wanted = schema.elements().into_iter().filter(|element| element.name() == "Mul");
        let scanner = scan::Scanner::new(&schema, wanted.map(|element| (element, false)).collect()).unwrap();
        let found = [Three::Sub(2), Three::Mul(2)].map(|last| {
            let b = [(1, None), (2, Some(Three::Add(300))), (3, Some(last))].into();
            let command: Nested = Pair { a: ("Mul".into(), 0.5, u128::MAX, vec![2, 200]), b };
            scanner
                .scan(&schema, &format.encode(&command).unwrap(), scan::CommandDecoder::of::<Nested>())
                .len()
        });
        assert_eq!(found, [0, 1], "{format:?}");
    }
}

#[test]
fn a_malformed_description_is_unknown() {
    for shapes in [vec![], vec![Shape::Same(0)], vec![Shape::Tuple(vec![0, 0, 9])]] {
        let malformed = Schema { format: Postcard, shapes, defaults: BTreeSet::new() };
        assert!(compare::compare(&malformed, &Schema::of::<Two>(Postcard)).differences.is_empty());
    }
}

#[test]
fn the_variants_of_a_tagged_enum_are_known() {
    types! {
        #[serde(tag = "op")] enum Old { Add { name: String } }
        #[serde(tag = "op")] enum New { Mul, Add { name: String } }
        #[serde(tag = "op", content = "with")] enum Adjacent { Mul(u8), Add(u8) }
    }
    assert_eq!(difference::<Old, New>(Json), "");
    assert_eq!(difference::<Vec<New>, Vec<Old>>(Json), "variant `Command::Mul` is missing");
    assert_eq!([New::Add { name: "Mul".into() }, New::Mul].map(|it| uses(Json, &it, "Mul")), [false, true]);
    assert_eq!([Adjacent::Add(1), Adjacent::Mul(1)].map(|it| uses(Json, &it, "Mul")), [false, true]);
}

/// Runs itself in a process of its own, because the hook is global.
#[test]
fn the_panic_hook_gets_all_panics_but_those_at_samples() {
    if std::env::var_os("WITH_PANIC_HOOK").is_some() {
        std::panic::set_hook(Box::new(|panic| {
            std::process::exit(if panic.to_string().contains("afterwards") { 42 } else { 1 })
        }));
        Schema::of::<(Picky<true>, u8)>(Postcard);
        panic!("afterwards");
    }
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    let ended = child.arg("the_panic_hook_gets_all_panics").env("WITH_PANIC_HOOK", "1").output().unwrap();
    assert_eq!(ended.status.code(), Some(42));
}

#[test]
fn a_field_that_would_lose_its_data_is_found_whatever_its_new_type_or_place() {
    types! {
        #[derive(Default)] struct Sum { #[serde(default)] sum: u64 }
        struct Nested { #[serde(default)] stats: Sum }
        struct Optional { total: Option<u64> }
        struct Aliased { #[serde(default, alias = "sum")] total: u64 }
        struct Empty {}
    }
    fn is_lossy<Old: DeserializeOwned, New: DeserializeOwned>() -> bool {
        let comparison = compare::compare(&Schema::of::<Old>(Json), &Schema::of::<New>(Json));
        comparison.lossy_rename.is_some() || !comparison.added_aliases.is_empty()
    }
    assert!(is_lossy::<Sum, Nested>() && is_lossy::<Sum, Optional>() && is_lossy::<Sum, Aliased>());
    assert!(is_lossy::<Pair<Sum, Empty>, Pair<Empty, Sum>>());
    assert!(!is_lossy::<Sum, Empty>() && !is_lossy::<Empty, Sum>() && !is_lossy::<Aliased, Aliased>());
}
