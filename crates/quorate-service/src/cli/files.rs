//! Files that an operator names: tokens, certificates, backups and dumps.
//!
//! A regular file gets its new content at once or not at all, and links are followed. A pipe, a terminal or a device is
//! written to as it is, because a new file in its place would destroy it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use quorate_host::Host;
use tempfile::{TempDir, TempPath};

use crate::cli::exit::{Exit, Failure};
use crate::cli::output;

/// Mode of files that everyone may read.
pub(crate) const PUBLIC: u32 = 0o644;

/// Mode of files that only their owner may read.
pub const PRIVATE: u32 = 0o600;

/// The name for standard output.
pub(crate) const STDOUT: &str = "-";

/// Maximum number of links that lead to a file that does not exist yet. Linux follows as many.
const LINKS_MAX: usize = 40;

/// What a name refers to.
#[derive(Debug)]
pub(crate) enum FileTarget {
    /// A regular file that exists, or can be created. It is not a link.
    Regular(PathBuf),
    /// Standard output, or something else that is open for writing and must not be replaced.
    Stream { file: File, is_stdout: bool },
}

/// Size of the data after which a file is synced, in bytes. A node that has its log on the same disk would wait for more.
const SYNC_EVERY: usize = 4 * 1024 * 1024;

/// A file that is being written. Unless it is [finished](Self::finish), a regular file keeps its old content.
#[derive(Debug)]
pub struct OutputFile {
    /// As the operator gave it.
    name: PathBuf,
    content: Content,
    /// Size of the data that was written since the last sync.
    unsynced: usize,
}

#[derive(Debug)]
enum Content {
    /// A new file next to the one that it will replace.
    New {
        file: Unnamed,
        path: PathBuf,
    },
    Stream {
        file: File,
        is_stdout: bool,
    },
}

/// A new file with a temporary name, which is removed on drop.
#[derive(Debug)]
struct Unnamed {
    file: quorate_host::fs::File,
    path: PathBuf,
}

impl FileTarget {
    /// Looks up a name. Blocks until someone reads, if it is a named pipe.
    pub(crate) fn of(name: &Path) -> io::Result<Self> {
        // Only the operating system has links, pipes and devices.
        let Some(name) = Host::default().native_path(name) else { return Ok(Self::Regular(name.to_owned())) };
        let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        if name == Path::new(STDOUT) {
            return Ok(Self::Stream { file: stdout, is_stdout: true });
        }
        let found = match fs::metadata(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return linked(name).map(Self::Regular),
            found => found?,
        };
        let is_same = |other: &fs::Metadata| (other.dev(), other.ino()) == (found.dev(), found.ino());
        if found.is_dir() {
            Err(io::ErrorKind::IsADirectory.into())
        } else if stdout.metadata().is_ok_and(|stdout| is_same(&stdout)) {
            // Such as `/dev/stdout`. If it is a socket, its name cannot be opened.
            Ok(Self::Stream { file: stdout, is_stdout: true })
        } else if found.is_file() {
            fs::canonicalize(name).map(Self::Regular)
        } else {
            let file = OpenOptions::new().write(true).open(name)?;
            Ok(Self::Stream { file, is_stdout: false })
        }
    }
}

/// The file that links which lead nowhere would lead to.
fn linked(name: &Path) -> io::Result<PathBuf> {
    let mut path = name.to_owned();
    for _ in 0..LINKS_MAX {
        match fs::read_link(&path) {
            Ok(target) => path = folder(&path).join(target),
            Err(_) => return Ok(path),
        }
    }
    Err(io::Error::other("too many links"))
}

fn folder(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Whether this is a pipe, a socket, or a character device such as a terminal.
fn is_transient(file: &File) -> bool {
    let kind = file.metadata().map(|found| found.file_type());
    kind.is_ok_and(|kind| kind.is_fifo() || kind.is_socket() || kind.is_char_device())
}

/// Makes the name of a file durable.
pub(crate) fn sync_folder(path: &Path) -> io::Result<()> {
    quorate_host::fs::sync(folder(path))
}

impl OutputFile {
    /// Reserves the place for a file with this mode. The name `-` is standard output.
    pub fn create(name: &Path, mode: u32) -> Result<Self, Failure> {
        let content = FileTarget::of(name).and_then(|place| match place {
            FileTarget::Stream { file, is_stdout } => Ok(Content::Stream { file, is_stdout }),
            FileTarget::Regular(path) => {
                let new = folder(&path).join(format!(".quorate-{:016x}.new", Host::default().random()));
                let file = quorate_host::fs::OpenOptions::new()
                    .write(true)
                    .create_new(true)
                    .mode(mode)
                    .open(&new)?;
                Ok(Content::New { file: Unnamed { file, path: new }, path })
            }
        });
        let content = content.map_err(|error| unwritable(name, &error))?;
        Ok(Self { name: name.to_owned(), content, unsynced: 0 })
    }

    /// Whether everything is seen as soon as it is written, and cannot be taken back.
    pub(crate) fn is_stream(&self) -> bool {
        matches!(self.content, Content::Stream { .. })
    }

    /// Whether this is standard output, which then must hold nothing else.
    pub(crate) fn is_stdout(&self) -> bool {
        matches!(self.content, Content::Stream { is_stdout: true, .. })
    }

    /// Appends bytes.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let written = match &mut self.content {
            Content::New { file, .. } => file.file.write_all(bytes),
            Content::Stream { file, .. } => file.write_all(&output::suited(file, bytes)),
        };
        written.map_err(|error| unwritable(&self.name, &error))?;
        self.unsynced = self.unsynced.saturating_add(bytes.len());
        if self.unsynced < SYNC_EVERY {
            return Ok(());
        }
        self.unsynced = 0;
        self.sync()
    }

    /// Makes what was written durable, but does not replace an older file yet.
    pub(crate) fn sync(&self) -> Result<(), Failure> {
        let synced = match &self.content {
            Content::New { file, .. } => file.file.sync_all(),
            // Pipes and terminals cannot be synced. Linux reports that as invalid input, but macOS has other errors for it.
            Content::Stream { file, .. } if is_transient(file) => Ok(()),
            Content::Stream { file, .. } => match file.sync_all() {
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
                synced => synced,
            },
        };
        synced.map_err(|error| unwritable(&self.name, &error))
    }

    /// Makes the file durable, and gives it its name.
    pub fn finish(self) -> Result<(), Failure> {
        self.finish_with(|new, path| quorate_host::fs::rename(new, path))
    }

    /// As [`finish`](Self::finish), but leaves a file as it is that was created since.
    pub(crate) fn finish_first(self) -> Result<(), Failure> {
        // Some file systems have no hard links.
        let rename = |new: &Path, path: &Path| {
            TempPath::try_from_path(new)?.persist_noclobber(path).map_err(|error| error.error)
        };
        self.finish_with(|new, path| {
            match quorate_host::fs::hard_link(new, path).or_else(|_| rename(new, path)) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
                _ => Ok(()),
            }
        })
    }

    fn finish_with(self, name: impl FnOnce(&Path, &Path) -> io::Result<()>) -> Result<(), Failure> {
        self.sync()?;
        let Content::New { file, path } = self.content else { return Ok(()) };
        let named = name(&file.path, &path);
        drop(file);
        let named = named.and_then(|()| sync_folder(&path));
        named.map_err(|error| unwritable(&self.name, &error))
    }
}

impl Drop for Unnamed {
    fn drop(&mut self) {
        // It is gone if it was renamed.
        let _ = quorate_host::fs::remove_file(&self.path);
    }
}

/// Creates a folder for a copy that is needed only while this command runs.
pub fn temporary() -> Result<TempDir, Failure> {
    tempfile::tempdir().map_err(|error| no_copy(&error))
}

/// The failure for a copy in a [`temporary`] folder that could not be written.
pub fn no_copy(error: &io::Error) -> Failure {
    let message = format!("cannot make a temporary copy: {error}; TMPDIR can name another folder for it");
    Failure::new(Exit::Failed, "io", message)
}

/// Replaces the content of a file at once, so that a running node never reads a part of it.
pub(crate) fn write(name: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    let mut file = OutputFile::create(name, mode)?;
    file.write(text.as_bytes())?;
    file.finish()
}

pub(crate) fn unwritable(name: &Path, error: &io::Error) -> Failure {
    Failure::new(Exit::Failed, "io", format!("cannot write {}: {error}", name.display()))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::unix::fs::symlink;

    use super::*;

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap();
        let mut names: Vec<String> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn a_file_is_replaced_whole_and_a_link_stays_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("there")).unwrap();
        symlink("there/file", at("link")).unwrap();
        symlink(at("link"), at("link to link")).unwrap();
        // The file does not exist, and then it does.
        for text in ["first", "second"] {
            write(&at("link to link"), text, PRIVATE).unwrap();
            assert_eq!(fs::read_to_string(at("there/file")).unwrap(), text);
        }
        assert_eq!(fs::metadata(at("there/file")).unwrap().mode() & 0o777, PRIVATE);
        let mut unfinished = OutputFile::create(&at("link"), PUBLIC).unwrap();
        unfinished.write(b"third").unwrap();
        drop(unfinished);
        assert_eq!(fs::read_to_string(at("link")).unwrap(), "second");
        assert_eq!(names(dir.path()), ["link", "link to link", "there"]);
        assert_eq!(names(&at("there")), ["file"], "nothing is left over");
        assert!(fs::symlink_metadata(at("link")).unwrap().is_symlink());
    }

    #[test]
    fn a_pipe_is_written_to_and_stays() {
        let dir = tempfile::tempdir().unwrap();
        let (pipe, link) = (dir.path().join("pipe"), dir.path().join("link"));
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        symlink(&pipe, &link).unwrap();
        let reader = std::thread::spawn({
            let pipe = pipe.clone();
            move || {
                let mut text = String::new();
                File::open(pipe).unwrap().read_to_string(&mut text).unwrap();
                text
            }
        });
        write(&link, "text", PRIVATE).unwrap();
        assert_eq!(reader.join().unwrap(), "text");
        assert!(fs::symlink_metadata(&pipe).unwrap().file_type().is_fifo());
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    }

    #[test]
    fn a_place_that_cannot_be_written_is_named() {
        let dir = tempfile::tempdir().unwrap();
        for name in [dir.path().to_owned(), dir.path().join("no/such/folder")] {
            let failure = write(&name, "text", PRIVATE).unwrap_err();
            assert!(format!("{failure:?}").contains(&format!("cannot write {}", name.display())));
        }
        assert_eq!(names(dir.path()), [""; 0]);
    }
}
