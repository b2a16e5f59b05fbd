//! The output of a command: a token, a certificate, a backup or a dump.
//!
//! A regular file gets its new content at once or not at all, and keeps its owner and its mode. Links are followed. A pipe, a terminal or a
//! device is written to as it is, because a new file in its place would destroy it.

use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

pub(crate) use quorate_host::new_file::PRIVATE;
use quorate_host::new_file::{self, NewFile};
use quorate_host::{Host, fs};
use quorate_node::input;
use quorate_node::tls::holds_credentials;

use crate::cli::exit::{Exit, Failure};
use crate::cli::input_file::InputFile;
use crate::cli::{Global, output};
use crate::paths::STREAM;
use crate::secret::Secret;

/// Mode of files that everyone may read.
pub(crate) const PUBLIC: u32 = 0o644;

/// The files of a certificate authority, as `tls init` names them.
const AUTHORITY: [&str; 2] = ["ca.key", "ca.pem"];

/// The names under which a process finds the files that it has inherited.
const DESCRIPTORS: [&str; 3] = ["/dev/fd", "/dev/stderr", "/proc/self/fd"];

/// Size up to which a file is searched for keys and certificates before it is replaced, in bytes.
const SEARCHED_BYTES: u64 = 1024 * 1024;

/// A file that a command writes, or standard output. Unless it is [finished](Self::finish), a regular file keeps its old content. All
/// methods block.
#[derive(Debug)]
pub struct OutputFile {
    /// As the operator gave it.
    name: PathBuf,
    content: Content,
}

#[derive(Debug)]
enum Content {
    New(NewFile),
    Stream(Stream),
}

/// What the name of an output refers to.
#[derive(Debug)]
pub(crate) enum FileTarget {
    /// A regular file that exists, or can be created. It is not a link.
    Regular(PathBuf),
    Stream(Stream),
}

/// An output that cannot be replaced. Its reader sees each byte as soon as it is written.
#[derive(Debug)]
pub(crate) enum Stream {
    Stdout,
    /// A named pipe, or a device.
    Other(File),
}

/// Why a command does not replace a file.
#[derive(Debug, Clone, Copy, thiserror::Error)]
enum Protected {
    #[error("it belongs to a certificate authority")]
    Authority,
    #[error("it holds a private key, a certificate or a revocation list")]
    Key,
    #[error("it holds the access token that this command uses")]
    Token,
    #[error("the command would overwrite its input")]
    Input,
}

impl OutputFile {
    /// Begins the output of a command. Without a name, or for `-`, that is standard output. A new file is private.
    ///
    /// # Errors
    ///
    /// Also if the file is the command's `input`, or holds its access token, a private key or a certificate.
    pub fn open(global: &Global, name: Option<&Path>, input: Option<&InputFile>) -> Result<Self, Failure> {
        let name = name.unwrap_or(Path::new(STREAM));
        Self::at(name, FileTarget::checked(global, name, input)?, PRIVATE)
    }

    pub(crate) fn at(name: &Path, target: FileTarget, mode: u32) -> Result<Self, Failure> {
        let content = match target {
            FileTarget::Regular(path) => {
                Content::New(NewFile::create(&path, mode).map_err(|error| unwritable(name, &error))?)
            }
            FileTarget::Stream(stream) => Content::Stream(stream),
        };
        Ok(Self { name: name.to_owned(), content })
    }

    /// Whether everything is seen as soon as it is written, and cannot be taken back.
    pub fn is_stream(&self) -> bool {
        matches!(self.content, Content::Stream(_))
    }

    /// Whether this is standard output, which then must hold nothing else.
    pub fn is_stdout(&self) -> bool {
        matches!(self.content, Content::Stream(Stream::Stdout))
    }

    /// Appends bytes, without a buffer.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let written = match &mut self.content {
            Content::New(file) => file.write_all(bytes),
            Content::Stream(Stream::Stdout) => return output::bytes(bytes),
            Content::Stream(Stream::Other(file)) => file.write_all(&output::suited(file, bytes)),
        };
        written.map_err(|error| unwritable(&self.name, &error))
    }

    /// Makes what was written durable, but does not replace an older file yet.
    pub(crate) fn sync(&mut self) -> Result<(), Failure> {
        let synced = match &mut self.content {
            Content::New(file) => file.sync(),
            Content::Stream(Stream::Stdout) => {
                return sync_stdout().map_err(|error| output::unprinted(&error));
            }
            Content::Stream(Stream::Other(file)) => sync_stream(file),
        };
        synced.map_err(|error| unwritable(&self.name, &error))
    }

    /// Makes the file durable, and gives it its name.
    pub fn finish(mut self) -> Result<(), Failure> {
        match self.content {
            Content::New(file) => file.finish().map_err(|error| unwritable(&self.name, &error)),
            Content::Stream(_) => self.sync(),
        }
    }
}

impl FileTarget {
    /// Looks up the output of a command, and refuses what [`OutputFile::open`] refuses.
    pub(crate) fn checked(global: &Global, name: &Path, input: Option<&InputFile>) -> Result<Self, Failure> {
        let target = Self::of(name)?;
        let Self::Regular(path) = &target else { return Ok(target) };
        let Ok(found) = fs::metadata(path) else { return Ok(target) };

        if input.is_some_and(|input| input.is(&found)) {
            return Err(refusal(name, Protected::Input));
        }
        if holds_own_token(global, path, &found) {
            return Err(refusal(name, Protected::Token));
        }
        // The files of a company's authority may have any names.
        if input::bytes(path, SEARCHED_BYTES).is_ok_and(|content| holds_credentials(&content)) {
            return Err(refusal(name, Protected::Key));
        }
        Ok(target)
    }

    /// Looks up a name, and refuses the files of an authority. Blocks until someone reads, if it is a named pipe.
    pub(crate) fn of(name: &Path) -> Result<Self, Failure> {
        if let Some(stream) = Stream::open(name).map_err(|error| unwritable(name, &error))? {
            return Ok(Self::Stream(stream));
        }
        let path = new_file::target(name).map_err(|error| unwritable(name, &error))?;
        let has_name_of_authority = |path: &Path| AUTHORITY.iter().any(|file| path.ends_with(file));
        if (has_name_of_authority(name) || has_name_of_authority(&path)) && fs::exists(&path) {
            return Err(refusal(name, Protected::Authority));
        }
        Ok(Self::Regular(path))
    }
}

impl Stream {
    /// `None` for the name of a regular file, or of nothing.
    fn open(name: &Path) -> io::Result<Option<Self>> {
        if name == Path::new(STREAM) {
            return Ok(Some(Self::Stdout));
        }
        // Only the operating system has pipes and devices.
        let Some(name) = Host::default().native_path(name) else { return Ok(None) };
        let found = match std::fs::metadata(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            found => found?,
        };

        let stdout = stdout()?.metadata();
        // The caller has opened such a file, and would not see a new one in its place. One with content needs the checks of any other file.
        let is_empty_descriptor =
            found.len() == 0 && DESCRIPTORS.iter().any(|folder| name.starts_with(folder));
        if found.is_dir() {
            Err(io::ErrorKind::IsADirectory.into())
        } else if stdout.is_ok_and(|stdout| (stdout.dev(), stdout.ino()) == (found.dev(), found.ino())) {
            // Such as `/dev/stdout`. If it is a socket, its name cannot be opened.
            Ok(Some(Self::Stdout))
        } else if found.is_file() && !is_empty_descriptor {
            Ok(None)
        } else {
            Ok(Some(Self::Other(OpenOptions::new().write(true).open(name)?)))
        }
    }

    pub(crate) fn is_terminal(&self) -> bool {
        match self {
            Self::Stdout => io::stdout().is_terminal(),
            Self::Other(file) => file.is_terminal(),
        }
    }
}

/// Replaces a key or a certificate at once, so that a running node never reads a part of it. Never replaces a file of an authority.
pub(crate) fn write(name: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    let mut file = OutputFile::at(name, FileTarget::of(name)?, mode)?;
    file.write(text.as_bytes())?;
    file.finish()
}

fn holds_own_token(global: &Global, path: &Path, found: &fs::Metadata) -> bool {
    let token_file = global.token_file.as_ref().and_then(|file| fs::metadata(file).ok());
    match token_file.filter(|file| file.is_file) {
        Some(file) => (file.device, file.inode) == (found.device, found.inode),
        // The token has come from a variable or a pipe, and perhaps from this file before that.
        None => global.token.as_ref().is_some_and(|token| Secret::read(path).is_ok_and(|old| old == *token)),
    }
}

fn stdout() -> io::Result<File> {
    Ok(io::stdout().as_fd().try_clone_to_owned()?.into())
}

fn sync_stdout() -> io::Result<()> {
    match Host::default().native_path(Path::new(STREAM)) {
        Some(_) => sync_stream(&stdout()?),
        None => Ok(()),
    }
}

fn sync_stream(file: &File) -> io::Result<()> {
    // Pipes and terminals cannot be synced. Linux reports that as invalid input, but macOS has other errors for it.
    let kind = file.metadata()?.file_type();
    if kind.is_fifo() || kind.is_socket() || kind.is_char_device() {
        return Ok(());
    }
    match file.sync_all() {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

fn refusal(name: &Path, cause: Protected) -> Failure {
    Failure::new(Exit::Usage, "usage", format!("cannot write {}: {cause}; give another file", name.display()))
}

pub(crate) fn unwritable(name: &Path, error: &io::Error) -> Failure {
    Failure::new(Exit::Failed, "io", format!("cannot write {}: {error}", name.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::{Read as _, Seek as _};
    use std::os::fd::AsRawFd as _;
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
    fn a_certificate_does_not_replace_an_authority_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let (authority, link) = (dir.path().join("ca.pem"), dir.path().join("node-1.pem"));
        write(&authority, "authority", PUBLIC).unwrap();
        symlink(&authority, &link).unwrap();
        assert!(write(&link, "node", PUBLIC).unwrap_err().message().contains("certificate authority"));
        assert_eq!(fs::read_to_string(authority).unwrap(), "authority");
    }

    #[test]
    fn the_empty_file_of_a_descriptor_is_written_to() {
        let mut file = tempfile::tempfile().unwrap();
        write(Path::new(&format!("/dev/fd/{}", file.as_raw_fd())), "text", PRIVATE).unwrap();
        file.rewind().unwrap();
        assert_eq!(io::read_to_string(file).unwrap(), "text");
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
