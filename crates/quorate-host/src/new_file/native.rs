//! What only the files of a real machine have: owners, permissions, and a life without a name.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, linkat};

use crate::fs::File;

/// The bits of a mode that say who may read, write and execute.
const PERMISSIONS: u32 = 0o777;

/// The bits of a folder such as `/tmp`: all users can write to it, and remove only their own files.
const SHARED_FOLDER: u32 = 0o1002;

/// `None` if the host or the file system has no files without a name.
#[cfg(target_os = "linux")]
pub(super) fn create_unnamed(dir: &Path, mode: u32) -> io::Result<Option<File>> {
    use rustix::fs::{Mode, OFlags};
    use rustix::io::Errno;

    let Some(dir) = crate::Host::default().native_path(dir) else { return Ok(None) };
    match rustix::fs::open(dir, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::from_raw_mode(mode)) {
        Ok(file) => Ok(Some(fs::File::from(file).into())),
        Err(Errno::OPNOTSUPP | Errno::ISDIR | Errno::INVAL) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn create_unnamed(_dir: &Path, _mode: u32) -> io::Result<Option<File>> {
    Ok(None)
}

/// Whether [`link`] can work. It needs `/proc`, which a container or a chroot may lack.
pub(super) fn can_link(file: &File) -> bool {
    descriptor_path(file).is_ok_and(|path| path.exists())
}

/// Gives a name to a file that has none.
pub(super) fn link(file: &File, path: &Path) -> io::Result<()> {
    Ok(linkat(CWD, descriptor_path(file)?, CWD, path, AtFlags::SYMLINK_FOLLOW)?)
}

fn descriptor_path(file: &File) -> io::Result<PathBuf> {
    let file = file.native().ok_or(ErrorKind::Unsupported)?;
    Ok(format!("/proc/self/fd/{}", file.as_raw_fd()).into())
}

/// Gives a file the owner and the group of the one that it will replace, if there is one.
pub(super) fn keep_owner(file: &File, replaced: &Path) -> io::Result<()> {
    let Some((file, old)) = with_replaced(file, replaced)? else { return Ok(()) };
    let new = file.metadata()?;
    // Some file systems refuse each change of the owner, even to the same one.
    let user = (new.uid() != old.uid()).then_some(old.uid());
    let group = (new.gid() != old.gid()).then_some(old.gid());
    if user.is_none() && group.is_none() {
        return Ok(());
    }

    // Any user can create the name there in advance, and would then get the content.
    let folder = fs::metadata(crate::fs::parent(replaced))?;
    if user.is_some_and(|user| user != folder.uid()) && folder.mode() & SHARED_FOLDER == SHARED_FOLDER {
        let cause = format!(
            "it belongs to user {}, in a folder to which all users can write; remove it, or give a file in another folder",
            old.uid()
        );
        return Err(io::Error::other(cause));
    }

    let Err(error) = fchown(file, user, group) else { return Ok(()) };
    let remedy = match user {
        Some(_) => "run this as that user or as root",
        // After `chown USER`, a file keeps the group of root. That matters only if the group has other rights than all users.
        None if old.mode() >> 3 & 0o7 == old.mode() & 0o7 => return Ok(()),
        None => "change its group with `chgrp`",
    };
    Err(io::Error::other(format!(
        "the new file cannot get the owner of the old one, user {} and group {} ({error}); {remedy}, or remove the old file",
        old.uid(),
        old.gid()
    )))
}

/// Gives a file the permissions of the one that it will replace, if there is one.
pub(super) fn keep_permissions(file: &File, replaced: &Path) -> io::Result<()> {
    let Some((file, old)) = with_replaced(file, replaced)? else { return Ok(()) };
    #[cfg(target_os = "linux")]
    keep_access_list(file, replaced)?;
    if file.metadata()?.mode() & PERMISSIONS == old.mode() & PERMISSIONS {
        return Ok(());
    }
    file.set_permissions(Permissions::from_mode(old.mode() & PERMISSIONS))
}

/// With an access control list, the group's bits of the mode are the limit for the users in that list. So the mode without the list would
/// admit the whole group instead of these users.
#[cfg(target_os = "linux")]
fn keep_access_list(file: &fs::File, replaced: &Path) -> io::Result<()> {
    use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr};
    use rustix::io::Errno;

    const NAME: &str = "system.posix_acl_access";
    /// The limit of Linux for an extended attribute.
    const BYTES: usize = 64 * 1024;

    let mut list = vec![0; BYTES];
    let kept = match getxattr(replaced, NAME, list.as_mut_slice()) {
        Ok(length) => fsetxattr(file, NAME, list.get(..length).unwrap_or(&list), XattrFlags::empty()),
        // The new file may have inherited a list from its folder.
        Err(Errno::NODATA) => fremovexattr(file, NAME),
        Err(error) => Err(error),
    };
    match kept {
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(()),
        kept => Ok(kept?),
    }
}

/// `None` on a simulated host, or if nothing is replaced.
fn with_replaced<'a>(file: &'a File, replaced: &Path) -> io::Result<Option<(&'a fs::File, fs::Metadata)>> {
    let Some(file) = file.native() else { return Ok(None) };
    match fs::metadata(replaced) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        old => Ok(Some((file, old?))),
    }
}
