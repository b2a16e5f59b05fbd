//! The stored bytes, intact and damaged.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_codec::{decode, digest, encode, read_stream};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::generators::{Any, Random};
use crate::{as_command, as_state, load, save, seeds};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Golden {
    U,
    S {
        a: (u16, i8, u128),
        b: Vec<u8>,
        c: Option<Option<bool>>,
        d: [f64; 2],
        e: Box<Golden>,
        f: Option<char>,
    },
}

#[test]
fn bytes_digests_and_names_stay_the_same() {
    let value = Golden::S {
        a: (500, -2, 1 << 64),
        b: vec![1, 255],
        c: Some(None),
        d: [1.5, 0.1],
        e: Golden::U.into(),
        f: None,
    };
    let golden = "bf 6153 bf  6161 9f 1901f4 21 c250 0000000000000001 0000000000000000 ff  6162 9f c74201ff ff  6163 c6f6 \
                  6164 9f fa3fc00000 fb3fb999999999999a ff  6165 6155  6166 f6  ff ff  1840";
    // The second round finds the defaults in the cache.
    for _ in 0..2 {
        let bytes = encode(&value).unwrap().bytes;
        assert_eq!(
            String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))),
            golden.replace(' ', "")
        );
        assert_eq!(decode::<Golden>(&bytes).unwrap(), value);
    }
    let (digest, state) = (digest(&value).unwrap(), xxhash_rust::xxh3::xxh3_64(&save(&value)));
    let names = encode(&value).unwrap().names().iter().fold(0, |all, name| all ^ name.hash);
    assert_eq!(
        [digest.values, digest.fields, names, state],
        [5490926608572371278, 3026671632447993685, 15066488275691392360, 9496324639074314709]
    );
}

#[test]
fn damaged_bytes_are_refused_or_give_a_valid_value() {
    for seed in 0..seeds(200) {
        let random = &mut Random(seed);
        let value = Any::draw(random);
        let (command, state) = (encode(&value).unwrap().bytes, save(&value));
        assert!(load::<Any>(&state[..random.below(state.len())]).is_err(), "{seed}");
        for _ in 0..10 {
            let [command, state] = [command.clone(), state.clone()].map(|mut bytes| {
                for _ in 0..=random.below(2) {
                    let offset = random.below(bytes.len());
                    bytes[offset] =
                        [random.below(256) as u8, 0x7b, 0x9f, 0xbf, 0xc6, 0xc7, 0xff][random.below(7)];
                }
                bytes
            });
            for value in [decode::<Any>(&command), load(&state)].iter().flatten() {
                assert!(encode(value).is_ok(), "{seed}");
            }
        }
    }
}

#[test]
fn huge_lengths_and_endless_nesting_are_refused() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Endless(Option<Box<Endless>>);
    assert!(decode::<Endless>(&[1]).is_err());
    for pattern in [
        &[0x7b, 0xff][..],
        &[0x5b, 0, 0, 1],
        &[0x9f, 0xc7, 0x5b],
        &[0x9f],
        &[0xbf],
        &[0xbf, 0x60],
        &[0xc6],
        &[0xf6],
    ] {
        let bytes = pattern.repeat(100_000);
        assert!(
            decode::<Value>(&bytes).is_err() && read_stream::<Value>(&mut &*bytes).is_err(),
            "{pattern:x?}"
        );
    }
}

#[test]
fn a_type_that_ignores_errors_does_not_read_one_element_forever() {
    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Lenient(#[serde(deserialize_with = "or_empty")] Vec<u32>);
    fn or_empty<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Vec<u32>, D::Error> {
        static CALLS: AtomicUsize = AtomicUsize::new(0);
        assert!(CALLS.fetch_add(1, Ordering::Relaxed) < 1000);
        Ok(Vec::deserialize(input).unwrap_or_default())
    }
    assert!(as_command::<Vec<Lenient>>(&vec![1]).is_err());
    assert!(as_state::<Vec<Lenient>>(&vec![1_u8]).is_err());
    assert!(as_command::<BTreeMap<Lenient, Lenient>>(&BTreeMap::from([(1, 1)])).is_err());
}

#[test]
fn a_wide_recursive_type_is_refused_before_the_stack_overflows() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Wide {
        fields: [[String; 16]; 4],
        parts: Vec<Wide>,
    }
    let error = decode::<Wide>(&b"\xbf\x65parts\x9f".repeat(1000)).unwrap_err().to_string();
    assert!(error.contains("nested"), "{error}");
}
