//! JSON that another program wrote.

use std::collections::{BTreeMap, BTreeSet};

use quorate_codec::json::{Source, decode};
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
