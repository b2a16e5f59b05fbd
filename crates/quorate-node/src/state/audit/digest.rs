//! The digest of a state, and the schemes that say whose digests can be compared. Unless the snapshot is canonical, the digest covers only
//! how often each byte occurs.

use std::io::{self, Write};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3Default;

use crate::state::application::WriteSnapshot;
use crate::state::command::{Format, unpanicked};
use crate::state::schema::Schema;
use crate::state::state_machine::StateMachine;

/// The version of the digests here and of `value_digest`. Raise it when they change, so that an upgrade raises no alarm.
const DIGEST_VERSION: u32 = 1;

/// How a program computes its checksums. Results are compared only between equal schemes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schemes {
    pub(crate) responses: (u32, u64),
    pub(crate) state: StateScheme,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateScheme {
    digest_version: u32,
    command_version: u32,
    snapshot_version: u64,
    is_canonical: bool,
}

impl Schemes {
    pub(crate) fn of<S: StateMachine>() -> Self {
        // All versions must give the same response to a command. Postcard allows only new names and further variants, and the checksum
        // sees neither. JSON also allows new fields and another order. Where the type does not show them, the version must.
        let responses = (S::FORMAT == Format::Json).then(|| Schema::of::<S::Response>(Format::Json));
        let responses = responses.map_or(0, |schema| {
            schema.digest() ^ if schema.is_incomplete() { S::COMMAND_VERSION.into() } else { 0 }
        });
        let state = StateScheme {
            digest_version: DIGEST_VERSION,
            command_version: S::COMMAND_VERSION,
            snapshot_version: S::compared_version(),
            is_canonical: S::IS_CANONICAL,
        };
        Self { responses: (DIGEST_VERSION, responses), state }
    }
}

impl StateScheme {
    /// Computes the digest of a view, for as long as it `is_wanted`. Blocks.
    pub(crate) fn digest(self, mut view: WriteSnapshot, is_wanted: &dyn Fn() -> bool) -> Result<u64, String> {
        let counts = (!self.is_canonical).then_some([0; 256]);
        let mut sink = DigestSink { hash: Xxh3Default::new(), counts, is_wanted };
        unpanicked(|| view(&mut sink))?.map_err(|error| error.to_string())?;
        sink.counts.iter().flatten().for_each(|count| sink.hash.update(&count.to_le_bytes()));
        Ok(sink.hash.digest())
    }
}

struct DigestSink<'a> {
    hash: Xxh3Default,
    /// How often each byte occurs, if the order of the bytes does not count. A snapshot may list a hash map in any order.
    counts: Option<[u64; 256]>,
    is_wanted: &'a dyn Fn() -> bool,
}

impl Write for DigestSink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !(self.is_wanted)() {
            return Err(io::Error::other("the verification was cancelled"));
        }
        match &mut self.counts {
            None => self.hash.update(bytes),
            Some(counts) => {
                for byte in bytes {
                    if let Some(count) = counts.get_mut(usize::from(*byte)) {
                        *count += 1;
                    }
                }
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
