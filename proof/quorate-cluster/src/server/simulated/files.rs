//! The files of the simulated machines, as the operator handles them: all that the operator changes is durable.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use quorate_host::StoredFile as _;
use quorate_host::fs::{self, OpenOptions};

use super::hosts::Hosts;
use crate::server::backend::Files;
use crate::simulation::below;

/// A file with its content, or a folder with all below it. Paths are relative, and folders come first and have no content.
type Tree = Vec<(PathBuf, Option<Vec<u8>>)>;

impl Hosts {
    /// Copies a file or a folder to the same path on another machine.
    pub(super) fn bring(&self, path: &Path, to: IpAddr) -> io::Result<()> {
        let tree = self.at(path, || load(path))?;
        self.on(to, || remove(path).and_then(|()| store(path, tree)))
    }

    /// Adds the content of a folder to another one.
    pub(super) fn copy_into(&self, from: &Path, to: &Path) -> io::Result<()> {
        let tree = self.at(from, || load(from))?;
        self.at(to, || store(to, tree))
    }

    /// Runs code on the machine that has this path.
    pub(super) fn at<T>(&self, path: &Path, work: impl FnOnce() -> T) -> T {
        self.on(Self::owner(path), work)
    }

    fn on<T>(&self, machine: IpAddr, work: impl FnOnce() -> T) -> T {
        self.undisturbed(machine, |machine| machine.with(work))
    }
}

impl Files for Hosts {
    fn exists(&self, path: &Path) -> bool {
        self.at(path, || fs::exists(path))
    }

    fn files(&self, folder: &Path) -> Vec<(PathBuf, u64)> {
        let size = |path: PathBuf| {
            fs::metadata(&path).ok().filter(|found| found.is_file).map(|found| (path, found.len))
        };
        self.at(folder, || below(folder).into_iter().filter_map(size).collect())
    }

    fn read(&self, file: &Path) -> io::Result<Vec<u8>> {
        self.at(file, || fs::read(file))
    }

    fn overwrite(&self, file: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.at(file, || {
            let file = OpenOptions::new().write(true).open(file)?;
            file.write_at(bytes, offset).and_then(|()| file.sync_all())
        })
    }

    fn create_folder(&self, folder: &Path) -> io::Result<()> {
        self.at(folder, || fs::create_dir_all(folder).and_then(|()| fs::sync(folder)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if Self::owner(from) != Self::owner(to) {
            return self.copy(from, to).and_then(|()| self.remove(from));
        }
        self.unmount_below(from)?;
        self.at(from, || fs::rename(from, to).and_then(|()| fs::sync_parent(to)))
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.remove(to).and_then(|()| self.copy_into(from, to))
    }

    fn remove(&self, folder: &Path) -> io::Result<()> {
        self.unmount_below(folder)?;
        self.at(folder, || remove(folder))
    }
}

fn load(top: &Path) -> io::Result<Tree> {
    let load = |path: PathBuf| {
        let content = fs::metadata(&path)?.is_file.then(|| fs::read(&path)).transpose()?;
        Ok((path.strip_prefix(top).unwrap_or(&path).to_owned(), content))
    };
    below(top).into_iter().map(load).collect()
}

fn store(top: &Path, tree: Tree) -> io::Result<()> {
    top.parent().map_or(Ok(()), fs::create_dir_all)?;
    for (path, content) in tree {
        let path: PathBuf = top.iter().chain(&path).collect();
        content.map_or_else(|| fs::create_dir_all(&path), |content| fs::write(&path, content))?;
        fs::sync(&path).and_then(|()| fs::sync_parent(&path))?;
    }
    Ok(())
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if found.is_dir => fs::remove_dir_all(path)?,
        Ok(_) => fs::remove_file(path)?,
        Err(_) => return Ok(()),
    }
    fs::sync_parent(path)
}
