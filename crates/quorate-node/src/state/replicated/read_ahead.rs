//! Prefetches the data for a batch of commands on several threads, before `backing/disk.rs` applies the batch to a state on disk.
//!
//! Commands are applied in sequence, so each cache miss would wait for the disk alone. If the data is cached, prefetching wastes
//! time. So it begins after several slow batches, and pauses now and then to measure again.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use quorate::type_config::TypeConfigExt as _;
use quorate_host::memory::MemoryShare;

use crate::state::records::raft_types::{EntryPayload, NodeTypes};
use crate::state::replicated::stores::CurrentStore;

/// Average time per command above which a batch counts as slow: it has probably waited for the disk.
const SLOW_COMMAND: Duration = Duration::from_micros(100);

/// Smaller batches are judged as if they had this many commands, because they gain little from more threads.
const COMMANDS_MIN: usize = 20;

/// Number of slow batches in a row after which the next ones are read ahead.
const SLOW_BATCHES: u32 = 3;

/// Number of batches that are then read ahead, besides the first. The one after them shows whether the disk is still slow.
const BATCHES: u32 = 32;

/// Number of threads that read, unless the memory is low.
const READERS: usize = 16;

/// Memory that a thread reserves, in bytes: its stack, and the pages that the allocator keeps for it.
const READER_BYTES: usize = 8 * 1024 * 1024;

/// Whether the state waits for the disk.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// Number of slow batches in a row, and of those after them that were read ahead.
    slow: AtomicU32,
}

impl ReadAhead {
    /// Lets the state read what these entries need, if the last batches were slow. Returns whether they were.
    ///
    /// The batch must not be empty. Its flags tell whether a caller waits for the response, and are ignored here.
    pub(crate) async fn read<C: NodeTypes>(
        &self,
        store: &Arc<CurrentStore>,
        batch: &Arc<Vec<(C::Entry, bool)>>,
    ) -> bool {
        let slow = self.slow.load(Ordering::Relaxed);
        if slow < SLOW_BATCHES {
            return false;
        }
        let is_last = slow >= SLOW_BATCHES.saturating_add(BATCHES);
        let slow = if is_last { SLOW_BATCHES.saturating_sub(1) } else { slow.saturating_add(1) };
        self.slow.store(slow, Ordering::Relaxed);
        let length = batch.len().div_ceil(MemoryShare::one_in(16).items(READERS, READER_BYTES));
        let readers = (0..batch.len()).step_by(length).map(|from| {
            let store = store.clone();
            let batch = batch.clone();
            C::spawn_blocking(move || {
                let commands =
                    batch.iter().skip(from).take(length).filter_map(|(entry, _)| match &entry.payload {
                        EntryPayload::Normal(command) => Some(command),
                        EntryPayload::Blank | EntryPayload::Membership(_) => None,
                    });
                store.read_ahead(commands);
            })
        });
        // Errors are ignored: without the prefetch, commands only take longer.
        drop(join_all(readers).await);
        true
    }

    /// Records how long a batch took that was not read ahead.
    pub(crate) fn took(&self, time: Duration, commands: usize) {
        let count = u32::try_from(commands.max(COMMANDS_MIN)).unwrap_or(u32::MAX);
        if time > SLOW_COMMAND.saturating_mul(count) {
            self.slow.fetch_add(1, Ordering::Relaxed);
        } else {
            self.slow.store(0, Ordering::Relaxed);
        }
    }
}
