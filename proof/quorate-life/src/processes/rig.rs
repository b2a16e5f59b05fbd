//! What the faults of machines need from the system: a library to preload, and the right to mount disks in memory.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::backend::ROOMY_BYTES;

/// Set in a process that has mounts of its own.
const OWN_MOUNTS: &str = "QUORATE_LIFE_OWN_MOUNTS";

/// Any user may mount in such namespaces. The mounts are invisible to other programs, and end with the last process.
const UNSHARE: [&str; 3] = ["--user", "--map-root-user", "--mount"];

pub(crate) const LIBRARY: &str = "preload.so";

/// The means of this run, or why they are missing.
#[derive(Debug)]
pub(crate) struct Rig {
    library: Result<TempDir, String>,
    mounts: Result<(), String>,
}

impl Rig {
    pub(crate) fn none() -> Self {
        Self { library: Err("not prepared".to_owned()), mounts: Err("not prepared".to_owned()) }
    }

    /// Builds the library below `dir`. If the system allows it, this program first starts again with mounts of its own.
    pub(crate) fn prepare(dir: &Path) -> Self {
        let mounts = own_mounts(dir);
        Self { library: build(dir, include_str!("preload.c")), mounts }
    }

    /// The library for `LD_PRELOAD`.
    pub(crate) fn library(&self) -> Option<PathBuf> {
        self.library.as_ref().ok().map(|folder| folder.path().join(LIBRARY))
    }

    pub(crate) fn can_mount(&self) -> bool {
        self.mounts.is_ok()
    }

    /// A line for each kind of act that does nothing on this system.
    pub(crate) fn missing(&self) -> String {
        let library = self.library.as_ref().err().map(|why| {
            format!("no hanging disks, power failures, cut links or expired certificates here: {why}\n")
        });
        let mounts = self.mounts.as_ref().err().map(|why| format!("no full disks here: {why}\n"));
        let always = "acts that do nothing with processes: power-fail-at\n".to_owned();
        library.into_iter().chain(mounts).chain([always]).collect()
    }
}

fn own_mounts(dir: &Path) -> Result<(), String> {
    if std::env::var_os(OWN_MOUNTS).is_some() {
        return Ok(());
    }
    // A trial, whose mount ends with it.
    run(Command::new("unshare").args(UNSHARE).args(["mount", "-t", "tmpfs", "quorate-life"]).arg(dir))?;
    let own = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut again = Command::new("unshare");
    Err(again
        .args(UNSHARE)
        .arg(own)
        .args(std::env::args_os().skip(1))
        .env(OWN_MOUNTS, "1")
        .exec()
        .to_string())
}

/// Builds a library to preload. It is the file [`LIBRARY`] in the folder.
pub(crate) fn build(dir: &Path, source: &str) -> Result<TempDir, String> {
    if !cfg!(all(target_os = "linux", target_env = "gnu")) {
        return Err("they need Linux with the GNU C library".to_owned());
    }
    let folder = tempfile::Builder::new().prefix("quorate-life-").tempdir_in(dir);
    let folder = folder.map_err(|error| error.to_string())?;
    fs::write(folder.path().join("preload.c"), source).map_err(|error| error.to_string())?;
    let arguments = ["-shared", "-fPIC", "-O1", "-o", LIBRARY, "preload.c", "-ldl"];
    run(Command::new("cc").args(arguments).current_dir(folder.path()))?;
    Ok(folder)
}

/// A disk in memory whose size can change. Unmounted on drop.
#[derive(Debug)]
pub(crate) struct Mount(PathBuf);

impl Mount {
    pub(crate) fn new(folder: &Path) -> Result<Self, String> {
        let options = format!("size={ROOMY_BYTES},mode=700");
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &options, "quorate-life"]).arg(folder))?;
        Ok(Self(folder.to_owned()))
    }

    /// Free space, in bytes.
    pub(crate) fn free(&self) -> u64 {
        rustix::fs::statvfs(&self.0).map_or(0, |disk| disk.f_bavail * disk.f_frsize)
    }

    /// Changes the size, so that this many bytes are free. Fails if a node has written more than that in between.
    pub(crate) fn leave(&self, free: u64) -> Result<(), String> {
        let disk = rustix::fs::statvfs(&self.0).map_err(|error| error.to_string())?;
        let used = (disk.f_blocks - disk.f_bfree) * disk.f_frsize;
        // A size of zero would mean no limit.
        let options = format!("remount,size={}", (used + free).max(1));
        // The present options name users from outside of the namespace.
        run(Command::new("mount").args(["--options-mode=ignore", "-o", &options]).arg(&self.0))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // If this fails, the mount ends with this program.
        let _ = run(Command::new("umount").arg("-l").arg(&self.0));
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    let name = command.get_program().display().to_string();
    let output = command.output().map_err(|error| format!("cannot run `{name}`: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("`{name}` failed: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}
