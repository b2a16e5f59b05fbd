//! Tests of the public interface.
#![cfg(test)]

mod changes;
mod digests;
mod format;
mod generators;
mod json;
mod values;

use quorate_codec::{Error, StateHeader, decode, encode, read_stream, write_stream};

use crate::generators::Data;

fn as_command<R: Data>(value: &impl Data) -> Result<R, Error> {
    decode(&encode(value).unwrap().bytes)
}

fn as_state<R: Data>(value: &impl Data) -> Result<R, Error> {
    load(&save(value))
}

fn save(state: &impl Data) -> Vec<u8> {
    let mut bytes = Vec::new();
    StateHeader::of(state).unwrap().write(&mut bytes).unwrap();
    write_stream(state, &mut bytes).unwrap();
    bytes
}

fn load<S: Data>(mut bytes: &[u8]) -> Result<S, Error> {
    let (header, state) = (StateHeader::read(&mut bytes)?, read_stream(&mut bytes)?);
    Error::refuse_lost(header.lost(&state)?).map(|()| state)
}

/// The variable `SEEDS` asks for a longer search.
fn seeds(default: u64) -> u64 {
    std::env::var("SEEDS").map_or(default, |count| count.parse().unwrap())
}
