//! The bytes of leases and of keys that expire, in a snapshot and in the rows of a state on disk.
//!
//! A lease is its time to live, its end and its prefix. The expiry of a key is whether it has a lease, and the id of that or else
//! its end. Each may be followed by its owner: whether it has one, and the id of the token. A text begins with its length.

use std::io::{self, Read, Write};

use quorate_node::Time;

use crate::encoding::{array, invalid, length};
use crate::leases::{ExpiringKey, ExpiringUsage, KeyLifetime, Lease, Leases};
use crate::machine::KEY_BYTES_MAX;
use crate::tokens::TokenId;

/// Whether the owners are part of a format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owners {
    Without,
    With,
}

/// Writes the number of leases, and each after its id. Then the number of keys, and each after its expiry.
pub(crate) fn write_all(out: &mut dyn Write, leases: &Leases, owners: Owners) -> io::Result<()> {
    let (leases, keys) = leases.parts();
    out.write_all(&length(leases.len())?.to_le_bytes())?;
    for (id, lease) in leases {
        out.write_all(&id.to_le_bytes())?;
        out.write_all(&encode_lease(lease, owners))?;
    }
    out.write_all(&length(keys.len())?.to_le_bytes())?;
    for (key, expiring) in keys {
        out.write_all(&encode_expiry(expiring, owners))?;
        out.write_all(&encode_text(key))?;
    }
    Ok(())
}

/// Reads what [`write_all`] wrote.
pub(crate) fn read_all(input: &mut dyn Read, owners: Owners) -> io::Result<Leases> {
    let mut leases = Leases::default();
    for _ in 0..u32::from_le_bytes(array(input)?) {
        leases.add_lease(read_number(input)?, read_lease(input, owners)?).map_err(damaged)?;
    }
    for _ in 0..u32::from_le_bytes(array(input)?) {
        let expiring = read_expiry(input, owners)?;
        leases.add_key(&read_text(input)?, expiring).map_err(damaged)?;
    }
    Ok(leases)
}

pub(crate) fn encode_lease(lease: &Lease, owners: Owners) -> Vec<u8> {
    let numbers = [lease.ttl_ms, lease.end.as_millis()].map(u64::to_le_bytes);
    [numbers.as_flattened(), &encode_text(&lease.prefix), &encode_owner(lease.owner, owners)].concat()
}

pub(crate) fn read_lease(input: &mut dyn Read, owners: Owners) -> io::Result<Lease> {
    let (ttl_ms, end, prefix) = (read_number(input)?, read_number(input)?, read_text(input)?);
    let owner = read_owner(input, owners)?;
    Ok(Lease {
        ttl_ms,
        end: Time::from_millis(end),
        prefix: prefix.into(),
        owner,
        keys: ExpiringUsage::default(),
    })
}

pub(crate) fn encode_expiry(expiring: &ExpiringKey, owners: Owners) -> Vec<u8> {
    let (kind, number) = match expiring.end {
        KeyLifetime::At(time) => (0, time.as_millis()),
        KeyLifetime::Lease(id) => (1, id),
    };
    [&[kind][..], &number.to_le_bytes(), &encode_owner(expiring.owner, owners)].concat()
}

pub(crate) fn read_expiry(input: &mut dyn Read, owners: Owners) -> io::Result<ExpiringKey> {
    let end = match (array(input)?, read_number(input)?) {
        ([0], time) => KeyLifetime::At(Time::from_millis(time)),
        ([1], id) => KeyLifetime::Lease(id),
        _ => return Err(damaged(())),
    };
    Ok(ExpiringKey { end, owner: read_owner(input, owners)? })
}

pub(crate) fn damaged<E>(_: E) -> io::Error {
    invalid("the leases of the state are damaged")
}

fn encode_owner(owner: Option<TokenId>, owners: Owners) -> Vec<u8> {
    match (owners, owner) {
        (Owners::Without, _) => Vec::new(),
        (Owners::With, None) => vec![0],
        (Owners::With, Some(TokenId(id))) => [&[1][..], &id.to_le_bytes()].concat(),
    }
}

fn read_owner(input: &mut dyn Read, owners: Owners) -> io::Result<Option<TokenId>> {
    match if owners == Owners::With { array(input)? } else { [0] } {
        [0] => Ok(None),
        [1] => Ok(Some(TokenId(read_number(input)?))),
        _ => Err(damaged(())),
    }
}

/// Keys and prefixes have at most [`KEY_BYTES_MAX`].
fn encode_text(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_le_bytes(), text.as_bytes()].concat()
}

fn read_text(input: &mut dyn Read) -> io::Result<String> {
    let length = u32::from_le_bytes(array(input)?) as usize;
    if length > KEY_BYTES_MAX {
        return Err(invalid(format!("a key that expires has {length} bytes, which is over the limit")));
    }
    let mut text = vec![0; length];
    input.read_exact(&mut text)?;
    String::from_utf8(text).map_err(|error| invalid(error.to_string()))
}

fn read_number(input: &mut dyn Read) -> io::Result<u64> {
    array(input).map(u64::from_le_bytes)
}
