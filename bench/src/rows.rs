//! An application that stores one row for each write, on tables and in memory.

use std::collections::BTreeMap;

use quorate_node::StateMachine;
use quorate_tables::{Abort, Rejection, Table, TableMachine, Transaction, tables};
use serde::{Deserialize, Serialize};

tables! {
    for OnTables;
    pub const ROWS: Table<u64, String> = Table::new("rows");
}
/// Size of a value that a client writes.
pub const SMALL_BYTES: usize = 100;

#[derive(Serialize, Deserialize)]
pub struct Put {
    pub key: u64,
    pub value: String,
}

pub type Response = Result<(), Rejection>;

pub struct OnTables;

impl TableMachine for OnTables {
    type Command = Put;
    type Response = Response;
    type Event = ();

    fn apply(tx: &mut Transaction<Self>, put: Put) -> Result<(), Abort<Rejection>> {
        tx.put(ROWS, put.key, put.value)?;
        Ok(())
    }

    fn rejected(cause: Rejection) -> Response {
        Err(cause)
    }

    fn frees_space(_put: &Put) -> bool {
        false
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct InMemory {
    pub rows: BTreeMap<u64, String>,
}

impl StateMachine for InMemory {
    type Command = Put;
    type Response = Response;

    fn apply(&mut self, _index: u64, put: Put) -> Response {
        self.rows.insert(put.key, put.value);
        Ok(())
    }
}

/// Six random bits in each byte. No byte is zero, which SQLite may take for the end of a text.
pub fn random_text(seed: u64, bytes: usize) -> String {
    let mut text = vec![0; bytes.next_multiple_of(8)];
    let seed = mix(seed);
    for (number, word) in (0..).zip(text.chunks_exact_mut(8)) {
        let characters = (mix(seed ^ number) & 0x3f3f_3f3f_3f3f_3f3f) + 0x3030_3030_3030_3030;
        word.copy_from_slice(&characters.to_le_bytes());
    }
    text.truncate(bytes);
    String::from_utf8(text).unwrap()
}

/// Scatters consecutive numbers.
pub fn mix(number: u64) -> u64 {
    let round = |number: u64| (number ^ number >> 29).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32);
    round(round(round(number)))
}
