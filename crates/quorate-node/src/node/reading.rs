//! Runs the closures of reads under the locks that give them one state.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::api::error::ReadError;
use crate::node::Node;
use crate::state::application::disk_state_machine::{Disk, DiskStateMachine};
use crate::state::application::erased::PreparedRead;
use crate::state::application::state_machine::StateMachine;

impl<S: StateMachine> Node<S> {
    /// Waits as [`read_at`](Self::read_at) does, unless `is_stale`, and returns the read itself, for a thread that may block.
    #[doc(hidden)]
    pub async fn prepare_read<T>(
        &self,
        is_stale: bool,
        read: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Result<PreparedRead<T>, ReadError> {
        if !is_stale {
            self.read(|_| ()).await?;
        }

        let state = self.state.clone();
        let replicated = self.inner.local.state().clone();
        Ok(Box::new(move || {
            let _no_transaction = state.transactions.read_blocking();
            let locked = state.read();
            let value = locked.guard_read(|| read(&locked))?;
            let index = state.index().max(replicated.applied().unwrap_or(0));
            Ok((value, index))
        }))
    }

    /// The first half of a linearizable read: waits until this node has applied all acknowledged commands.
    #[doc(hidden)]
    pub async fn catch_up(&self) -> Result<(), ReadError> {
        self.inner.wait_linearizable(self.request_timeout()).await.map(drop)
    }

    pub(super) async fn read_between_transactions<T>(
        &self,
        read: impl FnOnce(&S) -> T,
        within: Duration,
    ) -> Result<T, ReadError> {
        let started = Instant::now();
        self.inner.wait_linearizable(within).await?;

        let reading = self.state.transactions.read(|| self.read_whole(read));
        timeout(within.saturating_sub(started.elapsed()), reading).await.unwrap_or_else(|_| {
            let applied = self.applied();
            Err(ReadError::Lagging { wanted: applied.map_or(0, |index| index + 1), applied, waited: within })
        })
    }

    pub(super) fn read_whole<T>(&self, read: impl FnOnce(&S) -> T) -> Result<T, ReadError> {
        match self.state.read_whole() {
            Some(state) => state.guard_read(|| read(&state)).map_err(|cause| ReadError::Unreadable { cause }),
            None => Err(ReadError::Stopped(self.inner.local.cause_of_stop("the state machine panicked"))),
        }
    }

    /// The caller holds the locks of a read. Under them, the applied index can advance only by entries that do not change the state.
    pub(super) fn index_of_state(&self) -> u64 {
        self.state.index().max(self.applied().unwrap_or(0))
    }
}

impl<S: DiskStateMachine> Node<Disk<S>> {
    /// The open state, without waiting for a transaction. For gauges, and for a state that isolates its reads itself.
    ///
    /// Commands go on, so two reads through the result may see different states.
    pub fn live_state(&self) -> Disk<S> {
        self.state.read().clone()
    }
}
