//! The checksums of responses and states, and the schemes that say which of them can be compared.
//!
//! A new program may add a field, and its checksums then differ by design. No member knows the types of another. So the low bits of a
//! checksum *by name* cover only the names of the fields, and two programs compare only checksums in which these bits are equal.

use std::any::TypeId;
use std::hash::Hash as _;
use std::io::{self, Write};

use quorate_codec::{Digest, comparison_digest};
use quorate_host::Host;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use crate::api::verification::DivergenceKind;
use crate::state::application::command::Format;
use crate::state::application::erased::WriteSnapshot;
use crate::state::application::fingerprint::{mix, mix_bytes, response_digest};
use crate::state::application::serde_snapshot::for_comparison;
use crate::state::application::state_machine::StateMachine;

/// The version of the checksums by name. Versions 1 and 2 are those by position, and those of the bytes of a snapshot.
pub(crate) const BY_NAME: u32 = 3;
/// The bits for the names of the fields, in the checksum of a response. They are the lowest, so a sum of checksums has them too.
const RESPONSE_FIELDS: u64 = 0xffff;
/// The same in the digest of a state.
const STATE_FIELDS: u64 = 0xff_ffff;

/// What is compared of a state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StateDigest {
    /// Decides whether a member is outvoted. The order of lists does not count here, because a list may stand for a hash table.
    pub(crate) content: u64,
    /// The same with that order. `None` if the state is not ordered, or `content` covers the order too.
    pub(crate) order: Option<u64>,
}

/// How a program computes its checksums. Members send this back in their queries, and an older release would drop a new field.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schemes {
    /// The version of the checksums and, if they are by name, the program id.
    pub(crate) responses: (u32, u64),
    pub(crate) state: StateScheme,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StateScheme {
    digest_version: u32,
    command_version: u32,
    /// For a digest by name, the program id.
    snapshot_version: u64,
    is_canonical: bool,
}

/// A hash of the executable's build id and of the state's type. It is equal only for programs in which `S` has the same definition.
pub(crate) fn program_id<S: 'static>() -> u64 {
    let mut hash = Xxh3Default::new();
    (Host::default().build_id(), TypeId::of::<S>()).hash(&mut hash);
    hash.digest()
}

/// 0 after an error.
pub(crate) fn response_checksum<S: StateMachine>(response: Option<&S::Response>) -> u64 {
    if responds_by_position::<S>() {
        response_digest(&response)
    } else {
        comparison_digest(&response).map_or(0, |digest| by_name(digest, RESPONSE_FIELDS))
    }
}

/// Writes what is compared of a state by name: its digest, and that of its order if it has one.
pub(super) fn write_digest(digest: Digest, order: Option<u64>, out: &mut dyn Write) -> io::Result<()> {
    out.write_all(&by_name(digest, STATE_FIELDS).to_le_bytes())?;
    order.map_or(Ok(()), |order| out.write_all(&order.to_le_bytes()))
}

fn by_name(digest: Digest, fields: u64) -> u64 {
    digest.values & !fields | mix(1, digest.fields) & fields
}

fn responds_by_position<S: StateMachine>() -> bool {
    S::BY_POSITION && S::FORMAT == Format::Postcard
}

impl Schemes {
    pub(crate) fn of<S: StateMachine>() -> Self {
        let mut state = StateScheme {
            digest_version: S::DIGEST_VERSION,
            command_version: S::COMMAND_VERSION,
            snapshot_version: S::compared_version(),
            is_canonical: S::IS_CANONICAL,
        };
        // A value that is converted on purpose may keep the names of its fields.
        state.command_version ^=
            S::DROPPED_FIELDS.iter().fold(0, |hash, path| mix_bytes(hash ^ 1, path.as_bytes())) as u32;
        Self {
            responses: if responds_by_position::<S>() { (1, 0) } else { (BY_NAME, program_id::<S>()) },
            state,
        }
    }

    /// What a response adds to the running checksum. With the index, two responses that have changed places do not give the same sum.
    pub(crate) fn entry_checksum(self, index: u64, checksum: u64) -> u32 {
        let fields = if self.responses.0 == BY_NAME { RESPONSE_FIELDS } else { 0 };
        (mix(index, checksum) & !fields | checksum & fields) as u32
    }

    /// Whether a checksum of this program equals one of `other`. `None` if they may differ by design.
    pub(crate) fn agrees(self, other: Self, kind: DivergenceKind, (own, theirs): (u64, u64)) -> Option<bool> {
        let (is_same_scheme, is_by_name, fields) = match kind {
            DivergenceKind::Response => (
                self.responses == other.responses,
                [self.responses.0, other.responses.0] == [BY_NAME; 2],
                RESPONSE_FIELDS,
            ),
            DivergenceKind::State | DivergenceKind::Order => {
                let rest = |scheme| StateScheme { snapshot_version: 0, ..scheme };
                (
                    self.state == other.state,
                    self.state.is_serde() && rest(self.state) == rest(other.state),
                    STATE_FIELDS,
                )
            }
        };
        (is_same_scheme || is_by_name && (own ^ theirs) & fields == 0).then_some(own == theirs)
    }

    /// Whether any checksums of the two programs can be compared.
    pub(crate) fn is_comparable(self, other: Self, kind: DivergenceKind) -> bool {
        self.agrees(other, kind, (0, 0)).is_some()
    }
}

impl StateScheme {
    pub(crate) fn is_serde(self) -> bool {
        self.digest_version == BY_NAME
    }

    /// Computes the digest of a view, for as long as it `is_wanted`. Blocks.
    pub(crate) fn digest(
        self,
        mut view: WriteSnapshot,
        is_ordered: bool,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<StateDigest, String> {
        let mut write = |out: &mut dyn Write| {
            for_comparison(|| view(&mut WhileWanted { out, is_wanted }))?.map_err(|error| error.to_string())
        };
        if self.is_serde() {
            let mut bytes = Vec::new();
            write(&mut bytes)?;
            let mut words = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
            let content = words.next().ok_or("it has no digest")?;
            return Ok(StateDigest { content, order: words.next() });
        }

        let mut sink =
            DigestSink { hash: Xxh3Default::new(), counts: (!self.is_canonical).then_some([0; 256]) };
        write(&mut sink)?;
        let in_order = sink.hash.digest();
        let Some(counts) = sink.counts else { return Ok(StateDigest { content: in_order, order: None }) };
        let content = xxh3_64(counts.map(u64::to_le_bytes).as_flattened());
        Ok(StateDigest { content, order: is_ordered.then_some(in_order) })
    }
}

/// Output that fails once its verification is cancelled. A digest by name is written only at its end, so a long one flushes to find out.
struct WhileWanted<'a> {
    out: &'a mut dyn Write,
    is_wanted: &'a dyn Fn() -> bool,
}

impl Write for WhileWanted<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush()?;
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        if (self.is_wanted)() { Ok(()) } else { Err(io::Error::other("the verification was cancelled")) }
    }
}

struct DigestSink {
    hash: Xxh3Default,
    /// How often each byte occurs, unless the snapshot is canonical. Any other may list a hash map in any order.
    counts: Option<[u64; 256]>,
}

impl Write for DigestSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.hash.update(bytes);
        if let Some(counts) = &mut self.counts {
            for byte in bytes {
                if let Some(count) = counts.get_mut(usize::from(*byte)) {
                    *count += 1;
                }
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
