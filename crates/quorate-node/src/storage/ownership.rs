//! Keeps a process of another user from writing to a data directory.
//!
//! A node runs as a user of its own, and its directory is private, so an operator runs offline commands with sudo. Each file that root
//! creates there belongs to root, and the next start of the node cannot open it. So only the owner of the data may write.
//!
//! That is the owner of the file `identity`. The owner of the directory says less: a volume in Kubernetes belongs to root, and admits the
//! node through its group.

use std::io;
use std::path::Path;

use quorate_host::fs::{self, File, Metadata, OpenOptions};
use quorate_host::{Host, User};

use crate::api::error::StartError;
use crate::storage::folders::IDENTITY;

/// The permission bit that lets all users write.
const WRITABLE_BY_ALL: u32 = 0o002;

/// Fails if the directory is that of another user. In a [read-only view](quorate_host::read_only), any user who can read it passes. Blocks.
///
/// Call this before anything else opens a file there, so that the error names the user, and not the first file that is denied.
pub(crate) fn check(dir: &Path) -> Result<(), StartError> {
    let host = Host::default();
    let user = host.user_id();
    let Some(claim) = Claim::on(dir).filter(|claim| claim.owner() != user) else { return Ok(()) };

    let is_admitted = if host.is_read_only() {
        !File::open(dir.join(IDENTITY)).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    } else {
        match owner_of_new_file(dir) {
            Ok(creator) => claim.admits(creator),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => false,
            Err(error) => return Err(StartError::io("write to", dir, &error)),
        }
    };
    if is_admitted {
        return Ok(());
    }
    Err(StartError::OtherUser { dir: dir.to_owned(), owner: User::of(claim.owner()), user: User::of(user) })
}

/// As [`check`], for a command that fills a directory for a later start. A missing directory counts as its parent.
pub(crate) fn check_new(dir: &Path) -> Result<(), StartError> {
    let existing = dir.ancestors().find(|folder| fs::is_dir(folder)).unwrap_or(Path::new("."));
    match check(existing) {
        Err(StartError::OtherUser { owner, user, .. }) if existing != dir => {
            let cause = format!(
                "the folder above it belongs to user {owner}; run this command with `sudo -u` as that user, or create the directory first if \
                 the node runs as user {user}"
            );
            Err(StartError::Io { action: "create", path: dir.to_owned(), cause })
        }
        checked => checked,
    }
}

/// The reason why a directory counts as that of a user.
#[derive(Debug, Clone, Copy)]
enum Claim {
    /// The user owns the data.
    Data { owner: u32 },
    /// The user owns the directory, which holds no data yet.
    Prepared { owner: u32, mode: u32 },
}

impl Claim {
    /// `None` if the directory does not exist, or is an empty one of root, which may be meant for any user. After another error of the
    /// disk, the caller fails at its next step.
    fn on(dir: &Path) -> Option<Self> {
        let denied = match fs::metadata(dir.join(IDENTITY)) {
            Ok(identity) => return Some(Self::Data { owner: identity.owner }),
            Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
        };
        let Metadata { owner, mode, .. } = fs::metadata(dir).ok().filter(|found| found.is_dir)?;
        if denied {
            return Some(Self::Data { owner });
        }
        (owner != User::ROOT_ID).then_some(Self::Prepared { owner, mode })
    }

    fn owner(self) -> u32 {
        match self {
            Self::Data { owner } | Self::Prepared { owner, .. } => owner,
        }
    }

    /// Whether a process may write, whose new files belong to `creator`.
    fn admits(self, creator: u32) -> bool {
        match self {
            Self::Data { owner } => creator == owner,
            // The permissions of the directory admit each other user on purpose. Root can write without them.
            Self::Prepared { mode, .. } => creator != User::ROOT_ID || mode & WRITABLE_BY_ALL != 0,
        }
    }
}

/// The user to whom a new file of this process belongs. NFS and SMB may map the user of the process to another one.
fn owner_of_new_file(dir: &Path) -> io::Result<u32> {
    let path = dir.join(format!(".owner-{:016x}", Host::default().random()));
    let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?.metadata();
    fs::remove_file(&path)?;
    Ok(created?.owner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_admits_its_owner_and_an_empty_directory_those_whom_its_mode_admits() {
        let admitted = |claim: Claim| [User::ROOT_ID, 7, 8].map(|creator| claim.admits(creator));
        assert_eq!(admitted(Claim::Data { owner: 7 }), [false, true, false]);
        assert_eq!(admitted(Claim::Data { owner: User::ROOT_ID }), [true, false, false]);
        assert_eq!(admitted(Claim::Prepared { owner: 7, mode: 0o770 }), [false, true, true]);
        assert_eq!(admitted(Claim::Prepared { owner: 7, mode: 0o777 }), [true, true, true]);
    }
}
