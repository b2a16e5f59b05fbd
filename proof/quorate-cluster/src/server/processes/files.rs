//! The real files of all machines, in one folder.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::Processes;
use crate::server::backend::Files;

/// Size of the files whose changes count as steps of a command.
const SMALL_BYTES: u64 = 64 * 1024;

impl Files for Processes {
    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn files(&self, folder: &Path) -> Vec<(PathBuf, u64)> {
        let paths = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
        let below = |path: PathBuf| match path.metadata() {
            Ok(found) if found.is_dir() => self.files(&path),
            Ok(found) => vec![(path, found.len())],
            Err(_) => Vec::new(),
        };
        paths.flat_map(below).collect()
    }

    fn read(&self, file: &Path) -> io::Result<Vec<u8>> {
        fs::read(file)
    }

    fn overwrite(&self, file: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
        File::options().write(true).open(file)?.write_all_at(bytes, offset)
    }

    fn create_folder(&self, folder: &Path) -> io::Result<()> {
        fs::create_dir_all(folder)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.remove(to)?;
        fs::create_dir_all(to)?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            let to = to.join(entry.file_name());
            if entry.path().is_dir() {
                self.copy(&entry.path(), &to)?;
            } else {
                fs::copy(entry.path(), to)?;
            }
        }
        Ok(())
    }

    fn remove(&self, folder: &Path) -> io::Result<()> {
        match fs::remove_dir_all(folder) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// The names, sizes and times of all files in a folder. A change of it is a step of the process that writes there.
pub(super) fn footprint(dir: &Path) -> Vec<(std::ffi::OsString, u64, (i64, i64))> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut all = Vec::new();
    for entry in entries {
        // A file may vanish while it is looked at.
        let Ok(metadata) = entry.metadata() else { continue };
        // Large files are written in many steps that are all alike.
        if metadata.is_dir() || metadata.len() < SMALL_BYTES {
            all.push((entry.file_name(), metadata.len(), (metadata.mtime(), metadata.mtime_nsec())));
        }
        if metadata.is_dir() {
            all.extend(footprint(&entry.path()));
        }
    }
    all.sort();
    all
}
