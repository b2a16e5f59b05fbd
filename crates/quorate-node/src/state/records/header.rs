//! A snapshot's header: the format version, the position of the state, and the sessions of clients.
//!
//! A snapshot consists of the format version (u32), the length of the header (u32), the header in postcard, and the bytes of the
//! application. The format version also stores the cluster version. So the old formats are still written: a node may take a snapshot
//! while it replays a log from before the raise. *Extras* are the cluster time, the replicated metadata and the idempotency keys ([`TimeAndMetadata`]).

use std::io::{self, Read, Write};

use quorate::sessions::Sessions;

use crate::state::application::cluster_version::ClusterVersion;
use crate::state::application::command::{SessionReply, decode, decode_first, encode, invalid};
use crate::state::application::erased::WriteSnapshot;
use crate::state::records::old_formats;
use crate::state::records::raft_types::{AppliedPosition, NodeConfig, NodeTypes};
use crate::state::records::replicated_metadata::TimeAndMetadata;

/// The newest format version of a header. It means cluster version 6, and has the content of version 6 without the records of idempotency
/// keys. These follow the header as a stream, because they may take gigabytes.
pub(crate) const SNAPSHOT_FORMAT: u32 = 8;

/// The same for cluster version 5.
const SNAPSHOT_FORMAT_V5: u32 = 7;

/// The format version of a header in cluster version 4.
const SNAPSHOT_FORMAT_V4: u32 = 6;

/// The format version of a header with idempotency keys.
const SNAPSHOT_FORMAT_KEYS: u32 = 5;

/// The format version of a header with extras, but without idempotency keys.
pub(crate) const SNAPSHOT_FORMAT_EXTRAS: u32 = 4;

/// The format version of a header with settings of the cluster, but without extras.
pub(crate) const SNAPSHOT_FORMAT_SETTINGS: u32 = 3;

/// The format version of a header without settings of the cluster.
pub(crate) const SNAPSHOT_FORMAT_PLAIN: u32 = 2;

/// The oldest version that this program reads. It has no sessions.
pub(crate) const SNAPSHOT_FORMAT_MIN: u32 = 1;

/// Maximum size of a header. The table of sessions is limited, so a longer header is damage.
const SNAPSHOT_HEADER_BYTES_MAX: u32 = 1024 * 1024 * 1024;

/// A view of the state for a snapshot.
pub struct FrozenState<C: NodeTypes = NodeConfig> {
    /// The log position of the view.
    pub(crate) position: AppliedPosition<C>,
    pub(crate) sessions: Sessions<SessionReply>,
    pub(crate) write: WriteSnapshot,
}

impl<C: NodeTypes> FrozenState<C> {
    /// A view that does not come from applying the log, such as a restored state. It has no sessions, and treats requests from
    /// before its position as expired.
    pub(crate) fn new(position: AppliedPosition<C>, write: WriteSnapshot) -> Self {
        Self { sessions: position.first_sessions(), position, write }
    }

    /// Writes the snapshot: the header of this crate, then the application's part. Blocks.
    pub(crate) fn write(mut self, out: &mut dyn Write) -> io::Result<()> {
        self.write_and_keep(out)
    }

    /// As [`write`](Self::write). A view of a state on disk can be written again afterwards.
    pub(crate) fn write_and_keep(&mut self, out: &mut dyn Write) -> io::Result<()> {
        // Serde skips the settings, extras and keys within the position, so that its encoding stays that of format 2.
        let (settings, extras) = (&self.position.members.settings, &self.position.extras);
        let (format, header) = if extras.version >= ClusterVersion::V4 {
            let (format, keys) = match extras.version {
                ClusterVersion::V4 => (SNAPSHOT_FORMAT_V4, extras.keys.clone()),
                ClusterVersion::V5 => (SNAPSHOT_FORMAT_V5, extras.keys.clone()),
                _ => (SNAPSHOT_FORMAT, extras.keys.without_records()),
            };
            let keys = keys.is_used().then_some(keys);
            (format, encode(&(&self.position, settings, extras, keys, &self.sessions)))
        } else if *extras != TimeAndMetadata::default() {
            match extras.keys.is_used() {
                true => (
                    SNAPSHOT_FORMAT_KEYS,
                    encode(&(&self.position, settings, extras, &extras.keys, &self.sessions)),
                ),
                false => {
                    (SNAPSHOT_FORMAT_EXTRAS, encode(&(&self.position, settings, extras, &self.sessions)))
                }
            }
        } else if settings.is_default() {
            (SNAPSHOT_FORMAT_PLAIN, encode(&(&self.position, &self.sessions)))
        } else {
            (SNAPSHOT_FORMAT_SETTINGS, encode(&(&self.position, settings, &self.sessions)))
        };
        let header = header.map_err(invalid)?;
        let length = u32::try_from(header.len()).map_err(io::Error::other)?;
        out.write_all(&format.to_le_bytes())?;
        out.write_all(&length.to_le_bytes())?;
        out.write_all(&header)?;
        if format == SNAPSHOT_FORMAT {
            extras.keys.write_records(out)?;
        }
        (self.write)(out)
    }
}

/// Reads the position in the header of a snapshot, without the records of idempotency keys. Reads nothing after the header, because a
/// log-only member stores no more than that.
pub(crate) fn read_header<C: NodeTypes>(input: &mut dyn Read) -> io::Result<AppliedPosition<C>> {
    let (format, header) = read_encoded_header(input)?;
    let (mut position, _) = split_header::<C>(format, &header)?;
    position.extras.keys = position.extras.keys.without_records();
    Ok(position)
}

/// As [`read_header`], but also reads these records, and the sessions. Leaves `input` at the application's part.
pub(crate) fn read_whole_header<C: NodeTypes>(
    input: &mut dyn Read,
) -> io::Result<(AppliedPosition<C>, Sessions<SessionReply>)> {
    let (format, header) = read_encoded_header(input)?;
    let (mut position, rest) = split_header::<C>(format, &header)?;
    if format == SNAPSHOT_FORMAT {
        position.extras.keys.read_records(input)?;
    }
    let sessions = if rest.is_empty() { Sessions::default() } else { decode(rest).map_err(unreadable)? };
    Ok((position, sessions))
}

/// Decodes the position, with the settings and the extras. Returns the sessions after it, which format 1 does not have.
fn split_header<C: NodeTypes>(format: u32, header: &[u8]) -> io::Result<(AppliedPosition<C>, &[u8])> {
    if format > SNAPSHOT_FORMAT_PLAIN {
        let ((position, settings), rest): ((AppliedPosition<C>, _), _) =
            decode_first(header).map_err(unreadable)?;
        let (extras, rest) = match format {
            SNAPSHOT_FORMAT_SETTINGS => (TimeAndMetadata::default(), rest),
            SNAPSHOT_FORMAT_EXTRAS => decode_first(rest).map_err(unreadable)?,
            SNAPSHOT_FORMAT_KEYS => {
                let ((extras, keys), rest) = decode_first(rest).map_err(unreadable)?;
                (TimeAndMetadata { keys, ..extras }, rest)
            }
            _ => {
                let ((extras, keys), rest): ((_, Option<_>), _) = decode_first(rest).map_err(unreadable)?;
                let version = match format {
                    SNAPSHOT_FORMAT_V4 => ClusterVersion::V4,
                    SNAPSHOT_FORMAT_V5 => ClusterVersion::V5,
                    _ => ClusterVersion::V6,
                };
                (TimeAndMetadata { keys: keys.unwrap_or_default(), version, ..extras }, rest)
            }
        };
        return Ok((position.with_settings(settings).with_extras(extras), rest));
    }
    let found = decode_first(header).map_err(unreadable);
    if format > 1 || matches!(found, Ok((_, []))) {
        return found;
    }
    // Format 1 has two encodings of a member. The older one lacks the command version.
    old_formats::position(header).map(|position| (position, [].as_slice())).or(found)
}

fn unreadable(cause: String) -> io::Error {
    invalid(format!("the snapshot's header cannot be read: {cause}"))
}

/// Reads the format version and the bytes of the header.
fn read_encoded_header(input: &mut dyn Read) -> io::Result<(u32, Vec<u8>)> {
    let format = read_u32(input)?;
    check_format(format)?;
    let length = read_u32(input)?;
    if length > SNAPSHOT_HEADER_BYTES_MAX {
        return Err(invalid(format!("the snapshot's header claims {length} bytes")));
    }
    // Do not allocate the claimed length up front: it may be wrong.
    let mut header = Vec::new();
    if input.take(u64::from(length)).read_to_end(&mut header)? < length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok((format, header))
}

/// Checks the format version, which is the first number of every snapshot.
pub(crate) fn check_format(found: u32) -> io::Result<()> {
    if (SNAPSHOT_FORMAT_MIN..=SNAPSHOT_FORMAT).contains(&found) {
        return Ok(());
    }
    Err(invalid(format!(
        "the snapshot has format {found}, this version reads up to {SNAPSHOT_FORMAT}; run the version that wrote it, or a newer one"
    )))
}

fn read_u32(input: &mut dyn Read) -> io::Result<u32> {
    let mut bytes = [0; 4];
    input.read_exact(&mut bytes)?;
    Ok(u32::from_le_bytes(bytes))
}
