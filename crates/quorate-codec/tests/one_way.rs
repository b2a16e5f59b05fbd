//! Values whose writer cannot read, and whose reader cannot write.

use std::collections::BTreeMap;
use std::fmt::Debug;

use quorate_codec::one_way::{Form, Tolerance, UnknownFields, decode, encode};
use quorate_codec::write_stream;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

const STRICT: Tolerance = Tolerance { unknown_fields: UnknownFields::IfNull, rounding: false };

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Filter {
    #[serde(alias = "count")]
    limit: u32,
    narrow: f32,
    wide: f64,
    any: Value,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Query {
    All,
    Find(Filter),
    And { parts: Vec<Query> },
}

#[derive(Debug, Serialize, Deserialize)]
struct Flat<T> {
    #[serde(flatten)]
    inner: T,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged<T> {
    Flag(bool),
    Other(T),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "kind", content = "content")]
enum Adjacent {
    Find(Filter),
}

fn named(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_stream(value, &mut bytes).unwrap();
    bytes
}

#[track_caller]
fn reads_back<T: Serialize + DeserializeOwned + Debug>(value: T, expected: Form) {
    let (form, bytes) = encode(&value).unwrap();
    assert_eq!(form, expected);
    if form == Form::Json {
        assert_eq!(bytes, serde_json::to_vec(&value).unwrap());
    }
    for (form, bytes) in [(form, bytes), (Form::Named, named(&value))] {
        assert_eq!(format!("{:?}", decode::<T>(form, &bytes, STRICT).unwrap()), format!("{value:?}"));
    }
}

#[track_caller]
fn loses<T: DeserializeOwned>(value: &Value, tolerance: Tolerance, paths: &[&str]) {
    for (form, bytes) in [encode(value).unwrap(), (Form::Named, named(value))] {
        match decode::<T>(form, &bytes, tolerance) {
            Ok(_) => assert!(paths.is_empty(), "{form:?} accepts {value}"),
            Err(error) => assert!(!paths.is_empty() && error.lost() == paths, "{form:?}: {error}"),
        }
    }
}

fn raw(text: &str) -> Box<RawValue> {
    RawValue::from_string(text.to_owned()).unwrap()
}

#[test]
fn a_type_reads_its_own_values() {
    let filter =
        || Filter { limit: 1 << 30 | 1, narrow: 0.1, wide: 0.123_456_789_012, any: json!({"a": [{"b": 1}]}) };
    reads_back(Query::And { parts: vec![Query::All, Query::Find(filter())] }, Form::Json);
    reads_back(Adjacent::Find(filter()), Form::Json);
    reads_back(Untagged::Other(filter()), Form::Json);
    reads_back(Flat { inner: Some(filter()) }, Form::Json);
    reads_back(Flat { inner: BTreeMap::from([("a".to_owned(), json!({"b": 1}))]) }, Form::Json);
    reads_back((BTreeMap::from([(-1, u128::MAX)]), raw("{\"a\": 1}"), raw("null")), Form::Json);
    let floats = (0..0x7f80_0000).step_by(100_003).map(f32::from_bits);
    reads_back(Vec::from_iter(floats.chain([7.038_531e-26, f32::MAX])), Form::Json);
}

#[test]
fn the_tag_of_a_struct_is_no_unknown_field() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    struct Tagged {
        limit: u32,
    }
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Either {
        Tagged(Tagged),
        Filter(Filter),
    }
    reads_back(Tagged { limit: 1 }, Form::Json);
    reads_back(Either::Tagged(Tagged { limit: 1 }), Form::Json);
}

#[test]
fn values_that_json_would_change_are_named() {
    reads_back(Some(f64::INFINITY), Form::Named);
    reads_back(Query::Find(Filter { narrow: f32::NAN, ..Filter::default() }), Form::Named);
    reads_back(Some(Value::Null), Form::Named);
    reads_back(Some(raw("null")), Form::Named);
    reads_back(BTreeMap::from([((1, 2), 3)]), Form::Named);
    let nested = |depth| (0..depth).fold(json!(1), |inner, _| Value::Array(vec![inner]));
    reads_back(nested(127), Form::Json);
    reads_back(nested(128), Form::Named);
    reads_back(nested(quorate_codec::DEPTH_MAX), Form::Named);
}

#[test]
fn a_reader_may_add_the_outer_some() {
    fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(input: D) -> Result<Option<T>, D::Error> {
        T::deserialize(input).map(Some)
    }
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(bound(deserialize = "T: Deserialize<'de>"))]
    struct Patch<T> {
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        implied: Option<Option<T>>,
        plain: Option<Option<u32>>,
    }
    let patch = || Patch::<u32> { implied: Some(None), plain: Some(None) };
    reads_back(patch(), Form::Named);
    reads_back(Flat { inner: Some(patch()) }, Form::Named);
    reads_back(Untagged::Other(patch()), Form::Named);
    reads_back(Patch::<Value> { implied: Some(None), plain: Some(None) }, Form::Named);
}

#[test]
fn unknown_fields_are_refused_beyond_the_tolerance() {
    let values = json!([null, false, 0, 0.0, "", [], {}, true, -1, "a", [0], {"a": 1}]);
    for (unknown_fields, tolerated) in
        [(UnknownFields::IfNull, 1), (UnknownFields::IfEmpty, 7), (UnknownFields::Any, 12)]
    {
        let tolerance = Tolerance { unknown_fields, ..STRICT };
        for (index, value) in values.as_array().unwrap().iter().enumerate() {
            let paths: &[&str] = if index < tolerated { &[] } else { &["below"] };
            let filter = json!({"below": value, "count": 1});
            loses::<Filter>(&filter, tolerance, paths);
            loses::<Flat<Option<Filter>>>(&filter, tolerance, paths);
            loses::<Untagged<Filter>>(&filter, tolerance, paths);
            loses::<Query>(&json!({"kind": "Find", "below": value}), tolerance, paths);
            loses::<Query>(&json!({"kind": "All", "below": value}), tolerance, paths);
        }
    }
    loses::<Adjacent>(&json!({"content": {"below": 1}, "kind": "Find"}), STRICT, &["content.below"]);
}

#[test]
fn other_variants_and_large_maps_do_not_hide_a_field() {
    let parts = json!([{"kind": "Find", "limit": 1}, {"kind": "All", "limit": 1}]);
    loses::<Query>(&json!({"kind": "And", "parts": parts}), STRICT, &["parts[].limit"]);
    let map = BTreeMap::from_iter((1..400).map(|key| (key, key)));
    loses::<Query>(&json!({"kind": "Find", "any": map, "below": 1}), STRICT, &["below"]);
}

#[test]
fn rounding_is_refused_unless_tolerated() {
    for number in [json!(20_000_000.99), json!(16_777_217), json!(1e-60)] {
        for (rounding, paths) in [(false, &["narrow"][..]), (true, &[])] {
            let tolerance = Tolerance { rounding, ..STRICT };
            loses::<Filter>(&json!({"narrow": number, "wide": number}), tolerance, paths);
            loses::<Query>(&json!({"kind": "Find", "narrow": number, "wide": number}), tolerance, paths);
        }
    }
    assert!(decode::<f32>(Form::Named, &named(&0.1), STRICT).is_err());
}

#[test]
fn invalid_input_is_an_error_with_its_path() {
    let value = json!({"Ok": [{}, {"limit": "many"}]});
    for (form, mut bytes) in [encode(&value).unwrap(), (Form::Named, named(&value))] {
        assert_eq!(decode::<Result<Vec<Filter>, ()>>(form, &bytes, STRICT).unwrap_err().path(), "Ok[].limit");
        for length in 0..bytes.len() {
            assert!(decode::<Value>(form, &bytes[..length], STRICT).is_err());
        }
        bytes.push(b'1');
        assert!(decode::<Value>(form, &bytes, STRICT).is_err());
    }
    for (form, byte) in [(Form::Json, b'['), (Form::Named, 0x9f), (Form::Named, 0xbf), (Form::Named, 0xc6)] {
        assert!(decode::<Value>(form, &[byte; 10_000], STRICT).is_err());
        assert!(decode::<Untagged<Filter>>(form, &[byte; 10_000], STRICT).is_err());
    }
}
