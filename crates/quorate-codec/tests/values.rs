//! A program reads what it wrote.

use std::collections::BTreeMap;

use quorate_codec::{Ambiguity, DEPTH_MAX, StateHeader, check_same, decode, encode, encode_with, example};
use rust_decimal::Decimal;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::json;
use serde_json::value::RawValue;
use uuid::Uuid;

use crate::generators::{Any, Data, Internal, Random};
use crate::{as_command, as_state, save, seeds};

#[track_caller]
fn assert_returns<T: Data + PartialEq>(value: &T) {
    assert_eq!(as_command::<T>(value).as_ref(), Ok(value));
    let state: T = as_state(value).unwrap();
    assert_eq!(&state, value);
    StateHeader::of(value).unwrap().check_same(&state).unwrap();
}

#[test]
fn drawn_values_come_back_equal_and_their_examples_have_their_names() {
    for seed in 0..seeds(300) {
        let value = Any::draw(&mut Random(seed));
        assert_returns(&value);
        if seed % 8 == 0 {
            assert_eq!(
                encode(&example(&value).unwrap()).unwrap().names(),
                encode(&value).unwrap().names(),
                "{seed}"
            );
        }
    }
}

#[test]
fn types_of_other_crates_come_back_also_behind_a_tag() {
    let value = (Decimal::new(1250, 2), -Decimal::ZERO, -Decimal::new(0, 2), Uuid::from_u128(77));
    assert_returns(&(value, Internal::One { value }));
    assert!(as_command::<f32>(&f32::NAN).unwrap().is_nan() && as_state::<f64>(&-f64::NAN).unwrap().is_nan());
}

#[test]
fn a_type_may_borrow_from_a_stream() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Parsed(#[serde(deserialize_with = "borrow")] String);
    fn borrow<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
        <&str>::deserialize(input).map(str::to_owned)
    }
    let parsed = |length| Parsed("\"".repeat(length));
    assert_returns(
        &[0, 9, 50_000, 200_000].map(|length| (parsed(length), Internal::One { value: parsed(length) })),
    );
}

#[test]
fn a_value_that_does_not_read_back_is_refused_with_its_path() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Time {
        #[serde(serialize_with = "round")]
        ms: u32,
    }
    fn round<S: Serializer>(ms: &u32, out: S) -> Result<S::Ok, S::Error> {
        (if out.is_human_readable() { ms / 1000 * 1000 } else { *ms }).serialize(out)
    }
    assert_eq!(
        encode(&vec![Time { ms: 1001 }]).unwrap_err().to_string(),
        "it decodes to another value at `[].ms`"
    );

    #[derive(Debug, Serialize, Deserialize)]
    struct Tags {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<u8>,
    }
    assert_eq!(
        encode(&Ok::<_, ()>(Tags { tags: Vec::new() })).unwrap_err().to_string(),
        "missing field `tags` at `Ok`"
    );
}

#[test]
fn the_deepest_values_fit_on_the_stack_of_a_thread() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Chain {
        End,
        Link { name: String, next: Box<Chain> },
    }
    let chain =
        |depth| (0..depth).fold(Chain::End, |next, _| Chain::Link { name: String::new(), next: next.into() });
    let objects = |depth| (0..depth).fold(json!(1), |inner, _| serde_json::Value::from_iter([("a", inner)]));
    assert!(as_command::<Chain>(&chain(DEPTH_MAX)).unwrap() == chain(DEPTH_MAX));
    assert_returns(&objects(DEPTH_MAX));
    assert_returns(&Internal::One { value: objects(DEPTH_MAX - 1) });
    let error = encode(&chain(DEPTH_MAX + 1)).unwrap_err().to_string();
    assert!(error.contains("levels deep at `Link.next.Link"), "{error}");
}

#[test]
fn an_example_is_small_and_keeps_only_data_that_the_type_demands() {
    let users: BTreeMap<_, _> =
        (0..300).map(|id| (format!("secret {id}"), (123_456, vec![7_u8; 99]))).collect();
    let (id, users) = example(&(Uuid::from_u128(5), users)).unwrap();
    assert_eq!(id, Uuid::from_u128(5));
    assert_eq!(users, BTreeMap::from([("2".to_owned(), (i32::MAX - 3, b"4".to_vec()))]));
}

#[test]
fn bytes_are_packed_and_a_state_is_smaller_than_its_json() {
    let bytes = vec![200_u8; 100_000];
    assert_returns(&bytes);
    assert!(encode(&bytes).unwrap().bytes.len() < 100_200);
    let state: BTreeMap<_, _> = (0..1000).map(|value| (value, Internal::One { value })).collect();
    assert!(save(&state).len() < serde_json::to_vec(&state).unwrap().len());
}

#[test]
fn a_wide_struct_and_a_recursive_tag_fit_on_the_stack_too() {
    #[derive(Default, Serialize, Deserialize)]
    struct Wide {
        a: String,
        b: String,
        c: u64,
        d: u64,
        e: Vec<u8>,
        f: Uuid,
        g: bool,
        next: Option<Box<Wide>>,
    }
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Tagged {
        End,
        Not { name: String, inner: Box<Tagged> },
    }
    let wide = (1..DEPTH_MAX * 4 / 5)
        .fold(Wide::default(), |next, _| Wide { next: Some(next.into()), ..Wide::default() });
    let tagged =
        (1..DEPTH_MAX).fold(Tagged::End, |inner, _| Tagged::Not { name: String::new(), inner: inner.into() });
    let mut bytes = Vec::new();
    quorate_codec::write_stream(&wide, &mut bytes).unwrap();
    assert!(quorate_codec::decode::<Wide>(&bytes).is_ok());
    bytes.clear();
    quorate_codec::write_stream(&tagged, &mut bytes).unwrap();
    assert!(quorate_codec::decode::<Tagged>(&bytes).is_ok());
}

#[test]
fn bytes_may_be_read_as_a_sequence() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Key(#[serde(serialize_with = "as_bytes")] Vec<u8>);
    fn as_bytes<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
        out.serialize_bytes(bytes)
    }
    assert_returns(&[Key(vec![1, 200]), Key(Vec::new())]);
}

#[test]
fn raw_json_comes_back() {
    let raw = RawValue::from_string("[1, 2.50]".to_owned()).unwrap();
    for read in [as_command::<Box<RawValue>>(&raw), as_state(&raw)] {
        assert_eq!(read.unwrap().get(), raw.get());
    }
}

#[test]
fn an_untagged_variant_that_would_come_back_as_an_earlier_one_is_refused() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Either<A, B> {
        First(A),
        Second(B),
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct User(u64);
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Order(u64);

    #[track_caller]
    fn assert_second_is_refused<A: Data + PartialEq, B: Data + PartialEq>(first: A, second: B) {
        assert_returns(&vec![Either::<A, B>::First(first)]);

        let value = vec![Either::<A, B>::Second(second)];
        let decoded: Vec<Either<A, B>> =
            decode(&encode_with(&value, Ambiguity::Accepted).unwrap().bytes).unwrap();
        let checks = [
            encode(&value).map(drop),
            check_same(&value, &decoded),
            StateHeader::of(&value).unwrap().check_same(&decoded),
        ];
        for check in checks {
            assert!(check.unwrap_err().to_string().contains("`untagged` variants"));
        }
    }
    assert_second_is_refused(7_u32, 7_u64);
    assert_second_is_refused(7_i64, 7_u64);
    assert_second_is_refused(0.5_f32, 0.5_f64);
    assert_second_is_refused("a".to_owned(), 'a');
    assert_second_is_refused((7_u32, 8_u64), (7_u64, 8_u32));
    assert_second_is_refused(User(7), Order(7));
    assert_second_is_refused((), None::<u8>);
    assert_returns(&Either::<u32, u64>::Second(1 << 40));
}
