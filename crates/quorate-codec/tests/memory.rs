//! Checking a value takes at most 16 times its encoded size in memory, besides the decoded values.
//!
//! These tests need their own process, because the allocator counts for all threads. `--nocapture` shows the ratios.
#![cfg(test)]

use std::alloc::System;
use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::{Mutex, PoisonError};

use cap::Cap;
use quorate_codec::json::{self, Source};
use quorate_codec::{decode, encode, example};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

#[global_allocator]
static MEMORY: Cap<System> = Cap::new(System, usize::MAX);

/// Held by the test that allocates.
static TURN: Mutex<()> = Mutex::new(());

const RATIO_MAX: f64 = 16.0;

trait Data: Serialize + DeserializeOwned + 'static {}
impl<T: Serialize + DeserializeOwned + 'static> Data for T {}

#[derive(Serialize, Deserialize)]
struct Row {
    a: u8,
    #[serde(default)]
    b: u8,
}

#[derive(Serialize, Deserialize)]
struct Extended<A> {
    c: Option<u8>,
    b: u8,
    a: A,
}

#[derive(Serialize, Deserialize)]
struct Reordered<A> {
    b: u8,
    a: A,
}

#[derive(Serialize, Deserialize)]
struct Reduced<A> {
    a: A,
}

#[derive(Serialize, Deserialize)]
enum Side {
    L,
    R,
}

fn row(index: usize) -> Row {
    Row { a: (index % 10) as u8, b: (index % 2) as u8 }
}

fn list<T>(length: usize, element: fn(usize) -> T) -> Vec<T> {
    (0..length).map(element).collect()
}

/// The peak of the heap during `work`, above its size before.
fn peak<T>(work: impl FnOnce() -> T) -> usize {
    // The allocator cannot reset its peak, so the heap is first filled up to it.
    let _ballast =
        black_box(Vec::<u8>::with_capacity(MEMORY.max_allocated().saturating_sub(MEMORY.allocated())));
    let before = MEMORY.allocated();
    black_box(work());
    MEMORY.max_allocated().saturating_sub(before)
}

fn assert_bounded<T>(case: &str, input: &[u8], decoded_bytes: usize, work: impl FnOnce() -> T) {
    let ratio = peak(work).saturating_sub(decoded_bytes) as f64 / input.len() as f64;
    println!("{case}: {ratio:.1}");
    assert!(ratio <= RATIO_MAX, "{case} takes {ratio:.1} times its {} bytes", input.len());
}

fn decoded_bytes<T: Data>(text: &str) -> usize {
    peak(|| serde_json::from_str::<T>(text).unwrap())
}

fn check_writer<T: Data>(value: &T) {
    let decoded = decoded_bytes::<T>(&serde_json::to_string(value).unwrap());
    // Another thread, so that this one still has to learn the defaults.
    let text = serde_json::to_string(value).unwrap();
    let encoder = std::thread::spawn(move || encode(&serde_json::from_str::<T>(&text).unwrap()).unwrap());
    let bytes = encoder.join().unwrap().bytes;

    assert_bounded("encode", &bytes, decoded, || {
        let encoded = encode(value).unwrap();
        (encoded.names(), Vec::from_iter(encoded.defaults()))
    });
    assert_bounded("example", &bytes, decoded, || example(value).unwrap());
}

fn check_reader<R: Data>(case: &str, value: &impl Data, lost: &[&str]) {
    let text = serde_json::to_string(value).unwrap() + "\n";
    let bytes = encode(value).unwrap().bytes;
    // A trial decodes a second value.
    let decoded = decoded_bytes::<R>(&text) * if lost.is_empty() { 1 } else { 2 };
    let check = |result: Result<R, quorate_codec::Error>| match result {
        Ok(_) => assert!(lost.is_empty()),
        Err(error) => assert!(!lost.is_empty() && error.lost() == lost, "{error}"),
    };

    assert_bounded(&format!("decode, {case}"), &bytes, decoded, || check(decode(&bytes)));
    assert_bounded(&format!("JSON, {case}"), text.as_bytes(), decoded, || {
        check(json::decode(text.as_bytes(), Source::Stored));
    });
}

/// Checks a collection as a field of a struct that changes.
fn check_collection<T: Data>(collection: fn() -> T) {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let value = Reordered { b: 1, a: collection() };
    check_writer(&value);
    check_reader::<Reordered<T>>("same type", &value, &[]);
    check_reader::<Extended<T>>("added field", &value, &[]);
    check_reader::<Reduced<T>>("lost field", &value, &["b"]);
}

#[test]
fn scalars() {
    check_collection(|| list(16_384, |index| (index % 10) as u16));
}

#[test]
fn hashes() {
    check_collection(|| {
        list::<[u8; 32]>(512, |index| std::array::from_fn(|at| (index * 31 + at * 57) as u8))
    });
}

#[test]
fn tuples() {
    check_collection(|| list(4096, |index| (index as u16, 0_u8)));
}

#[test]
fn small_structs() {
    check_collection(|| list(2048, row));
}

#[test]
fn empty_lists() {
    check_collection(|| list(8192, |_| Vec::<u8>::new()));
}

#[test]
fn unit_variants() {
    check_collection(|| list(8192, |index| if index % 3 == 0 { Side::L } else { Side::R }));
}

#[test]
fn integer_keys() {
    check_collection(|| BTreeMap::from_iter(list(4096, |index| (index as u16, 0_u8))));
}

#[test]
fn text_keys() {
    check_collection(|| BTreeMap::from_iter(list(2048, |index| (format!("{index:x}"), row(index)))));
}

#[test]
fn a_change_in_each_row() {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let rows = list(2048, row);
    check_reader::<Vec<Extended<u8>>>("added field", &rows, &[]);
    check_reader::<Vec<Reordered<u8>>>("reordered", &rows, &[]);
    check_reader::<Vec<Reduced<u8>>>("lost field", &rows, &["[].b"]);
}

#[test]
fn another_spelling_of_each_element() {
    fn check<T: Data>(element: &str) {
        let text = format!("[{}]", [element; 8192].join(","));
        assert_bounded(element, text.as_bytes(), decoded_bytes::<Vec<T>>(&text), || {
            json::decode::<Vec<T>>(text.as_bytes(), Source::Request).unwrap()
        });
    }
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    check::<f32>("1");
    check::<f32>("1e0");
    check::<Reduced<Option<u8>>>("{}");
}

#[test]
fn the_example_of_a_long_list_has_a_few_rows() {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let rows = list(100_000, |index| Reduced { a: index as u32 });
    // One row for each width of the number.
    assert_eq!(example(&rows).unwrap().len(), 5);
}
