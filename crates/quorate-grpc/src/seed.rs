//! What the receiver of a snapshot has already: its own state, and what earlier transfers have brought.
//!
//! Each leader sends another snapshot, but most of the data is the same. So an unfinished transfer is not lost when the leader
//! changes: the next one copies its chunks, and continues where they end.

use std::sync::Arc;
use std::{io, mem};

use futures_util::future::BoxFuture;
use quorate::AsyncRuntime as _;
use quorate::impls::TokioRuntime;

use crate::shared_chunks::{Own, keep_longest_and_last};
use crate::snapshot::{SnapshotFiles, SnapshotSource};

/// The data with which a snapshot is compared.
pub(crate) struct DeltaBase<S> {
    /// What was read. Without it, all data is sent.
    pub(crate) own: Option<Own<S>>,
    /// Goes on while the sender is away: a large state takes long.
    reading: Option<BoxFuture<'static, io::Result<Own<S>>>>,
    is_state_read: bool,
    /// The data of unfinished transfers that was not read yet.
    unread: Vec<S>,
}

impl<S> Default for DeltaBase<S> {
    fn default() -> Self {
        Self { own: None, reading: None, is_state_read: false, unread: Vec::new() }
    }
}

impl<S: SnapshotSource> DeltaBase<S> {
    /// Adds the data of an unfinished transfer. Blocks.
    pub(crate) fn add(&mut self, unfinished: S) {
        self.unread.push(unfinished);
        keep_longest_and_last(&mut self.unread, SnapshotSource::length);
    }

    /// Reads everything, to compare it with a snapshot of `length` bytes. Cancellation safe.
    pub(crate) async fn read<F: SnapshotFiles<Source = S>>(&mut self, files: &Arc<F>, length: u64) {
        loop {
            if let Some(reading) = &mut self.reading {
                (self.own, self.reading) = (readable(reading.await), None);
            }
            let files = (!mem::replace(&mut self.is_state_read, true)).then(|| Arc::clone(files));
            if files.is_none() && self.unread.is_empty() {
                return;
            }
            let (own, unread) = (self.own.take(), mem::take(&mut self.unread));
            self.reading = Some(Box::pin(TokioRuntime::spawn_blocking(move || {
                let state = files.and_then(|files| readable(files.own(length))?);
                let state = state.and_then(|state| readable(Own::of(state, length)));
                let mut own = own.or(state).unwrap_or_else(|| Own::new(length));
                for unfinished in unread {
                    readable(own.add(unfinished));
                }
                own
            })));
        }
    }
}

fn readable<T>(read: io::Result<T>) -> Option<T> {
    read.inspect_err(
        |error| tracing::debug!(%error, "cannot compare a snapshot with own data; receiving more of it"),
    )
    .ok()
}
