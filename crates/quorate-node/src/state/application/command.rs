//! Commands and responses of the application, as the log and the network carry them.
//!
//! A command that a member cannot read would stop every such member. So a command is decoded and compared before it is proposed. Its
//! envelope names the encoding, and the oldest version of the application that reads it. The membership lists the version of each member that
//! has reported one, and the leader rejects commands that are too new for one of them.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{fmt, io};

use bytes::Bytes;
use quorate::sessions::RequestId;
use quorate_codec::json::{self, Source};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::api::member::NodeId;
use crate::state::application::compression::{compress, expand};
use crate::state::application::fingerprint::quick_digest;
use crate::state::application::state_machine::StateMachine;

/// The version of an envelope whose payload is only the command. It is independent of the application's command version.
///
/// The node's own entries use 5, 6 and 9 (`state/records/replicated_metadata.rs`), 13 (`migration.rs`), and 128 to 130
/// (`state/records/settings.rs`). 7 is not in use.
pub(crate) const ENVELOPE: u8 = 3;
/// The oldest version that this program reads. Its commands have no request.
const ENVELOPE_MIN: u8 = 2;
/// The version of an envelope whose payload begins with a timestamp: the leader's time in milliseconds, little-endian.
pub(crate) const ENVELOPE_STAMPED: u8 = 4;
/// The version of an envelope whose payload begins with a timestamp and an idempotency key
/// (`state/records/idempotency.rs`).
pub(crate) const ENVELOPE_KEYED: u8 = 8;
/// The version of an envelope whose payload begins with the digest of a remote client's request, little-endian. From cluster version 6.
pub(crate) const ENVELOPE_DIGESTED: u8 = 10;
/// The same with a timestamp before the digest.
pub(crate) const ENVELOPE_STAMPED_DIGESTED: u8 = 11;
/// As [`ENVELOPE_KEYED`], with the terms of the key after the timestamp. From cluster version 6.
pub(crate) const ENVELOPE_KEYED_WITH_TERMS: u8 = 12;
/// Added to the version of the envelope of a [marked](LogCommand::mark) command. From cluster version 6.
const ENVELOPE_MARK: u8 = 64;
/// The size of the digest of a request, in bytes.
const DIGEST_BYTES: usize = 8;
/// The size of the terms of a key, in bytes.
const TERMS_BYTES: usize = 13;
/// The size of a timestamp, in bytes.
pub(crate) const STAMP_BYTES: usize = 8;

/// The format of commands and responses that are stored by position; see [`StateMachine::FORMAT`](crate::StateMachine::FORMAT).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Format {
    /// [Postcard](https://docs.rs/postcard): small and fast. It stores the values of fields in order, without names.
    ///
    /// Types that need field names or type information to be decoded are rejected: `serde_json::Value`, and serde's
    /// `flatten`, `untagged` and `tag`. So are commands with a field that `skip_serializing_if` left out.
    #[default]
    Postcard,
    /// JSON: larger and slower, for types whose fields change over time. Fields are stored by name, so a missing field
    /// can have a default (`#[serde(default)]`).
    Json,
}

/// How a command, a response or a state is stored. The first two have the bytes of the [`Format`] with their name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Encoding {
    Postcard,
    Json,
    /// The encoding of `quorate-codec`.
    Named,
}

impl From<Format> for Encoding {
    fn from(format: Format) -> Self {
        match format {
            Format::Postcard => Self::Postcard,
            Format::Json => Self::Json,
        }
    }
}

impl Encoding {
    /// The number of the encoding in the responses to idempotency keys.
    pub(crate) fn number(self) -> u8 {
        match self {
            Self::Postcard => 1,
            Self::Json => 2,
            Self::Named => 3,
        }
    }

    pub(crate) fn numbered(number: u8) -> Option<Self> {
        [Self::Postcard, Self::Json, Self::Named].into_iter().find(|encoding| encoding.number() == number)
    }

    /// The format of the same bytes, unless they are in the named encoding.
    pub(crate) fn released(self) -> Option<Format> {
        match self {
            Self::Postcard => Some(Format::Postcard),
            Self::Json => Some(Format::Json),
            Self::Named => None,
        }
    }

    /// Encodes a value, and checks that it decodes to the same value.
    pub(crate) fn encode<T: Serialize + DeserializeOwned + 'static>(
        self,
        value: &T,
    ) -> Result<Bytes, String> {
        let Some(format) = self.released() else {
            return Ok(quorate_codec::encode(value).map_err(|error| error.to_string())?.bytes.into());
        };
        // A digest comes first, because it rejects a nesting at which the encoder would overflow the stack.
        let digest = quick_digest(value).ok();
        if digest.is_none() {
            quorate_codec::digest(value).map_err(|error| error.to_string())?;
        }
        let checked = |bytes: Bytes| format.check_read_back(value, digest, &bytes).map(|()| bytes);
        format.encode(value).and_then(checked).map_err(|cause| format!("{cause}; {}", format.advice()))
    }

    /// Decodes bytes that another program may have written. Fails with the path of a value that this program would lose.
    pub(crate) fn decode<T: Serialize + DeserializeOwned>(self, bytes: &[u8]) -> Result<T, String> {
        let decoded = match self {
            Self::Postcard => return decode(bytes),
            Self::Json => json::decode(bytes, Source::Stored),
            Self::Named => quorate_codec::decode(&expand(bytes)?),
        };
        decoded.map_err(|error| format!("{error}; run a program with the types that wrote it"))
    }
}

impl Format {
    pub(crate) fn encode<T: Serialize>(self, value: &T) -> Result<Bytes, String> {
        match self {
            Self::Postcard => encode(value),
            Self::Json => serde_json::to_vec(value).map(Bytes::from).map_err(|error| error.to_string()),
        }
    }

    /// Decodes all of `bytes`.
    pub(crate) fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, String> {
        match self {
            Self::Postcard => decode(bytes),
            Self::Json => serde_json::from_slice(bytes).map_err(|error| error.to_string()),
        }
    }

    /// Checks that `bytes` decode to `value`.
    ///
    /// It is not enough that decoding succeeds: if a field was left out, the bytes may decode to another value. Nor is it enough to check
    /// one value of a type: `skip_serializing_if`, a float and a `Deserialize` that validates fail only for some values.
    pub(crate) fn check_read_back<T: Serialize + DeserializeOwned>(
        self,
        value: &T,
        digest: Option<u64>,
        bytes: &[u8],
    ) -> Result<(), String> {
        let decoded: T =
            self.decode(bytes).map_err(|cause| format!("it cannot be decoded again: {cause}"))?;
        // This digest is much faster, but can differ for equal values.
        if digest.is_some() && digest == quick_digest(&decoded).ok() {
            return Ok(());
        }
        quorate_codec::check_same(value, &decoded).map_err(|error| error.to_string())
    }

    /// How to change a type that this format cannot store.
    pub(crate) fn advice(self) -> &'static str {
        match self {
            Self::Postcard => {
                "postcard stores no field names: remove skip_serializing_if, flatten, untagged and \
                 serde_json::Value from the type, or do not set StateMachine::BY_POSITION"
            }
            Self::Json => "JSON has no infinite numbers, and one null for None, Some(None) and ()",
        }
    }
}

/// A command of the application in its envelope, as stored in the log and sent to other nodes.
#[derive(Clone, PartialEq, Eq)]
pub struct LogCommand<P = Bytes> {
    pub(crate) envelope: u8,
    /// See [`mark`](LogCommand::mark).
    pub(crate) is_marked: bool,
    pub(crate) request: Option<CallerRequest>,
    pub(crate) format: Encoding,
    /// The oldest command version with which a program reads the payload.
    pub(crate) version: u32,
    /// See [`Mark::schema_digest`].
    pub(crate) schema_digest: Option<u32>,
    pub(crate) payload: P,
}

/// The stored form of a [`LogCommand`], whose mark is a part of its envelope.
#[derive(Serialize, Deserialize)]
struct StoredCommand<P> {
    envelope: u8,
    request: Option<CallerRequest>,
    format: StoredEncoding,
    version: u32,
    payload: P,
}

/// Without a digest, it has the bytes of its [`Encoding`], which older releases read.
#[derive(Serialize, Deserialize)]
enum StoredEncoding {
    Postcard,
    Json,
    Named,
    WithSchemaDigest(u32, Encoding),
}

/// What a proposer knows of the tables of all members. See `LogCommand::mark`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark {
    /// The schema version that all members know.
    pub schema_version: u32,
    /// Identifies the indexes that the proposer declares for that version. `None` if its state is not on tables.
    pub schema_digest: Option<u32>,
}

/// The request of a caller. The log may hold several copies of its command, and only the first is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerRequest {
    /// The same in all copies.
    pub id: RequestId,
    /// If set, the command is applied only if the leader with this term and id wrote it to the log.
    pub leader: Option<(u64, NodeId)>,
}

impl LogCommand {
    /// Encodes a command in the application's [`Format`], and checks that this program decodes the same command. An entry that cannot be
    /// decoded would stop each member that applies it.
    pub(crate) fn of<S: StateMachine>(command: &S::Command, uses_time: bool) -> Result<Self, String> {
        let format = Encoding::from(S::FORMAT);
        Ok(Self::wrap::<S>(command, uses_time, format, format.encode(command)?))
    }

    /// As [`of`](Self::of), but by name, unless the application has chosen positions. The caller adds up to `extra_bytes`. The result
    /// exceeds `bytes_max` if the command is too large.
    pub(crate) fn for_cluster<S: StateMachine>(
        command: &S::Command,
        uses_time: bool,
        bytes_max: usize,
        extra_bytes: usize,
    ) -> Result<Self, String> {
        if S::BY_POSITION {
            return Self::of::<S>(command, uses_time);
        }

        let stamp_bytes = if uses_time && S::needs_time(command) { STAMP_BYTES } else { 0 };
        let payload = encode_named(command, S::FORMAT, bytes_max.saturating_sub(stamp_bytes), extra_bytes)?;
        Ok(Self::wrap::<S>(command, uses_time, Encoding::Named, payload))
    }

    fn wrap<S: StateMachine>(
        command: &S::Command,
        uses_time: bool,
        format: Encoding,
        payload: Bytes,
    ) -> Self {
        let encoded = Self { format, version: S::command_version(command), ..Self::new(payload) };
        if uses_time && S::needs_time(command) { encoded.with_empty_stamp() } else { encoded }
    }

    /// Puts a command into an envelope. It must be encoded in postcard.
    pub fn new(payload: Bytes) -> Self {
        Self {
            envelope: ENVELOPE,
            is_marked: false,
            request: None,
            format: Encoding::Postcard,
            version: 0,
            schema_digest: None,
            payload,
        }
    }

    /// Records that the cluster has version 6, and that all members know a schema version.
    ///
    /// From its first marked command on, a state on tables rolls refusals back, stores events, and keeps up the indexes of that schema
    /// version. The cluster version itself could not decide that: a group does not know it, and a replay meets old entries after a raise.
    /// The commands of other states are marked too, because a program on tables may later replay them.
    pub(crate) fn mark(&mut self, mark: Mark) {
        self.is_marked = true;
        self.version = self.version.max(mark.schema_version);
        self.schema_digest = mark.schema_digest;
    }

    /// The same in an envelope of the oldest version, whose `request` is always `None`.
    pub(crate) fn without_request(payload: Bytes) -> Self {
        Self { envelope: ENVELOPE_MIN, ..Self::new(payload) }
    }

    /// Attaches the request id by which duplicates of this command are recognized.
    pub fn with_request(self, request: CallerRequest) -> Self {
        Self { request: Some(request), ..self }
    }

    /// The same command with the [digest](crate::state::records::idempotency::request_digest) of what a remote client has requested.
    pub(crate) fn with_digest(self, digest: u64) -> Self {
        let (envelope, stamp_bytes) = match self.envelope {
            ENVELOPE_STAMPED => (ENVELOPE_STAMPED_DIGESTED, STAMP_BYTES),
            _ => (ENVELOPE_DIGESTED, 0),
        };
        let (stamp, command) = self.payload.split_at(stamp_bytes);
        Self { envelope, payload: [stamp, &digest.to_le_bytes(), command].concat().into(), ..self }
    }

    /// The digest of the request, if the command has one, and the bytes of the application.
    pub(crate) fn digested(&self) -> Option<(u64, &[u8])> {
        let after_stamp = match self.envelope {
            ENVELOPE_DIGESTED => &self.payload,
            ENVELOPE_STAMPED_DIGESTED => self.payload.get(STAMP_BYTES..)?,
            _ => return None,
        };
        let (digest, command) = after_stamp.split_first_chunk()?;
        Some((u64::from_le_bytes(*digest), command))
    }

    /// The size that the limit on commands applies to. It leaves out what cluster version 6 adds, so that the raise refuses no command.
    pub(crate) fn limited_bytes(&self) -> usize {
        let added = match self.envelope {
            ENVELOPE_DIGESTED | ENVELOPE_STAMPED_DIGESTED => DIGEST_BYTES,
            ENVELOPE_KEYED_WITH_TERMS => TERMS_BYTES,
            _ => 0,
        };
        self.payload.len().saturating_sub(added)
    }

    /// The encoded command of the application; `None` for the node's own entries.
    pub(crate) fn application_payload(&self) -> Option<&[u8]> {
        match self.envelope {
            ENVELOPE_MIN..=ENVELOPE => Some(&self.payload),
            ENVELOPE_STAMPED => self.payload.get(STAMP_BYTES..),
            ENVELOPE_KEYED | ENVELOPE_KEYED_WITH_TERMS => Some(self.keyed()?.application_payload),
            ENVELOPE_DIGESTED | ENVELOPE_STAMPED_DIGESTED => Some(self.digested()?.1),
            _ => None,
        }
    }

    /// Decodes the command of the application.
    ///
    /// # Errors
    ///
    /// What is wrong: the envelope is newer, the bytes are not such a command, or this program would lose a part of it.
    pub fn decode<T: Serialize + DeserializeOwned>(&self) -> Result<T, String> {
        let payload = self.application_payload().ok_or_else(|| match self.envelope {
            ENVELOPE_STAMPED => "its stamp is missing".to_owned(),
            ENVELOPE_KEYED | ENVELOPE_KEYED_WITH_TERMS => "its idempotency key cannot be read".to_owned(),
            ENVELOPE_DIGESTED | ENVELOPE_STAMPED_DIGESTED => "the digest of its request is missing".to_owned(),
            other => format!(
                "its envelope has version {other}, this program reads {ENVELOPE_MIN} to {ENVELOPE_STAMPED}, {ENVELOPE_KEYED}, and \
                 {ENVELOPE_DIGESTED} to {ENVELOPE_KEYED_WITH_TERMS}"
            ),
        })?;
        unpanicked(|| self.format.decode(payload)).unwrap_or_else(Err)
    }
}

impl<P: Serialize> Serialize for LogCommand<P> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { envelope, is_marked, request, format, version, schema_digest, ref payload } = *self;
        let format = match (schema_digest, format) {
            (Some(digest), format) => StoredEncoding::WithSchemaDigest(digest, format),
            (None, Encoding::Postcard) => StoredEncoding::Postcard,
            (None, Encoding::Json) => StoredEncoding::Json,
            (None, Encoding::Named) => StoredEncoding::Named,
        };
        let envelope = if is_marked { envelope | ENVELOPE_MARK } else { envelope };
        StoredCommand { envelope, request, format, version, payload }.serialize(serializer)
    }
}

impl<'de, P: Deserialize<'de>> Deserialize<'de> for LogCommand<P> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let StoredCommand { envelope, request, format, version, payload } =
            StoredCommand::deserialize(deserializer)?;
        let (schema_digest, format) = match format {
            StoredEncoding::WithSchemaDigest(digest, format) => (Some(digest), format),
            StoredEncoding::Postcard => (None, Encoding::Postcard),
            StoredEncoding::Json => (None, Encoding::Json),
            StoredEncoding::Named => (None, Encoding::Named),
        };
        let is_marked = envelope & ENVELOPE_MARK != 0;
        Ok(Self {
            envelope: envelope & !ENVELOPE_MARK,
            is_marked,
            request,
            format,
            version,
            schema_digest,
            payload,
        })
    }
}

impl fmt::Display for LogCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.payload.len())
    }
}

impl fmt::Debug for LogCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({self})")
    }
}

/// The result of applying an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyReply {
    /// The response to a command by position, in the format of the command. Empty for other entries. With an idempotency key, the number of the
    /// format comes first, because a later copy may have another.
    Response(Bytes),
    /// The command was applied, but its response cannot be encoded, or exceeds the size limit in a group of a fleet.
    NoResponse(String),
    /// The command was not applied, because another leader than that of this term wrote it to the log.
    NotLeader(u64),
    /// The command at this log index was not applied, because its request is [expired](quorate::sessions::Lookup::Expired).
    Expired(u64),
    /// The command was not applied, because its request id belongs to another command.
    Reused,
    /// The same for its idempotency key.
    KeyReused,
    /// The command was not applied, because there is no space for its idempotency key.
    TooManyKeys,
    /// The reply to a command in the named encoding. Its first byte tells what follows (`response.rs`).
    Tagged(Bytes),
    /// The command was not applied, because the previous command of its batch with an idempotency key was not.
    EarlierFailed,
}

/// The reply to a request, as the table of sessions holds it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(from = "StoredReply", into = "StoredReply")]
pub struct SessionReply {
    pub(crate) reply: ApplyReply,
    /// The [digest](LogCommand::with_digest) of the request, if its command had one.
    pub(crate) requested: Option<u64>,
    /// Digest of the response, which members compare. It is read only right after the command was applied.
    pub(crate) checksum: u64,
    /// The [signatures](super::layout::signature) of the command and of a response by position, read at the same time.
    pub(crate) signatures: [u32; 2],
}

/// The stored form of a [`SessionReply`]. Without a digest, it has the bytes of its [`ApplyReply`], which older releases read.
#[derive(Serialize, Deserialize)]
enum StoredReply {
    Response(Bytes),
    NoResponse(String),
    NotLeader(u64),
    Expired(u64),
    Reused,
    KeyReused,
    TooManyKeys,
    Tagged(Bytes),
    EarlierFailed,
    WithDigest(u64, ApplyReply),
}

/// Compares only what is replicated.
impl PartialEq for SessionReply {
    fn eq(&self, other: &Self) -> bool {
        self.reply == other.reply && self.requested == other.requested
    }
}

impl Eq for SessionReply {}

impl From<ApplyReply> for SessionReply {
    fn from(reply: ApplyReply) -> Self {
        Self { reply, requested: None, checksum: 0, signatures: [0; 2] }
    }
}

impl From<StoredReply> for SessionReply {
    fn from(stored: StoredReply) -> Self {
        Self::from(match stored {
            StoredReply::WithDigest(digest, reply) => {
                return Self { requested: Some(digest), ..reply.into() };
            }
            StoredReply::Response(bytes) => ApplyReply::Response(bytes),
            StoredReply::NoResponse(cause) => ApplyReply::NoResponse(cause),
            StoredReply::NotLeader(term) => ApplyReply::NotLeader(term),
            StoredReply::Expired(index) => ApplyReply::Expired(index),
            StoredReply::Reused => ApplyReply::Reused,
            StoredReply::KeyReused => ApplyReply::KeyReused,
            StoredReply::TooManyKeys => ApplyReply::TooManyKeys,
            StoredReply::Tagged(bytes) => ApplyReply::Tagged(bytes),
            StoredReply::EarlierFailed => ApplyReply::EarlierFailed,
        })
    }
}

impl From<SessionReply> for StoredReply {
    fn from(SessionReply { reply, requested, .. }: SessionReply) -> Self {
        if let Some(digest) = requested {
            return Self::WithDigest(digest, reply);
        }
        match reply {
            ApplyReply::Response(bytes) => Self::Response(bytes),
            ApplyReply::NoResponse(cause) => Self::NoResponse(cause),
            ApplyReply::NotLeader(term) => Self::NotLeader(term),
            ApplyReply::Expired(index) => Self::Expired(index),
            ApplyReply::Reused => Self::Reused,
            ApplyReply::KeyReused => Self::KeyReused,
            ApplyReply::TooManyKeys => Self::TooManyKeys,
            ApplyReply::Tagged(bytes) => Self::Tagged(bytes),
            ApplyReply::EarlierFailed => Self::EarlierFailed,
        }
    }
}

/// Encodes a value by name. If only its names may take it and up to `extra_bytes` beyond `bytes_max`, it is compressed, provided that it fits then.
///
/// It never falls back to positions: that would freeze the fields of the type without the application's knowledge.
pub(crate) fn encode_named<T: Serialize + DeserializeOwned + 'static>(
    value: &T,
    by_position: Format,
    bytes_max: usize,
    extra_bytes: usize,
) -> Result<Bytes, String> {
    let named = Encoding::Named.encode(value).map_err(|cause| match Encoding::from(by_position).encode(value) {
        Ok(_) => format!(
            "{cause}; its type decodes only by position: let its `Deserialize` read names, or set StateMachine::BY_POSITION"
        ),
        Err(_) => cause,
    })?;
    if named.len().saturating_add(extra_bytes) > bytes_max
        && by_position.encode(value).is_ok_and(|without_names| without_names.len() <= bytes_max)
        && let Some(compressed) = compress(&named)
        && compressed.len() <= bytes_max.min(named.len())
    {
        return Ok(compressed);
    }
    Ok(named)
}

/// Encodes a value in postcard.
///
/// # Errors
///
/// The error of its serde implementation.
pub fn encode<T: Serialize>(value: &T) -> Result<Bytes, String> {
    postcard::to_stdvec(value).map(Bytes::from).map_err(|error| error.to_string())
}

/// Decodes all of `bytes` from postcard. Bytes that are left over are an error.
///
/// # Errors
///
/// What is wrong with the bytes.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    match decode_first(bytes)? {
        (value, []) => Ok(value),
        (_, rest) => Err(format!("{} bytes are left over", rest.len())),
    }
}

/// Decodes a value from postcard, and returns the bytes after it.
pub(crate) fn decode_first<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), String> {
    postcard::take_from_bytes(bytes).map_err(|error| error.to_string())
}

/// Runs code of the application, and turns a panic into an error with the panic message.
pub(crate) fn unpanicked<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
        text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "no message".to_owned())
    })
}

pub(crate) fn invalid(cause: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The leader checks forwarded commands with this function, and each member applies its result.
    #[test]
    fn a_command_is_decoded_whole() {
        #[derive(Debug, Serialize, Deserialize)]
        struct Old {}
        #[derive(Serialize, Deserialize)]
        struct New {
            #[serde(default)]
            discount: u8,
        }
        for format in [Encoding::Json, Encoding::Named] {
            let read = |discount| {
                LogCommand { format, ..LogCommand::new(format.encode(&New { discount }).unwrap()) }
                    .decode::<Old>()
            };
            read(0).unwrap();
            assert!(read(30).unwrap_err().contains("`discount`"));
        }
    }
}
