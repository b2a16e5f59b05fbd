//! For fuzzers: the decoders of identity files, peer calls, commands, entries, snapshots and the data of groups.
//!
//! For a private type, the value is encoded again and returned as bytes.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use quorate_log::Codec as _;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::error::StartError;
use crate::cluster::wire::{PeerCall, PeerResponse};
pub use crate::fleet::decoders::groups;
use crate::state::application::command::{LogCommand, decode, encode};
use crate::state::application::erased::ApplicationState;
use crate::state::application::state_machine::StateMachine;
use crate::state::records::header::read_header;
use crate::state::records::old_formats::EntryCodec;
use crate::state::records::raft_types::NodeConfig;
use crate::state::replicated::ReplicatedState;
use crate::storage::identity;

/// Decodes an identity file, and encodes it again.
///
/// # Errors
/// The error with which a start would fail.
pub fn identity(bytes: &[u8]) -> Result<Vec<u8>, StartError> {
    identity::rewrite(bytes, Path::new("identity"))
}

/// The checksum at the end of an identity file with these bytes.
pub fn checksum(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
}

/// Decodes a request of another node, and encodes it again.
///
/// # Errors
/// What is wrong with the bytes.
pub fn asked(bytes: &[u8]) -> Result<Bytes, String> {
    again::<PeerCall>(bytes)
}

/// Decodes a response of another node, and encodes it again.
///
/// # Errors
/// What is wrong with the bytes.
pub fn answer(bytes: &[u8]) -> Result<Bytes, String> {
    again::<PeerResponse>(bytes)
}

/// Decodes an envelope and the application's command in it.
///
/// # Errors
/// What is wrong with the bytes.
pub fn command<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    decode::<LogCommand>(bytes)?.decode()
}

/// Encodes a command in its envelope, as in a log entry.
///
/// # Errors
/// If it cannot be encoded.
pub fn envelope<T: Serialize>(command: &T) -> Result<Bytes, String> {
    encode(&LogCommand::new(encode(command)?))
}

/// Replaces the state `machine` with a snapshot, and writes the state as a snapshot again.
///
/// # Errors
/// Why the snapshot cannot be installed.
pub fn snapshot<S: StateMachine>(machine: S, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let position = read_header::<NodeConfig>(&mut &*bytes)?;
    let replicated: Arc<ReplicatedState> = ReplicatedState::new(ApplicationState::new(machine));
    replicated.install(position.applied, &mut &*bytes)?;
    let mut written = Vec::new();
    replicated.freeze().write(&mut written)?;
    Ok(written)
}

/// Applies encoded log entries, up to the first invalid one. Returns the state as a snapshot.
///
/// # Errors
/// If the state cannot be written.
pub fn apply<'a, S: StateMachine>(
    machine: S,
    entries: impl IntoIterator<Item = &'a [u8]>,
) -> io::Result<Vec<u8>> {
    let replicated: Arc<ReplicatedState> = ReplicatedState::new(ApplicationState::new(machine));
    for bytes in entries {
        let entry = EntryCodec::decode_shared(&Bytes::copy_from_slice(bytes));
        if entry.and_then(|entry| replicated.apply(entry, false)).is_err() {
            break;
        }
    }
    let mut written = Vec::new();
    replicated.freeze().write(&mut written)?;
    Ok(written)
}

fn again<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<Bytes, String> {
    encode(&decode::<T>(bytes)?)
}
