//! For fuzzers: the decoders of what groups read from disks and from peers.

use bytes::Bytes;

use super::model::catalog::CatalogMachine;
use super::model::entry::{EntryHeader, Label, extend};
use super::model::wire::{LinkRequest, LinkResponse, PROTOCOL, ReplicaRequest, messages};
use super::store::replica_state::{NewState, ReplicaState};
use crate::state::application::state_machine::{Snapshot, StateMachine};

/// Reads the bytes as each kind of value, and applies the entries among them. Returns the values that can be read, encoded again.
pub fn groups<S: StateMachine>(new_state: fn() -> S, bytes: &[u8]) -> Vec<Vec<u8>> {
    let new_state = NewState::in_memory(move |_| new_state());
    let machine = || ReplicaState::new(&new_state, 0, Default::default());
    let requests = messages::<LinkRequest>(bytes);
    for request in requests.iter().flatten() {
        if let LinkRequest::Replica { request: ReplicaRequest::Append { entries, .. }, .. } = request {
            let readable: Vec<Bytes> =
                entries.iter().filter(|entry| EntryHeader::of(entry).is_ok()).cloned().collect();
            let _ = machine().map(|machine| machine.apply(&readable, &mut Vec::new()));
        }
    }
    let catalog = CatalogMachine::<S>::default().read_snapshot(&mut &bytes[..]).and_then(|catalog| {
        let mut written = Vec::new();
        CatalogMachine::<S>::write_snapshot(catalog.freeze(), &mut written).map(|()| written)
    });
    let values = [
        requests.map(|requests| requests.iter().fold(vec![PROTOCOL], extend)),
        messages::<LinkResponse>(bytes).map(|responses| responses.iter().fold(vec![PROTOCOL], extend)),
        Label::decode(bytes).map(|label| label.encode()).map_err(|error| error.to_string()),
        machine()
            .and_then(|machine| machine.install(bytes).and_then(|()| machine.freeze()?.snapshot()))
            .map_err(|error| error.to_string()),
        catalog.map_err(|error| error.to_string()),
    ];
    values.into_iter().flatten().collect()
}
