//! JSON that another program wrote.

use std::collections::{BTreeMap, BTreeSet};

use quorate_codec::json::{Source, decode_lossy};
use serde::{Deserialize, Serialize};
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
    decode_lossy::<Order>(text.as_bytes(), source).unwrap().1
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
    assert_eq!(lost(text, Source::Stored), ["kind", "more[].d"]);
}

#[test]
fn a_large_map_may_have_escapes_and_other_spellings_of_numbers() {
    let entries = Vec::from_iter((0..2000).map(|key| format!(r#""caf\u00e9 {key}": {{"a\/{key}": 1.50}}"#)));
    let text = format!("{{{}}}", entries.join(","));
    let decoded = decode_lossy::<BTreeMap<String, BTreeMap<String, f64>>>(text.as_bytes(), Source::Request);
    assert_eq!(decoded.unwrap().1, [""; 0]);
}

#[test]
fn many_explicit_nulls_do_not_hide_an_unknown_field_of_the_same_name() {
    #[derive(Serialize, Deserialize)]
    enum Step {
        Buy(Order),
        Sell {},
    }
    let text = format!(r#"[{}{{"Sell":{{"kind":5}}}}]"#, r#"{"Buy":{"kind":null}},"#.repeat(1000));
    assert_eq!(decode_lossy::<Vec<Step>>(text.as_bytes(), Source::Request).unwrap().1, ["[].Sell.kind"]);
}
