//! A state with serde's traits has the same snapshot whether it is buffered or streamed. `memory.rs` shows the streaming itself.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io::{self, Cursor, ErrorKind, Read, Write};
use std::sync::Mutex;

use quorate_node::Snapshot;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const POSTCARD: u8 = 1;
const JSON: u8 = 2;
const NAMED: u8 = 3;

/// Makes a state too large for the buffer.
fn padding() -> String {
    "x".repeat(1 << 20)
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Borrowing(String);

impl<'de> Deserialize<'de> for Borrowing {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        <&str>::deserialize(input).map(|text| Self(text.to_owned()))
    }
}

fn from_borrowed_bytes<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    <&[u8]>::deserialize(input).map(|bytes| String::from_utf8_lossy(bytes).into_owned())
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Shape {
    Unit,
    Bytes(#[serde(deserialize_with = "from_borrowed_bytes")] String),
    Tuple(Option<Borrowing>, f32, u128),
    Struct { map: BTreeMap<i8, Borrowing> },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    First(Borrowing),
    Second(String),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Flattened {
    #[serde(flatten)]
    rest: BTreeMap<Borrowing, Untagged>,
}

fn scratch(write: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<[Box<dyn Read>; 2]> {
    let mut bytes = Vec::new();
    write(&mut bytes)?;
    Ok([Box::new(Cursor::new(bytes.clone())), Box::new(Cursor::new(bytes))])
}

fn written<S: Snapshot>(state: &S) -> io::Result<Vec<u8>> {
    let (mut streamed, mut buffered) = (Vec::new(), Vec::new());
    S::write_snapshot_streamed(state.freeze(), &mut streamed, &scratch)?;
    S::write_snapshot(state.freeze(), &mut buffered)?;
    state.read_snapshot(&mut &streamed[..])?;
    Ok(buffered)
}

fn round_trip<T>(value: T, format: u8)
where
    T: Debug + Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    for state in [(String::new(), value.clone()), (padding(), value)] {
        let bytes = written(&state).unwrap();
        assert_eq!(bytes[0], format);
        assert!(format != JSON || bytes[1..] == serde_json::to_vec(&state).unwrap());
        assert_eq!(state.read_snapshot(&mut &bytes[..]).unwrap().1, state.1);
    }
}

#[test]
fn a_state_may_borrow_from_its_snapshot() {
    let shapes = |text: &str| {
        let name = || Borrowing(text.repeat(20_000));
        let (tuple, map) = (Shape::Tuple(Some(name()), 0.1, u128::MAX), [(-1, name())].into());
        vec![Shape::Unit, Shape::Bytes(text.to_owned()), tuple, Shape::Struct { map }]
    };
    round_trip(shapes("né"), JSON);
    // An escaped string cannot be borrowed from JSON.
    round_trip(shapes("a\n"), NAMED);
    let name = || Borrowing("name".to_owned());
    round_trip(Flattened { rest: [(name(), Untagged::First(name()))].into() }, JSON);
}

#[test]
fn a_state_is_written_only_in_a_format_that_preserves_it() {
    round_trip(BTreeMap::from([((1, 2), 3)]), NAMED);
    round_trip(Some(None::<u8>), NAMED);
    let state = (padding(), f64::INFINITY, Untagged::First(Borrowing("\n".to_owned())));
    let bytes = written(&state).unwrap();
    assert!(bytes[0] == NAMED && state.read_snapshot(&mut &bytes[..]).unwrap() == state);
}

#[test]
fn damage_and_errors_of_the_disk_are_told_apart() {
    struct Broken;
    impl Read for Broken {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(ErrorKind::TimedOut.into())
        }
    }
    for state in [(padding(), 0.0), (padding(), f64::INFINITY)] {
        let mut bytes = written(&state).unwrap();
        let failure = |input: &mut dyn Read| state.read_snapshot(input).map(drop).unwrap_err().kind();
        let cut = &bytes[..bytes.len() - 1];
        assert_eq!(failure(&mut cut.chain(Broken)), ErrorKind::TimedOut);
        let endless = [&[POSTCARD][..], &[0xff; 8], &bytes].concat();
        for mut damaged in [cut, &[&bytes, &b"0"[..]].concat(), &endless] {
            assert_eq!(failure(&mut damaged), ErrorKind::InvalidData);
        }
        let full = <(String, f64)>::write_snapshot_streamed(state, &mut bytes, &|write| {
            write(&mut &mut [0; 99][..]).and_then(|()| scratch(write))
        });
        assert_eq!(full.unwrap_err().kind(), ErrorKind::WriteZero);
    }
}

#[test]
fn encoding_and_decoding_may_share_a_lock() {
    static INTERNER: Mutex<()> = Mutex::new(());

    #[derive(Clone)]
    struct Interned;

    impl Serialize for Interned {
        fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
            let _locked = INTERNER.lock().unwrap();
            (0, padding()).serialize(out)
        }
    }

    impl<'de> Deserialize<'de> for Interned {
        fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
            let _locked = INTERNER.lock().unwrap();
            <(u8, String)>::deserialize(input).map(|_| Self)
        }
    }

    assert_eq!(written(&Interned).unwrap()[0], JSON);
}
