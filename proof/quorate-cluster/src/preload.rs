//! Builds the C libraries that `LD_PRELOAD` puts between a process and the system.

use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

/// A library in a temporary folder.
#[derive(Debug)]
pub(crate) struct Library(TempDir);

impl Library {
    pub(crate) fn build(source: &str) -> Result<Self, String> {
        if !cfg!(all(target_os = "linux", target_env = "gnu")) {
            return Err("that needs Linux with the GNU C library".to_owned());
        }
        let folder = TempDir::with_prefix("quorate-cluster-").map_err(|error| error.to_string())?;
        std::fs::write(folder.path().join("preload.c"), source).map_err(|error| error.to_string())?;
        let arguments = ["-shared", "-fPIC", "-O1", "-o", "preload.so", "preload.c", "-ldl"];
        run(Command::new("cc").args(arguments).current_dir(folder.path())).map(|()| Self(folder))
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.path().join("preload.so")
    }
}

/// Runs a tool of the system.
pub(crate) fn run(command: &mut Command) -> Result<(), String> {
    let name = command.get_program().display().to_string();
    let output = command.output().map_err(|error| format!("cannot run `{name}`: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("`{name}` failed: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}
