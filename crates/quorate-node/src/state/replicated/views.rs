//! Tracks the snapshots of a state on disk that are being sent, for `snapshots.rs`.
//!
//! Serializing a large state is expensive, so the last serialized view is reused for further transfers. It occupies disk space, so it is
//! released when the log no longer continues it; a file also when the disk is full, and a stream when it is idle.
//! [`TransferFailure`] keeps the last error for an alarm.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate::rt::nonpoison::Mutex;
use quorate_log::Directory;

use crate::state::application::stream::ViewStream;
use crate::state::records::raft_types::{AppliedPosition, NodeTypes};
use crate::state::replicated::snapshots::{DurableSnapshot, SnapshotFile};

/// Time without a read after which a streamed view is not kept for another transfer. A file has no such limit.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Time without a read after which a view is closed on a full disk. The storage engine may not free any space while the view is open.
const IDLE_ON_FULL_DISK_MAX: Duration = Duration::from_secs(10);

/// Time after which a failure is forgotten. While a member needs a snapshot, the leader tries much more often.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(60);

/// The bytes of a view.
#[derive(Clone)]
pub(crate) enum SerializedView<C: NodeTypes, D: Directory> {
    /// In a file without a name.
    File(DurableSnapshot<C, D>),
    /// Written when they are read.
    Stream(AppliedPosition<C>, Arc<ViewStream>),
}

/// The views that were written.
pub(crate) struct SerializedViews<C: NodeTypes, D: Directory> {
    /// The last one that was sent. It serves further members, and transfers that were interrupted, for as long as the log holds all
    /// entries after it.
    sent: Mutex<Option<SerializedView<C, D>>>,
    streams: Mutex<Vec<Weak<ViewStream>>>,
    /// Whether the log holds all entries after this index.
    reaches: Box<dyn Fn(u64) -> bool + Send + Sync>,
}

/// Why the last transfer of a snapshot failed on this node, and how long ago.
#[derive(Debug, Default)]
pub(crate) struct TransferFailure(Mutex<Option<(String, Duration)>>);

impl<C: NodeTypes, D: Directory> SerializedView<C, D> {
    pub(crate) fn position(&self) -> &AppliedPosition<C> {
        match self {
            Self::File(stored) => &stored.position,
            Self::Stream(position, _) => position,
        }
    }

    pub(crate) fn into_file(self) -> SnapshotFile<C, D> {
        match self {
            Self::File(stored) => SnapshotFile::Stored(stored),
            Self::Stream(_, stream) => SnapshotFile::Streamed(stream),
        }
    }
}

impl<C: NodeTypes, D: Directory> SerializedViews<C, D> {
    pub(crate) fn new(reaches: impl Fn(u64) -> bool + Send + Sync + 'static) -> Self {
        Self { sent: Mutex::default(), streams: Mutex::default(), reaches: Box::new(reaches) }
    }

    pub(crate) fn add(&self, stream: &Arc<ViewStream>) {
        self.streams.lock().push(Arc::downgrade(stream));
    }

    pub(crate) fn set_sent(&self, written: SerializedView<C, D>) {
        *self.sent.lock() = Some(written);
    }

    pub(crate) fn forget_sent(&self) {
        *self.sent.lock() = None;
    }

    /// The last view that was sent, if another transfer can use it.
    pub(crate) fn sent(&self) -> Option<SerializedView<C, D>> {
        let mut sent = self.sent.lock();
        sent.take_if(|sent| sent.position().applied.as_ref().is_none_or(|last| !(self.reaches)(last.index)));
        match sent.as_ref()? {
            // A stream serves one reader at a time. A second reference means that a transfer still uses it.
            SerializedView::Stream(_, stream) if stream.is_closed() || Arc::strong_count(stream) > 1 => None,
            sent => Some(sent.clone()),
        }
    }

    /// Records that time has passed, and frees the space of views that are not read.
    pub(crate) fn age(&self, passed: Duration, is_disk_full: bool) {
        let mut streams = self.streams.lock();
        streams.retain(|stream| stream.strong_count() > 0);
        for stream in streams.iter().filter_map(Weak::upgrade) {
            if stream.age(passed) >= IDLE_ON_FULL_DISK_MAX && is_disk_full {
                stream.close();
            }
        }
        self.sent.lock().take_if(|sent| match sent {
            SerializedView::File(_) => is_disk_full,
            SerializedView::Stream(_, stream) => stream.age(Duration::ZERO) >= IDLE_MAX,
        });
    }

    /// Closes all streams, so that the state can be closed.
    pub(crate) fn close(&self) {
        self.streams.lock().iter().filter_map(Weak::upgrade).for_each(|stream| stream.close());
    }
}

impl TransferFailure {
    /// Records why this node cannot send or receive a snapshot; `action` is that verb. Repeated failures are logged once.
    pub(crate) fn record(&self, action: &str, error: &io::Error) {
        let text = format!("this node cannot {action} a snapshot ({error}), so a member cannot catch up");
        if self.0.lock().replace((text.clone(), Duration::ZERO)).is_none() {
            tracing::error!("{text}");
        }
    }

    pub(crate) fn forget(&self) {
        *self.0.lock() = None;
    }

    /// Records that time has passed.
    pub(crate) fn age(&self, passed: Duration) {
        self.0.lock().take_if(|(_, age)| {
            *age = age.saturating_add(passed);
            *age >= FAILURE_AGE_MAX
        });
    }

    pub(crate) fn text(&self) -> Option<String> {
        self.0.lock().as_ref().map(|(text, _)| text.clone())
    }
}
