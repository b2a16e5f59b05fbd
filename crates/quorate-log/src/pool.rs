//! The files of purged segments that wait for reuse, beside the spare.
//!
//! A purge follows a snapshot, and frees many segments at once. The log needs as many again before the next purge. It creates a file
//! only while the pool is empty, so the pool never makes the log larger than it was before a purge.
//!
//! The pool only saves writes. Its files do not count as available space, and each opening removes them.

use std::time::Duration;

use crate::files::{Directory, StoredFile as _};
use crate::segment::{TEMPORARY, spare_name};

const PREFIX: &str = "spare-";
/// Maximum number of files.
pub(crate) const FILES_MAX: u64 = 64;
/// The largest share of the free space that the files take, as a divisor.
const FREE_DIVISOR: u64 = 8;
/// A file is removed after this time in the pool. Otherwise a busy log would keep the size of its largest peak, and the free space does
/// not show a quota under which a snapshot may need that space.
const UNUSED_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct SegmentPool {
    /// With the time at which each file was added, oldest first.
    names: Vec<(String, Duration)>,
}

impl SegmentPool {
    pub(crate) fn len(&self) -> u64 {
        self.names.len() as u64
    }

    /// Takes purged segments of `bytes` bytes. Leaves the names of the files to remove in `purged`.
    pub(crate) fn add(&mut self, directory: &impl Directory, purged: &mut Vec<String>, bytes: u64) {
        let before = self.names.len();
        purged.retain(|segment| {
            let name = format!("{PREFIX}{segment}{TEMPORARY}");
            let is_taken = self.len() < FILES_MAX
                && directory.open(segment).and_then(|file| file.size()).is_ok_and(|size| size == bytes)
                && directory.rename(segment, &name).is_ok();
            self.names.extend(is_taken.then_some((name, directory.now())));
            !is_taken
        });
        // A file must not be written to while a power failure can give it the name of a segment again.
        if self.names.len() > before && directory.sync().is_err() {
            purged.extend(self.names.drain(before..).map(|(name, _)| name));
        }
    }

    /// Makes the newest file the spare. Returns whether it did.
    pub(crate) fn take(&mut self, directory: &impl Directory) -> bool {
        self.names.pop_if(|(name, _)| directory.rename(name, &spare_name()).is_ok()).is_some()
    }

    /// Returns the names of the files to remove, if the disk has space for `free` segments, and the log may keep `allowed` more.
    pub(crate) fn trim(&mut self, now: Duration, free: u64, allowed: u64) -> Vec<String> {
        let expired = self.names.partition_point(|(_, added)| now.saturating_sub(*added) >= UNUSED_MAX);
        let kept = allowed.min(free / FREE_DIVISOR);
        let excess = self.len().saturating_sub(kept) as usize;
        self.names.drain(..expired.max(excess)).map(|(name, _)| name).collect()
    }
}

/// Removes the files of a pool. After an error, the next opening tries again.
pub(crate) fn remove_files(directory: &impl Directory) {
    for name in directory.list().unwrap_or_default() {
        if name.starts_with(PREFIX) && name.ends_with(TEMPORARY) {
            let _ = directory.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unused_file_is_removed_while_others_are_added() {
        let mut pool =
            SegmentPool { names: vec![("file".into(), UNUSED_MAX), ("new".into(), UNUSED_MAX * 3 / 2)] };
        assert!(pool.trim(UNUSED_MAX * 3 / 2, u64::MAX, u64::MAX).is_empty());
        assert_eq!(pool.trim(UNUSED_MAX * 2, u64::MAX, u64::MAX), ["file"]);
    }
}
