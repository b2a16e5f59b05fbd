//! Where a backup is read or written: at a path, or in a file that is open already and may have no name.

use std::io::{self, Read, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use quorate_host::StoredFile as _;
use quorate_host::fs::File;
use quorate_host::new_file::{NewFile, PRIVATE, unnamed_in};
use quorate_log::snapshot_head;

use crate::storage::backup_file::{BackupError, PIECE_BYTES};
use crate::storage::group_backup_file;
use crate::util::secret::shown_file;

/// Number of bytes by which a format is recognized.
const BEGINNING_BYTES: usize = 64;

/// Number of bytes that are the same in all snapshot files.
const SNAPSHOT_MAGIC_BYTES: usize = 8;

/// The first bytes of formats in which people keep backups, their names, and the commands that undo them.
const WRAPPERS: [(&[u8], &str, &str); 6] = [
    (b"\x1f\x8b", "compressed with gzip", "gzip -dc"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd", "zstd -dc"),
    (b"\xfd7zXZ", "compressed with xz", "xz -dc"),
    (b"age-encryption.org/", "encrypted with age", "age -d -i KEY"),
    (b"-----BEGIN AGE ENCRYPTED FILE", "encrypted with age", "age -d -i KEY"),
    (b"-----BEGIN PGP MESSAGE", "encrypted with OpenPGP", "gpg -d"),
];

/// Where a backup is read or written. Each path converts into it. Clones refer to the same file.
///
/// ```
/// # use quorate_node::recovery::{Backup, BackupError, BackupInfo, BackupLocation};
/// # fn spool(backup: Backup) -> Result<(), BackupError> {
/// let copy = BackupLocation::unnamed_in(&std::env::temp_dir())?;
/// let written = backup.write_to(copy.clone())?;
/// assert_eq!(BackupInfo::read(copy)?, written);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct BackupLocation {
    name: PathBuf,
    /// `None` if the name is a path that is not open yet.
    file: Option<File>,
}

impl BackupLocation {
    /// A new private file without a name, on the disk of this folder. It vanishes with the last clone, or with the process. Blocks.
    ///
    /// # Errors
    ///
    /// [`BackupError::Io`].
    pub fn unnamed_in(dir: &Path) -> Result<Self, BackupError> {
        let name = PathBuf::from(format!("a temporary file in {}", dir.display()));
        let file = unnamed_in(dir).map_err(|error| BackupError::io("create", &name, &error))?;
        Ok(Self::opened(name, file))
    }

    /// A regular file that is open already. `name` appears in errors.
    #[doc(hidden)]
    pub fn opened(name: impl Into<PathBuf>, file: File) -> Self {
        Self { name: name.into(), file: Some(file) }
    }

    /// Copies a backup that can be read only once, such as a pipe, to a file [without a name](Self::unnamed_in). `name` appears in errors.
    /// Blocks.
    ///
    /// # Errors
    ///
    /// [`BackupError::Io`]. [`BackupError::Wrapped`] or [`BackupError::Damaged`] if the input does not begin like a backup.
    pub fn copy_of(name: &Path, mut input: impl Read, dir: &Path) -> Result<Self, BackupError> {
        let copy = Self::unnamed_in(dir)?;
        let unwritten = |error: io::Error| BackupError::io("write", &copy.name, &error);
        let mut output = copy.create().map_err(unwritten)?;
        let mut next_piece = || {
            let mut piece = Vec::new();
            let read = input.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut piece);
            read.map(|_| piece).map_err(|error| BackupError::io("read", name, &error))
        };

        // Other input may be endless, and would fill the disk.
        let mut piece = next_piece()?;
        check_beginning(name, &piece)?;
        while !piece.is_empty() {
            output.write_all(&piece).map_err(unwritten)?;
            piece = next_piece()?;
        }
        Ok(Self { name: name.to_owned(), ..copy })
    }

    /// The path, or the description of a file without one.
    pub fn name(&self) -> &Path {
        &self.name
    }

    /// The file at its beginning, for example as the standard input of a child process. All results for an open file share one position.
    /// Blocks.
    ///
    /// # Errors
    ///
    /// [`BackupError::Io`], also on a simulated host.
    pub fn rewound(&self) -> Result<std::fs::File, BackupError> {
        let file = self.open()?;
        let rewind = || {
            let mut native = file.native().ok_or(io::ErrorKind::Unsupported)?.try_clone()?;
            native.rewind().map(|()| native)
        };
        rewind().map_err(|error: io::Error| BackupError::io("read", &self.name, &error))
    }

    pub(crate) fn open(&self) -> Result<File, BackupError> {
        match &self.file {
            Some(file) => Ok(file.clone()),
            None => open_file(&self.name),
        }
    }

    pub(crate) fn create(&self) -> io::Result<NewFile> {
        match &self.file {
            Some(file) => NewFile::over(file.clone()),
            None => NewFile::create(&self.name, PRIVATE),
        }
    }
}

impl<P: AsRef<Path>> From<P> for BackupLocation {
    fn from(path: P) -> Self {
        Self { name: path.as_ref().to_owned(), file: None }
    }
}

pub(crate) fn open_file(file: &Path) -> Result<File, BackupError> {
    File::open(file).map_err(|error| BackupError::io("read", shown_file(file), &error.kind().into()))
}

/// Fails for a file that is compressed or encrypted. It is probably a good backup, which the operator must not discard as damaged.
pub(crate) fn refuse_wrapped(name: &Path, file: &File) -> Result<(), BackupError> {
    let mut beginning = [0; BEGINNING_BYTES];
    file.read_at(&mut beginning, 0).map_err(|error| BackupError::io("read", name, &error))?;
    refuse_wrapped_bytes(name, &beginning)
}

fn refuse_wrapped_bytes(name: &Path, beginning: &[u8]) -> Result<(), BackupError> {
    match WRAPPERS.iter().find(|(magic, ..)| beginning.starts_with(magic)) {
        Some(&(_, format, command)) => Err(BackupError::Wrapped { file: name.to_owned(), format, command }),
        None => Ok(()),
    }
}

fn check_beginning(name: &Path, beginning: &[u8]) -> Result<(), BackupError> {
    refuse_wrapped_bytes(name, beginning)?;
    let is_snapshot = snapshot_head(&[], 0, 0)
        .is_ok_and(|head| head.get(..SNAPSHOT_MAGIC_BYTES) == beginning.get(..SNAPSHOT_MAGIC_BYTES));
    if is_snapshot || beginning.starts_with(&group_backup_file::MAGIC) {
        return Ok(());
    }
    let cause = if beginning.is_empty() { "it is empty" } else { "it does not begin like a backup" };
    Err(BackupError::Damaged { file: name.to_owned(), cause: cause.to_owned() })
}
