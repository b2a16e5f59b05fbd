//! The buffers of the key-value server, and their shares of the memory.

use quorate_service::extension::MemoryShare;

/// A buffer that clients can fill.
#[derive(Debug, Clone, Copy)]
#[cfg_attr(
    not(all(feature = "disk", feature = "http")),
    expect(dead_code, reason = "features use most buffers")
)]
pub(crate) enum Buffer {
    /// Recent changes, for watches.
    History,
    /// Events that watches have not sent yet.
    Events,
    /// Values that are being read from the disk.
    DiskReads,
    /// Blocks of the files of a state.
    DiskCache,
    /// Changes that wait for these files.
    DiskChanges,
    /// The revisions of the keys in these files.
    DiskKeys,
}

impl Buffer {
    /// As [`MemoryShare::bytes`].
    pub(crate) fn bytes(self, bytes_max: usize) -> usize {
        self.share().bytes(bytes_max)
    }

    /// As [`MemoryShare::items`].
    #[cfg(feature = "disk")]
    pub(crate) fn items(self, items_max: usize, item_bytes: usize) -> usize {
        self.share().items(items_max, item_bytes)
    }

    fn share(self) -> MemoryShare {
        MemoryShare::one_in(match self {
            Self::DiskKeys => 8,
            Self::DiskReads | Self::DiskCache | Self::DiskChanges => 16,
            Self::History | Self::Events => 32,
        })
    }
}
