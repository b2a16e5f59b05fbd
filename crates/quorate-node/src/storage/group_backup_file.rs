//! The file of a backup of many groups. It is written and read one group at a time.
//!
//! The file begins with [`MAGIC`] and the version. Records follow: a header, one for each group, and an end. Numbers are little-endian.
//!
//! | bytes | part of a record |
//! |--:|---|
//! | 4, 8 | lengths of the description and of the data |
//! | | the description: a [`BackupRecord`] in JSON |
//! | | the data: the replicated metadata after the header, the state after a group, preceded by its extras if the description has their size |
//! | 4 | crc32c of the file up to here, without earlier checksums. So records cannot be lost or swapped unnoticed |
//!
//! A partial backup ends with [`BackupRecord::Failed`] and [`BackupRecord::Partial`]. Earlier versions stop at the first of these, and
//! report the file as incomplete, with its cause.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use quorate_log::StoredFile as _;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use crate::api::error::StartError;
use crate::api::member::{ClusterId, NodeId};
use crate::api::time::Time;
use crate::storage::backup_file::{BackupError, BackupInfo};
use crate::storage::backup_location::refuse_wrapped;
use crate::storage::state_bytes::{FileRange, IN_MEMORY_BYTES_MAX, PIECE_BYTES, StateBytes};
use quorate_host::fs::File;

pub(super) const MAGIC: [u8; 16] = *b"quorate: groups\n";
const VERSION: u32 = 1;

/// Maximum missing groups that an error names, and maximum ones among them whose cause it gives.
const NAMED_MAX: usize = 100;
const CAUSES_MAX: usize = 3;

/// The description of a record. `G` describes a group.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum BackupRecord<G> {
    Head(BackupHeader),
    #[serde(alias = "group_with_extras")]
    Group(G),
    End(BackupTrailer),
    /// Why the backup was given up. It is in the file, so that the receiver of a stream learns it.
    Failed(String),
    /// The end of a partial backup: the number of its groups, and the ids of the others.
    Partial {
        groups: u64,
        missing: Vec<u64>,
    },
    /// Is read as [`Group`](Self::Group). Earlier versions stop at this name; they would take the extras for a part of the state.
    #[serde(skip_deserializing)]
    GroupWithExtras(G),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct BackupHeader {
    pub(crate) cluster_id: ClusterId,
    /// The log index of the catalog.
    pub(crate) index: u64,
    pub(crate) members: BTreeMap<NodeId, String>,
    /// Whether the states come from the survivors of groups without a quorum.
    pub(crate) is_stale: bool,
    /// The cluster's time, if it uses one, and the date at that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) time_and_date: Option<(Time, Time)>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct BackupTrailer {
    pub(crate) groups: u64,
    /// The groups without a quorum that had no survivor.
    pub(crate) lost: Vec<u64>,
    /// The groups without a quorum whose removal had begun.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) sealed: Vec<u64>,
    /// The groups that an interrupted restore or recovery has left without a state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) stateless: Vec<u64>,
    /// The recovered groups whose survivor has a damaged log, or an entry that cannot be applied.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) truncated: Vec<u64>,
}

/// The groups that a backup lacks.
#[derive(Default)]
pub(crate) struct Missing {
    pub(crate) groups: BTreeSet<u64>,
    causes: Vec<String>,
}

/// What a verified file holds.
pub(crate) struct Verified {
    pub(crate) info: BackupInfo,
    pub(crate) end: BackupTrailer,
    /// The groups that a partial backup lacks, and why.
    pub(crate) missing: Vec<u64>,
    pub(crate) cause: Option<String>,
}

/// Produces the bytes around the data of records.
#[derive(Default)]
pub(crate) struct Encoder {
    checksum: u32,
    has_begun: bool,
}

/// Reads records, and checks each before it is returned. All methods block.
#[derive(Debug)]
pub(crate) struct Decoder {
    pub(crate) path: PathBuf,
    file: File,
    size: u64,
    offset: u64,
    checksum: u32,
}

impl Missing {
    pub(crate) fn add(&mut self, group: u64, cause: &str) {
        if self.groups.insert(group) && self.causes.len() < CAUSES_MAX {
            self.causes.push(format!("group {group}: {cause}"));
        }
    }
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named: Vec<_> = self.groups.iter().take(NAMED_MAX).map(ToString::to_string).collect();
        let (count, more) = (self.groups.len(), if self.groups.len() > NAMED_MAX { ", …" } else { "" });
        write!(f, "missing groups: {count} ({}{more}); {}", named.join(", "), self.causes.join("; "))
    }
}

impl Encoder {
    /// The bytes before `data_len` bytes of data.
    pub(crate) fn begin(
        &mut self,
        record: &BackupRecord<impl Serialize>,
        data_len: u64,
    ) -> serde_json::Result<Bytes> {
        let (json, mut bytes) = (serde_json::to_vec(record)?, Vec::new());
        if !std::mem::replace(&mut self.has_begun, true) {
            bytes.extend(MAGIC);
            bytes.extend(VERSION.to_le_bytes());
        }
        bytes.extend(u32::try_from(json.len()).unwrap_or(u32::MAX).to_le_bytes());
        bytes.extend(data_len.to_le_bytes());
        bytes.extend(json);
        Ok(self.data(bytes.into()))
    }

    /// Passes a piece of the data through.
    pub(crate) fn data(&mut self, piece: Bytes) -> Bytes {
        self.checksum = crc32c::crc32c_append(self.checksum, &piece);
        piece
    }

    /// The bytes after the data.
    pub(crate) fn end(&self) -> Bytes {
        Bytes::copy_from_slice(&self.checksum.to_le_bytes())
    }
}

/// Whether a file begins like a backup of many groups. Blocks.
pub(crate) fn has_groups(file: &File) -> bool {
    let mut magic = [0; MAGIC.len()];
    fill(file, &mut magic, 0).is_ok() && magic == MAGIC
}

/// Reads a whole file, which may be a partial backup, and returns what it holds. Blocks.
pub(crate) fn verify(path: &Path, file: File) -> Result<Verified, BackupError> {
    let (mut decoder, BackupHeader { cluster_id, index, members, .. }, _) = Decoder::open(path, file)?;
    let info = BackupInfo { cluster_id: Some(cluster_id), index, members, bytes: decoder.size };
    let (mut count, mut cause) = (0_u64, None);
    loop {
        let (record, _) = decoder.next::<IgnoredAny>()?;
        match (record, decoder.offset == decoder.size, cause.is_some()) {
            (BackupRecord::Group(_), _, false) => count = count.saturating_add(1),
            (BackupRecord::End(end), true, false) if end.groups == count => {
                return Ok(Verified { info, end, missing: Vec::new(), cause });
            }
            (BackupRecord::Failed(cause), true, false) => return Err(BackupError::Incomplete { cause }),
            (BackupRecord::Failed(found), false, false) => cause = Some(found),
            (BackupRecord::Partial { groups, missing }, true, true)
                if groups == count && !missing.is_empty() =>
            {
                return Ok(Verified {
                    info,
                    end: BackupTrailer { groups, ..BackupTrailer::default() },
                    missing,
                    cause,
                });
            }
            _ => return Err(decoder.damaged("it has parts that do not belong to it")),
        }
    }
}

impl Decoder {
    /// Reads the header, and the replicated metadata.
    pub(crate) fn open(path: &Path, file: File) -> Result<(Self, BackupHeader, Bytes), BackupError> {
        refuse_wrapped(path, &file)?;
        let size = file.size().map_err(|error| BackupError::io("read", path, &error))?;
        let mut this = Self { path: path.to_owned(), file, size, offset: 0, checksum: 0 };
        if this.array()? != MAGIC {
            return Err(this.damaged(
                "it is no backup of many groups (`group import` or `Fleet::import` reads that of one)",
            ));
        }
        let found = u32::from_le_bytes(this.array()?);
        if found > VERSION {
            return Err(StartError::FormatTooNew { file: this.path, found, max: VERSION }.into());
        }
        match this.next::<IgnoredAny>()? {
            (BackupRecord::Head(head), metadata) => Ok((
                this,
                head,
                metadata.into_bytes().map_err(|error| BackupError::io("read", path, &error))?,
            )),
            _ => Err(this.damaged("it has no head")),
        }
    }

    pub(crate) fn next<G: DeserializeOwned>(&mut self) -> Result<(BackupRecord<G>, StateBytes), BackupError> {
        let (json_len, data_len) = (u32::from_le_bytes(self.array()?), u64::from_le_bytes(self.array()?));
        let (json, data) = (self.bytes(json_len.into())?, self.data(data_len)?);
        let expected = self.checksum;
        if u32::from_le_bytes(self.array()?) != expected {
            return Err(self.damaged(&format!("the checksum before byte {} is wrong", self.offset)));
        }
        // Leave the stored checksum out. The CRC of any data followed by its own CRC is a constant, so the next checksum would not
        // depend on the earlier records.
        self.checksum = expected;
        // The error of the parser would quote the file.
        let record = serde_json::from_slice(&json).map_err(|_| self.damaged("a record cannot be read"))?;
        Ok((record, data))
    }

    /// Large data is only added to the checksum here. Its user reads it again.
    fn data(&mut self, len: u64) -> Result<StateBytes, BackupError> {
        if len <= IN_MEMORY_BYTES_MAX as u64 {
            return Ok(StateBytes::Memory(self.bytes(len)?.into()));
        }
        let (file, offset, checksum) = (self.file.clone(), self.offset, self.checksum);
        for done in (0..len).step_by(PIECE_BYTES) {
            self.bytes((len - done).min(PIECE_BYTES as u64))?;
        }
        let read_at = Arc::new(move |buffer: &mut [u8], offset| file.read_at(buffer, offset));
        Ok(StateBytes::File(FileRange { read_at, offset, len, checksum, expected: self.checksum }))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], BackupError> {
        Ok(self.bytes(N as u64)?.try_into().unwrap_or([0; N]))
    }

    /// A damaged length takes no more memory than the file has bytes.
    fn bytes(&mut self, len: u64) -> Result<Vec<u8>, BackupError> {
        let fits = usize::try_from(len).ok().filter(|_| len <= self.size.saturating_sub(self.offset));
        let mut bytes = vec![0; fits.ok_or_else(|| self.damaged("it is incomplete"))?];
        fill(&self.file, &mut bytes, self.offset)
            .map_err(|error| BackupError::io("read", &self.path, &error))?;
        self.offset = self.offset.saturating_add(len);
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes);
        Ok(bytes)
    }

    fn damaged(&self, cause: &str) -> BackupError {
        BackupError::Damaged { file: self.path.clone(), cause: cause.to_owned() }
    }
}

fn fill(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let is_whole = buffer.is_empty() || file.read_at(buffer, offset)? == buffer.len();
    if is_whole { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}
