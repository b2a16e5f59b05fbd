//! Small disks in memory, in a namespace in which this program may mount them.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::preload::run;
use crate::server::backend::PLENTY_BYTES;

/// Set in a process that has mounts of its own.
const OWN_MOUNTS: &str = "QUORATE_CLUSTER_OWN_MOUNTS";

/// Any user may mount in such namespaces. The mounts are invisible to other programs, and end with the last process.
const UNSHARE: [&str; 3] = ["--user", "--map-root-user", "--mount"];

/// Starts this program again with mounts of its own, unless it has them.
pub(super) fn enter_namespace() -> Result<(), String> {
    if std::env::var_os(OWN_MOUNTS).is_some() {
        return Ok(());
    }
    // A trial, whose mount ends with it.
    run(Command::new("unshare")
        .args(UNSHARE)
        .args(["mount", "-t", "tmpfs", "quorate-cluster"])
        .arg(std::env::temp_dir()))?;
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

/// A disk in memory whose size can change. Unmounted on drop.
#[derive(Debug)]
pub(crate) struct Mount(PathBuf);

impl Mount {
    pub(crate) fn new(folder: &Path) -> Result<Self, String> {
        let options = format!("size={PLENTY_BYTES},mode=700");
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &options, "quorate-cluster"]).arg(folder))?;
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
