//! JSON that another program wrote.

use std::collections::{BTreeMap, BTreeSet};

use quorate_codec::json::{Source, decode, encode};
use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use uuid::Uuid;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Order {
    #[serde(alias = "cost")]
    price: f64,
    wide: u128,
    ids: BTreeSet<Uuid>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<Kind>,
    #[serde(alias = "more")]
    parts: Vec<Order>,
}

#[derive(Serialize, Deserialize)]
enum Kind {
    #[serde(other)]
    Other,
}

fn lost(text: &str, source: Source) -> Vec<String> {
    let Err(error) = decode::<Order>(text.as_bytes(), source) else { return Vec::new() };
    assert!(!error.lost().is_empty(), "{error}");
    error.lost().to_vec()
}

#[test]
fn another_spelling_is_no_loss() {
    let ids: Vec<_> = (0..2000).map(|id| Uuid::from_u128(!id).to_string().to_uppercase()).collect();
    for text in [
        r#" { "cost" : 1e2, "kind": null, "more": [{"pric\u0065": 1}, {}] } "#,
        r#"{"wide": 340282366920938463463374607431768211455, "price": 0.10}"#,
        &format!(r#"{{"ids": {ids:?}}}"#),
    ] {
        assert_eq!(lost(text, Source::Request), [""; 0], "{text:.80}");
    }
}

#[test]
fn unknown_fields_and_variants_are_lost_unless_stored_and_empty() {
    let text = r#"{"a": 0, "b": {"c": null}, "kind": "New", "more": [{"d": {"e": 1}}]}"#;
    assert_eq!(lost(text, Source::Request), ["a", "b", "kind", "more[].d"]);
    assert_eq!(
        lost(text, Source::Stored),
        ["a", "b", "kind", "more[].d"],
        "`a` may be the former name of `price`"
    );
    let complete = text.replace(r#""more""#, r#""price": 1, "wide": 1, "ids": [], "parts""#);
    assert_eq!(lost(&complete, Source::Stored), ["kind", "parts[].d"]);
    let added = r#"{"price": 1, "wide": 1, "ids": [], "parts": [], "added": false}"#;
    assert_eq!(lost(added, Source::Stored), [""; 0], "both versions skip `kind`");
}

#[test]
fn a_large_map_may_have_escapes_and_other_spellings_of_numbers() {
    let entries = Vec::from_iter((0..2000).map(|key| format!(r#""caf\u00e9 {key}": {{"a\/{key}": 1.50}}"#)));
    let text = format!("{{{}}}", entries.join(","));
    let decoded = decode::<BTreeMap<String, BTreeMap<String, f64>>>(text.as_bytes(), Source::Request);
    assert_eq!(decoded.unwrap().len(), 2000);

    let ids = (0..2000).map(|id| Uuid::from_u128(!id).to_string().to_uppercase());
    let text = format!("{:?}", BTreeMap::from_iter(ids.map(|id| (id.clone(), id))));
    assert_eq!(decode::<BTreeMap<Uuid, Uuid>>(text.as_bytes(), Source::Request).unwrap().len(), 2000);
    assert_eq!(decode::<BTreeMap<String, Uuid>>(text.as_bytes(), Source::Request).unwrap().len(), 2000);
}

#[test]
fn many_explicit_nulls_do_not_hide_an_unknown_field_of_the_same_name() {
    #[derive(Serialize, Deserialize)]
    enum Step {
        Buy(Order),
        Sell {},
    }
    let text = format!(r#"[{}{{"Sell":{{"kind":5}}}}]"#, r#"{"Buy":{"kind":null}},"#.repeat(1000));
    assert_eq!(decode::<Vec<Step>>(text.as_bytes(), Source::Request).err().unwrap().lost(), ["[].Sell.kind"]);
}

/// Each field also has an alias, under which its value has no twin.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Payment {
    #[serde(alias = "old_amount")]
    amount: Decimal,
    #[serde(alias = "old_wide")]
    wide: f64,
    #[serde(alias = "old_narrow")]
    narrow: f32,
    #[serde(alias = "old_time")]
    time: Millis,
    #[serde(alias = "old_cents")]
    cents: BTreeMap<String, u64>,
    #[serde(alias = "old_by_id")]
    by_id: BTreeMap<Uuid, u64>,
    #[serde(alias = "old_by_price")]
    by_price: BTreeMap<Decimal, f64>,
    #[serde(alias = "old_amounts")]
    amounts: BTreeSet<Decimal>,
    #[serde(alias = "old_transfer")]
    transfer: Option<Transfer>,
    #[serde(alias = "old_pair")]
    pair: Option<(u8, u8)>,
    #[serde(alias = "old_any")]
    any: Value,
}

#[derive(Debug, Serialize, Deserialize)]
struct Transfer {
    from: u8,
    to: u8,
}

/// A time such as `1.5s`, cut to milliseconds.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct Millis(Decimal);

impl TryFrom<String> for Millis {
    type Error = rust_decimal::Error;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Ok(Self(text.trim_end_matches('s').parse::<Decimal>()?.trunc_with_scale(3)))
    }
}

impl From<Millis> for String {
    fn from(time: Millis) -> Self {
        format!("{}s", time.0)
    }
}

#[test]
fn a_value_that_its_type_would_change_is_refused_with_its_path() {
    let id = Uuid::from_u128(0xabc).to_string();
    let same_id = format!(r#"{{"{}": 500, "{id}": 7}}"#, id.to_uppercase());
    for (field, value, cause) in [
        ("amount", "1234567890123456.78", "round"),
        ("amount", "1.000000000000000001", "round"),
        ("amount", "20000000000000000001", "round"),
        ("amount", r#""100000000000.123456789012345678""#, "round"),
        ("amounts", "[1, 1.000000000000000001]", "round"),
        ("wide", "9007199254740993", "round"),
        ("wide", "9007199254740999.0", "round"),
        ("wide", "9.007199254740993e15", "round"),
        ("narrow", "16777217", "round"),
        ("narrow", "1.23456789e8", "round"),
        ("amount", r#"".12345678901234567890123456789012""#, "round"),
        ("by_price", r#"{"100000000000.123456789012345678": 1}"#, "round"),
        ("by_price", r#"{".12345678901234567890123456789012": 1}"#, "round"),
        ("by_price", r#"{"+1.10000000000000000000000000000001": 1}"#, "round"),
        ("time", r#""1.2345s""#, "round"),
        ("any", "[20000000000000000001]", "round"),
        ("cents", r#"{"bob": 500, "bob": 7}"#, "repeated"),
        ("cents", r#"{"bob": 7, "b\u006fb": 7}"#, "repeated"),
        ("any", r#"{"a": 1, "a": 2}"#, "repeated"),
        ("by_id", &same_id, ""),
        ("transfer", "[1, 2]", "not an array"),
    ] {
        for name in [field.to_owned(), format!("old_{field}")] {
            let text = format!(r#"{{"{name}": {value}}}"#);
            for source in [Source::Request, Source::Query { is_exact: false }, Source::Answer] {
                let error = decode::<Payment>(text.as_bytes(), source).expect_err(&text);
                assert!(
                    error.path().starts_with(&name) && error.to_string().contains(cause),
                    "{text}: {error}"
                );
            }
            assert!(cause != "round" || decode::<Payment>(text.as_bytes(), Source::Stored).is_ok(), "{text}");
        }
    }
    assert!(decode::<Transfer>(b"[1, 2]", Source::Request).is_err());
}

#[test]
fn an_exact_value_may_have_another_spelling() {
    for (field, value) in [
        ("amount", "19.99"),
        ("amount", "1999e-2"),
        ("amount", r#""0019.990""#),
        ("amounts", "[2, 1, 1.0, 0.5]"),
        ("amounts", &format!("{:?}", Vec::from_iter((0..2000).map(|it| it / 2)))),
        ("wide", "-0"),
        ("wide", "1E+23"),
        ("wide", "0.30000000000000004"),
        ("wide", "9007199254740992"),
        ("any", &format!("{:?}", Vec::from_iter((1..3000).map(|it| 1.0 / f64::from(it))))),
        ("by_price", r#"{"+1.50": 0.30000000000000004, "02": 1}"#),
        ("narrow", "0.10"),
        ("time", r#""1.230000s""#),
        ("pair", "[1, 2]"),
        ("cents", r#"{"1": 9, "1.0": 0}"#),
    ] {
        for name in [field.to_owned(), format!("old_{field}")] {
            let text = format!(r#"{{"{name}": {value}}}"#);
            decode::<Payment>(text.as_bytes(), Source::Answer).expect(&text);
        }
    }
}

#[test]
fn a_number_may_be_a_key_and_be_repeated_in_a_set() {
    decode::<Payment>(br#"{"old_cents": {"1": 2}, "amounts": [1, 1]}"#, Source::Request).unwrap();
}

#[test]
fn only_a_program_without_the_type_may_send_surplus_digits_of_a_float() {
    for text in [
        r#"{"wide": 0.10000000000000001}"#,
        r#"{"wide": 9.9999999999999992e+22}"#,
        r#"{"wide": 99999999999999991611392}"#,
        r#"{"narrow": 0.10000000149011612}"#,
        r#"{"any": [0.99999999999999999999, 0.20000000000000001]}"#,
    ] {
        for source in [Source::Request, Source::Query { is_exact: false }] {
            decode::<Payment>(text.as_bytes(), source).expect(text);
        }
        for source in [Source::Answer, Source::Query { is_exact: true }] {
            decode::<Payment>(text.as_bytes(), source).expect_err(text);
        }
    }
}

#[test]
fn one_rounded_number_among_many_without_twins_is_found() {
    let rows = r#"{"old_amount": 19.99},"#.repeat(2000);
    decode::<Vec<Payment>>(format!("[{rows}{{}}]").as_bytes(), Source::Request).unwrap();
    let text = format!(r#"[{rows}{{"old_amount": 1.000000000000000001}}]"#);
    assert_eq!(
        decode::<Vec<Payment>>(text.as_bytes(), Source::Request).unwrap_err().lost(),
        ["[].old_amount"]
    );
}

#[test]
fn a_query_may_lose_only_null() {
    let query = Source::Query { is_exact: false };
    assert_eq!(lost(r#"{"a": null, "b": 0, "c": false, "parts": [{"d": null}]}"#, query), ["b", "c"]);
}

#[test]
fn a_value_is_encoded_only_if_json_holds_it() {
    let nested = |depth| (0..depth).fold(json!(1), |inner, _| json!([inner]));
    assert_eq!(encode(&(None::<u8>, "null".to_owned(), 0.1_f32)).unwrap(), br#"[null,"null",0.1]"#);
    assert!(encode(&nested(127)).is_ok());
    #[derive(Serialize, Deserialize)]
    struct Report {
        #[serde(skip_deserializing)]
        total: u8,
        note: Option<u8>,
    }
    assert!([None, Some(1)].iter().all(|note| encode(&Report { total: 1, note: *note }).is_ok()));

    assert!(encode(&nested(128)).is_err());
    assert!(encode(&Some(f64::INFINITY)).is_err());
    assert!(encode(&Some(None::<u8>)).is_err());
    assert!(encode(&BTreeMap::from([((1, 2), 3)])).is_err());
}
