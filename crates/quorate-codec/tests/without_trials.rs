//! A process that a panic would end. This is a program of its own, because the setting is global.

use std::sync::atomic::{AtomicU32, Ordering};

use quorate_codec::{StateHeader, allow_trials};
use serde::{Deserialize, Deserializer, Serialize};

static DECODED: AtomicU32 = AtomicU32::new(0);

fn counted<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<u32>, D::Error> {
    DECODED.fetch_add(1, Ordering::Relaxed);
    Vec::deserialize(input)
}

#[derive(Serialize, Deserialize)]
struct Old {
    #[serde(deserialize_with = "counted")]
    orders: Vec<u32>,
}

#[derive(Serialize, Deserialize)]
struct New {
    #[serde(deserialize_with = "counted")]
    orders: Vec<u32>,
    #[serde(default)]
    fee: u32,
}

#[test]
fn a_loss_is_found_without_decoding_any_copy() -> Result<(), quorate_codec::Error> {
    allow_trials(false);
    let old = Old { orders: (0..1000).collect() };
    let lost = |fee| StateHeader::of(&New { orders: old.orders.clone(), fee })?.lost(&old);
    assert!(lost(0)?.is_empty());
    assert_eq!(lost(30)?, ["fee"]);
    assert_eq!(DECODED.load(Ordering::Relaxed), 0);
    Ok(())
}

#[test]
fn a_renamed_empty_field_does_not_take_another_default() -> Result<(), quorate_codec::Error> {
    #[derive(Serialize, Deserialize)]
    struct Switch {
        enabled: bool,
    }
    #[derive(Serialize, Deserialize)]
    struct Renamed {
        is_enabled: Option<bool>,
    }
    allow_trials(false);
    assert_eq!(
        StateHeader::of(&Switch { enabled: false })?.lost(&Renamed { is_enabled: Some(false) })?,
        ["enabled"]
    );
    Ok(())
}
