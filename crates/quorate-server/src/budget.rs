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
    /// Old data that the views of streamed ranges keep alive.
    Views,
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
    #[cfg(any(feature = "disk", feature = "http"))]
    pub(crate) fn items(self, items_max: usize, item_bytes: usize) -> usize {
        self.share().items(items_max, item_bytes)
    }

    fn share(self) -> MemoryShare {
        MemoryShare::one_in(match self {
            Self::DiskKeys | Self::DiskReads | Self::Views => 16,
            Self::DiskCache | Self::DiskChanges | Self::History | Self::Events => 32,
        })
    }
}

/// Lets the allocator return free memory to the system at once, if the budget of this process is small.
///
/// By default, mimalloc keeps free pages for several seconds. In that time, a busy node frees a third of the smallest budget.
#[cfg(feature = "http")]
pub(crate) fn configure_allocator() {
    const SMALL_BUDGET_BYTES: usize = 1024 * 1024 * 1024;

    if MemoryShare::one_in(1).bytes(usize::MAX) <= SMALL_BUDGET_BYTES {
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, 0);
    }
}
