//! The input of a command: a file, a pipe, or standard input.

use std::io::{self, IsTerminal as _, Read, Seek as _};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate::rt::nonpoison::Mutex;
use quorate_host::fs::{File, Metadata};
use quorate_host::new_file::unnamed_in;
use quorate_host::{Host, StoredFile as _};
use quorate_node::input;
use quorate_node::recovery::{BackupError, BackupLocation};
use quorate_node::secret::shown_file;

use crate::cli::exit::{Exit, Failure};
use crate::paths::STREAM;

/// Whether an input of this process is standard input.
static IS_STDIN_TAKEN: AtomicBool = AtomicBool::new(false);

/// A file that a command reads, or standard input for the name `-`. All methods block.
#[derive(Debug)]
pub struct InputFile {
    name: PathBuf,
    file: File,
    metadata: Metadata,
    /// Whether it is a regular file that is read from its beginning.
    is_seekable: bool,
}

/// Why an input cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}: {error}", name.display())]
#[non_exhaustive]
pub struct InputError {
    /// The input, as [`InputFile::name`] shows it.
    pub name: PathBuf,
    /// The cause.
    pub error: io::Error,
}

/// Reads an [`InputFile`] from its beginning. A clone continues from the same place, independently of the original.
///
/// What comes from a pipe is copied to a private file without a name, but only as far as it was read. So a reader that stops at the first
/// wrong line does not fill the disk.
#[derive(Debug, Clone)]
pub struct RereadableInput {
    /// The input itself, or its copy.
    file: File,
    /// The part of a pipe that is not copied yet; `None` after its end.
    rest: Arc<Mutex<Option<File>>>,
    position: u64,
}

impl InputFile {
    /// Opens a file. Waits for a writer if it is a named pipe.
    ///
    /// # Errors
    ///
    /// Also for a directory, and for the second `-` of a process.
    pub fn open(path: &Path) -> Result<Self, InputError> {
        let is_stdin = path == Path::new(STREAM);
        let name = if is_stdin { Path::new("standard input") } else { shown_file(path) };
        let open = || {
            let file = if is_stdin { stdin()? } else { File::open(path)? };
            let metadata = file.metadata()?;
            if metadata.is_dir {
                return Err(io::ErrorKind::IsADirectory.into());
            }
            // A script may have read the first lines of standard input itself.
            let is_seekable =
                metadata.is_file && file.native().map_or(Ok(0), |mut file| file.stream_position())? == 0;
            Ok(Self { name: name.to_owned(), file, metadata, is_seekable })
        };
        open().map_err(|error| InputError { name: name.to_owned(), error })
    }

    /// The name for messages.
    pub fn name(&self) -> &Path {
        &self.name
    }

    /// Reads and decodes a whole text of limited size.
    ///
    /// # Errors
    ///
    /// Also if it is larger, or no text.
    pub fn into_text(self, bytes_max: u64) -> Result<String, InputError> {
        let mut bytes = Vec::new();
        let text = self.file.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes).and_then(|read| {
            if read as u64 > bytes_max {
                let cause = format!("it is larger than the limit of {bytes_max} bytes");
                return Err(io::Error::new(io::ErrorKind::InvalidData, cause));
            }
            input::decode(&bytes)
        });
        text.map_err(|error| InputError { name: self.name, error })
    }

    /// Prepares this input to be read several times: clone the result for each pass.
    ///
    /// # Errors
    ///
    /// If a pipe cannot be copied to `TMPDIR`.
    pub fn into_rereadable(self) -> Result<RereadableInput, Failure> {
        let (file, rest) = match self.is_seekable {
            true => (self.file, None),
            false => (unnamed_in(&temporary_folder()).map_err(no_copy)?, Some(self.file)),
        };
        Ok(RereadableInput { file, rest: Arc::new(Mutex::new(rest)), position: 0 })
    }

    /// Prepares this input for a reader of backups. A pipe is copied to a private file without a name, in `TMPDIR`.
    ///
    /// # Errors
    ///
    /// If it is a terminal, or cannot be copied.
    pub fn into_backup(self) -> Result<BackupLocation, Failure> {
        self.refuse_terminal()?;
        self.copy_backup(&temporary_folder()).map_err(with_folder_advice)
    }

    /// As [`into_backup`](Self::into_backup), with the copy on the disk of a directory that may not exist yet.
    pub(crate) fn into_backup_beside(self, dir: &Path) -> Result<BackupLocation, Failure> {
        self.refuse_terminal()?;
        let folder = dir.ancestors().find(|folder| quorate_host::fs::is_dir(folder));
        Ok(self.copy_backup(folder.unwrap_or(Path::new(".")))?)
    }

    /// Whether this is the file with these metadata.
    pub(crate) fn is(&self, other: &Metadata) -> bool {
        (self.metadata.device, self.metadata.inode) == (other.device, other.inode)
    }

    /// Fails if this is a terminal, at which nobody can type a backup.
    pub(crate) fn refuse_terminal(&self) -> Result<(), Failure> {
        if self.file.native().is_some_and(|file| file.is_terminal()) {
            let message =
                format!("{} is a terminal: give the file of a backup, or use a pipe", self.name.display());
            return Err(Failure::new(Exit::Usage, "backup", message));
        }
        Ok(())
    }

    fn copy_backup(self, folder: &Path) -> Result<BackupLocation, BackupError> {
        if self.is_seekable {
            return Ok(BackupLocation::opened(self.name, self.file));
        }
        BackupLocation::copy_of(&self.name, self.file, folder)
    }
}

impl Read for InputFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl Read for RereadableInput {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut rest = self.rest.lock();
        let mut read = self.file.read_at(buffer, self.position)?;
        if read == 0
            && !buffer.is_empty()
            && let Some(pipe) = &mut *rest
        {
            read = pipe.read(buffer)?;
            match buffer.get(..read) {
                Some(bytes @ [_, ..]) => self.file.write_at(bytes, self.position).map_err(no_copy)?,
                // A terminal would wait for another end of the input.
                _ => *rest = None,
            }
        }
        self.position = self.position.saturating_add(read as u64);
        Ok(read)
    }
}

impl From<InputError> for Failure {
    fn from(error: InputError) -> Self {
        Self::new(Exit::Failed, "io", error)
    }
}

fn stdin() -> io::Result<File> {
    if Host::default().native_path(Path::new(STREAM)).is_none() {
        return Err(io::ErrorKind::Unsupported.into());
    }
    if IS_STDIN_TAKEN.swap(true, Ordering::Relaxed) {
        return Err(io::Error::other("another argument is - already; give a file for one of them"));
    }
    Ok(std::fs::File::from(io::stdin().as_fd().try_clone_to_owned()?).into())
}

/// The folder on whose disk a command keeps copies while it runs.
pub(crate) fn temporary_folder() -> PathBuf {
    let folder = std::env::temp_dir();
    // A simulated machine has no such folder.
    if Host::default().native_path(&folder).is_some() { folder } else { "/".into() }
}

/// The failure for a backup in the [`temporary_folder`].
pub(crate) fn with_folder_advice(error: BackupError) -> Failure {
    match error {
        BackupError::Io(_) => {
            Failure::from(error).with_note("TMPDIR can name another folder for temporary files")
        }
        error => error.into(),
    }
}

/// Adds the folder and the remedy to the error of a copy in `TMPDIR`.
pub fn no_copy(error: io::Error) -> io::Error {
    let folder = temporary_folder();
    let message = format!(
        "cannot make a temporary copy in {}: {error}; TMPDIR can name another folder",
        folder.display()
    );
    io::Error::new(error.kind(), message)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn a_pipe_can_be_read_again_and_is_copied_only_as_far_as_it_is_read() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"first, second").unwrap();
        let input = InputFile::open(Path::new(&format!("/dev/fd/{}", reader.as_raw_fd()))).unwrap();
        drop(writer);

        let input = input.into_rereadable().unwrap();
        input.clone().read_exact(&mut [0; 5]).unwrap();
        assert_eq!(input.file.size().unwrap(), 5);
        for _ in 0..2 {
            assert_eq!(io::read_to_string(input.clone()).unwrap(), "first, second");
        }
    }
}
