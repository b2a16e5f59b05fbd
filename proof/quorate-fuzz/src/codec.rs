//! Decoders of `quorate-codec`: commands and states by name, possibly written by another version of their type.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io::{self, Read};

use bytes::Bytes;
use quorate_codec::json::{self, Source};
use quorate_codec::{Outline, StateHeader, decode, default_marks, encode, read_stream, write_stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::input::Input;
use crate::types::assert_same;

/// Maximum nesting of a drawn item.
const DRAWN_DEPTH_MAX: usize = 4;

/// The current version of an application's type.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    item: Item,
    #[serde(default)]
    discount: u64,
}

/// The version before `discount`.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct OldOrder {
    item: Item,
}

/// An old version that rejects `discount`, so the codec must remove that field first.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StrictOrder {
    item: Item,
}

/// An old version that would collect `discount` as a key. Serde buffers such fields through `deserialize_any`.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct OpenOrder {
    item: Item,
    #[serde(flatten)]
    others: BTreeMap<String, u64>,
}

/// A recursive type that uses each row of the codec's format.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Item {
    Unit,
    Scalars(bool, char, i64),
    Wide(u128, i128),
    Float(Float),
    Text(String),
    Bytes(Bytes),
    Packed(Vec<u8>),
    Optional(Option<Option<()>>),
    List(Vec<Item>),
    Map(BTreeMap<String, Item>),
    Fields {
        counts: BTreeMap<u16, u64>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next: Option<Box<Item>>,
    },
}

/// A float for which all NaNs are one value, as they are in the format.
#[derive(Debug, Serialize, Deserialize)]
struct Float(f64);

impl PartialEq for Float {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0 || self.0.is_nan() && other.0.is_nan()
    }
}

/// A stream that returns one byte for each read, so that each item crosses the end of the decoder's buffer.
struct ByteByByte<'a>(&'a [u8]);

impl Read for ByteByByte<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.by_ref().take(1).read(buffer)
    }
}

/// A command or a response, read by each version of its type.
pub fn value(data: &[u8]) {
    assert!(default_marks(data).len() <= data.len());
    value_as::<Order>(data);
    value_as::<OldOrder>(data);
    value_as::<StrictOrder>(data);
    value_as::<OpenOrder>(data);
}

fn value_as<T: Serialize + DeserializeOwned + PartialEq + Debug + 'static>(data: &[u8]) {
    match decode::<T>(data) {
        Ok(value) => assert_same(&decode(&encode(&value).unwrap().bytes).unwrap(), &value),
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// A command in JSON, from a client or from stored data.
pub fn json(data: &[u8]) {
    let stored = json::decode::<Order>(data, Source::Stored);
    match json::decode::<Order>(data, Source::Request) {
        Ok(order) => assert_eq!(stored.as_ref().unwrap(), &order, "the rules for requests are stricter"),
        Err(error) => assert!(!error.to_string().is_empty()),
    }
    let Ok(order) = stored else { return };

    // The codec skips its comparison for compact JSON that comes back byte for byte.
    let written = serde_json::to_vec_pretty(&order).unwrap();
    assert_same(&json::decode(&written, Source::Request).unwrap(), &order);
    if json::decode::<OldOrder>(data, Source::Stored).is_ok() {
        assert_eq!(order.discount, 0, "the old version has lost a field");
    }
}

/// A state in a snapshot: its header, followed by its stream.
pub fn state(mut data: &[u8]) {
    let Ok(header) = StateHeader::read(&mut data) else { return };
    let read = read_stream::<Vec<Order>>(&mut &*data).ok();
    assert_eq!(read_stream(&mut ByteByByte(data)).ok(), read, "the size of reads has changed the result");
    let Some(orders) = read else { return };

    // The header may describe any other state, or contradict itself.
    let lost = header.lost(&orders);
    if header.check_same(&orders).is_ok() {
        assert!(lost.unwrap().is_empty());
    }
    drop(header.outline().differences(&Outline::of(&orders).unwrap()));
    if let Ok(old) = read_stream::<Vec<OldOrder>>(&mut data) {
        drop(header.lost(&old));
    }

    assert_same(&read_state(&write_state(&orders)), &(orders, Vec::new()));
}

/// A valid value that the bytes choose. Old versions of its type must accept it exactly if the new field holds its default.
pub fn versions(data: &[u8]) {
    let mut input = Input::new(data);
    let discount = input.number().max(1);
    for discount in [0, discount] {
        let mut input = input.clone();
        let items = (0..4).map(|_| draw(&mut input, DRAWN_DEPTH_MAX));
        let order = Order { item: Item::List(items.collect()), discount };

        let bytes = encode(&order).unwrap().bytes;
        assert_same(&decode(&bytes).unwrap(), &order);
        let expected = (discount == 0).then_some(&order.item);
        assert_eq!(decode::<OldOrder>(&bytes).ok().map(|old| old.item).as_ref(), expected);
        assert_eq!(decode::<StrictOrder>(&bytes).ok().map(|old| old.item).as_ref(), expected);

        let (old, lost) = read_state::<OldOrder>(&write_state(&order));
        assert_same(&old.item, &order.item);
        assert_eq!(lost, Vec::from_iter((discount != 0).then_some("discount")));
    }
}

fn draw(input: &mut Input, depth: usize) -> Item {
    let text = |input: &mut Input| String::from_utf8_lossy(&input.two().to_le_bytes()).into_owned();
    let wide = |input: &mut Input| u128::from(input.number()) << 64 | u128::from(input.number());
    match input.below(if depth == 0 { 8 } else { 11 }) {
        0 => Item::Unit,
        1 => Item::Scalars(input.flag(), input.byte().into(), input.number() as i64),
        2 => Item::Wide(wide(input), wide(input) as i128),
        3 => Item::Float(Float(f64::from_bits(input.number()))),
        4 => Item::Text(text(input)),
        5 => Item::Bytes(input.piece().to_vec().into()),
        6 => Item::Packed(input.piece().to_vec()),
        7 => Item::Optional([None, Some(None), Some(Some(()))][input.below(3)]),
        8 => Item::List((0..input.below(4)).map(|_| draw(input, depth - 1)).collect()),
        9 => Item::Map((0..input.below(4)).map(|_| (text(input), draw(input, depth - 1))).collect()),
        _ => Item::Fields {
            counts: (0..input.below(4)).map(|_| (input.two(), input.number())).collect(),
            next: input.flag().then(|| Box::new(draw(input, depth - 1))),
        },
    }
}

fn write_state<S: Serialize + DeserializeOwned>(state: &S) -> Vec<u8> {
    let mut bytes = Vec::new();
    StateHeader::of(state).unwrap().write(&mut bytes).unwrap();
    write_stream(state, &mut bytes).unwrap();
    bytes
}

/// Returns the state, and the paths that it has lost.
fn read_state<S: Serialize + DeserializeOwned>(mut bytes: &[u8]) -> (S, Vec<String>) {
    let header = StateHeader::read(&mut bytes).unwrap();
    let state = read_stream(&mut bytes).unwrap();
    let lost = header.lost(&state).unwrap();
    (state, lost)
}

pub(crate) fn value_seeds() -> Vec<Vec<u8>> {
    orders().map(|order| encode(&order).unwrap().bytes).into()
}

pub(crate) fn json_seeds() -> Vec<Vec<u8>> {
    orders().map(|order| serde_json::to_vec(&order).unwrap()).into()
}

pub(crate) fn state_seeds() -> Vec<Vec<u8>> {
    orders().map(|order| write_state(&vec![order])).into()
}

fn orders() -> [Order; 4] {
    let numbers = vec![Item::Scalars(true, 'é', -300), Item::Wide(1 << 70, -1), Item::Float(Float(0.1))];
    let strings = vec![Item::Text("text".into()), Item::Bytes("bytes".into()), Item::Packed(vec![0, 255])];
    let next = Some(Box::new(Item::Optional(Some(None))));
    let fields = Item::Fields { counts: [(1, 2)].into(), next };
    [
        Order { item: Item::Unit, discount: 0 },
        Order { item: Item::List(numbers), discount: 30 },
        Order { item: Item::List(strings), discount: 0 },
        Order { item: Item::Map([("key".into(), fields)].into()), discount: 1 },
    ]
}
