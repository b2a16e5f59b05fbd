//! The bytes of a snapshot. A state in memory and one on disk write the same, so their nodes can send each other snapshots, and
//! each can restore the backups of the other.
//!
//! Magic, version, revision, number of pairs; the leases, from version 3 on, with their owners from version 4 on; then for each pair, in key order: length of the key, length
//! of the value, revision, key, value; then the tokens, from version 2 on. Integers are little-endian. The surrounding file has its own
//! checksum.

use std::io::{self, Read, Write};
use std::sync::Arc;

use crate::encoding::{array, invalid, length};
use crate::lease_format::{self, Owners};
use crate::leases::Leases;
use crate::machine::{KEY_BYTES_MAX, SNAPSHOT_VERSION, VALUE_BYTES_MAX, Value, check_key};
use crate::tokens::Tokens;

/// First bytes of a snapshot, to detect other files.
const MAGIC: [u8; 8] = *b"quoratkv";

/// Writes what comes before the pairs.
pub(crate) fn begin(
    out: &mut dyn Write,
    revision: u64,
    pairs: u64,
    leases: &Leases,
    tokens: &Tokens,
) -> io::Result<()> {
    out.write_all(&MAGIC)?;
    out.write_all(&version(leases, tokens).to_le_bytes())?;
    out.write_all(&revision.to_le_bytes())?;
    out.write_all(&pairs.to_le_bytes())?;
    if leases.is_empty() {
        Ok(())
    } else {
        lease_format::write_all(out, leases, owners(version(leases, tokens)))
    }
}

/// Writes one pair.
pub(crate) fn write_pair(out: &mut dyn Write, key: &str, revision: u64, value: &[u8]) -> io::Result<()> {
    out.write_all(&length(key.len())?.to_le_bytes())?;
    out.write_all(&length(value.len())?.to_le_bytes())?;
    out.write_all(&revision.to_le_bytes())?;
    out.write_all(key.as_bytes())?;
    out.write_all(value)
}

/// Writes what comes after the pairs.
pub(crate) fn end(out: &mut dyn Write, leases: &Leases, tokens: &Tokens) -> io::Result<()> {
    if version(leases, tokens) == 1 { Ok(()) } else { tokens.write(out) }
}

/// The oldest version that holds a state.
fn version(leases: &Leases, tokens: &Tokens) -> u32 {
    match (leases.is_empty(), tokens.is_empty()) {
        (true, true) => 1,
        (true, false) => 2,
        (false, _) if leases.usage().1.is_empty() => 3,
        (false, _) => 4,
    }
}

fn owners(version: u32) -> Owners {
    if version > 3 { Owners::With } else { Owners::Without }
}

/// Reads a snapshot, and passes its pairs to `add`, in key order, with the leases. Returns its revision, its leases and its tokens.
pub(crate) fn read(
    input: &mut dyn Read,
    mut add: impl FnMut(Arc<str>, Value, &Leases) -> io::Result<()>,
) -> io::Result<(u64, Leases, Tokens)> {
    if array(input)? != MAGIC {
        return Err(invalid("this is not a snapshot of the key-value server"));
    }
    let version = u32::from_le_bytes(array(input)?);
    if version == 0 || version > SNAPSHOT_VERSION {
        return Err(invalid(format!(
            "the snapshot has format {version}, this program reads up to {SNAPSHOT_VERSION}; run the version that wrote it, or a newer one"
        )));
    }
    let revision = u64::from_le_bytes(array(input)?);
    let pairs = u64::from_le_bytes(array(input)?);
    let leases =
        if version > 2 { lease_format::read_all(input, owners(version))? } else { Leases::default() };
    let mut last: Option<Arc<str>> = None;
    for _ in 0..pairs {
        let (key, value) = read_pair(input)?;
        if last.as_ref().is_some_and(|last| *last >= key) {
            return Err(invalid("the keys in the snapshot are not in order"));
        }
        last = Some(key.clone());
        add(key, value, &leases)?;
    }
    Ok((revision, leases, if version > 1 { Tokens::read(input)? } else { Tokens::default() }))
}

/// Reads one pair. Checks the lengths before it allocates memory for them.
fn read_pair(input: &mut dyn Read) -> io::Result<(Arc<str>, Value)> {
    let key_len = u32::from_le_bytes(array(input)?) as usize;
    let value_len = u32::from_le_bytes(array(input)?) as usize;
    let revision = u64::from_le_bytes(array(input)?);
    if key_len > KEY_BYTES_MAX || value_len > VALUE_BYTES_MAX {
        return Err(invalid(format!(
            "the snapshot has a key of {key_len} bytes with a value of {value_len} bytes, which is over the limit"
        )));
    }
    let mut key = vec![0; key_len];
    input.read_exact(&mut key)?;
    let key = String::from_utf8(key).map_err(|error| invalid(error.to_string()))?;
    check_key(&key).map_err(|error| invalid(error.to_string()))?;
    let mut bytes = vec![0; value_len];
    input.read_exact(&mut bytes)?;
    Ok((key.into(), Value { bytes: bytes.into(), revision }))
}
