//! Backups: one snapshot in a file of its own.
//!
//! A backup is a snapshot file of `quorate-log`, whose metadata name the cluster, as JSON. So a snapshot that is copied
//! from a data directory can be restored too.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_log::{LogError, SnapshotExport, SnapshotReader, snapshot_head};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::api::error::{ReadError, StartError, StopReason, is_lack_of_space};
use crate::api::member::{ClusterId, NodeId};
use crate::api::time::Time;
use crate::state::application::stream::ViewStream;
use crate::state::checks::command_types::ProgramCommands;
use crate::state::checks::command_types::record::TypeRecord;
use crate::state::records::header::read_header;
use crate::state::records::raft_types::{AppliedPosition, NodeConfig};
use crate::state::replicated::views::SerializedView;
use crate::storage::backup_location::{BackupLocation, refuse_wrapped};
use crate::storage::group_backup_file::{Verified, has_groups, verify};
use crate::storage::time_file::TimeRecord;
use quorate_host::HostDirectory;
use quorate_host::fs::File;
use quorate_host::new_file::NewFile;

/// Number of bytes that are copied to a file at a time.
pub(super) const PIECE_BYTES: usize = 64 * 1024;

/// Maximum size of the record of command types in a backup, in bytes. The metadata are limited, so a larger one is left out.
const TYPE_RECORD_BYTES_MAX: usize = 4 * 1024 * 1024;

/// What a backup holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    /// The cluster. `None` for a snapshot that was copied from a data directory.
    pub cluster_id: Option<ClusterId>,
    /// The log index up to which the backup holds all commands.
    pub index: u64,
    /// The members of the cluster at that index, and their addresses.
    pub members: BTreeMap<NodeId, String>,
    /// The size of the file in bytes.
    pub bytes: u64,
}

/// A backup of many groups that may lack some of them, from [`BackupFile::finish_partial`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PartialBackup {
    /// The file. If groups are missing, its name ends with [`SUFFIX`](Self::SUFFIX).
    pub file: PathBuf,
    /// What it holds.
    pub info: BackupInfo,
    /// All groups that it lacks, in ascending order. If there is none, the file is an ordinary backup.
    pub missing: Vec<u64>,
    /// Why groups are missing, as in [`BackupError::Incomplete`].
    pub cause: Option<String>,
}

impl PartialBackup {
    /// What is appended to the name of a backup that lacks groups. So it never replaces a complete one.
    pub const SUFFIX: &str = ".partial";
}

/// The metadata of a backup file.
#[derive(Debug, Serialize, Deserialize)]
struct Meta {
    cluster_id: ClusterId,
    /// The cluster's time when the backup was taken, and the date then. They differ after wrong clocks were corrected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    time_and_date: Option<(Time, Time)>,
    /// The [`TypeRecord`] of the node. As text, so that one of a later version does not make the backup unreadable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    commands: Option<String>,
}

/// Why a backup was not taken, or cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The node cannot take a backup now.
    #[error("cannot take a backup: {0}")]
    NotTaken(ReadError),
    /// The file is damaged, incomplete, or not a backup of this application.
    #[error("{} cannot be restored: {cause}; give another backup", file.display())]
    Damaged {
        /// The file.
        file: PathBuf,
        /// What is wrong with it.
        cause: String,
    },
    /// The file is compressed or encrypted.
    #[error("{} is {format}; read it through that program, as in `{command} FILE | COMMAND --from -`", file.display())]
    Wrapped {
        /// The file.
        file: PathBuf,
        /// What was done to it.
        format: &'static str,
        /// The command that undoes it.
        command: &'static str,
    },
    /// Another process is writing this backup.
    #[error("{} is being written by another process; wait for it, or give another name", file.display())]
    InUse {
        /// The file.
        file: PathBuf,
    },
    /// The file cannot be read or written, or the data directory cannot be created.
    #[error(transparent)]
    Io(StartError),
    /// The node cannot read its own state, for example because a value on its disk is damaged.
    #[error(
        "cannot take a backup: this node cannot read its state ({cause}); take it on another member, and see the alarms of this one"
    )]
    Unreadable {
        /// The error of the state.
        cause: String,
    },
    /// The node belongs to a [fleet](crate::fleet). Its own state only lists the groups.
    #[error("cannot take a backup: this node's own state holds no data of its groups; use Fleet::backup")]
    HasGroups,
    /// [`Fleet::force_backup`](crate::fleet::Fleet::force_backup) has nothing to save.
    #[error(
        "no replica of this node is outvoted: ask the node that has the alarm `diverged`, or take an ordinary backup"
    )]
    NotOutvoted,
    /// A backup of many groups lacks some of them, or was given up.
    #[error("the backup is incomplete: {cause}")]
    Incomplete {
        /// Which groups are missing, and why.
        cause: String,
    },
    /// A part of a backup of many groups was not restored. Others may have been; restore the same file again.
    #[error("{what} was not restored: {cause}")]
    NotRestored {
        /// The group, or the replicated metadata.
        what: String,
        /// Why.
        cause: String,
    },
}

/// A backup as a stream of bytes, from [`Node::backup`](crate::Node::backup). Reads them from the disk as they are needed.
///
/// Write all of them to a [`BackupFile`], on this machine or another one. If the state is on a disk without space for a copy, reading
/// fails once the node has stopped, or after a pause of 10 s while that disk is full.
#[derive(Debug)]
pub struct Backup {
    source: BackupSource,
    info: BackupInfo,
}

#[derive(Debug)]
enum BackupSource {
    File(SnapshotExport<HostDirectory>),
    /// The beginning of the file, its data, and how much of that was read.
    Stream(io::Cursor<Vec<u8>>, Arc<ViewStream>, u64),
}

impl Backup {
    pub(crate) fn of(
        written: &SerializedView<NodeConfig, HostDirectory>,
        cluster_id: ClusterId,
        time_and_date: Option<(Time, Time)>,
        commands: Option<TypeRecord>,
    ) -> Result<Self, BackupError> {
        let unusable = |error: io::Error| StartError::Storage { cause: error.to_string() };
        let commands = commands.and_then(|record| serde_json::to_string(&record.without_members()).ok());
        let commands = commands.filter(|record| record.len() <= TYPE_RECORD_BYTES_MAX);
        let meta = serde_json::to_vec(&Meta { cluster_id, time_and_date, commands })
            .map_err(|error| unusable(error.into()))?;
        let (bytes, source) = match written {
            SerializedView::File(stored) => {
                let export = stored.export(&meta).map_err(unusable)?;
                (export.file_len(), BackupSource::File(export))
            }
            SerializedView::Stream(_, stream) => {
                let head = snapshot_head(&meta, stream.length(), stream.checksum());
                let head = head.map_err(|error| unusable(error.into()))?;
                let bytes = stream.length().saturating_add(head.len() as u64);
                (bytes, BackupSource::Stream(io::Cursor::new(head), stream.clone(), 0))
            }
        };
        Ok(Self { source, info: BackupInfo::of(written.position(), Some(cluster_id), bytes) })
    }

    /// What the backup holds.
    pub fn info(&self) -> &BackupInfo {
        &self.info
    }

    /// Writes the backup to a [`BackupFile`], and returns what it holds. Blocks.
    ///
    /// # Errors
    ///
    /// Those of [`BackupFile`], and [`BackupError::Unreadable`].
    pub fn write_to(mut self, file: impl Into<BackupLocation>) -> Result<BackupInfo, BackupError> {
        let mut to = BackupFile::create(file)?;
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            let read = self.read(&mut piece).map_err(|error| BackupError::unreadable(&error))?;
            let Some(bytes @ [_, ..]) = piece.get(..read) else { return to.finish() };
            to.write_all(bytes).map_err(|error| unwritten(&to.name, &error))?;
        }
    }
}

impl Read for Backup {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.source {
            BackupSource::File(export) => export.read(buffer),
            BackupSource::Stream(head, stream, offset) => match head.read(buffer)? {
                0 => stream
                    .read_at(buffer, *offset)
                    .inspect(|read| *offset = offset.saturating_add(*read as u64)),
                read => Ok(read),
            },
        }
    }
}

impl BackupInfo {
    pub(crate) fn of(position: &AppliedPosition, cluster_id: Option<ClusterId>, bytes: u64) -> Self {
        let members = position.members.membership.nodes().map(|(id, member)| (*id, member.peer_addr.clone()));
        let index = position.applied.map_or(0, |applied| applied.index);
        Self { cluster_id, index, members: members.collect(), bytes }
    }

    /// Reads and verifies a backup. Blocks.
    ///
    /// # Errors
    ///
    /// [`BackupError::Damaged`] or [`BackupError::Io`]. [`BackupError::Incomplete`] for a [partial backup](PartialBackup).
    pub fn read(file: impl Into<BackupLocation>) -> Result<Self, BackupError> {
        let file = file.into();
        Self::of_file(file.name(), file.open()?)
    }

    /// Verifies a backup of one state, or of many groups.
    fn of_file(path: &Path, file: File) -> Result<Self, BackupError> {
        if !has_groups(&file) {
            return Ok(describe(path, file)?.2);
        }
        let Verified { info, cause, .. } = verify(path, file)?;
        cause.map_or(Ok(info), |cause| Err(BackupError::Incomplete { cause }))
    }
}

type Opened = (SnapshotReader<HostDirectory>, AppliedPosition, BackupInfo);

/// Verifies a backup. Returns its content after the header of this crate, the log position of the content, and a
/// description.
pub(crate) fn open(file: &BackupLocation) -> Result<Opened, BackupError> {
    verify_opened(file.name(), file.open()?)
}

/// As [`open`], for a file that is open already. `file` only names it in errors.
pub(crate) fn verify_opened(file: &Path, opened: File) -> Result<Opened, BackupError> {
    if has_groups(&opened) {
        let cause =
            "it holds many groups, which only their application restores, into a running cluster".to_owned();
        return Err(BackupError::Damaged { file: file.to_owned(), cause });
    }
    describe(file, opened)
}

/// Lets the time in a new data directory continue from that of a backup. Without this, it would jump to the date, and end leases early
/// if it was behind. Blocks.
pub(crate) fn restore_time(meta: &[u8], dir: &Path) -> io::Result<()> {
    time_and_date(meta).map_or(Ok(()), |(time, date)| TimeRecord::of_backup(time, date).write(dir))
}

/// The cluster's time when a backup was taken, and the date at that time.
pub(crate) fn time_and_date(meta: &[u8]) -> Option<(Time, Time)> {
    serde_json::from_slice::<Meta>(meta).ok()?.time_and_date
}

pub(crate) fn type_record(meta: &[u8]) -> Option<TypeRecord> {
    TypeRecord::parse(serde_json::from_slice::<Meta>(meta).ok()?.commands?.as_bytes())
}

/// The record of command types for a directory that is restored from a backup. Refuses a program that is older than the state.
pub(crate) fn restored_commands(
    file: &Path,
    meta: &[u8],
    program: &ProgramCommands,
) -> Result<Option<TypeRecord>, BackupError> {
    type_record(meta).map(|record| program.restored(record)).transpose().map_err(|reason| {
        let cause = match reason {
            StopReason::IncompatibleCommands { cause, .. } => cause,
            other => other.to_string(),
        };
        BackupError::Damaged { file: file.to_owned(), cause }
    })
}

/// Describes a backup that was verified.
fn describe(file: &Path, opened: File) -> Result<Opened, BackupError> {
    refuse_wrapped(file, &opened)?;
    let verified = SnapshotReader::verified(opened.clone(), file.display().to_string());
    let damaged = |cause: String| BackupError::Damaged { file: file.to_owned(), cause };
    let mut reader = verified.map_err(|error| match error {
        LogError::SnapshotCorrupt { what, .. } => damaged(what),
        LogError::FormatTooNew { found, max, .. } => {
            BackupError::Io(StartError::FormatTooNew { file: file.to_owned(), found, max })
        }
        LogError::Io { kind, .. } => BackupError::io("read", file, &kind.into()),
        error => damaged(error.to_string()),
    })?;
    let meta: Option<Meta> = match reader.meta() {
        [] => None,
        meta => Some(serde_json::from_slice(meta).map_err(|error| damaged(error.to_string()))?),
    };
    let position: AppliedPosition = read_header(&mut reader).map_err(|error| damaged(error.to_string()))?;
    reader.rewind();
    let bytes = opened.metadata().map_err(|error| BackupError::io("read", file, &error))?.len;
    let info = BackupInfo::of(&position, meta.map(|meta| meta.cluster_id), bytes);
    Ok((reader, position, info))
}

/// Writes a backup to a file, which appears once it is complete, verified and durable. All methods block.
///
/// Until then, the file has no name, and vanishes with this value or with the process. Where the file system cannot do that, the file has
/// the suffix `.unfinished`, and the next backup with the same name removes what a killed process has left.
#[derive(Debug)]
pub struct BackupFile {
    name: PathBuf,
    file: NewFile,
}

impl BackupFile {
    /// Begins the file. If the path is a link, the file that it leads to will be replaced, and not the link.
    ///
    /// # Errors
    ///
    /// [`BackupError::InUse`], or [`BackupError::Io`], also if the path is a directory, a device or a pipe.
    pub fn create(path: impl Into<BackupLocation>) -> Result<Self, BackupError> {
        let location = path.into();
        let file = location.create().map_err(|error| unwritten(location.name(), &error))?;
        Ok(Self { name: location.name().to_owned(), file })
    }

    /// Verifies the file, makes it durable, and gives it its name. If it replaces an older file, it gets the owner and the mode of that.
    ///
    /// # Errors
    ///
    /// [`BackupError::Damaged`] if bytes are missing or wrong, or [`BackupError::Io`]. An older file is unchanged.
    pub fn finish(self) -> Result<BackupInfo, BackupError> {
        let info = BackupInfo::of_file(&self.name, self.file.file().clone())?;
        self.file.finish().map_err(|error| unwritten(&self.name, &error))?;
        Ok(info)
    }

    /// As [`finish`](Self::finish), but accepts a [partial backup](crate::fleet::Fleet::partial_backup). If groups are missing, the name
    /// gets [a suffix](PartialBackup::SUFFIX), and the file with the plain name is unchanged.
    ///
    /// # Errors
    ///
    /// As for [`finish`](Self::finish), also if this is no backup of many groups.
    pub fn finish_partial(self) -> Result<PartialBackup, BackupError> {
        let Verified { info, missing, cause, .. } = verify(&self.name, self.file.file().clone())?;
        let Some(mut file) = self.file.path().map(Path::to_owned) else {
            return Ok(PartialBackup { file: self.name, info, missing, cause });
        };
        if !missing.is_empty() {
            file.as_mut_os_string().push(PartialBackup::SUFFIX);
        }
        self.file.finish_as(&file).map_err(|error| unwritten(&file, &error))?;
        Ok(PartialBackup { file, info, missing, cause })
    }
}

impl Write for BackupFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn unwritten(file: &Path, error: &io::Error) -> BackupError {
    match error.kind() {
        io::ErrorKind::ResourceBusy => BackupError::InUse { file: file.to_owned() },
        _ => BackupError::io("write", file, error),
    }
}

impl BackupError {
    /// Wraps an error of the file system, and adds what to do about it.
    pub fn io(action: &'static str, path: &Path, error: &io::Error) -> Self {
        // The advice for a start is about the data directory, and the user of the node.
        let way_out = match error.kind() {
            _ if is_lack_of_space(error) => return Self::Io(StartError::NoSpace { path: path.to_owned() }),
            io::ErrorKind::ReadOnlyFilesystem => "; mount it for writing, or give another path",
            io::ErrorKind::PermissionDenied => "; check its permissions, or give another path",
            io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => "; give another path",
            _ => "",
        };
        Self::Io(StartError::Io { action, path: path.to_owned(), cause: format!("{error}{way_out}") })
    }

    pub(crate) fn unreadable(error: &io::Error) -> Self {
        Self::Unreadable { cause: error.to_string() }
    }
}

impl From<ReadError> for BackupError {
    fn from(error: ReadError) -> Self {
        Self::NotTaken(error)
    }
}

impl From<StartError> for BackupError {
    fn from(error: StartError) -> Self {
        Self::Io(error)
    }
}
