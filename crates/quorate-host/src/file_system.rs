//! The place of a data directory: its file system, and its permissions.

use std::path::Path;

use super::fs;

/// The permission bits for users other than the owner.
const MODE_OF_OTHERS: u32 = 0o077;

/// The number of btrfs in `statfs(2)`.
#[cfg(target_os = "linux")]
const BTRFS: u32 = 0x9123_683e;

/// Warns if the data may be lost, or read by others. The node starts all the same: a test may use a directory in
/// memory, and a directory may be shared on purpose.
pub fn warn_of(dir: &Path) {
    if let Some(hazard) = name(dir).as_deref().and_then(hazard) {
        tracing::warn!(
            dir = %dir.display(),
            "the data directory is {hazard}"
        );
    }
    if let Ok(mode) = fs::metadata(dir).map(|metadata| metadata.mode)
        && mode & MODE_OF_OTHERS != 0
    {
        tracing::warn!(
            dir = %dir.display(),
            mode = %format_args!("{:04o}", mode & 0o7777),
            "other users of this machine can open the data directory; set its mode to 0700 (chmod 0700)"
        );
    }
}

/// Whether a sync in this directory leaves the data in the cache of the drive, as it does on UFS of FreeBSD.
pub fn lacks_cache_flush(dir: &Path) -> bool {
    name(dir).as_deref() == Some("ufs")
}

/// Makes btrfs write the files of a data directory in place, so that the node can use the space that it reserves in them when
/// the disk is full. Later files and folders inherit this.
#[cfg(target_os = "linux")]
pub fn write_in_place(dir: &Path) {
    let folders = fs::list(dir).into_iter().flatten().map(|entry| entry.path).filter(|path| fs::is_dir(path));
    for folder in std::iter::once(dir.to_owned()).chain(folders) {
        if kind(&folder) == Some(BTRFS)
            && let Err(error) = switch_off_copying(&folder)
        {
            tracing::warn!(
                dir = %folder.display(), %error,
                "btrfs copies files when they are written, and this cannot be switched off; on a full disk, the node may stop"
            );
        }
    }
}

/// Does nothing: only Linux has btrfs.
#[cfg(not(target_os = "linux"))]
pub fn write_in_place(_dir: &Path) {}

#[cfg(target_os = "linux")]
fn switch_off_copying(dir: &Path) -> rustix::io::Result<()> {
    use rustix::fs::{IFlags, Mode, OFlags, ioctl_getflags, ioctl_setflags};
    let dir = rustix::fs::open(dir, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let flags = ioctl_getflags(&dir)?;
    if flags.contains(IFlags::NOCOW) { Ok(()) } else { ioctl_setflags(&dir, flags | IFlags::NOCOW) }
}

/// The type of the file system of a directory, as a magic number of `statfs(2)`. A simulated disk has none.
#[cfg(target_os = "linux")]
fn kind(dir: &Path) -> Option<u32> {
    let dir = super::Host::default().native_path(dir)?;
    // The type of the number differs between architectures, but the lower 32 bits do not.
    rustix::fs::statfs(dir).ok().map(|found| found.f_type as u32)
}

/// The name of the file system of a directory, as macOS and FreeBSD spell it. On Linux, only those with a [`hazard`] have one.
#[cfg(target_os = "linux")]
fn name(dir: &Path) -> Option<String> {
    kind_name(kind(dir)?).map(str::to_owned)
}

#[cfg(any(target_os = "macos", target_os = "freebsd"))]
fn name(dir: &Path) -> Option<String> {
    let found = rustix::fs::statfs(super::Host::default().native_path(dir)?).ok()?;
    let bytes = found.f_fstypename.iter().flat_map(|byte| byte.to_ne_bytes());
    String::from_utf8(bytes.take_while(|byte| *byte != 0).collect()).ok()
}

#[cfg(not(any(target_os = "linux", target_os = "macos", target_os = "freebsd")))]
fn name(_dir: &Path) -> Option<String> {
    None
}

#[cfg(target_os = "linux")]
fn kind_name(kind: u32) -> Option<&'static str> {
    match kind {
        0x0102_1994 | 0x8584_58f6 => Some("tmpfs"),
        0x0000_6969 => Some("nfs"),
        0xff53_4d42 | 0xfe53_4d42 => Some("smbfs"),
        0x2fc1_2fc1 => Some("zfs"),
        _ => None,
    }
}

/// What is wrong with a file system, and what to do. APFS copies on write like ZFS, but a warning would appear on nearly every Mac.
fn hazard(name: &str) -> Option<&'static str> {
    match name {
        "tmpfs" => Some(
            "in memory (tmpfs), and lost when the machine restarts; use a disk unless the data may be lost",
        ),
        "nfs" => Some("on NFS, where locks and syncs are less reliable than on a disk; use a local disk"),
        "smbfs" => Some(
            "on a network share (SMB), where locks and syncs are less reliable than on a disk; use a local disk",
        ),
        "zfs" => Some(
            "on ZFS, which needs free space to change a file; set a quota below the size of the pool, or the node may stop \
             when the disk is full",
        ),
        _ => None,
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn file_systems_that_forget_are_known_by_their_numbers() {
        for (kind, word) in [
            (0x0102_1994, "tmpfs"),
            (0x8584_58f6, "tmpfs"),
            (0x6969, "NFS"),
            (0xff53_4d42, "SMB"),
            (0x2fc1_2fc1, "ZFS"),
        ] {
            assert!(kind_name(kind).and_then(hazard).is_some_and(|hazard| hazard.contains(word)), "{word}");
        }
        assert_eq!((kind_name(0xef53), kind_name(BTRFS)), (None, None), "ext4 and btrfs");
        assert!(name(Path::new("/proc")).is_none(), "what is neither is not warned of");
    }
}
