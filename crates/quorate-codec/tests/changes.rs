//! One version of a type reads what another wrote.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_codec::{Error, Outline, StateHeader, decode, digest, encode};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::generators::*;
use crate::{as_command, as_state, load, save};

struct Written {
    meanings: Vec<Meaning>,
    command: Vec<u8>,
    state: Vec<u8>,
    outline: Outline,
    is_legal: bool,
    text: String,
}

fn write<V: Version>(random: &mut Random) -> Written {
    let value: Vec<_> = (0..=random.below(3)).map(|_| Nested::<V>::draw_version(random)).collect();
    let (command, state, outline) =
        (encode(&value).unwrap().bytes, save(&value), Outline::of(&value).unwrap());
    let meanings = value.iter().flat_map(Nested::meanings).collect();
    Written { meanings, command, state, outline, is_legal: V::IS_LEGAL, text: format!("{value:?}") }
}

/// Returns the number of refusals.
fn read<V: Version>(written: &Written) -> usize {
    let is_legal = written.is_legal && V::IS_LEGAL;
    let fits = written.meanings.iter().all(|meaning| V::nearest(*meaning).meaning() == *meaning);
    let results: [Result<Vec<Nested<V>>, Error>; 2] = [decode(&written.command), load(&written.state)];
    for (result, kind) in results.iter().zip(["command", "state"]) {
        let case = format!("{} reads the {kind} {}", std::any::type_name::<V>(), written.text);
        match result {
            Ok(value) => {
                assert_eq!(
                    Vec::from_iter(value.iter().flat_map(Nested::meanings)),
                    written.meanings,
                    "{case}"
                );
                assert_eq!(
                    written.outline.differences(&Outline::of(value).unwrap()),
                    Some(Vec::new()),
                    "{case}"
                );
            }
            Err(error) => assert!(!(is_legal && fits || error.path().is_empty()), "{case}: {error}"),
        }
    }
    results.iter().filter(|result| result.is_err()).count()
}

#[test]
fn a_drawn_change_gives_equal_data_or_is_refused_and_a_legal_one_works() {
    let writers = [
        write::<First>,
        write::<Extended>,
        write::<Skipping>,
        write::<Flattening>,
        write::<Renamed>,
        write::<Ignoring>,
        write::<Collecting>,
    ];
    let readers = [
        read::<First>,
        read::<Extended>,
        read::<Skipping>,
        read::<Flattening>,
        read::<Renamed>,
        read::<Ignoring>,
        read::<Collecting>,
    ];
    let mut refusals = 0;
    for seed in 0..crate::seeds(200) {
        let random = &mut Random(seed);
        let written = writers[random.below(writers.len())](random);
        refusals += readers.iter().map(|read| read(&written)).sum::<usize>();
    }
    assert!(refusals > 200, "{refusals}");
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Old {
    price: u32,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct New {
    price: u32,
    #[serde(default)]
    discount: u32,
    note: Option<String>,
}

#[track_caller]
fn assert_loses<R: Data>(value: &impl Data, paths: &[&str]) {
    for result in [as_command::<R>(value), as_state::<R>(value)] {
        assert_eq!(result.map(drop), Error::refuse_lost(paths.iter().map(|path| path.to_string()).collect()));
    }
}

#[test]
fn one_value_among_many_defaults_is_not_lost_in_silence() {
    let mut sales: BTreeMap<_, _> = (0..500).map(|price| (price, New { price, ..New::default() })).collect();
    assert_loses::<(String, BTreeMap<u32, Old>)>(
        &("x".repeat(70_000), BTreeMap::from([(1, New::default())])),
        &[],
    );
    assert_loses::<BTreeMap<u32, Old>>(&sales, &[]);
    sales.insert(400, New { price: 1, discount: 1, note: Some(String::new()) });
    assert_loses::<BTreeMap<u32, Old>>(&sales, &["[].discount", "[].note"]);
}

#[test]
fn a_variant_may_get_a_field_that_another_has() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Order<T> {
        Buy(New),
        Sell(T),
    }
    let buy = || New { discount: 5, ..New::default() };
    assert_loses::<Vec<Order<Old>>>(&vec![Order::Buy(buy()), Order::Sell(New::default())], &[]);
    assert_loses::<Vec<Order<New>>>(&vec![Order::Buy(buy()), Order::Sell(Old::default())], &[]);
    assert_loses::<Vec<Order<Old>>>(&vec![Order::Buy(buy()), Order::Sell(buy())], &["[].discount"]);
}

#[test]
fn a_skipped_struct_does_not_hide_a_lost_field() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Writer {
        sale: New,
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Reader {
        #[serde(default, skip_serializing_if = "is_free")]
        sale: Old,
    }
    fn is_free(sale: &Old) -> bool {
        sale.price == 0
    }
    assert_loses::<Reader>(&Writer { sale: New::default() }, &[]);
    assert_loses::<Reader>(&Writer { sale: New { discount: 1, ..New::default() } }, &["sale.discount"]);
}

#[test]
fn a_rename_is_refused_even_with_an_alias() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Aliased {
        #[serde(alias = "price")]
        cost: u32,
    }
    assert_loses::<Aliased>(&Old { price: 1 }, &["price"]);
}

#[test]
fn a_renamed_field_does_not_take_another_default() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Note {
        #[serde(default = "yes")]
        private: bool,
    }
    fn yes() -> bool {
        true
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Renamed {
        #[serde(default)]
        is_private: bool,
    }
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Strict {
        #[serde(default)]
        is_private: bool,
    }
    assert_loses::<Vec<Renamed>>(&vec![Note { private: true }], &["[].private"]);
    #[derive(Debug, Serialize, Deserialize)]
    struct Empty {}
    assert!(as_command::<(Empty, Renamed)>(&(Note { private: true }, Empty {})).is_err());
    assert_loses::<Note>(&Renamed { is_private: false }, &["is_private"]);
    assert_eq!(as_command::<Strict>(&Note { private: true }).unwrap_err().lost(), ["private"]);
}

#[test]
fn a_reader_with_a_further_field_may_skip_an_old_one() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Next {
        price: u32,
        #[serde(default)]
        discount: u32,
        #[serde(skip_serializing_if = "Option::is_none")]
        note: Option<String>,
        #[serde(default)]
        is_urgent: bool,
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Flattened {
        #[serde(flatten)]
        all: Next,
    }
    assert_loses::<Vec<Next>>(&vec![New::default()], &[]);
    assert_loses::<Vec<Flattened>>(&vec![New::default()], &[]);
}

#[test]
fn a_type_that_denies_unknown_fields_accepts_defaults() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Strict {
        price: u32,
    }
    assert_eq!(as_command::<Strict>(&New { price: 7, ..New::default() }).unwrap().price, 7);
    assert_eq!(as_command::<Strict>(&New { discount: 7, ..New::default() }).unwrap_err().path(), "discount");
    let both = (New::default(), New { discount: 7, ..New::default() });
    assert_eq!(as_command::<(Strict, Old)>(&both).unwrap_err().lost(), ["[].discount"]);
}

#[test]
fn fields_that_swap_in_postcard_are_found() {
    #[derive(Serialize, Deserialize)]
    struct Swapped {
        discount: u32,
        price: u32,
        note: Option<String>,
    }
    let state = New { price: 100, discount: 30, note: None };
    let read: Swapped = postcard::from_bytes(&postcard::to_stdvec(&state).unwrap()).unwrap();
    assert_eq!(StateHeader::of(&state).unwrap().lost(&read).unwrap(), ["discount", "price"]);
}

#[test]
fn only_the_use_of_a_field_or_a_width_is_a_new_name() {
    let names = |price, discount| encode(&New { price, discount, note: None }).unwrap().names();
    assert_eq!(names(1, 0), encode(&Old { price: 2 }).unwrap().names());
    assert_ne!(names(1, 0), names(1, 1));
    assert_ne!(names(255, 0), names(256, 0));
    assert_eq!(encode(&json!({"a": 1})).unwrap().names(), encode(&json!({"b": 2})).unwrap().names());
}

#[test]
fn comparisons_tell_other_fields_from_other_values() {
    let [free, paid] = [0, 1].map(|price| digest(&Old { price }).unwrap());
    assert!(free.fields == paid.fields && free.values != paid.values);
    assert_ne!(free.fields, digest(&New::default()).unwrap().fields);
    assert_ne!(digest(&(1, 2)), digest(&(2, 1)));

    let old = Outline::of(&BTreeMap::from([(1, Old { price: 1 }), (2, Old { price: 2 })])).unwrap();
    let new = BTreeMap::from([(1, 2), (2, 1)].map(|(key, price)| (key, New { price, ..New::default() })));
    assert_eq!(old.differences(&Outline::of(&new).unwrap()).unwrap(), ["[].price"]);
}

#[test]
fn an_outline_with_too_many_paths_folds_and_drops_nothing() {
    #[derive(Debug, Serialize, Deserialize)]
    enum Tree<T> {
        Leaf(T),
        Fork(Box<Tree<T>>, Box<Tree<T>>),
    }
    fn tree(depth: u32, discount: u32) -> Tree<New> {
        match depth {
            0 => Tree::Leaf(New { discount, ..New::default() }),
            _ => Tree::Fork(tree(depth - 1, 0).into(), tree(depth - 1, discount).into()),
        }
    }
    let outline = Outline::of(&vec![tree(9, 0), tree(2, 1)]).unwrap();
    assert_eq!(outline, Outline::of(&vec![tree(2, 1), tree(9, 0)]).unwrap());
    assert!(outline.bytes_max() < 5000);
    assert_loses::<Tree<Old>>(&tree(9, 0), &[]);
    assert!(as_state::<Tree<Old>>(&tree(9, 1)).unwrap_err().path().ends_with("Leaf.discount"));
}

#[test]
fn elements_of_a_set_may_differ_only_in_a_skipped_field() {
    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Seat {
        row: Option<u8>,
    }
    let seats = as_command::<BTreeSet<Seat>>(&json!([{"row": 2}, {}, {"row": 1}])).unwrap();
    assert_eq!(seats, [None, Some(1), Some(2)].map(|row| Seat { row }).into());
}

#[test]
fn a_list_in_another_order_is_not_its_default() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Ranked {
        price: u32,
        #[serde(default = "ascending")]
        ranks: Vec<u32>,
    }
    fn ascending() -> Vec<u32> {
        vec![1, 2]
    }
    let ranked = |ranks: [u32; 2]| Ranked { price: 1, ranks: ranks.into() };
    assert_loses::<[Old; 1]>(&[ranked([1, 2])], &[]);
    assert_loses::<Old>(&ranked([2, 1]), &["ranks"]);
    assert_loses::<Vec<Old>>(&vec![ranked([1, 2]), ranked([2, 1])], &["[].ranks"]);
}

#[test]
fn a_flattened_option_does_not_hide_a_value_that_it_cannot_read() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Order<T> {
        #[serde(flatten)]
        payment: Option<Payment<T>>,
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Payment<T> {
        method: T,
    }
    #[derive(Debug, Serialize, Deserialize)]
    enum Method {
        Card,
    }
    let orders = ["Card", "Voucher"].map(|name| Order { payment: Some(Payment { method: name.to_owned() }) });
    assert_loses::<Vec<Order<Method>>>(&Vec::from(orders), &["[].method"]);
}

#[test]
fn a_wide_and_large_command_gets_all_marks_and_learns_each_default_once() {
    static DECODED: AtomicUsize = AtomicUsize::new(0);
    #[derive(Debug, Serialize, Deserialize)]
    struct Counted(#[serde(deserialize_with = "count")] String);
    fn count<'de, D: serde::Deserializer<'de>>(input: D) -> Result<String, D::Error> {
        DECODED.fetch_add(1, Ordering::Relaxed);
        String::deserialize(input)
    }
    let command = (Counted("x".repeat(200_000)), <[New; 30]>::default());
    as_command::<(String, [Old; 30])>(&command).unwrap();
    DECODED.store(0, Ordering::Relaxed);
    as_command::<(String, [Old; 30])>(&command).unwrap();
    assert_eq!(DECODED.load(Ordering::Relaxed), 2);
}

#[test]
fn variants_may_have_other_defaults_under_the_same_names() {
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Patch {
        price: u32,
        discount: Option<u32>,
        note: Option<String>,
    }
    type Deep<A, B> = Result<[[A; 1]; 1], [[B; 1]; 1]>;
    for command in [Ok([[New::default()]]), Err([[Patch::default()]])] {
        assert_loses::<Deep<Old, Old>>(&command, &[]);
    }
}

#[test]
fn only_named_fields_can_be_added() {
    #[derive(Debug, Serialize, Deserialize)]
    enum Command {
        Cancel { reason: Option<String> },
        Pay(u32, #[serde(default)] u32),
    }
    assert_eq!(as_command::<Command>(&json!("Cancel")).unwrap_err().path(), "Cancel");
    assert_eq!(as_command::<Command>(&json!({"Pay": [1]})).unwrap_err().path(), "Pay");
}

#[test]
fn a_field_and_a_key_of_a_flattened_map_are_not_taken_for_each_other() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Open<T> {
        #[serde(flatten)]
        known: T,
        #[serde(flatten)]
        rest: std::collections::HashMap<String, Option<u32>>,
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Sparse {
        #[serde(skip_serializing_if = "Option::is_none")]
        note: Option<u32>,
    }
    fn open<T>(known: T, keys: &[&str]) -> Open<T> {
        Open { known, rest: keys.iter().map(|key| (key.to_string(), Some(5))).collect() }
    }
    for keys in [&[][..], &["a", "b", "c"]] {
        let [unused, used] = [0, 30].map(|discount| open(New { discount, ..New::default() }, keys));
        assert_eq!(as_command(&unused), Ok(open(Old::default(), keys)));
        assert_eq!(as_command::<Open<Old>>(&used).unwrap_err().lost(), ["discount"]);
        for state in [unused, used] {
            assert!(as_state::<Open<Old>>(&state).unwrap_err().to_string().contains("`discount`"));
        }
        assert_loses::<Open<New>>(&open(Old::default(), keys), &[]);
    }
    let old = open(Old::default(), &["discount"]);
    assert_eq!(as_command::<Open<New>>(&old).unwrap_err().lost(), ["discount"]);
    assert_eq!(as_state::<Open<New>>(&old).unwrap_err().lost(), ["[]", "[key]"]);
    assert_eq!(as_command(&old), Ok(json!(old)));
    assert_eq!(as_command(&json!(old)), Ok(old));
    let empty = Open { known: (), rest: [("note".to_owned(), None)].into() };
    assert_eq!(as_command::<Open<Sparse>>(&empty).unwrap_err().lost(), ["note"]);
    assert!(as_state::<Open<Sparse>>(&empty).is_err());
    let plain = Sparse { note: Some(1) };
    assert_eq!(as_command::<Open<()>>(&plain).unwrap_err().lost(), ["note"]);
}

#[test]
fn maps_of_known_and_unknown_length_read_each_other() {
    #[derive(Debug, PartialEq, Deserialize)]
    struct Filtered(BTreeMap<String, u8>);
    impl Serialize for Filtered {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_map(self.0.iter().filter(|(_, count)| **count > 0))
        }
    }
    let map = BTreeMap::from([("a".to_owned(), 1), ("b".to_owned(), 2)]);
    assert_eq!(quorate_codec::default_marks(&encode(&map).unwrap().bytes), [0; 0]);
    assert_eq!(as_command(&vec![map.clone()]), Ok(vec![Filtered(map.clone())]));
    assert_eq!(as_command(&Filtered(map.clone())), Ok(map));
}
